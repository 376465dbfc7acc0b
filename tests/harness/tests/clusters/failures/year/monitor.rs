//! Looks at the cluster throughout the year: at its mails, its snapshots, its slow calls, and the
//! memory of its daemons.

use super::alerts::MAILS;
use super::{LOOK_PAUSE, NODES, PATIENCE, Year, snapshots};
use harness::LATE;
use harness::cluster::clock;
use harness::load::Call;
use harness::load::watch::Watch;
use harness::soak::usage::{self, HEADER, Sample, WARM_RUN};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The file in the cluster's directory that gets the samples.
pub(super) const SAMPLES: &str = "samples.csv";
const SAMPLE_PAUSE: Duration = Duration::from_secs(10);
/// From this age of a call on, the monitor reads the status of its node.
const SUSPECT_TIME: Duration = Duration::from_secs(5);

impl Year {
    pub(super) fn monitor(&self, length: Duration, is_over: impl Fn() -> bool) {
        let begun = clock();
        let mut csv = File::create(self.cluster.dir().join(SAMPLES)).expect("a file");
        writeln!(csv, "{HEADER}").expect("space for the samples");
        let mut samples = BTreeMap::<usize, Vec<Sample>>::new();
        let mut sampled = begun;
        let mut watch = Watch::default();

        while !is_over() {
            std::thread::sleep(LOOK_PAUSE);
            let mails = fs::read_to_string(self.cluster.dir().join(MAILS)).expect("the mails");
            self.inbox.lock().read(&mails, &self.journal);
            self.watch_calls(&mut watch);
            if clock() < sampled + SAMPLE_PAUSE {
                continue;
            }

            sampled = clock();
            let report = self.report(3, snapshots::LIST).unwrap_or_default();
            if report["snapshots"].is_array() {
                self.schedule.lock().see(&report, &self.journal);
            }
            let nodes = self.nodes.lock().clone();
            for node in nodes {
                let sample = Sample::take(&self.cluster, node, clock().saturating_sub(begun));
                if let Some(sample) = sample.filter(|_| !self.has_rebooted.load(Ordering::SeqCst)) {
                    writeln!(csv, "{}", sample.line(node)).expect("space for the samples");
                    samples.entry(node).or_default().push(sample);
                }
            }
        }

        for node in self.nodes.lock().iter() {
            let own = samples.remove(node).unwrap_or_default();
            self.judge_use(*node, &own, length);
        }
    }

    /// Each call must end, and `status` must not be content beside one that makes no progress.
    fn watch_calls(&self, watch: &mut Watch) {
        // The load would keep all its calls otherwise.
        drop(self.load.take_calls());
        let age = |call: &Call| call.ended.saturating_sub(call.begun);
        let mut suspects = self.load.open_calls();
        suspects.retain(|call| age(call) >= SUSPECT_TIME);

        for node in BTreeSet::from_iter(suspects.iter().map(|call| call.node)) {
            let status = self.cluster.status(node);
            if let Some(what) = watch.judge(node, status.as_ref(), &self.load.open_calls()) {
                self.journal.find(&what);
            }
        }

        if let Some(Call { node, what, .. }) = suspects.iter().find(|call| age(call) > PATIENCE) {
            self.journal
                .find(&format!("{LATE}n{node}: {what} never ends"));
            // Only the end of its daemon frees the call.
            self.load.give_up();
            let dir = self.cluster.dir().display().to_string();
            for node in NODES {
                let kill = ["dev", "--dir", &dir, "kill", &node.to_string()];
                drop(self.cluster.pulsar(node, &kill));
            }
        }
    }

    fn judge_use(&self, node: usize, samples: &[Sample], length: Duration) {
        if !usage::is_one_daemon(samples) {
            self.journal
                .find(&format!("the daemon of n{node} has ended by itself"));
        }

        for trend in usage::trends(samples) {
            let name = trend.name;
            let verdict = match trend.growth {
                Some(growth) => format!("n{node}: {name} has grown by {growth:.1}"),
                None => format!("n{node}: the samples are too few to judge {name}"),
            };
            if trend.is_leak() || trend.growth.is_none() && length >= WARM_RUN {
                self.journal.find(&verdict);
            } else if name.contains("heap") {
                self.journal.say(&verdict);
            }
        }
    }
}
