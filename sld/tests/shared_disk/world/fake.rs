//! `FakeMirrors`: mirrors in memory for several nodes.
//!
//! Writes take a random time, and so do their acknowledgements, which may overtake each other. A
//! node's groups for one mirror become durable in order. If a node dies, a prefix of what it has
//! submitted is durable.
//!
//! It also checks the layer above: versions of a block only grow.

#![allow(dead_code)]

use bytes::Bytes;
use cluster::testing::Rng;
use cluster::{BLOCK_SIZE, BlockNo, BoxFuture, FsId, MirrorId, NodeId, VecMap};
use mirror::{
    BlockRead, Completion, MirrorError, Mirrors, Ownership, REGION_BLOCKS, RegionFree, Space, Tag,
    Version, WriteGroup,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone)]
struct Stored {
    data: Bytes,
    tag: Tag,
    version: u64,
    writer: NodeId,
}

/// A group with its number and its counter.
type Queued = (u64, u64, WriteGroup);

struct Store {
    blocks: BTreeMap<BlockNo, Stored>,
    /// The blocks whose contents no copy has. Their tags are intact.
    damaged: BTreeSet<BlockNo>,
    sizes: VecMap<MirrorId, u32>,
    queues: BTreeMap<(NodeId, u64, MirrorId), VecDeque<Queued>>,
    clocks: VecMap<NodeId, u64>,
    lives: VecMap<NodeId, u64>,
    /// The writes of the others that each node claims to have seen.
    completions: VecMap<NodeId, Vec<Completion>>,
    /// A node's groups below this number belong to an incarnation that has ended.
    deaths: VecMap<NodeId, u64>,
    next: u64,
    rng: Rng,
    delay_us: u64,
    reads: u64,
    groups: u64,
    /// Number of regions that the mirrors have offered.
    offers: usize,
    /// Whether groups can never be written.
    refuse: bool,
    /// A mirror that does not reply.
    silent: Option<MirrorId>,
    /// Whether the reads of regions hang. They need all copies of a mirror, so one hung disk is
    /// enough for that.
    hangs_regions: bool,
}

/// The contents of the disks of all nodes.
#[derive(Clone)]
pub(crate) struct FakeStore(Arc<Mutex<Store>>);

impl FakeStore {
    pub(crate) fn new(mirrors: u32, blocks: u32, seed: u64, delay_us: u64) -> Self {
        FakeStore(Arc::new(Mutex::new(Store {
            blocks: BTreeMap::new(),
            damaged: BTreeSet::new(),
            sizes: (1..=mirrors).map(|m| (MirrorId(m), blocks)).collect(),
            queues: BTreeMap::new(),
            clocks: VecMap::new(),
            lives: VecMap::new(),
            completions: VecMap::new(),
            deaths: VecMap::new(),
            next: 0,
            rng: Rng::new(seed),
            delay_us,
            reads: 0,
            groups: 0,
            offers: 0,
            refuse: false,
            silent: None,
            hangs_regions: false,
        })))
    }

    /// Starts a new incarnation of a node.
    pub(crate) fn node(&self, node: NodeId) -> Arc<FakeMirrors> {
        let mut s = self.0.lock();
        s.next += 1;
        let life = s.next;
        s.lives.insert(node, life);
        Arc::new(FakeMirrors {
            store: self.clone(),
            node,
            life,
        })
    }

    /// Ends the incarnation of a node. A prefix of what it has submitted to each mirror becomes
    /// durable.
    pub(crate) fn kill(&self, node: NodeId) {
        let mut s = self.0.lock();
        s.lives.remove(&node);
        let death = s.next + 1;
        s.deaths.insert(node, death);

        let keys: Vec<_> = s.queues.keys().filter(|k| k.0 == node).copied().collect();
        for key in keys {
            let len = s.queues.get(&key).map_or(0, VecDeque::len) as u64;
            let keep = s.rng.below(len + 1);
            for _ in 0..keep {
                s.apply_first(key);
            }
            s.queues.remove(&key);
        }
    }

    /// Like `kill`, but all that the node has submitted becomes durable.
    pub(crate) fn kill_after_writes(&self, node: NodeId) {
        let mut s = self.0.lock();
        while let Some(key) = s
            .queues
            .iter()
            .find(|(key, groups)| key.0 == node && !groups.is_empty())
            .map(|(key, _)| *key)
        {
            s.apply_first(key);
        }
        drop(s);
        self.kill(node);
    }

    pub(crate) fn damage(&self, block: BlockNo) {
        self.0.lock().damaged.insert(block);
    }

    pub(crate) fn show_completion(&self, peer: NodeId, completion: Completion) {
        self.0
            .lock()
            .completions
            .entry(peer)
            .or_default()
            .push(completion);
    }

    /// Lets the node write again, as if the cluster had readmitted it.
    pub(crate) fn revive(&self, mirrors: &FakeMirrors) {
        self.0.lock().lives.insert(mirrors.node, mirrors.life);
    }

    /// Sets whether all groups fail from now on.
    pub(crate) fn refuse(&self, refuse: bool) {
        self.0.lock().refuse = refuse;
    }

    /// Sets the mirror that does not reply from now on. All others reply.
    pub(crate) fn silence(&self, mirror: Option<MirrorId>) {
        self.0.lock().silent = mirror;
    }

    pub(crate) fn hang_regions(&self, hangs: bool) {
        self.0.lock().hangs_regions = hangs;
    }

    async fn answers(&self, mirror: MirrorId) {
        while self.0.lock().silent == Some(mirror) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Makes a block one that was never written.
    pub(crate) fn clear(&self, block: BlockNo) {
        self.0.lock().blocks.remove(&block);
    }

    pub(crate) fn peek(&self, block: BlockNo) -> Option<(Bytes, Tag)> {
        self.0
            .lock()
            .blocks
            .get(&block)
            .map(|b| (b.data.clone(), b.tag))
    }

    pub(crate) fn allocated(&self) -> Vec<BlockNo> {
        self.0
            .lock()
            .blocks
            .iter()
            .filter(|(_, b)| b.tag.kind != mirror::Kind::Free)
            .map(|(b, _)| *b)
            .collect()
    }

    pub(crate) fn reads(&self) -> u64 {
        self.0.lock().reads
    }

    pub(crate) fn offers(&self) -> usize {
        self.0.lock().offers
    }

    pub(crate) fn groups(&self) -> u64 {
        self.0.lock().groups
    }
}

impl Store {
    fn apply_first(&mut self, key: (NodeId, u64, MirrorId)) {
        let Some((_, version, group)) = self.queues.get_mut(&key).and_then(VecDeque::pop_front)
        else {
            return;
        };

        let singles = |w: mirror::BlockWrite| {
            let blocks = sld::Extent {
                start: w.block,
                len: w.len,
            }
            .blocks()
            .zip(0..);
            blocks.map(move |(block, n)| mirror::BlockWrite {
                block,
                len: 1,
                tag: w.tag.nth(n),
                data: w.data.clone(),
            })
        };

        for w in group.writes.into_iter().flat_map(singles) {
            let data = w.data.unwrap_or_else(|| Bytes::from(vec![0; BLOCK_SIZE]));
            if let Some(old) = self.blocks.get(&w.block) {
                assert!(
                    old.version < version,
                    "{}: version {version} of {} after {} of {}",
                    w.block,
                    key.0,
                    old.version,
                    old.writer
                );
            }

            self.blocks.insert(
                w.block,
                Stored {
                    data,
                    tag: w.tag,
                    version,
                    writer: key.0,
                },
            );
        }
    }

    /// Advances a node's clock, because every reply of a disk carries the disk's clock.
    fn advance_clock_past(&mut self, node: NodeId, blocks: impl Iterator<Item = BlockNo>) {
        let max = blocks
            .filter_map(|b| self.blocks.get(&b))
            .map(|b| b.version)
            .max()
            .unwrap_or(0);
        let clock = self.clocks.entry(node).or_default();
        *clock = max.max(*clock);
    }
}

/// One incarnation of a node, as the store sees it.
pub(crate) struct FakeMirrors {
    store: FakeStore,
    node: NodeId,
    life: u64,
}

impl FakeMirrors {
    fn delay(&self) -> Duration {
        let mut s = self.store.0.lock();
        let us = s.delay_us;
        Duration::from_micros(s.rng.range(1..us.max(2)))
    }

    fn alive(&self) -> Result<(), MirrorError> {
        let alive = self.store.0.lock().lives.get(&self.node) == Some(&self.life);
        if alive {
            Ok(())
        } else {
            Err(MirrorError::Fenced { counter: 0 })
        }
    }
}

impl Mirrors for FakeMirrors {
    fn submit_as(
        &self,
        _: Option<mirror::Origin>,
        mirror: MirrorId,
        group: WriteGroup,
    ) -> BoxFuture<'static, Result<Version, MirrorError>> {
        assert!(!group.writes.is_empty() && group.writes.len() <= WriteGroup::BLOCKS_MAX);
        assert!(group.writes.iter().all(|w| w.block.mirror == mirror));
        let mut once: Vec<BlockNo> = group.writes.iter().map(|w| w.block).collect();
        once.sort();
        once.dedup();
        assert_eq!(once.len(), group.writes.len(), "a block twice in a group");

        if let Err(fenced) = self.alive() {
            return Box::pin(std::future::ready(Err(fenced)));
        }

        let key = (self.node, self.life, mirror);
        let counter = self.advance_clock(self.clock() + 1);
        let number = {
            let mut s = self.store.0.lock();
            s.next += 1;
            s.groups += 1;
            let n = s.next;
            s.queues
                .entry(key)
                .or_default()
                .push_back((n, counter, group));
            n
        };

        let delay = self.delay();
        let back = self.delay();
        let store = self.store.clone();
        let node = self.node;
        let life = self.life;
        Box::pin(async move {
            store.answers(mirror).await;
            tokio::time::sleep(delay).await;
            let version = {
                let mut s = store.0.lock();
                if s.lives.get(&node) != Some(&life)
                    || s.deaths.get(&node).is_some_and(|death| number < *death)
                {
                    return Err(MirrorError::Fenced { counter });
                }

                if s.refuse {
                    let block = BlockNo::new(mirror, 0);
                    s.queues
                        .entry(key)
                        .or_default()
                        .retain(|(n, ..)| *n != number);
                    return Err(MirrorError::NoSuchBlock { block });
                }

                while s
                    .queues
                    .get(&key)
                    .and_then(VecDeque::front)
                    .is_some_and(|(n, ..)| *n <= number)
                {
                    s.apply_first(key);
                }

                Version(counter.into())
            };
            tokio::time::sleep(back).await;
            Ok(version)
        })
    }

    fn refused(
        &self,
        _: FsId,
        mirror: MirrorId,
        claims: Vec<Ownership>,
    ) -> BoxFuture<'static, Result<BTreeSet<u32>, MirrorError>> {
        let store = self.store.clone();
        let delay = self.delay();
        Box::pin(async move {
            store.answers(mirror).await;
            tokio::time::sleep(delay).await;
            let s = store.0.lock();
            let owner_of = |index| {
                s.blocks
                    .get(&BlockNo::new(mirror, index))
                    .map(|block| block.tag.owner)
            };

            Ok(claims
                .iter()
                .flat_map(|claim| {
                    claim
                        .indexes()
                        .filter(|index| owner_of(*index) != Some(claim.owner))
                })
                .collect())
        })
    }

    fn read(
        &self,
        blocks: Vec<BlockNo>,
    ) -> BoxFuture<'static, Result<Vec<BlockRead>, MirrorError>> {
        let delay = self.delay();
        let store = self.store.clone();
        let node = self.node;
        let alive = self.alive();
        Box::pin(async move {
            alive?;
            tokio::time::sleep(delay).await;
            let mut s = store.0.lock();
            s.reads += blocks.len() as u64;
            s.advance_clock_past(node, blocks.iter().copied());

            let none = Stored {
                data: Bytes::from(vec![0; BLOCK_SIZE]),
                tag: Tag::default(),
                version: 0,
                writer: NodeId(0),
            };
            let mut out = Vec::new();
            for block in blocks {
                if s.sizes.get(&block.mirror).is_none_or(|n| block.index >= *n) {
                    return Err(MirrorError::NoSuchBlock { block });
                }
                if s.damaged.contains(&block) {
                    return Err(MirrorError::Corrupt { block });
                }
                let b = s.blocks.get(&block).unwrap_or(&none).clone();
                out.push(BlockRead {
                    data: b.data,
                    tag: b.tag,
                    version: Version(b.version.into()),
                });
            }

            Ok(out)
        })
    }

    fn tags(
        &self,
        first: BlockNo,
        count: u32,
    ) -> BoxFuture<'static, Result<Vec<(Tag, Version)>, MirrorError>> {
        let store = self.store.clone();
        Box::pin(async move {
            let s = store.0.lock();
            let block = |i| BlockNo::new(first.mirror, first.index + i);
            Ok((0..count)
                .map(|i| {
                    s.blocks
                        .get(&block(i))
                        .map_or((Tag::default(), Version(0)), |b| {
                            (b.tag, Version(b.version.into()))
                        })
                })
                .collect())
        })
    }

    fn compare(
        &self,
        _first: BlockNo,
        _count: u32,
    ) -> BoxFuture<'static, Result<bool, MirrorError>> {
        Box::pin(std::future::ready(Ok(true)))
    }

    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        let s = self.store.0.lock();
        let size = s.sizes.get(&first.mirror).copied().unwrap_or(0);
        let end = BlockNo::new(first.mirror, size).max(first);
        let mut rest = s.blocks.range(first..end);
        let used = rest.find(|(_, block)| block.tag.kind != mirror::Kind::Free);
        Box::pin(std::future::ready(used.map_or(end, |(block, _)| *block)))
    }

    fn empty_regions(&self, mirror: MirrorId) -> BoxFuture<'_, Option<mirror::EmptyRegions>> {
        Box::pin(async move {
            let offers = self.space(mirror).await.ok()?.offers.into_iter();
            let empty = offers.filter(|(_, free)| *free == REGION_BLOCKS);
            let likely: cluster::config::Regions = empty.map(|(at, _)| at..at + 1).collect();
            let proven = likely.clone();
            Some(mirror::EmptyRegions { likely, proven })
        })
    }

    fn region_free(
        &self,
        mirror: MirrorId,
        region: u32,
    ) -> BoxFuture<'static, Result<RegionFree, MirrorError>> {
        let delay = self.delay();
        let store = self.store.clone();
        let node = self.node;
        Box::pin(async move {
            store.answers(mirror).await;
            while store.0.lock().hangs_regions {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            tokio::time::sleep(delay).await;

            let free = {
                let mut s = store.0.lock();
                let size = s.sizes.get(&mirror).copied().unwrap_or(0);
                let mut words = vec![0u64; (REGION_BLOCKS / 64) as usize];
                for i in 0..REGION_BLOCKS {
                    let block = BlockNo::new(mirror, region * REGION_BLOCKS + i);
                    if block.index < size
                        && s.blocks
                            .get(&block)
                            .is_none_or(|b| b.tag.kind == mirror::Kind::Free)
                    {
                        words[(i / 64) as usize] |= 1 << (i % 64);
                    }
                }

                let first = BlockNo::new(mirror, region * REGION_BLOCKS);
                let last = BlockNo::new(mirror, first.index + (REGION_BLOCKS - 1));
                let written = Vec::from_iter(s.blocks.range(first..=last).map(|(block, _)| *block));
                s.advance_clock_past(node, written.into_iter());
                words
            };
            tokio::time::sleep(delay).await;
            Ok(RegionFree { words: free })
        })
    }

    fn space(&self, mirror: MirrorId) -> BoxFuture<'static, Result<Space, MirrorError>> {
        let store = self.store.clone();
        Box::pin(async move {
            store.answers(mirror).await;
            let mut s = store.0.lock();
            let size = s.sizes.get(&mirror).copied().unwrap_or(0);
            let mut free: Vec<u32> = (0..size.div_ceil(REGION_BLOCKS))
                .map(|r| (size - r * REGION_BLOCKS).min(REGION_BLOCKS))
                .collect();
            for (b, v) in &s.blocks {
                if b.mirror == mirror && v.tag.kind != mirror::Kind::Free {
                    free[(b.index / REGION_BLOCKS) as usize] -= 1;
                }
            }

            let space = Space::of(size, free);
            s.offers += space.offers.len();
            Ok(space)
        })
    }

    fn completions(&self, _: NodeId) -> Vec<Completion> {
        self.store
            .0
            .lock()
            .completions
            .get(&self.node)
            .cloned()
            .unwrap_or_default()
    }

    fn advance_clock(&self, seen: u64) -> u64 {
        let mut s = self.store.0.lock();
        let clock = s.clocks.entry(self.node).or_default();
        *clock = seen.max(*clock);
        *clock
    }

    fn clock(&self) -> u64 {
        self.store
            .0
            .lock()
            .clocks
            .get(&self.node)
            .copied()
            .unwrap_or(0)
    }
}
