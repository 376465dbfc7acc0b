//! Reads snapshots, and frees their blocks after a deletion.
//!
//! `AsOf` shows the blocks of one snapshot, and the ordinary read operations do the rest. It
//! reads past tokens and caches. Only after a miss does it take an inode's token, so a backup
//! seldom disturbs a writer. An inode that a scoped snapshot does not cover counts as absent.
//!
//! Excludes: the snapshot point (`sld`), and how a commit keeps old blocks (`store::keep`).

mod directories;
mod expire;
mod lapses;
mod scan;
mod scope;
mod space;

pub use lapses::HAS_LAPSED;
pub(crate) use scan::visit_newer;
pub use scope::FOREIGN_DIRECTORY;
pub use space::Held;

use crate::error::FsError;
use crate::ops::{FileSystem, SnapshotView, load_even_removed};
use crate::store::archive::{Archive, LATE_COPY, OldContents, Record, RepairMark};
use crate::store::inode::{Age, Ino, LOST_PAST, place_in};
use crate::store::transaction::{Source, read_each};
use crate::upkeep::frozen::{Frozen, SnapshotBlocks};
use cluster::config::{Revert, Snapshot, SnapshotScope};
use cluster::{BlockNo, BoxFuture};
use scan::Scan;
use sld::{Block, BlockRead, Disk, DiskError, FlushTarget, Kind, Mode, ObjectId, Tag};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The name under which the root, or an exposed directory, shows the snapshots.
pub const DIRECTORY: &str = ".snapshots";
/// Why nobody can take, compare or restore a snapshot just after a revert.
pub const AWAITS_REPAIR: &str = "the file system has reverted, and its repair must end first";
/// The number of inodes in one request.
pub(crate) const REQUEST_INODES: usize = 256;
/// The number of snapshots that keep their caches.
const VIEWS_MAX: usize = 4;

type Read<T> = std::result::Result<T, DiskError>;

impl FileSystem {
    /// Opens a snapshot. After its deletion or a revert, reads fail or return its own contents.
    #[must_use]
    pub fn as_of(&self, snapshot: &Snapshot) -> Arc<FileSystem> {
        let revert = self.disk().last_revert();
        if revert.abandons(self.disk().epoch()) {
            // Work that the revert has ended must not continue in the view of another caller.
            return self.open_view(snapshot).fs;
        }

        let mut views = self.views.lock();
        views.retain(|view| !revert.abandons(view.opened_in));
        let known = views
            .extract_if(.., |view| view.number == snapshot.number)
            .next();
        let view = known.unwrap_or_else(|| self.open_view(snapshot));

        let fs = view.fs.clone();
        if views.len() == VIEWS_MAX {
            views.remove(0);
        }
        views.push(view);
        fs
    }

    /// Fails between a revert and the end of its repair. A changed block may have no record then,
    /// so a comparison would take it for unchanged.
    pub(crate) fn require_true_archives(&self) -> Result<(), FsError> {
        if self.disk().awaits_repair() {
            return Err(FsError::Invalid(AWAITS_REPAIR));
        }
        Ok(())
    }

    fn open_view(&self, snapshot: &Snapshot) -> SnapshotView {
        let disk = self.until_revert().shared_disk();
        let opened_in = disk.epoch();
        let fs = self.on(Frozen::as_of(disk, snapshot));
        fs.is_snapshot.get_or_init(|| ());
        SnapshotView {
            number: snapshot.number,
            opened_in,
            fs: Arc::new(fs),
        }
    }
}

/// Reads some inodes and the roots of their archives, in two passes.
async fn preload_roots(stored: &Frozen, inodes: &[Ino]) {
    let own = inodes.iter().map(|ino| (ino.object(), ino.block()));
    stored.load(own.collect()).await;
    let root = |ino: &Ino| {
        Some((
            ino.object(),
            Age::of(&stored.try_read(ino.object(), ino.block())?).archive?,
        ))
    };
    stored.load(inodes.iter().filter_map(root).collect()).await;
}

/// A disk without tokens that has read some inodes and the roots of their archives.
pub(crate) async fn preloaded(disk: Arc<dyn Disk>, inodes: &[Ino]) -> Frozen {
    let stored = Frozen::new(disk);
    preload_roots(&stored, inodes).await;
    stored
}

/// The blocks of a disk as one snapshot sees them.
pub(crate) struct AsOf {
    disk: Arc<dyn Disk>,
    snapshot: Snapshot,
    /// Whether it also shows the blocks that a lapse may have falsified.
    ignores_lapses: bool,
}

/// The places in a request of the blocks that have changed since the snapshot, by owner and block.
type Misses = BTreeMap<Ino, BTreeMap<BlockNo, Vec<usize>>>;

impl Frozen {
    /// A disk with the contents of a snapshot.
    pub fn as_of(disk: Arc<dyn Disk>, snapshot: &Snapshot) -> Self {
        let blocks = AsOf::new(disk.clone(), snapshot);
        Frozen::showing(disk, Box::new(blocks))
    }

    /// Like `as_of`, for the repair of the archives. That must not depend on a lapse, which ends
    /// if the cluster finds a proof.
    pub(crate) fn despite_lapses(disk: Arc<dyn Disk>, snapshot: &Snapshot) -> Self {
        let blocks = AsOf {
            ignores_lapses: true,
            ..AsOf::new(disk.clone(), snapshot)
        };
        Frozen::showing(disk, Box::new(blocks))
    }
}

impl SnapshotBlocks for AsOf {
    fn read_owned<'a>(
        &'a self,
        blocks: &'a [(ObjectId, BlockNo)],
    ) -> BoxFuture<'a, Read<Vec<Read<Block>>>> {
        self.owned(blocks)
    }

    fn scope(&self) -> &SnapshotScope {
        &self.snapshot.scope
    }

    fn may_be_torn(&self) -> bool {
        self.disk.last_revert() != Revert::default()
    }
}

impl AsOf {
    /// The blocks of a snapshot of this disk.
    pub(crate) fn new(disk: Arc<dyn Disk>, snapshot: &Snapshot) -> Self {
        // A reader of the past misses no change of the present.
        let disk = disk.for_purpose(sld::Purpose::LookUp).unwrap_or(disk);
        AsOf {
            disk,
            snapshot: snapshot.clone(),
            ignores_lapses: false,
        }
    }

    /// Judges the present version of a block. `None` if the snapshot needs a copy.
    fn judge(&self, ino: Ino, block: BlockNo, read: &Read<BlockRead>) -> Option<Read<Block>> {
        let gone = Some(Err(DiskError::NoSuchBlock(block)));
        match read {
            Ok(read) if read.tag.kind == Kind::Super => Some(Ok(read.data.clone())),
            Ok(read) if block != ino.block() => {
                let is_seen = read.tag.kind != Kind::Free
                    && read.tag.owner == ino.0
                    && read.version.counter() <= self.snapshot.counter;
                is_seen.then(|| Ok(read.data.clone()))
            }
            Ok(read) if matches!(read.tag.kind, Kind::Inode | Kind::Removed) => {
                match Age::of(&read.data) {
                    _ if !self.snapshot.covers(place_in(&read.data, ino)) => gone,
                    age if age.born >= self.snapshot.number
                        || age.until.is_some_and(|until| until < self.snapshot.number) =>
                    {
                        gone
                    }
                    age => (age.since < self.snapshot.number)
                        .then(|| Ok(Age { until: None, ..age }.stamp(&read.data))),
                }
            }
            Ok(_) => gone,
            Err(error) => (block == ino.block()).then(|| Err(error.clone())),
        }
    }

    /// Finds the copies of an inode's blocks. A damaged or changing archive hides them.
    async fn places(
        &self,
        source: Source<'_>,
        ino: Ino,
        blocks: &[BlockNo],
    ) -> Read<Vec<Option<OldContents>>> {
        let found = async {
            match Archive::of(source, &load_even_removed(source, ino).await?).await? {
                Some(archive) => archive.copies(source, blocks, self.snapshot.number).await,
                None => Ok(Vec::new()),
            }
        };
        match found.await {
            Err(FsError::Disk(
                error @ (DiskError::Lost | DiskError::Reverted | DiskError::Shutdown),
            )) => Err(error),
            found => Ok(found.unwrap_or_default()),
        }
    }

    /// Whether an inode that has moved lay outside the scope at the snapshot point. That is the
    /// only reason besides damage for which its archive can lack the snapshot's version.
    async fn was_outside(&self, ino: Ino) -> Read<bool> {
        let _tokens = self.disk.acquire(&[(ino.object(), Mode::Shared)]).await?;
        let source = Source::disk(&*self.disk);
        let judge = async {
            let inode = load_even_removed(source, ino).await?;
            let mut may_have_had_it = inode.flags & LOST_PAST != 0;
            if let Some(archive) = Archive::of(source, &inode).await? {
                let mut note =
                    |record: Record| may_have_had_it |= record.serves(self.snapshot.number);
                archive
                    .visit(source, RepairMark::keys(ino), &mut note)
                    .await?;
            }
            Ok(!may_have_had_it)
        };
        match judge.await {
            Err(FsError::Disk(
                error @ (DiskError::Lost | DiskError::Reverted | DiskError::Shutdown),
            )) => Err(error),
            // No snapshot has kept the inode from being freed meanwhile.
            Err(FsError::Stale) => Ok(true),
            judged => Ok(judged.unwrap_or(false)),
        }
    }

    /// Reads copies, and takes those whose tags prove that they are the right ones.
    async fn take(
        &self,
        mut places: Vec<(Ino, BlockNo, OldContents)>,
        misses: &mut Misses,
        results: &mut [Read<Block>],
    ) -> Read<()> {
        let mut scan = Scan::new(&*self.disk, &mut places, |(_, block, found)| match found {
            OldContents::Copy { place, .. } => *place,
            OldContents::Returned(_) => *block,
        });
        while let Some((&(ino, block, found), read)) = scan.next().await? {
            let is_right = |Tag {
                                kind,
                                owner,
                                offset,
                                birth,
                            }| match found {
                // A revert can bring back an expired copy of the same block in the same place.
                OldContents::Copy { first, .. } => {
                    (kind, owner, offset) == (Kind::Kept, ino.0, block.pack())
                        && birth & !LATE_COPY == first.0
                }
                OldContents::Returned(mark) => (kind, owner, birth) == (Kind::Data, ino.0, mark),
            };
            if let Some(read) = read.filter(|read| is_right(read.tag)) {
                let wanted = misses
                    .get_mut(&ino)
                    .and_then(|blocks| blocks.remove(&block));
                for at in wanted.into_iter().flatten() {
                    results[at] = Ok(read.data.clone());
                }
            }
        }

        misses.retain(|_, blocks| !blocks.is_empty());
        Ok(())
    }

    async fn find_copies(
        &self,
        stored: Frozen,
        mut misses: Misses,
        results: &mut [Read<Block>],
    ) -> Read<()> {
        preload_roots(&stored, &Vec::from_iter(misses.keys().copied())).await;
        // A restore, and the next write after it, each move the contents once more.
        for has_token in [false, true, true, true] {
            let mut places = Vec::new();
            for (ino, blocks) in &misses {
                let blocks = Vec::from_iter(blocks.keys().copied());
                let found = if has_token {
                    let _tokens = self.disk.acquire(&[(ino.object(), Mode::Shared)]).await?;
                    // One disk may show this node's overwrite before another disk has the copy.
                    let _ = self
                        .disk
                        .flush_under_tokens(&[FlushTarget::Object(ino.object())])
                        .await;
                    self.places(Source::disk(&*self.disk), *ino, &blocks)
                        .await?
                } else {
                    self.places(Source::disk(&stored), *ino, &blocks).await?
                };

                places.extend(
                    blocks
                        .into_iter()
                        .zip(found)
                        .filter_map(|(block, copy)| Some((*ino, block, copy?))),
                );
            }

            self.take(places, &mut misses, results).await?;
        }

        Ok(())
    }

    /// Reads blocks for their owners. A block that the snapshot lacks fails by itself.
    pub(crate) fn owned<'a>(
        &'a self,
        blocks: &'a [(ObjectId, BlockNo)],
    ) -> BoxFuture<'a, Read<Vec<Read<Block>>>> {
        Box::pin(async move {
            let mut results = self.by_tags(blocks).await?;
            let is_lapsed = || self.disk.snapshots().lapses.contain(self.snapshot.number);
            if !self.ignores_lapses && is_lapsed() {
                Box::pin(self.refuse_lapsed(blocks, &mut results)).await?;
            }
            Ok(results)
        })
    }

    /// Like `owned`, but trusts each block whose tag fits.
    fn by_tags<'a>(
        &'a self,
        blocks: &'a [(ObjectId, BlockNo)],
    ) -> BoxFuture<'a, Read<Vec<Read<Block>>>> {
        Box::pin(async move {
            let reads = read_each(
                &*self.disk,
                &Vec::from_iter(blocks.iter().map(|(_, block)| *block)),
            )
            .await?;
            let mut results = Vec::new();
            let mut misses = Misses::new();
            let mut moved = Vec::new();
            let stored = Frozen::new(self.disk.clone());
            for (at, (&(object, block), read)) in blocks.iter().zip(&reads).enumerate() {
                let ObjectId::Inode(ino) = object else {
                    return Err(DiskError::NoSuchBlock(block));
                };
                results.push(self.judge(Ino(ino), block, read).unwrap_or_else(|| {
                    if block.pack() == ino
                        && let Ok(read) = &read
                    {
                        stored.remember((object, block), &read.data);
                        if !self.snapshot.surely_covers(place_in(&read.data, Ino(ino))) {
                            moved.push((at, Ino(ino)));
                        }
                    }
                    misses
                        .entry(Ino(ino))
                        .or_default()
                        .entry(block)
                        .or_default()
                        .push(at);
                    Err(DiskError::Corrupt(block))
                }));
            }

            if !misses.is_empty() {
                Box::pin(self.find_copies(stored, misses, &mut results)).await?;
            }
            for (at, ino) in moved {
                if results[at].is_err() && Box::pin(self.was_outside(ino)).await? {
                    results[at] = Err(DiskError::NoSuchBlock(ino.block()));
                }
            }
            Ok(results)
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
