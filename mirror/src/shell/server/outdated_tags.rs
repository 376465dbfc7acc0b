//! Finds tags that a lost write has left in an older state.
//!
//! Such a tag has a valid checksum, so a resync would take its block for unchanged. The summary
//! notices that some tag of the region is wrong, and the contents then show which one.

use super::Copy;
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
        let Some(region) = self.region_of(index) else {
            return Ok(false);
        };
        let start = region.area().start;
        if !self.disk.with(|core| core.summary.is_contradicted(start)) {
            return Ok(false);
        }

        let mut used = Vec::from_iter(region.indexes());
        self.disk
            .with(|core| used.retain(|index| core.is_allocated(region.addr(*index))));
        for some in used.chunks(READ_BLOCKS_MAX) {
            let reads = self.read(some, ReadEffort::Sparing).await?;
            for (&index, read) in some.iter().zip(reads) {
                // Unreadable contents say nothing about their tag.
                let Ok(Got::Block(entry, Some(data))) = read else {
                    continue;
                };
                let found = block_checksum(mirror, index, entry.version, &entry.tag, Some(&data));
                if found != entry.checksum {
                    self.disk
                        .with(|core| core.distrust_tag(region.addr(index), entry));
                }
            }
        }

        self.disk.with(|core| core.summary.end_contradiction(start));
        Ok(true)
    }
}
