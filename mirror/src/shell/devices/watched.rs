//! Watches one real device: a whole disk, a back or an SSD. All disks that use the device share the
//! findings, so they drop out together.
//!
//! Invariants:
//! - A device has failed if it is smaller than the part in use. Linux gives a pulled disk the size
//!   0, and answers its writes with "no space". Thin storage that is full keeps its size.
//! - A failure is final. The device is then closed, and gets no write and no flush.
//! - A silence ends only after each call from before it has ended.
//! - The watch reads nothing from a device that answers, so a drive can sleep.
//!
//! Excludes: the consequences for a disk (`patient`).

use crate::api::BlockDevice;
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BoxFuture, VecSet, watch};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// The interval between two looks at the size, and at the calls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between two looks at the calls of a silent device.
const SILENT_POLL: Duration = Duration::from_millis(100);
/// One call zeroes at most 256 MiB, because a longer one could pass for a silence.
const ZERO_BLOCKS_MAX: u64 = 65_536;

/// The state in which the watch has found its device.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    /// Whether a call has exceeded the limit.
    pub is_silent: bool,
    /// Why the device has failed.
    pub failure: Option<String>,
}

#[derive(Default)]
struct Calls {
    last: u64,
    under_way: VecSet<u64>,
}

/// A call that is in flight. It ends when it returns, or when its caller stops waiting.
struct Call<'a> {
    calls: &'a Mutex<Calls>,
    number: u64,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.calls.lock().under_way.remove(&self.number);
    }
}

pub(crate) struct WatchedDevice {
    device: Arc<dyn BlockDevice>,
    /// See [`BlockDevice::rely_on`].
    needed_blocks: AtomicU64,
    calls: Mutex<Calls>,
    answers: AtomicU64,
    health: watch::Sender<Health>,
    /// The caller of `look_after` that does the work holds this.
    watching: tokio::sync::Mutex<()>,
}

/// Returns an error if a device has fewer blocks than Pulsar uses.
pub(crate) fn require_size(found_blocks: u64, needed_blocks: u64) -> io::Result<()> {
    if found_blocks >= needed_blocks {
        return Ok(());
    }

    let event = if found_blocks == 0 {
        "has vanished"
    } else {
        "was cut off"
    };
    let found = found_blocks.saturating_mul(BLOCK_SIZE as u64);
    let needed = needed_blocks.saturating_mul(BLOCK_SIZE as u64);
    let text = format!("the device {event}: it has {found} bytes, but needs {needed}");
    Err(io::Error::new(io::ErrorKind::UnexpectedEof, text))
}

pub(crate) fn blocks_in(parts: &[Bytes]) -> u64 {
    (parts.iter().map(Bytes::len).sum::<usize>() / BLOCK_SIZE) as u64
}

impl WatchedDevice {
    pub(crate) fn new(device: Arc<dyn BlockDevice>) -> Arc<WatchedDevice> {
        Arc::new(WatchedDevice {
            needed_blocks: AtomicU64::new(device.blocks()),
            device,
            calls: Mutex::default(),
            answers: AtomicU64::new(0),
            health: watch::Sender::default(),
            watching: tokio::sync::Mutex::new(()),
        })
    }

    /// The findings, with a signal for each change.
    pub(crate) fn health(&self) -> watch::Receiver<Health> {
        self.health.subscribe()
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.health.borrow().is_silent
    }

    /// The number of reads, writes and flushes that have succeeded.
    pub(crate) fn answers(&self) -> u64 {
        self.answers.load(Ordering::Relaxed)
    }

    /// Gives the device up. The first reason stays.
    pub(crate) fn fail(&self, why: &io::Error) {
        self.health.send_modify(|health| {
            health.failure.get_or_insert_with(|| why.to_string());
        });
        self.close();
    }

    pub(crate) fn require_working(&self) -> io::Result<()> {
        match &self.health.borrow().failure {
            Some(why) => Err(io::Error::other(why.clone())),
            None => Ok(()),
        }
    }

    /// Keeps the findings current, and never returns. Each user of the device calls this, and the
    /// next one takes over when the first leaves.
    pub(crate) async fn look_after(&self, limit: Duration) {
        let _alone = self.watching.lock().await;
        tokio::join!(biased; self.follow_size(), self.follow_calls(limit));
    }

    async fn follow_size(&self) {
        while self.require_working().is_ok() {
            sleep(POLL_INTERVAL).await;
            self.check_size().await;
        }
    }

    async fn check_size(&self) {
        // The need comes first, because a growth may raise both numbers meanwhile.
        let needed = self.needed_blocks.load(Ordering::Acquire);
        let measured = self.measure().await;
        if let Err(error) = measured.and_then(|found| require_size(found, needed)) {
            self.fail(&error);
        }
    }

    async fn follow_calls(&self, limit: Duration) {
        loop {
            if self.is_silent() {
                self.until_it_answers().await;
                self.health.send_modify(|health| health.is_silent = false);
            }
            self.until_a_call_exceeds(limit).await;
            self.health.send_modify(|health| health.is_silent = true);
        }
    }

    /// Counts looks instead of time, because the device is not to blame for a paused machine.
    async fn until_a_call_exceeds(&self, limit: Duration) {
        let mut oldest = None;
        let mut waited = Duration::ZERO;
        while waited < limit {
            sleep(POLL_INTERVAL).await;
            let now = self.oldest_call();
            if now.is_some() && now == oldest {
                waited += POLL_INTERVAL;
            } else {
                waited = Duration::ZERO;
            }
            oldest = now;
        }
    }

    async fn until_it_answers(&self) {
        // The list lacks calls whose callers have gone, so this makes one more. Even an error is
        // an answer.
        let _ = self.read(0, 1).await;
        let last = self.calls.lock().last;
        while self.oldest_call().is_some_and(|call| call <= last) {
            sleep(SILENT_POLL).await;
        }
    }

    fn oldest_call(&self) -> Option<u64> {
        self.calls.lock().under_way.first().copied()
    }

    fn begin_call(&self) -> Call<'_> {
        let mut calls = self.calls.lock();
        calls.last += 1;
        let number = calls.last;
        calls.under_way.insert(number);
        Call {
            calls: &self.calls,
            number,
        }
    }

    async fn call<T>(&self, call: BoxFuture<'_, T>) -> T {
        let _call = self.begin_call();
        call.await
    }

    /// Runs a read, a write or a flush. If it fails, the size tells whether the device has gone.
    async fn transfer<T>(&self, call: BoxFuture<'_, io::Result<T>>) -> io::Result<T> {
        let done = self.call(call).await;
        if done.is_ok() {
            self.answers.fetch_add(1, Ordering::Relaxed);
        } else {
            self.check_size().await;
            self.require_working()?;
        }
        done
    }

    async fn change(&self, call: BoxFuture<'_, io::Result<()>>) -> io::Result<()> {
        self.require_working()?;
        self.transfer(call).await
    }
}

impl BlockDevice for WatchedDevice {
    fn blocks(&self) -> u64 {
        self.device.blocks()
    }

    fn measure(&self) -> BoxFuture<'_, io::Result<u64>> {
        Box::pin(self.call(self.device.measure()))
    }

    fn resize(&self, blocks: u64) -> BoxFuture<'_, io::Result<()>> {
        self.device.resize(blocks)
    }

    fn rely_on(&self, blocks: u64) {
        self.needed_blocks.store(blocks, Ordering::Release);
        self.device.rely_on(blocks);
    }

    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(self.transfer(self.device.read(at, count)))
    }

    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.change(self.device.write(at, parts)))
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.change(self.device.flush()))
    }

    fn write_and_flush(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.change(self.device.write_and_flush(at, parts)))
    }

    fn zero_quickly(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let end = at + count;
            for start in (at..end).step_by(ZERO_BLOCKS_MAX as usize) {
                let count = ZERO_BLOCKS_MAX.min(end - start);
                let zeroing = self.device.zero_quickly(start, count);
                if self.require_working().is_err() || !self.call(zeroing).await {
                    return false;
                }
            }
            true
        })
    }

    fn discard(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        Box::pin(self.call(self.device.discard(at, count)))
    }

    fn close(&self) {
        self.device.close();
    }

    fn is_buffered(&self) -> bool {
        self.device.is_buffered()
    }
}
