//! Tests of restores: random ones, all their crash states, and the space that they need.

mod change_times;
mod damage;

use super::*;
use crate::ops::data::Allocate;
use crate::ops::tests::ROOT;
use crate::ops::tests::exhaustive::{OPERATIONS, perform};
use crate::ops::{Flags, LOST_AND_FOUND};
use crate::planted::{self, Bug};
use crate::snapshot::tests::Scene;
use crate::testing::crash::Graph;
use crate::testing::workload::{Listing, Workload, seeds};
use crate::transfer::Scope;
use crate::transfer::record::Path;
use crate::{FileKind, FsError, NewNode, RenameFlags};
use cluster::config::SnapshotPoint;

const MEANS: Means = Means {
    keeps_present: true,
    dead: BTreeSet::new(),
    lost: Vec::new(),
};

fn scope(dir: &'static str) -> Scope {
    Scope {
        dir: Path(dir.as_bytes().into()),
        ..Scope::default()
    }
}

/// Each path with all that a restore brings back, and the first path of its inode.
fn essence(listing: &Listing) -> Vec<(String, String, bytes::Bytes)> {
    let mut first = std::collections::BTreeMap::new();
    let all = listing.0.iter().map(|(path, (found, contents, xattrs))| {
        let first = first.entry(found.ino).or_insert(path);
        let xattrs = blake3::hash(&xattrs.concat());
        (
            path.clone(),
            format!(
                "{:?}",
                (found.mode, found.uid, found.gid, found.mtime, xattrs, first)
            ),
            contents.clone(),
        )
    });
    all.collect()
}

impl Scene {
    /// Takes a snapshot of the present, and plans a restore.
    async fn plan(&mut self, snapshot: SnapshotPoint, scope: &Scope, means: Means) -> Plan {
        let present = self.take_snapshot().await;
        let keeps_present = means.keeps_present;
        let all = self.fs.disk().snapshots();
        let [snapshot, taken] =
            [snapshot, present].map(|number| all.first_in(number..=number).unwrap());
        let plan = self
            .fs
            .plan_restore((snapshot, taken), scope, means, &mut |_, _, _| {})
            .await
            .unwrap();
        if !keeps_present {
            self.delete(&[present].into());
        }

        plan
    }

    async fn apply(&self, plan: &Plan) -> Restored {
        self.fs
            .restore(plan, &|| true, &mut |_, _, _| {})
            .await
            .unwrap()
    }

    /// Restores everything, which must succeed within the planned space. Returns the number of
    /// blocks that this has taken.
    async fn restore(&mut self, snapshot: SnapshotPoint, means: Means, context: &str) -> u64 {
        let plan = self.plan(snapshot, &Scope::default(), means).await;
        let used = self.used().await;
        assert_eq!(self.apply(&plan).await.failures, [], "{context}");
        self.require_as_in(snapshot, context).await;
        let taken = self.used().await.saturating_sub(used);
        assert!(
            taken <= plan.counts.blocks + plan.counts.blocks / 4 + 8,
            "{context}: {taken} blocks for {:?}",
            plan.counts
        );
        taken
    }

    async fn require_as_in(&self, snapshot: SnapshotPoint, context: &str) {
        let found = essence(&Listing::of(&self.fs).await.unwrap());
        let wanted = essence(&self.expected[&snapshot]);
        let differing = found
            .iter()
            .zip(&wanted)
            .find(|(found, wanted)| found != wanted);
        let differing =
            differing.map(|(found, wanted)| [found, wanted].map(|(path, facts, _)| (path, facts)));
        assert_eq!((differing, found.len()), (None, wanted.len()), "{context}");
    }

    async fn dir(&self, above: Ino, name: &str) -> Ino {
        self.fs
            .make(&ROOT, above, name.as_bytes(), NewNode::Directory, 0o755)
            .await
            .unwrap()
            .ino
    }

    async fn file_in(&self, dir: Ino, name: &str, blocks: u64) -> Ino {
        let ino = self
            .fs
            .make(&ROOT, dir, name.as_bytes(), NewNode::File, 0o644)
            .await
            .unwrap()
            .ino;
        self.write(ino, 0..blocks, name.len() as u8).await.unwrap();
        ino
    }

    async fn remove_tree(&self, above: Ino, name: &str) {
        let below = format!("/{name}/");
        for path in Listing::of(&self.fs)
            .await
            .unwrap()
            .0
            .keys()
            .filter(|path| path.starts_with(&below))
        {
            let dir = self.fs.lookup(above, name.as_bytes()).await.unwrap().ino;
            self.fs
                .unlink(&ROOT, dir, &path.as_bytes()[below.len()..])
                .await
                .unwrap();
        }

        self.fs.rmdir(&ROOT, above, name.as_bytes()).await.unwrap();
    }

    async fn paths(&self) -> Vec<String> {
        Listing::of(&self.fs).await.unwrap().0.into_keys().collect()
    }
}

/// Each round works at random, and then restores one of the snapshots. A crash may end the restore,
/// which then runs again.
async fn restore_randomly(seed: u64) {
    let mut scene = Scene::new(&[12_288, 12_288]).await;
    let mut workload = Workload::new(seed, vec![scene.fs.root()]);
    for round in 0..6 {
        let context = format!("seed {seed}, round {round}");
        for _ in 0..2 {
            let most = [3, 50, 50][workload.random.below(3) as usize];
            for _ in 0..workload.random.below(most) {
                workload.step(&scene.fs).await.expect(&context);
            }
            if scene.all().is_empty() || workload.random.below(2) == 0 {
                scene.take_snapshot().await;
            }
        }

        let all = Vec::from_iter(scene.all());
        let snapshot = all[workload.random.below(all.len() as u64) as usize];
        let means = Means {
            keeps_present: workload.random.below(3) > 0,
            ..MEANS
        };
        if workload.random.below(2) == 0 {
            let plan = scene.plan(snapshot, &Scope::default(), means.clone()).await;
            let before = scene.record();
            scene.apply(&plan).await;
            let graph = Graph::new(&scene.fs.memory().recorded());
            scene = scene.crashed(
                &before,
                &graph,
                &graph.random_closed(workload.random.below(u64::MAX)),
            );
            workload.open = Some(Vec::new());

            let report = scene.fs.report().await;
            assert!(report.is_sound(), "{context}: {:?}", report.issues);
            assert_eq!(report.snapshot_gaps, [].into(), "{context}");
            if workload.random.below(2) == 0 {
                scene.collect().await;
            }
        }

        scene.restore(snapshot, means, &context).await;
        scene.verify(&context).await;
        scene.delete(
            &scene
                .all()
                .into_iter()
                .filter(|_| workload.random.below(3) == 0)
                .collect(),
        );
        scene.expire().await;
        scene.verify(&context).await;

        let live = Listing::of(&scene.fs)
            .await
            .unwrap()
            .0
            .into_values()
            .map(|(found, ..)| found);
        workload.dirs = live
            .filter(|found| found.kind == FileKind::Directory)
            .map(|found| found.ino)
            .take(4)
            .collect();
    }

    let context = format!("seed {seed}");
    workload.close_all(&scene.fs).await;
    scene.collect().await;
    scene.verify(&context).await;
    scene.end(&context).await;
}

#[tokio::test]
async fn random_restores_change_no_snapshot() {
    for seed in seeds(8) {
        restore_randomly(seed).await;
    }
}

/// Runs something, and requires that each state after a crash keeps all snapshots, and that a
/// restore ends it well.
async fn check_crashes(scene: &mut Scene, context: &str, run: impl AsyncFnOnce(&Scene)) -> usize {
    let before = scene.record();
    run(scene).await;
    let graph = Graph::new(&scene.fs.memory().recorded());
    let states = graph.all_closed(100_000).expect("few enough states");
    for (state, collects) in states
        .iter()
        .flat_map(|state| [(state, false), (state, true)])
    {
        let mut scene = scene.crashed(&before, &graph, state);
        let context = format!("{context}, versions {state:?}, {collects}");
        scene.verify(&context).await;
        let report = scene.fs.report().await;
        assert!(report.is_sound(), "{context}: {:?}", report.issues);
        assert_eq!(report.snapshot_gaps, [].into(), "{context}");

        if collects {
            scene.collect().await;
            scene.restore(SnapshotPoint(1), MEANS, &context).await;
        }

        // A record that shares a block with the file goes wrong when the file overwrites the block,
        // and frees it.
        if let Ok(file) = scene.fs.lookup(scene.fs.root(), b"a").await {
            let _ = scene.write(file.ino, 0..1, 9).await;
            let _ = scene.fs.truncate(file.ino, 0).await;
        }
        scene.delete(&[SnapshotPoint(2)].into());
        scene.expire().await;
        scene.collect().await;
        scene.verify(&context).await;
        scene.end(&context).await;
    }

    states.len()
}

async fn prepare() -> (Scene, Ino) {
    let mut scene = Scene::new(&[96]).await;
    let dir = scene.dir(scene.fs.root(), "dir").await;
    scene.file("a", 2).await;
    scene.file("b", 1).await;
    scene.take_snapshot().await;
    (scene, dir)
}

async fn crash_restores() {
    let length = std::env::var("PULSAR_CRASH_LENGTH").map_or(1, |length| length.parse().unwrap());
    let mut states = 0;
    for number in 0..OPERATIONS.pow(length) {
        let operations =
            Vec::from_iter((0..length).map(|digit| number / OPERATIONS.pow(digit) % OPERATIONS));
        let (mut scene, dir) = prepare().await;
        for (operation, byte) in operations.iter().zip(2..) {
            let _ = perform(&scene.fs, dir, *operation, byte).await;
        }

        let plan = scene.plan(SnapshotPoint(1), &Scope::default(), MEANS).await;
        states += check_crashes(&mut scene, &format!("{operations:?}"), async |scene| {
            drop(scene.apply(&plan).await)
        })
        .await;
    }

    println!("{states} crash states");
    assert!(states > 100);
}

#[test]
fn no_crash_spoils_a_restore() {
    planted::require_found(
        &[Bug::PointerBeforeRelease, Bug::FreeBeforeReturn],
        crash_restores,
    );
}

#[test]
fn crashed_revivals_leave_no_orphans() {
    planted::require_found(&[Bug::RevivalBeforeEntry], async || {
        let (mut scene, _) = prepare().await;
        scene.fs.unlink(&ROOT, scene.fs.root(), b"a").await.unwrap();
        let plan = scene.plan(SnapshotPoint(1), &Scope::default(), MEANS).await;
        let before = scene.record();
        scene.apply(&plan).await;

        let graph = Graph::new(&scene.fs.memory().recorded());
        for state in graph.all_closed(1000).unwrap() {
            let scene = scene.crashed(&before, &graph, &state);
            scene.collect().await;
            assert_eq!(
                scene.fs.lookup(scene.fs.root(), LOST_AND_FOUND).await,
                Err(FsError::NotFound),
                "{state:?}"
            );
        }
    });
}

#[test]
fn later_changes_keep_returned_blocks() {
    planted::require_found(
        &[Bug::OverwriteIgnoresReturn, Bug::FreeIgnoresReturn],
        async || {
            // A write, a truncation and a removal, before and after a further snapshot.
            for (operation, snapshot_points) in
                [(9, false), (9, true), (11, false), (11, true), (7, false)]
            {
                let (mut scene, dir) = prepare().await;
                let file = scene.fs.lookup(scene.fs.root(), b"a").await.unwrap().ino;
                scene.write(file, 0..2, 2).await.unwrap();
                scene.restore(SnapshotPoint(1), MEANS, "first").await;
                if snapshot_points {
                    scene.take_snapshot().await;
                }
                let run =
                    async |scene: &Scene| perform(&scene.fs, dir, operation, 3).await.unwrap();
                check_crashes(&mut scene, &format!("{operation}, {snapshot_points}"), run).await;
            }
        },
    );
}

#[tokio::test]
async fn removed_trees_return_without_copies() {
    let mut scene = Scene::new(&[4096]).await;
    let root = scene.fs.root();
    let home = scene.dir(scene.fs.root(), "home").await;
    for number in 0..300 {
        scene.file_in(home, &format!("{number}"), number % 3).await;
    }

    let large = scene.file_in(home, "large", 3000).await;
    let snapshot = scene.take_snapshot().await;
    scene.remove_tree(root, "home").await;
    assert!(scene.used().await > 4096 * 88 / 100);
    assert!(scene.restore(snapshot, MEANS, "").await < 20);
    assert_eq!(scene.fs.lookup(home, b"large").await.unwrap().ino, large);
    scene.verify("").await;
    scene.end("").await;
}

#[tokio::test]
async fn overwritten_files_return_without_lasting_space() {
    let mut scene = Scene::new(&[2000]).await;
    let files = [scene.file("a", 400).await, scene.file("b", 400).await];
    let snapshot = scene.take_snapshot().await;
    for (file, block) in files
        .iter()
        .flat_map(|file| (0..400).step_by(20).map(move |block| (file, block)))
    {
        scene.write(*file, block..block + 20, 7).await.unwrap();
    }

    assert!(scene.restore(snapshot, MEANS, "").await < 10);
    scene.verify("").await;

    // A second restore finds nothing to do.
    assert_eq!(
        scene.plan(snapshot, &Scope::default(), MEANS).await.counts,
        Counts::default()
    );
    scene.end("").await;
}

/// A program overwrites files until the snapshot's copies have filled the file system.
#[tokio::test]
async fn overwritten_files_return_without_free_space() {
    let mut scene = Scene::new(&[600]).await;
    let mut files = Vec::new();
    for number in 0..70 {
        files.push(scene.file(&format!("{number}"), 4).await);
    }

    let snapshot = scene.take_snapshot().await;
    let mut spoiled = 0;
    while scene.write(files[spoiled], 0..4, 7).await.is_ok() {
        spoiled += 1;
    }

    let plan = scene
        .plan(
            snapshot,
            &Scope::default(),
            Means {
                keeps_present: false,
                ..MEANS
            },
        )
        .await;
    assert!(
        plan.counts.modified >= spoiled as u64 && plan.counts.blocks < 4,
        "{:?} for {spoiled} files",
        plan.counts
    );
    assert_eq!(scene.apply(&plan).await.failures, []);
    scene.require_as_in(snapshot, "").await;
    scene.verify("").await;
}

#[tokio::test]
async fn changed_files_in_unchanged_directories_return() {
    for top in ["", "outer"] {
        let mut scene = Scene::new(&[200]).await;
        let outer = scene.dir(scene.fs.root(), "outer").await;
        let file = scene.file_in(scene.dir(outer, "inner").await, "f", 2).await;
        let snapshot = scene.take_snapshot().await;
        scene.write(file, 1..3, 9).await.unwrap();
        let plan = scene.plan(snapshot, &scope(top), MEANS).await;
        scene.apply(&plan).await;
        scene.require_as_in(snapshot, top).await;
    }
}

/// A restore must copy a removed inode that may not return.
fn copying(ino: Ino) -> Means {
    Means {
        dead: [ino].into(),
        ..Means::default()
    }
}

#[tokio::test]
async fn the_plan_counts_copies() {
    let mut scene = Scene::new(&[2000]).await;
    let file = scene.file("a", 400).await;
    let snapshot = scene.take_snapshot().await;
    scene.fs.unlink(&ROOT, scene.fs.root(), b"a").await.unwrap();
    let Counts { added, blocks, .. } = scene
        .plan(snapshot, &Scope::default(), copying(file))
        .await
        .counts;
    assert!(added == 1 && (401..410).contains(&blocks), "{blocks}");
}

#[tokio::test]
async fn files_outside_the_scope_stay() {
    let mut scene = Scene::new(&[500]).await;
    let root = scene.fs.root();
    let dir = scene.dir(scene.fs.root(), "dir").await;
    let moved = scene.file_in(dir, "moved", 2).await;
    let inner = scene.dir(dir, "inner").await;
    scene.file_in(inner, "f", 1).await;

    let guarded = scene.file("guarded", 1).await;
    let snapshot = scene.take_snapshot().await;
    for name in [&b"moved"[..], b"inner"] {
        scene
            .fs
            .rename(&ROOT, dir, name, root, name, RenameFlags::NoReplace)
            .await
            .unwrap();
    }

    scene.write(moved, 0..1, 9).await.unwrap();
    scene.fs.link(guarded, dir, b"link").await.unwrap();
    let immutable = Flags {
        is_immutable: true,
        is_append_only: false,
    };
    for ino in [guarded, dir] {
        scene.fs.set_flags(ino, immutable).await.unwrap();
    }

    let plan = scene.plan(snapshot, &scope("dir"), MEANS).await;
    assert_eq!(scene.apply(&plan).await.failures, []);
    let wanted = [
        "",
        "/dir",
        "/dir/inner",
        "/dir/inner/f",
        "/dir/moved",
        "/guarded",
        "/inner",
        "/inner/f",
        "/moved",
    ];

    assert_eq!(scene.paths().await, wanted);
    let listing = Listing::of(&scene.fs).await.unwrap().0;
    assert_eq!(
        (listing["/moved"].1[0], &listing["/dir/moved"].1),
        (9, &scene.expected[&snapshot].0["/dir/moved"].1)
    );
    assert_eq!(
        [scene.fs.flags(guarded).await, scene.fs.flags(dir).await],
        [Ok(immutable), Ok(Flags::default())]
    );
}

#[tokio::test]
async fn a_dead_directory_gets_a_new_inode() {
    let mut scene = Scene::new(&[500]).await;
    let root = scene.fs.root();
    let home = scene.dir(scene.fs.root(), "home").await;
    let file = scene.file_in(home, "f", 100).await;
    let snapshot = scene.take_snapshot().await;
    scene.remove_tree(root, "home").await;
    scene
        .restore(
            snapshot,
            Means {
                dead: [home].into(),
                ..MEANS
            },
            "",
        )
        .await;
    let new = scene.fs.lookup(root, b"home").await.unwrap().ino;
    assert!(new != home && scene.fs.lookup(new, b"f").await.unwrap().ino == file);
}

#[tokio::test]
async fn a_failed_restore_keeps_the_present_file() {
    let mut scene = Scene::new(&[700]).await;
    let root = scene.fs.root();
    let large = scene.file("large", 400).await;
    scene.file("small", 1).await;

    let snapshot = scene.take_snapshot().await;
    for name in ["large", "small"] {
        scene.fs.unlink(&ROOT, root, name.as_bytes()).await.unwrap();
    }

    let newer = scene.file("large", 1).await;
    scene
        .fs
        .allocate(
            scene.file("junk", 1).await,
            Allocate::Reserve,
            0,
            1 << 16,
            true,
        )
        .await
        .unwrap();

    let plan = scene
        .plan(snapshot, &Scope::default(), copying(large))
        .await;
    assert_eq!(
        scene.apply(&plan).await.failures,
        [(Path("large".into()), FsError::NoSpace)]
    );
    assert_eq!(scene.paths().await, ["", "/large", "/small"]);
    assert_eq!(scene.fs.lookup(root, b"large").await.unwrap().ino, newer);
    scene.end("").await;
}

#[tokio::test]
async fn names_after_the_plan_stay() {
    let mut scene = Scene::new(&[200]).await;
    let root = scene.fs.root();
    scene.file("a", 1).await;
    let snapshot = scene.take_snapshot().await;
    scene.fs.unlink(&ROOT, root, b"a").await.unwrap();

    let newer = scene.dir(root, "newer").await;
    let plan = scene.plan(snapshot, &Scope::default(), MEANS).await;
    scene.file("a", 2).await;
    scene.file_in(newer, "unsaved", 1).await;

    let failures = scene.apply(&plan).await.failures;
    assert_eq!(
        failures,
        [
            (Path("a".into()), FsError::Exists),
            (Path("newer".into()), FsError::NotEmpty)
        ]
    );
    assert_eq!(scene.paths().await, ["", "/a", "/newer", "/newer/unsaved"]);
}
