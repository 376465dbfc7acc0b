//! Allocates blocks in special places: beside an inode, in a window, or in one region.
//!
//! A window belongs to the file that has its first block. The allocator keeps no record of that. It
//! only hands out the regions of windows last for other uses. So the rest of a window counts as
//! free, and is free when the disk runs full.

use super::{Allocator, Region, RegionId, split};
use crate::api::{Extent, InWindow, RUN_MAX, Use};
use cluster::BlockNo;
use mirror::REGION_BLOCKS;
use std::ops::RangeInclusive;

/// Maximum number of regions with unfinished windows: 8 GiB.
pub(super) const SCATTERED_MAX: usize = 128;
/// The shell asks for a region after this many misses, and then after every `MISSES_BETWEEN` more.
const MISSES_FIRST: u32 = 3;
const MISSES_BETWEEN: u32 = 256;

impl Allocator {
    /// Allocates exactly `count` blocks in the mirror of an inode, from `near` on if possible. A
    /// region of the other use serves while it is half empty, because the smallest mirrors have
    /// only one.
    pub fn alloc_beside(
        &mut self,
        use_: Use,
        inode: BlockNo,
        near: BlockNo,
        count: u32,
    ) -> Option<Extent> {
        let (last, next) = split(near);
        let grows = use_ == Use::Data && near != inode;
        let before = self.stop_growing(grows.then_some((last, next)));
        let hosts = |id: RegionId, r: &Region| {
            let suits = r.use_ == use_ || r.use_ != Use::Scattered && r.free > REGION_BLOCKS / 2;
            suits && self.is_usable(id, r) && self.spare(r) >= count
        };
        let regions = self
            .regions
            .range((inode.mirror, 0)..=(inode.mirror, u32::MAX));
        let mut regions: Vec<_> = regions.filter(|(id, r)| hosts(**id, r)).collect();

        regions.sort_by_key(|(id, r)| (r.use_ != use_, **id != last, !r.has_small));
        let found = regions.into_iter().find_map(|(id, r)| {
            let from = if *id == last && (grows || r.use_ == use_) {
                next
            } else {
                r.cursor
            };
            r.find(from, count, &self.kept(*id))
                .filter(|(_, n)| *n == count)
                .map(|(at, _)| (*id, at))
        });

        let Some((id, at)) = found else {
            self.growing.extend(before);
            self.misses = self.misses.wrapping_add(1);
            return None;
        };

        if grows {
            self.keep_after(
                id,
                at + count,
                before.map_or(count, |g| g.len.saturating_add(count)),
            );
        } else if self.is_compact && use_ == Use::Data {
            self.regions
                .entry(id)
                .and_modify(|r| r.has_small = r.use_ == Use::Data);
        }

        Some(self.take(id, at, count))
    }

    /// Whether the shell should lease a region where `alloc_beside` has just failed.
    pub fn is_missed_often(&self) -> bool {
        self.misses % MISSES_BETWEEN == MISSES_FIRST
    }

    /// Allocates up to `count` blocks in a window, but none beyond its end.
    pub fn alloc_in_window(&mut self, place: InWindow, count: u32) -> Option<Extent> {
        let (id, at) = match place {
            InWindow::At(block) => split(block),
            InWindow::New(offset) => {
                let mut regions = self
                    .regions
                    .iter()
                    .filter(|(id, r)| r.use_ == Use::Scattered && self.is_usable(**id, r))
                    .filter(|(id, _)| self.belongs_in(Use::Scattered, id.0));
                regions.find_map(|(id, r)| Some((*id, r.empty_window()? + offset % RUN_MAX)))?
            }
        };
        if !self.belongs_in(Use::Scattered, id.0) {
            return None;
        }

        let region = self.regions.get(&id).filter(|r| self.is_usable(id, r))?;
        let len = region.run(
            at,
            count.min(RUN_MAX - at % RUN_MAX).min(self.spare(region)),
        );
        (len > 0).then(|| self.take(id, at, len))
    }

    /// Allocates the longest possible run in one region, if that has one of these lengths.
    pub fn alloc_within(&mut self, id: RegionId, lengths: &RangeInclusive<u32>) -> Option<Extent> {
        let region = self.regions.get(&id).filter(|r| self.is_usable(id, r))?;
        let count = self.spare(region).min(*lengths.end());
        let (at, len) = region.find(region.cursor, count, &self.kept(id))?;
        lengths.contains(&len).then(|| self.take(id, at, len))
    }
}

/// The runs of free blocks in a region. `free` has one bit for each block.
pub fn holes_of(region: Extent, free: &[u64]) -> Vec<Extent> {
    let is_free = |i: usize| free.get(i / 64).is_some_and(|w| w >> (i % 64) & 1 == 1);
    let mut holes = Vec::<Extent>::new();
    for (_, start) in region.blocks().enumerate().filter(|(i, _)| is_free(*i)) {
        match holes.last_mut() {
            Some(last) if last.end() == start => last.len += 1,
            _ => holes.push(Extent { start, len: 1 }),
        }
    }
    holes
}

impl Region {
    fn empty_window(&self) -> Option<u32> {
        let mut windows = self.words.chunks((RUN_MAX / u64::BITS) as usize);
        windows
            .position(|words| words.iter().all(|word| *word == !0))
            .map(|window| window as u32 * RUN_MAX)
    }
}
