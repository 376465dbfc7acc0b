//! Records the changes that go through this mount, until the kernel has processed their replies.
//!
//! Excludes: the changes of other nodes (`revocations`).

use super::gates::PageRoute;
use super::{Forgotten, Inode, KernelCache, NO_THREAD, Reach, Revocation};
use crate::kernel::replies::RepliesInFlight;
use std::mem::take;
use std::time::Duration;

/// The longest time for which the reply to a change is held back while one of our threads asks the
/// kernel.
const HELD_MAX: Duration = Duration::from_millis(10);

/// A change of a file's data that has just begun.
#[derive(Debug)]
pub(crate) struct BegunChange<'a> {
    /// Drop this just before the reply, or the thread's next request would find it.
    pub(crate) guard: Changing<'a>,
    /// The kernel has cached the attributes. They must be invalidated first, since others may see
    /// the change before the thread processes the reply.
    pub(crate) must_invalidate: bool,
}

/// A change of a file's data that is in flight.
#[derive(Debug)]
pub(crate) struct Changing<'a> {
    cache: &'a KernelCache,
    ino: u64,
    thread: u32,
    /// `None` until the change is applied.
    reach: Option<Reach>,
    route: PageRoute,
}

impl Changing<'_> {
    /// Records that the change is applied. From now on its reply may undo what another node does.
    pub(crate) fn reach(&mut self, reach: Reach) {
        self.reach = Some(reach);
        let mut shard = self.cache.shard(self.ino).lock();
        if let Some(replies) = shard.get_mut(&self.ino).and_then(Inode::replies_mut) {
            replies.reach(self.thread, reach);
        }
    }

    /// Completes the change, except for the reply. Waits for a moment while one of our threads asks
    /// the kernel about the file. Each change that ends makes the kernel drop the reply to that
    /// thread. The thread needs no lock that a change holds in the kernel, and no token that this
    /// change still has. But it may itself wait for a token, or until a size is set, so this wait
    /// is short.
    pub(crate) async fn finish(self) {
        if !self.cache.is_asked(self.ino) {
            return;
        }

        let asked = async {
            loop {
                let answered = self.cache.answered.notified();
                if !self.cache.is_asked(self.ino) {
                    return;
                }
                answered.await;
            }
        };

        // A probe that loses its reply retries.
        let _ = tokio::time::timeout(HELD_MAX, asked).await;
    }
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        let mut shard = self.cache.shard(self.ino).lock();
        let Some(inode) = shard.get_mut(&self.ino) else {
            return;
        };
        if self.reach.is_none() || self.thread == NO_THREAD {
            // The kernel does not hear of a part that was applied, or nothing shows when it does.
            inode.set_confirmed(None);
        }
        // A write that fails says itself what has become of its pages.
        let has_failed = self.reach.is_none() && self.route == PageRoute::Beside;
        let route = if has_failed {
            PageRoute::Past
        } else {
            self.route
        };
        self.cache.pass_gate(inode, route);
        if let Some(replies) = inode.replies_mut() {
            replies.end_change(self.thread, self.reach.unwrap_or_default());
        }
    }
}

impl KernelCache {
    /// Records that a thread starts to change a file's data, unless the kernel does not know the
    /// file. `append`: where the kernel expects the appended data to end.
    pub(crate) fn change(
        &self,
        ino: u64,
        thread: u32,
        append: Option<u64>,
        route: PageRoute,
    ) -> Option<BegunChange<'_>> {
        let mut shard = self.shard(ino).lock();
        let inode = shard.get_mut(&ino)?;

        inode.processed(thread);
        self.pass_gate(inode, route);
        let settled = inode.settled;
        let replies = &mut inode.rest().replies;
        replies.begin_change();
        if let Some(end) = append {
            replies.append(thread, end, settled);
        }

        let must_invalidate = take(&mut inode.attributes);
        let guard = Changing {
            cache: self,
            ino,
            thread,
            reach: None,
            route,
        };
        Some(BegunChange {
            guard,
            must_invalidate,
        })
    }

    /// Whether this node is changing the file's data, or a thread may not have processed the reply
    /// to a change.
    pub(crate) fn is_changing(&self, ino: u64) -> bool {
        self.shard(ino)
            .lock()
            .get(&ino)
            .and_then(|inode| inode.replies())
            .is_some_and(RepliesInFlight::is_changing)
    }

    /// Records that a local thread has changed attributes that its reply does not carry. Returns
    /// what the kernel must refresh eventually.
    pub(crate) fn unsettle(&self, ino: u64) -> Forgotten {
        let number = self.next_moment();
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return Forgotten::default();
        };
        inode.unsettle(number);
        Forgotten {
            pages: inode.has_pages,
            revocation: Revocation(number),
            ..Forgotten::default()
        }
    }

    /// Like `unsettle`, for a file whose mode has only gained rights. The kernel may cache the
    /// replies about it, because it asks again if it drops one, or if its cache refuses an access.
    /// Only it would not ask a third time, so that GETATTR waits for a probe.
    pub(crate) fn widen(&self, ino: u64) {
        let number = self.next_moment();
        let mut shard = self.shard(ino).lock();
        if let Some(inode) = shard.get_mut(&ino) {
            inode.outdate_replies(number);
            shard.widened.insert(ino);
        }
    }

    /// Attributes of an inode changed on this node, and no reply carries them. Returns what to
    /// invalidate.
    pub(crate) fn changed(&self, ino: u64) -> Forgotten {
        let number = self.next_moment();
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.revoking(ino, number) else {
            return Forgotten::default();
        };

        // Replies that are in flight may be older.
        inode.revoked = number;
        let attributes = take(&mut inode.attributes);
        inode.sent = NO_THREAD;
        Forgotten {
            attributes,
            // A purge that an earlier revocation requested now uses this number.
            pages: inode.has_pages && !inode.settled,
            revocation: Revocation(number),
        }
    }

    /// Call this before a thread that has changed a directory gets its reply. The kernel then
    /// refreshes what it has cached, but other threads may process older replies after that.
    /// Returns whether the attributes must be invalidated for this reason.
    pub(crate) fn overtake(&self, directory: u64, thread: u32) -> bool {
        let number = self.next_moment();
        let mut shard = self.shard(directory).lock();
        let Some(inode) = shard.get_mut(&directory) else {
            return false;
        };
        // Replies that are in flight may be older.
        inode.revoked = number;
        let by_others = inode.sent != NO_THREAD && inode.sent != thread;
        inode.sent = NO_THREAD;
        by_others && take(&mut inode.attributes)
    }
}
