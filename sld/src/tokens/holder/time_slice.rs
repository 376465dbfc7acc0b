//! The time slice that follows a grant. A system call sends several requests, and each would
//! otherwise wait for the token again.
//!
//! One rule holds in both modes: a revoke waits while operations keep using the token, but only
//! until the slice's end.
//!
//! The length does not follow the time of the last flush. Each rename can add a round trip to that
//! flush, so both would keep growing.

use crate::api::ObjectId;
use cluster::Instant;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

/// A time slice outlasts a pause of this part of the wait for its grant. The longer the wait, the
/// more a lost slice costs.
const PAUSE_SHARE: u32 = 8;

/// The times of all time slices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SliceTimes {
    /// A time slice outlasts at least this pause between two operations.
    pub pause: Duration,
    /// The length of a time slice if the holder or a waiter is a reader.
    pub brief: Duration,
    /// The length of a time slice among writers.
    pub long: Duration,
}

impl SliceTimes {
    /// With these times, each time slice ends at once.
    pub const NONE: SliceTimes = SliceTimes {
        pause: Duration::ZERO,
        brief: Duration::ZERO,
        long: Duration::ZERO,
    };

    /// The same times for a machine that is slower by a factor.
    #[must_use]
    pub fn slowed(self, factor: u32) -> SliceTimes {
        SliceTimes {
            pause: self.pause * factor,
            brief: self.brief * factor,
            long: self.long * factor,
        }
    }
}

impl Default for SliceTimes {
    fn default() -> Self {
        SliceTimes {
            pause: Duration::from_micros(200),
            brief: Duration::from_millis(3),
            long: Duration::from_millis(8),
        }
    }
}

/// The time slice of one token.
#[derive(Clone, Debug)]
pub(super) struct TimeSlice {
    began: Instant,
    /// The pause between two operations that ends the time slice.
    pause: Duration,
    /// The end of the last operation.
    used: Instant,
    /// Whether an operation has taken longer than a pause.
    has_waited: bool,
    /// Whether the node has asked for the exclusive token.
    pub(super) is_for_change: bool,
    /// Whether the shell's timer runs.
    pub(super) has_timer: bool,
}

impl TimeSlice {
    /// Begins the time slice of a grant that the node has `awaited` for this long.
    pub(super) fn begin(
        now: Instant,
        times: SliceTimes,
        awaited: Duration,
        is_for_change: bool,
    ) -> TimeSlice {
        let pause = (awaited / PAUSE_SHARE)
            .min(times.brief / 3)
            .max(times.pause);
        TimeSlice {
            began: now,
            pause,
            used: now,
            has_waited: false,
            is_for_change,
            has_timer: false,
        }
    }

    /// Notes the end of an operation. The first slow one does not count, because one read of a slow
    /// disk outlasts a time slice.
    pub(super) fn note_use(&mut self, now: Instant) {
        let took = now.since(std::mem::replace(&mut self.used, now));
        if took > self.pause && !std::mem::replace(&mut self.has_waited, true) {
            self.began = self.began + took;
        }
    }

    /// Notes the end of a wait for another token, which counts as an operation. The time slice may
    /// then end before its timer.
    pub(super) fn resume(&mut self, now: Instant) {
        self.note_use(now);
        self.has_timer = false;
    }

    /// When the time slice ends, unless another operation comes first.
    pub(super) fn end(&self, length: Duration, is_in_use: bool) -> Instant {
        let latest = self.began + length;
        if is_in_use {
            latest
        } else {
            latest.min(self.used + self.pause)
        }
    }
}

/// The inodes for which operations wait. Such a wait is no pause in a writer's time slice on an
/// earlier inode.
///
/// The kernel visits both directories of a rename several times. Without this rule, a node would
/// lose each one while it waits for the other. Only one order counts, so that two nodes never keep
/// what the other awaits.
#[derive(Clone, Debug, Default)]
pub(super) struct Waits {
    awaited: BTreeSet<ObjectId>,
    /// The inodes whose revokes wait for that reason.
    kept: BTreeSet<ObjectId>,
}

impl Waits {
    /// Notes whether an operation waits for an object. At the end of a wait, returns the inodes
    /// that it has kept.
    pub(super) fn set(&mut self, object: ObjectId, is_awaited: bool) -> BTreeSet<ObjectId> {
        if is_awaited && matches!(object, ObjectId::Inode(_)) {
            self.awaited.insert(object);
        } else if self.awaited.remove(&object) {
            let later = self.kept.split_off(&object);
            return std::mem::replace(&mut self.kept, later);
        }
        BTreeSet::new()
    }

    /// Whether a wait keeps this object's time slice from pausing.
    pub(super) fn keeps(&mut self, object: ObjectId) -> bool {
        let mut later = self
            .awaited
            .range((Bound::Excluded(object), Bound::Unbounded));
        let keeps = matches!(object, ObjectId::Inode(_)) && later.next().is_some();
        if keeps {
            self.kept.insert(object);
        }
        keeps
    }
}
