//! Rule 18: no crash takes an original before its successor has its name.
//!
//! Many programs rename or link a new file into place, and then remove the files that it
//! supersedes. They sync no directory, because a journal keeps that order. So each rename and link
//! counts as a *successor* until it is durable, and later changes by the same program wait for it:
//!
//! - A removal, and a rename that replaces a name, come after the earlier renames and links.
//! - Any other rename comes after the earlier links. git links its objects, and then renames a
//!   branch into place that hides the packed one.
//! - The first removals after a rename or a link count as successors too. restic renames a new
//!   index into place, removes the old one, and then removes the packs that only the old one lists.
//!
//! Two exceptions keep an `fsync` from waiting for much unsynced data:
//!
//! - A name that the program has created after a successor is not its original. Journals and lock
//!   files are such names.
//! - A small original does not wait for a large, unsynced file that has replaced no name. A crash
//!   of ext4 can leave such a file empty too.
//!
//! Invariant: an edge names one version of a block. It imposes nothing once the disk has written or
//! dropped that version, so a loss needs no clean-up here.
//!
//! Excludes: which processes form a program (`fuse`), and calls without a program.

mod table;

pub(super) use table::Successors;

use super::work::Resolved;
use super::{FileSystem, Work};
use crate::error::Result;
use crate::planted::{self, Bug};
use crate::store::call::ProgramId;
use crate::store::inode::{Ino, Parent};
use cluster::BlockNo;
use sld::{After, DiskError, FlushTarget};
use table::{Awaited, Change, Rank, SMALL_BYTES, Successor};

/// How an inode has got a name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Naming {
    Link,
    /// A rename to a free name.
    Move,
    /// A rename to the name of another inode.
    Replacement,
}

/// The successors that one operation comes after.
#[derive(Default)]
pub(super) struct Earlier(Awaited);

impl Earlier {
    pub(super) fn edges(&self) -> impl Iterator<Item = After> {
        let successors = self.0.iter();
        successors.map(|successor| After::Commit(successor.block, successor.mark))
    }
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
        successors.add(program, successor, &earlier.0);
        successors.sweep(|successor| self.is_durable(successor));
    }

    /// Like `note_successor`, for the removal of a name.
    pub(super) fn note_removal(&self, name: Parent, block: BlockNo, earlier: &Earlier) {
        let Some(program) = self.program() else {
            return;
        };
        // A change that waits for this removal also waits for the data of the earlier successors.
        let ranks = earlier.0.iter().map(|successor| successor.rank);
        let rank = ranks.fold(Rank::of_size(0), Rank::max);
        let removal = || Successor {
            rank,
            dir: Ino(name.dir),
            block,
            mark: self.disk.last_commit(),
        };

        let mut successors = self.successors.lock();
        successors.removed(program, name, removal);
        successors.sweep(|successor| self.is_durable(successor));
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
            // ext4 writes the data before such a rename, and programs rely on that.
            Naming::Replacement => Rank::of_size(0),
            Naming::Link if unsynced_bytes <= SMALL_BYTES => Rank::Link,
            Naming::Link | Naming::Move => Rank::of_size(unsynced_bytes),
        })
    }

    /// The successors that must be durable before the operation removes this name, or renames an
    /// inode to it. If edges to them would be too dear, this flushes them instead.
    pub(super) async fn successors_before(&mut self, name: &Resolved) -> Result<Earlier> {
        let fs = self.fs;
        let Some(program) = fs.program() else {
            return Ok(Earlier::default());
        };
        let reach = match name.winner() {
            Some(original) => Rank::of_size(self.inode(original.ino)?.size),
            None if planted::is(Bug::MoveIgnoresLinks) => return Ok(Earlier::default()),
            None => Rank::Link,
        };
        let change = Change {
            mirror: name.dir.block().mirror,
            reach,
            original: name.winner().map(|entry| entry.record(name.dir, name.hash)),
        };

        let is_durable = |successor: &Successor| fs.is_durable(successor);
        let order = fs.successors.lock().order(program, &change, is_durable);
        if !order.needs_flush {
            return Ok(Earlier(order.awaited));
        }

        let blocks = order.awaited.iter().map(|successor| successor.block);
        let targets = Vec::from_iter(blocks.map(FlushTarget::Block));
        match fs.disk.flush_under_tokens(&targets).await {
            Ok(()) => {
                fs.successors.lock().flushed(program, &order.awaited);
                Ok(Earlier::default())
            }
            // The loss may concern other names. If it has taken the tokens, the commit fails.
            Err(DiskError::Lost) => Ok(Earlier(order.awaited)),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests;
