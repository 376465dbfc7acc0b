//! Decides when a schedule takes a snapshot, and which ones it keeps.
//!
//! Invariant: it counts only periods that have a snapshot. So a long pause or a wrong clock deletes
//! no more than usual.

use cluster::config::{Config, Origin, Schedule, Snapshot, SnapshotPoint, Snapshots, TimeOfDay};
use cluster::{FsId, VecMap, VecSet};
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
        let Schedule {
            hourly,
            daily,
            weekly,
            monthly,
            ..
        } = schedule;
        let all = [
            (Period::Hour, hourly),
            (Period::Day, daily),
            (Period::Week, weekly),
            (Period::Month, monthly),
        ];
        all.into_iter().filter(|(_, kept)| *kept > 0)
    }

    /// A number that is the same throughout one period, and grows with the next.
    fn number(self, time: u64, at: &TimeOfDay) -> u64 {
        match self {
            Period::Hour => time.saturating_sub(at.last(time) % HOUR) / HOUR,
            Period::Day => at.day(time),
            // 1970 began on a Thursday, and a week begins on Monday.
            Period::Week => (at.day(time) + 3) / 7,
            Period::Month => {
                let year_and_month = name_at(at.day(time) * DAY)
                    .into_bytes()
                    .into_iter()
                    .filter(u8::is_ascii_digit)
                    .take(6);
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
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.min(TIME_MAX)))
        .to_string()
        .replace(':', ".")
}

/// The snapshots that the schedule has taken, oldest first.
pub(crate) fn own(snapshots: &Snapshots) -> impl DoubleEndedIterator<Item = &Snapshot> {
    snapshots
        .all
        .iter()
        .filter(|snapshot| snapshot.title.origin == Origin::Schedule)
}

/// The numbers of those snapshots, each with its time.
pub(crate) fn taken(snapshots: &Snapshots) -> Vec<(SnapshotPoint, u64)> {
    own(snapshots)
        .map(|snapshot| (snapshot.number, snapshot.title.taken))
        .collect()
}

/// A schedule with its time of day. Its functions take snapshots as numbers with their times,
/// oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Periods {
    /// The numbers to keep.
    pub schedule: Schedule,
    /// Each day, week and month begins at this time, and each hour at its minute.
    pub at: TimeOfDay,
}

impl Periods {
    /// Those of a file system, unless it has no schedule or a paused one.
    pub fn of(config: &Config, fs: FsId) -> Option<Periods> {
        Some(Periods {
            schedule: config.snapshots_of(fs).schedule?,
            at: config.retention_of(fs).at.clone().unwrap_or_default(),
        })
    }

    /// Whether the current period lacks its snapshot.
    pub(crate) fn is_due(&self, taken: &[(SnapshotPoint, u64)], now: u64) -> bool {
        let Some((shortest, _)) = Period::of(self.schedule).next() else {
            return false;
        };
        let current = shortest.number(now, &self.at);
        taken
            .iter()
            .all(|(_, time)| shortest.number(*time, &self.at) != current)
    }

    /// The snapshots that the schedule no longer keeps. It keeps the first one of each period, and
    /// the newest.
    pub fn surplus(&self, taken: &[(SnapshotPoint, u64)]) -> VecSet<SnapshotPoint> {
        let mut surplus = VecSet::from_iter(taken.iter().rev().skip(1).map(|(number, _)| *number));
        for (period, kept) in Period::of(self.schedule) {
            let mut firsts = VecMap::new();
            for (number, time) in taken {
                firsts
                    .entry(period.number(*time, &self.at))
                    .or_insert(*number);
            }

            // The order of the snapshot points counts, because a clock may have been far ahead.
            for first in VecSet::from_iter(firsts.into_values())
                .iter()
                .rev()
                .take(kept.into())
            {
                surplus.remove(first);
            }
        }

        surplus
    }

    /// The snapshots that a change to these periods costs now. The old ones would keep them.
    pub fn cost(
        &self,
        old: Option<&Periods>,
        taken: &[(SnapshotPoint, u64)],
        now: u64,
    ) -> VecSet<SnapshotPoint> {
        let next = |periods: &Periods| {
            let due = periods
                .is_due(taken, now)
                .then_some((SnapshotPoint(u32::MAX), now));
            periods.surplus(&Vec::from_iter(taken.iter().copied().chain(due)))
        };
        &next(self) - &old.map(next).unwrap_or_default()
    }
}

/// The age of the last snapshot, if the schedule has missed a whole period since.
pub(crate) fn lateness(snapshots: &Snapshots, now: u64) -> Option<u64> {
    let (period, _) = Period::of(snapshots.schedule?).next()?;
    let age = now.saturating_sub(own(snapshots).next_back()?.title.taken);
    (age > 2 * period.seconds_max()).then_some(age)
}

/// Chooses the oldest snapshots whose deletion frees enough, and spares each that is not needed for
/// that.
pub(crate) fn sacrifice(
    candidates: &[SnapshotPoint],
    is_enough: impl Fn(&VecSet<SnapshotPoint>) -> bool,
) -> Option<VecSet<SnapshotPoint>> {
    let mut chosen = Some(VecSet::from_iter(candidates.iter().copied())).filter(&is_enough)?;
    for newest in candidates.iter().rev() {
        chosen.remove(newest);
        if !is_enough(&chosen) {
            chosen.insert(*newest);
        }
    }
    Some(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::{Title, Zone};

    /// 2026-12-25T22:00:00Z.
    const START: u64 = 1_798_236_000;

    fn run(snapshots: &mut Snapshots, times: impl Iterator<Item = u64>) {
        run_at(TimeOfDay::default(), snapshots, times);
    }

    fn run_at(at: TimeOfDay, snapshots: &mut Snapshots, times: impl Iterator<Item = u64>) {
        let periods = Periods {
            schedule: snapshots.schedule.unwrap(),
            at,
        };
        for now in times {
            if periods.is_due(&taken(snapshots), now) {
                snapshots.add(
                    now,
                    Title {
                        name: name_at(now),
                        taken: now,
                        origin: Origin::Schedule,
                        ..Title::default()
                    },
                );
            }
            snapshots.delete(&periods.surplus(&taken(snapshots)));
        }
    }

    fn names(snapshots: &Snapshots) -> Vec<&str> {
        snapshots
            .all
            .iter()
            .map(|snapshot| &*snapshot.title.name)
            .collect()
    }

    #[test]
    fn each_period_keeps_its_first_snapshot() {
        let schedule = Some(Schedule {
            hourly: 2,
            daily: 2,
            weekly: 1,
            monthly: 2,
            ..Schedule::default()
        });
        let mut snapshots = Snapshots {
            schedule,
            ..Snapshots::default()
        };
        snapshots.add(
            0,
            Title {
                name: "manual".into(),
                ..Title::default()
            },
        );
        run(&mut snapshots, (START..=START + 13 * DAY).step_by(1800));

        let days = [
            "2026-12-25T22",
            "2027-01-01T00",
            "2027-01-04T00",
            "2027-01-06T00",
            "2027-01-07T00",
        ];
        let expected = days
            .into_iter()
            .chain(["2027-01-07T21", "2027-01-07T22"])
            .map(|hour| format!("{hour}.00.00Z"));
        assert_eq!(names(&snapshots)[1..], Vec::from_iter(expected));
        assert_eq!(names(&snapshots)[0], "manual");
    }

    #[test]
    fn periods_begin_at_the_local_time() {
        let schedule = Some(Schedule {
            hourly: 1,
            daily: 1,
            weekly: 1,
            monthly: 1,
            ..Schedule::default()
        });
        let mut snapshots = Snapshots {
            schedule,
            ..Snapshots::default()
        };
        let zone = Zone::with_rule("Australia/Sydney", "AEST-10AEDT,M10.1.0,M4.1.0/3").unwrap();
        run_at(
            TimeOfDay { minute: 150, zone },
            &mut snapshots,
            (START..=START + 13 * DAY).step_by(900),
        );

        let hours = [
            "2026-12-31T15",
            "2027-01-03T15",
            "2027-01-07T15",
            "2027-01-07T21",
        ];
        assert_eq!(
            names(&snapshots),
            hours.map(|hour| format!("{hour}.30.00Z"))
        );
    }

    #[test]
    fn a_change_costs_only_its_own_deletions() {
        let keeping = |daily| Periods {
            schedule: Schedule {
                daily,
                ..Schedule::default()
            },
            ..Periods::default()
        };
        let taken = [1, 2, 3].map(|day| (SnapshotPoint(day), u64::from(day) * DAY));
        let cost = |daily, day| {
            keeping(daily)
                .cost(Some(&keeping(3)), &taken, day * DAY)
                .to_vec()
        };
        assert_eq!([cost(3, 3), cost(3, 4), cost(9, 4)], [[]; 3]);
        assert_eq!(
            [cost(2, 3), cost(2, 4)],
            [[SnapshotPoint(1)], [SnapshotPoint(2)]]
        );
    }

    /// Snapshots 2 and 3 share a large file, and snapshot 4 has one of its own.
    #[test]
    fn a_lack_costs_only_useful_deletions() {
        let frees = |snapshot_points: &VecSet<SnapshotPoint>| {
            snapshot_points.len()
                + 100
                    * (usize::from(
                        snapshot_points.contains(&SnapshotPoint(2))
                            && snapshot_points.contains(&SnapshotPoint(3)),
                    ) + usize::from(snapshot_points.contains(&SnapshotPoint(4))))
        };
        let chosen = |lack| {
            sacrifice(&[1, 2, 3, 4].map(SnapshotPoint), |snapshot_points| {
                frees(snapshot_points) >= lack
            })
        };
        assert_eq!(
            [50, 150, 250].map(chosen),
            [
                Some([2, 3].map(SnapshotPoint).into()),
                Some([2, 3, 4].map(SnapshotPoint).into()),
                None
            ]
        );
    }

    #[test]
    fn a_wrong_clock_deletes_one_snapshot() {
        let mut snapshots = Snapshots {
            schedule: Some(Schedule {
                hourly: 3,
                ..Schedule::default()
            }),
            ..Snapshots::default()
        };
        run(
            &mut snapshots,
            [0, HOUR, 2 * HOUR, 1000 * DAY]
                .into_iter()
                .map(|later| START + later),
        );
        assert_eq!(
            names(&snapshots)[..2],
            ["2026-12-25T23.00.00Z", "2026-12-26T00.00.00Z"]
        );

        run(&mut snapshots, (3..6).map(|hours| START + hours * HOUR));
        assert_eq!(
            names(&snapshots),
            [3, 4, 5].map(|hours| name_at(START + hours * HOUR))
        );
        assert_eq!(
            [7, 8].map(|hours| lateness(&snapshots, START + hours * HOUR)),
            [None, Some(3 * HOUR)]
        );
    }
}
