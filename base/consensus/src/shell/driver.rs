//! Runs the cores of one node, Raft and membership, and publishes their state to the layers above.
//!
//! A task owns the Raft core and its store, which may be slow. The membership core is behind a
//! short lock and is stepped wherever its messages arrive, so that heartbeats never wait for a
//! disk.
//!
//! This file starts a node, and has the state that its parts share.
//!
//! | module | job |
//! |---|---|
//! | `handle` | answers the calls of the layers above |
//! | `members` | runs the membership core, and publishes the view |
//! | `raft_task` | runs the Raft core, and saves its state |
//! | `incoming` | receives messages, and hands them to the cores |
//! | `proposals` | takes a command to the leader, and brings its answer back |
//! | `lost_state`, `rival` | deal with a node that has lost its store, and with a second leader |
//! | `cold_start`, `past` | deal with a node that was restored or rolled back |
//! | `step_back` | deals with a slow store |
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
mod handle;
mod incoming;
mod lost_state;
mod members;
mod past;
mod proposals;
mod raft_task;
mod rival;
mod step_back;

use crate::counts::RunNote;
use crate::machine::REQUESTS_MAX;
use crate::membership::Membership;
use crate::raft::lost::OnDisks;
use crate::raft::past::Stamp;
use crate::raft::{RaftCore, RaftTiming};
use crate::store::{Store, StoreError};
use cluster::config::Config;
use cluster::ids::{Incarnation, NodeId};
use cluster::member_list::PeerAddr;
use cluster::node::{ColdStart, Layer, LostState, OtherSide, Predecessor, StorePosition, View};
use cluster::shell::clock::Clock;
use cluster::transport::{Channel, Message, Transport};
use cluster::{Timing, VecMap, watch};
use cold_start::OwnNote;
pub use handle::ClusterNode;
use parking_lot::Mutex;
use proposals::Requests;
use raft_task::{RaftTask, ToRaft};
use rival::Rival;
use serde::Serialize;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::MissedTickBehavior;

/// The maximum number of inputs that may wait for the Raft task. Further inputs are dropped like
/// lost messages, and their senders resend them.
const RAFT_QUEUE_MAX: usize = 1024;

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

/// The state that the tasks and the callers of one node share.
struct Shared {
    me: NodeId,
    initial_timing: Timing,
    clock: Arc<dyn Clock>,
    transport: Arc<dyn Transport>,
    peers: VecMap<NodeId, PeerAddr>,
    membership: Mutex<Membership>,
    view: watch::Sender<Arc<View>>,
    applied: Mutex<Option<LastApplied>>,
    lost_state: Mutex<Option<LostState>>,
    cold_start: Mutex<Option<ColdStart>>,
    note: OwnNote,
    store_position: Mutex<Option<StorePosition>>,
    rival: Mutex<Option<Rival>>,
    /// The peers with another lineage.
    split: Mutex<Vec<OtherSide>>,
    /// The stamp of this node's lineage, which precedes its requests.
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

/// The last entry of the log that this node has applied.
#[derive(Clone)]
struct LastApplied {
    index: u64,
    /// The configuration after it.
    config: Arc<Config>,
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
        requests: Mutex::new(Requests::new(life)),
        slots: Semaphore::new(REQUESTS_MAX),
    });

    incoming::register_receivers(&shared);
    let task = RaftTask::new(Arc::clone(&shared), core, store, inputs, disks, life);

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

impl Shared {
    /// The timing of heartbeats, elections and retries.
    fn timing(&self) -> Timing {
        let view = self.view.borrow();
        view.config.timeouts(self.initial_timing).leases
    }

    /// Stops the membership core and ends the lease.
    fn stop(&self) {
        let _core = self.membership.lock();
        self.stopped.store(true, Ordering::Release);
        self.lease_until.store(0, Ordering::Release);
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
}

/// Lets a timer follow a change of the timing.
fn set_period(ticks: &mut tokio::time::Interval, period: Duration) {
    if ticks.period() != period {
        *ticks = tokio::time::interval_at(tokio::time::Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    }
}
