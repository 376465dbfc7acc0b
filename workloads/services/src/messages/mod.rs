//! The messages between a daemon and a supervisor.
//!
//! Invariant: a supervisor outlives upgrades, and the records of the resource groups store its
//! reports. So these types, and the types in their fields, only gain fields, and each new field has
//! a default.

pub(crate) mod figures;
pub mod shim;

pub use crate::catalog::{Edition, Term};
pub use reports::status::ServiceState;

use crate::name::Name;
use crate::reason::Reason;
use crate::spec::{Address, Spec};
use cluster::{Epoch, Instant};
use figures::{Inside, Phase, Roster, Usage};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The longest pause after all nodes have failed. With the start itself, the attempts are less than
/// a minute apart.
const PAUSE_MAX: Duration = Duration::from_secs(50);

/// The right to run a resource group's programs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceLease {
    /// Counts the service leases of a term.
    pub serial: u64,
    /// The programs must stand still from then on.
    pub until: Instant,
    /// Whether the cluster serves its files now. Only then do checks count.
    pub is_calm: bool,
    /// Whether the daemon is about to restart. Otherwise its end is a crash.
    pub expects_restart: bool,
    /// No file system of the services has reverted up to this epoch. The supervisor keeps it for
    /// the next daemon.
    #[serde(default)]
    pub epoch: Option<Epoch>,
}

/// Whether a service may run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunPermission {
    /// It should run.
    Open,
    /// It may continue, but must not start, for this reason.
    Wait(Reason),
    /// It must not run, for this reason.
    Shut(Reason),
}

/// The mount that holds a service's directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The mount point on this node.
    pub here: String,
    /// The mount point that the service expects.
    pub expected: String,
    /// All mount points of the file system on this node; empty while the daemon does not know them
    /// yet.
    #[serde(default)]
    pub all: Vec<String>,
    /// Whether this node allows root, so that the mount may cover any place.
    #[serde(default)]
    pub is_trusted: bool,
}

/// A service of the resource group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The service's name in the catalog.
    pub name: Name,
    /// A new edition restarts it.
    pub edition: Edition,
    /// Whether it may run.
    #[serde(rename = "gate")]
    pub permission: RunPermission,
    /// Its description.
    pub spec: Spec,
    /// The mount of its directory.
    pub mount: Option<Mount>,
    /// The run that its checkpoints belong to.
    #[serde(default)]
    pub born: Edition,
    /// The phase of its shim. The daemon adds it.
    #[serde(default)]
    pub phase: Phase,
    /// By how much its own term exceeds that of the resource group.
    #[serde(default)]
    pub term_lead: u32,
    /// The mounts of its further directories.
    #[serde(default)]
    pub more_mounts: Vec<Mount>,
    /// Whether the administrator works on it. It then gets its addresses, but no check and no start
    /// of its program.
    #[serde(default)]
    pub is_maintained: bool,
    /// The last change that has asked for a reload.
    #[serde(default)]
    pub reload: Edition,
}

/// Everything that a supervisor should run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Orders {
    /// The owner's term.
    pub term: Term,
    /// The catalog from which they stem.
    pub edition: Edition,
    /// A new basis ends the memory of failures.
    pub basis: Edition,
    /// The services, in the order of their starts.
    pub members: Vec<Member>,
    /// The failures of the members from this position on never end the term, because a move would
    /// not help.
    pub stays_from: Option<usize>,
    /// The members from this position on follow a program, which must not restart for them. Only a
    /// fault of the node moves them.
    pub spares_from: Option<usize>,
    /// The [`Failures::late`] of the earlier terms.
    pub late: BTreeMap<Name, u32>,
    /// The members whose files wait for a disk or for another node. No restart could help them. The
    /// daemon adds these.
    pub stalled: BTreeSet<Name>,
}

impl Orders {
    /// Whether a service that runs may continue. A change of its edition does not count.
    pub(crate) fn keeps(&self, name: &Name) -> bool {
        self.members
            .iter()
            .take_while(|member| !matches!(member.permission, RunPermission::Shut(_)))
            .any(|member| member.name == *name)
    }
}

/// From the daemon to the supervisor, five times a second.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directive {
    /// The newest service lease.
    #[serde(rename = "permit")]
    pub service_lease: ServiceLease,
    /// The orders, if they have changed.
    pub orders: Option<Orders>,
}

/// The state of one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The state that `pulsar status` shows.
    #[serde(deserialize_with = "state")]
    pub state: ServiceState,
    /// Why it is not running.
    pub reason: Reason,
    /// The edition that it runs, if it has any process or address.
    pub runs: Option<Edition>,
    /// The number of its starts in this term.
    pub starts: u64,
    /// The state of its shim. The daemon adds it.
    #[serde(default, deserialize_with = "crate::unknown::skip")]
    pub inside: Option<Inside>,
}

/// An unknown state must neither count as ready, nor hide that the service has processes.
fn state<'de, D: serde::Deserializer<'de>>(from: D) -> Result<ServiceState, D::Error> {
    crate::unknown::or(from, ServiceState::Starting)
}

/// The failures of a resource group that still count.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failures {
    /// Their number.
    pub count: u32,
    /// The service of the last one, and what it did.
    pub last: Option<(Name, Reason)>,
    /// How often each program was not ready in time. Each time doubles its limit.
    pub late: BTreeMap<Name, u32>,
}

/// What a file server has answered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Serving {
    /// The last reload that had ended before.
    pub reloaded: Edition,
    /// Each share that it was asked for, with the reason if it is not served.
    pub faults: BTreeMap<Name, Option<String>>,
}

/// The state of a resource group's services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// The `term` of the newest orders.
    pub term: Term,
    /// The `edition` of the newest orders.
    pub edition: Edition,
    /// The `basis` of the newest orders.
    pub basis: Edition,
    /// The services that are ordered, or still run.
    pub members: BTreeMap<Name, Condition>,
    /// The failures in this term.
    pub failures: Failures,
    /// Whether nothing has failed for so long that the failures of earlier terms have expired too.
    pub is_steady: bool,
    /// Whether the supervisor starts nothing more, so that the resource group can move.
    pub has_given_up: bool,
    /// Whether a shutdown is the reason for that, and no failure.
    pub is_leaving: bool,
    /// Whether the first service has been ready in this term.
    pub has_served: bool,
    /// The [`crate::Findings::users`] of the services that run. The daemon adds them.
    pub users: BTreeMap<Name, BTreeMap<String, u32>>,
    /// The last [`Member::reload`] of each service that has ended, with the end of a sentence about
    /// its failure.
    pub reloads: BTreeMap<Name, (Edition, Result<(), String>)>,
    /// The addresses of each service that runs.
    pub addresses: BTreeMap<Name, Vec<Address>>,
    /// False in a record that a supervisor from before 1.0 has left, which lacks `has_served`.
    // Window rc.4: without this, it refuses options of the service, and restarts it for an address.
    pub takes_care: bool,
    /// The figures of a partition, once it serves calls.
    pub usage: Option<Usage>,
    /// The figures of a troupe's leader.
    pub roster: Option<Roster>,
    /// The answers of a file server that is ready. The daemon adds them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serving: Option<Serving>,
}

impl Progress {
    /// The last reload of a service that has ended.
    pub(crate) fn reloaded(&self, name: &Name) -> Edition {
        let reload = self.reloads.get(name);
        reload.map(|(edition, _)| *edition).unwrap_or_default()
    }

    /// Whether no service has a process or an address.
    pub fn is_idle(&self) -> bool {
        self.members.values().all(|member| member.runs.is_none())
    }
}

/// From the supervisor to the daemon: after each directive, and after each change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The newest service lease that the supervisor has.
    pub serial: u64,
    /// The `epoch` of that service lease.
    pub epoch: Option<Epoch>,
    /// The state of the services.
    pub progress: Progress,
}

/// The pause before the next attempt, after this many in vain.
pub(crate) fn pause_after(repeats: u32) -> Duration {
    Duration::from_secs(2u64.saturating_pow(repeats)).min(PAUSE_MAX)
}
