//! Performs the steps of a search for space. `blocks::search` chooses all of them.

use super::disk::DiskShared;
use super::holes::Hole;
use super::lease::{Asking, Lease, PATIENCE, offers};
use super::view::{Scope, is_within_reach};
use crate::absence::Courtesy;
use crate::api::{DiskError, Extent, FlushTarget, InWindow, Use};
use crate::blocks::allocator::Allocator;
use crate::blocks::search::{Goal, Next, Search, SearchResult, Situation};
use crate::calls::{Cause, waiting_for};
use crate::tokens::message::region_of;
use cluster::config::{Applied, Purpose};
use cluster::{BlockNo, Config, Layer, MirrorId, ProposeError, View};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// Pause before the next search for regions.
const PAUSE: Duration = Duration::from_millis(50);
/// A use that has spilled searches its own mirrors again after this time.
const SPILL_TIME: Duration = Duration::from_secs(10);

/// The place that a search looks for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wanted {
    /// Up to `count` blocks anywhere.
    Blocks {
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    },
    /// Up to `count` blocks in a window.
    Window { place: InWindow, count: u32 },
    /// A region in one mirror, for later allocations.
    Region { use_: Use, mirror: MirrorId },
    /// A region for a stream, with other peers than those of this mirror.
    OtherPeers(MirrorId),
    /// A region with a hole for a long file.
    Hole(Hole),
}

impl Wanted {
    fn use_(self) -> Use {
        match self {
            Wanted::Blocks { use_, .. } | Wanted::Region { use_, .. } => use_,
            Wanted::Window { .. } => Use::Scattered,
            Wanted::OtherPeers(_) | Wanted::Hole(_) => Use::Data,
        }
    }
}

impl DiskShared {
    pub(super) fn try_alloc(
        self: &Arc<Self>,
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    ) -> Option<Extent> {
        if !self.node.serving() {
            return None;
        }

        let (extent, short) = {
            let mut state = self.state.lock();
            if state.allocator.is_spilling() && self.node.cluster.now() >= state.spills_until {
                state.allocator.end_spills();
            }
            let extent = self.used(state.allocator.alloc(use_, near, count))?;
            (extent, state.allocator.short(near.map(|n| n.mirror)))
        };
        if let Some((use_, mirror)) = short
            && self.leasing.try_lock().is_ok()
        {
            // This leases ahead of need, and only regions that no other node has.
            let disk = self.clone();
            self.node.spawn(async move {
                let Ok(_one) = disk.leasing.try_lock() else {
                    return;
                };
                let mut search = Search::for_use(Goal::Wish, use_);
                let _ = disk
                    .lease_one(use_, mirror, Asking::Ahead, &mut search)
                    .await;
                disk.state.lock().allocator.tried(use_, mirror);
                disk.give_back_surplus();
            });
        }

        Some(extent)
    }

    pub(super) async fn search(
        self: &Arc<Self>,
        goal: Goal,
        wanted: Wanted,
    ) -> Result<Extent, DiskError> {
        let generation = self.node.look(|t| t.holder.generation());
        let mut search = Search::for_use(goal, wanted.use_());
        let mut last = Lease::from(SearchResult::Nothing);
        let mut search_lock = None;
        let mut recall = None;
        loop {
            if let Some(extent) = self.take(wanted, &search) {
                if recall.is_some() {
                    self.judge_recall(true);
                }
                return Ok(extent);
            }

            // Other nodes may take the new region from now on.
            last = last.found.into();
            // Everything that the operation holds was lost with the rest.
            if self.node.look(|t| t.holder.generation()) != generation {
                return Err(self.node.broken());
            }

            let config = self.config();
            let scope = self.scope_of(&config, &search);
            let now = self.situation(&config, scope, goal, wanted.use_());
            let next = search.next(last.found, now);
            let cause = search.cause();
            search_lock.take_if(|_| !next.has_lock());

            let step = async {
                match next {
                    Next::AwaitCluster => drop(self.node.wait_serving().await?),
                    Next::AwaitLock => search_lock = Some(self.leasing.lock().await),
                    Next::AwaitPromise => {
                        self.pause_after(|view| view.config.revision() > now.entered)
                            .await
                    }
                    Next::AwaitPool => self.await_view(|view| view.config != config).await,
                    Next::AwaitFrees => {
                        if !self
                            .await_recall(*recall.get_or_insert_with(|| self.request_recall()))
                            .await?
                        {
                            return Ok(SearchResult::Late(Cause::Notice).into());
                        }
                    }
                    Next::ReclaimStandIns => self.reclaim_stand_ins(&config, scope).await,
                    Next::Pause => self.pause_after(|_| true).await,
                    Next::Lease => return self.lease(wanted, Asking::Politely, &mut search).await,
                    Next::Steal => return self.lease(wanted, Asking::Rudely, &mut search).await,
                    Next::FlushFrees => self.flush_freed().await?,
                    Next::Grow => return Ok(self.extend(&config, scope).await.into()),
                    Next::Share => return self.share(wanted, &mut search).await,
                    Next::Count => return self.count(&search).await.map(Lease::from),
                    Next::Spill | Next::EnterSuspects => {}
                    Next::OutOfReach => return Err(DiskError::OutOfReach),
                    Next::Full => {
                        if recall.is_some() {
                            self.judge_recall(false);
                        }
                        if goal != Goal::Wish {
                            // Whoever asks after this refusal must not hear of free space.
                            self.state.lock().usage_until = cluster::Instant(0);
                        }
                        return Err(DiskError::NoSpace);
                    }
                }
                Ok(SearchResult::Nothing.into())
            };
            last = waiting_for(cause, pin!(step)).await?;
        }
    }

    /// Notes an allocation as a use of its region. Call this under the disk's lock, so that the
    /// region cannot leave first.
    pub(super) fn used(&self, extent: Option<Extent>) -> Option<Extent> {
        extent.inspect(|extent| self.node.uses.lock().note(region_of(extent.start)))
    }

    /// Looks at the allocator as a search sees it.
    pub(super) fn seen_by<T>(&self, search: &Search, look: impl FnOnce(&Allocator) -> T) -> T {
        self.state
            .lock()
            .allocator
            .for_goal(search.goal(), |allocator| look(allocator))
    }

    /// Allocates in the regions that this node has.
    pub(super) fn take(self: &Arc<Self>, wanted: Wanted, search: &Search) -> Option<Extent> {
        if search.purpose().is_none() {
            let mut state = self.state.lock();
            state.allocator.spill(wanted.use_());
            state.spills_until = self.node.cluster.now() + SPILL_TIME;
        }

        let goal = search.goal();
        match wanted {
            _ if !self.node.serving() => None,
            Wanted::Blocks { use_, count, .. } if search.is_in_suspects() => {
                let suspects = self.config().suspects(self.fs);
                self.used(self.state.lock().allocator.for_goal(goal, |allocator| {
                    allocator.alloc_despite(&suspects, use_, count)
                }))
            }
            Wanted::Blocks { use_, near, count } if goal.passes_floor() => {
                self.try_alloc(use_, near, count).or_else(|| {
                    self.used(
                        self.state
                            .lock()
                            .allocator
                            .for_goal(goal, |allocator| allocator.alloc(use_, near, count)),
                    )
                })
            }
            Wanted::Blocks { use_, near, count } => self.try_alloc(use_, near, count),
            Wanted::Window { place, count } => {
                self.used(self.state.lock().allocator.alloc_in_window(place, count))
            }
            Wanted::Region { .. } | Wanted::OtherPeers(_) | Wanted::Hole(_) => None,
        }
    }

    async fn lease(
        self: &Arc<Self>,
        wanted: Wanted,
        asking: Asking,
        search: &mut Search,
    ) -> Result<Lease, DiskError> {
        match wanted {
            Wanted::Blocks { use_, near, .. } => {
                self.lease_one(use_, near.map(|near| near.mirror), asking, search)
                    .await
            }
            Wanted::Window { place, .. } => self.lease_for_window(place, search).await,
            Wanted::Region { use_, mirror } => self.lease_in(use_, mirror, search).await,
            Wanted::Hole(hole) => self.lease_for_hole(hole, search).await,
            Wanted::OtherPeers(mirror) => self.lease_for_stream(mirror, search).await,
        }
    }

    /// Lets structures and data share this node's regions, unless a large file gets an unused one.
    /// That file would otherwise fill the region of the small files. Those would take the next one
    /// in another mirror, lose it in turn, and so leave an inode in each mirror.
    async fn share(
        self: &Arc<Self>,
        wanted: Wanted,
        search: &mut Search,
    ) -> Result<Lease, DiskError> {
        // The regions of an absent node look unused, because its changes are unwritten.
        let must_spare_others = self.node.courtesy(Courtesy::is_due);
        if !must_spare_others && self.is_for_large_file(wanted) {
            let lease = self.steal_unused(search).await?;
            if lease.found == SearchResult::Something {
                return Ok(lease);
            }
        }

        self.state.lock().allocator.share();
        Ok(SearchResult::Nothing.into())
    }

    fn is_for_large_file(&self, wanted: Wanted) -> bool {
        let Wanted::Blocks { use_, near, count } = wanted else {
            return false;
        };
        let state = self.state.lock();
        state.allocator.is_for_large_file(use_, near, count)
    }

    /// The facts that follow from the configuration alone. During a zeroing they cost a run of the
    /// planner, so all searches share them.
    fn planned(&self, config: &Arc<Config>, scope: Scope) -> Situation {
        if let Some((known, planned)) = self.planned.lock().get(&scope)
            && Arc::ptr_eq(known, config)
        {
            return *planned;
        }

        let part = scope.part(self.fs);
        let is_away = |mirror| scope.covers(config, mirror) && !is_within_reach(config, mirror);
        let planned = Situation {
            revision: config.revision(),
            free_space: config.space_for(part),
            space_soon: config.space_soon_for(part),
            can_reclaim_stand_ins: cluster::planner::reclaim(config, part).is_some(),
            is_early: config.is_early_to_extend(part),
            may_spill: match scope {
                Scope::All => false,
                Scope::Only(Purpose::Structures) => true,
                Scope::Only(Purpose::Data) => self.may_data_spill(config, 0),
            },
            has_away: self
                .mirrors_in(config)
                .iter()
                .any(|(mirror, _)| is_away(*mirror)),
            has_suspects: !config.suspects(self.fs).is_empty(),
            ..Situation::default()
        };
        self.planned.lock().insert(scope, (config.clone(), planned));
        planned
    }

    fn situation(&self, config: &Arc<Config>, scope: Scope, goal: Goal, use_: Use) -> Situation {
        let planned = self.planned(config, scope);
        let is_cut_off = !self.node.serving();
        let may_recall = self.may_recall();
        let allocator = &mut self.state.lock().allocator;
        Situation {
            is_cut_off,
            may_recall,
            entered: allocator.revision(),
            is_withholding: allocator.is_withholding(),
            has_leaving: allocator.has_leaving(),
            has_other_use: allocator.for_goal(goal, |allocator| allocator.has_any_for(use_)),
            ..planned
        }
    }

    /// Asks the mirrors whether they have a block that a search may still get.
    async fn count(&self, search: &Search) -> Result<SearchResult, DiskError> {
        let (spaces, late) = self.open_spaces(search).await?;
        let has_hope = self.seen_by(search, |allocator| {
            offers(&spaces).any(|(region, free)| {
                search.has_hope(region, free) && allocator.may_gain(region, free)
            })
        });
        Ok(late.unwrap_or(if has_hope {
            SearchResult::Something
        } else {
            SearchResult::Nothing
        }))
    }

    /// Waits a limited time for a view in which the tokens have recovered. Until then, free regions
    /// would look taken.
    async fn await_view(&self, is_due: impl Fn(&View) -> bool) {
        let mut views = self.node.cluster.view();
        let _ = tokio::time::timeout(
            PATIENCE,
            views.wait_for(|view| view.recovered >= Layer::Sld && is_due(view)),
        )
        .await;
    }

    /// Like `await_view`, and then gives the allocator the time to follow.
    async fn pause_after(&self, is_due: impl Fn(&View) -> bool) {
        self.await_view(is_due).await;
        tokio::time::sleep(PAUSE).await;
    }

    /// Asks the pool for more mirrors than `config` has.
    async fn extend(&self, config: &Config, scope: Scope) -> SearchResult {
        let Some(growth) = cluster::planner::growth(config, scope.part(self.fs)) else {
            return SearchResult::Nothing;
        };

        if growth.plans_epoch() {
            self.node.mirrors.lull(config.revision()).await;
        }
        let answer = self.node.cluster.propose(growth).await;
        self.await_view(|_| true).await;
        let is_refused = matches!(
            answer,
            Ok(Applied::Refused(_)) | Err(ProposeError::Refused(_))
        );

        // Another change may have come first, perhaps the growth that another node has asked for.
        if is_refused && *self.config() == *config {
            SearchResult::Nothing
        } else {
            SearchResult::Something
        }
    }

    /// Asks the leader to drop stand-ins. After a failure, the next round asks again.
    async fn reclaim_stand_ins(&self, config: &Arc<Config>, scope: Scope) {
        if let Some(command) = cluster::planner::reclaim(config, scope.part(self.fs))
            && let Err(why) = self.node.cluster.propose(command).await
        {
            tracing::debug!("cannot reclaim stand-ins yet: {why}");
        }
        self.pause_after(|view| view.config != *config).await;
    }

    /// Makes pending frees durable.
    pub(super) async fn flush_freed(&self) -> Result<(), DiskError> {
        let blocks = self.state.lock().wb.freed_blocks();
        let targets: Vec<FlushTarget> = blocks.into_iter().map(FlushTarget::Block).collect();
        match self.flush_under_tokens(&targets).await {
            Err(DiskError::Shutdown) => Err(DiskError::Shutdown),
            _ => Ok(()),
        }
    }
}
