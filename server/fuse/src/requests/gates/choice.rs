//! Decides which descriptors write through the kernel's pages.
//!
//! The kernel chooses the place of an append from its own size, before the announcement. If another
//! node has just appended, local readers can see the record in the wrong place for a moment. `open`
//! does not show `RWF_APPEND`, or an `O_APPEND` that `fcntl` sets later. So by default only those
//! files get a gate that one node has to itself.
//!
//! Invariant: a file gets no gate while it has a direct writer. Once it has one, each descriptor
//! that can use the pages joins it.

use crate::caller::{Actor, NfsServer, Recognition, Thread};
use crate::handles;
use crate::kernel::cached::gates::Beginning;
use crate::requests::context::Context;
use fs::{Attributes, FsError, Ino};
use fuser::{FileHandle, OpenAccMode, OpenFlags};
use nix::libc::{O_APPEND, O_DIRECT, O_DSYNC};
use parking_lot::Mutex;
use sld::TokenPin;
use std::ffi::OsStr;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// SQLite mostly appends to these files, in records that the kernel would split. Or it maps them.
const LOG_SUFFIXES: [&[u8]; 3] = [b"-wal", b"-shm", b"-journal"];
/// PostgreSQL names each file of its log by this many hexadecimal digits. It only writes them.
const POSTGRES_LOG_DIGITS: usize = 24;
/// How a database of SQLite begins (<https://sqlite.org/fileformat.html>).
const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";
/// Its header has `SQLITE_WAL_MODE` at this offset if its users take turns.
const SQLITE_MODE_AT: usize = 18;
const SQLITE_WAL_MODE: u8 = 2;
/// Its size is a multiple of this.
const SQLITE_PAGE_BYTES_MIN: u64 = 512;
/// How the names of the processes begin that get no gate. Samba works for other machines. InnoDB
/// sets `O_DIRECT` after its open, and each such read would wait for the gate.
const DIRECT_PROGRAMS: [&str; 3] = ["smbd", "mysqld", "mariadbd"];
/// These store into no mapping of their files.
const UNMAPPING_PROGRAMS: [&str; 1] = ["postgres"];
/// In these versions of Linux, the write-back of a mapped page can put zeros in the place of a
/// buffered write that extends the file inside that page (`iomap_writeback_handle_eof`).
const ZEROING_KERNELS: Range<(u32, u32)> = (6, 17)..(7, 3);
/// For this long after a gate has failed to close, no file gets a new one.
const FAILURE_LASTS: Duration = Duration::from_secs(60);

/// Returns whether the file system has the setting `cache=always`.
pub type CachesAlways = Arc<dyn Fn() -> bool + Send + Sync>;

/// Returns the directories of the services that this node runs, from the file system's root.
pub type ServiceDirectories = Arc<dyn Fn() -> Vec<PathBuf> + Send + Sync>;

/// What the gates of a mount share.
pub(crate) struct Gates {
    caches_always: CachesAlways,
    service_directories: ServiceDirectories,
    /// The kernel may be one of the `ZEROING_KERNELS`.
    zeroes_appends: bool,
    pins: AtomicU64,
    failed_at: Mutex<Option<Instant>>,
}

/// The way of a new descriptor's writes.
pub(crate) enum Entrance {
    Direct,
    /// Through the pages without a gate, so that each write makes them old.
    Ungated,
    /// Through the pages, behind a gate. A new gate that may be open gets this pin.
    Gate(Option<TokenPin>),
}

fn zeroes_appends(version: Option<(u32, u32)>) -> bool {
    version.is_none_or(|version| ZEROING_KERNELS.contains(&version))
}

impl Gates {
    pub(crate) fn new(caches_always: CachesAlways, directories: ServiceDirectories) -> Gates {
        Gates {
            caches_always,
            service_directories: directories,
            zeroes_appends: zeroes_appends(linux::kernel_version()),
            pins: AtomicU64::new(0),
            failed_at: Mutex::default(),
        }
    }

    pub(super) fn next_pin(&self) -> u64 {
        self.pins.fetch_add(1, Relaxed)
    }

    pub(super) fn note_failure(&self, error: &io::Error) {
        if !self.has_failed() {
            tracing::warn!(%error, "cannot close a write gate, so new descriptors get none");
        }
        *self.failed_at.lock() = Some(Instant::now());
    }

    fn has_failed(&self) -> bool {
        let failed_at = *self.failed_at.lock();
        failed_at.is_some_and(|at| at.elapsed() < FAILURE_LASTS)
    }
}

/// A log would pay for the gate with each commit, and gain nothing.
fn is_name_of_log(name: &[u8]) -> bool {
    let is_of_postgres =
        name.len() == POSTGRES_LOG_DIGITS && name.iter().all(u8::is_ascii_hexdigit);
    is_of_postgres || LOG_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

fn runs_one_of(actor: &Actor, programs: &[&str]) -> bool {
    let name = Thread(actor.process).program().unwrap_or_default();
    programs.iter().any(|known| name.starts_with(known))
}

impl Context {
    /// The way of the writes through a file that a program creates.
    pub(crate) async fn entrance_of_made(
        &self,
        actor: &Actor,
        file: &Attributes,
        flags: OpenFlags,
    ) -> Entrance {
        // A program that appends or asks for direct I/O needs the exact end or bytes.
        let is_exact = flags.0 & (O_APPEND | O_DIRECT) != 0;
        if flags.acc_mode() != OpenAccMode::O_RDWR || is_exact || self.border.is_some() {
            return Entrance::Direct;
        }

        // Before Linux 6.6, programs could not map a file through a direct descriptor.
        let must_cache = !self.maps_direct.load(Relaxed);
        let node = file.ino.0;
        let is_gated = if !self.can_ask() {
            false
        } else if must_cache {
            true
        } else if self.loss_guard.has_spoiled(node) {
            // A spoiled handle would show the pages that this one reads in.
            false
        } else {
            // The box keeps the futures of all other opens small.
            self.cache.gate(node).is_some() || Box::pin(self.wants_gate(actor, file, flags)).await
        };
        match (is_gated, must_cache) {
            (true, _) => Entrance::Gate(None),
            (false, true) => Entrance::Ungated,
            (false, false) => Entrance::Direct,
        }
    }

    /// The same for an OPEN. Its reply has no attributes, so the first write may not announce
    /// itself.
    pub(crate) async fn entrance_of_opened(
        &self,
        actor: &Actor,
        file: &Attributes,
        flags: OpenFlags,
    ) -> Result<Entrance, FsError> {
        let entrance = self.entrance_of_made(actor, file, flags).await;
        if !matches!(entrance, Entrance::Gate(_)) {
            return Ok(entrance);
        }

        if self.mappings.retained(file.ino.0).is_some() {
            // No READ will precede a store into the pages that stay.
            self.await_tripwire().await;
        }
        let has_gate = || self.cache.gate(file.ino.0).is_some();
        let pin = Box::pin(self.pin_token(file.ino, has_gate)).await?;
        Ok(Entrance::Gate(pin))
    }

    /// Whether a file without a gate should get one.
    async fn wants_gate(&self, actor: &Actor, file: &Attributes, flags: OpenFlags) -> bool {
        // A synchronous write into the pages needs a second request.
        if flags.0 & O_DSYNC != 0
            || self.has_writer(file.ino.0)
            || self.siblings.has_others()
            || self.gates.has_failed()
            || actor.nfs_server != NfsServer::None
        {
            return false;
        }

        // After an error the descriptor stays direct, and its program gets the error later.
        let is_own = (self.gates.caches_always)()
            || self.fs.is_exclusive_here(file.ino).await == Ok(true)
            || self.belongs_to_service(actor, file.ino).await == Ok(true);
        let is_safe = || !self.gates.zeroes_appends || runs_one_of(actor, &UNMAPPING_PROGRAMS);
        // SQLite maps its database only for reading.
        let is_wanted = is_own && is_safe() || self.is_taken_in_turns(file).await == Ok(true);
        is_wanted
            && !runs_one_of(actor, &DIRECT_PROGRAMS)
            && self.is_log(file.ino).await == Ok(false)
            && self.invalidator.can_recognise().await.is_ok()
    }

    async fn belongs_to_service(&self, actor: &Actor, file: Ino) -> Result<bool, FsError> {
        let is_known = actor.session.is_some() && actor.recognition == Recognition::Known;
        if !actor.is_of_service || !is_known || !self.fs.disk().is_open_only_here(file.object()) {
            return Ok(false);
        }

        let directories = (self.gates.service_directories)();
        if directories.is_empty() {
            return Ok(false);
        }

        let Some(path) = self.fs.path_of(file).await? else {
            return Ok(false);
        };
        let path = Path::new(OsStr::from_bytes(&path));
        Ok(directories.iter().any(|own| path.starts_with(own)))
    }

    /// Whether a file is a database of SQLite in WAL mode. LMDB reads only through its mapping.
    async fn is_taken_in_turns(&self, file: &Attributes) -> Result<bool, FsError> {
        let has_pages = file.size > 0 && file.size.is_multiple_of(SQLITE_PAGE_BYTES_MIN);
        if !has_pages || self.locks.is_none() {
            return Ok(false);
        }

        let length = SQLITE_MODE_AT as u32 + 1;
        let head = self.fs.read_unnoticed(file.ino, 0, length).await?;
        let head = head.contiguous();
        Ok(head.starts_with(SQLITE_MAGIC) && head.get(SQLITE_MODE_AT) == Some(&SQLITE_WAL_MODE))
    }

    async fn is_log(&self, file: Ino) -> Result<bool, FsError> {
        let names = self.fs.remembered_names(file).await?;
        let mut names = names.iter().filter_map(|(_, name)| name.as_ref());
        Ok(names.any(|name| is_name_of_log(name)))
    }

    /// Adds a new handle to its file's gate. `is_made`: the reply has the file's attributes.
    pub(crate) fn join_gate(
        &self,
        file: &Attributes,
        handle: FileHandle,
        pin: Option<TokenPin>,
        is_made: bool,
    ) {
        let node = file.ino.0;
        let found = Self::data(file);
        let join = |beginning| self.cache.join_gate(node, handle, found, beginning);
        match pin {
            Some(pin) => {
                self.place_pin(node, pin, |pin| join(Beginning::Pinned(pin)));
                self.warn_siblings(node);
            }
            None if is_made => drop(join(Beginning::Closed)),
            // The file has had a gate a moment ago.
            None => drop(join(Beginning::Late)),
        }
        self.cache.note_mode(node, file.mode);
    }

    /// Adds a handle whose writes this daemon has not seen announced.
    pub(crate) fn inherit_gate(&self, node: u64, handle: FileHandle) {
        drop(self.cache.join_gate(node, handle, None, Beginning::Late));
    }

    /// Before Linux 6.6, the handles of rc.4 write through the pages too.
    pub(super) fn admit_unannounced(&self, node: u64, handle: FileHandle) {
        if self.can_ask() {
            self.inherit_gate(node, handle);
            self.cache.make_gate_late(node);
            self.begin_closing(node);
        }
    }

    /// Call this when a handle that could write has been closed.
    pub(crate) fn leave_gate(&self, node: u64, handle: FileHandle) {
        if handles::maps_past_pages(handle) {
            self.cache.expect_drop(node, 0);
        }
        drop(self.cache.leave_gate(node, handle));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn kernels_with_iomap_can_zero_appends() {
        let versions = [
            Some((6, 16)),
            Some((6, 18)),
            Some((7, 2)),
            Some((7, 3)),
            None,
        ];
        assert_eq!(
            versions.map(super::zeroes_appends),
            [false, true, true, false, true]
        );
    }
}
