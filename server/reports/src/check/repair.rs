//! The steps of a repair, with their report. Running and stopped clusters share them.

use crate::answer::TaskReport;
use crate::check::{place_of, report_of, summary};
use fs::upkeep::check::{Issue, Problem, Progress, Report, cause};
use fs::upkeep::gc::{GcOptions, GcReport};
use fs::upkeep::repair::{Announce, IsWhole};
use fs::{FileSystem, FsError, Ino};
use std::collections::BTreeSet;

fn unnamed(found: &Report) -> Vec<Ino> {
    let is_unnamed = |issue: &&Issue| matches!(issue.problem, Problem::Unnamed | Problem::CutOff);
    found
        .issues
        .iter()
        .filter(is_unnamed)
        .map(|issue| issue.ino)
        .collect()
}

/// The changes that a repair would make, unless another copy has the blocks.
pub async fn plan(name: &str, fs: &FileSystem, found: &Report) -> Vec<String> {
    let mut lines = Vec::new();
    for (ino, change) in fs.plan_repair(found).await {
        lines.push(format!(
            "{name}: {}: would {change}",
            place_of(fs, ino).await
        ));
    }

    // The changes above would restore most of these names.
    if lines.is_empty() {
        for ino in unnamed(found) {
            lines.push(format!(
                "{name}: {}: it has no name, and would go to lost+found",
                place_of(fs, ino).await
            ));
        }
    }

    lines
}

/// The steps of a repair so far.
#[derive(Default)]
pub struct RepairLog {
    /// The lines of the report.
    pub lines: Vec<String>,
    /// The number of repairs.
    pub repaired: u64,
}

impl RepairLog {
    /// Ends with the result of the last check.
    pub async fn report(self, name: &str, fs: &FileSystem, found: &Report) -> TaskReport {
        let mut report = report_of(name, fs, found).await;
        report.lines.splice(..0, self.lines);
        report.repaired = self.repaired;
        report
    }
}

/// Repairs what a check has found, runs the collector, and checks again. No other collector may run
/// meanwhile.
pub async fn repair(
    name: &str,
    fs: &FileSystem,
    found: Report,
    is_whole: IsWhole<'_>,
    announce: Announce<'_>,
    progress: Progress<'_>,
) -> Result<TaskReport, FsError> {
    let mut log = RepairLog::default();
    let found = repair_into(&mut log, name, fs, found, is_whole, announce, progress).await?;
    Ok(log.report(name, fs, &found).await)
}

/// Like `repair`, for a caller that has further steps. Returns the result of the last check.
pub async fn repair_into(
    log: &mut RepairLog,
    name: &str,
    fs: &FileSystem,
    found: Report,
    is_whole: IsWhole<'_>,
    announce: Announce<'_>,
    progress: Progress<'_>,
) -> Result<Report, FsError> {
    // Beside writers, the leftovers include removals in progress, which end by themselves.
    let damage = |found: &Report| {
        found
            .issues
            .iter()
            .filter(|issue| !issue.is_leftover())
            .count()
    };
    let before = damage(&found);
    let (tried, mut found) = fs
        .repair_except(BTreeSet::new(), found, is_whole, announce, progress)
        .await?;
    log.repaired += before
        .saturating_sub(damage(&found))
        .max(tried.iter().filter(|tried| tried.2.is_ok()).count()) as u64;
    let lines = &mut log.lines;

    for (ino, change, result) in tried {
        let outcome = result.map_or_else(
            |error| format!("failed ({})", cause(&error)),
            |()| "done".into(),
        );
        lines.push(format!(
            "{name}: {}: {outcome}: {change}",
            place_of(fs, ino).await
        ));
    }

    if !found.is_clean() {
        let mut tell = |so_far: &GcReport| {
            progress("removing leftovers", so_far.swept, so_far.blocks);
            true
        };
        let (changes, text) = summary(
            name,
            &fs.collect(GcOptions::default(), &mut tell).await?,
            false,
        );
        let lost = unnamed(&std::mem::replace(&mut found, fs.check(progress).await?));
        let left = unnamed(&found);

        for ino in lost.into_iter().filter(|ino| !left.contains(ino)) {
            lines.push(format!(
                "{name}: {ino} had no name, and is now {}",
                place_of(fs, ino).await
            ));
        }

        log.repaired += changes;
        lines.extend(text);
    }

    Ok(found)
}
