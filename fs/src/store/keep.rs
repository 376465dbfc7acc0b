//! Keeps the blocks that snapshots see. Each commit passes here, so no operation knows about
//! snapshots.
//!
//! Invariants:
//! - An overwrite comes after its record, and the record after its copy. An inode's own block is
//!   the first that gets a copy.
//! - A freed block that a snapshot sees stays where it is. Its record takes the place of the free,
//!   with the same edges. An earlier record could outlive a crash beside the live pointer, and its
//!   expiry would free live data.
//! - The newest version of an archive's root implies the inode's pointer to it.
//! - A freed inode that snapshots need becomes a *removed* one, and keeps its blocks.
//! - Blocks to which a restore has returned old contents get their copies back before an overwrite,
//!   and stay after a free.
//! - Only the snapshots that cover an inode count. The write that takes an inode across the border
//!   of a scope also makes all existing snapshots cover it.

use super::archive::{Archive, ArchivePlace, LATE_COPY, Record, marked_for};
use super::btree::{self, Rooted};
use super::inode::{Age, Ino, Inode, RETURNED, differs_for_snapshots, place_in};
use super::transaction::{Source, Transaction, extent, read_each};
use crate::charges::{Payer, Transfer};
use crate::error::{FsError, Result};
use crate::planted::{self, Bug};
use bytes::Bytes;
use cluster::BlockNo;
use cluster::config::{InodePlace, Level, SnapshotPoint, Snapshots};
use sld::{
    After, Block, Content, DiskError, Extent, Kind, ObjectId, Operation, Tag, Write, WriteClass,
    WriteId, each_dated_tag,
};
use std::collections::{BTreeMap, BTreeSet};

/// The number of tags in one request.
const TAGS_MAX: u32 = 16_384;

/// The additions that one inode needs. Numbers of writes are those of the original operation.
pub(super) struct Plan {
    /// The inode before the operation, and its block.
    inode: Inode,
    block: Block,
    /// Its age after the operation, unless that removes it.
    age: Age,
    /// The time of its removal, if it was a removed one before the operation.
    until: Option<SnapshotPoint>,
    /// The record for the inode's own block.
    own_record: Option<Record>,
    /// The old blocks below each write that overwrites some.
    copies: Vec<(usize, Record, Vec<Block>)>,
    /// The keys of the records of returned blocks that get copies, each with the writes that
    /// overwrite such blocks.
    returned: BTreeMap<u64, Vec<usize>>,
    /// The old blocks among those that each write frees.
    stays: BTreeMap<usize, Vec<Record>>,
    /// The write that frees the inode, if snapshots still need it.
    removal: Option<usize>,
    archive: Option<Archive>,
}

/// The blocks of an inode whose ages the disks must tell, each with the number of its write.
#[derive(Default)]
struct MaybeOld {
    overwritten: Vec<(usize, BlockNo)>,
    freed: Vec<(usize, Extent)>,
}

/// The effect of an operation on one inode.
struct Effect {
    /// The write that frees the inode's own block.
    freed: Option<usize>,
    /// Whether a write before that one changes anything that a snapshot shows.
    is_changed: bool,
}

impl Effect {
    /// `block` is the inode before the operation, and carries the age `old`.
    fn of(
        operation: &Operation,
        ino: Ino,
        block: &Block,
        old: Age,
        snapshots: &Snapshots,
    ) -> Effect {
        let frees_inode = |write: &Write| {
            write.object == ino.object()
                && write.block == ino.block()
                && write.content == Content::Free
        };
        let freed = operation.writes.iter().position(frees_inode);

        let is_counting = snapshots.counting().is_some();
        let changes = |write: &Write| match &write.content {
            Content::Data(new) if write.block == ino.block() => {
                differs_for_snapshots(&old.stamp(new), block, is_counting)
            }
            _ => true,
        };
        let is_changed = operation
            .writes
            .iter()
            .take(freed.unwrap_or(usize::MAX))
            .any(|write| write.object == ino.object() && changes(write));
        Effect { freed, is_changed }
    }
}

fn one(start: BlockNo) -> Extent {
    Extent { start, len: 1 }
}

/// Gives all versions of an inode in an operation this age.
fn stamp(operation: &mut Operation, ino: Ino, age: Age) {
    for write in operation
        .writes
        .iter_mut()
        .filter(|write| write.block == ino.block())
    {
        if let Content::Data(block) = &mut write.content {
            *block = age.stamp(block);
        }
    }
}

/// The value of [`Age::moved`] after an operation that has changed an inode's block.
fn moved_after(ino: Ino, old: &Block, new: &Block, snapshots: &Snapshots) -> SnapshotPoint {
    let before = place_in(old, ino);
    let after = place_in(new, ino);
    let mut moved = before.moved.max(after.moved);
    if before.project == after.project || planted::is(Bug::MoveLeavesNoMark) {
        return moved;
    }

    // A directory has one name, although a crash can leave it a second record.
    let has_other_names =
        Inode::decode(new, ino).is_ok_and(|inode| inode.links > 1 && !inode.is_directory());
    let born = Age::of(old).born;
    for snapshot in &snapshots.all {
        for part in snapshot.scope.directories() {
            let was_inside = part.projects.contains(before.project);
            let is_inside = part.projects.contains(after.project);
            if was_inside && !is_inside && has_other_names {
                return InodePlace::STRAY;
            }
            if was_inside != is_inside && snapshot.number > born {
                moved = moved.max(snapshot.number);
            }
        }
    }
    moved
}

impl Plan {
    /// The record for one old block, if a snapshot sees it.
    fn record(
        &self,
        snapshots: &Snapshots,
        block: BlockNo,
        (tag, counter): (Tag, u64),
        place: ArchivePlace,
    ) -> Option<Record> {
        let is_content = !matches!(tag.kind, Kind::Free | Kind::Archive | Kind::Kept)
            && tag.owner == self.inode.ino.0;
        let may_be_marked = place == ArchivePlace::Stays
            && self.inode.flags & RETURNED != 0
            && !planted::is(Bug::FreeIgnoresReturn);
        let marked = Some(marked_for(self.inode.generation, tag))
            .filter(|marked| may_be_marked && *marked != SnapshotPoint(0));
        let oldest = snapshots
            .first_to_see(counter)
            .into_iter()
            .chain(marked)
            .min()?;
        let end = self.age.until.unwrap_or(snapshots.made);
        let range = oldest.max(self.age.born.next())..=end;
        let mut seers = snapshots.covering(self.inode.place(), range);
        let first = seers.next()?;
        let last = seers.next_back().unwrap_or(first);

        is_content.then_some(Record {
            blocks: one(block),
            first,
            last,
            place,
            kind: tag.kind,
            offset: tag.offset,
        })
    }

    /// Adds the copy of one block that a write overwrites.
    fn add_copy(&mut self, at: usize, record: Record, data: Option<Block>) {
        // The copy gets its place later.
        let record = Record {
            place: if data.is_some() {
                ArchivePlace::Copy(BlockNo::default())
            } else {
                ArchivePlace::Lost
            },
            ..record
        };
        if let Some((_, last, all)) = self
            .copies
            .last_mut()
            .filter(|(of, last, _)| *of == at && last.last == record.last)
            && last.absorb(&record)
        {
            all.extend(data);
        } else {
            self.copies.push((at, record, Vec::from_iter(data)));
        }
    }

    /// The archive that gets this plan's records.
    ///
    /// # Panics
    /// If `open_archive` has not run. Without the records, snapshots would lose their blocks.
    fn archive(&mut self) -> &mut Archive {
        self.archive
            .as_mut()
            .expect("a plan with records has opened its archive")
    }

    fn needs_archive(&self) -> bool {
        self.own_record.is_some() || !self.copies.is_empty() || !self.stays.is_empty()
    }
}

impl Transaction<'_> {
    /// Gives the inodes of an operation their ages, notes their tenancies, and finds what it must
    /// keep and what it costs.
    pub(super) async fn survey(
        &self,
        operation: &mut Operation,
        snapshots: &Snapshots,
    ) -> Result<(Vec<Plan>, Vec<Transfer>)> {
        let owner = |write: &Write| match write.object {
            ObjectId::Inode(ino) if write.tag.kind != Kind::Super => Some(Ino(ino)),
            _ => None,
        };
        let mut plans = Vec::new();
        let mut transfers = Vec::new();
        let tenant = (!snapshots.tenancies.is_empty()).then(|| self.disk().life().0);
        operation.tenanted.clear();

        for ino in BTreeSet::from_iter(operation.writes.iter().filter_map(owner)) {
            let last = operation
                .writes
                .iter()
                .rev()
                .find(|write| write.block == ino.block())
                .map(|write| write.content.clone());
            let is_new = self.has_allocated(ino.block());
            let old = if is_new {
                None
            } else {
                self.stored_inode(ino, last.is_some()).await?
            };
            let new = if let Some(Content::Data(block)) = &last {
                Some(&block[..])
            } else {
                None
            };

            if last.is_some() && snapshots.quota_file.is_some() {
                Transfer::add(
                    &mut transfers,
                    old.as_deref().and_then(Payer::of),
                    new.and_then(Payer::of),
                );
            }

            if let Some(node) = tenant {
                let projects = old
                    .as_deref()
                    .into_iter()
                    .chain(new)
                    .filter_map(Payer::of)
                    .map(|(payer, _)| payer.project);
                let tenanted = projects.filter(|project| snapshots.tenancies.has(node, *project));
                operation
                    .tenanted
                    .extend(tenanted.map(|project| (ino.object(), project)));
            }

            match old {
                Some(block) => {
                    let moved = match &last {
                        Some(Content::Data(new)) => moved_after(ino, &block, new, snapshots),
                        _ => Age::of(&block).moved,
                    };
                    if let Some(plan) = self.plan(operation, ino, block, moved, snapshots).await? {
                        plans.push(plan);
                    }
                }
                // The snapshots must report a damaged inode that a repair replaces, and not omit
                // it.
                None => {
                    let born = if is_new {
                        snapshots.made
                    } else {
                        SnapshotPoint(0)
                    };
                    let age = Age {
                        born,
                        since: snapshots.made,
                        until: None,
                        ..new.map(Age::of).unwrap_or_default()
                    };
                    stamp(operation, ino, age);
                }
            }
        }

        Ok((plans, transfers))
    }

    /// The block of an inode before the operation. `None` if it is free, or if a repair replaces
    /// it.
    async fn stored_inode(&self, ino: Ino, is_written: bool) -> Result<Option<Block>> {
        match Source::disk(self.disk())
            .read(ino.object(), ino.block())
            .await
        {
            Ok(block) => Ok(Inode::looks_like_one(&block).then_some(block)),
            Err(FsError::Disk(DiskError::NoSuchBlock(_))) => Ok(None),
            Err(error) if error.is_damage() && is_written => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Plans the additions for one inode. Returns `None` if the operation only needs its stamps.
    async fn plan(
        &self,
        operation: &mut Operation,
        ino: Ino,
        block: Block,
        moved: SnapshotPoint,
        snapshots: &Snapshots,
    ) -> Result<Option<Plan>> {
        let until = Age::of(&block).until;
        // A revived inode counts as if it had always been there. No name leads to it in the
        // snapshots since its removal.
        let old = Age {
            until: until.filter(|_| self.revives != Some(ino)),
            ..Age::of(&block)
        };
        let has_returned = Inode::flags_in(&block) & RETURNED != 0;
        let block = old.stamp(&block);
        let Effect { freed, is_changed } = Effect::of(operation, ino, &block, old, snapshots);
        let mut age = Age { moved, ..old };
        if is_changed && old.until.is_none() {
            age.since = snapshots.made;
        }

        // The first snapshot that sees the inode as it is now, and the last that sees it at all.
        let place = place_in(&block, ino);
        let after = |point: SnapshotPoint| snapshots.covering(place, point.next()..=snapshots.made);
        let seer = after(old.since).next().filter(|_| old.until.is_none());
        let newest = after(old.born).next_back();

        // Find what the snapshots may need: the inode itself, its block, and its other blocks.
        let removal = freed.filter(|_| seer.is_some() || old.archive.is_some());
        let own_record = match seer.zip(newest) {
            Some((first, last)) if is_changed => Some(Record {
                blocks: one(ino.block()),
                first,
                last,
                place: ArchivePlace::Lost,
                kind: Kind::Inode,
                offset: 0,
            }),
            _ => None,
        };
        let is_seen = is_changed && newest.is_some() && (freed.is_none() || removal.is_some());
        let maybe_old = if is_seen {
            self.maybe_old(operation, ino, freed, has_returned)
        } else {
            MaybeOld::default()
        };

        let needs_plan = own_record.is_some()
            || removal.is_some()
            || !maybe_old.overwritten.is_empty()
            || !maybe_old.freed.is_empty()
            || is_seen && has_returned;
        let Some(Ok(inode)) = needs_plan.then(|| Inode::decode(&block, ino)) else {
            stamp(operation, ino, age);
            return Ok(None);
        };

        let mut plan = Plan {
            inode,
            block,
            age,
            until,
            own_record,
            copies: Vec::new(),
            returned: BTreeMap::new(),
            stays: BTreeMap::new(),
            removal,
            archive: None,
        };
        if has_returned && !planted::is(Bug::OverwriteIgnoresReturn) {
            self.read_returned(&mut plan, operation, snapshots).await?;
        }

        self.read_overwritten(&mut plan, &maybe_old.overwritten, snapshots)
            .await?;
        for (at, blocks) in maybe_old.freed {
            self.date_freed(&mut plan, at, blocks, snapshots).await?;
        }
        Ok(Some(plan))
    }

    /// Collects the blocks of an inode that the writes before `end` overwrite or free, and that a
    /// snapshot may see.
    fn maybe_old(
        &self,
        operation: &Operation,
        ino: Ino,
        end: Option<usize>,
        has_returned: bool,
    ) -> MaybeOld {
        let mut overwritten = Vec::new();
        let mut freed = Vec::<(usize, Extent)>::new();
        let mut written = BTreeSet::new();
        for (at, write) in operation
            .writes
            .iter()
            .enumerate()
            .take(end.unwrap_or(usize::MAX))
        {
            if write.object != ino.object()
                || write.block == ino.block()
                || write.class == WriteClass::FreshData
            {
                continue;
            }

            // Returned blocks are old, although this node has written them.
            let is_any_old = has_returned && write.content == Content::Free;
            let old = if is_any_old {
                vec![extent(write)]
            } else {
                self.disk().maybe_old(extent(write))
            };
            for block in old
                .into_iter()
                .flat_map(Extent::blocks)
                .filter(|block| !self.has_allocated(*block))
            {
                if write.content != Content::Free {
                    // Only the first write of a block overwrites its old contents.
                    if written.insert(block) {
                        overwritten.push((at, block));
                    }
                } else if !written.contains(&block) {
                    match freed.last_mut() {
                        Some((of, run))
                            if *of == at && run.end() == block && run.len < TAGS_MAX =>
                        {
                            run.len += 1
                        }
                        _ => freed.push((at, one(block))),
                    }
                }
            }
        }

        MaybeOld { overwritten, freed }
    }

    /// Plans copies for those overwritten blocks that a snapshot sees.
    async fn read_overwritten(
        &self,
        plan: &mut Plan,
        blocks: &[(usize, BlockNo)],
        snapshots: &Snapshots,
    ) -> Result<()> {
        let places = Vec::from_iter(blocks.iter().map(|(_, block)| *block));
        let object = plan.inode.object();
        let cached = places
            .iter()
            .map(|block| self.disk().try_stored(object, *block).map(Ok));
        let reads = match cached.collect::<Option<Vec<_>>>() {
            Some(reads) => reads,
            None => read_each(self.disk(), &places).await?,
        };
        let unknown = Tag {
            kind: Kind::Data,
            owner: plan.inode.ino.0,
            ..Tag::default()
        };

        for ((at, block), read) in blocks.iter().zip(reads) {
            let dated = read
                .as_ref()
                .map_or((unknown, 0), |read| (read.tag, read.version.counter()));
            if let Some(record) = plan.record(snapshots, *block, dated, ArchivePlace::Lost) {
                plan.add_copy(*at, record, read.ok().map(|read| read.data));
            }
        }

        Ok(())
    }

    /// Plans copies for the whole records of the returned blocks that an operation overwrites.
    async fn read_returned(
        &self,
        plan: &mut Plan,
        operation: &Operation,
        snapshots: &Snapshots,
    ) -> Result<()> {
        let Some(archive) = Archive::of(self.source(), &plan.inode).await? else {
            return Ok(());
        };

        let object = plan.inode.object();
        let overwrites = |(_, write): &(usize, &Write)| {
            (write.object, write.class) == (object, WriteClass::OverwrittenData)
        };
        for (at, write) in operation.writes.iter().enumerate().filter(overwrites) {
            for (key, record) in archive.overlapping(self.source(), extent(write)).await? {
                let is_returned = record.place == ArchivePlace::Returned;
                if !is_returned || !record.is_needed(snapshots, plan.inode.place()) {
                    continue;
                }

                let writes = plan.returned.entry(key).or_default();
                writes.push(at);
                if writes.len() > 1 {
                    continue;
                }

                let blocks = Vec::from_iter(record.blocks.blocks());
                let reads = read_each(self.disk(), &blocks).await?;
                for ((block, n), read) in blocks.iter().zip(0..).zip(reads) {
                    let data = read
                        .ok()
                        .filter(|read| marked_for(plan.inode.generation, read.tag) == record.first);
                    let record = Record {
                        blocks: one(*block),
                        offset: record.offset.wrapping_add(n),
                        ..record
                    };
                    plan.add_copy(at, record, data.map(|read| read.data));
                }
            }
        }

        Ok(())
    }

    /// Plans records for those blocks that write `at` frees and that a snapshot sees.
    async fn date_freed(
        &self,
        plan: &mut Plan,
        at: usize,
        blocks: Extent,
        snapshots: &Snapshots,
    ) -> Result<()> {
        let tags = match each_dated_tag(self.disk(), blocks).await {
            Err(DiskError::NoSuchBlock(_)) => vec![None; blocks.len as usize],
            tags => tags?,
        };
        let unknown = Tag {
            kind: Kind::Data,
            owner: plan.inode.ino.0,
            ..Tag::default()
        };

        for ((block, n), dated) in blocks.blocks().zip(0..).zip(tags) {
            // A block without a tag counts as old. If it stays in vain, it goes with its snapshots.
            let dated = dated.unwrap_or((unknown.nth(n), 0));
            let Some(record) = plan.record(snapshots, block, dated, ArchivePlace::Stays) else {
                continue;
            };
            let records = plan.stays.entry(at).or_default();
            if !records.last_mut().is_some_and(|last| last.absorb(&record)) {
                records.push(record);
            }
        }

        Ok(())
    }

    /// Builds the operation anew within this transaction, with the additions of the plans.
    pub(super) async fn rebuild(
        &mut self,
        original: &Operation,
        mut plans: Vec<Plan>,
        made: SnapshotPoint,
    ) -> Result<()> {
        // The copies come first. `before` has the further edges of each original write.
        let mut before: BTreeMap<usize, Vec<After>> = BTreeMap::new();
        for plan in plans.iter_mut().filter(|plan| plan.needs_archive()) {
            self.open_archive(plan).await?;
            for (at, record, data) in std::mem::take(&mut plan.copies) {
                let records = self.copy(plan, record, &data).await?;
                if !planted::is(Bug::OverwriteBeforeRecord) {
                    before.entry(at).or_default().extend(records);
                }
            }

            for (key, writes) in std::mem::take(&mut plan.returned) {
                let archive = plan.archive();
                let copies = before.entry(writes[0]).or_default();
                let gone = btree::remove(self, archive, key, copies)
                    .await?
                    .map(After::Write);
                for at in writes {
                    before.entry(at).or_default().extend(gone);
                }
            }
        }

        // Then the original writes follow. `ids` has the writes that replace each of them, so that
        // the edges can point there.
        let mut ids: Vec<Vec<WriteId>> = Vec::with_capacity(original.writes.len());
        for (at, write) in original.writes.iter().enumerate() {
            let mut after = before.remove(&at).unwrap_or_default();
            for edge in &write.after {
                match edge {
                    After::Write(id) => after.extend(ids[id.0].iter().copied().map(After::Write)),
                    other => after.push(*other),
                }
            }

            let write = Write {
                after,
                ..write.clone()
            };
            let plan = plans
                .iter_mut()
                .find(|plan| plan.inode.object() == write.object);
            let replacements = match plan {
                Some(plan) => self.replace(plan, at, write, made).await?,
                None => vec![self.push(write)],
            };
            ids.push(replacements);
        }

        if original
            .writes
            .iter()
            .all(|write| write.class == WriteClass::Expendable)
        {
            for write in 0..self.len() {
                self.classify(WriteId(write), WriteClass::Expendable);
            }
        }

        Ok(())
    }

    /// Reads or makes an inode's archive, and keeps the inode's own block.
    async fn open_archive(&mut self, plan: &mut Plan) -> Result<()> {
        plan.archive = Archive::of(self.source(), &plan.inode).await?;
        let is_new = plan.archive.is_none();
        if is_new {
            let home = self.alloc(Some(plan.inode.ino.block()), 1).await?.start;
            plan.archive = Some(Archive::empty(&plan.inode, home));
            plan.age.archive = Some(home);
        }

        let mut after = Vec::new();
        if let Some(record) = plan.own_record {
            let old = [plan.block.clone()];
            after = self.copy(plan, record, &old).await?;
        }

        let Some(archive) = plan
            .archive
            .as_ref()
            .filter(|_| is_new || plan.own_record.is_some())
        else {
            return Ok(());
        };

        if after.is_empty() {
            after.push(After::Write(self.push(archive.write_root(&[]))));
        }

        // A removed inode must not return before its entry.
        let Plan { inode, block, .. } = &*plan;
        let age = Age {
            until: plan.until,
            ..plan.age
        };
        let pointer = self.write(
            inode.object(),
            inode.ino.block(),
            age.stamp(block),
            inode.tag(age.kind(), 0),
            &after,
        );
        if is_new && !planted::is(Bug::RecordBeforePointer) {
            self.push(archive.write_root(&[After::Write(pointer)]));
        }

        Ok(())
    }

    /// Writes copies of blocks, and their records. Returns the edges to the records.
    async fn copy(
        &mut self,
        plan: &mut Plan,
        mut rest: Record,
        mut data: &[Block],
    ) -> Result<Vec<After>> {
        let ino = plan.inode.ino;
        let mut edges = Vec::new();
        let has_returned = rest.kind == Kind::Data && !plan.returned.is_empty();
        let is_late = has_returned && self.disk().level() >= Level::GUARDS;
        let archive = plan.archive();
        if data.is_empty() {
            return Ok(vec![After::Write(archive.add(self, &rest, &[]).await?)]);
        }

        while !data.is_empty() {
            // Beside its inode, a copy and its record need only one flush. Copies of data stay out
            // of the structures, so that the leaves of an archive lie close together.
            let near = Some(ino.block());
            let place = if rest.kind == Kind::Data {
                self.alloc_data(ino.block(), near, data.len() as u32)
                    .await?
            } else {
                self.alloc(near, 1).await?
            };
            let record = Record {
                blocks: Extent {
                    len: place.len,
                    ..rest.blocks
                },
                place: ArchivePlace::Copy(place.start),
                ..rest
            };

            let (blocks, mut tag) = record.owned(ino).ok_or(FsError::Stale)?;
            if is_late {
                tag.birth |= LATE_COPY;
            }
            let content = Content::Data(Bytes::from(data[..place.len as usize].concat()));
            let object = ino.object();
            let class = WriteClass::FreshData;
            let copy = self.push(Write {
                block: blocks.start,
                len: blocks.len,
                object,
                content,
                tag,
                class,
                after: Vec::new(),
            });

            let after =
                Vec::from_iter((!planted::is(Bug::RecordBeforeCopy)).then_some(After::Write(copy)));
            edges.push(After::Write(archive.add(self, &record, &after).await?));
            data = &data[place.len as usize..];
            rest.blocks.start = record.blocks.end();
            rest.offset = rest.offset.wrapping_add(place.len.into());
        }

        Ok(edges)
    }

    /// Adds the writes that take the place of an original one.
    async fn replace(
        &mut self,
        plan: &mut Plan,
        at: usize,
        mut write: Write,
        made: SnapshotPoint,
    ) -> Result<Vec<WriteId>> {
        // A removed inode keeps its blocks.
        if plan.removal.is_some_and(|removal| removal < at) && write.content == Content::Free {
            return Ok(Vec::new());
        }

        if plan.removal == Some(at) {
            plan.age.until = Some(made);
            write.content = Content::Data(plan.block.clone());
            write.tag = plan.inode.tag(Kind::Removed, 0);
        }

        if write.block == plan.inode.ino.block()
            && let Content::Data(block) = &mut write.content
        {
            *block = plan.age.stamp(block);
            plan.block = block.clone();
        }

        let Some(records) = plan.stays.remove(&at) else {
            return Ok(vec![self.push(write)]);
        };
        let archive = plan.archive();

        // Records take the place of the free for the blocks that stay. The gaps are still freed.
        let free = |from: BlockNo, to: BlockNo| Write {
            block: from,
            len: to.index - from.index,
            ..write.clone()
        };
        let after = if planted::is(Bug::RecordBeforeUnlink) {
            &[][..]
        } else {
            &write.after
        };
        let mut ids = Vec::new();
        let mut next = write.block;
        for record in &records {
            if next.index < record.blocks.start.index {
                ids.push(self.push(free(next, record.blocks.start)));
            }
            ids.push(archive.add(self, record, after).await?);
            next = record.blocks.end();
        }

        let end = extent(&write).end();
        if next.index < end.index {
            ids.push(self.push(free(next, end)));
        }
        ids.dedup();
        Ok(ids)
    }
}
