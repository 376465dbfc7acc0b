//! Wall clocks that step at random, by minutes to decades in both directions.

use crate::rules::date::Date;
use cluster::prng::Prng;

/// An hour, in seconds.
pub const HOUR: u64 = 3600;
/// 2026-12-25T22:00:00Z.
pub const START: u64 = 1_798_236_000;
/// The largest error of a clock is two minutes, doubled so often. That is 32 years.
const DOUBLINGS_MAX: u64 = 23;
/// The clocks step once in so many calls of [`WallClocks::disturb`].
const CALLS_PER_STEP: u64 = 12;

/// Which clocks go wrong.
#[derive(Clone, Copy, Debug)]
pub enum Trouble {
    /// Only that of the node which follows the schedule.
    OneNode,
    /// Each clock on its own.
    EachNode,
    /// All clocks together, as after a fault of their time server.
    AllAlike,
}

/// The clocks of a cluster, as its first node sees them.
pub struct WallClocks {
    errors_s: Vec<i64>,
    trouble: Trouble,
    rng: Prng,
}

impl WallClocks {
    /// Some clock may be wrong from the beginning.
    pub fn new(seed: u64, nodes: usize, trouble: Trouble) -> WallClocks {
        let mut clocks = WallClocks {
            errors_s: vec![0; nodes],
            trouble,
            rng: Prng::new(seed),
        };
        clocks.step();
        clocks
    }

    /// Sometimes sets a clock wrong, or right again.
    pub fn disturb(&mut self) {
        if self.rng.one_in(CALLS_PER_STEP) {
            self.step();
        }
    }

    fn step(&mut self) {
        let size_s = 120 << self.rng.below(DOUBLINGS_MAX + 1);
        let error_s = size_s * (self.rng.below(3).cast_signed() - 1);
        match self.trouble {
            Trouble::OneNode => self.errors_s[0] = error_s,
            Trouble::EachNode => {
                let node = self.rng.below(self.errors_s.len() as u64);
                self.errors_s[node as usize] = error_s;
            }
            Trouble::AllAlike => self.errors_s.fill(error_s),
        }
    }

    /// The date of the cluster at a true time.
    pub fn date(&self, true_s: u64) -> Date {
        let show = |error_s: &i64| true_s.saturating_add_signed(*error_s);
        let shown = Vec::from_iter(self.errors_s.iter().map(show));
        Date::choose(shown[0], &shown[1..], 0)
    }
}
