//! Answers one question: could this service start on that node now?
//!
//! [`World::lacks`] lists all that speaks against it, and the [`Effect`] of each [`Lack`] says what
//! follows. The choice of an owner, its orders, the guards and the waits of the commands, and the
//! status all derive from that list.

use super::{Offer, World};
use crate::catalog::kind::GroupKind;
use crate::catalog::{Home, Service};
use crate::machine::{Means, Trial, UnitFault};
use crate::messages::{Mount, ServiceState};
use crate::name::Name;
use crate::spec::{ROOT, Spec};
use cluster::{Config, FsId, NodeId};
use reports::size::human;
use reports::status::node_name;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// Why a node cannot take a service. As text, it continues a sentence about the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Lack {
    Removed,
    Down,
    Leaving,
    Standby,
    Stopping,
    /// The service's `on`.
    Selection(Vec<String>),
    Consent(String),
    /// See [`Means::obstacle`].
    Supervisor(String),
    /// The key of an option or a kind that only a later version knows.
    Version(String),
    Label(String),
    Systemd,
    FileSystem,
    Mount(String),
    SameMount(String),
    User(String),
    /// The node may become eligible in a moment.
    TriesCriu,
    /// See [`Trial::Failed`].
    Criu(String),
    /// The service's checkpoint is of no use without this file.
    Library(String),
    Unit(String, UnitFault),
    /// The title of a service that must keep apart from this one.
    SameNode(String),
    SameLabel(String),
    /// The node that runs the unit by itself.
    Stray(String),
    /// The service in its `after` that is not ready.
    After(Name),
    /// See [`crate::Findings::fault`].
    Rehearsal(String),
    /// See [`crate::Findings::check`].
    Check(String),
    /// The name and the id of a user on the last node that has run the service.
    UserId(String, u32),
    /// A new owner would take the addresses, but start no program.
    Maintenance,
    /// The node's last start of the resource group with this name has failed.
    FailedStart(Name),
    /// The size of the node's memory, which is too small for a partition.
    Memory(u64),
}

/// The consequence of a lack, the mildest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Effect {
    /// Nothing. No lack has this effect, so it is the limit for a node that lacks nothing.
    None,
    /// The start would probably fail. A rehearsal can be wrong, so the node still tries when the
    /// others have failed.
    Doubt,
    /// Each node would have to wait. So the node takes the resource group, and starts the service
    /// later.
    Waits,
    /// The node must not become the owner, but an owner may start the service.
    NoGroup,
    /// The node must not start the service, but one that runs may continue.
    NoStart,
    /// The service must end on this node.
    NoRun,
}

impl Lack {
    /// Its effect on a node with these means.
    pub(crate) fn effect(&self, means: &Means) -> Effect {
        match self {
            Lack::Rehearsal(_) | Lack::Check(_) | Lack::UserId(..) | Lack::Maintenance => {
                Effect::Doubt
            }
            Lack::FailedStart(_) | Lack::Memory(_) => Effect::Doubt,
            Lack::Stray(_) | Lack::After(_) => Effect::Waits,
            Lack::Removed | Lack::Down | Lack::Leaving | Lack::Standby | Lack::Stopping => {
                Effect::NoGroup
            }
            Lack::SameNode(_) | Lack::SameLabel(_) => Effect::NoGroup,
            Lack::Version(_)
            | Lack::User(_)
            | Lack::TriesCriu
            | Lack::Criu(_)
            | Lack::Library(_)
            | Lack::Unit(..) => Effect::NoStart,
            // A new daemon continues its resource groups a moment before its mounts appear.
            Lack::FileSystem | Lack::Mount(_) | Lack::SameMount(_) if means.awaits_mounts => {
                Effect::NoStart
            }
            Lack::FileSystem | Lack::Mount(_) | Lack::SameMount(_) => Effect::NoRun,
            Lack::Selection(_)
            | Lack::Consent(_)
            | Lack::Supervisor(_)
            | Lack::Label(_)
            | Lack::Systemd => Effect::NoRun,
        }
    }
}

/// The means of a node without an offer.
static NOTHING: LazyLock<Means> = LazyLock::new(Means::default);

impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Lack::Removed => write!(f, "has left the cluster"),
            Lack::Down => write!(f, "is down"),
            Lack::Leaving => write!(f, "is leaving the cluster"),
            Lack::Standby => write!(f, "is on standby"),
            Lack::Stopping => write!(f, "is stopping"),
            Lack::Selection(on) => write!(f, "is not selected by --on {}", on.join(",")),
            Lack::Consent(user) => write!(
                f,
                "does not allow {user} (run 'pulsar allow --add {user}' there)"
            ),
            Lack::Supervisor(why) | Lack::Criu(why) | Lack::Rehearsal(why) => f.write_str(why),
            Lack::Label(key) => write!(f, "has no label {key} (run 'pulsar node label')"),
            Lack::Version(key) => write!(f, "may not know the option {key:?} (upgrade all nodes)"),
            Lack::Systemd => write!(f, "runs no systemd"),
            Lack::FileSystem => write!(
                f,
                "cannot mount the file system of its directory, which is deleted"
            ),
            Lack::Mount(fs) => write!(f, "has no writable mount of {fs}"),
            Lack::SameMount(fs) => write!(
                f,
                "mounts {fs} in another place, and a unit needs the same one"
            ),
            Lack::User(user) => write!(f, "has no user {user}"),
            Lack::TriesCriu => write!(f, "is trying its CRIU"),
            Lack::Library(path) => write!(f, "has another version of {path:?}"),
            Lack::Unit(unit, fault @ UnitFault::Enabled) => {
                write!(
                    f,
                    "{} (run 'systemctl disable {unit}' there)",
                    fault.describe(unit)
                )
            }
            Lack::Unit(unit, fault) => f.write_str(&fault.describe(unit)),
            Lack::SameNode(title) => write!(f, "already runs {title}"),
            Lack::SameLabel(title) => write!(f, "has the same label as {title}"),
            Lack::Stray(node) => write!(f, "must wait while {node} runs the unit"),
            Lack::After(other) => write!(f, "must wait until {other} is ready"),
            Lack::Maintenance => write!(f, "must not start it during its maintenance"),
            Lack::FailedStart(group) => {
                write!(
                    f,
                    "has failed its last start (correct that, and name the node in 'pulsar ha \
                     move {group} NODE')"
                )
            }
            Lack::Memory(bytes) => write!(
                f,
                "has only {} of memory, which is less than max_memory needs",
                human(*bytes)
            ),
            Lack::Check(why) => write!(f, "fails the check, which {why}"),
            Lack::UserId(user, id) => write!(
                f,
                "does not give user {user} the id {id}, which the service has used"
            ),
        }
    }
}

/// The paths of some directories on a node, through each of its mounts.
pub(crate) fn paths_on<'a>(
    config: &Config,
    means: &Means,
    places: impl Iterator<Item = (FsId, &'a Path)>,
) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for (fs, dir) in places {
        let name = config.filesystems.get(&fs).map(|fs| &fs.name);
        let mounts = means.mounts.iter().filter(|(own, _)| Some(own) == name);
        paths.extend(mounts.map(|(_, mount)| Path::new(mount).join(dir)));
    }
    paths
}

impl World {
    pub(crate) fn label(&self, node: NodeId, key: &str) -> Option<&String> {
        self.config.placement.labels.get(&node)?.get(key)
    }

    /// The place of the first entry in a service's `on` that selects a node.
    pub(crate) fn preference(&self, node: NodeId, spec: &Spec) -> Option<usize> {
        let info = self.config.nodes.get(&node)?;
        let selects = |selector: &String| match selector.split_once('=') {
            Some((key, value)) => self.label(node, key).is_some_and(|own| own == value),
            None => *selector == info.name,
        };
        if spec.on.is_empty() {
            Some(0)
        } else {
            spec.on.iter().position(selects)
        }
    }

    /// The mount of a service's directory on a node.
    pub(crate) fn mount(&self, means: &Means, service: &Service) -> Result<Option<Mount>, Lack> {
        service
            .home
            .as_ref()
            .map(|home| self.mount_of(home, means, service))
            .transpose()
    }

    /// The other mounts that its further directories need.
    pub(crate) fn more_mounts(&self, means: &Means, service: &Service) -> Result<Vec<Mount>, Lack> {
        let others = service
            .more_homes
            .iter()
            .filter(|home| service.home.as_ref() != Some(home));
        others
            .map(|home| self.mount_of(home, means, service))
            .collect()
    }

    /// The paths of a service's directories on a node, through each of its mounts.
    pub(crate) fn dirs_on(&self, means: &Means, service: &Service) -> Vec<PathBuf> {
        paths_on(&self.config, means, service.places())
    }

    fn mount_of(&self, home: &Home, means: &Means, service: &Service) -> Result<Mount, Lack> {
        let Some(fs) = self.config.filesystems.get(&home.fs) else {
            return Err(Lack::FileSystem);
        };

        let places = means
            .mounts
            .iter()
            .filter(|(name, _)| *name == fs.name)
            .map(|(_, dir)| dir);
        let all = places
            .clone()
            .filter(|_| !means.awaits_mounts)
            .cloned()
            .collect();

        match places.max_by_key(|dir| **dir == home.mount) {
            None => Err(Lack::Mount(fs.name.clone())),
            Some(dir) if *dir != home.mount && service.spec.unit.is_some() => {
                Err(Lack::SameMount(fs.name.clone()))
            }
            Some(dir) => Ok(Mount {
                here: dir.clone(),
                expected: home.mount.clone(),
                all,
                is_trusted: means.allows(ROOT),
            }),
        }
    }

    /// The lack that keeps a node from even rehearsing a service.
    pub(crate) fn unfitness(&self, node: NodeId, means: &Means, service: &Service) -> Option<Lack> {
        let spec = &service.spec;
        let user = service.spec.needs_consent_for();
        Some(if self.preference(node, spec).is_none() {
            Lack::Selection(spec.on.clone())
        } else if !means.allows(user) {
            Lack::Consent(user.into())
        } else if let Some(obstacle) = means.obstacle.as_ref().filter(|_| !service.is_builtin()) {
            Lack::Supervisor(obstacle.clone())
        } else if let Some(key) = service
            .spread()
            .filter(|key| self.label(node, key).is_none())
        {
            Lack::Label(key.clone())
        } else if spec.unit.is_some() && !means.has_systemd {
            Lack::Systemd
        } else if let Err(lack) = self
            .mount(means, service)
            .and_then(|_| self.more_mounts(means, service))
        {
            lack
        } else if let Some(key) = spec.unknown_key() {
            Lack::Version(key.into())
        } else if means.survey.missing_users.contains(spec.user()) {
            Lack::User(spec.user().into())
        } else {
            let is_other = |(path, known): &(&String, &String)| {
                means
                    .survey
                    .libraries
                    .get(*path)
                    .is_some_and(|own| own != *known)
            };
            match (service.kind(), &means.survey.criu) {
                // The members should begin as clones, if they can.
                (GroupKind::Member, Some(Trial::Running))
                | (GroupKind::Kept, None | Some(Trial::Running)) => Lack::TriesCriu,
                (GroupKind::Kept, Some(Trial::Failed(why))) => Lack::Criu(why.clone()),
                (GroupKind::Kept, Some(Trial::Passed)) => {
                    Lack::Library(self.libraries(service).find(is_other)?.0.clone())
                }
                _ => means
                    .survey
                    .units
                    .get_key_value(spec.unit.as_ref()?)
                    .map(|(unit, fault)| Lack::Unit(unit.clone(), *fault))?,
            }
        })
    }

    /// Why a node takes no resource group at all.
    pub(crate) fn absence(&self, node: NodeId) -> Option<Lack> {
        match self.config.nodes.get(&node) {
            None => Some(Lack::Removed),
            Some(info) if !info.up => Some(Lack::Down),
            Some(info) if info.leaving => Some(Lack::Leaving),
            _ if self.catalog.standby.contains(&node) => Some(Lack::Standby),
            _ => self
                .offers
                .get(&node)
                .is_some_and(Offer::is_stopping)
                .then_some(Lack::Stopping),
        }
    }

    /// The fault that a node's last rehearsal has found in a start.
    fn doubt(&self, means: &Means, service: &Service) -> Option<Lack> {
        let found = means.findings(service)?;
        let used = self
            .records
            .get(&service.group)
            .and_then(|record| record.users.get(&service.name));
        let other_id = || {
            let (user, id) = used?.iter().find(|(user, id)| {
                found
                    .users
                    .as_ref()
                    .is_some_and(|own| own.get(*user) != Some(id))
            })?;
            Some(Lack::UserId(user.clone(), *id))
        };

        found
            .fault
            .clone()
            .map(Lack::Rehearsal)
            .or_else(|| found.check.clone()?.err().map(Lack::Check))
            .or_else(other_id)
    }

    /// A real start tells more than a rehearsal. The exception is a service with only an address:
    /// its check is as good, and is newer.
    fn failed_start(&self, node: NodeId, service: &Service) -> Option<Lack> {
        let record = self
            .records
            .get(&service.name)
            .filter(|_| service.kind() == GroupKind::Program)?;
        let has_failed = record
            .past_failures(self.catalog.basis(&service.group))
            .failed_starts
            .contains(&node);
        (has_failed && !self.is_healthy(node, &service.group))
            .then(|| Lack::FailedStart(service.group.clone()))
    }

    fn rival(&self, node: NodeId, service: &Service) -> Option<Lack> {
        let rival = self
            .rivals(node, service)
            .next()
            .or_else(|| self.shunned(node, &service.group))?;
        Some(if self.holder(&rival.group) == Some(node) {
            Lack::SameNode(rival.title())
        } else {
            Lack::SameLabel(rival.title())
        })
    }

    /// The means that a node offers.
    pub(crate) fn means(&self, node: NodeId) -> &Means {
        self.offers
            .get(&node)
            .map_or(&*NOTHING, |offer| &offer.means)
    }

    /// All that speaks against a start of a service on a node with these means.
    pub(crate) fn lacks(
        &self,
        node: NodeId,
        means: &Means,
        service: &Service,
    ) -> impl Iterator<Item = Lack> + use<> {
        let awaited = service.spec.after.iter().find(|other| {
            !self
                .catalog
                .parts(other)
                .all(|part| self.is_ready(&part.name))
        });
        let all = [
            self.absence(node),
            self.unfitness(node, means, service),
            self.rival(node, service),
            awaited.cloned().map(Lack::After),
            self.stray_node(service)
                .map(|other| Lack::Stray(node_name(&self.config, other))),
            self.catalog
                .maintained
                .contains(&service.group)
                .then_some(Lack::Maintenance),
            self.doubt(means, service),
            self.failed_start(node, service),
            means
                .memory_bytes
                .filter(|bytes| *bytes < service.memory_bytes())
                .map(Lack::Memory),
        ];
        all.into_iter().flatten()
    }

    /// The first of those lacks, by the node's offer.
    pub(crate) fn why_not(&self, node: NodeId, service: &Service) -> Option<Lack> {
        self.lacks(node, self.means(node), service).next()
    }

    /// Counts the leading services of a resource group whose lacks on a node all have effects that
    /// `is_borne` accepts.
    pub(crate) fn reach(
        &self,
        node: NodeId,
        group: &Name,
        is_borne: impl Fn(Effect) -> bool,
    ) -> usize {
        let means = self.means(node);
        self.catalog
            .active(group)
            .take_while(|own| {
                self.lacks(node, means, own)
                    .all(|lack| is_borne(lack.effect(means)))
            })
            .count()
    }

    /// The number of a resource group's services that a node would try.
    pub(crate) fn fit(&self, node: NodeId, group: &Name) -> usize {
        self.reach(node, group, |effect| effect <= Effect::Waits)
    }

    /// The services that a new owner must start, so that a move loses nothing. A follower that is
    /// down keeps no group in place.
    pub(crate) fn needed<'a>(&'a self, group: &'a Name) -> impl Iterator<Item = &'a Service> {
        let is_up = |service: &Service| {
            self.live(group).is_none_or(|record| {
                let state = record
                    .progress
                    .members
                    .get(&service.name)
                    .map(|member| member.state);
                matches!(
                    state,
                    Some(ServiceState::Starting | ServiceState::Running | ServiceState::Done)
                )
            })
        };
        self.catalog
            .active(group)
            .take_while(move |service| service.name == *group || is_up(service))
    }

    /// The nodes beside this one that could take a resource group over now.
    pub(crate) fn others_for<'a>(
        &'a self,
        group: &'a Name,
        node: NodeId,
    ) -> impl Iterator<Item = NodeId> {
        let needed = self.needed(group).count();
        let could =
            move |other| self.reach(other, group, |effect| effect == Effect::None) >= needed;
        self.offers
            .keys()
            .copied()
            .filter(move |other| *other != node && could(*other))
    }
}
