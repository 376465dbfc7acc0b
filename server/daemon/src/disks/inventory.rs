//! Tells the node which drives its disks lie on, and how full its SSDs are.
//!
//! Invariant: the daemon identifies each open device once. After a drive's death, its path may lead
//! to another one.

use super::drives;
use cluster::{BLOCK_SIZE, DiskId};
use node::Node;
use reports::drives::{DiskDevices, Drive, SsdStatus};
use reports::inventory::Inventory;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// The interval between two looks, and the longest wait for a device.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The drives of the open devices, by the identities in their labels. An entry is empty while its
/// drive has not answered.
#[derive(Default)]
struct Identified(BTreeMap<[u8; 16], Arc<OnceLock<Drive>>>);

impl Identified {
    async fn drive(&mut self, uuid: [u8; 16], path: &str) -> Option<Drive> {
        if let Some(known) = self.0.get(&uuid) {
            return known.get().cloned();
        }

        let entry = self.0.entry(uuid).or_default().clone();
        let path = PathBuf::from(path);
        let look = spawn_blocking(move || {
            let drive = drives::identify(&path)?;
            Some(entry.get_or_init(|| drive).clone())
        });
        timeout(POLL_INTERVAL, look).await.ok()?.ok()?
    }

    /// Returns `None` if a device does not answer. The node then keeps what it knows.
    async fn devices(
        &mut self,
        node: &Node,
        disk: DiskId,
        uuid: [u8; 16],
        path: String,
    ) -> Option<DiskDevices> {
        let drive = self.drive(uuid, &path).await?;
        let mut devices = DiskDevices {
            path,
            drive,
            ssd: None,
        };
        if let Some(front) = node.mirror().front_of(disk) {
            let ssd = front.ssd();
            let used_blocks = ssd.used_blocks();
            let free_blocks = timeout(POLL_INTERVAL, ssd.free_blocks()).await.ok()?.ok()?;
            devices.ssd = Some(SsdStatus {
                path: ssd.name().to_owned(),
                drive: self.drive(ssd.uuid(), ssd.name()).await?,
                size_bytes: (used_blocks + free_blocks).saturating_mul(BLOCK_SIZE as u64),
                used_bytes: used_blocks.saturating_mul(BLOCK_SIZE as u64),
            });
        }
        Some(devices)
    }

    async fn tell(&mut self, node: &Node) {
        let mut paths = node.base.disk_paths();
        let mut open = Vec::from_iter(paths.keys().copied());
        for (id, disk) in &node.config().disks {
            open.extend(node.mirror().front_of(*id).map(|front| front.ssd().uuid()));
            if !disk.is_out()
                && let Some(path) = paths.remove(&disk.uuid)
                && let Some(devices) = self.devices(node, *id, disk.uuid, path).await
            {
                node.disks.set_devices(&disk.uuid, devices);
            }
        }
        self.0.retain(|uuid, _| open.contains(uuid));
    }
}

/// Runs until the node stops.
pub(crate) async fn follow(node: Weak<Node>) {
    let mut identified = Identified::default();
    let mut saved = Inventory::default();
    while let Some(node) = node.upgrade() {
        let mut views = node.cluster().view();
        drop(views.borrow_and_update());
        identified.tell(&node).await;
        node.disks.save_inventory(&mut saved).await;
        drop(node);

        // A new disk changes the view, and the next command may list it.
        tokio::select! {
            biased;
            Ok(()) = views.changed() => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}
