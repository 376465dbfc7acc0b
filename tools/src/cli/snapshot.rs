//! `pulsar snapshot`.

use super::cluster::{CHANGE, say_done};
use super::{Place, restore};
use crate::show::{json, table};
use clap::{Args, Subcommand};
use cluster::config::Schedule;
use cluster::shell::clock::unix_seconds;
use daemon::control::Request;
use node::failure::Outcome;
use node::report::answer::Answer;
use node::report::size::{duration, human};
use node::report::snapshots::{SnapshotList, SnapshotOrder, SnapshotStatus};

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Take a snapshot. It shows one instant of all nodes, under .snapshots/NAME in each mount
    Create {
        /// Name of the file system
        fs: String,
        /// Name of the snapshot [default: the time in UTC]
        name: Option<String>,
    },
    /// List the snapshots, with the space that a deletion would free
    List {
        /// Name of the file system
        fs: String,
        /// Leave the space out, which takes longer the more files have changed
        #[arg(long)]
        no_space: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete snapshots, and free their space. This works on a full file system
    Delete {
        /// Name of the file system
        fs: String,
        /// A snapshot, or a range with its ends: A..B, ..B or A..
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Only show what would be deleted, and the space that this would free
        #[arg(long)]
        dry_run: bool,
    },
    /// Show or change the schedule, which takes snapshots and deletes its old ones
    Schedule(ScheduleArgs),
    /// List the names that differ between two snapshots, or between one and the present
    Diff(restore::DiffArgs),
    /// Return a file, a directory or all files to a snapshot. A new snapshot keeps the present
    Restore(restore::RestoreArgs),
}

#[derive(Debug, Default, Args)]
pub(super) struct ScheduleArgs {
    /// Name of the file system
    fs: String,
    /// Keep a snapshot for each of the last N hours, or none with 0 [default: as before]
    #[arg(long, value_name = "N")]
    hourly: Option<u16>,
    /// The same for days. They begin at midnight in UTC
    #[arg(long, value_name = "N")]
    daily: Option<u16>,
    /// The same for weeks
    #[arg(long, value_name = "N")]
    weekly: Option<u16>,
    /// The same for months
    #[arg(long, value_name = "N")]
    monthly: Option<u16>,
    /// Below 5 % of free space, delete the oldest scheduled snapshots. Otherwise the schedule pauses
    #[arg(long)]
    delete_when_full: bool,
    /// Remove the schedule. Its snapshots stay
    #[arg(long, conflicts_with_all = ["hourly", "daily", "weekly", "monthly", "delete_when_full"])]
    off: bool,
}

impl ScheduleArgs {
    /// An omitted period stays, because the schedule would delete its snapshots at once.
    fn change(&self, old: Schedule) -> Schedule {
        Schedule {
            hourly: self.hourly.unwrap_or(old.hourly),
            daily: self.daily.unwrap_or(old.daily),
            weekly: self.weekly.unwrap_or(old.weekly),
            monthly: self.monthly.unwrap_or(old.monthly),
            deletes_when_full: self.delete_when_full,
        }
    }
}

/// Sends a request, and shows its progress on a terminal.
pub(super) fn ask(place: &Place, request: Request) -> Outcome<Answer> {
    place.call_with_bar(request, CHANGE, |bar, answer| match answer {
        Answer::Progress { text, done, total } if !text.is_empty() => bar.show(&text, done, total),
        _ => {}
    })
}

pub(super) fn run(place: &Place, command: SnapshotCommand) -> Outcome<u8> {
    match command {
        SnapshotCommand::Create { fs, name } => carry_out(place, fs, SnapshotOrder::Create(name))?,
        SnapshotCommand::Delete { fs, names, dry_run } => carry_out(place, fs, SnapshotOrder::Delete { names, dry_run })?,
        SnapshotCommand::List { fs, no_space, json: true } => json(&list(place, fs, !no_space)?)?,
        SnapshotCommand::List { fs, no_space, .. } => show(&list(place, fs, !no_space)?),
        SnapshotCommand::Schedule(args) => schedule(place, args)?,
        SnapshotCommand::Diff(args) => return restore::diff(place, args),
        SnapshotCommand::Restore(args) => return restore::restore(place, args),
    }
    Ok(0)
}

fn carry_out(place: &Place, fs: String, order: SnapshotOrder) -> Outcome<()> {
    say_done(ask(place, Request::Snapshots(fs, order))?).map(drop)
}

fn list(place: &Place, fs: String, with_space: bool) -> Outcome<SnapshotList> {
    expect_answer!(ask(place, Request::Snapshots(fs, SnapshotOrder::List { with_space }))?, Answer::Snapshots(list) => Ok(list))
}

fn schedule(place: &Place, args: ScheduleArgs) -> Outcome<()> {
    if args.off {
        return carry_out(place, args.fs, SnapshotOrder::Schedule(None));
    }
    let old = list(place, args.fs.clone(), false)?.schedule;
    if [args.hourly, args.daily, args.weekly, args.monthly] == [None; 4] && !args.delete_when_full {
        say!("{}", old.map_or_else(|| "no schedule".into(), describe));
        return Ok(());
    }
    let new = args.change(old.unwrap_or_default());
    carry_out(place, args.fs, SnapshotOrder::Schedule(Some(new)))
}

fn describe(Schedule { hourly, daily, weekly, monthly, deletes_when_full }: Schedule) -> String {
    let periods = [("hourly", hourly), ("daily", daily), ("weekly", weekly), ("monthly", monthly)];
    let options = periods.into_iter().filter(|(_, kept)| *kept > 0).map(|(period, kept)| format!("--{period} {kept}"));
    format!("schedule: {}", Vec::from_iter(options.chain(deletes_when_full.then(|| "--delete-when-full".into()))).join(" "))
}

fn show(list: &SnapshotList) {
    let row = |SnapshotStatus { name, taken, frees_bytes, held_by, .. }: &SnapshotStatus| {
        let age = format!("{} ago", duration(unix_seconds().saturating_sub(*taken)));
        let holder = held_by.as_ref().map_or_else(String::new, |target| format!("replicate to {target}"));
        vec![name.clone(), age, frees_bytes.map_or_else(|| "-".into(), human), holder]
    };
    if list.snapshots.is_empty() {
        say!("no snapshots");
    } else {
        table(&["NAME", "TAKEN", "DELETING FREES", "HELD BY"], list.snapshots.iter().map(row));
        list.held_bytes.into_iter().for_each(|held| say!("all snapshots hold {}", human(held)));
    }
    if list.is_freeing {
        say!("the cluster is freeing the space of deleted snapshots");
    }
    list.schedule.into_iter().for_each(|schedule| say!("{}", describe(schedule)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_omitted_period_keeps_its_snapshots() {
        let old = Schedule { hourly: 24, daily: 14, monthly: 6, ..Schedule::default() };
        let args = ScheduleArgs { hourly: Some(48), daily: Some(0), ..ScheduleArgs::default() };
        assert_eq!(args.change(old), Schedule { hourly: 48, daily: 0, ..old });
    }
}
