//! A set of nodes in one word, for the entries of which a node has hundreds of thousands.

use cluster::NodeId;
use serde::{Deserialize, Serialize};

/// The nodes that something may concern. Nodes whose ids differ by a multiple of 64 share a bit, so
/// the set can have too many, but never too few.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSet(u64);

impl NodeSet {
    /// No node.
    pub const NONE: NodeSet = NodeSet(0);
    /// Every node, also those that join later.
    pub const ALL: NodeSet = NodeSet(u64::MAX);

    /// One node.
    #[must_use]
    pub fn of(node: NodeId) -> NodeSet {
        NodeSet(1 << (node.0 % u64::BITS))
    }

    /// The nodes of both sets.
    #[must_use]
    pub fn join(self, other: NodeSet) -> NodeSet {
        NodeSet(self.0 | other.0)
    }

    /// Whether the set may have a node.
    #[must_use]
    pub fn has(self, node: NodeId) -> bool {
        self.0 & NodeSet::of(node).0 != 0
    }

    /// Whether the set has no node.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self == NodeSet::NONE
    }
}
