//! Disks with a front on an SSD. Each half is a simulated device of its own, so a power failure
//! treats the two independently.

use super::bay::{Bay, CLUSTER, Device, plug};
use super::world::World;
use mirror::format::halves::{FrontId, Half};
use mirror::format::{Geometry, Label, read_label};
use mirror::testing::SimDisk;
use mirror::{BlockDevice, OpenError, SplitDevice, Ssd, format_disk};
use node::Node;
use parking_lot::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// An SSD has space for the front of any simulated disk.
pub(super) const SSD_BLOCKS: u64 = 1 << 20;
/// A front moves this long after each start of its node, so that faults meet some moves.
const MOVE_AFTER: Duration = Duration::from_secs(3);

async fn open_ssd(flash: Arc<dyn BlockDevice>) -> Result<Arc<Ssd>, OpenError> {
    if let Err(OpenError::Half(half)) = read_label(&*flash).await
        && let Half::Ssd(label) = *half
    {
        return Ok(Ssd::new("ssd".into(), flash, label));
    }
    Err(OpenError::NotPulsar)
}

/// An SSD as one process has opened it.
struct OpenSsd {
    process: Weak<AtomicBool>,
    ssd: Weak<Ssd>,
}

/// The disks of one SSD share this, because a process must open the SSD only once.
#[derive(Clone, Default)]
pub(super) struct OpenSsds(Arc<Mutex<Vec<OpenSsd>>>);

impl OpenSsds {
    fn find(&self, process: &Weak<AtomicBool>) -> Option<Arc<Ssd>> {
        let mut all = self.0.lock();
        all.retain(|open| open.ssd.strong_count() > 0);
        let own = all.iter().find(|open| open.process.ptr_eq(process))?;
        own.ssd.upgrade()
    }

    async fn open(
        &self,
        flash: &SimDisk,
        is_alive: &Arc<AtomicBool>,
    ) -> Result<Arc<Ssd>, OpenError> {
        let process = Arc::downgrade(is_alive);
        if let Some(ssd) = self.find(&process) {
            return Ok(ssd);
        }

        let ssd = open_ssd(plug(flash, is_alive)).await?;
        self.0.lock().push(OpenSsd {
            process,
            ssd: Arc::downgrade(&ssd),
        });
        Ok(ssd)
    }
}

async fn format_ssd(flash: &SimDisk, uuid: [u8; 16]) -> Result<Arc<Ssd>, OpenError> {
    let label = Ssd::format(flash, CLUSTER, uuid).await?;
    Ok(Ssd::new("ssd".into(), Arc::new(flash.clone()), label))
}

impl Device {
    /// Formats a disk with a front.
    pub(super) async fn with_front(
        disk: SimDisk,
        flash: SimDisk,
        uuid: [u8; 16],
    ) -> Result<Device, OpenError> {
        let ssd = format_ssd(&flash, uuid.map(|byte| !byte)).await?;
        Device::on_ssd(disk, flash, &ssd, uuid).await
    }

    /// Formats two disks whose fronts stay on one SSD.
    pub(super) async fn sharing_an_ssd(world: &mut World) -> Result<Vec<Device>, OpenError> {
        let flash = SimDisk::new(SSD_BLOCKS, world.rng.next_u64());
        let ssd = format_ssd(&flash, world.new_uuid()).await?;
        let open_ssds = OpenSsds::default();

        let mut devices = Vec::new();
        for _ in 0..2 {
            let disk = SimDisk::new(world.disk_blocks, world.rng.next_u64());
            let mut uuid = world.new_uuid();
            // See `keeps_its_front`.
            uuid[0] &= !1;
            let mut device = Device::on_ssd(disk, flash.clone(), &ssd, uuid).await?;
            device.open_ssds = open_ssds.clone();
            devices.push(device);
        }
        Ok(devices)
    }

    async fn on_ssd(
        disk: SimDisk,
        flash: SimDisk,
        ssd: &Arc<Ssd>,
        uuid: [u8; 16],
    ) -> Result<Device, OpenError> {
        let found = disk.blocks();
        let first = Geometry::for_disk(found).ok_or(OpenError::TooSmall { found })?;
        let id = FrontId(ssd.fronts().len() as u64);
        let front = ssd.add_front(id, uuid, first, first.data_blocks);
        let halves = SplitDevice::create(Arc::new(disk.clone()), front.await?).await?;
        format_disk(&*halves, CLUSTER, uuid).await?;
        Ok(Device {
            uuid,
            disk,
            ssd: Some(flash),
            open_ssds: OpenSsds::default(),
            data_blocks: first.data_blocks,
        })
    }

    /// Its own device, and its SSD if it has one.
    pub(super) fn halves(&self) -> impl Iterator<Item = &SimDisk> {
        std::iter::once(&self.disk).chain(&self.ssd)
    }

    /// Creates an independent disk with the same contents.
    pub(super) fn fork(&self) -> Device {
        Device {
            disk: self.disk.fork(),
            ssd: self.ssd.as_ref().map(SimDisk::fork),
            open_ssds: OpenSsds::default(),
            ..*self
        }
    }

    /// Whether its front never moves. That holds for half of the disks with an SSD.
    pub(super) fn keeps_its_front(&self) -> bool {
        self.ssd.is_some() && self.uuid[0].is_multiple_of(2)
    }

    /// Both halves as one device, for a process.
    pub(super) async fn joined(
        &self,
        is_alive: &Arc<AtomicBool>,
    ) -> Result<Arc<dyn BlockDevice>, OpenError> {
        let back = plug(&self.disk, is_alive);
        if let Some(flash) = &self.ssd
            && let Err(OpenError::Half(half)) = read_label(&*back).await
            && let Half::Back(label) = *half
        {
            let ssd = self.open_ssds.open(flash, is_alive).await?;
            let halves: Arc<dyn BlockDevice> = SplitDevice::open(back, label, &ssd).await?;
            return Ok(halves);
        }
        Ok(back)
    }

    pub(super) async fn label(&self) -> Result<Label, OpenError> {
        let device = self.joined(&Arc::new(AtomicBool::new(true))).await?;
        read_label(&*device).await
    }
}

/// Runs `disk front` once: a disk loses its front if it has one, and otherwise gets one.
pub(super) async fn administer(node: Arc<Node>, bay: Arc<Bay>, is_alive: Arc<AtomicBool>) {
    tokio::time::sleep(MOVE_AFTER).await;
    for device in bay.all() {
        if !device.keeps_its_front()
            && let Err(error) = move_front(&node, &device, &is_alive).await
        {
            tracing::info!("a front stays where it is: {error}");
        }
    }
}

pub(super) async fn move_front(
    node: &Node,
    device: &Device,
    is_alive: &Arc<AtomicBool>,
) -> Result<(), OpenError> {
    let Some((flash, id)) = device.ssd.as_ref().zip(device.id(&node.config())) else {
        return Ok(());
    };
    let mirror = node.mirror();
    let new = FrontId(super::elapsed().as_micros() as u64);
    if !mirror.works_without(id, new) {
        return Ok(());
    }

    let mut to = None;
    if mirror.front_of(id).is_none() {
        let ssd = device.open_ssds.open(flash, is_alive).await?;
        for (old, _) in ssd.fronts() {
            ssd.remove_front(old).await?;
        }
        to = Some((ssd, new));
    }
    mirror.move_front(id, to, &|_, _| {}).await?;
    tracing::info!("the front of {id} has moved");
    Ok(())
}
