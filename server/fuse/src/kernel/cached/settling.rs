//! Finds out whether the kernel has definitely applied a file's attributes, and records what the
//! probes have found.
//!
//! Excludes: the probes themselves (`kernel::probe`), and when they run (`kernel::invalidate`).

use super::{Data, Inode, KernelCache};
use crate::kernel::replies::RepliesInFlight;

/// What a probe has found in the kernel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probed {
    /// The size in the reply to the probe. The kernel has it.
    pub(crate) size: u64,
    /// The kernel also has all other attributes of that reply.
    pub(crate) has_all: bool,
    /// The caller no longer waits for late replies that may still undo this.
    pub(crate) ignores_late_replies: bool,
}

/// The next step after a probe has confirmed that the kernel cached its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextStep {
    /// Nothing: the kernel has no pages, or only pages of this version.
    Done,
    /// Purge the pages. This table counts the purge as running until `purged`.
    Purge,
    /// Ask again: the late reply to another thread may still undo this.
    Retry,
}

/// Guard for a running probe of an inode.
#[derive(Debug)]
pub(crate) struct Held<'a> {
    cache: &'a KernelCache,
    ino: u64,
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.cache
            .count_down(self.ino, |rest| rest.asked = rest.asked.saturating_sub(1));
        self.cache.answered.notify_waiters();
    }
}

impl KernelCache {
    /// Whether the reply to a GETATTR must wait until the kernel has these attributes. If not, the
    /// kernel already has them or newer ones, and may drop the reply.
    pub(crate) fn doubt(&self, ino: u64, thread: u32, sent: Data) -> bool {
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return false;
        };
        inode.processed(thread);
        let lacks_data = inode.is_doubtful(sent) || inode.has_other_pages(sent.version);
        lacks_data && !inode.follows() || shard.widened.contains(&ino)
    }

    /// Call this before the forced reply to a request that has left a file's data alone. If the
    /// kernel has followed all changes so far, it keeps this size whenever it applies that reply.
    /// So other threads need no probe meanwhile.
    pub(crate) fn confirm_if_followed(&self, ino: u64, thread: u32, sent: Data) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            inode.processed(thread);
            if !inode.is_doubtful(sent) {
                inode.set_confirmed(inode.confirmed().max(Some(sent.version)));
            }
        }
    }

    /// Whether the kernel still lacks these attributes or newer ones, or has older pages. (Newer
    /// pages are fine: a read that began earlier may return either version.)
    pub(crate) fn is_behind(&self, ino: u64, sent: Data) -> bool {
        let shard = self.shard(ino).lock();
        let has_older = |inode: &Inode| {
            inode.purging > 0 || inode.pages().is_some_and(|pages| pages < sent.version)
        };
        let lacks_data = |inode: &Inode| inode.is_doubtful(sent) || has_older(inode);
        shard.get(&ino).is_some_and(lacks_data) || shard.widened.contains(&ino)
    }

    /// Hold this guard while one of our threads asks the kernel about an inode. It delays replies
    /// to changes of the inode.
    pub(crate) fn hold(&self, ino: u64) -> Held<'_> {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            let asked = &mut inode.rest().asked;
            *asked = asked.saturating_add(1);
        }
        Held { cache: self, ino }
    }

    /// Whether one of our threads is asking the kernel about an inode.
    pub(crate) fn is_asked(&self, ino: u64) -> bool {
        self.shard(ino)
            .lock()
            .get(&ino)
            .and_then(|inode| inode.rest.as_ref())
            .is_some_and(|rest| rest.asked > 0)
    }

    /// Records what the last probe of a thread has found.
    pub(crate) fn probed(&self, ino: u64, thread: u32, probed: Probed) -> NextStep {
        let shard = &mut *self.shard(ino).lock();
        let Some(inode) = shard.inodes.get_mut(&ino) else {
            return NextStep::Done;
        };
        let Some(replies) = inode.replies_mut() else {
            return NextStep::Retry;
        };
        let Some((version, holds)) = replies.asked(thread) else {
            return NextStep::Retry;
        };

        let spoiled = probed.ignores_late_replies && replies.give_up();
        let settles = probed.has_all && holds;
        let found = Data {
            version,
            size: probed.size,
        };
        let may_be_undone = replies.may_undo(found) || settles && replies.may_unsettle();
        inode.spoil(spoiled);
        if may_be_undone {
            return NextStep::Retry;
        }

        inode.processed(thread);
        inode.settled |= settles;
        if settles {
            if let Some(gate) = inode.gate_mut() {
                gate.confirm_time(thread);
            }
            shard.widened.remove(&ino);
        }
        inode.set_confirmed(Some(version));
        if !inode.has_other_pages(version) {
            return NextStep::Done;
        }

        inode.begin_purge();
        NextStep::Purge
    }

    /// Whether a late reply may still force older attributes on the kernel.
    pub(crate) fn may_be_forced(&self, ino: u64) -> bool {
        self.shard(ino)
            .lock()
            .get(&ino)
            .and_then(|inode| inode.replies())
            .is_some_and(RepliesInFlight::may_be_forced)
    }

    /// Marks the replies to exited threads as processed.
    pub(crate) fn processed_by_ended(&self, ino: u64, is_gone: impl Fn(u32) -> bool) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            let spoiled = inode
                .replies_mut()
                .is_some_and(|replies| replies.processed_by_ended(is_gone));
            inode.spoil(spoiled);
            inode.tidy();
        }
    }

    /// Assumes that the kernel has this version and no pages of others. This is the fallback when
    /// probes are impossible.
    pub(crate) fn assume(&self, ino: u64, version: u64) {
        let mut shard = self.shard(ino).lock();
        shard.widened.remove(&ino);
        if let Some(inode) = shard.get_mut(&ino) {
            if let Some(replies) = inode.replies_mut() {
                replies.give_up();
            }
            inode.settled = true;
            inode.set_confirmed(Some(version));
            inode.set_pages(None);
        }
    }
}
