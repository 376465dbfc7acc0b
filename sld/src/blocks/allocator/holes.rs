//! Keeps long files out of the short holes that removed files leave behind.
//!
//! Each hole costs a rotating disk a seek, in which it could pass 1.5 MiB. So a long file that has
//! filled its hole takes the next long one, and leaves the short ones to short files. It takes them
//! only if it can get nothing better, so no block is lost to it.
//!
//! Excludes: the search for a region with long holes (`shell::holes`).

use super::{Allocator, Region, RegionId};
use crate::api::{RUN_MAX, Use};
use cluster::BlockNo;

/// A file counts as long once it has got this many blocks in a row, or asks for them: 4 MiB.
const LONG_FILE_BLOCKS: u32 = 4 * RUN_MAX;
/// The holes that a long file looks for, the best first: 3 MiB, 2 MiB, 1 MiB and 256 KiB.
pub const HOLE_BLOCKS: [u32; 4] = [3 * RUN_MAX, 2 * RUN_MAX, RUN_MAX, RUN_MAX / 4];

/// Whether a bitmap of free blocks has so many in a row, which must be at least 64.
pub fn has_run(free: &[u64], blocks: u32) -> bool {
    let mut run = 0;
    for word in free {
        run += word.trailing_ones();
        if run >= blocks {
            return true;
        }
        if *word != u64::MAX {
            run = word.leading_ones();
        }
    }
    false
}

impl Allocator {
    /// Whether an allocation is for a long file.
    fn is_long(&self, use_: Use, near: Option<BlockNo>, count: u32) -> bool {
        use_ == Use::Data && count.max(self.streams.len_at(near)) >= LONG_FILE_BLOCKS
    }

    /// The first place in `HOLE_BLOCKS` that is worth a search. Only slow disks gain from the
    /// longest holes.
    pub fn best_hole_rank(&self) -> usize {
        usize::from(!self.streams.has_slow_disks())
    }

    /// The length of the holes for an allocation, or 0 if any will do. A file takes these in the
    /// order of the disk. To take the longest first would cost a seek for each.
    pub(super) fn hole_for(&self, use_: Use, near: Option<BlockNo>, count: u32) -> u32 {
        if !self.is_long(use_, near, count) {
            return 0;
        }
        let best = self.best_hole_rank();
        if near.is_some_and(|end| self.can_continue(end)) {
            return HOLE_BLOCKS[best];
        }
        let mut lengths = HOLE_BLOCKS.into_iter().skip(best);
        lengths.find(|blocks| self.has_hole(*blocks)).unwrap_or(0)
    }

    /// The first hole of so many blocks that a region has for a large file.
    pub(super) fn hole_in(&self, id: RegionId, region: &Region, blocks: u32) -> Option<u32> {
        let may_have = self.suits_streams(id, region)
            && self.spare(region) >= blocks
            && has_run(&region.words, blocks);
        if !may_have {
            return None;
        }
        let (at, len) = region.find(region.cursor, blocks, &self.kept(id))?;
        (len == blocks).then_some(at)
    }

    /// Whether any region of this node has a hole of so many blocks for a large file. The longest
    /// holes count only in the homes. Elsewhere a reader alternates between the copies, and seeks.
    pub fn has_hole(&self, blocks: u32) -> bool {
        let counts = |id: &RegionId| blocks < HOLE_BLOCKS[0] || !self.streams.is_remote(id.0);
        let mut regions = self.regions.iter();
        regions.any(|(id, region)| counts(id) && self.hole_in(*id, region, blocks).is_some())
    }

    /// Whether this allocation would put a long file into a hole of less than `blocks` blocks.
    pub fn lacks_hole(&self, use_: Use, near: BlockNo, count: u32, blocks: u32) -> bool {
        let mut regions = self.regions.iter();
        self.is_long(use_, Some(near), count)
            && !self.can_continue(near)
            && regions.any(|(id, region)| self.suits_streams(*id, region))
            && !self.has_hole(blocks)
    }
}
