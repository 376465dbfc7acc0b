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
            self.record_recovery(out);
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
            let names = self.config.node_names(given_up.iter().map(|(id, _)| id));
            tracing::warn!("continuing without {names}, which did not come back");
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
            tracing::warn!(
                "{} votes instead of {}, which did not come back",
                config.node_name(*spare),
                config.node_name(*lost)
            );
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

/// Whether a node is leaving, and has become empty.
fn is_ready_to_leave(config: &Config, id: NodeId, node: &NodeInfo) -> bool {
    node.leaving && !config.has_copies(id)
}

/// The nodes that stay in the cluster, while `voters_wanted` moves votes between them.
struct Electorate<'a> {
    config: &'a Config,
    voters: Vec<(NodeId, &'a NodeInfo)>,
    /// The nodes that are up and could get a vote.
    spare: Vec<NodeId>,
    /// The number of voters in each failure domain.
    by_domain: VecMap<Option<NodeId>, usize>,
}

impl<'a> Electorate<'a> {
    fn of(config: &'a Config) -> Self {
        let mut electorate = Electorate {
            config,
            voters: Vec::new(),
            spare: Vec::new(),
            by_domain: VecMap::new(),
        };
        for (id, node) in &config.nodes {
            if is_ready_to_leave(config, *id, node) {
                continue;
            }
            if node.voter {
                let domain = electorate.domain(*id);
                *electorate.by_domain.entry(domain).or_default() += 1;
                electorate.voters.push((*id, node));
            } else if node.up {
                electorate.spare.push(*id);
            }
        }
        electorate
    }

    fn domain(&self, node: NodeId) -> Option<NodeId> {
        match self.config.voters_spread() {
            Some(key) => self.config.domain_by(key, node),
            None => Some(node),
        }
    }

    fn voters_in(&self, domain: Option<NodeId>) -> usize {
        self.by_domain.get(&domain).copied().unwrap_or(0)
    }

    /// The best node for a further vote: one of the domain with the fewest voters. Nodes without a
    /// domain come last.
    fn best_spare(&self) -> Option<NodeId> {
        self.spare.iter().copied().min_by_key(|node| {
            let domain = self.domain(*node);
            (domain.is_none(), self.voters_in(domain))
        })
    }

    /// Chooses `count` further voters. Returns `None` if there are too few nodes.
    fn choose_new(mut self, count: usize) -> Option<Vec<NodeId>> {
        let mut new = Vec::new();
        for _ in 0..count {
            let node = self.best_spare()?;
            let domain = self.domain(node);
            *self.by_domain.entry(domain).or_default() += 1;
            self.spare.retain(|other| *other != node);
            new.push(node);
        }
        Some(new)
    }

    /// Chooses the voters beyond `wanted`: first those that are down, then those of the largest
    /// domain, and the leader last.
    fn choose_surplus(mut self, wanted: usize, leader: NodeId) -> Vec<NodeId> {
        let mut remaining = std::mem::take(&mut self.voters);
        let mut surplus = Vec::new();
        while remaining.len() > wanted {
            remaining.sort_by_key(|(id, node)| {
                let in_domain = self.voters_in(self.domain(*id));
                (node.up, Reverse(in_domain), *id == leader, Reverse(*id))
            });
            let (id, _) = remaining.remove(0);
            let domain = self.domain(id);
            *self.by_domain.entry(domain).or_default() -= 1;
            surplus.push(id);
        }
        surplus
    }
}

/// Returns the next changes to the set of voters. An intermediate set can be unsuitable, so Raft's
/// voters change only when no changes remain.
///
/// A leaving node votes until it is empty. That can take hours, and the others need its vote if one
/// of them fails.
pub(crate) fn voters_wanted(config: &Config, leader: NodeId) -> Vec<Command> {
    let add = |node| Command::SetVoter { node, voter: true };
    let remove = |node| Command::SetVoter { node, voter: false };

    let electorate = Electorate::of(config);
    let voters = electorate.voters.len();
    let up = electorate.spare.len() + electorate.voters.iter().filter(|(_, node)| node.up).count();
    let wanted = voters_of(config, up.max(voters));
    if voters < wanted {
        // Add all missing voters or none: two voters are worse than one.
        return match electorate.choose_new(wanted - voters) {
            Some(new) => new.into_iter().map(add).collect(),
            None => Vec::new(),
        };
    }

    // One domain has the majority. Another one gets a voter, and the next round removes the
    // surplus.
    let minority = wanted / 2;
    if voters == wanted
        && electorate
            .by_domain
            .values()
            .any(|count| *count > minority.max(1))
        && let Some(node) = electorate.best_spare()
        && let Some(domain) = electorate.domain(node)
        && electorate.voters_in(Some(domain)) < minority
    {
        return vec![add(node)];
    }

    if let Some(node) = config.nodes.get(&leader)
        && is_ready_to_leave(config, leader, node)
    {
        // The next leader removes the others. That leader is known to be reachable.
        return if node.voter {
            vec![remove(leader)]
        } else {
            Vec::new()
        };
    }

    // An even number of voters tolerates no more losses than the odd number below it.
    let surplus = electorate.choose_surplus(wanted, leader);
    let leaving = config
        .nodes
        .iter()
        .filter(|(id, node)| node.voter && is_ready_to_leave(config, **id, node))
        .map(|(id, _)| *id);
    leaving.chain(surplus).map(remove).collect()
}
