//! Tests of disks with unreadable sectors, and of disks that come back in an old state.

use super::*;
use crate::testing::Fault;

/// Position of a block of mirror 1 on the disk of node 1 or 2. These nodes have its copies.
pub(super) fn home_of(world: &World, n: u32, index: u32) -> u64 {
    world.nodes[&n]
        .1
        .disk(DiskId(n))
        .with(|c| c.geometry.data_start)
        + u64::from((n - 1) * BLOCKS + index)
}

/// Reads blocks through a node; `None` stands for a damaged one.
pub(super) async fn read_all(
    world: &World,
    n: u32,
    blocks: std::ops::Range<u32>,
) -> Vec<Option<u64>> {
    let mirrors = world.at(n);
    let mut all = Vec::new();
    for index in blocks {
        all.push(
            match within(60, mirrors.read(vec![BlockNo::new(M, index)])).await {
                Ok(read) => Some(value(&read[0].data)),
                Err(MirrorError::Corrupt { .. }) => None,
                Err(e) => panic!("block {index}: {e}"),
            },
        );
    }
    all
}

/// Writes 1000 to blocks 0 to 99. Then node 2 is away while the even blocks become 2000.
pub(super) async fn half_changed(seed: u64) -> World {
    let mut world = World::new(seed, 3, 2).await;
    let a = world.at(1);
    a.submit(M, group((0..100).map(|i| write(i, 1000)).collect()))
        .await
        .unwrap();
    world.crash(2, 1);
    world.group.down(NodeId(2));
    within(
        60,
        a.submit(
            M,
            group((0..100).step_by(2).map(|i| write(i, 2000)).collect()),
        ),
    )
    .await
    .unwrap();
    settle(&world, 1).await;
    world
}

/// Waits until a node's disk has everything at home, and nothing in its log to replay.
pub(super) async fn settle(world: &World, n: u32) {
    let disk = world.nodes[&n].1.disk(DiskId(n));
    tokio::time::sleep(Duration::from_secs(1)).await;
    disk.checkpoint_once().await.unwrap();
    assert_eq!(disk.with(|c| c.log().used()), 0);
}

pub(super) fn now(index: u32) -> u64 {
    if index.is_multiple_of(2) { 2000 } else { 1000 }
}

#[tokio::test(start_paused = true)]
async fn resync_never_exposes_stale_blocks() {
    let mut world = half_changed(1).await;
    for index in [4, 5, 10] {
        world.disks[&1].inject(Fault::ReadError(home_of(&world, 1, index)));
    }
    world.up(2).await;
    world.in_sync().await;

    // Block 5 has not changed, so the copy of node 2 is good.
    let expected: Vec<_> = (0..100)
        .map(|i| (i != 4 && i != 10).then(|| now(i)))
        .collect();
    for n in 1..=3 {
        assert_eq!(read_all(&world, n, 0..100).await, expected, "node {n}");
    }

    // Old contents must not appear after a restart of node 2 either, nor when the damaged copy has
    // gone.
    world.crash(2, 2);
    world.group.down(NodeId(2));
    world.up(2).await;
    world.in_sync().await;
    world.crash(1, 3);
    world.group.down(NodeId(1));

    for n in 2..=3 {
        assert_eq!(
            read_all(&world, n, 0..100).await,
            expected,
            "node {n} after the death of node 1"
        );
    }

    // The damaged blocks are not allocated again, and new contents repair them.
    assert_eq!(
        world.at(3).region_free(M, 0).await.unwrap().words[0] & 0b1_0000,
        0
    );

    world
        .at(3)
        .submit(M, group(vec![write(4, 3000)]))
        .await
        .unwrap();
    assert_eq!(read_all(&world, 2, 4..5).await, [Some(3000)]);
}

#[tokio::test(start_paused = true)]
async fn unreadable_tags_cost_only_changed_blocks() {
    let mut world = half_changed(2).await;
    // After the shutdown the tags are only on the disk.
    world.nodes[&1].1.shutdown().await;
    world.crash(1, 1);

    let tags = world
        .nodes
        .values()
        .next()
        .unwrap()
        .1
        .disk(DiskId(3))
        .with(|c| c.label().geometry.tags_start);
    world.disks[&1].inject(Fault::ReadError(tags));
    world.up(1).await;
    world.up(2).await;
    world.in_sync().await;

    let expected: Vec<_> = (0..100)
        .map(|i| (i >= 64 || i % 2 == 1).then(|| now(i)))
        .collect();
    assert_eq!(read_all(&world, 3, 0..100).await, expected);
}

#[tokio::test(start_paused = true)]
async fn disconnected_disks_lose_no_data() {
    let mut world = half_changed(8).await;
    // After the shutdown the tags are only on the disk.
    world.nodes[&1].1.shutdown().await;
    world.crash(1, 1);
    world.up(1).await;
    world.up(2).await;
    until(|| world.group.recovered() >= Layer::Mirror).await;
    world.disks[&1].inject(Fault::Gone);
    until(|| world.nodes[&1].1.disk(DiskId(1)).is_faulted()).await;
    world.disks[&1].clear_faults();
    world.crash(1, 2);
    world.group.down(NodeId(1));
    world.up(1).await;
    world
        .group
        .apply(&cluster::Command::DiskRestored { disk: DiskId(1) });
    world.in_sync().await;

    for n in 1..=3 {
        assert_eq!(
            read_all(&world, n, 0..100).await,
            (0..100).map(|i| Some(now(i))).collect::<Vec<_>>(),
            "node {n}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn transient_errors_leave_tags_intact() {
    let mut world = half_changed(9).await;
    world.nodes[&1].1.shutdown().await;
    world.crash(1, 1);
    let tags = world.nodes[&3]
        .1
        .disk(DiskId(3))
        .with(|c| c.label().geometry.tags_start);
    world.disks[&1].inject(Fault::ReadError(tags));
    world.up(1).await;
    assert_eq!(read_all(&world, 3, 0..2).await, [None, None]);

    world.disks[&1].clear_faults();
    world
        .at(3)
        .submit(M, group(vec![write(0, 3000)]))
        .await
        .unwrap();
    settle(&world, 1).await;
    assert_eq!(
        read_all(&world, 3, 0..3).await,
        [Some(3000), Some(1000), Some(2000)]
    );
}

#[tokio::test(start_paused = true)]
async fn older_copies_never_replace_damaged_newer_ones() {
    let world = World::new(3, 3, 2).await;
    let a = world.at(1);
    a.submit(M, group(vec![write(1, 7), write(2, 7)]))
        .await
        .unwrap();
    for n in [1, 2] {
        settle(&world, n).await;
    }

    // Node 2 loses a write silently, and node 1 cannot read the block.
    let old = [1, 2].map(|i| {
        (
            home_of(&world, 2, i),
            world.disks[&2].peek(home_of(&world, 2, i)),
        )
    });
    let tags = world.nodes[&2]
        .1
        .disk(DiskId(2))
        .with(|c| c.label().geometry.tags_start + u64::from(BLOCKS / 64));
    let old_tags = world.disks[&2].peek(tags);
    a.submit(M, group(vec![write(1, 8)])).await.unwrap();
    for n in [1, 2] {
        settle(&world, n).await;
        world.nodes[&n].1.shutdown().await;
    }

    let mut world = world;
    world.group.all_down();
    world.nodes.clear();
    for (at, data) in old {
        world.disks[&2].poke(at, data);
    }

    world.disks[&2].poke(tags, old_tags);
    for n in 1..=3 {
        world.up(n).await;
    }
    world.in_sync().await;
    world.disks[&1].inject(Fault::ReadError(home_of(&world, 1, 1)));
    assert_eq!(read_all(&world, 1, 1..3).await, [None, Some(7)]);
}

#[tokio::test(start_paused = true)]
async fn rolled_back_disks_catch_up() {
    let mut world = World::new(4, 3, 2).await;
    let a = world.at(1);
    a.submit(M, group((0..100).map(|i| write(i, 1000)).collect()))
        .await
        .unwrap();

    let yesterday = world.disks[&2].fork();
    // Several epochs begin in the meantime.
    world.crash(3, 1);
    world.group.down(NodeId(3));
    within(
        60,
        a.submit(
            M,
            group((0..100).step_by(2).map(|i| write(i, 2000)).collect()),
        ),
    )
    .await
    .unwrap();

    world.up(3).await;
    world.in_sync().await;
    settle(&world, 1).await;

    // All machines are off while the disk of node 2 is restored.
    let mut rng = Rng::new(4);
    world.disks.insert(2, yesterday);
    world.blackout(&mut rng).await;
    world.in_sync().await;
    world.copies_agree().await;
    world.crash(1, 3);
    world.group.down(NodeId(1));
    assert_eq!(
        read_all(&world, 2, 0..100).await,
        (0..100).map(|i| Some(now(i))).collect::<Vec<_>>()
    );
}

/// Restores an image that lacks blocks older than the image: of a new disk, or of one whose copy is
/// still being made.
async fn old_image(is_new: bool) {
    let mut world = World::new(5, 3, 2).await;
    let a = world.at(1);
    a.submit(M, group((0..100).map(|i| write(i, 1000)).collect()))
        .await
        .unwrap();
    world.disks[&1].inject(Fault::FlushError);
    within(60, a.submit(M, group(vec![write(0, 1000)])))
        .await
        .unwrap();

    let new = SimDisk::new(DISK, 97);
    format_disk(&new, [7; 16], [4; 16]).await.unwrap();
    world.group.change(|config| {
        let disk = cluster::config::DiskInfo {
            node: NodeId(1),
            uuid: [4; 16],
            blocks: u64::from(3 * BLOCKS),
            ..Default::default()
        };
        config.disks.insert(DiskId(4), disk);
    });

    world.nodes[&1]
        .1
        .add_disk(DiskId(4), Arc::new(new.clone()))
        .await
        .unwrap();

    let noted = |epoch| {
        let disk = world.nodes[&1].1.disk(DiskId(4));
        until(move || disk.with(|core| core.label().epoch) == epoch)
    };
    noted(world.group.config().epoch).await;

    let empty = new.fork();
    world.group.apply(&cluster::Command::DiskReplace {
        old: DiskId(1),
        new: DiskId(4),
    });
    noted(world.group.config().epoch).await;

    let image: Arc<dyn BlockDevice> = Arc::new(if is_new { empty } else { new.fork() });
    world.in_sync().await;

    // The machine is off while the image is restored.
    world.crash(1, 1);
    world.group.down(NodeId(1));
    let cluster = world.group.up(NodeId(1));
    let mirror = Mirror::start(
        cluster.clone(),
        vec![(DiskId(4), image)],
        MirrorOptions::default(),
    )
    .await
    .unwrap();

    world.nodes.insert(1, (cluster, mirror));
    world.in_sync().await;
    world.crash(2, 1);
    world.group.down(NodeId(2));
    assert_eq!(read_all(&world, 3, 0..100).await, vec![Some(1000); 100]);
}

#[tokio::test(start_paused = true)]
async fn images_of_unfinished_copies_are_completed() {
    old_image(false).await;
}

#[tokio::test(start_paused = true)]
async fn images_of_new_disks_are_completed() {
    old_image(true).await;
}

#[tokio::test(start_paused = true)]
async fn unreadable_sectors_do_not_prevent_startup() {
    let mut world = World::new(5, 3, 2).await;
    let a = world.at(1);
    a.submit(M, group((0..100).map(|i| write(i, 1000)).collect()))
        .await
        .unwrap();

    let g = world.nodes[&1]
        .1
        .disk(DiskId(1))
        .with(|c| c.label().geometry);
    world.nodes[&1]
        .1
        .disk(DiskId(1))
        .checkpoint_once()
        .await
        .unwrap();
    a.submit(
        M,
        group((0..100).step_by(2).map(|i| write(i, 2000)).collect()),
    )
    .await
    .unwrap();

    // The bad sectors are a label, the bitmap, and a block in the middle of the log.
    let used = world.nodes[&1]
        .1
        .disk(DiskId(1))
        .with(|c| (c.log().tail().pos, c.log().used()));
    let bad = [0, g.bitmap_start, g.log_start + used.0 + used.1 / 2];
    let mut rng = Rng::new(5);
    world.blackout(&mut rng).await;
    for block in bad {
        world.disks[&1].inject(Fault::ReadError(block));
    }

    world.blackout(&mut rng).await;
    world.in_sync().await;
    for n in 1..=3 {
        assert_eq!(
            read_all(&world, n, 0..100).await,
            (0..100).map(|i| Some(now(i))).collect::<Vec<_>>(),
            "node {n}"
        );
    }

    world.copies_agree().await;
    assert_eq!(
        world.at(3).region_free(M, 0).await.unwrap().words[..2],
        [0, u64::MAX << 36]
    );
}

#[tokio::test(start_paused = true)]
async fn half_freed_blocks_are_not_offered() {
    let world = World::new(1, 3, 2).await;
    let is_offered = async || world.at(1).region_free(M, 0).await.unwrap().words[0] & 1 != 0;
    world
        .at(3)
        .submit(M, group(vec![write(0, 1)]))
        .await
        .unwrap();
    // The first question about a mirror waits until each disk knows it.
    assert!(!is_offered().await);
    world.disks[&2].freeze();

    let freed = tokio::spawn(world.at(3).submit(M, group(vec![free(0)])));
    until(|| {
        world.nodes[&1]
            .1
            .disk(DiskId(1))
            .with(|core| !core.bitmap.get(0))
    })
    .await;
    assert!(!is_offered().await);

    world.disks[&2].thaw();
    freed.await.unwrap().unwrap();
    assert!(is_offered().await);
}

#[tokio::test(start_paused = true)]
async fn resync_verifies_contents_of_restored_disks() {
    let mut world = World::new(6, 3, 2).await;
    let a = world.at(1);
    a.submit(M, group((0..100).map(|i| write(i, 1000)).collect()))
        .await
        .unwrap();
    settle(&world, 2).await;

    let lost = home_of(&world, 2, 7);
    world
        .group
        .apply(&cluster::Command::DiskFault { disk: DiskId(2) });
    world.crash(2, 1);
    world.group.down(NodeId(2));

    // The disk keeps its tags, but loses some contents.
    world.disks[&2].poke(lost, Bytes::from(vec![0; BLOCK_SIZE]));
    world.up(2).await;
    world
        .group
        .apply(&cluster::Command::DiskRestored { disk: DiskId(2) });
    world.in_sync().await;
    world.crash(1, 2);
    world.group.down(NodeId(1));
    assert_eq!(read_all(&world, 3, 0..100).await, vec![Some(1000); 100]);
}

#[tokio::test(start_paused = true)]
async fn a_sole_copy_keeps_its_readable_blocks() {
    let mut world = half_changed(7).await;
    let a = world.at(1);
    for i in 0..20 {
        a.submit(M, group(vec![write(i, 3000)])).await.unwrap();
    }

    let (tail, start) = world.nodes[&1]
        .1
        .disk(DiskId(1))
        .with(|c| (c.log().tail().pos, c.geometry.log_start));
    drop(a);

    // Each record is a head and its contents. Those of the sixth record cannot be read.
    world.crash(1, 1);
    world.disks[&1].inject(Fault::ReadError(start + tail + 11));
    world.up(1).await;
    world.up(2).await;
    world.in_sync().await;

    let expected: Vec<_> = (0..100)
        .map(|i| (i != 5).then(|| if i < 20 { 3000 } else { now(i) }))
        .collect();
    for n in 1..=3 {
        assert_eq!(read_all(&world, n, 0..100).await, expected, "node {n}");
    }
}

/// The area has more blocks than fit into one record of the log.
#[tokio::test(start_paused = true)]
async fn large_areas_clear_in_readable_records() {
    let world = World::new(7, 2, 2).await;
    for mirror in [M, MirrorId(2)] {
        world
            .at(1)
            .submit(
                mirror,
                group((0..BLOCKS).map(|i| write_to(mirror, i, 1)).collect()),
            )
            .await
            .unwrap();
    }

    world.group.change(|config| {
        for mirror in config.mirrors.values_mut() {
            mirror.members.retain(|copy| copy.disk != DiskId(1));
        }
        let area = cluster::config::Waste {
            mirror: M,
            base: 0,
            blocks: 2 * BLOCKS,
        };
        config.disks.get_mut(&DiskId(1)).unwrap().waste.push(area);
        config.epoch = config.epoch.next();
    });

    until(|| world.group.config().disks[&DiskId(1)].waste.is_empty()).await;
    let tags = world.nodes[&1]
        .1
        .disk(DiskId(1))
        .tags(0, 2 * BLOCKS)
        .await
        .unwrap();
    assert!(
        tags.iter()
            .all(|tag| tag.is_some_and(|tag| tag.version == Version(0)))
    );
}

#[tokio::test(start_paused = true)]
async fn resync_reads_no_tags_of_unchanged_zones() {
    let mut world = World::new(8, 3, 2).await;
    world
        .at(1)
        .submit(M, group(vec![write(0, 1)]))
        .await
        .unwrap();
    settle(&world, 1).await;

    let mut reads = Vec::new();
    for _ in 0..3 {
        world.disks[&1].reset_counts();
        world.crash(2, 1);
        world.group.down(NodeId(2));
        world.up(2).await;
        world.in_sync().await;
        reads.push(world.disks[&1].counts().reads);
    }

    assert!(reads[0] > 0 && reads[2] == 0, "{reads:?}");
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn comparing_copies_replaces_old_images() {
    let mut world = World::new(1, 3, 2).await;
    let mut images = Vec::new();
    for writes in [vec![write(5, 1)], vec![write(5, 2), write(700, 3)]] {
        world.at(1).submit(M, group(writes)).await.unwrap();
        for (n, (_, node)) in &world.nodes {
            until(|| {
                node.disk(DiskId(*n))
                    .with(|core| core.uncertain_writers(M).is_empty())
            })
            .await;
            node.disk(DiskId(*n)).checkpoint_once().await.unwrap();
        }
        images.push(world.disks[&1].fork());
    }

    // A resync would compare everything that is as young as its epoch.
    world.blackout(&mut Rng::new(1)).await;
    world.in_sync().await;
    let g = world.nodes[&1]
        .1
        .disk(DiskId(1))
        .with(|core| core.label().geometry);
    for at in [g.bitmap_start, g.tags_start, g.data_start + 5] {
        world.disks[&1].poke(at, images[0].peek(at));
    }

    world.blackout(&mut Rng::new(1)).await;
    world.in_sync().await;
    assert_eq!(
        read(&world.at(1), 5).await,
        1,
        "the old block has a valid checksum"
    );

    for agree in [false, true] {
        assert_eq!(
            world.at(3).compare(BlockNo::new(M, 0), BLOCKS).await,
            Ok(agree)
        );
    }

    assert_eq!(read(&world.at(1), 5).await, 2);
    assert_eq!(
        world.at(1).space(M).await.unwrap().free,
        u64::from(BLOCKS) - 2
    );
    world.copies_agree().await;
}
