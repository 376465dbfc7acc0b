//! Records and repairs the damage that the opening of a disk has found, and keeps both labels
//! usable afterwards.
//!
//! Invariants:
//! - Both labels record a doubt before anything erases its cause.
//! - No record overwrites one that a replay from the older label needs. So a bad sector in either
//!   label loses no write.
//!
//! Excludes: the replay (`open`), and the report to the cluster (`repairs::compare`).

use super::{Disk, summary, write_label};
use crate::api::BlockDevice;
use crate::format::halves::COPIES;
use crate::format::legacy::upgrade_labels;
use crate::format::scrub::ScrubRecord;
use crate::format::{FEATURE_SCATTERED, Label, read_label_copy, write_zeros};
use crate::server::disk_core::{DiskCore, Plan};
use crate::shell::devices::patient::PatientDevice;
use cluster::Epoch;
use std::io;
use std::sync::Arc;

/// Makes a disk ready for writes after its replay.
pub(super) async fn after_replay(device: &PatientDevice, core: &mut DiskCore) -> io::Result<()> {
    if let Some(front) = device.segmented().raw.front() {
        front.ssd().mend_labels().await?;
    }
    check_labels(device, core).await?;
    upgrade_labels(device, core.label()).await?;
    if core.is_doubtful {
        record_doubt(device, core).await?;
    }

    // A bad sector would look like a lost record if the log ended there at the next crash.
    let mut erased = std::mem::take(&mut core.log_damage.bad_free_blocks);
    if core.has_torn_record {
        erased.push(core.log().head().pos);
    }
    if erased.is_empty() {
        return Ok(());
    }
    for run in erased.chunk_by(|a, b| a + 1 == *b) {
        let first = core.geometry.log_start + run[0];
        write_zeros(device, first..first + run.len() as u64).await?;
    }
    device.flush().await
}

/// Rewrites a damaged copy of the label, and learns how much of the log the older copy needs.
async fn check_labels(device: &PatientDevice, core: &mut DiskCore) -> io::Result<()> {
    let ring = core.log().blocks();
    let tail = core.log().tail().pos;
    for at in 0..COPIES {
        if let Ok(copy) = read_label_copy(device, at).await {
            let needed = (tail + ring - copy.tail_pos % ring) % ring;
            core.older_label_blocks = core.older_label_blocks.max(needed);
        } else {
            tracing::warn!("copy {at} of the disk's label is damaged; rewriting it");
            let label = core.label().encode();
            device.write_and_flush(at, vec![label]).await?;
        }
    }
    Ok(())
}

/// Records that the disk may be missing writes. Everything on it must then be compared with other
/// copies, and a scrub finds the damaged blocks that have none.
async fn record_doubt(device: &PatientDevice, core: &mut DiskCore) -> io::Result<()> {
    core.summary.forget(core.geometry.data_blocks);
    summary::write_at_open(device, core).await?;
    let last = core.log().head().sequence - 1;
    let mut label = Label {
        epoch: Epoch(1),
        summary: core.summary.seal(),
        log_note: core.log_damage.note_for(core.label(), last),
        ..core.label().clone()
    };
    label.scrub.begin_again();

    let halves = &device.segmented().raw;
    if halves.is_out_of_step() {
        // Equal tags prove nothing now, so a resync must read the contents.
        label.copies = 0;
    }
    for _ in 0..COPIES {
        label.generation += 1;
        write_label(device, &label).await?;
    }
    core.relabel(label);

    if halves.is_out_of_step() {
        halves.bring_in_step().await?;
    }
    Ok(())
}

impl Disk {
    /// Replaces the older label if the planned batch is about to overwrite its tail. That happens
    /// only if the log goes all the way round between two checkpoints.
    pub(super) async fn protect_older_label(&self) -> io::Result<()> {
        let fits = |core: &mut DiskCore| core.older_label_blocks <= core.unplanned_blocks();
        if self.with(fits) {
            return Ok(());
        }

        // A checkpoint may be writing the next label already.
        let _labelling = self.labelling.lock().await;
        if self.with(fits) {
            return Ok(());
        }
        let label = self.with(|core| core.label().clone());
        self.write_label_for_batch(label).await
    }

    /// Gives the disk its feature before its first write to a scattered copy. An offline repair
    /// needs that too, and no older program can run a cluster that has such a copy.
    pub(super) async fn allow_scattered_records(&self, plan: &Plan) -> io::Result<()> {
        let mut records = plan.records.iter();
        if !records.any(|(record, ..)| record.places.are_scattered())
            || self.with(|core| core.label().features & FEATURE_SCATTERED != 0)
        {
            return Ok(());
        }

        let _labelling = self.labelling.lock().await;
        for _ in 0..COPIES {
            let mut label = self.with(|core| core.label().clone());
            label.features |= FEATURE_SCATTERED;
            self.write_label_for_batch(label).await?;
        }
        Ok(())
    }

    /// Makes the next label durable. The caller must hold `labelling`.
    async fn write_label_for_batch(&self, mut label: Label) -> io::Result<()> {
        label.generation += 1;
        let at = label.generation % COPIES;
        // This must not wait for the HDD behind a front.
        if self.has_front() {
            self.device.write_to_front(at, vec![label.encode()]).await?;
        } else {
            write_label(&*self.device, &label).await?;
        }
        self.with(|core| core.relabel(label));
        Ok(())
    }

    /// Records a clean stop, after which a bad sector behind the log's end hides no record.
    pub(super) async fn note_closed(self: &Arc<Self>) {
        let closed = |core: &mut DiskCore| {
            core.label_with(|label| {
                label.log_note.durable = core.log().head().sequence - 1;
                label.log_note.is_closed = true;
            })
        };
        self.relabel(closed).await;
    }

    /// Durably begins a scrub at the first block. Returns false if the disk has failed.
    pub(crate) async fn restart_scrub(self: &Arc<Self>) -> bool {
        self.scrub.send_modify(ScrubRecord::begin_again);
        let scrub = *self.scrub.borrow();
        self.relabel(move |core| core.label_with(|label| label.scrub = scrub))
            .await
    }
}
