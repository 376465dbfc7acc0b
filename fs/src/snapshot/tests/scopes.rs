//! Tests of snapshots that cover only some directories.
//!
//! The model is a listing of each snapshot's directories. The random runs mix it with whole
//! snapshots, moves and links across borders, quotas that come and go, restores and crashes.

use super::Scene;
use crate::ops::LOST_AND_FOUND;
use crate::ops::tests::ROOT;
use crate::planted::{self, Bug};
use crate::restore::Means;
use crate::snapshot::FOREIGN_DIRECTORY;
use crate::testing::crash::Graph;
use crate::testing::losses::{KINDS, lose, lose_any};
use crate::testing::workload::{Listing, Workload, seeds};
use crate::transfer::record::Path;
use crate::transfer::{Difference, Scope};
use crate::{FileKind, FsError, Ino, NewNode, RenameFlags, SetAttributes};
use cluster::config::{Life, Origin, Snapshot, SnapshotPoint, SnapshotScope, Title, is_within};
use cluster::prng::Prng;
use sld::Kind;
use std::collections::BTreeSet;

fn pick<T: Clone>(random: &mut Prng, all: &[T]) -> Option<T> {
    let at = random.below(all.len().max(1) as u64);
    all.get(at as usize).cloned()
}

fn is_below(path: &str, dir: &str) -> bool {
    is_within(path.as_bytes(), dir.as_bytes())
}

fn part_at(dir: &str) -> Scope {
    Scope {
        dir: Path(dir.trim_start_matches('/').to_owned().into()),
        only: None,
    }
}

impl Scene {
    /// A file system with the directories `/apps/wiki/inner`, `/other` and `/plain`. It counts
    /// quotas, but no directory has one yet.
    async fn with_directories() -> Scene {
        let scene = Scene::new(&[16_384, 16_384]).await;
        for path in [
            "/apps",
            "/apps/wiki",
            "/apps/wiki/inner",
            "/other",
            "/plain",
        ] {
            scene.make_at(path, NewNode::Directory).await;
        }
        let quota_file = scene.fs.make_quota_file().await.unwrap();
        scene.fs.memory().change_snapshots(|all| {
            all.quota_file = Some(quota_file.0);
            all.revision += 1;
        });
        scene
    }

    async fn at(&self, path: &str) -> Ino {
        self.fs.lookup_path(path.as_bytes()).await.unwrap().ino
    }

    async fn place_of<'a>(&self, path: &'a str) -> (Ino, &'a [u8]) {
        let (dir, name) = path.rsplit_once('/').unwrap();
        (self.at(dir).await, name.as_bytes())
    }

    async fn make_at(&self, path: &str, node: NewNode<'_>) -> Ino {
        let (dir, name) = self.place_of(path).await;
        let made = self.fs.make(&ROOT, dir, name, node, 0o755).await;
        made.unwrap().ino
    }

    async fn filled_at(&self, path: &str) -> Ino {
        let ino = self.make_at(path, NewNode::File).await;
        self.write(ino, 0..20, 1).await.unwrap();
        ino
    }

    async fn move_to(&self, from: &str, to: &str) {
        let (dir, name) = self.place_of(from).await;
        let (new_dir, new_name) = self.place_of(to).await;
        let flags = RenameFlags::NoReplace;
        let moved = self.fs.rename(&ROOT, dir, name, new_dir, new_name, flags);
        moved.await.unwrap();
    }

    /// Gives a directory a quota, or takes it away.
    async fn toggle_quota(&self, path: &str) {
        let dir = self.at(path).await;
        let tenants = self.fs.memory();
        match self.fs.project_at(dir).await.unwrap() {
            Some(project) => self.fs.dissolve_project(project, tenants).await.unwrap(),
            None => drop(self.fs.add_project(dir, tenants).await.unwrap()),
        }
        self.fs.mark_projects(&mut |_, _, _| {}).await.unwrap();
    }

    fn add_scoped(&self, scope: &SnapshotScope, origin: Origin) -> Snapshot {
        let title = Title {
            origin,
            ..Title::default()
        };
        let number = self
            .fs
            .memory()
            .change_snapshots(|all| all.add_scoped(all.made.next().0.into(), title, scope.clone()));
        self.snapshot(number)
    }

    fn snapshot(&self, number: SnapshotPoint) -> Snapshot {
        self.fs.disk().snapshots().numbered(number).unwrap().clone()
    }

    /// Takes a snapshot of some directories in the steps of the daemon. Returns `None` if that
    /// would refuse.
    async fn take_scoped(&mut self, paths: &[&str]) -> Option<Snapshot> {
        let mut scope = SnapshotScope::default();
        for path in paths {
            let part = self.fs.directory_part(path).await.unwrap()?;
            if self.fs.may_have_strays(&part).await.unwrap() {
                let parts = vec![part.clone()];
                let origin = Origin::Comparison(Life::default());
                let hidden = self.add_scoped(
                    &SnapshotScope {
                        parts,
                        ..SnapshotScope::default()
                    },
                    origin,
                );
                let all = [b"/".to_vec()];
                let marked = self.fs.mark_strays(&hidden, &all, &mut |_, _, _| {}).await;
                self.delete(&[hidden.number].into());
                if marked == Err(FOREIGN_DIRECTORY) {
                    return None;
                }
                marked.unwrap();
            }
            scope.parts.push(part);
        }

        let mut listing = Listing::of(&self.fs).await.unwrap();
        let is_shown = |path: &str, dir: &str| is_below(path, dir) || is_below(dir, path);
        listing
            .0
            .retain(|path, _| paths.iter().any(|dir| is_shown(path, dir)));

        let (scope, _pins) = self.fs.pin_scope(&scope).await.unwrap();
        let snapshot = self.add_scoped(&scope, Origin::Manual);
        self.expected.insert(snapshot.number, listing.into());
        Some(snapshot)
    }

    /// The directories that programs can reach, without the root.
    async fn directories(&self) -> Vec<(String, Ino)> {
        let rescued = format!("/{}", String::from_utf8_lossy(LOST_AND_FOUND));
        let mut all = Vec::new();
        for (path, (found, ..)) in Listing::of(&self.fs).await.unwrap().0 {
            if found.kind == FileKind::Directory && !path.is_empty() && !is_below(&path, &rescued) {
                all.push((path, found.ino));
            }
        }
        all
    }

    /// Takes a whole snapshot, or one of up to two directories with quotas.
    async fn take_any(&mut self, random: &mut Prng) {
        let mut limited = Vec::new();
        for (path, dir) in self.directories().await {
            if self.fs.project_at(dir).await.unwrap().is_some() {
                limited.push(path);
            }
        }

        let first = pick(random, &limited).filter(|_| random.below(6) > 0);
        let Some(first) = first else {
            self.take_snapshot().await;
            return;
        };
        limited.retain(|path| !is_below(path, &first) && !is_below(&first, path));
        let second = pick(random, &limited).filter(|_| random.below(4) == 0);
        let paths = Vec::from_iter([&first].into_iter().chain(&second).map(String::as_str));
        self.take_scoped(&paths).await;
    }

    /// Moves the directory above the wiki, and changes its mode.
    async fn disturb_parent(&self, random: &mut Prng) {
        let (from, to) = match self.fs.lookup_path(b"apps").await {
            Ok(_) => ("/apps", "/moved"),
            Err(_) => ("/moved", "/apps"),
        };
        let change = SetAttributes {
            mode: Some(0o700 + random.below(0o100) as u32),
            ..SetAttributes::default()
        };
        let dir = self.at(from).await;
        self.fs.set_attributes(&ROOT, dir, change).await.unwrap();
        self.move_to(from, to).await;
    }

    /// Restores one directory of a snapshot, or all of a whole one. No name outside may change.
    async fn restore_any(&mut self, random: &mut Prng, context: &str) {
        let Some(number) = pick(random, &self.all()) else {
            return;
        };
        let snapshot = self.snapshot(number);
        let dir = pick(random, &snapshot.scope.paths()).unwrap_or_default();
        let now = self.fs.lookup_path(dir.as_bytes()).await;
        if !now.is_ok_and(|found| found.kind == FileKind::Directory) {
            return;
        }

        let before = Listing::of(&self.fs).await.unwrap();
        let scoped = if dir.is_empty() {
            None
        } else {
            self.take_scoped(&[&dir]).await
        };
        let present = match scoped {
            Some(present) => present.number,
            None => self.take_snapshot().await,
        };
        let present = self.snapshot(present);
        self.require_diff(&snapshot, &present, &dir, context).await;
        self.require_diff(&present, &snapshot, &dir, context).await;

        let means = Means {
            keeps_present: true,
            ..Means::default()
        };
        let quiet = &mut |_: &str, _, _| {};
        let scope = part_at(&dir);
        let plan = self
            .fs
            .plan_restore((&snapshot, &present), &scope, means, quiet);
        let plan = plan.await.expect(context);
        let restored = self.fs.restore(&plan, &|| true, quiet).await;
        assert_eq!(restored.expect(context).failures, [], "{context}");

        let after = Listing::of(&self.fs).await.unwrap();
        let inside = |listing: &Listing| {
            let all = listing.0.iter().filter(|(path, _)| is_below(path, &dir));
            Vec::from_iter(all.map(|(path, (found, contents, _))| {
                (
                    path.clone(),
                    found.mode,
                    found.mtime,
                    blake3::hash(contents),
                )
            }))
        };
        let outside = |listing: &Listing| {
            let all = listing.0.iter().filter(|(path, _)| !is_below(path, &dir));
            Vec::from_iter(all.map(|(path, (found, ..))| (path.clone(), found.ino)))
        };
        let is_restored = inside(&after) == inside(&self.expected[&number]);
        assert!(is_restored, "{context}: {dir} differs from {number:?}");
        assert!(outside(&after) == outside(&before), "{context}");
    }

    /// Requires that a comparison finds the files that have come, gone or changed in a directory.
    async fn require_diff(&self, from: &Snapshot, to: &Snapshot, dir: &str, context: &str) {
        let scope = part_at(dir);
        let lines = self.fs.diff(from, to, &scope, &mut |_, _, _| {}).await;
        let mut reported = BTreeSet::new();
        for line in lines.expect(context) {
            assert!(!matches!(line, Difference::Unreadable(_)), "{context}");
            let name = String::from_utf8_lossy(&line.path().0);
            reported.insert(format!("{dir}/{name}"));
        }

        let files = |snapshot: &Snapshot| {
            let all = self.expected[&snapshot.number].0.iter();
            let all = all.filter(|(path, _)| is_below(path, dir) && path.as_str() != dir);
            Vec::from_iter(all.map(|(path, (found, contents, _))| {
                (path, (found.ino, found.generation), contents)
            }))
        };
        let (old, new) = (files(from), files(to));
        for (own, others) in [(&old, &new), (&new, &old)] {
            for (path, id, contents) in own {
                let is_same = others
                    .iter()
                    .any(|other| (&other.1, &other.2) == (id, contents));
                let mut names = own.iter().chain(others).filter(|other| other.1 == *id);
                let is_reported = names.any(|(name, ..)| reported.contains(*name));
                assert!(is_same || is_reported, "{context}: no line for {path}");
            }
        }
    }

    /// Lets the programs work in a few of the directories.
    async fn choose_directories(&self, workload: &mut Workload) {
        let all = self.directories().await;
        workload.dirs.clear();
        for _ in 0..4 {
            let chosen = pick(&mut workload.random, &all);
            workload.dirs.extend(chosen.map(|(_, dir)| dir));
        }
    }
}

/// Runs some rounds. Each changes quotas and snapshots, runs some operations, and may end in a
/// crash.
async fn run_rounds(seed: u64, rounds: u32, crashes: bool) -> (Scene, Workload) {
    let mut scene = Scene::with_directories().await;
    let mut workload = Workload::new(seed, Vec::new());
    workload.open = None;

    // The borders come later than these files, so some have names on both sides.
    for path in ["/apps/wiki", "/apps/wiki/inner", "/other", "/plain"] {
        workload.dirs.push(scene.at(path).await);
    }
    for _ in 0..50 {
        workload.step(&scene.fs).await.unwrap();
    }
    for path in ["/other", "/apps/wiki"] {
        scene.toggle_quota(path).await;
    }

    for round in 0..rounds {
        let context = format!("seed {seed}, round {round}");
        let random = &mut workload.random;
        match random.below(6) {
            0 | 1 => {
                let (path, _) = pick(random, &scene.directories().await).unwrap();
                scene.toggle_quota(&path).await;
            }
            2 => scene.disturb_parent(random).await,
            3 | 4 => scene.restore_any(random, &context).await,
            _ => {}
        }
        scene.take_any(random).await;
        scene.choose_directories(&mut workload).await;

        let before = scene.record();
        for _ in 0..workload.random.below(60) {
            workload.step(&scene.fs).await.expect(&context);
            match workload.random.below(70) {
                0 | 1 => {
                    let deleted = pick(&mut workload.random, &scene.all());
                    scene.delete(&deleted.into_iter().collect());
                }
                2 | 3 => scene.expire().await,
                4 => scene.collect().await,
                _ => {}
            }
        }
        if crashes && workload.random.below(2) == 0 {
            let graph = Graph::new(&scene.fs.memory().recorded());
            let durable = graph.random_closed(workload.random.below(u64::MAX));
            scene = scene.crashed(&before, &graph, &durable);
        }

        let report = scene.fs.report().await;
        let is_well = report.is_clean() || crashes && report.is_sound();
        assert!(is_well, "{context}: {:?}", report.issues);
        assert_eq!(report.snapshot_gaps, [].into(), "{context}");
        scene.verify(&context).await;
    }
    (scene, workload)
}

async fn run_to_the_end(seed: u64, crashes: bool) {
    let (mut scene, _) = run_rounds(seed, 10, crashes).await;
    let context = format!("seed {seed}");
    scene.expire().await;
    if crashes {
        scene.collect().await;
    }
    scene.verify(&context).await;
    scene.require_tidy(&context).await;
    scene.end(&context).await;
}

#[test]
fn random_operations_change_no_scoped_snapshot() {
    planted::require_found(&[Bug::MoveLeavesNoMark], async || {
        for seed in seeds(6) {
            run_to_the_end(seed, false).await;
        }
    });
}

#[tokio::test]
async fn random_crashes_change_no_scoped_snapshot() {
    for seed in seeds(6) {
        run_to_the_end(1000 + seed, true).await;
    }
}

impl Scene {
    /// Requires that each snapshot shows the right files or errors, and nothing else.
    async fn require_no_lie(&self, context: &str) {
        self.fs.views.lock().clear();
        for (number, expected) in &self.expected {
            let context = format!("{context}, snapshot {number:?}");
            let view = self.fs.as_of(&self.snapshot(*number));
            let readable = Listing::of_readable(&view).await;
            for (path, (_, contents, _)) in &readable.0 {
                let is_right = expected.contents(path) == Some(contents);
                assert!(is_right, "{context}: {path} differs");
            }
            for path in expected.0.keys() {
                let found = view.lookup_path(path.as_bytes()).await;
                assert!(found != Err(FsError::NotFound), "{context}: {path} is gone");
            }
        }
    }
}

#[tokio::test]
async fn random_losses_let_no_scoped_snapshot_lie() {
    for seed in seeds(KINDS.len() as u64) {
        let (mut scene, mut workload) = run_rounds(2000 + seed, 4, false).await;
        let mut kinds = Vec::from(KINDS);
        let image = scene.fs.memory().image();
        kinds.retain(|kind| image.values().any(|(tag, _)| tag.kind == *kind));
        let kind = kinds[seed as usize % kinds.len()];
        let context = format!("seed {seed}, {kind:?}");

        lose_any(&scene.fs, kind, &mut workload.random);
        scene.require_no_lie(&context).await;
        scene.fs.repair_all().await.expect(&context);
        scene.require_no_lie(&format!("{context}, repaired")).await;

        scene.delete(&scene.all());
        let swept = scene.fs.expire(0, true, &mut |_, _, _| {}).await;
        assert!(swept.is_ok(), "{context}");
    }
}

#[tokio::test]
async fn neighbours_pay_nothing() {
    let mut scene = Scene::with_directories().await;
    for path in ["/apps/wiki", "/other"] {
        scene.toggle_quota(path).await;
    }
    let limited = scene.filled_at("/other/file").await;
    let plain = scene.filled_at("/plain/file").await;

    let used = scene.used().await;
    for byte in 2..5 {
        scene.take_scoped(&["/apps/wiki"]).await.unwrap();
        for ino in [limited, plain] {
            scene.write(ino, 0..20, byte).await.unwrap();
        }
    }
    assert_eq!(scene.used().await, used);

    let (dir, name) = scene.place_of("/plain/file").await;
    scene.fs.unlink(&ROOT, dir, name).await.unwrap();
    assert_eq!(scene.used().await, used - 21);
    scene.verify("overwritten").await;
}

/// A file that has left costs only the snapshots that have it.
#[tokio::test]
async fn later_snapshots_forget_a_departed_file() {
    let mut scene = Scene::with_directories().await;
    scene.toggle_quota("/apps/wiki").await;
    let ino = scene.filled_at("/apps/wiki/file").await;
    scene.take_scoped(&["/apps/wiki"]).await.unwrap();
    scene.move_to("/apps/wiki/file", "/plain/file").await;
    scene.write(ino, 0..20, 2).await.unwrap();

    let used = scene.used().await;
    scene.take_scoped(&["/apps/wiki"]).await.unwrap();
    scene.write(ino, 0..20, 3).await.unwrap();
    assert_eq!(scene.used().await, used);
    scene.verify("left").await;
    scene.end("left").await;
}

async fn overwrite_a_stray() {
    let mut scene = Scene::with_directories().await;
    let ino = scene.filled_at("/other/file").await;
    let inner = scene.at("/apps/wiki/inner").await;
    scene.fs.link(ino, inner, b"link").await.unwrap();
    for path in ["/other", "/apps/wiki"] {
        scene.toggle_quota(path).await;
    }

    for byte in 2..4 {
        scene.take_scoped(&["/apps/wiki"]).await.unwrap();
        scene.write(ino, 0..20, byte).await.unwrap();
    }
    scene.verify("overwritten").await;
}

#[test]
fn links_across_a_border_stay_covered() {
    planted::require_found(&[Bug::SearchIgnoresStrays], overwrite_a_stray);
}

#[tokio::test]
async fn a_repaired_directory_stays_covered() {
    for path in ["/apps/wiki", "/apps/wiki/inner"] {
        let mut scene = Scene::with_directories().await;
        scene.toggle_quota("/apps/wiki").await;
        scene.take_scoped(&["/apps/wiki"]).await.unwrap();
        let block = scene.at(path).await.block();
        let tag = scene.fs.memory().image()[&block].0;
        assert_eq!(tag.kind, Kind::Inode);
        lose(&scene.fs, block, Some(tag));
        let report = scene.fs.repair_all().await.unwrap();
        assert_eq!(report.snapshot_gaps.len(), 1);

        let ino = scene.filled_at(&format!("{path}/file")).await;
        let earlier = scene.all();
        scene.take_scoped(&["/apps/wiki"]).await.unwrap();
        scene.delete(&earlier);
        scene.write(ino, 0..20, 2).await.unwrap();
        scene.verify(path).await;
    }
}

/// The snapshot lacks the neighbours, so a restore of their directory would remove them.
#[tokio::test]
async fn nothing_above_the_scope_is_restored() {
    let mut scene = Scene::with_directories().await;
    scene.toggle_quota("/apps/wiki").await;
    let scoped = scene.take_scoped(&["/apps/wiki"]).await.unwrap();
    let present = scene.take_snapshot().await;
    let present = scene.snapshot(present);

    let quiet = &mut |_: &str, _, _| {};
    for scope in ["", "/apps", "/plain"].map(part_at) {
        let sides = (&scoped, &present);
        let plan = scene
            .fs
            .plan_restore(sides, &scope, Means::default(), quiet);
        assert!(matches!(plan.await, Err(FsError::Invalid(_))));
        let lines = scene.fs.diff(&scoped, &present, &scope, quiet).await;
        assert!(matches!(lines, Err(FsError::Invalid(_))));
    }
}
