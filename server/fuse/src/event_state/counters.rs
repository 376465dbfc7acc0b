//! Counts a mount's events for the changes of other nodes, for `status` and the metrics.

use cluster::shell::clock::unix_seconds;
use parking_lot::Mutex;
use std::time::Duration;

/// `status` notes an event that comes later after its change.
const DELAY_NOTED: Duration = Duration::from_secs(10);

/// The troubles of a mount's events under this daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventReport {
    /// How often the mount has missed changes.
    pub gaps: u64,
    /// The time of the last gap, in seconds since 1970.
    pub last_gap_at: Option<u64>,
    /// When an event last came over ten seconds late, in seconds since 1970.
    pub last_late_at: Option<u64>,
    /// Why the mount raises no events, although the setting is on.
    pub obstacle: Option<String>,
}

/// The counters of one mount.
#[derive(Debug, Default)]
pub(crate) struct EventCounters(Mutex<EventReport>);

impl EventCounters {
    /// Counts an event that has come so long after its change.
    pub(crate) fn echoed(&self, delay: Duration) {
        sld::meters::events::RAISE.ended(delay);
        if delay > DELAY_NOTED {
            self.0.lock().last_late_at = Some(unix_seconds());
        }
    }

    pub(crate) fn gap(&self) {
        let mut report = self.0.lock();
        report.gaps += 1;
        report.last_gap_at = Some(unix_seconds());
    }

    /// Takes over the time of the previous daemon's last gap, because the watchers live on.
    pub(crate) fn inherit_gap(&self, at_s: Option<u64>) {
        let mut report = self.0.lock();
        report.last_gap_at = report.last_gap_at.max(at_s);
    }

    pub(crate) fn set_obstacle(&self, why: Option<String>) {
        self.0.lock().obstacle = why;
    }

    pub(crate) fn report(&self) -> EventReport {
        self.0.lock().clone()
    }
}
