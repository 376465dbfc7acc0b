//! The clocks of a simulated machine: one that measures the node's lease, and a wall clock. Both
//! are disturbed while they are in use, but the first one never goes back.

use super::elapsed;
use cluster::Instant;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// The clock that measures a node's lease. It starts at any value, and has its own speed. Clones
/// are the same clock.
#[derive(Clone)]
pub(super) struct LeaseClock(Arc<Mutex<Shown>>);

struct Shown {
    /// The value when the clock got its current speed.
    then: u64,
    since: tokio::time::Instant,
    /// The clock's drift in ppm. A positive value means that the clock runs fast.
    off_ppm: i64,
}

impl LeaseClock {
    pub(super) fn new(shows: u64, off_ppm: i64) -> Self {
        LeaseClock(Arc::new(Mutex::new(Shown {
            then: shows,
            since: tokio::time::Instant::now(),
            off_ppm,
        })))
    }

    /// Sets the clock's drift to `off_ppm` parts per million.
    pub(super) fn set_speed(&self, off_ppm: i64) {
        let mut shown = self.0.lock();
        *shown = Shown {
            then: shown.now(),
            since: tokio::time::Instant::now(),
            off_ppm,
        };
    }
}

impl Shown {
    fn now(&self) -> u64 {
        let passed = self.since.elapsed().as_nanos() as u64;
        (self.then + passed).saturating_add_signed(
            (i128::from(passed) * i128::from(self.off_ppm) / 1_000_000) as i64,
        )
    }
}

impl cluster::shell::clock::Clock for LeaseClock {
    fn now(&self) -> Instant {
        Instant(self.0.lock().now())
    }
}

/// A wall clock. The nodes' wall clocks differ, and are sometimes set forward or back.
#[derive(Default)]
pub(super) struct WallClock {
    off: AtomicI64,
    last: AtomicU64,
}

impl WallClock {
    /// Sets the clock to the true time plus `off_ms` milliseconds.
    pub(super) fn set(&self, off_ms: i64) {
        self.off.store(off_ms * 1_000_000, Ordering::Relaxed);
    }

    /// Nanoseconds since 1970.
    pub(super) fn now(&self) -> u64 {
        const BEGIN: u64 = 1_700_000_000_000_000_000;
        let now = (BEGIN + elapsed().as_nanos() as u64)
            .saturating_add_signed(self.off.load(Ordering::Relaxed));
        // Two readings differ, as on a real machine, unless the clock was set back in between.
        let before = self.last.load(Ordering::Relaxed);
        let now = if now <= before && before - now < 1_000_000 {
            before + 1
        } else {
            now
        };
        self.last.store(now, Ordering::Relaxed);
        now
    }
}
