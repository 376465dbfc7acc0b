//! The place where the kernel has last found an inode, in eight bytes.

use foldhash::fast::FixedState;
use std::hash::BuildHasher;

/// A name in a directory, as hashes: equal for the same name, and rarely for different ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct HashedName {
    directory: u32,
    name: u32,
}

impl HashedName {
    pub(crate) fn new(directory: u64, name: &[u8]) -> Self {
        let fold = |hash: u64| (hash ^ hash >> 32) as u32;
        let hasher = FixedState::default();
        HashedName {
            directory: fold(hasher.hash_one(directory)),
            name: fold(hasher.hash_one(name)),
        }
    }

    /// The hash of the name's directory.
    pub(crate) fn directory(&self) -> u32 {
        self.directory
    }

    /// Whether both names are in the same directory.
    pub(crate) fn is_beside(&self, other: &HashedName) -> bool {
        self.directory == other.directory
    }
}
