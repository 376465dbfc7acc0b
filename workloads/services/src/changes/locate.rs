//! Checks new descriptions against the cluster, and finds the mounts of their directories.

use super::checkpoints::check_user;
use crate::base::Services;
use crate::base::questions::Question;
use crate::base::survey::UnitDirs;
use crate::catalog::{Catalog, Home, places};
use crate::language::Entry;
use crate::machine::{Survey, UnitFault};
use crate::name::Name;
use crate::spec::{Mistake, Spec};
use crate::store::is_reserved;
use crate::world::World;
use core::net::SocketAddr;
use failure::{Failure, Outcome};
use node::find_node;
use reports::status::{MountInfo, node_name};
use std::collections::BTreeMap;
use std::path::Path;

/// Descriptions that fit this cluster, each with the mount of its directory.
pub(crate) struct Located {
    file: Option<String>,
    pub entries: Vec<(Entry, Option<Home>)>,
    /// The mounts of their further directories.
    more_homes: BTreeMap<Name, Vec<Home>>,
}

fn refuse(file: Option<&str>, name: &Name, entry: Option<&Entry>, mistake: &Mistake) -> Failure {
    let place = file
        .zip(entry.and_then(|entry| entry.line(mistake.key)))
        .map(|(file, line)| format!("{file}, line {line}: "));
    let kind = entry.map(|entry| entry.spec.kind()).unwrap_or_default();
    Failure::new(format!(
        "{}{kind} {name}: {}; nothing was changed",
        place.unwrap_or_default(),
        mistake.text
    ))
}

impl Located {
    pub(crate) fn put_into(&self, catalog: &mut Catalog) -> Outcome<()> {
        let mut put_all = || {
            for (entry, home) in &self.entries {
                catalog
                    .set(&entry.name, &entry.spec, home.as_ref())
                    .map_err(|mistake| (entry.name.clone(), mistake))?;
                let more = self
                    .more_homes
                    .get(&entry.name)
                    .cloned()
                    .unwrap_or_default();
                if let Some(service) = catalog.get_mut(&entry.name) {
                    service.more_homes.clone_from(&more);
                }
            }
            catalog.arrange()
        };

        put_all().map_err(|(name, mistake)| {
            let entry = self
                .entries
                .iter()
                .map(|(entry, _)| entry)
                .find(|entry| entry.name == name);
            refuse(self.file.as_deref(), &name, entry, &mistake)
        })
    }
}

impl Services {
    /// Checks descriptions against the cluster.
    pub(crate) async fn locate(
        &self,
        file: Option<String>,
        entries: Vec<Entry>,
    ) -> Outcome<Located> {
        let world = self.look().await?;
        let mounts = self.node.mounts.mounts_everywhere().await;
        let mut located = Vec::new();
        let mut more_homes = BTreeMap::new();
        for mut entry in entries {
            match self.locate_one(&world, &mounts, &mut entry).await {
                Ok(mut homes) => {
                    more_homes.insert(entry.name.clone(), homes.split_off(homes.len().min(1)));
                    located.push((entry, homes.pop()));
                }
                Err(mistake) => {
                    return Err(refuse(file.as_deref(), &entry.name, Some(&entry), &mistake));
                }
            }
        }

        if let Err((at, mistake)) = self.check_fences(&world, &mut located).await {
            return Err(refuse(
                file.as_deref(),
                &located[at].0.name,
                Some(&located[at].0),
                &mistake,
            ));
        }

        let located = Located {
            file,
            entries: located,
            more_homes,
        };
        let stray = match self.find_stray_instance(&world, &located).await {
            None => self.find_stray_unit(&world, &located.entries).await,
            found => found,
        };
        if let Some((entry, mistake)) = stray {
            let file = located.file.as_deref();
            return Err(refuse(file, &entry.name, Some(entry), &mistake));
        }

        Ok(located)
    }

    /// Finds a new unit or directory in which the own instance of any node works. No guard would
    /// end that instance, so the service could not start.
    async fn find_stray_instance<'a>(
        &self,
        world: &World,
        located: &'a Located,
    ) -> Option<(&'a Entry, Mistake)> {
        for (entry, home) in &located.entries {
            let more_homes = located.more_homes.get(&entry.name).into_iter().flatten();
            let dirs = places(home.iter().chain(more_homes), &entry.spec);
            let known = world.catalog.get(&entry.name).and_then(UnitDirs::of);
            let new = UnitDirs::new(&entry.name, entry.spec.unit.as_ref(), dirs);
            let Some(new) = new.filter(|new| known.as_ref() != Some(new)) else {
                continue;
            };

            for node in world.config.up() {
                let found = self.instances_on(node, std::slice::from_ref(&new)).await;
                if let Some(process) = found.and_then(|mut found| found.remove(&entry.name)) {
                    let node = node_name(&world.config, node);
                    let unit = &new.unit;
                    let text = format!(
                        "{node} runs {unit} by itself, and its {process} works in the service's \
                         directory (run 'systemctl disable --now {unit}' there, or give that \
                         instance other files)"
                    );
                    return Some((entry, Mistake::new("unit", text)));
                }
            }
        }
        None
    }

    /// Finds a unit that a newly eligible node runs by itself, or would run after a boot.
    async fn find_stray_unit<'a>(
        &self,
        world: &World,
        entries: &'a [(Entry, Option<Home>)],
    ) -> Option<(&'a Entry, Mistake)> {
        let known = |entry: &Entry| {
            world
                .catalog
                .services
                .iter()
                .map(|known| &known.spec)
                .find(|known| known.unit == entry.spec.unit)
        };
        let is_new = |entry: &&Entry| known(entry).is_none_or(|known| known.on != entry.spec.on);
        let new: Vec<&Entry> = entries
            .iter()
            .map(|(entry, _)| entry)
            .filter(|entry| entry.spec.unit.is_some())
            .filter(is_new)
            .collect();
        let question = Question::Survey(
            new.iter()
                .map(|entry| Spec {
                    unit: entry.spec.unit.clone(),
                    ..Spec::default()
                })
                .collect(),
        );

        for node in world.config.up().into_iter().filter(|_| !new.is_empty()) {
            let survey: Survey = self.ask(node, &question).await.unwrap_or_default();
            let is_eligible = |spec: &Spec| world.preference(node, spec).is_some();
            for entry in new
                .iter()
                .filter(|entry| is_eligible(&entry.spec) && !known(entry).is_some_and(is_eligible))
            {
                let found = entry
                    .spec
                    .unit
                    .as_ref()
                    .and_then(|unit| survey.units.get_key_value(unit));
                if let Some((unit, fault)) =
                    found.filter(|(_, fault)| **fault != UnitFault::Missing)
                {
                    let node = node_name(&world.config, node);
                    let fault = fault.describe(unit);
                    let text =
                        format!("{node} {fault} (run 'systemctl disable --now {unit}' there)");
                    return Some((entry, Mistake::new("unit", text)));
                }
            }
        }

        None
    }

    async fn locate_one(
        &self,
        world: &World,
        mounts: &[MountInfo],
        entry: &mut Entry,
    ) -> Result<Vec<Home>, Mistake> {
        entry.spec = entry.spec.clone().complete()?;
        let known = world.catalog.get(&entry.name);
        for selector in entry
            .spec
            .on
            .iter_mut()
            .filter(|selector| !selector.contains('='))
        {
            // A node that has left must not keep its file from being applied again.
            if known.is_none_or(|known| !known.spec.on.contains(selector)) {
                *selector = find_node(&world.config, selector)
                    .map_err(|error| Mistake::new("on", error.message))?
                    .1
                    .name
                    .clone();
            }
        }

        let old = known.map(|known| &known.spec);
        check_user(&entry.spec, old)?;
        Box::pin(self.check_shares(&entry.spec, old)).await?;
        // A new service may wait for its labels. One that runs would stop.
        if known.is_some_and(|known| known.spec.on != entry.spec.on)
            && world
                .config
                .nodes
                .keys()
                .all(|node| world.preference(*node, &entry.spec).is_none())
        {
            return Err(Mistake::new(
                "on",
                format!(
                    "{} selects no node; run 'pulsar node label' first",
                    entry.spec.on.join(",")
                ),
            ));
        }

        for node in world.config.nodes.values() {
            if let Some(own) = entry.spec.ip.iter().find(|own| {
                node.addr
                    .parse()
                    .is_ok_and(|at: SocketAddr| at.ip() == own.ip)
            }) {
                return Err(Mistake::new(
                    "ip",
                    format!(
                        "{} belongs to node {}; choose an address that no machine has",
                        own.ip, node.name
                    ),
                ));
            }
        }

        let mut homes = Vec::new();
        for dir in entry.spec.dirs() {
            let old = known.and_then(|known| {
                known
                    .spec
                    .dirs()
                    .zip(known.home.iter().chain(&known.more_homes))
                    .find(|(own, _)| *own == dir)
            });
            homes.push(
                match old.filter(|(_, home)| world.config.filesystems.contains_key(&home.fs)) {
                    Some((_, home)) => home.clone(),
                    None => Box::pin(self.find_home(mounts, dir))
                        .await
                        .map_err(|why| Mistake::new("dir", why))?,
                },
            );
        }

        Ok(homes)
    }

    /// Finds the mount of a directory. Of equal mount points, the first one counts.
    async fn find_home(&self, mounts: &[MountInfo], dir: &str) -> Result<Home, String> {
        let inside = mounts
            .iter()
            .rev()
            .filter_map(|mount| Some((mount, Path::new(dir).strip_prefix(&mount.dir).ok()?)));
        let found = inside
            .filter(|(mount, _)| !is_reserved(&mount.fs))
            .max_by_key(|(mount, _)| mount.dir.len());
        let (mount, path) = found.ok_or_else(|| {
            format!("{dir:?} lies on no mount of this cluster, so no other node could reach it")
        })?;
        let (id, fs) = self
            .node
            .mounts
            .filesystem(&mount.fs)
            .await
            .map_err(|error| error.message)?;
        let mut ino = fs.root();

        for step in path {
            let found = fs
                .lookup(ino, step.as_encoded_bytes())
                .await
                .map_err(|error| format!("cannot find {dir:?}: {error}"))?;
            if found.kind != fs::FileKind::Directory {
                return Err(format!(
                    "{step:?} in {dir:?} is no directory; write the path without links"
                ));
            }
            ino = found.ino;
        }

        Ok(Home {
            fs: id,
            mount: mount.dir.clone(),
        })
    }
}
