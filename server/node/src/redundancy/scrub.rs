//! Scrubs the disks: on request, and periodically.
//!
//! Each disk records its own scrubs. A file in the state directory dates the first scrub of a disk
//! without a record. Earlier releases have kept their schedule in that file.

use crate::base::questions::{PauseReply, ScrubFacts, ScrubReply};
use crate::redundancy::RedundancyTopic;
use cluster::config::Config;
use failure::Outcome;
use mirror::{DiskStatus, ScrubOrder};
use reports::answer::{TaskAction, TaskReport, TaskState};
use reports::rules::date::is_in_future;
use reports::rules::timers::Timed;
use reports::status::{SCHEMA_VERSION, node_name};
use std::sync::Arc;
use std::time::Duration;

const FILE: &str = "last-scrub";
/// How often the daemon checks whether a scrub is due or has finished.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
const DAY_S: u64 = 24 * 3600;

/// The key of the only timer of scrubs. It runs while the last scrub's date lies in the future.
const EARLY_DATE: u64 = 0;

impl RedundancyTopic {
    /// Starts or stops the scrub on all nodes that are up, and reports its progress.
    ///
    /// # Errors
    /// If the action is to stop, and this node is outside the majority.
    pub async fn scrub(&self, action: TaskAction) -> Outcome<TaskReport> {
        if action == TaskAction::Stop {
            self.base.until_member().await?;
        }
        let answers = self.base.ask_all::<ScrubReply>(action).await.into_iter();
        let nodes = answers.map(|(name, reply)| (name, reply.map(|reply| reply.scrub)));
        Ok(scrub_report(nodes.chain(absent_nodes(&self.base.config()))))
    }

    /// Pauses or resumes the scrubs of all nodes that are up, and reports their progress.
    ///
    /// # Errors
    /// If this node is outside the majority.
    pub async fn pause_scrub(&self, is_paused: bool) -> Outcome<TaskReport> {
        self.base.until_member().await?;
        let answers = self.base.ask_all::<PauseReply>(is_paused).await.into_iter();
        let nodes = answers.map(|(name, reply)| (name, reply.map(|reply| reply.scrub)));
        Ok(scrub_report(nodes.chain(absent_nodes(&self.base.config()))))
    }

    /// Starts or stops this node's scrub if the action says so, and reports its state.
    pub(crate) fn answer_scrub(&self, action: TaskAction) -> ScrubReply {
        match action {
            TaskAction::Start => self.order_scrub(ScrubOrder::Start),
            TaskAction::Stop => self.order_scrub(ScrubOrder::Stop),
            TaskAction::Status => {}
        }
        ScrubReply {
            scrub: self.scrub_facts(),
        }
    }

    /// Pauses or resumes this node's scrub, and reports its state.
    pub(crate) fn answer_scrub_pause(&self, is_paused: bool) -> PauseReply {
        if is_paused {
            self.order_scrub(ScrubOrder::Pause);
        } else {
            self.order_scrub(ScrubOrder::Resume);
        }
        PauseReply {
            scrub: self.scrub_facts(),
        }
    }

    /// The seconds since the beginning of a disk's last finished scrub, or `None` if it has had
    /// none. If that date lies in the future, this is the time for which the node has seen it
    /// there.
    pub(crate) fn scrub_age_s(&self, disk: &DiskStatus) -> Option<u64> {
        let verified_s = disk.scrub.verified_s()?;
        let now_s = self.base.date_s();
        if is_in_future(verified_s, now_s) {
            let timers = self.base.clocks.timers.lock();
            return Some(timers.seconds(Timed::Scrub, EARLY_DATE).max(1));
        }
        Some(now_s.saturating_sub(verified_s))
    }

    /// Whether a working disk is far behind its schedule of scrubs. Without a schedule, none is.
    pub(crate) fn is_scrub_overdue(&self, disk: &DiskStatus) -> bool {
        let every_s = self.scrub_every_s.get().copied().unwrap_or(0);

        // The age stays usable even if the clock was set back, so it defines the present.
        let now_s = match disk.scrub.verified_s().zip(self.scrub_age_s(disk)) {
            Some((verified_s, age_s)) => verified_s.saturating_add(age_s),
            None => self.base.date_s(),
        };
        !disk.faulted && disk.scrub.is_overdue(every_s, now_s)
    }

    fn order_scrub(&self, order: ScrubOrder) {
        self.base.mirror.order_scrub(order, self.base.date_s());
    }

    /// Whether the schedule may trust the present date.
    ///
    /// A date before the last scrub would restart the interval, and a correction of the clock would
    /// then start a needless scrub. So the schedule accepts such a date only after a day.
    fn may_schedule_scrubs(&self, first_s: u64) -> bool {
        let disks = self.base.mirror.status().disks;
        let verified = disks.iter().filter_map(|disk| disk.scrub.verified_s());
        let newest_s = verified.fold(first_s, u64::max);
        let is_early = is_in_future(newest_s, self.base.date_s());

        let mut timers = self.base.clocks.timers.lock();
        timers.track(Timed::Scrub, is_early.then_some(EARLY_DATE));
        !is_early || timers.seconds(Timed::Scrub, EARLY_DATE) >= DAY_S
    }

    fn scrub_facts(&self) -> ScrubFacts {
        let status = self.base.mirror.status();
        let report = status.scrub;
        ScrubFacts {
            running: report.running,
            finished: report.finished,
            paused: report.paused,
            stopped: report.stopped,
            diskless: status.disks.iter().all(|disk| disk.faulted),
            looked: report.looked,
            blocks: report.blocks,
            checked: report.checked,
            repaired: report.repaired,
            unrepaired: report.unrepaired,
        }
    }
}

/// The date in [`FILE`], if that has one.
fn load(topic: &RedundancyTopic) -> Option<u64> {
    let bytes = topic.base.host.read(FILE).ok()?;
    str::from_utf8(&bytes).ok()?.trim().parse().ok()
}

/// Writes a date to [`FILE`].
async fn save(topic: &RedundancyTopic, seconds: u64) {
    let line = format!("{seconds}\n");
    topic.base.host.save(FILE, line.into_bytes()).await;
}

/// Scrubs this node's disks every few days, until the node stops.
pub(crate) async fn run(topic: Arc<RedundancyTopic>, days: u32) {
    let every_s = u64::from(days) * DAY_S;
    let _ = topic.scrub_every_s.set(every_s);
    let stored = load(&topic);

    // Until it is a member, this node knows only its own clock.
    let mut views = topic.base.cluster.view();
    if views.wait_for(|view| view.member).await.is_err() {
        return;
    }
    let now_s = topic.base.checked_date_s().await;

    // This date stands in for the last scrub of a disk without a record. A new node has no old
    // data, so it counts from now.
    let mut first_s = stored.unwrap_or(now_s);
    if stored.is_none() {
        save(&topic, first_s).await;
    }

    loop {
        if topic.may_schedule_scrubs(first_s) {
            topic.order_scrub(ScrubOrder::Schedule { every_s, first_s });
        }

        let disks = topic.base.mirror.status().disks;
        let working = disks.iter().filter(|disk| !disk.faulted);
        // `None` sorts first, so there is a date only if each working disk has been scrubbed.
        let oldest = working.map(|disk| disk.scrub.verified_s()).min().flatten();
        if let Some(oldest_s) = oldest
            && oldest_s != first_s
        {
            first_s = oldest_s;
            save(&topic, first_s).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The nodes that have disks and are down, each without an answer. No scrub is done without them.
fn absent_nodes(config: &Config) -> Vec<(String, Option<ScrubFacts>)> {
    let mut absent = Vec::new();
    for (id, node) in &config.nodes {
        let has_disks = config.disks.values().any(|disk| disk.node == *id);
        if has_disks && !node.up {
            absent.push((node_name(config, *id), None));
        }
    }
    absent
}

fn state_of(scrub: ScrubFacts) -> TaskState {
    match scrub {
        ScrubFacts { running: true, .. } => TaskState::Running,
        ScrubFacts { paused: true, .. } => TaskState::Paused,
        ScrubFacts { stopped: true, .. } => TaskState::Stopped,
        ScrubFacts { finished: true, .. } => TaskState::Done,
        _ => TaskState::Idle,
    }
}

/// Merges the scrubs of all nodes into one report. `None` stands for a node that did not answer.
fn scrub_report(nodes: impl Iterator<Item = (String, Option<ScrubFacts>)>) -> TaskReport {
    let mut report = TaskReport {
        schema_version: SCHEMA_VERSION,
        task: "scrub".into(),
        ..TaskReport::default()
    };
    let mut all_done = true;
    for (name, facts) in nodes {
        let Some(scrub) = facts else {
            all_done = false;
            report.lines.push(format!("{name}: no answer"));
            continue;
        };
        if scrub.diskless {
            report.lines.push(format!("{name}: no disk to scrub"));
            continue;
        }

        let state = state_of(scrub);
        all_done &= state == TaskState::Done;
        report.state = report.state.max(state);
        report.done += scrub.looked;
        report.total += scrub.blocks;
        report.found += scrub.repaired + scrub.unrepaired;
        report.repaired += scrub.repaired;

        if state == TaskState::Idle {
            report.lines.push(format!("{name}: no scrub on record"));
            continue;
        }
        report.lines.push(format!(
            "{name}: {state}; {} of {} blocks of its copies scanned, {} of them in use and read; \
             {} copies repaired, {} damaged or not verified",
            scrub.looked, scrub.blocks, scrub.checked, scrub.repaired, scrub.unrepaired
        ));
    }

    // The lines show which nodes have finished.
    if report.state == TaskState::Done && !all_done {
        report.state = TaskState::Incomplete;
    }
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
        assert_eq!(r.lines[2], "n3: no scrub on record");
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
}
