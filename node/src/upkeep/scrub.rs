//! Scrubs the disks: on request, and periodically.
//!
//! The state directory keeps the time of the last finished scrub. A scrub that was started by hand
//! counts as well.

use crate::failure::{Outcome, bail};
use crate::node::Node;
use crate::questions::{ScrubFacts, ScrubReply};
use crate::report::answer::{TaskAction, TaskReport, TaskState};
use crate::report::status::SCHEMA_VERSION;
use std::sync::Arc;
use std::time::Duration;

const FILE: &str = "last-scrub";
/// How often the daemon checks whether a scrub is due or has finished.
const LOOK: Duration = Duration::from_secs(60);
const DAY_S: u64 = 24 * 3600;

#[derive(Debug, PartialEq, Eq)]
struct Schedule {
    every_s: u64,
    last: u64,
}

impl Schedule {
    /// Whether a scrub is due. A clock that was set back does not delay it.
    fn is_due(&mut self, now: u64) -> bool {
        self.last = self.last.min(now);
        now - self.last >= self.every_s
    }
}

impl Node {
    /// Scrubs the disks of all nodes that are up, or reports the progress.
    ///
    /// # Errors
    /// If the action is to stop, because a scrub cannot be stopped.
    pub async fn scrub(&self, action: TaskAction) -> Outcome<TaskReport> {
        if action == TaskAction::Stop {
            bail!("a scrub cannot be stopped; it yields to other work and ends by itself");
        }
        let answers = self.ask_all::<ScrubReply>(action).await;
        Ok(scrub_report(
            answers
                .into_iter()
                .map(|(name, facts)| (name, facts.map(|f| f.scrub))),
        ))
    }
}

async fn save(node: &Node, seconds: u64) {
    if let Err(e) = node
        .host
        .write(FILE, format!("{seconds}\n").into_bytes())
        .await
    {
        tracing::warn!(
            "cannot write {FILE} in the state directory, so the next scrub may come early: {e}"
        );
    }
}

/// Scrubs this node's disks every few days, until the node stops.
pub(crate) async fn run(node: Arc<Node>, days: u32) {
    let now = || node.host.wall_ns() / 1_000_000_000;
    let stored = node
        .host
        .read(FILE)
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok()?.trim().parse().ok());

    // A new node has no old data.
    let mut schedule = Schedule {
        every_s: u64::from(days) * DAY_S,
        last: stored.unwrap_or_else(now),
    };
    if stored.is_none() {
        save(&node, schedule.last).await;
    }

    let mut ran = false;
    loop {
        let scrub = node.mirror().status().scrub;
        if scrub.running {
            ran = true;
        } else if ran && scrub.finished {
            schedule.last = now();
            ran = false;
            save(&node, schedule.last).await;
        } else if schedule.is_due(now()) {
            node.mirror().scrub();
            ran = true;
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Merges the scrubs of all nodes into one report. `None` stands for a node that did not answer.
fn scrub_report(nodes: impl Iterator<Item = (String, Option<ScrubFacts>)>) -> TaskReport {
    let mut report = TaskReport {
        schema_version: SCHEMA_VERSION,
        task: "scrub".into(),
        ..TaskReport::default()
    };
    let mut running = false;
    let mut finished = false;
    let mut all = true;
    for (name, facts) in nodes {
        let Some(s) = facts else {
            all = false;
            report.lines.push(format!("{name}: no answer"));
            continue;
        };

        running |= s.running;
        finished |= s.finished;
        all &= s.finished;
        report.done += s.looked;
        report.total += s.blocks;
        report.found += s.repaired + s.unrepaired;
        report.repaired += s.repaired;

        let state = match s {
            ScrubFacts { running: true, .. } => TaskState::Running,
            ScrubFacts { finished: true, .. } => TaskState::Done,
            _ => {
                report
                    .lines
                    .push(format!("{name}: no scrub since its daemon started"));
                continue;
            }
        };
        report.lines.push(format!(
            "{name}: {state}; {} of {} blocks of its copies scanned, {} of them in use and read; \
             {} copies repaired, {} damaged beyond repair",
            s.looked, s.blocks, s.checked, s.repaired, s.unrepaired
        ));
    }

    report.state = match (running, finished) {
        (true, _) => TaskState::Running,
        // Only some nodes have finished. The lines show which.
        (false, true) if !all => TaskState::Incomplete,
        (false, true) => TaskState::Done,
        (false, false) => TaskState::Idle,
    };
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scrub_reports_all_nodes() {
        let of = |running, finished, looked| {
            Some(ScrubFacts {
                running,
                finished,
                looked,
                blocks: 100,
                checked: looked / 2,
                ..ScrubFacts::default()
            })
        };

        let report = |nodes: [Option<ScrubFacts>; 3]| {
            scrub_report(["n1", "n2", "n3"].map(String::from).into_iter().zip(nodes))
        };
        let r = report([
            of(true, false, 40),
            of(false, true, 100),
            Some(ScrubFacts::default()),
        ]);
        assert_eq!((r.state, r.done, r.total), (TaskState::Running, 140, 200));
        assert!(
            r.lines[0].starts_with("n1: running; 40 of 100")
                && r.lines[1].starts_with("n2: done; 100 of 100")
        );
        assert_eq!(r.lines[2], "n3: no scrub since its daemon started");
        assert_eq!(
            report([
                of(false, true, 100),
                of(false, true, 0),
                of(false, true, 100)
            ])
            .state,
            TaskState::Done
        );

        let r = report([of(false, true, 100), None, of(false, true, 100)]);
        assert_eq!(
            (r.state, &*r.lines[1]),
            (TaskState::Incomplete, "n2: no answer")
        );
        assert_eq!(
            report([Some(ScrubFacts::default()); 3]).state,
            TaskState::Idle
        );
    }

    #[test]
    fn scrubs_are_due_after_the_interval() {
        let mut schedule = Schedule {
            every_s: 100,
            last: 1000,
        };
        assert!(!schedule.is_due(1099));
        assert!(schedule.is_due(1100));
        assert!(!schedule.is_due(500), "the clock was set back");
        assert!(schedule.is_due(600));
    }
}
