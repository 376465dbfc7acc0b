//! Admits changes and applies them to the memory of a disk.
//!
//! A commit has three phases: one under the lock of the tokens, one under the disk's lock, and one
//! after it. The node may lose its tokens between the first two, so the second one compares
//! their generation.

use super::disk::{DiskShared, State};
use super::driver::AGE_TICK;
use crate::api::{CommitMark, Content, DiskError, Extent, ObjectId, Operation, Write, WriteClass};
use crate::blocks::allocator::Outcome;
use crate::calls::{self, Cause, waiting_for};
use crate::planted::Bug;
use crate::tokens::holder::Holder;
use cluster::{BlockNo, Incarnation, Instant};
use smallvec::SmallVec;
use std::any::Any;
use std::pin::pin;
use std::sync::Arc;
use tokio::time::timeout;

/// Minimum number of bytes that a commit asks to write when too many are dirty. Each batch costs
/// the disks a flush.
const PORTION_BYTES: usize = 1 << 20;
/// Maximum number of dirty bytes of a file that other nodes watch.
const WATCHED_BYTES: usize = 8 << 20;
/// A version of this level ends its object's time slice. Renames between mirrors add levels far
/// faster than a flush removes them.
const TIME_SLICE_DEPTH_MAX: u64 = 5;

/// The state of an operation's tokens at the start of its commit.
struct Permit {
    /// Whether the operation has the exclusive tokens of all its objects.
    is_held: bool,
    /// The generation of these tokens.
    generation: u64,
    /// The number of reverts so far.
    reverts: u64,
    incarnation: Incarnation,
    /// The object that gets its first write of [`WriteClass::Times`] under this grant.
    stamped: Option<ObjectId>,
    /// The operation's objects that other nodes wait for.
    wanted: SmallVec<ObjectId, 2>,
}

/// The work that a commit leaves for the time after the disk's lock.
struct Applied {
    /// The wanted objects whose time slices must end, because their flushes would take too long.
    too_deep: SmallVec<ObjectId, 2>,
    /// Whether the driver has something to write at once.
    wakes_driver: bool,
    outcome: Outcome,
    /// The blocks that were freed before they were written, each with its former owner.
    freed: Vec<(BlockNo, ObjectId)>,
}

/// Makes the first change of an inode's times under a grant essential, because other nodes learn
/// from it that their pages are outdated. Returns that inode.
fn promote_first_times(holder: &Holder, operation: &mut Operation) -> Option<ObjectId> {
    let mut stamped = None;
    for write in &mut operation.writes {
        if write.class == WriteClass::Times && !holder.is_stamped(write.object) {
            write.class = WriteClass::Metadata;
            stamped = Some(write.object);
        }
    }
    stamped
}

/// The first one of each series of writes to the same object.
fn first_writes(operation: &Operation) -> impl Iterator<Item = &Write> {
    operation
        .writes
        .chunk_by(|a, b| a.object == b.object)
        .map(|writes| &writes[0])
}

/// The objects in which a program can see the operation's changes.
fn changed_objects(operation: &Operation) -> Vec<ObjectId> {
    let mut changed: Vec<ObjectId> = operation
        .writes
        .iter()
        .filter(|write| write.class.is_essential())
        .map(|write| write.object)
        .collect();
    changed.dedup();
    changed
}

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
        if !self.wb.touches(extent(write)) {
            return None;
        }
        write.blocks().find(|block| {
            self.allocator.is_pending(*block) && self.wb.belongs_to_other(write.object, *block)
        })
    }

    /// The blocks of small overwrites whose owner the cache knows. The disks need not confirm it.
    fn vouched_blocks(&self, operation: &Operation) -> SmallVec<BlockNo, 4> {
        let mut vouched = SmallVec::new();
        for write in &operation.writes {
            if write.class == WriteClass::OverwrittenData && write.len < crate::RUN_MIN {
                let blocks = write.blocks();
                vouched.extend(blocks.filter(|block| self.cache.vouches(write.object, *block)));
            }
        }
        vouched
    }

    /// Asks for old versions to be written if too many bytes are dirty. Returns whether it has.
    ///
    /// Each commit asks for a little, so that it holds the lock only briefly. That is more than the
    /// commit has added, so it is enough.
    fn write_behind(&mut self, now: Instant, added_bytes: usize, dirty_bytes_max: usize) -> bool {
        if self.wb.has_slow_stream() {
            return self.wb.want_burst(now, dirty_bytes_max);
        }

        let unwanted = self.wb.unwanted_bytes();
        if unwanted <= dirty_bytes_max / 4 {
            return false;
        }

        let portion = (4 * added_bytes).max(PORTION_BYTES);
        let unwanted_max = (dirty_bytes_max / 8).max(unwanted.saturating_sub(portion));
        self.wb.want_old(Instant(0), 0, unwanted_max);
        true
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
                self.allocator.leaves(block);
            } else {
                self.allocator.stays(block);
            }
        }
    }
}

impl DiskShared {
    /// Waits until the disk has space for more dirty data, and for more of `file` if that is set.
    pub(super) async fn throttle(&self, file: Option<ObjectId>) -> Result<(), DiskError> {
        if let Some(file) = file {
            self.pace(file).await;
        }

        loop {
            if self.node.is_stopped() {
                return Err(DiskError::Shutdown);
            }

            // The waiter registers before it looks, so that it misses no signal in between.
            let cache_space = self.cache_space.notified();
            tokio::pin!(cache_space);
            cache_space.as_mut().enable();
            let is_lowered = {
                let mut state = self.state.lock();
                let max = state
                    .commit_barrier
                    .narrowing
                    .limit(self.node.dirty_limit(), self.node.cluster.now());
                let is_full = |file: &ObjectId| {
                    state.wb.bytes_of(*file) >= WATCHED_BYTES
                        && state.handovers.is_watched(*file, self.node.cluster.now())
                };
                match file.filter(is_full) {
                    Some(file) => state.wb.want_object(file),
                    None if state.wb.dirty_bytes() < max => return Ok(()),
                    // The running bursts make space. A further request would cut the next one.
                    None if state.wb.has_slow_stream() && state.wb.unwanted_bytes() < max / 2 => {}
                    None => state.wb.want_old(Instant(0), 0, max / 8),
                }
                max < self.node.options.dirty_bytes
            };

            // The task `drive` in `driver.rs` writes, and its `settle` signals the new space.
            self.wake_driver.notify_one();
            if is_lowered {
                // The limit rises again without a signal, and writes to a mirror that is out of
                // reach never settle.
                let _ = waiting_for(Cause::Writes, pin!(timeout(AGE_TICK, cache_space))).await;
            } else {
                waiting_for(Cause::Writes, cache_space).await;
            }
        }
    }

    /// See [`crate::Disk::commit`].
    pub(super) fn commit(
        self: &Arc<Self>,
        mut operation: Operation,
        call: Option<&dyn Any>,
    ) -> Result<(), DiskError> {
        if self.node.is_stopped() {
            return Err(DiskError::Shutdown);
        }

        let permit = self.note_in_tokens(&mut operation);
        let applied = self.apply(operation, &permit, call)?;
        self.after_commit(&permit, applied);
        Ok(())
    }

    /// Tells the holder what an operation writes. This runs under the lock of the tokens.
    fn note_in_tokens(&self, operation: &mut Operation) -> Permit {
        let hides_overwrites = self.node.options.planted.is(Bug::HidesOverwrites);
        self.node.look(|tokens| {
            let incarnation = tokens.incarnation();
            let holder = &mut tokens.holder;
            let stamped = promote_first_times(holder, operation);

            let mut is_held = true;
            for write in first_writes(operation) {
                if !holder.writes(write.object, write.class.is_essential()) {
                    is_held = false;
                    break;
                }
            }

            // Other nodes must not wake their old copies of these blocks.
            for write in &operation.writes {
                if hides_overwrites && write.class == WriteClass::OverwrittenData {
                    continue;
                }
                holder.writes_blocks(write.object, extent(write), write.content == Content::Free);
            }

            let wanted = first_writes(operation)
                .map(|write| write.object)
                .filter(|object| holder.is_wanted(*object))
                .collect();
            Permit {
                is_held,
                generation: holder.generation(),
                reverts: self.reverts.count(),
                incarnation,
                stamped,
                wanted,
            }
        })
    }

    /// Checks an operation, and applies all of it or nothing. It holds the disk's lock throughout,
    /// so no flush and no snapshot point sees a part of the operation.
    fn apply(
        &self,
        operation: Operation,
        permit: &Permit,
        call: Option<&dyn Any>,
    ) -> Result<Applied, DiskError> {
        let now = self.node.cluster.now();
        let pauses = self.pauses(&operation);
        let state = &mut *self.state.lock();
        state.moved = now;

        // An operation without its tokens began before the node was cut off, or before a revert.
        let is_current =
            state.generation == permit.generation && self.reverts.count() == permit.reverts;
        if !permit.is_held || !is_current || state.parked.is_some() {
            return Err(DiskError::Lost);
        }
        state.incarnation = permit.incarnation;
        if !state.commit_barrier.passes(operation.revision) {
            return Err(DiskError::Outdated(Box::new(operation)));
        }
        for write in &operation.writes {
            if let Some(block) = state.foreign_block(write) {
                return Err(DiskError::Corrupt(block));
            }
        }

        let dirty_bytes_max = self.node.dirty_limit();
        let has_burst = state.wb.want_burst_before(now, &operation, dirty_bytes_max);
        state.note_pace(now, &operation, &pauses);
        state.relocations.note_writes(&operation);

        // The cache vouches first, because `prepare` drops the written blocks from it.
        let vouched = state.vouched_blocks(&operation);
        for write in &operation.writes {
            state.prepare(write);
        }

        let extents: SmallVec<Extent, 4> = operation.writes.iter().map(extent).collect();
        let changed = changed_objects(&operation);
        let bytes_before = state.wb.dirty_bytes();
        let is_new = |block| state.allocator.is_pending(block);
        let settled = state.wb.commit_vouched(now, operation, is_new, &vouched);

        if let Some(upcalls) = self.upcalls.get() {
            upcalls.committed(&changed, CommitMark(state.wb.last_id().0), call);
        }
        self.tell_unsaved(state, &changed, true);
        self.tell_unsaved(state, &settled.saved, false);

        let is_too_deep = |object: &ObjectId| state.wb.depth_of(*object) >= TIME_SLICE_DEPTH_MAX;
        let too_deep = permit.wanted.iter().copied().filter(is_too_deep).collect();
        let mut outcome = Outcome::default();
        for block in extents.iter().flat_map(|extent| extent.blocks()) {
            state.allocator.wrote(block, &mut outcome);
        }

        let added_bytes = state.wb.dirty_bytes().saturating_sub(bytes_before);
        state.commit_barrier.narrowing.add(added_bytes);
        let is_due = state.write_behind(now, added_bytes, dirty_bytes_max) || has_burst;

        // A free can cancel the last version that a flush has waited for.
        for flush in &settled.flushed {
            if let Some(wake) = state.flushes.remove(flush) {
                let _ = wake.send(());
            }
        }

        let has_run = extents.iter().any(|extent| extent.len > 1);
        Ok(Applied {
            too_deep,
            wakes_driver: is_due || (has_run && state.wb.has_queued()),
            outcome,
            freed: settled.freed,
        })
    }

    /// Ends a commit. This takes the lock of the tokens again, so the disk's lock must be free.
    fn after_commit(self: &Arc<Self>, permit: &Permit, applied: Applied) {
        // The stamp waits until now, because a commit that fails has written no new times.
        if let Some(object) = permit.stamped {
            self.node
                .look(|tokens| tokens.holder.stamp(object, permit.generation));
        }
        for object in applied.too_deep {
            self.node
                .look(|tokens| tokens.holder.end_time_slice(object));
        }
        // The task `drive` in `driver.rs` writes the new versions later, unless this wakes it.
        if applied.wakes_driver {
            self.wake_driver.notify_one();
        }

        self.outcome(applied.outcome);
        self.came_back(&applied.freed);
        calls::step();
    }
}
