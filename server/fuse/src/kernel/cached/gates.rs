//! The state of each write gate: whether a write may be in a file's pages, and whether these pages
//! have followed all changes.
//!
//! Invariants:
//! - A file has a gate while it has a handle that writes through its pages.
//! - No such write runs or begins behind a closed gate. An open gate has the token's pin.
//! - Pages *follow* from a moment at which they were current, while each change goes through them
//!   or leaves them alone. Their version counts only afterwards.
//! - While the kernel may lack the file's time, it must discard all replies but those to probes.
//!   A new time would make it drop the pages.
//! - Each drop of pages that can meet a write is recorded before it begins.
//! - No pin ends under a lock of this table, because its end can cause a revocation.
//!
//! Excludes: the requests and the waits (`requests::gates`).

use super::{Data, Inode, KernelCache, Moment, NO_THREAD, ReplyKind, UNKNOWN_VERSION};
use crate::kernel::names::LATE;
use crate::kernel::replies::RepliesInFlight;
use fuser::FileHandle;
use sld::TokenSet;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

/// After so many requests for attributes without a change, the kernel gets the file's time.
const PATIENCE_MIN: u8 = 6;
/// That costs as much as dozens of requests. So a file whose reads come in short runs waits longer.
const PATIENCE_MAX: u8 = 64;
/// The patience grows by this much with each such run, and shrinks by one with each long one.
const PATIENCE_STEP: u8 = 3;
/// The set-user-id and set-group-id bits.
const SET_IDS: u32 = 0o6000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    Closed,
    /// A write may be running, or may begin without a request.
    Open,
    /// Like `Open`, but the token has not surely stayed. Only a SETATTR ends this.
    Late,
}

/// What a change of a file does to the kernel's pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageRoute {
    /// Its data comes from them.
    Through,
    /// It changes none of their bytes.
    Beside,
    /// It outdates them.
    Past,
}

/// The pin of a gate's token, with its number.
pub(crate) struct GatePin(pub(crate) u64, #[expect(dead_code)] pub(crate) TokenSet);

impl std::fmt::Debug for GatePin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// What a waiter can see of a gate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GateView {
    pub(crate) is_closed: bool,
    /// The number of its pin.
    pub(crate) pin: Option<u64>,
    pub(crate) follows: bool,
    /// The helper has an order to close it.
    pub(crate) is_closing: bool,
    pub(crate) closings: u64,
    pub(crate) failed_closings: u64,
    /// The number of buffered writes that have ended.
    pub(crate) writes: u64,
}

/// What must precede the reply to a GETATTR, while a file's pages follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GateStep {
    None,
    /// The file is being read, so the kernel should get its time.
    CatchUp,
    /// A program must not see this size before the kernel has it.
    AwaitSize,
}

#[derive(Debug)]
pub(super) struct Gate {
    handles: BTreeSet<u64>,
    position: Position,
    pin: Option<GatePin>,
    /// The version at which the pages began to follow.
    follows_since: Option<u64>,
    /// While they do, the kernel has at least this size.
    size: u64,
    /// The kernel may have another modification time than the file.
    is_behind: bool,
    /// The set-id bits that the kernel may have.
    set_ids: u32,
    /// The kernel may have a lifetime for the attributes. An invalidation only masks it.
    has_lifetime: bool,
    /// A probe is ending that lifetime, so no reply may give a new one.
    is_expiring: bool,
    /// When the file's time may last have changed.
    changed_at: u64,
    /// The thread whose reply has the present time, if the kernel may yet confirm it.
    messenger: Option<u32>,
    /// The thread of the helper whose SETATTR has come last.
    closer: u32,
    /// The kernel may have dropped pages since the gate has opened.
    has_dropped: bool,
    is_closing: bool,
    closings: u64,
    failed_closings: u64,
    writes: u64,
    /// The discarded replies to GETATTR since the last change.
    idle_asks: u8,
    patience: u8,
}

impl Gate {
    fn new(position: Position, is_behind: bool) -> Gate {
        Gate {
            handles: BTreeSet::new(),
            position,
            pin: None,
            follows_since: None,
            size: 0,
            is_behind,
            set_ids: 0,
            has_lifetime: true,
            is_expiring: false,
            changed_at: 0,
            messenger: None,
            closer: NO_THREAD,
            has_dropped: false,
            is_closing: false,
            closings: 0,
            failed_closings: 0,
            writes: 0,
            idle_asks: 0,
            patience: PATIENCE_MIN,
        }
    }

    pub(super) fn has_several_handles(&self) -> bool {
        self.handles.len() > 1
    }

    fn fall_behind(&mut self, number: u64) {
        self.is_behind = true;
        self.changed_at = number;
        self.messenger = None;
    }

    /// The kernel has applied the last reply to a thread.
    pub(super) fn confirm_time(&mut self, thread: u32) {
        if self.messenger.take_if(|own| *own == thread).is_some() {
            self.is_behind = false;
            self.has_lifetime = false;
        }
    }

    /// Returns whether a reply may give the attributes a lifetime, and records that.
    pub(super) fn grant_lifetime(&mut self) -> bool {
        self.has_lifetime |= !self.is_expiring;
        !self.is_expiring
    }

    /// Another node or mount may change the file from now on.
    pub(super) fn revoke(&mut self, number: u64) {
        if self.position == Position::Open || self.pin.is_some() {
            self.position = Position::Late;
        }
        self.fall_behind(number);
    }

    /// Returns whether the kernel should get the file's time now.
    fn count_ask(&mut self) -> bool {
        if !self.is_behind || self.is_closing {
            return false;
        }
        self.idle_asks += 1;
        if self.idle_asks < self.patience {
            return false;
        }

        self.idle_asks = 0;
        self.patience = (self.patience - 1).max(PATIENCE_MIN);
        true
    }

    fn end_run_of_asks(&mut self) {
        if std::mem::take(&mut self.idle_asks) > 0 {
            self.patience = (self.patience + PATIENCE_STEP).min(PATIENCE_MAX);
        }
    }

    fn view(&self, follows: bool) -> GateView {
        GateView {
            is_closed: self.position == Position::Closed,
            pin: self.pin.as_ref().map(|pin| pin.0),
            follows,
            is_closing: self.is_closing,
            closings: self.closings,
            failed_closings: self.failed_closings,
            writes: self.writes,
        }
    }
}

/// A thread whose reply makes the kernel drop pages, as soon as the thread runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Dropper {
    /// `NO_THREAD` if no request will show the end.
    pub(super) thread: u32,
    since: Instant,
}

impl Inode {
    pub(super) fn gate(&self) -> Option<&Gate> {
        self.rest.as_ref()?.gate.as_deref()
    }

    pub(super) fn gate_mut(&mut self) -> Option<&mut Gate> {
        self.rest.as_mut()?.gate.as_deref_mut()
    }

    /// The version at which the pages began to follow, if they still do.
    pub(super) fn follows_since(&self) -> Option<u64> {
        self.gate()?.follows_since.filter(|_| self.settled)
    }

    pub(super) fn follows(&self) -> bool {
        self.follows_since().is_some()
    }

    pub(super) fn stop_following(&mut self) {
        if let Some(gate) = self.gate_mut() {
            gate.follows_since = None;
        }
    }

    fn has_running_change(&self) -> bool {
        self.replies()
            .is_some_and(RepliesInFlight::has_running_change)
    }

    /// Lets the pages follow if the kernel surely has this version, and no other pages.
    fn try_follow(&mut self, sent: Data) {
        let is_current = !self.is_doubtful(sent)
            && !self.has_other_pages(sent.version)
            && !self.has_running_change();
        if let Some(gate) = self.gate_mut()
            && is_current
            && gate.position != Position::Late
            && gate.follows_since.is_none()
        {
            gate.follows_since = Some(sent.version);
            gate.size = sent.size;
        }
    }

    /// Call this before the kernel may drop pages.
    pub(super) fn note_drop(&mut self) {
        if let Some(gate) = self.gate_mut() {
            gate.has_dropped = true;
        }
    }

    /// Call this before a reply that makes the kernel drop pages.
    pub(super) fn note_dropper(&mut self, thread: u32) {
        let thread = if self.has_dropper() {
            NO_THREAD
        } else {
            thread
        };
        let since = Instant::now();
        self.rest().dropper = Some(Dropper { thread, since });
    }

    fn has_dropper(&self) -> bool {
        let dropper = self.rest.as_ref().and_then(|rest| rest.dropper);
        dropper.is_some_and(|dropper| dropper.since.elapsed() < LATE)
    }

    /// Whether a drop of pages may be under way.
    fn is_dropping(&self) -> bool {
        let is_probed = self.rest.as_ref().is_some_and(|rest| rest.asked > 0);
        self.purging > 0 || is_probed || self.has_dropper()
    }

    /// Returns false if the gate has no pin.
    fn open_gate(&mut self) -> bool {
        let is_dropping = self.is_dropping();
        let Some(gate) = self.gate_mut() else {
            return true;
        };
        if gate.pin.is_some() && gate.position == Position::Closed {
            gate.position = Position::Open;
            gate.has_dropped = is_dropping;
        }
        gate.pin.is_some()
    }

    fn make_gate_late(&mut self) {
        if let Some(gate) = self.gate_mut() {
            gate.position = Position::Late;
            gate.follows_since = None;
        }
    }
}

/// How a gate begins.
pub(crate) enum Beginning {
    /// The reply makes the next write announce itself.
    Closed,
    /// An earlier request may have spared the next write its announcement.
    Pinned(GatePin),
    /// The same without a pin.
    Late,
}

// The handles of a gate.
impl KernelCache {
    /// Uses a file's record, if the file has a gate.
    fn gated<T>(&self, ino: u64, act: impl FnOnce(&mut Inode) -> T) -> Option<T> {
        if !self.has_gates.load(SeqCst) {
            return None;
        }
        let mut shard = self.shard(ino).lock();
        let inode = shard.get_mut(&ino)?;
        inode.gate().is_some().then(|| act(inode))
    }

    fn with_gate<T>(&self, ino: u64, act: impl FnOnce(&mut Gate) -> T) -> Option<T> {
        self.gated(ino, |inode| inode.gate_mut().map(act))?
    }

    pub(crate) fn gate(&self, ino: u64) -> Option<GateView> {
        self.gated(ino, |inode| Some(inode.gate()?.view(inode.follows())))?
    }

    /// Ends when a gate has closed, or has let a write through.
    pub(crate) fn until_gate_moves(&self) -> Notified<'_> {
        self.gate_moved.notified()
    }

    /// Adds a handle to a file's gate, and makes that if there is none. `found` is what its `open`
    /// has found. Returns a pin that is not needed.
    #[must_use]
    pub(crate) fn join_gate(
        &self,
        ino: u64,
        handle: FileHandle,
        found: Option<Data>,
        beginning: Beginning,
    ) -> Option<GatePin> {
        self.has_gates.store(true, SeqCst);
        let (position, mut pin) = match beginning {
            Beginning::Closed => (Position::Closed, None),
            Beginning::Pinned(pin) => (Position::Open, Some(pin)),
            Beginning::Late => (Position::Late, None),
        };
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return pin;
        };

        let is_dropping = inode.is_dropping();
        let has_time = found.is_some_and(|found| inode.confirmed() == Some(found.version));
        let is_behind = !has_time || !inode.settled;
        let gate = inode.rest().gate.get_or_insert_with(|| {
            Box::new(Gate {
                pin: pin.take(),
                ..Gate::new(position, is_behind)
            })
        });
        gate.handles.insert(handle.0);
        gate.has_dropped |= is_dropping;
        if let Some(found) = found {
            inode.try_follow(found);
        }
        pin
    }

    /// Records the release of any handle. The last one of a gate returns its pin.
    #[must_use]
    pub(crate) fn leave_gate(&self, ino: u64, handle: FileHandle) -> Option<GatePin> {
        let ended = self.gated(ino, |inode| {
            let is_last = |gate: &mut Box<Gate>| {
                gate.handles.remove(&handle.0);
                gate.handles.is_empty()
            };
            let ended = inode.rest().gate.take_if(is_last);
            inode.tidy();
            ended
        })??;
        self.gate_moved.notify_waiters();
        ended.pin
    }
}

// Opening and closing.
impl KernelCache {
    /// Returns the pin that is left over, if the gate has ended or has had a stale one.
    #[must_use]
    pub(crate) fn pin_gate(&self, ino: u64, pin: GatePin) -> Option<GatePin> {
        let mut spare = Some(pin);
        self.with_gate(ino, |gate| std::mem::swap(&mut gate.pin, &mut spare));
        spare
    }

    /// Returns whether a probe must end the lifetime of a file's attributes, and can do so without
    /// a drop of pages. Call `end_expiry` after it.
    pub(crate) fn begin_expiry(&self, ino: u64) -> bool {
        let begin = |gate: &mut Gate| {
            let is_due = gate.has_lifetime && !gate.is_behind;
            gate.is_expiring |= is_due;
            is_due
        };
        self.with_gate(ino, begin) == Some(true)
    }

    /// No reply gives a lifetime from now on, until the gate has closed.
    pub(crate) fn end_expiry(&self, ino: u64) {
        self.with_gate(ino, |gate| {
            gate.fall_behind(self.next_moment());
            gate.is_expiring = false;
        });
    }

    /// Call this before the reply to an announcement. Returns false if the gate has lost its pin.
    pub(crate) fn open_gate(&self, ino: u64, found: Option<Data>) -> bool {
        let opened = self.gated(ino, |inode| {
            if let Some(found) = found {
                inode.try_follow(found);
            }
            inode.open_gate()
        });
        opened.unwrap_or(true)
    }

    /// The kernel may write without the token.
    pub(crate) fn make_gate_late(&self, ino: u64) {
        self.gated(ino, Inode::make_gate_late);
    }

    /// Takes the pin with this number from a gate that has not closed in time.
    #[must_use]
    pub(crate) fn force_gate(&self, ino: u64, number: u64) -> Option<GatePin> {
        self.gated(ino, |inode| {
            let gate = inode.gate_mut()?;
            let pin = gate.pin.take_if(|pin| pin.0 == number)?;
            if gate.position == Position::Open {
                inode.make_gate_late();
            }
            Some(pin)
        })?
    }

    /// Closes a gate for as long as the caller holds the inode's lock in the kernel.
    #[must_use]
    pub(crate) fn lend_gate(&self, ino: u64) -> Option<GatePin> {
        let pin = self.gated(ino, |inode| {
            // Another node may see a size that this kernel takes only at the end of the change.
            let is_changing = inode.has_running_change();
            let gate = inode.gate_mut()?;
            let pin = gate.pin.take_if(|_| gate.position != Position::Closed)?;
            gate.follows_since.take_if(|_| is_changing);
            if gate.position == Position::Open {
                gate.position = Position::Closed;
                gate.closings += 1;
            }
            Some(pin)
        })??;
        self.gate_moved.notify_waiters();
        Some(pin)
    }

    /// Returns whether the caller must give the helper its order.
    pub(crate) fn begin_closing(&self, ino: u64) -> bool {
        let is_first = |gate: &mut Gate| !std::mem::replace(&mut gate.is_closing, true);
        self.with_gate(ino, is_first) == Some(true)
    }

    /// Call this between `publish` and the reply to the helper's SETATTR.
    #[must_use]
    pub(crate) fn close_gate(
        &self,
        start: Moment,
        ino: u64,
        thread: u32,
        size: u64,
    ) -> Option<GatePin> {
        let pin = self.gated(ino, |inode| {
            let is_changing = inode.has_running_change();
            if let Some(sizes) = inode.sizes_mut() {
                sizes.set(size);
            }

            let gate = inode.gate_mut()?;
            gate.position = Position::Closed;
            gate.closings += 1;
            gate.size = size;
            gate.closer = thread;
            gate.is_expiring = false;
            gate.messenger = (gate.changed_at <= start.0 && !is_changing).then_some(thread);
            gate.pin.take()
        })?;
        self.gate_moved.notify_waiters();
        pin
    }

    /// The helper's call has returned, so the kernel has processed its reply.
    pub(crate) fn end_closing(&self, ino: u64, has_worked: bool) {
        self.gated(ino, |inode| {
            let gate = inode.gate_mut()?;
            let closer = std::mem::replace(&mut gate.closer, NO_THREAD);
            gate.is_closing = false;
            if has_worked {
                gate.confirm_time(closer);
                inode.processed(closer);
            } else {
                gate.failed_closings += 1;
            }
            Some(())
        });
        self.gate_moved.notify_waiters();
    }
}

// The changes, the replies and the pages of a file with a gate.
impl KernelCache {
    /// Call this when a buffered write arrives. Returns whether an announcement has preceded it.
    pub(crate) fn is_announced(&self, ino: u64) -> bool {
        self.with_gate(ino, |gate| gate.position == Position::Open) == Some(true)
    }

    /// Lets a file's pages follow if they have this version.
    pub(crate) fn follow(&self, ino: u64, thread: u32, found: Data) {
        self.gated(ino, |inode| {
            inode.processed(thread);
            inode.try_follow(found);
        });
    }

    /// Call this when a change begins, and when it ends. A failed one counts as `Past`.
    pub(super) fn pass_gate(&self, inode: &mut Inode, route: PageRoute) {
        let Some(gate) = inode.gate_mut() else { return };
        gate.fall_behind(self.next_moment());
        gate.end_run_of_asks();
        if route == PageRoute::Past {
            gate.follows_since = None;
        }
    }

    /// Records a version that the file has had.
    pub(crate) fn note_version(&self, ino: u64, version: u64) {
        self.gated(ino, |inode| {
            if inode.follows() {
                inode.pages = inode.pages.max(version);
            }
        });
    }

    /// Records that a buffered write has changed the file, or has failed to. The pages have its
    /// bytes in any case. They count as old unless the file has the same ones, and no others.
    pub(crate) fn end_buffered_write(&self, ino: u64, thread: u32, is_in_place: bool) {
        let kept = self.gated(ino, |inode| {
            inode.gate_mut()?.writes += 1;
            let since = inode.follows_since().filter(|_| is_in_place)?;
            // The write has raised the version of a new file.
            Some(since.max(UNKNOWN_VERSION + 1))
        });
        let version = kept.flatten().unwrap_or(UNKNOWN_VERSION);
        self.record_pages(self.begin(), ino, thread, version);
        if kept.is_some() {
            self.gate_moved.notify_waiters();
        }
    }

    /// Returns `None` unless a file's pages follow.
    pub(crate) fn gate_step(
        &self,
        ino: u64,
        thread: u32,
        sent: Data,
        is_shown: bool,
    ) -> Option<GateStep> {
        self.gated(ino, |inode| {
            inode.processed(thread);
            inode.try_follow(sent);
            inode.follows_since()?;

            let is_changing = inode.replies().is_some_and(RepliesInFlight::is_changing);
            let gate = inode.gate_mut()?;
            if !is_changing {
                gate.size = gate.size.max(sent.size);
            }
            Some(if is_shown && sent.size > gate.size {
                GateStep::AwaitSize
            } else if gate.count_ask() {
                GateStep::CatchUp
            } else {
                GateStep::None
            })
        })?
    }

    /// Call this when the kernel may get a file's mode, or may have it.
    pub(crate) fn note_mode(&self, ino: u64, mode: u32) {
        self.with_gate(ino, |gate| gate.set_ids |= mode & SET_IDS);
    }

    /// Call this before the reply to a program's GETATTR. A write clears the set-id bits, and the
    /// kernel would keep them while it discards all replies. So it then needs a probe.
    pub(crate) fn doubt_mode(&self, ino: u64, mode: u32) {
        self.gated(ino, |inode| {
            let gate = inode.gate_mut()?;
            if gate.set_ids & !mode != 0 {
                gate.set_ids = mode & SET_IDS;
                inode.unsettle(self.next_moment());
            }
            Some(())
        });
    }

    /// The kernel has shown this size.
    pub(crate) fn note_gate_size(&self, ino: u64, size: u64) {
        self.with_gate(ino, |gate| gate.size = gate.size.max(size));
    }

    /// Call this before a reply with a file's attributes. Returns whether the kernel must discard
    /// them.
    pub(crate) fn must_discard(
        &self,
        start: Moment,
        ino: u64,
        thread: u32,
        how: ReplyKind,
    ) -> bool {
        let must = self.gated(ino, |inode| {
            let is_changing = inode.has_running_change();
            let gate = inode.gate_mut()?;
            match how {
                ReplyKind::Ordinary => return Some(gate.is_behind),
                ReplyKind::Probe if gate.is_behind => {
                    gate.has_dropped = true;
                    gate.messenger = (gate.changed_at <= start.0 && !is_changing).then_some(thread);
                }
                ReplyKind::Probe => {}
                ReplyKind::Forced | ReplyKind::New => {
                    gate.is_behind = true;
                    gate.messenger = None;
                }
            }
            None
        });
        must.flatten() == Some(true)
    }

    /// Call this before the kernel may drop pages without the inode's lock, for a thread or for
    /// none. No record says when that ends.
    pub(crate) fn expect_drop(&self, ino: u64, thread: u32) {
        self.gated(ino, |inode| {
            inode.note_drop();
            inode.note_dropper(thread);
        });
    }

    /// Whether a READ may ask for a page that a running write has filled.
    pub(crate) fn may_miss_write(&self, ino: u64, may_drop_unseen: impl FnOnce() -> bool) -> bool {
        let found = self.with_gate(ino, |gate| (gate.position, gate.has_dropped));
        match found {
            None | Some((Position::Closed, _)) => false,
            Some((Position::Open, has_dropped)) => has_dropped || may_drop_unseen(),
            Some((Position::Late, _)) => true,
        }
    }
}
