//! Follows which inodes the kernel knows, and by which names, from a look-up until FORGET.
//!
//! Excludes: how long the kernel may cache a name (`naming`).

use super::{Inode, KernelCache, STAMP};
use crate::kernel::hashed_name::HashedName;
use crate::kernel::names::LATE;
use foldhash::HashSet;
use fs::{Attributes, FileKind};
use std::sync::atomic::Ordering;

/// Guard for a running look-up in a directory.
#[derive(Debug)]
pub(crate) struct Looking<'a> {
    cache: &'a KernelCache,
    directory: u64,
}

impl Drop for Looking<'_> {
    fn drop(&mut self) {
        self.cache.count_down(self.directory, |rest| {
            rest.looking = rest.looking.saturating_sub(1)
        });
    }
}

impl KernelCache {
    /// Whether the kernel knows the inode.
    pub(crate) fn contains(&self, ino: u64) -> bool {
        self.shard(ino).lock().inodes.contains_key(&ino)
    }

    /// Hold this guard while a name is looked up in a directory. `None`: the kernel does not know
    /// the directory yet.
    pub(crate) fn look_in(&self, directory: u64) -> Option<Looking<'_>> {
        let mut shard = self.shard(directory).lock();
        let looking = &mut shard.get_mut(&directory)?.rest().looking;
        *looking = looking.saturating_add(1);
        Some(Looking {
            cache: self,
            directory,
        })
    }

    /// Whether a name is being looked up in a directory. If so, a thread that processes a listing
    /// may have to wait for that look-up halfway through. This may take longer than the lifetime of
    /// a name, and the lifetime of the remaining ones would begin only then.
    pub(crate) fn is_looked_in(&self, directory: u64) -> bool {
        self.shard(directory)
            .lock()
            .get(&directory)
            .and_then(|inode| inode.rest.as_ref())
            .is_some_and(|rest| rest.looking > 0)
    }

    /// Records that an inode has lost its last name.
    pub(crate) fn removed(&self, ino: u64, attributes: &Attributes) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino)
            && inode.generation == attributes.generation
        {
            inode.rest().last_attributes = Some(Box::new(*attributes));
        }
    }

    /// The attributes that an inode had when it was removed, for a process that still holds it.
    pub(crate) fn last_attributes(&self, ino: u64) -> Option<Attributes> {
        self.shard(ino)
            .lock()
            .get(&ino)?
            .rest
            .as_ref()?
            .last_attributes
            .as_deref()
            .copied()
    }

    /// Subtracts the look-ups of an inode that the kernel has forgotten.
    pub(crate) fn forget(&self, ino: u64, lookups: u64) {
        self.take_back(ino, lookups);
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            // Replies in flight may look the inode up again, perhaps with older attributes than it
            // had.
            inode.set_confirmed(None);
            inode.settled = false;
        }
    }

    /// Rolls back look-ups whose reply was never sent.
    pub(crate) fn take_back(&self, ino: u64, lookups: u64) {
        let mut names = self.names();
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return;
        };

        if inode.lookups != u32::MAX {
            inode.lookups = inode
                .lookups
                .saturating_sub(u32::try_from(lookups).unwrap_or(u32::MAX));
        }

        if inode.lookups > 0 {
            return self.note(ino, inode);
        }

        self.mount_state.vacate(inode.slot);
        let revoked = inode.revoked;
        shard.revoked = shard.revoked.max(revoked);
        shard.inodes.remove(&ino);
        shard.widened.remove(&ino);
        names.forget(ino);
    }

    /// The generation that the kernel has cached for an inode.
    pub(crate) fn generation(&self, ino: u64) -> Option<u64> {
        self.shard(ino)
            .lock()
            .get(&ino)
            .map(|inode| inode.generation)
    }

    /// Like `generation`, unless the inode is known to be no directory.
    pub(crate) fn directory_generation(&self, ino: u64) -> Option<u64> {
        let shard = self.shard(ino).lock();
        let inode = shard.inodes.get(&ino)?;
        let is_directory = match inode.kind {
            Some(kind) => kind == FileKind::Directory,
            None => !inode.is_file,
        };
        is_directory.then_some(inode.generation)
    }

    /// The name under which the kernel last received an inode.
    pub(crate) fn name_of(&self, ino: u64) -> Option<HashedName> {
        self.shard(ino)
            .lock()
            .get(&ino)
            .map(|inode| inode.found)
            .filter(|found| *found != HashedName::default())
    }

    /// Whether the kernel knows an inode, and has got no other name for it from this daemon.
    pub(crate) fn has_only_name(&self, ino: u64, name: HashedName) -> bool {
        let shard = self.shard(ino).lock();
        shard
            .get(&ino)
            .is_some_and(|inode| inode.has_only_name(name))
    }

    /// All inodes that the kernel last found in one of these directories. Scans every inode in the
    /// table.
    pub(crate) fn found_in(&self, directories: &[u64]) -> Vec<u64> {
        let directories: HashSet<u32> = directories
            .iter()
            .map(|node| HashedName::new(*node, b"").directory())
            .collect();
        let is_in = |inode: &Inode| {
            inode.found != HashedName::default() && directories.contains(&inode.found.directory())
        };
        let mut found = Vec::new();
        for shard in &self.shards {
            for (node, inode) in &shard.lock().inodes {
                if is_in(inode) {
                    found.push(*node);
                }
            }
        }

        found
    }

    /// Records that this node has moved an inode. The kernel moves its name when it gets the reply.
    pub(crate) fn moved(&self, ino: u64, to: HashedName) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            inode.found = to;
        }
    }

    /// Whether the kernel may check permissions for an inode without asking us first, and so
    /// against the owner that it has cached. This can happen if the inode is open, or if a name
    /// that leads to it is cached or may be in flight. It can also happen with a directory, since a
    /// process may be in it.
    pub(crate) fn is_within_reach(&self, ino: u64, is_open: bool) -> bool {
        let is_cached = self.names().lead_to(ino);
        self.shard(ino).lock().get(&ino).is_some_and(|inode| {
            let is_named = is_cached
                || self
                    .elapsed(inode.found_at)
                    .is_some_and(|time| time < LATE + STAMP);
            let is_sought = self.asking.load(Ordering::SeqCst) > 0;
            is_open || is_named || is_sought || !inode.is_file
        })
    }
}
