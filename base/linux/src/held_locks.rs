//! The `ioctl` by which a mount of Pulsar tells which locks have come through an open file. The
//! kernel does not know the cluster's locks, and a probe cannot tell whose lock is in its way.

use nix::errno::Errno;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// The command. Its reply is one byte with a [`HeldLock`], or with 0.
pub const COMMAND: u32 = 0x8001_e750;

/// A lock of an open file. Of several, the last in this order counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HeldLock {
    /// A shared lock of `flock`.
    SharedFlock = 1,
    /// An exclusive lock of `flock`.
    ExclusiveFlock = 2,
    /// A lock of `fcntl`.
    Range = 3,
}

/// Asks the mount of an open file on FUSE. Other file systems leave their locks to the kernel.
pub fn of(file: BorrowedFd<'_>) -> io::Result<Option<HeldLock>> {
    let mut reply = 0_u8;
    // SAFETY: the command has the size of its reply, and the kernel writes no more than that.
    let result = unsafe { nix::libc::ioctl(file.as_raw_fd(), COMMAND as _, &raw mut reply) };
    match Errno::result(result) {
        Ok(_) => {
            let all = [
                HeldLock::SharedFlock,
                HeldLock::ExclusiveFlock,
                HeldLock::Range,
            ];
            Ok(all.into_iter().find(|lock| *lock as u8 == reply))
        }
        // A descriptor with `O_PATH` gives the last of these.
        Err(Errno::ENOTTY | Errno::ENOSYS | Errno::EINVAL | Errno::EBADF) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
