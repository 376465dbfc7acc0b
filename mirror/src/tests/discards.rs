//! Discards of freed space.

use super::disk::{incoming, open};
use super::*;
use crate::shell::disk::{Disk, Got};
use crate::shell::tasks::Tasks;
use tokio::time::sleep;

/// All freed space is discarded after this time.
const SOON: Duration = Duration::from_secs(25);

#[tokio::test(start_paused = true)]
async fn vacated_areas_are_discarded() {
    let world = World::new(1, 2, 2).await;
    within(60, world.at(1).submit(M, group(vec![write(5, 50)])))
        .await
        .unwrap();

    let disk = world.nodes[&1].1.disk(DiskId(1));
    disk.checkpoint_once().await.unwrap();
    let home = disk.with(|core| core.geometry.data_start) + 5;
    assert_eq!(value(&world.disks[&1].peek(home)), 50);

    world.group.apply(&cluster::Command::FsDelete {
        fs: cluster::FsId(1),
    });
    until(|| {
        world
            .group
            .config()
            .disks
            .values()
            .all(|disk| disk.waste.is_empty())
    })
    .await;
    sleep(SOON).await;
    assert_eq!(value(&world.disks[&1].peek(home)), 0);
}

/// A disk with one block in each of its first 40 MiB.
async fn used_disk() -> (SimDisk, Arc<Disk>, Tasks) {
    let device = SimDisk::new(30_000, 1);
    format_disk(&device, [7; 16], [1; 16]).await.unwrap();
    let (disk, tasks) = open(&device).await;
    fill(&disk, 1, 0..40, 7).await;
    (device, disk, tasks)
}

/// Writes one block in each of these MiB, or frees it if `value` is 0. No record stays in the log.
async fn fill(disk: &Disk, wseq: u64, mibs: impl Iterator<Item = u32>, value: u64) {
    let writes = Vec::from_iter(mibs.map(|mib| (mib * 256, value)));
    disk.write_wait(incoming(wseq, wseq, true, &writes)).await;
    disk.checkpoint_once().await.unwrap();
}

/// The MiB whose blocks still have contents on the device.
fn kept(device: &SimDisk, disk: &Disk) -> Vec<u64> {
    let start = disk.with(|core| core.geometry.data_start) + 100;
    (0..40)
        .filter(|mib| value(&device.peek(start + mib * 256)) != 0)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn freed_space_is_discarded_once() {
    let (device, disk, _tasks) = used_disk().await;
    fill(&disk, 2, 1..39, 0).await;
    sleep(Duration::from_secs(9)).await;
    assert_eq!(device.counts().discards, 0, "programs may reuse it");

    fill(&disk, 3, 5..6, 8).await;
    sleep(10 * SOON).await;
    assert_eq!(kept(&device, &disk), [0, 5, 39]);
    assert_eq!(device.counts().discards, 4, "4, 16, 16 and 1 MiB");
}

#[tokio::test(start_paused = true)]
async fn a_restart_forgets_no_freed_space() {
    let (device, disk, tasks) = used_disk().await;
    fill(&disk, 2, 1..39, 0).await;
    drop((disk, tasks));

    let (disk, _tasks) = open(&device).await;
    sleep(Duration::from_secs(3600) + SOON).await;
    assert_eq!(kept(&device, &disk), [0, 39]);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_bitmap_discards_no_data() {
    let (device, disk, _tasks) = used_disk().await;
    disk.with(|core| core.bitmap.set(100, false));
    sleep(SOON).await;
    assert_eq!(kept(&device, &disk).len(), 40);
}

#[tokio::test(start_paused = true)]
async fn discards_never_destroy_a_write() {
    let (device, disk, _tasks) = used_disk().await;
    for round in 1..60 {
        fill(&disk, 2 * round, 0..1, 0).await;
        // The write begins before the discard at first, then during it, and then after it.
        let discard = async {
            sleep(Duration::from_millis(20)).await;
            disk.discard(0..256).await.unwrap();
        };
        let write = async {
            sleep(Duration::from_millis(round)).await;
            fill(&disk, 2 * round + 1, 0..1, round).await;
        };
        tokio::join!(discard, write);

        let got = disk.read(&[100]).await.unwrap();
        assert!(
            matches!(&got[0], Got::Block(_, Some(data)) if value(data) == round),
            "{round}"
        );
    }
    assert!(device.counts().discards > 30);
}

#[tokio::test(start_paused = true)]
async fn no_write_waits_for_a_discard() {
    let (device, disk, _tasks) = used_disk().await;
    fill(&disk, 2, 0..1, 0).await;
    device.inject(crate::testing::Fault::Slow(Duration::from_secs(5)));
    disk.read(&[0, 64, 128, 192]).await.unwrap();

    let write = async {
        sleep(Duration::from_secs(1)).await;
        device.clear_faults();
        within(1, disk.write_wait(incoming(3, 3, true, &[(0, 9)]))).await;
        disk.checkpoint_once().await.unwrap();
    };
    tokio::join!(disk.discard(0..256), write).0.unwrap();
    assert_eq!(device.counts().discards, 1);
    assert_eq!(kept(&device, &disk).len(), 40);
}
