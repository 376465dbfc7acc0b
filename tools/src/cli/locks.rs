//! `pulsar locks`.

use super::DaemonChoice;
use crate::show::{json, table};
use daemon::control::Request;
use failure::Outcome;
use reports::answer::Answer;
use reports::locks::Lock;
use reports::size::duration;
use std::time::Duration;

/// The daemon first waits for the other nodes, and then for the paths.
const TIME_MAX: Duration = Duration::from_secs(10);

pub(super) fn run(place: &DaemonChoice, as_json: bool) -> Outcome<u8> {
    let answer = place.client()?.call(Request::Locks, TIME_MAX)?;
    let report = expect_answer!(answer, Answer::Locks(report) => report);
    if as_json {
        json(&report)?;
    } else if report.locks.is_empty() {
        say!("no locks");
    } else {
        table(
            &[
                "STATE", "FOR", "NODE", "PID", "COMMAND", "LOCK", "BYTES", "FILE",
            ],
            report.locks.iter().map(row),
        );
    }

    if report.omitted > 0 {
        tell!("the list omits {} more locks", report.omitted);
    }
    for node in &report.silent {
        tell!("the list lacks the locks of node {node}: it does not answer; see 'pulsar status'");
    }
    Ok(0)
}

fn row(lock: &Lock) -> Vec<String> {
    vec![
        if lock.waits { "waits" } else { "holds" }.into(),
        duration(lock.age_ms / 1000),
        lock.node.clone(),
        lock.pid.to_string(),
        lock.command.clone().unwrap_or_else(|| "-".into()),
        format!(
            "{} {}",
            lock.call,
            if lock.exclusive { "write" } else { "read" }
        ),
        match (lock.start, lock.end) {
            (0, None) => "all".into(),
            (start, None) => format!("{start}-end"),
            (start, Some(end)) => format!("{start}-{end}"),
        },
        format!(
            "{}:{}",
            lock.fs,
            lock.path
                .clone()
                .unwrap_or_else(|| format!("inode {}", lock.inode))
        ),
    ]
}
