//! File data: read, write, append, truncate, allocate, punch, seek, copy.
//!
//! A small file lives in its inode, a larger one in blocks that its tree leads to (`extent`). A
//! call runs one operation per megabyte. Each operation writes the data first, then the tree, then
//! the inode with the new size and times. It frees blocks last.
//!
//! Invariants:
//! - Inline data is never longer than the file, and such a file fits in the inode's body. Bytes
//!   that the inline data lacks are zeros.
//! - Bytes beyond the end in the last block can be old. An operation that makes the file grow
//!   zeroes them first.
//! - One operation never removes more than `FREE_MAX` blocks from a file.
//! - An operation holds no token while it waits for space for dirty data.
//!
//! Excludes: where blocks are (`extent`), blocks beyond the end (`beyond`), data that goes before
//! its operation (`early`), overwrites that get new blocks (`relocate`), reserved blocks on a full
//! disk (`reserved`), stores beyond a quota (`overdraft`), attributes other than size and times,
//! access checks (the kernel makes them).

mod beyond;
mod copy;
mod early;
mod free_space;
mod old_blocks;
mod overdraft;
mod parts;
mod point_back;
mod put;
mod read;
mod relocate;
mod reserved;
mod resize;
mod window;
mod write;

pub use super::fingerprint::Fingerprint;
pub use super::payload::{FileData, Payload, Twin};
use super::time::next_timestamp;
use crate::store::change::Change;
use crate::store::inode::{Attributes, FileKind, Inode, MENDED};
use crate::{FileSystem, FsError, Result, Transaction};
use cluster::BLOCK_SIZE;
pub(super) use early::SharedFiles;
pub(super) use parts::Parts;

/// Size of a block, as a file offset.
const BS: u64 = BLOCK_SIZE as u64;
/// Maximum number of bytes that one operation writes. The kernel sends no more in one request.
const CHUNK: u64 = 1024 * 1024;
/// Maximum number of bytes that one operation reserves without writing them.
const RESERVE_CHUNK: u64 = 64 * CHUNK;
/// Maximum number of blocks that one operation frees.
pub(super) const FREE_MAX: u32 = if cfg!(test) { 64 } else { 16_384 };

/// How an attempt at a read or a write waits for blocks that are not in memory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Waiting {
    /// The first attempt lets other calls use the file meanwhile.
    WithoutToken,
    /// The second one keeps them out, so that each call ends.
    WithToken,
}

/// Returns whether the caller is in a group, or has the privilege to act as if it were.
pub type IsInGroup<'a> = &'a (dyn Fn(u32) -> bool + Sync);

/// Returns whether an operation may still change the file.
pub type Allowed<'a> = &'a (dyn Fn() -> bool + Sync);

/// Terms for a change of a file's data. The operation evaluates them when it makes the change,
/// while it holds the file's token.
#[derive(Clone, Copy)]
pub struct Terms<'a> {
    /// Clears set-user-id and set-group-id, as a change by an ordinary user does.
    pub kills_set_ids: bool,
    /// Decides whether the caller may keep both bits after all. The operation asks only if the file
    /// has one.
    pub is_privileged: Allowed<'a>,
    /// Decides whether a file that its group cannot execute then keeps set-group-id.
    pub is_in_group: IsInGroup<'a>,
    /// Returns whether the change is still allowed.
    pub allowed: Allowed<'a>,
    /// Returns whether others may have changed the file since the kernel got the pages that it
    /// writes back. The operation asks only if a page lacks its twin, or has a conflict.
    pub is_contested: &'a (dyn Fn(&Attributes) -> bool + Sync),
    /// Refuses a page in which a program has changed a byte that another node has changed too.
    pub refuses_conflicts: bool,
    /// Returns whether the write may exceed a quota, and use the reserve. The operation asks only
    /// if it lacks the space for a hole.
    pub may_overdraw: Allowed<'a>,
}

impl Terms<'static> {
    /// Always allows the change, and clears nothing.
    pub const NONE: Terms<'static> = Terms {
        kills_set_ids: false,
        is_privileged: &|| false,
        is_in_group: &|_| true,
        allowed: &|| true,
        is_contested: &|_| false,
        refuses_conflicts: false,
        may_overdraw: &|| false,
    };
}

impl Terms<'_> {
    fn clear_set_ids(&self, inode: &mut Inode) {
        if self.kills_set_ids
            && inode.mode & (nix::libc::S_ISUID | nix::libc::S_ISGID) != 0
            && !(self.is_privileged)()
        {
            inode.kill_set_ids(self.is_in_group);
        }
    }

    /// Call this before changing anything. `forbidding` has the flags of `chattr` that forbid the
    /// change.
    fn apply(&self, inode: &mut Inode, forbidding: u32) -> Result<()> {
        inode.refuse_if(forbidding)?;
        if !(self.allowed)() {
            return Err(FsError::Disk(sld::DiskError::Lost));
        }

        let mode = inode.mode;
        self.clear_set_ids(inode);
        // The look at the caller's rights may have failed, and that withdraws the permission.
        if inode.mode != mode && !(self.allowed)() {
            return Err(FsError::Refused);
        }
        Ok(())
    }
}

/// Position of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum At {
    /// At an offset.
    Offset(u64),
    /// At the end of the file when the write happens.
    End,
    /// At an offset, but only if the file ends there. Otherwise the write fails with `Busy`.
    ExpectedEnd(u64),
    /// At an offset, but without growing the file. Bytes beyond its end are dropped.
    Within(u64),
}

/// Effect of `allocate` on a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allocate {
    /// Allocates blocks for holes. They read as zeros, and later writes there need no free block.
    Reserve,
    /// Zeroes the range. All of it has blocks afterwards.
    Zero,
    /// Makes the range a hole.
    Punch,
}

/// Target of `seek`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seek {
    /// The next byte that was written.
    Data,
    /// The next byte in a hole or in reserved blocks, or the end of the file.
    Hole,
}

/// Contents for a range of a file.
#[derive(Clone, Copy)]
enum Fill<'a> {
    /// Bytes of the payload, from this position on.
    Payload(&'a Payload, u64),
    Zeros,
    /// Zeros, but only in holes.
    Reserve,
}

impl Fill<'_> {
    /// Whether blocks that read as zeros already satisfy it.
    fn is_zeros(self) -> bool {
        !matches!(self, Fill::Payload(..))
    }
}

/// Result of one attempt of an operation.
enum DataAttempt<T> {
    Done(T),
    /// Old data beyond the end of the file must be hidden first. It would become visible up to this
    /// byte.
    InTheWay(u64),
}

/// Result of a write that can be partial.
struct Written {
    offset: u64,
    count: u64,
    /// The error that stopped the write, if any.
    rest: Option<FsError>,
}

impl Written {
    /// Returns the offset and the number of bytes written. Returns the error instead if nothing was
    /// written, or if written data may be lost.
    fn some(self) -> Result<(u64, u64)> {
        match self.rest {
            Some(error @ (FsError::Disk(sld::DiskError::Lost) | FsError::Refused)) => Err(error),
            Some(error) if self.count == 0 => Err(error),
            _ => Ok((self.offset, self.count)),
        }
    }
}

fn check_file(inode: &Inode) -> Result<()> {
    match inode.kind() {
        FileKind::File if inode.flags & MENDED != 0 => Err(FsError::corrupt(
            inode.ino.block(),
            "its repair is unfinished",
        )),
        FileKind::File => Ok(()),
        FileKind::Directory => Err(FsError::IsDirectory),
        _ => Err(FsError::Invalid("not a regular file")),
    }
}

/// Number of blocks that hold this many bytes.
fn blocks_of(bytes: u64) -> u64 {
    bytes.div_ceil(BS)
}

impl FileSystem {
    /// Updates the times and the version of an inode whose data changes, and records the change.
    fn changed(&self, tx: &mut Transaction<'_>, inode: &mut Inode) {
        let now = self.now();
        inode.mtime = next_timestamp(now, inode.mtime);
        inode.ctime = next_timestamp(now, inode.ctime);
        inode.data_version += 1;
        tx.record(|| Change::modify(inode));
    }
}

#[cfg(test)]
mod tests;
