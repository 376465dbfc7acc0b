//! Versions that write, reserve or free a run of blocks. A run costs the write-behind one entry,
//! whatever its length.
//!
//! Invariants:
//! - A run lies within one region. So a search for the runs over a block stays within that region.
//! - A run covers no block with an older version of its own. Such a block gets a version of its own
//!   again, which can merge with the older one or cancel it.
//! - Runs with contents do not overlap. A program that rewrites a range again and again then gets
//!   versions that merge.

use super::{VersionId, WriteBack};
use crate::api::{Block, Content, Extent, RUN_MAX, RUN_MIN, Write};
use cluster::BlockNo;
use mirror::REGION_BLOCKS;
use std::collections::BTreeMap;

/// The runs that are not durable yet, with their ends. They can overlap.
#[derive(Clone, Debug, Default)]
pub(super) struct Runs {
    /// The runs of at most `RUN_MAX` blocks. There can be many, but a search meets only the near
    /// ones.
    short: BTreeMap<(BlockNo, VersionId), BlockNo>,
    long: BTreeMap<(BlockNo, VersionId), BlockNo>,
}

impl Runs {
    fn like(&mut self, run: Extent) -> &mut BTreeMap<(BlockNo, VersionId), BlockNo> {
        if run.len <= RUN_MAX {
            &mut self.short
        } else {
            &mut self.long
        }
    }

    pub(super) fn insert(&mut self, run: Extent, id: VersionId) {
        self.like(run).insert((run.start, id), run.end());
    }

    pub(super) fn remove(&mut self, run: Extent, id: VersionId) {
        self.like(run).remove(&(run.start, id));
    }

    pub(super) fn count(&self) -> usize {
        self.short.len() + self.long.len()
    }

    /// The runs that overlap `len` blocks from `start` on.
    pub(super) fn over(&self, start: BlockNo, len: u32) -> impl Iterator<Item = VersionId> {
        let from = |index| {
            (BlockNo::new(start.mirror, index), VersionId(0))
                ..(Extent { start, len }.end(), VersionId(0))
        };
        let short = self
            .short
            .range(from(start.index.saturating_sub(RUN_MAX - 1)));
        let long = self
            .long
            .range(from(start.index - start.index % REGION_BLOCKS));
        short
            .chain(long)
            .filter(move |(_, end)| **end > start)
            .map(|((_, id), _)| *id)
    }
}

impl WriteBack {
    /// The part of `rest` that the next version covers.
    pub(super) fn next_piece(&self, rest: Extent, content: &Content) -> Extent {
        let start = rest.start;
        let mut len = rest.len.min(REGION_BLOCKS - start.index % REGION_BLOCKS);
        if len < RUN_MIN {
            return Extent { start, len: 1 };
        }

        if let Some((block, _)) = self.chains.range(start..rest.end()).next() {
            len = len.min(block.index - start.index);
        }

        let runs = self
            .runs
            .over(start, len.max(1))
            .filter_map(|id| self.versions.get(&id));
        for run in runs.filter(|run| run.has_contents()) {
            // A free that covers exactly one run can cancel it.
            let is_freed = *content == Content::Free && run.block <= start;
            let limit = if is_freed {
                run.extent().end()
            } else {
                run.block
            };
            len = len.min(limit.index.saturating_sub(start.index));
        }

        Extent {
            start,
            len: if len < RUN_MIN { 1 } else { len },
        }
    }

    /// The run with contents that covers exactly these blocks, if they have no other version.
    pub(super) fn only_run(&self, blocks: Extent) -> Option<VersionId> {
        let mut over = self.runs.over(blocks.start, blocks.len);
        let id = over.next().filter(|id| {
            self.versions
                .get(id)
                .is_some_and(|v| v.has_contents() && v.extent() == blocks)
        })?;
        (over.next().is_none()
            && self
                .chains
                .range(blocks.start..blocks.end())
                .next()
                .is_none())
        .then_some(id)
    }
}

/// The contents of a piece of a write. A single block gets its own memory, because it counts as no
/// more than that.
pub(super) fn contents(write: &Write, piece: Extent) -> Content {
    if write.len == 1 {
        return write.content.clone();
    }
    match write
        .content
        .part(piece.start.index - write.block.index, piece.len)
    {
        Content::Data(data) if piece.len == 1 => Content::Data(Block::copy_from_slice(&data)),
        part => part,
    }
}
