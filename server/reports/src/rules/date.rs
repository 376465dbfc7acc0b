//! Finds the date of the cluster among the clocks of its nodes, and tells the age of earlier dates.
//! Pure.
//!
//! Invariant: if most clocks are right, the date is right. If they have no majority, the date is
//! that of the earliest clock, because a date that is too early lets nothing expire.

use std::collections::BTreeMap;

/// Clocks count as equal if they differ by at most this many seconds.
pub const TOLERANCE_S: u64 = 60;
/// A node prefers its own clock if it is this close to the median. The readings of the other clocks
/// are a little late, and would make the date jitter.
const JITTER_S: u64 = 5;

/// How many clocks stand behind a date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// More than half of several clocks agree on it.
    Majority,
    /// There is only one clock, so nothing shows whether it is wrong.
    OneClock,
    /// The clocks disagree, or too few of them have answered.
    Disputed,
}

/// The date of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Date {
    /// The seconds since 1970.
    pub seconds: u64,
    /// How many clocks stand behind it.
    pub support: Support,
}

impl Date {
    /// Chooses among this node's clock and those of the others. `unheard` further nodes are up, but
    /// have not told their time yet.
    pub fn choose(own_s: u64, others_s: &[u64], unheard: usize) -> Date {
        let mut all = others_s.to_vec();
        all.push(own_s);
        all.sort_unstable();

        let median = all[(all.len() - 1) / 2];
        let agrees = |clock: &&u64| clock.abs_diff(median) <= TOLERANCE_S;
        let clocks = all.len() + unheard;
        if 2 * all.iter().filter(agrees).count() <= clocks {
            return Date {
                seconds: all[0],
                support: Support::Disputed,
            };
        }

        let is_own_close = own_s.abs_diff(median) <= JITTER_S;
        Date {
            seconds: if is_own_close { own_s } else { median },
            support: if clocks == 1 {
                Support::OneClock
            } else {
                Support::Majority
            },
        }
    }
}

/// Chooses the date for records if the clocks have no majority. The earliest clock would do harm
/// here: a dead battery would put a failure decades before the history, and prolong a mute of the
/// alerts by as much. So only the clocks count that have reached the newest record, if any has.
pub fn choose_for_records(clocks_s: &[u64], newest_record_s: u64) -> Option<u64> {
    let clocks_s = clocks_s.iter().copied();
    let plausible = clocks_s.filter(|clock_s| !is_in_future(newest_record_s, *clock_s));
    plausible.min()
}

/// Whether a recorded date lies further ahead than a tolerated difference of clocks explains. Then
/// a clock was wrong, or is wrong now.
#[must_use]
pub fn is_in_future(date_s: u64, now_s: u64) -> bool {
    date_s > now_s.saturating_add(TOLERANCE_S)
}

/// The part of a grace time that has passed both by the date and in running time. A start in the
/// future proves nothing, so only the running time counts then.
pub fn grace_passed_s(began_s: u64, now_s: u64, running_s: u64) -> u64 {
    match now_s.checked_sub(began_s) {
        Some(by_date_s) => by_date_s.min(running_s),
        None => running_s,
    }
}

/// The present, for reports that tell an age or warn of one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The date of the cluster, in seconds since 1970.
    pub seconds: u64,
    /// The running time since the cluster has recorded each of the dates that the reports judge.
    pub running_s: BTreeMap<u64, u64>,
}

impl Now {
    /// A present that knows no running times.
    #[must_use]
    pub fn at(seconds: u64) -> Now {
        Now {
            seconds,
            ..Now::default()
        }
    }

    /// The age of a recorded date. It is never less than the running time since then, so a date
    /// from a fast clock silences no warning.
    #[must_use]
    pub fn age_s(&self, date_s: u64) -> u64 {
        let running_s = self.running_s.get(&date_s).copied().unwrap_or(0);
        match self.seconds.checked_sub(date_s) {
            Some(by_date_s) => by_date_s.max(running_s),
            None => running_s.max(1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Support::{Disputed, Majority, OneClock};
    use super::*;

    fn choose(own_s: u64, others_s: &[u64], unheard: usize) -> (u64, Support) {
        let date = Date::choose(own_s, others_s, unheard);
        (date.seconds, date.support)
    }

    #[test]
    fn most_clocks_outvote_a_wrong_one() {
        assert_eq!(choose(0, &[1000, 1010], 0), (1000, Majority));
        assert_eq!(choose(9000, &[1000, 1010], 0), (1010, Majority));
        assert_eq!(choose(1002, &[0, 1000], 0), (1002, Majority));
        assert_eq!(choose(1000, &[1000], 1), (1000, Majority));
        assert_eq!(choose(1000, &[], 0), (1000, OneClock));
    }

    #[test]
    fn a_dispute_takes_the_earliest_clock() {
        assert_eq!(choose(1061, &[1000], 0), (1000, Disputed));
        assert_eq!(choose(1060, &[1000], 0), (1000, Majority));
        assert_eq!(choose(5000, &[1000, 9000], 0), (1000, Disputed));
        assert_eq!(choose(9000, &[1000, 1000, 9000], 0), (1000, Disputed));
        assert_eq!(choose(9000, &[], 2), (9000, Disputed));
    }

    #[test]
    fn records_follow_no_dead_battery() {
        assert_eq!(choose_for_records(&[7, 5000], 4000), Some(5000));
        assert_eq!(choose_for_records(&[9000, 5000], 5060), Some(5000));
        assert_eq!(choose_for_records(&[7, 5000], 9000), None);
    }

    #[test]
    fn a_future_date_ages_in_running_time() {
        let now = Now {
            seconds: 1000,
            running_s: [(900, 30), (990, 700), (5000, 700)].into(),
        };
        let ages = [900, 990, 5000, 6000].map(|date_s| now.age_s(date_s));
        assert_eq!(ages, [100, 700, 700, 1]);
    }

    #[test]
    fn a_grace_needs_date_and_running_time() {
        let passed = [0, 990, 5000].map(|began_s| grace_passed_s(began_s, 1000, 30));
        assert_eq!(passed, [30, 10, 30]);
    }
}
