//! Opens an inode of a mount by its number, without a path.

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// Opens an inode that the kernel has, by the numbers that it got from us (fs/fuse/inode.c,
/// `fuse_fh_to_dentry`). The descriptor is good only for reading attributes.
pub(crate) fn open_inode(root: &impl AsRawFd, ino: u64, generation: u64) -> nix::Result<OwnedFd> {
    open_inode_with(root, ino, generation, OFlag::O_PATH)
}

/// Like [`open_inode`], with the flags of `open`.
pub(crate) fn open_inode_with(
    root: &impl AsRawFd,
    ino: u64,
    generation: u64,
    flags: OFlag,
) -> nix::Result<OwnedFd> {
    /// `struct file_handle`, with the fields that FUSE puts into it.
    #[repr(C)]
    struct Handle {
        bytes: u32,
        kind: i32,
        ino_high: u32,
        ino_low: u32,
        generation: u32,
    }

    const FILEID_INO64_GEN: i32 = 0x81;
    let ino_high = (ino >> 32) as u32;
    let ino_low = ino as u32;
    let generation = generation as u32;
    let mut handle = Handle {
        bytes: 12,
        kind: FILEID_INO64_GEN,
        ino_high,
        ino_low,
        generation,
    };

    // SAFETY: the handle has the layout of `struct file_handle`, contains its own length, and
    // outlives the call, which only reads it.
    let fd = unsafe {
        libc::syscall(
            libc::SYS_open_by_handle_at,
            root.as_raw_fd(),
            std::ptr::from_mut(&mut handle),
            flags.bits() | libc::O_CLOEXEC,
        )
    };
    let fd = Errno::result(fd)?;

    // SAFETY: the kernel has just made this descriptor for us, and nobody else knows its number.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}
