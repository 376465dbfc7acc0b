mod crash;
mod large;
mod scopes;

use super::*;
use crate::Result;
use crate::ops::data::{Allocate, At, Payload};
use crate::ops::tests::{ROOT, fresh};
use crate::planted::{self, Bug};
use crate::testing::crash::Graph;
use crate::testing::workload::{Listing, Workload, seeds};
use crate::upkeep::gc::GcOptions;
use crate::{AccessPolicy, FileKind, NewNode};
use cluster::VecSet;
use cluster::config::{SnapshotPoint, Title};
use sld::testing::{Image, MemoryDisk, Timeline};
use std::collections::BTreeSet;

const BLOCK: u64 = cluster::BLOCK_SIZE as u64;

/// A file system, and what each of its snapshots must show.
pub(crate) struct Scene {
    pub(crate) fs: FileSystem,
    pub(crate) expected: BTreeMap<SnapshotPoint, Arc<Listing>>,
}

/// The disk before some recorded operations.
pub(crate) struct Before(Image, Timeline);

impl Scene {
    pub(crate) async fn new(mirrors: &[u32]) -> Scene {
        Scene {
            fs: fresh(mirrors).await,
            expected: BTreeMap::new(),
        }
    }

    pub(crate) async fn take_snapshot(&mut self) -> SnapshotPoint {
        let listing = Listing::of(&self.fs).await.unwrap();
        let number = self.fs.memory().take_snapshot(Title::default());
        self.expected.insert(number, listing.into());
        number
    }

    pub(crate) fn delete(&mut self, numbers: &VecSet<SnapshotPoint>) {
        self.expected.retain(|number, _| !numbers.contains(number));
        self.fs.memory().change_snapshots(|all| all.delete(numbers));
    }

    pub(crate) fn all(&self) -> VecSet<SnapshotPoint> {
        self.expected.keys().copied().collect()
    }

    pub(crate) async fn expire(&self) {
        if let Some(counter) = self.fs.memory().change_snapshots(|all| all.unswept.take()) {
            assert_eq!(
                self.fs.expire(counter, true, &mut |_, _, _| {}).await,
                Ok(0)
            );
        }
    }

    pub(crate) async fn collect(&self) {
        assert_eq!(
            self.fs
                .collect(GcOptions::default(), &mut |_| true)
                .await
                .unwrap()
                .skipped,
            0
        );
    }

    /// Reads each snapshot through a view that has cached nothing.
    pub(crate) async fn verify(&self, context: &str) {
        for snapshot in &self.fs.disk().snapshots().all {
            let view = self.fs.on(Frozen::as_of(self.fs.shared_disk(), snapshot));
            self.expected[&snapshot.number]
                .require_in(&view, &format!("{context}, snapshot {:?}", snapshot.number))
                .await;
        }
    }

    pub(crate) async fn used(&self) -> u64 {
        let usage = self.fs.disk().usage().await.unwrap();
        usage.blocks - usage.free
    }

    /// Allocates the blocks that the disk keeps for removals.
    async fn take_last_blocks(&self) -> Vec<sld::Extent> {
        let mut taken = Vec::new();
        while let Ok(extent) = self
            .fs
            .disk()
            .alloc_from_reserve(sld::ReserveLeft::Nothing, sld::Use::Meta, None, 1)
            .await
        {
            taken.push(extent);
        }
        taken
    }

    async fn freed_by(&self, numbers: &VecSet<SnapshotPoint>) -> u64 {
        self.fs
            .held(&mut |_, _, _| {})
            .await
            .unwrap()
            .freed_by(numbers, &self.fs.disk().snapshots())
    }

    /// Requires that each block belongs to the superblock, to one live inode, or to the snapshots.
    /// No file may be open.
    pub(crate) async fn require_tidy(&self, context: &str) {
        assert_eq!(self.fs.report().await.issues, [], "{context}");
        let listing = Listing::of(&self.fs).await.unwrap();
        let live = BTreeMap::from_iter(listing.0.values().map(|(found, ..)| (found.ino, found)));
        let mut blocks = 1;
        let quota_file = self.fs.disk().snapshots().quota_file.map(Ino);
        for ino in live.into_keys().chain(quota_file) {
            blocks += 1 + self.fs.inode(ino).await.unwrap().blocks;
        }
        assert_eq!(
            self.used().await,
            blocks + self.freed_by(&self.all()).await,
            "{context}"
        );
    }

    /// Deletes all snapshots, which must leave only the live tree.
    pub(crate) async fn end(&mut self, context: &str) {
        let live = Listing::of(&self.fs).await.unwrap();
        self.delete(&self.all());
        self.expire().await;
        live.require_in(&self.fs, context).await;
        self.require_tidy(context).await;
    }

    pub(crate) fn record(&self) -> Before {
        self.fs.memory().record();
        Before(
            self.fs.memory().image(),
            self.fs.memory().with_timeline(|timeline| timeline.clone()),
        )
    }

    /// The state in which only some recorded versions are durable. No snapshot point may lie among
    /// them.
    pub(crate) fn crashed(
        &self,
        Before(image, timeline): &Before,
        graph: &Graph,
        durable: &BTreeSet<usize>,
    ) -> Scene {
        let sizes = Vec::from_iter(
            self.fs
                .disk()
                .mirrors()
                .into_iter()
                .map(|(_, blocks)| blocks),
        );
        let disk = MemoryDisk::from_image(&sizes, graph.image(image, durable));
        disk.with_timeline(|own| {
            *own = Timeline {
                snapshots: self.fs.disk().snapshots(),
                ..timeline.clone()
            };
            for version in durable {
                own.write(graph.versions[*version].block);
            }
        });

        Scene {
            fs: self.fs.on(disk),
            expected: self.expected.clone(),
        }
    }

    pub(crate) async fn file(&self, name: &str, blocks: u64) -> Ino {
        let ino = self
            .fs
            .make(&ROOT, self.fs.root(), name.as_bytes(), NewNode::File, 0o644)
            .await
            .unwrap()
            .ino;
        self.write(ino, 0..blocks, 1).await.unwrap();
        ino
    }

    pub(crate) async fn write(
        &self,
        ino: Ino,
        blocks: std::ops::Range<u64>,
        byte: u8,
    ) -> Result<()> {
        let bytes = vec![byte; ((blocks.end - blocks.start) * BLOCK) as usize];
        self.fs
            .write(
                ino,
                At::Offset(blocks.start * BLOCK),
                Payload::new(0, &bytes),
                false,
            )
            .await
            .map(drop)
    }

    pub(crate) fn blocks_of(&self, ino: Ino, kind: Kind) -> Vec<BlockNo> {
        self.fs
            .memory()
            .image()
            .into_iter()
            .filter(|(_, (tag, _))| (tag.owner, tag.kind) == (ino.0, kind))
            .map(|(at, _)| at)
            .collect()
    }

    /// A file whose tree has several nodes.
    pub(crate) async fn scattered_file(&self) -> Ino {
        let ino = self.file("scattered", 0).await;
        for block in (0..400).step_by(2) {
            self.write(ino, block..block + 1, block as u8 | 1)
                .await
                .unwrap();
        }
        ino
    }
}

/// Each round changes the snapshots, runs some operations, and may end in a crash.
async fn run_randomly(seed: u64, crashes: bool) {
    let mut scene = Scene::new(&[8192, 8192]).await;
    let mut workload = Workload::new(seed, vec![scene.fs.root()]);
    for round in 0..10 {
        let context = format!("seed {seed}, round {round}");
        if workload.random.below(4) > 0 {
            scene.take_snapshot().await;
        }

        let before = scene.record();
        for _ in 0..workload.random.below(60) {
            workload.step(&scene.fs).await.expect(&context);
            match workload.random.below(70) {
                0 | 1 => scene.delete(
                    &scene
                        .all()
                        .into_iter()
                        .filter(|_| workload.random.below(3) == 0)
                        .collect(),
                ),
                2 | 3 => scene.expire().await,
                4 => scene.collect().await,
                _ => {}
            }
        }

        let graph = Graph::new(&scene.fs.memory().recorded());
        if crashes && workload.random.below(2) == 0 {
            scene = scene.crashed(
                &before,
                &graph,
                &graph.random_closed(workload.random.below(u64::MAX)),
            );
            workload.open = Some(Vec::new());
        }

        let report = scene.fs.report().await;
        assert!(
            if crashes {
                report.is_sound()
            } else {
                report.is_clean()
            },
            "{context}: {:?}",
            report.issues
        );

        scene.verify(&context).await;
        // No program can reach a directory whose name a crash has taken.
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
    scene.expire().await;
    if crashes {
        scene.collect().await;
        scene.verify(&context).await;
    }

    scene.require_tidy(&context).await;
    scene.end(&context).await;
}

#[tokio::test]
async fn random_operations_change_no_snapshot() {
    for seed in seeds(6) {
        run_randomly(seed, false).await;
    }
}

#[tokio::test]
async fn random_crashes_change_no_snapshot() {
    for seed in seeds(12) {
        run_randomly(1000 + seed, true).await;
    }
}

#[tokio::test]
async fn removals_and_reads_copy_no_file() {
    let mut scene = Scene::new(&[4096]).await;
    let small = scene.file("small", 30).await;
    let large = scene.file("large", 700).await;
    scene.take_snapshot().await;

    let used = scene.used().await;
    scene.fs.keep_access_times(crate::AccessTimes {
        policy: AccessPolicy::Always,
        ..Default::default()
    });

    let before = scene.fs.attributes(small).await.unwrap().atime;
    scene.fs.read(small, 0, 1).await.unwrap();
    scene.fs.set_access_times().await;
    assert!(scene.fs.attributes(small).await.unwrap().atime > before && scene.used().await == used);

    for name in ["small", "large"] {
        scene
            .fs
            .unlink(&ROOT, scene.fs.root(), name.as_bytes())
            .await
            .unwrap();
    }

    // The root and the large file each get a copy of the inode, and an archive.
    assert_eq!(scene.used().await, used + 4);
    assert_eq!(
        [small, large].map(|ino| scene.blocks_of(ino, Kind::Kept).len()),
        [0, 1]
    );
    scene.verify("removed").await;
    scene.end("removed").await;
}

/// The record of a file's last name can lie in the block beside the inode. The commit replaces only
/// the inode's free.
#[tokio::test]
async fn an_inode_has_its_own_free() {
    let scene = Scene::new(&[64]).await;
    let ino = scene.file("file", 0).await;
    let mut tx = scene.fs.transaction();
    for block in ino.0 - 1..=ino.0 + 1 {
        tx.free(ino.object(), BlockNo::unpack(block), &[]);
    }
    assert_eq!(tx.len(), 3);
}

#[tokio::test]
async fn a_full_disk_spares_the_snapshot() {
    let mut scene = Scene::new(&[1024]).await;
    let old = scene.file("old", 700).await;
    let root = scene.fs.root();
    let filler = scene.file("filler", 0).await;
    scene.take_snapshot().await;
    assert_eq!(scene.write(old, 0..700, 2).await, Err(FsError::NoSpace));
    assert_eq!(scene.write(filler, 0..9, 2).await, Err(FsError::NoSpace));

    let rest = scene.take_last_blocks().await;
    assert_eq!(
        scene.fs.unlink(&ROOT, root, b"old").await,
        Err(FsError::NoSpace)
    );

    for extent in rest {
        scene.fs.disk().unalloc(extent);
    }
    scene.verify("full").await;
    scene.require_tidy("full").await;
    scene.end("full").await;
    scene.write(old, 0..700, 2).await.unwrap();
}

#[tokio::test]
async fn full_disks_remove_files_under_snapshots() {
    let mut scene = Scene::new(&[2048]).await;
    let root = scene.fs.root();
    let dir = scene
        .fs
        .make(&ROOT, root, b"dir", crate::NewNode::Directory, 0o755)
        .await
        .unwrap()
        .ino;
    scene
        .fs
        .make(&ROOT, dir, b"small", crate::NewNode::File, 0o644)
        .await
        .unwrap();

    let (_, log, filler) = (
        scene.file("large", 600).await,
        scene.file("log", 20).await,
        scene.file("filler", 0).await,
    );
    scene.take_snapshot().await;
    assert_eq!(scene.write(filler, 0..2048, 2).await, Err(FsError::NoSpace));
    assert_eq!(
        scene
            .fs
            .stat_fs()
            .await
            .map(|stat| (stat.available, stat.free)),
        Ok((0, 32))
    );

    assert_eq!(
        scene.fs.truncate(log, 21 * BLOCK).await,
        Err(FsError::NoSpace)
    );

    scene.fs.truncate(log, 0).await.unwrap();
    scene.fs.unlink(&ROOT, dir, b"small").await.unwrap();
    scene.fs.rmdir(&ROOT, root, b"dir").await.unwrap();
    scene.fs.unlink(&ROOT, root, b"large").await.unwrap();
    scene.verify("removed").await;
    scene.require_tidy("removed").await;
    scene.end("removed").await;
}

/// The records of a large file need new blocks for their tree.
#[tokio::test]
async fn expiry_finishes_a_removal_that_lacked_space() {
    let mut scene = Scene::new(&[1024]).await;
    let old = scene.scattered_file().await;
    let filler = scene.file("filler", 0).await;
    scene.write(old, 400..800, 1).await.unwrap();
    scene.take_snapshot().await;
    scene
        .fs
        .open(old, crate::OpenFlags::default())
        .await
        .unwrap();
    scene
        .fs
        .unlink(&ROOT, scene.fs.root(), b"scattered")
        .await
        .unwrap();
    assert_eq!(scene.write(filler, 0..1024, 2).await, Err(FsError::NoSpace));

    let rest = scene.take_last_blocks().await;
    scene.fs.close(old).await.unwrap();
    assert!(scene.fs.attributes(old).await.is_ok());
    for extent in rest {
        scene.fs.disk().unalloc(extent);
    }

    scene.verify("full").await;
    scene.end("full").await;
}

/// The program waits for its next daemon, so no node has the file open.
#[tokio::test]
async fn expiry_spares_a_crashed_daemons_open_file() {
    let mut scene = Scene::new(&[256]).await;
    let ino = scene.file("file", 4).await;
    scene.take_snapshot().await;
    scene
        .fs
        .open(ino, crate::OpenFlags::default())
        .await
        .unwrap();
    scene
        .fs
        .unlink(&ROOT, scene.fs.root(), b"file")
        .await
        .unwrap();

    let mut scene = scene.crashed(&scene.record(), &Graph::default(), &BTreeSet::new());
    scene.delete(&scene.all());
    scene.expire().await;
    assert_eq!(
        scene.fs.attributes(ino).await.map(|found| found.size),
        Ok(4 * BLOCK)
    );
    scene.collect().await;
    scene.require_tidy("collected").await;
}

#[tokio::test]
async fn a_late_sweep_stops_no_writer() {
    let mut scene = Scene::new(&[1024]).await;
    let ino = scene.file("hot", 1).await;
    scene.take_snapshot().await;
    for round in 0..300_u32 {
        let number = scene.take_snapshot().await;
        scene.write(ino, 0..1, round as u8).await.unwrap();
        scene.delete(&[number].into());
    }
    scene.verify("unswept").await;
    scene.end("unswept").await;
}

#[tokio::test]
async fn deletions_free_what_was_promised() {
    for deleted in 1..8 {
        let mut scene = Scene::new(&[1024]).await;
        let kept = scene.file("kept", 40).await;
        let _gone = scene.file("gone", 20).await;
        scene.take_snapshot().await;
        scene.write(kept, 0..10, 2).await.unwrap();
        scene.take_snapshot().await;
        scene.write(kept, 5..20, 3).await.unwrap();
        scene
            .fs
            .unlink(&ROOT, scene.fs.root(), b"gone")
            .await
            .unwrap();
        scene.take_snapshot().await;
        scene.fs.truncate(kept, 8 * BLOCK).await.unwrap();

        let numbers = VecSet::from_iter(
            (1..=3)
                .filter(|number| deleted >> (number - 1) & 1 == 1)
                .map(SnapshotPoint),
        );
        let used = scene.used().await;
        let promised = scene.freed_by(&numbers).await;
        scene.delete(&numbers);
        scene.expire().await;
        assert!(
            promised > 0 && used - scene.used().await == promised,
            "{numbers:?}"
        );
        scene.verify("deleted").await;
    }
}

async fn expire_with_an_old_view() {
    let mut scene = Scene::new(&[256]).await;
    let kept = scene.file("kept", 4).await;
    let _gone = scene.file("gone", 4).await;
    let old = scene.fs.disk().snapshots();
    scene.take_snapshot().await;
    scene.write(kept, 0..2, 2).await.unwrap();
    scene
        .fs
        .unlink(&ROOT, scene.fs.root(), b"gone")
        .await
        .unwrap();

    let new = scene
        .fs
        .memory()
        .with_timeline(|timeline| std::mem::replace(&mut timeline.snapshots, old));
    scene.collect().await;
    scene
        .fs
        .memory()
        .with_timeline(|timeline| timeline.snapshots = new);
    scene.verify("old view").await;
}

#[test]
fn a_late_node_expires_nothing_new() {
    planted::require_found(&[Bug::OldView], expire_with_an_old_view);
}

async fn repair_a_tree() {
    let mut scene = Scene::new(&[1024]).await;
    let ino = scene.scattered_file().await;
    scene.take_snapshot().await;
    for block in (0..400).step_by(8) {
        scene
            .fs
            .allocate(ino, Allocate::Punch, block * BLOCK, BLOCK, true)
            .await
            .unwrap();
    }

    let contents = async || {
        scene
            .fs
            .read_unnoticed(ino, 0, u32::MAX)
            .await
            .unwrap()
            .contiguous()
    };
    let before = contents().await;
    for leaf in scene.blocks_of(ino, Kind::Extents) {
        scene.fs.memory().damage(leaf);
    }

    assert_eq!(scene.fs.repair_all().await.unwrap().issues, []);
    assert!(contents().await == before);
    scene.verify("repaired").await;
    scene.end("repaired").await;
}

#[test]
fn a_repair_tells_kept_from_live_blocks() {
    planted::require_found(&[Bug::RepairIgnoresArchive], repair_a_tree);
}

/// Each block that only snapshots need fails once. They then report errors, and never show other
/// bytes.
#[tokio::test]
async fn damaged_archives_spare_the_live_tree() {
    let mut whole = Scene::new(&[1024]).await;
    let ino = whole.scattered_file().await;
    let gone = whole.file("gone", 3).await;
    whole.take_snapshot().await;
    whole.write(ino, 0..300, 2).await.unwrap();
    whole
        .fs
        .unlink(&ROOT, whole.fs.root(), b"gone")
        .await
        .unwrap();

    let before = whole.record();
    let live = Listing::of(&whole.fs).await.unwrap();
    let victims = [
        whole.blocks_of(ino, Kind::Archive),
        whole.blocks_of(gone, Kind::Removed),
    ]
    .concat();
    assert!(victims.len() > 3);

    for victim in victims {
        let mut scene = whole.crashed(&before, &Graph::default(), &BTreeSet::new());
        let context = format!("block {victim}");
        scene.fs.memory().damage(victim);
        assert!(!scene.fs.report().await.is_sound(), "{context}");
        assert_eq!(scene.fs.repair_all().await.unwrap().issues, [], "{context}");

        live.require_in(&scene.fs, &context).await;
        let view = scene.fs.as_of(&scene.fs.disk().snapshots().all[0]);
        assert!(
            Listing::of(&view)
                .await
                .is_err_and(|error| error.is_damage()),
            "{context}"
        );
        scene.end(&context).await;
    }
}

#[tokio::test]
async fn a_write_replaces_a_damaged_old_block() {
    let mut scene = Scene::new(&[256]).await;
    let ino = scene.file("file", 3).await;
    scene.take_snapshot().await;
    scene
        .fs
        .memory()
        .damage(scene.blocks_of(ino, Kind::Data)[1]);
    scene.write(ino, 0..3, 2).await.unwrap();

    let view = scene.fs.as_of(&scene.fs.disk().snapshots().all[0]);
    let read = async |block| {
        view.read_unnoticed(ino, block * BLOCK, 1)
            .await
            .map(|data| data.contiguous()[0])
            .ok()
    };
    assert_eq!(
        [read(0).await, read(1).await, read(2).await],
        [Some(1), None, Some(1)]
    );
    scene.end("overwritten").await;
}

/// Only an inode points to its archive, and all paths of all snapshots begin at the root.
#[tokio::test]
async fn snapshots_outlive_a_damaged_inode() {
    for is_root in [true, false] {
        let mut scene = Scene::new(&[1024]).await;
        let ino = scene.scattered_file().await;
        scene.take_snapshot().await;
        scene
            .write(ino, 0..300, 2)
            .await
            .and(scene.fs.truncate(ino, 350 * BLOCK).await)
            .unwrap();
        scene.file("new", 1).await;
        scene
            .fs
            .memory()
            .damage(if is_root { scene.fs.root() } else { ino }.block());
        assert_eq!(scene.fs.repair_all().await.unwrap().issues, []);
        scene.verify("repaired").await;
        scene.end("repaired").await;
    }
}
