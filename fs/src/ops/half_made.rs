//! Refuses names in a new directory whose inode has survived a loss without its entry (rule 3).
//!
//! A program can still have such a directory open, and no path would lead to its new files.
//!
//! Invariant: the check is a look-up, so it costs an absent node none of its changes in the parent.
//!
//! Excludes: half-removed directories, and a new name for the directory (`rescue`).

use super::work::Resolved;
use super::{FileSystem, Locks, Work};
use crate::error::{FsError, Result, present};
use crate::store::inode::{Ino, MENDED, Parent};
use sld::Mode;

impl FileSystem {
    /// Fails with `Stale` if a directory has no entry. Never call this while holding tokens.
    pub(super) async fn refuse_half_made(&self, dir: Ino) -> Result<()> {
        let fs = self.for_look_up();
        let mut locks = Locks::new([(dir.object(), Mode::Shared)]);
        'attempt: loop {
            let mut work = fs.begin_read(&mut locks).await?;
            let records = work.load_dir(dir).await?.parents.clone();
            for record in records {
                if !work.want_ancestor(Ino(record.dir)) {
                    locks.retry(work);
                    continue 'attempt;
                }
                if !work.has_lost_entry(dir, record).await? {
                    return Ok(());
                }
            }

            return Err(FsError::Stale);
        }
    }
}

impl Work<'_> {
    /// Whether the directory of a new name needs `refuse_half_made`.
    pub(super) fn may_be_half_made(&mut self, new: &Resolved) -> Result<bool> {
        // The counter begins at the generation. An earlier name came after the directory's entry.
        let is_first_name = new.counter == self.inode(new.dir)?.generation;
        Ok(is_first_name && new.dir != self.fs.root() && !self.fs.is_sure_of_name(new.dir))
    }

    /// Whether a record has no entry, and no repair of its directory will restore one.
    async fn has_lost_entry(&mut self, ino: Ino, record: Parent) -> Result<bool> {
        let entry = match self.fs.find_entry(ino, record).await {
            Err(error) if error.is_damage() => return Ok(false),
            entry => entry?,
        };
        if entry.is_ok() {
            return Ok(false);
        }

        let dir = present(self.load(Ino(record.dir)).await)?;
        Ok(dir.is_none_or(|dir| dir.flags & MENDED == 0))
    }
}
