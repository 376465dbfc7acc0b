//! Remembers the mirrors whose copies may have *holes*: blocks that look as if they were never
//! written, although another copy has them.
//!
//! Up to 1.0.0-rc.3, a resync left such a hole wherever its source could not read a tag. So a
//! cluster of such a release compares the copies of each mirror once after its upgrade.
//!
//! Excludes: the comparison (`mirror`), and its schedule (`node`).

use super::{Config, Level};
use crate::VecSet;
use crate::ids::{DiskId, Epoch, MirrorId};

impl Config {
    /// Whether the copies of a mirror may lack blocks without saying so.
    #[must_use]
    pub fn may_have_holes(&self, mirror: MirrorId) -> bool {
        // The offline tools read a stopped cluster without an upgrade.
        self.level < Level::FLOOR || self.unchecked_mirrors.contains(&mirror)
    }

    /// Whether a copy may have a hole where another one has a block from the epoch `written`. That
    /// needs a resync after the write, and no revert that has abandoned the block on purpose.
    #[must_use]
    pub fn may_have_hole_for(&self, mirror: MirrorId, disk: DiskId, written: Epoch) -> bool {
        let Some(info) = self.mirrors.get(&mirror) else {
            return false;
        };
        self.may_have_holes(mirror)
            && self.rollbacks.has_synced_after(disk, written)
            && !self.last_revert(info.fs).abandons(written)
    }

    pub(super) fn note_holes_filled(&mut self, mirrors: &VecSet<MirrorId>) {
        self.unchecked_mirrors
            .retain(|mirror| !mirrors.contains(mirror));
    }
}
