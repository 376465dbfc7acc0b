//! Runs the cores of one node, Raft and membership, and publishes their state to the layers above.
//!
//! A task owns the Raft core and its store, which may be slow. The membership core is behind a
//! short lock and is stepped wherever its messages arrive, so that heartbeats never wait for a
//! disk.
//!
//! Invariants:
//! - Membership gets Raft's status before any message that follows from it is sent.
//! - A new configuration is published to the layers (`view`) before membership reports it as
//!   adopted.
//! - A node that cannot save its state either follows by previews, or sends nothing while it holds
//!   the others up (`step_back`).
//! - Every task ends with [`ClusterNode::shutdown`] or when the node is dropped.
//!
//! Excludes: sockets (`transport`), files (`state`).

mod cold_start;
mod past;
mod step_back;

use crate::counts::RunNote;
use crate::machine::{Machine, REQUESTS_MAX, Request};
use crate::membership::{Input, Membership, Output, voters_wanted};
use crate::pulses::Pulses;
use crate::raft::cold_start::ProceedError;
use crate::raft::lost::{OnDisks, Report, Verdict, judge};
use crate::raft::past::{Comparison, Stamp};
use crate::raft::{Quorum, RaftCore, RaftTiming, RaftWire, Work, digest};
use crate::store::{Batch, Store, StoreError};
use cluster::config::{Applied, Command, Config, Position};
use cluster::ids::{Epoch, Incarnation, NodeId};
use cluster::member_list::{MemberList, PeerAddr};
use cluster::node::{
    Cluster, ColdStart, Findings, Layer, LostState, OtherSide, Predecessor, ProposeError, Role,
    StorePosition, View,
};
use cluster::shell::clock::Clock;
use cluster::time::Instant;
use cluster::transport::{Channel, Message, Peer, PeerWatcher, Receiver, Transport};
use cluster::{BoxFuture, Timing, VecMap, VecSet, watch};
use cold_start::OwnNote;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

/// The maximum number of inputs that may wait for the Raft task. Further inputs are dropped like
/// lost messages, and their senders resend them.
const RAFT_QUEUE_MAX: usize = 1024;
/// The maximum number of inputs that the Raft task handles before it makes their results durable
/// together.
const RAFT_BATCH_MAX: usize = 64;
/// Ticks of the membership core per heartbeat.
const TICKS_PER_HEARTBEAT: u32 = 4;
/// A node counts as silent when it has missed this many reports.
const REPORTS_MISSED: u32 = 5;
/// Another leader that this node hears for so long has a log of its own. Otherwise it would step
/// down, or this node would catch up.
const RIVAL_TIME: Duration = Duration::from_secs(5);
/// How long such a leader may be silent. Two of them depose each other again and again through a
/// node that hears both.
const RIVAL_PAUSE_MAX: Duration = Duration::from_secs(10);

/// The parts and settings of a node.
pub struct Options {
    /// The id of the node to start.
    pub me: NodeId,
    /// The address at which the node listens, if it may differ from the one in the configuration.
    pub addr: Option<String>,
    /// The members that this node knows while it has no configuration, because it has just joined.
    pub peers: VecMap<NodeId, PeerAddr>,
    /// The store that holds the node's Raft state.
    pub store: Arc<dyn Store>,
    /// The configuration on the node's disks, in case the store has lost its state.
    pub disks: OnDisks,
    /// The note that the previous process has left, unless the machine has booted since.
    pub run_note: Option<RunNote>,
    /// The transport for messages to other nodes.
    pub transport: Arc<dyn Transport>,
    /// The clock that times leases and heartbeats.
    pub clock: Arc<dyn Clock>,
    /// The seed for its random election timeouts.
    pub seed: u64,
    /// The timing with which the cluster was created.
    pub timing: Timing,
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The saved state is not usable.
    #[error(transparent)]
    Raft(#[from] crate::raft::RaftError),
    /// The timing settings are inconsistent.
    #[error("the cluster's timing settings contradict each other: {0}")]
    Timing(String),
}

/// A running node.
pub struct ClusterNode {
    shared: Arc<Shared>,
    /// The Raft task, until `stop` has waited for it.
    task: Mutex<Option<JoinHandle<()>>>,
}

struct Shared {
    me: NodeId,
    initial_timing: Timing,
    clock: Arc<dyn Clock>,
    transport: Arc<dyn Transport>,
    peers: VecMap<NodeId, PeerAddr>,
    membership: Mutex<Membership>,
    view: watch::Sender<Arc<View>>,
    /// The index of the last applied entry, with the configuration after it.
    applied: Mutex<Option<(u64, Arc<Config>)>>,
    lost_state: Mutex<Option<LostState>>,
    cold_start: Mutex<Option<ColdStart>>,
    note: OwnNote,
    store_position: Mutex<Option<StorePosition>>,
    /// Another leader, with the first and the last time at which this node has heard it.
    rival: Mutex<Option<(NodeId, Instant, Instant)>>,
    /// The peers with another history.
    split: Mutex<Vec<OtherSide>>,
    /// The stamp of this node's history, which precedes its requests.
    stamp: Mutex<Option<Stamp>>,
    leader: watch::Sender<Option<NodeId>>,
    failed: watch::Sender<Option<String>>,
    lease_until: AtomicU64,
    /// See [`Cluster::own_since`].
    own_since: AtomicU64,
    predecessor: OnceLock<Predecessor>,
    /// The last incarnation of each peer whose process has exited.
    exited: Mutex<VecMap<NodeId, Incarnation>>,
    stopped: AtomicBool,
    /// While this is set, the node sends nothing.
    silent: AtomicBool,
    raft: mpsc::Sender<ToRaft>,
    requests: Mutex<Requests>,
    slots: Semaphore,
}

#[derive(Default)]
struct Requests {
    /// Identifies this run of the daemon. Requests are numbered within it.
    life: Incarnation,
    last: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Applied>>,
    /// Requests that a caller still waits for. Every lower number is done.
    open: BTreeSet<u64>,
}

enum ToRaft {
    Message(Peer, RaftWire),
    Propose(Request),
    SessionEnded(NodeId),
    LeaderGone(NodeId),
    HandOver(NodeId),
    NewIncarnation(Incarnation),
    Proceed(oneshot::Sender<Result<(), ProceedError>>),
}

/// Starts a node. Must be called within a tokio runtime.
pub fn start(options: Options) -> Result<Arc<ClusterNode>, StartError> {
    let Options {
        me,
        addr,
        peers,
        store,
        disks,
        run_note,
        transport,
        clock,
        seed,
        timing,
    } = options;
    timing.check().map_err(StartError::Timing)?;

    let saved = store.load()?;
    let life = past::first_incarnation(&saved, seed ^ clock.now().0);
    let mut core = RaftCore::new(me, &saved, raft_timing(timing), seed)?;
    cold_start::brief(&mut core, &saved, &disks, run_note.as_ref());

    let config = Arc::new(core.machine().config.clone());
    let membership = Membership::new(me, life, addr, Arc::clone(&config), timing);
    let (raft, inputs) = mpsc::channel(RAFT_QUEUE_MAX);
    let view = View {
        me,
        config,
        recovered: Layer::None,
        member: false,
    };
    let shared = Arc::new(Shared {
        me,
        own_since: AtomicU64::new(life.0),
        predecessor: OnceLock::new(),
        exited: Mutex::default(),
        initial_timing: timing,
        clock,
        transport,
        peers,
        membership: Mutex::new(membership),
        view: watch::Sender::new(Arc::new(view)),
        applied: Mutex::new(None),
        lost_state: Mutex::new(None),
        cold_start: Mutex::new(None),
        note: OwnNote::new(run_note, saved.memory, disks.positions.clone()),
        store_position: Mutex::new(None),
        rival: Mutex::new(None),
        split: Mutex::default(),
        stamp: Mutex::new(core.stamp()),
        leader: watch::Sender::new(None),
        failed: watch::Sender::new(None),
        lease_until: AtomicU64::new(0),
        stopped: AtomicBool::new(false),
        silent: AtomicBool::new(false),
        raft,
        requests: Mutex::new(Requests {
            life,
            ..Requests::default()
        }),
        slots: Semaphore::new(REQUESTS_MAX),
    });

    register_receivers(&shared);
    let task = RaftTask {
        shared: Arc::clone(&shared),
        core,
        store,
        inputs,
        batches: VecDeque::new(),
        saving: None,
        lagging_since: None,
        asking_since: None,
        last_epoch: Epoch(0),
        next_reintroduction: Instant(0),
        disks,
        reports: VecMap::new(),
        pulses: Pulses::new(life),
        chosen: life,
    };

    Ok(Arc::new(ClusterNode {
        shared,
        task: Mutex::new(Some(tokio::spawn(task.run(life)))),
    }))
}

fn raft_timing(timing: Timing) -> RaftTiming {
    RaftTiming {
        election_ticks: timing.election_ticks,
        heartbeat_ticks: 2.min(timing.election_ticks / 3).max(1),
    }
}

/// Lets the transport deliver the messages of Raft and of the membership to a node.
fn register_receivers(shared: &Arc<Shared>) {
    let receiver = |channel| {
        Arc::new(Incoming {
            channel,
            shared: Arc::downgrade(shared),
        })
    };
    let transport = &shared.transport;
    transport.register(Channel::Raft, receiver(Channel::Raft));
    transport.register(Channel::Membership, receiver(Channel::Membership));
    transport.watch(receiver(Channel::Membership));
}

impl ClusterNode {
    /// Stops all tasks of the node. Changes that were proposed may still happen.
    pub fn shutdown(&self) {
        self.shared.stop();
        if let Some(task) = &*self.task.lock() {
            task.abort();
        }
    }

    /// Like `shutdown`, but waits until all tasks have ended and have released the store.
    pub async fn stop(&self) {
        self.shutdown();
        let Some(task) = self.task.lock().take() else {
            return;
        };
        let _ = task.await;
    }

    /// This node's current incarnation.
    pub fn incarnation(&self) -> Incarnation {
        self.shared.membership.lock().incarnation()
    }

    /// The Raft leader, as far as this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        *self.shared.leader.borrow()
    }

    /// The sets of voters, as far as this node knows. A decision needs a majority of each set.
    /// While the voters change, the old set counts as well. Empty while a change begins.
    pub fn quorums(&self) -> Vec<Quorum> {
        self.shared.membership.lock().raft().quorums.clone()
    }

    /// Why the node cannot continue: its store failed, or it does not understand the cluster's
    /// configuration.
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.shared.failed.subscribe()
    }
}

impl Drop for ClusterNode {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl Cluster for ClusterNode {
    fn local(&self) -> NodeId {
        self.shared.me
    }

    fn view(&self) -> watch::Receiver<Arc<View>> {
        self.shared.view.subscribe()
    }

    fn has_exited(&self, life: cluster::config::Life) -> bool {
        self.shared
            .exited
            .lock()
            .get(&life.0)
            .is_some_and(|upto| life.1 <= *upto)
    }

    fn predecessor(&self) -> Option<Predecessor> {
        self.shared.predecessor.get().copied()
    }

    fn own_since(&self) -> Incarnation {
        Incarnation(self.shared.own_since.load(Ordering::Acquire))
    }

    fn is_restored(&self) -> bool {
        self.shared.membership.lock().is_restored()
    }

    fn lease_until(&self) -> Instant {
        Instant(self.shared.lease_until.load(Ordering::Acquire))
    }

    fn now(&self) -> Instant {
        self.shared.clock.now()
    }

    fn waited_since(&self, then: Instant) -> Duration {
        self.shared.clock.waited_since(then)
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        self.shared.clock.sleep(time)
    }

    fn finished(&self) -> Layer {
        self.shared.membership.lock().finished()
    }

    fn position(&self) -> u64 {
        self.shared
            .applied
            .lock()
            .as_ref()
            .map_or(0, |(index, _)| *index)
    }

    fn expect_restart(&self, node: NodeId) {
        self.shared.step(Input::Restarting(node));
    }

    fn set_role(&self, role: Role, has: bool) {
        self.shared.step(Input::Role(role, has));
    }

    fn store_position(&self) -> Option<StorePosition> {
        *self.shared.store_position.lock()
    }

    fn note_position(&self, disk_uuid: [u8; 16], position: Position) {
        self.shared.note.set_position(disk_uuid, position);
    }

    fn finish(&self, epoch: Epoch, layer: Layer) {
        self.shared.step(Input::Finish { epoch, layer });
    }

    fn findings(&self) -> Findings {
        let reach = self.shared.membership.lock().reach(self.now());
        let applied = self.shared.applied.lock().clone();
        let lost_state = self.shared.lost_state.lock().clone();
        let rival = self
            .shared
            .rival
            .lock()
            .filter(|(_, first, last)| last.since(*first) >= RIVAL_TIME)
            .map(|(node, ..)| node);

        Findings {
            reach,
            digest: applied.and_then(|(index, config)| digest(&config, index)),
            lost_state,
            cold_start: self.shared.cold_start.lock().clone(),
            rival,
            split: self.shared.split.lock().clone(),
        }
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        Box::pin(self.shared.propose(command))
    }

    fn transport(&self) -> Arc<dyn Transport> {
        Arc::clone(&self.shared.transport)
    }
}

impl Shared {
    /// The timing of heartbeats, elections and retries.
    fn timing(&self) -> Timing {
        let view = self.view.borrow();
        view.config.timeouts(self.initial_timing).leases
    }

    /// The interval between Raft's ticks. Its core keeps the initial number of ticks for an
    /// election, so the interval makes up for a change of that number.
    fn raft_tick(&self) -> Duration {
        let timing = self.timing();
        let ticks = |timing: Timing| u32::try_from(timing.election_ticks).unwrap_or(u32::MAX);
        timing.raft_tick * ticks(timing) / ticks(self.initial_timing)
    }

    /// Steps the membership core and carries out its outputs.
    fn step(&self, input: Input) {
        let mut out = Vec::new();
        let now = self.clock.now();
        let mut later = Vec::new();
        {
            let mut core = self.membership.lock();
            if self.stopped.load(Ordering::Acquire) {
                return;
            }

            core.step(now, input, &mut out);
            for output in out {
                match output {
                    // This happens under the lock, so that an older lease or layer never replaces a
                    // newer one.
                    Output::Lease(until) => self.lease_until.store(until.0, Ordering::Release),
                    Output::Recovered(epoch, layer) => self.show_recovered(epoch, layer),
                    other => later.push(other),
                }
            }
        }

        for output in later {
            match output {
                Output::Send(to, wire) => self.send(to, Channel::Membership, &wire),
                Output::Propose(command) => self.propose_unanswered(command),
                Output::NewIncarnation(above) => self.to_raft(ToRaft::NewIncarnation(above)),
                Output::LeaderGone(node) => self.to_raft(ToRaft::LeaderGone(node)),
                Output::HandOver(heir) => self.to_raft(ToRaft::HandOver(heir)),
                Output::Lease(_) | Output::Recovered(..) => {}
            }
        }
    }

    /// Stops the membership core and ends the lease.
    fn stop(&self) {
        let _core = self.membership.lock();
        self.stopped.store(true, Ordering::Release);
        self.lease_until.store(0, Ordering::Release);
    }

    fn show_recovered(&self, epoch: Epoch, layer: Layer) {
        self.view.send_if_modified(|view| {
            if view.epoch() != epoch || view.recovered >= layer {
                return false;
            }
            *view = Arc::new(View {
                recovered: layer,
                ..View::clone(view)
            });
            true
        });
    }

    fn send<T: Serialize>(&self, to: NodeId, channel: Channel, message: &T) {
        if self.silent.load(Ordering::Acquire) {
            return;
        }
        match postcard::to_vec(message) {
            Ok(head) => self.transport.send(to, channel, Message::new(head)),
            Err(e) => tracing::error!(peer = %to, "cannot encode a message: {e}"),
        }
    }

    fn to_raft(&self, input: ToRaft) {
        if self.raft.try_send(input).is_err() {
            tracing::debug!("the consensus queue is full; dropped an input");
        }
    }

    /// Passes Raft's status to membership, and the leader to the tasks that wait for one.
    fn show_status(&self, core: &RaftCore) {
        let status = core.status();
        let leader = status.leader;
        if *self.membership.lock().raft() != status {
            self.step(Input::Raft(status));
        }
        self.leader
            .send_if_modified(|old| std::mem::replace(old, leader) != leader);
    }

    /// Passes the transport's findings about the paths to membership.
    fn show_paths(&self) {
        let faults = self.transport.path_faults();
        if *self.membership.lock().path_faults() != faults {
            self.step(Input::Paths(faults));
        }
        let rates = self.transport.path_rates();
        if *self.membership.lock().path_rates() != rates {
            self.step(Input::Rates(rates));
        }
    }

    /// Publishes a configuration to the layers, then passes it to membership.
    fn show_config(&self, config: &Arc<Config>) {
        // The transport comes first, because the layers send messages to every node that they see.
        self.configure_transport(config);
        self.transport
            .set_timing(config.timeouts(self.initial_timing).leases);
        {
            let core = self.membership.lock();
            let incarnation = core.incarnation();
            let member = config
                .nodes
                .get(&self.me)
                .is_some_and(|n| n.up && n.incarnation == incarnation);
            if member {
                self.predecessor.get_or_init(|| Predecessor {
                    incarnation: self.view.borrow().config.life_of(self.me).1,
                    recovered: config.nodes[&self.me].recovered,
                });
            }

            self.view.send_if_modified(|view| {
                let recovered = if view.epoch() == config.epoch {
                    view.recovered
                } else {
                    Layer::None
                };
                let new = View {
                    me: self.me,
                    config: Arc::clone(config),
                    recovered,
                    member,
                };
                let changed = **view != new;
                if changed {
                    *view = Arc::new(new);
                }

                changed
            });
        }

        self.step(Input::Config(Arc::clone(config)));
    }

    fn configure_transport(&self, config: &Config) {
        let member_list = if config.nodes.is_empty() {
            MemberList::from(self.peers.clone())
        } else {
            MemberList::from(config)
        };
        let incarnation = self.membership.lock().incarnation();
        self.transport.configure(incarnation, &member_list);
        // New peers have not answered yet. Membership must know that before it asks to enter.
        self.show_paths();
    }

    fn request(&self, command: Command, waiting: Option<oneshot::Sender<Applied>>) -> Request {
        let mut requests = self.requests.lock();
        requests.last += 1;
        let number = requests.last;
        if let Some(waiting) = waiting {
            requests.waiting.insert(number, waiting);
            requests.open.insert(number);
        }

        let done = requests.open.first().map_or(number, |first| *first) - 1;
        Request {
            origin: self.me,
            life: requests.life,
            number,
            done,
            command,
        }
    }

    fn route(&self, request: &Request) {
        let leader = *self.leader.borrow();
        match leader {
            Some(leader) if leader == self.me => self.to_raft(ToRaft::Propose(request.clone())),
            Some(leader) => self.send_request(leader, request),
            // Another node may know the leader. A node whose address has changed receives nothing
            // from a leader until it has announced the new one.
            None => {
                let view = self.view.borrow().clone();
                let voters = view
                    .config
                    .nodes
                    .iter()
                    .filter(|(_, n)| n.voter)
                    .map(|(id, _)| *id);
                let peers = self
                    .peers
                    .keys()
                    .copied()
                    .filter(|_| view.config.nodes.is_empty());
                for id in voters.chain(peers).filter(|id| *id != self.me) {
                    self.send_request(id, request);
                }
            }
        }
    }

    /// The stamp goes first, so that the other side of a split never admits this node.
    fn send_request(&self, to: NodeId, request: &Request) {
        let stamp = *self.stamp.lock();
        if let Some(stamp) = stamp {
            self.send(
                to,
                Channel::Raft,
                &RaftWire::Compare(Comparison::Show(stamp)),
            );
        }
        self.send(to, Channel::Raft, &RaftWire::Request(request.clone()));
    }

    fn propose_unanswered(&self, command: Command) {
        let request = self.request(command, None);
        self.route(&request);
    }

    async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        if command.declares_dead() {
            return Err(ProposeError::Refused(
                "only the leader declares nodes dead, when their leases have run out".into(),
            ));
        }

        let deadline = tokio::time::Instant::now() + self.timing().propose;
        let Ok(Ok(_slot)) = tokio::time::timeout_at(deadline, self.slots.acquire()).await else {
            return Err(ProposeError::Unavailable);
        };

        let (waiting, mut answer) = oneshot::channel();
        let request = self.request(command, Some(waiting));
        let _open = OpenRequest {
            shared: self,
            number: request.number,
        };
        let mut leader = self.leader.subscribe();
        loop {
            drop(leader.borrow_and_update());
            // The leader's Raft task logs the request. `answer` arrives once this node applies it.
            self.route(&request);
            let again = tokio::time::Instant::now() + self.timing().retry;
            tokio::select! {
                biased;
                applied = &mut answer => return match applied {
                    Ok(Applied::Refused(why)) => Err(ProposeError::Refused(why)),
                    Ok(applied) => Ok(applied),
                    Err(_) => Err(ProposeError::Unavailable),
                },
                () = tokio::time::sleep_until(deadline) => return Err(ProposeError::Unavailable),
                changed = leader.changed() => {
                    if changed.is_err() {
                        return Err(ProposeError::Unavailable);
                    }
                }
                () = tokio::time::sleep_until(again) => {}
            }
        }
    }

    fn answer(&self, number: u64, applied: Applied) {
        let waiting = self.requests.lock().waiting.remove(&number);
        if let Some(waiting) = waiting {
            let _ = waiting.send(applied);
        }
    }
}

/// A request whose caller waits for the reply. Dropping it ends the wait.
struct OpenRequest<'a> {
    shared: &'a Shared,
    number: u64,
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        let mut requests = self.shared.requests.lock();
        requests.waiting.remove(&self.number);
        requests.open.remove(&self.number);
    }
}

/// Receives messages. It holds the node weakly, because the transport may keep the receiver for
/// longer than the node lives.
struct Incoming {
    channel: Channel,
    shared: Weak<Shared>,
}

fn well_formed<T>(from: Peer, decoded: Result<T, cluster::DecodeError>) -> Option<T> {
    decoded
        .inspect_err(|e| tracing::warn!(peer = %from.node, "a peer sent a malformed message: {e}"))
        .ok()
}

impl Receiver for Incoming {
    fn receive(&self, from: Peer, message: Message) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        match self.channel {
            Channel::Membership => {
                if let Some(wire) = well_formed(from, postcard::from_bytes(&message.head)) {
                    shared.step(Input::Message {
                        from: from.node,
                        wire,
                    });
                }
            }
            Channel::Raft => {
                if let Some(wire) = well_formed(from, postcard::from_bytes(&message.head)) {
                    shared.to_raft(ToRaft::Message(from, wire));
                }
            }
            _ => {}
        }
    }

    fn session_ended(&self, node: NodeId) {
        if self.channel == Channel::Raft
            && let Some(shared) = self.shared.upgrade()
        {
            shared.to_raft(ToRaft::SessionEnded(node));
        }
    }
}

impl PeerWatcher for Incoming {
    fn process_exited(&self, node: NodeId, upto: Incarnation) {
        if let Some(shared) = self.shared.upgrade() {
            shared.exited.lock().insert(node, upto);
        }
    }

    fn process_gone(&self, node: NodeId, upto: Incarnation) {
        if let Some(shared) = self.shared.upgrade() {
            shared.step(Input::ProcessGone { node, upto });
        }
    }
}

/// Owns the Raft core and the store.
struct RaftTask {
    shared: Arc<Shared>,
    core: RaftCore,
    store: Arc<dyn Store>,
    inputs: mpsc::Receiver<ToRaft>,
    /// Batches to make durable, in order, each with its purpose.
    batches: VecDeque<(Batch, Saved)>,
    saving: Option<BoxFuture<'static, (Result<(), StoreError>, Saved)>>,
    /// Since when other nodes have been waiting for this node's store.
    lagging_since: Option<Instant>,
    /// Since when this node has asked for a preview, because its save is overdue.
    asking_since: Option<Instant>,
    last_epoch: Epoch,
    /// When this node next asks to become a voter again, if it has lost its Raft state.
    next_reintroduction: Instant,
    disks: OnDisks,
    /// The last report of each other node, and when it came.
    reports: VecMap<NodeId, (Report, Instant)>,
    pulses: Pulses,
    /// The last incarnation that this process has chosen. It may not be durable yet.
    chosen: Incarnation,
}

/// The purpose of a batch.
enum Saved {
    /// It stands for so many batches of the core.
    Core(usize),
    Incarnation(Incarnation),
}

impl RaftTask {
    async fn run(mut self, life: Incarnation) {
        let shared = Arc::clone(&self.shared);
        let result = async {
            // The new incarnation must be durable before this node sends anything.
            self.store
                .save(Batch {
                    incarnation: Some(life),
                    ..Batch::default()
                })
                .await?;
            shared.configure_transport(&self.core.machine().config);

            // Applies committed entries before the first tick.
            self.work();
            shared.transport.set_timing(shared.timing());
            let ticks = tick_membership(
                Arc::downgrade(&shared),
                shared.timing().heartbeat / TICKS_PER_HEARTBEAT,
            );
            let _ticks = AbortOnDrop(tokio::spawn(ticks));
            self.serve().await
        };

        if let Err(e) = result.await {
            tracing::error!("this node no longer takes part in the cluster: {e}");
            self.shared.stop();
            self.shared.failed.send_replace(Some(e.to_string()));
        }
    }

    async fn serve(&mut self) -> Result<(), StoreError> {
        let mut ticks = tokio::time::interval(self.shared.raft_tick());
        // If the process stalled, the missed ticks are skipped. Otherwise they would look like a
        // silent leader.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => {
                    set_period(&mut ticks, self.shared.raft_tick());
                    self.note_disks();
                    self.core.tick();
                    if voters_wanted(&self.core.machine().config, self.shared.me).is_empty() {
                        self.core.reconcile();
                    }
                    self.hold_nobody_up();
                    self.reintroduce();
                }
                (result, what) = saving(&mut self.saving) => {
                    result?;
                    self.saved(what);
                }
                input = self.inputs.recv() => {
                    let Some(input) = input else { return Ok(()) };
                    self.take(input);
                    for _ in 1..RAFT_BATCH_MAX {
                        let Ok(input) = self.inputs.try_recv() else { break };
                        self.take(input);
                    }
                }
            }
            self.work();
        }
    }

    /// Asks the cluster to admit this node as a new voter, if the node has lost its Raft state.
    fn reintroduce(&mut self) {
        let now = self.shared.clock.now();
        if now < self.next_reintroduction {
            return;
        }

        self.next_reintroduction = now + self.shared.timing().retry;
        self.reports
            .retain(|_, (_, came)| now.since(*came) < self.shared.timing().retry * REPORTS_MISSED);
        self.follow_rival(now);
        *self.shared.split.lock() = self.core.other_sides();
        *self.shared.cold_start.lock() = self.core.cold_start();
        self.send_pulses();

        let lost_state = self.compare_reports();
        *self.shared.lost_state.lock() = lost_state;
        if let Some(command) = self.reintroduction() {
            self.shared.propose_unanswered(command);
        }
    }

    fn follow_rival(&mut self, now: Instant) {
        let heard = self.core.other_leader.take();
        let mut rival = self.shared.rival.lock();
        let is_down = |node| {
            self.core
                .newest_machine()
                .config
                .nodes
                .get(node)
                .is_some_and(|node| !node.up)
        };
        let known = rival
            .as_ref()
            .filter(|(node, _, last)| is_down(node) && now.since(*last) < RIVAL_PAUSE_MAX)
            .copied();
        *rival = heard
            .map(|node| (node, known.map_or(now, |(_, first, _)| first), now))
            .or(known);
    }

    /// While any node has lost its Raft state, sends this node's report and judges all reports.
    fn compare_reports(&mut self) -> Option<LostState> {
        let me = self.shared.me;
        let own = self.core.report(&self.disks);
        let others = self
            .reports
            .iter()
            .map(|(node, (report, _))| (*node, report.clone()));
        let reports: VecMap<NodeId, Report> = others.chain([(me, own.clone())]).collect();
        if !reports.values().any(Report::is_lost) {
            return None;
        }

        let stored = &self.core.machine().config;
        let first_known = self.shared.peers.keys().filter(|_| stored.nodes.is_empty());
        let known: VecSet<NodeId> = stored
            .nodes
            .keys()
            .chain(first_known)
            .chain(reports.keys())
            .copied()
            .collect();
        let others = known.into_iter().filter(|node| *node != me);
        let messages = others.map(|node| (node, RaftWire::Report(own.clone())));
        self.send(messages.collect());

        let config = if stored.nodes.is_empty() {
            self.disks.config.as_ref()
        } else {
            Some(stored)
        };
        match judge(config, &reports) {
            Verdict::Wait(lost_state) => return Some(lost_state),
            Verdict::Refound(first) if first == me => {
                tracing::warn!(
                    "no node has a usable raft.redb, and all disks agree: the cluster continues \
                     from the disks"
                );
                self.core.refound(self.disks.config.clone()?, &reports);
            }
            Verdict::Refound(_) | Verdict::Readmit => {}
        }

        None
    }

    /// Whether a request must wait. A node whose disks know more than this store would forget that
    /// if this store readmitted it.
    fn holds_back(&self, command: &Command) -> bool {
        let knows_more = |(report, _): &(Report, Instant)| {
            report.rank() > Some(self.core.machine().config.rank())
        };
        if let Command::MemoryLost { node, .. } = command
            && self.reports.get(node).is_some_and(knows_more)
        {
            return true;
        }
        self.shared.membership.lock().holds_back(command)
    }

    fn saved(&mut self, what: Saved) {
        self.saving = None;
        if self.shared.silent.swap(false, Ordering::AcqRel) {
            tracing::info!(
                "this node has saved the cluster's state, and takes part in the cluster again"
            );
        }

        match what {
            Saved::Core(batch_count) => {
                for _ in 0..batch_count {
                    self.core.saved();
                }
            }
            Saved::Incarnation(new) => {
                tracing::info!("this node continues as {new}");
                self.shared.step(Input::Incarnation(new));
                self.shared
                    .configure_transport(&self.core.newest_machine().config);
            }
        }
    }

    fn take(&mut self, input: ToRaft) {
        match input {
            ToRaft::Message(from, wire) => {
                self.note_sender(from);
                self.take_message(from.node, wire);
            }
            ToRaft::Propose(request) => {
                self.core.propose(&request);
            }
            ToRaft::SessionEnded(node) => self.core.unreachable(node),
            ToRaft::LeaderGone(node) => self.core.process_gone(node),
            ToRaft::HandOver(heir) => self.core.hand_over(heir),
            ToRaft::NewIncarnation(above) => self.begin_incarnation(above),
            ToRaft::Proceed(answer) => drop(answer.send(self.core.proceed())),
        }
    }

    fn take_message(&mut self, from: NodeId, wire: RaftWire) {
        match wire {
            RaftWire::Request(request) | RaftWire::Forwarded(request)
                if self.holds_back(&request.command) || !self.core.shares_history_with(from) => {}
            RaftWire::Raft(bytes) => self.core.step(from, &bytes),
            RaftWire::Request(request) => self.take_request(from, request),
            RaftWire::Forwarded(request) => {
                if !request.command.declares_dead() {
                    self.core.propose(&request);
                }
            }
            RaftWire::Report(report) => {
                if report.is_lost() {
                    self.core.forget_history_of(from);
                }
                self.reports.insert(from, (report, self.shared.clock.now()));
            }
            RaftWire::Inquiry => {
                let report = self.core.report(&self.disks);
                self.send(vec![(from, RaftWire::Report(report))]);
            }
            RaftWire::Compare(comparison) => {
                self.core.compare(from, comparison);
                self.take_preview();
            }
            RaftWire::Pulse(pulse) => self.take_pulse(from, &pulse),
        }
    }

    /// Proposes another node's request, or else forwards it to the leader.
    fn take_request(&mut self, from: NodeId, request: Request) {
        // A node may only send its own requests, and only the leader's own membership may declare
        // nodes dead.
        let may_ask = match &request.command {
            Command::MemoryLost { node, .. }
            | Command::NodeRejoin { node, .. }
            | Command::NodeKey { node, .. } => *node == from,
            other => !other.declares_dead(),
        };
        if request.origin != from || !may_ask {
            return;
        }

        let is_proposed = self.core.propose(&request);
        if !is_proposed
            && let Some(leader) = self.core.status().leader
            && leader != from
            && leader != self.shared.me
        {
            self.shared
                .send(leader, Channel::Raft, &RaftWire::Forwarded(request));
        }
    }

    /// Does all the work that the core has, and starts to save the next batch.
    fn work(&mut self) {
        loop {
            self.show_age();
            self.shared.show_status(&self.core);
            while let Some(work) = self.core.poll() {
                *self.shared.stamp.lock() = self.core.stamp();
                self.shared.show_status(&self.core);
                self.perform(work);
            }

            self.shared.note.set_count(self.core.count_to_note());
            *self.shared.store_position.lock() = self.core.store_position();
            let config = Arc::clone(&self.shared.view.borrow().config);
            *self.shared.applied.lock() = Some((self.core.newest_index(), config));
            if self.saving.is_some() {
                return;
            }
            let Some((batch, what)) = self.batches.pop_front() else {
                return;
            };
            if batch.is_empty() {
                self.saved(what);
                continue;
            }

            let store = Arc::clone(&self.store);
            self.saving = Some(Box::pin(async move { (store.save(batch).await, what) }));
        }
    }

    fn perform(&mut self, work: Work) {
        let Work {
            send,
            save,
            answers,
            changed,
            restored,
            unknown,
        } = work;
        if let Some(what) = unknown {
            self.shared
                .failed
                .send_replace(Some(format!("this program does not understand {what}")));
        }

        self.send(send);
        if let Some(batch) = save {
            self.queue(batch);
        }
        if changed {
            self.adopt();
        }

        for (origin, life, number, applied) in answers {
            if origin == self.shared.me && life == self.shared.requests.lock().life {
                self.shared.answer(number, applied);
            }
        }

        if restored {
            self.answer_restored();
        }
    }

    /// Batches that wait together share one save. A leader would otherwise never catch up on a slow
    /// disk, because each request is repeated until it is applied, and each repetition is a batch.
    fn queue(&mut self, batch: Batch) {
        if let Some((waiting, Saved::Core(batch_count))) = self.batches.back_mut()
            && batch.only_appends()
        {
            waiting.append(batch);
            *batch_count += 1;
        } else {
            self.batches.push_back((batch, Saved::Core(1)));
        }
    }

    fn adopt(&mut self) {
        self.show_age();
        let machine = self.core.newest_machine();
        self.skip_requests(machine.last_request(self.shared.me));
        let config = &machine.config;
        if config.epoch != self.last_epoch {
            self.last_epoch = config.epoch;
            let up: Vec<String> = config.up().iter().map(|id| config.node_name(*id)).collect();
            tracing::info!("epoch {}: up are {}", config.epoch, up.join(" "));
        }
        // The lock lets the view and the position change together.
        let mut applied = self.shared.applied.lock();
        let config = Arc::new(config.clone());
        self.shared.show_config(&config);
        *applied = Some((self.core.newest_index(), config));
    }

    /// Replies to requests may have arrived within a snapshot or a preview from the leader.
    fn answer_restored(&self) {
        let numbers: Vec<u64> = self
            .shared
            .requests
            .lock()
            .waiting
            .keys()
            .copied()
            .collect();

        let life = self.shared.requests.lock().life;
        let machine: &Machine = self.core.newest_machine();
        for number in numbers {
            if let Some(applied) = machine.answer(self.shared.me, life, number) {
                self.shared.answer(number, applied.clone());
            }
        }
    }

    fn send(&self, messages: Vec<(NodeId, RaftWire)>) {
        for (to, wire) in messages {
            self.shared.send(to, Channel::Raft, &wire);
        }
    }
}

/// Resolves when the current batch is saved. Never resolves if there is none.
async fn saving(
    slot: &mut Option<BoxFuture<'static, (Result<(), StoreError>, Saved)>>,
) -> (Result<(), StoreError>, Saved) {
    match slot {
        Some(saving) => saving.await,
        None => std::future::pending().await,
    }
}

async fn tick_membership(shared: Weak<Shared>, every: Duration) {
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(shared) = shared.upgrade() else {
            return;
        };
        shared.show_paths();
        shared.step(Input::Tick);
        set_period(&mut ticks, shared.timing().heartbeat / TICKS_PER_HEARTBEAT);
    }
}

/// Lets a timer follow a change of the timing.
fn set_period(ticks: &mut tokio::time::Interval, period: Duration) {
    if ticks.period() != period {
        *ticks = tokio::time::interval_at(tokio::time::Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    }
}

struct AbortOnDrop(JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
