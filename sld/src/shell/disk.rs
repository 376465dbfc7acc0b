//! `PulsarDisk`: the shared logical disk of one file system, as an `api::Disk`.
//!
//! One mutex guards write-behind, cache and allocator together, and a commit is one short section under it. One driver
//! task hands groups to the mirrors, because their order matters.

use super::cut::Gate;
use super::fetch::Fetched;
use super::handover::Handovers;
use super::losses::Losses;
use super::meters;
use super::node::{LEASE_POLL, Node, TokenState};
use super::recall::Recaller;
use super::search::Wanted;
use crate::absence::{Courtesy, Planted};
use crate::api::{
    Block, CommitMark, Content, Disk, DiskError, EarlyBar, EarlyData, Extent, FlushTarget, InWindow, Mode, ObjectId, Operation,
    Purpose, TokenSet, Upcalls, Usage, Use, Want, ZEROS,
};
use crate::blocks::allocator::{Allocator, Outcome, Question, RegionId};
use crate::blocks::cache::Cache;
use crate::blocks::search::{Goal, Situation};
use crate::blocks::vetting::Vetting;
use crate::blocks::writeback::{FlushId, Settled, Submission, Ticket, WriteBack};
use crate::blocks::young::Young;
use crate::calls::{self, Calls, Cause, waiting_for};
use crate::tokens::Tokens;
use crate::tokens::holder::Forgotten;
use cluster::config::{Life, Snapshots};
use cluster::{BlockNo, BoxFuture, Config, FsId, Incarnation, MirrorId, VecMap, VecSet};
use mirror::{BlockRead, Kind, MirrorError, Newer, Tag, Version};
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use std::any::Any;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

/// Interval between checks of the age of dirty blocks.
const AGE_TICK: Duration = Duration::from_millis(250);
/// Age at which hastened changes are written. With one more tick, they start within a second, and still in large groups.
const AGE_HASTENED: Duration = Duration::from_millis(700);
/// Maximum number of bytes older than `age_start` that each check asks to write.
const AGE_BYTES: usize = 4 << 20;

/// How often the patience of `acquire_more` doubles at most.
const DOUBLINGS_MAX: u32 = 6;

/// Up to this size, round trips decide the time of a flush.
pub(super) const SMALL_BYTES: usize = 1 << 20;
/// After this time without a small flush, the disk expects no further one.
pub(super) const SYNC_PAUSE: Duration = Duration::from_secs(10);

/// The end of a call to the mirrors for a group.
enum Step {
    /// The disks have answered its claims, and refuse the blocks at these indexes.
    Vetted(MirrorId, Result<BTreeSet<u32>, MirrorError>),
    /// The group has ended with this counter, or with 0 if it was empty.
    Written(Result<u64, MirrorError>),
}

pub(super) struct State {
    pub(super) wb: WriteBack,
    pub(super) vetting: Vetting,
    /// Groups of an earlier incarnation. They go out before all others.
    pub(super) again: Vec<Submission>,
    /// The number of groups whose end the mirrors have not reported yet.
    pub(super) writing: usize,
    /// The incarnation that may write the versions.
    pub(super) incarnation: Incarnation,
    /// Set from the node's departure until its return has sorted the versions out. It has the uses of the former regions.
    pub(super) parked: Option<VecMap<RegionId, Use>>,
    /// The parked inodes whose frees have reached the disks. Nobody misses the rest of their changes.
    pub(super) removed: BTreeSet<ObjectId>,
    /// The mirrors that wait for a repair, each with the epoch of its revert.
    pub(super) reverts: VecSet<(MirrorId, cluster::Epoch)>,
    /// How often mirrors have reverted.
    pub(super) revert_count: u64,
    pub(super) cache: Cache<Fetched>,
    pub(super) allocator: Allocator,
    /// Generation of the tokens. It changes when the node loses them all.
    pub(super) generation: u64,
    pub(super) flushes: VecMap<FlushId, oneshot::Sender<()>>,
    /// Callers that wait for the lease of a region.
    pub(super) leases: VecMap<RegionId, super::lease::Applicant>,
    /// The region that was leased last. It stays until this closes.
    pub(super) grace: Option<(ObjectId, oneshot::Receiver<()>)>,
    /// The use of the next region that is leased.
    pub(super) lease_for: Use,
    pub(super) losses: Losses,
    /// Number of losses that the upcall `lost` has not reported to the file system yet.
    pub(super) untold: u32,
    /// Flushes that have failed, or had nothing left to do. Their callers continue once the upcalls were made.
    pub(super) broken: Vec<oneshot::Sender<()>>,
    pub(super) usage: Usage,
    /// The time at which `usage` expires.
    pub(super) usage_until: cluster::Instant,
    /// Free blocks of each mirror, according to its last reply.
    pub(super) last_free: VecMap<MirrorId, u64>,
    /// When something was last written, here or to the disks.
    pub(super) moved: cluster::Instant,
    /// The time of the last call of `hasten`.
    hastened: cluster::Instant,
    /// Until this time, programs count as waiting for small flushes.
    pub(super) syncs_until: cluster::Instant,
    /// Until this time, the node asks for no region for windows.
    pub(super) windows_from: cluster::Instant,
    /// Until this time, no stream waits for a region with other peers.
    pub(super) streams_from: cluster::Instant,
    /// Until this time, the node sends no early data.
    pub(super) early_from: cluster::Instant,
    pub(super) handovers: Handovers,
    pub(super) gate: Gate,
}

/// The state of a disk that all its clones share.
pub(super) struct DiskShared {
    pub(super) node: Arc<Node>,
    pub(super) fs: FsId,
    pub(super) state: Mutex<State>,
    pub(super) upcalls: OnceLock<Arc<dyn Upcalls>>,
    /// Wakes the driver.
    pub(super) kick: Notify,
    /// Signalled when there are fewer dirty bytes, and when the gate changes.
    pub(super) room: Notify,
    /// Held by the caller that asks for regions, so that only one does so at a time.
    pub(super) leasing: tokio::sync::Mutex<()>,
    /// The configuration that a search has seen last, with the facts that follow from it alone.
    pub(super) planned: Mutex<Option<(Arc<Config>, Situation)>>,
    pub(super) recaller: Recaller,
}

impl DiskShared {
    /// Starts a disk. `generation` is that of the tokens, which may have been lost before.
    pub(super) fn start(node: &Arc<Node>, fs: FsId, generation: u64) -> Arc<Self> {
        let disk = Arc::new(DiskShared {
            node: node.clone(),
            fs,
            state: Mutex::new(State {
                wb: WriteBack::default(),
                vetting: Vetting::default(),
                again: Vec::new(),
                writing: 0,
                incarnation: Incarnation::default(),
                parked: None,
                removed: BTreeSet::new(),
                reverts: VecSet::new(),
                revert_count: 0,
                cache: Cache::new(node.options.cache_bytes),
                allocator: Allocator::default(),
                generation,
                flushes: VecMap::new(),
                leases: VecMap::new(),
                grace: None,
                lease_for: Use::Data,
                losses: Losses::default(),
                untold: 0,
                broken: Vec::new(),
                usage: Usage::default(),
                usage_until: cluster::Instant(0),
                last_free: VecMap::new(),
                moved: node.cluster.now(),
                hastened: cluster::Instant(0),
                syncs_until: cluster::Instant(0),
                windows_from: cluster::Instant(0),
                streams_from: cluster::Instant(0),
                early_from: cluster::Instant(0),
                handovers: Handovers::default(),
                gate: Gate::default(),
            }),
            upcalls: OnceLock::new(),
            kick: Notify::new(),
            room: Notify::new(),
            leasing: tokio::sync::Mutex::new(()),
            planned: Mutex::new(None),
            recaller: Recaller::default(),
        });
        disk.look_around(&node.cluster.view().borrow().config);
        node.spawn(disk.clone().drive());
        disk
    }

    /// Hands groups to the mirrors, and handles the results.
    async fn drive(self: Arc<Self>) {
        let mut groups: JoinSet<(Ticket, Step)> = JoinSet::new();
        let mut tick = tokio::time::interval(AGE_TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut has_ticked = false;
        loop {
            let pump = if std::mem::take(&mut has_ticked) { WriteBack::overtake } else { WriteBack::pump };
            let mut questions = Vec::new();
            let (submissions, writer) = {
                let mut state = self.state.lock();
                let new = if state.parked.is_none() { pump(&mut state.wb) } else { Vec::new() };
                for s in std::mem::take(&mut state.again).into_iter().chain(new) {
                    questions.extend((!s.claims.is_empty()).then(|| (s.ticket, s.mirror, s.claims.clone())));
                    state.vetting.push(s);
                }
                let ready = state.vetting.take_ready();
                state.writing += ready.len();
                (ready, Some(state.incarnation))
            };
            for (ticket, mirror, claims) in questions {
                let answer = self.node.mirrors.refused(mirror, claims);
                groups.spawn(async move { (ticket, Step::Vetted(mirror, answer.await)) });
            }
            for s in submissions {
                let write = (!s.group.writes.is_empty()).then(|| self.node.mirrors.submit_as(writer, s.mirror, s.group));
                groups.spawn(async move {
                    let Some(write) = write else { return (s.ticket, Step::Written(Ok(0))) };
                    (s.ticket, Step::Written(write.await.map(Version::counter)))
                });
            }
            tokio::select! {
                biased;
                _ = tick.tick() => {
                    self.age();
                    has_ticked = true;
                }
                Some(done) = groups.join_next(), if !groups.is_empty() => {
                    if let Ok((ticket, result)) = done {
                        self.advance(ticket, result);
                    }
                    while let Some(done) = groups.try_join_next() {
                        if let Ok((ticket, result)) = done {
                            self.advance(ticket, result);
                        }
                    }
                }
                () = self.kick.notified() => {}
            }
        }
    }

    fn age(&self) {
        let now = self.node.cluster.now();
        let o = &self.node.options;
        cluster::buffer::trim();
        let mut state = self.state.lock();
        let State { wb, hastened, .. } = &mut *state;
        wb.want_old((now - AGE_HASTENED).min(*hastened), usize::MAX, o.dirty_bytes / 4);
        state.wb.want_old(now - o.age_start, AGE_BYTES, o.dirty_bytes / 4);
        state.wb.want_old(now - o.age_max, usize::MAX, o.dirty_bytes / 4);
    }

    fn advance(self: &Arc<Self>, ticket: Ticket, step: Step) {
        let mut state = self.state.lock();
        state.writing -= usize::from(matches!(step, Step::Written(_)));
        match step {
            Step::Vetted(mirror, Ok(refused)) => {
                state.vetting.answered(mirror, ticket, &refused);
                state.wb.refuse(ticket, &refused);
                if !refused.is_empty() {
                    state.gate.young = Young::default();
                }
                return;
            }
            Step::Written(Ok(counter)) => state.wb.sent(ticket, counter),
            // The node's return decides about the group.
            Step::Written(Err(MirrorError::Fenced { counter })) => return state.wb.sent(ticket, counter),
            Step::Vetted(_, Err(MirrorError::Fenced { .. } | MirrorError::Shutdown))
            | Step::Written(Err(MirrorError::Shutdown)) => return,
            Step::Vetted(_, Err(error)) | Step::Written(Err(error)) => {
                tracing::error!(fs = %self.fs, %error, "cannot complete a write");
                state.wb.refuse_all(ticket);
            }
        }
        if state.parked.is_none() {
            // The group's flushes end even if the disks have refused some blocks, so that no revoke waits for ever.
            state.wb.born(ticket).into_iter().for_each(|born| self.node.calls.done(born));
            let settled = state.wb.acked(ticket);
            self.settle(state, settled);
        }
    }

    /// Acts on versions that are durable or lost.
    pub(super) fn settle(self: &Arc<Self>, mut state: MutexGuard<'_, State>, mut settled: Settled) {
        let mut outcome = Outcome::default();
        state.moved = self.node.cluster.now();
        let lost = Vec::from_iter(settled.lost.iter().map(|(_, object)| *object).collect::<BTreeSet<_>>());
        self.upcalls.get().filter(|_| !lost.is_empty()).inspect(|upcalls| upcalls.undone(&lost));
        self.tell_unsaved(&state, &settled.saved, false);
        state.untold += u32::from(!lost.is_empty());
        state.losses.add(std::mem::take(&mut settled.lost));
        let (freed, wakes) = state.settled(settled, &mut outcome);
        drop(state);
        // Freed blocks come first. Once a flush ends, tokens may go, and with them the knowledge that the blocks were ours.
        self.came_back(&freed);
        self.outcome(outcome);
        if !lost.is_empty() {
            self.tell_lost(&lost);
        }
        for wake in wakes {
            let _ = wake.send(());
        }
        self.room.notify_waiters();
    }

    /// Tells the file system which of these objects are now in the given state. The lock keeps these calls in order.
    pub(super) fn tell_unsaved(&self, state: &State, objects: &[ObjectId], is_unsaved: bool) {
        let Some(upcalls) = self.upcalls.get() else { return };
        for object in objects.iter().filter(|object| state.wb.is_unsaved(**object) == is_unsaved) {
            upcalls.unsaved(*object, is_unsaved);
        }
    }

    /// Handles blocks that are free again. No node may have a token on them as inodes when they are allocated again.
    pub(super) fn came_back(self: &Arc<Self>, blocks: &[(BlockNo, ObjectId)]) {
        if blocks.is_empty() {
            return;
        }
        let mut outcome = Outcome::default();
        let dropped = self.node.step(|t, now, step| {
            let mut dropped = Vec::new();
            for (b, of) in blocks {
                let object = ObjectId::Inode(b.pack());
                // A data block has no such token. If this node has one, the block is already an inode of another node.
                let token = if *of == object { t.with(now, step, |h, out| h.forget(object, out)) } else { Forgotten::Absent };
                let mut state = self.state.lock();
                state.allocator.freed(*b, token, &mut outcome);
                if matches!(token, Forgotten::Dropped | Forgotten::Released) {
                    state.cache.drop_object(object);
                    dropped.push(object);
                }
            }
            dropped
        });
        if let Some(upcalls) = self.upcalls.get() {
            for object in dropped {
                // There is no need to wait. The object no longer exists, and its successor has another generation.
                let _ = upcalls.revoked(object, None);
            }
        }
        self.outcome(outcome);
    }

    pub(super) fn outcome(self: &Arc<Self>, outcome: Outcome) {
        if outcome == Outcome::default() {
            return;
        }
        self.node.step(|t, now, step| {
            t.with(now, step, |h, out| {
                for b in outcome.unreserve {
                    h.unreserve(b, out);
                }
                for (b, question) in outcome.answers {
                    super::node::answer(h, ObjectId::Inode(b.pack()), question, out);
                }
            });
        });
    }

    /// Handles a query about an inode that is not held here. Returns false if the answer must wait. Call this under
    /// the `tokens` lock.
    pub(super) fn asked(&self, object: ObjectId, question: Question) -> bool {
        let ObjectId::Inode(packed) = object else { return true };
        self.state.lock().allocator.asked(BlockNo::unpack(packed), question)
    }

    /// Handles the grant of an inode's token whose region is leased here. Call this under the `tokens` lock.
    pub(super) fn known(&self, object: ObjectId) {
        if let ObjectId::Inode(packed) = object {
            self.state.lock().allocator.known(BlockNo::unpack(packed));
        }
    }

    /// Records that no node has a token any more on an inode that was freed. Call this under the `tokens` lock.
    pub(super) fn forgotten(&self, object: ObjectId) {
        if let ObjectId::Inode(packed) = object {
            self.state.lock().allocator.forgotten(BlockNo::unpack(packed));
        }
    }

    /// Runs `act` once the file system knows of all losses. A caller that learns of a loss, or that data is durable, then
    /// asks the file system who else must get an error.
    async fn when_told<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        loop {
            let told = {
                let mut state = self.state.lock();
                // `stop` wakes the callers that wait here. It takes this lock after the node has stopped, so it misses none.
                if state.untold == 0 || self.node.is_stopped() {
                    return act(&mut state);
                }
                let (tx, rx) = oneshot::channel();
                state.broken.push(tx);
                rx
            };
            let _ = told.await;
        }
    }

    pub(super) fn begin_flush(&self, state: &mut State, targets: &[FlushTarget]) -> Option<oneshot::Receiver<()>> {
        let flush = state.wb.flush(targets)?;
        let (tx, rx) = oneshot::channel();
        if !self.node.is_stopped() {
            state.flushes.insert(flush, tx);
        }
        self.kick.notify_one();
        Some(rx)
    }

    /// Makes the targets durable, with everything that they come after. Fails with `Shutdown` if the node has stopped.
    /// Fails with `Lost` if the targets have an unreported loss, or lose data during the wait. This counts as the loss report.
    pub(super) async fn flush(self: &Arc<Self>, targets: &[FlushTarget]) -> Result<(), DiskError> {
        if self.node.is_stopped() {
            return Err(DiskError::Shutdown);
        }
        let mut lost = false;
        let done = self.when_told(|state| {
            for t in targets {
                lost |= state.losses.report(t);
            }
            let is_small = |t: &FlushTarget| match t {
                FlushTarget::Object(o) | FlushTarget::Essentials(o) => (1..=SMALL_BYTES).contains(&state.wb.bytes_of(*o)),
                FlushTarget::Block(_) | FlushTarget::All => false,
            };
            if targets.iter().any(is_small) {
                state.syncs_until = self.node.cluster.now() + SYNC_PAUSE;
            }
            self.begin_flush(state, targets)
        });
        let done = done.await;
        let running = done.is_some().then(|| meters::cache::FLUSH.begin());
        if let Some(done) = done
            && !flushed(done).await
        {
            if self.node.is_stopped() {
                return Err(DiskError::Shutdown);
            }
            // The data was lost while this call waited. This is the one report of the loss.
            for t in targets {
                self.state.lock().losses.report(t);
            }
            lost = true;
            // The node may have kept other targets.
            if self.flush_quietly(targets).await == Err(DiskError::Shutdown) {
                return Err(DiskError::Shutdown);
            }
        }
        if running.is_some() {
            // The disks may have refused some of the data.
            self.when_told(|state| targets.iter().for_each(|t| lost |= state.losses.report(t))).await;
        }
        drop(running);
        if lost { Err(DiskError::Lost) } else { Ok(()) }
    }

    pub(super) async fn flush_quietly(&self, targets: &[FlushTarget]) -> Result<(), DiskError> {
        loop {
            if self.node.is_stopped() {
                return Err(DiskError::Shutdown);
            }
            let done = self.when_told(|state| self.begin_flush(state, targets)).await;
            let is_broken = match done {
                Some(done) => !flushed(done).await,
                None => false,
            };
            if !is_broken {
                break;
            }
        }
        let mut state = self.state.lock();
        // Blocks that were freed count as free from now on.
        state.usage_until = cluster::Instant(0);
        if targets.iter().any(|t| state.losses.has(t)) { Err(DiskError::Lost) } else { Ok(()) }
    }

    /// Reports a loss to the file system (`State::untold`), and then wakes the callers that wait for a flush. In that
    /// order no program gets the same error twice.
    fn tell_lost(&self, objects: &[ObjectId]) {
        if let Some(upcalls) = self.upcalls.get().filter(|_| !objects.is_empty()) {
            upcalls.lost(objects);
        }
        let mut state = self.state.lock();
        state.untold -= 1;
        if state.untold == 0 {
            let broken = std::mem::take(&mut state.broken);
            drop(state);
            drop(broken);
        }
    }

    pub(super) fn stop(&self) {
        let mut state = self.state.lock();
        state.flushes.clear();
        state.broken.clear();
        state.leases.clear();
        state.cache.clear();
        drop(state);
        self.room.notify_waiters();
    }
}

/// Waits for a flush. Returns false if it broke.
pub(super) async fn flushed(done: oneshot::Receiver<()>) -> bool {
    waiting_for(Cause::Writes, done).await.inspect(|()| calls::step()).is_ok()
}

/// Most operations need so few tokens that their list needs no allocation.
pub(super) type Wants = smallvec::SmallVec<[Want; 3]>;

/// Tokens in use by one operation. Dropping the set ends that use.
pub(super) struct Held {
    pub(super) node: Arc<Node>,
    pub(super) generation: u64,
    pub(super) held: Wants,
}

impl Drop for Held {
    fn drop(&mut self) {
        if !self.held.is_empty() {
            self.node.step(|t, now, step| {
                t.with(now, step, |h, out| {
                    self.held.iter().for_each(|(object, mode)| h.done(self.generation, *object, *mode, out))
                });
            });
        }
    }
}

/// The state of a disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Status {
    /// Number of bytes that are not durable yet.
    pub dirty_bytes: u64,
    /// The memory of the clean blocks, in bytes.
    pub cached_bytes: u64,
    /// Number of tokens that this node holds, over all its file systems.
    pub tokens: u64,
    /// Number of leased regions.
    pub regions: u64,
    /// Number of free blocks in them.
    pub regions_free: u64,
    /// Number of blocks that are allocated and not durable yet.
    pub allocated: u64,
}

/// The shared logical disk of one file system, seen from this node. Cheap to clone.
#[derive(Clone)]
pub struct PulsarDisk {
    pub(super) shared: Arc<DiskShared>,
    pub(super) purpose: Purpose,
}

fn sorted(wants: &[Want]) -> Wants {
    let mut wants = Wants::from_slice(wants);
    wants.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.cmp(&a.1)));
    wants.dedup_by_key(|w| w.0);
    wants
}

impl PulsarDisk {
    /// The current state of the disk.
    pub fn status(&self) -> Status {
        let tokens = self.shared.node.look(|t| t.holder.held_count()) as u64;
        let state = self.shared.state.lock();
        Status {
            dirty_bytes: state.wb.dirty_bytes() as u64,
            cached_bytes: state.cache.bytes() as u64,
            tokens,
            regions: state.allocator.regions().len() as u64,
            regions_free: state.allocator.free(),
            allocated: state.allocator.pending_count() as u64,
        }
    }

    /// How long this node has been unable to make any write durable. There is no majority, the node's return has not
    /// ended, or the remaining writes are for unreachable mirrors.
    pub fn is_stuck_for(&self) -> Duration {
        let cluster = &self.shared.node.cluster;
        let now = cluster.now();
        let absent = self.shared.node.look_state(|s| Some(now.since(s.absence.as_ref()?.since).max(LEASE_POLL)));
        let state = self.shared.state.lock();
        let waits = state.allocator.has_away() && !state.wb.is_empty();
        let alone = now.since(cluster.lease_until()).max(absent.unwrap_or_default());
        if waits { alone.max(now.since(state.moved)) } else { alone }
    }

    /// Objects with changes that are not durable yet, and not expendable.
    pub fn dirty_objects(&self) -> Vec<ObjectId> {
        self.shared.state.lock().wb.dirty_objects()
    }

    /// Panics if an invariant of the disk's cores is broken.
    pub fn check_invariants(&self) {
        let state = self.shared.state.lock();
        state.wb.check_invariants();
        state.allocator.check_invariants();
    }

    /// Whether this handle may use the tokens and blocks that the node has in memory.
    fn trusts_memory(&self) -> bool {
        if self.purpose == Purpose::LastKnown { !self.shared.node.is_stopped() } else { self.shared.node.serving() }
    }

    fn try_tokens(&self, wants: &[Want]) -> Option<TokenSet> {
        if !self.trusts_memory() || self.gives_way(wants) {
            return None;
        }
        let generation = self.shared.node.look_state(|s| {
            (s.absence.is_none() && s.tokens.holder.try_acquire(wants)).then(|| self.begin_use(&mut s.tokens, wants))
        })?;
        Some(TokenSet::new(Held { node: self.shared.node.clone(), generation, held: Wants::from_slice(wants) }))
    }

    /// Waits for sorted tokens of one generation. Returns `None` if this handle may not use them by then.
    async fn wait_tokens(&self, wants: &[Want], generation: u64) -> Option<TokenSet> {
        let node = &self.shared.node;
        if wants.len() > 1 {
            node.step(|t, now, step| t.with(now, step, |h, out| h.ask_together(wants, out)));
        }
        let mut tokens = Held { node: node.clone(), generation, held: Wants::new() };
        for &(object, mode) in wants {
            node.wait_token(object, mode, generation).await?;
            tokens.held.push((object, mode));
        }
        // The death of the last holder may have ended the wait.
        (node.serving() && !self.gives_way(wants)).then(|| {
            node.look(|t| self.begin_use(t, wants));
            TokenSet::new(tokens)
        })
    }

    /// Notes the uses of an operation that has got its tokens. Returns the generation of the tokens.
    fn begin_use(&self, tokens: &mut Tokens, wants: &[Want]) -> u64 {
        let has_free_reads = self.shared.node.options.planted == Some(Planted::FreeReads);
        let is_look_up = |mode| self.purpose == Purpose::LookUp || has_free_reads && mode == Mode::Shared;
        for (object, _) in wants.iter().filter(|(object, mode)| tokens.holder.begins_use(*object, is_look_up(*mode))) {
            self.shared.node.uses.lock().note(*object);
        }
        tokens.holder.generation()
    }

    /// Whether this handle must leave these objects alone, for the sake of an absent node.
    fn gives_way(&self, wants: &[Want]) -> bool {
        self.purpose == Purpose::Upkeep
            && wants.iter().any(|(object, _)| matches!(object, ObjectId::Inode(_)))
            && self.shared.node.courtesy(Courtesy::is_due)
    }
}

impl Disk for PulsarDisk {
    fn for_purpose(&self, purpose: Purpose) -> Option<Arc<dyn Disk>> {
        Some(Arc::new(PulsarDisk { purpose, ..self.clone() }))
    }

    fn acquire<'a>(&'a self, wants: &'a [Want]) -> BoxFuture<'a, Result<TokenSet, DiskError>> {
        Box::pin(async move {
            let wants = sorted(wants);
            if let Some(tokens) = self.try_tokens(&wants) {
                return Ok(tokens);
            }
            let node = &self.shared.node;
            loop {
                let generation = node.wait_returned().await?;
                if self.gives_way(&wants) {
                    tokio::time::sleep(AGE_TICK).await;
                    continue;
                }
                if let Some(tokens) = self.wait_tokens(&wants, generation).await {
                    return Ok(tokens);
                }
            }
        })
    }

    fn acquire_more<'a>(&'a self, wants: &'a [Want], failures: u32) -> BoxFuture<'a, Option<TokenSet>> {
        Box::pin(async move {
            let wants = sorted(wants);
            // If the caller's tokens are lost, the node's return waits for the caller.
            let is_current = |s: &TokenState| s.absence.is_none() && s.tokens.serving() && !s.tokens.holder.zombies();
            let generation = self.shared.node.look_state(|s| is_current(s).then(|| s.tokens.holder.generation()));
            let generation = generation.filter(|_| !self.gives_way(&wants))?;
            let patience = self.shared.node.options.patience * (1 << failures.min(DOUBLINGS_MAX));
            tokio::time::timeout(patience, self.wait_tokens(&wants, generation)).await.ok()?
        })
    }

    fn is_wanted(&self, object: ObjectId) -> bool {
        self.shared.node.look(|t| t.holder.is_wanted(object))
    }

    fn try_acquire(&self, wants: &[Want]) -> Option<TokenSet> {
        self.try_tokens(&sorted(wants))
    }

    fn ask_ahead(&self, wants: &[Want]) {
        self.shared.node.step(|t, now, step| t.with(now, step, |h, out| h.ask_ahead(wants, out)));
    }

    fn contention(&self) -> u64 {
        self.shared.node.look(|t| t.holder.contention())
    }

    fn adopt(&self, object: ObjectId) -> TokenSet {
        let mut outcome = Outcome::default();
        let (generation, adopted) = self.shared.node.step(|t, now, step| {
            let adopted = match object {
                ObjectId::Inode(packed) => {
                    let mut state = self.shared.state.lock();
                    let block = BlockNo::unpack(packed);
                    // The block is no longer ours if the node was cut off since. Then the commit will fail.
                    let ours = state.allocator.is_pending(block);
                    if ours {
                        state.losses.renewed(block);
                        state.allocator.adopted(block, &mut outcome);
                    }
                    ours
                }
                _ => true,
            };
            if adopted {
                t.with(now, step, |h, out| h.adopt(object, out));
            }
            (t.holder.generation(), adopted)
        });
        self.shared.outcome(outcome);
        let held = if adopted { Wants::from_slice(&[(object, Mode::Exclusive)]) } else { Wants::new() };
        TokenSet::new(Held { node: self.shared.node.clone(), generation, held })
    }

    fn read(&self, object: ObjectId, block: BlockNo) -> BoxFuture<'_, Result<Block, DiskError>> {
        Box::pin(async move {
            if let Some(data) = self.try_read(object, block) {
                return Ok(data);
            }
            self.shared.read_many(object, &[block]).await?.pop().ok_or(DiskError::NoSuchBlock(block))
        })
    }

    fn try_read(&self, object: ObjectId, block: BlockNo) -> Option<Block> {
        self.trusts_memory().then(|| self.shared.state.lock().local(object, block)).flatten()
    }

    fn read_many<'a>(&'a self, object: ObjectId, blocks: &'a [BlockNo]) -> BoxFuture<'a, Result<Vec<Block>, DiskError>> {
        Box::pin(self.shared.read_many(object, blocks))
    }

    fn read_ahead(&self, blocks: &[(ObjectId, BlockNo)]) {
        self.shared.read_ahead(blocks);
    }

    fn alloc(&self, use_: Use, near: Option<BlockNo>, count: u32) -> BoxFuture<'_, Result<Extent, DiskError>> {
        let goal = if self.purpose == Purpose::Repair { Goal::Repair } else { Goal::Blocks };
        Box::pin(self.shared.alloc(goal, use_, near, count))
    }

    fn alloc_for_removal(&self, use_: Use, near: Option<BlockNo>, count: u32) -> BoxFuture<'_, Result<Extent, DiskError>> {
        let goal = if self.purpose == Purpose::Repair { Goal::Repair } else { Goal::Removal };
        Box::pin(self.shared.search(goal, Wanted::Blocks { use_, near, count }))
    }

    fn try_alloc(&self, use_: Use, near: Option<BlockNo>, count: u32) -> Option<Extent> {
        self.shared.lacks_peers(use_, near, count).is_none().then(|| self.shared.try_alloc(use_, near, count))?
    }

    fn alloc_beside(&self, use_: Use, inode: BlockNo, near: BlockNo, count: u32) -> Option<Extent> {
        self.shared.alloc_beside(use_, inode, near, count)
    }

    fn alloc_in_window(&self, place: InWindow, count: u32) -> BoxFuture<'_, Option<Extent>> {
        Box::pin(self.shared.alloc_in_window(place, count))
    }

    fn unalloc(&self, extent: Extent) {
        let mut outcome = Outcome::default();
        self.shared.state.lock().allocator.unalloc(extent, &mut outcome);
        self.shared.outcome(outcome);
    }

    fn send_early(&self, near: BlockNo, tag: Tag, data: bytes::Bytes) -> BoxFuture<'_, Option<Box<dyn EarlyData>>> {
        Box::pin(self.send(near, tag, data))
    }

    fn bar_early(&self) -> BoxFuture<'_, Result<Box<dyn EarlyBar>, DiskError>> {
        Box::pin(self.bar())
    }

    fn admit(&self) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(self.shared.admit(None))
    }

    fn admit_to(&self, object: ObjectId) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(self.shared.admit(Some(object)))
    }

    fn commit_for(&self, operation: Operation, call: Option<&dyn Any>) -> Result<(), DiskError> {
        self.shared.commit(operation, call)
    }

    fn hasten(&self) {
        self.shared.state.lock().hastened = self.shared.node.cluster.now();
    }

    fn flush<'a>(&'a self, targets: &'a [FlushTarget]) -> BoxFuture<'a, Result<(), DiskError>> {
        Box::pin(self.shared.flush(targets))
    }

    fn flush_quietly<'a>(&'a self, targets: &'a [FlushTarget]) -> BoxFuture<'a, Result<(), DiskError>> {
        Box::pin(self.shared.flush_quietly(targets))
    }

    fn flush_under_tokens<'a>(&'a self, targets: &'a [FlushTarget]) -> BoxFuture<'a, Result<(), DiskError>> {
        Box::pin(self.shared.flush_under_tokens(targets))
    }

    fn saved_until(&self, object: ObjectId) -> CommitMark {
        let wb = &self.shared.state.lock().wb;
        CommitMark(wb.oldest(object).map_or(wb.last_id().0, |oldest| oldest.0 - 1))
    }

    fn last_commit(&self) -> CommitMark {
        CommitMark(self.shared.state.lock().wb.last_id().0)
    }

    fn has_loss(&self, object: ObjectId) -> bool {
        self.shared.state.lock().losses.has(&FlushTarget::Object(object))
    }

    fn loss_count(&self) -> u64 {
        self.shared.state.lock().losses.count()
    }

    fn has_lost_since(&self, object: ObjectId, count: u64) -> bool {
        self.shared.state.lock().losses.has_since(object, count)
    }

    fn restore_loss(&self, object: ObjectId) {
        self.shared.state.lock().losses.restore_inode(object);
    }

    fn inherit_losses(&self, objects: &[ObjectId]) {
        let mut state = self.shared.state.lock();
        state.losses.add_inodes(objects);
        state.untold += 1;
        drop(state);
        self.shared.tell_lost(objects);
    }

    fn set_open(&self, object: ObjectId, open: bool) {
        self.shared.node.step(|t, now, step| t.with(now, step, |h, out| h.set_open(object, open, out)));
    }

    fn open_elsewhere(&self, object: ObjectId) -> Option<bool> {
        self.shared.node.look(|t| t.holder.open_elsewhere(object))
    }

    fn usage(&self) -> BoxFuture<'_, Result<Usage, DiskError>> {
        Box::pin(self.shared.usage())
    }

    fn recall_frees(&self) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(self.shared.recall_frees())
    }

    fn has_room(&self, blocks: u64) -> BoxFuture<'_, Result<bool, DiskError>> {
        Box::pin(self.shared.has_room(blocks))
    }

    fn tags(&self, first: BlockNo, count: u32) -> BoxFuture<'_, Result<Vec<Tag>, DiskError>> {
        Box::pin(async move {
            match self.shared.node.mirrors.tags(first, count).await {
                Ok(tags) => Ok(tags.into_iter().map(|(tag, _)| tag).collect()),
                Err(_) if self.shared.is_released(first.mirror) => Ok(vec![Tag::default(); count as usize]),
                Err(error) => Err(super::fetch::disk_error(error)),
            }
        })
    }

    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        self.shared.node.mirrors.skip_empty(first)
    }

    fn stored<'a>(&'a self, blocks: &'a [BlockNo]) -> BoxFuture<'a, Result<Vec<BlockRead>, DiskError>> {
        Box::pin(async move { self.shared.node.mirrors.read(blocks.to_vec()).await.map_err(super::fetch::disk_error) })
    }

    fn dated_tags(&self, blocks: Extent) -> BoxFuture<'_, Result<Vec<(Tag, u64)>, DiskError>> {
        Box::pin(async move {
            let tags = self.shared.node.mirrors.tags(blocks.start, blocks.len).await.map_err(super::fetch::disk_error)?;
            Ok(tags.into_iter().map(|(tag, version)| (tag, version.counter())).collect())
        })
    }

    fn newer(&self, first: BlockNo, counter: u64) -> BoxFuture<'_, Result<Newer, DiskError>> {
        Box::pin(async move {
            match self.shared.node.mirrors.newer(first, counter).await {
                Err(_) if self.shared.is_released(first.mirror) => Ok(Newer { blocks: Vec::new(), next: u32::MAX }),
                newer => newer.map_err(super::fetch::disk_error),
            }
        })
    }

    fn snapshots(&self) -> Arc<Snapshots> {
        self.shared.state.lock().gate.snapshots.clone()
    }

    fn until_cut(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.shared.until_cut().await })
    }

    fn maybe_old(&self, blocks: Extent) -> Vec<Extent> {
        self.shared.maybe_old(blocks)
    }

    fn life(&self) -> Life {
        self.shared.state.lock().gate.life
    }

    fn compare(&self, blocks: Extent) -> BoxFuture<'_, Result<bool, DiskError>> {
        Box::pin(async move {
            let agree = self.shared.node.mirrors.compare(blocks.start, blocks.len).await.map_err(super::fetch::disk_error)?;
            // All copies of a released mirror agreed that it was empty.
            Ok(agree || self.shared.is_released(blocks.start.mirror))
        })
    }

    fn let_go(&self, object: ObjectId) {
        self.shared.let_go(object);
    }

    fn distrust(&self, object: ObjectId) {
        self.shared.node.look(|t| t.holder.outdate_all_blocks(object));
        self.shared.state.lock().cache.drop_object(object);
    }

    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.shared.mirrors()
    }

    fn calls(&self) -> Option<(&Arc<Calls>, FsId)> {
        Some((&self.shared.node.calls, self.shared.fs))
    }

    fn set_upcalls(&self, upcalls: Arc<dyn Upcalls>) {
        if self.shared.upcalls.set(upcalls).is_err() {
            tracing::warn!(fs = %self.shared.fs, "the upcalls were set twice; the first ones stay");
        }
    }
}

impl State {
    /// Applies the effects of settled versions. Returns the blocks that have come back, and the wakers for the callers of
    /// flushes that are complete.
    fn settled(&mut self, settled: Settled, outcome: &mut Outcome) -> (Vec<(BlockNo, ObjectId)>, Vec<oneshot::Sender<()>>) {
        for block in settled.durable {
            self.allocator.durable(block, outcome);
        }
        settled.kept.into_iter().for_each(|block| self.allocator.stays(block));
        for (block, object, tag, data) in settled.clean.into_iter().filter(|(_, _, tag, _)| tag.kind != Kind::Kept) {
            self.cache.insert_written(object, block, tag, &data);
        }
        (settled.freed, settled.flushed.iter().filter_map(|flush| self.flushes.remove(flush)).collect())
    }

    /// A block's newest contents, dirty or clean.
    pub(super) fn local(&mut self, object: ObjectId, block: BlockNo) -> Option<Block> {
        match self.wb.newest_for(object, block) {
            Some(Content::Data(data)) => Some(data),
            Some(Content::Zeros | Content::Free) => Some(ZEROS),
            None => self.cache.get(object, block),
        }
    }
}
