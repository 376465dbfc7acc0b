//! Messaging between nodes, as the layers see it.
//!
//! Invariants of every implementation:
//! - Within one *session*, the messages with one sender, receiver and channel arrive in order, each
//!   at most once. A lost message ends the session, and both sides are notified.
//! - A message is delivered only from a node that has proved its identity.
//! - Memory is bounded. A sender of bulk data counts the bytes that wait, and holds further ones
//!   back. A queue that overflows all the same ends its session.
//!
//! Excludes: the meaning of messages.

use crate::gauge::Rates;
use crate::ids::{Incarnation, NodeId};
use crate::member_list::MemberList;
use crate::{VecMap, VecSet};
use bytes::Bytes;
use std::sync::Arc;

/// The protocol that a message belongs to. Each channel has its own ordered stream, so that no
/// channel waits for another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Channel {
    /// Heartbeats and leases.
    Membership = 1,
    /// Replication of the configuration.
    Raft = 2,
    /// Block writes and their acknowledgements, reads, resync: requests to disk servers and their
    /// answers.
    Mirror = 3,
    /// Requests, grants and revocations of tokens.
    Token = 4,
    /// Cluster-wide byte-range locks.
    Lock = 5,
    /// Administration: requests from one daemon to another (`status`, `gc`).
    Admin = 6,
    /// Notices of a change, which all nodes must acknowledge before it completes.
    Notice = 7,
    /// Calls to the owners of resource groups, and their answers.
    Call = 8,
    /// Small answers of disk servers that would wait behind large writes on `Mirror`.
    Reply = 9,
    /// The records of changes, for file systems with `events=on`.
    Feed = 10,
}

impl Channel {
    /// All channels.
    pub const ALL: [Channel; 10] = [
        Channel::Membership,
        Channel::Raft,
        Channel::Mirror,
        Channel::Token,
        Channel::Lock,
        Channel::Admin,
        Channel::Notice,
        Channel::Call,
        Channel::Reply,
        Channel::Feed,
    ];

    /// The version of the channel's messages, which grows with every change of their encoding.
    /// Messages of another version are refused, with an error that names the channel.
    pub fn version(self) -> u8 {
        match self {
            // 2: separate spaces for `flock` and `fcntl` locks, deadlock detection. 3: requests
            // that found the queue full are retried.
            Channel::Lock => 3,
            // 2: reports of blocks whose contents are lost. 3: a mirror offers only its emptiest
            // regions.
            Channel::Mirror => 3,
            // 2: commands that grow a file system and clear free space.
            Channel::Raft => 2,
            _ => 1,
        }
    }
}

/// A message: an encoded head, and bulk data such as whole blocks, which is not copied into the
/// head.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// The layer's own encoding (`postcard`).
    pub head: Bytes,
    /// Bulk data, in order. Each part keeps its length, except on [`Channel::Mirror`]. There the
    /// parts are whole blocks, and the transport may join or split them at the boundaries of
    /// blocks.
    pub parts: Vec<Bytes>,
}

impl Message {
    /// A message without bulk data.
    pub fn new(head: impl Into<Bytes>) -> Self {
        Message {
            head: head.into(),
            parts: Vec::new(),
        }
    }

    /// The size of the whole message in bytes.
    pub fn len(&self) -> usize {
        self.head.len() + self.parts.iter().map(Bytes::len).sum::<usize>()
    }

    /// Whether the message is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The largest message that a transport carries, head and parts together.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;

/// A value that the transport keeps while a message waits at this node. Its `drop` must neither
/// block nor call the transport.
pub type Receipt = Box<dyn Send>;

/// Where a message came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Peer {
    /// The node that sent the message.
    pub node: NodeId,
    /// The incarnation that it announced when the session began.
    pub incarnation: Incarnation,
    /// The session. The number is unique at this receiver and grows with every new connection.
    pub session: u64,
}

/// A layer's receiving end for one channel.
pub trait Receiver: Send + Sync + 'static {
    /// Handles a message. Called in order for one peer. Must not block: pass the message on, or
    /// step a core and return.
    fn receive(&self, from: Peer, message: Message);

    /// The session with a peer has ended. Messages that were sent to it and not answered may or may
    /// not have arrived. Also called when a message could not be sent because no connection could
    /// be made.
    fn session_ended(&self, node: NodeId);
}

/// The sending end.
pub trait Transport: Send + Sync + 'static {
    /// The id of this node.
    fn local(&self) -> NodeId;

    /// Sends a message to a peer. Never blocks and never fails. Connects first if there is no
    /// connection. If that fails, or the queue is full, the message is dropped and `session_ended`
    /// is called on this side. A message to this node itself is delivered directly, by another task
    /// and never from within this call.
    fn send(&self, to: NodeId, channel: Channel, message: Message);

    /// Like `send`, but drops `receipt` once the message has left this node or is lost. That never
    /// waits for the peer's channel. A sender of bulk data counts its receipts, so that it never
    /// fills the queue.
    fn send_counted(&self, to: NodeId, channel: Channel, message: Message, receipt: Receipt) {
        self.send(to, channel, message);
        drop(receipt);
    }

    /// Sets the receiver of a channel's messages. They wait until there is one.
    fn register(&self, channel: Channel, receiver: Arc<dyn Receiver>);

    /// Sets the current incarnation of this daemon, and its peers. New sessions carry the
    /// incarnation, and sessions of older ones end. Called at the start and with every change of
    /// the configuration. A transport that gets its peers in another way needs only the
    /// incarnation.
    fn configure(&self, incarnation: Incarnation, member_list: &MemberList) {
        let _ = (incarnation, member_list);
    }

    /// Sets the cluster's timing, which says how long a peer may be silent. A change can end
    /// sessions.
    fn set_timing(&self, _timing: crate::Timing) {}

    /// Sets the watcher, which is notified when a peer's process has exited. A transport that
    /// cannot detect that never calls it.
    fn watch(&self, watcher: Arc<dyn PeerWatcher>) {
        let _ = watcher;
    }

    /// The peers whose paths have a fault now. A transport that does not probe its peers knows of
    /// none.
    fn path_faults(&self) -> VecMap<NodeId, PathFault> {
        VecMap::new()
    }

    /// The peers whose paths drop large packets, although all messages still arrive.
    fn narrow_paths(&self) -> VecSet<NodeId> {
        VecSet::new()
    }

    /// The loss and the traffic on the paths to the peers. It may leave out idle paths without
    /// loss.
    fn path_rates(&self) -> VecMap<NodeId, Rates> {
        VecMap::new()
    }

    /// A number that grows while a slow network carries parts of messages to a peer. A fast network
    /// and a broken one leave it as it is.
    fn strides(&self, to: NodeId, channel: Channel) -> u64 {
        let _ = (to, channel);
        0
    }
}

/// The fault of the path to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathFault {
    /// The peer has not returned a probe lately. It is down, or the path drops packets in at least
    /// one direction.
    Silent,
    /// The peer answers, but not over TCP. All messages still arrive.
    NoTcp,
}

/// Is notified when the processes of peers have exited.
pub trait PeerWatcher: Send + Sync + 'static {
    /// All incarnations of a peer up to `upto` have definitely ended, and are not merely silent.
    /// Must not block.
    fn process_gone(&self, node: NodeId, upto: Incarnation);

    /// The process of these incarnations has exited, so it does not continue as a new one.
    /// `process_gone` follows.
    fn process_exited(&self, _node: NodeId, _upto: Incarnation) {}
}
