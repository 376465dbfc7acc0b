//! Frees inodes that have no name left and that no node has open. Each operation frees a bounded
//! number of blocks.
//!
//! After a crash between two of these operations, a smaller orphan is left. The collector continues
//! with it.
//!
//! A removal is complete when the name is gone. An inode that is too large to free in the same
//! operation is freed later. The crate `fuse` does that in the background (`free_in_background`,
//! `free_removed`). Without a background task, the caller waits until the inode is freed. In both
//! cases a failure does not fail the removal: it leaves an orphan.
//!
//! Invariants:
//! - A job stays in the queue until it is done. So if its task is cancelled half-way, others finish
//!   the job.
//! - Jobs take turns, one at a time. If more than `JOBS_MAX` jobs wait, a caller that adds one also
//!   finishes one.

use super::data::Allowed;
use super::{FileSystem, Locks};
use crate::error::{FsError, Result, present};
use crate::store::format::{
    ATTRIBUTE_BLOCKS_MAX, ATTRIBUTES_NEXT_AT, check_header, get_u64, magic,
};
use crate::store::inode::{Body, FileKind, Ino, Inode, PARTLY_FREED};
use crate::store::transaction::{Duty, Source, Transaction};
use crate::store::{btree, extent};
use cluster::shell::pace::{Pace, Share};
use cluster::{BlockNo, BoxFuture};
use parking_lot::Mutex;
use sld::{After, DiskError, FlushTarget, Mode};
use std::collections::VecDeque;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, Notify};
use tokio::time::timeout;

/// Approximate maximum number of blocks that an operation frees together with their inode.
pub(crate) const FREE_MAX: usize = 512;
/// Number of operations in one batch of a job.
const BATCH_OPERATIONS: usize = 4;
const SHARE: Share = Share {
    factor: 6,
    pause_max: PORTION,
};
/// Queue length at which a caller that adds a job must also run one.
const JOBS_MAX: usize = 1024;
/// Maximum time that a query of the free space waits for removed files to be freed.
const MOMENT: Duration = Duration::from_secs(1);
/// How long an operation that found no space waits for removed files to be freed before it retries.
const PORTION: Duration = Duration::from_millis(100);
/// How often an operation above a quota waits so long. The removed files may belong to other
/// accounts.
const PORTIONS_MAX: u32 = 30;
/// How long another node waits for one step of the freeing. That node may hold a token which the
/// step needs.
const STEP_TIME_MAX: Duration = Duration::from_secs(3);
/// Number of times that an operation restarts after the node was cut off in the middle of it.
const LOST_MAX: u32 = 64;
/// Polling interval while this node does not know which inodes other nodes have open.
const UNTIL_KNOWN: Duration = Duration::from_millis(50);
/// Interval for retrying an operation that found no space while a part of the file system is
/// unreachable.
const UNTIL_BACK: Duration = Duration::from_millis(250);

/// Something to free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Job {
    /// An inode without a name.
    Inode(Ino),
    /// Blocks that a truncation has left beyond the end of a file.
    Tail(Ino),
}

/// The result of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Batch {
    /// The queue was empty.
    Idle,
    Finished,
    /// This inode needs more batches.
    Unfinished(Ino),
}

/// The queue of jobs that run in the background.
#[derive(Debug, Default)]
pub(crate) struct Removed {
    wanted: AtomicBool,
    jobs: Mutex<VecDeque<Job>>,
    added: Notify,
    /// Counts the operations of programs.
    operations: AtomicUsize,
    /// Held by the task that runs the first job.
    owner: AsyncMutex<()>,
    /// Held in `free_gently`, so that a second caller does not fill the pauses of the first.
    pub(super) pace: AsyncMutex<()>,
    /// Held in `free_for_others`, so that a second caller misses no file that the first is closing.
    recalled: AsyncMutex<()>,
}

/// The blocks in an inode's chain of extended attributes.
pub(crate) async fn attribute_blocks(source: Source<'_>, inode: &Inode) -> Result<Vec<BlockNo>> {
    let mut blocks = Vec::new();
    let mut next = inode.attribute_block;
    while next != 0 {
        let block = BlockNo::unpack(next);
        if blocks.len() >= ATTRIBUTE_BLOCKS_MAX {
            return Err(FsError::corrupt(
                block,
                "a chain of extended attributes does not end",
            ));
        }

        let bytes = source.read(inode.object(), block).await?;
        check_header(&bytes, magic::ATTRIBUTES, block)?;
        if get_u64(&bytes, 16) != inode.ino.0 || get_u64(&bytes, 24) != inode.generation {
            return Err(FsError::corrupt(
                block,
                "extended attributes of another inode",
            ));
        }

        blocks.push(block);
        next = get_u64(&bytes, ATTRIBUTES_NEXT_AT);
    }

    Ok(blocks)
}

/// All blocks that an inode owns besides its own. Returns `None` if they are too many to free at
/// once (`FREE_MAX`).
pub(crate) async fn owned_blocks(
    source: Source<'_>,
    inode: &Inode,
) -> Result<Option<Vec<BlockNo>>> {
    if inode.blocks > FREE_MAX as u64 {
        return Ok(None);
    }

    let mut owned: Vec<BlockNo> = inode
        .overflow
        .iter()
        .map(|block| BlockNo::unpack(*block))
        .collect();
    owned.extend(attribute_blocks(source, inode).await?);

    if let Body::Tree(_) = &inode.body {
        if inode.kind() == FileKind::File {
            for run in extent::map(source, inode, 0, u64::MAX).await? {
                if owned.len() + run.len as usize > FREE_MAX {
                    return Ok(None);
                }
                owned.extend((run.at..run.end()).map(|at| run.block(at)));
            }
        }
        owned.extend(btree::blocks(source, inode, FREE_MAX).await?);
    }

    Ok((owned.len() <= 2 * FREE_MAX).then_some(owned))
}

impl FileSystem {
    /// From now on, large removed files are freed in the background. The caller must call
    /// `free_removed` each time that `removed` returns.
    pub fn free_in_background(&self) {
        self.removed.wanted.store(true, Ordering::Relaxed);
    }

    /// A number that grows while programs on this node use the file system.
    pub fn activity(&self) -> u64 {
        self.removed.operations.load(Ordering::Relaxed) as u64
    }

    /// Counts an operation of a program.
    pub(super) fn note_activity(&self) {
        self.removed.operations.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits until there may be something to free.
    pub fn removed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.removed.added.notified().await })
    }

    /// Frees all removed files that nothing holds. Returns whether the queue had any.
    pub fn free_removed(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            self.release_unheld().await;
            self.free_queued().await
        })
    }

    /// Finishes all jobs. Returns whether there were any.
    async fn free_queued(&self) -> bool {
        let mut any = false;
        while self.free_next(BATCH_OPERATIONS).await != Batch::Idle {
            any = true;
        }
        any
    }

    /// Frees all removed and replaced files at full speed, because another node lacks space. Gives
    /// up if a step stands still.
    pub fn free_for_others(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _one = self.removed.recalled.lock().await;
            self.release_unheld().await;
            if self.lingers() {
                // A close that is cancelled leaves its file to the collector, so it has a task of
                // its own.
                let fs = self.clone();
                let closing = tokio::spawn(async move { fs.let_go(true).await });
                let _ = timeout(STEP_TIME_MAX, closing).await;
            }

            while timeout(STEP_TIME_MAX, self.free_next(1))
                .await
                .is_ok_and(|batch| batch != Batch::Idle)
            {}
        })
    }

    /// Frees removed files, but only for a moment. A query of the free space calls this, so that it
    /// includes space that is about to be free.
    pub(crate) async fn free_for_a_moment(&self) {
        self.release_unheld().await;
        if !self.removed.jobs.lock().is_empty() {
            let _ = timeout(MOMENT, self.free_gently()).await;
        }
    }

    /// Like `free_removed`, but leaves most of the time to active programs.
    pub fn free_gently(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _one = self.removed.pace.lock().await;
            let mut is_busy = true;
            loop {
                let mut pace = Pace::new(SHARE, Some(self.activity()));
                let operations = if is_busy { 1 } else { BATCH_OPERATIONS };
                match self.free_next(operations).await {
                    Batch::Idle => return,
                    Batch::Finished => {}
                    Batch::Unfinished(ino) => {
                        // Otherwise the frees would fill the write-behind, and programs would wait
                        // for space there.
                        let file = [FlushTarget::Object(ino.object())];
                        let _ = timeout(MOMENT, self.disk().flush_quietly(&file)).await;
                        is_busy = pace.give_way(self.activity()).await;
                    }
                }
            }
        })
    }

    /// Gives the first job a batch. If the job needs more, it goes to the end of the queue.
    async fn free_next(&self, operations: usize) -> Batch {
        if self.removed.jobs.lock().is_empty() {
            return Batch::Idle;
        }

        let _owner = self.removed.owner.lock().await;
        let first = self.removed.jobs.lock().front().copied();
        // Another task may have finished the job meanwhile.
        let Some(job @ (Job::Inode(ino) | Job::Tail(ino))) = first else {
            return Batch::Finished;
        };

        let is_finished = self.free(job, operations).await;
        let mut jobs = self.removed.jobs.lock();
        let first = jobs.pop_front();
        assert_eq!(
            first,
            Some(job),
            "a job stays first while its owner runs it"
        );
        if is_finished {
            return Batch::Finished;
        }

        jobs.push_back(job);
        Batch::Unfinished(ino)
    }

    /// Runs at most `operations` operations of a job. Returns false if the job needs more.
    async fn free(&self, job: Job, operations: usize) -> bool {
        let (ino, result) = match job {
            Job::Inode(ino) => (
                ino,
                self.patiently(|| self.try_reclaim(ino, operations))
                    .await
                    .map(|end| end.is_some()),
            ),
            Job::Tail(ino) => (ino, self.patiently(|| self.trim(ino, operations)).await),
        };
        match result {
            Ok(is_finished) => return is_finished,
            Err(FsError::Stale) => {}
            Err(error) if error.is_damage() => {
                tracing::error!(
                    %ino,
                    %error,
                    "cannot free all blocks of a removed file: they are damaged; run fsck"
                );
            }
            Err(error @ FsError::Disk(DiskError::Shutdown)) => {
                tracing::debug!(%ino, %error, "the blocks of a file are not free yet")
            }
            Err(error) => {
                tracing::warn!(
                    %ino,
                    %error,
                    "the blocks of a removed or truncated file are not free yet"
                )
            }
        }

        true
    }

    async fn do_later(&self, job: Job) {
        if !self.removed.wanted.load(Ordering::Relaxed) {
            self.free(job, usize::MAX).await;
            return;
        }

        self.queue(job);
        self.limit_jobs().await;
    }

    fn queue(&self, job: Job) {
        self.removed.jobs.lock().push_back(job);
        self.removed.added.notify_one();
    }

    /// Like `free_later`, for a caller that cannot wait. The next removal calls `limit_jobs`.
    pub(super) fn queue_orphan(&self, ino: Ino) {
        self.queue(Job::Inode(ino));
    }

    /// Finishes a job if too many wait.
    pub(super) async fn limit_jobs(&self) {
        if self.removed.jobs.lock().len() > JOBS_MAX {
            self.free_next(usize::MAX).await;
        }
    }

    /// Frees inodes without names, now or in the background. The names are gone already, so a
    /// failure is logged and not returned.
    pub(crate) async fn free_later(&self, orphans: Vec<Ino>) {
        for ino in orphans {
            self.do_later(Job::Inode(ino)).await;
        }
    }

    /// Frees the blocks that a truncation has left beyond the end of a file, now or in the
    /// background.
    pub(crate) async fn free_tail(&self, ino: Ino) {
        self.do_later(Job::Tail(ino)).await;
    }

    /// Resumes a truncation that a daemon left unfinished when it stopped.
    pub(crate) fn found_tail(&self, ino: Ino) {
        let mut jobs = self.removed.jobs.lock();
        if self.removed.wanted.load(Ordering::Relaxed) && !jobs.contains(&Job::Tail(ino)) {
            jobs.push_back(Job::Tail(ino));
            self.removed.added.notify_one();
        }
    }

    /// Runs an operation, and runs it again if the node was cut off before the commit: nothing is
    /// lost then. If space or quota lacks, it frees removed files and retries, and then does the
    /// same with files that a rename has replaced. If only an unreachable part of the file system
    /// can have space, it waits for that part.
    pub(crate) async fn again<T, F: Future<Output = Result<T>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        self.again_if(&|| true, attempt).await
    }

    /// Like `again`, but after a cut-off it runs the operation again only while `allowed` returns
    /// true.
    pub(crate) async fn again_if<T, F: Future<Output = Result<T>>>(
        &self,
        allowed: Allowed<'_>,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        self.note_activity();
        let mut lost = 0;
        let mut may_close_replaced = true;
        let mut portions = 0;
        loop {
            let released = self.files_released();
            let lack = match attempt().await {
                Err(FsError::Disk(DiskError::Lost)) if lost < LOST_MAX && allowed() => {
                    lost += 1;
                    continue;
                }
                Err(FsError::NeedsShare(demand)) => {
                    match Box::pin(self.get_shares(&demand, &mut lost, allowed)).await {
                        Ok(()) => continue,
                        Err(lack @ FsError::OverQuota) => lack,
                        Err(error) => return Err(error),
                    }
                }
                // The attempt has released its tokens, so others can remove something meanwhile.
                Err(FsError::Disk(DiskError::OutOfReach)) => {
                    tokio::time::sleep(UNTIL_BACK).await;
                    continue;
                }
                Err(lack @ (FsError::NoSpace | FsError::OverQuota)) => lack,
                result => return result,
            };

            portions += u32::from(lack == FsError::OverQuota);
            if portions > PORTIONS_MAX {
                return Err(lack);
            }
            let has_freed = Box::pin(self.make_space(&mut may_close_replaced)).await;
            if !has_freed && self.files_released() == released {
                return Err(lack);
            }
        }
    }

    /// Frees some removed files, or once all that a rename has replaced. Returns false if there
    /// were none.
    async fn make_space(&self, may_close_replaced: &mut bool) -> bool {
        self.release_unheld().await;
        // A large file is freed in batches, and the first one may be enough.
        if timeout(PORTION, self.free_queued()).await.unwrap_or(true) {
            return true;
        }
        if !self.lingers() || !*may_close_replaced {
            return false;
        }

        *may_close_replaced = false;
        self.let_go(true).await;
        self.free_removed().await;
        true
    }

    /// Prepares the next attempt of an operation that lacked shares of the quotas.
    async fn get_shares(
        &self,
        demand: &crate::charges::Demand,
        lost: &mut u32,
        allowed: Allowed<'_>,
    ) -> Result<()> {
        match self.refill(demand).await {
            Err(FsError::Disk(DiskError::Lost | DiskError::Reverted))
                if *lost < LOST_MAX && allowed() =>
            {
                *lost += 1;
            }
            Err(FsError::Disk(DiskError::OutOfReach)) => tokio::time::sleep(UNTIL_BACK).await,
            refilled => refilled?,
        }
        Ok(())
    }

    /// Frees an inode if it has no name and no node has it open. Returns whether it was freed.
    pub fn reclaim(&self, ino: Ino) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            Ok(self.patiently(|| self.try_reclaim(ino, usize::MAX)).await? == Some(true))
        })
    }

    /// Runs a job, and runs it again if the node was cut off, or a part of the file system is
    /// unreachable.
    pub(crate) async fn patiently<T, F: Future<Output = Result<T>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        let mut lost = 0;
        loop {
            match attempt().await {
                Err(FsError::Disk(DiskError::Lost)) if lost < LOST_MAX => lost += 1,
                Err(FsError::NeedsShare(demand)) => {
                    Box::pin(self.get_shares(&demand, &mut lost, &|| true)).await?
                }
                Err(FsError::Disk(DiskError::OutOfReach)) => tokio::time::sleep(UNTIL_BACK).await,
                result => return result,
            }
        }
    }

    /// Like `reclaim`, but returns `None` if `operations` operations were not enough.
    async fn try_reclaim(&self, ino: Ino, mut operations: usize) -> Result<Option<bool>> {
        let mut locks = Locks::new([(ino.object(), Mode::Exclusive)]);
        while operations > 0 {
            let mut work = self.begin_for(Duty::Removal, &mut locks).await?;
            if !present(work.load(ino).await)?.is_some_and(|inode| inode.is_orphan())
                || self.is_open(ino)
            {
                return Ok(Some(false));
            }

            match self.disk().open_elsewhere(ino.object()) {
                Some(true) => return Ok(Some(false)),
                Some(false) => {}
                None => {
                    drop(work);
                    tokio::time::sleep(UNTIL_KNOWN).await;
                    continue;
                }
            }

            if work.inode(ino)?.is_directory() {
                match work.is_empty(ino).await? {
                    Some(true) => {}
                    Some(false) => {
                        tracing::error!(
                            %ino,
                            "a removed directory still contains names; the collector keeps it"
                        );
                        return Ok(Some(false));
                    }
                    None => {
                        locks.retry(work);
                        continue;
                    }
                }
            }

            if work.free_small(ino, &[]).await? {
                work.commit_expendable().await?;
                return Ok(Some(true));
            }

            let inode = work.inodes.get_mut(&ino).ok_or(FsError::Stale)?;
            if inode.kind() == FileKind::File && matches!(inode.body, Body::Tree(_)) {
                free_data(&mut work.tx, inode).await?;
            } else {
                free_entries(&mut work.tx, inode).await?;
            }

            work.commit_expendable().await?;
            locks = Locks::new([(ino.object(), Mode::Exclusive)]);
            operations -= 1;
        }

        Ok(None)
    }
}

/// Frees the last blocks of a large removed file.
async fn free_data(tx: &mut Transaction<'_>, inode: &mut Inode) -> Result<()> {
    // A crash must not keep a shorter leaf without the flag, or without the removal of the name.
    inode.flags |= PARTLY_FREED;
    let mut after = Vec::new();
    if inode.root()?.level() > 0 {
        after.push(After::Write(inode.write(tx, &[])));
    }

    let (removed, _) =
        extent::remove(tx, inode, 0, u64::MAX, super::data::FREE_MAX, &after).await?;
    if removed.extents.is_empty() {
        // The tree leads to no data, so the inode's count of blocks is wrong, as a crash can leave
        // it. Without this correction the inode would never count as small.
        inode.blocks = 0;
    }
    removed.write_and_free(tx, inode);
    Ok(())
}

/// Removes some entries from the tree of a large removed directory. They are all invalid, since the
/// directory was empty.
async fn free_entries(tx: &mut Transaction<'_>, inode: &mut Inode) -> Result<()> {
    let before = inode.blocks;
    for (key, _) in btree::range(tx.source(), inode, 0, FREE_MAX).await? {
        btree::remove(tx, inode, key, &[]).await?;
    }
    if inode.blocks == before && btree::range(tx.source(), inode, 0, 1).await?.is_empty() {
        // Only empty leaves remain. The collector finds their blocks.
        inode.make_tree();
        inode.blocks = 0;
    }
    inode.write(tx, &[]);
    Ok(())
}
