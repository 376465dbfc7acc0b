//! Reports the lost changes of a file to `fsync`, `close` and `rename`.
//!
//! Only `fsync` clears a report. Programs often ignore the result of `close`, and the kernel drops it in `exec` and `exit`.
//!
//! | call | fails |
//! |---|---|
//! | `fsync` | once for each handle that could write at the time of the loss, and for the first caller in any case |
//! | `close` | for such a handle until its `fsync`, and for the first writer in any case |
//! | `rename` | once, because a program that saves by rename would publish the file without its changes |
//!
//! Invariants:
//! - The disk knows which losses no `fsync` has reported, and limits their number. This table follows it.
//! - The ledger mirrors the table, so that the reports outlive the daemon.
//!
//! Excludes: which handles owe a report (`handles`), and `syncfs` (`loss_reports`).

use super::context::Context;
use super::handles;
use crate::shell::crash::ledger::Fact;
use crate::shell::serve::Peer;
use crate::{FsError, Ino};
use fuser::FileHandle;
use parking_lot::Mutex;
use sld::{Disk, DiskError};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

const LOST: FsError = FsError::Disk(DiskError::Lost);
/// Refused pages of a file count as one loss while they follow each other within this time.
const ONE_LOSS: Duration = Duration::from_secs(60);

/// Whether a `close` and a `rename` have failed because of a file's last loss.
#[derive(Debug, Default)]
struct Warned {
    close: bool,
    rename: bool,
}

/// The inodes whose loss no `fsync` has reported.
#[derive(Debug, Default)]
pub(crate) struct LostFiles {
    files: Mutex<HashMap<Ino, Warned>>,
    /// The files whose mapped pages the mount has refused within `ONE_LOSS`.
    dropped: Mutex<HashMap<Ino, Instant>>,
}

impl LostFiles {
    /// The table, for the next daemon.
    pub(crate) fn facts(&self) -> Vec<Fact> {
        self.files.lock().keys().map(|ino| Fact::Unreported { ino: ino.0 }).collect()
    }
}

impl<D: Disk> Context<D> {
    /// Records that the disk has lost changes of an inode.
    pub(crate) fn note_loss(&self, ino: Ino) {
        self.handles.lose_data(self.identity.node(ino));
        let mut files = self.lost_files.files.lock();
        files.insert(ino, Warned::default());
        self.ledger.note(Fact::Unreported { ino: ino.0 });
    }

    /// Records that the mount has refused mapped pages of a file. No program waits for the error.
    pub(crate) fn drop_stores(&self, ino: Ino) {
        let is_news = {
            let mut dropped = self.lost_files.dropped.lock();
            dropped.retain(|_, at| at.elapsed() < ONE_LOSS);
            dropped.insert(ino, Instant::now()).is_none()
        };
        if is_news {
            self.fs.disk().inherit_losses(&[ino.object()]);
        } else {
            self.fs.disk().restore_loss(ino.object());
            self.note_loss(ino);
        }
        // The kernel keeps the pages, and would show them to readers.
        self.cache.outdate_pages(ino.0);
        self.revoked(ino.0, None);
    }

    /// Takes over the reports that the previous daemon still owed.
    pub(crate) fn restore_losses(&self, facts: &[Fact]) {
        for &fact in facts {
            if let Fact::Unreported { ino } = fact {
                self.fs.disk().restore_loss(Ino(ino).object());
                self.lost_files.files.lock().insert(Ino(ino), Warned::default());
                self.ledger.note(fact);
            }
        }
    }

    /// Forgets an inode's loss if the disk has: an `fsync` has reported it, or the number belongs to a new inode.
    pub(crate) fn settle_loss(&self, ino: Ino) {
        let mut files = self.lost_files.files.lock();
        if files.contains_key(&ino) && !self.fs.disk().has_loss(ino.object()) {
            files.remove(&ino);
            self.ledger.erase(Fact::Unreported { ino: ino.0 });
        }
    }

    /// Like `settle_loss`, for all inodes.
    pub(crate) fn settle_losses(&self) {
        let all: Vec<Ino> = self.lost_files.files.lock().keys().copied().collect();
        all.into_iter().for_each(|ino| self.settle_loss(ino));
    }

    /// Whether an inode has an unreported loss that this kind of call meets for the first time.
    fn is_first_warning(&self, ino: Ino, call: impl FnOnce(&mut Warned) -> &mut bool) -> bool {
        self.fs.disk().has_loss(ino.object())
            && !std::mem::replace(call(self.lost_files.files.lock().entry(ino).or_default()), true)
    }

    /// The result of `close`.
    pub(crate) fn warn_at_close(&self, ino: Ino, handle: FileHandle) -> Result<(), FsError> {
        let is_lost = handles::is_direct(handle)
            && (self.is_first_warning(ino, |warned| &mut warned.close) | self.handles.owes_report(handle));
        if is_lost { Err(LOST) } else { Ok(()) }
    }

    /// Call this before the file with this name is renamed.
    pub(crate) async fn warn_at_rename(&self, dir: Ino, name: &[u8]) -> Result<(), FsError> {
        if self.lost_files.files.lock().is_empty() {
            return Ok(());
        }
        match self.fs.lookup(dir, name).await {
            Ok(found) if self.is_first_warning(found.ino, |warned| &mut warned.rename) => Err(LOST),
            _ => Ok(()),
        }
    }

    /// Makes a file durable, or a directory if there is no handle. Also reports an earlier loss.
    pub(crate) async fn sync(&self, ino: Ino, handle: Option<FileHandle>, data_only: bool) -> Result<(), FsError> {
        let (began, mark) = (self.twins.begin(), self.fs.disk().last_commit());
        let synced = self.fs.fsync(ino, data_only).await;
        if synced.is_ok() {
            self.twins.durable(began, self.identity.node(ino));
            self.fence.synced(ino, mark);
        }
        self.settle_loss(ino);
        if matches!(synced, Ok(()) | Err(LOST)) && handle.is_some_and(|handle| self.handles.report_loss(handle)) {
            return Err(LOST);
        }
        synced
    }
}
