//! Counts what streams, overwrites and `fsync` cost on HDDs, so that pools with the same files and
//! other maps can be compared.

use crate::world::{FS_NAME, World, WorldOptions};
use crate::{in_virtual_time, trims};
use cluster::{BLOCK_SIZE, Channel};
use fs::ops::data::{Allocate, At, Payload};
use fs::{Caller, FileSystem, Ino, NewNode};
use mirror::REGION_BLOCKS;
use std::time::Duration;
use tokio::time::sleep;

const MIB: u64 = 1 << 20;
/// The stream crosses several borders of regions on each disk.
const STREAM_MIBS: u64 = 512;
const OVERWRITES: u64 = 2000;
const SYNCS: u64 = 500;
const AGEING_ROUNDS: u64 = 3;
/// Each round reserves so many files of one region, and then removes two thirds of all files.
const AGEING_FILES: u64 = 40;
/// In this time the disks write their logs home, and the nodes clear the waste.
const REST: Duration = Duration::from_secs(60);

/// The history of a pool.
#[derive(Clone, Copy, Debug)]
pub struct Pool {
    /// Whether it has been filled and emptied several times.
    pub is_aged: bool,
    /// Whether all copies are scattered, and each emptying has ended with a trim.
    pub has_maps: bool,
    /// The size of each disk. The mirrors, and the steps of the growth, are fractions of it.
    pub disk_regions: u64,
}

/// The counts of a job, for all nodes and disks together.
#[derive(Clone, Copy, Debug)]
pub struct JobCost {
    /// The name of the job.
    pub job: &'static str,
    /// Messages about blocks.
    pub messages: u64,
    /// Flushes of the disks.
    pub flushes: u64,
    /// The bytes that the disks have read or written.
    pub bytes: u64,
    /// The time that the calls cost the disks. It follows from their seeks, flushes and bytes.
    pub busy: Duration,
    /// The epochs that have begun, each for a refill.
    pub epochs: u64,
}

impl JobCost {
    /// Each count with its name.
    #[must_use]
    pub fn counts(&self) -> [(&'static str, u64); 4] {
        [
            ("messages", self.messages),
            ("flushes", self.flushes),
            ("KiB", self.bytes >> 10),
            ("ms of the disks", self.busy.as_millis() as u64),
        ]
    }
}

async fn create(fs: &FileSystem, name: &str) -> fs::Result<Ino> {
    let caller = Caller::default();
    let made = fs.make(&caller, fs.root(), name.as_bytes(), NewNode::File, 0o644);
    Ok(made.await?.ino)
}

async fn write(fs: &FileSystem, file: Ino, at: At, bytes: &[u8]) -> fs::Result<()> {
    let payload = Payload::new(0, bytes);
    fs.write(file, at, payload, false).await.map(drop)
}

async fn age(world: &mut World, fs: &FileSystem, trims: bool) -> fs::Result<()> {
    let mut rng = cluster::testing::Rng::new(1);
    let mut names = Vec::new();
    for round in 0..AGEING_ROUNDS {
        for number in 0..AGEING_FILES {
            let name = format!("{round}-{number}");
            let file = create(fs, &name).await?;
            fs.allocate(file, Allocate::Reserve, 0, 64 * MIB, false)
                .await?;
            names.push(name);
        }
        for name in Vec::from_iter(names.extract_if(.., |_| rng.percent(66))) {
            fs.unlink(&Caller::default(), fs.root(), name.as_bytes())
                .await?;
        }
        fs.free_removed().await;
        fs.sync().await?;

        if trims && let Some(node) = world.node(0) {
            let trimmed = node.space.fs_trim(FS_NAME, false).await;
            trimmed.expect("nothing interrupts the trim");
        }
        sleep(REST).await;
    }
    Ok(())
}

/// The counts include the checkpoints that follow the work.
async fn measure(
    world: &World,
    job: &'static str,
    work: impl Future<Output = fs::Result<()>>,
) -> fs::Result<JobCost> {
    let disks = Vec::from_iter((0..world.len()).flat_map(|node| world.bay(node).halves()));
    world.net.reset_counts();
    for disk in &disks {
        disk.reset_counts();
    }
    let first_epoch = world.newest().epoch;
    work.await?;
    sleep(REST).await;

    let counts = || disks.iter().map(|disk| disk.counts());
    Ok(JobCost {
        job,
        messages: world.net.count(Channel::Mirror).messages,
        flushes: counts().map(|own| own.flushes).sum(),
        bytes: counts().map(|own| own.bytes_read + own.bytes_written).sum(),
        busy: counts().map(|own| own.booked).sum(),
        epochs: world.newest().epoch.0 - first_epoch.0,
    })
}

async fn jobs(world: &World, writer: &FileSystem, reader: &FileSystem) -> fs::Result<[JobCost; 4]> {
    let file = create(writer, "stream").await?;
    let journal = create(writer, "journal").await?;
    let block = [2; BLOCK_SIZE];

    let stream = async {
        let bytes = vec![1; MIB as usize];
        for _ in 0..STREAM_MIBS {
            write(writer, file, At::End, &bytes).await?;
        }
        writer.fsync(file, false).await
    };
    let read = async {
        for mib in 0..STREAM_MIBS {
            reader.read_unnoticed(file, mib * MIB, MIB as u32).await?;
        }
        Ok(())
    };
    let overwrites = async {
        let mut rng = cluster::testing::Rng::new(2);
        let size = BLOCK_SIZE as u64;
        for _ in 0..OVERWRITES {
            let at = At::Offset(rng.below(STREAM_MIBS * MIB / size) * size);
            write(writer, file, at, &block).await?;
        }
        writer.fsync(file, false).await
    };
    let syncs = async {
        for _ in 0..SYNCS {
            write(writer, journal, At::End, &block).await?;
            writer.fsync(journal, false).await?;
        }
        Ok(())
    };

    Ok([
        measure(world, "stream", stream).await?,
        measure(world, "read", read).await?,
        measure(world, "overwrites", overwrites).await?,
        measure(world, "fsync", syncs).await?,
    ])
}

/// Runs the jobs on two disks. Each has a copy of everything, so the placement changes no count.
///
/// # Errors
/// If an operation fails.
pub fn run(pool: Pool) -> Result<[JobCost; 4], String> {
    in_virtual_time(async {
        let mut options = WorldOptions::new(1, 3);
        trims::shape(&mut options);
        options.disk_blocks = pool.disk_regions * u64::from(REGION_BLOCKS);
        options.diskless = 1;
        options.has_defaults = true;
        options.rotating_percent = 100;
        options.scatters_copies = pool.has_maps && !pool.is_aged;
        let mut world = World::new(&options).await?;
        let [Some(writer), Some(reader)] = [0, 2].map(|node| world.fs(node)) else {
            return Err("a node is down".into());
        };

        if pool.is_aged {
            let aged = age(&mut world, &writer, pool.has_maps).await;
            aged.map_err(|error| format!("the ageing: {error}"))?;
        }
        let costs = jobs(&world, &writer, &reader).await;
        costs.map_err(|error| error.to_string())
    })
}
