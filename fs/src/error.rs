//! `FsError`: the ways in which a file operation can fail, classified as POSIX does. `errno`
//! numbers appear only here and in the crate `fuse`.

use cluster::BlockNo;
use nix::libc;
use sld::DiskError;

/// The result of a file operation.
pub type Result<T> = std::result::Result<T, FsError>;

/// Why a file operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FsError {
    /// ENOENT: there is no such name or inode.
    #[error("no such file or directory")]
    NotFound,
    /// EEXIST: the name is taken.
    #[error("the name already exists")]
    Exists,
    /// ENOTDIR: the operation needs a directory.
    #[error("not a directory")]
    NotDirectory,
    /// EISDIR: the operation does not apply to a directory.
    #[error("is a directory")]
    IsDirectory,
    /// ENOTEMPTY: the directory still has entries.
    #[error("the directory is not empty")]
    NotEmpty,
    /// EPERM: this caller may not do it, or no caller may.
    #[error("operation not permitted")]
    NotPermitted,
    /// EACCES: the caller lacks permission.
    #[error("permission denied")]
    AccessDenied,
    /// EINVAL, with the reason.
    #[error("{0}")]
    Invalid(&'static str),
    /// ENAMETOOLONG: a name or link target exceeds its limit.
    #[error("the name or target is too long")]
    NameTooLong,
    /// ENOSPC: the operation found no space.
    #[error("no space left on the file system")]
    NoSpace,
    /// EDQUOT: the operation would take an account over its limit.
    #[error("the quota is exceeded")]
    OverQuota,
    /// This node must get shares of the quotas first, without tokens. `FileSystem::again` does
    /// that.
    #[error("the quotas are busy; try again")]
    NeedsShare(Box<crate::charges::Demand>),
    /// EXDEV: the operation would move a directory or a hard link to another project.
    #[error("the names are under different quotas")]
    CrossesBorder,
    /// EMLINK: the inode has reached its link limit.
    #[error("too many links")]
    TooManyLinks,
    /// EFBIG: the file would exceed the maximum size.
    #[error("the file would be too large")]
    TooLarge,
    /// ENODATA: no such extended attribute.
    #[error("no such attribute")]
    NoData,
    /// ERANGE: the caller's buffer is too small.
    #[error("the result does not fit into the buffer")]
    Range,
    /// E2BIG: an attribute is larger than the format holds.
    #[error("the attribute is too large")]
    TooBig,
    /// EOPNOTSUPP: Pulsar does not support the request.
    #[error("not supported")]
    NotSupported,
    /// EBUSY: the object is in use.
    #[error("busy")]
    Busy,
    /// ETXTBSY: a program runs the file that is to be written, or writes the file that is to run.
    #[error("the file is a running program, or is being written")]
    TextBusy,
    /// EAGAIN: the operation lost too many races with others. The caller can retry it.
    #[error("try again")]
    Again,
    /// ENXIO: `seek` found no data or hole at or after the offset.
    #[error("no such address")]
    NoAddress,
    /// EINTR: the operation was interrupted.
    #[error("interrupted")]
    Interrupted,
    /// ESTALE: the inode is gone.
    #[error("the inode no longer exists")]
    Stale,
    /// EROFS: only the receiver changes a replica.
    #[error("the file system is a replica")]
    ReadOnly,
    /// EIO: the caller may change nothing, because a loss has undone one of its calls, or because
    /// it was killed. Or its node has lost the tenancy of the directory.
    #[error("the program may no longer change the file system")]
    Refused,
    /// EIO: a store into a mapping has changed a byte that another node has changed too.
    #[error("two nodes have changed the same bytes")]
    Conflict,
    /// EIO: a structure on disk is damaged.
    #[error("damaged structure in block {block}: {what}; run fsck")]
    Corrupt {
        /// Block that holds the structure.
        block: BlockNo,
        /// The problem with the structure.
        what: &'static str,
    },
    /// EIO: a newer version of Pulsar wrote this, and this version cannot read it.
    #[error(
        "a newer version of Pulsar wrote this data ({0}, which this version does not support); \
         update Pulsar on this node"
    )]
    TooNew(String),
    /// EIO: the disk failed. For example, all copies of a block are damaged, a pointer leads
    /// nowhere, or this node was cut off.
    #[error("{0}")]
    Disk(DiskError),
}

impl FsError {
    /// Creates the error for a damaged structure.
    pub fn corrupt(block: BlockNo, what: &'static str) -> Self {
        FsError::Corrupt { block, what }
    }

    /// Creates the error for a name in a snapshot whose inode is gone.
    pub(crate) fn lost(inode: BlockNo) -> Self {
        FsError::corrupt(inode, "a name in the snapshot has lost its inode")
    }

    /// Whether the data on the disks is damaged on all copies, or unreadable for this version. A
    /// retry does not help, but operations on other objects can continue.
    pub fn is_damage(&self) -> bool {
        use DiskError::{Corrupt, NoSuchBlock};
        matches!(
            self,
            FsError::Corrupt { .. }
                | FsError::TooNew(_)
                | FsError::Disk(Corrupt(_) | NoSuchBlock(_))
        )
    }

    /// The `errno` for the kernel.
    pub fn errno(&self) -> i32 {
        match self {
            FsError::NotFound => libc::ENOENT,
            FsError::Exists => libc::EEXIST,
            FsError::NotDirectory => libc::ENOTDIR,
            FsError::IsDirectory => libc::EISDIR,
            FsError::NotEmpty => libc::ENOTEMPTY,
            FsError::NotPermitted => libc::EPERM,
            FsError::AccessDenied => libc::EACCES,
            FsError::Invalid(_) => libc::EINVAL,
            FsError::NameTooLong => libc::ENAMETOOLONG,
            FsError::NoSpace => libc::ENOSPC,
            FsError::TooManyLinks => libc::EMLINK,
            FsError::TooLarge => libc::EFBIG,
            FsError::NoData => libc::ENODATA,
            FsError::Range => libc::ERANGE,
            FsError::TooBig => libc::E2BIG,
            FsError::NotSupported => libc::EOPNOTSUPP,
            FsError::Busy => libc::EBUSY,
            FsError::TextBusy => libc::ETXTBSY,
            FsError::OverQuota => libc::EDQUOT,
            FsError::CrossesBorder => libc::EXDEV,
            FsError::Again | FsError::NeedsShare(_) => libc::EAGAIN,
            FsError::NoAddress => libc::ENXIO,
            FsError::Interrupted => libc::EINTR,
            FsError::Stale => libc::ESTALE,
            FsError::ReadOnly => libc::EROFS,
            FsError::Refused
            | FsError::Conflict
            | FsError::Corrupt { .. }
            | FsError::TooNew(_)
            | FsError::Disk(_) => libc::EIO,
        }
    }
}

/// Turns `Stale` into `None`, for a caller that expects that an inode may be gone.
pub(crate) fn present<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(FsError::Stale) => Ok(None),
        result => result.map(Some),
    }
}

impl From<DiskError> for FsError {
    fn from(error: DiskError) -> Self {
        match error {
            DiskError::NoSpace => FsError::NoSpace,
            other => FsError::Disk(other),
        }
    }
}
