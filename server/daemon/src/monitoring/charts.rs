//! Samples the load and the used space of the whole cluster, for the charts of the status page and
//! for the forecast of a full file system.
//!
//! Each node keeps samples of its own. It has none for the times at which it was down or cut off.
//!
//! Invariant: a sample reads only counters in the memory of the nodes, and no disk.

mod load;
mod series;

use crate::settings::Settings;
use crate::small_files::{Lazy, SmallFile};
use load::{Interval, LoadMeter, LoadSample};
use node::Node;
use parking_lot::Mutex;
use reports::history::ProblemSpan;
use serde::{Deserialize, Serialize};
use series::{Resolution, Series};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The file in the state directory.
const FILE: &str = "charts.json";
/// The interval between two writes to the state directory.
const SAVE_EVERY: Duration = Duration::from_secs(600);
const DAY_S: u64 = 86_400;

const LOAD_HOUR: Resolution = Resolution::new(10, 3600);
const LOAD_DAY: Resolution = Resolution::new(300, DAY_S);
/// With these samples, a new cluster has a chart of its space within minutes.
const SPACE_HOUR: Resolution = Resolution::new(30, 3600);
const SPACE_MONTH: Resolution = Resolution::new(3600, 30 * DAY_S);

/// The pace of growth is an average over at most this time, so that it includes a weekend.
const PACE_SPAN_MAX_S: u64 = 7 * DAY_S;
/// Samples of a shorter time say nothing about days.
const PACE_SPAN_MIN_S: u64 = 3 * 3600;
/// The chart shows only the largest file systems.
const FILESYSTEMS_SHOWN: usize = 4;
/// The charts mark only the newest problems.
const PROBLEMS_SHOWN: usize = 200;

/// The used bytes of one file system.
#[derive(Clone, Default, Serialize, Deserialize)]
struct SpaceSeries {
    hour: Series<u64>,
    month: Series<u64>,
}

/// All samples, as the file has them.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Samples {
    load_hour: Series<LoadSample>,
    load_day: Series<LoadSample>,
    /// By the id of the file system, so that a new name keeps its past.
    space: BTreeMap<u32, SpaceSeries>,
}

/// The lines of a chart. A gap ends a line, and each point has its time in seconds since 1970.
type Lines<T> = Vec<Vec<(u64, T)>>;

/// The used bytes of one file system, for the page.
#[derive(Serialize)]
struct SpaceChart {
    name: String,
    growth_bytes_per_day: Option<u64>,
    lines: Lines<u64>,
}

/// The data of the charts. Anybody may read it.
#[derive(Serialize)]
pub(crate) struct ChartData {
    now_s: u64,
    hour: Lines<LoadSample>,
    day: Lines<LoadSample>,
    space: Vec<SpaceChart>,
    problems: Vec<ProblemSpan>,
}

/// The samples of this node.
pub(crate) struct Charts {
    node: Arc<Node>,
    file: SmallFile<Lazy>,
    samples: Mutex<Samples>,
}

impl SpaceSeries {
    fn growth_bytes_per_day(&self, now_s: u64) -> Option<u64> {
        let recent = Vec::from_iter(self.month.within(PACE_SPAN_MAX_S, now_s));
        let (first_s, first_bytes) = recent.first()?;
        let (last_s, last_bytes) = recent.last()?;
        let span_s = last_s - first_s;
        if span_s < PACE_SPAN_MIN_S {
            return None;
        }

        let grown_bytes = last_bytes.saturating_sub(*first_bytes);
        Some((grown_bytes as f64 * DAY_S as f64 / span_s as f64) as u64)
    }

    /// The coarse samples, up to the time at which the fine ones begin.
    fn lines(&self, now_s: u64) -> Lines<u64> {
        let fine = self.hour.lines(SPACE_HOUR, now_s);
        let Some(&first) = fine.first().and_then(|line| line.first()) else {
            return self.month.lines(SPACE_MONTH, now_s);
        };

        let (first_s, first_bytes) = first;
        let mut coarse = self.month.clone();
        coarse.put(SPACE_MONTH, first_s, first_bytes);
        let mut lines = coarse.lines(SPACE_MONTH, now_s);
        for line in &mut lines {
            line.retain(|(time_s, _)| *time_s <= first_s);
        }
        lines.retain(|line| !line.is_empty());
        lines.extend(fine);
        lines
    }
}

impl Charts {
    /// Continues the samples of the previous daemon. This blocks.
    pub(crate) fn load(node: &Arc<Node>, settings: &Settings, cluster: [u8; 16]) -> Arc<Charts> {
        let file = SmallFile::lazy(settings, cluster, FILE);
        let stored = file.load::<Samples>().into_iter();
        let now_s = node.base.record_date_s();
        let newest = stored.max_by_key(|samples| {
            let times = samples.load_hour.within(u64::MAX, now_s);
            times.last().map(|(time_s, _)| time_s)
        });
        Arc::new(Charts {
            node: node.clone(),
            file,
            samples: Mutex::new(newest.unwrap_or_default()),
        })
    }

    /// Runs until the node stops.
    pub(crate) async fn keep(self: Arc<Self>) {
        let contents = || self.samples.lock().clone();
        tokio::join!(
            self.file.keep(&self.node, SAVE_EVERY, contents),
            self.sample_load(),
            self.sample_space(),
        );
    }

    /// Waits for the next step, and returns the date.
    async fn next_step(&self, resolution: Resolution) -> u64 {
        let rest_s = resolution.rest_of_step_s(self.node.base.record_date_s());
        tokio::time::sleep(Duration::from_secs(rest_s)).await;
        self.node.base.record_date_s()
    }

    async fn sample_load(&self) {
        let mut meter = LoadMeter::default();
        let mut day_step = None;
        let mut in_day_step = Interval::default();
        loop {
            let now_s = self.next_step(LOAD_HOUR).await;
            let Some(interval) = meter.advance(self.node.health.load_of_all().await) else {
                continue;
            };

            if day_step.replace(LOAD_DAY.step_of(now_s)) != Some(LOAD_DAY.step_of(now_s)) {
                in_day_step = Interval::default();
            }
            in_day_step.append(&interval);

            let mut samples = self.samples.lock();
            samples.load_hour.put(LOAD_HOUR, now_s, interval.sample());
            samples.load_day.put(LOAD_DAY, now_s, in_day_step.sample());
            self.file.mark_changed();
        }
    }

    async fn sample_space(&self) {
        loop {
            let now_s = self.next_step(SPACE_HOUR).await;
            let Some(used) = self.node.space.used_bytes_by_filesystem().await else {
                continue;
            };

            let mut samples = self.samples.lock();
            samples.space.retain(|id, _| used.contains_key(id));
            for (id, used_bytes) in used {
                if let Some(used_bytes) = used_bytes {
                    let series = samples.space.entry(id).or_default();
                    series.hour.put(SPACE_HOUR, now_s, used_bytes);
                    series.month.put(SPACE_MONTH, now_s, used_bytes);
                }
            }
            self.file.mark_changed();
        }
    }

    /// By how many bytes the used space of a file system has grown on an average day of the last
    /// week. It is 0 if the space has shrunk, and `None` until the samples cover a few hours.
    pub(crate) fn growth_bytes_per_day(&self, fs: &str) -> Option<u64> {
        let (id, _) = self.node.config().fs_named(fs)?;
        let now_s = self.node.base.record_date_s();
        let samples = self.samples.lock();
        samples.space.get(&id.0)?.growth_bytes_per_day(now_s)
    }

    /// The data for the page.
    pub(crate) fn data(&self) -> ChartData {
        let now_s = self.node.base.record_date_s();
        let mut problems = self.node.base.history().problem_spans(now_s);
        let oldest_s = now_s.saturating_sub(SPACE_MONTH.span_s);
        problems.retain(|span| span.ended_s.is_none_or(|ended_s| ended_s >= oldest_s));
        problems.drain(..problems.len().saturating_sub(PROBLEMS_SHOWN));

        let config = self.node.config();
        let samples = self.samples.lock().clone();
        let mut largest = Vec::new();
        for (id, fs) in &config.filesystems {
            if let Some(series) = samples.space.get(&id.0) {
                let sizes = series.month.within(SPACE_MONTH.span_s, now_s);
                largest.push((sizes.map(|(_, bytes)| bytes).max(), &fs.name, series));
            }
        }
        largest.sort_by_key(|(bytes, ..)| std::cmp::Reverse(*bytes));
        largest.truncate(FILESYSTEMS_SHOWN);

        let chart = |(_, name, series): (_, &String, &SpaceSeries)| SpaceChart {
            name: name.clone(),
            growth_bytes_per_day: self.growth_bytes_per_day(name),
            lines: series.lines(now_s),
        };
        ChartData {
            now_s,
            hour: samples.load_hour.lines(LOAD_HOUR, now_s),
            day: samples.load_day.lines(LOAD_DAY, now_s),
            space: largest.into_iter().map(chart).collect(),
            problems,
        }
    }

    /// Saves the samples, because the machine may be shutting down.
    pub(crate) async fn close(&self) {
        let samples = self.samples.lock().clone();
        self.file.close(samples).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file system that grows by one byte in a second.
    fn growing(until_s: u64) -> SpaceSeries {
        let mut series = SpaceSeries::default();
        for time_s in (0..=until_s).step_by(30) {
            series.hour.put(SPACE_HOUR, time_s, time_s);
            series.month.put(SPACE_MONTH, time_s, time_s);
        }
        series
    }

    #[test]
    fn the_pace_needs_hours_of_samples() {
        assert_eq!(growing(3600).growth_bytes_per_day(3600), None);
        let mut series = growing(DAY_S);
        assert_eq!(series.growth_bytes_per_day(DAY_S), Some(DAY_S));
        series.month.put(SPACE_MONTH, 2 * DAY_S, 0);
        assert_eq!(series.growth_bytes_per_day(2 * DAY_S), Some(0));
    }

    #[test]
    fn coarse_and_fine_samples_meet() {
        let lines = growing(20_000).lines(20_000);
        assert_eq!(lines.len(), 2);
        assert_eq!(lines[0].last(), lines[1].first());
        assert_eq!(lines[0][0], (3570, 3570));
    }
}
