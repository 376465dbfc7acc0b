//! `MemoryDisk`: one node's shared logical disk in memory, without a cluster. It is for tests of
//! the file system alone, and for making an image of a file system.
//!
//! Everything is durable at once, and tokens are a fair readers-writer lock per object. Blocks are
//! handed out by the same allocator as on a real disk.
//!
//! A disk can record the operations that were committed to it ([`MemoryDisk::record`]). A test can
//! then enumerate the states that a crash could leave, and make a disk from each of them
//! ([`MemoryDisk::from_image`]).
//!
//! Excludes: other nodes, the order of writes, the cost of anything.

use crate::api::{
    After, Block, CommitMark, Content, Disk, DiskError, EarlyData, EarlyLockout, Extent,
    FlushTarget, LossReports, Mode, ObjectId, Operation, Purpose, ReserveLeft, StoredBlocks,
    TokenSet, Upcalls, Usage, Use, Want, Write, WriteId, ZEROS, newer_by_tags,
};
use crate::blocks::allocator::{Allocator, Floor, Outcome, holes_of};
use crate::tokens::holder::Forgotten;
use bytes::Bytes;
use cluster::config::{Level, Life, Revert, Snapshots, Title};
use cluster::{BLOCK_SIZE, BlockNo, BoxFuture, Epoch, MirrorId, VecMap};
use mirror::{BlockRead, Newer, REGION_BLOCKS, Tag, Version};
use parking_lot::Mutex;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

pub mod decoders;
mod early;

/// If there are more locks than this, those that nobody holds are dropped.
const IDLE_LOCKS_MAX: usize = 4096;

/// A disk in memory. Clones are the same disk.
#[derive(Clone)]
pub struct MemoryDisk {
    shared: Arc<Shared>,
    life: Life,
    is_for_repair: bool,
}

/// The contents of a disk: tag and data of every allocated block.
pub type Image = BTreeMap<BlockNo, (Tag, Block)>;

/// The snapshots of a disk, and the ages of its blocks.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    /// The snapshots. The counter of each is its number.
    pub snapshots: Arc<Snapshots>,
    /// The counters of the blocks. A missing one is 1.
    pub counters: BTreeMap<BlockNo, u64>,
}

impl Timeline {
    /// Gives a block the counter of a version that is written now.
    pub fn write(&mut self, block: BlockNo) {
        self.counters
            .insert(block, u64::from(self.snapshots.made.0) + 1);
    }
}

struct Shared {
    state: Mutex<State>,
    locks: Mutex<HashMap<ObjectId, Arc<RwLock<()>>>>,
    zeros: Block,
}

#[derive(Default)]
struct State {
    mirrors: VecMap<MirrorId, Space>,
    allocator: Allocator,
    /// Blocks that were freed by recorded operations. A crash could undo that, so they are not
    /// allocated before the recording ends.
    leaving: Vec<BlockNo>,
    blocks: Image,
    open: BTreeSet<ObjectId>,
    open_elsewhere: BTreeSet<ObjectId>,
    /// Whether the open files of other nodes are unknown.
    in_doubt: bool,
    awaits_repair: bool,
    has_older_copy: bool,
    /// See [`Disk::stores_bounds`].
    omits_bounds: bool,
    expects_return: bool,
    lost: Vec<FlushTarget>,
    loss_count: u64,
    epoch: Epoch,
    revert: Revert,
    commits: u64,
    reads: u64,
    /// How often early data was sent, and the time that it takes.
    early: (u64, std::time::Duration),
    refused: u32,
    damaged: BTreeSet<BlockNo>,
    lost_tags: BTreeSet<BlockNo>,
    /// Versions that only another copy has.
    newer: Image,
    /// Outdated contents that reads of data return until their object is distrusted.
    cached: BTreeMap<(ObjectId, BlockNo), Block>,
    recorded: Option<Vec<Operation>>,
    timeline: Timeline,
    upcalls: Option<Arc<dyn Upcalls>>,
}

struct Space {
    blocks: u32,
    /// One bit per block. It is set if the block is allocated, even if it was never written.
    used: Vec<u64>,
    free: u32,
}

impl Space {
    fn new(blocks: u32) -> Space {
        let words = blocks.div_ceil(64) as usize;
        Space {
            blocks,
            used: vec![0; words],
            free: blocks,
        }
    }

    fn is_used(&self, index: u32) -> bool {
        self.used
            .get((index / 64) as usize)
            .is_none_or(|w| w >> (index % 64) & 1 == 1)
    }

    fn set(&mut self, index: u32, used: bool) {
        if self.is_used(index) == used {
            return;
        }
        if let Some(word) = self.used.get_mut((index / 64) as usize) {
            *word ^= 1 << (index % 64);
            if used {
                self.free -= 1;
            } else {
                self.free += 1;
            }
        }
    }

    /// Returns the free blocks of a region, one bit each, and their number.
    fn region(&self, region: u32) -> (Vec<u64>, u32) {
        let first = region * REGION_BLOCKS;
        let mut words = vec![0; (REGION_BLOCKS / 64) as usize];
        for i in (0..REGION_BLOCKS).filter(|i| !self.is_used(first + i)) {
            words[(i / 64) as usize] |= 1 << (i % 64);
        }
        let free = words.iter().map(|w: &u64| w.count_ones()).sum();
        (words, free)
    }
}

impl State {
    fn alloc(&mut self, use_: Use, near: Option<BlockNo>, count: u32) -> Option<Extent> {
        loop {
            if let Some(extent) = self.allocator.alloc(use_, near, count) {
                let space = self.mirrors.get_mut(&extent.start.mirror)?;
                for i in 0..extent.len {
                    space.set(extent.start.index + i, true);
                }
                return Some(extent);
            }

            if self.lease(use_, near) {
                continue;
            }
            if self.allocator.has_any() {
                self.allocator.share();
            } else if !self.come_back() {
                return None;
            }
        }
    }

    fn alloc_within(&mut self, region: Extent, lengths: &RangeInclusive<u32>) -> Option<Extent> {
        let id = (region.start.mirror, region.start.index / REGION_BLOCKS);
        let space = self.mirrors.get_mut(&id.0)?;
        if !self.allocator.is_leased(id) {
            let load = self.allocator.leased(id, Use::Data, &[]);
            let (free, _) = space.region(id.1);
            self.allocator.loaded(id, load, space.blocks, &free);
        }

        let blocks = self.allocator.alloc_within(id, lengths)?;
        for block in blocks.blocks() {
            space.set(block.index, true);
        }
        Some(blocks)
    }

    /// Gives the allocator one more region, as if a node leased it.
    fn lease(&mut self, use_: Use, near: Option<BlockNo>) -> bool {
        let regions = |s: &Space| {
            (0..s.blocks.div_ceil(REGION_BLOCKS))
                .map(|r| s.region(r).1)
                .collect()
        };
        let spaces: Vec<_> = self
            .mirrors
            .iter()
            .map(|(id, s)| (*id, mirror::Space::of(s.blocks, regions(s))))
            .collect();
        let candidates = self
            .allocator
            .candidates(&spaces, near.map(|n| n.mirror), |_| true);

        let Some(id) = candidates
            .into_iter()
            .find(|id| !self.allocator.is_leased(*id))
        else {
            return false;
        };

        let load = self.allocator.leased(id, use_, &[]);
        self.mirrors
            .get(&id.0)
            .is_some_and(|s| self.allocator.loaded(id, load, s.blocks, &s.region(id.1).0))
    }

    /// Makes freed blocks available again. Returns whether there were any.
    fn come_back(&mut self) -> bool {
        let blocks = std::mem::take(&mut self.leaving);
        for block in &blocks {
            self.allocator
                .freed(*block, Forgotten::Dropped, &mut Outcome::default());
        }
        !blocks.is_empty()
    }
}

/// Tokens of [`MemoryDisk`]: the guards of the objects' locks.
#[derive(Default)]
#[allow(dead_code, reason = "they are kept to be dropped")]
struct MemoryTokens {
    shared: Vec<OwnedRwLockReadGuard<()>>,
    exclusive: Vec<OwnedRwLockWriteGuard<()>>,
}

impl MemoryDisk {
    /// Creates an empty disk with mirrors 1, 2, … of the given sizes in blocks.
    #[must_use]
    pub fn new(mirrors: &[u32]) -> Self {
        Self::from_image(mirrors, Image::new())
    }

    /// Creates a disk with the given contents. Blocks outside the mirrors are dropped.
    #[must_use]
    pub fn from_image(mirrors: &[u32], image: Image) -> Self {
        let mut state = State::default();
        for (number, blocks) in (1..).zip(mirrors) {
            state.mirrors.insert(MirrorId(number), Space::new(*blocks));
        }
        for (block, value) in image {
            if let Some(space) = state
                .mirrors
                .get_mut(&block.mirror)
                .filter(|s| block.index < s.blocks)
            {
                space.set(block.index, true);
                state.blocks.insert(block, value);
            }
        }

        let zeros = Bytes::from(vec![0; BLOCK_SIZE]);
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            locks: Mutex::new(HashMap::new()),
            zeros,
        });
        MemoryDisk {
            shared,
            life: Life::default(),
            is_for_repair: false,
        }
    }

    /// The same disk for another node or incarnation.
    #[must_use]
    pub fn of(&self, life: Life) -> Self {
        MemoryDisk {
            life,
            ..self.clone()
        }
    }

    /// The current contents of the disk.
    #[must_use]
    pub fn image(&self) -> Image {
        self.shared.state.lock().blocks.clone()
    }

    /// Gives access to the snapshots and the ages.
    pub fn with_timeline<T>(&self, change: impl FnOnce(&mut Timeline) -> T) -> T {
        change(&mut self.shared.state.lock().timeline)
    }

    /// Changes the snapshots.
    pub fn change_snapshots<T>(&self, change: impl FnOnce(&mut Snapshots) -> T) -> T {
        self.with_timeline(|timeline| change(Arc::make_mut(&mut timeline.snapshots)))
    }

    /// Takes a snapshot at once, without a cluster.
    pub fn take_snapshot(&self, title: Title) -> cluster::config::SnapshotPoint {
        self.change_snapshots(|all| all.add(all.made.next().0.into(), title))
    }

    /// Begins the next epoch, as the death of a node does.
    pub fn begin_epoch(&self) {
        let mut state = self.shared.state.lock();
        state.epoch = state.epoch.next();
    }

    /// Begins an epoch with a revert. The caller overwrites the blocks that go back.
    pub fn revert(&self) {
        let mut state = self.shared.state.lock();
        state.epoch = state.epoch.next();
        state.revert.epoch = state.epoch;
        state.revert.snapshots = state.timeline.snapshots.made;
    }

    /// The number of reads of single blocks so far.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.shared.state.lock().reads
    }

    /// Starts to record committed operations, and drops what was recorded before.
    pub fn record(&self) {
        let mut state = self.shared.state.lock();
        state.come_back();
        state.recorded = Some(Vec::new());
    }

    /// Stops recording and returns the operations committed since [`MemoryDisk::record`].
    /// The marks in their edges count these operations from 1.
    #[must_use]
    pub fn recorded(&self) -> Vec<Operation> {
        let mut state = self.shared.state.lock();
        state.come_back();
        state.recorded.take().unwrap_or_default()
    }

    /// Simulates a state in which the open files of other nodes are unknown.
    pub fn set_in_doubt(&self, in_doubt: bool) {
        self.shared.state.lock().in_doubt = in_doubt;
    }

    /// Simulates the time between an accepted loss and its repair.
    pub fn set_awaits_repair(&self, awaits_repair: bool) {
        self.shared.state.lock().awaits_repair = awaits_repair;
    }

    /// Simulates the offline repair of a cluster that knows no bounds.
    pub fn omit_bounds(&self) {
        self.shared.state.lock().omits_bounds = true;
    }

    /// Simulates a copy that has fallen behind.
    pub fn set_has_older_copy(&self, has_older_copy: bool) {
        self.shared.state.lock().has_older_copy = has_older_copy;
    }

    /// Simulates an absent node that may return with changes.
    pub fn set_expects_return(&self, expects_return: bool) {
        self.shared.state.lock().expects_return = expects_return;
    }

    /// Simulates another node that has an object open.
    pub fn set_open_elsewhere(&self, object: ObjectId, open: bool) {
        let mut state = self.shared.state.lock();
        if open {
            state.open_elsewhere.insert(object);
        } else {
            state.open_elsewhere.remove(&object);
        }
    }

    /// Simulates a loss of data of a target. The next flush of the target reports it, once.
    pub fn lose(&self, target: FlushTarget) {
        let mut state = self.shared.state.lock();
        state.lost.push(target);
        state.loss_count += 1;
    }

    /// Makes the next `count` commits fail, as if the node had been cut off after their operations
    /// began.
    pub fn refuse_commits(&self, count: u32) {
        self.shared.state.lock().refused = count;
    }

    /// Damages a block on all copies, until it is written again.
    pub fn damage(&self, block: BlockNo) {
        self.shared.state.lock().damaged.insert(block);
    }

    /// Like `damage`, but the block loses its tag too.
    pub fn lose_tag(&self, block: BlockNo) {
        self.damage(block);
        self.shared.state.lock().lost_tags.insert(block);
    }

    fn require_tags(&self, blocks: Extent) -> Result<(), DiskError> {
        let state = self.shared.state.lock();
        match state.lost_tags.range(blocks.start..blocks.end()).next() {
            Some(block) => Err(DiskError::Corrupt(*block)),
            None => Ok(()),
        }
    }

    /// Replaces the contents of a block directly, to simulate damage.
    pub fn overwrite(&self, block: BlockNo, tag: Tag, data: Block) {
        let mut state = self.shared.state.lock();
        if let Some(space) = state
            .mirrors
            .get_mut(&block.mirror)
            .filter(|s| block.index < s.blocks)
        {
            space.set(block.index, true);
            state.allocator.known(block);
            state.blocks.insert(block, (tag, data));
        }
    }

    /// Puts an old version of a block on the copy that reads use. Another copy keeps the current
    /// one.
    pub fn set_back(&self, block: BlockNo, old: (Tag, Block)) {
        let mut state = self.shared.state.lock();
        if let Some(current) = state.blocks.insert(block, old) {
            state.newer.entry(block).or_insert(current);
        }
    }

    /// Simulates a cache that has read a block of data before a scrub brought a newer one back.
    pub fn cache_outdated(&self, object: ObjectId, block: BlockNo, old: Block) {
        self.shared.state.lock().cached.insert((object, block), old);
    }

    fn lock_of(&self, object: ObjectId) -> Arc<RwLock<()>> {
        let mut locks = self.shared.locks.lock();
        if locks.len() > IDLE_LOCKS_MAX && !locks.contains_key(&object) {
            // If only the table refers to a lock, nobody holds it or waits for it.
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        }
        locks.entry(object).or_default().clone()
    }

    fn sorted(wants: &[Want]) -> BTreeMap<ObjectId, Mode> {
        let mut sorted = BTreeMap::new();
        for (object, mode) in wants {
            let entry = sorted.entry(*object).or_insert(*mode);
            if *mode == Mode::Exclusive {
                *entry = Mode::Exclusive;
            }
        }
        sorted
    }

    fn dated(&self, block: BlockNo) -> (Tag, u64) {
        let state = self.shared.state.lock();
        (
            state
                .blocks
                .get(&block)
                .map_or_else(Tag::default, |(tag, _)| *tag),
            *state.timeline.counters.get(&block).unwrap_or(&1),
        )
    }

    /// As on a real disk, only its owner sees a snapshot's copy.
    fn block_for(&self, object: ObjectId, block: BlockNo) -> Result<Block, DiskError> {
        self.shared.state.lock().reads += 1;
        let (tag, _) = self.dated(block);
        if tag.kind == mirror::Kind::Kept && object != ObjectId::Inode(tag.owner) {
            Ok(ZEROS)
        } else {
            self.block(block)
        }
    }

    fn block(&self, block: BlockNo) -> Result<Block, DiskError> {
        let state = self.shared.state.lock();
        match state.mirrors.get(&block.mirror) {
            Some(space) if block.index < space.blocks => {}
            _ => return Err(DiskError::NoSuchBlock(block)),
        }
        if state.damaged.contains(&block) {
            return Err(DiskError::Corrupt(block));
        }
        Ok(state
            .blocks
            .get(&block)
            .map_or_else(|| self.shared.zeros.clone(), |(_, data)| data.clone()))
    }
}

fn with_marks_lowered(mut operation: Operation, commits: u64) -> Operation {
    for write in &mut operation.writes {
        for after in &mut write.after {
            if let After::Commit(_, mark) = after {
                mark.0 = mark.0.saturating_sub(commits);
            }
        }
    }
    operation
}

/// Splits the runs of an operation, because a crash can leave any part of a run.
fn in_single_blocks(operation: Operation) -> Operation {
    let mut split = Operation::new();
    let mut ids = Vec::<Vec<WriteId>>::new();
    for write in operation.writes {
        let edges = |after: &After| match after {
            After::Write(id) => ids[id.0].iter().copied().map(After::Write).collect(),
            other => vec![*other],
        };
        let write = Write {
            after: write.after.iter().flat_map(edges).collect(),
            ..write
        };
        let single = |(block, n)| {
            let content = if write.len == 1 {
                write.content.clone()
            } else {
                write.content.part(n, 1)
            };
            split.push(Write {
                block,
                len: 1,
                content,
                tag: write.tag.nth(n),
                ..write.clone()
            })
        };
        ids.push(write.blocks().zip(0..).map(single).collect());
    }

    split
}

impl State {
    /// Applies a write of one block. Panics if the file system has broken a rule of the disk.
    fn apply(&mut self, write: &Write) {
        self.damaged.remove(&write.block);
        self.lost_tags.remove(&write.block);
        self.newer.remove(&write.block);
        if self.timeline.snapshots.made.0 > 0 {
            self.timeline.write(write.block);
        }

        let space = self.mirrors.get_mut(&write.block.mirror);
        let Some(space) = space.filter(|s| write.block.index < s.blocks) else {
            panic!("a write to block {}, which does not exist", write.block);
        };
        match &write.content {
            content @ (Content::Data(_) | Content::Zeros) => {
                let data = if let Content::Data(data) = content {
                    data
                } else {
                    &ZEROS
                };
                assert_eq!(
                    data.len(),
                    BLOCK_SIZE,
                    "a write of {} bytes to block {}",
                    data.len(),
                    write.block
                );
                assert!(
                    write.tag.kind != mirror::Kind::Free,
                    "a write to {} with a tag that says free",
                    write.block
                );
                assert!(
                    space.is_used(write.block.index) || !write.class.is_data(),
                    "a write to block {}, which is free",
                    write.block
                );

                if !space.is_used(write.block.index) {
                    space.set(write.block.index, true);
                    self.allocator.known(write.block);
                }
                self.allocator.durable(write.block, &mut Outcome::default());
                self.blocks.insert(write.block, (write.tag, data.clone()));
            }
            Content::Free => {
                assert!(
                    space.is_used(write.block.index),
                    "block {} is freed twice",
                    write.block
                );
                space.set(write.block.index, false);
                self.blocks.remove(&write.block);
                self.allocator.leaves(write.block);
                self.leaving.push(write.block);
            }
        }
    }
}

impl Disk for MemoryDisk {
    fn acquire<'a>(&'a self, wants: &'a [Want]) -> BoxFuture<'a, Result<TokenSet, DiskError>> {
        Box::pin(async move {
            let mut tokens = MemoryTokens::default();
            for (object, mode) in Self::sorted(wants) {
                let lock = self.lock_of(object);
                match mode {
                    Mode::Shared => tokens.shared.push(lock.read_owned().await),
                    Mode::Exclusive => tokens.exclusive.push(lock.write_owned().await),
                }
            }
            Ok(TokenSet::new(tokens))
        })
    }

    fn expects_return(&self) -> bool {
        self.shared.state.lock().expects_return
    }

    fn try_acquire(&self, wants: &[Want]) -> Option<TokenSet> {
        let mut tokens = MemoryTokens::default();
        for (object, mode) in Self::sorted(wants) {
            let lock = self.lock_of(object);
            match mode {
                Mode::Shared => tokens.shared.push(lock.try_read_owned().ok()?),
                Mode::Exclusive => tokens.exclusive.push(lock.try_write_owned().ok()?),
            }
        }
        Some(TokenSet::new(tokens))
    }

    fn adopt(&self, object: ObjectId) -> TokenSet {
        // A stale name may still lead another operation here. That operation finds no live inode
        // and changes nothing, so the new object can get a new lock.
        let lock = self.lock_of(object);
        let guard = lock.try_write_owned().unwrap_or_else(|_| {
            let fresh = Arc::new(RwLock::new(()));
            self.shared.locks.lock().insert(object, fresh.clone());
            fresh
                .try_write_owned()
                .unwrap_or_else(|_| unreachable!("nobody else knows the new lock"))
        });
        TokenSet::new(guard)
    }

    fn read(&self, object: ObjectId, block: BlockNo) -> BoxFuture<'_, Result<Block, DiskError>> {
        Box::pin(async move { self.block_for(object, block) })
    }

    fn try_read(&self, object: ObjectId, block: BlockNo) -> Option<Block> {
        self.block_for(object, block).ok()
    }

    fn read_many<'a>(
        &'a self,
        object: ObjectId,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<Block>, DiskError>> {
        let read = move |block: &BlockNo| {
            let key = (object, *block);
            let cached = self.shared.state.lock().cached.get(&key).cloned();
            cached.map_or_else(|| self.block(*block), Ok)
        };
        Box::pin(async move { blocks.iter().map(read).collect() })
    }

    fn alloc(
        &self,
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    ) -> BoxFuture<'_, Result<Extent, DiskError>> {
        Box::pin(async move { self.try_alloc(use_, near, count).ok_or(DiskError::NoSpace) })
    }

    fn alloc_from_reserve(
        &self,
        left: ReserveLeft,
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    ) -> BoxFuture<'_, Result<Extent, DiskError>> {
        Box::pin(async move {
            let mut state = self.shared.state.lock();
            let floor = Floor::under(&state.timeline.snapshots);
            state.allocator.set_floor(floor);
            state.allocator.lower_floor(left);
            state.alloc(use_, near, count).ok_or(DiskError::NoSpace)
        })
    }

    fn try_alloc(&self, use_: Use, near: Option<BlockNo>, count: u32) -> Option<Extent> {
        let mut state = self.shared.state.lock();
        let floor = Floor::under(&state.timeline.snapshots);
        state.allocator.set_floor(floor);
        state.alloc(use_, near, count)
    }

    fn holes_in(&self, region: Extent) -> BoxFuture<'_, Result<Vec<Extent>, DiskError>> {
        let state = self.shared.state.lock();
        let space = &state.mirrors[&region.start.mirror];
        let (free, _) = space.region(region.start.index / REGION_BLOCKS);
        Box::pin(std::future::ready(Ok(holes_of(region, &free))))
    }

    fn alloc_within(
        &self,
        region: Extent,
        lengths: RangeInclusive<u32>,
    ) -> BoxFuture<'_, Result<Option<Extent>, DiskError>> {
        let blocks = self.shared.state.lock().alloc_within(region, &lengths);
        Box::pin(std::future::ready(Ok(blocks)))
    }

    fn unalloc(&self, extent: Extent) {
        let mut state = self.shared.state.lock();
        for index in extent.start.index..extent.start.index.saturating_add(extent.len) {
            if state
                .blocks
                .contains_key(&BlockNo::new(extent.start.mirror, index))
            {
                continue;
            }
            if let Some(space) = state.mirrors.get_mut(&extent.start.mirror) {
                space.set(index, false);
            }
        }

        state.allocator.unalloc(extent, &mut Outcome::default());
    }

    fn send_early(
        &self,
        near: BlockNo,
        tag: Tag,
        data: Bytes,
    ) -> BoxFuture<'_, Option<Box<dyn EarlyData>>> {
        Box::pin(self.send(near, tag, data))
    }

    fn lock_out_early_data(&self) -> BoxFuture<'_, Result<Box<dyn EarlyLockout>, DiskError>> {
        Box::pin(self.lockout())
    }

    fn throttle(&self) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(async move { Ok(()) })
    }

    fn commit_for(&self, operation: Operation, call: Option<&dyn Any>) -> Result<(), DiskError> {
        let mut state = self.shared.state.lock();
        if state.refused > 0 {
            state.refused -= 1;
            return Err(DiskError::Lost);
        }
        if operation.revision != state.timeline.snapshots.revision {
            return Err(DiskError::Outdated(Box::new(operation)));
        }

        let operation = in_single_blocks(operation);
        for (position, write) in operation.writes.iter().enumerate() {
            for after in &write.after {
                if let After::Write(id) = after {
                    assert!(
                        id.0 < position,
                        "write {position} comes after write {}, which is not earlier",
                        id.0
                    );
                }
            }

            state.apply(write);
        }

        state.commits += 1;
        if let Some(upcalls) = &state.upcalls {
            let objects: BTreeSet<ObjectId> =
                operation.writes.iter().map(|write| write.object).collect();
            upcalls.committed(&Vec::from_iter(objects), CommitMark(state.commits), call);
        }

        let commits = state.commits;
        if let Some(recorded) = &mut state.recorded {
            let unrecorded = commits - 1 - recorded.len() as u64;
            recorded.push(with_marks_lowered(operation, unrecorded));
        } else {
            state.come_back();
        }
        Ok(())
    }

    fn flush<'a>(&'a self, targets: &'a [FlushTarget]) -> BoxFuture<'a, Result<(), DiskError>> {
        Box::pin(async move {
            let mut state = self.shared.state.lock();
            let before = state.lost.len();
            let whole = |target: &FlushTarget| {
                if let FlushTarget::Essentials(o) = target {
                    FlushTarget::Object(*o)
                } else {
                    *target
                }
            };
            state
                .lost
                .retain(|lost| !targets.iter().any(|target| whole(target) == *lost));

            if state.lost.len() == before {
                Ok(())
            } else {
                Err(DiskError::Lost)
            }
        })
    }

    fn flush_quietly<'a>(
        &'a self,
        targets: &'a [FlushTarget],
    ) -> BoxFuture<'a, Result<(), DiskError>> {
        Box::pin(async move {
            let state = self.shared.state.lock();
            let concerns =
                |lost: &FlushTarget| targets.contains(lost) || targets.contains(&FlushTarget::All);
            if state.lost.iter().any(concerns) {
                Err(DiskError::Lost)
            } else {
                Ok(())
            }
        })
    }

    fn last_commit(&self) -> CommitMark {
        CommitMark(self.shared.state.lock().commits)
    }

    fn set_open(&self, object: ObjectId, open: bool) {
        let mut state = self.shared.state.lock();
        if open {
            state.open.insert(object);
        } else {
            state.open.remove(&object);
        }
    }

    fn open_elsewhere(&self, object: ObjectId) -> Option<bool> {
        let state = self.shared.state.lock();
        (!state.in_doubt).then(|| state.open_elsewhere.contains(&object))
    }

    fn usage(&self) -> BoxFuture<'_, Result<Usage, DiskError>> {
        Box::pin(async move {
            let state = self.shared.state.lock();
            Ok(state
                .mirrors
                .values()
                .fold(Usage::default(), |sum, space| Usage {
                    blocks: sum.blocks + u64::from(space.blocks),
                    free: sum.free + u64::from(space.free),
                    for_removals: sum.for_removals
                        + Floor::under(&state.timeline.snapshots).of(space.blocks.into()),
                    ..sum
                }))
        })
    }

    fn snapshots(&self) -> Arc<Snapshots> {
        self.shared.state.lock().timeline.snapshots.clone()
    }

    fn until_revert(&self) -> Option<Arc<dyn Disk>> {
        None
    }

    fn last_revert(&self) -> Revert {
        self.shared.state.lock().revert
    }

    fn epoch(&self) -> Epoch {
        self.newest_epoch()
    }

    fn awaits_repair(&self) -> bool {
        self.shared.state.lock().awaits_repair
    }

    fn refuses_torn_trees(&self) -> bool {
        !self.is_for_repair && self.awaits_repair()
    }

    fn has_older_copy(&self) -> bool {
        self.shared.state.lock().has_older_copy
    }

    fn stores_bounds(&self) -> bool {
        !self.shared.state.lock().omits_bounds
    }

    fn level(&self) -> Level {
        Level::OWN
    }

    fn newest_epoch(&self) -> Epoch {
        self.shared.state.lock().epoch
    }

    fn life(&self) -> Life {
        self.life
    }

    fn has_ended(&self, life: Life) -> bool {
        life.1 < self.life.1
    }

    fn set_upcalls(&self, upcalls: Arc<dyn Upcalls>) {
        self.shared.state.lock().upcalls = Some(upcalls);
    }

    fn for_purpose(&self, purpose: Purpose) -> Option<Arc<dyn Disk>> {
        let disk = MemoryDisk {
            is_for_repair: true,
            ..self.clone()
        };
        (purpose == Purpose::Repair).then(|| Arc::new(disk) as Arc<dyn Disk>)
    }

    fn flush_under_tokens<'a>(
        &'a self,
        targets: &'a [FlushTarget],
    ) -> BoxFuture<'a, Result<(), DiskError>> {
        self.flush_quietly(targets)
    }

    /// Confirms no commit.
    fn saved_until(&self, _object: ObjectId) -> CommitMark {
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

    fn distrust(&self, object: ObjectId) {
        let cached = &mut self.shared.state.lock().cached;
        cached.retain(|(owner, _), _| *owner != object);
    }

    fn let_go(&self, _object: ObjectId) {}
}

impl StoredBlocks for MemoryDisk {
    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.shared
            .state
            .lock()
            .mirrors
            .iter()
            .map(|(id, space)| (*id, space.blocks))
            .collect()
    }

    fn stored<'a>(
        &'a self,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<BlockRead>, DiskError>> {
        Box::pin(async move {
            let read = |block: &BlockNo| {
                let data = self.block(*block)?;
                let (tag, counter) = self.dated(*block);
                Ok(BlockRead {
                    data,
                    tag,
                    version: Version(counter.into()),
                })
            };
            blocks.iter().map(read).collect()
        })
    }

    fn tags(&self, first: BlockNo, count: u32) -> BoxFuture<'_, Result<Vec<Tag>, DiskError>> {
        Box::pin(async move {
            self.require_tags(Extent {
                start: first,
                len: count,
            })?;
            let state = self.shared.state.lock();
            let Some(space) = state
                .mirrors
                .get(&first.mirror)
                .filter(|s| first.index < s.blocks)
            else {
                return Err(DiskError::NoSuchBlock(first));
            };

            let end = first.index.saturating_add(count).min(space.blocks);
            let mut tags = vec![Tag::default(); (end - first.index) as usize];
            let range = first..BlockNo::new(first.mirror, end);
            for (block, (tag, _)) in state.blocks.range(range) {
                tags[(block.index - first.index) as usize] = *tag;
            }
            Ok(tags)
        })
    }

    fn dated_tags(&self, blocks: Extent) -> BoxFuture<'_, Result<Vec<(Tag, u64)>, DiskError>> {
        Box::pin(async move {
            self.require_tags(blocks)?;
            Ok(blocks.blocks().map(|block| self.dated(block)).collect())
        })
    }

    fn compare(&self, blocks: Extent) -> BoxFuture<'_, Result<bool, DiskError>> {
        Box::pin(async move {
            let mut state = self.shared.state.lock();
            let newer: Image = blocks
                .blocks()
                .filter_map(|block| state.newer.remove_entry(&block))
                .collect();
            state.blocks.extend(newer.clone());
            Ok(newer.is_empty())
        })
    }

    fn newer(&self, first: BlockNo, counter: u64) -> BoxFuture<'_, Result<Newer, DiskError>> {
        newer_by_tags(self, first, counter)
    }
}

impl LossReports for MemoryDisk {
    fn has_loss(&self, object: ObjectId) -> bool {
        self.shared
            .state
            .lock()
            .lost
            .contains(&FlushTarget::Object(object))
    }

    fn loss_count(&self) -> u64 {
        self.shared.state.lock().loss_count
    }

    /// Any loss counts for all objects.
    fn has_lost_since(&self, _object: ObjectId, count: u64) -> bool {
        self.loss_count() != count
    }

    fn restore_loss(&self, _object: ObjectId) {}

    fn inherit_losses(&self, _objects: &[ObjectId]) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, WriteClass};

    fn write(block: BlockNo, byte: u8) -> Write {
        Write {
            block,
            len: 1,
            object: ObjectId::Inode(1),
            content: Content::Data(Bytes::from(vec![byte; BLOCK_SIZE])),
            tag: Tag {
                kind: Kind::Data,
                owner: 1,
                offset: 0,
                birth: 1,
            },
            class: WriteClass::FreshData,
            after: Vec::new(),
        }
    }

    #[tokio::test]
    async fn blocks_are_allocated_written_read_and_freed() {
        let disk = MemoryDisk::new(&[64, 64]);
        let mut seen = BTreeSet::new();
        for _ in 0..128 {
            let extent = disk.alloc(Use::Meta, None, 1).await.unwrap();
            assert!(
                seen.insert(extent.start),
                "{} was allocated twice",
                extent.start
            );
        }

        assert_eq!(
            disk.alloc(Use::Meta, None, 1).await,
            Err(DiskError::NoSpace)
        );

        let block = BlockNo::new(MirrorId(2), 7);
        let mut operation = Operation::new();
        operation.push(write(block, 9));
        disk.commit(operation).unwrap();
        assert_eq!(disk.read(ObjectId::Inode(1), block).await.unwrap()[17], 9);
        assert_eq!(
            disk.tags(BlockNo::new(MirrorId(2), 0), 99)
                .await
                .unwrap()
                .iter()
                .filter(|t| t.owner == 1)
                .count(),
            1
        );

        let mut operation = Operation::new();
        operation.push(Write {
            content: Content::Free,
            ..write(block, 0)
        });
        disk.commit(operation).unwrap();
        assert_eq!(disk.read(ObjectId::Inode(1), block).await.unwrap()[17], 0);
        assert_eq!(
            disk.usage().await.unwrap(),
            Usage {
                blocks: 128,
                free: 1,
                ..Usage::default()
            }
        );

        assert_eq!(
            disk.alloc(Use::Data, Some(block), 4).await.unwrap(),
            Extent {
                start: block,
                len: 1
            }
        );

        disk.unalloc(Extent {
            start: block,
            len: 1,
        });
        assert_eq!(disk.usage().await.unwrap().free, 1);
        assert_eq!(
            disk.read(ObjectId::Inode(1), BlockNo::new(MirrorId(3), 0))
                .await,
            Err(DiskError::NoSuchBlock(BlockNo::new(MirrorId(3), 0)))
        );
    }

    #[tokio::test]
    async fn tokens_exclude_each_other() {
        let disk = MemoryDisk::new(&[64]);
        let a = ObjectId::Inode(1);
        let b = ObjectId::Inode(2);
        let held = disk
            .acquire(&[(b, Mode::Shared), (a, Mode::Shared), (a, Mode::Exclusive)])
            .await
            .unwrap();
        assert!(disk.try_acquire(&[(a, Mode::Shared)]).is_none());
        assert!(disk.try_acquire(&[(b, Mode::Exclusive)]).is_none());
        assert!(disk.try_acquire(&[(b, Mode::Shared)]).is_some());

        drop(held);
        assert!(
            disk.try_acquire(&[(a, Mode::Exclusive), (b, Mode::Exclusive)])
                .is_some()
        );

        let adopted = disk.adopt(ObjectId::Inode(3));
        assert!(
            disk.try_acquire(&[(ObjectId::Inode(3), Mode::Shared)])
                .is_none()
        );

        drop(adopted);
        assert!(
            disk.try_acquire(&[(ObjectId::Inode(3), Mode::Shared)])
                .is_some()
        );
    }
}
