//! Serves the file system's root as the only child of a *hidden root*.
//!
//! The kernel creates node 1 before it learns that the daemon supports access lists, and never
//! caches the list of that inode. So each path through node 1 would cost all users but its owner a
//! request. The kernel does cache the list of a child.
//!
//! Invariants:
//! - The hidden root needs no token, so its requests never wait for the cluster.
//! - Once the child is on its directory, the hidden root acts like a removed inode. Only an old
//!   file handle can still lead to it. The daemon opens it again for each further mount.
//!
//! Excludes: the numbers of the root (`translate`), and how the child gets to its directory
//! (`mount::detached`).

use super::translate::Identity;
use crate::mount::hidden_names::{ATTACHED, CHILD};
use crate::mount_state::{Fact, MountState};
use cluster::BoxFuture;
use fs::{FileKind, Ino};
use fuser::{Errno, FileAttr, Generation, INodeNo, ReplyAttr, ReplyEntry};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// The hidden root of one mount.
#[derive(Clone, Debug, Default)]
pub struct HiddenRoot {
    is_attached: watch::Sender<bool>,
    /// Whether a further mount is on its way to the child.
    is_open: Arc<AtomicBool>,
}

impl HiddenRoot {
    /// The hidden root that a mount has: a `new` one, or that of the previous daemon. Some mounts
    /// need none, or cannot have one.
    pub(crate) fn of(new: Option<HiddenRoot>, mount_state: &MountState) -> Option<HiddenRoot> {
        if new.is_some() {
            mount_state.note(Fact::HiddenRoot);
        }
        new.or_else(|| {
            mount_state
                .facts()
                .contains(&Fact::HiddenRoot)
                .then(HiddenRoot::attached_already)
        })
    }

    pub(super) fn attached_already() -> HiddenRoot {
        HiddenRoot {
            is_attached: watch::Sender::new(true),
            is_open: Arc::default(),
        }
    }

    /// Records that the mount is on its directory.
    pub fn attach(&self) {
        self.is_attached.send_replace(true);
        self.is_open.store(false, Ordering::SeqCst);
    }

    /// Shows its attributes until the next mount is on its directory. That mount needs no more,
    /// because it opens the child by its number.
    pub(crate) fn open(&self) {
        self.is_open.store(true, Ordering::SeqCst);
    }

    /// Returns when the mount is on its directory. That needs a daemon that takes requests.
    pub fn attached(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _ = self.is_attached.subscribe().wait_for(|is| *is).await;
        })
    }

    /// Like `attached`, but also returns when the mount has ended. Returns whether the mount is on
    /// its directory.
    pub(crate) async fn attached_before(&self, mut stop: watch::Receiver<bool>) -> bool {
        tokio::select! {
            biased;
            () = self.attached() => true,
            _ = stop.wait_for(|stopped| *stopped) => false,
        }
    }

    /// `is_wanted`: `pulsar-helper` may be entering its private mount.
    pub(super) fn getattr(&self, identity: &Identity, is_wanted: bool, reply: ReplyAttr) {
        if *self.is_attached.borrow() && !self.is_open.load(Ordering::SeqCst) && !is_wanted {
            return reply.error(Errno::ESTALE);
        }
        reply.attr(&Duration::ZERO, &directory(identity, INodeNo::ROOT));
    }

    pub(super) fn lookup(&self, identity: &Identity, name: &[u8], reply: ReplyEntry) {
        if name == CHILD.as_bytes() && !*self.is_attached.borrow() {
            // The kernel asks for the true attributes before it uses these. It would drop the
            // child's mounts with an expired name.
            let forever = Duration::from_secs(u32::MAX.into());
            return reply.entry_with_ttls(
                &Duration::ZERO,
                &forever,
                &directory(identity, identity.root_node()),
                Generation(0),
            );
        }

        if name == ATTACHED.as_bytes() {
            self.attach();
        }
        reply.error(Errno::ENOENT);
    }
}

fn directory(identity: &Identity, ino: INodeNo) -> FileAttr {
    FileAttr {
        ino: identity.number(ino),
        perm: 0o500,
        nlink: 1,
        ..identity.unknown(Ino(ino.0), FileKind::Directory)
    }
}
