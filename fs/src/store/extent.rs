//! Where a file's blocks are on the disk: runs of blocks in the file's tree, keyed by their first
//! block within the file.
//!
//! Invariants:
//! - A record counts only up to the key of the next one. A crash in the middle of a change can
//!   leave a record that reaches further. The excess stays hidden, because a record is removed only
//!   after its predecessor was shortened. So a change first writes the records that appear or grow,
//!   then those that shrink, and removes records last.
//! - A record becomes durable after the data that it points to. A block is freed after the records
//!   that pointed to it.
//! - The contents of blocks beyond the end of the file are meaningless (`ops::data`).
//!
//! Excludes: bytes, sizes and times (`ops::data`); the tree (`btree`).

use super::archive::Record;
use super::btree;
use super::format::ExtentRecord;
use super::inode::Inode;
use super::transaction::{Source, Transaction};
use crate::error::{FsError, Result};
use crate::planted::{self, Bug};
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BlockNo};
use sld::{After, Disk, Extent, Kind, RUN_MAX, Tag, WriteId};
use std::collections::BTreeMap;
use std::ops::Range;

/// Flag of an inode: a truncation is unfinished, so records beyond the end of the file still point
/// to old data. They must be removed before the file grows.
pub const RESIDUE: u32 = 1;

/// Maximum number of records that one read of the tree returns.
const RECORDS_AT_ONCE: usize = 64;
/// Maximum number of runs that one operation removes.
const REMOVED_MAX: usize = 256;

/// Blocks that are contiguous both in the file and on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// First block within the file.
    pub at: u64,
    /// First block on the disk.
    pub start: BlockNo,
    /// Length in blocks, at least 1.
    pub len: u32,
    /// The blocks are reserved but read as zeros.
    pub unwritten: bool,
}

impl Run {
    /// The first block within the file after the run.
    pub fn end(&self) -> u64 {
        self.at.saturating_add(u64::from(self.len))
    }

    /// The disk block that holds the file's block `at`, which must be in the run.
    pub fn block(&self, at: u64) -> BlockNo {
        BlockNo::new(self.start.mirror, self.start.index + (at - self.at) as u32)
    }

    /// The part of the run within `from..to`, if there is one.
    #[must_use]
    pub fn clip(&self, from: u64, to: u64) -> Option<Run> {
        let first = self.at.max(from);
        let end = self.end().min(to);
        (first < end).then(|| Run {
            at: first,
            start: self.block(first),
            len: (end - first) as u32,
            unwritten: self.unwritten,
        })
    }

    /// The run's blocks on the disk.
    pub fn extent(&self) -> Extent {
        Extent {
            start: self.start,
            len: self.len,
        }
    }

    /// The written runs that these extents form in a row, from the file's block `at` on.
    pub(crate) fn in_sequence(mut at: u64, extents: &[Extent]) -> Vec<Run> {
        let mut runs = Vec::with_capacity(extents.len());
        for blocks in extents {
            let run = Run {
                at,
                start: blocks.start,
                len: blocks.len,
                unwritten: false,
            };
            at = run.end();
            runs.push(run);
        }
        runs
    }

    /// The blocks of a record about a file's data.
    pub(crate) fn of(record: &Record) -> Run {
        Run {
            at: record.offset,
            start: record.blocks.start,
            len: record.blocks.len,
            unwritten: false,
        }
    }

    /// The part of the run that lies in some blocks of the disk, if there is one.
    pub(crate) fn part_in(&self, blocks: Extent) -> Option<Run> {
        let start = self.start.max(blocks.start);
        let end = self.extent().end().min(blocks.end());
        (start < end).then(|| Run {
            at: self.at + u64::from(start.index - self.start.index),
            start,
            len: end.index - start.index,
            unwritten: self.unwritten,
        })
    }

    /// Whether some ascending runs have all its blocks, in the same places.
    pub(crate) fn is_among(&self, runs: &[Run]) -> bool {
        let inside = runs[runs.partition_point(|run| run.end() <= self.at)..]
            .iter()
            .map_while(|run| run.clip(self.at, self.end()));
        inside
            .filter(|part| self.clip(part.at, part.end()) == Some(*part))
            .map(|part| part.len)
            .sum::<u32>()
            == self.len
    }

    /// Whether another run follows this one, both in the file and on the disk.
    pub(crate) fn is_continued_by(&self, next: &Run) -> bool {
        self.end() == next.at
            && self.start.mirror == next.start.mirror
            && self.start.index.checked_add(self.len) == Some(next.start.index)
            && self.unwritten == next.unwritten
            && next.start.index.checked_add(next.len).is_some()
    }

    fn record(&self) -> ExtentRecord {
        ExtentRecord {
            start: self.start,
            len: self.len,
            flags: if self.unwritten {
                ExtentRecord::UNWRITTEN
            } else {
                0
            },
        }
    }

    pub(crate) fn decode(at: u64, value: &Bytes, inode: &Inode) -> Result<Run> {
        let bad = FsError::corrupt(inode.ino.block(), "a damaged extent");
        let record = ExtentRecord::decode(value).ok_or(bad)?;
        Ok(Run {
            at,
            start: record.start,
            len: record.len,
            unwritten: record.flags & ExtentRecord::UNWRITTEN != 0,
        })
    }
}

/// Reads the records with keys in `from..=to` and the one before them, in order. Their lengths are
/// as stored, not cut at the next key.
async fn records(source: Source<'_>, inode: &Inode, from: u64, to: u64) -> Result<Vec<Run>> {
    let mut runs: Vec<Run> = Vec::new();
    if let Some(before) = from.checked_sub(1)
        && let Some((at, value)) = btree::floor(source, inode, before).await?
    {
        runs.push(Run::decode(at, &value, inode)?);
    }

    let mut next = from;
    loop {
        // A later leaf may be damaged, and must not fail these records.
        let keys = next..to.saturating_add(1);
        let found = btree::range_in(source, inode, keys, RECORDS_AT_ONCE).await?;
        for (at, value) in &found {
            if *at > to {
                return Ok(runs);
            }
            runs.push(Run::decode(*at, value, inode)?);
        }
        match found.last() {
            Some((last, _)) if found.len() == RECORDS_AT_ONCE && *last < to => next = last + 1,
            _ => return Ok(runs),
        }
    }
}

/// Cuts each record at the key of the next one.
fn visible(records: &[Run]) -> impl Iterator<Item = Run> {
    records.iter().enumerate().filter_map(|(i, run)| {
        run.clip(run.at, records.get(i + 1).map_or(u64::MAX, |next| next.at))
    })
}

/// The runs within `from..to`, clipped to that range, in order and disjoint. Gaps between them are
/// holes.
pub(crate) async fn map(source: Source<'_>, inode: &Inode, from: u64, to: u64) -> Result<Vec<Run>> {
    if from >= to {
        return Ok(Vec::new());
    }
    let records = records(source, inode, from, to - 1).await?;
    let runs = Vec::from_iter(visible(&records).filter_map(|run| run.clip(from, to)));
    if may_have_false_holes(source.underlying(), inode) {
        Box::pin(check_holes(source, inode, from..to, &runs)).await?;
    }
    Ok(runs)
}

/// Whether the caller must distrust the holes between the leaves of a file. A run can reach from
/// one leaf into the range of the next, so a revert of only one of them can lose its end.
pub(crate) fn may_have_false_holes(disk: &dyn Disk, inode: &Inode) -> bool {
    let has_leaves = inode.root().is_ok_and(|root| root.level() > 0);
    has_leaves && disk.awaits_repair() && disk.refuses_torn_trees()
}

/// Fails if a hole among these blocks lies between two leaves. `runs` are the rest of the blocks.
async fn check_holes(
    source: Source<'_>,
    inode: &Inode,
    blocks: Range<u64>,
    runs: &[Run],
) -> Result<()> {
    let end = blocks.end.min(inode.size.div_ceil(BLOCK_SIZE as u64));
    let starts = std::iter::once(blocks.start).chain(runs.iter().map(Run::end));
    let ends = runs.iter().map(|run| run.at).chain([blocks.end]);
    for (hole, hole_end) in starts.zip(ends) {
        if hole >= hole_end.min(end) {
            continue;
        }

        let leaf = btree::leaf(source, inode, hole).await?;
        if leaf.begins_after(hole) || leaf.high.is_some() && leaf.ends_before(hole) {
            return Err(FsError::corrupt(leaf.block, btree::TORN));
        }
    }
    Ok(())
}

/// Fails if a block of these runs has another place in the same file. A reverted record can point
/// to a block that the file has freed and used again, and the disk checks only the owner. This
/// reads tags, but only between an accepted loss and its repair.
pub(crate) async fn check_places(
    disk: &dyn Disk,
    inode: &Inode,
    runs: impl Iterator<Item = Run>,
) -> Result<()> {
    if !disk.awaits_repair() {
        return Ok(());
    }

    for run in runs {
        for at in (run.at..run.end()).step_by(RUN_MAX as usize) {
            let count = (run.end() - at).min(RUN_MAX.into()) as u32;
            let tags = disk.tags(run.block(at), count).await?;
            let is_misplaced = |(at, tag): &(u64, Tag)| {
                let is_of_file =
                    tag.owner == inode.ino.0 && !matches!(tag.kind, Kind::Free | Kind::Kept);
                is_of_file && (tag.kind != Kind::Data || tag.offset != *at)
            };
            if let Some((at, _)) = (at..).zip(tags).find(is_misplaced) {
                return Err(FsError::corrupt(
                    run.block(at),
                    "the block holds another part of the file",
                ));
            }
        }
    }

    Ok(())
}

/// Walks through the runs of a file in order, from leaf to leaf.
pub(crate) struct Runs<'a> {
    inode: &'a Inode,
    /// The walk skips the runs that end at this block of the file, or before it.
    from: u64,
    /// The record before the cursor, with its stored length, until the walk has passed it.
    record: Option<Run>,
    cursor: btree::Cursor<'a>,
}

impl<'a> Runs<'a> {
    /// Begins with the run that holds block `from`, or with the first one after it.
    pub(crate) async fn at(source: Source<'a>, inode: &'a Inode, from: u64) -> Result<Runs<'a>> {
        let after = from.saturating_add(1);
        Ok(Runs {
            inode,
            from,
            record: before(source, inode, after).await?,
            cursor: btree::Cursor::at(source, inode, after).await?,
        })
    }

    pub(crate) async fn next_run(&mut self) -> Result<Option<Run>> {
        loop {
            let following = match self.cursor.next_entry(u64::MAX).await? {
                Some((at, value)) => Some(Run::decode(at, &value, self.inode)?),
                None => None,
            };
            let record = std::mem::replace(&mut self.record, following);
            let end = following.map_or(u64::MAX, |next| next.at);
            let run = record.and_then(|run| run.clip(run.at, end));
            let run = run.filter(|run| run.end() > self.from);
            if run.is_some() || following.is_none() {
                return Ok(run);
            }
        }
    }
}

/// The run that holds block `at`, or the first one after it.
pub(crate) async fn next(source: Source<'_>, inode: &Inode, at: u64) -> Result<Option<Run>> {
    Runs::at(source, inode, at).await?.next_run().await
}

/// The last run that begins before block `at`.
pub(crate) async fn before(source: Source<'_>, inode: &Inode, at: u64) -> Result<Option<Run>> {
    let Some(before) = at.checked_sub(1) else {
        return Ok(None);
    };
    match btree::floor(source, inode, before).await? {
        Some((key, value)) => Run::decode(key, &value, inode).map(Some),
        None => Ok(None),
    }
}

/// Returns `old` with its part in `from..to` replaced by `new`. Merges contiguous runs.
fn splice(old: &[Run], from: u64, to: u64, new: &[Run]) -> Vec<Run> {
    let mut all: Vec<Run> = Vec::with_capacity(old.len() + new.len() + 1);
    let mut done = 0;
    let before = old.iter().filter_map(|run| run.clip(0, from));
    let after = old.iter().filter_map(|run| run.clip(to, u64::MAX));
    for run in before.chain(new.iter().copied()).chain(after) {
        let Some(run) = run.clip(done, u64::MAX) else {
            continue;
        };
        done = run.end();
        match all.last_mut() {
            Some(last) if last.is_continued_by(&run) && last.len.checked_add(run.len).is_some() => {
                last.len += run.len
            }
            _ => all.push(run),
        }
    }

    all
}

/// Replaces the file's runs in `from..to` by `new`, which must be in order and within that range.
/// The new records come after `after`. The caller must then write the inode. Returns the edges for
/// writes that must come after the whole change.
///
/// # Errors
/// `NoSpace`, those of the disk, `Corrupt`. After an error the caller must not write the inode.
pub(crate) async fn replace(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    from: u64,
    to: u64,
    new: &[Run],
    after: &[After],
) -> Result<Vec<After>> {
    let old = records(tx.source(), inode, from, to).await?;
    let next = splice(&visible(&old).collect::<Vec<_>>(), from, to, new);
    let before: BTreeMap<u64, Run> = old.iter().map(|run| (run.at, *run)).collect();
    let mut written = Vec::new();

    // Write records that appear or grow first, then those that shrink, and remove records last. So
    // every block that the file keeps has a record, whatever part of the change is durable. A key
    // hides the rest of the record before it, so keys appear from right to left, and go from left
    // to right.
    let is_shrunk = |run: &Run| {
        before
            .get(&run.at)
            .is_some_and(|old| old.start == run.start && old.len > run.len)
    };
    let is_same = |run: &Run| before.get(&run.at) == Some(run);
    let (shrinking, growing): (Vec<&Run>, Vec<&Run>) = next
        .iter()
        .filter(|run| !is_same(run))
        .partition(|run| is_shrunk(run));
    for run in growing.into_iter().rev().chain(shrinking) {
        let edges = after_last(inode, after, &written)?;
        written.push(btree::insert(tx, inode, run.at, &run.record().encode(), 0, &edges).await?);
    }

    let going: Vec<u64> = before
        .keys()
        .filter(|at| !next.iter().any(|run| run.at == **at))
        .copied()
        .collect();
    for at in going {
        let edges = after_last(inode, after, &written)?;
        written.extend(btree::remove(tx, inode, at, &edges).await?);
    }
    Ok(edges(tx, inode, after, &written))
}

/// The edges for the next step of a change. A tree within its inode needs no order, because one
/// write has all steps.
fn after_last(inode: &Inode, after: &[After], written: &[WriteId]) -> Result<Vec<After>> {
    let has_leaves = inode.root()?.level() > 0 && !planted::is(Bug::UnorderedRecords);
    let previous = written.last().filter(|_| has_leaves).copied();
    Ok(after
        .iter()
        .copied()
        .chain(previous.map(After::Write))
        .collect())
}

/// Edges to all of these writes, except the newest write of the inode's own block: the next write
/// of that block replaces it.
fn edges(tx: &Transaction<'_>, inode: &Inode, after: &[After], written: &[WriteId]) -> Vec<After> {
    let own = tx.newest(inode.ino.block());
    let mut edges = after.to_vec();
    for id in written {
        let edge = After::Write(*id);
        if Some(*id) != own && !edges.contains(&edge) {
            edges.push(edge);
        }
    }
    edges
}

/// Blocks that a change removed from a file.
#[derive(Clone, Debug, Default)]
pub struct Removed {
    /// The removed blocks.
    pub extents: Vec<Extent>,
    /// Writes that must come before the blocks are freed, besides that of the inode.
    pub after: Vec<After>,
}

impl Removed {
    /// Writes the inode, and frees the blocks after that write.
    pub fn write_and_free(self, tx: &mut Transaction<'_>, inode: &Inode) {
        let written = inode.write(tx, &self.after);
        self.free(tx, inode, written);
    }

    /// Frees the blocks after a write of the inode, and returns the writes that do so.
    pub fn free(self, tx: &mut Transaction<'_>, inode: &Inode, written: WriteId) -> Vec<WriteId> {
        let mut after = self.after;
        after.push(After::Write(written));
        let mut frees = Vec::new();
        for extent in self.extents {
            frees.push(tx.free_run(inode.object(), extent, &after));
        }
        frees
    }

    fn add(&mut self, run: &Run, after: Vec<After>) {
        self.extents.push(run.extent());
        for edge in after {
            if !self.after.contains(&edge) {
                self.after.push(edge);
            }
        }
    }
}

/// Removes blocks in `from..to` from the file, the last ones first, and at most `max` of them. The
/// tree changes after `after`. The inode's block count is adjusted, but the caller must write the
/// inode and then call [`Removed::free`]. Returns the blocks, and whether none is left in the
/// range.
///
/// # Errors
/// Those of the disk; `Corrupt`; `NoSpace` if a node must be split. After an error the caller must
/// not write the inode.
pub(crate) async fn remove(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    from: u64,
    to: u64,
    max: u32,
    after: &[After],
) -> Result<(Removed, bool)> {
    let mut removed = Removed::default();
    let mut left = max;
    while let Some(end) = to.checked_sub(1) {
        let Some((at, value)) = btree::floor(tx.source(), inode, end).await? else {
            return Ok((removed, true));
        };
        let Some(run) = Run::decode(at, &value, inode)?.clip(from, to) else {
            return Ok((removed, true));
        };
        if left == 0 || removed.extents.len() == REMOVED_MAX {
            return Ok((removed, false));
        }

        let take = run.len.min(left);
        let Some(tail) = run.clip(run.end() - u64::from(take), run.end()) else {
            return Ok((removed, true));
        };

        check_places(tx.disk(), inode, [tail].into_iter()).await?;
        let edges = replace(tx, inode, tail.at, tail.end(), &[], after).await?;
        left -= take;
        inode.blocks = inode.blocks.saturating_sub(u64::from(take));
        removed.add(&tail, edges);
    }

    Ok((removed, true))
}

/// The blocks of some runs that hold contents, in order.
pub(crate) fn written_blocks(runs: &[Run]) -> impl Iterator<Item = BlockNo> {
    runs.iter()
        .filter(|run| !run.unwritten)
        .flat_map(|run| (run.at..run.end()).map(|at| run.block(at)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::MirrorId;

    fn run(at: u64, index: u32, len: u32) -> Run {
        Run {
            at,
            start: BlockNo::new(MirrorId(1), index),
            len,
            unwritten: false,
        }
    }

    #[test]
    fn splicing_splits_and_merges() {
        let old = [run(0, 100, 10), run(20, 300, 5)];
        assert_eq!(
            splice(&old, 3, 6, &[]),
            [run(0, 100, 3), run(6, 106, 4), run(20, 300, 5)]
        );
        assert_eq!(
            splice(&old, 10, 12, &[run(10, 110, 2)]),
            [run(0, 100, 12), run(20, 300, 5)]
        );
        assert_eq!(
            splice(&old, 18, 20, &[run(18, 298, 2)]),
            [run(0, 100, 10), run(18, 298, 7)]
        );
        assert_eq!(splice(&old, 0, 30, &[]), []);
        assert!(visible(&[run(0, 100, 10), run(5, 105, 2)]).eq([run(0, 100, 5), run(5, 105, 2)]));
    }

    #[test]
    fn clipping_moves_the_start() {
        assert_eq!(run(10, 50, 10).clip(12, 15), Some(run(12, 52, 3)));
        assert_eq!(run(10, 50, 10).clip(20, 25), None);
    }
}
