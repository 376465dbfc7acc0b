//! Rates and latencies from two readings of a node's counters, for `pulsar top` and the status
//! page.

use cluster::shell::meter::Reading;
use reports::answer::Work;
use reports::status::SCHEMA_VERSION;
use serde::Serialize;

/// The activity between two readings.
#[derive(Debug, Serialize)]
pub struct Report {
    /// See [`SCHEMA_VERSION`].
    pub schema_version: u32,
    /// Name of the node.
    pub node: String,
    /// The time between the readings.
    pub seconds: f64,
    /// The kinds of work that the node has done.
    pub work: Vec<Row>,
    /// The nodes that have waited for each other.
    pub waits: Vec<Waited>,
}

/// One kind of work.
#[derive(Debug, Serialize)]
pub struct Row {
    /// The layer that does it.
    pub layer: String,
    /// Its name within the layer.
    pub name: String,
    /// How often it happens in a second.
    pub per_s: f64,
    /// The bytes that it moves in a second.
    pub bytes_per_s: f64,
    /// Half of the calls take at most this long.
    pub median_ms: f64,
    /// 99 % of the calls take at most this long.
    pub p99_ms: f64,
    /// The average number of calls in flight.
    pub at_once: f64,
}

/// The waits of one node for the tokens of another.
#[derive(Debug, Serialize)]
pub struct Waited {
    /// Name of the node.
    pub node: String,
    /// The node that had the tokens.
    pub held_by: String,
    /// How often it happens in a second.
    pub per_s: f64,
}

impl Report {
    /// Compares two readings.
    pub fn new(earlier: &Work, now: &Work) -> Report {
        // A daemon restart resets all counters to 0.
        let restarted = now.uptime_ms < earlier.uptime_ms;
        let none = Work::default();
        let earlier = if restarted { &none } else { earlier };
        let seconds = (now.uptime_ms - earlier.uptime_ms).max(1) as f64 / 1000.0;
        let row = |now: &Reading| {
            let same = earlier
                .meters
                .iter()
                .find(|m| (&m.layer, &m.name) == (&now.layer, &now.name));
            let grown = now.since(same.unwrap_or(&Reading::default()));

            // A call that hangs adds time, but no count.
            (grown.count() > 0 || grown.nanos > 0).then(|| Row {
                layer: now.layer.clone(),
                name: now.name.clone(),
                per_s: grown.count() as f64 / seconds,
                bytes_per_s: grown.bytes as f64 / seconds,
                median_ms: grown.within_ms(0.5),
                p99_ms: grown.within_ms(0.99),
                at_once: grown.nanos as f64 / 1e9 / seconds,
            })
        };

        // The counts of a node that has answered only once say nothing about this interval.
        let waits = now
            .waits
            .iter()
            .filter(|_| now.asked == earlier.asked)
            .filter_map(|now| {
                let same = earlier
                    .waits
                    .iter()
                    .find(|w| (&w.node, &w.held_by) == (&now.node, &now.held_by));
                let grown = now.times.saturating_sub(same.map_or(0, |w| w.times));
                let per_s = grown as f64 / seconds;
                (grown > 0).then(|| Waited {
                    node: now.node.clone(),
                    held_by: now.held_by.clone(),
                    per_s,
                })
            });

        Report {
            schema_version: SCHEMA_VERSION,
            node: now.node.clone(),
            seconds,
            work: now.meters.iter().filter_map(row).collect(),
            waits: waits.collect(),
        }
    }
}
