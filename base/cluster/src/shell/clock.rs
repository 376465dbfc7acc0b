//! The only readers of the machine's clocks.

use crate::BoxFuture;
use crate::testing::SimClock;
use crate::time::Instant;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::unix::pipe;

/// A clock that never goes backwards and keeps running while the machine is suspended.
pub trait Clock: Send + Sync + 'static {
    /// The current time.
    fn now(&self) -> Instant;

    /// The time for which this process has waited since a reading. It leaves out the steps that the
    /// clock has made to end leases, so a time limit does not expire when somebody sets the date.
    fn waited_since(&self, then: Instant) -> Duration {
        self.now().since(then)
    }

    /// Waits for a time, as exactly as this clock can.
    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(time))
    }
}

/// Nanoseconds between comparisons of the two clocks.
const COMPARED: u64 = 1_000_000;
/// Smaller steps, in nanoseconds, are corrections of the wall clock.
const STEP_MIN: i64 = 50_000_000;
/// The maximum number of nanoseconds that one step can add, since people may set the wall clock to
/// anything. It is longer than any lease.
const STEP_MAX: i64 = 10_000_000_000;
/// The number of its own steps that the clock remembers.
const STEPS_KEPT: usize = 16;

/// Reads CLOCK_BOOTTIME. Unlike CLOCK_MONOTONIC, it includes the time while the machine was
/// suspended and the other nodes kept running.
///
/// CLOCK_BOOTTIME stops while a virtual machine is paused. When the machine resumes and its wall
/// clock is set, the wall clock steps forward. This clock then makes the same step, so that a lease
/// that has expired for the others has expired here as well.
#[derive(Debug, Default)]
pub struct BootClock {
    compared: AtomicU64,
    unseen: AtomicU64,
    wall: Mutex<Wall>,
    /// The readings that the last steps have skipped.
    skipped: Mutex<VecDeque<Range<Instant>>>,
}

impl BootClock {
    /// Moves the clock forward by some nanoseconds. `boot` is the reading of CLOCK_BOOTTIME.
    fn skip(&self, boot: u64, step: u64) {
        let mut skipped = self.skipped.lock();
        let from = boot + self.unseen.fetch_add(step, Ordering::AcqRel);
        if skipped.len() == STEPS_KEPT {
            skipped.pop_front();
        }
        skipped.push_back(Instant(from)..Instant(from + step));
    }
}

/// The last reading of the wall clock.
#[derive(Debug, Default)]
struct Wall {
    /// Nanoseconds by which the wall clock was ahead of CLOCK_BOOTTIME.
    ahead: Option<i64>,
}

impl Wall {
    /// Returns the time that has passed while CLOCK_BOOTTIME was stopped.
    fn step(&mut self, boot: u64, wall: u64) -> u64 {
        let ahead = wall.cast_signed().wrapping_sub(boot.cast_signed());
        let step = self
            .ahead
            .replace(ahead)
            .map_or(0, |before| ahead.saturating_sub(before));
        if step < STEP_MIN {
            0
        } else {
            step.min(STEP_MAX).cast_unsigned()
        }
    }
}

/// Reads a clock of the kernel, in nanoseconds.
pub(super) fn read(clock: nix::time::ClockId) -> u64 {
    // Every Linux that runs this program has its clocks. A stopped clock would keep a lease valid
    // forever.
    let Ok(time) = nix::time::clock_gettime(clock) else {
        panic!("this system has no clock {clock:?}");
    };
    let seconds = u64::try_from(time.tv_sec()).unwrap_or(0);
    seconds * 1_000_000_000 + u64::try_from(time.tv_nsec()).unwrap_or(0)
}

/// Waits for a timer of the kernel. tokio's own timers round up to whole milliseconds.
async fn sleep_exactly(time: Duration) -> std::io::Result<()> {
    let timer = TimerFd::new(
        ClockId::CLOCK_BOOTTIME,
        TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC,
    )?;

    // A time of zero would stop the timer.
    timer.set(
        Expiration::OneShot(time.max(Duration::from_nanos(1)).into()),
        TimerSetTimeFlags::empty(),
    )?;

    // The timer becomes readable as a pipe does, and only a pipe joins the runtime without
    // `unsafe`.
    pipe::Receiver::from_owned_fd_unchecked(timer.as_fd().try_clone_to_owned()?)?
        .readable()
        .await
}

impl Clock for BootClock {
    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // The process may lack descriptors.
            if sleep_exactly(time).await.is_err() {
                tokio::time::sleep(time).await;
            }
        })
    }

    fn now(&self) -> Instant {
        let boot = read(nix::time::ClockId::CLOCK_BOOTTIME);
        if boot.saturating_sub(self.compared.load(Ordering::Relaxed)) >= COMPARED
            && let Some(mut last) = self.wall.try_lock()
        {
            let wall = read(nix::time::ClockId::CLOCK_REALTIME);
            // If the thread was delayed between the two readings, they cannot be compared.
            if read(nix::time::ClockId::CLOCK_BOOTTIME) - boot < COMPARED {
                let unseen = last.step(boot, wall);
                if unseen > 0 {
                    tracing::warn!(
                        "the wall clock jumped by {} ms, as if this machine had been suspended",
                        unseen / 1_000_000
                    );
                    self.skip(boot, unseen);
                }
                self.compared.store(boot, Ordering::Relaxed);
            }
        }

        Instant(boot + self.unseen.load(Ordering::Acquire))
    }

    fn waited_since(&self, then: Instant) -> Duration {
        let now = self.now();
        let mut waited = now.since(then);
        for step in self.skipped.lock().iter() {
            let overlap = step.end.min(now).since(step.start.max(then));
            waited = waited.saturating_sub(overlap);
        }
        waited
    }
}

impl Clock for SimClock {
    fn now(&self) -> Instant {
        SimClock::now(self)
    }
}

/// Seconds since 1970 on this machine's own clock, which may be wrong and may jump. Whatever
/// expires or follows a schedule uses the date of the cluster instead (`node::Date`).
#[allow(clippy::disallowed_methods)]
pub fn unix_seconds() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |d| d.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000_000;

    #[test]
    fn wall_clock_jumps_count_as_pauses() {
        let mut wall = Wall::default();
        assert_eq!(wall.step(7 * S, 1_000 * S), 0, "nothing to compare with");
        assert_eq!(wall.step(8 * S, 1_001 * S), 0);
        // While the machine is suspended, both clocks advance.
        assert_eq!(wall.step(108 * S, 1_101 * S), 0);
        // The machine is paused for 4 s, then its wall clock is set.
        assert_eq!(wall.step(108 * S + 1, 1_105 * S + 1), 4 * S);
        assert_eq!(wall.step(109 * S, 1_106 * S), 0, "it counts once");
        // The wall clock is corrected, set back, and set to next year.
        assert_eq!(wall.step(110 * S, 1_107 * S + S / 100), 0);
        assert_eq!(wall.step(111 * S, 500 * S), 0);
        assert_eq!(wall.step(112 * S, 30_000_000 * S), 10 * S);
    }

    #[test]
    fn steps_end_leases_but_no_waits() {
        let clock = BootClock::default();
        let began = clock.now();
        let hour = Duration::from_secs(3600);
        clock.skip(read(nix::time::ClockId::CLOCK_BOOTTIME), 7200 * S);

        assert!(clock.now().since(began) >= 2 * hour);
        assert!(clock.waited_since(began) < hour);
        assert!(clock.waited_since(began + hour) < hour, "within the step");
    }

    #[tokio::test]
    async fn short_sleeps_end_after_their_time() {
        let clock = BootClock::default();
        for time in [Duration::ZERO, Duration::from_micros(200)] {
            let began = clock.now();
            sleep_exactly(time).await.unwrap();
            assert!(clock.now().since(began) >= time);
        }
    }

    #[test]
    fn the_clock_is_monotonic() {
        let clock = BootClock::default();
        let mut last = clock.now();
        for _ in 0..100_000 {
            let now = clock.now();
            assert!(now >= last);
            last = now;
        }
    }
}
