//! Free blocks in the regions that this node leases, and blocks that it has allocated and that are
//! not durable yet.
//!
//! A block goes through these states: free, *unwritten* (allocated), *written* (an operation wrote
//! to it), durable. From each state it may go back. A block that this node has freed is *leaving*
//! until it has come back.
//!
//! Inodes and other structures use other regions than data, so that neither fragments the other's
//! space. If this node can get no region for one of them, both share the regions that it has
//! (`share`).
//!
//! Small files have their data in the mirror of their inode, so that one group of writes contains
//! both, and their inode in the mirror of their directory. Directories and large files go to the
//! *home* mirrors in turn, which have a copy on this node. So the disks share the work, and this
//! node can read the files without the network.
//!
//! One block keeps a whole mirror from going back to the pool. So a pooled file system is
//! *compact*: its directories stay in a few mirrors, and its large files leave the regions of small
//! ones alone. Otherwise small files would follow large ones everywhere.
//!
//! Invariants:
//! - A block is allocated only if it is free on the disks, its region is leased here, and it is not
//!   `busy`.
//! - A block is `busy` if a node had a token on it as an inode, or had it reserved, when the region
//!   was leased.
//! - A leaving block is not allocated before it has come back, even if it has long been free on the
//!   disks. Otherwise its late return would take it from its new owner.
//! - When a region is handed over, the list of its blocks that are not durable yet goes with it
//!   (`reserved`).
//! - No block of a withheld mirror or region is allocated before the allocator has entered a later
//!   revision. That also ends the leases of the regions that have gone back to the pool.
//!
//! Excludes: special places (`wishes`), the turns of a large file between mirrors (`streams`), the
//! order of the homes (`spread`), the holes for long files (`holes`), the blocks for removals
//! (`floor`), separate mirrors for structures (`apart`), requests for leases (the shell), the
//! freeing of blocks (`writeback`).

mod apart;
mod floor;
mod holes;
mod pending;
mod spread;
mod streams;
mod wishes;

pub use floor::Floor;
pub use holes::{HOLE_BLOCKS, has_run};
pub use spread::Disks;
pub use streams::{Peers, STRIDE};
pub use wishes::holes_of;

use crate::api::{Extent, Mode, ReserveLeft, Use};
use crate::tokens::holder::Forgotten;
use apart::Apart;
use cluster::config::RegionSet;
use cluster::{BlockNo, MirrorId, Revision, VecSet};
use mirror::{REGION_BLOCKS, Space};
use pending::{Pending, PendingBlocks};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use streams::Streams;

/// Maximum number of regions to keep for each use. Beyond that, the regions with the fewest free
/// blocks are released.
pub const REGIONS_MAX: usize = 8;
/// Maximum number of mirrors that directories and large files rotate between. The node keeps a
/// region for data in each, and one for structures once it has created a directory there.
const HOMES_MAX: usize = REGIONS_MAX / 2;
/// A use with fewer free blocks than this gets another region.
const LOW: u32 = 512;
/// If a run of data must be shorter than requested, it has at least this many blocks, while any
/// region has such runs.
const RUN_MIN: u32 = 64;
/// In a compact file system, a file counts as large from this many blocks on: 1 MiB.
const LARGE: u32 = 256;
/// The allocator keeps the next blocks for a growing file: as many as the file got recently, but at
/// least this many.
const AHEAD_BLOCKS_MIN: u32 = 16;
/// The allocator keeps at most this many blocks for a growing file.
const AHEAD_BLOCKS_MAX: u32 = 1024;
/// Maximum number of growing files for which blocks are kept. The most recently extended files take
/// priority.
const GROWING_MAX: usize = 32;
const WORDS: usize = (REGION_BLOCKS / 64) as usize;

/// A region: its mirror, and its number within the mirror.
pub type RegionId = (MirrorId, u32);

/// The size of the file that wants blocks. Only the data of a compact file system has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Size {
    Small,
    Large,
}

#[derive(Clone, Debug)]
struct Region {
    /// A set bit means that the block may be allocated.
    words: Vec<u64>,
    free: u32,
    /// The number of all its blocks, once it is loaded.
    blocks: u32,
    cursor: u32,
    busy: BTreeSet<u32>,
    use_: Use,
    /// Set while the region's free blocks are being read. It has the number of the load, and the
    /// blocks that have changed since (true: came back).
    loading: Option<(u64, BTreeMap<u32, bool>)>,
    /// The region will be given up, so the allocator skips it.
    closed: bool,
    /// A small file has got blocks here, so large files keep out.
    has_small: bool,
}

impl Region {
    fn set(&mut self, i: u32, free: bool) {
        if let Some((_, changes)) = &mut self.loading {
            changes.insert(i, free);
        }
        let free = free && !self.busy.contains(&i);
        if let Some(w) = self.words.get_mut((i / 64) as usize) {
            let bit = 1u64 << (i % 64);
            if (*w & bit != 0) != free {
                *w ^= bit;
                self.free = if free { self.free + 1 } else { self.free - 1 };
            }
        }
    }

    fn get(&self, i: u32) -> bool {
        self.words
            .get((i / 64) as usize)
            .is_some_and(|w| w & (1 << (i % 64)) != 0)
    }

    /// Number of consecutive free blocks from `i` on, up to `max`.
    fn run(&self, i: u32, max: u32) -> u32 {
        (0..max).take_while(|k| self.get(i + k)).count() as u32
    }

    /// The first free block at or after `i`.
    fn next_free(&self, i: u32) -> Option<u32> {
        let mut w = (i / 64) as usize;
        let mut word = self.words.get(w)? & (!0u64 << (i % 64));
        while word == 0 {
            w += 1;
            word = *self.words.get(w)?;
        }
        Some(w as u32 * 64 + word.trailing_zeros())
    }

    /// Finds the first run of `count` blocks from `from` on, or else from the start. If there is
    /// none, returns the longest run. Blocks in `kept` are not used.
    fn find(&self, from: u32, count: u32, kept: &[Range<u32>]) -> Option<(u32, u32)> {
        let mut best: Option<(u32, u32)> = None;
        for start in [from, 0] {
            let mut at = start;
            while let Some(i) = self.next_free(at) {
                if let Some(kept) = kept.iter().find(|k| k.contains(&i)) {
                    at = kept.end;
                    continue;
                }
                let n = self.run(i, free_space(i, count, kept));
                if n == count {
                    return Some((i, n));
                }
                if best.is_none_or(|(_, b)| n > b) {
                    best = Some((i, n));
                }
                at = i + n;
            }
        }

        best
    }
}

/// Number of blocks from `i` on before the next kept range, up to `count`.
fn free_space(i: u32, count: u32, kept: &[Range<u32>]) -> u32 {
    kept.iter()
        .filter(|k| k.end > i)
        .map(|k| k.start.saturating_sub(i))
        .fold(count, u32::min)
}

/// A growing file. The allocator keeps the blocks after its end for it while other blocks are free.
/// So files that grow at the same time do not fragment each other.
#[derive(Clone, Debug)]
struct Growing {
    region: RegionId,
    /// The blocks that the allocator keeps for it. They begin at its end.
    kept: Range<u32>,
    /// Number of blocks that it got since this entry was made.
    len: u32,
}

/// A query about an inode that this node may be about to adopt. The reply waits for that decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Question {
    /// From the inode's master. The answer goes to `Holder::answer`.
    Revoke {
        /// The number of the master's request.
        seq: u64,
        /// The mode that the holder may keep.
        keep: Option<Mode>,
    },
    /// From an operation of this node. The answer goes to `Holder::consent`.
    Local,
}

/// Effects of a change to allocated blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Blocks that were handed over as reserved with their regions, and no longer are. The master
    /// must learn this.
    pub unreserve: Vec<BlockNo>,
    /// Questions that can be answered now.
    pub answers: Vec<(BlockNo, Question)>,
}

/// The free and the allocated blocks of one file system on this node.
#[derive(Clone, Debug, Default)]
pub struct Allocator {
    regions: BTreeMap<RegionId, Region>,
    pending: PendingBlocks,
    /// Blocks that an operation of this node has freed, and that have not come back yet. True if
    /// the region has been leased here ever since. Otherwise another node may have allocated the
    /// block in the meantime.
    leaving: BTreeMap<BlockNo, bool>,
    /// Pending blocks that the master records as reserved, because their region was handed over.
    reserved: BTreeSet<BlockNo>,
    /// Blocks that operations from before a revert still take for theirs. No other operation may
    /// get one before they have given it back.
    abandoned: BTreeSet<BlockNo>,
    questions: BTreeMap<BlockNo, Vec<Question>>,
    /// The file that grew last is at the end.
    growing: VecDeque<Growing>,
    streams: Streams,
    apart: Apart,
    /// Whether each region serves both uses, because one of them can get no region.
    shared: bool,
    is_compact: bool,
    floor: Floor,
    /// The part of the floor of each region that allocations must leave.
    floor_left: ReserveLeft,
    /// Mirrors that cannot be written to now. The allocator skips their blocks.
    away: VecSet<MirrorId>,
    /// The newest revision that the allocator has entered.
    revision: Revision,
    /// Mirrors that may go back to the pool at the end of this revision. The allocator skips their
    /// blocks.
    withheld: VecSet<MirrorId>,
    /// The same for single regions.
    withheld_regions: RegionSet,
    /// Mirrors with a copy on this node, or all if there is none. New directories and large files
    /// rotate between the first ones (`HOMES_MAX`).
    homes: Vec<MirrorId>,
    /// Counts the turns of each use.
    rotations: [u32; 2],
    /// The home that was next in line for a directory, but where this node has no region for
    /// structures.
    unready: Option<MirrorId>,
    /// How often the mirror of an inode has had no space beside it.
    misses: u32,
    next_load: u64,
}

fn split(block: BlockNo) -> (RegionId, u32) {
    (
        (block.mirror, block.index / REGION_BLOCKS),
        block.index % REGION_BLOCKS,
    )
}

fn join(region: RegionId, i: u32) -> BlockNo {
    BlockNo::new(region.0, region.1 * REGION_BLOCKS + i)
}

impl Allocator {
    /// Like `alloc`, without regard to streams. A new fragment begins in a hole of at least `hole`
    /// blocks, if there is one.
    fn alloc_near(
        &mut self,
        use_: Use,
        mut near: Option<BlockNo>,
        count: u32,
        hole: u32,
    ) -> Option<Extent> {
        let count = count.clamp(1, REGION_BLOCKS);
        // If data is allocated after other data, a file grows.
        let end = near
            .map(split)
            .filter(|(id, _)| use_ == Use::Data && self.use_of(*id) == Some(Use::Data));
        let before = self.stop_growing(end);
        let size = self.size_of(
            use_,
            near,
            count.saturating_add(before.as_ref().map_or(0, |g| g.len)),
        );
        let begins_somewhere = match (use_, size) {
            // A large file begins, or has reached the end of its region.
            (Use::Data, None) => end.is_none() && count >= RUN_MIN,
            (Use::Data, Some(size)) => {
                size == Size::Large && end.is_none_or(|(id, _)| self.has_small(id))
            }
            // The caller is creating a directory.
            (Use::Meta, _) => near.is_none(),
            (Use::Scattered, _) => false,
        };

        if begins_somewhere && let Some(home) = self.next_home(use_) {
            if self.free_at(use_, home) >= count {
                near = Some(BlockNo::new(home, u32::MAX));
            } else if use_ == Use::Meta {
                self.unready = Some(home);
            }
        }

        let mut found = self.choose(use_, size, near, count, hole, true);
        if found.is_none_or(|(_, _, n)| n < count.min(RUN_MIN)) {
            found = self.choose(use_, size, near, count, hole, false);
        }

        let (id, at, n) = found?;
        let n = n.min(count).min(self.free_in(id));
        if size == Some(Size::Small) {
            self.regions
                .entry(id)
                .and_modify(|r| r.has_small = r.use_ == Use::Data);
        }

        if end.is_some() {
            self.keep_after(id, at + n, before.map_or(n, |g| g.len.saturating_add(n)));
        }
        Some(self.take(id, at, n))
    }

    /// Takes out the entry of the file that ends here.
    fn stop_growing(&mut self, end: Option<(RegionId, u32)>) -> Option<Growing> {
        self.growing.remove(
            self.growing
                .iter()
                .position(|g| end == Some((g.region, g.kept.start)))?,
        )
    }

    /// Keeps blocks for a file that has recently got `len` blocks, up to the next one that is in
    /// use or kept for another file.
    fn keep_after(&mut self, id: RegionId, first: u32, len: u32) {
        let wanted = len.clamp(AHEAD_BLOCKS_MIN, AHEAD_BLOCKS_MAX);
        let ahead = free_space(first, wanted, &self.kept(id));
        let kept = first..first + self.regions.get(&id).map_or(0, |r| r.run(first, ahead));
        self.growing.push_back(Growing {
            region: id,
            kept,
            len,
        });
        if self.growing.len() > GROWING_MAX {
            self.growing.pop_front();
        }
    }

    /// Like `alloc`, but may use any leased region of these mirrors, although `set_mirrors` has
    /// excluded them.
    pub fn alloc_despite(
        &mut self,
        mirrors: &VecSet<MirrorId>,
        use_: Use,
        count: u32,
    ) -> Option<Extent> {
        let before = (self.away.clone(), self.shared);
        self.away = &self.away - mirrors;
        self.shared = true;
        let extent = self.alloc(use_, None, count);
        (self.away, self.shared) = before;
        extent
    }

    /// Guesses the size of a file from the place where it continues, and the number of blocks that
    /// it has recently asked for.
    fn size_of(&self, use_: Use, near: Option<BlockNo>, blocks: u32) -> Option<Size> {
        let follows_large = |(id, i): (RegionId, u32)| match self.regions.get(&id) {
            Some(r) => r.use_ == Use::Data && !r.has_small,
            // The file has filled the region before this one.
            None => i == 0 && blocks > 1,
        };
        let is_large = blocks >= LARGE || near.map(split).is_some_and(follows_large);
        (self.is_compact && use_ == Use::Data).then_some(if is_large {
            Size::Large
        } else {
            Size::Small
        })
    }

    /// Whether an allocation is for a large file of a compact file system.
    pub fn is_for_large_file(&self, use_: Use, near: Option<BlockNo>, count: u32) -> bool {
        let blocks = count.max(self.streams.len_at(near));
        self.size_of(use_, near, blocks) == Some(Size::Large)
    }

    fn has_small(&self, id: RegionId) -> bool {
        self.regions.get(&id).is_some_and(|r| r.has_small)
    }

    /// Makes the allocator keep structures and small files in few mirrors.
    pub fn set_compact(&mut self, is_compact: bool) {
        self.is_compact = is_compact;
    }

    /// The mirrors that new directories or large files rotate between, followed by their
    /// successors.
    fn homes_for(&self, use_: Use) -> Vec<MirrorId> {
        if self.is_compact && use_ == Use::Meta {
            let usable = self
                .regions
                .iter()
                .filter(|(id, r)| r.use_ == use_ && self.is_usable(**id, r));
            let mut used: Vec<MirrorId> = usable.map(|(id, _)| id.0).collect();
            used.dedup();
            used.retain(|mirror| self.belongs_in(use_, *mirror));
            if used.len() >= HOMES_MAX {
                return used;
            }
        }
        self.homes_of(use_).collect()
    }

    /// Chooses homes evenly, but not strictly round-robin. Programs that create directories in
    /// groups would otherwise put the same one of each group into the same mirror.
    fn next_home(&mut self, use_: Use) -> Option<MirrorId> {
        let rotation = &mut self.rotations[use_ as usize];
        *rotation = rotation.wrapping_add(1);
        // Multiples of the golden ratio, modulo 1, are spread evenly.
        let place = rotation.wrapping_mul(0x9e37_79b9);
        let homes = self.homes_for(use_);
        homes
            .get(((u64::from(place) * homes.len().min(HOMES_MAX) as u64) >> 32) as usize)
            .copied()
    }

    fn kept(&self, id: RegionId) -> Vec<Range<u32>> {
        self.growing
            .iter()
            .filter(|g| g.region == id)
            .map(|g| g.kept.clone())
            .collect()
    }

    /// Chooses where to allocate up to `count` blocks. If `regard` is set, blocks that are kept for
    /// growing files are not used.
    fn choose(
        &self,
        use_: Use,
        size: Option<Size>,
        near: Option<BlockNo>,
        count: u32,
        hole: u32,
        regard: bool,
    ) -> Option<(RegionId, u32, u32)> {
        let kept = |id| if regard { self.kept(id) } else { Vec::new() };
        let wanted = count.max(hole);
        let enough = count.min(RUN_MIN).max(hole);
        let is_meant = |r: &Region| r.use_ == use_ && !(r.has_small && size == Some(Size::Large));
        let suits = |id: RegionId, r: &Region| {
            self.is_usable(id, r) && self.admits(use_, id.0) && (is_meant(r) || self.shared)
        };
        if let Some((id, i)) = near.map(split)
            && let Some(r) = self.regions.get(&id).filter(|r| suits(id, r))
        {
            let kept = kept(id);
            let next = r.run(i, free_space(i, count, &kept));
            if next > 0 {
                return Some((id, i, next));
            }
            if let Some((at, n)) = r.find(i, wanted, &kept).filter(|(_, n)| *n >= enough) {
                return Some((id, at, n));
            }
        }

        let mirror = near.map(|n| n.mirror);
        let mut order: Vec<_> = self
            .regions
            .iter()
            .filter(|(id, r)| suits(**id, r))
            .collect();
        order.sort_by_key(|(id, r)| (Some(id.0) != mirror, !is_meant(r), !r.has_small, **id));

        let mut longest: Option<(RegionId, u32, u32)> = None;
        for (id, r) in order {
            let Some((at, n)) = r.find(r.cursor, wanted, &kept(*id)) else {
                continue;
            };
            if longest.is_none_or(|(_, _, most)| n > most) {
                longest = Some((*id, at, n));
            }
            if n >= enough {
                break;
            }
        }

        longest
    }

    /// Sets the mirrors that cannot be written to now, and those that directories and large files
    /// rotate between.
    pub fn set_mirrors(&mut self, away: VecSet<MirrorId>, homes: &[MirrorId]) {
        self.away = away;
        self.homes.retain(|home| homes.contains(home));
        let new: Vec<MirrorId> = homes
            .iter()
            .copied()
            .filter(|home| !self.homes.contains(home))
            .collect();
        self.homes.extend(new);
    }

    /// Records that this node has asked for a region in a mirror. If it got none, the next home
    /// takes the mirror's place until `set_mirrors`.
    pub fn tried(&mut self, use_: Use, mirror: Option<MirrorId>) {
        let Some(mirror) = mirror else { return };
        let got_none = match use_ {
            Use::Meta => {
                self.unready.take_if(|unready| *unready == mirror).is_some()
                    && self.free_at(use_, mirror) == 0
            }
            Use::Data => self.bare_home() == Some(mirror),
            Use::Scattered => false,
        };
        if got_none {
            self.homes.retain(|home| *home != mirror);
            self.spread_homes();
        }
    }

    /// Number of free blocks for structures or large files that this node knows of in a mirror.
    fn free_at(&self, use_: Use, mirror: MirrorId) -> u32 {
        let regions = self.regions.range((mirror, 0)..=(mirror, u32::MAX));
        regions
            .filter(|(id, r)| r.use_ == use_ && !r.has_small && self.is_usable(**id, r))
            .map(|(_, r)| self.spare(r))
            .sum()
    }

    /// A home mirror in which this node has no region for data.
    fn bare_home(&self) -> Option<MirrorId> {
        let is_loading = |home: MirrorId| {
            self.regions
                .range((home, 0)..=(home, u32::MAX))
                .any(|(_, r)| r.loading.is_some())
        };
        self.homes_of(Use::Data).take(HOMES_MAX).find(|home| {
            !self.away.contains(home)
                && self.free_at(Use::Data, *home) < self.streams.low_in(*home)
                && !is_loading(*home)
        })
    }

    /// Whether some mirrors cannot be written to now.
    pub fn has_away(&self) -> bool {
        !self.away.is_empty()
    }

    fn is_usable(&self, id: RegionId, region: &Region) -> bool {
        self.is_open(id, region) && self.spare(region) > 0
    }

    /// Whether this node may allocate in a region, if that has blocks to give.
    fn is_open(&self, id: RegionId, region: &Region) -> bool {
        !region.closed && !self.away.contains(&id.0) && !self.is_withheld(id)
    }

    fn is_withheld(&self, (mirror, number): RegionId) -> bool {
        self.is_withholding()
            && (self.withheld.contains(&mirror)
                || self.withheld_regions.in_mirror(mirror).contains(number))
    }

    /// Follows a configuration. Ends the leases of the regions that no longer exist, and returns
    /// these.
    pub fn enter(
        &mut self,
        revision: Revision,
        exists: impl Fn(RegionId) -> bool,
    ) -> Vec<RegionId> {
        if revision <= self.revision {
            return Vec::new();
        }

        self.revision = revision;
        self.withheld.clear();
        self.withheld_regions = RegionSet::default();
        let released: Vec<RegionId> = self
            .regions
            .keys()
            .copied()
            .filter(|id| !exists(*id))
            .collect();
        for id in &released {
            drop(self.gone(*id));
        }
        released
    }

    /// The newest revision that the allocator has entered.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Promises to allocate nothing in these mirrors until a revision ends. Returns false if the
    /// allocator is in another one.
    pub fn withhold(&mut self, revision: Revision, mirrors: &VecSet<MirrorId>) -> bool {
        if revision == self.revision {
            self.withheld.extend(mirrors);
        }
        revision == self.revision
    }

    /// Like `withhold`, for regions.
    pub fn withhold_regions(&mut self, revision: Revision, regions: &RegionSet) -> bool {
        if revision == self.revision {
            self.withheld_regions = &self.withheld_regions | regions;
        }
        revision == self.revision
    }

    /// Whether a promise keeps the allocator out of some mirrors or regions.
    pub fn is_withholding(&self) -> bool {
        !self.withheld.is_empty() || !self.withheld_regions.is_empty()
    }

    /// The regions with blocks that this node has allocated or freed, and that the disks may not
    /// show yet.
    pub fn changing_regions(&self) -> RegionSet {
        let pending = self.pending.iter().map(|(block, _)| block);
        let regions = pending.chain(self.leaving.keys().copied()).map(split);
        RegionSet::of_ranges(regions.map(|((mirror, number), _)| (mirror, number..number + 1)))
    }

    /// Whether a mirror has blocks that this node has allocated or freed, and that the disks may
    /// not show yet.
    pub fn is_changing(&self, mirror: MirrorId) -> bool {
        let blocks = BlockNo::new(mirror, 0)..=BlockNo::new(mirror, u32::MAX);
        self.pending.range(blocks.clone()).next().is_some()
            || self.leaving.range(blocks).next().is_some()
    }

    /// Whether any leased region has free blocks that can be allocated, for either use.
    pub fn has_any(&self) -> bool {
        self.regions.iter().any(|(id, r)| self.is_usable(*id, r))
    }

    /// Lets each leased region serve both uses, until another region is leased. Call this if no
    /// other region is available.
    pub fn share(&mut self) {
        self.shared = true;
    }

    fn take(&mut self, id: RegionId, at: u32, n: u32) -> Extent {
        if let Some(r) = self.regions.get_mut(&id) {
            for i in at..at + n {
                r.set(i, false);
            }
            r.cursor = at + n;
        }

        for i in at..at + n {
            self.pending.insert(join(id, i), Pending::Unwritten);
        }
        Extent {
            start: join(id, at),
            len: n,
        }
    }

    /// Whether a block is allocated here and nothing of it is durable yet.
    pub fn is_pending(&self, block: BlockNo) -> bool {
        self.pending.get(block).is_some()
    }

    /// Number of blocks allocated here that are not durable yet.
    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Records that an operation writes to a block.
    pub fn wrote(&mut self, block: BlockNo, outcome: &mut Outcome) {
        if let Some(p) = self.pending.get_mut(block) {
            *p = Pending::Written;
            self.decided(block, outcome);
        }
    }

    /// Records that a block gets early data. A call of `durable` or `unalloc` follows, unless the
    /// node departs.
    pub fn sent_early(&mut self, block: BlockNo, outcome: &mut Outcome) {
        self.pending.insert(block, Pending::Early);
        self.decided(block, outcome);
    }

    /// Records that an operation frees a block. A call of `freed` follows when the block has come
    /// back.
    pub fn leaves(&mut self, block: BlockNo) {
        let is_ours = self.regions.contains_key(&split(block).0);
        self.leaving.insert(block, is_ours);
    }

    /// Whether some blocks that this node has freed have not come back yet.
    pub fn has_leaving(&self) -> bool {
        !self.leaving.is_empty()
    }

    /// Cancels the return of a block that was freed here. Either its freeing can never be written,
    /// or the block is being written to. In the second case another node may have allocated the
    /// block since, and this node has acquired the object in it.
    pub fn stays(&mut self, block: BlockNo) {
        self.leaving.remove(&block);
    }

    /// Records that a block is adopted as an inode.
    pub fn adopted(&mut self, block: BlockNo, outcome: &mut Outcome) {
        if let Some(p) = self.pending.get_mut(block) {
            if *p == Pending::Unwritten {
                *p = Pending::Adopted;
            }
            self.decided(block, outcome);
        }
    }

    fn decided(&mut self, block: BlockNo, outcome: &mut Outcome) {
        if !self.questions.is_empty() {
            let questions = self.questions.remove(&block).unwrap_or_default();
            if !questions.is_empty() {
                self.known(block);
            }
            outcome
                .answers
                .extend(questions.into_iter().map(|q| (block, q)));
        }
    }

    /// Records that a block's first contents are durable.
    pub fn durable(&mut self, block: BlockNo, outcome: &mut Outcome) {
        if self.pending.remove(block).is_some() {
            self.unreserve(block, outcome);
            let (id, i) = split(block);
            if let Some(r) = self.regions.get_mut(&id) {
                r.set(i, false);
            }
        }
    }

    /// Handles a block that is no longer pending. It may still be reserved, even if its region has
    /// come back here.
    fn unreserve(&mut self, block: BlockNo, outcome: &mut Outcome) {
        if self.reserved.remove(&block) {
            outcome.unreserve.push(block);
        }
    }

    /// Records that a block is free on the disks, or was never written.
    pub fn freed(&mut self, block: BlockNo, token: Forgotten, outcome: &mut Outcome) {
        let (id, i) = split(block);
        let was_ours = self.leaving.remove(&block) != Some(false);
        self.pending.remove(block);
        self.unreserve(block, outcome);

        let asked = self.questions.contains_key(&block);
        self.decided(block, outcome);
        if let Some(r) = self.regions.get_mut(&id) {
            if asked || matches!(token, Forgotten::Kept | Forgotten::Released) {
                r.busy.insert(i);
            } else if token == Forgotten::Dropped {
                r.busy.remove(&i);
            }
            if was_ours {
                r.set(i, true);
            }
        }
    }

    /// Records that no node has a token any more on a block that was freed.
    pub fn forgotten(&mut self, block: BlockNo) {
        let (id, i) = split(block);
        if let Some(r) = self.regions.get_mut(&id)
            && r.busy.remove(&i)
        {
            r.set(i, true);
        }
    }

    /// Takes back blocks that were never written, or whose early data is freed.
    pub fn unalloc(&mut self, extent: Extent, outcome: &mut Outcome) {
        for k in 0..extent.len {
            let block = BlockNo::new(extent.start.mirror, extent.start.index + k);
            match self.pending.get(block) {
                Some(Pending::Unwritten | Pending::Early) => {
                    self.freed(block, Forgotten::Absent, outcome)
                }
                Some(Pending::Adopted) => self.freed(block, Forgotten::Kept, outcome),
                Some(Pending::Written) => {}
                None => {
                    self.abandoned.remove(&block);
                }
            }
        }
    }

    /// Handles a question about a block as an inode. If the block has just been allocated, the
    /// answer must wait until its use is decided, and this returns false. Otherwise the block will
    /// not be allocated in this lease, and this returns true.
    pub fn asked(&mut self, block: BlockNo, question: Question) -> bool {
        if self.pending.get(block) == Some(Pending::Unwritten) {
            self.questions.entry(block).or_default().push(question);
            return false;
        }
        self.known(block);
        true
    }

    /// Records that a node has a token on a block as an inode.
    pub fn known(&mut self, block: BlockNo) {
        let (id, i) = split(block);
        if let Some(r) = self.regions.get_mut(&id) {
            r.busy.insert(i);
            let changes = r.loading.take();
            r.set(i, false);
            r.loading = changes; // the disks have not changed
        }
    }

    /// Starts a lease, or updates the blocks that must not be allocated (`busy`). The caller must
    /// then read the region's free blocks, and pass them to `loaded` with the returned number.
    pub fn leased(&mut self, id: RegionId, use_: Use, busy: &[u32]) -> u64 {
        self.next_load += 1;
        if !self.regions.contains_key(&id) {
            self.shared = false;
        }

        let r = self.regions.entry(id).or_insert_with(|| Region {
            words: vec![0; WORDS],
            free: 0,
            blocks: 0,
            cursor: 0,
            busy: BTreeSet::new(),
            use_,
            loading: None,
            closed: false,
            has_small: false,
        });
        r.closed = false;
        r.busy = busy
            .iter()
            .filter(|i| **i / REGION_BLOCKS == id.1)
            .map(|i| i % REGION_BLOCKS)
            .collect();
        let abandoned = self
            .abandoned
            .range(join(id, 0)..=join(id, REGION_BLOCKS - 1));
        r.busy.extend(abandoned.map(|block| split(*block).1));
        r.loading = None;

        let all: Vec<u32> = r.busy.iter().copied().filter(|i| r.get(*i)).collect();
        for i in all {
            r.set(i, false);
        }
        r.loading = Some((self.next_load, BTreeMap::new()));
        self.next_load
    }

    /// Sets the free blocks of a region as they are on the disks.
    /// Returns false if the lease has ended, or a newer load has begun.
    pub fn loaded(&mut self, id: RegionId, load: u64, blocks: u32, free: &[u64]) -> bool {
        let Some(r) = self.regions.get_mut(&id) else {
            return false;
        };
        if r.loading.as_ref().is_none_or(|(n, _)| *n != load) {
            return false;
        }

        let changes = r.loading.take().map(|(_, c)| c).unwrap_or_default();
        let size = blocks
            .saturating_sub(id.1.saturating_mul(REGION_BLOCKS))
            .min(REGION_BLOCKS);
        r.words = (0..WORDS as u32)
            .map(|w| {
                let inside = size.saturating_sub(w * 64).min(64);
                let mask = if inside == 64 {
                    !0
                } else {
                    (1u64 << inside) - 1
                };
                free.get(w as usize).copied().unwrap_or(0) & mask
            })
            .collect();

        r.blocks = floor::blocks_in(blocks.into(), id.1);
        r.free = r.words.iter().map(|w| w.count_ones()).sum();
        for (i, free) in changes {
            r.set(i, free);
        }

        let range = join(id, 0)..=join(id, REGION_BLOCKS - 1);
        let busy: Vec<u32> = r.busy.iter().copied().collect();
        let pending = self.pending.range(range.clone()).map(|(b, _)| split(b).1);
        let leaving = self.leaving.range(range).map(|(b, _)| split(*b).1);
        for i in busy.into_iter().chain(pending).chain(leaving) {
            r.set(i, false);
        }
        true
    }

    /// Stops allocating blocks of a region. Returns its written blocks that are not durable yet.
    /// The caller should flush them.
    pub fn close(&mut self, id: RegionId) -> Vec<BlockNo> {
        if let Some(r) = self.regions.get_mut(&id) {
            r.closed = true;
        }
        let range = join(id, 0)..=join(id, REGION_BLOCKS - 1);
        self.pending
            .range(range)
            .filter(|(_, p)| *p == Pending::Written)
            .map(|(b, _)| b)
            .collect()
    }

    /// Ends the lease of a region. Returns its reserved blocks, as indexes within the mirror.
    pub fn gone(&mut self, id: RegionId) -> Vec<u32> {
        self.regions.remove(&id);
        self.growing.retain(|g| g.region != id);
        let range = join(id, 0)..=join(id, REGION_BLOCKS - 1);
        for (_, is_ours) in self.leaving.range_mut(range.clone()) {
            *is_ours = false;
        }
        let reserved: Vec<BlockNo> = self.pending.range(range).map(|(b, _)| b).collect();
        self.reserved.extend(&reserved);
        reserved.into_iter().map(|b| b.index).collect()
    }

    /// The use of a region, if it is leased.
    pub fn use_of(&self, id: RegionId) -> Option<Use> {
        self.regions.get(&id).map(|r| r.use_)
    }

    /// Returns a use that is short of free blocks, and the mirror in which to lease a region for
    /// it. `near`: where the last blocks were allocated.
    pub fn short(&self, near: Option<MirrorId>) -> Option<(Use, Option<MirrorId>)> {
        let within_reach = || {
            self.regions
                .iter()
                .filter(|(id, r)| !self.away.contains(&id.0) && self.admits(r.use_, id.0))
                .map(|(_, r)| r)
        };
        let short = [Use::Meta, Use::Data].into_iter().find(|u| {
            let free: u32 = within_reach()
                .filter(|r| r.use_ == *u && !r.closed)
                .map(|r| self.spare(r))
                .sum();
            free < LOW && !within_reach().any(|r| r.use_ == *u && r.loading.is_some())
        });
        short
            .map(|use_| (use_, near))
            .or_else(|| self.unready.map(|home| (Use::Meta, Some(home))))
            .or_else(|| self.bare_home().map(|home| (Use::Data, Some(home))))
    }

    /// Whether a region is leased.
    pub fn is_leased(&self, id: RegionId) -> bool {
        self.regions.contains_key(&id)
    }

    /// Whether this node has a region, and still reads its free blocks.
    pub fn is_loading(&self, id: RegionId) -> bool {
        self.regions.get(&id).is_some_and(|r| r.loading.is_some())
    }

    /// Regions that this node should request, best first. `mine` says whether this node is the
    /// region's master. The list includes leased regions if the disks have more free blocks there
    /// than this node knows, because other nodes have freed some.
    pub fn candidates(
        &self,
        spaces: &[(MirrorId, Space)],
        near: Option<MirrorId>,
        mine: impl Fn(RegionId) -> bool,
    ) -> Vec<RegionId> {
        let mut all = Vec::new();
        for (mirror, space) in spaces {
            for (n, free) in &space.offers {
                let id = (*mirror, *n);
                let range = join(id, 0)..=join(id, REGION_BLOCKS - 1);
                let known = match self.regions.get(&id) {
                    Some(r) if r.closed || r.loading.is_some() => continue,
                    Some(r) => self.spare(r) + self.pending.range(range).count() as u32,
                    None => 0,
                };
                if *free > known {
                    let leased = self.regions.contains_key(&id);
                    let continues_stream =
                        self.is_unused_offer(*free) && self.streams.lead_into(id);
                    all.push((
                        Some(*mirror) != near && near.is_some(),
                        leased,
                        (!continues_stream, !mine(id)),
                        std::cmp::Reverse(*free - known),
                        id,
                    ));
                }
            }
        }

        all.sort();
        all.into_iter().map(|a| a.4).collect()
    }

    /// Whether this node has a region, and knows that it can allocate none of its blocks.
    pub fn is_spent(&self, id: RegionId) -> bool {
        self.regions
            .get(&id)
            .is_some_and(|r| !r.closed && r.loading.is_none() && self.spare(r) == 0)
    }

    /// Whether a region whose disks show this many free blocks may have one for this node.
    pub fn may_gain(&self, id: RegionId, free: u32) -> bool {
        !self.is_spent(id)
            || free as usize
                > self
                    .pending
                    .range(join(id, 0)..=join(id, REGION_BLOCKS - 1))
                    .count()
    }

    /// Number of blocks that a region can give, if this node leases it.
    pub fn free_in(&self, id: RegionId) -> u32 {
        self.regions.get(&id).map_or(0, |r| self.spare(r))
    }

    /// Regions whose leases this node should release: those without free blocks, and those beyond
    /// the maximum number.
    pub fn surplus(&self) -> Vec<RegionId> {
        let mut out = Vec::new();
        for kind in [
            (Use::Meta, false),
            (Use::Data, false),
            (Use::Data, true),
            (Use::Scattered, false),
        ] {
            let most = if kind.0 == Use::Scattered {
                wishes::SCATTERED_MAX
            } else {
                REGIONS_MAX
            };
            let of = self
                .regions
                .iter()
                .filter(|(id, _)| !self.away.contains(&id.0));
            let of = of
                .filter(|(_, r)| (r.use_, r.has_small) == kind && !r.closed && r.loading.is_none());
            let mut of: Vec<(u32, RegionId)> = of.map(|(id, r)| (self.spare(r), *id)).collect();

            // A region with few free blocks may be the only one that suits a long file.
            of.sort_by_cached_key(|(free, id)| {
                let has_hole = |blocks| self.hole_in(*id, &self.regions[id], blocks).is_some();
                let is_admitted = self.admits(kind.0, id.0);
                (is_admitted, HOLE_BLOCKS.map(has_hole), *free, *id)
            });
            let count = of.len();
            out.extend(
                of.iter()
                    .take(count.saturating_sub(1))
                    .enumerate()
                    .filter(|(i, (free, _))| *free == 0 || count - i > most)
                    .map(|(_, (_, id))| *id),
            );
        }

        out.retain(|id| !self.awaits_burst(*id));
        out
    }

    /// The leased regions.
    pub fn regions(&self) -> Vec<RegionId> {
        self.regions.keys().copied().collect()
    }

    /// Number of free blocks in leased regions.
    pub fn free(&self) -> u64 {
        self.regions.values().map(|r| u64::from(r.free)).sum()
    }

    /// Forgets everything except the state of the mirrors.
    pub fn reset(&mut self) {
        let Allocator {
            next_load,
            is_compact,
            floor,
            floor_left,
            away,
            revision,
            withheld,
            withheld_regions,
            homes,
            streams,
            apart,
            ..
        } = std::mem::take(self);
        let streams = streams.reset();
        *self = Allocator {
            next_load,
            is_compact,
            floor,
            floor_left,
            away,
            revision,
            withheld,
            withheld_regions,
            homes,
            streams,
            apart,
            ..Allocator::default()
        };
    }

    /// Like `reset`, but keeps the blocks that the write-behind has. Call this when the node has
    /// lost its tokens.
    pub fn park(&mut self) {
        let pending = std::mem::take(&mut self.pending);
        let mut leaving = std::mem::take(&mut self.leaving);
        self.reset();
        for (block, state) in pending
            .iter()
            .filter(|(_, state)| *state == Pending::Written)
        {
            self.pending.insert(block, state);
        }

        for is_ours in leaving.values_mut() {
            *is_ours = false;
        }
        self.leaving = leaving;
    }

    /// Forgets all regions and allocations, because other blocks are free after a revert. Unlike a
    /// departure, that leaves the masters waiting for their answers.
    pub fn revert(&mut self, outcome: &mut Outcome) {
        let mut abandoned = std::mem::take(&mut self.abandoned);
        for (block, state) in std::mem::take(&mut self.pending).iter() {
            self.unreserve(block, outcome);
            self.decided(block, outcome);
            if matches!(state, Pending::Unwritten | Pending::Adopted) {
                abandoned.insert(block);
            }
        }

        self.reset();
        self.abandoned = abandoned;
    }

    /// Forgets blocks whose versions the write-behind has dropped. The next load of their region
    /// shows whether they are free.
    pub fn abandon(&mut self, blocks: Extent) {
        for block in blocks.blocks() {
            self.pending.remove(block);
            self.leaving.remove(&block);
        }
    }

    /// Whether any of these blocks is allocated here, and not durable yet.
    pub fn has_pending(&self, blocks: Extent) -> bool {
        self.pending
            .range(blocks.start..=blocks.end())
            .any(|(block, _)| block < blocks.end())
    }

    /// Panics if an invariant is broken.
    pub fn check_invariants(&self) {
        for (id, r) in &self.regions {
            assert_eq!(
                r.free,
                r.words.iter().map(|w| w.count_ones()).sum::<u32>(),
                "free count of {id:?}"
            );
            for i in &r.busy {
                assert!(!r.get(*i), "{id:?}: {i} is busy and free");
            }
        }
        for b in self
            .pending
            .iter()
            .map(|(block, _)| block)
            .chain(self.leaving.keys().copied())
        {
            let (id, i) = split(b);
            assert!(
                self.regions.get(&id).is_none_or(|r| !r.get(i)),
                "{b} is free, and allocated or leaving"
            );
        }
    }
}

#[cfg(test)]
mod tests;
