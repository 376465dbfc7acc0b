//! `gc`, `scrub`, `fsck` (in use), `sync`: work that the daemon does.

use super::consent::Consent;
use super::{DaemonChoice, Verb};
use crate::offline::exit;
use crate::show::json;
use crate::show::progress::Bar;
use clap::{Args, ValueEnum};
use daemon::control::Request;
use failure::{Failure, Outcome};
use reports::answer::{Answer, TaskAction, TaskReport, TaskState};
use reports::hurt::OlderVersions;
use std::time::Duration;

/// The idle timeout during a long task.
const SILENCE: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, Args)]
pub(super) struct GcArgs {
    /// What to do
    #[arg(default_value = "status")]
    verb: Verb,
    /// Name of the file system [default: the only one]
    #[arg(default_value = "", hide_default_value = true)]
    fs: String,
    /// Only show what would be freed
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct ScrubArgs {
    /// What to do
    #[arg(default_value = "status")]
    verb: ScrubVerb,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ScrubVerb {
    /// Start a scrub, or continue the unfinished one
    Start,
    /// Show the progress
    Status,
    /// Keep the place, and start no scrub until 'resume'
    Pause,
    /// End the pause
    Resume,
    /// Give up this scrub; the schedule starts the next one after a whole interval
    Stop,
}

#[derive(Clone, Debug, Args)]
pub(super) struct OnlineFsckArgs {
    /// Name of the file system
    fs: String,
    /// Repair damaged directories and files, and remove what crashes left behind
    #[arg(long)]
    repair: bool,
    /// First replace lost blocks by the older versions that a returning disk has kept
    #[arg(long, requires = "repair")]
    accept_older: bool,
    /// Rebuild lost metadata even if that destroys its older versions
    #[arg(long, requires = "repair", conflicts_with = "accept_older")]
    discard_older: bool,
    #[command(flatten)]
    consent: Consent,
    /// Only show the repairs
    #[arg(long, requires = "repair")]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Sends the request for a task, and shows its progress.
pub(super) fn watch(place: &DaemonChoice, request: Request) -> Outcome<Answer> {
    Bar::call(
        &place.client()?,
        request,
        None,
        SILENCE,
        |bar, answer| match answer {
            Answer::Progress { text, done, total } => bar.show(&text, done, total),
            Answer::Note { text } => bar.note(&text),
            _ => {}
        },
    )
}

fn report(answer: Answer, as_json: bool) -> Outcome<TaskReport> {
    let report = expect_answer!(answer, Answer::Task(report) => report);
    if as_json {
        return json(&report).map(|()| report);
    }

    for line in &report.lines {
        say!("{line}");
    }

    let progress = match report.total {
        0 => String::new(),
        total => format!(", {} of {total} blocks", report.done),
    };
    let found = if report.task == "fsck" && report.repaired > 0 {
        "left"
    } else {
        "found"
    };
    say!(
        "{}: {}{progress}, {} {found}, {} repaired",
        report.task,
        report.state,
        report.found,
        report.repaired
    );
    Ok(report)
}

pub(super) fn gc(place: &DaemonChoice, args: &GcArgs) -> Outcome<u8> {
    let request = Request::Gc {
        fs: args.fs.clone(),
        action: args.verb.into(),
        dry_run: args.dry_run,
    };
    report(watch(place, request)?, args.json).map(|_| 0)
}

pub(super) fn scrub(place: &DaemonChoice, args: &ScrubArgs) -> Outcome<u8> {
    let order = |action| Request::Scrub { action };
    let request = match args.verb {
        ScrubVerb::Start => order(TaskAction::Start),
        ScrubVerb::Status => order(TaskAction::Status),
        ScrubVerb::Stop => order(TaskAction::Stop),
        ScrubVerb::Pause => Request::PauseScrub { paused: true },
        ScrubVerb::Resume => Request::PauseScrub { paused: false },
    };
    report(watch(place, request)?, args.json).map(|_| 0)
}

pub(super) fn fsck(place: &DaemonChoice, args: &OnlineFsckArgs) -> Outcome<u8> {
    let older = if args.accept_older {
        Some(OlderVersions::Accept)
    } else {
        args.discard_older.then_some(OlderVersions::Discard)
    };
    let run = |dry_run| {
        let request = Request::Fsck {
            fs: args.fs.clone(),
            repair: args.repair,
            dry_run,
            older,
        };
        watch(place, request).map_err(|e| Failure::code(e, exit::OPERATIONAL))
    };

    // A preview also runs with --yes. Its names remain if the repair is interrupted.
    if let Some(older) = older
        && !args.dry_run
    {
        let mut preview = expect_answer!(run(true)?, Answer::Task(report) => report);
        if preview.found > 0 && preview.state == TaskState::Done {
            preview.lines.push(warning(older).into());
            args.consent
                .obtain(&preview.lines)
                .map_err(|e| e.code(exit::CANCELLED))?;
        }
    }
    Ok(exit::of(&report(run(args.dry_run)?, args.json)?))
}

fn warning(older: OlderVersions) -> &'static str {
    match older {
        OlderVersions::Accept => {
            "Files that take older versions can mix old and new blocks, also in their snapshots."
        }
        OlderVersions::Discard => "The repair destroys the older versions of the lost metadata.",
    }
}

pub(super) fn sync(place: &DaemonChoice) -> Outcome<u8> {
    place.client()?.call(Request::Sync, SILENCE).map(|_| 0)
}
