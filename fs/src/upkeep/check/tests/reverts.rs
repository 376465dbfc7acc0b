//! Reverts only some blocks, and checks that older data and names stay within reach.

mod snapshots;

use super::*;
use crate::ops::RenameFlags;
use crate::ops::data::{Allocate, Seek};
use crate::store::inode::RETURNED;
use crate::upkeep::repair::Change;
use cluster::prng::Prng;
use sld::FlushTarget;
use sld::testing::Image;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;

const MIRRORS: [u32; 1] = [4096];
/// The number of separate blocks in a sparse file, which then needs several leaves.
const PIECES: u64 = 400;
/// The distance between these blocks.
const STRIDE: u64 = 4;
const OLD: u8 = 1;
const NEW: u8 = 2;

async fn write_block(fs: &FileSystem, file: Ino, block: u64, byte: u8) {
    let at = block * BLOCK_SIZE as u64;
    let payload = Payload::new(at, &[byte; BLOCK_SIZE]);
    let written = fs.write(file, At::Offset(at), payload, false).await;
    written.unwrap();
}

async fn has_block(fs: &FileSystem, file: Ino, block: u64, byte: u8) -> bool {
    let at = block * BLOCK_SIZE as u64;
    let data = fs.read_unnoticed(file, at, BLOCK_SIZE as u32).await;
    data.is_ok_and(|data| data.contiguous()[..] == [byte; BLOCK_SIZE])
}

/// Reverts each block with a chance of one half, as if each had a mirror of its own.
fn revert_at_random(fs: &FileSystem, before: &Image, seed: u64) -> FileSystem {
    let mut random = Prng::new(seed);
    let after = fs.memory().image();
    let mut image = Image::default();
    for block in BTreeSet::from_iter(before.keys().chain(after.keys())) {
        let side = [before, &after][random.below(2) as usize];
        if let Some(stored) = side.get(block) {
            image.insert(*block, stored.clone());
        }
    }

    let disk = MemoryDisk::from_image(&MIRRORS, image);
    disk.set_awaits_repair(true);
    // A revert drops the changes of programs, and these may never ask for that report.
    disk.lose(FlushTarget::All);
    fs.on(disk)
}

/// A sparse file whose leaves have split, and the disk's contents before that.
struct SplitFile {
    fs: FileSystem,
    file: Ino,
    before: Image,
}

impl SplitFile {
    async fn new() -> Self {
        let fs = fresh(&MIRRORS).await;
        let made = fs.make(&ROOT, fs.root(), b"image", NewNode::File, 0o644);
        let file = made.await.unwrap().ino;
        for piece in 0..PIECES {
            write_block(&fs, file, piece * STRIDE, OLD).await;
        }
        let before = fs.memory().image();

        for piece in 0..PIECES {
            write_block(&fs, file, piece * STRIDE + 2, NEW).await;
        }
        SplitFile { fs, file, before }
    }

    async fn missing_old_blocks(&self, fs: &FileSystem) -> u64 {
        let mut missing = 0;
        for piece in 0..PIECES {
            missing += u64::from(!has_block(fs, self.file, piece * STRIDE, OLD).await);
        }
        missing
    }
}

async fn collect_all(fs: &FileSystem) -> GcReport {
    let report = fs.collect(GcOptions::default(), &mut |_| true).await;
    report.unwrap()
}

/// Runs one repair, ends the doubts of the revert, and collects. Returns the last check.
async fn repair_as_cluster(fs: &FileSystem) -> Report {
    let found = fs.report().await;
    let repaired = fs.repair(found, &|| true, &mut |_, _, _| {}).await;
    repaired.unwrap();
    fs.memory().set_awaits_repair(false);
    collect_all(fs).await;
    fs.report().await
}

#[tokio::test]
async fn reverted_splits_lose_no_older_data() {
    let split = SplitFile::new().await;
    for seed in 0..60 {
        let fs = revert_at_random(&split.fs, &split.before, seed);
        // An administrator may run the collector before the repair begins.
        if seed % 2 == 1 {
            collect_all(&fs).await;
        }

        let left = repair_as_cluster(&fs).await;
        assert!(left.is_clean(), "seed {seed}: {:?}", left.issues);
        assert_eq!(split.missing_old_blocks(&fs).await, 0, "seed {seed}");
    }
}

#[tokio::test]
async fn interrupted_repairs_have_announced_their_files() {
    let split = SplitFile::new().await;
    let fs = revert_at_random(&split.fs, &split.before, 1);
    let found = fs.report().await;

    // A node leaves while the check after the first round runs.
    let has_applied = AtomicBool::new(false);
    let has_left = AtomicBool::new(false);
    let is_whole = || !has_left.load(Ordering::Relaxed);
    let mut progress = |step: &str, _, _| match step {
        "searching for blocks" => has_applied.store(true, Ordering::Relaxed),
        _ => has_left.store(has_applied.load(Ordering::Relaxed), Ordering::Relaxed),
    };
    let mut announced = BTreeSet::new();
    let mut announce = |inodes| announced.extend(inodes);

    let spared = BTreeSet::new();
    let repair = fs.repair_except(spared, found, &is_whole, &mut announce, &mut progress);
    assert_eq!(repair.await.map(drop), Err(FsError::Again));
    assert_eq!(announced, [split.file].into());
    fs.memory().set_awaits_repair(false);
    assert_eq!(split.missing_old_blocks(&fs).await, 0);
}

/// Requires that no program takes an old block for a hole, before the repair and after it.
async fn require_no_false_holes(split: &SplitFile, seed: u64) {
    let fs = revert_at_random(&split.fs, &split.before, seed);
    for block in (0..PIECES).map(|piece| piece * STRIDE) {
        let is_hole = has_block(&fs, split.file, block, 0).await;
        assert!(!is_hole, "seed {seed}, block {block}");

        let at = block * BLOCK_SIZE as u64;
        match fs.seek(split.file, at, Seek::Data).await {
            Ok(found) => assert_eq!(found, at, "seed {seed}"),
            Err(error) => assert!(error.is_damage(), "seed {seed}: {error}"),
        }

        // Such a write would fill the rest of a false hole's block with zeros.
        let payload = Payload::new(at, &[OLD]);
        let _ = fs.write(split.file, At::Offset(at), payload, false).await;
    }

    let left = repair_as_cluster(&fs).await;
    assert!(left.is_sound(), "seed {seed}: {:?}", left.issues);
    assert_eq!(split.missing_old_blocks(&fs).await, 0, "seed {seed}");
}

#[tokio::test]
async fn programs_see_no_holes_of_splits() {
    let split = SplitFile::new().await;
    for seed in 0..20 {
        require_no_false_holes(&split, seed).await;
    }
}

/// Writes into reserved blocks join runs, also across the border between two leaves.
#[tokio::test]
async fn programs_see_no_holes_of_joined_runs() {
    let fs = fresh(&MIRRORS).await;
    let made = fs.make(&ROOT, fs.root(), b"image", NewNode::File, 0o644);
    let file = made.await.unwrap().ino;
    let size = PIECES * STRIDE * BLOCK_SIZE as u64;
    let reserved = fs.allocate(file, Allocate::Reserve, 0, size, false);
    reserved.await.unwrap();
    for piece in 0..PIECES {
        write_block(&fs, file, piece * STRIDE, OLD).await;
    }
    let before = fs.memory().image();

    for piece in (0..PIECES).filter(|piece| piece % 8 > 0) {
        for block in 1..STRIDE {
            write_block(&fs, file, piece * STRIDE + block, NEW).await;
        }
    }
    let joined = SplitFile { fs, file, before };
    for seed in 0..20 {
        require_no_false_holes(&joined, seed).await;
    }
}

/// The number of names in the directory of [`planted`].
const NAMES: usize = 60;

fn name(number: usize) -> Vec<u8> {
    format!("{number:0>100}").into_bytes()
}

#[tokio::test]
async fn reverted_splits_lose_no_older_names() {
    let Planted { fs, dir, .. } = planted().await;
    let before = fs.memory().image();
    for number in NAMES..2 * NAMES {
        let name = name(number);
        let made = fs.make(&ROOT, dir, &name, NewNode::File, 0o644).await;
        made.unwrap();
    }

    for seed in 0..100 {
        let reverted = revert_at_random(&fs, &before, seed);
        // A program that finds no such file would create an empty one in its place.
        for number in 0..NAMES {
            let found = reverted.lookup(dir, &name(number)).await;
            assert_ne!(found, Err(FsError::NotFound), "seed {seed}, name {number}");
        }

        let left = reverted.repair_all().await.unwrap();
        assert!(left.is_sound(), "seed {seed}: {:?}", left.issues);
        for number in 0..NAMES {
            let found = reverted.lookup(dir, &name(number)).await;
            assert!(found.is_ok(), "seed {seed}, name {number}: {found:?}");
        }
    }
}

#[tokio::test]
async fn half_a_rename_leaves_one_name() {
    let fs = fresh(&MIRRORS).await;
    let root = fs.root();
    let mut inodes = Vec::new();
    for (number, kind) in [NewNode::File, NewNode::Directory].into_iter().enumerate() {
        let made = fs.make(&ROOT, root, &name(number), kind, 0o755).await;
        inodes.push(made.unwrap().ino);
    }
    let before = fs.memory().image();
    for number in 0..inodes.len() {
        let old = name(number);
        let new = name(number + NAMES);
        let renamed = fs.rename(&ROOT, root, &old, root, &new, RenameFlags::Replace);
        renamed.await.unwrap();
    }

    for seed in 0..30 {
        let reverted = revert_at_random(&fs, &before, seed);
        assert!(reverted.repair_all().await.unwrap().is_clean());
        for (number, ino) in inodes.iter().enumerate() {
            let mut found = Vec::new();
            for name in [name(number), name(number + NAMES)] {
                found.extend(reverted.lookup(root, &name).await.map(|found| found.ino));
            }
            assert_eq!(found, [*ino], "seed {seed}");
        }
    }
}

#[tokio::test]
async fn half_renames_close_no_cycle() {
    let fs = fresh(&MIRRORS).await;
    let make = async |above, name: &[u8]| {
        let made = fs.make(&ROOT, above, name, NewNode::Directory, 0o755).await;
        made.unwrap().ino
    };
    // Under one parent, one of the two directories would always keep a name.
    let left = make(fs.root(), b"left").await;
    let right = make(fs.root(), b"right").await;
    let outer = make(left, b"outer").await;
    let inner = make(outer, b"inner").await;
    let before = fs.memory().image();
    for (from, to, name) in [(outer, right, b"inner"), (left, inner, b"outer")] {
        let moved = fs.rename(&ROOT, from, name, to, name, RenameFlags::Replace);
        moved.await.unwrap();
    }

    for seed in 0..100 {
        let reverted = revert_at_random(&fs, &before, seed);
        let found = reverted.report().await;
        let repaired = reverted.repair(found, &|| true, &mut |_, _, _| {}).await;
        let (tried, _) = repaired.unwrap();
        for (_, change, result) in tried {
            let is_reattached = matches!(change, Change::Reattach(_)) && result.is_ok();
            let above = async |dir| reverted.inode(dir).await.unwrap().parents[0].dir;
            let is_cycle = above(outer).await == inner.0 && above(inner).await == outer.0;
            assert!(!(is_reattached && is_cycle), "seed {seed}");
        }
    }
}

/// No split can have made a hole between two records of one leaf.
#[tokio::test]
async fn reverts_fill_no_holes_within_leaves() {
    let SplitFile { fs, file, .. } = SplitFile::new().await;
    plant_block(&fs, file, 1, NEW);
    fs.memory().set_awaits_repair(true);
    assert!(fs.report().await.is_sound());

    damage_later_leaf(&fs, file);
    assert!(fs.repair_all().await.unwrap().is_sound());
    assert!(has_block(&fs, file, 1, 0).await);
}

/// Makes the repair rebuild the file's tree, but leaves the first leaf intact.
fn damage_later_leaf(fs: &FileSystem, file: Ino) {
    let is_later_leaf =
        |tag: &Tag| tag.kind == Kind::Extents && tag.owner == file.0 && tag.offset > 0;
    let mut image = fs.memory().image().into_iter();
    let (block, _) = image.find(|(_, (tag, _))| is_later_leaf(tag)).unwrap();
    fs.memory().damage(block);
}

/// Outside a revert, such a block is the leftover of a crash, and the hole is right.
#[tokio::test]
async fn leaks_fill_no_holes_without_reverts() {
    let SplitFile { fs, file, .. } = SplitFile::new().await;
    let inode = fs.inode(file).await.unwrap();
    let end_of_first_leaf = inode.root().unwrap().key(1) - 1;
    plant_block(&fs, file, end_of_first_leaf, NEW);
    damage_later_leaf(&fs, file);

    assert!(fs.repair_all().await.unwrap().is_sound());
    assert!(has_block(&fs, file, end_of_first_leaf, 0).await);
}

/// Adds an unused block whose tag names a place in the file.
fn plant_block(fs: &FileSystem, file: Ino, offset: u64, byte: u8) -> BlockNo {
    let tag = Tag {
        kind: Kind::Data,
        owner: file.0,
        offset,
        birth: 1,
    };
    let block = BlockNo::new(MirrorId(1), 3000 + offset as u32);
    let data = Bytes::from(vec![byte; BLOCK_SIZE]);
    fs.memory().overwrite(block, tag, data);
    block
}

#[tokio::test]
async fn stale_copies_keep_replaced_blocks() {
    let p = planted().await;
    plant_block(&p.fs, p.file, 0, OLD);
    // No stale copy needs a block in a hole, or one that has never replaced the file's own.
    plant_block(&p.fs, p.file, 50, OLD);
    let unlinked = plant_block(&p.fs, p.file, 1, NEW);
    p.fs.memory()
        .with_timeline(|timeline| timeline.counters.insert(unlinked, 2));

    p.fs.memory().set_has_older_copy(true);
    assert_eq!(p.collect(true).await.leaked, 2);
    assert_eq!(p.collect(false).await.leaked, 2);
    p.fs.memory().set_has_older_copy(false);
    assert_eq!(p.collect(false).await.leaked, 1);
}

#[tokio::test]
async fn reverts_leave_restored_files_readable() {
    let p = planted().await;
    p.rewrite(p.file, |inode| inode.flags |= RETURNED);

    // The file's record becomes wrong, so the tags must choose between two first blocks.
    let mut image = p.fs.memory().image();
    image.retain(|_, (tag, _)| (tag.kind, tag.owner, tag.offset) != (Kind::Data, p.file.0, 1));
    let fs = p.fs.on(MemoryDisk::from_image(&MIRRORS, image));
    let newer = plant_block(&fs, p.file, 0, NEW);
    fs.memory()
        .with_timeline(|timeline| timeline.counters.insert(newer, 2));
    fs.memory().set_awaits_repair(true);

    let left = fs.repair_all().await.unwrap();
    assert!(left.is_sound(), "{:?}", left.issues);
    assert!(has_block(&fs, p.file, 0, NEW).await);
}
