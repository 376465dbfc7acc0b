//! `pulsar history`, and the record that each administrative command leaves for it.

mod command_line;
mod record;
mod since;

pub(super) use record::{CommandRecord, RECORDER, run_recorder};

use super::DaemonChoice;
use crate::show::json;
use crate::show::terminal::Stream;
use clap::Args;
use daemon::control::Request;
use failure::Outcome;
use reports::answer::Answer;
use reports::history::{CommandOutcome, Happening, HistoryEntry, HistoryReport};
use reports::names::show_name;
use since::Since;
use std::time::{Duration, UNIX_EPOCH};

/// The daemon may first fetch the whole history from the other nodes.
const TIME_MAX: Duration = Duration::from_secs(20);
/// The last second that a date with four digits can show.
const DATE_MAX_S: u64 = 253_402_300_799;

#[derive(Debug, Args)]
pub(super) struct HistoryArgs {
    /// Show only this many of the newest entries
    #[arg(long, short = 'n', value_name = "N")]
    lines: Option<usize>,
    /// Show only the entries since then: a length such as 12h or 7d, or a time in UTC such as
    /// 22:30, yesterday or '2027-01-31 22:30'
    #[arg(long, value_name = "TIME", value_parser = since)]
    since: Option<Since>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn since(text: &str) -> Result<Since, String> {
    let now = Duration::from_nanos(daemon::host::wall_ns());
    Since::parse(text, now.as_secs())
}

pub(super) fn run(place: &DaemonChoice, args: &HistoryArgs) -> Outcome<u8> {
    let since_s = match args.since {
        Some(Since::Ago(length)) => Some(length.as_secs()),
        Some(Since::At(_)) | None => None,
    };
    let answer = place
        .client()?
        .call(Request::History { since_s }, TIME_MAX)?;
    let mut report = expect_answer!(answer, Answer::History(report) => report);
    if let Some(Since::At(from_s)) = args.since {
        report.items.retain(|entry| entry.time_ms / 1000 >= from_s);
    }
    if let Some(lines) = args.lines {
        let items = &mut report.items;
        items.drain(..items.len().saturating_sub(lines));
    }

    if args.json {
        json(&report)?;
    } else {
        print(&report);
    }
    Ok(0)
}

fn print(report: &HistoryReport) {
    let items = &report.items;
    let widest = |width: fn(&HistoryEntry) -> usize| items.iter().map(width).max().unwrap_or(0);
    let node_width = widest(|entry| entry.node.chars().count());
    let user_width = widest(|entry| user(entry).chars().count());
    for entry in items {
        let time = UNIX_EPOCH + Duration::from_secs(DATE_MAX_S.min(entry.time_ms / 1000));
        let time = humantime::format_rfc3339_seconds(time);
        let node = &entry.node;
        let user = user(entry);
        let text = describe(entry);
        let line = format!("{time}  {node:node_width$}  {user:user_width$}  {text}");
        Stream::Output.print_verbatim(&Stream::Output.wrap(&line));
    }

    if items.is_empty() {
        tell!("the history has no such entries");
    }
    if !report.unheard.is_empty() {
        tell!(
            "the newest entries of these nodes may be missing: {}",
            report.unheard.join(", ")
        );
    }
    for warning in &report.warnings {
        tell!("warning: {warning}");
    }
}

fn user(entry: &HistoryEntry) -> &str {
    match &entry.what {
        Happening::Command { user, .. } => user,
        _ => "-",
    }
}

fn describe(entry: &HistoryEntry) -> String {
    let text = &entry.text;
    match &entry.what {
        Happening::Command { outcome, .. } => match outcome {
            CommandOutcome::Ok => text.clone(),
            CommandOutcome::Running => format!("{text}  [running]"),
            CommandOutcome::Unknown => format!("{text}  [outcome unknown]"),
            CommandOutcome::Interrupted => format!("{text}  [interrupted]"),
            CommandOutcome::Failed => format!("{text}  [failed]"),
        },
        Happening::ProblemBegan(problem) => {
            format!("began: {}  [{}]", show_name(text.as_bytes()), problem.code)
        }
        Happening::ProblemEnded(problem) => {
            format!("ended: {}  [{}]", show_name(text.as_bytes()), problem.code)
        }
    }
}
