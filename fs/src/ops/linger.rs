//! Keeps files for a moment, as if they were open: those that a rename has replaced, and those that
//! a program is about to open.
//!
//! Before a program opens a file, the kernel looks up the name. Then it opens the inode that it
//! found. If a rename on this node or another replaces the name in between, that inode must still
//! exist. Otherwise the open fails with `ESTALE`, which no program expects of a name that exists
//! all the time. (After an unlink the name is gone, and the kernel finds that out by itself.)
//!
//! This needs a caller that releases the files in time (`let_go`), as the crate `fuse` does.
//! Without one, replaced files are freed at once.

use super::FileSystem;
use crate::OpenFlags;
use crate::error::Result;
use crate::store::inode::Ino;
use cluster::BoxFuture;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How long a file is kept. This is longer than the time from a lookup to the open, even if each
/// must fetch a token.
const MOMENT: Duration = Duration::from_secs(2);
/// Maximum number of files to keep. Beyond it, the oldest ones are released early.
const LINGERING_MAX: usize = 4096;

/// Replaced files that are kept for a moment.
#[derive(Debug, Default)]
pub(crate) struct Lingering {
    wanted: AtomicBool,
    queue: Mutex<VecDeque<(Instant, Ino)>>,
}

impl FileSystem {
    /// From now on, replaced files are kept for a moment. The caller must call `let_go` regularly.
    pub fn keep_replaced(&self) {
        self.lingering.wanted.store(true, Ordering::Relaxed);
    }

    /// Keeps a file that is about to lose its name to another one. The caller must hold its token
    /// exclusively.
    pub(crate) fn linger(&self, ino: Ino) {
        if self.lingering.wanted.load(Ordering::Relaxed) {
            self.count_open(ino);
            self.lingering.queue.lock().push_back((Instant::now(), ino));
        }
    }

    /// Opens a file for a moment, so that a program that has found it can open it.
    pub fn open_briefly(&self, ino: Ino) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.open(ino, OpenFlags::default()).await?;
            self.lingering.queue.lock().push_back((Instant::now(), ino));
            Ok(())
        })
    }

    /// Releases files that were kept long enough, or all of them. Only those that a kernel holds
    /// stay (`kept`). If a release fails, the collector frees the file. The future must stay boxed,
    /// because closing a file can lead back here.
    pub fn let_go(&self, all: bool) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            loop {
                let next = {
                    let mut queue = self.lingering.queue.lock();
                    let many = queue.len() > LINGERING_MAX;
                    match queue.front() {
                        Some((since, _)) if all || many || since.elapsed() >= MOMENT => {
                            queue.pop_front()
                        }
                        _ => None,
                    }
                };
                let Some((_, ino)) = next else { break };
                if let Err(error) = self.close(ino).await {
                    tracing::debug!(%ino, %error, "a replaced file is left to the collector");
                }
            }

            if all {
                self.release_unheld().await;
                self.review_kept(true);
            }
        })
    }

    /// Whether any files are kept.
    pub(crate) fn lingers(&self) -> bool {
        !self.lingering.queue.lock().is_empty()
    }

    /// Whether more than the maximum number of files are kept.
    pub(crate) fn lingers_too_much(&self) -> bool {
        self.lingering.queue.lock().len() > LINGERING_MAX
    }
}

#[cfg(test)]
mod tests {
    use crate::ops::data::{Allocate, At, Payload};
    use crate::testing::fixture::fixture;
    use crate::{Caller, FsError, OpenFlags, RenameFlags};
    use cluster::BLOCK_SIZE;

    #[tokio::test(start_paused = true)]
    async fn a_replaced_file_can_briefly_be_opened() {
        let f = fixture(&[1000]).await;
        f.fs.keep_replaced();
        let (old, _) = (f.file(b"a").await, f.file(b"b").await);
        let root = f.fs.root();
        let free = f.disk_free().await;
        f.fs.rename(
            &Caller::default(),
            root,
            b"b",
            root,
            b"a",
            RenameFlags::Replace,
        )
        .await
        .unwrap();

        f.fs.let_go(false).await;
        assert_eq!(f.fs.open(old, OpenFlags::default()).await.unwrap().nlink, 0);
        tokio::time::advance(super::MOMENT).await;
        f.fs.let_go(false).await;
        assert_eq!(f.disk_free().await, free, "it is open");

        f.fs.close(old).await.unwrap();
        assert_eq!(f.disk_free().await, free + 1);
        assert_eq!(
            f.fs.open(old, OpenFlags::default()).await,
            Err(FsError::Stale)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn full_disks_free_replaced_files_at_once() {
        for in_background in [false, true] {
            let f = fixture(&[6000]).await;
            f.fs.keep_replaced();
            if in_background {
                f.fs.free_in_background();
            }

            f.file(b"a").await;
            let root = f.fs.root();
            let len = 2500 * BLOCK_SIZE as u64;

            // Save a file by rename, again and again, on a file system with space for one more
            // copy.
            for round in 0..4 {
                let new = f.file(b"new").await;
                f.fs.write(new, At::Offset(0), Payload::new(0, &[round; 9000]), false)
                    .await
                    .unwrap();
                f.fs.allocate(new, Allocate::Reserve, 0, len, false)
                    .await
                    .unwrap();
                f.fs.rename(
                    &Caller::default(),
                    root,
                    b"new",
                    root,
                    b"a",
                    RenameFlags::Replace,
                )
                .await
                .unwrap();
            }

            // An open file stays, and the caller gets the error.
            let open = f.file(b"open").await;
            f.fs.allocate(open, Allocate::Reserve, 0, len, false)
                .await
                .unwrap();
            f.fs.open(open, OpenFlags::default()).await.unwrap();
            f.fs.rename(
                &Caller::default(),
                root,
                b"a",
                root,
                b"open",
                RenameFlags::Replace,
            )
            .await
            .unwrap();

            let new = f.file(b"new").await;
            assert_eq!(
                f.fs.allocate(new, Allocate::Reserve, 0, len, false).await,
                Err(FsError::NoSpace)
            );
            assert_eq!(f.fs.attributes(open).await.unwrap().nlink, 0);
        }
    }
}
