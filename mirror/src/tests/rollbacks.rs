//! Disks return from images that were taken within the current epoch.

use super::*;
use cluster::config::{Drainee, PoolCommand, RollbackCommand};
use cluster::{Command, FsId};

/// Longer than the interval between two checkpoints.
const A_WHILE: Duration = Duration::from_secs(25);

/// Three nodes. Block 5 of the mirror on the first two has the value 50.
async fn cluster() -> World {
    let world = World::new(1, 3, 2).await;
    tokio::time::sleep(A_WHILE).await;
    put(&world, 50).await;
    world
}

async fn put(world: &World, value: u64) {
    let written = world.at(1).submit(M, group(vec![write(5, value)]));
    within(60, written).await.unwrap();
    tokio::time::sleep(A_WHILE).await;
}

fn has_reverted(world: &World) -> bool {
    world.group.config().is_rolled_back(FsId(1))
}

#[tokio::test(start_paused = true)]
async fn one_missed_write_reveals_an_image() {
    let mut world = cluster().await;
    let image = world.disks[&2].fork();
    put(&world, 51).await;
    world.disks.insert(2, image);
    world.blackout(&mut Rng::new(1)).await;

    assert_eq!(read(&world.at(2), 5).await, 51);
    world.in_sync().await;
    world.copies_agree().await;
    assert!(!has_reverted(&world));
}

#[tokio::test(start_paused = true)]
async fn power_failures_raise_no_alarm() {
    let mut world = cluster().await;
    let mut rng = Rng::new(2);
    for round in 0..40 {
        world.in_sync().await;
        for index in 0..8 {
            tokio::spawn(world.at(1).submit(M, group(vec![write(index, round)])));
            tokio::time::sleep(Duration::from_micros(rng.below(3000))).await;
        }
        world.blackout(&mut rng).await;
    }

    world.in_sync().await;
    assert!(world.group.config().rollbacks.gaps.is_empty());
}

/// Block 5 has 51 on the first node, which the cluster holds, and 69 on the second, which serves.
async fn diverged() -> World {
    let mut world = cluster().await;
    let image = world.disks[&2].fork();
    put(&world, 51).await;

    // Only the first node knows of that write, and it returns last.
    world.crash(1, 1);
    world.crash(2, 1);
    world.disks.insert(2, image);
    let first = world.group.config().nodes[&NodeId(1)].incarnation;
    let nodes = vec![(NodeId(1), first)];
    world.group.apply(&Command::NodesDown { nodes });
    world.up(2).await;
    for value in 60..70 {
        let written = world.at(2).submit(M, group(vec![write(5, value)]));
        within(60, written).await.unwrap();
    }

    world.up(1).await;
    tokio::time::sleep(A_WHILE).await;
    assert!(has_reverted(&world));
    assert_eq!(read(&world.at(1), 5).await, 69);
    world
}

fn keep_first(world: &World) {
    let keep = RollbackCommand::Keep(FsId(1), NodeId(1));
    world
        .group
        .apply(&Command::Pool(PoolCommand::Rollbacks(keep)));
}

#[tokio::test(start_paused = true)]
async fn a_revert_fails_the_earlier_groups() {
    let world = diverged().await;
    let config = world.group.config();
    let origin = Some(crate::Origin {
        incarnation: config.life_of(NodeId(3)).1,
        epoch: config.epoch,
    });
    let submit = || world.at(3).submit_as(origin, M, group(vec![write(5, 70)]));

    let in_flight = submit();
    keep_first(&world);
    world.in_sync().await;
    for written in [in_flight, submit()] {
        let result = within(60, written).await;
        assert!(matches!(result, Err(crate::MirrorError::Fenced { .. })));
    }

    let later = world.at(3).submit(M, group(vec![write(6, 71)]));
    within(60, later).await.unwrap();
    assert_eq!(read(&world.at(2), 5).await, 51);
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn no_resync_overwrites_a_later_copy() {
    let world = diverged().await;
    keep_first(&world);
    world.in_sync().await;
    assert_eq!(read(&world.at(2), 5).await, 51);
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn a_missed_epoch_saves_the_last_write() {
    let mut world = cluster().await;
    let image = world.disks[&2].fork();
    world.blackout(&mut Rng::new(1)).await;
    world.in_sync().await;
    tokio::time::sleep(A_WHILE).await;
    let written = world.at(1).submit(M, group(vec![write(5, 51)]));
    within(60, written).await.unwrap();

    // No disk has stored that write's position, and the cluster gives up the wrong copy.
    world.crash(1, 1);
    world.crash(2, 1);
    world.disks.insert(2, image);
    let first = world.group.config().nodes[&NodeId(1)].incarnation;
    let nodes = vec![(NodeId(1), first)];
    world.group.apply(&Command::NodesDown { nodes });
    world.up(1).await;
    world.up(2).await;

    world.in_sync().await;
    assert_eq!(read(&world.at(2), 5).await, 51);
}

#[tokio::test(start_paused = true)]
async fn a_start_makes_replayed_records_durable() {
    let mut world = cluster().await;
    let disk = world.disks[&2].clone();
    world.net.kill(NodeId(2));
    world.nodes.remove(&2);
    disk.process_died();

    let first = crate::format::LOG_START;
    disk.write(first, vec![disk.peek(first)]).await.unwrap();
    world.up(2).await;
    assert!(!disk.unflushed().contains(&first));
}

#[tokio::test(start_paused = true)]
async fn old_memory_costs_one_resync() {
    let world = cluster().await;
    let before = world.group.config().epoch;
    world.nodes[&2].0.disown_past();
    put(&world, 51).await;
    world.in_sync().await;

    // The new incarnation, and the start and the end of the resync.
    assert_eq!(world.group.config().epoch.0, before.0 + 3);
    assert!(!has_reverted(&world));
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn old_memory_takes_no_write() {
    let world = cluster().await;
    let disk = world.nodes[&2].1.disk(DiskId(2));
    let memory = disk.with(|core| core.clone());
    put(&world, 51).await;
    let last = memory.timeline().last();
    disk.with(|core| *core = memory);

    let written = world.at(1).submit(M, group(vec![write(6, 60)]));
    assert!(tokio::time::timeout(A_WHILE, written).await.is_err());
    assert_eq!(disk.with(|core| core.timeline().last()), last);
}

fn declare_dead(world: &World, node: u32) {
    let id = NodeId(node);
    let nodes = vec![(id, world.group.config().nodes[&id].incarnation)];
    world.group.apply(&Command::NodesDown { nodes });
}

async fn assert_waits(world: &World) {
    let reader = world.at(2);
    let found = tokio::time::timeout(A_WHILE, read(&reader, 5)).await;
    assert!(found.is_err(), "the read has returned {found:?}");
}

/// Only the first node has the value 51, and it is down. The second one has returned from an image.
async fn with_absent_later_copy() -> World {
    let mut world = cluster().await;
    let image = world.disks[&2].fork();
    put(&world, 51).await;
    world.crash(1, 1);
    declare_dead(&world, 1);

    // The third node hears of a position that the image lacks.
    let written = world.at(3).submit(M, group(vec![write(6, 60)]));
    within(60, written).await.unwrap();
    world.crash(2, 1);
    world.disks.insert(2, image);
    world.up(2).await;
    world
}

#[tokio::test(start_paused = true)]
async fn reads_wait_for_an_absent_later_copy() {
    let mut world = with_absent_later_copy().await;
    assert_waits(&world).await;

    world.up(1).await;
    world.in_sync().await;
    assert_eq!(read(&world.at(2), 5).await, 51);
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn an_accepted_loss_continues_with_the_image() {
    let world = with_absent_later_copy().await;
    assert_waits(&world).await;

    let lost = Drainee::Node(NodeId(1));
    world
        .group
        .apply(&world.group.config().command_to_give_up(lost));
    assert_eq!(read(&world.at(2), 5).await, 50);
}

/// No surviving disk and no running node knows a position that the image lacks.
#[tokio::test(start_paused = true)]
async fn a_restored_machine_awaits_its_partner() {
    for is_partner_stale in [false, true] {
        let mut world = cluster().await;
        let image = world.disks[&2].fork();
        put(&world, 51).await;
        world.crash(1, 1);
        world.crash(2, 1);
        if is_partner_stale {
            declare_dead(&world, 1);
        }
        world.disks.insert(2, image);
        let restored = world.group.up(NodeId(2));
        restored.learn_of_restore();
        world.start(2, restored).await;
        declare_dead(&world, 1);
        tokio::time::sleep(A_WHILE).await;

        // The leader gives up a copy that has blocked its mirror for a while.
        declare_dead(&world, 1);
        assert_waits(&world).await;
        world.up(1).await;
        assert_eq!(read(&world.at(2), 5).await, 51);
    }
}
