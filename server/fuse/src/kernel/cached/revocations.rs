//! Records that this node gives up or shares a token, and says what the kernel must then forget.
//!
//! Excludes: the notifications (`kernel::invalidate`).

use super::{KernelCache, Moment, UNKNOWN_VERSION};
use std::mem::take;
use tokio::time::Instant;

/// Identifies a revocation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Revocation(pub(super) u64);

/// The parts of the kernel's cache to invalidate after a revocation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Forgotten {
    /// Invalidate its attributes.
    pub(crate) attributes: bool,
    /// The kernel has pages, which memory mappings keep using until they are purged.
    pub(crate) pages: bool,
    pub(crate) revocation: Revocation,
}

impl KernelCache {
    /// Records the revocation of an inode's token. Returns what to invalidate before this is
    /// acknowledged.
    pub(crate) fn revoke(&self, ino: u64) -> Forgotten {
        let mut names = self.names();
        let number = self.next_moment();
        names.revoke(Instant::now(), ino);

        // The lock of the names lasts to the end, so that no reply records a name in between.
        match self.shard(ino).lock().revoking(ino, number) {
            Some(inode) => inode.revoke(number),
            None => Forgotten::default(),
        }
    }

    /// Records that another node may read an inode. Returns whether its attributes must be
    /// invalidated.
    pub(crate) fn share(&self, ino: u64) -> bool {
        let mut names = self.names();
        let number = self.next_moment();
        let has_shut = names.share(Instant::now(), ino);
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.revoking(ino, number) else {
            return false;
        };
        inode.is_private = false;
        if has_shut {
            inode.revoked = number;
        }
        has_shut && take(&mut inode.attributes)
    }

    /// Records the loss of all tokens. Calls `act` for every inode of which the kernel may have
    /// something cached. No name barrier opens before the last call has returned.
    pub(crate) fn revoke_all(&self, mut act: impl FnMut(u64, Forgotten)) {
        let mut names = self.names();
        let number = self.next_moment();
        names.revoke_all();
        for shard in &self.shards {
            let mut shard = shard.lock();
            let mut cached = Vec::new();
            shard.revoked = number;
            shard.outdated = number;
            for (ino, inode) in &mut shard.inodes {
                let forgotten = inode.revoke(number);
                // This node may have lost changes of its own, and other nodes now give the same
                // versions to other data.
                inode.set_confirmed(None);
                inode.pages = UNKNOWN_VERSION;
                if forgotten.attributes || forgotten.pages {
                    cached.push((*ino, forgotten));
                }
            }

            // `act` may use this table, so it runs without the lock of the shard.
            drop(shard);
            for (ino, forgotten) in cached {
                act(ino, forgotten);
            }
        }
    }

    /// Whether this mount has had an inode's token since a moment, and no other mount has changed
    /// the inode.
    pub(crate) fn is_unrevoked_since(&self, ino: u64, start: Moment) -> bool {
        let shard = self.shard(ino).lock();
        shard
            .get(&ino)
            .is_some_and(|inode| inode.revoked <= start.0)
    }

    /// Whether no other kernel can know an inode.
    pub(crate) fn is_private(&self, ino: u64) -> bool {
        self.shard(ino)
            .lock()
            .get(&ino)
            .is_some_and(|inode| inode.is_private)
    }
}
