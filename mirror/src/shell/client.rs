//! The client of this node: its state, and the requests that all its parts send to the servers.
//!
//! `interface` takes the calls of the layer above. `writes` runs the core of the write path, and
//! `fetch` reads. `sources` chooses the copies, `inquiry` questions them, and `mending` repairs
//! those that are wrong.

pub(crate) mod backlog;
pub(crate) mod carriers;
pub(crate) mod fetch;
mod free_space;
pub(crate) mod inquiry;
mod interface;
mod lost;
mod lull;
pub(crate) mod mending;
mod newer;
mod owners;
mod queues;
pub(crate) mod rpc;
pub(crate) mod sources;
mod streams;
mod writes;

use crate::api::MirrorError;
use crate::client::{ClientCore, FIRST_COUNTER};
use crate::events::MirrorEvent;
use crate::format::Digest;
use crate::format::digests::digests;
use crate::message::{Reply, Request};
use crate::shell::server::Server;
use crate::shell::server::carriers::Carriers;
use crate::shell::tasks::Tasks;
use backlog::Backlog;
use bytes::Bytes;
use carriers::Deletions;
use cluster::{
    BLOCK_SIZE, BlockNo, Cluster, DiskId, Epoch, Layer, MirrorId, NodeId, VecMap, View, watch,
};
use parking_lot::Mutex;
use rpc::Rpc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, broadcast};
use writes::{Links, Outbox, Tickets};

/// Pause before a refused or lost request is retried.
const RETRY: Duration = Duration::from_millis(20);

pub(crate) struct Client {
    weak: Weak<Client>,
    pub me: NodeId,
    pub cluster: Arc<dyn Cluster>,
    pub server: Arc<Server>,
    pub rpc: Arc<Rpc>,
    core: Mutex<ClientCore>,
    /// Whether the core knows a slow disk. If not, programs need not take its lock to ask.
    has_slow_disks: AtomicBool,
    links: Arc<Links>,
    outbox: Mutex<Outbox>,
    tickets: Mutex<Tickets>,
    wake: Notify,
    closed: watch::Sender<bool>,
    pub events: broadcast::Sender<MirrorEvent>,
    /// The counters of the backlog.
    pub advanced: Mutex<Backlog>,
    /// All nodes that are up know the mirrors up to this one, and so do their carriers. So does
    /// each node that comes up later.
    known: Mutex<VecMap<Carriers, MirrorId>>,
    deletions: Deletions,
    read_queues: queues::ReadQueues,
    stream_reads: streams::StreamReads,
    pub repaired: AtomicU64,
    pub corrupt: AtomicU64,
    pub refused: AtomicU64,
}

impl Client {
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        server: Arc<Server>,
        rpc: Arc<Rpc>,
        events: broadcast::Sender<MirrorEvent>,
        tasks: &Tasks,
    ) -> Arc<Client> {
        let client = Arc::new_cyclic(|weak| Client {
            weak: weak.clone(),
            me: cluster.local(),
            cluster,
            server,
            rpc,
            core: Mutex::default(),
            has_slow_disks: AtomicBool::new(false),
            links: Arc::default(),
            outbox: Mutex::default(),
            tickets: Mutex::default(),
            wake: Notify::new(),
            closed: watch::Sender::new(false),
            events,
            advanced: Mutex::default(),
            known: Mutex::default(),
            deletions: Deletions::default(),
            read_queues: queues::ReadQueues::default(),
            stream_reads: streams::StreamReads::default(),
            repaired: AtomicU64::new(0),
            corrupt: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        });

        client
            .server
            .clock
            .fetch_max(FIRST_COUNTER, Ordering::AcqRel);

        client.start_sending(tasks);
        client
    }

    /// Waits until this node may read: it is a member, its lease is valid, and the mirrors have
    /// recovered.
    pub(crate) async fn ready(&self) -> Result<Arc<View>, MirrorError> {
        let mut views = self.cluster.view();
        let mut closed = self.closed.subscribe();
        loop {
            if *closed.borrow() {
                return Err(MirrorError::Shutdown);
            }

            let view = views.borrow_and_update().clone();
            let waits = !view.member || view.recovered < Layer::Mirror;
            if !waits && self.cluster.lease_valid() {
                return Ok(view);
            }

            tokio::select! {
                biased;
                _ = closed.wait_for(|c| *c) => {}
                changed = views.changed(), if waits => {
                    if changed.is_err() {
                        return Err(MirrorError::Shutdown);
                    }
                }
                () = tokio::time::sleep(RETRY), if !waits => {}
            }
        }
    }

    /// Waits until the view changes, or a short timeout expires. Returns at once if `epoch` is
    /// over.
    pub(crate) async fn pause(&self, epoch: Epoch) {
        let mut views = self.cluster.view();
        if views.borrow_and_update().epoch() != epoch {
            return;
        }
        tokio::select! {
            biased;
            _ = views.changed() => {}
            () = tokio::time::sleep(RETRY) => {}
        }
    }

    /// Sends a request to a disk's server, here or on another node. Returns `None` if the session
    /// or the epoch has ended.
    pub(crate) async fn ask(
        &self,
        epoch: Epoch,
        node: NodeId,
        disk: DiskId,
        request: Request,
    ) -> Option<(Reply, Vec<Bytes>)> {
        let mut views = self.cluster.view();
        let newer = views.wait_for(|v| v.epoch() > epoch);
        if node == self.me {
            // The server may wait for a hung disk that the next epoch drops.
            return tokio::select! {
                biased;
                reply = self.server.serve(epoch, disk, request) => Some(reply),
                _ = newer => None,
            };
        }

        let reply = tokio::select! {
            biased;
            reply = self.rpc.call(node, epoch, disk, request) => reply,
            _ = newer => None,
        };
        if reply.as_ref().is_some_and(|(_, blocks)| !blocks.is_empty())
            && views.borrow().recovered < Layer::Mirror
        {
            self.advanced.lock().compared += 1;
        }
        reply
    }

    pub(super) fn check_block(view: &View, block: BlockNo) -> Result<(), MirrorError> {
        match view.config.mirrors.get(&block.mirror) {
            Some(m) if block.index < m.blocks => Ok(()),
            _ => Err(MirrorError::NoSuchBlock { block }),
        }
    }

    /// Stops the client. All pending calls fail with `Shutdown`.
    pub(crate) fn close(&self) {
        self.closed.send_replace(true);
        self.step(|core, out| core.close(out));
    }

    #[cfg(test)]
    pub(crate) fn show(&self) -> String {
        self.core.lock().show()
    }

    pub(crate) fn backlog(&self) -> Backlog {
        let mut backlog = self.advanced.lock().clone();
        backlog.has_slow_disks = self.has_slow_disks.load(Ordering::Relaxed);
        for (mirror, disks) in self.core.lock().awaited() {
            match disks {
                Some(disks) => backlog.awaited.extend(disks),
                None => {
                    backlog.unreachable.insert(mirror);
                }
            }
        }

        for (id, disk) in self.server.disks() {
            for (writer, strides) in disk.strides() {
                backlog.strides.insert((id, writer), strides);
            }
        }
        backlog
    }

    /// Number of groups that were submitted and are not complete.
    pub(crate) fn waiting(&self) -> usize {
        self.core.lock().waiting()
    }
}

/// The digest of each block of some parts.
pub(super) fn digests_of(parts: &[Bytes]) -> Vec<Digest> {
    digests(&Vec::from_iter(
        parts.iter().flat_map(|part| part.chunks(BLOCK_SIZE)),
    ))
}
