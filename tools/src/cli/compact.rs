//! `fs compact`: empties the sparsely used regions of a file system.

use super::DaemonChoice;
use super::tasks::watch;
use crate::show::json;
use clap::Args;
use daemon::control::Request;
use failure::Outcome;
use reports::answer::Answer;
use reports::compaction::CompactionOrder;

#[derive(Clone, Debug, Args)]
pub(super) struct CompactArgs {
    /// Name of the file system
    name: String,
    /// Only show what it would copy and gain
    #[arg(long, group = "order")]
    dry_run: bool,
    /// Show the progress of the compaction that is running, on any node
    #[arg(long, group = "order")]
    status: bool,
    /// Stop the compaction that is running, on any node
    #[arg(long, group = "order")]
    stop: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(place: &DaemonChoice, args: CompactArgs) -> Outcome<u8> {
    let order = match args {
        CompactArgs { dry_run: true, .. } => CompactionOrder::DryRun,
        CompactArgs { status: true, .. } => CompactionOrder::Status,
        CompactArgs { stop: true, .. } => CompactionOrder::Stop,
        _ => CompactionOrder::Start,
    };
    let answer = watch(place, Request::FsCompact(args.name, order))?;

    let report = expect_answer!(answer, Answer::Compaction(report) => report);
    if args.json {
        return json(&report).map(|()| 0);
    }
    for line in &report.lines {
        say!("{line}");
    }
    Ok(0)
}
