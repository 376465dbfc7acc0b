//! The file of the store. It keeps space in reserve, and repeats a write until it succeeds. After
//! one failure, `redb` would reject all later calls.
//!
//! Invariants:
//! - Those of [`Unflushed`].
//! - Calls are repeated only while [`Patience::is_on`] is set. Earlier, a command that creates a
//!   node should fail. Later, the daemon must be able to exit.
//! - The file never gives space back, because a runaway log would take it at once.

use bytes::Bytes;
use cluster::unflushed::{Unflushed, is_no_space};
use cluster::watch;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use parking_lot::Mutex;
use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};
use std::fs::File;
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The pause before a call that has failed is repeated.
const PAUSE: Duration = Duration::from_millis(500);
/// The least space that the file keeps allocated behind its end.
const RESERVE_BYTES_MIN: u64 = 4 << 20;

/// Why the store cannot write at the moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteFailure {
    /// The message of the operating system.
    pub why: String,
    /// Whether the file system is full.
    pub lacks_space: bool,
}

/// Whether failed calls are repeated, and the error that they get.
#[derive(Default)]
pub(super) struct Patience {
    pub is_on: AtomicBool,
    /// The error of the call that is being repeated.
    pub failure: watch::Sender<Option<WriteFailure>>,
}

impl Patience {
    /// Makes a call, and repeats it while it fails.
    fn repeat(&self, mut call: impl FnMut() -> io::Result<()>) -> io::Result<()> {
        loop {
            match call() {
                Err(error) if self.is_on.load(Ordering::Acquire) => {
                    self.publish(Some(WriteFailure {
                        why: error.to_string(),
                        lacks_space: is_no_space(&error),
                    }));
                    std::thread::sleep(PAUSE);
                }
                Err(error) => return Err(error),
                Ok(()) => {
                    self.publish(None);
                    return Ok(());
                }
            }
        }
    }

    fn publish(&self, failure: Option<WriteFailure>) {
        self.failure
            .send_if_modified(|old| std::mem::replace(old, failure) != *old);
    }
}

/// A file whose writes wait until its file system accepts them.
pub(super) struct PatientFile {
    file: FileBackend,
    /// The same open file, to reserve its space.
    space: File,
    /// The length that `redb` has asked for. The file may be longer. The next process then finds
    /// what a crash before the truncation would have left, which `redb` accepts.
    len: AtomicU64,
    /// Whether the file has yet to get the reserve for its length.
    lacks_reserve: AtomicBool,
    unflushed: Mutex<Unflushed>,
    patience: Arc<Patience>,
}

impl std::fmt::Debug for PatientFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl PatientFile {
    pub(super) fn new(file: File, patience: Arc<Patience>) -> Result<Self, redb::DatabaseError> {
        let space = file.try_clone()?;
        let file = FileBackend::new(file);
        Ok(PatientFile {
            len: AtomicU64::new(file.len()?),
            file,
            space,
            lacks_reserve: AtomicBool::new(true),
            unflushed: Mutex::default(),
            patience,
        })
    }

    /// Allocates the file's holes and its reserve. `redb` grows by doubling, so a large file needs
    /// its own length again. If there is no space now, the next flush tries again.
    fn fill_reserve(&self) {
        if !self.lacks_reserve.load(Ordering::Acquire) {
            return;
        }

        let len = self.len.load(Ordering::Acquire);
        let wanted = (len + len.max(RESERVE_BYTES_MIN)).cast_signed();
        match fallocate(&self.space, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, wanted) {
            // Some file systems cannot reserve space.
            Ok(()) | Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => {
                self.lacks_reserve.store(false, Ordering::Release);
            }
            Err(error) => tracing::debug!("cannot reserve space for the store: {error}"),
        }
    }
}

impl StorageBackend for PatientFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.len.load(Ordering::Acquire))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let old_len = self.len.load(Ordering::Acquire);
        let file_len = self.file.len()?;

        // `redb` expects zeros in a part that it has given up and takes again.
        let reused_bytes = len.min(file_len).saturating_sub(old_len);
        if reused_bytes > 0 {
            self.write(old_len, &vec![0; reused_bytes as usize])?;
        }

        if len > file_len {
            self.patience.repeat(|| Ok(self.file.set_len(len)?))?;
            self.lacks_reserve.store(true, Ordering::Release);
        }
        self.len.store(len, Ordering::Release);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.fill_reserve();

        let mut unflushed = self.unflushed.lock();
        self.patience.repeat(|| {
            let (last, in_doubt) = unflushed.begin_flush();
            if in_doubt {
                for (offset, parts) in unflushed.writes() {
                    self.file.write(offset, &parts.concat())?;
                }
            }
            self.file.sync_data()?;
            unflushed.cover(last);
            Ok(())
        })?;
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.patience
            .repeat(|| Ok(self.file.write(offset, data)?))?;
        self.unflushed
            .lock()
            .push(offset, vec![Bytes::copy_from_slice(data)]);
        Ok(())
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    // Without these methods, `redb` would let a second process open the file.
    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn a_truncation_keeps_the_reserve() {
        let file = PatientFile::new(tempfile::tempfile().unwrap(), Arc::default()).unwrap();
        let allocated_bytes = || file.space.metadata().unwrap().blocks() * 512;
        file.set_len(1 << 20).unwrap();
        file.write(8192, b"old").unwrap();
        file.sync_data().unwrap();
        let before = allocated_bytes();
        assert!(before > RESERVE_BYTES_MIN);

        file.set_len(4096).unwrap();
        assert_eq!(file.len().unwrap(), 4096);
        assert_eq!(allocated_bytes(), before);

        file.set_len(2 << 20).unwrap();
        let mut reused = [1; 3];
        file.read(8192, &mut reused).unwrap();
        assert_eq!(reused, [0; 3]);
    }

    #[test]
    fn any_failed_write_is_reported_and_repeated() {
        let patience = Patience::default();
        let read_only = || Err(Errno::EROFS.into());
        assert!(patience.repeat(read_only).is_err());

        patience.is_on.store(true, Ordering::Release);
        let until_reported = || match &*patience.failure.borrow() {
            Some(failure) if !failure.lacks_space => Ok(()),
            _ => read_only(),
        };
        patience.repeat(until_reported).unwrap();
        assert_eq!(*patience.failure.borrow(), None);
    }
}
