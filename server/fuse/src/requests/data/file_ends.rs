//! Keeps readers from getting the zeros with which the kernel fills a page beyond a file's end.
//!
//! A `read` takes no lock. It copies whatever page it finds, up to the size that the kernel has at
//! that moment (mm/filemap.c, `filemap_read`).
//!
//! Invariants:
//! - The old pages of a file go before the kernel gets a new size.
//! - A READ ends short only when the kernel's size lies no further. The kernel would adopt that end
//!   by itself, but not after an invalidation or beside a truncation (`fuse_read_update_size`).
//! - After its reply, a truncation waits for the pages of READs, and its kernel takes no other size
//!   meanwhile (`fuse_do_setattr`). So the reply has no size that another node has cut already, and
//!   a READ keeps the data that such a cut takes away later.
//!
//! Excludes: a reader that has found its page, and is preempted until the size has changed. No
//! request shows it. And a READ that has never seen the size with which a call waits. It fails.

use crate::caller::Thread;
use crate::kernel::cached::Data;
use crate::kernel::invalidate::{Device, Invalidator};
use crate::kernel::notifier::Notifier;
use crate::kernel::quiescer::Quiescer;
use crate::requests::context::Context;
use fs::ops::data::FileData;
use fs::{Attributes, FsError};
use fuser::OpenFlags;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The first pause of a READ that waits for the kernel's size. Later ones are longer.
const PAUSE: Duration = Duration::from_millis(1);
/// How long it also waits for threads that may have processed their replies long ago.
const PATIENCE: Duration = Duration::from_millis(5);
/// After this time it may return the data of an earlier attempt.
const STUCK: Duration = Duration::from_millis(100);
/// After this time it fails. The kernel repeats a failed read-ahead.
const READ_WAIT_MAX: Duration = Duration::from_secs(5);

/// The threads of one mount for this.
#[derive(Debug)]
pub(crate) struct FileEnds {
    /// Their jobs can wait for the page of a READ.
    waiting: Notifier,
    /// A READ waits for their jobs.
    looking: Notifier,
}

impl FileEnds {
    pub(crate) fn new(invalidator: &Invalidator, quiescer: &Arc<Quiescer>) -> FileEnds {
        let threads = || Notifier::for_sizes(invalidator, quiescer.clone());
        FileEnds {
            waiting: threads(),
            looking: threads(),
        }
    }
}

/// The attempts of a READ that has met the end of its file.
#[derive(Default)]
pub(super) struct ShortRead {
    /// When the first one was refused, and where the last one has ended.
    refused: Option<(Instant, u64)>,
    /// The data of the last one that has reached furthest.
    longest: Option<FileData>,
}

impl Context {
    /// Call this before a reply with these attributes. The caller must hold no token and no page.
    pub(crate) async fn purge_before_size(&self, thread: u32, attributes: &Attributes) {
        let node = self.identity.node(attributes.ino);
        if let Some(sent) = Self::data(attributes)
            && self.cache.must_purge_before(node, thread, sent)
        {
            // The box keeps the futures of all other requests small.
            Box::pin(self.purge_old_pages(node)).await;
        }
    }

    /// Call this before the reply to a write that bypasses the pages. The kernel raises its size to
    /// `end`, but drops only the pages that it believes the write to have changed.
    pub(super) async fn purge_before_write_ends(
        &self,
        node: u64,
        end: u64,
        has_moved: bool,
        writer: Thread,
        flags: OpenFlags,
    ) {
        let has_old_pages =
            self.cache.may_have_old_pages(node) || has_moved && self.cache.has_pages(node);
        if has_old_pages && self.cache.sizes(node, |sizes| sizes.may_rise_to(end)) != Some(false) {
            // The boxes keep the futures of all other writes small.
            tokio::select! {
                biased;
                () = Box::pin(self.purge_old_pages(node)) => {}
                () = Box::pin(self.purger.until_place_is_needed(writer, flags)) => {}
            }
        }
    }

    /// Call this just before the reply to a truncation. Another node may have cut the file further
    /// while this call has waited, for example for its push.
    pub(crate) async fn follow_later_cut(&self, resized: &mut Attributes) {
        if let Ok(found) = self.fs.attributes(resized.ino).await
            && found.size < resized.size
        {
            *resized = found;
        }
    }

    async fn purge_old_pages(&self, node: u64) {
        // The purge makes the kernel drop replies, and only a probe can make up for those.
        if self.invalidator.can_recognise().await.is_err() {
            return;
        }

        let probe = self.invalidator.probe();
        let cache = self.cache.clone();
        let purge = move |device: &Device| {
            if probe.sees_mount() {
                cache.purge_with(node, || drop(device.purge_pages(node)));
            }
        };
        if let Err(error) = self.file_ends.waiting.run(purge).await {
            tracing::warn!(%error, "cannot start a thread that purges pages");
        }
    }

    /// Whether a READ may end at `read.size`. If not, the caller must read again.
    ///
    /// # Errors
    /// `Refused` if the kernel keeps a larger size for too long.
    pub(super) async fn may_end_short(
        &self,
        node: u64,
        read: Data,
        attempts: &mut ShortRead,
    ) -> Result<bool, FsError> {
        if self.invalidator.can_recognise().await.is_err() {
            return Ok(true);
        }

        let since = attempts.refused.map_or_else(Instant::now, |(at, _)| at);
        let waited = since.elapsed();
        let has_larger = timeout(READ_WAIT_MAX, self.has_larger_size(node, read.size)).await;
        let has_larger = has_larger.unwrap_or(true);
        if !has_larger && (waited >= PATIENCE || !self.cache.may_outgrow(node, read)) {
            return Ok(true);
        }
        if since.elapsed() >= READ_WAIT_MAX {
            tracing::warn!(node, "a read fails, because the kernel keeps a wrong size");
            return Err(FsError::Refused);
        }

        // If the file grows, the next attempt reaches the kernel's size by itself.
        let previous = attempts.refused.replace((since, read.size));
        if previous.is_some_and(|(_, end)| end >= read.size) {
            if has_larger {
                self.lower_size(node);
            }
            sleep(PAUSE + waited / 4).await;
        }
        Ok(false)
    }

    /// Takes the data of a refused attempt. Returns that of an earlier one, if the kernel keeps a
    /// size that only this reaches. The file has had it since the READ began.
    pub(super) async fn earlier_data(
        &self,
        node: u64,
        offset: u64,
        refused: FileData,
        attempts: &mut ShortRead,
    ) -> Option<FileData> {
        let longest = attempts.longest.as_ref().map_or(0, FileData::len);
        if refused.len() >= longest {
            attempts.longest = Some(refused);
            return None;
        }

        let (since, _) = attempts.refused?;
        if since.elapsed() < STUCK {
            return None;
        }
        let has_larger = self.has_larger_size(node, offset + longest);
        if timeout(READ_WAIT_MAX, has_larger).await.unwrap_or(true) {
            return None;
        }
        attempts.longest.take()
    }

    /// Returns false only after the kernel has dropped the replies that are on their way, or if it
    /// cannot be asked.
    async fn has_larger_size(&self, node: u64, end: u64) -> bool {
        let Some(generation) = self.cache.generation(node) else {
            return false;
        };
        let probe = self.invalidator.probe();
        let look = move |device: &Device| {
            let _guest = probe.admit_guest();
            probe.with_cached_size(node, generation, |size| {
                if size()? > end {
                    return Ok(true);
                }
                let _ = device.forget_attributes(node);
                Ok(size()? > end)
            })
        };
        matches!(self.file_ends.looking.run(look).await, Ok(Ok(true)))
    }

    /// The size that the kernel has. `None` if it cannot be asked.
    pub(crate) async fn cached_size(&self, node: u64) -> Option<u64> {
        let generation = self.cache.generation(node)?;
        let probe = self.invalidator.probe();
        let look = move |_: &Device| {
            let _guest = probe.admit_guest();
            probe.with_cached_size(node, generation, |size| size())
        };
        self.file_ends.looking.run(look).await.ok()?.ok()
    }

    /// Makes the kernel ask for a file's size. It adopts that, and then waits for the READ.
    fn lower_size(&self, node: u64) {
        let Some(generation) = self.cache.generation(node) else {
            return;
        };
        let probe = self.invalidator.probe();
        let cache = self.cache.clone();
        let ask = move |_: &Device| {
            let guest = probe.admit_guest();
            let _held = cache.hold(node);
            let _ = probe.ask(node, generation);
            cache.processed(node, guest.thread);
        };

        let mount = self.mount.clone();
        self.runtime
            .spawn(async move { mount.file_ends.waiting.run(ask).await });
    }
}
