//! Numbers the directories in the `.snapshots` of an *anchor*: a live directory that has one of its
//! own.
//!
//! The kernel keeps a directory in one place only. If `/home/.snapshots/monday/anna` were the same
//! inode as `/.snapshots/monday/home/anna`, each look-up would pull it from under the users of the
//! other path. So these directories get *anchored* nodes. A node has too few bits for an anchor, a
//! snapshot and an inode, so it is their hash, and a table leads back. Files can have several
//! names, and keep their usual nodes.
//!
//! Invariant: the table has a node for as long as the kernel has it from a look-up.
//!
//! Excludes: the entries of a `.snapshots` (`snapshot_dir`).

use crate::kernel::snapshot_nodes::{anchored_node, is_anchored};
use crate::mount_state::{Anchored, MountState, Slot};
use crate::requests::border::Border;
use crate::requests::context::Context;
use cluster::config::DirectoryId;
use foldhash::HashMap;
use fs::{FsError, Result};
use fuser::INodeNo;
use parking_lot::Mutex;
use std::sync::Arc;

/// The finalizer of SplitMix64. All nodes must get the same hash, so that a file handle of NFS
/// means the same on each.
fn mix(mut value: u64) -> u64 {
    value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}

fn hash_of(Anchored { anchor, old }: Anchored) -> u64 {
    let mut hash = mix(mix(anchor.ino) ^ anchor.generation);
    if let Some((snapshot, ino)) = old {
        hash = mix(mix(hash ^ u64::from(snapshot.0)) ^ ino.0);
    }
    hash
}

/// The anchored nodes that the kernel of one mount has.
pub(crate) struct AnchoredNodes {
    /// Its lock comes before those of the `KernelCache`.
    table: Mutex<HashMap<u64, (Anchored, Option<Slot>)>>,
    mount_state: Arc<MountState>,
}

impl AnchoredNodes {
    pub(crate) fn new(mount_state: &Arc<MountState>) -> AnchoredNodes {
        AnchoredNodes {
            table: Mutex::default(),
            mount_state: mount_state.clone(),
        }
    }

    /// Takes over the nodes of the previous daemon, as far as the kernel still knows them.
    pub(crate) fn revive(&self, is_known: impl Fn(u64) -> bool) {
        let mut table = self.table.lock();
        for (slot, node, anchored) in self.mount_state.anchored() {
            if is_known(node) {
                table.insert(node, (anchored, Some(slot)));
            } else {
                self.mount_state.vacate(Some(slot));
            }
        }
    }

    /// The node of a directory. If another one has the same hash, it gets the next free node.
    pub(super) fn node_of(&self, anchored: Anchored) -> INodeNo {
        let table = self.table.lock();
        let mut hash = hash_of(anchored);
        loop {
            let node = anchored_node(hash, anchored.old.is_none());
            match table.get(&node.0) {
                Some((other, _)) if *other != anchored => hash = hash.wrapping_add(1),
                _ => return node,
            }
        }
    }

    fn get(&self, node: INodeNo) -> Option<Anchored> {
        let table = self.table.lock();
        table.get(&node.0).map(|(anchored, _)| *anchored)
    }

    /// Adds a node. No FORGET comes between that and `count`, which records the look-up.
    pub(super) fn add(&self, node: INodeNo, anchored: Anchored, count: impl FnOnce()) {
        let mut table = self.table.lock();
        let noted = || (anchored, self.mount_state.note_anchored(node.0, anchored));
        table.entry(node.0).or_insert_with(noted);
        count();
    }

    /// Drops a node after a FORGET, unless a look-up has made it known again.
    pub(crate) fn forget(&self, node: INodeNo, is_known: impl FnOnce() -> bool) {
        if !is_anchored(node) {
            return;
        }

        let mut table = self.table.lock();
        if !is_known()
            && let Some((_, slot)) = table.remove(&node.0)
        {
            self.mount_state.vacate(slot);
        }
    }
}

impl Context {
    /// Whether a directory has a `.snapshots` of its own in this mount.
    pub(super) fn is_anchor(&self, directory: DirectoryId) -> bool {
        let is_share = |border: &Arc<Border>| border.has_share(directory);
        self.border.as_ref().is_some_and(is_share)
            || self.fs.disk().snapshots().exposed.contains(&directory)
    }

    /// The meaning of a node, if it is an anchored one. Fails with `Stale` if that is unknown, as
    /// for an old file handle, or if its anchor has lost its `.snapshots`.
    pub(super) fn anchored(&self, node: INodeNo) -> Result<Option<Anchored>> {
        if !is_anchored(node) {
            return Ok(None);
        }
        match self.anchored_nodes.get(node) {
            Some(anchored) if self.is_anchor(anchored.anchor) => Ok(Some(anchored)),
            _ => Err(FsError::Stale),
        }
    }

    /// The anchor of a `.snapshots`. That of the file system's root has none.
    pub(super) fn anchor_of(&self, snapshot_dir: INodeNo) -> Result<Option<DirectoryId>> {
        Ok(self.anchored(snapshot_dir)?.map(|anchored| anchored.anchor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::snapshot_nodes::is_snapshot_dir;
    use cluster::config::SnapshotPoint;
    use fs::Ino;

    fn old(generation: u64, snapshot: u32, ino: u64) -> Anchored {
        Anchored {
            anchor: DirectoryId { ino: 5, generation },
            old: Some((SnapshotPoint(snapshot), Ino(ino))),
        }
    }

    #[test]
    fn no_two_directories_share_a_node() {
        let nodes = AnchoredNodes::new(&Arc::default());
        let all = [old(1, 1, 9), old(2, 1, 9), old(1, 2, 9), old(1, 1, 10)];
        let numbers = all.map(|anchored| nodes.node_of(anchored).0);
        assert_eq!(std::collections::BTreeSet::from(numbers).len(), all.len());

        // The second one takes the node of the first, as if they had the same hash.
        let taken = nodes.node_of(all[0]);
        nodes.add(taken, all[1], || {});
        assert_ne!(nodes.node_of(all[0]), taken);
    }

    #[test]
    fn the_next_daemon_keeps_known_nodes() {
        let state = Arc::new(MountState::create().unwrap());
        let nodes = AnchoredNodes::new(&state);
        let snapshot_dir = Anchored {
            old: None,
            ..old(1, 1, 1)
        };
        let all = [snapshot_dir, old(1, 1, 9), old(1, 1, 10), old(1, 1, 11)];
        let numbers = all.map(|anchored| nodes.node_of(anchored));
        assert_eq!(numbers.map(is_snapshot_dir), [true, false, false, false]);
        for (node, anchored) in numbers.into_iter().zip(all) {
            nodes.add(node, anchored, || {});
        }
        nodes.forget(numbers[1], || true);
        nodes.forget(numbers[2], || false);

        let state = Arc::new(state.reopen().unwrap());
        let next = AnchoredNodes::new(&state);
        next.revive(|node| node != numbers[3].0);
        let found = numbers.map(|node| next.get(node));
        assert_eq!(found, [Some(all[0]), Some(all[1]), None, None]);
        assert_eq!(state.anchored().len(), 2);
    }
}
