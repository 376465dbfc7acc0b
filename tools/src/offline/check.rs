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
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The maximum number of issues that the report lists.
const LINES_MAX: usize = 200;

/// Paths of damaged files, as far as they are known.
pub type Paths = BTreeMap<Ino, String>;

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
    let found = fs::check::check(disk.source(), &mut |_| {}).await;
    let found = found.context(|| name.clone()).map_err(|e| e.code(exit::OPERATIONAL))?;
    let repairable = disk.source().repairable.load(Ordering::Relaxed);
    let fs = FileSystem::open_damaged(disk, Arc::new(fs::Time::default)).await;
    let mut report = report_of(name, &found, &paths_of(&fs, &found).await);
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

/// Finds the paths of the inodes that the reported issues concern.
pub async fn paths_of<D: Disk>(fs: &FileSystem<D>, found: &Report) -> Paths {
    let mut paths = Paths::new();
    for ino in found.issues.iter().filter(|issue| issue.is_damage()).take(LINES_MAX).filter_map(Issue::concerns) {
        if !paths.contains_key(&ino)
            && let Some(path) = fs.likely_path_of(ino).await
        {
            paths.insert(ino, show_path(&path));
        }
    }
    paths
}

/// The result of a check, as text and as JSON.
#[must_use]
pub fn report_of(name: &str, found: &Report, paths: &Paths) -> TaskReport {
    let line = |issue: &Issue| match issue.concerns().and_then(|ino| paths.get(&ino)) {
        Some(path) => format!("{name}: damage: {path}: {issue}"),
        None => format!("{name}: damage: {issue}"),
    };
    let mut lines: Vec<String> = found.issues.iter().filter(|i| i.is_damage()).take(LINES_MAX).map(line).collect();
    if found.damage > lines.len() as u64 {
        lines.push(format!("{name}: and {} more", found.damage - lines.len() as u64));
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
        let remedy = match found.is_sound() {
            true => format!("'pulsar gc start {name}' moves them to lost+found"),
            false => format!("'pulsar fsck {name} --repair' gives them their names back, if they still know them"),
        };
        lines.push(format!("{name}: {} files and directories have no name; {remedy}", found.unnamed));
    }
    if found.leftovers > 0 {
        lines.push(format!(
            "{name}: {} harmless leftovers of crashes ({} leaked blocks); 'pulsar gc start {name}' removes them",
            found.leftovers, found.blocks_leaked
        ));
    }
    if !found.is_sound() {
        lines.push(format!(
            "{name}: 'pulsar fsck {name} --repair' repairs directories; restore or remove the files with other damage"
        ));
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
