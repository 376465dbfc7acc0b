//! The bits of a file's handle. The kernel keeps a handle across restarts, so all versions of the
//! daemon must read it alike.

use fuser::FileHandle;

/// The bit of a handle that was opened for writing.
pub(crate) const DIRECT: u64 = 1;
/// The bit of a handle whose changes are durable before they are acknowledged (O_SYNC, O_DSYNC).
pub(crate) const SYNCHRONOUS: u64 = 2;
/// The bit of a handle whose reads do not count as accesses (O_NOATIME).
pub(crate) const UNNOTICED: u64 = 4;
/// The bit of a handle through which a program can map the file, and store into it.
pub(crate) const MAPPABLE: u64 = 8;
/// How many such bits there are. The higher ones number the handles of a mount.
pub(crate) const BITS: u32 = 4;
/// The bit above these numbers that marks a directory which a program could lock. The handles of
/// other directories have no number.
pub(crate) const LOCKABLE_DIRECTORY: u64 = 1 << 62;
/// The bit that marks such a handle of the file system's root.
pub(crate) const LOCKABLE_ROOT: u64 = 1 << 61;
/// The bit that marks a handle which writes through the kernel's pages, behind a gate.
pub(crate) const GATED: u64 = 1 << 60;

/// Whether a handle of a directory has a number, and a record like that of a file.
pub(crate) fn is_lockable_directory(handle: FileHandle) -> bool {
    handle.0 >> LOCKABLE_DIRECTORY.ilog2() == 1
}

/// Whether a handle was opened for writing. Such handles normally bypass the page cache.
pub(crate) fn is_direct(handle: FileHandle) -> bool {
    handle.0 & DIRECT != 0
}

/// Handles are numbered in the order in which they were opened.
pub(crate) fn number(handle: FileHandle) -> u64 {
    (handle.0 & !GATED) >> BITS
}

/// Whether a file's handle writes through the kernel's pages, behind a gate.
pub(crate) fn is_gated(handle: FileHandle) -> bool {
    handle.0 & GATED != 0
}

/// Whether an `mmap` through a handle may drop all pages of its file.
pub(crate) fn maps_past_pages(handle: FileHandle) -> bool {
    reads_and_writes(handle) && !is_gated(handle)
}

/// Whether a handle was opened for reading.
pub(crate) fn reads(handle: FileHandle) -> bool {
    !is_direct(handle) || reads_and_writes(handle)
}

/// Whether a handle was opened for reading and writing.
pub(crate) fn reads_and_writes(handle: FileHandle) -> bool {
    handle.0 & MAPPABLE != 0
}

/// Whether changes through a handle must be durable before they are acknowledged.
pub(crate) fn is_synchronous(handle: FileHandle) -> bool {
    handle.0 & SYNCHRONOUS != 0
}

/// Whether reads through a handle do not count as accesses.
pub(crate) fn is_unnoticed(handle: FileHandle) -> bool {
    handle.0 & UNNOTICED != 0
}
