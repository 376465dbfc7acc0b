//! All that the table knows about the kernel's copy of one inode.
//!
//! Excludes: the locks, and the order of calls (the other parts of `cached`).

use super::gates::{Dropper, Gate};
use super::sizes::Sizes;
use super::{Answer, Data, Forgotten, NO_THREAD, ReplyKind, Revocation, Stamp, UNKNOWN_VERSION};
use crate::kernel::hashed_name::HashedName;
use crate::kernel::replies::{Kind, RepliesInFlight};
use crate::mount_state::Slot;
use fs::{Attributes, FileKind};
use std::mem::take;
use std::num::NonZeroU64;
use tokio::time::Instant;

/// Stands in `Inode::sent` for more than one thread.
const SEVERAL: u32 = u32::MAX;

/// The record of an inode that the kernel knows. There may be millions, so `Rest` has the fields
/// that only few of them need.
#[derive(Debug, Default)]
pub(super) struct Inode {
    pub(super) generation: u64,
    pub(super) revoked: u64,
    /// See `pages()`.
    pub(super) pages: u64,
    /// One more than `confirmed()`, so that `None` takes no space.
    pub(super) confirmed: Option<NonZeroU64>,
    pub(super) rest: Option<Box<Rest>>,
    /// The name under which the kernel last received the inode; the default if there is none, or it
    /// may no longer be valid.
    pub(super) found: HashedName,
    /// The count saturates at its maximum, and the table then keeps the inode forever.
    pub(super) lookups: u32,
    pub(super) slot: Option<Slot>,
    /// A hash of the owner in the last reply.
    pub(super) owner: u32,
    pub(super) asked_at: Stamp,
    /// When the kernel may last have received a name that leads to the inode.
    pub(super) found_at: Stamp,
    /// The thread that got attributes to cache, and may not have processed them yet. It can also be
    /// `NO_THREAD` or `SEVERAL`.
    pub(super) sent: u32,
    pub(super) has_pages: bool,
    /// The kernel has asked for pages since the last purge began. The reply may be in flight.
    pub(super) wants_pages: bool,
    /// The kernel may have cached the attributes.
    pub(super) attributes: bool,
    /// This mount has made the inode, and nobody else has had its token.
    pub(super) is_private: bool,
    pub(super) is_file: bool,
    pub(super) kind: Option<FileKind>,
    /// The kernel has definitely applied a reply since the last revocation. (For a file: a probe
    /// confirmed the attributes.)
    pub(super) settled: bool,
    /// Purges in flight.
    pub(super) purging: u8,
}

/// Fields that only some inodes need.
#[derive(Debug, Default)]
pub(super) struct Rest {
    /// When the kernel last got an owner that it had not set itself.
    pub(super) reowned_at: Option<Instant>,
    pub(super) replies: RepliesInFlight,
    /// How many of our threads are asking the kernel about the inode.
    pub(super) asked: u8,
    /// Look-ups in this directory that are in flight.
    pub(super) looking: u16,
    /// The attributes that the inode had when it was removed. A process may still hold it without
    /// having it open (as its working directory, or by `O_PATH`), and ask for them.
    pub(super) last_attributes: Option<Box<Attributes>>,
    pub(super) sizes: Option<Sizes>,
    pub(super) gate: Option<Box<Gate>>,
    pub(super) dropper: Option<Dropper>,
    /// The kernel has received the file under several names, and may still cache them all.
    pub(super) has_other_names: bool,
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
            gate,
            dropper,
            has_other_names,
        } = self;
        reowned_at.is_none()
            && replies.is_empty()
            && *asked == 0
            && *looking == 0
            && last_attributes.is_none()
            && sizes.is_none()
            && gate.is_none()
            && dropper.is_none()
            && !has_other_names
    }
}

impl Inode {
    pub(super) fn rest(&mut self) -> &mut Rest {
        self.rest.get_or_insert_default()
    }

    pub(super) fn replies(&self) -> Option<&RepliesInFlight> {
        self.rest.as_ref().map(|rest| &rest.replies)
    }

    pub(super) fn replies_mut(&mut self) -> Option<&mut RepliesInFlight> {
        self.rest.as_mut().map(|rest| &mut rest.replies)
    }

    pub(super) fn sizes_mut(&mut self) -> Option<&mut Sizes> {
        self.rest.as_mut()?.sizes.as_mut()
    }

    /// The oldest data version that the kernel's pages may hold; `None` if it has no pages, or if
    /// they follow all changes.
    pub(super) fn pages(&self) -> Option<u64> {
        (self.has_pages && !self.follows()).then_some(self.pages)
    }

    pub(super) fn set_pages(&mut self, pages: Option<u64>) {
        self.has_pages = pages.is_some();
        self.pages = pages.unwrap_or(UNKNOWN_VERSION);
    }

    /// The version whose attributes a probe found in the kernel, or which the kernel has followed.
    /// After that the kernel can only get newer ones (but see `RepliesInFlight::may_undo`).
    pub(super) fn confirmed(&self) -> Option<u64> {
        self.confirmed.map(|above| above.get() - 1)
    }

    pub(super) fn set_confirmed(&mut self, version: Option<u64>) {
        self.confirmed = version.and_then(|version| NonZeroU64::MIN.checked_add(version));
    }

    pub(super) fn has_only_name(&self, name: HashedName) -> bool {
        let has_other_names = self.rest.as_ref().is_some_and(|rest| rest.has_other_names);
        !has_other_names && (self.found == name || self.found == HashedName::default())
    }

    pub(super) fn find_as(&mut self, name: HashedName) {
        if self.is_file && !self.has_only_name(name) {
            self.rest().has_other_names = true;
        }
        self.found = name;
    }

    /// Whether the kernel may have pages of any other version.
    pub(super) fn has_other_pages(&self, version: u64) -> bool {
        self.purging > 0 || self.pages().is_some_and(|pages| pages != version)
    }

    /// Whether we must ask the kernel before we can rely on it to have these attributes of a file,
    /// or newer ones.
    pub(super) fn is_doubtful(&self, sent: Data) -> bool {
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
    pub(super) fn processed(&mut self, thread: u32) {
        if thread == NO_THREAD {
            return;
        }
        if self.sent == thread {
            self.sent = NO_THREAD;
        }
        let Some(rest) = &mut self.rest else { return };
        let done = rest.replies.processed(thread);
        rest.dropper.take_if(|dropper| dropper.thread == thread);
        self.settled |= done.settled;
        self.spoil(done.spoiled);
        self.tidy();
    }

    /// Records the start of a purge. Pages that the kernel gets from now on may remain.
    pub(super) fn begin_purge(&mut self) {
        let is_only_one = self.purging == 0;
        if let Some(sizes) = self.sizes_mut() {
            sizes.zeros.begin_purge(is_only_one);
        }
        self.note_drop();
        self.stop_following();
        self.set_pages(None);
        self.wants_pages = false;
        self.purging = self.purging.saturating_add(1);
    }

    /// Frees `rest` if nothing in it is needed.
    pub(super) fn tidy(&mut self) {
        if self.rest.as_ref().is_some_and(|rest| rest.is_empty()) {
            self.rest = None;
        }
    }

    /// If `spoiled`, the kernel's pages may match no version at all.
    pub(super) fn spoil(&mut self, spoiled: bool) {
        if spoiled {
            self.pages = UNKNOWN_VERSION;
            self.stop_following();
        }
    }

    /// Records a reply that a thread is about to receive.
    pub(super) fn send(&mut self, answer: Answer, is_current: bool) {
        let kind = match (answer.version, answer.how) {
            (None, _) if self.settled => return,
            (None, _) => Kind::Directory,
            (Some(_), ReplyKind::Ordinary) => return,
            (Some(version), ReplyKind::Probe) => Kind::Asked { version },
            (Some(version), ReplyKind::Forced | ReplyKind::New) => Kind::Forced { version },
        };
        if answer.thread != NO_THREAD {
            self.rest().replies.send(answer.thread, kind, is_current);
        }
    }

    /// The kernel creates a new inode from this reply, without pages. It still has to forget the
    /// look-ups of the old one, so their count stays.
    pub(super) fn begin_generation(&mut self, answer: Answer) {
        self.generation = answer.generation;
        self.stop_following();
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
    pub(super) fn may_cache(&self, version: Option<u64>) -> bool {
        let has_other_pages = version.is_some_and(|version| self.has_other_pages(version));
        let is_under_change = self.replies().is_some_and(RepliesInFlight::is_under_change);
        self.settled && !has_other_pages && !is_under_change
    }

    /// Records that a thread gets attributes that the kernel may cache. Call `processed` first.
    pub(super) fn let_cache(&mut self, thread: u32) {
        // If `sent` is set, it is another thread: `processed` has just cleared this one.
        self.sent = if self.sent == NO_THREAD && thread != NO_THREAD {
            thread
        } else {
            SEVERAL
        };
        self.attributes = true;
    }

    /// Marks the kernel's attributes as possibly outdated.
    pub(super) fn unsettle(&mut self, number: u64) {
        self.settled = false;
        self.stop_following();
        self.outdate_replies(number);
    }

    /// Marks the replies that are in flight as possibly outdated.
    pub(super) fn outdate_replies(&mut self, number: u64) {
        self.revoked = number;
        if let Some(replies) = self.replies_mut() {
            replies.revoke();
        }
    }

    pub(super) fn revoke(&mut self, number: u64) -> Forgotten {
        // The reply to a READ may be on its way, with data from before this revocation.
        if self.wants_pages && !self.has_pages {
            self.set_pages(Some(UNKNOWN_VERSION));
        }

        let attributes = take(&mut self.attributes);
        let forgotten = Forgotten {
            attributes,
            pages: self.has_pages,
            revocation: Revocation(number),
        };
        if let Some(gate) = self.gate_mut() {
            gate.revoke(number);
        }
        self.is_private = false;
        self.sent = NO_THREAD;
        self.unsettle(number);
        forgotten
    }
}
