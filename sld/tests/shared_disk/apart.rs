//! File systems whose structures have mirrors of their own.

use crate::world::{REGION, World};
use cluster::config::{Applied, Class, Command, PoolCommand};
use cluster::{BlockNo, FsId, MirrorId};
use sld::blocks::allocator::Floor;
use sld::{Disk, DiskError, Extent, PulsarDisk, Use};
use std::time::Duration;
use tokio::time::sleep;

const FS: FsId = FsId(1);
const STRUCTURES: MirrorId = MirrorId(2);

/// Three mirrors of one region each, which take the whole pool.
async fn pooled(limit: Option<u64>) -> World {
    let world = World::new(3, REGION, 1).await;
    let limit = Command::Pool(PoolCommand::SetLimit(FS, limit));
    assert_eq!(world.group.apply(&limit), Applied::Ok);
    world
}

async fn separate(world: &World) {
    world.group.change(|config| {
        config.classes.choices.entry(FS).or_default().structures = Some(Class::Ssd);
        config.classes.structures.insert(STRUCTURES);
    });
    sleep(Duration::from_secs(1)).await;
    world.recovered().await;
}

async fn take_all(disk: &PulsarDisk, use_: Use) -> Vec<Extent> {
    let mut extents = Vec::new();
    loop {
        match disk.alloc(use_, None, REGION).await {
            Ok(extent) => extents.push(extent),
            Err(DiskError::NoSpace) => return extents,
            Err(error) => panic!("{error}"),
        }
    }
}

/// Requires that some extents have so many blocks, except perhaps those for removals.
fn require_blocks(extents: &[Extent], blocks: u32) {
    let found: u32 = extents.iter().map(|extent| extent.len).sum();
    let for_removals = Floor::Low.of(blocks.into()) as u32;
    assert!((blocks - for_removals..=blocks).contains(&found), "{found}");
}

/// The nodes have leased regions before, and each allocation asks for the wrong place.
#[tokio::test(start_paused = true)]
async fn new_blocks_follow_the_option() {
    let world = pooled(None).await;
    let old_inode = Some(BlockNo::new(MirrorId(1), 0));
    let new_inode = Some(BlockNo::new(STRUCTURES, 0));
    world.disk(1).alloc(Use::Meta, old_inode, 1).await.unwrap();
    world.disk(2).alloc(Use::Data, new_inode, 1).await.unwrap();

    separate(&world).await;
    for disk in [2, 1, 3, 1].map(|node| world.disk(node)) {
        let data = disk.alloc(Use::Data, new_inode, 1).await.unwrap();
        let inode = disk.alloc(Use::Meta, old_inode, 1).await.unwrap();
        assert_ne!(data.start.mirror, STRUCTURES);
        assert_eq!(inode.start.mirror, STRUCTURES);
    }
    world.check();
}

#[tokio::test(start_paused = true)]
async fn structures_spill_last_and_return() {
    let world = pooled(None).await;
    separate(&world).await;
    let disk = world.disk(1);
    let extents = take_all(&disk, Use::Meta).await;
    require_blocks(&extents, 3 * REGION);
    assert!(extents.is_sorted_by_key(|extent| extent.start.mirror != STRUCTURES));

    let spilled = extents.last().map(|extent| extent.start);
    for extent in extents {
        disk.unalloc(extent);
    }
    sleep(Duration::from_secs(60)).await;
    let next = disk.alloc(Use::Meta, spilled, 1).await.unwrap();
    assert_eq!(next.start.mirror, STRUCTURES);
}

/// Data enters the mirror for structures only to reach the file system's limit.
#[tokio::test(start_paused = true)]
async fn data_gets_what_df_shows() {
    for (limit, blocks) in [(None, 2 * REGION), (Some(3 * REGION), 3 * REGION)] {
        let world = pooled(limit.map(u64::from)).await;
        separate(&world).await;
        let disk = world.disk(1);
        assert_eq!(disk.usage().await.unwrap().free, u64::from(blocks));
        require_blocks(&take_all(&disk, Use::Data).await, blocks);
    }
}
