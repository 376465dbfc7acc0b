//! Takes, keeps and deletes snapshots. It also guards restores, and knows the state of
//! replications.
//!
//! Excludes: the blocks that a snapshot keeps (`fs::snapshot`), and the runs of a restore or a
//! replication (`daemon`).

mod commands;
mod exposed;
mod holds;
mod jobs;
mod points;
mod replication;
mod restore_users;
mod restores;
mod schedules;
mod scopes;

pub use holds::SnapshotHold;
pub use replication::runs::{OwnRun, Pulse};
pub use restore_users::UserSearch;
pub use restores::RestoreGuard;
pub use scopes::PreparedScope;

use crate::base::NodeBase;
use crate::mounts::MountTopic;
use crate::snapshots::holds::Holds;
use crate::snapshots::jobs::Job;
use cluster::Config;
use parking_lot::Mutex;
use reports::snapshots::RefusedSchedule;
use reports::status::facts::{SnapshotFacts, Targets};
use std::sync::{Arc, Weak};

/// The paths of a snapshot or a schedule that covers the whole file system.
const WHOLE_FS: &[String] = &[];

/// The snapshots of all file systems.
pub struct SnapshotTopic {
    base: Arc<NodeBase>,
    mounts: Arc<MountTopic>,
    holds: Arc<Holds>,
    /// The schedules whose directories this node has found unfit for a snapshot.
    refused_schedules: Mutex<Vec<RefusedSchedule>>,
    /// The targets of replications that have answered this daemon.
    contacts: Mutex<Targets>,
    /// The runs of replications that this daemon has announced.
    runs: Mutex<Vec<Weak<OwnRun>>>,
}

impl SnapshotTopic {
    pub(crate) fn new(base: &Arc<NodeBase>, mounts: &Arc<MountTopic>) -> Arc<SnapshotTopic> {
        Arc::new(SnapshotTopic {
            base: base.clone(),
            mounts: mounts.clone(),
            holds: Arc::default(),
            refused_schedules: Mutex::default(),
            contacts: Mutex::default(),
            runs: Mutex::default(),
        })
    }

    /// Starts the recurring jobs, and the task that records this daemon's holds.
    pub(crate) fn keep_up(self: &Arc<Self>) {
        self.base
            .spawn(self.base.clone().run_jobs::<Job>(self.clone()));
        self.base.spawn(self.clone().follow_holds());
    }

    /// This node's part of the status for snapshots and replications.
    pub(crate) fn facts(&self, config: &Config) -> SnapshotFacts {
        let contacts = self.contacts.lock().clone();
        SnapshotFacts {
            refused_schedules: self.current_refusals(config),
            contacts,
            runs: self.own_runs(),
        }
    }
}
