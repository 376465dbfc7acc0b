//! The scrub: what it reads, what it finds, and where it continues.

use super::summary::A_WHILE;
use super::*;
use crate::{REGION_BLOCKS, ScrubOrder, ScrubReport};

/// Three nodes. The first two have these blocks.
async fn filled(blocks: u32) -> World {
    let world = World::with_size(1, 3, 2, REGION_BLOCKS).await;
    for first in (0..blocks).step_by(256) {
        let writes = (first..first + 256).map(|index| write(index, 1)).collect();
        let fresh = WriteGroup {
            writes,
            fresh_data: true,
        };
        world.at(1).submit(M, fresh).await.unwrap();
    }
    tokio::time::sleep(A_WHILE).await;
    world
}

fn order(world: &World, node: u32, order: ScrubOrder) {
    world.nodes[&node].1.order_scrub(order, 1000);
}

fn report(world: &World, node: u32) -> ScrubReport {
    world.nodes[&node].1.status().scrub
}

async fn end_of_scrub(world: &World, node: u32) -> ScrubReport {
    until(|| report(world, node).finished).await;
    report(world, node)
}

#[tokio::test(start_paused = true)]
async fn scrubs_read_their_own_copies_once() {
    let world = filled(REGION_BLOCKS).await;
    for disk in world.disks.values() {
        disk.reset_counts();
    }
    order(&world, 1, ScrubOrder::Start);
    let bytes = end_of_scrub(&world, 1).await.checked * BLOCK_SIZE as u64;

    let counts = world.disks[&1].counts();
    let labels_and_configurations = 4 * BLOCK_SIZE as u64;
    let of_copies = counts.bytes_read - labels_and_configurations;
    assert_eq!((bytes, of_copies), (64 << 20, 65 << 20));
    assert!(counts.mb_per_s(bytes) >= 160.0, "{counts:?}");
    assert_eq!(world.disks[&2].counts().reads, 0);
}

/// The node has just written these tags, so its cache has them.
#[tokio::test(start_paused = true)]
async fn scrubs_heal_sectors_below_cached_tags() {
    let world = filled(256).await;
    let disk = &world.disks[&1];
    let label = crate::format::read_label(disk).await.unwrap();
    let sector = label.geometry.tags_start + 1;
    let tags = disk.peek(sector);
    disk.spoil(sector, crate::testing::Decay::Garbage);

    order(&world, 1, ScrubOrder::Start);
    end_of_scrub(&world, 1).await;
    assert!(disk.peek_durable(sector) == tags);
}

#[tokio::test(start_paused = true)]
async fn scrubs_keep_their_place_through_restarts() {
    const SIZE: u64 = 3 * 4096;
    let mut world = filled(SIZE as u32).await;
    order(&world, 1, ScrubOrder::Start);
    until(|| report(&world, 1).checked > 0).await;
    order(&world, 1, ScrubOrder::Pause);
    let paused = report(&world, 1);
    tokio::time::sleep(Duration::from_secs(1)).await;

    world.blackout(&mut Rng::new(1)).await;
    tokio::time::sleep(A_WHILE).await;
    assert_eq!(report(&world, 1), paused);

    order(&world, 1, ScrubOrder::Resume);
    until(|| report(&world, 1).checked > paused.checked).await;
    world.nodes[&1].1.shutdown().await;
    world.crash(1, 1);
    world.group.down(NodeId(1));
    world.up(1).await;
    world.disks[&1].reset_counts();
    assert_eq!(end_of_scrub(&world, 1).await.checked, SIZE);
    assert_eq!(
        world.disks[&1].counts().bytes_read >> 20,
        17,
        "one piece and the tags"
    );
}

/// `pulsar restart` asks for a checkpoint, and does not close the disks.
#[tokio::test(start_paused = true)]
async fn a_checkpoint_stores_the_scrubs_place() {
    let world = filled(256).await;
    let disk = world.nodes[&1].1.disk(DiskId(1));
    disk.scrub.send_modify(|record| record.place = 77);
    world.nodes[&1].1.checkpoint().await;

    let label = crate::format::read_label(&world.disks[&1]).await.unwrap();
    assert_eq!(label.scrub.place, 77);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_scrub_counts_for_nothing() {
    let world = filled(4096 + 256).await;
    let verified_s = || world.nodes[&1].1.status().disks[0].scrub.verified_s();
    order(&world, 1, ScrubOrder::Start);
    until(|| report(&world, 1).checked > 0).await;
    order(&world, 1, ScrubOrder::Stop);
    tokio::time::sleep(A_WHILE).await;
    assert!(report(&world, 1).stopped && verified_s().is_none());

    order(&world, 1, ScrubOrder::Start);
    assert_eq!(report(&world, 1).looked, 0);
    assert_eq!(end_of_scrub(&world, 1).await.checked, 4096 + 256);
    assert_eq!(verified_s(), Some(1000));
}

#[tokio::test(start_paused = true)]
async fn scrubs_find_intact_but_outdated_copies() {
    let mut world = filled(256).await;
    let image = world.disks[&1].fork();
    let writes = group(vec![write(5, 2), free(6)]);
    world.at(1).submit(M, writes).await.unwrap();
    tokio::time::sleep(A_WHILE).await;

    let geometry = crate::format::read_label(&image).await.unwrap().geometry;
    for at in [geometry.tags_start, geometry.data_start + 5] {
        world.disks[&1].poke(at, image.peek(at));
    }
    world.blackout(&mut Rng::new(1)).await;
    world.in_sync().await;

    for repaired in [2, 0] {
        order(&world, 1, ScrubOrder::Start);
        assert_eq!(end_of_scrub(&world, 1).await.repaired, repaired);
        assert_eq!(world.nodes[&1].1.find_wrong_summary().await, None);
    }
    assert_eq!(read(&world.at(1), 5).await, 2);
}

#[tokio::test(start_paused = true)]
async fn scrubs_pass_copies_without_a_source() {
    let mut world = filled(256).await;
    world.crash(1, 1);
    world.group.down(NodeId(1));
    let missed = group(vec![write(5, 2)]);
    within(60, world.at(2).submit(M, missed)).await.unwrap();
    world.crash(2, 1);
    world.group.down(NodeId(2));
    world.up(1).await;

    order(&world, 1, ScrubOrder::Start);
    assert_eq!(end_of_scrub(&world, 1).await.checked, 0);
}

#[tokio::test(start_paused = true)]
async fn no_epoch_hides_damage_from_a_scrub() {
    // The epoch ends at each of the scrub's reads in turn.
    for reads in 1..=4 {
        let mut world = filled(256).await;
        let device = world.disks[&1].clone();
        let label = crate::format::read_label(&device).await.unwrap();
        let home = label.geometry.data_start + 5;
        device.poke(home, block(9));
        device.set_rotating(true);
        device.reset_counts();

        order(&world, 1, ScrubOrder::Start);
        until(|| device.counts().reads >= reads).await;
        world.crash(3, 1);
        world.group.down(NodeId(3));
        let found = end_of_scrub(&world, 1).await;

        tokio::time::sleep(A_WHILE).await;
        let contents = value(&device.peek(home));
        assert_eq!((contents, found.unrepaired), (1, 0), "{reads}: {found:?}");
    }
}
