//! The nodes of the inodes below `.snapshots`. Their top byte is the snapshot's slot, except in
//! the anchored nodes of `requests::past::anchors`.

use cluster::numbering::{ANCHORED_BITS, ANCHORED_KEYS, SNAPSHOT_DIR_KEY, key_in, split_key};
use fs::Ino;
use fuser::INodeNo;

/// The node of the root's `.snapshots`. No snapshot has its slot.
pub(crate) const SNAPSHOT_DIR: INodeNo = INodeNo(SNAPSHOT_DIR_KEY);

/// An anchored node has this bit if it is a `.snapshots`, and a hash in the bits below.
const IS_SNAPSHOT_DIR: u64 = 1 << (ANCHORED_BITS - 1);

/// The anchored node for a hash.
pub(crate) fn anchored_node(hash: u64, is_snapshot_dir: bool) -> INodeNo {
    let kind = if is_snapshot_dir { IS_SNAPSHOT_DIR } else { 0 };
    INodeNo(ANCHORED_KEYS.start | kind | (hash % IS_SNAPSHOT_DIR))
}

pub(crate) fn is_anchored(node: INodeNo) -> bool {
    ANCHORED_KEYS.contains(&node.0)
}

/// Whether a node is the `.snapshots` of the root, or of another directory.
pub(crate) fn is_snapshot_dir(node: INodeNo) -> bool {
    node == SNAPSHOT_DIR || is_anchored(node) && node.0 & IS_SNAPSHOT_DIR != 0
}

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
