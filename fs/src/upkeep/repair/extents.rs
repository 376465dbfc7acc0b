//! Rebuilds the tree of a file from its intact leaves, and the rest from the tags, which name each
//! block's owner and offset.
//!
//! The flag [`MENDED`] keeps programs and the collector away from the file until its tree is
//! complete, also after a crash.

use super::IsWhole;
use super::inodes::{own_parent, store};
use crate::error::{FsError, Result};
use crate::ops::{FileSystem, Work};
use crate::planted::{self, Bug};
use crate::store::archive::{Archive, ArchivePlace, Record, RepairMark};
use crate::store::extent::Run;
use crate::store::format::FILE_SIZE_MAX;
use crate::store::inode::{EMPTIED, FileKind, Ino, Inode, MENDED, RETURNED};
use crate::store::sweep::{Sizes, Sweep, TAGS_MAX};
use crate::store::transaction::Source;
use crate::store::{btree, extent};
use crate::upkeep::check::{Progress, damage};
use crate::upkeep::remains::{blocks_in_doubt, is_own_tag, marks_limit};
use cluster::{BLOCK_SIZE, BlockNo};
use sld::{Kind, Mode, Tag, each_dated_tag, each_tag};
use std::collections::{BTreeMap, BTreeSet};

/// Number of runs that one operation adds to a tree.
const RUNS_MAX: usize = 64;

/// The result of a search for a file's blocks.
pub(super) struct FoundExtents {
    /// The inode before the search.
    before: Inode,
    /// The runs that the file has given up, and that only snapshots need: each start with its end.
    kept: BTreeMap<BlockNo, BlockNo>,
    /// The runs according to the tags, in disk order.
    runs: Vec<Run>,
    /// Whether some tags are lost, so that the file may have further blocks.
    is_partial: bool,
}

impl FoundExtents {
    /// Adds a data block whose tag names the file, unless it is no part of the file now.
    fn add_block(&mut self, block: BlockNo, tag: Tag, marks_limit: u64) {
        let is_own = is_own_tag(&self.before, tag, marks_limit);
        let is_kept = self
            .kept
            .range(..=block)
            .next_back()
            .is_some_and(|(_, end)| block < *end);
        if !is_own || is_kept || tag.offset > FILE_SIZE_MAX / BLOCK_SIZE as u64 {
            return;
        }

        match self.runs.last_mut() {
            Some(last) if last.extent().end() == block && last.end() == tag.offset => last.len += 1,
            _ => self.runs.push(Run {
                at: tag.offset,
                start: block,
                len: 1,
                unwritten: false,
            }),
        }
    }
}

/// Whether a repair has replaced the inode, so that its size is unknown.
fn is_replaced(inode: &Inode) -> bool {
    inode.parents == [own_parent(inode.ino)] && inode.size == 0
}

/// A key of the old tree with its run. Without a run, the file's blocks up to the next key are
/// unknown.
type Known = (u64, Option<Run>);

/// The holes that a revert may have made.
#[derive(Default)]
struct FalseHoles {
    /// The last key of each leaf. The hole after its record is in doubt.
    after_keys: BTreeSet<u64>,
    /// The first block of the file that is not in doubt.
    end: u64,
}

/// Keeps the records that the tags confirm, and takes the other parts of the file from the tags.
/// That includes the `false_holes`. `tagged` is in disk order.
fn combine(records: &[Known], tagged: &[Run], false_holes: &FalseHoles) -> Vec<Run> {
    let is_confirmed = |run: &Run| {
        let around = tagged[..tagged.partition_point(|other| other.start <= run.start)].last();
        around
            .and_then(|around| around.clip(run.at, run.end()))
            .is_some_and(|same| {
                same == Run {
                    unwritten: false,
                    ..*run
                }
            })
    };

    let mut runs = Vec::new();
    let mut unknown = Vec::new();
    for (index, (key, run)) in records.iter().enumerate() {
        let end = records.get(index + 1).map_or(u64::MAX, |(next, _)| *next);
        match run.and_then(|run| run.clip(*key, end)).filter(is_confirmed) {
            Some(run) => {
                runs.push(run);
                if false_holes.after_keys.contains(key) {
                    unknown.push(run.end()..end.min(false_holes.end));
                }
            }
            None => unknown.push(*key..end),
        }
    }

    unknown.retain(|range| !range.is_empty());
    for run in tagged {
        let first = unknown.partition_point(|range| range.end <= run.at);
        let parts = unknown[first..].iter();
        runs.extend(parts.map_while(|range| run.clip(range.start, range.end)));
    }

    runs.sort_by_key(|run| run.at);
    runs
}

/// Adds a run to others in the order of the file.
fn append(runs: &mut Vec<Run>, run: Run) {
    match runs.last_mut() {
        Some(last) if last.is_continued_by(&run) => last.len += run.len,
        _ => runs.push(run),
    }
}

impl FileSystem {
    /// Keeps the block with the latest write wherever runs overlap. A crash can leak early data, or
    /// the blocks that it has replaced. Blocks of the same age all stay, except after a revert,
    /// when one is as good as another. The runs must be in the order of the file.
    async fn newest(&self, runs: Vec<Run>) -> Result<Vec<Run>> {
        let has_reverted = self.disk().awaits_repair();
        let winners_max = if has_reverted { 1 } else { usize::MAX };
        let mut later = runs.into_iter().peekable();
        let mut rivals = Vec::<Run>::new();
        let mut newest = Vec::new();
        let mut at = 0;
        while let Some(first) = rivals.first().or(later.peek()) {
            at = first.at.max(at);
            rivals.extend(std::iter::from_fn(|| later.next_if(|run| run.at <= at)));
            let end = rivals
                .iter()
                .map(Run::end)
                .chain(later.peek().map(|run| run.at))
                .fold(at + u64::from(TAGS_MAX), u64::min);
            let parts = Vec::from_iter(rivals.iter().filter_map(|run| run.clip(at, end)));
            if let [only] = parts[..] {
                append(&mut newest, only);
            } else {
                let mut dated = Vec::new();
                for part in parts {
                    let tags = each_dated_tag(self.disk(), part.extent()).await?;
                    // A block without a tag comes from the old tree, so it beats all leaked ones.
                    let counters = tags
                        .iter()
                        .map(|tag| tag.map_or(u64::MAX, |(_, counter)| counter));
                    dated.push((part, Vec::from_iter(counters)));
                }
                for (n, at) in (at..end).enumerate() {
                    let counter = |counters: &[u64]| counters.get(n).copied();
                    let latest = dated.iter().filter_map(|(_, tags)| counter(tags)).max();
                    let winners = dated.iter().filter(|(_, tags)| counter(tags) == latest);
                    let winners = winners.take(winners_max);
                    for block in winners.filter_map(|(part, _)| part.clip(at, at + 1)) {
                        append(&mut newest, block);
                    }
                }
            }

            at = end;
            rivals.retain(|run| run.end() > at);
        }

        Ok(newest)
    }

    /// Reads what is left of a closed file's tree.
    async fn old_records(&self, inode: &Inode) -> Result<(Vec<Known>, FalseHoles)> {
        let mut false_holes = FalseHoles {
            after_keys: BTreeSet::new(),
            end: blocks_in_doubt(self.disk(), inode),
        };
        let mut records = Vec::new();
        let mut next = Some(0);
        while let Some(from) = next {
            let _tokens = self.tokens(&[(inode.object(), Mode::Shared)]).await?;
            let visit = btree::visit(Source::disk(self.disk()), inode, from).await;
            next = visit.next;
            match damage(visit.leaf)? {
                Ok(leaf) => records.extend(
                    (0..leaf.len())
                        .filter(|index| leaf.key(*index) >= from)
                        .map(|index| {
                            (
                                leaf.key(index),
                                leaf.value(index).and_then(|value| {
                                    Run::decode(leaf.key(index), &value, inode).ok()
                                }),
                            )
                        }),
                ),
                Err(_) => records.push((from, None)),
            }

            if let Some((last_key, _)) = records.last().filter(|(key, _)| *key >= from) {
                false_holes.after_keys.insert(*last_key);
            }
        }

        Ok((records, false_holes))
    }

    /// The blocks of the old tree whose tags are lost. They must stay, or they would read as zeros.
    async fn untagged_runs(&self, records: &[Known]) -> Result<Vec<Run>> {
        let sizes = Sizes::of(self.disk());
        let mut untagged = Vec::new();
        for run in records.iter().filter_map(|(_, run)| *run) {
            if !sizes.contain(run.start, run.len) {
                continue;
            }
            let mut from = run.at;
            while let Some(part) = run.clip(from, from + u64::from(TAGS_MAX)) {
                let tags = each_tag(self.disk(), part.extent()).await?;
                for (tag, at) in tags.iter().zip(from..) {
                    if tag.is_none() {
                        untagged.extend(part.clip(at, at + 1));
                    }
                }
                from = part.end();
            }
        }
        Ok(untagged)
    }

    async fn kept_in_place(&self, ino: Ino) -> Result<BTreeMap<BlockNo, BlockNo>> {
        let _tokens = self.tokens(&[(ino.object(), Mode::Shared)]).await?;
        let source = Source::disk(self.disk());
        let mut kept = BTreeMap::new();
        if let Ok(Some(archive)) =
            damage(async { Archive::of(source, &self.load(source, ino).await?).await }.await)?
        {
            let stays = |record: &Record| {
                record.place == ArchivePlace::Stays && !planted::is(Bug::RepairIgnoresArchive)
            };
            let mut note = |record: Record| {
                if stays(&record) {
                    kept.insert(record.blocks.start, record.blocks.end());
                }
            };
            // Blocks of a damaged part count as the file's. If that makes the tags ambiguous, the
            // repair says so.
            let _ = damage(archive.visit(source, 0..u64::MAX, &mut note).await)?;
        }

        Ok(kept)
    }

    /// Sets the flag that keeps programs away from a file. Returns `None` if the file needs no
    /// search any more.
    async fn close_for_search(&self, ino: Ino) -> Result<Option<FoundExtents>> {
        let Ok((work, before)) = damage(self.edit(ino).await)? else {
            return Ok(None);
        };
        // A program may have replaced the contents by a small file since the check.
        let needs_tree = before.root().is_ok() || before.flags & EMPTIED != 0;
        if before.kind() != FileKind::File || !needs_tree {
            return Ok(None);
        }

        let closed = Inode {
            flags: before.flags | MENDED,
            ..before.clone()
        };
        store(work, &closed, &|| true).await?;
        self.mark_repair(ino, RepairMark::Rebuilt).await?;
        self.show_in_tags(ino).await?;
        let kept = self.kept_in_place(ino).await?;
        Ok(Some(FoundExtents {
            before,
            kept,
            runs: Vec::new(),
            is_partial: false,
        }))
    }

    /// Closes files to programs, and finds their blocks. The caller must pass each result to
    /// `rebuild_extents`.
    pub(super) async fn search_extents(
        &self,
        files: &BTreeSet<Ino>,
        progress: Progress<'_>,
    ) -> Result<BTreeMap<Ino, FoundExtents>> {
        let mut found = BTreeMap::new();
        for ino in files {
            if let Some(file) = self.close_for_search(*ino).await? {
                found.insert(*ino, file);
            }
        }

        // Early data has the tags of its file too, and its writer frees it when the link fails.
        let _lockout = if found.is_empty() {
            None
        } else {
            Some(self.disk().lock_out_early_data().await?)
        };

        let mut sweep = Sweep::new(self.disk());
        let marks_limit = marks_limit(self.disk());
        while !found.is_empty()
            && let Some(batch) = sweep.next(self.disk()).await?
        {
            for (start, tag) in batch.into_iter().filter(|(_, tag)| tag.kind == Kind::Data) {
                if let Some(file) = found.get_mut(&Ino(tag.owner)) {
                    file.add_block(start, tag, marks_limit);
                }
            }
            progress("searching for blocks", sweep.swept, sweep.sizes.blocks());
        }

        for file in found.values_mut() {
            file.is_partial = sweep.lost > 0;
        }
        Ok(found)
    }

    /// Replaces a file's tree, and opens the file to programs again. Keeps the old tree if the tags
    /// leave a doubt.
    pub(super) async fn rebuild_extents(
        &self,
        ino: Ino,
        found: Option<FoundExtents>,
        is_whole: IsWhole<'_>,
    ) -> Result<()> {
        let FoundExtents {
            before,
            mut runs,
            is_partial,
            ..
        } = found.ok_or(FsError::Stale)?;
        let has_tree = before.flags & EMPTIED == 0;
        let (records, false_holes) = if has_tree {
            self.old_records(&before).await?
        } else {
            (vec![(0, None)], FalseHoles::default())
        };
        if is_partial {
            runs.extend(self.untagged_runs(&records).await?);
            runs.sort_by_key(|run| run.start);
        }
        let runs = combine(&records, &runs, &false_holes);

        // A restore points back at older blocks, so their age proves nothing. But after a revert,
        // each version of a block is as good as another.
        let runs = if before.flags & RETURNED == 0 || self.disk().awaits_repair() {
            self.newest(runs).await?
        } else {
            runs
        };
        let (work, mut inode) = self.edit_again(&before).await?;
        if has_tree && runs.windows(2).any(|pair| pair[0].end() > pair[1].at) {
            inode.flags &= !MENDED;
            store(work, &inode, &|| true).await?;
            return Err(FsError::corrupt(
                ino.block(),
                "the tags of the file's blocks are ambiguous",
            ));
        }

        inode.flags |= EMPTIED;
        inode.make_tree();
        inode.blocks = runs.iter().map(|run| u64::from(run.len)).sum();
        store(work, &inode, is_whole).await?;
        let mut last = inode;
        for some in runs.chunks(RUNS_MAX) {
            let (mut work, mut inode) = self.edit_again(&last).await?;
            let after =
                extent::replace(&mut work.tx, &mut inode, some[0].at, u64::MAX, some, &[]).await?;
            inode.write(&mut work.tx, &after);
            work.commit().await?;
            last = inode;
        }

        let (work, mut inode) = self.edit_again(&last).await?;
        if is_replaced(&inode) {
            inode.size = runs
                .last()
                .map_or(0, |run| FILE_SIZE_MAX.min(run.end() * BLOCK_SIZE as u64));
        }

        inode.flags &= !(MENDED | EMPTIED);
        inode.data_version += 1;

        // A node that was cut off has lost the earlier steps, and is in a newer epoch.
        store(work, &inode, is_whole).await
    }

    /// Like `edit`, but fails if a node has begun to free the file since the last step. An orphan
    /// that nobody frees needs its repair, because the collector waits for that.
    async fn edit_again(&self, before: &Inode) -> Result<(Work<'_>, Inode)> {
        let (work, inode) = self.edit(before.ino).await?;
        let is_same_orphan = before.is_orphan() && inode.blocks == before.blocks;
        if inode.generation != before.generation || inode.is_orphan() && !is_same_orphan {
            Err(FsError::Stale)
        } else {
            Ok((work, inode))
        }
    }
}
