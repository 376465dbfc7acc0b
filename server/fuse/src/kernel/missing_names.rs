//! Finds out whether the kernel may cache that a name is missing.
//!
//! Some versions of Linux ignore a notification about such a name, and say that they have not found
//! it. The kernel remembers a missing name even without a lifetime. So the first look-ups that find
//! nothing serve as trials.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// So many trials must pass in a row. One can do so by chance, if it meets a name that another node
/// has just removed.
const PROOFS: u8 = 4;
/// The pause between two trials begins with this time, and grows by it.
const PAUSE: Duration = Duration::from_millis(3);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The time that the kernel gets for the reply, before the trial.
pub(crate) const DELAY: Duration = Duration::from_millis(2);

#[derive(Debug, Default)]
pub(crate) struct Trials {
    proofs: AtomicU8,
    /// When the last trial began, and the pause after it.
    last: Mutex<Option<(Instant, Duration)>>,
}

impl Trials {
    pub(crate) fn have_passed(&self) -> bool {
        self.proofs.load(Relaxed) >= PROOFS
    }

    /// Whether the caller should make a trial now.
    pub(crate) fn is_due(&self) -> bool {
        let mut last = self.last.lock();
        let is_due = last.is_none_or(|(began, pause)| began.elapsed() >= pause);
        if is_due {
            *last = Some((
                Instant::now(),
                last.map_or(PAUSE, |(_, pause)| PAUSE_MAX.min(pause + PAUSE)),
            ));
        }
        is_due
    }

    /// Records whether the kernel has found a missing name.
    pub(crate) fn note(&self, has_found: bool) {
        let next = |proofs: u8| (proofs < PROOFS).then(|| if has_found { proofs + 1 } else { 0 });
        let _ = self.proofs.try_update(Relaxed, Relaxed, next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chances_do_not_add_up() {
        let trials = Trials::default();
        for trial in 0..100 {
            trials.note(trial % 2 == 0);
        }
        assert!(!trials.have_passed());
        for _ in 0..PROOFS {
            trials.note(true);
        }
        trials.note(false);
        assert!(trials.have_passed());
    }
}
