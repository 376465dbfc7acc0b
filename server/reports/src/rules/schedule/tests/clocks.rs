//! Schedules under wrong clocks.

use super::super::*;
use crate::testing::clocks::{START, Trouble, WallClocks};
use cluster::config::{ProjectSet, ScopePart, ScopedSchedule, SnapshotScope, Title};
use std::time::Duration;

const FS: FsId = FsId(1);
const YEAR: u64 = 365 * DAY;
/// The time between two looks of the schedule.
const STEP: u64 = HOUR / 2;
const SCHEDULE: Schedule = Schedule {
    hourly: 4,
    daily: 2,
    weekly: 0,
    monthly: 0,
    deletes_when_full: false,
};
const USUAL: usize = (SCHEDULE.hourly + SCHEDULE.daily) as usize;
/// The directory of the scoped schedule.
const HOME: &str = "/home";

pub(super) fn scope_of(paths: &[String]) -> SnapshotScope {
    let part = |path: &String| ScopePart {
        path: path.clone(),
        inodes: vec![1, 2],
        projects: ProjectSet::of(&[1].into()),
    };
    SnapshotScope {
        parts: paths.iter().map(part).collect(),
        left_out: Vec::new(),
    }
}

/// A cluster that follows a whole schedule and a scoped one. Each snapshot has the true time as its
/// counter.
#[derive(Clone)]
struct Site {
    config: Config,
    timers: Timers,
    true_s: u64,
}

fn agreed(seconds: u64) -> Date {
    Date::choose(seconds, &[seconds; 2], 0)
}

impl Site {
    /// It has run for some days with right clocks.
    fn with_snapshots() -> Site {
        let mut site = Site {
            config: Config::default(),
            timers: Timers::default(),
            true_s: START,
        };
        site.set_schedules(SCHEDULE);
        site.run(2 * DAY + 12 * HOUR, agreed);
        site
    }

    fn set_schedules(&mut self, schedule: Schedule) {
        let all = self.config.snapshots.entry(FS).or_default();
        all.schedule = Some(schedule);
        all.scoped_schedules = vec![ScopedSchedule {
            paths: vec![HOME.into()],
            schedule,
            ..ScopedSchedule::default()
        }];
    }

    /// Lets some time pass. `date_at` gives the date of the cluster at a true time.
    fn run(&mut self, seconds: u64, mut date_at: impl FnMut(u64) -> Date) {
        for _ in 0..seconds / STEP {
            self.true_s += STEP;
            self.timers.advance(Duration::from_secs(STEP));
            self.look(date_at(self.true_s));
        }
    }

    fn look(&mut self, date: Date) {
        let now = Now {
            seconds: date.seconds,
            running_s: self.timers.all_of(Timed::Dates),
        };
        let before = self.config.clone();
        let schedules = running(&before, FS);
        let all = self.config.snapshots.entry(FS).or_default();
        let mut newest = Vec::new();
        for (paths, periods) in &schedules {
            if periods.is_due(&taken(all, paths), &now) {
                let title = Title {
                    taken: date.seconds,
                    origin: Origin::Schedule,
                    ..Title::default()
                };
                all.add_scoped(self.true_s, title, scope_of(paths));
            }
            newest.extend(taken(all, paths).last().map(|(_, time)| *time));
        }

        self.timers.track(Timed::Dates, newest);
        track(&mut self.timers, &self.config, FS, date);
        let waited_s =
            |number: SnapshotPoint| self.timers.seconds(Timed::Reprieves(FS), number.0.into());
        let all = self.config.snapshots.entry(FS).or_default();
        for (paths, periods) in &schedules {
            all.delete(&periods.thinned(&taken(all, paths), date, waited_s));
        }
    }

    /// The true times of the whole snapshots. The scoped schedule has the same numbers, so it must
    /// have kept the same times.
    fn times(&self) -> Vec<u64> {
        let all = self.config.snapshots_of(FS);
        let times = |paths: &[String]| Vec::from_iter(own(all, paths).map(|own| own.counter));
        let whole = times(&[]);
        assert_eq!(whole, times(&[HOME.into()]));
        whole
    }

    fn assert_goes_on(&self, case: &str) {
        let times = self.times();
        assert!(times.len() <= USUAL + 1 + EXTRA_MAX, "{case}: {times:?}");
        assert!(
            self.true_s - times[times.len() - 1] <= HOUR,
            "{case}: no new snapshot"
        );
    }
}

/// Runs a site under wrong dates beside one with right clocks. The first must keep each snapshot of
/// their common snapshots as long as the second. Then the clocks are corrected.
fn assert_displaces_nothing(case: &str, seconds: u64, mut date_at: impl FnMut(u64) -> Date) {
    let mut right = Site::with_snapshots();
    let mut wrong = right.clone();
    let common = right.times();
    for step in 0..(seconds + 4 * DAY) / STEP {
        right.run(STEP, agreed);
        if step < seconds / STEP {
            wrong.run(STEP, &mut date_at);
        } else {
            wrong.run(STEP, agreed);
        }

        wrong.assert_goes_on(case);
        for time in right.times().iter().filter(|time| common.contains(time)) {
            assert!(
                wrong.times().contains(time),
                "{case}: step {step} has lost {time}"
            );
        }
    }
    assert_eq!(wrong.times(), right.times(), "{case}: back to normal");
}

#[test]
fn one_wrong_clock_changes_nothing() {
    for seed in 0..10 {
        let mut clocks = WallClocks::new(seed, 3, Trouble::OneNode);
        let mut right = Site::with_snapshots();
        let mut wrong = right.clone();
        for _ in 0..200 {
            clocks.disturb();
            right.run(STEP, agreed);
            wrong.run(STEP, |true_s| clocks.date(true_s));
            assert_eq!(wrong.times(), right.times(), "seed {seed}");
        }
    }
}

#[test]
fn a_date_in_the_past_displaces_nothing() {
    for error_s in [2 * HOUR, 8 * HOUR, DAY, 3 * DAY, 27 * YEAR] {
        for seconds in [STEP, 3 * HOUR, 3 * DAY] {
            let case = format!("{error_s} s behind for {seconds} s");
            assert_displaces_nothing(&case, seconds, |true_s| agreed(true_s - error_s));
        }
    }
}

#[test]
fn clocks_without_a_majority_displace_nothing() {
    for seconds in [STEP, 3 * HOUR, 3 * DAY] {
        assert_displaces_nothing("one of two is ahead", seconds, |true_s| {
            Date::choose(true_s + YEAR, &[true_s], 0)
        });
        assert_displaces_nothing("one of two is behind", seconds, |true_s| {
            Date::choose(true_s, &[true_s - YEAR], 0)
        });
        assert_displaces_nothing("all are ahead", seconds, |true_s| {
            Date::choose(true_s + YEAR, &[true_s + 2 * YEAR, true_s + 3 * YEAR], 0)
        });
    }
}

#[test]
fn a_single_clock_may_leap_briefly() {
    assert_displaces_nothing("a year ahead", STEP, |true_s| {
        Date::choose(true_s + YEAR, &[], 0)
    });
}

/// The surplus of the old schedule must not push out the snapshots that the new one keeps.
#[test]
fn a_smaller_schedule_keeps_its_own_snapshots() {
    let mut long = Site::with_snapshots();
    long.set_schedules(Schedule {
        daily: 90,
        ..SCHEDULE
    });
    long.run((EXTRA_MAX as u64 - 6) * DAY, agreed);

    // The surplus first fits below the limit of the extra snapshots, and then exceeds it.
    for days in 0..20 {
        long.run(DAY, agreed);
        let mut right = long.clone();
        right.set_schedules(SCHEDULE);
        let mut wrong = right.clone();

        for _ in 0..6 {
            right.run(STEP, agreed);
            wrong.run(STEP, |true_s| Date::choose(true_s, &[true_s + HOUR], 0));
            for time in right.times() {
                assert!(wrong.times().contains(&time), "day {days} has lost {time}");
            }
        }
    }
}

/// The hardware clocks have run in local time. Their snapshots fill the next eight hours.
#[test]
fn a_correction_stops_no_snapshot() {
    let mut site = Site::with_snapshots();
    site.run(8 * HOUR, |true_s| agreed(true_s + 8 * HOUR));
    for _ in 0..12 {
        site.run(HOUR, agreed);
        assert!(site.times().contains(&site.true_s));
    }
    assert!(site.times().contains(&(site.true_s - 3 * HOUR)));
}

/// Each boot sets the clock back to the same moment.
#[test]
fn a_stuck_date_stops_no_snapshot() {
    let mut site = Site::with_snapshots();
    for second in 0..50 {
        site.run(STEP, |_| agreed(START + second));
        site.assert_goes_on("stuck");
    }
}

#[test]
fn schedules_survive_random_clocks() {
    for seed in 0..8 {
        for nodes in 1..=3 {
            for trouble in [Trouble::EachNode, Trouble::AllAlike] {
                let case = format!("seed {seed}, {nodes} nodes, {trouble:?}");
                let mut clocks = WallClocks::new(seed, nodes, trouble);
                let mut site = Site::with_snapshots();
                for _ in 0..300 {
                    clocks.disturb();
                    site.run(STEP, |true_s| clocks.date(true_s));
                    site.assert_goes_on(&case);
                }

                site.run(6 * DAY, agreed);
                let times = site.times();
                let is_normal = times.len() <= USUAL && site.true_s - times[0] <= 2 * DAY;
                assert!(is_normal, "{case}: {times:?} at {}", site.true_s);
            }
        }
    }
}
