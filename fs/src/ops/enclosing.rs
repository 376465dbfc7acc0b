//! Finds out whether an inode lies below certain directories.
//!
//! Invariant: a step upwards needs both the inode's record and the directory's entry. A record
//! alone can be left from a crash, and its number may belong to another directory by now.

use super::FileSystem;
use crate::error::{Result, present};
use crate::store::directory;
use crate::store::inode::{Ino, Parent};
use crate::store::transaction::Source;
use cluster::BoxFuture;
use cluster::config::DirectoryId;
use std::collections::BTreeSet;

/// How often a walk begins again, because a name has gone under it.
const WALKS_MAX: usize = 8;

/// The result of one walk towards the root.
struct Walk {
    found: Vec<DirectoryId>,
    has_name: bool,
    /// Whether a step has failed, as it does during a rename.
    is_broken: bool,
}

impl FileSystem {
    /// Those of the directories that are an inode, or the nearest ones above any of its names.
    /// Returns `None` if the inode has no name. The walk holds one token at a time, so a rename may
    /// outdate the answer at once.
    ///
    /// # Errors
    /// `Stale` if there is no such inode; those of the disk.
    pub fn enclosing<'a>(
        &'a self,
        ino: Ino,
        directories: &'a [DirectoryId],
    ) -> BoxFuture<'a, Result<Option<Vec<DirectoryId>>>> {
        Box::pin(async move {
            let fs = self.for_look_up();
            let mut walk = fs.walk_up(ino, directories).await?;
            for _ in 1..WALKS_MAX {
                if !walk.is_broken || !walk.found.is_empty() {
                    break;
                }
                walk = fs.walk_up(ino, directories).await?;
            }
            Ok(walk.has_name.then_some(walk.found))
        })
    }

    async fn walk_up(&self, ino: Ino, directories: &[DirectoryId]) -> Result<Walk> {
        let start = self.attributes(ino).await?;
        let mut walk = Walk {
            found: Vec::new(),
            has_name: start.nlink > 0,
            is_broken: false,
        };
        let mut seen = BTreeSet::new();
        let mut pending = Vec::from_iter(walk.has_name.then(|| start.directory_id()));

        while let Some(id) = pending.pop() {
            if directories.contains(&id) {
                walk.found.push(id);
                continue;
            }
            if Ino(id.ino) == self.root() {
                continue;
            }

            let records = present(self.records(Ino(id.ino)).await)?.unwrap_or_default();
            walk.is_broken |= records.is_empty();
            for record in records {
                if seen.contains(&record.dir) {
                    continue;
                }
                let above = self.again(|| self.directory_with(id, record)).await;
                match present(above)?.flatten() {
                    Some(above) => {
                        seen.insert(above.ino);
                        pending.push(above);
                    }
                    None => walk.is_broken = true,
                }
            }
        }
        Ok(walk)
    }

    /// The directory of a record, if it has the entry for it.
    async fn directory_with(&self, id: DirectoryId, record: Parent) -> Result<Option<DirectoryId>> {
        let (_tokens, dir) = self.load_to_read(Ino(record.dir)).await?;
        if !dir.is_directory() || dir.is_orphan() {
            return Ok(None);
        }

        let (bucket, _) = directory::bucket(Source::disk(self.disk()), &dir, record.hash).await?;
        let wanted = (id.ino, id.generation, record.seq);
        let mut entries = bucket.entries.iter();
        let has_entry = entries.any(|entry| (entry.ino.0, entry.generation, entry.seq) == wanted);
        Ok(has_entry.then_some(DirectoryId {
            ino: record.dir,
            generation: dir.generation,
        }))
    }
}
