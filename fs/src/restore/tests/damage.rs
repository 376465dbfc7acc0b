//! Restores that meet damaged blocks and repairs.
//!
//! One rule judges them: each file equals the snapshot or is named, and no file of the snapshot
//! loses its last name.

use super::*;
use crate::testing::losses::{KINDS, lose, lose_any};
use cluster::config::LostRun;
use sld::Kind;

impl Scene {
    /// Restores everything, and applies the rule. `meanwhile` runs after the plan.
    async fn restore_despite_damage(
        &self,
        snapshot: SnapshotPoint,
        lost: &[LostRun],
        meanwhile: impl FnOnce() -> Option<Ino>,
        context: &str,
    ) -> Restored {
        let before = Listing::of_readable(&self.fs).await;
        self.fs.memory().take_snapshot(Default::default());
        let all = self.fs.disk().snapshots();
        let sides = (
            all.first_in(snapshot..=snapshot).unwrap(),
            all.all.last().unwrap(),
        );
        let means = Means {
            lost: lost.to_vec(),
            ..MEANS
        };
        let scope = Scope::default();
        let quiet = &mut |_: &str, _, _| {};
        let plan = match self.fs.plan_restore(sides, &scope, means, quiet).await {
            Ok(plan) => plan,
            Err(error) => {
                let has_root = self.fs.as_of(sides.0).intact_directory(&scope.dir).await;
                assert!(has_root.is_err(), "{context}: {error}");
                return Restored::default();
            }
        };

        let hurt_unnoticed = meanwhile();
        let restored = self.apply(&plan).await;
        let after = Listing::of_readable(&self.fs).await;
        let is_named = |path: &str| {
            restored.failures.iter().any(|(failed, _)| {
                let failed = format!("/{}", String::from_utf8_lossy(&failed.0));
                std::path::Path::new(path).starts_with(failed)
            })
        };

        let wanted = &self.expected[&snapshot];
        let is_hurt = |ino: Ino| {
            let is_directory = |hurt| wanted.files().all(|(_, file, _)| file != hurt);
            hurt_unnoticed.is_some_and(|hurt| hurt == ino || is_directory(hurt))
        };
        for (path, ino, contents) in wanted.files() {
            match after.contents(path) {
                Some(now) if now == contents => continue,
                // A restore cannot know of damage that comes after it has looked.
                None if is_hurt(ino) => continue,
                _ => assert!(is_named(path), "{context}: {path} differs"),
            }
            let has_name = |listing: &Listing| listing.files().any(|(_, own, _)| own == ino);
            assert!(
                has_name(&after) || !has_name(&before) || is_hurt(ino),
                "{context}: {path} is gone"
            );
        }
        if restored.failed == 0 {
            let surplus = after.0.keys().find(|path| !wanted.0.contains_key(*path));
            assert_eq!(surplus, None, "{context}");
        }
        restored
    }

    fn lose_last(&self, ino: Ino, kind: Kind) -> LostRun {
        let image = self.fs.memory().image();
        let blocks = self.blocks_of(ino, kind).into_iter();
        let block = blocks.max_by_key(|block| image[block].0.offset).unwrap();
        lose(&self.fs, block, Some(image[&block].0))
    }
}

/// Loses a block before or during a restore, and restores before and after its repair.
async fn lose_and_restore(seed: u64) {
    let kind = KINDS[seed as usize % KINDS.len()];
    let mut scene = Scene::new(&[8192]).await;
    let root = scene.fs.root();
    let scattered = scene.scattered_file().await;
    let mail = scene.dir(root, "mail").await;
    let name = |number: u64| format!("{number:0>200}");
    for number in 0..30 {
        scene.file_in(mail, &name(number), 1).await;
    }

    let mut workload = Workload::new(seed, vec![scene.dir(root, "random").await]);
    workload.open = None;
    for _ in 0..30 {
        workload.step(&scene.fs).await.unwrap();
    }
    let snapshot = scene.take_snapshot().await;

    scene.write(scattered, 0..300, 2).await.unwrap();
    scene
        .fs
        .unlink(&ROOT, mail, name(1).as_bytes())
        .await
        .unwrap();
    for name in (0..30).step_by(3).map(name) {
        let name = name.as_bytes();
        let rename = scene
            .fs
            .rename(&ROOT, mail, name, root, name, RenameFlags::NoReplace);
        rename.await.unwrap();
    }
    for _ in 0..30 {
        workload.step(&scene.fs).await.unwrap();
    }

    let random = &mut workload.random;
    let moment = random.below(3);
    let context = format!("seed {seed}, {kind:?}, moment {moment}");
    let mut lost = Vec::new();
    let mut lose_one = || {
        let (run, tag) = lose_any(&scene.fs, kind, random);
        lost.push(run);
        Some(Ino(tag.owner))
    };
    if moment == 0 {
        scene
            .restore_despite_damage(snapshot, &[], lose_one, &context)
            .await;
    } else {
        lose_one();
    }
    if moment == 1 {
        scene
            .restore_despite_damage(snapshot, &lost, || None, &context)
            .await;
    }

    scene.fs.repair_all().await.unwrap();
    let context = format!("{context}, repaired");
    scene
        .restore_despite_damage(snapshot, &lost, || None, &context)
        .await;
}

#[tokio::test]
async fn random_losses_let_no_restore_lie() {
    for seed in seeds(28) {
        lose_and_restore(seed).await;
    }
}

/// The file is unchanged, a write has healed it, or a repair has dropped a leaf of its archive.
async fn restore_a_hurt_file() {
    for (kind, is_written) in [
        (Kind::Data, false),
        (Kind::Data, true),
        (Kind::Archive, true),
    ] {
        let mut scene = Scene::new(&[2048]).await;
        let file = scene.scattered_file().await;
        let snapshot = scene.take_snapshot().await;
        let mut lost = Vec::new();
        if kind == Kind::Data {
            lost.push(scene.lose_last(file, kind));
        }
        if is_written {
            for block in (0..400).step_by(2) {
                scene.write(file, block..block + 1, 2).await.unwrap();
            }
            lost.clear();
        }
        if kind == Kind::Archive {
            scene.lose_last(file, kind);
            scene.fs.repair_all().await.unwrap();
        }

        let restored = scene
            .restore_despite_damage(snapshot, &lost, || None, "")
            .await;
        assert_eq!((restored.failed, restored.damaged), (1, 1));
    }
}

#[test]
fn a_restore_names_each_hurt_file() {
    let bugs = [
        Bug::RestoreIgnoresLostBlocks,
        Bug::LostBlockIsUnchanged,
        Bug::RepairLeavesNoMark,
    ];
    planted::require_found(&bugs, restore_a_hurt_file);
}

#[test]
fn files_of_an_unreadable_directory_stay() {
    planted::require_found(&[Bug::RestoreRemovesOldFiles], async || {
        let mut scene = Scene::new(&[512]).await;
        let root = scene.fs.root();
        let inbox = scene.dir(root, "inbox").await;
        let year = scene.dir(inbox, "2026").await;
        scene.file("replaced", 1).await;
        for name in ["a", "bb"] {
            scene.file_in(year, name, 1).await;
        }
        let snapshot = scene.take_snapshot().await;

        let done = scene.dir(root, "done").await;
        scene.file_in(done, "newer", 1).await;
        for (old, dir, new) in [("a", done, "a"), ("bb", root, "replaced")] {
            let [old, new] = [old, new].map(str::as_bytes);
            let rename = scene
                .fs
                .rename(&ROOT, year, old, dir, new, RenameFlags::Replace);
            rename.await.unwrap();
        }
        scene.lose_last(inbox, Kind::Inode);
        scene.fs.repair_all().await.unwrap();

        scene
            .restore_despite_damage(snapshot, &[], || None, "")
            .await;
        let left = ["", "/done", "/done/a", "/inbox", "/inbox/2026", "/replaced"];
        assert_eq!(scene.paths().await, left);
    });
}
