//! The state of open files by their handles: the locks taken through them, and failed writes.
//!
//! **Locks of an open file** (`F_OFD_SETLK`) end with it, but the kernel does not report that: a
//! RELEASE names an owner only for flock. A FLUSH always reports that a process closes a file,
//! which ends the record locks of that process. So releasing a handle ends the locks of all owners
//! that locked through it and that no FLUSH has named.
//!
//! **Failed writes.** When an asynchronous write fails, the kernel truncates the file to the size
//! that it has cached. That is the wrong size if other nodes have written. So after a failure a
//! size is set through the handle only if the thread is in a system call that sets one (`syscall`).
//!
//! Invariants:
//! - No two open files of a mount have the same handle.
//! - The mount state mirrors these tables.
//!
//! Excludes: the locks themselves (`sld::Locks`), and the handles that a loss has spoiled
//! (`loss_guard`).

pub(crate) mod library;
pub(crate) mod turns;
pub(crate) mod users;

pub(crate) use crate::mount_state::handle_bits::{
    is_direct, is_gated, is_lockable_directory, is_synchronous, is_unnoticed, maps_past_pages,
    number, reads, reads_and_writes,
};

use crate::mount_state::handle_bits::{
    BITS, DIRECT, GATED, LOCKABLE_DIRECTORY, MAPPABLE, SYNCHRONOUS, UNNOTICED,
};
use crate::mount_state::{Fact, MountState};
use foldhash::HashMap;
use fuser::{FileHandle, LockOwner};
use parking_lot::Mutex;
use sld::Claim;
use sld::locks::{Difference, LockRange};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use turns::Turns;
use users::{Run, Users};

/// The numbers of handles begin at a new multiple of this after each crash.
const PER_CRASH: u64 = 1 << 40;

/// The open files of one mount.
#[derive(Debug, Default)]
pub(crate) struct Handles {
    opened: AtomicU64,
    /// By handle: the kernel's inode number, until the file is closed.
    files: Mutex<HashMap<u64, u64>>,
    /// By handle: the owners that took locks through it.
    owners: Mutex<HashMap<u64, BTreeSet<u64>>>,
    /// Handles through which a write has failed.
    failed: Mutex<BTreeSet<u64>>,
    /// By the kernel's inode number and the owner: the locks that the mount state has, ascending.
    noted_locks: Mutex<HashMap<(u64, u64), Vec<Claim>>>,
    /// It follows `noted_locks`.
    pub(crate) turns: Turns,
    pub(crate) users: Users,
    mount_state: Arc<MountState>,
}

/// A write through a handle. It counts as failed unless `done` is called.
#[derive(Debug)]
pub(crate) struct Writing<'a> {
    handles: &'a Handles,
    handle: FileHandle,
    done: bool,
}

impl Writing<'_> {
    pub(crate) fn done(mut self) {
        self.done = true;
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        if !self.done {
            self.handles.failed.lock().insert(self.handle.0);
            self.handles.mount_state.note(Fact::Failed {
                handle: self.handle.0,
            });
        }
    }
}

impl Handles {
    pub(crate) fn new(mount_state: Arc<MountState>) -> Handles {
        Handles {
            users: Users::new(&mount_state),
            mount_state,
            ..Handles::default()
        }
    }

    /// The number of crashes that the mount has survived.
    pub(crate) fn crashes(&self) -> u64 {
        self.opened.load(Ordering::SeqCst) / PER_CRASH
    }

    /// Takes over the tables from the mount state's facts. Only a planned restart knows the number
    /// of the last handle.
    pub(crate) fn restore(&self, last: Option<u64>, facts: &[Fact]) {
        let last = last.unwrap_or_else(|| (self.mount_state.crashes() + 1) * PER_CRASH);
        self.opened.store(last, Ordering::SeqCst);
        self.mount_state.note_crashes(self.crashes());
        for fact in facts {
            match *fact {
                Fact::Open { handle, node } => self.add(FileHandle(handle), node),
                Fact::Owner { handle, owner } => self.locked(FileHandle(handle), LockOwner(owner)),
                Fact::Runs {
                    node,
                    handle,
                    version,
                    process,
                } if self.mount_state.has(Fact::Open { handle, node }) => {
                    let run = Run { version, process };
                    self.users.started(node, FileHandle(handle), run);
                }
                // A daemon that does not know this fact has closed the file.
                Fact::Runs { .. } => self.mount_state.erase(*fact),
                Fact::Failed { handle } => {
                    self.failed.lock().insert(handle);
                }
                _ => {}
            }
        }
    }

    /// Creates a handle for a file that is opened now, with these flags. `direct`: for writing.
    pub(crate) fn open(&self, ino: u64, direct: bool, flags: i32) -> FileHandle {
        self.open_with(ino, if direct { DIRECT } else { 0 }, flags)
    }

    /// Like `open`, for a handle that writes behind a gate.
    pub(crate) fn open_gated(&self, ino: u64, flags: i32) -> FileHandle {
        self.open_with(ino, DIRECT | GATED, flags)
    }

    fn open_with(&self, ino: u64, mut bits: u64, flags: i32) -> FileHandle {
        let number = self.opened.fetch_add(1, Ordering::SeqCst) + 1;
        bits |= number << BITS;
        if flags & nix::libc::O_DSYNC != 0 {
            bits |= SYNCHRONOUS;
        }
        if flags & nix::libc::O_NOATIME != 0 {
            bits |= UNNOTICED;
        }
        if flags & nix::libc::O_ACCMODE == nix::libc::O_RDWR {
            bits |= MAPPABLE;
        }

        let handle = FileHandle(bits);
        self.add(handle, ino);
        handle
    }

    /// The handle for a directory that a program could lock, with these further bits. It counts as
    /// open only after [`Handles::add`].
    pub(crate) fn number_directory(&self, bits: u64) -> FileHandle {
        let number = self.opened.fetch_add(1, Ordering::SeqCst) + 1;
        FileHandle(LOCKABLE_DIRECTORY | number << BITS | bits)
    }

    pub(crate) fn add(&self, handle: FileHandle, ino: u64) {
        self.files.lock().insert(handle.0, ino);
        self.mount_state.note(Fact::Open {
            handle: handle.0,
            node: ino,
        });
    }

    /// Hold this guard while something is written through a handle.
    pub(crate) fn write(&self, handle: FileHandle) -> Writing<'_> {
        Writing {
            handles: self,
            handle,
            done: false,
        }
    }

    /// Whether a write through a handle has failed.
    pub(crate) fn has_failed(&self, handle: FileHandle) -> bool {
        self.failed.lock().contains(&handle.0)
    }

    /// The open handles, each with the kernel's number of its file.
    pub(crate) fn all(&self) -> Vec<(FileHandle, u64)> {
        let files = self.files.lock();
        Vec::from_iter(
            files
                .iter()
                .map(|(handle, ino)| (FileHandle(*handle), *ino)),
        )
    }

    /// The open handles of one file.
    pub(crate) fn of(&self, ino: u64) -> Vec<FileHandle> {
        let files = self.files.lock();
        let own = files.iter().filter(|(_, file)| **file == ino);
        Vec::from_iter(own.map(|(handle, _)| FileHandle(*handle)))
    }

    /// The number of the newest handle.
    pub(crate) fn last_opened(&self) -> u64 {
        self.opened.load(Ordering::SeqCst)
    }

    /// Forgets the locks on these inodes, and returns them. The mount state keeps them.
    pub(crate) fn take_locks(&self, is_lost: impl Fn(u64) -> bool) -> Vec<Claim> {
        let mut noted = self.noted_locks.lock();
        let mut lost = Vec::new();
        for (file_and_owner, claims) in noted.extract_if(|(node, _), _| is_lost(*node)) {
            self.turns.forget(file_and_owner, LockRange::ALL);
            lost.extend(claims);
        }
        lost
    }

    /// Makes the mount state show the locks that an owner holds on a file now. `since` compares
    /// these with the noted ones.
    pub(crate) fn note_locks(
        &self,
        ino: u64,
        owner: LockOwner,
        since: impl FnOnce(&[Claim]) -> Difference<Claim>,
    ) {
        let key = (ino, owner.0);
        let mut noted = self.noted_locks.lock();
        let changes = since(noted.get(&key).map_or(&[], Vec::as_slice));
        if changes.new.is_empty() && changes.ended.is_empty() {
            return;
        }

        for claim in &changes.new {
            self.mount_state.note(Fact::Lock(*claim));
        }
        for claim in &changes.ended {
            self.mount_state.erase(Fact::Lock(*claim));
        }
        self.turns
            .note(key, changes.ended.iter(), changes.new.iter());

        let claims = noted.entry(key).or_default();
        changes.apply(claims);
        if claims.is_empty() {
            noted.remove(&key);
        }
    }

    /// All owners that may hold locks, each with the kernel's number of the file and with the
    /// handle.
    pub(crate) fn lock_owners(&self) -> Vec<(u64, LockOwner, FileHandle)> {
        let files = self.files.lock();
        let owners = self.owners.lock();
        let mut all = Vec::new();
        for (handle, owners) in owners.iter() {
            let Some(&ino) = files.get(handle) else {
                continue;
            };
            for &owner in owners {
                all.push((ino, LockOwner(owner), FileHandle(*handle)));
            }
        }
        all
    }

    /// The locks of the owners that took one through a handle of a file.
    pub(crate) fn locks_of(&self, ino: u64, handle: FileHandle) -> Vec<Claim> {
        let owners = self.owners.lock().get(&handle.0).cloned();
        let noted = self.noted_locks.lock();
        let mut claims = Vec::new();
        for owner in owners.into_iter().flatten() {
            claims.extend(noted.get(&(ino, owner)).into_iter().flatten());
        }
        claims
    }

    /// Records that an owner took a lock through a handle.
    pub(crate) fn locked(&self, handle: FileHandle, owner: LockOwner) {
        self.owners
            .lock()
            .entry(handle.0)
            .or_default()
            .insert(owner.0);
        self.mount_state.note(Fact::Owner {
            handle: handle.0,
            owner: owner.0,
        });
    }

    /// A process closed a descriptor of the handle, which releases its locks on the file.
    pub(crate) fn flushed(&self, handle: FileHandle, owner: LockOwner) {
        if let Some(owners) = self.owners.lock().get_mut(&handle.0) {
            owners.remove(&owner.0);
            self.mount_state.erase(Fact::Owner {
                handle: handle.0,
                owner: owner.0,
            });
        }
    }

    /// Claims the duty to close a handle's file. Returns false if the end of the mount has claimed
    /// it.
    pub(crate) fn claim(&self, handle: FileHandle) -> bool {
        let Some(node) = self.files.lock().remove(&handle.0) else {
            return false;
        };
        self.users.released(node, handle);
        self.mount_state.erase(Fact::Open {
            handle: handle.0,
            node,
        });
        true
    }

    /// Claims all files that are still open, with the kernel's inode numbers.
    pub(crate) fn claim_all(&self) -> Vec<(FileHandle, u64)> {
        self.files
            .lock()
            .drain()
            .map(|(handle, ino)| (FileHandle(handle), ino))
            .collect()
    }

    /// Releases a handle. Returns the owners whose locks end with it.
    pub(crate) fn released(&self, handle: FileHandle) -> impl Iterator<Item = LockOwner> + use<> {
        if is_direct(handle) && self.failed.lock().remove(&handle.0) {
            self.mount_state.erase(Fact::Failed { handle: handle.0 });
        }

        self.turns.released(handle);
        let owners = self.owners.lock().remove(&handle.0).unwrap_or_default();
        for &owner in &owners {
            self.mount_state.erase(Fact::Owner {
                handle: handle.0,
                owner,
            })
        }
        owners.into_iter().map(LockOwner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handle_keeps_its_flags() {
        let handles = Handles::default();
        let before = handles.open(7, true, 0);
        let other = handles.open(7, false, nix::libc::O_SYNC);
        assert!(
            is_direct(before)
                && !is_direct(other)
                && !is_synchronous(before)
                && is_synchronous(other)
        );
        assert!(!is_unnoticed(other) && is_unnoticed(handles.open(7, false, nix::libc::O_NOATIME)));
        assert!(!reads(before) && reads(other) && reads(handles.open(7, true, nix::libc::O_RDWR)));
    }

    #[test]
    fn failed_writes_mark_their_handle() {
        let handles = Handles::default();
        let one = handles.open(7, true, 0);
        let two = handles.open(7, true, 0);
        handles.write(one).done();
        assert!(!handles.has_failed(one));
        drop(handles.write(one));
        handles.write(one).done();
        assert!(handles.has_failed(one) && !handles.has_failed(two));
        drop(handles.released(one));
        assert!(handles.failed.lock().is_empty());
    }

    #[test]
    fn releasing_a_handle_returns_its_lock_owners() {
        let handles = Handles::default();
        let one = handles.open(7, true, 0);
        let two = handles.open(7, true, 0);
        for (handle, owner) in [(one, 10), (one, 20), (two, 10), (two, 30)] {
            handles.locked(handle, LockOwner(owner));
        }

        handles.flushed(one, LockOwner(10));
        let gone = |handle| {
            handles
                .released(handle)
                .map(|owner| owner.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            gone(one),
            [20],
            "10 has closed it, and may have locked through another handle since"
        );
        assert!(gone(one).is_empty());
        assert_eq!(gone(two), [10, 30]);
    }
}
