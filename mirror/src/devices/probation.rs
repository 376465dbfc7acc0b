//! Decides how long a disk stays out after it has answered again. Each dropout stalls the writers
//! until the cluster has noticed it. So a disk that keeps dropping out must answer for longer each
//! time.

use cluster::Instant;
use std::time::Duration;

/// The delay after the second dropout. Each further one doubles it.
const DELAY_MIN: Duration = Duration::from_secs(60);
/// The longest delay. A disk that has served for this long starts afresh.
const DELAY_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(crate) struct Probation {
    delay: Duration,
    /// When the cluster last took the disk back.
    returned: Option<Instant>,
}

impl Probation {
    pub(crate) fn dropped_out(&mut self, now: Instant) {
        let is_repeated = self
            .returned
            .is_some_and(|returned| now.since(returned) < DELAY_MAX);
        self.delay = if is_repeated {
            (2 * self.delay).clamp(DELAY_MIN, DELAY_MAX)
        } else {
            Duration::ZERO
        };
    }

    pub(crate) fn returned(&mut self, now: Instant) {
        self.returned = Some(now);
    }

    /// How long the disk must answer before it returns.
    pub(crate) fn delay(&self) -> Duration {
        self.delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_and_expire() {
        let mut probation = Probation::default();
        let mut now = Instant(0);
        let mut minutes_after = |served: Duration| {
            now = now + served;
            probation.dropped_out(now);
            probation.returned(now);
            probation.delay().as_secs() / 60
        };
        assert_eq!(
            [DELAY_MIN; 9].map(&mut minutes_after),
            [0, 1, 2, 4, 8, 16, 32, 60, 60]
        );
        assert_eq!(minutes_after(DELAY_MAX), 0);
    }
}
