//! Stops the writers of a file system for a *snapshot point*, the instant that a snapshot shows.
//! `docs/internals/protocol.md` describes the steps.
//!
//! Invariants:
//! - The commit barrier opens only when the configuration shows the end of its attempt, and never
//!   on a timer alone.
//! - This node's clock is past the counter of each snapshot before a commit that knows the
//!   snapshot.
//! - A snapshot point waits for no operation and no token.
//!
//! Excludes: the messages between the nodes (`node`), and the blocks that a snapshot keeps (`fs`).

use super::disk::{DiskShared, PulsarDisk};
use crate::api::{DiskError, Extent, FlushTarget};
use crate::blocks::allocator::Floor;
use crate::blocks::young::Young;
use crate::calls::{Cause, waiting_for};
use cluster::config::{Attempt, Life, PoolCommand, SnapshotCommand, Snapshots};
use cluster::{BoxFuture, Command, Config, Instant};
use std::sync::Arc;
use std::time::Duration;

/// The limit on dirty bytes just before a snapshot point. The writers wait while the node flushes
/// these.
const DIRTY_BYTES: usize = 2 << 20;
/// A lower limit stays for this time after each request, because other nodes may take longer for
/// their flushes.
const NARROW: Duration = Duration::from_secs(5);
/// After this time behind the commit barrier, a node ends the attempt itself.
const HOLD_MAX: Duration = Duration::from_secs(5);
/// The pause before it proposes that again.
const RETRY: Duration = Duration::from_millis(500);

/// A disk's part in the snapshot points.
#[derive(Debug, Default)]
pub(super) struct CommitBarrier {
    pub(super) snapshots: Arc<Snapshots>,
    pub(super) life: Life,
    pub(super) young: Young,
    attempt: Attempt,
    is_closed: bool,
    pub(super) narrowing: Narrowing,
}

/// A falling limit on dirty bytes. A sudden one would stop the writers until the disks have taken
/// the whole write-behind.
#[derive(Debug, Default)]
pub(super) struct Narrowing {
    bytes: usize,
    until: Instant,
}

impl Narrowing {
    pub(super) fn limit(&self, usual: usize, now: Instant) -> usize {
        if now < self.until {
            usual.min(self.bytes.max(DIRTY_BYTES))
        } else {
            usual
        }
    }

    /// Lowers the limit to the bytes that are dirty now. Returns whether it has reached its floor.
    fn tighten(&mut self, dirty: usize, now: Instant) -> bool {
        *self = Narrowing {
            bytes: self.limit(dirty, now),
            until: now + NARROW,
        };
        self.bytes <= DIRTY_BYTES
    }

    /// Each new byte lowers the limit by one. So the writers get half of the disks' speed.
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

impl CommitBarrier {
    /// Whether an operation for this revision of the snapshots may pass.
    pub(super) fn passes(&self, revision: u64) -> bool {
        !self.is_closed && revision == self.snapshots.revision
    }
}

impl DiskShared {
    /// Takes over the snapshots of a configuration, and opens the commit barrier if its attempt has
    /// ended.
    pub(super) fn follow_snapshots(&self, config: &Config) {
        let attempt = config.attempt(self.fs);
        let snapshots = config.snapshots_of(self.fs);
        let mut state = self.state.lock();
        let commit_barrier = &mut state.commit_barrier;

        // A disk starts with the newest view, which the node's task may not have reached.
        if (attempt, snapshots.revision)
            < (commit_barrier.attempt, commit_barrier.snapshots.revision)
        {
            return;
        }

        self.node
            .mirrors
            .advance_clock(snapshots.all.last().map_or(0, |newest| newest.counter));
        if snapshots.made != commit_barrier.snapshots.made {
            commit_barrier.young = Young::default();
        }

        if *snapshots != *commit_barrier.snapshots {
            commit_barrier.snapshots = Arc::new(snapshots.clone());
        }
        if attempt != commit_barrier.attempt {
            commit_barrier.attempt = attempt;
            commit_barrier.is_closed = false;
            commit_barrier.narrowing = Narrowing::default();
        }

        commit_barrier.life = config.life_of(self.node.cluster.local());
        state.allocator.set_floor(Floor::under(snapshots));
        drop(state);
        self.cache_space.notify_waiters();
    }

    async fn until_commit_barrier(&self, is_ready: impl Fn(&CommitBarrier) -> bool) {
        loop {
            let mut changed = std::pin::pin!(self.cache_space.notified());
            changed.as_mut().enable();
            if is_ready(&self.state.lock().commit_barrier) || self.node.is_stopped() {
                return;
            }
            waiting_for(Cause::Cluster, changed).await;
        }
    }

    pub(super) async fn until_snapshot_point(&self) {
        self.until_commit_barrier(|commit_barrier| !commit_barrier.is_closed)
            .await;
    }

    pub(super) fn maybe_old(&self, blocks: Extent) -> Vec<Extent> {
        let state = self.state.lock();
        let mut old = Vec::<Extent>::new();
        for start in blocks
            .blocks()
            .filter(|block| !state.commit_barrier.young.has(*block))
        {
            match old.last_mut() {
                _ if state.wb.touches(Extent { start, len: 1 }) => {}
                Some(last) if last.end() == start => last.len += 1,
                _ => old.push(Extent { start, len: 1 }),
            }
        }

        old
    }

    /// Returns false if the node has stopped. The programs hear of any loss.
    async fn flush_all(&self) -> bool {
        self.flush_quietly(&[FlushTarget::All]).await != Err(DiskError::Shutdown)
    }

    async fn end_attempt(self: Arc<Self>, attempt: Attempt) {
        let abandon = Command::Pool(PoolCommand::Snapshots(
            self.fs,
            SnapshotCommand::Abandon(attempt),
        ));
        tokio::select! {
            biased;
            () = self.until_commit_barrier(|commit_barrier| commit_barrier.attempt != attempt) => {}
            _ = async {
                tokio::time::sleep(HOLD_MAX).await;
                loop {
                    let _ = self.node.cluster.propose(abandon.clone()).await;
                    tokio::time::sleep(RETRY).await;
                }
            } => {}
        }
    }
}

impl PulsarDisk {
    /// Flushes, and lets little become dirty afterwards. Returns false if the node has stopped.
    pub fn prepare_snapshot(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let shared = &self.shared;
            let tighten = || {
                let mut state = shared.state.lock();
                let dirty = state.wb.dirty_bytes();
                state
                    .commit_barrier
                    .narrowing
                    .tighten(dirty, shared.node.cluster.now())
            };

            // Each flush at least halves the limit.
            loop {
                let is_narrow = tighten();
                if !shared.flush_all().await {
                    return false;
                }
                if is_narrow {
                    tighten();
                    return true;
                }
            }
        })
    }

    /// Stops the writers until an attempt ends, and flushes. Returns this node's clock, or `None`
    /// if the attempt has ended.
    pub fn hold_for_snapshot(&self, attempt: Attempt) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async move {
            let shared = &self.shared;
            shared
                .until_commit_barrier(|commit_barrier| commit_barrier.attempt >= attempt)
                .await;

            let was_closed = {
                let commit_barrier = &mut shared.state.lock().commit_barrier;
                (commit_barrier.attempt == attempt)
                    .then(|| std::mem::replace(&mut commit_barrier.is_closed, true))?
            };
            if !was_closed {
                shared.node.spawn(shared.clone().end_attempt(attempt));
            }

            shared
                .flush_all()
                .await
                .then(|| shared.node.mirrors.clock())
        })
    }

    /// Waits until this node knows a revision of the snapshots, and flushes all that it has
    /// prepared for earlier ones.
    pub fn catch_up(&self, revision: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            self.shared
                .until_commit_barrier(|commit_barrier| {
                    commit_barrier.snapshots.revision >= revision
                })
                .await;
            self.shared.flush_all().await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_falls_with_each_commit() {
        let mut narrowing = Narrowing::default();
        let now = Instant(1);
        let usual = 100 * DIRTY_BYTES;
        assert!(!narrowing.tighten(40 * DIRTY_BYTES, now));

        narrowing.add(10 * DIRTY_BYTES);
        assert!(!narrowing.tighten(31 * DIRTY_BYTES, now));
        assert_eq!(
            [now, now + NARROW].map(|now| narrowing.limit(usual, now)),
            [30 * DIRTY_BYTES, usual]
        );

        narrowing.add(usual);
        assert!(
            narrowing.limit(usual, now) == DIRTY_BYTES && narrowing.tighten(2 * DIRTY_BYTES, now)
        );
    }
}
