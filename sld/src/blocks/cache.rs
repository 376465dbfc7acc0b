//! Clean blocks in memory, each under the object whose token keeps it valid, and the fetches that are in flight.
//!
//! Invariants:
//! - A cached block is the newest version that exists anywhere: its object's token is held, and the block is not dirty here.
//! - A block is fetched once, however many callers wait for it. If it was written in the meantime, or its object's token
//!   was given up, the fetched contents are dropped.
//!
//! Bounds: `bytes_max` limits the clean blocks. The waiting callers and the limit of read-ahead bound the number of fetches.
//!
//! Excludes: dirty blocks (`writeback`), the fetches themselves (the shell).

use crate::api::{Block, ObjectId};
use cluster::{BLOCK_SIZE, BlockNo};
use lru::LruCache;
use std::collections::{BTreeMap, HashMap, HashSet};

/// Identifies one fetch of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FetchId(pub u64);

struct Fetch<W> {
    id: FetchId,
    waiters: Vec<W>,
}

struct Cached {
    object: ObjectId,
    data: Block,
    hits: u8,
}

/// The clean blocks of one disk. `W` stands for a caller that waits for a fetch.
pub struct Cache<W> {
    blocks: LruCache<BlockNo, Cached>,
    objects: HashMap<ObjectId, HashSet<BlockNo>>,
    blocks_max: usize,
    /// The object is part of the key: a fetch under one object's token says nothing about the block under another's.
    fetches: BTreeMap<(BlockNo, ObjectId), Fetch<W>>,
    next: u64,
}

impl<W> Cache<W> {
    /// Creates a cache for at most `bytes_max` bytes of blocks.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Cache {
            blocks: LruCache::unbounded(),
            objects: HashMap::new(),
            blocks_max: (bytes_max / BLOCK_SIZE).max(16),
            fetches: BTreeMap::new(),
            next: 0,
        }
    }

    /// Size of the cached blocks in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.blocks.len() * BLOCK_SIZE
    }

    /// Number of fetches in flight.
    #[must_use]
    pub fn fetching(&self) -> usize {
        self.fetches.len()
    }

    /// Returns a block if it is cached.
    pub fn get(&mut self, object: ObjectId, block: BlockNo) -> Option<Block> {
        let cached = self.blocks.get_mut(&block).filter(|cached| cached.object == object)?;
        cached.hits = cached.hits.saturating_add(1);
        if cached.hits == 2 {
            // The block may outlive its neighbours, and must not keep their common buffer alive. Read-ahead accounts for one hit.
            cached.data = Block::copy_from_slice(&cached.data);
        }
        Some(cached.data.clone())
    }

    /// Whether a block is cached or being fetched.
    #[must_use]
    pub fn has(&self, object: ObjectId, block: BlockNo) -> bool {
        self.blocks.peek(&block).is_some_and(|cached| cached.object == object) || self.fetches.contains_key(&(block, object))
    }

    /// Caches a block, and drops the least recently used ones beyond the limit.
    pub fn insert(&mut self, object: ObjectId, block: BlockNo, data: Block) {
        if let Some(Cached { object: old, .. }) = self.blocks.put(block, Cached { object, data, hits: 0 })
            && old != object
        {
            self.unlist(old, block);
        }
        self.objects.entry(object).or_default().insert(block);
        while self.blocks.len() > self.blocks_max {
            let Some((block, Cached { object, .. })) = self.blocks.pop_lru() else { break };
            self.unlist(object, block);
        }
    }

    fn unlist(&mut self, object: ObjectId, block: BlockNo) {
        if let Some(set) = self.objects.get_mut(&object) {
            set.remove(&block);
            if set.is_empty() {
                self.objects.remove(&object);
            }
        }
    }

    /// Drops a block that was written, and its fetches, because both are outdated.
    pub fn written(&mut self, block: BlockNo) {
        if let Some(Cached { object, .. }) = self.blocks.pop(&block) {
            self.unlist(object, block);
        }
        let all = (block, ObjectId::Inode(0))..=(block, ObjectId::Task(u32::MAX, u32::MAX));
        while let Some((key, _)) = self.fetches.range(all.clone()).next() {
            let key = *key;
            self.fetches.remove(&key);
        }
    }

    /// Whether any block of an object is in memory.
    #[must_use]
    pub fn has_object(&self, object: ObjectId) -> bool {
        self.objects.contains_key(&object)
    }

    /// Drops the blocks of an object whose token is gone. Also drops the callers that wait for fetches of its blocks.
    pub fn drop_object(&mut self, object: ObjectId) {
        for block in self.objects.remove(&object).unwrap_or_default() {
            self.blocks.pop(&block);
        }
        self.fetches.retain(|(_, o), _| *o != object);
    }

    /// Drops everything.
    pub fn clear(&mut self) {
        self.blocks.clear();
        self.objects.clear();
        self.fetches.clear();
    }

    /// Joins the fetch of a block. If there is none, returns the id of a new one, and the caller must fetch the block.
    pub fn join(&mut self, object: ObjectId, block: BlockNo, waiter: Option<W>) -> Option<FetchId> {
        if let Some(f) = self.fetches.get_mut(&(block, object)) {
            f.waiters.extend(waiter);
            return None;
        }
        self.next += 1;
        let id = FetchId(self.next);
        self.fetches.insert((block, object), Fetch { id, waiters: waiter.into_iter().collect() });
        Some(id)
    }

    /// Ends a fetch. Caches the block if it is still valid, and returns the callers that wait for it.
    pub fn fetched(&mut self, object: ObjectId, block: BlockNo, id: FetchId, data: Option<Block>) -> Vec<W> {
        if self.fetches.get(&(block, object)).is_none_or(|f| f.id != id) {
            return Vec::new();
        }
        let Some(f) = self.fetches.remove(&(block, object)) else { return Vec::new() };
        if let Some(data) = data {
            self.insert(object, block, data);
        }
        f.waiters
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use cluster::MirrorId;

    fn b(i: u32) -> BlockNo {
        BlockNo::new(MirrorId(1), i)
    }

    #[test]
    fn the_cache_is_bounded() {
        let mut c: Cache<()> = Cache::new(16 * BLOCK_SIZE);
        let (o, p) = (ObjectId::Inode(1), ObjectId::Inode(2));
        for i in 0..20 {
            c.insert(if i % 2 == 0 { o } else { p }, b(i), Bytes::from(vec![i as u8; BLOCK_SIZE]));
        }
        assert_eq!(c.bytes(), 16 * BLOCK_SIZE);
        assert!(c.get(o, b(0)).is_none() && c.get(o, b(4)).is_some());
        assert!(c.get(p, b(4)).is_none(), "not under another object");
        c.drop_object(o);
        assert!(c.get(o, b(4)).is_none() && c.get(p, b(5)).is_some());
        assert_eq!(c.bytes(), 8 * BLOCK_SIZE);
    }

    #[test]
    fn fetches_are_shared_and_never_stale() {
        let mut c: Cache<u32> = Cache::new(1 << 20);
        let o = ObjectId::Inode(1);
        let id = c.join(o, b(1), Some(1)).unwrap();
        assert_eq!(c.join(o, b(1), Some(2)), None);
        assert_eq!(c.fetched(o, b(1), id, Some(Bytes::from_static(b"x"))), vec![1, 2]);
        assert!(c.get(o, b(1)).is_some());
        let id = c.join(o, b(2), None).unwrap();
        c.written(b(2));
        assert!(c.fetched(o, b(2), id, Some(Bytes::from_static(b"old"))).is_empty());
        assert!(c.get(o, b(2)).is_none());
        let id = c.join(o, b(3), None).unwrap();
        c.drop_object(o);
        let again = c.join(o, b(3), Some(3)).unwrap();
        assert!(c.fetched(o, b(3), id, Some(Bytes::from_static(b"old"))).is_empty());
        assert_eq!(c.fetched(o, b(3), again, Some(Bytes::from_static(b"new"))), vec![3]);
    }

    #[test]
    fn hot_blocks_release_their_buffers() {
        let (object, block) = (ObjectId::Inode(1), BlockNo::unpack(1));
        let (mut cache, buffer) = (Cache::<()>::new(0), Bytes::from(vec![7; 1 << 20]));
        cache.insert(object, block, buffer.slice(..BLOCK_SIZE));
        for _ in 0..2 {
            assert!(!buffer.is_unique());
            assert_eq!(cache.get(object, block).unwrap(), buffer[..BLOCK_SIZE]);
        }
        assert!(buffer.is_unique());
    }
}
