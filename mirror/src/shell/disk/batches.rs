//! Lets the committer wait for its next batch: for work, for space, for tags, for more of a
//! stream, and for its distance from the appends in flight.
//!
//! Excludes: the choice of the groups (`queue`).

use super::Disk;
use super::queue::{Batch, Lane};
use super::reads::{ReadEffort, Streaming};
use crate::server::disk_core::DiskCore;
use crate::shell::tasks::Tasks;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedRwLockReadGuard;
use tokio::time::{Instant, timeout_at};

/// A stream has paused if no group comes for this long. A trip to the log takes about as long.
const GAP_MAX: Duration = Duration::from_millis(30);
/// The longest wait for more of a stream. A link of 1 Gbit/s fills a batch in this time.
const GATHER_TIME_MAX: Duration = Duration::from_millis(600);
/// The most batches that start at once because earlier waits were in vain.
const SKIPS_MAX: u32 = 32;

/// A batch's share of the lock `Disk::appending`.
pub(super) type Appending = OwnedRwLockReadGuard<()>;

/// The batches of one disk.
pub(super) struct Batches {
    disk: Arc<Disk>,
    loads: Tasks,
    /// The number of waits in a row in which no group came.
    vain_waits: u32,
    /// The number of batches that will start without a wait.
    skips: u32,
    /// The earliest start of a batch beside the last one.
    next_overlap: Option<Instant>,
}

impl Batches {
    pub(super) fn of(disk: &Arc<Disk>) -> Batches {
        Batches {
            disk: Arc::clone(disk),
            loads: Tasks::default(),
            vain_waits: 0,
            skips: 0,
            next_overlap: None,
        }
    }

    /// Returns a batch with the lock `Disk::appending`, or `None` if the disk has failed.
    pub(super) async fn next(&mut self) -> Option<(Batch, Appending)> {
        // These groups have come during the last batch, so their writer waits for no answers.
        if self.skips > 0 && self.disk.queue.lock().has_short_streams() {
            self.skips = 0;
        }

        while !self.disk.is_faulted() {
            self.gather().await;
            self.keep_distance().await;
            let disk = &self.disk;
            let appending = Arc::clone(&disk.appending).read_owned().await;
            let spacing = disk.append_spacing();
            let next = disk.with(|core| disk.queue.lock().take_batch(core, spacing.is_some()));

            for (lane, blocks) in next.loads {
                self.loads.spawn(load(Arc::clone(disk), lane, blocks));
            }
            if next.is_starved {
                disk.checkpoint.notify_one();
            }
            if !next.batch.groups.is_empty() {
                self.next_overlap = spacing.map(|spacing| Instant::now() + spacing);
                return Some((next.batch, appending));
            }
            drop(appending);
            disk.wake.notified().await;
        }
        None
    }

    /// Spreads the appends in flight over time. Each new group ends a nap, because the timer is too
    /// coarse for most disks.
    async fn keep_distance(&self) {
        let Some(due) = self.next_overlap else {
            return;
        };
        let disk = &self.disk;
        let is_busy = |core: &mut DiskCore| !core.flight.is_empty() && !disk.is_faulted();
        while Instant::now() < due && disk.with(is_busy) && !disk.queue.lock().work.is_empty() {
            let _ = timeout_at(due, disk.wake.notified()).await;
        }
    }

    /// Lets a slow disk wait while a stream arrives. Otherwise a stream at half of the disk's speed
    /// would take all its time, with trips to the log. Any other write ends the wait.
    async fn gather(&mut self) {
        let Disk { queue, wake, .. } = &*self.disk;
        if !self.disk.with(|core| core.speed.is_slow()) || !queue.lock().has_short_streams() {
            return;
        }
        if self.skips > 0 {
            self.skips -= 1;
            return;
        }

        let before = queue.lock().work.len();
        let end = Instant::now() + GATHER_TIME_MAX;
        while queue.lock().has_short_streams() {
            let gap_end = end.min(Instant::now() + GAP_MAX);
            if timeout_at(gap_end, wake.notified()).await.is_err() {
                break;
            }
        }

        // A program that syncs each write sends nothing before it has the answer.
        if queue.lock().work.len() == before {
            self.skips = SKIPS_MAX.min(self.vain_waits.saturating_pow(2));
            self.vain_waits = self.vain_waits.saturating_add(1);
        } else {
            self.vain_waits = 0;
        }
    }
}

impl Disk {
    /// See `Speed::append_spacing`. A disk with a front keeps one append in flight, because its
    /// back sets the pace.
    fn append_spacing(&self) -> Option<Duration> {
        let spacing = self.with(|core| core.speed.append_spacing());
        spacing.filter(|_| !self.has_front())
    }
}

async fn load(disk: Arc<Disk>, lane: Lane, blocks: BTreeSet<u32>) {
    disk.load_tags_for(Streaming::No, blocks, ReadEffort::Thorough)
        .await;
    disk.queue.lock().loaded(lane);
    disk.wake.notify_one();
}
