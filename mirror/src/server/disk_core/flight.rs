//! The *flight*: the appends to the log that are planned, but not committed yet.
//!
//! A disk that does not rotate may begin an append while earlier ones are under way. A crash can
//! then keep any part of them, as it can of one batch. So a flight keeps the limits of a batch, and
//! a replay need not know of it.
//!
//! Invariants:
//! - Appends are committed in the order of their plans. A record's `durable` names only committed
//!   ones, so a replay ends at the first torn record, whatever has survived behind it.
//! - A flight has at most `BATCH_BLOCKS_MAX` blocks. A replay looks no further for the record that
//!   tells damage from a torn end.
//! - Only plain groups of one epoch overlap, on distinct blocks. A plan sees only committed tags,
//!   and a hasty record looks torn if a record of its flight frees one of its blocks.
//! - The flight empties after `UNBROKEN_BLOCKS_MAX`, because a replay splits the log only there.
//!
//! Excludes: the moment of an append, and its flush (`shell::disk`).

use super::{DiskCore, Incoming};
use crate::format::Addr;
use crate::format::log::{BATCH_BLOCKS_MAX, Mark, RecordKind};
use crate::message::WriteMode;
use cluster::Epoch;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

/// The most appends in flight.
pub(crate) const APPENDS_MAX: usize = 12;
/// No append joins a flight that has not been empty for this many blocks: 32 MiB.
pub(crate) const UNBROKEN_BLOCKS_MAX: u64 = 8192;

/// A bug that a unit test of this crate can plant. Each breaks a rule of the flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlightBug {
    /// A record calls the appends before it durable, although they are still in flight.
    ClaimsUnflushedRecords,
    /// Each append has `BATCH_BLOCKS_MAX` for itself.
    ExceedsBatch,
    /// Groups overlap whatever they write.
    OverlapsFreshBlocks,
    /// An append flushes beside other flushes.
    FlushesAtOnce,
    /// A busy flight never empties.
    NeverEmpties,
}

/// A planned batch, as far as later ones depend on it.
#[derive(Clone)]
pub(super) struct Append {
    /// The place of the next record.
    pub end: Mark,
    /// Its length in the log.
    pub blocks: u64,
    /// The epoch of its first group.
    pub epoch: Epoch,
    /// The blocks that it writes, as `joined_spans` returns them.
    pub spans: Vec<Range<Addr>>,
    /// Reads evict tag blocks while the shell writes the batch, and `commit` needs these.
    pub tag_blocks: BTreeSet<u32>,
}

impl Append {
    fn writes_any(&self, blocks: &Range<Addr>) -> bool {
        let next = self.spans.partition_point(|span| span.end <= blocks.start);
        self.spans
            .get(next)
            .is_some_and(|span| span.start < blocks.end)
    }
}

/// The blocks of some groups in ascending order, with overlapping spans joined.
pub(super) fn joined_spans(writes: &[Incoming]) -> Vec<Range<Addr>> {
    let mut spans = Vec::from_iter(writes.iter().flat_map(Incoming::spans));
    spans.sort_unstable_by_key(|span| span.start);
    spans.dedup_by(|next, kept| {
        let overlaps = next.start < kept.end;
        if overlaps {
            kept.end = kept.end.max(next.end);
        }
        overlaps
    });
    spans
}

/// The appends in flight, oldest first.
#[derive(Clone, Default)]
pub(crate) struct Flight {
    appends: VecDeque<Append>,
    /// The blocks of all appends since the flight was last empty.
    unbroken_blocks: u64,
    /// The number of appends that have begun beside others.
    pub overlaps: u64,
    pub bug: Option<FlightBug>,
}

impl Flight {
    pub(crate) fn is_empty(&self) -> bool {
        self.appends.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.appends.len()
    }

    /// The blocks that the appends will take in the log.
    pub(crate) fn blocks(&self) -> u64 {
        self.appends.iter().map(|append| append.blocks).sum()
    }

    pub(crate) fn has_bug(&self, bug: FlightBug) -> bool {
        cfg!(test) && self.bug == Some(bug)
    }

    /// Whether a group may be in flight beside others. `booked_blocks` is the most that the groups
    /// before it in its batch take in the log.
    pub(crate) fn admits(&self, group: &Incoming, booked_blocks: u64) -> bool {
        // Runs are left out because each can hold many tag blocks in memory.
        let is_plain = group.kind == RecordKind::Write
            && group.head.mode == WriteMode::Normal
            && !group.head.fresh_data
            && !group.has_runs();
        let is_apart = |append: &Append| {
            append.epoch == group.epoch && !group.spans().any(|span| append.writes_any(&span))
        };
        let is_independent = is_plain && self.appends.iter().all(is_apart);
        if !is_independent && !self.has_bug(FlightBug::OverlapsFreshBlocks) {
            return false;
        }

        let mut blocks = booked_blocks + group.log_blocks_max();
        if !self.has_bug(FlightBug::ExceedsBatch) {
            blocks += self.blocks();
        }
        let must_empty =
            self.unbroken_blocks >= UNBROKEN_BLOCKS_MAX && !self.has_bug(FlightBug::NeverEmpties);
        blocks <= BATCH_BLOCKS_MAX && self.len() < APPENDS_MAX && !must_empty
    }

    /// Forgets a batch that was planned alone, and has appended nothing.
    pub(crate) fn abandon(&mut self) {
        assert!(self.len() <= 1, "no plan builds on an abandoned one");
        self.end_oldest();
    }

    pub(super) fn begin(&mut self, append: Append) {
        self.overlaps += u64::from(!self.is_empty());
        self.unbroken_blocks += append.blocks;
        self.appends.push_back(append);
    }

    pub(super) fn end_oldest(&mut self) {
        self.appends.pop_front();
        if self.is_empty() {
            self.unbroken_blocks = 0;
        }
    }

    pub(super) fn needs_tags(&self, block: u32) -> bool {
        self.appends
            .iter()
            .any(|append| append.tag_blocks.contains(&block))
    }
}

impl DiskCore {
    /// The place of the next record that is planned.
    pub(super) fn planned_head(&self) -> Mark {
        let last = self.flight.appends.back();
        last.map_or(self.log.head(), |append| append.end)
    }

    /// The blocks of the log that are free, and that no plan has taken.
    pub(crate) fn unplanned_blocks(&self) -> u64 {
        self.log.free() - self.flight.blocks()
    }
}
