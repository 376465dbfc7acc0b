//! Parks a disk's unwritten changes when the node is declared dead, and keeps or drops them when it
//! has returned.
//!
//! Invariants:
//! - While the changes are parked, the disk submits nothing and settles nothing. Flushes keep
//!   waiting.
//! - The file system hears of no loss before the return has dropped something.
//!
//! Excludes: the decision (`returning`).

use super::disk::{DiskShared, State};
use super::fetch::disk_error;
use super::node::LEASE_POLL;
use crate::api::{DiskError, FlushTarget, ObjectId};
use crate::blocks::writeback::TiedSet;
use crate::tokens::message::region_of;
use cluster::{BlockNo, Incarnation};
use parking_lot::MutexGuard;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The changes that a disk keeps.
#[derive(Debug, Default)]
pub(super) struct Kept {
    /// Whole sets. The node holds their tokens and regions, and no other node has used them.
    pub(super) objects: BTreeSet<ObjectId>,
    /// The incarnation that holds the tokens.
    incarnation: Incarnation,
    /// The counters on the disks of the blocks that were in flight, in runs.
    counters: BTreeMap<BlockNo, Vec<u64>>,
}

impl Kept {
    fn counter_of(&self, block: BlockNo) -> u64 {
        let run = self
            .counters
            .range(..=block)
            .next_back()
            .filter(|(start, _)| start.mirror == block.mirror);
        run.and_then(|(start, counters)| counters.get((block.index - start.index) as usize))
            .copied()
            .unwrap_or(0)
    }
}

impl DiskShared {
    /// Drops all that depends on a token, and parks the changes. Call this under the lock of the
    /// tokens.
    pub(super) fn park(&self, generation: u64) {
        let state = &mut *self.state.lock();
        let uses = state
            .allocator
            .regions()
            .into_iter()
            .filter_map(|id| Some((id, state.allocator.use_of(id)?)));
        state.parked.get_or_insert_default().extend(uses);
        state.generation = generation;
        state.forget_blocks();
        state.allocator.park();
        state.leases.clear();
    }

    pub(super) fn tell_reset(&self) {
        self.cache_space.notify_waiters();
        if let Some(upcalls) = self.upcalls.get() {
            upcalls.reset();
        }
    }

    pub(super) async fn flush_under_tokens(
        &self,
        targets: &[FlushTarget],
    ) -> Result<(), DiskError> {
        let parked = async {
            loop {
                let mut changed = std::pin::pin!(self.cache_space.notified());
                changed.as_mut().enable();
                if self.state.lock().parked.is_some() {
                    return;
                }
                changed.await;
            }
        };
        tokio::select! {
            biased;
            () = parked => Err(DiskError::Lost),
            flushed = self.flush_quietly(targets) => flushed,
        }
    }

    /// The parked changes. If the file system still `exists`, it asks the disks which frees of
    /// inodes have survived. Calls `step` after each request.
    pub(super) async fn sets(
        &self,
        exists: bool,
        step: &(dyn Fn() + Sync),
    ) -> Result<Vec<TiedSet>, DiskError> {
        let freeing = self.state.lock().wb.freeing();
        let found = if freeing.is_empty() || !exists {
            Kept::default()
        } else {
            self.probe(freeing, step).await?
        };
        let mut state = self.state.lock();
        let sets = state
            .wb
            .sets(&|blocks| state.allocator.has_pending(blocks), &|block| {
                found.counter_of(block)
            });
        state.removed = sets.iter().flat_map(|set| &set.freed).copied().collect();
        Ok(sets)
    }

    /// The objects whose unsaved changes a caller would miss. The file system does not watch the
    /// services inside the daemon.
    pub(super) fn missed(&self, state: &State) -> BTreeSet<ObjectId> {
        let is_missed = |object: &ObjectId| {
            state.wb.is_of_service(*object)
                || self
                    .upcalls
                    .get()
                    .is_none_or(|upcalls| upcalls.is_missed(*object))
        };
        state
            .wb
            .dirty_objects()
            .into_iter()
            .filter(|object| !state.removed.contains(object))
            .filter(is_missed)
            .collect()
    }

    /// Prepares to keep some sets: asks the disks which of their groups have survived. Calls `step`
    /// after each request.
    pub(super) async fn probe(
        &self,
        objects: BTreeSet<ObjectId>,
        step: &(dyn Fn() + Sync),
    ) -> Result<Kept, DiskError> {
        while self.state.lock().writing > 0 {
            tokio::time::sleep(LEASE_POLL).await;
        }

        let mut spans: BTreeMap<ObjectId, (BlockNo, BlockNo)> = BTreeMap::new();
        for blocks in self.state.lock().wb.in_doubt(&objects) {
            let span = spans
                .entry(region_of(blocks.start))
                .or_insert((blocks.start, blocks.end()));
            *span = (span.0.min(blocks.start), span.1.max(blocks.end()));
        }

        // A released mirror has no counters, and the sets with versions there go in any case.
        spans.retain(|_, (start, _)| !self.is_released(start.mirror));

        let mut counters = BTreeMap::new();
        for (start, end) in spans.into_values() {
            let tags = self
                .node
                .mirrors
                .tags(start, end.index - start.index)
                .await
                .map_err(disk_error)?;
            counters.insert(
                start,
                tags.into_iter()
                    .map(|(_, version)| version.counter())
                    .collect(),
            );
            step();
        }

        Ok(Kept {
            objects,
            incarnation: self.node.look(|t| t.incarnation()),
            counters,
        })
    }

    /// Drops the other changes, and lets the kept ones go out. Does nothing if the node has
    /// departed again.
    pub(super) fn unpark(self: &Arc<Self>, generation: u64, kept: &Kept) {
        let mut state = self.state.lock();
        if state.generation != generation || state.parked.take().is_none() {
            return;
        }

        state.incarnation = kept.incarnation;
        self.keep_only(state, kept);
    }

    /// Drops all other changes, and reports those that programs will miss.
    pub(super) fn keep_only(self: &Arc<Self>, mut state: MutexGuard<'_, State>, kept: &Kept) {
        let missed = self.missed(&state);
        state.removed.clear();
        let dropped = state.wb.keep_only(&kept.objects, &missed);
        for blocks in dropped.blocks {
            state.allocator.abandon(blocks);
        }

        let broken = Vec::from_iter(
            dropped
                .broken
                .iter()
                .filter_map(|flush| state.flushes.remove(flush)),
        );
        state.broken.extend(broken);

        let (mut settled, again) = state.wb.resume(&|block| kept.counter_of(block));
        state.again = again;
        if !dropped.lost.is_empty() {
            tracing::error!(
                fs = %self.fs,
                blocks = dropped.lost.len(),
                "this node has lost unwritten data"
            );
        }

        settled.saved.extend(dropped.unsaved);
        settled.lost.extend(dropped.lost);
        settled.flushed.extend(dropped.flushed);
        self.settle(state, settled);
        self.wake_driver.notify_one();
    }
}
