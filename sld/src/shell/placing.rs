//! Serves wishes for the place of blocks, and leases regions for them. A wish takes no region from
//! another node, and may fail.

use super::disk::{DiskShared, SMALL_BYTES};
use super::fetch::disk_error;
use super::lease::{Asking, Lease, PATIENCE};
use super::search::Wanted;
use crate::api::{DiskError, Extent, InWindow, ObjectId, Use};
use crate::blocks::allocator::STRIDE;
use crate::blocks::search::{Goal, Search, SearchResult};
use cluster::config::PoolCommand;
use cluster::{BLOCK_SIZE, BlockNo, Command, Instant, MirrorId};
use mirror::{REGION_BLOCKS, Space};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The pause after a wish has failed.
pub(super) const REST: Duration = PATIENCE.saturating_mul(5);
/// A stream asks this many mirrors for a region, before it asks all.
const NEWEST_MAX: usize = 2;

impl DiskShared {
    /// Allocates blocks anywhere. A stream first waits a moment for a region with other peers,
    /// because a program fills the write-behind faster than a lease arrives.
    pub(super) async fn alloc(
        self: &Arc<Self>,
        goal: Goal,
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    ) -> Result<Extent, DiskError> {
        if let Some(mirror) = self.lacks_peers(use_, near, count) {
            self.state.lock().streams_from = self.node.cluster.now() + REST;
            let disk = self.clone();
            let (done, is_done) = oneshot::channel::<()>();
            self.node.spawn(async move {
                let _done = done;
                let _ = timeout(
                    3 * PATIENCE,
                    disk.search(Goal::Wish, Wanted::OtherPeers(mirror)),
                )
                .await;
                disk.give_back_surplus();
                let mut state = disk.state.lock();
                if state.allocator.has_other_peers(mirror) {
                    state.streams_from = Instant(0);
                }
            });
            let _ = timeout(PATIENCE, is_done).await;
        }
        while let Some(hole) = self.lacks_hole(use_, near, count) {
            self.wish_hole(hole).await;
            if !hole.is_optional() {
                break;
            }
        }
        self.search(goal, Wanted::Blocks { use_, near, count })
            .await
    }

    /// The mirror of the stream that this allocation continues, if the stream should ask for a
    /// region with other peers.
    pub(super) fn lacks_peers(
        &self,
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    ) -> Option<MirrorId> {
        let near = near.filter(|_| use_ == Use::Data)?;
        let state = self.state.lock();
        (state.allocator.lacks_peers(use_, near, count)
            && self.node.cluster.now() >= state.streams_from)
            .then_some(near.mirror)
    }

    pub(super) fn alloc_beside(
        self: &Arc<Self>,
        use_: Use,
        inode: BlockNo,
        near: BlockNo,
        count: u32,
    ) -> Option<Extent> {
        let mut state = self.state.lock();
        let dirty = if use_ == Use::Meta {
            0
        } else {
            state.wb.bytes_of(ObjectId::Inode(inode.pack()))
        };
        let pays = self.node.cluster.now() < state.syncs_until
            && dirty + count as usize * BLOCK_SIZE < SMALL_BYTES;
        if !pays || !state.allocator.belongs_in(use_, inode.mirror) || !self.node.serving() {
            return None;
        }

        let extent = self.used(state.allocator.alloc_beside(use_, inode, near, count));
        if extent.is_none() && state.allocator.is_missed_often() {
            drop(state);
            let disk = self.clone();
            let wanted = Wanted::Region {
                use_,
                mirror: inode.mirror,
            };
            self.node.spawn(async move {
                disk.wish(wanted).await;
            });
        }

        extent
    }

    pub(super) async fn alloc_in_window(
        self: &Arc<Self>,
        place: InWindow,
        count: u32,
    ) -> Option<Extent> {
        let is_hopeless = {
            let state = self.state.lock();
            let is_taken = match place {
                InWindow::At(block) => state
                    .allocator
                    .is_leased((block.mirror, block.index / REGION_BLOCKS)),
                InWindow::New(_) => false,
            };
            is_taken || self.node.cluster.now() < state.windows_from
        };
        let wanted = Wanted::Window { place, count };
        let extent = self.take(wanted, &Search::new(Goal::Wish));
        if extent.is_some() || is_hopeless {
            return extent;
        }

        let extent = self.wish(wanted).await;
        if extent.is_none() {
            self.state.lock().windows_from = self.node.cluster.now() + REST;
        }
        extent
    }

    pub(super) async fn wish(self: &Arc<Self>, wanted: Wanted) -> Option<Extent> {
        let found = timeout(PATIENCE, self.search(Goal::Wish, wanted)).await;
        self.give_back_surplus();
        found.ok()?.ok()
    }

    pub(super) async fn lease_in(
        self: &Arc<Self>,
        use_: Use,
        mirror: MirrorId,
        search: &mut Search,
    ) -> Result<Lease, DiskError> {
        let space = self.node.mirrors.space(mirror).await.map_err(disk_error)?;
        let space = self.seen_by(search, |allocator| allocator.above_floor(space));
        self.lease_among(&[(mirror, space)], use_, None, Asking::Ahead, search)
            .await
    }

    /// Leases a region in a home whose peers differ from those of a mirror. The pool may grow only
    /// if it would add such a home.
    pub(super) async fn lease_for_stream(
        self: &Arc<Self>,
        mirror: MirrorId,
        search: &mut Search,
    ) -> Result<Lease, DiskError> {
        let config = self.config();
        let (mut others, are_here) = self.homes(&config);
        let own = others.get(&mirror).cloned();
        others.retain(|_, peers| !peers.is_empty() && Some(&*peers) != own.as_ref());

        let would_help = || {
            let Some(Command::Pool(PoolCommand::Steps(_, steps))) =
                cluster::planner::growth(&config, self.fs)
            else {
                return false;
            };
            steps.iter().any(|step| {
                let (peers, is_here) = self.peers_on(&config, step.growing_disks().into_iter());
                is_here >= are_here && !peers.is_empty() && Some(peers) != own
            })
        };
        if others.is_empty() && !would_help() {
            return Ok(SearchResult::Nothing.into());
        }

        // The newest mirrors usually have space. Then the cost does not depend on the number of
        // mirrors.
        for home in others.keys().rev().take(NEWEST_MAX) {
            let space = self.node.mirrors.space(*home).await.map_err(disk_error)?;
            let space = self.seen_by(search, |allocator| allocator.above_floor(space));
            if let lease @ Lease {
                found: SearchResult::Something,
                ..
            } = self.lease_roomy(vec![(*home, space)], search).await?
            {
                return Ok(lease);
            }
        }

        let (mut spaces, late) = self.open_spaces(search).await?;
        let scraps = SearchResult::Scraps(spaces.iter().map(|(_, space)| space.free).sum());
        spaces.retain(|(mirror, _)| others.contains_key(mirror));
        let lease = self.lease_roomy(spaces, search).await?;
        let is_in_vain =
            late.is_none() && matches!(lease.found, SearchResult::Nothing | SearchResult::Unsure);
        Ok(if is_in_vain && would_help() {
            scraps.into()
        } else {
            lease
        })
    }

    /// Leases a region for data that no node has, and that is worth a fragment.
    async fn lease_roomy(
        self: &Arc<Self>,
        mut spaces: Vec<(MirrorId, Space)>,
        search: &mut Search,
    ) -> Result<Lease, DiskError> {
        for (_, space) in &mut spaces {
            space.offers.retain(|(_, free)| *free >= 2 * STRIDE);
        }
        self.lease_among(&spaces, Use::Data, None, Asking::Ahead, search)
            .await
    }

    pub(super) async fn lease_for_window(
        self: &Arc<Self>,
        place: InWindow,
        search: &mut Search,
    ) -> Result<Lease, DiskError> {
        if let InWindow::At(block) = place {
            let space = Space {
                blocks: 0,
                free: 1,
                offers: vec![(block.index / REGION_BLOCKS, 1)],
            };
            return self
                .lease_among(
                    &[(block.mirror, space)],
                    Use::Scattered,
                    None,
                    Asking::Ahead,
                    search,
                )
                .await;
        }

        let (mut spaces, late) = self.open_spaces(search).await?;
        if let Some(late) = late {
            return Ok(late.into());
        }

        for (_, space) in &mut spaces {
            space.offers.retain(|(_, free)| *free > REGION_BLOCKS / 2);
        }

        let lease = self
            .lease_among(&spaces, Use::Scattered, None, Asking::Ahead, search)
            .await?;
        let scraps = SearchResult::Scraps(spaces.iter().map(|(_, space)| space.free).sum());
        Ok(
            if matches!(lease.found, SearchResult::Nothing | SearchResult::Unsure) {
                scraps.into()
            } else {
                lease
            },
        )
    }
}
