//! Serves wishes for the place of blocks, and leases regions for them. A wish takes no region from another node, and may fail.

use super::disk::{DiskShared, SMALL_BYTES};
use super::fetch::disk_error;
use super::lease::{Asking, Lease, PATIENCE};
use super::search::Wanted;
use crate::api::{DiskError, Extent, InWindow, ObjectId, Use};
use crate::blocks::search::{Found, Goal, Search};
use cluster::{BLOCK_SIZE, BlockNo, MirrorId};
use mirror::{REGION_BLOCKS, Space};
use std::sync::Arc;

impl DiskShared {
    pub(super) fn alloc_beside(self: &Arc<Self>, use_: Use, inode: BlockNo, near: BlockNo, count: u32) -> Option<Extent> {
        let mut state = self.state.lock();
        let dirty = if use_ == Use::Meta { 0 } else { state.wb.bytes_of(ObjectId::Inode(inode.pack())) };
        let pays = self.node.cluster.now() < state.syncs_until && dirty + count as usize * BLOCK_SIZE < SMALL_BYTES;
        if !pays || !self.node.serving() {
            return None;
        }
        let extent = self.used(state.allocator.alloc_beside(use_, inode, near, count));
        if extent.is_none() && state.allocator.is_missed_often() {
            drop(state);
            let (disk, wanted) = (self.clone(), Wanted::Region { use_, mirror: inode.mirror });
            self.node.spawn(async move {
                disk.wish(wanted).await;
            });
        }
        extent
    }

    pub(super) async fn alloc_in_window(self: &Arc<Self>, place: InWindow, count: u32) -> Option<Extent> {
        let is_hopeless = {
            let state = self.state.lock();
            let is_taken =
                matches!(place, InWindow::At(block) if state.allocator.is_leased((block.mirror, block.index / REGION_BLOCKS)));
            is_taken || self.node.cluster.now() < state.windows_from
        };
        let wanted = Wanted::Window { place, count };
        let extent = self.take(wanted, &Search::new(Goal::Wish));
        if extent.is_some() || is_hopeless {
            return extent;
        }
        let extent = self.wish(wanted).await;
        if extent.is_none() {
            self.state.lock().windows_from = self.node.cluster.now() + 5 * PATIENCE;
        }
        extent
    }

    async fn wish(self: &Arc<Self>, wanted: Wanted) -> Option<Extent> {
        let found = tokio::time::timeout(PATIENCE, self.search(Goal::Wish, wanted)).await;
        self.give_back_surplus();
        found.ok()?.ok()
    }

    pub(super) async fn lease_in(self: &Arc<Self>, use_: Use, mirror: MirrorId, search: &mut Search) -> Result<Lease, DiskError> {
        let space = self.node.mirrors.space(mirror).await.map_err(disk_error)?;
        let space = self.seen_by(search, |own| own.above_floor(space));
        self.lease_among(&[(mirror, space)], use_, None, Asking::Ahead, search).await
    }

    pub(super) async fn lease_for_window(self: &Arc<Self>, place: InWindow, search: &mut Search) -> Result<Lease, DiskError> {
        if let InWindow::At(block) = place {
            let space = Space { blocks: 0, free: 1, offers: vec![(block.index / REGION_BLOCKS, 1)] };
            return self.lease_among(&[(block.mirror, space)], Use::Scattered, None, Asking::Ahead, search).await;
        }
        let (mut spaces, late) = self.open_spaces(search).await?;
        if let Some(late) = late {
            return Ok(late.into());
        }
        spaces.iter_mut().for_each(|(_, space)| space.offers.retain(|(_, free)| *free > REGION_BLOCKS / 2));
        let lease = self.lease_among(&spaces, Use::Scattered, None, Asking::Ahead, search).await?;
        let scraps = Found::Scraps(spaces.iter().map(|(_, space)| space.free).sum());
        Ok(if matches!(lease.found, Found::Nothing | Found::Unsure) { scraps.into() } else { lease })
    }
}
