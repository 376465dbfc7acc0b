//! A read-only disk, backed by a [`BlockSource`]. With it, all read operations of [`FileSystem`](crate::FileSystem) work on the
//! disks of a stopped cluster.
//!
//! Tokens are always granted, and every change is refused as if no space was left.

use crate::check::BlockSource;
use cluster::{BLOCK_SIZE, BlockNo, MirrorId};
use lru::LruCache;
use parking_lot::Mutex;
use sld::{Block, Disk, DiskError, Extent, FlushTarget, ObjectId, Operation, Tag, Upcalls, Usage, Use, Want};
use std::num::NonZeroUsize;
use std::sync::Arc;

/// Blocks kept in memory: 16 MiB. They are mostly inodes and directories.
const CACHE_BLOCKS: NonZeroUsize = NonZeroUsize::new((16 << 20) / BLOCK_SIZE).unwrap();

/// A read-only disk. Clones share their state.
pub struct Frozen<S>(Arc<Shared<S>>);

struct Shared<S> {
    source: S,
    cache: Mutex<LruCache<(ObjectId, BlockNo), Block>>,
}

impl<S> Frozen<S> {
    /// A disk with the contents of a source.
    pub fn new(source: S) -> Self {
        Frozen(Arc::new(Shared { source, cache: Mutex::new(LruCache::new(CACHE_BLOCKS)) }))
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

fn owner(object: ObjectId) -> u64 {
    match object {
        ObjectId::Inode(number) => number,
        ObjectId::Region(..) | ObjectId::Rename(_) | ObjectId::Task(..) => 0,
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
        if let Some(data) = self.try_read(object, block) {
            return Ok(data);
        }
        let data = self.source().read(owner(object), block).await?;
        self.0.cache.lock().put((object, block), data.clone());
        Ok(data)
    }

    fn try_read(&self, object: ObjectId, block: BlockNo) -> Option<Block> {
        self.0.cache.lock().get(&(object, block)).cloned()
    }

    /// Reads the contents of files, which are not kept in memory.
    async fn read_many(&self, object: ObjectId, blocks: &[BlockNo]) -> Result<Vec<Block>, DiskError> {
        let mut data = Vec::with_capacity(blocks.len());
        let mut rest = blocks;
        while let Some(first) = rest.first() {
            let follows = |(i, block): &(usize, &BlockNo)| {
                block.mirror == first.mirror && u64::from(block.index) == u64::from(first.index) + *i as u64
            };
            let run = rest.iter().enumerate().take_while(follows).count();
            data.extend(self.source().read_run(owner(object), *first, run as u32).await?);
            rest = &rest[run..];
        }
        Ok(data)
    }

    fn read_ahead(&self, _object: ObjectId, _blocks: &[BlockNo]) {}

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

    fn take_loss(&self, _object: ObjectId) -> bool {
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

    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.source().mirrors()
    }

    fn set_upcalls(&self, _upcalls: Arc<dyn Upcalls>) {}
}
