//! *Warm* files, whose attributes the kernel may cache beyond the node's lease.
//!
//! A path to such a file still passes its directory's gate, and the directory's attributes end with the lease. A descriptor passes
//! no gate. So only closed files are warm, and an open *cools* a file.

use super::{Inode, KernelCache};
use crate::shell::kernel::names::SHORT;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

/// For how long the kernel may have cached an inode's attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Cached {
    #[default]
    No,
    /// Within the lease.
    Briefly,
    /// Only an invalidation ends this. A reply with a short lifetime may never arrive.
    Warm,
}

impl Cached {
    pub(super) fn is_warm(self) -> bool {
        self == Cached::Warm
    }

    /// Returns whether the caller must invalidate the attributes.
    pub(super) fn take(&mut self) -> bool {
        std::mem::take(self) != Cached::No
    }
}

impl KernelCache {
    /// Records a reply with a lifetime.
    pub(super) fn record_lifetime(&self, inode: &mut Inode, lifetime: Duration) {
        if lifetime > SHORT {
            inode.attributes = Cached::Warm;
            self.has_warm.store(true, SeqCst);
        } else if !inode.attributes.is_warm() {
            inode.attributes = Cached::Briefly;
        }
    }

    /// Call this when a thread has opened a file. Returns whether its attributes must be invalidated before the reply.
    pub(crate) fn cool(&self, ino: u64, thread: u32) -> bool {
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else { return false };
        inode.processed(thread);
        inode.attributes.is_warm() && inode.attributes.take()
    }

    pub(crate) fn has_warm(&self) -> bool {
        self.has_warm.load(SeqCst)
    }

    /// Calls `invalidate` for all warm files. No gate opens before the last call has returned.
    pub(crate) fn cool_all(&self, invalidate: impl Fn(u64)) {
        let _names = self.names();
        self.has_warm.store(false, SeqCst);
        for shard in &self.shards {
            let cooled =
                |(ino, inode): (&u64, &mut Box<Inode>)| (inode.attributes.is_warm() && inode.attributes.take()).then_some(*ino);
            let warm: Vec<u64> = shard.lock().inodes.iter_mut().filter_map(cooled).collect();
            warm.into_iter().for_each(&invalidate);
        }
    }
}
