//! Reverts only some blocks under snapshots. A snapshot must then show its contents or an error,
//! and the check must name each file with an error.

mod outages;

use super::*;
use crate::restore::{Means, Plan};
use crate::snapshot::tests::Scene;
use crate::testing::workload::{Workload, seeds};
use crate::transfer::Scope;
use crate::{Attributes, FileKind};
use cluster::config::Snapshot;
use sld::testing::Timeline;

/// The disk when a copy falls behind.
struct Stale(Image, Timeline);

impl Stale {
    fn of(scene: &Scene) -> Stale {
        let disk = scene.fs.memory();
        Stale(
            disk.image(),
            disk.with_timeline(|timeline| timeline.clone()),
        )
    }

    /// Reverts the blocks that `goes_back` picks by their present tags. The snapshots stay, because
    /// the configuration has them.
    fn revert(&self, scene: &Scene, mut goes_back: impl FnMut(Option<Kind>) -> bool) -> Scene {
        self.revert_blocks(scene, |_, kind| goes_back(kind))
    }

    fn revert_blocks(
        &self,
        scene: &Scene,
        mut goes_back: impl FnMut(BlockNo, Option<Kind>) -> bool,
    ) -> Scene {
        let now = Stale::of(scene);
        let mut image = Image::default();
        let mut timeline = now.1.clone();
        for block in BTreeSet::from_iter(self.0.keys().chain(now.0.keys())) {
            let kind = now.0.get(block).map(|(tag, _)| tag.kind);
            let side = if goes_back(*block, kind) { self } else { &now };
            image.extend(side.0.get(block).map(|stored| (*block, stored.clone())));
            let counter = side.1.counters.get(block).copied().unwrap_or(1);
            timeline.counters.insert(*block, counter);
        }

        let mirrors = scene.fs.disk().mirrors().into_iter();
        let sizes = Vec::from_iter(mirrors.map(|(_, blocks)| blocks));
        let disk = MemoryDisk::from_image(&sizes, image);
        disk.with_timeline(|own| *own = timeline);
        disk.revert();
        disk.set_awaits_repair(true);
        disk.lose(FlushTarget::All);
        Scene {
            fs: scene.fs.on(disk),
            expected: scene.expected.clone(),
        }
    }
}

const BLOCKS: u32 = 32_768;

fn snapshot_of(fs: &FileSystem, number: SnapshotPoint) -> Snapshot {
    let all = fs.disk().snapshots();
    all.first_in(number..=number).unwrap().clone()
}

/// Reads one file of a snapshot, and panics if that succeeds with wrong contents.
async fn read(view: &FileSystem, place: &str, old: &Attributes, bytes: &Bytes) -> Result<()> {
    let found = view.attributes(old.ino).await?;
    assert_eq!((found.size, found.mtime), (old.size, old.mtime), "{place}");
    if old.kind == FileKind::File {
        let read = view.read_unnoticed(old.ino, 0, u32::MAX).await?;
        assert!(read.contiguous() == *bytes, "{place} has other contents");
    }
    Ok(())
}

/// Requires that each file of a snapshot is right, or fails and is reported. Returns the number of
/// failures.
async fn count_failures(scene: &Scene, number: SnapshotPoint, found: &Report, why: &str) -> usize {
    let view = scene.fs.as_of(&snapshot_of(&scene.fs, number));
    let is_reported = |ino| {
        let gaps = found.snapshot_gaps.get(&ino);
        gaps.is_some_and(|gaps| gaps.contains(&number))
    };

    let listing = &scene.expected[&number].0;
    let mut failures = 0;
    for (path, (old, bytes, _)) in listing {
        let place = format!("{why}, snapshot {number:?}, {path}");
        if let Err(error) = read(&view, &place, old, bytes).await {
            assert!(is_reported(old.ino), "{place}: {error}");
            failures += 1;
        } else if let Some((above, name)) = path.rsplit_once('/') {
            let dir = listing[above].0.ino;
            match view.lookup(dir, name.as_bytes()).await {
                Ok(named) => assert_eq!(named.ino, old.ino, "{place}"),
                Err(error) => {
                    let is_reported = is_reported(dir) || is_reported(old.ino);
                    assert!(error.is_damage() && is_reported, "{place}: {error}");
                    failures += 1;
                }
            }
        }
    }
    failures
}

/// Requires that the only damage is that of long symbolic links. Nothing else has their targets.
async fn require_repaired(fs: &FileSystem, found: &Report, context: &str) {
    for issue in found.issues.iter().filter(|issue| issue.is_damage()) {
        let kind = fs.load_owner(issue.ino).await.map(|inode| inode.kind());
        assert_eq!(kind, Ok(FileKind::Symlink), "{context}: {issue:?}");
    }
}

/// Runs random operations between snapshots, before and after a copy falls behind. Returns the
/// snapshots from before that.
async fn outage(seed: u64, expires: bool) -> (Scene, Stale, Vec<SnapshotPoint>) {
    let mut scene = Scene::new(&[BLOCKS]).await;
    let mut workload = Workload::new(seed, vec![scene.fs.root()]);
    workload.open = None;
    let mut stale = None;
    let mut older = Vec::new();
    for round in 0..5 {
        for _ in 0..30 {
            workload.step(&scene.fs).await.unwrap();
        }
        if round == 2 {
            stale = Some(Stale::of(&scene));
        } else if round < 4 {
            // A schedule goes on during an outage, so new copies take the places of expired ones.
            if round == 3 && expires {
                scene.delete(&[older.remove(0)].into());
                scene.expire().await;
            }
            let number = scene.take_snapshot().await;
            older.extend(stale.is_none().then_some(number));
        }
    }
    (scene, stale.unwrap(), older)
}

#[tokio::test]
async fn the_check_names_what_snapshots_lose() {
    let mut failures = 0;
    for seed in seeds(20) {
        let (scene, stale, older) = outage(seed, seed % 2 == 0).await;
        let mut random = Prng::new(seed);
        let mut reverted = stale.revert(&scene, |_| random.below(2) == 0);
        let context = format!("seed {seed}");

        let found = repair_as_cluster(&reverted.fs).await;
        require_repaired(&reverted.fs, &found, &context).await;
        for number in older {
            failures += count_failures(&reverted, number, &found, &context).await;
        }

        // No record may own a block twice, or one of a live file.
        reverted.delete(&reverted.all());
        reverted.expire().await;
        collect_all(&reverted.fs).await;
        let left = reverted.fs.report().await;
        require_repaired(&reverted.fs, &left, &context).await;
    }
    assert!(failures > 0, "no seed has lost a copy");
}

#[tokio::test]
async fn snapshots_get_their_stray_copies_back() {
    for seed in seeds(20) {
        let (scene, stale, older) = outage(seed, false).await;
        let mut random = Prng::new(seed);
        let goes_back = |kind| random.below(2) == 0 && kind != Some(Kind::Kept);
        let reverted = stale.revert(&scene, goes_back);
        let context = format!("seed {seed}");

        // An administrator may run the collector before the repair begins.
        if seed % 2 == 1 {
            collect_all(&reverted.fs).await;
        }
        let found = repair_as_cluster(&reverted.fs).await;
        for number in older {
            let view = reverted.fs.as_of(&snapshot_of(&reverted.fs, number));
            reverted.expected[&number].require_in(&view, &context).await;
            let mut gaps = found.snapshot_gaps.values();
            assert!(gaps.all(|gaps| !gaps.contains(&number)), "{context}");
        }
    }
}

#[tokio::test]
async fn torn_snapshots_show_no_false_holes() {
    let SplitFile { fs, file, before } = SplitFile::new().await;
    let mut scene = Scene {
        fs,
        expected: BTreeMap::new(),
    };
    let number = scene.take_snapshot().await;
    let stale = Stale(before, Timeline::default());
    let reverted = stale.revert(&scene, |kind| kind == Some(Kind::Inode));

    let found = repair_as_cluster(&reverted.fs).await;
    assert_eq!(found.snapshot_gaps, [(file, [number].into())].into());
    let view = reverted.fs.as_of(&snapshot_of(&reverted.fs, number));
    for block in (0..PIECES).map(|piece| piece * STRIDE) {
        assert!(!has_block(&view, file, block, 0).await, "block {block}");
    }
}

/// The inode and its archive revert, so only the block itself shows that it has changed.
#[tokio::test]
async fn restores_notice_overwrites_that_reverts_hide() {
    for has_lost_copy in [false, true] {
        let mut scene = Scene::new(&[BLOCKS]).await;
        let fs = &scene.fs;
        let made = fs.make(&ROOT, fs.root(), b"file", NewNode::File, 0o644);
        let file = made.await.unwrap().ino;
        write_block(fs, file, 1, OLD).await;
        let number = scene.take_snapshot().await;
        let stale = Stale::of(&scene);
        write_block(&scene.fs, file, 1, NEW).await;

        let mut reverted = stale.revert(&scene, |kind| match kind {
            Some(Kind::Data) => false,
            Some(Kind::Kept) => has_lost_copy,
            _ => true,
        });
        let present = reverted.take_snapshot().await;
        assert!(plan(&reverted.fs, number, present).await.is_err());

        repair_as_cluster(&reverted.fs).await;
        let present = reverted.take_snapshot().await;
        let fs = &reverted.fs;
        let plan = plan(fs, number, present).await.unwrap();
        let restored = fs.restore(&plan, &|| true, &mut |_, _, _| {}).await;
        assert_eq!(restored.unwrap().failures.len(), usize::from(has_lost_copy));
        assert_eq!(has_block(fs, file, 1, OLD).await, !has_lost_copy);
    }
}

async fn plan(fs: &FileSystem, number: SnapshotPoint, present: SnapshotPoint) -> Result<Plan> {
    let means = Means {
        keeps_present: true,
        dead: BTreeSet::new(),
        lost: Vec::new(),
    };
    let snapshots = (&snapshot_of(fs, number), &snapshot_of(fs, present));
    let everything = Scope::default();
    fs.plan_restore(snapshots, &everything, means, &mut |_, _, _| {})
        .await
}

#[tokio::test]
async fn equal_snapshots_add_no_work() {
    let mut reads = Vec::new();
    for count in [2, 40] {
        let mut scene = Scene::new(&[BLOCKS]).await;
        let fs = &scene.fs;
        let made = fs.make(&ROOT, fs.root(), b"file", NewNode::File, 0o644);
        let file = made.await.unwrap().ino;
        write_block(fs, file, 1, OLD).await;
        for _ in 0..count {
            scene.take_snapshot().await;
        }
        write_block(&scene.fs, file, 1, NEW).await;

        let reverted = Stale::of(&scene).revert(&scene, |_| false);
        repair_as_cluster(&reverted.fs).await;
        reads.push(reverted.fs.memory().reads());
    }
    assert_eq!(reads[0], reads[1]);
}
