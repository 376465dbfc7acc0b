//! Spreads files over many regions, removes most of them, and trims or compacts. Meanwhile the
//! power fails, and nodes stay away or return to an image. The other modes have mirrors of at most
//! two regions.
//!
//! The rules, beside those of `watch`:
//! - Each synced file survives, and each call ends.
//! - A node that returns has saved its unwritten file, or reports the loss.
//! - A trim in a quiet cluster leaves hardly a region that is empty.

pub(crate) mod old_maps;
pub(crate) mod stopped;
pub(crate) mod watch;

use crate::snapshots::within;
use crate::stack::disk_of;
use crate::world::{FS_NAME, World, WorldOptions};
use cluster::config::Absentees;
use cluster::{BLOCK_SIZE, BlockNo};
use fs::ops::data::{Allocate, At, Payload};
use fs::{Caller, FileSystem, Ino, NewNode};
use mirror::testing::Fault;
use mirror::{Kind, REGION_BLOCKS};
use reports::compaction::CompactionOrder;
use sld::{Disk, Extent, PulsarDisk, Use};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// A disk of this size gets mirrors of four regions.
const DISK_BLOCKS: u64 = 68 * REGION_BLOCKS as u64;
/// A file of this size gets a region apart from the small files.
const LARGE_BYTES: u64 = 1 << 20;
const WRITTEN_BYTES: usize = 20_000;
/// The most files that one node spreads at a time.
const SPREAD_MAX: u64 = 8;
/// The size of a write across the border of a region.
const STREAM_BYTES: usize = 128 << 10;
/// The delay of each call of a disk that clears slowly.
const DISK_DELAY: Duration = Duration::from_millis(10);
/// After this time `fs trim` does without a node that is down.
const ABSENCE: Duration = Duration::from_secs(70);

/// Gives the run large mirrors, in a pool that it cannot fill.
pub(crate) fn shape(options: &mut WorldOptions) {
    options.pooled = true;
    options.regions = None;
    options.disk_blocks = DISK_BLOCKS;
}

/// A file whose contents follow from its number.
#[derive(Clone, Copy)]
struct File {
    number: u64,
    ino: Ino,
}

fn contents(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(WRITTEN_BYTES / 8)
}

/// Writes a large file, without a sync.
async fn write(fs: &FileSystem, dir: Ino, number: u64) -> fs::Result<File> {
    let name = format!("spread-{number}");
    let caller = Caller::default();
    let made = fs.make(&caller, dir, name.as_bytes(), NewNode::File, 0o644);
    let ino = made.await?.ino;

    fs.allocate(ino, Allocate::Reserve, 0, LARGE_BYTES, true)
        .await?;
    let bytes = contents(number);
    fs.write(ino, At::End, Payload::new(0, &bytes), false)
        .await?;
    Ok(File { number, ino })
}

async fn save(fs: Arc<FileSystem>, dir: Ino, number: u64) -> fs::Result<File> {
    let file = write(&fs, dir, number).await?;
    fs.sync().await.map(|()| file)
}

/// The synced files that a run has spread.
#[derive(Clone, Default)]
pub(crate) struct Files {
    synced: Vec<File>,
}

fn any_running(world: &mut World) -> Result<usize, String> {
    let up = world.up();
    Ok(*world.rng.pick(&up).ok_or("no node is up")?)
}

fn mount_of(world: &World, node: usize) -> Result<Arc<FileSystem>, String> {
    Ok(world.fs(node).ok_or("a node has no mount")?)
}

/// Allocates the rest of a region.
async fn hold_region(disk: &PulsarDisk) -> Result<Extent, String> {
    let rest = within("an allocation", disk.alloc(Use::Data, None, REGION_BLOCKS)).await?;
    rest.map_err(|e| format!("an allocation fails: {e}"))
}

impl Files {
    /// Gives each of some new files a region of its own. The node holds the rest of each region
    /// meanwhile, which costs far less than filling it.
    async fn spread(&mut self, world: &mut World, node: usize) -> Result<(), String> {
        let fs = mount_of(world, node)?;
        let running = world.node(node).ok_or("a node is down")?;
        let disk = disk_of(&running).ok_or("no file system")?;
        let dir = fs.root();
        let mut held = Vec::new();
        for _ in 0..=world.rng.below(SPREAD_MAX) {
            let saved = within("a save", save(fs.clone(), dir, world.rng.next_u64())).await?;
            self.synced
                .push(saved.map_err(|e| format!("a save fails: {e}"))?);
            held.push(hold_region(&disk).await?);
        }

        for blocks in held {
            disk.unalloc(blocks);
        }
        Ok(())
    }

    /// Spreads files from each running node.
    pub(crate) async fn spread_from_all(&mut self, world: &mut World) -> Result<(), String> {
        for node in world.up() {
            self.spread(world, node).await?;
        }
        Ok(())
    }

    /// Removes two thirds of the files.
    async fn prune(&mut self, world: &mut World, node: usize) -> Result<(), String> {
        let fs = mount_of(world, node)?;
        let going = Vec::from_iter(self.synced.extract_if(.., |_| world.rng.percent(66)));
        let dir = fs.root();
        let removal = async {
            for file in going {
                let name = format!("spread-{}", file.number);
                fs.unlink(&Caller::default(), dir, name.as_bytes()).await?;
            }
            fs.free_removed().await;
            fs.sync().await
        };
        let removed = within("a removal", removal).await?;
        removed.map_err(|e| format!("a removal fails: {e}"))
    }

    /// Gives each file the contents that it has, without a sync. So it may end with either version.
    async fn rewrite(&self, fs: &FileSystem) -> Result<(), String> {
        for File { number, ino } in &self.synced {
            let bytes = contents(*number);
            let write = fs.write(*ino, At::Offset(0), Payload::new(0, &bytes), false);
            let written = within("an overwrite", write).await?;
            written.map_err(|e| format!("an overwrite fails: {e}"))?;
        }
        Ok(())
    }

    async fn verify(&self, world: &World, node: usize) -> Result<(), String> {
        let fs = mount_of(world, node)?;
        for File { number, ino } in &self.synced {
            let found = within("a read", fs.read(*ino, 0, WRITTEN_BYTES as u32)).await?;
            let found = found.map_err(|e| format!("file {number}: {e}"))?;
            if found.contiguous()[..] != contents(*number)[..] {
                return Err(format!("the synced file {number} has changed"));
            }
        }
        Ok(())
    }
}

/// Runs `fs trim`. It may fail, because another change can interrupt it.
async fn trim(world: &World, node: usize) -> Result<bool, String> {
    let node = world.node(node).ok_or("a node is down")?;
    let trimmed = within("a trim", node.space.fs_trim(FS_NAME, false)).await?;
    Ok(trimmed.is_ok())
}

/// Runs `fs compact`, which ends with a trim. Returns whether it has copied anything.
async fn compact(node: Arc<node::Node>) -> bool {
    let (answers, _listener) = tokio::sync::mpsc::channel(1000);
    let report = node
        .space
        .fs_compact(FS_NAME, CompactionOrder::Start, &answers);
    report.await.is_ok_and(|report| report.copied_bytes > 0)
}

async fn start_all(world: &mut World) -> Result<(), String> {
    world.heal();
    for node in world.down() {
        world.start(node).await?;
    }
    world.returned().await?;
    world
        .until("all copies are in sync", World::in_sync)
        .await?;

    // A node that was declared dead reports its losses once.
    for node in world.up() {
        let _ = within("a sync", mount_of(world, node)?.sync()).await?;
    }
    Ok(())
}

/// Spreads, prunes and trims on random nodes.
async fn churn(world: &mut World, files: &mut Files, nodes: &[usize]) -> Result<bool, String> {
    let [writer, remover, trimmer] =
        [(); 3].map(|()| nodes[world.rng.below(nodes.len() as u64) as usize]);
    files.spread(world, writer).await?;
    files.prune(world, remover).await?;
    trim(world, trimmer).await
}

/// Changes the maps in a run of another mode, even beside a node that is down.
pub(crate) async fn disturb(world: &mut World, files: &mut Files) -> Result<(), String> {
    if !world.down().is_empty() {
        sleep(ABSENCE).await;
    }
    let nodes = world.up();
    churn(world, files, &nodes).await.map(drop)
}

/// Tries a trim without the nodes that are down. The others may have no majority, or no copies.
pub(crate) async fn try_beside_absent(world: &World) {
    sleep(ABSENCE).await;
    if let Some(node) = world.up().first() {
        let _ = tokio::time::timeout(ABSENCE, trim(world, *node)).await;
    }
}

async fn trim_quietly(world: &mut World, files: &mut Files) -> Result<(), String> {
    let nodes = world.up();
    let was_at_rest = world.config().is_some_and(|config| config.is_at_rest());
    let has_trimmed = churn(world, files, &nodes).await?;

    let node = world.node(0).ok_or("n1 is down")?;
    if world.rng.percent(50) && within("a compaction", compact(node.clone())).await? {
        world.cover("compaction");
    }
    let disk = disk_of(&node).ok_or("no file system")?;
    let nobody = Absentees::default();
    let vacancy = disk.vacancy(&nobody).await.map_err(|e| e.to_string())?;
    let config = node.config();
    let left = config.affordable(&config.trimmable_of(world.fs, &vacancy.regions, &nobody));

    // Each node may be freeing a file in the background, and the balancing may have moved a mirror.
    let tolerated = 2 * nodes.len() as u64 * u64::from(REGION_BLOCKS);
    if has_trimmed && was_at_rest && config.is_at_rest() && left.blocks() > tolerated {
        return Err(format!("a trim has left {left:?}"));
    }
    Ok(())
}

/// Cuts the power of one node or of all, while one trims or compacts, and all write.
async fn fail_in_trim(world: &mut World, files: &mut Files) -> Result<(), String> {
    let node = any_running(world)?;
    files.spread(world, node).await?;
    files.prune(world, node).await?;

    let trimmer = any_running(world)?;
    let trimmer = world.node(trimmer).ok_or("a node is down")?;
    let trim = if world.rng.percent(50) {
        tokio::spawn(compact(trimmer))
    } else {
        tokio::spawn(async move { trimmer.space.fs_trim(FS_NAME, false).await.is_ok() })
    };
    let mut saves = Vec::new();
    for node in world.up() {
        sleep(Duration::from_millis(world.rng.below(30))).await;
        let fs = mount_of(world, node)?;
        let root = fs.root();
        saves.push(tokio::spawn(save(fs, root, world.rng.next_u64())));
    }

    let longest_ms = [20, 200, 1000][world.rng.below(3) as usize];
    sleep(Duration::from_millis(world.rng.below(longest_ms))).await;
    for save in saves {
        if !save.is_finished() {
            save.abort();
        } else if let Ok(Ok(file)) = save.await {
            files.synced.push(file);
        }
    }

    world.cover("power lost in a trim");
    if world.rng.percent(50) {
        world.blackout();
    } else {
        let victim = any_running(world)?;
        world.power_off(victim);
    }
    trim.abort();
    start_all(world).await
}

/// Leaves many empty regions, and slows all disks down, so that their clearing will last.
async fn prepare_slow_clearing(world: &mut World, files: &mut Files) -> Result<(), String> {
    files.spread_from_all(world).await?;
    let node = any_running(world)?;
    files.prune(world, node).await?;

    for disk in (0..world.len()).flat_map(|node| world.bay(node).halves()) {
        disk.inject(Fault::Slow(DISK_DELAY));
    }
    Ok(())
}

fn end_slowness(world: &World) {
    for disk in (0..world.len()).flat_map(|node| world.bay(node).halves()) {
        disk.clear_faults();
    }
}

/// The file system needs its regions again before they are cleared.
async fn grow_while_clearing(world: &mut World, files: &mut Files) -> Result<(), String> {
    prepare_slow_clearing(world, files).await?;
    let trimmer = any_running(world)?;
    trim(world, trimmer).await?;
    world.settled().await?;
    world.cover("growth beside waste");
    world.extend().await?;
    end_slowness(world);
    world.settled().await
}

/// A node's writes reach only some copies while the disks clear. Then it dies, and only the
/// uncertain groups can make the copies agree.
async fn die_while_clearing(world: &mut World, files: &mut Files) -> Result<(), String> {
    prepare_slow_clearing(world, files).await?;
    let writer = any_running(world)?;
    if !world.is_spare(writer, None) {
        end_slowness(world);
        return Ok(());
    }

    // The first pass gets the tokens and the blocks, so that the second takes no time.
    let fs = mount_of(world, writer)?;
    files.rewrite(&fs).await?;
    trim(world, writer).await?;
    world.settled().await?;
    files.rewrite(&fs).await?;

    world.cover("death beside a clearing");
    world.cut_one_way(writer, (writer + 1) % world.len());
    let sync = tokio::spawn(async move { fs.sync().await });
    sleep(Duration::from_millis(world.rng.below(1000))).await;
    sync.abort();
    world.power_off(writer);
    end_slowness(world);
    start_all(world).await?;
    world.check_copies().await
}

/// Writes a file whose blocks continue from the end of one region into the next.
async fn write_across_border(world: &mut World, files: &mut Files) -> Result<(), String> {
    let node = any_running(world)?;
    let fs = mount_of(world, node)?;
    let reader = mount_of(world, (node + 1) % world.len())?;
    let number = world.rng.next_u64();
    let bytes = number.to_le_bytes().repeat(STREAM_BYTES / 8);
    let work = async {
        let file = write(&fs, fs.root(), number).await?;
        files.synced.push(file);
        // Reserved blocks cost far less than written ones.
        let region_bytes = u64::from(REGION_BLOCKS) * BLOCK_SIZE as u64;
        fs.allocate(file.ino, Allocate::Reserve, 0, 4 * region_bytes, false)
            .await?;
        fs.sync().await?;

        let mut is_intact = true;
        for border in borders_within(&fs, file.ino).await? {
            world.cover("write across a border");
            let offset = border - STREAM_BYTES as u64 / 2;
            fs.write(file.ino, At::Offset(offset), Payload::new(0, &bytes), false)
                .await?;
            fs.sync().await?;
            let found = reader.read(file.ino, offset, STREAM_BYTES as u32).await?;
            is_intact &= found.contiguous()[..] == bytes[..];
        }
        fs::Result::Ok(is_intact)
    };
    match within("a stream", work).await? {
        Ok(true) => Ok(()),
        Ok(false) => Err("a write across a border has changed".into()),
        Err(error) => Err(format!("a write across a border: {error}")),
    }
}

/// The offsets at which a file begins a region, in bytes. They lie behind its first contents.
async fn borders_within(fs: &FileSystem, file: Ino) -> fs::Result<Vec<u64>> {
    let mut offsets = Vec::new();
    for (mirror, blocks) in fs.disk().mirrors() {
        for first in (0..blocks).step_by(REGION_BLOCKS as usize) {
            let tag = fs.disk().tags(BlockNo::new(mirror, first), 1).await?[0];
            let offset = tag.offset * BLOCK_SIZE as u64;
            if (tag.kind, tag.owner) == (Kind::Data, file.0) && offset >= LARGE_BYTES {
                offsets.push(offset);
            }
        }
    }
    Ok(offsets)
}

/// Trims and grows beside a node that is down, or that is cut off with an unwritten file.
async fn trim_beside_absent(world: &mut World, files: &mut Files) -> Result<(), String> {
    let absent = any_running(world)?;
    files.spread(world, absent).await?;
    if !world.is_spare(absent, None) {
        return Ok(());
    }

    let mut unwritten = None;
    if world.rng.percent(70) {
        unwritten = Some(write_into_empty_region(world, absent).await?);
        world.isolate(absent);
    } else {
        world.power_off(absent);
    }
    let returns = world.taps.lock().returns.len();
    sleep(ABSENCE).await;

    // The others leave the directory alone at first, so that only the trim costs that file.
    let others = Vec::from_iter((0..world.len()).filter(|node| *node != absent));
    trim(world, others[0]).await?;
    for _ in 0..world.rng.below(2) {
        churn(world, files, &others).await?;
    }
    world.cover("trim beside an absent node");
    start_all(world).await?;

    // A node that reports no loss must have saved its file.
    let taps = world.taps.lock();
    let mut reports = taps.returns[returns..].iter();
    if reports.all(|(_, report)| report.dropped == 0) {
        files.synced.extend(unwritten);
    }
    Ok(())
}

/// Writes a file without a sync, in a region that looks empty to the other nodes.
async fn write_into_empty_region(world: &mut World, node: usize) -> Result<File, String> {
    let fs = mount_of(world, node)?;
    let running = world.node(node).ok_or("a node is down")?;
    let disk = disk_of(&running).ok_or("no file system")?;
    let mut held = Vec::new();
    for _ in 0..SPREAD_MAX {
        held.push(hold_region(&disk).await?);
    }

    let written = within("a write", write(&fs, fs.root(), world.rng.next_u64())).await?;
    for blocks in held {
        disk.unalloc(blocks);
    }
    written.map_err(|e| format!("a write fails: {e}"))
}

/// Returns one machine to an image from before a trim and a refill.
async fn restore_after_refill(world: &mut World, files: &mut Files) -> Result<(), String> {
    let nodes = world.up();
    let restored = any_running(world)?;
    files.spread(world, restored).await?;
    let image = world.image(restored)?;

    churn(world, files, &nodes).await?;
    sleep(Duration::from_millis(world.rng.below(5000))).await;
    files.spread(world, restored).await?;
    if !world.config().is_some_and(|config| config.is_at_rest()) {
        return Ok(());
    }

    world.cover("image from before a trim");
    world.has_rolled_back = true;
    world.restore(restored, image);
    start_all(world).await
}

/// The kinds of rounds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Round {
    Quiet,
    PowerFailure,
    Absence,
    Growth,
    Death,
    Border,
    Image,
}

/// The rounds, each as often as it should come. The seeds take turns in beginning with them.
const ROUNDS: [Round; 11] = [
    Round::Quiet,
    Round::Quiet,
    Round::PowerFailure,
    Round::PowerFailure,
    Round::Absence,
    Round::Absence,
    Round::Growth,
    Round::Death,
    Round::Border,
    Round::Image,
    Round::Image,
];

impl Round {
    fn of(number: u64) -> Round {
        ROUNDS[number as usize % ROUNDS.len()]
    }

    /// A different seed for each number, which begins with this round and scatters all copies.
    pub(crate) fn seed(self, number: u64) -> u64 {
        let seeds = (0..).step_by(8);
        let mut suitable = seeds.filter(|seed| Round::of(*seed) == self);
        suitable.nth(number as usize).expect("each round has seeds")
    }
}

/// Runs this many rounds of trims.
///
/// # Errors
/// If a rule is broken.
pub(crate) async fn run(
    world: &mut World,
    seed: u64,
    steps: usize,
    faults: bool,
) -> Result<(), String> {
    world.has_moved = true;
    world.taps.lock().trims.reads_disks = true;
    let mut files = Files::default();
    for step in 0..steps {
        let choice = match step {
            _ if !faults => Round::Quiet,
            0 => Round::of(seed),
            _ => Round::of(world.rng.next_u64()),
        };
        let round = async {
            match choice {
                Round::Quiet => trim_quietly(world, &mut files).await?,
                Round::PowerFailure => fail_in_trim(world, &mut files).await?,
                Round::Absence => trim_beside_absent(world, &mut files).await?,
                Round::Growth => grow_while_clearing(world, &mut files).await?,
                Round::Death => die_while_clearing(world, &mut files).await?,
                Round::Border => write_across_border(world, &mut files).await?,
                Round::Image => restore_after_refill(world, &mut files).await?,
            }
            sleep(Duration::from_millis(world.rng.below(3000))).await;
            let reader = any_running(world)?;
            files.verify(world, reader).await
        };
        if let Err(what) = round.await {
            return Err(format!("round {step}: {what}\n{}", world.dump()));
        }
    }
    Ok(())
}
