//! Tests of returning copies whose sources cannot supply some blocks.

use super::faults::{half_changed, home_of, now, read_all, settle};
use super::*;
use crate::testing::Fault;
use crate::{BlockHealth, CrossCheck};
use cluster::config::Level;

/// Restarts node 1 after a clean stop, with zeros for the tags of blocks 0 to 63. A hole also lacks
/// their bits.
async fn zero_tags(world: &mut World, leaves_hole: bool) {
    let geometry = world.nodes[&1]
        .1
        .disk(DiskId(1))
        .with(|core| core.label().geometry);
    world.nodes[&1].1.shutdown().await;
    world.crash(1, 1);

    let disk = &world.disks[&1];
    disk.poke(geometry.tags_start, block(0));
    if leaves_hole {
        let mut bits = disk.peek(geometry.bitmap_start).to_vec();
        bits[..8].fill(0);
        disk.poke(geometry.bitmap_start, bits.into());
    }
    world.up(1).await;
}

async fn has_older(world: &World, index: u32) -> bool {
    let blocks = vec![BlockNo::new(M, index)];
    let health = within(60, world.nodes[&3].1.recheck(blocks)).await;
    matches!(health[..], [BlockHealth::Lost { older: Some(_), .. }])
}

async fn accept(world: &World, index: u32) -> bool {
    let blocks = vec![BlockNo::new(M, index)];
    within(60, world.nodes[&3].1.accept_older(blocks.clone())).await == blocks
}

/// Node 2 has returned, and node 1 has lost the tags of blocks 0 to 63. The even ones had changed.
async fn with_older_versions() -> World {
    let mut world = half_changed(1).await;
    zero_tags(&mut world, false).await;
    world.up(2).await;
    world.in_sync().await;
    world
}

#[tokio::test(start_paused = true)]
async fn older_versions_serve_only_once_accepted() {
    let mut world = with_older_versions().await;
    // A further resync, and the replay of the log, must keep them.
    world.crash(2, 2);
    world.group.down(NodeId(2));
    world.up(2).await;
    world.in_sync().await;

    assert_eq!(read_all(&world, 2, 4..7).await, [None, Some(1000), None]);
    assert!(has_older(&world, 4).await);
    assert!(accept(&world, 4).await);
    for node in 1..=3 {
        assert_eq!(
            read_all(&world, node, 4..7).await,
            [Some(1000), Some(1000), None]
        );
    }

    // One group has written both blocks, so the same snapshots must see them.
    let tags = world.at(3).tags(BlockNo::new(M, 4), 2).await.unwrap();
    assert_eq!(tags[0].1.counter(), tags[1].1.counter());

    let newer = group(vec![write(4, 3000), write(6, 3000)]);
    world.at(3).submit(M, newer).await.unwrap();
    assert!(!accept(&world, 6).await);
    assert_eq!(
        read_all(&world, 2, 4..7).await,
        [Some(3000), Some(1000), Some(3000)]
    );
}

#[tokio::test(start_paused = true)]
async fn a_dead_disk_denies_no_older_version() {
    let world = with_older_versions().await;
    settle(&world, 2).await;
    assert!(has_older(&world, 4).await);

    // The tags are in memory, so the read of the older version is the first call that fails.
    world.disks[&2].inject(Fault::Gone);
    let blocks = vec![BlockNo::new(M, 4)];
    let health = within(60, world.nodes[&3].1.recheck(blocks)).await;
    assert_eq!(health, [BlockHealth::Unknown]);
}

#[tokio::test(start_paused = true)]
async fn older_versions_outlive_their_copy() {
    let mut world = with_older_versions().await;
    let check = CrossCheck::BeforeDrop {
        going: vec![DiskId(2)],
        reads_contents: false,
    };
    let damage = within(60, world.nodes[&3].1.cross_check(M, 0, &check)).await;
    assert_eq!(damage.map(|damage| damage.lost_blocks), Ok(32));

    world.crash(2, 2);
    world.group.down(NodeId(2));
    settle(&world, 1).await;
    assert!(accept(&world, 4).await);
    assert_eq!(
        read_all(&world, 3, 4..7).await,
        [Some(1000), Some(1000), None]
    );
}

#[tokio::test(start_paused = true)]
async fn reused_blocks_keep_no_foreign_contents() {
    let mut world = half_changed(2).await;
    let overwrite = BlockWrite {
        data: Some(block(3000)),
        ..write(5, 1000)
    };
    let mut reuse = write(7, 1000);
    reuse.tag.owner = 2;
    let writes = group(vec![overwrite, reuse]);
    world.at(1).submit(M, writes).await.unwrap();
    settle(&world, 1).await;

    for index in [5, 7] {
        world.disks[&1].inject(Fault::ReadError(home_of(&world, 1, index)));
    }
    world.up(2).await;
    world.in_sync().await;
    assert!(has_older(&world, 5).await);
    assert!(!has_older(&world, 7).await);
    assert_eq!(read_all(&world, 3, 5..8).await, [None, Some(now(6)), None]);
}

#[tokio::test(start_paused = true)]
async fn holes_never_erase_a_returning_copy() {
    let mut world = World::new(3, 3, 2).await;
    world.group.change(|config| config.level = Level::old(13));
    let writes = group((0..100).map(|index| write(index, 1000)).collect());
    world.at(3).submit(M, writes).await.unwrap();
    settle(&world, 2).await;

    // Node 1 has a resync, as the one that has left the hole.
    world.crash(1, 1);
    world.group.down(NodeId(1));
    world.up(1).await;
    world.in_sync().await;

    while world.group.config().level < Level::OWN {
        world.group.apply(&world.group.config().raise());
    }
    world.in_sync().await;

    // After a failure of its disk, node 2 compares all its blocks.
    let disk = DiskId(2);
    world.group.apply(&cluster::Command::DiskFault { disk });
    zero_tags(&mut world, true).await;
    world.group.apply(&cluster::Command::DiskRestored { disk });
    world.in_sync().await;

    tokio::time::sleep(Duration::from_secs(1)).await;
    world.copies_agree().await;
    assert_eq!(read_all(&world, 1, 0..100).await, [Some(1000); 100]);
}

#[tokio::test(start_paused = true)]
async fn searches_list_blocks_without_tags() {
    let world = with_older_versions().await;
    // Without an inode, the summary would prove that the region has nothing to list.
    let mut inode = write(200, 1);
    inode.tag.kind = Kind::Inode;
    world.at(3).submit(M, group(vec![inode])).await.unwrap();

    for node in 1..=2 {
        let newer = world.at(node).newer(BlockNo::new(M, 0), 0).await.unwrap();
        assert!(newer.lost.contains(&BlockNo::new(M, 4)), "node {node}");
    }
}
