//! Reads and writes the table of a disk's summary, and takes its space from the log.
//!
//! Invariants:
//! - Pages are written only under `checkpointing`, and are durable before the label that seals
//!   them.
//! - The table takes only blocks that hold no live record. One label makes the change, so a crash
//!   leaves either the old log or the new one.

use super::{Disk, write_label};
use crate::api::{BlockDevice, REGION_BLOCKS};
use crate::format::summary::{REGION, Seal, Stored};
use crate::format::{FEATURE_SUMMARY, Geometry, Label};
use crate::server::disk_core::DiskCore;
use crate::server::governor::Chore;
use crate::shell::disk::scattered::read_scattered;
use std::io;
use std::time::Duration;

/// A crash costs a scrub at most this much of its work.
const SAVE_EVERY: Duration = Duration::from_secs(30);
/// The pause while records lie in the space that the table needs.
const FIT_RETRY: Duration = Duration::from_secs(1);
/// The work that follows a start comes first.
const LEARN_AFTER: Duration = Duration::from_secs(300);

/// The block behind page 0. The pages count backwards from there.
fn table_end(geometry: &Geometry) -> u64 {
    geometry.log_start + geometry.log_blocks
}

/// Loads the summary of a disk that is being opened.
pub(crate) async fn load_summary(device: &dyn BlockDevice, core: &mut DiskCore) {
    let Stored::Table(seal) = core.label().summary.clone() else {
        // The zones cover only the size at formatting.
        if core.geometry.data_blocks != core.label().geometry.data_blocks {
            core.summary.forget(core.geometry.data_blocks);
        }
        return;
    };

    let start = table_end(&core.geometry) - u64::from(seal.pages);
    let blocks = Vec::from_iter(0..seal.pages);
    let reads = read_scattered(device, start, &blocks, |at| device.read(at, 1)).await;
    let mut pages = Vec::from_iter(reads.into_iter().map(|(_, read)| read.unwrap_or_default()));
    pages.reverse();

    let lost = core.summary.load(&seal, &pages);
    if lost > 0 {
        tracing::warn!(
            "{lost} blocks of the disk's summary are damaged or outdated; the daemon rebuilds them \
             from the tags"
        );
    }
}

/// Writes the changed pages of a disk that is being opened, and flushes them.
pub(super) async fn write_at_open(device: &dyn BlockDevice, core: &mut DiskCore) -> io::Result<()> {
    for (at, run) in super::runs(0, dirty_blocks(core), super::RUN_BLOCKS_MAX) {
        device.write(at, run).await?;
    }
    device.flush().await
}

/// Takes the changed pages, in the order of the disk: (block, contents).
fn dirty_blocks(core: &mut DiskCore) -> Vec<(u64, bytes::Bytes)> {
    let last = table_end(&core.geometry) - 1;
    let pages = core.summary.take_dirty().into_iter().rev();
    pages
        .map(|(number, page)| (last - u64::from(number), page))
        .collect()
}

impl Disk {
    /// Writes the changed pages. The caller holds `checkpointing`, and must flush.
    pub(super) async fn write_summary(&self) -> io::Result<()> {
        self.write_runs(0, self.with(dirty_blocks)).await
    }

    /// Gives the disk its table, and keeps that complete. The caller may drop this future only
    /// together with the disk.
    pub(crate) async fn keep_summary(&self) {
        let save = async {
            if let Err(error) = self.save_regularly().await {
                self.fault(&error);
            }
        };
        tokio::join!(save, self.learn_unknown());
    }

    async fn save_regularly(&self) -> io::Result<()> {
        while !self.is_faulted() {
            let pause = if self.fit_summary().await? {
                SAVE_EVERY
            } else {
                FIT_RETRY
            };
            self.save_summary().await?;
            let _ = tokio::time::timeout(pause, self.save_due.notified()).await;
        }
        Ok(())
    }

    /// Reads the tags of the regions that an upgrade, a crash or damage has left unknown. The next
    /// resync would otherwise have to, while a copy is missing.
    async fn learn_unknown(&self) {
        tokio::time::sleep(LEARN_AFTER).await;
        let end = self.with(|core| core.geometry.data_blocks) / REGION * REGION;
        let mut next = 0;
        loop {
            next = self.with(|core| core.summary.skip_known(next..end));
            if next == end {
                return;
            }

            let _turn = self.governor.turn(Chore::Scrub).await;
            if self.tags(next, REGION_BLOCKS).await.is_err() {
                return;
            }
            next += REGION;
        }
    }

    /// Stores the record of the scrub, and what the summary has learned without a write.
    pub(crate) async fn save_summary(&self) -> io::Result<()> {
        let _checkpointing = self.checkpointing.lock().await;
        if self.is_faulted() || self.with(|core| core.label().summary.blocks() == 0) {
            return Ok(());
        }

        let scrub = *self.scrub.borrow();
        if self.with(|core| core.summary.is_dirty()) {
            self.write_summary().await?;
            self.device.flush().await?;
        } else if self.with(|core| core.label().scrub == scrub) {
            return Ok(());
        }

        let _labelling = self.labelling.lock().await;
        let label = self.with(|core| Label {
            generation: core.label().generation + 1,
            summary: core.summary.seal(),
            scrub,
            ..core.label().clone()
        });
        write_label(&*self.device, &label).await?;
        self.with(|core| core.relabel(label));
        Ok(())
    }

    /// Gives the table the space that the disk's size needs. Returns false if records are in the
    /// way, so that the caller must try again.
    pub(crate) async fn fit_summary(&self) -> io::Result<bool> {
        let geometry = self.with(|core| core.geometry);
        let blocks = Seal::blocks_for(&geometry);
        if self.with(|core| core.label().summary.blocks()) >= blocks.into() {
            return Ok(true);
        }

        let _checkpointing = self.checkpointing.lock().await;
        let _appending = self.appending.write().await;
        let _labelling = self.labelling.lock().await;
        let ring = geometry.log_blocks - u64::from(blocks);
        if self.is_faulted() || !self.with(|core| core.shorten_log(ring)) {
            return Ok(false);
        }

        // The disk fails under the locks, so that no record relies on a label that it lacks.
        self.write_table(blocks)
            .await
            .inspect_err(|error| self.fault(error))?;
        Ok(true)
    }

    async fn write_table(&self, blocks: u32) -> io::Result<()> {
        self.with(|core| core.summary.enlarge(blocks));
        self.write_summary().await?;
        self.device.flush().await?;

        let mut label = self.with(|core| Label {
            features: core.label().features | FEATURE_SUMMARY,
            tail_pos: core.log().tail().pos,
            summary: core.summary.seal(),
            ..core.label().clone()
        });
        // Both copies get it. With the old label, a replay would wrap at the wrong place.
        for _ in 0..2 {
            label.generation += 1;
            write_label(&*self.device, &label).await?;
        }
        self.with(|core| core.relabel(label));
        Ok(())
    }
}
