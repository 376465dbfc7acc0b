//! A machine with the disks of a dead node takes that node's place.
//!
//! The successor has a new id and a new key. So the members treat the old machine as a removed
//! node, and no vote or lease of it counts for the successor.
//!
//! Invariant: no copy changes its state, so a resync sends only what the dead node has missed.

use super::{Applied, Config, NodeInfo, refuse};
use crate::VecSet;
use crate::ids::{DiskId, NodeId};
use serde::{Deserialize, Serialize};

/// A machine's claim to the place of a dead node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Succession {
    /// The dead node.
    pub node: NodeId,
    /// The disks of the cluster that the machine has.
    pub disks: VecSet<DiskId>,
}

impl Config {
    /// Checks that a machine may take a node's place. Returns that node.
    ///
    /// # Errors
    /// The reason for the refusal, with what to do instead.
    pub fn check_succession(&self, claim: &Succession) -> Result<&NodeInfo, String> {
        let adopt = "join without the old disks, under a --name and a --listen ADDRESS:PORT that \
                     no node has, and run 'pulsar disk adopt PATH' for each disk";
        let Some(old) = self.nodes.get(&claim.node) else {
            return Err(String::from(
                "the disks' node has left the cluster; try again",
            ));
        };
        let name = &old.name;

        if old.up {
            return Err(format!(
                "the disk belongs to node {name}, which is up at {}. To take its place, wait \
                 until 'pulsar status' shows it as down. If only the disk has moved, {adopt}",
                old.addr
            ));
        }

        for disk in &claim.disks {
            if self.node_of(*disk) != Some(claim.node) {
                return Err(format!(
                    "the disks belong to several nodes; name only those of {name}, and then run \
                     'pulsar disk adopt PATH' for each other one"
                ));
            }
        }
        for (id, disk) in &self.disks {
            if disk.node == claim.node && !disk.is_out() && !claim.disks.contains(id) {
                return Err(format!(
                    "node {name} also has disk {id}. To take its place, name each of its disks \
                     with --disk. If {id} is lost, {adopt}"
                ));
            }
        }
        Ok(old)
    }

    pub(super) fn node_succeed(
        &mut self,
        claim: &Succession,
        name: &str,
        addr: &str,
        key: [u8; 32],
        token: &[u8; 32],
    ) -> Result<Applied, Applied> {
        if let Some(id) = self.node_with_key(key) {
            // The machine has the place already, but the reply was lost.
            return Ok(Applied::Node(id));
        }
        let old = self.check_succession(claim).map_err(refuse)?;

        // The admission needs the old name and address to be free, and may still refuse.
        let mut changed = self.clone();
        changed.nodes.remove(&claim.node);
        let admitted = changed.node_admit(name, addr, key, token)?;
        if let Applied::Node(successor) = admitted {
            changed.inherit(successor, claim.node, old);
        }

        *self = changed;
        Ok(admitted)
    }

    /// Gives a new node all that the node `dead` had, in a new epoch.
    fn inherit(&mut self, successor: NodeId, dead: NodeId, old: &NodeInfo) {
        self.epoch = self.epoch.next();
        if let Some(node) = self.nodes.get_mut(&successor) {
            node.changed = self.epoch;
            node.voter = old.voter;
            node.leaving = old.leaving;
            // The recovery compares the disks with this epoch, and so finds an old image.
            node.recovered = old.recovered;
        }

        for disk in self.disks.values_mut() {
            if disk.node == dead {
                disk.node = successor;
            }
        }

        if let Some(labels) = self.placement.labels.remove(&dead) {
            self.placement.labels.insert(successor, labels);
        }
        if self.drains.nodes.remove(&dead) {
            self.drains.nodes.insert(successor);
        }
        self.returns.remove(&dead);
    }
}
