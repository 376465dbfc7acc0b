//! Descriptors of threads that may wait in the kernel for their own process.
//!
//! Some threads ask the kernel about the mount that their own process serves (`probe`), or purge
//! pages that a request holds. They wait for a reply from their own process, and not even SIGKILL
//! interrupts that. The wait ends when the process's descriptors of /dev/fuse are closed. The
//! kernel closes those of a killed process when its last thread ends, and the waiting thread would
//! be the last. So such a thread has its own descriptor table. The only descriptor of /dev/fuse in
//! it is one through which nothing is ever read (`FUSE_DEV_IOC_CLONE`).
//!
//! Invariants:
//! - The thread keeps no other device, no file, no pipe and no socket open, so what its process
//!   closes is really closed.
//! - All other descriptors are copies. No owned descriptor may be sent to the thread or from it.
//! - The thread handles no signals, because the runtime needs a socket for them.

use nix::fcntl::{OFlag, open};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::SigSet;
use nix::sys::stat::Mode;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;

const FUSE: &str = "/dev/fuse";

mod ioctl {
    // include/uapi/linux/fuse.h: `FUSE_DEV_IOC_CLONE`. Attaches a descriptor to an existing mount.
    nix::ioctl_read!(clone, 229, 0, u32);
}

/// Opens a new descriptor of the mount that `device` belongs to.
pub(crate) fn clone_device(device: RawFd, flags: OFlag) -> io::Result<OwnedFd> {
    let own = open(
        FUSE,
        OFlag::O_RDWR | OFlag::O_CLOEXEC | flags,
        Mode::empty(),
    )?;
    join_connection(&own, &device)?;
    Ok(own)
}

/// Joins a new descriptor of /dev/fuse to the connection that `device` belongs to.
pub fn join_connection(own: &OwnedFd, device: &impl AsRawFd) -> io::Result<()> {
    let mut of = u32::try_from(device.as_raw_fd()).map_err(io::Error::other)?;
    // SAFETY: the kernel only reads the number, and checks that it is a descriptor of /dev/fuse.
    unsafe { ioctl::clone(own.as_raw_fd(), &raw mut of) }?;
    Ok(())
}

/// Opens another descriptor of a mount's connection. The connection lives while any is open. When
/// one closes, the kernel fails the unanswered requests that a process has read through it.
///
/// # Errors
/// Those of opening /dev/fuse.
pub fn another_descriptor(fuse: &OwnedFd) -> io::Result<OwnedFd> {
    clone_device(fuse.as_raw_fd(), OFlag::empty())
}

/// Gives the calling thread its own descriptor table. Returns a new descriptor of the mount that
/// `device` belongs to.
///
/// # Errors
/// The kernel refused. The thread may already have its own table, with every descriptor still open.
pub(crate) fn use_own_fds(device: RawFd) -> io::Result<OwnedFd> {
    SigSet::all().thread_block()?;
    unshare(CloneFlags::CLONE_FILES)?;
    let own = clone_device(device, OFlag::empty())?;
    let is_channel = |to: &[u8]| to.starts_with(b"socket:") || to.starts_with(b"pipe:");
    let is_others = |fd: RawFd| {
        let to = std::fs::read_link(format!("/proc/thread-self/fd/{fd}")).unwrap_or_default();
        fd > 2
            && fd != own.as_raw_fd()
            && (to.is_absolute() || is_channel(to.as_os_str().as_bytes()))
    };

    for fd in linux::procfs::descriptors()?
        .into_iter()
        .filter(|fd| is_others(*fd))
    {
        // SAFETY: only this thread uses the table, and nothing in this thread owns the number. Its
        // owner is in another thread, and uses the table of the process.
        unsafe { nix::libc::close(fd) };
    }

    Ok(own)
}
