//! Keeps the kernel's pages in step with the writes that bypass them.
//!
//! A load from a mapping sends no request, so the old pages must be gone when such a write returns.
//! Linux 6.1 keeps them. Later kernels drop them only before the write, or before an asynchronous
//! one has ended, and a reader can fetch them again. On all of these, the daemon purges the range.
//!
//! Invariants:
//! - A write that waits for a purge holds no token and no page lock.
//! - These purges have threads of their own. The write holds its inode's lock, for which a lane or
//!   a notification about a name may wait.
//! - A write that has changed the file causes its purge, even if its caller is killed.
//!
//! Excludes: the pages that other nodes have outdated (`kernel::cached`).

use crate::caller::Thread;
use crate::kernel::background::BACKGROUND_MAX;
use crate::kernel::invalidate::{Device, Invalidator};
use crate::kernel::notifier::Notifier;
use crate::kernel::quiescer::Quiescer;
use crate::requests::context::{Context, Mount};
use fuser::{INodeNo, OpenFlags};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// A purge that takes longer than this may wait for a place among the background requests.
const PATIENCE: Duration = Duration::from_millis(250);
/// Maximum number of asynchronous writes that wait longer. Each holds such a place. If they held
/// all, the kernel could neither fill nor write back the pages for which the purges wait.
const PATIENT_MAX: usize = BACKGROUND_MAX as usize / 2;
/// The pause after a thread could not start.
const START_AGAIN: Duration = Duration::from_secs(1);

/// Purges the ranges of one mount's direct writes.
#[derive(Debug)]
pub(crate) struct Purger {
    threads: Notifier,
    patient: Semaphore,
}

impl Purger {
    pub(crate) fn new(invalidator: &Invalidator, quiescer: Arc<Quiescer>) -> Purger {
        Purger {
            threads: Notifier::for_pages(invalidator, quiescer),
            patient: Semaphore::new(PATIENT_MAX),
        }
    }

    /// Returns when a write must give up its place among the kernel's background requests.
    pub(crate) async fn until_place_is_needed(&self, writer: Thread, flags: OpenFlags) {
        sleep(PATIENCE).await;
        // With `O_DIRECT`, a synchronous call can use the background too.
        while flags.0 & nix::libc::O_DIRECT == 0 && writer.writes().await {
            sleep(PATIENCE).await;
        }
        if let Ok(_permit) = self.patient.try_acquire() {
            std::future::pending::<()>().await;
        }
    }

    async fn purge(&self, ino: INodeNo, range: Range<u64>) {
        loop {
            let range = range.clone();
            let work = move |device: &Device| {
                if let Err(error) = device.purge_range(ino.0, range) {
                    tracing::debug!(ino = ino.0, %error, "cannot purge pages");
                }
            };
            let Err(error) = self.threads.run(work).await else {
                return;
            };
            tracing::warn!(%error, "a write waits, because no thread for its purge can start");
            sleep(START_AGAIN).await;
        }
    }
}

/// A write that bypasses the pages, on a kernel that may keep them.
pub(crate) struct DirectWrite<'a> {
    mount: &'a Arc<Mount>,
    ino: INodeNo,
    thread: Thread,
    flags: OpenFlags,
    /// The bytes whose pages still need a purge.
    outdated: Mutex<Option<Range<u64>>>,
}

impl<'a> DirectWrite<'a> {
    pub(crate) fn new(cx: &'a Context, ino: INodeNo, thread: Thread, flags: OpenFlags) -> Self {
        DirectWrite {
            mount: &cx.mount,
            ino,
            thread,
            flags,
            outdated: Mutex::default(),
        }
    }

    /// Makes the kernel write back the earlier stores into the range, which would otherwise
    /// overwrite the new bytes. The kernels that map direct handles do that by themselves.
    pub(crate) async fn begin(&self, range: Range<u64>) {
        let mount = self.mount;
        if !mount.maps_direct.load(Ordering::Relaxed)
            && mount.mappings.may_be_mapped(self.ino.0)
            && mount.cache.may_map_pages(self.ino.0)
        {
            Box::pin(self.purge(range)).await;
        }
    }

    /// Records that the file has the new bytes. Each later READ returns them.
    pub(crate) fn written(&self, range: Range<u64>) {
        if !range.is_empty() && self.mount.cache.may_map_pages(self.ino.0) {
            *self.outdated.lock() = Some(range);
        }
    }

    /// Waits until the old pages are gone.
    pub(crate) async fn finish(&self) {
        let Some(range) = self.outdated.lock().clone() else {
            return;
        };
        if Box::pin(self.purge(range)).await {
            *self.outdated.lock() = None;
        }
    }

    /// Returns false if the write cannot wait for the end of the purge.
    async fn purge(&self, range: Range<u64>) -> bool {
        tokio::select! {
            biased;
            () = self.mount.purger.purge(self.ino, range) => true,
            () = self.mount.purger.until_place_is_needed(self.thread, self.flags) => false,
        }
    }
}

impl Drop for DirectWrite<'_> {
    fn drop(&mut self) {
        let Some(range) = self.outdated.get_mut().take() else {
            return;
        };

        // The write cannot wait any longer, so a task of its own hands the purge to a thread of the
        // `Purger`.
        let ino = self.ino;
        let mount = self.mount.clone();
        self.mount
            .spawn_until_stop(async move { mount.purger.purge(ino, range).await });
    }
}
