//! Takes and restores snapshots while a copy is stale. After the revert, every snapshot must show
//! its own contents or an error, and so must all that comes from it.

use super::*;
use crate::ops::Detail;
use crate::testing::workload::Listing;
use crate::transfer::Difference;
use crate::upkeep::frozen::Frozen;
use cluster::VecSet;
use cluster::config::Lapse;

/// Small mirrors, so that the parts of one file lie in several.
const SMALL_MIRRORS: [u32; 96] = [512; 96];

impl Stale {
    /// Records the lapse of some mirrors, as the cluster does.
    fn note_lapse(&self, reverted: &Scene, mirrors: VecSet<MirrorId>) {
        let whole = self.1.snapshots.made;
        reverted.fs.memory().change_snapshots(|all| {
            let lapse = Lapse {
                mirrors,
                whole,
                last: all.made,
                ..Lapse::default()
            };
            all.lapses.all.push(lapse);
        });
    }

    /// Reverts some mirrors. Those in the middle of a resync keep a part of their later blocks.
    fn revert_mirrors(&self, scene: &Scene, random: &mut Prng) -> Scene {
        let share = 2 + random.below(5);
        let all = scene.fs.disk().mirrors().into_iter().map(|(id, _)| id);
        let mirrors = VecSet::from_iter(all.filter(|_| random.below(share) == 0));
        let is_resyncing = random.below(2) == 0;
        let reverted = self.revert_blocks(scene, |block, _| {
            mirrors.contains(&block.mirror) && !(is_resyncing && random.below(2) == 0)
        });
        self.note_lapse(&reverted, mirrors);
        reverted
    }
}

/// Restores a snapshot, and returns the paths that have failed.
async fn restore(scene: &mut Scene, number: SnapshotPoint) -> Result<Vec<String>> {
    let present = scene.fs.memory().take_snapshot(Default::default());
    let plan = plan(&scene.fs, number, present).await;
    scene.delete(&[present].into());
    let restored = scene
        .fs
        .restore(&plan?, &|| true, &mut |_, _, _| {})
        .await?;
    let paths = restored
        .failures
        .iter()
        .map(|(path, _)| path_in_listing(path));
    Ok(paths.collect())
}

fn path_in_listing(path: &crate::transfer::record::Path) -> String {
    let path = format!("/{}", String::from_utf8_lossy(&path.0));
    path.trim_end_matches('/').into()
}

fn is_among(path: &str, tops: &[String]) -> bool {
    let is_below = |top: &String| path == top || path.starts_with(&format!("{top}/"));
    tops.iter().any(is_below)
}

/// Reads one path of a snapshot, and panics if that succeeds with a wrong result.
async fn read_path(view: &FileSystem, listing: &Listing, path: &str, place: &str) -> Result<()> {
    let (old, bytes, _) = &listing.0[path];
    if let Some((above, name)) = path.rsplit_once('/') {
        let named = view.lookup(listing.0[above].0.ino, name.as_bytes()).await?;
        assert_eq!(named.ino, old.ino, "{place}");
    }
    let found = view.attributes(old.ino).await?;
    let facts = |of: &Attributes| (of.size, of.mtime, of.mode, of.uid);
    assert_eq!(facts(&found), facts(old), "{place}");

    match old.kind {
        FileKind::File => {
            // One bad block must not hide the wrong contents of another.
            let mut result = Ok(());
            for (at, part) in (0..).step_by(BLOCK_SIZE).zip(bytes.chunks(BLOCK_SIZE)) {
                match view.read_unnoticed(old.ino, at, BLOCK_SIZE as u32).await {
                    Ok(read) => assert!(read.contiguous() == part, "{place} differs at {at}"),
                    Err(error) => result = Err(error),
                }
            }
            result?;
        }
        FileKind::Directory => {
            let mut count = 0;
            let mut note = |entry: crate::DirEntry| {
                let child = format!("{path}/{}", String::from_utf8_lossy(&entry.name));
                assert!(listing.0.contains_key(&child), "{place} has gained {child}");
                count += 1;
                true
            };
            let read = view.read_directory_unnoticed(old.ino, 2, &mut note, Detail::Names);
            read.await?;
            let is_child = |other: &&String| other.rsplit_once('/').is_some_and(|it| it.0 == path);
            assert_eq!(count, listing.0.keys().filter(is_child).count(), "{place}");
        }
        _ => assert!(view.read_link(old.ino).await? == *bytes, "{place}"),
    }
    Ok(())
}

/// The number of paths that were right, and of those that have failed.
#[derive(Debug, Default)]
struct Reads {
    right: usize,
    failed: usize,
}

/// Requires that each path of a snapshot is right, or fails with `EIO`.
async fn judge(scene: &Scene, number: SnapshotPoint, context: &str) -> Reads {
    let snapshot = snapshot_of(&scene.fs, number);
    let view = scene
        .fs
        .on(Frozen::as_of(scene.fs.shared_disk(), &snapshot));
    let listing = &scene.expected[&number];
    let mut reads = Reads::default();
    for path in listing.0.keys() {
        let place = format!("{context}, snapshot {number:?}, {path}");
        match read_path(&view, listing, path, &place).await {
            Ok(()) => reads.right += 1,
            Err(error) => {
                assert!(error.is_damage(), "{place}: {error}");
                reads.failed += 1;
            }
        }
    }
    reads
}

async fn judge_all(scene: &Scene, context: &str) {
    for number in scene.all() {
        judge(scene, number, context).await;
    }
}

/// Requires that a comparison names each file with other contents, or fails.
async fn judge_diff(scene: &Scene, from: SnapshotPoint, to: SnapshotPoint, context: &str) {
    let fs = &scene.fs;
    let [older, newer] = [from, to].map(|number| snapshot_of(fs, number));
    let everything = Scope::default();
    let Ok(lines) = fs
        .diff(&older, &newer, &everything, &mut |_, _, _| {})
        .await
    else {
        return;
    };

    let mut named = Vec::new();
    for line in &lines {
        let is_top = line.path().0.is_empty();
        if !is_top || matches!(line, Difference::Unreadable(_)) {
            named.push(path_in_listing(line.path()));
        }
        if let Difference::Renamed(old, new) = line {
            named.extend([old, new].map(path_in_listing));
        }
    }

    // One line can stand for all names of an inode.
    let then = &scene.expected[&from].0;
    let now = &scene.expected[&to].0;
    let is_named = |ino| {
        let mut all = then.iter().chain(now);
        all.any(|(path, (found, ..))| found.ino == ino && is_among(path, &named))
    };
    for (path, (old, bytes, _)) in then {
        if now.get(path).is_none_or(|(_, later, _)| later != bytes) {
            assert!(is_named(old.ino), "{context}, {from:?}..{to:?}, {path}");
        }
    }
}

/// Requires that a restore gives each file its old contents, or names it.
async fn judge_restore(scene: &mut Scene, number: SnapshotPoint, context: &str) {
    let Ok(failed) = restore(scene, number).await else {
        return;
    };
    for (path, (old, bytes, _)) in &scene.expected[&number].0 {
        if old.kind != FileKind::File || is_among(path, &failed) {
            continue;
        }
        let place = format!("{context}, restore of {number:?}, {path}");
        let file = scene.fs.lookup_path(path.as_bytes()).await.expect(&place);
        let read = scene.fs.read_unnoticed(file.ino, 0, u32::MAX).await;
        assert!(read.expect(&place).contiguous() == *bytes, "{place}");
    }
}

/// Runs random operations, and often overwrites the same few blocks. Damage fails some of them.
async fn work(scene: &Scene, workload: &mut Workload, busy: Ino) {
    for _ in 0..12 {
        let _ = workload.step(&scene.fs).await;
    }
    overwrite(scene, &mut workload.random, busy).await;
}

async fn overwrite(scene: &Scene, random: &mut Prng, busy: Ino) {
    for _ in 0..random.below(5) {
        let block = random.below(6);
        let byte = random.below(256) as u8;
        let _ = scene.write(busy, block..block + 1, byte).await;
    }
}

/// Works, and takes, restores or deletes a snapshot.
async fn live_on(scene: &mut Scene, workload: &mut Workload, busy: Ino) {
    work(scene, workload, busy).await;
    let all = Vec::from_iter(scene.all());
    let some = all[workload.random.below(all.len() as u64) as usize];
    match workload.random.below(6) {
        0 | 1 => assert_eq!(restore(scene, some).await, Ok(Vec::new())),
        2 if all.len() > 1 => {
            scene.delete(&[some].into());
            scene.expire().await;
        }
        _ => _ = scene.take_snapshot().await,
    }
}

/// Reverts after an outage, and judges all snapshots. Returns the reads of those from the outage.
async fn judge_outage(seed: u64) -> Reads {
    let mut scene = Scene::new(&SMALL_MIRRORS).await;
    let mut workload = Workload::new(seed, vec![scene.fs.root()]);
    workload.open = None;
    let busy = scene.file("busy", 6).await;
    scene.take_snapshot().await;
    for _ in 0..5 {
        live_on(&mut scene, &mut workload, busy).await;
    }
    let stale = Stale::of(&scene);
    for _ in 0..4 {
        live_on(&mut scene, &mut workload, busy).await;
    }

    // The disk in memory refuses no wrong pointers, so only overwrites come before the repair.
    let mut scene = stale.revert_mirrors(&scene, &mut workload.random);
    judge_all(&scene, &format!("seed {seed}, before the repair")).await;
    if seed % 2 == 1 {
        overwrite(&scene, &mut workload.random, busy).await;
    }

    let found = repair_as_cluster(&scene.fs).await;
    let context = format!("seed {seed}");
    let mut of_outage = Reads::default();
    for number in scene.all() {
        let reads = judge(&scene, number, &context).await;
        if number > stale.1.snapshots.made {
            of_outage.right += reads.right;
            of_outage.failed += reads.failed;
        } else if reads.failed > 0 {
            count_failures(&scene, number, &found, &context).await;
        }
    }

    // The copies that later writes make must not turn an old block into a proven one.
    overwrite(&scene, &mut workload.random, busy).await;
    let all = Vec::from_iter(scene.all());
    for pair in all.windows(2) {
        judge_diff(&scene, pair[0], pair[1], &context).await;
    }

    // Nothing repairs a long symbolic link, and its removal would need that refusal too.
    if found.is_sound() {
        work(&scene, &mut workload, busy).await;
        for number in all {
            judge_restore(&mut scene, number, &context).await;
        }
    }
    judge_all(&scene, &format!("seed {seed}, at the end")).await;
    of_outage
}

#[tokio::test]
async fn snapshots_show_their_contents_or_fail() {
    let mut all = Reads::default();
    for seed in seeds(8) {
        let reads = judge_outage(seed).await;
        all.right += reads.right;
        all.failed += reads.failed;
    }
    assert!(all.right > 0 && all.failed > 0, "{all:?}");
}

/// A file of one block with two snapshots, which have `OLD` and `NEW`.
async fn two_versions() -> (Scene, Ino, [SnapshotPoint; 2]) {
    let mut scene = Scene::new(&[BLOCKS]).await;
    let file = scene.file("file", 2).await;
    let first = scene.take_snapshot().await;
    write_block(&scene.fs, file, 1, NEW).await;
    let second = scene.take_snapshot().await;
    (scene, file, [first, second])
}

/// The second copy of the first version is young enough to pass for the second version.
#[tokio::test]
async fn restored_blocks_fool_no_later_snapshot() {
    let (mut scene, file, [first, second]) = two_versions().await;
    let stale = Stale::of(&scene);
    restore(&mut scene, first).await.unwrap();
    write_block(&scene.fs, file, 1, 3).await;

    let now = scene.fs.memory().image();
    let has_contents = |block, byte| {
        now.get(&block)
            .is_some_and(|(_, data)| data[..] == [byte; BLOCK_SIZE])
    };
    let reverted = stale.revert_blocks(&scene, |block, _| {
        !has_contents(block, OLD) && !has_contents(block, 3)
    });

    repair_as_cluster(&reverted.fs).await;
    judge(&reverted, second, "the second").await;
}

/// The archive says that the old contents are back, and the block or the inode does not know.
#[tokio::test]
async fn half_a_restore_fools_no_other() {
    for undone in [Kind::Data, Kind::Inode] {
        let (mut scene, file, [first, _]) = two_versions().await;
        let stale = Stale::of(&scene);
        restore(&mut scene, first).await.unwrap();
        let mut reverted = stale.revert(&scene, |kind| kind == Some(undone));

        repair_as_cluster(&reverted.fs).await;
        write_block(&reverted.fs, file, 1, 3).await;
        let found = reverted.fs.report().await;
        count_failures(&reverted, first, &found, &format!("{undone:?}")).await;
        judge_restore(&mut reverted, first, &format!("{undone:?}")).await;
    }
}

/// Writes into reserved blocks join runs across the border between two leaves.
#[tokio::test]
async fn outages_leave_no_holes_between_leaves() {
    let mut scene = Scene::new(&SMALL_MIRRORS).await;
    let file = scene.file("image", 0).await;
    let size = PIECES * STRIDE * BLOCK_SIZE as u64;
    let reserved = scene.fs.allocate(file, Allocate::Reserve, 0, size, false);
    reserved.await.unwrap();
    for piece in 0..PIECES {
        write_block(&scene.fs, file, piece * STRIDE, OLD).await;
    }
    let stale = Stale::of(&scene);
    for piece in (0..PIECES).filter(|piece| piece % 8 > 0) {
        let rest = piece * STRIDE + 1..(piece + 1) * STRIDE;
        scene.write(file, rest, NEW).await.unwrap();
    }
    let number = scene.take_snapshot().await;

    for leaf in scene.blocks_of(file, Kind::Extents) {
        let reverted = stale.revert_blocks(&scene, |block, _| block == leaf);
        stale.note_lapse(&reverted, [leaf.mirror].into());
        judge(&reverted, number, &format!("{leaf:?}")).await;
    }
}

/// Its inode proves that a file has not changed since a snapshot that the stale copy has.
#[tokio::test]
async fn unchanged_files_outlast_a_lapse() {
    let mut scene = Scene::new(&SMALL_MIRRORS).await;
    let changed = scene.file("changed", 2).await;
    let unchanged = scene.file("unchanged", 2).await;
    scene.take_snapshot().await;
    let stale = Stale::of(&scene);
    write_block(&scene.fs, changed, 1, NEW).await;
    let number = scene.take_snapshot().await;

    let data = [changed, unchanged]
        .map(|file| scene.blocks_of(file, Kind::Data))
        .concat();
    let mirrors = VecSet::from_iter(data.iter().map(|block| block.mirror));
    let reverted = stale.revert_blocks(&scene, |block, _| mirrors.contains(&block.mirror));
    stale.note_lapse(&reverted, mirrors);

    let reads = judge(&reverted, number, "the outage").await;
    assert_eq!((reads.right, reads.failed), (2, 1));
}
