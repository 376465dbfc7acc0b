//! Tokens that this node holds, and the operations that use them.
//!
//! Within the node, a token is a readers-writer lock, and waiters are served in arrival order. A
//! revoke stops new admissions and waits for the current users. Then the shell flushes, and the
//! token is given up. A grant always serves the first waiter before the token can be revoked, so
//! neither this node nor the others starve.
//!
//! Each grant begins a *time slice* (`time_slice`). A revoke takes effect only after it, so that
//! many operations share one hand-over.
//!
//! A *pin* keeps an exclusive token here between operations, until its owner drops it (`pins`).
//!
//! A look-up usually precedes a change. If it got the shared token, the change would cost a second
//! hand-over. So a node that has changed an object gives the whole token up, even to a reader, and
//! it asks for the exclusive token the next time.
//!
//! Invariants:
//! - An operation is admitted only under a token that covers its mode. While a revoke waits, the
//!   node admits only the waiter for which the master granted the token.
//! - A token has one writer, or any number of readers.
//! - A token that is given up has no users, and the shell has flushed everything that depends on
//!   it.
//! - Region tokens have no users. So a revoke of one never waits for an operation.
//! - Every new master learns what this node has open, even after this node was declared dead: files
//!   stay open although their tokens are gone.
//! - For every token that is held exclusively, this node knows whether another node has the object
//!   open. If a node joins or comes back, earlier grants could not take its files into account.
//!   Then this is unknown until that node has reported its open files to the masters.
//!
//! Excludes: requests of other nodes (`master`), dirty blocks (`writeback`), the lists of changed
//! blocks (`changes`).

mod pins;
mod recovery;
mod table;
mod time_slice;
mod uses;

pub use time_slice::SliceTimes;

use crate::api::{Extent, Mode, NodeSet, ObjectId};
use crate::tokens::changes::{Missed, Written};
use crate::tokens::message::{Asserted, Membership, Memberships, Msg, Structures, region_of};
use cluster::{BlockNo, Instant, NodeId, VecSet};
use lru::LruCache;
use mirror::REGION_BLOCKS;
use pins::PinState;
use std::collections::{BTreeSet, VecDeque};
use table::Table;
use time_slice::{TimeSlice, Waits};

/// Maximum number of objects for which the node expects a change.
const CHANGED_MAX: std::num::NonZeroUsize = std::num::NonZeroUsize::new(256).unwrap();

/// Identifies a waiting operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WaiterId(pub u64);

/// Work for the shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The waiter has the token.
    Admitted(WaiterId),
    /// The token has no users any more. The shell must notify the file system, flush, and then call
    /// `flushed`.
    Revoke {
        /// The object whose token is being revoked.
        object: ObjectId,
        /// The mode that the holder may keep.
        keep: Option<Mode>,
        /// Must be passed to `flushed`.
        generation: u64,
    },
    /// A master asks for an inode that is not held here, but whose region is leased here. If its
    /// block has just been allocated, an adoption may follow. Otherwise the inode must never be
    /// adopted in this lease. Once that is decided, the shell must call `answer`.
    Unknown {
        /// The inode that the master asks for.
        object: ObjectId,
        /// The number of the master's request.
        seq: u64,
        /// The mode that the holder may keep.
        keep: Option<Mode>,
    },
    /// An operation of this node wants an inode that is not held here, but whose region is leased
    /// here. If its block has just been allocated, it may be about to be adopted. Otherwise it must
    /// never be adopted in this lease. Once that is decided, the shell must call `consent`.
    Asking {
        /// The inode that the operation wants.
        object: ObjectId,
    },
    /// A revoke waits for the end of a time slice, and no operation uses the token. The shell must
    /// call `check_time_slice` in time.
    TimeSlice {
        /// The object whose token this node keeps during the time slice.
        object: ObjectId,
        /// When the time slice ends, unless another operation comes first.
        until: Instant,
    },
    /// Only a pin keeps a token from leaving. The shell must tell its owner.
    PinInTheWay {
        /// The object whose token is pinned.
        object: ObjectId,
    },
    /// The token of an inode has come, and the node did not have it before. The shell must wake its
    /// sleeping blocks, or drop them.
    Granted {
        /// The inode whose token was granted.
        object: ObjectId,
        /// The blocks that must not wake. `None` stands for all.
        missed: Option<Missed>,
    },
    /// The node has told a master that it does not hold an inode. The master takes that for the end
    /// of a grant, whose number a former master may have used too. So the shell must drop the
    /// sleeping blocks.
    Disclaimed {
        /// The inode that the master has asked for.
        object: ObjectId,
    },
    /// Structures have come with their token. No operation has used that token yet.
    Carried {
        /// The inode whose token was granted.
        object: ObjectId,
        /// Its own block, and others.
        blocks: Structures,
    },
    /// A region is leased.
    Leased {
        /// The newly leased region.
        region: ObjectId,
        /// Blocks that must not be allocated.
        busy: Vec<u32>,
    },
    /// A region is available only if another node gives it up.
    Denied {
        /// The requested region.
        region: ObjectId,
    },
    /// The token of an inode that no longer exists was given up, and no node has it.
    Forgotten {
        /// The freed inode.
        object: ObjectId,
    },
    /// The token of an inode was granted, and the inode's region is leased here.
    /// Its block must not be allocated for another inode.
    Known {
        /// The inode whose token was granted.
        object: ObjectId,
    },
}

/// The fate of the token of an inode that no longer exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forgotten {
    /// This node had no token.
    Absent,
    /// It was held exclusively, and the master did not know of it. It is dropped, and no node has
    /// it any more.
    Dropped,
    /// It was held exclusively, and this node releases it. `Event::Forgotten` follows if no node
    /// has it any more.
    Released,
    /// It is in use, wanted or shared, so it stays.
    Kept,
}

#[derive(Clone, Debug, Default)]
struct Entry {
    held: Option<Mode>,
    /// Number of the grant; 0 if the token was adopted and the master has not given it a number.
    seq: u64,
    /// Whether the token was adopted and the master does not know of it.
    untold: bool,
    asked: Option<Mode>,
    asked_at: Instant,
    /// Whether other nodes must give the token up for this request.
    steal: bool,
    /// Whether `Event::Asking` was sent and not answered yet.
    asking: bool,
    /// Whether the shell has answered `Event::Asking`.
    consent: bool,
    readers: u32,
    writer: bool,
    queue: VecDeque<(WaiterId, Mode)>,
    /// Whether the token was granted for a waiter that was not admitted yet.
    owed: bool,
    /// Set while the token must leave: the mode that may stay.
    revoke: Option<Option<Mode>>,
    /// Set while the shell handles `Event::Revoke`: the mode that may stay.
    flushing: Option<Option<Mode>>,
    open_elsewhere: bool,
    /// The nodes behind `open_elsewhere`, if a master has named them.
    openers: Option<NodeSet>,
    time_slice: Option<Box<TimeSlice>>,
    pin: PinState,
    /// Whether the master has said that a reader waits for this grant.
    has_reader: bool,
    /// Whether an operation has changed the object since the node got the token.
    has_changed: bool,
    /// Whether the object has had an essential write of `WriteClass::Times` since another node
    /// could last read it.
    is_stamped: bool,
    /// Whether a master has asked for the token.
    is_wanted: bool,
    /// A request for which no operation waits yet. It may have to wait for `consent`.
    ahead: Option<Mode>,
    is_prefetched: bool,
    /// Whether an operation has used the object since the last grant. A look-up is no use.
    has_use: bool,
    /// The number of operations since that grant.
    operations: u16,
    /// Whether no node can have changed the object since `Holder::try_open`.
    is_as_opened: bool,
    /// Whether its users have begun before a revert. They change nothing, and nobody joins them.
    has_abandoned_users: bool,
}

impl Entry {
    /// The revoke that is in effect.
    fn revoking(&self) -> Option<Option<Mode>> {
        self.revoke
            .filter(|_| self.time_slice.is_none() && self.pin == PinState::Absent)
    }

    /// Whether this is the time slice of a node that has changed the object, or has asked for the
    /// exclusive token.
    fn has_writers_time_slice(&self) -> bool {
        self.time_slice
            .as_ref()
            .is_some_and(|time_slice| time_slice.is_for_change || self.has_changed)
    }

    /// Ends the time slice if a revoke has waited long enough for it. Otherwise returns the time
    /// for a timer, if the slice needs one.
    fn advance_time_slice(
        &mut self,
        now: Instant,
        times: SliceTimes,
        is_kept: bool,
    ) -> Option<Instant> {
        let keep = self.revoke?;
        let is_in_use = self.used() || !self.queue.is_empty();
        let lacks_mode = self
            .queue
            .front()
            .is_some_and(|(_, mode)| self.held < Some(*mode));
        let has_reader = self.has_reader || keep.is_some();
        let is_among_writers = self.has_writers_time_slice() && !has_reader;
        let time_slice = self.time_slice.as_mut()?;
        let end = time_slice.end(
            if is_among_writers {
                times.long
            } else {
                times.brief
            },
            is_in_use || is_kept,
        );
        if now >= end || lacks_mode {
            self.time_slice = None;
            return None;
        }

        // The end of an operation leads here again.
        if is_in_use || time_slice.has_timer {
            return None;
        }
        time_slice.has_timer = true;
        Some(end)
    }

    /// Whether the whole token goes to a node that has asked only for the shared one.
    fn yields(&self) -> bool {
        self.has_changed && self.has_reader
    }

    fn used(&self) -> bool {
        self.readers > 0 || self.writer
    }

    /// Whether nothing uses the token, and nothing is about to happen to it.
    fn is_quiet(&self) -> bool {
        !self.used() && self.is_undisturbed() && self.pin == PinState::Absent
    }

    /// Whether nothing waits for the token, or for the end of its uses.
    fn is_undisturbed(&self) -> bool {
        self.queue.is_empty()
            && self.asked.is_none()
            && self.ahead.is_none()
            && self.revoke.is_none()
            && self.flushing.is_none()
    }

    fn fits(&self, mode: Mode) -> bool {
        self.held.is_some_and(|h| h >= mode)
            && !self.has_abandoned_users
            && !self.writer
            && match mode {
                Mode::Shared => true,
                Mode::Exclusive => self.readers == 0,
            }
    }

    fn admit(&mut self, mode: Mode) {
        match mode {
            Mode::Shared => self.readers += 1,
            Mode::Exclusive => {
                self.writer = true;
                self.is_as_opened = false;
            }
        }
    }

    /// Admits the first waiter, if the token and its users allow that. Returns whether it has.
    fn admit_first(&mut self, out: &mut Out) -> bool {
        let Some((waiter, mode)) = self.queue.front().copied() else {
            return false;
        };
        if !self.fits(mode) {
            return false;
        }

        self.queue.pop_front();
        self.owed = false;
        self.admit(mode);
        out.events.push(Event::Admitted(waiter));
        true
    }

    /// Admits waiters in their order, as far as possible. Returns the mode that the next one lacks,
    /// unless a request is under way.
    fn admit_waiters(&mut self, out: &mut Out) -> Option<Mode> {
        while self.admit_first(out) {}
        let (_, mode) = self.queue.front().copied()?;
        (self.held < Some(mode) && self.asked.is_none()).then_some(mode)
    }
}

/// Results of a step: messages to masters, and events for the shell, each in order.
#[derive(Debug, Default)]
pub struct Out {
    /// Messages, each to the master of its object.
    pub sends: Vec<(NodeId, Msg)>,
    /// Events for the shell.
    pub events: Vec<Event>,
}

/// The tokens that this node holds.
#[derive(Clone, Debug)]
pub struct Holder {
    objects: Table,
    /// Objects that this node has open. An inode that was freed while the node was cut off stays
    /// here until it is closed. Its number then becomes free a little later, which is harmless.
    opens: BTreeSet<ObjectId>,
    /// Masters that do not know yet what all members have open, because a node has joined or come
    /// back.
    doubts: VecSet<NodeId>,
    /// Blocks that were handed over as reserved, with their region.
    reserved: BTreeSet<BlockNo>,
    /// The tokens that may leave to make space, by their last use. A use that needs no wait leaves
    /// its token here, because it would only come back a moment later.
    idle: LruCache<ObjectId, ()>,
    idle_max: usize,
    next_waiter: u64,
    membership: Membership,
    /// Set until this node has asserted its tokens in this epoch. Until then it sends only requests
    /// about objects that moved, because the assertion covers everything else.
    unasserted: Option<Memberships>,
    generation: u64,
    /// Number of operations that began before the last reset and still run. No operation is
    /// admitted before they have ended.
    zombies: u64,
    held_count: usize,
    /// The latest time that the caller has passed.
    now: Instant,
    time_slices: SliceTimes,
    waits: Waits,
    /// The last message, if it was `Carried`: its object, number and blocks.
    carried: Option<((ObjectId, u64), Structures)>,
    /// The last `Msg::Missed`, with the object and the number of its grant.
    missed: Option<((ObjectId, u64), Missed)>,
    written: Written,
    /// Objects that this node had changed when other nodes took them.
    changed: LruCache<ObjectId, ()>,
    contention: u64,
}

/// Whether new operations must wait for the users of this token after a reset. A task holds its
/// token while it runs operations, so it would wait for itself.
fn is_for_operations(object: ObjectId) -> bool {
    !matches!(object, ObjectId::Task(..))
}

/// All inodes that can lie in a region.
fn inodes_in(mirror: u32, region: u32) -> std::ops::RangeInclusive<ObjectId> {
    let first = BlockNo::new(cluster::MirrorId(mirror), region * REGION_BLOCKS).pack();
    let last = first + u64::from(REGION_BLOCKS - 1);
    ObjectId::Inode(first)..=ObjectId::Inode(last)
}

impl Holder {
    /// Creates a holder that keeps at most `idle_max` unused tokens.
    pub fn new(idle_max: usize) -> Self {
        Holder {
            objects: Table::default(),
            opens: BTreeSet::new(),
            doubts: VecSet::new(),
            reserved: BTreeSet::new(),
            idle: LruCache::unbounded(),
            idle_max,
            next_waiter: 0,
            membership: Membership::default(),
            unasserted: Some(Memberships::default()),
            generation: 0,
            zombies: 0,
            held_count: 0,
            now: Instant::default(),
            time_slices: SliceTimes::NONE,
            waits: Waits::default(),
            carried: None,
            missed: None,
            written: Written::default(),
            changed: LruCache::new(CHANGED_MAX),
            contention: 0,
        }
    }

    /// Enables time slices. The shell needs a timer for them.
    pub fn enable_time_slices(&mut self, times: SliceTimes) {
        self.time_slices = times;
    }

    /// Advances the holder's time.
    pub(super) fn pass_time(&mut self, now: Instant) {
        self.now = self.now.max(now);
    }

    /// Whether a master waits for a token.
    pub fn is_wanted(&self, object: ObjectId) -> bool {
        self.objects
            .get(&object)
            .is_some_and(|e| e.is_wanted && e.revoke.is_some())
    }

    /// How often masters have revoked tokens that this node had prefetched.
    pub fn contention(&self) -> u64 {
        self.contention
    }

    /// Whether an operation has the exclusive token. Notes whether that operation makes a change
    /// that programs see.
    pub fn writes(&mut self, object: ObjectId, is_change: bool) -> bool {
        let Some(entry) = self.objects.get_mut(&object).filter(|entry| entry.writer) else {
            return false;
        };
        entry.has_changed |= is_change;
        !entry.has_abandoned_users
    }

    /// Notes blocks that an operation writes or frees, for the nodes that have them asleep.
    pub fn writes_blocks(&mut self, object: ObjectId, blocks: Extent, is_free: bool) {
        self.written.add(object, blocks, is_free);
    }

    /// The blocks that this node has written or freed under its grant, as far as it knows.
    pub fn written_blocks(&self, object: ObjectId) -> &[Extent] {
        self.written.of(object)
    }

    /// Makes all other nodes drop their sleeping blocks of an object. This node must hold it
    /// exclusively.
    pub fn outdate_all_blocks(&mut self, object: ObjectId) {
        self.written.end(object);
    }

    /// The number of operations that have used a token since its grant.
    pub fn operations(&self, object: ObjectId) -> u16 {
        self.objects.get(&object).map_or(0, |e| e.operations)
    }

    /// Whether `stamp` was called since another node could last read the object.
    pub fn is_stamped(&self, object: ObjectId) -> bool {
        self.objects.get(&object).is_some_and(|e| e.is_stamped)
    }

    /// Notes that the object has got an essential write with a new version of its data.
    pub fn stamp(&mut self, object: ObjectId, generation: u64) {
        if generation == self.generation
            && let Some(e) = self.objects.get_mut(&object)
        {
            e.is_stamped = true;
        }
    }

    /// Ends a time slice early. An operation must use the token, so that a revoke takes effect with
    /// its `done`.
    pub fn end_time_slice(&mut self, object: ObjectId) {
        if let Some(e) = self.objects.get_mut(&object).filter(|e| e.used()) {
            e.time_slice = None;
        }
    }

    /// The shell's answer to `Event::TimeSlice`, once the time `until` has come.
    pub fn check_time_slice(&mut self, object: ObjectId, until: Instant, out: &mut Out) {
        self.pass_time(until);
        if let Some(time_slice) = self
            .objects
            .get_mut(&object)
            .and_then(|e| e.time_slice.as_mut())
        {
            time_slice.has_timer = false;
            self.poll(object, out);
        }
    }

    /// Number of times that everything was lost.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Number of tokens held.
    pub fn held_count(&self) -> usize {
        self.held_count
    }

    /// The mode in which a token is held.
    pub fn held(&self, object: ObjectId) -> Option<Mode> {
        self.objects.get(&object).and_then(|e| e.held)
    }

    /// Whether operations from before the last reset still run.
    pub fn zombies(&self) -> bool {
        self.zombies > 0
    }

    /// Whether another node has had the object open since before this node got the token. `None` if
    /// that is not known yet.
    pub fn open_elsewhere(&self, object: ObjectId) -> Option<bool> {
        match self.objects.get(&object).is_some_and(|e| e.open_elsewhere) {
            false if self.may_miss_opens(object) => None,
            known => Some(known),
        }
    }

    /// Like `open_elsewhere`, but names the other nodes that may have the object open.
    pub fn openers(&self, object: ObjectId) -> NodeSet {
        if self.may_miss_opens(object) {
            return NodeSet::ALL;
        }
        match self.objects.get(&object) {
            Some(entry) if entry.open_elsewhere => entry.openers.unwrap_or(NodeSet::ALL),
            _ => NodeSet::NONE,
        }
    }

    /// Whether an object's master has yet to report the opens of a new member.
    fn may_miss_opens(&self, object: ObjectId) -> bool {
        let is_doubted = |(master, _)| self.doubts.contains(&master);
        !self.doubts.is_empty() && self.membership.master(object).is_some_and(is_doubted)
    }

    /// Whether every master knows what each member has open, and has reported that to this node.
    pub fn opens_known(&self) -> bool {
        self.doubts.is_empty()
    }

    /// Queues an operation for a token. `Event::Admitted` follows, possibly at once.
    pub fn wait(&mut self, object: ObjectId, mode: Mode, out: &mut Out) -> WaiterId {
        self.next_waiter += 1;
        let waiter = WaiterId(self.next_waiter);
        self.idle.pop(&object);
        self.objects
            .get_or_add(object)
            .queue
            .push_back((waiter, mode));
        self.poll(object, out);
        waiter
    }

    /// Prefetches tokens of inodes that operations will need soon. Nothing uses them yet, so this
    /// node gives them up at once if another one wants them.
    pub fn ask_ahead(&mut self, wants: &[(ObjectId, Mode)], out: &mut Out) {
        self.ask_early(wants, true, out);
    }

    /// Asks for all inodes of an operation at once. The operation then waits for one after the
    /// other.
    pub fn ask_together(&mut self, wants: &[(ObjectId, Mode)], out: &mut Out) {
        self.ask_early(wants, false, out);
    }

    fn ask_early(&mut self, wants: &[(ObjectId, Mode)], is_prefetch: bool, out: &mut Out) {
        for (object, mode) in wants {
            if self.zombies > 0 || !matches!(object, ObjectId::Inode(_)) {
                continue;
            }
            let e = self.objects.get_or_add(*object);
            if e.is_quiet() && e.held < Some(*mode) {
                e.ahead = Some(*mode);
                e.is_prefetched = is_prefetch;
                self.idle.pop(object);
                self.poll(*object, out);
            }
        }
    }

    /// Removes a waiter that was not admitted.
    pub fn cancel(&mut self, object: ObjectId, waiter: WaiterId, out: &mut Out) {
        if let Some(e) = self.objects.get_mut(&object) {
            e.queue.retain(|(w, _)| *w != waiter);
            if e.queue.is_empty() {
                e.owed = false;
            }
            self.poll(object, out);
        }
    }

    /// Takes the token of a new object for a writer, without asking the master.
    pub fn adopt(&mut self, object: ObjectId, out: &mut Out) {
        self.idle.pop(&object);
        self.written.end(object);
        let leased = match object {
            ObjectId::Inode(packed) => self
                .objects
                .get(&region_of(BlockNo::unpack(packed)))
                .is_some_and(|r| r.held == Some(Mode::Exclusive)),
            _ => false,
        };
        let e = self.objects.get_or_add(object);
        let known = e.held == Some(Mode::Exclusive);
        if e.held.is_none() {
            self.held_count += 1;
        }

        if !known {
            e.held = Some(Mode::Exclusive);
            e.seq = 0;
            e.open_elsewhere = false;
            e.untold = leased;
        }

        // The allocation has counted as a use of the region.
        e.admit(Mode::Exclusive);
        e.has_use = true;
        if !known && !leased {
            self.send(object, Msg::Adopted { object }, out);
        }
    }

    /// Asks for the lease of a region. `Event::Leased` or `Event::Denied` follows. If the region is
    /// already held, this updates the list of its busy blocks.
    pub fn lease(&mut self, region: ObjectId, steal: bool, out: &mut Out) {
        let e = self.objects.get_or_add(region);
        if e.asked.is_none() {
            e.asked = Some(Mode::Exclusive);
            e.steal = steal;
            self.send(
                region,
                Msg::Request {
                    object: region,
                    mode: Mode::Exclusive,
                    steal,
                },
                out,
            );
        }
    }

    /// Gives up a region, or any unused token, without being asked.
    pub fn give_up(&mut self, object: ObjectId, out: &mut Out) {
        if let Some(e) = self.objects.get_mut(&object)
            && e.held.is_some()
        {
            e.revoke = Some(None);
            e.time_slice = None;
            self.poll(object, out);
        }
    }

    /// Drops an unused exclusive token at once, because its inode no longer exists. Nothing of the
    /// inode may be dirty.
    pub fn forget(&mut self, object: ObjectId, out: &mut Out) -> Forgotten {
        let Some(e) = self.objects.get(&object) else {
            return Forgotten::Absent;
        };
        if !e.is_quiet() || e.held != Some(Mode::Exclusive) {
            return Forgotten::Kept;
        }

        let seq = e.seq;
        let untold = e.untold;
        self.idle.pop(&object);
        self.written.end(object);
        self.objects.remove(&object);
        self.held_count -= 1;

        let open = self.opens.contains(&object);
        if untold && !open {
            return Forgotten::Dropped;
        }

        self.send(object, Msg::Forget { object, seq, open }, out);
        Forgotten::Released
    }

    /// Sets whether the node has the object open.
    pub fn set_open(&mut self, object: ObjectId, open: bool, out: &mut Out) {
        let changed = if open {
            self.opens.insert(object)
        } else {
            self.opens.remove(&object)
        };
        if changed && self.held(object).is_none() {
            self.send(object, Msg::Open { object, open }, out);
        }
    }

    /// Declares an object open if its token is here, so that no master must hear of it. Returns
    /// whether it has.
    pub fn try_open(&mut self, object: ObjectId) -> bool {
        let Some(entry) = self.objects.get_mut(&object).filter(|e| e.held.is_some()) else {
            return false;
        };
        entry.is_as_opened = true;
        self.opens.insert(object);
        true
    }

    /// Declares an object closed if its token is here. Then returns whether the token has stayed
    /// since `try_open`, without a further writer.
    pub fn try_close(&mut self, object: ObjectId) -> Option<bool> {
        let entry = self.objects.get_mut(&object).filter(|e| e.held.is_some())?;
        self.opens.remove(&object);
        Some(std::mem::take(&mut entry.is_as_opened))
    }

    /// Releases a block that was handed over as reserved. It is durable, or no longer wanted.
    pub fn unreserve(&mut self, block: BlockNo, out: &mut Out) {
        if self.reserved.remove(&block) {
            self.send(
                region_of(block),
                Msg::Unreserve {
                    blocks: vec![block],
                },
                out,
            );
        }
    }

    /// Handles a message from the master `from`.
    pub fn receive(&mut self, from: NodeId, msg: Msg, out: &mut Out) {
        let carried = self.carried.take();
        if msg == Msg::OpensKnown {
            self.doubts.remove(&from);
        }

        let Some(object) = msg.object() else { return };
        if self.membership.master(object).map(|m| m.0) != Some(from) {
            return;
        }

        match msg {
            Msg::Carried { object, seq, .. } | Msg::CarriedMany { object, seq, .. } => {
                self.carried = Some(((object, seq), msg.into_structures()));
            }
            Msg::Missed {
                object,
                seq,
                missed,
            } => self.missed = Some(((object, seq), missed)),
            Msg::Grant {
                object,
                mode,
                seq,
                open_elsewhere,
                busy,
            } => {
                self.follow_changes(object, mode, seq, out);
                if let Some((of, blocks)) = carried
                    && of == (object, seq)
                {
                    out.events.push(Event::Carried { object, blocks });
                }

                self.take_grant(object, mode, seq, open_elsewhere);
                self.tell_allocator(object, busy, out);
                self.poll(object, out);
            }
            // This node wants the token again, so the block must not become another inode.
            Msg::Forgotten { object } if self.objects.contains_key(&object) => {}
            Msg::Forgotten { object } => out.events.push(Event::Forgotten { object }),
            Msg::Opened { object } => {
                // An operation that was admitted earlier also sees this, if it asks afterwards.
                if let Some(e) = self.objects.get_mut(&object).filter(|e| e.held.is_some()) {
                    e.open_elsewhere = true;
                }
            }
            Msg::Openers { object, nodes } => {
                if let Some(e) = self.objects.get_mut(&object) {
                    e.openers = Some(nodes);
                }
            }
            Msg::ReaderWaits { object, seq } => {
                if let Some(e) = self
                    .objects
                    .get_mut(&object)
                    .filter(|e| e.held.is_some() && e.seq <= seq)
                {
                    e.has_reader = true;
                    self.poll(object, out);
                }
            }
            Msg::Denied { object } => {
                if let Some(e) = self.objects.get_mut(&object) {
                    e.asked = None;
                    out.events.push(Event::Denied { region: object });
                    self.poll(object, out);
                }
            }
            Msg::Revoke { object, seq, keep } if self.may_adopt(object) => {
                out.events.push(Event::Unknown { object, seq, keep });
            }
            Msg::Revoke { object, seq, keep } => self.revoke(object, seq, keep, out),
            _ => {}
        }
    }

    /// Records a grant, and begins its time slice.
    fn take_grant(&mut self, object: ObjectId, mode: Mode, seq: u64, open_elsewhere: bool) {
        let entry = self.objects.get_or_add(object);
        if entry.held.is_none() {
            self.held_count += 1;
        }

        let asked = entry.asked.take();
        entry.held = Some(mode);
        entry.seq = seq;
        entry.open_elsewhere = open_elsewhere;
        entry.untold = false;
        entry.is_wanted = false;
        entry.has_reader = false;
        entry.has_use = false;
        entry.operations = 0;
        entry.is_as_opened = false;
        // A revoke was for an older grant, and the master has decided otherwise.
        entry.revoke = None;
        entry.owed = !entry.queue.is_empty();
        if mode == Mode::Exclusive {
            self.changed.pop(&object);
        }

        let is_inode = matches!(object, ObjectId::Inode(_));
        entry.time_slice = if entry.owed || is_inode && !entry.is_prefetched {
            let awaited = self.now.since(entry.asked_at);
            let is_for_change = asked == Some(Mode::Exclusive);
            let time_slice = TimeSlice::begin(self.now, self.time_slices, awaited, is_for_change);
            Some(Box::new(time_slice))
        } else {
            None
        };
    }

    /// Tells the shell which blocks it must not allocate after a grant. For a region, the master
    /// has named those in `busy`.
    fn tell_allocator(&self, object: ObjectId, busy: Vec<u32>, out: &mut Out) {
        match object {
            ObjectId::Region(mirror, region) => {
                // Inodes that this node wants or holds must not be allocated either.
                let mut busy: BTreeSet<u32> = busy.into_iter().collect();
                for (inode, entry) in self.objects.range(inodes_in(mirror, region)) {
                    if let ObjectId::Inode(packed) = inode
                        && (entry.held.is_some()
                            || entry.asked.is_some()
                            || !entry.queue.is_empty())
                    {
                        busy.insert(BlockNo::unpack(*packed).index);
                    }
                }

                out.events.push(Event::Leased {
                    region: object,
                    busy: busy.into_iter().collect(),
                });
            }
            ObjectId::Inode(packed) if self.held(region_of(BlockNo::unpack(packed))).is_some() => {
                out.events.push(Event::Known { object });
            }
            _ => {}
        }
    }

    /// Whether this is an inode whose block this node can allocate, or has reserved.
    fn is_in_own_space(&self, object: ObjectId) -> bool {
        let ObjectId::Inode(packed) = object else {
            return false;
        };
        let block = BlockNo::unpack(packed);
        self.reserved.contains(&block) || self.held(region_of(block)).is_some()
    }

    /// Whether this node lacks an inode's token, but could take it without asking the master.
    fn may_adopt(&self, object: ObjectId) -> bool {
        let is_known = self
            .objects
            .get(&object)
            .is_some_and(|entry| entry.held.is_some() || entry.flushing.is_some());
        !is_known && self.is_in_own_space(object)
    }

    /// Tells the shell what has changed before a grant, and begins to note what changes under it.
    fn follow_changes(&mut self, object: ObjectId, mode: Mode, seq: u64, out: &mut Out) {
        let missed = self
            .missed
            .take()
            .filter(|(of, _)| *of == (object, seq))
            .map(|(_, missed)| missed);
        if !matches!(object, ObjectId::Inode(_)) {
            return;
        }

        let before = self.held(object);
        if before.is_none() {
            out.events.push(Event::Granted { object, missed });
        }

        if mode == Mode::Exclusive && before < Some(mode) {
            self.written.begin(object);
        } else {
            self.written.end(object);
        }
    }

    /// The shell's answer to `Event::Unknown`.
    pub fn answer(&mut self, object: ObjectId, seq: u64, keep: Option<Mode>, out: &mut Out) {
        self.revoke(object, seq, keep, out);
    }

    /// The shell's answer to `Event::Asking`.
    pub fn consent(&mut self, object: ObjectId, out: &mut Out) {
        if let Some(e) = self.objects.get_mut(&object)
            && std::mem::take(&mut e.asking)
        {
            e.consent = true;
            self.poll(object, out);
            if let Some(e) = self.objects.get_mut(&object) {
                e.consent = false;
            }
        }
    }

    fn revoke(&mut self, object: ObjectId, seq: u64, keep: Option<Mode>, out: &mut Out) {
        match self.objects.get_mut(&object) {
            Some(e) if e.held.is_some() => {
                if e.seq > seq {
                    return; // the revoke has crossed a release and a newer grant
                }
                e.seq = seq;
                e.untold = false;
                e.is_wanted = true;
                if std::mem::take(&mut e.is_prefetched) {
                    self.contention += 1;
                }
                e.revoke = Some(e.revoke.map_or(keep, |k| k.min(keep)));
                self.poll(object, out);
            }
            _ => {
                out.events.push(Event::Disclaimed { object });
                self.send_release(object, seq, None, Vec::new(), out);
            }
        }
    }

    /// Ends the handling of `Event::Revoke`, after the shell has flushed. For a region, `reserved`
    /// has the blocks that are allocated here and not durable yet.
    pub fn flushed(
        &mut self,
        generation: u64,
        object: ObjectId,
        reserved: Vec<u32>,
        out: &mut Out,
    ) {
        self.end_revoke(generation, object, reserved, Vec::new(), out);
    }

    /// Like `flushed`, with some of the object's structures for the next holder. If the whole token
    /// has left for another node, returns the number under which the object's blocks may sleep.
    pub fn flushed_with(
        &mut self,
        generation: u64,
        object: ObjectId,
        blocks: Structures,
        out: &mut Out,
    ) -> Option<u64> {
        self.end_revoke(generation, object, Vec::new(), blocks, out)
    }

    fn end_revoke(
        &mut self,
        generation: u64,
        object: ObjectId,
        reserved: Vec<u32>,
        blocks: Structures,
        out: &mut Out,
    ) -> Option<u64> {
        // The node has lost all its tokens during the flush.
        if generation != self.generation {
            return None;
        }

        let e = self.objects.get_mut(&object)?;
        let done = e.flushing.take()?;
        let mut asleep = None;

        // A new master may demand more than the previous one. Then the shell must drop that as
        // well, before it is given up.
        if let Some(keep) = e.revoke.filter(|keep| done <= *keep) {
            e.revoke = None;
            e.time_slice = None;
            e.is_stamped = false;
            let was = e.held;
            let yields = e.yields();
            e.held = e.held.and_then(|h| keep.map(|k| k.min(h)));
            if was.is_some() && e.held.is_none() {
                self.held_count -= 1;
            }
            if std::mem::take(&mut e.has_changed) && e.is_wanted {
                self.changed.put(object, ());
            }

            let seq = e.seq;
            let held = e.held;
            let untold = e.untold;
            let is_wanted = e.is_wanted;
            asleep = (is_wanted && held.is_none()).then_some(seq);

            // The list of changes goes first, so the master has it for the next grant.
            let changes = self.written.end(object);
            if is_wanted && let Some(changes) = changes {
                self.send(
                    object,
                    Msg::Changed {
                        object,
                        seq,
                        changes,
                    },
                    out,
                );
            }

            // If the master does not know of the token, it need not learn of its release. It asks
            // if it must know.
            if was.is_some() && (!untold || self.opens.contains(&object)) {
                if let Some(carried) = Msg::carrying(object, seq, true, blocks) {
                    self.send(object, carried, out);
                }
                if yields && held.is_none() {
                    self.send(
                        object,
                        Msg::Yield {
                            object,
                            seq,
                            open: self.opens.contains(&object),
                        },
                        out,
                    );
                } else {
                    self.send_release(object, seq, held, reserved, out);
                }
            }
        }

        self.poll(object, out);
        asleep
    }

    fn send_release(
        &mut self,
        object: ObjectId,
        seq: u64,
        keep: Option<Mode>,
        reserved: Vec<u32>,
        out: &mut Out,
    ) {
        let mut adopted = Vec::new();
        if let ObjectId::Region(mirror, region) = object
            && keep.is_none()
        {
            // The master presumes that the lessee holds all unknown inodes of a region. That ends
            // with the lease, so it must learn of the adopted ones now.
            for inode in self.objects.objects(inodes_in(mirror, region)) {
                if let Some(e) = self.objects.get_mut(&inode)
                    && let Some(mode) = e.held
                    && std::mem::take(&mut e.untold)
                {
                    adopted.push(Asserted {
                        object: inode,
                        mode,
                        seq: 0,
                    });
                }
            }

            self.reserved.extend(
                reserved
                    .iter()
                    .map(|i| BlockNo::new(cluster::MirrorId(mirror), *i)),
            );
        }

        let open = self.opens.contains(&object);
        self.send(
            object,
            Msg::Release {
                object,
                seq,
                keep,
                open,
                adopted,
                reserved,
            },
            out,
        );
    }

    fn send(&mut self, object: ObjectId, msg: Msg, out: &mut Out) {
        if self.unasserted.as_ref().is_some_and(|h| h.moved(object))
            && !matches!(msg, Msg::Request { .. } | Msg::Prefetch { .. })
        {
            return;
        }
        if let Some((master, _)) = self.membership.master(object) {
            out.sends.push((master, msg));
        }
    }

    /// Advances one object as far as possible.
    fn poll(&mut self, object: ObjectId, out: &mut Out) {
        self.advance(object, out);
        let is_awaited = self
            .objects
            .get(&object)
            .is_some_and(|e| !e.queue.is_empty());
        for kept in self.waits.set(object, is_awaited) {
            if let Some(time_slice) = self
                .objects
                .get_mut(&kept)
                .and_then(|e| e.time_slice.as_mut())
            {
                time_slice.resume(self.now);
                self.poll(kept, out);
            }
        }
    }

    fn advance(&mut self, object: ObjectId, out: &mut Out) {
        let Some(e) = self.objects.get_mut(&object) else {
            return;
        };

        let is_kept = e.has_writers_time_slice() && e.revoke.is_some() && self.waits.keeps(object);
        if let Some(until) = e.advance_time_slice(self.now, self.time_slices, is_kept) {
            out.events.push(Event::TimeSlice { object, until });
        }
        if e.revoke.is_some() && e.time_slice.is_none() {
            e.contest_pin(object, out);
        }

        let mut lacking = None;
        if self.zombies == 0 && e.flushing.is_none() {
            match e.revoking() {
                None => lacking = e.admit_waiters(out),
                // The end of the last use leads here again.
                Some(_) if e.used() => {}
                // A grant serves one waiter before it leaves, or this node could starve.
                Some(_) if e.owed && e.queue.front().is_some_and(|(_, mode)| e.fits(*mode)) => {
                    e.admit_first(out);
                }
                Some(keep) if e.held > keep => {
                    let keep = keep.filter(|_| !e.yields());
                    e.owed = false;
                    e.revoke = Some(keep);
                    e.flushing = Some(keep);
                    out.events.push(Event::Revoke {
                        object,
                        keep,
                        generation: self.generation,
                    });
                }
                // The node holds no more than it may keep, so it has nothing to flush.
                Some(_) => {
                    e.owed = false;
                    e.revoke = None;
                    let seq = e.seq;
                    let held = e.held;
                    self.send_release(object, seq, held, Vec::new(), out);
                    self.advance(object, out);
                    return;
                }
            }
        }

        // A revoke or a grant makes a prefetch pointless.
        e.ahead = e.ahead.filter(|mode| {
            e.held < Some(*mode) && e.asked.is_none() && e.revoke.is_none() && self.zombies == 0
        });
        let is_prefetch = lacking.is_none() && e.is_prefetched;
        if let Some(mode) = lacking.max(e.ahead) {
            self.ask_master(object, mode, is_prefetch, out);
        } else if e.is_quiet() {
            self.retire(object, out);
        }
    }

    /// Requests a token. An inode in this node's own space needs the shell's consent first, because
    /// an operation may be about to adopt it.
    fn ask_master(&mut self, object: ObjectId, mode: Mode, is_prefetch: bool, out: &mut Out) {
        let needs_consent = self.is_in_own_space(object);
        let Some(entry) = self.objects.get_mut(&object) else {
            return;
        };

        let has_consent = std::mem::take(&mut entry.consent);
        if needs_consent && !has_consent {
            if !entry.asking {
                entry.asking = true;
                out.events.push(Event::Asking { object });
            }
            return;
        }

        // A node that has changed the object before will probably change it again.
        let mode = if !is_prefetch && self.changed.contains(&object) {
            Mode::Exclusive
        } else {
            mode
        };
        entry.asked = Some(mode);
        entry.asked_at = self.now;
        entry.steal = true;
        entry.ahead = None;

        let request = match mode {
            Mode::Shared if is_prefetch => Msg::Prefetch { object },
            _ => Msg::Request {
                object,
                mode,
                steal: true,
            },
        };
        self.send(object, request, out);
    }

    /// Forgets a quiet object, or keeps its token among the idle ones. Of too many idle tokens, the
    /// oldest one leaves. If that is in use, it only leaves the list until the use ends.
    fn retire(&mut self, object: ObjectId, out: &mut Out) {
        if self.held(object).is_none() {
            self.objects.remove(&object);
            self.idle.pop(&object);
        } else if !matches!(object, ObjectId::Region(..)) {
            self.idle.put(object, ());
            if self.idle.len() > self.idle_max
                && let Some((oldest, ())) = self.idle.pop_lru()
                && !self.objects.get(&oldest).is_some_and(Entry::used)
            {
                self.give_up(oldest, out);
            }
        }
    }

    fn poll_all(&mut self, out: &mut Out) {
        for object in self.objects.objects(..) {
            self.poll(object, out);
        }
    }

    /// All objects held, for a shutdown.
    pub fn all_held(&self) -> Vec<ObjectId> {
        self.objects
            .iter()
            .filter(|(_, e)| e.held.is_some())
            .map(|(o, _)| *o)
            .collect()
    }

    /// Panics if an invariant is broken.
    pub fn check_invariants(&self) {
        let mut held = 0;
        for (object, e) in self.objects.iter() {
            held += usize::from(e.held.is_some());
            assert!(
                !(e.writer && e.held != Some(Mode::Exclusive)),
                "{object:?}: writer without token: {e:?}"
            );
            assert!(
                !(e.readers > 0 && e.held.is_none()),
                "{object:?}: reader without token: {e:?}"
            );
            assert!(
                !(e.flushing.is_some() && e.used()),
                "{object:?}: used while it is given up: {e:?}"
            );

            let idle = self.idle.contains(object);
            assert!(
                !(idle && e.held.is_none()),
                "{object:?}: wrongly idle: {e:?}"
            );
        }

        assert_eq!(held, self.held_count, "count of tokens held");
    }
}

#[cfg(test)]
mod tests;
