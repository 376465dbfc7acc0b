//! `Transaction`: collects the changes of one file operation.
//!
//! It wraps the disk's [`Operation`]. Reads through it see its own newest contents. Consecutive
//! writes of one block become one write. If a transaction is dropped without a commit, it releases
//! the blocks that it has allocated.
//!
//! Its commit keeps the blocks that snapshots see (`keep`), and charges the quotas.
//!
//! Excludes: tokens (the caller holds them), and the meaning of the blocks.

use super::call::Call;
use super::change::Change;
use super::inode::Ino;
use super::shares::Shares;
use crate::charges::Transfer;
use crate::error::{FsError, Result};
use bytes::Bytes;
use cluster::BlockNo;
use cluster::config::Snapshots;
use sld::{
    After, Block, BlockRead, Content, Disk, DiskError, EarlyData, Extent, Feed, InWindow, ObjectId,
    Operation, ReserveLeft, Tag, Use, Write, WriteClass, WriteId, ZEROS,
};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};

/// Where operations read blocks from: the disk, or the disk with the changes of a transaction on
/// top.
#[derive(Clone, Copy)]
pub struct Source<'a> {
    disk: &'a dyn Disk,
    tx: Option<&'a Transaction<'a>>,
}

impl<'a> Source<'a> {
    /// Creates a source that reads only the disk.
    pub fn disk(disk: &'a dyn Disk) -> Self {
        Source { disk, tx: None }
    }

    /// The disk below the transaction.
    pub(crate) fn underlying(&self) -> &'a dyn Disk {
        self.disk
    }

    /// Reads a block. The caller must hold the token of its object.
    ///
    /// # Errors
    /// Those of the disk; `Corrupt` if the transaction itself frees the block.
    pub(crate) async fn read(&self, object: ObjectId, block: BlockNo) -> Result<Block> {
        if let Some(content) = self.tx.and_then(|tx| tx.latest(block)) {
            return match content {
                Content::Data(data) => Ok(data.clone()),
                Content::Zeros => Ok(ZEROS),
                Content::Free => Err(FsError::corrupt(block, "a block is used after it is freed")),
            };
        }

        if let Some(data) = self.disk.try_read(object, block) {
            return Ok(data);
        }

        if let Some(tx) = self.tx {
            tx.has_fetched.store(true, Ordering::Relaxed);
        }
        Ok(self.disk.read(object, block).await?)
    }
}

/// Reads blocks as the disks store them. A damaged one fails by itself.
pub(crate) async fn read_each(
    disk: &dyn Disk,
    blocks: &[BlockNo],
) -> std::result::Result<Vec<std::result::Result<BlockRead, DiskError>>, DiskError> {
    let is_local =
        |error: &DiskError| matches!(error, DiskError::Corrupt(_) | DiskError::NoSuchBlock(_));
    if blocks.is_empty() {
        return Ok(Vec::new());
    }
    match disk.stored(blocks).await {
        Ok(reads) => return Ok(reads.into_iter().map(Ok).collect()),
        Err(error) if is_local(&error) => {}
        Err(error) => return Err(error),
    }

    // One bad block has failed the whole request, so ask for each block alone.
    let mut reads = Vec::with_capacity(blocks.len());
    for block in blocks {
        let read = match disk.stored(&[*block]).await {
            Ok(mut read) => read.pop().ok_or(DiskError::NoSuchBlock(*block)),
            Err(error) if is_local(&error) => Err(error),
            Err(error) => return Err(error),
        };
        reads.push(read);
    }
    Ok(reads)
}

/// The blocks that a write changes.
pub(super) fn extent(write: &Write) -> Extent {
    Extent {
        start: write.block,
        len: write.len,
    }
}

/// The changes of one file operation.
pub struct Transaction<'a> {
    disk: &'a dyn Disk,
    op: Operation,
    /// The newest write of each block. Only the first block of a run is listed. No operation reads
    /// a run that it has written, reserved or freed.
    newest: BTreeMap<BlockNo, WriteId>,
    /// The blocks that go back to the disk unless the transaction commits.
    allocated: Vec<Extent>,
    has_fetched: AtomicBool,
    features: u64,
    shares: Option<&'a Shares>,
    call: Option<&'a Call>,
    duty: Duty,
    /// The removed inode that the transaction brings back.
    pub(crate) revives: Option<Ino>,
    /// The early data that the transaction points to.
    pub(crate) links: Option<&'a dyn EarlyData>,
    /// Gets `records` at the commit. `None` while the setting `events` is off.
    pub(crate) feed: Option<&'a Feed>,
    records: Vec<Change>,
    /// The edges of all calls of `come_after`.
    awaited: Vec<After>,
    /// The only revision of the snapshots under which it may commit.
    revision: Option<u64>,
}

/// The rules that a commit must follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Duty {
    /// It keeps old blocks, charges the quotas, and respects their limits.
    Program,
    /// It keeps old blocks and charges the quotas, but passes their limits.
    Upkeep,
    /// Like `Upkeep`, for a write into reserved blocks or into a small mapped file, and for a
    /// punch that does not only remove blocks. It may take half of the blocks for removals.
    PromisedWrite,
    /// Like `Upkeep`, for a restore, and for the removal of a name, of data or of an attribute. It
    /// may take the last free blocks.
    Removal,
    /// It only keeps old blocks, because the quota file may be damaged too. A count follows.
    Repair,
    /// It changes only blocks that no snapshot sees and no quota counts. It may take the last free
    /// blocks, because removals need the quota file.
    Bare,
}

impl Duty {
    fn reserve_left(self) -> ReserveLeft {
        match self {
            Duty::Program | Duty::Upkeep | Duty::Repair => ReserveLeft::All,
            Duty::PromisedWrite => ReserveLeft::Half,
            Duty::Removal | Duty::Bare => ReserveLeft::Nothing,
        }
    }
}

impl<'a> Transaction<'a> {
    /// Creates an empty transaction.
    pub fn new(disk: &'a dyn Disk) -> Self {
        Transaction {
            disk,
            op: Operation::new(),
            newest: BTreeMap::new(),
            allocated: Vec::new(),
            has_fetched: AtomicBool::new(false),
            features: 0,
            shares: None,
            call: None,
            duty: Duty::Program,
            revives: None,
            links: None,
            feed: None,
            records: Vec::new(),
            awaited: Vec::new(),
            revision: None,
        }
    }

    /// A transaction of a mounted file system, with the features of its superblock. Its commit
    /// spends the shares of the quotas, and follows the rules of the call.
    pub(crate) fn charged(
        disk: &'a dyn Disk,
        features: u64,
        shares: &'a Shares,
        call: Option<&'a Call>,
    ) -> Self {
        let mut tx = Transaction::new(disk);
        tx.features = features;
        tx.shares = Some(shares);
        tx.call = call;
        if call.is_some_and(|call| call.is_restore) {
            tx.duty = Duty::Removal;
        }
        tx
    }

    pub(crate) fn set_duty(&mut self, duty: Duty) {
        self.duty = duty;
    }

    /// Makes the commit fail with `Again`, unless these are still the snapshots.
    pub(crate) fn only_under(&mut self, snapshots: &Snapshots) {
        self.revision = Some(snapshots.revision);
    }

    /// Makes all writes come after a version of an earlier commit, also those that are added later.
    pub(crate) fn come_after(&mut self, edge: After) {
        self.awaited.push(edge);
    }

    /// Describes a change of this transaction to the watchers of other mounts, if there can be any.
    pub(crate) fn record(&mut self, change: impl FnOnce() -> Change) {
        if self.feed.is_some() {
            self.records.push(change());
        }
    }

    /// Whether this transaction has allocated a block.
    pub(super) fn has_allocated(&self, block: BlockNo) -> bool {
        self.allocated
            .iter()
            .any(|extent| (extent.start..extent.end()).contains(&block))
    }

    /// The features of the file system that the transaction may use.
    pub fn features(&self) -> u64 {
        self.features
    }

    /// The disk that the transaction changes.
    pub fn disk(&self) -> &'a dyn Disk {
        self.disk
    }

    /// Whether a block that was read through this transaction was not in memory.
    pub fn has_fetched(&self) -> bool {
        self.has_fetched.load(Ordering::Relaxed)
    }

    /// A source that sees this transaction's changes.
    #[must_use]
    pub fn source(&self) -> Source<'_> {
        Source {
            disk: self.disk,
            tx: Some(self),
        }
    }

    /// The newest contents that this transaction gives a block.
    pub fn latest(&self, block: BlockNo) -> Option<&Content> {
        self.newest
            .get(&block)
            .and_then(|id| self.op.writes.get(id.0))
            .map(|w| &w.content)
    }

    /// The newest write of a block in this transaction.
    pub fn newest(&self, block: BlockNo) -> Option<WriteId> {
        self.newest.get(&block).copied()
    }

    /// The block that a write changes.
    ///
    /// # Panics
    /// If this transaction has no such write.
    pub fn block_of(&self, write: WriteId) -> BlockNo {
        self.op.writes[write.0].block
    }

    /// The edge to a block's newest version: this transaction's own if it has one, else the disk's.
    pub fn after_block(&self, block: BlockNo) -> After {
        self.newest(block).map_or(After::Block(block), After::Write)
    }

    /// Whether the transaction has no writes.
    pub fn is_empty(&self) -> bool {
        self.op.writes.is_empty()
    }

    /// Number of writes.
    pub fn len(&self) -> usize {
        self.op.writes.len()
    }

    /// Allocates up to `count` contiguous free blocks for structures. The disk gets them back if
    /// the transaction is dropped uncommitted.
    pub(crate) async fn alloc(&mut self, near: Option<BlockNo>, count: u32) -> Result<Extent> {
        self.alloc_for(Use::Meta, near, near, count).await
    }

    /// Like `alloc`, for data of the file in the block `inode`.
    pub(crate) async fn alloc_data(
        &mut self,
        inode: BlockNo,
        near: Option<BlockNo>,
        count: u32,
    ) -> Result<Extent> {
        self.alloc_for(Use::Data, Some(inode), near, count).await
    }

    /// Like `alloc_data`, in a window. Returns `None` if there is no space for that.
    pub(crate) async fn alloc_in_window(&mut self, place: InWindow, count: u32) -> Option<Extent> {
        let extent = self.disk.alloc_in_window(place, count).await?;
        self.allocated.push(extent);
        Some(extent)
    }

    /// Like `alloc_data`, for an overwrite that leaves the blocks from `old` on. Returns all
    /// `count` blocks, or none.
    pub(crate) async fn alloc_to_relocate(
        &mut self,
        object: ObjectId,
        old: BlockNo,
        count: u32,
    ) -> Vec<Extent> {
        let extents = self.disk.alloc_to_relocate(object, old, count).await;
        self.allocated.extend(&extents);
        extents
    }

    /// Like `alloc_data`, in one region. Returns `None` if that has no hole of these lengths.
    pub(crate) async fn alloc_within(
        &mut self,
        region: Extent,
        lengths: RangeInclusive<u32>,
    ) -> Result<Option<Extent>> {
        let extent = self.disk.alloc_within(region, lengths).await?;
        self.allocated.extend(extent);
        Ok(extent)
    }

    async fn alloc_for(
        &mut self,
        use_: Use,
        owner: Option<BlockNo>,
        near: Option<BlockNo>,
        count: u32,
    ) -> Result<Extent> {
        let beside = owner.and_then(|owner| {
            self.disk
                .alloc_beside(use_, owner, near.unwrap_or(owner), count)
        });
        let left = self.duty.reserve_left();
        let extent = match beside.or_else(|| self.disk.try_alloc(use_, near, count)) {
            Some(extent) => extent,
            None if left == ReserveLeft::All => self.disk.alloc(use_, near, count).await?,
            None => {
                self.disk
                    .alloc_from_reserve(left, use_, near, count)
                    .await?
            }
        };
        self.allocated.push(extent);
        Ok(extent)
    }

    /// Writes a block that holds a structure.
    pub fn write(
        &mut self,
        object: ObjectId,
        block: BlockNo,
        data: Bytes,
        tag: Tag,
        after: &[After],
    ) -> WriteId {
        let content = Content::Data(data);
        self.push(Write {
            block,
            len: 1,
            object,
            content,
            tag,
            class: WriteClass::Metadata,
            after: after.to_vec(),
        })
    }

    /// Changes how write-behind may treat a write.
    pub(crate) fn classify(&mut self, write: WriteId, class: WriteClass) {
        self.op.writes[write.0].class = class;
    }

    /// Frees a block.
    pub fn free(&mut self, object: ObjectId, block: BlockNo, after: &[After]) -> WriteId {
        let run = Extent {
            start: block,
            len: 1,
        };
        self.free_run(object, run, after)
    }

    /// Frees blocks after the write that drops the last pointers to them.
    pub(crate) fn free_after(&mut self, object: ObjectId, blocks: Vec<BlockNo>, write: WriteId) {
        for block in blocks {
            self.free(object, block, &[After::Write(write)]);
        }
    }

    /// Frees a run of blocks. If the last write frees the blocks before them on the same terms, it
    /// takes these as well.
    pub fn free_run(&mut self, object: ObjectId, run: Extent, after: &[After]) -> WriteId {
        // The free of an inode's own block stays apart, because the commit may replace it.
        let is_inode = |block: BlockNo| object == ObjectId::Inode(block.pack());
        if let Some(last) = self.op.writes.last_mut()
            && !is_inode(last.block)
            && !is_inode(run.start)
            && last.object == object
            && last.content == Content::Free
            && last.after == after
            && extent(last).end() == run.start
        {
            last.len += run.len;
            let id = WriteId(self.op.writes.len() - 1);
            self.newest.insert(run.start, id);
            return id;
        }

        self.push(Write {
            block: run.start,
            len: run.len,
            object,
            content: Content::Free,
            tag: Tag::default(),
            class: WriteClass::Metadata,
            after: after.to_vec(),
        })
    }

    /// Adds a write. It is merged with the last write if both are of the same block and this one
    /// need not come after the other. No write of the transaction can have come between them.
    pub fn push(&mut self, write: Write) -> WriteId {
        let last = WriteId(self.op.writes.len().wrapping_sub(1));
        if let Some(previous) = self.op.writes.last_mut()
            && (previous.block, previous.len) == (write.block, write.len)
            && previous.object == write.object
            && previous.class == write.class
            && previous.content != Content::Free
            && !write.after.contains(&After::Write(last))
        {
            previous.content = write.content;
            previous.tag = write.tag;
            for after in write.after {
                if !previous.after.contains(&after) {
                    previous.after.push(after);
                }
            }
            return last;
        }

        let block = write.block;
        let id = self.op.push(write);
        self.newest.insert(block, id);
        id
    }

    /// Commits the changes. It waits only for a snapshot point, and for the blocks that snapshots
    /// need.
    ///
    /// # Errors
    /// `Refused`, `ReadOnly`, `NoSpace`, `OverQuota`, `NeedsShare`, and those of the disk. `Again`
    /// if its early data can no longer be linked. Nothing is applied in these cases.
    pub(crate) async fn commit(mut self) -> Result<()> {
        let mut op = std::mem::take(&mut self.op);
        for write in &mut op.writes {
            // A write that follows another one of the operation waits through that one.
            if !write
                .after
                .iter()
                .any(|edge| matches!(edge, After::Write(_)))
            {
                write.after.extend(&self.awaited);
            }
        }

        while !op.writes.is_empty() {
            let snapshots = self.disk.snapshots();
            if self.revision.is_some_and(|only| only != snapshots.revision) {
                return Err(FsError::Again);
            }

            let committed = if snapshots.revision == 0 || self.duty == Duty::Bare {
                self.submit(op, &snapshots, Vec::new())
            } else {
                // The box keeps this large future out of the future of every operation.
                Box::pin(self.commit_under(op, &snapshots)).await
            };

            match committed {
                Ok(()) => {
                    // The blocks are in use now, so the drop must not give them back.
                    self.allocated.clear();
                    return Ok(());
                }
                // The snapshots have changed, or are about to. Plan again under the new ones.
                Err(FsError::Disk(DiskError::Outdated(original))) => op = *original,
                Err(error) => return Err(error),
            }
            self.disk.until_snapshot_point().await;
        }

        Ok(())
    }

    /// Commits an operation together with the copies and records that these snapshots need.
    ///
    /// # Errors
    /// `Outdated` has the operation without those additions, because the next attempt plans anew.
    async fn commit_under(&mut self, mut op: Operation, snapshots: &Snapshots) -> Result<()> {
        let (plans, transfers) = self.survey(&mut op, snapshots).await?;
        if plans.is_empty() {
            return self.submit(op, snapshots, transfers);
        }

        let original_extents = self.allocated.len();
        self.newest.clear();
        self.rebuild(&op, plans, snapshots.made).await?;
        let rebuilt = Operation {
            tenanted: op.tenanted.clone(),
            ..std::mem::take(&mut self.op)
        };
        match self.submit(rebuilt, snapshots, transfers) {
            Err(FsError::Disk(DiskError::Outdated(_))) => {
                for extent in self.allocated.drain(original_extents..) {
                    self.disk.unalloc(extent);
                }
                Err(DiskError::Outdated(op.into()).into())
            }
            committed => committed,
        }
    }

    /// Checks the rules of the call, charges the quotas, and hands the operation to the disk.
    fn submit(
        &self,
        mut op: Operation,
        snapshots: &Snapshots,
        transfers: Vec<Transfer>,
    ) -> Result<()> {
        if let Some(call) = self.call {
            call.check_commit(&op, snapshots, &|| self.disk.life().0)?;
        }
        // The disk refuses the operation if this revision is no longer the current one.
        op.revision = snapshots.revision;
        op.is_of_service = self.call.is_some_and(Call::is_of_service);
        if self.links.is_some_and(|early| !early.can_link()) {
            return Err(FsError::Again);
        }

        let commit = || {
            self.disk.commit_for(op, self.call.map(|call| call as _))?;
            if let Some(early) = self.links {
                early.linked();
            }
            if let Some(feed) = self.feed {
                for record in &self.records {
                    record.publish(feed, self.call);
                }
            }
            Ok(())
        };

        let is_charged = !transfers.is_empty() && self.duty != Duty::Repair;
        let Some(shares) = self.shares.filter(|_| is_charged) else {
            return commit();
        };
        let has_limits = self.duty == Duty::Program && !self.call.is_some_and(Call::is_receiver);
        shares.spend(
            self.disk,
            snapshots.counting(),
            transfers,
            has_limits,
            commit,
        )
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        for extent in self.allocated.drain(..) {
            self.disk.unalloc(extent);
        }
    }
}
