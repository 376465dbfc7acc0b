//! The names that the kernel has got lately, also those without a lifetime. The inode that has a
//! name in the kernel is its *holder*. A false answer to an echo takes the name away from it.

use super::call::Node;
use crate::kernel::hashed_name::HashedName;
use lru::LruCache;
use tokio::time::Instant;

/// The table has at least the names of this many last replies.
pub(crate) const HOLDERS_MAX: u64 = 65_536;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Holder {
    pub(crate) node: Node,
    /// When the kernel has first got the name for this inode.
    pub(crate) since: Instant,
}

#[derive(Debug)]
pub(crate) struct Holders {
    recent: LruCache<HashedName, Holder>,
    /// The number of calls of `note`.
    pub(crate) replies: u64,
}

impl Default for Holders {
    fn default() -> Self {
        Holders {
            recent: LruCache::unbounded(),
            replies: 0,
        }
    }
}

impl Holders {
    pub(crate) fn note(&mut self, place: HashedName, node: Node) {
        self.replies += 1;
        if self.recent.get(&place).is_some_and(|old| old.node == node) {
            return;
        }

        let since = Instant::now();
        self.recent.put(place, Holder { node, since });
        if self.recent.len() as u64 > HOLDERS_MAX {
            self.recent.pop_lru();
        }
    }

    pub(crate) fn get(&self, place: HashedName) -> Option<Holder> {
        self.recent.peek(&place).copied()
    }

    pub(crate) fn remove(&mut self, place: HashedName) {
        self.recent.pop(&place);
    }
}
