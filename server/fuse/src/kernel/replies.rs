//! Replies that the kernel may not have processed yet.
//!
//! The thread that made a request processes the reply when it gets to run. What the kernel does
//! then depends on what has happened since the request:
//! - An *ordinary* reply (LOOKUP, GETATTR, READDIRPLUS) may be dropped. The kernel does so if it
//!   has processed another reply, an invalidation or a change of the same inode since
//!   (`fc->attr_version`). It also does so while a thread sets the file's size, which begins before
//!   we get that request (`FUSE_I_SIZE_UNSTABLE`).
//! - A *forced* reply (SETATTR, LINK, CREATE) is applied even if the kernel has something newer.
//! - The reply to a *change* of data (WRITE, `fallocate`, `copy_file_range`) carries no attributes,
//!   and makes the kernel drop other replies.
//!
//! When a thread makes its next request, it has processed its last reply (`processed`). For a
//! directory this proves that the kernel has kept the attributes, since only an invalidation or
//! another reply can make it drop them. For a file only asking the kernel proves that (`probe`).
//! Even then a thread that has not processed its reply may still *undo* it:
//! - with a forced reply of another version;
//! - with a change that ended beyond the point at which another node has since truncated the file;
//! - with a change that zeroed a range. When the kernel processes that reply, it zeroes the same
//!   range in its pages, overwriting newer data from other nodes.
//!
//! The kernel computes the end of an append from the size that it has cached when the append
//! begins. Another node may have truncated the file already, or may do so before the append runs.
//! Then the computed end undoes the truncation, whenever the append is done. So an append counts
//! from its beginning.
//!
//! Invariants:
//! - The list is bounded. When the list drops an entry that could still undo something, we assume
//!   that any thread outside the list may do so.
//!
//! Excludes: the consequences for caching (`cached`).

/// Maximum number of replies remembered per inode.
const REPLIES_MAX: usize = 8;

/// A state of a file's data: its version, and the size that the kernel caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Data {
    pub(crate) version: u64,
    pub(crate) size: u64,
}

/// The contents of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The attributes of a directory.
    Directory,
    /// A file's attributes, for one of our own threads, which asks in order to see what the kernel
    /// does with them.
    Asked { version: u64 },
    /// A file's attributes, which the kernel always applies.
    Forced { version: u64 },
    /// The acknowledgement of a data change, without attributes.
    Change(Reach),
}

/// The effects of a change that the kernel applies by itself when it processes the reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reach {
    /// The kernel raises its cached size to at least this value.
    pub(crate) end: u64,
    /// The kernel zeroes a range of its pages.
    pub(crate) zeros: bool,
}

impl Reach {
    fn and(self, other: Reach) -> Reach {
        Reach {
            end: self.end.max(other.end),
            zeros: self.zeros || other.zeros,
        }
    }

    fn undoes(self, size: u64) -> bool {
        self.zeros || self.end > size
    }
}

/// The consequences when a thread has processed its reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Processed {
    /// The reply was about a directory, and is still valid.
    pub(crate) settled: bool,
    /// The kernel may have zeroed newer data in its pages.
    pub(crate) spoiled: bool,
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    thread: u32,
    kind: Kind,
    /// The reply was valid when it was sent, and was not revoked since. For an append in flight:
    /// the kernel expects the right end.
    holds: bool,
}

impl Sent {
    fn spoils(&self) -> bool {
        matches!(self.kind, Kind::Change(Reach { zeros: true, .. }))
    }
}

/// Replies about one inode that the kernel may not have processed yet.
#[derive(Debug, Default)]
pub(crate) struct RepliesInFlight {
    sent: Vec<Sent>,
    /// Changes in flight.
    changing: u16,
    /// A forced reply fell off the list.
    overflowed: bool,
    /// The combined reach of changes that fell off the list.
    lost: Reach,
}

impl RepliesInFlight {
    pub(crate) fn is_empty(&self) -> bool {
        self.sent.is_empty()
            && self.changing == 0
            && !self.overflowed
            && self.lost == Reach::default()
    }

    /// Records a reply that a thread is about to receive. `holds`: it is valid now.
    pub(crate) fn send(&mut self, thread: u32, kind: Kind, holds: bool) {
        self.sent.retain(|s| s.thread != thread);
        if self.sent.len() == REPLIES_MAX {
            match self.sent.remove(0).kind {
                Kind::Forced { .. } => self.overflowed = true,
                Kind::Change(reach) => self.lost = self.lost.and(reach),
                Kind::Directory | Kind::Asked { .. } => {}
            }
        }

        self.sent.reserve_exact(1);
        self.sent.push(Sent {
            thread,
            kind,
            holds,
        });
    }

    /// Records that a thread has processed its last reply, as its new request proves.
    pub(crate) fn processed(&mut self, thread: u32) -> Processed {
        let Some(at) = self.sent.iter().position(|s| s.thread == thread) else {
            return Processed::default();
        };
        let was = self.sent.remove(at);
        Processed {
            settled: was.kind == Kind::Directory && was.holds,
            spoiled: was.spoils(),
        }
    }

    /// Marks all earlier replies as possibly outdated.
    pub(crate) fn revoke(&mut self) {
        for sent in &mut self.sent {
            sent.holds = false;
        }
    }

    pub(crate) fn begin_change(&mut self) {
        self.changing = self.changing.saturating_add(1);
    }

    /// Marks a running change as an append that the kernel expects to end here. `holds`: the kernel
    /// computed that from the right size.
    pub(crate) fn append(&mut self, thread: u32, end: u64, holds: bool) {
        if thread != 0 {
            self.send(thread, Kind::Change(Reach { end, zeros: false }), holds);
        }
    }

    /// Records the effects of an applied change, whose thread will get the reply.
    pub(crate) fn reach(&mut self, thread: u32, reach: Reach) {
        if thread != 0 {
            self.send(thread, Kind::Change(reach), false);
        }
    }

    /// Records the end of a change, just before its thread gets the reply.
    pub(crate) fn end_change(&mut self, thread: u32, reach: Reach) {
        self.changing = self.changing.saturating_sub(1);
        self.reach(thread, reach);
    }

    /// Whether a change is in flight.
    pub(crate) fn is_under_change(&self) -> bool {
        self.changing > 0
    }

    /// Whether a change is in flight, or a thread may not have processed the reply to one.
    pub(crate) fn is_changing(&self) -> bool {
        self.changing > 0 || self.sent.iter().any(|s| matches!(s.kind, Kind::Change(_)))
    }

    /// Whether a change is in flight.
    pub(crate) fn has_running_change(&self) -> bool {
        self.changing > 0
    }

    /// The reply to one of our probe threads: the version, and whether that is still valid.
    pub(crate) fn asked(&self, thread: u32) -> Option<(u64, bool)> {
        self.sent.iter().find_map(|s| match s.kind {
            Kind::Asked { version } if s.thread == thread => Some((version, s.holds)),
            _ => None,
        })
    }

    /// Whether a late reply may still give the kernel a different version or size.
    pub(crate) fn may_undo(&self, sent: Data) -> bool {
        let undoes = |s: &Sent| match s.kind {
            Kind::Forced { version } => version != sent.version,
            Kind::Change(reach) => !s.holds && reach.undoes(sent.size),
            Kind::Directory | Kind::Asked { .. } => false,
        };
        self.overflowed || self.lost.undoes(sent.size) || self.sent.iter().any(undoes)
    }

    /// Whether a late reply may still give the kernel attributes that are no longer valid.
    pub(crate) fn may_unsettle(&self) -> bool {
        self.overflowed
            || self
                .sent
                .iter()
                .any(|s| matches!(s.kind, Kind::Forced { .. }) && !s.holds)
    }

    /// Whether a late reply may still force older attributes on the kernel.
    pub(crate) fn may_be_forced(&self) -> bool {
        self.overflowed
            || self
                .sent
                .iter()
                .any(|s| matches!(s.kind, Kind::Forced { .. }))
    }

    /// Marks the replies to exited threads as processed. Returns whether pages may have been
    /// spoiled.
    pub(crate) fn processed_by_ended(&mut self, is_gone: impl Fn(u32) -> bool) -> bool {
        let spoiled = self.sent.iter().any(|s| s.spoils() && is_gone(s.thread));
        self.sent.retain(|s| !is_gone(s.thread));
        spoiled
    }

    /// Assumes that all replies that could undo something were processed: their threads exist, but
    /// do other things or do not get to run. Returns whether pages may have been spoiled.
    pub(crate) fn give_up(&mut self) -> bool {
        let spoiled = self.lost.zeros || self.sent.iter().any(Sent::spoils);
        self.sent
            .retain(|s| !matches!(s.kind, Kind::Forced { .. } | Kind::Change(_)));
        self.overflowed = false;
        self.lost = Reach::default();
        spoiled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_request_confirms_the_last_reply() {
        let mut u = RepliesInFlight::default();
        u.send(1, Kind::Directory, true);
        u.send(2, Kind::Directory, false);
        assert!(
            !u.processed(3).settled
                && u.processed(1).settled
                && !u.processed(1).settled
                && !u.processed(2).settled
        );
        assert!(u.is_empty());

        u.send(1, Kind::Directory, true);
        u.revoke();
        assert!(!u.processed(1).settled);
        u.send(1, Kind::Asked { version: 1 }, true);
        assert!(
            !u.processed(1).settled,
            "a new request does not settle a file"
        );
    }

    #[test]
    fn a_forced_reply_can_undo_another_version() {
        let of = |version| Data { version, size: 10 };
        let mut u = RepliesInFlight::default();
        u.send(1, Kind::Forced { version: 7 }, true);
        u.send(2, Kind::Asked { version: 8 }, true);
        assert!(u.may_undo(of(8)) && !u.may_undo(of(7)) && !u.may_unsettle());
        assert_eq!((u.asked(2), u.asked(1)), (Some((8, true)), None));

        u.revoke();
        assert!(u.may_unsettle(), "the mode may have changed since");
        u.processed(1);
        assert!(!u.may_undo(of(8)) && !u.may_unsettle());

        u.send(1, Kind::Forced { version: 7 }, true);
        u.processed_by_ended(|thread| thread == 3);
        assert!(u.may_undo(of(8)));
        u.processed_by_ended(|thread| thread == 1);
        assert!(!u.may_undo(of(8)));

        u.send(1, Kind::Forced { version: 7 }, true);
        u.give_up();
        assert!(!u.may_undo(of(8)));
        assert_eq!(u.asked(2), Some((8, false)));
    }

    #[test]
    fn a_change_can_undo_a_smaller_size() {
        let of = |size| Data { version: 7, size };
        let mut u = RepliesInFlight::default();
        u.begin_change();
        u.end_change(
            1,
            Reach {
                end: 10,
                zeros: false,
            },
        );
        assert!(!u.may_undo(of(10)) && u.may_undo(of(9)));
        assert!(!u.processed(1).spoiled);
        assert!(!u.may_undo(of(9)));
    }

    #[test]
    fn an_append_can_undo_a_remote_truncation() {
        let of = |size| Data { version: 7, size };
        let mut u = RepliesInFlight::default();
        u.begin_change();
        u.append(1, 12, true);
        assert!(!u.may_undo(of(10)), "the kernel expects the correct end");

        u.revoke();
        assert!(u.may_undo(of(10)) && !u.may_undo(of(12)));

        // The data went to where the file ended at that time.
        u.reach(
            1,
            Reach {
                end: 12,
                zeros: false,
            },
        );
        u.end_change(
            1,
            Reach {
                end: 12,
                zeros: false,
            },
        );
        assert!(u.may_undo(of(7)));

        u.processed(1);
        assert!(!u.may_undo(of(7)));
        u.begin_change();
        u.append(1, 12, false);
        assert!(
            u.may_undo(of(10)),
            "the kernel had the wrong size from the start"
        );
        u.end_change(1, Reach::default());
        assert!(!u.may_undo(of(10)), "it failed");
    }

    #[test]
    fn zeros_spoil_pages_until_threads_return() {
        let of = Data {
            version: 7,
            size: 10,
        };
        let zeros = Reach {
            end: 0,
            zeros: true,
        };
        let mut u = RepliesInFlight::default();
        u.begin_change();
        u.end_change(1, zeros);
        assert!(u.may_undo(of) && u.processed(1).spoiled && !u.may_undo(of));

        u.reach(1, zeros);
        assert!(
            !u.processed_by_ended(|thread| thread == 2)
                && u.processed_by_ended(|thread| thread == 1)
        );
        u.reach(1, zeros);
        assert!(u.give_up() && !u.give_up());
    }

    #[test]
    fn overflowed_replies_still_count() {
        let of = Data {
            version: 7,
            size: 10,
        };
        let mut u = RepliesInFlight::default();
        let fill = |u: &mut RepliesInFlight| {
            for thread in 2..=REPLIES_MAX as u32 + 1 {
                u.send(thread, Kind::Directory, false);
            }
        };
        u.send(1, Kind::Directory, false);
        fill(&mut u);
        assert!(!u.may_undo(of));

        u.send(1, Kind::Forced { version: 7 }, true);
        fill(&mut u);
        u.send(20, Kind::Directory, false);
        u.send(21, Kind::Directory, false);
        assert!(u.may_undo(of) && u.may_unsettle());
        assert!(!u.give_up() && !u.may_undo(of));

        // However many writes fall off the list, those within the file undo nothing.
        let write = |u: &mut RepliesInFlight, end| {
            for thread in 1..=20 {
                u.reach(thread, Reach { end, zeros: false });
            }
        };
        write(&mut u, 10);
        assert!(!u.may_undo(of) && u.may_undo(Data { size: 9, ..of }));
        write(&mut u, 11);
        assert!(u.may_undo(of) && !u.give_up());
    }

    #[test]
    fn a_change_lasts_until_its_thread_returns() {
        let mut u = RepliesInFlight::default();
        u.begin_change();
        assert!(u.is_under_change() && u.is_changing());
        u.end_change(3, Reach::default());
        assert!(!u.is_under_change() && u.is_changing());
        u.processed(3);
        assert!(!u.is_changing() && u.is_empty());
    }
}
