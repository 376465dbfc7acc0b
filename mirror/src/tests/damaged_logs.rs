//! Disks start with a bad sector in their log, a label, or their copy of the configuration.

use super::disk::{incoming, open};
use super::faults::{home_of, read_all};
use super::*;
use crate::format::Label;
use crate::format::places::SlotPlaces;
use crate::shell::config_copy;
use crate::shell::disk::reader::DiskReader;
use crate::shell::disk::{Disk, Got};
use crate::testing::Decay;
use cluster::config::CopyMap;
use cluster::config::Drainee;
use cluster::{Command, Epoch, FsId};

/// Longer than the interval between two checkpoints.
const A_WHILE: Duration = Duration::from_secs(25);
const DECAYS: [Decay; 3] = [Decay::Error, Decay::Zeros, Decay::Garbage];
const PAGES: u32 = 5;
const OLD: u64 = 1;
const NEW: u64 = 2;

/// Three nodes whose pages are `OLD` and whose logs are empty.
async fn cluster(copies: u32) -> World {
    let mut world = World::new(1, 3, copies).await;
    restart(&mut world).await;
    commit(&world, OLD).await;
    tokio::time::sleep(A_WHILE).await;
    world
}

fn disk(world: &World, n: u32) -> Arc<Disk> {
    world.nodes[&n].1.disk(DiskId(n))
}

fn log_end(disk: &Disk) -> u64 {
    disk.with(|core| core.geometry.log_start + core.log().head().pos)
}

/// The head of a page's record, right after `commit`. Its contents follow in the next block.
fn record_of(world: &World, n: u32, page: u32) -> u64 {
    log_end(&disk(world, n)) - 2 * u64::from(PAGES - page)
}

async fn commit(world: &World, value: u64) {
    for page in 0..PAGES {
        let written = world.at(1).submit(M, group(vec![write(page, value)]));
        within(60, written).await.unwrap();
    }
}

async fn restart(world: &mut World) {
    world.blackout(&mut Rng::new(1)).await;
    world.in_sync().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
}

fn lose_second_node(world: &mut World) {
    world.crash(2, 1);
    world.group.down(NodeId(2));
}

fn has_reverted(world: &World) -> bool {
    world.group.config().has_unacknowledged_loss(FsId(1))
}

async fn assert_nothing_lost(world: &World) {
    assert!(!has_reverted(world));
    assert_eq!(read_all(world, 1, 0..PAGES).await, [Some(NEW); 5]);
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn another_copy_replaces_any_damaged_record() {
    for decay in DECAYS {
        for (page, part) in [(2, 0), (2, 1), (4, 0), (4, 1)] {
            let mut world = cluster(2).await;
            commit(&world, NEW).await;
            world.disks[&1].spoil(record_of(&world, 1, page) + part, decay);
            restart(&mut world).await;
            assert_nothing_lost(&world).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_record_is_reported_once() {
    let in_the_middle = DECAYS.map(|decay| (2, 0, decay));
    let at_the_end = [(4, 0, Decay::Error), (4, 1, Decay::Error)];
    for (page, part, decay) in in_the_middle.into_iter().chain(at_the_end) {
        let mut world = cluster(1).await;
        commit(&world, NEW).await;
        world.disks[&1].spoil(record_of(&world, 1, page) + part, decay);
        for _ in 0..2 {
            restart(&mut world).await;
            assert!(has_reverted(&world), "page {page}, part {part}");
            assert_eq!(world.group.config().rollbacks.gaps[&DiskId(1)].len(), 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_gap_outlasts_the_next_crash() {
    let mut world = cluster(1).await;
    commit(&world, NEW).await;
    world.disks[&1].spoil(record_of(&world, 1, 2), Decay::Zeros);
    world.crash(1, 1);

    // A checkpoint frees the damaged part of the log before the node reaches its cluster.
    let (alone, tasks) = open(&world.disks[&1]).await;
    alone.checkpoint_once().await.unwrap();
    drop((alone, tasks));
    let reader = DiskReader::open(Arc::new(world.disks[&1].clone()), None);
    assert!(reader.await.unwrap().is_doubtful());

    restart(&mut world).await;
    assert!(has_reverted(&world));
}

#[tokio::test(start_paused = true)]
async fn a_label_proves_the_last_record() {
    let mut world = cluster(1).await;
    commit(&world, NEW).await;
    let last = record_of(&world, 1, PAGES - 1);
    world.crash(1, 1);

    // The last group is still uncertain, so its record stays behind the new tail.
    let (alone, tasks) = open(&world.disks[&1]).await;
    alone.checkpoint_once().await.unwrap();
    drop((alone, tasks));
    world.disks[&1].spoil(last, Decay::Zeros);
    let (alone, _tasks) = open(&world.disks[&1]).await;
    assert!(alone.with(|core| core.log_damage.has_lost_end));
}

#[tokio::test(start_paused = true)]
async fn gaps_in_both_logs_are_a_loss() {
    let mut world = cluster(2).await;
    commit(&world, NEW).await;
    for n in [1, 2] {
        world.disks[&n].spoil(record_of(&world, n, n), Decay::Error);
    }
    restart(&mut world).await;
    assert!(has_reverted(&world));
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn only_an_up_to_date_partner_wins() {
    for has_missed_writes in [false, true] {
        let mut world = cluster(2).await;
        if has_missed_writes {
            lose_second_node(&mut world);
        }
        commit(&world, NEW).await;
        world.disks[&1].spoil(record_of(&world, 1, 2), Decay::Zeros);
        world.crash(1, 1);
        lose_second_node(&mut world);
        world.up(2).await;
        world.up(1).await;
        world.in_sync().await;

        let damaged = if has_missed_writes { OLD } else { NEW };
        assert_eq!(read_all(&world, 1, 2..4).await, [Some(damaged), Some(NEW)]);
    }
}

#[tokio::test(start_paused = true)]
async fn bad_sectors_behind_the_end_lose_nothing() {
    for (is_clean, distance) in [(true, 0), (true, 3), (false, 3)] {
        let mut world = cluster(2).await;
        lose_second_node(&mut world);
        commit(&world, NEW).await;
        if is_clean {
            world.nodes[&1].1.shutdown().await;
        }
        world.disks[&1].spoil(log_end(&disk(&world, 1)) + distance, Decay::Error);
        for _ in 0..2 {
            restart(&mut world).await;
            assert_nothing_lost(&world).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_bad_log_sector_is_read_twice() {
    let mut world = cluster(1).await;
    let device = world.disks[&1].clone();
    device.spoil(log_end(&disk(&world, 1)) + 200, Decay::Error);
    restart(&mut world).await;
    assert_eq!(device.reads_of_bad_sectors(), 2);
}

#[tokio::test(start_paused = true)]
async fn damaged_contents_cost_only_their_block() {
    let mut world = cluster(2).await;
    lose_second_node(&mut world);
    commit(&world, NEW).await;
    world.disks[&1].spoil(record_of(&world, 1, 2) + 1, Decay::Garbage);
    restart(&mut world).await;
    assert!(!has_reverted(&world));
    assert_eq!(read_all(&world, 1, 2..4).await, [None, Some(NEW)]);
}

fn fresh_pair() -> WriteGroup {
    WriteGroup {
        writes: vec![write(10, NEW), write(11, NEW)],
        fresh_data: true,
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_home_drops_no_record() {
    let mut world = cluster(1).await;
    world.at(1).submit(M, fresh_pair()).await.unwrap();
    world.disks[&1].spoil(home_of(&world, 1, 10), Decay::Error);
    restart(&mut world).await;
    assert_eq!(read_all(&world, 1, 10..12).await, [None, Some(NEW)]);
}

/// Sends groups that reach only the first disk, each in a batch of its own.
async fn write_to_first_only(world: &mut World, groups: Vec<WriteGroup>) {
    world.crash(2, 1);
    for group in groups {
        tokio::spawn(world.at(1).submit(M, group));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_copy_takes_groups_across_a_gap() {
    let mut world = cluster(2).await;
    let first_record = log_end(&disk(&world, 1));
    let groups = [0, 1].map(|page| group(vec![write(page, NEW)]));
    write_to_first_only(&mut world, groups.into()).await;
    world.disks[&1].spoil(first_record, Decay::Zeros);
    restart(&mut world).await;
    assert_eq!(read_all(&world, 2, 0..2).await, [Some(OLD); 2]);
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn recovery_leaves_no_hole_in_a_group() {
    for decay in DECAYS {
        let mut world = cluster(2).await;
        let groups = vec![fresh_pair(), group(vec![write(0, NEW)])];
        write_to_first_only(&mut world, groups).await;
        world.disks[&1].spoil(home_of(&world, 1, 10), decay);
        restart(&mut world).await;
        world.crash(1, 1);
        world.group.down(NodeId(1));
        assert_eq!(read_all(&world, 2, 10..12).await, [None, Some(NEW)]);
    }
}

#[tokio::test(start_paused = true)]
async fn either_label_replays_a_wrapped_log() {
    const GROUPS: u64 = 24;
    let device = SimDisk::new(DISK, 1);
    format_disk(&device, [7; 16], [1; 16]).await.unwrap();
    let (disk, _tasks) = open(&device).await;

    // The groups keep the log full. Each takes an image of the disk when it is acknowledged.
    let (sender, mut images) = tokio::sync::mpsc::unbounded_channel();
    for wseq in 1..=GROUPS {
        let writes = Vec::from_iter((0..500).map(|index| (index * 5, wseq)));
        let mut group = incoming(wseq, wseq, false, &writes);
        group.places = SlotPlaces::Contiguous(0);
        let device = device.clone();
        let sender = sender.clone();
        let take_image = Box::new(move |_| drop(sender.send(device.fork())));
        assert!(disk.write(group, take_image).is_ok());
    }

    for wseq in 1..=GROUPS {
        let image = images.recv().await.unwrap();
        let generation = |at| Label::decode(&image.peek(at)).unwrap().generation;
        let newer = u64::from(generation(1) > generation(0));
        image.spoil(newer, Decay::Zeros);
        let (reopened, _tasks) = open(&image).await;
        assert_eq!(reopened.with(|core| core.label().epoch), Epoch(0));
        let got = reopened.read(&[0]).await.unwrap();
        assert!(matches!(&got[0], Got::Block(_, Some(data)) if value(data) >= wseq));
    }
}

#[tokio::test(start_paused = true)]
async fn a_start_rewrites_a_damaged_label() {
    for at in [0, 1] {
        let device = SimDisk::new(DISK, 1);
        format_disk(&device, [7; 16], [1; 16]).await.unwrap();
        device.spoil(at, Decay::Error);
        open(&device).await;
        assert!(!device.is_spoiled(at));
    }
}

#[tokio::test(start_paused = true)]
async fn a_scrub_rewrites_a_damaged_configuration() {
    let world = cluster(1).await;
    let device = &world.disks[&1];
    for decay in DECAYS {
        for heads in [&[2][..], &[5], &[2, 5]] {
            for head in heads {
                device.spoil(*head, decay);
            }
            world.nodes[&1].1.scrub();
            tokio::time::sleep(A_WHILE).await;
            let copies = config_copy::read_both(device).await;
            assert!(matches!(copies, [Ok(Some(_)), Ok(Some(_))]));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn offline_tags_survive_a_bad_neighbour() {
    let world = cluster(1).await;
    let device = world.disks[&1].fork();
    let tags = disk(&world, 1).with(|core| core.label().geometry.tags_start);
    device.spoil(tags + 1, Decay::Error);
    let mut reader = DiskReader::open(Arc::new(device), None).await.unwrap();
    let found = reader.tags(&CopyMap::contiguous(0), 0, 128).await.unwrap();
    assert!(found[0].is_some() && found[64].is_none());
}

#[tokio::test(start_paused = true)]
async fn a_failed_disk_scrubs_after_taking_over() {
    let world = cluster(2).await;
    world.disks[&2].spoil(home_of(&world, 2, 0), Decay::Zeros);
    let lost = Drainee::Disk(DiskId(1));
    for command in [
        Command::DiskFault { disk: DiskId(2) },
        Command::DiskFault { disk: DiskId(1) },
        Command::DiskRestored { disk: DiskId(2) },
        world.group.config().command_to_give_up(lost),
    ] {
        world.group.apply(&command);
    }
    tokio::time::sleep(A_WHILE).await;
    assert_eq!(world.nodes[&2].1.status().scrub.unrepaired, 1);
}
