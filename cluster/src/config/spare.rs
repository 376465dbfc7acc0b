//! Finds the largest new file system that still leaves room to replace the copies of any one lost node.

use super::{Applied, Command, Config};
use crate::ids::REGION_BLOCKS;
use crate::ids::{FsId, NodeId};
use std::collections::BTreeSet;

impl Config {
    /// The size in blocks. `None` if no size leaves enough room.
    #[must_use]
    pub fn size_with_spare(&self, copies: u8) -> Option<u64> {
        let (all, _) = self.trial(copies, None)?;
        let (mut fits, mut too_large) = (0, all / u64::from(REGION_BLOCKS) + 1);
        while fits + 1 < too_large {
            let middle = fits.midpoint(too_large);
            if self.leaves_room(copies, middle * u64::from(REGION_BLOCKS)) {
                fits = middle;
            } else {
                too_large = middle;
            }
        }
        (fits > 0).then(|| fits * u64::from(REGION_BLOCKS))
    }

    /// Creates a file system in a copy of this configuration. Returns its size, the copy and the new file system.
    fn trial(&self, copies: u8, blocks: Option<u64>) -> Option<(u64, (Config, FsId))> {
        let mut config = self.clone();
        let name = (0..).map(|n| format!("trial-{n}")).find(|name| self.fs_named(name).is_none())?;
        let Applied::Fs(fs) = config.apply(&Command::FsCreate { name, uuid: [0; 16], copies, blocks }) else { return None };
        let size = config.mirrors.values().filter(|mirror| mirror.fs == fs).map(|mirror| u64::from(mirror.blocks)).sum();
        Some((size, (config, fs)))
    }

    fn leaves_room(&self, copies: u8, blocks: u64) -> bool {
        let Some((_, (config, fs))) = self.trial(copies, Some(blocks)) else { return false };
        let nodes: BTreeSet<NodeId> = config.disks.values().map(|disk| disk.node).collect();
        nodes.into_iter().all(|lost| {
            let mut config = config.clone();
            let disks: BTreeSet<_> = config.disks.iter().filter(|(_, disk)| disk.node == lost).map(|(id, _)| *id).collect();
            for mirror in config.mirrors.values_mut() {
                mirror.members.retain(|copy| !disks.contains(&copy.disk));
            }
            config.disks.retain(|id, _| !disks.contains(id));
            // The removal of a node places copies in this order.
            config.apply(&Command::Heal);
            config.lacking().all(|mirror| config.mirrors.get(&mirror).is_none_or(|mirror| mirror.fs != fs))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::test_config;

    #[test]
    fn lost_copies_have_room_elsewhere() {
        let mut config = test_config(4, 2, 64 * REGION_BLOCKS);
        config.mirrors.clear();
        config.filesystems.clear();
        let size = config.size_with_spare(2).unwrap() / u64::from(REGION_BLOCKS);
        // There are four disks of 128 regions. Any three of them must be able to hold all copies.
        assert!((150..=192).contains(&size), "{size} of 256 regions");
        assert_eq!(config.size_with_spare(4), None, "three nodes cannot hold four copies");
    }
}
