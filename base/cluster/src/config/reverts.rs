//! Remembers when each file system has last *reverted*: a mirror has continued with other contents
//! than those that it has served.
//!
//! All that a node has read or changed before then belongs to an abandoned lineage. Each layer
//! knows the epoch of what it has in memory, and asks [`Revert::abandons`].
//!
//! Invariants:
//! - The record stays as long as its file system, because a node may return at any time.
//! - No command depends on the record.
//!
//! Excludes: the repair and the report (`safeguards`).

use super::{Config, SnapshotPoint, legacy};
use crate::ids::{Epoch, FsId, MirrorId};
use serde::{Deserialize, Serialize};

/// The last revert of a file system. The default stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revert {
    /// The first epoch of the lineage that counts.
    pub epoch: Epoch,
    /// The newest snapshot point when the cluster has recorded the revert.
    pub snapshots: SnapshotPoint,
}

impl Revert {
    /// Whether all that a node has read or changed in an epoch is void.
    #[must_use]
    pub fn abandons(self, epoch: Epoch) -> bool {
        epoch < self.epoch
    }

    /// Whether a snapshot may have other contents than before.
    #[must_use]
    pub fn has_changed(self, snapshot: SnapshotPoint) -> bool {
        snapshot <= self.snapshots
    }
}

impl Config {
    /// The last revert of a file system.
    #[must_use]
    pub fn last_revert(&self, fs: FsId) -> Revert {
        match self.reverts.get(&fs) {
            Some(revert) => *revert,
            None => legacy::unrecorded_revert(self, fs),
        }
    }

    /// Records that a mirror serves other contents from this epoch on.
    pub(super) fn note_revert(&mut self, mirror: MirrorId, epoch: Epoch) {
        let Some(fs) = self.mirrors.get(&mirror).map(|info| info.fs) else {
            return;
        };

        let snapshots = self.snapshots_of(fs).made;
        let revert = self.reverts.entry(fs).or_default();
        revert.epoch = revert.epoch.max(epoch);
        revert.snapshots = snapshots;
    }
}
