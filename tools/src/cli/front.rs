//! `disk front`, `disk replace-ssd`, and the option `--front` of other commands.

use super::DaemonChoice;
use super::cluster::{CHANGE, DiskArg, DiskOptions, disk_number, say_done};
use super::consent::Consent;
use clap::Args;
use daemon::control::Request;
use daemon::control::disks::FrontOrder;
use failure::{Context, Outcome};
use reports::answer::Answer;
use std::path::Path;

#[derive(Debug, Args)]
pub(super) struct FrontArgs {
    /// The disk, as 'pulsar disk list' shows it (d2)
    #[arg(value_parser = disk_number)]
    disk: u32,
    /// The SSD, a partition or a file on it. Several disks can share one
    #[arg(value_name = "SSD[:SIZE]", required_unless_present_any = ["remove", "cancel"])]
    ssd: Option<DiskArg>,
    /// Move the front back to the disk itself
    #[arg(long, conflicts_with = "ssd")]
    remove: bool,
    /// End a move that has not finished. The front then stays where it was
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    options: DiskOptions,
}

#[derive(Debug, Args)]
pub(super) struct ReplaceSsdArgs {
    /// One of the disks that have lost their fronts, as 'pulsar disk list' shows it (d2)
    #[arg(value_parser = disk_number)]
    disk: u32,
    /// The new SSD, a partition or a file on it
    #[arg(value_name = "SSD[:SIZE]")]
    ssd: DiskArg,
    #[command(flatten)]
    options: DiskOptions,
    /// Do not ask before the disks are erased. The command asks only on a terminal
    #[arg(long, short)]
    yes: bool,
}

/// Sends an order to the daemon, and shows its progress.
pub(super) fn order(place: &DaemonChoice, order: FrontOrder) -> Outcome<u8> {
    let answer = place.call_with_bar(Request::Fronts(order), CHANGE, |bar, answer| {
        if let Answer::Progress { text, done, total } = answer {
            bar.show(&text, done, total);
        }
    })?;
    say_done(answer)
}

pub(super) fn move_front(place: &DaemonChoice, args: &FrontArgs) -> Outcome<u8> {
    let disk = args.disk;
    if args.cancel {
        return order(place, FrontOrder::Cancel { disk });
    }

    let ssd = match &args.ssd {
        Some(ssd) if !args.remove => Some(args.options.want(ssd)?),
        _ => None,
    };
    order(place, FrontOrder::Move { disk, ssd })
}

pub(super) fn replace_ssd(place: &DaemonChoice, args: &ReplaceSsdArgs) -> Outcome<u8> {
    let disk = args.disk;
    let ssd = args.options.want(&args.ssd)?;
    let consequence = format!(
        "This erases d{disk} and the other failed disks of its SSD, and fills them again from the \
         other copies."
    );
    Consent { yes: args.yes }.obtain(&[consequence])?;
    order(place, FrontOrder::ReplaceSsd { disk, ssd })
}

pub(super) fn adopt(place: &DaemonChoice, path: &Path, ssd: &Path, dry_run: bool) -> Outcome<u8> {
    let absolute = |path: &Path| {
        std::path::absolute(path).context(|| format!("cannot resolve the path {}", path.display()))
    };
    let order = FrontOrder::Adopt {
        path: absolute(path)?,
        ssd: absolute(ssd)?,
        dry_run,
    };
    super::leave::watch(place, Request::Fronts(order))
}
