//! Discards of vacated areas.

use super::*;

#[tokio::test(start_paused = true)]
async fn vacated_areas_are_discarded() {
    let world = World::new(1, 2, 2).await;
    within(60, world.at(1).submit(M, group(vec![write(5, 50)]))).await.unwrap();
    let disk = world.nodes[&1].1.disk(DiskId(1));
    disk.checkpoint_once().await.unwrap();
    let home = disk.with(|core| core.geometry.data_start) + 5;
    assert_eq!(value(&world.disks[&1].peek(home)), 50);
    world.group.apply(&cluster::Command::FsDelete { fs: cluster::FsId(1) });
    until(|| world.group.config().disks.values().all(|disk| disk.waste.is_empty())).await;
    assert_eq!(value(&world.disks[&1].peek(home)), 0);
}

#[tokio::test(start_paused = true)]
async fn writes_wait_for_abandoned_discards() {
    let world = World::new(1, 1, 1).await;
    let mirrors = world.at(1);
    assert_eq!(within(60, read(&mirrors, 5)).await, 0);
    drop(world.nodes[&1].1.disk(DiskId(1)).discard(0..10));
    mirrors.submit(M, WriteGroup { writes: vec![write(5, 50)], fresh_data: true }).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(read(&mirrors, 5).await, 50);
}
