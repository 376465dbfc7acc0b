//! The reports of a mount about its losses, and about the programs that these block.

use crate::caller::Thread;
use crate::mount_state::WritebackFailure;
use fs::Ino;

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

/// One event in which the programs of this node have lost something, or the end of such a loss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lost {
    /// These files and directories have lost changes.
    Data(Vec<Ino>),
    /// Another node may have held these locks meanwhile.
    Locks(Vec<LostLock>),
    /// The write-back of a file's mapped pages has failed. Its programs can still use all other
    /// files.
    Writeback {
        /// The file.
        ino: Ino,
        /// Its generation, if the mount knows it.
        generation: Option<u64>,
        /// Why the file could not take the pages.
        failure: WritebackFailure,
    },
    /// A program has emptied a file whose write-back had failed.
    Emptied(Ino),
}
