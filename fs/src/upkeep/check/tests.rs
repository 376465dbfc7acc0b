//! Plants each issue once, and checks that it is found and that the collector removes the
//! leftovers.

mod damage;
mod hurt_files;
mod lost_tags;
mod random_damage;
mod reverts;
mod snapshot_gaps;

use super::*;
use crate::ops::data::{At, Payload};
use crate::ops::tests::{ROOT, clock, fresh};
use crate::ops::{FileSystem, NewNode};
use crate::store::format::ExtentRecord;
use crate::store::inode::{Body, Inode, Parent};
use crate::testing::fixture::CutOff;
use crate::upkeep::gc::{GcOptions, GcReport};
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BlockNo, MirrorId};
use sld::testing::MemoryDisk;
use sld::{Kind, Tag};
use std::sync::Arc;
use std::sync::atomic::Ordering;

struct Planted {
    fs: FileSystem,
    file: Ino,
    dir: Ino,
}

/// Creates a file of two blocks, and a directory whose entries fill a tree.
async fn planted() -> Planted {
    let fs = fresh(&[4096]).await;
    let root = fs.root();
    let dir = fs
        .make(&ROOT, root, b"dir", NewNode::Directory, 0o755)
        .await
        .unwrap()
        .ino;
    for i in 0..60 {
        fs.make(
            &ROOT,
            dir,
            format!("{i:0>100}").as_bytes(),
            NewNode::File,
            0o644,
        )
        .await
        .unwrap();
    }

    let file = fs
        .make(&ROOT, root, b"file", NewNode::File, 0o644)
        .await
        .unwrap()
        .ino;
    fs.write(file, At::Offset(0), Payload::new(0, &[7; 9000]), false)
        .await
        .unwrap();
    assert!(issues(&fs).await.is_empty());
    Planted { fs, file, dir }
}

async fn issues(fs: &FileSystem) -> Vec<Issue> {
    fs.report().await.issues
}

impl Planted {
    fn tag(&self, block: BlockNo) -> Tag {
        self.fs.memory().image()[&block].0
    }

    fn damage(&self, block: BlockNo, change: impl FnOnce(&mut [u8])) {
        let (tag, bytes) = self.fs.memory().image()[&block].clone();
        let mut bytes = bytes.to_vec();
        change(&mut bytes);
        self.fs.memory().overwrite(block, tag, Bytes::from(bytes));
    }

    fn rewrite(&self, ino: Ino, change: impl FnOnce(&mut Inode)) {
        let (tag, bytes) = self.fs.memory().image()[&ino.block()].clone();
        let mut inode = Inode::decode(&bytes, ino).unwrap();
        change(&mut inode);
        self.fs.memory().overwrite(ino.block(), tag, inode.encode());
    }

    async fn collect(&self, dry_run: bool) -> GcReport {
        self.fs
            .collect(
                GcOptions {
                    dry_run,
                    ..GcOptions::default()
                },
                &mut |_| true,
            )
            .await
            .unwrap()
    }

    fn block_of(&self, kind: Kind, owner: Ino) -> BlockNo {
        let image = self.fs.memory().image();
        image
            .iter()
            .find(|(_, (tag, _))| tag.kind == kind && tag.owner == owner.0)
            .map(|(block, _)| *block)
            .unwrap()
    }
}

#[tokio::test]
async fn leftovers_are_found_and_collected() {
    let p = planted().await;
    // Plant a data block that the file does not point to, one of a missing inode, and a tree node.
    // Also plant an inode without a name that owns a block, a record without an entry, and counts
    // that are too high.
    let block = |index| BlockNo::new(MirrorId(1), index);
    let zeros = Bytes::from(vec![0; BLOCK_SIZE]);
    let tag = |kind, owner| Tag {
        kind,
        owner,
        offset: 5,
        birth: 1,
    };

    p.fs.memory()
        .overwrite(block(2000), tag(Kind::Data, p.file.0), zeros.clone());
    p.fs.memory()
        .overwrite(block(2001), tag(Kind::Data, 777), zeros.clone());
    p.fs.memory()
        .overwrite(block(2002), tag(Kind::Directory, p.dir.0), zeros.clone());

    let orphan = Ino(block(2003).pack());
    let mut inode = Inode::new(
        orphan,
        1,
        0o100_644,
        0,
        0,
        crate::store::format::Time::default(),
    );
    inode.parents.push(Parent {
        dir: p.dir.0,
        hash: 64,
        seq: 9,
    });
    inode.links = 1;
    inode.blocks = 1;
    inode.make_tree();

    if let Body::Tree(root) = &mut inode.body {
        root.insert(
            0,
            &ExtentRecord {
                start: block(2004),
                len: 1,
                flags: 0,
            }
            .encode(),
        );
    }

    p.fs.memory()
        .overwrite(block(2003), inode.tag(Kind::Inode, 0), inode.encode());
    p.fs.memory().overwrite(
        block(2004),
        Tag {
            offset: 0,
            ..tag(Kind::Data, orphan.0)
        },
        zeros,
    );

    p.rewrite(p.file, |inode| {
        inode.parents.push(Parent {
            dir: p.dir.0,
            hash: 64,
            seq: 10,
        });
        inode.links += 1;
        inode.blocks += 4;
    });

    p.rewrite(p.dir, |inode| inode.subdirs = 4);
    let report = p.fs.report().await;
    assert!(report.is_sound() && !report.is_clean());
    assert_eq!(
        (report.leftovers, report.unnamed, report.blocks_leaked),
        (6, 1, 3),
        "{:?}",
        report.issues
    );

    let dry = p.collect(true).await;
    assert_eq!(
        (dry.leaked, dry.rescued, dry.records, dry.counts),
        (3, 1, 2, 2),
        "{dry:?}"
    );
    assert_eq!(p.fs.report().await, report);

    let done = p.collect(false).await;
    assert_eq!(GcReport { ..done }, dry);
    assert!(issues(&p.fs).await.is_empty());
    let again = p.collect(false).await;
    assert_eq!(
        (
            again.leaked,
            again.orphans,
            again.records,
            again.counts,
            again.names
        ),
        (0, 0, 0, 0, 0)
    );
}

#[tokio::test]
async fn the_collector_resumes_where_it_stopped() {
    let p = planted().await;
    let zeros = Bytes::from(vec![0; BLOCK_SIZE]);
    p.fs.memory().overwrite(
        BlockNo::new(MirrorId(1), 4095),
        Tag {
            kind: Kind::Data,
            owner: 5,
            offset: 0,
            birth: 1,
        },
        zeros,
    );

    let whole = p.collect(true).await;
    assert_eq!((whole.leaked, whole.next), (1, None));
    let stopped =
        p.fs.collect(GcOptions::default(), &mut |_| false)
            .await
            .unwrap();
    assert!(stopped.next.is_some() || stopped.leaked == 1);

    let rest =
        p.fs.collect(
            GcOptions {
                from: stopped.next,
                ..GcOptions::default()
            },
            &mut |_| true,
        )
        .await
        .unwrap();
    assert_eq!(stopped.leaked + rest.leaked, 1);
}

#[tokio::test]
async fn open_orphans_are_left_alone() {
    let p = planted().await;
    p.fs.open(p.file, crate::ops::OpenFlags::default())
        .await
        .unwrap();
    p.fs.unlink(&ROOT, p.fs.root(), b"file").await.unwrap();
    assert_eq!(p.collect(false).await.orphans, 0);
    assert_eq!(p.fs.attributes(p.file).await.unwrap().nlink, 0);
    p.fs.close(p.file).await.unwrap();
    assert!(issues(&p.fs).await.is_empty());
}

#[tokio::test]
async fn collector_saves_files_without_names() {
    let fs = fresh(&[8192]).await;
    let make = async |dir, name: &str, node| {
        fs.make(&ROOT, dir, name.as_bytes(), node, 0o755)
            .await
            .unwrap()
            .ino
    };
    let dir = make(fs.root(), "dir", NewNode::Directory).await;
    let mut files = Vec::new();
    let mut fill = async |dir, names: std::ops::Range<usize>| {
        for number in names {
            let file = make(dir, &format!("{number}"), NewNode::File).await;
            let bytes = vec![number as u8; 100 * number];
            fs.write(file, At::Offset(0), Payload::new(0, &bytes), false)
                .await
                .unwrap();
            files.push((file, bytes));
        }
    };

    fill(dir, 0..50).await;
    let old = fs.memory().image();
    fill(dir, 50..80).await;

    // Create two nested directories with files in the inner one. Then restore the old leaves of
    // `dir`, which have no entry for the outer one.
    let sub = make(
        make(dir, "sub", NewNode::Directory).await,
        "sub",
        NewNode::Directory,
    )
    .await;
    fill(sub, 80..90).await;

    let leaves = old
        .iter()
        .filter(|(_, (tag, _))| tag.kind == Kind::Directory && tag.owner == dir.0);
    for (leaf, (tag, bytes)) in leaves {
        fs.memory().overwrite(*leaf, *tag, bytes.clone());
    }

    // Other users continue to work. Afterwards the directory's block looks as if they had removed
    // the names.
    for number in 0..40 {
        make(dir, &format!("later{number}"), NewNode::File).await;
        fs.unlink(&ROOT, dir, format!("later{number}").as_bytes())
            .await
            .unwrap();
    }

    let found = fs.report().await;
    assert!(
        found.unnamed >= 30 && found.issues.iter().any(|i| i.problem == Problem::CutOff),
        "{found:?}"
    );

    let done = fs
        .collect(GcOptions::default(), &mut |_| true)
        .await
        .unwrap();
    assert_eq!(
        (done.orphans, done.leaked, done.rescued),
        (0, 0, found.unnamed + 1),
        "{done:?}"
    );

    for (file, bytes) in &files {
        let read = fs
            .read(*file, 0, 1 << 20)
            .await
            .unwrap()
            .contiguous()
            .to_vec();
        assert!(read == *bytes, "{file} has changed");
    }

    let home = fs
        .lookup(fs.root(), crate::ops::LOST_AND_FOUND)
        .await
        .unwrap()
        .ino;
    assert_eq!(fs.lookup(home, b"60").await.unwrap().ino, files[60].0);
    let report = fs.report().await;
    assert!(report.is_clean(), "{:?}", report.issues);
}

#[tokio::test]
async fn collector_scans_large_directories_in_batches() {
    let fs = fresh(&[40_000]).await;
    let dir = fs
        .make(&ROOT, fs.root(), b"dir", NewNode::Directory, 0o755)
        .await
        .unwrap()
        .ino;
    for number in 0..5000 {
        fs.make(
            &ROOT,
            dir,
            format!("{number:0>200}").as_bytes(),
            NewNode::File,
            0o644,
        )
        .await
        .unwrap();
    }

    let disk = CutOff::new(fs.memory().clone());
    let fs = FileSystem::mount(Arc::new(disk.clone()), clock())
        .await
        .unwrap();
    let report = fs
        .collect(GcOptions::default(), &mut |_| true)
        .await
        .unwrap();
    assert_eq!((report.counts, report.skipped), (0, 0));

    let most = disk.reads.1.load(Ordering::Relaxed);
    assert!(
        most < 200,
        "{most} blocks were read under one token, of a directory of some 300 leaves"
    );
}

#[tokio::test]
async fn collector_saves_files_of_damaged_directories() {
    let fs = fresh(&[4096]).await;
    let make =
        async |dir, name: &[u8], node| fs.make(&ROOT, dir, name, node, 0o755).await.unwrap().ino;
    let dir = make(fs.root(), b"dir", NewNode::Directory).await;
    let file = make(dir, b"file", NewNode::File).await;
    let linked = make(dir, b"linked", NewNode::File).await;
    fs.link(linked, fs.root(), b"link").await.unwrap();

    let sub = make(dir, b"sub", NewNode::Directory).await;
    make(sub, b"below", NewNode::File).await;
    fs.write(file, At::Offset(0), Payload::new(0, b"whole"), false)
        .await
        .unwrap();
    fs.memory().damage(dir.block());

    for rescued in [2, 0] {
        let done = fs
            .collect(GcOptions::default(), &mut |_| true)
            .await
            .unwrap();
        assert_eq!(
            (done.rescued, done.orphans, done.leaked),
            (rescued, 0, 0),
            "{done:?}"
        );
    }

    let home = fs
        .lookup(fs.root(), crate::ops::LOST_AND_FOUND)
        .await
        .unwrap()
        .ino;
    for (name, ino) in [(&b"file"[..], file), (b"sub", sub)] {
        assert_eq!(fs.lookup(home, name).await.unwrap().ino, ino);
    }

    assert_eq!(
        fs.read(file, 0, 9).await.unwrap().contiguous().to_vec(),
        b"whole"
    );
    assert_eq!(fs.lookup(sub, b"..").await.unwrap().ino, home);
    assert!(fs.lookup(sub, b"below").await.is_ok() && fs.lookup(fs.root(), b"link").await.is_ok());
}

#[tokio::test]
async fn collector_adds_missing_names_to_inodes() {
    let fs = fresh(&[4096]).await;
    let make =
        async |dir, name: &[u8], node| fs.make(&ROOT, dir, name, node, 0o755).await.unwrap().ino;
    let dir = make(fs.root(), b"dir", NewNode::Directory).await;
    let files = [
        make(dir, b"file", NewNode::File).await,
        make(fs.root(), b"file", NewNode::File).await,
    ];
    for ino in files {
        // Earlier versions of Pulsar wrote inodes without names.
        let mut inode = fs.inode(ino).await.unwrap();
        inode.names.clear();
        fs.memory()
            .overwrite(ino.block(), inode.tag(Kind::Inode, 0), inode.encode());
    }

    fs.collect(GcOptions::default(), &mut |_| true)
        .await
        .unwrap();
    fs.memory().damage(dir.block());
    fs.memory().damage(fs.root().block());
    for ino in files {
        let inode = fs.inode(ino).await.unwrap();
        assert_eq!(inode.name_of(inode.parents[0]).unwrap(), &b"file"[..]);
    }
}

#[tokio::test]
async fn rescued_files_keep_distinct_names() {
    let fs = fresh(&[4096]).await;
    let mut files = Vec::new();
    for name in [b"a", b"b"] {
        let dir = fs
            .make(&ROOT, fs.root(), name, NewNode::Directory, 0o755)
            .await
            .unwrap()
            .ino;
        files.push(
            fs.make(&ROOT, dir, b"Makefile", NewNode::File, 0o644)
                .await
                .unwrap()
                .ino,
        );
        fs.memory().damage(dir.block());
    }

    fs.collect(GcOptions::default(), &mut |_| true)
        .await
        .unwrap();
    let home = fs
        .lookup(fs.root(), crate::ops::LOST_AND_FOUND)
        .await
        .unwrap()
        .ino;
    files.sort();
    assert_eq!(fs.lookup(home, b"Makefile").await.unwrap().ino, files[0]);
    assert_eq!(
        fs.lookup(home, format!("Makefile#{}", files[1].0).as_bytes())
            .await
            .unwrap()
            .ino,
        files[1]
    );
}
