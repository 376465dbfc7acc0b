//! Tells allocators and sweeps which blocks of a copy are free.
//!
//! Invariant: a bitmap never decides alone, because it has no checksum. The client combines the
//! answers of all current copies, and the only current copy first checks its tags.

use super::{Copy, Server};
use crate::api::{EmptyRegions, REGION_BLOCKS};
use crate::format::TagEntry;
use crate::message::Reply;
use crate::shell::disk::Faulted;
use cluster::MirrorId;
use std::sync::atomic::Ordering;

impl Server {
    fn has_one_current_copy(&self, mirror: MirrorId) -> bool {
        self.view().config.in_sync_disks(mirror).len() < 2
    }

    /// Reports the free blocks of a region. The clock is read after the bitmap, so it covers the
    /// writes that freed them.
    pub(super) async fn region_free(
        &self,
        copy: &Copy,
        mirror: MirrorId,
        region: u32,
    ) -> Result<Reply, Reply> {
        if region >= copy.blocks.div_ceil(REGION_BLOCKS) {
            return Err(Reply::Refused);
        }

        let mut unconfirmed = Vec::new();
        if self.has_one_current_copy(mirror) {
            let checked = copy.confirm_bitmap(region * REGION_BLOCKS).await;
            unconfirmed = checked.map_err(|Faulted| Reply::Faulted)?;
        }

        let mut words = match copy.region_of(region * REGION_BLOCKS) {
            Some(region) => copy
                .disk
                .with(|core| core.bitmap.region_free(region.area())),
            None => vec![0; REGION_BLOCKS as usize / 64],
        };
        for bit in unconfirmed {
            words[bit / 64] &= !(1 << (bit % 64));
        }
        let clock = self.clock.load(Ordering::Acquire);
        Ok(Reply::Free { words, clock })
    }

    /// Reports the regions in which no block is in use.
    pub(super) fn empty_regions(&self, copy: &Copy, mirror: MirrorId) -> Reply {
        let is_alone = self.has_one_current_copy(mirror);
        let mut likely = Vec::new();
        let mut proven = Vec::new();
        for (region, free) in (0..).zip(copy.free_counts()) {
            if free == REGION_BLOCKS {
                likely.push(region..region + 1);
                if !is_alone || copy.is_confirmed_empty(region * REGION_BLOCKS) {
                    proven.push(region..region + 1);
                }
            }
        }

        Reply::EmptyRegions(EmptyRegions {
            likely: likely.into_iter().collect(),
            proven: proven.into_iter().collect(),
        })
    }

    /// Reports the first block from `first` on that may be in use.
    pub(super) fn skip_empty(&self, copy: &Copy, mirror: MirrorId, first: u32) -> Reply {
        let rest = copy.rest_from(first);
        let mut next = copy
            .disk
            .with(|core| copy.map.find(rest, |area| core.bitmap.skip_empty(area)));
        if self.has_one_current_copy(mirror) {
            next = copy.skip_confirmed(first, next);
        }
        Reply::Index(next)
    }
}

impl Copy {
    /// Skips the regions from block `first` on whose bits are confirmed, at most up to `end`.
    fn skip_confirmed(&self, mut first: u32, end: u32) -> u32 {
        while first < end && self.is_confirmed(first) {
            first = self.region_end(first);
        }
        first.min(end)
    }

    /// Whether the bitmap surely has each used block in the region of this one.
    fn is_confirmed(&self, index: u32) -> bool {
        self.region_of(index).is_none_or(|region| {
            self.disk
                .with(|core| core.is_bitmap_confirmed(region.area()))
        })
    }

    /// Whether the region of a block is surely empty. A read of its tags may correct its bits at
    /// any time, so this looks at them again.
    fn is_confirmed_empty(&self, index: u32) -> bool {
        self.region_of(index).is_some_and(|region| {
            self.disk.with(|core| {
                core.is_bitmap_confirmed(region.area()) && core.bitmap.count(region.area()) == 0
            })
        })
    }

    /// Remembers that a read of tags has confirmed the bits of a region, if it has covered one.
    pub(super) fn note_tags_read(&self, first: u32, tags: &[Option<TagEntry>]) {
        let end = first + tags.len() as u32;
        let is_region = first.is_multiple_of(REGION_BLOCKS) && end == self.region_end(first);
        if is_region
            && !tags.is_empty()
            && tags.iter().all(Option::is_some)
            && let Some(addr) = self.map.addr(first)
        {
            self.disk.with(|core| core.bitmap.confirmed.insert(addr));
        }
    }

    /// Lets the tags of the region at `first` correct its bits. Returns the positions within the
    /// region whose tags are damaged, and so confirm nothing.
    async fn confirm_bitmap(&self, first: u32) -> Result<Vec<usize>, Faulted> {
        if self.is_confirmed(first) {
            return Ok(Vec::new());
        }

        let end = self.region_end(first);
        let tags = self.tags(first, end - first).await?;
        self.note_tags_read(first, &tags);
        Ok((0..tags.len()).filter(|at| tags[*at].is_none()).collect())
    }
}
