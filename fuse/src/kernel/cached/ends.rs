//! Decides when a reply could uncover the zeros with which the kernel fills a file's last page.
//!
//! Excludes: the purges and the probes that prevent that (`requests::data::file_ends`).

use super::{Data, Inode, KernelCache};

impl Inode {
    fn may_have_pages_before(&self, version: u64) -> bool {
        self.purging > 0 || self.pages().is_some_and(|pages| pages < version)
    }
}

impl KernelCache {
    /// Call this before the kernel may get a file's size. Returns whether old pages must go first.
    pub(crate) fn must_purge_before(&self, ino: u64, thread: u32, sent: Data) -> bool {
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return false;
        };
        if !inode.has_pages && !inode.wants_pages && inode.purging == 0 {
            return false;
        }

        inode.processed(thread);
        if !inode.is_doubtful(sent) {
            return false;
        }
        // So a READ that is under way checks the size itself. And a GETATTR waits for a probe,
        // because the purge makes the kernel drop its reply.
        inode.set_confirmed(None);
        inode.may_have_pages_before(sent.version)
    }

    /// Runs a purge of all pages.
    pub(crate) fn purge_with(&self, ino: u64, purge: impl FnOnce()) {
        let mut counts = false;
        // A purge that only waits for an earlier one must not make further callers wait.
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino)
            && inode.has_pages
        {
            Self::begin_purge(inode);
            counts = true;
        }

        purge();
        if counts {
            self.purged(ino);
        }
    }

    /// Whether the kernel surely has the size of this version of a file, and gets no other one
    /// without a purge. Call this after `record_pages`.
    pub(crate) fn has_size_of(&self, ino: u64, read: Data) -> bool {
        self.shard(ino).lock().get(&ino).is_none_or(|inode| {
            let is_resized = inode.replies().is_some_and(|r| r.is_under_change());
            !inode.is_doubtful(read) && inode.confirmed() <= Some(read.version) && !is_resized
        })
    }

    /// Whether a thread that has yet to process its reply may give the kernel a larger size.
    pub(crate) fn may_outgrow(&self, ino: u64, read: Data) -> bool {
        let shard = self.shard(ino).lock();
        let replies = shard.get(&ino).and_then(Inode::replies);
        replies.is_some_and(|replies| replies.may_undo(read))
    }
}
