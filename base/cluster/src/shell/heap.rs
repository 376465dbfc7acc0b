//! Estimates the *live heap*: the bytes that the daemon has allocated and not freed. Its resident
//! memory also has the allocator's free blocks, so it cannot show a slow leak.
//!
//! A shared counter would make each allocation dearer. So each thread counts down by itself, and
//! reports whole steps. The code lies in this crate because `./dev` and `./ci` optimise it.
//!
//! Invariant: nothing here allocates, or runs at the end of a thread. Threads begin at evenly
//! spread points of a step instead, so that their unreported rests cancel out.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

const STEP_BYTES: usize = 16 << 10;
/// The golden section of a step. Its multiples spread evenly.
const SPREAD_BYTES: usize = 10_125;

static ALLOCATED: Total = Total::new();
static FREED: Total = Total::new();

thread_local! {
    static ALLOCATING: Countdown = const { Countdown::new() };
    static FREEING: Countdown = const { Countdown::new() };
}

/// The reports of all threads.
struct Total {
    steps: AtomicU64,
    /// The point at which the next thread begins.
    start_bytes: AtomicUsize,
}

impl Total {
    const fn new() -> Total {
        Total {
            steps: AtomicU64::new(0),
            start_bytes: AtomicUsize::new(0),
        }
    }

    fn bytes(&self) -> u64 {
        self.steps.load(Relaxed) * STEP_BYTES as u64
    }
}

/// One thread's part of a total.
struct Countdown {
    left_bytes: Cell<isize>,
    has_begun: Cell<bool>,
}

impl Countdown {
    const fn new() -> Countdown {
        Countdown {
            left_bytes: Cell::new(0),
            has_begun: Cell::new(false),
        }
    }

    #[inline(always)]
    fn count(&self, bytes: usize, total: &Total) {
        let left = self.left_bytes.get().wrapping_sub_unsigned(bytes);
        self.left_bytes.set(left);
        if left < 0 {
            self.report(total);
        }
    }

    #[cold]
    fn report(&self, total: &Total) {
        let mut left = self.left_bytes.get();
        if !self.has_begun.replace(true) {
            let start = total.start_bytes.fetch_add(SPREAD_BYTES, Relaxed);
            left += (start % STEP_BYTES) as isize;
        }

        let steps = left.div_euclid(STEP_BYTES as isize).unsigned_abs();
        total.steps.fetch_add(steps as u64, Relaxed);
        self.left_bytes.set(left.rem_euclid(STEP_BYTES as isize));
    }
}

/// Counts a block that the allocator has handed out.
pub fn allocated(bytes: usize) {
    ALLOCATING.with(|countdown| countdown.count(bytes, &ALLOCATED));
}

/// Counts a block that the allocator has got back.
pub fn freed(bytes: usize) {
    FREEING.with(|countdown| countdown.count(bytes, &FREED));
}

/// The size of the live heap. It is 0 in a program whose allocator does not count.
#[must_use]
pub fn live_bytes() -> u64 {
    let freed = FREED.bytes();
    ALLOCATED.bytes().saturating_sub(freed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_threads_cause_no_drift() {
        const THREADS: usize = 10_000;
        for bytes in [8, 1000, STEP_BYTES, 100_000] {
            let total = Total::new();
            for _ in 0..THREADS {
                let countdown = Countdown::new();
                countdown.count(bytes, &total);
                countdown.count(bytes, &total);
            }
            let error = total.bytes().abs_diff((THREADS * 2 * bytes) as u64);
            assert!(error <= 8 * STEP_BYTES as u64, "{bytes}: {error}");
        }
    }
}
