//! `node remove`, `disk remove`, `drain`, `disk adopt`, `fs delete`: commands that remove something
//! from the cluster, or move it.

use super::DaemonChoice;
use super::cluster::{CHANGE, say_done};
use super::consent::{Consent, ask_to_continue};
use crate::show::terminal::Stream;
use clap::Args;
use daemon::control::Request;
use failure::{Context, EXIT_USAGE, Failure, Outcome};
use reports::answer::{Answer, DrainTarget, FsSetting, ProbeScope};
use std::io::{BufRead, IsTerminal, Write};
use std::path::Path;

/// Options for removing a node or a disk.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct How {
    /// Only show what would move, and what would be at risk
    #[arg(long)]
    pub dry_run: bool,
    /// Cancel a removal that has not finished, and keep the node or disk
    #[arg(long, conflicts_with = "dry_run")]
    pub cancel: bool,
}

/// Options for draining a node or a disk.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct HowToDrain {
    /// Only show what would move, and what would be at risk
    #[arg(long)]
    pub dry_run: bool,
    /// End the drain, finished or not. The node or disk then takes copies again
    #[arg(long, conflicts_with = "dry_run")]
    pub cancel: bool,
    /// Do not ask if a disk with the other copies fails its test. The command asks only on a
    /// terminal
    #[arg(long, short)]
    pub yes: bool,
}

/// Sends the request to the daemon, and shows its consequences and its progress.
pub(super) fn watch(place: &DaemonChoice, request: Request) -> Outcome<u8> {
    say_done(follow(place, request, &mut Vec::new())?)
}

/// Prints a command's notes and its progress, and returns its last answer. It skips the notes that
/// an earlier run has `shown`, and adds its own to them.
fn follow(place: &DaemonChoice, request: Request, shown: &mut Vec<String>) -> Outcome<Answer> {
    let earlier = std::mem::take(shown);
    let mut told = false;
    let previews_moves = matches!(
        request,
        Request::Drain { dry_run: true, .. } | Request::DiskRemove { dry_run: true, .. }
    );
    let answer = place.call_with_bar(request, CHANGE, |bar, answer| match answer {
        Answer::Note { text } => {
            if !earlier.contains(&text) {
                say!("{text}");
            }
            shown.push(text);
        }
        Answer::Progress { text, done, total } => {
            if !std::mem::replace(&mut told, true) {
                say!(
                    "the cluster finishes this even if you interrupt the command; 'pulsar status' \
                     shows the progress"
                );
            }
            bar.show(&text, done, total);
        }
        _ => {}
    })?;
    if previews_moves && shown.is_empty() && matches!(answer, Answer::Done { .. }) {
        say!("no copy would have to move");
    }

    Ok(answer)
}

pub(super) fn drain(
    place: &DaemonChoice,
    target: DrainTarget,
    HowToDrain {
        dry_run,
        cancel,
        yes,
    }: HowToDrain,
) -> Outcome<u8> {
    if !dry_run && !cancel {
        let scope = ProbeScope::Drain(target.clone());
        super::probes::check(&place.client()?, scope, Consent { yes })?;
    }

    watch(
        place,
        Request::Drain {
            target,
            dry_run,
            cancel,
        },
    )
}

pub(super) fn remove_node(
    place: &DaemonChoice,
    node: &str,
    accept_loss: bool,
    consent: Consent,
    How { dry_run, cancel }: How,
) -> Outcome<u8> {
    let request = |dry_run| Request::NodeRemove {
        node: node.into(),
        accept_loss,
        dry_run,
        cancel,
    };

    let mut shown = Vec::new();
    if accept_loss && !dry_run && !cancel {
        shown = confirm_loss(place, request(true), node, consent)?;
    }
    say_done(follow(place, request(dry_run), &mut shown)?)
}

pub(super) fn remove_disk(
    place: &DaemonChoice,
    disk: u32,
    accept_loss: bool,
    consent: Consent,
    How { dry_run, cancel }: How,
) -> Outcome<u8> {
    let request = |dry_run| Request::DiskRemove {
        disk,
        accept_loss,
        dry_run,
        cancel,
    };

    let mut shown = Vec::new();
    if accept_loss && !dry_run {
        shown = confirm_loss(place, request(true), &format!("d{disk}"), consent)?;
    }
    say_done(follow(place, request(dry_run), &mut shown)?)
}

/// Asks on a terminal. A removal prints its consequences itself, but too late for a question.
/// Returns those that the user has read, so that the removal repeats only what has changed.
fn confirm_loss(
    place: &DaemonChoice,
    dry_run: Request,
    name: &str,
    consent: Consent,
) -> Outcome<Vec<String>> {
    let mut shown = Vec::new();
    if consent.yes || !std::io::stdin().is_terminal() {
        return Ok(shown);
    }

    // The dry run's "nothing was changed" would read like a refusal above the question.
    follow(place, dry_run, &mut shown)?;
    consent.obtain(&[format!("This discards all writes that only {name} has.")])?;
    Ok(shown)
}

pub(super) fn adopt(place: &DaemonChoice, path: &Path, dry_run: bool) -> Outcome<u8> {
    let path = std::path::absolute(path)
        .context(|| format!("cannot resolve the path {}", path.display()))?;
    watch(
        place,
        if dry_run {
            Request::DiskAdoptDryRun { path }
        } else {
            Request::DiskAdopt { path }
        },
    )
}

pub(super) fn filesystem(
    place: &DaemonChoice,
    name: String,
    yes: bool,
    dry_run: bool,
) -> Outcome<u8> {
    if !yes && !dry_run {
        confirm_deletion("file system", &name)?;
    }
    watch(place, Request::FsDelete { fs: name, dry_run })
}

pub(super) fn set(
    place: &DaemonChoice,
    name: String,
    setting: FsSetting,
    yes: bool,
    dry_run: bool,
) -> Outcome<u8> {
    let may_ask = !yes && !dry_run && std::io::stdin().is_terminal();
    if may_ask && matches!(setting, FsSetting::Copies(1)) && has_spare_copies(place, &name)? {
        confirm(&format!(
            "With one copy, file system {name} loses data when any of its disks fails."
        ))?;
    }

    watch(
        place,
        Request::FsSet {
            fs: name,
            setting,
            dry_run,
        },
    )
}

pub(super) fn resolve(
    place: &DaemonChoice,
    name: &str,
    keep: &str,
    yes: bool,
    dry_run: bool,
) -> Outcome<u8> {
    let request = |dry_run| Request::FsResolve {
        fs: name.into(),
        keep: keep.into(),
        dry_run,
    };

    // Only the dry run names the costs, and a script's log needs them too.
    let code = watch(place, request(true))?;
    if dry_run {
        return Ok(code);
    }

    if !yes {
        if !std::io::stdin().is_terminal() {
            let text = "nothing was changed: add --yes to overwrite the other side";
            return Err(Failure::new(text).code(EXIT_USAGE));
        }
        Consent { yes }.obtain(&["This overwrites the other side for good.".into()])?;
    }
    watch(place, request(false))
}

fn has_spare_copies(place: &DaemonChoice, name: &str) -> Outcome<bool> {
    let answer = place.client()?.call(Request::Status, CHANGE)?;
    let status = expect_answer!(answer, Answer::Status(status) => status);
    Ok(status
        .filesystems
        .iter()
        .any(|fs| fs.name == name && fs.copies > 1))
}

/// States a consequence, and fails unless the user accepts it.
pub(super) fn confirm(consequence: &str) -> Outcome<()> {
    tell!("{consequence}");
    ask_to_continue(std::io::stdin().lock())
}

/// Warns that a resync may overwrite a disk's later writes, and asks on a terminal.
pub(super) fn confirm_resync(disk: &Path) -> Outcome<()> {
    let disk = disk.display();
    tell!(
        "warning: {disk} may have writes that the cluster has lost through a restore or a \
         recovery; 'pulsar salvage {disk} --to DIR' copies the files out"
    );
    let text = "The cluster may overwrite some of those writes when this node starts.";
    Consent::default().obtain(&[text.into()])
}

/// Asks the user to type the name again.
pub(super) fn confirm_deletion(kind: &str, name: &str) -> Outcome<()> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::new(format!(
            "this deletes {kind} {name} with all its data: add --yes to confirm"
        ))
        .code(EXIT_USAGE));
    }

    let typed = ask(&format!(
        "This deletes {kind} {name} with all its data, on all nodes. Type its name to confirm:"
    ))?;
    if typed == name {
        Ok(())
    } else {
        Err(Failure::new("the names differ, so nothing was deleted"))
    }
}

fn ask(question: &str) -> Outcome<String> {
    eprint!("{} ", Stream::Errors.wrap(question));
    let _ = std::io::stderr().flush();
    let mut typed = String::new();
    std::io::stdin()
        .lock()
        .read_line(&mut typed)
        .context(|| "cannot read the confirmation".into())?;
    Ok(typed.trim().into())
}
