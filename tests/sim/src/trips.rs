//! Counts the round trips in series, the flushes and the reads of everyday jobs. The network is so
//! slow that nothing else takes time.

mod deep_queues;
mod flat_out;
mod in_turns;
mod kernel;
mod ordered;
mod trees;

use super::in_virtual_time;
use super::world::{World, WorldOptions};
use cluster::testing::Rng;
use fs::ops::data::{At, Payload};
use fs::ops::{Caller, Detail, NewNode};
use fs::{FileKind, FileSystem, Ino};
use mirror::testing::DiskOptions;
use sld::locks::{LockKind, LockRange, LockSpace, LockTarget, Wait};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const ROUND_TRIP: Duration = Duration::from_millis(40);
/// Disks and timers add this share of a round trip.
const SLACK: f64 = 1.25;

type Fs = Arc<FileSystem>;

/// The cost of one step of a job.
#[derive(Debug)]
struct Cost {
    trips: f64,
    /// For each of the two copies.
    flushes: f64,
    reads: f64,
}

fn with_cluster(test: impl AsyncFnOnce(&World, [Fs; 3]) -> fs::Result<()>) {
    with_slowed_cluster(1, DiskOptions::default(), test);
}

/// The turns take `slowdown` times as long as usual.
fn with_slowed_cluster(
    slowdown: u32,
    disk: DiskOptions,
    test: impl AsyncFnOnce(&World, [Fs; 3]) -> fs::Result<()>,
) {
    let options = WorldOptions {
        slowdown,
        disk,
        ..pooled_options(1)
    };
    with_options(&options, test);
}

/// Three nodes with the settings that users get.
fn pooled_options(seed: u64) -> WorldOptions {
    WorldOptions {
        pooled: true,
        regions: None,
        has_defaults: true,
        slowdown: 1,
        disk: DiskOptions::default(),
        disk_blocks: 1 << 20,
        ..WorldOptions::new(seed, 3)
    }
}

fn with_options(options: &WorldOptions, test: impl AsyncFnOnce(&World, [Fs; 3]) -> fs::Result<()>) {
    let ran = in_virtual_time(async {
        let world = World::new(options).await?;
        let one_way = ROUND_TRIP.as_micros() as u64 / 2;

        world.net.set_options(|net| {
            net.delay_us = one_way..one_way + 1;
            net.slow_percent = 0;
        });
        test(
            &world,
            [0, 1, 2].map(|node| world.fs(node).expect("a node")),
        )
        .await
        .map_err(|error| error.to_string())
    });
    ran.expect("a run");
}

/// How often a node has had to give up a token, for one other node or for any.
fn hand_overs(world: &World, taker: Option<usize>) -> u64 {
    let all = (0..world.len())
        .filter_map(|node| world.node(node))
        .flat_map(|node| node.sld().waits());
    all.filter(|(waiter, ..)| taker.is_none_or(|taker| *waiter == world.id(taker)))
        .map(|(.., times)| times)
        .sum()
}

/// Disks that need so many microseconds for each read or write, and for each flush.
fn disks(transfer: u64, flush: u64) -> DiskOptions {
    let exactly = |time| time..time + 1;
    DiskOptions {
        read_us: exactly(transfer),
        write_us: exactly(transfer),
        flush_us: exactly(flush),
        ..DiskOptions::default()
    }
}

async fn cost(
    world: &World,
    steps: u32,
    job: impl Future<Output = fs::Result<()>>,
) -> fs::Result<Cost> {
    let counts = || {
        let disks = (0..world.len())
            .filter_map(|node| world.disk(node))
            .map(|device| device.disk.counts());
        disks.fold([0.0; 2], |sum, counts| {
            [
                sum[0] + counts.flushes as f64 / 2.0,
                sum[1] + counts.reads as f64,
            ]
        })
    };
    let before = counts();
    let begun = Instant::now();
    let steps = f64::from(steps);

    job.await?;
    let trips = begun.elapsed().div_duration_f64(ROUND_TRIP) / steps;
    Ok(Cost {
        trips,
        flushes: (counts()[0] - before[0]) / steps,
        reads: (counts()[1] - before[1]) / steps,
    })
}

/// The cost of a step once the nodes have got used to it.
async fn usual_cost(world: &World, step: impl AsyncFn(u32) -> fs::Result<()>) -> fs::Result<Cost> {
    let steps = async |from: u32| {
        for n in from..from + 40 {
            step(n).await?;
        }
        Ok(())
    };
    steps(0).await?;
    cost(world, 40, steps(40)).await
}

async fn make(fs: &Fs, dir: Ino, name: impl ToString, new: NewNode<'_>) -> fs::Result<Ino> {
    Ok(fs
        .make(
            &Caller::default(),
            dir,
            name.to_string().as_bytes(),
            new,
            0o755,
        )
        .await?
        .ino)
}

async fn write(fs: &Fs, file: Ino, at: At, length: usize) -> fs::Result<()> {
    fs.write(file, at, Payload::new(0, &vec![1; length]), false)
        .await
        .map(drop)
}

#[test]
fn an_fsync_takes_one_round_trip() {
    with_cluster(async |world, nodes| {
        for (node, fs) in nodes.iter().enumerate() {
            let dir = make(fs, fs.root(), node, NewNode::Directory).await?;
            let log = make(fs, dir, "log", NewNode::File).await?;
            write(fs, log, At::End, 4 << 20)
                .await
                .and(fs.sync().await)?;

            let append = async |length| {
                write(fs, log, At::End, length)
                    .await
                    .and(fs.fsync(log, false).await)
            };
            let overwrite = async |n| {
                write(fs, log, At::Offset(u64::from(n) << 12), 4096)
                    .await
                    .and(fs.fsync(log, true).await)
            };
            let create = async |n| {
                let file = make(fs, dir, n, NewNode::File).await?;
                write(fs, file, At::End, 4096)
                    .await
                    .and(fs.fsync(file, false).await)
                    .and(fs.fsync_directory(dir).await)
            };
            let costs = [
                usual_cost(world, overwrite).await?,
                usual_cost(world, async |_| append(4096).await).await?,
                usual_cost(world, async |_| append(128 << 10).await).await?,
                usual_cost(world, create).await?,
            ];

            assert!(
                costs
                    .iter()
                    .all(|cost| cost.trips <= SLACK && cost.flushes <= SLACK),
                "{costs:#?}"
            );
        }
        Ok(())
    });
}

#[test]
fn lonely_locks_take_no_round_trip() {
    with_cluster(async |world, [fs, ..]| {
        let target = LockTarget {
            object: fs.root().object(),
            space: LockSpace::Record,
        };
        for (locks, _) in (0..3)
            .filter_map(|node| world.node(node))
            .map(|node| node.base.locks())
        {
            let step = async |_| {
                locks
                    .lock(
                        target,
                        1,
                        LockRange::ALL,
                        LockKind::Write,
                        1,
                        Wait::No,
                        Box::pin(std::future::pending()),
                    )
                    .await?;
                Ok(locks.unlock(target, 1, LockRange::ALL).await?)
            };
            assert_eq!(usual_cost(world, step).await?.trips, 0.0);
        }

        Ok(())
    });
}

#[test]
fn strict_turns_take_three_round_trips() {
    with_cluster(async |world, nodes| {
        let dir = make(&nodes[0], nodes[0].root(), "shared", NewNode::Directory).await?;
        let turn = async |n: u32| {
            let fs = &nodes[n as usize % 2];
            // The kernel looks a name up before it creates it.
            assert!(fs.lookup(dir, n.to_string().as_bytes()).await.is_err());
            make(fs, dir, n, NewNode::File).await.map(drop)
        };
        let cost = usual_cost(world, turn).await?;
        assert!(cost.trips <= 3.0 + SLACK - 1.0, "{cost:?}");
        Ok(())
    });
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Program {
    List,
    Read,
    Remove,
}

async fn walk(fs: &Fs, dir: Ino, program: Program) -> fs::Result<()> {
    let mut entries: Vec<fs::DirEntry> = Vec::new();
    // The kernel lists in this way.
    for detail in [Detail::AtHand, Detail::Names] {
        let cookie = entries.last().map_or(0, |last| last.next_cookie);
        let mut sink = |entry| {
            entries.push(entry);
            true
        };
        fs.read_directory_unnoticed(dir, cookie, &mut sink, detail)
            .await?;
    }

    assert!([7, 42].contains(&entries.len()), "a listing is incomplete");
    for entry in &entries[2..] {
        let ino = fs.lookup(dir, &entry.name).await?.ino;
        // A program leaves the daemon some time between two calls.
        tokio::task::yield_now().await;
        if entry.kind == FileKind::Directory {
            Box::pin(walk(fs, ino, program)).await?;
        }

        match (program, entry.kind) {
            (Program::Read, FileKind::File) => drop(fs.read_unnoticed(ino, 0, 8192).await?),
            (Program::Remove, FileKind::File) => {
                fs.unlink(&Caller::default(), dir, &entry.name).await?
            }
            (Program::Remove, _) => fs.rmdir(&Caller::default(), dir, &entry.name).await?,
            _ => {}
        }
    }

    Ok(())
}

/// The limit of reads holds for the usual layout. About one seed in thirty needs 0.19.
#[test]
fn walks_share_their_round_trips() {
    with_options(&pooled_options(2), async |world, [maker, walker, _]| {
        for program in [Program::List, Program::Read, Program::Remove] {
            let top = make(
                &maker,
                maker.root(),
                format!("{program:?}"),
                NewNode::Directory,
            )
            .await?;
            for branch in 0..5 {
                let branch = make(&maker, top, branch, NewNode::Directory).await?;
                for leaf in 0..5 {
                    let leaf = make(&maker, branch, leaf, NewNode::Directory).await?;
                    for file in 0..40 {
                        write(
                            &maker,
                            make(&maker, leaf, file, NewNode::File).await?,
                            At::End,
                            6000,
                        )
                        .await?;
                    }
                }
            }

            maker.sync().await?;
            sleep(Duration::from_secs(5)).await;
            let cost = cost(world, 1000, walk(&walker, top, program)).await?;
            assert!(
                cost.trips <= 0.2 && cost.reads <= 0.1,
                "{program:?}: {cost:?}"
            );
        }
        Ok(())
    });
}

#[test]
fn a_cold_inode_splits_no_small_listing() {
    with_cluster(async |_, [maker, lister, _]| {
        let dir = make(&maker, maker.root(), "mail", NewNode::Directory).await?;
        for file in 0..8 {
            make(&maker, dir, file, NewNode::File).await?;
        }

        let mut inodes = Vec::new();
        for detail in [Detail::Attributes, Detail::AtHand] {
            let mut sink = |entry: fs::DirEntry| {
                inodes.push(entry.ino);
                true
            };
            lister
                .read_directory_unnoticed(dir, 0, &mut sink, detail)
                .await?;
            write(&maker, inodes[9], At::End, 1).await?;
        }

        assert_eq!(
            inodes.len(),
            10 + 2,
            "the second listing must end after its dots"
        );
        Ok(())
    });
}

#[test]
fn random_writes_leave_a_file_in_order() {
    const MIB: u32 = 8;
    with_cluster(async |world, [writer, reader, _]| {
        let file = make(&writer, writer.root(), "image", NewNode::File).await?;
        let mut rng = Rng::new(1);
        write(
            &writer,
            file,
            At::Offset((u64::from(MIB) << 20) - 4096),
            4096,
        )
        .await?;

        let mut places: Vec<u64> = (0..u64::from(MIB) << 20).step_by(4096).collect();
        places.sort_by_cached_key(|_| rng.next_u64());
        for at in places {
            write(&writer, file, At::Offset(at), 4096).await?;
        }

        writer.sync().await?;
        // The disks move logged blocks to their places later.
        sleep(Duration::from_secs(60)).await;
        reader.read_unnoticed(file, 0, 1).await?;

        let read = async {
            for at in 0..u64::from(MIB) {
                reader.read_unnoticed(file, at << 20, 1 << 20).await?;
            }
            Ok(())
        };
        let cost = cost(world, MIB, read).await?;
        assert!(cost.reads <= 2.0, "{cost:?}");
        Ok(())
    });
}
