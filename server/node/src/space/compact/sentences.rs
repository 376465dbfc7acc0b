//! Words the plan, the progress and the result of a compaction.

use super::bytes;
use cluster::{Config, FsId};
use failure::Failure;
use fs::upkeep::compact::Achieved;
use reports::answer::TaskState;
use reports::compaction::CompactionReport;
use reports::size::human;

pub(super) fn forecast(
    report: &CompactionReport,
    config: &Config,
    fs: FsId,
    is_dry_run: bool,
) -> Vec<String> {
    let name = &report.fs;
    let size = human(bytes(config.size_of(fs)));
    let copied = human(report.planned_bytes);
    let gain = human(report.expected_gain_bytes);
    let will = if is_dry_run { "would" } else { "will" };
    let mut lines = vec![if report.expected_gain_bytes == 0 {
        format!("the compaction of {name} can empty no region of its {size}")
    } else {
        format!(
            "the compaction of {name} {will} copy {copied}, and give about {gain} of its {size} \
             back to the pool"
        )
    }];

    let advice = "'pulsar snapshot list' shows what their deletion would free";
    if report.kept_by_snapshots_bytes > 0 {
        let kept = human(report.kept_by_snapshots_bytes);
        lines.push(format!(
            "snapshots keep it from gaining another {kept}, because their blocks cannot move; \
             {advice}"
        ));
    } else if config.snapshots_of(fs).shown().next().is_some() {
        lines.push(format!(
            "snapshots keep the space of removed files; {advice}"
        ));
    }
    if config.reserve_of(fs) > 0 {
        let reserve = human(bytes(config.reserve_of(fs)));
        lines.push(format!("{name} keeps its reserve of {reserve}"));
    }
    lines
}

pub(super) fn progress(report: &CompactionReport) -> String {
    let name = &report.fs;
    let node = report.node.as_deref().unwrap_or("?");
    let state = if report.planned_bytes == 0 {
        "is finding the sparse regions".into()
    } else {
        let copied = human(report.copied_bytes);
        format!("has copied {copied} of {}", human(report.planned_bytes))
    };
    format!("a compaction of {name} is running on node {node}, and {state}")
}

/// `size` is the number of blocks that the file system has from the pool afterwards.
pub(super) fn result(report: &CompactionReport, achieved: Achieved, size: u64) -> Vec<String> {
    let name = &report.fs;
    let copied = human(report.copied_bytes);
    let gain = human(report.gain_bytes);
    let size = human(bytes(size));
    let mut lines = vec![format!(
        "the compaction of {name} has copied {copied}, and given {gain} back to the pool; {name} \
         keeps {size}"
    )];

    if report.state == TaskState::Stopped {
        lines.push("it was stopped; the same command continues it".into());
    }
    let damage = format!("they have damage; run 'pulsar fsck {name}'");
    for (regions, why) in [
        (achieved.left_for_snapshots, "a snapshot sees their data"),
        (achieved.left_for_damage, &damage),
        (
            achieved.left_for_space,
            "the other regions have no suitable holes left; another run may empty some",
        ),
    ] {
        if regions > 0 {
            lines.push(format!(
                "it has left {regions} of the regions, because {why}"
            ));
        }
    }

    let has_reason = lines.len() > 1;
    if !has_reason && report.gain_bytes < report.expected_gain_bytes {
        lines.push(
            "it has gained less than expected, because programs have written into some regions, or \
             a crash has left blocks there; run 'pulsar gc start', and compact again"
                .into(),
        );
    }
    lines
}

pub(super) fn failure(report: &CompactionReport, achieved: Achieved, error: &Failure) -> String {
    format!(
        "the compaction of {} has ended after {} of {}: {error}. A later run continues it",
        report.fs,
        human(bytes(achieved.copied)),
        human(report.planned_bytes)
    )
}
