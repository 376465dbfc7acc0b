//! Messages between clients and disk servers (`Channel::Mirror`). Heads are encoded with
//! `postcard`. Contents of blocks travel as parts of the message, in the order of the slots that
//! have contents. A part has one block or several. The positions that the sender has heard of
//! follow the head.
//!
//! Invariant: the receiver checks counts against limits, and parts against slots, before it uses
//! either.

use crate::api::{Ownership, Space, Tag, Version, WriteGroup};
use crate::contents::count_blocks;
use crate::format::{Checksum, Digest, TagEntry, seal};
use crate::repairs::positions::{NodeReport, Positions};
use bytes::Bytes;
use cluster::{BLOCK_SIZE, DiskId, Epoch, Incarnation, Message, MirrorId, NodeId, Revision};
use serde::{Deserialize, Serialize};

/// One incarnation of a node, as the origin of writes.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub(crate) struct Writer {
    /// The node; 0 if there is no writer (resync, repair).
    pub node: NodeId,
    pub incarnation: Incarnation,
}

/// A new version of a block or of a run, without its contents. Tag and checksum are those of the
/// first block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Slot {
    /// Index of the block in its mirror.
    pub index: u32,
    /// Number of blocks. A run has more than one, and no contents.
    pub len: u32,
    pub tag: Tag,
    pub version: Version,
    pub has_data: bool,
    /// Whether the contents are lost (see [`TagEntry::lost`]).
    pub lost: bool,
    /// Checksum over contents, place, version and tag.
    pub checksum: Checksum,
}

impl Slot {
    /// The block's entry in the tag table.
    pub(crate) fn entry(&self) -> TagEntry {
        let Slot {
            version,
            tag,
            has_data,
            lost,
            checksum,
            ..
        } = *self;
        TagEntry {
            version,
            tag,
            has_data,
            lost,
            checksum,
        }
    }

    /// The entry of block `n` of a run.
    pub(crate) fn nth_entry(&self, mirror: MirrorId, n: u32) -> TagEntry {
        if n == 0 {
            return self.entry();
        }
        let tag = self.tag.nth(n);
        TagEntry {
            tag,
            checksum: seal(mirror, self.index + n, self.version, &tag, None),
            ..self.entry()
        }
    }

    /// The marker which says that the contents of this version are lost.
    pub(crate) fn without_contents(self) -> Slot {
        Slot {
            has_data: false,
            lost: true,
            checksum: [0; 16],
            ..self
        }
    }

    pub(crate) fn is_run(&self) -> bool {
        self.len > 1
    }

    /// Whether the slot is well-formed, and lies within a mirror of `blocks` blocks.
    pub(crate) fn fits(&self, blocks: u32) -> bool {
        let has_shape = self.len == 1 || (self.is_run() && !self.has_data && !self.lost);
        has_shape
            && self
                .index
                .checked_add(self.len)
                .is_some_and(|end| end <= blocks)
    }
}

/// The reason for a write. It decides whether the write replaces the block's current version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WriteMode {
    /// An ordinary write from a client.
    Normal,
    /// Recovery writes the group again on behalf of its writer.
    Recover,
    /// Resync copies the version of an in-sync member.
    Copy,
    /// Repair replaces a damaged block, or one that still has the version `bad`.
    Repair {
        /// The version that was found to be bad.
        bad: Version,
    },
    /// The disk's own node resets a block that a copy has vacated, whatever its version.
    Clear,
}

/// A group of writes to one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriteHead {
    pub mirror: MirrorId,
    pub mode: WriteMode,
    pub writer: Writer,
    /// Number of the group among those of this writer to this mirror, from 1; 0 if there is no
    /// writer.
    pub wseq: u64,
    /// The writer's groups to this mirror are complete on all members up to this one.
    pub completed_upto: u64,
    /// The highest counter that the writer has issued; 0 if not given. If a block has a higher one,
    /// another writer wrote it without this writer's knowledge. That means a bug in the handling of
    /// tokens.
    pub clock: u64,
    /// See `WriteGroup::fresh_data`.
    pub fresh_data: bool,
    pub slots: Vec<Slot>,
}

/// A request to the server of one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Makes a group durable. Reply: `Written`.
    Write(WriteHead),
    /// The writer's groups are complete up to `upto`. There is no reply.
    Completed {
        mirror: MirrorId,
        writer: Writer,
        /// Number of the last complete group.
        upto: u64,
    },
    /// Reads the contents of blocks. Reply: `Blocks`.
    Read {
        mirror: MirrorId,
        /// At most [`READ_BLOCKS_MAX`].
        blocks: Vec<u32>,
        /// Whether the reply must say which versions are uncertain. That takes time, and only
        /// resync and scrub need it.
        uncertain: bool,
    },
    /// Reads the tags of blocks. Reply: `Tags`.
    Tags {
        mirror: MirrorId,
        first: u32,
        /// At most [`TAGS_MAX`].
        count: u32,
    },
    /// Finds blocks whose version is of epoch `since` or later, and those with damaged tags. Reply:
    /// `Changed`.
    Changed {
        mirror: MirrorId,
        first: u32,
        /// Number of blocks to check, at most [`TAGS_MAX`].
        count: u32,
        since: Epoch,
    },
    /// Asks for the free blocks of a region. Reply: `Free`.
    RegionFree { mirror: MirrorId, region: u32 },
    /// Asks for the space of a mirror. Reply: `Space`.
    Space { mirror: MirrorId },
    /// Asks for the uncertain groups that follow `after`. Reply: `Uncertain`.
    Uncertain {
        mirror: MirrorId,
        /// The last group of the previous reply.
        after: Option<(Writer, u64)>,
    },
    /// Asks whether blocks whose tags are damaged have contents with a given digest, or no
    /// contents. Reply: `Same`.
    Same {
        mirror: MirrorId,
        /// At most [`READ_BLOCKS_MAX`], each with the digest of its contents; `None` for no
        /// contents.
        blocks: Vec<(u32, Option<Digest>)>,
    },
    /// Exchanges the logical clocks of two nodes. It concerns no disk. Reply: `Clock`.
    Clock {
        /// The sender's clock.
        clock: u64,
    },
    /// No node sends this. It keeps the numbers of the later variants.
    Activity,
    /// Asks for the first block from `first` on whose region is in use, or the size of the mirror.
    /// Reply: `Index`.
    SkipEmpty { mirror: MirrorId, first: u32 },
    /// Compares claims with the tags. Reply: `Owners`.
    Owners {
        mirror: MirrorId,
        claims: Vec<Ownership>,
    },
    /// Waits until the node knows a mirror, its disks carry that configuration, and their labels
    /// name their newest mirrors up to that one. Reply: `Written`.
    ///
    /// With a `Cluster::position`, the node first applies its log that far. Reply: `Index`, with
    /// the number of those disks.
    Knows(MirrorId, Option<u64>),
    /// Asks whether the disk's storage has space. Reply: `Written` or `Refused`.
    HasSpace,
    /// Counts the free blocks of copies on any disks of the node. Reply: `Counts`.
    CountFree(Vec<(MirrorId, DiskId)>),
    /// Lists the tracked blocks from `first` on whose counters are above this one.
    Newer {
        mirror: MirrorId,
        first: u32,
        counter: u64,
    },
    /// Asks how far the node's disks have got, and what it has heard of the others. Reply:
    /// `Positions`.
    Positions,
    /// Asks the disk's summary about `count` regions. Reply: `Fingerprints`.
    Fingerprints {
        mirror: MirrorId,
        region: u32,
        count: u32,
    },
    /// Like `Knows`, but only the disks of the class `ssd` count.
    KnowsOnFlash(MirrorId, Option<u64>),
    /// Reads blocks that were [`FoundBlock::Unread`] one by one, because no other copy has them.
    /// Reply: `Blocks`, which says which versions are uncertain.
    Reread { mirror: MirrorId, blocks: Vec<u32> },
    /// Reads the older versions that lost blocks keep. Reply: `Blocks`, in which all other blocks
    /// are damaged.
    ReadOlder { mirror: MirrorId, blocks: Vec<u32> },
    /// Checks a region on the disk itself. Reply: `Inspected`.
    Inspect {
        mirror: MirrorId,
        region: u32,
        depth: InspectionDepth,
    },
    /// Waits until the disk has read its repairs back, and asks which of these blocks have failed.
    /// It needs `Level::GUARDS`. Reply: `Worn`.
    ReadBack { mirror: MirrorId, blocks: Vec<u32> },
    /// Asks for the empty regions of a mirror. It needs `Level::GUARDS`. Reply: `EmptyRegions`.
    EmptyRegions { mirror: MirrorId },
    /// Asks the node to let its writes to slow disks finish, and to hold further ones until this
    /// revision ends. It concerns no disk, and needs `Level::GUARDS`. Reply: `Written`.
    Lull(Revision),
}

/// How much of a region a server reads for [`Request::Inspect`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum InspectionDepth {
    /// The tags, but only if the summary lacks their fingerprint, and at the priority of a scrub.
    Summary,
    /// The tags, at the priority of a move.
    Tags,
    /// The tags and the contents, at the priority of a move.
    Contents,
}

/// A block as a server has it. The message's parts hold its contents, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FoundBlock {
    /// The block as the tag table describes it. The reader must check the contents.
    Block {
        tag: Tag,
        version: Version,
        /// Whether the parts hold its contents.
        has_data: bool,
        /// The checksum that the contents must have.
        checksum: Checksum,
        /// Whether the version belongs to a group that may be incomplete on other copies.
        uncertain: bool,
    },
    /// The tag is damaged, or the contents are lost or cannot be read.
    Damaged(Damage),
    /// The disk has failed or stalled near this block, and has not tried the block alone. Another
    /// copy is quicker.
    Unread(Damage),
}

/// Information about a damaged block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Damage {
    /// The version whose contents are lost; 0 if the tag is damaged as well.
    pub version: Version,
    /// The block's tag, if it is intact.
    pub tag: Option<Tag>,
}

impl Damage {
    /// The tag itself is damaged, so nothing is known about the block.
    pub(crate) const OF_TAG: Damage = Damage {
        version: Version(0),
        tag: None,
    };

    /// Describes a damaged block whose entry in the tag table is intact.
    pub(crate) fn of(entry: &TagEntry) -> Damage {
        Damage {
            version: entry.version,
            tag: (!entry.has_lost_tag()).then_some(entry.tag),
        }
    }

    /// The inode that owns the block; 0 if unknown.
    pub(crate) fn owner(&self) -> u64 {
        self.tag.map_or(0, |t| t.owner)
    }
}

/// A tag as a server has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FoundTag {
    /// `None` if the tag is damaged.
    pub tag: Option<Tag>,
    pub version: Version,
}

/// A block that may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Change {
    pub index: u32,
    version: Version,
    checksum: Checksum,
}

/// What a copy's tag says about a block that is not blank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TagState {
    Written(Version, Checksum),
    /// The tag is damaged, or it marks the block as lost.
    Damaged,
}

impl Change {
    /// Describes an entry of the tag table. `None` stands for a damaged one.
    pub(crate) fn of(index: u32, entry: Option<TagEntry>) -> Change {
        let intact = entry.filter(|entry| !entry.lost);
        Change {
            index,
            version: intact.map_or(Version(0), |entry| entry.version),
            checksum: intact.map_or(Checksum::default(), |entry| entry.checksum),
        }
    }

    /// No server lists a blank block. So what looks blank is damage.
    pub(crate) fn state(&self) -> TagState {
        if self.version == Version(0) {
            TagState::Damaged
        } else {
            TagState::Written(self.version, self.checksum)
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The group is durable.
    Written,
    /// The blocks, in the order of the request.
    Blocks(Vec<FoundBlock>),
    /// The tags, in the order of the blocks.
    Tags(Vec<FoundTag>),
    /// Changed blocks, in order of index.
    Changed(Vec<Change>),
    /// The free blocks of a region.
    Free {
        /// One bit per block.
        words: Vec<u64>,
        /// The server's clock. A node that allocates one of the blocks must write it with a greater
        /// version than the one that freed it.
        clock: u64,
    },
    Space(Space),
    /// Uncertain groups. The parts hold the contents of their slots, group by group.
    Uncertain {
        /// The groups, in order of writer and number.
        groups: Vec<WriteHead>,
        /// Whether more groups follow the last one.
        more: bool,
    },
    /// For each block, whether it has the same contents.
    Same(Vec<bool>),
    /// The server's clock.
    Clock(u64),
    /// No node sends this. It keeps the numbers of the later variants.
    Activity(u64),
    /// The request's epoch is not the server's.
    Stale {
        /// The server's epoch.
        epoch: Epoch,
    },
    /// The disk has failed, does not respond, or is not open here.
    Faulted,
    /// The server cannot take the request: a place is outside the mirror, a limit is exceeded, or
    /// the server is too busy. Or the group before the written one is missing.
    Refused,
    /// A place in a mirror, or a number of disks.
    Index(u32),
    /// The blocks whose tags do not confirm their claims, each with whether its tag is intact.
    Owners(Vec<(u32, bool)>),
    /// Numbers of blocks, in the order of the request.
    Counts(Vec<u64>),
    /// The newer blocks and those with damaged tags, and the index at which the search continues.
    Newer(Vec<(u32, Option<Tag>)>, u32),
    Positions(NodeReport),
    /// Like `Written`, from a slow disk. See [`crate::Mirrors::scatter_pause`].
    WrittenSlowly {
        pause_us: u32,
    },
    /// The fingerprints of the first of the regions, in order. An unknown one is `None`.
    Fingerprints(Vec<Option<u64>>),
    Inspected {
        /// `None` if a tag is damaged, or marks its block as lost.
        fingerprint: Option<u64>,
        /// The blocks whose contents do not match their tags.
        damaged: Vec<u32>,
    },
    /// The blocks that the disk cannot read even after their repair.
    Worn(Vec<u32>),
    EmptyRegions(crate::api::EmptyRegions),
}

/// A request or a reply, as it is sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Wire {
    Request {
        /// Number of the request. The reply echoes it.
        id: u64,
        /// The sender's epoch.
        epoch: Epoch,
        disk: DiskId,
        request: Request,
    },
    Reply {
        /// Number of the request.
        id: u64,
        /// Epoch of the request. A restarted node uses the same numbers again, and recognises
        /// replies to its earlier incarnation by their older epoch.
        epoch: Epoch,
        reply: Reply,
    },
}

/// Maximum number of blocks in a `Read`: 1 MiB.
pub(crate) const READ_BLOCKS_MAX: usize = 256;
/// Maximum number of blocks in `Tags` and `Changed`.
pub(crate) const TAGS_MAX: u32 = 16_384;
/// The most fingerprints of regions in one reply.
pub(crate) const FINGERPRINTS_MAX: u32 = 256;
/// An `Uncertain` reply ends after this many bytes of contents. A single group may exceed the
/// limit.
pub(crate) const UNCERTAIN_BYTES: usize = 2 << 20;
const _: () = assert!(
    UNCERTAIN_BYTES + (WriteGroup::BLOCKS_MAX + 1) * (BLOCK_SIZE + 128)
        < cluster::transport::MESSAGE_BYTES_MAX
);

impl Request {
    /// Whether the layers above read blocks. Only resync and scrub ask about uncertain groups.
    pub(crate) fn is_program_read(&self) -> bool {
        matches!(
            self,
            Request::Read {
                uncertain: false,
                ..
            }
        )
    }
}

impl Wire {
    pub(crate) fn epoch(&self) -> Epoch {
        let (Wire::Request { epoch, .. } | Wire::Reply { epoch, .. }) = self;
        *epoch
    }

    /// Encodes a message.
    pub(crate) fn encode(&self, heard: &Positions, parts: Vec<Bytes>) -> Message {
        let mut head = postcard::to_vec(self).expect("a message is plain data");
        head.extend(heard.encode());
        Message {
            head: head.into(),
            parts,
        }
    }

    /// Decodes a message; `None` if it is malformed.
    pub(crate) fn decode(message: &Message) -> Option<(Wire, Positions)> {
        let (wire, rest) = postcard::take_from_bytes::<Wire>(&message.head).ok()?;
        if message
            .parts
            .iter()
            .any(|p| p.is_empty() || !p.len().is_multiple_of(BLOCK_SIZE))
        {
            return None;
        }

        let expected = match &wire {
            Wire::Request {
                request: Request::Write(head),
                ..
            } => head.blocks()?,
            Wire::Reply {
                reply: Reply::Blocks(found),
                ..
            } => found
                .iter()
                .filter(|f| matches!(f, FoundBlock::Block { has_data: true, .. }))
                .count(),
            Wire::Reply {
                reply: Reply::Uncertain { groups, .. },
                ..
            } => groups
                .iter()
                .try_fold(0usize, |n, g| Some(n + g.blocks()?))?,
            _ => 0,
        };
        (count_blocks(&message.parts) == expected).then(|| (wire, Positions::decode(rest)))
    }
}

impl WriteHead {
    /// See `WriteGroup::weight`.
    pub(crate) fn weight(&self) -> usize {
        self.slots
            .iter()
            .map(|slot| WriteGroup::weight_of(slot.len).max(1))
            .sum()
    }

    /// Whether a mirror of `blocks` blocks can take the group. No block may occur twice.
    pub(crate) fn fits(&self, blocks: u32) -> bool {
        if self.weight() > WriteGroup::BLOCKS_MAX
            || !self.slots.iter().all(|slot| slot.fits(blocks))
        {
            return false;
        }
        let mut places: Vec<(u32, u32)> = self
            .slots
            .iter()
            .map(|slot| (slot.index, slot.index + slot.len))
            .collect();
        places.sort_unstable();
        places.windows(2).all(|pair| pair[0].1 <= pair[1].0)
    }

    /// Number of blocks that belong to the write; `None` if it has too many slots.
    pub(crate) fn blocks(&self) -> Option<usize> {
        (self.weight() <= WriteGroup::BLOCKS_MAX)
            .then(|| self.slots.iter().filter(|s| s.has_data).count())
    }
}
