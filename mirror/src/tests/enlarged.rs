//! Disks grow into an enlarged device.

use super::disk::{incoming, open};
use super::*;
use crate::format::legacy::make_old;
use crate::format::places::SlotPlaces;
use crate::format::segments::segments_for;
use crate::format::{OpenError, TagEntry, read_label};
use crate::server::disk_core::Incoming;
use crate::shell::disk::Disk;
use crate::shell::disk::reader::{DiskReader, OfflineBlock};
use crate::testing::{DiskOptions, Fault};
use cluster::config::CopyMap;
use cluster::testing::PowerSwitch;

/// A device of this size has three segments.
const LARGE: u64 = 90_000;

/// A disk as the release 1.0.0-rc.1 has formatted it. Old contents lie where its next tables go.
async fn old_disk(power_switch: &PowerSwitch) -> SimDisk {
    let options = DiskOptions {
        power_switch: power_switch.clone(),
        ..DiskOptions::default()
    };
    let device = SimDisk::with_options(DISK, 1, options);
    format_disk(&device, [7; 16], [1; 16]).await.unwrap();
    let old = make_old(&device).await;
    assert!(open(&device).await.0.upgrade().await);

    for segment in segments_for(&old.geometry, 80_000).skip(1) {
        for at in segment.tags_start() - 2..segment.tags_start() + 2 {
            device.poke(at, block(0x55));
        }
    }
    device
}

/// The blocks of one group. They cross the end of a block of tags.
const RUN: u32 = 80;

async fn write_run(disk: &Disk, wseq: u64, base: u64) {
    let writes = Vec::from_iter((0..RUN).map(|index| (index, base + u64::from(index))));
    let group = incoming(wseq, wseq, wseq.is_multiple_of(2), &writes);
    let places = SlotPlaces::Contiguous(base);
    disk.write_wait(Incoming { places, ..group }).await;
}

async fn check_runs(device: &SimDisk, bases: &[u64]) {
    let mut reader = DiskReader::open(Arc::new(device.fork()), None)
        .await
        .unwrap();
    for base in bases {
        let blocks = reader
            .read_run(M, &CopyMap::contiguous(*base), 0, RUN)
            .await
            .unwrap();
        for (expected, block) in (*base..).zip(blocks) {
            let is_right =
                matches!(&block, OfflineBlock::Good { data, .. } if value(data) == expected);
            assert!(is_right, "block {expected}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_grows_many_times() {
    let device = old_disk(&PowerSwitch::default()).await;
    let (disk, _tasks) = open(&device).await;
    let mut bases = Vec::new();
    for step in 1..=40 {
        let base = disk.data_blocks() - 10;
        device.enlarge(DISK + step * 3000);
        disk.grow(disk.capacity().await.unwrap()).await.unwrap();
        write_run(&disk, step, base).await;
        bases.push(base);
    }

    check_runs(&device, &bases).await;
    disk.checkpoint_once().await.unwrap();
    check_runs(&device, &bases).await;

    let cut_off = SimDisk::new(LARGE, 1);
    cut_off.poke(0, device.peek(0));
    assert!(matches!(
        read_label(&cut_off).await,
        Err(OpenError::Shrunk { .. })
    ));
}

#[tokio::test(start_paused = true)]
async fn power_fails_at_each_step_of_growth() {
    let power_switch = PowerSwitch::default();
    let formatted = old_disk(&power_switch).await;
    formatted.enlarge(LARGE);

    for steps in 0.. {
        let device = formatted.fork();
        let (disk, tasks) = open(&device).await;
        let small = disk.data_blocks();
        let large = disk.capacity().await.unwrap();
        let mut bases = Vec::new();

        power_switch.close_after(steps);
        let work = async {
            let (grown, ()) = tokio::join!(disk.grow(large), write_run(&disk, 1, 100));
            grown.unwrap();
            bases.push(100);
            for (wseq, base) in (2..).zip([small - 10, small + 32_760]) {
                write_run(&disk, wseq, base).await;
                bases.push(base);
            }
            disk.checkpoint_once().await.unwrap();
        };
        let is_complete = tokio::time::timeout(Duration::from_secs(5), work)
            .await
            .is_ok();
        drop((disk, tasks));
        power_switch.open();

        // Of the unflushed writes, none survive, or all, only the labels, or each other block.
        let survivors: [fn(usize, u64) -> bool; 4] = [
            |_, _| false,
            |_, _| true,
            |_, at| at < 2,
            |_, at| at % 2 == 0,
        ];
        for survives in survivors {
            let device = device.fork();
            device.crash_keeping(survives);
            let (disk, _tasks) = open(&device).await;
            assert!([small, large].contains(&disk.data_blocks()));
            disk.grow(large).await.unwrap();
            check_runs(&device, &bases).await;

            let allocated = disk.with(|core| core.bitmap.count(0..2 * large));
            assert!(
                allocated <= (bases.len() as u64 + 1) * u64::from(RUN),
                "after {steps} steps"
            );
        }
        if is_complete {
            assert!(steps > 10);
            return;
        }
    }
}

/// An image of the smaller disk leaves the rest of the device as it was.
#[tokio::test(start_paused = true)]
async fn a_repeated_growth_revives_no_tags() {
    let device = old_disk(&PowerSwitch::default()).await;
    let image = device.fork();
    device.enlarge(LARGE);
    for _ in 0..2 {
        let (disk, tasks) = open(&device).await;
        disk.grow(60_000).await.unwrap();
        assert_eq!(
            disk.tags(50_000, 1).await.unwrap(),
            [Some(TagEntry::default())]
        );
        write_run(&disk, 1, 50_000).await;
        disk.checkpoint_once().await.unwrap();
        drop((disk, tasks));

        for at in 0..DISK {
            device.poke(at, image.peek(at));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_growth_leaves_a_working_disk() {
    let device = old_disk(&PowerSwitch::default()).await;
    let (disk, _tasks) = open(&device).await;
    let small = disk.data_blocks();
    assert!(disk.grow(u64::MAX).await.is_err());

    device.enlarge(2 * LARGE);
    device.inject(Fault::NoSpace);
    assert!(disk.grow(150_000).await.is_err());
    assert!(disk.data_blocks() == small && !disk.is_faulted());

    device.clear_faults();
    disk.grow(150_000).await.unwrap();
}
