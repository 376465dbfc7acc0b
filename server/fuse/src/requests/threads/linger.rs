//! Keeps one FUSE thread awake for a moment after its reply.
//!
//! A program's next request usually follows at once. Waking an idle processor for it takes longer
//! than answering it, above all in a virtual machine.
//!
//! Invariants:
//! - At most one thread of a mount lingers. The others sleep in the kernel, and still get requests.
//! - The thread yields to all other work. If such work exists, or requests are rare, the mount
//!   lingers less often.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The longest time for which a thread looks for the next request.
const LONGEST: Duration = Duration::from_micros(100);
/// After this many vain attempts in a row, only one reply in this many leads to another.
const MISSES_MAX: u32 = 8;
/// If an attempt takes this long, other work has needed the processor.
const DISPLACED: Duration = Duration::from_millis(1);
/// The pause after that is this many times as long as the attempt.
const PAUSE: u32 = 4;

#[derive(Debug, Default)]
pub(crate) struct Linger(Mutex<Prospects>);

#[derive(Debug, Default)]
struct Prospects {
    /// The replies since the last attempt that has found a request.
    misses: u32,
    paused_until: Option<Instant>,
}

impl Prospects {
    /// Counts a reply. Returns whether an attempt may pay.
    fn are_good(&mut self, now: Instant) -> bool {
        self.misses = self.misses.wrapping_add(1);
        (self.misses < MISSES_MAX || self.misses.is_multiple_of(MISSES_MAX))
            && self.paused_until.is_none_or(|until| until <= now)
    }

    fn note(&mut self, began: Instant, took: Duration, has_found: bool) {
        if took >= DISPLACED {
            self.paused_until = Some(began + took + took.min(Duration::from_millis(100)) * PAUSE);
        } else if has_found {
            self.misses = 0;
        }
    }
}

impl Linger {
    /// Returns when the kernel has a request, or the thread had better sleep.
    pub(crate) fn until(&self, has_request: impl Fn() -> bool) {
        let Some(mut prospects) = self.0.try_lock() else {
            return;
        };

        let began = Instant::now();
        if !prospects.are_good(began) {
            return;
        }

        let mut has_found = has_request();
        while !has_found && began.elapsed() < LONGEST {
            std::thread::yield_now();
            has_found = has_request();
        }
        prospects.note(began, began.elapsed(), has_found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_requests_cause_few_attempts() {
        let mut prospects = Prospects::default();
        let now = Instant::now();
        assert_eq!((0..800).filter(|_| prospects.are_good(now)).count(), 107);
        prospects.note(now, LONGEST, true);
        assert!(prospects.are_good(now));
    }

    #[test]
    fn other_work_causes_a_pause() {
        let mut prospects = Prospects::default();
        let now = Instant::now();
        prospects.note(now, DISPLACED, true);
        assert_eq!(
            [4, 5].map(|times| prospects.are_good(now + DISPLACED * times)),
            [false, true]
        );
    }
}
