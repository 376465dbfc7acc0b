//! Translates between the types of the file system and those of `fuser`.

use super::hidden_root::HiddenRoot;
use crate::kernel::invalidate::Roots;
use crate::mount_state::Numbers;
use cluster::BLOCK_SIZE;
use fs::ops::data::{Allocate, Seek};
use fs::{Attributes, FileKind, FsError, Ino, NewNode, SetTime, Time};
use fuser::{Errno, FallocateFlags, FileAttr, FileType, INodeNo, Mode, TimeOrNow, Whence};
use nix::libc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Translates between inodes, the *nodes* by which the mount's tables know them, and the *numbers*
/// that the kernel and programs have. A live inode is its own node, except for the root. Its
/// `st_ino` is 1, and so is its node unless the mount has a hidden root.
///
/// The router turns the numbers of a request into nodes. A `FileAttr` always has a number.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    root: Ino,
    hidden: Option<HiddenRoot>,
    numbers: Numbers,
    /// Whether node 1 is the list of a file server's shares.
    has_border: bool,
}

impl Identity {
    pub(crate) fn new(root: Ino, hidden: Option<HiddenRoot>, numbers: Numbers) -> Self {
        Identity {
            root,
            hidden,
            numbers,
            has_border: false,
        }
    }

    /// For the mount of a file server. Its node 1 lists the shares, so the file system's root is a
    /// directory like any other.
    pub(crate) fn behind_border(root: Ino, numbers: Numbers) -> Self {
        Identity {
            has_border: true,
            ..Identity::new(root, Some(HiddenRoot::attached_already()), numbers)
        }
    }

    /// The kernel's number of a node.
    pub(crate) fn number(&self, node: INodeNo) -> INodeNo {
        INodeNo(self.numbers.of(node.0))
    }

    /// The inverse of [`Identity::number`].
    pub(crate) fn node_with(&self, number: INodeNo) -> INodeNo {
        INodeNo(self.numbers.node(number.0))
    }

    /// The node of the file system's root. The kernel has it with generation 0, and keeps it as
    /// long as the mount.
    pub(crate) fn root_node(&self) -> INodeNo {
        if self.hidden.is_some() {
            INodeNo(self.root.0)
        } else {
            INodeNo::ROOT
        }
    }

    pub(crate) fn roots(&self) -> Roots {
        let of_file_system = self.root_node();
        Roots {
            of_mount: if self.has_border {
                INodeNo::ROOT
            } else {
                of_file_system
            },
            of_file_system,
        }
    }

    pub(crate) fn is_root(&self, node: INodeNo) -> bool {
        node == self.root_node()
    }

    /// The hidden root, if this is its node.
    pub(crate) fn hidden(&self, node: INodeNo) -> Option<&HiddenRoot> {
        self.hidden.as_ref().filter(|_| node == INodeNo::ROOT)
    }

    /// The node of a live inode.
    pub(crate) fn node(&self, ino: Ino) -> u64 {
        if ino == self.root {
            self.root_node().0
        } else {
            ino.0
        }
    }

    /// The inverse of [`Identity::node`].
    pub(crate) fn ino(&self, node: INodeNo) -> Ino {
        if self.is_root(node) {
            self.root
        } else {
            Ino(node.0)
        }
    }

    /// The number that programs see, in `st_ino` and in listings.
    pub(crate) fn shown(&self, ino: Ino) -> INodeNo {
        if ino == self.root && !self.has_border {
            INodeNo::ROOT
        } else {
            self.number(INodeNo(ino.0))
        }
    }

    /// The attributes for a reply to LOOKUP, and their lifetime. `fuser` sends one number as both
    /// the kernel's and `st_ino`. Where these differ, the kernel must ask again before it shows the
    /// attributes.
    pub(crate) fn entry(
        &self,
        shown: FileAttr,
        ino: Ino,
        lifetime: Duration,
    ) -> (FileAttr, Duration) {
        let ino = self.number(INodeNo(self.node(ino)));
        (
            FileAttr { ino, ..shown },
            if ino == shown.ino {
                lifetime
            } else {
                Duration::ZERO
            },
        )
    }

    pub(crate) fn attributes(&self, a: &Attributes) -> FileAttr {
        FileAttr {
            ino: self.shown(a.ino),
            size: a.size,
            blocks: a.blocks512,
            atime: system_time(a.atime),
            mtime: system_time(a.mtime),
            ctime: system_time(a.ctime),
            crtime: system_time(a.btime),
            kind: kind(a.kind),
            perm: (a.mode & 0o7777) as u16,
            nlink: a.nlink,
            uid: a.uid,
            gid: a.gid,
            rdev: a.rdev,
            blksize: 4096,
            flags: 0,
        }
    }

    /// Attributes that no inode can have. The kernel marks an inode as bad when it gets them.
    pub(crate) fn impossible(&self, node: INodeNo) -> FileAttr {
        FileAttr {
            size: u64::MAX,
            ..self.unknown(Ino(node.0), FileKind::File)
        }
    }

    /// Attributes of an inode that cannot be read: only its number and type.
    pub(crate) fn unknown(&self, ino: Ino, of: FileKind) -> FileAttr {
        FileAttr {
            ino: self.shown(ino),
            size: 0,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: kind(of),
            perm: 0,
            nlink: 0,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }
}

/// The goal of an LSEEK.
pub(crate) fn seek(whence: Whence) -> Seek {
    match whence {
        Whence::Data => Seek::Data,
        Whence::Hole => Seek::Hole,
    }
}

/// The permission bits of a mode or a umask.
pub(crate) fn permissions(mode: Mode) -> u32 {
    mode.bits().into()
}

/// The error number for the kernel. Damage and errors of the disk are logged.
pub(crate) fn errno(error: &FsError) -> Errno {
    if matches!(error, FsError::Corrupt { .. } | FsError::Disk(_)) {
        tracing::warn!(%error, "a file operation failed");
    }
    Errno::from_i32(error.errno())
}

/// A time that differs from this one, and from what recent calls returned for it.
pub(crate) fn another_time(time: Time) -> Time {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let more = COUNT.fetch_add(1, Ordering::Relaxed) % 1_000_000 + 1;
    Time {
        nanos: (time.nanos + more) % 1_000_000_000,
        ..time
    }
}

fn system_time(time: Time) -> SystemTime {
    let whole = Duration::from_secs(time.seconds.unsigned_abs());
    let fraction = Duration::from_nanos(time.nanos.into());
    let converted = if time.seconds < 0 {
        UNIX_EPOCH.checked_sub(whole.saturating_sub(fraction))
    } else {
        UNIX_EPOCH.checked_add(whole + fraction)
    };
    converted.unwrap_or(UNIX_EPOCH)
}

pub(crate) fn set_time(time: TimeOrNow) -> SetTime {
    match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(time) => SetTime::To(match time.duration_since(UNIX_EPOCH) {
            Ok(since) => Time {
                seconds: since.as_secs() as i64,
                nanos: since.subsec_nanos(),
            },
            // The nanoseconds of a time always count forward from its second.
            Err(before) => match (
                before.duration().as_secs() as i64,
                before.duration().subsec_nanos(),
            ) {
                (seconds, 0) => Time {
                    seconds: -seconds,
                    nanos: 0,
                },
                (seconds, nanos) => Time {
                    seconds: -seconds - 1,
                    nanos: 1_000_000_000 - nanos,
                },
            },
        }),
    }
}

pub(crate) fn kind(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
        FileKind::Socket => FileType::Socket,
    }
}

/// The new inode that MKNOD asks for; `None` for directories and symbolic links.
pub(crate) fn new_node(kind: FileType, rdev: u32) -> Option<NewNode<'static>> {
    let special = |kind| Some(NewNode::Special { kind, rdev });
    match kind {
        FileType::RegularFile => Some(NewNode::File),
        FileType::NamedPipe => special(FileKind::Fifo),
        FileType::CharDevice => special(FileKind::CharDevice),
        FileType::BlockDevice => special(FileKind::BlockDevice),
        FileType::Socket => special(FileKind::Socket),
        FileType::Directory | FileType::Symlink => None,
    }
}

/// `renameat2` flags; `None` for unsupported ones.
pub(crate) fn rename_flags(flags: fuser::RenameFlags) -> Option<fs::RenameFlags> {
    match flags {
        fuser::RenameFlags::RENAME_NOREPLACE => Some(fs::RenameFlags::NoReplace),
        fuser::RenameFlags::RENAME_EXCHANGE => Some(fs::RenameFlags::Exchange),
        fuser::RenameFlags::RENAME_WHITEOUT => Some(fs::RenameFlags::Whiteout),
        flags
            if flags
                == fuser::RenameFlags::RENAME_WHITEOUT | fuser::RenameFlags::RENAME_NOREPLACE =>
        {
            Some(fs::RenameFlags::WhiteoutNoReplace)
        }
        flags => flags.is_empty().then_some(fs::RenameFlags::Replace),
    }
}

pub(crate) fn open_flags(flags: fuser::OpenFlags) -> fs::OpenFlags {
    let mode = flags.acc_mode();
    fs::OpenFlags {
        read: mode != fuser::OpenAccMode::O_WRONLY,
        write: mode != fuser::OpenAccMode::O_RDONLY,
        append: flags.0 & libc::O_APPEND != 0,
    }
}

pub(crate) fn is_file(attributes: &Attributes) -> bool {
    attributes.kind == FileKind::File
}

/// How many bytes the daemon copies if programs may be storing into the target's pages. After the
/// reply the kernel drops the pages that it considers copied, including any stores next to the
/// copied bytes. So it copies only whole blocks that fill whole pages.
pub(crate) fn whole_blocks(offset: u64, length: u64) -> u64 {
    whole_pages(offset, length, linux::page_bytes())
}

fn whole_pages(offset: u64, length: u64, page: u64) -> u64 {
    let block = page.max(BLOCK_SIZE as u64);
    if offset.is_multiple_of(block) {
        length / block * block
    } else {
        0
    }
}

/// The operation behind a mode of `fallocate`, and whether the file keeps its size; `None` for
/// unsupported modes.
pub(crate) fn allocation(mode: FallocateFlags) -> Option<(Allocate, bool)> {
    let keep = mode.contains(FallocateFlags::FALLOC_FL_KEEP_SIZE);
    match mode - FallocateFlags::FALLOC_FL_KEEP_SIZE {
        rest if rest.is_empty() => Some((Allocate::Reserve, keep)),
        FallocateFlags::FALLOC_FL_PUNCH_HOLE if keep => Some((Allocate::Punch, true)),
        FallocateFlags::FALLOC_FL_ZERO_RANGE => Some((Allocate::Zero, keep)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_fill_whole_pages_of_any_size() {
        let copied = |page| {
            [(4096, 70_000), (65_536, 70_000), (65_536, 9000)]
                .map(|(at, length)| whole_pages(at, length, page))
        };
        assert_eq!(copied(4096), [69_632, 69_632, 8192]);
        assert_eq!(copied(65_536), [0, 65_536, 0]);
    }

    #[test]
    fn times_before_1970_are_exact() {
        for (seconds, nanos) in [
            (-6, 300_000_000),
            (-1, 750_000_000),
            (-5, 0),
            (0, 0),
            (7, 1),
        ] {
            let time = Time { seconds, nanos };
            assert_eq!(
                set_time(TimeOrNow::SpecificTime(system_time(time))),
                SetTime::To(time)
            );
        }
    }
}
