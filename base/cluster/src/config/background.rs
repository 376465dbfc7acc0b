//! The cluster's record of background work: its priority, and the copies that are new.
//!
//! Invariant: a copy counts as new only until its disk fails or is rolled back.
//!
//! Excludes: the work itself, and its pace (`mirror`).

use super::{Config, DiskHealth, MemberState, MirrorInfo};
use crate::VecSet;
use crate::ids::{DiskId, MirrorId};
use serde::{Deserialize, Serialize};

/// The side that a busy disk or link favours.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Priority {
    /// Background work takes a small share.
    Programs,
    /// A resync keeps a third of the time, and a scrub a tenth.
    #[default]
    Balanced,
    /// Background work takes most of the time.
    Background,
}

/// The section of the configuration for background work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Background {
    /// The administrator's choice.
    pub priority: Priority,
    pub(super) new_copies: VecSet<(MirrorId, DiskId)>,
}

impl Background {
    /// Whether a copy began empty, and its first resync has not ended. Its tags prove its contents,
    /// so a resync that continues after a restart need not read them again.
    #[must_use]
    pub fn is_new(&self, mirror: MirrorId, disk: DiskId) -> bool {
        self.new_copies.contains(&(mirror, disk))
    }

    /// Forgets the new copies of a disk that has lost writes. A cache that ignores flushes may have
    /// kept their tags, and lost their contents.
    pub(super) fn distrust(&mut self, disk: DiskId) {
        self.new_copies.retain(|&(_, on)| on != disk);
    }
}

impl Config {
    /// Whether a mirror should have several copies, but only one is current.
    #[must_use]
    pub fn is_at_last_copy(&self, mirror: &MirrorInfo) -> bool {
        self.wanted(mirror) > 1 && self.count_copies(mirror, |copy| self.is_current(copy)) == 1
    }

    pub(super) fn set_priority(&mut self, priority: Priority) {
        self.background.priority = priority;
    }

    /// Records a copy that begins in a cleared area.
    pub(super) fn note_new(&mut self, mirror: MirrorId, disk: DiskId) {
        self.note_empty(mirror, disk);
        self.background.new_copies.insert((mirror, disk));
    }

    /// Forgets the new copies that are in sync or gone, and those whose disks have failed.
    pub(super) fn settle_new_copies(&mut self) {
        let mut copies = std::mem::take(&mut self.background.new_copies);
        copies.retain(|&(mirror, disk)| {
            let state = self.state_of((mirror, disk));
            let health = self.disks.get(&disk).map(|disk| disk.health);
            state.is_some_and(|state| state != MemberState::InSync)
                && health != Some(DiskHealth::Failed)
        });
        self.background.new_copies = copies;
    }
}
