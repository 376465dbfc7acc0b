//! A mount's record of the switch bytes that its programs hold, and of their interrupted waits.
//!
//! Invariant: a holder enters after the master's grant, and leaves before its unlock goes out. So
//! the master has each lock that this table shows.
//!
//! Excludes: the next daemon. It learns the holders from the locks, and can do without the rest.

use super::library::Library;
use crate::handles;
use cluster::Epoch;
use foldhash::HashMap;
use fuser::FileHandle;
use parking_lot::Mutex;
use sld::Claim;
use sld::locks::{LockRange, LockSpace};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// SQLite opens its file again after each `EINTR`, and fails with "locking protocol" after 100
/// attempts. So routine signals may cost it only this many.
const REOPENINGS_MAX: u32 = 10;
/// A call continues a wait that has ended at most this long ago.
const SUSPENSION_MAX: Duration = Duration::from_secs(5);
/// The most such waits that a mount remembers.
const SUSPENDED_MAX: usize = 4096;

/// A program's wait for its turn, across the calls that signals end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Waited {
    pub(crate) since: Instant,
    handle: FileHandle,
    reopenings: u32,
}

impl Waited {
    pub(crate) fn begin(handle: FileHandle) -> Waited {
        Waited {
            since: Instant::now(),
            handle,
            reopenings: 0,
        }
    }

    /// Whether routine signals must stay pending until the wait ends.
    pub(crate) fn defers_signals(self) -> bool {
        self.reopenings >= REOPENINGS_MAX
    }
}

/// The kernel's numbers of an inode and of a lock owner.
type FileAndOwner = (u64, u64);

#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// The inode, the byte and the owner of each lock. The file need not be a database.
    holders: Mutex<BTreeSet<(u64, Library, u64)>>,
    has_new_holder: Notify,
    /// By handle.
    tickets: Mutex<HashMap<u64, Epoch>>,
    /// Each wait has the time at which its last call has ended.
    suspended: Mutex<HashMap<FileAndOwner, (Waited, Instant)>>,
}

/// The library whose user can have this lock.
fn switch_of(claim: &Claim) -> Option<Library> {
    let mut libraries = Library::ALL.into_iter();
    let library = libraries.find(|library| library.is_users_lock(claim.range));
    library.filter(|_| claim.target.space == LockSpace::Record)
}

impl Turns {
    /// Follows a change of an owner's noted locks.
    pub(crate) fn note<'a>(
        &self,
        (ino, owner): FileAndOwner,
        ended: impl Iterator<Item = &'a Claim>,
        new: impl Iterator<Item = &'a Claim>,
    ) {
        let mut holders = self.holders.lock();
        for library in ended.filter_map(switch_of) {
            holders.remove(&(ino, library, owner));
        }
        for library in new.filter_map(switch_of) {
            holders.insert((ino, library, owner));
            self.has_new_holder.notify_waiters();
        }
    }

    /// An owner is about to unlock a range of record locks, or has lost them.
    pub(crate) fn forget(&self, (ino, owner): FileAndOwner, range: LockRange) {
        for library in Library::ALL {
            if range.contains(library.switch()) {
                self.holders.lock().remove(&(ino, library, owner));
            }
        }
    }

    pub(crate) fn is_held(&self, ino: u64, library: Library) -> bool {
        let all_owners = (ino, library, 0)..=(ino, library, u64::MAX);
        self.holders.lock().range(all_owners).next().is_some()
    }

    pub(crate) async fn until_held(&self, ino: u64, library: Library) {
        loop {
            // This precedes the look, so that a holder between the two still ends the wait.
            let notified = self.has_new_holder.notified();
            if self.is_held(ino, library) {
                return;
            }
            notified.await;
        }
    }

    pub(crate) fn give_ticket(&self, handle: FileHandle, epoch: Epoch) {
        if handles::reads_and_writes(handle) {
            self.tickets.lock().insert(handle.0, epoch);
        }
    }

    pub(crate) fn ticket(&self, handle: FileHandle) -> Option<Epoch> {
        self.tickets.lock().get(&handle.0).copied()
    }

    pub(crate) fn released(&self, handle: FileHandle) {
        if handles::reads_and_writes(handle) {
            self.tickets.lock().remove(&handle.0);
        }
    }

    /// A wait has ended without the lock, and its program will ask again.
    pub(crate) fn suspend(&self, waiter: FileAndOwner, waited: Waited) {
        let mut suspended = self.suspended.lock();
        suspended.retain(|_, (_, at)| at.elapsed() < SUSPENSION_MAX);
        if suspended.len() < SUSPENDED_MAX {
            suspended.insert(waiter, (waited, Instant::now()));
        }
    }

    /// Whether `F_GETLK` must call a range free, because SQLite has waited for it, and begins
    /// again. SQLite then asks for the write lock, and keeps that after its wait. Otherwise the
    /// short connections of other nodes could use up its 100 attempts.
    pub(crate) fn is_due(
        &self,
        waiter: FileAndOwner,
        handle: FileHandle,
        range: LockRange,
    ) -> bool {
        let (ino, _) = waiter;
        if Library::with_switch(range) != Some(Library::Sqlite)
            || !handles::reads_and_writes(handle)
            || self.is_held(ino, Library::Sqlite)
        {
            return false;
        }

        let suspended = self.suspended.lock();
        let wait = suspended.get(&waiter);
        wait.is_some_and(|(_, at)| at.elapsed() < SUSPENSION_MAX)
    }

    /// The wait that a new call continues.
    pub(crate) fn resume(&self, waiter: FileAndOwner, handle: FileHandle) -> Option<Waited> {
        let (mut waited, at) = self.suspended.lock().remove(&waiter)?;
        if waited.handle != handle {
            waited.handle = handle;
            waited.reopenings = waited.reopenings.saturating_add(1);
        }
        (at.elapsed() < SUSPENSION_MAX).then_some(waited)
    }
}
