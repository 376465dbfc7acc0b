//! An inode in memory: its attributes, its parent records, and a body with small contents or the
//! root of a tree.
//!
//! Invariants:
//! - `links` is the number of parent records. An inode without any is an orphan: it lives only
//!   while some node has it open.
//! - A directory has exactly one parent record. The root's record names the root itself. A crash
//!   during an exchange of directories can leave a second record, and at most one of the two makes
//!   a name. The other one is dropped when the directory is moved or removed, or when the collector
//!   finds it.
//! - One inode fills one block, which is written as a whole. So a change of its parent records is
//!   atomic.
//!
//! Excludes: the meaning of the body of a directory or file (`directory`, `extent`).

mod stored;

pub(crate) use stored::StoredInode;

use super::btree::{Node, Rooted};
use super::format::{
    ATTRIBUTES_ALWAYS, BODY_AT, BODY_LEN, FEATURE_LONG_ATTRIBUTES, HEADER_LEN, NAME_MAX,
    OVERFLOW_MAX, PARENT_LEN, SPARE_AT, SPARE_LEN, TAIL_AT, TAIL_LEN, Time, get_u16, get_u32,
    get_u64, magic, put_header, put_u16, put_u32, put_u64,
};
use super::transaction::Transaction;
use crate::charges::Payer;
use crate::error::{FsError, Result};
use bytes::Bytes;
use cluster::config::{InodePlace, SnapshotPoint};
use cluster::{BLOCK_SIZE, BlockNo};
use nix::libc;
use serde::{Deserialize, Serialize};
use sld::{After, Content, Kind, ObjectId, Tag, Write, WriteClass, WriteId};
use std::fmt;

/// The offsets of the fields within an inode's block. `format` describes them.
mod offset {
    pub(super) const MODE: usize = 24;
    pub(super) const UID: usize = 28;
    pub(super) const GID: usize = 32;
    pub(super) const RDEV: usize = 36;
    pub(super) const SIZE: usize = 40;
    pub(super) const BLOCKS: usize = 48;
    pub(super) const ATIME: usize = 56;
    pub(super) const MTIME: usize = 68;
    pub(super) const CTIME: usize = 80;
    pub(super) const BTIME: usize = 92;
    pub(super) const DATA_VERSION: usize = 104;
    pub(super) const FLAGS: usize = 112;
    pub(super) const SUBDIRS: usize = 116;
    pub(super) const PARENTS: usize = 120;
    pub(super) const OVERFLOW: usize = 122;
    pub(super) const ATTRIBUTE_LEN: usize = 124;
    pub(super) const BODY_KIND: usize = 126;
    pub(super) const MOVED_HIGH: usize = 127;
    pub(super) const BODY_LEN: usize = 128;
    pub(super) const MOVED_LOW: usize = 130;
    pub(super) const LINKS: usize = 132;
    pub(super) const ATTRIBUTE_BLOCK: usize = 136;
    pub(super) const ARCHIVE: usize = 144;
    pub(super) const BORN: usize = 152;
    pub(super) const SINCE: usize = 156;
    pub(super) const UNTIL: usize = 160;
    pub(super) const PROJECT: usize = 164;
}

/// An inode's number: the packed number of its block.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ino(pub u64);

impl Ino {
    /// The inode's block.
    pub const fn block(self) -> BlockNo {
        BlockNo::unpack(self.0)
    }

    /// The object whose token protects the inode.
    pub const fn object(self) -> ObjectId {
        ObjectId::Inode(self.0)
    }
}

impl fmt::Display for Ino {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "inode {}", self.block())
    }
}

/// Type of an inode. Its number is that of the type bits in a mode, shifted right by 12.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum FileKind {
    /// Named pipe.
    Fifo = 1,
    /// Character device.
    CharDevice = 2,
    /// Directory.
    Directory = 4,
    /// Block device.
    BlockDevice = 6,
    /// Regular file.
    File = 8,
    /// Symbolic link.
    Symlink = 10,
    /// Socket.
    Socket = 12,
}

impl FileKind {
    /// Gets the type from the type bits of a mode.
    pub fn of_mode(mode: u32) -> Option<FileKind> {
        Self::from_number(((mode & libc::S_IFMT) >> 12) as u8)
    }

    /// Gets the type from the number that directory entries store.
    pub fn from_number(number: u8) -> Option<FileKind> {
        Some(match number {
            1 => FileKind::Fifo,
            2 => FileKind::CharDevice,
            4 => FileKind::Directory,
            6 => FileKind::BlockDevice,
            8 => FileKind::File,
            10 => FileKind::Symlink,
            12 => FileKind::Socket,
            _ => return None,
        })
    }

    /// The type bits of a mode.
    pub fn mode_bits(self) -> u32 {
        (self as u32) << 12
    }
}

/// Parent records that always fit in the inode's own block. An exchange gives a directory up to
/// three for a moment.
const RECORDS_ALWAYS: usize = 4;

/// Flag in [`Inode::flags`]: the inode has the attribute `security.capability`.
pub const HAS_CAPABILITY: u32 = 2;
/// Flag in [`Inode::flags`]: the inode has an access list.
pub const HAS_ACCESS_ACL: u32 = 4;
/// Flag in [`Inode::flags`]: the inode has a default list.
pub const HAS_DEFAULT_ACL: u32 = 8;
/// Flag in [`Inode::flags`]: a repair has not restored all names of the directory, or all extents
/// of the file, yet.
pub const MENDED: u32 = 16;
/// Flag in [`Inode::flags`], only with [`MENDED`]: the file's old tree is gone, so only the tags
/// know all its blocks.
pub const EMPTIED: u32 = 32;
/// Flag in [`Inode::flags`]: `chattr +i`.
pub const IMMUTABLE: u32 = 64;
/// Flag in [`Inode::flags`]: `chattr +a`.
pub const APPEND_ONLY: u32 = 128;
/// Flag in [`Inode::flags`]: the inode has the accounts of the quotas, and no name.
pub const QUOTA_FILE: u32 = 256;
/// Flag in [`Inode::flags`]: a restore has put old contents back into blocks of the file, and older
/// snapshots may read them there.
pub const RETURNED: u32 = 512;
/// Flag in [`Inode::flags`]: the file has no name, and may have lost some of its blocks. Nothing
/// may open it any more.
pub const PARTLY_FREED: u32 = 1024;
/// Flag in [`Inode::flags`]: a repair has replaced the inode or dropped its archive, while scoped
/// snapshots existed. So a missing old version does not prove that a snapshot never had the inode.
pub const LOST_PAST: u32 = 2048;
/// Flag in [`Inode::flags`], only with [`QUOTA_FILE`]: a repair has dropped the root's limit.
pub const LOST_ROOT_LIMIT: u32 = 1 << 28;
/// Like [`LOST_ROOT_LIMIT`], for limits of directories.
pub const LOST_DIRECTORY_LIMITS: u32 = 1 << 29;
/// Like [`LOST_ROOT_LIMIT`], for limits of users.
pub const LOST_USER_LIMITS: u32 = 1 << 30;
/// Like [`LOST_ROOT_LIMIT`], for limits of groups.
pub const LOST_GROUP_LIMITS: u32 = 1 << 31;

/// The highest value of [`Age::moved`] on the disk. It stands for [`InodePlace::STRAY`].
const MOVED_MAX: u32 = (1 << 24) - 1;

/// An inode's place among the snapshots. Each commit sets it, whatever the operation has in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Age {
    /// The root of its archive.
    pub archive: Option<BlockNo>,
    /// The number of snapshot points before its creation.
    pub born: SnapshotPoint,
    /// The number of snapshot points before its last change.
    pub since: SnapshotPoint,
    /// The number of snapshot points before its removal, if only snapshots need it.
    pub until: Option<SnapshotPoint>,
    /// See [`InodePlace::moved`]. An operation can raise it, but never lower it.
    pub moved: SnapshotPoint,
}

impl Age {
    /// Reads the age from an inode's block.
    pub(crate) fn of(bytes: &[u8]) -> Age {
        let moved_high = u32::from(bytes[offset::MOVED_HIGH]) << u16::BITS;
        Age {
            moved: match moved_high | u32::from(get_u16(bytes, offset::MOVED_LOW)) {
                MOVED_MAX => InodePlace::STRAY,
                moved => SnapshotPoint(moved),
            },
            archive: Some(get_u64(bytes, offset::ARCHIVE))
                .filter(|root| *root != 0)
                .map(BlockNo::unpack),
            born: SnapshotPoint(get_u32(bytes, offset::BORN)),
            since: SnapshotPoint(get_u32(bytes, offset::SINCE)),
            until: Some(SnapshotPoint(get_u32(bytes, offset::UNTIL))).filter(|until| until.0 != 0),
        }
    }

    fn put(self, bytes: &mut [u8]) {
        put_u64(
            bytes,
            offset::ARCHIVE,
            self.archive.map_or(0, BlockNo::pack),
        );
        put_u32(bytes, offset::BORN, self.born.0);
        put_u32(bytes, offset::SINCE, self.since.0);
        put_u32(bytes, offset::UNTIL, self.until.unwrap_or_default().0);

        let moved = self.moved.0.min(MOVED_MAX);
        bytes[offset::MOVED_HIGH] = (moved >> u16::BITS) as u8;
        put_u16(bytes, offset::MOVED_LOW, moved as u16);
    }

    /// An inode's block with this age.
    pub(crate) fn stamp(self, block: &Bytes) -> Bytes {
        if Age::of(block) == self {
            return block.clone();
        }
        let mut bytes = block.to_vec();
        self.put(&mut bytes);
        bytes.into()
    }

    /// The kind in the tag of the inode's block.
    pub(crate) fn kind(self) -> Kind {
        if self.until.is_some() {
            Kind::Removed
        } else {
            Kind::Inode
        }
    }
}

impl Payer {
    /// Reads the payer from an inode's block, with the number of blocks that the inode costs.
    pub(crate) fn of(bytes: &[u8]) -> Option<(Payer, u64)> {
        let payer = Payer {
            project: get_u32(bytes, offset::PROJECT),
            uid: get_u32(bytes, offset::UID),
            gid: get_u32(bytes, offset::GID),
        };
        let is_charged = Inode::looks_like_one(bytes)
            && Age::of(bytes).until.is_none()
            && Inode::flags_in(bytes) & QUOTA_FILE == 0;
        is_charged.then(|| (payer, get_u64(bytes, offset::BLOCKS).min(BLOCKS_MAX) + 1))
    }
}

/// Reads from an inode's block which snapshots cover it.
pub(crate) fn place_in(bytes: &[u8], ino: Ino) -> InodePlace {
    InodePlace {
        ino: ino.0,
        project: get_u32(bytes, offset::PROJECT),
        moved: Age::of(bytes).moved,
    }
}

/// A damaged count of blocks must not overflow when it is turned into bytes.
const BLOCKS_MAX: u64 = i64::MAX as u64 / BLOCK_SIZE as u64;

/// Whether snapshots can tell two blocks of an inode apart. No snapshot freezes the access time,
/// and only a count reads the project.
pub(crate) fn differs_for_snapshots(a: &[u8], b: &[u8], is_counting: bool) -> bool {
    let differs = |from: usize, to: usize| a[from..to] != b[from..to];
    differs(0, offset::ATIME)
        || differs(offset::MTIME, offset::PROJECT)
        || a[SPARE_AT..] != b[SPARE_AT..]
        || is_counting && differs(offset::PROJECT, SPARE_AT)
}

/// An inode's own record of one of its names. A directory entry is valid only if its inode has the
/// matching record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Parent {
    /// Number of the directory's inode.
    pub dir: u64,
    /// Hash of the name.
    pub hash: u64,
    /// Sequence number of the entry, unique per directory and hash.
    pub seq: u64,
}

impl Parent {
    pub(crate) fn get(bytes: &[u8], at: usize) -> Parent {
        Parent {
            dir: get_u64(bytes, at),
            hash: get_u64(bytes, at + 8),
            seq: get_u64(bytes, at + 16),
        }
    }

    pub(crate) fn put(&self, bytes: &mut [u8], at: usize) {
        put_u64(bytes, at, self.dir);
        put_u64(bytes, at + 8, self.hash);
        put_u64(bytes, at + 16, self.seq);
    }
}

/// Contents of an inode's body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Nothing, for devices, pipes and sockets.
    None,
    /// The contents of a small file, or a symbolic link's target; at most `BODY_LEN` bytes.
    Inline(Bytes),
    /// The root of a tree: entries of a directory, extents of a file, or pieces of a long link
    /// target.
    Tree(Node),
}

impl Body {
    fn inline_bytes(&self) -> usize {
        match self {
            Body::Inline(bytes) => bytes.len(),
            Body::None | Body::Tree(_) => 0,
        }
    }
}

/// The decoded contents of an inode block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inode {
    /// Inode number.
    pub ino: Ino,
    /// Changes each time the block is reused for an inode.
    pub generation: u64,
    /// File type and permissions, as in `st_mode`.
    pub mode: u32,
    /// User id of the owner.
    pub uid: u32,
    /// Id of the owning group.
    pub gid: u32,
    /// Device number, for devices.
    pub rdev: u32,
    /// Size in bytes.
    pub size: u64,
    /// Number of blocks that the inode owns besides its own: data, tree, attributes, overflow.
    pub blocks: u64,
    /// Last access.
    pub atime: Time,
    /// Last change of the data.
    pub mtime: Time,
    /// Last change of the inode.
    pub ctime: Time,
    /// Creation time.
    pub btime: Time,
    /// Grows with every change of the data.
    pub data_version: u64,
    /// [`crate::store::extent::RESIDUE`], [`HAS_CAPABILITY`], [`HAS_ACCESS_ACL`],
    /// [`HAS_DEFAULT_ACL`], and those after it.
    pub flags: u32,
    /// Number of directories in this directory. After a crash it can be too high, but never too
    /// low.
    pub subdirs: u32,
    /// Total number of parent records, including those in overflow blocks.
    pub links: u32,
    /// Parent records in the inode's own block. The others are in the overflow blocks.
    pub parents: Vec<Parent>,
    /// Names for the records in `parents`, with their hashes. Only repairs need them, when the
    /// directory is damaged. An inode keeps those that fit.
    pub names: Vec<(u64, Bytes)>,
    /// Overflow blocks of parent records (packed numbers).
    pub overflow: Vec<u64>,
    /// First block of further extended attributes, or 0.
    pub attribute_block: u64,
    /// Its place among the snapshots.
    pub age: Age,
    /// The project that pays for it. 0 is the whole file system.
    pub project: u32,
    /// [`crate::store::format::Superblock::spare`], or zeros.
    pub spare: [u8; SPARE_LEN],
    /// Inline extended attributes, at most `attributes_space` bytes when they were set.
    pub attributes_inline: Bytes,
    /// Contents of the body.
    pub body: Body,
}

/// The attributes that `stat` reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// Inode number.
    pub ino: Ino,
    /// Generation of the inode.
    pub generation: u64,
    /// Type of the inode.
    pub kind: FileKind,
    /// Type and permission bits.
    pub mode: u32,
    /// Link count. A directory has 2 and one more for each directory in it, or 0 after its removal.
    pub nlink: u32,
    /// User id of the owner.
    pub uid: u32,
    /// Id of the owning group.
    pub gid: u32,
    /// Device number.
    pub rdev: u32,
    /// Size in bytes.
    pub size: u64,
    /// Space for the contents, in units of 512 bytes (`st_blocks`).
    pub blocks512: u64,
    /// Last access.
    pub atime: Time,
    /// Last change of the data.
    pub mtime: Time,
    /// Last change of the inode.
    pub ctime: Time,
    /// Creation time.
    pub btime: Time,
    /// Grows with every change of the data.
    pub data_version: u64,
    /// The bits of the mode that the access list withholds from some users. See
    /// [`crate::acl::Acl::withheld`].
    #[serde(skip)]
    pub withheld: u16,
}

/// See [`Attributes::withheld`]. A list that lies outside the inode's block would cost a read, so
/// it counts as withholding everything.
fn withheld(flags: u32, owner: u32, inline: impl FnOnce() -> Bytes) -> u16 {
    if flags & HAS_ACCESS_ACL == 0 {
        return 0;
    }
    let list = super::xattr_records::access_list_in(&inline());
    list.map_or(crate::acl::GROUP_AND_OTHERS, |list| list.withheld(owner))
}

/// The fields of an inode from which `stat` derives its links and sizes.
struct Counts {
    is_directory: bool,
    links: u32,
    subdirs: u32,
    size: u64,
    blocks: u64,
    /// The length of the contents inside the inode.
    inline_bytes: usize,
}

impl Counts {
    fn nlink(&self) -> u32 {
        if self.is_directory && self.links > 0 {
            self.subdirs.saturating_add(2)
        } else {
            self.links
        }
    }

    fn size(&self) -> u64 {
        if self.is_directory {
            (self.blocks + 1) * BLOCK_SIZE as u64
        } else {
            self.size
        }
    }

    /// Space for the contents, as `st_blocks` counts it. As on other file systems, the inode's own
    /// block is left out. Programs treat a file as sparse if its blocks hold fewer bytes than its
    /// size. Contents inside the inode count by their length, since programs treat a file without
    /// blocks as empty. For a directory, the block with the root of its tree counts.
    fn blocks512(&self) -> u64 {
        let inside = if self.is_directory {
            BLOCK_SIZE
        } else {
            self.inline_bytes
        };
        self.blocks * (BLOCK_SIZE as u64 / 512) + inside.div_ceil(512) as u64
    }
}

impl Inode {
    /// Creates an inode without names. A directory gets an empty tree, a file or link gets an empty
    /// body. The counter of a directory's tree starts at the generation, so that a reused block
    /// never repeats a sequence number.
    pub fn new(ino: Ino, generation: u64, mode: u32, uid: u32, gid: u32, now: Time) -> Inode {
        let body = match FileKind::of_mode(mode) {
            Some(FileKind::Directory) => {
                let mut root = Node::empty(0, BODY_LEN);
                root.set_aux(generation);
                Body::Tree(root)
            }
            Some(FileKind::File | FileKind::Symlink) => Body::Inline(Bytes::new()),
            _ => Body::None,
        };
        Inode {
            ino,
            generation,
            mode,
            uid,
            gid,
            rdev: 0,
            size: 0,
            blocks: 0,
            atime: now,
            mtime: now,
            ctime: now,
            btime: now,
            data_version: 1,
            flags: 0,
            subdirs: 0,
            links: 0,
            parents: Vec::new(),
            names: Vec::new(),
            overflow: Vec::new(),
            attribute_block: 0,
            age: Age::default(),
            project: 0,
            spare: [0; SPARE_LEN],
            attributes_inline: Bytes::new(),
            body,
        }
    }

    /// Type of the inode.
    pub fn kind(&self) -> FileKind {
        FileKind::of_mode(self.mode).unwrap_or(FileKind::File)
    }

    /// Whether the inode is a directory.
    pub fn is_directory(&self) -> bool {
        self.kind() == FileKind::Directory
    }

    /// The facts that decide which snapshots cover it.
    pub(crate) fn place(&self) -> InodePlace {
        InodePlace {
            ino: self.ino.0,
            project: self.project,
            moved: self.age.moved,
        }
    }

    /// Moves a file into the project of one of its names. Its other names make it a stray.
    pub(crate) fn join_project(&mut self, project: u32) {
        if self.project != project && self.links > 1 {
            self.age.moved = InodePlace::STRAY;
        }
        self.project = project;
    }

    /// Fails while a repair has not restored all its names or blocks.
    pub(crate) fn require_repaired(&self) -> Result<()> {
        if self.flags & MENDED != 0 {
            let what = "its repair is unfinished";
            return Err(FsError::corrupt(self.ino.block(), what));
        }
        Ok(())
    }

    /// Whether the inode has no name left.
    pub fn is_orphan(&self) -> bool {
        self.links == 0
    }

    /// The object whose token protects the inode.
    pub fn object(&self) -> ObjectId {
        self.ino.object()
    }

    /// The attributes that `stat` reports.
    pub fn attributes(&self) -> Attributes {
        let counts = Counts {
            is_directory: self.is_directory(),
            links: self.links,
            subdirs: self.subdirs,
            size: self.size,
            blocks: self.blocks,
            inline_bytes: self.body.inline_bytes(),
        };
        Attributes {
            ino: self.ino,
            generation: self.generation,
            kind: self.kind(),
            mode: self.mode,
            nlink: counts.nlink(),
            uid: self.uid,
            gid: self.gid,
            rdev: self.rdev,
            size: counts.size(),
            blocks512: counts.blocks512(),
            atime: self.atime,
            mtime: self.mtime,
            ctime: self.ctime,
            btime: self.btime,
            data_version: self.data_version,
            withheld: withheld(self.flags, self.uid, || self.attributes_inline.clone()),
        }
    }

    /// Clears the set-user-id and set-group-id bits. Without group execution, set-group-id stands
    /// for mandatory locking instead. It then stays if the caller is in the file's group or has the
    /// privilege to act for any group.
    pub(crate) fn kill_set_ids(&mut self, is_in_group: impl FnOnce(u32) -> bool) {
        self.mode &= !libc::S_ISUID;
        if self.mode & libc::S_ISGID != 0
            && (self.mode & libc::S_IXGRP != 0 || !is_in_group(self.gid))
        {
            self.mode &= !libc::S_ISGID;
        }
    }

    /// Adds a parent record with its name. There must be space for the record.
    pub(crate) fn add_record(&mut self, record: Parent, name: &[u8]) {
        self.parents.push(record);
        self.links = self.links.saturating_add(1);
        if self.name_of(record).is_none() {
            self.names.push((record.hash, Bytes::copy_from_slice(name)));
        }
    }

    /// The name that goes with a parent record, if the inode has kept it.
    pub fn name_of(&self, record: Parent) -> Option<&Bytes> {
        self.names
            .iter()
            .find(|(hash, _)| *hash == record.hash)
            .map(|(_, name)| name)
    }

    /// Whether the inode has kept none of its names, although one fits.
    pub(crate) fn lacks_names(&self) -> bool {
        let used = self.parents.len() * PARENT_LEN
            + self.overflow.len() * 8
            + self.attributes_inline.len();
        self.names.is_empty() && !self.parents.is_empty() && TAIL_LEN > used + NAME_MAX
    }

    /// Drops all parent records except these. Only for directories, whose records are all in the
    /// inode's block.
    pub(crate) fn keep_records(&mut self, records: &[Parent]) {
        self.parents.retain(|record| records.contains(record));
        self.links = self.parents.len() as u32;
    }

    /// Like `keep_records` for a directory; does nothing for other inodes. A directory has one
    /// name, so any other record is left from an exchange that a crash interrupted.
    pub(crate) fn keep_records_of_directory(&mut self, records: &[Parent]) {
        if self.is_directory() {
            self.keep_records(records);
        }
    }

    /// Whether there is space for another parent record in the inode's own block. The pointers to
    /// overflow blocks always fit.
    pub fn has_space_for_record(&self) -> bool {
        TAIL_LEN
            >= (self.parents.len() + 1) * PARENT_LEN
                + OVERFLOW_MAX * 8
                + self.attributes_inline.len()
    }

    /// Space for inline attributes. Some more parent records and a name still fit.
    pub fn attributes_space(&self, features: u64) -> usize {
        if features & FEATURE_LONG_ATTRIBUTES == 0 {
            return ATTRIBUTES_ALWAYS;
        }
        let others =
            self.parents.len().max(RECORDS_ALWAYS) * PARENT_LEN + OVERFLOW_MAX * 8 + 1 + NAME_MAX;
        TAIL_LEN.saturating_sub(others).max(ATTRIBUTES_ALWAYS)
    }

    /// Whether the block has the magic number of an inode. This distinguishes a freed inode
    /// (`Stale`) from a damaged one.
    pub fn looks_like_one(bytes: &[u8]) -> bool {
        get_u32(bytes, 0) == magic::INODE
    }

    /// Reads only the flags from an inode's block.
    pub(crate) fn flags_in(bytes: &[u8]) -> u32 {
        get_u32(bytes, offset::FLAGS)
    }

    /// Decodes an inode from its block.
    ///
    /// # Errors
    /// `Stale` if the block holds no inode, or no longer; `Corrupt` if the inode's fields make no
    /// sense.
    pub fn decode(bytes: &Bytes, ino: Ino) -> Result<Inode> {
        Ok(StoredInode::new(bytes.clone(), ino)?.decode())
    }

    /// Encodes the inode as the contents of its block.
    ///
    /// # Panics
    /// If the body or the tail is longer than its area.
    pub fn encode(&self) -> Bytes {
        // The block grows part by part, so that the body's bytes are written only once.
        let mut bytes = Vec::with_capacity(BLOCK_SIZE);
        bytes.resize(BODY_AT, 0);
        put_header(&mut bytes, magic::INODE, Kind::Inode, self.ino.block());
        put_u64(&mut bytes, HEADER_LEN, self.generation);
        put_u32(&mut bytes, offset::MODE, self.mode);
        put_u32(&mut bytes, offset::UID, self.uid);
        put_u32(&mut bytes, offset::GID, self.gid);
        put_u32(&mut bytes, offset::RDEV, self.rdev);
        put_u64(&mut bytes, offset::SIZE, self.size);
        put_u64(&mut bytes, offset::BLOCKS, self.blocks);

        for (at, time) in [
            (offset::ATIME, self.atime),
            (offset::MTIME, self.mtime),
            (offset::CTIME, self.ctime),
            (offset::BTIME, self.btime),
        ] {
            put_u64(&mut bytes, at, time.seconds as u64);
            put_u32(&mut bytes, at + 8, time.nanos);
        }

        put_u64(&mut bytes, offset::DATA_VERSION, self.data_version);
        put_u32(&mut bytes, offset::FLAGS, self.flags);
        put_u32(&mut bytes, offset::SUBDIRS, self.subdirs);
        put_u32(&mut bytes, offset::LINKS, self.links);
        put_u64(&mut bytes, offset::ATTRIBUTE_BLOCK, self.attribute_block);
        self.age.put(&mut bytes);
        put_u32(&mut bytes, offset::PROJECT, self.project);
        bytes[SPARE_AT..][..SPARE_LEN].copy_from_slice(&self.spare);

        match &self.body {
            Body::None => {}
            Body::Inline(data) => {
                assert!(
                    data.len() <= BODY_LEN,
                    "{} bytes in the body of {}",
                    data.len(),
                    self.ino
                );
                bytes[offset::BODY_KIND] = 1;
                put_u16(&mut bytes, offset::BODY_LEN, data.len() as u16);
                bytes.extend_from_slice(data);
            }
            Body::Tree(root) => {
                bytes[offset::BODY_KIND] = 2;
                bytes.extend_from_slice(root.bytes());
                assert_eq!(bytes.len(), TAIL_AT, "a root fills the body");
            }
        }

        bytes.resize(BLOCK_SIZE, 0);
        self.encode_tail(&mut bytes);
        Bytes::from(bytes)
    }

    /// Encodes the parts of variable length, and their lengths.
    fn encode_tail(&self, bytes: &mut [u8]) {
        let attributes = &self.attributes_inline;
        put_u16(bytes, offset::PARENTS, self.parents.len() as u16);
        put_u16(bytes, offset::OVERFLOW, self.overflow.len() as u16);
        put_u16(bytes, offset::ATTRIBUTE_LEN, attributes.len() as u16);

        let mut at = TAIL_AT;
        for parent in &self.parents {
            parent.put(bytes, at);
            at += PARENT_LEN;
        }
        for block in &self.overflow {
            put_u64(bytes, at, *block);
            at += 8;
        }
        bytes[at..at + attributes.len()].copy_from_slice(attributes);
        at += attributes.len();

        // Only repairs need the names, so those that do not fit are left out.
        for record in &self.parents {
            let name = self.name_of(*record).map_or(&[][..], Bytes::as_ref);
            let Some(free_space) = bytes.get_mut(at..=at + name.len()) else {
                break;
            };
            free_space[0] = name.len() as u8;
            free_space[1..].copy_from_slice(name);
            at += 1 + name.len();
        }
    }

    /// The tag of a block that this inode owns.
    pub fn tag(&self, kind: Kind, offset: u64) -> Tag {
        Tag {
            kind,
            owner: self.ino.0,
            offset,
            birth: self.generation as u32,
        }
    }

    /// Writes the inode in its current state. The write comes after `after`.
    pub fn write(&self, tx: &mut Transaction<'_>, after: &[After]) -> WriteId {
        tx.push(self.write_root(after))
    }

    /// Like `write`, but the inode comes after a file's data only if `after` says so.
    pub(crate) fn write_only_after(&self, tx: &mut Transaction<'_>, after: &[After]) -> WriteId {
        tx.write(
            self.object(),
            self.ino.block(),
            self.encode(),
            self.tag(self.age.kind(), 0),
            after,
        )
    }

    /// Whether no entry needs to lead to the inode, and no removal frees it.
    pub(crate) fn is_quota_file(&self) -> bool {
        self.flags & QUOTA_FILE != 0
    }

    /// Fails if the inode has one of these flags of `chattr`.
    pub(crate) fn refuse_if(&self, flags: u32) -> Result<()> {
        if self.flags & flags == 0 {
            Ok(())
        } else {
            Err(FsError::NotPermitted)
        }
    }

    /// The root node of the inode's tree.
    ///
    /// # Errors
    /// `Corrupt` if the inode has no tree.
    pub fn root(&self) -> Result<&Node> {
        match &self.body {
            Body::Tree(root) => Ok(root),
            _ => Err(FsError::corrupt(self.ino.block(), "the inode has no tree")),
        }
    }

    /// Replaces the body by an empty tree.
    pub fn make_tree(&mut self) {
        self.body = Body::Tree(Node::empty(0, BODY_LEN));
    }
}

impl Rooted for Inode {
    fn owner(&self) -> (Ino, u64) {
        (self.ino, self.generation)
    }

    fn home(&self) -> BlockNo {
        self.ino.block()
    }

    fn node_kind(&self) -> Kind {
        if self.is_directory() {
            Kind::Directory
        } else {
            Kind::Extents
        }
    }

    fn has_bounds(&self) -> bool {
        matches!(self.kind(), FileKind::File | FileKind::Directory) && !self.is_quota_file()
    }

    fn root(&self) -> Result<&Node> {
        Inode::root(self)
    }

    fn set_root(&mut self, root: Node) {
        self.body = Body::Tree(root);
    }

    fn count_nodes(&mut self, more: i64) {
        self.blocks = self.blocks.saturating_add_signed(more);
    }

    fn write_root(&self, after: &[After]) -> Write {
        // A new name or size must not overtake data that a program has overwritten before.
        let has_data = self.kind() == FileKind::File && matches!(self.body, Body::Tree(_));
        let after = after
            .iter()
            .copied()
            .chain(has_data.then(|| After::DataOf(self.object())))
            .collect();
        let content = Content::Data(self.encode());
        let tag = self.tag(self.age.kind(), 0);

        Write {
            block: self.home(),
            len: 1,
            object: self.object(),
            content,
            tag,
            class: WriteClass::Metadata,
            after,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::MirrorId;

    #[test]
    fn inodes_round_trip() {
        let ino = Ino(BlockNo::new(MirrorId(3), 99).pack());
        for mode in [
            0o100_644, 0o040_755, 0o120_777, 0o020_600, 0o010_600, 0o140_600, 0o060_600,
        ] {
            let mut inode = Inode::new(
                ino,
                77,
                mode,
                1,
                2,
                Time {
                    seconds: -5,
                    nanos: 999_999_999,
                },
            );
            inode.attributes_inline = Bytes::from(vec![3; ATTRIBUTES_ALWAYS]);
            inode.parents = (0..60)
                .map(|i| Parent {
                    dir: i,
                    hash: i << 50,
                    seq: i + 3,
                })
                .collect();
            inode.overflow = (0..OVERFLOW_MAX as u64).collect();
            inode.links = 60;
            if let Body::Inline(data) = &mut inode.body {
                *data = Bytes::from(vec![1; BODY_LEN]);
            }

            let bytes = inode.encode();
            assert_eq!(Inode::decode(&bytes, ino).unwrap(), inode);
            assert!(matches!(
                Inode::decode(&bytes, Ino(ino.0 + 1)),
                Err(FsError::Corrupt { .. })
            ));
        }

        assert_eq!(
            Inode::decode(&Bytes::from(vec![0; BLOCK_SIZE]), ino),
            Err(FsError::Stale)
        );
    }

    #[test]
    fn inodes_keep_the_names_that_fit() {
        let ino = Ino(BlockNo::new(MirrorId(3), 99).pack());
        let mut inode = Inode::new(ino, 77, 0o100_644, 1, 2, Time::default());
        for i in 0..20 {
            inode.add_record(
                Parent {
                    dir: i,
                    hash: i << 50,
                    seq: i,
                },
                &[b'a' + i as u8; 200],
            );
        }

        let found = Inode::decode(&inode.encode(), ino).unwrap();
        assert_eq!(found.parents, inode.parents);
        let free_space = TAIL_LEN - 20 * PARENT_LEN;
        assert_eq!(found.names, inode.names[..free_space / 201]);
        assert_eq!(found.name_of(inode.parents[3]).unwrap(), &[b'd'; 200][..]);

        // An older version of Pulsar writes zeros there.
        let mut bytes = inode.encode().to_vec();
        bytes[TAIL_AT + 20 * PARENT_LEN..].fill(0);
        assert_eq!(Inode::decode(&Bytes::from(bytes), ino).unwrap().names, []);
    }

    #[test]
    fn decoding_damaged_inodes_never_panics() {
        let ino = Ino(BlockNo::new(MirrorId(3), 99).pack());
        let good = Inode::new(ino, 77, 0o040_755, 1, 2, Time::default()).encode();
        for at in 16..2300 {
            for value in [0xff, 0x80, 0x01] {
                let mut bytes = good.to_vec();
                bytes[at] ^= value;
                if let Ok(inode) = Inode::decode(&Bytes::from(bytes), ino) {
                    let _ = (inode.encode(), inode.attributes());
                }
            }
        }
    }

    #[test]
    fn damaged_link_counts_never_wrap() {
        let damaged = Inode {
            links: u32::MAX,
            ..Inode::new(Ino(1), 77, 0o100_644, 1, 2, Time::default())
        };
        let mut inode = Inode::decode(&damaged.encode(), damaged.ino).unwrap();
        inode.add_record(
            Parent {
                dir: 1,
                hash: 2,
                seq: 3,
            },
            b"name",
        );
        assert!(!inode.is_orphan());
    }
}
