//! Remembers the drives of all disks, because neither a dead disk nor a dead node can name them.
//!
//! Invariants:
//! - Only a disk's own node changes its entry. The other nodes only fill gaps.
//! - No data depends on the entries. They serve reports, and the choice of a new disk's SSD.

use crate::node::Node;
use crate::report::drives::DiskDevices;
use cluster::ids::hex;
use cluster::{Config, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The file in the state directory.
const FILE: &str = "drives.json";

/// The devices of some disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// The keys are the disks' identities.
    disks: BTreeMap<String, DiskDevices>,
}

impl Inventory {
    /// Reads what the last daemon knew. The other nodes make up for a damaged file.
    pub(crate) fn load(host: &dyn crate::Host) -> Inventory {
        let bytes = host.read(FILE).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub(crate) fn get(&self, uuid: &[u8; 16]) -> Option<&DiskDevices> {
        self.disks.get(&hex(uuid))
    }

    pub(crate) fn ssd_of(&self, uuid: &[u8; 16]) -> Option<&String> {
        Some(&self.get(uuid)?.ssd.as_ref()?.path)
    }

    pub(crate) fn set(&mut self, uuid: &[u8; 16], devices: DiskDevices) {
        self.disks.insert(hex(uuid), devices);
    }

    /// The part that a node tells the others: its own disks, and those that are out of reach.
    pub(crate) fn told_by(&self, node: NodeId, config: &Config) -> Inventory {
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

    fn merge(&mut self, from: NodeId, told: &Inventory, config: &Config) {
        for disk in config.disks.values() {
            if let Some(devices) = told.get(&disk.uuid)
                && (disk.node == from || self.get(&disk.uuid).is_none())
            {
                self.set(&disk.uuid, devices.clone());
            }
        }
    }

    fn forget_removed(&mut self, config: &Config) {
        let present = BTreeSet::from_iter(config.disks.values().map(|disk| hex(&disk.uuid)));
        self.disks.retain(|uuid, _| present.contains(uuid));
    }
}

impl Node {
    /// Records the devices of one of this node's disks.
    pub fn set_devices(&self, uuid: &[u8; 16], devices: DiskDevices) {
        self.inventory.lock().set(uuid, devices);
    }

    /// The path of the SSD that had a disk's front when that disk last worked.
    pub fn last_ssd_of(&self, uuid: &[u8; 16]) -> Option<String> {
        self.inventory.lock().ssd_of(uuid).cloned()
    }

    pub(crate) fn hear_of_devices(&self, from: NodeId, told: &Inventory) {
        if from != self.cluster.local() && !told.disks.is_empty() {
            let config = self.config();
            self.inventory.lock().merge(from, told, &config);
        }
    }

    /// Writes the inventory if it differs from `saved`.
    pub async fn save_inventory(&self, saved: &mut Inventory) {
        // Outside the majority, the configuration may lack the newest disks.
        if self.is_in_majority() {
            let config = self.config();
            self.inventory.lock().forget_removed(&config);
        }

        let inventory = self.inventory.lock().clone();
        if inventory != *saved {
            let json = serde_json::to_vec(&inventory).expect("JSON encodes an inventory");
            self.host.save(FILE, json).await;
            *saved = inventory;
        }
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
