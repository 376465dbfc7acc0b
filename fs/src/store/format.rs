//! The on-disk format: every structure of the file system, byte by byte. `docs/internals/format.md`
//! explains how the structures relate.
//!
//! All numbers are little-endian. Each structure fills one 4 KiB block and begins with these 16
//! bytes:
//!
//! ```text
//!   0  u32  magic        one per kind of structure
//!   4  u16  version      of the format of this kind
//!   6  u8   kind         as in the block's tag
//!   7  u8   bounded      1 if a tree block stores its bound, else 0
//!   8  u64  block        its own packed block number
//! ```
//!
//! There is no checksum here: the block's tag holds it. The writing node computes it, and the
//! reading node checks it.
//!
//! Superblock: block 0 of the file system's first mirror.
//!
//! ```text
//!  16  [16] uuid
//!  32  [16] hash_key     key of the name hash
//!  48  u64  root         packed block number of the root directory's inode (block 1)
//!  56  i64  created      seconds since 1970
//!  64  [64] label        UTF-8, padded with zeros
//! 128  u64  features     one bit for each feature that a version of Pulsar must support to use
//!                        this file system
//!                        1: inodes with more than 160 bytes of inline attributes
//! ```
//!
//! A superblock with features has version 2. Versions of Pulsar that ignore the features read only
//! version 1, so they refuse it.
//!
//! Inode: the inode number is the packed number of the inode's block. The body and the tail start
//! at fixed offsets.
//!
//! ```text
//!  16  u64  generation     differs for each use of the block as an inode
//!  24  u32  mode           file type and permissions, as in `st_mode`
//!  28  u32  uid
//!  32  u32  gid
//!  36  u32  rdev
//!  40  u64  size           bytes
//!  48  u64  blocks         blocks owned, without the inode itself
//!  56  4 × (i64 s, u32 ns) atime, mtime, ctime, btime
//! 104  u64  data_version   grows with every change of the data
//! 112  u32  flags          1: old data beyond the end, 2: security.capability, 4: access list,
//!                          8: default list, 16: a repair has begun, 32: it has dropped the tree,
//!                          64: immutable, 128: append only, 256: the quota file,
//!                          512: a restore has put old contents back into its blocks,
//!                          1024: it has no name, and may have lost some of its blocks,
//!                          2048: a repair may have dropped its versions for scoped snapshots
//! 116  u32  subdirs        directories in this directory
//! 120  u16  parents        records in the tail
//! 122  u16  overflow       pointers to blocks with further parent records, in the tail
//! 124  u16  attribute_len  bytes of inline extended attributes, in the tail
//! 126  u8   body           0: none, 1: inline bytes, 2: root of a B+tree
//! 127  u8   moved          the high byte of the field at 130
//! 128  u16  body_len       bytes used, for inline bytes
//! 130  u16  moved          all snapshots up to this number cover it; 2²⁴ − 1: all snapshots do
//! 132  u32  links          all parent records, inline and overflow
//! 136  u64  attributes     first block of further extended attributes, or 0
//! 144  u64  archive        the root of its archive, or 0
//! 152  3 × u32             the numbers of snapshot points before its creation, its last change
//!                          and its removal (0 while it lives)
//! 164  u32  project
//! 168  [24] spare          the superblock's hash_key and features, or zeros
//! 192  [2048] body
//! 2240 [1856] tail:        parents × (u64 dir, u64 hash, u64 seq), overflow × u64 block,
//!                          attribute_len bytes, parents × (u8 len, name), as far as they fit
//! ```
//!
//! Only repairs need the names in the tail.
//!
//! Overflow block of parent records (kind Attribute). A change writes a new block and never
//! modifies the old one in place.
//!
//! ```text
//!  16  u64  owner          the inode
//!  24  u64  generation     of the inode
//!  32  u16  parents
//!  40  parents × (u64 dir, u64 hash, u64 seq)
//! ```
//!
//! Block of extended attributes (kind Attribute). `ops::xattr` describes its contents from byte 40
//! on.
//!
//! ```text
//!  16  u64  owner          the inode
//!  24  u64  generation     of the inode
//!  32  u64  next           next block of the chain, or 0
//!  40  contents
//! ```
//!
//! Tree block (kind Directory, Extents or Archive): a header, then a node. The root node has no
//! tree block: it is the inode's body. Only an archive has its root in a tree block, with the size
//! of a body.
//!
//! ```text
//!  16  u64  owner          the inode
//!  24  u64  generation     of the inode
//!  32  u64  low            lowest key of the node's range when its contents last changed
//!                          (the tag's offset)
//!  40  node
//!
//! node:
//!   0  u8   level          0: leaf
//!   2  u16  count          slots
//!   4  u16  heap           lowest used byte of the heap, which grows down from the end
//!   6  u16  live           bytes of the heap in use
//!   8  u64  aux            directories: the counter of sequence numbers
//!  16  count × (u64 key, u16 offset, u16 len), keys ascending
//!      u64  bound          only if `bounded`: the first key after the node's range
//! ```
//!
//! The values of a leaf are extents ([`ExtentRecord`]) or directory entries (`directory`). The
//! value of a slot in an inner node is a packed block number. The child in that block holds the
//! keys from the slot's key on. A crash in the middle of a split can leave keys in a node that lie
//! outside the range that its parent gives it. Readers ignore them.
//!
//! Excludes: how the structures work together (`inode`, `btree`, `directory`).

use crate::error::{FsError, Result};
use cluster::{BLOCK_SIZE, BlockNo};
use std::ops::RangeInclusive;

/// Version of all structures, except a superblock with features.
pub const VERSION: u16 = 1;
/// Version of a superblock with features.
const VERSION_FEATURES: u16 = 2;
/// Versions of structures that this code reads.
const VERSIONS_READ: RangeInclusive<u16> = VERSION..=VERSION_FEATURES;
/// Feature: inodes can have more than [`ATTRIBUTES_ALWAYS`] bytes of inline attributes.
pub const FEATURE_LONG_ATTRIBUTES: u64 = 1;
/// Features of file systems that this code supports. New file systems have all of them.
pub const FEATURES_KNOWN: u64 = FEATURE_LONG_ATTRIBUTES;

/// Magic numbers, by kind of structure.
pub mod magic {
    /// Superblock.
    pub const SUPER: u32 = u32::from_le_bytes(*b"PLSR");
    /// Block of an inode.
    pub const INODE: u32 = u32::from_le_bytes(*b"PINO");
    /// Block of a tree.
    pub const TREE: u32 = u32::from_le_bytes(*b"PTRE");
    /// Overflow block of parent records.
    pub const PARENTS: u32 = u32::from_le_bytes(*b"PPAR");
    /// Extended attributes.
    pub const ATTRIBUTES: u32 = u32::from_le_bytes(*b"PATT");
}

/// Size of the header that every structure begins with.
pub const HEADER_LEN: usize = 16;
/// Offset of an inode's body.
pub const BODY_AT: usize = 192;
/// Size of an inode's body, and so the limit for the inline contents of a file or symlink.
pub const BODY_LEN: usize = 2048;
/// Offset of an inode's tail.
pub const TAIL_AT: usize = BODY_AT + BODY_LEN;
/// Size of an inode's tail.
pub const TAIL_LEN: usize = BLOCK_SIZE - TAIL_AT;
/// Size of a parent record.
pub const PARENT_LEN: usize = 24;
/// Maximum number of parent records in the tail. Long attributes leave space for fewer.
pub const PARENTS_INLINE: usize = 60;
/// Maximum number of overflow blocks of one inode.
pub const OVERFLOW_MAX: usize = 32;
/// Bytes of inline extended attributes that every inode has space for.
pub const ATTRIBUTES_ALWAYS: usize = TAIL_LEN - PARENTS_INLINE * PARENT_LEN - OVERFLOW_MAX * 8;
/// Offset of the records in an overflow block.
pub const OVERFLOW_AT: usize = 40;
/// Number of parent records that fit in an overflow block.
pub const OVERFLOW_PARENTS: usize = (BLOCK_SIZE - OVERFLOW_AT) / PARENT_LEN;
/// Maximum number of names of one inode.
pub const LINKS_MAX: usize = PARENTS_INLINE + OVERFLOW_MAX * OVERFLOW_PARENTS;
/// Offset of the pointer to the next block in a chain of extended attributes.
pub const ATTRIBUTES_NEXT_AT: usize = 32;
/// Offset of the contents in a block of extended attributes.
pub const ATTRIBUTES_AT: usize = 40;
/// Maximum number of blocks with extended attributes of one inode.
pub const ATTRIBUTE_BLOCKS_MAX: usize = 64;
/// Offset of the node in a tree block.
pub const NODE_AT: usize = 40;
/// The byte of a tree block that says whether its node stores a bound.
pub const BOUNDED_AT: usize = 7;
/// Size of a node in a tree block.
pub const NODE_LEN: usize = BLOCK_SIZE - NODE_AT;
/// Maximum length of a name, in bytes.
pub const NAME_MAX: usize = 255;
/// Maximum length of a symbolic link's target, in bytes.
pub const TARGET_MAX: usize = 4095;
/// Maximum size of a file, in bytes: the largest `off_t`.
pub const FILE_SIZE_MAX: u64 = i64::MAX as u64;

const _: () = assert!(ATTRIBUTES_ALWAYS >= 128, "a short access list should fit");
const _: () = assert!(TAIL_AT + TAIL_LEN == BLOCK_SIZE);

/// Reads a `u16`. Returns 0 beyond the end.
#[inline(always)]
pub fn get_u16(bytes: &[u8], at: usize) -> u16 {
    bytes
        .get(at..at + 2)
        .and_then(|b| b.try_into().ok())
        .map_or(0, u16::from_le_bytes)
}

/// Reads a `u32`. Returns 0 beyond the end.
#[inline(always)]
pub fn get_u32(bytes: &[u8], at: usize) -> u32 {
    bytes
        .get(at..at + 4)
        .and_then(|b| b.try_into().ok())
        .map_or(0, u32::from_le_bytes)
}

/// Reads a `u64`. Returns 0 beyond the end.
#[inline(always)]
pub fn get_u64(bytes: &[u8], at: usize) -> u64 {
    bytes
        .get(at..at + 8)
        .and_then(|b| b.try_into().ok())
        .map_or(0, u64::from_le_bytes)
}

/// Writes a `u16`. The caller must stay within the bounds.
#[inline(always)]
pub fn put_u16(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_le_bytes());
}

/// Writes a `u32`. The caller must stay within the bounds.
#[inline(always)]
pub fn put_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

/// Writes a `u64`. The caller must stay within the bounds.
#[inline(always)]
pub fn put_u64(bytes: &mut [u8], at: usize, value: u64) {
    bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

/// Writes the header of a structure.
pub fn put_header(bytes: &mut [u8], magic: u32, kind: sld::Kind, block: BlockNo) {
    put_u32(bytes, 0, magic);
    put_u16(bytes, 4, VERSION);
    bytes[6] = kind as u8;
    bytes[7] = 0;
    put_u64(bytes, 8, block.pack());
}

/// Checks the header of a structure.
///
/// # Errors
/// `TooNew` if the version is higher than this code reads; `Corrupt` if the length, magic, version
/// or own address is wrong.
pub fn check_header(bytes: &[u8], magic: u32, block: BlockNo) -> Result<()> {
    if bytes.len() != BLOCK_SIZE {
        return Err(FsError::corrupt(block, "not a whole block"));
    }
    if get_u32(bytes, 0) != magic {
        return Err(FsError::corrupt(block, "wrong magic number"));
    }

    if get_u64(bytes, 8) != block.pack() {
        return Err(FsError::corrupt(
            block,
            "the header has the wrong block number",
        ));
    }

    let version = get_u16(bytes, 4);
    if version > *VERSIONS_READ.end() {
        return Err(FsError::TooNew(format!(
            "version {version} of the format in block {block}"
        )));
    }
    if !VERSIONS_READ.contains(&version) {
        return Err(FsError::corrupt(block, "unknown version of the format"));
    }
    Ok(())
}

/// A point in time.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Time {
    /// Seconds since 1970; may be negative.
    pub seconds: i64,
    /// Nanoseconds in the second, below 10⁹.
    pub nanos: u32,
}

impl Time {
    /// Nanoseconds since 1970. Earlier times give 0.
    pub fn as_nanos(self) -> u64 {
        u64::try_from(self.seconds)
            .unwrap_or(0)
            .saturating_mul(1_000_000_000)
            .saturating_add(u64::from(self.nanos))
    }

    /// The inverse of [`Time::as_nanos`].
    pub fn from_nanos(nanos: u64) -> Self {
        Time {
            seconds: (nanos / 1_000_000_000) as i64,
            nanos: (nanos % 1_000_000_000) as u32,
        }
    }
}

/// Offset of the superblock's spare in the root inode.
pub const SPARE_AT: usize = 168;
/// Length of the superblock's spare.
pub const SPARE_LEN: usize = 24;

/// The first block of a file system, with its identity, root and features.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Superblock {
    /// Identity of the file system.
    pub uuid: [u8; 16],
    /// Key of the name hash.
    pub hash_key: [u8; 16],
    /// Packed block number of the root directory's inode.
    pub root: u64,
    /// When the file system was made, in seconds since 1970.
    pub created: i64,
    /// Label of the file system. Bytes beyond 64 are cut off.
    pub label: String,
    /// Features that a version of Pulsar must support to use the file system ([`FEATURES_KNOWN`]).
    pub features: u64,
}

impl Superblock {
    /// The fields that a mount needs. Inodes keep them as well.
    pub fn spare(&self) -> [u8; SPARE_LEN] {
        let mut spare = [0; SPARE_LEN];
        spare[..16].copy_from_slice(&self.hash_key);
        put_u64(&mut spare, 16, self.features);
        spare
    }

    /// Builds a stand-in from an inode's spare. Returns `None` if the spare is empty, or has
    /// unknown features.
    pub fn from_spare(root: u64, spare: &[u8; SPARE_LEN]) -> Option<Superblock> {
        let hash_key = *spare.first_chunk()?;
        let features = get_u64(spare, 16);
        let is_usable = *spare != [0; SPARE_LEN] && features & !FEATURES_KNOWN == 0;
        is_usable.then(|| Superblock {
            hash_key,
            root,
            features,
            ..Superblock::default()
        })
    }

    /// Encodes the superblock as the contents of `block`.
    pub fn encode(&self, block: BlockNo) -> Vec<u8> {
        let mut bytes = vec![0; BLOCK_SIZE];
        put_header(&mut bytes, magic::SUPER, sld::Kind::Super, block);
        bytes[16..32].copy_from_slice(&self.uuid);
        bytes[32..48].copy_from_slice(&self.hash_key);
        put_u64(&mut bytes, 48, self.root);
        put_u64(&mut bytes, 56, self.created as u64);

        let label = self.label.as_bytes();
        let len = label.len().min(64);
        bytes[64..64 + len].copy_from_slice(&label[..len]);
        if self.features != 0 {
            put_u16(&mut bytes, 4, VERSION_FEATURES);
            put_u64(&mut bytes, 128, self.features);
        }
        bytes
    }

    /// Decodes a superblock.
    ///
    /// # Errors
    /// `TooNew` if it has features or a version that this code does not know; `Corrupt` if the
    /// block is not a superblock.
    pub fn decode(bytes: &[u8], block: BlockNo) -> Result<Superblock> {
        check_header(bytes, magic::SUPER, block)?;
        let features = get_u64(bytes, 128);
        let unknown: Vec<String> = (0..u64::BITS)
            .filter(|bit| (features & !FEATURES_KNOWN) >> bit & 1 == 1)
            .map(|bit| bit.to_string())
            .collect();
        if !unknown.is_empty() {
            return Err(FsError::TooNew(format!("feature {}", unknown.join(", "))));
        }

        let array = |at: usize| -> [u8; 16] { bytes[at..at + 16].try_into().unwrap_or_default() };
        let label = bytes[64..128].split(|b| *b == 0).next().unwrap_or_default();
        Ok(Superblock {
            uuid: array(16),
            hash_key: array(32),
            root: get_u64(bytes, 48),
            created: get_u64(bytes, 56) as i64,
            label: String::from_utf8_lossy(label).into_owned(),
            features,
        })
    }
}

/// A run of a file's blocks on the disk. In the file's tree it is the value whose key is the run's
/// first block within the file. Encoded in 16 bytes: `u64` packed first block, `u32` length in
/// blocks, `u32` flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtentRecord {
    /// First block on the disk.
    pub start: BlockNo,
    /// Length in blocks, at least 1.
    pub len: u32,
    /// [`ExtentRecord::UNWRITTEN`] or 0.
    pub flags: u32,
}

impl ExtentRecord {
    /// Size of an encoded record.
    pub const LEN: usize = 16;
    /// Flag: the blocks are reserved but read as zeros.
    pub const UNWRITTEN: u32 = 1;

    /// Encodes the record.
    pub fn encode(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        put_u64(&mut bytes, 0, self.start.pack());
        put_u32(&mut bytes, 8, self.len);
        put_u32(&mut bytes, 12, self.flags);
        bytes
    }

    /// Decodes a record. Returns `None` if the length of `bytes` is wrong or the run is impossible.
    pub fn decode(bytes: &[u8]) -> Option<ExtentRecord> {
        if bytes.len() != Self::LEN {
            return None;
        }
        let start = BlockNo::unpack(get_u64(bytes, 0));
        let len = get_u32(bytes, 8);
        (len > 0 && start.index.checked_add(len).is_some()).then(|| ExtentRecord {
            start,
            len,
            flags: get_u32(bytes, 12),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::MirrorId;

    #[test]
    fn superblock_and_extents_round_trip() {
        let block = BlockNo::new(MirrorId(1), 0);
        let superblock = Superblock {
            uuid: [7; 16],
            hash_key: [9; 16],
            root: (1 << 32) + 1,
            created: -3,
            label: "häuser".to_owned(),
            features: 0,
        };
        let bytes = superblock.encode(block);
        assert_eq!(Superblock::decode(&bytes, block).unwrap(), superblock);
        assert!(Superblock::decode(&bytes, BlockNo::new(MirrorId(1), 1)).is_err());
        assert!(Superblock::decode(&bytes[1..], block).is_err());

        let extent = ExtentRecord {
            start: BlockNo::new(MirrorId(2), 77),
            len: 3,
            flags: ExtentRecord::UNWRITTEN,
        };
        assert_eq!(ExtentRecord::decode(&extent.encode()), Some(extent));
        assert_eq!(ExtentRecord::decode(&[0; 16]), None);
    }

    #[test]
    fn errors_name_unknown_features_and_versions() {
        let block = BlockNo::new(MirrorId(1), 0);
        let superblock = Superblock {
            uuid: [7; 16],
            hash_key: [9; 16],
            root: (1 << 32) + 1,
            created: 0,
            label: String::new(),
            features: 1 << 40 | 1 << 63,
        };
        let bytes = superblock.encode(block);
        assert_eq!(
            get_u16(&bytes, 4),
            2,
            "versions that do not look at features must refuse it, too"
        );

        let refused = Superblock::decode(&bytes, block).unwrap_err();
        assert!(refused.to_string().contains("feature 40, 63"), "{refused}");
        let mut bytes = Superblock {
            features: 0,
            ..superblock
        }
        .encode(block);
        assert_eq!(get_u16(&bytes, 4), 1, "older versions can still read it");

        put_u16(&mut bytes, 4, 4);
        let decoded = Superblock::decode(&bytes, block);
        assert!(matches!(decoded, Err(FsError::TooNew(what)) if what.contains("version 4")));

        put_u16(&mut bytes, 4, 0);
        assert!(matches!(
            Superblock::decode(&bytes, block),
            Err(FsError::Corrupt { .. })
        ));
    }
}
