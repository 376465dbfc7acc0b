//! Clean blocks in memory, each under the object whose token keeps it valid, and the fetches that are in flight.
//!
//! Invariants:
//! - A cached block is the newest version that exists anywhere: its object's token is held, and the block is not dirty here.
//! - A block is fetched once, however many callers wait for it. If it was written in the meantime, or its object's token
//!   was given up, the fetched contents are dropped.
//!
//! A miss costs a round trip for one structure, but read-ahead hides it for file data. So the two have separate lists, and file data
//! displaces structures only while these fill more than half of the cache. The reverse holds too. Only the most recent structures
//! stay whole, and the cache packs the others.
//!
//! Bounds: `bytes_max` limits the clean blocks with their bookkeeping. The waiting callers and the limit of read-ahead bound the
//! number of fetches.
//!
//! Excludes: dirty blocks (`writeback`), the fetches themselves (the shell).

use super::packed::Packed;
use crate::api::{Block, ObjectId};
use cluster::{BLOCK_SIZE, BlockNo};
use lru::LruCache;
use mirror::Kind;
use std::collections::{BTreeMap, BTreeSet};

/// The bookkeeping for one block: a node of its list (80 bytes), a slot in the list's table (40) and a key in `owned` (56). Tables
/// and trees can be half empty, and these figures include that.
const ENTRY_BYTES: usize = 176;
/// The memory of a whole block. Its buffer has a count of references (32 bytes).
const WHOLE_BYTES: usize = BLOCK_SIZE + 32 + ENTRY_BYTES;
/// Whole structures take at most one part in this many of the cache.
const RECENT_SHARE: usize = 16;

/// Identifies one fetch of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FetchId(pub u64);

struct Fetch<W> {
    id: FetchId,
    waiters: Vec<W>,
}

struct Whole {
    object: ObjectId,
    data: Block,
    hits: u8,
}

/// The clean blocks of one disk. `W` stands for a caller that waits for a fetch.
pub struct Cache<W> {
    /// File data. A block is in at most one of the three lists.
    data: LruCache<BlockNo, Whole>,
    /// The structures that callers have used last.
    recent: LruCache<BlockNo, Whole>,
    /// All other structures.
    cold: LruCache<BlockNo, (ObjectId, Packed)>,
    cold_bytes: usize,
    /// The blocks of all lists, by object.
    owned: BTreeSet<(ObjectId, BlockNo)>,
    bytes_max: usize,
    /// The object is part of the key: a fetch under one object's token says nothing about the block under another's.
    fetches: BTreeMap<(BlockNo, ObjectId), Fetch<W>>,
    next: u64,
}

impl<W> Cache<W> {
    /// Creates a cache that takes at most `bytes_max` bytes of memory.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Cache {
            data: LruCache::unbounded(),
            recent: LruCache::unbounded(),
            cold: LruCache::unbounded(),
            cold_bytes: 0,
            owned: BTreeSet::new(),
            bytes_max: bytes_max.max(RECENT_SHARE * WHOLE_BYTES),
            fetches: BTreeMap::new(),
            next: 0,
        }
    }

    /// The memory of the cached blocks and their bookkeeping, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        (self.data.len() + self.recent.len()) * WHOLE_BYTES + self.cold_bytes
    }

    /// Number of fetches in flight.
    #[must_use]
    pub fn fetching(&self) -> usize {
        self.fetches.len()
    }

    /// Returns a block if it is cached.
    pub fn get(&mut self, object: ObjectId, block: BlockNo) -> Option<Block> {
        if let Some(whole) = self.recent.get(&block) {
            return (whole.object == object).then(|| whole.data.clone());
        }
        if let Some(whole) = self.data.get_mut(&block).filter(|whole| whole.object == object) {
            whole.hits = whole.hits.saturating_add(1);
            if whole.hits == 2 {
                // The block may outlive its neighbours, and must not keep their common buffer alive. Read-ahead accounts for one hit.
                whole.data = Block::copy_from_slice(&whole.data);
            }
            return Some(whole.data.clone());
        }
        let data = self.cold.peek(&block).filter(|(owner, _)| *owner == object)?.1.unpack();
        self.pop_cold(block);
        self.recent.put(block, Whole { object, data: data.clone(), hits: 0 });
        self.make_room();
        Some(data)
    }

    /// Whether a block is cached or being fetched.
    #[must_use]
    pub fn has(&self, object: ObjectId, block: BlockNo) -> bool {
        let whole = self.data.peek(&block).or_else(|| self.recent.peek(&block));
        let owner = whole.map(|whole| whole.object).or_else(|| self.cold.peek(&block).map(|(owner, _)| *owner));
        owner == Some(object) || self.fetches.contains_key(&(block, object))
    }

    /// Caches a block whose tag has this kind, and drops the least recently used ones beyond the limit.
    pub fn insert(&mut self, object: ObjectId, block: BlockNo, kind: Kind, data: Block) {
        self.remove(block);
        self.owned.insert((object, block));
        if matches!(kind, Kind::Data | Kind::Free) {
            self.data.put(block, Whole { object, data, hits: 0 });
        } else {
            // A structure outlives the file data with which it may share a buffer.
            self.recent.put(block, Whole { object, data: Block::copy_from_slice(&data), hits: 0 });
        }
        self.make_room();
    }

    fn make_room(&mut self) {
        while self.recent.len() * WHOLE_BYTES > self.bytes_max / RECENT_SHARE
            && let Some((block, whole)) = self.recent.pop_lru()
        {
            let packed = Packed::new(&whole.data);
            self.cold_bytes += packed.bytes() + ENTRY_BYTES;
            self.cold.put(block, (whole.object, packed));
        }
        while self.bytes() > self.bytes_max {
            let oldest = match self.data.len() * WHOLE_BYTES > self.bytes_max / 2 {
                true => self.data.peek_lru().map(|(block, _)| *block),
                false => self.cold.peek_lru().map(|(block, _)| *block),
            };
            self.remove(oldest.expect("the recent structures fill less than half of the cache"));
        }
    }

    fn pop_cold(&mut self, block: BlockNo) -> Option<ObjectId> {
        let (object, packed) = self.cold.pop(&block)?;
        self.cold_bytes -= packed.bytes() + ENTRY_BYTES;
        Some(object)
    }

    fn remove(&mut self, block: BlockNo) {
        let whole = self.data.pop(&block).or_else(|| self.recent.pop(&block));
        if let Some(object) = whole.map(|whole| whole.object).or_else(|| self.pop_cold(block)) {
            self.owned.remove(&(object, block));
        }
    }

    fn first_of(&self, object: ObjectId) -> Option<BlockNo> {
        self.owned.range((object, BlockNo::unpack(0))..).next().filter(|(owner, _)| *owner == object).map(|(_, block)| *block)
    }

    /// Drops a block that was written, and its fetches, because both are outdated.
    pub fn written(&mut self, block: BlockNo) {
        self.remove(block);
        let all = (block, ObjectId::Inode(0))..=(block, ObjectId::Task(u32::MAX, u32::MAX));
        while let Some((key, _)) = self.fetches.range(all.clone()).next() {
            let key = *key;
            self.fetches.remove(&key);
        }
    }

    /// Whether any block of an object is in memory.
    #[must_use]
    pub fn has_object(&self, object: ObjectId) -> bool {
        self.first_of(object).is_some()
    }

    /// Drops the blocks of an object whose token is gone. Also drops the callers that wait for fetches of its blocks.
    pub fn drop_object(&mut self, object: ObjectId) {
        while let Some(block) = self.first_of(object) {
            self.remove(block);
        }
        self.fetches.retain(|(_, o), _| *o != object);
    }

    /// Drops everything.
    pub fn clear(&mut self) {
        *self = Cache { next: self.next, ..Cache::new(self.bytes_max) };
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
    pub fn fetched(&mut self, object: ObjectId, block: BlockNo, id: FetchId, read: Option<(Kind, Block)>) -> Vec<W> {
        if self.fetches.get(&(block, object)).is_none_or(|f| f.id != id) {
            return Vec::new();
        }
        let Some(f) = self.fetches.remove(&(block, object)) else { return Vec::new() };
        if let Some((kind, data)) = read {
            self.insert(object, block, kind, data);
        }
        f.waiters
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use cluster::MirrorId;
    use proptest::prelude::*;

    fn b(i: u32) -> BlockNo {
        BlockNo::new(MirrorId(1), i)
    }

    fn own(i: u32) -> ObjectId {
        ObjectId::Inode(i.into())
    }

    /// A block with a head of this length, a short record in its middle, and zeros otherwise.
    fn sparse(i: u32, head: usize) -> Block {
        let mut block = vec![0; BLOCK_SIZE];
        block[..head].fill(i as u8 | 1);
        block[2240..2244].copy_from_slice(&i.to_le_bytes());
        block.into()
    }

    fn with_tree(bytes_max: usize, files: u32) -> Cache<()> {
        let mut cache = Cache::new(bytes_max);
        (0..files).for_each(|i| cache.insert(own(i), b(i), Kind::Inode, sparse(i, 140)));
        cache
    }

    fn stream(cache: &mut Cache<()>, blocks: u32) {
        let data = Bytes::from(vec![7; BLOCK_SIZE]);
        (0..blocks).for_each(|i| cache.insert(own(u32::MAX), b(1 << 30 | i), Kind::Data, data.clone()));
    }

    #[test]
    fn a_stream_leaves_a_tree_cached() {
        let mut cache = with_tree(32 << 20, 20_000);
        stream(&mut cache, 30_000);
        assert!((0..20_000).all(|i| cache.get(own(i), b(i)) == Some(sparse(i, 140))));
        assert!(cache.bytes() <= 32 << 20);
    }

    #[test]
    fn small_structures_take_little_memory() {
        let cache = with_tree(16 << 20, 20_000);
        assert_eq!(cache.owned.len(), 20_000);
        assert!(cache.bytes() < 20_000 * 500, "{}", cache.bytes());
    }

    #[test]
    fn file_data_wins_back_its_half() {
        let mut cache = with_tree(1 << 20, 5000);
        assert!(cache.bytes() > (1 << 20) - WHOLE_BYTES, "structures use the room that file data leaves");
        stream(&mut cache, 1000);
        assert_eq!(cache.data.len(), (1 << 19) / WHOLE_BYTES);
        assert!(cache.has(own(4999), b(4999)) && !cache.has(own(0), b(0)));
    }

    #[test]
    fn hot_structures_need_no_copy() {
        let mut cache = with_tree(1 << 20, 1000);
        let hot = cache.get(own(0), b(0)).unwrap();
        for i in 1..1000 {
            cache.get(own(i), b(i)).unwrap();
            assert_eq!(cache.get(own(0), b(0)).unwrap().as_ptr(), hot.as_ptr());
        }
    }

    proptest! {
        /// Blocks change their owners, their kinds and their lists, in a cache that overflows.
        #[test]
        fn the_lists_agree_with_a_model(steps in prop::collection::vec((0..12u8, 0..4u32, 0..60u32, 0..BLOCK_SIZE), 0..400)) {
            let (mut cache, mut model) = (Cache::<()>::new(0), BTreeMap::new());
            for (step, object, block, head) in steps {
                let (object, data, block) = (own(object), sparse(block, head), b(block));
                match step {
                    0..6 => {
                        cache.insert(object, block, if step < 2 { Kind::Data } else { Kind::Directory }, data.clone());
                        model.insert(block, (object, data));
                    }
                    6 => {
                        cache.written(block);
                        model.remove(&block);
                    }
                    7 if head < 500 => {
                        cache.drop_object(object);
                        model.retain(|_, (owner, _)| *owner != object);
                        prop_assert!(!cache.has_object(object));
                    }
                    _ => {
                        let (has, found) = (cache.has(object, block), cache.get(object, block));
                        prop_assert_eq!(has, found.is_some());
                        prop_assert!(found.is_none_or(|found| model.get(&block) == Some(&(object, found))));
                    }
                }
                prop_assert!(cache.bytes() <= cache.bytes_max);
                prop_assert_eq!(cache.owned.len(), cache.data.len() + cache.recent.len() + cache.cold.len());
            }
            (0..4).for_each(|object| cache.drop_object(own(object)));
            prop_assert_eq!(cache.bytes(), 0);
        }
    }

    #[test]
    fn the_cache_is_bounded() {
        let mut c: Cache<()> = Cache::new(16 * WHOLE_BYTES);
        let (o, p) = (ObjectId::Inode(1), ObjectId::Inode(2));
        for i in 0..20 {
            c.insert(if i % 2 == 0 { o } else { p }, b(i), Kind::Data, Bytes::from(vec![i as u8; BLOCK_SIZE]));
        }
        assert_eq!(c.bytes(), 16 * WHOLE_BYTES);
        assert!(c.get(o, b(0)).is_none() && c.get(o, b(4)).is_some());
        assert!(c.get(p, b(4)).is_none(), "not under another object");
        c.drop_object(o);
        assert!(c.get(o, b(4)).is_none() && c.get(p, b(5)).is_some());
        assert_eq!(c.bytes(), 8 * WHOLE_BYTES);
    }

    #[test]
    fn fetches_are_shared_and_never_stale() {
        let mut c: Cache<u32> = Cache::new(1 << 20);
        let o = ObjectId::Inode(1);
        let id = c.join(o, b(1), Some(1)).unwrap();
        assert_eq!(c.join(o, b(1), Some(2)), None);
        assert_eq!(c.fetched(o, b(1), id, Some((Kind::Data, Bytes::from_static(b"x")))), vec![1, 2]);
        assert!(c.get(o, b(1)).is_some());
        let id = c.join(o, b(2), None).unwrap();
        c.written(b(2));
        assert!(c.fetched(o, b(2), id, Some((Kind::Data, Bytes::from_static(b"old")))).is_empty());
        assert!(c.get(o, b(2)).is_none());
        let id = c.join(o, b(3), None).unwrap();
        c.drop_object(o);
        let again = c.join(o, b(3), Some(3)).unwrap();
        assert!(c.fetched(o, b(3), id, Some((Kind::Data, Bytes::from_static(b"old")))).is_empty());
        assert_eq!(c.fetched(o, b(3), again, Some((Kind::Data, Bytes::from_static(b"new")))), vec![3]);
    }

    #[test]
    fn hot_blocks_release_their_buffers() {
        let (object, block) = (ObjectId::Inode(1), BlockNo::unpack(1));
        let (mut cache, buffer) = (Cache::<()>::new(0), Bytes::from(vec![7; 1 << 20]));
        cache.insert(object, block, Kind::Data, buffer.slice(..BLOCK_SIZE));
        for _ in 0..2 {
            assert!(!buffer.is_unique());
            assert_eq!(cache.get(object, block).unwrap(), buffer[..BLOCK_SIZE]);
        }
        assert!(buffer.is_unique());
    }
}
