//! Damages directories, and checks that a repair brings all names back.

use super::Change;
use crate::ops::tests::{ROOT, fresh};
use crate::ops::{FileSystem, NewNode};
use crate::store::transaction::Source;
use crate::store::{btree, directory};
use crate::testing::crash::Graph;
use crate::upkeep::check::{Name, Report};
use crate::upkeep::gc::GcOptions;
use crate::{FileKind, FsError, Ino};
use cluster::BlockNo;
use sld::testing::MemoryDisk;
use std::collections::{BTreeMap, BTreeSet};

const NAMES: usize = 1500;

fn name(i: usize) -> Vec<u8> {
    format!("{i:0>240}").into_bytes()
}

struct Damaged {
    fs: FileSystem,
    dir: Ino,
    /// All names in the directory, with their inodes.
    names: BTreeMap<Vec<u8>, Ino>,
    blocks: Vec<BlockNo>,
}

/// Creates a directory of three levels with files, directories and a second name of a file
/// elsewhere.
async fn prepare() -> Damaged {
    let fs = fresh(&[8192]).await;
    let dir = fs
        .make(&ROOT, fs.root(), b"dir", NewNode::Directory, 0o755)
        .await
        .unwrap()
        .ino;
    let mut names = BTreeMap::new();
    for i in 0..NAMES {
        let node = if i % 10 == 0 {
            NewNode::Directory
        } else {
            NewNode::File
        };
        let ino = fs
            .make(&ROOT, dir, &name(i), node, 0o755)
            .await
            .unwrap()
            .ino;
        names.insert(name(i), ino);
    }

    let elsewhere = fs
        .make(&ROOT, fs.root(), b"elsewhere", NewNode::File, 0o644)
        .await
        .unwrap()
        .ino;
    fs.link(elsewhere, dir, b"second name").await.unwrap();
    names.insert(b"second name".to_vec(), elsewhere);

    let inode = fs.inode(dir).await.unwrap();
    assert_eq!(inode.root().unwrap().level(), 2);
    let blocks = btree::blocks(Source::disk(fs.disk()), &inode, usize::MAX)
        .await
        .unwrap();
    Damaged {
        fs,
        dir,
        names,
        blocks,
    }
}

impl Damaged {
    async fn repair(&self) -> (usize, u64) {
        let dirs = BTreeSet::from([self.dir]);
        let lost = self.fs.lost_names(&dirs, &mut |_, _, _| {}).await.unwrap();
        let replaced = self.fs.mend_directory(self.dir, &|| true).await.unwrap();
        (replaced, self.fs.restore_names(&dirs, &lost).await.unwrap())
    }

    async fn issues(&self) -> Report {
        self.fs.report().await
    }

    async fn assert_whole(&self) {
        for (name, ino) in &self.names {
            assert_eq!(self.fs.lookup(self.dir, name).await.unwrap().ino, *ino);
        }
        self.fs
            .collect(GcOptions::default(), &mut |_| true)
            .await
            .unwrap();

        let found = self.issues().await;
        assert!(found.is_clean(), "{:?}", found.issues);
        assert_eq!(
            self.fs.attributes(self.dir).await.unwrap().nlink as usize,
            2 + NAMES / 10
        );
    }
}

#[tokio::test]
async fn repair_restores_names_in_damaged_directories() {
    for every in [1, 2, 7, 1000] {
        let d = prepare().await;
        // The last blocks are the highest nodes.
        for block in d.blocks.iter().rev().step_by(every) {
            d.fs.memory().damage(*block);
        }

        assert_eq!(
            d.fs.plan_repair(&d.issues().await).await,
            [(d.dir, Change::Names)]
        );

        let (replaced, restored) = d.repair().await;
        assert!(
            replaced > 0 && restored > 0,
            "{replaced} blocks, {restored} names"
        );
        assert_eq!(d.repair().await, (0, 0));
        d.assert_whole().await;
    }
}

#[tokio::test]
async fn abandoned_files_get_no_name_back() {
    let d = prepare().await;
    let disk = d.fs.memory();
    let mut before = disk.image();
    let journal = d.fs.make(&ROOT, d.dir, b"db-wal", NewNode::File, 0o644);
    let journal = journal.await.unwrap().ino;

    for block in d.blocks.iter().chain([&d.dir.block()]) {
        let (tag, bytes) = before.remove(block).unwrap();
        disk.overwrite(*block, tag, bytes);
    }
    disk.set_awaits_repair(true);
    assert_ne!(d.fs.name_blocks(journal), [d.blocks[0]]);
    disk.damage(d.blocks[0]);

    let (_, restored) = d.repair().await;
    assert!(restored > 0);
    assert_eq!(d.fs.lookup(d.dir, b"db-wal").await, Err(FsError::NotFound));
}

#[tokio::test]
async fn interrupted_repairs_resume() {
    let d = prepare().await;
    for block in &d.blocks {
        d.fs.memory().damage(*block);
    }
    d.fs.mend_directory(d.dir, &|| true).await.unwrap();

    // The collector must not treat the inodes as lost.
    d.fs.collect(GcOptions::default(), &mut |_| true)
        .await
        .unwrap();
    assert_eq!(
        d.fs.lookup(d.fs.root(), crate::ops::LOST_AND_FOUND).await,
        Err(FsError::NotFound)
    );

    let found = d.issues().await;
    assert!(
        !found.is_sound() && d.fs.plan_repair(&found).await == [(d.dir, Change::Names)],
        "{found:?}"
    );
    assert_eq!(d.repair().await, (0, d.names.len() as u64));
    d.assert_whole().await;
}

#[tokio::test]
async fn repair_restores_names_from_unreachable_leaves() {
    let d = prepare().await;
    // Earlier versions of Pulsar wrote inodes without names.
    for ino in d.names.values() {
        let mut inode = d.fs.inode(*ino).await.unwrap();
        inode.names.clear();
        d.fs.memory()
            .overwrite(ino.block(), inode.tag(sld::Kind::Inode, 0), inode.encode());
    }

    let inner = d.blocks.last().unwrap();
    d.fs.memory().damage(*inner);
    let (replaced, restored) = d.repair().await;
    assert!(replaced == 1 && restored > 0, "{restored} names");
    d.assert_whole().await;
}

#[tokio::test]
async fn repair_preserves_newly_created_names() {
    let d = prepare().await;
    for block in &d.blocks {
        d.fs.memory().damage(*block);
    }

    let dirs = BTreeSet::from([d.dir]);
    let lost = d.fs.lost_names(&dirs, &mut |_, _, _| {}).await.unwrap();
    d.fs.mend_directory(d.dir, &|| true).await.unwrap();
    assert_eq!(d.fs.lookup(d.dir, &name(5)).await, Err(FsError::NotFound));

    let new =
        d.fs.make(&ROOT, d.dir, &name(5), NewNode::Directory, 0o755)
            .await
            .unwrap();
    assert_eq!(
        d.fs.restore_names(&dirs, &lost).await.unwrap() as usize,
        d.names.len() - 1
    );

    let found = d.fs.lookup(d.dir, &name(5)).await.unwrap();
    assert_eq!((found.ino, found.kind), (new.ino, FileKind::Directory));
    assert_eq!(
        d.fs.lookup(d.dir, &name(6)).await.unwrap().ino,
        d.names[&name(6)]
    );

    // The collector moves the other file to `lost+found`.
    d.fs.collect(GcOptions::default(), &mut |_| true)
        .await
        .unwrap();
    let home =
        d.fs.lookup(d.fs.root(), crate::ops::LOST_AND_FOUND)
            .await
            .unwrap()
            .ino;
    assert_eq!(
        d.fs.lookup(home, &name(5)).await.unwrap().ino,
        d.names[&name(5)]
    );
}

#[tokio::test]
async fn names_survive_a_lost_superblock() {
    let fs = fresh(&[4096]).await;
    let file = fs
        .make(&ROOT, fs.root(), b"file", NewNode::File, 0o644)
        .await
        .unwrap()
        .ino;
    fs.memory()
        .damage(BlockNo::new(fs.root().block().mirror, 0));

    let again = FileSystem::mount(fs.shared_disk(), crate::ops::tests::clock())
        .await
        .unwrap();
    assert_eq!(again.lookup(again.root(), b"file").await.unwrap().ino, file);
    let report = again.report().await;
    assert!(!report.is_sound() && report.files == 1, "{report:?}");
}

#[tokio::test]
async fn names_survive_lost_superblock_and_root() {
    let fs = fresh(&[4096]).await;
    let made = fs.make(&ROOT, fs.root(), b"file", NewNode::File, 0o644);
    let file = made.await.unwrap().ino;
    fs.memory().damage(fs.first_block());
    fs.memory().damage(fs.root().block());

    let again = FileSystem::mount(fs.shared_disk(), crate::ops::tests::clock());
    let again = again.await.unwrap();
    assert!(again.repair_all().await.unwrap().is_sound());
    assert_eq!(again.lookup(again.root(), b"file").await.unwrap().ino, file);
}

/// A crash must not bring the removed entry back beside the new one.
#[tokio::test]
async fn a_rescue_follows_the_entrys_removal() {
    let fs = fresh(&[96]).await;
    let make = async |dir, name: &[u8]| {
        let made = fs.make(&ROOT, dir, name, NewNode::Directory, 0o755).await;
        made.unwrap().ino
    };
    let dir = make(fs.root(), b"dir").await;
    make(dir, b"inner").await;
    let inode = fs.inode(dir).await.unwrap();
    let listed = directory::list(Source::disk(fs.disk()), &inode, 0, 1).await;
    let mut listed = listed.unwrap().remove(0);
    let name = Name {
        hash: listed.hash,
        entry: listed.candidates.remove(0),
    };

    let before = fs.memory().image();
    let fs = fs.on(MemoryDisk::from_image(&[96], before.clone()));
    fs.memory().record();
    fs.remove_entry(dir, &name, &|| true).await.unwrap();
    let collected = fs.collect(GcOptions::default(), &mut |_| true).await;
    assert_eq!(collected.unwrap().rescued, 1);

    let graph = Graph::new(&fs.memory().recorded());
    for version in 0..graph.versions.len() {
        let image = graph.image(&before, &graph.closure([version]));
        let report = fs.on(MemoryDisk::from_image(&[96], image)).report().await;
        assert!(report.is_sound(), "version {version}: {:?}", report.issues);
    }
}
