//! Timestamps of changes.

use crate::Time;

/// Assumed maximum difference between the clocks of two nodes.
const CLOCK_SKEW_SECONDS: i64 = 60;

/// Returns the timestamp for a change at `now`. It is later than the `last` change, even if another
/// node's clock was ahead then, so that caches can distinguish the two. If `last` is too far ahead
/// for that, a program has set it, and it is ignored.
pub(super) fn next_timestamp(now: Time, last: Time) -> Time {
    if now > last || last.seconds.saturating_sub(now.seconds) > CLOCK_SKEW_SECONDS {
        return now;
    }
    match last.nanos {
        999_999_999 => Time {
            seconds: last.seconds.saturating_add(1),
            nanos: 0,
        },
        nanos => Time {
            nanos: nanos + 1,
            ..last
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A change never gets an earlier time than the one before, unless that one is too far ahead
    /// for any clock.
    #[test]
    fn each_change_gets_a_later_time() {
        let at = |seconds, nanos| Time { seconds, nanos };
        assert_eq!(next_timestamp(at(11, 0), at(10, 5)), at(11, 0));
        assert_eq!(next_timestamp(at(10, 5), at(10, 5)), at(10, 6));
        assert_eq!(next_timestamp(at(10, 0), at(10, 999_999_999)), at(11, 0));
        assert_eq!(
            next_timestamp(at(10, 0), at(10 + CLOCK_SKEW_SECONDS, 5)),
            at(10 + CLOCK_SKEW_SECONDS, 6)
        );
        assert_eq!(
            next_timestamp(at(10, 0), at(11 + CLOCK_SKEW_SECONDS, 0)),
            at(10, 0)
        );
    }
}
