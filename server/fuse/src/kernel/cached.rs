//! A record of what the kernel may have cached for one mount.
//!
//! For each inode that the kernel knows, this table records how often the kernel looked it up. It
//! records whether the kernel may have cached attributes under a token. It also records the last
//! data version observed in the kernel, and how old the kernel's pages may be.
//!
//! Invariants:
//! - `attributes` is set before the daemon sends a cacheable reply. Only code that then invalidates
//!   clears it. So a revocation never misses a reply.
//! - While a directory's name barrier is shut, the kernel may not cache its attributes (`names`).
//! - An operation that began before an inode's last revocation replies with a lifetime of zero,
//!   because its token may be gone.
//! - After a revocation the kernel may cache an inode again only when it has definitely applied a
//!   later reply (`settled`).
//! - The kernel may cache a file's attributes only while its pages are as new, and while no thread
//!   on this node changes the data.
//! - A version identifies the data only until a node dies. After that, the pages of each file
//!   whose token was away count as older than any version.
//! - A `read()` through the page cache continues only if the kernel definitely has the current
//!   size, and no older pages. Otherwise the read is *doubtful*, and waits until the kernel is up
//!   to date (`invalidate`). `open()` waits in the same way, because the kernel checks the mode
//!   that it has cached. So does every other request for a file's attributes, since it looks the
//!   same.
//!
//! Why replies need no lock: the kernel notes its attribute version when it *sends* LOOKUP, GETATTR
//! and READDIRPLUS. If an invalidation overtakes the reply, the kernel drops the attributes in it.
//! It does not do so for SETATTR and LINK, so their replies carry attributes with a lifetime of
//! zero. The reply about a new inode is like that to a first look-up.
//!
//! If the kernel drops the attributes that a `read()` has asked for, the read continues with the
//! size that the kernel had before. That is right only if this size was valid when the `read()`
//! began. So an invalidation must never overtake the first reply after a revocation. Hence
//! *settling*: that reply has a lifetime of zero, so a further revocation has nothing to
//! invalidate. When the same thread makes another request, the kernel has applied the reply. From
//! then on, dropped replies are harmless.
//!
//! This is enough for directories, but not for files. The kernel also drops every reply about a
//! file while a thread sets the size. And when a reply makes the kernel drop old pages, it applies
//! the new time first. A second thread with the same reply then sees nothing new, and reads the old
//! pages. Replies show neither of these. So a file is settled by asking the kernel what it has, and
//! by purging its pages. If the kernel cannot be asked, we assume that one reply is enough
//! (`assume`).
//!
//! This file has the table itself. Its parts record:
//!
//! | module | what it records |
//! |---|---|
//! | `inode` | all that is known about one inode |
//! | `answers` | the replies that carry attributes, and their lifetimes |
//! | `lookups` | which inodes the kernel knows, and by which names |
//! | `settling` | what the kernel has definitely applied |
//! | `pages`, `ends`, `sizes` | the pages and the size of a file |
//! | `changes` | the changes through this mount |
//! | `gates` | the writes through the pages |
//! | `revocations` | the tokens that this node gives up |
//! | `naming`, `owners` | the cached names and owners |
//! | `saved` | what the next daemon needs |
//!
//! Excludes: notifications (`invalidate`), the requests themselves (`requests`), and which replies
//! may still be in flight (`replies`).

mod answers;
mod changes;
mod ends;
pub(crate) mod gates;
mod inode;
mod lookups;
pub(crate) mod naming;
mod owners;
mod pages;
mod revocations;
pub(crate) mod saved;
mod settling;
pub(crate) mod sizes;

use super::names::Names;
pub(crate) use super::replies::{Data, Reach};
use crate::mount_state::MountState;
pub(crate) use answers::{Answer, ReplyKind};
pub(crate) use changes::Changing;
use foldhash::{HashMap, HashSet};
use inode::{Inode, Rest};
pub(crate) use pages::Refresh;
use parking_lot::Mutex;
pub(crate) use revocations::{Forgotten, Revocation};
pub(crate) use settling::{NextStep, Probed};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The number of locks, so that threads rarely wait for each other.
const SHARDS: usize = 64;
/// Stands for a thread that the kernel has not named, or for none.
const NO_THREAD: u32 = 0;
/// Stands for pages that may hold any data. They count as older than every version.
const UNKNOWN_VERSION: u64 = 0;

/// The number of a revocation: noted when an operation begins, and compared when it replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

/// A timestamp, in units of 10 ms since the table was created; 0: never. It wraps after 497 days.
/// An event of that age then looks recent for a moment, which only makes the table more careful.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Stamp(u32);

/// The unit of `Stamp`.
const STAMP_MS: u128 = 10;
const STAMP: Duration = Duration::from_millis(STAMP_MS as u64);

/// Assigns an inode to one of `count` parts. Inodes created in sequence differ in their low bits.
pub(crate) fn spread(ino: u64, count: usize) -> usize {
    (ino ^ (ino >> 32)) as usize % count
}

#[derive(Debug, Default)]
struct Shard {
    /// Boxed, so that spare space costs little when the table grows.
    inodes: HashMap<u64, Box<Inode>>,
    /// The files whose mode an access control list has widened, until a probe finds it in the
    /// kernel. `Inode` has no byte left for this.
    widened: HashSet<u64>,
    /// The last revocation of any inode that is not in the table.
    revoked: u64,
    /// When a death last made versions unreliable. A read that began earlier may bring old pages.
    outdated: u64,
}

impl Shard {
    fn get(&self, ino: &u64) -> Option<&Inode> {
        self.inodes.get(ino).map(|inode| &**inode)
    }

    fn get_mut(&mut self, ino: &u64) -> Option<&mut Inode> {
        self.inodes.get_mut(ino).map(|inode| &mut **inode)
    }

    /// The record of an inode that is being revoked.
    fn revoking(&mut self, ino: u64, number: u64) -> Option<&mut Inode> {
        let inode = self.inodes.get_mut(&ino);
        if inode.is_none() {
            self.revoked = self.revoked.max(number);
        }
        inode.map(|inode| &mut **inode)
    }
}

#[derive(Debug)]
pub(crate) struct KernelCache {
    shards: Vec<Mutex<Shard>>,
    /// Lock this before a shard.
    names: Mutex<Names>,
    owners: foldhash::quality::RandomState,
    since: Instant,
    moments: AtomicU64,
    asking: AtomicUsize,
    /// Signals the end of a probe.
    answered: Notify,
    /// Whether any file has ever had a gate. This lets most requests skip a lock.
    has_gates: AtomicBool,
    gate_moved: Notify,
    pub(super) mount_state: Arc<MountState>,
}

impl KernelCache {
    pub(crate) fn new(mount_state: Arc<MountState>) -> Self {
        KernelCache {
            names: Names::new(mount_state.clone()).into(),
            owners: Default::default(),
            mount_state,
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            since: Instant::now(),
            moments: AtomicU64::new(1),
            asking: AtomicUsize::new(0),
            answered: Notify::new(),
            has_gates: AtomicBool::new(false),
            gate_moved: Notify::new(),
        }
    }

    fn shard(&self, ino: u64) -> &Mutex<Shard> {
        &self.shards[spread(ino, SHARDS)]
    }

    /// Decrements a counter of an inode. Does nothing if the kernel has forgotten the inode since.
    fn count_down(&self, ino: u64, decrement: impl FnOnce(&mut Rest)) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            if let Some(rest) = &mut inode.rest {
                decrement(rest);
            }
            inode.tidy();
        }
    }

    fn stamp(&self) -> Stamp {
        Stamp((self.since.elapsed().as_millis() / STAMP_MS % u128::from(u32::MAX)) as u32 + 1)
    }

    /// The time since an event; `None` if it never happened.
    fn elapsed(&self, stamp: Stamp) -> Option<Duration> {
        let now = self.stamp().0;
        // The count skips 0.
        let past = now.wrapping_sub(stamp.0) - u32::from(now < stamp.0);
        (stamp != Stamp::default())
            .then(|| Duration::from_millis(u64::from(past) * STAMP_MS as u64))
    }

    /// Call this before an operation asks for its tokens.
    pub(crate) fn begin(&self) -> Moment {
        Moment(self.moments.load(Ordering::SeqCst))
    }

    fn next_moment(&self) -> u64 {
        self.moments.fetch_add(1, Ordering::SeqCst) + 1
    }
}

#[cfg(test)]
mod tests;
