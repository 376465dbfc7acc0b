//! The progress of this node's resyncs.
//!
//! Each epoch starts the comparison of a copy again, and each finished copy starts an epoch. Copied blocks stay, though.
//!
//! Invariant: the counts of a copy never go back while it keeps getting all writes.

use crate::events::ResyncProgress;
use cluster::config::{Config, MemberState};
use cluster::{DiskId, Epoch, Incarnation, MirrorId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// One resync. If any of the fields changes, the copy may have missed further writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Job {
    mirror: MirrorId,
    disk: DiskId,
    base: u64,
    blocks: u32,
    since: Epoch,
    incarnation: Incarnation,
}

impl Job {
    /// The resync of a copy; `None` if the copy is not syncing.
    pub(crate) fn of(config: &Config, mirror: MirrorId, disk: DiskId) -> Option<Job> {
        let info = config.mirrors.get(&mirror)?;
        let copy = info.members.iter().find(|copy| copy.disk == disk)?;
        let MemberState::Syncing { since } = copy.state else { return None };
        let incarnation = config.nodes.get(&config.node_of(disk)?)?.incarnation;
        Some(Job { mirror, disk, base: copy.base, blocks: info.blocks, since, incarnation })
    }
}

#[derive(Clone, Copy, Default)]
struct Counts {
    scanned: u64,
    copied: u64,
    /// The part of `copied` that `Attempt::finish` has returned.
    announced: u64,
    /// Differences that the running attempt has found, and not yet copied.
    pending: u64,
    rate: u64,
}

#[derive(Default)]
pub(crate) struct Progress(Mutex<BTreeMap<Job, Counts>>);

impl Progress {
    pub(crate) fn of(&self, job: Job) -> ResyncProgress {
        let Counts { scanned, copied, pending, rate, .. } = self.0.lock().get(&job).copied().unwrap_or_default();
        ResyncProgress { scanned, blocks: job.blocks.into(), found: copied + pending, copied, rate }
    }

    /// Forgets the resyncs that have ended.
    pub(crate) fn prune(&self, config: &Config) {
        self.0.lock().retain(|job, _| Job::of(config, job.mirror, job.disk) == Some(*job));
    }

    pub(crate) fn attempt(&self, job: Job) -> Attempt<'_> {
        Attempt { progress: self, job, copied: 0 }
    }
}

/// One pass over a copy, from its first block on.
pub(crate) struct Attempt<'a> {
    progress: &'a Progress,
    job: Job,
    copied: u64,
}

impl Attempt<'_> {
    fn change<T>(&self, change: impl FnOnce(&mut Counts) -> T) -> T {
        change(self.progress.0.lock().entry(self.job).or_default())
    }

    /// Records that all blocks below `end` are done, after the attempt has copied `copied` more and has run for `time`.
    pub(crate) fn advance(&mut self, end: u32, copied: u64, pending: usize, time: Duration) -> ResyncProgress {
        self.copied += copied;
        self.change(|counts| {
            counts.scanned = counts.scanned.max(end.into());
            counts.copied += copied;
            counts.pending = pending as u64;
            counts.rate = self.copied.saturating_mul(1000) / time.as_millis().max(1) as u64;
        });
        self.progress.of(self.job)
    }

    /// The blocks that all attempts have copied. Each block counts once, even if a new epoch makes the copy finish again.
    pub(crate) fn finish(self) -> u64 {
        self.change(|counts| counts.copied - std::mem::replace(&mut counts.announced, counts.copied))
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        self.change(|counts| (counts.pending, counts.rate) = (0, 0));
    }
}
