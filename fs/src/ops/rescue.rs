//! `lost+found`: new names for inodes that have lost their own.
//!
//! An inode can have parent records without matching entries. A crash can cause this, but so can a
//! directory block that came back in an older version. Later nothing distinguishes the two cases,
//! and the second can affect years of work. So an inode with a record is never freed, but gets a
//! new name.
//!
//! Invariant: only root can enter the directory that gets such an inode, because it may come from
//! anybody's private directory.
//!
//! Excludes: finding such inodes (`gc`, `check`).

use super::{Caller, FileSystem, Locks, NewNode, Work};
use crate::error::{FsError, Result, present};
use crate::store::format::NAME_MAX;
use crate::store::inode::{Attributes, FileKind, Ino, Parent};
use crate::store::parents;
use crate::store::transaction::Duty;
use bytes::Bytes;
use sld::{Mode, Want};

/// Name of the directory in the root where the collector puts such inodes.
pub const LOST_AND_FOUND: &[u8] = b"lost+found";
/// The number of names that the collector tries: `lost+found`, `lost+found.1` and so on.
const HOMES_MAX: u32 = 100;

/// Whether an inode is a directory for root alone. The bits of the group also limit the entries of
/// an access list.
fn is_private(found: &Attributes) -> bool {
    found.kind == FileKind::Directory && found.uid == 0 && found.mode & 0o077 == 0
}

impl FileSystem {
    /// Gives an inode a name in `lost+found`: its old one, and its number after a `#` if that name
    /// is taken or unknown. `records` are its parent records, which have no readable entries.
    /// Returns false if the inode has a name after all, or is gone.
    ///
    /// # Errors
    /// `Exists` if the name is taken; `NotDirectory` if no private directory can be made;
    /// `NoSpace`, `Corrupt`, those of the disk.
    pub(crate) async fn rescue(&self, ino: Ino, records: &[Parent]) -> Result<bool> {
        let home = self.lost_and_found().await?;
        let mut is_taken = false;
        let mut wants: Vec<Want> = vec![
            (home.object(), Mode::Exclusive),
            (ino.object(), Mode::Exclusive),
        ];
        wants.extend(
            records
                .iter()
                .map(|record| (Ino(record.dir).object(), Mode::Shared)),
        );

        let mut locks = Locks::new(wants);
        loop {
            let mut work = self.begin_for(Duty::Upkeep, &mut locks).await?;
            work.load_dir(home).await?;

            // A user who may change the root directory can have replaced it meanwhile.
            if !is_private(&work.inode(home)?.attributes()) {
                return Err(FsError::NotDirectory);
            }
            if !self.is_still_lost(&mut work, ino, records).await? {
                return Ok(false);
            }

            let inode = work.inode(ino)?;
            let old_name = records
                .iter()
                .find_map(|record| inode.name_of(*record))
                .cloned()
                .unwrap_or_default();
            let is_numbered = is_taken || old_name.is_empty();
            let name = if is_numbered {
                numbered(&old_name, self.number_of(ino))
            } else {
                old_name.to_vec()
            };
            let resolved = match work.resolve(home, &name, Mode::Shared).await {
                // A damaged file has the name.
                Err(error) if error.is_damage() && !is_numbered => {
                    is_taken = true;
                    continue;
                }
                resolved => resolved?,
            };
            let Some(resolved) = resolved else {
                locks.retry(work);
                continue;
            };

            if resolved.winner().is_some() {
                if is_numbered {
                    return Err(FsError::Exists);
                }
                is_taken = true;
                continue;
            }

            // Users could neither see nor remove the file, if it kept its place in their
            // directory's quota.
            let project = work.inode(home)?.project;
            let inode = work.inode(ino)?;
            if !inode.is_directory() {
                inode.project = project;
            }

            let (_, entry) = work.attach(ino, &resolved).await?;
            let entry_block = work.tx.block_of(entry);
            let _held = work.commit().await?;
            self.remember_name(ino, entry_block);
            return Ok(true);
        }
    }

    /// Loads an inode, and checks that it still has these records and no readable entry. The caller
    /// has found that without the tokens that the work holds now.
    async fn is_still_lost(
        &self,
        work: &mut Work<'_>,
        ino: Ino,
        records: &[Parent],
    ) -> Result<bool> {
        if present(work.load(ino).await)?.is_none() {
            return Ok(false);
        }

        let inode = work.inodes.get(&ino).ok_or(FsError::Stale)?;
        if parents::all(work.tx.source(), inode).await? != records {
            return Ok(false);
        }
        for record in records {
            match self.find_readable_entry(ino, *record).await? {
                Ok(_) => return Ok(false),
                // A repair may have just removed the entry.
                Err(Some(leaf)) => work.rely_on(leaf),
                Err(None) => {}
            }
        }

        Ok(true)
    }

    /// Records the names of an inode in its block, if an earlier version of Pulsar wrote it without
    /// them.
    pub(crate) async fn add_names(&self, ino: Ino, names: Vec<(u64, Bytes)>) -> Result<()> {
        let mut work = self
            .begin_for(
                Duty::Upkeep,
                &mut Locks::new([(ino.object(), Mode::Exclusive)]),
            )
            .await?;
        if !present(work.load(ino).await)?.is_some_and(|inode| inode.lacks_names()) {
            return Ok(());
        }

        let inode = work.inodes.get_mut(&ino).ok_or(FsError::Stale)?;
        inode.names = names;
        inode.write(&mut work.tx, &[]);
        drop(work.commit().await?);
        Ok(())
    }

    /// Whether an inode is a directory with valid names in it.
    pub(crate) async fn has_names(&self, dir: Ino) -> Result<bool> {
        let mut locks = Locks::new([(dir.object(), Mode::Shared)]);
        loop {
            let mut work = self.begin_read(&mut locks).await?;
            if !present(work.load(dir).await)?.is_some_and(|inode| inode.is_directory()) {
                return Ok(false);
            }
            match work.is_empty(dir).await? {
                Some(empty) => return Ok(!empty),
                None => locks.retry(work),
            }
        }
    }

    /// Whether the collector uses this directory for its rescues.
    pub(super) async fn is_lost_and_found(&self, dir: Ino) -> Result<bool> {
        let name = present(self.name_of(dir).await)?.flatten();
        Ok(name.is_some_and(|(parent, name)| {
            parent == self.root() && name.starts_with(LOST_AND_FOUND)
        }))
    }

    /// Finds or makes the directory. It leaves alone whatever users have put in its place, and
    /// takes the next name.
    async fn lost_and_found(&self) -> Result<Ino> {
        for number in 0..HOMES_MAX {
            let suffix = if number == 0 {
                String::new()
            } else {
                format!(".{number}")
            };
            let name = [LOST_AND_FOUND, suffix.as_bytes()].concat();
            let found = loop {
                match self.lookup(self.root(), &name).await {
                    Err(FsError::NotFound) => {}
                    found => break found?,
                }
                match self
                    .make(
                        &Caller::default(),
                        self.root(),
                        &name,
                        NewNode::Directory,
                        0o700,
                    )
                    .await
                {
                    // Another node has just created it.
                    Err(FsError::Exists) => {}
                    made => break made?,
                }
            };
            if is_private(&found) {
                return Ok(found.ino);
            }
        }
        Err(FsError::NotDirectory)
    }
}

/// A name with the inode's number at its end.
fn numbered(name: &[u8], number: u64) -> Vec<u8> {
    let number = format!("#{number}");
    let mut name = name[..name.len().min(NAME_MAX - number.len())].to_vec();
    name.extend_from_slice(number.as_bytes());
    name
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixture::fixture;

    #[tokio::test]
    async fn only_root_can_enter_the_directory() {
        let fs = fixture(&[4096]).await.fs;
        let root = Caller::default();
        let user = Caller {
            uid: 1001,
            gid: 1001,
            ..Caller::default()
        };
        let squatters = [(&user, "lost+found", 0o700), (&root, "lost+found.1", 0o750)];
        for (owner, name, mode) in squatters {
            fs.make(owner, fs.root(), name.as_bytes(), NewNode::Directory, mode)
                .await
                .unwrap();
        }

        fs.make(&root, fs.root(), b"lost+found.2", NewNode::File, 0o600)
            .await
            .unwrap();
        let home = fs.lost_and_found().await.unwrap();
        let found = fs.lookup(fs.root(), b"lost+found.3").await.unwrap();
        assert_eq!((found.ino, found.uid, found.mode & 0o777), (home, 0, 0o700));
        assert_eq!(fs.lost_and_found().await, Ok(home));
    }
}
