//! The cluster as the layers above see it: the view of the current epoch, the node lease, and
//! changes of the configuration.

use crate::config::{Applied, Command, Config, Life, Position};
use crate::gauge::PacketLoss;
use crate::ids::{Epoch, Incarnation, NodeId};
use crate::time::Instant;
use crate::transport::Transport;
use crate::{BoxFuture, VecSet, watch};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The layers, in the order in which they recover at the start of an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum Layer {
    /// The configuration of the epoch is committed; nothing has recovered yet.
    None = 0,
    /// Every member that is up has made the epoch durable and rejects requests of older ones.
    Cluster = 1,
    /// The copies of each mirror agree on the writes that were in flight.
    Mirror = 2,
    /// All nodes have re-asserted their tokens.
    Sld = 3,
    /// File locks are recovered.
    Fs = 4,
}

/// One epoch, as this node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// The id of this node.
    pub me: NodeId,
    /// The configuration, with the epoch in it.
    pub config: Arc<Config>,
    /// How far the recovery of this epoch has progressed on *all* members that are up in it.
    pub recovered: Layer,
    /// Whether this daemon is a member in this epoch: up, with its current incarnation. Otherwise
    /// it has lost its tokens and waits until the cluster readmits it.
    pub member: bool,
}

impl View {
    /// The epoch that this view describes.
    pub fn epoch(&self) -> Epoch {
        self.config.epoch
    }
}

/// The cluster's memory of this node, from before it has admitted this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Predecessor {
    /// The node's last incarnation that was a member.
    pub incarnation: Incarnation,
    /// The last epoch whose recovery the cluster has recorded for the node.
    pub recovered: Epoch,
}

/// The lasting state of a node's paths. A peer whose state has just changed is in none of the sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach {
    /// The peers that answer.
    pub reached: VecSet<NodeId>,
    /// The peers that do not answer.
    pub lost: VecSet<NodeId>,
    /// The peers that answer, but not over TCP.
    pub without_tcp: VecSet<NodeId>,
    /// The node's own paths that lose packets, and the lossy paths of other nodes that the leader
    /// has named.
    #[serde(default)]
    pub losses: Vec<PathLoss>,
}

/// The loss of packets in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathLoss {
    /// The node that sends the packets, and counts them.
    pub from: NodeId,
    /// The node that misses them.
    pub to: NodeId,
    /// The rate.
    pub loss: PacketLoss,
}

/// A node's work for programs. If one of two nodes must leave, the one with such work stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// The node serves a mount.
    Mounts,
    /// The node runs a service.
    Services,
}

/// A hash of a node's configuration. Two hashes with the same `format` and `index` must be equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The version of the encoding that was hashed.
    pub format: u8,
    /// The last entry of Raft's log that the node has applied.
    pub index: u64,
    /// The start of the encoding's blake3.
    pub hash: [u8; 16],
}

/// The facts that only this node knows. `status` finds faults by comparing those of several nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// Which peers the node reaches.
    pub reach: Reach,
    /// The digest of its configuration, if it has one.
    pub digest: Option<Digest>,
    /// Why the cluster does not continue by itself, if nodes have lost their Raft state. Only the
    /// node itself reports that.
    #[serde(skip)]
    pub lost_state: Option<LostState>,
    /// A node that leads the cluster as well as this one, with another log. `pulsar recover` on two
    /// nodes causes that.
    #[serde(default)]
    pub rival: Option<NodeId>,
    /// The peers that have committed other changes than this node. Only the node itself reports
    /// them.
    #[serde(skip)]
    pub split: Vec<OtherSide>,
    /// Why the nodes that this one hears elect no leader. Only the node itself reports that.
    #[serde(skip)]
    pub cold_start: Option<ColdStart>,
}

/// How far a node's Raft store has got. Its disks note that beside their copy of the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorePosition {
    /// The id of the store.
    pub memory: u32,
    /// Its durable count of saves, with the more significant number first.
    pub count: [u64; 2],
}

impl StorePosition {
    /// Whether this is the same store, and it has all that it had at the `noted` position.
    #[must_use]
    pub fn continues(self, noted: StorePosition) -> bool {
        self.memory == noted.memory && self.count >= noted.count
    }
}

/// Voters withhold their votes, because an absent node may have a newer state than they know.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ColdStart {
    /// The voters that wait.
    pub waiting: Vec<NodeId>,
    /// The nodes that answer, and are known to have had a later state.
    pub restored: Vec<NodeId>,
    /// The voters whose disks know a later configuration than any log of the nodes that answer.
    pub with_later_disks: Vec<NodeId>,
    /// The nodes that do not answer.
    pub absent: Vec<NodeId>,
    /// Whether the voters that answer are a majority.
    pub has_majority: bool,
}

/// A peer with another lineage of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OtherSide {
    /// The peer.
    pub node: NodeId,
    /// The last epoch of its lineage.
    pub epoch: Epoch,
    /// Whether its side has a leader, and so a majority.
    pub has_leader: bool,
}

/// Nodes have lost their Raft state, and no majority readmits them. It names the nodes, because
/// they have no [`View`] of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LostState {
    /// The nodes that have lost it.
    pub lost: Vec<String>,
    /// Why the cluster does not continue from its disks.
    pub obstacle: Obstacle,
    /// The node with the newest configuration, among those that answer.
    pub newest: String,
}

/// Why a cluster does not continue from its disks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Obstacle {
    /// This node cannot tell, because it has no disk with a configuration.
    #[default]
    Unknown,
    /// These members do not answer.
    Silent(Vec<String>),
    /// These members still have their Raft state.
    Stores(Vec<String>),
    /// A disk is missing, or knows another configuration than the rest.
    DisksDiffer,
}

/// Why a configuration change did not happen.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No reply came in time. The change may still happen.
    #[error("no majority of the voters answered in time; the change may or may not happen later")]
    Unavailable,
    /// The change is not allowed.
    #[error("{0}")]
    Refused(String),
}

/// The interface of the cluster for the layers above.
///
/// If the cluster declared a live node dead, it readmits the node under a new incarnation, without
/// a restart. A receiver of views sees only the newest one, so a layer may miss the view in which
/// the node was not a member. The layer has lost everything that it held if `member` is false, or
/// if `view.config.nodes[me].incarnation` has changed since it acquired it.
///
/// `view().borrow()` is the fence: it shows an epoch before this node reports [`Layer::Cluster`]
/// for it.
pub trait Cluster: Send + Sync + 'static {
    /// The id of this node.
    fn local(&self) -> NodeId;

    /// The current view. The receiver is notified of each change (a new epoch, or recovery reaching
    /// the next layer).
    fn view(&self) -> watch::Receiver<Arc<View>>;

    /// The end of the node lease. After it, this node must not serve from its caches, because it
    /// may be declared dead at any moment.
    fn lease_until(&self) -> Instant;

    /// The current time on the clock of `lease_until`.
    fn now(&self) -> Instant;

    /// The time for which this process has waited since a moment on that clock. Time limits use
    /// this, because the clock also jumps when somebody sets the date forward.
    fn waited_since(&self, then: Instant) -> Duration {
        self.now().since(then)
    }

    /// Waits for a time that may be shorter than the millisecond of tokio's timers.
    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(time))
    }

    /// Whether the node lease is still valid.
    fn lease_valid(&self) -> bool {
        self.now() < self.lease_until()
    }

    /// Reports that a layer of this node has recovered in an epoch. Outdated reports are ignored.
    fn finish(&self, epoch: Epoch, layer: Layer);

    /// The last layer that this node itself has recovered in the current epoch.
    fn finished(&self) -> Layer {
        self.view().borrow().recovered
    }

    /// How far this node has applied the replicated log. No earlier view is newer than that, and no
    /// later view is older.
    fn position(&self) -> u64 {
        0
    }

    /// Delays the declaration of another node's death, because its daemon restarts at once.
    fn expect_restart(&self, _node: NodeId) {}

    /// Whether this node has seen the process of an incarnation exit. A node that is merely silent
    /// may return with its memory.
    fn has_exited(&self, _life: Life) -> bool {
        false
    }

    /// All incarnations of this node from this one on were those of this process. It rises if
    /// another process has had some, as when somebody reverts the virtual machine.
    fn own_since(&self) -> Incarnation {
        Incarnation(0)
    }

    /// Whether a peer has shown that this machine is from the past, and no recovery has dealt with
    /// its disks yet.
    fn is_restored(&self) -> bool {
        false
    }

    /// The last member in this process's place. `None` until a view shows this one as a member.
    fn predecessor(&self) -> Option<Predecessor> {
        None
    }

    /// Says whether this node has a role now.
    fn set_role(&self, _role: Role, _has: bool) {}

    /// The position of this node's store. `None` below `Level::GUARDS`.
    fn store_position(&self) -> Option<StorePosition> {
        None
    }

    /// Says that a disk of this node has made a write durable.
    fn note_position(&self, _disk_uuid: [u8; 16], _position: Position) {}

    /// This node's findings about its paths and its configuration.
    fn findings(&self) -> Findings {
        Findings::default()
    }

    /// Changes the configuration. Resolves when the change is committed and applied here.
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Applied, ProposeError>>;

    /// The transport for messages to other nodes.
    fn transport(&self) -> Arc<dyn Transport>;
}
