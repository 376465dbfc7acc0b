//! `pulsar losses`.

use super::DaemonChoice;
use super::cluster::unexpected;
use crate::show::json;
use clap::{Args, Subcommand};
use daemon::control::Request;
use failure::Outcome;
use reports::answer::Answer;
use reports::losses::{BlockedProgram, Loss, LossReport};
use std::time::Duration;

/// The daemon waits for its admission to the cluster, and for the other nodes.
const TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct LossesArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    verb: Option<LossesVerb>,
}

#[derive(Debug, Subcommand)]
enum LossesVerb {
    /// Acknowledge all losses: clear the problem on all nodes, and let the affected programs
    /// continue
    Ack,
}

pub(super) fn run(place: &DaemonChoice, args: &LossesArgs) -> Outcome<u8> {
    let request = match args.verb {
        Some(LossesVerb::Ack) => Request::AcknowledgeLosses,
        None => Request::Losses,
    };
    let answer = place.client()?.call(request, TIME_MAX)?;
    if matches!(&answer, Answer::Losses(report) if !report.current) {
        tell!("this node is outside the majority, so it may not know all losses; ask another node");
    }

    match answer {
        Answer::Done { text } => say!("{text}"),
        Answer::Losses(report) if args.json => json(&report)?,
        Answer::Losses(report) => print(&report),
        other => return Err(unexpected(&other)),
    }

    Ok(0)
}

fn print(report: &LossReport) {
    let damaged = Vec::from_iter(report.damaged.iter().filter(|file| !file.is_acknowledged));
    if report.items.is_empty() && damaged.is_empty() {
        say!("no losses");
    }
    for loss in &report.items {
        say!("{}", describe(loss));
    }
    for file in &damaged {
        say!("{file}");
    }

    for node in &report.silent {
        tell!("the list lacks the files and the earlier losses of node {node}: it does not answer");
    }
    for files in report.damaged.chunk_by(|a, b| a.fs == b.fs) {
        let fs = &files[0].fs;
        if files.iter().any(|file| file.is_acknowledged) {
            tell!("{fs} still has lost blocks that an administrator has acknowledged");
        }
        tell!("'pulsar fsck {fs}' names all files and snapshots with lost blocks");
    }
}

/// A loss with its files and programs, one on each line.
pub(super) fn describe(loss: &Loss) -> String {
    let mut lines = vec![loss.to_string()];
    for file in &loss.files {
        let place = file
            .path
            .clone()
            .unwrap_or_else(|| format!("inode {} (path unknown)", file.inode));
        lines.push(format!(
            "  {place}{}",
            file.held_by()
                .map_or_else(String::new, |holders| format!(", locked by {holders}"))
        ));
    }

    let more = loss
        .file_count
        .unwrap_or(0)
        .saturating_sub(loss.files.len());
    if more > 0 {
        lines.push(format!("  {more} file(s) are not listed"));
    }
    if loss.is_of_mirrors() {
        lines.push("  files that have only returned to older contents are not listed".into());
    }

    for BlockedProgram {
        pid,
        session,
        command,
        unit,
        reason,
        ..
    } in &loss.blocked
    {
        let unit = unit
            .as_ref()
            .map_or_else(String::new, |unit| format!(" in {unit}"));
        lines.push(format!(
            "  barred: process {pid} ({command}) of session {session}{unit}: {reason}"
        ));
    }

    lines.join("\n")
}
