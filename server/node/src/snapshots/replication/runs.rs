//! Knows the runs of replications that are under way, and when each has last made progress.
//!
//! The configuration has only the runs that have ended, so it cannot show one that stalls.

use crate::snapshots::SnapshotTopic;
use cluster::FsId;
use parking_lot::Mutex;
use reports::status::facts::{NodeFacts, RunFacts};
use reports::status::node_name;
use reports::transfer::RunStatus;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// A run counts as stalled after this time without progress.
const STALLED_AFTER: Duration = Duration::from_secs(20);

/// The last progress of long work, and the side for which it waits.
#[derive(Debug)]
pub struct Pulse {
    moved: Instant,
    /// Whether the work waits for the link or the receiver, and not for this cluster.
    pub waits_for_target: bool,
}

impl Default for Pulse {
    fn default() -> Self {
        Pulse {
            moved: Instant::now(),
            waits_for_target: false,
        }
    }
}

impl Pulse {
    /// Notes that the work has made progress.
    pub fn beat(&mut self) {
        self.moved = Instant::now();
    }

    /// The time since the last progress, if that is long enough to count as a stall.
    pub fn stalled_for(&self) -> Option<Duration> {
        Some(self.moved.elapsed()).filter(|time| *time >= STALLED_AFTER)
    }
}

/// A run of this daemon. All nodes can see it for as long as it lives.
#[derive(Debug)]
pub struct OwnRun {
    fs: FsId,
    target: String,
    began: Instant,
    pulse: Arc<Mutex<Pulse>>,
}

impl SnapshotTopic {
    /// Shows a run or a comparison of a replication in the status, for as long as the result lives.
    pub fn announce_run(&self, fs: FsId, target: &str, pulse: Arc<Mutex<Pulse>>) -> Arc<OwnRun> {
        pulse.lock().beat();
        let run = Arc::new(OwnRun {
            fs,
            target: target.into(),
            began: Instant::now(),
            pulse,
        });

        let mut runs = self.runs.lock();
        // Forget the runs that have ended.
        runs.retain(|run| run.strong_count() > 0);
        runs.push(Arc::downgrade(&run));
        run
    }

    /// Describes the runs of replications that this daemon has under way.
    pub(crate) fn own_runs(&self) -> Vec<RunFacts> {
        let node = node_name(&self.base.config(), self.base.cluster.local());
        let describe = |run: Arc<OwnRun>| {
            let pulse = run.pulse.lock();
            let status = RunStatus {
                node: node.clone(),
                running_s: run.began.elapsed().as_secs(),
                stalled_s: pulse.stalled_for().map(|time| time.as_secs()),
                waits_for_target: pulse.waits_for_target,
            };
            RunFacts {
                fs: run.fs,
                target: run.target.clone(),
                status,
            }
        };
        let runs = self.runs.lock();
        runs.iter()
            .filter_map(Weak::upgrade)
            .map(describe)
            .collect()
    }

    /// The runs of replications on this node, and on all others that answer.
    pub async fn runs_under_way(&self) -> Vec<RunFacts> {
        let config = self.base.config();
        let has_replications = config
            .snapshots
            .values()
            .any(|snapshots| !snapshots.replicas.is_empty());
        if !has_replications {
            return Vec::new();
        }

        let mut others = Vec::from_iter(config.up());
        others.retain(|node| *node != self.base.cluster.local());
        let mut runs = self.own_runs();
        for (_, facts) in self.base.ask::<NodeFacts>(&others, ()).await {
            runs.extend(facts.snapshots.runs);
        }
        runs
    }
}
