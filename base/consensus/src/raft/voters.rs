//! The voters. A node that has lost its Raft state would break promises that it no longer
//! remembers, so it comes back as a new voter.
//!
//! Invariants:
//! - A voter is a node with one particular Raft state (`memory`). The node's later states never
//!   vote in its name.
//! - The voters follow the configuration, as long as the leader can reach a majority of the new
//!   set. The leader keeps its vote until another node leads.

use cluster::VecSet;
use cluster::config::Config;
use cluster::ids::NodeId;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};
use std::collections::BTreeSet;

/// A set of voters. Decisions need a majority of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quorum {
    /// The nodes that can vote.
    pub nodes: VecSet<NodeId>,
    /// Voters that still count towards the majority but never vote again, because their nodes have
    /// lost their Raft state.
    pub lost: usize,
}

impl Quorum {
    /// Builds the set from voter ids. The configuration says which of them can still vote.
    pub(super) fn of(voters: &[u64], config: &Config) -> Quorum {
        let (lost, present): (Vec<u64>, _) = voters
            .iter()
            .partition(|id| config.nodes.contains_key(&node(**id)) && !is_current(**id, config));
        Quorum {
            nodes: present.into_iter().map(node).collect(),
            lost: lost.len(),
        }
    }

    /// Whether these nodes are enough for a decision.
    pub fn decides(&self, has: impl Fn(NodeId) -> bool) -> bool {
        self.majority(|node| has(node).then_some(())).is_some()
    }

    /// The value that at least a majority has reached.
    pub(super) fn majority<T: Ord>(&self, value: impl Fn(NodeId) -> Option<T>) -> Option<T> {
        let mut values: Vec<T> = self.nodes.iter().filter_map(|node| value(*node)).collect();
        values.sort_unstable();
        let needed = (self.nodes.len() + self.lost) / 2 + 1;
        let at = values.len().checked_sub(needed)?;
        values.into_iter().nth(at)
    }
}

impl FromIterator<NodeId> for Quorum {
    /// Builds the set of these nodes, which can all vote.
    fn from_iter<T: IntoIterator<Item = NodeId>>(nodes: T) -> Self {
        Quorum {
            nodes: nodes.into_iter().collect(),
            lost: 0,
        }
    }
}

/// The voter id of a node with one of its Raft states. For the first state, which is 0, it equals
/// the node id.
pub(super) fn voter(node: NodeId, memory: u32) -> u64 {
    u64::from(memory) << 32 | u64::from(node.0)
}

/// The node that a voter id belongs to.
pub(super) fn node(voter: u64) -> NodeId {
    NodeId((voter & u64::from(u32::MAX)) as u32)
}

/// The id of the Raft state that a voter id belongs to.
pub(super) fn memory(voter: u64) -> u32 {
    (voter >> 32) as u32
}

/// Whether the voter's node still has the same Raft state.
pub(super) fn is_current(id: u64, config: &Config) -> bool {
    config
        .nodes
        .get(&node(id))
        .is_some_and(|info| voter(node(id), info.memory) == id)
}

/// The next step from the current voters to the target set. The leader keeps its vote until another
/// node leads.
pub(super) fn next_change(cs: &ConfState, config: &Config, leader: u64) -> Option<ConfChangeV2> {
    let mut change = ConfChangeV2::default();
    if !cs.voters_outgoing.is_empty() {
        // An empty change completes the last one: it leaves the joint state.
        return Some(change);
    }

    let mut steps = Vec::new();
    let mut step = |change_type, node_id| {
        steps.push(ConfChangeSingle {
            change_type,
            node_id,
            ..ConfChangeSingle::default()
        })
    };
    if !config.nodes.values().any(|n| n.voter) {
        return None;
    }

    for (id, info) in &config.nodes {
        let id = voter(*id, info.memory);
        match (
            info.voter || id == leader,
            cs.voters.contains(&id),
            cs.learners.contains(&id),
        ) {
            (true, false, true) => step(ConfChangeType::AddNode, id),
            // A node sends messages to the leader only if it is at least a learner.
            (false, true, _) | (_, false, false) => step(ConfChangeType::AddLearnerNode, id),
            _ => {}
        }
    }

    for id in cs.voters.iter().chain(&cs.learners) {
        if !is_current(*id, config) && *id != leader {
            step(ConfChangeType::RemoveNode, *id);
        }
    }

    if steps.is_empty() {
        return None;
    }

    if steps.len() > 1 {
        // The joint state is left explicitly, because the crate forgets to leave it if the leader
        // changes meanwhile.
        change.set_transition(ConfChangeTransition::Explicit);
    }

    change.set_changes(steps.into());
    Some(change)
}

/// The voters that remain after a change.
pub(super) fn voters_after(cs: &ConfState, change: &ConfChangeV2) -> BTreeSet<u64> {
    let mut voters: BTreeSet<u64> = cs.voters.iter().copied().collect();
    for single in change.get_changes() {
        match single.get_change_type() {
            ConfChangeType::AddNode => voters.insert(single.node_id),
            ConfChangeType::AddLearnerNode | ConfChangeType::RemoveNode => {
                voters.remove(&single.node_id)
            }
        };
    }
    voters
}
