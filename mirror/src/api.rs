//! The interface for the layer above: reads and writes of blocks, with their tags.

use bytes::Bytes;
use cluster::{BLOCK_SIZE, BlockNo, BoxFuture, Epoch, FsId, Incarnation, MirrorId, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

pub use cluster::ids::REGION_BLOCKS;

/// The version of a block. Versions of one block grow. The high half is the epoch of the write. The
/// low half is a counter that orders the writes of successive holders of the block's token. It is
/// Lamport's logical clock, and every token message carries it. 0: never written.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Version(pub u128);

impl Version {
    /// Builds a version from its parts.
    pub const fn new(epoch: cluster::Epoch, counter: u64) -> Version {
        Version((epoch.0 as u128) << 64 | counter as u128)
    }

    /// The epoch of the write.
    pub const fn epoch(self) -> cluster::Epoch {
        cluster::Epoch((self.0 >> 64) as u64)
    }

    /// The counter, which alone tells a version's age. A recovery gives old writes a new epoch.
    pub const fn counter(self) -> u64 {
        self.0 as u64
    }
}

/// The purpose of a block, from its owner's point of view. The tag stores it, so that a collector
/// or a checker can sweep a disk without following pointers.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[repr(u8)]
pub enum Kind {
    /// Not allocated.
    #[default]
    Free = 0,
    /// Superblock of a file system.
    Super = 1,
    /// An inode. It is its own owner.
    Inode = 2,
    /// A node of an inode's directory tree.
    Directory = 3,
    /// A node of an inode's extent tree.
    Extents = 4,
    /// A block of file data.
    Data = 5,
    /// An extended attribute's value, or an overflow of parent records.
    Attribute = 6,
    /// A node of the tree that lists an inode's blocks in snapshots.
    Archive = 7,
    /// A copy of an overwritten block, for snapshots.
    Kept = 8,
    /// An inode that only snapshots need.
    Removed = 9,
}

impl Kind {
    /// Whether [`Mirrors::newer`] lists such blocks.
    pub fn is_tracked(self) -> bool {
        matches!(self, Kind::Inode | Kind::Archive | Kind::Removed)
    }
}

/// The word that `pulsar dump` prints.
impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Kind::Archive => f.write_str("History"),
            _ => write!(f, "{self:?}"),
        }
    }
}

/// A part of the answer to a search for newer blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Newer {
    /// The blocks, in order.
    pub blocks: Vec<(BlockNo, Tag)>,
    /// The blocks whose tags no copy has. Each of them may be a newer one.
    pub lost: Vec<BlockNo>,
    /// The index at which the search must continue in this mirror.
    pub next: u32,
}

/// Information that a disk stores about a block besides its contents. Every write supplies it, and
/// every read returns it. The disk stores a checksum with it, which `mirror` itself computes and
/// verifies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Tag {
    /// The purpose; `Free` if the block is not allocated.
    pub kind: Kind,
    /// The inode that owns the block, as a packed block number; 0 for none.
    pub owner: u64,
    /// The block's position in its owner: a file's block index, or a tree node's key.
    pub offset: u64,
    /// The low 32 bits of the owner's generation. Older programs write 1.
    pub birth: u32,
}

impl Tag {
    /// The tag of block `n` of a run whose first block has this tag.
    #[must_use]
    pub fn nth(self, n: u32) -> Tag {
        if self.kind == Kind::Free {
            self
        } else {
            Tag {
                offset: self.offset.wrapping_add(n.into()),
                ..self
            }
        }
    }
}

/// A new version of a block, or of a run of blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockWrite {
    /// The block to write. All writes of a group are in one mirror.
    pub block: BlockNo,
    /// Number of blocks from `block` on. Without contents, they must lie in one region.
    pub len: u32,
    /// The new tag of the first block.
    pub tag: Tag,
    /// The new contents, 4096 bytes for each block. `None` if the blocks have none: they are freed,
    /// or read as zeros.
    pub data: Option<Bytes>,
}

impl BlockWrite {
    /// The indexes of its first and its last block. It touches no other regions than theirs.
    pub(crate) fn ends(&self) -> [u32; 2] {
        let first = self.block.index;
        [first, first.saturating_add(self.len - 1)]
    }

    /// The write of some of its blocks, which count from 0.
    #[must_use]
    pub fn part(&self, blocks: Range<u32>) -> BlockWrite {
        BlockWrite {
            block: BlockNo::new(self.block.mirror, self.block.index + blocks.start),
            len: blocks.end - blocks.start,
            tag: self.tag.nth(blocks.start),
            data: self.data.as_ref().map(|data| {
                data.slice(blocks.start as usize * BLOCK_SIZE..blocks.end as usize * BLOCK_SIZE)
            }),
        }
    }
}

/// Writes that become durable together. If a crash comes first, none of them does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteGroup {
    /// The writes. No block occurs twice.
    pub writes: Vec<BlockWrite>,
    /// The group holds much file data that nothing durable refers to yet. That data may bypass the
    /// log where its blocks have no contents.
    pub fresh_data: bool,
}

impl WriteGroup {
    /// Maximum weight of a group: 4 MiB of contents, or runs of 256 MiB.
    pub const BLOCKS_MAX: usize = 1024;

    /// The weight of a write of `len` blocks without contents: the blocks that their tags fill.
    pub fn weight_of(len: u32) -> usize {
        len.div_ceil(crate::format::TAGS_PER_BLOCK) as usize
    }

    /// The weight of all writes.
    pub fn weight(&self) -> usize {
        self.writes
            .iter()
            .map(|write| {
                if write.data.is_some() {
                    write.len as usize
                } else {
                    Self::weight_of(write.len)
                }
            })
            .sum()
    }
}

/// A writer's claim that blocks of a mirror belong to an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// Index of the first block in its mirror.
    pub index: u32,
    /// Number of blocks.
    pub len: u32,
    /// The owner that their tags must name.
    pub owner: u64,
}

impl Ownership {
    /// Whether a mirror of this many blocks has all the claimed ones.
    pub(crate) fn lies_within(&self, blocks: u32) -> bool {
        let end = self.index.checked_add(self.len);
        end.is_some_and(|end| end <= blocks)
    }

    /// The indexes of the blocks.
    pub fn indexes(&self) -> Range<u32> {
        self.index..self.index.saturating_add(self.len)
    }
}

/// The state of a node from which a group stems.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The incarnation that holds the tokens.
    pub incarnation: Incarnation,
    /// An epoch in which the disks had the blocks on which the group builds.
    pub epoch: Epoch,
}

/// The number of groups that one incarnation of a node has completed in a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Completion {
    /// The incarnation that has written them.
    pub writer: Incarnation,
    /// The mirror that has them.
    pub mirror: MirrorId,
    /// Their number.
    pub groups: u64,
}

/// A block that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockRead {
    /// The block's 4096 bytes; zeros if it has no contents.
    pub data: Bytes,
    /// The tag that the last write supplied.
    pub tag: Tag,
    /// The version of the last write; 0 if the block was never written.
    pub version: Version,
}

/// The free blocks of a region. Bit `i % 64` of word `i / 64` is set if block `i` of the region is
/// free.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionFree {
    /// `REGION_BLOCKS / 64` words.
    pub words: Vec<u64>,
}

/// The backed regions of a mirror in which no block is in use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyRegions {
    /// Those that the bitmaps call empty.
    pub likely: cluster::config::Regions,
    /// Those of them for which no single bitmap has decided alone. The tags of a sole copy confirm
    /// its bitmap whenever they are read.
    pub proven: cluster::config::Regions,
}

/// Space of one mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// Number of backed blocks.
    pub blocks: u64,
    /// Number of free blocks. Only durable allocations count.
    pub free: u64,
    /// The regions with the most free blocks, in no order: (region, free blocks). At most
    /// [`Space::OFFERS_MAX`].
    pub offers: Vec<(u32, u32)>,
}

impl Space {
    /// Maximum number of regions that a mirror offers. So a lease costs the same in mirrors of any
    /// size.
    pub const OFFERS_MAX: usize = 256;

    /// Summarises a mirror with `blocks` backed blocks from the number of free blocks in each of
    /// its regions.
    pub fn of(blocks: u32, regions: Vec<u32>) -> Space {
        let mut offers: Vec<(u32, u32)> =
            (0..).zip(regions).filter(|(_, free)| *free > 0).collect();
        let free = offers.iter().map(|(_, free)| u64::from(*free)).sum();
        if offers.len() > Self::OFFERS_MAX {
            offers.select_nth_unstable_by_key(Self::OFFERS_MAX, |(region, free)| {
                (std::cmp::Reverse(*free), *region)
            });
            offers.truncate(Self::OFFERS_MAX);
        }

        Space {
            blocks: u64::from(blocks),
            free,
            offers,
        }
    }
}

/// Why a block could not be read or written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MirrorError {
    /// No copy that can be reached has the block's newest version intact.
    #[error(
        "block {block} is damaged on every copy that can be reached; restore it from a backup, or \
         run fsck"
    )]
    Corrupt {
        /// The damaged block.
        block: BlockNo,
    },
    /// The block is outside its mirror, or there is no such mirror.
    #[error("block {block} does not exist")]
    NoSuchBlock {
        /// The requested block.
        block: BlockNo,
    },
    /// The cluster has declared the writer dead. The write may or may not have happened. The caller
    /// must not retry it without a new token.
    #[error("this node was cut off from the cluster and lost its right to write")]
    Fenced {
        /// The counter of the group's versions, or 0 if it was never sent. The blocks' tags tell
        /// whether the group has survived.
        counter: u64,
    },
    /// The daemon is stopping.
    #[error("the daemon is shutting down")]
    Shutdown,
}

/// Access to the blocks of all mirrors from one node.
///
/// Calls wait while no in-sync member of a mirror can be reached, and while this node's lease has
/// expired. If an epoch change or the death of a peer interrupts a request, this layer retries it
/// in the new epoch.
pub trait Mirrors: Send + Sync + 'static {
    /// Writes a group to all in-sync and syncing members. Resolves when the group is durable on all
    /// of them.
    ///
    /// The groups that one node submits to one mirror become durable in the order of the calls to
    /// `submit`, however the futures are polled. So after any crash, the durable groups are a
    /// prefix.
    ///
    /// A version consists of the epoch and a counter from this node's logical clock. The counter is
    /// fixed when the group is first sent, and the epoch is that of the attempt. Returns the
    /// version that was finally used, which all blocks of the group share.
    fn submit(
        &self,
        mirror: MirrorId,
        group: WriteGroup,
    ) -> BoxFuture<'static, Result<Version, MirrorError>> {
        self.submit_as(None, mirror, group)
    }

    /// Like `submit`, but fails with `Fenced` if the group's origin no longer counts. The layer
    /// above may learn of a new incarnation or of a revert later than this one.
    fn submit_as(
        &self,
        origin: Option<Origin>,
        mirror: MirrorId,
        group: WriteGroup,
    ) -> BoxFuture<'static, Result<Version, MirrorError>>;

    /// How far the recent incarnations of a node have got, as far as this node has seen. It knows
    /// its own past exactly.
    fn completions(&self, _node: NodeId) -> Vec<Completion> {
        Vec::new()
    }

    /// Returns the indexes of the claimed blocks that the disks refuse to overwrite or free: they
    /// have another owner, are free, or do not exist. The claims must weigh no more than a group,
    /// and their blocks' allocation must be durable. They come from the pointers of `fs`.
    ///
    /// Fails with `Fenced` if the cluster has declared this node dead since the call.
    fn refused(
        &self,
        fs: FsId,
        mirror: MirrorId,
        claims: Vec<Ownership>,
    ) -> BoxFuture<'static, Result<BTreeSet<u32>, MirrorError>>;

    /// Reads blocks of any mirrors, in order. Prefers a local copy, and repairs a damaged copy from
    /// a good one.
    fn read(&self, blocks: Vec<BlockNo>)
    -> BoxFuture<'static, Result<Vec<BlockRead>, MirrorError>>;

    /// Reads the tags and versions of up to 16,384 blocks from `first` on, without their contents.
    fn tags(
        &self,
        first: BlockNo,
        count: u32,
    ) -> BoxFuture<'static, Result<Vec<(Tag, Version)>, MirrorError>>;

    /// Lists tracked blocks from `first` on whose counters are above `counter`, for at most one
    /// region that has any.
    fn newer(&self, first: BlockNo, counter: u64) -> BoxFuture<'_, Result<Newer, MirrorError>> {
        Box::pin(async move {
            let all = (first.index..).zip(
                self.tags(first, REGION_BLOCKS - first.index % REGION_BLOCKS)
                    .await?,
            );
            let next = first.index + all.size_hint().0 as u32;
            let newer = all
                .filter(|(_, (tag, version))| tag.kind.is_tracked() && version.counter() > counter);
            Ok(Newer {
                blocks: newer
                    .map(|(index, (tag, _))| (BlockNo::new(first.mirror, index), tag))
                    .collect(),
                lost: Vec::new(),
                next,
            })
        })
    }

    /// Compares the versions of up to 16,384 blocks on all in-sync copies, and brings older copies
    /// up to date. Returns whether all copies agreed. A block that came back with its old tag has a
    /// valid checksum, so no read notices it.
    fn compare(&self, first: BlockNo, count: u32) -> BoxFuture<'static, Result<bool, MirrorError>>;

    /// Skips the regions from `first` on that are empty on all in-sync copies, at most to the end
    /// of the mirror.
    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        Box::pin(std::future::ready(first))
    }

    /// Finds the regions that are empty on all in-sync copies. Returns `None` if one does not
    /// answer. It needs [`cluster::config::Level::GUARDS`].
    fn empty_regions(&self, mirror: MirrorId) -> BoxFuture<'_, Option<EmptyRegions>>;

    /// Returns the free blocks of a region. A region's number is the index of its first block /
    /// `REGION_BLOCKS`. Afterwards this node's clock is past the versions with which any node freed
    /// these blocks. No token message carries those versions.
    fn region_free(
        &self,
        mirror: MirrorId,
        region: u32,
    ) -> BoxFuture<'static, Result<RegionFree, MirrorError>>;

    /// Returns the space of a mirror, as one of its in-sync copies counts it.
    fn space(&self, mirror: MirrorId) -> BoxFuture<'static, Result<Space, MirrorError>>;

    /// Counts the free blocks of mirrors, with one request to each node. Returns `None` if some
    /// count is missing.
    fn free_counts(&self, _mirrors: Vec<MirrorId>) -> BoxFuture<'_, Option<Vec<(MirrorId, u64)>>> {
        Box::pin(std::future::ready(None))
    }

    /// The pause that a mirror's disks ask for between two scattered writes of this node. It is
    /// zero while slow disks keep up. `None` if no disk is known to be slow.
    fn scatter_pause(&self, _mirror: MirrorId) -> Option<std::time::Duration> {
        None
    }

    /// Call this before a proposal that ends a revision with a new epoch, unless that is urgent. It
    /// waits a few seconds at most, until no node has writes in flight to slow disks. The epoch
    /// then has nothing to write again.
    fn lull(&self, _revision: cluster::Revision) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Advances the node's logical clock to at least `seen`, which comes from a token message, and
    /// returns it. Versions made from now on are greater than any that the sender had made.
    fn advance_clock(&self, seen: u64) -> u64;

    /// The node's logical clock. Every token message must carry it.
    fn clock(&self) -> u64;
}

/// A disk, or a file used as one, in blocks of 4 KiB. In production it uses `O_DIRECT` and
/// `fdatasync`. In the simulator it is memory that loses what was not flushed.
pub trait BlockDevice: Send + Sync + 'static {
    /// Size in blocks.
    fn blocks(&self) -> u64;

    /// The size of the storage now. It exceeds `blocks` if someone has enlarged the storage, and
    /// is 0 if the device has vanished.
    fn measure(&self) -> BoxFuture<'_, io::Result<u64>> {
        Box::pin(std::future::ready(Ok(self.blocks())))
    }

    /// Uses this many blocks of the storage from now on. If a file has reserved its space, it also
    /// reserves the new blocks.
    fn resize(&self, _blocks: u64) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Declares that only so many blocks at the start are in use. The storage may lose the others.
    fn rely_on(&self, _blocks: u64) {}

    /// Reads `count` blocks from block `at` on.
    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>>;

    /// Writes whole blocks from block `at` on, one part after the other. The length of each part is
    /// a multiple of 4096. The blocks are durable only after `flush`.
    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>>;

    /// Makes every write that completed before this call durable. After an error any of these
    /// writes may be lost. If the disk was only full, the caller must write them again. After any
    /// other error it must fault the disk and never retry.
    fn flush(&self) -> BoxFuture<'_, io::Result<()>>;

    /// Makes blocks read as zeros, if the device can do that without moving data. Returns whether
    /// it could.
    fn zero_quickly(&self, _at: u64, _count: u64) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Tells the storage that the contents of blocks are useless. Returns false if it does not want
    /// to know.
    fn discard(&self, _at: u64, _count: u64) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Releases a device that has failed for good, so that LUKS or LVM can remove it. Later calls
    /// may fail. This does not wait for the calls in flight.
    fn close(&self) {}

    /// Whether reads and writes go through the page cache, because the storage refuses direct I/O.
    fn is_buffered(&self) -> bool {
        false
    }

    /// The device itself, if it joins the two halves of a disk.
    fn into_split(self: std::sync::Arc<Self>) -> Option<std::sync::Arc<crate::SplitDevice>> {
        None
    }

    /// Runs `write`, and then `flush`. A device can do that faster than two calls.
    fn write_and_flush(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            self.write(at, parts).await?;
            self.flush().await
        })
    }
}
