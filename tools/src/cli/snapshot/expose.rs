//! `pulsar snapshot expose`.

use super::super::cluster::CHANGE;
use super::super::{DaemonChoice, directories};
use super::{ask, carry_out};
use clap::Args;
use daemon::control::Request;
use failure::Outcome;
use reports::answer::Answer;
use reports::snapshots::SnapshotOrder;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(in crate::cli) struct ExposeArgs {
    /// A directory, as a path below a mount or as FS:/PATH [default: list the exposed ones]
    dir: Option<PathBuf>,
    /// Take its .snapshots away again
    #[arg(long, requires = "dir")]
    off: bool,
}

pub(super) fn run(place: &DaemonChoice, args: &ExposeArgs) -> Outcome<()> {
    let Some(dir) = &args.dir else {
        return list(place);
    };

    let directory = directories::find(&place.client()?, dir)?;
    let order = if args.off {
        SnapshotOrder::Conceal(directory.id)
    } else {
        SnapshotOrder::Expose(directory.id)
    };
    carry_out(place, directory.fs, order)
}

fn list(place: &DaemonChoice) -> Outcome<()> {
    let answer = place.client()?.call(Request::Status, CHANGE)?;
    let status = expect_answer!(answer, Answer::Status(status) => status);
    let mut has_any = false;
    for fs in status.filesystems.into_iter().filter(|fs| fs.formatted) {
        let answer = ask(
            place,
            Request::Snapshots(fs.name, SnapshotOrder::ListExposed),
        )?;
        let lines = expect_answer!(answer, Answer::Done { text } => text);
        for line in lines.lines() {
            say_verbatim!("{line}");
            has_any = true;
        }
    }

    if !has_any {
        tell!("only the root of each file system has .snapshots");
    }
    Ok(())
}
