//! Limits how often a file system gives regions back by itself. Each such trim begins an epoch, and
//! so does the refill that may follow.

use std::time::Duration;
use tokio::time::Instant;

/// The average time between two trims.
const INTERVAL: Duration = Duration::from_mins(10);
/// The number of trims that may follow each other at once, while something waits for the space.
const BURST: u32 = 6;

/// Whether anything waits for the space of a trim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    Leisurely,
    Urgent,
}

/// The recent trims of one file system.
#[derive(Debug, Default)]
pub(super) struct TrimPace {
    /// When they will all have had their intervals.
    rested_at: Option<Instant>,
}

impl TrimPace {
    pub(super) fn allows(&self, urgency: Urgency, now: Instant) -> bool {
        let advance = match urgency {
            Urgency::Leisurely => Duration::ZERO,
            Urgency::Urgent => INTERVAL * (BURST - 1),
        };
        self.rested_at.is_none_or(|rested| rested <= now + advance)
    }

    pub(super) fn note_trim(&mut self, now: Instant) {
        let last = self.rested_at.map_or(now, |rested| rested.max(now));
        self.rested_at = Some(last + INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the trims in some hours of searches that all find something.
    fn trims_in(hours: u64, urgency: Urgency) -> u32 {
        let start = Instant::now();
        let mut pace = TrimPace::default();
        let mut trims = 0;
        for second in (0..hours * 3600).step_by(10) {
            let now = start + Duration::from_secs(second);
            if pace.allows(urgency, now) {
                pace.note_trim(now);
                trims += 1;
            }
        }
        trims
    }

    #[test]
    fn lasting_need_adds_only_one_burst() {
        assert_eq!(trims_in(24, Urgency::Leisurely), 144);
        assert_eq!(trims_in(24, Urgency::Urgent), 144 + BURST - 1);
    }
}
