//! Growth and trims within an epoch. They concern only empty mirrors, so no layer has anything to
//! recover.
//!
//! Epochs give three guarantees, which these changes get in other ways:
//! - Plans and promises hold for one [`Revision`].
//! - No node uses a mirror before all nodes know it. `mirror` asks them.
//! - An image of a disk reveals its age. The configuration and the disk's label both count the
//!   cleared areas.

use super::{Config, Level};
use crate::VecMap;
use crate::ids::{DiskId, Revision};
use serde::{Deserialize, Serialize};

/// The changes that have begun no epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revisions {
    /// The number of growths and trims.
    pub count: u64,
    /// The number of areas that the nodes have cleared on each disk.
    pub cleared: VecMap<DiskId, u64>,
}

/// Orders the configurations of a cluster. Two of equal rank differ in nothing that decides about
/// blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rank {
    revision: Revision,
    level: Level,
    formatted: u32,
    /// The number of snapshot points and deletions in all file systems.
    snapshots: u64,
}

impl Config {
    /// The place of this configuration among the others. Only a new epoch removes a file system, so
    /// no change lowers it.
    #[must_use]
    pub fn rank(&self) -> Rank {
        let formatted = self
            .filesystems
            .values()
            .map(|fs| u32::from(fs.formatted))
            .sum();
        let snapshots = self
            .snapshots
            .values()
            .map(|snapshots| snapshots.revision)
            .fold(0, u64::saturating_add);
        Rank {
            revision: self.revision(),
            level: self.level,
            formatted,
            snapshots,
        }
    }

    /// The current revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        Revision(self.epoch.0 + self.revisions.count)
    }

    /// The number of cleared areas that a disk's label must show. A lower one reveals an image with
    /// former copies.
    #[must_use]
    pub fn cleared_on(&self, disk: DiskId) -> u64 {
        self.revisions.cleared.get(&disk).copied().unwrap_or(0)
    }

    /// Begins the revision that follows a growth or a trim.
    pub(super) fn revise(&mut self) {
        self.revisions.count += 1;
    }

    pub(super) fn count_cleared(&mut self, disk: DiskId) {
        self.revisions
            .cleared
            .retain(|disk, _| self.disks.contains_key(disk));
        *self.revisions.cleared.entry(disk).or_default() += 1;
    }
}
