//! Reports the lost changes of a file to `fsync`, `close` and `rename`. A failed write-back of
//! mapped pages is such a loss, because no program waits for its result.
//!
//! Only `fsync` clears a report. Programs often ignore the result of `close`, and the kernel drops
//! it in `exec` and `exit`. After a [`WritebackFailure`], emptying the file clears the report too.
//!
//! - `fsync` fails once for each handle that could write at the time of the loss. It also fails for
//!   the first caller, unless its service has started afresh, or a file server has opened the file.
//! - `close` fails for such a handle until its `fsync` or an acknowledgement. It fails for the
//!   first writer in any case.
//! - `rename` fails once, because a program that saves by rename would publish the file without its
//!   changes.
//!
//! Invariant: the disk knows which losses no `fsync` has reported, and limits their number. The
//! mount's table follows it.
//!
//! Excludes: the table (`loss_guard`), the requests (`fsync`, `close`), and `syncfs`
//! (`loss_reports`).

use crate::caller::Actor;
use crate::handles;
use crate::loss_guard::Lost;
use crate::mount_state::{Report, WritebackFailure};
use crate::requests::context::Context;
use crate::requests::upcalls::MountUpcalls;
use fs::{FsError, Ino};
use fuser::FileHandle;
use sld::{DiskError, FlushTarget};
use std::collections::BTreeSet;

pub(super) const LOST: FsError = FsError::Disk(DiskError::Lost);

impl Context {
    /// Records that the disk has lost changes of these inodes.
    pub(crate) fn note_losses(&self, files: &BTreeSet<Ino>) {
        self.loss_guard.losses().owe(files);
        for &ino in files {
            // Another mount may have changed a generation that this one has never seen.
            let generation = self
                .cache
                .generation(ino.0)
                .filter(|_| ino != self.fs.root() && !self.siblings.has_others());
            let report = Report {
                generation,
                ..Report::default()
            };
            self.loss_guard.losses().reports.insert(ino, report);
        }
    }

    /// Handles the failed write-back of mapped pages, and returns the error for the kernel. The
    /// kernel never sends these pages again, and only `msync` or `close` would show that error.
    pub(crate) fn note_failed_writeback(
        &self,
        ino: Ino,
        handle: FileHandle,
        mut error: FsError,
    ) -> FsError {
        if self.loss_guard.is_spoiled(ino.0, handle) {
            let earlier = self.loss_guard.losses().writeback_failure(ino);
            if let Some(failure) = earlier {
                self.fail_writeback(ino, failure);
                // `msync` returns the last error, which should still name the cause.
                error = failure.error();
            } else {
                self.drop_writeback(ino);
            }
        } else {
            match &error {
                // A flag of `chattr` or the role forbids these stores, or their file is gone.
                FsError::NotPermitted | FsError::ReadOnly | FsError::Stale => {}
                FsError::NoSpace => self.fail_writeback(ino, WritebackFailure::NoSpace),
                FsError::OverQuota => self.fail_writeback(ino, WritebackFailure::OverQuota),
                FsError::Conflict => self.fail_writeback(ino, WritebackFailure::Conflict),
                FsError::Refused | FsError::Disk(_) if !error.is_damage() => {
                    self.drop_writeback(ino)
                }
                _ => {
                    tracing::warn!(%ino, %error, "cannot write the pages of a mapping");
                    self.fail_writeback(ino, WritebackFailure::Other);
                }
            }
        }

        self.purge_lost_pages(ino);
        error
    }

    /// The mount has refused mapped pages of a file, or has lost its disk. That is a loss like
    /// those of a cut-off.
    pub(crate) fn drop_writeback(&self, ino: Ino) {
        let generation = self.cache.generation(ino.0).unwrap_or(0);
        if self.loss_guard.drop_pages(ino, generation) {
            self.fs.disk().inherit_losses(&[ino.object()]);
        }
    }

    /// A file cannot take its mapped pages. That concerns no other file, so the disk raises no
    /// alarm for the whole file system.
    fn fail_writeback(&self, ino: Ino, failure: WritebackFailure) {
        let generation = self.cache.generation(ino.0).unwrap_or(0);
        if !self.loss_guard.fail_writeback(ino, generation, failure) {
            return;
        }

        self.fs.disk().restore_loss(ino.object());
        self.note_losses(&[ino].into());
        if let Some(report) = self.on_loss.get() {
            report(Lost::Writeback {
                ino,
                generation: Some(generation).filter(|known| *known != 0),
                failure,
            });
        }
    }

    /// A program has truncated a file to nothing, so the file lacks no earlier data any more.
    pub(crate) async fn note_emptied(&self, ino: Ino) {
        let has_failed_writeback = self.loss_guard.losses().writeback_failure(ino).is_some();
        self.loss_guard.losses().emptied(ino);
        if !has_failed_writeback {
            return;
        }

        // This also makes the truncation durable. The box keeps all other futures small.
        Box::pin(self.forget_loss(ino)).await;
        if let Some(report) = self.on_loss.get() {
            report(Lost::Emptied(ino));
        }
    }

    /// Purges the pages of a file that has lost data. The kernel would show them to readers.
    pub(crate) fn purge_lost_pages(&self, ino: Ino) {
        self.cache.outdate_pages(ino.0);
        self.revoked(ino.0, None);
    }

    fn unreported(&self) -> Vec<Ino> {
        self.loss_guard.losses().reports.keys().copied().collect()
    }

    /// Tells the disk of the reports that the previous daemon still owed.
    pub(crate) fn restore_losses(&self) {
        for ino in self.unreported() {
            self.fs.disk().restore_loss(ino.object());
        }
    }

    /// Forgets an inode's loss if the disk has: an `fsync` has reported it, or the number belongs
    /// to a new inode.
    pub(crate) fn settle_loss(&self, ino: Ino) {
        // The disk locks the table while it holds its own lock. So this cannot ask under the
        // table's lock, and asks twice.
        let has_loss = || self.fs.disk().has_loss(ino.object());
        if !self.loss_guard.losses().reports.contains_key(&ino) || has_loss() {
            return;
        }

        let report = self.loss_guard.losses().reports.remove(&ino);
        if let Some(Report { generation, .. }) = report
            && has_loss()
        {
            let report = Report {
                generation,
                ..Report::default()
            };
            self.loss_guard.losses().reports.insert(ino, report);
        }
    }

    /// Forgets a loss if another node has given the inode's number to a new file, which has this
    /// generation.
    pub(crate) async fn spare_successor(&self, ino: Ino, generation: u64) {
        let concerns_other = || {
            self.loss_guard
                .losses()
                .reports
                .get(&ino)
                .and_then(|report| report.generation)
                .is_some_and(|lost| lost != generation)
        };
        if !concerns_other() {
            return;
        }

        // The box keeps the futures of all other look-ups small.
        Box::pin(async {
            if self
                .fs
                .attributes(ino)
                .await
                .is_ok_and(|now| now.generation == generation)
                && concerns_other()
            {
                self.forget_loss(ino).await;
            }
        })
        .await;
    }

    /// Ends the report of a file for the next run of the service that lost its contents. That run
    /// recovers as after a power failure, and an error from its first `fsync` would stop it again.
    ///
    /// A file server is spared too, because its clients repeat what no server has confirmed.
    pub(crate) async fn spare_fresh_run(&self, actor: &Actor, ino: Ino) {
        let is_served = self.border.is_some() && self.fs.disk().has_loss(ino.object());
        if is_served || self.loss_guard.losses().starts_afresh(actor, ino) {
            // The box keeps the futures of all other opens small.
            Box::pin(self.forget_loss(ino)).await;
        }
    }

    async fn forget_loss(&self, ino: Ino) {
        // The disk forgets a loss when it has reported it.
        let _ = self
            .fs
            .disk()
            .flush(&[FlushTarget::Object(ino.object())])
            .await;
        self.settle_loss(ino);
    }

    /// Like `settle_loss`, for all inodes.
    pub(crate) fn settle_losses(&self) {
        for ino in self.unreported() {
            self.settle_loss(ino);
        }
    }

    /// Whether an inode has an unreported loss that this kind of call meets for the first time.
    fn is_first_warning(&self, ino: Ino, call: impl FnOnce(&mut Report) -> &mut bool) -> bool {
        if !self.fs.disk().has_loss(ino.object()) {
            return false;
        }
        let mut losses = self.loss_guard.losses();
        let mut report = losses.reports.get(&ino).copied().unwrap_or_default();
        let was_warned = std::mem::replace(call(&mut report), true);
        losses.reports.insert(ino, report);
        !was_warned
    }

    /// The result of `close`.
    pub(crate) fn warn_at_close(&self, ino: Ino, handle: FileHandle) -> Result<(), FsError> {
        // A script never syncs its log, and each of its commands closes that handle. So an
        // acknowledgement ends the repetitions.
        let owes = || {
            let losses = self.loss_guard.losses();
            !losses.are_acknowledged && losses.owed.contains_key(&handle.0)
        };
        let is_lost = handles::is_direct(handle)
            && (self.is_first_warning(ino, |report| &mut report.at_close) || owes());
        if is_lost { Err(LOST) } else { Ok(()) }
    }

    /// Call this before the file with this name is renamed.
    pub(crate) async fn warn_at_rename(&self, dir: Ino, name: &[u8]) -> Result<(), FsError> {
        if self.loss_guard.losses().reports.is_empty() {
            return Ok(());
        }
        match self.fs.lookup(dir, name).await {
            Ok(found) if self.is_first_warning(found.ino, |report| &mut report.at_rename) => {
                Err(LOST)
            }
            _ => Ok(()),
        }
    }
}
