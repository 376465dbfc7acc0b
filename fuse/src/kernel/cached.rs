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
//! Excludes: notifications (`invalidate`), the requests themselves (`requests`), and which replies
//! may still be in flight (`replies`).

mod ends;
pub(crate) mod naming;
mod owners;
pub(crate) mod saved;
pub(crate) mod sizes;

use super::hashed_name::HashedName;
use super::names::{LATE, Names};
pub(crate) use super::replies::{Data, Reach};
use super::replies::{Kind, RepliesInFlight};
use crate::mount_state::{MountState, Slot};
use foldhash::{HashMap, HashSet};
use fs::{Attributes, FileKind};
use parking_lot::Mutex;
use sizes::Sizes;
use std::mem::take;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The number of locks, so that threads rarely wait for each other.
const SHARDS: usize = 64;
/// A program that keeps asking about an inode asks again within this time.
const ASKS_AGAIN: Duration = Duration::from_secs(2);
/// The longest time for which the reply to a change is held back while one of our threads asks the
/// kernel.
const HELD_MAX: Duration = Duration::from_millis(10);
/// How long to wait for the replies to requests that are in flight.
const BUSY: Duration = Duration::from_millis(3);

/// The number of a revocation: noted when an operation begins, and compared when it replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

/// A reply with attributes that is about to be sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Answer {
    /// The thread that asked; 0: unknown.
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

/// A timestamp, in units of 10 ms since the table was created; 0: never. It wraps after 497 days.
/// An event of that age then looks recent for a moment, which only makes the table more careful.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Stamp(u32);

/// Stands in `Inode::sent` for more than one thread.
const SEVERAL: u32 = u32::MAX;

/// The unit of `Stamp`.
const STAMP_MS: u128 = 10;
const STAMP: Duration = Duration::from_millis(STAMP_MS as u64);

/// The record of an inode that the kernel knows. There may be millions, so `Rest` has the fields
/// that only few of them need.
#[derive(Debug, Default)]
struct Inode {
    generation: u64,
    revoked: u64,
    /// See `pages()`.
    pages: u64,
    /// One more than `confirmed()`, so that `None` takes no space.
    confirmed: Option<NonZeroU64>,
    rest: Option<Box<Rest>>,
    /// The name under which the kernel last received the inode; the default if there is none, or it
    /// may no longer be valid.
    found: HashedName,
    /// The count saturates at its maximum, and the table then keeps the inode forever.
    lookups: u32,
    slot: Option<Slot>,
    /// A hash of the owner in the last reply.
    owner: u32,
    asked_at: Stamp,
    /// When the kernel may last have received a name that leads to the inode.
    found_at: Stamp,
    /// The thread that got attributes to cache, and may not have processed them yet; 0: none; or
    /// `SEVERAL`.
    sent: u32,
    has_pages: bool,
    /// The kernel has asked for pages since the last purge began. The reply may be in flight.
    wants_pages: bool,
    /// The kernel may have cached the attributes.
    attributes: bool,
    /// This mount has made the inode, and nobody else has had its token.
    is_private: bool,
    is_file: bool,
    kind: Option<FileKind>,
    /// The kernel has definitely applied a reply since the last revocation. (For a file: a probe
    /// confirmed the attributes.)
    settled: bool,
    /// Purges in flight.
    purging: u8,
}

/// Fields that only some inodes need.
#[derive(Debug, Default)]
struct Rest {
    /// When the kernel last got an owner that it had not set itself.
    reowned_at: Option<Instant>,
    replies: RepliesInFlight,
    /// How many of our threads are asking the kernel about the inode.
    asked: u8,
    /// Look-ups in this directory that are in flight.
    looking: u16,
    /// The attributes that the inode had when it was removed. A process may still hold it without
    /// having it open (as its working directory, or by `O_PATH`), and ask for them.
    last_attributes: Option<Box<Attributes>>,
    sizes: Option<Sizes>,
    /// The kernel has received the file under several names, and may still cache them all.
    has_other_names: bool,
}

impl Rest {
    fn is_empty(&self) -> bool {
        let Rest {
            reowned_at,
            replies,
            asked,
            looking,
            last_attributes,
            sizes,
            has_other_names,
        } = self;
        reowned_at.is_none()
            && replies.is_empty()
            && *asked == 0
            && *looking == 0
            && last_attributes.is_none()
            && sizes.is_none()
            && !has_other_names
    }
}

/// A change of a file's data that is in flight.
#[derive(Debug)]
pub(crate) struct Changing<'a> {
    cache: &'a KernelCache,
    ino: u64,
    thread: u32,
    /// `None` until the change is applied.
    reach: Option<Reach>,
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
        if self.reach.is_none() || self.thread == 0 {
            // The kernel does not hear of a part that was applied, or nothing shows when it does.
            inode.set_confirmed(None);
        }
        if let Some(replies) = inode.replies_mut() {
            replies.end_change(self.thread, self.reach.unwrap_or_default());
        }
    }
}

impl Inode {
    fn rest(&mut self) -> &mut Rest {
        self.rest.get_or_insert_default()
    }

    fn replies(&self) -> Option<&RepliesInFlight> {
        self.rest.as_ref().map(|rest| &rest.replies)
    }

    fn replies_mut(&mut self) -> Option<&mut RepliesInFlight> {
        self.rest.as_mut().map(|rest| &mut rest.replies)
    }

    fn sizes_mut(&mut self) -> Option<&mut Sizes> {
        self.rest.as_mut()?.sizes.as_mut()
    }

    /// The oldest data version that the kernel's pages may hold; `None` if it has no pages.
    fn pages(&self) -> Option<u64> {
        self.has_pages.then_some(self.pages)
    }

    fn set_pages(&mut self, pages: Option<u64>) {
        self.has_pages = pages.is_some();
        self.pages = pages.unwrap_or(0);
    }

    /// The version whose attributes a probe found in the kernel, or which the kernel has followed.
    /// After that the kernel can only get newer ones (but see `RepliesInFlight::may_undo`).
    fn confirmed(&self) -> Option<u64> {
        self.confirmed.map(|above| above.get() - 1)
    }

    fn set_confirmed(&mut self, version: Option<u64>) {
        self.confirmed = version.and_then(|version| NonZeroU64::MIN.checked_add(version));
    }

    fn has_only_name(&self, name: HashedName) -> bool {
        let has_other_names = self.rest.as_ref().is_some_and(|rest| rest.has_other_names);
        !has_other_names && (self.found == name || self.found == HashedName::default())
    }

    fn find_as(&mut self, name: HashedName) {
        if self.is_file && !self.has_only_name(name) {
            self.rest().has_other_names = true;
        }
        self.found = name;
    }

    /// Whether the kernel may have pages of any other version.
    fn has_other_pages(&self, version: u64) -> bool {
        self.purging > 0 || self.pages().is_some_and(|pages| pages != version)
    }

    /// Whether we must ask the kernel before we can rely on it to have these attributes of a file,
    /// or newer ones.
    fn is_doubtful(&self, sent: Data) -> bool {
        let may_be_undone = self.replies().is_some_and(|replies| replies.may_undo(sent));
        // Since the inode has settled, each change went through this kernel. It follows the size by
        // itself when it gets the reply.
        let has_followed = self.replies().is_none_or(RepliesInFlight::is_empty);
        let has_version = self
            .confirmed()
            .is_some_and(|version| version >= sent.version || has_followed);
        !self.settled || !has_version || may_be_undone
    }

    /// Records that a thread has processed its last reply, as its new request proves.
    fn processed(&mut self, thread: u32) {
        if thread == 0 {
            return;
        }
        if self.sent == thread {
            self.sent = 0;
        }
        let Some(rest) = &mut self.rest else { return };
        let done = rest.replies.processed(thread);
        self.settled |= done.settled;
        self.spoil(done.spoiled);
        self.tidy();
    }

    /// Frees `rest` if nothing in it is needed.
    fn tidy(&mut self) {
        if self.rest.as_ref().is_some_and(|rest| rest.is_empty()) {
            self.rest = None;
        }
    }

    /// If `spoiled`, the kernel's pages may match no version at all.
    fn spoil(&mut self, spoiled: bool) {
        if spoiled {
            self.pages = 0;
        }
    }

    /// Records a reply that a thread is about to receive.
    fn send(&mut self, answer: Answer, current: bool) {
        let kind = match (answer.version, answer.how) {
            (None, _) if self.settled => return,
            (None, _) => Kind::Directory,
            (Some(_), ReplyKind::Ordinary) => return,
            (Some(version), ReplyKind::Probe) => Kind::Asked { version },
            (Some(version), ReplyKind::Forced | ReplyKind::New) => Kind::Forced { version },
        };
        if answer.thread != 0 {
            self.rest().replies.send(answer.thread, kind, current);
        }
    }

    /// The kernel creates a new inode from this reply, without pages. It still has to forget the
    /// look-ups of the old one, so their count stays.
    fn begin_generation(&mut self, answer: Answer) {
        self.generation = answer.generation;
        self.found = HashedName::default();
        if let Some(rest) = &mut self.rest {
            rest.last_attributes = None;
            rest.has_other_names = false;
        }
        self.set_pages(None);
        self.wants_pages = false;
        self.set_confirmed(answer.version);
    }

    /// Whether the kernel may cache attributes with this version of the data.
    fn may_cache(&self, version: Option<u64>) -> bool {
        let has_other_pages = version.is_some_and(|version| self.has_other_pages(version));
        let is_under_change = self.replies().is_some_and(RepliesInFlight::is_under_change);
        self.settled && !has_other_pages && !is_under_change
    }

    /// Records that a thread gets attributes that the kernel may cache. Call `processed` first.
    fn let_cache(&mut self, thread: u32) {
        // If `sent` is set, it is another thread: `processed` has just cleared this one.
        self.sent = if self.sent == 0 && thread != 0 {
            thread
        } else {
            SEVERAL
        };
        self.attributes = true;
    }

    /// Marks the kernel's attributes as possibly outdated.
    fn unsettle(&mut self, number: u64) {
        self.revoked = number;
        self.settled = false;
        if let Some(replies) = self.replies_mut() {
            replies.revoke();
        }
    }

    fn revoke(&mut self, number: u64) -> Forgotten {
        // The reply to a READ may be on its way, with data from before this revocation.
        if self.wants_pages && !self.has_pages {
            self.set_pages(Some(0));
        }

        let attributes = take(&mut self.attributes);
        let forgotten = Forgotten {
            attributes,
            pages: self.has_pages,
            revocation: Revocation(number),
        };
        self.is_private = false;
        self.sent = 0;
        self.unsettle(number);
        forgotten
    }
}

/// Identifies a revocation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Revocation(u64);

/// The parts of the kernel's cache to invalidate after a revocation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Forgotten {
    /// Invalidate its attributes.
    pub(crate) attributes: bool,
    /// The kernel has pages, which memory mappings keep using until they are purged.
    pub(crate) pages: bool,
    pub(crate) revocation: Revocation,
}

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

/// Guard for a running probe of an inode.
#[derive(Debug)]
pub(crate) struct Held<'a>(&'a KernelCache, u64);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        let Held(cache, ino) = *self;
        cache.lower(ino, |rest| rest.asked = rest.asked.saturating_sub(1));
        cache.answered.notify_waiters();
    }
}

/// Guard for a running look-up in a directory.
#[derive(Debug)]
pub(crate) struct Looking<'a>(&'a KernelCache, u64);

impl Drop for Looking<'_> {
    fn drop(&mut self) {
        let Looking(cache, directory) = *self;
        cache.lower(directory, |rest| {
            rest.looking = rest.looking.saturating_sub(1)
        });
    }
}

/// Guard for an in-flight request whose reply carries attributes.
#[derive(Debug)]
pub(crate) struct Asking<'a>(&'a AtomicUsize);

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Assigns an inode to one of `count` parts. Inodes created in sequence differ in their low bits.
pub(crate) fn spread(ino: u64, count: usize) -> usize {
    (ino ^ (ino >> 32)) as usize % count
}

#[derive(Debug, Default)]
struct Shard {
    /// Boxed, so that spare space costs little when the table grows.
    inodes: HashMap<u64, Box<Inode>>,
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
        }
    }

    /// Hold this guard from the arrival of LOOKUP, GETATTR and READDIRPLUS until their replies.
    pub(crate) fn ask(&self) -> Asking<'_> {
        self.asking.fetch_add(1, Ordering::SeqCst);
        Asking(&self.asking)
    }

    fn shard(&self, ino: u64) -> &Mutex<Shard> {
        &self.shards[spread(ino, SHARDS)]
    }

    /// Decrements a counter of an inode. Does nothing if the kernel has forgotten the inode since.
    fn lower(&self, ino: u64, count: impl FnOnce(&mut Rest)) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            if let Some(rest) = &mut inode.rest {
                count(rest);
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
        let inode = shard.inodes.entry(ino).or_insert_with(|| {
            // The kernel creates a new inode from the first reply, whatever was invalidated in the
            // meantime.
            let settled = revoked <= start.0 && !answer.has_siblings;
            let is_private = settled && answer.how == ReplyKind::New;
            let owner = self.owner_hash(answer.owner);
            Box::new(Inode {
                revoked,
                settled,
                is_private,
                owner,
                ..Inode::default()
            })
        });

        if !was_known || inode.generation != answer.generation {
            if was_known && !answer.looked_up {
                // Only look-ups give the kernel a generation.
                return Duration::ZERO;
            }
            inode.begin_generation(answer);
        }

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

        let current = inode.revoked <= start.0;
        inode.processed(answer.thread);
        self.record_owner(inode, answer);
        inode.send(answer, current);
        if let Some(sizes) = inode.sizes_mut() {
            sizes.offer(answer.size);
        }

        let may_cache = inode.may_cache(answer.version);
        let is_forced =
            answer.how == ReplyKind::Forced || answer.how == ReplyKind::New && was_known;
        let lifetime = if current && may_cache && !is_shut && !is_forced {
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

    /// Whether the reply to a GETATTR must wait until the kernel has these attributes. If not, the
    /// kernel already has them or newer ones, and may drop the reply.
    pub(crate) fn doubt(&self, ino: u64, thread: u32, sent: Data) -> bool {
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return false;
        };
        inode.processed(thread);
        inode.is_doubtful(sent) || inode.has_other_pages(sent.version)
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
        shard
            .get(&ino)
            .is_some_and(|inode| inode.is_doubtful(sent) || has_older(inode))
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

    /// Whether the kernel may have pages of a file.
    pub(crate) fn has_pages(&self, ino: u64) -> bool {
        self.shard(ino)
            .lock()
            .get(&ino)
            .is_some_and(|inode| inode.has_pages)
    }

    /// Call this before data for the page cache is read. A write can overtake the reply.
    pub(crate) fn expect_pages(&self, ino: u64) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            inode.wants_pages = true;
        }
    }

    /// Like `has_pages`, but also counts the pages that are on their way in or out.
    pub(crate) fn may_map_pages(&self, ino: u64) -> bool {
        self.shard(ino)
            .lock()
            .get(&ino)
            .is_some_and(|inode| inode.has_pages || inode.wants_pages || inode.purging > 0)
    }

    /// Hold this guard while one of our threads asks the kernel about an inode. It delays replies
    /// to changes of the inode.
    pub(crate) fn hold(&self, ino: u64) -> Held<'_> {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            let asked = &mut inode.rest().asked;
            *asked = asked.saturating_add(1);
        }
        Held(self, ino)
    }

    /// Whether one of our threads is asking the kernel about an inode.
    pub(crate) fn is_asked(&self, ino: u64) -> bool {
        self.shard(ino)
            .lock()
            .get(&ino)
            .and_then(|inode| inode.rest.as_ref())
            .is_some_and(|rest| rest.asked > 0)
    }

    /// Records that the kernel has the size from our last probe and, if `whole`, all other
    /// attributes. `accept`: ignores late replies that may still undo this.
    pub(crate) fn probed(
        &self,
        ino: u64,
        thread: u32,
        size: u64,
        whole: bool,
        accept: bool,
    ) -> NextStep {
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return NextStep::Done;
        };
        let Some(replies) = inode.replies_mut() else {
            return NextStep::Retry;
        };
        let Some((version, holds)) = replies.asked(thread) else {
            return NextStep::Retry;
        };

        let spoiled = accept && replies.give_up();
        let settles = whole && holds;
        let may_be_undone =
            replies.may_undo(Data { version, size }) || settles && replies.may_unsettle();
        inode.spoil(spoiled);
        if may_be_undone {
            return NextStep::Retry;
        }

        inode.processed(thread);
        inode.settled |= settles;
        inode.set_confirmed(Some(version));
        if !inode.has_other_pages(version) {
            return NextStep::Done;
        }

        Self::begin_purge(inode);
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
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            if let Some(replies) = inode.replies_mut() {
                replies.give_up();
            }
            inode.settled = true;
            inode.set_confirmed(Some(version));
            inode.set_pages(None);
        }
    }

    /// Records the start of a purge. Pages that the kernel gets from now on may remain.
    fn begin_purge(inode: &mut Inode) {
        let is_only_one = inode.purging == 0;
        if let Some(sizes) = inode.sizes_mut() {
            sizes.zeros.begin_purge(is_only_one);
        }
        inode.set_pages(None);
        inode.wants_pages = false;
        inode.purging = inode.purging.saturating_add(1);
    }

    /// Records the end of a purge.
    pub(crate) fn purged(&self, ino: u64) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            inode.purging = inode.purging.saturating_sub(1);
        }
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

    /// Records that a thread starts to change a file's data. Drop the returned guard just before
    /// the reply, or the thread's next request would find it. `None`: the kernel does not know the
    /// file. True: the attributes that the kernel has cached must be invalidated first, since
    /// others may see the change before the thread processes the reply. `append`: where the kernel
    /// expects the appended data to end.
    pub(crate) fn change(
        &self,
        ino: u64,
        thread: u32,
        append: Option<u64>,
    ) -> (Option<Changing<'_>>, bool) {
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return (None, false);
        };

        inode.processed(thread);
        let settled = inode.settled;
        let replies = &mut inode.rest().replies;
        replies.begin_change();
        if let Some(end) = append {
            replies.append(thread, end, settled);
        }

        let cached = take(&mut inode.attributes);
        let changing = Changing {
            cache: self,
            ino,
            thread,
            reach: None,
        };
        (Some(changing), cached)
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

    /// Records a thread's next request about an inode.
    pub(crate) fn processed(&self, ino: u64, thread: u32) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            inode.processed(thread);
        }
    }

    /// Hold this guard while a name is looked up in a directory. `None`: the kernel does not know
    /// the directory yet.
    pub(crate) fn look_in(&self, directory: u64) -> Option<Looking<'_>> {
        let mut shard = self.shard(directory).lock();
        let looking = &mut shard.get_mut(&directory)?.rest().looking;
        *looking = looking.saturating_add(1);
        Some(Looking(self, directory))
    }

    /// Whether a name is being looked up in a directory. If so, a thread that processes a listing
    /// may have to wait for that look-up halfway through. This may take longer than the lifetime of
    /// a name, and the lifetime of the remaining ones would begin only then.
    pub(crate) fn is_looked_in(&self, directory: u64) -> bool {
        self.shard(directory)
            .lock()
            .get(&directory)
            .and_then(|inode| inode.rest.as_ref())
            .is_some_and(|rest| rest.looking > 0)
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
        let current = inode.revoked <= start.0;
        inode.attributes |= current;
        current
    }

    /// Call this before data of this version is sent to a thread for the page cache, in reply to a
    /// request that began at `start`.
    pub(crate) fn record_pages(&self, start: Moment, ino: u64, thread: u32, version: u64) {
        let mut shard = self.shard(ino).lock();
        let version = if start.0 < shard.outdated { 0 } else { version };
        if let Some(inode) = shard.get_mut(&ino) {
            inode.processed(thread);
            let oldest = inode.pages().map_or(version, |old| old.min(version));
            inode.set_pages(Some(oldest));
            self.note(ino, inode);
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

    /// Whether the kernel may keep its pages when a thread opens a file with data of this version.
    /// If not, the kernel drops them. Other programs that have the file open may read them until
    /// then, so they still count as cached.
    pub(crate) fn keeps_pages(&self, ino: u64, thread: u32, version: u64) -> bool {
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return false;
        };
        inode.processed(thread);
        !inode.has_other_pages(version)
    }

    /// Records that an inode has lost its last name.
    pub(crate) fn removed(&self, ino: u64, attributes: &Attributes) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino)
            && inode.generation == attributes.generation
        {
            inode.rest().last_attributes = Some(Box::new(*attributes));
        }
    }

    /// The attributes that an inode had when it was removed, for a process that still holds it.
    pub(crate) fn last_attributes(&self, ino: u64) -> Option<Attributes> {
        self.shard(ino)
            .lock()
            .get(&ino)?
            .rest
            .as_ref()?
            .last_attributes
            .as_deref()
            .copied()
    }

    /// Subtracts the look-ups of an inode that the kernel has forgotten.
    pub(crate) fn forget(&self, ino: u64, lookups: u64) {
        self.take_back(ino, lookups);
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            // Replies in flight may look the inode up again, perhaps with older attributes than it
            // had.
            inode.set_confirmed(None);
            inode.settled = false;
        }
    }

    /// Rolls back look-ups whose reply was never sent.
    pub(crate) fn take_back(&self, ino: u64, lookups: u64) {
        let mut names = self.names();
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return;
        };

        if inode.lookups != u32::MAX {
            inode.lookups = inode
                .lookups
                .saturating_sub(u32::try_from(lookups).unwrap_or(u32::MAX));
        }

        if inode.lookups > 0 {
            return self.note(ino, inode);
        }

        self.mount_state.vacate(inode.slot);
        let revoked = inode.revoked;
        shard.revoked = shard.revoked.max(revoked);
        shard.inodes.remove(&ino);
        names.forget(ino);
    }

    /// The generation that the kernel has cached for an inode.
    pub(crate) fn generation(&self, ino: u64) -> Option<u64> {
        self.shard(ino)
            .lock()
            .get(&ino)
            .map(|inode| inode.generation)
    }

    /// Like `generation`, unless the inode is known to be no directory.
    pub(crate) fn directory_generation(&self, ino: u64) -> Option<u64> {
        let shard = self.shard(ino).lock();
        let inode = shard.inodes.get(&ino)?;
        let is_directory = match inode.kind {
            Some(kind) => kind == FileKind::Directory,
            None => !inode.is_file,
        };
        is_directory.then_some(inode.generation)
    }

    /// The name under which the kernel last received an inode.
    pub(crate) fn name_of(&self, ino: u64) -> Option<HashedName> {
        self.shard(ino)
            .lock()
            .get(&ino)
            .map(|inode| inode.found)
            .filter(|found| *found != HashedName::default())
    }

    /// Whether the kernel knows an inode, and has got no other name for it from this daemon.
    pub(crate) fn has_only_name(&self, ino: u64, name: HashedName) -> bool {
        let shard = self.shard(ino).lock();
        shard
            .get(&ino)
            .is_some_and(|inode| inode.has_only_name(name))
    }

    /// All inodes that the kernel last found in one of these directories. Scans every inode in the
    /// table.
    pub(crate) fn found_in(&self, directories: &[u64]) -> Vec<u64> {
        let directories: HashSet<u32> = directories
            .iter()
            .map(|node| HashedName::new(*node, b"").directory())
            .collect();
        let is_in = |inode: &Inode| {
            inode.found != HashedName::default() && directories.contains(&inode.found.directory())
        };
        let mut found = Vec::new();
        for shard in &self.shards {
            for (node, inode) in &shard.lock().inodes {
                if is_in(inode) {
                    found.push(*node);
                }
            }
        }

        found
    }

    /// Records that this node has moved an inode. The kernel moves its name when it gets the reply.
    pub(crate) fn moved(&self, ino: u64, to: HashedName) {
        if let Some(inode) = self.shard(ino).lock().get_mut(&ino) {
            inode.found = to;
        }
    }

    /// Whether the kernel may check permissions for an inode without asking us first, and so
    /// against the owner that it has cached. This can happen if the inode is open, or if a name
    /// that leads to it is cached or may be in flight. It can also happen with a directory, since a
    /// process may be in it.
    pub(crate) fn is_within_reach(&self, ino: u64, is_open: bool) -> bool {
        let is_cached = self.names().lead_to(ino);
        self.shard(ino).lock().get(&ino).is_some_and(|inode| {
            let is_named = is_cached
                || self
                    .elapsed(inode.found_at)
                    .is_some_and(|time| time < LATE + STAMP);
            let is_sought = self.asking.load(Ordering::SeqCst) > 0;
            is_open || is_named || is_sought || !inode.is_file
        })
    }

    /// Whether this mount has had an inode's token since a moment, and no other mount has changed
    /// the inode.
    pub(crate) fn is_unrevoked_since(&self, ino: u64, start: Moment) -> bool {
        let shard = self.shard(ino).lock();
        shard
            .get(&ino)
            .is_some_and(|inode| inode.revoked <= start.0)
    }

    /// Whether the kernel knows the inode.
    pub(crate) fn contains(&self, ino: u64) -> bool {
        self.shard(ino).lock().inodes.contains_key(&ino)
    }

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

    /// Whether no other kernel can know an inode.
    pub(crate) fn is_private(&self, ino: u64) -> bool {
        self.shard(ino)
            .lock()
            .get(&ino)
            .is_some_and(|inode| inode.is_private)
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
        inode.sent = 0;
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
        let by_others = inode.sent != 0 && inode.sent != thread;
        inode.sent = 0;
        by_others && take(&mut inode.attributes)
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

        Self::begin_purge(inode);
        Refresh::Now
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
                inode.pages = 0;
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
}

#[cfg(test)]
mod tests;
