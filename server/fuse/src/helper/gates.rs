//! The orders for files with a write gate (`requests::gates`).

use super::Helper;
use super::orders::{Action, Inode, OPEN_FLAGS};
use crate::mount::open_inode::{open_inode, open_inode_with};
use fuser::{SetAttr, TimeOrNow};
use nix::errno::Errno;
use nix::libc;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, utimensat};
use std::io;
use std::os::fd::AsRawFd;
use std::time::{Duration, UNIX_EPOCH};

/// The access time that marks the SETATTR which closes a gate, also for a later daemon. It lies
/// millions of years ahead. Of all changes, this one raises the least event: `IN_ACCESS`.
const CLOSING_TIME: Duration = Duration::from_secs(0x7075_6c73_6172);
/// `cachestat` has this number on all architectures that Pulsar supports, from Linux 6.5 on.
const SYS_CACHESTAT: libc::c_long = 451;

/// Whether a SETATTR closes a gate.
pub(crate) fn closes_gate(changes: &SetAttr) -> bool {
    let mark = TimeOrNow::SpecificTime(UNIX_EPOCH + CLOSING_TIME);
    changes.atime == Some(mark) && changes.mtime.is_none()
}

impl Helper {
    /// Makes the kernel send that request, and waits until it has processed the reply.
    pub(crate) async fn close_gate(
        &self,
        number: Option<linux::Device>,
        file: Inode,
    ) -> io::Result<()> {
        self.order(number, file, Action::CloseGate).await
    }

    /// Fails unless the kernel shows that none of a file's pages is dirty. This needs no lock.
    pub(crate) async fn require_clean(
        &self,
        number: Option<linux::Device>,
        file: Inode,
    ) -> io::Result<()> {
        self.order(number, file, Action::RequireClean).await
    }
}

/// This runs in the process, whose thread stands in the mount.
pub(super) fn close_gate(file: Inode) -> io::Result<()> {
    let time = |tv_sec, tv_nsec| Timespec { tv_sec, tv_nsec };
    let times = Timestamps {
        last_access: time(CLOSING_TIME.as_secs().cast_signed(), 0),
        last_modification: time(0, UTIME_OMIT),
    };
    let file = open_inode(&CWD, file.node, file.generation)?;
    Ok(utimensat(file, "", &times, AtFlags::EMPTY_PATH)?)
}

/// So does this.
pub(super) fn require_clean(file: Inode) -> io::Result<()> {
    let file = open_inode_with(&CWD, file.node, file.generation, OPEN_FLAGS)?;
    // `struct cachestat_range` and `struct cachestat`. The length 0 means the whole file.
    let range = [0_u64; 2];
    let mut pages = [0_u64; 5];
    // SAFETY: both arrays have the layouts of these structures, and outlive the call.
    let done = unsafe {
        libc::syscall(
            SYS_CACHESTAT,
            file.as_raw_fd(),
            range.as_ptr(),
            pages.as_mut_ptr(),
            0,
        )
    };
    Errno::result(done)?;

    let [_cached, dirty, in_flight, ..] = pages;
    if dirty + in_flight > 0 {
        return Err(Errno::EBUSY.into());
    }
    Ok(())
}
