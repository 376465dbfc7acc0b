//! Makes the archives true again after a revert.
//!
//! An overwrite under a snapshot changes the block, its copy, the archive and the inode. These can
//! lie in different mirrors, so a revert can keep the overwrite and undo the rest. The snapshot
//! then cannot read the block, and a restore would take the file for unchanged. So this step
//! follows each snapshot's pointers. A changed block without a record gets its stray copy back. If
//! that has reverted too, the archive records the loss, and the check reports it from then on.
//!
//! Invariant: a stray copy gets at most one record. So an inode's newest snapshot comes first, and
//! its record also serves the older ones.

use super::inodes::commit;
use super::stray_copies::{StrayCopies, counters_of};
use super::{Change, IsWhole, Tried};
use crate::error::{FsError, Result, present};
use crate::ops::{FileSystem, Locks, Work, attribute_blocks, load_even_removed};
use crate::store::archive::{Archive, ArchivePlace, OldContents, Record, RepairMark, WINDOW};
use crate::store::btree::{self, Rooted};
use crate::store::extent::{self, Run};
use crate::store::inode::{FileKind, Ino, RETURNED};
use crate::store::parents;
use crate::store::sweep::{Sweep, TAGS_MAX};
use crate::store::transaction::{Duty, Source};
use crate::upkeep::check::{Progress, damage};
use crate::upkeep::frozen::Frozen;
use cluster::config::{Snapshot, SnapshotPoint};
use cluster::{BLOCK_SIZE, BlockNo};
use lru::LruCache;
use sld::{After, Disk, DiskError, Extent, Kind, Mode, each_dated_tag, each_tag};
use std::collections::BTreeMap;
use std::num::NonZeroUsize;

/// The number of inodes whose finished snapshots the search remembers. It repeats the work for
/// others.
const FINISHED_MAX: NonZeroUsize = NonZeroUsize::new(1 << 16).unwrap();

/// The record for a block without a copy, for one snapshot.
fn lost(block: BlockNo, snapshot: SnapshotPoint, kind: Kind, offset: u64) -> Record {
    Record {
        blocks: Extent {
            start: block,
            len: 1,
        },
        first: snapshot,
        last: snapshot,
        place: ArchivePlace::Lost,
        kind,
        offset,
    }
}

/// Adds the record of one copied block to others, and joins it to the last one if it can.
fn append(records: &mut Vec<Record>, next: Record) {
    if let Some(last) = records.last_mut()
        && let (ArchivePlace::Copy(copies), ArchivePlace::Copy(copy)) = (last.place, next.place)
        && copy == BlockNo::new(copies.mirror, copies.index + last.blocks.len)
        && last.absorb(&Record {
            place: last.place,
            ..next
        })
    {
        return;
    }
    records.push(next);
}

/// The limit below which a snapshot has other blocks than the version that was examined last.
#[derive(Clone, Copy, Default)]
struct Oldest {
    /// The first snapshot that has the same inode, and the same copies.
    number: SnapshotPoint,
    /// The counter of the newest block that needs no copy.
    counter: u64,
}

/// The repair of one inode's archive.
struct Mender<'a> {
    fs: &'a FileSystem,
    is_whole: IsWhole<'a>,
    ino: Ino,
    strays: &'a StrayCopies,
    /// The counter of the newest block in each run whose tags have all fitted. Most runs are the
    /// same in all snapshots, so this saves most reads.
    counters: BTreeMap<(u64, BlockNo, u32), u64>,
    oldest: Oldest,
}

/// Tells the caller of `find_copies` whether it has added a record, and whether a copy is lost.
#[derive(Default)]
struct Found {
    has_added: bool,
    has_lost: bool,
}

impl<'a> Mender<'a> {
    /// Mends the inode for some snapshots, which must ascend. Returns whether one has lost a part.
    async fn mend(&mut self, snapshots: &[&Snapshot]) -> Result<bool> {
        let mut gaps = Vec::<(SnapshotPoint, SnapshotPoint)>::new();
        let mut is_in_gap = false;
        let mut whole_since = None::<Oldest>;
        for snapshot in snapshots.iter().rev() {
            // Most snapshots share their version of an inode, so it needs only one walk.
            let is_known = whole_since.is_some_and(|oldest| {
                oldest.number <= snapshot.number && oldest.counter <= snapshot.counter
            });
            if is_known {
                continue;
            }

            let is_whole = self.mend_version(snapshot).await?;
            whole_since = is_whole.then_some(self.oldest);
            match gaps.last_mut() {
                _ if is_whole => {}
                Some((first, _)) if is_in_gap => *first = snapshot.number,
                _ => gaps.push((snapshot.number, snapshot.number)),
            }
            is_in_gap = !is_whole;
        }

        for (first, last) in &gaps {
            self.record_gap(*first, *last).await?;
        }
        if !gaps.is_empty() {
            self.fs.mark_repair(self.ino, RepairMark::Gap).await?;
        }
        Ok(!gaps.is_empty())
    }

    /// Follows all pointers of the inode's version in a snapshot. Returns whether it is whole.
    async fn mend_version(&mut self, snapshot: &Snapshot) -> Result<bool> {
        let view = Frozen::despite_lapses(self.fs.shared_disk(), snapshot);
        let view = Source::disk(&view);
        let ino = self.ino;

        let load = || async { present(load_even_removed(view, ino).await) };
        let old = match self.read(snapshot, Kind::Inode, 0, load).await? {
            Some(Some(old)) => old,
            Some(None) => {
                self.oldest.number = snapshot.number;
                return Ok(true);
            }
            None => return Ok(false),
        };
        self.oldest = Oldest {
            number: old.age.since.next(),
            counter: 0,
        };

        let attachments = || async {
            parents::all(view, &old).await?;
            attribute_blocks(view, &old).await
        };
        let attachments = self.read(snapshot, Kind::Attribute, 0, attachments).await?;
        let mut is_whole = attachments.is_some();
        let overflow = old.overflow.iter().copied().map(BlockNo::unpack);
        for block in overflow.chain(attachments.into_iter().flatten()) {
            self.date_structure(snapshot, block).await?;
        }

        // A file's run can reach beyond its leaf, so all leaves come before the data.
        let mut ranges = Vec::new();
        let mut next = old.root().is_ok().then_some(0);
        while let Some(from) = next {
            let leaf = || btree::leaf(view, &old, from);
            let leaf = self.read(snapshot, old.node_kind(), from, leaf).await?;
            let visit = btree::visit(view, &old, from).await;
            for block in visit.entered {
                self.date_structure(snapshot, block).await?;
            }
            next = visit.next;
            match leaf {
                Some(_) => ranges.push(from..next.unwrap_or(u64::MAX)),
                None => is_whole = false,
            }
        }
        if old.kind() != FileKind::File {
            return Ok(is_whole);
        }

        let end = old.size.div_ceil(BLOCK_SIZE as u64);
        for range in ranges {
            let runs = extent::map(view, &old, range.start, range.end.min(end)).await;
            let Ok(runs) = damage(runs)? else {
                is_whole = false;
                continue;
            };
            for run in runs.iter().filter(|run| !run.unwritten) {
                let mut from = run.at;
                while let Some(part) = run.clip(from, from + u64::from(TAGS_MAX)) {
                    is_whole &= self.mend_run(snapshot, part).await?;
                    from = part.end();
                }
            }
        }
        Ok(is_whole)
    }

    /// Reads a structure of a snapshot, and gives it the stray copies that it needs. Returns `None`
    /// if it stays unreadable.
    async fn read<T, Reading: Future<Output = Result<T>>>(
        &self,
        snapshot: &Snapshot,
        kind: Kind,
        offset: u64,
        read: impl Fn() -> Reading,
    ) -> Result<Option<T>> {
        loop {
            let block = match damage(read().await)? {
                Ok(structure) => return Ok(Some(structure)),
                Err(FsError::Disk(DiskError::Corrupt(block))) => block,
                Err(_) => return Ok(None),
            };
            let changed = [lost(block, snapshot.number, kind, offset)];
            if !self.find_copies(snapshot, &changed).await?.has_added {
                return Ok(None);
            }
        }
    }

    /// Finds out since when the snapshots have a block of a structure.
    async fn date_structure(&mut self, snapshot: &Snapshot, start: BlockNo) -> Result<()> {
        let block = Extent { start, len: 1 };
        let tags = each_dated_tag(self.fs.disk(), block).await;
        let tags = damage(tags.map_err(FsError::from))?.unwrap_or_default();
        match tags.first() {
            Some(Some((tag, counter)))
                if tag.owner == self.ino.0 && *counter <= snapshot.counter =>
            {
                self.oldest.counter = self.oldest.counter.max(*counter);
                Ok(())
            }
            _ => self.date_copies(snapshot, block).await,
        }
    }

    /// Finds out since when the snapshots have their copies among some blocks.
    async fn date_copies(&mut self, snapshot: &Snapshot, blocks: Extent) -> Result<()> {
        let _tokens = self.fs.tokens(&[(self.ino.object(), Mode::Shared)]).await?;
        let source = Source::disk(self.fs.disk());
        let inode = load_even_removed(source, self.ino).await?;
        if let Some(archive) = Archive::of(source, &inode).await? {
            for (_, record) in archive.overlapping(source, blocks).await? {
                if record.serves(snapshot.number) {
                    self.oldest.number = self.oldest.number.max(record.first);
                }
            }
        }
        Ok(())
    }

    /// Returns whether a snapshot has all blocks of a run, after it has got their stray copies.
    async fn mend_run(&mut self, snapshot: &Snapshot, run: Run) -> Result<bool> {
        let key = (run.at, run.start, run.len);
        if let Some(newest) = self.counters.get(&key)
            && *newest <= snapshot.counter
        {
            self.oldest.counter = self.oldest.counter.max(*newest);
            return Ok(true);
        }

        let tags = each_dated_tag(self.fs.disk(), run.extent()).await;
        let Ok(tags) = damage(tags.map_err(FsError::from))? else {
            return Ok(false);
        };
        let mut newest = 0;
        let mut changed = Vec::new();
        for (at, dated) in (run.at..).zip(tags) {
            // The cluster lists a block without a tag as lost, and names its snapshots.
            let Some((tag, counter)) = dated else {
                continue;
            };
            let is_in_place = (tag.kind, tag.owner, tag.offset) == (Kind::Data, self.ino.0, at);
            let counter = if is_in_place { counter } else { u64::MAX };
            if counter > snapshot.counter {
                changed.push(lost(run.block(at), snapshot.number, Kind::Data, at));
            } else {
                self.oldest.counter = self.oldest.counter.max(counter);
            }
            newest = newest.max(counter);
        }
        self.counters.insert(key, newest);

        let mut is_whole = true;
        for some in changed.chunks(WINDOW as usize) {
            is_whole &= !self.find_copies(snapshot, some).await?.has_lost;
        }
        if !changed.is_empty() {
            self.date_copies(snapshot, run.extent()).await?;
        }
        Ok(is_whole)
    }

    /// Gives records to those of some changed blocks that have none, but a stray copy. The blocks
    /// must ascend.
    async fn find_copies(&self, snapshot: &Snapshot, changed: &[Record]) -> Result<Found> {
        let ino = self.ino;
        let blocks = Vec::from_iter(changed.iter().map(|record| record.blocks.start));
        let tokens = self.fs.tokens(&[(ino.object(), Mode::Shared)]).await?;
        let source = Source::disk(self.fs.disk());
        let inode = load_even_removed(source, ino).await?;
        let mut known = match Archive::of(source, &inode).await? {
            Some(archive) => archive.copies(source, &blocks, snapshot.number).await?,
            None => vec![None; blocks.len()],
        };
        let has_returned = self.confirm_returns(&blocks, &mut known).await?;
        drop(tokens);
        if has_returned && inode.flags & RETURNED == 0 {
            self.flag_returns().await?;
        }

        // Below level 15, no tag tells a late copy from an ordinary one.
        let is_data = changed.iter().any(|record| record.kind == Kind::Data);
        let may_be_late = is_data && inode.flags & RETURNED != 0;
        let is_usable = |(first, _): &(SnapshotPoint, BlockNo)| {
            *first > inode.age.born && (*first == snapshot.number || !may_be_late)
        };
        let mut found = Found::default();
        let mut records = Vec::new();
        for (record, _) in changed.iter().zip(known).filter(|(_, at)| at.is_none()) {
            let block = record.blocks.start;
            let stray = self.strays.find(block, snapshot.number, snapshot.counter);
            let Some((first, copy)) = stray.filter(is_usable) else {
                found.has_lost = true;
                continue;
            };
            let place = ArchivePlace::Copy(copy);
            append(
                &mut records,
                Record {
                    first,
                    place,
                    ..*record
                },
            );
        }

        if !records.is_empty() {
            let (mut work, mut archive) = self.edit_archive().await?;
            for record in &records {
                archive.add(&mut work.tx, record, &[]).await?;
            }
            commit(work, self.is_whole).await?;
            found.has_added = true;
        }
        Ok(found)
    }

    /// Forgets the returns of a restore that the blocks themselves do not show. Returns whether any
    /// is left. The blocks must ascend within one run.
    async fn confirm_returns(
        &self,
        blocks: &[BlockNo],
        known: &mut [Option<OldContents>],
    ) -> Result<bool> {
        let is_returned = |place: &Option<_>| matches!(place, Some(OldContents::Returned(_)));
        let Some((&start, last)) = blocks.first().zip(blocks.last()) else {
            return Ok(false);
        };
        if !known.iter().any(is_returned) {
            return Ok(false);
        }

        let len = last.index - start.index + 1;
        let tags = each_tag(self.fs.disk(), Extent { start, len }).await?;
        for (block, place) in blocks.iter().zip(&mut *known) {
            let tag = tags.get((block.index - start.index) as usize);
            let facts = tag.copied().flatten().map(|tag| (tag.kind, tag.birth));
            if let Some(OldContents::Returned(mark)) = *place
                && facts != Some((Kind::Data, mark))
            {
                *place = None;
            }
        }
        Ok(known.iter().any(is_returned))
    }

    /// Gives the inode the flag back without which the next write would destroy returned contents.
    async fn flag_returns(&self) -> Result<()> {
        let mut locks = Locks::new([(self.ino.object(), Mode::Exclusive)]);
        let mut work = self.fs.begin_for(Duty::Bare, &mut locks).await?;
        let mut inode = load_even_removed(work.tx.source(), self.ino).await?;
        inode.flags |= RETURNED;
        inode.write(&mut work.tx, &[]);
        commit(work, self.is_whole).await
    }

    /// Records that some snapshots lack a part of the inode. The record names the archive's root,
    /// which never has a copy, because a torn tree or a million lost blocks have no better name.
    async fn record_gap(&self, first: SnapshotPoint, last: SnapshotPoint) -> Result<()> {
        let (mut work, mut archive) = self.edit_archive().await?;
        let gap = Record {
            last,
            ..lost(archive.home(), first, Kind::Data, 0)
        };
        let known = archive.overlapping(work.tx.source(), gap.blocks).await?;
        if known.iter().any(|(_, record)| *record == gap) {
            return Ok(());
        }

        archive.add(&mut work.tx, &gap, &[]).await?;
        commit(work, self.is_whole).await
    }

    /// Begins a change of the inode's archive. Makes a new one if the old one has reverted.
    async fn edit_archive(&self) -> Result<(Work<'a>, Archive)> {
        let mut locks = Locks::new([(self.ino.object(), Mode::Exclusive)]);
        let mut work = self.fs.begin_for(Duty::Bare, &mut locks).await?;
        let mut inode = load_even_removed(work.tx.source(), self.ino).await?;
        if let Some(archive) = Archive::of(work.tx.source(), &inode).await? {
            return Ok((work, archive));
        }

        let home = work.tx.alloc(Some(self.ino.block()), 1).await?.start;
        let archive = Archive::empty(&inode, home);
        let root = work.tx.push(archive.write_root(&[]));
        inode.age.archive = Some(home);
        let pointer = inode.write(&mut work.tx, &[After::Write(root)]);
        // The newest version of an archive's root must imply the inode's pointer to it.
        work.tx.push(archive.write_root(&[After::Write(pointer)]));
        Ok((work, archive))
    }
}

/// The search for the inodes that a revert may have hurt in snapshots.
struct Search<'a> {
    fs: &'a FileSystem,
    is_whole: IsWhole<'a>,
    /// Reads the inodes without tokens, because most of them need nothing.
    stored: Frozen,
    /// The newest snapshot that is done, for the inodes that were met last.
    finished: LruCache<Ino, SnapshotPoint>,
    tried: BTreeMap<Ino, Result<()>>,
}

impl Search<'_> {
    /// Mends an inode whose contents have a block with this counter. A lack of space or further
    /// damage fails only this inode, because the mirrors must open again.
    async fn visit(&mut self, ino: Ino, counter: u64, strays: &StrayCopies) -> Result<()> {
        let outcome = match Box::pin(self.mend(ino, counter, strays)).await {
            Ok(false) | Err(FsError::Stale) => return Ok(()),
            Ok(true) => Ok(()),
            Err(error) if error.is_damage() || error == FsError::NoSpace => Err(error),
            Err(error) => return Err(error),
        };
        self.tried.insert(ino, outcome);
        Ok(())
    }

    /// Returns whether a snapshot has lost a part of the inode.
    async fn mend(&mut self, ino: Ino, counter: u64, strays: &StrayCopies) -> Result<bool> {
        let fs = self.fs;
        let inode = load_even_removed(Source::disk(&self.stored), ino).await?;
        if inode.is_quota_file() {
            return Ok(false);
        }

        let snapshots = fs.disk().snapshots();
        let finished = self.finished.get(&ino).copied().unwrap_or(inode.age.born);
        let unfinished = finished.next()..=inode.age.until.unwrap_or(snapshots.made);
        let mut due = Vec::new();
        let mut hides_change = false;
        for snapshot in &snapshots.all {
            if !unfinished.contains(&snapshot.number) || !snapshot.covers(inode.place()) {
                continue;
            }
            let is_known_as_changed = snapshot.number <= inode.age.since;
            let has_newer_block = snapshot.counter < counter;
            hides_change |= has_newer_block && !is_known_as_changed;
            if is_known_as_changed || has_newer_block || !strays.is_empty() {
                due.push(snapshot);
            }
        }
        let Some(newest) = due.last() else {
            return Ok(false);
        };
        self.finished.put(ino, newest.number);

        if hides_change {
            fs.mark_older_contents(ino).await?;
        }
        let mut mender = Mender {
            fs,
            is_whole: self.is_whole,
            ino,
            strays,
            counters: BTreeMap::new(),
            oldest: Oldest::default(),
        };
        mender.mend(&due).await
    }
}

impl FileSystem {
    /// Gives the snapshots all blocks back that a revert has left them. Returns the inodes of which
    /// they have lost a part. The live structures must be repaired and flushed, and no
    /// collector may run.
    pub(super) async fn mend_snapshots(
        &self,
        is_whole: IsWhole<'_>,
        progress: Progress<'_>,
    ) -> Result<Vec<Tried>> {
        let mut search = Search {
            fs: self,
            is_whole,
            stored: Frozen::new(self.shared_disk()),
            finished: LruCache::sparse(FINISHED_MAX),
            tried: BTreeMap::new(),
        };

        // A stray copy proves that its inode has changed, so all its snapshots are due.
        for (ino, strays) in self.search_stray_copies(progress).await? {
            search.visit(ino, u64::MAX, &strays).await?;
        }

        let snapshots = self.disk().snapshots();
        let oldest = snapshots.all.iter().map(|snapshot| snapshot.counter).min();
        let mut sweep = Sweep::new(self.disk());
        while let Some(oldest) = oldest
            && let Some(batch) = sweep.next(self.disk()).await?
        {
            let mut changed = BTreeMap::<Ino, u64>::new();
            for (_, tag, counter) in counters_of(self.disk(), &batch).await? {
                // A new access time changes an inode's own block too, so only its age counts.
                let of_contents = match tag.kind {
                    _ if counter <= oldest => continue,
                    Kind::Inode | Kind::Removed => 0,
                    Kind::Data | Kind::Extents | Kind::Directory | Kind::Attribute => counter,
                    _ => continue,
                };
                let newest = changed.entry(Ino(tag.owner)).or_default();
                *newest = of_contents.max(*newest);
            }

            let inodes = Vec::from_iter(changed.keys().map(|ino| ino.block()));
            search.stored.preload(&inodes).await;
            for (ino, counter) in changed {
                search.visit(ino, counter, &StrayCopies::default()).await?;
            }
            progress("checking the snapshots", sweep.swept, sweep.sizes.blocks());
        }

        let tried = search.tried.into_iter();
        Ok(Vec::from_iter(
            tried.map(|(ino, result)| (ino, Change::SnapshotGap, result)),
        ))
    }
}
