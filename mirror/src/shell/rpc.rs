//! Requests to the disk servers of other nodes, and their replies.
//!
//! Invariant: every request gets exactly one result: the peer's reply, or `None` when the session ends.
//!
//! Excludes: retries of lost requests.

use crate::client::Target;
use crate::message::{Reply, Request, Wire, WriteHead};
use bytes::Bytes;
use cluster::calls::{self, Calls};
use cluster::transport::Receipt;
use cluster::{Channel, DiskId, Epoch, NodeId, Transport};
use std::sync::Arc;

/// A reply with its blocks.
type Answer = (Reply, Vec<Bytes>);
type OnReply = calls::OnReply<Answer>;

pub(crate) struct Rpc {
    transport: Arc<dyn Transport>,
    /// A reply counts only in the epoch of its request.
    pub calls: Calls<(NodeId, Epoch), Answer>,
}

impl Rpc {
    pub(crate) fn new(transport: Arc<dyn Transport>) -> Self {
        Rpc { transport, calls: Calls::default() }
    }

    fn send(&self, node: NodeId, wire: &Wire, parts: Vec<Bytes>) {
        self.transport.send(node, Channel::Mirror, wire.encode(parts));
    }

    /// Sends a request. Calls `on_reply` later, never from within this call.
    pub(crate) fn ask(&self, node: NodeId, epoch: Epoch, disk: DiskId, request: Request, parts: Vec<Bytes>, on_reply: OnReply) {
        let id = self.calls.expect((node, epoch), on_reply);
        self.send(node, &Wire::Request { id, epoch, disk, request }, parts);
    }

    /// Like `ask`, for a group that has room in the peer's window until `room` is dropped.
    pub(crate) fn write(&self, to: Target, epoch: Epoch, head: WriteHead, parts: Vec<Bytes>, room: Receipt, on_reply: OnReply) {
        let id = self.calls.expect((to.node, epoch), on_reply);
        let message = Wire::Request { id, epoch, disk: to.disk, request: Request::Write(head) }.encode(parts);
        self.transport.send_counted(to.node, Channel::Mirror, message, room);
    }

    /// Sends a request that gets no reply.
    pub(crate) fn tell(&self, node: NodeId, epoch: Epoch, disk: DiskId, request: Request) {
        self.send(node, &Wire::Request { id: 0, epoch, disk, request }, Vec::new());
    }

    /// Sends a request and waits for the reply.
    pub(crate) async fn call(&self, node: NodeId, epoch: Epoch, disk: DiskId, request: Request) -> Option<Answer> {
        let call = self.calls.begin((node, epoch));
        self.send(node, &Wire::Request { id: call.number, epoch, disk, request }, Vec::new());
        call.await
    }

    /// Sends a reply that is too small to need room in the peer's window.
    pub(crate) fn answer(&self, node: NodeId, id: u64, epoch: Epoch, reply: Reply) {
        self.send(node, &Wire::Reply { id, epoch, reply }, Vec::new());
    }
}
