//! The state that the echoes of a mount share with its requests.
//!
//! Invariants:
//! - Until the first echo, a request only tests one word here.
//! - The tables have only inodes that the kernel has.

use super::call::{Call, Entry};
use super::directories::Directory;
use super::holders::Holders;
use foldhash::{HashMap, HashSet};
use fuser::{Errno, FileHandle};
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::Notify;

/// The handle of each file that an echo opens. Its RELEASE can reach the next daemon, which takes
/// it for a reader's handle that is closed already.
pub(crate) const HANDLE: FileHandle = FileHandle(1 << 63);
/// Requests of threads in other process namespaces have this id too.
const NO_THREAD: u32 = 0;

/// The part of a request that tells on whose behalf it comes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sender {
    Thread(u32),
    /// Any thread can make the kernel write a program's mapped page back, or release its file.
    Handle(FileHandle),
}

/// The call that the thread is in.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) call: Call,
    /// The names whose look-up has had no answer.
    pub(crate) unasked: Vec<Entry>,
    /// The real inodes in the answers to its look-ups.
    pub(crate) found: Vec<u64>,
    /// The inode of its SETATTR, from the arrival of that request. The kernel applies the reply
    /// even if it has newer attributes.
    pub(crate) forces: Option<u64>,
    /// The size that the kernel had for that inode just before.
    pub(crate) cached_size: Option<u64>,
}

/// A request that only the echo's thread can make, because it contains a secret.
#[derive(Debug)]
struct Challenge {
    secret: Vec<u8>,
    came_from: Option<u32>,
}

#[derive(Debug, Default)]
pub(crate) struct Tables {
    pub(crate) running: Option<Running>,
    pub(crate) holders: Holders,
    pub(crate) directories: HashMap<u64, Directory>,
    /// The files that `execve` has opened, and that may still be open.
    pub(crate) executed: HashSet<u64>,
    /// The generations that the kernel must not get again, because their number has a new one.
    pub(crate) retired: HashMap<u64, u64>,
    challenge: Option<Challenge>,
}

#[derive(Debug, Default)]
pub(crate) struct Echoes {
    /// The id of the echo's thread, from its first challenge until its end.
    thread: AtomicU32,
    /// A thread holds this for its life, so that its successor waits.
    turn: Mutex<()>,
    is_used: AtomicBool,
    tables: Mutex<Tables>,
    call_ended: Notify,
}

/// The right of one thread to make echoes.
pub(crate) struct Turn<'a> {
    echoes: &'a Echoes,
    thread: u32,
    _guard: MutexGuard<'a, ()>,
}

impl Echoes {
    /// Whether a request belongs to an echo.
    pub(crate) fn include(&self, sender: Sender) -> bool {
        match sender {
            Sender::Thread(id) => id == self.thread() && id != NO_THREAD,
            Sender::Handle(handle) => handle == HANDLE,
        }
    }

    /// The answer to a request for an extended attribute, if its name is the challenge's secret.
    pub(crate) fn answer_challenge(&self, thread: u32, name: &[u8]) -> Option<Errno> {
        let mut tables = self.tables_if_used()?;
        let challenge = tables.challenge.as_mut()?;
        if challenge.secret != name {
            return None;
        }
        challenge.came_from = Some(thread);
        Some(Errno::EACCES)
    }

    pub(crate) fn thread(&self) -> u32 {
        self.thread.load(SeqCst)
    }

    pub(crate) fn has_thread(&self) -> bool {
        self.thread() != NO_THREAD
    }

    pub(crate) fn tables(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock()
    }

    pub(crate) fn tables_if_used(&self) -> Option<MutexGuard<'_, Tables>> {
        self.is_used.load(SeqCst).then(|| self.tables())
    }

    /// Waits until the previous thread has ended.
    pub(crate) fn take_turn(&self, thread: u32) -> Turn<'_> {
        let _guard = self.turn.lock();
        self.is_used.store(true, SeqCst);
        Turn {
            echoes: self,
            thread,
            _guard,
        }
    }

    /// Waits for the end of the running call if it `is_in_the_way`, but at most for `limit`.
    pub(crate) async fn await_call(
        &self,
        limit: Duration,
        is_in_the_way: impl Fn(&Running) -> bool,
    ) {
        let ended = self.call_ended.notified();
        let must_wait = self.tables().running.as_ref().is_some_and(is_in_the_way);
        if must_wait {
            let _ = tokio::time::timeout(limit, ended).await;
        }
    }
}

impl Turn<'_> {
    /// Whether the request that `ask` makes arrives here with the thread's id. Before that, the id
    /// may belong to a program: requests have the ids of the namespace that has mounted.
    pub(crate) fn challenge(&self, secret: &[u8], ask: impl FnOnce()) -> bool {
        self.echoes.tables().challenge = Some(Challenge {
            secret: secret.to_vec(),
            came_from: None,
        });
        ask();

        let challenge = self.echoes.tables().challenge.take();
        let has_passed =
            challenge.is_some_and(|challenge| challenge.came_from == Some(self.thread));
        if has_passed {
            self.echoes.thread.store(self.thread, SeqCst);
        }
        has_passed
    }

    pub(crate) fn note_cached_size(&self, size: u64) {
        if let Some(running) = &mut self.echoes.tables().running {
            running.cached_size = Some(size);
        }
    }

    /// Lets the `Responder` answer for a call during `make`. Returns `None` if the call would open
    /// a program that may be starting.
    pub(crate) fn run<T>(&self, call: &Call, make: impl FnOnce() -> T) -> Option<T> {
        let mut tables = self.echoes.tables();
        if call
            .opens()
            .is_some_and(|file| tables.executed.contains(&file))
        {
            return None;
        }
        tables.running = Some(Running {
            call: call.clone(),
            unasked: call.entries().to_vec(),
            found: Vec::new(),
            forces: None,
            cached_size: None,
        });
        drop(tables);

        let result = make();
        self.echoes.tables().running = None;
        self.echoes.call_ended.notify_waiters();
        Some(result)
    }

    /// Call this when the thread has ended, and before a program can get its id.
    pub(crate) fn withdraw(&self) {
        self.echoes.thread.store(NO_THREAD, SeqCst);
        self.echoes.tables().holders = Holders::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_proven_living_thread_echoes() {
        let echoes = Echoes::default();
        let is_echo = |id| echoes.include(Sender::Thread(id));
        let turn = echoes.take_turn(7);
        let passes =
            |id, name: &[u8]| turn.challenge(b"secret", || _ = echoes.answer_challenge(id, name));

        assert!(!passes(0, b"secret"), "the mount cannot see the thread");
        assert!(!passes(9, b"secret"), "the mount has other ids");
        assert!(!passes(7, b"other"), "a program has that id in the mount");
        assert!(!is_echo(0) && !is_echo(7) && !is_echo(9));

        assert!(passes(7, b"secret") && is_echo(7));
        assert!(!turn.challenge(b"secret", || {}), "another connection");
        turn.withdraw();
        assert!(!is_echo(7), "a program may get the id now");
    }
}
