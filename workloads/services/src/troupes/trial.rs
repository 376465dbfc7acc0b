//! Decides when a member tries a replay beside its running program.
//!
//! Members that read the same clock agree, so their troupe seems well until most of them die. The
//! trial shows the fault at once.

use super::member::Index;
use crate::catalog::Edition;
use std::time::Duration;
use tokio::time::Instant;

/// The trials cover this many calls from the start of the log.
const CALLS_MAX: Index = 100;
/// The first pause between a call and its trial. After it, a clock shows another second.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The longest such pause. After it, a clock shows another minute.
const PAUSE_MAX: Duration = Duration::from_secs(64);

/// The trials of one version of the program, in one term.
#[derive(Debug, Default)]
pub(super) struct Trials {
    version: Edition,
    count: u32,
    /// The calls that the last trial has covered, and whether they had had the longest pause.
    tried: (Index, bool),
    /// The calls of the next trial, and the moment at which they all had their verdicts.
    next: Option<(Index, Instant)>,
    /// The call that has got another reply.
    pub differs: Option<Index>,
}

impl Trials {
    /// Returns the number of calls that a member should replay now.
    pub(super) fn take_due(
        &mut self,
        version: Edition,
        decided: Index,
        now: Instant,
    ) -> Option<Index> {
        if version != self.version {
            *self = Trials {
                version,
                ..Trials::default()
            };
        }

        let calls = decided.min(CALLS_MAX);
        if calls == 0 || self.tried == (calls, true) {
            return None;
        }

        self.next
            .take_if(|(next, _)| *next == self.tried.0 && calls > *next);
        let (calls, since) = *self.next.get_or_insert((calls, now));
        let pause = if calls == self.tried.0 {
            PAUSE_MAX
        } else {
            (PAUSE_MIN * (1 << self.count.min(5))).min(PAUSE_MAX)
        };
        if now < since + pause {
            return None;
        }

        self.count += 1;
        self.tried = (calls, pause == PAUSE_MAX);
        self.next = None;
        Some(calls)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trials_come_soon_and_then_end() {
        let mut trials = Trials::default();
        let began = Instant::now();
        let decided = |second| if second < 10 { 1 } else { 500 };
        let due = |second| {
            Some((
                second,
                trials.take_due(
                    Edition(1),
                    decided(second),
                    began + Duration::from_secs(second),
                )?,
            ))
        };

        assert_eq!(
            Vec::from_iter((0..1000).filter_map(due)),
            [(2, 1), (14, 100), (79, 100)]
        );
    }
}
