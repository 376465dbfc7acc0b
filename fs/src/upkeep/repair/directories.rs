//! Repairs directories that have a block with no intact copy.
//!
//! The names in such a block are lost, and programs can neither use nor replace them. But most
//! inodes remember their names. So the repair first collects all missing names, then replaces the
//! damaged blocks by empty ones, and then gives each inode its entry back. Only the last two steps
//! change anything, and they are short.
//!
//! Each step is an ordinary operation. The flag [`MENDED`] marks a directory until all its names
//! are back, so a second run continues after a crash, and the collector leaves the inodes alone.
//!
//! Excludes: finding the damage (`check`), inodes that do not know their names (`rescue`).

use super::IsWhole;
use super::inodes::commit;
use crate::error::{FsError, Result, present};
use crate::ops::{FileSystem, Locks};
use crate::store::archive::RepairMark;
use crate::store::continuity::Continuity;
use crate::store::directory::{self, Bucket};
use crate::store::inode::{Body, Ino, MENDED, Parent};
use crate::store::sweep::Sweep;
use crate::store::transaction::{Duty, Source};
use crate::store::{btree, parents};
use crate::upkeep::check::{Progress, damage};
use bytes::Bytes;
use cluster::{BlockNo, BoxFuture};
use sld::{After, DiskError, Kind, Mode};
use std::collections::{BTreeMap, BTreeSet};

/// Added to the counter of sequence numbers, since the damaged blocks may have had a higher one
/// than all others.
pub(super) const COUNTER_MARGIN: u64 = 1 << 32;

/// Names that damaged directories have lost.
pub(super) type LostNames = Vec<(Parent, Ino, Bytes)>;

/// Whether an error ends the whole repair. Other errors concern one inode.
fn is_fatal(error: &FsError) -> bool {
    matches!(
        error,
        FsError::Disk(DiskError::Lost | DiskError::Reverted | DiskError::Shutdown)
    )
}

impl FileSystem {
    /// Collects the names that damaged directories have lost. Changes nothing, and skips damaged
    /// inodes.
    pub(super) async fn lost_names(
        &self,
        dirs: &BTreeSet<Ino>,
        progress: Progress<'_>,
    ) -> Result<LostNames> {
        let mut missing = Vec::new();
        let mut seen = BTreeMap::new();
        let mut sweep = Sweep::new(self.disk());
        while let Some(batch) = sweep.next(self.disk()).await? {
            for (block, tag) in batch {
                let done = match tag.kind {
                    Kind::Inode => {
                        self.missing_names(Ino(block.pack()), dirs, &mut missing)
                            .await
                    }
                    // Good leaves below a damaged node cannot be reached, but they still have their
                    // names.
                    Kind::Directory if dirs.contains(&Ino(tag.owner)) => {
                        self.names_in_leaf(Ino(tag.owner), block, &mut seen).await
                    }
                    _ => Ok(()),
                };
                match done {
                    Err(error) if is_fatal(&error) => return Err(error),
                    Err(error) if error != FsError::Stale => {
                        tracing::warn!(%error, %block, "the repair skips a block")
                    }
                    _ => {}
                }
            }
            progress("searching for names", sweep.swept, sweep.sizes.blocks());
        }

        let named =
            missing
                .into_iter()
                .filter_map(|(record, ino, name): (Parent, Ino, Option<Bytes>)| {
                    Some((
                        record,
                        ino,
                        name.or_else(|| seen.get(&(ino, record)).cloned())?,
                    ))
                });
        let mut names: Vec<_> = named.collect();

        // If a crash has left a replaced file under the same name, the newer one gets it.
        names.sort_by_key(|(record, ..)| std::cmp::Reverse(record.seq));
        Ok(names)
    }

    /// Finds the records of an inode that have no readable entry in these directories.
    async fn missing_names(
        &self,
        ino: Ino,
        dirs: &BTreeSet<Ino>,
        missing: &mut Vec<(Parent, Ino, Option<Bytes>)>,
    ) -> Result<()> {
        for record in self
            .records(ino)
            .await?
            .into_iter()
            .filter(|record| dirs.contains(&Ino(record.dir)))
        {
            let is_missing = match self.is_missing(ino, record).await {
                Ok(is_missing) => is_missing,
                Err(error) if error.is_damage() => true,
                Err(error) => return Err(error),
            };
            if is_missing && ino != self.root() {
                missing.push((record, ino, self.inode(ino).await?.name_of(record).cloned()));
            }
        }
        Ok(())
    }

    /// Whether a directory has lost the entry of a record. A name that is younger than its leaf
    /// belongs to the lineage that a revert has abandoned. It may be that of a database's journal.
    async fn is_missing(&self, ino: Ino, record: Parent) -> Result<bool> {
        if self.has_entry(ino, record).await?.is_ok() {
            return Ok(false);
        }
        if !self.disk().awaits_repair() {
            return Ok(true);
        }

        let (_tokens, dir) = self.load_to_read(Ino(record.dir)).await?;
        let leaf = btree::leaf(Source::disk(self.disk()), &dir, record.hash).await?;
        Ok(dir.flags & MENDED != 0 || record.seq <= directory::counter(&dir, &leaf)?)
    }

    async fn names_in_leaf(
        &self,
        dir: Ino,
        block: BlockNo,
        seen: &mut BTreeMap<(Ino, Parent), Bytes>,
    ) -> Result<()> {
        let (_tokens, inode) = self.load_to_read(dir).await?;
        let source = Source::disk(self.disk());
        let node = btree::decode_block(&source.read(dir.object(), block).await?, block, &inode)?;
        if node.level() == 0 {
            for index in 0..node.len() {
                let entries = node
                    .value(index)
                    .and_then(|value| Bucket::decode(&value))
                    .into_iter()
                    .flat_map(|bucket| bucket.entries);
                seen.extend(
                    entries
                        .map(|entry| ((entry.ino, entry.record(dir, node.key(index))), entry.name)),
                );
            }
        }

        Ok(())
    }

    /// Replaces the damaged blocks of a directory by empty ones. Their names are missing until
    /// `restore_names`. Returns the number of blocks.
    ///
    /// # Errors
    /// `Again` if a copy is missing; `NoSpace`; those of the disk; `Corrupt` if the inode itself is
    /// damaged.
    pub(super) async fn mend_directory(&self, dir: Ino, is_whole: IsWhole<'_>) -> Result<usize> {
        let mut replaced = 0;
        loop {
            let mut work = self
                .begin_for(
                    Duty::Repair,
                    &mut Locks::new([(dir.object(), Mode::Exclusive)]),
                )
                .await?;
            work.load_dir(dir).await?;

            let inode = work.inodes.get_mut(&dir).ok_or(FsError::Stale)?;
            let (damaged, counter) = btree::damaged(work.tx.source(), inode).await?;
            if damaged == 0 {
                return Ok(replaced);
            }

            // The counter began as a time in nanoseconds, and has grown by one for each name.
            let mut root = inode.root()?.clone();
            root.set_aux(
                counter
                    .max(self.now().as_nanos())
                    .saturating_add(COUNTER_MARGIN),
            );
            inode.body = Body::Tree(root);
            inode.flags |= MENDED;

            let flagged = inode.write(&mut work.tx, &[]);
            replaced += btree::mend(&mut work.tx, inode, After::Write(flagged)).await?;
            inode.write(&mut work.tx, &[]);
            commit(work, is_whole).await?;
        }
    }

    /// Checks that a directory is not under repair. Names would be missing in its listing.
    ///
    /// # Errors
    /// `Corrupt` if one was; those of the disk.
    pub fn check_complete(&self, dir: Ino) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let _tokens = self.tokens(&[(dir.object(), Mode::Shared)]).await?;
            let is_mended = present(self.load(Source::disk(self.disk()), dir).await)?
                .is_some_and(|inode| inode.flags & MENDED != 0);
            if is_mended {
                Err(FsError::corrupt(
                    dir.block(),
                    "names are missing; run fsck --repair",
                ))
            } else {
                Ok(())
            }
        })
    }

    /// Restores the lost entries of mended directories. Returns the number of names. Names that
    /// were taken meanwhile stay with their new inodes; the collector finds the others.
    ///
    /// # Errors
    /// Those of the disk if it stops working altogether. Then a second repair continues.
    pub(super) async fn restore_names(
        &self,
        dirs: &BTreeSet<Ino>,
        names: &LostNames,
    ) -> Result<u64> {
        let mut restored = 0;
        let continuity = Continuity::begin(self.disk());
        for (record, ino, name) in names {
            match self.restore_name(*ino, *record, name).await {
                Ok(true) => restored += 1,
                Ok(false) | Err(FsError::Stale | FsError::NotFound) => {}
                Err(error) if !error.is_damage() => return Err(error),
                Err(error) => tracing::warn!(%ino, %error, "cannot restore a name"),
            }
        }

        // Clear the flag only after the names are durable.
        continuity.flush(self.disk()).await?;

        for dir in dirs {
            self.mark_repair(*dir, RepairMark::Rebuilt).await?;
            // The next check reports a directory that is still damaged.
            let _ = damage(self.open_torn_leaves(*dir).await)?;
            let mut work = self
                .begin_for(
                    Duty::Repair,
                    &mut Locks::new([(dir.object(), Mode::Exclusive)]),
                )
                .await?;
            match work.load_dir(*dir).await {
                Ok(inode) if inode.flags & MENDED != 0 => {}
                Err(error) if is_fatal(&error) => return Err(error),
                _ => continue,
            }

            let inode = work.inodes.get_mut(dir).ok_or(FsError::Stale)?;
            inode.flags &= !MENDED;
            inode.write(&mut work.tx, &[]);
            drop(work.commit().await?);
        }

        Ok(restored)
    }

    /// Lets programs use the leaves again whose names a revert had cut off.
    async fn open_torn_leaves(&self, dir: Ino) -> Result<()> {
        while self.disk().awaits_repair() {
            let (mut work, mut inode) = self.edit(dir).await?;
            if btree::widen_torn(&mut work.tx, &mut inode).await? == 0 {
                break;
            }
            drop(work.commit().await?);
        }
        Ok(())
    }

    /// Adds an entry for a name. Returns false if the name is taken, or has an entry after all.
    async fn restore_name(&self, ino: Ino, record: Parent, name: &[u8]) -> Result<bool> {
        let dir = Ino(record.dir);
        let mut locks = Locks::new([
            (dir.object(), Mode::Exclusive),
            (ino.object(), Mode::Exclusive),
        ]);
        loop {
            let mut work = self.begin_for(Duty::Repair, &mut locks).await?;
            work.load_dir(dir).await?;
            let inode = work.load(ino).await?.clone();
            let is_there = parents::all(work.tx.source(), &inode)
                .await?
                .contains(&record);
            if !is_there || self.find_entry(ino, record).await?.is_ok() {
                return Ok(false);
            }
            let Some(resolved) = work.resolve(dir, name, Mode::Shared).await? else {
                locks.retry(work);
                continue;
            };

            if resolved.winner().is_some() {
                return Ok(false);
            }

            let (_, entry) = work.attach(ino, &resolved).await?;
            let entry_block = work.tx.block_of(entry);
            let held = work.commit().await?;
            self.remember_name(ino, entry_block);
            drop(held);
            break;
        }

        self.patiently(|| self.drop_stale_record(ino, record, false))
            .await?;
        Ok(true)
    }
}
