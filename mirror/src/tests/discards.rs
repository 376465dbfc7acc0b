//! Discards of vacated areas.

use super::*;

#[tokio::test(start_paused = true)]
async fn vacated_areas_are_discarded() {
    let world = World::new(1, 2, 2).await;
    within(60, world.at(1).submit(M, group(vec![write(5, 50)])))
        .await
        .unwrap();

    let disk = world.nodes[&1].1.disk(DiskId(1));
    disk.checkpoint_once().await.unwrap();
    let home = disk.with(|core| core.geometry.data_start) + 5;
    assert_eq!(value(&world.disks[&1].peek(home)), 50);

    world.group.apply(&cluster::Command::FsDelete {
        fs: cluster::FsId(1),
    });
    until(|| {
        world
            .group
            .config()
            .disks
            .values()
            .all(|disk| disk.waste.is_empty())
    })
    .await;
    assert_eq!(value(&world.disks[&1].peek(home)), 0);
}

#[tokio::test(start_paused = true)]
async fn writes_wait_for_abandoned_discards() {
    let world = World::new(1, 1, 1).await;
    let mirrors = world.at(1);
    assert_eq!(within(60, read(&mirrors, 5)).await, 0);
    drop(world.nodes[&1].1.disk(DiskId(1)).discard(0..10));
    mirrors
        .submit(
            M,
            WriteGroup {
                writes: vec![write(5, 50)],
                fresh_data: true,
            },
        )
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(read(&mirrors, 5).await, 50);
}

/// The discards of a large area take minutes. Without steps, `status` would call that a stall.
#[tokio::test(start_paused = true)]
async fn discards_count_as_progress() {
    const PIECE: u32 = 16_384;
    let world = World::with_size(1, 1, 1, 8 * PIECE).await;
    within(
        60,
        world.at(1).submit(
            M,
            group((0..8).map(|piece| write(piece * PIECE, 50)).collect()),
        ),
    )
    .await
    .unwrap();

    let disk = world.nodes[&1].1.disk(DiskId(1));
    world.group.apply(&cluster::Command::FsDelete {
        fs: cluster::FsId(1),
    });
    until(|| disk.discarded.lock().is_some()).await;

    let before = world.nodes[&1].1.backlog().cleared;
    until(|| {
        world
            .group
            .config()
            .disks
            .values()
            .all(|disk| disk.waste.is_empty())
    })
    .await;
    assert!(world.nodes[&1].1.backlog().cleared > before);
}
