//! The absent copies of a mirror that has gone back to the pool.

use super::*;
use cluster::config::{Applied, Drainee, PoolCommand};
use cluster::{Command, FsId};
use tokio::time::sleep;

const TRIMMED: MirrorId = MirrorId(2);
const BLOCK: BlockNo = BlockNo::new(TRIMMED, 5);
const ABSENT: DiskId = DiskId(2);

async fn write_value(world: &World, value: u64) {
    let group = group(vec![write_to(TRIMMED, BLOCK.index, value)]);
    within(60, world.at(1).submit(TRIMMED, group))
        .await
        .unwrap();
}

async fn read_value(world: &World) -> u64 {
    let reads = within(60, world.at(1).read(vec![BLOCK])).await.unwrap();
    value(&reads[0].data)
}

async fn apply(world: &World, command: Command) {
    assert_eq!(world.group.apply(&command), Applied::Ok);
    sleep(Duration::from_secs(30)).await;
}

/// The second of two mirrors goes while one of its disks is missing.
async fn trimmed() -> World {
    let world = World::new(1, 2, 2).await;
    let fs = FsId(1);
    apply(&world, Command::FsFormatted { fs }).await;
    apply(&world, Command::Pool(PoolCommand::SetLimit(fs, None))).await;
    write_value(&world, 50).await;
    apply(&world, Command::DiskMissing { disk: ABSENT }).await;

    let release = PoolCommand::ReleaseBesideAbsent {
        revision: world.group.config().revision(),
        mirrors: [TRIMMED].into(),
    };
    apply(&world, Command::Pool(release)).await;
    assert!(world.group.config().is_released(TRIMMED));
    world
}

#[tokio::test(start_paused = true)]
async fn kept_copies_go_after_the_resync() {
    let world = trimmed().await;
    assert!(!world.group.config().disks[&ABSENT].waste.is_empty());
    apply(&world, Command::DiskFound { disk: ABSENT }).await;
    until(|| world.group.config().disks[&ABSENT].waste.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_revived_mirror_has_its_blocks() {
    let world = trimmed().await;
    let dead = DiskId(1);
    apply(&world, Command::DiskFault { disk: dead }).await;
    apply(&world, Command::DiskFound { disk: ABSENT }).await;
    let give_up = PoolCommand::AcceptLoss(Drainee::Disk(dead));
    apply(&world, Command::Pool(give_up)).await;
    assert_eq!(read_value(&world).await, 50);

    write_value(&world, 60).await;
    assert_eq!(read_value(&world).await, 60);

    // Each change of the view records the number of the last complete group.
    apply(&world, Command::Pool(PoolCommand::StopBalance(true))).await;
    let completions = world.at(1).completions(NodeId(1));
    let own = completions.iter().find(|seen| seen.mirror == TRIMMED);
    assert_eq!(own.unwrap().groups, 2, "the numbers have begun again");
}

/// A recovery that ended without the disk would count as its comparison.
#[tokio::test(start_paused = true)]
async fn recoveries_wait_for_disks_with_kept_copies() {
    let mut world = World::new(1, 3, 2).await;
    let fs = FsId(1);
    let disk = DiskId(3);
    apply(&world, Command::FsFormatted { fs }).await;
    apply(&world, Command::Pool(PoolCommand::SetLimit(fs, None))).await;
    apply(&world, Command::DiskMissing { disk }).await;
    let release = PoolCommand::ReleaseBesideAbsent {
        revision: world.group.config().revision(),
        mirrors: [TRIMMED, MirrorId(3)].into(),
    };
    apply(&world, Command::Pool(release)).await;
    assert!(world.group.config().copies_on(&[disk].into()).is_empty());

    world.crash(3, 1);
    let cluster = world.group.up(NodeId(3));
    let without_disk = Mirror::start(cluster, Vec::new(), MirrorOptions::default());
    let without_disk = without_disk.await.unwrap();
    apply(&world, Command::DiskFound { disk }).await;
    assert!(world.group.config().kept_copies.contains(TRIMMED, disk));

    drop(without_disk);
    world.crash(3, 2);
    world.up(3).await;
    until(|| world.group.config().disks[&disk].waste.is_empty()).await;
}
