//! Tests of the pause in which the writes to slow disks finish before a planned epoch.

use super::*;
use cluster::Revision;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Node 3 writes to the copies on nodes 1 and 2, and has learnt how fast their disks are.
async fn world_with(are_rotating: bool) -> (World, Revision) {
    let world = World::new(1, 4, 2).await;
    for disk in world.disks.values() {
        disk.set_rotating(are_rotating);
    }

    for index in 0..200 {
        start_write(&world, index * 97 % BLOCKS).await.unwrap();
    }
    assert_eq!(world.at(3).scatter_pause(M).is_some(), are_rotating);

    let revision = world.group.config().revision();
    (world, revision)
}

fn start_write(world: &World, index: u32) -> JoinHandle<()> {
    let written = world.at(3).submit(M, group(vec![write(index, 1)]));
    tokio::spawn(async move { _ = written.await.unwrap() })
}

#[tokio::test(start_paused = true)]
async fn lulls_drain_writes_and_hold_later_ones() {
    let (mut world, revision) = world_with(true).await;
    let earlier = Vec::from_iter((0..50).map(|index| start_write(&world, index)));
    world.at(4).lull(revision).await;
    assert!(earlier.iter().all(JoinHandle::is_finished));

    let later = start_write(&world, 7);
    sleep(Duration::from_secs(2)).await;
    assert!(!later.is_finished());

    world.crash(4, 1);
    world.group.down(NodeId(4));
    within(1, later).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_refused_epoch_holds_writers_once() {
    let (world, revision) = world_with(true).await;
    world.at(4).lull(revision).await;
    within(6, start_write(&world, 7)).await.unwrap();

    world.at(4).lull(revision).await;
    within(1, start_write(&world, 8)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn lulls_spare_fast_disks() {
    let (world, revision) = world_with(false).await;
    world.at(4).lull(revision).await;
    within(1, start_write(&world, 7)).await.unwrap();
}
