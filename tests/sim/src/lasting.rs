//! Checks liveness. All nodes fill and empty a pool with the default settings, under one fault that
//! never heals.
//!
//! The rules:
//! - Every call on a node of the majority ends.
//! - No call gets `ENOSPC`, because the files never take half of the space.
//! - `status` names a fault, and a call that waits, within 15 s. Without a fault it names no stall.
//! - An epoch restarts no resync.
//! - The idle cluster comes to rest. All copies come back, if the fault allows that.

use super::Planted;
use super::world::{PATIENCE, POOL_FACTOR, World, WorldOptions};
use cluster::config::{Command, Config, Drainee, MirrorInfo, PoolCommand};
use cluster::testing::Rng;
use cluster::{DiskId, MirrorId, VecMap};
use fs::ops::data::{Allocate, At, Payload};
use fs::{Caller, FileSystem, FsError, NewNode};
use mirror::testing::Fault as DiskFault;
use parking_lot::Mutex;
use reports::status::{ProblemCode, Severity};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How long the programs run under the fault.
const DURATION: Duration = Duration::from_secs(70);
/// A disk may hang for 30 s before the cluster continues without it.
const CALL_MAX: Duration = Duration::from_secs(50);
/// How long `status` may lag.
const NEWS_MAX: Duration = Duration::from_secs(15);
/// The interval between two looks at the programs and the status.
const ROUND: Duration = Duration::from_secs(3);
const PROGRAMS: usize = 2;
/// A slow disk takes this long for each call, like a busy hard disk.
const SLOW: DiskFault = DiskFault::Slow(Duration::from_millis(30));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    Dead,
    /// The node is dead, and an administrator has removed it.
    Removed,
    Isolated,
    PairCut,
    OneWayCut,
    SlowLinks,
    HungDisk,
    SlowDisk,
    /// The storage below the disk has no space for new blocks.
    FullDisk,
    Drained,
    /// A node drains to slow disks, while an administrator begins one epoch after the other.
    Restless,
}

const FAULTS: [(Fault, &str); 12] = [
    (Fault::None, "lasting: no fault"),
    (Fault::Dead, "lasting: dead node"),
    (Fault::Removed, "lasting: removed node"),
    (Fault::Isolated, "lasting: isolated node"),
    (Fault::PairCut, "lasting: cut pair"),
    (Fault::OneWayCut, "lasting: cut direction"),
    (Fault::SlowLinks, "lasting: slow links"),
    (Fault::HungDisk, "lasting: hung disk"),
    (Fault::SlowDisk, "lasting: slow disk"),
    (Fault::FullDisk, "lasting: full disk"),
    (Fault::Drained, "lasting: drained node"),
    (Fault::Restless, "lasting: restless drain"),
];

/// The record of one program.
#[derive(Default)]
struct Diary {
    /// The call in progress, and when it began.
    call: Option<(&'static str, Instant)>,
    /// The first error that no loss of a node's lease explains.
    failure: Option<String>,
    files: u64,
}

/// Chooses the pool of a run. One in three has a file system of a single region, which the nodes
/// must take from each other.
pub(super) fn shape(options: &mut WorldOptions) {
    let disk_blocks = WorldOptions::new(0, 1).disk_blocks * POOL_FACTOR;
    let regions = options.seed.is_multiple_of(3).then_some(1);
    *options = WorldOptions {
        pooled: true,
        has_defaults: true,
        disk_blocks,
        regions,
        ..options.clone()
    };
}

struct Program {
    fs: Arc<FileSystem>,
    calls: Arc<sld::calls::Calls>,
    name: String,
    rng: Rng,
    diary: Arc<Mutex<Diary>>,
    /// The number of bytes that its files may take.
    budget: u64,
}

impl Program {
    async fn call<T>(
        &self,
        what: &'static str,
        call: impl Future<Output = fs::Result<T>>,
    ) -> fs::Result<T> {
        self.diary.lock().call = Some((what, Instant::now()));
        // A mount lists each request in the same way.
        let result = self.calls.watch(what, None, Box::pin(call)).await;
        let mut diary = self.diary.lock();
        diary.call = None;
        if let Err(error @ (FsError::NoSpace | FsError::Disk(sld::DiskError::NoSpace))) = &result {
            diary
                .failure
                .get_or_insert(format!("{what} fails: {error}"));
        }
        result
    }

    async fn save(&mut self, name: &str, size: u64) -> fs::Result<()> {
        let fs = &self.fs;
        let caller = Caller::default();
        let syncs = self.rng.percent(50);
        let file = self
            .call(
                "create",
                fs.make(&caller, fs.root(), name.as_bytes(), NewNode::File, 0o644),
            )
            .await?
            .ino;

        self.call(
            "write",
            fs.write(file, At::End, Payload::new(0, &[1; 20_000]), false),
        )
        .await?;
        self.call(
            "fallocate",
            fs.allocate(file, Allocate::Reserve, 0, size, false),
        )
        .await?;
        if syncs {
            self.call("sync", fs.sync()).await?;
        }

        self.diary.lock().files += 1;
        Ok(())
    }

    async fn run(mut self) {
        let mut files = VecDeque::<(String, u64)>::new();
        for number in 0..u64::MAX {
            let name = format!("{}-{number}", self.name);
            let size = 1 + self.rng.below(self.budget / 4);
            while files.iter().map(|(_, size)| size).sum::<u64>() + size > self.budget
                && let Some((old, _)) = files.pop_front()
            {
                let _ = self
                    .call(
                        "unlink",
                        self.fs
                            .unlink(&Caller::default(), self.fs.root(), old.as_bytes()),
                    )
                    .await;
                // A mount does this in the background.
                let _ = self
                    .call("free", async { Ok(self.fs.free_removed().await) })
                    .await;
            }

            let _ = self.save(&name, size).await;
            files.push_back((name, size));
            sleep(Duration::from_millis(self.rng.below(6000))).await;
        }
    }
}

/// Runs the programs under one fault, and ends it.
///
/// # Errors
/// If a rule is broken.
pub async fn run(world: &mut World, has_faults: bool) -> Result<(), String> {
    let config = world.config().ok_or("no node is up")?;
    // Two nodes must be able to hold all files.
    let space =
        (config.size_of(world.fs) + config.space_for(world.fs)) * cluster::BLOCK_SIZE as u64;
    let budget = space * 45 / 100 / (world.len() * PROGRAMS) as u64;
    let mut tasks = Vec::new();
    let mut diaries = Vec::new();
    for node in 0..world.len() {
        let fs = world.fs(node).ok_or("no file system")?;
        let mut programs = JoinSet::new();
        let calls = world.node(node).ok_or("no node")?.sld().calls().clone();
        for number in 0..PROGRAMS {
            let name = format!("n{node}-{number}");
            let diary = Arc::<Mutex<Diary>>::default();
            diaries.push((node, diary.clone()));
            programs.spawn(
                Program {
                    fs: fs.clone(),
                    calls: calls.clone(),
                    name,
                    rng: world.rng.fork(),
                    diary,
                    budget,
                }
                .run(),
            );
        }

        tasks.push(programs);
    }

    sleep(Duration::from_millis(world.rng.below(10_000))).await;
    let &(fault, name) = world
        .rng
        .pick(&FAULTS)
        .filter(|_| has_faults && world.nodes.len() >= 3)
        .unwrap_or(&FAULTS[0]);
    let victim = world.rng.below(world.len() as u64) as usize;
    world.cover(name);
    if matches!(fault, Fault::Dead | Fault::Removed) {
        tasks[victim].abort_all();
    }

    begin(world, fault, victim).await?;
    let judged = watch(world, fault, &diaries).await;
    judged.map_err(|what| format!("{fault:?} at n{}: {what}\n{}", victim + 1, world.dump()))?;
    *world.coverage.entry("files saved").or_default() += diaries
        .iter()
        .map(|(_, diary)| diary.lock().files)
        .sum::<u64>();
    drop(tasks);

    // A node that a cut keeps out tries again from time to time.
    if !matches!(fault, Fault::PairCut | Fault::OneWayCut) {
        world.check_rest().await?;
    }
    if matches!(fault, Fault::Removed | Fault::Drained | Fault::Restless) {
        world
            .until("all copies are back", |w| {
                w.in_sync() || w.config().is_some_and(|config| is_too_full(&config))
            })
            .await?;
    }
    end(world, fault, victim).await
}

/// Whether each mirror that lacks a copy is larger than the free space of each disk that could take
/// it.
fn is_too_full(config: &Config) -> bool {
    let has_copy = |mirror: &MirrorInfo, disk| mirror.members.iter().any(|copy| copy.disk == disk);
    let used = |disk| {
        config
            .mirrors
            .values()
            .filter(|mirror| has_copy(mirror, disk))
            .map(|m| u64::from(m.blocks))
            .sum::<u64>()
    };
    let has_place = |mirror: &MirrorInfo| {
        let mut disks = config.disks.iter().filter(|(id, disk)| {
            !has_copy(mirror, **id) && !config.drains.nodes.contains(&disk.node)
        });
        disks.any(|(id, disk)| used(*id) + u64::from(mirror.blocks) <= disk.blocks)
    };
    config.lacking().next().is_some() && !config.lacking().any(|id| has_place(&config.mirrors[&id]))
}

async fn begin(world: &mut World, fault: Fault, victim: usize) -> Result<(), String> {
    let id = world.id(victim);
    let other = (victim + 1) % world.len();
    world.has_moved = true;
    match fault {
        Fault::None => {}
        Fault::Dead => world.power_off(victim),
        Fault::Removed => {
            world.kill(victim);
            world
                .until("it is declared dead", |w| {
                    w.config().is_some_and(|config| !config.nodes[&id].up)
                })
                .await?;
            world
                .order(Command::NodeRemove {
                    node: id,
                    accept_loss: false,
                })
                .await?;
        }
        Fault::Isolated => world.isolate(victim),
        Fault::PairCut => world.net.cut(id, world.id(other)),
        Fault::OneWayCut => world.cut_one_way(victim, other),
        Fault::SlowLinks if world.planted == Some(Planted::ShortLinks) => {
            world.net.set_options(|options| {
                options.bytes_per_s = 200_000;
                options.queue_bytes = 16_000;
            });
        }
        Fault::SlowLinks => world
            .net
            .set_options(|options| options.bytes_per_s = 200_000),
        Fault::HungDisk => world.disk(victim).ok_or("no disk")?.disk.freeze(),
        Fault::SlowDisk => world.disk(victim).ok_or("no disk")?.disk.inject(SLOW),
        Fault::FullDisk => world
            .disk(victim)
            .ok_or("no disk")?
            .disk
            .inject(DiskFault::NoSpace),
        Fault::Drained | Fault::Restless => drop(
            world
                .order(Command::Pool(PoolCommand::Drain(Drainee::Node(id), true)))
                .await?,
        ),
    }

    if fault == Fault::Restless {
        for device in (0..world.len()).filter_map(|node| world.disk(node)) {
            device.disk.inject(SLOW);
        }
    }
    Ok(())
}

async fn watch(
    world: &World,
    fault: Fault,
    diaries: &[(usize, Arc<Mutex<Diary>>)],
) -> Result<(), String> {
    let began = Instant::now();
    // For each node, the last moment at which it was outside the majority.
    let mut outside = vec![began; world.len()];
    while began.elapsed() < DURATION {
        let round_end = Instant::now() + ROUND;
        if fault == Fault::Restless {
            until_amid_resync(world, round_end).await;
            check_places(world).await?;
        }
        sleep_until(round_end).await;

        for (index, node) in (0..world.len()).filter_map(|index| Some((index, world.node(index)?)))
        {
            let calls = || {
                diaries
                    .iter()
                    .filter(|(own, _)| *own == index)
                    .map(|(_, diary)| diary.lock())
            };
            if let Some(failure) = calls().find_map(|diary| diary.failure.clone()) {
                return Err(format!("n{}: {failure}", index + 1));
            }

            let status = timeout(NEWS_MAX, node.status(Vec::new()))
                .await
                .map_err(|_| format!("n{} has no status", index + 1))?;
            if !status.current {
                outside[index] = Instant::now();
            }

            let oldest = calls()
                .filter_map(|diary| diary.call)
                .min_by_key(|(_, since)| *since);
            let waits = |limit| {
                oldest
                    .filter(|(_, since)| since.max(&outside[index]).elapsed() > limit)
                    .map(|(what, _)| what)
            };
            if let Some(what) = waits(CALL_MAX) {
                return Err(format!(
                    "n{}: {what} does not end; status says {:?}",
                    index + 1,
                    status.problems
                ));
            }

            let is_visible = matches!(
                fault,
                Fault::Dead | Fault::Isolated | Fault::PairCut | Fault::OneWayCut
            );
            let is_slow = matches!(fault, Fault::SlowLinks | Fault::SlowDisk | Fault::Restless);
            let must_tell =
                is_visible && began.elapsed() > NEWS_MAX || !is_slow && waits(NEWS_MAX).is_some();
            if must_tell && status.worst() == Severity::Ok {
                return Err(format!(
                    "n{} says that all is well; its oldest call is {oldest:?}",
                    index + 1
                ));
            }

            let is_harmless = is_slow || matches!(fault, Fault::None | Fault::Drained);
            if let Some(stall) = status
                .problems
                .iter()
                .find(|problem| problem.is(ProblemCode::Stalled) && is_harmless)
            {
                return Err(format!("n{} reports a stall: {}", index + 1, stall.what));
            }
        }
    }

    Ok(())
}

/// How far the resync of each copy has come.
type Resyncs = VecMap<(DiskId, MirrorId), u64>;

fn resyncs_of(world: &World) -> Resyncs {
    let disks = (0..world.len())
        .filter_map(|node| world.node(node))
        .flat_map(|node| node.mirror().status().disks);
    let copies = disks.flat_map(|disk| disk.copies.into_iter().map(move |copy| (disk.disk, copy)));
    copies
        .filter_map(|(disk, copy)| Some(((disk, copy.mirror), copy.resync?.scanned)))
        .collect()
}

/// Waits until a resync has a place to lose, but not beyond `end`. A whole drain can be over within
/// one round.
async fn until_amid_resync(world: &World, end: Instant) {
    while Instant::now() < end && resyncs_of(world).values().all(|scanned| *scanned == 0) {
        sleep(Duration::from_millis(20)).await;
    }
}

/// Begins an epoch that changes nothing, and checks that no resync loses its place.
async fn check_places(world: &World) -> Result<(), String> {
    let before = resyncs_of(world);
    world
        .propose(Command::Pool(PoolCommand::SetCopies(
            world.fs,
            world.copies() as u8,
        )))
        .await?;
    sleep(Duration::from_millis(20)).await;

    match resyncs_of(world)
        .into_iter()
        .find(|(copy, now)| before.get(copy).is_some_and(|before| now < before))
    {
        Some(((disk, mirror), _)) => Err(format!(
            "an epoch has restarted the resync of {mirror} on {disk}"
        )),
        None => Ok(()),
    }
}

async fn end(world: &mut World, fault: Fault, victim: usize) -> Result<(), String> {
    world.heal();
    for device in (0..world.len()).filter_map(|node| world.disk(node)) {
        device.disk.clear_faults();
    }
    world.net.set_options(|options| options.bytes_per_s = 0);
    match fault {
        Fault::Dead => world.start(victim).await?,
        Fault::Removed if !world.lose(victim).await? => world.start(victim).await?,
        Fault::HungDisk => world.disk(victim).ok_or("no disk")?.disk.thaw(),
        _ => {}
    }

    timeout(PATIENCE, world.end_leaving())
        .await
        .map_err(|_| "the drain does not end")??;
    world.settled().await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The image has the epoch that the cluster expects, but a former copy where a new one is.
    #[test]
    fn images_from_before_a_trim_are_noticed() {
        let checked = crate::in_virtual_time(async {
            let mut options = WorldOptions::new(1, 3);
            shape(&mut options);
            let mut world = World::new(&options).await?;
            let fs = world.fs(0).unwrap();
            let caller = Caller::default();
            let save = async |name: &[u8], mib: u64| {
                let file = fs
                    .make(&caller, fs.root(), name, NewNode::File, 0o644)
                    .await
                    .unwrap()
                    .ino;
                fs.allocate(file, Allocate::Reserve, 0, mib << 20, false)
                    .await
                    .unwrap();
                fs.sync().await.unwrap();
            };

            save(b"old", 500).await;
            // Its versions must be older than the last recovery, or a resync would compare them
            // anyway.
            world
                .propose(Command::Pool(PoolCommand::SetCopies(world.fs, 2)))
                .await?;
            world.check_rest().await?;

            let device = world.disk(1).unwrap();
            let image = device.fork();
            fs.unlink(&caller, fs.root(), b"old").await.unwrap();
            world
                .node(0)
                .unwrap()
                .space
                .fs_trim(crate::world::FS_NAME, false)
                .await
                .map_err(|e| e.message)?;
            world.check_rest().await?;
            save(b"new", 200).await;
            world.kill(1);
            world
                .until("it is declared dead", |w| {
                    w.config().is_some_and(|config| config.up().len() == 2)
                })
                .await?;
            world.bay(1).take(|_| true);
            world.bay(1).put(image);
            world.has_moved = true;
            world.start(1).await?;
            world.settled().await?;

            let node = world.node(1).unwrap();
            assert!(
                node.events()
                    .since(0)
                    .iter()
                    .any(|event| event.text.contains("holds old data"))
            );
            drop(node);
            world.finish().await
        });
        assert_eq!(checked, Ok(()));
    }

    /// An NFS client does this with a stale file handle.
    #[test]
    fn a_freed_inode_keeps_no_token() {
        let checked = crate::in_virtual_time(async {
            let world = World::new(&WorldOptions::new(1, 1)).await?;
            let fs = world.fs(0).unwrap();
            let node = world.node(0).unwrap();
            let caller = Caller::default();
            let file = fs
                .make(&caller, fs.root(), b"file", NewNode::File, 0o644)
                .await
                .unwrap()
                .ino;

            fs.sync().await.unwrap();
            fs.unlink(&caller, fs.root(), b"file").await.unwrap();
            fs.free_removed().await;
            fs.sync().await.unwrap();
            assert_eq!(fs.attributes(file).await, Err(FsError::Stale));
            sleep(Duration::from_secs(1)).await;
            Ok(node.sld().holders(file.object()))
        });
        assert_eq!(checked, Ok(Vec::new()));
    }
}
