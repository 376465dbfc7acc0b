//! `pulsar losses`.

use super::DaemonChoice;
use super::cluster::unexpected;
use super::consent::Consent;
use crate::show::json;
use clap::{Args, Subcommand};
use daemon::control::Request;
use daemon::control::client::Client;
use failure::{Outcome, bail};
use nix::unistd::{Pid, getsid};
use reports::answer::Answer;
use reports::losses::{BlockReason, BlockedProgram, Loss, LossReport};
use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::Duration;

/// The daemon waits for its admission to the cluster, and for the other nodes.
const TIME_MAX: Duration = Duration::from_secs(60);
/// How long a program that a script has just killed may stay in the report. Each node renews its
/// list once a second.
const EXIT_TIME_MAX: Duration = Duration::from_secs(5);
const EXIT_POLL: Duration = Duration::from_millis(250);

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
    /// Acknowledge all losses, and clear the problem on all nodes. Kill the listed programs first
    ///
    /// A listed program that still runs can write again afterwards, and damage its files. So the
    /// command asks on a terminal, and refuses in a script.
    Ack {
        /// Let the listed programs continue, without a question
        #[arg(long, short)]
        yes: bool,
    },
}

/// A blocked program that an acknowledgement would let continue, or a node that may have some.
struct Survivor {
    warning: String,
    /// Whether it is only the session of this command, which a script cannot kill first.
    is_caller: bool,
}

pub(super) fn run(place: &DaemonChoice, args: &LossesArgs) -> Outcome<u8> {
    let client = place.client()?;
    if let Some(LossesVerb::Ack { yes: false }) = args.verb {
        confirm_survivors(&client)?;
    }

    let request = match args.verb {
        Some(LossesVerb::Ack { .. }) => Request::AcknowledgeLosses,
        None => Request::Losses,
    };
    let answer = client.call(request, TIME_MAX)?;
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

/// Fails if blocked programs still run, unless the user agrees on a terminal.
fn confirm_survivors(client: &Client) -> Outcome<()> {
    let is_script = !std::io::stdin().is_terminal();
    let mut waited = Duration::ZERO;
    loop {
        let answer = client.call(Request::Losses, TIME_MAX)?;
        let survivors = survivors(&expect_answer!(answer, Answer::Losses(report) => report));
        let must_refuse = is_script && survivors.iter().any(|survivor| !survivor.is_caller);
        let warnings = Vec::from_iter(survivors.into_iter().map(|survivor| survivor.warning));
        if !must_refuse {
            return Consent::default().obtain(&warnings);
        }

        if waited >= EXIT_TIME_MAX {
            bail!(
                "{}\nNothing was changed. Kill such programs with SIGKILL first, or add --yes to \
                 let them continue",
                warnings.join("\n")
            );
        }
        std::thread::sleep(EXIT_POLL);
        waited += EXIT_POLL;
    }
}

fn survivors(report: &LossReport) -> Vec<Survivor> {
    let mut survivors = Vec::new();
    let mut seen = BTreeSet::new();
    for loss in &report.items {
        let own_session = own_session_among(&loss.blocked);
        for process in &loss.blocked {
            let is_caller =
                own_session == Some(process.session) && process.reason != BlockReason::LostLock;

            // One warning stands for all processes of a unit, or of a session outside the units.
            let session = process.unit.is_none().then_some(process.session);
            if seen.insert((&loss.node, &process.unit, session, is_caller)) {
                let warning = format!(
                    "On {}, {} is barred and still runs: {}. It could damage its files if it \
                     continues.",
                    loss.node,
                    name_of(process),
                    process.reason
                );
                survivors.push(Survivor { warning, is_caller });
            }
        }
    }

    for node in &report.silent {
        survivors.push(Survivor {
            warning: format!("{node} does not answer, so barred programs may still run there."),
            is_caller: false,
        });
    }
    survivors
}

/// This command's session, if it is blocked. The list may come from another machine, whose sessions
/// have the same numbers, so one of its processes must also exist here.
fn own_session_among(processes: &[BlockedProgram]) -> Option<u32> {
    let own = getsid(None).ok()?;
    let session = own.as_raw().cast_unsigned();
    let is_here = |pid: u32| getsid(Some(Pid::from_raw(pid.cast_signed()))) == Ok(own);
    let is_own = |process: &BlockedProgram| process.session == session && is_here(process.pid);
    processes.iter().any(is_own).then_some(session)
}

fn name_of(process: &BlockedProgram) -> String {
    let BlockedProgram {
        pid,
        session,
        command,
        unit,
        ..
    } = process;
    let unit = unit
        .as_ref()
        .map_or_else(String::new, |unit| format!(" in {unit}"));
    format!("process {pid} ({command}) of session {session}{unit}")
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

    for process in &loss.blocked {
        lines.push(format!(
            "  barred: {}: {}",
            name_of(process),
            process.reason
        ));
    }

    lines.join("\n")
}
