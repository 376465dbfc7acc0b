//! Admits changes and applies them to the memory of a disk.

use super::disk::{DiskShared, State};
use crate::api::{CommitMark, Content, DiskError, Extent, ObjectId, Operation, Write, WriteClass};
use crate::blocks::allocator::Outcome;
use crate::calls::{self, Cause, waiting_for};
use crate::planted::Bug;
use cluster::{BlockNo, Instant};
use smallvec::SmallVec;
use std::any::Any;
use std::sync::Arc;

/// Minimum number of bytes that a commit asks to write when too many are dirty. Each batch costs
/// the disks a flush.
const PORTION_BYTES: usize = 1 << 20;
/// Maximum number of dirty bytes of a file that other nodes watch.
const WATCHED_BYTES: usize = 8 << 20;
/// A version of this level ends its object's time slice. Renames between mirrors add levels far
/// faster than a flush removes them.
const TIME_SLICE_DEPTH_MAX: u64 = 5;

fn extent(write: &Write) -> Extent {
    Extent {
        start: write.block,
        len: write.len,
    }
}

impl State {
    /// A block that a write must not touch. The disks cannot protect a block before they know of
    /// its allocation.
    fn foreign_block(&self, write: &Write) -> Option<BlockNo> {
        let is_foreign = |block: &BlockNo| {
            self.allocator.is_pending(*block) && self.wb.belongs_to_other(write.object, *block)
        };
        self.wb
            .touches(extent(write))
            .then(|| write.blocks().find(is_foreign))
            .flatten()
    }

    /// Tells cache, losses and allocator about a write that the write-behind is about to get.
    fn prepare(&mut self, write: &Write) {
        self.cache.written(extent(write));
        if !self.commit_barrier.snapshots.all.is_empty() && write.content != Content::Free {
            self.commit_barrier.young.add(extent(write));
        }
        for block in write.blocks() {
            if !self.losses.is_empty()
                && self.allocator.is_pending(block)
                && self.wb.newest(block).is_none()
            {
                self.losses.renewed(block);
            }
            if write.content == Content::Free {
                self.allocator.leaves(block)
            } else {
                self.allocator.stays(block)
            }
        }
    }
}

impl DiskShared {
    pub(super) async fn admit(&self, file: Option<ObjectId>) -> Result<(), DiskError> {
        loop {
            if self.node.is_stopped() {
                return Err(DiskError::Shutdown);
            }

            let cache_space = self.cache_space.notified();
            tokio::pin!(cache_space);
            cache_space.as_mut().enable();
            {
                let mut state = self.state.lock();
                let max = state
                    .commit_barrier
                    .narrowing
                    .limit(self.node.options.dirty_bytes, self.node.cluster.now());
                let is_full = |file: &ObjectId| {
                    state.wb.bytes_of(*file) >= WATCHED_BYTES
                        && state.handovers.is_watched(*file, self.node.cluster.now())
                };
                match file.filter(is_full) {
                    Some(file) => state.wb.want_object(file),
                    None if state.wb.dirty_bytes() < max => return Ok(()),
                    None => state.wb.want_old(Instant(0), 0, max / 8),
                }
            }

            self.kick.notify_one();
            waiting_for(Cause::Writes, cache_space).await;
        }
    }

    pub(super) fn commit(
        self: &Arc<Self>,
        mut operation: Operation,
        call: Option<&dyn Any>,
    ) -> Result<(), DiskError> {
        if self.node.is_stopped() {
            return Err(DiskError::Shutdown);
        }

        let mut wanted = SmallVec::<[ObjectId; 2]>::new();
        let (generation, incarnation, is_held, stamped) = self.node.look(|t| {
            let mut stamped = None;
            for write in operation
                .writes
                .iter_mut()
                .filter(|w| w.class == WriteClass::Times && !t.holder.is_stamped(w.object))
            {
                write.class = WriteClass::Metadata;
                stamped = Some(write.object);
            }

            let mut objects = operation.writes.chunk_by(|a, b| a.object == b.object);
            let is_held = objects.all(|writes| {
                t.holder
                    .writes(writes[0].object, writes[0].class.is_essential())
            });
            let hides_overwrites = self.node.options.planted.is(Bug::HidesOverwrites);
            for write in operation
                .writes
                .iter()
                .filter(|w| !(hides_overwrites && w.class == WriteClass::OverwrittenData))
            {
                t.holder
                    .writes_blocks(write.object, extent(write), write.content == Content::Free);
            }

            let objects = operation
                .writes
                .chunk_by(|a, b| a.object == b.object)
                .map(|writes| writes[0].object);
            wanted.extend(objects.filter(|object| t.holder.is_wanted(*object)));
            (t.holder.generation(), t.incarnation(), is_held, stamped)
        });

        let now = self.node.cluster.now();
        let mut outcome = Outcome::default();
        let (freed, kick) = {
            let mut state = self.state.lock();
            let state = &mut *state;
            state.moved = now;

            // An operation without its tokens began before the node was cut off.
            if !is_held || state.generation != generation || state.parked.is_some() {
                return Err(DiskError::Lost);
            }

            state.incarnation = incarnation;
            if !state.commit_barrier.passes(operation.revision) {
                return Err(DiskError::Outdated(Box::new(operation)));
            }

            if let Some(block) = operation
                .writes
                .iter()
                .find_map(|write| state.foreign_block(write))
            {
                return Err(DiskError::Corrupt(block));
            }

            let overwrites = operation
                .writes
                .iter()
                .filter(|w| w.class == WriteClass::OverwrittenData && w.len < crate::RUN_MIN);
            let vouched = overwrites.flat_map(|w| {
                w.blocks()
                    .filter(|block| state.cache.vouches(w.object, *block))
            });
            let vouched: SmallVec<[BlockNo; 4]> = vouched.collect();
            for write in &operation.writes {
                state.prepare(write);
            }

            let extents: SmallVec<[Extent; 4]> = operation.writes.iter().map(extent).collect();
            let mut changed: Vec<ObjectId> = operation
                .writes
                .iter()
                .filter(|w| w.class.is_essential())
                .map(|w| w.object)
                .collect();
            changed.dedup();

            let allocator = &state.allocator;
            let before = state.wb.dirty_bytes();
            let settled =
                state
                    .wb
                    .commit_vouched(now, operation, |b| allocator.is_pending(b), &vouched);
            if let Some(upcalls) = self.upcalls.get() {
                upcalls.committed(&changed, CommitMark(state.wb.last_id().0), call);
            }

            wanted.retain(|object| state.wb.depth_of(*object) >= TIME_SLICE_DEPTH_MAX);
            self.tell_unsaved(state, &changed, true);
            self.tell_unsaved(state, &settled.saved, false);
            for block in extents.iter().flat_map(|extent| extent.blocks()) {
                state.allocator.wrote(block, &mut outcome);
            }

            // Each commit asks for a little, so that it holds the lock only briefly. That is more
            // than the commit adds, so it is enough.
            let max = self.node.options.dirty_bytes;
            let unwanted = state.wb.unwanted_bytes();
            let is_due = unwanted > max / 4;
            let added = state.wb.dirty_bytes().saturating_sub(before);
            state.commit_barrier.narrowing.add(added);
            if is_due {
                let portion = (4 * added).max(PORTION_BYTES);
                state.wb.want_old(
                    Instant(0),
                    0,
                    (max / 8).max(unwanted.saturating_sub(portion)),
                );
            }

            for wake in settled
                .flushed
                .iter()
                .filter_map(|flush| state.flushes.remove(flush))
            {
                let _ = wake.send(());
            }

            (
                settled.freed,
                is_due || (extents.iter().any(|extent| extent.len > 1) && state.wb.has_queued()),
            )
        };
        if let Some(object) = stamped {
            self.node.look(|t| t.holder.stamp(object, generation));
        }

        for object in wanted {
            self.node.look(|t| t.holder.end_time_slice(object));
        }
        if kick {
            self.kick.notify_one();
        }

        self.outcome(outcome);
        self.came_back(&freed);
        calls::step();
        Ok(())
    }
}
