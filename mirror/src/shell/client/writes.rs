//! The write path of the client: runs its core, and sends the groups to the servers.
//!
//! Invariant: one caller at a time performs the outputs of the core, in order, and outside the
//! core's lock.

use super::sources::facts;
use super::{Client, RETRY, digests_of};
use crate::api::{MirrorError, Origin, REGION_BLOCKS, Version, WriteGroup};
use crate::client::window::Window;
use crate::client::{ClientCore, Output, Target};
use crate::contents::count_blocks;
use crate::message::{Reply, Request, WriteHead};
use crate::shell::meters;
use crate::shell::server::carriers::Carriers;
use crate::shell::tasks::Tasks;
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BlockNo, BoxFuture, Epoch, MirrorId, NodeId, View};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// A group with this many blocks gets its digests in a task of its own, so that one caller can keep
/// several processors busy.
const HASH_ASIDE_MIN: usize = 64;

#[derive(Default)]
pub(super) struct Outbox {
    queue: VecDeque<Output>,
    draining: bool,
}

/// Callers that wait for their groups.
#[derive(Default)]
pub(super) struct Tickets {
    last: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Result<Version, MirrorError>>>,
}

/// The space in the links to the peers.
#[derive(Default)]
pub(super) struct Links {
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

impl Client {
    /// See [`crate::Mirrors::submit_as`].
    pub(super) fn queue_group(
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

    /// Starts the tasks that send what could not be sent at once.
    pub(super) fn start_sending(self: &Arc<Self>, tasks: &Tasks) {
        tasks.spawn(Client::tick_while_needed(Arc::downgrade(self)));
        tasks.spawn(Client::send_when_links_have_space(
            Arc::downgrade(self),
            Arc::clone(&self.links),
        ));
        for carriers in [Carriers::All, Carriers::Flash] {
            tasks.spawn(Arc::clone(self).send_after_deletions(carriers));
        }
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

    pub(super) fn tick(&self) {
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
    pub(super) fn step(&self, f: impl FnOnce(&mut ClientCore, &mut Vec<Output>)) {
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
                    // This completes the future of `queue_group`, for which the driver of `sld`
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
        // `shell/mirror/messages.rs`.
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

    /// Checks that a group's blocks have places. Panics if the caller has built a malformed group.
    fn check_group(view: &View, mirror: MirrorId, group: &WriteGroup) -> Result<(), MirrorError> {
        let info = view.config.mirrors.get(&mirror);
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

            // A scattered copy would refuse the group for ever.
            debug_assert!(
                write.data.is_some()
                    || write.len <= REGION_BLOCKS - write.block.index % REGION_BLOCKS,
                "a write without contents lies in one region"
            );

            for index in write.ends() {
                if !info.is_some_and(|info| info.backs(index)) {
                    let block = BlockNo::new(mirror, index);
                    result = Err(MirrorError::NoSuchBlock { block });
                }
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
}
