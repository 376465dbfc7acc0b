//! `PulsarDisk` as its callers see it: its status, and the traits of `api`.

use super::acquire::{Held, Wants, sorted};
use super::disk::PulsarDisk;
use super::driver::AGE_TICK;
use super::node::{LEASE_POLL, TokenState};
use super::search::Wanted;
use crate::absence::Courtesy;
use crate::api::{
    Block, CommitMark, Disk, DiskError, EarlyData, EarlyLockout, Extent, FlushTarget, InWindow,
    LossReports, Mode, Need, NodeSet, ObjectId, Operation, PendingRead, Purpose, ReserveLeft,
    StoredBlocks, TokenSet, Upcalls, Usage, Use, Want,
};
use crate::blocks::allocator::Outcome;
use crate::blocks::search::Goal;
use crate::calls::{Calls, Cause, waiting_for};
use cluster::config::{Level, Life, Revert, Snapshots};
use cluster::{BlockNo, BoxFuture, Epoch, FsId, MirrorId};
use mirror::{BlockRead, Newer, Tag};
use serde::Serialize;
use std::any::Any;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often the patience of `acquire_more` doubles at most.
const DOUBLINGS_MAX: u32 = 6;

/// The state of a disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Status {
    /// Number of bytes that are not durable yet.
    pub dirty_bytes: u64,
    /// The memory of the clean blocks, in bytes.
    pub cached_bytes: u64,
    /// Number of tokens that this node holds, over all its file systems.
    pub tokens: u64,
    /// Number of leased regions.
    pub regions: u64,
    /// Number of free blocks in them.
    pub regions_free: u64,
    /// Number of blocks that are allocated and not durable yet.
    pub allocated: u64,
}

impl PulsarDisk {
    /// The current state of the disk.
    pub fn status(&self) -> Status {
        let tokens = self.shared.node.look(|t| t.holder.held_count()) as u64;
        let state = self.shared.state.lock();
        Status {
            dirty_bytes: state.wb.dirty_bytes() as u64,
            cached_bytes: state.cache.bytes() as u64,
            tokens,
            regions: state.allocator.regions().len() as u64,
            regions_free: state.allocator.free(),
            allocated: state.allocator.pending_count() as u64,
        }
    }

    /// How long this node has been unable to make any write durable. There is no majority, the
    /// node's return has not ended, or the remaining writes are for unreachable mirrors.
    pub fn is_stuck_for(&self) -> Duration {
        let cluster = &self.shared.node.cluster;
        let absent = self.shared.node.look_state(|s| {
            Some(
                cluster
                    .waited_since(s.absence.as_ref()?.since)
                    .max(LEASE_POLL),
            )
        });
        let state = self.shared.state.lock();
        let waits = state.allocator.has_away() && !state.wb.is_empty();
        let alone = cluster
            .waited_since(cluster.lease_until())
            .max(absent.unwrap_or_default());

        if waits {
            alone.max(cluster.waited_since(state.moved))
        } else {
            alone
        }
    }

    /// Objects with changes that are not durable yet, and not expendable.
    pub fn dirty_objects(&self) -> Vec<ObjectId> {
        self.shared.state.lock().wb.dirty_objects()
    }

    /// Panics if an invariant of the disk's cores is broken.
    pub fn check_invariants(&self) {
        let state = self.shared.state.lock();
        state.wb.check_invariants();
        state.allocator.check_invariants();
    }
}

impl Disk for PulsarDisk {
    fn for_purpose(&self, purpose: Purpose) -> Option<Arc<dyn Disk>> {
        Some(Arc::new(PulsarDisk {
            purpose,
            ..self.clone()
        }))
    }

    fn until_revert(&self) -> Option<Arc<dyn Disk>> {
        Some(Arc::new(PulsarDisk {
            bound_to: Some(self.epoch()),
            ..self.clone()
        }))
    }

    fn last_revert(&self) -> Revert {
        self.shared.config().last_revert(self.shared.fs)
    }

    fn epoch(&self) -> Epoch {
        self.bound_to
            .unwrap_or_else(|| self.shared.state.lock().epoch)
    }

    fn acquire<'a>(&'a self, wants: &'a [Want]) -> BoxFuture<'a, Result<TokenSet, DiskError>> {
        Box::pin(async move {
            let wants = sorted(wants);
            if let Some(tokens) = self.try_tokens(&wants) {
                return Ok(tokens);
            }

            let node = &self.shared.node;
            loop {
                let generation = node.wait_returned().await?;
                self.check_lineage()?;
                if self.is_reverting() {
                    waiting_for(Cause::Cluster, pin!(tokio::time::sleep(LEASE_POLL))).await;
                    continue;
                }
                if self.gives_way(&wants) {
                    tokio::time::sleep(AGE_TICK).await;
                    continue;
                }
                if let Some(tokens) = self.wait_tokens(&wants, generation).await {
                    return Ok(tokens);
                }
            }
        })
    }

    fn acquire_more<'a>(
        &'a self,
        wants: &'a [Want],
        failures: u32,
    ) -> BoxFuture<'a, Option<TokenSet>> {
        Box::pin(async move {
            let wants = sorted(wants);
            // If the caller's tokens are lost, the node's return waits for the caller.
            let is_current = |s: &TokenState| {
                s.absence.is_none() && s.tokens.serving() && !s.tokens.holder.zombies()
            };
            let generation = self
                .shared
                .node
                .look_state(|s| is_current(s).then(|| s.tokens.holder.generation()))?;
            if self.gives_way(&wants) {
                return None;
            }

            let patience = self.shared.node.options.patience * (1 << failures.min(DOUBLINGS_MAX));
            tokio::time::timeout(patience, self.wait_tokens(&wants, generation))
                .await
                .ok()?
        })
    }

    fn is_wanted(&self, object: ObjectId) -> bool {
        self.shared.node.look(|t| t.holder.is_wanted(object))
    }

    fn is_changed_in_turns(&self, object: ObjectId) -> bool {
        self.shared.node.look(|t| t.holder.held(object)) == Some(Mode::Exclusive)
            && self
                .shared
                .state
                .lock()
                .handovers
                .is_watched(object, self.shared.node.cluster.now())
    }

    fn try_acquire(&self, wants: &[Want]) -> Option<TokenSet> {
        if wants.len() == 1 {
            return self.try_tokens(wants);
        }
        self.try_tokens(&sorted(wants))
    }

    fn ask_ahead(&self, wants: &[Want]) {
        self.shared
            .node
            .step(|t, now, step| t.with(now, step, |h, out| h.ask_ahead(wants, out)));
    }

    fn expects_return(&self) -> bool {
        self.shared.node.courtesy(Courtesy::is_due)
    }

    fn contention(&self) -> u64 {
        self.shared.node.look(|t| t.holder.contention())
    }

    fn adopt(&self, object: ObjectId) -> TokenSet {
        let mut outcome = Outcome::default();
        let (generation, adopted) = self.shared.node.step(|t, now, step| {
            let adopted = match object {
                ObjectId::Inode(packed) => {
                    let mut state = self.shared.state.lock();
                    let block = BlockNo::unpack(packed);
                    // The block is no longer ours if the node was cut off since. Then the commit
                    // will fail.
                    let ours = state.allocator.is_pending(block);
                    if ours {
                        state.losses.renewed(block);
                        state.allocator.adopted(block, &mut outcome);
                    }
                    ours
                }
                _ => true,
            };
            if adopted {
                t.with(now, step, |h, out| h.adopt(object, out));
            }

            (t.holder.generation(), adopted)
        });

        self.shared.outcome(outcome);
        let held = if adopted {
            Wants::from([(object, Mode::Exclusive)])
        } else {
            Wants::new()
        };
        TokenSet::new(Held {
            node: self.shared.node.clone(),
            generation,
            held,
        })
    }

    fn read(&self, object: ObjectId, block: BlockNo) -> BoxFuture<'_, Result<Block, DiskError>> {
        Box::pin(async move {
            if let Some(data) = self.try_read(object, block) {
                return Ok(data);
            }
            self.shared
                .read_many(object, &[block])
                .await?
                .pop()
                .ok_or(DiskError::NoSuchBlock(block))
        })
    }

    fn try_read(&self, object: ObjectId, block: BlockNo) -> Option<Block> {
        if !self.trusts_memory() {
            return None;
        }
        self.shared.state.lock().local(object, block)
    }

    fn read_many<'a>(
        &'a self,
        object: ObjectId,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<Block>, DiskError>> {
        Box::pin(self.shared.read_many(object, blocks))
    }

    fn begin_read(&self, object: ObjectId, blocks: &[BlockNo]) -> Option<PendingRead<'_>> {
        self.shared.begin_read(object, blocks)
    }

    fn begin_fetch(
        &self,
        object: ObjectId,
        blocks: &[(BlockNo, Need)],
    ) -> Option<BoxFuture<'_, ()>> {
        self.shared.begin_fetch(object, blocks)
    }

    fn try_stored(&self, object: ObjectId, block: BlockNo) -> Option<BlockRead> {
        if !self.trusts_memory() {
            return None;
        }
        self.shared.state.lock().cache.stored(object, block)
    }

    fn read_ahead(&self, blocks: &[(ObjectId, BlockNo)]) {
        self.shared.read_ahead(blocks);
    }

    fn load(&self, blocks: Vec<(ObjectId, BlockNo)>) -> BoxFuture<'_, ()> {
        Box::pin(self.shared.load_blocks(blocks))
    }

    fn load_max(&self) -> usize {
        // Structures can count on half of the cache. All file systems share the tokens.
        let node = &self.shared.node;
        let cache_bytes = node.cache_limit.load(Ordering::Relaxed);
        (cache_bytes / 2 / cluster::BLOCK_SIZE).min(node.options.tokens / 4)
    }

    fn alloc(
        &self,
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    ) -> BoxFuture<'_, Result<Extent, DiskError>> {
        let goal = if self.purpose == Purpose::Repair {
            Goal::Repair
        } else {
            Goal::Blocks
        };
        Box::pin(self.shared.alloc(goal, use_, near, count))
    }

    fn alloc_from_reserve(
        &self,
        left: ReserveLeft,
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    ) -> BoxFuture<'_, Result<Extent, DiskError>> {
        let goal = match left {
            _ if self.purpose == Purpose::Repair => Goal::Repair,
            ReserveLeft::Nothing => Goal::Removal,
            ReserveLeft::Half => Goal::PromisedWrite,
            ReserveLeft::All => Goal::Blocks,
        };
        Box::pin(
            self.shared
                .search(goal, Wanted::Blocks { use_, near, count }),
        )
    }

    fn try_alloc(&self, use_: Use, near: Option<BlockNo>, count: u32) -> Option<Extent> {
        if self.shared.lacks_peers(use_, near, count).is_some()
            || self.shared.lacks_hole(use_, near, count).is_some()
        {
            return None;
        }
        self.shared.try_alloc(use_, near, count)
    }

    fn alloc_beside(&self, use_: Use, inode: BlockNo, near: BlockNo, count: u32) -> Option<Extent> {
        self.shared.alloc_beside(use_, inode, near, count)
    }

    fn alloc_in_window(&self, place: InWindow, count: u32) -> BoxFuture<'_, Option<Extent>> {
        Box::pin(self.shared.alloc_in_window(place, count))
    }

    fn should_relocate(&self, object: ObjectId, old: &[Extent]) -> bool {
        self.shared.should_relocate(object, old)
    }

    fn alloc_to_relocate(
        &self,
        object: ObjectId,
        old: BlockNo,
        count: u32,
    ) -> BoxFuture<'_, Vec<Extent>> {
        Box::pin(self.relocate(object, old, count))
    }

    fn holes_in(&self, region: Extent) -> BoxFuture<'_, Result<Vec<Extent>, DiskError>> {
        Box::pin(self.shared.holes_in(region))
    }

    fn alloc_within(
        &self,
        region: Extent,
        lengths: RangeInclusive<u32>,
    ) -> BoxFuture<'_, Result<Option<Extent>, DiskError>> {
        Box::pin(self.shared.alloc_within(region, lengths))
    }

    fn unalloc(&self, extent: Extent) {
        let mut outcome = Outcome::default();
        self.shared
            .state
            .lock()
            .allocator
            .unalloc(extent, &mut outcome);
        self.shared.outcome(outcome);
    }

    fn send_early(
        &self,
        near: BlockNo,
        tag: Tag,
        data: bytes::Bytes,
    ) -> BoxFuture<'_, Option<Box<dyn EarlyData>>> {
        Box::pin(self.send(near, tag, data))
    }

    fn lock_out_early_data(&self) -> BoxFuture<'_, Result<Box<dyn EarlyLockout>, DiskError>> {
        Box::pin(self.lockout())
    }

    fn throttle(&self) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(self.shared.throttle(None))
    }

    fn throttle_file(&self, object: ObjectId) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(self.shared.throttle(Some(object)))
    }

    fn commit_for(&self, operation: Operation, call: Option<&dyn Any>) -> Result<(), DiskError> {
        self.shared.commit(operation, call)
    }

    fn start_writeback(&self) {
        self.shared.state.lock().writeback_asked_at = self.shared.node.cluster.now();
    }

    fn flush<'a>(&'a self, targets: &'a [FlushTarget]) -> BoxFuture<'a, Result<(), DiskError>> {
        Box::pin(async move { self.in_lineage(self.shared.flush(targets).await) })
    }

    fn flush_quietly<'a>(
        &'a self,
        targets: &'a [FlushTarget],
    ) -> BoxFuture<'a, Result<(), DiskError>> {
        Box::pin(async move { self.in_lineage(self.shared.flush_quietly(targets).await) })
    }

    fn flush_under_tokens<'a>(
        &'a self,
        targets: &'a [FlushTarget],
    ) -> BoxFuture<'a, Result<(), DiskError>> {
        Box::pin(async move { self.in_lineage(self.shared.flush_under_tokens(targets).await) })
    }

    fn saved_until(&self, object: ObjectId) -> CommitMark {
        let wb = &self.shared.state.lock().wb;
        CommitMark(
            wb.oldest(object)
                .map_or(wb.last_id().0, |oldest| oldest.0 - 1),
        )
    }

    fn dirty_bytes_of(&self, object: ObjectId) -> u64 {
        self.shared.state.lock().wb.bytes_of(object) as u64
    }

    fn last_commit(&self) -> CommitMark {
        CommitMark(self.shared.state.lock().wb.last_id().0)
    }

    fn set_open(&self, object: ObjectId, open: bool) {
        self.shared
            .node
            .step(|t, now, step| t.with(now, step, |h, out| h.set_open(object, open, out)));
    }

    fn open_watched(&self, object: ObjectId) {
        // The caller's token may be from before a reset, and the present one says nothing of what
        // the caller has read.
        let node = &self.shared.node;
        if !node.look(|t| !t.holder.zombies() && t.holder.try_open(object)) {
            self.set_open(object, true);
        }
    }

    fn close_watched(&self, object: ObjectId) -> bool {
        let Some(is_unchanged) = self.shared.node.look(|t| t.holder.try_close(object)) else {
            self.set_open(object, false);
            return false;
        };
        is_unchanged && self.trusts_memory()
    }

    fn pin(&self, object: ObjectId) -> Option<crate::TokenPin> {
        self.shared.node.pin(object)
    }

    fn is_open_only_here(&self, object: ObjectId) -> bool {
        self.shared.node.look(|t| {
            let is_exclusive = t.holder.held(object) == Some(Mode::Exclusive);
            is_exclusive && t.holder.open_elsewhere(object) == Some(false)
        })
    }

    fn open_elsewhere(&self, object: ObjectId) -> Option<bool> {
        self.shared.node.look(|t| t.holder.open_elsewhere(object))
    }

    fn openers(&self, object: ObjectId) -> NodeSet {
        self.shared.node.look(|t| t.holder.openers(object))
    }

    fn usage(&self) -> BoxFuture<'_, Result<Usage, DiskError>> {
        Box::pin(self.shared.usage())
    }

    fn recall_frees(&self) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(self.shared.recall_frees())
    }

    fn has_space(&self, blocks: u64) -> BoxFuture<'_, Result<bool, DiskError>> {
        Box::pin(self.shared.has_space(blocks))
    }

    fn snapshots(&self) -> Arc<Snapshots> {
        self.shared.state.lock().commit_barrier.snapshots.clone()
    }

    fn until_snapshot_point(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.shared.until_snapshot_point().await })
    }

    fn maybe_old(&self, blocks: Extent) -> Vec<Extent> {
        self.shared.maybe_old(blocks)
    }

    fn awaits_repair(&self) -> bool {
        !self.shared.state.lock().suspects.is_empty()
    }

    fn refuses_torn_trees(&self) -> bool {
        self.purpose != Purpose::Repair && self.awaits_repair()
    }

    fn has_older_copy(&self) -> bool {
        self.shared.has_older_copy()
    }

    fn stores_bounds(&self) -> bool {
        self.shared.node.options.stores_bounds
    }

    fn level(&self) -> Level {
        self.shared.config().level
    }

    fn newest_epoch(&self) -> Epoch {
        self.shared.config().epoch
    }

    fn life(&self) -> Life {
        self.shared.state.lock().commit_barrier.life
    }

    fn has_ended(&self, life: Life) -> bool {
        self.shared.config().has_ended(life)
    }

    fn let_go(&self, object: ObjectId) {
        self.shared.let_go(object);
    }

    fn distrust(&self, object: ObjectId) {
        self.shared
            .node
            .look(|t| t.holder.outdate_all_blocks(object));
        self.shared.state.lock().cache.drop_object(object);
    }

    fn calls(&self) -> Option<(&Arc<Calls>, FsId)> {
        Some((&self.shared.node.calls, self.shared.fs))
    }

    fn set_upcalls(&self, upcalls: Arc<dyn Upcalls>) {
        if self.shared.upcalls.set(upcalls).is_err() {
            tracing::warn!(fs = %self.shared.fs, "the upcalls were set twice; the first ones stay");
        }
    }
}

impl StoredBlocks for PulsarDisk {
    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.shared.mirrors()
    }

    fn backed_blocks(&self) -> u64 {
        self.shared.config().size_of(self.shared.fs)
    }

    fn stored<'a>(
        &'a self,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<BlockRead>, DiskError>> {
        Box::pin(async move {
            let reads = self.shared.node.mirrors.read(blocks.to_vec()).await;
            self.in_lineage(reads.map_err(super::fetch::disk_error))
        })
    }

    fn tags(&self, first: BlockNo, count: u32) -> BoxFuture<'_, Result<Vec<Tag>, DiskError>> {
        Box::pin(async move {
            let tags = self.shared.node.mirrors.tags(first, count).await;
            self.check_lineage()?;
            match tags {
                Ok(tags) => Ok(tags.into_iter().map(|(tag, _)| tag).collect()),
                Err(_) if self.shared.is_released(first.mirror) => {
                    Ok(vec![Tag::default(); count as usize])
                }
                Err(error) => Err(super::fetch::disk_error(error)),
            }
        })
    }

    fn dated_tags(&self, blocks: Extent) -> BoxFuture<'_, Result<Vec<(Tag, u64)>, DiskError>> {
        Box::pin(async move {
            let tags = self
                .shared
                .node
                .mirrors
                .tags(blocks.start, blocks.len)
                .await
                .map_err(super::fetch::disk_error)?;
            self.check_lineage()?;
            Ok(tags
                .into_iter()
                .map(|(tag, version)| (tag, version.counter()))
                .collect())
        })
    }

    fn newer(&self, first: BlockNo, counter: u64) -> BoxFuture<'_, Result<Newer, DiskError>> {
        Box::pin(async move {
            let newer = self.shared.node.mirrors.newer(first, counter).await;
            self.check_lineage()?;
            match newer {
                Err(_) if self.shared.is_released(first.mirror) => Ok(Newer {
                    next: u32::MAX,
                    ..Newer::default()
                }),
                newer => newer.map_err(super::fetch::disk_error),
            }
        })
    }

    fn compare(&self, blocks: Extent) -> BoxFuture<'_, Result<bool, DiskError>> {
        Box::pin(async move {
            let agree = self
                .shared
                .node
                .mirrors
                .compare(blocks.start, blocks.len)
                .await
                .map_err(super::fetch::disk_error)?;
            // All copies of a released mirror agreed that it was empty.
            Ok(agree || self.shared.is_released(blocks.start.mirror))
        })
    }

    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        self.shared.node.mirrors.skip_empty(first)
    }
}

impl LossReports for PulsarDisk {
    fn has_loss(&self, object: ObjectId) -> bool {
        self.shared
            .state
            .lock()
            .losses
            .has(&FlushTarget::Object(object))
    }

    fn loss_count(&self) -> u64 {
        self.shared.state.lock().losses.count()
    }

    fn has_lost_since(&self, object: ObjectId, count: u64) -> bool {
        self.shared.state.lock().losses.has_since(object, count)
    }

    fn restore_loss(&self, object: ObjectId) {
        self.shared.state.lock().losses.restore_inode(object);
    }

    fn inherit_losses(&self, objects: &[ObjectId]) {
        let mut state = self.shared.state.lock();
        state.losses.add_inodes(objects);
        state.untold += 1;
        drop(state);
        self.shared.tell_lost(objects);
    }
}
