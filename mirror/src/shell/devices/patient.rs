//! A device as this layer uses it. It waits until there is space, and follows the health of the
//! disk's real devices.
//!
//! Invariants:
//! - Only `write_now` returns "no space". This error does not mean that the disk is bad: a sparse
//!   file, a quota or a thin volume may lack space for a moment.
//! - Those of [`Unflushed`]. Any error of a flush but "no space" is final.
//! - Only one flush is in flight at a time. So the flush that gets the error also repeats the
//!   writes. `write_to_front` is the exception.
//! - While writes are repeated, no other write begins. So older contents never replace newer ones.
//!
//! Excludes: the watch of a real device (`watched`), and the consequences of a silence (`server`).

use crate::api::BlockDevice;
use crate::events::DiskErrors;
use crate::shell::devices::segmented::SegmentedDevice;
use crate::shell::devices::watched::{WatchedDevice, blocks_in};
use bytes::Bytes;
use cluster::unflushed::{Unflushed, is_no_space};
use cluster::{BoxFuture, watch};
use parking_lot::Mutex;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::RwLock;

/// Pause before a retry after an out-of-space error.
const SPACE_PAUSE: Duration = Duration::from_secs(1);

/// Conditions that stall a device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    /// Whether the disk must be left out. Either a call has not returned within the limit, or the
    /// disk has lacked space for that long.
    pub silent: bool,
    /// The error of a write that waits for space.
    pub no_space: Option<String>,
}

pub(crate) struct PatientDevice {
    device: SegmentedDevice,
    /// Maximum duration of a call.
    pub limit: Duration,
    /// Shared by all writes. Repeating writes takes it exclusively.
    order: RwLock<()>,
    flushing: tokio::sync::Mutex<()>,
    unflushed: Mutex<Unflushed>,
    changes: AtomicU64,
    /// The reader below counts the failed reads.
    pub errors: Mutex<DiskErrors>,
    condition: watch::Sender<Condition>,
    /// The first failure of a real device, or of a write or a flush, whoever has called it.
    failure: watch::Sender<Option<String>>,
    /// Whether the node has given the disk up.
    is_abandoned: AtomicBool,
}

impl PatientDevice {
    pub(crate) fn new(device: Arc<dyn BlockDevice>, limit: Duration) -> Arc<Self> {
        Arc::new(PatientDevice {
            device: SegmentedDevice::new(device, limit),
            limit,
            order: RwLock::new(()),
            flushing: tokio::sync::Mutex::new(()),
            unflushed: Mutex::default(),
            changes: AtomicU64::new(0),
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

    /// Calls a write or a flush, and counts its success or its failure.
    async fn change(&self, call: impl Future<Output = io::Result<()>>) -> io::Result<()> {
        if self.is_abandoned.load(Ordering::Acquire) {
            return Err(io::Error::other("the disk has left the cluster"));
        }

        let changed = call.await;
        match &changed {
            Ok(()) => {
                self.changes.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) if is_no_space(error) => {}
            Err(error) => {
                self.errors.lock().write += 1;
                self.fail(error);
            }
        }
        changed
    }

    fn fail(&self, why: &io::Error) {
        self.failure.send_modify(|failure| {
            failure.get_or_insert_with(|| why.to_string());
        });
    }

    /// Returns the first failure of a real device, a write or a flush.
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
        self.changes.load(Ordering::Relaxed)
    }

    /// Keeps `condition().silent` and `failure` up to date. Never returns.
    pub(crate) async fn look_after(&self) {
        let back = &self.device.raw.back;
        tokio::join!(biased; self.follow(back), self.follow_ssd());
    }

    async fn follow_ssd(&self) {
        let halves = &self.device.raw;
        loop {
            let moved = halves.moved.notified();
            let Some(front) = halves.front() else {
                moved.await;
                continue;
            };
            tokio::select! {
                biased;
                () = moved => self.note_health(),
                () = self.follow(front.ssd().device()) => {}
            }
        }
    }

    async fn follow(&self, device: &WatchedDevice) {
        let mut health = device.health();
        let noting = async {
            self.note_health();
            while health.changed().await.is_ok() {
                self.note_health();
            }
        };
        tokio::join!(biased; device.look_after(self.limit), noting);
    }

    fn note_health(&self) {
        let halves = &self.device.raw;
        if let Err(error) = halves.require_working() {
            self.fail(&error);
        }
        self.set(|c| c.silent = halves.is_silent());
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
            self.set(|c| {
                c.no_space = None;
                c.silent = self.device.raw.is_silent();
            });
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
                self.set(|c| c.silent |= c.no_space.is_some());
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
        let count = blocks_in(&parts);
        let write = self.change(self.device.raw.write_durably(at, parts));
        self.device.reader.overwrite(at, count, write).await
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
        self.device.read(at, count)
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
        self.device.discard(at, count)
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
