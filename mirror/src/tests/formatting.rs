//! Formatting is quick, and no old contents of the device come back.

use super::disk::{incoming, open};
use super::*;
use crate::format::TagEntry;
use crate::shell::disk::reader::DiskReader;
use cluster::config::CopyMap;

#[tokio::test(start_paused = true)]
async fn a_large_disk_serves_within_seconds() {
    let device = SimDisk::new(16_000_000_000_000 / BLOCK_SIZE as u64, 1);
    format_disk(&device, [7; 16], [1; 16]).await.unwrap();
    let (disk, _tasks) = open(&device).await;
    disk.write_wait(incoming(1, 1, true, &[(3 << 30, 7)])).await;
    disk.checkpoint_once().await.unwrap();

    let booked = device.counts().booked;
    assert!(booked < Duration::from_secs(8), "{booked:?}");
}

#[tokio::test(start_paused = true)]
async fn old_tags_count_as_never_written() {
    let device = SimDisk::new(DISK, 1);
    for at in 0..DISK {
        device.poke(at, block(at));
    }

    // Each round leaves valid tags for the next one, which even keeps the disk's identity.
    for round in 0..3 {
        format_disk(&device, [7; 16], [1; 16]).await.unwrap();
        let (disk, tasks) = open(&device).await;
        let tags = disk.tags(0, 3000).await.unwrap();
        assert!(tags.iter().all(|tag| *tag == Some(TagEntry::default())));

        let writes = [(round, 7), (500 + 500 * round, 8)];
        disk.write_wait(incoming(1, 1, false, &writes)).await;
        disk.checkpoint_once().await.unwrap();
        drop((disk, tasks));

        let mut reader = DiskReader::open(Arc::new(device.clone()), None)
            .await
            .unwrap();
        let mut tags = reader.tags(&CopyMap::contiguous(0), 0, 3000).await.unwrap();
        tags.retain(|tag| *tag != Some((Tag::default(), Version(0))));
        assert_eq!(tags.len(), writes.len());
    }
}
