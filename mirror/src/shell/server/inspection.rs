//! Checks a copy on its own node, so that only the findings cross the network.

use super::Copy;
use crate::api::REGION_BLOCKS;
use crate::format::block_checksum;
use crate::format::summary::{Fingerprint, fingerprint_of};
use crate::message::{FINGERPRINTS_MAX, InspectionDepth, Reply};
use crate::server::disk_core::MapBug;
use crate::server::governor::Chore;
use crate::shell::disk::{Faulted, Got, ReadEffort};
use cluster::MirrorId;

/// The most blocks that one turn at the disk reads: 4 MiB.
const TURN_BLOCKS_MAX: usize = 1024;

impl Copy {
    /// The fingerprints of up to `count` regions, from number `region` on.
    pub(crate) fn fingerprints(&self, region: u32, count: u32) -> Vec<Option<Fingerprint>> {
        let wanted_end = region.saturating_add(count.min(FINGERPRINTS_MAX));
        let regions = region..wanted_end.min(self.blocks.div_ceil(REGION_BLOCKS));
        self.disk.with(|core| {
            let fingerprint = |number| match self.region_of(number * REGION_BLOCKS) {
                Some(region) if core.has_bug(MapBug::FingerprintsAcrossBorders) => {
                    let next = self.map.addr(region.indexes().end);
                    core.summary
                        .fingerprint(region.area().start..next.unwrap_or(region.area().end))
                }
                Some(region) => core.summary.fingerprint(region.area()),
                None => fingerprint_of(&[]),
            };
            regions.map(fingerprint).collect()
        })
    }

    /// Answers `Request::Inspect`.
    pub(super) async fn inspect(
        &self,
        mirror: MirrorId,
        region: u32,
        depth: InspectionDepth,
    ) -> Result<Reply, Faulted> {
        let Some(mut fingerprint) = self.fingerprints(region, 1).pop() else {
            return Ok(Reply::Refused);
        };
        let chore = match depth {
            InspectionDepth::Summary => Chore::Scrub,
            InspectionDepth::Tags | InspectionDepth::Contents => Chore::Rebuild,
        };

        // The copy is about to be the last one. No read checks its log, so nothing may rely on it.
        if depth == InspectionDepth::Contents && !self.disk.checkpoint_detached().await {
            return Err(Faulted);
        }

        let first = region * REGION_BLOCKS;
        let mut with_data = Vec::new();
        if depth != InspectionDepth::Summary || fingerprint.is_none() {
            let _turn = self.disk.governor.turn(chore).await;
            let tags = self.verified_tags(first).await?;
            fingerprint = fingerprint_of(&tags);
            for (tag, index) in tags.iter().zip(first..) {
                if depth == InspectionDepth::Contents && tag.is_some_and(|tag| tag.has_data) {
                    with_data.push(index);
                }
            }
        }

        Ok(Reply::Inspected {
            fingerprint,
            damaged: self.find_damaged(mirror, &with_data, chore).await?,
        })
    }

    /// Finds those of the blocks whose contents do not match their tags, or would stall the disk.
    pub(crate) async fn find_damaged(
        &self,
        mirror: MirrorId,
        blocks: &[u32],
        chore: Chore,
    ) -> Result<Vec<u32>, Faulted> {
        let mut damaged = Vec::new();
        for some in blocks.chunks(TURN_BLOCKS_MAX) {
            let turn = self.disk.governor.turn(chore).await;
            let reads = self.read(some, ReadEffort::Sparing).await?;
            drop(turn);

            for (index, got) in some.iter().zip(reads) {
                if !got.is_ok_and(|got| is_intact(mirror, *index, &got)) {
                    damaged.push(*index);
                }
            }
        }
        Ok(damaged)
    }
}

fn is_intact(mirror: MirrorId, index: u32, got: &Got) -> bool {
    let Got::Block(entry, data) = got else {
        return false;
    };
    let checksum = block_checksum(mirror, index, entry.version, &entry.tag, data.as_deref());
    !entry.is_allocated() || checksum == entry.checksum
}
