//! Leases of regions, and the space of the file system. `blocks::search` has the order of the steps.

use super::disk::DiskShared;
use super::fetch::disk_error;
use super::handover::Revoked;
use crate::api::{DiskError, Extent, FlushTarget, ObjectId, Usage, Use};
use crate::blocks::allocator::RegionId;
use crate::blocks::search::{Found, Next, Search, Situation};
use crate::calls::{Cause, waiting_for};
use cluster::config::{Applied, Level, MemberState};
use cluster::{BlockNo, Config, Layer, MirrorId, ProposeError, Revision};
use mirror::Space;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// How long a result of `usage` is valid.
const USAGE_AGE: Duration = Duration::from_secs(1);

/// Maximum number of regions to ask for before one is taken from another node.
const ASK_MAX: usize = 32;

/// Maximum time to wait for mirrors and other nodes before something else is tried.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);

/// Pause before the next search for regions.
const PAUSE: Duration = Duration::from_millis(50);

/// The answer to a request for a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leased {
    /// The node has the region, and has read its free blocks.
    Yes,
    /// The node has the region, but cannot read its free blocks.
    Unreadable,
    /// Another node has it, or has taken it meanwhile.
    No,
}

/// A caller that waits for a region.
pub(super) struct Applicant {
    answer: oneshot::Sender<Leased>,
    /// Closes when the caller has used the region, or has given up.
    is_done: Option<oneshot::Receiver<()>>,
}

impl Applicant {
    pub(super) fn tell(self, leased: Leased) {
        let _ = self.answer.send(leased);
    }
}

/// Which regions a node asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asking {
    /// Those that no node has. The node has no need yet.
    Ahead,
    /// These, and its own again, because other nodes may have freed blocks there.
    Politely,
    /// All.
    Rudely,
}

/// The result of the requests for regions. The region stays on this node until this is dropped. Nodes would otherwise take the last
/// region from each other, and none would ever allocate.
pub(super) struct Lease {
    pub(super) found: Found,
    _grace: Option<oneshot::Sender<()>>,
}

impl From<Found> for Lease {
    fn from(found: Found) -> Lease {
        Lease { found, _grace: None }
    }
}

/// Whether an in-sync copy of a mirror can be reached.
fn is_within_reach(config: &Config, mirror: MirrorId) -> bool {
    let mut members = config.mirrors.get(&mirror).into_iter().flat_map(|info| &info.members);
    members.any(|member| member.state == MemberState::InSync && config.serves(member.disk))
}

pub(super) fn object(id: RegionId) -> ObjectId {
    ObjectId::Region(id.0.0, id.1)
}

impl DiskShared {
    pub(super) fn config(&self) -> Arc<Config> {
        self.node.cluster.view().borrow().config.clone()
    }

    pub(super) fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.mirrors_in(&self.config())
    }

    fn mirrors_in(&self, config: &Config) -> Vec<(MirrorId, u32)> {
        let mirrors = config.filesystems.get(&self.fs).map(|f| f.mirrors.clone()).unwrap_or_default();
        mirrors.into_iter().filter_map(|m| config.mirrors.get(&m).map(|i| (m, i.blocks))).collect()
    }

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

    /// Updates which mirrors can be written to, and which this node prefers: those with a copy here, or else all.
    pub(super) fn look_around(&self, config: &Config) {
        self.forget_released(config);
        self.follow_cuts(config);
        let mirrors = config.filesystems.get(&self.fs).into_iter().flat_map(|fs| &fs.mirrors);
        let away: BTreeSet<MirrorId> = mirrors.clone().copied().filter(|mirror| !is_within_reach(config, *mirror)).collect();
        let me = self.node.cluster.local();
        let is_here = |mirror: &MirrorId| {
            config.mirrors.get(mirror).is_some_and(|info| info.members.iter().any(|m| config.node_of(m.disk) == Some(me)))
        };
        let suspects = config.suspects(self.fs);
        let mirrors = mirrors.filter(|mirror| !suspects.contains(mirror));
        let mut homes: Vec<MirrorId> = mirrors.clone().copied().filter(is_here).collect();
        if homes.is_empty() {
            homes = mirrors.copied().collect();
        }
        // Nodes begin with different mirrors.
        let first = me.0 as usize % homes.len().max(1);
        homes.rotate_left(first);
        let mut state = self.state.lock();
        state.wb.set_away(away.clone());
        state.wb.set_can_mix(config.level >= Level::SHORTCUTS);
        state.allocator.set_mirrors(&away | &suspects, &homes);
        state.allocator.set_compact(config.limit_of(self.fs).is_some());
        drop(state);
        self.forget_reverted(config);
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

    /// The space of the mirrors in which programs may allocate, and whether all those within reach have replied.
    pub(super) async fn open_spaces(&self) -> Result<(Vec<(MirrorId, Space)>, bool), DiskError> {
        let config = self.config();
        let ((mut spaces, _), suspects) = (self.spaces(&config).await?, config.suspects(self.fs));
        let is_all = spaces.len() >= self.mirrors_in(&config).iter().filter(|(id, _)| is_within_reach(&config, *id)).count();
        spaces.retain(|(mirror, _)| !suspects.contains(mirror));
        Ok((spaces, is_all))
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

    /// Asks the mirrors for their space in parallel. Returns the replies, and whether all mirrors have replied. Once one
    /// mirror has replied, it does not wait long for the others.
    pub(super) async fn spaces(&self, config: &Config) -> Result<(Vec<(MirrorId, Space)>, bool), DiskError> {
        let all = self.mirrors_in(config);
        let mut asked: Vec<_> = all.iter().copied().filter(|(mirror, _)| is_within_reach(config, *mirror)).collect();
        if asked.is_empty() {
            asked.clone_from(&all);
        }
        let mut asking = JoinSet::new();
        for (mirror, blocks) in asked {
            let space = self.node.mirrors.space(mirror);
            asking.spawn(async move { (mirror, u64::from(blocks), space.await) });
        }
        let mut spaces = Vec::new();
        let mut patience = pin!(tokio::time::sleep(PATIENCE));
        while !asking.is_empty() {
            tokio::select! {
                biased;
                answer = asking.join_next() => {
                    if let Some(Ok((mirror, blocks, space))) = answer {
                        let space = match space {
                            // Its blocks are in the pool now, where `config` does not count them.
                            Err(_) if self.is_released(mirror) => Space { blocks, free: blocks, offers: Vec::new() },
                            space => space.map_err(disk_error)?,
                        };
                        spaces.push((mirror, space));
                    }
                }
                () = &mut patience, if !spaces.is_empty() => break,
            }
        }
        spaces.sort_by_key(|(mirror, _)| *mirror);
        let is_all = spaces.len() == all.len();
        Ok((spaces, is_all))
    }

    /// Leases a region that has free blocks.
    async fn lease_one(
        self: &Arc<Self>,
        use_: Use,
        near: Option<MirrorId>,
        asking: Asking,
        search: &mut Search,
    ) -> Result<Lease, DiskError> {
        let config = self.config();
        let near = near.filter(|mirror| !config.suspects(self.fs).contains(mirror));
        // The wanted mirror usually has room. Then the cost of a lease does not depend on the number of mirrors.
        if let Some(mirror) = near.filter(|mirror| asking != Asking::Rudely && is_within_reach(&config, *mirror))
            && let Ok(Ok(space)) = tokio::time::timeout(PATIENCE, self.node.mirrors.space(mirror)).await
            && let lease @ Lease { found: Found::Something, .. } =
                self.lease_among(&[(mirror, space)], use_, near, asking, search).await?
        {
            return Ok(lease);
        }
        let (spaces, is_all) = self.open_spaces().await?;
        match self.lease_among(&spaces, use_, near, asking, search).await? {
            Lease { found: Found::Nothing, .. } if !is_all => Ok(Found::Unsure.into()),
            lease => Ok(lease),
        }
    }

    /// Like `lease_one`, among the regions that these mirrors offer.
    pub(super) async fn lease_among(
        self: &Arc<Self>,
        spaces: &[(MirrorId, Space)],
        use_: Use,
        near: Option<MirrorId>,
        asking: Asking,
        search: &mut Search,
    ) -> Result<Lease, DiskError> {
        let (me, steals) = (self.node.cluster.local(), asking == Asking::Rudely);
        let offers =
            spaces.iter().flat_map(|(mirror, space)| space.offers.iter().map(|(region, free)| ((*mirror, *region), *free)));
        let offers: BTreeMap<RegionId, u32> = offers.collect();
        let mine: BTreeSet<RegionId> = offers.keys().copied().filter(|id| self.node.is_master(me, object(*id))).collect();
        let mut candidates = {
            let mut state = self.state.lock();
            state.lease_for = use_;
            state.allocator.candidates(spaces, near, |id| mine.contains(&id))
        };
        candidates.retain(|id| search.has_hope(*id, offers[id]));
        let most = if steals { usize::MAX } else { ASK_MAX };
        let mut is_all = candidates.len() <= most;
        for id in candidates.into_iter().take(most).filter(|id| !self.is_released(id.0)) {
            let ((answer, answered), (grace, is_done)) = (oneshot::channel(), oneshot::channel());
            let before = {
                let mut state = self.state.lock();
                // An earlier caller has asked another node for this region, and no longer waits for it.
                let is_asked = state.leases.contains_key(&id);
                is_all &= !(is_asked && steals);
                if is_asked || asking == Asking::Ahead && state.allocator.is_leased(id) {
                    continue;
                }
                state.leases.insert(id, Applicant { answer, is_done: Some(is_done) });
                state.allocator.free_in(id)
            };
            self.node.step(|t, now, step| t.with(now, step, |h, out| h.lease(object(id), steals, out)));
            match tokio::time::timeout(PATIENCE, answered).await {
                Ok(Ok(Leased::Yes)) if self.state.lock().allocator.free_in(id) > before => {
                    return Ok(Lease { found: Found::Something, _grace: Some(grace) });
                }
                // A region that has gained nothing may still have free blocks, which the other use has.
                Ok(Ok(Leased::Yes)) if self.state.lock().allocator.is_spent(id) => search.note_spent(id, offers[&id]),
                Ok(Ok(Leased::Unreadable)) => search.note_spent(id, offers[&id]),
                Ok(Ok(Leased::Yes | Leased::No)) => {}
                Ok(Err(_)) => return Err(self.node.broken()),
                // The region's mirror may be unreachable, or a mirror that its holder must write to first.
                Err(_) => return Ok(Found::Unsure.into()),
            }
        }
        Ok(if is_all { Found::Nothing } else { Found::Unsure }.into())
    }

    /// Starts a lease that was granted. Call this under the `tokens` lock.
    pub(super) fn lease_begins(&self, region: ObjectId, busy: &[u32]) -> u64 {
        let ObjectId::Region(mirror, n) = region else { return 0 };
        let (id, mut state) = ((MirrorId(mirror), n), self.state.lock());
        if let Some(is_done) = state.leases.get_mut(&id).and_then(|applicant| applicant.is_done.take()) {
            state.grace = Some((region, is_done));
        }
        let use_ = state.lease_for;
        state.allocator.leased(id, use_, busy)
    }

    /// Delays the revoke of a region until the caller that has leased it has allocated once. Returns whether it does.
    pub(super) fn delays_revoke(self: &Arc<Self>, token: Revoked) -> bool {
        let grace = self.state.lock().grace.take_if(|(leased, _)| *leased == token.object);
        let Some((_, mut is_done)) = grace else { return false };
        if is_done.try_recv() != Err(oneshot::error::TryRecvError::Empty) {
            return false;
        }
        let disk = self.clone();
        self.node.spawn(async move {
            let _ = is_done.await;
            if disk.state.lock().generation == token.generation {
                disk.revoke(vec![token]);
            }
        });
        true
    }

    /// Wakes the caller that waits for a lease.
    pub(super) fn leased(&self, region: ObjectId, leased: Leased) {
        let ObjectId::Region(mirror, n) = region else { return };
        let waiting = self.state.lock().leases.remove(&(MirrorId(mirror), n));
        waiting.into_iter().for_each(|applicant| applicant.tell(leased));
    }

    /// Reads the free blocks of a region that was leased.
    pub(super) fn load(self: &Arc<Self>, region: ObjectId, load: u64) {
        let ObjectId::Region(mirror, n) = region else { return };
        let id = (MirrorId(mirror), n);
        let disk = self.clone();
        self.node.spawn(async move {
            let free = disk.node.mirrors.region_free(id.0, id.1).await;
            let blocks = disk.mirrors().into_iter().find(|(m, _)| *m == id.0).map_or(0, |(_, b)| b);
            let leased = match free {
                Ok(free) if disk.state.lock().allocator.loaded(id, load, blocks, &free.words) => Leased::Yes,
                Ok(_) => Leased::No,
                Err(_) if disk.is_released(id.0) => Leased::No,
                Err(error) => {
                    tracing::warn!(region = ?id, %error, "cannot read which blocks of a region are free");
                    Leased::Unreadable
                }
            };
            disk.leased(region, leased);
        });
    }

    pub(super) fn let_go(&self, inode: ObjectId) {
        // If this node frees the inode, the return of its block ends the token without a flush.
        if !self.state.lock().wb.is_dirty(inode) {
            self.node.step(|t, now, step| t.with(now, step, |h, out| h.give_up(inode, out)));
        }
    }

    pub(super) fn give_back_surplus(self: &Arc<Self>) {
        let surplus = self.state.lock().allocator.surplus();
        for id in surplus {
            self.node.step(|t, now, step| t.with(now, step, |h, out| h.give_up(object(id), out)));
        }
    }

    /// The free blocks of the mirrors that reply, and whether all do. While all is well, that costs one request to each node.
    async fn free_counts(&self, config: &Config) -> Result<(Vec<(MirrorId, u64)>, bool), DiskError> {
        let all = self.mirrors_in(config).into_iter().map(|(mirror, _)| mirror).collect();
        if let Ok(Some(counts)) = tokio::time::timeout(PATIENCE / 4, self.node.mirrors.free_counts(all)).await {
            return Ok((counts, true));
        }
        let heard = tokio::time::timeout(2 * PATIENCE, self.spaces(config)).await;
        let (spaces, is_all) = heard.unwrap_or_else(|_| Ok((Vec::new(), false)))?;
        Ok((spaces.into_iter().map(|(mirror, space)| (mirror, space.free)).collect(), is_all))
    }

    pub(super) async fn usage(self: &Arc<Self>) -> Result<Usage, DiskError> {
        let now = self.node.cluster.now();
        {
            let state = self.state.lock();
            if now < state.usage_until {
                return Ok(state.usage);
            }
        }
        let config = self.config();
        let (mirrors, pooled) = (self.mirrors_in(&config), config.room_soon_for(self.fs));
        let (spaces, is_all) = self.free_counts(&config).await?;
        let mut state = self.state.lock();
        let state = &mut *state;
        state.last_free.extend(spaces.iter().copied());
        let mut usage = Usage { blocks: pooled, free: pooled, free_away: 0, is_partial: !is_all };
        for (mirror, blocks) in mirrors {
            usage.blocks += u64::from(blocks);
            let is_heard = spaces.is_empty() || spaces.iter().any(|(heard, _)| *heard == mirror);
            let sum = if is_heard { &mut usage.free } else { &mut usage.free_away };
            *sum += state.last_free.get(&mirror).copied().unwrap_or_default();
        }
        usage.free = usage.free.saturating_sub(state.allocator.pending_count() as u64) + state.wb.frees() as u64;
        usage.free = usage.free.min(usage.blocks - usage.free_away);
        (state.usage, state.usage_until) = (usage, now + USAGE_AGE);
        Ok(usage)
    }
}
