//! Asks for the leases of regions, and reads their free blocks.

use super::disk::DiskShared;
use super::handover::Revoked;
use super::view::is_within_reach;
use crate::api::{DiskError, ObjectId, Use};
use crate::blocks::allocator::RegionId;
use crate::blocks::search::{Search, SearchResult};
use crate::calls::Cause;
use cluster::MirrorId;
use mirror::{REGION_BLOCKS, Space};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Maximum number of regions to ask for before one is taken from another node.
const ASK_MAX: usize = 32;

/// Maximum time to wait for mirrors and other nodes before something else is tried.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);

/// The answer to a request for a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leased {
    /// The node has the region, and has read its free blocks.
    Yes,
    /// The node cannot read the free blocks of the region, and gives it back.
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
    /// The regions that no node has. The node has no need yet.
    Ahead,
    /// These, and its own again, because other nodes may have freed blocks there.
    Politely,
    /// All.
    Rudely,
}

/// The result of the requests for regions. The region stays on this node until this is dropped.
/// Nodes would otherwise take the last region from each other, and none would ever allocate.
pub(super) struct Lease {
    pub(super) found: SearchResult,
    _grace: Option<oneshot::Sender<()>>,
}

impl From<SearchResult> for Lease {
    fn from(found: SearchResult) -> Lease {
        Lease {
            found,
            _grace: None,
        }
    }
}

pub(super) fn object(id: RegionId) -> ObjectId {
    ObjectId::Region(id.0.0, id.1)
}

/// The regions that these mirrors offer, each with its number of free blocks.
pub(super) fn offers(spaces: &[(MirrorId, Space)]) -> impl Iterator<Item = (RegionId, u32)> {
    spaces.iter().flat_map(|(mirror, space)| {
        space
            .offers
            .iter()
            .map(|(region, free)| ((*mirror, *region), *free))
    })
}

impl DiskShared {
    /// Leases a region that has free blocks.
    pub(super) async fn lease_one(
        self: &Arc<Self>,
        use_: Use,
        near: Option<MirrorId>,
        asking: Asking,
        search: &mut Search,
    ) -> Result<Lease, DiskError> {
        let config = self.config();
        let near = near.and_then(|near| self.state.lock().allocator.mirror_near(use_, near));
        let near = near.filter(|mirror| !config.suspects(self.fs).contains(mirror));
        // The wanted mirror usually has space. Then the cost of a lease does not depend on the
        // number of mirrors.
        if let Some(mirror) =
            near.filter(|mirror| asking != Asking::Rudely && is_within_reach(&config, *mirror))
            && let Ok(Ok(space)) =
                tokio::time::timeout(PATIENCE, self.node.mirrors.space(mirror)).await
            && let space = self.seen_by(search, |allocator| allocator.above_floor(space))
            && let lease @ Lease {
                found: SearchResult::Something,
                ..
            } = self
                .lease_among(&[(mirror, space)], use_, near, asking, search)
                .await?
        {
            return Ok(lease);
        }

        let (spaces, late) = self.open_spaces(search).await?;
        let lease = self
            .lease_among(&spaces, use_, near, asking, search)
            .await?;
        match late {
            Some(late) if lease.found != SearchResult::Something => Ok(Lease::from(late)),
            _ => Ok(lease),
        }
    }

    /// Takes a region for data in which no block is in use, even if another node leases it. The
    /// region is in use afterwards, so two nodes do not keep taking it from each other.
    pub(super) async fn steal_unused(
        self: &Arc<Self>,
        search: &mut Search,
    ) -> Result<Lease, DiskError> {
        let unused = Space::of(REGION_BLOCKS, vec![REGION_BLOCKS]);
        let unused = self.seen_by(search, |allocator| allocator.above_floor(unused));
        let (mut spaces, _) = self.open_spaces(search).await?;
        for (_, space) in &mut spaces {
            space
                .offers
                .retain(|(_, free)| u64::from(*free) == unused.free);
        }
        self.lease_among(&spaces, Use::Data, None, Asking::Rudely, search)
            .await
    }

    /// The regions to ask for, the best one first.
    fn candidates(
        &self,
        spaces: &[(MirrorId, Space)],
        offers: &BTreeMap<RegionId, u32>,
        use_: Use,
        near: Option<MirrorId>,
        search: &Search,
        steals: bool,
    ) -> Vec<RegionId> {
        // This takes the lock of the tokens, so it comes before the disk's lock.
        let me = self.node.cluster.local();
        let mine: BTreeSet<RegionId> = offers
            .keys()
            .copied()
            .filter(|id| self.node.is_master(me, object(*id)))
            .collect();

        let mut state = self.state.lock();
        state.lease_for = use_;
        let (mut candidates, leased) = state.allocator.for_goal(search.goal(), |allocator| {
            let candidates = allocator.candidates(spaces, near, |id| mine.contains(&id));
            (candidates, allocator.regions())
        });
        drop(state);
        candidates.retain(|id| search.has_hope(*id, offers[id]));

        // The node acts as if those that have just been declared dead still had their regions.
        self.node.courtesy(|courtesy| {
            let may_be_taken = |id: &RegionId| courtesy.may_be_taken(me, object(*id));
            if steals {
                candidates
                    .sort_by_key(|id| (may_be_taken(id), courtesy.is_likely_taken(object(*id))));
            } else {
                candidates.retain(|id| leased.contains(id) || !may_be_taken(id));
            }
        });
        candidates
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
        let steals = asking == Asking::Rudely;
        let config = self.config();
        let scope = self.scope_of(&config, search);
        let offers: BTreeMap<RegionId, u32> = offers(spaces).collect();
        let mut candidates = self.candidates(spaces, &offers, use_, near, search, steals);
        candidates.retain(|id| scope.covers(&config, id.0));

        let most = if steals { usize::MAX } else { ASK_MAX };
        let mut found = if candidates.len() <= most {
            SearchResult::Nothing
        } else {
            SearchResult::Unsure
        };
        for id in candidates
            .into_iter()
            .take(most)
            .filter(|id| !self.is_released(id.0))
        {
            let (answer, answered) = oneshot::channel();
            let (grace, is_done) = oneshot::channel();
            let before = {
                let mut state = self.state.lock();
                // The return takes its regions after its tokens, or it could deadlock with an
                // operation of another node.
                if state.parked.is_some() {
                    return Err(self.node.broken());
                }

                // An earlier caller has asked another node for this region, and no longer waits for
                // it.
                if state.leases.contains_key(&id)
                    || asking == Asking::Ahead && state.allocator.is_leased(id)
                {
                    continue;
                }

                state.leases.insert(
                    id,
                    Applicant {
                        answer,
                        is_done: Some(is_done),
                    },
                );
                state
                    .allocator
                    .for_goal(search.goal(), |allocator| allocator.free_in(id))
            };

            self.node
                .step(|t, now, step| t.with(now, step, |h, out| h.lease(object(id), steals, out)));
            match tokio::time::timeout(PATIENCE, answered).await {
                Ok(Ok(Leased::Yes))
                    if self.seen_by(search, |allocator| allocator.free_in(id)) > before =>
                {
                    return Ok(Lease {
                        found: SearchResult::Something,
                        _grace: Some(grace),
                    });
                }
                // A region that has gained nothing may still have free blocks, which the other use
                // has.
                Ok(Ok(Leased::Yes)) if self.seen_by(search, |allocator| allocator.is_spent(id)) => {
                    search.note_spent(id, offers[&id])
                }
                Ok(Ok(Leased::Unreadable)) => search.note_spent(id, offers[&id]),
                Ok(Ok(Leased::Yes | Leased::No)) => {}
                Ok(Err(_)) => return Err(self.node.broken()),
                Err(_) => {
                    found = SearchResult::Unsure;
                    break;
                }
            }
        }

        Ok(self
            .late_among(&offers)
            .map_or(found, SearchResult::Late)
            .into())
    }

    /// What the node still waits for, if one of these regions is loading or requested.
    fn late_among(&self, offers: &BTreeMap<RegionId, u32>) -> Option<Cause> {
        let state = self.state.lock();
        if let Some((mirror, _)) = offers.keys().find(|id| state.allocator.is_loading(**id)) {
            return Some(Cause::Mirror(*mirror));
        }
        let asked = offers.keys().find(|id| state.leases.contains_key(id))?;
        Some(Cause::Token(object(*asked)))
    }

    /// Takes a region for the node's return, whoever has it.
    pub(super) async fn steal(self: &Arc<Self>, region: ObjectId) {
        let ObjectId::Region(mirror, n) = region else {
            return;
        };

        let id = (MirrorId(mirror), n);
        let (answer, answered) = oneshot::channel();
        {
            let mut state = self.state.lock();
            state.lease_for = state
                .parked
                .as_ref()
                .and_then(|uses| uses.get(&id).copied())
                .unwrap_or(Use::Data);
            state.leases.insert(
                id,
                Applicant {
                    answer,
                    is_done: None,
                },
            );
        }

        self.node
            .step(|t, now, step| t.with(now, step, |h, out| h.lease(region, true, out)));
        let _ = answered.await;

        // A load from before the departure can give that answer.
        while self.node.look(|t| t.holder.held(region).is_none()) {
            tokio::time::sleep(super::node::LEASE_POLL).await;
        }
    }

    /// Starts a lease that was granted. Call this under the `tokens` lock.
    pub(super) fn lease_begins(&self, region: ObjectId, busy: &[u32]) -> u64 {
        let ObjectId::Region(mirror, n) = region else {
            return 0;
        };

        self.node.leases.lock().note(region);
        let id = (MirrorId(mirror), n);
        let mut state = self.state.lock();
        if let Some(is_done) = state
            .leases
            .get_mut(&id)
            .and_then(|applicant| applicant.is_done.take())
        {
            state.grace = Some((region, is_done));
        }

        let use_ = state.lease_for;
        state.allocator.leased(id, use_, busy)
    }

    /// Delays the revoke of a region until the caller that has leased it has allocated once.
    /// Returns whether it does.
    pub(super) fn delays_revoke(self: &Arc<Self>, token: Revoked) -> bool {
        let grace = self
            .state
            .lock()
            .grace
            .take_if(|(leased, _)| *leased == token.object);
        let Some((_, mut is_done)) = grace else {
            return false;
        };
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
        let ObjectId::Region(mirror, n) = region else {
            return;
        };
        let waiting = self.state.lock().leases.remove(&(MirrorId(mirror), n));
        if let Some(applicant) = waiting {
            applicant.tell(leased);
        }
    }

    /// Reads the free blocks of a region that was leased.
    pub(super) fn load(self: &Arc<Self>, region: ObjectId, load: u64) {
        let ObjectId::Region(mirror, n) = region else {
            return;
        };

        let id = (MirrorId(mirror), n);
        let disk = self.clone();
        self.node.spawn(async move {
            let free = disk.node.mirrors.region_free(id.0, id.1).await;
            let blocks = disk
                .mirrors()
                .into_iter()
                .find(|(mirror, _)| *mirror == id.0)
                .map_or(0, |(_, blocks)| blocks);

            let leased = match free {
                Ok(free) => {
                    let allocator = &mut disk.state.lock().allocator;
                    let is_loaded = allocator.loaded(id, load, blocks, &free.words);
                    if is_loaded { Leased::Yes } else { Leased::No }
                }
                Err(_) if disk.is_released(id.0) => Leased::No,
                Err(error) => {
                    tracing::warn!(
                        region = ?id,
                        %error,
                        "cannot read which blocks of a region are free"
                    );
                    // The region would otherwise count as late for ever.
                    disk.node
                        .step(|t, now, step| t.with(now, step, |h, out| h.give_up(region, out)));
                    Leased::Unreadable
                }
            };
            disk.leased(region, leased);
        });
    }

    pub(super) fn give_back_surplus(self: &Arc<Self>) {
        let surplus = self.state.lock().allocator.surplus();
        for id in surplus {
            self.node
                .step(|t, now, step| t.with(now, step, |h, out| h.give_up(object(id), out)));
        }
    }
}
