//! The *write gate*, behind which a descriptor that reads and writes can use the kernel's pages.
//!
//! A buffered write shows its bytes to local readers before its WRITE arrives. But it first takes
//! the inode's lock, and asks for `security.capability`, unless it has done so since the kernel
//! last accepted attributes (`S_NOSEC`). That request *announces* it. The daemon pins the exclusive
//! token, and so *opens* the gate. A SETATTR of `pulsar-helper` *closes* it: it needs the same
//! lock, and its reply makes the next write ask again. That reply also gives the kernel the file's
//! time, without a drop of pages.
//!
//! Invariants:
//! - The token leaves through a closed gate, or after `CLOSE_WAIT_MAX` or `CLOSE_ALL_WAIT_MAX`.
//! - No wait for a gate lacks a limit, because the waiter may hold the inode's lock or a page.
//! - A closing fails while the cluster is out of reach, so that a killed writer can end.
//! - A request that holds that lock gives the pin up while it waits for another node.
//! - A GETXATTR proves nothing, because any program can send it. Nor does a program's SETATTR,
//!   which a write can send after its announcement.
//!
//! Excludes: the state of a gate (`kernel::cached::gates`), which opens get one (`choice`), and the
//! readers (`readers`).

mod choice;
mod readers;

pub use choice::{CachesAlways, ServiceDirectories};
pub(crate) use choice::{Entrance, Gates};

use super::context::Context;
use super::handler::Fuse;
use super::names::publish::Occasion;
use super::threads::drive::{OnKill, operation};
use super::translate::errno;
use crate::handles;
use crate::helper::Inode;
use crate::kernel::cached::ReplyKind;
use crate::kernel::cached::gates::{GatePin, GateView};
use crate::kernel::unanswered::Unanswered;
use fs::{FsError, Ino, meters};
use fuser::{Errno, FileHandle, INodeNo, ReplyAttr, Request};
use sld::{Mode, TokenPin};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::pin::pin;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The attribute for which a write asks.
pub(crate) const CAPABILITY: &[u8] = b"security.capability";
/// How long a token waits for its gate. A write can wait for a slow file that holds its buffer.
const CLOSE_WAIT_MAX: Duration = Duration::from_millis(500);
/// How long a restart waits for all gates. It refuses by itself after 10 s without progress.
const CLOSE_ALL_WAIT_MAX: Duration = Duration::from_secs(4);
/// A sync that takes so long lends its token, so that this need not leave through an open gate.
const LEND_AFTER: Duration = Duration::from_millis(100);
/// How long a write waits for a restart that has not yet paused the mount.
const RESTART_WAIT_MAX: Duration = Duration::from_secs(2);
/// The pause between two looks at something that gives no signal.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How often an announcement may lose its pin before its write goes on without one.
const OPENINGS_MAX: usize = 3;

/// The kernel will write as if the gate were open. Unless it is, the drop makes it late.
struct Promised<'a> {
    cx: &'a Context,
    node: u64,
    is_kept: bool,
}

impl Drop for Promised<'_> {
    fn drop(&mut self) {
        if !self.is_kept {
            self.cx.cache.make_gate_late(self.node);
            self.cx.begin_closing(self.node);
        }
    }
}

impl Fuse {
    /// Answers the SETATTR with which the helper closes a gate. It changes nothing.
    pub(crate) fn close_gate(&self, request: &Request, ino: INodeNo, reply: ReplyAttr) {
        operation!(self, request, SETATTR, |cx, start, thread| {
            let prepared = async {
                let found = cx.fs.attributes(cx.ino(ino)).await?;
                cx.kept_data(thread, &found);
                cx.purge_before_size(thread, &found).await;
                Ok(found)
            };
            // No signal ends the wait of a writer for the lock that this request holds.
            let found = tokio::select! {
                biased;
                found = prepared => found.map_err(|error| errno(&error)),
                () = cx.is_stuck() => Err(Errno::EAGAIN),
            };
            let found = match found {
                Ok(found) => found,
                Err(error) => return reply.error(error),
            };

            let occasion = Occasion::attributes(start, thread, ReplyKind::Forced);
            let published = cx.publish(occasion, &found);
            let pin = cx.cache.close_gate(start, ino.0, thread, found.size);
            reply.attr(&published.lifetime, &published.attributes);
            drop(pin);
        });
    }
}

// Opening.
impl Context {
    /// Call this before the reply to a request that may announce a write.
    pub(crate) async fn open_gate(&self, request: &Unanswered, node: u64, thread: u32) {
        let mut promised = self.promise(node);
        self.await_restart(request, node).await;
        for _ in 0..OPENINGS_MAX {
            match self.try_open_gate(node, thread).await {
                Ok(true) => {
                    promised.is_kept = true;
                    return;
                }
                Ok(false) => {}
                // The WRITE gets this error too.
                Err(_) => return,
            }
        }
    }

    fn promise(&self, node: u64) -> Promised<'_> {
        Promised {
            cx: self,
            node,
            is_kept: false,
        }
    }

    /// The next daemon has no tokens, so the gates stay closed until it answers.
    async fn await_restart(&self, request: &Unanswered, node: u64) {
        let restarts = || self.quiescer.is_wanted_shut.load(SeqCst);
        if !restarts() || self.cache.gate(node).is_none_or(|gate| !gate.is_closed) {
            return;
        }

        let began = Instant::now();
        let waiting = async {
            while restarts() && began.elapsed() < RESTART_WAIT_MAX {
                sleep(POLL_INTERVAL).await;
            }
        };
        self.quiescer.wait_outside(request, waiting).await;
    }

    /// Returns false if the gate has lost its pin meanwhile.
    async fn try_open_gate(&self, node: u64, thread: u32) -> Result<bool, FsError> {
        self.pin_gate(node).await?;
        let found = Self::data(&self.fs.attributes(self.ino(INodeNo(node))).await?);
        if let Some(sent) = found
            && self.cache.doubt(node, thread, sent)
        {
            // After a failure the pages stay old, and the next reader tries again.
            let _ = self
                .invalidator
                .renew(node, sent, false, false, thread)
                .await;
        }

        self.expire_attributes(node).await;
        let is_open = self.cache.open_gate(node, found);
        self.warn_siblings(node);
        Ok(is_open)
    }

    /// Ends the lifetime of a file's attributes while they are still true. The kernel unmasks it
    /// before it stores the reply to the closing, and a `stat` between these steps would show the
    /// old time (fs/fuse/inode.c, `fuse_change_attributes_common`).
    async fn expire_attributes(&self, node: u64) {
        if self.cache.begin_expiry(node) {
            // This voids the replies that are on their way with a lifetime.
            self.forget_attributes(node);
            self.invalidator.look(node).await;
            self.cache.end_expiry(node);
        }
    }

    /// The other mounts of this node share the token, but must not read from their caches either.
    fn warn_siblings(&self, node: u64) {
        for sibling in self.siblings.others(self.id) {
            sibling.revoked(node, None);
        }
    }

    async fn pin_gate(&self, node: u64) -> Result<(), FsError> {
        let is_needless = || self.cache.gate(node).is_none_or(|gate| gate.pin.is_some());
        if let Some(pin) = self.pin_token(Ino(node), is_needless).await? {
            self.place_pin(node, pin, |pin| self.cache.pin_gate(node, pin));
        }
        Ok(())
    }

    /// Waits for the exclusive token, and for the end of any other pin.
    async fn pin_token(
        &self,
        file: Ino,
        is_needless: impl Fn() -> bool,
    ) -> Result<Option<TokenPin>, FsError> {
        let disk = self.fs.disk();
        while !is_needless() {
            let tokens = disk.acquire(&[(file.object(), Mode::Exclusive)]).await?;
            if let Some(pin) = disk.pin(file.object()) {
                return Ok(Some(pin));
            }
            drop(tokens);
            sleep(POLL_INTERVAL).await;
        }
        Ok(None)
    }

    /// Gives a gate its pin, and starts the task that closes it when the pin is in the way. `place`
    /// returns a pin that is left over.
    fn place_pin(&self, node: u64, pin: TokenPin, place: impl FnOnce(GatePin) -> Option<GatePin>) {
        let number = self.gates.next_pin();
        drop(place(GatePin(number, pin.guard)));

        let cx = self.for_request();
        self.spawn_until_stop(async move {
            if pin.is_in_the_way.await.is_err() {
                return;
            }
            let has_pin = |gate: GateView| gate.pin == Some(number);
            let _ = timeout(CLOSE_WAIT_MAX, cx.close_while(node, has_pin)).await;
            if cx.cache.force_gate(node, number).is_some() {
                tracing::info!(node, "a token leaves through an open gate");
            }
        });
    }

    /// Call this when a buffered write arrives.
    pub(crate) async fn admit_buffered(&self, node: u64, handle: FileHandle, thread: u32) {
        if !self.cache.is_announced(node) {
            self.admit_unannounced(node, handle);
        } else if self.cache.gate(node).is_some_and(|gate| !gate.follows)
            && let Ok(found) = self.fs.attributes(self.ino(INodeNo(node))).await
            && let Some(found) = Self::data(&found)
        {
            self.cache.follow(node, thread, found);
        }
    }

    /// Waits for other nodes, which may need the file's token. The request must hold the inode's
    /// lock in the kernel. So no write can begin, but neither could the gate close.
    pub(crate) async fn lending_token<T>(&self, node: u64, waiting: impl Future<Output = T>) -> T {
        let Some(pin) = self.cache.lend_gate(node) else {
            return waiting.await;
        };
        let mut promised = self.promise(node);
        drop(pin);

        let result = waiting.await;
        let is_pinned = Box::pin(self.pin_gate(node)).await.is_ok();
        promised.is_kept = is_pinned && self.cache.open_gate(node, None);
        self.warn_siblings(node);
        result
    }

    /// Like `lending_token`, for work that needs no other node, and mostly ends soon.
    pub(crate) async fn lending_if_slow<T>(&self, node: u64, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        if self.cache.gate(node).is_none_or(|gate| gate.is_closed) {
            return work.await;
        }
        match Box::pin(timeout(LEND_AFTER, &mut work)).await {
            Ok(result) => result,
            Err(_) => Box::pin(self.lending_token(node, work)).await,
        }
    }

    /// Makes a change, but not between the two halves of another mount's write.
    pub(crate) async fn between_writes<T>(&self, node: u64, change: impl Future<Output = T>) -> T {
        let mut change = pin!(change);
        if self.is_gated_elsewhere(node) && self.cache.gate(node).is_none() {
            // The change gets any error too.
            let _pin = Box::pin(self.pin_token(Ino(node), || false)).await;
            if let Ok(result) = Box::pin(timeout(CLOSE_WAIT_MAX, &mut change)).await {
                return result;
            }
        }
        change.await
    }

    fn is_gated_elsewhere(&self, node: u64) -> bool {
        let siblings = self.siblings.others(self.id);
        siblings.iter().any(|sibling| sibling.has_gate(node))
    }
}

// Closing.
impl Context {
    /// Gives the helper its order, unless it has one.
    fn begin_closing(&self, node: u64) {
        if !self.cache.begin_closing(node) {
            return;
        }

        let cx = self.for_request();
        self.spawn_until_stop(async move {
            // A restart cannot wait for this, because a write that waits for it may hold the lock.
            drop(cx.quiescer.enter_unlisted().await);
            let generation = cx.cache.generation(node).unwrap_or(0);
            let device = cx.invalidator.device_number();
            let closed = cx
                .helper
                .close_gate(device, Inode { node, generation })
                .await;
            if let Err(error) = &closed
                && error.kind() != ErrorKind::WouldBlock
                && cx.cache.gate(node).is_some()
            {
                cx.gates.note_failure(error);
            }
            cx.cache.end_closing(node, closed.is_ok());
        });
    }

    /// Keeps closing a gate while something holds for it. Returns false if the helper has failed.
    async fn close_while(&self, node: u64, holds: impl Fn(GateView) -> bool) -> bool {
        let mut failures = None;
        loop {
            // This precedes the look, so that a move between the two still ends the wait.
            let moved = self.cache.until_gate_moves();
            let Some(gate) = self.cache.gate(node).filter(|gate| holds(*gate)) else {
                return true;
            };
            if *failures.get_or_insert(gate.failed_closings) != gate.failed_closings {
                return false;
            }

            self.begin_closing(node);
            moved.await;
        }
    }

    /// Returns when a file's gate has been closed at some moment since the call.
    pub(crate) async fn await_closing(&self, node: u64) {
        if let Some(first) = self.cache.gate(node).filter(|gate| !gate.is_closed) {
            let is_open = |gate: GateView| gate.closings == first.closings;
            let _ = timeout(CLOSE_WAIT_MAX, self.close_while(node, is_open)).await;
        }
    }

    /// Begins to close the gates that are not closed, and returns their files.
    pub(crate) fn begin_closing_all(&self) -> BTreeSet<u64> {
        let writers = self.handles.all().into_iter();
        let writers = writers.filter(|(handle, _)| handles::reads_and_writes(*handle));
        let mut open = BTreeSet::from_iter(writers.map(|(_, node)| node));
        open.retain(|node| self.cache.gate(*node).is_some_and(|gate| !gate.is_closed));
        for node in &open {
            self.begin_closing(*node);
        }
        open
    }

    /// Call this before the daemon gives all tokens up. Returns the files whose gates would not
    /// close.
    pub(crate) async fn close_all_gates(&self) -> BTreeSet<u64> {
        let end = Instant::now() + CLOSE_ALL_WAIT_MAX;
        let mut stuck = BTreeSet::new();
        for node in self.begin_closing_all() {
            let closing = self.close_while(node, |gate| !gate.is_closed);
            if timeout_at(end, closing).await != Ok(true) {
                tracing::info!(node, "a token leaves through an open gate");
                stuck.insert(node);
            }
        }
        stuck
    }
}
