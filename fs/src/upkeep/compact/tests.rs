//! Compacts small file systems in memory. Each of their mirrors is one region.

use super::*;
use crate::ops::data::{Allocate, At, Payload};
use crate::ops::tests::ROOT;
use crate::snapshot::tests::Scene;
use crate::store::extent::{self, Run};
use crate::store::transaction::Source;
use crate::testing::crash::Graph;
use crate::testing::fixture::some_bytes;
use crate::testing::workload::{Listing, Workload, seeds};
use crate::{NewNode, OpenFlags};
use cluster::prng::Prng;
use cluster::{BLOCK_SIZE, BlockNo};
use sld::{Content, WriteClass};
use std::ops::Range;

const BLOCK: u64 = BLOCK_SIZE as u64;
const REGION: u32 = 256;
const MIRRORS: [u32; 9] = [REGION; 9];

async fn create(fs: &FileSystem, name: &str) -> Ino {
    let made = fs.make(&ROOT, fs.root(), name.as_bytes(), NewNode::File, 0o644);
    made.await.unwrap().ino
}

async fn write(fs: &FileSystem, ino: Ino, first: u64, bytes: &[u8]) {
    let at = At::Offset(first * BLOCK);
    let written = fs.write(ino, at, Payload::new(0, bytes), false);
    written.await.unwrap();
}

/// Fills seven regions with files, some of them partly reserved, and removes two thirds of these.
async fn pruned(seed: u64) -> Scene {
    let scene = Scene::new(&MIRRORS).await;
    let fs = &scene.fs;
    let mut random = Prng::new(seed);
    for number in 0..56 {
        let ino = create(fs, &number.to_string()).await;
        let mut len = 32 * BLOCK - random.below(BLOCK);
        if number % 2 == 0 {
            let reserved = fs.allocate(ino, Allocate::Reserve, 0, len, false);
            reserved.await.unwrap();
            len /= 3;
        }
        write(fs, ino, 0, &some_bytes(&mut random, len)).await;
    }

    for number in (0..56).filter(|number| number % 3 != 0) {
        let name = number.to_string();
        fs.unlink(&ROOT, fs.root(), name.as_bytes()).await.unwrap();
    }
    fs.free_removed().await;
    scene
}

async fn survey(fs: &FileSystem, gain_max: u64) -> Survey {
    let region = |(mirror, len)| Region {
        blocks: Extent {
            start: BlockNo::new(mirror, 0),
            len,
        },
        may_go: true,
    };
    let regions = fs.disk().mirrors().into_iter().map(region).collect();
    let mut survey = Survey::new(regions, gain_max);
    while survey.step(fs).await.unwrap() {}
    assert_eq!(survey.decided(), survey.regions());
    survey
}

async fn finish(fs: &FileSystem, mut compaction: Compaction) -> Achieved {
    while compaction.step(fs).await.unwrap() {}
    compaction.achieved()
}

async fn plan(fs: &FileSystem) -> Compaction {
    survey(fs, u64::MAX).await.into_compaction()
}

fn used_regions(fs: &FileSystem) -> BTreeSet<cluster::MirrorId> {
    let blocks = fs.memory().image().into_keys();
    blocks.map(|block| block.mirror).collect()
}

/// A written block that a compaction is about to move, with its file.
async fn doomed_block(fs: &FileSystem, compaction: &Compaction) -> (Ino, Run) {
    let region = compaction.sources[0].region;
    for piece in Contents::of(fs, region).await.unwrap().pieces {
        let inode = fs.inode(piece.owner).await.unwrap();
        let at = piece.run.at;
        let runs = extent::map(Source::disk(fs.disk()), &inode, at, at + 1).await;
        if let Some(run) = runs.unwrap().pop().filter(|run| !run.unwritten) {
            return (piece.owner, run);
        }
    }
    panic!("the first source has no written block");
}

/// A compaction without sources, whose only target is the last mirror.
pub(crate) fn into_last_mirror(fs: &FileSystem) -> (Compaction, Extent) {
    let (mirror, len) = *fs.disk().mirrors().last().unwrap();
    let start = BlockNo::new(mirror, 0);
    let target = Extent { start, len };
    (Compaction::new(Vec::new(), vec![target]), target)
}

async fn runs_of(fs: &FileSystem, ino: Ino, blocks: Range<u64>) -> Vec<Run> {
    let inode = fs.inode(ino).await.unwrap();
    let runs = extent::map(Source::disk(fs.disk()), &inode, blocks.start, blocks.end);
    runs.await.unwrap()
}

/// Lets a compaction move some blocks of a file, as if they were all that a source has.
pub(crate) async fn move_blocks(
    fs: &FileSystem,
    compaction: &mut Compaction,
    owner: Ino,
    blocks: Range<u64>,
) {
    for run in runs_of(fs, owner, blocks).await {
        let counter = 0;
        compaction.pieces.push_back(Piece {
            owner,
            run,
            counter,
        });
    }
    while compaction.step(fs).await.unwrap() {}
}

#[tokio::test]
async fn it_gains_what_it_has_foreseen() {
    let scene = pruned(1).await;
    let fs = &scene.fs;
    let listing = Listing::of(fs).await.unwrap();
    let before = used_regions(fs);
    let used = scene.used().await;

    assert_eq!(survey(fs, 300).await.forecast().gained, u64::from(REGION));
    let survey = survey(fs, u64::MAX).await;
    let forecast = survey.forecast();
    assert!(forecast.gained >= 4 * u64::from(REGION), "{forecast:?}");
    let achieved = finish(fs, survey.into_compaction()).await;
    assert_eq!(achieved.copied, forecast.copied);
    assert_eq!(achieved.passed, forecast.copied);

    let after = used_regions(fs);
    assert!(after.is_subset(&before));
    let emptied = (before.len() - after.len()) as u64;
    assert_eq!(emptied * u64::from(REGION), forecast.gained);

    // The listing has the times, the counts of blocks and the versions of the data.
    assert!(Listing::of(fs).await.unwrap() == listing);
    assert_eq!(scene.used().await, used);
    scene.require_tidy("after the compaction").await;
}

#[tokio::test]
async fn no_crash_loses_or_keeps_anything() {
    let scene = pruned(2).await;
    let listing = Listing::of(&scene.fs).await.unwrap();
    let before = scene.record();
    finish(&scene.fs, plan(&scene.fs).await).await;

    let operations = scene.fs.memory().recorded();
    let writes = operations.iter().flat_map(|operation| &operation.writes);
    for free in writes.filter(|write| write.content == Content::Free) {
        assert_eq!(free.class, WriteClass::FreeAfterMove);
    }

    let graph = Graph::new(&operations);
    let random = seeds(20).map(|seed| graph.random_closed(seed));
    // An early free or an early pointer shows only if little else is durable.
    let versions = (0..graph.versions.len()).step_by(23);
    let least = versions.map(|version| graph.closure([version]));
    for (number, durable) in random.chain(least).enumerate() {
        let context = format!("crash {number}");
        let crashed = scene.crashed(&before, &graph, &durable);
        listing.require_in(&crashed.fs, &context).await;
        crashed.collect().await;
        crashed.require_tidy(&context).await;
    }
}

#[tokio::test]
async fn snapshots_keep_their_blocks_in_place() {
    let mut scene = pruned(3).await;
    let unhindered = survey(&scene.fs, u64::MAX).await.forecast();
    let mut begun = plan(&scene.fs).await;
    let region = begun.sources.pop_front().unwrap().region;
    begun.begin(&scene.fs, region).await.unwrap();
    let sources = begun.sources.len() as u64 + 1;

    scene.take_snapshot().await;
    let image = scene.fs.memory().image();
    let achieved = finish(&scene.fs, begun).await;
    assert_eq!(achieved.left_for_snapshots, sources);
    assert!(scene.fs.memory().image() == image);

    let forecast = survey(&scene.fs, u64::MAX).await.forecast();
    assert_eq!(forecast.gained, 0);
    assert_eq!(forecast.kept_by_snapshots, unhindered.gained);
}

#[tokio::test]
async fn a_stale_copy_ends_the_run() {
    let scene = pruned(4).await;
    let fs = &scene.fs;
    let mut compaction = plan(fs).await;
    assert_eq!(compaction.step(fs).await, Ok(true));

    fs.memory().set_has_older_copy(true);
    let image = fs.memory().image();
    assert_eq!(compaction.step(fs).await, Err(FsError::Busy));
    assert!(fs.memory().image() == image);
}

#[tokio::test]
async fn damage_never_becomes_good_data() {
    let scene = pruned(5).await;
    let fs = &scene.fs;
    let compaction = plan(fs).await;
    let (ino, run) = doomed_block(fs, &compaction).await;
    fs.memory().damage(run.start);

    let achieved = finish(fs, compaction).await;
    assert_eq!(achieved.left_for_damage, 1);
    assert!(achieved.copied > 0);
    let read = fs.read(ino, run.at * BLOCK, 1).await;
    assert!(read.is_err_and(|error| error.is_damage()));
}

#[tokio::test]
async fn an_outdated_copy_is_never_moved() {
    let scene = pruned(6).await;
    let fs = &scene.fs;
    let compaction = plan(fs).await;
    let (ino, run) = doomed_block(fs, &compaction).await;
    let old = fs.memory().image()[&run.start].clone();
    write(fs, ino, run.at, &[0xaa; 100]).await;
    let listing = Listing::of(fs).await.unwrap();

    fs.memory().set_back(run.start, old);
    finish(fs, compaction).await;
    assert!(!used_regions(fs).contains(&run.start.mirror));
    listing.require_in(fs, "after the compaction").await;
}

/// The copies of a large file are compared only for its first region.
#[tokio::test]
async fn an_outdated_cache_is_never_moved() {
    let scene = Scene::new(&[REGION; 3]).await;
    let fs = &scene.fs;
    let ino = create(fs, "large").await;
    let first = u64::from(RUN_MAX);
    write(fs, ino, first, &[2; 2 * BLOCK_SIZE]).await;
    let (mut compaction, _) = into_last_mirror(fs);
    move_blocks(fs, &mut compaction, ino, first..first + 1).await;
    assert!(compaction.confirmed.contains(&ino));

    let second = first + 1..first + 2;
    let block = runs_of(fs, ino, second.clone()).await[0].start;
    let old = vec![1; BLOCK_SIZE].into();
    fs.memory().cache_outdated(ino.object(), block, old);
    move_blocks(fs, &mut compaction, ino, second.clone()).await;

    assert_eq!(compaction.achieved().copied, 2);
    let moved = fs.read(ino, second.start * BLOCK, u32::MAX).await.unwrap();
    assert!(moved.contiguous() == vec![2; BLOCK_SIZE]);
}

#[tokio::test]
async fn a_removed_open_file_moves_too() {
    let scene = pruned(7).await;
    let fs = &scene.fs;
    let compaction = plan(fs).await;
    let (ino, run) = doomed_block(fs, &compaction).await;
    let contents = fs.read(ino, 0, u32::MAX).await.unwrap().contiguous();
    let listing = Listing::of(fs).await.unwrap();
    let (path, _) = listing.0.iter().find(|(_, own)| own.0.ino == ino).unwrap();

    let _open = fs.open(ino, OpenFlags::default()).await.unwrap();
    let name = &path.as_bytes()[1..];
    fs.unlink(&ROOT, fs.root(), name).await.unwrap();
    finish(fs, compaction).await;
    assert!(!used_regions(fs).contains(&run.start.mirror));
    let after = fs.read(ino, 0, u32::MAX).await.unwrap();
    assert!(after.contiguous() == contents);
}

#[tokio::test]
async fn programs_and_snapshots_work_between_steps() {
    let mut copied = 0;
    for seed in seeds(4) {
        let mut scene = pruned(seed).await;
        let mut workload = Workload::new(seed, vec![scene.fs.root()]);
        let mut compaction = plan(&scene.fs).await;
        for step in 0.. {
            for _ in 0..5 {
                // It may run out of space.
                let _ = workload.step(&scene.fs).await;
            }
            if step == 2 && seed % 2 == 0 {
                scene.take_snapshot().await;
            }

            let listing = Listing::of(&scene.fs).await.unwrap();
            let has_more = compaction.step(&scene.fs).await.unwrap();
            listing.require_in(&scene.fs, "after a step").await;
            if !has_more {
                break;
            }
        }

        copied += compaction.achieved().copied;
        workload.close_all(&scene.fs).await;
        scene.fs.free_removed().await;
        scene.verify("after the compaction").await;
        scene.end("after the compaction").await;
    }
    assert!(copied > 0);
}

#[tokio::test]
async fn long_runs_avoid_short_holes() {
    let scene = Scene::new(&[REGION; 3]).await;
    let fs = &scene.fs;
    let sieve = create(fs, "sieve").await;
    write(fs, sieve, 0, &vec![1; 240 * BLOCK_SIZE]).await;
    let long = create(fs, "long").await;
    write(fs, long, 0, &vec![2; 100 * BLOCK_SIZE]).await;
    for hole in (0..240).step_by(2) {
        let punched = fs.allocate(sieve, Allocate::Punch, hole * BLOCK, BLOCK, true);
        punched.await.unwrap();
    }

    finish(fs, plan(fs).await).await;
    let inode = fs.inode(long).await.unwrap();
    let runs = extent::map(Source::disk(fs.disk()), &inode, 0, 100).await;
    assert!(runs.unwrap().len() <= 3);
}
