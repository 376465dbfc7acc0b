//! Spreads a deep queue of small reads over the copies of a mirror, if the best copy falls behind.
//! Two rotating disks then seek for one file. A quick local disk keeps all reads off the network.

use cluster::{DiskId, VecMap};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The largest read that may go to another copy: a database's page of 16 KiB. Larger ones often
/// continue each other, and would make both disks seek.
pub(super) const SMALL_READ_BLOCKS: usize = 4;
/// A read that takes longer has waited behind others, even on a rotating disk.
pub(super) const QUEUED_READ: Duration = Duration::from_millis(25);
/// The best copy keeps so many more reads than another one.
const LEAD: usize = 4;

#[derive(Clone, Copy, Default)]
struct Queue {
    reads: usize,
    /// Whether a read has taken long since the queue was last empty.
    is_behind: bool,
}

/// This node's small reads that are in flight, by disk.
#[derive(Default)]
pub(super) struct ReadQueues(Mutex<VecMap<DiskId, Queue>>);

/// A read counts in its queue until the caller drops this.
pub(super) struct Queued<'a> {
    queues: &'a ReadQueues,
    disk: DiskId,
    since: Instant,
}

impl ReadQueues {
    /// Chooses among some disks, of which the first is the best. Returns its position.
    pub(super) fn choose(&self, disks: impl Iterator<Item = DiskId>) -> Option<usize> {
        let all = self.0.lock();
        let mut queues = disks
            .map(|disk| all.get(&disk).copied().unwrap_or_default())
            .enumerate();
        let (_, best) = queues.next()?;
        match queues.min_by_key(|(_, queue)| queue.reads) {
            Some((position, other)) if best.is_behind && best.reads > other.reads + LEAD => {
                Some(position)
            }
            _ => Some(0),
        }
    }

    pub(super) fn enter(&self, disk: DiskId) -> Queued<'_> {
        self.0.lock().entry(disk).or_default().reads += 1;
        Queued {
            queues: self,
            disk,
            since: Instant::now(),
        }
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let mut all = self.queues.0.lock();
        let queue = all.entry(self.disk).or_default();
        queue.reads -= 1;
        queue.is_behind |= self.since.elapsed() > QUEUED_READ;
        if queue.reads == 0 {
            all.remove(&self.disk);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_deep_queue_spills() {
        let queues = ReadQueues::default();
        let choice = || queues.choose([DiskId(1), DiskId(2)].into_iter());
        let mut reads = Vec::from_iter((0..32).map(|_| queues.enter(DiskId(1))));
        reads.pop();
        assert_eq!(choice(), Some(0));

        tokio::time::sleep(2 * QUEUED_READ).await;
        reads.pop();
        assert_eq!(choice(), Some(1));

        reads.truncate(LEAD);
        assert_eq!(choice(), Some(0));
    }
}
