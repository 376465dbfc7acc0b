//! The absent nodes and disks for which upkeep does not wait.
//!
//! Excludes: how long they have been absent (`node`).

use super::{Config, Member, MemberState};
use crate::VecSet;
use crate::ids::{DiskId, FsId, MirrorId, NodeId};

/// The absent members that a task may do without. The default makes it wait for all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Absentees {
    /// Nodes that are down.
    pub nodes: VecSet<NodeId>,
    /// Disks that do not serve.
    pub disks: VecSet<DiskId>,
}

impl Config {
    /// All nodes and disks that are absent now.
    #[must_use]
    pub fn absentees(&self) -> Absentees {
        let down = self.nodes.iter().filter(|(_, node)| !node.up);
        let disks = self.disks.keys().copied();
        Absentees {
            nodes: down.map(|(id, _)| *id).collect(),
            disks: disks.filter(|disk| !self.serves(*disk)).collect(),
        }
    }

    /// Whether each node is up, or one of the `excused`.
    #[must_use]
    pub fn has_nodes_except(&self, excused: &Absentees) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.all(|(id, node)| node.up || excused.nodes.contains(id))
    }

    /// Whether each copy of a mirror is current, or stale on one of the `excused` disks. The mirror
    /// waits for an absent copy that is in sync, and a held one may be the best. So these have no
    /// excuse.
    #[must_use]
    pub fn has_copies_except(&self, mirror: MirrorId, excused: &Absentees) -> bool {
        let is_excused = |copy: &Member| {
            matches!(copy.state, MemberState::Stale { .. })
                && excused.disks.contains(&copy.disk)
                && !self.rollbacks.holds(mirror, copy.disk)
        };
        let mut copies = self.members_of(mirror).iter();
        copies.all(|copy| self.is_current(copy) || is_excused(copy))
    }

    /// Those of the `absent` members without which a file system should give mirrors back. Absent
    /// disks keep their places, so it must be able to grow again on the others alone.
    #[must_use]
    pub fn excusable_for_trim(&self, fs: FsId, absent: &Absentees) -> Absentees {
        let disks = self.disks.iter();
        let takers = disks.filter(|(id, _)| self.serves(**id) && self.is_pooled(**id));
        let nodes = VecSet::from_iter(takers.map(|(_, disk)| disk.node));
        let copies = self.filesystems.get(&fs).map(|info| info.copies);

        let mut excusable = absent.clone();
        if copies.is_none_or(|copies| nodes.len() < copies.into()) {
            excusable.disks.clear();
        }
        excusable
    }

    /// Whether all of a file system can be read, and no repair or choice of copies is open.
    pub(super) fn is_beyond_doubt(&self, fs: FsId) -> bool {
        let mut mirrors = self.mirrors.iter().filter(|(_, info)| info.fs == fs);
        let is_in_reach =
            mirrors.all(|(_, info)| info.members.iter().any(|copy| self.is_current(copy)));
        let mut held = self.rollbacks.held.keys();
        let has_held_copy = held.any(|(mirror, _)| self.belongs_to(*mirror, fs));
        is_in_reach && !has_held_copy && !self.keeps_remains(fs)
    }
}
