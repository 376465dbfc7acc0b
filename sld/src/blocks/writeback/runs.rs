//! Versions that reserve or free a run of blocks. A run costs the write-behind one entry, whatever its length.
//!
//! Invariants:
//! - A run lies within one region. So a search for the runs over a block stays within that region.
//! - A run covers no block with an older version of its own. Such a block gets a version of its own again, which can merge
//!   with the older one or cancel it.

use super::VersionId;
use crate::api::Extent;
use cluster::BlockNo;
use mirror::REGION_BLOCKS;
use std::collections::BTreeMap;

/// Shorter runs become single blocks. This bounds the number of runs in a region.
const RUN_MIN: u32 = 16;

/// The runs that are not durable yet, with their ends. They can overlap.
#[derive(Clone, Debug, Default)]
pub(super) struct Runs(BTreeMap<(BlockNo, VersionId), BlockNo>);

impl Runs {
    pub(super) fn insert(&mut self, run: Extent, id: VersionId) {
        self.0.insert((run.start, id), run.end());
    }

    pub(super) fn remove(&mut self, start: BlockNo, id: VersionId) {
        self.0.remove(&(start, id));
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// The runs that overlap `len` blocks from `start` on.
    pub(super) fn over(&self, start: BlockNo, len: u32) -> impl Iterator<Item = VersionId> {
        let region = BlockNo::new(start.mirror, start.index - start.index % REGION_BLOCKS);
        let near = self.0.range((region, VersionId(0))..(Extent { start, len }.end(), VersionId(0)));
        near.filter(move |(_, end)| **end > start).map(|((_, id), _)| *id)
    }
}

/// The part of `rest` that the next version covers. `dirty` has the blocks with versions of their own.
pub(super) fn next_piece<T>(rest: Extent, dirty: &BTreeMap<BlockNo, T>) -> Extent {
    let start = rest.start;
    let mut len = rest.len.min(REGION_BLOCKS - start.index % REGION_BLOCKS);
    if len >= RUN_MIN
        && let Some((block, _)) = dirty.range(start..rest.end()).next()
    {
        len = len.min(block.index - start.index);
    }
    Extent { start, len: if len < RUN_MIN { 1 } else { len } }
}
