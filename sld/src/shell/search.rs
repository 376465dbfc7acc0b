//! Runs the search for space. `blocks::search` chooses the steps.

use super::disk::DiskShared;
use super::lease::{Asking, Lease, PATIENCE};
use super::view::is_within_reach;
use crate::api::{DiskError, Extent, FlushTarget, Use};
use crate::blocks::search::{Found, Next, Search, Situation};
use crate::calls::{Cause, waiting_for};
use cluster::config::Applied;
use cluster::{BlockNo, Config, Layer, ProposeError, Revision};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// Pause before the next search for regions.
const PAUSE: Duration = Duration::from_millis(50);

impl DiskShared {
    pub(super) fn try_alloc(self: &Arc<Self>, use_: Use, near: Option<BlockNo>, count: u32) -> Option<Extent> {
        if !self.node.serving() {
            return None;
        }
        let (extent, short) = {
            let mut state = self.state.lock();
            let extent = state.allocator.alloc(use_, near, count)?;
            (extent, state.allocator.short(near.map(|n| n.mirror)))
        };
        if let Some((use_, mirror)) = short
            && self.leasing.try_lock().is_ok()
        {
            // This leases ahead of need, and only regions that no other node has.
            let disk = self.clone();
            self.node.spawn(async move {
                let Ok(_one) = disk.leasing.try_lock() else { return };
                let _ = disk.lease_one(use_, mirror, Asking::Ahead, &mut Search::default()).await;
                disk.state.lock().allocator.tried(use_, mirror);
                disk.give_back_surplus();
            });
        }
        Some(extent)
    }

    pub(super) async fn alloc(self: &Arc<Self>, use_: Use, near: Option<BlockNo>, count: u32) -> Result<Extent, DiskError> {
        let (generation, mirror) = (self.node.look(|t| t.holder.generation()), near.map(|near| near.mirror));
        let (mut search, mut last, mut turn) = (Search::default(), Lease::from(Found::Nothing), None);
        let (mut seen, mut config) = (Revision(0), self.config());
        loop {
            if !self.node.serving() {
                (last, turn) = (last.found.into(), None);
                self.node.wait_serving().await?;
            }
            if let Some(extent) = self.try_alloc(use_, near, count) {
                return Ok(extent);
            }
            last = last.found.into();
            if turn.is_none() {
                turn = Some(self.leasing.lock().await);
                continue;
            }
            // Everything that the operation holds was lost with the rest.
            if self.node.look(|t| t.holder.generation()) != generation {
                return Err(self.node.broken());
            }
            if let (revision, true) = self.promise_state() {
                (search, turn) = (Search::default(), None);
                self.await_revision_after(revision).await;
                continue;
            }
            let next = search.next(last.found, self.situation());
            if next == Next::Lease {
                (seen, config) = (self.promise_state().0, self.config());
            }
            // These steps can wait long, and other callers may find space meanwhile.
            let awaits_clearing = next == Next::Grow && config.is_early_to_extend(self.fs);
            turn.take_if(|_| awaits_clearing || matches!(next, Next::FlushFrees | Next::Pause | Next::Full));
            match next {
                Next::Lease => last = self.lease_one(use_, mirror, Asking::Politely, &mut search).await?,
                Next::Steal => last = self.lease_one(use_, mirror, Asking::Rudely, &mut search).await?,
                Next::Grow => last.found = if self.extend(&config).await { Found::Something } else { Found::Nothing },
                Next::Count => last.found = self.count(&search).await?,
                Next::Share => self.state.lock().allocator.share(),
                Next::FlushFrees => self.flush_freed().await?,
                Next::Pause => tokio::time::sleep(PAUSE).await,
                // This state can persist, and other nodes may want what the operation holds.
                Next::OutOfReach => return Err(DiskError::OutOfReach),
                Next::Full if self.await_room(seen, &config).await => {}
                Next::Full if config.suspects(self.fs).is_empty() => {
                    return self.try_alloc(use_, near, count).ok_or(DiskError::NoSpace);
                }
                Next::Full => return self.alloc_in_suspects(&config, use_, count).await,
            }
        }
    }

    fn situation(&self) -> Situation {
        let config = self.config();
        let has_away = self.mirrors_in(&config).iter().any(|(mirror, _)| !is_within_reach(&config, *mirror));
        let (can_grow, state) = (config.room_for(self.fs) > 0, self.state.lock());
        Situation { can_grow, has_leaving: state.allocator.has_leaving(), has_other_use: state.allocator.has_any(), has_away }
    }

    /// Asks the mirrors whether they have a block that a search may still get.
    async fn count(&self, search: &Search) -> Result<Found, DiskError> {
        let (spaces, is_all) = self.open_spaces().await?;
        let state = self.state.lock();
        let mut offers =
            spaces.iter().flat_map(|(mirror, space)| space.offers.iter().map(|(region, free)| ((*mirror, *region), *free)));
        let has_hope = offers.any(|(region, free)| search.has_hope(region, free) && state.allocator.may_gain(region, free));
        Ok(if has_hope {
            Found::Something
        } else if is_all {
            Found::Nothing
        } else {
            Found::Unsure
        })
    }

    /// The allocator's revision, and whether it withholds mirrors until that revision ends.
    fn promise_state(&self) -> (Revision, bool) {
        let state = self.state.lock();
        (state.allocator.revision(), state.allocator.is_withholding())
    }

    /// Waits a limited time for a later revision, and pauses so that the allocator can enter it.
    async fn await_revision_after(&self, revision: Revision) {
        let mut views = self.node.cluster.view();
        let _ = tokio::time::timeout(
            PATIENCE,
            views.wait_for(|view| view.config.revision() > revision && view.recovered >= Layer::Sld),
        )
        .await;
        if self.promise_state().0 == revision {
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Waits a limited time for a change that may bring room into the pool.
    async fn await_pool(&self, change: impl Future) {
        // An unanswered request for a region may be the only reason why the search has found nothing.
        let cause = if self.state.lock().leases.is_empty() { Cause::Pool } else { Cause::Space };
        let _ = waiting_for(cause, pin!(tokio::time::timeout(PATIENCE, change))).await;
    }

    /// Handles a search for space that has found none, and that began in the allocator's revision `seen` with the configuration
    /// `before`. Returns false if the file system is really full. Otherwise it waits until another search makes sense.
    async fn await_room(&self, seen: Revision, before: &Config) -> bool {
        // A promise ends only with its revision. So in this order no promise during the search stays unnoticed.
        let (_, is_withholding) = self.promise_state();
        let mut views = self.node.cluster.view();
        let config = views.borrow_and_update().config.clone();
        if config.limit_of(self.fs).is_none() {
            return false;
        }
        let room = config.room_for(self.fs);
        if is_withholding || config.revision() != seen {
            self.await_revision_after(seen).await;
        } else if room <= before.room_for(self.fs) {
            if config.room_soon_for(self.fs) <= room {
                return false;
            }
            self.await_pool(views.changed()).await;
        }
        true
    }

    /// Asks the pool for more mirrors than `config` has, or waits a while for a better moment. Returns false if the pool refuses.
    pub(super) async fn extend(&self, config: &Config) -> bool {
        if config.is_early_to_extend(self.fs) {
            self.await_pool(self.node.cluster.view().wait_for(|view| *view.config != *config)).await;
            return true;
        }
        let Some(growth) = cluster::planner::growth(config, self.fs) else { return false };
        let answer = self.node.cluster.propose(growth).await;
        // Before the tokens have recovered, the new regions would look taken.
        let mut views = self.node.cluster.view();
        let _ = tokio::time::timeout(PATIENCE, views.wait_for(|view| view.recovered >= Layer::Sld)).await;
        // Another change may have come first, perhaps the growth that another node has asked for.
        !matches!(answer, Ok(Applied::Refused(_)) | Err(ProposeError::Refused(_))) || *self.config() != *config
    }

    /// Makes pending frees durable.
    async fn flush_freed(&self) -> Result<(), DiskError> {
        let blocks = self.state.lock().wb.freed_blocks();
        let targets: Vec<FlushTarget> = blocks.into_iter().map(FlushTarget::Block).collect();
        match self.flush_quietly(&targets).await {
            Err(DiskError::Shutdown) => Err(DiskError::Shutdown),
            _ => Ok(()),
        }
    }
}
