//! `fsck.pulsarfs`: checks the disks of a stopped cluster. One current copy of each mirror is enough.

use super::{Disks, Source, failed, open, run};
use crate::cli::{FsckArgs, exit};
use crate::control::TaskReport;
use crate::daemon::losses::show_path;
use crate::failure::{Context, Outcome};
use crate::size::human;
use crate::status::SCHEMA_VERSION;
use cluster::BLOCK_SIZE;
use cluster::config::FsInfo;
use fs::check::{Issue, Report};
use fs::frozen::Frozen;
use fs::{FileSystem, Ino};
use sld::Disk;
use std::path::PathBuf;
use std::sync::Arc;

/// The maximum number of issues that the report lists.
const LINES_MAX: usize = 200;
/// The maximum number of unnamed files among them.
const UNNAMED_MAX: usize = 20;

/// Checks the disks and returns the exit code.
///
/// # Errors
/// If the check could not be done.
pub fn check(disks: &[PathBuf], args: &FsckArgs) -> Outcome<u8> {
    run(check_all(disks, args), "cancelled; the check is incomplete")
}

async fn check_all(disks: &[PathBuf], args: &FsckArgs) -> Outcome<u8> {
    let disks = Arc::new(open(disks).await?);
    let mut code = exit::CLEAN;
    let mut any = false;
    for info in disks.config.filesystems.values().filter(|f| args.fs.as_ref().is_none_or(|name| *name == f.name)) {
        any = true;
        code |= check_one(&disks, info, args).await?;
    }
    match (&args.fs, any) {
        (Some(name), false) => Err(failed(format!("there is no file system {name} on these disks"))),
        _ => Ok(code),
    }
}

async fn check_one(disks: &Arc<Disks>, info: &FsInfo, args: &FsckArgs) -> Outcome<u8> {
    let name = &info.name;
    if !info.formatted {
        say!("{name}: its mkfs did not finish; there is nothing to check");
        return Ok(exit::CLEAN);
    }
    let missing = disks.missing(info);
    if !missing.is_empty() {
        let nodes = missing.into_iter().collect::<Vec<_>>().join(", ");
        return Err(failed(format!("{name}: the given disks have no current copy of some mirrors; add the disks of {nodes}")));
    }
    let disk = Frozen::new(Source::new(disks, info));
    let fs = FileSystem::open_damaged(disk, Arc::new(fs::Time::default)).await;
    let found = fs.check(&mut |_, _, _| {}).await.context(|| name.clone()).map_err(|e| e.code(exit::OPERATIONAL))?;
    let repairable = fs.disk().source().repairable.lock().len();
    let mut report = report_of(name, &fs, &found).await;
    if repairable > 0 {
        report.lines.push(format!(
            "{name}: {repairable} damaged copies of blocks that are good on another disk; 'pulsar scrub start' on the running cluster repairs them"
        ));
    }
    if args.json {
        crate::cli::print_json(&report)?;
    } else {
        report.lines.iter().for_each(|line| say!("{line}"));
    }
    if found.is_sound() {
        return Ok(exit::CLEAN);
    }
    eprintln!("fsck.pulsarfs: {}", advice(name));
    Ok(exit::UNCORRECTED)
}

/// What to do about damage. Nothing is repaired here, whatever the options.
fn advice(name: &str) -> String {
    format!(
        "{name}: nothing was changed: this program only checks, even with -p or -y. Start the cluster and run \
         'pulsar scrub start', which repairs damaged copies from good ones. Then run 'pulsar fsck {name} --repair'"
    )
}

/// The path of an inode, or its number if the path is unknown.
pub async fn place_of<D: Disk>(fs: &FileSystem<D>, ino: Ino) -> String {
    fs.likely_path_of(ino).await.map_or_else(|| ino.to_string(), |path| show_path(&path))
}

/// The result of a check, as text and as JSON.
pub async fn report_of<D: Disk>(name: &str, fs: &FileSystem<D>, found: &Report) -> TaskReport {
    let mut listed: Vec<&Issue> = found.issues.iter().filter(|issue| !issue.is_leftover()).collect();
    listed.sort_by_key(|issue| !issue.is_damage());
    listed.truncate(LINES_MAX.min(found.damage as usize + UNNAMED_MAX));
    let mut lines = Vec::new();
    for issue in listed {
        let kind = if issue.is_damage() { "damage" } else { "no name" };
        lines.push(format!("{name}: {kind}: {}: {}", place_of(fs, issue.ino).await, issue.problem));
    }
    if let more @ 1.. = found.damage + found.unnamed - lines.len() as u64 {
        lines.push(format!("{name}: and {more} more"));
    }
    lines.push(format!(
        "{name}: {} directories, {} files, {} names; {} of {} in use",
        found.directories,
        found.files,
        found.names,
        human(found.blocks_used * BLOCK_SIZE as u64),
        human(found.blocks * BLOCK_SIZE as u64)
    ));
    if found.unnamed > 0 {
        lines.push(format!("{name}: {} files and directories have no name; 'pulsar fsck {name} --repair' restores it, or moves them to lost+found", found.unnamed));
    }
    // Beside damage, leaked blocks can be the remains that a repair needs.
    if found.leftovers > 0 && found.is_sound() {
        lines.push(format!(
            "{name}: {} harmless leftovers of crashes ({} leaked blocks); 'pulsar gc start {name}' removes them",
            found.leftovers, found.blocks_leaked
        ));
    }
    if !found.is_sound() {
        lines.push(format!("{name}: 'pulsar fsck {name} --repair' repairs what it can; add --dry-run to see its changes first"));
    }
    let state = match (found.is_sound(), found.unnamed) {
        (false, _) => "DAMAGED",
        (true, 0) => "clean",
        (true, _) => "no damage, but some files or directories have no name",
    };
    lines.push(format!("{name}: {state}"));
    TaskReport {
        schema_version: SCHEMA_VERSION,
        task: "fsck".into(),
        state: "done".into(),
        done: found.blocks,
        total: found.blocks,
        found: found.damage,
        repaired: 0,
        lines,
    }
}
