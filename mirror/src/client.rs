//! The write path of one node. It queues groups per mirror and sends each to every copy that takes
//! writes. A group is complete when all these copies have it.
//!
//! Invariants:
//! - The groups of a mirror are sent to each copy in the order of `submit`, and they complete in
//!   that order.
//! - A group's counter is fixed when the group is first sent, and counters grow in the order of
//!   sending. A group's epoch is that of the attempt.
//! - In a new epoch, every incomplete group is sent again, to the copies of that epoch. After a
//!   revert it fails instead. The disks refuse its earlier attempts by their epochs.
//! - After a lost message, nothing more goes to that copy until the groups that it lacks have been
//!   sent again, in order. The copy's server refuses groups that were already in flight on the next
//!   session.
//! - A group is in flight to a copy at most once in an epoch at any time, so resends cannot pile
//!   up.
//! - A group starts for all copies at once, and only when all their links have space. So a fast
//!   copy is never far ahead of a slow one, and a recovery has little to exchange.
//! - The number of bytes in flight per mirror is limited, which bounds the queues of the disks.
//!   Further groups wait here, unsent.
//!
//! Excludes: reads, transport, the space in the links (`window`).

pub(crate) mod window;

use crate::api::{MirrorError, Origin, REGION_BLOCKS, Version, WriteGroup};
use crate::client::window::Size;
use crate::format::{Digest, TAG_BYTES, seal};
use crate::message::{Slot, WriteHead, WriteMode, Writer};
use bytes::Bytes;
use cluster::config::{RegionSet, Regions, Revert};
use cluster::{BLOCK_SIZE, BlockNo, DiskId, Epoch, MirrorId, NodeId, Revision, VecMap, VecSet};
use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of bytes in flight per mirror. A single group may exceed it. A disk needs
/// one full batch that waits while it writes another.
pub(crate) const WINDOW_BYTES: usize = 20 << 20;
/// The same for a mirror with a slow disk, whose batches of fresh data are larger. Other groups
/// still have only `WINDOW_BYTES` of it.
const SLOW_WINDOW_BYTES: usize = 128 << 20;
/// Maximum number of groups in flight per mirror.
pub(crate) const WINDOW_GROUPS: usize = 128;
/// The lowest counter that clients use. Lower ones are for writes that need no order among
/// themselves.
pub(crate) const FIRST_COUNTER: u64 = 1 << 20;

/// A copy that takes writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub disk: DiskId,
    pub node: NodeId,
}

/// Takes space for a number of bytes in the links to all the given copies. Returns false if one of
/// the links has none.
pub(crate) type TakeSpace<'a> = &'a mut dyn FnMut(&[Target], usize) -> bool;

/// The parts of a view that the client needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Facts {
    pub epoch: Epoch,
    pub revision: Revision,
    /// This incarnation of the node as a writer, if the node is a member.
    pub writer: Option<Writer>,
    /// Whether the mirrors have recovered, so that writes may be sent.
    pub ready: bool,
    /// The copies of each mirror that take writes. Empty while the mirror cannot be used.
    pub mirrors: VecMap<MirrorId, Vec<Target>>,
    /// The last revert of each mirror's file system, if it has had one.
    pub reverts: VecMap<MirrorId, Revert>,
    /// The regions that take no writes, because they have gone back to the pool.
    pub unbacked: RegionSet,
}

/// Instructions for the shell, which performs them in order.
#[derive(Debug)]
pub(crate) enum Output {
    /// Send a group to a copy, then call `written` or `lost`. The group has got space for `bytes`
    /// in the link.
    Send {
        target: Target,
        epoch: Epoch,
        head: WriteHead,
        data: Vec<Bytes>,
        bytes: usize,
    },
    /// Notify a copy that groups are complete.
    Completed {
        target: Target,
        epoch: Epoch,
        mirror: MirrorId,
        writer: Writer,
        upto: u64,
    },
    /// Report the result of a group to its caller.
    Done(u64, Result<Version, MirrorError>),
}

/// The last attempt to write a group to a copy that lacks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    InFlight,
    Lost,
}

#[derive(Clone, Debug)]
struct Group {
    ticket: u64,
    /// See [`Origin::epoch`].
    built_in: Epoch,
    writes: WriteGroup,
    /// The digests of the blocks with contents. The group and all later ones wait while this is
    /// `None`.
    digests: Option<Vec<Digest>>,
    /// The approximate size of its message.
    bytes: usize,
    wseq: u64,
    /// 0 if the group was not sent yet.
    counter: u64,
    /// Copies that have not acknowledged the group in this epoch.
    waiting: VecMap<DiskId, Attempt>,
    /// A block that has lost its place. The group then fails in its turn, without its writes.
    unbacked: Option<BlockNo>,
}

/// Estimates the size of a group's message.
fn bytes_of(group: &WriteGroup) -> usize {
    let tags = |len: u32| (len as usize * TAG_BYTES).max(BLOCK_SIZE / 8);
    let mut bytes = 0;
    for write in &group.writes {
        bytes += match write.data {
            Some(_) => write.len as usize * (tags(1) + BLOCK_SIZE),
            None => tags(write.len),
        };
    }
    bytes
}

impl Group {
    fn head(
        &self,
        mirror: MirrorId,
        writer: Writer,
        epoch: Epoch,
        completed_upto: u64,
        clock: u64,
    ) -> WriteHead {
        let version = Version::new(epoch, self.counter);
        let mut digests = self.digests.iter().flatten();
        let mut slots = Vec::with_capacity(self.writes.weight());
        for write in &self.writes.writes {
            // Each block with contents has a checksum of its own, and so a slot. Blocks without
            // contents share one slot.
            let has_data = write.data.is_some();
            let count = if has_data { write.len } else { 1 };
            let len = if has_data { 1 } else { write.len };
            for n in 0..count {
                let index = write.block.index + n;
                let tag = write.tag.nth(n);
                let digest = if has_data { digests.next() } else { None };
                slots.push(Slot {
                    index,
                    len,
                    tag,
                    version,
                    has_data,
                    lost: false,
                    checksum: seal(mirror, index, version, &tag, digest),
                });
            }
        }

        WriteHead {
            mirror,
            mode: WriteMode::Normal,
            writer,
            wseq: self.wseq,
            completed_upto,
            clock,
            fresh_data: self.writes.fresh_data,
            slots,
        }
    }

    /// Gives up the writes if one of them lies in these regions, because the copies would refuse
    /// them for ever. Only a wrong pointer gets past the promise of a trim.
    fn avoid(&mut self, mirror: MirrorId, unbacked: &Regions) {
        let mut ends = self.writes.writes.iter().flat_map(|write| write.ends());
        if let Some(index) = ends.find(|index| unbacked.contains(index / REGION_BLOCKS)) {
            self.unbacked = Some(BlockNo::new(mirror, index));
            self.writes.writes.clear();
        }
    }

    /// Reports a group that all copies have.
    fn done(self, epoch: Epoch) -> Output {
        let result = match self.unbacked {
            Some(block) => Err(MirrorError::NoSuchBlock { block }),
            None => Ok(Version::new(epoch, self.counter)),
        };
        Output::Done(self.ticket, result)
    }

    fn fenced(self) -> Output {
        let counter = self.counter;
        Output::Done(self.ticket, Err(MirrorError::Fenced { counter }))
    }

    fn data(&self) -> Vec<Bytes> {
        self.writes
            .writes
            .iter()
            .filter_map(|w| w.data.clone())
            .collect()
    }
}

/// The copies of a mirror that take writes, and what all messages to them have in common.
#[derive(Clone, Copy)]
struct Route<'a> {
    mirror: MirrorId,
    writer: Writer,
    epoch: Epoch,
    targets: &'a [Target],
    /// Whether one of the copies is on a slow disk.
    is_slow: bool,
}

/// The incomplete groups of one mirror.
#[derive(Clone, Debug, Default)]
struct Queue {
    /// Oldest first. The first `sent` groups are in flight.
    groups: VecDeque<Group>,
    sent: usize,
    /// The bytes of the groups in flight.
    in_flight: usize,
    last_wseq: u64,
    /// The last group that all copies have acknowledged.
    completed: u64,
    /// The last complete group that the copies know of.
    announced: u64,
    /// Copies that have just lost a group. Nothing goes to them until the next `tick`.
    broken: VecSet<DiskId>,
}

impl Queue {
    /// The positions of the groups in flight whose last attempt for a copy is in the given state.
    fn attempts(&self, disk: DiskId, state: Attempt) -> impl Iterator<Item = usize> + '_ {
        (0..self.sent).filter(move |at| self.groups[*at].waiting.get(&disk) == Some(&state))
    }

    /// Whether the window has space for the first group that waits.
    fn has_window(&self, is_slow: bool) -> bool {
        let Some(next) = self.groups.get(self.sent) else {
            return false;
        };
        let bytes = self.in_flight + next.bytes;
        if self.sent == 0 || bytes <= WINDOW_BYTES {
            return self.sent < WINDOW_GROUPS;
        }

        let logged = self
            .groups
            .range(..=self.sent)
            .filter(|group| !group.writes.fresh_data);
        is_slow
            && self.sent < WINDOW_GROUPS
            && bytes <= SLOW_WINDOW_BYTES
            && logged.map(|group| group.bytes).sum::<usize>() <= WINDOW_BYTES
    }

    /// Fails the groups that a revert abandons. None may be in flight. The copies take their
    /// numbers for complete, because the recovery has settled which of them stay.
    fn abandon(&mut self, revert: Revert, out: &mut Vec<Output>) {
        assert_eq!(self.sent, 0, "a revert begins an epoch");
        for group in std::mem::take(&mut self.groups) {
            if revert.abandons(group.built_in) {
                self.completed += 1;
                out.push(group.fenced());
            } else {
                self.groups.push_back(group);
            }
        }

        for (group, wseq) in self.groups.iter_mut().zip(self.completed + 1..) {
            group.wseq = wseq;
        }
    }

    /// Sends lost groups again, in order. Returns false if some must still wait.
    fn resend_lost(
        &mut self,
        route: Route<'_>,
        last_counter: u64,
        take_space: TakeSpace<'_>,
        out: &mut Vec<Output>,
    ) -> bool {
        let Route {
            mirror,
            writer,
            epoch,
            targets,
            ..
        } = route;
        let mut has_resent_all = true;
        for target in targets {
            let lost: Vec<usize> = self.attempts(target.disk, Attempt::Lost).collect();
            for at in lost {
                // The copy refuses the groups behind a lost one. The resend waits for these
                // replies, to keep the order.
                let is_due = !self.broken.contains(&target.disk)
                    && self
                        .attempts(target.disk, Attempt::InFlight)
                        .all(|other| other < at);
                let group = &mut self.groups[at];
                if !is_due || !take_space(&[*target], group.bytes) {
                    has_resent_all = false;
                    break;
                }

                group.waiting.insert(target.disk, Attempt::InFlight);
                out.push(Output::Send {
                    target: *target,
                    epoch,
                    head: group.head(mirror, writer, epoch, self.completed, last_counter),
                    data: group.data(),
                    bytes: group.bytes,
                });
            }
        }
        has_resent_all
    }

    /// Sends waiting groups to all copies, as far as the window and the links have space.
    fn send_waiting(
        &mut self,
        route: Route<'_>,
        last_counter: &mut u64,
        clock: &mut dyn FnMut() -> u64,
        take_space: TakeSpace<'_>,
        out: &mut Vec<Output>,
    ) {
        let Route {
            mirror,
            writer,
            epoch,
            targets,
            ..
        } = route;
        while self.has_window(route.is_slow) {
            let group = &mut self.groups[self.sent];
            let bytes = group.bytes;
            if group.digests.is_none() || !take_space(targets, bytes) {
                break;
            }

            // A group of an earlier epoch keeps its counter, so that it cannot replace a later
            // write.
            if group.counter == 0 {
                group.counter = clock();
                *last_counter = group.counter.max(*last_counter);
            }
            group.waiting = targets
                .iter()
                .map(|target| (target.disk, Attempt::InFlight))
                .collect();
            self.sent += 1;
            self.in_flight += bytes;

            // The head tells the copies which groups are complete.
            self.announced = self.completed;
            let head = group.head(mirror, writer, epoch, self.completed, *last_counter);
            for (target, head) in targets.iter().zip(std::iter::repeat_n(head, targets.len())) {
                out.push(Output::Send {
                    target: *target,
                    epoch,
                    head,
                    data: group.data(),
                    bytes,
                });
            }
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ClientCore {
    facts: Facts,
    queues: VecMap<MirrorId, Queue>,
    /// The highest counter that this node has issued.
    last_counter: u64,
    /// The pause that each slow disk has last asked for.
    pauses: VecMap<DiskId, Duration>,
    lull: Option<Lull>,
}

/// The last time in which no further groups were to go to slow disks.
#[derive(Clone, Copy, Debug)]
struct Lull {
    /// It ends with this revision.
    revision: Revision,
    has_expired: bool,
}

impl ClientCore {
    /// Queues a group. The caller must call `pump` to send it.
    pub(crate) fn submit(
        &mut self,
        origin: Option<Origin>,
        mirror: MirrorId,
        writes: WriteGroup,
        digests: Option<Vec<Digest>>,
        ticket: u64,
        out: &mut Vec<Output>,
    ) {
        if !self.admits(origin, mirror) {
            out.push(Output::Done(
                ticket,
                Err(MirrorError::Fenced { counter: 0 }),
            ));
            return;
        }

        let queue = self.queues.entry(mirror).or_default();
        queue.last_wseq += 1;
        let wseq = queue.last_wseq;
        let bytes = bytes_of(&writes);
        queue.groups.push_back(Group {
            ticket,
            built_in: origin.map_or(self.facts.epoch, |origin| origin.epoch),
            writes,
            digests,
            bytes,
            wseq,
            counter: 0,
            waiting: VecMap::new(),
            unbacked: None,
        });
    }

    /// Whether this node may write a group of this origin. `None` stands for the present.
    fn admits(&self, origin: Option<Origin>, mirror: MirrorId) -> bool {
        let Some(writer) = self.facts.writer else {
            return false;
        };
        let revert = self.facts.reverts.get(&mirror).copied().unwrap_or_default();
        origin.is_none_or(|origin| {
            origin.incarnation == writer.incarnation && !revert.abandons(origin.epoch)
        })
    }

    /// Adds the digests that a group lacked. The caller must then call `pump`.
    pub(crate) fn hashed(&mut self, mirror: MirrorId, ticket: u64, digests: Vec<Digest>) {
        if let Some(group) = self
            .queues
            .get_mut(&mirror)
            .and_then(|q| q.groups.iter_mut().find(|g| g.ticket == ticket))
        {
            group.digests = Some(digests);
        }
    }

    /// Sends the groups that may be sent. `clock` returns a new, higher counter. `lease` says
    /// whether the node lease is valid.
    pub(crate) fn pump(
        &mut self,
        mirror: MirrorId,
        lease: bool,
        clock: &mut dyn FnMut() -> u64,
        take_space: TakeSpace<'_>,
        out: &mut Vec<Output>,
    ) {
        let is_slow = self.is_slow(mirror);
        let is_held = is_slow && self.is_in_lull();
        let Some(writer) = self.facts.writer else {
            return;
        };
        let Some(targets) = self.facts.mirrors.get(&mirror).filter(|t| !t.is_empty()) else {
            return;
        };
        let Some(queue) = self.queues.get_mut(&mirror) else {
            return;
        };
        if !self.facts.ready || !lease {
            return;
        }

        let route = Route {
            mirror,
            writer,
            epoch: self.facts.epoch,
            targets,
            is_slow,
        };
        // A copy would refuse new groups while it lacks an earlier one.
        if queue.resend_lost(route, self.last_counter, take_space, out) && !is_held {
            queue.send_waiting(route, &mut self.last_counter, clock, take_space, out);
        }
    }

    fn is_slow(&self, mirror: MirrorId) -> bool {
        !self.pauses.is_empty() && self.scatter_pause(mirror).is_some()
    }

    /// Sends no further groups to slow disks until a revision ends. Returns false if that revision
    /// has had its lull, because a proposal that keeps failing must not starve the writers.
    pub(crate) fn begin_lull(&mut self, revision: Revision) -> bool {
        let is_new = self.lull.is_none_or(|last| last.revision < revision);
        if is_new {
            self.lull = Some(Lull {
                revision,
                has_expired: false,
            });
        }
        is_new
    }

    /// Ends a lull before its revision. The caller must then call `pump` for all mirrors.
    pub(crate) fn end_lull(&mut self, revision: Revision) {
        if let Some(lull) = &mut self.lull {
            lull.has_expired |= lull.revision == revision;
        }
    }

    fn is_in_lull(&self) -> bool {
        self.lull
            .is_some_and(|lull| !lull.has_expired && lull.revision >= self.facts.revision)
    }

    /// Whether a lull still waits for groups in flight.
    pub(crate) fn is_draining(&self) -> bool {
        let mut sending = self.queues.iter().filter(|(_, queue)| queue.sent > 0);
        self.is_in_lull() && sending.any(|(mirror, _)| self.is_slow(*mirror))
    }

    /// Records the pause that a disk has asked for. Returns whether any disk is slow now.
    pub(crate) fn set_pause(&mut self, disk: DiskId, pause: Option<Duration>) -> bool {
        match pause {
            Some(pause) => self
                .pauses
                .insert(disk, pause.min(crate::devices::speed::PAUSE_MAX)),
            None => self.pauses.remove(&disk),
        };
        !self.pauses.is_empty()
    }

    /// See [`crate::Mirrors::scatter_pause`].
    pub(crate) fn scatter_pause(&self, mirror: MirrorId) -> Option<Duration> {
        let targets = self.facts.mirrors.get(&mirror)?.iter();
        targets
            .filter_map(|t| self.pauses.get(&t.disk).copied())
            .max()
    }

    /// Records that a group is durable on a copy.
    pub(crate) fn written(
        &mut self,
        mirror: MirrorId,
        wseq: u64,
        disk: DiskId,
        epoch: Epoch,
        out: &mut Vec<Output>,
    ) {
        if epoch != self.facts.epoch {
            return;
        }
        let Some(queue) = self.queues.get_mut(&mirror) else {
            return;
        };

        let sent = queue.sent;
        if let Some(group) = queue.groups.iter_mut().take(sent).find(|g| g.wseq == wseq) {
            group.waiting.remove(&disk);
        }

        // Groups complete in order, even if the copies have acknowledged a later one first.
        while queue.sent > 0 && queue.groups.front().is_some_and(|g| g.waiting.is_empty()) {
            let Some(group) = queue.groups.pop_front() else {
                break;
            };
            assert_eq!(
                group.wseq,
                queue.completed + 1,
                "groups complete in the order of `submit`"
            );
            queue.sent -= 1;
            queue.in_flight -= group.bytes;
            queue.completed = group.wseq;
            out.push(group.done(epoch));
        }
    }

    /// Handles a group that a copy refused for now or may not have received.
    pub(crate) fn lost(&mut self, mirror: MirrorId, wseq: u64, disk: DiskId, epoch: Epoch) {
        if epoch != self.facts.epoch {
            return;
        }
        if let Some(queue) = self.queues.get_mut(&mirror)
            && let Some(group) = queue
                .groups
                .iter_mut()
                .take(queue.sent)
                .find(|g| g.wseq == wseq)
            && let Some(attempt) = group.waiting.get_mut(&disk)
        {
            *attempt = Attempt::Lost;
            queue.broken.insert(disk);
        }
    }

    /// Lets `tick` announce the complete groups again, because a node may have missed that. Its
    /// copies would keep them uncertain, and a resync waits for such groups.
    pub(crate) fn session_ended(&mut self, node: NodeId) {
        for (mirror, queue) in &mut self.queues {
            let mut targets = self.facts.mirrors.get(mirror).into_iter().flatten();
            if targets.any(|target| target.node == node) {
                queue.announced = 0;
            }
        }
    }

    /// Adopts a new view. The caller must then call `pump` for all mirrors.
    pub(crate) fn view(&mut self, facts: Facts, out: &mut Vec<Output>) {
        if facts.writer.is_none() || facts.writer != self.facts.writer {
            for queue in std::mem::take(&mut self.queues).into_values() {
                out.extend(queue.groups.into_iter().map(Group::fenced));
            }
        }

        // No copy will ever acknowledge the groups of a mirror that no longer exists.
        for mirror in self.facts.mirrors.keys() {
            if !facts.mirrors.contains_key(mirror)
                && let Some(queue) = self.queues.remove(mirror)
            {
                let block = BlockNo::new(*mirror, 0);
                for group in queue.groups {
                    let error = MirrorError::NoSuchBlock { block };
                    out.push(Output::Done(group.ticket, Err(error)));
                }
            }
        }

        // The new epoch may have other copies, so every incomplete group starts again. A copy also
        // ignores an announcement of the old epoch.
        if facts.epoch != self.facts.epoch {
            for (mirror, queue) in &mut self.queues {
                queue.sent = 0;
                queue.announced = 0;
                queue.in_flight = 0;
                queue.broken.clear();
                for group in &mut queue.groups {
                    group.waiting.clear();
                    group.avoid(*mirror, facts.unbacked.in_mirror(*mirror));
                }
            }

            for (mirror, revert) in &facts.reverts {
                if revert.abandons(self.facts.epoch)
                    && let Some(queue) = self.queues.get_mut(mirror)
                {
                    queue.abandon(*revert, out);
                }
            }
        }

        self.facts = facts;
    }

    /// The incarnation in which this node may write.
    pub(crate) fn writer(&self) -> Option<Writer> {
        self.facts.writer
    }

    /// The number of groups that this incarnation has completed in each mirror.
    pub(crate) fn completed(&self) -> impl Iterator<Item = (MirrorId, u64)> + '_ {
        self.queues
            .iter()
            .map(|(mirror, queue)| (*mirror, queue.completed))
    }

    /// Mirrors with queued groups.
    pub(crate) fn busy(&self) -> Vec<MirrorId> {
        self.queues
            .iter()
            .filter(|(_, q)| !q.groups.is_empty())
            .map(|(m, _)| *m)
            .collect()
    }

    /// Whether a mirror has groups, and copies that take them.
    pub(crate) fn has_work(&self, mirror: MirrorId) -> bool {
        self.queues
            .get(&mirror)
            .is_some_and(|queue| !queue.groups.is_empty())
            && self
                .facts
                .mirrors
                .get(&mirror)
                .is_some_and(|targets| !targets.is_empty())
    }

    /// The bytes that a mirror must send before its next small group. `None` if no small group
    /// waits.
    pub(crate) fn bytes_before_small(&self, mirror: MirrorId) -> Option<usize> {
        let queue = self.queues.get(&mirror)?;
        let unsent = queue.groups.range(queue.sent..).map(|group| group.bytes);
        let small = unsent
            .clone()
            .position(|bytes| Size::of(bytes) == Size::Small)?;
        Some(unsent.take(small).sum())
    }

    /// Whether `tick` has something to do.
    pub(crate) fn needs_tick(&self) -> bool {
        // A resend may have found the lease expired, and nothing else would try it again.
        let has_lost = |q: &Queue| {
            q.groups
                .iter()
                .take(q.sent)
                .any(|g| g.waiting.values().any(|last| *last == Attempt::Lost))
        };
        self.queues
            .values()
            .any(|q| q.sent < q.groups.len() || q.announced < q.completed || has_lost(q))
    }

    /// Lets `pump` resend lost groups. Also notifies the copies of completed groups, unless a later
    /// group has done so. The shell calls this after a pause.
    pub(crate) fn tick(&mut self, lease: bool, out: &mut Vec<Output>) {
        let Some(writer) = self.facts.writer else {
            return;
        };
        if !self.facts.ready || !lease {
            return;
        }

        let epoch = self.facts.epoch;
        for (mirror, queue) in &mut self.queues {
            let Some(targets) = self.facts.mirrors.get(mirror) else {
                continue;
            };

            queue.broken.clear();
            if queue.sent == 0 && queue.announced < queue.completed {
                queue.announced = queue.completed;
                let upto = queue.completed;
                out.extend(targets.iter().map(|t| Output::Completed {
                    target: *t,
                    epoch,
                    mirror: *mirror,
                    writer,
                    upto,
                }));
            }
        }
    }

    /// Fails all groups with `Shutdown`.
    pub(crate) fn close(&mut self, out: &mut Vec<Output>) {
        for queue in std::mem::take(&mut self.queues).into_values() {
            for group in queue.groups {
                out.push(Output::Done(group.ticket, Err(MirrorError::Shutdown)));
            }
        }
        self.facts.writer = None;
    }

    /// For each mirror with groups, the copies that its oldest group waits for. `None` if the
    /// mirror cannot be used.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = (MirrorId, Option<Vec<DiskId>>)> + '_ {
        let in_flight = self
            .queues
            .values()
            .flat_map(|queue| queue.groups.iter().take(queue.sent));
        let written: VecSet<DiskId> = in_flight
            .flat_map(|group| group.waiting.keys().copied())
            .collect();
        let busy: VecSet<NodeId> = self
            .facts
            .mirrors
            .values()
            .flatten()
            .filter(|t| written.contains(&t.disk))
            .map(|t| t.node)
            .collect();

        self.queues
            .iter()
            .filter(|_| self.facts.ready)
            .filter_map(move |(mirror, queue)| {
                let oldest = queue.groups.front()?;
                let me = self.facts.writer?.node;
                let targets = self
                    .facts
                    .mirrors
                    .get(mirror)
                    .filter(|targets| !targets.is_empty());

                // A group that is not sent yet waits for space in the links. If other groups have
                // that space, they show the progress.
                let is_next = targets
                    .into_iter()
                    .flatten()
                    .all(|t| t.node == me || !busy.contains(&t.node));
                let is_awaited = |t: &&Target| {
                    if queue.sent > 0 {
                        oldest.waiting.contains_key(&t.disk)
                    } else {
                        is_next && t.node != me
                    }
                };
                let awaited = targets
                    .map(|targets| targets.iter().filter(is_awaited).map(|t| t.disk).collect());
                Some((*mirror, awaited))
            })
    }

    /// Number of incomplete groups.
    pub(crate) fn waiting(&self) -> usize {
        self.queues.values().map(|q| q.groups.len()).sum()
    }

    #[cfg(test)]
    pub(crate) fn show(&self) -> String {
        let queue = |q: &Queue| {
            let groups: Vec<_> = q
                .groups
                .iter()
                .map(|g| (g.wseq, g.counter, &g.waiting))
                .collect();
            format!(
                "sent {} completed {} broken {:?} groups {groups:?}",
                q.sent, q.completed, q.broken
            )
        };
        let queues: Vec<_> = self.queues.iter().map(|(m, q)| (m, queue(q))).collect();
        format!("{:?}\n{queues:#?}", self.facts)
    }

    /// Asserts what must hold between steps.
    pub(crate) fn check_invariants(&self) {
        for queue in self.queues.values() {
            assert!(queue.sent <= queue.groups.len());
            assert_eq!(
                queue.in_flight,
                queue
                    .groups
                    .iter()
                    .take(queue.sent)
                    .map(|group| group.bytes)
                    .sum::<usize>()
            );

            let mut last = (queue.completed, 0);
            for (i, group) in queue.groups.iter().enumerate() {
                assert_eq!(group.wseq, last.0 + 1, "groups are queued in order");
                assert!(
                    group.counter == 0 || group.counter > last.1,
                    "counters grow in the order of sending"
                );
                assert!(i >= queue.sent || group.counter != 0);
                last = (group.wseq, last.1.max(group.counter));
            }
        }
    }
}
