//! The programs of the mode `absences`. Each has a directory of its own, with one unwritten change
//! or one lock.
//!
//! A job remembers what the other nodes have seen and done during the absence. So it knows what its
//! node may keep and must keep.
//!
//! Excludes: the faults (`absences`).

use super::driver::NodeDriver;
use super::snapshots::within;
use super::world::World;
use cluster::testing::Rng;
use cluster::{BLOCK_SIZE, BlockNo, Layer, View};
use fs::FileSystem;
use mirror::{BlockWrite, Kind, REGION_BLOCKS, WriteGroup};
use oracle::driver::Driver;
use oracle::op::{Op, OpenHow, Outcome, RenameFlag, Reply, errno, pattern};
use parking_lot::Mutex;
use sld::ObjectId;
use sld::locks::{LockAnswer, LockKind, LockRange, LockSpace, LockTarget, Wait};
use std::future::pending;
use std::sync::Arc;

/// The sizes of a file before its change, and after the write of another node. Each change has yet
/// another size, so a look-up tells whether the disks have it.
const OLD: u32 = 5000;
const THEIRS: u32 = 30_000;

/// A change that a program makes to its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// It needs no new block.
    Overwrite,
    /// The same by a service.
    Serve,
    Extend,
    Truncate,
    Create,
    Remove,
    /// It renames a new file over the old one.
    Replace,
}

impl Change {
    pub(super) const ALL: [Change; 7] = [
        Change::Overwrite,
        Change::Serve,
        Change::Extend,
        Change::Truncate,
        Change::Create,
        Change::Remove,
        Change::Replace,
    ];

    fn size(self) -> Option<u32> {
        match self {
            Change::Overwrite | Change::Serve => Some(6000),
            Change::Extend | Change::Create | Change::Replace => Some(20_000),
            Change::Truncate => Some(0),
            Change::Remove => None,
        }
    }
}

/// The bytes of a file, if it exists.
type Contents = Option<Vec<u8>>;

fn filled(len: u32) -> Vec<u8> {
    pattern(len, 0, len as usize)
}

fn size(contents: Option<&Vec<u8>>) -> Option<u64> {
    contents.map(|bytes| bytes.len() as u64)
}

/// Runs operations in one directory on one node.
pub(super) struct Shell(NodeDriver);

impl Shell {
    pub(super) fn new(fs: Option<Arc<FileSystem>>, dir: &str) -> Shell {
        Shell(NodeDriver::new(vec![fs]).below(Some(dir)))
    }

    pub(super) async fn run(&mut self, op: &Op) -> Result<Outcome, String> {
        within(&format!("{op:?}"), Box::pin(self.0.run(0, op))).await
    }

    pub(super) async fn must(&mut self, op: Op) -> Result<Reply, String> {
        self.run(&op)
            .await?
            .map_err(|error| format!("{op:?} fails with errno {error}"))
    }

    pub(super) async fn open(&mut self, path: &str) -> Result<(), String> {
        let how = OpenHow {
            write: true,
            create: true,
            ..OpenHow::default()
        };
        self.must(Op::Open {
            slot: 0,
            path: path.into(),
            how,
        })
        .await
        .map(drop)
    }

    /// Writes a file, and leaves it open.
    pub(super) async fn write(&mut self, path: &str, len: u32) -> Result<(), String> {
        self.open(path).await?;
        self.must(Op::Write {
            slot: 0,
            offset: 0,
            len,
            fill: len,
        })
        .await
        .map(drop)
    }

    pub(super) async fn close(&mut self) {
        self.0.close_all(0).await;
    }

    pub(super) async fn read(&mut self) -> Result<Contents, String> {
        self.read_file("f").await
    }

    pub(super) async fn read_file(&mut self, path: &str) -> Result<Contents, String> {
        match self
            .run(&Op::Open {
                slot: 1,
                path: path.into(),
                how: OpenHow {
                    read: true,
                    ..OpenHow::default()
                },
            })
            .await?
        {
            Err(errno::ENOENT) => return Ok(None),
            opened => opened.map_err(|error| format!("an open fails with errno {error}"))?,
        };

        let Reply::Bytes(bytes) = self
            .must(Op::Read {
                slot: 1,
                offset: 0,
                len: u32::MAX,
            })
            .await?
        else {
            return Err("a read returns no bytes".into());
        };

        self.must(Op::Close { slot: 1 }).await.map(|_| Some(bytes))
    }

    /// The number and the size of the file, if it exists.
    async fn look_up(&mut self) -> Result<Option<(u64, u64)>, String> {
        match self.run(&Op::Stat { path: "f".into() }).await? {
            Ok(Reply::Stat(stat)) => Ok(Some((stat.ino, stat.size))),
            Err(errno::ENOENT) => Ok(None),
            other => Err(format!("a look-up gives {other:?}")),
        }
    }
}

/// Says what a node must keep or drop when it returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    /// The node must keep all that no other node has used.
    Keeps,
    /// The others may have needed its regions.
    MayLoseSpace,
    MayDropAll,
    MustDropAll,
}

/// A program with an unwritten change.
pub(super) struct Writer {
    pub change: Change,
    dir: String,
    node: usize,
    shell: Shell,
    /// The size that the disks had during the absence.
    stored: Option<Option<u64>>,
    /// Set if another node has used the file. The file must end with these contents.
    fixed: Option<Contents>,
    /// Whether such a use has missed the change.
    is_missed: bool,
}

impl Writer {
    /// Prepares the directory. The caller must make it durable.
    pub(super) async fn new(
        world: &World,
        node: usize,
        dir: String,
        change: Change,
    ) -> Result<Writer, String> {
        let mut shell = Shell::new(world.fs(node), &dir);
        shell
            .must(Op::Mkdir {
                path: String::new(),
                mode: 0o755,
            })
            .await?;
        if change != Change::Create {
            shell.write("f", OLD).await?;
            shell.close().await;
        }

        Ok(Writer {
            change,
            dir,
            node,
            shell,
            stored: None,
            fixed: None,
            is_missed: false,
        })
    }

    pub(super) async fn work(&mut self) -> Result<(), String> {
        let shell = &mut self.shell;
        shell.0.is_of_service = self.change == Change::Serve;
        match (self.change, self.change.size()) {
            (_, None) => shell.must(Op::Unlink { path: "f".into() }).await.map(drop),
            (Change::Truncate, _) => {
                shell.open("f").await?;
                shell
                    .must(Op::Truncate { slot: 0, size: 0 })
                    .await
                    .map(drop)
            }
            (Change::Replace, Some(len)) => {
                shell.write("new", len).await?;
                shell
                    .must(Op::Rename {
                        from: "new".into(),
                        to: "f".into(),
                        flag: RenameFlag::Replace,
                    })
                    .await
                    .map(drop)
            }
            (_, Some(len)) => shell.write("f", len).await,
        }
    }

    /// Another node looks the file up, which must cost nothing.
    pub(super) async fn look_up(&mut self, world: &World, other: usize) -> Result<(), String> {
        self.stored = Some(
            Shell::new(world.fs(other), &self.dir)
                .look_up()
                .await?
                .map(|(_, size)| size),
        );
        Ok(())
    }

    /// Another node reads the file, and may then write it.
    pub(super) async fn visit(
        &mut self,
        world: &World,
        other: usize,
        writes: bool,
    ) -> Result<(), String> {
        let mut shell = Shell::new(world.fs(other), &self.dir);
        if self.change == Change::Create {
            // The look-up of a missing name would be no use.
            shell
                .must(Op::Readdir {
                    path: String::new(),
                })
                .await?;
        }

        let seen = shell.read().await?;
        self.is_missed = seen != self.change.size().map(filled);
        self.fixed = Some(if writes { Some(filled(THEIRS)) } else { seen });
        if writes {
            shell.write("f", THEIRS).await?;
            shell.must(Op::Fsync { slot: 0 }).await?;
            shell.close().await;
        }
        Ok(())
    }

    /// Overwrites the file's first block behind the back of the shared disk. It stands for work
    /// that a reverted machine has forgotten.
    pub(super) async fn write_in_the_future(&mut self, world: &World) -> Result<(), String> {
        let (fs, stack) = world
            .fs(self.node)
            .zip(world.stack(self.node))
            .ok_or("the node is down")?;
        let (ino, _) = self.shell.look_up().await?.ok_or("the file is gone")?;
        let mirrors = stack.mirror().mirrors();
        for (mirror, blocks) in fs.disk().mirrors() {
            for first in (0..blocks).step_by(REGION_BLOCKS as usize) {
                let tags = mirrors
                    .tags(
                        BlockNo::new(mirror, first),
                        REGION_BLOCKS.min(blocks - first),
                    )
                    .await;
                let mut tags = (first..).zip(tags.map_err(|e| e.to_string())?);
                let Some((index, (tag, _))) = tags.find(|(_, (tag, _))| {
                    (tag.kind, tag.owner, tag.offset) == (Kind::Data, ino, 0)
                }) else {
                    continue;
                };

                let mut contents = filled(OLD);
                contents[..BLOCK_SIZE].fill(1);
                let write = BlockWrite {
                    block: BlockNo::new(mirror, index),
                    len: 1,
                    tag,
                    data: Some(vec![1; BLOCK_SIZE].into()),
                };

                // The disks learn from the second group that the first one is complete.
                for _ in 0..2 {
                    let group = WriteGroup {
                        writes: vec![write.clone()],
                        fresh_data: false,
                    };
                    mirrors
                        .submit(mirror, group)
                        .await
                        .map_err(|e| e.to_string())?;
                }

                self.fixed = Some(Some(contents));
                self.is_missed = true;
                return Ok(());
            }
        }

        Err("the file has no block".into())
    }

    /// Checks that a snapshot from the absence has what the disks had then.
    pub(super) async fn judge_snapshot(&self, view: Arc<FileSystem>) -> Result<(), String> {
        let found = size(Shell::new(Some(view), &self.dir).read().await?.as_ref());
        let changed = self.stored.filter(|stored| *stored != found);
        changed.map_or(Ok(()), |stored| {
            Err(format!(
                "a snapshot has changed from {stored:?} to {found:?} bytes by {:?}",
                self.change
            ))
        })
    }

    /// Checks the file after the return.
    pub(super) async fn judge(
        &mut self,
        world: &mut World,
        verdict: Verdict,
    ) -> Result<(), String> {
        let mut is_told = self
            .shell
            .run(&Op::FsyncDir {
                path: String::new(),
            })
            .await?
            .is_err();
        is_told |=
            self.change != Change::Remove && self.shell.run(&Op::Fsync { slot: 0 }).await?.is_err();
        self.shell.close().await;

        let other = world.rng.below(world.len() as u64) as usize;
        let (own, theirs) = (
            self.shell.read().await?,
            Shell::new(world.fs(other), &self.dir).read().await?,
        );
        let is_there = own == self.change.size().map(filled);
        let must_drop = verdict == Verdict::MustDropAll || self.change == Change::Serve;
        let spares = verdict == Verdict::Keeps
            || verdict == Verdict::MayLoseSpace && self.change == Change::Overwrite;
        let wrong = match &self.fixed {
            _ if own != theirs => "two nodes read different bytes",
            Some(fixed) if own != *fixed => "the file has changed after another node had used it",
            None if must_drop
                && self
                    .stored
                    .is_some_and(|stored| stored != size(own.as_ref())) =>
            {
                "the node has kept the change"
            }
            None if spares && !must_drop && (is_told || !is_there) => {
                "no other node has used the file, but the change is lost"
            }
            None if !is_there && !is_told => "the change is lost, but fsync succeeds",
            _ if self.is_missed && !is_told => {
                "another node has missed the change, but fsync succeeds"
            }
            _ => return Ok(()),
        };

        Err(format!(
            "{wrong}: {:?} in {} on n{} ends with {:?} bytes",
            self.change,
            self.dir,
            self.node + 1,
            size(own.as_ref())
        ))
    }
}

/// A program with a lock.
pub(super) struct Holder {
    node: usize,
    target: LockTarget,
    kind: LockKind,
    range: LockRange,
    /// Whether another node has had a conflicting lock, or has heard that it could take one.
    pub is_broken: bool,
    /// Whether the program has released the lock during the return.
    has_ended: bool,
    is_told: Arc<Mutex<bool>>,
    /// Chooses ranges and queries, so that these do not change the faults of a recorded seed.
    rng: Rng,
}

fn any_kind(rng: &mut Rng) -> LockKind {
    if rng.percent(50) {
        LockKind::Read
    } else {
        LockKind::Write
    }
}

/// Some bytes for a record lock. Two such ranges often overlap, touch, or enclose a third one.
fn any_range(rng: &mut Rng, space: LockSpace) -> LockRange {
    if space == LockSpace::Flock {
        return LockRange::ALL;
    }

    let start = rng.below(6);
    let end = if rng.percent(15) {
        u64::MAX
    } else {
        start + rng.below(3)
    };
    LockRange { start, end }
}

impl Holder {
    /// Makes a file, and locks it.
    pub(super) async fn new(world: &mut World, node: usize, dir: &str) -> Result<Holder, String> {
        let mut shell = Shell::new(world.fs(node), dir);
        shell
            .must(Op::Mkdir {
                path: String::new(),
                mode: 0o755,
            })
            .await?;
        shell
            .must(Op::Mknod {
                path: "f".into(),
                fifo: false,
                mode: 0o644,
            })
            .await?;

        let object = ObjectId::Inode(shell.look_up().await?.ok_or("the file is gone")?.0);
        let kind = any_kind(&mut world.rng);
        let mut rng = world.rng.clone().fork();
        let space = if rng.percent(25) {
            LockSpace::Flock
        } else {
            LockSpace::Record
        };
        let target = LockTarget { object, space };
        let range = any_range(&mut rng, space);
        let holder = Holder {
            node,
            target,
            kind,
            range,
            is_broken: false,
            has_ended: false,
            is_told: Arc::default(),
            rng,
        };

        let is_told = Arc::downgrade(&holder.is_told);
        let tell = move |lost: &[ObjectId]| {
            is_told
                .upgrade()
                .map(|is_told| *is_told.lock() |= lost.contains(&object))
                .is_some()
        };
        world
            .node(node)
            .ok_or("the node is down")?
            .base
            .locks()
            .0
            .on_lost(Box::new(tell));

        if holder.lock(world, node, kind, range).await? {
            Ok(holder)
        } else {
            Err("a new file is locked".into())
        }
    }

    async fn lock(
        &self,
        world: &World,
        node: usize,
        kind: LockKind,
        range: LockRange,
    ) -> Result<bool, String> {
        let (locks, _) = world.node(node).ok_or("the node is down")?.base.locks();
        let answer = within(
            "a lock",
            locks.lock(
                self.target,
                1,
                range,
                kind,
                1,
                Wait::No,
                Box::pin(pending()),
            ),
        )
        .await?;
        Ok(answer.map_err(|e| e.to_string())? == LockAnswer::Done)
    }

    async fn unlock(&self, world: &World, node: usize) -> Result<(), String> {
        let (locks, _) = world.node(node).ok_or("the node is down")?.base.locks();
        within("an unlock", locks.unlock(self.target, 1, LockRange::ALL))
            .await?
            .map_err(|e| e.to_string())
    }

    async fn is_free(
        &self,
        world: &World,
        node: usize,
        kind: LockKind,
        range: LockRange,
    ) -> Result<bool, String> {
        let (locks, _) = world.node(node).ok_or("the node is down")?.base.locks();
        let answer = within("a query", locks.query(self.target, 1, range, kind)).await?;
        Ok(answer.map_err(|e| e.to_string())? == LockAnswer::Free)
    }

    /// Another node takes some locks on the file and releases them, or only asks about them.
    pub(super) async fn visit(&mut self, world: &mut World, other: usize) -> Result<(), String> {
        let kind = any_kind(&mut world.rng);
        for _ in 0..=self.rng.below(2) {
            self.visit_once(world, other, kind).await?;
        }
        Ok(())
    }

    async fn visit_once(
        &mut self,
        world: &mut World,
        other: usize,
        kind: LockKind,
    ) -> Result<(), String> {
        let range = any_range(&mut self.rng, self.target.space);
        let only_asks = self.target.space == LockSpace::Record && self.rng.percent(50);
        let succeeds = async |world: &World| {
            if only_asks {
                self.is_free(world, other, kind, range).await
            } else {
                self.lock(world, other, kind, range).await
            }
        };

        if !succeeds(world).await? {
            // The locks of a dead node last until the recovery reaches their layer.
            let is_over = |view: Arc<View>| {
                view.recovered == Layer::Fs && !view.config.up().contains(&world.id(self.node))
            };
            world
                .until("the others have recovered", |w| {
                    w.view(other).is_some_and(is_over)
                })
                .await?;

            if !succeeds(world).await? {
                return Err(format!(
                    "n{} is dead, but its lock is not free",
                    self.node + 1
                ));
            }
        }

        let is_exclusive = kind == LockKind::Write || self.kind == LockKind::Write;
        self.is_broken |= is_exclusive && range.overlaps(self.range);
        self.unlock(world, other).await
    }

    /// The program ends while its node returns.
    pub(super) async fn end(&mut self, world: &World) -> Result<(), String> {
        self.has_ended = true;
        self.unlock(world, self.node).await
    }

    /// Checks the lock after the return, and releases it.
    pub(super) async fn judge(&self, world: &World, has_proof: bool) -> Result<(), String> {
        let other = (self.node + 1) % world.len();
        let is_told = *self.is_told.lock();
        let is_free = self.lock(world, other, LockKind::Write, self.range).await?;
        self.unlock(world, other).await?;
        self.unlock(world, self.node).await?;

        let wrong = match (self.has_ended, is_told) {
            (true, _) | (_, true) if !is_free => "no program has the lock, but it is not free",
            (false, false) if self.is_broken => {
                "another node has had the lock or found it free, but its holder hears nothing"
            }
            (false, false) if is_free => "two nodes have the lock",
            (_, true) if has_proof && !self.is_broken => {
                "no other node has had the lock, but it is lost"
            }
            _ => return Ok(()),
        };
        Err(format!(
            "{wrong}: {:?} of {:?} on n{}",
            self.kind,
            self.range,
            self.node + 1
        ))
    }
}
