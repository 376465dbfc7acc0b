//! The nodes of the inodes below `.snapshots`. Their top byte is the snapshot's slot.

use cluster::numbering::{SNAPSHOT_DIR_KEY, key_in, split_key};
use fs::Ino;
use fuser::INodeNo;

/// The node of `.snapshots`. No snapshot has its slot.
pub(crate) const SNAPSHOT_DIR: INodeNo = INodeNo(SNAPSHOT_DIR_KEY);

/// The part of a node that names its snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotSlot {
    /// The live file system has 0.
    pub(crate) number: u8,
    /// Whether the snapshot has portable numbers although its file system has none.
    pub(crate) is_marked: bool,
}

/// The node of an inode in a slot.
pub(crate) const fn node_in(slot: SnapshotSlot, ino: Ino) -> INodeNo {
    INodeNo(key_in(slot.number, slot.is_marked, ino.0))
}

/// The inverse of `node_in`.
pub(crate) fn split(node: INodeNo) -> (SnapshotSlot, Ino) {
    let (number, is_marked, block) = split_key(node.0);
    (SnapshotSlot { number, is_marked }, Ino(block))
}
