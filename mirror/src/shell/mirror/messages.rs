//! Passes the messages of other nodes to the server, or to the calls that wait for them.

use super::Mirror;
use super::replies::{Question, Replies};
use crate::message::{Reply, Request, Wire, WriteHead, WriteMode, Writer};
use crate::shell::client::Client;
use crate::shell::client::rpc::Rpc;
use crate::shell::server::Server;
use crate::shell::tasks::Tasks;
use cluster::{Channel, Message, NodeId, Peer, Receiver};
use std::sync::{Arc, Weak};
use tokio::sync::Semaphore;

/// Maximum number of requests from other nodes that wait or are being served. Further ones are
/// refused.
const QUESTIONS_WAITING_MAX: usize = 4096;

/// Receives messages from other nodes.
struct MessageHandler {
    client: Weak<Client>,
    server: Weak<Server>,
    rpc: Weak<Rpc>,
    tasks: Weak<Tasks>,
    replies: Weak<Replies>,
    /// One permit for each request that waits or is being served.
    places: Arc<Semaphore>,
}

/// Lets the transport pass the messages of this layer to `mirror`.
pub(super) fn register(mirror: &Mirror) {
    let handler = Arc::new(MessageHandler {
        client: Arc::downgrade(&mirror.client),
        server: Arc::downgrade(&mirror.server),
        rpc: Arc::downgrade(&mirror.rpc),
        tasks: Arc::downgrade(&mirror.tasks),
        replies: Arc::downgrade(&mirror.replies),
        places: Arc::new(Semaphore::new(QUESTIONS_WAITING_MAX)),
    });
    let transport = mirror.cluster.transport();
    transport.register(Channel::Reply, handler.clone());
    transport.register(Channel::Mirror, handler);
}

/// Whether a peer may send a write. It may send its own writes, and repairs, which have no writer.
fn may_write(from: Peer, head: &WriteHead) -> bool {
    let own = Writer {
        node: from.node,
        incarnation: from.incarnation,
    };
    match head.mode {
        WriteMode::Clear => false,
        WriteMode::Repair { .. } if head.writer == Writer::default() => true,
        _ => head.writer == own,
    }
}

impl Receiver for MessageHandler {
    fn receive(&self, from: Peer, message: Message) {
        let Some(server) = self.server.upgrade() else {
            return;
        };
        let Some(rpc) = self.rpc.upgrade() else {
            return;
        };
        let Some(tasks) = self.tasks.upgrade() else {
            return;
        };

        let Some((wire, heard)) = Wire::decode(&message) else {
            tracing::error!(peer = %from.node, "a peer sent a malformed message");
            return;
        };
        server.heard.lock().merge(&heard, wire.epoch());

        let (id, epoch, disk, request) = match wire {
            Wire::Request {
                id,
                epoch,
                disk,
                request,
            } => (id, epoch, disk, request),
            Wire::Reply { id, epoch, reply } => {
                rpc.calls
                    .replied(id, (from.node, epoch), (reply, message.parts));
                return;
            }
        };

        match request {
            // No node may write on behalf of another: order and completeness are tracked by writer.
            Request::Write(head) if !may_write(from, &head) => {
                tracing::error!(
                    peer = %from.node,
                    node = %head.writer.node,
                    "refused a peer's write in the name of another node"
                );
                rpc.answer(from.node, id, epoch, Reply::Refused);
            }
            // A write gets no task, so that writes reach the disk's queue in arrival order.
            Request::Write(head) => {
                let respond = Box::new(move |reply| rpc.answer(from.node, id, epoch, reply));
                server.write(epoch, disk, head, message.parts, respond);
            }
            Request::Completed {
                mirror,
                writer,
                upto,
            } => {
                if writer.node == from.node && writer.incarnation == from.incarnation {
                    server.completed(epoch, disk, mirror, writer, upto);
                }
            }
            Request::Lull(revision) => {
                let Some(client) = self.client.upgrade() else {
                    return;
                };
                tasks.spawn_unboxed(async move {
                    client.lull_here(revision).await;
                    rpc.answer(from.node, id, epoch, Reply::Written);
                });
            }
            request => {
                let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else {
                    // The sender retries after a pause.
                    rpc.answer(from.node, id, epoch, Reply::Refused);
                    return;
                };
                let Some(replies) = self.replies.upgrade() else {
                    return;
                };

                let question = Question {
                    from: from.node,
                    id,
                    epoch,
                    disk,
                    request,
                };
                tasks.spawn_unboxed(async move {
                    let _place = place;
                    replies.answer(&server, &rpc, question).await;
                });
            }
        }
    }

    fn session_ended(&self, node: NodeId) {
        if let Some(rpc) = self.rpc.upgrade() {
            rpc.calls.fail(|(asked, _)| *asked == node);
        }
        if let Some(client) = self.client.upgrade() {
            client.session_ended(node);
        }
    }
}
