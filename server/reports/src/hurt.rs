//! Describes the files whose blocks are lost or out of reach.

use super::answer::{TaskReport, TaskState};
use super::names::show_path;
use super::size::human;
use super::status::SCHEMA_VERSION;
use cluster::BLOCK_SIZE;
use cluster::config::{SnapshotPoint, Snapshots};
use fs::Ino;
use fs::upkeep::check::hurt::{Hurt, HurtFile, Unreadable};
use fs::upkeep::check::{Issue, Problem, Report};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The maximum number of snapshots that a line names one by one.
const SNAPSHOTS_MAX: usize = 8;

/// What a repair does with the older versions of lost blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OlderVersions {
    /// It makes them readable first.
    Accept,
    /// It rebuilds the metadata without them.
    Discard,
}

/// The unreadable blocks of a file system, with the files that need them.
pub struct HurtReport {
    /// The name of the file system.
    pub name: String,
    /// The snapshots of the file system.
    pub snapshots: Arc<Snapshots>,
    /// The blocks that cannot be read.
    pub unreadable: Unreadable,
    /// The files that use those blocks.
    pub hurt: Hurt,
    /// Whether some copy has not answered for a lost block, and so may still have it.
    pub is_uncertain: bool,
    /// What to try first, if an outdated copy may have the lost blocks.
    pub first_step: Option<String>,
}

fn size(blocks: u64) -> String {
    human(blocks * BLOCK_SIZE as u64)
}

fn place(ino: Ino, file: &HurtFile) -> String {
    let path = file.path.as_deref();
    path.map_or_else(|| ino.to_string(), show_path)
}

/// Lists some snapshots by their names. `None` if none of them exists any more.
pub(super) fn snapshot_names(
    snapshots: &Snapshots,
    numbers: &BTreeSet<SnapshotPoint>,
) -> Option<String> {
    let mut names = Vec::new();
    for snapshot in &snapshots.all {
        if numbers.contains(&snapshot.number) && snapshot.passing_for().is_none() {
            names.push(snapshot.title.name.as_str());
        }
    }
    match names[..] {
        [] => None,
        [only] => Some(format!("the snapshot {only}")),
        [first, .., last] if names.len() > SNAPSHOTS_MAX => {
            Some(format!("{} snapshots, from {first} to {last}", names.len()))
        }
        _ => Some(format!("the snapshots {}", names.join(", "))),
    }
}

impl HurtReport {
    /// Drops the lost tags that this report covers from the findings of a check. This report tells
    /// more, such as whether only snapshots need them.
    pub fn drop_repeats(&self, found: &mut Report) {
        let is_repeat = |issue: &Issue| match issue.problem {
            Problem::LostTag(block) => self.unreadable.lost.contains_key(&block),
            _ => false,
        };
        let before = found.issues.len();
        found.issues.retain(|issue| !is_repeat(issue));

        let repeats = (before - found.issues.len()) as u64;
        found.damage -= repeats;
        found.lost_tags -= repeats;
    }

    /// Adds the lost blocks to the report of a check, whose last line is its verdict.
    pub fn add_to(&self, report: &mut TaskReport) {
        if self.unreadable.lost.is_empty() {
            return;
        }
        report.lines.pop();
        report.lines.extend(self.lines());
        report.lines.extend(self.advice());
        report.lines.push(format!("{}: DAMAGED", self.name));
        report.found += self.findings();
    }

    /// The report of a check that can reach only `done` of `total` blocks.
    pub fn incomplete(&self, done: u64, total: u64) -> TaskReport {
        let name = &self.name;
        let mut lines = self.lines();
        lines.push(format!(
            "{name}: {} of {} are out of reach, so the check has only searched for the files that \
             need them; 'pulsar status' names the missing disks",
            size(total - done),
            size(total)
        ));
        lines.push(format!(
            "{name}: programs wait for these files. If the disks are gone for good, 'pulsar \
             status' tells whether the cluster can continue with older copies. If it cannot, stop \
             the daemons, and copy the rest out with 'pulsar salvage'"
        ));
        lines.push(format!("{name}: incomplete"));
        TaskReport {
            schema_version: SCHEMA_VERSION,
            task: "fsck".into(),
            state: TaskState::Incomplete,
            done,
            total,
            found: self.findings(),
            repaired: 0,
            lines,
        }
    }

    /// Blocks without a known file count too, so that the command never exits with 0.
    fn findings(&self) -> u64 {
        (self.hurt.files.len() as u64 + self.hurt.unlisted).max(1)
    }

    /// One line for each file, in the order of the paths.
    fn lines(&self) -> Vec<String> {
        let name = &self.name;
        let mut lines = Vec::new();
        for (ino, file) in &self.hurt.files {
            let kind = if file.blocks_away > 0 {
                "out of reach"
            } else {
                "lost"
            };
            lines.push(format!(
                "{name}: {kind}: {}: {}",
                place(*ino, file),
                self.describe(file)
            ));
        }
        lines.sort();

        if self.hurt.unlisted > 0 {
            lines.push(format!("{name}: and {} more files", self.hurt.unlisted));
        }
        lines
    }

    fn describe(&self, file: &HurtFile) -> String {
        let mut text = match (file.lacks_metadata, file.is_directory) {
            (true, true) => "the directory, or a part of it".to_owned(),
            (true, false) => "its metadata".to_owned(),
            (false, _) => format!("{} of its data", size(file.blocks_away + file.blocks_lost)),
        };
        if !file.is_live {
            text += ", only in snapshots";
        } else if file.is_orphan {
            text += "; it is already removed, and goes when the last program closes it";
        }
        if let Some(names) = snapshot_names(&self.snapshots, &file.snapshots) {
            text += &format!("; hurts {names}");
        }
        if let Some(names) = snapshot_names(&self.snapshots, &file.possible_snapshots) {
            text += &format!("; may hurt {names}");
        }
        if file.blocks_with_older > 0 {
            text += &format!(
                "; an older version of {} exists",
                size(file.blocks_with_older)
            );
        }
        text
    }

    fn advice(&self) -> Vec<String> {
        let name = &self.name;
        let mut lines = Vec::new();
        if let Some(step) = &self.first_step {
            lines.push(format!(
                "{name}: {step}; remove no file and no snapshot before that"
            ));
        }
        if self
            .hurt
            .files
            .values()
            .any(|file| file.is_directory && file.is_live)
        {
            lines.push(format!(
                "{name}: files that are lost together with their directory cannot be named; \
                 compare these directories with a backup after the repair"
            ));
        }
        let lacks_data = |file: &HurtFile| file.is_live && !file.lacks_metadata;
        if self.hurt.files.values().any(lacks_data) {
            lines.push(format!(
                "{name}: no repair rebuilds lost data; restore these files from a backup, or \
                 remove them"
            ));
        }
        if !self.unreadable.with_older().is_empty() {
            lines.push(format!(
                "{name}: before you remove a file that has an older version, consider 'pulsar \
                 fsck {name} --repair --accept-older', which makes that version readable"
            ));
        }
        let hurts_snapshots =
            |file: &HurtFile| snapshot_names(&self.snapshots, &file.snapshots).is_some();
        if self.hurt.files.values().any(hurts_snapshots) {
            lines.push(format!(
                "{name}: the hurt snapshots keep their lost blocks; delete them with 'pulsar \
                 snapshot delete {name}@NAME', or keep them and run 'pulsar losses ack'"
            ));
        }
        if !self.hurt.unmatched.is_empty() {
            lines.push(format!(
                "{name}: {} of lost blocks belong to no known file; 'pulsar fsck {name} --repair' \
                 frees the unused ones",
                size(self.hurt.unmatched.len() as u64)
            ));
        }
        lines
    }

    /// One line for each file that takes older versions. `outcome` is "would" or "done:".
    pub fn acceptances(&self, outcome: &str) -> Vec<String> {
        let line = |place: &str, blocks| {
            format!(
                "{}: {place}: {outcome} take the older version of {}; check its contents",
                self.name,
                size(blocks)
            )
        };

        let mut lines = Vec::new();
        let mut rest = self.unreadable.with_older().len() as u64;
        for (ino, file) in &self.hurt.files {
            if file.blocks_with_older > 0 {
                lines.push(line(&place(*ino, file), file.blocks_with_older));
                rest = rest.saturating_sub(file.blocks_with_older);
            }
        }
        if rest > 0 {
            lines.push(line("the rest of the file system", rest));
        }
        lines
    }

    /// The choice that the administrator must make before a repair may rebuild some metadata.
    pub fn open_choice(&self) -> Option<String> {
        if self.hurt.with_older_metadata.is_empty() {
            return None;
        }
        let name = &self.name;
        Some(format!(
            "{name}: a repair would destroy older versions of lost metadata, which 'pulsar fsck \
             {name}' lists. Add '--repair --accept-older' to use them, or '--repair \
             --discard-older' to rebuild without them"
        ))
    }
}
