//! Exchanges the nodes' reports while one of them has lost its Raft state, and acts on the verdict.
//!
//! Excludes: the verdict itself (`raft::lost`).

use super::RaftTask;
use crate::raft::RaftWire;
use crate::raft::lost::{Report, Verdict, judge};
use cluster::config::Command;
use cluster::ids::NodeId;
use cluster::node::LostState;
use cluster::time::Instant;
use cluster::{VecMap, VecSet};

/// A node counts as silent when it has missed this many reports.
const REPORTS_MISSED: u32 = 5;

/// The last report of another node.
pub(super) struct HeardReport {
    report: Report,
    came: Instant,
}

impl RaftTask {
    pub(super) fn take_report(&mut self, from: NodeId, report: Report) {
        if report.is_lost() {
            self.core.forget_lineage_of(from);
        }
        let came = self.shared.clock.now();
        self.reports.insert(from, HeardReport { report, came });
    }

    pub(super) fn forget_old_reports(&mut self, now: Instant) {
        let lifetime = self.shared.timing().retry * REPORTS_MISSED;
        self.reports
            .retain(|_, heard| now.since(heard.came) < lifetime);
    }

    /// While any node has lost its Raft state, sends this node's report and judges all reports.
    pub(super) fn compare_reports(&mut self) -> Option<LostState> {
        let me = self.shared.me;
        let own = self.core.report(&self.disks);
        let others = self
            .reports
            .iter()
            .map(|(node, heard)| (*node, heard.report.clone()));
        let reports: VecMap<NodeId, Report> = others.chain([(me, own.clone())]).collect();
        if !reports.values().any(Report::is_lost) {
            return None;
        }

        self.send_report(&own, &reports);

        let stored = &self.core.machine().config;
        let config = if stored.nodes.is_empty() {
            self.disks.config.as_ref()
        } else {
            Some(stored)
        };
        match judge(config, &reports) {
            Verdict::Wait(lost_state) => return Some(lost_state),
            Verdict::Refound(first) if first == me => {
                tracing::warn!(
                    "no node has a usable raft.redb, and all disks agree: the cluster continues \
                     from the disks"
                );
                self.core.refound(self.disks.config.clone()?, &reports);
            }
            Verdict::Refound(_) | Verdict::Readmit => {}
        }

        None
    }

    /// Sends this node's report to each node that it knows or has a report of.
    fn send_report(&self, own: &Report, reports: &VecMap<NodeId, Report>) {
        let stored = &self.core.machine().config;
        let first_known = self.shared.peers.keys().filter(|_| stored.nodes.is_empty());
        let known: VecSet<NodeId> = stored
            .nodes
            .keys()
            .chain(first_known)
            .chain(reports.keys())
            .copied()
            .collect();
        let others = known.into_iter().filter(|node| *node != self.shared.me);
        let messages = others.map(|node| (node, RaftWire::Report(own.clone())));
        self.send(messages.collect());
    }

    /// Whether a request must wait. A node whose disks know more than this store would forget that
    /// if this store readmitted it.
    pub(super) fn holds_back(&self, command: &Command) -> bool {
        let knows_more =
            |heard: &HeardReport| heard.report.rank() > Some(self.core.machine().config.rank());
        if let Command::MemoryLost { node, .. } = command
            && self.reports.get(node).is_some_and(knows_more)
        {
            return true;
        }
        self.shared.membership.lock().holds_back(command)
    }
}
