//! Corrects renames that the kernel would wrongly report as done.
//!
//! For `rename(a, b)` the kernel looks up `a`, then `b`. If both lead to the same inode, they are
//! two names of one file, and the kernel returns success without asking us. But another node may
//! have moved `a` to `b` in between, or while the kernel had `a` cached. Then `a` is gone, and
//! success is wrong. (If both exchange the names, only one exchange has happened.)
//!
//! So look-ups by threads in such a call get special care. If a look-up finds an inode that the
//! kernel has just got under another name, the reply is `ESTALE`. The kernel then restarts the
//! call, and looks up every name without its cache.
//!
//! In this retry the kernel looks up the first name just before the second. If both lead to one
//! inode again, other nodes are moving it back and forth. Then the second name is looked up again
//! until the moves stop, for a limited time. Nothing else gets `ESTALE`, because the kernel
//! restarts a call only once.
//!
//! On the first try the kernel looks a name up twice in a row, if it had something else cached
//! there. The retry looks different: it asks for the directory's attributes first, because they
//! have no lifetime meanwhile.
//!
//! Invariants:
//! - When this node renames an inode, the new name is recorded here as in the kernel. So renaming a
//!   file again and again causes no `ESTALE`.
//! - The list of threads is bounded, in number and in time.
//!
//! Excludes:
//! - Inodes with several names: `a` and `b` may be two of them.
//! - Directories that have moved to another parent. The kernel does not mistake those for two names
//!   of one inode, and a path may lead through several (`moved_directories`).
//! - Threads that cannot be seen from here (`syscall`). They get normal replies.
//! - The names in the call itself. They are in the process's memory, and a process could make the
//!   reader wait.

use crate::caller::Thread;
use crate::kernel::hashed_name::HashedName;
use crate::requests::context::Context;
use crate::requests::upcalls::MountUpcalls;
use fs::{Attributes, FileKind, FsError, Ino};
use fuser::INodeNo;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Limits on how many threads with a restarted rename the daemon tracks, and for how long.
const MARKS_MAX: usize = 64;
const MARK_LASTS: Duration = Duration::from_secs(5);
/// Maximum number of consecutive look-ups of a name by the kernel in one attempt.
const IN_A_ROW_MAX: u32 = 2;
/// Maximum number of retries while a second name still leads to the same inode, and the pause
/// between them.
const AGAIN_MAX: u32 = 50;
const AGAIN: Duration = Duration::from_millis(1);

/// A thread that must restart its rename.
#[derive(Clone, Copy, Debug)]
struct Mark {
    thread: u32,
    at: Instant,
    directory: INodeNo,
    /// The name whose look-up has got `ESTALE`.
    refused: HashedName,
    stage: Stage,
    /// The last two names that the retry has looked up, with their inodes. The kernel may ask for
    /// each twice, and get two inodes.
    previous: [Option<(HashedName, u64)>; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The first try, in which the thread has got `ESTALE` this often.
    First(u32),
    Retry,
    /// The retry has looked the refused name up. The next walk belongs to another call.
    Last,
}

/// How to answer a look-up of a marked thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reply {
    /// With `ESTALE`, so that the kernel restarts the call.
    Restart,
    /// With the inode.
    Inode,
    /// With the name's new target, once the name leads elsewhere.
    Other,
}

/// Threads that must restart their renames.
#[derive(Debug, Default)]
pub(crate) struct Renames {
    marks: Mutex<VecDeque<Mark>>,
    count: AtomicUsize,
}

impl Renames {
    /// Works on the marks, unless there are none.
    fn with<T: Default>(&self, work: impl FnOnce(&mut VecDeque<Mark>) -> T) -> T {
        if self.count.load(Ordering::SeqCst) == 0 {
            return T::default();
        }
        let mut marks = self.marks.lock();
        marks.retain(|mark| mark.at.elapsed() < MARK_LASTS);
        let result = work(&mut marks);
        self.count.store(marks.len(), Ordering::SeqCst);
        result
    }

    /// A thread in a rename is about to get `ESTALE` for a name.
    fn restart(&self, thread: u32, directory: INodeNo, refused: HashedName) {
        let mut marks = self.marks.lock();
        marks.retain(|mark| mark.thread != thread);
        if marks.len() == MARKS_MAX {
            marks.pop_front();
        }

        marks.push_back(Mark {
            thread,
            at: Instant::now(),
            directory,
            refused,
            stage: Stage::First(1),
            previous: [None; 2],
        });
        self.count.store(marks.len(), Ordering::SeqCst);
    }

    /// Whether the kernel must ask for a directory's attributes on each walk.
    pub(crate) fn watch(&self, directory: u64) -> bool {
        self.with(|marks| marks.iter().any(|mark| mark.directory.0 == directory))
    }

    /// A thread has asked for a directory's attributes.
    pub(crate) fn walked(&self, thread: u32) {
        self.with(|marks| {
            marks.retain(|mark| mark.thread != thread || mark.stage != Stage::Last);
            for mark in marks.iter_mut().filter(|mark| mark.thread == thread) {
                mark.stage = Stage::Retry;
                mark.previous = [None; 2];
            }
        });
    }

    /// A thread's call looks up no more names.
    pub(crate) fn end(&self, thread: u32) {
        self.with(|marks| marks.retain(|mark| mark.thread != thread));
    }

    /// A thread has found an inode. `None` if the thread has no mark.
    fn looked_up(&self, thread: u32, found: HashedName, node: u64) -> Option<Reply> {
        self.with(|marks| {
            let mark = marks.iter_mut().find(|mark| mark.thread == thread)?;
            mark.stage = match (mark.stage, mark.refused == found) {
                (Stage::First(times), true) if times < IN_A_ROW_MAX => {
                    mark.stage = Stage::First(times + 1);
                    return Some(Reply::Restart);
                }
                (Stage::Last, _) | (_, true) => Stage::Last,
                (_, false) => Stage::Retry,
            };

            let [before, last] = mark.previous;
            let other = if last.is_some_and(|(name, _)| name == found) {
                before
            } else {
                last
            };
            mark.previous = [other, Some((found, node))];

            let is_second_name = other.is_some_and(|(_, of)| of == node);
            Some(if is_second_name {
                Reply::Other
            } else {
                Reply::Inode
            })
        })
    }
}

impl Context {
    /// Returns how to answer a thread that has looked up a name.
    pub(crate) async fn beside_renames(
        &self,
        thread: u32,
        directory: INodeNo,
        name: &[u8],
        result: Result<Attributes, FsError>,
    ) -> Result<Attributes, FsError> {
        let attributes = result.inspect_err(|_| self.renames.end(thread))?;
        let found = HashedName::new(directory.0, name);
        let node = self.identity.node(attributes.ino);
        let is_directory = attributes.kind == FileKind::Directory;
        let is_confusing = |cached: HashedName| {
            let has_one_name = if is_directory {
                cached.is_beside(&found)
            } else {
                attributes.nlink <= 1
            };
            cached != found
                && has_one_name
                && self.cache.generation(node) == Some(attributes.generation)
        };

        // Another thread may have found the new name, while this one still has the old one from the
        // cache.
        let cached = self
            .cache
            .names()
            .other(node, (directory.0, name))
            .map(|(within, other)| HashedName::new(within, &other));
        let is_confused = self
            .cache
            .name_of(node)
            .into_iter()
            .chain(cached)
            .any(is_confusing);

        // The kernel has a directory at one name only. If that is this one, `ESTALE` would drop it
        // with all mounts below it.
        let may_be_mistaken = async || !is_directory || !Thread(thread).confirms_name().await;
        match self.renames.looked_up(thread, found, node) {
            None if is_confused && Thread(thread).renames().await && may_be_mistaken().await => {
                self.renames.restart(thread, directory, found);
                self.changed(self.ino(directory).0);
                Err(self.vanished.note(thread, FsError::Stale))
            }
            Some(Reply::Restart) => Err(FsError::Stale),
            Some(Reply::Other) if is_directory || attributes.nlink <= 1 => {
                Box::pin(self.find_other(directory, name, attributes.ino)).await
            }
            None | Some(Reply::Inode | Reply::Other) => Ok(attributes),
        }
    }

    /// Looks up a name until it no longer leads to an inode.
    async fn find_other(
        &self,
        directory: INodeNo,
        name: &[u8],
        ino: Ino,
    ) -> Result<Attributes, FsError> {
        for _ in 0..AGAIN_MAX {
            tokio::time::sleep(AGAIN).await;
            let result = self.fs.lookup(self.ino(directory), name).await;
            if !result.as_ref().is_ok_and(|found| found.ino == ino) {
                return result;
            }
        }
        Err(FsError::Stale)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: INodeNo = INodeNo(1);

    #[tokio::test(start_paused = true)]
    async fn a_repeated_rename_lookup_is_exact() {
        let a = HashedName::new(1, b"a");
        let b = HashedName::new(1, b"b");
        let dir = HashedName::new(3, b"dir");
        let renames = Renames::default();
        let looked_up = |found, node| renames.looked_up(7, found, node);

        // The name is looked up twice in a row. Then the first name leads to something else.
        renames.restart(7, HERE, b);
        assert_eq!(looked_up(b, 9), Some(Reply::Restart));
        assert_eq!(
            [looked_up(dir, 5), looked_up(a, 8), looked_up(b, 9)],
            [Some(Reply::Inode); 3]
        );
        assert!(renames.watch(1) && !renames.watch(3));

        renames.walked(7);
        assert_eq!(
            (looked_up(b, 9), renames.watch(1)),
            (None, false),
            "that call has ended"
        );

        // Both names lead to one inode again.
        renames.restart(7, HERE, b);
        assert_eq!(
            [looked_up(a, 9), looked_up(b, 9)],
            [Some(Reply::Inode), Some(Reply::Other)]
        );

        // Other threads, and marks that have expired.
        assert_eq!(renames.looked_up(8, b, 9), None);
        tokio::time::advance(MARK_LASTS).await;
        assert_eq!(looked_up(b, 9), None);
        for thread in 0..200 {
            renames.restart(thread, HERE, b);
        }
        assert_eq!(renames.marks.lock().len(), MARKS_MAX);
    }

    #[test]
    fn an_exchange_between_two_lookups_is_seen() {
        let a = HashedName::new(1, b"a");
        let b = HashedName::new(1, b"b");
        let renames = Renames::default();
        renames.restart(7, HERE, b);
        renames.walked(7);
        let replies = [(a, 8), (b, 9), (b, 8)].map(|(name, node)| renames.looked_up(7, name, node));
        assert_eq!(
            replies,
            [Reply::Inode, Reply::Inode, Reply::Other].map(Some)
        );
    }

    #[test]
    fn a_retry_never_restarts_again() {
        let a = HashedName::new(1, b"a");
        let b = HashedName::new(1, b"b");
        for refused in [a, b] {
            let renames = Renames::default();
            renames.restart(7, HERE, refused);
            renames.walked(7);
            // Another node has replaced the target since.
            assert_eq!(
                [renames.looked_up(7, a, 8), renames.looked_up(7, b, 10)],
                [Some(Reply::Inode); 2]
            );
        }
    }
}
