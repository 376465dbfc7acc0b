//! A bounded series of samples, with at most one in each step of time. Pure.
//!
//! Invariant: a new sample pushes out at most one other, so a clock that jumps wipes nothing.

use serde::{Deserialize, Serialize};

/// How many samples a series keeps, and how far apart.
#[derive(Clone, Copy)]
pub(super) struct Resolution {
    step_s: u64,
    pub span_s: u64,
}

impl Resolution {
    pub(super) const fn new(step_s: u64, span_s: u64) -> Resolution {
        Resolution { step_s, span_s }
    }

    pub(super) fn step_of(self, time_s: u64) -> u64 {
        time_s / self.step_s
    }

    pub(super) fn rest_of_step_s(self, time_s: u64) -> u64 {
        self.step_s - time_s % self.step_s
    }
}

/// Samples in the order of their times, which are seconds since 1970.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Series<T> {
    samples: Vec<(u64, T)>,
}

impl<T: Copy> Series<T> {
    /// Adds a sample, which replaces another one in its step.
    pub(super) fn put(&mut self, resolution: Resolution, now_s: u64, value: T) {
        let samples = &mut self.samples;
        let step = resolution.step_of(now_s);
        match samples.binary_search_by_key(&step, |(time_s, _)| resolution.step_of(*time_s)) {
            Ok(index) => samples[index] = (now_s, value),
            Err(index) => samples.insert(index, (now_s, value)),
        }

        if samples.len() as u64 > resolution.span_s / resolution.step_s {
            let distance_s = |index: &usize| samples[*index].0.abs_diff(now_s);
            let farthest = [0, samples.len() - 1].into_iter().max_by_key(distance_s);
            samples.remove(farthest.unwrap_or_default());
        }
    }

    /// The samples of the last seconds.
    pub(super) fn within(&self, span_s: u64, now_s: u64) -> impl Iterator<Item = (u64, T)> {
        let times = now_s.saturating_sub(span_s)..=now_s;
        let all = self.samples.iter().copied();
        all.filter(move |(time_s, _)| times.contains(time_s))
    }

    /// The samples of the whole span. A step without a sample ends a line.
    pub(super) fn lines(&self, resolution: Resolution, now_s: u64) -> Vec<Vec<(u64, T)>> {
        let samples = Vec::from_iter(self.within(resolution.span_s, now_s));
        let are_neighbours = |earlier: &(u64, T), later: &(u64, T)| {
            resolution.step_of(later.0) <= resolution.step_of(earlier.0) + 1
        };
        samples.chunk_by(are_neighbours).map(Vec::from).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Resolution = Resolution::new(10, 60);

    fn series_at(times_s: &[u64]) -> Series<()> {
        let mut series = Series::default();
        for time_s in times_s {
            series.put(MINUTE, *time_s, ());
        }
        series
    }

    fn times(series: &Series<()>, now_s: u64) -> Vec<Vec<u64>> {
        let times_of = |line: Vec<(u64, ())>| line.iter().map(|(time_s, ())| *time_s).collect();
        let lines = series.lines(MINUTE, now_s);
        lines.into_iter().map(times_of).collect()
    }

    #[test]
    fn a_missed_step_is_a_gap() {
        let series = series_at(&[100, 110, 119, 130, 140]);
        assert_eq!(times(&series, 140), [[100, 119], [130, 140]]);
    }

    #[test]
    fn a_jump_costs_one_sample() {
        for wrong_s in [5, 4_000_000_000] {
            let series = series_at(&[500, 510, 520, 530, 540, 550, wrong_s, 560]);
            assert_eq!(series.samples.len(), 6);
            assert_eq!(times(&series, 560).concat().len(), 6);
        }
    }
}
