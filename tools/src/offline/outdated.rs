//! Takes the blocks that no current copy has intact from outdated copies, for `salvage`.
//!
//! A disk that was replaced after a loose cable often has the very block that the rebuild could
//! not read. The cluster has forgotten such a disk, but it carries a configuration of its own.
//!
//! Invariant: an outdated copy supplies a block only if it has exactly the lost version.

use super::Disks;
use cluster::config::{Config, CopyMap, MemberState};
use cluster::{BlockNo, MirrorId, VecMap};
use mirror::{DiskReader, OfflineBlock, Version};
use sld::BlockRead;
use tokio::sync::Mutex;

/// A disk that has left the cluster.
pub(super) struct FormerDisk {
    reader: Mutex<DiskReader>,
    /// The map of each copy that it had.
    maps: VecMap<MirrorId, CopyMap>,
}

impl FormerDisk {
    /// `own` is the configuration that the disk carries. Returns `None` if it has no copy there.
    pub(super) fn new(reader: DiskReader, own: &Config) -> Option<FormerDisk> {
        let mut disks = own.disks.iter();
        let (id, _) = disks.find(|(_, disk)| disk.uuid == reader.label().uuid)?;

        let mut maps = VecMap::new();
        for (mirror, info) in &own.mirrors {
            if let Some(copy) = info.members.iter().find(|copy| copy.disk == *id) {
                maps.insert(*mirror, copy.map.clone());
            }
        }
        let reader = Mutex::new(reader);
        (!maps.is_empty()).then_some(FormerDisk { reader, maps })
    }
}

impl Disks {
    /// The outdated copies of a mirror on the given disks, each with its map.
    fn outdated_copies(&self, mirror: MirrorId) -> Vec<(&Mutex<DiskReader>, &CopyMap)> {
        let mut copies = Vec::new();
        let info = self.config.mirrors.get(&mirror);
        for copy in info.into_iter().flat_map(|info| &info.members) {
            if (copy.state != MemberState::InSync || self.is_old_image(copy.disk))
                && let Some(reader) = self.readers.get(&copy.disk)
            {
                copies.push((reader, &copy.map));
            }
        }
        for disk in &self.former {
            if let Some(map) = disk.maps.get(&mirror) {
                copies.push((&disk.reader, map));
            }
        }
        copies
    }

    /// Searches the outdated copies for one version of a block.
    pub(super) async fn read_outdated(&self, block: BlockNo, lost: Version) -> Option<BlockRead> {
        // A damaged tag shows the version 0, like a block that was never written.
        if lost == Version(0) {
            return None;
        }

        for (reader, map) in self.outdated_copies(block.mirror) {
            let mut reader = reader.lock().await;
            // If this copy is unreadable too, the block stays lost, and the caller reports that.
            if let Ok(mut found) = reader.read_run(block.mirror, map, block.index, 1).await
                && let Some(OfflineBlock::Good { data, tag, version }) = found.pop()
                && version == lost
            {
                return Some(BlockRead { data, tag, version });
            }
        }
        None
    }
}
