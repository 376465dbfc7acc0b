//! Reads a disk's devices, and avoids the blocks that have stalled them before.
//!
//! Invariants:
//! - A read runs to its end even if its caller has gone, so that its error is not lost.
//! - A quick error that the caller sees is left to the caller, for whom another try is cheap.
//! - A read of several blocks may fail only because one of them is a suspect. So no caller may take
//!   a block for damaged before it has read that block alone.
//!
//! Excludes: the rules (`crate::devices::suspects`).

use crate::api::BlockDevice;
use crate::devices::suspects::{ReadAttempt, ReadEnd, ReadPlan, StartedRead, SuspectBlocks};
use crate::shell::devices::fronts::split::SplitDevice;
use crate::shell::tasks::Tasks;
use bytes::Bytes;
use cluster::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// An error that takes this long is too expensive to repeat.
const SLOW_ERROR: Duration = Duration::from_secs(1);
/// The most reads that continue without their callers. A device runs far fewer at a time.
const ABANDONED_MAX: usize = 256;

/// The part of the reader that abandoned reads share.
struct Findings {
    halves: Arc<SplitDevice>,
    /// The time after which a disk drops out.
    limit: Duration,
    suspects: Mutex<SuspectBlocks>,
    has_news: Notify,
    errors: AtomicU64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Caller {
    Waiting,
    Gone,
}

struct DeviceRead {
    started: StartedRead,
    began: Instant,
    call: BoxFuture<'static, io::Result<Bytes>>,
}

impl DeviceRead {
    async fn finish(&mut self, findings: &Findings, caller: Caller) -> io::Result<Bytes> {
        let result = self.call.as_mut().await;
        let time = self.began.elapsed();
        if result.is_err() {
            findings.errors.fetch_add(1, Ordering::Relaxed);
        }

        let end = match &result {
            // The time alone would blame the device for a paused machine.
            Ok(contents) if time >= findings.limit && findings.halves.is_silent() => {
                ReadEnd::SucceededLate(contents.clone())
            }
            Ok(_) => ReadEnd::Succeeded,
            Err(_) if time >= SLOW_ERROR.min(findings.limit) => ReadEnd::FailedSlowly,
            Err(_) if caller == Caller::Gone => ReadEnd::FailedUnseen,
            Err(_) => return result,
        };
        let is_trouble = !matches!(end, ReadEnd::Succeeded);
        findings.suspects.lock().note(&self.started, end);
        if is_trouble {
            findings.has_news.notify_one();
        }
        result
    }
}

/// Hands a read to a task of its own if the caller stops waiting.
struct ReadGuard<'a> {
    reader: &'a WaryReader,
    unfinished: Option<DeviceRead>,
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        let Some(mut read) = self.unfinished.take() else {
            return;
        };
        let findings = Arc::clone(&self.reader.findings);
        let has_runtime = tokio::runtime::Handle::try_current().is_ok();
        if has_runtime && Arc::strong_count(&findings) <= ABANDONED_MAX {
            self.reader.abandoned.spawn(async move {
                let _ = read.finish(&findings, Caller::Gone).await;
            });
        }
    }
}

/// The reader of one disk. It counts blocks as the disk's device does.
pub(crate) struct WaryReader {
    findings: Arc<Findings>,
    abandoned: Tasks,
}

impl WaryReader {
    pub(crate) fn new(halves: Arc<SplitDevice>, limit: Duration) -> WaryReader {
        WaryReader {
            findings: Arc::new(Findings {
                halves,
                limit,
                suspects: Mutex::default(),
                has_news: Notify::new(),
                errors: AtomicU64::new(0),
            }),
            abandoned: Tasks::default(),
        }
    }

    /// No other lock is taken under this one.
    pub(crate) fn suspects(&self) -> MutexGuard<'_, SuspectBlocks> {
        self.findings.suspects.lock()
    }

    /// Signalled when there may be new suspects.
    pub(crate) fn news(&self) -> &Notify {
        &self.findings.has_news
    }

    /// The number of reads that the devices have failed.
    pub(crate) fn errors(&self) -> u64 {
        self.findings.errors.load(Ordering::Relaxed)
    }

    /// Reads from the disk's device, or from one of its halves.
    pub(crate) async fn read(
        &self,
        device: Arc<dyn BlockDevice>,
        at: u64,
        count: usize,
        attempt: ReadAttempt,
    ) -> io::Result<Bytes> {
        let blocks = at..at.saturating_add(count as u64);
        let started = match self.suspects().plan(blocks, attempt) {
            ReadPlan::AskDevice(started) => started,
            ReadPlan::Answer(contents) => return Ok(contents),
            ReadPlan::Refuse => {
                let text = format!("an earlier read at block {at} has failed or timed out");
                return Err(io::Error::other(text));
            }
        };

        let mut guard = ReadGuard {
            reader: self,
            unfinished: None,
        };
        let read = guard.unfinished.insert(DeviceRead {
            started,
            began: Instant::now(),
            call: Box::pin(async move { device.read(at, count).await }),
        });
        let result = read.finish(&self.findings, Caller::Waiting).await;
        guard.unfinished = None;
        result
    }

    /// Runs a write of some blocks. A drive replaces a bad sector when it is written.
    pub(crate) async fn overwrite(
        &self,
        at: u64,
        count: u64,
        write: impl Future<Output = io::Result<()>>,
    ) -> io::Result<()> {
        let written = write.await;
        self.suspects().forget(at..at.saturating_add(count));
        written
    }
}
