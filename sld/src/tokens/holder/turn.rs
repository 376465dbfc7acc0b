//! The turn that follows a grant. A system call sends several requests, and each would otherwise wait for the token again.
//!
//! One rule holds in both modes: a revoke waits while operations keep using the token, but only until the turn's end.

use cluster::Instant;
use std::time::Duration;

/// No flush makes a turn longer than this.
const LENGTH_MAX: Duration = Duration::from_millis(100);
/// A turn outlasts a pause of this part of the wait for its grant. The longer the wait, the more a lost turn costs.
const PAUSE_SHARE: u32 = 8;

/// The times of all turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TurnTimes {
    /// A turn outlasts at least this pause between two operations.
    pub pause: Duration,
    /// The length of a writer's turn while a reader waits.
    pub brief: Duration,
    /// The length of other turns.
    pub long: Duration,
}

impl TurnTimes {
    /// With these times, each turn ends at once.
    pub const NONE: TurnTimes = TurnTimes { pause: Duration::ZERO, brief: Duration::ZERO, long: Duration::ZERO };

    /// The same times for a machine that is slower by a factor.
    #[must_use]
    pub fn slowed(self, factor: u32) -> TurnTimes {
        TurnTimes { pause: self.pause * factor, brief: self.brief * factor, long: self.long * factor }
    }
}

impl Default for TurnTimes {
    fn default() -> Self {
        TurnTimes { pause: Duration::from_micros(200), brief: Duration::from_millis(2), long: Duration::from_millis(8) }
    }
}

/// The turn of one token.
#[derive(Clone, Debug)]
pub(super) struct Turn {
    began: Instant,
    /// The pause between two operations that ends the turn.
    pause: Duration,
    /// The time that the token's last flush took. Slow disks would get little done in a shorter turn.
    flush: Duration,
    /// The end of the last operation.
    pub(super) used: Instant,
    /// Whether the shell's timer runs.
    pub(super) has_timer: bool,
}

impl Turn {
    /// Begins the turn of a grant that the node has `awaited` for this long.
    pub(super) fn begin(now: Instant, times: TurnTimes, awaited: Duration, flush: Duration) -> Turn {
        let pause = (awaited / PAUSE_SHARE).min(times.brief / 2).max(times.pause);
        Turn { began: now, pause, flush: flush.min(LENGTH_MAX), used: now, has_timer: false }
    }

    /// When the turn ends, unless another operation comes first.
    pub(super) fn end(&self, length: Duration, is_in_use: bool) -> Instant {
        let latest = self.began + length.max(self.flush);
        if is_in_use { latest } else { latest.min(self.used + self.pause) }
    }
}
