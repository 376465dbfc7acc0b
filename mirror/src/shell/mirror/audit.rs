//! The simulator's check of the summaries, the bugs that it plants, its tiny slices, and its count
//! of overlapping appends.

use super::Mirror;
use crate::api::REGION_BLOCKS;
use crate::format::Addr;
use crate::format::summary::REGION;
use crate::server::disk_core::MapBug;
use crate::shell::disk::Disk;
use cluster::{BoxFuture, DiskId};
use std::sync::Arc;

impl Mirror {
    /// Finds a region whose tags contradict its summary, and returns its first block.
    pub fn find_wrong_summary(&self) -> BoxFuture<'_, Option<(DiskId, Addr)>> {
        Box::pin(async move {
            for (id, disk) in self.server.disks() {
                if let Some(first) = disk.find_wrong_summary().await {
                    return Some((id, first));
                }
            }
            None
        })
    }

    /// Gives each stretch of a checkpoint a slice of its own.
    pub fn shrink_slices(&self) {
        for (_, disk) in self.server.disks() {
            disk.with(|core| core.speed.has_tiny_slices = true);
        }
    }

    /// The number of appends that have begun beside others, on all open disks.
    pub fn overlapping_appends(&self) -> u64 {
        let disks = self.server.disks();
        let overlaps = |(_, disk): &(_, Arc<Disk>)| disk.with(|core| core.flight.overlaps);
        disks.iter().map(overlaps).sum()
    }

    /// Whether some disk has several appends in flight now.
    pub fn is_overlapping(&self) -> bool {
        let disks = self.server.disks();
        disks
            .iter()
            .any(|(_, disk)| disk.with(|core| core.flight.len() > 1))
    }

    /// Plants a bug: the open disks take damaged tags for blank ones. It needs debug assertions.
    pub fn plant_blank_damage(&self) {
        for (_, disk) in self.server.disks() {
            disk.with(|core| core.hides_damaged_tags = true);
        }
    }

    /// Plants a bug in the open disks.
    pub fn plant_map_bug(&self, bug: MapBug) {
        for (_, disk) in self.server.disks() {
            disk.with(|core| core.map_bug = Some(bug));
        }
    }

    /// Plants a bug: the summaries miss all further writes. It needs debug assertions.
    pub fn plant_lagging_summaries(&self) {
        for (_, disk) in self.server.disks() {
            disk.with(|core| core.summary.lags = true);
        }
    }
}

impl Disk {
    pub(crate) async fn find_wrong_summary(&self) -> Option<Addr> {
        for region in 0..self.with(|core| core.geometry.data_blocks) / REGION {
            let first = region * REGION;
            // The read corrects the disk's own summary.
            let (summary, changes) = self.with(|core| (core.summary.clone(), core.changes()));
            let tags = self.tags(first, REGION_BLOCKS).await.ok()?;
            if self.with(|core| core.changes()) == changes && !summary.covers(first, &tags) {
                return Some(first);
            }
        }
        None
    }
}
