//! Tests of large files: the bytes on each link, their places on the disks, the copies that serve a
//! reader, and the early data of nodes that share one.

use super::in_virtual_time;
use super::world::{World, WorldOptions};
use cluster::config::Class;
use cluster::{BLOCK_SIZE, BlockNo};
use fs::ops::data::{At, Payload};
use fs::ops::{Caller, NewNode, OpenFlags};
use fs::{FileSystem, Ino};
use mirror::testing::DiskOptions;
use mirror::{Kind, REGION_BLOCKS};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const MIB: u64 = 1 << 20;
/// The length of a reader's stream, and its first part, in which the read-ahead still grows.
const STREAM_MIBS: u64 = 160;
const RAMP_MIBS: u64 = 16;

/// Runs a test on a new pooled file system, with the disks of `pulsar dev`.
fn with_cluster(nodes: usize, test: impl AsyncFnOnce(&mut World) -> fs::Result<()>) {
    with_options(WorldOptions::new(1, nodes), test);
}

fn with_options(options: WorldOptions, test: impl AsyncFnOnce(&mut World) -> fs::Result<()>) {
    let ran = in_virtual_time(async {
        let options = WorldOptions {
            pooled: true,
            regions: None,
            has_defaults: true,
            disk_blocks: 2 << 20,
            ..options
        };
        test(&mut World::new(&options).await?)
            .await
            .map_err(|error| error.to_string())
    });
    ran.expect("a run");
}

async fn make(fs: &FileSystem, name: impl ToString) -> fs::Result<Ino> {
    Ok(fs
        .make(
            &Caller::default(),
            fs.root(),
            name.to_string().as_bytes(),
            NewNode::File,
            0o644,
        )
        .await?
        .ino)
}

async fn write(fs: &FileSystem, file: Ino, mib: u64, byte: u8) -> fs::Result<()> {
    fs.write(
        file,
        At::Offset(mib * MIB),
        Payload::new(0, &vec![byte; MIB as usize]),
        false,
    )
    .await
    .map(drop)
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

    let files = tasks
        .join_all()
        .await
        .into_iter()
        .collect::<fs::Result<_>>()?;
    Ok((
        files,
        (0..world.len())
            .map(|node| world.net.received_by(world.id(node)) / MIB)
            .collect(),
    ))
}

/// For each mirror with data of a file, the blocks of the file in the order of the disk.
async fn places(fs: &FileSystem, file: Ino) -> fs::Result<Vec<Vec<u64>>> {
    let mut all = Vec::new();
    for (mirror, blocks) in fs.disk().mirrors() {
        let mut offsets = Vec::new();
        for first in (0..blocks).step_by(REGION_BLOCKS as usize) {
            let tags = fs
                .disk()
                .tags(BlockNo::new(mirror, first), REGION_BLOCKS)
                .await?;
            offsets.extend(
                tags.iter()
                    .filter(|tag| (tag.kind, tag.owner) == (Kind::Data, file.0))
                    .map(|tag| tag.offset),
            );
        }

        all.extend((!offsets.is_empty()).then_some(offsets));
    }

    Ok(all)
}

/// With about one seed in fifty, a node takes its first region in another mirror. The pool must
/// then grow, and one MiB takes another link meanwhile.
#[test]
fn three_streams_load_all_links_alike() {
    with_options(WorldOptions::new(2, 3), async |world| {
        let (files, received) = stream(world, 3, 16).await?;
        assert_eq!(received, [16; 3]);
        let fs = world.fs(0).expect("a node");
        for file in files {
            let places = places(&fs, file).await?;
            let fragments = places
                .iter()
                .flat_map(|offsets| offsets.chunk_by(|a, b| a + 1 == *b));
            assert!(
                fragments
                    .map(<[u64]>::len)
                    .all(|len| len * BLOCK_SIZE >= 4 * MIB as usize)
            );
            assert!(
                places.len() == 2 && places.iter().all(|offsets| offsets.is_sorted()),
                "each disk has the file in order"
            );
        }

        Ok(())
    });
}

#[test]
fn a_lone_stream_uses_two_peers() {
    with_cluster(5, async |world| {
        let (_, received) = stream(world, 1, 16).await?;
        assert!(
            received.iter().sum::<u64>() == 16 && received.iter().all(|mib| *mib <= 8),
            "{received:?}"
        );

        let fs = world.fs(0).expect("a node");
        fs.unlink(&Caller::default(), fs.root(), b"0").await?;
        sleep(Duration::from_secs(30)).await;
        let empty = super::stack::disk_of(&world.node(0).expect("a node"))
            .expect("a disk")
            .empty_mirrors(&cluster::config::Absentees::default())
            .await?;
        assert_eq!(
            empty.len() + 1,
            fs.disk().mirrors().len(),
            "all other mirrors can go back to the pool"
        );
        Ok(())
    });
}

/// A node with empty caches reads a file from the disks of 20 ms, over links of this rate. Returns
/// the rate of the reader, in disks.
async fn read_stream(world: &mut World, node: usize, file: Ino, link_bytes_per_s: u64) -> f64 {
    let use_disks = |world: &World, options: DiskOptions| {
        for device in (0..world.len()).filter_map(|node| world.disk(node)) {
            device.disk.set_options(options.clone());
        }
    };
    world.kill(node);
    world.start(node).await.expect("a start");
    world.settled().await.expect("a recovery");
    let in_sync = world.until("all copies are in sync", World::in_sync);
    in_sync.await.expect("a resync");
    // Checkpoints empty the logs, whose contents the disks would serve from memory.
    sleep(Duration::from_secs(25)).await;

    let fs = world.fs(node).expect("a node");
    use_disks(world, DiskOptions::of_20_ms());
    world
        .net
        .set_options(|net| net.bytes_per_s = link_bytes_per_s);
    let mut began = Instant::now();
    for mib in 0..STREAM_MIBS {
        if mib == RAMP_MIBS {
            began = Instant::now();
        }
        let read = fs.read_unnoticed(file, mib * MIB, MIB as u32).await;
        assert!(read.expect("a read").contiguous() == vec![1; MIB as usize]);
    }
    let bytes_per_s = ((STREAM_MIBS - RAMP_MIBS) * MIB) as f64 / began.elapsed().as_secs_f64();

    use_disks(world, DiskOptions::default());
    world.net.set_options(|net| net.bytes_per_s = 0);
    bytes_per_s / DiskOptions::of_20_ms().bytes_per_s as f64
}

#[test]
fn a_reader_uses_all_ssds_that_help() {
    let options = WorldOptions {
        class: Some(Class::Ssd),
        ..WorldOptions::new(1, 3)
    };
    with_options(options, async |world| {
        let (files, _) = stream(world, 1, STREAM_MIBS).await?;
        let mut rates = Vec::new();
        // The writer's node has a copy of the whole file, and each other node has half of it.
        for (node, link_mib_per_s, at_least) in
            [(0, 0, 2.1), (1, 0, 2.1), (0, 20, 1.3), (0, 1, 0.9)]
        {
            let rate = read_stream(world, node, files[0], link_mib_per_s * MIB).await;
            println!("node {node}, links of {link_mib_per_s} MiB/s: {rate:.2} disks");
            rates.push((rate, at_least));
        }
        assert!(
            rates.iter().all(|(rate, at_least)| rate >= at_least),
            "{rates:.2?}"
        );
        Ok(())
    });
}

/// Makes a file that all nodes have open and have written, so that their next writes go early.
pub(super) async fn shared_file(world: &World) -> fs::Result<Ino> {
    let all = Vec::from_iter((0..world.len()).filter_map(|node| world.fs(node)));
    let file = make(&all[0], "shared").await?;
    for fs in &all {
        fs.open(
            file,
            OpenFlags {
                read: true,
                write: true,
                append: false,
            },
        )
        .await?;
    }

    for (mib, fs) in (0..).zip(&all) {
        write(fs, file, mib, 1).await.and(fs.sync().await)?;
    }
    world.taps.lock().shared_file = Some(file);
    Ok(file)
}

/// Each MiB takes 100 ms. So writers that sent their data under the token would need 1.8 s. No
/// hand-over waits for data either.
#[test]
fn three_nodes_write_one_file_at_once() {
    with_cluster(3, async |world| {
        let file = shared_file(world).await?;
        let mut tasks = JoinSet::new();
        world.net.set_options(|net| {
            net.bytes_per_s = 10 * MIB;
            net.slow_percent = 0;
        });

        let began = Instant::now();
        for (node, fs) in (0..).zip((0..3).filter_map(|node| world.fs(node))) {
            tasks.spawn(async move {
                for mib in 0..6 {
                    write(&fs, file, 8 * node + mib, 2).await?;
                }
                fs.fsync(file, false).await
            });
        }

        tasks
            .join_all()
            .await
            .into_iter()
            .collect::<fs::Result<()>>()?;
        assert!(
            began.elapsed() < Duration::from_millis(900),
            "{:?}",
            began.elapsed()
        );
        assert_eq!(
            world
                .fs(0)
                .expect("a node")
                .check(&mut |_, _, _| {})
                .await?
                .issues,
            []
        );
        Ok(())
    });
}

/// Overwrites the first MiB on the first node, and lets something happen between the early data and
/// its link. Returns the file, and the number of leaked blocks.
async fn write_around(
    world: &mut World,
    meanwhile: impl AsyncFnOnce(&mut World),
) -> fs::Result<(Ino, u64)> {
    let file = shared_file(world).await?;
    let fs = world.fs(0).expect("a node");
    let other = world.fs(1).expect("a node");
    world.taps.lock().early_delay = Duration::from_secs(20);

    let (written, ()) = tokio::join!(write(&fs, file, 0, 2), async {
        sleep(Duration::from_secs(1)).await;
        world.taps.lock().early_delay = Duration::ZERO;
        assert_eq!(world.taps.lock().early_groups, 1);
        meanwhile(world).await;
    });
    written.and(fs.fsync(file, false).await)?;
    assert!(
        other
            .read_unnoticed(file, 0, MIB as u32)
            .await?
            .contiguous()
            == vec![2; MIB as usize]
    );

    let report = other.check(&mut |_, _, _| {}).await?;
    assert!(report.is_sound(), "{report:?}");
    Ok((file, report.blocks_leaked))
}

#[test]
fn a_snapshot_discards_early_data() {
    with_cluster(3, async |world| {
        let snapshot_point = async |world: &mut World| {
            drop(
                super::snapshots::take(world.node(1).expect("a node"), 1)
                    .await
                    .expect("a snapshot"),
            )
        };
        let (file, leaked) = write_around(world, snapshot_point).await?;
        let fs = world.fs(1).expect("a node");
        assert_eq!(
            (leaked, places(&fs, file).await?.concat().len() * BLOCK_SIZE),
            (0, 3 * MIB as usize),
            "it is written in place"
        );
        Ok(())
    });
}

/// The writer has lost its claim to the blocks, so it must neither link nor free them.
#[test]
fn an_absence_ends_the_claim_to_blocks() {
    with_cluster(3, async |world| {
        let absence = async |world: &mut World| {
            world.isolate(0);
            sleep(Duration::from_secs(10)).await;
            let collected = world
                .fs(1)
                .expect("a node")
                .collect(fs::upkeep::gc::GcOptions::default(), &mut |_| true)
                .await;
            assert_eq!(
                collected.map(|report| report.leaked),
                Ok(MIB / BLOCK_SIZE as u64)
            );
            world.heal();
        };
        assert_eq!(write_around(world, absence).await?.1, 0);
        Ok(())
    });
}
