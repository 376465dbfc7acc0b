//! Keeps the last free blocks of each region for removals. A punched hole can split a node of the
//! file's tree, and under a snapshot each removal must copy the old directory first.
//!
//! Only one node allocates in a region, so this *floor* needs no message, and holds however many
//! nodes write. Freed blocks refill a floor before a writer gets any.
//!
//! Invariants:
//! - No ordinary allocation takes a region below a high floor, and no promised write takes it below
//!   half of it.
//! - Neither takes a region below a low floor, unless another region keeps a whole one.

use super::{Allocator, Region};
use crate::api::{ReserveLeft, Use};
use crate::blocks::search::Goal;
use cluster::config::Snapshots;
use mirror::{REGION_BLOCKS, Space};

/// The height of the floor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Floor {
    /// One block in 1,024. Without snapshots, a removal frees about as much as it takes.
    #[default]
    Low,
    /// One block in 64, which is one window of a whole region. Under a snapshot, a removal may
    /// free nothing.
    High,
}

impl Floor {
    /// The floor of a file system with these snapshots. A hidden snapshot ends soon.
    pub fn under(snapshots: &Snapshots) -> Floor {
        match snapshots.shown().next() {
            Some(_) => Floor::High,
            None => Floor::Low,
        }
    }

    /// The number of blocks among so many that it keeps.
    pub fn of(self, blocks: u64) -> u64 {
        match self {
            Floor::Low => blocks / 1024,
            Floor::High => blocks / 64,
        }
    }
}

/// The number of blocks of a region, in a mirror with this many. A thin mirror has whole regions,
/// whose numbers may exceed their count.
pub(super) fn blocks_in(mirror_blocks: u64, region: u32) -> u32 {
    if mirror_blocks.is_multiple_of(REGION_BLOCKS.into()) {
        return REGION_BLOCKS;
    }
    let before = u64::from(region) * u64::from(REGION_BLOCKS);
    mirror_blocks
        .saturating_sub(before)
        .min(REGION_BLOCKS.into()) as u32
}

impl Allocator {
    /// Makes allocations leave a floor of this height.
    pub fn set_floor(&mut self, floor: Floor) {
        self.floor = floor;
        self.floor_left = ReserveLeft::All;
    }

    /// Lets allocations take the floor down to `left`.
    pub fn lower_floor(&mut self, left: ReserveLeft) {
        self.floor_left = self.floor_left.min(left);
    }

    /// Runs a function on the allocator as a goal sees it.
    pub fn for_goal<T>(&mut self, goal: Goal, act: impl FnOnce(&mut Allocator) -> T) -> T {
        let before = self.floor_left;
        self.lower_floor(goal.reserve_left());
        let result = act(self);
        self.floor_left = before;
        result
    }

    /// The part of a mirror's space that lies above the floor.
    pub fn above_floor(&self, mut space: Space) -> Space {
        if self.floor_left != ReserveLeft::Nothing {
            space.free = space
                .free
                .saturating_sub(self.kept_of(space.blocks as u32).into());
            space.offers.retain_mut(|(region, free)| {
                *free = free.saturating_sub(self.kept_of(blocks_in(space.blocks, *region)));
                *free > 0
            });
        }
        space
    }

    /// Whether a whole region is unused, if so many blocks lie above its floor.
    pub(super) fn is_unused_offer(&self, above_floor: u32) -> bool {
        above_floor + self.kept_of(REGION_BLOCKS) == REGION_BLOCKS
    }

    /// The number of blocks that a region can give.
    pub(super) fn spare(&self, region: &Region) -> u32 {
        let kept = self.kept_of(region.blocks);
        // A large file fills its regions to their ends, so that it lies on the disks without gaps.
        let may_fill = self.floor == Floor::Low && region.use_ != Use::Meta;
        if may_fill && self.keeps_among_structures(kept) {
            return region.free;
        }
        region.free.saturating_sub(kept)
    }

    /// Whether a region for structures keeps so many blocks for removals.
    fn keeps_among_structures(&self, blocks: u32) -> bool {
        self.regions.iter().any(|(id, region)| {
            region.use_ == Use::Meta
                && region.free.min(self.kept_of(region.blocks)) >= blocks
                && self.is_open(*id, region)
        })
    }

    /// The number of blocks among so many that allocations must leave.
    fn kept_of(&self, blocks: u32) -> u32 {
        let whole = self.floor.of(blocks.into()) as u32;
        match (self.floor_left, self.floor) {
            (ReserveLeft::Nothing, _) => 0,
            (ReserveLeft::Half, Floor::High) => whole / 2,
            (ReserveLeft::Half, Floor::Low) | (ReserveLeft::All, _) => whole,
        }
    }
}
