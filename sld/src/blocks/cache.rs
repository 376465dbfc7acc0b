//! Clean blocks in memory, each under the object whose token keeps it valid, and the fetches that
//! are in flight.
//!
//! Invariants:
//! - A cached block is the newest version that exists anywhere: its object's token is held, and the
//!   block is not dirty here.
//! - The blocks of an object whose token has left may stay *asleep*. No caller sees them, and they
//!   are the first to be evicted. An object has either sleeping blocks or others, and only `wake`
//!   turns the first into the second.
//! - A block is fetched once, however many callers wait for it. If it was written in the meantime,
//!   or its object's token was given up, the fetched contents are dropped.
//!
//! A miss costs a round trip for one structure, but read-ahead hides it for file data. So the two
//! have separate lists, and file data displaces structures only while these fill more than half of
//! the cache. The reverse holds too. Only the most recent structures stay whole, and the cache
//! packs the others.
//!
//! A run of file data is one entry. Far into a large file, a run stays only until a program has
//! read it. The kernel caches it from then on, and the next run gets its warm memory. The kernel
//! caches nothing for a program that has the file open for writing. So a run that is fetched again
//! soon stays.
//!
//! Bounds: `bytes_max` limits the clean blocks with their bookkeeping, and can change with the
//! machine's idle memory. The waiting callers and the limit of read-ahead bound the number of
//! fetches.
//!
//! Excludes: dirty blocks (`writeback`), the fetches themselves (the shell).

use super::packed::Packed;
use super::slabs;
use crate::api::{Block, Extent, ObjectId, RUN_MAX, RUN_MIN};
use cluster::{BLOCK_SIZE, BlockNo};
use lru::LruCache;
use mirror::{BlockRead, Kind, Tag, Version};
use std::collections::{BTreeMap, BTreeSet};

/// The bookkeeping for one block: a node of its list (80 bytes), a slot in the list's table (40)
/// and a key in `owned` (56). Tables and trees can be half empty, and these figures include that.
const ENTRY_BYTES: usize = 176;
/// The memory of a whole block. Its buffer has a count of references (32 bytes).
const WHOLE_BYTES: usize = BLOCK_SIZE + 32 + size_of::<Origins>() + ENTRY_BYTES;
/// Whole structures take at most one part in this many of the cache.
const RECENT_SHARE: usize = 16;
/// Runs count as a stream from this part of the cache's size on, as an offset in their file.
const STREAM_SHARE: usize = 16;
/// A smaller cache could not keep one whole structure.
const BYTES_MIN: usize = RECENT_SHARE * WHOLE_BYTES;
/// The maximum number of objects with sleeping blocks.
const ASLEEP_MAX: usize = 4096;

/// Identifies one fetch of consecutive blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FetchId(pub u64);

struct Fetch<W> {
    id: FetchId,
    len: u32,
    waiters: Vec<W>,
}

/// The sleeping blocks that other nodes have changed.
#[derive(Debug, Default)]
pub struct Outdated {
    /// All structures among them.
    pub structures: Vec<BlockNo>,
    /// The file data that small writes have changed.
    pub pages: Vec<BlockNo>,
}

struct Whole {
    object: ObjectId,
    data: Block,
}

/// The tag and the version of each block of an entry. Only a fetch tells them, so the list is empty
/// for blocks that this node has written.
type Origins = smallvec::SmallVec<(Tag, Version), 1>;

/// One block of file data, or a run.
struct Data {
    object: ObjectId,
    blocks: smallvec::SmallVec<Block, 1>,
    origins: Origins,
    /// Whether the disks have confirmed the owner. A free block has none.
    is_owned: bool,
    /// For a stream: the number of blocks after whose reads the run leaves.
    unread: Option<usize>,
    /// The block that was read last. Small reads return to it, and count once.
    last: Option<BlockNo>,
}

/// The clean blocks of one disk. `W` stands for a caller that waits for a fetch.
pub struct Cache<W> {
    /// File data, by the first block of each entry. A block is in at most one of the three lists.
    data: LruCache<BlockNo, Data>,
    data_blocks: usize,
    /// The first block of each run in `data`, and its end.
    runs: BTreeMap<BlockNo, BlockNo>,
    /// The last runs that have left as a stream, with their lengths. Together they would fit into
    /// the cache.
    passed: LruCache<BlockNo, usize>,
    passed_blocks: usize,
    /// The structures that callers have used last.
    recent: LruCache<BlockNo, Whole>,
    /// All other structures.
    cold: LruCache<BlockNo, (ObjectId, Packed)>,
    cold_bytes: usize,
    /// The entries of all lists, by object.
    owned: BTreeSet<(ObjectId, BlockNo)>,
    /// The blocks that were free when they were read. They can change under any object's token, so
    /// they never sleep.
    free: BTreeSet<(ObjectId, BlockNo)>,
    /// The objects whose blocks sleep, each with the number of its last grant.
    asleep: LruCache<ObjectId, u64>,
    bytes_max: usize,
    /// The limit with which the cache has begun. The shares of streams and of whole structures do
    /// not grow beyond it, so that only blocks which programs return to take further memory.
    usual_bytes: usize,
    /// The object is part of the key: a fetch under one object's token says nothing about the block
    /// under another's.
    fetches: BTreeMap<(BlockNo, ObjectId), Fetch<W>>,
    fetching: usize,
    next: u64,
}

fn first_of(blocks: &BTreeSet<(ObjectId, BlockNo)>, object: ObjectId) -> Option<BlockNo> {
    blocks
        .range((object, BlockNo::unpack(0))..)
        .next()
        .filter(|(owner, _)| *owner == object)
        .map(|(_, block)| *block)
}

impl<W> Cache<W> {
    /// Creates a cache that takes at most `bytes_max` bytes of memory.
    pub fn new(bytes_max: usize) -> Self {
        Cache {
            data: LruCache::unbounded(),
            data_blocks: 0,
            runs: BTreeMap::new(),
            passed: LruCache::unbounded(),
            passed_blocks: 0,
            recent: LruCache::unbounded(),
            cold: LruCache::unbounded(),
            cold_bytes: 0,
            owned: BTreeSet::new(),
            free: BTreeSet::new(),
            asleep: LruCache::unbounded(),
            bytes_max: bytes_max.max(BYTES_MIN),
            usual_bytes: bytes_max.max(BYTES_MIN),
            fetches: BTreeMap::new(),
            fetching: 0,
            next: 0,
        }
    }

    /// The memory of the cached blocks and their bookkeeping, in bytes.
    pub fn bytes(&self) -> usize {
        (self.data_blocks + self.recent.len()) * WHOLE_BYTES + self.cold_bytes
    }

    /// Changes the limit, and drops the least recently used blocks beyond it.
    pub fn set_limit(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max.max(BYTES_MIN);
        self.make_space();
    }

    /// One part in `parts` of the cache's usual size, or of its limit if that is lower.
    fn share(&self, parts: usize) -> usize {
        self.usual_bytes.min(self.bytes_max) / parts
    }

    /// Number of blocks in flight.
    pub fn fetching(&self) -> usize {
        self.fetching
    }

    /// Returns a block if it is cached.
    pub fn get(&mut self, object: ObjectId, block: BlockNo) -> Option<Block> {
        if self.is_asleep(object) {
            return None;
        }
        if let Some(whole) = self.recent.get(&block) {
            return (whole.object == object).then(|| whole.data.clone());
        }

        let first = self.entry_of(block);
        if let Some(entry) = self
            .data
            .get_mut(&first)
            .filter(|entry| entry.object == object)
        {
            let data = entry.blocks[(block.index - first.index) as usize].clone();
            if entry.last.replace(block) != Some(block) {
                self.delivered(first, 1);
            }
            return Some(data);
        }

        let data = self
            .cold
            .peek(&block)
            .filter(|(owner, _)| *owner == object)?
            .1
            .unpack();
        self.pop_cold(block);
        self.recent.put(
            block,
            Whole {
                object,
                data: data.clone(),
            },
        );
        self.make_space();
        Some(data)
    }

    /// The first block of the run that holds a block, or else the block itself.
    fn entry_of(&self, block: BlockNo) -> BlockNo {
        self.runs
            .range(..=block)
            .next_back()
            .filter(|(_, end)| **end > block)
            .map_or(block, |(first, _)| *first)
    }

    /// The object under which a block is cached as a structure.
    fn structure_of(&self, block: BlockNo) -> Option<ObjectId> {
        self.recent
            .peek(&block)
            .map(|whole| whole.object)
            .or_else(|| self.cold.peek(&block).map(|(owner, _)| *owner))
    }

    /// A structure without its zeros, if it is cached.
    pub fn packed(&self, object: ObjectId, block: BlockNo) -> Option<Packed> {
        self.structure_of(block)
            .filter(|owner| *owner == object && !self.is_asleep(object))?;
        let recent = self
            .recent
            .peek(&block)
            .map(|whole| Packed::new(&whole.data));
        recent.or_else(|| self.cold.peek(&block).map(|(_, packed)| packed.clone()))
    }

    /// The cached structures of an object in some extents.
    pub fn structures_in(
        &self,
        object: ObjectId,
        extents: &[Extent],
    ) -> impl Iterator<Item = BlockNo> {
        let cached = extents.iter().flat_map(move |blocks| {
            self.owned
                .range((object, blocks.start)..(object, blocks.end()))
        });
        cached
            .map(|(_, block)| *block)
            .filter(|block| self.structure_of(*block).is_some())
    }

    /// Whether a block is cached or being fetched.
    pub fn has(&self, object: ObjectId, block: BlockNo) -> bool {
        self.contains(object, block) || self.fetch_of(object, block).is_some()
    }

    /// Whether a block is cached.
    pub fn contains(&self, object: ObjectId, block: BlockNo) -> bool {
        let owner = self
            .data
            .peek(&self.entry_of(block))
            .map(|entry| entry.object)
            .or_else(|| self.structure_of(block));
        owner == Some(object) && !self.is_asleep(object)
    }

    /// A block of an object's data with its tag and its version, if a fetch has brought it.
    pub fn stored(&self, object: ObjectId, block: BlockNo) -> Option<BlockRead> {
        if !self.vouches(object, block) {
            return None;
        }

        let first = self.entry_of(block);
        let entry = self.data.peek(&first)?;
        let index = (block.index - first.index) as usize;
        let (tag, version) = *entry.origins.get(index)?;
        let data = entry.blocks[index].clone();
        Some(BlockRead { data, tag, version })
    }

    /// Whether the disks have said that a block holds data of this object.
    pub fn vouches(&self, object: ObjectId, block: BlockNo) -> bool {
        self.data
            .peek(&self.entry_of(block))
            .is_some_and(|entry| entry.is_owned && entry.object == object)
            && !self.is_asleep(object)
    }

    /// Caches a block whose tag has this kind, and drops the least recently used ones beyond the
    /// limit.
    pub fn insert(&mut self, object: ObjectId, block: BlockNo, kind: Kind, data: &[u8]) {
        self.drop_asleep(object);
        self.evict(Extent {
            start: block,
            len: 1,
        });

        // The block may outlive its neighbours, and must not keep their common buffer alive.
        let data = slabs::copy(data);
        if matches!(kind, Kind::Data | Kind::Free) {
            self.put(
                block,
                Data {
                    object,
                    blocks: [data].into(),
                    origins: Origins::new(),
                    is_owned: kind == Kind::Data,
                    unread: None,
                    last: None,
                },
            );
        } else {
            self.owned.insert((object, block));
            self.recent.put(block, Whole { object, data });
        }

        self.make_space();
    }

    /// Caches a block or a run that has become durable, unless it is part of a stream.
    pub fn insert_written(&mut self, object: ObjectId, start: BlockNo, tag: Tag, data: &Block) {
        if data.len() == BLOCK_SIZE || !self.is_stream(tag) {
            let blocks = data
                .chunks(BLOCK_SIZE)
                .zip(0..)
                .map(|(block, n)| (tag.nth(n), data.slice_ref(block)));
            self.insert_all(object, start, &Vec::from_iter(blocks));
        }
    }

    fn is_stream(&self, tag: Tag) -> bool {
        tag.offset >= (self.share(STREAM_SHARE) / BLOCK_SIZE) as u64
    }

    fn insert_all(&mut self, object: ObjectId, start: BlockNo, blocks: &[(Tag, Block)]) {
        let extent = Extent {
            start,
            len: blocks.len() as u32,
        };
        if extent.len < RUN_MIN || blocks.iter().any(|(tag, _)| tag.kind != Kind::Data) {
            for (block, (tag, data)) in extent.blocks().zip(blocks) {
                self.insert(object, block, tag.kind, data);
            }
            return;
        }

        self.drop_asleep(object);
        self.evict(extent);
        let unread =
            (self.is_stream(blocks[0].0) && !self.passed.contains(&start)).then_some(blocks.len());
        let blocks = blocks.iter().map(|(_, data)| data.clone()).collect();
        self.put(
            start,
            Data {
                object,
                blocks,
                origins: Origins::new(),
                is_owned: true,
                unread,
                last: None,
            },
        );
        self.make_space();
    }

    fn put(&mut self, start: BlockNo, entry: Data) {
        if entry.blocks.len() > 1 {
            self.runs.insert(
                start,
                Extent {
                    start,
                    len: entry.blocks.len() as u32,
                }
                .end(),
            );
        }

        self.data_blocks += entry.blocks.len();
        self.owned.insert((entry.object, start));
        if !entry.is_owned {
            self.free.insert((entry.object, start));
        }
        self.data.put(start, entry);
    }

    /// Drops some blocks. The other blocks of their runs stay, as single ones.
    pub fn evict(&mut self, blocks: Extent) {
        self.split_runs_at(blocks);
        for block in blocks.blocks() {
            self.remove(block);
        }
    }

    /// Replaces the runs at both ends of an extent by their single blocks outside it.
    fn split_runs_at(&mut self, blocks: Extent) {
        for edge in [
            blocks.start,
            BlockNo::new(blocks.start.mirror, blocks.end().index.saturating_sub(1)),
        ] {
            let start = self.entry_of(edge);
            let Some(run) = self
                .runs
                .contains_key(&start)
                .then(|| self.pop_data(start))
                .flatten()
            else {
                continue;
            };

            let all = Extent {
                start,
                len: run.blocks.len() as u32,
            }
            .blocks()
            .zip(&run.blocks);
            for (block, data) in
                all.filter(|(block, _)| !(blocks.start..blocks.end()).contains(block))
            {
                let blocks = [slabs::copy(data)].into();
                let origin = run.origins.get((block.index - start.index) as usize);
                self.put(
                    block,
                    Data {
                        object: run.object,
                        blocks,
                        origins: origin.copied().into_iter().collect(),
                        is_owned: true,
                        unread: None,
                        last: None,
                    },
                );
            }
        }
    }

    fn make_space(&mut self) {
        while self.recent.len() * WHOLE_BYTES > self.share(RECENT_SHARE)
            && let Some((block, whole)) = self.recent.pop_lru()
        {
            let packed = Packed::new(&whole.data);
            self.cold_bytes += packed.bytes() + ENTRY_BYTES;
            self.cold.put(block, (whole.object, packed));
        }

        while self.bytes() > self.bytes_max
            && let Some((&object, _)) = self.asleep.peek_lru()
        {
            match first_of(&self.owned, object) {
                Some(block) => self.remove(block),
                None => self.drop_asleep(object),
            }
        }

        while self.bytes() > self.bytes_max {
            let oldest = match self.data_blocks * WHOLE_BYTES > self.bytes_max / 2 {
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

    fn pop_data(&mut self, start: BlockNo) -> Option<Data> {
        let entry = self.data.pop(&start)?;
        self.data_blocks -= entry.blocks.len();
        self.runs.remove(&start);
        self.owned.remove(&(entry.object, start));
        if !entry.is_owned {
            self.free.remove(&(entry.object, start));
        }
        Some(entry)
    }

    /// Drops the entry that begins at a block.
    fn remove(&mut self, block: BlockNo) {
        if self.pop_data(block).is_none()
            && let Some(object) = self
                .recent
                .pop(&block)
                .map(|whole| whole.object)
                .or_else(|| self.pop_cold(block))
        {
            self.owned.remove(&(object, block));
        }
    }

    /// Drops blocks that were written, and their fetches, because both are outdated.
    pub fn written(&mut self, blocks: Extent) {
        self.evict(blocks);
        for key in Vec::from_iter(self.fetches_over(blocks).map(|(key, _)| key)) {
            self.end_fetch(key);
        }
    }

    fn fetches_over(
        &self,
        blocks: Extent,
    ) -> impl DoubleEndedIterator<Item = ((BlockNo, ObjectId), u32)> {
        let from = BlockNo::new(
            blocks.start.mirror,
            blocks.start.index.saturating_sub(RUN_MAX - 1),
        );
        let near = self
            .fetches
            .range((from, ObjectId::Inode(0))..(blocks.end(), ObjectId::Inode(0)));
        near.map(|(key, fetch)| (*key, fetch.len))
            .filter(move |((start, _), len)| blocks.start.index.saturating_sub(start.index) < *len)
    }

    /// The blocks of the fetch that brings a block.
    fn fetch_of(&self, object: ObjectId, block: BlockNo) -> Option<Extent> {
        let mut over = self.fetches_over(Extent {
            start: block,
            len: 1,
        });
        over.rfind(|((_, of), _)| *of == object)
            .map(|((start, _), len)| Extent { start, len })
    }

    fn end_fetch(&mut self, key: (BlockNo, ObjectId)) -> Option<Fetch<W>> {
        self.fetches
            .remove(&key)
            .inspect(|fetch| self.fetching -= fetch.len as usize)
    }

    /// Whether any block of an object is in memory.
    pub fn has_object(&self, object: ObjectId) -> bool {
        first_of(&self.owned, object).is_some()
    }

    /// Drops the blocks of an object whose token is gone. Also drops the callers that wait for
    /// fetches of its blocks.
    pub fn drop_object(&mut self, object: ObjectId) {
        while let Some(block) = first_of(&self.owned, object) {
            self.remove(block);
        }
        self.asleep.pop(&object);
        self.drop_fetches(object);
    }

    fn drop_fetches(&mut self, object: ObjectId) {
        self.fetches.retain(|(_, of), fetch| {
            self.fetching -= if *of == object { fetch.len as usize } else { 0 };
            *of != object
        });
    }

    fn is_asleep(&self, object: ObjectId) -> bool {
        !self.asleep.is_empty() && self.asleep.contains(&object)
    }

    /// Like `drop_object`, but the blocks stay asleep. `grant` is the number of the grant that has
    /// ended.
    pub fn put_asleep(&mut self, object: ObjectId, grant: u64) {
        self.drop_asleep(object);
        self.drop_fetches(object);
        while let Some(block) = first_of(&self.free, object) {
            self.remove(block);
        }

        if self.has_object(object) {
            self.asleep.put(object, grant);
        }
        if let Some((&oldest, _)) = self
            .asleep
            .peek_lru()
            .filter(|_| self.asleep.len() > ASLEEP_MAX)
        {
            self.drop_object(oldest);
        }
    }

    /// Wakes the blocks of an object, except those that have `changed` since a grant. Drops all if
    /// they are of another grant.
    pub fn wake(&mut self, object: ObjectId, since: u64, changed: &[Extent]) -> Outdated {
        if self.asleep.peek(&object) != Some(&since) {
            self.drop_asleep(object);
            return Outdated::default();
        }

        let structures = self.structures_in(object, changed).collect();
        let is_cached = |block: &BlockNo| {
            self.data
                .peek(&self.entry_of(*block))
                .is_some_and(|entry| entry.object == object)
        };
        let pages = changed
            .iter()
            .filter(|blocks| blocks.len < RUN_MIN)
            .flat_map(|blocks| blocks.blocks())
            .filter(is_cached)
            .collect();

        for blocks in changed {
            // An extent can be far longer than the cache.
            self.split_runs_at(*blocks);
            while let Some(&(_, block)) = self
                .owned
                .range((object, blocks.start)..(object, blocks.end()))
                .next()
            {
                self.remove(block);
            }
        }

        self.asleep.pop(&object);
        Outdated { structures, pages }
    }

    /// Drops the blocks of an object if they sleep.
    pub fn drop_asleep(&mut self, object: ObjectId) {
        if self.is_asleep(object) {
            self.drop_object(object);
        }
    }

    /// Drops everything.
    pub fn clear(&mut self) {
        *self = Cache {
            next: self.next,
            bytes_max: self.bytes_max,
            ..Cache::new(self.usual_bytes)
        };
    }

    /// Lets a caller wait for the fetch that brings a block, if there is one. Returns the blocks of
    /// that fetch.
    pub fn join(
        &mut self,
        object: ObjectId,
        block: BlockNo,
        waiter: impl FnOnce() -> W,
    ) -> Option<Extent> {
        let blocks = self.fetch_of(object, block)?;
        self.fetches
            .get_mut(&(blocks.start, object))?
            .waiters
            .push(waiter());
        Some(blocks)
    }

    /// Begins a fetch of at most `RUN_MAX` blocks, for which `has` is false. The caller must read
    /// them, and call `fetched`.
    pub fn begin(&mut self, object: ObjectId, blocks: Extent) -> FetchId {
        self.drop_asleep(object);
        self.next += 1;
        let id = FetchId(self.next);
        self.end_fetch((blocks.start, object));
        self.fetching += blocks.len as usize;
        self.fetches.insert(
            (blocks.start, object),
            Fetch {
                id,
                len: blocks.len,
                waiters: Vec::new(),
            },
        );
        id
    }

    /// Ends a fetch. Caches the blocks that it has read if they are still valid, and returns the
    /// callers that wait for them.
    pub fn fetched(
        &mut self,
        object: ObjectId,
        start: BlockNo,
        id: FetchId,
        reads: &[BlockRead],
    ) -> Vec<W> {
        if self
            .fetches
            .get(&(start, object))
            .is_none_or(|f| f.id != id)
        {
            return Vec::new();
        }

        let blocks = Vec::from_iter(reads.iter().map(|read| (read.tag, read.data.clone())));
        self.insert_all(object, start, &blocks);
        self.note_origins(start, reads);
        self.end_fetch((start, object))
            .map(|fetch| fetch.waiters)
            .unwrap_or_default()
    }

    /// Completes the entries that a fetch has just made.
    fn note_origins(&mut self, start: BlockNo, reads: &[BlockRead]) {
        let mut done = 0;
        while done < reads.len() {
            let first = BlockNo::new(start.mirror, start.index + done as u32);
            let Some(entry) = self.data.peek_mut(&first) else {
                done += 1;
                continue;
            };
            let own = reads[done..].iter().take(entry.blocks.len());
            entry.origins = own.map(|read| (read.tag, read.version)).collect();
            done += entry.blocks.len();
        }
    }

    /// Counts blocks of a run that have gone to a caller.
    pub fn delivered(&mut self, start: BlockNo, count: usize) {
        let Some(unread) = self
            .data
            .peek_mut(&start)
            .and_then(|entry| entry.unread.as_mut())
        else {
            return;
        };

        *unread = unread.saturating_sub(count);
        if *unread == 0
            && let Some(run) = self.pop_data(start)
        {
            self.passed_blocks += run.blocks.len();
            self.passed_blocks -= self.passed.put(start, run.blocks.len()).unwrap_or(0);
            while self.passed_blocks * WHOLE_BYTES > self.bytes_max
                && let Some((_, len)) = self.passed.pop_lru()
            {
                self.passed_blocks -= len;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use cluster::MirrorId;
    use proptest::prelude::*;

    const DATA: Tag = Tag {
        kind: Kind::Data,
        owner: 1,
        offset: 0,
        birth: 1,
    };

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
        for i in 0..files {
            cache.insert(own(i), b(i), Kind::Inode, &sparse(i, 140));
        }
        cache
    }

    fn stream(cache: &mut Cache<()>, blocks: u32) {
        let data = Bytes::from(vec![7; BLOCK_SIZE]);
        for i in 0..blocks {
            cache.insert(own(u32::MAX), b(1 << 30 | i), Kind::Data, &data);
        }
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
        assert!(
            cache.bytes() > (1 << 20) - WHOLE_BYTES,
            "structures use the room that file data leaves"
        );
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
        fn the_lists_agree_with_a_model(
            steps in prop::collection::vec((0..13u8, 0..4u32, 0..60u32, 0..BLOCK_SIZE), 0..400)
        ) {
            compare_with_model(steps)?;
        }
    }

    fn compare_with_model(steps: Vec<(u8, u32, u32, usize)>) -> Result<(), TestCaseError> {
        let mut cache = Cache::<()>::new(40 * WHOLE_BYTES);
        let mut model = BTreeMap::new();
        for (step, object, block, head) in steps {
            let object = own(object);
            let data = sparse(block, head);
            let block = b(block);
            match step {
                0..6 => {
                    cache.insert(
                        object,
                        block,
                        if step < 2 {
                            Kind::Data
                        } else {
                            Kind::Directory
                        },
                        &data,
                    );
                    model.insert(block, (object, data));
                }
                6 => {
                    let blocks = Extent {
                        start: block,
                        len: 1 + head as u32 % 20,
                    };
                    cache.written(blocks);
                    for block in blocks.blocks() {
                        model.remove(&block);
                    }
                }
                8 => {
                    let blocks = Extent {
                        start: block,
                        len: RUN_MIN + head as u32 % 4,
                    };
                    let run = Vec::from_iter(
                        blocks
                            .blocks()
                            .map(|block| (DATA, sparse(block.index, head))),
                    );
                    cache.insert_all(object, block, &run);
                    model.extend(
                        blocks
                            .blocks()
                            .zip(run)
                            .map(|(block, (_, data))| (block, (object, data))),
                    );
                }
                7 if head < 500 => {
                    cache.drop_object(object);
                    model.retain(|_, (owner, _)| *owner != object);
                    prop_assert!(!cache.has_object(object));
                }
                9 => {
                    let changed = Extent {
                        start: block,
                        len: 1 + head as u32 % 20,
                    };
                    let is_known = head % 8 > 0;
                    cache.put_asleep(object, 1);
                    prop_assert!(
                        (0..80).all(|i| !cache.has(object, b(i)) && !cache.vouches(object, b(i)))
                    );
                    cache.wake(object, is_known.into(), &[changed]);
                    let is_outdated = |block: &BlockNo| {
                        !is_known || (changed.start..changed.end()).contains(block)
                    };
                    model.retain(|block, (owner, _)| *owner != object || !is_outdated(block));
                }
                _ => {
                    let has = cache.has(object, block);
                    let found = cache.get(object, block);
                    prop_assert_eq!(has, found.is_some());
                    prop_assert!(
                        found.is_none_or(|found| model.get(&block) == Some(&(object, found)))
                    );
                }
            }
            prop_assert!(cache.bytes() <= cache.bytes_max);
            prop_assert_eq!(
                cache.owned.len(),
                cache.data.len() + cache.recent.len() + cache.cold.len()
            );
        }

        for object in 0..4 {
            cache.drop_object(own(object));
        }
        prop_assert_eq!(cache.bytes(), 0);
        Ok(())
    }

    #[test]
    fn the_cache_is_bounded() {
        let mut c: Cache<()> = Cache::new(16 * WHOLE_BYTES);
        let o = ObjectId::Inode(1);
        let p = ObjectId::Inode(2);
        for i in 0..20 {
            c.insert(
                if i % 2 == 0 { o } else { p },
                b(i),
                Kind::Data,
                &[i as u8; BLOCK_SIZE],
            );
        }

        assert_eq!(c.bytes(), 16 * WHOLE_BYTES);
        assert!(c.get(o, b(0)).is_none() && c.get(o, b(4)).is_some());
        assert!(c.get(p, b(4)).is_none(), "not under another object");
        c.drop_object(o);
        assert!(c.get(o, b(4)).is_none() && c.get(p, b(5)).is_some());
        assert_eq!(c.bytes(), 8 * WHOLE_BYTES);
    }

    #[test]
    fn sleeping_blocks_leave_first() {
        let mut cache: Cache<()> = Cache::new(16 * WHOLE_BYTES);
        for i in 0..16 {
            cache.insert(own(i / 8), b(i), Kind::Data, &sparse(i, 9));
        }
        cache.put_asleep(own(1), 5);
        for i in 16..19 {
            cache.insert(own(2), b(i), Kind::Data, &sparse(i, 9));
        }
        cache.wake(own(1), 5, &[]);
        assert!((0..16).filter(|i| !cache.has(own(i / 8), b(*i))).eq(8..11));
    }

    #[test]
    fn new_blocks_never_join_sleeping_ones() {
        let mut cache = with_tree(1 << 20, 1);
        cache.put_asleep(own(0), 5);
        cache.insert(own(0), b(1), Kind::Data, &sparse(1, 9));
        cache.wake(own(0), 5, &[]);
        assert_eq!([0, 1].map(|i| cache.has(own(0), b(i))), [false, true]);
    }

    #[test]
    fn fetches_are_shared_and_never_stale() {
        let mut c = Cache::<u32>::new(1 << 20);
        let o = own(1);
        let two = |i| Extent {
            start: b(i),
            len: 2,
        };
        let read = |byte| vec![read(DATA, Block::from(vec![byte; BLOCK_SIZE])); 2];
        let id = c.begin(o, two(0));

        assert_eq!(
            [0, 1, 2].map(|i| c.join(o, b(i), || i)),
            [Some(two(0)), Some(two(0)), None]
        );
        assert_eq!(c.fetched(o, b(0), id, &read(1)), [0, 1]);
        assert!(c.get(o, b(1)).is_some());

        let id = c.begin(o, two(2));
        c.written(two(3));
        assert!(c.fetched(o, b(2), id, &read(1)).is_empty());
        assert!(c.get(o, b(3)).is_none());

        let id = c.begin(o, two(4));
        c.drop_object(o);
        let again = c.begin(o, two(4));
        c.join(o, b(5), || 5);
        assert!(c.fetched(o, b(4), id, &read(1)).is_empty());
        assert_eq!(
            (c.fetched(o, b(4), again, &read(2)), c.fetching()),
            (vec![5], 0)
        );
    }

    #[test]
    fn a_rewritten_run_releases_its_buffer() {
        let mut cache = Cache::<()>::new(32 << 20);
        let buffer = Bytes::from(vec![7; 1 << 20]);
        cache.insert_written(own(1), b(0), DATA, &buffer);
        assert!(cache.data.len() == 1 && !buffer.is_unique());
        cache.written(Extent {
            start: b(9),
            len: 1,
        });
        assert!(buffer.is_unique());
        assert!((0..256).all(|i| cache.get(own(1), b(i)).is_some() == (i != 9)));
    }

    #[test]
    fn streams_leave_once_they_are_read() {
        let mut cache = Cache::<()>::new(32 << 20);
        let far = Tag {
            offset: 1 << 20,
            ..DATA
        };
        cache.insert_written(own(1), b(0), far, &Bytes::from(vec![7; 1 << 20]));
        assert_eq!(cache.bytes(), 0);

        let id = cache.begin(
            own(1),
            Extent {
                start: b(0),
                len: 32,
            },
        );
        cache.fetched(own(1), b(0), id, &vec![read(far, sparse(1, 9)); 32]);
        cache.delivered(b(0), 8);
        assert!((8..32).all(|i| cache.get(own(1), b(i)).is_some()));
        assert_eq!(cache.bytes(), 0);
    }

    fn read(tag: Tag, data: Block) -> BlockRead {
        let version = Version(tag.offset.into());
        BlockRead { data, tag, version }
    }

    #[test]
    fn versions_stay_until_their_blocks_change() {
        let mut cache = Cache::<()>::new(32 << 20);
        let extent = |index, len| Extent {
            start: b(index),
            len,
        };
        let reads = Vec::from_iter((0..32).map(|n| read(DATA.nth(n), sparse(n, 9))));
        let id = cache.begin(own(1), extent(0, 32));
        cache.fetched(own(1), b(0), id, &reads);
        assert_eq!(cache.stored(own(1), b(5)).as_ref(), Some(&reads[5]));
        assert_eq!(cache.stored(own(2), b(5)), None);

        cache.written(extent(5, 1));
        cache.insert_written(own(1), b(5), DATA, &sparse(0, 9));
        assert_eq!(cache.stored(own(1), b(5)), None);

        cache.put_asleep(own(1), 1);
        assert_eq!(cache.stored(own(1), b(7)), None);
        cache.wake(own(1), 1, &[extent(6, 1)]);
        assert_eq!(cache.stored(own(1), b(6)), None);
        assert_eq!(cache.stored(own(1), b(7)).as_ref(), Some(&reads[7]));
    }

    #[test]
    fn small_and_repeated_reads_find_their_run() {
        let mut cache = Cache::<()>::new(32 << 20);
        let far = Tag {
            offset: 1 << 20,
            ..DATA
        };
        for stays in [false, true] {
            let id = cache.begin(
                own(1),
                Extent {
                    start: b(0),
                    len: 32,
                },
            );
            cache.fetched(own(1), b(0), id, &vec![read(far, sparse(1, 9)); 32]);
            assert!((0..=31 * 4).all(|i| cache.get(own(1), b(i / 4)).is_some()));
            assert_eq!(cache.has(own(1), b(0)), stays);
        }
    }
}
