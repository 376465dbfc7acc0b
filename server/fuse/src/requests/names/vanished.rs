//! Answers path-based calls that lose a race: another node has removed their target.
//!
//! The first reply is `ESTALE`. The kernel then restarts the call, and looks up every name without
//! its cache. It does so only once. If the call is too late again, it gets `ENOENT`, as on a local
//! file system. No program expects `ESTALE`. A lookup in a removed directory gets `ENOENT` at once.
//!
//! A thread's next call can be mistaken for the retry. `ENOENT` is still correct: the name was
//! missing at some moment during that call.
//!
//! Excludes: operations on open files, calls by file handle, and threads of the kernel. They get
//! `ESTALE` each time.

use crate::caller::{Actor, Thread};
use crate::kernel::cached::ReplyKind;
use crate::requests::context::Context;
use fs::ops::Opened;
use fs::{Attributes, Caller, FileKind, FsError, Ino, OpenFlags};
use nix::libc;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// How long the daemon tracks a thread with a restarted call. It must track them all, because no
/// call survives a second `ESTALE`.
const RETRY_LASTS: Duration = Duration::from_secs(5);
/// Maximum attempts of a restarted call to create a file that other nodes keep creating and
/// removing.
const TRIES_MAX: u32 = 50;
/// The pause between those attempts.
const PAUSE: Duration = Duration::from_millis(1);
/// The bits of a mode that let the owner open a file in any way.
const OWNER_READS_AND_WRITES: u32 = 0o600;

/// Threads that must restart their calls.
#[derive(Debug, Default)]
pub(crate) struct Vanished {
    threads: Mutex<VecDeque<(u32, Instant)>>,
}

impl Vanished {
    /// Maps the error of an operation on a name to the error that its thread gets.
    pub(crate) fn error(&self, thread: u32, error: FsError) -> FsError {
        // NFS clients of the kernel's file server rely on ESTALE.
        let is_over =
            error == FsError::Stale && self.is_second(thread) && !Thread(thread).is_kernel();
        if is_over { FsError::NotFound } else { error }
    }

    /// Notes the error of a request about one inode. The kernel sends these for each path
    /// component, and restarts the call after `ESTALE`. During that retry the daemon keeps the
    /// inodes alive (`Context::find`).
    pub(crate) fn note(&self, thread: u32, error: FsError) -> FsError {
        if error == FsError::Stale {
            self.forget(thread);
            self.is_second(thread);
        }
        error
    }

    /// Forgets a thread whose call has succeeded.
    fn forget(&self, thread: u32) {
        self.threads.lock().retain(|(other, _)| *other != thread);
    }

    /// Whether the thread must have restarted its call.
    pub(super) fn is_restarted(&self, thread: u32) -> bool {
        self.threads
            .lock()
            .iter()
            .any(|(other, at)| *other == thread && at.elapsed() < RETRY_LASTS)
    }

    /// The thread is about to get `ESTALE`. Returns whether it had one before in this call.
    fn is_second(&self, thread: u32) -> bool {
        if thread == 0 {
            // The thread cannot be seen from here, and shares this id with others.
            return false;
        }

        let mut threads = self.threads.lock();
        threads.retain(|(_, at)| at.elapsed() < RETRY_LASTS);

        // The kernel does not restart the call for each error: it may look up a name twice in one
        // attempt. So the thread stays in the list.
        if threads.iter().any(|(other, _)| *other == thread) {
            return true;
        }

        threads.push_back((thread, Instant::now()));
        false
    }
}

impl Context {
    /// Runs the operation for which a thread has looked up names.
    pub(crate) async fn by_name<T>(
        &self,
        thread: u32,
        operation: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        match operation.await {
            Ok(value) => {
                self.vanished.forget(thread);
                Ok(value)
            }
            Err(error) => Err(self.vanished.error(thread, error)),
        }
    }

    /// Looks up a name. In a restarted call, the inode that is found exists until the call has used
    /// it.
    pub(crate) async fn find(
        &self,
        thread: u32,
        dir: Ino,
        name: &[u8],
    ) -> Result<Attributes, FsError> {
        let intent = || Thread(thread).intent();
        loop {
            let found = match self.fs.lookup_for(dir, name, &intent).await {
                // A removed directory is empty. The kernel would not restart `mkdir` or `link`
                // after `ESTALE` for the new name.
                Err(FsError::Stale) if !Thread(thread).is_kernel() => {
                    return Err(FsError::NotFound);
                }
                found => found?,
            };
            if !self.vanished.is_restarted(thread) {
                return Ok(found);
            }
            match self.fs.open_briefly(found.ino).await {
                Err(FsError::Stale) => {}
                _ => return Ok(found),
            }
        }
    }

    /// Opens a file that a call has found. In the retry it still exists (`find`). So only a call
    /// that refers to a file by its handle gets a second `ESTALE`. File servers rely on that.
    pub(crate) async fn open_found(
        &self,
        thread: u32,
        actor: &Actor,
        ino: Ino,
        flags: OpenFlags,
    ) -> Result<Opened, FsError> {
        if flags.write {
            self.fs.require_writable(Some(actor.process))?;
        }

        let opened = self
            .fs
            .open_beside_others(ino, flags)
            .await
            .map_err(|error| self.vanished.note(thread, error))?;
        self.vanished.forget(thread);

        let unclaimed = self.unclaimed(ino);
        self.admit_open(actor, &opened.attributes, flags).await?;
        unclaimed.claim();
        Ok(opened)
    }

    /// Creates a file for a call that found none. Another node may have made it since. Unless the
    /// call is exclusive, the kernel must then restart it, check the permissions of that file and
    /// open it. Returns the kind of the reply as well. Only a `New` file is open already.
    pub(crate) async fn make_file(
        &self,
        caller: &Caller,
        dir: Ino,
        name: &[u8],
        mode: u32,
        flags: fuser::OpenFlags,
    ) -> Result<(Attributes, ReplyKind), FsError> {
        for attempt in 0..=TRIES_MAX {
            let making = self.fs.make_open(caller, dir, name, mode);
            match self.by_name(caller.pid, making).await {
                Err(FsError::Exists) if flags.0 & libc::O_EXCL == 0 => {}
                made => return made.map(|made| (made, ReplyKind::New)),
            }

            if attempt == 0 && !self.vanished.is_second(caller.pid) {
                return Err(FsError::Stale);
            }

            // The kernel has restarted the call already. It checks and truncates nothing of a file
            // that it believes to be new.
            if let Ok(found) = self.fs.lookup(dir, name).await
                && found.kind == FileKind::File
                && found.uid == caller.uid
                && found.mode & OWNER_READS_AND_WRITES == OWNER_READS_AND_WRITES
                && (flags.0 & libc::O_TRUNC == 0 || found.size == 0)
            {
                return Ok((found, ReplyKind::Forced));
            }

            // Nothing signals that the name is free.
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
        assert!(!vanished.is_restarted(7) && !is_second(7));
        assert!(vanished.is_restarted(7) && is_second(7) && is_second(7) && !is_second(8));

        tokio::time::advance(RETRY_LASTS).await;
        assert!(!is_second(7), "that call has ended");
        vanished.forget(7);
        assert!(!is_second(7) && !is_second(0) && !is_second(0));

        for thread in 0..1000 {
            is_second(thread);
        }
        assert!((1..1000).all(is_second));
        tokio::time::advance(RETRY_LASTS).await;
        assert!(!is_second(7) && vanished.threads.lock().len() == 1);
    }
}
