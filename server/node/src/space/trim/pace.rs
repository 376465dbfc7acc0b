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
    /// Data has too few copies until then, which matters more than the cost of epochs.
    ForHealing,
}

/// The recent trims of one file system.
#[derive(Debug, Default)]
pub(super) struct TrimPace {
    /// When they will all have had their intervals.
    rested_at: Option<Instant>,
    /// Whether the last one gave nothing back. Its regions may look empty for good.
    was_in_vain: bool,
}

impl TrimPace {
    pub(super) fn allows(&self, urgency: Urgency, now: Instant) -> bool {
        let advance = match urgency {
            Urgency::Leisurely => Duration::ZERO,
            Urgency::ForHealing if !self.was_in_vain => return true,
            Urgency::Urgent | Urgency::ForHealing => INTERVAL * (BURST - 1),
        };
        self.rested_at.is_none_or(|rested| rested <= now + advance)
    }

    pub(super) fn note_trim(&mut self, now: Instant, blocks: u64) {
        let last = self.rested_at.map_or(now, |rested| rested.max(now));
        self.rested_at = Some((last + INTERVAL).min(now + INTERVAL * BURST));
        self.was_in_vain = blocks == 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the trims in some hours of searches that all find something. Each trim gives so
    /// many blocks back.
    fn trims_in(hours: u64, urgency: Urgency, blocks: u64) -> u32 {
        let start = Instant::now();
        let mut pace = TrimPace::default();
        let mut trims = 0;
        for second in (0..hours * 3600).step_by(10) {
            let now = start + Duration::from_secs(second);
            if pace.allows(urgency, now) {
                pace.note_trim(now, blocks);
                trims += 1;
            }
        }
        trims
    }

    #[test]
    fn lasting_need_adds_only_one_burst() {
        assert_eq!(trims_in(24, Urgency::Leisurely, 1), 144);
        assert_eq!(trims_in(24, Urgency::Urgent, 1), 144 + BURST - 1);
    }

    #[test]
    fn only_vain_trims_slow_a_healing() {
        assert_eq!(trims_in(1, Urgency::ForHealing, 1), 360);
        assert_eq!(trims_in(24, Urgency::ForHealing, 0), 144 + BURST - 1);
    }
}
