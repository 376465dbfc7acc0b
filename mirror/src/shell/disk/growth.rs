//! Grows a disk into the new space of its device, while the disk serves.
//!
//! Invariant: a growth writes only behind the blocks that are in use, until one label makes all of
//! it count. So a crash leaves either the old size or the new one.
//!
//! Excludes: the disk's size in the configuration (`shell::server::growth`).

use super::Disk;
use crate::api::BlockDevice;
use crate::format::segments::{data_blocks_on, device_blocks_for, segments_for};
use crate::format::{FEATURE_GROWN, begin_tags, zeros};
use crate::server::governor::Chore;
use cluster::BLOCK_SIZE;
use std::io;
use std::ops::Range;
use std::sync::Arc;

impl Disk {
    /// The number of data blocks that the disk has.
    pub(crate) fn data_blocks(&self) -> u64 {
        self.with(|core| core.geometry.data_blocks)
    }

    /// The number of data blocks for which its device has space now. The device of a failed disk is
    /// closed, so its last known size counts.
    pub(crate) async fn capacity(&self) -> io::Result<u64> {
        let device = &self.device.segmented().raw;
        let device_blocks = if self.is_faulted() {
            device.blocks()
        } else {
            device.measure().await?
        };
        let first = self.with(|core| core.label().geometry);
        Ok(data_blocks_on(&first, device_blocks).max(self.data_blocks()))
    }

    /// Gives the disk at least this many data blocks, even if the caller stops waiting.
    pub(crate) async fn grow(self: &Arc<Self>, data_blocks: u64) -> io::Result<()> {
        let disk = Arc::clone(self);
        let grown = tokio::spawn(async move {
            let _one_at_a_time = disk.growing.lock().await;
            if data_blocks <= disk.data_blocks() {
                return Ok(());
            }
            disk.extend(data_blocks).await
        });
        grown.await?
    }

    async fn extend(self: &Arc<Self>, data_blocks: u64) -> io::Result<()> {
        if self.awaits_upgrade() {
            return Err(io::Error::other("the cluster has not finished its upgrade"));
        }
        if data_blocks > self.capacity().await? {
            let mib = data_blocks / ((1 << 20) / BLOCK_SIZE as u64);
            return Err(io::Error::other(format!(
                "its device is too small for {mib} MiB of data"
            )));
        }

        let mut label = self.with(|core| core.label().clone());
        let first = label.geometry;
        let old = label.logical_geometry();
        if let Some(front) = self.front() {
            front.reserve(&first, data_blocks).await?;
        }
        let device = self.device.segmented();
        device
            .raw
            .resize(device_blocks_for(&first, data_blocks))
            .await?;

        label.growth.data_blocks = data_blocks - first.data_blocks;
        for segment in segments_for(&first, data_blocks).skip(1 + label.growth.salts.len()) {
            let salt = begin_tags(&*device.raw, &label.uuid, segment.tags_start()).await?;
            label.growth.salts.push(salt);
        }

        device.adopt(&label);
        let start = old.bitmap_start + old.bitmap_blocks;
        let end = old.bitmap_start + label.logical_geometry().bitmap_blocks;
        self.write_zeros(start..end).await?;
        self.device.flush().await?;

        let is_written = self.relabel(move |core| {
            core.label_with(|next| {
                next.features |= FEATURE_GROWN;
                next.growth = label.growth;
            })
        });
        if !is_written.await {
            return Err(io::Error::other("the disk has failed"));
        }
        Ok(())
    }

    /// Does not wait for space, because that would take a working disk out of service.
    async fn write_zeros(&self, blocks: Range<u64>) -> io::Result<()> {
        for (at, part) in zeros(blocks) {
            let _turn = self.governor.turn(Chore::Clear).await;
            self.device.write_now(at, vec![part]).await?;
        }
        Ok(())
    }
}
