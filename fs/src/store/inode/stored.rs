//! `StoredInode`: checks an inode's block, and reads its fields in place.
//!
//! Most requests want only the attributes. They need no allocation, and no second cache that could
//! differ from the block.
//!
//! Invariant: all readers of an inode pass the same checks, so they agree about damage.

use super::{Age, Attributes, BLOCKS_MAX, Body, Counts, FileKind, Ino, Inode, Parent, offset};
use crate::error::{FsError, Result};
use crate::store::btree::Node;
use crate::store::directory::check_name;
use crate::store::format::{
    BODY_AT, BODY_LEN, HEADER_LEN, OVERFLOW_MAX, PARENT_LEN, SPARE_AT, TAIL_AT, TAIL_LEN, Time,
    check_header, get_u16, get_u32, get_u64, magic,
};
use bytes::Bytes;
use cluster::shell::tally;

/// The block of an inode whose fields make sense.
pub(crate) struct StoredInode {
    ino: Ino,
    kind: FileKind,
    body: Body,
    bytes: Bytes,
}

fn length_at(bytes: &[u8], at: usize) -> usize {
    usize::from(get_u16(bytes, at))
}

fn time_at(bytes: &[u8], at: usize) -> Time {
    Time {
        seconds: get_u64(bytes, at) as i64,
        nanos: get_u32(bytes, at + 8).min(999_999_999),
    }
}

impl StoredInode {
    /// Checks a block. The errors are those of [`Inode::decode`].
    pub(crate) fn new(bytes: Bytes, ino: Ino) -> Result<StoredInode> {
        use FileKind::{BlockDevice, CharDevice, Directory, Fifo, File, Socket, Symlink};

        if !Inode::looks_like_one(&bytes) {
            return Err(FsError::Stale);
        }
        check_header(&bytes, magic::INODE, ino.block())?;
        let bad = |what| Err(FsError::corrupt(ino.block(), what));
        let Some(kind) = FileKind::of_mode(get_u32(&bytes, offset::MODE)) else {
            return bad("inode of no known type");
        };

        // There is always space for future overflow pointers.
        let tail_len = length_at(&bytes, offset::PARENTS) * PARENT_LEN
            + OVERFLOW_MAX * 8
            + length_at(&bytes, offset::ATTRIBUTE_LEN);
        if length_at(&bytes, offset::OVERFLOW) > OVERFLOW_MAX || tail_len > TAIL_LEN {
            return bad("the inode's tail overflows");
        }

        let body_len = length_at(&bytes, offset::BODY_LEN);
        let body = match (bytes[offset::BODY_KIND], kind) {
            (0, Fifo | CharDevice | BlockDevice | Socket) => Body::None,
            (1, File | Symlink) if body_len <= BODY_LEN => {
                Body::Inline(bytes.slice(BODY_AT..BODY_AT + body_len))
            }
            (2, File | Symlink | Directory) => {
                match Node::decode(bytes.slice(BODY_AT..BODY_AT + BODY_LEN)) {
                    Some(root) => Body::Tree(root),
                    None => return bad("the tree's root is damaged"),
                }
            }
            _ => return bad("the inode's body does not match its type"),
        };
        Ok(StoredInode {
            ino,
            kind,
            body,
            bytes,
        })
    }

    pub(crate) fn generation(&self) -> u64 {
        get_u64(&self.bytes, HEADER_LEN)
    }

    /// See [`Inode::flags`].
    pub(crate) fn flags(&self) -> u32 {
        Inode::flags_in(&self.bytes)
    }

    /// Whether the inode has no name left.
    pub(crate) fn is_orphan(&self) -> bool {
        get_u32(&self.bytes, offset::LINKS) == 0
    }

    /// Whether only snapshots need the inode.
    pub(crate) fn is_removed(&self) -> bool {
        Age::of(&self.bytes).until.is_some()
    }

    /// Whether the inode has any extended attribute.
    pub(crate) fn has_xattrs(&self) -> bool {
        length_at(&self.bytes, offset::ATTRIBUTE_LEN) > 0
            || get_u64(&self.bytes, offset::ATTRIBUTE_BLOCK) != 0
    }

    /// The parent records in the inode's own block.
    pub(crate) fn parents(&self) -> impl Iterator<Item = Parent> {
        let count = length_at(&self.bytes, offset::PARENTS);
        (0..count).map(|i| Parent::get(&self.bytes, TAIL_AT + i * PARENT_LEN))
    }

    /// The root of the tree, if the inode is a directory that still has its name.
    pub(crate) fn into_entries(self) -> Option<Node> {
        let is_directory = self.kind == FileKind::Directory && !self.is_orphan();
        match self.body {
            Body::Tree(root) if is_directory => Some(root),
            _ => None,
        }
    }

    /// The attributes that `stat` reports.
    pub(crate) fn attributes(&self) -> Attributes {
        let bytes = &self.bytes[..BODY_AT];
        let counts = Counts {
            is_directory: self.kind == FileKind::Directory,
            links: get_u32(bytes, offset::LINKS),
            subdirs: get_u32(bytes, offset::SUBDIRS),
            size: get_u64(bytes, offset::SIZE),
            blocks: get_u64(bytes, offset::BLOCKS).min(BLOCKS_MAX),
            inline_bytes: self.body.inline_bytes(),
        };
        Attributes {
            ino: self.ino,
            generation: self.generation(),
            kind: self.kind,
            mode: get_u32(bytes, offset::MODE),
            nlink: counts.nlink(),
            uid: get_u32(bytes, offset::UID),
            gid: get_u32(bytes, offset::GID),
            rdev: get_u32(bytes, offset::RDEV),
            size: counts.size(),
            blocks512: counts.blocks512(),
            atime: time_at(bytes, offset::ATIME),
            mtime: time_at(bytes, offset::MTIME),
            ctime: time_at(bytes, offset::CTIME),
            btime: time_at(bytes, offset::BTIME),
            data_version: get_u64(bytes, offset::DATA_VERSION),
            withheld: super::withheld(self.flags(), get_u32(bytes, offset::UID), || {
                self.attributes_inline()
            }),
        }
    }

    /// See [`Inode::attributes_inline`].
    fn attributes_inline(&self) -> Bytes {
        let length = |at| length_at(&self.bytes, at);
        let at = TAIL_AT + length(offset::PARENTS) * PARENT_LEN + length(offset::OVERFLOW) * 8;
        self.bytes.slice(at..at + length(offset::ATTRIBUTE_LEN))
    }

    /// Decodes all of the inode.
    pub(crate) fn decode(self) -> Inode {
        tally::DECODED_INODES.count();
        let parents = Vec::from_iter(self.parents());
        let head = &self.bytes[..BODY_AT];
        let overflow = length_at(head, offset::OVERFLOW);
        let overflow_at = TAIL_AT + parents.len() * PARENT_LEN;
        let attributes_at = overflow_at + overflow * 8;
        let names_at = attributes_at + length_at(head, offset::ATTRIBUTE_LEN);

        Inode {
            ino: self.ino,
            generation: self.generation(),
            mode: get_u32(head, offset::MODE),
            uid: get_u32(head, offset::UID),
            gid: get_u32(head, offset::GID),
            rdev: get_u32(head, offset::RDEV),
            size: get_u64(head, offset::SIZE),
            blocks: get_u64(head, offset::BLOCKS).min(BLOCKS_MAX),
            atime: time_at(head, offset::ATIME),
            mtime: time_at(head, offset::MTIME),
            ctime: time_at(head, offset::CTIME),
            btime: time_at(head, offset::BTIME),
            data_version: get_u64(head, offset::DATA_VERSION),
            flags: self.flags(),
            subdirs: get_u32(head, offset::SUBDIRS),
            links: get_u32(head, offset::LINKS),
            names: decode_names(self.bytes.slice(names_at..), &parents),
            parents,
            overflow: (0..overflow)
                .map(|i| get_u64(&self.bytes, overflow_at + i * 8))
                .collect(),
            attribute_block: get_u64(head, offset::ATTRIBUTE_BLOCK),
            age: Age::of(head),
            project: get_u32(head, offset::PROJECT),
            spare: self.bytes[SPARE_AT..]
                .first_chunk()
                .copied()
                .unwrap_or_default(),
            attributes_inline: self.bytes.slice(attributes_at..names_at),
            body: self.body,
        }
    }
}

/// Decodes the names that follow the attributes, one for each parent record: its length, then its
/// bytes. Damage here loses only names.
fn decode_names(bytes: Bytes, parents: &[Parent]) -> Vec<(u64, Bytes)> {
    let mut names = Vec::new();
    let mut at = 0;
    for record in parents {
        let Some(len) = bytes.get(at).map(|len| usize::from(*len)) else {
            break;
        };
        let Some(name) = bytes.get(at + 1..at + 1 + len) else {
            break;
        };
        if check_name(name).is_ok() {
            names.push((record.hash, bytes.slice_ref(name)));
        }
        at += 1 + len;
    }

    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_in_place_equal_decoded_ones() {
        let ino = Ino(99);
        for mode in [0o040_755, 0o100_644, 0o120_777, 0o020_600] {
            let good = Inode::new(ino, 77, mode, 1, 2, Time::default()).encode();
            for at in 0..BODY_AT {
                let mut bytes = good.to_vec();
                bytes[at] ^= 0x81;
                if let Ok(stored) = StoredInode::new(bytes.into(), ino) {
                    let in_place = stored.attributes();
                    assert_eq!(in_place, stored.decode().attributes(), "byte {at}");
                }
            }
        }
    }
}
