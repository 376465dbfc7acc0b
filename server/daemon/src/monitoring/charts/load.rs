//! Turns the counters of all nodes into the throughput and the latency of the cluster. Pure.

use cluster::shell::meter::Reading;
use cluster::{NodeId, VecMap};
use node::LoadCounters;
use serde::{Deserialize, Serialize};

/// The load of the cluster in one step of a chart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LoadSample {
    read_bytes_s: u64,
    written_bytes_s: u64,
    /// `None` if no `fsync` has ended.
    fsync_median_us: Option<u64>,
    fsync_p99_us: Option<u64>,
}

/// The work of all nodes in one or more rounds of equal length.
#[derive(Default)]
pub(super) struct Interval {
    rounds: u64,
    /// The sums of the rates of these rounds.
    read_bytes_s: f64,
    written_bytes_s: f64,
    fsyncs: Reading,
}

impl Interval {
    pub(super) fn append(&mut self, later: &Interval) {
        self.rounds += later.rounds;
        self.read_bytes_s += later.read_bytes_s;
        self.written_bytes_s += later.written_bytes_s;
        self.add_fsyncs(&later.fsyncs);
    }

    fn add_fsyncs(&mut self, more: &Reading) {
        let times = &mut self.fsyncs.times;
        times.resize(times.len().max(more.times.len()), 0);
        for (sum, count) in times.iter_mut().zip(&more.times) {
            *sum = sum.saturating_add(*count);
        }
    }

    pub(super) fn sample(&self) -> LoadSample {
        let rounds = self.rounds.max(1) as f64;
        let has_fsyncs = self.fsyncs.count() > 0;
        let within_us = |share| has_fsyncs.then(|| (1000.0 * self.fsyncs.within_ms(share)) as u64);
        LoadSample {
            read_bytes_s: (self.read_bytes_s / rounds) as u64,
            written_bytes_s: (self.written_bytes_s / rounds) as u64,
            fsync_median_us: within_us(0.5),
            fsync_p99_us: within_us(0.99),
        }
    }
}

/// Remembers the counters of the previous round.
#[derive(Default)]
pub(super) struct LoadMeter {
    previous: Option<VecMap<NodeId, LoadCounters>>,
}

impl LoadMeter {
    /// Returns the work since the previous round. `None` if either round has no counters.
    pub(super) fn advance(
        &mut self,
        counters: Option<VecMap<NodeId, LoadCounters>>,
    ) -> Option<Interval> {
        let previous = std::mem::replace(&mut self.previous, counters)?;
        let mut interval = Interval {
            rounds: 1,
            ..Interval::default()
        };

        let at_start = LoadCounters::default();
        for (node, now) in self.previous.as_ref()? {
            // The counters of a node that was silent may cover any time.
            let Some(mut earlier) = previous.get(node) else {
                continue;
            };
            if now.uptime_ms < earlier.uptime_ms {
                earlier = &at_start;
            }

            let seconds = (now.uptime_ms - earlier.uptime_ms).max(1000) as f64 / 1000.0;
            let rate = |now: u64, earlier: u64| now.saturating_sub(earlier) as f64 / seconds;
            interval.read_bytes_s += rate(now.read_bytes, earlier.read_bytes);
            interval.written_bytes_s += rate(now.written_bytes, earlier.written_bytes);
            interval.add_fsyncs(&now.fsyncs.since(&earlier.fsyncs));
        }
        Some(interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The uptime in seconds and the written bytes of each node.
    fn round(nodes: &[(u64, u64)]) -> Option<VecMap<NodeId, LoadCounters>> {
        let counters = nodes.iter().map(|&(uptime_s, written_bytes)| LoadCounters {
            uptime_ms: 1000 * uptime_s,
            written_bytes,
            ..LoadCounters::default()
        });
        Some((1..).map(NodeId).zip(counters).collect())
    }

    #[test]
    fn restarts_and_absences_cause_no_spikes() {
        let mut meter = LoadMeter::default();
        let mut written = |counters| Some(meter.advance(counters)?.sample().written_bytes_s);
        assert_eq!(written(round(&[(100, 9000), (500, 7000)])), None);
        assert_eq!(written(round(&[(110, 9100), (510, 7200)])), Some(30));
        assert_eq!(written(round(&[(120, 9200), (5, 100)])), Some(30));
        assert_eq!(written(round(&[(130, 9300)])), Some(10));
        assert_eq!(written(round(&[(140, 9400), (25, 1 << 30)])), Some(10));
        assert_eq!(written(None), None);
        assert_eq!(written(round(&[(900, 1 << 30)])), None);
    }
}
