//! Talks to the storage below a disk: asks for its presence and its sizes, reserves space,
//! and gives it back.

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::stat::{major, minor};
use nix::sys::statvfs::fstatvfs;
use nix::unistd::{Whence, lseek};
use std::fs::{File, Metadata};
use std::io::{self, Seek};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};

mod ioctl {
    nix::ioctl_read_bad!(
        sector_size,
        nix::request_code_none!(0x12, 104),
        nix::libc::c_int
    );
    nix::ioctl_read_bad!(
        size,
        nix::request_code_read!(0x12, 114, size_of::<usize>()),
        u64
    );
    nix::ioctl_write_ptr_bad!(discard, nix::request_code_none!(0x12, 119), [u64; 2]);
}

fn sysfs_dir(device: &Metadata) -> String {
    let number = device.rdev();
    format!("/sys/dev/block/{}:{}", major(number), minor(number))
}

/// An open attribute of a block device in sysfs. A partition keeps its size when its disk vanishes,
/// but its attributes then fail, even if another device takes its number.
pub(super) struct Presence(Option<File>);

impl Presence {
    pub(super) fn of(file: &File) -> Presence {
        let device = file.metadata().ok().filter(|about| !about.is_file());
        let path = device.map(|device| format!("{}/dev", sysfs_dir(&device)));
        Presence(path.and_then(|path| File::open(path).ok()))
    }

    /// The kernel answers from its memory, so this never waits for the device.
    pub(super) fn has_vanished(&self) -> bool {
        let Some(attribute) = &self.0 else {
            return false;
        };
        let read = attribute.read_at(&mut [0], 0);
        read.is_err_and(|error| error.raw_os_error() == Some(nix::libc::ENODEV))
    }
}

/// What holds a disk's blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Medium {
    File,
    BlockDevice,
}

impl Medium {
    /// Each flush asks for the size, so this must be cheap.
    pub(super) fn size_in_blocks(self, mut file: &File) -> io::Result<u64> {
        let mut bytes = 0;
        if self == Medium::File {
            // After a `stat`, the next write would have to store a new time in the file's inode.
            bytes = file.seek(io::SeekFrom::End(0))?;
        } else {
            // On a device, `lseek` would wait for the lock that a running discard holds.
            // SAFETY: BLKGETSIZE64 writes one `u64`, and `bytes` is one.
            unsafe { ioctl::size(file.as_raw_fd(), &raw mut bytes) }?;
        }
        Ok(bytes / cluster::BLOCK_SIZE as u64)
    }
}

/// The size of a block device's logical sectors in bytes; `None` for a file.
pub(super) fn sector_bytes(file: &File) -> Option<usize> {
    file.metadata().ok().filter(|about| !about.is_file())?;
    let mut bytes = 0;
    // SAFETY: BLKSSZGET writes one `int`, and `bytes` is one.
    unsafe { ioctl::sector_size(file.as_raw_fd(), &raw mut bytes) }.ok()?;
    bytes.try_into().ok()
}

/// Whether a file has space for all the bytes that are `used`. A hole would let later writes fail.
fn is_reserved(file: &Metadata, used: u64) -> bool {
    file.is_file() && file.blocks().saturating_mul(512) >= used
}

/// Reserves the bytes behind those in use, if the file has reserved these.
pub(super) fn extend(file: &File, added: Range<u64>) -> io::Result<()> {
    let about = file.metadata()?;
    if !is_reserved(&about, added.start) {
        return Ok(());
    }

    // The check comes first, because a failed attempt would leave the file system full.
    let space = fstatvfs(file)?;
    let free = u128::from(space.blocks_available()) * u128::from(space.fragment_size());
    let needed = added.end.saturating_sub(about.blocks().saturating_mul(512));
    if free < needed.into() {
        let text = format!(
            "its file system has {} MiB free, but the file needs {} MiB more; free some space there",
            free >> 20,
            needed >> 20
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }

    let length = (added.end - added.start).cast_signed();
    match fallocate(
        file,
        FallocateFlags::empty(),
        added.start.cast_signed(),
        length,
    ) {
        Ok(()) | Err(nix::errno::Errno::EOPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Whether a device or partition is a loop device whose file may have reserved its space.
fn has_reserved_file(device: &Metadata, used: u64) -> bool {
    let dir = sysfs_dir(device);
    let path = ["loop", "../loop"]
        .iter()
        .find_map(|at| std::fs::read_to_string(format!("{dir}/{at}/backing_file")).ok());
    path.is_some_and(|path| {
        std::fs::metadata(path.trim_end_matches('\n')).map_or(true, |file| is_reserved(&file, used))
    })
}

/// See [`crate::BlockDevice::zero_quickly`]. The disk has `used` bytes.
pub(super) fn zero_quickly(file: &File, used: u64, offset: i64, length: i64) -> io::Result<bool> {
    let about = file.metadata()?;
    if about.is_file() {
        // A file must keep its reserved space, so only existing holes count.
        return Ok(match lseek(file, offset, Whence::SeekData) {
            Ok(data) => data >= offset + length,
            Err(error) => error == nix::errno::Errno::ENXIO,
        });
    }

    // On a block device, this mode fails unless the hardware guarantees zeros.
    let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    Ok(!has_reserved_file(&about, used) && fallocate(file, hole, offset, length).is_ok())
}

/// See [`crate::BlockDevice::discard`]. The disk has `used` bytes.
pub(super) fn discard(file: &File, used: u64, offset: u64, length: u64) -> io::Result<bool> {
    let about = file.metadata()?;
    if about.is_file() {
        let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        return Ok(!is_reserved(&about, used)
            && fallocate(file, hole, offset.cast_signed(), length.cast_signed()).is_ok());
    }
    // SAFETY: BLKDISCARD reads two `u64`, and the array lives until the call returns.
    Ok(!has_reserved_file(&about, used)
        && unsafe { ioctl::discard(file.as_raw_fd(), &[offset, length]) }.is_ok())
}
