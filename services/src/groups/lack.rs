//! Finds out why a node cannot run a service.

use super::catalog::Service;
use super::world::{Offer, World};
use crate::kind::SeatKind;
use crate::messages::Mount;
use crate::spec::Spec;
use crate::{Means, Trial, UnitFault};
use cluster::NodeId;
use node::report::status::node_name;
use std::fmt;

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
    Keeper(String),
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
}

impl Lack {
    /// Whether it only prevents a start, so that a service that runs on a node with these means may continue.
    pub(super) fn spares_running(&self, means: &Means) -> bool {
        match self {
            // The mounts of a new daemon appear a moment after its seats.
            Lack::FileSystem | Lack::Mount(_) | Lack::SameMount(_) => means.awaits_mounts,
            Lack::Version(_) | Lack::User(_) | Lack::TriesCriu | Lack::Criu(_) | Lack::Library(_) | Lack::Unit(..) => true,
            _ => false,
        }
    }
}

impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Lack::Removed => write!(f, "has left the cluster"),
            Lack::Down => write!(f, "is down"),
            Lack::Leaving => write!(f, "is leaving the cluster"),
            Lack::Standby => write!(f, "is on standby"),
            Lack::Stopping => write!(f, "is stopping"),
            Lack::Selection(on) => write!(f, "is not selected by --on {}", on.join(",")),
            Lack::Consent(user) => write!(f, "does not allow {user} (run 'pulsar allow --add {user}' there)"),
            Lack::Keeper(why) | Lack::Criu(why) => f.write_str(why),
            Lack::Label(key) => write!(f, "has no label {key} (run 'pulsar node label')"),
            Lack::Version(key) => write!(f, "may not know the option {key:?} (upgrade all nodes)"),
            Lack::Systemd => write!(f, "runs no systemd"),
            Lack::FileSystem => write!(f, "cannot mount the file system of its directory, which is deleted"),
            Lack::Mount(fs) => write!(f, "has no writable mount of {fs}"),
            Lack::SameMount(fs) => write!(f, "mounts {fs} in another place, and a unit needs the same one"),
            Lack::User(user) => write!(f, "has no user {user}"),
            Lack::TriesCriu => write!(f, "is trying its CRIU"),
            Lack::Library(path) => write!(f, "has another version of {path:?}"),
            Lack::Unit(unit, fault) => f.write_str(&fault.describe(unit)),
            Lack::SameNode(title) => write!(f, "already runs {title}"),
            Lack::SameLabel(title) => write!(f, "has the same label as {title}"),
            Lack::Stray(node) => write!(f, "must wait until {node} stops the unit"),
        }
    }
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
        if spec.on.is_empty() { Some(0) } else { spec.on.iter().position(selects) }
    }

    /// The mount of a service's directory on a node.
    pub(super) fn mount(&self, means: &Means, service: &Service) -> Result<Option<Mount>, Lack> {
        let Some(home) = &service.home else { return Ok(None) };
        let Some(fs) = self.config.filesystems.get(&home.fs) else { return Err(Lack::FileSystem) };
        let places = means.mounts.iter().filter(|(name, _)| *name == fs.name).map(|(_, dir)| dir);
        let all = places.clone().filter(|_| !means.awaits_mounts).cloned().collect();
        match places.max_by_key(|dir| **dir == home.mount) {
            None => Err(Lack::Mount(fs.name.clone())),
            Some(dir) if *dir != home.mount && service.spec.unit.is_some() => Err(Lack::SameMount(fs.name.clone())),
            Some(dir) => Ok(Some(Mount { here: dir.clone(), expected: home.mount.clone(), all })),
        }
    }

    /// Judges a node by its own means alone.
    pub(super) fn lack(&self, node: NodeId, means: &Means, service: &Service) -> Option<Lack> {
        let (spec, user) = (&service.spec, service.spec.needs_consent_for());
        Some(if self.preference(node, spec).is_none() {
            Lack::Selection(spec.on.clone())
        } else if !means.allows(user) {
            Lack::Consent(user.into())
        } else if let Some(obstacle) = means.obstacle.as_ref().filter(|_| !service.is_resident()) {
            Lack::Keeper(obstacle.clone())
        } else if let Some(key) = service.spread().filter(|key| self.label(node, key).is_none()) {
            Lack::Label(key.clone())
        } else if spec.unit.is_some() && !means.has_systemd {
            Lack::Systemd
        } else if let Err(lack) = self.mount(means, service) {
            lack
        } else if let Some(key) = spec.unknown_key() {
            Lack::Version(key.into())
        } else if means.survey.missing_users.contains(spec.user()) {
            Lack::User(spec.user().into())
        } else {
            let is_other =
                |(path, known): &(&String, &String)| means.survey.libraries.get(*path).is_some_and(|own| own != *known);
            match (service.kind(), &means.survey.criu) {
                // The members should begin as clones, if they can.
                (SeatKind::Member, Some(Trial::Running)) | (SeatKind::Kept, None | Some(Trial::Running)) => Lack::TriesCriu,
                (SeatKind::Kept, Some(Trial::Failed(why))) => Lack::Criu(why.clone()),
                (SeatKind::Kept, Some(Trial::Passed)) => Lack::Library(self.libraries(service).find(is_other)?.0.clone()),
                _ => {
                    means.survey.units.get_key_value(spec.unit.as_ref()?).map(|(unit, fault)| Lack::Unit(unit.clone(), *fault))?
                }
            }
        })
    }

    /// Why a node takes no seat at all.
    pub(super) fn absence(&self, node: NodeId) -> Option<Lack> {
        match self.config.nodes.get(&node) {
            None => Some(Lack::Removed),
            Some(info) if !info.up => Some(Lack::Down),
            Some(info) if info.leaving => Some(Lack::Leaving),
            _ if self.catalog.standby.contains(&node) => Some(Lack::Standby),
            _ => self.offers.get(&node).is_some_and(Offer::is_stopping).then_some(Lack::Stopping),
        }
    }

    /// Why a node cannot take a service now.
    pub(crate) fn why_not(&self, node: NodeId, service: &Service) -> Option<Lack> {
        let nothing = Means::default();
        let own = || self.lack(node, self.offers.get(&node).map_or(&nothing, |offer| &offer.means), service);
        let rival = || {
            let rival = self.rivals(node, service).next()?;
            Some(if self.holder(&rival.seat) == Some(node) {
                Lack::SameNode(rival.title())
            } else {
                Lack::SameLabel(rival.title())
            })
        };
        self.absence(node).or_else(own).or_else(rival).or_else(|| self.stray_node(service).map(Lack::Stray))
    }

    /// The name of a node that runs a service's unit outside the cluster's control.
    pub(crate) fn stray_node(&self, service: &Service) -> Option<String> {
        let unit = service.spec.unit.as_ref()?;
        let mut selected = self.offers.iter().filter(|(node, _)| self.preference(**node, &service.spec).is_some());
        let (node, _) = selected.find(|(_, offer)| offer.means.survey.units.get(unit) == Some(&UnitFault::Active))?;
        Some(node_name(&self.config, *node))
    }
}
