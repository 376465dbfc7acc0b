//! Serves wishes for the place of blocks, and leases regions for them. A wish takes no region from another node, and may fail.

use super::disk::{DiskShared, SMALL_BYTES};
use super::lease::{Asking, PATIENCE};
use crate::api::{Extent, InWindow, ObjectId, Use};
use crate::blocks::search::{Found, Search};
use cluster::{BLOCK_SIZE, BlockNo, MirrorId};
use mirror::{REGION_BLOCKS, Space};
use std::sync::Arc;

/// For windows, a file system takes mirrors from the pool until it has this many free blocks: 8 GiB.
const SPARE_MAX: u64 = 2 << 20;
/// It never takes more than one part in this many of the pool's room.
const SPARE_SHARE: u64 = 8;

impl DiskShared {
    pub(super) fn alloc_beside(self: &Arc<Self>, use_: Use, inode: BlockNo, near: BlockNo, count: u32) -> Option<Extent> {
        let mut state = self.state.lock();
        let dirty = if use_ == Use::Meta { 0 } else { state.wb.bytes_of(ObjectId::Inode(inode.pack())) };
        let pays = self.node.cluster.now() < state.syncs_until && dirty + count as usize * BLOCK_SIZE < SMALL_BYTES;
        if !pays || !self.node.serving() {
            return None;
        }
        let extent = state.allocator.alloc_beside(use_, inode, near, count);
        if extent.is_none() && state.allocator.is_missed_often() {
            drop(state);
            self.node.spawn(self.clone().lease_in(use_, inode.mirror));
        }
        extent
    }

    async fn lease_in(self: Arc<Self>, use_: Use, mirror: MirrorId) {
        let Ok(Ok(space)) = tokio::time::timeout(PATIENCE, self.node.mirrors.space(mirror)).await else { return };
        let Ok(_one) = self.leasing.try_lock() else { return };
        self.lease_spare(&[(mirror, space)], use_).await;
    }

    /// Leases one of the offered regions that no node has. Returns whether it has got one.
    async fn lease_spare(self: &Arc<Self>, spaces: &[(MirrorId, Space)], use_: Use) -> bool {
        let lease = self.lease_among(spaces, use_, None, Asking::Ahead, &mut Search::default()).await;
        self.give_back_surplus();
        lease.is_ok_and(|lease| lease.found == Found::Something)
    }

    pub(super) async fn alloc_in_window(self: &Arc<Self>, place: InWindow, count: u32) -> Option<Extent> {
        let attempt = || self.node.serving().then(|| self.state.lock().allocator.alloc_in_window(place, count)).flatten();
        if let Some(extent) = attempt() {
            return Some(extent);
        }
        let is_hopeless = {
            let state = self.state.lock();
            let is_taken =
                matches!(place, InWindow::At(block) if state.allocator.is_leased((block.mirror, block.index / REGION_BLOCKS)));
            is_taken || state.allocator.has_away() || self.node.cluster.now() < state.windows_from
        };
        if is_hopeless {
            return None;
        }
        let leasing = async {
            let _one = self.leasing.lock().await;
            if let Some(extent) = attempt() {
                return Some(extent);
            }
            self.lease_for_window(place).await.then(attempt).flatten()
        };
        let extent = tokio::time::timeout(PATIENCE, leasing).await.ok().flatten();
        if extent.is_none() {
            self.state.lock().windows_from = self.node.cluster.now() + 5 * PATIENCE;
        }
        extent
    }

    async fn lease_for_window(self: &Arc<Self>, place: InWindow) -> bool {
        if let InWindow::At(block) = place {
            let space = Space { blocks: 0, free: 1, offers: vec![(block.index / REGION_BLOCKS, 1)] };
            return self.lease_spare(&[(block.mirror, space)], Use::Scattered).await;
        }
        for may_grow in [true, false] {
            let config = self.config();
            let Ok((mut spaces, true)) = self.open_spaces().await else { break };
            spaces.iter_mut().for_each(|(_, space)| space.offers.retain(|(_, free)| *free > REGION_BLOCKS / 2));
            if self.lease_spare(&spaces, Use::Scattered).await {
                return true;
            }
            let spare: u64 = spaces.iter().map(|(_, space)| space.free).sum();
            if !may_grow || spare >= SPARE_MAX.min(config.room_for(self.fs) / SPARE_SHARE) || !self.extend(&config).await {
                break;
            }
        }
        false
    }
}
