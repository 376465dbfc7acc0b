//! The online collector: removes the leftovers of crashes, while the file system is in use.
//!
//! A sweep over the tags checks for each block whether its owner still points to it, under the owner's token:
//! - A tree, data or attribute block that its owner does not point to is freed.
//! - An inode without parent records that is not open anywhere is freed with everything that it owns.
//! - An inode that has parent records, but no readable entry for any of them, is never freed. Neither is a removed directory
//!   with names in it. They get a name in `lost+found` (`ops::rescue`). Records without an entry are dropped after that. If a
//!   repair can give the inode its name back (`ops::repair`), it stays as it is.
//! - The unsettled names of a directory are settled.
//! - An inode without its names gets them from its directories. Repairs need them (`Inode::names`).
//! - Wrong counts of blocks and directories are corrected (`counts`).
//!
//! A block that the collector frees is really leaked, for three reasons. Once nothing points to a block, no operation can
//! find it again. Pointers never move between inodes. Under the owner's exclusive token, after a flush of the owner, no
//! allocation or free for it is in progress.
//!
//! The size of a batch bounds the memory. A run can stop anywhere, and another one can continue from the position that it reports.
//!
//! Excludes: damage (`check`), and running only one collector at a time (the caller ensures it; two would only waste time).

mod counts;

use crate::btree;
use crate::directory::{self, Listed};
use crate::error::{FsError, Result};
use crate::extent;
use crate::inode::{Body, FileKind, Ino, Inode, MENDED, Parent};
use crate::ops::{FileSystem, Locks, attribute_blocks};
use crate::parents;
use crate::transaction::Source;
use bytes::Bytes;
use cluster::{BlockNo, MirrorId};
use serde::{Deserialize, Serialize};
use sld::{After, Disk, DiskError, FlushTarget, Kind, Mode, Tag};
use std::collections::BTreeMap;

/// Maximum number of tags that are read together.
const BATCH: u32 = 4096;
/// Maximum number of blocks of one owner that are checked while its token is held.
const PORTION: usize = 64;

/// The name in the entry that matches a parent record. Without an entry: the block where it would be, if there is one.
pub(crate) type Found = std::result::Result<Bytes, Option<BlockNo>>;

/// Options of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcOptions {
    /// Only count, and change nothing.
    pub dry_run: bool,
    /// Where to start. `None` means at the first block.
    pub from: Option<BlockNo>,
    /// Stop after about this many blocks. `None` means at the end.
    pub blocks_max: Option<u64>,
}

/// Progress of a run. In a dry run, the numbers say what a real run would do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcReport {
    /// Number of tags checked.
    pub swept: u64,
    /// Total number of blocks.
    pub blocks: u64,
    /// Number of leaked blocks that were freed, without those of orphans.
    pub leaked: u64,
    /// Number of removed inodes that were freed.
    pub orphans: u64,
    /// Number of inodes without names that were put into `lost+found`.
    #[serde(default)]
    pub rescued: u64,
    /// Number of parent records without an entry that were dropped.
    pub records: u64,
    /// Number of inodes whose counts of blocks or directories were corrected.
    pub counts: u64,
    /// Number of names that were settled.
    pub names: u64,
    /// Number of objects that were skipped, because of damage or because `lost+found` could not take them.
    pub skipped: u64,
    /// Where the next run must continue; `None` at the end.
    pub next: Option<BlockNo>,
}

impl<D: Disk> FileSystem<D> {
    /// Runs the collector. Calls `progress` after each batch, and stops if that returns false.
    ///
    /// # Errors
    /// Those of the disk when it stops working altogether. Damaged objects are skipped and counted.
    pub async fn collect(&self, options: GcOptions, progress: &mut (dyn FnMut(&GcReport) -> bool + Send)) -> Result<GcReport> {
        let mirrors: BTreeMap<MirrorId, u32> = self.disk().mirrors().into_iter().collect();
        let mut report = GcReport { blocks: mirrors.values().map(|b| u64::from(*b)).sum(), ..GcReport::default() };
        let from = options.from.unwrap_or_default();
        for (mirror, blocks) in mirrors.range(from.mirror..) {
            let mut index = if *mirror == from.mirror { from.index } else { 0 };
            while index < *blocks {
                if options.blocks_max.is_some_and(|max| report.swept >= max) {
                    report.next = Some(BlockNo::new(*mirror, index));
                    return Ok(report);
                }
                let tags = self.disk().tags(BlockNo::new(*mirror, index), BATCH.min(*blocks - index)).await?;
                if tags.is_empty() {
                    break;
                }
                self.collect_batch(BlockNo::new(*mirror, index), &tags, options.dry_run, &mut report).await?;
                index += tags.len() as u32;
                report.swept += tags.len() as u64;
                if !progress(&report) {
                    report.next = Some(BlockNo::new(*mirror, index));
                    return Ok(report);
                }
            }
        }
        Ok(report)
    }

    async fn collect_batch(&self, first: BlockNo, tags: &[Tag], dry_run: bool, report: &mut GcReport) -> Result<()> {
        let mut owned: BTreeMap<u64, Vec<(BlockNo, Tag)>> = BTreeMap::new();
        for (offset, tag) in (0..).zip(tags) {
            let block = BlockNo::new(first.mirror, first.index + offset);
            match tag.kind {
                Kind::Free | Kind::Super => {}
                Kind::Inode => {
                    let done = self.collect_inode(Ino(block.pack()), dry_run, report).await;
                    skip_damage(done, report)?;
                }
                Kind::Directory | Kind::Extents | Kind::Data | Kind::Attribute => {
                    owned.entry(tag.owner).or_default().push((block, *tag));
                }
            }
        }
        for (owner, blocks) in owned {
            let done = self.collect_blocks(Ino(owner), &blocks, dry_run, report).await;
            skip_damage(done, report)?;
        }
        Ok(())
    }

    /// Frees leaked blocks whose tags name this owner.
    async fn collect_blocks(&self, owner: Ino, blocks: &[(BlockNo, Tag)], dry_run: bool, report: &mut GcReport) -> Result<()> {
        let mut suspects: Vec<(BlockNo, Tag)> = Vec::new();
        for some in blocks.chunks(PORTION) {
            let _tokens = self.tokens(&[(owner.object(), Mode::Shared)]).await?;
            let source = Source::disk(self.disk());
            match self.load(source, owner).await {
                // A repair of this directory still needs the names in its unreachable blocks.
                Ok(inode) if inode.flags & MENDED != 0 => {
                    report.skipped += 1;
                    return Ok(());
                }
                Ok(inode) => suspects.extend(misplaced(source, &inode, some).await?),
                Err(FsError::Stale) => suspects.extend(some),
                Err(error) => return Err(error),
            }
        }
        if !suspects.is_empty() {
            let _tokens = self.tokens(&[(owner.object(), Mode::Shared)]).await?;
            suspects = self.unreferenced(owner, &suspects).await?;
        }
        if suspects.is_empty() {
            return Ok(());
        }
        self.disk().admit().await?;
        let _tokens = self.tokens(&[(owner.object(), Mode::Exclusive)]).await?;
        // The flush makes the owner's earlier allocations and frees visible in the tags. While the token is held, no new
        // ones are in progress.
        match self.disk().flush_quietly(&[FlushTarget::Object(owner.object())]).await {
            Ok(()) | Err(DiskError::Lost) => {}
            Err(error) => return Err(error.into()),
        }
        let suspects = self.unreferenced(owner, &suspects).await?;
        let mut tx = self.transaction();
        for (block, tag) in suspects {
            let now = self.disk().tags(block, 1).await?;
            if now.first() != Some(&tag) {
                continue; // Freed meanwhile, and perhaps used by another inode.
            }
            tracing::info!(%block, owner = %owner.block(), kind = ?tag.kind, dry_run, "found a leaked block");
            report.leaked += 1;
            if !dry_run {
                tx.free(owner.object(), block, &[]);
            }
        }
        tx.commit()
    }

    /// Returns those of the blocks that the owner does not point to. The caller must hold its token.
    async fn unreferenced(&self, owner: Ino, blocks: &[(BlockNo, Tag)]) -> Result<Vec<(BlockNo, Tag)>> {
        let source = Source::disk(self.disk());
        let inode = match self.load(source, owner).await {
            Ok(inode) => inode,
            Err(FsError::Stale) => return Ok(blocks.to_vec()),
            Err(error) => return Err(error),
        };
        let suspects = misplaced(source, &inode, blocks).await?;
        if suspects.is_empty() {
            return Ok(suspects);
        }
        // The place in a tag is only a hint. Before a block counts as leaked, check all pointers of its owner.
        let mut wanted: BTreeMap<BlockNo, Tag> = suspects.into_iter().collect();
        for block in inode.overflow.iter().map(|b| BlockNo::unpack(*b)).chain(attribute_blocks(source, &inode).await?) {
            wanted.remove(&block);
        }
        if let Body::Tree(_) = &inode.body {
            for block in btree::blocks(source, &inode, usize::MAX).await? {
                wanted.remove(&block);
            }
            if inode.kind() == FileKind::File {
                let mut from = 0;
                while let Some(run) = extent::next(source, &inode, from).await? {
                    from = run.end();
                    let end = BlockNo::new(run.start.mirror, run.start.index + run.len);
                    let inside: Vec<BlockNo> = wanted.range(run.start..end).map(|(b, _)| *b).collect();
                    for block in inside {
                        wanted.remove(&block);
                    }
                }
            }
        }
        Ok(wanted.into_iter().collect())
    }

    /// Handles an inode: its names if it is a directory, its counts, its parent records, and whether it is still needed.
    async fn collect_inode(&self, ino: Ino, dry_run: bool, report: &mut GcReport) -> Result<()> {
        let (is_directory, records, orphan, lacks_names) = {
            let _tokens = self.tokens(&[(ino.object(), Mode::Shared)]).await?;
            let source = Source::disk(self.disk());
            let inode = match self.load(source, ino).await {
                Ok(inode) => inode,
                Err(FsError::Stale) => return Ok(()),
                Err(error) => return Err(error),
            };
            (inode.is_directory(), parents::all(source, &inode).await?, inode.is_orphan(), inode.lacks_names())
        };
        if is_directory && !orphan {
            self.collect_names(ino, dry_run, report).await?;
        }
        if !orphan && self.collect_counts(ino, dry_run).await? {
            report.counts += 1;
        }
        if ino == self.root() {
            return Ok(());
        }
        let (mut names, mut stale, mut hidden) = (Vec::new(), Vec::new(), Vec::new());
        for record in &records {
            match self.has_entry(ino, *record).await {
                Ok(Ok(name)) => names.push((record.hash, name)),
                Ok(Err(_)) => stale.push(*record),
                // The directory block with this name is damaged, so no program can reach the inode by it.
                Err(error) if error.is_damage() => hidden.push(*record),
                Err(error) => return Err(error),
            }
        }
        if lacks_names && !names.is_empty() && !dry_run {
            self.add_names(ino, names).await?;
        }
        for (record, is_hidden) in hidden.iter().map(|record| (record, true)).chain(stale.iter().map(|record| (record, false))) {
            // A repair gives the directory this name back (`ops::repair`).
            if self.inode(Ino(record.dir)).await.is_ok_and(|dir| is_hidden || dir.flags & MENDED != 0) {
                report.skipped += 1;
                return Ok(());
            }
        }
        let is_lost =
            if orphan { is_directory && self.has_names(ino).await? } else { stale.len() + hidden.len() == records.len() };
        if is_lost && !self.collect_lost(ino, &records, dry_run, report).await? {
            return Ok(());
        }
        if is_lost {
            stale.append(&mut hidden);
        }
        for record in stale {
            report.records += u64::from(self.drop_stale_record(ino, record, dry_run).await?);
        }
        if !orphan || is_lost {
            return Ok(());
        }
        if dry_run {
            report.orphans += u64::from(!self.is_open(ino));
            return Ok(());
        }
        match self.reclaim(ino).await {
            Ok(freed) => report.orphans += u64::from(freed),
            // The orphan stays, and the collector continues with other inodes.
            Err(error) if error.is_damage() => tracing::error!(%ino, %error, "cannot free a removed inode; run fsck"),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Gives an inode that has lost its names one in `lost+found`. Returns false if the inode stays as it is.
    async fn collect_lost(&self, ino: Ino, records: &[Parent], dry_run: bool, report: &mut GcReport) -> Result<bool> {
        let rescued = if dry_run { Ok(true) } else { self.rescue(ino, records).await };
        match rescued {
            Ok(true) => {
                tracing::warn!(%ino, dry_run, "an inode has no name; moving it to lost+found");
                report.rescued += 1;
                Ok(true)
            }
            Ok(false) => Ok(false),
            Err(error @ (FsError::NoSpace | FsError::Exists | FsError::NotDirectory | FsError::TooManyLinks)) => {
                tracing::warn!(%ino, %error, "an inode has no name, and cannot be moved to lost+found");
                report.skipped += 1;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Settles the unsettled names of a directory.
    async fn collect_names(&self, dir: Ino, dry_run: bool, report: &mut GcReport) -> Result<()> {
        let mut position = 0;
        loop {
            let listed: Vec<Listed> = {
                let _tokens = self.tokens(&[(dir.object(), Mode::Shared)]).await?;
                let source = Source::disk(self.disk());
                match self.load(source, dir).await {
                    Ok(inode) if inode.is_directory() => directory::list(source, &inode, position, 256).await?,
                    Ok(_) | Err(FsError::Stale) => return Ok(()),
                    Err(error) => return Err(error),
                }
            };
            let Some(last) = listed.last() else {
                return Ok(());
            };
            position = last.position;
            for name in listed.iter().filter(|name| name.flagged()) {
                report.names += 1;
                if !dry_run && let Some(entry) = name.candidates.first() {
                    self.settle(dir, &entry.name).await?;
                }
            }
        }
    }

    /// Keeps only the valid entry of a name, and clears its flag.
    async fn settle(&self, dir: Ino, name: &[u8]) -> Result<()> {
        let mut locks = Locks::new([(dir.object(), Mode::Exclusive)]);
        loop {
            let mut work = self.begin(&mut locks).await?;
            match work.load_dir(dir).await {
                Ok(_) => {}
                Err(FsError::NotFound | FsError::Stale | FsError::NotDirectory) => return Ok(()),
                Err(error) => return Err(error),
            }
            let Some(resolved) = work.resolve(dir, name, Mode::Exclusive).await? else {
                locks.need(work.needs);
                continue;
            };
            let mut bucket = resolved.bucket.clone();
            resolved.settle(&mut bucket);
            if let Some(winner) = resolved.winner() {
                bucket.flag(name, winner.seq, false);
            }
            if bucket == resolved.bucket {
                return Ok(());
            }
            // Write after the inodes by which the entries were judged (rules 8a, 10).
            let judged: Vec<After> = resolved.judged().collect();
            let write = work.put(dir, resolved.hash, &bucket, resolved.counter, &judged).await?;
            let now = self.now();
            let mut orphans = Vec::new();
            for entry in resolved.valid.iter().skip(1) {
                orphans.extend(work.drop_record(entry.ino, entry.record(dir, resolved.hash), now, write).await?);
            }
            drop(work.commit()?);
            self.free_later(orphans).await;
            return Ok(());
        }
    }

    /// Looks for the entry that matches a parent record.
    pub(crate) async fn has_entry(&self, ino: Ino, record: Parent) -> Result<Found> {
        let dir = Ino(record.dir);
        let _tokens = self.tokens(&[(dir.object(), Mode::Shared)]).await?;
        self.find_entry(ino, record).await
    }

    /// Like `has_entry`, for a caller that holds the directory's token.
    pub(crate) async fn find_entry(&self, ino: Ino, record: Parent) -> Result<Found> {
        let source = Source::disk(self.disk());
        let dir = match self.load(source, Ino(record.dir)).await {
            Ok(dir) if dir.is_directory() => dir,
            Ok(_) | Err(FsError::Stale) => return Ok(Err(None)),
            Err(error) => return Err(error),
        };
        let (bucket, leaf) = directory::bucket(source, &dir, record.hash).await?;
        let found = bucket.entries.into_iter().find(|entry| entry.ino == ino && entry.seq == record.seq);
        Ok(found.map(|entry| entry.name).ok_or(Some(leaf.block)))
    }

    /// Like `find_entry`, but treats a damaged directory like one without entries.
    pub(crate) async fn find_readable_entry(&self, ino: Ino, record: Parent) -> Result<Found> {
        match self.find_entry(ino, record).await {
            Err(error) if error.is_damage() => Ok(Err(None)),
            found => found,
        }
    }

    /// Drops a parent record that has no entry. Returns false if it has one after all, or is gone.
    pub(crate) async fn drop_stale_record(&self, ino: Ino, record: Parent, dry_run: bool) -> Result<bool> {
        let mut locks = Locks::new([(ino.object(), Mode::Exclusive), (Ino(record.dir).object(), Mode::Shared)]);
        let mut work = self.begin(&mut locks).await?;
        let Err(leaf) = self.find_readable_entry(ino, record).await? else {
            return Ok(false);
        };
        match work.load(ino).await {
            Ok(_) => {}
            Err(FsError::Stale) => return Ok(false),
            Err(error) => return Err(error),
        }
        let inode = work.inodes.get_mut(&ino).ok_or(FsError::Stale)?;
        let Some(change) = parents::remove(&mut work.tx, inode, record).await? else {
            return Ok(false);
        };
        if dry_run {
            return Ok(true);
        }
        let mut after = change.after;
        // The absence of the entry must be durable first.
        after.extend(leaf.map(After::Block));
        let write = inode.write(&mut work.tx, &after);
        for block in change.free {
            work.tx.free(ino.object(), block, &[After::Write(write)]);
        }
        work.commit()?;
        Ok(true)
    }
}

fn skip_damage(result: Result<()>, report: &mut GcReport) -> Result<()> {
    match result {
        Err(error) if error.is_damage() => {
            tracing::warn!(%error, "the collector skips a damaged object");
            report.skipped += 1;
            Ok(())
        }
        other => other,
    }
}

/// Returns those of the blocks that the owner does not point to from the places in their tags.
async fn misplaced<D: Disk>(source: Source<'_, D>, inode: &Inode, blocks: &[(BlockNo, Tag)]) -> Result<Vec<(BlockNo, Tag)>> {
    let mut found = Vec::new();
    for (block, tag) in blocks {
        if !points_to(source, inode, *block, tag).await? {
            found.push((*block, *tag));
        }
    }
    Ok(found)
}

/// Whether an owner points to a block from the place in the block's tag.
async fn points_to<D: Disk>(source: Source<'_, D>, inode: &Inode, block: BlockNo, tag: &Tag) -> Result<bool> {
    if !matches!(inode.body, Body::Tree(_)) {
        return Ok(false);
    }
    match tag.kind {
        Kind::Data => {
            let runs = extent::map(source, inode, tag.offset, tag.offset.saturating_add(1)).await?;
            Ok(runs.iter().any(|run| run.block(tag.offset) == block))
        }
        Kind::Directory | Kind::Extents => btree::is_on_path(source, inode, tag.offset, block).await,
        _ => Ok(false),
    }
}
