//! Writes *early data*: blocks for a file whose token this node lacks. `docs/internals/protocol.md`
//! describes the steps.
//!
//! No pointer leads to these blocks yet, so they look leaked. One token for each file system keeps
//! them apart from the searches for leaks: each writer holds it shared until its blocks are linked
//! or freed, and a search takes it exclusively.
//!
//! Invariants:
//! - Early data bypasses the write-behind and the cache. So no flush, no snapshot point and no
//!   return waits for it, and its loss is none.
//! - Only its writer changes an early block while that writer has the token. Without the token it
//!   neither links nor frees one.
//! - Early data from before a snapshot point is never linked. Its counter would say that the
//!   snapshot sees it.
//! - Nothing is linked while the file system has an outdated copy, because a link moves its range
//!   to new blocks.
//!
//! Excludes: which writes go early, and the link itself (`fs`).

use super::disk::{DiskShared, PulsarDisk, State};
use super::lease::PATIENCE;
use super::placing::REST;
use crate::api::{
    Disk, DiskError, EarlyData, EarlyLockout, Extent, Mode, ObjectId, RUN_MAX, TokenSet, Use,
};
use crate::blocks::allocator::Outcome;
use crate::blocks::search::Goal;
use crate::calls::{self, Cause, waiting_for};
use crate::planted::Bug;
use bytes::Bytes;
use cluster::config::SnapshotPoint;
use cluster::{BLOCK_SIZE, BlockNo, BoxFuture};
use mirror::{BlockWrite, MirrorError, Origin, Tag, Version, WriteGroup};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The number of the token among the tasks of a file system.
const TASK: u32 = 4;
/// A writer waits this long for the token. A repair keeps it for minutes.
const TOKEN_WAIT: Duration = Duration::from_millis(250);
/// It waits this long in all, so that a stream can still get its region. An overwrite needs no
/// block, and must not wait for the pool.
const BLOCKS_WAIT: Duration = PATIENCE.saturating_mul(2);
/// Early data needs this many free blocks: 8 MiB. An overwrite has two sets of blocks for a moment,
/// and must not cause an `ENOSPC`.
const SPACE_MIN: u64 = 8 * RUN_MAX as u64;

/// One use of the token.
struct Tenure {
    disk: Arc<DiskShared>,
    generation: u64,
    /// The number of reverts before it. After another one, its blocks may belong to other files.
    reverts: u64,
    origin: Origin,
    _token: TokenSet,
}

impl Tenure {
    fn lasts(&self, state: &State) -> bool {
        state.generation == self.generation
            && state.parked.is_none()
            && self.disk.reverts.count() == self.reverts
    }

    /// Sends blocks to the disks, or frees them.
    fn submit(
        &self,
        blocks: Extent,
        tag: Tag,
        data: Option<Bytes>,
    ) -> BoxFuture<'static, Result<Version, MirrorError>> {
        let fresh_data = data.is_some();
        let group = WriteGroup {
            writes: vec![BlockWrite {
                block: blocks.start,
                len: blocks.len,
                tag,
                data,
            }],
            fresh_data,
        };
        self.disk
            .node
            .mirrors
            .submit_as(Some(self.origin), blocks.start.mirror, group)
    }

    /// Ends the allocator's wait for some blocks. It forgets them at a departure and a revert.
    fn settle(&self, blocks: Extent, are_free: bool) {
        let mut state = self.disk.state.lock();
        let mut outcome = Outcome::default();
        if self.lasts(&state) {
            if are_free {
                state.allocator.unalloc(blocks, &mut outcome);
            } else {
                for block in blocks.blocks() {
                    state.allocator.durable(block, &mut outcome);
                }
            }
        }

        drop(state);
        self.disk.outcome(outcome);
    }
}

impl EarlyLockout for Tenure {
    fn stands(&self) -> bool {
        self.lasts(&self.disk.state.lock())
    }
}

struct Sent {
    tenure: Arc<Tenure>,
    extents: Vec<Extent>,
    /// The newest snapshot point before the first block has left.
    snapshot_point: SnapshotPoint,
    is_linked: AtomicBool,
}

impl EarlyData for Sent {
    fn extents(&self) -> &[Extent] {
        &self.extents
    }

    fn can_link(&self) -> bool {
        let state = self.tenure.disk.state.lock();
        self.tenure.lasts(&state)
            && self.snapshot_point == state.commit_barrier.snapshots.made
            && !self.tenure.disk.has_older_copy()
    }

    fn linked(&self) {
        self.is_linked.store(true, Ordering::Relaxed);
        for blocks in &self.extents {
            self.tenure.settle(*blocks, false);
        }
    }
}

impl Drop for Sent {
    fn drop(&mut self) {
        if *self.is_linked.get_mut() || self.extents.is_empty() {
            return;
        }

        let tenure = self.tenure.clone();
        let extents = std::mem::take(&mut self.extents);

        // A mirror keeps the order, so each free also follows data that is still on its way.
        self.tenure.disk.node.spawn(async move {
            for blocks in extents {
                let is_free =
                    tenure.stands() && tenure.submit(blocks, Tag::default(), None).await.is_ok();
                tenure.settle(blocks, is_free);
            }
        });
    }
}

impl PulsarDisk {
    async fn tenure(&self, mode: Mode) -> Result<Tenure, DiskError> {
        let disk = self.shared.clone();
        let wanted = [(ObjectId::Task(self.shared.fs.0, TASK), mode)];
        loop {
            let generation = disk.node.look(|t| t.holder.generation());
            let reverts = disk.reverts.count();
            let token = self.acquire(&wanted).await?;
            if let Some(incarnation) = disk
                .node
                .look(|t| (t.holder.generation() == generation).then(|| t.incarnation()))
            {
                let origin = Origin {
                    incarnation,
                    epoch: self.epoch(),
                };
                return Ok(Tenure {
                    disk,
                    generation,
                    reverts,
                    origin,
                    _token: token,
                });
            }
        }
    }

    pub(super) async fn lockout(&self) -> Result<Box<dyn EarlyLockout>, DiskError> {
        let mode = if self
            .shared
            .node
            .options
            .planted
            .is(Bug::SearchesWithoutLockout)
        {
            Mode::Shared
        } else {
            Mode::Exclusive
        };
        Ok(Box::new(self.tenure(mode).await?))
    }

    pub(super) async fn send(
        &self,
        near: BlockNo,
        tag: Tag,
        data: Bytes,
    ) -> Option<Box<dyn EarlyData>> {
        let shared = &self.shared;
        if shared.has_older_copy() || shared.node.cluster.now() < shared.state.lock().early_from {
            return None;
        }

        let allocating = self.allocate(near, (data.len() / BLOCK_SIZE) as u32);
        let Ok(Some(sent)) = tokio::time::timeout(BLOCKS_WAIT, allocating).await else {
            shared.state.lock().early_from = shared.node.cluster.now() + REST;
            return None;
        };

        let mut rest = data;
        let mut done = 0;
        let mut writes = Vec::new();
        for blocks in &sent.extents {
            let part = rest.split_to(blocks.len as usize * BLOCK_SIZE);
            writes.push(sent.tenure.submit(*blocks, tag.nth(done), Some(part)));
            done += blocks.len;
        }

        let began = shared.node.cluster.now();
        for write in writes {
            waiting_for(Cause::Writes, write).await.ok()?;
            calls::step();
        }

        shared.node.calls.done(began);
        Some(Box::new(sent))
    }

    /// Takes the token, and then the blocks. Returns `None` if either is hard to get.
    async fn allocate(&self, mut near: BlockNo, mut count: u32) -> Option<Sent> {
        let shared = &self.shared;
        if shared.state.lock().allocator.free() < SPACE_MIN
            && shared.usage().await.ok()?.available() < SPACE_MIN
        {
            return None;
        }

        let tenure = tokio::time::timeout(TOKEN_WAIT, self.tenure(Mode::Shared)).await;
        let Ok(Ok(tenure)) = tenure else {
            return None;
        };

        let snapshot_point = shared.state.lock().commit_barrier.snapshots.made;
        let mut sent = Sent {
            tenure: Arc::new(tenure),
            extents: Vec::new(),
            snapshot_point,
            is_linked: AtomicBool::new(false),
        };

        while count > 0 {
            let blocks = shared
                .alloc(Goal::Blocks, Use::Data, Some(near), count.min(RUN_MAX))
                .await
                .ok()?;
            if !shared.claim(&sent.tenure, blocks) {
                self.unalloc(blocks);
                return None;
            }
            sent.extents.push(blocks);
            near = blocks.end();
            count -= blocks.len;
        }

        Some(sent)
    }
}

impl DiskShared {
    /// Prepares new blocks for early data, as a commit does for other data. Returns false if the
    /// token is gone.
    fn claim(self: &Arc<Self>, tenure: &Tenure, blocks: Extent) -> bool {
        let mut state = self.state.lock();
        let mut outcome = Outcome::default();
        if !tenure.lasts(&state) {
            return false;
        }

        state.cache.written(blocks);
        for block in blocks.blocks() {
            state.losses.renewed(block);
            state.allocator.sent_early(block, &mut outcome);
        }

        drop(state);
        self.outcome(outcome);
        true
    }
}
