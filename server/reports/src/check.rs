//! Describes what a check or a collector has found.

pub mod repair;

use super::answer::{TaskReport, TaskState};
use super::hurt::snapshot_names;
use super::names::show_path;
use super::size::human;
use super::status::SCHEMA_VERSION;
use cluster::BLOCK_SIZE;
use fs::upkeep::check::{ISSUES_MAX, Issue, Report};
use fs::upkeep::gc::GcReport;
use fs::{FileSystem, Ino};

/// The maximum number of issues that the report lists.
const LINES_MAX: usize = 200;
/// The maximum number of unnamed files among them.
const UNNAMED_MAX: usize = 20;
/// The path of an inode, or its number if the path is unknown.
pub async fn place_of(fs: &FileSystem, ino: Ino) -> String {
    fs.likely_path_of(ino)
        .await
        .map_or_else(|| ino.to_string(), |path| show_path(&path))
}

/// One line for each file that some snapshots cannot read in full, and one for those that have
/// reverted.
async fn snapshot_gaps(name: &str, fs: &FileSystem, found: &Report) -> Vec<String> {
    let snapshots = fs.disk().snapshots();
    let mut lines = Vec::new();
    for (ino, numbers) in &found.snapshot_gaps {
        if let Some(names) = snapshot_names(&snapshots, numbers) {
            // The file may have another name today, or none.
            let mut all = snapshots.all.iter();
            let newest = all.rfind(|snapshot| numbers.contains(&snapshot.number));
            let mut place = None;
            if let Some(snapshot) = newest {
                place = fs.as_of(snapshot).likely_path_of(*ino).await;
            }
            let place = match place {
                Some(path) => show_path(&path),
                None => place_of(fs, *ino).await,
            };
            lines.push(format!(
                "{name}: earlier damage: {place}: it cannot be restored in full from {names}"
            ));
        }
    }
    if found.snapshot_gaps.len() == ISSUES_MAX {
        lines.push(format!("{name}: the snapshots may lack further files"));
    }

    let numbers = snapshots.all.iter().map(|snapshot| snapshot.number);
    let lapsed = numbers.filter(|number| snapshots.lapses.contain(*number));
    if let Some(names) = snapshot_names(&snapshots, &lapsed.collect()) {
        lines.push(format!(
            "{name}: earlier damage: a revert has gone back to copies that may have missed \
             {names}, so reads there can fail"
        ));
    }

    // No check can tell an older version of a block from the one that a snapshot had.
    let revert = fs.disk().last_revert();
    let numbers = snapshots.all.iter().map(|snapshot| snapshot.number);
    let reverted = numbers.filter(|number| revert.has_changed(*number));
    if let Some(names) = snapshot_names(&snapshots, &reverted.collect()) {
        lines.push(format!(
            "{name}: a revert may have put older contents into {names}"
        ));
    }
    lines
}

/// The result of a check, as text and as JSON.
pub async fn report_of(name: &str, fs: &FileSystem, found: &Report) -> TaskReport {
    let mut listed: Vec<&Issue> = found
        .issues
        .iter()
        .filter(|issue| !issue.is_leftover())
        .collect();
    listed.sort_by_key(|issue| !issue.is_damage());
    listed.truncate(LINES_MAX.min(found.damage as usize + UNNAMED_MAX));

    let mut lines = Vec::new();
    for issue in listed {
        let kind = if issue.is_damage() {
            "damage"
        } else {
            "no name"
        };
        lines.push(format!(
            "{name}: {kind}: {}: {}",
            place_of(fs, issue.ino).await,
            issue.problem
        ));
    }

    if let more @ 1.. = found.damage + found.unnamed - lines.len() as u64 {
        lines.push(format!("{name}: and {more} more"));
    }
    lines.extend(snapshot_gaps(name, fs, found).await);

    let backed = fs.disk().backed_blocks();
    let [used, size] = [found.blocks_used, backed].map(|blocks| human(blocks * BLOCK_SIZE as u64));
    let Report {
        directories,
        files,
        names,
        ..
    } = found;
    lines.push(format!(
        "{name}: {directories} directories, {files} files, {names} names; {used} of {size} in use"
    ));

    if found.unnamed > 0 {
        lines.push(format!(
            "{name}: {} files and directories have no name; 'pulsar fsck {name} --repair' \
             restores their names, or moves them to lost+found",
            found.unnamed
        ));
    }

    // Beside damage, leaked blocks can be the remains that a repair needs.
    if found.leftovers > 0 && found.is_sound() {
        lines.push(format!(
            "{name}: {} harmless leftovers of crashes ({} leaked blocks); 'pulsar gc start \
             {name}' removes them",
            found.leftovers, found.blocks_leaked
        ));
    }

    if !found.has_sound_structures() {
        lines.push(format!(
            "{name}: 'pulsar fsck {name} --repair' repairs what it can; add --dry-run to see its \
             changes first"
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
        state: TaskState::Done,
        done: found.blocks,
        total: found.blocks,
        found: found.damage,
        repaired: 0,
        lines,
    }
}

/// The number of a run's findings, and their description.
pub fn summary(name: &str, r: &GcReport, dry_run: bool) -> (u64, Vec<String>) {
    let (freed, moved) = if dry_run {
        ("to be freed", "would be moved")
    } else {
        ("freed", "were moved")
    };
    let mut lines = vec![format!(
        "{name}: {} leaked blocks and {} removed inodes {freed}; {} names, {} records and {} \
         counts corrected; {} objects skipped",
        r.leaked, r.orphans, r.names, r.records, r.counts, r.skipped
    )];

    if r.truncations > 0 {
        lines.push(format!(
            "{name}: the rest of {} truncated files {freed}",
            r.truncations
        ));
    }

    if r.rescued > 0 {
        lines.push(format!(
            "{name}: {} files and directories without a name {moved} to lost+found",
            r.rescued
        ));
    }

    (
        r.leaked + r.orphans + r.rescued + r.records + r.names + r.counts + r.truncations,
        lines,
    )
}
