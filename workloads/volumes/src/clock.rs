//! The clocks of this crate.

use nix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// The time since the boot. The start times in `/proc` use the same clock.
pub(crate) fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME)
        .map(Duration::from)
        .unwrap_or_default()
}

/// The seconds since 1970.
pub(crate) fn unix_seconds() -> u64 {
    clock_gettime(ClockId::CLOCK_REALTIME)
        .map(Duration::from)
        .unwrap_or_default()
        .as_secs()
}
