//! Verifies the sectors below the tag blocks that are in memory. The cache would otherwise hide
//! their damage until the next start, when the other copy may be gone.
//!
//! Excludes: damaged tags that are not in memory, which only another copy can repair.

use super::{Disk, Faulted};
use crate::api::BlockDevice;
use crate::format::{Addr, TAG_BYTES, TagEntry, first_in_tag_block, tag_block_of};
use crate::server::disk_core::DiskCore;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Returns a tag block from memory, unless it has damage. That may stem from one bad read, and must
/// not replace a good sector.
fn intact_tags(core: &DiskCore, block: u32) -> Option<Bytes> {
    let tags = core.tag_block(block)?;
    for (entry, addr) in tags
        .as_chunks::<TAG_BYTES>()
        .0
        .iter()
        .zip(first_in_tag_block(block)..)
    {
        core.decode_entry(entry, addr)?;
    }
    Some(Bytes::copy_from_slice(tags))
}

impl Disk {
    /// Like `tags`, but the device then has the same tags as the cache. It leaves the dirty ones to
    /// the next checkpoint.
    pub(crate) async fn verified_tags(
        self: &Arc<Self>,
        first: Addr,
        count: u32,
    ) -> Result<Vec<Option<TagEntry>>, Faulted> {
        let last = first + u64::from(count.saturating_sub(1));
        let mut unverified = BTreeSet::from_iter(tag_block_of(first)..=tag_block_of(last));
        self.with(|core| unverified.retain(|block| core.has_clean_tags(*block)));

        let tags = self.tags_verifying(first, count, &mut unverified).await?;
        self.with(|core| unverified.retain(|block| core.has_clean_tags(*block)));
        if unverified.is_empty() {
            return Ok(tags);
        }

        // The caller may stop waiting, and a write must never outlive its lock.
        let rewriting = tokio::spawn(Arc::clone(self).rewrite_tags(unverified));
        if rewriting.await.is_err() || self.is_faulted() {
            return Err(Faulted);
        }
        Ok(tags)
    }

    async fn rewrite_tags(self: Arc<Self>, blocks: BTreeSet<u32>) {
        let _checkpointing = self.checkpointing.lock().await;
        if self.is_faulted() {
            return;
        }

        tracing::info!("rewriting {} tag blocks from memory", blocks.len());
        let start = self.with(|core| core.geometry.tags_start);
        let writing = async {
            for block in blocks {
                if let Some(tags) = self.with(|core| intact_tags(core, block)) {
                    self.device
                        .write(start + u64::from(block), vec![tags])
                        .await?;
                    self.read_tags_back(block);
                }
            }
            self.device.flush().await
        };
        if let Err(error) = writing.await {
            self.fault(&error);
        }
    }
}
