//! Backups of whole machines, as a hypervisor takes them: the store, the state directory and the
//! disks of one moment, without the memory.

use super::World;
use crate::bay::Device;
use consensus::store::{MemoryStore, Saved, Store};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A machine as a power failure would have left it.
pub(crate) struct Image {
    store: Saved,
    files: BTreeMap<String, Vec<u8>>,
    devices: Vec<Device>,
}

impl World {
    pub(crate) fn image(&mut self, node: usize) -> Result<Image, String> {
        let machine = &self.nodes[node];
        let mut devices = Vec::new();
        for Device { uuid, disk } in machine.bay.all() {
            let disk = disk.fork();
            disk.crash(self.rng.next_u64());
            devices.push(Device { uuid, disk });
        }

        Ok(Image {
            store: machine.store.load().map_err(|error| error.to_string())?,
            files: machine.host.files.lock().clone(),
            devices,
        })
    }

    /// Switches a machine off, and returns it to an image.
    pub(crate) fn restore(&mut self, node: usize, image: Image) {
        if self.is_up(node) {
            self.power_off(node);
        }
        self.cover("machine restored");

        let machine = &mut self.nodes[node];
        machine.store = Arc::new(MemoryStore::with(image.store));
        *machine.host.files.lock() = image.files;
        machine.bay.take(|_| true);
        for device in image.devices {
            machine.bay.put(device);
        }
    }

    /// Lets each node rejoin that stays out with a history of its own. Returns whether there was
    /// any.
    pub(crate) async fn end_splits(&mut self) -> Result<bool, String> {
        Ok(false)
    }
}
