//! The reports of a mount about its losses, and about the programs that these block.

use crate::caller::Thread;
use fs::{FsError, Ino};

/// Why a mount refuses calls of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BlockReason {
    /// A loss has undone a change that had returned. The mount unblocks such a program by itself.
    UndoneChange,
    /// The program could have seen data that a file has lost. It cannot use the file until it
    /// starts afresh.
    SpoiledFile,
    /// The program has lost a lock. It can change nothing until it closes the lock's file.
    LostLock,
}

/// A process whose calls a mount refuses. It appears once for each reason.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockedProgram {
    /// The id of its session.
    pub session: u32,
    /// Its process id.
    pub pid: u32,
    /// Its name, as the program itself has chosen it.
    pub name: String,
    /// The path of its control group, such as `/system.slice/nginx.service`. `None` for the root
    /// and for the daemon's own group.
    pub control_group: Option<String>,
    /// Why the mount refuses its calls.
    pub reason: BlockReason,
    /// A file or directory that has lost changes, or the file of the lock. `None` if the mount does
    /// not know it.
    pub ino: Option<Ino>,
    /// Whether the mount has refused a call for this reason, of this process or of one that belongs
    /// to the same program.
    pub was_refused: bool,
}

/// A lock that a process has lost.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LostLock {
    /// The locked file.
    pub ino: Ino,
    /// The process that took the lock.
    pub pid: u32,
    /// Its name. `None` if it has ended, as `flock 9` in a script does at once.
    pub name: Option<String>,
}

impl LostLock {
    pub(crate) fn new(ino: Ino, pid: u32) -> LostLock {
        LostLock {
            ino,
            pid,
            name: Thread(pid).program(),
        }
    }
}

/// Why a file could not take what programs have stored through a mapping. The mount state has these
/// numbers, so none may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StoreFailure {
    /// Any other error, such as a damaged block. The daemon's log names it.
    Other = 0,
    /// The file system was full.
    NoSpace = 1,
    /// A quota was used up.
    OverQuota = 2,
}

impl StoreFailure {
    pub(crate) fn from_number(number: u64) -> StoreFailure {
        [StoreFailure::NoSpace, StoreFailure::OverQuota]
            .into_iter()
            .find(|failure| *failure as u64 == number)
            .unwrap_or(StoreFailure::Other)
    }

    /// The error for the file's further pages.
    pub(crate) fn error(self) -> FsError {
        match self {
            StoreFailure::Other => FsError::Refused,
            StoreFailure::NoSpace => FsError::NoSpace,
            StoreFailure::OverQuota => FsError::OverQuota,
        }
    }
}

/// One event in which the programs of this node have lost something, or the end of such a loss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lost {
    /// These files and directories have lost changes.
    Data(Vec<Ino>),
    /// Another node may have held these locks meanwhile.
    Locks(Vec<LostLock>),
    /// A file lacks stores into its mappings. Its programs can still use all other files.
    Stores {
        /// The file.
        ino: Ino,
        /// Its generation, if the mount knows it.
        generation: Option<u64>,
        /// Why the file could not take the stores.
        failure: StoreFailure,
    },
    /// A program has emptied a file that lacked stores.
    Emptied(Ino),
}
