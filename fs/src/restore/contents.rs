//! Finds the blocks in which a file differs from its version in a snapshot. It reads no data:
//! extents and the archive tell.
//!
//! Invariant: a block that the snapshot has lost fails the file before anything changes it.

use crate::error::{FsError, Result};
use crate::planted::{self, Bug};
use crate::snapshot::visit_newer;
use crate::store::archive::{Archive, ArchivePlace, Record, mark};
use crate::store::extent::{self, Run};
use crate::store::inode::{Body, FileKind, Inode, RETURNED};
use crate::store::transaction::Source;
use cluster::BLOCK_SIZE;
use cluster::config::{LostRun, Snapshot, SnapshotPoint};
use sld::{DiskError, Extent, FlushTarget, Kind, RUN_MAX, each_dated_tag};
use std::collections::BTreeSet;
use std::ops::Range;

pub(super) const BS: u64 = BLOCK_SIZE as u64;

/// The changes that give a file its old contents, after it has got its old size. All ranges count
/// blocks.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Steps {
    /// The ranges whose blocks must go. This comes first.
    pub(super) punched: Vec<Range<u64>>,
    /// The old runs that the file can have back.
    pub(super) pointed: Vec<Run>,
    /// The records of the copies whose contents can return into the file's blocks.
    pub(super) returned: Vec<Record>,
    /// The ranges that need ordinary writes.
    pub(super) copied: Vec<Range<u64>>,
    /// The number of blocks among those that the file lacks.
    pub(super) fresh: u64,
    /// The number of blocks that earlier restores have returned for other snapshots. An overwrite
    /// copies them.
    pub(super) shared: u64,
}

pub(super) fn total(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

fn extend(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if last.end == range.start => last.end = range.end,
        _ => ranges.push(range),
    }
}

/// The part of a range that one of some ascending runs has.
fn run_in(runs: &[Run], range: &Range<u64>) -> Option<Run> {
    runs.get(runs.partition_point(|run| run.end() <= range.start))?
        .clip(range.start, range.end)
}

async fn runs_of(source: Source<'_>, file: &Inode) -> Result<Vec<Run>> {
    if matches!(file.body, Body::Tree(_)) {
        extent::map(source, file, 0, u64::MAX).await
    } else {
        Ok(Vec::new())
    }
}

/// A file as a snapshot has it.
pub(super) struct Old<'a> {
    inode: &'a Inode,
    snapshot: SnapshotPoint,
    /// The snapshot's counter. Older leaves of the archive have none of its records.
    counter: u64,
    runs: Vec<Run>,
}

impl<'a> Old<'a> {
    pub(super) async fn read(
        view: Source<'_>,
        inode: &'a Inode,
        snapshot: &Snapshot,
    ) -> Result<Self> {
        inode.require_repaired()?;
        let runs = if inode.kind() == FileKind::File {
            runs_of(view, inode).await?
        } else {
            Vec::new()
        };
        Ok(Old {
            inode,
            snapshot: snapshot.number,
            counter: snapshot.counter,
            runs,
        })
    }

    /// The parts of its runs that hold the file's bytes.
    fn written(&self) -> impl Iterator<Item = Run> {
        let end = self.inode.size.div_ceil(BS);
        let runs = self.runs.iter().filter(|run| !run.unwritten);
        runs.filter_map(move |run| run.clip(0, end))
    }

    /// Fails if the snapshot needs one of the lost blocks. It reads just those, because the
    /// snapshot may have a copy, and a coarse run also has intact blocks.
    pub(super) async fn require_none_of(&self, view: Source<'_>, lost: &[LostRun]) -> Result<()> {
        let mut listed = Vec::new();
        for run in self.written() {
            let parts = lost.iter().filter_map(|lost| {
                run.part_in(Extent {
                    start: lost.span.first(),
                    len: lost.span.count(),
                })
            });
            listed.extend(parts);
        }

        for run in listed {
            for at in (run.at..run.end()).step_by(RUN_MAX as usize) {
                let end = run.end().min(at + u64::from(RUN_MAX));
                let blocks = Vec::from_iter((at..end).map(|at| run.block(at)));
                let disk = view.underlying();
                disk.read_many(self.inode.object(), &blocks).await?;
            }
        }
        Ok(())
    }

    /// Fails unless each block has a copy, the mark of a return, or a tag from before the snapshot.
    /// An archive that has lost a block or a record cannot tell that by itself.
    async fn require_all_blocks(&self, source: Source<'_>, kept: &[Record]) -> Result<()> {
        let disk = source.underlying();
        // The tags must show this node's own changes.
        let own = [FlushTarget::Object(self.inode.object())];
        match disk.flush_under_tokens(&own).await {
            // An earlier loss of a program is no failure of the restore.
            Ok(()) | Err(DiskError::Lost) => {}
            Err(error) => return Err(error.into()),
        }

        let mut copied = BTreeSet::new();
        let mut marks = BTreeSet::new();
        for record in kept {
            let blocks = record.blocks.blocks();
            if record.place == ArchivePlace::Returned {
                let mark = mark(self.inode.generation, record.first);
                marks.extend(blocks.map(|block| (block, mark)));
            } else {
                copied.extend(blocks);
            }
        }

        for run in self.written() {
            let tags = each_dated_tag(disk, run.extent()).await?;
            for (block, dated) in run.extent().blocks().zip(tags) {
                let is_old = dated.is_some_and(|(tag, counter)| {
                    (tag.kind, tag.owner) == (Kind::Data, self.inode.ino.0)
                        && (counter <= self.counter || marks.contains(&(block, tag.birth)))
                });
                if !is_old && !copied.contains(&block) {
                    return Err(FsError::corrupt(block, "the snapshot has lost this block"));
                }
            }
        }
        Ok(())
    }

    /// The steps that fill a new file.
    pub(super) fn steps_for_copy(&self) -> Steps {
        let mut steps = self.compare(&[], &[], false);
        if self.inode.kind() == FileKind::File
            && matches!(self.inode.body, Body::Inline(_))
            && self.inode.size > 0
        {
            steps.copied.push(0..1);
        }
        steps
    }

    /// The steps for the same inode as it is now.
    ///
    /// # Errors
    /// `Corrupt` if the snapshot has lost a block of the file; those of the disk.
    pub(super) async fn steps_for(&self, source: Source<'_>, now: &Inode) -> Result<Steps> {
        let mut steps = Steps::default();
        if now.kind() != FileKind::File {
            return Ok(steps);
        }

        // A file that is small enough for its inode needs at most one write.
        if matches!(self.inode.body, Body::Inline(_))
            || matches!(now.body, Body::Inline(_)) && self.inode.size <= BS / 2
        {
            if self.inode.size > 0 && self.inode.body != now.body {
                steps.copied.push(0..1);
            }
            return Ok(steps);
        }

        let mut overwritten = Vec::new();
        let mut returned = Vec::new();
        let mut has_losses = false;
        let mut shared = 0;
        if let Some(archive) = Archive::of(source, now).await? {
            let mut note =
                |record: Record| match (record.kind, record.place, record.serves(self.snapshot)) {
                    (Kind::Data, ArchivePlace::Copy(_), true) => overwritten.push(record),
                    (_, ArchivePlace::Lost, true) => has_losses = true,
                    (_, ArchivePlace::Returned, true) => returned.push(record),
                    (_, ArchivePlace::Returned, false) => shared += u64::from(record.blocks.len),
                    _ => {}
                };
            // The records of returned blocks may have any age.
            let has_returned = now.flags & RETURNED != 0;
            let counter = if has_returned { 0 } else { self.counter };
            Box::pin(visit_newer(
                source.underlying(),
                &archive,
                counter,
                &mut note,
            ))
            .await?;
        }

        if has_losses && !planted::is(Bug::LostBlockIsUnchanged) {
            let kept = [&overwritten[..], &returned[..]].concat();
            Box::pin(self.require_all_blocks(source, &kept)).await?;
        }

        overwritten.sort_by_key(|record| record.offset);
        Ok(Steps {
            shared,
            ..self.compare(&runs_of(source, now).await?, &overwritten, true)
        })
    }

    /// Whether the snapshot shows all blocks of a record.
    fn shows(&self, record: &Record) -> bool {
        Run::of(record).is_among(&self.runs)
            && Run::of(record).end() <= self.inode.size.div_ceil(BS)
    }

    /// `overwritten` has the records of the snapshot's blocks that have other contents now, in the
    /// order of the file. Only the same inode `points_back` at them, because blocks keep their
    /// owner.
    fn compare(&self, live: &[Run], overwritten: &[Record], points_back: bool) -> Steps {
        let mut steps = Steps::default();
        let end = self.inode.size.div_ceil(BS);
        let mut returned = Vec::new();
        let mut reach = 0;
        for record in overwritten
            .iter()
            .filter(|record| points_back && self.shows(record) && Run::of(record).is_among(live))
        {
            // After a crash, two records can serve one block.
            if record.offset >= reach {
                reach = Run::of(record).end();
                returned.push(Run::of(record));
                steps.returned.push(*record);
            }
        }

        let all = self
            .runs
            .iter()
            .chain(live)
            .copied()
            .chain(overwritten.iter().map(Run::of));
        let ends = Vec::from_iter(BTreeSet::from_iter(
            all.flat_map(|run| [run.at, run.end()]).chain([end]),
        ));
        let mut records = overwritten.iter().peekable();
        let mut reach = 0;

        for range in ends.windows(2).map(|pair| pair[0]..pair[1]) {
            while let Some(record) = records.next_if(|record| record.offset <= range.start) {
                reach = reach.max(Run::of(record).end());
            }

            let then = run_in(&self.runs, &range);
            let now = run_in(live, &range);
            let is_overwritten = range.start < reach;
            match then.filter(|then| !then.unwritten && range.start < end) {
                None if now.is_none_or(|now| now.unwritten && then.is_some()) => {}
                None => extend(&mut steps.punched, range),
                Some(_)
                    if run_in(&returned, &range).is_some() || then == now && !is_overwritten => {}
                Some(then) if points_back && !is_overwritten => {
                    steps.pointed.push(then);
                    if now.is_some() {
                        extend(&mut steps.punched, range.clone());
                    }
                }
                Some(then) => {
                    steps.fresh += if now.is_none() { then.len.into() } else { 0 };
                    extend(&mut steps.copied, range);
                }
            }
        }

        steps
    }
}

impl Steps {
    pub(super) fn is_empty(&self) -> bool {
        self.punched.is_empty()
            && self.pointed.is_empty()
            && self.returned.is_empty()
            && self.copied.is_empty()
    }

    /// The number of blocks whose contents return.
    pub(super) fn returning(&self) -> u64 {
        self.returned
            .iter()
            .map(|record| u64::from(record.blocks.len))
            .sum()
    }
}
