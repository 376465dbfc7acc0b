//! Ordered write-behind: versions of blocks that are not durable yet, and the order in which they
//! are written.
//!
//! Every version has a *level*. It is at least the level of each version that it comes after, and
//! higher if that version is in another mirror. All dirty versions of one mirror and level fit into
//! one group, and groups are atomic.
//!
//! If contents of several operations merge into one version of a block, their edges may form a
//! cycle. Such a cycle lies within one mirror and level, so it is written as one group. New
//! contents merge into a block's newest version if they need no higher level than it has.
//!
//! A mirror writes its levels in order. Versions that must wait for an unreachable mirror get
//! levels above all others, so that only they wait. Now and then, versions also pass those that
//! wait for a slow mirror (`overtake`).
//!
//! Invariants:
//! - A version is submitted only when each version that it comes after is durable. In the same
//!   mirror, it is enough if the other version was submitted before, or in the same group. A
//!   mirror's groups become durable in the order of submission.
//! - A version in flight never changes. The versions of a block are written in order.
//! - Fresh data comes after nothing, and is written before everything that comes after it.
//! - If a version is wanted, everything that it comes after is wanted as well.
//! - A version with a claim is visible only to its own object, and has no effect if the disks
//!   refuse it (`owners`).
//! - Blocks whose data has moved are freed only if all copies have got the new blocks.
//! - A durably freed inode's block comes back only when nothing of the inode is dirty, because its
//!   token ends then. Otherwise a collector would take the blocks that wait for their free for
//!   leaks, and free them a second time.
//!
//! Bounds: the callers of `commit` limit `dirty_bytes` (`Disk::throttle`).
//!
//! Excludes: calls of `Mirrors` (the shell), clean blocks (`cache`).

mod bursts;
mod groups;
mod invariants;
mod overtake;
mod owners;
mod parked;
mod runs;
mod ties;

pub use parked::{Dropped, TiedSet};

use crate::api::{
    After, Block, Content, Extent, FlushTarget, ObjectId, Operation, Write, WriteClass,
};
use crate::planted::{Bug, Planted};
use cluster::config::{RegionSet, Regions};
use cluster::{BLOCK_SIZE, BlockNo, Instant, MirrorId, VecMap, VecSet};
use mirror::{Kind, Ownership, Tag, WriteGroup};
use runs::Runs;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use ties::Ties;

/// Maximum number of data blocks that a merge puts before the versions of other objects.
const MERGED_DATA_MAX: usize = 64;
/// Number of bytes that a freed block or a block of a run counts as, so that these are limited as
/// well.
const FREE_BYTES: usize = 128;
/// Number of bytes that a reserved block counts as. Everything that must come after the block waits
/// until it is durable.
const RESERVED_BYTES: usize = 1024;
/// The lowest level of versions that wait for an unreachable mirror. All other levels are below it,
/// so that nothing else waits.
const FAR: u64 = 1 << 40;

/// Identifies a version. Later versions have higher numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VersionId(pub u64);

/// Identifies a submitted group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// Identifies a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FlushId(pub u64);

#[derive(Clone)]
struct Version {
    block: BlockNo,
    /// More than 1 for a run.
    len: u32,
    object: ObjectId,
    content: Content,
    tag: Tag,
    class: WriteClass,
    level: u64,
    /// Versions that it comes after and that are not durable yet.
    deps: BTreeSet<VersionId>,
    /// It comes after all data of these objects, up to the given version.
    data_of: Vec<(ObjectId, VersionId)>,
    dependents: BTreeSet<VersionId>,
    wanted: bool,
    ticket: Option<Ticket>,
    /// Whether this is the block's first version since it was allocated here. Then nothing of the
    /// block is on the disk.
    first: bool,
    /// Whether the disks must confirm that the blocks belong to the object.
    has_claim: bool,
    born: Instant,
    flushes: Vec<FlushId>,
}

impl std::fmt::Debug for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let what = if self.content == Content::Free {
            "free"
        } else {
            "data"
        };
        write!(
            f,
            "{} {what} level {} {:?}",
            self.block, self.level, self.class
        )?;
        write!(
            f,
            " after {:?} {:?} wanted {} in {:?}",
            self.deps, self.data_of, self.wanted, self.ticket
        )
    }
}

impl Version {
    fn bytes(&self) -> usize {
        match self.content {
            Content::Data(_) => BLOCK_SIZE * self.len as usize,
            Content::Zeros if self.len == 1 => RESERVED_BYTES,
            Content::Zeros | Content::Free => FREE_BYTES * self.len as usize,
        }
    }

    fn extent(&self) -> Extent {
        Extent {
            start: self.block,
            len: self.len,
        }
    }

    fn weight(&self) -> usize {
        if self.has_contents() {
            self.len as usize
        } else {
            WriteGroup::weight_of(self.len)
        }
    }

    fn has_contents(&self) -> bool {
        matches!(self.content, Content::Data(_))
    }

    fn content_of(&self, block: BlockNo) -> Content {
        if self.len == 1 {
            self.content.clone()
        } else {
            self.content.part(block.index - self.block.index, 1)
        }
    }

    fn frees(&self) -> usize {
        if self.content == Content::Free {
            self.len as usize
        } else {
            0
        }
    }

    fn key(&self) -> (MirrorId, u64) {
        (self.block.mirror, self.level)
    }

    fn is_data(&self) -> bool {
        self.class.is_data() && self.content != Content::Free
    }
}

#[derive(Clone, Debug, Default)]
struct Object {
    all: BTreeSet<VersionId>,
    /// The number of versions that are not expendable.
    essentials: usize,
    bytes: usize,
    data: VecMap<MirrorId, BTreeSet<VersionId>>,
    /// An upper bound on the levels of the data in each mirror.
    data_level: VecMap<MirrorId, u64>,
    /// The weight of the data that is not wanted yet.
    data_unwanted: usize,
    /// Versions that come after this object's data.
    data_waiters: BTreeSet<VersionId>,
    /// The inode's own block, if it is durably free and waits for `all`.
    freed: Option<BlockNo>,
    /// Whether a service has changed the object since it was last clean.
    is_of_service: bool,
    /// Its project, if it has changed under a tenancy since it was last clean.
    tenancy: Option<u32>,
}

impl Object {
    /// Forgets one of the object's versions, which is durable or cancelled.
    fn remove(&mut self, id: VersionId, version: &Version, settled: &mut Settled) {
        self.all.remove(&id);
        self.bytes -= version.bytes();
        if version.class.is_essential() {
            self.essentials -= 1;
            if self.essentials == 0 {
                settled.saved.push(version.object);
            }
        }

        // A freed inode's block comes back only with its last version, because its token ends then.
        if self.all.is_empty()
            && let Some(block) = self.freed.take()
        {
            settled.freed.push((block, version.object));
        }

        if version.is_data() {
            let mirror = version.block.mirror;
            if let Some(data) = self.data.get_mut(&mirror) {
                data.remove(&id);
                if data.is_empty() {
                    self.data.remove(&mirror);
                    self.data_level.remove(&mirror);
                }
            }
            if !version.wanted {
                self.data_unwanted -= version.weight();
            }
        }
    }
}

/// A group for a mirror. The shell must submit groups in the order in which they are returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Submission {
    /// Must be passed to `acked`.
    pub ticket: Ticket,
    /// The mirror to submit the group to.
    pub mirror: MirrorId,
    /// The writes that become durable together.
    pub group: WriteGroup,
    /// The disks must confirm these first.
    pub claims: Vec<Ownership>,
}

/// Effects of versions that have become durable, or were dropped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settled {
    /// Newest contents that are durable now. They go to the cache. Each is a block, or a run with
    /// its first block and tag.
    pub clean: Vec<(BlockNo, ObjectId, Tag, Block)>,
    /// Blocks of which a version has become durable.
    pub durable: Vec<BlockNo>,
    /// Blocks that are free and may be allocated again, each with the object that owned it.
    pub freed: Vec<(BlockNo, ObjectId)>,
    /// Objects whose last essential version has settled. A commit may have given them a new one
    /// since.
    pub saved: Vec<ObjectId>,
    /// Blocks whose contents the disks have refused, each with the object that wrote them.
    pub lost: Vec<(BlockNo, ObjectId)>,
    /// Blocks whose free was refused or omitted, and that have no other version.
    pub kept: Vec<BlockNo>,
    /// Flushes that are complete.
    pub flushed: Vec<FlushId>,
}

/// The objects that one commit ties. Most commits have few.
type Tied = SmallVec<ObjectId, 4>;

fn tie(tied: &mut Tied, objects: impl Iterator<Item = ObjectId>) {
    for object in objects {
        if !tied.contains(&object) {
            tied.push(object);
        }
    }
}

/// The versions that a new one must come after.
#[derive(Default)]
struct Edges {
    deps: BTreeSet<VersionId>,
    /// All data of these objects, up to the given version.
    data_of: Vec<(ObjectId, VersionId)>,
}

/// The progress of a commit.
struct Commit {
    now: Instant,
    /// Versions from this number on belong to the commit.
    start: VersionId,
    /// The versions of each earlier write of the operation.
    made: Vec<SmallVec<VersionId, 1>>,
    tied: Tied,
    settled: Settled,
}

/// The versions of one disk that are not durable yet.
#[derive(Clone, Debug, Default)]
pub struct WriteBack {
    /// Boxed, because a tree moves its values.
    versions: BTreeMap<VersionId, Box<Version>>,
    /// Versions of each block, oldest first.
    chains: BTreeMap<BlockNo, VecDeque<VersionId>>,
    runs: Runs,
    objects: foldhash::HashMap<ObjectId, Object>,
    /// Weight of the dirty (not submitted) versions for each mirror and level, without fresh data.
    batches: BTreeMap<(MirrorId, u64), usize>,
    /// Versions that are wanted and not submitted, without fresh data.
    queue: VecMap<MirrorId, BTreeMap<u64, BTreeSet<VersionId>>>,
    /// Fresh data that is wanted and not submitted.
    fresh: BTreeMap<BlockNo, VersionId>,
    tickets: BTreeMap<Ticket, Vec<VersionId>>,
    /// Groups that are acknowledged but not settled, because an earlier group of the same mirror is
    /// still in flight.
    acked_early: VecSet<Ticket>,
    /// The counters of the groups that have left this node, as far as the mirrors have told them.
    counters: BTreeMap<Ticket, u64>,
    ties: Ties,
    /// The number of blocks that remain of each version that the disks have refused in part or
    /// whole, or that its group omits.
    refused: BTreeMap<VersionId, u32>,
    flushes: VecMap<FlushId, usize>,
    next: u64,
    bytes: usize,
    unwanted_bytes: usize,
    frees: usize,
    /// All versions up to this one are wanted, or gone.
    swept: VersionId,
    /// Mirrors that cannot be written to now.
    away: VecSet<MirrorId>,
    /// Whether the file system has an outdated copy that could take over.
    has_older_copy: bool,
    /// A file that has got fresh data for a slow disk since the last burst.
    slow_stream: Option<ObjectId>,
    planted: Planted,
}

impl WriteBack {
    /// Creates a write-behind in which a test may have disabled one rule.
    pub fn planted(planted: Planted) -> Self {
        WriteBack {
            planted,
            ..WriteBack::default()
        }
    }

    fn id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Number of bytes that are not durable yet.
    pub fn dirty_bytes(&self) -> usize {
        self.bytes
    }

    /// Number of dirty bytes that no flush and no write-behind has requested yet.
    pub fn unwanted_bytes(&self) -> usize {
        self.unwanted_bytes
    }

    /// Whether some versions are wanted, and wait for `pump`.
    pub fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Whether everything is durable.
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    /// A block's newest contents, if they are not durable yet.
    pub fn newest(&self, block: BlockNo) -> Option<Content> {
        let own = self
            .chains
            .get(&block)
            .and_then(|chain| chain.back().copied());
        self.versions
            .get(&own.or_else(|| self.runs.over(block, 1).max())?)
            .map(|v| v.content_of(block))
    }

    /// The level of an object's newest version. Its flush takes up to one round trip more than
    /// that.
    pub fn depth_of(&self, object: ObjectId) -> u64 {
        self.objects
            .get(&object)
            .and_then(|o| self.versions.get(o.all.last()?))
            .map_or(0, |v| v.level)
    }

    /// Whether any of these blocks has a version.
    pub fn touches(&self, blocks: Extent) -> bool {
        if blocks.len == 1 && self.runs.count() == 0 {
            return self.chains.contains_key(&blocks.start);
        }
        self.chains
            .range(blocks.start..blocks.end())
            .next()
            .is_some()
            || self.runs.over(blocks.start, blocks.len).next().is_some()
    }

    fn has(&self, block: BlockNo) -> bool {
        self.touches(Extent {
            start: block,
            len: 1,
        })
    }

    /// Number of an object's bytes that are not durable yet.
    pub fn bytes_of(&self, object: ObjectId) -> usize {
        self.objects.get(&object).map_or(0, |o| o.bytes)
    }

    /// Whether an object has a change that a program would miss after a crash.
    pub fn is_unsaved(&self, object: ObjectId) -> bool {
        self.objects.get(&object).is_some_and(|o| o.essentials > 0)
    }

    fn essentials(&self, object: ObjectId) -> impl Iterator<Item = VersionId> {
        let all = self
            .objects
            .get(&object)
            .into_iter()
            .flat_map(|o| &o.all)
            .copied();
        all.filter(|id| {
            self.versions
                .get(id)
                .is_some_and(|v| v.class.is_essential())
        })
    }

    /// Whether some data of an object is not durable yet.
    pub fn is_dirty(&self, object: ObjectId) -> bool {
        self.objects.get(&object).is_some_and(|o| !o.all.is_empty())
    }

    /// No version has a higher number so far.
    pub fn last_id(&self) -> VersionId {
        VersionId(self.next)
    }

    /// An object's oldest essential version that is not durable yet.
    pub fn oldest(&self, object: ObjectId) -> Option<VersionId> {
        self.essentials(object).next()
    }

    /// Like `oldest`, among all objects.
    pub fn oldest_of_all(&self) -> Option<VersionId> {
        let oldest = self.versions.iter().find(|(_, v)| v.class.is_essential());
        oldest.map(|(id, _)| *id)
    }

    /// Objects with essential versions that are not durable yet.
    pub fn dirty_objects(&self) -> Vec<ObjectId> {
        let dirty = self
            .objects
            .iter()
            .filter(|(_, o)| o.essentials > 0)
            .map(|(object, _)| *object);
        // The simulator needs the same order in each run.
        dirty.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Mirrors with writes that are not durable yet.
    pub fn dirty_mirrors(&self) -> VecSet<MirrorId> {
        self.versions
            .values()
            .map(|version| version.block.mirror)
            .collect()
    }

    /// The regions in which versions write or free blocks.
    pub fn dirty_regions(&self) -> RegionSet {
        let extents = self.versions.values().map(|version| version.extent());
        RegionSet::of_ranges(extents.map(|blocks| {
            let indexes = blocks.start.index..blocks.end().index;
            (blocks.start.mirror, Regions::around(indexes))
        }))
    }

    /// Applies an operation in memory, and records the order in which its writes must become
    /// durable (their `after` edges). `first` says whether a block was never written since it was
    /// allocated here. Returns the versions that this call settles: those of blocks that were freed
    /// before they were written.
    pub fn commit(
        &mut self,
        now: Instant,
        operation: Operation,
        first: impl Fn(BlockNo) -> bool,
    ) -> Settled {
        self.commit_vouched(now, operation, first, &[])
    }

    /// Like `commit`. The caller knows that the disks give the blocks in `vouched` to their
    /// writers, so they need no claim.
    pub fn commit_vouched(
        &mut self,
        now: Instant,
        operation: Operation,
        first: impl Fn(BlockNo) -> bool,
        vouched: &[BlockNo],
    ) -> Settled {
        let mut commit = Commit {
            now,
            start: VersionId(self.next + 1),
            made: Vec::with_capacity(operation.writes.len()),
            tied: Tied::new(),
            settled: Settled::default(),
        };
        for write in operation.writes {
            self.add_write(&write, &mut commit, &first, vouched);
            if operation.is_of_service
                && let Some(object) = self.objects.get_mut(&write.object)
            {
                object.is_of_service = true;
            }
        }

        for (id, project) in operation.tenanted {
            if let Some(object) = self.objects.get_mut(&id) {
                object.tenancy = Some(project);
            }
        }

        if commit.tied.len() > 1 {
            commit
                .tied
                .retain(|object| self.objects.contains_key(object));
            self.ties.join(&commit.tied);
        }
        commit.settled
    }

    /// Turns the `after` of a write into edges to versions that are not durable yet.
    fn resolve(&self, write: &Write, commit: &Commit) -> Edges {
        let mut edges = Edges::default();
        for after in &write.after {
            match after {
                After::Write(earlier) => {
                    let made = commit.made.get(earlier.0).into_iter().flatten();
                    edges
                        .deps
                        .extend(made.filter(|id| self.versions.contains_key(id)));
                }
                After::Block(block) => {
                    if let Some(chain) = self.chains.get(block)
                        && let Some(newest) = chain.iter().rev().find(|id| **id < commit.start)
                    {
                        edges.deps.insert(*newest);
                    }
                    let runs = self.runs.over(*block, 1);
                    edges.deps.extend(runs.filter(|run| *run < commit.start));
                }
                After::Commit(..) if self.planted.is(Bug::IgnoresSuccessors) => {}
                After::Commit(block, mark) => {
                    let chain = self.chains.get(block).into_iter().flatten();
                    edges.deps.extend(chain.rev().find(|id| id.0 <= mark.0));
                }
                After::DataOf(object) => {
                    if self.objects.get(object).is_some_and(|o| !o.data.is_empty()) {
                        edges.data_of.push((*object, VersionId(self.next)));
                    }
                }
            }
        }
        edges
    }

    /// Applies one write of a commit. Each piece of it becomes a version, merges into one, or
    /// cancels some.
    fn add_write(
        &mut self,
        write: &Write,
        commit: &mut Commit,
        first: &impl Fn(BlockNo) -> bool,
        vouched: &[BlockNo],
    ) {
        let Edges { deps, data_of } = self.resolve(write, commit);
        let awaited_data = data_of.iter().map(|(object, _)| *object);
        tie(&mut commit.tied, awaited_data.chain([write.object]));
        let awaited = deps.iter().filter_map(|id| self.versions.get(id));
        tie(&mut commit.tied, awaited.map(|version| version.object));

        let mut ids = SmallVec::new();
        let mut rest = Extent {
            start: write.block,
            len: write.len,
        };
        while rest.len > 0 {
            let piece = self.equally_new(self.next_piece(rest, &write.content), first);
            rest = Extent {
                start: piece.end(),
                len: rest.len - piece.len,
            };
            if write.content == Content::Free
                && self.cancel((piece, write.object), &deps, &data_of, &mut commit.settled)
            {
                continue;
            }

            let Extent { start: block, len } = piece;
            let is_new = first(block);
            let is_vouched = len == 1 && vouched.contains(&block);
            let version = Version {
                block,
                len,
                object: write.object,
                content: runs::contents(write, piece),
                tag: write.tag.nth(block.index - write.block.index),
                class: write.class,
                level: 0,
                deps: deps.clone(),
                data_of: data_of.clone(),
                dependents: BTreeSet::new(),
                wanted: false,
                ticket: None,
                first: is_new && !self.touches(piece),
                has_claim: !is_new
                    && !is_vouched
                    && owners::needs_claim(write.object, piece, &write.content, write.class),
                born: commit.now,
                flushes: Vec::new(),
            };

            let id = self.put(&mut commit.tied, version);
            if len > 1 && write.content == Content::Zeros {
                // Data for these blocks can bypass the log only once the run is submitted.
                self.want([id]);
            }
            ids.push(id);
        }
        commit.made.push(ids);
    }

    /// The level that `v` needs because of the versions that it comes after.
    fn needed(&self, v: &Version) -> u64 {
        let above = |mirror: MirrorId, level: u64| {
            let level = if self.away.contains(&mirror) {
                level.max(FAR)
            } else {
                level
            };
            level + u64::from(mirror != v.block.mirror)
        };
        let deps = v
            .deps
            .iter()
            .filter_map(|d| self.versions.get(d))
            .map(|d| above(d.block.mirror, d.level));
        let data = v.data_of.iter().filter_map(|(o, _)| self.objects.get(o));
        let data = data
            .flat_map(|o| o.data_level.iter())
            .map(|(m, l)| above(*m, *l));
        deps.chain(data).max().unwrap_or(0)
    }

    /// Merges a new version into its block's newest one, or gives it a level of its own. Returns
    /// the version that has the new contents.
    fn put(&mut self, tied: &mut Tied, mut v: Version) -> VersionId {
        let newest = self.chains.get(&v.block).and_then(|c| c.back().copied());
        // The mirror's order already enforces edges to versions that were submitted to the same
        // mirror before.
        let mirror = v.block.mirror;
        v.deps.retain(|d| {
            Some(*d) != newest
                && self
                    .versions
                    .get(d)
                    .is_some_and(|d| d.ticket.is_none() || d.block.mirror != mirror)
        });

        let needed = self.needed(&v);
        if let Some(id) = newest
            && self.merges(id, &v, needed)
        {
            self.merge(id, v);
            return id;
        }

        // A block's versions are in order, whatever their objects.
        let earlier = self
            .runs
            .over(v.block, v.len)
            .chain(newest)
            .filter_map(|id| self.versions.get(&id));
        tie(tied, earlier.map(|w| w.object));

        let level_of = |id: VersionId| {
            self.versions
                .get(&id)
                .filter(|w| w.ticket.is_none())
                .map(|w| w.level)
        };
        let runs: Vec<VersionId> = self
            .runs
            .over(v.block, v.len)
            .filter(|run| level_of(*run).is_some())
            .collect();
        v.deps.extend(&runs);

        let below = runs.into_iter().chain(newest).filter_map(level_of).max();

        // Fresh data comes after nothing. So data that must wait takes the ordered way.
        let is_reservation = v.len > 1 && !v.has_contents();
        if v.class == WriteClass::FreshData
            && (newest.is_some() || is_reservation || !v.deps.is_empty() || !v.data_of.is_empty())
        {
            v.class = WriteClass::OverwrittenData;
        }

        v.level = needed.max(below.map_or(0, |level| level + 1));
        if v.class != WriteClass::FreshData {
            // All versions of one mirror and level must fit into one group.
            while self
                .batches
                .get(&(mirror, v.level))
                .is_some_and(|n| n + v.weight() > WriteGroup::BLOCKS_MAX)
            {
                v.level += 1;
            }
            *self.batches.entry((mirror, v.level)).or_default() += v.weight();
        }

        self.insert(v)
    }

    /// Enters a version that has its level into the indexes and the sums.
    fn insert(&mut self, v: Version) -> VersionId {
        let mirror = v.block.mirror;
        let id = VersionId(self.id());
        self.bytes += v.bytes();
        self.unwanted_bytes += v.bytes();
        self.frees += v.frees();
        if v.len > 1 {
            self.runs.insert(v.extent(), id);
        } else {
            self.chains.entry(v.block).or_default().push_back(id);
        }

        let o = self.objects.entry(v.object).or_default();
        o.all.insert(id);
        o.essentials += usize::from(v.class.is_essential());
        o.bytes += v.bytes();
        if v.is_data() {
            o.data.entry(mirror).or_default().insert(id);
            let bound = o.data_level.entry(mirror).or_default();
            *bound = v.level.max(*bound);
            o.data_unwanted += v.weight();
        }

        self.edges(id, &v.deps, &v.data_of);
        self.versions.insert(id, Box::new(v));
        id
    }

    /// Records the reverse of the edges from a version to those that it comes after.
    fn edges(
        &mut self,
        id: VersionId,
        deps: &BTreeSet<VersionId>,
        data_of: &[(ObjectId, VersionId)],
    ) {
        for d in deps {
            if let Some(d) = self.versions.get_mut(d) {
                d.dependents.insert(id);
            }
        }
        for (o, _) in data_of {
            self.objects.entry(*o).or_default().data_waiters.insert(id);
        }
    }

    /// Whether the new version `v`, which needs this level, may merge into the version `id`.
    fn merges(&self, id: VersionId, v: &Version, needed: u64) -> bool {
        let Some(w) = self.versions.get(&id) else {
            return false;
        };
        if w.ticket.is_some() || w.object != v.object {
            return false;
        }

        // A group of fresh data comes after nothing, and contains only data.
        if w.class == WriteClass::FreshData
            && (!v.deps.is_empty() || !v.data_of.is_empty() || !v.is_data())
        {
            return false;
        }
        if w.is_data() != v.is_data() {
            return false;
        }

        // A new inode's name comes after its first version. The fsync of a neighbour writes that
        // name, and must not wait for this file's data.
        let is_large = |object| {
            self.objects
                .get(object)
                .is_some_and(|o| o.data_unwanted > MERGED_DATA_MAX)
        };
        let is_foreign = |id| {
            self.versions
                .get(id)
                .is_some_and(|other| other.object != w.object)
        };

        if w.first
            && v.data_of.iter().any(|(object, _)| is_large(object))
            && w.dependents.iter().any(is_foreign)
        {
            return false;
        }

        // A merge must not prolong a flush that has already begun.
        let all_wanted = || {
            v.deps
                .iter()
                .filter_map(|d| self.versions.get(d))
                .all(|d| d.wanted)
                && v.data_of
                    .iter()
                    .filter_map(|(o, _)| self.objects.get(o))
                    .all(|o| o.data_unwanted == 0)
        };
        if w.wanted && !all_wanted() {
            return false;
        }

        needed <= w.level || self.planted.is(Bug::CoalesceAlways)
    }

    fn merge(&mut self, id: VersionId, mut v: Version) {
        v.deps.remove(&id);
        self.edges(id, &v.deps, &v.data_of);
        let Some(w) = self.versions.get_mut(&id) else {
            return;
        };

        assert!(w.ticket.is_none(), "a version in flight never changes");

        let before = w.bytes();
        self.frees += v.frees();
        self.frees -= w.frees();
        w.content = v.content;
        w.tag = v.tag;
        w.has_claim &= v.has_claim;
        w.deps.extend(v.deps);

        for (o, upto) in v.data_of {
            match w.data_of.iter_mut().find(|(x, _)| *x == o) {
                Some(e) => e.1 = upto.max(e.1),
                None => w.data_of.push((o, upto)),
            }
        }

        let after = w.bytes();
        let wanted = w.wanted;
        let object = self.objects.entry(w.object).or_default();
        object.bytes = object.bytes - before + after;
        if v.class.is_essential() && !w.class.is_essential() {
            w.class = WriteClass::Metadata;
            object.essentials += 1;
        }

        self.bytes = self.bytes - before + after;
        if !wanted {
            self.unwanted_bytes = self.unwanted_bytes - before + after;
        }
    }

    /// Drops the versions of a block or run that is freed before it was ever written. Then neither
    /// the contents nor the free need to be written. This is safe only if the free comes after
    /// every version that comes after the contents, because those versions no longer refer to the
    /// block. Otherwise returns false.
    fn cancel(
        &mut self,
        (blocks, object): (Extent, ObjectId),
        deps: &BTreeSet<VersionId>,
        data_of: &[(ObjectId, VersionId)],
        settled: &mut Settled,
    ) -> bool {
        let chain: BTreeSet<VersionId> = match self.chains.get(&blocks.start) {
            Some(chain) => chain.iter().copied().collect(),
            None => self.only_run(blocks).into_iter().collect(),
        };
        if chain.is_empty() {
            return false;
        }

        let is_newest = |id: &VersionId| {
            self.versions.get(id).is_some_and(|version| {
                self.chains.get(&version.block).and_then(VecDeque::back) == Some(id)
            })
        };
        let is_harmless =
            |id: &VersionId| chain.contains(id) || (deps.contains(id) && is_newest(id));
        for (i, id) in chain.iter().enumerate() {
            let Some(c) = self.versions.get(id) else {
                return false;
            };
            if c.ticket.is_some() || (i == 0 && !c.first) || c.object != object {
                return false;
            }

            let mut later = c
                .dependents
                .iter()
                .copied()
                .chain(self.data_waiters(*id, c));
            if !later.all(|id| is_harmless(&id)) && !self.planted.is(Bug::CancelAlways) {
                return false;
            }
        }

        // A free that itself waits for data must be written.
        if !data_of.is_empty() {
            return false;
        }

        // A version that came after a dropped one inherits its dependencies. It must come after
        // everything that the dropped version, and the block's versions before that, came after.
        let mut inherited: BTreeSet<VersionId> = BTreeSet::new();
        let mut inherited_data: Vec<(ObjectId, VersionId)> = Vec::new();
        for id in &chain {
            let Some(c) = self.versions.get(id) else {
                continue;
            };

            inherited.extend(c.deps.difference(&chain));
            inherited_data.extend(c.data_of.iter().copied());
            if inherited.is_empty() && inherited_data.is_empty() {
                continue;
            }

            let heirs: BTreeSet<VersionId> = c
                .dependents
                .iter()
                .copied()
                .chain(self.data_waiters(*id, c))
                .collect();
            for heir in heirs.difference(&chain) {
                let deps: BTreeSet<VersionId> =
                    inherited.iter().copied().filter(|d| d != heir).collect();
                self.edges(*heir, &deps, &inherited_data);
                if let Some(h) = self.versions.get_mut(heir) {
                    h.deps.extend(deps);
                    h.data_of.extend(inherited_data.iter().copied());
                }
            }
        }

        for id in chain {
            self.remove(id, settled);
        }
        settled
            .freed
            .extend(blocks.blocks().map(|block| (block, object)));
        true
    }

    /// Versions that come after a version of data, because they come after all data of its object.
    fn data_waiters(&self, id: VersionId, c: &Version) -> impl Iterator<Item = VersionId> {
        let object = c.object;
        let waiters = self
            .objects
            .get(&object)
            .filter(|_| c.is_data())
            .into_iter()
            .flat_map(|o| o.data_waiters.iter().copied());
        waiters.filter(move |w| {
            self.versions.get(w).is_some_and(|v| {
                v.data_of
                    .iter()
                    .any(|(o, upto)| *o == object && *upto >= id)
            })
        })
    }

    /// Removes a version that is durable or cancelled.
    fn remove(&mut self, id: VersionId, settled: &mut Settled) -> Option<Version> {
        let v = *self.versions.remove(&id)?;
        self.bytes -= v.bytes();
        self.frees -= v.frees();
        if !v.wanted {
            self.unwanted_bytes -= v.bytes();
        }

        for u in &v.dependents {
            if let Some(u) = self.versions.get_mut(u) {
                u.deps.remove(&id);
            }
        }

        for d in &v.deps {
            if let Some(d) = self.versions.get_mut(d) {
                d.dependents.remove(&id);
            }
        }

        for (o, _) in &v.data_of {
            if let Some(object) = self.objects.get_mut(o) {
                object.data_waiters.remove(&id);
            }
            self.tidy(*o);
        }

        if v.len > 1 {
            self.runs.remove(v.extent(), id);
        } else if let Some(chain) = self.chains.get_mut(&v.block) {
            chain.retain(|c| *c != id);
            if chain.is_empty() {
                self.chains.remove(&v.block);
            }
        }

        if let Some(object) = self.objects.get_mut(&v.object) {
            object.remove(id, &v, settled);
        }
        self.tidy(v.object);
        if v.ticket.is_none() {
            if v.class == WriteClass::FreshData {
                self.fresh.remove(&v.block);
            } else {
                self.unqueue(id, v.key(), v.weight());
            }
        }

        for f in &v.flushes {
            if let Some(left) = self.flushes.get_mut(f) {
                *left -= 1;
                if *left == 0 {
                    self.flushes.remove(f);
                    settled.flushed.push(*f);
                }
            }
        }

        Some(v)
    }

    /// Forgets an object that has no versions, and whose data no version waits for.
    fn tidy(&mut self, object: ObjectId) {
        if self
            .objects
            .get(&object)
            .is_some_and(|o| o.all.is_empty() && o.data_waiters.is_empty())
        {
            self.objects.remove(&object);
            self.ties.leave(object);
        }
    }

    /// Removes a version from the structures of versions that wait to be written.
    fn unqueue(&mut self, id: VersionId, key: (MirrorId, u64), weight: usize) {
        if let Some(n) = self.batches.get_mut(&key) {
            *n -= weight;
            if *n == 0 {
                self.batches.remove(&key);
            }
        }
        if let Some(levels) = self.queue.get_mut(&key.0) {
            if let Some(set) = levels.get_mut(&key.1) {
                set.remove(&id);
                if set.is_empty() {
                    levels.remove(&key.1);
                }
            }
            if levels.is_empty() {
                self.queue.remove(&key.0);
            }
        }
    }

    /// Sets the mirrors that cannot be written to now.
    pub fn set_away(&mut self, away: VecSet<MirrorId>) {
        if self.away == away {
            return;
        }

        self.away = away;
        let held = self.held();

        // Ranks replace the levels. Otherwise levels would grow each time a mirror goes or comes
        // back.
        let bounds = self.objects.values().flat_map(|o| o.data_level.values());
        let levels: BTreeSet<u64> = self
            .versions
            .values()
            .map(|v| &v.level)
            .chain(bounds)
            .chain([&0])
            .copied()
            .collect();
        let ranks: BTreeMap<u64, u64> = levels.into_iter().zip(0..).collect();
        let rank = |level: &mut u64| *level = ranks.get(level).copied().unwrap_or(*level);

        for object in self.objects.values_mut() {
            for level in object.data_level.values_mut() {
                rank(level);
            }
        }
        self.batches.clear();
        self.queue.clear();

        for (id, v) in &mut self.versions {
            rank(&mut v.level);
            if v.ticket.is_some() || v.class == WriteClass::FreshData {
                continue;
            }

            let mirror = v.block.mirror;
            if held.contains(id) {
                v.level += FAR;
                if v.is_data()
                    && let Some(bound) = self
                        .objects
                        .get_mut(&v.object)
                        .and_then(|o| o.data_level.get_mut(&mirror))
                {
                    *bound = v.level.max(*bound);
                }
            }

            *self.batches.entry((mirror, v.level)).or_default() += v.weight();
            if v.wanted {
                self.queue
                    .entry(mirror)
                    .or_default()
                    .entry(v.level)
                    .or_default()
                    .insert(*id);
            }
        }
    }

    /// The versions that wait for unreachable mirrors.
    fn held(&self) -> BTreeSet<VersionId> {
        let stuck = self
            .versions
            .iter()
            .filter(|(_, v)| self.away.contains(&v.block.mirror));
        let mut stack: Vec<VersionId> = stuck.map(|(id, _)| *id).collect();
        let mut held: BTreeSet<VersionId> = stack.iter().copied().collect();
        while let Some(id) = stack.pop() {
            let Some(v) = self.versions.get(&id) else {
                continue;
            };

            let newer = self
                .chains
                .get(&v.block)
                .into_iter()
                .flatten()
                .copied()
                .filter(|other| *other > id);
            let after = v
                .dependents
                .iter()
                .copied()
                .chain(self.data_waiters(id, v))
                .chain(newer);
            for later in after {
                if held.insert(later) {
                    stack.push(later);
                }
            }
        }

        held
    }

    /// Asks for versions to be written, with everything that they come after.
    fn want(&mut self, ids: impl IntoIterator<Item = VersionId>) {
        let mut stack: Vec<VersionId> = ids.into_iter().collect();
        while let Some(id) = stack.pop() {
            let Some(v) = self.versions.get_mut(&id) else {
                continue;
            };
            if std::mem::replace(&mut v.wanted, true) {
                continue;
            }

            let bytes = v.bytes();
            let is_data = v.is_data();
            let block = v.block;
            let class = v.class;
            let level = v.level;
            let object = v.object;
            let weight = v.weight();
            self.unwanted_bytes -= bytes;
            stack.extend(v.deps.iter().copied());

            for (o, upto) in &v.data_of {
                let data = self
                    .objects
                    .get(o)
                    .into_iter()
                    .flat_map(|o| o.data.values());
                stack.extend(data.flat_map(|set| set.range(..=*upto)).copied());
            }

            if is_data && let Some(o) = self.objects.get_mut(&object) {
                o.data_unwanted -= weight;
            }
            if let Some(chain) = self.chains.get(&block) {
                stack.extend(chain.iter().copied().take_while(|c| *c < id));
            }

            if class == WriteClass::FreshData {
                self.fresh.insert(block, id);
            } else {
                self.queue
                    .entry(block.mirror)
                    .or_default()
                    .entry(level)
                    .or_default()
                    .insert(id);
                let dependents = self
                    .versions
                    .get(&id)
                    .into_iter()
                    .flat_map(|v| &v.dependents);
                stack.extend(dependents.filter(|dependent| self.follows_at_once(**dependent)));
            }
        }
    }

    /// Whether a version frees or removes an inode, and needs only versions that are wanted. It
    /// then follows them at once. Otherwise a crash would keep the inodes of many removed names,
    /// and the collector would bring these files back.
    fn follows_at_once(&self, id: VersionId) -> bool {
        self.versions.get(&id).is_some_and(|v| {
            (v.content == Content::Free || v.tag.kind == Kind::Removed)
                && v.object == ObjectId::Inode(v.block.pack())
                && v.data_of.is_empty()
                && self
                    .chains
                    .get(&v.block)
                    .is_some_and(|chain| chain.front() == Some(&id))
                && v.deps
                    .iter()
                    .filter_map(|d| self.versions.get(d))
                    .all(|d| d.wanted)
        })
    }

    /// Asks for targets to be written. Returns `None` if all of them are durable. Otherwise
    /// `Settled::flushed` will contain the returned id.
    pub fn flush(&mut self, targets: &[FlushTarget]) -> Option<FlushId> {
        let mut ids: BTreeSet<VersionId> = BTreeSet::new();
        for t in targets {
            match t {
                FlushTarget::Object(o) => {
                    ids.extend(self.objects.get(o).into_iter().flat_map(|o| o.all.iter()))
                }
                FlushTarget::Essentials(o) => ids.extend(self.essentials(*o)),
                FlushTarget::Block(b) => ids.extend(
                    self.chains
                        .get(b)
                        .into_iter()
                        .flatten()
                        .copied()
                        .chain(self.runs.over(*b, 1)),
                ),
                FlushTarget::All => ids.extend(self.versions.keys()),
            }
        }

        let times = Vec::from_iter(ids.iter().flat_map(|id| self.inode_of_entries(*id)));
        ids.extend(times);
        if ids.is_empty() {
            return None;
        }

        let flush = FlushId(self.id());
        self.flushes.insert(flush, ids.len());
        for id in &ids {
            if let Some(v) = self.versions.get_mut(id) {
                v.flushes.push(flush);
            }
        }

        self.want(ids);
        Some(flush)
    }

    /// For a block of a directory, the versions of the directory's inode. A name that survived a
    /// crash without those times would stay hidden from each scanner that trusts them.
    fn inode_of_entries(&self, id: VersionId) -> impl Iterator<Item = VersionId> {
        let entries = self.versions.get(&id);
        let inode = match entries.map(|v| (v.tag.kind, v.object)) {
            Some((Kind::Directory, ObjectId::Inode(own))) => self.chains.get(&BlockNo::unpack(own)),
            _ => None,
        };
        inode.into_iter().flatten().copied()
    }

    /// Asks for the versions of an object to be written.
    pub fn want_object(&mut self, object: ObjectId) {
        if let Some(dirty) = self.objects.get(&object) {
            self.want(dirty.all.clone());
        }
    }

    /// Asks for versions to be written, oldest first. These are versions that were created by time
    /// `old`, but at most `budget` bytes of them. Beyond that it continues until at most
    /// `unwanted_max` bytes are left that are not wanted.
    ///
    /// The changes that one operation makes to an object stay together. So a crash never shows half
    /// of a `write()`.
    pub fn want_old(&mut self, old: Instant, budget: usize, unwanted_max: usize) {
        let floor = self.unwanted_bytes.saturating_sub(budget);
        let mut last = None;
        while self.unwanted_bytes > 0 {
            let next = (
                std::ops::Bound::Excluded(self.swept),
                std::ops::Bound::Unbounded,
            );
            let Some((id, v)) = self.versions.range(next).next() else {
                break;
            };

            let due = (v.born <= old && self.unwanted_bytes > floor)
                || self.unwanted_bytes > unwanted_max;
            if !due && last != Some((v.born, v.object)) {
                break;
            }

            last = Some((v.born, v.object));
            let id = *id;
            self.swept = id;
            self.want([id]);
        }
    }

    /// Number of blocks whose freeing is not durable yet.
    pub fn frees(&self) -> usize {
        self.frees
    }

    /// The blocks whose freeing is not durable yet. The first block of a run stands for all.
    pub fn freed_blocks(&self) -> Vec<BlockNo> {
        self.versions
            .values()
            .filter(|v| v.content == Content::Free)
            .map(|v| v.block)
            .collect()
    }
}
