//! Promises for regions, and regions that have gone back to the pool.

use crate::world::{REGION, World, create, inode, one, write};
use cluster::config::{Absentees, Applied, Command, PoolCommand, RegionSet};
use cluster::{BlockNo, BoxFuture, FsId, MirrorId, NodeId};
use sld::{Disk, DiskError, Extent, FlushTarget, RegionPromise, Use};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const FS: FsId = FsId(1);

pub(crate) fn region_of(block: BlockNo) -> RegionSet {
    let number = block.index / REGION;
    RegionSet::of_ranges([(block.mirror, number..number + 1)])
}

/// Lets the file system draw on the pool.
pub(crate) fn join_pool(world: &World) {
    let limit = Command::Pool(PoolCommand::SetLimit(FS, None));
    for command in [limit, Command::FsFormatted { fs: FS }] {
        assert_eq!(world.group.apply(&command), Applied::Ok);
    }
}

/// Trims on the second node, with the promises of all nodes that are up.
pub(crate) async fn trim(world: &World, regions: &RegionSet, excused: &Absentees) -> RegionSet {
    let ask = |promise: RegionPromise| -> BoxFuture<'_, _> {
        let answer = |n: NodeId| Some((n, world.disk(n.0 as usize).promise_regions(&promise)?));
        let answers = world.group.config().up().into_iter().filter_map(answer);
        let answers = answers.collect();
        Box::pin(async { answers })
    };
    sleep(Duration::from_secs(1)).await;
    let gone = world.disk(2).trim(regions, excused, &ask).await.unwrap();
    world.recovered().await;
    gone
}

async fn pooled() -> World {
    let world = World::new(3, 4 * REGION, 1).await;
    join_pool(&world);
    world
}

/// A block of a region that the first node leases, and that could go.
async fn leased_block(world: &World) -> BlockNo {
    let disk = world.disk(1);
    loop {
        let blocks = disk.alloc(Use::Data, None, REGION).await.unwrap();
        if blocks.start.index >= REGION {
            disk.unalloc(blocks);
            return blocks.start;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn promises_leave_out_busy_regions() {
    let world = pooled().await;
    let disk = world.disk(1);
    let all = disk.vacancy(&Absentees::default()).await.unwrap().regions;
    let promise = RegionPromise {
        fs: FS,
        revision: world.group.config().revision(),
        regions: all.clone(),
    };

    let block = disk.alloc(Use::Meta, None, 1).await.unwrap().start;
    let others = &all - &region_of(block);
    assert_eq!(disk.promise_regions(&promise), Some(others.clone()));
    let _tokens = disk.adopt(inode(block));
    for fill in [1, 2] {
        disk.commit(one(write(inode(block), block, fill, vec![])))
            .unwrap();
        assert_eq!(disk.promise_regions(&promise), Some(others.clone()));
        disk.flush(&[FlushTarget::All]).await.unwrap();
        assert_eq!(disk.promise_regions(&promise), Some(all.clone()));
    }

    let allocation = disk.alloc(Use::Meta, None, 1);
    assert!(timeout(Duration::from_secs(4), allocation).await.is_err());
    disk.alloc(Use::Meta, None, 1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn used_regions_stay() {
    let world = pooled().await;
    let nobody = Absentees::default();
    let all = world.disk(2).vacancy(&nobody).await.unwrap().regions;
    let durable = create(&world.disk(1), 1).await;
    world.disk(1).flush(&[FlushTarget::All]).await.unwrap();
    let unwritten = world.disk(3).alloc(Use::Data, None, 1).await.unwrap().start;

    let gone = trim(&world, &all, &nobody).await;
    assert!(gone.blocks() >= 7 * u64::from(REGION));
    for block in [durable, unwritten] {
        assert!((&gone & &region_of(block)).is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn leases_end_with_their_regions() {
    let world = pooled().await;
    let leased = leased_block(&world).await;
    let region = region_of(leased);
    assert_eq!(trim(&world, &region, &Absentees::default()).await, region);

    let next = world.disk(1).try_alloc(Use::Data, Some(leased), 1);
    assert!(next.is_none_or(|blocks| region_of(blocks.start) != region));
    world.check();
}

/// The epoch of a trim delays the replies of the mirrors.
#[tokio::test(start_paused = true)]
async fn a_late_mirror_keeps_its_used_space() {
    let world = pooled().await;
    let disk = world.disk(1);
    let block = create(&disk, 1).await;
    disk.flush(&[FlushTarget::All]).await.unwrap();
    let used = async || {
        let usage = disk.usage().await.unwrap();
        usage.blocks - usage.free - usage.free_away
    };
    assert_eq!(used().await, 1);

    let nobody = Absentees::default();
    let all = disk.vacancy(&nobody).await.unwrap().regions;
    let mut own = &all - &region_of(block);
    own.retain(|mirror, _| mirror == block.mirror);
    assert!(!trim(&world, &own, &nobody).await.is_empty());

    world.store.silence(Some(block.mirror));
    sleep(Duration::from_secs(2)).await;
    assert_eq!(used().await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_late_region_is_not_full() {
    let world = pooled().await;
    let disk = world.disk(1);
    let start = BlockNo::new(MirrorId(2), REGION);
    let region = Extent { start, len: REGION };

    world.store.hang_regions(true);
    for _ in 0..2 {
        let late = disk.alloc_within(region, 1..=8).await;
        assert!(matches!(late, Err(DiskError::OutOfReach)), "{late:?}");
    }

    world.store.hang_regions(false);
    sleep(Duration::from_secs(1)).await;
    let blocks = disk.alloc_within(region, 1..=8).await.unwrap();
    assert_eq!(blocks, Some(Extent { start, len: 8 }));
}
