//! `Mirrors` for this node: runs the core of the write path, and asks the servers.
//!
//! Invariant: one caller at a time performs the outputs of the core, in order, and outside the
//! core's lock.
//!
//! Excludes: the work of the servers, and reads (`fetch`).

pub(crate) mod fetch;
pub(crate) mod inquiry;
mod lost;
pub(crate) mod newer;
pub(crate) mod owners;
mod queues;
pub(crate) mod rpc;

use crate::api::{
    BlockRead, Completion, MirrorError, Mirrors, Origin, Ownership, RegionFree, Space, Tag,
    Version, WriteGroup,
};
use crate::client::window::Window;
use crate::client::{ClientCore, FIRST_COUNTER, Facts, Output, Target};
use crate::contents::count_blocks;
use crate::events::MirrorEvent;
use crate::format::Digest;
use crate::format::digests::digests;
use crate::message::{Reply, Request, TAGS_MAX, WriteHead, Writer};
use crate::shell::client::rpc::Rpc;
use crate::shell::meters;
use crate::shell::mirror::backlog::Backlog;
use crate::shell::mirror::config_sync::{Carriers, Deletions};
use crate::shell::server::Server;
use crate::shell::tasks::{Tasks, parallel};
use bytes::Bytes;
use cluster::config::{Member, MemberState, Revert};
use cluster::{
    BLOCK_SIZE, BlockNo, BoxFuture, Cluster, DiskId, Epoch, FsId, Layer, MirrorId, NodeId, VecMap,
    View, watch,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, broadcast, oneshot};

/// Pause before a refused or lost request is retried.
const RETRY: Duration = Duration::from_millis(20);
/// A group with this many blocks gets its digests in a task of its own, so that one caller can keep
/// several processors busy.
const HASH_ASIDE_MIN: usize = 64;

#[derive(Default)]
struct Outbox {
    queue: VecDeque<Output>,
    draining: bool,
}

/// Callers that wait for their groups.
#[derive(Default)]
struct Tickets {
    last: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Result<Version, MirrorError>>>,
}

/// The space in the links to the peers.
#[derive(Default)]
struct Links {
    /// Locked after the core, and never during a call to the transport.
    window: Mutex<Window>,
    /// Signalled when mirrors wait, and a link has space again.
    has_space: Notify,
}

/// The space that a group takes in the link to a peer, until the transport drops it.
struct Reservation {
    links: Arc<Links>,
    peer: NodeId,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.links.window.lock().give_back(self.peer, self.bytes) {
            self.links.has_space.notify_one();
        }
    }
}

/// A copy that can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    pub disk: DiskId,
    pub node: NodeId,
    pub state: MemberState,
}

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
            repaired: AtomicU64::new(0),
            corrupt: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        });

        client
            .server
            .clock
            .fetch_max(FIRST_COUNTER, Ordering::AcqRel);

        tasks.spawn(Client::tick_while_needed(Arc::downgrade(&client)));
        tasks.spawn(Client::send_when_links_have_space(
            Arc::downgrade(&client),
            Arc::clone(&client.links),
        ));
        for carriers in [Carriers::All, Carriers::Flash] {
            tasks.spawn(Arc::clone(&client).send_after_deletions(carriers));
        }
        client
    }

    /// Ticks every `RETRY` while the core has something to retry or to announce.
    async fn tick_while_needed(weak: Weak<Client>) {
        while let Some(client) = weak.upgrade() {
            let needs_tick = client.core.lock().needs_tick();
            if !needs_tick {
                client.wake.notified().await;
                continue;
            }

            drop(client);
            tokio::time::sleep(RETRY).await;
            let Some(client) = weak.upgrade() else {
                return;
            };
            client.tick();
        }
    }

    /// Lets the waiting mirrors send, in the window's order, whenever a link has space again.
    async fn send_when_links_have_space(weak: Weak<Client>, links: Arc<Links>) {
        loop {
            links.has_space.notified().await;
            let Some(client) = weak.upgrade() else {
                return;
            };

            let lease = client.cluster.lease_valid();
            client.step(|core, out| {
                let line = links
                    .window
                    .lock()
                    .next_round(|mirror| core.bytes_before_small(mirror));
                for mirror in line {
                    client.pump_in(core, mirror, lease, out);
                }
            });
            if !lease {
                // Nothing was sent, so the ticks must try again.
                client.wake.notify_one();
            }
        }
    }

    /// Sends the groups that `deletions` has held back, whenever it releases them.
    async fn send_after_deletions(self: Arc<Self>, carriers: Carriers) {
        loop {
            self.deletions.release(&self, carriers).await;
            self.tick();
            self.wake.notify_one();
        }
    }

    /// Handles a new view of the cluster.
    pub(crate) fn view_changed(&self, view: &View) {
        let facts = facts(view);
        self.deletions.follow(&view.config);
        self.step(|core, out| {
            // The core forgets the groups of a former incarnation and of a deleted mirror, but the
            // peers do not.
            if let Some(writer) = core.writer() {
                for (mirror, groups) in core.completed() {
                    self.server.completions.lock().note(writer, mirror, groups)
                }
            }
            core.view(facts, out);
            self.links
                .window
                .lock()
                .retain(|mirror| core.has_work(mirror));
        });

        let busy = self.core.lock().busy();
        for mirror in busy {
            self.pump(mirror);
        }
        self.wake.notify_one();
    }

    pub(crate) fn session_ended(&self, node: NodeId) {
        self.core.lock().session_ended(node);
        self.wake.notify_one();
    }

    fn tick(&self) {
        let lease = self.cluster.lease_valid();
        self.step(|core, out| core.tick(lease, out));
        let busy = self.core.lock().busy();
        for mirror in busy {
            self.pump(mirror);
        }
    }

    fn pump(&self, mirror: MirrorId) {
        let lease = self.cluster.lease_valid();
        self.step(|core, out| self.pump_in(core, mirror, lease, out));
    }

    fn pump_in(&self, core: &mut ClientCore, mirror: MirrorId, lease: bool, out: &mut Vec<Output>) {
        let mut take_space = |targets: &[Target], bytes| {
            let peers: Vec<NodeId> = targets
                .iter()
                .map(|target| target.node)
                .filter(|node| *node != self.me)
                .collect();
            self.links.window.lock().take(mirror, &peers, bytes)
        };

        let may_send = lease && !self.deletions.holds(mirror);
        core.pump(
            mirror,
            may_send,
            &mut || self.server.clock.fetch_add(1, Ordering::AcqRel) + 1,
            &mut take_space,
            out,
        );
    }

    /// Steps the core and performs its outputs. Outputs keep the order of the steps.
    fn step(&self, f: impl FnOnce(&mut ClientCore, &mut Vec<Output>)) {
        {
            let mut core = self.core.lock();
            let mut out = Vec::new();
            f(&mut core, &mut out);
            if cfg!(test) {
                core.check_invariants();
            }

            if out.is_empty() {
                return;
            }

            // The outputs enter the outbox under the core's lock, which fixes their order.
            let mut outbox = self.outbox.lock();
            outbox.queue.extend(out);
            if outbox.draining {
                // The caller that drains the outbox also performs these.
                return;
            }
            outbox.draining = true;
        }

        // No lock is held during `perform`: a reply from this node's server may step the core
        // again.
        loop {
            let next = {
                let mut outbox = self.outbox.lock();
                let next = outbox.queue.pop_front();
                outbox.draining = next.is_some();
                next
            };
            match next {
                Some(output) => self.perform(output),
                None => return,
            }
        }
    }

    fn perform(&self, output: Output) {
        match output {
            Output::Send {
                target,
                epoch,
                head,
                data,
                bytes,
            } => self.send(target, epoch, head, data, bytes),
            Output::Completed {
                target,
                epoch,
                mirror,
                writer,
                upto,
            } => {
                if target.node == self.me {
                    self.server
                        .completed(epoch, target.disk, mirror, writer, upto);
                } else {
                    self.rpc.tell(
                        target.node,
                        epoch,
                        target.disk,
                        Request::Completed {
                            mirror,
                            writer,
                            upto,
                        },
                    );
                }
            }
            Output::Done(ticket, result) => {
                let waiting = self.tickets.lock().waiting.remove(&ticket);
                if let Some(waiting) = waiting {
                    // This completes the future of `submit_as`, for which the driver of `sld`
                    // waits.
                    let _ = waiting.send(result);
                }
            }
        }
    }

    fn send(&self, target: Target, epoch: Epoch, head: WriteHead, data: Vec<Bytes>, bytes: usize) {
        let mirror = head.mirror;
        let wseq = head.wseq;
        let disk = target.disk;
        let weak = self.weak.clone();
        let answered = move |reply: Option<Reply>| {
            let Some(client) = weak.upgrade() else { return };
            let pause = match reply {
                Some(Reply::WrittenSlowly { pause_us }) => {
                    Some(Duration::from_micros(pause_us.into()))
                }
                _ => None,
            };
            match reply {
                Some(Reply::Written | Reply::WrittenSlowly { .. }) => {
                    *client.advanced.lock().written.entry(disk).or_default() += 1;
                    client.step(|core, out| {
                        let has_slow = core.set_pause(disk, pause);
                        client.has_slow_disks.store(has_slow, Ordering::Relaxed);
                        core.written(mirror, wseq, disk, epoch, out);
                    });
                    client.pump(mirror);
                }
                other => {
                    if other == Some(Reply::Refused) {
                        tracing::warn!(
                            "{disk} refused group {wseq} of {mirror}: it is malformed, or follows \
                             a lost one"
                        );
                    }
                    client.core.lock().lost(mirror, wseq, disk, epoch);
                }
            }

            client.wake.notify_one();
        };

        // `Server::write` takes the group, here or on the disk's node. There the message arrives in
        // `shell/mirror.rs`.
        if target.node == self.me {
            self.server.write(
                epoch,
                disk,
                head,
                data,
                Box::new(move |reply| answered(Some(reply))),
            );
        } else {
            let on_reply =
                Box::new(move |reply: Option<(Reply, Vec<Bytes>)>| answered(reply.map(|(r, _)| r)));
            let reservation = Box::new(Reservation {
                links: Arc::clone(&self.links),
                peer: target.node,
                bytes,
            });
            self.rpc
                .write(target, epoch, head, data, reservation, on_reply);
        }
    }

    /// Checks that a group's blocks exist. Panics if the caller has built a malformed group.
    fn check_group(view: &View, mirror: MirrorId, group: &WriteGroup) -> Result<(), MirrorError> {
        let mut result = Ok(());
        for write in &group.writes {
            let is_whole = write
                .data
                .as_ref()
                .is_none_or(|data| data.len() == write.len as usize * BLOCK_SIZE);
            assert!(
                is_whole && write.block.mirror == mirror,
                "a group's writes are whole blocks of one mirror"
            );

            let last = BlockNo::new(mirror, write.block.index.saturating_add(write.len - 1));
            if let Err(error) = Self::check_block(view, last) {
                result = Err(error);
            }
        }

        assert!(
            group.weight() <= WriteGroup::BLOCKS_MAX,
            "a group is bounded"
        );
        result
    }

    /// Returns the ticket for a new group, and the receiver of the group's result.
    fn new_ticket(&self) -> (u64, oneshot::Receiver<Result<Version, MirrorError>>) {
        let (tx, rx) = oneshot::channel();
        let mut tickets = self.tickets.lock();
        tickets.last += 1;
        let ticket = tickets.last;
        tickets.waiting.insert(ticket, tx);
        (ticket, rx)
    }

    /// Computes the digests of a queued group in a task of its own, and then sends the group.
    fn hash_aside(&self, mirror: MirrorId, ticket: u64, contents: Vec<Bytes>) {
        let client = self.weak.clone();
        tokio::spawn(async move {
            let digests = digests_of(&contents);
            let Some(client) = client.upgrade() else {
                return;
            };
            client.core.lock().hashed(mirror, ticket, digests);
            client.pump(mirror);
            client.wake.notify_one();
        });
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

    /// The copies that may answer for a mirror's blocks, the best one first. There are none while
    /// an in-sync copy is away: it may return with a write that the others lack, and recovery would
    /// keep that.
    pub(crate) fn sources(&self, view: &View, mirror: MirrorId, salt: u32) -> Vec<Source> {
        if is_blocked(view, mirror) {
            Vec::new()
        } else {
            self.reachable(view, mirror, salt)
        }
    }

    /// In-sync copies of a mirror that can be reached, the best one first. They suffice for an
    /// estimate of the space.
    pub(crate) fn reachable(&self, view: &View, mirror: MirrorId, salt: u32) -> Vec<Source> {
        let mut sources = sources(view, mirror);
        sources.retain(|s| s.state == MemberState::InSync);
        if !sources.is_empty() {
            let by = salt as usize % sources.len();
            sources.rotate_left(by);
        }
        sources.sort_by_key(|s| s.node != self.me);
        sources
    }

    pub(super) fn check_block(view: &View, block: BlockNo) -> Result<(), MirrorError> {
        match view.config.mirrors.get(&block.mirror) {
            Some(m) if block.index < m.blocks => Ok(()),
            _ => Err(MirrorError::NoSuchBlock { block }),
        }
    }

    /// Sends a request to the `copies` of a mirror until `accept` takes a reply.
    pub(super) async fn ask_any<T>(
        &self,
        mirror: MirrorId,
        copies: fn(&Client, &View, MirrorId, u32) -> Vec<Source>,
        make: impl Fn() -> Request + Send + Sync,
        accept: impl Fn(Reply) -> Option<T> + Send + Sync,
    ) -> Result<T, MirrorError> {
        loop {
            let view = self.ready().await?;
            if !view.config.mirrors.contains_key(&mirror) {
                return Err(MirrorError::NoSuchBlock {
                    block: BlockNo::new(mirror, 0),
                });
            }

            for source in copies(self, &view, mirror, 0) {
                let reply = self
                    .ask(view.epoch(), source.node, source.disk, make())
                    .await;
                if let Some(answer) = reply.and_then(|(r, _)| accept(r))
                    && self.cluster.lease_valid()
                {
                    return Ok(answer);
                }
            }

            self.pause(view.epoch()).await;
        }
    }

    /// Waits until all nodes know a mirror. A node that lags behind would take a pointer into it
    /// for damage. Returns false if the caller must try again.
    async fn is_known_to_all(&self, view: &View, mirror: MirrorId) -> bool {
        let carriers = Carriers::of(&view.config, mirror);
        let known = self.known.lock().get(&carriers).copied();
        if Some(mirror) <= known {
            return true;
        }
        // An offline repair has read its mirrors from the disks, and stores no configuration there.
        if self.server.is_offline() {
            return true;
        }

        let newest = MirrorId(view.config.next.mirror - 1);
        let ask = |node| -> BoxFuture<'_, _> {
            let request = carriers.request(newest, None);
            Box::pin(self.ask(view.epoch(), node, DiskId(0), request))
        };
        let replies = parallel(usize::MAX, view.config.up().into_iter().map(ask).collect()).await;
        let is_known = replies
            .iter()
            .all(|reply| matches!(reply, Some((Reply::Written, _))));
        if is_known {
            self.known.lock().insert(carriers, newest);
        }
        is_known
    }

    /// Returns the blocks of a region that are free on all copies in sync. Another node's free may
    /// have reached only some.
    async fn free_everywhere(
        &self,
        view: &View,
        mirror: MirrorId,
        region: u32,
    ) -> Option<RegionFree> {
        let ask = |source: Source| -> BoxFuture<'_, _> {
            Box::pin(self.ask(
                view.epoch(),
                source.node,
                source.disk,
                Request::RegionFree { mirror, region },
            ))
        };
        let asked: Vec<_> = self.sources(view, mirror, 0).into_iter().map(ask).collect();
        let mut maps = Vec::new();

        for reply in parallel(asked.len(), asked).await {
            let (Reply::Free { words, clock }, _) = reply? else {
                return None;
            };
            self.server.clock.fetch_max(clock, Ordering::AcqRel);
            maps.push(words);
        }

        let words = maps
            .into_iter()
            .reduce(|all, one| all.iter().zip(one).map(|(all, one)| all & one).collect())?;
        self.cluster.lease_valid().then_some(RegionFree { words })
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

/// Copies of a mirror on disks that can be reached.
pub(crate) fn sources(view: &View, mirror: MirrorId) -> Vec<Source> {
    let config = &view.config;
    let Some(info) = config.mirrors.get(&mirror) else {
        return Vec::new();
    };

    let served = info.members.iter().filter(|m| config.serves(m.disk));
    served
        .filter_map(|m| {
            Some(Source {
                disk: m.disk,
                node: config.node_of(m.disk)?,
                state: m.state,
            })
        })
        .collect()
}

/// Whether a mirror waits for an in-sync copy that cannot be reached.
fn is_blocked(view: &View, mirror: MirrorId) -> bool {
    let is_away =
        |copy: &Member| copy.state == MemberState::InSync && !view.config.serves(copy.disk);
    view.config
        .mirrors
        .get(&mirror)
        .is_some_and(|info| info.members.iter().any(is_away))
}

/// The copies of a mirror that take writes. There are none while an in-sync copy is away, or if no
/// copy is in sync.
fn targets(view: &View, mirror: MirrorId) -> Vec<Target> {
    let reachable = sources(view, mirror);
    let has_current = reachable
        .iter()
        .any(|copy| copy.state == MemberState::InSync);
    if is_blocked(view, mirror) || !has_current {
        return Vec::new();
    }

    reachable
        .iter()
        .filter(|copy| !matches!(copy.state, MemberState::Stale { .. }))
        .map(|copy| Target {
            disk: copy.disk,
            node: copy.node,
        })
        .collect()
}

/// Extracts what the core needs from a view.
pub(crate) fn facts(view: &View) -> Facts {
    let config = &view.config;
    let writer = config
        .nodes
        .get(&view.me)
        .filter(|_| view.member)
        .map(|n| Writer {
            node: view.me,
            incarnation: n.incarnation,
        });

    let mirrors = config.mirrors.keys().map(|id| (*id, targets(view, *id)));
    let mut reverts = VecMap::new();
    for (fs, info) in &config.filesystems {
        let revert = config.last_revert(*fs);
        if revert != Revert::default() {
            reverts.extend(info.mirrors.iter().map(|mirror| (*mirror, revert)));
        }
    }

    Facts {
        epoch: view.epoch(),
        writer,
        ready: view.recovered >= Layer::Mirror,
        mirrors: mirrors.collect(),
        reverts,
    }
}

impl Mirrors for Client {
    fn completions(&self, node: NodeId) -> Vec<Completion> {
        self.server.completions.lock().of(node)
    }

    fn submit_as(
        &self,
        origin: Option<Origin>,
        mirror: MirrorId,
        group: WriteGroup,
    ) -> BoxFuture<'static, Result<Version, MirrorError>> {
        let view = self.cluster.view().borrow().clone();
        self.deletions.check(&view.config);
        if let Err(error) = Self::check_group(&view, mirror, &group) {
            return Box::pin(std::future::ready(Err(error)));
        }
        if *self.closed.borrow() {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        }

        let running = meters::WRITE.begin();
        let contents: Vec<Bytes> = group
            .writes
            .iter()
            .filter_map(|write| write.data.clone())
            .collect();
        let blocks = count_blocks(&contents);
        meters::WRITE.moved(blocks * BLOCK_SIZE);

        // The group takes its place in the queue within this call, even if its digests come later.
        // So groups keep the order of the calls.
        let hashes_here = blocks < HASH_ASIDE_MIN;
        let digests = hashes_here.then(|| digests_of(&contents));
        let (ticket, rx) = self.new_ticket();
        let lease = self.cluster.lease_valid();
        self.step(|core, out| {
            core.submit(origin, mirror, group, digests, ticket, out);
            self.pump_in(core, mirror, lease, out);
        });
        if !lease {
            // Nothing was sent, so the ticks must try again.
            self.wake.notify_one();
        }
        if !hashes_here {
            self.hash_aside(mirror, ticket, contents);
        }

        Box::pin(async move {
            let _running = running;
            rx.await.unwrap_or(Err(MirrorError::Shutdown))
        })
    }

    fn read(
        &self,
        blocks: Vec<BlockNo>,
    ) -> BoxFuture<'static, Result<Vec<BlockRead>, MirrorError>> {
        let Some(client) = self.weak.upgrade() else {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        };
        Box::pin(async move {
            let _running = meters::READ.begin();
            meters::READ.moved(blocks.len() * BLOCK_SIZE);
            client.read_blocks(blocks).await
        })
    }

    fn refused(
        &self,
        fs: FsId,
        mirror: MirrorId,
        claims: Vec<Ownership>,
    ) -> BoxFuture<'static, Result<BTreeSet<u32>, MirrorError>> {
        let Some(client) = self.weak.upgrade() else {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        };
        let asker = owners::writer(&self.cluster.view().borrow());
        Box::pin(async move { owners::refused(&client, asker, fs, mirror, claims).await })
    }

    fn tags(
        &self,
        first: BlockNo,
        count: u32,
    ) -> BoxFuture<'static, Result<Vec<(Tag, Version)>, MirrorError>> {
        let Some(client) = self.weak.upgrade() else {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        };
        Box::pin(async move { client.tags_of(first, count).await })
    }

    fn newer(
        &self,
        first: BlockNo,
        counter: u64,
    ) -> BoxFuture<'_, Result<crate::api::Newer, MirrorError>> {
        Box::pin(self.newer_than(first, counter))
    }

    fn compare(&self, first: BlockNo, count: u32) -> BoxFuture<'static, Result<bool, MirrorError>> {
        let Some(client) = self.weak.upgrade() else {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        };
        Box::pin(async move {
            crate::shell::repairs::scrub::compare(&client, first, count.min(TAGS_MAX)).await
        })
    }

    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        Box::pin(async move {
            let Ok(view) = self.ready().await else {
                return first;
            };

            let mut found = Vec::new();
            for source in self.sources(&view, first.mirror, 0) {
                let request = Request::SkipEmpty {
                    mirror: first.mirror,
                    first: first.index,
                };
                let Some((Reply::Index(index), _)) = self
                    .ask(view.epoch(), source.node, source.disk, request)
                    .await
                else {
                    return first;
                };
                found.push(BlockNo::new(first.mirror, index));
            }

            found.into_iter().min().unwrap_or(first).max(first)
        })
    }

    fn region_free(
        &self,
        mirror: MirrorId,
        region: u32,
    ) -> BoxFuture<'static, Result<RegionFree, MirrorError>> {
        let Some(client) = self.weak.upgrade() else {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        };
        Box::pin(async move {
            loop {
                let view = client.ready().await?;
                let blocks = view.config.mirrors.get(&mirror).map_or(0, |m| m.blocks);
                if region >= blocks.div_ceil(crate::api::REGION_BLOCKS) {
                    let block =
                        BlockNo::new(mirror, region.saturating_mul(crate::api::REGION_BLOCKS));
                    return Err(MirrorError::NoSuchBlock { block });
                }
                if client.is_known_to_all(&view, mirror).await
                    && let Some(free) = client.free_everywhere(&view, mirror, region).await
                {
                    return Ok(free);
                }

                client.pause(view.epoch()).await;
            }
        })
    }

    fn space(&self, mirror: MirrorId) -> BoxFuture<'static, Result<Space, MirrorError>> {
        let Some(client) = self.weak.upgrade() else {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        };
        Box::pin(async move {
            let accept = |reply| match reply {
                Reply::Space(space) => Some(space),
                _ => None,
            };
            client
                .ask_any(
                    mirror,
                    Client::reachable,
                    || Request::Space { mirror },
                    accept,
                )
                .await
        })
    }

    fn free_counts(&self, mirrors: Vec<MirrorId>) -> BoxFuture<'_, Option<Vec<(MirrorId, u64)>>> {
        Box::pin(async move {
            let view = self.ready().await.ok()?;
            let mut by_node: VecMap<NodeId, Vec<(MirrorId, DiskId)>> = VecMap::new();
            for mirror in mirrors {
                let source = *self.reachable(&view, mirror, 0).first()?;
                by_node
                    .entry(source.node)
                    .or_default()
                    .push((mirror, source.disk));
            }

            let ask = |(node, copies): (&NodeId, &Vec<_>)| -> BoxFuture<'_, _> {
                Box::pin(self.ask(
                    view.epoch(),
                    *node,
                    DiskId(0),
                    Request::CountFree(copies.clone()),
                ))
            };
            let asked: Vec<_> = by_node.iter().map(ask).collect();
            let mut all = Vec::new();

            for (reply, copies) in parallel(usize::MAX, asked)
                .await
                .into_iter()
                .zip(by_node.into_values())
            {
                match reply? {
                    (Reply::Counts(counts), _) if counts.len() == copies.len() => {
                        all.extend(copies.into_iter().map(|(mirror, _)| mirror).zip(counts));
                    }
                    _ => return None,
                }
            }

            Some(all)
        })
    }

    fn scatter_pause(&self, mirror: MirrorId) -> Option<Duration> {
        if !self.has_slow_disks.load(Ordering::Relaxed) {
            return None;
        }
        self.core.lock().scatter_pause(mirror)
    }

    fn advance_clock(&self, seen: u64) -> u64 {
        self.server
            .clock
            .fetch_max(seen, Ordering::AcqRel)
            .max(seen)
    }

    fn clock(&self) -> u64 {
        self.server.clock.load(Ordering::Acquire)
    }
}
