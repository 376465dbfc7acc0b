//! A device as this layer uses it. It waits until there is space, and notices when the disk does
//! not respond.
//!
//! Invariants:
//! - Only `write_now` returns "no space". This error does not mean that the disk is bad: a sparse
//!   file, a quota or a thin volume may lack space for a moment.
//! - Those of [`Unflushed`]. Any error of a flush but "no space" is final.
//! - Only one flush is in flight at a time. So the flush that gets the error also repeats the
//!   writes. `write_to_front` is the exception.
//! - While writes are repeated, no other write begins. So older contents never replace newer ones.
//!
//! Excludes: the consequences if a disk does not respond (`server`).

use crate::api::BlockDevice;
use crate::events::DiskErrors;
use crate::shell::devices::segmented::SegmentedDevice;
use bytes::Bytes;
use cluster::unflushed::{Unflushed, is_no_space};
use cluster::{BoxFuture, VecSet, watch};
use parking_lot::Mutex;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::RwLock;

/// Pause before a retry after an out-of-space error.
const SPACE_PAUSE: Duration = Duration::from_secs(1);
/// Number of checks after which a call has exceeded the limit, if it is the oldest one all the
/// time. Checks are counted instead of time, because the disk is not to blame while the whole
/// machine or the daemon is paused.
const LOOKS: u32 = 4;
/// Interval between checks of a disk that does not respond.
const SILENT_POLL: Duration = Duration::from_millis(100);

/// Conditions that stall a device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    /// Whether the disk must be left out. Either a call has not returned within the limit, or the
    /// disk has lacked space for that long.
    pub silent: bool,
    /// The error of a write that waits for space.
    pub no_space: Option<String>,
}

#[derive(Default)]
struct Calls {
    last: u64,
    under_way: VecSet<u64>,
    /// The number of writes and flushes that have succeeded.
    changes: u64,
}

pub(crate) struct PatientDevice {
    device: SegmentedDevice,
    /// Maximum duration of a call.
    limit: Duration,
    /// Shared by all writes. Repeating writes takes it exclusively.
    order: RwLock<()>,
    flushing: tokio::sync::Mutex<()>,
    unflushed: Mutex<Unflushed>,
    calls: Mutex<Calls>,
    pub errors: Mutex<DiskErrors>,
    condition: watch::Sender<Condition>,
    /// The first error of a write or a flush, whoever has called it.
    failure: watch::Sender<Option<String>>,
    /// Whether the node has given the disk up.
    is_abandoned: AtomicBool,
}

/// A call that is in flight. It ends when it returns, or when its caller stops waiting.
struct Call<'a> {
    device: &'a PatientDevice,
    number: u64,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.device.calls.lock().under_way.remove(&self.number);
    }
}

impl PatientDevice {
    pub(crate) fn new(device: Arc<dyn BlockDevice>, limit: Duration) -> Arc<Self> {
        Arc::new(PatientDevice {
            device: SegmentedDevice::new(device),
            limit,
            order: RwLock::new(()),
            flushing: tokio::sync::Mutex::new(()),
            unflushed: Mutex::default(),
            calls: Mutex::default(),
            errors: Mutex::default(),
            condition: watch::Sender::new(Condition::default()),
            failure: watch::Sender::new(None),
            is_abandoned: AtomicBool::new(false),
        })
    }

    /// The device below this one.
    pub(crate) fn segmented(&self) -> &SegmentedDevice {
        &self.device
    }

    /// The current condition, with a signal for each change.
    pub(crate) fn condition(&self) -> watch::Receiver<Condition> {
        self.condition.subscribe()
    }

    async fn call<T>(&self, call: impl Future<Output = T>) -> T {
        let number = {
            let mut calls = self.calls.lock();
            calls.last += 1;
            let number = calls.last;
            calls.under_way.insert(number);
            number
        };
        let _call = Call {
            device: self,
            number,
        };
        call.await
    }

    /// Calls a write or a flush, and counts its success or its failure.
    async fn change(&self, call: impl Future<Output = io::Result<()>>) -> io::Result<()> {
        if self.is_abandoned.load(Ordering::Acquire) {
            return Err(io::Error::other("the disk has left the cluster"));
        }

        let changed = self.call(call).await;
        match &changed {
            Ok(()) => self.calls.lock().changes += 1,
            Err(error) if is_no_space(error) => {}
            Err(error) => {
                self.errors.lock().write += 1;
                self.failure.send_if_modified(|failure| {
                    let is_first = failure.is_none();
                    if is_first {
                        *failure = Some(error.to_string());
                    }
                    is_first
                });
            }
        }
        changed
    }

    /// Returns the first error of a write or a flush.
    pub(crate) async fn failure(&self) -> io::Error {
        let mut failure = self.failure.subscribe();
        let _ = failure.wait_for(Option::is_some).await;
        io::Error::other(failure.borrow().clone().unwrap_or_default())
    }

    /// Ends the writes that wait for space. They must not reach the next disk on this device.
    pub(crate) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Release);
    }

    /// The number of writes and flushes that have succeeded.
    pub(crate) fn changes(&self) -> u64 {
        self.calls.lock().changes
    }

    fn oldest_call(&self) -> Option<u64> {
        self.calls.lock().under_way.first().copied()
    }

    /// Keeps `condition().silent` up to date. Never returns.
    pub(crate) async fn look_after(&self) {
        let mut oldest = None;
        let mut looks = 0;
        loop {
            tokio::time::sleep(self.limit / LOOKS).await;
            let now = self.oldest_call();
            looks = if now.is_some() && now == oldest {
                looks + 1
            } else {
                0
            };
            oldest = now;
            if looks < LOOKS {
                continue;
            }

            self.set(|c| c.silent = true);
            // Any reply counts, even an error. The list has no calls whose callers have gone, so
            // this makes one more call.
            let last = self.calls.lock().last;
            let _ = self.device.read(0, 1).await;
            let _ = self.device.raw.try_back().await;
            while self.oldest_call().is_some_and(|call| call <= last) {
                tokio::time::sleep(SILENT_POLL).await;
            }

            self.set(|c| c.silent = false);
            oldest = None;
            looks = 0;
        }
    }

    fn set(&self, change: impl FnOnce(&mut Condition)) {
        self.condition.send_if_modified(|condition| {
            let old = condition.clone();
            change(condition);
            *condition != old
        });
    }

    async fn wait_for_space(&self, error: &io::Error) {
        self.set(|c| c.no_space = Some(error.to_string()));
        tokio::time::sleep(SPACE_PAUSE).await;
    }

    fn has_space(&self) {
        if self.condition.borrow().no_space.is_some() {
            self.set(|c| *c = Condition::default());
        }
    }

    /// For work that others wait for. Returns once the disk has lacked space for longer than the
    /// limit. The disk is then left out until there is space.
    pub(crate) async fn lacks_space_for_long(&self) {
        self.leave_out_when_full(|| Box::pin(async { true })).await;
    }

    /// Like `lacks_space_for_long`, but also waits until the cluster can spare the disk.
    pub(crate) async fn leave_out_when_full<'a>(&self, is_spare: impl Fn() -> BoxFuture<'a, bool>) {
        let mut condition = self.condition();
        while condition.wait_for(|c| c.no_space.is_some()).await.is_ok() {
            let has_space =
                tokio::time::timeout(self.limit, condition.wait_for(|c| c.no_space.is_none()))
                    .await
                    .is_ok();
            if !has_space && is_spare().await {
                self.set(|c| c.silent = c.no_space.is_some());
                return;
            }
        }
    }

    /// Like `write`, but returns the error if there is no space.
    pub(crate) async fn write_now(&self, at: u64, parts: Vec<Bytes>) -> io::Result<()> {
        let _order = self.order.read().await;
        self.change(self.device.write(at, parts.clone())).await?;
        self.unflushed.lock().push(at, parts);
        Ok(())
    }

    /// Writes durably to the log of a disk with a front, and waits for no flush of its back. An SSD
    /// never asks for a repetition, so this flush need not take its turn.
    pub(crate) async fn write_to_front(&self, at: u64, parts: Vec<Bytes>) -> io::Result<()> {
        self.change(self.device.raw.write_durably(at, parts)).await
    }

    async fn repeat_writes(&self) -> io::Result<()> {
        let _alone = self.order.write().await;
        let writes = self.unflushed.lock().writes();
        tracing::warn!(
            "retrying {} writes because their flush may have lost them",
            writes.len()
        );

        for (at, parts) in writes {
            while let Err(error) = self.change(self.device.write(at, parts.clone())).await {
                if !is_no_space(&error) {
                    return Err(error);
                }
                self.wait_for_space(&error).await;
            }
        }

        Ok(())
    }
}

impl BlockDevice for PatientDevice {
    fn blocks(&self) -> u64 {
        self.device.blocks()
    }

    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        let read = self.call(self.device.read(at, count));
        Box::pin(async { read.await.inspect_err(|_| self.errors.lock().read += 1) })
    }

    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let mut waited = false;
            loop {
                match self.write_now(at, parts.clone()).await {
                    Err(error) if is_no_space(&error) => self.wait_for_space(&error).await,
                    Ok(()) if waited => {
                        self.has_space();
                        return Ok(());
                    }
                    done => return done,
                }
                waited = true;
            }
        })
    }

    fn discard(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        Box::pin(self.call(self.device.discard(at, count)))
    }

    fn is_buffered(&self) -> bool {
        self.device.is_buffered()
    }

    fn write_and_flush(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            if let Ok(_one) = self.flushing.try_lock() {
                let (last, in_doubt) = self.unflushed.lock().begin_flush();
                if !in_doubt {
                    match self
                        .change(self.device.write_and_flush(at, parts.clone()))
                        .await
                    {
                        Ok(()) => {
                            self.unflushed.lock().cover(last);
                            return Ok(());
                        }
                        Err(error) if is_no_space(&error) => {}
                        Err(error) => return Err(error),
                    }
                }
            }

            // Only the separate calls can wait for another flush or for space, and repeat lost
            // writes.
            self.write(at, parts).await?;
            self.flush().await
        })
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let wanted = self.unflushed.lock().last();
            let _one = self.flushing.lock().await;
            let mut waited = false;
            loop {
                let (last, in_doubt) = {
                    let mut unflushed = self.unflushed.lock();
                    // A flush that began after these writes has ended while this one waited for its
                    // turn.
                    if wanted > 0 && unflushed.flushed() >= wanted {
                        return Ok(());
                    }
                    unflushed.begin_flush()
                };
                if in_doubt {
                    self.repeat_writes().await?;
                }

                match self.change(self.device.flush()).await {
                    Err(error) if is_no_space(&error) => {
                        self.wait_for_space(&error).await;
                        waited = true;
                    }
                    Err(error) => return Err(error),
                    Ok(()) => {
                        self.unflushed.lock().cover(last);
                        if waited {
                            self.has_space();
                        }
                        return Ok(());
                    }
                }
            }
        })
    }
}
