//! Counts the bytes that large files send over each link, and looks at their places on the disks.

use super::in_virtual_time;
use super::world::{World, WorldOptions};
use cluster::{BLOCK_SIZE, BlockNo};
use fs::ops::data::{At, Payload};
use fs::ops::{Caller, NewNode};
use fs::{FileSystem, Ino};
use mirror::{Kind, REGION_BLOCKS};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

const MIB: u64 = 1 << 20;

/// Runs a test on a new pooled file system, with the disks of `pulsar dev`.
fn with_cluster(nodes: usize, test: impl AsyncFnOnce(&mut World) -> fs::Result<()>) {
    let ran = in_virtual_time(async {
        let options =
            WorldOptions { pooled: true, regions: None, has_defaults: true, disk_blocks: 2 << 20, ..WorldOptions::new(1, nodes) };
        test(&mut World::new(&options).await?).await.map_err(|error| error.to_string())
    });
    ran.expect("a run");
}

async fn make(fs: &FileSystem, name: impl ToString) -> fs::Result<Ino> {
    Ok(fs.make(&Caller::default(), fs.root(), name.to_string().as_bytes(), NewNode::File, 0o644).await?.ino)
}

async fn write(fs: &FileSystem, file: Ino, mib: u64, byte: u8) -> fs::Result<()> {
    fs.write(file, At::Offset(mib * MIB), Payload::new(0, &vec![byte; MIB as usize]), false).await.map(drop)
}

/// Each writer fills a new file. Returns the files, and the MiB that each node has received.
async fn stream(world: &World, writers: usize, mibs: u64) -> fs::Result<(Vec<Ino>, Vec<u64>)> {
    world.net.reset_counts();
    let mut tasks = JoinSet::new();
    for (node, fs) in (0..writers).filter_map(|node| Some((node, world.fs(node)?))) {
        tasks.spawn(async move {
            let file = make(&fs, node).await?;
            for mib in 0..mibs {
                write(&fs, file, mib, 1).await?;
            }
            fs.fsync(file, false).await.map(|()| file)
        });
    }
    let files = tasks.join_all().await.into_iter().collect::<fs::Result<_>>()?;
    Ok((files, (0..world.len()).map(|node| world.net.received_by(world.id(node)) / MIB).collect()))
}

/// For each mirror with data of a file, the blocks of the file in the order of the disk.
async fn places(fs: &FileSystem, file: Ino) -> fs::Result<Vec<Vec<u64>>> {
    let mut all = Vec::new();
    for (mirror, blocks) in fs.disk().mirrors() {
        let mut offsets = Vec::new();
        for first in (0..blocks).step_by(REGION_BLOCKS as usize) {
            let tags = fs.disk().tags(BlockNo::new(mirror, first), REGION_BLOCKS).await?;
            offsets.extend(tags.iter().filter(|tag| (tag.kind, tag.owner) == (Kind::Data, file.0)).map(|tag| tag.offset));
        }
        all.extend((!offsets.is_empty()).then_some(offsets));
    }
    Ok(all)
}

/// The first mirrors have too few regions for that, so the pool must grow.
#[test]
fn three_streams_load_all_links_alike() {
    with_cluster(3, async |world| {
        let (files, received) = stream(world, 3, 16).await?;
        assert_eq!(received, [16; 3]);
        let fs = world.fs(0).expect("a node");
        for file in files {
            let places = places(&fs, file).await?;
            let fragments = places.iter().flat_map(|offsets| offsets.chunk_by(|a, b| a + 1 == *b));
            assert!(fragments.map(<[u64]>::len).all(|len| len * BLOCK_SIZE >= 4 * MIB as usize));
            assert!(places.len() == 2 && places.iter().all(|offsets| offsets.is_sorted()), "each disk has the file in order");
        }
        Ok(())
    });
}

#[test]
fn a_lone_stream_uses_two_peers() {
    with_cluster(5, async |world| {
        let (_, received) = stream(world, 1, 16).await?;
        assert!(received.iter().sum::<u64>() == 16 && received.iter().all(|mib| *mib <= 8), "{received:?}");
        let fs = world.fs(0).expect("a node");
        fs.unlink(&Caller::default(), fs.root(), b"0").await?;
        sleep(Duration::from_secs(30)).await;
        let empty = super::stack::disk_of(&world.node(0).expect("a node")).expect("a disk").empty_mirrors().await?;
        assert_eq!(empty.len() + 1, fs.disk().mirrors().len(), "all other mirrors can go back to the pool");
        Ok(())
    });
}
