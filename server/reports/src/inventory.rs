//! Remembers the drives of all disks, because neither a dead disk nor a dead node can name them.
//!
//! Invariants:
//! - Only a disk's own node changes its entry. The other nodes only fill gaps.
//! - No data depends on the entries. They serve reports, and the choice of a new disk's SSD.

use crate::drives::DiskDevices;
use cluster::ids::hex;
use cluster::{Config, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The devices of some disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// The keys are the disks' identities.
    disks: BTreeMap<String, DiskDevices>,
}

impl Inventory {
    /// Whether it knows no disk.
    pub fn is_empty(&self) -> bool {
        self.disks.is_empty()
    }

    pub(crate) fn get(&self, uuid: &[u8; 16]) -> Option<&DiskDevices> {
        self.disks.get(&hex(uuid))
    }

    /// The path of the SSD that has a disk's front.
    pub fn ssd_of(&self, uuid: &[u8; 16]) -> Option<&String> {
        Some(&self.get(uuid)?.ssd.as_ref()?.path)
    }

    /// Records the devices of a disk.
    pub fn set(&mut self, uuid: &[u8; 16], devices: DiskDevices) {
        self.disks.insert(hex(uuid), devices);
    }

    /// The part that a node tells the others: its own disks, and those that are out of reach.
    pub fn told_by(&self, node: NodeId, config: &Config) -> Inventory {
        let mut told = Inventory::default();
        for (id, disk) in &config.disks {
            if (disk.node == node || !config.serves(*id))
                && let Some(devices) = self.get(&disk.uuid)
            {
                told.set(&disk.uuid, devices.clone());
            }
        }
        told
    }

    /// Takes what another node has told.
    pub fn merge(&mut self, from: NodeId, told: &Inventory, config: &Config) {
        for disk in config.disks.values() {
            if let Some(devices) = told.get(&disk.uuid)
                && (disk.node == from || self.get(&disk.uuid).is_none())
            {
                self.set(&disk.uuid, devices.clone());
            }
        }
    }

    /// Drops the disks that have left the cluster.
    pub fn forget_removed(&mut self, config: &Config) {
        let present = BTreeSet::from_iter(config.disks.values().map(|disk| hex(&disk.uuid)));
        self.disks.retain(|uuid, _| present.contains(uuid));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::DiskId;

    #[test]
    fn other_nodes_only_fill_gaps() {
        let config = crate::testing::three();
        let uuid = config.disks[&DiskId(2)].uuid;
        let mut known = Inventory::default();
        for (from, path, kept) in [(3, "a", "a"), (2, "b", "b"), (3, "a", "b")] {
            let devices = DiskDevices {
                path: path.into(),
                ..DiskDevices::default()
            };
            let mut told = Inventory::default();
            told.set(&uuid, devices);
            known.merge(NodeId(from), &told, &config);
            assert_eq!(known.get(&uuid).unwrap().path, kept);
        }
    }
}
