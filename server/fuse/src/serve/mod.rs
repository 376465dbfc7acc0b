//! Serves a mount: from a descriptor of /dev/fuse to a running session, and back.
//!
//! Excludes: the answers to its requests (`requests`).

mod handle;
mod mounts;
mod options;
mod route;
mod session;
mod upcalls;
mod upkeep;

pub use handle::MountHandle;
pub use options::ServeOptions;
pub use session::Delay;

use crate::caller::ReliantProgram;
use crate::loss_guard::BlockedProgram;
use crate::mount;
use crate::mount_state::Fact;
use crate::outlive::InheritedMount;
use crate::requests::context::OnLoss;
use cluster::BoxFuture;
use fs::{AccessTimes, FileSystem, Ino};
use mounts::Mounts;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::sync::watch;

/// All mounts of one file system on this node.
pub struct Server {
    fs: Arc<FileSystem>,
    mounts: Arc<Mounts>,
}

impl Server {
    /// A server without mounts. It takes over the disk's upcalls, so make only one per disk.
    pub fn new(fs: Arc<FileSystem>) -> Self {
        let mounts = Arc::new(Mounts::default());
        fs.disk().set_upcalls(mounts.clone());
        let sent = Arc::downgrade(&mounts);
        fs.on_removal(Box::new(move |attributes| {
            if let Some(mounts) = sent.upgrade() {
                mounts.each(|mount| mount.removed(attributes));
            }
        }));

        let asked = Arc::downgrade(&mounts);
        fs.learn_dead_directories(Box::new(move || {
            asked
                .upgrade()
                .iter()
                .flat_map(|mounts| mounts.all())
                .flat_map(|mount| mount.dead_directories())
                .collect()
        }));

        fs.keep_replaced();
        fs.free_in_background();
        Server { fs, mounts }
    }

    /// Sets the callback for lost data. The programs that wrote the data get `EIO` as well. Call
    /// this once per server.
    pub fn on_loss(&self, report: Box<OnLoss>) {
        if self.mounts.losses.set(report).is_err() {
            tracing::warn!("the loss callback was set twice; keeping the first one");
        }
    }

    /// Writes back what programs have stored in shared mappings, on all mounts.
    pub fn write_back_stores(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            for mount in self.mounts.all() {
                mount.write_back_stores().await;
            }
        })
    }

    /// The programs that write or run these files through any mount. This can block.
    ///
    /// # Errors
    /// If `/proc` cannot be read.
    pub fn reliant_programs(&self, files: &BTreeSet<Ino>) -> io::Result<BTreeSet<ReliantProgram>> {
        let mut found = BTreeSet::new();
        for mount in self.mounts.all() {
            found.extend(mount.reliant_programs(files)?);
        }
        Ok(found)
    }

    /// The control groups whose calls a mount has refused since the last call, even if their
    /// processes have ended.
    pub fn take_refused_groups(&self) -> Vec<String> {
        self.mounts
            .loss_guards()
            .iter()
            .flat_map(|loss_guard| loss_guard.losses().groups.take())
            .collect()
    }

    /// The processes whose calls a mount would refuse because of a loss. Reads all of `/proc` if
    /// there are any.
    pub fn blocked(&self) -> Vec<BlockedProgram> {
        let mut all: Vec<BlockedProgram> = self
            .mounts
            .loss_guards()
            .iter()
            .flat_map(|loss_guard| loss_guard.blocked())
            .collect();
        all.sort();
        all.dedup_by(|next, kept| {
            let is_same = (next.pid, next.reason) == (kept.pid, kept.reason);
            kept.was_refused |= is_same && next.was_refused;
            is_same
        });
        all
    }

    /// Lets all programs change the mounts and open all files again. Spoiled descriptors still
    /// fail, and `fsync` still reports the losses.
    pub fn unblock_programs(&self) {
        for loss_guard in &self.mounts.loss_guards() {
            loss_guard.acknowledge();
        }
    }

    /// Sets when reads change access times, for all mounts.
    pub fn keep_access_times(&self, times: AccessTimes) {
        self.fs.keep_access_times(times);
    }

    /// Serves a mount, given its descriptor of /dev/fuse. Must be called within a tokio runtime.
    /// Returns at once; see [`MountHandle::ready`].
    ///
    /// # Errors
    /// No threads or descriptors are left, or this process cannot open /dev/fuse.
    pub fn serve(&self, fuse: OwnedFd, options: ServeOptions) -> io::Result<MountHandle> {
        self.resume(fuse, options, None).map(|(handle, _)| handle)
    }

    /// Like `serve`. With a predecessor, it continues a mount and its mount state. The mount
    /// becomes ready, but takes no request until the caller drops the [`Delay`].
    pub fn resume(
        &self,
        fuse: OwnedFd,
        options: ServeOptions,
        predecessor: Option<InheritedMount>,
    ) -> io::Result<(MountHandle, Delay)> {
        // The mount of a snapshot has no share in the live files. So it hears of no change, and
        // costs the other mounts nothing.
        let (mounts, mut options) = match options.pinned {
            Some(number) => {
                options.mount_state.note(Fact::Pinned(number));
                (
                    Arc::default(),
                    ServeOptions {
                        locks: None,
                        notices: None,
                        ..options
                    },
                )
            }
            None => {
                self.keep_access_times(options.access_times);
                (self.mounts.clone(), options)
            }
        };

        let (stop, stopped) = watch::channel(false);
        let directory = options.directory.clone();
        let threads = options.threads;
        let ended = std::mem::take(&mut options.ended);
        let cx = mounts.add(&self.fs, &fuse, options, stopped)?;
        for ended in &ended {
            cx.succeed(ended);
        }

        if predecessor.is_none() {
            // The next daemon must not take an earlier revert for one that this mount has missed.
            cx.mount_state
                .note_epoch(self.fs.disk().last_revert().epoch);
        }

        let begun = predecessor.map(|predecessor| {
            // The requests that have waited may need probes at once.
            if let Some(found) = directory.as_deref().and_then(mount::device) {
                cx.invalidator.found(found);
            }
            cx.revive(predecessor)
        });
        if begun.is_some() {
            cx.learn_links();
        }
        upkeep::start(&cx, &self.fs, &self.mounts);
        crate::watchers::start(&cx);
        session::start(cx, fuse, begun, threads, directory, stop)
    }
}

/// Serves one mount of a file system that has no other mount on this node.
pub fn serve(fs: Arc<FileSystem>, fuse: OwnedFd, options: ServeOptions) -> io::Result<MountHandle> {
    Server::new(fs).serve(fuse, options)
}
