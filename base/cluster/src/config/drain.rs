//! Empties nodes and disks that stay in the cluster. Their copies move like those of leaving ones
//! (`moves`).

use super::{Applied, Config, refuse};
use crate::ids::{DiskId, NodeId};
use serde::{Deserialize, Serialize};

/// The node or disk that a drain empties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Drainee {
    /// All disks of a node.
    Node(NodeId),
    /// One disk. The other disks of its node keep their copies.
    Disk(DiskId),
}

impl Config {
    /// Whether an administrator has drained this very node or disk. Its copies may still be moving.
    #[must_use]
    pub fn has_drain(&self, drainee: Drainee) -> bool {
        match drainee {
            Drainee::Node(node) => self.drains.nodes.contains(&node),
            Drainee::Disk(disk) => self.drains.disks.contains(&disk),
        }
    }

    /// Whether a drain covers a disk: its own, or that of its node.
    #[must_use]
    pub fn is_drained(&self, disk: DiskId) -> bool {
        self.has_drain(Drainee::Disk(disk))
            || self
                .node_of(disk)
                .is_some_and(|node| self.has_drain(Drainee::Node(node)))
    }

    /// Whether a node or a disk holds no copy.
    #[must_use]
    pub fn is_vacant(&self, drainee: Drainee) -> bool {
        self.mirrors
            .values()
            .flat_map(|mirror| &mirror.members)
            .all(|copy| !self.covers(drainee, copy.disk))
    }

    /// Whether a disk is the drainee, or belongs to it.
    #[must_use]
    pub fn covers(&self, drainee: Drainee, disk: DiskId) -> bool {
        match drainee {
            Drainee::Node(node) => self.node_of(disk) == Some(node),
            Drainee::Disk(drained) => disk == drained,
        }
    }

    /// The caller must discard the configuration after an error.
    pub(super) fn drain(&mut self, drainee: Drainee, drain: bool) -> Result<(), Applied> {
        let name = match drainee {
            Drainee::Node(id) => self
                .nodes
                .get(&id)
                .ok_or_else(|| refuse(format!("there is no node {id}")))?
                .name
                .clone(),
            Drainee::Disk(id) => match self
                .disks
                .get(&id)
                .ok_or_else(|| refuse(format!("there is no disk {id}")))?
            {
                disk if drain && disk.is_out() => {
                    return Err(refuse(format!(
                        "{id} is out of service; replace it, or run 'pulsar disk remove {id}'"
                    )));
                }
                _ => id.to_string(),
            },
        };

        let drains = &mut self.drains;
        let is_change = match (drainee, drain) {
            (Drainee::Node(node), true) => drains.nodes.insert(node),
            (Drainee::Node(node), false) => drains.nodes.remove(&node),
            (Drainee::Disk(disk), true) => drains.disks.insert(disk),
            (Drainee::Disk(disk), false) => drains.disks.remove(&disk),
        };
        if !is_change {
            return Ok(());
        }

        let disks = self
            .disks
            .keys()
            .copied()
            .filter(|disk| self.covers(drainee, *disk))
            .collect();
        self.move_off(&disks, drain)
            .map_err(|why| refuse(format!("cannot drain {name}: {why}")))
    }
}
