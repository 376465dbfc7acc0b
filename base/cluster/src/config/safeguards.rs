//! Remembers the mirrors that an accepted loss or a rollback has reverted to an older state.
//!
//! Files in other mirrors may still point to blocks that such a mirror now calls free. So the
//! mirror is *suspect* until a repair has removed these pointers.
//!
//! Invariant: a reverted mirror stays in its file system until it is repaired, and an administrator
//! has acknowledged the loss.
//!
//! Excludes: the allocator (`sld`), and the repair (`node`).

use super::Config;
use crate::ids::{Epoch, FsId, MirrorId};
use crate::{VecMap, VecSet};
use serde::{Deserialize, Serialize};

/// The reverted mirrors, each with the epoch that began when it last reverted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Safeguards {
    /// The mirrors that wait for a repair.
    pub suspect: VecMap<MirrorId, Epoch>,
    /// The mirrors whose loss no administrator has acknowledged.
    pub unacknowledged: VecMap<MirrorId, Epoch>,
}

impl Config {
    /// The mirrors of a file system in which programs must allocate nothing.
    #[must_use]
    pub fn suspects(&self, fs: FsId) -> VecSet<MirrorId> {
        self.safeguards
            .suspect
            .keys()
            .copied()
            .filter(|id| self.belongs_to(*id, fs))
            .collect()
    }

    /// Whether a file system has reverted, and no administrator has acknowledged that.
    #[must_use]
    pub fn has_unacknowledged_loss(&self, fs: FsId) -> bool {
        self.safeguards
            .unacknowledged
            .keys()
            .any(|id| self.belongs_to(*id, fs))
    }

    /// Whether a file system must keep all its blocks and mirrors, because they may hold parts of
    /// lost files.
    #[must_use]
    pub fn keeps_remains(&self, fs: FsId) -> bool {
        self.has_unacknowledged_loss(fs) || !self.suspects(fs).is_empty()
    }

    /// The first epoch whose resyncs of a mirror count. A revert begins all resyncs of its file
    /// system again, and an earlier report may still be on its way.
    pub(super) fn resyncs_count_from(&self, mirror: MirrorId) -> Epoch {
        let mut first = Epoch(0);
        if let Some(info) = self.mirrors.get(&mirror) {
            for suspect in self.suspects(info.fs) {
                first = first.max(self.safeguards.suspect[&suspect]);
            }
        }
        first
    }

    pub(super) fn has_reverted(&self, mirror: MirrorId) -> bool {
        self.safeguards.suspect.contains_key(&mirror)
            || self.safeguards.unacknowledged.contains_key(&mirror)
    }

    pub(super) fn belongs_to(&self, mirror: MirrorId, fs: FsId) -> bool {
        self.mirrors
            .get(&mirror)
            .is_some_and(|mirror| mirror.fs == fs)
    }

    /// Records that a mirror may lack writes. The caller must start the next epoch.
    pub(super) fn note_suspect(&mut self, mirror: MirrorId) {
        // The snapshots revert too. With their old identities, a second site would take them for
        // its own copies.
        let snapshots = self
            .mirrors
            .get(&mirror)
            .and_then(|mirror| self.snapshots.get_mut(&mirror.fs));
        for super::Snapshot { title, .. } in snapshots
            .into_iter()
            .flat_map(|snapshots| &mut snapshots.all)
        {
            title.uuid = u128::from_le_bytes(title.uuid)
                .wrapping_add(1)
                .to_le_bytes();
        }

        self.safeguards.suspect.insert(mirror, self.epoch.next());
        self.safeguards
            .unacknowledged
            .insert(mirror, self.epoch.next());
    }

    pub(super) fn note_repaired(&mut self, fs: FsId, began: Epoch) {
        let mirrors = self.suspects(fs);
        self.safeguards
            .suspect
            .retain(|mirror, since| *since > began || !mirrors.contains(mirror));
    }

    pub(super) fn note_acknowledged(&mut self, upto: Epoch) {
        self.safeguards
            .unacknowledged
            .retain(|_, since| *since > upto);
    }

    pub(super) fn forget_reverted(&mut self, mirror: MirrorId) {
        self.safeguards.suspect.remove(&mirror);
        self.safeguards.unacknowledged.remove(&mirror);
    }
}
