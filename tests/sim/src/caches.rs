//! Counts what a database reads from the disks, and what a writer keeps in memory, while the memory
//! of their machine is idle or short.

use super::in_virtual_time;
use super::world::{World, WorldOptions};
use cluster::testing::Rng;
use fs::ops::data::{At, Payload};
use fs::ops::{Caller, NewNode};
use fs::{FileSystem, Ino};
use node::Memory;

const MIB: usize = 1 << 20;
const PIECE_BYTES: usize = 128 << 10;
/// The database is 16 times as large as the simulator's usual cache.
const PIECES: usize = 128;
const DATABASE_BYTES: usize = PIECES * PIECE_BYTES;

async fn make_database(fs: &FileSystem) -> fs::Result<Ino> {
    let caller = Caller::default();
    let made = fs.make(&caller, fs.root(), b"database", NewNode::File, 0o644);
    let file = made.await?.ino;
    for _ in 0..PIECES {
        let piece = Payload::new(0, &vec![1; PIECE_BYTES]);
        fs.write(file, At::End, piece, false).await?;
    }
    fs.sync().await?;
    Ok(file)
}

/// Reads all pieces three times in random order. Returns the bytes that the disk has read for the
/// third pass.
async fn third_pass(world: &World, file: Ino) -> fs::Result<usize> {
    let fs = world.fs(0).expect("a node");
    let disk = world.disk(0).expect("a disk").disk;
    let mut rng = Rng::new(1);
    let mut pieces = Vec::from_iter(0..PIECES);
    for _ in 0..3 {
        disk.reset_counts();
        pieces.sort_by_cached_key(|_| rng.next_u64());
        for piece in &pieces {
            let offset = (piece * PIECE_BYTES) as u64;
            fs.read_unnoticed(file, offset, PIECE_BYTES as u32).await?;
        }
    }
    Ok(disk.counts().bytes_read as usize)
}

async fn read_with_and_without_memory(world: &World) -> fs::Result<()> {
    let node = world.node(0).expect("a node");
    let file = make_database(&world.fs(0).expect("a node")).await?;
    let idle = Memory {
        total_bytes: 20 * DATABASE_BYTES,
        available_bytes: 12 * DATABASE_BYTES,
    };
    node.mounts.fit_caches(idle).await;
    let read = third_pass(world, file).await?;
    assert!(read <= DATABASE_BYTES / 10, "{read}");

    let short = Memory {
        available_bytes: DATABASE_BYTES / 2,
        ..idle
    };
    assert!(node.mounts.fit_caches(short).await);
    let cached: usize = node.sld().cache_sizes().iter().sum();
    assert!(cached <= node.sld().usual_cache_limit(), "{cached}");
    let read = third_pass(world, file).await?;
    assert!(read > DATABASE_BYTES / 2, "{read}");
    Ok(())
}

/// Writes a large file without any `fsync`. Returns the most bytes that were dirty at a time.
async fn dirty_peak(fs: &FileSystem, name: &str) -> fs::Result<usize> {
    let caller = Caller::default();
    let made = fs.make(&caller, fs.root(), name.as_bytes(), NewNode::File, 0o644);
    let file = made.await?.ino;

    let mut peak = 0;
    for _ in 0..64 {
        let piece = Payload::new(0, &vec![1; MIB]);
        fs.write(file, At::End, piece, false).await?;
        peak = peak.max(fs.disk().dirty_bytes_of(file.object()));
    }
    fs.sync().await?;
    Ok(peak as usize)
}

async fn write_with_and_without_memory(world: &World) -> fs::Result<()> {
    let fs = world.fs(0).expect("a node");
    let peak = dirty_peak(&fs, "idle").await?;
    assert!(peak > 32 * MIB, "{peak}");

    let short = Memory {
        total_bytes: 400 * MIB,
        available_bytes: 0,
    };
    world
        .node(0)
        .expect("a node")
        .mounts
        .fit_caches(short)
        .await;
    let peak = dirty_peak(&fs, "short").await?;
    assert!(peak <= 18 * MIB, "{peak}");
    Ok(())
}

#[test]
fn unwritten_changes_give_way_to_programs() {
    let options = WorldOptions {
        regions: Some(4),
        has_defaults: true,
        disk_blocks: 2 << 20,
        ..WorldOptions::new(1, 1)
    };
    let ran = in_virtual_time(async {
        let world = World::new(&options).await?;
        let written = write_with_and_without_memory(&world).await;
        written.map_err(|error| error.to_string())
    });
    ran.expect("a run");
}

#[test]
fn a_database_stays_in_idle_memory() {
    let ran = in_virtual_time(async {
        let world = World::new(&WorldOptions::new(1, 1)).await?;
        let read = read_with_and_without_memory(&world).await;
        read.map_err(|error| error.to_string())
    });
    ran.expect("a run");
}
