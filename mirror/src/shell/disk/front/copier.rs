//! Copies a front to its new place, without the tags that were never written, and around bad
//! sectors.
//!
//! Invariants:
//! - The new place shows no tag of an earlier front, although that had the same salts.
//! - An unreadable block never turns into a wrong one. The copier takes it from memory, marks its
//!   tags as lost, or waits until the log no longer needs it.
//!
//! Excludes: the writes of programs meanwhile, and the last step (`split::moving`).

use super::{Disk, MoveProgress};
use crate::api::BlockDevice;
use crate::devices::suspects::ReadAttempt;
use crate::format::halves::length;
use crate::format::segments::{Area, Part};
use crate::format::{Addr, BITS_PER_BLOCK, Salt, first_in_tag_block, write_zeros};
use crate::server::disk_core::{DiskCore, LOST};
use crate::server::governor::{Access, Chore};
use bytes::Bytes;
use cluster::BLOCK_SIZE;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// A move copies this many blocks at once, while the log waits: 4 MiB.
const STEP_BLOCKS: u64 = 1024;
/// A device with more unreadable blocks is broken.
const BAD_BLOCKS_MAX: usize = 1024;
/// The number of checkpoints in which the log must release an unreadable record.
const CHECKPOINTS_MAX: usize = 30;
/// A record stays in the log until its writer has confirmed it, so the next checkpoint waits.
const CHECKPOINT_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Copier<'a> {
    disk: &'a Disk,
    /// The blocks of the old place that were unreadable.
    bad_blocks: Vec<u64>,
    /// The tag blocks that the other copies must repair, each with its error.
    pub lost_tags: Vec<(u32, String)>,
}

impl<'a> Copier<'a> {
    pub(super) fn new(disk: &'a Disk) -> Self {
        Copier {
            disk,
            bad_blocks: Vec::new(),
            lost_tags: Vec::new(),
        }
    }

    pub(super) async fn copy_all(&mut self, progress: MoveProgress<'_>) -> io::Result<()> {
        let disk = self.disk;
        let areas = disk.with(|core| Area::all(core.label()));
        let total = areas.iter().map(|area| length(&area.blocks)).sum();
        let mut done = 0;

        for area in &areas {
            for start in area.blocks.clone().step_by(STEP_BLOCKS as usize) {
                let _turn = disk.governor.turn_for(Chore::Rebuild, Access::Write).await;
                disk.require_working()?;
                let end = area.blocks.end.min(start + STEP_BLOCKS);
                self.copy(area, start..end).await?;
                done += end - start;
                progress(done, total);
            }
        }
        self.release_bad_records().await
    }

    async fn copy(&mut self, area: &Area, blocks: Range<u64>) -> io::Result<()> {
        let disk = self.disk;
        let places = disk.device.segmented().raw.lock_places().await?;
        let count = length(&blocks);

        // A later table in this place derives its salt from the first block, so that always moves.
        let numbers = area.number_of(blocks.start)..area.number_of(blocks.end);
        if let Part::Tags(salt) = area.part
            && blocks.start > area.blocks.start
            && disk.with(|core| are_unwritten(core, &numbers))
        {
            let first = first_in_tag_block(numbers.start);
            return clear_tags(&*places.new, blocks, salt, first).await;
        }

        let reader = &disk.device.segmented().reader;
        let old = Arc::clone(&places.old);
        let read = reader.read(old, blocks.start, count as usize, ReadAttempt::First);
        let contents = match read.await {
            Ok(contents) => contents,
            Err(_) => self.read_singly(&places.old, area, blocks.clone()).await?,
        };
        // The log must never lack space, so it gets no hole.
        let is_hole = area.part != Part::Log && is_zero(&contents);
        if is_hole && places.new.zero_quickly(blocks.start, count).await {
            return Ok(());
        }
        places.new.write(blocks.start, vec![contents]).await
    }

    /// Reads blocks one by one, so that a bad sector does not hide its neighbours.
    async fn read_singly(
        &mut self,
        old: &Arc<dyn BlockDevice>,
        area: &Area,
        blocks: Range<u64>,
    ) -> io::Result<Bytes> {
        let reader = &self.disk.device.segmented().reader;
        // Only tags are worth a second stall of the disk. The other parts have safe substitutes.
        let retry = match area.part {
            Part::Tags(_) => ReadAttempt::Second,
            Part::Log | Part::Bitmap => ReadAttempt::First,
        };

        let mut contents = Vec::new();
        for at in blocks {
            let mut read = reader.read(old.clone(), at, 1, ReadAttempt::First).await;
            if read.is_err() {
                require_a_label(&**old).await?;
                read = reader.read(old.clone(), at, 1, retry).await;
            }

            match read {
                Ok(block) => contents.extend_from_slice(&block),
                Err(error) if self.bad_blocks.len() == BAD_BLOCKS_MAX => {
                    return Err(io::Error::other(format!(
                        "more than {BAD_BLOCKS_MAX} of its blocks are unreadable ({error}); run \
                         'pulsar disk remove', and add the disk again with a new front"
                    )));
                }
                Err(error) => {
                    tracing::warn!("the move of a front cannot read its block {at}: {error}");
                    self.bad_blocks.push(at);
                    contents.extend(self.substitute(area, at, &error));
                }
            }
        }
        Ok(contents.into())
    }

    /// The contents that the new place gets for an unreadable block.
    fn substitute(&mut self, area: &Area, at: u64, error: &io::Error) -> Vec<u8> {
        let number = area.number_of(at);
        let core = self.disk.core.lock();
        match area.part {
            // Checksums reveal the gap. The configuration has a second copy, and the daemon
            // rebuilds the summary.
            Part::Log => vec![0; BLOCK_SIZE],
            Part::Bitmap => bitmap_block(&core, number),
            Part::Tags(salt) => {
                let mut tags = vec![0; BLOCK_SIZE];
                if let Some(cached) = core.tag_block(number) {
                    tags.copy_from_slice(cached);
                } else if !are_unwritten(&core, &(number..number + 1)) {
                    tags.fill(LOST);
                    self.lost_tags.push((number, error.to_string()));
                }
                salt.apply(&mut tags);
                tags
            }
        }
    }

    /// Waits until no replay needs an unreadable block. Zeros would pass for the end of the log.
    async fn release_bad_records(&self) -> io::Result<()> {
        let disk = self.disk;
        let appending = disk.appending.write().await;
        let head = disk.with(|core| core.log().head().sequence);
        drop(appending);

        let is_released = |core: &mut DiskCore| {
            let has_bad_record = self.bad_blocks.iter().any(|at| has_record_at(core, *at));
            !has_bad_record || core.log().tail().sequence >= head
        };
        for _ in 0..CHECKPOINTS_MAX {
            if disk.with(is_released) {
                return Ok(());
            }
            tokio::time::sleep(CHECKPOINT_PAUSE).await;
            disk.require_working()?;
            let written = disk.checkpoint_once().await;
            written.inspect_err(|error| disk.fault(error))?;
        }
        Err(io::Error::other(
            "its log still needs an unreadable block; try again when the cluster accepts writes",
        ))
    }
}

fn is_zero(blocks: &[u8]) -> bool {
    let mut blocks = blocks.chunks(BLOCK_SIZE);
    blocks.all(|block| *block == [0; BLOCK_SIZE])
}

/// Tells a bad sector from a device that has dropped out.
async fn require_a_label(device: &dyn BlockDevice) -> io::Result<()> {
    if device.read(0, 1).await.is_err() {
        device.read(1, 1).await?;
    }
    Ok(())
}

/// Whether the summary and the bitmap agree that some tag blocks have no entry.
fn are_unwritten(core: &DiskCore, tag_blocks: &Range<u32>) -> bool {
    let end = first_in_tag_block(tag_blocks.end).min(core.geometry.data_blocks);
    let start = first_in_tag_block(tag_blocks.start).min(end);
    core.summary.skip_unwritten(start..end) == end && core.bitmap.skip_empty(start..end) == end
}

/// Makes tag blocks read as never written. The first entry is that of the data block `first`.
async fn clear_tags(
    device: &dyn BlockDevice,
    blocks: Range<u64>,
    salt: Salt,
    first: Addr,
) -> io::Result<()> {
    let count = length(&blocks);
    if device.zero_quickly(blocks.start, count).await {
        return Ok(());
    }

    // Foreign contents may stay, and a read does not wear an SSD.
    if let Ok(found) = device.read(blocks.start, count as usize).await {
        let mut tags = found.to_vec();
        if salt != Salt::NONE {
            salt.remove(&mut tags, first);
        }
        if is_zero(&tags) {
            return Ok(());
        }
    }
    write_zeros(device, blocks).await
}

fn bitmap_block(core: &DiskCore, number: u32) -> Vec<u8> {
    let first = u64::from(number) * u64::from(BITS_PER_BLOCK);
    let mut bits = vec![0; BLOCK_SIZE];
    for bit in 0..BITS_PER_BLOCK as usize {
        bits[bit / 8] |= u8::from(core.is_allocated(first + bit as u64)) << (bit % 8);
    }
    bits
}

/// Whether a block of the device lies between the tail and the head of the log.
fn has_record_at(core: &DiskCore, at: u64) -> bool {
    let log = core.log();
    let ring = core.geometry.log_start..core.geometry.log_start + log.blocks();
    if !ring.contains(&at) {
        return false;
    }
    let behind_tail = (at - ring.start + log.blocks() - log.tail().pos) % log.blocks();
    behind_tail < log.used()
}
