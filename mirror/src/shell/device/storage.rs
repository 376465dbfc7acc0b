//! Talks to the storage below a disk: asks for its sector size, and gives space back to it.

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::stat::{major, minor};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

mod ioctl {
    nix::ioctl_read_bad!(
        sector_size,
        nix::request_code_none!(0x12, 104),
        nix::libc::c_int
    );
    nix::ioctl_write_ptr_bad!(discard, nix::request_code_none!(0x12, 119), [u64; 2]);
}

/// The size of a block device's logical sectors in bytes; `None` for a file.
pub(super) fn sector_bytes(file: &File) -> Option<usize> {
    file.metadata().ok().filter(|about| !about.is_file())?;
    let mut bytes = 0;
    // SAFETY: BLKSSZGET writes one `int`, and `bytes` is one.
    unsafe { ioctl::sector_size(file.as_raw_fd(), &raw mut bytes) }.ok()?;
    bytes.try_into().ok()
}

/// Whether a file has all its space. A hole would let later writes fail.
fn is_reserved(file: &Metadata) -> bool {
    file.blocks().saturating_mul(512) >= file.len()
}

/// Whether a device or partition is a loop device whose file may have reserved its space.
fn has_reserved_file(device: &Metadata) -> bool {
    let dir = format!(
        "/sys/dev/block/{}:{}",
        major(device.rdev()),
        minor(device.rdev())
    );
    let path = ["loop", "../loop"]
        .iter()
        .find_map(|at| std::fs::read_to_string(format!("{dir}/{at}/backing_file")).ok());
    path.is_some_and(|path| {
        std::fs::metadata(path.trim_end_matches('\n'))
            .map_or(true, |file| file.is_file() && is_reserved(&file))
    })
}

/// See [`crate::BlockDevice::discard`].
pub(super) fn discard(file: &File, offset: u64, length: u64) -> io::Result<bool> {
    let about = file.metadata()?;
    if about.is_file() {
        let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        return Ok(!is_reserved(&about)
            && fallocate(file, hole, offset.cast_signed(), length.cast_signed()).is_ok());
    }
    // SAFETY: BLKDISCARD reads two `u64`, and the array lives until the call returns.
    Ok(!has_reserved_file(&about)
        && unsafe { ioctl::discard(file.as_raw_fd(), &[offset, length]) }.is_ok())
}
