//! Spreads the large reads of a mirror on flash over its copies, as far as that is faster. Each
//! read goes to the copy that will deliver it first, judged by the pace of its recent reads. That
//! pace includes the link.
//!
//! Invariants:
//! - A best copy that keeps up gets all reads, which spares the network and the processors.
//! - A read that takes a *detour* to another copy also asks the best one if it is late. So a slow
//!   link or a silent node delays it only briefly, and that copy then rests.
//!
//! Excludes: small reads (`queues`), and the reads themselves (`fetch`).

use super::queues::QUEUED_READ;
use cluster::{DiskId, VecMap};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The smallest read that may take a detour: 128 KiB.
pub(super) const STREAM_READ_BLOCKS: usize = 32;
/// Each read leaves this part of their weight to the earlier ones.
const PAST_WEIGHT: f64 = 0.875;
/// A detour is late once it has taken this many times as long as the best copy would have.
const LATE_FACTOR: u32 = 2;
/// The trial of an unknown copy is late after this time. The best copy then still has other
/// reads to do, so a failed trial costs the stream almost nothing.
const TRIAL_PATIENCE: Duration = Duration::from_millis(40);
/// The first rest of a copy whose detour was too late. Each further one is twice as long.
const REST_MIN: Duration = Duration::from_secs(1);
const REST_MAX: Duration = Duration::from_secs(64);
/// The pace of a copy is forgotten this long after its last read or rest.
const MEMORY: Duration = Duration::from_secs(10);

/// What this node knows of its large reads from one disk.
#[derive(Clone, Copy)]
struct Pace {
    blocks_in_flight: usize,
    /// The end of the last read, or the start of the first one after a pause.
    since: Instant,
    /// The time with reads in flight, and the blocks that they have delivered.
    busy: Duration,
    delivered_blocks: f64,
    /// The length and the end of the last rest.
    rest: Duration,
    rests_until: Instant,
}

impl Pace {
    fn unknown(now: Instant) -> Pace {
        Pace {
            blocks_in_flight: 0,
            since: now,
            busy: Duration::ZERO,
            delivered_blocks: 0.0,
            rest: Duration::ZERO,
            rests_until: now,
        }
    }

    /// The time until a further read would end. `None` if no read has shown the pace.
    fn wait_for(&self, blocks: usize) -> Option<Duration> {
        let ahead = (self.blocks_in_flight + blocks) as f64;
        (self.delivered_blocks > 0.0).then(|| self.busy.mul_f64(ahead / self.delivered_blocks))
    }

    /// The same for a detour. A copy whose pace is unknown gets one read to show it.
    fn wait_for_detour(&self, blocks: usize, now: Instant) -> Option<Duration> {
        if now < self.rests_until {
            return None;
        }
        let trial = (self.blocks_in_flight == 0).then_some(Duration::ZERO);
        self.wait_for(blocks).or(trial)
    }

    fn is_remembered(&self, now: Instant) -> bool {
        self.blocks_in_flight > 0 || now < self.since.max(self.rests_until) + MEMORY
    }
}

/// A read that goes to another copy than the best one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Detour {
    /// The position of that copy.
    pub position: usize,
    /// The time after which the caller must ask the best copy too.
    pub patience: Duration,
}

/// This node's large reads, by disk.
#[derive(Default)]
pub(super) struct StreamReads(Mutex<VecMap<DiskId, Pace>>);

/// A read counts as in flight until the caller drops this.
pub(super) struct StreamRead<'a> {
    all: &'a StreamReads,
    disk: DiskId,
    blocks: usize,
}

impl StreamReads {
    /// Begins a read on one of some disks, of which the first is the best.
    pub(super) fn begin(
        &self,
        disks: &[DiskId],
        blocks: usize,
    ) -> (StreamRead<'_>, Option<Detour>) {
        let now = Instant::now();
        let mut paces = self.0.lock();
        paces.retain(|_, pace| pace.is_remembered(now));
        let pace_of = |disk: &DiskId| paces.get(disk).copied().unwrap_or(Pace::unknown(now));
        let detour = choose(&Vec::from_iter(disks.iter().map(pace_of)), blocks, now);

        let disk = disks[detour.map_or(0, |detour| detour.position)];
        let pace = paces.entry(disk).or_insert(Pace::unknown(now));
        if pace.blocks_in_flight == 0 {
            pace.since = now;
        }
        pace.blocks_in_flight += blocks;
        let read = StreamRead {
            all: self,
            disk,
            blocks,
        };
        (read, detour)
    }
}

fn choose(copies: &[Pace], blocks: usize, now: Instant) -> Option<Detour> {
    let (best, others) = copies.split_first()?;
    let wait = best.wait_for(blocks)?;
    if best.blocks_in_flight == 0 || wait <= QUEUED_READ {
        return None;
    }

    let waits = others.iter().map(|copy| copy.wait_for_detour(blocks, now));
    let known = waits.zip(1..).filter_map(|(wait, at)| Some((wait?, at)));
    let (shortest, position) = known.min()?;
    let patience = match copies[position].wait_for(blocks) {
        Some(_) => wait * LATE_FACTOR,
        None => TRIAL_PATIENCE,
    };
    (shortest < wait).then_some(Detour { position, patience })
}

impl StreamRead<'_> {
    /// Notes that the copy has answered.
    pub(super) fn delivered(self) {
        let now = Instant::now();
        if let Some(pace) = self.all.0.lock().get_mut(&self.disk) {
            pace.busy = pace.busy.mul_f64(PAST_WEIGHT) + (now - pace.since);
            pace.delivered_blocks = pace.delivered_blocks * PAST_WEIGHT + self.blocks as f64;
            pace.since = now;
            pace.rest = Duration::ZERO;
        }
    }

    /// Notes that the best copy has answered first, although it was asked later.
    pub(super) fn overtaken(self) {
        let now = Instant::now();
        // The other reads in flight will meet the same trouble, and must not lengthen the rest.
        if let Some(pace) = self.all.0.lock().get_mut(&self.disk)
            && now >= pace.rests_until
        {
            let rest = (2 * pace.rest).clamp(REST_MIN, REST_MAX);
            *pace = Pace {
                blocks_in_flight: pace.blocks_in_flight,
                rest,
                rests_until: now + rest,
                ..Pace::unknown(now)
            };
        }
    }
}

impl Drop for StreamRead<'_> {
    fn drop(&mut self) {
        if let Some(pace) = self.all.0.lock().get_mut(&self.disk) {
            pace.blocks_in_flight -= self.blocks;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    const DISKS: [DiskId; 2] = [DiskId(1), DiskId(2)];

    /// The best copy has needed this time for a read.
    async fn after_read(time: Duration) -> StreamReads {
        let reads = StreamReads::default();
        let (read, _) = reads.begin(&DISKS, 256);
        sleep(time).await;
        read.delivered();
        reads
    }

    #[tokio::test(start_paused = true)]
    async fn a_quick_copy_keeps_all_reads() {
        let reads = after_read(Duration::from_millis(1)).await;
        let window = Vec::from_iter((0..16).map(|_| reads.begin(&DISKS, 256)));
        assert!(window.iter().all(|(_, detour)| detour.is_none()));
    }

    #[tokio::test(start_paused = true)]
    async fn late_copies_rest_ever_longer() {
        let reads = after_read(Duration::from_millis(20)).await;
        let _queued = reads.begin(&DISKS, 256);
        let takes_detour = || reads.begin(&DISKS, 256).1.is_some();
        for rest in [REST_MIN, 2 * REST_MIN, 4 * REST_MIN] {
            let (trial, detour) = reads.begin(&DISKS, 256);
            assert!(detour.is_some());
            assert!(!takes_detour(), "one trial is enough");

            trial.overtaken();
            sleep(rest * 3 / 4).await;
            assert!(!takes_detour());
            sleep(rest / 4).await;
        }
    }
}
