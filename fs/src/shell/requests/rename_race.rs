//! Corrects renames that the kernel would wrongly report as done.
//!
//! For `rename(a, b)` the kernel looks up `a`, then `b`. If both lead to the same inode, they are two names of one file, and the
//! kernel returns success without asking us. But another node may have moved `a` to `b` in between, or while the kernel had `a`
//! cached. Then `a` is gone, and success is wrong. (If both exchange the names, only one exchange has happened.)
//!
//! So look-ups by threads in such a call get special care. If a look-up finds an inode that the kernel has just got under another
//! name, the reply is `ESTALE`. The kernel then restarts the call, and looks up every name without its cache.
//!
//! In this retry the kernel looks up the first name before the second. If neither that nor any other look-up found the inode, the
//! second name gets a normal reply. If one of them did, other nodes are moving the inode back and forth. Then the second name is
//! looked up again until the moves stop, for a limited time. (On the first try the kernel may look up the second name twice in a
//! row, if it had something else cached under that name.)
//!
//! Invariants:
//! - When this node renames an inode, the new name is recorded here as in the kernel. So renaming a file again and again causes
//!   no `ESTALE`.
//! - The list of threads is bounded, in number and in time.
//!
//! Excludes:
//! - Inodes with several names: `a` and `b` may be two of them.
//! - Directories that have moved to another parent. The kernel does not mistake those for two names of one inode, and a path may
//!   lead through several.
//! - Threads that cannot be seen from here (`syscall`). They get normal replies.
//! - The names in the call itself. They are in the process's memory, and a process could make the reader wait.

use super::context::Context;
use crate::shell::caller::Thread;
use crate::shell::kernel::name_leases::Found;
use crate::{Attributes, FileKind, FsError, Ino};
use fuser::INodeNo;
use parking_lot::Mutex;
use sld::Disk;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Limits on how many threads with a restarted rename the daemon tracks, and for how long.
const MARKS_MAX: usize = 64;
const MARK_LASTS: Duration = Duration::from_secs(5);
/// Maximum number of consecutive look-ups of a name by the kernel in one attempt.
const IN_A_ROW_MAX: u32 = 2;
/// Maximum depth to which the daemon evicts a moved directory's tree from the kernel.
const LEVELS_MAX: usize = 16;
/// Maximum number of retries while a second name still leads to the same inode, and the pause between them.
const AGAIN_MAX: u32 = 50;
const AGAIN: Duration = Duration::from_millis(1);

/// A thread that must restart its rename.
#[derive(Clone, Copy, Debug)]
struct Mark {
    thread: u32,
    at: Instant,
    /// The inode, and the name by which it was found.
    node: u64,
    found: Found,
    /// How many times in a row the thread got this reply.
    retries: u32,
    /// Another name was looked up since, and (`still`) one of those led to the same inode.
    second_turn: bool,
    still: bool,
}

/// How to answer a look-up that finds an inode under a second name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SecondReply {
    /// With `ESTALE`, so that the kernel restarts the call.
    Retry,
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
    /// A thread has looked up a name, which leads to `node`.
    fn looked_up(&self, thread: u32, found: Found, node: Option<u64>) {
        if self.count.load(Ordering::SeqCst) == 0 {
            return;
        }
        let mut marks = self.marks.lock();
        marks.retain(|mark| mark.at.elapsed() < MARK_LASTS);
        if let Some(mark) = marks.iter_mut().find(|mark| mark.thread == thread && mark.found != found) {
            mark.second_turn = true;
            mark.still |= node == Some(mark.node);
        }
        self.count.store(marks.len(), Ordering::SeqCst);
    }

    /// A look-up has found an inode under a name other than the one that the kernel has for it.
    fn second(&self, thread: u32, found: Found, node: u64) -> SecondReply {
        let mut marks = self.marks.lock();
        let old = marks.iter().position(|m| m.thread == thread).and_then(|at| marks.remove(at));
        let old = old.filter(|old| old.node == node && old.found == found && old.at.elapsed() < MARK_LASTS);
        let (reply, retries) = match old {
            Some(old) if old.second_turn && old.still => (SecondReply::Other, 0),
            Some(old) if old.second_turn || old.retries == IN_A_ROW_MAX => (SecondReply::Inode, 0),
            old => (SecondReply::Retry, old.map_or(0, |old| old.retries) + 1),
        };
        if reply == SecondReply::Retry {
            if marks.len() == MARKS_MAX {
                marks.pop_front();
            }
            marks.push_back(Mark { thread, at: Instant::now(), node, found, retries, second_turn: false, still: false });
        }
        self.count.store(marks.len(), Ordering::SeqCst);
        reply
    }
}

impl<D: Disk> Context<D> {
    /// Returns how to answer a thread that has looked up a name. `arrived`: when the request came.
    pub(crate) async fn beside_renames(
        &self,
        arrived: Instant,
        thread: u32,
        directory: INodeNo,
        name: &[u8],
        result: Result<Attributes, FsError>,
    ) -> Result<Attributes, FsError> {
        let found = Found::new(directory.0, name);
        let node_of = |result: &Result<Attributes, FsError>| result.as_ref().ok().map(|a| self.identity.node(a.ino));
        self.renames.looked_up(thread, found, node_of(&result));
        let Some(node) = node_of(&result) else { return result };
        let is_confusing = |cached: Found| match &result {
            Ok(a) if a.kind == FileKind::Directory => cached != found && cached.is_beside(&found),
            Ok(a) => cached != found && a.nlink <= 1,
            Err(_) => false,
        };
        if !self.cache.cached_name(node, arrived).is_some_and(is_confusing) || !Thread(thread).renames().await {
            return result;
        }
        match self.renames.second(thread, found, node) {
            SecondReply::Inode => result,
            SecondReply::Retry => Err(FsError::Stale),
            SecondReply::Other => {
                for _ in 0..AGAIN_MAX {
                    tokio::time::sleep(AGAIN).await;
                    let result = self.fs.lookup(self.identity.ino(directory), name).await;
                    if node_of(&result) != Some(node) {
                        return result;
                    }
                }
                Err(FsError::Stale)
            }
        }
    }

    /// Call this before the kernel gets an inode at this place. The kernel can have a directory in one place only. If another
    /// node has moved the directory, the kernel moves its own entry, and needs the lock of the old parent for that. It does not
    /// wait for this lock. So while any thread creates or removes a name in the old parent, the look-up would fail with `ESTALE`.
    /// If no program uses the directory, this makes the kernel forget it first.
    pub(crate) async fn make_way(&self, found: &Attributes, directory: INodeNo, name: &[u8]) {
        let node = self.identity.node(found.ino);
        let is_moved = |cache: Found| !cache.is_beside(&Found::new(directory.0, name));
        if found.kind != FileKind::Directory || !self.cache.name_of(node).is_some_and(is_moved) {
            return;
        }
        let device = self.invalidator.device();
        if !device.forget_unused(&[node]) {
            return;
        }
        // The kernel keeps a directory while it has anything in it. So it must forget the lowest level first.
        let cache = self.cache.clone();
        let forgotten = self.runtime.spawn_blocking(move || {
            let mut levels = vec![vec![node]];
            while let Some(next) = levels.last().map(|level| cache.found_in(level)).filter(|next| !next.is_empty())
                && levels.len() < LEVELS_MAX
            {
                levels.push(next);
            }
            levels.iter().rev().for_each(|level| _ = device.forget_unused(level));
        });
        let _ = forgotten.await;
    }

    /// Call this before the reply to a rename, upon which the kernel moves its names as well.
    pub(crate) fn renamed(
        &self,
        result: &Result<Option<(Ino, Option<Ino>)>, FsError>,
        from: (INodeNo, &[u8]),
        to: (INodeNo, &[u8]),
    ) {
        let Ok(Some((moved, back))) = result else { return };
        let place = |(directory, name): (INodeNo, &[u8])| Found::new(directory.0, name);
        self.cache.moved(self.identity.node(*moved), place(to));
        if let Some(back) = back {
            self.cache.moved(self.identity.node(*back), place(from));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_repeated_rename_lookup_is_exact() {
        let (a, b, dir) = (Found::new(1, b"a"), Found::new(2, b"b"), Found::new(3, b"dir"));
        let renames = Renames::default();
        let looked_up = |found, node| renames.looked_up(7, found, node);
        // The name is looked up twice in a row. Then the first name is gone (and the kernel asks no more), or leads to something
        // else.
        assert_eq!((renames.second(7, b, 9), renames.second(7, b, 9)), (SecondReply::Retry, SecondReply::Retry));
        looked_up(dir, Some(5));
        looked_up(a, Some(8));
        assert_eq!(renames.second(7, b, 9), SecondReply::Inode);
        assert_eq!(renames.count.load(Ordering::SeqCst), 0);
        // Both names lead to the inode again.
        assert_eq!(renames.second(7, b, 9), SecondReply::Retry);
        looked_up(a, Some(9));
        assert_eq!(renames.second(7, b, 9), SecondReply::Other);
        // The look-ups were for the first name, in a path without directories.
        assert_eq!(
            (renames.second(7, a, 9), renames.second(7, a, 9), renames.second(7, a, 9)),
            (SecondReply::Retry, SecondReply::Retry, SecondReply::Inode)
        );
        // Other threads, other names, and marks that have expired.
        assert_eq!(
            (renames.second(7, b, 9), renames.second(8, b, 9), renames.second(7, a, 9)),
            (SecondReply::Retry, SecondReply::Retry, SecondReply::Retry)
        );
        tokio::time::advance(MARK_LASTS).await;
        looked_up(b, Some(1));
        assert_eq!(renames.count.load(Ordering::SeqCst), 0);
        (0..200).for_each(|thread| _ = renames.second(thread, a, 9));
        assert_eq!(renames.marks.lock().len(), MARKS_MAX);
    }
}
