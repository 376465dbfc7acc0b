//! Decides when a reply could uncover the zeros with which the kernel fills a file's last page.
//!
//! Excludes: the purges and the probes that prevent that (`requests::data::file_ends`).

use super::{Data, Inode, KernelCache};

/// Where the zeros begin in the pages of a file that is open for writing. Its version is no guide:
/// each purge can write a store back, and so would cause the next one.
#[derive(Debug, Default)]
pub(super) struct Zeros {
    cached: Option<u64>,
    /// Those that the running purges remove.
    leaving: Option<u64>,
}

impl Zeros {
    /// They may begin anywhere in pages that are older than this record.
    pub(super) fn of(inode: &Inode) -> Zeros {
        Zeros {
            cached: (inode.has_pages || inode.wants_pages).then_some(0),
            leaving: (inode.purging > 0).then_some(0),
        }
    }

    pub(super) fn begin_purge(&mut self, is_only_one: bool) {
        let earlier = self.leaving.filter(|_| !is_only_one);
        self.leaving = earlier.into_iter().chain(self.cached.take()).min();
    }
}

impl Inode {
    fn may_uncover_zeros(&mut self, sent: Data) -> bool {
        let is_purging = self.purging > 0;
        let has_older = self.pages().is_some_and(|pages| pages < sent.version);
        let Some(zeros) = self.sizes_mut().map(|sizes| &sizes.zeros) else {
            return is_purging || has_older;
        };
        let lie_before = |begin: Option<u64>| begin.is_some_and(|begin| begin < sent.size);
        is_purging && lie_before(zeros.leaving) || has_older && lie_before(zeros.cached)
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
        if inode.follows() || !inode.is_doubtful(sent) {
            return false;
        }
        // So a READ that is under way checks the size itself. And a GETATTR waits for a probe,
        // because the purge makes the kernel drop its reply.
        inode.set_confirmed(None);
        inode.may_uncover_zeros(sent)
    }

    /// Runs a purge of all pages.
    pub(crate) fn purge_with(&self, ino: u64, purge: impl FnOnce()) {
        let mut counts = false;
        // A purge that only waits for an earlier one must not make further callers wait.
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino)
            && inode.has_pages
        {
            inode.begin_purge();
            counts = true;
        }

        purge();
        if counts {
            self.purged(ino);
        }
    }

    /// Records the end of a short READ. Returns whether the kernel surely has that version's size,
    /// and gets no other one without a purge. Call this after `record_pages`.
    pub(crate) fn record_end(&self, ino: u64, read: Data) -> bool {
        self.shard(ino).lock().get_mut(&ino).is_none_or(|inode| {
            if let Some(sizes) = inode.sizes_mut() {
                let cached = sizes.zeros.cached.get_or_insert(read.size);
                *cached = read.size.min(*cached);
            }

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
