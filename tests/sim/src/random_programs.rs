//! The mode `random-programs`: a differential test of the order of names.
//!
//! The seed chooses one small program. It runs again and again on the same files, and the power
//! fails at a later message, write or flush each time. Another node must then find each record that
//! the model calls safe.
//!
//! Excludes: what the programs do, and which records are safe (`model`).

mod model;

use super::Planted;
use super::snapshots::must;
use super::sweep::{closed, restart};
use super::world::World;
use cluster::BLOCK_SIZE;
use cluster::testing::Rng;
use fs::ops::data::{Allocate, At, Payload};
use fs::{Caller, FileSystem, FsError, Ino, NewNode, ProgramId, RenameFlags};
use model::{Call, DIRECTORIES, Path, Program, Record};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

/// One record fits into an inode. Every second one begins in the middle of a block.
const RECORD_BYTES: usize = BLOCK_SIZE / 2;

/// The directories of the program.
struct Tree(Vec<Ino>);

impl Tree {
    async fn make(fs: &FileSystem) -> fs::Result<Tree> {
        let caller = Caller::default();
        let mut dirs = Vec::new();
        for number in 0..DIRECTORIES {
            let name = format!("dir-{number}");
            let dir = fs.make(
                &caller,
                fs.root(),
                name.as_bytes(),
                NewNode::Directory,
                0o755,
            );
            dirs.push(dir.await?.ino);
        }
        Ok(Tree(dirs))
    }

    async fn find(&self, fs: &FileSystem, path: Path) -> fs::Result<Option<Ino>> {
        match fs.lookup(self.0[path.dir], path.name.as_bytes()).await {
            Ok(found) => Ok(Some(found.ino)),
            Err(FsError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn call(&self, fs: &FileSystem, call: Call) -> fs::Result<()> {
        let caller = Caller::default();
        let dir = |path: Path| self.0[path.dir];
        let name = |path: Path| path.name.as_bytes();
        let file = async |path| self.find(fs, path).await?.ok_or(FsError::NotFound);
        let bytes = |records: usize| (records * RECORD_BYTES) as u64;
        match call {
            Call::Create(path) => {
                let made = fs.make(&caller, dir(path), name(path), NewNode::File, 0o644);
                made.await.map(drop)
            }
            Call::Append(path, record) => {
                let data = Payload::new(0, &[record; RECORD_BYTES]);
                let written = fs.write(file(path).await?, At::End, data, false);
                written.await.map(drop)
            }
            Call::Fsync(path) => fs.fsync(file(path).await?, false).await,
            Call::FsyncDirectory(number) => fs.fsync_directory(self.0[number]).await,
            Call::Link(from, to) => {
                let linked = fs.link(file(from).await?, dir(to), name(to));
                linked.await.map(drop)
            }
            Call::Rename(from, to) => {
                let flags = RenameFlags::Replace;
                fs.rename(&caller, dir(from), name(from), dir(to), name(to), flags)
                    .await
            }
            Call::Remove(path) => fs.unlink(&caller, dir(path), name(path)).await,
            Call::Truncate(path, len) => {
                let truncated = fs.truncate(file(path).await?, bytes(len));
                truncated.await.map(drop)
            }
            Call::Punch { path, at, len } => {
                let file = file(path).await?;
                fs.allocate(file, Allocate::Punch, bytes(at), bytes(len), true)
                    .await
            }
        }
    }

    /// Replaces the files of the last run by those that the program expects.
    async fn reset(&self, fs: &FileSystem, program: &Program) -> fs::Result<()> {
        for path in Path::all() {
            if self.find(fs, path).await?.is_some() {
                self.call(fs, Call::Remove(path)).await?;
            }
        }
        for call in &program.setup {
            // One `sync` costs the simulator less than an `fsync` of each file.
            if !matches!(call, Call::Fsync(_)) {
                self.call(fs, *call).await?;
            }
        }
        fs.sync().await
    }

    /// The whole records under all visible names.
    async fn records(&self, fs: &FileSystem) -> fs::Result<BTreeSet<Record>> {
        let mut records = BTreeSet::new();
        for path in Path::all().filter(Path::is_visible) {
            let Some(file) = self.find(fs, path).await? else {
                continue;
            };
            let data = fs.read_unnoticed(file, 0, 1 << 20).await?.contiguous();
            for bytes in data.as_chunks::<RECORD_BYTES>().0 {
                if *bytes == [bytes[0]; RECORD_BYTES] {
                    records.insert(bytes[0]);
                }
            }
        }
        Ok(records)
    }
}

fn node(world: &World, node: usize) -> Result<Arc<FileSystem>, String> {
    Ok(world.fs(node % world.len()).ok_or("a node is down")?)
}

/// Runs the program, cuts the power after so many events, and checks what is left. Returns the
/// number of events before the cut, or before the end of the program.
async fn run_once(
    world: &mut World,
    tree: &Tree,
    program: &Program,
    cut_after: Option<u64>,
) -> Result<u64, String> {
    let anonymous = node(world, 0)?;
    must("the preparation", tree.reset(&anonymous, program)).await?;
    let fs = anonymous.for_call(None);
    fs.call().expect("a call").set_program(ProgramId(1));

    let is_hasty = world.planted == Some(Planted::HastyTruncations);
    let returned = Cell::new(0);
    let calls = async {
        for call in &program.calls {
            let discards = matches!(call, Call::Truncate(..) | Call::Punch { .. });
            // A call without a program keeps no order.
            let caller = if is_hasty && discards {
                &*anonymous
            } else {
                &fs
            };
            tree.call(caller, *call).await?;
            returned.set(returned.get() + 1);
        }
        fs.sync().await
    };

    let begun = world.power_switch.passed();
    if let Some(events) = cut_after {
        world.power_switch.close_after(events);
    }
    tokio::select! {
        biased;
        () = closed(&world.power_switch) => {}
        ran = must("the program", calls) => ran?,
    }
    let events = world.power_switch.passed() - begun;
    if cut_after.is_some() {
        world.blackout();
        world.power_switch.open();
        restart(world).await?;
        world.settled().await?;
    }

    let reader = node(world, 1)?;
    let found = must("a read", tree.records(&reader)).await?;
    let lost = &program.required(returned.get()) - &found;
    if lost.is_empty() {
        return Ok(events);
    }
    Err(format!(
        "after {events} events and {} calls, the records {lost:?} are lost\nsetup: {:?}\nprogram: {:?}",
        returned.get(),
        program.setup,
        program.calls
    ))
}

/// With `faults`, the power fails at `steps` evenly spread events of the program, or at each event
/// if it has fewer.
pub(super) async fn run(world: &mut World, steps: usize, faults: bool) -> Result<(), String> {
    let mut rng = Rng::new(world.rng.next_u64());
    let program = Program::random(&mut rng);
    let fs = node(world, 0)?;
    let tree = must("the preparation", Tree::make(&fs)).await?;
    drop(fs);

    let events = run_once(world, &tree, &program, None).await?;
    let cuts = if faults { events.min(steps as u64) } else { 0 };
    for cut in 0..cuts {
        let event = rng.range(cut * events / cuts..(cut + 1) * events / cuts);
        run_once(world, &tree, &program, Some(event)).await?;
    }
    Ok(())
}
