//! Answers GETATTR and STATX. STATX also reports the birth time.
//!
//! Excludes: what the kernel may cache afterwards (`cached`), and refreshing its cache
//! (`invalidate`).

use super::context::Context;
use super::publish::Occasion;
use super::translate::{self, errno};
use crate::caller::Thread;
use crate::kernel::cached::{Moment, ReplyKind};
use fs::{FileKind, FsError};
use fuser::{Errno, FileAttr, FileHandle, INodeNo};
use std::sync::Arc;
use std::time::Duration;

/// The longest time that `umount` waits for the attributes of the mount.
const UMOUNT_MAX: Duration = Duration::from_secs(2);

/// Returns when the thread should get an error instead of waiting any longer. `umount` asks for the
/// attributes of the mount, and works without them. If it waited for the cluster, a machine that
/// has lost the other nodes could not shut down.
async fn does_without(thread: u32, is_root: bool) {
    if !is_root || !Thread(thread).is_umount() {
        return std::future::pending().await;
    }
    tokio::time::sleep(UMOUNT_MAX).await;
}

impl Context {
    /// Returns an inode's attributes for a thread whose request began at `start`, and how long the
    /// kernel may cache them. Requests on behalf of a `read()` carry a handle.
    pub(crate) async fn current_attributes(
        self: &Arc<Self>,
        start: Moment,
        thread: u32,
        ino: INodeNo,
        handle: Option<FileHandle>,
    ) -> Result<(Duration, FileAttr), Errno> {
        if self.is_past(ino) {
            return tokio::select! {
                biased;
                found = Box::pin(self.stat_past(ino, handle)) => found.map_err(|error| self.past_errno(ino, handle, &error)),
                () = does_without(thread, self.identity.is_root(ino)) => Err(Errno::EAGAIN),
            };
        }

        let _asking = self.cache.ask();
        let found = tokio::select! {
            biased;
            found = self.fs.attributes(self.ino(ino)) => found,
            () = does_without(thread, self.identity.is_root(ino)) => return Err(Errno::EAGAIN),
        };
        let mut attributes = match found {
            Ok(attributes) => attributes,
            Err(error) => {
                let last_attributes = self
                    .cache
                    .last_attributes(ino.0)
                    .filter(|_| error == FsError::Stale);
                let last_attributes =
                    last_attributes.ok_or_else(|| errno(&self.vanished.note(thread, error)))?;
                // If another mount has removed a directory, this kernel still has the names in it.
                if !self.invalidator.recognise(thread) {
                    Box::pin(self.pass_name_barrier(thread, ino)).await;
                }
                return Ok((Duration::ZERO, self.identity.attributes(&last_attributes)));
            }
        };
        if handle.is_some_and(|handle| self.loss_guard.is_spoiled(ino.0, handle)) {
            return Err(Errno::EIO);
        }

        let is_ours = self.invalidator.recognise(thread);
        if is_ours {
            self.invalidator
                .note_reply(thread, self.identity.attributes(&attributes));
        }

        let how = if is_ours {
            ReplyKind::Probe
        } else {
            ReplyKind::Ordinary
        };
        let mut occasion = Occasion::attributes(start, thread, how);
        match Self::data(&attributes) {
            Some(_) if is_ours => occasion.may_cache = false,
            Some(sent) => {
                // Waiting is safe here: the caller holds no page lock, this operation has released
                // its tokens, and the probe needs no other lock.
                let renew = || {
                    Box::pin(
                        self.invalidator
                            .renew(ino.0, sent, false, handle.is_some(), thread),
                    )
                };
                if self.cache.doubt(ino.0, thread, sent)
                    && renew().await.is_err()
                    && handle.is_some()
                {
                    // The last resort is an mtime that the kernel cannot have: it purges the pages,
                    // unless it drops this reply. No program sees the attributes that a `read()`
                    // asked for, and with a lifetime of zero the kernel does not rely on them.
                    attributes.mtime = translate::another_time(attributes.mtime);
                    occasion.may_cache = false;
                }
            }
            // Our own threads use no name, and a thread at the name barrier may wait for them.
            None if attributes.kind == FileKind::Directory && !is_ours => {
                self.renames.walked(thread);
                if self.cache.names().is_shut(ino.0) {
                    tokio::select! {
                        biased;
                        () = Box::pin(self.pass_name_barrier(thread, ino)) => {}
                        () = does_without(thread, self.identity.is_root(ino)) => return Err(Errno::EAGAIN),
                    }
                }
            }
            None => {}
        }

        let published = self.publish(occasion, &attributes);
        Ok((published.lifetime, published.attributes))
    }
}
