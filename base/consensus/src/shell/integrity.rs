//! Checks the store's file before the daemon trusts it. `redb` verifies its checksums only on
//! demand.
//!
//! Invariants:
//! - The check works on a copy in memory, so a damaged file stays as it was found.
//! - `redb` panics on some damage. The check reports that like any other.
//!
//! Excludes: what becomes of a damaged store (`state`).

use super::redb_store::META;
use redb::backends::InMemoryBackend;
use redb::{Database, ReadableDatabase, ReadableTable, StorageBackend};
use std::cell::Cell;
use std::io;
use std::path::Path;

thread_local! {
    static IS_CHECKING: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is checking a store. A panic then shows damage, and must not end the
/// process.
pub fn is_checking() -> bool {
    IS_CHECKING.get()
}

/// Describes the damage of a store's file, if it has any.
pub(super) fn damage(path: &Path) -> io::Result<Option<String>> {
    let bytes = match std::fs::read(path) {
        Err(e) if e.raw_os_error() == Some(nix::errno::Errno::EIO as i32) => {
            return Ok(Some(e.to_string()));
        }
        read => read?,
    };
    IS_CHECKING.set(true);
    let checked = std::panic::catch_unwind(|| check(&bytes).err().map(|e| e.to_string()));
    IS_CHECKING.set(false);
    Ok(checked.unwrap_or_else(|_| Some("its structure is broken".into())))
}

fn check(bytes: &[u8]) -> Result<(), redb::Error> {
    let copy = InMemoryBackend::new();
    copy.set_len(bytes.len() as u64)?;
    copy.write(0, bytes)?;
    let mut database = Database::builder().create_with_backend(copy)?;
    database.check_integrity()?;

    // Every store has a version. An emptied one would otherwise pass for that of a new node, and
    // vote a second time.
    let has_version = database
        .begin_read()?
        .open_table(META)?
        .get("version")?
        .is_some();
    if has_version {
        Ok(())
    } else {
        Err(redb::Error::Corrupted("it has no version".into()))
    }
}
