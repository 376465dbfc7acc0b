//! Chooses the groups of a disk's next batch.
//!
//! A *lane* has the groups of one writer for one mirror. A lane waits if the log lacks space for
//! its next group, if that group would add much to a high debt, or if many of its tags are not in
//! memory. Other lanes pass it. The network could have delivered their groups first just as well.
//!
//! Invariants:
//! - The groups of a lane keep their order. No group passes one of another epoch.
//! - Notes and the writes of a recovery or a clearing pass nothing, and nothing passes them.
//! - A barrier is answered only when all groups before it are durable.
//! - Nothing passes a barrier or a group that waits for the appends in flight, so these end.
//! - No lane starves: each slice of a checkpoint works at least half for the lanes that wait.
//!
//! Excludes: I/O and clocks.

use super::Done;
use crate::format::log::{BATCH_BLOCKS_MAX, LogState, RECORD_BLOCKS_MAX, RecordKind};
use crate::message::{WriteMode, Writer};
use crate::server::debt::Stretch;
use crate::server::disk_core::{DiskCore, Incoming};
use cluster::{Epoch, MirrorId, NodeId, VecMap, VecSet};
use std::collections::{BTreeSet, VecDeque};
use tokio::sync::oneshot;

/// A group is small up to this many blocks of the log. An `fsync` probably waits for it.
const SMALL_BLOCKS: u64 = 80;
/// A group is scattered if it changes more stretches than this.
const SCATTERED_STRETCHES: usize = 24;
/// The stretches of a stream's group: two of the data, and one of the tags.
const STREAM_STRETCHES: usize = 3;
/// The most seeks of a batch on a slow disk. Each `fsync` may wait for them.
const BATCH_SEEKS_MAX: usize = 24;
/// The most fresh data in a batch of a slow disk or of a resync: 64 MiB. A trip to the log takes as
/// long as 5 MiB.
const FRESH_BLOCKS_MAX: u64 = 16_384;
/// A slow disk waits for no more of a stream than this: 60 MiB. A writer's burst is smaller.
const GATHERED_BLOCKS: usize = 15_360;

pub(super) enum Work {
    Log(Incoming, Done),
    Barrier(oneshot::Sender<()>),
}

pub(super) type Lane = (MirrorId, Writer);

/// Groups that share an append.
#[derive(Default)]
pub(super) struct Batch {
    /// Each with its callback.
    pub groups: Vec<(Incoming, Done)>,
    /// Whether the batch may be in flight beside others.
    pub may_overlap: bool,
}

/// The queue needs no limit of its own, because each lane has only a window in flight (`client`).
/// A full queue could not refuse groups anyway: the groups behind a refused one would overtake it.
#[derive(Default)]
pub(super) struct Queue {
    pub work: VecDeque<Work>,
    /// Whether the disk accepts no more work.
    pub closed: bool,
    /// The writer of each group that the committer works on, oldest first.
    pub committing: VecDeque<NodeId>,
    /// See [`super::Disk::strides`].
    pub strides: VecMap<NodeId, u64>,
    /// The lanes that have asked for the tags of their next group, and whether these have come.
    loads: VecMap<Lane, bool>,
    /// The blocks of the log that small groups have taken while an earlier group lacked space.
    borrowed_blocks: u64,
    /// The stretches that scattered groups have added beyond the limit of the debt.
    borrowed_stretches: usize,
}

/// The committer's next work.
#[derive(Default)]
pub(super) struct Next {
    pub batch: Batch,
    /// Whether some group waits for a checkpoint.
    pub is_starved: bool,
    /// The caller must load these tag blocks beside the batches, and then call `loaded`.
    pub loads: Vec<(Lane, BTreeSet<u32>)>,
}

/// What a group or a batch asks of the disk.
#[derive(Clone, Copy, Default)]
struct Cost {
    /// The most blocks that it can take in the log.
    log_blocks: u64,
    /// Its share of a batch, of which `FRESH_BLOCKS_MAX` is the whole.
    share: u64,
    /// The seeks before its record is durable. Only a slow disk counts them.
    seeks: usize,
    /// The most that it adds to the debt.
    stretches: usize,
}

impl Cost {
    fn plus(self, other: Cost) -> Cost {
        Cost {
            log_blocks: self.log_blocks + other.log_blocks,
            share: self.share + other.share,
            seeks: self.seeks + other.seeks,
            stretches: self.stretches + other.stretches,
        }
    }
}

/// One pass over the queue.
#[derive(Default)]
struct Pass {
    next: Next,
    cost: Cost,
    admitted: VecSet<Lane>,
    held: VecSet<Lane>,
    /// The epoch of the groups that wait.
    held_in: Option<Epoch>,
    /// Whether one of them waits for space.
    lacks_space: bool,
}

fn lane_of(group: &Incoming) -> Lane {
    (group.head.mirror, group.head.writer)
}

/// Whether a group may change places with those of other lanes.
fn is_movable(group: &Incoming) -> bool {
    group.kind == RecordKind::Write
        && !matches!(group.head.mode, WriteMode::Recover | WriteMode::Clear)
}

fn count_stretches(group: &Incoming) -> usize {
    let with_data = group.head.slots.iter().filter(|slot| slot.has_data);
    let data = with_data.map(|slot| Stretch::of_data(group.places.addr(slot)));
    let mut all = Vec::from_iter(data.chain(group.tag_blocks().map(Stretch::of_tags)));
    all.sort_unstable();
    all.dedup();
    all.len()
}

/// The number of reads for some blocks, if neighbours share one.
fn count_runs(blocks: &BTreeSet<u32>) -> usize {
    let ends = blocks.iter().filter(|at| !blocks.contains(&(**at + 1)));
    ends.count()
}

/// The part of the log that only small groups may use.
fn small_reserve(log: &LogState) -> u64 {
    log.blocks() / 16
}

/// The blocks that a group must leave free, so that uncertain groups can always be carried forward.
fn reserve(log: &LogState, group: &Incoming, is_small: bool) -> u64 {
    match (group.kind, group.head.mode) {
        // An epoch must recover even if the log cannot be emptied for lack of space.
        (RecordKind::Write, WriteMode::Recover) => log.blocks() / 8,
        (RecordKind::Write, _) if is_small => log.blocks() / 4,
        (RecordKind::Write, _) => log.blocks() / 4 + small_reserve(log),
        _ => 0,
    }
}

/// Whether the log is half full, or too full for the largest group.
pub(super) fn is_crowded(log: &LogState) -> bool {
    let needed = log.blocks() / 4 + small_reserve(log) + RECORD_BLOCKS_MAX + SMALL_BLOCKS;
    log.used() > log.blocks() / 2 || log.free() < needed
}

impl Queue {
    /// Takes the next batch, and answers the barriers before it. The caller must have planned the
    /// previous batch, and committed it unless it may overlap.
    pub(super) fn take_batch(&mut self, core: &DiskCore, can_overlap: bool) -> Next {
        let is_alone = core.flight.is_empty();
        if is_alone {
            self.committing.clear();
        }
        let mut pass = Pass::default();
        pass.next.batch.may_overlap = can_overlap;
        let mut passed = Vec::new();

        while let Some(work) = self.work.pop_front() {
            let may_overlap = can_overlap
                && matches!(&work, Work::Log(group, _)
                    if core.flight.admits(group, pass.cost.log_blocks));
            if !is_alone && !may_overlap {
                passed.push(work);
                break;
            }

            let (mut group, done) = match work {
                Work::Log(group, done) => (group, done),
                Work::Barrier(tx) if passed.is_empty() && pass.next.batch.groups.is_empty() => {
                    let _ = tx.send(());
                    continue;
                }
                Work::Barrier(_) => {
                    passed.push(work);
                    continue;
                }
            };

            let lane = lane_of(&group);
            let may_pass = pass
                .held_in
                .is_none_or(|epoch| epoch == group.epoch && is_movable(&group));
            if may_pass && !pass.held.contains(&lane) && self.admit(core, &mut group, &mut pass) {
                self.committing.push_back(group.head.writer.node);
                pass.next.batch.groups.push((group, done));
                pass.next.batch.may_overlap &= may_overlap;
                continue;
            }

            let stops_all = !may_pass || !is_movable(&group);
            pass.held.insert(lane);
            pass.held_in = Some(group.epoch);
            passed.push(Work::Log(group, done));
            if stops_all {
                break;
            }
        }

        for work in passed.into_iter().rev() {
            self.work.push_front(work);
        }
        pass.next
    }

    /// Books the next group of a lane for the batch. Returns false if the lane must wait.
    fn admit(&mut self, core: &DiskCore, group: &mut Incoming, pass: &mut Pass) -> bool {
        let lane = lane_of(group);
        let Some(cost) = self.prepare(core, group, pass) else {
            return false;
        };
        let total = pass.cost.plus(cost);
        let is_scattered = cost.stretches > SCATTERED_STRETCHES;
        let is_small = cost.log_blocks <= SMALL_BLOCKS;

        let is_full = total.share > FRESH_BLOCKS_MAX || total.seeks > BATCH_SEEKS_MAX;
        let is_urgent = is_small && !pass.admitted.contains(&lane);
        if is_full && !is_urgent && !pass.next.batch.groups.is_empty() {
            return false;
        }

        let is_over_limit = is_scattered
            && is_movable(group)
            && core.debt() + total.stretches > core.speed.debt_max();
        let can_repay = core.debt() + pass.cost.stretches > 0;
        if is_over_limit && can_repay && self.borrowed_stretches > 0 {
            pass.next.is_starved = true;
            return false;
        }

        let log = core.log();
        let fits = total.log_blocks + reserve(log, group, is_small) <= core.unplanned_blocks();
        let lacks_tags =
            core.tags_full() && group.has_runs() && group.head.mode == WriteMode::Normal;
        let may_borrow = is_small && self.borrowed_blocks < small_reserve(log);
        if !fits || lacks_tags || (pass.lacks_space && !may_borrow) {
            // Fresh data in this batch will probably not need the space that it has booked.
            pass.next.is_starved |= pass.cost.log_blocks <= SMALL_BLOCKS;
            pass.lacks_space = true;
            return false;
        }

        if pass.lacks_space {
            self.borrowed_blocks += cost.log_blocks;
        }
        if is_over_limit {
            self.borrowed_stretches = cost.stretches;
        }
        self.loads.remove(&lane);
        pass.admitted.insert(lane);
        pass.cost = total;
        true
    }

    /// Keeps a group's seeks out of the batch, as far as possible. Returns the group's cost, or
    /// `None` if it must wait for its tags.
    fn prepare(&mut self, core: &DiskCore, group: &mut Incoming, pass: &mut Pass) -> Option<Cost> {
        let is_slow = core.speed.is_slow();
        let stretches = count_stretches(group);
        if is_slow && stretches > SCATTERED_STRETCHES {
            group.head.fresh_data = false;
        }

        let mut seeks = 0;
        if is_slow && group.head.fresh_data {
            seeks = stretches.saturating_sub(STREAM_STRETCHES);
        } else if is_slow && is_movable(group) {
            let lane = lane_of(group);
            let missing = core.missing(std::iter::once(&*group));
            seeks = count_runs(&missing);
            // A lane loads only once for a group, because reads may evict the tags again and again.
            if seeks > BATCH_SEEKS_MAX && self.loads.get(&lane) != Some(&true) {
                if self.loads.insert(lane, false).is_none() {
                    pass.next.loads.push((lane, missing));
                }
                return None;
            }
        }

        let log_blocks = group.log_blocks_max();
        let mut share = log_blocks.max(group.head.weight() as u64);
        let is_stream = group.head.fresh_data && (is_slow || group.head.mode == WriteMode::Copy);
        if !is_stream {
            share *= FRESH_BLOCKS_MAX / BATCH_BLOCKS_MAX;
        }
        Some(Cost {
            log_blocks,
            share,
            seeks,
            stretches,
        })
    }

    /// Notes that the tags have come which a lane has asked for.
    pub(super) fn loaded(&mut self, lane: Lane) {
        if let Some(have_come) = self.loads.get_mut(&lane) {
            *have_come = true;
        }
    }

    /// Forgets the loads for groups that have left the queue unwritten.
    pub(super) fn forget_loads(&mut self) {
        self.loads.clear();
    }

    /// Notes what a slice has achieved. Half of it may be borrowed again.
    pub(super) fn repay(&mut self, log_blocks: u64, stretches: usize) {
        self.borrowed_blocks = self.borrowed_blocks.saturating_sub(log_blocks / 2);
        self.borrowed_stretches = self
            .borrowed_stretches
            .saturating_sub(stretches.div_ceil(2));
    }

    /// Whether only streams wait, and have too little for a batch that pays for its seeks. The
    /// structures of a stream's file count as part of it.
    pub(super) fn has_short_streams(&self) -> bool {
        let mut streams = VecSet::new();
        let mut owners = VecSet::new();
        let mut blocks = 0;
        for work in &self.work {
            let Work::Log(Incoming { head, .. }, _) = work else {
                return false;
            };
            blocks += head.slots.len();
            if head.mode != WriteMode::Normal || blocks >= GATHERED_BLOCKS {
                return false;
            }

            for run in head.slots.chunk_by(|a, b| a.tag.owner == b.tag.owner) {
                owners.insert(run[0].tag.owner);
                if head.fresh_data && run.len() as u64 > SMALL_BLOCKS {
                    streams.insert(run[0].tag.owner);
                }
            }
        }
        !streams.is_empty() && streams.len() == owners.len()
    }
}
