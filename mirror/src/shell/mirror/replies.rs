//! Flow control for replies to the questions of other nodes. A slow link makes the replies wait,
//! and then the questions.
//!
//! Invariants:
//! - Replies take at most their shares of the peer's window (`window`). Those of one size enter
//!   their link in the order in which they were ready.
//! - A disk prepares only a few large replies for each peer. So a slow peer or a disk that hangs
//!   holds up no other.
//! - Resyncs have budgets of their own. So one that rests holds up no program.
//!
//! Excludes: the replies to writes, which are tiny, and as few as the writer's groups in flight.

use crate::client::window::Size;
use crate::message::{Reply, Request, UNCERTAIN_BYTES, Wire};
use crate::server::governor::Chore;
use crate::shell::client::rpc::Rpc;
use crate::shell::server::Server;
use cluster::transport::Receipt;
use cluster::{BLOCK_SIZE, Channel, Cluster, DiskId, Epoch, NodeId, Transport, VecMap};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The bytes of replies that one disk reads for one peer, or that wait for space in the link.
const PREPARED_BYTES: usize = 16 << 20;
/// A reply of this size never waits for the window. The number of questions limits the memory of
/// such replies.
const TINY_BYTES: usize = 8 * BLOCK_SIZE;
/// The approximate size of a block's entry in a list of tags or changes.
const ENTRY_BYTES: usize = 64;

/// Budgets of bytes. Each exists only while it is in use.
struct Budgets<K>(Mutex<VecMap<K, Weak<Semaphore>>>);

impl<K: Ord> Budgets<K> {
    /// Waits for `bytes` of a budget of `total` bytes. A larger demand takes the whole budget.
    async fn take(&self, key: K, total: usize, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let budget = {
            let mut all = self.0.lock();
            all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
                let budget = Arc::new(Semaphore::new(total));
                all.retain(|_, budget| budget.strong_count() > 0);
                all.insert(key, Arc::downgrade(&budget));
                budget
            })
        };
        budget
            .acquire_many_owned(bytes.min(total) as u32)
            .await
            .ok()
    }
}

/// A request of another node that is not a write.
pub(crate) struct Question {
    pub from: NodeId,
    pub id: u64,
    pub epoch: Epoch,
    pub disk: DiskId,
    pub request: Request,
}

pub(crate) struct Replies {
    cluster: Arc<dyn Cluster>,
    transport: Arc<dyn Transport>,
    prepared: Budgets<(NodeId, DiskId, Size, Option<Chore>)>,
    /// The replies to resyncs that may be in a link or wait for it, ahead of those to programs.
    background: Budgets<(NodeId, Chore)>,
    in_link: Budgets<(NodeId, Size)>,
}

impl Replies {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Replies {
        let transport = cluster.transport();
        Replies {
            cluster,
            transport,
            prepared: Budgets(Mutex::default()),
            background: Budgets(Mutex::default()),
            in_link: Budgets(Mutex::default()),
        }
    }

    /// Serves a question, and returns when the reply is in the link.
    pub(crate) async fn answer(
        &self,
        server: &Server,
        rpc: &Rpc,
        Question {
            from,
            id,
            epoch,
            disk,
            request,
        }: Question,
    ) {
        let expected = reply_bytes(&request);
        let chore = server.chore_of(&request);
        let is_program_read = request.is_program_read();
        let _prepared = match expected {
            ..=TINY_BYTES => None,
            _ => {
                self.prepared
                    .take(
                        (from, disk, Size::of(expected), chore),
                        PREPARED_BYTES,
                        expected,
                    )
                    .await
            }
        };

        let (reply, parts) = server.serve(epoch, disk, request).await;
        let message = rpc.encode(&Wire::Reply { id, epoch, reply }, parts);
        // Without their heads, two replies of 1 MiB fit into the share.
        let bytes = (message.len() - message.head.len()).max(message.head.len());
        let size = Size::of(bytes);
        let reserve = async {
            let in_link = self.in_link.take((from, size), size.share(), bytes);
            let Some(chore) = chore else {
                let service = if is_program_read {
                    server.links.begin_write()
                } else {
                    None
                };
                return Box::new((service, in_link.await)) as Receipt;
            };

            let ahead = self
                .background
                .take((from, chore), Size::Large.share(), bytes)
                .await;
            let turn = server.links.turn(chore).await;
            Box::new((ahead, turn, in_link.await, rpc.mark_if_large(from, bytes)))
        };

        let mut views = self.cluster.view();
        tokio::select! {
            biased;
            receipt = reserve => {
                let channel = if bytes <= TINY_BYTES {
                    rpc.reply_channel(from)
                } else {
                    Channel::Mirror
                };
                self.transport.send_counted(from, channel, message, receipt);
            }
            // The peer asks again in the new epoch. Old replies would delay its recovery.
            _ = views.wait_for(|view| view.epoch() > epoch) => {
                let reply = Reply::Stale { epoch: self.cluster.view().borrow().epoch() };
                let stale = rpc.encode(&Wire::Reply { id, epoch, reply }, Vec::new());
                self.transport.send(from, Channel::Mirror, stale);
            }
        }
    }
}

/// Estimates the size of the reply to a request.
fn reply_bytes(request: &Request) -> usize {
    match request {
        Request::Read { blocks, .. }
        | Request::Reread { blocks, .. }
        | Request::ReadOlder { blocks, .. } => blocks.len() * BLOCK_SIZE,
        Request::Tags { count, .. } | Request::Changed { count, .. } => {
            *count as usize * ENTRY_BYTES
        }
        Request::Uncertain { .. } => UNCERTAIN_BYTES,
        _ => 0,
    }
}
