//! A read-only disk, backed by a [`BlockSource`]. With it, all read operations of
//! [`FileSystem`](crate::FileSystem) work on the disks of a stopped cluster. A check uses it to
//! read a running cluster without tokens.
//!
//! Tokens are always granted, and every change is refused as if no space was left.

use cluster::{BLOCK_SIZE, BlockNo, BoxFuture, MirrorId};
use lru::LruCache;
use parking_lot::Mutex;
use sld::{
    Block, BlockRead, Disk, DiskError, Extent, FlushTarget, Kind, ObjectId, Operation, Tag,
    TokenSet, Upcalls, Usage, Use, Want,
};
use std::any::Any;
use std::num::NonZeroUsize;
use std::sync::Arc;

/// Blocks kept in memory: 16 MiB. They are mostly inodes and directories.
const CACHE_BLOCKS: NonZeroUsize = NonZeroUsize::new((16 << 20) / BLOCK_SIZE).unwrap();

/// The blocks of a file system as its disks store them.
pub trait BlockSource: Send + Sync {
    /// See [`Disk::stored`].
    fn stored<'a>(
        &'a self,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<BlockRead>, DiskError>>;
    /// Reads blocks for their owners. A block that is free or has another owner fails by itself.
    fn owned<'a>(
        &'a self,
        blocks: &'a [(ObjectId, BlockNo)],
    ) -> BoxFuture<'a, Result<Vec<Result<Block, DiskError>>, DiskError>> {
        Box::pin(async move {
            let stored = self
                .stored(&Vec::from_iter(blocks.iter().map(|(_, block)| *block)))
                .await?;
            Ok(blocks
                .iter()
                .zip(stored)
                .map(|((object, block), read)| owned(*object, *block, read))
                .collect())
        })
    }
    /// See [`Disk::tags`].
    fn tags(&self, first: BlockNo, count: u32) -> BoxFuture<'_, Result<Vec<Tag>, DiskError>>;
    /// See [`Disk::skip_empty`].
    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo>;
    /// See [`Disk::mirrors`].
    fn mirrors(&self) -> Vec<(MirrorId, u32)>;
}

/// A disk in use as a source.
struct Stored(Arc<dyn Disk>);

impl BlockSource for Stored {
    fn stored<'a>(
        &'a self,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<BlockRead>, DiskError>> {
        self.0.stored(blocks)
    }

    fn tags(&self, first: BlockNo, count: u32) -> BoxFuture<'_, Result<Vec<Tag>, DiskError>> {
        self.0.tags(first, count)
    }

    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        self.0.skip_empty(first)
    }

    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.0.mirrors()
    }
}

/// A read-only disk.
pub struct Frozen {
    source: Arc<dyn BlockSource>,
    cache: Mutex<LruCache<(ObjectId, BlockNo), Block>>,
    /// The inodes that a listing will read next. They come along with the first of them.
    ahead: Mutex<Vec<(ObjectId, BlockNo)>>,
}

impl Frozen {
    /// A disk with the contents of a source.
    pub fn new(source: Arc<dyn BlockSource>) -> Self {
        Frozen {
            source,
            cache: Mutex::new(LruCache::sparse(CACHE_BLOCKS)),
            ahead: Mutex::default(),
        }
    }

    /// Reads a disk that is in use, past its tokens and caches.
    pub(crate) fn of(disk: Arc<dyn Disk>) -> Self {
        Frozen::new(Arc::new(Stored(disk)))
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
            .zip(self.source.owned(&missing).await.unwrap_or_default())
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

impl Disk for Frozen {
    fn acquire<'a>(&'a self, _wants: &'a [Want]) -> BoxFuture<'a, Result<TokenSet, DiskError>> {
        Box::pin(async move { Ok(TokenSet::new(())) })
    }

    fn try_acquire(&self, _wants: &[Want]) -> Option<TokenSet> {
        Some(TokenSet::new(()))
    }

    fn ask_ahead(&self, _wants: &[Want]) {}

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
            self.source
                .owned(&Vec::from_iter(blocks.iter().map(|block| (object, *block))))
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

    fn admit(&self) -> BoxFuture<'_, Result<(), DiskError>> {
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

    fn has_loss(&self, _object: ObjectId) -> bool {
        false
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

    fn tags(&self, first: BlockNo, count: u32) -> BoxFuture<'_, Result<Vec<Tag>, DiskError>> {
        self.source.tags(first, count)
    }

    fn stored<'a>(
        &'a self,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<BlockRead>, DiskError>> {
        self.source.stored(blocks)
    }

    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.source.mirrors()
    }

    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        self.source.skip_empty(first)
    }

    fn set_upcalls(&self, _upcalls: Arc<dyn Upcalls>) {}
}
