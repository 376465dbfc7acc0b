//! Disks keep all but their data on an SSD.

use super::disk::incoming;
use super::*;
use crate::format::halves::{FrontId, Half};
use crate::format::places::SlotPlaces;
use crate::format::{Geometry, OpenError, read_label};
use crate::server::disk_core::Incoming;
use crate::shell::devices::patient::PatientDevice;
use crate::shell::disk::open::Expected;
use crate::shell::disk::{Disk, Got, Outcome};
use crate::shell::tasks::Tasks;
use crate::testing::{DiskOptions, Fault};
use crate::{SplitDevice, Ssd};
use cluster::Epoch;
use cluster::testing::PowerSwitch;
use tokio::time::timeout;

pub(super) const CLUSTER: [u8; 16] = [7; 16];
/// An SSD of this size holds two fronts.
pub(super) const SSD: u64 = 8400;
const SOON: Duration = Duration::from_secs(5);
/// The blocks of one group. They cross the end of a block of tags.
const RUN: u32 = 80;

fn device(blocks: u64, power_switch: &PowerSwitch) -> SimDisk {
    let options = DiskOptions {
        power_switch: power_switch.clone(),
        ..DiskOptions::default()
    };
    SimDisk::with_options(blocks, 1, options)
}

async fn half_of(device: &SimDisk) -> Option<Half> {
    match read_label(device).await {
        Err(OpenError::Half(half)) => Some(*half),
        _ => None,
    }
}

pub(super) async fn open_ssd(flash: &SimDisk) -> Arc<Ssd> {
    let label = match half_of(flash).await {
        Some(Half::Ssd(label)) => label,
        _ => Ssd::format(flash, CLUSTER, [9; 16]).await.unwrap(),
    };
    Ssd::new("flash".into(), Arc::new(flash.clone()), label)
}

pub(super) async fn format_with_front(back: &SimDisk, ssd: &Arc<Ssd>, number: u8) {
    let first = Geometry::for_disk(back.blocks()).unwrap();
    let uuid = [number; 16];
    let front = ssd.add_front(FrontId(number.into()), uuid, first, first.data_blocks);
    let both = SplitDevice::create(Arc::new(back.clone()), front.await.unwrap());
    let both = both.await.unwrap();
    format_disk(&*both, CLUSTER, uuid).await.unwrap();
}

/// Returns the back and the SSD of a new disk.
async fn new_halves(power_switch: &PowerSwitch) -> (SimDisk, SimDisk) {
    let back = device(DISK, power_switch);
    let flash = device(SSD, power_switch);
    format_with_front(&back, &open_ssd(&flash).await, 1).await;
    (back, flash)
}

pub(super) async fn open(back: &SimDisk, ssd: &Arc<Ssd>) -> (Arc<Disk>, Tasks) {
    let mut device: Arc<dyn BlockDevice> = Arc::new(back.clone());
    if let Some(Half::Back(label)) = half_of(back).await {
        device = SplitDevice::open(device, label, ssd).await.unwrap();
    }
    let device = PatientDevice::new(device, Duration::from_secs(30));
    let tasks = Tasks::default();
    let disk = Disk::open(device, Expected::default(), 64, Box::new(|_| {}), &tasks).await;
    (disk.unwrap(), tasks)
}

/// Each even group has fresh data.
pub(super) async fn write_run(disk: &Disk, wseq: u64, base: u64) -> Outcome {
    let writes = Vec::from_iter((0..RUN).map(|index| (index, base + u64::from(index))));
    let group = incoming(wseq, wseq, wseq.is_multiple_of(2), &writes);
    let places = SlotPlaces::Contiguous(base);
    disk.write_wait(Incoming { places, ..group }).await
}

pub(super) async fn check_run(disk: &Disk, base: u64) {
    let addrs = Vec::from_iter(base..base + u64::from(RUN));
    for (expected, got) in (base..).zip(disk.read(&addrs).await.unwrap()) {
        let is_right = matches!(&got, Got::Block(_, Some(data)) if value(data) == expected);
        assert!(is_right, "block {expected}");
    }
}

/// Neither a slice that flushes nor a stream holds them up.
#[tokio::test(start_paused = true)]
async fn small_writes_never_wait_for_the_back() {
    let (back, flash) = new_halves(&PowerSwitch::default()).await;
    let (disk, _tasks) = open(&back, &open_ssd(&flash).await).await;
    write_run(&disk, 1, 200).await;
    back.inject(Fault::Slow(Duration::from_secs(2)));

    let appends = async {
        for wseq in (3..40).step_by(2) {
            let began = tokio::time::Instant::now();
            if wseq > 5 {
                write_run(&disk, wseq - 1, wseq * 60).await;
            }
            let small = incoming(wseq, wseq, false, &[(0, wseq)]);
            assert_eq!(disk.write_wait(small).await, Outcome::Written);
            assert!(began.elapsed() < Duration::from_millis(50));
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
    };
    let (checkpoint, ()) = tokio::join!(disk.checkpoint_once(), appends);
    checkpoint.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_cold_read_asks_the_back_once() {
    let (back, flash) = new_halves(&PowerSwitch::default()).await;
    let ssd = open_ssd(&flash).await;
    let (disk, tasks) = open(&back, &ssd).await;
    write_run(&disk, 1, 200).await;
    disk.close().await;
    drop((disk, tasks));

    let (disk, _tasks) = open(&back, &ssd).await;
    back.reset_counts();
    disk.read(&[210]).await.unwrap();
    assert_eq!(back.counts().reads, 1);

    back.inject(Fault::Gone);
    assert!(disk.read(&[211]).await.is_err() && !ssd.has_failed());
}

/// The front returns to its disk, goes to the SSD, and moves there once more.
#[tokio::test(start_paused = true)]
async fn power_fails_at_each_step_of_moves() {
    let power_switch = PowerSwitch::default();
    let (mut old_back, mut old_flash) = new_halves(&power_switch).await;
    let mut first_wseq = 1;

    for to in [None, Some(FrontId(2)), Some(FrontId(3))] {
        for steps in 0.. {
            let back = old_back.fork();
            let flash = old_flash.fork();
            let ssd = open_ssd(&flash).await;
            let (disk, tasks) = open(&back, &ssd).await;
            let mut next_wseq = first_wseq;

            power_switch.close_after(steps);
            let moving = async {
                let old = disk.front();
                let to = to.map(|id| (Arc::clone(&ssd), id));
                disk.move_front(to, &|_, _| {}).await.unwrap();
                if let Some(old) = old {
                    ssd.remove_front(old.id()).await.unwrap();
                }
            };
            let writing = async {
                for wseq in first_wseq..first_wseq + 3 {
                    assert_eq!(write_run(&disk, wseq, wseq * 100).await, Outcome::Written);
                    next_wseq = wseq + 1;
                    if wseq == first_wseq {
                        disk.checkpoint_once().await.unwrap();
                    }
                }
            };
            let work = async { tokio::join!(moving, writing) };
            let is_complete = timeout(SOON, work).await.is_ok();
            drop((disk, tasks));
            power_switch.open();

            // One half keeps all that it has not flushed, and the other at most its labels.
            for back_keeps in [false, true] {
                let back = back.fork();
                let flash = flash.fork();
                back.crash_keeping(|_, at| back_keeps || at < 2);
                flash.crash_keeping(|_, _| !back_keeps);
                let (disk, _tasks) = open(&back, &open_ssd(&flash).await).await;
                assert!(!disk.with(|core| core.is_doubtful), "after {steps} steps");
                assert!(!is_complete || disk.front().map(|front| front.id()) == to);
                for wseq in 1..next_wseq {
                    check_run(&disk, wseq * 100).await;
                }
            }
            if is_complete {
                assert!(steps > 20);
                old_back = back;
                old_flash = flash;
                first_wseq = next_wseq;
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_old_half_makes_a_disk_doubtful() {
    let (back, flash) = new_halves(&PowerSwitch::default()).await;
    let (disk, tasks) = open(&back, &open_ssd(&flash).await).await;
    disk.note_epoch(Epoch(5), 77).await;
    let old_flash = flash.fork();
    write_run(&disk, 2, 200).await;
    let old_back = back.fork();
    write_run(&disk, 4, 400).await;
    drop((disk, tasks));

    for (back, flash) in [(old_back, flash), (back, old_flash)] {
        for is_first_start in [true, false] {
            let (disk, _tasks) = open(&back, &open_ssd(&flash).await).await;
            assert_eq!(disk.with(|core| core.is_doubtful), is_first_start);
            let label = disk.with(|core| core.label().clone());
            assert_eq!((label.epoch, label.copies), (Epoch(1), 0));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_damaged_stamp_raises_no_doubt() {
    // The SSD begins with its two labels, and the front with its two stamps.
    let on_back = [(true, 0), (true, 1)];
    for (is_on_back, at) in on_back.into_iter().chain((0..4).map(|at| (false, at))) {
        let (back, flash) = new_halves(&PowerSwitch::default()).await;
        let (disk, tasks) = open(&back, &open_ssd(&flash).await).await;
        write_run(&disk, 2, 200).await;
        drop((disk, tasks));

        let damaged = if is_on_back { &back } else { &flash };
        damaged.spoil(at, crate::testing::Decay::Garbage);
        let (disk, _tasks) = open(&back, &open_ssd(&flash).await).await;
        assert!(!disk.with(|core| core.is_doubtful), "block {at}");
        write_run(&disk, 4, 400).await;
        assert!(!damaged.is_spoiled(at), "block {at}");
    }
}

#[tokio::test(start_paused = true)]
async fn disks_share_an_ssd_and_its_failure() {
    let flash = SimDisk::new(SSD, 1);
    let ssd = open_ssd(&flash).await;
    let backs = [1, 2].map(|seed| SimDisk::new(DISK, seed));
    for (back, number) in backs.iter().zip(1..) {
        format_with_front(back, &ssd, number).await;
    }

    let mut bases = Vec::new();
    for step in 1..=3 {
        for back in &backs {
            let (disk, _tasks) = open(back, &ssd).await;
            let base = disk.data_blocks() - 10;
            back.enlarge(DISK + step * 20_000);
            let capacity = disk.capacity().await.unwrap();
            if bases.is_empty() {
                let refusal = disk.grow(capacity).await.unwrap_err();
                assert!(refusal.to_string().contains("enlarge the SSD"));
                flash.enlarge(2 * SSD);
            }

            disk.grow(capacity).await.unwrap();
            write_run(&disk, step, base).await;
            disk.close().await;
            bases.push(base);
        }
    }

    let ssd = open_ssd(&flash).await;
    let (one, _one_tasks) = open(&backs[0], &ssd).await;
    let (other, _other_tasks) = open(&backs[1], &ssd).await;
    other.move_front(None, &|_, _| {}).await.unwrap();
    let again = Some((Arc::clone(&ssd), FrontId(3)));
    other.move_front(again, &|_, _| {}).await.unwrap();
    for base in bases {
        check_run(&one, base).await;
        check_run(&other, base).await;
    }

    flash.inject(Fault::FlushNoSpace);
    assert_eq!(write_run(&one, 5, 100).await, Outcome::Faulted);
    assert_eq!(write_run(&other, 5, 100).await, Outcome::Faulted);
}

#[tokio::test(start_paused = true)]
async fn a_failing_target_ends_only_the_move() {
    let back = SimDisk::new(DISK, 1);
    format_disk(&back, CLUSTER, [1; 16]).await.unwrap();
    let flash = SimDisk::new(SSD, 2);
    let ssd = open_ssd(&flash).await;
    let (disk, _tasks) = open(&back, &ssd).await;

    let pull = |_, _| flash.inject(Fault::Gone);
    let moved = disk.move_front(Some((ssd, FrontId(1))), &pull).await;
    assert!(moved.is_err() && disk.front().is_none());
    assert_eq!(write_run(&disk, 1, 100).await, Outcome::Written);
}

/// A whole disk of 4 GiB, which has 63 MiB of tags, and an SSD for its front.
async fn large_disk() -> (SimDisk, SimDisk, Geometry) {
    let back = SimDisk::new(1 << 20, 1);
    let label = format_disk(&back, CLUSTER, [1; 16]).await.unwrap();
    (back, SimDisk::new(90_000, 2), label.geometry)
}

async fn move_to(disk: &Disk, ssd: &Arc<Ssd>) {
    let to = Some((Arc::clone(ssd), FrontId(1)));
    disk.move_front(to, &|_, _| {}).await.unwrap();
}

/// The second move starts from an image, and meets the tags that the first one has left.
#[tokio::test(start_paused = true)]
async fn unwritten_tags_neither_move_nor_return() {
    const FAR: u64 = 500_000;
    let (back, flash, geometry) = large_disk().await;
    let image = back.fork();
    let ssd = open_ssd(&flash).await;
    let (disk, tasks) = open(&back, &ssd).await;
    write_run(&disk, 1, FAR).await;
    disk.checkpoint_once().await.unwrap();

    back.reset_counts();
    flash.reset_counts();
    move_to(&disk, &ssd).await;
    let blocks_max = geometry.tags_start + geometry.tags_blocks / 4;
    let bytes_max = blocks_max * cluster::BLOCK_SIZE as u64;
    assert!(back.counts().bytes_read < bytes_max);
    assert!(flash.counts().bytes_written < bytes_max);
    drop((disk, tasks));
    let (disk, tasks) = open(&back, &ssd).await;
    check_run(&disk, FAR).await;
    drop((disk, tasks));

    ssd.remove_front(FrontId(1)).await.unwrap();
    let (disk, _tasks) = open(&image, &ssd).await;
    move_to(&disk, &ssd).await;
    let got = disk.read(&[FAR]).await.unwrap();
    assert!(matches!(got[0], Got::Block(_, None)));
}

#[tokio::test(start_paused = true)]
async fn bad_sectors_cost_only_uncached_tags() {
    let back = SimDisk::new(DISK, 1);
    let geometry = format_disk(&back, CLUSTER, [1; 16]).await.unwrap().geometry;
    let ssd = open_ssd(&SimDisk::new(SSD, 2)).await;
    let (disk, tasks) = open(&back, &ssd).await;
    write_run(&disk, 1, 0).await;
    write_run(&disk, 2, 640).await;
    disk.close().await;
    drop((disk, tasks));

    let (disk, tasks) = open(&back, &ssd).await;
    check_run(&disk, 640).await;
    let tags = geometry.tags_start;
    for at in [2, geometry.bitmap_start, tags, tags + 10] {
        back.inject(Fault::ReadError(at));
    }
    move_to(&disk, &ssd).await;
    drop((disk, tasks));

    let (disk, _tasks) = open(&back, &ssd).await;
    assert!(disk.with(|core| core.is_allocated(79) && !core.is_allocated(80)));
    check_run(&disk, 640).await;
    let got = disk.read(&[63, 64]).await.unwrap();
    assert!(matches!(got[..], [Got::Damaged(_), Got::Block(_, Some(_))]));
}

#[tokio::test(start_paused = true)]
async fn a_move_keeps_an_unreadable_records_writes() {
    let back = SimDisk::new(DISK, 1);
    let geometry = format_disk(&back, CLUSTER, [1; 16]).await.unwrap().geometry;
    let ssd = open_ssd(&SimDisk::new(SSD, 2)).await;
    let (disk, tasks) = open(&back, &ssd).await;
    write_run(&disk, 1, 200).await;
    back.inject(Fault::ReadError(geometry.log_start));
    move_to(&disk, &ssd).await;
    drop((disk, tasks));

    let (disk, _tasks) = open(&back, &ssd).await;
    check_run(&disk, 200).await;
}

/// The flush may have lost the tags that the move has copied so far.
#[tokio::test(start_paused = true)]
async fn a_full_back_ends_a_fronts_return() {
    let (back, flash) = new_halves(&PowerSwitch::default()).await;
    let Some(Half::Back(label)) = half_of(&back).await else {
        panic!("the disk has no front");
    };
    let ssd = open_ssd(&flash).await;
    let both = SplitDevice::open(Arc::new(back.clone()), label, &ssd).await;
    let both = both.unwrap();
    both.begin_move(None, SOON).await;
    let places = both.lock_places().await.unwrap();
    let contents = places.old.read(2, 8).await.unwrap();
    places.new.write(2, vec![contents]).await.unwrap();
    drop(places);

    back.inject(Fault::FlushNoSpace);
    both.flush().await.unwrap_err();
    back.clear_faults();
    both.flush().await.unwrap();
    assert!(
        both.end_move(&read_label(&*both).await.unwrap())
            .await
            .is_err()
    );
    assert!(half_of(&back).await.is_some());
}
