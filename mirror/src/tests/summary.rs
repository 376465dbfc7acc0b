//! The summary of a disk through crashes and damage, and the reads that it saves.

use super::disk::{incoming, open};
use super::*;
use crate::REGION_BLOCKS;
use crate::format::legacy::{Zones, make_old};
use crate::format::summary::REGION;
use crate::format::{
    FEATURE_SALT, FEATURE_SUMMARY, FEATURES_OF_MEMBERS, Label, Stored, read_label,
};
use crate::shell::disk::{Disk, Got, Outcome};
use crate::testing::DiskOptions;
use cluster::testing::PowerSwitch;
use std::cell::Cell;

/// Long enough for two checkpoints.
pub(super) const A_WHILE: Duration = Duration::from_secs(25);
const REGION_TAG_BYTES: u64 = 1 << 20;

async fn put_inode(world: &World, index: u32, byte: u64) -> Version {
    let mut inode = write(index, byte);
    inode.tag.kind = Kind::Inode;
    let written = world.at(1).submit(M, group(vec![inode]));
    within(60, written).await.unwrap()
}

/// Three nodes with an inode in each region of the first mirror.
async fn filled(regions: u32) -> World {
    let world = World::with_size(1, 3, 2, regions * REGION_BLOCKS).await;
    for region in 0..regions {
        put_inode(&world, region * REGION_BLOCKS, 1).await;
    }
    tokio::time::sleep(A_WHILE).await;
    world
}

/// The number of regions whose tags the disks read during some work.
async fn regions_read(world: &World, work: impl Future<Output = ()>) -> u64 {
    for disk in world.disks.values() {
        disk.reset_counts();
    }
    work.await;
    let bytes = world.disks.values().map(|disk| disk.counts().bytes_read);
    bytes.sum::<u64>() / REGION_TAG_BYTES
}

/// Lets node 2 lose power and miss a write. Returns the regions that its resync reads.
async fn reboot(world: &mut World) -> u64 {
    world.crash(2, 1);
    world.group.down(NodeId(2));
    put_inode(world, REGION_BLOCKS, 2).await;
    tokio::time::sleep(A_WHILE).await;
    world.up(2).await;

    let regions = regions_read(world, world.in_sync()).await;
    assert_eq!(read(&world.at(2), REGION_BLOCKS).await, 2);
    regions
}

async fn newer(world: &World, than: Version) -> Vec<u32> {
    let mirrors = world.at(1);
    let mut found = Vec::new();
    let mut next = 0;
    while next < world.group.config().mirrors[&M].blocks {
        let some = mirrors
            .newer(BlockNo::new(M, next), than.counter())
            .await
            .unwrap();
        found.extend(some.blocks.iter().map(|(block, _)| block.index));
        next = some.next;
    }
    found
}

#[tokio::test(start_paused = true)]
async fn a_reboot_compares_only_missed_regions() {
    for regions in [2, 20] {
        let mut world = filled(regions).await;
        assert_eq!(reboot(&mut world).await, 2, "of {regions} regions");
    }
}

#[tokio::test(start_paused = true)]
async fn an_upgraded_disk_learns_its_fingerprints() {
    let mut world = filled(6).await;
    for n in 1..=3 {
        world.nodes[&n].1.shutdown().await;
        let label = read_label(&world.disks[&n]).await.unwrap();
        let old = Label {
            features: FEATURE_SALT,
            summary: Stored::Zones(Zones::unknown()),
            ..label
        };
        world.disks[&n].poke(0, old.encode());
        world.disks[&n].poke(1, old.encode());
    }
    world.blackout(&mut Rng::new(1)).await;
    world.in_sync().await;
    tokio::time::sleep(A_WHILE).await;
    for region in 0..6 {
        put_inode(&world, region * REGION_BLOCKS + 1, 1).await;
    }

    tokio::time::sleep(Duration::from_secs(360)).await;
    assert_eq!(reboot(&mut world).await, 2);
}

#[tokio::test(start_paused = true)]
async fn searches_skip_old_regions_after_a_blackout() {
    let mut world = filled(10).await;
    let snapshot = put_inode(&world, 1, 1).await;
    put_inode(&world, REGION_BLOCKS, 2).await;
    tokio::time::sleep(A_WHILE).await;
    world.blackout(&mut Rng::new(1)).await;
    world.in_sync().await;

    let search = async { assert_eq!(newer(&world, snapshot).await, [REGION_BLOCKS]) };
    assert_eq!(regions_read(&world, search).await, 1);
}

#[tokio::test(start_paused = true)]
async fn an_outdated_summary_hides_no_write() {
    let mut world = filled(2).await;
    let label = read_label(&world.disks[&1]).await.unwrap();
    let page = label.geometry.log_start + label.geometry.log_blocks - 1;
    let snapshot = put_inode(&world, 1, 1).await;
    tokio::time::sleep(A_WHILE).await;
    let old = world.disks[&1].peek(page);

    world.crash(2, 1);
    world.group.down(NodeId(2));
    put_inode(&world, REGION_BLOCKS, 2).await;
    tokio::time::sleep(A_WHILE).await;
    assert_ne!(world.disks[&1].peek(page), old);
    world.disks[&1].poke(page, old);

    world.blackout(&mut Rng::new(1)).await;
    world.in_sync().await;
    assert_eq!(read(&world.at(2), REGION_BLOCKS).await, 2);
    assert_eq!(newer(&world, snapshot).await, [REGION_BLOCKS]);
}

/// The index that a step of `upgrade_and_write` changes. Only the first one changes region 1.
fn index_of(step: u64) -> u32 {
    if step == 1 {
        REGION_BLOCKS
    } else {
        step as u32
    }
}

/// Writes before and after the upgrade, and counts the acknowledged steps.
async fn upgrade_and_write(disk: &Disk, acknowledged: &Cell<u64>) {
    for step in 1..=5 {
        let group = incoming(step, step, false, &[(index_of(step), step)]);
        assert_eq!(disk.write_wait(group).await, Outcome::Written);
        acknowledged.set(step);
        if step >= 2 && !disk.fit_summary().await.unwrap() {
            disk.checkpoint_once().await.unwrap();
            assert!(disk.fit_summary().await.unwrap());
        }
        if step != 2 {
            disk.checkpoint_once().await.unwrap();
        }
    }
}

/// Cuts the power after some events. Returns whether the work had ended by then.
async fn cut_power(blocks_to_log_end: u64, events: u64, keeps: fn(usize) -> bool) -> bool {
    let power_switch = PowerSwitch::default();
    let options = DiskOptions {
        power_switch: power_switch.clone(),
        ..DiskOptions::default()
    };
    let device = SimDisk::with_options(DISK + 2 * REGION, events, options);
    format_disk(&device, [7; 16], [1; 16]).await.unwrap();
    let label = make_old(&device).await;
    let tail_pos = label.geometry.log_blocks - blocks_to_log_end;
    for copy in 0..2 {
        device.poke(
            copy,
            Label {
                tail_pos,
                ..label.clone()
            }
            .encode(),
        );
    }

    let (disk, tasks) = open(&device).await;
    assert!(disk.upgrade().await);
    let acknowledged = Cell::new(0);
    power_switch.close_after(events);
    let work = upgrade_and_write(&disk, &acknowledged);
    let has_ended = tokio::time::timeout(Duration::from_secs(5), work)
        .await
        .is_ok();
    drop(tasks);
    device.crash_keeping(|position, _| keeps(position));
    power_switch.open();

    let (disk, _tasks) = open(&device).await;
    let case = format!("{blocks_to_log_end} blocks before the end, after {events} events");
    if disk.with(|core| core.label().summary.blocks()) > 0 {
        let untouched = disk.with(|core| core.summary.fingerprint(REGION..2 * REGION));
        assert!(untouched.is_some(), "the page is lost: {case}");
    }
    assert_eq!(disk.find_wrong_summary().await, None, "{case}");
    for step in 1..=acknowledged.get() {
        let got = disk.read(&[100 + u64::from(index_of(step))]).await.unwrap();
        let is_there = matches!(&got[0], Got::Block(_, Some(data)) if value(data) == step);
        assert!(is_there, "step {step}: {case}");
    }
    has_ended
}

#[tokio::test(start_paused = true)]
async fn power_fails_throughout_upgrade_and_update() {
    // At the upgrade, the log has wrapped, or ends in the table's space, or is about to wrap.
    for blocks_to_log_end in [3, 5, 6] {
        for keeps in [|at| at % 2 == 0, |at| at % 2 == 1] {
            let mut events = 0;
            while !cut_power(blocks_to_log_end, events, keeps).await {
                events += 1;
            }
            assert!(events > 30, "{events}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_members_upgrade_their_disks() {
    let mut world = World::formatted(1, 3, 2, BLOCKS).await;
    let device = world.disks[&1].clone();
    make_old(&device).await;
    // The earlier release has crashed with a record in its log.
    let (disk, tasks) = open(&device).await;
    disk.write_wait(incoming(1, 1, false, &[(1, 1)])).await;
    drop((disk, tasks));
    let labels = || [0, 1].map(|copy| device.peek(copy));
    let before = labels();

    world.group.down(NodeId(1));
    let outsider = world.group.node(NodeId(1));
    world.start(1, outsider).await;
    tokio::time::sleep(2 * A_WHILE).await;
    world.nodes[&1].1.shutdown().await;
    assert!(labels() == before);

    world.blackout(&mut Rng::new(1)).await;
    put_inode(&world, 1, 1).await;
    world.in_sync().await;
    let features = read_label(&device).await.unwrap().features;
    assert_eq!(features & FEATURES_OF_MEMBERS, FEATURES_OF_MEMBERS);
    tokio::time::sleep(A_WHILE).await;
    let features = read_label(&device).await.unwrap().features;
    assert_eq!(features, FEATURES_OF_MEMBERS | FEATURE_SUMMARY);
}

#[tokio::test(start_paused = true)]
async fn an_offline_repair_sets_no_feature() {
    let world = World::formatted(1, 1, 1, BLOCKS).await;
    let device = &world.disks[&1];
    make_old(device).await;
    let options = MirrorOptions {
        is_offline: true,
        ..MirrorOptions::default()
    };
    let disk: Arc<dyn BlockDevice> = Arc::new(device.clone());
    let cluster = world.group.node(NodeId(1));
    let started = Mirror::start(cluster, vec![(DiskId(1), disk)], options);
    let mirror = started.await.unwrap();

    let mirrors = mirror.mirrors();
    let written = mirrors.submit(M, group(vec![write(1, 1)]));
    within(60, written).await.unwrap();
    tokio::time::sleep(A_WHILE).await;
    mirror.shutdown().await;

    let label = read_label(device).await.unwrap();
    assert!(label.tail_sequence > 1, "the log has gone home");
    assert_eq!(label.features, 0);
}
