//! A read-only disk, backed by [`StoredBlocks`]. With it, all read operations of
//! [`FileSystem`](crate::FileSystem) work on the disks of a stopped cluster. A check uses it to
//! read a running cluster without tokens.
//!
//! Tokens are always granted, and every change is refused as if no space was left.

use cluster::config::{Level, Life, Revert, SnapshotScope, Snapshots};
use cluster::{BLOCK_SIZE, BlockNo, BoxFuture, Epoch, MirrorId};
use lru::LruCache;
use parking_lot::Mutex;
use sld::{
    Block, BlockRead, CommitMark, Disk, DiskError, EarlyLockout, Extent, FlushTarget, Kind,
    LossReports, Newer, ObjectId, Operation, Purpose, ReserveLeft, StoredBlocks, Tag, TokenSet,
    Upcalls, Usage, Use, Want, in_disk_order,
};
use std::any::Any;
use std::num::NonZeroUsize;
use std::sync::Arc;

/// Blocks kept in memory: 16 MiB. They are mostly inodes and directories.
const CACHE_BLOCKS: NonZeroUsize = NonZeroUsize::new((16 << 20) / BLOCK_SIZE).unwrap();

/// The blocks of one snapshot. The module `snapshot` knows where they are, and builds on this one.
pub(crate) trait SnapshotBlocks: Send + Sync {
    /// Reads blocks for their owners. A block that the snapshot lacks fails by itself.
    fn read_owned<'a>(
        &'a self,
        blocks: &'a [(ObjectId, BlockNo)],
    ) -> BoxFuture<'a, Result<Vec<Result<Block, DiskError>>, DiskError>>;

    /// The part of the file system that the snapshot shows.
    fn scope(&self) -> &SnapshotScope;

    /// Whether the file system has ever reverted. No repair changes a snapshot's trees, so they can
    /// be torn for good.
    fn may_be_torn(&self) -> bool;
}

/// A read-only disk.
pub struct Frozen {
    source: Arc<dyn StoredBlocks>,
    /// If this is set, reads for an owner return the blocks of that snapshot.
    snapshot: Option<Box<dyn SnapshotBlocks>>,
    /// The snapshots of a stopped cluster, whose lapses the readers must respect.
    snapshots: Arc<Snapshots>,
    cache: Mutex<LruCache<(ObjectId, BlockNo), Block>>,
    /// The inodes that a listing will read next. They come along with the first of them.
    ahead: Mutex<Vec<(ObjectId, BlockNo)>>,
}

impl Frozen {
    /// A disk with the present contents of a source. If that is a disk in use, this one reads past
    /// its tokens and caches.
    pub fn new(source: Arc<dyn StoredBlocks>) -> Self {
        Frozen {
            source,
            snapshot: None,
            snapshots: Arc::default(),
            cache: Mutex::new(LruCache::sparse(CACHE_BLOCKS)),
            ahead: Mutex::default(),
        }
    }

    /// Like `new`, for a reader of one of these snapshots.
    pub fn with_snapshots(source: Arc<dyn StoredBlocks>, snapshots: Snapshots) -> Self {
        Frozen {
            snapshots: Arc::new(snapshots),
            ..Frozen::new(source)
        }
    }

    /// A disk whose reads for an owner return the blocks of a snapshot.
    pub(crate) fn showing(
        source: Arc<dyn StoredBlocks>,
        snapshot: Box<dyn SnapshotBlocks>,
    ) -> Self {
        Frozen {
            snapshot: Some(snapshot),
            ..Frozen::new(source)
        }
    }

    /// The scope of the snapshot that it shows, if it shows one.
    pub(crate) fn scope(&self) -> Option<&SnapshotScope> {
        self.snapshot.as_ref().map(|snapshot| snapshot.scope())
    }

    /// Reads blocks for their owners. A block that is free or has another owner fails by itself.
    async fn read_owned(
        &self,
        blocks: &[(ObjectId, BlockNo)],
    ) -> Result<Vec<Result<Block, DiskError>>, DiskError> {
        if let Some(snapshot) = &self.snapshot {
            return snapshot.read_owned(blocks).await;
        }

        let numbers = Vec::from_iter(blocks.iter().map(|(_, block)| *block));
        let reads = self.source.stored(&numbers).await?;
        Ok(blocks
            .iter()
            .zip(reads)
            .map(|((object, block), read)| owned(*object, *block, read))
            .collect())
    }

    /// Like [`Disk::preload`], for any blocks.
    pub(crate) async fn preload_owned(&self, blocks: &[(ObjectId, BlockNo)]) {
        let missing = Vec::from_iter(
            blocks
                .iter()
                .copied()
                .filter(|key| !self.cache.lock().contains(key)),
        );
        if missing.is_empty() {
            return;
        }

        for (key, data) in missing
            .iter()
            .zip(self.read_owned(&missing).await.unwrap_or_default())
        {
            if let Ok(data) = data {
                self.remember(*key, &data);
            }
        }
    }

    pub(crate) fn remember(&self, key: (ObjectId, BlockNo), data: &[u8]) {
        // A block that stays in the cache must not keep the buffer of its neighbours alive.
        self.cache.lock().put(key, Block::copy_from_slice(data));
    }
}

/// Rejects a block that is free, or whose owner does not match the pointer.
fn owned(
    object: ObjectId,
    block: BlockNo,
    BlockRead { tag, data, .. }: BlockRead,
) -> Result<Block, DiskError> {
    match tag.kind {
        Kind::Super => Ok(data),
        kind if kind != Kind::Free && object == ObjectId::Inode(tag.owner) => Ok(data),
        _ if object == ObjectId::Inode(block.pack()) => Err(DiskError::NoSuchBlock(block)),
        _ => Err(DiskError::Corrupt(block)),
    }
}

/// The lockout of a disk that cannot free a block, and so cannot harm early data.
struct NothingToFree;

impl EarlyLockout for NothingToFree {
    fn stands(&self) -> bool {
        true
    }
}

impl Disk for Frozen {
    fn acquire<'a>(&'a self, _wants: &'a [Want]) -> BoxFuture<'a, Result<TokenSet, DiskError>> {
        Box::pin(async move { Ok(TokenSet::new(())) })
    }

    fn expects_return(&self) -> bool {
        false
    }

    fn try_acquire(&self, _wants: &[Want]) -> Option<TokenSet> {
        Some(TokenSet::new(()))
    }

    fn adopt(&self, _object: ObjectId) -> TokenSet {
        TokenSet::new(())
    }

    fn read(&self, object: ObjectId, block: BlockNo) -> BoxFuture<'_, Result<Block, DiskError>> {
        Box::pin(async move {
            let ahead = {
                let mut ahead = self.ahead.lock();
                if ahead.contains(&(object, block)) {
                    std::mem::take(&mut *ahead)
                } else {
                    Vec::new()
                }
            };
            self.preload_owned(&ahead).await;
            if let Some(data) = self.try_read(object, block) {
                return Ok(data);
            }

            let data = self
                .read_many(object, &[block])
                .await?
                .pop()
                .ok_or(DiskError::NoSuchBlock(block))?;
            self.cache.lock().put((object, block), data.clone());
            Ok(data)
        })
    }

    fn try_read(&self, object: ObjectId, block: BlockNo) -> Option<Block> {
        self.cache.lock().get(&(object, block)).cloned()
    }

    /// Reads the contents of files, which are not kept in memory.
    fn read_many<'a>(
        &'a self,
        object: ObjectId,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<Block>, DiskError>> {
        Box::pin(async move {
            self.read_owned(&Vec::from_iter(blocks.iter().map(|block| (object, *block))))
                .await?
                .into_iter()
                .collect()
        })
    }

    fn read_ahead(&self, blocks: &[(ObjectId, BlockNo)]) {
        let inodes = Vec::from_iter(
            blocks
                .iter()
                .copied()
                .filter(|(object, block)| *object == ObjectId::Inode(block.pack())),
        );
        if !inodes.is_empty() {
            *self.ahead.lock() = inodes;
        }
    }

    fn load(&self, mut blocks: Vec<(ObjectId, BlockNo)>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            for request in in_disk_order(&mut blocks, |(_, block)| *block) {
                self.preload_owned(request).await;
            }
        })
    }

    fn load_max(&self) -> usize {
        CACHE_BLOCKS.get() / 2
    }

    fn preload<'a>(&'a self, inodes: &'a [BlockNo]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.preload_owned(&Vec::from_iter(
                inodes
                    .iter()
                    .map(|block| (ObjectId::Inode(block.pack()), *block)),
            ))
            .await;
        })
    }

    fn alloc(
        &self,
        _use: Use,
        _near: Option<BlockNo>,
        _count: u32,
    ) -> BoxFuture<'_, Result<Extent, DiskError>> {
        Box::pin(async move { Err(DiskError::NoSpace) })
    }

    fn try_alloc(&self, _use: Use, _near: Option<BlockNo>, _count: u32) -> Option<Extent> {
        None
    }

    fn unalloc(&self, _extent: Extent) {}

    fn throttle(&self) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(async move { Err(DiskError::NoSpace) })
    }

    fn commit_for(&self, _operation: Operation, _call: Option<&dyn Any>) -> Result<(), DiskError> {
        Err(DiskError::NoSpace)
    }

    fn flush<'a>(&'a self, _targets: &'a [FlushTarget]) -> BoxFuture<'a, Result<(), DiskError>> {
        Box::pin(async move { Ok(()) })
    }

    fn flush_quietly<'a>(
        &'a self,
        _targets: &'a [FlushTarget],
    ) -> BoxFuture<'a, Result<(), DiskError>> {
        Box::pin(async move { Ok(()) })
    }

    fn set_open(&self, _object: ObjectId, _open: bool) {}

    fn open_elsewhere(&self, _object: ObjectId) -> Option<bool> {
        Some(false)
    }

    fn usage(&self) -> BoxFuture<'_, Result<Usage, DiskError>> {
        Box::pin(async move {
            let blocks = self
                .mirrors()
                .iter()
                .map(|(_, blocks)| u64::from(*blocks))
                .sum();
            Ok(Usage {
                blocks,
                ..Usage::default()
            })
        })
    }

    fn set_upcalls(&self, _upcalls: Arc<dyn Upcalls>) {}

    fn for_purpose(&self, _purpose: Purpose) -> Option<Arc<dyn Disk>> {
        None
    }

    fn flush_under_tokens<'a>(
        &'a self,
        targets: &'a [FlushTarget],
    ) -> BoxFuture<'a, Result<(), DiskError>> {
        self.flush_quietly(targets)
    }

    fn alloc_from_reserve(
        &self,
        _left: ReserveLeft,
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    ) -> BoxFuture<'_, Result<Extent, DiskError>> {
        self.alloc(use_, near, count)
    }

    fn lock_out_early_data(&self) -> BoxFuture<'_, Result<Box<dyn EarlyLockout>, DiskError>> {
        Box::pin(async { Ok(Box::new(NothingToFree) as Box<dyn EarlyLockout>) })
    }

    fn snapshots(&self) -> Arc<Snapshots> {
        self.snapshots.clone()
    }

    fn until_revert(&self) -> Option<Arc<dyn Disk>> {
        None
    }

    fn last_revert(&self) -> Revert {
        Revert::default()
    }

    fn epoch(&self) -> Epoch {
        Epoch::default()
    }

    fn awaits_repair(&self) -> bool {
        false
    }

    fn refuses_torn_trees(&self) -> bool {
        self.snapshot
            .as_ref()
            .is_some_and(|snapshot| snapshot.may_be_torn())
    }

    fn level(&self) -> Level {
        Level::OWN
    }

    fn newest_epoch(&self) -> Epoch {
        Epoch::default()
    }

    fn life(&self) -> Life {
        Life::default()
    }

    fn has_ended(&self, _life: Life) -> bool {
        false
    }

    fn saved_until(&self, _object: ObjectId) -> CommitMark {
        CommitMark::default()
    }

    fn last_commit(&self) -> CommitMark {
        CommitMark::default()
    }

    fn start_writeback(&self) {}

    fn until_snapshot_point(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn recall_frees(&self) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(async { Ok(()) })
    }

    fn has_space(&self, blocks: u64) -> BoxFuture<'_, Result<bool, DiskError>> {
        Box::pin(async move { Ok(blocks <= self.usage().await?.available()) })
    }

    fn distrust(&self, _object: ObjectId) {}

    fn let_go(&self, _object: ObjectId) {}
}

impl StoredBlocks for Frozen {
    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.source.mirrors()
    }

    fn backed_blocks(&self) -> u64 {
        self.source.backed_blocks()
    }

    fn stored<'a>(
        &'a self,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<BlockRead>, DiskError>> {
        self.source.stored(blocks)
    }

    fn tags(&self, first: BlockNo, count: u32) -> BoxFuture<'_, Result<Vec<Tag>, DiskError>> {
        self.source.tags(first, count)
    }

    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        self.source.skip_empty(first)
    }

    fn dated_tags(&self, blocks: Extent) -> BoxFuture<'_, Result<Vec<(Tag, u64)>, DiskError>> {
        self.source.dated_tags(blocks)
    }

    fn newer(&self, first: BlockNo, counter: u64) -> BoxFuture<'_, Result<Newer, DiskError>> {
        self.source.newer(first, counter)
    }

    /// Compares nothing, because that may write. No caller can free or repair a block here.
    fn compare(&self, _blocks: Extent) -> BoxFuture<'_, Result<bool, DiskError>> {
        Box::pin(async { Ok(true) })
    }
}

/// A disk that takes no changes loses none.
impl LossReports for Frozen {
    fn has_loss(&self, _object: ObjectId) -> bool {
        false
    }

    fn loss_count(&self) -> u64 {
        0
    }

    fn has_lost_since(&self, _object: ObjectId, _count: u64) -> bool {
        false
    }

    fn restore_loss(&self, _object: ObjectId) {}

    fn inherit_losses(&self, _objects: &[ObjectId]) {}
}
