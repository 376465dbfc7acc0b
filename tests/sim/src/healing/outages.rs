//! Keeps nodes away until stand-ins carry their data, takes further nodes away, and fills the pool.
//! The other modes rarely get that far, because their absences are short and their pools empty.
//!
//! The rules:
//! - A program gets the space that `df` has shown, unless a node fails meanwhile. If a trim leaves
//!   places to an absent one meanwhile, it gets what `df` shows afterwards.
//! - Each call ends once the nodes are back, and each synced file survives.

use crate::stack::disk_of;
use crate::world::{PATIENCE, World, WorldOptions};
use cluster::BLOCK_SIZE;
use fs::ops::data::{Allocate, At, Payload};
use fs::{Caller, FileSystem, FsError, Ino, NewNode};
use sld::Disk;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const FILE_BYTES: usize = 20_000;
/// A program takes this much of the available space. The rest is for its metadata.
const FILL_PERCENT: u64 = 95;
const BULK: &[u8] = b"bulk";
/// It outlasts the longest wait of the healing, and the copying.
const PAUSE_MS_MAX: u64 = 12_000;

/// Lets the file system take the whole pool, and lets each run heal.
pub(crate) fn shape(options: &mut WorldOptions) {
    options.regions = None;
    options.has_defaults = true;
    options.healing_wait_s.get_or_insert(4);
}

/// The program on the last node, which never fails.
struct Writer {
    fs: Arc<FileSystem>,
    files: Vec<Ino>,
}

fn contents(number: usize) -> Vec<u8> {
    vec![number as u8; FILE_BYTES]
}

async fn create(fs: &FileSystem, name: &[u8]) -> fs::Result<Ino> {
    let caller = Caller::default();
    let file = fs.make(&caller, fs.root(), name, NewNode::File, 0o644);
    Ok(file.await?.ino)
}

impl Writer {
    async fn save(&mut self) -> fs::Result<()> {
        let number = self.files.len();
        let file = create(&self.fs, number.to_string().as_bytes()).await?;
        let bytes = contents(number);
        let payload = Payload::new(0, &bytes);
        self.fs.write(file, At::End, payload, false).await?;
        self.fs.sync().await?;
        self.files.push(file);
        Ok(())
    }

    /// Takes so many bytes, and gives them back.
    async fn fill(&self, bytes: u64) -> fs::Result<()> {
        let fs = &self.fs;
        let file = create(fs, BULK).await?;
        let taken = fs.allocate(file, Allocate::Reserve, 0, bytes, false).await;
        fs.unlink(&Caller::default(), fs.root(), BULK).await?;
        fs.free_removed().await;
        fs.sync().await?;
        taken.map(drop)
    }
}

async fn pause(world: &mut World) {
    sleep(Duration::from_millis(world.rng.below(PAUSE_MS_MAX))).await;
}

/// Takes a node away that the cluster can do without.
fn take_away(world: &mut World) {
    let mut spare = world.up();
    spare.retain(|node| *node + 1 < world.len() && world.is_spare(*node, None));
    if let Some(&node) = world.rng.pick(&spare) {
        world.power_off(node);
    }
}

async fn bring_all_back(world: &mut World) -> Result<(), String> {
    for node in world.down() {
        world.start(node).await?;
    }
    world.settled().await
}

async fn fill_pool(world: &mut World, writer: &Writer) -> Result<(), String> {
    // `df` keeps its answer for a second.
    sleep(Duration::from_secs(2)).await;
    let node = world.node(world.len() - 1).ok_or("the writer is down")?;
    let disk = disk_of(&node).ok_or("no file system")?;
    let kept_copies = || node.config().kept_copies.clone();
    let kept_before = kept_copies();
    let usage = disk.usage().await.map_err(|e| format!("df: {e}"))?;
    let bytes = usage.free * FILL_PERCENT / 100 * BLOCK_SIZE as u64;

    let has_fault = world.rng.percent(30);
    let fault = async {
        if has_fault {
            sleep(Duration::from_millis(world.rng.below(3000))).await;
            take_away(world);
            pause(world).await;
            bring_all_back(world).await?;
        }
        Ok::<(), String>(())
    };
    let (filled, faulted) = tokio::join!(biased; timeout(PATIENCE, writer.fill(bytes)), fault);
    faulted?;

    world.cover("pool filled");
    let may_have_shrunk = has_fault || kept_copies() != kept_before;
    match filled {
        Ok(Ok(())) => Ok(()),
        Ok(Err(FsError::NoSpace | FsError::Disk(sld::DiskError::NoSpace))) if may_have_shrunk => {
            world.cover("pool has shrunk in a fill");
            if has_fault {
                return Ok(());
            }
            Box::pin(fill_pool(world, writer)).await
        }
        Ok(Err(error)) => Err(format!("df has offered over {bytes} bytes: {error}")),
        Err(_) => Err("a program that fills the pool does not end".into()),
    }
}

async fn step(world: &mut World, writer: &mut Writer) -> Result<(), String> {
    let down = world.down();
    match world.rng.below(10) {
        0 | 1 if !down.is_empty() => {
            let node = *world.rng.pick(&down).ok_or("no node is down")?;
            world.start(node).await?;
        }
        2 if !down.is_empty() => fill_pool(world, writer).await?,
        _ => take_away(world),
    }
    pause(world).await;

    // A node may have gone just as a writer has taken the stand-in beside it.
    world.settled().await?;
    if !world.is_available() {
        bring_all_back(world).await?;
    }
    let saved = timeout(PATIENCE, writer.save()).await;
    let saved = saved.map_err(|_| "a save does not end")?;
    saved.map_err(|e| format!("a save fails: {e}"))
}

/// Runs `steps` outages, returns and fills.
///
/// # Errors
/// If a rule is broken.
pub(crate) async fn run(world: &mut World, steps: usize) -> Result<(), String> {
    let fs = world.fs(world.len() - 1).ok_or("no file system")?;
    let files = Vec::new();
    let mut writer = Writer { fs, files };
    for _ in 0..world.rng.below(3) {
        world.extend().await?;
    }

    for at in 0..steps {
        let done = step(world, &mut writer).await;
        done.map_err(|what| format!("step {at}: {what}\n{}", world.dump()))?;
    }
    bring_all_back(world).await?;

    let reader = world.fs(0).ok_or("no file system")?;
    for (number, file) in writer.files.iter().enumerate() {
        let found = reader.read(*file, 0, FILE_BYTES as u32).await;
        let found = found.map_err(|e| format!("file {number}: {e}"))?;
        if found.contiguous()[..] != contents(number)[..] {
            return Err(format!("the synced file {number} has changed"));
        }
    }
    Ok(())
}
