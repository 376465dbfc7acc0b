//! Sends the notices of `chown -R` ahead, so that it does not wait for one after each file.
//!
//! A node acts on a notice only if its kernel can reach the file without asking. It then fetches
//! the attributes, which takes the file's exclusive token from this node. So if that token stays
//! here although all nodes have acted on a notice, no other kernel can reach the file. None can
//! come to do so without the token either, because each look-up and each open needs it. Such a file
//! is *out of reach*, and its new owner needs no further notice.
//!
//! Invariant: a file counts as out of reach only if its exclusive token has been here since before
//! the notice left, and no node has joined since.
//!
//! Excludes: which files come next (`fs`), and the other mounts of this node (`announce`).

use cluster::Epoch;
use fs::{Attributes, FileKind, FileSystem, Ino};
use lru::LruCache;
use parking_lot::Mutex;
use sld::Notices;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

const FILES_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();
/// Maximum number of directories' changes that are flushed early at a time. No call waits for these
/// flushes, so they would otherwise pile up behind a slow disk.
const EARLY_FLUSHES_MAX: usize = 16;

/// A notice that has left before the change of its file.
struct EarlyNotice {
    generation: u64,
    epoch: Epoch,
    /// Whether all nodes have acted on it.
    is_heeded: Arc<AtomicBool>,
}

/// The early notices of a mount whose tokens have stayed.
pub(crate) struct OwnerNotices {
    early: Mutex<LruCache<Ino, EarlyNotice>>,
    early_flushes: Arc<Semaphore>,
}

impl Default for OwnerNotices {
    fn default() -> Self {
        OwnerNotices {
            early: Mutex::new(LruCache::sparse(FILES_MAX)),
            early_flushes: Arc::new(Semaphore::new(EARLY_FLUSHES_MAX)),
        }
    }
}

impl OwnerNotices {
    /// Whether the change of a file's owner needs no notice. Call this after the change.
    pub(crate) fn is_out_of_reach(&self, fs: &FileSystem, file: &Attributes) -> bool {
        let epoch = fs.disk().epoch();
        self.early.lock().peek(&file.ino).is_some_and(|notice| {
            notice.generation == file.generation
                && notice.epoch == epoch
                && notice.is_heeded.load(Ordering::SeqCst)
        })
    }

    /// Sends the notices of the files that the program will probably change after this one, and
    /// waits for them. `own_notice` ends when all nodes have acted on the notice of `changed`.
    pub(crate) async fn send_ahead(
        &self,
        fs: &FileSystem,
        notices: &Arc<Notices>,
        changed: Ino,
        own_notice: impl Future<Output = ()> + Send,
    ) {
        let epoch = fs.disk().epoch();
        let is_heeded = Arc::new(AtomicBool::new(false));
        let mut files = Vec::new();
        let choose = |file: &Attributes| {
            let mut early = self.early.lock();
            let is_current =
                |known: &EarlyNotice| (known.generation, known.epoch) == (file.generation, epoch);
            // Other inodes are within reach of each kernel that knows them.
            if file.kind != FileKind::File || early.peek(&file.ino).is_some_and(is_current) {
                return;
            }

            let notice = EarlyNotice {
                generation: file.generation,
                epoch,
                is_heeded: is_heeded.clone(),
            };
            early.put(file.ino, notice);
            files.push(file.ino);
        };
        fs.expect_more_changes(changed, own_notice, choose).await;

        let mut sent = JoinSet::new();
        for file in files {
            let notices = notices.clone();
            sent.spawn(async move { notices.tell(file.object()).await });
        }
        while let Some(told) = sent.join_next().await {
            // The daemon is stopping. These files keep their need of a notice.
            if told.is_err() {
                return;
            }
        }
        is_heeded.store(true, Ordering::SeqCst);
    }

    /// Allows one early flush of a directory's change, unless too many are running.
    pub(crate) fn admit_early_flush(&self) -> Option<OwnedSemaphorePermit> {
        self.early_flushes.clone().try_acquire_owned().ok()
    }

    /// Call this before a file's exclusive token leaves, or the file is freed.
    pub(crate) fn forget(&self, ino: Ino) {
        self.early.lock().pop(&ino);
    }

    pub(crate) fn forget_all(&self) {
        self.early.lock().clear();
    }
}
