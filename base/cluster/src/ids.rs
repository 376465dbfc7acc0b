//! Identifiers: a newtype for every number that names something. No number is ever reused.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Bytes in a block, the unit of storage, caching and checksums.
pub const BLOCK_SIZE: usize = 4096;
/// The size of a mirror is a multiple of this: 64 MiB, the unit in which nodes lease space.
pub const REGION_BLOCKS: u32 = 16_384;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

id!(
    /// A member of the cluster: 1, 2, 3 … in order of joining.
    NodeId(u32),
    "n"
);
id!(
    /// A disk that a node contributes to the cluster.
    DiskId(u32),
    "d"
);
id!(
    /// A mirror: `copies` equal areas on disks of different nodes. The first one is 1.
    MirrorId(u32),
    "m"
);
id!(
    /// A file system on the shared logical disk.
    FsId(u32),
    "fs"
);
id!(
    /// A span of stable configuration. It grows by one with every change of membership or of an
    /// in-sync set.
    Epoch(u64),
    "e"
);
id!(
    /// A span in which the epoch and the set of mirrors stay the same. It grows with every epoch,
    /// growth and trim.
    Revision(u64),
    "r"
);
id!(
    /// One period of a node's membership. The number grows when the node's daemon starts, and when
    /// the cluster readmits a node that it had declared dead.
    Incarnation(u64),
    "i"
);

impl Epoch {
    /// The epoch after this one.
    #[must_use]
    pub fn next(self) -> Epoch {
        Epoch(self.0 + 1)
    }
}

/// The address of a block on the shared logical disk: a mirror, and an index of a 4 KiB block
/// within it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlockNo {
    /// The mirror that keeps the block.
    pub mirror: MirrorId,
    /// Index of the block within the mirror.
    pub index: u32,
}

impl BlockNo {
    /// Builds a block's address from its parts.
    pub const fn new(mirror: MirrorId, index: u32) -> Self {
        BlockNo { mirror, index }
    }

    /// Packs the address into one number, with the mirror in the high half. Disks store this form,
    /// and it names an inode within Pulsar. Never 0 or 1, since the first mirror is 1.
    pub const fn pack(self) -> u64 {
        ((self.mirror.0 as u64) << 32) | self.index as u64
    }

    /// The inverse of [`BlockNo::pack`].
    pub const fn unpack(packed: u64) -> Self {
        BlockNo {
            mirror: MirrorId((packed >> 32) as u32),
            index: packed as u32,
        }
    }
}

impl fmt::Display for BlockNo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.mirror, self.index)
    }
}

impl fmt::Debug for BlockNo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Formats bytes as hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
