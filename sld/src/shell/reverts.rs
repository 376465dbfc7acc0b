//! Drops all that this node has of a file system when that reverts. `docs/internals/protocol.md`
//! describes the steps.
//!
//! Invariants:
//! - No operation that had a token at the revert commits afterwards.
//! - No other operation gets a token before the file system knows of the revert and its losses.
//! - The node does this before its tokens enter the new epoch. So no abandoned block travels with a
//!   token.
//!
//! Excludes: the groups in flight (`mirror`), and the programs with their locks (`fuse`).

use super::disk::{DiskShared, PulsarDisk};
use super::parking::Kept;
use crate::api::DiskError;
use crate::blocks::allocator::Outcome;
use crate::planted::Bug;
use crate::tokens::message::fs_of;
use cluster::{Config, Instant, Layer, View};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

/// The reverts that a disk has followed. Each operation asks, so this needs no lock. A revert
/// begins under the lock of the tokens.
#[derive(Debug, Default)]
pub(super) struct Reverts {
    count: AtomicU64,
    is_under_way: AtomicBool,
}

impl Reverts {
    pub(super) fn count(&self) -> u64 {
        self.count.load(SeqCst)
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.is_under_way.load(SeqCst)
    }
}

impl DiskShared {
    /// Follows a revert, if the disk's memory is from before it. Call this before the tokens get
    /// the configuration.
    pub(super) fn follow_reverts(self: &Arc<Self>, config: &Config) {
        let revert = config.last_revert(self.fs);
        if !revert.abandons(self.state.lock().epoch) {
            return;
        }

        tracing::warn!(fs = %self.fs, "the file system has reverted; dropping what is in memory");
        self.stop_operations(config);

        let mut state = self.state.lock();
        let mut kept = Kept::default();
        if self.node.options.planted.is(Bug::KeepsAbandonedChanges) {
            let sets = state.wb.sets(&|_| false, &|_| 0);
            kept.objects = sets.into_iter().flat_map(|set| set.objects).collect();
        }
        if state.parked.is_some() {
            state.abandoned_objects += self.missed(&state).len();
        }

        state.epoch = revert.epoch;
        state.usage_until = Instant(0);
        state.forget_blocks();
        self.keep_only(state, &kept);

        if let Some(upcalls) = self.upcalls.get() {
            upcalls.reverted();
        }
    }

    /// Voids the tokens and the new blocks of the running operations, and holds back all others.
    fn stop_operations(self: &Arc<Self>, config: &Config) {
        let has_reverted = |object| fs_of(config, object) == Some(self.fs);
        let mut outcome = Outcome::default();
        self.node.step(|tokens, now, step| {
            self.reverts.count.fetch_add(1, SeqCst);
            self.reverts.is_under_way.store(true, SeqCst);
            self.state.lock().allocator.revert(&mut outcome);
            tokens.with(now, step, |holder, out| holder.revert(has_reverted, out));
        });
        self.outcome(outcome);
    }

    /// Dates the disk's memory with a view's epoch, and ends a revert. That waits for the recovery
    /// of the mirrors, which may still find a disk from the past. Call this after the tokens have
    /// got the view.
    pub(super) fn confirm_lineage(&self, view: &View) {
        if view.member && view.recovered >= Layer::Mirror {
            let mut state = self.state.lock();
            state.epoch = state.epoch.max(view.epoch());
            self.reverts.is_under_way.store(false, SeqCst);
        }
    }
}

impl PulsarDisk {
    /// Whether the disk follows a revert now. That is then the cause of the losses that it reports.
    pub fn is_reverting(&self) -> bool {
        self.shared.reverts.is_under_way()
    }

    /// Passes a result on, unless a revert has ended this handle.
    pub(super) fn in_lineage<T>(&self, result: Result<T, DiskError>) -> Result<T, DiskError> {
        self.check_lineage()?;
        result
    }

    /// Fails if a revert has ended this handle. A reader asks after its read.
    pub(super) fn check_lineage(&self) -> Result<(), DiskError> {
        let Some(epoch) = self.bound_to else {
            return Ok(());
        };
        if self
            .shared
            .config()
            .last_revert(self.shared.fs)
            .abandons(epoch)
        {
            return Err(DiskError::Reverted);
        }
        Ok(())
    }
}
