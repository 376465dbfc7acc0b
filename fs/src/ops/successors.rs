//! Rule 18: no crash takes an original before its successor has its name.
//!
//! Many programs rename or link a new file into place, and then remove the files that it
//! supersedes. They sync no directory, because a journal keeps that order. So each rename and link
//! counts as a *successor* until it is durable, and later changes by the same program wait for it:
//!
//! - Whatever takes something away comes after the earlier renames and links: a removal, a rename
//!   that replaces a name, a move into another directory, a truncation, and a punched or zeroed
//!   range. Each such call passes `FileSystem::wait_for_successors`.
//! - Any other rename comes after the earlier links. git links its objects, and then renames a
//!   branch into place that hides the packed one.
//! - The first removals after a rename or a link count as successors too. restic renames a new
//!   index into place, removes the old one, and then removes the packs that only the old one lists.
//! - The `fsync` of any directory first makes the earlier renames and links durable. dpkg renames a
//!   package's files into place, and then syncs only the directory of its own record.
//!
//! Three exceptions keep an `fsync` from waiting for much unsynced data, or for many flushes:
//!
//! - A name that the program has created after a successor is not its original. Journals and lock
//!   files are such names.
//! - A small original does not wait for a large, unsynced file that has replaced no name. A crash
//!   of ext4 can leave such a file empty too. The `fsync` of another directory waits for no
//!   large, unsynced file.
//! - In a long series of moves out of one directory, only the first ones make the others wait.
//!
//! After renames in many blocks, only the first removal in a directory gets an edge to each of
//! them. The further ones there come after that removal.
//!
//! Invariant: an edge names one version of a block. It imposes nothing once the disk has written or
//! dropped that version, so a loss needs no clean-up here.
//!
//! Excludes: which processes form a program (`fuse`), calls without a program, and writes that
//! overwrite a file in place.

mod table;

pub(super) use table::Successors;

use super::work::Resolved;
use super::{FileSystem, Work};
use crate::error::Result;
use crate::planted::{self, Bug};
use crate::store::call::ProgramId;
use crate::store::inode::{Ino, Inode, Parent};
use crate::store::transaction::Transaction;
use cluster::BlockNo;
use sld::{After, DiskError, FlushTarget};
use smallvec::SmallVec;
use table::{Awaited, Change, Original, Rank, SMALL_BYTES, Successor, Taken};

/// How an inode has got a name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Naming {
    Link,
    /// A rename to a free name.
    Move,
    /// A rename to the name of another inode.
    Replacement,
}

/// How a change waits for its successors.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Means {
    /// Its writes get edges to them, and the call returns at once. If the edges would exceed a
    /// limit, the call flushes instead.
    Edges,
    /// The call flushes them.
    Flush,
}

/// The successors that one operation comes after.
#[derive(Default)]
pub(super) struct Earlier {
    awaited: Awaited,
    /// The old name, if the operation is a move to a free name in another directory.
    moved: Option<Parent>,
}

fn blocks_of(successors: &[Successor]) -> Vec<FlushTarget> {
    let blocks = successors.iter().map(|successor| successor.block);
    blocks.map(FlushTarget::Block).collect()
}

impl FileSystem {
    fn program(&self) -> Option<ProgramId> {
        self.call()?.program()
    }

    fn is_durable(&self, successor: &Successor) -> bool {
        self.disk.saved_until(successor.dir.object()) >= successor.mark
    }

    /// Notes a name that the caller has just created with its inode.
    pub(super) fn note_creation(&self, name: Parent) {
        if let Some(program) = self.program() {
            let mark = || self.disk.last_commit();
            self.successors.lock().created(program, name, mark);
        }
    }

    /// Notes a rename or link that the caller has just committed after `earlier`. The caller must
    /// still hold the directory's token, so that the newest version of the entry block is its own.
    pub(super) fn note_successor(&self, dir: Ino, block: BlockNo, rank: Rank, earlier: &Earlier) {
        let Some(program) = self.program() else {
            return;
        };
        let successor = Successor {
            rank,
            dir,
            block,
            mark: self.disk.last_commit(),
        };

        let mut successors = self.successors.lock();
        match earlier.moved {
            Some(moved) => successors.add_move(program, successor, moved),
            None => successors.add(program, successor, &earlier.awaited),
        }
        successors.sweep(|successor| self.is_durable(successor));
    }

    /// Like `note_successor`, for the removal of a name.
    pub(super) fn note_removal(&self, name: Parent, block: BlockNo, earlier: &Earlier) {
        let Some(program) = self.program() else {
            return;
        };
        // A change that waits for this removal also waits for the data of the earlier successors.
        let ranks = earlier.awaited.iter().map(|successor| successor.rank);
        let rank = ranks.fold(Rank::of_size(0), Rank::max);
        let removal = || Successor {
            rank,
            dir: Ino(name.dir),
            block,
            mark: self.disk.last_commit(),
        };

        let mut successors = self.successors.lock();
        successors.offer_proxy(program, &earlier.awaited, removal);
        successors.removed(program, name, removal);
        successors.sweep(|successor| self.is_durable(successor));
    }

    /// Makes all writes of a transaction wait for the successors that its change must not overtake.
    /// The caller holds the tokens of the change.
    async fn wait_for_successors(
        &self,
        tx: &mut Transaction<'_>,
        change: Change,
        means: Means,
    ) -> Result<Earlier> {
        let Some(program) = self.program() else {
            return Ok(Earlier::default());
        };
        let is_durable = |successor: &Successor| self.is_durable(successor);
        let order = self.successors.lock().order(program, &change, is_durable);

        let mut awaited = order.awaited;
        if order.needs_flush || means == Means::Flush && !awaited.is_empty() {
            match self.disk.flush_under_tokens(&blocks_of(&awaited)).await {
                Ok(()) => {
                    self.successors.lock().flushed(program, &awaited);
                    awaited.clear();
                }
                // The loss may concern other names. If it has taken the tokens, the commit fails.
                Err(DiskError::Lost) => {}
                Err(error) => return Err(error.into()),
            }
        }

        for successor in &awaited {
            tx.come_after(After::Commit(successor.block, successor.mark));
        }
        Ok(Earlier {
            awaited,
            moved: change.moved_name(),
        })
    }

    /// Call this before a transaction discards bytes of a file, while the inode has its old size.
    pub(super) async fn order_discard(
        &self,
        tx: &mut Transaction<'_>,
        inode: &Inode,
        means: Means,
    ) -> Result<()> {
        // No program can find a file without a name after a crash.
        if inode.is_orphan() || planted::is(Bug::DiscardIgnoresSuccessors) {
            return Ok(());
        }

        let original = Original {
            taken: Taken::Bytes(inode.parents.first().copied()),
            reach: Rank::of_size(inode.size),
        };
        let change = Change {
            mirror: inode.ino.block().mirror,
            originals: [original].into(),
            follows_links: false,
        };
        self.wait_for_successors(tx, change, means).await?;
        Ok(())
    }

    /// Makes the caller's earlier renames and links durable, except those of large unsynced files,
    /// and those in the directory that the caller flushes next.
    ///
    /// # Errors
    /// `Disk(Lost)` if one of their directories loses changes during the wait; those of the disk.
    pub(super) async fn flush_successors_outside(&self, dir: Ino) -> Result<()> {
        let Some(program) = self.program() else {
            return Ok(());
        };
        let losses = self.disk.loss_count();
        let is_durable = |successor: &Successor| self.is_durable(successor);
        let mut awaited = self.successors.lock().small_ones(program, is_durable);
        awaited.retain(|successor| successor.dir != dir);
        if awaited.is_empty() {
            return Ok(());
        }

        // The report of a loss stays for the `fsync` of the directory that has it.
        match self.disk.flush_quietly(&blocks_of(&awaited)).await {
            // The disk also returns `Lost` for a loss that is older than these names.
            Ok(()) | Err(DiskError::Lost) => {}
            Err(error) => return Err(error.into()),
        }
        let is_lost = |one: &Successor| self.disk.has_lost_since(one.dir.object(), losses);
        if awaited.iter().any(is_lost) {
            return Err(DiskError::Lost.into());
        }

        self.successors.lock().flushed(program, &awaited);
        Ok(())
    }
}

impl Work<'_> {
    /// The rank of a loaded inode that is about to get a name.
    pub(super) fn rank_of(&mut self, ino: Ino, naming: Naming) -> Result<Rank> {
        let mut unsynced_bytes = self.inode(ino)?.size;
        if unsynced_bytes > SMALL_BYTES {
            unsynced_bytes = unsynced_bytes.min(self.fs.disk.dirty_bytes_of(ino.object()));
        }

        Ok(match naming {
            Naming::Link if unsynced_bytes <= SMALL_BYTES => Rank::Link,
            _ if unsynced_bytes <= SMALL_BYTES => Rank::Small,
            // ext4 writes the data before such a rename, and programs rely on that.
            Naming::Replacement => Rank::of_size(0),
            Naming::Link | Naming::Move => Rank::of_size(unsynced_bytes),
        })
    }

    /// Call this before the operation removes a name.
    pub(super) async fn order_removal(&mut self, name: &Resolved) -> Result<Earlier> {
        let change = self.change_of(name)?;
        let fs = self.fs;
        fs.wait_for_successors(&mut self.tx, change, Means::Edges)
            .await
    }

    /// Call this before the operation renames a file.
    pub(super) async fn order_rename(&mut self, old: &Resolved, new: &Resolved) -> Result<Earlier> {
        let mut change = self.change_of(new)?;
        if old.dir != new.dir && !planted::is(Bug::MoveIgnoresRenames) {
            change.originals.extend(self.original(old, Taken::Place)?);
        }
        let fs = self.fs;
        fs.wait_for_successors(&mut self.tx, change, Means::Edges)
            .await
    }

    /// The change that removes a name, or gives it to another file.
    fn change_of(&mut self, name: &Resolved) -> Result<Change> {
        let original = self.original(name, Taken::Name)?;
        Ok(Change {
            mirror: name.dir.block().mirror,
            originals: SmallVec::from_iter(original),
            follows_links: original.is_none() && !planted::is(Bug::MoveIgnoresLinks),
        })
    }

    /// The file that has a name, as an original. `None` if the name is free.
    fn original(
        &mut self,
        name: &Resolved,
        taken: fn(Parent) -> Taken,
    ) -> Result<Option<Original>> {
        let Some(entry) = name.winner() else {
            return Ok(None);
        };
        Ok(Some(Original {
            taken: taken(entry.record(name.dir, name.hash)),
            reach: Rank::of_size(self.inode(entry.ino)?.size),
        }))
    }
}

#[cfg(test)]
mod tests;
