//! Meters: how often something happened, how many bytes it moved, and how long it took.
//!
//! Each layer declares its meters with [`meters!`](crate::meters). They are statics, so they count
//! for the whole process, which is one node except in the simulator. `pulsar top` shows them.

use nix::time::ClockId;
use serde::{Deserialize, Serialize};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Number of latency buckets: four for each power of two, up to 67 s.
const RANGES: usize = 4 * 26;

/// Counts one kind of work.
#[derive(Debug)]
pub struct Meter {
    layer: &'static str,
    name: &'static str,
    bytes: AtomicU64,
    nanos: AtomicU64,
    /// The number of operations in flight, and the sum of their start times.
    running: AtomicU64,
    began: AtomicU64,
    /// The latency histogram: the number of operations in each bucket.
    times: [AtomicU64; RANGES],
}

/// Nanoseconds since the first call in this process.
fn clock() -> u64 {
    static START: OnceLock<u64> = OnceLock::new();
    let now = super::clock::read(ClockId::CLOCK_MONOTONIC);
    now.saturating_sub(*START.get_or_init(|| now))
}

impl Meter {
    /// Creates a meter with all counts at zero.
    pub const fn new(layer: &'static str, name: &'static str) -> Meter {
        Meter {
            layer,
            name,
            bytes: AtomicU64::new(0),
            nanos: AtomicU64::new(0),
            running: AtomicU64::new(0),
            began: AtomicU64::new(0),
            times: [const { AtomicU64::new(0) }; RANGES],
        }
    }

    /// The name of the kind of work.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Starts to time an operation. The measurement ends when the result is dropped.
    pub fn begin(&'static self) -> Running {
        let since = clock();
        self.began.fetch_add(since, Ordering::Relaxed);
        self.running.fetch_add(1, Ordering::Relaxed);
        Running { meter: self, since }
    }

    /// Counts bytes that the work has moved.
    pub fn moved(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts an operation that the caller has timed.
    pub fn ended(&self, took: Duration) {
        self.nanos.fetch_add(
            u64::try_from(took.as_nanos()).unwrap_or(u64::MAX),
            Ordering::Relaxed,
        );
        self.times[range(took)].fetch_add(1, Ordering::Relaxed);
    }

    /// The counts since the process started. The time includes operations in flight.
    pub fn read(&self) -> Reading {
        let running = self.running.load(Ordering::Relaxed);
        let under_way = running
            .saturating_mul(clock())
            .saturating_sub(self.began.load(Ordering::Relaxed));
        let ended_nanos = self.nanos.load(Ordering::Relaxed);
        Reading {
            layer: self.layer.into(),
            name: self.name.into(),
            bytes: self.bytes.load(Ordering::Relaxed),
            nanos: ended_nanos.saturating_add(under_way),
            ended_nanos,
            times: self
                .times
                .iter()
                .map(|t| t.load(Ordering::Relaxed))
                .collect(),
        }
    }
}

/// Times an operation in flight until it is dropped.
#[derive(Debug)]
pub struct Running {
    meter: &'static Meter,
    since: u64,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.meter.running.fetch_sub(1, Ordering::Relaxed);
        self.meter.began.fetch_sub(self.since, Ordering::Relaxed);
        self.meter
            .ended(Duration::from_nanos(clock().saturating_sub(self.since)));
    }
}

/// The bucket that a duration belongs to. Bucket `i` ends before `end(i)`.
fn range(took: Duration) -> usize {
    let micros = u64::try_from(took.as_micros())
        .unwrap_or(u64::MAX)
        .clamp(1, 1 << 60);
    let power = micros.ilog2();
    // The two bits after the highest one divide each power of two.
    let quarter = (micros << 2 >> power) & 3;
    (4 * power as usize + quarter as usize).min(RANGES - 1)
}

/// The upper bound of a bucket, in microseconds.
fn end(range: usize) -> f64 {
    let power = 1u64 << (range / 4);
    power as f64 * (1.25 + 0.25 * (range % 4) as f64)
}

/// The counts of a meter, or their increase in an interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// The layer that does the work.
    pub layer: String,
    /// The name of the kind of work.
    pub name: String,
    /// Bytes moved.
    pub bytes: u64,
    /// Sum of all durations, in nanoseconds.
    pub nanos: u64,
    /// The same sum without the operations in flight.
    #[serde(default)]
    pub ended_nanos: u64,
    /// The latency histogram: the number of operations in each bucket.
    pub times: Vec<u64>,
}

impl Reading {
    /// The increase since an earlier reading of the same meter.
    #[must_use]
    pub fn since(&self, earlier: &Reading) -> Reading {
        let times = self
            .times
            .iter()
            .enumerate()
            .map(|(i, t)| t.saturating_sub(earlier.times.get(i).copied().unwrap_or(0)));
        Reading {
            layer: self.layer.clone(),
            name: self.name.clone(),
            bytes: self.bytes.saturating_sub(earlier.bytes),
            nanos: self.nanos.saturating_sub(earlier.nanos),
            ended_nanos: self.ended_nanos.saturating_sub(earlier.ended_nanos),
            times: times.collect(),
        }
    }

    /// The number of completed operations.
    pub fn count(&self) -> u64 {
        self.times.iter().sum()
    }

    /// The number of operations that took less than `micros`. It is exact for powers of two.
    pub fn faster_than(&self, micros: u32) -> u64 {
        self.times
            .iter()
            .take(range(Duration::from_micros(micros.into())))
            .sum()
    }

    /// The latency quantile for this share (0.99: the 99th percentile), in milliseconds. It
    /// overestimates by at most a quarter.
    pub fn within_ms(&self, share: f64) -> f64 {
        let wanted = (self.count() as f64 * share).ceil().max(1.0) as u64;
        let mut counted = 0;
        for (i, times) in self.times.iter().enumerate() {
            counted += times;
            if counted >= wanted {
                return end(i) / 1000.0;
            }
        }
        0.0
    }
}

/// Declares the meters of a layer, and `ALL`, which lists them.
#[macro_export]
macro_rules! meters {
    ($layer:literal: $($(#[$doc:meta])* $name:ident = $text:literal,)+) => {
        $(
            #[doc = $text]
            $(#[$doc])*
            pub static $name: $crate::shell::meter::Meter =
                $crate::shell::meter::Meter::new($layer, $text);
        )+
        /// All meters of this layer, in the order in which reports show them.
        pub static ALL: &[&$crate::shell::meter::Meter] = &[$(&$name),+];
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_duration_falls_in_its_bucket() {
        for micros in (0..5000).chain([65_535, 65_536, 1_000_000, 60_000_000]) {
            let i = range(Duration::from_micros(micros));
            let from = if i == 0 { 1.0 } else { end(i - 1) };
            let to = end(i);
            let micros = micros.max(1) as f64;
            assert!(from <= micros && micros < to, "{micros} in {from}..{to}");
        }
        assert_eq!(range(Duration::from_secs(1 << 40)), RANGES - 1);
    }

    #[test]
    fn two_readings_yield_the_interval_counts() {
        static METER: Meter = Meter::new("test", "work");
        let took = |ms| METER.ended(Duration::from_millis(ms));
        took(500);
        let before = METER.read();
        for _ in 0..98 {
            took(1);
        }

        took(90);
        took(90);
        METER.moved(4096);
        let grown = METER.read().since(&before);
        assert_eq!(
            (grown.count(), grown.bytes, grown.nanos),
            (100, 4096, 278_000_000)
        );
        assert!(
            (1.0..1.3).contains(&grown.within_ms(0.5)),
            "{}",
            grown.within_ms(0.5)
        );
        assert!(
            (90.0..113.0).contains(&grown.within_ms(0.99)),
            "{}",
            grown.within_ms(0.99)
        );
        assert_eq!(
            [512, 1024, 131_072].map(|micros| grown.faster_than(micros)),
            [0, 98, 100]
        );
        assert_eq!(Reading::default().within_ms(0.5), 0.0);
    }
}
