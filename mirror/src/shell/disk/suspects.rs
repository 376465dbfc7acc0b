//! Examines the suspect blocks of a disk that hold no data. Another copy can replace a whole run of
//! data unseen, but only this disk has its tables.
//!
//! Excludes: the repair from other copies (`repairs::bad_sectors`).

use super::{Disk, ReadEffort};
use crate::api::BlockDevice;
use crate::format::Addr;
use crate::server::disk_core::{DiskCore, has_lost};
use bytes::Bytes;
use std::io;
use std::time::Duration;

/// A reader that has met an error gets this long to repair it, before the disk does.
const HEAD_START: Duration = Duration::from_secs(1);

impl Disk {
    /// Waits for new suspects, and returns the data blocks among them. The caller must not drop
    /// this future while the disk stays in use.
    pub(crate) async fn examine_suspects(&self) -> Vec<Addr> {
        let device = self.device.segmented();
        device.reader.news().notified().await;
        tokio::time::sleep(HEAD_START).await;

        let geometry = self.with(|core| core.geometry);
        let data = geometry.data_start..geometry.data_start + geometry.data_blocks;
        let tags = geometry.tags_start..geometry.tags_start + geometry.tags_blocks;
        let mut with_data = Vec::new();
        for at in device.take_new_suspects() {
            if self.is_faulted() || !device.is_suspect(at) {
                continue;
            }

            if data.contains(&at) {
                let addr = at - data.start;
                with_data.extend((!self.is_worn(addr)).then_some(addr));
            } else if !tags.contains(&at) {
                // Only a move of the front reads these blocks, and it can do without them. The
                // device remembers the result, so the next move will not stall here.
                let _ = device.read(at, 1).await;
            } else if let Err(error) = self.examine_tags(at, (at - tags.start) as u32).await {
                self.fault(&error);
            }
        }
        with_data
    }

    /// Rewrites a bad tag block from memory. If it is not there, the load reports it as lost.
    async fn examine_tags(&self, at: u64, block: u32) -> io::Result<()> {
        let device = self.device.segmented();
        if self.with(|core| core.has_tags(block)) {
            // A timely success ends the suspicion.
            let _ = device.read(at, 1).await;
        } else {
            self.load_tags([block].into(), ReadEffort::Thorough).await;
        }
        self.with(DiskCore::evict_tags);
        if !device.is_suspect(at) {
            return Ok(());
        }

        let _checkpointing = self.checkpointing.lock().await;
        let cached = self.with(|core| core.tag_block(block).map(Bytes::copy_from_slice));
        if let Some(tags) = cached
            && !has_lost(&tags)
            && !self.is_faulted()
        {
            tracing::warn!("rewriting the unreadable tag block {block} from memory");
            self.device.write_and_flush(at, vec![tags]).await?;
            self.read_tags_back(block);
        }
        Ok(())
    }

    /// Lets the next read try the blocks again that have failed for good.
    pub(crate) fn retry_bad_sectors(&self) {
        self.device.segmented().reader.suspects().allow_retries();
        self.retry_worn_blocks();
    }
}
