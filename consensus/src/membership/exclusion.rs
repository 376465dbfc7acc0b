//! The leader's answer to a partial network. All members must reach each other, so one node of each broken pair must leave.
//!
//! The leader *bars* such a node: it grants it no more leases, and declares it dead when the last one has expired. If the path
//! heals before that, the node stays. If the leader itself should leave, it first hands the leadership to a node that stays.
//!
//! Invariants:
//! - A barred node gets no lease from this leader.
//! - A node that this leader has excluded returns only when all members reach it. Its own probes may not show the fault.
//! - A pair counts only while both nodes show signs of life. The rules for silent nodes deal with all others.
//! - A new leader does not hand over, and an attempt has a time limit. So some leader always decides.
//!
//! Excludes: when a path counts as lost, and when a node returns (`paths`).

use super::{Lead, Membership, Output, PathReport};
use cluster::config::{Command, Config, MemberState, MirrorInfo};
use cluster::ids::NodeId;
use cluster::time::Instant;
use cluster::{VecMap, VecSet};
use std::cmp::Reverse;

/// The maximum number of choices that one search compares. The first ones are those that a greedy search would find.
const CHOICES_MAX: usize = 128;

type Nodes = VecSet<NodeId>;
/// Pairs of nodes that cannot reach each other, with the lower id first.
type Pairs = VecSet<(NodeId, NodeId)>;

/// The leader's present decision.
#[derive(Clone, Debug, Default)]
pub(super) struct Exclusion {
    /// The nodes that must leave, and since when they have got no lease.
    pub(super) barred: VecMap<NodeId, Instant>,
    /// The nodes that the next leader will reach. This one must not declare them dead for their silence.
    pub(super) spared: Nodes,
    /// The nodes that this leader has barred and that have not returned.
    excluded: Nodes,
    /// The nodes that some member does not reach at the moment.
    unreached: Nodes,
    /// When this leader began to hand over.
    yielding: Option<Instant>,
    next: Instant,
}

/// The network, as the reports describe it.
struct Survey {
    /// The members that show signs of life, and the leader.
    alive: Nodes,
    /// The members whose heartbeats arrive, and whether those have reports. Earlier releases send none.
    heard: VecMap<NodeId, bool>,
    broken: Pairs,
    unreached: Nodes,
}

/// The price of a choice. Earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Price {
    /// Mirrors that would have no current copy within reach.
    stranded: usize,
    /// Nodes of an earlier release, which would return at once.
    restless: usize,
    members: usize,
    is_leader_out: bool,
    /// Nodes that are not barred yet. A change of mind costs time.
    fresh: usize,
    /// Current copies that would go stale.
    copies: usize,
    /// Among equals, the nodes that joined last leave.
    nodes: Reverse<Nodes>,
}

impl Membership {
    /// Decides which nodes must leave, once in each interval of the heartbeats.
    pub(super) fn exclude(&mut self, now: Instant, out: &mut Vec<Output>) {
        let Some(lead) = self.lead.as_ref().filter(|lead| now >= lead.exclusion.next) else { return };
        let mut new = Exclusion { next: now + self.timing.heartbeat, ..Exclusion::default() };
        let survey = self.survey(now, lead);
        if !survey.broken.is_empty() {
            let (old, me) = (&lead.exclusion, self.me);
            let holders = holders(&self.config, &survey.alive);
            let price = |nodes: &Nodes| self.price(nodes, &survey, &holders, old);
            let best = |first: Nodes| choices(&survey.broken, first).into_iter().min_by_key(price).unwrap_or_default();
            let (staying, leaving) = (best(partners(&survey.broken, me)), best([me].into()));
            let may_yield = now.since(lead.elected) >= self.timing.dead
                && old.yielding.is_none_or(|since| now.since(since) < self.timing.lease)
                && price(&leaving) < price(&staying);
            new.yielding = old.yielding;
            if let Some(heir) = self.heir(&survey, &leaving).filter(|_| may_yield) {
                if new.yielding.is_none() {
                    tracing::warn!("the paths {:?} are broken: this node asks {heir} to lead", survey.broken);
                    new.yielding = Some(now);
                }
                new.spared = &survey.alive - &leaving;
                out.push(Output::HandOver(heir));
            } else {
                for node in staying.iter().filter(|node| !old.barred.contains_key(node)) {
                    tracing::warn!("{node} cannot reach {:?}: it gets no more leases", partners(&survey.broken, *node));
                }
                new.barred = staying.into_iter().map(|node| (node, old.barred.get(&node).copied().unwrap_or(now))).collect();
            }
        }
        let is_out = |node: &&NodeId| lead.declaring.contains_key(node) || self.config.nodes.get(node).is_some_and(|n| !n.up);
        new.excluded = lead.exclusion.excluded.iter().filter(is_out).chain(new.barred.keys()).copied().collect();
        new.unreached = survey.unreached;
        if let Some(lead) = &mut self.lead {
            lead.exclusion = new;
        }
    }

    /// Whether the leader must ignore a command, because it would bring an excluded node back too early.
    #[must_use]
    pub fn holds_back(&self, command: &Command) -> bool {
        let (Command::NodeUp { node, addr, .. }, Some(Lead { exclusion, .. })) = (command, &self.lead) else { return false };
        // The members cannot reach a node that has moved until this command has told them its address.
        let has_moved = self.config.nodes.get(node).is_some_and(|info| info.addr != *addr);
        exclusion.excluded.contains(node) && exclusion.unreached.contains(node) && !has_moved
    }

    fn survey(&self, now: Instant, lead: &Lead) -> Survey {
        let (me, timing, own) = (self.me, self.timing, self.paths.report(now, &self.config));
        let mut reports: VecMap<NodeId, &PathReport> = [(me, &own)].into();
        let (mut members, mut heard, mut broken) = (Nodes::new(), VecMap::new(), Pairs::new());
        for (id, info) in self.config.nodes.iter().filter(|(id, info)| info.up && **id != me) {
            let peer = lead.peers.get(id);
            let has_ended = self.gone.contains_key(id) || peer.is_some_and(|peer| peer.incarnation > info.incarnation);
            if has_ended || lead.declaring.contains_key(id) || self.restarts(now, *id, info) {
                continue;
            }
            members.insert(*id);
            let last = peer.filter(|peer| peer.incarnation == info.incarnation).and_then(|peer| peer.heard);
            let base = peer.map_or(lead.since, |peer| peer.up_since.max(lead.since));
            if let Some(peer) = peer.filter(|_| last.is_some_and(|last| now.since(last) < timing.lease / 2)) {
                heard.insert(*id, peer.paths.is_some());
                reports.extend(peer.paths.as_ref().map(|report| (*id, report)));
            } else if own.silent.contains(id) && now.since(base.max(last.unwrap_or(base))) >= timing.lease + timing.heartbeat {
                // The leader is about to declare this node dead, so it cannot wait until the path counts as lost.
                broken.insert(pair(me, *id));
            }
        }
        for (node, report) in &reports {
            let is_current = |(peer, life): &(&NodeId, _)| self.config.nodes.get(peer).is_some_and(|n| &n.incarnation == *life);
            broken.extend(report.lost.iter().filter(is_current).map(|(peer, _)| pair(*node, *peer)));
        }
        let answers = |node: &NodeId| heard.contains_key(node) || reports.values().any(|report| !report.silent.contains(node));
        let alive: Nodes = members.into_iter().filter(answers).chain([me]).collect();
        broken.retain(|(a, b)| a != b && alive.contains(a) && alive.contains(b));
        let unreached = reports.values().flat_map(|report| &report.silent).copied().collect();
        Survey { alive, heard, broken, unreached }
    }

    fn price(&self, nodes: &Nodes, survey: &Survey, holders: &VecMap<Nodes, usize>, old: &Exclusion) -> Price {
        let count = |holds: &dyn Fn(&Nodes) -> bool| holders.iter().filter(|(of, _)| holds(of)).map(|(_, count)| count).sum();
        // The copies of a node that has not recovered yet cannot replace those of its partners.
        let has_recovered = |node: &NodeId| self.config.nodes.get(node).is_some_and(|info| info.recovered >= info.changed);
        Price {
            stranded: count(&|of| of.is_subset(nodes)),
            restless: nodes.iter().filter(|node| survey.heard.get(node) == Some(&false)).count(),
            members: nodes.iter().filter(|node| self.config.nodes.get(node).is_some_and(|info| info.up)).count(),
            is_leader_out: nodes.contains(&self.me),
            fresh: nodes.iter().filter(|node| !old.barred.contains_key(node)).count(),
            copies: count(&|of| of.intersection(nodes).any(has_recovered)),
            nodes: Reverse(nodes.clone()),
        }
    }

    /// A voter that stays and reads reports. If possible, this node can reach it.
    fn heir(&self, survey: &Survey, leaving: &Nodes) -> Option<NodeId> {
        let votes = |node: &NodeId| self.raft.quorums.iter().all(|quorum| quorum.nodes.contains(node));
        let able = survey.heard.iter().filter(|(node, reports)| **reports && votes(node) && !leaving.contains(node));
        able.map(|(node, _)| *node).min_by_key(|node| survey.broken.contains(&pair(self.me, *node)))
    }
}

fn pair(a: NodeId, b: NodeId) -> (NodeId, NodeId) {
    (a.min(b), a.max(b))
}

/// The nodes that a node cannot reach.
fn partners(broken: &Pairs, node: NodeId) -> Nodes {
    broken.iter().filter(|(a, b)| *a == node || *b == node).map(|(a, b)| if *a == node { *b } else { *a }).collect()
}

/// Counts the mirrors by the set of living nodes that serve a current copy.
fn holders(config: &Config, alive: &Nodes) -> VecMap<Nodes, usize> {
    let of = |mirror: &MirrorInfo| -> Nodes {
        let current = mirror.members.iter().filter(|copy| copy.state == MemberState::InSync && config.serves(copy.disk));
        current.filter_map(|copy| config.node_of(copy.disk)).filter(|node| alive.contains(node)).collect()
    };
    let mut counts = VecMap::new();
    config.mirrors.values().for_each(|mirror| *counts.entry(of(mirror)).or_default() += 1);
    counts
}

/// Lists sets of nodes that contain `first` and one node of each pair.
fn choices(broken: &Pairs, first: Nodes) -> Vec<Nodes> {
    let (mut found, mut begun) = (Vec::new(), vec![first]);
    while let Some(out) = begun.pop().filter(|_| found.len() < CHOICES_MAX) {
        let open: Pairs = broken.iter().filter(|(a, b)| !out.contains(a) && !out.contains(b)).copied().collect();
        let mut counts: VecMap<NodeId, usize> = VecMap::new();
        open.iter().flat_map(|(a, b)| [*a, *b]).for_each(|node| *counts.entry(node).or_default() += 1);
        match counts.into_iter().max_by_key(|(_, count)| *count) {
            None => found.push(out),
            // Either this node leaves, or all nodes that it cannot reach do.
            Some((worst, _)) => begun.extend([&out | &partners(&open, worst), &out | &[worst].into()]),
        }
    }
    found
}
