//! Records each reply that carries attributes, and decides how long the kernel may cache them.

use super::gates::Gate;
use super::{Inode, KernelCache, Moment};
use crate::kernel::hashed_name::HashedName;
use fs::FileKind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// A reply with attributes that is about to be sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Answer {
    /// The thread that asked, or `NO_THREAD`.
    pub(crate) thread: u32,
    pub(crate) generation: u64,
    /// The user and the group.
    pub(crate) owner: (u32, u32),
    /// `None` for the inodes of snapshots.
    pub(crate) kind: Option<FileKind>,
    /// Another mount on this node can change the inode, and does not wait until this kernel has
    /// instantiated it.
    pub(crate) has_siblings: bool,
    /// The version of the data; `None` if the inode is not a file.
    pub(crate) version: Option<u64>,
    pub(crate) size: u64,
    /// The request was a look-up, or counts as one for the kernel.
    pub(crate) looked_up: bool,
    /// The name by which the inode was found or created.
    pub(crate) found: Option<HashedName>,
    pub(crate) how: ReplyKind,
}

/// How the kernel processes a reply (see `replies`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyKind {
    /// It drops the reply if something has overtaken it: LOOKUP, GETATTR, READDIRPLUS.
    #[default]
    Ordinary,
    /// It treats the reply the same way, but the request came from one of our probe threads.
    Probe,
    /// It always applies the reply: SETATTR and LINK.
    Forced,
    /// It always applies the reply, which is the first about a new inode: CREATE, MKDIR and the
    /// like.
    New,
}

/// Guard for an in-flight request whose reply carries attributes.
#[derive(Debug)]
pub(crate) struct Asking<'a>(&'a AtomicUsize);

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl KernelCache {
    /// Hold this guard from the arrival of LOOKUP, GETATTR and READDIRPLUS until their replies.
    pub(crate) fn ask(&self) -> Asking<'_> {
        self.asking.fetch_add(1, Ordering::SeqCst);
        Asking(&self.asking)
    }

    /// Call this before attributes of an inode are sent. Returns how long the kernel may cache
    /// them, at most `ttl`.
    pub(crate) fn record(
        &self,
        start: Moment,
        ino: u64,
        answer: Answer,
        ttl: Duration,
    ) -> Duration {
        // The lock of the names comes before that of a shard.
        let is_shut = answer.kind == Some(FileKind::Directory) && self.names().has_barrier(ino);
        let mut shard = self.shard(ino).lock();
        let was_known = shard.inodes.contains_key(&ino);
        let revoked = shard.revoked;
        let first_record = || Box::new(self.first_record(start, revoked, answer));
        let inode = shard.inodes.entry(ino).or_insert_with(first_record);

        if !was_known || inode.generation != answer.generation {
            if was_known && !answer.looked_up {
                // Only look-ups give the kernel a generation.
                return Duration::ZERO;
            }
            inode.begin_generation(answer);
        }

        self.record_identity(inode, answer);

        let is_current = inode.revoked <= start.0;
        inode.processed(answer.thread);
        self.record_owner(inode, answer);
        inode.send(answer, is_current);
        if let Some(sizes) = inode.sizes_mut() {
            sizes.offer(answer.size);
        }

        let may_cache = inode.may_cache(answer.version);
        let is_forced =
            answer.how == ReplyKind::Forced || answer.how == ReplyKind::New && was_known;
        let is_cacheable = is_current && may_cache && !is_shut && !is_forced && !ttl.is_zero();
        let lifetime = if is_cacheable && inode.gate_mut().is_none_or(Gate::grant_lifetime) {
            ttl
        } else {
            Duration::ZERO
        };

        if !lifetime.is_zero() {
            inode.let_cache(answer.thread);
        }

        if inode.lookups == 0 && !was_known {
            // This was not a look-up, but concerns the root, or raced with FORGET. Keep the entry:
            // the root's is never forgotten, and others go with the next FORGET. A stray entry
            // costs some bytes.
            inode.lookups = 1;
        }

        self.note(ino, inode);
        lifetime
    }

    /// The record of an inode that the kernel does not know yet. `revoked` is the last revocation
    /// that may have concerned it.
    fn first_record(&self, start: Moment, revoked: u64, answer: Answer) -> Inode {
        // The kernel creates a new inode from the first reply, whatever was invalidated in the
        // meantime.
        let settled = revoked <= start.0 && !answer.has_siblings;
        Inode {
            revoked,
            settled,
            is_private: settled && answer.how == ReplyKind::New,
            owner: self.owner_hash(answer.owner),
            ..Inode::default()
        }
    }

    /// Records what kind of inode a reply describes, and how the kernel has come to it.
    fn record_identity(&self, inode: &mut Inode, answer: Answer) {
        inode.lookups = inode.lookups.saturating_add(u32::from(answer.looked_up));
        inode.is_file = answer.version.is_some();
        inode.kind = answer.kind;
        if answer.looked_up {
            inode.found_at = self.stamp();
        } else {
            inode.asked_at = self.stamp();
        }
        if let Some(name) = answer.found {
            inode.find_as(name);
        }
    }

    /// Call this before an access control list is sent, in reply to a request that began at
    /// `start`. The kernel caches the list until the inode's attributes are invalidated, whatever
    /// their lifetime. False: the list may be outdated by now, and must be read again.
    pub(crate) fn record_acl(&self, start: Moment, thread: u32, ino: u64) -> bool {
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return self.begin() == start;
        };
        inode.processed(thread);
        let is_current = inode.revoked <= start.0;
        inode.attributes |= is_current;
        is_current
    }

    /// Records a thread's next request about an inode.
    pub(crate) fn processed(&self, ino: u64, thread: u32) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            inode.processed(thread);
        }
    }
}
