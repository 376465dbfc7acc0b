//! Requests to the disk servers of other nodes, and their replies.
//!
//! A link sends its messages in order. So a small reply takes another channel while large writes
//! wait in the link to its peer. A hand-over would otherwise wait for the data of the node that has
//! the other copy.
//!
//! Invariant: every request gets exactly one result: the peer's reply, or `None` when the session
//! ends.
//!
//! Excludes: retries of lost requests.

use crate::client::Target;
use crate::client::window::Size;
use crate::message::{Reply, Request, Wire, WriteHead};
use crate::repairs::positions::Positions;
use crate::shell::governor::Governor;
use bytes::Bytes;
use cluster::calls::{self, Calls};
use cluster::transport::Receipt;
use cluster::{Channel, DiskId, Epoch, Message, NodeId, Transport, VecMap};
use parking_lot::Mutex;
use std::sync::Arc;

/// A reply with its blocks.
type Answer = (Reply, Vec<Bytes>);
type OnReply = calls::OnReply<Answer>;

pub(crate) struct Rpc {
    transport: Arc<dyn Transport>,
    /// See `Server::heard`.
    heard: Arc<Mutex<Positions>>,
    /// See `Server::links`.
    links: Arc<Governor>,
    /// A reply counts only in the epoch of its request.
    pub calls: Calls<(NodeId, Epoch), Answer>,
    /// Each large write or reply to a resync in the link to a peer holds a clone of its entry.
    large_writes: Mutex<VecMap<NodeId, Arc<()>>>,
}

impl Rpc {
    pub(crate) fn new(
        transport: Arc<dyn Transport>,
        heard: Arc<Mutex<Positions>>,
        links: Arc<Governor>,
    ) -> Self {
        Rpc {
            heard,
            links,
            transport,
            calls: Calls::default(),
            large_writes: Mutex::default(),
        }
    }

    /// The channel for a small reply to a peer.
    pub(crate) fn reply_channel(&self, peer: NodeId) -> Channel {
        let would_wait = self
            .large_writes
            .lock()
            .get(&peer)
            .is_some_and(|writes| Arc::strong_count(writes) > 1);
        if would_wait {
            Channel::Reply
        } else {
            Channel::Mirror
        }
    }

    /// Lets small replies overtake a large message, until the transport drops this mark.
    pub(crate) fn mark_if_large(&self, peer: NodeId, bytes: usize) -> Option<Arc<()>> {
        if Size::of(bytes) == Size::Small {
            return None;
        }
        Some(Arc::clone(
            self.large_writes.lock().entry(peer).or_default(),
        ))
    }

    /// Encodes a message with the positions of its epoch. The recovery has spread the older ones.
    pub(crate) fn encode(&self, wire: &Wire, parts: Vec<Bytes>) -> Message {
        let heard = self.heard.lock().since(wire.epoch());
        wire.encode(&heard, parts)
    }

    fn send(&self, node: NodeId, wire: &Wire, parts: Vec<Bytes>) {
        let message = self.encode(wire, parts);
        match wire {
            Wire::Request { request, .. } if request.is_program_read() => {
                self.send_for_program(node, Channel::Mirror, message);
            }
            _ => self.transport.send(node, Channel::Mirror, message),
        }
    }

    /// Sends a message, and tells the governor how long it has waited in the link.
    fn send_for_program(&self, node: NodeId, channel: Channel, message: Message) {
        match self.links.begin_write() {
            Some(service) => self
                .transport
                .send_counted(node, channel, message, Box::new(service)),
            None => self.transport.send(node, channel, message),
        }
    }

    /// Sends a request. Calls `on_reply` later, never from within this call.
    pub(crate) fn ask(
        &self,
        node: NodeId,
        epoch: Epoch,
        disk: DiskId,
        request: Request,
        parts: Vec<Bytes>,
        on_reply: OnReply,
    ) {
        let id = self.calls.expect((node, epoch), on_reply);
        self.send(
            node,
            &Wire::Request {
                id,
                epoch,
                disk,
                request,
            },
            parts,
        );
    }

    /// Like `ask`, for a group that has space in the peer's window until `reservation` is dropped.
    pub(crate) fn write(
        &self,
        to: Target,
        epoch: Epoch,
        head: WriteHead,
        parts: Vec<Bytes>,
        reservation: Receipt,
        on_reply: OnReply,
    ) {
        let id = self.calls.expect((to.node, epoch), on_reply);
        let wire = Wire::Request {
            id,
            epoch,
            disk: to.disk,
            request: Request::Write(head),
        };
        let message = self.encode(&wire, parts);

        let mark = self.mark_if_large(to.node, message.len());
        let receipt = Box::new((reservation, mark, self.links.begin_write()));
        self.transport
            .send_counted(to.node, Channel::Mirror, message, receipt);
    }

    /// Sends a request that gets no reply.
    pub(crate) fn tell(&self, node: NodeId, epoch: Epoch, disk: DiskId, request: Request) {
        self.send(
            node,
            &Wire::Request {
                id: 0,
                epoch,
                disk,
                request,
            },
            Vec::new(),
        );
    }

    /// Sends a request and waits for the reply.
    pub(crate) async fn call(
        &self,
        node: NodeId,
        epoch: Epoch,
        disk: DiskId,
        request: Request,
    ) -> Option<Answer> {
        let call = self.calls.begin((node, epoch));
        self.send(
            node,
            &Wire::Request {
                id: call.number,
                epoch,
                disk,
                request,
            },
            Vec::new(),
        );
        call.await
    }

    /// Sends a reply that is too small to need space in the peer's window.
    pub(crate) fn answer(&self, node: NodeId, id: u64, epoch: Epoch, reply: Reply) {
        self.send_for_program(
            node,
            self.reply_channel(node),
            self.encode(&Wire::Reply { id, epoch, reply }, Vec::new()),
        );
    }
}
