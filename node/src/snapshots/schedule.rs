//! Decides when a schedule takes a snapshot, and which ones it keeps. All periods are in UTC.
//!
//! Invariant: it counts only periods that have a snapshot. So a long pause or a wrong clock deletes no more than usual.

use cluster::config::{Cut, Origin, Schedule, Snapshot, Snapshots};
use cluster::{VecMap, VecSet};
use std::time::{Duration, UNIX_EPOCH};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
/// The last second of the year 9999.
const TIME_MAX: u64 = 253_402_300_799;

#[derive(Clone, Copy, Debug)]
enum Period {
    Hour,
    Day,
    Week,
    Month,
}

impl Period {
    /// The periods of a schedule with the numbers to keep, the shortest first.
    fn of(schedule: Schedule) -> impl Iterator<Item = (Period, u16)> {
        let Schedule { hourly, daily, weekly, monthly, .. } = schedule;
        let all = [(Period::Hour, hourly), (Period::Day, daily), (Period::Week, weekly), (Period::Month, monthly)];
        all.into_iter().filter(|(_, kept)| *kept > 0)
    }

    /// A number that is the same throughout one period, and grows with the next.
    fn number(self, time: u64) -> u64 {
        match self {
            Period::Hour => time / HOUR,
            Period::Day => time / DAY,
            // 1970 began on a Thursday, and a week begins on Monday.
            Period::Week => (time / DAY + 3) / 7,
            Period::Month => {
                let year_and_month = name_at(time).into_bytes().into_iter().filter(u8::is_ascii_digit).take(6);
                year_and_month.fold(0, |number, digit| 10 * number + u64::from(digit - b'0'))
            }
        }
    }

    fn seconds_max(self) -> u64 {
        match self {
            Period::Hour => HOUR,
            Period::Day => DAY,
            Period::Week => 7 * DAY,
            Period::Month => 31 * DAY,
        }
    }
}

/// A time as the name of a snapshot. Windows allows no colon in a name.
pub fn name_at(seconds: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.min(TIME_MAX))).to_string().replace(':', ".")
}

/// The snapshots that the schedule has taken, oldest first.
pub(crate) fn own(snapshots: &Snapshots) -> impl DoubleEndedIterator<Item = &Snapshot> {
    snapshots.all.iter().filter(|snapshot| snapshot.title.origin == Origin::Schedule)
}

fn shortest(snapshots: &Snapshots) -> Option<Period> {
    Period::of(snapshots.schedule?).next().map(|(period, _)| period)
}

/// Whether the current period lacks its snapshot.
pub(crate) fn is_due(snapshots: &Snapshots, now: u64) -> bool {
    shortest(snapshots).is_some_and(|period| own(snapshots).all(|own| period.number(own.title.taken) != period.number(now)))
}

/// The age of the last snapshot, if the schedule has missed a whole period since.
pub(crate) fn lateness(snapshots: &Snapshots, now: u64) -> Option<u64> {
    let (period, age) = (shortest(snapshots)?, now.saturating_sub(own(snapshots).next_back()?.title.taken));
    (age > 2 * period.seconds_max()).then_some(age)
}

/// The snapshots that the schedule no longer keeps. It keeps the first one of each period.
pub(crate) fn expired(snapshots: &Snapshots) -> VecSet<Cut> {
    let Some(schedule) = snapshots.schedule else { return VecSet::new() };
    let mut expired = VecSet::from_iter(own(snapshots).rev().skip(1).map(|own| own.number));
    for (period, kept) in Period::of(schedule) {
        let mut firsts = VecMap::new();
        own(snapshots).for_each(|own| _ = firsts.entry(period.number(own.title.taken)).or_insert(own.number));
        // The order of the cuts counts, because a clock may have been far ahead.
        VecSet::from_iter(firsts.into_values()).iter().rev().take(kept.into()).for_each(|first| _ = expired.remove(first));
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::Title;

    /// 2026-12-25T22:00:00Z.
    const START: u64 = 1_798_236_000;

    fn run(snapshots: &mut Snapshots, times: impl Iterator<Item = u64>) {
        for now in times {
            if is_due(snapshots, now) {
                snapshots.add(now, Title { name: name_at(now), taken: now, origin: Origin::Schedule, ..Title::default() });
            }
            snapshots.delete(&expired(snapshots));
        }
    }

    fn names(snapshots: &Snapshots) -> Vec<&str> {
        snapshots.all.iter().map(|snapshot| &*snapshot.title.name).collect()
    }

    #[test]
    fn each_period_keeps_its_first_snapshot() {
        let schedule = Some(Schedule { hourly: 2, daily: 2, weekly: 1, monthly: 2, ..Schedule::default() });
        let mut snapshots = Snapshots { schedule, ..Snapshots::default() };
        snapshots.add(0, Title { name: "manual".into(), ..Title::default() });
        run(&mut snapshots, (START..=START + 13 * DAY).step_by(1800));
        let days = ["2026-12-25T22", "2027-01-01T00", "2027-01-04T00", "2027-01-06T00", "2027-01-07T00"];
        let expected = days.into_iter().chain(["2027-01-07T21", "2027-01-07T22"]).map(|hour| format!("{hour}.00.00Z"));
        assert_eq!(names(&snapshots)[1..], Vec::from_iter(expected));
        assert_eq!(names(&snapshots)[0], "manual");
    }

    #[test]
    fn a_wrong_clock_deletes_one_snapshot() {
        let mut snapshots = Snapshots { schedule: Some(Schedule { hourly: 3, ..Schedule::default() }), ..Snapshots::default() };
        run(&mut snapshots, [0, HOUR, 2 * HOUR, 1000 * DAY].into_iter().map(|later| START + later));
        assert_eq!(names(&snapshots)[..2], ["2026-12-25T23.00.00Z", "2026-12-26T00.00.00Z"]);
        run(&mut snapshots, (3..6).map(|hours| START + hours * HOUR));
        assert_eq!(names(&snapshots), [3, 4, 5].map(|hours| name_at(START + hours * HOUR)));
        assert_eq!([7, 8].map(|hours| lateness(&snapshots, START + hours * HOUR)), [None, Some(3 * HOUR)]);
    }
}
