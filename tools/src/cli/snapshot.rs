//! `pulsar snapshot`.

mod expose;
mod paths;
mod schedule;

use super::cluster::{CHANGE, say_done};
use super::consent::ask_to_continue;
use super::{DaemonChoice, restore, snapshot_names};
use crate::show::tables::Narrow;
use crate::show::{json, table_with};
use clap::{Args, Subcommand};
use cluster::shell::clock::unix_seconds;
use daemon::control::Request;
use failure::{Outcome, bail};
use reports::answer::Answer;
use reports::rules::schedule::name_at;
use reports::size::{duration, human};
use reports::snapshots::{NextRun, SnapshotList, SnapshotOrder, SnapshotStatus};
use reports::status::SCHEMA_VERSION;
use std::io::IsTerminal;
use std::path::PathBuf;

/// The tag of a hold for which the user has named none.
const USUAL_TAG: &str = "keep";

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Take a snapshot. It shows one instant of all nodes, in .snapshots/NAME of the root directory
    Create {
        /// Name of the file system, or FS@NAME
        fs: String,
        /// Name of the snapshot [default: the time in UTC]
        name: Option<String>,
        /// Cover only this directory, so that other files cost no space: a path below a mount, or
        /// FS:/PATH. It needs a quota of its own, and the option can be repeated
        #[arg(long = "path", value_name = "DIR")]
        paths: Vec<PathBuf>,
    },
    /// List the snapshots, with their holds, their expiry, and the space that a deletion would free
    #[command(visible_alias = "ls", alias = "holds")]
    List {
        /// Name of the file system, or FS@NAME for one snapshot [default: all]
        fs: Option<String>,
        /// Do not compute the space, which is slow if many files have changed
        #[arg(long)]
        no_space: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete snapshots, and free their space. This works on a full file system
    #[command(visible_aliases = ["destroy", "rm"])]
    Delete {
        #[command(flatten)]
        which: Which,
        /// Only show what would be deleted, and the space that this would free
        #[arg(short = 'n', long)]
        dry_run: bool,
        /// Do not ask before a range is deleted. The command asks only on a terminal
        #[arg(long, short)]
        yes: bool,
        /// ZFS needs this to name what it deletes
        #[arg(short = 'v', hide = true)]
        _verbose: bool,
    },
    /// Hold snapshots, so that no schedule, expiry or 'snapshot delete' deletes them
    Hold(HoldArgs),
    /// Release holds, so that the snapshots can be deleted again
    Release(HoldArgs),
    /// Show, change or pause the schedule, which takes snapshots and deletes its old ones
    Schedule(schedule::ScheduleArgs),
    /// Give a directory a .snapshots of its own, from which its users can get old files back
    ///
    /// This does not affect the clients of 'pulsar share': SMB always shows them the snapshots, and
    /// NFS never does.
    Expose(expose::ExposeArgs),
    /// List the names that differ between two snapshots, or between one and the present
    Diff(restore::DiffArgs),
    /// Restore a file, a directory or all files from a snapshot. A new snapshot first saves their
    /// present state
    #[command(visible_alias = "rollback")]
    Restore(restore::RestoreArgs),
    /// Accept what an interrupted restore has left, and end its holds
    #[command(alias = "acknowledge")]
    Ack(Which),
}

/// Some snapshots of one file system.
#[derive(Debug, Args)]
pub(super) struct Which {
    /// Name of the file system, or FS@NAME
    fs: String,
    /// A snapshot, or a range with its ends: A..B, ..B or A..
    #[arg(value_name = "NAME")]
    names: Vec<String>,
}

#[derive(Debug, Args)]
pub(super) struct HoldArgs {
    #[command(flatten)]
    which: Which,
    /// A name for the hold, so that several people or scripts can hold one snapshot [default: keep]
    #[arg(long)]
    tag: Option<String>,
}

impl HoldArgs {
    /// The file system, the snapshots and the tag. ZFS takes `TAG FS@NAME`.
    fn read(self) -> Outcome<(String, Vec<String>, String)> {
        let HoldArgs {
            which: Which {
                fs: mut first,
                mut names,
            },
            mut tag,
        } = self;
        let is_of_other = |name: &String| {
            name.split_once('@')
                .is_some_and(|(fs, _)| !fs.is_empty() && fs != first)
        };
        if tag.is_none() && !first.contains('@') && names.first().is_some_and(is_of_other) {
            tag = Some(std::mem::replace(&mut first, names.remove(0)));
        }

        let (fs, names) = snapshot_names::some(&first, names)?;
        Ok((fs, names, tag.unwrap_or_else(|| USUAL_TAG.into())))
    }
}

/// Sends a request, and shows its progress on a terminal.
pub(super) fn ask(place: &DaemonChoice, request: Request) -> Outcome<Answer> {
    place.call_with_bar(request, CHANGE, |bar, answer| match answer {
        Answer::Progress { text, done, total } if !text.is_empty() => bar.show(&text, done, total),
        _ => {}
    })
}

pub(super) fn run(place: &DaemonChoice, command: SnapshotCommand) -> Outcome<u8> {
    match command {
        SnapshotCommand::Create { fs, name, paths } => create(place, &fs, name, &paths)?,
        SnapshotCommand::Delete {
            which,
            dry_run,
            yes,
            ..
        } => {
            let (fs, names) = snapshot_names::some(&which.fs, which.names)?;
            if !dry_run && !yes {
                confirm_ranges(place, &fs, &names)?;
            }
            carry_out(place, fs, SnapshotOrder::Delete { names, dry_run })?;
        }
        SnapshotCommand::Hold(args) => {
            let (fs, names, tag) = args.read()?;
            carry_out(place, fs, SnapshotOrder::Hold { names, tag })?;
        }
        SnapshotCommand::Release(args) => {
            let (fs, names, tag) = args.read()?;
            carry_out(place, fs, SnapshotOrder::Release { names, tag })?;
        }
        SnapshotCommand::Ack(which) => {
            let (fs, names) = snapshot_names::some(&which.fs, which.names)?;
            carry_out(place, fs, SnapshotOrder::Acknowledge(names))?;
        }
        SnapshotCommand::List {
            fs: Some(fs),
            no_space,
            json,
        } => list_one(place, &fs, !no_space, json)?,
        SnapshotCommand::List {
            fs: None,
            no_space,
            json,
        } => list_all(place, !no_space, json)?,
        SnapshotCommand::Schedule(args) => schedule::run(place, args)?,
        SnapshotCommand::Expose(args) => expose::run(place, &args)?,
        SnapshotCommand::Diff(args) => return restore::diff(place, args),
        SnapshotCommand::Restore(args) => return restore::restore(place, args),
    }
    Ok(0)
}

fn carry_out(place: &DaemonChoice, fs: String, order: SnapshotOrder) -> Outcome<()> {
    say_done(ask(place, Request::Snapshots(fs, order))?).map(drop)
}

/// Asks on a terminal before a range is deleted, because the user has not named its snapshots.
fn confirm_ranges(place: &DaemonChoice, fs: &str, names: &[String]) -> Outcome<()> {
    let has_range = names.iter().any(|name| name.contains(".."));
    if !has_range || !std::io::stdin().is_terminal() {
        return Ok(());
    }

    let preview = SnapshotOrder::Delete {
        names: names.to_vec(),
        dry_run: true,
    };
    carry_out(place, fs.into(), preview)?;
    ask_to_continue(std::io::stdin().lock())
}

fn create(place: &DaemonChoice, fs: &str, name: Option<String>, paths: &[PathBuf]) -> Outcome<()> {
    let (fs, mut names) = snapshot_names::all(fs, name)?;
    if names.len() > 1 {
        return Err(snapshot_names::surplus(&names[1]));
    }

    let name = names.pop();
    let paths = paths::resolve(place, &fs, paths)?;
    let order = if paths.is_empty() {
        SnapshotOrder::Create(name)
    } else {
        SnapshotOrder::CreateScoped {
            name,
            paths,
            or_whole: false,
        }
    };
    carry_out(place, fs, order)
}

pub(super) fn list(place: &DaemonChoice, fs: String, with_space: bool) -> Outcome<SnapshotList> {
    let answer = ask(
        place,
        Request::Snapshots(fs, SnapshotOrder::List { with_space }),
    )?;
    expect_answer!(answer, Answer::Snapshots(list) => Ok(list))
}

fn list_one(place: &DaemonChoice, which: &str, with_space: bool, as_json: bool) -> Outcome<()> {
    let (fs, only) = snapshot_names::split(which);
    let mut list = list(place, fs.clone(), with_space)?;
    if let Some(only) = only {
        list.snapshots.retain(|snapshot| snapshot.name == only);
        if list.snapshots.is_empty() {
            bail!("{fs} has no snapshot {only:?}; see 'pulsar snapshot list {fs}'");
        }
    }

    if as_json {
        return json(&list);
    }

    show_rows(
        list.snapshots
            .iter()
            .map(|snapshot| row(snapshot.name.clone(), snapshot, list.now))
            .collect(),
    );
    for note in notes(&list) {
        say!("{note}");
    }
    Ok(())
}

/// A file system that cannot answer does not hide the others.
fn list_all(place: &DaemonChoice, with_space: bool, as_json: bool) -> Outcome<()> {
    let answer = place.client()?.call(Request::Status, CHANGE)?;
    let status = expect_answer!(answer, Answer::Status(status) => status);
    let mut lists = Vec::new();
    let mut failures = Vec::new();
    for fs in status.filesystems {
        match list(place, fs.name.clone(), with_space) {
            Ok(list) => lists.push((fs.name, list)),
            Err(failure) => failures.push(format!("cannot list {}: {failure}", fs.name)),
        }
    }

    if as_json {
        let named = lists.iter().map(|(fs, list)| {
            let mut fields = serde_json::json!(list);
            fields["fs"] = fs.as_str().into();
            fields
        });
        json(&serde_json::json!({
            "schema_version": SCHEMA_VERSION,
            "filesystems": Vec::from_iter(named),
        }))?;
    } else if failures.is_empty() || !lists.is_empty() {
        let rows = lists.iter().flat_map(|(fs, list)| {
            list.snapshots
                .iter()
                .map(move |snapshot| row(format!("{fs}@{}", snapshot.name), snapshot, list.now))
        });
        show_rows(rows.collect());
        for (fs, list) in &lists {
            for note in notes(list) {
                say!("{fs}: {note}");
            }
        }
    }

    if !failures.is_empty() {
        bail!("{}", failures.join("; "));
    }
    Ok(())
}

/// A time as `2026-12-25 22:00`.
fn date(seconds: u64) -> String {
    name_at(seconds)
        .chars()
        .take(16)
        .collect::<String>()
        .replace('T', " ")
        .replace('.', ":")
}

fn row(name: String, snapshot: &SnapshotStatus, now: Option<u64>) -> Vec<String> {
    let SnapshotStatus {
        taken,
        frees_bytes,
        held_by,
        holds,
        used_by,
        ..
    } = snapshot;

    let expires = match snapshot.expires {
        _ if snapshot.next_run == Some(NextRun::Deletes) => "at the next run".into(),
        _ if snapshot.next_run == Some(NextRun::Schedules) => "by schedule".into(),
        Some(time) => date(time),
        None if snapshot.is_scheduled => "by schedule".into(),
        None if snapshot.is_common => "after a later run".into(),

        None => "never".into(),
    };
    let tags = holds.iter().map(|tag| format!("hold {tag}"));
    let target = held_by.iter().map(|to| format!("replicate to {to}"));
    let holders = Vec::from_iter(tags.chain(target).chain(used_by.iter().cloned())).join(", ");
    let now_s = now.unwrap_or_else(unix_seconds);
    let age = if reports::rules::date::is_in_future(*taken, now_s) {
        "in the future".into()
    } else {
        format!("{} ago", duration(now_s.saturating_sub(*taken)))
    };

    vec![
        name,
        date(*taken),
        age,
        frees_bytes.map_or_else(|| "-".into(), human),
        expires,
        holders,
        snapshot.paths.join(", ").escape_debug().to_string(),
    ]
}

fn show_rows(mut rows: Vec<Vec<String>>) {
    if rows.is_empty() {
        say!("no snapshots");
        return;
    }

    let mut header = vec![
        "NAME",
        "TAKEN (UTC)",
        "AGE",
        "DELETING FREES",
        "EXPIRES",
        "HELD BY",
        "COVERS ONLY",
    ];
    // Scripts read the table, so it gets the last column only if a snapshot needs it.
    if rows
        .iter()
        .all(|row| row.last().is_some_and(String::is_empty))
    {
        header.pop();
        for row in &mut rows {
            row.pop();
        }
    }
    table_with(Narrow::without(&["TAKEN (UTC)"]), &header, rows);
}

/// The lines below the table.
fn notes(list: &SnapshotList) -> impl Iterator<Item = String> {
    let held = list
        .held_bytes
        .filter(|_| !list.snapshots.is_empty())
        .map(|held| format!("all snapshots hold {}", human(held)));
    let freeing = (list.is_freeing && !list.is_freeing_unasked)
        .then_some("the cluster is freeing the space of deleted snapshots");
    [held, freeing.map(String::from)]
        .into_iter()
        .flatten()
        .chain(schedule::describe_all(list))
        .chain(reverted(list))
}

/// Names the snapshots that a revert may have changed. Scripts read the table, so it has no mark.
fn reverted(list: &SnapshotList) -> Option<String> {
    let changed = list
        .snapshots
        .iter()
        .filter(|snapshot| snapshot.has_reverted);
    let names = Vec::from_iter(changed.map(|snapshot| snapshot.name.as_str()));
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "the file system has reverted, so these snapshots may have changed: {}",
        names.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_takes_its_tag_first() {
        let read = |first: &str, name: &str| {
            HoldArgs {
                which: Which {
                    fs: first.into(),
                    names: vec![name.into()],
                },
                tag: None,
            }
            .read()
            .unwrap()
        };

        let held = |tag: &str| ("data".into(), vec!["a".into()], tag.into());
        assert_eq!(
            [
                read("audit", "data@a"),
                read("data", "data@a"),
                read("data", "a")
            ],
            ["audit", "keep", "keep"].map(held)
        );
    }

    #[test]
    fn only_a_wanted_deletion_is_mentioned() {
        let count = |is_freeing_unasked| {
            notes(&SnapshotList {
                is_freeing: true,
                is_freeing_unasked,
                ..Default::default()
            })
            .count()
        };
        assert_eq!([false, true].map(count), [1, 0]);
    }
}
