//! A read-only disk, backed by a [`BlockSource`]. With it, all read operations of [`FileSystem`](crate::FileSystem) work on the
//! disks of a stopped cluster. A check uses it to read a running cluster without tokens.
//!
//! Tokens are always granted, and every change is refused as if no space was left.

use cluster::{BLOCK_SIZE, BlockNo, MirrorId};
use lru::LruCache;
use parking_lot::Mutex;
use sld::{Block, BlockRead, Disk, DiskError, Extent, FlushTarget, Kind, ObjectId, Operation, Tag, Upcalls, Usage, Use, Want};
use std::num::NonZeroUsize;
use std::sync::Arc;

/// Blocks kept in memory: 16 MiB. They are mostly inodes and directories.
const CACHE_BLOCKS: NonZeroUsize = NonZeroUsize::new((16 << 20) / BLOCK_SIZE).unwrap();

/// The blocks of a file system as its disks store them.
pub trait BlockSource: Send + Sync {
    /// See [`Disk::stored`].
    fn stored(&self, blocks: &[BlockNo]) -> impl Future<Output = Result<Vec<BlockRead>, DiskError>> + Send;
    /// Reads blocks for their owners. A block that is free or has another owner fails by itself.
    fn owned(
        &self,
        blocks: &[(ObjectId, BlockNo)],
    ) -> impl Future<Output = Result<Vec<Result<Block, DiskError>>, DiskError>> + Send {
        async move {
            let stored = self.stored(&Vec::from_iter(blocks.iter().map(|(_, block)| *block))).await?;
            Ok(blocks.iter().zip(stored).map(|((object, block), read)| owned(*object, *block, read)).collect())
        }
    }
    /// See [`Disk::tags`].
    fn tags(&self, first: BlockNo, count: u32) -> impl Future<Output = Result<Vec<Tag>, DiskError>> + Send;
    /// See [`Disk::skip_empty`].
    fn skip_empty(&self, first: BlockNo) -> impl Future<Output = BlockNo> + Send;
    /// See [`Disk::mirrors`].
    fn mirrors(&self) -> Vec<(MirrorId, u32)>;
}

/// A disk in use as a source.
pub(crate) struct Stored<D>(pub(crate) D);

impl<D: Disk> BlockSource for Stored<D> {
    async fn stored(&self, blocks: &[BlockNo]) -> Result<Vec<BlockRead>, DiskError> {
        self.0.stored(blocks).await
    }

    async fn tags(&self, first: BlockNo, count: u32) -> Result<Vec<Tag>, DiskError> {
        self.0.tags(first, count).await
    }

    async fn skip_empty(&self, first: BlockNo) -> BlockNo {
        self.0.skip_empty(first).await
    }

    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.0.mirrors()
    }
}

/// A read-only disk. Clones share their state.
pub struct Frozen<S>(Arc<Shared<S>>);

struct Shared<S> {
    source: S,
    cache: Mutex<LruCache<(ObjectId, BlockNo), Block>>,
    /// The inodes that a listing will read next. They come along with the first of them.
    ahead: Mutex<Vec<(ObjectId, BlockNo)>>,
}

impl<S> Frozen<S> {
    /// A disk with the contents of a source.
    pub fn new(source: S) -> Self {
        Frozen(Arc::new(Shared { source, cache: Mutex::new(LruCache::sparse(CACHE_BLOCKS)), ahead: Mutex::default() }))
    }

    /// The source that backs this disk.
    #[must_use]
    pub fn source(&self) -> &S {
        &self.0.source
    }
}

impl<S> Clone for Frozen<S> {
    fn clone(&self) -> Self {
        Frozen(self.0.clone())
    }
}

impl<S: BlockSource> Frozen<S> {
    /// Reads many inodes into memory at once. Later reads report any errors.
    pub(crate) async fn preload(&self, inodes: &[BlockNo]) {
        self.preload_owned(&Vec::from_iter(inodes.iter().map(|block| (ObjectId::Inode(block.pack()), *block)))).await;
    }

    /// The same for any blocks.
    pub(crate) async fn preload_owned(&self, blocks: &[(ObjectId, BlockNo)]) {
        let missing = Vec::from_iter(blocks.iter().copied().filter(|key| !self.0.cache.lock().contains(key)));
        if missing.is_empty() {
            return;
        }
        for (key, data) in missing.iter().zip(self.source().owned(&missing).await.unwrap_or_default()) {
            data.into_iter().for_each(|data| self.remember(*key, &data));
        }
    }

    pub(crate) fn remember(&self, key: (ObjectId, BlockNo), data: &[u8]) {
        // A block that stays in the cache must not keep the buffer of its neighbours alive.
        self.0.cache.lock().put(key, Block::copy_from_slice(data));
    }
}

/// Rejects a block that is free, or whose owner does not match the pointer.
fn owned(object: ObjectId, block: BlockNo, BlockRead { tag, data, .. }: BlockRead) -> Result<Block, DiskError> {
    match tag.kind {
        Kind::Super => Ok(data),
        kind if kind != Kind::Free && object == ObjectId::Inode(tag.owner) => Ok(data),
        _ if object == ObjectId::Inode(block.pack()) => Err(DiskError::NoSuchBlock(block)),
        _ => Err(DiskError::Corrupt(block)),
    }
}

impl<S: BlockSource + 'static> Disk for Frozen<S> {
    type Tokens = ();

    async fn acquire(&self, _wants: &[Want]) -> Result<(), DiskError> {
        Ok(())
    }

    fn try_acquire(&self, _wants: &[Want]) -> Option<()> {
        Some(())
    }

    fn ask_ahead(&self, _wants: &[Want]) {}

    fn adopt(&self, _object: ObjectId) {}

    async fn read(&self, object: ObjectId, block: BlockNo) -> Result<Block, DiskError> {
        let ahead = {
            let mut ahead = self.0.ahead.lock();
            if ahead.contains(&(object, block)) { std::mem::take(&mut *ahead) } else { Vec::new() }
        };
        self.preload_owned(&ahead).await;
        if let Some(data) = self.try_read(object, block) {
            return Ok(data);
        }
        let data = self.read_many(object, &[block]).await?.pop().ok_or(DiskError::NoSuchBlock(block))?;
        self.0.cache.lock().put((object, block), data.clone());
        Ok(data)
    }

    fn try_read(&self, object: ObjectId, block: BlockNo) -> Option<Block> {
        self.0.cache.lock().get(&(object, block)).cloned()
    }

    /// Reads the contents of files, which are not kept in memory.
    async fn read_many(&self, object: ObjectId, blocks: &[BlockNo]) -> Result<Vec<Block>, DiskError> {
        self.source().owned(&Vec::from_iter(blocks.iter().map(|block| (object, *block)))).await?.into_iter().collect()
    }

    fn read_ahead(&self, blocks: &[(ObjectId, BlockNo)]) {
        let inodes = Vec::from_iter(blocks.iter().copied().filter(|(object, block)| *object == ObjectId::Inode(block.pack())));
        if !inodes.is_empty() {
            *self.0.ahead.lock() = inodes;
        }
    }

    async fn alloc(&self, _use: Use, _near: Option<BlockNo>, _count: u32) -> Result<Extent, DiskError> {
        Err(DiskError::NoSpace)
    }

    fn try_alloc(&self, _use: Use, _near: Option<BlockNo>, _count: u32) -> Option<Extent> {
        None
    }

    fn unalloc(&self, _extent: Extent) {}

    async fn admit(&self) -> Result<(), DiskError> {
        Err(DiskError::NoSpace)
    }

    fn commit(&self, _operation: Operation) -> Result<(), DiskError> {
        Err(DiskError::NoSpace)
    }

    async fn flush(&self, _targets: &[FlushTarget]) -> Result<(), DiskError> {
        Ok(())
    }

    async fn flush_quietly(&self, _targets: &[FlushTarget]) -> Result<(), DiskError> {
        Ok(())
    }

    fn has_loss(&self, _object: ObjectId) -> bool {
        false
    }

    fn set_open(&self, _object: ObjectId, _open: bool) {}

    fn open_elsewhere(&self, _object: ObjectId) -> Option<bool> {
        Some(false)
    }

    async fn usage(&self) -> Result<Usage, DiskError> {
        let blocks = self.mirrors().iter().map(|(_, blocks)| u64::from(*blocks)).sum();
        Ok(Usage { blocks, ..Usage::default() })
    }

    async fn tags(&self, first: BlockNo, count: u32) -> Result<Vec<Tag>, DiskError> {
        self.source().tags(first, count).await
    }

    async fn stored(&self, blocks: &[BlockNo]) -> Result<Vec<BlockRead>, DiskError> {
        self.source().stored(blocks).await
    }

    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.source().mirrors()
    }

    async fn skip_empty(&self, first: BlockNo) -> BlockNo {
        self.source().skip_empty(first).await
    }

    fn set_upcalls(&self, _upcalls: Arc<dyn Upcalls>) {}
}
