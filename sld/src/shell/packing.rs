//! Serves a compaction, which chooses the regions for its data itself.
//!
//! Invariant: it never makes the file system grow, and leaves the blocks for removals alone.
//!
//! Excludes: the choice of the regions, and the move of the data (both in `fs`).

use super::disk::DiskShared;
use super::fetch::disk_error;
use super::lease::Asking;
use crate::api::{DiskError, Extent, Use};
use crate::blocks::allocator::{RegionId, holes_of};
use crate::blocks::search::{Goal, Search, SearchResult};
use mirror::{REGION_BLOCKS, Space};
use std::ops::RangeInclusive;
use std::sync::Arc;

fn id_of(region: Extent) -> RegionId {
    (region.start.mirror, region.start.index / REGION_BLOCKS)
}

impl DiskShared {
    /// See [`crate::Disk::holes_in`].
    pub(super) async fn holes_in(&self, region: Extent) -> Result<Vec<Extent>, DiskError> {
        let (mirror, number) = id_of(region);
        match self.node.mirrors.region_free(mirror, number).await {
            Ok(free) => Ok(holes_of(region, &free.words)),
            Err(_) if self.is_released(mirror) => Ok(Vec::new()),
            Err(error) => Err(disk_error(error)),
        }
    }

    /// See [`crate::Disk::alloc_within`].
    pub(super) async fn alloc_within(
        self: &Arc<Self>,
        region: Extent,
        lengths: RangeInclusive<u32>,
    ) -> Result<Option<Extent>, DiskError> {
        let id = id_of(region);
        let take = || {
            if !self.node.serving() {
                return None;
            }
            self.used(self.state.lock().allocator.alloc_within(id, &lengths))
        };
        if let Some(blocks) = take() {
            return Ok(Some(blocks));
        }

        self.give_back_surplus();
        let offer = Space {
            blocks: 0,
            free: REGION_BLOCKS.into(),
            offers: vec![(id.1, REGION_BLOCKS)],
        };
        let spaces = [(id.0, offer)];
        // An idle node keeps its regions for ever, so the request must take them away.
        let mut search = Search::new(Goal::Wish);
        let lease = self
            .lease_among(&spaces, Use::Data, None, Asking::Rudely, &mut search)
            .await?;

        let blocks = take();
        let is_late = matches!(lease.found, SearchResult::Late(_) | SearchResult::Unsure);
        if blocks.is_none() && (is_late || !self.node.serving()) {
            return Err(DiskError::OutOfReach);
        }
        Ok(blocks)
    }
}
