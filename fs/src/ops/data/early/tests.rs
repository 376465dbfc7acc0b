//! Tests of early data. Two file systems on one disk in memory stand for two nodes.

use super::*;
use crate::ops::data::{Allocate, At, Terms};
use crate::ops::tests::{ROOT, clock};
use crate::planted::{self, Bug};
use crate::snapshot::tests::Scene;
use crate::store::extent;
use crate::store::transaction::Source;
use crate::testing::crash::Graph;
use crate::testing::fixture::some_bytes;
use crate::{NewNode, SetAttributes};
use cluster::config::Title;
use cluster::prng::Prng;
use std::sync::Arc;
use std::time::Duration;

const BLOCKS: u32 = 20_000;

/// Two nodes, and a file that both have open.
struct Pair {
    scene: Scene,
    other: FileSystem,
    ino: Ino,
    bytes: Vec<u8>,
}

impl Pair {
    async fn new(blocks: u32) -> Pair {
        let scene = Scene::new(&[blocks]).await;
        let other = FileSystem::mount(Arc::new(scene.fs.memory().clone()), clock())
            .await
            .unwrap();
        let ino = scene
            .fs
            .make(&ROOT, scene.fs.root(), b"shared", NewNode::File, 0o644)
            .await
            .unwrap()
            .ino;
        scene.fs.memory().set_open_elsewhere(ino.object(), true);
        Pair {
            scene,
            other,
            ino,
            bytes: Vec::new(),
        }
    }

    /// Returns whether the write has sent early data.
    async fn write(&mut self, node: u64, offset: u64, bytes: &[u8]) -> bool {
        let fs = if node == 0 {
            &self.scene.fs
        } else {
            &self.other
        };
        let end = offset as usize + bytes.len();
        let before = fs.memory().early_count();
        fs.write(
            self.ino,
            At::Offset(offset),
            Payload::new(offset, bytes),
            false,
        )
        .await
        .unwrap();

        self.bytes.resize(self.bytes.len().max(end), 0);
        self.bytes[offset as usize..end].copy_from_slice(bytes);
        fs.memory().early_count() > before
    }

    /// Starts a write of the first node, and lets something happen between its data and its link.
    async fn write_around(&self, bytes: &[u8], meanwhile: impl Future<Output = ()>) -> Result<u64> {
        let fs = &self.scene.fs;
        fs.memory().delay_early(Duration::from_secs(2));
        let before = fs.memory().early_count();
        let meanwhile = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            meanwhile.await;
        };
        let (written, ()) = tokio::join!(
            fs.write(self.ino, At::Offset(0), Payload::new(0, bytes), false),
            meanwhile
        );
        assert_eq!(fs.memory().early_count(), before + 1);
        written
    }

    async fn check(&self, bytes: &[u8]) {
        assert!(contents(&self.other, self.ino).await == bytes);
        assert_eq!(self.scene.fs.report().await.issues, []);
    }
}

async fn contents(fs: &FileSystem, ino: Ino) -> Vec<u8> {
    fs.read_unnoticed(ino, 0, u32::MAX)
        .await
        .unwrap()
        .contiguous()
        .into()
}

fn large(byte: u8) -> Vec<u8> {
    vec![byte; EARLY_MIN as usize]
}

#[tokio::test]
async fn only_shared_writers_send_early() {
    let mut pair = Pair::new(BLOCKS).await;
    let mut early = Vec::new();
    for node in [0, 0, 0, 0, 1, 0, 0, 1] {
        early.push(pair.write(node, 0, &large(1)).await);
    }

    assert_eq!(early, [false, true, true, false, false, false, true, true]);
    assert!(!pair.write(0, 0, &large(1)[1..]).await);
    let fs = pair.scene.fs.clone();
    let before = pair.scene.fs.memory().early_count();
    for at in [At::End, At::Within(0)] {
        fs.write(pair.ino, at, Payload::new(0, &large(2)), false)
            .await
            .unwrap();
    }

    assert_eq!(fs.memory().early_count(), before);
    fs.memory().set_open_elsewhere(pair.ino.object(), false);
    assert_eq!(
        [
            pair.write(0, 0, &large(3)).await,
            pair.write(0, 0, &large(3)).await
        ],
        [true, false]
    );
}

/// The writes meet holes, old data, reserved blocks, inline data, unfinished truncations and
/// snapshots.
#[tokio::test]
async fn early_writes_match_a_vector() {
    for seed in 0..3 {
        let mut pair = Pair::new(BLOCKS).await;
        let mut random = Prng::new(seed);
        let mut early = 0;
        for step in 0..40 {
            let unit = if random.below(2) == 0 { 1 } else { BS };
            let at = random.below(600_000) / unit * unit;
            let len = (EARLY_MIN + random.below(100_000)) / unit * unit;
            let fs = pair.scene.fs.clone();
            let ino = pair.ino;
            let size = pair.bytes.len() as u64;
            match random.below(12) {
                0 => {
                    let size = at * random.below(2);
                    fs.set_attributes(
                        &ROOT,
                        ino,
                        SetAttributes {
                            size: Some(size),
                            ..SetAttributes::default()
                        },
                    )
                    .await
                    .unwrap();
                    pair.bytes.resize(size as usize, 0);
                    pair.write(0, 0, b"inline").await;
                }
                1 => fs
                    .allocate(ino, Allocate::Reserve, at, len, true)
                    .await
                    .unwrap(),
                2 => {
                    fs.allocate(ino, Allocate::Punch, at, len / 4, true)
                        .await
                        .unwrap();
                    pair.bytes[at.min(size) as usize..(at + len / 4).min(size) as usize].fill(0);
                }
                3 if seed > 0 => drop(pair.scene.take_snapshot().await),
                _ => {
                    early += u32::from(
                        pair.write(step % 2, at, &some_bytes(&mut random, len))
                            .await,
                    )
                }
            }

            assert!(
                contents(&fs, ino).await == pair.bytes,
                "seed {seed}, step {step}"
            );
        }

        assert!(early > 15, "{early}");
        pair.scene.fs.trim(pair.ino, usize::MAX).await.unwrap();
        pair.check(&pair.bytes).await;
        pair.scene.verify("at the end").await;
    }
}

/// The write replaces runs in several leaves.
#[test]
fn a_crash_keeps_old_or_new_data() {
    planted::require_found(&[Bug::UnorderedRecords], async || {
        let mut pair = Pair::new(BLOCKS).await;
        let blocks = |count: u64, byte| vec![byte; (count * BS) as usize];
        for at in (0..400).step_by(2).chain((1..400).step_by(2)) {
            pair.write(0, at * BS, &blocks(1, 1)).await;
        }

        pair.write(0, 400 * BS, &blocks(64, 1)).await;
        assert!(
            pair.scene
                .fs
                .inode(pair.ino)
                .await
                .unwrap()
                .root()
                .unwrap()
                .level()
                > 0
        );

        let before = pair.scene.record();
        assert!(pair.write(0, 170 * BS, &blocks(250, 2)).await);
        let graph = Graph::new(&pair.scene.fs.memory().recorded());

        // One block gets its last contents, with only the versions that these must come after.
        let all = graph
            .versions
            .iter()
            .zip(0..)
            .filter(|(version, _)| version.operation > 0 && !version.is_free());
        let lasts =
            cluster::VecMap::from_iter(all.map(|(version, number)| (version.block, number)));
        let states = lasts
            .into_values()
            .map(|last| graph.closure([last]))
            .chain((0..8).map(|seed| graph.random_closed(seed)));

        for durable in states {
            let crashed = pair.scene.crashed(&before, &graph, &durable);
            let bytes = contents(&crashed.fs, pair.ino).await;
            assert!(
                bytes.len() == pair.bytes.len() && !bytes.contains(&0),
                "a block has neither old nor new data"
            );
            assert!(crashed.fs.report().await.is_sound());
        }
    });
}

#[tokio::test(start_paused = true)]
async fn the_collector_waits_for_the_link() {
    let mut pair = Pair::new(BLOCKS).await;
    pair.write(0, 0, &large(1)).await;
    let look = async {
        let (report, ()) = tokio::join!(pair.other.report(), pair.scene.collect());
        assert_eq!(report.issues, []);
    };
    pair.write_around(&large(2), look).await.unwrap();
    pair.check(&large(2)).await;
}

/// A copy to another site would take such blocks for unchanged since the snapshot.
#[tokio::test(start_paused = true)]
async fn data_before_a_snapshot_is_written_again() {
    let mut pair = Pair::new(BLOCKS).await;
    pair.write(0, 0, &large(1)).await;
    let disk = pair.scene.fs.memory();
    pair.write_around(&large(2), async {
        _ = disk.take_snapshot(Title::default())
    })
    .await
    .unwrap();
    pair.check(&large(2)).await;

    let blocks = pair.scene.blocks_of(pair.ino, Kind::Data);
    assert!(disk.with_timeline(|timeline| {
        blocks
            .iter()
            .all(|block| timeline.counters.get(block) == Some(&2))
    }));
}

#[tokio::test(start_paused = true)]
async fn a_refused_link_leaks_nothing() {
    let mut pair = Pair::new(BLOCKS).await;
    pair.write(0, 0, &large(1)).await;
    let fs = &pair.scene.fs;
    let terms = Terms {
        allowed: &|| false,
        ..Terms::NONE
    };
    assert!(
        fs.write_with(pair.ino, At::Offset(0), &Payload::new(0, &large(2)), terms)
            .await
            .is_err()
    );
    assert_eq!(fs.memory().early_count(), 1);

    pair.check(&large(1)).await;
    assert!(
        !pair.write(0, 0, &large(1)).await,
        "a refusal ends the early data"
    );

    let remove = async {
        pair.other
            .memory()
            .set_open_elsewhere(pair.ino.object(), false);
        pair.other
            .unlink(&ROOT, pair.other.root(), b"shared")
            .await
            .unwrap();
        pair.other.free_removed().await;
    };
    assert_eq!(
        pair.write_around(&large(2), remove).await,
        Err(FsError::Stale)
    );
    assert_eq!(pair.scene.fs.report().await.issues, []);
}

/// The early data takes the last blocks, so the tree cannot grow for its link.
#[tokio::test]
async fn a_full_file_system_still_overwrites() {
    for spare in [0, 64] {
        let mut pair = Pair::new(1000).await;
        let fs = pair.scene.fs.clone();
        let mut count = 0;
        pair.write(0, 0, &vec![1; 100 * BS as usize]).await;
        while fs
            .inode(pair.ino)
            .await
            .unwrap()
            .root()
            .unwrap()
            .fits(u64::MAX, 16)
        {
            count += 1;
            pair.write(0, (100 + 2 * count) * BS, &[1]).await;
        }

        while fs.disk().usage().await.unwrap().free > spare {
            fs.disk().alloc(sld::Use::Data, None, 1).await.unwrap();
        }
        assert_eq!(pair.write(0, BS, &large(2)).await, spare > 0);
        assert!(contents(&fs, pair.ino).await == pair.bytes);
        assert_eq!(fs.disk().usage().await.unwrap().free, spare);
    }
}

/// A link would leave the reserved blocks to the snapshot, and the file would take its space twice.
#[tokio::test]
async fn filling_a_reservation_needs_no_space() {
    for has_snapshot in [false, true] {
        let mut pair = Pair::new(BLOCKS).await;
        pair.scene
            .fs
            .allocate(pair.ino, Allocate::Reserve, 0, 8 * EARLY_MIN, false)
            .await
            .unwrap();
        pair.write(0, 0, &large(1)).await;
        if has_snapshot {
            pair.scene.take_snapshot().await;
        }

        let before = pair.scene.used().await;
        let mut early = 0;
        for n in 1..8 {
            early += u32::from(pair.write(n % 2, n * EARLY_MIN, &large(2)).await);
        }

        assert!(
            pair.scene.used().await < before + 8,
            "the writes have taken {} blocks",
            pair.scene.used().await - before
        );
        assert_eq!(early, if has_snapshot { 1 } else { 6 });
        pair.check(&pair.bytes).await;
        pair.scene.verify("filled").await;
    }
}

/// A crash leaves the early data beside the blocks that it was to replace, and both have the same
/// tags.
#[tokio::test]
async fn leaked_early_data_prevents_no_repair() {
    for (kind, is_newer) in [
        (Kind::Extents, true),
        (Kind::Extents, false),
        (Kind::Inode, true),
        (Kind::Inode, false),
    ] {
        let mut pair = Pair::new(BLOCKS).await;
        for at in (0..300).step_by(2).chain((1..300).step_by(2)) {
            pair.write(0, at * BS, &[1; BS as usize]).await;
        }

        let fs = pair.scene.fs.clone();
        let ino = pair.ino;
        let tag = fs.inode(ino).await.unwrap().tag(Kind::Data, 10);
        let leaked = fs
            .disk()
            .send_early(ino.block(), tag, large(2).into())
            .await
            .unwrap();
        let blocks = leaked.extents().iter().flat_map(|blocks| blocks.blocks());

        fs.memory().with_timeline(|timeline| {
            timeline
                .counters
                .extend(blocks.map(|block| (block, 2 * u64::from(is_newer))))
        });
        leaked.linked();
        drop(leaked);
        for block in pair.scene.blocks_of(ino, kind) {
            fs.memory().damage(block);
        }

        assert_eq!(fs.repair_all().await.unwrap().issues, []);
        pair.bytes[10 * BS as usize..][..EARLY_MIN as usize].fill(1 + u8::from(is_newer));
        assert!(contents(&fs, ino).await == pair.bytes);
    }
}

/// Each early overwrite frees blocks that the next ones use again. So a reverted tree can point to
/// another place of its own file.
#[tokio::test]
async fn reverted_pointers_reach_no_other_place() {
    let mut pair = Pair::new(BLOCKS).await;
    pair.write(0, 0, &large(1)).await;
    let fs = pair.scene.fs.clone();
    let ino = pair.ino;
    let inode = fs.inode(ino).await.unwrap();
    let runs = extent::map(Source::disk(fs.disk()), &inode, 0, 2)
        .await
        .unwrap();

    fs.memory().overwrite(
        runs[0].block(1),
        inode.tag(Kind::Data, 900),
        vec![2; BS as usize].into(),
    );
    fs.memory().set_awaits_repair(true);

    let read = async |at| {
        fs.read_unnoticed(ino, at * BS, 1)
            .await
            .map(|data| data.contiguous()[0])
    };
    assert!(read(1).await.is_err_and(|error| error.is_damage()));
    assert!(
        fs.write(ino, At::Offset(BS), Payload::new(BS, &[3]), false)
            .await
            .is_err_and(|error| error.is_damage())
    );

    let punch = async |from, len| fs.allocate(ino, Allocate::Punch, from, len, true).await;
    for freed in [
        fs.truncate(ino, BS).await.map(drop),
        punch(BS, BS).await,
        punch(BS + 1, 1).await,
    ] {
        assert!(freed.is_err_and(|error| error.is_damage()));
    }

    fs.write(ino, At::Offset(2 * BS), Payload::new(2 * BS, &[3]), false)
        .await
        .unwrap();
    assert_eq!([read(0).await, read(2).await], [Ok(1), Ok(3)]);

    fs.repair_all().await.unwrap();
    fs.memory().set_awaits_repair(false);
    assert_eq!(read(1).await, Ok(0));
}
