//! Decides when the daemon scans `/proc` for watches: only for a change, and within a share of one
//! processor.
//!
//! Invariant: a table counts as exact only for the changes that were known when its scan began. So
//! a new watch misses no event.

use crate::caller::{Scanner, Watches};
use crate::kernel::probe::Probe;
use nix::time::ClockId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The scans take one part in so many of a processor.
const SHARE: u32 = 20;
/// They may use the share of this time in advance. So a few changes need not wait.
const ADVANCE: Duration = Duration::from_secs(1);
/// After this time a change stops waiting for a scan, and counts as watched.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// The same on a mount without a known watch, where an echo is most likely in vain.
const UNWATCHED_WAIT_MAX: Duration = Duration::from_secs(2);

/// The last scan.
#[derive(Default)]
struct Scan {
    watches: Watches,
    began: Option<Instant>,
    /// The next one begins no earlier.
    rests_until: Option<Instant>,
}

pub(super) struct Scans {
    last: watch::Receiver<Scan>,
    /// A scan must begin at this time or later.
    wanted: watch::Sender<Option<Instant>>,
    _task: JoinSet<()>,
}

impl Scans {
    pub(super) fn start(probe: Arc<Probe>) -> Scans {
        let (results, last) = watch::channel(Scan::default());
        let (wanted, wishes) = watch::channel(None);
        let mut task = JoinSet::new();
        task.spawn(scan_on_demand(probe, wishes, results));
        Scans {
            last,
            wanted,
            _task: task,
        }
    }

    /// A table with the watches that programs had at a time. Without one, it asks for a scan.
    pub(super) fn try_covering(&self, time: Instant) -> Option<Watches> {
        let last = self.last.borrow();
        if last.began >= Some(time) {
            return Some(last.watches.clone());
        }
        self.wanted
            .send_modify(|wanted| *wanted = Some(time).max(*wanted));
        None
    }

    /// A table for changes of these inodes that were known at a time. It may be outdated.
    pub(super) async fn covering(&self, time: Instant, nodes: &[u64]) -> Watches {
        if nodes.is_empty() {
            return self.outdated();
        }
        if let Some(watches) = self.try_covering(time) {
            return watches;
        }

        // For inodes with a known watch, a scan can only spare some kinds of events.
        let outdated = self.outdated();
        let deadline = time
            + if outdated.is_empty() {
                UNWATCHED_WAIT_MAX
            } else {
                WAIT_MAX
            };
        let are_watched = nodes.iter().all(|node| outdated.is_surely_watched(*node));
        let latest_start = if are_watched { time } else { deadline };
        if self.last.borrow().rests_until > Some(latest_start) {
            return outdated;
        }

        let mut last = self.last.clone();
        match timeout_at(deadline, last.wait_for(|scan| scan.began >= Some(time))).await {
            Ok(Ok(scan)) => scan.watches.clone(),
            _ => outdated,
        }
    }

    /// Like `covering`, but waits for a scan that has to rest first.
    pub(super) async fn await_covering(&self, time: Instant) -> Watches {
        if self.try_covering(time).is_none() {
            let mut last = self.last.clone();
            let _ = last.wait_for(|scan| scan.began >= Some(time)).await;
        }
        self.outdated()
    }

    pub(super) fn outdated(&self) -> Watches {
        self.last.borrow().watches.outdated()
    }
}

async fn scan_on_demand(
    probe: Arc<Probe>,
    mut wanted: watch::Receiver<Option<Instant>>,
    results: watch::Sender<Scan>,
) {
    let mut idle_scanner = None;
    let mut began = None;
    let mut paid_at = Instant::now();
    while wanted.wait_for(|time| *time > began).await.is_ok() {
        let Some(device) = probe.device() else {
            // The mount is still starting.
            tokio::time::sleep(WAIT_MAX).await;
            continue;
        };

        let start = Instant::now();
        let mut scanner = idle_scanner.take().unwrap_or_else(|| Scanner::new(device));
        let numbering = probe.numbers.numbering();
        let scanning = tokio::task::spawn_blocking(move || {
            let before = processor_time();
            let watches = scanner.scan(numbering);
            (scanner, watches, processor_time().saturating_sub(before))
        });
        let Ok((scanner, watches, cost)) = scanning.await else {
            return;
        };
        idle_scanner = Some(scanner);
        began = Some(start);

        paid_at = paid_at.max(start) + cost * SHARE;
        let rests_until = paid_at.checked_sub(ADVANCE);
        results.send_replace(Scan {
            watches,
            began,
            rests_until,
        });
        sleep_until(rests_until.unwrap_or(start)).await;
    }
}

fn processor_time() -> Duration {
    let used = ClockId::CLOCK_THREAD_CPUTIME_ID.now();
    used.map(Duration::from).unwrap_or_default()
}
