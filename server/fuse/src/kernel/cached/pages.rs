//! Records how old the kernel's pages of a file may be, and decides when they need a purge.
//!
//! Excludes: the purge itself (`kernel::invalidate`).

use super::gates::Gate;
use super::{Inode, KernelCache, Moment, Revocation, UNKNOWN_VERSION};
use crate::kernel::replies::RepliesInFlight;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A program that keeps asking about an inode asks again within this time.
pub(super) const ASKS_AGAIN: Duration = Duration::from_secs(2);
/// How long to wait for the replies to requests that are in flight.
pub(super) const BUSY: Duration = Duration::from_millis(3);

/// Whether to purge a revoked inode's pages for memory mappings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refresh {
    /// No: they are gone, or a reply will purge them.
    Needless,
    /// Not yet: a purge could make the kernel drop replies that are in flight. Ask again after this
    /// time.
    Later(Duration),
    /// Yes. This table counts the purge as running until `purged`.
    Now,
}

impl KernelCache {
    /// Call this before data for the page cache is read. A write can overtake the reply.
    pub(crate) fn expect_pages(&self, ino: u64) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            inode.wants_pages = true;
        }
    }

    /// Call this before data of this version is sent to a thread for the page cache, in reply to a
    /// request that began at `start`.
    pub(crate) fn record_pages(&self, start: Moment, ino: u64, thread: u32, version: u64) {
        let mut shard = self.shard(ino).lock();
        let version = if start.0 < shard.outdated {
            UNKNOWN_VERSION
        } else {
            version
        };
        if let Some(inode) = shard.get_mut(&ino) {
            inode.processed(thread);
            let is_older = |since| version < since || version == UNKNOWN_VERSION;
            if inode.follows_since().is_some_and(is_older) {
                inode.stop_following();
            }

            let oldest = match inode.pages() {
                Some(old) => old.min(version),
                None if inode.follows() => inode.pages.max(version),
                None => version,
            };
            inode.set_pages(Some(oldest));
            self.note(ino, inode);
        }
    }

    /// Whether the kernel may have pages of a file.
    pub(crate) fn has_pages(&self, ino: u64) -> bool {
        self.shard(ino)
            .lock()
            .get(&ino)
            .is_some_and(|inode| inode.has_pages)
    }

    /// Like `has_pages`, but also counts the pages that are on their way in or out.
    pub(crate) fn may_map_pages(&self, ino: u64) -> bool {
        self.shard(ino)
            .lock()
            .get(&ino)
            .is_some_and(|inode| inode.has_pages || inode.wants_pages || inode.purging > 0)
    }

    /// Whether the kernel may have pages of a file that another node has changed since. (When this
    /// mount changes a file, the old pages go before the call returns.)
    pub(crate) fn may_have_old_pages(&self, ino: u64) -> bool {
        self.shard(ino)
            .lock()
            .get(&ino)
            .is_some_and(|inode| inode.has_pages && !inode.settled || inode.purging > 0)
    }

    /// Whether the kernel may have pages from before this version, or may be writing some back.
    pub(crate) fn has_pages_before(&self, ino: u64, version: u64) -> bool {
        self.shard(ino).lock().get(&ino).is_some_and(|inode| {
            let has_older = inode.pages().is_some_and(|pages| pages < version);
            let is_under_change = inode
                .replies()
                .is_some_and(RepliesInFlight::is_under_change);
            has_older || inode.purging > 0 || is_under_change
        })
    }

    /// Whether the kernel may keep its pages when a thread opens a file with data of this version.
    /// If not, the kernel drops them. Other programs that have the file open may read them until
    /// then, so they still count as cached. Behind a gate, such a drop could meet a write.
    pub(crate) fn keeps_pages(&self, ino: u64, thread: u32, version: u64) -> bool {
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return false;
        };
        inode.processed(thread);
        let keeps = !inode.has_other_pages(version) || inode.gate().is_some();
        if !keeps {
            inode.note_dropper(thread);
        }
        keeps
    }

    /// Whether the kernel has no pages of a file but those of this version.
    pub(crate) fn has_only_pages_of(&self, ino: u64, version: u64) -> bool {
        let shard = self.shard(ino).lock();
        shard
            .get(&ino)
            .is_some_and(|inode| !inode.has_other_pages(version))
    }

    /// Call this before the reply to an open that must drop a file's pages. No write can meet that
    /// drop, unless a further handle comes.
    pub(crate) fn drop_pages_at_open(&self, ino: u64, thread: u32) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            inode.note_dropper(thread);
            if inode.gate().is_some_and(Gate::has_several_handles) {
                inode.note_drop();
            }
        }
    }

    /// The kernel's pages must be purged before anything relies on them.
    pub(crate) fn outdate_pages(&self, ino: u64) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            inode.spoil(true);
        }
    }

    /// Like `outdate_pages`, for each file that has not settled since its token left. An overwrite
    /// can reach the disks without its inode, so a dead node may have changed the data of such a
    /// file without its version.
    pub(crate) fn outdate_revoked_pages(&self) {
        let number = self.next_moment();
        for shard in &self.shards {
            let mut shard = shard.lock();
            shard.outdated = number;
            for inode in shard.inodes.values_mut() {
                inode.spoil(!inode.settled);
            }
        }
    }

    /// Whether to purge an inode's pages now for mappings, if this was its last revocation. If
    /// programs keep asking about the inode, it needs no purge, and a purge would disturb them.
    pub(crate) fn refresh(
        &self,
        ino: u64,
        revocation: Revocation,
        is_quiet: impl FnOnce() -> bool,
    ) -> Refresh {
        let mut shard = self.shard(ino).lock();
        let wanted =
            |inode: &&mut Inode| inode.revoked == revocation.0 && inode.has_pages && !inode.settled;
        let Some(inode) = shard.get_mut(&ino).filter(wanted) else {
            return Refresh::Needless;
        };

        if let Some(since_asked) = self.elapsed(inode.asked_at)
            && since_asked < ASKS_AGAIN
        {
            return Refresh::Later(ASKS_AGAIN - since_asked);
        }
        if self.asking.load(Ordering::SeqCst) > 0 || !is_quiet() {
            return Refresh::Later(BUSY);
        }

        inode.begin_purge();
        Refresh::Now
    }

    /// Records the end of a purge.
    pub(crate) fn purged(&self, ino: u64) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            inode.purging = inode.purging.saturating_sub(1);
        }
    }
}
