//! Disk format: label, areas and tag table. The log's records are in `log`.
//!
//! ```text
//! block 0, 1   label (two copies, written alternately; the valid one with the higher
//!              generation counts)
//! block 2 ..   reserved for the daemon: a copy of the cluster's configuration, for checks of a
//!              stopped cluster
//!              log        circular, 1/16 of the disk, 16 MiB to 256 MiB
//!              summary    the last blocks of the log's area, 21 bytes per region
//!              bitmap     1 bit per data block, set: allocated
//!              tags       64 bytes per data block
//!              data       the blocks of the mirrors' copies
//!              further segments of bitmap, tags and data, if the disk has grown (`segments`)
//! ```
//!
//! Invariants:
//! - Everything that is read is checked before it is used in arithmetic. A label's areas must be
//!   exactly those that follow from its size and log size.
//! - A tag entry of only zeros means "never written". Any other entry carries a checksum over
//!   itself and its place. On the device, the entries are salted (`salt`).
//! - A block's checksum covers contents, place, version and tag. So it reveals misdirected writes,
//!   lost writes and flipped bits.
//!
//! Excludes: the order of I/O (`shell::disk`).

pub(crate) mod bitmap;
pub(crate) mod digests;
pub mod halves;
pub(crate) mod legacy;
pub(crate) mod log;
pub(crate) mod log_note;
pub(crate) mod places;
pub(crate) mod salt;
pub(crate) mod scrub;
pub(crate) mod segments;
pub(crate) mod summary;

use crate::api::{BlockDevice, Kind, Tag, Version};
use crate::format::halves::Half;
use crate::format::legacy::{DATA_BLOCKS_MAX_2, Zones};
use crate::format::log_note::LOG_NOTE_BYTES;
pub use crate::format::log_note::LogNote;
pub use crate::format::salt::Salt;
use crate::format::scrub::{RECORD_BYTES, ScrubRecord};
use crate::format::segments::GROWTH_BYTES;
pub use crate::format::segments::Growth;
pub use crate::format::summary::{Seal, Stored};
use crate::repairs::positions::{POSITIONS_BYTES, TIMELINE_BYTES};
pub use crate::repairs::positions::{Positions, Timeline};
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BoxFuture, Epoch, MirrorId};
use std::io;
use std::ops::Range;

/// First bytes of a label.
pub const LABEL_MAGIC: [u8; 8] = *b"PULSARDK";
/// Version of the disk format that this program writes.
pub const FORMAT_VERSION: u32 = 3;
/// Format versions that this program reads. docs/internals/format.md describes their differences.
pub const FORMATS_READ: std::ops::RangeInclusive<u32> = 1..=FORMAT_VERSION;
/// A feature: the log can have records that share their flush with their contents at home
/// (`log::Record::is_hasty`).
pub const FEATURE_ONE_FLUSH: u64 = 1;
/// A feature: tags can have the kinds that snapshots need.
pub const FEATURE_SNAPSHOTS: u64 = 2;
/// A feature: the label and the records say how far this disk and the others have got.
pub const FEATURE_POSITIONS: u64 = 4;
/// A feature: the end of the log's area holds the summary, and the label the record of the scrub.
pub const FEATURE_SUMMARY: u64 = 8;
/// A feature: the first tag table has a salt, and nothing has cleared it.
pub const FEATURE_SALT: u64 = 16;
/// A feature: the disk has grown.
pub const FEATURE_GROWN: u64 = 32;
/// A feature: the block is no disk's label, but that of a back or an SSD (`halves`).
pub const FEATURE_HALF: u64 = 64;
/// A feature: snapshots can have a scope. An older program would take them for whole ones.
pub const FEATURE_SCOPES: u64 = 128;
/// A feature: the log can have records of scattered copies (`places`). A disk gets it before its
/// first write to such a copy.
pub const FEATURE_SCATTERED: u64 = 256;
/// The features that a disk must have before it takes a member's writes. A disk of an earlier
/// release gets them once its node is a member, because that release may refuse it from then on.
pub const FEATURES_OF_MEMBERS: u64 =
    FEATURE_ONE_FLUSH | FEATURE_SNAPSHOTS | FEATURE_POSITIONS | FEATURE_SCOPES;
/// Known feature bits. Each stands for something on the disk that an older program of the same
/// format version would not understand. A program refuses a disk with an unknown bit.
pub const FEATURES_KNOWN: u64 =
    FEATURES_OF_MEMBERS | FEATURE_SUMMARY | FEATURE_SALT | FEATURE_GROWN | FEATURE_SCATTERED;
/// The lowest first block of the log.
pub const LOG_START: u64 = 8;
/// Minimum size of the log: 16 MiB, so that a few of the largest records fit.
pub const LOG_BLOCKS_MIN: u64 = 4096;
/// Maximum size of the log: 256 MiB.
pub const LOG_BLOCKS_MAX: u64 = 65_536;
/// Size of an entry in the tag table, in bytes.
pub const TAG_BYTES: usize = 64;
/// Number of tag entries in a block.
pub const TAGS_PER_BLOCK: u32 = (BLOCK_SIZE / TAG_BYTES) as u32;
/// Number of bits in a bitmap block.
pub const BITS_PER_BLOCK: u32 = (BLOCK_SIZE * 8) as u32;
/// Minimum size of a disk: the smallest log and 4 MiB more.
pub const DISK_BLOCKS_MIN: u64 = LOG_START + LOG_BLOCKS_MIN + 1024;

/// Number of blocks in one write of zeros: 1 MiB.
const ZERO_BLOCKS: usize = 256;
/// Maximum number of data blocks: 512 TiB.
pub(crate) const DATA_BLOCKS_MAX: u64 = 1 << 37;

/// The number of a block in the data area of a disk.
pub type Addr = u64;

/// The block of the tag table that has the entry of a data block.
pub(crate) fn tag_block_of(addr: Addr) -> u32 {
    (addr / u64::from(TAGS_PER_BLOCK)) as u32
}

/// The first data block whose entry is in a block of the tag table.
pub(crate) fn first_in_tag_block(block: u32) -> Addr {
    u64::from(block) * u64::from(TAGS_PER_BLOCK)
}

/// The bytes of a data block's entry within its tag block.
pub(crate) fn tag_bytes_of(addr: Addr) -> Range<usize> {
    let at = (addr % u64::from(TAGS_PER_BLOCK)) as usize * TAG_BYTES;
    at..at + TAG_BYTES
}

/// A block's checksum.
pub type Checksum = [u8; 16];

/// Why a disk cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Neither copy of the label has the magic number.
    #[error(
        "not a Pulsar disk (no label found); if it holds no data, use `pulsar disk replace` for a \
         missing disk, or else `pulsar disk add`"
    )]
    NotPulsar,
    /// The disk has a label, but both copies of it are damaged.
    #[error("both copies of the disk's label are damaged; replace the disk, or restore the label")]
    LabelDamaged,
    /// This program does not read the disk's format version.
    #[error(
        "the disk has format version {found}, this program reads versions {} to {FORMAT_VERSION}; \
         use a newer one",
        FORMATS_READ.start()
    )]
    Version {
        /// The version in the label.
        found: u32,
    },
    /// The disk uses features that this program does not know.
    #[error("a newer program has written this disk (unknown features {unknown:#x}); use that one")]
    Features {
        /// The unknown bits.
        unknown: u64,
    },
    /// The device has only one half of a disk.
    #[error("it is only one half of a disk; the other one lies on another device")]
    Half(Box<Half>),
    /// An SSD lacks the front that a back names.
    #[error(
        "the SSD {ssd} does not have its front: the two are halves of different disks, or images \
         from different times; connect the SSD that this disk has used last. If a crash has \
         interrupted its formatting, name it in 'pulsar disk replace' or 'disk add' again"
    )]
    NoFront {
        /// The SSD's name.
        ssd: String,
    },
    /// The disk belongs to another cluster.
    #[error("the disk belongs to another cluster ({found}); this one is {expected}")]
    OtherCluster {
        /// The cluster in the label.
        found: String,
        /// This cluster.
        expected: String,
    },
    /// This is not the expected disk.
    #[error("this is disk {found}, but disk {expected} was expected here")]
    OtherDisk {
        /// The identity in the label.
        found: String,
        /// The identity in the configuration.
        expected: String,
    },
    /// The disk has fewer blocks than its label says.
    #[error(
        "the disk has {found} blocks of 4 KiB but its label says {expected}; it was cut off, and \
         needs {} bytes",
        .expected.saturating_mul(BLOCK_SIZE as u64)
    )]
    Shrunk {
        /// The current number of blocks.
        found: u64,
        /// The number of blocks after formatting and all growth.
        expected: u64,
    },
    /// The disk is too small to be formatted.
    #[error("a disk needs at least {DISK_BLOCKS_MIN} blocks of 4 KiB, this one has {found}")]
    TooSmall {
        /// The disk's number of blocks.
        found: u64,
    },
    /// I/O failed.
    #[error("the disk cannot be read or written: {0}")]
    Io(#[from] io::Error),
}

/// Positions and sizes of a disk's areas, in blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// Size of the disk.
    pub blocks: u64,
    /// First block of the log.
    pub log_start: u64,
    /// Length of the log's area, which includes the summary.
    pub log_blocks: u64,
    /// First block of the bitmap.
    pub bitmap_start: u64,
    /// Length of the bitmap.
    pub bitmap_blocks: u64,
    /// First block of the tag table.
    pub tags_start: u64,
    /// Length of the tag table.
    pub tags_blocks: u64,
    /// First data block.
    pub data_start: u64,
    /// Number of data blocks.
    pub data_blocks: u64,
}

impl Geometry {
    /// Returns the areas of a disk of this size, with a log of the default size.
    pub fn for_disk(blocks: u64) -> Option<Geometry> {
        let log_blocks = (blocks / 16).clamp(LOG_BLOCKS_MIN, LOG_BLOCKS_MAX);
        // The configuration takes its space from the log. So a new disk can replace an older one of
        // the same size.
        let free_space = (log_blocks - LOG_BLOCKS_MIN) / 32;
        Self::with_log(
            blocks,
            LOG_START + free_space,
            log_blocks - free_space,
            DATA_BLOCKS_MAX,
        )
    }

    /// Returns the areas of a disk with a log of the given size; `None` if they do not fit.
    fn with_log(blocks: u64, log_start: u64, log_blocks: u64, data_max: u64) -> Option<Geometry> {
        let is_log = (LOG_START..LOG_BLOCKS_MAX).contains(&log_start)
            && (LOG_BLOCKS_MIN..=LOG_BLOCKS_MAX).contains(&log_blocks);
        if blocks < DISK_BLOCKS_MIN || !is_log {
            return None;
        }

        let rest = blocks.checked_sub(log_start)?.checked_sub(log_blocks)?;
        // 1 data block costs 1 + 1/64 + 1/32768 blocks; the quotient is at most a few blocks too
        // high.
        let mut data = (rest / 33_281)
            .saturating_mul(32_768)
            .saturating_add((rest % 33_281) * 32_768 / 33_281);
        let cost = |data: u64| {
            data + data.div_ceil(u64::from(TAGS_PER_BLOCK))
                + data.div_ceil(u64::from(BITS_PER_BLOCK))
        };
        while data > 0 && cost(data) > rest {
            data -= 1;
        }

        let data = data.min(data_max);
        if data == 0 {
            return None;
        }

        let bitmap_start = log_start + log_blocks;
        let bitmap_blocks = data.div_ceil(u64::from(BITS_PER_BLOCK));
        let tags_start = bitmap_start + bitmap_blocks;
        let tags_blocks = data.div_ceil(u64::from(TAGS_PER_BLOCK));
        let data_start = tags_start + tags_blocks;
        Some(Geometry {
            blocks,
            log_start,
            log_blocks,
            bitmap_start,
            bitmap_blocks,
            tags_start,
            tags_blocks,
            data_start,
            data_blocks: data,
        })
    }
}

/// A disk's label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    /// The cluster that the disk belongs to.
    pub cluster: [u8; 16],
    /// The disk's identity.
    pub uuid: [u8; 16],
    /// The features that the disk may use.
    pub features: u64,
    /// Number of times that the label was written.
    pub generation: u64,
    /// The areas with which the disk was formatted, in blocks of its device.
    pub geometry: Geometry,
    /// The salt of the tags there.
    pub salt: Salt,
    /// The space that the disk has gained since.
    pub growth: Growth,
    /// Where a replay of the log begins, in blocks from the start of the log.
    pub tail_pos: u64,
    /// Sequence number of the record there. If the log is empty, that of the next record.
    pub tail_sequence: u64,
    /// Checksum of the record before the tail. The chain field of the record at the tail must
    /// contain it.
    pub tail_chain: Checksum,
    /// At least the highest counter of any version that was written before the tail.
    pub clock: u64,
    /// The last epoch in whose recovery the disk took part. If the cluster expects a later one, the
    /// disk was rolled back to an older state. 0 if there was none. Also 0 if the last program that
    /// used the disk does not record the epoch.
    pub epoch: Epoch,
    /// A digest of the positions of the copies that were in sync in that epoch; 0 if unknown.
    /// Any other copy may also lack older blocks.
    pub copies: u64,
    /// The number of areas that were cleared. If the cluster has counted more, the disk was rolled
    /// back.
    pub cleared: u64,
    /// The newest mirror that may have blocks here. A configuration that does not know it is
    /// outdated.
    pub newest: MirrorId,
    /// Whether an outdated copy may still have blocks of the former users of its places.
    pub may_have_foreign_blocks: bool,
    /// Whether the configuration has become too large for this disk, which keeps an old one.
    pub is_outgrown: bool,
    /// What has changed where, according to the records before the tail.
    pub summary: Stored,
    /// The last scrub. Only a disk with `FEATURE_SUMMARY` stores it.
    pub scrub: ScrubRecord,
    /// The positions that this disk has passed. A replay adds the rest.
    pub timeline: Timeline,
    /// The positions of all disks, as far as this one has heard. A replay adds the rest.
    pub heard: Positions,
    /// What is known about the end of the log, and about damage to it.
    pub log_note: LogNote,
}

fn get<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    // Callers pass whole blocks and constant offsets. A short slice gives zeros, which no check
    // accepts.
    bytes
        .get(at..at + N)
        .and_then(|s| s.try_into().ok())
        .unwrap_or([0; N])
}

pub(crate) fn get_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(get(bytes, at))
}

pub(crate) fn get_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(get(bytes, at))
}

pub(crate) fn get_16(bytes: &[u8], at: usize) -> [u8; 16] {
    get(bytes, at)
}

pub(crate) fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    bytes[at..at + value.len()].copy_from_slice(value);
}

/// Stores a version in two words. The first has the low 24 bits of the epoch and the low 40 bits of
/// the counter, as in formats 1 and 2. The second has the remaining bits of both.
pub(crate) fn put_version(bytes: &mut [u8], at: [usize; 2], version: Version) {
    let epoch = version.epoch().0;
    let counter = version.0 as u64;
    put(
        bytes,
        at[0],
        &(epoch << 40 | counter << 24 >> 24).to_le_bytes(),
    );
    put(
        bytes,
        at[1],
        &(epoch >> 24 << 24 | counter >> 40).to_le_bytes(),
    );
}

pub(crate) fn get_version(bytes: &[u8], at: [usize; 2]) -> Version {
    let [low, high] = at.map(|at| get_u64(bytes, at));
    Version::new(
        Epoch(high >> 24 << 24 | low >> 40),
        high << 40 | low << 24 >> 24,
    )
}

const LABEL_FOREIGN_AT: usize = 152;
const LABEL_OUTGROWN_AT: usize = 153;
pub(crate) const LABEL_FEATURES_AT: usize = 176;
const LABEL_ZONES_AT: usize = 1024;
/// With `FEATURE_SUMMARY`, the scrub and the seal take the place of the zones.
const LABEL_SCRUB_AT: usize = LABEL_ZONES_AT;
const LABEL_SEAL_AT: usize = LABEL_SCRUB_AT + RECORD_BYTES;
const LABEL_TIMELINE_AT: usize = LABEL_ZONES_AT - TIMELINE_BYTES;
const LABEL_HEARD_AT: usize = LABEL_SUM_AT - POSITIONS_BYTES;
const LABEL_SALT_AT: usize = LABEL_TIMELINE_AT - 8;
const LABEL_LOG_NOTE_AT: usize = LABEL_SALT_AT - LOG_NOTE_BYTES;
/// The growth takes the place of the last zones, which say nothing on a disk that has grown.
const LABEL_GROWTH_AT: usize = LABEL_HEARD_AT - GROWTH_BYTES;
pub(crate) const LABEL_SUM_AT: usize = BLOCK_SIZE - 32;

/// Fails for the label of a half, and for one with unknown features.
fn require_whole_disk(label: &[u8], features: u64) -> Result<(), OpenError> {
    if features == FEATURE_HALF {
        let half = Half::decode(label).ok_or(OpenError::LabelDamaged)?;
        return Err(OpenError::Half(Box::new(half)));
    }
    match features & !FEATURES_KNOWN {
        0 => Ok(()),
        unknown => Err(OpenError::Features { unknown }),
    }
}

fn decode_summary(
    label: &[u8],
    features: u64,
    geometry: &Geometry,
) -> Option<(Stored, ScrubRecord)> {
    if features & FEATURE_SUMMARY == 0 {
        let zones = Zones::decode(&label[LABEL_ZONES_AT..]);
        return Some((Stored::Zones(zones), ScrubRecord::default()));
    }
    let seal = Seal::decode(geometry, &label[LABEL_SEAL_AT..])?;
    let scrub = ScrubRecord::decode(&label[LABEL_SCRUB_AT..]);
    Some((Stored::Table(seal), scrub))
}

impl Label {
    /// The number of blocks after which the log wraps.
    pub fn ring_blocks(&self) -> u64 {
        self.geometry.log_blocks - self.summary.blocks()
    }

    /// Encodes the label as a block.
    pub fn encode(&self) -> Bytes {
        let mut b = vec![0; BLOCK_SIZE];
        put(&mut b, 0, &LABEL_MAGIC);
        put(&mut b, 8, &FORMAT_VERSION.to_le_bytes());
        put(&mut b, 16, &self.cluster);
        put(&mut b, 32, &self.uuid);

        let g = &self.geometry;
        let words = [
            self.generation,
            g.blocks,
            g.log_start,
            g.log_blocks,
            g.bitmap_start,
            g.bitmap_blocks,
            g.tags_start,
            g.tags_blocks,
            g.data_start,
            g.data_blocks,
            self.tail_pos,
            self.tail_sequence,
            self.clock,
        ];
        for (i, word) in words.iter().enumerate() {
            put(&mut b, 48 + 8 * i, &word.to_le_bytes());
        }

        b[LABEL_FOREIGN_AT] = self.may_have_foreign_blocks.into();
        b[LABEL_OUTGROWN_AT] = self.is_outgrown.into();
        put(&mut b, 160, &self.tail_chain);
        put(&mut b, LABEL_FEATURES_AT, &self.features.to_le_bytes());
        put(&mut b, 184, &self.epoch.0.to_le_bytes());
        put(&mut b, 192, &self.copies.to_le_bytes());
        put(&mut b, 200, &self.cleared.to_le_bytes());
        put(&mut b, 208, &self.newest.0.to_le_bytes());
        match &self.summary {
            Stored::Zones(zones) => put(&mut b, LABEL_ZONES_AT, &zones.encode()),
            Stored::Table(seal) => {
                // No program may ever take a seal for zones.
                put(
                    &mut b,
                    LABEL_FEATURES_AT,
                    &(self.features | FEATURE_SUMMARY).to_le_bytes(),
                );
                put(&mut b, LABEL_SCRUB_AT, &self.scrub.encode());
                put(&mut b, LABEL_SEAL_AT, &seal.encode());
            }
        }
        put(&mut b, LABEL_TIMELINE_AT, &self.timeline.encode());
        put(&mut b, LABEL_HEARD_AT, &self.heard.encode());
        put(&mut b, LABEL_LOG_NOTE_AT, &self.log_note.encode());
        put(&mut b, LABEL_SALT_AT, &self.salt.0.to_le_bytes());
        if self.features & FEATURE_GROWN != 0 {
            put(&mut b, LABEL_GROWTH_AT, &self.growth.encode());
        }

        let sum = blake3::hash(&b[..LABEL_SUM_AT]);
        put(&mut b, LABEL_SUM_AT, sum.as_bytes());
        b.into()
    }

    /// Checks and decodes a block.
    ///
    /// # Errors
    /// `NotPulsar`, `Version`, `Features`, `Half`, or `LabelDamaged`.
    pub fn decode(b: &[u8]) -> Result<Label, OpenError> {
        if b.len() != BLOCK_SIZE || b[..8] != LABEL_MAGIC {
            return Err(OpenError::NotPulsar);
        }
        if blake3::hash(&b[..LABEL_SUM_AT]).as_bytes()[..] != b[LABEL_SUM_AT..] {
            return Err(OpenError::LabelDamaged);
        }

        let version = get_u32(b, 8);
        if !FORMATS_READ.contains(&version) {
            return Err(OpenError::Version { found: version });
        }

        // Both words are zero in version 1.
        let features = get_u64(b, LABEL_FEATURES_AT);
        let epoch = Epoch(get_u64(b, 184));
        require_whole_disk(b, features)?;

        let word = |i: usize| get_u64(b, 48 + 8 * i);
        let data_max = if word(9) == DATA_BLOCKS_MAX_2 {
            DATA_BLOCKS_MAX_2
        } else {
            DATA_BLOCKS_MAX
        };
        let geometry = Geometry::with_log(word(1), word(2), word(3), data_max)
            .ok_or(OpenError::LabelDamaged)?;
        let stored = (
            word(2),
            word(4),
            word(5),
            word(6),
            word(7),
            word(8),
            word(9),
        );

        let g = &geometry;
        let made = (
            g.log_start,
            g.bitmap_start,
            g.bitmap_blocks,
            g.tags_start,
            g.tags_blocks,
            g.data_start,
            g.data_blocks,
        );

        let (summary, scrub) = decode_summary(b, features, g).ok_or(OpenError::LabelDamaged)?;
        let growth = if features & FEATURE_GROWN == 0 {
            Growth::default()
        } else {
            Growth::decode(g, &b[LABEL_GROWTH_AT..]).ok_or(OpenError::LabelDamaged)?
        };

        let label = Label {
            cluster: get(b, 16),
            uuid: get(b, 32),
            features,
            generation: word(0),
            geometry,
            salt: Salt(get_u64(b, LABEL_SALT_AT)),
            growth,
            tail_pos: word(10),
            tail_sequence: word(11),
            tail_chain: get(b, 160),
            clock: word(12),
            epoch,
            copies: get_u64(b, 192),
            cleared: get_u64(b, 200),
            newest: MirrorId(get_u32(b, 208)),
            may_have_foreign_blocks: b[LABEL_FOREIGN_AT] != 0,
            is_outgrown: b[LABEL_OUTGROWN_AT] != 0,
            summary,
            scrub,
            timeline: Timeline::decode(&b[LABEL_TIMELINE_AT..LABEL_ZONES_AT])
                .ok_or(OpenError::LabelDamaged)?,
            heard: Positions::decode(&b[LABEL_HEARD_AT..]),
            log_note: LogNote::decode(&get(b, LABEL_LOG_NOTE_AT)),
        };

        // The limit leaves space for sequence and generation to grow forever.
        let high = u64::MAX / 2;
        if stored != made
            || label.tail_pos >= label.ring_blocks()
            || !(1..=high).contains(&label.tail_sequence)
            || label.generation > high
        {
            return Err(OpenError::LabelDamaged);
        }
        Ok(label)
    }
}

/// Formats a disk and returns its label. Everything that was on the disk is lost.
///
/// # Errors
/// `TooSmall` or `Io`.
pub fn format_disk(
    device: &dyn BlockDevice,
    cluster: [u8; 16],
    uuid: [u8; 16],
) -> BoxFuture<'_, Result<Label, OpenError>> {
    Box::pin(async move {
        let blocks = device.blocks();
        let geometry = Geometry::for_disk(blocks).ok_or(OpenError::TooSmall { found: blocks })?;

        // The label is cleared first, so that a half-formatted disk is not mistaken for a complete
        // one.
        write_zeros(device, 0..LOG_START).await?;
        device.flush().await?;

        // The chain and the disk's identity already exclude records of an old log. Zeros are
        // written to allocate the log's space in a sparse file. Then a flush after an append need
        // not wait for the file system's own journal.
        write_zeros(device, LOG_START..geometry.bitmap_start).await?;
        if !device
            .zero_quickly(geometry.bitmap_start, geometry.bitmap_blocks)
            .await
        {
            write_zeros(device, geometry.bitmap_start..geometry.tags_start).await?;
        }
        let salt = begin_tags(device, &uuid, geometry.tags_start).await?;

        device.flush().await?;
        let label = Label {
            cluster,
            uuid,
            features: FEATURES_OF_MEMBERS | FEATURE_SUMMARY | FEATURE_SALT,
            generation: 1,
            geometry,
            salt,
            growth: Growth::default(),
            tail_pos: 0,
            tail_sequence: 1,
            tail_chain: [0; 16],
            clock: 0,
            epoch: Epoch(0),
            copies: 0,
            cleared: 0,
            newest: MirrorId(0),
            may_have_foreign_blocks: false,
            is_outgrown: false,
            timeline: Timeline::default(),
            heard: Positions::default(),
            log_note: LogNote::default(),
            summary: Stored::Table(Seal::empty(&geometry)),
            scrub: ScrubRecord::default(),
        };

        device.write(0, vec![label.encode(); 2]).await?;
        device.flush().await?;
        Ok(label)
    })
}

/// The writes that zero some blocks: (place, contents).
pub(crate) fn zeros(blocks: Range<u64>) -> impl Iterator<Item = (u64, Bytes)> {
    let zeros = Bytes::from(vec![0; ZERO_BLOCKS * BLOCK_SIZE]);
    let end = blocks.end;
    blocks.step_by(ZERO_BLOCKS).map(move |at| {
        let count = ZERO_BLOCKS.min((end - at) as usize);
        (at, zeros.slice(..count * BLOCK_SIZE))
    })
}

pub(crate) async fn write_zeros(device: &dyn BlockDevice, blocks: Range<u64>) -> io::Result<()> {
    for (at, part) in zeros(blocks) {
        device.write(at, vec![part]).await?;
    }
    Ok(())
}

/// Begins an empty tag table at a block of the device, and returns its salt.
pub(crate) async fn begin_tags(
    device: &dyn BlockDevice,
    uuid: &[u8; 16],
    at: u64,
) -> io::Result<Salt> {
    // The old contents only vary the salt, and the write below replaces a bad sector.
    let old = device.read(at, 1).await.unwrap_or_default();
    let salt = Salt::after(uuid, &old);
    let mut block = vec![0; BLOCK_SIZE];
    salt.apply(&mut block);
    device.write(at, vec![block.into()]).await?;
    Ok(salt)
}

/// Reads one of the two copies of a label.
pub(crate) async fn read_label_copy(device: &dyn BlockDevice, at: u64) -> Result<Label, OpenError> {
    Label::decode(&device.read(at, 1).await?)
}

/// Reads a disk's label: the valid copy with the higher generation.
///
/// # Errors
/// Those of [`Label::decode`]; `Io`, `Shrunk`.
pub fn read_label(device: &dyn BlockDevice) -> BoxFuture<'_, Result<Label, OpenError>> {
    Box::pin(async move {
        if device.blocks() < halves::COPIES {
            return Err(OpenError::NotPulsar);
        }

        // The copies are read separately, so that an unreadable one does not hide the other.
        let first = read_label_copy(device, 0).await;
        let second = read_label_copy(device, 1).await;
        let label = match (first, second) {
            (Ok(a), Ok(b)) => {
                if a.generation >= b.generation {
                    a
                } else {
                    b
                }
            }
            // If a newer program has written one copy, the other one may describe an outdated log.
            (Err(e @ (OpenError::Version { .. } | OpenError::Features { .. })), _)
            | (_, Err(e @ (OpenError::Version { .. } | OpenError::Features { .. }))) => {
                return Err(e);
            }
            (Err(OpenError::Half(a)), Err(OpenError::Half(b))) => {
                let newer = std::cmp::max_by_key(a, b, |half| half.generation());
                return Err(OpenError::Half(newer));
            }
            // A front counts from its first mention to its last.
            (Err(e @ OpenError::Half(_)), _) | (_, Err(e @ OpenError::Half(_))) => return Err(e),
            (Ok(label), Err(_)) | (Err(_), Ok(label)) => label,
            (Err(OpenError::NotPulsar), Err(e)) | (Err(e), _) => return Err(e),
        };

        let expected = label.logical_geometry().blocks;
        if expected > device.blocks() {
            return Err(OpenError::Shrunk {
                found: device.blocks(),
                expected,
            });
        }
        Ok(label)
    })
}

impl Kind {
    /// Returns the kind with this number, if there is one.
    pub fn from_u8(n: u8) -> Option<Kind> {
        Some(match n {
            0 => Kind::Free,
            1 => Kind::Super,
            2 => Kind::Inode,
            3 => Kind::Directory,
            4 => Kind::Extents,
            5 => Kind::Data,
            6 => Kind::Attribute,
            7 => Kind::Archive,
            8 => Kind::Kept,
            9 => Kind::Removed,
            _ => return None,
        })
    }
}

/// A block's entry in the tag table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TagEntry {
    /// Version of contents and tag; 0 if the block was never written.
    pub version: Version,
    /// The tag that the upper layer supplied.
    pub tag: Tag,
    /// Whether the block has contents. Without them it reads as zeros.
    pub has_data: bool,
    /// Whether the contents of this version are lost, so that the block is damaged. It counts as
    /// allocated.
    pub lost: bool,
    /// Checksum over contents, place, version and tag; zeros if a lost block keeps nothing.
    pub checksum: Checksum,
}

impl TagEntry {
    /// Whether the block is in use. A lost block counts as in use.
    pub fn is_allocated(&self) -> bool {
        self.lost || self.tag.kind != Kind::Free
    }

    /// Whether the block is lost together with its tag, so that its owner is unknown. No
    /// write has the epoch 0, so that stands for the tag and the counter of an older version.
    pub(crate) fn has_lost_tag(&self) -> bool {
        self.lost && (self.tag.kind == Kind::Free || self.version.epoch() == Epoch(0))
    }

    /// Whether a lost block keeps the tag and the contents of an older version, with a valid
    /// checksum. No read returns them until an administrator accepts them.
    pub(crate) fn has_older_version(&self) -> bool {
        self.lost && self.checksum != Checksum::default()
    }

    /// Encodes the entry for data block `addr` of a disk.
    pub fn encode(&self, addr: Addr) -> [u8; TAG_BYTES] {
        let mut b = [0; TAG_BYTES];
        if self.version == Version(0) {
            return b;
        }

        put(&mut b, 0, &self.checksum);
        put_version(&mut b, [16, 48], self.version);
        put(&mut b, 24, &self.tag.owner.to_le_bytes());
        put(&mut b, 32, &self.tag.offset.to_le_bytes());
        put(&mut b, 40, &self.tag.birth.to_le_bytes());
        b[44] = self.tag.kind as u8;
        b[45] = u8::from(self.has_data) | u8::from(self.lost) << 1;

        let check = Self::check(&b, addr);
        put(&mut b, 56, &check);
        b
    }

    pub(crate) fn check(b: &[u8], addr: Addr) -> [u8; 8] {
        let mut input = [0; 64];
        input[..56].copy_from_slice(&b[..56]);
        input[56..].copy_from_slice(&addr.to_le_bytes());
        // Formats 1 and 2 have addresses of 32 bits, and their checks must stay valid.
        let len = if addr >> 32 == 0 { 60 } else { 64 };
        get(blake3::hash(&input[..len]).as_bytes(), 0)
    }

    /// Whether an encoded entry claims a kind other than `Free`. This does not check the entry.
    pub(crate) fn has_kind(b: &[u8]) -> bool {
        b[44] != Kind::Free as u8
    }

    /// Like `is_allocated`, for an encoded entry. This does not check the entry.
    pub(crate) fn looks_allocated(b: &[u8]) -> bool {
        Self::has_kind(b) || b[45] & 2 != 0
    }

    /// Whether an encoded entry claims to be in use by this owner. This does not check the entry.
    pub(crate) fn names(b: &[u8], owner: u64) -> bool {
        Self::has_kind(b) && get_u64(b, 24) == owner
    }

    /// Decodes an entry; `None` if it is damaged.
    pub fn decode(b: &[u8], addr: Addr) -> Option<TagEntry> {
        if b.len() != TAG_BYTES {
            return None;
        }
        if *b == [0; TAG_BYTES] {
            return Some(TagEntry::default());
        }
        if Self::check(b, addr)[..] != b[56..] {
            return None;
        }

        Some(TagEntry {
            version: get_version(b, [16, 48]),
            tag: Tag {
                kind: Kind::from_u8(b[44])?,
                owner: get_u64(b, 24),
                offset: get_u64(b, 32),
                birth: get_u32(b, 40),
            },
            has_data: b[45] & 1 != 0,
            lost: b[45] & 2 != 0,
            checksum: get(b, 0),
        })
    }
}

/// Digest of a block's contents. It does not depend on place and version, so it is computed once
/// per write.
pub type Digest = [u8; 32];

/// Computes the digest of a block's contents.
pub fn digest(data: &[u8]) -> Digest {
    *blake3::hash(data).as_bytes()
}

/// Computes a block's checksum from the digest of its contents. `digest` is `None` if the block has
/// no contents.
pub fn seal(
    mirror: MirrorId,
    index: u32,
    version: Version,
    tag: &Tag,
    digest: Option<&Digest>,
) -> Checksum {
    let mut b = [0; 80];
    put(&mut b, 0, &mirror.0.to_le_bytes());
    put(&mut b, 4, &index.to_le_bytes());
    put_version(&mut b, [8, 72], version);
    put(&mut b, 16, &tag.owner.to_le_bytes());
    put(&mut b, 24, &tag.offset.to_le_bytes());
    put(&mut b, 32, &tag.birth.to_le_bytes());
    b[36] = tag.kind as u8;
    b[37] = u8::from(digest.is_some());
    put(&mut b, 40, digest.unwrap_or(&[0; 32]));

    // Formats 1 and 2 have no second word of the version, and their checksums must stay valid.
    let len = if get_u64(&b, 72) == 0 { 72 } else { 80 };
    get(blake3::hash(&b[..len]).as_bytes(), 0)
}

/// Computes a block's checksum. `data` is `None` if the block has no contents.
pub fn block_checksum(
    mirror: MirrorId,
    index: u32,
    version: Version,
    tag: &Tag,
    data: Option<&[u8]>,
) -> Checksum {
    seal(mirror, index, version, tag, data.map(digest).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn label() -> Label {
        let geometry = Geometry::for_disk(100_000).unwrap();
        Label {
            cluster: [1; 16],
            uuid: [2; 16],
            features: FEATURES_KNOWN & !FEATURE_SUMMARY & !FEATURE_GROWN,
            generation: 7,
            geometry,
            salt: Salt(5),
            growth: Growth::default(),
            tail_pos: 17,
            tail_sequence: 99,
            tail_chain: [3; 16],
            clock: 1234,
            epoch: Epoch(21),
            copies: 7,
            cleared: 3,
            newest: MirrorId(5),
            may_have_foreign_blocks: false,
            is_outgrown: false,
            timeline: Timeline::default(),
            heard: Positions::default(),
            log_note: LogNote::default(),
            summary: Stored::Zones(Zones::unknown()),
            scrub: ScrubRecord::default(),
        }
    }

    #[test]
    fn areas_never_overlap() {
        for blocks in (DISK_BLOCKS_MIN..40_000)
            .step_by(7)
            .chain((1 << 20..1 << 33).step_by(123_456_789))
        {
            let g = Geometry::for_disk(blocks).unwrap();
            assert_eq!(g.bitmap_start, g.log_start + g.log_blocks);
            assert!(g.data_blocks <= g.bitmap_blocks * u64::from(BITS_PER_BLOCK));
            assert!(g.data_blocks <= g.tags_blocks * u64::from(TAGS_PER_BLOCK));
            let end = g.data_start + g.data_blocks;
            assert!(end <= blocks, "{g:?}");
            assert!(blocks - end < 4, "wasted {} of {blocks}", blocks - end);
        }

        assert_eq!(Geometry::for_disk(DISK_BLOCKS_MIN - 1), None);
        assert!(Geometry::for_disk(u64::MAX).is_some());
    }

    #[test]
    fn labels_detect_every_flipped_bit() {
        let block = label().encode();
        assert_eq!(Label::decode(&block).unwrap(), label());
        for bit in (0..BLOCK_SIZE * 8).step_by(5) {
            let mut bad = block.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Label::decode(&bad).is_err());
        }
    }

    #[test]
    fn decoding_refuses_a_tail_at_zero() {
        assert!(matches!(
            Label::decode(
                &Label {
                    tail_sequence: 0,
                    ..label()
                }
                .encode()
            ),
            Err(OpenError::LabelDamaged)
        ));
    }

    #[test]
    fn decoding_checks_label_version_and_features() {
        let with = |at: usize, value: &[u8]| {
            let mut block = label().encode().to_vec();
            put(&mut block, at, value);
            let sum = *blake3::hash(&block[..LABEL_SUM_AT]).as_bytes();
            put(&mut block, LABEL_SUM_AT, &sum);
            Label::decode(&block)
        };
        assert_eq!(
            with(8, &1u32.to_le_bytes()).unwrap(),
            label(),
            "version 1 is read"
        );
        assert!(matches!(
            with(8, &4u32.to_le_bytes()),
            Err(OpenError::Version { found: 4 })
        ));
        assert!(matches!(
            with(176, &(1u64 << 63).to_le_bytes()),
            Err(OpenError::Features { unknown }) if unknown == 1 << 63
        ));
    }

    #[test]
    fn entries_detect_damage_and_misplacement() {
        let e = TagEntry {
            version: Version::new(Epoch(u64::MAX / 7), u64::MAX / 11),
            tag: Tag {
                kind: Kind::Data,
                owner: 1,
                offset: 2,
                birth: 3,
            },
            has_data: true,
            lost: true,
            checksum: [9; 16],
        };

        let b = e.encode(12);
        assert_eq!(TagEntry::decode(&b, 12), Some(e));
        assert_eq!(TagEntry::decode(&b, 13), None);
        assert_eq!(TagEntry::decode(&b, 1 << 32 | 12), None);

        for bit in 0..TAG_BYTES * 8 {
            let mut bad = b;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(TagEntry::decode(&bad, 12), None);
        }

        assert_eq!(
            TagEntry::decode(&[0; TAG_BYTES], 5),
            Some(TagEntry::default())
        );
    }

    #[tokio::test(start_paused = true)]
    async fn interrupted_upgrades_end_with_new_labels() {
        let in_format = |version: u32| {
            let mut block = label().encode().to_vec();
            put(&mut block, 8, &version.to_le_bytes());
            let sum = *blake3::hash(&block[..LABEL_SUM_AT]).as_bytes();
            put(&mut block, LABEL_SUM_AT, &sum);
            Bytes::from(block)
        };
        let disk = crate::testing::SimDisk::new(100_000, 1);
        for first in 1..=FORMAT_VERSION {
            disk.poke(0, in_format(first));
            disk.poke(1, in_format(2));
            legacy::upgrade_labels(&disk, &read_label(&disk).await.unwrap())
                .await
                .unwrap();
            assert!(
                [0, 1]
                    .iter()
                    .all(|at| disk.peek_durable(*at) == label().encode())
            );
        }

        disk.poke(0, in_format(FORMAT_VERSION + 1));
        assert!(matches!(
            read_label(&disk).await,
            Err(OpenError::Version { .. })
        ));
    }

    #[test]
    fn old_large_disks_keep_their_areas() {
        let geometry =
            Geometry::with_log(5 << 30, LOG_START, LOG_BLOCKS_MAX, DATA_BLOCKS_MAX_2).unwrap();
        let old = Label {
            geometry,
            summary: Stored::Zones(Zones::unknown()),
            scrub: ScrubRecord::default(),
            ..label()
        };
        assert_eq!(Label::decode(&old.encode()).unwrap(), old);
    }
}
