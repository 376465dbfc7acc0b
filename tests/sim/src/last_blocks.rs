//! Tests of the blocks that a full file system with snapshots keeps for removals, while the writes
//! that have filled it are still on their way to the disks.

use super::in_virtual_time;
use super::world::{FS_NAME, World, WorldOptions};
use cluster::BLOCK_SIZE;
use cluster::config::Origin;
use fs::ops::data::{Allocate, At, Payload};
use fs::{Caller, FileSystem, FsError, Ino, NewNode};
use std::time::Duration;
use tokio::time::sleep;

const MIB: usize = 1 << 20;
const MAPPED_PAGES: usize = 32;

async fn make(fs: &FileSystem, name: &[u8]) -> fs::Result<Ino> {
    let caller = Caller::default();
    let file = fs.make(&caller, fs.root(), name, NewNode::File, 0o644);
    Ok(file.await?.ino)
}

async fn write(fs: &FileSystem, file: Ino, at: At, len: usize) -> fs::Result<()> {
    let payload = Payload::new(0, &vec![7; len]);
    fs.write(file, at, payload, false).await?;
    Ok(())
}

/// Takes all available space, and leaves the last writes unsynced.
async fn fill(fs: &FileSystem) -> fs::Result<()> {
    let available = fs.disk().usage().await?.available() * BLOCK_SIZE as u64;
    let bulk = make(fs, b"bulk").await?;
    let bulk_bytes = available - 8 * MIB as u64;
    fs.allocate(bulk, Allocate::Reserve, 0, bulk_bytes, false)
        .await?;
    fs.sync().await?;

    let rest = make(fs, b"rest").await?;
    loop {
        match write(fs, rest, At::End, BLOCK_SIZE).await {
            Ok(()) => {}
            Err(FsError::NoSpace) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

async fn write_back_pages(fs: &FileSystem, mapped: Ino) -> fs::Result<()> {
    for page in 0..MAPPED_PAGES {
        let at = At::Within((page * BLOCK_SIZE) as u64);
        write(fs, mapped, at, BLOCK_SIZE).await?;
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// `df` counts a block twice while one copy has it and the other has not confirmed it, so its
/// figure must not decide about the reserve.
#[test]
fn mapped_pages_get_blocks_beside_unsynced_writes() {
    let ran = in_virtual_time(async {
        let options = WorldOptions {
            regions: Some(1),
            has_defaults: true,
            ..WorldOptions::new(1, 2)
        };
        let world = World::new(&options).await?;
        let fs = world.fs(0).expect("a mount");
        let mapped = make(&fs, b"mapped").await.expect("a file");
        let written = write(&fs, mapped, At::End, MAPPED_PAGES * BLOCK_SIZE).await;
        written.expect("a write");

        let node = world.node(0).expect("a node");
        let taken =
            node.snapshots
                .take_snapshot(FS_NAME, "monday".to_owned(), Origin::Manual, None, None);
        taken.await.expect("a snapshot");

        world
            .net
            .set_options(|net| net.bytes_per_s = 10 * MIB as u64);
        fill(&fs).await.expect("a full file system");
        let (synced, stored) = tokio::join!(biased; fs.sync(), write_back_pages(&fs, mapped));
        assert_eq!(synced, Ok(()));
        assert_eq!(stored, Ok(()));
        Ok(())
    });
    ran.expect("a run");
}
