//! Paces the *recalls*: the notices that make all other nodes free their removed files. The callers
//! of one node share them.
//!
//! Invariants:
//! - Only one recall runs at a time.
//! - A caller relies only on a recall that has begun after its request, because a removal may have
//!   ended just before that.
//! - Programs that keep meeting a full file system cause one recall in each `REST`. They seldom
//!   wait for a slow one.
//!
//! Excludes: when a search asks for a recall (`search`), and the notice itself (the crate `node`).

use cluster::Instant;
use std::time::Duration;

/// The longest wait for the answers. A node can hang without being declared dead.
pub const RECALL_TIME_MAX: Duration = Duration::from_secs(10);
/// The recalls begin to rest after this many refusals in a row.
const REFUSALS_MAX: u32 = 8;
const REST: Duration = Duration::from_millis(100);
/// A pause of this length ends a row of refusals.
const CALM: Duration = Duration::from_secs(1);

/// The number of the recall that a caller waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecallId(u64);

/// The recalls of one file system on one node.
#[derive(Debug, Default)]
pub struct Recalls {
    begun: RecallId,
    ended: RecallId,
    wanted: RecallId,
    /// Whether some node has not answered the last recall.
    was_late: bool,
    refusals: u32,
    refused_at: Instant,
}

impl Recalls {
    /// Whether a caller should do without a recall.
    pub fn is_resting(&self, now: Instant) -> bool {
        let rest = if self.was_late { RECALL_TIME_MAX } else { REST };
        self.refusals >= REFUSALS_MAX && now < self.refused_at + rest
    }

    /// Asks for a recall. Call `begin` next.
    pub fn request(&mut self) -> RecallId {
        self.wanted = RecallId(self.begun.0 + 1);
        self.wanted
    }

    /// Returns whether the caller must start a recall now.
    pub fn begin(&mut self) -> bool {
        let is_due = self.begun == self.ended && self.ended < self.wanted;
        if is_due {
            self.begun.0 += 1;
        }
        is_due
    }

    /// Ends the recall that runs. Call `begin` next.
    pub fn end(&mut self, was_late: bool) {
        self.ended = self.begun;
        self.was_late = was_late;
    }

    /// Whether a recall has ended.
    pub fn has_ended(&self, id: RecallId) -> bool {
        id <= self.ended
    }

    /// Records whether a caller has found its space after it has asked for a recall.
    pub fn judge(&mut self, now: Instant, has_helped: bool) {
        self.refusals = match (has_helped, self.was_late) {
            (true, _) => 0,
            (false, true) => REFUSALS_MAX,
            (false, false) if now.since(self.refused_at) >= CALM => 1,
            (false, false) => self.refusals.saturating_add(1),
        };
        self.refused_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_callers_share_the_next_recall() {
        let mut recalls = Recalls::default();
        let first = recalls.request();
        assert!(recalls.begin());
        let later = recalls.request();
        assert!(!recalls.begin() && recalls.request() == later);
        recalls.end(false);
        assert!(recalls.has_ended(first) && !recalls.has_ended(later) && recalls.begin());
        recalls.end(false);
        assert!(recalls.has_ended(later) && !recalls.begin());
    }
}
