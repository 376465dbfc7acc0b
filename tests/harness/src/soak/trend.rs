//! Tells a leak from noise, from a warm-up and from a single step.
//!
//! Only the second half of a run counts. It is cut into windows, and each window has a level: the
//! median of its samples. A leak lifts most windows above the one before them, and it shows in both
//! the third and the last quarter of the run.

/// The number of windows. The median of their five differences ignores two steps.
const WINDOWS: usize = 6;
/// The median of fewer samples would follow a single peak.
const WINDOW_SAMPLES_MIN: usize = 3;

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// How much a figure has grown steadily during the second half of a run. `samples` has times and
/// values, sorted by time. `None` if there are too few samples.
#[must_use]
pub fn growth(samples: &[(f64, f64)]) -> Option<f64> {
    let first = samples.first()?.0;
    let last = samples.last()?.0;
    let half = &samples[samples.partition_point(|(time, _)| *time < first.midpoint(last))..];
    if half.len() < WINDOWS * WINDOW_SAMPLES_MIN {
        return None;
    }

    let window = |at: usize| &half[at * half.len() / WINDOWS..(at + 1) * half.len() / WINDOWS];
    let levels: Vec<f64> = (0..WINDOWS)
        .map(|at| median(window(at).iter().map(|(_, value)| *value).collect()))
        .collect();
    let usual = median(levels.windows(2).map(|pair| pair[1] - pair[0]).collect());
    let quarters = levels
        .chunks(WINDOWS / 2)
        .map(|quarter| (quarter[quarter.len() - 1] - quarter[0]) / (quarter.len() - 1) as f64);
    Some(quarters.fold(usual, f64::min) * WINDOWS as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::prng::Prng;

    /// The growth of two hours of a figure in MiB, by the minute. It has 40 MiB of noise, and some
    /// peaks of 500 MiB.
    fn noisy(seed: u64, figure: impl Fn(f64) -> f64) -> f64 {
        let mut rng = Prng::new(seed);
        let mut noise = || rng.below(40) as f64 + if rng.below(20) == 0 { 500.0 } else { 0.0 };
        let samples: Vec<_> = (0..720)
            .map(|at| f64::from(at) / 6.0)
            .map(|minute| (minute, figure(minute) + noise()))
            .collect();
        growth(&samples).unwrap()
    }

    #[test]
    fn a_planted_leak_is_found() {
        for seed in 0..50 {
            let found = noisy(seed, |minute| 400.0 + 1.7 * minute);
            assert!((60.0..130.0).contains(&found), "seed {seed}: {found}");
        }
    }

    #[test]
    fn a_leak_below_a_sawtooth_is_found() {
        assert!(noisy(1, |minute| 1.7 * minute + 20.0 * (minute % 5.0)) > 60.0);
    }

    #[test]
    fn noise_warm_up_and_steps_pass() {
        let figures: [fn(f64) -> f64; 5] = [
            |_| 400.0,
            |minute| (10.0 * minute).min(600.0),
            |minute| 600.0 * (1.0 - (-minute / 12.0).exp()),
            |minute| if minute < 87.0 { 400.0 } else { 900.0 },
            |minute| 20.0 * (minute % 5.0),
        ];
        for (at, figure) in figures.into_iter().enumerate() {
            for seed in 0..50 {
                let found = noisy(seed, figure);
                assert!(found < 32.0, "figure {at}, seed {seed}: {found}");
            }
        }
    }

    #[test]
    fn few_samples_give_no_verdict() {
        assert_eq!(growth(&[]), None);
        assert_eq!(growth(&[(0.0, 1.0), (1.0, 2.0), (2.0, 3.0)]), None);
    }
}
