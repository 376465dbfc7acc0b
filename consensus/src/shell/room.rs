//! The file of the store. If its file system is full, calls wait until there is space. `redb` would otherwise fail, and reject
//! all later calls.
//!
//! Invariants:
//! - After a sync that found no space, all writes since the last successful sync are repeated before the next one. The kernel may
//!   have dropped them.
//! - Calls wait only between `be_patient` and `give_up`. Earlier, a command that creates a node should fail. Later, the daemon
//!   must be able to exit.

use cluster::watch;
use nix::fcntl::{FallocateFlags, fallocate};
use parking_lot::Mutex;
use redb::StorageBackend;
use redb::backends::FileBackend;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The pause before a call that found no space is retried.
const PAUSE: Duration = Duration::from_millis(500);

/// Whether calls wait for space, and the error that they got.
pub(super) struct Room {
    patient: AtomicBool,
    lacks: watch::Sender<Option<String>>,
}

impl Room {
    pub(super) fn new() -> Arc<Room> {
        Arc::new(Room { patient: AtomicBool::new(false), lacks: watch::Sender::new(None) })
    }

    /// From now on, calls wait for space.
    pub(super) fn be_patient(&self) {
        self.patient.store(true, Ordering::Release);
    }

    /// Makes waiting calls and all later ones fail if there is no space.
    pub(super) fn give_up(&self) {
        self.patient.store(false, Ordering::Release);
    }

    /// The error of a call that waits for space.
    pub(super) fn lacks(&self) -> watch::Receiver<Option<String>> {
        self.lacks.subscribe()
    }

    fn tell(&self, lacks: Option<String>) {
        self.lacks.send_if_modified(|old| {
            let changed = *old != lacks;
            *old = lacks;
            changed
        });
    }
}

/// A file whose calls wait for space.
pub(super) struct PatientFile {
    file: FileBackend,
    /// The same open file, to reserve its space.
    space: File,
    /// Writes since the last successful sync, in order.
    unsynced: Mutex<Vec<(u64, Vec<u8>)>>,
    room: Arc<Room>,
}

impl std::fmt::Debug for PatientFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl PatientFile {
    pub(super) fn new(file: File, room: Arc<Room>) -> Result<Self, redb::DatabaseError> {
        let space = file.try_clone()?;
        let file = PatientFile { file: FileBackend::new(file)?, space, unsynced: Mutex::default(), room };
        // Files of older versions have holes, so their space is reserved here.
        if let Err(error) = file.reserve(file.file.len()?) {
            tracing::debug!("cannot reserve space for the store: {error}");
        }
        Ok(file)
    }

    /// Reserves the file's space, so that later writes into it need none.
    fn reserve(&self, len: u64) -> io::Result<()> {
        if len == 0 {
            return Ok(());
        }
        match fallocate(&self.space, FallocateFlags::empty(), 0, len.cast_signed()) {
            // Some file systems cannot reserve space.
            Err(nix::errno::Errno::EOPNOTSUPP | nix::errno::Errno::ENOSYS) | Ok(()) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Retries a call while it fails for lack of space.
    fn wait<T>(&self, mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut waited = false;
        loop {
            match call() {
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
                        && self.room.patient.load(Ordering::Acquire) =>
                {
                    self.room.tell(Some(error.to_string()));
                    waited = true;
                    std::thread::sleep(PAUSE);
                }
                done => {
                    if waited {
                        self.room.tell(None);
                    }
                    return done;
                }
            }
        }
    }
}

impl StorageBackend for PatientFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.wait(|| self.reserve(len))?;
        self.wait(|| self.file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut unsynced = self.unsynced.lock();
        let mut failed = false;
        self.wait(|| {
            if failed {
                unsynced.iter().try_for_each(|(offset, data)| self.file.write(*offset, data))?;
            }
            let done = self.file.sync_data();
            failed = done.is_err();
            done
        })?;
        unsynced.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.wait(|| self.file.write(offset, data))?;
        self.unsynced.lock().push((offset, data.to_vec()));
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }
}
