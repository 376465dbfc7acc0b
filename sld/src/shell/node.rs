//! `Sld`: one node's part in the shared logical disk, with the token protocol of all its file
//! systems.
//!
//! Lock order: `tokens`, then `disks`, then a disk's `state`. No lock is held over an await.
//! Regions are handled under `tokens`, so that replies to a master always agree with the allocator.

use super::disk::{DiskShared, PulsarDisk};
use super::handover::Revoked;
use super::meters;
use super::parking::Kept;
use crate::absence::{Courtesy, LastUses, Used, UsedAfter};
use crate::api::{DiskError, Mode, ObjectId, Purpose};
use crate::blocks::allocator::Question;
use crate::calls::{Calls, Cause, waiting_for};
use crate::planted::Planted;
use crate::tokens::holder::{Event, Holder, Out, SliceTimes, WaiterId};
use crate::tokens::message::{Envelope, fs_of};
use crate::tokens::{TokenEffects, Tokens};
use cluster::{
    BoxFuture, Channel, Cluster, Config, Epoch, FsId, Layer, Message, NodeId, Peer, Receiver,
    Transport, VecMap, View,
};
use mirror::Mirrors;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// Interval at which acknowledgements and late messages are sent.
const TICK: Duration = Duration::from_millis(50);
/// Interval at which the pool of buffers shrinks.
const TRIM_EVERY: Duration = Duration::from_millis(250);
/// Pause before a lease that has expired is checked again.
pub(super) const LEASE_POLL: Duration = Duration::from_millis(10);
/// The maximum number of objects whose last use a node remembers.
const USES_MAX: usize = 262_144;
/// The maximum number of regions whose last lease a node remembers.
const LEASES_MAX: usize = 4096;
/// Maximum time that a shutdown takes to release the tokens.
const GOODBYE: Duration = Duration::from_secs(5);

/// Limits and times. Sizes in bytes apply to each file system.
#[derive(Clone, Debug)]
pub struct Options {
    /// Maximum memory of the clean blocks and their bookkeeping, in bytes, until
    /// [`Sld::limit_caches`] changes it.
    pub cache_bytes: usize,
    /// `Disk::throttle` waits while there are more bytes than this in dirty blocks. A
    /// shrinking cache lowers this limit.
    pub dirty_bytes: usize,
    /// Maximum number of unused tokens to keep, over all file systems.
    pub tokens: usize,
    /// Age at which dirty blocks begin to be written.
    pub age_start: Duration,
    /// Age at which all dirty blocks are written.
    pub age_max: Duration,
    /// Maximum number of blocks that read-ahead fetches at a time.
    pub read_ahead_blocks: usize,
    /// How long this node keeps a token that other nodes want.
    pub time_slices: SliceTimes,
    /// How long an operation first waits for tokens out of their order. Only a deadlock or a slow
    /// node takes longer.
    pub patience: Duration,
    /// Whether a disk that confirms writes quickly counts as an SSD, although its kernel says that
    /// it rotates. That suits virtual machines, where most disks make that claim. Elsewhere such a
    /// disk is more likely an HDD behind the write cache of a RAID controller.
    pub doubts_rotation: bool,
    /// Whether the nodes of trees may store their bounds. Only an offline repair turns this off, if
    /// a release that knows no bounds may start the cluster again.
    pub stores_bounds: bool,
    #[doc(hidden)]
    pub planted: Planted,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            cache_bytes: 256 << 20,
            dirty_bytes: 64 << 20,
            tokens: 200_000,
            age_start: Duration::from_secs(1),
            age_max: Duration::from_millis(4500),
            read_ahead_blocks: 16_384,
            time_slices: SliceTimes::default(),
            patience: Duration::from_millis(100),
            stores_bounds: true,
            doubts_rotation: false,
            planted: Planted::default(),
        }
    }
}

pub(super) struct TokenState {
    pub(super) tokens: Tokens,
    waiters: BTreeMap<WaiterId, oneshot::Sender<()>>,
    /// The owners of the pins, by the holder's generation and the object.
    pub(super) pins: BTreeMap<(u64, ObjectId), oneshot::Sender<()>>,
    /// The configuration of the last view, once this daemon has been a member.
    config: Option<Arc<Config>>,
    /// The epoch of the last view. A new disk follows the reverts from there on.
    epoch: Epoch,
    /// Whether a task sorts the changes out when the node returns. Otherwise a departure drops
    /// them.
    pub(super) has_return: bool,
    /// Set from the node's departure until the end of its return. No operation gets a token
    /// meanwhile.
    pub(super) absence: Option<Absence>,
    courtesy: Courtesy,
}

/// The beginning of this node's absence. A second departure before the end of the return does not
/// change it.
#[derive(Clone)]
pub(super) struct Absence {
    /// The last configuration in which the node has held its tokens.
    pub(super) config: Arc<Config>,
    /// When the node has learnt of its death.
    pub(super) since: cluster::Instant,
}

impl TokenState {
    fn view(&mut self, now: cluster::Instant, view: &View, step: &mut TokenEffects) {
        if let Some(before) = &self.config {
            self.courtesy
                .follow(now, before, view, &|node| self.tokens.regions_of(node));
        }
        self.tokens.view(now, view, step);
        if step.reset
            && self.has_return
            && let Some(config) = self.config.clone()
        {
            self.absence.get_or_insert(Absence { config, since: now });
        }

        if view.member || self.config.is_some() {
            self.config = Some(view.config.clone());
        }
    }
}

/// State that all parts of this node share.
pub(super) struct Node {
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) mirrors: Arc<dyn Mirrors>,
    pub(super) options: Options,
    /// The current limit of each disk's cache, in bytes.
    pub(super) cache_limit: AtomicUsize,
    pub(super) calls: Arc<Calls>,
    transport: Arc<dyn Transport>,
    handle: Handle,
    tokens: Mutex<TokenState>,
    pub(super) disks: Mutex<VecMap<FsId, Arc<DiskShared>>>,
    /// The objects that operations have used, and the regions in which they have allocated. No
    /// other lock is taken under this one.
    pub(super) uses: Mutex<LastUses<ObjectId>>,
    /// The regions whose leases have begun, or were renewed. No other lock is taken under this one.
    pub(super) leases: Mutex<LastUses<ObjectId>>,
    tasks: Mutex<Option<JoinSet<()>>>,
    stopped: AtomicBool,
}

/// The rest of a step, which runs outside of the lock.
enum Action {
    Revoke(Vec<Revoked>),
    Fetch(Vec<(ObjectId, cluster::BlockNo)>),
    Load { region: ObjectId, load: u64 },
    Denied { region: ObjectId },
}

/// The work that a step leaves for the time after the lock, because it makes upcalls or steps the
/// tokens again.
#[derive(Default)]
struct Deferred {
    /// The disks that the step has parked, each with the new generation of the tokens.
    parked: Vec<(Arc<DiskShared>, u64)>,
    actions: Vec<(Arc<DiskShared>, Action)>,
}

impl Deferred {
    /// Adds a revoke. Consecutive ones of a disk form one action, so that their answers share
    /// envelopes.
    fn revoke(&mut self, disk: Arc<DiskShared>, token: Revoked) {
        match self.actions.last_mut() {
            Some((last, Action::Revoke(tokens))) if Arc::ptr_eq(last, &disk) => tokens.push(token),
            _ => self.actions.push((disk, Action::Revoke(vec![token]))),
        }
    }

    /// Handles an event that concerns only a disk, and defers the part that must not run under the
    /// lock.
    fn tell_disk(&mut self, disk: Arc<DiskShared>, event: Event) {
        match event {
            Event::Granted { object, missed } => {
                let outdated = disk.granted(object, missed);
                if !outdated.is_empty() {
                    self.actions.push((disk, Action::Fetch(outdated)));
                }
            }
            Event::Disclaimed { object } => disk.state.lock().cache.drop_asleep(object),
            Event::Carried { object, blocks } => disk.carried(object, &blocks),
            Event::Known { object } => disk.known(object),
            Event::Forgotten { object } => disk.forgotten(object),
            Event::Leased { region, busy } => {
                let load = disk.lease_begins(region, &busy);
                self.actions.push((disk, Action::Load { region, load }));
            }
            Event::Denied { region } => self.actions.push((disk, Action::Denied { region })),
            // `Node::handle` takes these, because they need an answer even without a disk.
            Event::Admitted(_)
            | Event::TimeSlice { .. }
            | Event::PinInTheWay { .. }
            | Event::Revoke { .. }
            | Event::Unknown { .. }
            | Event::Asking { .. } => {}
        }
    }
}

/// Answers a question about an inode whose block is decided.
pub(super) fn answer(holder: &mut Holder, object: ObjectId, question: Question, out: &mut Out) {
    match question {
        Question::Revoke { seq, keep } => holder.answer(object, seq, keep, out),
        Question::Local => holder.consent(object, out),
    }
}

impl Node {
    /// Steps the tokens, and executes their outputs.
    pub(super) fn step<R>(
        self: &Arc<Self>,
        f: impl FnOnce(&mut Tokens, cluster::Instant, &mut TokenEffects) -> R,
    ) -> R {
        self.step_state(|s, now, step| f(&mut s.tokens, now, step))
    }

    pub(super) fn step_state<R>(
        self: &Arc<Self>,
        f: impl FnOnce(&mut TokenState, cluster::Instant, &mut TokenEffects) -> R,
    ) -> R {
        let now = self.cluster.now();
        let mut deferred = Deferred::default();
        let (result, finished, has_return) = {
            let mut state = self.tokens.lock();
            let mut step = TokenEffects::default();
            let result = f(&mut state, now, &mut step);
            self.settle(&mut state, now, &mut step, &mut deferred);

            // Envelopes are sent under the lock, because their order matters. Sending never blocks.
            for (to, mut envelope) in step.envelopes {
                envelope.clock = self.mirrors.clock();
                let head =
                    postcard::to_vec(&envelope).expect("postcard can encode a token message");
                self.transport.send(to, Channel::Token, Message::new(head));
            }
            (result, step.finished, state.has_return)
        };

        for (disk, generation) in deferred.parked {
            disk.tell_reset();
            if !has_return {
                disk.unpark(generation, &Kept::default());
            }
        }

        for (disk, action) in deferred.actions {
            match action {
                Action::Revoke(tokens) => disk.revoke(tokens),
                Action::Fetch(blocks) => disk.read_ahead(&blocks),
                Action::Load { region, load } => disk.load(region, load),
                Action::Denied { region } => disk.leased(region, super::lease::Leased::No),
            }
        }

        if let Some(epoch) = finished {
            self.cluster.finish(epoch, Layer::Sld);
        }
        result
    }

    /// Performs the part of a step that must happen under the lock.
    fn settle(
        self: &Arc<Self>,
        state: &mut TokenState,
        now: cluster::Instant,
        step: &mut TokenEffects,
        deferred: &mut Deferred,
    ) {
        if step.reset {
            state.waiters.clear();
            let generation = state.tokens.holder.generation();
            for disk in self.disks.lock().values() {
                disk.park(generation);
                deferred.parked.push((disk.clone(), generation));
            }
        }

        // An answer to the holder can cause further events.
        while !step.events.is_empty() {
            // The answers go to the holder together, so that their messages share envelopes.
            let mut answers = Vec::new();
            for event in std::mem::take(&mut step.events) {
                if let Some(decided) = self.handle(event, state, now, step, deferred) {
                    answers.push(decided);
                }
            }

            if !answers.is_empty() {
                state.tokens.with(now, step, |holder, out| {
                    for (object, question) in answers {
                        answer(holder, object, question, out);
                    }
                });
            }
        }
    }

    /// Handles an event of the holder. If that is a question which can be answered now, returns it.
    fn handle(
        self: &Arc<Self>,
        event: Event,
        state: &mut TokenState,
        now: cluster::Instant,
        step: &mut TokenEffects,
        deferred: &mut Deferred,
    ) -> Option<(ObjectId, Question)> {
        match event {
            Event::Unknown { object, seq, keep } => {
                return self.ask_disk(object, Question::Revoke { seq, keep });
            }
            Event::Asking { object } => return self.ask_disk(object, Question::Local),
            Event::Admitted(waiter) => {
                if let Some(wake) = state.waiters.remove(&waiter) {
                    let _ = wake.send(());
                }
            }
            Event::PinInTheWay { object } => {
                let generation = state.tokens.holder.generation();
                if let Some(owner) = state.pins.remove(&(generation, object)) {
                    let _ = owner.send(());
                }
            }
            Event::TimeSlice { object, until } => {
                self.spawn(self.clone().check_time_slice(object, until));
            }
            Event::Revoke {
                object,
                keep,
                generation,
            } => match self.disk_of(object) {
                Some(disk) => deferred.revoke(
                    disk,
                    Revoked {
                        object,
                        keep,
                        generation,
                    },
                ),
                // Without an open disk, the node has nothing to flush.
                None => state.tokens.with(now, step, |holder, out| {
                    holder.flushed(generation, object, Vec::new(), out);
                }),
            },
            Event::Known { object }
            | Event::Granted { object, .. }
            | Event::Disclaimed { object }
            | Event::Carried { object, .. }
            | Event::Forgotten { object }
            | Event::Leased { region: object, .. }
            | Event::Denied { region: object } => {
                if let Some(disk) = self.disk_of(object) {
                    deferred.tell_disk(disk, event);
                }
            }
        }
        None
    }

    /// Passes a question about an inode to its disk. Returns it unless the disk will answer later.
    fn ask_disk(&self, object: ObjectId, question: Question) -> Option<(ObjectId, Question)> {
        match self.disk_of(object) {
            Some(disk) if !disk.asked(object, question) => None,
            _ => Some((object, question)),
        }
    }

    /// The open disk that an object belongs to.
    fn disk_of(&self, object: ObjectId) -> Option<Arc<DiskShared>> {
        let config = self.cluster.view().borrow().config.clone();
        let disks = self.disks.lock();
        match fs_of(&config, object) {
            Some(fs) => disks.get(&fs).cloned(),
            // A freed inode of a released mirror can still own blocks elsewhere. Its token must
            // cover their frees.
            None => disks
                .values()
                .find(|disk| {
                    config.filesystems.contains_key(&disk.fs) && disk.has_blocks_of(object)
                })
                .cloned(),
        }
    }

    async fn check_time_slice(self: Arc<Self>, object: ObjectId, until: cluster::Instant) {
        self.cluster.sleep(until.since(self.cluster.now())).await;
        self.step(|t, now, step| {
            t.with(now, step, |h, out| h.check_time_slice(object, until, out))
        });
    }

    /// Gives access to the tokens.
    pub(super) fn look<R>(&self, f: impl FnOnce(&mut Tokens) -> R) -> R {
        f(&mut self.tokens.lock().tokens)
    }

    /// Like `look`, with what the node knows of absences.
    pub(super) fn look_state<R>(&self, f: impl FnOnce(&mut TokenState) -> R) -> R {
        f(&mut self.tokens.lock())
    }

    /// Gives access to the other nodes that may return with unwritten changes. Never call this
    /// under a disk's lock.
    pub(super) fn courtesy<R>(&self, f: impl FnOnce(&Courtesy) -> R) -> R {
        let now = self.cluster.now();
        f(self
            .tokens
            .lock()
            .courtesy
            .tidy(now, &|life| self.cluster.has_exited(life)))
    }

    /// Dates the further uses and leases with this epoch.
    fn begin_epoch_of_uses(&self, epoch: cluster::Epoch) {
        let first = crate::absence::first_known(epoch, self.cluster.predecessor());
        for last_uses in [&self.uses, &self.leases] {
            let mut last_uses = last_uses.lock();
            last_uses.begin_epoch(first);
            last_uses.begin_epoch(epoch);
        }
    }

    /// All open disks.
    pub(super) fn disks(&self) -> Vec<Arc<DiskShared>> {
        self.disks.lock().values().cloned().collect()
    }

    /// Whether a node is an object's token master. Never call this under a disk's lock.
    pub(super) fn is_master(&self, node: NodeId, object: ObjectId) -> bool {
        self.tokens.lock().tokens.master_of(object) == Some(node)
    }

    /// Waits for a token. Returns `None` if all tokens were lost in the meantime.
    pub(super) async fn wait_token(
        self: &Arc<Self>,
        object: ObjectId,
        mode: Mode,
        generation: u64,
    ) -> Option<()> {
        /// Undoes a wait that its caller has cancelled: it leaves the queue, or ends the use of a
        /// token that has come meanwhile.
        struct Waiting<'a> {
            node: &'a Arc<Node>,
            object: ObjectId,
            mode: Mode,
            generation: u64,
            waiter: WaiterId,
            admitted: oneshot::Receiver<()>,
            over: bool,
        }

        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                if self.over {
                    return;
                }
                self.node.step_state(|s, now, step| {
                    if s.waiters.remove(&self.waiter).is_some() {
                        s.tokens
                            .with(now, step, |h, out| h.cancel(self.object, self.waiter, out));
                    } else if self.admitted.try_recv().is_ok() {
                        s.tokens.with(now, step, |h, out| {
                            h.done(self.generation, self.object, self.mode, out)
                        });
                    }
                });
            }
        }

        let _running = meters::WAIT.begin();
        let (tx, admitted) = oneshot::channel();
        let waiter = self.step_state(|s, now, step| {
            if s.tokens.holder.generation() != generation {
                return None;
            }
            let waiter = s.tokens.with(now, step, |h, out| h.wait(object, mode, out));
            s.waiters.insert(waiter, tx);
            Some(waiter)
        })?;
        let mut waiting = Waiting {
            node: self,
            object,
            mode,
            generation,
            waiter,
            admitted,
            over: false,
        };

        let admitted = waiting_for(Cause::Token(object), &mut waiting.admitted)
            .await
            .is_ok();
        waiting.over = true;
        admitted.then_some(())
    }

    /// Runs a task until the node stops.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = self.tasks.lock().as_mut() {
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(task, &self.handle);
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    /// The error that an aborted wait returns.
    pub(super) fn broken(&self) -> DiskError {
        if self.is_stopped() {
            DiskError::Shutdown
        } else {
            DiskError::Lost
        }
    }

    /// Whether tokens that are held may be used now.
    pub(super) fn serving(&self) -> bool {
        self.cluster.lease_valid() && !self.is_stopped()
    }

    /// Waits until tokens that are granted from now on may be used. Returns their generation.
    pub(super) async fn wait_serving(&self) -> Result<u64, DiskError> {
        self.wait_for(|_| true).await
    }

    /// Like `wait_serving`, and waits for the end of the node's return too. That return waits for
    /// the users of the old tokens, so these must not call this.
    pub(super) async fn wait_returned(&self) -> Result<u64, DiskError> {
        self.wait_for(|state| state.absence.is_none()).await
    }

    async fn wait_for(&self, is_due: fn(&TokenState) -> bool) -> Result<u64, DiskError> {
        loop {
            if self.is_stopped() {
                return Err(DiskError::Shutdown);
            }

            let serving = || {
                self.look_state(|s| {
                    (s.tokens.serving() && is_due(s)).then(|| s.tokens.holder.generation())
                })
            };
            if self.cluster.lease_valid()
                && let Some(generation) = serving()
            {
                return Ok(generation);
            }
            waiting_for(Cause::Cluster, pin!(tokio::time::sleep(LEASE_POLL))).await;
        }
    }

    fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        let tasks = self.tasks.lock().take();
        drop(tasks); // aborts them
        let disks = std::mem::take(&mut *self.disks.lock());
        for disk in disks.values() {
            disk.stop();
        }
        self.tokens.lock().waiters.clear();
    }

    async fn run(self: Arc<Self>) {
        let mut view = self.cluster.view();
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut trimmed = tokio::time::Instant::now();
        let mut changed = true;
        let mut before = view.borrow().config.clone();
        loop {
            if changed {
                let v = view.borrow_and_update().clone();
                let has_died = |node| v.config.has_ended(before.life_of(node));
                let has_death = before.up().into_iter().any(has_died);
                before = v.config.clone();

                // This precedes the recovery of the tokens, which frees those of a dead node.
                let disks = self.look_state(|state| {
                    state.epoch = v.epoch();
                    self.disks()
                });
                for disk in &disks {
                    disk.follow_reverts(&v.config);
                    disk.look_around(&v.config);
                    if has_death && let Some(upcalls) = disk.upcalls.get() {
                        upcalls.node_died();
                    }
                }
                self.step_state(|s, now, step| {
                    if v.member {
                        self.begin_epoch_of_uses(v.epoch());
                    }
                    s.view(now, &v, step);
                    for disk in &disks {
                        disk.confirm_lineage(&v);
                    }
                });
            }
            tokio::select! {
                biased;
                r = view.changed() => {
                    if r.is_err() {
                        return;
                    }
                    changed = true;
                }
                ticked = tick.tick() => {
                    changed = false;
                    self.step(|t, now, step| t.tick(now, step));
                    if ticked >= trimmed + TRIM_EVERY {
                        trimmed = ticked;
                        cluster::buffer::trim();
                    }
                }
            }
        }
    }
}

struct Inbox(Weak<Node>);

impl Receiver for Inbox {
    fn receive(&self, from: Peer, message: Message) {
        let Some(node) = self.0.upgrade().filter(|n| !n.is_stopped()) else {
            return;
        };
        let envelope: Envelope = match postcard::from_bytes(&message.head) {
            Ok(e) => e,
            Err(error) => {
                tracing::warn!(
                    node = %from.node,
                    %error,
                    "ignored a token message that cannot be decoded"
                );
                return;
            }
        };
        node.mirrors.advance_clock(envelope.clock);
        node.step(|t, now, step| t.receive(now, from.node, envelope, step));
    }

    fn session_ended(&self, node: NodeId) {
        if let Some(me) = self.0.upgrade() {
            me.tokens.lock().tokens.session_ended(node);
        }
    }
}

/// One node's part in the shared logical disk: token master, receiver of messages, and the disks of
/// its file systems. Dropping it stops everything.
pub struct Sld {
    pub(super) node: Arc<Node>,
}

impl Sld {
    /// Starts on the current tokio runtime. In every epoch it recovers after the mirrors have, and
    /// then reports `Layer::Sld`.
    #[must_use]
    pub fn start(
        cluster: Arc<dyn Cluster>,
        mirrors: Arc<dyn Mirrors>,
        options: Options,
    ) -> Arc<Sld> {
        let node = Arc::new(Node {
            tokens: Mutex::new(TokenState {
                tokens: Tokens::new(cluster.local(), options.tokens),
                waiters: BTreeMap::new(),
                pins: BTreeMap::new(),
                config: None,
                epoch: cluster.view().borrow().epoch(),
                has_return: false,
                absence: None,
                courtesy: Courtesy::default(),
            }),
            uses: Mutex::new(LastUses::new(USES_MAX)),
            leases: Mutex::new(LastUses::new(LEASES_MAX)),
            transport: cluster.transport(),
            cluster,
            mirrors,
            cache_limit: AtomicUsize::new(options.cache_bytes),
            options,
            calls: Arc::default(),
            handle: Handle::current(),
            disks: Mutex::new(VecMap::new()),
            tasks: Mutex::new(Some(JoinSet::new())),
            stopped: AtomicBool::new(false),
        });

        node.look(|t| t.holder.enable_time_slices(node.options.time_slices));
        node.transport
            .register(Channel::Token, Arc::new(Inbox(Arc::downgrade(&node))));
        node.spawn(node.clone().run());
        Arc::new(Sld { node })
    }

    /// The disk of a file system. Every call with the same id returns the same disk.
    pub fn disk(&self, fs: FsId) -> PulsarDisk {
        // This runs under the `tokens` lock. So the disk starts with their current generation, and
        // learns of every later reset.
        let shared = self.node.look_state(|state| {
            let generation = state.tokens.holder.generation();
            let mut disks = self.node.disks.lock();
            disks
                .entry(fs)
                .or_insert_with(|| DiskShared::start(&self.node, fs, generation, state.epoch))
                .clone()
        });
        PulsarDisk {
            shared,
            purpose: Purpose::Ordinary,
            bound_to: None,
        }
    }

    /// Declares the objects that programs had open under the previous daemon, before their file
    /// systems can be opened.
    pub fn keep_open(&self, objects: &[ObjectId]) {
        self.node.step(|t, now, step| {
            t.with(now, step, |h, out| {
                for object in objects {
                    h.set_open(*object, true, out);
                }
            })
        });
    }

    /// Makes everything durable, releases all tokens, and stops. Waits for the mirrors as long as
    /// they take, but at most five seconds for the masters.
    ///
    /// # Errors
    /// `Lost` if dirty data was lost before.
    pub fn shutdown(&self) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(async move {
            let mut result = Ok(());
            for disk in self.node.disks() {
                result = result.and(disk.flush(&[crate::api::FlushTarget::All]).await);
            }

            let give_up = async {
                loop {
                    let left = self.node.step(|t, now, step| {
                        t.with(now, step, |h, out| {
                            for object in h.all_held() {
                                h.give_up(object, out);
                            }
                            h.held_count()
                        })
                    });
                    if left == 0 {
                        return;
                    }
                    tokio::time::sleep(LEASE_POLL).await;
                }
            };

            let _ = tokio::time::timeout(GOODBYE, give_up).await;
            self.node.stop();
            result
        })
    }

    /// How often a node (the first) had to wait until another one gave up a token that this node
    /// manages.
    pub fn waits(&self) -> Vec<(NodeId, NodeId, u64)> {
        self.node.look(|t| {
            t.waits()
                .iter()
                .map(|((waits, held), times)| (*waits, *held, *times))
                .collect()
        })
    }

    /// A node that was declared dead a moment ago, with the time for which it may still return with
    /// unwritten changes. A snapshot would cost it these.
    pub fn awaited(&self) -> Option<(NodeId, Duration)> {
        self.node
            .courtesy(Courtesy::awaited)
            .map(|(node, until)| (node, until.since(self.node.cluster.now())))
    }

    /// Whether a node is [awaited](Self::awaited), or has returned only just now. It may still have
    /// to ask what this node has used.
    pub fn expects_return(&self) -> bool {
        self.node.courtesy(Courtesy::is_due)
    }

    /// Answers the question of a node that returns. `None` if this node does not remember all that
    /// it has used since.
    pub fn used_after(&self, question: &UsedAfter) -> Option<Used> {
        let objects = self
            .node
            .uses
            .lock()
            .among(question.objects.iter(), question.epoch)?;

        let renewed = self
            .node
            .leases
            .lock()
            .among(objects.iter(), question.epoch);
        let is_old_lease = |object: &ObjectId| {
            matches!(object, ObjectId::Region(..))
                && renewed.as_ref().is_some_and(|all| !all.contains(object))
        };
        Some(Used {
            old_leases: objects.iter().copied().filter(is_old_lease).collect(),
            objects,
            completions: self.node.mirrors.completions(question.node),
        })
    }

    /// The calls that wait on this node.
    pub fn calls(&self) -> &Arc<Calls> {
        &self.node.calls
    }

    /// The nodes that hold an object's token, if this node is its master.
    pub fn holders(&self, object: ObjectId) -> Vec<NodeId> {
        self.node.look(|t| t.holders(object))
    }

    /// Describes the whole state of the tokens, for failure reports.
    pub fn dump(&self) -> String {
        self.node.look(|tokens| format!("{tokens:?}"))
    }

    /// Panics if an invariant of the token cores is broken.
    pub fn check_invariants(&self) {
        self.node.look(|t| t.check_invariants());
    }
}

impl Drop for Sld {
    fn drop(&mut self) {
        self.node.stop();
    }
}
