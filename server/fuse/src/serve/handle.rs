//! The daemon's hold on a mount that it serves.
//!
//! Invariant: dropping the handle disconnects the kernel and ends every thread and task of the
//! mount.

use super::session::{State, use_device};
use crate::event_state::counters::EventReport;
use crate::mount::{self, Unmount};
use crate::outlive::handover::{Pausable, Paused};
use cluster::BoxFuture;
use fuser::INodeNo;
use linux::Device;
use std::io;
use std::path::PathBuf;
use std::sync::Weak;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::watch;

/// A served mount. Dropping it disconnects the kernel.
#[derive(Debug)]
pub struct MountHandle {
    pub(super) mount: Weak<dyn Pausable>,
    pub(super) directory: Option<PathBuf>,
    pub(super) states: watch::Receiver<State>,
    pub(super) thread: Option<JoinHandle<io::Result<()>>>,
}

impl MountHandle {
    /// Waits until requests are answered.
    ///
    /// # Errors
    /// The session ended instead.
    pub fn ready(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let mut states = self.states.clone();
            match states.wait_for(|s| *s != State::Starting).await.as_deref() {
                Ok(State::Ended(reason)) => Err(io::Error::other(
                    reason
                        .clone()
                        .unwrap_or_else(|| "the mount is gone".to_owned()),
                )),
                Ok(_) => Ok(()),
                Err(_) => Err(io::Error::other("the mount's thread is gone")),
            }
        })
    }

    /// Waits until the mount is gone. Returns the reason if it could not be served any more, and
    /// `None` if it was unmounted or aborted.
    pub fn ended(&self) -> BoxFuture<'_, Option<String>> {
        Box::pin(async move {
            let mut states = self.states.clone();
            match states
                .wait_for(|s| matches!(s, State::Ended(_)))
                .await
                .as_deref()
            {
                Ok(State::Ended(reason)) => reason.clone(),
                Ok(_) => None,
                Err(_) => Some("the mount's thread is gone".to_owned()),
            }
        })
    }

    /// Makes all requests wait, so that another process can take the mount over.
    ///
    /// # Errors
    /// If the mount is gone, or hidden on a kernel before Linux 6.9.
    pub fn pause(&self) -> BoxFuture<'_, io::Result<Paused>> {
        Box::pin(async move {
            let mount = self
                .mount
                .upgrade()
                .ok_or_else(|| io::Error::other("the mount is gone"))?;
            let directory = mount.context().invalidator.directory();
            Paused::new(mount, directory.as_deref()).await
        })
    }

    /// Replaces the mount points through which the daemon reaches this connection.
    pub fn set_directories(&self, directories: Vec<PathBuf>) {
        if let Some(mount) = self.mount.upgrade() {
            mount.context().invalidator.set_directories(directories);
        }
    }

    /// Records the device of a connection that had no mount point in this namespace at first.
    pub fn found(&self, device: Device) {
        if let Some(mount) = self.mount.upgrade() {
            use_device(mount.context(), device);
        }
    }

    /// Lets a further mount pass through the hidden root, if there is one. Returns the number of
    /// its child.
    pub fn open_hidden_root(&self) -> Option<u64> {
        let mount = self.mount.upgrade()?;
        let identity = &mount.context().identity;
        identity.hidden(INodeNo::ROOT)?.open();
        Some(identity.number(identity.root_node()).0)
    }

    /// Answers all further calls with `ENOTCONN`, and keeps the connection. The future returns when
    /// the running requests have ended.
    pub fn stop(&self) -> BoxFuture<'static, ()> {
        let Some(mount) = self.mount.upgrade() else {
            return Box::pin(std::future::ready(()));
        };
        mount.stop();
        Box::pin(async move {
            mount.quiescer().until_idle().await;
            mount.context().remove_tripwires().await;
        })
    }

    /// When the mount has last returned from a stop, as the time since the boot. The files that
    /// were open then return errors.
    pub fn resumed_at(&self) -> Option<Duration> {
        let ticks = self.mount.upgrade()?.resumed_at()?;
        Some(Duration::from_millis(ticks.0 * 10))
    }

    /// Writes back the dirty pages of shared mappings, which only the kernel has. This needs no
    /// path into the mount.
    pub fn write_back_mappings(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(mount) = self.mount.upgrade() {
                mount.write_back_mappings().await;
            }
        })
    }

    /// Like `write_back_mappings`, but the pages that would have to wait count as a loss from now
    /// on. Call this before a stop that cannot write them, or nobody would hear of that loss.
    pub fn give_up_writeback(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(mount) = self.mount.upgrade() {
                mount.refuse_writeback();
            }
            self.write_back_mappings().await;
        })
    }

    /// The state of the events for the changes of other nodes. `None` while the setting is off.
    pub fn events(&self) -> Option<EventReport> {
        let mount = self.mount.upgrade()?;
        let cx = mount.context();
        let is_on = cx.fs.records_changes() && cx.pinned.is_none();
        is_on.then(|| cx.event_counters.report())
    }

    /// Whether the mount is gone.
    pub fn is_ended(&self) -> bool {
        matches!(*self.states.borrow(), State::Ended(_))
    }

    /// Unmounts, if the directory is known; see [`Unmount`] for how. [`MountHandle::ended`] returns
    /// when the mount is gone.
    ///
    /// # Errors
    /// `EBUSY` if the mount is in use and `how` is [`Unmount::Idle`]; `Unsupported` without a
    /// directory.
    pub fn unmount(&self, how: Unmount) -> io::Result<()> {
        match &self.directory {
            Some(_) if self.is_ended() => Ok(()),
            Some(directory) => mount::unmount(directory, how),
            None => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "mounted in another namespace: unmount it there",
            )),
        }
    }

    /// Waits for the session's thread; blocks until the mount is gone.
    ///
    /// # Errors
    /// The one that ended the session.
    pub fn join(mut self) -> io::Result<()> {
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(result)) => result,
            Some(Err(_)) => Err(io::Error::other("the mount's thread panicked")),
            None => Ok(()),
        }
    }
}

impl Drop for MountHandle {
    fn drop(&mut self) {
        let Some(thread) = self.thread.take() else {
            return;
        };
        if !self.is_ended() && self.unmount(Unmount::Abort).is_err() {
            // Only an unmount in the mount's own namespace ends the session. This process cannot do
            // that.
            return;
        }
        let _ = thread.join();
    }
}
