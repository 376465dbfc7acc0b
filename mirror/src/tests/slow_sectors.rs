//! Sectors that the drive retries for seconds, or for longer than the time limit.

use super::disk::open;
use super::faults::{home_of, settle};
use super::*;
use crate::format::halves::FrontId;
use crate::format::read_label;
use crate::format::segments::segments_for;
use crate::testing::{Decay, Fault};
use std::ops::Range;
use tokio::time::{sleep, timeout};

/// A NAS drive gives up well within the time limit, and a desktop drive does not.
const NAS: Decay = Decay::SlowError(Duration::from_secs(7));
const DESKTOP: Decay = Decay::SlowError(Duration::from_secs(45));
/// This covers a few dropouts, with their probation.
const LONG_S: u64 = 400;

/// Three nodes with empty caches. Blocks 0 to 99 hold the value 7.
async fn filled(copies: u32) -> World {
    let mut world = World::with_size(1, 3, copies, BLOCKS).await;
    let writes = (0..100).map(|index| write(index, 7)).collect();
    world.at(1).submit(M, group(writes)).await.unwrap();

    // The first restarts compare the blocks of the last epochs, and so load their tags.
    for _ in 0..3 {
        sleep(Duration::from_secs(40)).await;
        world.blackout(&mut Rng::new(1)).await;
        world.in_sync().await;
    }
    world
}

fn spoil(world: &World, index: u32, decay: Decay) -> u64 {
    let home = home_of(world, 1, index);
    world.disks[&1].spoil(home, decay);
    home
}

/// Whether node 1 can read all these blocks. It prefers its own copy.
async fn can_read(world: &World, blocks: Range<u32>) -> bool {
    let blocks = blocks.map(|index| BlockNo::new(M, index)).collect();
    let reads = world.at(1).read(blocks).await;
    reads.is_ok_and(|reads| reads.iter().all(|read| value(&read.data) == 7))
}

async fn eventually(condition: impl Fn() -> bool) {
    let holds = async {
        while !condition() {
            sleep(Duration::from_secs(1)).await;
        }
    };
    within(LONG_S, holds).await;
}

async fn scrub(world: &World) -> crate::ScrubReport {
    let node = &world.nodes[&1].1;
    node.scrub();
    eventually(|| node.status().scrub.finished).await;
    node.status().scrub
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_for_one_error() {
    let world = filled(2).await;
    let homes = Vec::from_iter((50..58).map(|index| spoil(&world, index, NAS)));
    assert!(within(8, can_read(&world, 0..100)).await);
    eventually(|| !homes.iter().any(|at| world.disks[&1].is_spoiled(*at))).await;
}

#[tokio::test(start_paused = true)]
async fn copies_complete_each_others_runs() {
    let world = filled(2).await;
    settle(&world, 2).await;
    spoil(&world, 10, NAS);
    world.disks[&2].spoil(home_of(&world, 2, 20), NAS);
    assert!(within(60, can_read(&world, 0..100)).await);
    sleep(Duration::from_secs(60)).await;
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn abandoned_reads_lead_to_repairs() {
    for decay in [NAS, DESKTOP] {
        let world = filled(2).await;
        let home = spoil(&world, 50, decay);
        let read = timeout(Duration::from_secs(1), can_read(&world, 0..100));
        read.await.unwrap_err();
        eventually(|| !world.disks[&1].is_spoiled(home)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_tags_are_avoided_and_repaired() {
    for (decay, wait_s) in [(NAS, 8), (DESKTOP, 32)] {
        let world = filled(2).await;
        let device = &world.disks[&1];
        let tags = read_label(device).await.unwrap().geometry.tags_start;
        device.spoil(tags, decay);
        assert!(within(wait_s, can_read(&world, 0..100)).await);
        eventually(|| !device.is_spoiled(tags)).await;
        world.copies_agree().await;
    }
}

#[tokio::test(start_paused = true)]
async fn cached_tags_replace_their_bad_sector() {
    for decay in [Decay::Error, DESKTOP] {
        let world = filled(1).await;
        assert!(can_read(&world, 0..1).await);
        let device = &world.disks[&1];
        let tags = read_label(device).await.unwrap().geometry.tags_start;
        device.spoil(tags, decay);
        assert_eq!(scrub(&world).await.unrepaired, 0);
        eventually(|| !device.is_spoiled(tags)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn scrubs_repair_or_count_slow_sectors() {
    let world = filled(2).await;
    let home = spoil(&world, 50, DESKTOP);
    let report = scrub(&world).await;
    assert!(report.repaired > 0 && report.unrepaired == 0, "{report:?}");
    eventually(|| !world.disks[&1].is_spoiled(home)).await;

    let world = filled(1).await;
    spoil(&world, 50, DESKTOP);
    assert_eq!(scrub(&world).await.unrepaired, 1);
}

#[tokio::test(start_paused = true)]
async fn last_copies_lose_only_bad_sectors() {
    let world = filled(1).await;
    spoil(&world, 50, DESKTOP);
    assert!(!within(LONG_S, can_read(&world, 0..100)).await);
    sleep(Duration::from_secs(60)).await;
    assert!(within(1, can_read(&world, 0..50)).await);
    assert!(within(1, can_read(&world, 51..100)).await);
    assert!(!within(1, can_read(&world, 50..51)).await);

    // A scrub gives the drive another chance.
    world.disks[&1].clear_faults();
    assert_eq!(scrub(&world).await.unrepaired, 0);
    assert!(within(1, can_read(&world, 0..100)).await);
}

#[tokio::test(start_paused = true)]
async fn a_timeout_alone_loses_no_block() {
    let world = filled(1).await;
    assert!(can_read(&world, 0..100).await);
    world.disks[&1].freeze();
    let thaw = async {
        sleep(Duration::from_secs(100)).await;
        world.disks[&1].thaw();
    };
    assert!(tokio::join!(within(LONG_S, can_read(&world, 0..100)), thaw).0);
}

#[tokio::test(start_paused = true)]
async fn resyncs_pass_their_sources_slow_sectors() {
    let mut world = filled(2).await;
    world.crash(2, 1);
    world.group.down(NodeId(2));
    let writes = (100..200).map(|index| write(index, 7)).collect();
    world.at(1).submit(M, group(writes)).await.unwrap();
    settle(&world, 1).await;
    spoil(&world, 150, DESKTOP);

    world.up(2).await;
    eventually(|| world.group.config().in_sync_disks(M).len() == 2).await;
    assert!(within(60, can_read(&world, 0..150)).await);
    assert!(within(60, can_read(&world, 151..200)).await);
}

/// The first move ends when the disk drops out.
#[tokio::test(start_paused = true)]
async fn a_second_move_passes_slow_sectors() {
    let world = filled(2).await;
    let disk = world.nodes[&1].1.disk(DiskId(1));
    let ssd = fronts::open_ssd(&SimDisk::new(fronts::SSD, 2)).await;
    let log = disk.with(|core| core.geometry.log_start);
    world.disks[&1].spoil(log + 2000, DESKTOP);

    let to = |id| Some((Arc::clone(&ssd), FrontId(id)));
    disk.move_front(to(1), &|_, _| {}).await.unwrap_err();
    sleep(Duration::from_secs(100)).await;
    disk.move_front(to(2), &|_, _| {}).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_bad_sector_stops_no_growth() {
    let device = SimDisk::new(DISK, 1);
    let label = format_disk(&device, [7; 16], [1; 16]).await.unwrap();
    let (disk, _tasks) = open(&device).await;
    device.enlarge(20_000);
    let added = segments_for(&label.geometry, 10_000).last().unwrap();
    device.inject(Fault::ReadError(added.tags_start()));
    disk.grow(10_000).await.unwrap();
}

fn worn_blocks(world: &World) -> u64 {
    world.nodes[&1].1.status().disks[0].scrub.worn_blocks()
}

#[tokio::test(start_paused = true)]
async fn only_readable_blocks_count_as_repaired() {
    let world = filled(2).await;
    let home = spoil(&world, 50, Decay::Worn);
    for _ in 0..2 {
        let report = scrub(&world).await;
        assert_eq!((report.repaired, report.unrepaired), (0, 1));
        assert_eq!(worn_blocks(&world), 1);
    }
    assert_eq!(world.nodes[&1].1.status().repaired, 0);

    world.disks[&1].spoil(home, Decay::Error);
    assert_eq!(scrub(&world).await.repaired, 1);
    assert_eq!(worn_blocks(&world), 0);
}

#[tokio::test(start_paused = true)]
async fn a_read_reveals_a_worn_disk() {
    let mut world = filled(2).await;
    spoil(&world, 50, Decay::Worn);
    assert!(can_read(&world, 50..51).await);
    eventually(|| worn_blocks(&world) == 1).await;

    sleep(Duration::from_secs(1)).await;
    world.blackout(&mut Rng::new(1)).await;
    world.in_sync().await;
    assert_eq!(worn_blocks(&world), 1);
}
