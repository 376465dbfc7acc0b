//! The list of *lost blocks*, which no current copy has intact.
//!
//! The list must fit into the copy of the configuration on the smallest disk. When it is full, the
//! closest runs merge into a *coarse* run, which includes the intact blocks between them.
//!
//! Invariants:
//! - The runs are sorted, and do not overlap.
//! - An overflow neither drops nor acknowledges a block.
//! - A coarse run shrinks only from its start. So it begins with a lost block, and it is enough to
//!   watch that one.
//!
//! Excludes: finding lost blocks (`mirror`), and keeping the list up to date (`node`).

use super::Config;
use crate::ids::{BlockNo, FsId, MirrorId};
use serde::{Deserialize, Serialize};

/// The number of runs beyond which they merge, down to one for each mirror. They take about 5 KiB.
/// Logged commands depend on this number.
const RUNS_MAX: usize = 256;

/// Consecutive blocks of one mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BlockSpan {
    /// The mirror that has the blocks.
    pub mirror: MirrorId,
    /// The index of the first block.
    pub start: u32,
    /// The index behind the last block.
    pub end: u32,
}

impl BlockSpan {
    /// The span of `count` blocks from `first` on.
    #[must_use]
    pub fn new(first: BlockNo, count: u32) -> BlockSpan {
        BlockSpan {
            mirror: first.mirror,
            start: first.index,
            end: first.index.saturating_add(count),
        }
    }

    /// The first block.
    #[must_use]
    pub fn first(self) -> BlockNo {
        BlockNo::new(self.mirror, self.start)
    }

    /// The number of blocks.
    #[must_use]
    pub fn count(self) -> u32 {
        self.end.saturating_sub(self.start)
    }

    /// All blocks, in order.
    pub fn blocks(self) -> impl Iterator<Item = BlockNo> {
        (self.start..self.end).map(move |index| BlockNo::new(self.mirror, index))
    }

    /// The blocks that lie in both spans, if there are any.
    #[must_use]
    pub fn overlap(self, other: BlockSpan) -> Option<BlockSpan> {
        let start = self.start.max(other.start);
        let end = self.end.min(other.end);
        (self.mirror == other.mirror && start < end).then_some(BlockSpan { start, end, ..self })
    }
}

/// One entry of the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostRun {
    /// Its blocks.
    pub span: BlockSpan,
    /// The inode that owns them. `None` if their tags are lost too, or if they have several owners.
    pub owner: Option<u64>,
    /// Whether only some of the blocks are lost. A read must tell which.
    pub is_coarse: bool,
    /// Whether a copy keeps an older version, which an administrator can accept.
    pub has_older: bool,
    /// Whether an administrator has acknowledged the loss.
    pub is_acknowledged: bool,
}

impl LostRun {
    /// Describes blocks that a node has just found to be lost.
    #[must_use]
    pub fn new(span: BlockSpan, owner: Option<u64>) -> LostRun {
        LostRun {
            span,
            owner,
            is_coarse: false,
            has_older: false,
            is_acknowledged: false,
        }
    }

    /// The blocks that are certainly lost.
    #[must_use]
    pub fn certain(&self) -> BlockSpan {
        if self.is_coarse {
            BlockSpan::new(self.span.first(), 1)
        } else {
            self.span
        }
    }

    fn part(mut self, start: u32, end: u32) -> Option<LostRun> {
        self.span.start = start;
        self.span.end = end;
        (start < end).then_some(self)
    }

    /// One run that stands for this one and for another one of its mirror.
    fn merged(self, next: LostRun) -> LostRun {
        LostRun {
            span: BlockSpan {
                mirror: self.span.mirror,
                start: self.span.start.min(next.span.start),
                end: self.span.end.max(next.span.end),
            },
            owner: self.owner.filter(|_| self.owner == next.owner),
            is_coarse: self.is_coarse || next.is_coarse || self.span.end != next.span.start,
            has_older: self.has_older || next.has_older,
            is_acknowledged: self.is_acknowledged && next.is_acknowledged,
        }
    }
}

/// See [`super::PoolCommand::LostBlocks`]. Add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LostBlockChange {
    /// A node has found lost blocks. Those that the list has already keep their state.
    Found(LostRun),
    /// These blocks are readable again, or free.
    Healed(BlockSpan),
    /// Says whether these blocks have an older version.
    HasOlder(BlockSpan, bool),
    /// An administrator has acknowledged the loss of these blocks.
    Acknowledged(BlockSpan),
}

/// A bounded list of lost blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostBlocks {
    runs: Vec<LostRun>,
}

impl LostBlocks {
    /// All runs, in the order of their blocks.
    #[must_use]
    pub fn runs(&self) -> &[LostRun] {
        &self.runs
    }

    /// Whether no block is lost.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// The runs of one file system.
    #[must_use]
    pub fn runs_of(&self, config: &Config, fs: FsId) -> Vec<LostRun> {
        let fs_of = |run: &LostRun| config.mirrors.get(&run.span.mirror).map(|info| info.fs);
        let runs = self.runs.iter().filter(|run| fs_of(run) == Some(fs));
        runs.copied().collect()
    }

    /// The runs that share blocks with a span.
    pub fn overlapping(&self, span: BlockSpan) -> impl Iterator<Item = &LostRun> {
        let is_before =
            |run: &LostRun| (run.span.mirror, run.span.end) <= (span.mirror, span.start);
        let rest = self.runs.iter().skip(self.runs.partition_point(is_before));
        rest.take_while(move |run| run.span.overlap(span).is_some())
    }

    /// Whether a block is lost, or lies in a coarse run.
    #[must_use]
    pub fn may_contain(&self, block: BlockNo) -> bool {
        self.overlapping(BlockSpan::new(block, 1)).next().is_some()
    }

    /// The parts of a finding that this list does not report yet. An acknowledged coarse run cannot
    /// tell an old loss from a new one, so a finding within it counts as new.
    #[must_use]
    pub fn news_in(&self, found: LostRun) -> Vec<LostRun> {
        let mut news = Vec::new();
        let mut start = found.span.start;
        for known in self.overlapping(found.span) {
            if !(known.is_coarse && known.is_acknowledged) {
                news.extend(found.part(start, known.span.start));
                start = known.span.end;
            }
        }
        news.extend(found.part(start, found.span.end));

        if found.is_coarse && !news.is_empty() {
            return vec![found];
        }
        news
    }

    /// Adds a finding.
    pub fn add(&mut self, found: LostRun) {
        self.apply(&[LostBlockChange::Found(found)]);
    }

    /// Makes some changes, and then brings the list back within its limit.
    pub fn apply(&mut self, changes: &[LostBlockChange]) {
        for change in changes {
            match *change {
                LostBlockChange::Found(found) => self.insert(found),
                LostBlockChange::Healed(span) => self.remove(span),
                LostBlockChange::HasOlder(span, has_older) => {
                    self.mark(span, &|run| run.has_older = has_older);
                }
                LostBlockChange::Acknowledged(span) => {
                    self.mark(span, &|run| run.is_acknowledged = true);
                }
            }
        }

        self.join_equal_neighbours();
        while self.runs.len() > RUNS_MAX
            && let Some(at) = self.closest_pair()
        {
            let next = self.runs.remove(at + 1);
            self.runs[at] = self.runs[at].merged(next);
        }
    }

    fn insert(&mut self, found: LostRun) {
        for mut new in self.news_in(found) {
            for known in self.overlapping(new.span) {
                new = new.merged(*known);
            }
            self.runs.retain(|run| run.span.overlap(new.span).is_none());
            let at = self.runs.partition_point(|run| run.span < new.span);
            self.runs.insert(at, new);
        }
    }

    fn remove(&mut self, span: BlockSpan) {
        for run in std::mem::take(&mut self.runs) {
            if run.certain().overlap(span).is_some() {
                self.runs.extend(run.part(run.span.start, span.start));
                self.runs.extend(run.part(span.end, run.span.end));
            } else {
                self.runs.push(run);
            }
        }
    }

    /// Changes the state of some blocks. A coarse run changes only as a whole.
    fn mark(&mut self, span: BlockSpan, change: &dyn Fn(&mut LostRun)) {
        for run in std::mem::take(&mut self.runs) {
            match run.span.overlap(span) {
                Some(span) if !run.is_coarse || span == run.span => {
                    let mut marked = LostRun { span, ..run };
                    change(&mut marked);
                    self.runs.extend(run.part(run.span.start, span.start));
                    self.runs.push(marked);
                    self.runs.extend(run.part(span.end, run.span.end));
                }
                _ => self.runs.push(run),
            }
        }
    }

    fn join_equal_neighbours(&mut self) {
        for run in std::mem::take(&mut self.runs) {
            match self.runs.last_mut() {
                Some(last) if last.part(last.span.end, run.span.end) == Some(run) => {
                    last.span.end = run.span.end;
                }
                _ => self.runs.push(run),
            }
        }
    }

    /// The position of the run that loses least by merging with the next one. Acknowledged runs
    /// merge last, because they may then be reported again.
    fn closest_pair(&self) -> Option<usize> {
        let cost = |(at, pair): (usize, &[LostRun])| {
            let merged = pair[0].merged(pair[1]);
            let stays_quiet = merged.is_acknowledged && !merged.is_coarse;
            let may_return = pair.iter().any(|run| run.is_acknowledged) && !stays_quiet;
            let gap = pair[1].span.start.saturating_sub(pair[0].span.end);
            (pair[0].span.mirror == pair[1].span.mirror).then_some((may_return, gap, at))
        };
        let (.., at) = self.runs.windows(2).enumerate().filter_map(cost).min()?;
        Some(at)
    }
}

impl Config {
    /// Drops the runs whose mirrors are gone.
    pub(super) fn settle_lost_blocks(&mut self) {
        let runs = &mut self.lost_blocks.runs;
        runs.retain(|run| self.mirrors.contains_key(&run.span.mirror));
    }
}

#[cfg(test)]
mod tests;
