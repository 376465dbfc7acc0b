//! Finds one directory by its inode and generation, among the live files or in a snapshot.
//!
//! Invariant: no other directory is ever taken for it, even one that had its path or its number.

use crate::error::{Result, present};
use crate::ops::FileSystem;
use crate::store::inode::{Attributes, Ino, Inode};
use cluster::BoxFuture;
use cluster::config::{DirectoryId, Snapshot};

impl Attributes {
    /// The identity of a directory.
    #[must_use]
    pub fn directory_id(&self) -> DirectoryId {
        DirectoryId {
            ino: self.ino.0,
            generation: self.generation,
        }
    }
}

impl FileSystem {
    async fn named_directory(&self, id: DirectoryId) -> Result<Option<Inode>> {
        let is_it = |inode: &Inode| {
            inode.generation == id.generation && inode.is_directory() && !inode.is_orphan()
        };
        Ok(present(self.inode(Ino(id.ino)).await)?.filter(is_it))
    }

    /// The attributes of a directory, unless it has been removed.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn find_directory(&self, id: DirectoryId) -> BoxFuture<'_, Result<Option<Attributes>>> {
        Box::pin(async move {
            let found = self.named_directory(id).await?;
            Ok(found.map(|inode| inode.attributes()))
        })
    }

    /// The attributes that a directory has in a snapshot, if that shows the directory or a part of
    /// it.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn find_directory_in<'a>(
        &'a self,
        snapshot: &'a Snapshot,
        id: DirectoryId,
    ) -> BoxFuture<'a, Result<Option<Attributes>>> {
        Box::pin(async move {
            // A snapshot of other directories can read this one too, once it has changed its
            // project. But it has not kept the files in it.
            let scope = &snapshot.scope;
            let is_shown = |inode: &Inode| scope.lists(id.ino) || scope.has_project(inode.project);
            let found = self.as_of(snapshot).named_directory(id).await?;
            Ok(found.filter(is_shown).map(|inode| inode.attributes()))
        })
    }
}
