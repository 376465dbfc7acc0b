//! Finds how much stand-ins may write to the sparse disk files of this node, or must give back.
//!
//! A stand-in is a temporary copy that the healing makes in place of an absent one.
//!
//! Excludes: thin storage below a device. No program can see its free space.

use crate::base::host::{Backing, SparseFile};
use crate::redundancy::RedundancyTopic;
use cluster::{Config, DiskId};
use reports::healing::StorageFacts;

/// Stand-ins leave one part in this many free on a file system that holds disk files.
const MARGIN_PARTS: u64 = 10;
/// They leave no more than this.
const MARGIN_BYTES_MAX: u64 = 16 << 30;

impl SparseFile {
    /// The space that the healing leaves free on the file system that holds this disk file.
    fn margin_bytes(self) -> u64 {
        (self.size_bytes / MARGIN_PARTS).min(MARGIN_BYTES_MAX)
    }

    /// How many bytes the file system that holds this disk file lacks of its margin of free space.
    /// The healing should give that much back. It is 0 if the file can grow to its full size there.
    pub(super) fn lacking_bytes(self) -> u64 {
        let can_grow_fully = self.hole_bytes <= self.free_bytes;
        if can_grow_fully {
            return 0;
        }
        self.margin_bytes().saturating_sub(self.free_bytes)
    }
}

impl RedundancyTopic {
    /// Finds the kind of storage below each disk of this node that is in service. A disk comes with
    /// `None` if that is unknown.
    pub(super) async fn measure_backings(&self, config: &Config) -> Vec<(DiskId, Option<Backing>)> {
        let mut measured = Vec::new();
        for (&id, disk) in &config.disks {
            if disk.node == self.base.cluster.local() && config.serves(id) {
                let path = self.base.path_of_disk(&disk.uuid);
                let backing = match path {
                    Some(path) => self.base.host.backing_of(&path).await,
                    None => None,
                };
                measured.push((id, backing));
            }
        }
        measured
    }

    /// Says for each disk how much the healing may write to the storage below it.
    pub(super) fn describe_storages(
        &self,
        backings: &[(DiskId, Option<Backing>)],
    ) -> Vec<StorageFacts> {
        let boot = self.base.host.boot();
        let described = backings
            .iter()
            .map(|&(disk, backing)| describe(disk, backing, boot));
        described.collect()
    }
}

/// Says how much the healing may write to the storage below a disk. A disk with unknown storage
/// counts as an endless sparse file without free space, so it takes nothing.
///
/// `boot` tells this machine's file systems from those of others with the same device number.
fn describe(disk: DiskId, backing: Option<Backing>, boot: u64) -> StorageFacts {
    let mut facts = StorageFacts {
        disk,
        hole_bytes: 0,
        free_bytes: 0,
        file_system: None,
    };
    match backing {
        Some(Backing::Whole) => {}
        Some(Backing::Sparse(file)) => {
            facts.hole_bytes = file.hole_bytes;
            facts.free_bytes = file.free_bytes.saturating_sub(file.margin_bytes());
            facts.file_system = Some(boot ^ file.device);
        }
        None => facts.hole_bytes = u64::MAX,
    }
    facts
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::BLOCK_SIZE;
    use reports::healing::storages;

    #[test]
    fn sparse_files_share_their_free_space() {
        let block = BLOCK_SIZE as u64;
        let file = |device| {
            Some(Backing::Sparse(SparseFile {
                hole_bytes: 300 * block,
                device,
                size_bytes: 1000 * block,
                free_bytes: 500 * block,
            }))
        };
        let [machine, other_machine] = [0x100, 0x200];
        let facts = [
            describe(DiskId(1), Some(Backing::Whole), machine),
            describe(DiskId(2), None, machine),
            describe(DiskId(3), file(1), machine),
            describe(DiskId(4), file(2), machine),
            describe(DiskId(5), file(1), machine),
            describe(DiskId(6), file(1), other_machine),
        ];

        let mut found = Vec::new();
        for storage in storages(&facts) {
            found.push((storage.disks.len(), storage.free_blocks));
        }
        let shared = (2, Some(400));
        assert_eq!(
            found,
            [(1, None), (1, Some(0)), shared, (1, None), (1, None)]
        );
    }
}
