//! A copy on one of this node's disks. It takes the indexes of a mirror's blocks, and asks the disk
//! for their addresses.
//!
//! Invariant: an unbacked block reads as never written, is not free, and takes no write.

use crate::api::REGION_BLOCKS;
use crate::format::{Addr, TagEntry};
use crate::message::{WriteHead, WriteMode};
use crate::server::disk_core::MapBug;
use crate::shell::disk::{Disk, Faulted, Got, ReadEffort, Unread};
use cluster::Epoch;
use cluster::config::{CopyMap, MemberState, Piece};
use std::ops::Range;
use std::sync::Arc;

/// A copy on a disk here, according to the adopted epoch.
#[derive(Clone)]
pub(crate) struct Copy {
    pub disk: Arc<Disk>,
    pub map: CopyMap,
    pub blocks: u32,
    pub state: MemberState,
}

impl Copy {
    pub(crate) fn is_syncing(&self) -> bool {
        matches!(self.state, MemberState::Syncing { .. })
    }

    /// The end of a block's region within the copy.
    pub(crate) fn region_end(&self, index: u32) -> u32 {
        let first = index - index % REGION_BLOCKS;
        first.saturating_add(REGION_BLOCKS).min(self.blocks)
    }

    /// The region of a block; `None` if it is unbacked, or lies behind the copy's end.
    pub(crate) fn region_of(&self, index: u32) -> Option<Piece> {
        let first = index - index % REGION_BLOCKS;
        self.map.pieces(first..self.region_end(index)).next()
    }

    /// All backed blocks.
    pub(crate) fn pieces(&self) -> impl Iterator<Item = Piece> {
        self.map.pieces(0..self.blocks)
    }

    /// The blocks from `first` on.
    pub(super) fn rest_from(&self, first: u32) -> Range<u32> {
        first.min(self.blocks)..self.blocks
    }

    /// The index of the block at an address, if that belongs to this copy.
    pub(crate) fn index_at(&self, addr: Addr) -> Option<u32> {
        self.map.index_at(addr, self.blocks)
    }

    /// Whether the bitmap calls a block allocated.
    pub(super) fn is_allocated(&self, index: u32) -> bool {
        let addr = self.map.addr(index);
        addr.is_some_and(|addr| self.disk.with(|core| core.is_allocated(addr)))
    }

    /// Whether no block of a range can have a version from epoch `since` on. This reads nothing
    /// from the disk.
    pub(crate) fn is_unchanged(&self, first: u32, count: u32, since: Epoch) -> bool {
        // No block is written before the first epoch.
        let since = since.max(Epoch(1));
        let mut areas = self.map.areas(first..first.saturating_add(count));
        self.disk
            .with(|core| areas.all(|area| core.summary.are_older(area, since)))
    }

    /// Whether a write is a repair that replaces an allocated block with "never written".
    pub(super) fn would_blank_used_block(&self, head: &WriteHead) -> bool {
        let mut blank = head.slots.iter().filter(|slot| slot.version.0 == 0);
        matches!(head.mode, WriteMode::Repair { .. })
            && blank.any(|slot| self.is_allocated(slot.index))
    }

    /// The number of free blocks in each region.
    pub(crate) fn free_counts(&self) -> Vec<u32> {
        let regions = self.blocks.div_ceil(REGION_BLOCKS) as usize;
        let mut counts = Vec::with_capacity(regions);
        self.disk.with(|core| {
            for piece in self.pieces() {
                counts.resize((piece.indexes().start / REGION_BLOCKS) as usize, 0);
                counts.extend(core.bitmap.free_counts(piece.area()));
            }
        });
        counts.resize(regions, 0);
        counts
    }

    /// The number of free blocks.
    pub(crate) fn free_blocks(&self) -> u64 {
        self.free_counts().into_iter().map(u64::from).sum()
    }

    /// The tag entries of a range within the copy. A damaged one is `None`.
    pub(crate) async fn tags(
        &self,
        first: u32,
        count: u32,
    ) -> Result<Vec<Option<TagEntry>>, Faulted> {
        if cfg!(debug_assertions)
            && self
                .disk
                .with(|core| core.has_bug(MapBug::TagsAcrossBorders))
            && let Some(addr) = self.map.addr(first)
        {
            return self.disk.tags(addr, count).await;
        }

        let unwritten = Some(TagEntry::default());
        let mut entries = Vec::new();
        for piece in self.map.pieces(first..first + count) {
            let indexes = piece.indexes();
            let found = self.disk.tags(piece.area().start, indexes.len() as u32);
            let found = found.await?;
            if indexes.start == first {
                entries = found;
            } else {
                entries.resize((indexes.start - first) as usize, unwritten);
                entries.extend(found);
            }
        }
        entries.resize(count as usize, unwritten);
        Ok(entries)
    }

    /// The tag entries of a block's whole region, as [`Disk::verified_tags`] reads them.
    pub(crate) async fn verified_tags(&self, index: u32) -> Result<Vec<Option<TagEntry>>, Faulted> {
        let first = index - index % REGION_BLOCKS;
        let count = self.region_end(first) - first;
        match self.region_of(first) {
            Some(region) => self.disk.verified_tags(region.area().start, count).await,
            None => Ok(vec![Some(TagEntry::default()); count as usize]),
        }
    }

    /// Reads blocks within the copy, in order.
    pub(crate) async fn read(
        &self,
        blocks: &[u32],
        effort: ReadEffort,
    ) -> Result<Vec<Result<Got, Unread>>, Faulted> {
        let mut addrs = Vec::with_capacity(blocks.len());
        addrs.extend(blocks.iter().filter_map(|index| self.map.addr(*index)));
        let backed = self.disk.read_with(&addrs, effort).await?;
        if addrs.len() == blocks.len() {
            return Ok(backed);
        }

        let mut backed = backed.into_iter();
        let all = blocks
            .iter()
            .filter_map(|index| match self.map.addr(*index) {
                Some(_) => backed.next(),
                None => Some(Ok(Got::Block(TagEntry::default(), None))),
            });
        Ok(all.collect())
    }
}
