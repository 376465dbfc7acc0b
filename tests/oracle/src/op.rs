//! File operations and their results as values. The oracle, and everything that is compared with
//! it, use them.

use std::fmt;

/// The `errno` values of Linux.
pub mod errno {
    #![allow(missing_docs)]
    pub const EPERM: i32 = 1;
    pub const ENOENT: i32 = 2;
    pub const EIO: i32 = 5;
    pub const ENXIO: i32 = 6;
    pub const EBADF: i32 = 9;
    pub const EACCES: i32 = 13;
    pub const EEXIST: i32 = 17;
    pub const ENOTDIR: i32 = 20;
    pub const EISDIR: i32 = 21;
    pub const EINVAL: i32 = 22;
    pub const EFBIG: i32 = 27;
    pub const ENOSPC: i32 = 28;
    pub const ENAMETOOLONG: i32 = 36;
    pub const ENOTEMPTY: i32 = 39;
    pub const ELOOP: i32 = 40;
    pub const ENODATA: i32 = 61;
    pub const EOPNOTSUPP: i32 = 95;
    pub const ESTALE: i32 = 116;
}

/// The behaviour of `rename` if the target exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenameFlag {
    /// Replaces the target.
    Replace,
    /// `RENAME_NOREPLACE`.
    NoReplace,
    /// `RENAME_EXCHANGE`.
    Exchange,
    /// `RENAME_WHITEOUT`: replaces the target, and leaves a character device 0/0 under the old
    /// name.
    Whiteout,
    /// `RENAME_WHITEOUT | RENAME_NOREPLACE`.
    WhiteoutNoReplace,
}

/// The variants of `fallocate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallocate {
    /// Reserves space, and extends the file if necessary.
    Allocate,
    /// `FALLOC_FL_KEEP_SIZE`.
    KeepSize,
    /// `FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE`.
    PunchHole,
    /// `FALLOC_FL_ZERO_RANGE`.
    ZeroRange,
}

/// Kinds of special files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Special {
    CharDevice,
    BlockDevice,
    Socket,
}

/// How a file is opened. Always with `O_NOFOLLOW`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenHow {
    /// Whether the descriptor may read.
    pub read: bool,
    /// Whether the descriptor may write.
    pub write: bool,
    /// `O_APPEND`.
    pub append: bool,
    /// `O_CREAT`, with mode 0644.
    pub create: bool,
    /// `O_EXCL`.
    pub exclusive: bool,
    /// `O_TRUNC`.
    pub truncate: bool,
    /// `O_DIRECT`.
    pub direct: bool,
}

/// The user who runs an operation, by default root. Has no supplementary groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The effective user id, which also applies to files.
    pub uid: u32,
    /// The same for the group id.
    pub gid: u32,
}

impl User {
    /// Whether the user is root, for whom permissions do not apply.
    #[must_use]
    pub fn is_root(self) -> bool {
        self.uid == 0
    }
}

/// One file operation. Paths are relative to the root of the file system, without `.`, `..` or a
/// slash at the start or end. The empty path is the root. A symbolic link at the end of a path is
/// not followed, unless the operation says so.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Op {
    /// Runs another operation as a non-root user. Only mounts support this, because the kernel
    /// checks permissions.
    As {
        user: User,
        op: Box<Op>,
    },
    Mkdir {
        path: String,
        mode: u32,
    },
    /// `mknod` of a regular file or a FIFO.
    Mknod {
        path: String,
        fifo: bool,
        mode: u32,
    },
    /// `mknod` of a device (1, 7) or a socket.
    MknodSpecial {
        path: String,
        what: Special,
        mode: u32,
    },
    Symlink {
        target: String,
        path: String,
    },
    Link {
        from: String,
        to: String,
    },
    Unlink {
        path: String,
    },
    Rmdir {
        path: String,
    },
    Rename {
        from: String,
        to: String,
        flag: RenameFlag,
    },
    Open {
        slot: u8,
        path: String,
        how: OpenHow,
    },
    /// `O_TMPFILE`, for reading and writing: creates a file without a name in a directory.
    OpenNameless {
        slot: u8,
        dir: String,
        mode: u32,
    },
    /// Gives an open file a name.
    LinkOpen {
        slot: u8,
        to: String,
    },
    Close {
        slot: u8,
    },
    /// `pread`.
    Read {
        slot: u8,
        offset: u64,
        len: u32,
    },
    /// `pwrite` of bytes generated from `fill` (see [`pattern`]). If the file is open for
    /// appending, the write goes to its end.
    Write {
        slot: u8,
        offset: u64,
        len: u32,
        fill: u32,
    },
    Truncate {
        slot: u8,
        size: u64,
    },
    /// `truncate`, which follows a symbolic link at the end of the path.
    TruncatePath {
        path: String,
        size: u64,
    },
    Fallocate {
        slot: u8,
        what: Fallocate,
        offset: u64,
        len: u64,
    },
    /// `lseek` to data or to a hole.
    Seek {
        slot: u8,
        offset: u64,
        data: bool,
    },
    /// `fstat` of the source, and `copy_file_range` until everything is copied or the source ends.
    Copy {
        from: u8,
        from_offset: u64,
        to: u8,
        to_offset: u64,
        len: u32,
    },
    Fsync {
        slot: u8,
    },
    Fstat {
        slot: u8,
    },
    /// `lstat`.
    Stat {
        path: String,
    },
    Readlink {
        path: String,
    },
    Readdir {
        path: String,
    },
    /// `open`, `fsync` and `close` of a directory.
    FsyncDir {
        path: String,
    },
    /// Follows a symbolic link at the end of the path.
    Chmod {
        path: String,
        mode: u32,
    },
    Chown {
        path: String,
        uid: u32,
        gid: u32,
    },
    /// Sets the modification time, in whole seconds.
    Utimes {
        path: String,
        mtime: u32,
    },
    SetXattr {
        path: String,
        name: String,
        fill: u32,
        len: u32,
        how: XattrHow,
    },
    GetXattr {
        path: String,
        name: String,
    },
    ListXattr {
        path: String,
    },
    RemoveXattr {
        path: String,
        name: String,
    },
    SetAcl {
        path: String,
        acl: Acl,
        default: bool,
    },
    /// The value of the extended attribute that stores an access list.
    GetAcl {
        path: String,
        default: bool,
    },
}

impl Op {
    /// The operation itself, without its user.
    #[must_use]
    pub fn inner(&self) -> &Op {
        if let Op::As { op, .. } = self {
            op.inner()
        } else {
            self
        }
    }

    /// Whether the operation walks a path. Otherwise it only uses a descriptor.
    #[must_use]
    pub fn has_path(&self) -> bool {
        !matches!(
            self.inner(),
            Op::Close { .. }
                | Op::Read { .. }
                | Op::Write { .. }
                | Op::Truncate { .. }
                | Op::Fallocate { .. }
                | Op::Seek { .. }
                | Op::Copy { .. }
                | Op::Fsync { .. }
                | Op::Fstat { .. }
        )
    }
}

/// A POSIX access control list with at most one named user, by default user 1000.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Acl {
    /// The owner's permissions.
    pub owner: u16,
    /// The named user's permissions, and the mask.
    pub named: Option<(u16, u16)>,
    /// The owning group's permissions.
    pub group: u16,
    /// All other users' permissions.
    pub other: u16,
}

impl Acl {
    /// The name of the extended attribute that stores the list.
    #[must_use]
    pub fn attribute(default: bool) -> &'static str {
        if default {
            "system.posix_acl_default"
        } else {
            "system.posix_acl_access"
        }
    }

    /// The list in the kernel's format.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_for(1000)
    }

    /// Returns a copy with a different named user.
    #[must_use]
    pub fn encode_for(&self, named: u32) -> Vec<u8> {
        let mut entries = vec![(1, self.owner, u32::MAX)];
        entries.extend(self.named.map(|(perm, _)| (2, perm, named)));
        entries.push((4, self.group, u32::MAX));
        entries.extend(self.named.map(|(_, mask)| (16, mask, u32::MAX)));
        entries.push((32, self.other, u32::MAX));
        let mut bytes = 2u32.to_le_bytes().to_vec();
        for (tag, perm, id) in entries {
            bytes.extend(u16::to_le_bytes(tag));
            bytes.extend(perm.to_le_bytes());
            bytes.extend(u32::to_le_bytes(id));
        }
        bytes
    }
}

/// Whether `setxattr` creates or replaces an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XattrHow {
    /// Creates or replaces.
    Any,
    /// `XATTR_CREATE`.
    Create,
    /// `XATTR_REPLACE`.
    Replace,
}

/// One operation on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeOp {
    /// The index of the node, starting at 0.
    pub node: usize,
    /// The operation that the node runs.
    pub op: Op,
}

/// The kind of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs)]
pub enum FileKind {
    File,
    Dir,
    Symlink,
    Fifo,
    Other,
}

/// A time stamp in seconds and nanoseconds.
pub type Stamp = (i64, u32);

/// The results of `stat` that are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stat {
    /// The inode number. Numbers are compared as a one-to-one relation, not by value.
    pub ino: u64,
    /// The kind of the file.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// Number of links. Not compared for directories.
    pub nlink: u32,
    /// The owner's user id.
    pub uid: u32,
    /// The id of the owning group.
    pub gid: u32,
    /// Size. Only compared for regular files and symbolic links.
    pub size: u64,
    /// Modification time. The oracle returns a counter of changes.
    pub mtime: Stamp,
    /// Change time. The oracle returns a counter of changes.
    pub ctime: Stamp,
    /// Access time. The oracle does not track it.
    pub atime: Stamp,
    /// Only from the oracle: the value to which `Utimes` set mtime.
    pub mtime_set: Option<i64>,
    /// Only from the oracle: how many times `Utimes` has set mtime.
    pub mtime_sets: u32,
}

/// The result of a successful operation.
#[derive(Clone, PartialEq, Eq)]
pub enum Reply {
    /// The operation returns nothing.
    Done,
    /// Bytes that were read, or the value of an attribute.
    Bytes(Vec<u8>),
    /// Number of bytes that were written.
    Written(u64),
    /// The attributes that `stat` returned.
    Stat(Stat),
    /// The entries of a directory, sorted, without `.` and `..`.
    Names(Vec<(String, FileKind)>),
    /// The target of a symbolic link.
    Target(String),
    /// Names of extended attributes, sorted.
    Attributes(Vec<String>),
    /// The offset after a seek.
    At(u64),
    /// Only from the oracle: the offsets that a seek can return, as ranges with their first and
    /// last offset. The file system decides where blocks begin and end. The second field says
    /// whether there may be no such offset (`ENXIO`).
    Places(Vec<(u64, u64)>, bool),
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Done => write!(f, "done"),
            Reply::Bytes(b) if b.len() > 32 => {
                write!(
                    f,
                    "{} bytes, fingerprint {:016x}, first {:02x?}",
                    b.len(),
                    hash(b),
                    &b[..16]
                )
            }
            Reply::Bytes(b) => write!(f, "bytes {b:02x?}"),
            Reply::Written(n) => write!(f, "wrote {n}"),
            Reply::Stat(s) => write!(f, "{s:?}"),
            Reply::Names(n) => write!(f, "{n:?}"),
            Reply::Target(t) => write!(f, "-> {t}"),
            Reply::Attributes(a) => write!(f, "{a:?}"),
            Reply::At(n) => write!(f, "at {n}"),
            Reply::Places(ranges, nowhere) => write!(
                f,
                "one of {ranges:?}{}",
                if *nowhere { ", or nowhere" } else { "" }
            ),
        }
    }
}

/// The result of an operation: a reply or an `errno`.
pub type Outcome = Result<Reply, i32>;

/// The bytes for a `fill` number, starting at an offset. Aligned words of 8 bytes are never zero,
/// and differ with high probability between offsets and between numbers.
#[must_use]
pub fn pattern(fill: u32, start: u64, len: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(len + 8);
    let mut word = start / 8;
    let skip = (start % 8) as usize;
    while out.len() < len + skip {
        let mut z = (u64::from(fill) << 32 | 0x9e37).wrapping_mul(0x9e37_79b9_7f4a_7c15)
            ^ word.wrapping_mul(0xff51_afd7_ed55_8ccd);
        z = (z ^ (z >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z ^= z >> 32;
        out.extend_from_slice(&(z | 0x0101_0101_0101_0101).to_le_bytes());
        word += 1;
    }

    out.drain(..skip);
    out.truncate(len);
    out
}

/// A fingerprint (FNV-1a).
#[must_use]
pub fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |h, b| {
        (h ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// The number of zero bytes. [`pattern`] has none. The harness is not optimised, so its loops over
/// bytes are here.
#[must_use]
pub fn zeros(bytes: &[u8]) -> usize {
    bytes.iter().filter(|byte| **byte == 0).count()
}

/// Whether `part` occurs in the bytes. It must not be empty.
#[must_use]
pub fn contains(bytes: &[u8], part: &[u8]) -> bool {
    let mut windows = bytes.windows(part.len());
    windows.any(|window| window[0] == part[0] && window == part)
}
