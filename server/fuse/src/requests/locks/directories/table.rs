//! The directories that the programs of one mount could lock, with their handles.

use foldhash::HashMap;
use fs::Ino;
use fuser::FileHandle;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{MutexGuard, Notify};
use tokio::time::Instant;

/// The time that a program gets between its open and its lock. Otherwise `LOCK_NB` could fail
/// although nobody has the lock.
const FIRST_LOCK: Duration = Duration::from_millis(50);
/// The bounds of the pause between two questions of a mount that lacks the right.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// For this time, an opener counts as a program that waits for the lock.
const YOUTH: Duration = Duration::from_secs(1);
/// The longest time between two questions for a directory that is merely open.
const IDLE_TURN_MAX: Duration = Duration::from_secs(10);
/// How long all directories share one look at the kernel's table of locks.
const LOOK_LASTS: Duration = Duration::from_millis(500);

/// The numbers of the inodes for whose locks programs have waited at the last look.
#[derive(Debug, Default)]
pub(super) struct Awaited {
    numbers: BTreeSet<u64>,
    seen_at: Option<Instant>,
}

impl Awaited {
    pub(super) fn is_outdated(&self) -> bool {
        self.seen_at.is_none_or(|at| at.elapsed() >= LOOK_LASTS)
    }

    pub(super) fn renew(&mut self, numbers: BTreeSet<u64>) {
        self.numbers = numbers;
        self.seen_at = Some(Instant::now());
    }

    pub(super) fn has(&self, number: u64) -> bool {
        self.numbers.contains(&number)
    }
}

/// The table of one mount.
#[derive(Debug)]
pub(crate) struct Directories {
    /// The lock service knows the mount by this number, under all daemons.
    pub(super) owner: u64,
    pub(super) awaited: tokio::sync::Mutex<Awaited>,
    all: Mutex<HashMap<Ino, Arc<Directory>>>,
}

/// The mount keeps this knowledge about a directory's proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proxy {
    None,
    Held,
    /// The right demands one, but a program's lock was in the way.
    Refused,
    /// The directory has left the table, and a later open has an entry of its own.
    Forgotten,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The program has no descriptor yet.
    Opening,
    /// It may be about to lock, since this time.
    Fresh(Instant),
    Old,
}

#[derive(Debug)]
pub(super) struct Directory {
    pub(super) ino: Ino,
    opens: Mutex<Opens>,
    /// Its holder alone may lower the right, or change the proxy.
    proxy: tokio::sync::Mutex<Proxy>,
    closed: Notify,
}

#[derive(Debug)]
struct Opens {
    handles: BTreeMap<u64, Phase>,
    last_opener: u32,
    last_opened: Instant,
    /// Whether a task keeps asking for the right.
    has_contest: bool,
    /// Whether the programs have been blocked for a lock beyond the right, since the last open.
    has_blocked: bool,
}

impl Directories {
    pub(crate) fn new(owner: u64) -> Directories {
        Directories {
            owner,
            awaited: tokio::sync::Mutex::default(),
            all: Mutex::default(),
        }
    }

    pub(super) fn get(&self, ino: Ino) -> Option<Arc<Directory>> {
        self.all.lock().get(&ino).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<Directory>> {
        self.all.lock().values().cloned().collect()
    }

    pub(super) fn begin_open(&self, ino: Ino, handle: FileHandle, process: u32) -> Arc<Directory> {
        let mut all = self.all.lock();
        let directory = all
            .entry(ino)
            .or_insert_with(|| Directory::new(ino, Proxy::None));

        let mut opens = directory.opens.lock();
        opens.handles.insert(handle.0, Phase::Opening);
        opens.last_opener = process;
        opens.last_opened = Instant::now();
        opens.has_blocked = false;
        directory.clone()
    }

    /// Takes over a directory of the previous daemon, perhaps with one of its handles.
    pub(super) fn inherit(&self, ino: Ino, proxy: Proxy, handle: Option<FileHandle>) {
        let mut all = self.all.lock();
        let directory = all.entry(ino).or_insert_with(|| Directory::new(ino, proxy));
        let handles = handle.map(|handle| (handle.0, Phase::Old));
        directory.opens.lock().handles.extend(handles);
    }

    /// The directory has neither a right nor a proxy. Returns the new state of the latter.
    pub(super) fn forget_if_closed(&self, directory: &Directory) -> Proxy {
        let mut all = self.all.lock();
        let opens = directory.opens.lock();
        // A contest may still get the right.
        if opens.has_contest || !opens.handles.is_empty() {
            return Proxy::None;
        }
        all.remove(&directory.ino);
        Proxy::Forgotten
    }
}

impl Directory {
    fn new(ino: Ino, proxy: Proxy) -> Arc<Directory> {
        let opens = Opens {
            handles: BTreeMap::new(),
            last_opener: 0,
            last_opened: Instant::now(),
            has_contest: false,
            has_blocked: false,
        };
        Arc::new(Directory {
            ino,
            opens: opens.into(),
            proxy: proxy.into(),
            closed: Notify::new(),
        })
    }

    /// `None` if the directory has left the table.
    pub(super) async fn proxy(&self) -> Option<MutexGuard<'_, Proxy>> {
        Some(self.proxy.lock().await).filter(|proxy| **proxy != Proxy::Forgotten)
    }

    pub(super) fn last_opener(&self) -> u32 {
        self.opens.lock().last_opener
    }

    pub(super) fn admit(&self, handle: FileHandle) {
        self.enter(handle, Phase::Fresh(Instant::now()));
    }

    pub(super) fn used(&self, handle: FileHandle) {
        self.enter(handle, Phase::Old);
    }

    fn enter(&self, handle: FileHandle, next: Phase) {
        if let Some(phase) = self.opens.lock().handles.get_mut(&handle.0) {
            *phase = next;
        }
    }

    /// The right has grown, so a program that waits in the kernel is about to lock.
    pub(super) fn gained(&self) {
        let mut opens = self.opens.lock();
        let phases = opens.handles.values_mut();
        for phase in phases.filter(|phase| **phase != Phase::Opening) {
            *phase = Phase::Fresh(Instant::now());
        }
    }

    pub(super) fn expects_lock(&self) -> bool {
        let is_fresh =
            |phase: &Phase| matches!(phase, Phase::Fresh(at) if at.elapsed() < FIRST_LOCK);
        self.opens.lock().handles.values().any(is_fresh)
    }

    /// Whether a program can lock the directory.
    pub(super) fn has_admitted(&self) -> bool {
        let opens = self.opens.lock();
        opens.handles.values().any(|phase| *phase != Phase::Opening)
    }

    /// Returns whether that was the last handle.
    pub(super) fn close(&self, handle: FileHandle) -> bool {
        let mut opens = self.opens.lock();
        opens.handles.remove(&handle.0);
        if opens.handles.is_empty() {
            self.closed.notify_waiters();
        }
        opens.handles.is_empty()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.opens.lock().handles.is_empty()
    }

    pub(super) async fn until_closed(&self) {
        let closed = self.closed.notified();
        if !self.is_closed() {
            closed.await;
        }
    }

    /// Returns false if there is a contest already.
    pub(super) fn begin_contest(&self) -> bool {
        !std::mem::replace(&mut self.opens.lock().has_contest, true)
    }

    pub(super) fn end_contest(&self) {
        self.opens.lock().has_contest = false;
    }

    /// Most programs lock right after their open. So the questions become rarer with its age.
    pub(super) fn pause(&self) -> Duration {
        (self.opens.lock().last_opened.elapsed() / 4).clamp(PAUSE_MIN, PAUSE_MAX)
    }

    pub(super) fn is_young(&self) -> bool {
        self.opens.lock().last_opened.elapsed() < YOUTH
    }

    /// The time between two questions while no program waits.
    pub(super) fn idle_turn(&self) -> Duration {
        (self.opens.lock().last_opened.elapsed() / 2).min(IDLE_TURN_MAX)
    }

    /// The handles through which programs may have locked, unless an earlier call has returned
    /// them.
    pub(super) fn take_suspects(&self) -> Vec<FileHandle> {
        let mut opens = self.opens.lock();
        if std::mem::replace(&mut opens.has_blocked, true) {
            return Vec::new();
        }
        let handles = opens.handles.iter();
        let admitted = handles.filter(|(_, phase)| **phase != Phase::Opening);
        admitted.map(|(handle, _)| FileHandle(*handle)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: Ino = Ino(7);
    const HANDLE: FileHandle = FileHandle(16);

    #[tokio::test(start_paused = true)]
    async fn an_opener_gets_time_to_lock() {
        let directory = Directories::new(1).begin_open(INO, HANDLE, 9);
        assert!(!directory.expects_lock() && !directory.has_admitted());
        directory.admit(HANDLE);
        assert!(directory.expects_lock());
        tokio::time::advance(FIRST_LOCK).await;
        assert!(!directory.expects_lock());

        directory.gained();
        assert!(directory.expects_lock());
        directory.used(HANDLE);
        assert!(!directory.expects_lock() && directory.has_admitted());
    }

    #[test]
    fn a_contest_keeps_a_closed_directory() {
        let table = Directories::new(1);
        let directory = table.begin_open(INO, HANDLE, 9);
        assert!(directory.begin_contest() && !directory.begin_contest());
        assert!(directory.close(HANDLE));
        assert_eq!(table.forget_if_closed(&directory), Proxy::None);

        directory.end_contest();
        assert_eq!(table.forget_if_closed(&directory), Proxy::Forgotten);
        assert!(table.all().is_empty());
    }
}
