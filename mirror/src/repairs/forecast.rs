//! Estimates the time that a resync still needs, from the recent speed of its disk. Pure.
//!
//! The speed counts all time, also rests and recoveries. So the estimate holds for the present
//! load.

use std::time::Duration;

/// The speed reflects about this much of the past.
const MEMORY_S: f64 = 60.0;
/// A shorter measurement says nothing.
const MEASURED_MIN_S: f64 = 1.0;
/// Nor do fewer blocks than these, because the first large piece may still be on its way.
const MEASURED_BLOCKS_MIN: u64 = 256;
/// The factor by which the speed may change, for instance from one track to another.
const MARGIN: f64 = 1.25;

/// The blocks that a resync has left.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rest {
    /// Those that it must copy for certain.
    pub to_copy: u64,
    /// Those that may hide further differences.
    pub to_scan: u64,
}

/// The recent work of one disk's resyncs, in blocks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Speed {
    copied: f64,
    scanned: f64,
    time_s: f64,
}

impl Speed {
    /// The speed after some more work.
    pub(crate) fn after(self, time: Duration, copied: u64, scanned: u64) -> Speed {
        let time_s = self.time_s + time.as_secs_f64();
        let weight = MEMORY_S / time_s.max(MEMORY_S);
        Speed {
            copied: (self.copied + copied as f64) * weight,
            scanned: (self.scanned + scanned as f64) * weight,
            time_s: time_s * weight,
        }
    }

    /// The blocks copied in a second.
    pub(crate) fn rate(self) -> u64 {
        (self.copied / self.time_s.max(MEASURED_MIN_S)) as u64
    }

    /// A low and a high estimate of the seconds for some work; `None` if the speed is unknown.
    pub(crate) fn eta_s(self, rest: Rest) -> Option<(u64, u64)> {
        let copy_s = self.time_for(rest.to_copy, self.copied)?;
        let scan_s = self.time_for(rest.to_scan, self.scanned)?;
        let low = copy_s / MARGIN;
        let high = copy_s.max(scan_s) * MARGIN;
        Some((low as u64, high.ceil() as u64))
    }

    fn time_for(self, left: u64, done: f64) -> Option<f64> {
        if left == 0 {
            return Some(0.0);
        }
        let enough = left.min(MEASURED_BLOCKS_MIN) as f64;
        let is_known = self.time_s >= MEASURED_MIN_S && done >= enough;
        is_known.then(|| left as f64 * self.time_s / done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_blocks_give_no_estimate() {
        let rest = Rest {
            to_copy: 6000,
            to_scan: 0,
        };
        let early = Speed::default().after(Duration::from_secs(4), 1, 0);
        assert_eq!(early.eta_s(rest), None);

        let later = early.after(Duration::from_secs(1), 1499, 0);
        assert_eq!(later.eta_s(rest), Some((16, 25)));
    }
}
