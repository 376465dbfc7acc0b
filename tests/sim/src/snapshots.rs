//! Adds snapshots and quotas to the exact and the concurrent workload. The nodes take snapshots,
//! sweep and count with the product's own code.
//!
//! - Beside the exact workload, each snapshot must equal the oracle of its snapshot point.
//! - Beside the concurrent one, it must have each register as it was during the command, and never
//!   change. A user fills a quota.
//! - With half of the seeds, most snapshots cover only one directory. Beside the concurrent
//!   workload, programs then move files across its border.
//! - After the last deletion only the live tree may use blocks, and the accounts must equal the
//!   sums over its inodes.

use super::concurrent::{self, Shared};
use super::exact;
use super::world::{FS_NAME, PATIENCE, World};
use crate::driver::NodeDriver;
use cluster::config::{Origin, Snapshot, SnapshotPoint};
use cluster::testing::Rng;
use cluster::{BLOCK_SIZE, BlockNo};
use fs::ops::Detail;
use fs::ops::data::{At, Payload};
use fs::quota::Who;
use fs::upkeep::frozen::Frozen;
use fs::{Caller, DirEntry, FileKind, FileSystem, FsError, Ino, Inode, NewNode, RenameFlags, Time};
use mirror::{Kind, REGION_BLOCKS, Tag};
use node::Node;
use oracle::driver::compare_trees;
use oracle::reference::{Comparer, Oracle};
use parking_lot::Mutex;
use reports::quotas::{NewLimit, QuotaOrder, Subject};
use sld::DiskError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// The workloads delete a snapshot when they know more.
const KEPT: usize = 3;
/// The user who fills a quota, and its limit in blocks.
const FILLER: u32 = 7007;
const LIMIT: u64 = 150;
/// The directory that scoped snapshots cover beside the concurrent workload, and its neighbour.
const INSIDE: &str = "inside";
const OUTSIDE: &str = "outside";

/// Runs the exact workload for an odd seed, and otherwise the concurrent one.
///
/// # Errors
/// If a check fails. The message describes the problem.
pub async fn run(world: &mut World, seed: u64, steps: usize, faults: bool) -> Result<(), String> {
    let node = world.node(0).ok_or("n1 is down")?;
    for (subject, blocks) in [
        (Subject::Root, 1 << 30),
        (Subject::User(Some(FILLER)), LIMIT),
    ] {
        let order = QuotaOrder::Set {
            subject,
            bytes: NewLimit::Of(blocks * BLOCK_SIZE as u64),
            files: NewLimit::Same,
        };
        within(
            "a quota",
            node.space
                .order_quotas(FS_NAME, order, &tokio::sync::mpsc::channel(1).0),
        )
        .await?
        .map_err(|e| e.message)?;
    }

    drop(node);
    let has_scopes = seed % 4 >= 2;
    if seed.is_multiple_of(2) {
        if has_scopes {
            make_directory(world, OUTSIDE).await?;
            make_border(world, INSIDE).await?;
        }
        let gallery = Arc::new(Gallery(Mutex::default(), has_scopes));
        concurrent::run(world, steps, faults, false, Some(gallery.clone())).await?;
        let fs = world.fs(0).ok_or("n1 is down")?;
        let all = gallery.0.lock().clone();
        for picture in all.values() {
            within("the last read of a snapshot", picture.check(&fs)).await??;
        }
    } else {
        exact::run(
            world,
            seed,
            steps,
            faults,
            Some(Album {
                is_strict: !faults,
                has_scopes,
                ..Album::default()
            }),
        )
        .await?;
    }

    within("the last deletion", delete_all(world)).await??;
    within("the last check of the space", check_space(world, faults)).await?
}

/// Makes a durable directory in the root, unless it exists. Returns its inode number.
async fn make_directory(world: &World, name: &str) -> Result<u64, String> {
    let fs = world.fs(0).ok_or("n1 is down")?;
    let caller = Caller::default();
    let make = async {
        let name = name.as_bytes();
        let made = match fs
            .make(&caller, fs.root(), name, NewNode::Directory, 0o755)
            .await
        {
            Err(FsError::Exists) => fs.lookup(fs.root(), name).await?,
            made => made?,
        };
        fs.sync().await?;
        Ok(fs.number_of(made.ino))
    };
    must("a directory", make).await
}

/// Like `make_directory`, and gives it a quota without limits.
pub(super) async fn make_border(world: &World, name: &str) -> Result<(), String> {
    let order = QuotaOrder::Set {
        subject: Subject::Directory(make_directory(world, name).await?),
        bytes: NewLimit::Same,
        files: NewLimit::Same,
    };
    let node = world.node(0).ok_or("n1 is down")?;
    let answers = tokio::sync::mpsc::channel(1).0;
    let set = within("a quota", node.space.order_quotas(FS_NAME, order, &answers)).await?;
    set.map(drop).map_err(|e| e.message)
}

pub(super) async fn within<T>(what: &str, work: impl Future<Output = T>) -> Result<T, String> {
    timeout(PATIENCE, work)
        .await
        .map_err(|_| format!("no progress: {what} does not finish"))
}

/// Like `within`, for a call that must succeed.
pub(super) async fn must<T>(
    what: &str,
    work: impl Future<Output = fs::Result<T>>,
) -> Result<T, String> {
    let result = within(what, work).await?;
    result.map_err(|error| format!("{what} fails: {error}"))
}

/// Opens a snapshot without any cached blocks.
pub(super) async fn open(fs: &FileSystem, snapshot: &Snapshot) -> fs::Result<FileSystem> {
    FileSystem::mount(
        Arc::new(Frozen::as_of(fs.shared_disk(), snapshot)),
        Arc::new(Time::default),
    )
    .await
}

pub(super) async fn take(node: Arc<Node>, number: u64) -> Result<Snapshot, String> {
    node.snapshots
        .take_snapshot(FS_NAME, format!("s{number}"), Origin::Manual, None, None)
        .await
        .map_err(|e| e.message)
}

/// Takes a snapshot of a directory in the root, or without one of the whole file system.
async fn take_of(node: Arc<Node>, number: u64, dir: Option<&str>) -> Result<Snapshot, String> {
    let Some(dir) = dir else {
        return take(node, number).await;
    };
    let paths = [format!("/{dir}")];
    let take = async {
        let quiet = &mut |_: &str, _, _| {};
        let scope = node
            .snapshots
            .prepare_scope(FS_NAME, &paths, quiet)
            .await??;
        node.snapshots
            .take_scoped(scope, format!("s{number}"), Origin::Manual, None)
            .await
    };
    take.await.map_err(|e| e.message)
}

pub(super) async fn delete(
    node: &Node,
    numbers: impl IntoIterator<Item = SnapshotPoint>,
) -> Result<(), String> {
    let (id, _) = node
        .mounts
        .filesystem(FS_NAME)
        .await
        .map_err(|e| e.message)?;
    node.snapshots
        .delete_snapshots(id, numbers.into_iter().collect())
        .await
        .map_err(|e| e.message)
}

/// The snapshots of the exact workload, each with the oracle of its snapshot point.
#[derive(Default)]
pub struct Album {
    all: Vec<(Snapshot, Oracle, Comparer)>,
    /// Whether no fault can excuse a failed command.
    is_strict: bool,
    /// Whether most snapshots cover only `top`, which then needs a quota.
    pub(super) has_scopes: bool,
    /// The directory that the oracle knows, if that is not the root.
    pub(super) top: Option<&'static str>,
}

impl Album {
    /// Now and then takes, reads or deletes a snapshot on a node.
    pub(super) async fn step(
        &mut self,
        world: &mut World,
        on: usize,
        oracle: &Oracle,
        comparer: &Comparer,
    ) -> Result<(), String> {
        let node = world.node(on).ok_or("the node is down")?;
        let which = world.rng.below(self.all.len().max(1) as u64) as usize;
        let done = match world.rng.below(16) {
            0 | 1 if self.all.len() > KEPT => {
                world.cover("snapshot deleted");
                within(
                    "a deletion",
                    delete(&node, [self.all.remove(which).0.number]),
                )
                .await?
            }
            0 | 1 => {
                let dir = self
                    .top
                    .filter(|_| self.has_scopes && world.rng.percent(75));
                let taken = within("a snapshot", take_of(node, world.rng.next_u64(), dir)).await?;
                return self.add(world, taken, oracle, comparer);
            }
            2 if which < self.all.len() => return self.check(world, on, which).await,
            _ => Ok(()),
        };
        self.excuse(world, done)
    }

    /// Records the result of a snapshot point.
    pub(super) fn add(
        &mut self,
        world: &mut World,
        taken: Result<Snapshot, String>,
        oracle: &Oracle,
        comparer: &Comparer,
    ) -> Result<(), String> {
        let added = taken.map(|snapshot| {
            world.cover("snapshot taken");
            if !snapshot.scope.is_whole() {
                world.cover("scoped snapshot taken");
            }
            self.all.push((snapshot, oracle.clone(), comparer.clone()));
        });
        self.excuse(world, added)
    }

    fn excuse(&self, world: &mut World, done: Result<(), String>) -> Result<(), String> {
        done.inspect_err(|_| world.cover("snapshot refused"))
            .or_else(|why| if self.is_strict { Err(why) } else { Ok(()) })
    }

    async fn check(&self, world: &mut World, on: usize, which: usize) -> Result<(), String> {
        let fs = world.fs(on).ok_or("the node is down")?;
        let (snapshot, mut oracle, mut comparer) = self.all[which].clone();
        world.cover("snapshot read");
        let compared = async {
            let mut driver = NodeDriver::new(vec![Some(
                open(&fs, &snapshot)
                    .await
                    .map_err(|e| e.to_string())?
                    .into(),
            )])
            .below(self.top);
            compare_trees(&mut driver, 0, &mut oracle, &mut comparer).await
        };

        within("a read of a snapshot", compared)
            .await?
            .map_err(|e| format!("snapshot {:?} on n{}: {e}", snapshot.number, on + 1))
    }

    pub(super) async fn check_all(&self, world: &mut World) -> Result<(), String> {
        for which in 0..self.all.len() {
            self.check(world, which % world.len(), which).await?;
        }
        Ok(())
    }
}

/// The contents of each file.
type Files = BTreeMap<String, Vec<u8>>;

/// A snapshot of the concurrent workload, as its first reader saw it.
struct Picture(Snapshot, Files);

async fn files_of(view: &FileSystem) -> fs::Result<Files> {
    let mut files = Files::new();
    let mut pending = vec![(String::new(), view.root(), FileKind::Directory)];
    while let Some((path, ino, kind)) = pending.pop() {
        if kind == FileKind::Directory {
            let mut note = |entry: DirEntry| {
                pending.push((
                    format!("{path}/{}", String::from_utf8_lossy(&entry.name)),
                    entry.ino,
                    entry.kind,
                ));
                true
            };
            view.read_directory_unnoticed(ino, 2, &mut note, Detail::Names)
                .await?;
        } else {
            files.insert(
                path,
                view.read_unnoticed(ino, 0, u32::MAX)
                    .await?
                    .contiguous()
                    .into(),
            );
        }
    }

    Ok(files)
}

/// Returns `None` if the snapshot was deleted, or the node was cut off.
async fn read(fs: &FileSystem, snapshot: &Snapshot) -> Result<Option<Files>, String> {
    match async { files_of(&open(fs, snapshot).await?).await }.await {
        Err(FsError::Disk(DiskError::Lost | DiskError::Reverted | DiskError::Shutdown)) => Ok(None),
        _ if !fs.disk().snapshots().all.contains(snapshot) => Ok(None),
        files => files
            .map(Some)
            .map_err(|e| format!("snapshot {:?}: {e}", snapshot.number)),
    }
}

impl Picture {
    async fn check(&self, fs: &FileSystem) -> Result<(), String> {
        let Some(files) = read(fs, &self.0).await? else {
            return Ok(());
        };

        let changed = files
            .keys()
            .chain(self.1.keys())
            .find(|path| files.get(*path) != self.1.get(*path));
        changed.map_or(Ok(()), |path| {
            Err(format!(
                "{path} has changed in snapshot {:?}",
                self.0.number
            ))
        })
    }
}

/// The snapshots of the concurrent workload, and whether most of them cover only `INSIDE`.
pub struct Gallery(Mutex<BTreeMap<SnapshotPoint, Arc<Picture>>>, bool);

impl Gallery {
    /// Starts the programs of one node.
    pub(super) fn start(
        self: Arc<Self>,
        shared: Arc<Shared>,
        node: Arc<Node>,
        fs: Arc<FileSystem>,
        mut rng: Rng,
    ) -> [JoinHandle<()>; 2] {
        let filled = fs.clone();
        let mut names = rng.fork();
        let has_scopes = self.1;
        let filler = async move {
            loop {
                if has_scopes {
                    // Other nodes use the same names, so many steps fail.
                    let _ = wander(&filled, &mut names).await;
                }
                // The end of the run shows whether a refusal was missing.
                let _ = fill(&filled, names.below(9), &mut names).await;
                sleep(Duration::from_millis(names.below(3000))).await;
            }
        };
        let visitor = async move {
            loop {
                sleep(Duration::from_millis(rng.below(4000))).await;
                self.visit(&shared, &node, &fs, &mut rng)
                    .await
                    .unwrap_or_else(|what| shared.fail(what));
            }
        };
        [tokio::spawn(filler), tokio::spawn(visitor)]
    }

    async fn visit(
        &self,
        shared: &Shared,
        node: &Arc<Node>,
        fs: &FileSystem,
        rng: &mut Rng,
    ) -> Result<(), String> {
        let known = Vec::from_iter(self.0.lock().values().cloned());
        let Some(picture) = rng
            .pick(&known)
            .filter(|_| known.len() > KEPT || rng.percent(50))
        else {
            return self.add(shared, node, fs, rng).await;
        };

        picture.check(fs).await?;
        shared.count("snapshot read");
        if known.len() > KEPT && delete(node, [picture.0.number]).await.is_ok() {
            self.0.lock().remove(&picture.0.number);
            shared.count("snapshot deleted");
        }
        Ok(())
    }

    async fn add(
        &self,
        shared: &Shared,
        node: &Arc<Node>,
        fs: &FileSystem,
        rng: &mut Rng,
    ) -> Result<(), String> {
        let registers = || {
            Vec::from_iter(
                shared
                    .registers
                    .iter()
                    .map(|register| register.lock().clone()),
            )
        };
        let before = registers();

        let dir = (self.1 && rng.percent(75)).then_some(INSIDE);
        let Ok(snapshot) = take_of(node.clone(), rng.next_u64(), dir)
            .await
            .inspect_err(|_| shared.count("snapshot refused"))
        else {
            return Ok(());
        };

        let after = registers();
        let Some(files) = read(fs, &snapshot).await? else {
            return Ok(());
        };

        let mut registers = Vec::from_iter(before.into_iter().zip(after));
        if let Some(dir) = dir {
            let top = format!("/{dir}/");
            if let Some(path) = files.keys().find(|path| !path.starts_with(&top)) {
                return Err(format!("a snapshot of {top} shows {path}"));
            }
            registers.clear();
            shared.count("scoped snapshot taken");
        }

        for (which, (mut before, mut after)) in registers.into_iter().enumerate() {
            if before.losses != after.losses {
                before.lose();
            }
            let bytes = files
                .get(&format!("/{}", concurrent::path(which)))
                .ok_or(format!("a snapshot lacks register {which}"))?;
            after
                .judge(before.before(), bytes, true)
                .map_err(|what| format!("snapshot {:?}: {what}", snapshot.number))?;
        }

        shared.count("snapshot taken");
        self.0
            .lock()
            .insert(snapshot.number, Picture(snapshot, files).into());
        Ok(())
    }
}

/// Overwrites a file on one side of the border, and may then move it to the other.
async fn wander(fs: &FileSystem, rng: &mut Rng) -> fs::Result<()> {
    let mut sides = [INSIDE, OUTSIDE];
    sides.rotate_left(rng.below(2) as usize);
    let from = fs.lookup(fs.root(), sides[0].as_bytes()).await?.ino;
    let to = fs.lookup(fs.root(), sides[1].as_bytes()).await?.ino;
    let caller = Caller::default();
    let name = [b'a' + rng.below(3) as u8];

    let file = match fs.lookup(from, &name).await {
        Err(FsError::NotFound) => fs.make(&caller, from, &name, NewNode::File, 0o644).await?,
        found => found?,
    };
    let bytes = vec![rng.next_u64() as u8; 2 * BLOCK_SIZE];
    fs.write(file.ino, At::Offset(0), Payload::new(0, &bytes), false)
        .await?;
    if rng.percent(50) {
        fs.rename(&caller, from, &name, to, &name, RenameFlags::Replace)
            .await?;
    }
    Ok(())
}

/// Makes a file of the user with the quota. Its tree stays within its inode, so a crash cannot
/// leave its count too low.
async fn fill(fs: &FileSystem, blocks: u64, rng: &mut Rng) -> fs::Result<()> {
    let caller = Caller {
        uid: FILLER,
        ..Caller::default()
    };
    let name = format!("filler-{}", rng.next_u64());
    let ino = fs
        .make(&caller, fs.root(), name.as_bytes(), NewNode::File, 0o644)
        .await?
        .ino;
    fs.write(
        ino,
        At::Offset(0),
        Payload::new(0, &vec![1; blocks as usize * BLOCK_SIZE]),
        false,
    )
    .await
    .map(drop)
}

/// Deletes all snapshots, and waits until the upkeep has swept and counted.
async fn delete_all(world: &World) -> Result<(), String> {
    let (node, fs) = world.node(0).zip(world.fs(0)).ok_or("n1 is down")?;
    loop {
        // The snapshot point of a program that has ended may still be under way.
        sleep(Duration::from_secs(20)).await;
        let slots = fs.open_slots().await.map_err(|e| e.to_string())?;
        let config = node.config();
        let snapshots = fs.disk().snapshots();
        if snapshots.all.is_empty()
            && snapshots.unswept.is_none()
            && !slots.into_iter().any(|slot| config.has_ended(slot))
        {
            return Ok(());
        }
        delete(&node, snapshots.shown().map(|snapshot| snapshot.number)).await?;
    }
}

/// The blocks in use, after all nodes have written their changes.
async fn used_blocks(world: &World, fs: &FileSystem) -> fs::Result<Vec<(BlockNo, Tag)>> {
    let mut used = Vec::new();
    for other in world.up().into_iter().filter_map(|node| world.fs(node)) {
        other.sync().await?;
    }
    for (mirror, blocks) in fs.disk().mirrors() {
        for first in (0..blocks).step_by(REGION_BLOCKS as usize) {
            let tags = fs
                .disk()
                .tags(
                    BlockNo::new(mirror, first),
                    REGION_BLOCKS.min(blocks - first),
                )
                .await?;
            used.extend(
                (first..)
                    .map(|index| BlockNo::new(mirror, index))
                    .zip(tags)
                    .filter(|(_, tag)| tag.kind != Kind::Free),
            );
        }
    }

    Ok(used)
}

async fn check_space(world: &mut World, faults: bool) -> Result<(), String> {
    let fs = world.fs(0).ok_or("n1 is down")?;
    let text = |error: FsError| format!("at the end: {error}");

    // A crash can leak the other kinds.
    let is_left =
        |kind| kind == Kind::Removed || !faults && matches!(kind, Kind::Archive | Kind::Kept);
    if let Some(left) = used_blocks(world, &fs)
        .await
        .map_err(text)?
        .into_iter()
        .find(|(_, tag)| is_left(tag.kind))
    {
        return Err(format!("the sweep has left {left:?}"));
    }

    fs.collect(fs::upkeep::gc::GcOptions::default(), &mut |_| true)
        .await
        .map_err(text)?;
    let refusal = loop {
        if let Err(error) = fill(&fs, 8, &mut world.rng).await {
            break error;
        }
    };
    fs.recall_shares().await.map_err(text)?;

    let used = used_blocks(world, &fs).await.map_err(text)?;
    let quota_file = fs.disk().snapshots().quota_file;
    let mut sums = BTreeMap::<Who, (i64, i64)>::new();
    for (block, _) in used
        .iter()
        .filter(|(block, tag)| tag.kind == Kind::Inode && Some(block.pack()) != quota_file)
    {
        let stored = fs
            .disk()
            .stored(&[*block])
            .await
            .map_err(|e| text(e.into()))?;
        let found = Inode::decode(&stored[0].data, Ino(block.pack())).map_err(text)?;
        let payers = [0, found.project].map(Who::Project).into_iter();
        let payers = payers.chain([Who::User(found.uid), Who::Group(found.gid)]);
        for who in BTreeSet::from_iter(payers) {
            let (blocks, files) = sums.entry(who).or_default();
            *blocks = *blocks + 1 + found.blocks as i64;
            *files += 1;
        }
    }

    let accounts = fs
        .accounts()
        .await
        .map_err(text)?
        .into_iter()
        .map(|(who, own)| (who, (own.used.blocks, own.used.files)));
    let accounts = BTreeMap::from_iter(accounts.filter(|(_, used)| *used != (0, 0)));
    let held = used
        .iter()
        .filter(|(_, tag)| tag.kind != Kind::Super && Some(tag.owner) != quota_file)
        .count() as i64;

    if accounts != sums || held != sums[&Who::Project(0)].0 {
        return Err(format!(
            "{held} blocks are in use, the inodes have {sums:?}, and the accounts say {accounts:?}"
        ));
    }

    match (refusal, sums.get(&Who::User(FILLER))) {
        (FsError::OverQuota, Some((blocks, _))) if *blocks == LIMIT as i64 => Ok(()),
        (refusal, used) => Err(format!(
            "a user with a limit of {LIMIT} blocks has {used:?}, and gets: {refusal}"
        )),
    }
}
