//! Everything that the administrator wants: all services in their order, and the nodes on standby.
//!
//! Invariants:
//! - Each service stands after those that it names in `with` and `after`. So no start waits in a
//!   cycle.
//! - No two services have the same address, unit or share.

mod apart;
pub(crate) mod find;
pub(crate) mod kind;
pub(crate) mod listen_address;
pub(crate) mod terms;

use crate::language;
use crate::name::Name;
use crate::spec::{Kind, Mistake, SERVICES_MAX, Spec};
use crate::unknown::Unknown;
use cluster::{FsId, NodeId};
use kind::GroupKind;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use terms::Terms;

/// Ends the key of a troupe's image, which begins with that of its log.
pub(crate) const IMAGE_SUFFIX: &str = "@image";

/// Counts the changes of the catalog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Edition(pub u64);

/// Counts the owners of a resource group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Term(pub u32);

impl Term {
    pub(crate) fn next(self) -> Term {
        Term(self.0.wrapping_add(1))
    }
}

/// The mount that holds a service's directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Home {
    pub fs: FsId,
    /// The mount point in the directory's path. Other nodes may have other ones.
    pub mount: String,
}

/// The directories of a description with these mounts, each as its file system and its path in
/// there.
pub(crate) fn places<'a>(
    homes: impl Iterator<Item = &'a Home>,
    spec: &'a Spec,
) -> impl Iterator<Item = (FsId, &'a Path)> {
    homes
        .zip(spec.dirs())
        .filter_map(|(home, dir)| Some((home.fs, Path::new(dir).strip_prefix(&home.mount).ok()?)))
}

/// An order to end one term. It has no effect on later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Move {
    pub term: Term,
    pub to: Option<NodeId>,
    /// The node to which the resource group returns if the next term fails at its start.
    #[serde(default)]
    pub from: Option<NodeId>,
}

/// A service in the catalog, or one part of a store or a troupe. All parts have the description of
/// the whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Service {
    pub name: Name,
    #[serde(rename = "seat")]
    pub group: Name,
    pub spec: Spec,
    pub home: Option<Home>,
    /// The homes of its further directories.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_homes: Vec<Home>,
    /// The last change that has asked for a reload.
    #[serde(default)]
    pub reload: Edition,
    /// The last change that needs a new start.
    pub edition: Edition,
    pub is_stopped: bool,
    /// The change that has added it.
    #[serde(default)]
    pub added: Edition,
    /// The change that has added it, or has given up its checkpoints.
    #[serde(default)]
    pub born: Edition,
    /// The last edition of a troupe whose program may give other replies to the old calls.
    #[serde(default)]
    pub excused: Edition,
    /// The file system of its journal, unless that lies beside the catalog.
    #[serde(default)]
    pub journals: Option<FsId>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Catalog {
    pub edition: Edition,
    pub services: Vec<Service>,
    /// Services that must end before a change can continue.
    pub retiring: BTreeSet<Name>,
    /// By resource group.
    pub moves: BTreeMap<Name, Move>,
    /// The resource groups in maintenance.
    pub maintained: BTreeSet<Name>,
    pub terms: Terms,
    pub standby: Vec<NodeId>,
    #[serde(flatten)]
    unknown: Unknown,
}

impl Catalog {
    pub(crate) fn get(&self, name: &Name) -> Option<&Service> {
        self.services.iter().find(|service| service.name == *name)
    }

    pub(crate) fn get_mut(&mut self, name: &Name) -> Option<&mut Service> {
        self.services
            .iter_mut()
            .find(|service| service.name == *name)
    }

    /// The services as the administrator knows them. The first part of each stands for all.
    pub(crate) fn wholes(&self) -> impl Iterator<Item = &Service> {
        self.services
            .iter()
            .filter(|service| service.name.index() == 0)
    }

    pub(crate) fn parts<'a>(&'a self, whole: &'a Name) -> impl Iterator<Item = &'a Service> {
        (0..).map_while(|index| self.get(&whole.part(index)))
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = &Name> {
        self.services
            .iter()
            .filter(|service| service.group == service.name)
            .map(|service| &service.name)
    }

    /// The services of a resource group in their order, without those that retire.
    pub(crate) fn services_in<'a>(&'a self, group: &'a Name) -> impl Iterator<Item = &'a Service> {
        let stays = |name| !self.retiring.contains(name);
        self.services
            .iter()
            .filter(move |service| service.group == *group && stays(group) && stays(&service.name))
    }

    /// The services of a resource group that should run. A stopped one holds back those that follow
    /// it.
    pub(crate) fn active<'a>(&'a self, group: &'a Name) -> impl Iterator<Item = &'a Service> {
        self.services_in(group)
            .take_while(|service| !service.is_stopped)
    }

    /// The last change that has restarted anything in a resource group. Earlier failures do not
    /// count.
    pub(crate) fn basis(&self, group: &Name) -> Edition {
        self.services_in(group)
            .map(|service| service.edition)
            .max()
            .unwrap_or_default()
    }

    /// Sets a service's description. Call [`Catalog::arrange`] after the last one.
    pub(crate) fn set(
        &mut self,
        name: &Name,
        spec: &Spec,
        home: Option<&Home>,
    ) -> Result<(), Mistake> {
        let mut spec = spec.clone();
        crate::spec::troupes::limit_log(self.get(name).map(|known| &known.spec), &mut spec);
        if let Some(known) = self.get(name).map(|known| &known.spec) {
            spec.keep_unknown(known);
            if known.kind() != spec.kind() {
                return Err(Mistake::new(
                    "",
                    format!("a {} has this name; remove that first", known.kind()),
                ));
            }

            if known.parts() != spec.parts() {
                let key = if spec.store.is_some() {
                    "partitions"
                } else {
                    "replicas"
                };
                return Err(Mistake::new(
                    key,
                    format!("the number of its {key} never changes"),
                ));
            }

            crate::spec::troupes::check_change(known, &spec)?;
        }

        let edition = self.edition;
        for name in (0..spec.parts()).map(|index| name.part(index)) {
            let spec = spec.clone();
            let home = home.cloned();
            let Some(known) = self.get_mut(&name) else {
                self.services.push(Service {
                    group: name.clone(),
                    name,
                    spec,
                    home,
                    more_homes: Vec::new(),
                    reload: Edition(0),
                    edition,
                    is_stopped: false,
                    added: edition,
                    born: edition,
                    excused: Edition(0),
                    journals: None,
                    unknown: Unknown::default(),
                });
                continue;
            };

            // The leader gives the members a new command one by one.
            let concerns = |(key, restarts): &(&str, bool)| {
                *restarts && !(*key == "command" && known.kind() == GroupKind::Member)
            };
            if known.spec.differences(&spec).iter().any(concerns) || known.home != home {
                known.edition = edition;
            }

            if (known.spec.is_kept() || spec.is_kept())
                && (!known.spec.has_same_run(&spec) || known.home != home)
            {
                known.born = edition;
            }

            if known.spec.shares != spec.shares {
                known.reload = edition;
            }

            known.spec = spec;
            known.home = home;
        }

        Ok(())
    }

    /// Establishes the invariants, and gives each service its resource group.
    pub(crate) fn arrange(&mut self) -> Result<(), (Name, Mistake)> {
        if let Some(extra) = self.services.get(SERVICES_MAX) {
            return Err((
                extra.name.whole(),
                Mistake::new(
                    "",
                    format!(
                        "a cluster can have at most {SERVICES_MAX} services, partitions and \
                         members"
                    ),
                ),
            ));
        }

        self.check_sharing()?;
        let mut sorted = Vec::new();
        for service in &self.services {
            self.visit(service, &mut Vec::new(), &mut sorted)?;
        }

        self.services = sorted;
        let groups: BTreeSet<Name> = self.groups().cloned().collect();
        self.moves.retain(|group, _| groups.contains(group));
        self.maintained.retain(|group| groups.contains(group));
        self.check_apart()
    }

    fn check_sharing(&self) -> Result<(), (Name, Mistake)> {
        let mut owners = BTreeMap::new();
        for service in &self.services {
            for (key, thing) in service.claims() {
                if let Some(other) = owners.insert(thing.clone(), service) {
                    return Err((
                        service.name.clone(),
                        Mistake::new(
                            key,
                            format!(
                                "{thing} belongs to {} {} already",
                                other.spec.kind(),
                                other.name
                            ),
                        ),
                    ));
                }
            }

            let Some((fs, own)) = service.places().next().filter(|_| service.spec.is_kept()) else {
                continue;
            };

            let is_inside = |other: &&Service| {
                other
                    .places()
                    .any(|(its, dir)| its == fs && dir.starts_with(own))
            };
            let why = match self
                .services
                .iter()
                .filter(|other| other.name != service.name)
                .find(is_inside)
            {
                _ if own.as_os_str().is_empty() => "that is a whole file system".into(),
                Some(other) => format!("{} works in it too", other.title()),
                None => continue,
            };

            let text = format!(
                "its directory returns to each checkpoint, but {why}; it needs a directory of its \
                 own"
            );
            return Err((service.name.clone(), Mistake::new("dir", text)));
        }

        Ok(())
    }

    /// Appends a service to `sorted`, after all that it needs. `path` holds the services that wait
    /// for this one.
    fn visit(
        &self,
        service: &Service,
        path: &mut Vec<Name>,
        sorted: &mut Vec<Service>,
    ) -> Result<(), (Name, Mistake)> {
        if sorted.iter().any(|done| done.name == service.name) {
            return Ok(());
        }

        path.push(service.name.clone());
        let with = service.spec.with.iter().map(|name| ("with", name));
        for (key, name) in with.chain(service.spec.after.iter().map(|name| ("after", name))) {
            let mistake = |text| (service.name.clone(), Mistake::new(key, text));
            if let Some(first) = path.iter().position(|waiting| waiting == name) {
                let cycle: Vec<&str> = path[first..]
                    .iter()
                    .chain([name])
                    .map(Name::as_str)
                    .collect();
                return Err(mistake(format!(
                    "the services would wait for each other: {}",
                    cycle.join(" needs ")
                )));
            }

            let needed = self.get(name).ok_or_else(|| {
                mistake(format!("it needs service {name}, which would not exist"))
            })?;
            if key == "with" && needed.spec.kind() != Kind::Service {
                return Err(mistake(format!(
                    "{} has no group, because every node serves it; use after",
                    needed.title()
                )));
            }
            self.visit(needed, path, sorted)?;
        }

        path.pop();
        let leader = sorted
            .iter()
            .find(|done| Some(&done.name) == service.spec.with.as_ref());
        let group = leader.map_or(&service.name, |leader| &leader.group).clone();
        sorted.push(Service {
            group,
            ..service.clone()
        });
        Ok(())
    }

    /// The services that must end before `next` takes effect. Another resource group could
    /// otherwise start what they still have.
    pub(crate) fn must_retire_for(&self, next: &Catalog) -> BTreeSet<Name> {
        let claims = next
            .services
            .iter()
            .flat_map(|service| service.claims().map(|(_, thing)| (thing, &service.name)));
        let owners: BTreeMap<String, &Name> = claims.collect();
        let must = |old: &&Service| {
            next.get(&old.name).is_none_or(|new| new.group != old.group)
                || old
                    .claims()
                    .filter(|(key, _)| *key != "listen")
                    .any(|(_, thing)| owners.get(&thing).is_some_and(|owner| **owner != old.name))
        };
        self.services
            .iter()
            .filter(must)
            .map(|service| service.name.clone())
            .collect()
    }

    /// Describes the way to `next`, in one line for each service that changes. `side_effect` says
    /// why one would not keep running.
    pub(crate) fn plan_for(
        &self,
        next: &Catalog,
        side_effect: impl Fn(&Service) -> Option<&'static str>,
    ) -> Vec<String> {
        let line = |new: &Service| {
            let Some(old) = self.get(&new.name) else {
                let shares = effect_on_shares(&Spec::default(), &new.spec);
                return Some(format!("add {}{shares}", new.name));
            };

            let mut keys: Vec<&str> = old
                .spec
                .differences(&new.spec)
                .into_iter()
                .map(|(key, _)| key)
                .collect();
            if keys.is_empty() && old.group != new.group {
                keys.push("group");
            }

            let restarts =
                (old.edition != new.edition || old.group != new.group) && !new.is_stopped;
            let effect = match restarts {
                _ if old.born != new.born && old.spec.is_kept() => {
                    "and start it from its beginning, without its checkpoint"
                }
                true if new.kind() == GroupKind::Leader => "and replay its log on the new program",
                true => "and restart it",
                false => side_effect(old).unwrap_or("without a restart"),
            };
            let shares = effect_on_shares(&old.spec, &new.spec);
            let keys = keys.join(", ");
            (!keys.is_empty()).then(|| format!("change {} ({keys}), {effect}{shares}", new.name))
        };

        let gone = self.wholes().filter(|old| next.get(&old.name).is_none());
        let remove = |old: &Service| match old.kind() {
            GroupKind::Partition | GroupKind::Leader => {
                format!("remove {}, and delete its data", old.name)
            }
            GroupKind::Kept => format!("remove {}, and delete its checkpoint", old.name),
            GroupKind::Program | GroupKind::Member => {
                let shares = effect_on_shares(&old.spec, &Spec::default());
                format!("remove {}{shares}", old.name)
            }
        };
        gone.map(remove)
            .chain(next.wholes().filter_map(line))
            .collect()
    }

    /// All descriptions, as a file of `pulsar apply`.
    pub(crate) fn print(&self) -> String {
        Vec::from_iter(
            self.wholes()
                .map(|service| language::write(&service.name, &service.spec)),
        )
        .join("\n\n")
    }
}

impl Service {
    /// The file system of each of its directories, and the path in that.
    pub(crate) fn places(&self) -> impl Iterator<Item = (FsId, &Path)> {
        places(self.home.iter().chain(&self.more_homes), &self.spec)
    }

    /// The file systems of its directories, or of its shares.
    pub(crate) fn filesystems(&self) -> impl Iterator<Item = FsId> {
        let homes = self.home.iter().chain(&self.more_homes);
        homes.map(|home| home.fs).chain(self.spec.shared_fs())
    }

    /// The name of those files. No later service of its name has the same one.
    pub(crate) fn data_key(&self) -> String {
        format!("data.{}.{}", self.born.0, self.name)
    }

    pub(crate) fn birth_in(data_key: &str) -> Option<Edition> {
        data_key
            .strip_prefix("data.")?
            .split_once('.')?
            .0
            .parse()
            .ok()
            .map(Edition)
    }

    /// The things that only one service can have, each with its key.
    fn claims(&self) -> impl Iterator<Item = (&'static str, String)> {
        let addresses = self
            .spec
            .ip
            .iter()
            .map(|address| ("ip", format!("the address {}", address.ip)));
        let port = self.listen_address().map(|listen_address| {
            (
                "listen",
                format!("the port {}", listen_address.address.port()),
            )
        });
        let shares = self.spec.shares.iter().map(|share| {
            let name = share.name.as_str().to_lowercase();
            ("shares", format!("the share {name}"))
        });
        addresses
            .chain(shares)
            .chain(
                self.spec
                    .unit
                    .iter()
                    .map(|unit| ("unit", format!("the unit {unit}"))),
            )
            .chain(port)
    }
}

/// Ends a line of a plan. The name of a file server does not tell which directories it offers.
fn effect_on_shares(old: &Spec, new: &Spec) -> String {
    match (old.shares_beyond(new), new.shares_beyond(old)) {
        (None, None) => String::new(),
        (Some(ended), None) => format!("; this ends the {ended}"),
        (None, Some(added)) => format!("; this adds the {added}"),
        (Some(ended), Some(added)) => format!("; this ends the {ended}, and adds the {added}"),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Reads sections such as `a.with = 'b'`. Each service gets a command.
    pub(crate) fn catalog(lines: &str) -> Result<Catalog, (Name, Mistake)> {
        let mut names: Vec<&str> = lines
            .lines()
            .filter_map(|line| line.split(['.', ' ']).next())
            .collect();
        names.dedup();

        let commands: String = names
            .iter()
            .map(|name| format!("{name}.command = ['true']\n"))
            .collect();
        let keys: Vec<&str> = lines.lines().filter(|line| line.contains('=')).collect();
        let mut catalog = Catalog::default();
        for entry in
            crate::language::read(format!("[service]\n{commands}{}", keys.join("\n")).as_bytes())
                .unwrap()
        {
            catalog.set(&entry.name, &entry.spec, None).unwrap();
        }

        catalog.arrange().map(|()| catalog)
    }

    #[test]
    fn services_follow_what_they_need() {
        let catalog =
            catalog("a.with = 'g'\na.after = 'x'\nx.after = 'b'\nb.with = 'g'\ng").unwrap();
        let order: Vec<_> = catalog
            .services
            .iter()
            .map(|service| format!("{}:{}", service.group, service.name))
            .collect();
        assert_eq!(order, ["g:g", "g:b", "x:x", "g:a"]);
    }

    #[test]
    fn cycles_and_shared_addresses_are_refused() {
        let text = |lines| catalog(lines).unwrap_err().1.text;
        assert!(text("a.after = 'b'\nb.with = 'a'").ends_with("a needs b needs a"));
        assert!(text("a.after = 'a'").ends_with("a needs a"));
        assert!(text("a.with = 'b'").contains("service b"));
        assert!(text("a.ip = '::2'\nb.ip = '::2%eth0'").contains("belongs to service a"));
    }

    #[test]
    fn checkpoints_need_a_directory_of_their_own() {
        let refusal = |lines| {
            let mut catalog = catalog(lines).unwrap();
            for service in &mut catalog.services {
                service.home = Some(Home {
                    fs: FsId(1),
                    mount: "/m".into(),
                })
            }
            catalog.arrange().err().map(|(_, mistake)| mistake.text)
        };
        assert!(
            refusal("a.keep = 1\na.dir = '/m'")
                .unwrap()
                .contains("whole file system")
        );
        assert!(
            refusal("a.keep = 1\na.dir = '/m/a'\nb.dir = '/m/a/b'")
                .unwrap()
                .contains("service b works")
        );
        assert_eq!(refusal("a.keep = 1\na.dir = '/m/a'\nb.dir = '/m/ab'"), None);
    }

    #[test]
    fn services_retire_before_others_take_their_place() {
        let before = catalog("a.ip = '::2'\nb\nc.with = 'b'\nd\ne").unwrap();
        let after = catalog("a\nb.ip = '::2'\nc\ne.check = 'true'").unwrap();
        assert_eq!(
            Vec::from_iter(before.must_retire_for(&after).iter().map(Name::as_str)),
            ["a", "c", "d"]
        );
    }
}
