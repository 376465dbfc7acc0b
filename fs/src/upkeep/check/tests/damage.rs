//! Plants each kind of damage. The check must name it, and a repair must leave a clean file system
//! with all contents.

use super::*;
use crate::ops::xattr::SetMode;
use crate::ops::{LOST_AND_FOUND, RenameFlags};
use crate::store::directory::Bucket;
use crate::store::inode::{FileKind, HAS_CAPABILITY};
use crate::testing::crash::Graph;
use cluster::prng::Prng;
use std::sync::Arc;

const PIECES: u64 = 200;

fn root_of(inode: &mut Inode) -> &mut crate::store::btree::Node {
    let Body::Tree(root) = &mut inode.body else {
        panic!("no tree")
    };
    root
}

impl Planted {
    /// Gives the file a tree with blocks of its own, and a chain of attributes.
    async fn scatter(&self, pieces: std::ops::Range<u64>) {
        for offset in pieces.map(|piece| (4 + 2 * piece) * BLOCK_SIZE as u64) {
            self.fs
                .write(
                    self.file,
                    At::Offset(offset),
                    Payload::new(offset, &[(offset >> 13) as u8; BLOCK_SIZE]),
                    false,
                )
                .await
                .unwrap();
        }
        self.fs
            .set_xattr(self.file, b"user.x", &[1; 3000], SetMode::Any)
            .await
            .unwrap();
    }

    async fn contents(&self) -> Result<Bytes> {
        Ok(self
            .fs
            .read_unnoticed(self.file, 0, 4 << 20)
            .await?
            .contiguous())
    }

    fn change_entry(&self, change: impl FnOnce(&mut crate::store::directory::Entry)) {
        self.rewrite(self.fs.root(), |inode| {
            let root = root_of(inode);
            let hash = self.fs.hash.of(b"file");
            let mut bucket =
                Bucket::decode(&root.value(root.search(hash).unwrap()).unwrap()).unwrap();
            change(&mut bucket.entries[0]);
            root.insert(hash, &bucket.encode());
        });
    }

    /// Redirects the last pointer of the file.
    fn point_to(&self, start: BlockNo) {
        let leaves = self
            .fs
            .memory()
            .image()
            .into_iter()
            .filter(|(_, (tag, _))| tag.kind == Kind::Extents);
        self.damage(
            leaves.max_by_key(|(_, (tag, _))| tag.offset).unwrap().0,
            |bytes| {
                let bytes = &mut bytes[crate::store::format::NODE_AT..];
                let mut leaf =
                    crate::store::btree::Node::decode(Bytes::copy_from_slice(bytes)).unwrap();
                leaf.insert(
                    leaf.key(leaf.len() - 1),
                    &ExtentRecord {
                        start,
                        len: 1,
                        flags: 0,
                    }
                    .encode(),
                );
                bytes.copy_from_slice(leaf.bytes());
            },
        );
    }
}

/// The problem that the check must find, the path of the file after a repair, and the damage.
type Case = (&'static str, &'static str, fn(&Planted));

const CASES: [Case; 18] = [
    ("NoRoot", "file", |p| {
        p.fs.memory().damage(p.fs.root().block())
    }),
    ("Superblock", "file", |p| {
        p.fs.memory().damage(BlockNo::new(MirrorId(1), 0))
    }),
    ("Tree", "file", |p| {
        p.damage(p.block_of(Kind::Directory, p.dir), |bytes| bytes[4] ^= 1)
    }),
    ("Tree", "file", |p| {
        p.fs.memory().damage(p.block_of(Kind::Extents, p.file))
    }),
    ("DamagedEntry", "file", |p| {
        p.fs.memory().damage(p.dir.block())
    }),
    ("DamagedEntry", "lost+found/file", |p| {
        p.fs.memory().damage(p.file.block())
    }),
    ("Inode", "lost+found/file", |p| {
        p.damage(p.file.block(), |bytes| bytes.fill(0))
    }),
    ("Fields", "file", |p| {
        p.fs.memory().damage(p.block_of(Kind::Attribute, p.file))
    }),
    ("Fields", "file", |p| {
        p.rewrite(p.file, |inode| inode.links = 0)
    }),
    ("Fields", "file", |p| {
        p.rewrite(p.file, |inode| inode.flags |= HAS_CAPABILITY)
    }),
    ("SubdirsTooFew", "file", |p| {
        p.rewrite(p.fs.root(), |inode| inode.subdirs = 0)
    }),
    ("CounterTooLow", "file", |p| {
        p.rewrite(p.fs.root(), |inode| root_of(inode).set_aux(1))
    }),
    ("EntryWithoutInode", "lost+found/file", |p| {
        p.change_entry(|entry| entry.generation = 5)
    }),
    ("WrongEntry", "lost+found/file", |p| {
        p.change_entry(|entry| entry.kind = FileKind::Fifo)
    }),
    ("WrongEntry", "lost+found/file", |p| {
        p.change_entry(|entry| entry.name = "other".into())
    }),
    ("WrongPointer", "file", |p| p.point_to(p.dir.block())),
    ("WrongPointer", "file", |p| {
        p.point_to(p.block_of(Kind::Data, p.file))
    }),
    ("WrongPointer", "file", |p| {
        p.point_to(BlockNo::new(MirrorId(9), 3))
    }),
];

#[tokio::test]
async fn repairs_undo_planted_damage_across_crashes() {
    for (case, (problem, path, plant)) in CASES.into_iter().enumerate() {
        let p = planted().await;
        p.scatter(0..PIECES).await;
        let contents = p.contents().await;
        plant(&p);

        let found = issues(&p.fs).await;
        assert!(
            found
                .iter()
                .any(|i| i.is_damage() && format!("{:?}", i.problem).starts_with(problem)),
            "{case}: {found:?}"
        );

        let automatic =
            p.fs.collect(
                GcOptions {
                    is_automatic: true,
                    ..GcOptions::default()
                },
                &mut |_| true,
            )
            .await
            .unwrap();
        assert_eq!(
            (automatic.leaked, automatic.orphans, automatic.rescued),
            (0, 0, 0),
            "{case}"
        );

        let base = p.fs.memory().image();
        let damaged: Vec<_> = base
            .keys()
            .filter(|block| p.fs.disk().try_read(p.file.object(), **block).is_none())
            .collect();
        p.fs.memory().record();
        p.fs.repair(p.fs.report().await, &|| true, &mut |_, _, _| {})
            .await
            .unwrap();

        let graph = Graph::new(&p.fs.memory().recorded());
        for state in (0..6)
            .map(|seed| graph.random_closed(seed * 7919))
            .chain([(0..graph.versions.len()).collect()])
        {
            let disk = MemoryDisk::from_image(&[4096], graph.image(&base, &state));
            let is_rewritten = |block| {
                state
                    .iter()
                    .any(|version| graph.versions[*version].block == block)
            };
            for block in damaged.iter().filter(|block| !is_rewritten(***block)) {
                disk.damage(**block);
            }

            let p = Planted {
                fs: FileSystem::mount(Arc::new(disk), clock()).await.unwrap(),
                ..p
            };
            assert!(
                p.contents().await.is_err() || p.contents().await == contents,
                "{case}: a crash shows wrong contents"
            );

            let left = p.fs.repair_all().await.unwrap();
            assert!(
                left.is_clean() && p.contents().await == contents,
                "{case}: {:?}",
                left.issues
            );
            assert_eq!(
                p.fs.path_of(p.file).await.unwrap().unwrap(),
                path.as_bytes(),
                "{case}"
            );

            for i in 0..60 {
                p.fs.lookup(p.dir, format!("{i:0>100}").as_bytes())
                    .await
                    .unwrap();
            }
        }
    }
}

#[tokio::test]
async fn rescued_files_survive_a_second_repair() {
    let p = planted().await;
    p.scatter(0..PIECES).await;
    let contents = p.contents().await;
    for kind in [Kind::Inode, Kind::Extents] {
        p.fs.memory().damage(p.block_of(kind, p.file));
        assert!(p.fs.repair_all().await.unwrap().is_clean() && p.contents().await == contents);
    }
}

#[tokio::test]
async fn a_rebuilt_root_reads_its_leaves() {
    let p = planted().await;
    for i in 0..60 {
        p.fs.link(p.file, p.fs.root(), format!("{i:0>100}").as_bytes())
            .await
            .unwrap();
    }
    p.fs.memory().damage(p.fs.root().block());
    assert!(p.fs.repair_all().await.unwrap().is_clean());
    assert_eq!(p.fs.attributes(p.file).await.unwrap().nlink, 61);
}

#[tokio::test]
async fn entries_to_damaged_data_get_removed() {
    let p = planted().await;
    let data = p.block_of(Kind::Data, p.file);
    let tag = p.tag(data);
    p.change_entry(|entry| entry.ino = Ino(data.pack()));
    p.fs.memory().damage(data);

    let left = p.fs.repair_all().await.unwrap();
    assert!(left.is_clean(), "{:?}", left.issues);
    assert_eq!(p.tag(data), tag);
}

/// A restored disk can have a former mirror's blocks in the place of a newer one.
#[tokio::test]
async fn the_collector_frees_a_stray_superblock() {
    let p = planted().await;
    let before = p.fs.memory().image();
    let (tag, bytes) = before[&BlockNo::new(MirrorId(1), 0)].clone();
    let stray = BlockNo::new(MirrorId(1), 4000);
    p.fs.memory().overwrite(stray, tag, bytes);
    p.fs.memory().damage(stray);

    assert_eq!(p.fs.report().await.blocks_leaked, 1);
    assert_eq!(p.collect(false).await.leaked, 1);
    assert!(p.fs.memory().image() == before);
}

#[tokio::test]
async fn intact_leaves_keep_their_holes() {
    let p = planted().await;
    p.scatter(0..PIECES).await;
    let contents = p.contents().await;
    let leak = Tag {
        offset: 2 * PIECES + 1,
        ..p.tag(p.block_of(Kind::Data, p.file))
    };
    p.fs.memory().overwrite(
        BlockNo::new(MirrorId(1), 4000),
        leak,
        vec![1; BLOCK_SIZE].into(),
    );
    p.fs.memory().damage(p.block_of(Kind::Extents, p.file));
    assert!(p.fs.repair_all().await.unwrap().is_clean() && p.contents().await == contents);
}

#[tokio::test]
async fn orphans_with_wrong_pointers_stay() {
    let p = planted().await;
    p.scatter(0..PIECES).await;
    p.point_to(p.dir.block());
    p.rewrite(p.file, |inode| inode.keep_records(&[]));
    let before = p.fs.memory().image();
    assert!(p.collect(false).await.skipped > 0 && p.fs.memory().image() == before);
}

#[tokio::test]
async fn repairs_mend_orphans_with_wrong_pointers() {
    let p = planted().await;
    p.scatter(0..PIECES).await;
    p.point_to(p.dir.block());
    p.rewrite(p.file, |inode| inode.keep_records(&[]));
    let left = p.fs.repair_all().await.unwrap();
    assert!(left.is_sound(), "{:?}", left.issues);
}

#[tokio::test]
async fn ambiguous_tags_leave_the_file_unchanged() {
    let p = planted().await;
    p.scatter(0..PIECES).await;
    p.fs.memory().overwrite(
        BlockNo::new(MirrorId(1), 4000),
        p.tag(p.block_of(Kind::Data, p.file)),
        sld::ZEROS,
    );
    p.fs.memory().damage(p.block_of(Kind::Extents, p.file));
    let before = p.fs.memory().image();
    assert!(!p.fs.repair_all().await.unwrap().is_sound() && p.fs.memory().image() == before);
}

#[tokio::test]
async fn outdated_copies_cost_no_file() {
    for case in 0..8 {
        let p = planted().await;
        p.scatter(0..PIECES / 2).await;
        let old = p.fs.memory().image();
        let blocks = [
            p.file.block(),
            p.dir.block(),
            p.block_of(Kind::Extents, p.file),
            p.block_of(Kind::Directory, p.dir),
        ];

        p.scatter(PIECES / 2..PIECES).await;
        p.fs.write(p.file, At::Offset(5 << 12), Payload::new(0, &[1; 5]), false)
            .await
            .unwrap();
        for i in 60..200 {
            p.fs.make(
                &ROOT,
                p.dir,
                format!("{i:0>100}").as_bytes(),
                NewNode::File,
                0o644,
            )
            .await
            .unwrap();
        }

        let current = p.fs.memory().image();
        let block = blocks[case / 2];
        p.fs.memory().set_back(block, old[&block].clone());
        assert!(!p.fs.report().await.is_clean(), "{case}");

        if case % 2 == 0 {
            p.collect(false).await;
        }
        assert!(
            p.fs.repair_all().await.unwrap().is_clean() && p.fs.memory().image() == current,
            "{case}"
        );
    }
}

#[tokio::test]
async fn repair_opens_a_cycle_of_directories() {
    let p = planted().await;
    let fs = &p.fs;
    let root = p.fs.root();
    let inner = fs
        .make(&ROOT, p.dir, b"inner", NewNode::Directory, 0o755)
        .await
        .unwrap()
        .ino;

    // While `inner` claims to be in the root, nothing forbids the move.
    p.rewrite(inner, |inode| inode.parents[0].dir = root.0);
    fs.rename(&ROOT, root, b"dir", inner, b"dir", RenameFlags::Replace)
        .await
        .unwrap();
    p.rewrite(inner, |inode| inode.parents[0].dir = p.dir.0);
    assert!(matches!(
        issues(fs).await[..],
        [Issue {
            problem: Problem::WrongEntry(..),
            ..
        }]
    ));
    assert!(fs.repair_all().await.unwrap().is_clean());
    assert!(
        fs.path_of(inner)
            .await
            .unwrap()
            .unwrap()
            .starts_with(LOST_AND_FOUND)
    );
}

#[tokio::test(start_paused = true)]
async fn a_busy_file_system_is_clean() {
    let p = planted().await;
    let checker = FileSystem::mount(Arc::new(CutOff::new(p.fs.memory().clone())), clock())
        .await
        .unwrap();
    let fs = &p.fs;
    let mut random = Prng::new(1);
    let work = async {
        loop {
            let [a, b] = [(); 2].map(|()| format!("{:0>100}", random.below(90)).into_bytes());
            let dir = [p.dir, fs.root()][random.below(2) as usize];
            let offset = random.below(400) << 13;
            let _ = match random.below(12) {
                0..3 => fs
                    .make(&ROOT, dir, &a, NewNode::File, 0o644)
                    .await
                    .map(drop),
                3 => fs
                    .make(&ROOT, dir, &a, NewNode::Directory, 0o755)
                    .await
                    .map(drop),
                4..6 => fs
                    .unlink(&ROOT, dir, &a)
                    .await
                    .or(fs.rmdir(&ROOT, dir, &a).await),
                6..8 => {
                    fs.rename(&ROOT, p.dir, &a, dir, &b, RenameFlags::Replace)
                        .await
                }
                8 => fs.truncate(p.file, offset * 8).await.map(drop),
                _ => fs
                    .write(
                        p.file,
                        At::Offset(offset),
                        Payload::new(0, &[1; 5000]),
                        false,
                    )
                    .await
                    .map(drop),
            };
            if random.below(8) == 0 {
                tokio::task::yield_now().await;
            }
        }
    };

    let checks = async {
        let mut examined = 0;
        for _ in 0..40 {
            let report = checker
                .check(&mut |step, _, _| examined += u32::from(step.contains("suspects")))
                .await
                .unwrap();
            assert!(
                report
                    .issues
                    .iter()
                    .all(|issue| issue.problem == Problem::Residue),
                "{:?}",
                report.issues
            );
        }

        assert!(examined > 40, "the work does not disturb the survey");
    };

    tokio::select! {
        biased;
        () = checks => {}
        () = work => {}
    }
}
