//! Leases regions with long holes for long files. That is a wish, so it may fail.

use super::disk::DiskShared;
use super::fetch::disk_error;
use super::lease::{Asking, Lease, offers};
use super::placing::REST;
use super::search::Wanted;
use crate::api::{DiskError, Use};
use crate::blocks::allocator::{HOLE_BLOCKS, has_run};
use crate::blocks::search::{Search, SearchResult};
use cluster::{BlockNo, MirrorId};
use mirror::Space;
use std::cmp::Reverse;
use std::sync::Arc;

/// A search looks at the bitmaps of at most this many regions. The disks have them in memory.
const BITMAPS_MAX: usize = 64;

/// The hole that a long file should wait for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hole {
    /// The mirror in which the file ends.
    near: MirrorId,
    /// The place of its length in `HOLE_BLOCKS`.
    rank: usize,
}

impl Hole {
    fn blocks(self) -> u32 {
        HOLE_BLOCKS[self.rank]
    }

    /// Whether the next shorter holes are nearly as good. The file then neither leaves its homes
    /// for this one, nor lets the file system grow.
    pub(super) fn is_optional(self) -> bool {
        self.rank == 0
    }
}

impl DiskShared {
    /// The hole that this allocation should wait for, if any.
    pub(super) fn lacks_hole(&self, use_: Use, near: Option<BlockNo>, count: u32) -> Option<Hole> {
        let near = near.filter(|_| use_ == Use::Data)?;
        let now = self.node.cluster.now();
        let state = self.state.lock();
        let mut ranks = state.allocator.best_hole_rank()..HOLE_BLOCKS.len();
        let hole = Hole {
            near: state.allocator.mirror_near(use_, near.mirror)?,
            rank: ranks.find(|rank| state.holes_from[*rank] <= now)?,
        };
        let is_lacking = state.allocator.lacks_hole(use_, near, count, hole.blocks());
        is_lacking.then_some(hole)
    }

    /// Waits a moment for a region with a hole. If none comes, files settle for less for a while.
    pub(super) async fn wish_hole(self: &Arc<Self>, hole: Hole) {
        self.wish(Wanted::Hole(hole)).await;
        let mut state = self.state.lock();
        if !state.allocator.has_hole(hole.blocks()) {
            state.holes_from[hole.rank] = self.node.cluster.now() + REST;
        }
    }

    pub(super) async fn lease_for_hole(
        self: &Arc<Self>,
        hole: Hole,
        search: &mut Search,
    ) -> Result<Lease, DiskError> {
        // Another search may have come first.
        if self.state.lock().allocator.has_hole(hole.blocks()) {
            return Ok(SearchResult::Something.into());
        }

        // The file's mirror usually has one. Then the number of mirrors costs nothing.
        let space = self
            .node
            .mirrors
            .space(hole.near)
            .await
            .map_err(disk_error)?;
        let space = self.seen_by(search, |allocator| allocator.above_floor(space));
        if let Some(lease) = self.lease_with(hole, &[(hole.near, space)], search).await? {
            return Ok(lease);
        }

        let (spaces, late) = self.open_spaces(search).await?;
        if let Some(lease) = self.lease_with(hole, &spaces, search).await? {
            return Ok(lease);
        }
        if hole.is_optional() {
            return Ok(SearchResult::Nothing.into());
        }
        let free = spaces.iter().map(|(_, space)| space.free).sum();
        Ok(late.unwrap_or(SearchResult::ShortHoles(free)).into())
    }

    /// Leases the emptiest region that has a hole, and that no node has.
    async fn lease_with(
        self: &Arc<Self>,
        hole: Hole,
        spaces: &[(MirrorId, Space)],
        search: &mut Search,
    ) -> Result<Option<Lease>, DiskError> {
        let (homes, _) = self.homes(&self.config());
        let leased = self.state.lock().allocator.regions();
        let mut regions = Vec::from_iter(offers(spaces));
        regions.retain(|(id, free)| *free >= hole.blocks() && !leased.contains(id));
        if hole.is_optional() {
            regions.retain(|(id, _)| homes.contains_key(&id.0));
        }
        regions.sort_by_key(|(id, free)| (Reverse(*free), !homes.contains_key(&id.0), *id));
        regions.truncate(BITMAPS_MAX);

        for ((mirror, region), free) in regions {
            let bitmap = self.node.mirrors.region_free(mirror, region).await;
            if !bitmap.is_ok_and(|bitmap| has_run(&bitmap.words, hole.blocks())) {
                continue;
            }

            let offer = Space {
                offers: vec![(region, free)],
                ..Space::default()
            };
            let lease = self
                .lease_among(&[(mirror, offer)], Use::Data, None, Asking::Ahead, search)
                .await?;
            if lease.found == SearchResult::Something {
                return Ok(Some(lease));
            }
        }
        Ok(None)
    }
}
