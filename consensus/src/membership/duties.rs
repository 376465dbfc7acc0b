//! The leader's periodic work on the configuration: voters, absent nodes, and nodes that have left.

use super::{Membership, Output};
use cluster::VecMap;
use cluster::config::{Command, Config, MemberState, NodeInfo};
use cluster::ids::{Incarnation, NodeId};
use cluster::node::Layer;
use cluster::time::Instant;
use std::cmp::Reverse;

/// A voter that has been down for this many times `absent` is replaced by a node that is up, if
/// there is one.
const VOTER_ABSENT_FACTOR: u32 = 6;

impl Membership {
    /// The periodic work of a leader.
    pub(super) fn duties(&mut self, now: Instant, out: &mut Vec<Output>) {
        let epoch = self.config.epoch;
        if self.recovered() >= Layer::Mirror
            && self
                .config
                .nodes
                .values()
                .any(|n| n.up && n.recovered != epoch)
        {
            out.push(Output::Propose(Command::Recovered { epoch }));
        }

        out.extend(
            voters_wanted(&self.config, self.me)
                .into_iter()
                .map(Output::Propose),
        );

        let left = |id: &NodeId, n: &NodeInfo| {
            n.leaving && !n.up && !n.voter && !self.config.has_copies(*id)
        };
        if let Some((node, _)) = self.config.nodes.iter().find(|(id, n)| left(id, n)) {
            out.push(Output::Propose(Command::NodeRemove {
                node: *node,
                accept_loss: false,
            }));
        }

        let blocking = blocking(&self.config);
        let timing = self.timing;
        let Some(lead) = &mut self.lead else { return };
        lead.absent.retain(|node, _| blocking.contains_key(node));
        for node in blocking.keys() {
            lead.absent.entry(*node).or_insert(now);
        }

        let is_late = |node: &NodeId| {
            lead.absent
                .get(node)
                .is_some_and(|since| now.since(*since) >= timing.absent)
        };
        let given_up: Vec<_> = blocking
            .into_iter()
            .filter(|(node, _)| is_late(node))
            .collect();
        if !given_up.is_empty() {
            tracing::warn!("continuing without {given_up:?}, which did not come back");
            out.push(Output::Propose(Command::NodesDown { nodes: given_up }));
        }

        let config = &self.config;
        lead.voters_down
            .retain(|node, _| config.nodes.get(node).is_some_and(|n| n.voter && !n.up));
        for (node, _) in config.nodes.iter().filter(|(_, n)| n.voter && !n.up) {
            lead.voters_down.entry(*node).or_insert(now);
        }

        let lost = lead
            .voters_down
            .iter()
            .find(|(_, since)| now.since(**since) >= timing.absent * VOTER_ABSENT_FACTOR);
        let spare = config.nodes.iter().find(|(_, n)| n.up && !n.voter);
        if let Some((lost, _)) = lost
            && let Some((spare, _)) = spare
        {
            tracing::warn!("{spare} votes instead of {lost}, which did not come back");
            out.push(Output::Propose(Command::SetVoter {
                node: *spare,
                voter: true,
            }));
            out.push(Output::Propose(Command::SetVoter {
                node: *lost,
                voter: false,
            }));
        }
    }
}

/// Nodes that are down and hold an in-sync copy that its mirror waits for, although another node
/// that is up has one.
fn blocking(config: &Config) -> VecMap<NodeId, Incarnation> {
    let mut nodes = VecMap::new();
    for mirror in config.mirrors.values() {
        let in_sync = mirror
            .members
            .iter()
            .filter(|m| m.state == MemberState::InSync);
        let of = |m: &cluster::config::Member| {
            let disk = config.disks.get(&m.disk)?;
            config
                .nodes
                .get(&disk.node)
                .map(|n| (disk.node, config.serves(m.disk), n.up, n.incarnation))
        };
        let found: Vec<_> = in_sync.filter_map(of).collect();

        if found.iter().any(|(_, serves, _, _)| *serves) {
            nodes.extend(
                found
                    .iter()
                    .filter(|(_, _, up, _)| !up)
                    .map(|(id, _, _, incarnation)| (*id, *incarnation)),
            );
        }
    }

    nodes
}

/// The number of voters among this many nodes: one for fewer than three nodes, three for fewer than
/// five, and otherwise five.
pub fn voters_among(nodes: usize) -> usize {
    match nodes {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}

/// Like [`voters_among`], but three instead of five if only that lets the cluster survive the loss
/// of any failure domain.
pub fn voters_of(config: &Config, nodes: usize) -> usize {
    let Some(key) = config.voters_spread() else {
        return voters_among(nodes);
    };

    let mut sizes = VecMap::<NodeId, usize>::new();
    for domain in config
        .nodes
        .keys()
        .filter_map(|node| config.domain_by(key, *node))
    {
        *sizes.entry(domain).or_default() += 1;
    }

    let voter_count: usize = sizes.values().map(|size| 2.min(*size)).sum();
    if sizes.len() >= 3 && voter_count < 5 {
        voters_among(nodes).min(3)
    } else {
        voters_among(nodes)
    }
}

/// Returns the next changes to the set of voters. An intermediate set can be unsuitable, so Raft's
/// voters change only when no changes remain.
///
/// A leaving node votes until it is empty. That can take hours, and the others need its vote if one
/// of them fails.
pub(crate) fn voters_wanted(config: &Config, leader: NodeId) -> Vec<Command> {
    let leaves = |id: &NodeId, node: &NodeInfo| node.leaving && !config.has_copies(*id);
    let staying = || config.nodes.iter().filter(|(id, node)| !leaves(id, node));
    let up = staying().filter(|(_, n)| n.up).count();
    let voters = staying().filter(|(_, n)| n.voter).count();
    let domain = |id: &NodeId| {
        config
            .voters_spread()
            .map_or(Some(*id), |key| config.domain_by(key, *id))
    };
    let wanted = voters_of(config, up.max(voters));
    let mut voter_count = VecMap::<Option<NodeId>, usize>::new();
    for (id, _) in staying().filter(|(_, n)| n.voter) {
        *voter_count.entry(domain(id)).or_default() += 1;
    }

    let mut spare: Vec<NodeId> = staying()
        .filter(|(_, n)| n.up && !n.voter)
        .map(|(id, _)| *id)
        .collect();
    let mut add_one = |voter_count: &mut VecMap<Option<NodeId>, usize>| {
        let at = (0..spare.len()).min_by_key(|at| {
            (
                domain(&spare[*at]).is_none(),
                voter_count.get(&domain(&spare[*at])).copied(),
            )
        })?;
        *voter_count.entry(domain(&spare[at])).or_default() += 1;
        Some(spare.remove(at))
    };

    if voters < wanted {
        // Add all missing voters or none: two voters are worse than one.
        let new: Option<Vec<NodeId>> = (voters..wanted)
            .map(|_| add_one(&mut voter_count))
            .collect();
        return new
            .into_iter()
            .flatten()
            .map(|node| Command::SetVoter { node, voter: true })
            .collect();
    }

    // One domain has the majority. Another one gets a voter, and the next round removes the
    // surplus.
    if voters == wanted && voter_count.values().any(|count| *count > 1.max(wanted / 2)) {
        let mut after = voter_count.clone();
        if let Some(node) = add_one(&mut after)
            .filter(|node| domain(node).is_some() && after[&domain(node)] <= wanted / 2)
        {
            return vec![Command::SetVoter { node, voter: true }];
        }
    }

    if let Some(node) = config
        .nodes
        .get(&leader)
        .filter(|node| leaves(&leader, node))
    {
        // The next leader removes the others. That leader is known to be reachable.
        return if node.voter {
            vec![Command::SetVoter {
                node: leader,
                voter: false,
            }]
        } else {
            Vec::new()
        };
    }

    // An even number of voters tolerates no more losses than the odd number below it. Among the
    // remaining voters, remove a voter that is down first, then one of the largest domain, and the
    // leader last.
    let mut remaining: Vec<(&NodeId, &NodeInfo)> = staying().filter(|(_, n)| n.voter).collect();
    let mut surplus = Vec::new();
    while remaining.len() > wanted {
        remaining.sort_by_key(|(id, n)| {
            (
                n.up,
                Reverse(voter_count[&domain(id)]),
                **id == leader,
                Reverse(**id),
            )
        });
        voter_count
            .entry(domain(remaining[0].0))
            .and_modify(|count| *count -= 1);
        surplus.push(remaining.remove(0));
    }

    let leaving = config
        .nodes
        .iter()
        .filter(|(id, node)| node.voter && leaves(id, node));
    leaving
        .chain(surplus)
        .map(|(id, _)| Command::SetVoter {
            node: *id,
            voter: false,
        })
        .collect()
}
