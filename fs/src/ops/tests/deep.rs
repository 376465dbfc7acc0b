//! Crash states of operations on a tree of five levels. An operation there relies on directories
//! that it does not change.
//!
//! - Each inode that has a path before and after the operations has one in each crash state.
//! - fsck finds no damage.
//!
//! The tests mount the smallest state that contains each version. A missing edge shows in one of
//! these.
//!
//! Excludes: which names a crash may keep (`crash`).

use super::{ROOT, fresh};
use crate::ops::*;
use crate::planted::{self, Bug};
use crate::store::inode::FileKind;
use crate::testing::crash::Graph;
use crate::testing::workload::seeds;
use cluster::prng::Prng;
use sld::testing::{Image, MemoryDisk};
use std::collections::BTreeSet;

const SIZES: [u32; 2] = [64, 64];
/// The directories of the tree, each below the one before.
const LEVELS: [&str; 5] = ["live", "site", "releases", "v2", "previous"];
/// The length of the names that only take space. Twelve of them push a directory out of its inode.
const PADDING_LEN: usize = 200;

/// A directory, and a name in it.
type Place = (Ino, Bytes);

/// A name that a path leads to.
#[derive(Clone, Debug)]
struct Found {
    place: Place,
    ino: Ino,
    generation: u64,
    is_directory: bool,
}

#[derive(Clone, Debug)]
enum Op {
    Rename(Place, Place, RenameFlags),
    Link(Ino, Place),
    Mkdir(Place),
    Rmdir(Place),
    Unlink(Place),
}

impl Op {
    async fn perform(&self, fs: &FileSystem) -> Result<()> {
        match self {
            Op::Rename((from, old), (to, new), flags) => {
                fs.rename(&ROOT, *from, old, *to, new, *flags).await
            }
            Op::Link(ino, (dir, name)) => fs.link(*ino, *dir, name).await.map(drop),
            Op::Mkdir((dir, name)) => {
                let made = fs.make(&ROOT, *dir, name, NewNode::Directory, 0o755);
                made.await.map(drop)
            }
            Op::Rmdir((dir, name)) => fs.rmdir(&ROOT, *dir, name).await,
            Op::Unlink((dir, name)) => fs.unlink(&ROOT, *dir, name).await,
        }
    }
}

fn place(dir: Ino, name: &str) -> Place {
    (dir, Bytes::copy_from_slice(name.as_bytes()))
}

fn paddings() -> impl Iterator<Item = String> {
    (0..12).map(|number| format!("{number:0>PADDING_LEN$}"))
}

async fn make(fs: &FileSystem, dir: Ino, name: &str, node: NewNode<'_>) -> Ino {
    let made = fs.make(&ROOT, dir, name.as_bytes(), node, 0o755).await;
    made.unwrap().ino
}

/// Gives a directory a leaf of its own, with further names of a file.
async fn pad(fs: &FileSystem, dir: Ino, file: Ino) {
    for name in paddings() {
        fs.link(file, dir, name.as_bytes()).await.unwrap();
    }
    assert!(fs.inode(dir).await.unwrap().root().unwrap().level() > 0);
}

/// Makes the five levels, and the directory `staging` beside them. Returns the five.
async fn make_levels(fs: &FileSystem) -> Vec<Ino> {
    make(fs, fs.root(), "staging", NewNode::Directory).await;
    let mut levels = Vec::new();
    for name in LEVELS {
        let above = levels.last().copied().unwrap_or(fs.root());
        levels.push(make(fs, above, name, NewNode::Directory).await);
    }
    levels
}

fn mount(like: &FileSystem, image: Image) -> FileSystem {
    like.on(MemoryDisk::from_image(&SIZES, image))
}

/// All names that have a path, without the paddings.
async fn walk(fs: &FileSystem) -> Vec<Found> {
    let mut all = Vec::new();
    let mut pending = vec![fs.root()];
    while let Some(dir) = pending.pop() {
        let mut note = |entry: DirEntry| {
            let is_directory = entry.kind == FileKind::Directory;
            if is_directory {
                pending.push(entry.ino);
            }
            if entry.name.len() < PADDING_LEN {
                all.push(Found {
                    place: (dir, entry.name),
                    ino: entry.ino,
                    generation: entry.generation,
                    is_directory,
                });
            }
            true
        };
        fs.read_directory_unnoticed(dir, 2, &mut note, Detail::Names)
            .await
            .unwrap();
    }
    all
}

async fn inodes_with_path(fs: &FileSystem) -> BTreeSet<(Ino, u64)> {
    let all = walk(fs).await;
    BTreeSet::from_iter(all.iter().map(|found| (found.ino, found.generation)))
}

/// Each operation that the present tree may allow. `name` must be new to all directories.
async fn all_ops(fs: &FileSystem, name: &str) -> Vec<Op> {
    let tree = walk(fs).await;
    let mut free = vec![place(fs.root(), name)];
    for dir in tree.iter().filter(|found| found.is_directory) {
        free.push(place(dir.ino, name));
    }

    let mut ops = Vec::from_iter(free.iter().cloned().map(Op::Mkdir));
    for found in &tree {
        let rename = |to: &Place, flags| Op::Rename(found.place.clone(), to.clone(), flags);
        for to in &free {
            ops.push(rename(to, RenameFlags::NoReplace));
            if !found.is_directory {
                ops.push(Op::Link(found.ino, to.clone()));
            }
        }
        for other in tree.iter().filter(|other| other.ino != found.ino) {
            ops.push(rename(&other.place, RenameFlags::Exchange));
            ops.push(rename(&other.place, RenameFlags::Replace));
        }
        if found.is_directory {
            ops.push(Op::Rmdir(found.place.clone()));
        } else {
            ops.push(Op::Unlink(found.place.clone()));
        }
    }
    ops
}

/// Operations that have run on an image, and what they have written.
struct Trial {
    fs: FileSystem,
    base: Image,
    had_path: BTreeSet<(Ino, u64)>,
    done: Vec<Op>,
}

impl Trial {
    async fn new(like: &FileSystem, base: Image) -> Trial {
        let fs = mount(like, base.clone());
        fs.memory().record();
        Trial {
            had_path: inodes_with_path(&fs).await,
            fs,
            base,
            done: Vec::new(),
        }
    }

    /// Returns false if the tree does not allow the operation.
    async fn perform(&mut self, op: &Op) -> bool {
        use FsError::{Invalid, IsDirectory, NotDirectory, NotEmpty};

        match op.perform(&self.fs).await {
            Ok(()) => self.done.push(op.clone()),
            Err(Invalid(_) | IsDirectory | NotDirectory | NotEmpty) => return false,
            Err(error) => panic!("{op:?} after {:?}: {error}", self.done),
        }
        true
    }

    /// Checks the paths in the states that reach the operation `first` or a later one. Returns
    /// these states.
    async fn check_paths(&self, first: usize) -> Vec<Image> {
        let graph = Graph::new(&self.fs.memory().recorded());
        let kept = &self.had_path & &inodes_with_path(&self.fs).await;
        let mut images = Vec::new();
        for (number, version) in graph.versions.iter().enumerate() {
            if version.operation < first {
                continue;
            }

            let image = graph.image(&self.base, &graph.closure([number]));
            let found = inodes_with_path(&mount(&self.fs, image.clone())).await;
            let lost = &kept - &found;
            assert!(
                lost.is_empty(),
                "{lost:?} have no path after version {number} of {:?}",
                self.done
            );
            images.push(image);
        }
        images
    }
}

/// The moves and exchanges that give a directory another parent.
async fn moves(fs: &FileSystem, name: &str) -> Vec<Op> {
    let mut ops = all_ops(fs, name).await;
    ops.retain(|op| match op {
        Op::Rename(from, to, RenameFlags::NoReplace) => from.0 != to.0,
        Op::Rename(from, to, RenameFlags::Exchange) => from.0 < to.0,
        _ => false,
    });
    ops
}

async fn crash_pairs_of_moves() {
    let fs = fresh(&SIZES).await;
    make_levels(&fs).await;
    let base = fs.memory().image();

    let mut pairs = 0;
    for first in moves(&fs, "first").await {
        let between = mount(&fs, base.clone());
        if first.perform(&between).await.is_err() {
            continue;
        }
        for second in moves(&between, "second").await {
            let mut trial = Trial::new(&fs, base.clone()).await;
            if trial.perform(&first).await && trial.perform(&second).await {
                trial.check_paths(1).await;
                pairs += 1;
            }
        }
    }
    assert!(pairs > 500, "only {pairs} pairs");
}

/// semantics.md: "A directory that moves keeps a path, with all below it."
#[test]
fn no_two_moves_detach_a_tree() {
    planted::require_found(&[Bug::MoveIgnoresAncestors], crash_pairs_of_moves);
}

/// A crash has left an invalid entry in a directory's leaf. So the leaf stays when the last name
/// goes, and the directory's inode does not say that it is empty.
async fn crash_removals_of_emptied_directory() {
    let fs = fresh(&SIZES).await;
    let root = fs.root();
    let levels = make_levels(&fs).await;
    let dir = levels[4];
    let padding = make(&fs, root, "padding", NewNode::File).await;
    make(&fs, dir, "last", NewNode::File).await;
    pad(&fs, dir, padding).await;

    let before = fs.memory().image();
    fs.memory().record();
    fs.link(padding, dir, b"leftover").await.unwrap();
    let graph = Graph::new(&fs.memory().recorded());
    let fs = mount(&fs, graph.image(&before, &graph.closure([0])));
    for name in paddings() {
        fs.unlink(&ROOT, dir, name.as_bytes()).await.unwrap();
    }

    let emptied = place(levels[3], LEVELS[4]);
    let rename = |from, to| Op::Rename(from, to, RenameFlags::Replace);
    let empty = rename(place(dir, "last"), place(levels[1], "last"));
    let replace = rename(place(root, "staging"), emptied.clone());
    for removal in [Op::Rmdir(emptied), replace] {
        let mut trial = Trial::new(&fs, fs.memory().image()).await;
        assert!(trial.perform(&empty).await && trial.perform(&removal).await);
        trial.check_paths(0).await;
    }
}

#[test]
fn a_directory_goes_after_its_last_name() {
    planted::require_found(
        &[Bug::RemovalIgnoresLeaves],
        crash_removals_of_emptied_directory,
    );
}

/// Each round begins in a crash state of the one before, so it meets that one's leftovers.
#[tokio::test]
async fn random_crashes_leave_each_file_a_path() {
    for seed in seeds(8) {
        let mut random = Prng::new(seed);
        let mut pick = |count: usize| random.below(count as u64) as usize;
        let fs = fresh(&SIZES).await;
        let padding = make(&fs, fs.root(), "padding", NewNode::File).await;
        for dir in make_levels(&fs).await {
            match pick(3) {
                0 => pad(&fs, dir, padding).await,
                1 => drop(make(&fs, dir, "file", NewNode::File).await),
                _ => {}
            }
        }

        let mut image = fs.memory().image();
        for round in 0..4 {
            let mut trial = Trial::new(&fs, image).await;
            while trial.done.len() < 5 {
                let ops = all_ops(&trial.fs, &format!("{round}.{}", trial.done.len())).await;
                trial.perform(&ops[pick(ops.len())]).await;
            }

            let mut images = trial.check_paths(0).await;
            for image in &images {
                let report = mount(&fs, image.clone()).report().await;
                assert!(report.is_sound(), "seed {seed}: {:?}", report.issues);
            }
            image = images.swap_remove(pick(images.len()));
        }
    }
}

/// Only the move of a directory to another parent waits for the directories above.
#[tokio::test]
async fn other_changes_wait_for_no_ancestor() {
    let fs = fresh(&SIZES).await;
    let levels = make_levels(&fs).await;
    let dir = levels[3];
    let below = levels[4];
    let file = make(&fs, dir, "file", NewNode::File).await;

    let mut trial = Trial::new(&fs, fs.memory().image()).await;
    for ancestor in &levels[..3] {
        assert!(trial.perform(&Op::Mkdir(place(*ancestor, "other"))).await);
    }
    let unrelated = trial.done.len();
    let rename = |from, to| Op::Rename(from, to, RenameFlags::Replace);
    for op in [
        Op::Link(file, place(below, "link")),
        rename(place(dir, "file"), place(below, "file")),
        Op::Unlink(place(below, "link")),
        Op::Mkdir(place(below, "new")),
        rename(place(below, "new"), place(below, "renamed")),
        Op::Rmdir(place(below, "renamed")),
    ] {
        assert!(trial.perform(&op).await);
    }

    let graph = Graph::new(&trial.fs.memory().recorded());
    let is_related = |version: &usize| graph.versions[*version].operation >= unrelated;
    let flushed = graph.closure((0..graph.versions.len()).filter(is_related));
    assert!(flushed.iter().all(is_related));
}
