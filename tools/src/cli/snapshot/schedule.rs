//! `pulsar snapshot schedule`.
//!
//! Invariant: a change that would delete snapshots names them, and needs the user's consent.

use super::super::{DaemonChoice, leave, time_of_day};
use super::{carry_out, list, paths};
use clap::Args;
use cluster::config::{
    Schedule, ScheduleEdit, SchedulePeriods, ScopedSchedule, SnapshotPoint, TimeOfDay,
};
use cluster::shell::clock::unix_seconds;
use failure::{Cause, Outcome, bail};
use reports::names::shell_word;
use reports::rules::schedule::Periods;
use reports::snapshots::{SnapshotList, SnapshotOrder};
use std::io::IsTerminal;
use std::path::PathBuf;

#[derive(Debug, Default, Args)]
pub(in crate::cli) struct ScheduleArgs {
    /// Name of the file system
    fs: String,
    /// Use a further schedule, whose snapshots cover only this directory: a path below a mount, or
    /// FS:/PATH. It needs a quota of its own, and the option can be repeated
    #[arg(long = "path", value_name = "DIR")]
    paths: Vec<PathBuf>,
    /// Keep a snapshot for each of the last N hours, or none with 0 [default: as before]
    #[arg(long, value_name = "N")]
    hourly: Option<u16>,
    /// The same for days
    #[arg(long, value_name = "N")]
    daily: Option<u16>,
    /// The same for weeks
    #[arg(long, value_name = "N")]
    weekly: Option<u16>,
    /// The same for months
    #[arg(long, value_name = "N")]
    monthly: Option<u16>,
    /// Begin days, weeks and months at this time: 02:30 in this machine's zone, or '02:30
    /// Europe/Berlin' [default: as before, at first '00:00 UTC']
    #[arg(long, value_name = "TIME", value_parser = time_of_day::parse)]
    at: Option<TimeOfDay>,
    /// Below 5 % of free space, delete old scheduled snapshots if that frees enough
    #[arg(long)]
    delete_when_full: bool,
    /// Below 5 % of free space, pause the schedule but delete nothing. This is the default
    #[arg(long, conflicts_with = "delete_when_full")]
    keep_when_full: bool,
    /// Pause the schedule. Its numbers and its snapshots stay
    #[arg(
        long,
        conflicts_with_all = [
            "hourly", "daily", "weekly", "monthly", "at", "delete_when_full", "keep_when_full",
            "on", "dry_run",
        ]
    )]
    off: bool,
    /// Remove the schedule with these paths. Its snapshots stay
    #[arg(
        long,
        requires = "paths",
        conflicts_with_all = [
            "hourly", "daily", "weekly", "monthly", "at", "delete_when_full", "keep_when_full",
            "on", "off", "dry_run",
        ]
    )]
    remove: bool,
    /// End the pause. Any other change does that too
    #[arg(long)]
    on: bool,
    /// Do not ask before the change deletes snapshots. Without a terminal, such a change needs this
    /// option
    #[arg(short, long)]
    yes: bool,
    /// Only name the snapshots that the change would delete
    #[arg(long)]
    dry_run: bool,
}

impl ScheduleArgs {
    fn changes_anything(&self) -> bool {
        let has_number = [self.hourly, self.daily, self.weekly, self.monthly] != [None; 4];
        has_number || self.at.is_some() || self.delete_when_full || self.keep_when_full || self.on
    }

    /// All that the command omits stays.
    fn change(&self, Periods { schedule: old, at }: Periods) -> Periods {
        let schedule = Schedule {
            hourly: self.hourly.unwrap_or(old.hourly),
            daily: self.daily.unwrap_or(old.daily),
            weekly: self.weekly.unwrap_or(old.weekly),
            monthly: self.monthly.unwrap_or(old.monthly),
            deletes_when_full: self.delete_when_full
                || old.deletes_when_full && !self.keep_when_full,
        };
        Periods {
            schedule,
            at: self.at.clone().unwrap_or(at),
        }
    }
}

/// The list as the schedule with these paths sees it: it has only that schedule, and only the
/// snapshots of the same directories.
fn seen_by(list: &SnapshotList, paths: &[String]) -> SnapshotList {
    let mut seen = list.clone();
    seen.snapshots.retain(|snapshot| {
        let mut wanted = [&snapshot.paths[..], &snapshot.left_out].concat();
        wanted.sort();
        wanted == paths
    });
    if paths.is_empty() {
        return seen;
    }

    let own = list.scoped_schedules.iter().find(|own| own.paths == paths);
    seen.schedule = own.filter(|own| !own.is_paused).map(|own| own.schedule);
    seen.paused_schedule = own.filter(|own| own.is_paused).map(|own| own.schedule);
    seen.at = own.and_then(|own| own.at.clone());
    seen.is_default_schedule = false;
    seen
}

/// Gives the schedule with these paths its periods, unless it has changed since the `list`.
fn store(
    place: &DaemonChoice,
    args: &ScheduleArgs,
    list: &SnapshotList,
    paths: Vec<String>,
    periods: Periods,
) -> Outcome<()> {
    let seen = present(list).map(|Periods { schedule, at }| SchedulePeriods { schedule, at });
    let new = ScopedSchedule {
        paths,
        schedule: periods.schedule,
        at: Some(periods.at),
        is_paused: args.off,
    };
    let edit = ScheduleEdit {
        seen,
        new: new.clone(),
    };
    match carry_out(place, args.fs.clone(), SnapshotOrder::EditSchedule(edit)) {
        Err(failure) if failure.cause == Some(Cause::UnknownRequest) => {}
        result => return result,
    }

    // Window rc.4: its daemon runs until somebody restarts it, and knows no edits.
    let order = match args.at.clone() {
        _ if !new.paths.is_empty() => SnapshotOrder::ScheduleScoped(new),
        Some(at) => SnapshotOrder::ScheduleAt(new.schedule, at),
        None => SnapshotOrder::Schedule(Some(new.schedule)),
    };
    carry_out(place, args.fs.clone(), order)
}

/// The schedule, even if it is paused.
fn present(list: &SnapshotList) -> Option<Periods> {
    Some(Periods {
        schedule: list.schedule.or(list.paused_schedule)?,
        at: list.at.clone().unwrap_or_default(),
    })
}

/// The names of the snapshots that a change would delete. Running work only delays that.
fn doomed<'a>(list: &'a SnapshotList, new: &Periods, now: u64) -> Vec<&'a str> {
    let own = || {
        (0..)
            .map(SnapshotPoint)
            .zip(&list.snapshots)
            .filter(|(_, snapshot)| snapshot.is_scheduled)
    };
    let taken = Vec::from_iter(own().map(|(number, own)| (number, own.taken)));
    let gaps = Vec::from_iter(own().map(|(number, own)| (number, &own.left_out[..])));
    let cost = new.cost(present(list).as_ref(), &taken, &gaps, now);
    own()
        .filter(|(number, own)| cost.contains(number) && own.holds.is_empty())
        .map(|(_, own)| own.name.as_str())
        .collect()
}

pub(super) fn run(place: &DaemonChoice, args: ScheduleArgs) -> Outcome<()> {
    let paths = paths::resolve(place, &args.fs, &args.paths)?;
    // An empty variable in a script can leave just the mount point.
    if paths.is_empty() && !args.paths.is_empty() {
        bail!(
            "a --path names the root of {}; name a directory below it, or leave out --path to \
             change the schedule of the whole file system",
            args.fs
        );
    }
    if args.remove {
        return carry_out(place, args.fs, SnapshotOrder::RemoveSchedule(paths));
    }
    if args.off && paths.is_empty() {
        return carry_out(place, args.fs, SnapshotOrder::Schedule(None));
    }

    let all = list(place, args.fs.clone(), false)?;
    let list = seen_by(&all, &paths);
    if args.off {
        let Some(periods) = present(&list) else {
            let fs = &args.fs;
            let dirs = paths.join(", ");
            bail!("{fs} has no schedule for {dirs}; see 'pulsar snapshot schedule {fs}'");
        };
        return store(place, &args, &list, paths, periods);
    }
    if !args.changes_anything() {
        let mut lines = if paths.is_empty() {
            describe_all(&all)
        } else {
            Vec::from_iter(describe(&list, &paths))
        };
        if lines.is_empty() {
            lines.push("no schedule".into());
        }
        for line in lines {
            say!("{line}");
        }
        return Ok(());
    }

    let inherited = present(&list).filter(|_| !list.is_default_schedule);
    let new = args.change(inherited.unwrap_or_default());
    if (Schedule {
        deletes_when_full: false,
        ..new.schedule
    }) == Schedule::default()
    {
        bail!(
            "a schedule must keep some snapshots; give a number, as in --daily 14, or pause it \
             with --off"
        );
    }

    let doomed = doomed(&list, &new, list.now.unwrap_or_else(unix_seconds));
    let consequence = format!(
        "deletes {} of the snapshots of {}:\n  {}",
        doomed.len(),
        args.fs,
        doomed.join("\n  ")
    );
    match (doomed.is_empty(), args.dry_run || args.yes) {
        (true, _) if args.dry_run => say!("this change deletes no snapshot"),
        (true, _) => {}
        (false, true) => say!("this change {consequence}"),
        (false, false) if std::io::stdin().is_terminal() => {
            leave::confirm(&format!("This change {consequence}\nThat is final."))?
        }
        (false, false) => {
            bail!("this change {consequence}\nnothing was changed; add --yes to confirm")
        }
    }

    if args.dry_run {
        return Ok(());
    }
    store(place, &args, &list, paths, new)
}

/// A line for each schedule of a file system.
pub(super) fn describe_all(list: &SnapshotList) -> Vec<String> {
    let mut lines = Vec::from_iter(describe(list, &[]));
    for ScopedSchedule { paths, .. } in &list.scoped_schedules {
        lines.extend(describe(&seen_by(list, paths), paths));
    }
    lines
}

/// The schedule as the options that set it.
fn describe(list: &SnapshotList, paths: &[String]) -> Option<String> {
    let Schedule {
        hourly,
        daily,
        weekly,
        monthly,
        deletes_when_full,
    } = present(list)?.schedule;
    let periods = [
        ("hourly", hourly),
        ("daily", daily),
        ("weekly", weekly),
        ("monthly", monthly),
    ];
    let periods = periods
        .into_iter()
        .filter(|(_, kept)| *kept > 0)
        .map(|(period, kept)| format!("--{period} {kept}"));
    // A default schedule that rc.4 has stored has the flag, which no longer applies to it.
    let deletes_when_full = deletes_when_full && !list.is_default_schedule;
    let others = [
        list.at.as_ref().map(|at| format!("--at '{at}'")),
        deletes_when_full.then(|| "--delete-when-full".into()),
    ];
    let state = if list.is_default_schedule {
        "default schedule"
    } else if list.schedule.is_some() {
        "schedule"
    } else {
        "paused schedule"
    };

    let mut options = Vec::from_iter(
        paths
            .iter()
            .map(|path| format!("--path {}", shell_word(path))),
    );
    options.extend(periods);
    options.extend(others.into_iter().flatten());
    Some(format!("{state}: {}", options.join(" ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use reports::snapshots::SnapshotStatus;

    #[test]
    fn an_omitted_option_keeps_its_value() {
        let old = Schedule {
            hourly: 24,
            daily: 14,
            weekly: 0,
            monthly: 6,
            deletes_when_full: true,
        };
        let paused = SnapshotList {
            paused_schedule: Some(old),
            ..SnapshotList::default()
        };
        let changed = |args: ScheduleArgs| args.change(present(&paused).unwrap()).schedule;
        let args = ScheduleArgs {
            hourly: Some(48),
            daily: Some(0),
            ..ScheduleArgs::default()
        };

        assert_eq!(
            changed(args),
            Schedule {
                hourly: 48,
                daily: 0,
                ..old
            }
        );

        let args = ScheduleArgs {
            keep_when_full: true,
            ..ScheduleArgs::default()
        };
        assert_eq!(
            changed(args),
            Schedule {
                deletes_when_full: false,
                ..old
            }
        );
    }

    /// An older version has forgotten the schedule that took these snapshots.
    #[test]
    fn a_change_names_its_victims() {
        let taken = |day: u64| SnapshotStatus {
            name: day.to_string(),
            taken: day * 86_400,
            is_scheduled: day > 1,
            ..Default::default()
        };
        let mut list = SnapshotList {
            snapshots: (1..=5).map(taken).collect(),
            ..SnapshotList::default()
        };
        list.snapshots[1].holds.push("keep".into());

        let new = Periods {
            schedule: Schedule {
                hourly: 2,
                ..Schedule::default()
            },
            ..Periods::default()
        };
        assert_eq!(doomed(&list, &new, 9 * 86_400), ["3", "4"]);
    }

    /// The first snapshot has stayed only because of the second, which lacks a directory.
    #[test]
    fn a_change_counts_snapshots_before_gaps() {
        let taken = |day: u64| SnapshotStatus {
            name: day.to_string(),
            taken: day * 86_400,
            is_scheduled: true,
            ..Default::default()
        };
        let daily = |daily| Schedule {
            daily,
            ..Schedule::default()
        };
        let mut list = SnapshotList {
            snapshots: (1..=3).map(taken).collect(),
            schedule: Some(daily(2)),
            ..SnapshotList::default()
        };
        list.snapshots[1].left_out.push("/gone".into());

        let new = Periods {
            schedule: daily(1),
            ..Periods::default()
        };
        assert_eq!(doomed(&list, &new, 3 * 86_400), ["1", "2"]);
        list.snapshots[2].left_out.push("/gone".into());
        assert_eq!(doomed(&list, &new, 3 * 86_400), ["2"]);
    }
}
