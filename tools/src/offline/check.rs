//! `fsck.pulsarfs`: checks the disks of a stopped cluster. One current copy of each mirror is
//! enough.
//!
//! With `-p` or `-y` it then calls `repair`, which needs all copies.

use super::repair::{Depth, WritableDisks};
use super::{Disks, Source, age, exit, open, run};
use crate::show::progress::Bar;
use clap::Args;
use cluster::FsId;
use cluster::config::FsInfo;
use failure::{Context, Outcome};
use fs::FileSystem;
use fs::upkeep::frozen::Frozen;
use reports::answer::TaskReport;
use reports::check::report_of;
use std::path::PathBuf;
use std::sync::Arc;

/// `fsck.pulsarfs`.
#[derive(Clone, Debug, Args)]
pub struct FsckArgs {
    /// Disks (devices or files) of the cluster, with the SSDs of their fronts [default: those in
    /// the configuration file]
    pub disks: Vec<PathBuf>,
    /// Check only this file system [default: all]
    #[arg(long, value_name = "NAME")]
    pub fs: Option<String>,
    /// Change nothing, and list what -y would change (the default)
    #[arg(short = 'n')]
    pub no: bool,
    /// Repair all damage. This needs all disks of the cluster
    #[arg(short = 'y', conflicts_with = "no")]
    pub yes: bool,
    /// Only replace damaged copies with good ones. This needs all disks of the cluster
    #[arg(short = 'p', short_alias = 'a', conflicts_with_all = ["no", "yes"])]
    pub preen: bool,
    /// Check even if the file system looks clean (always on)
    #[arg(short = 'f')]
    pub force: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

impl FsckArgs {
    /// The repair that the user has asked for.
    fn depth(&self) -> Option<Depth> {
        if self.yes {
            Some(Depth::Structures)
        } else {
            self.preen.then_some(Depth::Copies)
        }
    }
}

/// Checks the disks and returns the exit code.
pub fn check(disks: &[PathBuf], args: &FsckArgs) -> Outcome<u8> {
    run(
        check_all(disks, args),
        "cancelled; the work is incomplete, so run the command again",
    )
}

async fn check_all(disks: &[PathBuf], args: &FsckArgs) -> Outcome<u8> {
    let disks = Arc::new(open(disks).await?);
    if args.yes || args.preen {
        disks.require_usable()?;
    }

    // JSON readers expect only reports on the standard output.
    for line in age::describe(&disks.config, &disks.given) {
        if args.json {
            tell!("{line}")
        } else {
            say!("{line}")
        }
    }

    let mut code = exit::CLEAN;
    let mut any = false;
    for (id, info) in disks
        .config
        .filesystems
        .iter()
        .filter(|(_, f)| args.fs.as_ref().is_none_or(|name| *name == f.name))
    {
        any = true;
        code |= check_one(&disks, *id, info, args).await?;
    }

    match (&args.fs, any) {
        (Some(name), false) => {
            Err(disks.lack(format!("there is no file system {name} on these disks")))
        }
        (None, false) if is_doubtful(&disks, args) => {
            Err(disks.lack("there is no file system on these disks".into()))
        }
        _ => Ok(code),
    }
}

/// Whether a check that finds nothing to do must fail, because the configuration may be old.
fn is_doubtful(disks: &Disks, args: &FsckArgs) -> bool {
    !args.yes && !args.preen && disks.common_doubts().next().is_some()
}

async fn check_one(disks: &Arc<Disks>, id: FsId, info: &FsInfo, args: &FsckArgs) -> Outcome<u8> {
    let name = &info.name;
    if !info.formatted {
        if is_doubtful(disks, args) {
            return Err(disks.lack(format!(
                "{name}: these disks do not show the end of its mkfs"
            )));
        }
        say!("{name}: its mkfs did not finish; there is nothing to check");
        return Ok(exit::CLEAN);
    }

    require_all_mirrors(disks, info)?;
    let source = Arc::new(Source::new(disks, info));
    let fs = FileSystem::open_damaged(
        Arc::new(Frozen::new(source.clone())),
        Arc::new(fs::Time::default),
    )
    .await;
    let bar = Bar::default();
    let progress = &mut |text: &str, done, total| bar.show(text, done, total);
    let found = fs
        .check(progress)
        .await
        .context(|| name.clone())
        .map_err(|e| e.code(exit::OPERATIONAL))?;
    let bad = source.repairable.lock().clone();

    let mut report = report_of(name, &fs, &found).await;
    let plan = reports::check::repair::plan(name, &fs, &found).await;
    report.lines.splice(..0, plan);
    if let good @ 1.. = bad.values().filter(|is_good| **is_good).count() {
        report.lines.push(format!(
            "{name}: {good} damaged copies of blocks that are good on another disk; -p repairs \
             them, or 'pulsar scrub start' on the running cluster"
        ));
    }

    let depth = args.depth();
    let mut advice = (!found.is_sound() && !args.yes)
        .then(|| "-y repairs the damage, if you name all disks of the cluster".to_owned());
    let is_needed = !found.is_sound() || !bad.is_empty();

    // The check above reads the newest copy of each block. Only a repair finds outdated ones.
    if let Some(depth) = depth.filter(|_| is_needed || args.yes) {
        match WritableDisks::open(disks, id, name).await {
            Ok(writable) => {
                report = writable
                    .repair(depth, bad.into_keys().collect(), &bar)
                    .await
                    .map_err(|e| e.code(exit::OPERATIONAL))?
            }
            Err(_) if !is_needed => {}
            Err(why) => {
                advice = Some(format!(
                    "nothing was changed: {why}. Start the cluster and run 'pulsar fsck {name} \
                     --repair'"
                ))
            }
        }
    }

    bar.clear();
    add_doubts(&mut report, name, disks.doubts(info), depth.is_some());
    if !disks
        .config
        .lost_blocks
        .runs_of(&disks.config, id)
        .is_empty()
    {
        add_known_losses(&mut report, name);
    }
    print(&report, args.json)?;
    if let Some(advice) = advice.filter(|_| exit::of(&report) != exit::CORRECTED) {
        tell!("fsck.pulsarfs: {name}: {advice}");
    }
    Ok(exit::of(&report))
}

fn require_all_mirrors(disks: &Disks, info: &FsInfo) -> Outcome<()> {
    let missing = disks.missing(info);
    if missing.is_empty() {
        return Ok(());
    }

    let name = &info.name;
    let nodes = Vec::from_iter(missing).join(", ");
    Err(disks.lack(format!(
        "{name}: the given disks have no current copy of some mirrors; add the disks of {nodes}"
    )))
}

/// Adds the reasons for which the disks may lack the newest state. The report then no longer calls
/// the file system clean.
fn add_doubts(report: &mut TaskReport, name: &str, doubts: Vec<String>, is_repair: bool) {
    if doubts.is_empty() {
        return;
    }

    // The exit code of a repair says only what it has repaired.
    if !is_repair {
        report.found += doubts.len() as u64;
    }
    report
        .lines
        .retain(|line| *line != format!("{name}: clean"));
    report.lines.extend(doubts);
    report
        .lines
        .push(format!("{name}: this state may be OLD or INCOMPLETE"));
}

/// Adds that the cluster knows of lost blocks. This check reads no contents of files, so it would
/// not find them. The exit code stays, because a repair may have ended these losses since.
fn add_known_losses(report: &mut TaskReport, name: &str) {
    report
        .lines
        .retain(|line| *line != format!("{name}: clean"));
    report.lines.push(format!(
        "{name}: some blocks were damaged on every copy when the cluster last ran. Start it, and \
         run 'pulsar fsck {name}', which names their files"
    ));
}

fn print(report: &TaskReport, as_json: bool) -> Outcome<()> {
    if as_json {
        return crate::show::json(report);
    }
    for line in &report.lines {
        say!("{line}");
    }
    Ok(())
}
