//! The first and the last step of each change of names or attributes. Some callers may get the
//! reply only when the change is durable.
//!
//! NFS has no call that syncs a directory, so each reply of a server means "durable". The kernel's
//! server asks its file system for that (`commit_metadata` in fs/nfsd/vfs.c), but FUSE does not
//! pass the question on. So the daemon recognises that server's threads, and those of Ganesha. The
//! mount option `dirsync` gives all callers the same treatment.
//!
//! So does a caller that the daemon fails to identify. The order of names holds within a program,
//! and this caller's program is unknown. So its change comes after all earlier ones, and before all
//! later ones.
//!
//! Invariants:
//! - Such a call succeeds only if its change is durable.
//! - It neither fails for an earlier loss, nor takes the report of one away from `fsync`.
//! - The flush precedes the record of what the reply lets the kernel cache, because those lifetimes
//!   must not outlast the node's lease.
//!
//! Excludes: writes, which carry `O_SYNC` if they must be durable (`write`).

use super::context::Context;
use super::upcalls::MountUpcalls;
use crate::caller::{NfsServer, Recognition, Thread};
use crate::loss_guard::Source;
use cluster::Epoch;
use fs::{FsError, Ino};
use sld::{DiskError, FlushTarget};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;

/// A change of names or attributes that has begun.
#[must_use = "the reply must wait for `finish`"]
pub(crate) struct MetadataChange<'a> {
    context: &'a Context,
    thread: Thread,
    /// The inode that changes, or the directory that gets or loses the name.
    ino: Ino,
    /// The directory that a rename takes the name from, if it is another one.
    origin: Option<Ino>,
    /// Empty if the reply need not wait for the disks.
    before: OnceLock<LossesBefore>,
}

/// Tells the losses that can concern a change from the earlier ones.
#[derive(Clone, Copy)]
struct LossesBefore {
    epoch: Epoch,
    count: u64,
}

/// Makes the kernel check what it has cached of some inodes when it is dropped.
///
/// If a flush fails or its caller is killed, the kernel gets an error and keeps its old names. But
/// the change may stand, so the mount treats it like a change by another mount.
struct Unconfirmed<'a> {
    context: &'a Context,
    inodes: &'a [Ino],
}

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        for ino in self.inodes {
            self.context.revoked(ino.0, None);
        }
    }
}

impl Context {
    /// Whether a thread's changes of names and attributes must be durable before the reply.
    /// A doubt costs a flush, and the opposite mistake could cost a change that a client relies on.
    pub(crate) async fn syncs_metadata_of(&self, thread: Thread) -> bool {
        if self.is_dirsync.load(Ordering::Relaxed) {
            return true;
        }
        let actor = self.loss_guard.actor(thread).await;
        actor.nfs_server.for_call(thread) != NfsServer::None
    }

    fn losses_before(&self) -> LossesBefore {
        let disk = self.fs.disk();
        LossesBefore {
            epoch: disk.epoch(),
            count: disk.loss_count(),
        }
    }

    /// Makes this node's earlier changes durable, whichever program has made them.
    pub(super) async fn flush_all_programs(&self) -> Result<(), FsError> {
        match self.fs.disk().flush_quietly(&[FlushTarget::All]).await {
            // The programs whose data is lost get that error.
            Ok(()) | Err(DiskError::Lost) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Begins a change of an inode's attributes, or of the names in a directory.
    pub(crate) async fn change_metadata(&self, thread: Thread, ino: Ino) -> MetadataChange<'_> {
        let before = if self.syncs_metadata_of(thread).await {
            OnceLock::from(self.losses_before())
        } else {
            OnceLock::new()
        };
        MetadataChange {
            context: self,
            thread,
            ino,
            origin: None,
            before,
        }
    }
}

impl MetadataChange<'_> {
    /// Adds the directory that a rename takes the name from.
    pub(crate) fn moving_from(mut self, origin: Ino) -> Self {
        self.origin = (origin != self.ino).then_some(origin);
        self
    }

    /// Asks the loss guard whether the thread may make the change. See `Context::admit`.
    pub(crate) async fn admit(&self) -> Result<(), FsError> {
        let source = match self.before.get() {
            Some(_) => Source::Synchronous(self.thread),
            None => Source::Thread(self.thread),
        };
        if self.context.admit(source, self.ino).await? == Recognition::Unknown {
            Box::pin(self.context.flush_all_programs()).await?;
            self.before.get_or_init(|| self.context.losses_before());
        }
        Ok(())
    }

    /// Takes the result of the file system's operation, and returns the one for the reply.
    pub(crate) async fn finish<T>(self, result: Result<T, FsError>) -> Result<T, FsError> {
        let value = result?;
        match self.before.get() {
            // The box keeps the futures of all other changes small.
            Some(&before) => Box::pin(self.make_durable(before)).await?,
            None if self.context.tripwires.are_needed() => self.show_to_sync().await,
            None => {}
        }
        Ok(value)
    }

    async fn show_to_sync(&self) {
        let mut unconfirmed = Unconfirmed {
            context: self.context,
            inodes: &[self.ino, self.origin.unwrap_or(self.ino)],
        };
        self.context.show_change_to_sync().await;
        unconfirmed.inodes = &[];
    }

    async fn make_durable(&self, before: LossesBefore) -> Result<(), FsError> {
        let context = self.context;
        let disk = context.fs.disk();
        let inodes = Vec::from_iter([self.ino].into_iter().chain(self.origin));
        let targets = Vec::from_iter(inodes.iter().map(|ino| FlushTarget::Object(ino.object())));
        let mut unconfirmed = Unconfirmed {
            context,
            inodes: &inodes,
        };

        // Another program may have just given the inode its name. Both flushes run side by side.
        let mark = disk.last_commit();
        let (flushed, ()) = tokio::join!(
            disk.flush_quietly(&targets),
            context.fs.secure_names(self.ino)
        );
        match flushed {
            // The disk also returns `Lost` for a loss that is older than this change.
            Ok(()) | Err(DiskError::Lost) => {}
            Err(error) => return Err(error.into()),
        }

        let is_lost = |ino: &Ino| disk.has_lost_since(ino.object(), before.count);
        if inodes.iter().any(is_lost) || disk.last_revert().abandons(before.epoch) {
            return Err(DiskError::Lost.into());
        }

        // A crash of the daemon must not report this change as lost.
        context.loss_guard.synced(self.ino, mark);
        unconfirmed.inodes = &[];
        Ok(())
    }
}
