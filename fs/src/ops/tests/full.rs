//! Calls that free space, in a file system that has none left.

use super::ROOT;
use crate::ops::data::{Allocate, At, Payload};
use crate::ops::xattr::SetMode;
use crate::snapshot::tests::Scene;
use crate::testing::crash::Graph;
use crate::{FsError, Ino, RenameFlags, Result};

const BLOCK: u64 = cluster::BLOCK_SIZE as u64;
/// The size of a mirror. Without snapshots, four of its blocks are for removals.
const BLOCKS: u32 = 4096;

/// Gives a file all blocks that a program can get.
async fn fill(scene: &Scene, filler: Ino) {
    for step in [256, 1] {
        let mut result = Ok(());
        while result.is_ok() {
            let size = scene.fs.attributes(filler).await.unwrap().size;
            let fs = &scene.fs;
            let more = fs.allocate(filler, Allocate::Reserve, size, step * BLOCK, false);
            result = more.await;
        }
        assert_eq!(result, Err(FsError::NoSpace));
    }
}

/// Fills the file system, after a snapshot if one is wanted. Returns the file that has the space.
async fn make_full(scene: &mut Scene, has_snapshot: bool) -> Ino {
    let filler = scene.file("filler", 0).await;
    if has_snapshot {
        scene.take_snapshot().await;
    }
    fill(scene, filler).await;
    filler
}

async fn punch(scene: &Scene, file: Ino, offset: u64, len: u64) -> Result<()> {
    let fs = &scene.fs;
    fs.allocate(file, Allocate::Punch, offset, len, true).await
}

async fn require_intact(scene: &mut Scene) {
    scene.verify("full").await;
    scene.require_tidy("full").await;
    scene.end("full").await;
}

/// Each hole needs a record, and a writer takes all that comes free. The file and the free blocks
/// can lie in different mirrors.
#[tokio::test]
async fn punches_keep_working_beside_a_writer() {
    const HOLES: u64 = 400;
    for has_snapshot in [false, true] {
        let mut scene = Scene::new(&[BLOCKS, BLOCKS]).await;
        let image = scene.file("image", 3 * HOLES).await;
        let filler = make_full(&mut scene, has_snapshot).await;

        for hole in 0..HOLES {
            let punched = punch(&scene, image, 3 * hole * BLOCK, 2 * BLOCK).await;
            assert_eq!(punched, Ok(()), "hole {hole}, snapshot: {has_snapshot}");
            fill(&scene, filler).await;
        }
        assert!(scene.fs.inode(image).await.unwrap().blocks < HOLES + 20);
        require_intact(&mut scene).await;
    }
}

/// The zeros at the edges of a hole are overwrites, for which a snapshot needs copies.
#[tokio::test]
async fn ragged_holes_leave_space_for_removals() {
    let mut scene = Scene::new(&[BLOCKS]).await;
    let image = scene.file("image", 300).await;
    make_full(&mut scene, true).await;

    let within_a_block = punch(&scene, image, 100, 100).await;
    assert_eq!(within_a_block, Err(FsError::NoSpace));

    assert_eq!(punch(&scene, image, 100, 2 * BLOCK).await, Ok(()));
    for hole in 1..100 {
        let punched = punch(&scene, image, 3 * hole * BLOCK + 100, 2 * BLOCK).await;
        assert!(matches!(punched, Ok(()) | Err(FsError::NoSpace)));
    }

    let usage = scene.fs.disk().usage().await.unwrap();
    assert!(usage.free > usage.for_removals / 3, "{usage:?}");
    require_intact(&mut scene).await;
}

/// A guest trims the same range again and again.
#[tokio::test]
async fn a_hole_can_be_punched_again() {
    let mut scene = Scene::new(&[BLOCKS]).await;
    let image = scene.file("image", 4).await;
    punch(&scene, image, BLOCK, BLOCK).await.unwrap();
    make_full(&mut scene, true).await;

    assert_eq!(punch(&scene, image, BLOCK, BLOCK).await, Ok(()));
    require_intact(&mut scene).await;
}

/// A snapshot needs a copy of the inode, which holds the bytes of such a file.
#[tokio::test]
async fn a_tiny_file_can_be_punched() {
    let mut scene = Scene::new(&[BLOCKS]).await;
    let tiny = scene.file("tiny", 0).await;
    let bytes = Payload::new(0, &[7; 1000]);
    let written = scene.fs.write(tiny, At::Offset(0), bytes, false).await;
    written.unwrap();
    make_full(&mut scene, true).await;

    assert_eq!(punch(&scene, tiny, 0, BLOCK).await, Ok(()));
    require_intact(&mut scene).await;
}

#[tokio::test]
async fn a_truncation_frees_a_reservation() {
    let mut scene = Scene::new(&[BLOCKS]).await;
    let log = scene.file("log", 2).await;
    let fs = scene.fs.clone();
    let reserved = fs.allocate(log, Allocate::Reserve, 0, 100 * BLOCK, true);
    reserved.await.unwrap();
    make_full(&mut scene, true).await;

    assert_eq!(fs.truncate(log, 2 * BLOCK).await.map(drop), Ok(()));
    assert_eq!(fs.inode(log).await.unwrap().blocks, 2);
    require_intact(&mut scene).await;
}

#[tokio::test]
async fn only_a_replacing_rename_takes_the_reserve() {
    let mut scene = Scene::new(&[BLOCKS]).await;
    scene.file("old", 100).await;
    scene.file("new", 1).await;
    make_full(&mut scene, true).await;

    let fs = scene.fs.clone();
    let root = fs.root();
    let rename = |to: &'static [u8], flags| fs.rename(&ROOT, root, b"new", root, to, flags);
    let moved = rename(b"other", RenameFlags::Replace).await;
    assert_eq!(moved, Err(FsError::NoSpace));
    let exchanged = rename(b"old", RenameFlags::Exchange).await;
    assert_eq!(exchanged, Err(FsError::NoSpace));

    assert_eq!(rename(b"old", RenameFlags::Replace).await, Ok(()));
    fs.let_go(true).await;
    require_intact(&mut scene).await;
}

/// The attributes that stay get new blocks before the old ones are free.
#[tokio::test]
async fn attributes_can_go_or_shrink() {
    for has_snapshot in [false, true] {
        let mut scene = Scene::new(&[BLOCKS]).await;
        let file = scene.file("file", 0).await;
        let fs = scene.fs.clone();
        let set = async |name: &[u8], len| {
            let value = vec![7; len];
            fs.set_xattr(file, name, &value, SetMode::Any).await
        };
        for name in [b"user.a", b"user.b", b"user.c"] {
            set(name, 5000).await.unwrap();
        }
        let filler = make_full(&mut scene, has_snapshot).await;

        assert_eq!(set(b"user.d", 5000).await, Err(FsError::NoSpace));
        assert_eq!(fs.remove_xattr(file, b"user.a").await, Ok(()));
        fill(&scene, filler).await;
        assert_eq!(set(b"user.b", 4500).await, Ok(()));
        require_intact(&mut scene).await;
    }
}

/// Attributes that need far more blocks than the reserve has, in the order of their chain. The
/// first one fits into the inode.
const LARGE: [(&[u8], usize); 6] = [
    (b"user.a", 1000),
    (b"user.b", 3000),
    (b"user.c", 3100),
    (b"user.d", 60_000),
    (b"user.e", 61_000),
    (b"user.f", 62_000),
];

fn value_of(len: usize) -> Vec<u8> {
    Vec::from_iter((0..len).map(|at| (at % 251 + len) as u8))
}

async fn file_with_large_attributes(scene: &Scene) -> Ino {
    let file = scene.file("file", 0).await;
    for (name, len) in LARGE {
        let value = value_of(len);
        let set = scene.fs.set_xattr(file, name, &value, SetMode::Any);
        set.await.unwrap();
    }
    file
}

/// The length of each of these attributes, or 0. Their contents must be intact.
async fn large_lengths(scene: &Scene, file: Ino) -> [usize; 6] {
    let mut lengths = [0; 6];
    for (len, (name, _)) in lengths.iter_mut().zip(LARGE) {
        match scene.fs.get_xattr(file, name).await {
            Ok(value) => {
                assert!(value == value_of(value.len()));
                *len = value.len();
            }
            Err(error) => assert_eq!(error, FsError::NoData),
        }
    }
    lengths
}

#[tokio::test]
async fn large_attributes_need_no_larger_reserve() {
    for has_snapshot in [false, true] {
        let mut scene = Scene::new(&[BLOCKS / 2, BLOCKS / 2]).await;
        let file = file_with_large_attributes(&scene).await;
        let filler = make_full(&mut scene, has_snapshot).await;

        let mut expected = LARGE.map(|(_, len)| len);
        for (at, len) in [(2, 0), (4, 500), (0, 0), (5, 0), (4, 0), (1, 0), (3, 0)] {
            let fs = &scene.fs;
            let old = fs.inode(file).await.unwrap();
            let name = LARGE[at].0;
            let changed = match len {
                0 => fs.remove_xattr(file, name).await,
                _ => fs.set_xattr(file, name, &value_of(len), SetMode::Any).await,
            };
            assert_eq!(changed, Ok(()), "attribute {at}, snapshot: {has_snapshot}");

            expected[at] = len;
            assert_eq!(large_lengths(&scene, file).await, expected);
            // A comparison of two snapshots sees only these fields.
            let new = fs.inode(file).await.unwrap();
            let has_new_head = new.attribute_block != old.attribute_block;
            assert!(has_new_head || new.attributes_inline != old.attributes_inline);
            scene.verify("spliced").await;
            scene.require_tidy("spliced").await;
            fill(&scene, filler).await;
        }
        require_intact(&mut scene).await;
    }
}

/// The second removal begins in a block that the first one has written.
#[tokio::test]
async fn crashes_tear_no_spliced_attributes() {
    for has_snapshot in [false, true] {
        let mut scene = Scene::new(&[BLOCKS / 2]).await;
        let file = file_with_large_attributes(&scene).await;
        let spare = scene.file("spare", 0).await;
        let fs = scene.fs.clone();
        if has_snapshot {
            scene.take_snapshot().await;
        }
        let reserved = fs.allocate(spare, Allocate::Reserve, 0, 6 * BLOCK, false);
        reserved.await.unwrap();
        make_full(&mut scene, false).await;
        // Blocks that a recorded operation frees stay out of use.
        fs.truncate(spare, 0).await.unwrap();

        let before = scene.record();
        let mut states = vec![large_lengths(&scene, file).await];
        for name in [b"user.c", b"user.d"] {
            fs.remove_xattr(file, name).await.unwrap();
            states.push(large_lengths(&scene, file).await);
        }

        let graph = Graph::new(&fs.memory().recorded());
        for version in 0..graph.versions.len() {
            let context = format!("version {version}, snapshot: {has_snapshot}");
            let crashed = scene.crashed(&before, &graph, &graph.closure([version]));
            let found = large_lengths(&crashed, file).await;
            assert!(states.contains(&found), "{context}: {found:?}");
            crashed.verify(&context).await;
            let issues = crashed.fs.report().await.issues;
            let is_harmless = issues.iter().all(|issue| issue.is_leftover());
            assert!(is_harmless, "{context}: {issues:?}");
        }
    }
}

#[tokio::test]
async fn a_late_first_snapshot_allows_a_removal() {
    let mut scene = Scene::new(&[2 * BLOCKS]).await;
    scene.file("old", 10).await;
    make_full(&mut scene, false).await;
    scene.take_snapshot().await;

    let removed = scene.fs.unlink(&ROOT, scene.fs.root(), b"old").await;
    assert_eq!(removed, Ok(()));
    require_intact(&mut scene).await;
}

/// Under a snapshot, removals free nothing, and so use up their reserve.
#[tokio::test]
async fn a_deleted_snapshot_restores_the_reserve() {
    let mut scene = Scene::new(&[BLOCKS]).await;
    let mut files = Vec::new();
    for number in 0..100 {
        files.push(scene.file(&format!("file{number}"), 3).await);
    }
    let image = scene.file("image", 600).await;
    let filler = make_full(&mut scene, true).await;

    let mut last = Ok(());
    for file in files {
        last = scene.fs.truncate(file, BLOCK).await.map(drop);
    }
    assert_eq!(last, Err(FsError::NoSpace));

    scene.end("used up").await;
    fill(&scene, filler).await;
    for hole in 0..200 {
        let punched = punch(&scene, image, 3 * hole * BLOCK, BLOCK).await;
        assert_eq!(punched, Ok(()), "hole {hole}");
        fill(&scene, filler).await;
    }
}
