//! Lets the nodes read their disks before the cluster relies on these alone.
//!
//! Invariants:
//! - A check reports a disk as failed only when the configuration has it out of service. The copies
//!   of a node that stops afterwards therefore stay current.
//! - A check ends within [`PROBE_TIME_MAX`], and waits for no node that is down.

use crate::base::find_node;
use crate::base::questions::ProbeReply;
use crate::base::waits::until;
use crate::disks::DiskTopic;
use cluster::config::{Drainee, MemberState};
use cluster::{Config, DiskId, NodeId, VecMap, VecSet};
use failure::Outcome;
use reports::answer::{DrainTarget, ProbeScope};
use reports::events::Kind;
use reports::rules::limits::PROBE_TIME_MAX;
use reports::status::drives::{Doubt, doubt_about};
use reports::status::{Problem, Severity};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How long a node waits for its disks. In this time a drive spins up, or exceeds the default of
/// `disk_timeout_s`.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(40);
/// The interval between two looks at the configuration and the lease.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The disks on which the cluster would rely if a node or a disk were absent: those with the other
/// current copies of its mirrors. For a mirror without such a copy, it names the failed disks that
/// should have had one.
fn relied_on_without(config: &Config, absent: Drainee) -> VecSet<DiskId> {
    let mut disks = VecSet::new();
    for mirror in config.mirrors.values() {
        let copies = mirror.members.iter();
        let current = copies.filter(|copy| copy.state == MemberState::InSync);
        let (going, staying): (Vec<_>, Vec<_>) = current
            .map(|copy| copy.disk)
            .partition(|disk| config.covers(absent, *disk));
        if going.is_empty() {
            continue;
        }

        if staying.is_empty() {
            let all = mirror.members.iter().map(|copy| copy.disk);
            let others = all.filter(|disk| !config.covers(absent, *disk));
            disks.extend(others.filter(|disk| has_dropped_out(config, *disk)));
        }
        disks.extend(staying);
    }
    disks
}

fn has_dropped_out(config: &Config, disk: DiskId) -> bool {
    config.disks.get(&disk).is_some_and(|disk| disk.is_out())
}

impl DiskTopic {
    /// Tests the data disks and the system disks of the running nodes, and describes each one that
    /// has not proved to work.
    pub async fn probe_disks(self: &Arc<Self>, scope: &ProbeScope) -> Outcome<Vec<Problem>> {
        let (of_data, of_saves) =
            tokio::join!(biased; self.probe_data_disks(scope), self.health.probe_saves(scope));
        Ok([of_data?, of_saves].concat())
    }

    /// Lets each node read its disks in the scope, and describes those that have not proved to
    /// work. Before a stop or a drain, the scope has the disks on which the cluster will then rely.
    async fn probe_data_disks(self: &Arc<Self>, scope: &ProbeScope) -> Outcome<Vec<Problem>> {
        let config = self.base.config();
        let without = |absent| relied_on_without(&config, absent);
        let disks = match scope {
            ProbeScope::All => config.disks.keys().copied().collect(),
            ProbeScope::Stop => without(Drainee::Node(self.base.cluster.local())),
            ProbeScope::Drain(DrainTarget::Disk(disk)) => without(Drainee::Disk(DiskId(*disk))),
            ProbeScope::Drain(DrainTarget::Node(name)) => {
                let (node, _) = find_node(&config, name)?;
                without(Drainee::Node(node))
            }
        };

        let mut doubts = Vec::new();
        let mut by_node = VecMap::<NodeId, Vec<DiskId>>::new();
        for disk in disks {
            if config.serves(disk) {
                let node = config.disks[&disk].node;
                by_node.entry(node).or_default().push(disk);
            } else if *scope != ProbeScope::All && has_dropped_out(&config, disk) {
                doubts.push((disk, Doubt::AlreadyOut));
            }
        }

        let mut checks = JoinSet::new();
        for (node, disks) in by_node {
            checks.spawn(self.clone().doubts_on(node, disks));
        }
        doubts.extend(checks.join_all().await.concat());
        doubts.sort_by_key(|(disk, _)| *disk);
        if *scope != ProbeScope::All {
            // The other nodes may be stopping too, which says nothing about their disks.
            doubts.retain(|(disk, _)| self.base.reaches(config.disks[disk].node));
        }

        let inventory = self.inventory.lock();
        let describe = |(disk, doubt)| doubt_about(disk, doubt, &config, &inventory);
        Ok(doubts.into_iter().map(describe).collect())
    }

    /// The check for a stop or a restart that nobody can decline. Its findings become events.
    pub async fn probe_before_stop(self: &Arc<Self>) {
        let doubts = self.probe_disks(&ProbeScope::Stop).await;
        for doubt in doubts.unwrap_or_default() {
            let is_bad = doubt.level != Severity::Ok;
            self.base
                .events
                .add(Kind::Daemon, is_bad, doubt.what.clone());
        }
    }

    /// Asks a node to read these disks, until each one works or is out of service, or the time is
    /// up. Returns those that have not proved to work, each with the reason.
    async fn doubts_on(
        self: Arc<Self>,
        node: NodeId,
        mut disks: Vec<DiskId>,
    ) -> Vec<(DiskId, Doubt)> {
        let check = async {
            // A failed disk stays in the list until this node's configuration knows of the failure.
            loop {
                let mut replies = self
                    .base
                    .ask_within::<ProbeReply>(&[node], disks.clone(), PROBE_TIME_MAX)
                    .await;
                let reply = replies.remove(&node).unwrap_or_default();
                disks.retain(|disk| !reply.working.contains(disk));
                if disks.iter().all(|disk| self.is_out(*disk)) {
                    return Doubt::Failed;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let doubt = tokio::select! {
            biased;
            () = until(|| !self.base.reaches(node)) => Doubt::Unanswered,
            doubt = timeout(PROBE_TIME_MAX, check) => doubt.unwrap_or(Doubt::Unanswered),
        };

        let doubt_of = |disk| {
            if self.is_out(disk) {
                Doubt::Failed
            } else {
                doubt
            }
        };
        disks
            .into_iter()
            .map(|disk| (disk, doubt_of(disk)))
            .collect()
    }

    /// Whether a disk is out of service, or no longer in the cluster.
    fn is_out(&self, disk: DiskId) -> bool {
        self.base
            .config()
            .disks
            .get(&disk)
            .is_none_or(|disk| disk.is_out())
    }

    /// Reads those of these disks that this node has, all at once, and replies with the working
    /// ones. An empty list asks for a trial write to the system disk instead.
    pub(crate) async fn answer_probe(self: Arc<Self>, disks: Vec<DiskId>) -> ProbeReply {
        if disks.is_empty() {
            return self.health.answer_trial().await;
        }

        let mut probes = JoinSet::new();
        for (id, disk) in &self.base.config().disks {
            if disk.node == self.base.cluster.local() && disks.contains(id) {
                probes.spawn(self.clone().if_working(*id));
            }
        }
        let working = probes.join_all().await.into_iter().flatten().collect();
        ProbeReply {
            working,
            save_failure: None,
        }
    }

    /// Reads a disk, and returns its id if it works and answers in time.
    async fn if_working(self: Arc<Self>, disk: DiskId) -> Option<DiskId> {
        let works = self.base.mirror.probe_fully(disk);
        tokio::select! {
            biased;
            () = until(|| self.is_out(disk)) => None,
            works = timeout(ANSWER_TIME_MAX, works) => works.ok()?.then_some(disk),
        }
    }
}
