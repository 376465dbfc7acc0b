//! The disks in a machine, and the administrator who adds or adopts those that its node does not
//! serve.
//!
//! Excludes: moving disks between machines (`moves`).

use super::fronts::OpenSsds;
use bytes::Bytes;
use cluster::config::Config;
use cluster::{BoxFuture, DiskId};
use mirror::testing::SimDisk;
use mirror::{BlockDevice, MirrorOptions, OpenDisk, format_disk};
use node::Node;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// The id of the simulated cluster.
pub(super) const CLUSTER: [u8; 16] = [7; 16];
/// The delay before the administrator retries a refused request.
const RETRY: Duration = Duration::from_millis(100);

/// A disk with its identity.
#[derive(Clone)]
pub struct Device {
    /// The identity from the disk's label.
    pub uuid: [u8; 16],
    /// The simulated device that holds the blocks.
    pub disk: SimDisk,
    /// The SSD for its front.
    pub ssd: Option<SimDisk>,
    pub(super) open_ssds: OpenSsds,
    /// Number of blocks that the disk can give to mirrors before it grows.
    pub data_blocks: u64,
}

impl Device {
    /// Formats a disk for the cluster. Its old contents are lost.
    pub(super) async fn format(disk: SimDisk, uuid: [u8; 16]) -> Result<Device, String> {
        let label = format_disk(&disk, CLUSTER, uuid)
            .await
            .map_err(|e| format!("formatting a disk: {e}"))?;
        Ok(Device {
            uuid,
            disk,
            ssd: None,
            open_ssds: OpenSsds::default(),
            data_blocks: label.geometry.data_blocks,
        })
    }

    /// The disk's id, while it belongs to the cluster.
    pub(super) fn id(&self, config: &Config) -> Option<DiskId> {
        config
            .disks
            .iter()
            .find(|(_, disk)| disk.uuid == self.uuid)
            .map(|(id, _)| *id)
    }
}

/// The disks in a machine. They outlive the processes that use them.
#[derive(Default)]
pub(super) struct Bay {
    devices: Mutex<Vec<Device>>,
    changed: Notify,
}

impl Bay {
    pub(super) fn all(&self) -> Vec<Device> {
        self.devices.lock().clone()
    }

    /// The devices of all disks, with their SSDs.
    pub(super) fn halves(&self) -> Vec<SimDisk> {
        self.all()
            .iter()
            .flat_map(Device::halves)
            .cloned()
            .collect()
    }

    pub(super) fn put(&self, device: Device) {
        self.devices.lock().push(device);
        self.changed.notify_one();
    }

    /// Gives all devices at least this size.
    pub(super) fn enlarge(&self, blocks: u64) {
        for device in self.all() {
            device.disk.enlarge(blocks);
        }
        self.changed.notify_one();
    }

    /// Removes the disks that `is_meant` selects.
    pub(super) fn take(&self, is_meant: impl Fn(&Device) -> bool) -> Vec<Device> {
        self.devices
            .lock()
            .extract_if(.., |device| is_meant(device))
            .collect()
    }
}

/// The mirror layer's settings on a simulated node.
pub(super) fn options() -> MirrorOptions {
    MirrorOptions {
        tag_blocks_max: 64,
        ..MirrorOptions::default()
    }
}

/// A disk as one process sees it. A process that has died gets no further answer, and changes
/// nothing.
struct Plugged {
    disk: SimDisk,
    is_alive: Arc<AtomicBool>,
}

pub(super) fn plug(disk: &SimDisk, is_alive: &Arc<AtomicBool>) -> Arc<dyn BlockDevice> {
    Arc::new(Plugged {
        disk: disk.clone(),
        is_alive: is_alive.clone(),
    })
}

impl Plugged {
    fn call<'a, T: 'a>(
        &'a self,
        call: impl FnOnce() -> BoxFuture<'a, T> + Send + 'a,
    ) -> BoxFuture<'a, T> {
        Box::pin(async move {
            if self.is_alive.load(Ordering::Relaxed) {
                call().await
            } else {
                std::future::pending().await
            }
        })
    }
}

impl BlockDevice for Plugged {
    fn blocks(&self) -> u64 {
        self.disk.blocks()
    }
    fn measure(&self) -> BoxFuture<'_, io::Result<u64>> {
        self.disk.measure()
    }
    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        self.call(move || self.disk.read(at, count))
    }
    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        self.call(move || self.disk.write(at, parts))
    }
    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        self.call(|| self.disk.flush())
    }
    fn zero_quickly(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        self.call(move || self.disk.zero_quickly(at, count))
    }
    fn discard(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        self.call(move || self.disk.discard(at, count))
    }
}

impl Device {
    /// Opens the disk for a process.
    pub(super) async fn open(&self, is_alive: &Arc<AtomicBool>) -> Result<node::Device, String> {
        let plugged = self.joined(is_alive).await;
        let plugged = plugged.map_err(|e| format!("a disk lacks its front: {e}"))?;
        let disk = OpenDisk::open_patiently(plugged, CLUSTER, options()).await;
        Ok(node::Device {
            name: format!("{:02x?}", &self.uuid[..2]),
            uuid: self.uuid,
            blocks: self.data_blocks,
            disk,
        })
    }
}

/// Runs `disk add` or `disk adopt` for each disk that comes into the machine, and `disk grow`
/// for each enlarged one, as long as the node runs.
pub(super) async fn administer(node: Arc<Node>, bay: Arc<Bay>, is_alive: Arc<AtomicBool>) {
    let mut views = node.cluster().view();
    while views.wait_for(|view| view.member).await.is_ok() {
        let mut is_done = true;
        for device in bay.all() {
            is_done &= offer(&node, &device, &is_alive).await.is_ok();
        }
        for (disk, _) in node.disks.disk_capacities().await {
            // After a refusal, the next view brings another try.
            let _ = node.disks.grow_disk(disk).await;
        }
        tokio::select! {
            biased;
            _ = views.changed() => {}
            () = bay.changed.notified() => {}
            () = tokio::time::sleep(RETRY), if !is_done => {}
        }
    }
}

async fn offer(
    node: &Arc<Node>,
    device: &Device,
    is_alive: &Arc<AtomicBool>,
) -> Result<(), String> {
    let config = node.config();
    let is_open = node.disks.has_disk(&device.uuid);
    let foreign = device
        .id(&config)
        .filter(|id| config.node_of(*id) != Some(node.cluster().local()));
    if config.retired.contains(&device.uuid) || is_open && foreign.is_none() {
        return Ok(());
    }

    // The disk must be open before the cluster relies on it.
    let opened = if is_open {
        None
    } else {
        Some(device.open(is_alive).await?)
    };
    if let Some(id) = foreign {
        let (unheard, _) = tokio::sync::mpsc::channel(1);
        node.disks
            .adopt(id, device.uuid, &unheard)
            .await
            .map_err(|e| e.message)?;
    }

    match opened {
        Some(opened) => node
            .disks
            .add_device(opened)
            .await
            .map(drop)
            .map_err(|e| e.message),
        None => Ok(()),
    }
}
