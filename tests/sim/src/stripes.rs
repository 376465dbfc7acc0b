//! Tests of streams on three nodes with four disks each: how many disks one stream uses, and what
//! several streams cost HDDs.

use super::in_virtual_time;
use super::world::{World, WorldOptions};
use cluster::config::{Choice, Class, ClassCommand, Command, PoolCommand};
use cluster::{BLOCK_SIZE, BlockNo, DiskId};
use fs::ops::data::{At, Payload};
use fs::ops::{Caller, NewNode};
use fs::{FileSystem, Ino};
use mirror::{Kind, REGION_BLOCKS};
use node::Space;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

const MIB: usize = 1 << 20;
const NODES: usize = 3;
const DISKS_EACH: usize = 4;

type Fs = Arc<FileSystem>;

/// Runs a test on a file system that is made after all disks have come.
fn with_disks(rotating_percent: u64, test: impl AsyncFnOnce(&World, &[Fs]) -> fs::Result<()>) {
    let ran = in_virtual_time(async {
        let options = WorldOptions {
            pooled: true,
            regions: None,
            has_defaults: true,
            disk_blocks: 8 << 20,
            rotating_percent,
            ..WorldOptions::new(1, NODES)
        };
        let mut world = World::new(&options).await?;
        let first_disks = world.newest().disks.clone();
        for disk in 0..NODES * DISKS_EACH {
            let device = world.new_device().await?;
            world.bay(disk % NODES).put(device);
        }
        let has_all = |world: &World| world.newest().disks.len() == NODES * (1 + DISKS_EACH);
        world.until("all disks have come", has_all).await?;
        world.settled().await?;

        // The class keeps the file system off the first disks, which hold another one.
        let class = if rotating_percent > 0 {
            Class::Hdd
        } else {
            Class::Ssd
        };
        for disk in world.newest().disks.keys() {
            if !first_disks.contains_key(disk) {
                let set = PoolCommand::Classes(ClassCommand::SetDisk(*disk, class));
                world.propose(Command::Pool(set)).await?;
            }
        }
        sleep(Duration::from_secs(1)).await;
        let choice = Choice {
            data: Some(class),
            structures: None,
        };

        let nodes = Vec::from_iter((0..NODES).filter_map(|node| world.node(node)));
        let made = nodes[0]
            .space
            .mkfs("media", 2, Space::Pooled(None), None, choice);
        made.await.map_err(|error| error.message)?;
        world.settled().await?;
        let mut mounts = Vec::new();
        for node in &nodes {
            let opened = node.mounts.filesystem("media").await;
            let (_, fs) = opened.map_err(|error| error.message)?;
            mounts.push(fs);
        }
        test(&world, &mounts)
            .await
            .map_err(|error| error.to_string())
    });
    ran.expect("a run");
}

async fn write_stream(fs: Fs, name: String, mibs: usize) -> fs::Result<Ino> {
    let caller = Caller::default();
    let made = fs.make(&caller, fs.root(), name.as_bytes(), NewNode::File, 0o644);
    let file = made.await?.ino;
    let piece = Payload::new(0, &vec![1; MIB]);
    for _ in 0..mibs {
        fs.write(file, At::End, piece.clone(), false).await?;
    }
    fs.fsync(file, false).await?;
    Ok(file)
}

async fn read_stream(fs: Fs, file: Ino, mibs: usize) -> fs::Result<()> {
    for mib in 0..mibs {
        fs.read_unnoticed(file, (mib * MIB) as u64, MIB as u32)
            .await?;
    }
    Ok(())
}

async fn blocks_by_disk(world: &World, fs: &Fs, file: Ino) -> fs::Result<BTreeMap<DiskId, usize>> {
    let config = world.newest();
    let mut blocks_on = BTreeMap::new();
    for (mirror, blocks) in fs.disk().mirrors() {
        for first in (0..blocks).step_by(REGION_BLOCKS as usize) {
            let start = BlockNo::new(mirror, first);
            let mut tags = fs.disk().tags(start, REGION_BLOCKS).await?;
            tags.retain(|tag| (tag.kind, tag.owner) == (Kind::Data, file.0));
            for copy in &config.mirrors[&mirror].members {
                *blocks_on.entry(copy.disk).or_default() += tags.len();
            }
        }
    }
    Ok(blocks_on)
}

/// The write-behind has all of this file in flight at once, so the disk that gets most of it bounds
/// the rate.
#[test]
fn one_stream_uses_several_ssds() {
    const MIBS: usize = 48;
    with_disks(0, async |world, mounts| {
        for (node, fs) in mounts.iter().enumerate() {
            // A node leases a region beside each of its first writes, but writes take no time here.
            for number in 0..8 {
                write_stream(fs.clone(), format!("earlier-{node}-{number}"), 1).await?;
            }
            let file = write_stream(fs.clone(), format!("film-{node}"), MIBS).await?;

            let blocks_on = blocks_by_disk(world, fs, file).await?;
            let busiest = *blocks_on.values().max().expect("a block");
            let rate = (MIBS * MIB) as f64 / (busiest * BLOCK_SIZE) as f64;
            println!("the rate of {rate:.1} disks");
            assert!(rate >= 2.5, "{blocks_on:?}");
        }
        Ok(())
    });
}

/// What a job costs all HDDs together, for each GiB that it moves.
#[derive(Debug)]
struct Cost {
    seeks: f64,
    booked_s: f64,
}

async fn cost_of<T: 'static>(
    world: &World,
    mibs: usize,
    jobs: JoinSet<fs::Result<T>>,
) -> fs::Result<(Vec<T>, Cost)> {
    let devices = Vec::from_iter((0..NODES).flat_map(|node| world.bay(node).all()));
    for device in &devices {
        device.disk.reset_counts();
    }
    let gibs = (jobs.len() * mibs) as f64 / 1024.0;
    let results = jobs
        .join_all()
        .await
        .into_iter()
        .collect::<fs::Result<_>>()?;

    let mut cost = Cost {
        seeks: 0.0,
        booked_s: 0.0,
    };
    for counts in devices.iter().map(|device| device.disk.counts()) {
        cost.seeks += counts.seeks as f64 / gibs;
        cost.booked_s += counts.booked.as_secs_f64() / gibs;
    }
    println!("{cost:.1?}");
    Ok((results, cost))
}

/// With stripes of 16 MiB, the writes would need about 800 seeks for each GiB.
#[test]
#[ignore = "long: moves much data"]
fn several_streams_seldom_make_hdds_seek() {
    const STREAMS: usize = 6;
    const MIBS: usize = 96;
    with_disks(100, async |world, mounts| {
        // The nodes learn that their disks are slow.
        for (node, fs) in mounts.iter().enumerate() {
            for number in 0..24 {
                write_stream(fs.clone(), format!("small-{node}-{number}"), 1).await?;
            }
        }

        let mut writers = JoinSet::new();
        for stream in 0..STREAMS {
            let written = write_stream(mounts[stream % NODES].clone(), stream.to_string(), MIBS);
            writers.spawn(async move { Ok((stream, written.await?)) });
        }
        let (files, writes) = cost_of(world, MIBS, writers).await?;

        let mut readers = JoinSet::new();
        for (stream, file) in files {
            readers.spawn(read_stream(
                mounts[(stream + 1) % NODES].clone(),
                file,
                MIBS,
            ));
        }
        let (_, reads) = cost_of(world, MIBS, readers).await?;

        assert!(
            writes.seeks <= 700.0 && writes.booked_s <= 19.5,
            "{writes:?}"
        );
        assert!(reads.seeks <= 1500.0 && reads.booked_s <= 17.5, "{reads:?}");
        Ok(())
    });
}
