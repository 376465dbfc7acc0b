//! Keeps the inventory of the drives in the state directory, and in step with the other nodes.

use crate::base::host::Host;
use crate::disks::DiskTopic;
use cluster::NodeId;
use reports::drives::DiskDevices;
use reports::inventory::Inventory;

/// The file in the state directory.
const FILE: &str = "drives.json";

/// Reads what the last daemon knew. The other nodes make up for a damaged file.
pub(crate) fn load(host: &dyn Host) -> Inventory {
    let bytes = host.read(FILE).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

impl DiskTopic {
    /// Records the devices of one of this node's disks.
    pub fn set_devices(&self, uuid: &[u8; 16], devices: DiskDevices) {
        self.inventory.lock().set(uuid, devices);
    }

    /// The path of the SSD that had a disk's front when that disk last worked.
    pub fn last_ssd_of(&self, uuid: &[u8; 16]) -> Option<String> {
        self.inventory.lock().ssd_of(uuid).cloned()
    }

    /// Merges the inventory that another node has sent into this node's.
    pub(crate) fn hear_of_devices(&self, from: NodeId, told: &Inventory) {
        if from != self.base.cluster.local() && !told.is_empty() {
            let config = self.base.config();
            self.inventory.lock().merge(from, told, &config);
        }
    }

    /// Writes the inventory if it differs from `saved`.
    pub async fn save_inventory(&self, saved: &mut Inventory) {
        // Outside the majority, the configuration may lack the newest disks.
        if self.base.is_in_majority() {
            let config = self.base.config();
            self.inventory.lock().forget_removed(&config);
        }

        let inventory = self.inventory.lock().clone();
        if inventory != *saved {
            let json = serde_json::to_vec(&inventory).expect("JSON encodes an inventory");
            self.base.host.save(FILE, json).await;
            *saved = inventory;
        }
    }
}
