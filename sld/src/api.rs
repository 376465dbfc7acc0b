//! `Disk`: the interface between the file system and the shared logical disk.
//!
//! A file operation takes these steps:
//! 1. `acquire` the tokens of the objects that it reads and changes.
//! 2. `read` their blocks.
//! 3. Build an [`Operation`]: new versions of blocks, each with the versions that it must come
//!    *after*.
//! 4. `commit` the operation. This is atomic in memory, and never waits.
//! 5. Drop the tokens.
//!
//! The disk writes the versions behind, in an order that respects every `after`. It does so within
//! seconds, when another node wants a token, or when `flush` is called.

mod node_set;
mod order;
mod stored;

pub use node_set::NodeSet;
pub use order::in_disk_order;
pub(crate) use order::in_even_pieces;
pub use stored::{StoredBlocks, each_dated_tag, each_tag, newer_by_tags};

use bytes::Bytes;
use cluster::config::{Level, Life, Revert, Snapshots};
use cluster::{BLOCK_SIZE, BlockNo, BoxFuture, Epoch};
use mirror::{BlockRead, Tag};
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// A read that has begun under a token, and can end without it. See [`Disk::begin_read`].
pub type PendingRead<'a> = BoxFuture<'a, Result<Option<Vec<Block>>, DiskError>>;

/// The facts about an old block that a change needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The answer of [`Disk::try_read`].
    Contents,
    /// The answer of [`Disk::try_stored`], which has the contents too.
    Version,
}

/// Contents of a block: always 4096 bytes, and cheap to clone.
pub type Block = Bytes;

static ZERO_BLOCK: [u8; BLOCK_SIZE] = [0; BLOCK_SIZE];

/// A block of zeros. All uses share its memory.
pub const ZEROS: Block = Bytes::from_static(&ZERO_BLOCK);

/// Fewer consecutive blocks move one by one. This bounds the number of runs, and the buffers that
/// small writes keep alive.
pub const RUN_MIN: u32 = 16;
/// Maximum number of blocks in a run of file data: 1 MiB.
pub const RUN_MAX: u32 = 256;

/// An object that a token protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ObjectId {
    /// An inode (packed block number) with everything that it owns: attributes, data, entries,
    /// extended attributes.
    Inode(u64),
    /// An allocation region: its mirror, and its number within the mirror.
    Region(u32, u32),
    /// The right to move directories to other parents. Each file system has one. It is held
    /// exclusively during a move.
    Rename(u32),
    /// A task such as the collector or mkfs. Only one task with the same number runs in a file
    /// system at a time.
    Task(u32, u32),
}

/// How a token is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Mode {
    /// Many nodes may read.
    Shared,
    /// One node may read and write.
    Exclusive,
}

/// A token that an operation needs.
pub type Want = (ObjectId, Mode);

/// Why a call of the disk failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    /// There is no free block.
    #[error("no space left on the file system")]
    NoSpace,
    /// No free block can be reached, but unreachable or suspect mirrors may have some. The caller
    /// must retry later, without tokens.
    #[error("no space left in the reachable part of the file system")]
    OutOfReach,
    /// A block is damaged on all copies.
    #[error("block {0} is damaged on every copy")]
    Corrupt(BlockNo),
    /// A pointer leads outside the disk, or to an inode that no longer exists.
    #[error("block {0} does not exist")]
    NoSuchBlock(BlockNo),
    /// The node was cut off, or the file system has reverted, so the operation's tokens are void.
    /// From a flush it means that unwritten data is lost.
    #[error("this node was cut off, or the file system has reverted; unwritten data is lost")]
    Lost,
    /// A handle of [`Disk::until_revert`] has ended.
    #[error("the file system has gone back to other copies meanwhile; begin again")]
    Reverted,
    /// A snapshot point is under way, or the snapshots have changed. The caller gets its operation
    /// back, and must prepare it again.
    #[error("the snapshots have changed")]
    Outdated(Box<Operation>),
    /// The daemon is stopping.
    #[error("the daemon is shutting down")]
    Shutdown,
}

/// A run of blocks, all in one mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Extent {
    /// The first block.
    pub start: BlockNo,
    /// Number of blocks, at least 1.
    pub len: u32,
}

impl Extent {
    /// The blocks, in order.
    pub fn blocks(self) -> impl Iterator<Item = BlockNo> {
        (self.start.index..self.end().index)
            .map(move |index| BlockNo::new(self.start.mirror, index))
    }

    /// The block after the last one.
    pub fn end(self) -> BlockNo {
        BlockNo::new(self.start.mirror, self.start.index.saturating_add(self.len))
    }
}

/// Space of the file system, in blocks. What it can still take from the pool counts as free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Total number of blocks.
    pub blocks: u64,
    /// Free blocks that can be allocated now, as far as this node knows. Its own allocations count
    /// as used even before they are written, and twice while they are on their way, so no refusal
    /// may rest on this figure. If no mirror can be reached, this is the last known value.
    pub free: u64,
    /// Free blocks that are out of reach: those that the pool can give only when all nodes are up,
    /// and those of unreachable mirrors, according to their last replies. If no mirror can be
    /// reached, `free` has the latter.
    pub free_away: u64,
    /// Whether some mirrors are unreachable.
    pub is_partial: bool,
    /// The number of free blocks that only [`Disk::alloc_from_reserve`] gets. Fewer may be left.
    pub for_removals: u64,
}

impl Usage {
    /// The number of blocks that ordinary operations can count on.
    pub fn available(&self) -> u64 {
        self.free.saturating_sub(self.for_removals)
    }
}

/// A write of an operation, by its position in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub usize);

/// Something that must be durable before a version of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum After {
    /// An earlier write of the same operation.
    Write(WriteId),
    /// A block's newest version at the time of `commit`, not counting this operation's. It imposes
    /// nothing if it is already durable.
    Block(BlockNo),
    /// The version that was a block's newest at this mark. It imposes nothing if it is already
    /// durable, or was dropped.
    Commit(BlockNo, CommitMark),
    /// All file data of an object that was written so far, including this operation's.
    DataOf(ObjectId),
}

/// New contents of a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// 4096 bytes for each block.
    Data(Bytes),
    /// The block is allocated and reads as zeros, but no zeros are written.
    Zeros,
    /// The block is free from now on. It is allocated again only after this is durable.
    Free,
}

impl Content {
    /// The contents of some blocks of a run, which count from 0. It shares their buffer.
    #[must_use]
    pub fn part(&self, first: u32, len: u32) -> Content {
        match self {
            Content::Data(data) => Content::Data(
                data.slice(first as usize * BLOCK_SIZE..(first + len) as usize * BLOCK_SIZE),
            ),
            other => other.clone(),
        }
    }
}

/// How write-behind may treat a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteClass {
    /// A structure: small, ordered, and written through the log.
    Metadata,
    /// File data in a new or reserved block. No durable structure refers to the data yet.
    FreshData,
    /// File data that replaces older data of the file.
    OverwrittenData,
    /// The free of blocks whose data has moved to new ones. The write-behind omits it if a copy may
    /// have missed the new blocks, and the collector frees the old ones later.
    FreeAfterMove,
    /// A structure with a change that no program would miss after a crash. It causes no
    /// [`Upcalls::unsaved`], and no report of a loss.
    Expendable,
    /// An inode that an overwrite has given new times and a new version of its data. It is
    /// expendable, except for the first one since this node got the token. Other nodes learn from
    /// that one that their pages are outdated.
    Times,
}

impl WriteClass {
    /// Whether the write holds a file's data.
    pub fn is_data(self) -> bool {
        matches!(self, WriteClass::FreshData | WriteClass::OverwrittenData)
    }

    /// Whether a program would miss the write after a crash.
    pub fn is_essential(self) -> bool {
        !matches!(self, WriteClass::Expendable | WriteClass::Times)
    }
}

/// One write of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The block to write.
    pub block: BlockNo,
    /// Number of blocks from `block` on. File data covers at most [`RUN_MAX`], and a structure one.
    pub len: u32,
    /// The object that owns the block. This write is flushed when that object is flushed, or when
    /// its token is given up.
    pub object: ObjectId,
    /// The new contents.
    pub content: Content,
    /// The new tag of the first block (`Tag::nth`); ignored if the block is freed.
    pub tag: Tag,
    /// How write-behind may treat this write.
    pub class: WriteClass,
    /// Everything that must be durable before this write. A block's own earlier versions always
    /// come first.
    pub after: Vec<After>,
}

impl Write {
    /// The blocks that the write covers.
    pub fn blocks(&self) -> impl Iterator<Item = BlockNo> + use<> {
        Extent {
            start: self.block,
            len: self.len,
        }
        .blocks()
    }
}

/// The writes of a file operation, in order. `after` may name only earlier writes, so the whole
/// graph is acyclic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operation {
    /// The writes. A block may occur more than once: a rename writes an entry's block twice.
    pub writes: Vec<Write>,
    /// The revision of the snapshots whose blocks the operation keeps.
    pub revision: u64,
    /// Whether a service has made the change. Its successor may run by the time that this node
    /// returns from an absence. So the node then drops the change, and all that is tied to it.
    pub is_of_service: bool,
    /// The objects in projects of which this node has a tenancy, each with its project. A node that
    /// has lost the tenancy drops their changes when it returns.
    pub tenanted: Vec<(ObjectId, u32)>,
}

impl Operation {
    /// Creates an empty operation.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a write. Later writes can use the returned id in their `after`.
    pub fn push(&mut self, write: Write) -> WriteId {
        self.writes.push(write);
        WriteId(self.writes.len() - 1)
    }
}

/// A place in the order of one disk's commits. A later commit never has a lower mark.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommitMark(pub u64);

impl CommitMark {
    /// No commit has a higher mark.
    pub const ALL: CommitMark = CommitMark(u64::MAX);
}

/// Data for `flush` to make durable, with everything that must come before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FlushTarget {
    /// All dirty blocks of an object.
    Object(ObjectId),
    /// The same, without the expendable ones.
    Essentials(ObjectId),
    /// The newest version of one block. A block of a directory takes that directory's inode along.
    Block(BlockNo),
    /// Everything on this node that is not durable yet.
    All,
}

/// Calls from the disk to the file system. They come from tasks of the disk, and must return at
/// once. They must never wait for the kernel's page or directory locks, for another node, or for a
/// token.
pub trait Upcalls: Send + Sync + 'static {
    /// Another node wants the token. No operation of this node uses it any more, and none will
    /// before it is granted again. The file system must invalidate what the kernel caches under
    /// this token. `keep` is the mode that stays; `None` if the token goes completely.
    ///
    /// Some cached state cannot be invalidated, and expires by itself.
    /// So the disk gives up the token only after the returned time.
    fn revoked(&self, object: ObjectId, keep: Option<Mode>) -> Duration;

    /// All tokens are gone, because this node was declared dead. Only its return decides what
    /// becomes of the unwritten changes.
    fn reset(&self);

    /// A node has died. Under the tokens that are not here, it may have written any part of its
    /// changes. The disk calls this before it gets one of these tokens.
    fn node_died(&self);

    /// The file system has reverted, so any block may have other contents, although no token has
    /// moved. The disk has dropped all unwritten changes, and admits no operation during this call.
    fn reverted(&self);

    /// Data of these objects that was written behind is lost. This call is for callers that must
    /// know at once. The disk also remembers the loss until [`Disk::flush`] has reported it, once
    /// per object.
    fn lost(&self, objects: &[ObjectId]);

    /// An object has changes that a crash would lose, or no longer has any. The disk holds its lock
    /// during this call.
    fn unsaved(&self, object: ObjectId, is_unsaved: bool);

    /// A commit has changed these objects. The disk calls this from `commit`, and holds its lock.
    fn committed(&self, objects: &[ObjectId], mark: CommitMark, call: Option<&dyn Any>);

    /// Whether a program would miss the unsaved changes of an object. If not, they are only upkeep,
    /// or the clean-up after durable calls, and a node that returns drops them without a report.
    /// The disk holds its lock.
    fn is_missed(&self, object: ObjectId) -> bool;

    /// The disk drops the unsaved changes of these objects. It holds its lock, and calls `unsaved`
    /// and `lost` afterwards.
    fn undone(&self, objects: &[ObjectId]);
}

/// The purpose of allocated blocks. The kinds are kept apart, so that none fragments the space of
/// another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Use {
    /// Inodes and other structures, allocated block by block.
    Meta,
    /// Contents of files, allocated in runs.
    Data,
    /// Contents of files that programs fill out of order (`Disk::alloc_in_window`).
    Scattered,
}

/// How much an allocation must leave of the blocks that a file system keeps for removals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReserveLeft {
    /// It may take the last block.
    #[default]
    Nothing,
    /// It may take half of the larger reserve that a file system with snapshots has.
    Half,
    /// It may not touch the reserve.
    All,
}

/// The place of a block in a *window*: [`RUN_MAX`] aligned blocks that hold an aligned MiB of one
/// file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InWindow {
    /// The file has a window for this MiB, and this is the block.
    At(BlockNo),
    /// The block with this number in an empty window.
    New(u32),
}

/// Tokens in use by an operation. After they are dropped they stay cached on the node, but can be
/// revoked.
pub struct TokenSet {
    _guard: Box<dyn Send + Sync>,
}

impl TokenSet {
    /// Wraps a value that releases the tokens when it is dropped.
    pub fn new(guard: impl Send + Sync + 'static) -> TokenSet {
        TokenSet {
            _guard: Box::new(guard),
        }
    }
}

/// Keeps an exclusive token on this node, without keeping its operations out.
pub struct TokenPin {
    /// Its drop ends the pin.
    pub guard: TokenSet,
    /// Gets a message when the token must leave, or another caller wants the pin. The owner must
    /// then drop the guard within a limit of its own. A pin that ends first closes the channel.
    pub is_in_the_way: tokio::sync::oneshot::Receiver<()>,
}

/// Durable blocks of file data to which no pointer leads yet. The disk frees them if this is
/// dropped before `linked`.
pub trait EarlyData: Send + Sync {
    /// The blocks, in the order of the data.
    fn extents(&self) -> &[Extent];

    /// Whether a commit may point to the blocks. A snapshot point, a revert, an outdated copy or
    /// the node's departure ends that. The caller must ask under the file's token, and after it has
    /// prepared the operation for the snapshots.
    fn can_link(&self) -> bool;

    /// A commit has pointed to the blocks. The caller must still hold the file's token.
    fn linked(&self);
}

/// While this stands, no node has [`EarlyData`].
pub trait EarlyLockout: Send + Sync {
    /// False after the node's departure.
    fn stands(&self) -> bool;
}

/// The kind of work that a handle of a disk serves. Some kinds are exempt from a rule that protects
/// programs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Purpose {
    /// All rules apply.
    #[default]
    Ordinary,
    /// Allocations use the suspect mirrors last, and so never wait for the end of a repair. Torn
    /// trees are readable.
    Repair,
    /// Reads continue without the node's lease, with the contents in memory. They may be outdated,
    /// so this is only for reports.
    LastKnown,
    /// The caller wants only names and attributes. That is no use of an object, unless the node has
    /// it open. So it costs an absent node none of its changes.
    LookUp,
    /// Like `LookUp`, for the events of `inotify`. No read of a program relies on the result, so
    /// this is no use of an open object either.
    Events,
    /// The caller visits many objects, and has time. It gets no token while an absent node may
    /// still return with changes.
    Upkeep,
}

/// A disk's record of data that it has lost before it was durable. [`Disk::flush`] reports
/// each loss once.
pub trait LossReports: Send + Sync {
    /// Returns whether data of an object was lost since the last report. This does not count as a
    /// report.
    fn has_loss(&self, object: ObjectId) -> bool;

    /// A number that rises with each loss. Unlike a report, which one caller takes, it tells every
    /// caller.
    fn loss_count(&self) -> u64;

    /// Whether an object may have lost data since [`LossReports::loss_count`] has returned this
    /// number.
    fn has_lost_since(&self, object: ObjectId, count: u64) -> bool;

    /// Remembers a loss that the previous daemon knew, and has not reported. It causes no
    /// [`Upcalls::lost`].
    fn restore_loss(&self, object: ObjectId);

    /// Reports inodes that have lost changes outside this disk, as in a crashed daemon.
    fn inherit_losses(&self, objects: &[ObjectId]);
}

/// The shared logical disk of one file system, seen from one node. Callers use it as a trait
/// object, so that the compiler translates the file operations only once.
///
/// Only hints have a default answer, so that no disk can answer a question of safety by omission.
pub trait Disk: StoredBlocks + LossReports + Any {
    /// Another handle of the same disk. Returns `None` if this disk treats all purposes alike.
    fn for_purpose(&self, purpose: Purpose) -> Option<Arc<dyn Disk>>;

    /// Another handle, for work that relies on what it has read without keeping the tokens. After
    /// the next revert, its requests for tokens, its flushes and its reads of stored blocks fail
    /// with `Reverted`. Returns `None` if this disk never reverts.
    fn until_revert(&self) -> Option<Arc<dyn Disk>>;

    /// The file system's last revert.
    fn last_revert(&self) -> Revert;

    /// The epoch that dates what this handle reads, for [`Revert::abandons`].
    fn epoch(&self) -> Epoch;

    /// Gets all of the tokens, or none. `wants` may be in any order, and of duplicates the stronger
    /// one counts. Tokens are taken in the order of `ObjectId`, so that there are no deadlocks.
    ///
    /// Within the node, each object has a readers-writer lock: an exclusive want also excludes
    /// other operations of this node. Never call this while holding tokens.
    fn acquire<'a>(&'a self, wants: &'a [Want]) -> BoxFuture<'a, Result<TokenSet, DiskError>>;

    /// Like `acquire`, but returns `None` if that would involve another node or a wait.
    fn try_acquire(&self, wants: &[Want]) -> Option<TokenSet>;

    /// Declares a new object: an inode in a block that `alloc` has just returned. Takes its token
    /// exclusively without asking anyone, because no other node can know the object. Does not wait,
    /// and may be called while holding tokens.
    fn adopt(&self, object: ObjectId) -> TokenSet;

    /// Reads the newest version of a block, from the cache if it is there. The caller must hold the
    /// object's token. Returns `Corrupt` if the block is free, or belongs to another object. If
    /// the object no longer exists, its own block reads as zeros, or fails with `NoSuchBlock`.
    fn read(&self, object: ObjectId, block: BlockNo) -> BoxFuture<'_, Result<Block, DiskError>>;

    /// Like `read`, but returns `None` if the block is not in memory.
    fn try_read(&self, object: ObjectId, block: BlockNo) -> Option<Block>;

    /// Reads many blocks, in the order given. Blocks that are not cached are fetched in parallel.
    fn read_many<'a>(
        &'a self,
        object: ObjectId,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<Block>, DiskError>>;

    /// Allocates up to `count` contiguous blocks, but at least 1. They begin at `near` if it is
    /// free, otherwise close to it, preferably in the same mirror. A large file changes its mirror
    /// every few MiB. Mirrors unreachable are not used. The allocation becomes durable only when
    /// something is written to the blocks. Give unused blocks back with `unalloc`.
    fn alloc(
        &self,
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    ) -> BoxFuture<'_, Result<Extent, DiskError>>;

    /// Like `alloc`, but may also take the last blocks, which a file system keeps for removals.
    /// It fails if less than `left` of them would stay.
    fn alloc_from_reserve(
        &self,
        left: ReserveLeft,
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    ) -> BoxFuture<'_, Result<Extent, DiskError>>;

    /// Like `alloc`, but returns `None` if that would involve another node or a wait.
    fn try_alloc(&self, use_: Use, near: Option<BlockNo>, count: u32) -> Option<Extent>;

    /// Releases allocated blocks that were never written.
    fn unalloc(&self, extent: Extent);

    /// Waits until all early data is linked or freed, and keeps new data out. Whoever judges data
    /// blocks by their tags needs that. Call this before `acquire`, never while holding tokens.
    fn lock_out_early_data(&self) -> BoxFuture<'_, Result<Box<dyn EarlyLockout>, DiskError>>;

    /// Waits until there is space for more dirty data. Call this before `acquire`, never while
    /// holding tokens.
    fn throttle(&self) -> BoxFuture<'_, Result<(), DiskError>>;

    /// Makes the disk begin to write all changes so far within a second. Returns at once.
    fn start_writeback(&self);

    /// Applies an operation: from now on `read` returns its versions. This is atomic with respect
    /// to `flush` and revocation. The caller must hold the tokens of all its objects exclusively.
    /// Fails if the node was cut off or is stopping, and then applies nothing.
    ///
    /// The disks refuse file data and frees for blocks of another owner, and refused data counts as
    /// lost. If only this node's memory knows the other owner, the call fails with `Corrupt`. The
    /// caller must have read each structure that it overwrites.
    ///
    /// This is short for [`Disk::commit_for`] without a call.
    fn commit(&self, operation: Operation) -> Result<(), DiskError> {
        self.commit_for(operation, None)
    }

    /// Like `commit`. The disk passes `call` on to [`Upcalls::committed`].
    fn commit_for(&self, operation: Operation, call: Option<&dyn Any>) -> Result<(), DiskError>;

    /// The snapshots that a commit must respect.
    fn snapshots(&self) -> Arc<Snapshots>;

    /// Waits until a snapshot point that is under way has ended. The caller may hold tokens,
    /// because a snapshot point needs none.
    fn until_snapshot_point(&self) -> BoxFuture<'_, ()>;

    /// Whether an accepted loss has reverted some mirrors, and their repair has not ended. Pointers
    /// may be wrong until then.
    fn awaits_repair(&self) -> bool;

    /// Whether a reader must fail where a revert may have cut keys off a tree. Only the repair
    /// reads on, because it puts them back.
    fn refuses_torn_trees(&self) -> bool;

    /// Whether the nodes of trees may store their bounds. See [`crate::Options::stores_bounds`].
    fn stores_bounds(&self) -> bool {
        true
    }

    /// The feature level that all nodes have.
    fn level(&self) -> Level;

    /// Whether a mirror has an outdated copy, which would cause a revert if it took over.
    fn has_older_copy(&self) -> bool {
        false
    }

    /// The newest epoch that this node knows. It changes before the node gets a dead one's tokens.
    fn newest_epoch(&self) -> Epoch;

    /// This node's incarnation. It changes when the cluster has declared the node dead.
    fn life(&self) -> Life;

    /// Whether an incarnation has certainly ended.
    fn has_ended(&self, life: Life) -> bool;

    /// The object's commits up to this mark are durable, or were undone.
    fn saved_until(&self, object: ObjectId) -> CommitMark;

    /// The mark of the newest commit.
    fn last_commit(&self) -> CommitMark;

    /// Makes targets durable on every in-sync copy, with everything that must come before them.
    /// Returns `Lost` if data of the targets was lost since the last report.
    fn flush<'a>(&'a self, targets: &'a [FlushTarget]) -> BoxFuture<'a, Result<(), DiskError>>;

    /// Like `flush`, but does not count as a report of a loss. It is for callers that have not
    /// written the data: the collector, other nodes, `sync(2)`. If something is lost in the
    /// meantime, it continues with the rest. Returns `Lost` if data of the targets was lost, and
    /// that was not reported yet.
    fn flush_quietly<'a>(
        &'a self,
        targets: &'a [FlushTarget],
    ) -> BoxFuture<'a, Result<(), DiskError>>;

    /// Like `flush_quietly`, for a caller that holds tokens. It fails with `Lost` as soon as they
    /// are gone, because the node's return waits for their users.
    fn flush_under_tokens<'a>(
        &'a self,
        targets: &'a [FlushTarget],
    ) -> BoxFuture<'a, Result<(), DiskError>>;

    /// Declares whether this node has the object open. The master learns this when the token is
    /// given up, so that `open_elsewhere` is correct on the node that gets the token. The
    /// declaration holds until it is withdrawn. If the node is cut off, the masters forget it. They
    /// learn it again when the cluster readmits the node, before the node serves anything.
    fn set_open(&self, object: ObjectId, open: bool);

    /// Whether another node has the object open. `None` if that is not known yet, because a node
    /// has just joined or come back. The caller must hold the object's token. Under a shared one,
    /// only those opens surely count that a node has made under the exclusive token.
    fn open_elsewhere(&self, object: ObjectId) -> Option<bool>;

    /// Like `open_elsewhere`, but names the other nodes that may have the object open.
    fn openers(&self, object: ObjectId) -> NodeSet {
        match self.open_elsewhere(object) {
            Some(false) => NodeSet::NONE,
            _ => NodeSet::ALL,
        }
    }

    /// Space of the file system. Returns within seconds, even if mirrors are unreachable.
    fn usage(&self) -> BoxFuture<'_, Result<Usage, DiskError>>;

    /// Makes the other nodes free their removed files, and waits a limited time for that. `alloc`
    /// does so by itself.
    fn recall_frees(&self) -> BoxFuture<'_, Result<(), DiskError>>;

    /// Whether so many blocks are available. If they are not, it recalls the other nodes' frees
    /// while the free space grows.
    fn has_space(&self, blocks: u64) -> BoxFuture<'_, Result<bool, DiskError>>;

    /// Drops the clean blocks of an object on all nodes, because they may come from an outdated
    /// copy. The caller must hold its token exclusively.
    fn distrust(&self, object: ObjectId);

    /// Gives up the token of an inode that has proved to be freed. No node can allocate its block
    /// while one has that token.
    fn let_go(&self, object: ObjectId);

    /// Sets the receiver of the upcalls. Call this once per disk.
    fn set_upcalls(&self, upcalls: Arc<dyn Upcalls>);

    // The rest are hints. A disk that keeps their defaults is slower or tells less, but is correct.

    /// Like `acquire`, for a caller that holds other tokens. That can break their order, so the
    /// wait ends after a moment. A caller that gets `None` must drop its tokens before it waits
    /// again. The moment doubles with each of these `failures`, so that operations also end on a
    /// slow network.
    fn acquire_more<'a>(
        &'a self,
        wants: &'a [Want],
        _failures: u32,
    ) -> BoxFuture<'a, Option<TokenSet>> {
        Box::pin(async move { self.try_acquire(wants) })
    }

    /// Like `set_open` with true, and watches the object for changes. The caller must hold its
    /// token, and change nothing more under it.
    fn open_watched(&self, object: ObjectId) {
        self.set_open(object, true);
    }

    /// Like `set_open` with false. Returns true only if no node can have changed the object since
    /// `open_watched`.
    fn close_watched(&self, object: ObjectId) -> bool {
        self.set_open(object, false);
        false
    }

    /// Pins the exclusive token that the caller holds. `None` if that is lost or has a pin already,
    /// or if this disk has no pins.
    fn pin(&self, _object: ObjectId) -> Option<TokenPin> {
        None
    }

    /// Whether this node has the exclusive token, and knows that no other has the object open. The
    /// caller needs no token.
    fn is_open_only_here(&self, _object: ObjectId) -> bool {
        false
    }

    /// Prefetches tokens of inodes that an operation will probably want soon. Returns at once.
    fn ask_ahead(&self, _wants: &[Want]) {}

    /// Whether another node waits for a token that this one holds. It then waits for each change of
    /// the object too.
    fn is_wanted(&self, _object: ObjectId) -> bool {
        false
    }

    /// Whether this node has the exclusive token, and another one has recently had to wait for its
    /// changes to the object.
    fn is_changed_in_turns(&self, _object: ObjectId) -> bool {
        false
    }

    /// The number of an object's bytes that are not durable yet.
    fn dirty_bytes_of(&self, _object: ObjectId) -> u64 {
        0
    }

    /// Whether an absent node may still return with changes. [`Purpose::Upkeep`] waits for that.
    fn expects_return(&self) -> bool;

    /// How often other nodes have wanted tokens back that this node had prefetched.
    fn contention(&self) -> u64 {
        0
    }

    /// Begins `read_many`. The caller must hold the object's token, but may drop it before it
    /// waits. It gets the contents of this moment, or none if the node gives up the token or writes
    /// one of the blocks that are on their way.
    ///
    /// Returns `None` if the caller should keep the token: all blocks are in memory, or another
    /// node would take the token at once.
    fn begin_read(&self, _object: ObjectId, _blocks: &[BlockNo]) -> Option<PendingRead<'_>> {
        None
    }

    /// Like `begin_read`, but only brings the blocks into memory. The later read reports any error.
    fn begin_fetch(
        &self,
        _object: ObjectId,
        _blocks: &[(BlockNo, Need)],
    ) -> Option<BoxFuture<'_, ()>> {
        None
    }

    /// Like [`StoredBlocks::stored`] for one block of file data, if that needs no wait. The caller
    /// must hold the object's token. The version's epoch can be outdated, but not its counter.
    fn try_stored(&self, _object: ObjectId, _block: BlockNo) -> Option<BlockRead> {
        None
    }

    /// Starts to fetch blocks into the cache, many to a request, and returns at once. It skips
    /// objects whose tokens are elsewhere.
    fn read_ahead(&self, _blocks: &[(ObjectId, BlockNo)]) {}

    /// Like `read_ahead`, but passes over each disk once, and waits for the blocks.
    fn load(&self, _blocks: Vec<(ObjectId, BlockNo)>) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// The number of inodes that a caller can load without displacing the first of them.
    fn load_max(&self) -> usize {
        0
    }

    /// Reads many inodes into memory at once, if the disk needs no tokens for that. Later reads
    /// report any errors.
    fn preload<'a>(&'a self, _inodes: &'a [BlockNo]) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Allocates exactly `count` blocks in the mirror of an inode, at `near` if possible. A flush
    /// then takes one round trip for both. Returns `None` if that does not pay, or would need a
    /// wait.
    fn alloc_beside(
        &self,
        _use: Use,
        _inode: BlockNo,
        _near: BlockNo,
        _count: u32,
    ) -> Option<Extent> {
        None
    }

    /// Allocates up to `count` blocks of file data in a window. Returns `None` if there is no space
    /// for that.
    fn alloc_in_window(&self, _place: InWindow, _count: u32) -> BoxFuture<'_, Option<Extent>> {
        Box::pin(async move { None })
    }

    /// Whether a large overwrite of these blocks of a file should go to new ones. Data in new
    /// blocks bypasses the log, so each disk writes it only once.
    fn should_relocate(&self, _object: ObjectId, _old: &[Extent]) -> bool {
        false
    }

    /// Allocates `count` blocks for such an overwrite, whose old blocks begin at `old`. Returns no
    /// extent if space is short or scattered. The caller must then write in place.
    fn alloc_to_relocate(
        &self,
        _object: ObjectId,
        _old: BlockNo,
        _count: u32,
    ) -> BoxFuture<'_, Vec<Extent>> {
        Box::pin(async { Vec::new() })
    }

    /// The runs of free blocks in a region, as one copy knows them.
    fn holes_in(&self, _region: Extent) -> BoxFuture<'_, Result<Vec<Extent>, DiskError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Allocates the longest possible run of file data in a region, even if another node leases
    /// that. Returns `None` if it has no hole of these lengths.
    ///
    /// # Errors
    /// `OutOfReach` if the region's lease or its bitmap is late. The request for it stays.
    fn alloc_within(
        &self,
        _region: Extent,
        _lengths: RangeInclusive<u32>,
    ) -> BoxFuture<'_, Result<Option<Extent>, DiskError>> {
        Box::pin(async { Ok(None) })
    }

    /// Writes file data to new blocks close to `near`, without the file's token, and waits until it
    /// is durable. `tag` is that of the first block. Returns `None` if the caller should write it
    /// in an operation instead. Never call this while holding tokens.
    fn send_early(
        &self,
        _near: BlockNo,
        _tag: Tag,
        _data: Bytes,
    ) -> BoxFuture<'_, Option<Box<dyn EarlyData>>> {
        Box::pin(async { None })
    }

    /// Like `throttle`, for data of one file. A file that other nodes watch gets little space,
    /// because they wait for all of it.
    fn throttle_file(&self, _object: ObjectId) -> BoxFuture<'_, Result<(), DiskError>> {
        self.throttle()
    }

    /// The parts of a run that this node has not written since the last snapshot point, as far as
    /// it remembers.
    fn maybe_old(&self, blocks: Extent) -> Vec<Extent> {
        vec![blocks]
    }

    /// The node's table of calls that wait, if it has one, and the file system of this disk.
    fn calls(&self) -> Option<(&Arc<crate::calls::Calls>, cluster::FsId)> {
        None
    }
}
