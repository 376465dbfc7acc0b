//! The record of a disk's scrub: its state, its place and its dates. The label stores it.
//!
//! Invariant: only a scrub that has reached the end of the disk changes `verified_s`.
//!
//! Excludes: the work (`shell::repairs::scrub`). All times are in seconds since 1970.

use crate::format::{Addr, get_u64};

/// The space of a record in the label.
pub(crate) const RECORD_BYTES: usize = 128;
/// A scrub may take this long before it is overdue, however short the interval is.
const GRACE_MIN_S: u64 = 7 * 24 * 3600;

/// An order for the scrub of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScrubOrder {
    /// End a pause, and begin a scrub unless one is unfinished.
    Start,
    /// Keep the place, and read nothing until `Resume` or `Start`.
    Pause,
    /// End a pause.
    Resume,
    /// Give up an unfinished scrub. The schedule begins the next one after a whole interval.
    Stop,
    /// Begin a scrub if one is due.
    Schedule {
        /// The interval between the beginnings of two scrubs.
        every_s: u64,
        /// The start of the first interval, for a disk that has none yet.
        first_s: u64,
    },
}

/// How far the last scrub has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Never = 0,
    Unfinished = 1,
    Finished = 2,
    Stopped = 3,
}

/// The scrub of one disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubRecord {
    pub(crate) phase: Phase,
    /// Whether the administrator has paused the scrubs.
    pub is_paused: bool,
    /// Counts the scrubs, so that the work of a stopped one cannot advance the next one.
    pub(crate) number: u64,
    /// The scrub has checked all copies before this block.
    pub(crate) place: Addr,
    pub(crate) checked: u64,
    pub(crate) repaired: u64,
    pub(crate) unrepaired: u64,
    /// The start of the present interval; 0 if there is none yet.
    begun_s: u64,
    /// The beginning of the last finished scrub; 0 if there was none.
    verified_s: u64,
    /// The first order for this disk. A new or upgraded disk is not overdue at once.
    watched_s: u64,
    /// The blocks that repairs have left unreadable since the last scrub began.
    worn: u64,
    /// The number from before that. It counts until the scrub has finished.
    worn_before: u64,
}

impl ScrubRecord {
    pub(crate) fn is_running(&self) -> bool {
        self.phase == Phase::Unfinished && !self.is_paused
    }

    pub(crate) fn obey(&mut self, order: ScrubOrder, now_s: u64) {
        if self.watched_s == 0 {
            self.watched_s = now_s;
        }
        // A clock that was set back does not delay a scrub.
        self.begun_s = self.begun_s.min(now_s);

        match order {
            ScrubOrder::Start => {
                self.is_paused = false;
                self.begin(now_s);
            }
            ScrubOrder::Pause => self.is_paused = true,
            ScrubOrder::Resume => self.is_paused = false,
            ScrubOrder::Stop => {
                self.is_paused = false;
                if self.phase == Phase::Unfinished {
                    self.phase = Phase::Stopped;
                    self.begun_s = now_s;
                }
            }
            ScrubOrder::Schedule { every_s, first_s } => {
                if self.begun_s == 0 {
                    self.begun_s = first_s.min(now_s);
                }
                if !self.is_paused && now_s - self.begun_s >= every_s {
                    self.begin(now_s);
                }
            }
        }
    }

    /// Starts at the first block, because what the scrub has seen so far may have changed.
    pub(crate) fn begin_again(&mut self) {
        self.phase = Phase::Stopped;
        self.begin(self.begun_s);
    }

    fn begin(&mut self, now_s: u64) {
        if self.phase != Phase::Unfinished {
            *self = ScrubRecord {
                phase: Phase::Unfinished,
                number: self.number.wrapping_add(1),
                begun_s: now_s,
                verified_s: self.verified_s,
                watched_s: self.watched_s,
                worn_before: self.worn_blocks(),
                ..ScrubRecord::default()
            };
        }
    }

    pub(crate) fn finish(&mut self) {
        self.phase = Phase::Finished;
        self.verified_s = self.begun_s;
        self.worn_before = 0;
    }

    /// Notes the number of worn blocks that this process knows.
    pub(crate) fn note_worn(&mut self, count: u64) {
        self.worn = self.worn.max(count);
    }

    /// The number of blocks that the disk could not read even after their repair. Only a whole
    /// scrub lowers it.
    pub fn worn_blocks(&self) -> u64 {
        self.worn.max(self.worn_before)
    }

    /// The beginning of the last finished scrub. The disk has read all its data since.
    pub fn verified_s(&self) -> Option<u64> {
        (self.verified_s != 0).then_some(self.verified_s)
    }

    /// Whether a scrub that was due has had a further interval, and has not finished. An interval
    /// of 0 switches the schedule off.
    pub fn is_overdue(&self, every_s: u64, now_s: u64) -> bool {
        let since_s = self.verified_s().unwrap_or(self.watched_s);
        let is_scheduled = every_s > 0 && since_s > 0 && !self.is_paused;
        is_scheduled && now_s.saturating_sub(since_s) > every_s + every_s.max(GRACE_MIN_S)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let words = [
            self.phase as u64,
            self.is_paused.into(),
            self.number,
            self.place,
            self.checked,
            self.repaired,
            self.unrepaired,
            self.begun_s,
            self.verified_s,
            self.watched_s,
            self.worn,
            self.worn_before,
        ];
        words.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> ScrubRecord {
        let word = |number: usize| get_u64(bytes, 8 * number);
        ScrubRecord {
            phase: match word(0) {
                1 => Phase::Unfinished,
                2 => Phase::Finished,
                3 => Phase::Stopped,
                _ => Phase::Never,
            },
            is_paused: word(1) != 0,
            number: word(2),
            place: word(3),
            checked: word(4),
            repaired: word(5),
            unrepaired: word(6),
            begun_s: word(7),
            verified_s: word(8),
            watched_s: word(9),
            worn: word(10),
            worn_before: word(11),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MONTH_S: u64 = 30 * 24 * 3600;
    const NOW_S: u64 = 100 * MONTH_S;

    fn is_due(record: &mut ScrubRecord, first_s: u64, now_s: u64) -> bool {
        let every_s = MONTH_S;
        record.obey(ScrubOrder::Schedule { every_s, first_s }, now_s);
        assert_eq!(ScrubRecord::decode(&record.encode()), *record);
        record.is_running()
    }

    #[test]
    fn scrubs_are_due_after_the_interval() {
        let record = &mut ScrubRecord::default();
        assert!(!is_due(record, NOW_S, NOW_S + MONTH_S - 1));
        assert!(is_due(record, NOW_S, NOW_S + MONTH_S));

        record.finish();
        assert!(!is_due(record, NOW_S, 500), "the clock was set back");
        assert!(is_due(record, NOW_S, 500 + MONTH_S));
    }

    #[test]
    fn an_upgrade_makes_no_scrub_overdue() {
        let record = &mut ScrubRecord::default();
        assert!(!record.is_overdue(MONTH_S, NOW_S));
        assert!(is_due(record, 1, NOW_S));
        assert!(!record.is_overdue(MONTH_S, NOW_S + 2 * MONTH_S));
        assert!(record.is_overdue(MONTH_S, NOW_S + 2 * MONTH_S + 1));
    }

    #[test]
    fn only_a_finished_scrub_ends_the_warning() {
        let record = &mut ScrubRecord::default();
        let late_s = NOW_S + 3 * MONTH_S;
        record.obey(ScrubOrder::Pause, NOW_S);
        assert!(!is_due(record, NOW_S, late_s) && !record.is_overdue(MONTH_S, late_s));

        record.obey(ScrubOrder::Resume, late_s);
        assert!(is_due(record, NOW_S, late_s));
        record.obey(ScrubOrder::Stop, late_s);
        assert!(!is_due(record, NOW_S, late_s) && record.is_overdue(MONTH_S, late_s));
        assert!(!record.is_overdue(0, late_s), "the schedule is off");

        record.obey(ScrubOrder::Start, late_s);
        record.finish();
        assert!(!record.is_overdue(MONTH_S, late_s));
    }
}
