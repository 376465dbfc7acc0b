//! `Locks`: one node's part in the cluster-wide byte-range locks. Runs the cores of `crate::locks`.
//!
//! Invariants:
//! - An interrupted wait ends when the master has said whether it granted the lock first. It also
//!   ends when the node loses its cluster membership.
//! - If the future of a wait is dropped, the wait is cancelled, and the range is unlocked. That
//!   includes the owner's earlier locks on the range. So only futures of owners that no longer
//!   exist may be dropped.
//! - A node that returns first takes its locks again, and then asks for `grants_after`. Each
//!   answer "free" is in that list, or the master has given it after the question.

use crate::absence::{Grant, GrantRecord, GrantStore, Granted, MemoryGrants};
use crate::api::{DiskError, ObjectId};
use crate::locks::client::MasterOf;
use crate::locks::master::Early;
use crate::locks::{
    Deferred, Difference, HeldLock, LockAnswer, LockClient, LockKind, LockMaster, LockMessage,
    LockOutput, LockOwner, LockRange, LockRequest, LockSpace, LockTarget, Wait,
};
use crate::planted::{Bug, Planted};
use crate::tokens::message::Membership;
use cluster::{
    BoxFuture, Channel, Cluster, Epoch, Incarnation, Instant, Layer, Message, NodeId, Peer,
    Receiver, Transport, VecMap,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, pending};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Maximum number of requests that may wait until this node has adopted their epoch, or until all
/// members have re-asserted.
const EARLY_MAX: usize = 262_144;

/// Called with the objects on which this node has lost its locks after an absence. Returns whether
/// it wants further calls.
pub type LostLocks = Box<dyn Fn(&[ObjectId]) -> bool + Send + Sync>;

/// The locks that a daemon leaves to its successor.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SavedLocks {
    /// An epoch in which the node still had them.
    epoch: Epoch,
    locks: Vec<(LockTarget, HeldLock<LockOwner>)>,
}

impl SavedLocks {
    /// The locked objects.
    pub fn objects(&self) -> impl Iterator<Item = ObjectId> {
        self.locks.iter().map(|(target, _)| target.object)
    }
}

/// A lock that a process of this node holds, in the form that outlives a crash of its daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Claim {
    /// The locked file.
    pub target: LockTarget,
    /// The kernel's number of the owner.
    pub owner: u64,
    /// The locked bytes.
    pub range: LockRange,
    /// Whether the lock is shared or exclusive.
    pub kind: LockKind,
    /// The process that took it.
    pub pid: u32,
}

impl Claim {
    /// Whether a mere open of a directory has taken it.
    #[must_use]
    pub fn is_right_to_directory(&self) -> bool {
        self.target.space == LockSpace::Flock && self.range == LockRange::OF_DIRECTORY
    }
}

/// A lock that a process of this node holds or waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockUse {
    /// The locked file.
    pub target: LockTarget,
    /// The locked bytes.
    pub range: LockRange,
    /// Whether the lock is shared or exclusive.
    pub kind: LockKind,
    /// The process that asked for it.
    pub pid: u32,
    /// Whether the process still waits for it.
    pub waits: bool,
    /// How long the owner has waited, or has held any lock on the target without a break.
    pub age: Duration,
}

/// A lock for which a process waits outside the master's queue, by asking again and again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PolledLock {
    /// The wait, as of the last attempt.
    pub wanted: LockUse,
    /// The node whose lock was in the way.
    pub holder: NodeId,
}

/// Keeps a [`PolledLock`] in the node's lists until it is dropped.
pub struct Polling<'a> {
    node: &'a Node,
    number: u64,
}

impl Polling<'_> {
    /// Records the result of an attempt.
    pub fn show(&self, lock: PolledLock) {
        self.node.state.lock().polled.insert(self.number, lock);
    }
}

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        self.node.state.lock().polled.remove(&self.number);
    }
}

/// `LockClient::ask` for a process, or `LockClient::ask_master` for the node's return.
type Route = fn(
    &mut LockClient,
    LockTarget,
    u64,
    LockRange,
    LockRequest,
    MasterOf<'_>,
    &mut Vec<LockOutput>,
) -> u64;

/// The locks of a node that has returned.
pub(super) struct ParkedLocks {
    /// The last epoch in which the node has held them.
    pub(super) epoch: Epoch,
    /// The incarnation that may take them again.
    pub(super) incarnation: Incarnation,
    /// All that the node had at its departure.
    pub(super) departed: Vec<Grant>,
    /// The locks that processes still hold.
    pub(super) claims: Vec<Claim>,
}

/// A request without an answer.
struct Waiter {
    answer: oneshot::Sender<LockAnswer>,
    target: LockTarget,
    owner: u64,
    range: LockRange,
    request: LockRequest,
    since: Instant,
}

struct State {
    /// Locks of the previous daemon, until this one's first epoch.
    inherited: Option<SavedLocks>,
    has_inherited: bool,
    client: LockClient,
    master: LockMaster,
    membership: Membership,
    /// The epoch that the cores are in.
    epoch: Epoch,
    deferred: Deferred,
    grants: GrantRecord,
    /// The objects whose locks this node has lost only for lack of proof, until their report.
    unproved: BTreeSet<ObjectId>,
    /// The targets and owners of [`Locks::set_withheld`].
    withheld: BTreeSet<(LockTarget, u64)>,
    /// How often other nodes have asked for the grants.
    questions: u64,
    waiters: BTreeMap<u64, Waiter>,
    /// By the number of their [`Polling`].
    polled: BTreeMap<u64, PolledLock>,
    last_polling: u64,
    /// When each owner got the first of its locks on a target.
    held_since: BTreeMap<(LockTarget, u64), Instant>,
}

impl State {
    fn epoch_of_locks(&self) -> Epoch {
        self.client
            .departure()
            .map_or(self.epoch, |(epoch, _)| epoch)
    }
}

struct Node {
    cluster: Arc<dyn Cluster>,
    transport: Arc<dyn Transport>,
    state: Mutex<State>,
    lost: Mutex<Vec<LostLocks>>,
    /// Held by the steps that can lose locks, until their callbacks have run.
    losing: Mutex<()>,
    planted: Planted,
}

/// The lock service of a daemon, for all its file systems. Dropping it stops it.
pub struct Locks {
    node: Arc<Node>,
    task: JoinHandle<()>,
}

impl Locks {
    /// Starts the service on the current tokio runtime. In every epoch it re-asserts the locks of
    /// this node as soon as the tokens have recovered. It reports [`Layer::Fs`] when all members
    /// have done so.
    #[must_use]
    pub fn start(cluster: Arc<dyn Cluster>) -> Arc<Locks> {
        let store = Box::new(MemoryGrants::default());
        Locks::resume(cluster, SavedLocks::default(), store, Planted::default())
    }

    /// Like `start`, with the locks and the grants of the previous daemon. The locks stay valid
    /// only if no epoch has excluded this node. Otherwise they need [`Locks::reclaim`].
    #[must_use]
    pub fn resume(
        cluster: Arc<dyn Cluster>,
        inherited: SavedLocks,
        store: Box<dyn GrantStore>,
        planted: Planted,
    ) -> Arc<Locks> {
        let node = Arc::new(Node {
            transport: cluster.transport(),
            state: Mutex::new(State {
                inherited: Some(inherited),
                has_inherited: false,
                client: LockClient::new(cluster.local()),
                master: LockMaster::default(),
                membership: Membership::default(),
                epoch: Epoch::default(),
                deferred: Deferred::new(EARLY_MAX),
                grants: GrantRecord::new(store),
                unproved: BTreeSet::new(),
                withheld: BTreeSet::new(),
                questions: 0,
                waiters: BTreeMap::new(),
                polled: BTreeMap::new(),
                last_polling: 0,
                held_since: BTreeMap::new(),
            }),
            lost: Mutex::default(),
            losing: Mutex::default(),
            planted,
            cluster,
        });

        node.transport
            .register(Channel::Lock, Arc::new(Inbox(Arc::downgrade(&node))));
        let task = tokio::spawn(follow(node.clone()));
        Arc::new(Locks { node, task })
    }

    /// Adds a callback for lost locks. It must not call back into this service. Every call of
    /// `on_lost` first calls the existing callbacks with an empty list, and removes those that want
    /// no further calls.
    pub fn on_lost(&self, lost: LostLocks) {
        let mut all = self.node.lost.lock();
        all.retain(|tell| tell(&[]));
        all.push(lost);
    }

    /// Takes a lock for `owner` (a kernel's lock owner number). Returns a conflict if the request
    /// may not `wait`, or if too many requests wait already. Returns `Deadlock` if the wait would
    /// never end, because owners wait for each other in a cycle. If `interrupted` completes first,
    /// returns `Cancelled`, or `Done` if the lock was granted before the master knew of that.
    ///
    /// # Errors
    /// `Shutdown` when the service stops.
    #[allow(
        clippy::too_many_arguments,
        reason = "they are a process's request, as the kernel passes it on"
    )]
    pub fn lock<'a>(
        &'a self,
        target: LockTarget,
        owner: u64,
        range: LockRange,
        kind: LockKind,
        pid: u32,
        wait: Wait,
        interrupted: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, Result<LockAnswer, DiskError>> {
        Box::pin(async move {
            self.ask(
                LockClient::ask,
                target,
                owner,
                range,
                LockRequest::Lock { kind, pid, wait },
                interrupted,
            )
            .await
        })
    }

    /// Releases the locks of `owner` within the range. Sends no message if the owner has no lock on
    /// the object.
    ///
    /// # Errors
    /// `Shutdown` when the service stops.
    pub fn unlock(
        &self,
        target: LockTarget,
        owner: u64,
        range: LockRange,
    ) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(async move {
            self.ask(
                LockClient::ask,
                target,
                owner,
                range,
                LockRequest::Unlock,
                pending(),
            )
            .await
            .map(|_| ())
        })
    }

    /// Releases a lock without waiting for its master. The owner's later requests come after this.
    pub fn give_up(&self, claim: Claim) {
        let Claim {
            target,
            owner,
            range,
            ..
        } = claim;
        self.node.step(|state, out| {
            self.node.check_loans(state);
            state.held_since.remove(&(target, owner));
            let place = |object| master_of(&state.membership, object);
            state
                .client
                .ask(target, owner, range, LockRequest::Unlock, &place, out);
        });
    }

    /// Returns the lock that would keep this one from being taken, if there is one. The answer
    /// `Free` binds like a lock: an absent node loses the locks that contradict it.
    ///
    /// # Errors
    /// `Shutdown` when the service stops.
    pub fn query(
        &self,
        target: LockTarget,
        owner: u64,
        range: LockRange,
        kind: LockKind,
    ) -> BoxFuture<'_, Result<LockAnswer, DiskError>> {
        Box::pin(async move {
            let request = LockRequest::Query { kind };
            loop {
                let questions = self.node.state.lock().questions;
                let answer = self
                    .ask(LockClient::ask, target, owner, range, request, pending())
                    .await?;
                if answer != LockAnswer::Free || self.node.planted.is(Bug::ForgetsAnswers) {
                    return Ok(answer);
                }

                // Unlike a lock, this answer holds nothing at the master. If a node has asked for
                // the grants meanwhile, it may have its lock back, and has not heard of the answer.
                let mut state = self.node.state.lock();
                if state.questions == questions {
                    let grant = Grant {
                        target,
                        kind,
                        range,
                    };
                    self.node.note_grant(&mut state, grant);
                    return Ok(answer);
                }
            }
        })
    }

    /// From now on the service parks its locks when the node is declared dead. The caller must end
    /// each parking with `unpark`.
    pub(super) fn enable_parking(&self) {
        self.node.state.lock().client.enable_parking();
    }

    /// The parked locks, if the node has departed. The callbacks for the locks that are never
    /// parked have run when this returns.
    pub(super) fn parked(&self) -> Option<ParkedLocks> {
        self.node.adopt();
        let client = &self.node.state.lock().client;
        let (epoch, departed) = client.departure()?;
        let claim = |(
            target,
            HeldLock {
                owner,
                range,
                kind,
                pid,
            },
        ): (_, HeldLock<LockOwner>)| Claim {
            target,
            owner: owner.id,
            range,
            kind,
            pid,
        };

        let claims = client.save_locks().into_iter().map(claim).collect();
        Some(ParkedLocks {
            epoch,
            incarnation: client.incarnation(),
            departed: departed.iter().copied().collect(),
            claims,
        })
    }

    /// Takes a parked lock again, without waiting. Returns whether that has worked.
    pub(super) async fn retake(&self, claim: Claim) -> bool {
        self.take(LockClient::ask_master, claim).await
    }

    async fn take(
        &self,
        route: Route,
        Claim {
            target,
            owner,
            range,
            kind,
            pid,
        }: Claim,
    ) -> bool {
        self.ask(
            route,
            target,
            owner,
            range,
            LockRequest::Lock {
                kind,
                pid,
                wait: Wait::No,
            },
            pending(),
        )
        .await
            == Ok(LockAnswer::Done)
    }

    /// Gives up the parked locks on some objects. The callbacks have run when this returns.
    pub(super) fn lose_parked(&self, is_lost: &dyn Fn(ObjectId) -> bool) {
        let _losing = self.node.losing.lock();
        self.node.step(|s, out| s.client.lose_parked(is_lost, out));
    }

    /// Lets the processes continue with the locks that an incarnation has taken again.
    pub(super) fn unpark(&self, incarnation: Incarnation) {
        self.node.step(|s, out| {
            self.node.check_loans(s);
            let State {
                client, membership, ..
            } = s;
            client.unpark(incarnation, &|o| master_of(membership, o), out);
        });
    }

    /// This node's locks, for its next daemon.
    pub fn save_locks(&self) -> SavedLocks {
        let state = self.node.state.lock();
        let mut locks = state.client.save_locks();
        locks.retain(|(target, lock)| !state.withheld.contains(&(*target, lock.owner.id)));
        SavedLocks {
            epoch: state.epoch_of_locks(),
            locks,
        }
    }

    /// Keeps locks out of `save_locks` while no mount has them. If their program ended, the next
    /// daemon would never release them.
    pub fn set_withheld(&self, claims: &[Claim], is_withheld: bool) {
        let withheld = &mut self.node.state.lock().withheld;
        for claim in claims {
            if is_withheld {
                withheld.insert((claim.target, claim.owner));
            } else {
                withheld.remove(&(claim.target, claim.owner));
            }
        }
    }

    /// Whether the locks of the previous daemon have passed to this one, and are not lost since.
    pub fn has_inherited(&self) -> bool {
        self.node.state.lock().has_inherited
    }

    /// The epoch in which this node holds its locks.
    pub fn epoch(&self) -> Epoch {
        self.node.state.lock().epoch_of_locks()
    }

    /// The locks that `owner` holds on an object, in ascending order.
    #[must_use]
    pub fn claims(&self, object: ObjectId, owner: u64) -> Vec<Claim> {
        self.claims_since(object, owner, &[]).new
    }

    /// How the result of `claims` differs from an earlier one.
    #[must_use]
    pub fn claims_since(&self, object: ObjectId, owner: u64, known: &[Claim]) -> Difference<Claim> {
        let state = self.node.state.lock();
        let claims_in = |space| {
            let target = LockTarget { object, space };
            state.client.locks_of(target, owner).map(move |lock| Claim {
                target,
                owner,
                range: lock.range,
                kind: lock.kind,
                pid: lock.pid,
            })
        };
        let held = claims_in(LockSpace::Record).chain(claims_in(LockSpace::Flock));
        Difference::between(known, held)
    }

    /// The locks that this node has got after an epoch, and those that it has called free. `None`
    /// if it does not remember all of them.
    pub fn grants_after(&self, epoch: Epoch) -> Option<Vec<Grant>> {
        let mut state = self.node.state.lock();
        state.questions += 1;
        state.grants.check_memory(self.node.cluster.own_since());
        state.grants.after(epoch)
    }

    /// Notes that the locks on these objects are lost only because another node cannot tell.
    pub(super) fn note_unproved(&self, objects: &BTreeSet<ObjectId>) {
        self.node.state.lock().unproved.extend(objects);
    }

    /// Whether the lost locks on an object have lacked only the proof. It says so only once.
    pub fn take_unproved(&self, object: ObjectId) -> bool {
        self.node.state.lock().unproved.remove(&object)
    }

    /// Takes the locks again that an earlier daemon has held in an epoch. Returns the objects on
    /// which another node may have had a conflicting grant since, and leaves these unlocked.
    /// `others` returns the other nodes' `grants_after` that epoch.
    pub fn reclaim<'a>(
        &'a self,
        claims: Vec<Claim>,
        epoch: Epoch,
        others: BoxFuture<'a, Granted>,
    ) -> BoxFuture<'a, BTreeSet<ObjectId>> {
        Box::pin(async move {
            let mut lost = BTreeSet::new();
            if claims.is_empty() {
                return lost;
            }

            for claim in &claims {
                if !self.take(LockClient::ask, *claim).await {
                    lost.insert(claim.target.object);
                }
            }

            // The question follows the locks, so that no grant can fall between the two.
            let held = claims.iter().map(|claim| Grant {
                target: claim.target,
                kind: claim.kind,
                range: claim.range,
            });
            let granted = others.await;
            lost.extend(granted.conflicts(held));

            // The record must know of each removal that has shortened the list of peers.
            self.node.adopt();
            let lacks_peer = self.node.state.lock().grants.has_removal_after(epoch);
            if lacks_peer || !granted.is_complete {
                let all = BTreeSet::from_iter(claims.iter().map(|claim| claim.target.object));
                self.note_unproved(&(&all - &lost));
                lost = all;
            }

            for claim in claims
                .iter()
                .filter(|claim| lost.contains(&claim.target.object))
            {
                let _ = self.unlock(claim.target, claim.owner, LockRange::ALL).await;
            }
            lost
        })
    }

    /// Whether `owner` holds any lock on an object, or has asked for one.
    pub fn involves(&self, object: ObjectId, owner: u64) -> bool {
        let state = self.node.state.lock();
        let holds = |space| {
            state
                .client
                .holds(LockTarget { object, space }, owner)
                .is_some()
        };
        let asks = |waiter: &Waiter| (waiter.target.object, waiter.owner) == (object, owner);
        holds(LockSpace::Flock) || holds(LockSpace::Record) || state.waiters.values().any(asks)
    }

    /// The strongest lock that `owner` holds on the target.
    pub fn holds(&self, target: LockTarget, owner: u64) -> Option<LockKind> {
        self.node.state.lock().client.holds(target, owner)
    }

    /// Lets the lists show a process that polls.
    pub fn begin_polling(&self) -> Polling<'_> {
        let mut state = self.node.state.lock();
        state.last_polling += 1;
        Polling {
            node: &self.node,
            number: state.last_polling,
        }
    }

    /// The locks for which this node's processes poll.
    pub fn polled(&self) -> Vec<PolledLock> {
        self.node.state.lock().polled.values().copied().collect()
    }

    /// The locks of this node's processes. Those that wait come first.
    pub fn list(&self) -> Vec<LockUse> {
        let state = self.node.state.lock();
        let now = self.node.cluster.now();
        let mut all = Vec::from_iter(state.polled.values().map(|polled| polled.wanted));
        for &Waiter {
            target,
            range,
            request,
            since,
            ..
        } in state.waiters.values()
        {
            if let LockRequest::Lock { kind, pid, .. } = request {
                all.push(LockUse {
                    target,
                    range,
                    kind,
                    pid,
                    waits: true,
                    age: now.since(since),
                });
            }
        }

        for (target, table) in state.client.relied_on() {
            for &HeldLock {
                owner,
                range,
                kind,
                pid,
            } in table.held()
            {
                let since = state.held_since.get(&(target, owner.id)).unwrap_or(&now);
                all.push(LockUse {
                    target,
                    range,
                    kind,
                    pid,
                    waits: false,
                    age: now.since(*since),
                });
            }
        }

        all
    }

    async fn ask(
        &self,
        route: Route,
        target: LockTarget,
        owner: u64,
        range: LockRange,
        request: LockRequest,
        interrupted: impl Future<Output = ()> + Send,
    ) -> Result<LockAnswer, DiskError> {
        let (tx, rx) = oneshot::channel();
        let ticket = self.node.step(|s, out| {
            self.node.check_loans(s);
            let State {
                client,
                membership,
                waiters,
                ..
            } = s;
            let ticket = route(
                client,
                target,
                owner,
                range,
                request,
                &|o| master_of(membership, o),
                out,
            );

            waiters.insert(
                ticket,
                Waiter {
                    answer: tx,
                    target,
                    owner,
                    range,
                    request,
                    since: self.node.cluster.now(),
                },
            );
            ticket
        });

        let mut asking = Asking {
            node: &self.node,
            route,
            ticket,
            target,
            owner,
            range,
            request,
            answered: false,
        };

        let mut rx = rx;
        let answer = tokio::select! {
            biased;
            answer = &mut rx => answer,
            () = interrupted => {
                self.node.step(|s, out| {
                    let State { client, membership, .. } = s;
                    client.cancel(ticket, &|o| master_of(membership, o), out);
                });
                rx.await
            }
        };
        asking.answered = true;
        answer.map_err(|_| DiskError::Shutdown)
    }
}

impl Drop for Locks {
    fn drop(&mut self) {
        self.task.abort();
        self.node.state.lock().waiters.clear();
    }
}

/// A request whose caller waits for the answer.
struct Asking<'a> {
    node: &'a Arc<Node>,
    route: Route,
    ticket: u64,
    target: LockTarget,
    owner: u64,
    range: LockRange,
    request: LockRequest,
    answered: bool,
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        if self.answered {
            return;
        }
        self.node.step(|s, out| {
            let State {
                client,
                membership,
                waiters,
                held_since,
                ..
            } = s;
            waiters.remove(&self.ticket);
            held_since.remove(&(self.target, self.owner));

            let place = |o| master_of(membership, o);
            if client.is_pending(self.ticket) {
                client.cancel(self.ticket, &place, out);
            }

            // The lock may have been granted, or may be granted before the cancellation arrives. No
            // process would know of that lock.
            if matches!(self.request, LockRequest::Lock { .. }) {
                (self.route)(
                    client,
                    self.target,
                    self.owner,
                    self.range,
                    LockRequest::Unlock,
                    &place,
                    out,
                );
            }
        });
    }
}

/// The member that keeps an object's locks. The result is not used while this node is not a member.
fn master_of(membership: &Membership, object: ObjectId) -> NodeId {
    membership.master(object).map_or(NodeId(0), |m| m.0)
}

impl Node {
    /// Steps the cores, and executes their outputs in order. Sending never blocks.
    fn step<R>(&self, f: impl FnOnce(&mut State, &mut Vec<LockOutput>) -> R) -> R {
        let mut lost = Vec::new();
        let r = {
            let mut state = self.state.lock();
            let mut out = Vec::new();
            let r = f(&mut state, &mut out);
            for output in out {
                match output {
                    LockOutput::Send(to, message) => self.send(to, &message),
                    LockOutput::Answered(ticket, answer) => {
                        if let Some(w) = state.waiters.remove(&ticket) {
                            if let LockRequest::Lock { kind, .. } = w.request
                                && matches!(answer, LockAnswer::Done)
                            {
                                let grant = Grant {
                                    target: w.target,
                                    kind,
                                    range: w.range,
                                };
                                self.note_grant(&mut state, grant);
                            }

                            if state.client.holds(w.target, w.owner).is_some() {
                                state
                                    .held_since
                                    .entry((w.target, w.owner))
                                    .or_insert_with(|| self.cluster.now());
                            } else {
                                state.held_since.remove(&(w.target, w.owner));
                            }

                            let _ = w.answer.send(answer);
                        }
                    }
                    LockOutput::Lost(objects) => {
                        state.has_inherited = false;
                        state.held_since.retain(|(target, _), _| {
                            objects.binary_search(&target.object).is_err()
                        });
                        lost.extend(objects);
                    }
                }
            }

            r
        };

        if !lost.is_empty() {
            tracing::warn!(
                objects = lost.len(),
                "this node was cut off from the cluster, and has lost locks"
            );
            self.lost.lock().retain(|tell| tell(&lost));
        }
        r
    }

    fn note_grant(&self, state: &mut State, grant: Grant) {
        state.unproved.remove(&grant.target.object);
        if self.planted.is(Bug::StoresNoGrants) {
            state.grants.note_without_store(grant);
        } else {
            state.grants.note(grant);
        }
    }

    /// Tells the client whether it may grant locks by itself. Without the lease, another node may
    /// have them by now.
    fn check_loans(&self, state: &mut State) {
        // A new lease can belong to a later epoch, so this reads the lease first.
        let has_lease = self.cluster.lease_valid();
        let view = self.cluster.view();
        let view = view.borrow();
        state
            .client
            .set_may_borrow(has_lease && view.epoch() == state.epoch);
    }

    fn send(&self, to: NodeId, message: &LockMessage) {
        let head = postcard::to_vec(message).expect("postcard can encode a lock message");
        self.transport.send(to, Channel::Lock, Message::new(head));
    }

    /// Passes a message to the master, behind earlier ones that came too early.
    fn bring(&self, state: &mut State, message: Option<Early>) {
        let mut sends = Vec::new();
        if state.deferred.bring(&mut state.master, message, &mut sends) {
            tracing::error!(
                "too many lock requests wait for the epoch to recover; nodes must repeat the \
                 newest ones"
            );
        }
        for (to, message) in sends {
            self.send(to, &message);
        }
    }

    /// Follows the newest view.
    fn adopt(&self) {
        let losing = self.losing.lock();
        let view = self.cluster.view().borrow().clone();
        self.step(|s, out| {
            s.grants.check_memory(self.cluster.own_since());
            if view.member {
                s.grants.follow(&view, self.cluster.predecessor());
            }

            if !view.member || view.config.life_of(view.me).1 != s.client.incarnation() {
                s.client.depart(out);
            }
            if !view.member || view.recovered < Layer::Sld || s.epoch == view.epoch() {
                return;
            }

            let membership = Membership::of(&view.config);
            let members: VecMap<_, _> = view
                .config
                .nodes
                .iter()
                .filter(|(_, n)| n.up)
                .map(|(id, n)| (*id, n.incarnation))
                .collect();
            let Some(life) = members.get(&view.me).copied() else {
                return;
            };

            if let Some(saved_locks) = s
                .inherited
                .take()
                .filter(|saved_locks| view.config.up_since(view.me) <= saved_locks.epoch.next())
            {
                s.held_since.extend(
                    saved_locks
                        .locks
                        .iter()
                        .map(|(target, lock)| ((*target, lock.owner.id), self.cluster.now())),
                );
                s.client.inherit(life, saved_locks.locks);
                s.has_inherited = true;
            }

            s.epoch = view.epoch();
            s.grants.begin_epoch(view.epoch());
            s.master.begin_epoch(view.epoch(), members.clone());
            s.client.begin_epoch(
                view.epoch(),
                life,
                members.into_keys().collect(),
                &|o| master_of(&membership, o),
                out,
            );
            s.membership = membership;
            self.bring(s, None);
        });
        drop(losing);
        self.report();
    }

    /// Reports that the locks have recovered, if they have.
    fn report(&self) {
        let done = {
            let state = self.state.lock();
            (state.master.recovered() && state.epoch != Epoch(0)).then_some(state.epoch)
        };
        if let Some(epoch) = done {
            self.cluster.finish(epoch, Layer::Fs);
        }
    }
}

async fn follow(node: Arc<Node>) {
    let mut view = node.cluster.view();
    loop {
        drop(view.borrow_and_update());
        node.adopt();
        if view.changed().await.is_err() {
            return;
        }
    }
}

struct Inbox(Weak<Node>);

impl Receiver for Inbox {
    fn receive(&self, from: Peer, message: Message) {
        let Some(node) = self.0.upgrade() else { return };
        let message: LockMessage = match postcard::from_bytes(&message.head) {
            Ok(m) => m,
            Err(error) => {
                tracing::warn!(
                    node = %from.node,
                    %error,
                    "ignored a lock message that cannot be decoded"
                );
                return;
            }
        };
        let reassert = matches!(message, LockMessage::Reassert { .. });
        node.step(|s, out| {
            if message.is_for_client() {
                node.check_loans(s);
                let State {
                    client, membership, ..
                } = s;
                client.receive(from.node, message, &|o| master_of(membership, o), out);
            } else {
                node.bring(s, Some((from.node, message)));
            }
        });
        if reassert {
            node.report();
        }
    }

    fn session_ended(&self, peer: NodeId) {
        let Some(node) = self.0.upgrade() else { return };
        node.step(|s, out| {
            let State {
                client, membership, ..
            } = s;
            client.session_ended(peer, &|o| master_of(membership, o), out);
        });
    }
}
