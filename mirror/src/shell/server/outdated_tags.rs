//! Finds tags that a lost write has left in an older state.
//!
//! Such a tag has a valid checksum, so a resync would take its block for unchanged. The summary
//! notices that some tag of the region is wrong, and the contents then show which one.

use super::Copy;
use crate::api::REGION_BLOCKS;
use crate::format::block_checksum;
use crate::message::READ_BLOCKS_MAX;
use crate::shell::disk::{Faulted, Got, ReadEffort};
use cluster::MirrorId;

impl Copy {
    /// Lets the outdated tags in the region of a block count as damaged. Returns false at once if
    /// the summary suspects none.
    pub(super) async fn expose_outdated_tags(
        &self,
        mirror: MirrorId,
        index: u32,
    ) -> Result<bool, Faulted> {
        let first = index - index % REGION_BLOCKS;
        let region = self.addr(first)..self.addr(self.region_end(first));
        if !self
            .disk
            .with(|core| core.summary.is_contradicted(region.start))
        {
            return Ok(false);
        }

        let mut used = Vec::from_iter(region.clone());
        self.disk
            .with(|core| used.retain(|addr| core.is_allocated(*addr)));
        for some in used.chunks(READ_BLOCKS_MAX) {
            let reads = self.disk.read_with(some, ReadEffort::Sparing).await?;
            for (addr, read) in some.iter().zip(reads) {
                // Unreadable contents say nothing about their tag.
                let Ok(Got::Block(entry, Some(data))) = read else {
                    continue;
                };
                let index = (addr - self.base) as u32;
                let found = block_checksum(mirror, index, entry.version, &entry.tag, Some(&data));
                if found != entry.checksum {
                    self.disk.with(|core| core.distrust_tag(*addr, entry));
                }
            }
        }

        self.disk
            .with(|core| core.summary.end_contradiction(region.start));
        Ok(true)
    }
}
