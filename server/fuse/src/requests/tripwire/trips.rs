//! Flushes when the kernel writes a tripwire: its page, and then its inode.
//!
//! The requests do not show their cause. Besides `sync` and `syncfs`, that can be the periodic
//! write-back, or the process that takes the tripwire down.
//!
//! Invariants:
//! - The inode gets its reply after the page. So a caller that returns finds the page's error.
//! - A trip gives up if the changes make no progress, because no signal ends the wait of a caller.

use super::setup::TripwireFile;
use super::{SyncTrouble, Tripwires};
use crate::caller::{SyncCall, Thread};
use crate::helper;
use crate::requests::context::{Context, STUCK_POLL_INTERVAL};
use crate::requests::threads::drive::{OnKill, operation};
use fs::{FsError, meters};
use fuser::{Errno, ReplyAttr, ReplyWrite};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::{OnceCell, SetOnce};
use tokio::time::{Instant, sleep, timeout};

/// A trip gives up after this time without progress.
const STALL_MAX: Duration = Duration::from_secs(60);
/// How often it measures its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// While any disk of the machine has too many dirty pages, the flusher writes each new tripwire at
/// once. So each trip costs this much of a budget, which time refills up to a maximum.
const TRIP_COST: Duration = Duration::from_millis(20);
const BUDGET_MAX: Duration = Duration::from_secs(2);
/// How long the inode of a failed trip waits for its page. A congested kernel skips that.
const PAGE_WAIT_MAX: Duration = Duration::from_secs(1);

/// The life of one tripwire.
#[derive(Default)]
pub(super) struct Trip {
    /// It falls below 0 if an earlier daemon has opened the file.
    handles: AtomicI32,
    has_begun: AtomicBool,
    outcome: OnceCell<Outcome>,
    page_answered: SetOnce<()>,
    inode_arrived: SetOnce<()>,
}

/// What `syncfs` is to return.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Success,
    Error,
}

impl Trip {
    pub(super) fn has_begun(&self) -> bool {
        self.has_begun.load(SeqCst)
    }

    /// No change has relied on this tripwire.
    pub(super) fn spare_flush(&self) {
        let _ = self.outcome.set(Outcome::Success);
    }

    pub(super) async fn until_inode_is_written(&self) {
        self.inode_arrived.wait().await;
    }

    pub(super) fn opened(&self) {
        self.handles.fetch_add(1, SeqCst);
    }

    /// Returns whether that was the last handle.
    pub(super) fn released(&self) -> bool {
        self.handles.fetch_sub(1, SeqCst) <= 1
    }
}

/// A file whose stores a trip is fetching.
struct Fetching<'a>(&'a Tripwires, u64);

impl Drop for Fetching<'_> {
    fn drop(&mut self) {
        let mut fetching = self.0.fetching.lock();
        if let Some(at) = fetching.iter().position(|node| *node == self.1) {
            fetching.swap_remove(at);
        }
    }
}

impl Tripwires {
    fn begin_fetch(&self, node: u64) -> Fetching<'_> {
        self.fetching.lock().push(node);
        Fetching(self, node)
    }

    pub(super) fn trip(&self, node: u64) -> Arc<Trip> {
        self.trips.lock().entry(node).or_default().clone()
    }

    /// Charges a trip to the budget. Returns how long it must wait.
    fn pace(&self) -> Duration {
        let now = Instant::now();
        let mut until = self.paced_until.lock();
        *until = now.max(*until) + TRIP_COST;
        (*until - now).saturating_sub(BUDGET_MAX)
    }
}

impl TripwireFile<'_> {
    pub(super) fn write_page(self, bytes: u32, reply: ReplyWrite) {
        let TripwireFile {
            fuse,
            request,
            node,
        } = self;
        let trip = fuse.context.tripwires.trip(node.0);
        operation!(
            fuse,
            request,
            SYNCFS,
            OnKill::Continue,
            |cx, start, thread| {
                match cx.outcome(node.0, &trip).await {
                    Outcome::Success => reply.written(bytes),
                    Outcome::Error => reply.error(Errno::EIO),
                }
                let _ = trip.page_answered.set(());
            }
        );
    }

    pub(crate) fn write_inode(self, reply: ReplyAttr) {
        let attributes = self.attributes();
        let TripwireFile {
            fuse,
            request,
            node,
        } = self;
        let trip = fuse.context.tripwires.trip(node.0);
        let _ = trip.inode_arrived.set(());
        operation!(
            fuse,
            request,
            SYNCFS,
            OnKill::Continue,
            |cx, start, thread| {
                if cx.outcome(node.0, &trip).await == Outcome::Error {
                    let _ = timeout(PAGE_WAIT_MAX, trip.page_answered.wait()).await;
                }
                reply.attr(&Duration::ZERO, &attributes);
            }
        );
    }
}

impl Context {
    /// Makes the kernel discard the reply to a GETATTR, if the process checks its permission to
    /// fetch a file's stores for a trip. Returns whether the kernel will do that.
    ///
    /// A new time would make the kernel drop all pages of the file, and write the dirty ones back
    /// one by one. So each mapped file that changes would lose its cache every 30 s.
    pub(crate) fn discard_attributes_for_trip(&self, thread: u32, node: u64) -> bool {
        if !self.tripwires.are_needed() || !self.tripwires.fetching.lock().contains(&node) {
            return false;
        }
        if Thread(thread).program().as_deref() != Some(helper::program::NAME) {
            return false;
        }
        matches!(self.invalidator.device().forget_attributes(node), Ok(true))
    }

    /// The first of the two requests flushes for both.
    async fn outcome(&self, node: u64, trip: &Trip) -> Outcome {
        trip.has_begun.store(true, SeqCst);
        *trip.outcome.get_or_init(|| self.run_trip(node)).await
    }

    async fn run_trip(&self, node: u64) -> Outcome {
        let pause = self.tripwires.pace();
        if !pause.is_zero() {
            sleep(pause).await;
        }

        // A `sync` lets nobody mount the superblock. So the next tripwire needs this one's mount.
        let _kept = self.tripwires.take_current(|current| current == node);

        let flushed = tokio::select! {
            biased;
            flushed = self.flush_with_stores() => flushed,
            () = self.until_stalled() => return self.give_up_trip().await,
        };
        self.tripwires.has_told.store(false, SeqCst);

        let has_lost = self.tripwires.owes_error.swap(false, SeqCst);
        if flushed.is_err() || has_lost {
            Outcome::Error
        } else {
            Outcome::Success
        }
    }

    async fn flush_with_stores(&self) -> Result<(), FsError> {
        let files = self.files_with_stores();
        // No request announces the next store, so its tripwire must be there already.
        if files.is_empty() || self.await_tripwire().await {
            for node in files {
                let _fetching = self.tripwires.begin_fetch(node);
                self.fetch_stores(node).await;
            }
        } else {
            // After this purge, the next store needs a READ.
            self.invalidator.launder(files).await;
        }

        let flushed = self.fs.sync().await;
        self.loss_guard.confirm(self.fs.disk());
        flushed
    }

    async fn until_stalled(&self) {
        let stopping = async {
            while self.refusal().is_none() {
                sleep(STUCK_POLL_INTERVAL).await;
            }
            self.is_stuck().await;
        };
        tokio::select! {
            biased;
            () = stopping => {}
            () = self.until_no_progress() => {}
        }
    }

    async fn until_no_progress(&self) {
        let mut progressed = Instant::now();
        let mut last_bytes = None;
        loop {
            sleep(PROGRESS_INTERVAL).await;
            let inodes = self.loss_guard.unsaved_inodes().into_iter();
            let dirty = inodes.map(|ino| self.fs.disk().dirty_bytes_of(ino.object()));
            let bytes = Some(dirty.sum::<u64>());
            if std::mem::replace(&mut last_bytes, bytes) != bytes {
                progressed = Instant::now();
            }

            // The time before the trip counts too, or a shutdown would wait for each of its calls.
            if progressed.elapsed().max((self.stuck)()) >= STALL_MAX {
                return;
            }
        }
    }

    /// The kernel keeps an error until somebody calls `syncfs`, even long after the changes have
    /// become durable. So only a waiting caller gets one, if the next tripwire can catch the
    /// others.
    async fn give_up_trip(&self) -> Outcome {
        let is_set = self.await_tripwire().await;
        let search = self.runtime.spawn_blocking(SyncCall::under_way);
        let call = match search.await {
            Ok(Ok(call)) => call,
            _ => Some(SyncCall::Syncfs),
        };

        if call.is_some() && !self.tripwires.has_told.swap(true, SeqCst) {
            (self.tripwires.on_trouble)(SyncTrouble::GaveUp);
        }
        if is_set && call != Some(SyncCall::Syncfs) {
            Outcome::Success
        } else {
            Outcome::Error
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_flood_of_trips_waits() {
        let tripwires = Tripwires::new(true, Arc::new(drop));
        for _ in 0..2 {
            let free = (0..).take_while(|_| tripwires.pace().is_zero());
            assert_eq!(free.count(), 100);
            sleep(BUDGET_MAX + TRIP_COST).await;
        }
    }
}
