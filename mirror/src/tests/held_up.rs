//! Tests of disks that lack space or do not respond.

use super::*;
use crate::events::MirrorEvent;
use crate::shell::devices::patient::PatientDevice;
use crate::testing::Fault;
use cluster::BoxFuture;
use cluster::config::DiskHealth;
use std::io;

const SILENCE_MAX: Duration = Duration::from_secs(30);

impl World {
    fn health(&self, disk: u32) -> DiskHealth {
        self.group.config().disks[&DiskId(disk)].health
    }
}

#[tokio::test(start_paused = true)]
async fn writes_continue_without_a_full_disk() {
    let world = World::new(71, 3, 2).await;

    let a = world.at(1);
    let mut events = world.nodes[&1].1.events();
    a.submit(M, group(vec![write(1, 7)])).await.unwrap();
    world.disks[&1].inject(Fault::NoSpace);

    let submit = |rounds: std::ops::Range<u64>| -> Vec<_> {
        let writes = |round| {
            (0..120)
                .map(|i| write(200 + i, round * 200 + u64::from(i)))
                .collect()
        };
        rounds
            .map(|round| {
                a.submit(
                    M,
                    WriteGroup {
                        writes: writes(round),
                        fresh_data: round == 0,
                    },
                )
            })
            .collect()
    };

    // The log's space is preallocated, so it accepts even fresh contents.
    for write in submit(0..5) {
        within(60, write).await.unwrap();
    }
    world.group.change(|_| {});
    until(|| world.group.recovered() >= Layer::Mirror).await;

    let writes = submit(5..60);
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(world.health(1), DiskHealth::Good);
    assert!(world.nodes[&1].1.status().disks[0].no_space.is_some());
    assert_eq!(within(1, read(&a, 1)).await, 7, "reads continue");

    for write in writes {
        within(20, write).await.unwrap();
    }
    assert_eq!(world.health(1), DiskHealth::Missing);

    world.disks[&1].clear_faults();
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(
        (
            world.nodes[&1].1.status().disks[0].no_space.clone(),
            world.health(1)
        ),
        (None, DiskHealth::Good)
    );

    world.in_sync().await;
    world.copies_agree().await;
    let told: Vec<bool> = std::iter::from_fn(|| events.try_recv().ok())
        .filter_map(|e| {
            if let MirrorEvent::DiskSpace { lacks, .. } = e {
                Some(lacks.is_some())
            } else {
                None
            }
        })
        .collect();
    assert_eq!((told.first(), told.last()), (Some(&true), Some(&false)));
}

#[tokio::test(start_paused = true)]
async fn reads_continue_when_all_disks_are_full() {
    let world = World::new(72, 2, 2).await;

    let a = world.at(1);
    a.submit(M, group(vec![write(1, 7)])).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    for disk in world.disks.values() {
        disk.inject(Fault::NoSpace);
    }

    let fill = |round: u64| {
        a.submit(
            M,
            group(
                (0..120)
                    .map(|i| write(200 + i, round * 200 + u64::from(i)))
                    .collect(),
            ),
        )
    };
    let writes: Vec<_> = (0..60).map(fill).collect();
    tokio::time::sleep(Duration::from_secs(200)).await;
    assert_eq!(within(1, read(&a, 1)).await, 7);

    for disk in world.disks.values() {
        disk.clear_faults();
    }
    for write in writes {
        within(100, write).await.unwrap();
    }
    world.in_sync().await;
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn failed_writes_of_other_layers_count() {
    let world = World::new(73, 3, 2).await;
    world.in_sync().await;
    world.disks[&1].inject(Fault::WriteError);
    let device = world.nodes[&1].1.devices().remove(0);
    assert!(
        crate::config_copy::write(&*device, &world.group.config())
            .await
            .is_err()
    );
    until(|| world.health(1) == DiskHealth::Failed).await;
}

#[tokio::test(start_paused = true)]
async fn a_flush_retries_writes_after_enospc() {
    let disk = SimDisk::new(64, 1);
    let device = PatientDevice::new(Arc::new(disk.clone()), SILENCE_MAX);
    device.write(3, vec![block(1)]).await.unwrap();
    device.write(3, vec![block(2)]).await.unwrap();
    disk.inject(Fault::FlushNoSpace);

    let late = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        device.write(4, vec![block(3)]).await
    };

    // There are two flushes at once. The kernel reports the loss only once, and neither flush may
    // rely on the other's success.
    let (a, b, c) = tokio::join!(device.flush(), device.flush(), late);
    assert!(a.is_ok() && b.is_ok() && c.is_ok());
    disk.crash_keeping(|_, _| false);
    assert_eq!(disk.peek(3), block(2));
}

/// A disk that continues a flush after the caller has stopped waiting, as a kernel does.
struct Kernel(SimDisk);

impl BlockDevice for Kernel {
    fn blocks(&self) -> u64 {
        self.0.blocks()
    }
    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        self.0.read(at, count)
    }
    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        self.0.write(at, parts)
    }
    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        let disk = self.0.clone();
        let flush = tokio::spawn(async move { disk.flush().await });
        Box::pin(async move { flush.await.unwrap() })
    }
}

#[tokio::test(start_paused = true)]
async fn abandoned_flushes_hide_no_loss() {
    let disk = SimDisk::new(64, 1);
    let device = PatientDevice::new(Arc::new(Kernel(disk.clone())), SILENCE_MAX);
    device.write(3, vec![block(1)]).await.unwrap();
    disk.inject(Fault::FlushNoSpace);
    assert!(
        tokio::time::timeout(Duration::from_micros(1), device.flush())
            .await
            .is_err()
    );

    // The kernel's flush ends during this time.
    tokio::time::sleep(Duration::from_secs(1)).await;
    device.flush().await.unwrap();
    disk.crash_keeping(|_, _| false);
    assert_eq!(disk.peek(3), block(1));
}

#[tokio::test(start_paused = true)]
async fn silent_disks_are_missing_until_they_answer() {
    let world = World::new(72, 3, 2).await;
    let a = world.at(1);
    let b = world.at(2);
    a.submit(M, group(vec![write(1, 7)])).await.unwrap();
    world.disks[&2].freeze();

    let waiting: Vec<_> = (0..200)
        .map(|i| a.submit(M, group(vec![write(i, u64::from(i))])))
        .collect();
    for write in waiting {
        within(60, write).await.unwrap();
    }

    assert_eq!(world.health(2), DiskHealth::Missing);
    // The disk's node continues with the other copy.
    assert_eq!(within(1, read(&b, 9)).await, 9);
    world.disks[&2].thaw();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(world.health(2), DiskHealth::Good);
    world.in_sync().await;
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn flapping_disks_return_late() {
    let world = World::new(72, 3, 2).await;
    for delay in [0, 60, 120] {
        world.disks[&2].freeze();
        within(60, world.at(1).submit(M, group(vec![write(1, delay)])))
            .await
            .unwrap();
        world.disks[&2].thaw();
        tokio::time::sleep(Duration::from_secs(delay.saturating_sub(5))).await;
        assert_eq!(world.health(2), DiskHealth::Missing);
        assert!(
            world.nodes[&2].1.status().disks[0].silent,
            "the daemon must not take it back either"
        );

        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(world.health(2), DiskHealth::Good);
        world.in_sync().await;
    }
}

#[tokio::test(start_paused = true)]
async fn last_copies_return_at_once() {
    let world = World::new(72, 1, 1).await;
    for round in 0..3 {
        world.disks[&1].freeze();
        let waiting = world.at(1).submit(M, group(vec![write(1, round)]));
        until(|| world.health(1) == DiskHealth::Missing).await;
        world.disks[&1].thaw();
        within(5, waiting).await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(world.health(1), DiskHealth::Good);
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_skips_an_unresponsive_last_copy() {
    let world = World::new(73, 3, 2).await;
    world
        .at(1)
        .submit(M, group(vec![write(1, 7)]))
        .await
        .unwrap();

    // Wait until the block is at home, and no longer in memory.
    tokio::time::sleep(Duration::from_secs(30)).await;
    world.disks[&1].freeze();
    world.disks[&2].freeze();
    let reading = tokio::spawn({
        let mirrors = world.at(3);
        async move { read(&mirrors, 1).await }
    });

    // The second silent disk is noticed when the read falls back to it.
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(
        (world.health(1), world.health(2)),
        (DiskHealth::Missing, DiskHealth::Missing)
    );
    assert!(world.group.recovered() >= Layer::Mirror && !reading.is_finished());

    world.disks[&1].thaw();
    world.disks[&2].thaw();
    assert_eq!(within(10, reading).await.unwrap(), 7);
    world.in_sync().await;
    world.copies_agree().await;
}

/// A node first writes the newest mirror into its labels. It must not wait for that once the
/// cluster has dropped the disk.
#[tokio::test(start_paused = true)]
async fn own_hung_disk_blocks_no_region() {
    let world = World::new(79, 3, 2).await;
    world.in_sync().await;
    world.disks[&1].freeze();
    within(120, world.at(1).region_free(M, 0)).await.unwrap();
    assert_eq!(world.health(1), DiskHealth::Missing);
}
