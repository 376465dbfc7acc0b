//! Finds the copies for snapshots whose records a revert has undone.
//!
//! The tag of such a *stray copy* still names its inode, its original block and its first snapshot.
//! Its age tells the last snapshot that it can serve, unless it is a [`LATE_COPY`].
//!
//! Excludes: the new records (`snapshots`).

use crate::error::Result;
use crate::ops::FileSystem;
use crate::store::archive::{LATE_COPY, window_of};
use crate::store::inode::Ino;
use crate::store::sweep::{Sweep, by_owner};
use crate::upkeep::check::{Progress, damage};
use cluster::BlockNo;
use cluster::config::SnapshotPoint;
use sld::{Disk, Extent, Kind, Tag, each_dated_tag};
use std::collections::BTreeMap;

/// Stray copies of adjacent blocks, within one window of the archive.
#[derive(Clone, Copy, Debug)]
struct StrayRun {
    originals: Extent,
    copies: BlockNo,
    /// The counter of the oldest copy. Only snapshots before it have seen the originals' contents.
    counter: u64,
    /// Whether they serve only their first snapshot, because their age proves nothing.
    is_late: bool,
}

/// The stray copies of one inode, by their first original and their first snapshot.
#[derive(Default)]
pub(super) struct StrayCopies {
    runs: BTreeMap<(BlockNo, SnapshotPoint), StrayRun>,
    /// The run that has got the last copy.
    latest: Option<(BlockNo, SnapshotPoint)>,
}

impl StrayCopies {
    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Adds a copy. They must come in the order of the disk.
    fn add(&mut self, copy: BlockNo, tag: Tag, counter: u64) {
        let original = BlockNo::unpack(tag.offset);
        let first = SnapshotPoint(tag.birth & !LATE_COPY);
        let is_late = tag.birth & LATE_COPY != 0;
        if let Some(key) = self.latest.filter(|(_, latest)| *latest == first)
            && let Some(run) = self.runs.get_mut(&key)
            && (run.originals.end(), run.counter, run.is_late) == (original, counter, is_late)
            && window_of(original) == window_of(run.originals.start)
            && copy == BlockNo::new(run.copies.mirror, run.copies.index + run.originals.len)
        {
            run.originals.len += 1;
            return;
        }

        let originals = Extent {
            start: original,
            len: 1,
        };
        let run = StrayRun {
            originals,
            copies: copy,
            counter,
            is_late,
        };
        self.runs.insert((original, first), run);
        self.latest = Some((original, first));
    }

    /// The copy that has a block's contents at a snapshot, with the first snapshot that it serves.
    pub(super) fn find(
        &self,
        block: BlockNo,
        snapshot: SnapshotPoint,
        counter: u64,
    ) -> Option<(SnapshotPoint, BlockNo)> {
        let keys = (window_of(block), SnapshotPoint(0))..=(block, snapshot);
        let mut found = None;
        for (&(start, first), run) in self.runs.range(keys) {
            let serves = first == snapshot || first < snapshot && !run.is_late;
            if block < run.originals.end() && serves && counter < run.counter {
                let index = run.copies.index + (block.index - start.index);
                found = found.max(Some((first, BlockNo::new(run.copies.mirror, index))));
            }
        }
        found
    }
}

/// The counters of those blocks of a sweep's batch that still have their tags.
pub(super) async fn counters_of(
    disk: &dyn Disk,
    batch: &[(BlockNo, Tag)],
) -> Result<Vec<(BlockNo, Tag, u64)>> {
    let Some(((start, _), (last, _))) = batch.first().zip(batch.last()) else {
        return Ok(Vec::new());
    };
    let span = Extent {
        start: *start,
        len: last.index - start.index + 1,
    };
    let tags = each_dated_tag(disk, span).await?;

    let mut dated = Vec::new();
    for (block, tag) in batch {
        if let Some(Some((now, counter))) = tags.get((block.index - start.index) as usize)
            && now == tag
        {
            dated.push((*block, *tag, *counter));
        }
    }
    Ok(dated)
}

impl FileSystem {
    /// Searches all tags for stray copies. No collector may run until the caller has used them.
    pub(super) async fn search_stray_copies(
        &self,
        progress: Progress<'_>,
    ) -> Result<BTreeMap<Ino, StrayCopies>> {
        let mut found = BTreeMap::<Ino, StrayCopies>::new();
        let mut sweep = Sweep::new(self.disk());
        while let Some(mut batch) = sweep.next(self.disk()).await? {
            batch.retain(|(_, tag)| tag.kind == Kind::Kept);
            for (owner, copies) in by_owner(&batch, self.first_block()) {
                // The check reports an owner that is still damaged.
                let leaks = damage(self.leaks(Ino(owner), &copies).await)?.unwrap_or_default();
                for (copy, tag, counter) in counters_of(self.disk(), &leaks).await? {
                    found.entry(Ino(owner)).or_default().add(copy, tag, counter);
                }
            }
            let total = sweep.sizes.blocks();
            progress("searching for the blocks of snapshots", sweep.swept, total);
        }
        Ok(found)
    }
}
