//! Decides when a schedule takes a snapshot, and which ones it keeps.
//!
//! A file system can have further schedules for some directories. The paths of these identify a
//! schedule and its snapshots, and the schedule of the whole file system has none.
//!
//! Invariants:
//! - It counts only periods that have a snapshot, so a long pause deletes no more than usual.
//! - A snapshot displaces only those that are older both by their numbers and by their dates. One
//!   with a date in the future displaces none.
//! - Where the dates prove nothing, a snapshot has a *reprieve*: it goes only after some running
//!   time.
//! - Wrong clocks add at most [`EXTRA_MAX`] snapshots to those that the schedule keeps.

use crate::rules::date::{Date, Now, Support, is_in_future};
use crate::rules::timers::{Timed, Timers};
use crate::volumes::name_in;
use cluster::config::{Config, Origin, Schedule, Snapshot, SnapshotPoint, Snapshots, TimeOfDay};
use cluster::{FsId, VecMap, VecSet};
use std::time::{Duration, UNIX_EPOCH};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
/// The last second of the year 9999.
const TIME_MAX: u64 = 253_402_300_799;
/// How many more snapshots than usual a schedule may have because of wrong clocks. With the largest
/// schedule, the sum stays below the limit of a file system.
const EXTRA_MAX: usize = 32;
/// The part of a name that may come from the paths of a schedule.
const LABEL_BYTES_MAX: usize = 40;

/// The periods, ordered by their lengths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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

/// The name of a snapshot of these paths at this time. It begins with a label, so that no script
/// mistakes it for a whole one. All users can list the names, so the label names only volumes. For
/// other directories, `random` keeps the snapshots of the same second apart.
pub fn name_for(paths: &[String], seconds: u64, random: [u8; 16]) -> String {
    let time = name_at(seconds);
    if paths.is_empty() {
        return time;
    }

    let volumes = Option::<Vec<&str>>::from_iter(paths.iter().map(|path| name_in(path)));
    let Some(volumes) = volumes else {
        let [a, b, c, ..] = random;
        return format!("directories-{a:02x}{b:02x}{c:02x}-{time}");
    };
    let label = volumes.join("+").replace('.', "");
    format!("{label:.LABEL_BYTES_MAX$}-{time}")
}

/// The snapshots that the schedule with these paths has taken, oldest first.
pub fn own<'a>(
    snapshots: &'a Snapshots,
    paths: &[String],
) -> impl DoubleEndedIterator<Item = &'a Snapshot> {
    snapshots.all.iter().filter(move |snapshot| {
        snapshot.title.origin == Origin::Schedule && snapshot.scope.wanted_paths() == paths
    })
}

/// The numbers of those snapshots, each with the directories that it has left out.
pub fn gaps<'a>(snapshots: &'a Snapshots, paths: &[String]) -> Vec<(SnapshotPoint, &'a [String])> {
    own(snapshots, paths)
        .map(|snapshot| (snapshot.number, &snapshot.scope.left_out[..]))
        .collect()
}

/// The last snapshots that directories had before they went missing. `gaps` has the snapshots of a
/// schedule, oldest first, each with the directories that it has left out.
///
/// Such a snapshot stays until all later ones that lack the directory are in `surplus`. So a new,
/// empty directory of the same name does not displace it at once.
pub fn last_before_gaps(
    gaps: &[(SnapshotPoint, &[String])],
    surplus: &VecSet<SnapshotPoint>,
) -> VecSet<SnapshotPoint> {
    let mut last_ones = VecSet::new();
    for (at, (number, left_out)) in gaps.iter().enumerate() {
        // The next snapshot probably lacks the same directories as the newest one.
        let is_newest = at + 1 == gaps.len();
        if surplus.contains(number) && !is_newest {
            continue;
        }
        for path in *left_out {
            let last = gaps[..at].iter().rfind(|(_, own)| !own.contains(path));
            last_ones.extend(last.map(|(number, _)| *number));
        }
    }
    last_ones
}

/// The directories that the newest snapshot of the schedule with these paths has left out.
pub fn left_out<'a>(snapshots: &'a Snapshots, paths: &[String]) -> &'a [String] {
    match own(snapshots, paths).next_back() {
        Some(newest) => &newest.scope.left_out,
        None => &[],
    }
}

/// Whether the newest snapshot of the schedule with these paths has left out one of `dirs`.
pub fn has_left_out(snapshots: &Snapshots, paths: &[String], dirs: &[String]) -> bool {
    let left_out = left_out(snapshots, paths);
    dirs.iter().any(|dir| left_out.contains(dir))
}

/// The numbers of the snapshots of the schedule with these paths, each with its time.
pub fn taken(snapshots: &Snapshots, paths: &[String]) -> Vec<(SnapshotPoint, u64)> {
    own(snapshots, paths)
        .map(|snapshot| (snapshot.number, snapshot.title.taken))
        .collect()
}

/// The schedules of a file system that are not paused, each with its paths. The whole one is first.
pub fn running(config: &Config, fs: FsId) -> Vec<(&[String], Periods)> {
    let mut all = Vec::from_iter(Periods::of(config, fs).map(|periods| (&[][..], periods)));
    for scoped in &config.snapshots_of(fs).scoped_schedules {
        if !scoped.is_paused {
            let periods = Periods {
                schedule: scoped.schedule,
                at: scoped.at.clone().unwrap_or_default(),
            };
            all.push((&scoped.paths, periods));
        }
    }
    all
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

    /// Those of the schedule with these paths, unless there is none or it is paused.
    pub fn with_paths(config: &Config, fs: FsId, paths: &[String]) -> Option<Periods> {
        let mut all = running(config, fs).into_iter();
        all.find(|(own, _)| *own == paths)
            .map(|(_, periods)| periods)
    }

    fn shortest(&self) -> Option<Period> {
        Period::of(self.schedule).next().map(|(period, _)| period)
    }

    /// Whether it is time for a snapshot. Only the newest one counts, because a fast clock may have
    /// left an earlier one in the current period.
    pub fn is_due(&self, taken: &[(SnapshotPoint, u64)], now: &Now) -> bool {
        let Some(period) = self.shortest() else {
            return false;
        };
        let Some(&(_, newest)) = taken.last() else {
            return true;
        };

        // A clock that is set back again and again never leaves its period. The margin covers the
        // long day at the end of summer time.
        if now.age_s(newest) > period.seconds_max() + period.seconds_max() / 8 {
            return true;
        }
        let is_slightly_ahead = newest > now.seconds && !is_in_future(newest, now.seconds);
        !is_slightly_ahead
            && period.number(newest, &self.at) != period.number(now.seconds, &self.at)
    }

    /// Whether the schedule has no snapshot of its own for the period of this one.
    pub fn lacks(&self, taken: &[(SnapshotPoint, u64)], number: SnapshotPoint, time: u64) -> bool {
        let Some(period) = self.shortest() else {
            return false;
        };
        let (earlier, later) = taken.split_at(taken.partition_point(|(own, _)| *own < number));
        let mut neighbours = earlier.last().into_iter().chain(later.first());
        neighbours
            .all(|(_, other)| period.number(*other, &self.at) != period.number(time, &self.at))
    }

    /// The snapshots that stand for a period, each with the number of its period. That is the first
    /// one of each. If the clocks repeat one of the shortest periods, each pass has its own.
    fn firsts(&self, period: Period, taken: &[(SnapshotPoint, u64)]) -> Vec<(SnapshotPoint, u64)> {
        let mut firsts: Vec<(SnapshotPoint, u64)> = Vec::new();
        for (number, time) in taken {
            let own = period.number(*time, &self.at);
            let is_first = if Some(period) == self.shortest() {
                firsts.last().is_none_or(|(_, last)| *last != own)
            } else {
                firsts.iter().all(|(_, other)| *other != own)
            };
            if is_first {
                firsts.push((*number, own));
            }
        }
        firsts
    }

    /// The snapshots that the schedule no longer keeps if their dates are true. It keeps the first
    /// one of each period until enough later periods have followed, and the newest.
    fn surplus(&self, taken: &[(SnapshotPoint, u64)], now_s: u64) -> VecSet<SnapshotPoint> {
        let mut past = taken.to_vec();
        past.retain(|(_, time)| !is_in_future(*time, now_s));

        let mut surplus = VecSet::from_iter(past.iter().rev().skip(1).map(|(number, _)| *number));
        for (period, kept) in Period::of(self.schedule) {
            let firsts = self.firsts(period, &past);
            for (at, (number, own)) in firsts.iter().enumerate() {
                if advances(*own, &firsts[at + 1..]) < usize::from(kept) {
                    surplus.remove(number);
                }
            }
        }
        surplus
    }

    /// The longest period for which each snapshot stands.
    fn ranks(&self, taken: &[(SnapshotPoint, u64)]) -> VecMap<SnapshotPoint, Period> {
        let mut ranks = VecMap::new();
        for (period, _) in Period::of(self.schedule) {
            for (number, _) in self.firsts(period, taken) {
                ranks.insert(number, period);
            }
        }
        ranks
    }

    /// Whether the newest snapshots may have dates that are too late. A single clock that has leapt
    /// forward looks like a cluster that was off.
    fn is_in_doubt(&self, taken: &[(SnapshotPoint, u64)], date: Date) -> bool {
        match (date.support, taken, self.shortest()) {
            (Support::Disputed, ..) => true,
            (Support::OneClock, [.., (_, before), (_, newest)], Some(period)) => {
                newest.saturating_sub(*before) > 2 * period.seconds_max()
            }
            _ => false,
        }
    }

    /// The snapshots that go after some running time, each with that time in seconds.
    fn reprieves(&self, taken: &[(SnapshotPoint, u64)], date: Date) -> VecMap<SnapshotPoint, u64> {
        let mut reprieves = VecMap::new();
        let is_in_doubt = self.is_in_doubt(taken, date);
        let is_ahead = |(_, time): &(SnapshotPoint, u64)| is_in_future(*time, date.seconds);
        if !is_in_doubt && !taken.iter().any(is_ahead) {
            return reprieves;
        }

        let ranks = self.ranks(taken);
        let rank_of = |number: &SnapshotPoint| ranks.get(number).copied().or(self.shortest());

        // Either its date or the present one is false. It stays as long as it could with true ones.
        for (number, _) in taken.iter().rev().skip(1).filter(|own| is_ahead(own)) {
            let periods =
                Period::of(self.schedule).filter(|(period, _)| Some(*period) <= rank_of(number));
            let spans = periods.map(|(period, kept)| period.seconds_max() * u64::from(kept));
            reprieves.insert(*number, spans.max().unwrap_or(0));
        }

        // A leap of the date brings each deletion forward by at most one period.
        if is_in_doubt {
            for number in self.surplus(taken, date.seconds) {
                reprieves.insert(number, rank_of(&number).map_or(0, Period::seconds_max));
            }
        }
        reprieves
    }

    /// The snapshots to delete now. `waited_s` tells how much of a reprieve has passed.
    pub fn thinned(
        &self,
        taken: &[(SnapshotPoint, u64)],
        date: Date,
        waited_s: impl Fn(SnapshotPoint) -> u64,
    ) -> VecSet<SnapshotPoint> {
        let mut thinned = self.surplus(taken, date.seconds);
        for (number, reprieve_s) in self.reprieves(taken, date) {
            if waited_s(number) >= reprieve_s {
                thinned.insert(number);
            } else {
                thinned.remove(&number);
            }
        }

        self.limit_extras(taken, &mut thinned);
        thinned
    }

    /// Adds snapshots to the deleted ones until at most [`EXTRA_MAX`] more than usual stay.
    fn limit_extras(&self, taken: &[(SnapshotPoint, u64)], thinned: &mut VecSet<SnapshotPoint>) {
        let kept = Period::of(self.schedule).map(|(_, kept)| usize::from(kept));
        // The newest snapshot stays besides those of the periods.
        let usual = kept.sum::<usize>() + 1;
        let limit = usual + EXTRA_MAX;
        let mut staying = Vec::from_iter(taken.iter().map(|(number, _)| *number));
        staying.retain(|number| !thinned.contains(number));
        if staying.len() <= limit {
            return;
        }

        // Wrong clocks add one snapshot at a time. A greater excess comes from holds or from a
        // smaller schedule, and must not push out the snapshots that the schedule wants.
        let surplus = self.surplus(taken, u64::MAX);
        if staying.len() > limit + 1 {
            staying.retain(|number| !surplus.contains(number));
            thinned.extend(surplus.iter().copied());
        }
        let excess = staying.len().saturating_sub(limit);
        if excess == 0 {
            return;
        }

        // The extra snapshots displace each other, and not the older ones.
        let ranks = self.ranks(taken);
        let mut extra = staying[usual..staying.len() - 1].to_vec();
        extra.sort_by_key(|number| {
            let is_wanted = !surplus.contains(number);
            (is_wanted, ranks.get(number).copied(), *number)
        });
        thinned.extend(extra.into_iter().take(excess));
    }

    /// The snapshots that a change to these periods costs now. The old ones would keep them. `gaps`
    /// has the same snapshots as `taken`, each with the directories that it has left out.
    pub fn cost(
        &self,
        old: Option<&Periods>,
        taken: &[(SnapshotPoint, u64)],
        gaps: &[(SnapshotPoint, &[String])],
        now: u64,
    ) -> VecSet<SnapshotPoint> {
        let next = |periods: &Periods| {
            let due = periods
                .is_due(taken, &Now::at(now))
                .then_some((SnapshotPoint(u32::MAX), now));
            let surplus = periods.surplus(&Vec::from_iter(taken.iter().copied().chain(due)), now);
            &surplus - &last_before_gaps(gaps, &surplus)
        };
        &next(self) - &old.map(next).unwrap_or_default()
    }
}

/// How often later snapshots have reached a new period after this one. A date that goes back
/// reaches none.
fn advances(period: u64, later: &[(SnapshotPoint, u64)]) -> usize {
    let mut highest = period;
    let mut count = 0;
    for (_, other) in later {
        if *other > highest {
            highest = *other;
            count += 1;
        }
    }
    count
}

/// Runs a timer for each snapshot that has a reprieve.
pub fn track(timers: &mut Timers, config: &Config, fs: FsId, date: Date) {
    let mut numbers = Vec::new();
    for (paths, periods) in running(config, fs) {
        let reprieves = periods.reprieves(&taken(config.snapshots_of(fs), paths), date);
        numbers.extend(reprieves.keys().map(|number| u64::from(number.0)));
    }
    timers.track(Timed::Reprieves(fs), numbers);
}

/// The age of a schedule's last snapshot, if it has missed a whole period since.
pub(crate) fn lateness(
    snapshots: &Snapshots,
    paths: &[String],
    schedule: Schedule,
    now: &Now,
) -> Option<u64> {
    let (period, _) = Period::of(schedule).next()?;
    let age = now.age_s(own(snapshots, paths).next_back()?.title.taken);
    (age > 2 * period.seconds_max()).then_some(age)
}

/// Chooses the oldest snapshots whose deletion frees enough, and spares each that is not needed for
/// that.
pub fn sacrifice(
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
    mod clocks;

    use super::*;
    use cluster::config::{Title, Zone};

    /// 2026-12-25T22:00:00Z.
    const START: u64 = 1_798_236_000;

    #[test]
    fn a_missing_directory_keeps_its_last_snapshot() {
        let paths = ["/a", "/b"].map(String::from);
        let mut snapshots = Snapshots::default();
        for present in [2, 2, 1, 1, 2, 1] {
            let origin = Origin::Schedule;
            let title = Title {
                origin,
                ..Title::default()
            };
            snapshots.add(1, title);
            let scope = &mut snapshots.all.last_mut().unwrap().scope;
            *scope = clocks::scope_of(&paths[..present]);
            scope.left_out = paths[present..].to_vec();
        }

        assert_eq!(taken(&snapshots, &paths).len(), 6);
        assert_eq!(taken(&snapshots, &paths[..1]), []);
        assert_eq!(left_out(&snapshots, &paths), ["/b"]);

        let gaps = gaps(&snapshots, &paths);
        let last_ones = |count: usize, expired: u32| {
            let surplus = VecSet::from_iter((1..=expired).map(SnapshotPoint));
            let last_ones = last_before_gaps(&gaps[..count], &surplus);
            Vec::from_iter(last_ones.iter().map(|number| number.0))
        };
        assert_eq!(last_ones(4, 3), [2]);

        // The fifth snapshot has a new directory of that name.
        assert_eq!(last_ones(5, 3), [2]);
        assert!(last_ones(5, 4).is_empty());
        assert_eq!(last_ones(6, 3), [2, 5]);
    }

    fn run(snapshots: &mut Snapshots, times: impl Iterator<Item = u64>) {
        run_at(TimeOfDay::default(), snapshots, times);
    }

    fn run_at(at: TimeOfDay, snapshots: &mut Snapshots, times: impl Iterator<Item = u64>) {
        let periods = Periods {
            schedule: snapshots.schedule.unwrap(),
            at,
        };
        for now in times {
            if periods.is_due(&taken(snapshots, &[]), &Now::at(now)) {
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
            snapshots.delete(&periods.surplus(&taken(snapshots, &[]), now));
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
    fn names_reveal_only_volumes() {
        let name = |paths: &[&str]| {
            let paths = Vec::from_iter(paths.iter().map(|path| (*path).into()));
            name_for(&paths, START, [10; 16]).replace("2026-12-25T22.00.00Z", "TIME")
        };
        assert_eq!(name(&[]), "TIME");
        assert_eq!(name(&["/volumes/db/data"]), "db-TIME");
        assert_eq!(
            name(&["/hr", "/volumes/db/data"]),
            "directories-0a0a0a-TIME"
        );
        let long = format!("/volumes/{}/data", "a".repeat(99));
        assert_eq!(name(&[&long]), "a".repeat(40) + "-TIME");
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
                .cost(Some(&keeping(3)), &taken, &[], day * DAY)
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

    /// If all clocks leap alike, the cluster seems to have been off.
    #[test]
    fn a_pause_deletes_one_snapshot() {
        let mut snapshots = Snapshots {
            schedule: Some(Schedule {
                hourly: 3,
                ..Schedule::default()
            }),
            ..Snapshots::default()
        };
        let times = [0, HOUR, 2 * HOUR, 1000 * DAY].map(|later| START + later);
        run(&mut snapshots, times.into_iter());
        assert_eq!(names(&snapshots), times.map(name_at)[1..]);

        let lateness_after = |hours| {
            lateness(
                &snapshots,
                &[],
                snapshots.schedule?,
                &Now::at(times[3] + hours * HOUR),
            )
        };
        assert_eq!([2, 3].map(lateness_after), [None, Some(3 * HOUR)]);
    }
}
