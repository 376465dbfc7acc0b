//! Faults of a disk, while its node is down or while the disk is in use. Everything else is healthy
//! and in sync. So clients may notice at most a delay, and the disk must catch up by itself.

use super::bay::Device;
use super::stack::Stack;
use super::world::{PATIENCE, World};
use cluster::Epoch;
use cluster::config::{Applied, Command};
use mirror::testing::{Fault, SimDisk};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The state of disk faults.
#[derive(Default)]
pub(super) struct Disks {
    /// Images of disks, like backups and snapshots.
    images: Vec<Device>,
    /// Whether a disk hangs or is full.
    held_up: Arc<AtomicBool>,
}

/// Maximum number of images.
const IMAGES_MAX: usize = 4;

impl Disks {
    /// Whether a disk hangs or is full. Another fault could then affect the other copies.
    pub(super) fn are_held_up(&self) -> bool {
        self.held_up.load(Ordering::Relaxed)
    }

    /// Makes a disk in use or its SSD hang, or the disk refuse new blocks, for at most a minute.
    pub(super) fn hold_up(&self, world: &mut World, node: usize) {
        let Some(Device { mut disk, .. }) = world.disk(node) else {
            return;
        };

        let time = Duration::from_millis(world.rng.below(60_000));
        let hangs = world.rng.percent(50);
        world.cover(if hangs { "disk hangs" } else { "disk full" });
        tracing::info!(
            "fault: the disk of n{} {} for {time:?}",
            node + 1,
            if hangs { "hangs" } else { "is full" }
        );

        if hangs {
            disk = either_half(world, node).unwrap_or(disk);
            disk.freeze()
        } else {
            disk.inject(Fault::NoSpace)
        }

        let held_up = Arc::clone(&self.held_up);
        held_up.store(true, Ordering::Relaxed);
        tokio::spawn(async move {
            tokio::time::sleep(time).await;
            if hangs {
                disk.thaw()
            } else {
                disk.clear_faults()
            }
            held_up.store(false, Ordering::Relaxed);
        });
    }

    /// Takes an image of a random node's disk.
    pub(super) fn take_image(&mut self, world: &mut World) {
        let node = world.rng.below(world.len() as u64) as usize;
        let Some(device) = world.disk(node) else {
            return;
        };
        let image = device.fork();
        for half in image.halves() {
            half.crash(world.rng.next_u64());
        }
        if self.images.len() == IMAGES_MAX {
            self.images.remove(0);
        }
        self.images.push(image);
    }

    /// Restores an image to the disk of a node that is down, if there is one from an epoch before
    /// `before`.
    pub(super) async fn restore(
        &self,
        world: &mut World,
        node: usize,
        before: Epoch,
    ) -> Result<(), String> {
        let Some(present) = world.disk(node) else {
            return Ok(());
        };
        let uuid = present.uuid;

        for image in self.images.iter().filter(|image| image.uuid == uuid) {
            if image
                .label()
                .await
                .map_err(|e| format!("an image: {e}"))?
                .epoch
                < before
            {
                world.cover("disk rolled back");
                world.has_rolled_back = true;
                tracing::info!("fault: the disk of n{} is rolled back", node + 1);
                world.bay(node).take(|device| device.uuid == uuid);
                let mut restored = image.fork();
                if present.keeps_its_front() && world.rng.percent(60) {
                    world.cover("one half rolled back");
                    if world.rng.percent(50) {
                        restored.disk = present.disk;
                    } else {
                        restored.ssd = present.ssd;
                    }
                }
                world.bay(node).put(restored);
                return Ok(());
            }
        }

        Ok(())
    }
}

/// The device of a node's disk, or by chance its SSD.
fn either_half(world: &mut World, node: usize) -> Option<SimDisk> {
    let Device { disk, ssd, .. } = world.disk(node)?;
    Some(ssd.filter(|_| world.rng.percent(50)).unwrap_or(disk))
}

/// Applies a random fault to the disk of the only node that is down.
pub(super) async fn spoil(world: &mut World, node: usize, disks: &Disks) -> Result<(), String> {
    match world.rng.below(6) {
        0..=2 => {
            // The cluster cannot detect an image of the same epoch until it notices that the node
            // is down (docs/internals/testing.md).
            let id = world.id(node);
            let is_missed = world
                .config()
                .is_some_and(|config| config.nodes.get(&id).is_none_or(|n| !n.up));
            let Some(device) = world.disk(node) else {
                return Ok(());
            };

            let label = device
                .label()
                .await
                .map_err(|e| format!("the label of n{}: {e}", node + 1))?;
            disks
                .restore(
                    world,
                    node,
                    if is_missed {
                        Epoch(u64::MAX)
                    } else {
                        label.epoch
                    },
                )
                .await
        }
        3 => {
            world.cover("unreadable sectors");
            // They may hold the end of the log.
            world.has_rolled_back = true;
            let Some(disk) = either_half(world, node) else {
                return Ok(());
            };

            let written = disk.written();
            for _ in 0..=world.rng.below(5) {
                // Spare one of the two labels. A disk without any label would no longer be
                // recognized.
                let block = *world.rng.pick(&written).unwrap_or(&1);
                tracing::info!("fault: n{} cannot read block {block} of its disk", node + 1);
                disk.inject(Fault::ReadError(block.max(1)));
            }
            Ok(())
        }
        4 => replace(world, node).await,
        _ => Ok(()),
    }
}

/// Replaces a lost disk by a new one.
pub(super) async fn replace(world: &mut World, node: usize) -> Result<(), String> {
    world.cover("disk replaced");
    tracing::info!("fault: n{} gets a new disk", node + 1);
    let config = world.config().ok_or("no node is up")?;
    let Some((old, id)) = world
        .disk(node)
        .and_then(|device| Some((device.uuid, device.id(&config)?)))
    else {
        return Ok(());
    };

    let device = world.new_device().await?;
    let owner = world.id(node);
    let uuid = device.uuid;
    let blocks = device.data_blocks;
    // A disk that is being removed can leave the cluster between any two of these commands.
    let has_left = |world: &World| {
        let config = world.config();
        config.is_some_and(|config| !config.disks.contains_key(&id))
    };
    if let Err(error) = world.propose(Command::DiskMissing { disk: id }).await {
        return if has_left(world) { Ok(()) } else { Err(error) };
    }

    let Applied::Disk(new) = world
        .propose(Command::DiskAdd {
            node: owner,
            uuid,
            blocks,
        })
        .await?
    else {
        return Err("the new disk was not added".into());
    };

    if let Err(error) = world.propose(Command::DiskReplace { old: id, new }).await
        && !has_left(world)
    {
        return Err(error);
    }
    world.bay(node).take(|device| device.uuid == old);
    world.bay(node).put(device);
    Ok(())
}

/// Waits until a node that has come back is in sync, scrubs its disk, and ends the disk's faults.
pub(super) async fn mend(world: &mut World, node: usize) -> Result<(), String> {
    world
        .until("all copies are in sync", World::in_sync)
        .await?;
    let Some(mirror) = world.stack(node).map(Stack::mirror) else {
        return Ok(());
    };

    // The schedule gives the disks their time again.
    mirror.order_scrub(mirror::ScrubOrder::Start, 0);
    let scrubbed = async {
        while !mirror.status().scrub.finished {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(PATIENCE, scrubbed)
        .await
        .map_err(|_| format!("the scrub of n{} does not finish", node + 1))?;

    let report = mirror.status().scrub;
    if report.unrepaired > 0 {
        return Err(format!(
            "n{}: {} damaged blocks could not be repaired",
            node + 1,
            report.unrepaired
        ));
    }

    for device in &world.bay(node).halves() {
        device.clear_faults();
    }
    Ok(())
}
