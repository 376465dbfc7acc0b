//! Reads the disks as `salvage` does: after a power failure, and by the maps that they carry
//! themselves. Each block that the mounted file system uses must be the same there.

use super::mount_of;
use crate::bay::Device;
use crate::world::World;
use cluster::config::{Config, CopyMap, MemberState};
use cluster::{BlockNo, MirrorId};
use mirror::{DiskReader, Kind, OfflineBlock, REGION_BLOCKS, config_copy};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The most blocks in one read.
const READ_BLOCKS: usize = 256;

/// Checks all disks of a cluster at rest.
pub(crate) async fn check(world: &mut World) -> Result<(), String> {
    for node in 0..world.len() {
        for device in world.bay(node).all() {
            let config = once_carried(world, node).await;
            let image = device.fork();
            for half in image.halves() {
                half.crash(world.rng.next_u64());
            }
            let checked = check_disk(world, &config, &image).await;
            checked.map_err(|what| format!("the stopped disk of n{}: {what}", node + 1))?;
        }
    }
    world.cover("stopped disks read");
    Ok(())
}

/// Returns a configuration that a node has had the time to store on its disks. Even a cluster at
/// rest gives empty space back.
async fn once_carried(world: &World, node: usize) -> Arc<Config> {
    let Some(running) = world.node(node) else {
        return world.newest();
    };
    loop {
        let config = running.config();
        running.mirror().until_config_is_on_own_disks().await;
        if running.config() == config {
            return config;
        }
    }
}

async fn check_disk(world: &World, config: &Config, image: &Device) -> Result<(), String> {
    let Some(disk) = image.id(config) else {
        return Ok(());
    };

    let is_alive = Arc::new(AtomicBool::new(true));
    let whole = image.joined(&is_alive).await.map_err(|e| e.to_string())?;
    let carried = config_copy::read(&*whole).await;
    let carried = carried.map_err(|e| e.to_string())?;
    let carried = carried.ok_or("it carries no configuration")?.config;
    if carried.mirrors != config.mirrors {
        return Err("it carries other maps than the cluster has".into());
    }

    let reader = DiskReader::open(whole, None).await;
    let mut reader = reader.map_err(|e| e.to_string())?;
    for (id, mirror) in &carried.mirrors {
        let mut copies = mirror.members.iter();
        let own = copies.find(|copy| copy.disk == disk && copy.state == MemberState::InSync);
        let Some(copy) = own else { continue };
        for region in mirror.backed().numbers() {
            check_region(world, &mut reader, *id, &copy.map, region).await?;
            let border = BlockNo::new(*id, (region + 1) * REGION_BLOCKS);
            if border.index < mirror.blocks {
                check_border(world, &mut reader, &copy.map, border).await?;
            }
        }
    }
    Ok(())
}

/// The sweeps of the collector and the repair read tags across borders.
async fn check_border(
    world: &World,
    reader: &mut DiskReader,
    map: &CopyMap,
    border: BlockNo,
) -> Result<(), String> {
    let first = BlockNo::new(border.mirror, border.index - 1);
    let mounted = mount_of(world, 0)?.disk().tags(first, 2).await;
    let mounted = mounted.map_err(|e| e.to_string())?;
    let stopped = reader.tags(map, first.index, 2).await;
    let stopped = stopped.map_err(|e| e.to_string())?;

    let stopped = stopped.into_iter().flatten().map(|(tag, _)| tag);
    if !stopped.eq(mounted) {
        return Err(format!(
            "the tags around {border} differ from the mounted ones"
        ));
    }
    Ok(())
}

async fn check_region(
    world: &World,
    reader: &mut DiskReader,
    mirror: MirrorId,
    map: &CopyMap,
    region: u32,
) -> Result<(), String> {
    let node = world.node(0).ok_or("n1 is down")?;
    let first = BlockNo::new(mirror, region * REGION_BLOCKS);
    let fs = mount_of(world, 0)?;
    let tags = fs.disk().tags(first, REGION_BLOCKS).await;
    let tags = tags.map_err(|e| e.to_string())?;

    let mut used = Vec::new();
    for (tag, index) in tags.iter().zip(first.index..) {
        if tag.kind != Kind::Free {
            used.push(BlockNo::new(mirror, index));
        }
    }

    let runs = used.chunk_by(|a, b| a.index + 1 == b.index);
    for blocks in runs.flat_map(|run| run.chunks(READ_BLOCKS)) {
        let mounted = node.mirror().mirrors().read(blocks.to_vec()).await;
        let mounted = mounted.map_err(|e| e.to_string())?;
        let stopped = reader.read_run(mirror, map, blocks[0].index, blocks.len() as u32);
        let stopped = stopped.await.map_err(|e| e.to_string())?;

        for ((block, mounted), stopped) in blocks.iter().zip(mounted).zip(stopped) {
            let is_same = matches!(stopped, OfflineBlock::Good { data, tag, .. }
                if data == mounted.data && tag == mounted.tag);
            if !is_same {
                return Err(format!("{block} differs from the mounted block"));
            }
        }
    }
    Ok(())
}
