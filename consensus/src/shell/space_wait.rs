//! The file of the store. If its file system is full, calls wait until there is space. `redb` would
//! otherwise fail, and reject all later calls.
//!
//! Invariants:
//! - Those of [`Unflushed`].
//! - Calls wait only while [`SpaceWait::is_patient`] is set. Earlier, a command that creates a node
//!   should fail. Later, the daemon must be able to exit.

use bytes::Bytes;
use cluster::unflushed::{Unflushed, is_no_space};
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
#[derive(Default)]
pub(super) struct SpaceWait {
    pub is_patient: AtomicBool,
    /// The error of a call that waits for space.
    pub lacks: watch::Sender<Option<String>>,
}

impl SpaceWait {
    fn tell(&self, lacks: Option<String>) {
        self.lacks
            .send_if_modified(|old| std::mem::replace(old, lacks) != *old);
    }
}

/// A file whose calls wait for space.
pub(super) struct PatientFile {
    file: FileBackend,
    /// The same open file, to reserve its space.
    space: File,
    unflushed: Mutex<Unflushed>,
    space_wait: Arc<SpaceWait>,
}

impl std::fmt::Debug for PatientFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl PatientFile {
    pub(super) fn new(file: File, space_wait: Arc<SpaceWait>) -> Result<Self, redb::DatabaseError> {
        let space = file.try_clone()?;
        let file = PatientFile {
            file: FileBackend::new(file)?,
            space,
            unflushed: Mutex::default(),
            space_wait,
        };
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
                    if is_no_space(&error)
                        && self.space_wait.is_patient.load(Ordering::Acquire) =>
                {
                    self.space_wait.tell(Some(error.to_string()));
                    waited = true;
                    std::thread::sleep(PAUSE);
                }
                done => {
                    if waited {
                        self.space_wait.tell(None);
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
        let mut unflushed = self.unflushed.lock();
        self.wait(|| {
            let (last, in_doubt) = unflushed.begin_flush();
            if in_doubt {
                for (offset, parts) in unflushed.writes() {
                    self.file.write(offset, &parts.concat())?;
                }
            }
            self.file.sync_data()?;
            unflushed.cover(last);
            Ok(())
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.wait(|| self.file.write(offset, data))?;
        self.unflushed
            .lock()
            .push(offset, vec![Bytes::copy_from_slice(data)]);
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }
}
