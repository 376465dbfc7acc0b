//! The member list lists the members for the transport: where each one listens, and which key it
//! has.
//!
//! The configuration is the source. A node that was offline for a long time has an old one, perhaps
//! from before the current leader joined. It then learns the member list from a peer that it knows.
//!
//! Invariants:
//! - A node's key never changes. The transport refuses every peer that uses its name with another
//!   key.
//! - The cluster allocates each number once. A node has left if its number is below `next` and not
//!   listed.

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
pub struct MemberList {
    /// The epoch that this member list comes from; 0 if no configuration is known.
    pub epoch: Epoch,
    /// The address and key of each member.
    pub nodes: VecMap<NodeId, PeerAddr>,
    /// The next free node number.
    pub next: u32,
}

/// How a node relates to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeStanding {
    /// A member, known by this key if there is one.
    Member(Option<[u8; 32]>),
    /// The cluster removed the node.
    Left,
    /// This member list does not know the node, perhaps because the member list is old.
    Unknown,
}

impl From<&Config> for MemberList {
    fn from(config: &Config) -> MemberList {
        let peer = |node: &crate::config::NodeInfo| PeerAddr {
            addr: node.addr.clone(),
            incarnation: node.incarnation,
            key: node.key,
        };
        let nodes = config
            .nodes
            .iter()
            .map(|(id, node)| (*id, peer(node)))
            .collect();
        MemberList {
            epoch: config.epoch,
            nodes,
            next: config.next.node,
        }
    }
}

impl From<VecMap<NodeId, PeerAddr>> for MemberList {
    /// Builds the member list of a node without a configuration, from the members that it knows. If
    /// it knows their keys, the list was complete when it joined, so missing numbers belong to
    /// nodes that have left.
    fn from(nodes: VecMap<NodeId, PeerAddr>) -> MemberList {
        let last = nodes
            .iter()
            .next_back()
            .filter(|_| nodes.values().any(|peer| peer.key.is_some()));
        let next = last.map_or(0, |(node, _)| node.0.saturating_add(1));
        MemberList {
            nodes,
            next,
            ..MemberList::default()
        }
    }
}

impl MemberList {
    /// Returns how a node relates to the cluster.
    pub fn standing(&self, node: NodeId) -> NodeStanding {
        match self.nodes.get(&node) {
            Some(peer) => NodeStanding::Member(peer.key),
            None if node.0 < self.next => NodeStanding::Left,
            None => NodeStanding::Unknown,
        }
    }

    /// Merges newer information from another member list.
    pub fn learn(&mut self, other: &MemberList) {
        if other.epoch >= self.epoch && other.next > 0 {
            self.nodes
                .retain(|node, _| node.0 >= other.next || other.nodes.contains_key(node));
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
                None if node.0 >= self.next => {
                    self.nodes.insert(*node, peer.clone());
                }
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

    fn member_list(epoch: u64, nodes: &[u32], next: u32) -> MemberList {
        let peer = |node: u32| PeerAddr {
            addr: format!("{node}@{epoch}"),
            incarnation: Incarnation(epoch),
            key: Some([node as u8; 32]),
        };
        MemberList {
            epoch: Epoch(epoch),
            nodes: nodes.iter().map(|n| (NodeId(*n), peer(*n))).collect(),
            next,
        }
    }

    #[test]
    fn old_lists_never_restore_removed_nodes() {
        let mut known = member_list(5, &[1, 2], 4);
        known.learn(&member_list(3, &[1, 2, 3], 4));
        assert_eq!(known.standing(NodeId(3)), NodeStanding::Left);
        assert_eq!(known.nodes[&NodeId(1)].addr, "1@5");
        assert_eq!(known.standing(NodeId(4)), NodeStanding::Unknown);
        known.learn(&member_list(7, &[2, 4], 5));
        assert_eq!(
            (known.standing(NodeId(1)), known.standing(NodeId(4))),
            (NodeStanding::Left, NodeStanding::Member(Some([4; 32])))
        );
        assert_eq!(known.nodes[&NodeId(2)].addr, "2@7");
    }

    #[test]
    fn keys_of_members_never_change() {
        let mut known = member_list(5, &[1], 2);
        let mut forged = member_list(9, &[1], 2);
        forged.nodes.get_mut(&NodeId(1)).unwrap().key = Some([66; 32]);
        known.learn(&forged);
        assert_eq!(
            known.standing(NodeId(1)),
            NodeStanding::Member(Some([1; 32]))
        );
    }

    #[test]
    fn joining_nodes_know_only_members() {
        let known = MemberList::from(VecMap::new());
        assert_eq!(
            (known.standing(NodeId(1)), known.next),
            (NodeStanding::Unknown, 0)
        );
        let known = MemberList::from(member_list(1, &[1, 3], 9).nodes);
        assert_eq!(
            (known.standing(NodeId(2)), known.standing(NodeId(4))),
            (NodeStanding::Left, NodeStanding::Unknown)
        );
    }

    #[test]
    fn lists_survive_the_highest_node_number() {
        assert_eq!(
            MemberList::from(member_list(1, &[u32::MAX], 0).nodes).standing(NodeId(1)),
            NodeStanding::Left
        );
    }
}
