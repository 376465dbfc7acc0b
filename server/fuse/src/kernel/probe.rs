//! Finds out which attributes of an inode the kernel has cached.
//!
//! The kernel does not report what it did with a reply. But one of our threads can ask for an
//! inode's attributes through the mount, as any program can. The first call forces the kernel to
//! ask us (`AT_STATX_FORCE_SYNC`), and processes the reply on that thread. The second call makes
//! the kernel use its cache (`AT_STATX_DONT_SYNC`). If that returns what the daemon sent, the
//! kernel has kept the reply. The result of the first call is not enough: Linux 7.3 can return its
//! cache if it drops the reply.
//!
//! The inode is opened by its number (`open_by_handle_at`), since it may have no name. This needs a
//! directory of the mount, which is opened each time: if it stayed open, the mount could not be
//! unmounted. (A thread that waits for the result has a file of the mount open anyway.)
//!
//! Invariants:
//! - If the mount is no longer visible where it was mounted, the probe queries no other file system
//!   in its place.
//!
//! Excludes: when to probe, and how to act on the result (`invalidate`).

use crate::mount::open_inode::open_inode;
use crate::mount_state::Numbers;
use fuser::FileAttr;
use linux::Device;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, open};
use nix::libc;
use nix::sys::stat::Mode;
use nix::unistd::{fchownat, gettid};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

/// How the secret of an invitation begins. The kernel checks no inode's permissions for such names.
const INVITATION: &str = "trusted.pulsar.guest.";

/// Why a probe failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeError {
    /// A temporary error: the attempt failed, or the mount is still starting.
    Now,
    /// A permanent error: the mount is not visible from here, or this process may not ask.
    Ever,
}

/// Attributes that distinguish the states of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) size: u64,
    /// Seconds and nanoseconds.
    mtime: (i64, u32),
    ctime: (i64, u32),
}

/// The reply about an inode, and what the kernel had cached afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Comparison {
    pub(crate) sent: State,
    pub(crate) has: State,
}

/// Asks the kernel through one mount.
#[derive(Debug)]
pub(crate) struct Probe {
    /// The mount points of the connection. A user may have unmounted any of them.
    directories: Mutex<Arc<[PathBuf]>>,
    /// The mount's device, once it is served.
    device: Mutex<Option<Device>>,
    /// The last reply to each probing thread.
    replies: Mutex<HashMap<u32, FileAttr>>,
    /// The inode that each thread is retiring.
    retiring: Mutex<HashMap<u32, u64>>,
    /// The threads beside the lanes that are probing.
    guests: RwLock<Vec<u32>>,
    /// The secrets of the invitations, with the threads that have asked for them.
    invited: Mutex<HashMap<Vec<u8>, Vec<u32>>>,
    pub(crate) numbers: Numbers,
}

/// While this exists, the mount recognises the requests of a thread that is no lane.
pub(crate) struct Guest<'a> {
    probe: &'a Probe,
    pub(crate) thread: u32,
}

impl Drop for Guest<'_> {
    fn drop(&mut self) {
        let mut guests = self.probe.guests.write();
        guests.retain(|thread| *thread != self.thread);
    }
}

/// While this exists, the thread that asks for the extended attribute `secret` is a guest.
pub(crate) struct Invitation<'a> {
    probe: &'a Probe,
    pub(crate) secret: String,
}

impl Drop for Invitation<'_> {
    fn drop(&mut self) {
        let probe = self.probe;
        let threads = probe.invited.lock().remove(self.secret.as_bytes());
        for thread in threads.into_iter().flatten() {
            probe.replies.lock().remove(&thread);
            // The thread may have accepted its next invitation already.
            let mut guests = probe.guests.write();
            if let Some(index) = guests.iter().position(|guest| *guest == thread) {
                guests.swap_remove(index);
            }
        }
    }
}

impl Probe {
    /// `directory`: where the mount is, if that is known.
    pub(crate) fn new(directory: Option<PathBuf>, numbers: Numbers) -> Self {
        Probe {
            directories: Mutex::new(directory.into_iter().collect()),
            device: Mutex::default(),
            replies: Mutex::default(),
            retiring: Mutex::default(),
            guests: RwLock::default(),
            invited: Mutex::default(),
            numbers,
        }
    }

    /// Call this on the thread.
    pub(crate) fn admit_guest(&self) -> Guest<'_> {
        let thread = gettid().as_raw().cast_unsigned();
        self.guests.write().push(thread);
        Guest {
            probe: self,
            thread,
        }
    }

    /// Like `admit_guest`, for a thread of another process. Only the kernel knows its id here.
    pub(crate) fn invite(&self) -> Invitation<'_> {
        let secret = format!("{INVITATION}{:x}", RandomState::new().hash_one(()));
        self.invited
            .lock()
            .insert(secret.clone().into(), Vec::new());
        Invitation {
            probe: self,
            secret,
        }
    }

    /// Returns whether a request for an extended attribute accepts an invitation.
    pub(crate) fn accept(&self, thread: u32, name: &[u8]) -> bool {
        if !name.starts_with(INVITATION.as_bytes()) {
            return false;
        }
        let mut invited = self.invited.lock();
        let Some(threads) = invited.get_mut(name) else {
            return false;
        };
        // All threads that cannot be seen from here share the id 0.
        if thread != 0 {
            threads.push(thread);
            self.guests.write().push(thread);
        }
        true
    }

    pub(crate) fn is_guest(&self, thread: u32) -> bool {
        self.guests.read().contains(&thread)
    }

    /// Records the mount's device. No probe runs before this call.
    pub(crate) fn found(&self, device: Device) {
        *self.device.lock() = Some(device);
    }

    /// Replaces the mount points of the connection.
    pub(crate) fn set_directories(&self, directories: Vec<PathBuf>) {
        *self.directories.lock() = directories.into();
    }

    /// The first of these mount points.
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        self.directories.lock().first().cloned()
    }

    /// The mount's device, once it is known.
    pub(crate) fn device(&self) -> Option<Device> {
        *self.device.lock()
    }

    /// Records the reply that a probing thread is about to get.
    pub(crate) fn note_reply(&self, thread: u32, reply: FileAttr) {
        self.replies.lock().insert(thread, reply);
    }

    /// Corrects the result of this thread's last call with the reply that the daemon sent for it.
    fn as_sent(&self, shown: State) -> State {
        let Some(reply) = self.replies.lock().remove(&(gettid().as_raw() as u32)) else {
            return shown;
        };
        let ctime = reply
            .ctime
            .duration_since(UNIX_EPOCH)
            .map_or(shown.ctime, |t| (t.as_secs() as i64, t.subsec_nanos()));
        State {
            size: reply.size,
            ctime,
            ..shown
        }
    }

    fn open(&self, ino: u64, generation: u64) -> nix::Result<OwnedFd> {
        let directories = self.directories.lock().clone();
        let mut failure = Errno::ENOTSUP;
        for directory in &*directories {
            match self.open_root(directory, OFlag::O_RDONLY) {
                Ok(root) => return open_inode(&root, self.numbers.of(ino), generation),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Whether a probe would find the mount. This sends no request.
    pub(crate) fn sees_mount(&self) -> bool {
        let directories = self.directories.lock().clone();
        let mut directories = directories.iter();
        directories.any(|directory| self.open_root(directory, OFlag::O_PATH).is_ok())
    }

    fn open_root(&self, directory: &Path, access: OFlag) -> nix::Result<OwnedFd> {
        let device = self.device().ok_or(Errno::EAGAIN)?;
        let root = open(
            directory,
            access | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC,
            Mode::empty(),
        )?;
        if statx(&root, libc::AT_STATX_DONT_SYNC)?.0 != device {
            return Err(Errno::EXDEV);
        }
        Ok(root)
    }

    /// Lets `look` read the size that the kernel has cached. That waits for no page.
    pub(crate) fn with_cached_size<T>(
        &self,
        ino: u64,
        generation: u64,
        look: impl FnOnce(&dyn Fn() -> nix::Result<u64>) -> nix::Result<T>,
    ) -> nix::Result<T> {
        let inode = self.open(ino, generation)?;
        look(&|| Ok(statx(&inode, libc::AT_STATX_DONT_SYNC)?.1.size))
    }

    /// Makes the kernel mark an inode as bad, so that it fails all further calls by itself. Returns
    /// when the calls that hold the inode's lock have ended.
    pub(crate) fn retire(&self, ino: u64, generation: u64) {
        let Ok(inode) = self.open(ino, generation) else {
            return;
        };
        let thread = gettid().as_raw() as u32;
        self.retiring.lock().insert(thread, ino);
        let asked = statx(&inode, libc::AT_STATX_FORCE_SYNC);
        self.retiring.lock().remove(&thread);
        if asked == Err(Errno::EIO) {
            // This takes the inode's lock, and then fails without a request.
            let _ = fchownat(&inode, "", None, None, AtFlags::AT_EMPTY_PATH);
        }
    }

    /// Whether a thread asks for an inode's attributes in order to retire it. It must get
    /// impossible ones.
    pub(crate) fn is_retiring(&self, thread: u32, ino: u64) -> bool {
        self.retiring.lock().get(&thread) == Some(&ino)
    }

    /// Makes the kernel ask us for an inode's attributes, on this thread. Returns them, and what
    /// the kernel has cached then.
    ///
    /// # Errors
    /// See [`ProbeError`]. A missing inode is an error as well.
    pub(crate) fn ask(&self, ino: u64, generation: u64) -> Result<Comparison, ProbeError> {
        let ask = || {
            let inode = self.open(ino, generation)?;
            let sent = self.as_sent(statx(&inode, libc::AT_STATX_FORCE_SYNC)?.1);
            let has = statx(&inode, libc::AT_STATX_DONT_SYNC)?.1;
            Ok(Comparison { sent, has })
        };
        ask().map_err(|error| {
            tracing::debug!(ino, %error, "cannot ask the kernel for attributes");
            match error {
                Errno::ENOTSUP | Errno::ENOSYS | Errno::EXDEV | Errno::EPERM => ProbeError::Ever,
                _ => ProbeError::Now,
            }
        })
    }
}

fn statx(fd: &impl AsFd, sync: i32) -> nix::Result<(Device, State)> {
    const WANTED: u32 = libc::STATX_SIZE | libc::STATX_MTIME | libc::STATX_CTIME;
    let mut found = MaybeUninit::<libc::statx>::uninit();
    let fd = fd.as_fd().as_raw_fd();

    // SAFETY: the path is an empty C string, and the kernel writes no more than a `struct statx`.
    let done = unsafe {
        libc::statx(
            fd,
            c"".as_ptr(),
            libc::AT_EMPTY_PATH | sync,
            WANTED,
            found.as_mut_ptr(),
        )
    };
    Errno::result(done)?;

    // SAFETY: the call succeeded, so it is filled in.
    let found = unsafe { found.assume_init() };
    let time = |t: libc::statx_timestamp| (t.tv_sec, t.tv_nsec);
    let state = State {
        size: found.stx_size,
        mtime: time(found.stx_mtime),
        ctime: time(found.stx_ctime),
    };
    Ok((Device(found.stx_dev_major, found.stx_dev_minor), state))
}
