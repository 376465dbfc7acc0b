//! Reports the lost changes of a file to `fsync`, `close` and `rename`.
//!
//! Only `fsync` clears a report. Programs often ignore the result of `close`, and the kernel drops it in `exec` and `exit`.
//!
//! | call | fails |
//! |---|---|
//! | `fsync` | once for each handle that could write at the time of the loss, and for the first caller in any case |
//! | `close` | for such a handle until its `fsync` or an acknowledgement, and for the first writer in any case |
//! | `rename` | once, because a program that saves by rename would publish the file without its changes |
//!
//! Invariants:
//! - The disk knows which losses no `fsync` has reported, and limits their number. This table follows it.
//! - The ledger mirrors the table, so that the reports outlive the daemon, and the next one repeats no warning.
//!
//! Excludes: which handles owe a report (`handles`), and `syncfs` (`loss_reports`).

use super::context::Context;
use super::handles;
use super::peer::Peer;
use crate::outlive::ledger::{Fact, Report};
use fs::{FsError, Ino};
use fuser::FileHandle;
use parking_lot::Mutex;
use sld::{DiskError, FlushTarget};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const LOST: FsError = FsError::Disk(DiskError::Lost);
/// Refused pages of a file count as one loss while they follow each other within this time.
const ONE_LOSS: Duration = Duration::from_secs(60);

/// The inodes whose loss no `fsync` has reported.
#[derive(Debug, Default)]
pub(crate) struct LostFiles {
    files: Mutex<HashMap<Ino, Report>>,
    /// The files whose mapped pages the mount has refused within `ONE_LOSS`.
    dropped: Mutex<HashMap<Ino, Instant>>,
    /// Whether an administrator has acknowledged all losses so far.
    are_acknowledged: AtomicBool,
    /// Whether the mount refuses the mapped pages that would have to wait, because the daemon stops.
    pub(crate) refuses_stores: watch::Sender<bool>,
}

impl LostFiles {
    /// Ends the repeated warnings of `close`. A script never syncs its log, and each of its commands closes that handle.
    pub(crate) fn acknowledge(&self) {
        self.are_acknowledged.store(true, SeqCst);
    }

    /// Whether an inode's loss concerns another generation than this one.
    fn concerns_other(&self, ino: Ino, generation: u64) -> bool {
        self.files.lock().get(&ino).and_then(|report| report.generation).is_some_and(|lost| lost != generation)
    }
}

impl Context {
    /// Changes an entry of the table, and the ledger with it.
    fn set_report(&self, files: &mut HashMap<Ino, Report>, ino: Ino, report: Option<Report>) {
        let before = match report {
            Some(report) => {
                self.ledger.note(Fact::Unreported { ino: ino.0, report });
                files.insert(ino, report)
            }
            None => files.remove(&ino),
        };
        if let Some(report) = before.filter(|_| before != report) {
            self.ledger.erase(Fact::Unreported { ino: ino.0, report });
        }
    }

    /// Records that the disk has lost changes of an inode.
    pub(crate) fn note_loss(&self, ino: Ino) {
        let node = self.identity.node(ino);
        self.lost_files.are_acknowledged.store(false, SeqCst);
        self.handles.lose_data(node);
        // Another mount may have changed a generation that this one has never seen.
        let generation = self.cache.generation(node).filter(|_| ino != self.fs.root() && !self.siblings.has_others());
        self.set_report(&mut self.lost_files.files.lock(), ino, Some(Report { generation, ..Report::default() }));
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
        self.hide_stores(ino);
    }

    /// Purges refused pages. The kernel keeps them, and would show them to readers.
    pub(crate) fn hide_stores(&self, ino: Ino) {
        self.cache.outdate_pages(ino.0);
        self.revoked(ino.0, None);
    }

    /// Takes over the reports that the previous daemon still owed.
    pub(crate) fn restore_losses(&self, facts: &[Fact]) {
        for &fact in facts {
            if let Fact::Unreported { ino, report } = fact {
                self.fs.disk().restore_loss(Ino(ino).object());
                self.set_report(&mut self.lost_files.files.lock(), Ino(ino), Some(report));
            }
        }
    }

    /// Forgets an inode's loss if the disk has: an `fsync` has reported it, or the number belongs to a new inode.
    pub(crate) fn settle_loss(&self, ino: Ino) {
        let mut files = self.lost_files.files.lock();
        if files.contains_key(&ino) && !self.fs.disk().has_loss(ino.object()) {
            self.set_report(&mut files, ino, None);
        }
    }

    /// Forgets a loss if another node has given the inode's number to a new file, which has this generation.
    pub(crate) async fn spare_successor(&self, ino: Ino, generation: u64) {
        let concerns_other = || self.lost_files.concerns_other(ino, generation);
        if !concerns_other() {
            return;
        }
        // The box keeps the futures of all other look-ups small.
        Box::pin(async {
            if self.fs.attributes(ino).await.is_ok_and(|now| now.generation == generation) && concerns_other() {
                // The disk forgets a loss when it has reported it.
                let _ = self.fs.disk().flush(&[FlushTarget::Object(ino.object())]).await;
                self.settle_loss(ino);
            }
        })
        .await;
    }

    /// Like `settle_loss`, for all inodes.
    pub(crate) fn settle_losses(&self) {
        let all: Vec<Ino> = self.lost_files.files.lock().keys().copied().collect();
        all.into_iter().for_each(|ino| self.settle_loss(ino));
    }

    /// Whether an inode has an unreported loss that this kind of call meets for the first time.
    fn is_first_warning(&self, ino: Ino, call: impl FnOnce(&mut Report) -> &mut bool) -> bool {
        if !self.fs.disk().has_loss(ino.object()) {
            return false;
        }
        let mut files = self.lost_files.files.lock();
        let mut report = files.get(&ino).copied().unwrap_or_default();
        let was_warned = std::mem::replace(call(&mut report), true);
        self.set_report(&mut files, ino, Some(report));
        !was_warned
    }

    /// The result of `close`.
    pub(crate) fn warn_at_close(&self, ino: Ino, handle: FileHandle) -> Result<(), FsError> {
        let owes = || !self.lost_files.are_acknowledged.load(SeqCst) && self.handles.owes_report(handle);
        let is_lost = handles::is_direct(handle) && (self.is_first_warning(ino, |report| &mut report.at_close) || owes());
        if is_lost { Err(LOST) } else { Ok(()) }
    }

    /// Call this before the file with this name is renamed.
    pub(crate) async fn warn_at_rename(&self, dir: Ino, name: &[u8]) -> Result<(), FsError> {
        if self.lost_files.files.lock().is_empty() {
            return Ok(());
        }
        match self.fs.lookup(dir, name).await {
            Ok(found) if self.is_first_warning(found.ino, |report| &mut report.at_rename) => Err(LOST),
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
