//! Removing and replacing damaged inodes, freeing in the background, and retries after the node was
//! cut off.

use super::{ROOT, clock};
use crate::ops::data::{Allocate, At, Payload, Seek, Terms};
use crate::ops::xattr::SetMode;
use crate::ops::*;
use crate::testing::crash::Graph;
use crate::testing::fixture::{CutOff, Fixture, fixture};
use crate::{NewNode, OpenFlags, RenameFlags, SetAttributes, SetTime};
use cluster::BLOCK_SIZE;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

async fn fill(f: &Fixture, ino: Ino, blocks: u64) {
    let data = vec![7; blocks as usize * BLOCK_SIZE];
    f.fs.write(ino, At::Offset(0), Payload::new(0, &data), false)
        .await
        .unwrap();
}

/// A block of an inode that holds a structure of this kind.
fn owned(f: &Fixture, ino: Ino, kind: Kind) -> BlockNo {
    let image = f.disk.image();
    let mut found = image.iter().filter(|(block, (tag, _))| {
        tag.kind == kind && tag.owner == ino.0 && **block != ino.block()
    });
    *found.next().unwrap().0
}

async fn rename(f: &Fixture, from: &[u8], to: &[u8], flags: RenameFlags) -> Result<()> {
    f.fs.rename(&ROOT, f.fs.root(), from, f.fs.root(), to, flags)
        .await
}

#[tokio::test]
async fn damaged_files_can_be_replaced() {
    let f = fixture(&[4000]).await;
    let root = f.fs.root();
    for name in [&b"a"[..], b"b", b"c"] {
        let ino = f.file(name).await;
        fill(&f, ino, 3).await;
        f.disk.damage(ino.block());
        let looked_up = f.fs.lookup(root, name).await;
        assert!(
            looked_up.as_ref().is_err_and(FsError::is_damage),
            "{looked_up:?}"
        );
        assert!(
            f.fs.attributes(ino).await.is_err()
                && f.fs.open(ino, OpenFlags::default()).await.is_err()
        );

        let stand_in = f.fs.lookup_damaged(root, name).await.unwrap().unwrap();
        assert_eq!(
            (stand_in.ino, stand_in.kind, stand_in.mode & 0o7777),
            (ino, crate::FileKind::File, 0)
        );
    }

    let good = f.file(b"good").await;
    fill(&f, good, 2).await;
    assert_eq!(f.fs.lookup_damaged(root, b"good").await, Ok(None));
    let free = f.disk_free().await;

    // A damaged file cannot be moved or exchanged, is not mistaken for a directory, and is not
    // silently replaced by a new file.
    assert!(
        rename(&f, b"a", b"x", RenameFlags::Replace)
            .await
            .unwrap_err()
            .is_damage()
    );
    assert!(
        rename(&f, b"good", b"a", RenameFlags::Exchange)
            .await
            .unwrap_err()
            .is_damage()
    );
    assert_eq!(
        rename(&f, b"good", b"a", RenameFlags::NoReplace).await,
        Err(FsError::Exists)
    );
    assert_eq!(
        f.fs.rmdir(&ROOT, root, b"a").await,
        Err(FsError::NotDirectory)
    );
    assert!(
        f.fs.make(&ROOT, root, b"a", NewNode::File, 0o644)
            .await
            .unwrap_err()
            .is_damage()
    );

    f.fs.make(&ROOT, root, b"dir", NewNode::Directory, 0o755)
        .await
        .unwrap();
    assert_eq!(
        rename(&f, b"dir", b"a", RenameFlags::Replace).await,
        Err(FsError::NotDirectory)
    );

    f.fs.rmdir(&ROOT, root, b"dir").await.unwrap();

    f.fs.unlink(&ROOT, root, b"a").await.unwrap();
    assert_eq!(f.fs.lookup(root, b"a").await, Err(FsError::NotFound));
    rename(&f, b"good", b"b", RenameFlags::Replace)
        .await
        .unwrap();
    assert_eq!(f.fs.lookup(root, b"b").await.unwrap().ino, good);
    assert_eq!(f.fs.lookup(root, b"good").await, Err(FsError::NotFound));

    f.file(b"new").await;
    rename(&f, b"new", b"c", RenameFlags::Whiteout)
        .await
        .unwrap();
    assert_eq!(f.fs.lookup(root, b"c").await.unwrap().size, 0);
    assert_eq!(
        f.disk_free().await,
        free - 2,
        "damaged inodes keep their blocks; a file and a whiteout are new"
    );

    let data =
        f.fs.read(good, 0, 2 * BLOCK_SIZE as u32)
            .await
            .unwrap()
            .contiguous()
            .to_vec();
    assert!(data.iter().all(|byte| *byte == 7));
}

#[tokio::test]
async fn directories_of_damaged_files_can_be_removed() {
    let f = fixture(&[4000]).await;
    let dir =
        f.fs.make(&ROOT, f.fs.root(), b"dir", NewNode::Directory, 0o755)
            .await
            .unwrap()
            .ino;
    let file =
        f.fs.make(&ROOT, dir, b"f", NewNode::File, 0o644)
            .await
            .unwrap()
            .ino;
    f.disk.damage(file.block());
    assert_eq!(
        f.fs.rmdir(&ROOT, f.fs.root(), b"dir").await,
        Err(FsError::NotEmpty)
    );
    f.fs.unlink(&ROOT, dir, b"f").await.unwrap();
    f.fs.rmdir(&ROOT, f.fs.root(), b"dir").await.unwrap();
}

#[tokio::test]
async fn damaged_files_can_be_removed() {
    let f = fixture(&[20_000]).await;
    let root = f.fs.root();
    for (round, kind) in [
        Kind::Attribute,
        Kind::Extents,
        Kind::Attribute,
        Kind::Extents,
    ]
    .into_iter()
    .enumerate()
    {
        let ino = f.file(b"f").await;
        f.fs.set_xattr(ino, b"user.long", &[1; 9000], SetMode::Any)
            .await
            .unwrap();

        // Write every other block, so that the tree has nodes of its own.
        for at in 0..400 {
            f.fs.write(
                ino,
                At::Offset(at * 2 * BLOCK_SIZE as u64),
                Payload::new(0, b"x"),
                false,
            )
            .await
            .unwrap();
        }

        f.disk.damage(owned(&f, ino, kind));
        let free = f.disk_free().await;
        if round < 2 {
            f.fs.unlink(&ROOT, root, b"f").await.unwrap();
        } else {
            f.file(b"new").await;
            rename(&f, b"new", b"f", RenameFlags::Replace)
                .await
                .unwrap();
            assert_eq!(f.fs.lookup(root, b"f").await.unwrap().size, 0);
            f.unlink(b"f").await;
        }

        assert_eq!(f.fs.lookup(root, b"f").await, Err(FsError::NotFound));
        assert_eq!(f.disk_free().await, free, "the file's blocks are unknown");
        assert_eq!(f.fs.attributes(ino).await.unwrap().nlink, 0);
    }
}

#[tokio::test]
async fn unlink_returns_before_large_files_are_freed() {
    let f = fixture(&[20_000]).await;
    f.fs.free_in_background();
    let free = f.disk_free().await;
    let ino = f.file(b"f").await;
    fill(&f, ino, 5000).await;

    let used = f.disk_free().await;
    f.unlink(b"f").await;
    assert_eq!(f.disk_free().await, used, "nothing is freed yet");

    // A query of the free space waits until the file is freed.
    assert_eq!(f.fs.stat_fs().await.unwrap().free, free);
    assert!(!f.fs.free_removed().await);

    // A damaged file is removed anyway, and does not keep others from being freed.
    let bad = f.file(b"bad").await;
    let good = f.file(b"good").await;
    for ino in [bad, good] {
        for at in 0..600 {
            f.fs.write(
                ino,
                At::Offset(at * 2 * BLOCK_SIZE as u64),
                Payload::new(0, b"x"),
                false,
            )
            .await
            .unwrap();
        }
    }

    f.disk.damage(owned(&f, bad, Kind::Extents));
    f.unlink(b"bad").await;
    f.unlink(b"good").await;
    assert!(f.fs.free_removed().await && !f.fs.free_removed().await);
    assert_eq!(f.fs.attributes(good).await, Err(FsError::Stale));
}

#[tokio::test]
async fn writers_wait_for_reclaimed_space() {
    let f = fixture(&[6000]).await;
    f.fs.free_in_background();
    let ino = f.file(b"f").await;
    fill(&f, ino, 5000).await;
    f.unlink(b"f").await;

    let second = f.file(b"second").await;
    fill(&f, second, 5000).await;
    f.unlink(b"second").await;
    let third = f.file(b"third").await;
    f.fs.allocate(third, Allocate::Reserve, 0, 5000 * BLOCK_SIZE as u64, false)
        .await
        .unwrap();

    let data = vec![7; 2000 * BLOCK_SIZE];
    assert_eq!(
        f.fs.write(
            f.file(b"x").await,
            At::Offset(0),
            Payload::new(0, &data),
            false
        )
        .await,
        Err(FsError::NoSpace)
    );
}

#[tokio::test]
async fn oversized_reservations_allocate_nothing() {
    let f = fixture(&[40_000]).await;
    f.fs.free_in_background();
    let size = 30_000 * BLOCK_SIZE as u64;
    let file = f.file(b"f").await;
    f.fs.allocate(file, Allocate::Reserve, 0, size, false)
        .await
        .unwrap();

    let free = f.disk_free().await;
    let second = f.file(b"second").await;
    f.disk.record();
    assert_eq!(
        f.fs.allocate(second, Allocate::Reserve, 0, size, false)
            .await,
        Err(FsError::NoSpace)
    );
    assert_eq!(
        (f.disk_free().await, f.disk.recorded().len()),
        (free - 1, 0),
        "it was refused before anything was reserved"
    );

    // The check does not count blocks that the file has already. Removed files make space.
    f.fs.allocate(file, Allocate::Reserve, 0, size + BLOCK_SIZE as u64, false)
        .await
        .unwrap();
    f.unlink(b"f").await;
    f.fs.allocate(second, Allocate::Reserve, 0, size, false)
        .await
        .unwrap();
}

#[tokio::test]
async fn others_finish_a_killed_callers_removal() {
    let f = fixture(&[20_000]).await;
    f.fs.free_in_background();
    let free = f.disk_free().await;
    let ino = f.file(b"f").await;
    fill(&f, ino, 5000).await;
    f.unlink(b"f").await;

    {
        // While another task holds the inode's token, the task that frees the inode must wait. Then
        // that task is cancelled.
        let _held =
            f.fs.tokens(&[(ino.object(), Mode::Exclusive)])
                .await
                .unwrap();
        let mut freeing = pin!(f.fs.free_removed());
        assert!(matches!(
            freeing
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop())),
            Poll::Pending
        ));
    }

    assert!(f.fs.free_removed().await);
    assert_eq!(f.disk_free().await, free);
}

#[tokio::test]
async fn uncommitted_operations_restart_after_disconnection() {
    let f = fixture(&[4000]).await;
    let fs = &f.fs;
    let root = f.fs.root();
    let times = 3;
    let refuse = || f.disk.refuse_commits(times);
    refuse();

    let file = f.file(b"f").await;
    refuse();
    let dir = fs
        .make(&ROOT, root, b"dir", NewNode::Directory, 0o755)
        .await
        .unwrap()
        .ino;
    refuse();
    fs.link(file, dir, b"g").await.unwrap();
    refuse();
    rename(&f, b"f", b"h", RenameFlags::Replace).await.unwrap();
    refuse();
    fs.write(file, At::Offset(0), Payload::new(0, b"bytes"), false)
        .await
        .unwrap();
    refuse();
    fs.write(file, At::End, Payload::new(0, b"more"), false)
        .await
        .unwrap();
    refuse();
    fs.truncate(file, 7).await.unwrap();
    refuse();
    fs.allocate(file, Allocate::Reserve, 0, 100_000, true)
        .await
        .unwrap();
    refuse();
    fs.allocate(file, Allocate::Punch, 7, 100_000, true)
        .await
        .unwrap();
    refuse();
    fs.set_attributes(
        &ROOT,
        file,
        SetAttributes {
            mode: Some(0o600),
            ..SetAttributes::default()
        },
    )
    .await
    .unwrap();

    refuse();
    fs.set_xattr(file, b"user.a", b"1", SetMode::Any)
        .await
        .unwrap();
    assert_eq!(
        fs.read(file, 0, 100).await.unwrap().contiguous().to_vec(),
        b"bytesmo"
    );

    refuse();
    fs.unlink(&ROOT, dir, b"g").await.unwrap();
    refuse();
    fs.rmdir(&ROOT, root, b"dir").await.unwrap();
    assert_eq!(fs.attributes(file).await.unwrap().nlink, 1);

    // Retries must end at some point, must still be allowed, and must not build on parts that may
    // be lost.
    f.disk.refuse_commits(u32::MAX);
    assert_eq!(
        fs.truncate(file, 1).await,
        Err(FsError::Disk(sld::DiskError::Lost))
    );

    f.disk.refuse_commits(1);
    let asked = AtomicU64::new(0);
    let once = || asked.fetch_add(1, Ordering::Relaxed) == 0;
    let denied = fs
        .write_with(
            file,
            At::Offset(0),
            &Payload::new(0, b"late"),
            Terms {
                allowed: &once,
                ..Terms::NONE
            },
        )
        .await;

    assert_eq!(denied, Err(FsError::Disk(sld::DiskError::Lost)));
    assert_eq!(
        fs.read(file, 0, 100).await.unwrap().contiguous().to_vec(),
        b"bytesmo"
    );

    let long = vec![9; 3 << 20];
    let permit = |_: &Attributes, set| Ok(set);
    let source = fs
        .make(&ROOT, root, b"source", NewNode::File, 0o644)
        .await
        .unwrap()
        .ino;
    fs.write(source, At::Offset(0), Payload::new(0, &long), false)
        .await
        .unwrap();

    for has_lost in [false, true] {
        let second = || {
            if asked.fetch_add(1, Ordering::Relaxed) == 1 {
                f.disk.refuse_commits(1);
                has_lost.then(|| f.disk.lose(sld::FlushTarget::Object(file.object())));
            }
            true
        };
        let terms = || {
            asked.store(0, Ordering::Relaxed);
            Terms {
                allowed: &second,
                ..Terms::NONE
            }
        };
        let emptied = SetAttributes {
            size: Some(0),
            mtime: Some(SetTime::Now),
            ..SetAttributes::default()
        };
        let results = [
            fs.write_with(file, At::Offset(0), &Payload::new(0, &long), terms())
                .await
                .map(|(_, len)| assert_eq!(len, 3 << 20)),
            fs.allocate_with(file, Allocate::Zero, 0, 3 << 20, false, terms())
                .await,
            fs.copy_range_with((source, 0), (file, 0), 3 << 20, terms())
                .await
                .map(|len| assert_eq!(len, 3 << 20)),
            fs.set_attributes_with(file, emptied, terms(), &permit)
                .await
                .map(drop),
        ];

        let expected = if has_lost {
            Err(FsError::Disk(sld::DiskError::Lost))
        } else {
            Ok(())
        };
        assert!(
            results.iter().all(|result| *result == expected),
            "{results:?}"
        );
    }
}

#[tokio::test]
async fn chown_to_the_same_owner_updates_ctime() {
    let f = fixture(&[4000]).await;
    let file = f.file(b"f").await;
    let mode = SetAttributes {
        mode: Some(0o6755),
        ..SetAttributes::default()
    };
    let before = f.fs.set_attributes(&ROOT, file, mode).await.unwrap();
    let after =
        f.fs.set_attributes(&ROOT, file, SetAttributes::default())
            .await
            .unwrap();
    assert!(after.ctime > before.ctime && after.mtime == before.mtime);
    assert_eq!((before.mode & 0o7777, after.mode & 0o7777), (0o6755, 0o755));
}

#[tokio::test]
async fn reads_retry_after_disconnection() {
    let f = fixture(&[4000]).await;
    let file = f.file(b"f").await;
    f.fs.write(file, At::Offset(0), Payload::new(0, b"bytes"), false)
        .await
        .unwrap();
    f.fs.set_xattr(file, b"user.a", b"1", SetMode::Any)
        .await
        .unwrap();

    let disk = CutOff::new(f.disk.clone());
    let fs = FileSystem::mount(Arc::new(disk.clone()), clock())
        .await
        .unwrap();
    let cut_off = || disk.times.store(3, Ordering::Relaxed);
    cut_off();
    assert_eq!(fs.lookup(fs.root(), b"f").await.unwrap().ino, file);

    cut_off();
    assert_eq!(fs.attributes(file).await.unwrap().size, 5);
    cut_off();
    assert_eq!(
        fs.read(file, 0, 100).await.unwrap().contiguous().to_vec(),
        b"bytes"
    );

    cut_off();
    assert_eq!(fs.seek(file, 0, Seek::Hole).await, Ok(5));
    cut_off();
    assert_eq!(fs.get_xattr(file, b"user.a").await.unwrap(), b"1");

    cut_off();
    assert_eq!(fs.list_xattr(file, true).await.unwrap(), b"user.a\0");
    assert_eq!(disk.times.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn eexist_comes_before_enoent() {
    let f = fixture(&[1000]).await;
    let gone = f.file(b"a").await;
    f.fs.make(&ROOT, f.fs.root(), b"b", NewNode::Directory, 0o755)
        .await
        .unwrap();
    f.fs.open(gone, OpenFlags::default()).await.unwrap();
    f.fs.unlink(&ROOT, f.fs.root(), b"a").await.unwrap();
    assert_eq!(
        f.fs.link(gone, f.fs.root(), b"b").await,
        Err(FsError::Exists)
    );
    assert_eq!(
        f.fs.link(gone, f.fs.root(), b"c").await,
        Err(FsError::NotFound)
    );
}

#[tokio::test]
async fn small_removals_overtake_large_ones() {
    let f = fixture(&[16_384]).await;
    f.fs.free_in_background();
    let large = f.file(b"large").await;
    let small = f.file(b"small").await;
    for (name, ino, blocks) in [(b"large", large, 10_000), (b"small", small, 600)] {
        f.fs.allocate(ino, Allocate::Reserve, 0, blocks * BLOCK_SIZE as u64, false)
            .await
            .unwrap();
        f.unlink(name).await;
    }

    f.disk.record();
    f.fs.free_gently().await;
    let writes = f
        .disk
        .recorded()
        .into_iter()
        .flat_map(|operation| operation.writes);
    let freed = writes
        .filter(|write| write.content == sld::Content::Free)
        .map(|write| Ino(write.block.pack()));

    assert_eq!(
        freed
            .filter(|ino| [large, small].contains(ino))
            .collect::<Vec<_>>(),
        [small, large]
    );
}

#[tokio::test(start_paused = true)]
async fn df_respects_the_pauses_of_freeing() {
    let f = fixture(&[16_384]).await;
    f.fs.free_in_background();
    let large = f.file(b"large").await;
    f.fs.allocate(
        large,
        Allocate::Reserve,
        0,
        10_000 * BLOCK_SIZE as u64,
        false,
    )
    .await
    .unwrap();

    f.unlink(b"large").await;
    let before = f.disk_free().await;
    let pause = f.fs.removed.pace.lock().await;
    f.fs.free_for_a_moment().await;
    assert_eq!(f.disk_free().await, before);

    drop(pause);
    f.fs.free_for_a_moment().await;
    assert!(f.disk_free().await > before + 10_000);
}

/// An opener may have found the name just before its removal, or may have a file handle. A crash
/// may also undo the removal.
#[tokio::test]
async fn partly_freed_files_never_open() {
    // The second file has a tree with leaves.
    for (runs, blocks) in [(1, 1200), (600, 1)] {
        let f = fixture(&[8000]).await;
        let file = f.file(b"large").await;
        let data = vec![7; blocks * BLOCK_SIZE];
        for run in 0..runs {
            f.fs.write(
                file,
                At::Offset(2 * run * BLOCK_SIZE as u64),
                Payload::new(0, &data),
                false,
            )
            .await
            .unwrap();
        }

        let base = f.disk.image();
        let size = f.fs.attributes(file).await.unwrap().size;
        f.disk.record();
        f.unlink(b"large").await;

        let graph = Graph::new(&f.disk.recorded());
        let is_structure =
            |version: &usize| base[&graph.versions[*version].block].0.kind != Kind::Data;
        for version in (0..graph.versions.len()).filter(is_structure) {
            let after = f
                .reopen(&[8000], graph.image(&base, &graph.closure([version])))
                .await;
            match after.fs.open(file, OpenFlags::default()).await {
                Ok(_) => assert_eq!(
                    after.fs.read(file, size - 1, 1).await.unwrap().contiguous()[..],
                    [7],
                    "{runs} runs"
                ),
                Err(error) => {
                    assert_eq!(
                        (error, after.fs.lookup(f.fs.root(), b"large").await),
                        (FsError::Stale, Err(FsError::NotFound))
                    );
                }
            }
        }
    }
}
