//! Changes the catalog.
//!
//! Invariants:
//! - A change that is refused writes nothing, and creates no file system.
//! - A service ends before another resource group gets its name, its address or its unit.

use super::catalog::{Catalog, Edition, Home, Move, Service, Term, places};
use super::lack::Effect;
use super::lock::{self, Lock};
use super::reverts;
use super::world::{CATALOG, World};
use crate::admin::{Answers, note};
use crate::agent::Question;
use crate::language::Entry;
use crate::programs::strays::UnitDirs;
use crate::spec::{Mistake, Spec};
use crate::store::{FS_NAME, JOURNALS_NAME, Store, is_reserved};
use crate::troupes::IMAGE_SUFFIX;
use crate::{Name, Services, Survey, UnitFault, store};
use cluster::Incarnation;
use cluster::config::Revert;
use core::net::SocketAddr;
use failure::{Context, Failure, Outcome};
use node::admin::find_node;
use reports::status::{MountInfo, node_name};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{MutexGuard, oneshot};
use tokio::time::{sleep, timeout};

/// The pause between two attempts to take the catalog's lock.
const RETRY: Duration = Duration::from_millis(100);
/// How long a command waits for that lock, and for the nodes' offers.
const LOCK_TIME_MAX: Duration = Duration::from_secs(30);

/// Changes a copy of the catalog, which has the next edition. It runs more than once.
pub(crate) type Change = Box<dyn Fn(&World, &mut Catalog) -> Outcome<()> + Send + Sync>;

/// Returns the catalog after a change.
pub(super) fn preview(world: &World, change: &Change) -> Outcome<Catalog> {
    let mut next = world.catalog.clone();
    next.edition = Edition(next.edition.0 + 1);
    next.retiring = BTreeSet::new();
    change(world, &mut next)?;
    restart_for_addresses(world, &mut next);
    bring_followers(world, &mut next);
    Ok(next)
}

/// Restarts each service with other addresses, unless it runs well, so that its supervisor can
/// change them.
fn restart_for_addresses(world: &World, next: &mut Catalog) {
    for new in &mut next.services {
        let can_change =
            world.is_ready(&new.name) && !world.catalog.maintained.contains(&new.group);
        if !can_change
            && world
                .catalog
                .get(&new.name)
                .is_some_and(|old| old.spec.ip != new.spec.ip)
        {
            new.edition = next.edition;
        }
    }
}

/// Moves each group whose owner cannot run a follower that the administrator has just asked for. No
/// owner does that by itself.
fn bring_followers(world: &World, next: &mut Catalog) {
    let after = world.with(next);
    for (group, &(owner, term)) in world
        .holders
        .iter()
        .filter(|(group, _)| !after.catalog.maintained.contains(*group))
    {
        let kept = after.reach(owner, group, |effect| effect <= Effect::NoGroup);
        let is_new = |new: &Service| {
            !world
                .catalog
                .active(group)
                .any(|old| old.name == new.name && old.spec == new.spec)
        };
        let is_lacking = after
            .catalog
            .active(group)
            .nth(kept)
            .is_some_and(|new| kept > 0 && is_new(new) && !world.is_ready(&new.name));

        if is_lacking
            && after
                .offers
                .keys()
                .any(|other| after.fit(*other, group) > kept)
        {
            next.moves.insert(
                group.clone(),
                Move {
                    term,
                    to: None,
                    from: Some(owner),
                },
            );
        }
    }
}

/// Descriptions that fit this cluster, each with the mount of its directory.
pub(super) struct Located {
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
    pub(super) fn put_into(&self, catalog: &mut Catalog) -> Outcome<()> {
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
    pub(super) async fn locate(
        &self,
        file: Option<String>,
        entries: Vec<Entry>,
    ) -> Outcome<Located> {
        let world = self.look().await?;
        let mounts = self.node.mounts_everywhere().await;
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

        crate::checkpoints::command::check_user(&entry.spec, known.map(|known| &known.spec))?;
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

    /// Makes a change durable. Returns the state before it, with the new catalog.
    pub(crate) async fn edit(
        self: &Arc<Self>,
        change: Change,
        answers: &Answers,
    ) -> Outcome<World> {
        // This may take minutes, so other commands must not wait for it.
        let world = self.look().await?;
        if let Ok(next) = preview(&world, &change) {
            Box::pin(self.save_work(&world, &next, answers)).await?;
        }

        let this = self.clone();
        let answers = answers.clone();
        let (done, result) = oneshot::channel();

        // The change continues if the client disconnects.
        self.node
            .spawn(async move { drop(done.send(this.edit_under_lock(&change, &answers).await)) });
        result
            .await
            .unwrap_or_else(|_| Err(Failure::new("the daemon is stopping")))
    }

    async fn edit_under_lock(&self, change: &Change, answers: &Answers) -> Outcome<World> {
        if !store::exists(&self.node.config()) {
            let world = self.look().await?;
            let next = preview(&world, change)?;
            if next.services.is_empty() {
                return Ok(World::clone(&world));
            }
            Box::pin(self.create_store(answers)).await?;
        }
        let (_one, life) = self.lock_for_edit().await?;
        let changed = self.edit_locked(change, life, answers).await;
        self.end_editing().await;
        changed
    }

    /// Takes the catalog's lock.
    pub(crate) async fn lock_for_edit(&self) -> Outcome<(MutexGuard<'_, ()>, Incarnation)> {
        let locked = async {
            let one = self.editing.lock().await;
            let _ = self
                .plans
                .subscribe()
                .wait_for(|plans| plans.has_resumed)
                .await;
            self.gather_offers().await;

            loop {
                let life = lock::life(&self.node);
                let restart_lock = self.restart_lock.read().await;
                if let Some(life) = life
                    && Lock::CATALOG.take(&self.node, Term::default()).await
                {
                    return (one, life);
                }
                drop(restart_lock);
                sleep(RETRY).await;
            }
        };

        let late = "another command is changing the services, or the cluster does not answer; \
                    nothing was changed";
        timeout(LOCK_TIME_MAX, locked)
            .await
            .map_err(|_| Failure::new(late))
    }

    pub(crate) async fn end_editing(&self) {
        let _restart_lock = self.restart_lock.read().await;
        Lock::CATALOG.release(&self.node).await;
    }

    async fn edit_locked(
        &self,
        change: &Change,
        life: Incarnation,
        answers: &Answers,
    ) -> Outcome<World> {
        // A revert after this point fails the change, which would bring the abandoned catalog back.
        let store = Store::open(&self.node).await?;
        let mut world = World::clone(&*self.look().await?);
        let mut next = preview(&world, change)?;
        Box::pin(self.admit_data(&world.catalog, &mut next, answers)).await?;

        let retiring = world.catalog.must_retire_for(&next);
        if !retiring.is_empty() {
            world.catalog.edition = next.edition;
            world.catalog.retiring = retiring.clone();
            self.publish(&store, &world.catalog, life).await?;
            self.until_down(&world.catalog, &retiring, answers).await?;
            next.edition.0 += 1;
        }

        Box::pin(self.carry_terms(&world.catalog, &mut next)).await?;
        self.publish(&store, &next, life).await?;
        let units = |catalog: &Catalog| {
            BTreeSet::from_iter(
                catalog
                    .services
                    .iter()
                    .filter_map(|own| own.spec.unit.clone()),
            )
        };
        if units(&world.catalog) != units(&next) {
            Box::pin(self.gather_guards()).await;
        }

        // The next change tries again.
        if let Err(error) = self.sweep(&world.catalog, &next).await {
            note(answers, format!("warning: {error}")).await;
        }
        Ok(World {
            catalog: next,
            ..world
        })
    }

    async fn publish(&self, store: &Store, catalog: &Catalog, life: Incarnation) -> Outcome<()> {
        let written = store
            .put(CATALOG, catalog, &|| {
                Lock::CATALOG.is_held(&self.node, life)
            })
            .await;
        self.announce();
        written.map_err(|error| {
            Failure::new(format!(
                "{error}; 'pulsar ha status' shows whether the change has happened"
            ))
        })
    }

    /// Deletes the data of the services that are removed.
    async fn sweep(&self, before: &Catalog, catalog: &Catalog) -> Outcome<()> {
        let config = self.node.config();
        let has_reverted = reverts::of_catalog(&config) != Revert::default();
        let is_left = |key: &str| is_of_removed_service(key, before, catalog, has_reverted);
        for name in [FS_NAME, JOURNALS_NAME]
            .into_iter()
            .filter(|name| config.fs_named(name).is_some_and(|(_, fs)| fs.formatted))
        {
            let what = || format!("cannot delete old data in file system {name}");
            Box::pin(
                Store::named(&self.node, name)
                    .await
                    .context(what)?
                    .remove(is_left),
            )
            .await
            .context(what)?;
        }

        Ok(())
    }
}

/// Whether the data with this key belongs to a removed service. Usually that holds for all data
/// that `catalog` lacks, and that is not from a later one. But a catalog that has reverted also
/// lacks the services that it has forgotten, so only a removal since `before` is proof then.
fn is_of_removed_service(
    key: &str,
    before: &Catalog,
    catalog: &Catalog,
    has_reverted: bool,
) -> bool {
    let data_key = key.trim_end_matches(IMAGE_SUFFIX);
    let is_in = |some: &Catalog| some.services.iter().any(|own| own.data_key() == data_key);
    let is_older = Service::birth_in(key).is_some_and(|born| born <= catalog.edition);
    is_older && !is_in(catalog) && (!has_reverted || is_in(before))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::groups::place::tests::{run_on, world};

    /// The catalog after `pulsar apply` of these keys.
    fn applied(world: &World, lines: &'static str) -> Catalog {
        let change: Change = Box::new(|_, next| {
            for new in crate::groups::catalog::tests::catalog(lines)
                .unwrap()
                .services
            {
                next.set(&new.name, &new.spec, None).unwrap();
            }
            next.arrange()
                .map_err(|(_, mistake)| Failure::new(mistake.text))
        });
        preview(world, &change).unwrap()
    }

    #[test]
    fn a_revert_spares_the_forgotten_journals() {
        let before = world("a.ip = '::2'").catalog;
        let mut after = before.clone();
        let removed = after.services.remove(0).data_key();
        let forgotten = format!("{removed}-forgotten");

        let goes = |key: &str, reverted| is_of_removed_service(key, &before, &after, reverted);
        assert!(goes(&removed, false) && goes(&removed, true));
        assert!(goes(&forgotten, false) && !goes(&forgotten, true));
        assert!(!is_of_removed_service(&removed, &before, &before, false));
    }

    #[test]
    fn a_new_address_needs_no_restart() {
        let mut world = world("a.ip = '::2'");
        run_on(&mut world, 1, &["a"]);
        let plan = world.plan_for(&applied(&world, "a.ip = '::3'"));
        assert_eq!(plan.concat(), "change a (ip), without a restart");
    }

    #[test]
    fn the_plan_names_a_move() {
        let mut world = world("a");
        run_on(&mut world, 1, &["a"]);
        let plans = ["a.on = 'n1'", "a.on = 'n2'"]
            .map(|lines| world.plan_for(&applied(&world, lines)).concat());
        assert_eq!(
            plans,
            [
                "change a (on), without a restart",
                "change a (on), and move it to another node"
            ]
        );
    }

    #[test]
    fn no_change_ends_a_repair() {
        let mut world = world("a");
        run_on(&mut world, 1, &["a"]);
        world
            .catalog
            .maintained
            .insert(world.catalog.services[0].name.clone());

        // The administrator has stopped the unit, and has started it again.
        let members = world
            .records
            .values_mut()
            .flat_map(|record| record.progress.members.values_mut());
        for member in members {
            member.state = crate::messages::ServiceState::Waiting;
        }

        let refusal = |lines| {
            world
                .spare_running(&world.with(&applied(&world, lines)))
                .err()
                .map(|error| error.message)
        };
        for lines in [
            "a.env.A = '1'",
            "a.ip = '::2'",
            "a.on = 'n2'",
            "a.with = 'b'\nb",
        ] {
            assert!(
                refusal(lines).is_some_and(|text| text.contains("maintenance")),
                "{lines}"
            );
        }

        assert_eq!(refusal("a.check = 'true'"), None);
        assert!(
            applied(&world, "a\nb.with = 'a'\nb.on = 'n2'")
                .moves
                .is_empty()
        );
        assert!(
            world
                .require_restart(&world.catalog.services[0], |_| false)
                .is_err()
        );
    }
}
