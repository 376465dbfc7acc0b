//! Finishes or undoes the renames of which a revert has kept only one half.
//!
//! The directory then has one of the two names, and the inode has the parent record of the other.
//! The inode takes the record of the entry that is left, and so stays out of `lost+found`.
//!
//! Invariant: only an inode without any entry gets a name, and only one that it has had before.

use super::IsWhole;
use super::inodes::commit;
use crate::error::{FsError, Result, present};
use crate::ops::{FileSystem, Locks};
use crate::store::inode::{Ino, Inode, Parent};
use crate::store::transaction::Duty;
use crate::store::{directory, parents};
use crate::upkeep::check::Name;
use sld::Mode;
use std::collections::BTreeSet;

impl FileSystem {
    /// Whether an entry leads to a living inode that a revert has left without a name.
    pub(super) async fn is_half_renamed(&self, dir: Ino, name: &Name) -> Result<bool> {
        Ok(self.half_renamed(dir, name).await?.is_some())
    }

    /// Like `is_half_renamed`, but returns the inode and its records.
    async fn half_renamed(
        &self,
        dir: Ino,
        Name { entry, .. }: &Name,
    ) -> Result<Option<(Inode, Vec<Parent>)>> {
        if !self.disk().awaits_repair() {
            return Ok(None);
        }
        let Some(inode) = present(self.inode(entry.ino).await)? else {
            return Ok(None);
        };
        let is_same = inode.generation == entry.generation && inode.kind() == entry.kind;
        if !is_same || inode.is_orphan() {
            return Ok(None);
        }

        // Under a foreign project, the inode would escape the directory's quota and snapshots.
        let records = self.records(inode.ino).await?;
        let has_stayed = records.iter().all(|record| record.dir == dir.0);
        if !has_stayed && self.inode(dir).await?.project != inode.project {
            return Ok(None);
        }

        for record in &records {
            if self.has_entry(inode.ino, *record).await?.is_ok() {
                return Ok(None);
            }
        }
        if inode.is_directory() && self.lies_within(dir, inode.ino).await? {
            return Ok(None);
        }
        Ok(Some((inode, records)))
    }

    /// Whether some parent records lead from a directory up to another one. An entry of the first
    /// for the second would then close a cycle.
    async fn lies_within(&self, dir: Ino, above: Ino) -> Result<bool> {
        let mut seen = BTreeSet::new();
        let mut pending = vec![dir];
        while let Some(dir) = pending.pop() {
            if dir == above {
                return Ok(true);
            }
            if seen.insert(dir) {
                let records = present(self.records(dir).await)?.unwrap_or_default();
                pending.extend(records.iter().map(|record| Ino(record.dir)));
            }
        }
        Ok(false)
    }

    /// Gives a half-renamed inode the record of this entry, and drops its others. Fails with
    /// `Stale` if that is no longer right; the next round then judges the entry again.
    pub(super) async fn reattach(
        &self,
        dir: Ino,
        name: &Name,
        is_whole: IsWhole<'_>,
    ) -> Result<()> {
        let Some((before, records)) = self.half_renamed(dir, name).await? else {
            return Err(FsError::Stale);
        };
        let ino = before.ino;
        let mut locks = Locks::new([
            (dir.object(), Mode::Shared),
            (ino.object(), Mode::Exclusive),
        ]);
        let mut work = self.begin_for(Duty::Repair, &mut locks).await?;

        let source = work.tx.source();
        let parent = self.load(source, dir).await?;
        let (bucket, _) = directory::bucket(source, &parent, name.hash).await?;
        let mut inode = self.load(source, ino).await?;
        if !bucket.entries.contains(&name.entry) || inode.parents != before.parents {
            return Err(FsError::Stale);
        }

        let record = name.entry.record(dir, name.hash);
        let change = parents::add(&mut work.tx, &mut inode, record, &name.entry.name).await?;
        let written = inode.write(&mut work.tx, &change.after);
        work.tx.free_after(ino.object(), change.free, written);
        commit(work, is_whole).await?;

        for old in records {
            self.patiently(|| self.drop_stale_record(ino, old, false))
                .await?;
        }
        Ok(())
    }
}
