//! Finds, records and repairs what has gone wrong with the data.
//!
//! - `lost_writes` names the unwritten changes and the locks that this node has lost, `unwritten`
//!   finds them at a stop, and `loss_record` keeps them until `pulsar losses` acknowledges them.
//! - `lost_blocks` lists the blocks that no copy has intact, and `mirror_events` reports the rest.
//! - `fsck` is the check and the repair on command.
//! - `reverts` and `lapses` repair a file system that has gone back to older copies.

mod fsck;
mod lapses;
mod loss_record;
mod lost_blocks;
pub mod lost_writes;
mod mirror_events;
mod reverts;
mod unwritten;

pub use loss_record::RECORD_FILE;
pub(crate) use lost_writes::loss_now;
pub use unwritten::Written;

use crate::base::NodeBase;
use crate::damage::loss_record::LossRecord;
use crate::health::HealthTopic;
use crate::mounts::MountTopic;
use crate::snapshots::SnapshotTopic;
use cluster::{FsId, VecMap};
use parking_lot::Mutex;
use reports::losses::Loss;
use reports::status::facts::DamageFacts;
use std::sync::Arc;

/// The losses and the damage that this node knows.
pub struct DamageTopic {
    base: Arc<NodeBase>,
    health: Arc<HealthTopic>,
    mounts: Arc<MountTopic>,
    snapshots: Arc<SnapshotTopic>,
    losses: LossRecord,
    /// The last error of each automatic repair that has failed repeatedly on this node.
    repair_errors: Mutex<VecMap<FsId, String>>,
}

impl DamageTopic {
    pub(crate) fn new(
        base: &Arc<NodeBase>,
        health: &Arc<HealthTopic>,
        mounts: &Arc<MountTopic>,
        snapshots: &Arc<SnapshotTopic>,
    ) -> Arc<DamageTopic> {
        Arc::new(DamageTopic {
            base: base.clone(),
            health: health.clone(),
            mounts: mounts.clone(),
            snapshots: snapshots.clone(),
            losses: LossRecord::default(),
            repair_errors: Mutex::default(),
        })
    }

    /// Begins to turn the reports of the mirror layer into events.
    pub(crate) fn start(self: &Arc<Self>) {
        let reports = self.base.mirror.events();
        self.base
            .spawn(mirror_events::follow(Arc::downgrade(self), reports));
    }

    /// Starts the tasks that repair reverted file systems and keep the list of lost blocks current.
    pub(crate) fn keep_up(self: &Arc<Self>) {
        self.base.spawn(self.clone().repair_reverted());
        self.base.spawn(self.clone().narrow_lapses());
        self.base.spawn(self.clone().record_lost_blocks());
        self.base.spawn(self.clone().watch_lost_blocks());
        self.base.spawn(self.clone().recheck_returned_copies());
    }

    /// The damage and the losses that this node reports to the others and to `pulsar status`.
    pub(crate) fn facts(&self) -> DamageFacts {
        let unrecorded = self.base.mirror.lost_news().findings();
        let repair_errors = Vec::from_iter(self.repair_errors.lock().clone());
        DamageFacts {
            unrecorded_blocks: unrecorded.runs().to_vec(),
            repair_errors,
            loss_marks: self.losses.marks(),
            blocked: self.local_blocked(),
        }
    }

    /// The last loss of each node, unless it is acknowledged.
    pub(crate) fn open_losses(&self) -> Vec<Loss> {
        let marks = self.losses.marks();
        marks.open().map(|(_, loss)| loss.clone()).collect()
    }
}
