//! The roll lists the members for the transport: where each one listens, and which key it has.
//!
//! The configuration is the source. A node that was offline for a long time has an old one, perhaps from before the current
//! leader joined. It then learns the roll from a peer that it knows.
//!
//! Invariants:
//! - A node's key never changes. The transport refuses every peer that uses its name with another key.
//! - The cluster allocates each number once. A node has left if its number is below `next` and not listed.

use crate::VecMap;
use crate::config::Config;
use crate::ids::{Epoch, Incarnation, NodeId};
use serde::{Deserialize, Serialize};

/// A peer's address, incarnation and key, from the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerAddr {
    /// The `host:port` at which the peer listens.
    pub addr: String,
    /// The incarnation of the daemon that listens there.
    pub incarnation: Incarnation,
    /// blake3 of its public key; `None` until it is registered.
    pub key: Option<[u8; 32]>,
}

/// The members of the cluster as of one epoch, with their addresses and keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roll {
    /// The epoch that this roll comes from; 0 if no configuration is known.
    pub epoch: Epoch,
    /// The address and key of each member.
    pub nodes: VecMap<NodeId, PeerAddr>,
    /// The next free node number.
    pub next: u32,
}

/// How a node relates to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// A member, known by this key if there is one.
    Member(Option<[u8; 32]>),
    /// The cluster removed the node.
    Left,
    /// This roll does not know the node, perhaps because the roll is old.
    Unknown,
}

impl From<&Config> for Roll {
    fn from(config: &Config) -> Roll {
        let peer =
            |node: &crate::config::NodeInfo| PeerAddr { addr: node.addr.clone(), incarnation: node.incarnation, key: node.key };
        let nodes = config.nodes.iter().map(|(id, node)| (*id, peer(node))).collect();
        Roll { epoch: config.epoch, nodes, next: config.next.node }
    }
}

impl From<VecMap<NodeId, PeerAddr>> for Roll {
    /// Builds the roll of a node without a configuration, from the members that it knows. If it knows their keys, the list was
    /// complete when it joined, so missing numbers belong to nodes that have left.
    fn from(nodes: VecMap<NodeId, PeerAddr>) -> Roll {
        let last = nodes.iter().next_back().filter(|_| nodes.values().any(|peer| peer.key.is_some()));
        let next = last.map_or(0, |(node, _)| node.0.saturating_add(1));
        Roll { nodes, next, ..Roll::default() }
    }
}

impl Roll {
    /// Returns how a node relates to the cluster.
    pub fn standing(&self, node: NodeId) -> Standing {
        match self.nodes.get(&node) {
            Some(peer) => Standing::Member(peer.key),
            None if node.0 < self.next => Standing::Left,
            None => Standing::Unknown,
        }
    }

    /// Merges newer information from another roll.
    pub fn learn(&mut self, other: &Roll) {
        if other.epoch >= self.epoch && other.next > 0 {
            self.nodes.retain(|node, _| node.0 >= other.next || other.nodes.contains_key(node));
        }
        for (node, peer) in &other.nodes {
            match self.nodes.get_mut(node) {
                Some(known) => {
                    if other.epoch >= self.epoch {
                        peer.addr.clone_into(&mut known.addr);
                    }
                    known.incarnation = known.incarnation.max(peer.incarnation);
                    known.key = known.key.or(peer.key);
                }
                None if node.0 >= self.next => drop(self.nodes.insert(*node, peer.clone())),
                // The node has left.
                None => {}
            }
        }
        self.epoch = self.epoch.max(other.epoch);
        self.next = self.next.max(other.next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roll(epoch: u64, nodes: &[u32], next: u32) -> Roll {
        let peer = |node: u32| PeerAddr {
            addr: format!("{node}@{epoch}"),
            incarnation: Incarnation(epoch),
            key: Some([node as u8; 32]),
        };
        Roll { epoch: Epoch(epoch), nodes: nodes.iter().map(|n| (NodeId(*n), peer(*n))).collect(), next }
    }

    #[test]
    fn old_rolls_never_restore_removed_nodes() {
        let mut known = roll(5, &[1, 2], 4);
        known.learn(&roll(3, &[1, 2, 3], 4));
        assert_eq!(known.standing(NodeId(3)), Standing::Left);
        assert_eq!(known.nodes[&NodeId(1)].addr, "1@5");
        assert_eq!(known.standing(NodeId(4)), Standing::Unknown);
        known.learn(&roll(7, &[2, 4], 5));
        assert_eq!((known.standing(NodeId(1)), known.standing(NodeId(4))), (Standing::Left, Standing::Member(Some([4; 32]))));
        assert_eq!(known.nodes[&NodeId(2)].addr, "2@7");
    }

    #[test]
    fn keys_of_members_never_change() {
        let mut known = roll(5, &[1], 2);
        let mut forged = roll(9, &[1], 2);
        forged.nodes.get_mut(&NodeId(1)).unwrap().key = Some([66; 32]);
        known.learn(&forged);
        assert_eq!(known.standing(NodeId(1)), Standing::Member(Some([1; 32])));
    }

    #[test]
    fn joining_nodes_know_only_members() {
        let known = Roll::from(VecMap::new());
        assert_eq!((known.standing(NodeId(1)), known.next), (Standing::Unknown, 0));
        let known = Roll::from(roll(1, &[1, 3], 9).nodes);
        assert_eq!((known.standing(NodeId(2)), known.standing(NodeId(4))), (Standing::Left, Standing::Unknown));
    }

    #[test]
    fn rolls_survive_the_highest_node_number() {
        assert_eq!(Roll::from(roll(1, &[u32::MAX], 0).nodes).standing(NodeId(1)), Standing::Left);
    }
}
