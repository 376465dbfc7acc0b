//! Passes a mount to another process, with its open files. Programs notice only a pause.
//!
//! 1. The old process stops its `readers` if it can, and shuts the mount's `quiescer`. It
//!    invalidates cached attributes, makes all writes durable, and adds a [`SavedMount`] to the
//!    mount state.
//! 2. The new process inherits the mount state, the descriptor of /dev/fuse, and the requests that
//!    the old one has left [`Unanswered`]. If the old process could not list those, the new one
//!    calls [`requeue`], which needs Linux 6.9.
//! 3. It reads the mount's `inherited` as after a crash, and serves the requests that have waited.
//!
//! Excludes: how descriptors and the [`SavedMount`] travel (the daemon), and the locks themselves
//! (`sld::SavedLocks`).

use crate::caller::Ticks;
use crate::kernel::cached::saved::Removed;
use crate::kernel::invalidate::Device;
use crate::kernel::quiescer::Quiescer;
use crate::kernel::unanswered::Unanswered;
use crate::mount_state::{Greeting, MountState};
use crate::requests::context::Context;
use crate::requests::upcalls::MountUpcalls;
use fs::ops::data::Twin;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

/// After this many attempts to stop the readers, a restart relies on the kernel to send requests
/// again, if it can.
const ATTEMPTS: usize = 5;

/// The facts that would cost too much in the mount state, and that only a planned restart saves. If
/// their encoding or the features of the session change, the daemon's hand-over needs a new
/// version.
#[derive(Serialize, Deserialize)]
pub struct SavedMount {
    /// The number of the last handle.
    pub(super) opened: u64,
    pub(super) removed: Removed,
    pub(super) twins: Vec<((u64, u64), Twin)>,
}

/// A paused mount, for the next daemon.
pub struct Passed {
    /// The descriptor of /dev/fuse.
    pub fuse: OwnedFd,
    /// The descriptor of the mount state.
    pub mount_state: OwnedFd,
    /// The facts that the mount state lacks.
    pub saved_mount: SavedMount,
    /// `None` if the next daemon must call [`requeue`].
    pub unanswered: Option<Vec<Unanswered>>,
}

/// A mount, whatever its type of disk.
pub(crate) trait Pausable: MountUpcalls {
    fn context(&self) -> &Context;
    fn quiescer(&self) -> &Quiescer;
    fn greeting(&self) -> Option<Greeting>;
    /// A descriptor of /dev/fuse and the mount's device, if the mount is visible from here.
    fn device(&self) -> Option<(OwnedFd, linux::Device)>;
    fn save(&self) -> io::Result<Passed>;
    /// See [`crate::MountHandle::stop`].
    fn stop(&self);
    /// When the mount has last returned from a stop.
    fn resumed_at(&self) -> Option<Ticks>;
}

impl Pausable for Context {
    fn context(&self) -> &Context {
        self
    }

    fn quiescer(&self) -> &Quiescer {
        &self.quiescer
    }

    fn greeting(&self) -> Option<Greeting> {
        self.greeting.get().copied()
    }

    fn device(&self) -> Option<(OwnedFd, linux::Device)> {
        self.invalidator
            .device()
            .duplicate()
            .ok()
            .zip(self.invalidator.device_number())
    }

    fn stop(&self) {
        self.stop_serving();

        // The collector finds any blocks that are still allocated when the disk stops.
        let fs = self.fs.clone();
        self.runtime.spawn(async move {
            fs.let_go(true).await;
            fs.free_removed().await;
        });
    }

    fn resumed_at(&self) -> Option<Ticks> {
        self.last_resumed()
    }

    fn save(&self) -> io::Result<Passed> {
        let with_signal = |request: Unanswered| {
            [
                Some(request.numbered(self.mount_state.numbers())),
                self.waits
                    .is_interrupted(request.id())
                    .then(|| request.interrupt()),
            ]
        };

        let unanswered = self.quiescer.unanswered();
        let unanswered =
            unanswered.map(|all| all.into_iter().flat_map(with_signal).flatten().collect());
        if unanswered.is_none() && !self.greeting().is_some_and(Greeting::can_resend) {
            return Err(io::Error::other("a request has come in between; try again"));
        }

        self.settle_losses();
        let mount_state = self
            .mount_state
            .descriptor()
            .ok_or_else(|| io::Error::other("the mount has no shared state"))?;

        // The next daemon could not refuse an incomplete mount state without losing the mount.
        MountState::open(mount_state.as_fd())?;
        let opened = self.handles.last_opened();
        let removed = self.cache.all_removed();
        let twins = self.mappings.save_twins();
        let saved_mount = SavedMount {
            opened,
            removed,
            twins,
        };

        Ok(Passed {
            fuse: self.invalidator.device().duplicate()?,
            mount_state,
            saved_mount,
            unanswered,
        })
    }
}

/// A mount whose requests wait. Dropping this lets them continue.
pub struct Paused(Arc<dyn Pausable>);

impl Paused {
    pub(crate) async fn new(
        mount: Arc<dyn Pausable>,
        directory: Option<&Path>,
    ) -> io::Result<Paused> {
        let can_resend = mount.greeting().is_some_and(Greeting::can_resend);
        let paused = Paused(mount);
        let quiescer = paused.0.quiescer();
        quiescer.is_wanted_shut.store(true, SeqCst);

        // A gate opens again if its write has waited too long. A paused mount could not close it.
        let cx = paused.0.context();
        let stuck = cx.close_all_gates().await;
        let is_ready = || cx.begin_closing_all().is_subset(&stuck);

        let attempts = if can_resend { ATTEMPTS } else { usize::MAX };
        if let Some(((fuse, device), directory)) = paused.0.device().zip(directory)
            && quiescer
                .shut_unread(attempts, is_ready, || {
                    quiescer
                        .readers
                        .wake(fuse.as_raw_fd(), device, directory.to_owned())
                })
                .await
        {
            tracing::info!(
                "new requests to {} stay in the kernel's queue",
                directory.display()
            );
        } else if can_resend {
            tracing::info!("the kernel will send the waiting requests of a mount again");
            quiescer.shut(is_ready).await;
        } else {
            return Err(io::Error::other(
                "before Linux 6.9 this needs a path to the mount; unmount what covers it, or end \
                 its users",
            ));
        }

        // The next daemon starts without tokens, so nothing would protect what the kernel has
        // cached.
        tokio::time::sleep(paused.0.distrust()).await;
        Ok(paused)
    }

    /// Everything that the next daemon needs. All writes must be durable.
    ///
    /// # Errors
    /// If no descriptor is left, the mount state has overflowed, or a request would stay without a
    /// reply.
    pub fn save(&self) -> io::Result<Passed> {
        self.0.save()
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        self.0.quiescer().is_wanted_shut.store(false, SeqCst);
        self.0.quiescer().open();
    }
}

/// Returns the requests that the previous process has held to the kernel's queue.
///
/// # Errors
/// If the mount is gone.
pub fn requeue(fuse: &OwnedFd) -> io::Result<()> {
    Device::new(fuse.try_clone()?, Default::default()).resend()
}
