//! A system call of an echo, with the answers that its look-ups must get.
//!
//! Most look-ups get a *stand-in*: an inode that exists only in the kernel, and needs no token.
//!
//! Invariant: stand-ins have the numbers of a snapshot that cannot exist. So each version of the
//! daemon refuses a program's request for one.

use crate::kernel::hashed_name::HashedName;
use crate::kernel::snapshot_nodes::SNAPSHOT_DIR;
use fs::FileKind;
use serde::{Deserialize, Serialize};
use std::hash::{BuildHasher, RandomState};

const FIRST_STAND_IN: u64 = SNAPSHOT_DIR.0 + 1;
/// Stand-ins for directories have this many random bits.
const RANDOM_BITS: u32 = 55;
/// The name of [`Node::NOWHERE`] in node 1. It is too long for a real name.
pub(crate) const NOWHERE_NAME: &[u8] = &[b'-'; 256];

pub(crate) fn random() -> u64 {
    RandomState::new().hash_one(())
}

/// An inode as the kernel knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) number: u64,
    pub(crate) generation: u64,
    pub(crate) kind: FileKind,
}

impl Node {
    /// The stand-in for the unwatched side of a rename, and for the parent of a removed directory.
    pub(crate) const NOWHERE: Node = Node::directory(FIRST_STAND_IN, 0);

    pub(crate) const fn directory(number: u64, generation: u64) -> Node {
        Node {
            number,
            generation,
            kind: FileKind::Directory,
        }
    }

    /// All files share one stand-in. A directory needs a new one, because the kernel has it in one
    /// place only, and remembers its removal.
    pub(crate) fn stand_in(self) -> Node {
        if self.is_directory() {
            let offset = 1 << RANDOM_BITS | random() >> (u64::BITS - RANDOM_BITS);
            return Node::directory(FIRST_STAND_IN | offset, 0);
        }
        Node {
            number: FIRST_STAND_IN + 1,
            generation: 0,
            kind: FileKind::File,
        }
    }

    /// The stand-in for the second inode of an exchange. The kernel raises no event if both names
    /// have the same inode.
    pub(crate) fn second_stand_in(self) -> Node {
        let mut stand_in = self.stand_in();
        if !self.is_directory() {
            stand_in.number += 1;
        }
        stand_in
    }

    pub(crate) fn is_stand_in(self) -> bool {
        self.number >= FIRST_STAND_IN
    }

    pub(crate) fn is_directory(self) -> bool {
        self.kind == FileKind::Directory
    }
}

/// A name that a call uses.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) directory: Node,
    pub(crate) name: Vec<u8>,
    /// The result of its look-up.
    pub(crate) target: Option<Node>,
    /// The inode that may lose the name in the kernel. The look-up fails if a program has found
    /// another one there.
    pub(crate) may_drop: Option<Node>,
}

impl Entry {
    pub(crate) fn missing(directory: Node, name: &[u8]) -> Entry {
        Entry {
            directory,
            name: name.to_vec(),
            target: None,
            may_drop: None,
        }
    }

    /// A name that no watch and no program sees.
    pub(crate) fn nowhere() -> Entry {
        Entry::missing(Node::NOWHERE, b"-")
    }

    pub(crate) fn with(&self, target: impl Into<Option<Node>>) -> Entry {
        Entry {
            target: target.into(),
            ..self.clone()
        }
    }

    pub(crate) fn place(&self) -> HashedName {
        HashedName::new(self.directory.number, &self.name)
    }

    /// Names come from other nodes. A path could lead out of the mount, where calls are real.
    pub(crate) fn is_plain(&self) -> bool {
        let is_special = matches!(&self.name[..], b"" | b"." | b"..");
        !is_special && !self.name.contains(&b'/') && self.name.len() < NOWHERE_NAME.len()
    }
}

/// An event that leaves the names as they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Touch {
    Modify,
    Attrib,
    Close,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Only makes the private mount.
    Nothing,
    LookUp(Entry),
    /// Like `LookUp`, even if the kernel trusts its cache.
    Refresh(Entry),
    /// Like `LookUp`, but the inode has no links. Its watches end when the kernel drops the name.
    Unlinked(Entry),
    /// Makes this stand-in.
    Make(Entry, Node),
    Remove(Entry),
    Rename([Entry; 2]),
    Touch(Touch, Entry),
    TouchInode(Touch, Node),
    Exchange([Entry; 2]),
}

impl Call {
    pub(crate) fn entries(&self) -> &[Entry] {
        match self {
            Call::Nothing | Call::TouchInode(..) => &[],
            Call::Rename(entries) | Call::Exchange(entries) => entries,
            Call::LookUp(entry)
            | Call::Refresh(entry)
            | Call::Unlinked(entry)
            | Call::Make(entry, _)
            | Call::Remove(entry)
            | Call::Touch(_, entry) => std::slice::from_ref(entry),
        }
    }

    pub(crate) fn entries_mut(&mut self) -> &mut [Entry] {
        match self {
            Call::Nothing | Call::TouchInode(..) => &mut [],
            Call::Rename(entries) | Call::Exchange(entries) => entries,
            Call::LookUp(entry)
            | Call::Refresh(entry)
            | Call::Unlinked(entry)
            | Call::Make(entry, _)
            | Call::Remove(entry)
            | Call::Touch(_, entry) => std::slice::from_mut(entry),
        }
    }

    /// The inodes on which it acts, without their directories.
    pub(crate) fn targets(&self) -> Vec<Node> {
        match self {
            Call::Make(_, node) | Call::TouchInode(_, node) => vec![*node],
            _ => Vec::from_iter(self.entries().iter().filter_map(|entry| entry.target)),
        }
    }

    /// The number of the file that it opens for writing.
    pub(crate) fn opens(&self) -> Option<u64> {
        match self {
            Call::Touch(Touch::Close, entry) => entry.target.map(|file| file.number),
            Call::TouchInode(Touch::Close, file) => Some(file.number),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_leads_out_of_its_directory() {
        let is_plain = |name: &[u8]| Entry::missing(Node::NOWHERE, name).is_plain();
        for name in ["", ".", "..", "/etc", "a/b", "a/"] {
            assert!(!is_plain(name.as_bytes()), "{name}");
        }
        assert!(!is_plain(NOWHERE_NAME));
        assert!(is_plain(b"...") && is_plain(&NOWHERE_NAME[1..]));
    }
}
