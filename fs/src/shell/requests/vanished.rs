//! Replies to calls by name that come too late: another node has removed what they refer to.
//!
//! The first reply is `ESTALE`. The kernel then starts the call again, and looks up every name without its cache. It does so only
//! once. If the call is too late again, it gets `ENOENT`, as on a local file system. No program expects `ESTALE`.
//!
//! A thread's next call can also be taken for the second turn. `ENOENT` is true for that call, too: when it came, or since then,
//! there was nothing.
//!
//! Excludes: operations on open files, calls by file handle, and threads of the kernel. They get `ESTALE` each time.

use super::context::Context;
use crate::shell::caller::Thread;
use crate::{Attributes, Caller, FileKind, FsError, Ino, NewNode, OpenFlags};
use fuser::INodeNo;
use parking_lot::Mutex;
use sld::Disk;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The most threads that are remembered because they must start their call again, and for how long.
const THREADS_MAX: usize = 256;
const TURN_LASTS: Duration = Duration::from_secs(5);
/// The most inodes that are remembered of a second turn.
const FOUND_MAX: usize = 32;
/// How often, at most, the second turn of a call tries to make a file that other nodes make and remove, and after what pause.
const TRIES_MAX: u32 = 50;
const PAUSE: Duration = Duration::from_millis(1);

/// Threads that must start their calls again.
#[derive(Debug, Default)]
pub(crate) struct Vanished {
    threads: Mutex<VecDeque<Restart>>,
}

/// The second turn of a thread's call.
#[derive(Debug)]
struct Restart {
    thread: u32,
    since: Instant,
    /// The inodes that the thread has found by name in this turn, the last one first.
    found: VecDeque<Ino>,
}

impl Vanished {
    /// The error that a thread gets, whose operation on a name has failed with this one.
    pub(crate) fn error(&self, thread: u32, error: FsError) -> FsError {
        // NFS clients of the kernel's file server rely on ESTALE.
        let is_over = error == FsError::Stale && self.is_second(thread) && !Thread(thread).is_kernel();
        if is_over { FsError::NotFound } else { error }
    }

    /// Like `error`, for a request about one inode. The kernel sends these for each part of a path, but also for descriptors.
    fn error_at(&self, thread: u32, ino: Ino, error: FsError) -> FsError {
        if error != FsError::Stale {
            return error;
        }
        let by_name = self.error(thread, error);
        let is_on_path = self.threads.lock().iter().any(|restart| restart.thread == thread && restart.found.contains(&ino));
        if is_on_path { by_name } else { FsError::Stale }
    }

    /// The thread's call has succeeded.
    fn forget(&self, thread: u32) {
        self.threads.lock().retain(|restart| restart.thread != thread);
    }

    /// The thread has found an inode by name. Returns whether the thread must have started its call again.
    fn found(&self, thread: u32, ino: Ino) -> bool {
        let mut threads = self.threads.lock();
        let restart = threads.iter_mut().find(|restart| restart.thread == thread && restart.since.elapsed() < TURN_LASTS);
        let Some(restart) = restart else { return false };
        restart.found.push_front(ino);
        restart.found.truncate(FOUND_MAX);
        true
    }

    /// The thread is about to get `ESTALE`. Returns whether it had one before in this call.
    fn is_second(&self, thread: u32) -> bool {
        if thread == 0 {
            // The thread cannot be seen from here, and has this number in common with others.
            return false;
        }
        let mut threads = self.threads.lock();
        threads.retain(|restart| restart.since.elapsed() < TURN_LASTS);
        // The kernel does not start the call again for each error: it may look up a name twice in one turn. So the thread stays.
        if threads.iter().any(|restart| restart.thread == thread) {
            return true;
        }
        if threads.len() == THREADS_MAX {
            threads.pop_front();
        }
        threads.push_back(Restart { thread, since: Instant::now(), found: VecDeque::new() });
        false
    }
}

impl<D: Disk> Context<D> {
    /// Runs the operation for which a thread has looked up names.
    pub(crate) async fn by_name<T>(
        &self,
        thread: u32,
        operation: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        let result = operation.await.map_err(|error| self.vanished.error(thread, error));
        if result.is_ok() {
            self.vanished.forget(thread);
        }
        result
    }

    /// The error for a request about one inode, which the thread may have reached by a path.
    pub(crate) fn error_at(&self, thread: u32, ino: INodeNo, error: FsError) -> FsError {
        self.vanished.error_at(thread, self.identity.ino(ino), error)
    }

    /// Looks up a name. In the second turn of a call, a file that is found exists until the call has opened it.
    pub(crate) async fn find(&self, thread: u32, dir: Ino, name: &[u8]) -> Result<Attributes, FsError> {
        loop {
            let found = self.fs.lookup(dir, name).await.map_err(|error| self.vanished.error(thread, error))?;
            if !self.vanished.found(thread, found.ino) || found.kind != FileKind::File {
                return Ok(found);
            }
            match self.fs.open_briefly(found.ino).await {
                Err(FsError::Stale) => {}
                _ => return Ok(found),
            }
        }
    }

    /// Opens a file that a call has found. In the second turn it still exists (`find`). So only a call that refers to a file by its
    /// handle gets a second `ESTALE`. File servers rely on that.
    pub(crate) async fn open_found(&self, thread: u32, ino: Ino, flags: OpenFlags) -> Result<Attributes, FsError> {
        let result = self.fs.open(ino, flags).await;
        match &result {
            Ok(_) => self.vanished.forget(thread),
            Err(FsError::Stale) => _ = self.vanished.is_second(thread),
            Err(_) => {}
        }
        result
    }

    /// Makes a file for a call that found none. Another node may have made it since. Unless the call is exclusive, the kernel must
    /// then start it again, check the permissions of that file and open it.
    pub(crate) async fn make_file(
        &self,
        caller: &Caller,
        dir: Ino,
        name: &[u8],
        mode: u32,
        exclusive: bool,
    ) -> Result<Attributes, FsError> {
        for turn in 0..=TRIES_MAX {
            match self.by_name(caller.pid, self.fs.make(caller, dir, name, NewNode::File, mode)).await {
                Err(FsError::Exists) if !exclusive => {}
                made => return made,
            }
            if turn == 0 && !self.vanished.is_second(caller.pid) {
                return Err(FsError::Stale);
            }
            // Since the first turn, others have removed the file and made it again. Nothing signals that the name is free.
            tokio::time::sleep(PAUSE).await;
        }
        Err(FsError::Stale)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn calls_restart_only_once() {
        let vanished = Vanished::default();
        let is_second = |thread| vanished.is_second(thread);
        assert!(!vanished.found(7, Ino(1)) && !is_second(7));
        assert!(vanished.found(7, Ino(1)) && is_second(7) && is_second(7) && !is_second(8));
        tokio::time::advance(TURN_LASTS).await;
        assert!(!is_second(7), "that call has ended");
        vanished.forget(7);
        assert!(!is_second(7) && !is_second(0) && !is_second(0));
        (0..1000).for_each(|thread| _ = is_second(thread));
        assert_eq!(vanished.threads.lock().len(), THREADS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn paths_vanish_but_descriptors_stay_stale() {
        let (vanished, thread) = (Vanished::default(), std::process::id());
        let error = |ino| vanished.error_at(thread, Ino(ino), FsError::Stale);
        assert_eq!([error(1), error(1)], [FsError::Stale, FsError::Stale]);
        assert!(vanished.found(thread, Ino(2)));
        assert_eq!([error(1), error(2)], [FsError::Stale, FsError::NotFound]);
    }
}
