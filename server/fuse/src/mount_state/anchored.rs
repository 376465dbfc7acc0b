//! The directories that the kernel has in the `.snapshots` of single directories. They can be as
//! many as its inodes, so they are no facts, and the named copy omits them.

use super::{KIND_MASK, MountState, Slot, used};
use cluster::config::{DirectoryId, SnapshotPoint};
use fs::Ino;

/// The lowest byte of such a slot. The upper half of that word is the number of the snapshot.
const ANCHORED: u64 = 67;
const SNAPSHOT_SHIFT: u32 = 32;

/// What an anchored node stands for. See `requests::past::anchors`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Anchored {
    /// The live directory that has the `.snapshots`.
    pub(crate) anchor: DirectoryId,
    /// An old directory with its snapshot. `None` stands for that `.snapshots` itself.
    pub(crate) old: Option<(SnapshotPoint, Ino)>,
}

impl MountState {
    pub(crate) fn note_anchored(&self, node: u64, anchored: Anchored) -> Option<Slot> {
        let DirectoryId { ino, generation } = anchored.anchor;
        // No snapshot has the number 0.
        let (snapshot, old) = anchored.old.unwrap_or((SnapshotPoint(0), Ino(0)));
        let head = ANCHORED | u64::from(snapshot.0) << SNAPSHOT_SHIFT;
        self.add([head, node, ino, generation, old.0])
    }

    /// All anchored nodes, each with its slot and its meaning.
    pub(crate) fn anchored(&self) -> Vec<(Slot, u64, Anchored)> {
        let mut all = Vec::new();
        for (slot, [head, node, ino, generation, old]) in self.slots.iter().flat_map(used) {
            if head & KIND_MASK == ANCHORED {
                let snapshot = SnapshotPoint((head >> SNAPSHOT_SHIFT) as u32);
                let anchored = Anchored {
                    anchor: DirectoryId { ino, generation },
                    old: (snapshot.0 != 0).then_some((snapshot, Ino(old))),
                };
                all.push((slot, node, anchored));
            }
        }
        all
    }
}
