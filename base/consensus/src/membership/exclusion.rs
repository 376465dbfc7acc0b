//! The leader's answer to a partial network. All members must reach each other, so one node of each
//! broken pair must leave.
//!
//! The leader *bans* such a node: it grants it no more leases, and declares it dead when the last
//! one has expired. If the path heals before that, the node stays. If the leader itself should
//! leave, it first hands the leadership to a node that stays.
//!
//! Invariants:
//! - A banned node gets no lease from this leader.
//! - A node that this leader has excluded returns only when all members reach it. Its own probes
//!   may not show the fault.
//! - A pair counts only while both nodes show signs of life. The rules for silent nodes deal with
//!   all others.
//! - A new leader hands over only if it has no copies and its heir has some, and an attempt has a
//!   time limit. So some leader always decides.
//!
//! Excludes: when a path counts as lost, and when a node returns (`paths`); which nodes leave
//! because of lossy paths (`lossy`).

use super::lossy::{self, Suspects};
use super::{Lead, Membership, Output, PathReport};
use cluster::config::{Command, Config, MemberState, MirrorInfo};
use cluster::gauge::PacketLoss;
use cluster::ids::NodeId;
use cluster::node::{Layer, PathLoss, Role};
use cluster::time::Instant;
use cluster::{VecMap, VecSet};
use std::cell::OnceCell;
use std::cmp::Reverse;

/// The maximum number of choices that one search compares. The first ones are those that a greedy
/// search would find.
const CHOICES_MAX: usize = 128;

pub(super) type Nodes = VecSet<NodeId>;
/// Pairs of nodes, with the lower id first.
pub(super) type Pairs = VecSet<(NodeId, NodeId)>;

/// The leader's present decision.
#[derive(Clone, Debug, Default)]
pub(super) struct Exclusion {
    /// The nodes that must leave, and since when they have got no lease.
    pub(super) banned: VecMap<NodeId, Instant>,
    /// The nodes that the next leader will reach. This one must not declare them dead for their
    /// silence.
    pub(super) spared: Nodes,
    /// The nodes that this leader has banned and that have not returned.
    pub(super) excluded: Nodes,
    /// The nodes that some member does not reach at the moment.
    unreached: Nodes,
    pub(super) suspects: Suspects,
    /// The nodes whose paths have not been well for long enough.
    unwelcome: Nodes,
    /// When this leader began to hand over.
    yielding: Option<Instant>,
    /// Since when a node with disks could have led instead of this one, which has none.
    relievable: Option<Instant>,
    next: Instant,
}

/// The network, as the reports describe it.
pub(super) struct Survey {
    /// The members that show signs of life, and the leader.
    pub(super) alive: Nodes,
    /// The nodes that show signs of life, members or not.
    pub(super) answering: Nodes,
    /// The members whose heartbeats arrive.
    heard: Nodes,
    broken: Pairs,
    unreached: Nodes,
    pub(super) lossy: Vec<PathLoss>,
    holders: OnceCell<VecMap<Nodes, usize>>,
}

impl Survey {
    /// Counts the mirrors by the set of living nodes that serve a current copy. A healthy network
    /// never needs that.
    pub(super) fn holders(&self, config: &Config) -> &VecMap<Nodes, usize> {
        self.holders.get_or_init(|| {
            let of = |mirror: &MirrorInfo| -> Nodes {
                let current = mirror
                    .members
                    .iter()
                    .filter(|copy| copy.state == MemberState::InSync && config.serves(copy.disk));
                current
                    .filter_map(|copy| config.node_of(copy.disk))
                    .filter(|node| self.alive.contains(node))
                    .collect()
            };

            let mut counts = VecMap::new();
            for mirror in config.mirrors.values() {
                *counts.entry(of(mirror)).or_default() += 1;
            }
            counts
        })
    }

    /// The pairs of living members with a high loss.
    fn weak(&self) -> Pairs {
        lossy::pairs_from(PacketLoss::HIGH, &self.lossy, &self.alive)
    }
}

/// The price of a choice. Earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Price {
    /// Mirrors that would have no current copy within reach.
    stranded: usize,
    members: usize,
    /// Lossy pairs that would remain. A bad link often breaks one of its paths before the others.
    weak: usize,
    with_copies: usize,
    with_mounts: usize,
    with_services: usize,
    is_leader_out: bool,
    /// Nodes that are not banned yet. A change of mind costs time.
    fresh: usize,
    /// Current copies that would go stale.
    copies: usize,
    /// Among equals, the nodes that joined last leave.
    nodes: Reverse<Nodes>,
}

impl Membership {
    /// Decides which nodes must leave, once in each interval of the heartbeats.
    pub(super) fn exclude(&mut self, now: Instant, out: &mut Vec<Output>) {
        let Some(lead) = self.lead.as_ref().filter(|lead| now >= lead.exclusion.next) else {
            return;
        };

        let mut new = Exclusion {
            next: now + self.timing.heartbeat,
            ..Exclusion::default()
        };
        let old = &lead.exclusion;
        let me = self.me;
        let timing = self.timing;
        let survey = self.survey(now, lead);
        let blamed = self.blame(now, lead, &survey);

        new.suspects = old.suspects.after(now, &blamed, &self.config, timing);
        new.unwelcome = new.suspects.unwelcome(now, timing);

        // The nodes that leave if this one keeps leading, and a better choice that includes this
        // one.
        let (mut leaving, better) = if survey.broken.is_empty() {
            let leaving = &new.suspects.confirmed(now, timing) - &[me].into();
            (leaving, blamed.contains(&me).then_some(blamed))
        } else {
            self.cheapest_choices(&survey, old)
        };

        if let Some(heir) = self.hand_over(now, lead, &survey, better, &mut new) {
            // The heir decides who leaves.
            leaving = Nodes::new();
            out.push(Output::HandOver(heir));
        } else if let Some(heir) = self.relief(&survey, old) {
            new.relievable = old
                .relievable
                .or(Some(now))
                .filter(|since| now.since(*since) < timing.absent);
            if new.relievable.is_none() {
                let name = self.config.node_name(heir);
                tracing::info!("this node has no disks, and asks {name} to lead");
                out.push(Output::HandOver(heir));
            }
        }

        for node in leaving.iter().filter(|node| !old.banned.contains_key(node)) {
            let partners = partners(&(&survey.broken | &survey.weak()), *node);
            let partners = self.config.node_names(&partners);
            let name = self.config.node_name(*node);
            tracing::warn!(
                "the paths between {name} and {partners} are broken or lossy: {name} gets no \
                 more leases"
            );
        }

        new.banned = leaving
            .into_iter()
            .map(|node| (node, old.banned.get(&node).copied().unwrap_or(now)))
            .collect();

        let is_out = |node: &&NodeId| {
            lead.declaring.contains_key(node) || self.config.nodes.get(node).is_some_and(|n| !n.up)
        };
        new.excluded = lead
            .exclusion
            .excluded
            .iter()
            .filter(is_out)
            .chain(new.banned.keys())
            .copied()
            .collect();

        new.unreached = survey.unreached;
        self.paths.on_told(now, lossy::worst(&survey.lossy));
        if let Some(lead) = &mut self.lead {
            lead.exclusion = new;
        }
    }

    /// Returns the cheapest nodes to exclude so that no broken pair remains, without this node.
    /// Also returns the cheapest choice with this node, if that is cheaper.
    fn cheapest_choices(&self, survey: &Survey, old: &Exclusion) -> (Nodes, Option<Nodes>) {
        let price = |nodes: &Nodes| self.price(nodes, survey, old);
        let best = |first: Nodes| {
            choices(&survey.broken, first)
                .into_iter()
                .min_by_key(price)
                .unwrap_or_default()
        };

        let without_me = best(partners(&survey.broken, self.me));
        let with_me = best([self.me].into());
        let is_better = price(&with_me) < price(&without_me);
        (without_me, is_better.then_some(with_me))
    }

    /// Returns the node that should lead now, if `better` is a choice that excludes this one. Notes
    /// the attempt in `new`.
    fn hand_over(
        &self,
        now: Instant,
        lead: &Lead,
        survey: &Survey,
        better: Option<Nodes>,
        new: &mut Exclusion,
    ) -> Option<NodeId> {
        let me = self.me;
        let timing = self.timing;

        // A lossy link slows the hand-over down, and may allow it at a later attempt.
        let is_weak = !partners(&survey.weak(), me).is_empty();
        let limit = if is_weak { timing.absent } else { timing.lease };
        let is_unsettled = better.is_some() || !survey.broken.is_empty();
        new.yielding = lead
            .exclusion
            .yielding
            .filter(|since| is_unsettled && (!is_weak || now.since(*since) < limit * 2));

        let better = better?;
        let heir = self.heir(survey, &better)?;
        let is_new_leader = now.since(lead.elected) < timing.dead;
        let only_heir_has_copies = !self.config.has_copies(me) && self.config.has_copies(heir);
        let has_timed_out = new.yielding.is_some_and(|since| now.since(since) >= limit);
        if (is_new_leader && !only_heir_has_copies) || has_timed_out {
            return None;
        }

        if new.yielding.is_none() {
            let partners = partners(&(&survey.broken | &survey.weak()), me);
            tracing::warn!(
                "the paths to {} are broken or lossy: this node asks {} to lead",
                self.config.node_names(&partners),
                self.config.node_name(heir)
            );
            new.yielding = Some(now);
        }
        new.spared = &survey.alive - &better;
        Some(heir)
    }

    /// Whether the leader must ignore a command, because it would admit a node too early.
    #[must_use]
    pub fn holds_back(&self, command: &Command) -> bool {
        let Command::NodeUp { node, addr, .. } = command else {
            return false;
        };
        let Some(Lead { exclusion, .. }) = &self.lead else {
            return false;
        };
        if self.is_below_floor() {
            return true;
        }

        // The members cannot reach a node that has moved until this command has told them its
        // address.
        let has_moved = self
            .config
            .nodes
            .get(node)
            .is_some_and(|info| info.addr != *addr);
        let is_unreached = exclusion.excluded.contains(node) && exclusion.unreached.contains(node);
        let is_sick = exclusion.unwelcome.contains(node) && lossy::is_spare(&self.config, *node);
        (is_unreached || is_sick) && !has_moved
    }

    fn survey(&self, now: Instant, lead: &Lead) -> Survey {
        let me = self.me;
        let timing = self.timing;
        let own = self.paths.report(now, &self.config);
        let mut reports: VecMap<NodeId, &PathReport> = [(me, &own)].into();
        let mut members = Nodes::new();
        let mut heard = Nodes::new();
        let mut broken = Pairs::new();
        for (id, info) in self
            .config
            .nodes
            .iter()
            .filter(|(id, info)| info.up && **id != me)
        {
            let peer = lead.peers.get(id);
            let has_ended = self.gone.contains_key(id)
                || peer.is_some_and(|peer| peer.incarnation > info.incarnation);
            if has_ended || lead.declaring.contains_key(id) || self.restarts(now, *id, info) {
                continue;
            }

            members.insert(*id);
            let last = peer
                .filter(|peer| peer.incarnation == info.incarnation)
                .and_then(|peer| peer.heard);
            let base = peer.map_or(lead.since, |peer| peer.up_since.max(lead.since));
            if let Some(peer) =
                peer.filter(|_| last.is_some_and(|last| now.since(last) < timing.lease / 2))
            {
                heard.insert(*id);
                reports.extend(peer.paths.as_ref().map(|report| (*id, report)));
            } else if own.silent.contains(id)
                && now.since(base.max(last.unwrap_or(base))) >= timing.lease + timing.heartbeat
            {
                // The leader is about to declare this node dead, so it cannot wait until the path
                // counts as lost.
                broken.insert(pair(me, *id));
            }
        }

        for (node, report) in &reports {
            let is_current = |(peer, life): &(&NodeId, _)| {
                self.config
                    .nodes
                    .get(peer)
                    .is_some_and(|n| &n.incarnation == *life)
            };
            broken.extend(
                report
                    .lost
                    .iter()
                    .filter(is_current)
                    .map(|(peer, _)| pair(*node, *peer)),
            );
        }

        let answers = |node: &NodeId| {
            heard.contains(node) || reports.values().any(|report| !report.silent.contains(node))
        };
        let alive: Nodes = members.into_iter().filter(answers).chain([me]).collect();
        let answering = self.config.nodes.keys().copied().filter(answers).collect();
        broken.retain(|(a, b)| a != b && alive.contains(a) && alive.contains(b));

        let unreached = reports
            .values()
            .flat_map(|report| &report.silent)
            .copied()
            .collect();
        Survey {
            alive,
            answering,
            heard,
            broken,
            unreached,
            lossy: self.lossy_paths(now, lead),
            holders: OnceCell::new(),
        }
    }

    pub(super) fn price(&self, nodes: &Nodes, survey: &Survey, old: &Exclusion) -> Price {
        let holders = survey.holders(&self.config);
        let count = |holds: &dyn Fn(&Nodes) -> bool| {
            holders
                .iter()
                .filter(|(of, _)| holds(of))
                .map(|(_, count)| count)
                .sum()
        };
        let members = |has: &dyn Fn(NodeId) -> bool| {
            nodes
                .iter()
                .filter(|node| {
                    self.config.nodes.get(node).is_some_and(|info| info.up) && has(**node)
                })
                .count()
        };

        Price {
            stranded: count(&|of| of.is_subset(nodes)),
            members: members(&|_| true),
            weak: survey
                .weak()
                .iter()
                .filter(|(a, b)| !nodes.contains(a) && !nodes.contains(b))
                .count(),
            with_copies: members(&|node| self.config.has_copies(node)),
            with_mounts: members(&|node| self.has_role(node, Role::Mounts)),
            with_services: members(&|node| self.has_role(node, Role::Services)),
            is_leader_out: nodes.contains(&self.me),
            fresh: nodes
                .iter()
                .filter(|node| !old.banned.contains_key(node))
                .count(),
            copies: count(&|of| of.intersection(nodes).any(|node| self.has_recovered(*node))),
            nodes: Reverse(nodes.clone()),
        }
    }

    /// The copies of a node that has not recovered yet cannot replace those of its partners.
    pub(super) fn has_recovered(&self, node: NodeId) -> bool {
        self.config
            .nodes
            .get(&node)
            .is_some_and(|info| info.recovered >= info.changed)
    }

    /// A node that has not named its roles counts as having those of the leader, so that they
    /// decide nothing.
    fn has_role(&self, node: NodeId, role: Role) -> bool {
        let named = self
            .lead
            .as_ref()
            .and_then(|lead| lead.peers.get(&node)?.roles.as_ref());
        named.unwrap_or(&self.roles).contains(&role)
    }

    /// The voters that the leader hears.
    fn able_to_lead(&self, survey: &Survey) -> impl Iterator<Item = NodeId> {
        let votes = |node: &NodeId| {
            self.raft
                .quorums
                .iter()
                .all(|quorum| quorum.nodes.contains(node))
        };
        survey.heard.iter().copied().filter(votes)
    }

    /// A voter that stays. If possible, this node can reach it, and it has disks.
    fn heir(&self, survey: &Survey, leaving: &Nodes) -> Option<NodeId> {
        let staying = self
            .able_to_lead(survey)
            .filter(|node| !leaving.contains(node));
        staying.min_by_key(|node| {
            (
                survey.broken.contains(&pair(self.me, *node)),
                !self.has_disks(*node),
            )
        })
    }

    /// A voter with disks, if this node has none. Such a node often has the worst link. The cluster
    /// must be at rest, because the next leader knows nothing of the nodes that this one keeps
    /// outside.
    fn relief(&self, survey: &Survey, old: &Exclusion) -> Option<NodeId> {
        let is_well = |node: &NodeId| {
            !survey.unreached.contains(node) && (*node == self.me || survey.heard.contains(node))
        };
        let is_at_rest = || {
            let keeps_out = old
                .excluded
                .iter()
                .chain(&old.unwelcome)
                .any(|node| survey.answering.contains(node));
            !keeps_out
                && self.recovered() == Layer::Fs
                && self.config.up().iter().all(is_well)
                && survey.weak().is_empty()
        };
        if self.has_disks(self.me) || self.raft.quorums.is_empty() || !is_at_rest() {
            return None;
        }

        let keeps_vote = |node: &NodeId| {
            self.config
                .nodes
                .get(node)
                .is_some_and(|info| info.voter && !info.leaving)
        };
        self.able_to_lead(survey)
            .find(|node| keeps_vote(node) && self.has_disks(*node))
    }

    fn has_disks(&self, node: NodeId) -> bool {
        self.config.disks.values().any(|disk| disk.node == node)
    }
}

pub(super) fn pair(a: NodeId, b: NodeId) -> (NodeId, NodeId) {
    (a.min(b), a.max(b))
}

/// The nodes that form a pair with a node.
pub(super) fn partners(broken: &Pairs, node: NodeId) -> Nodes {
    broken
        .iter()
        .filter(|(a, b)| *a == node || *b == node)
        .map(|(a, b)| if *a == node { *b } else { *a })
        .collect()
}

/// Lists sets of nodes that contain `first` and one node of each pair.
pub(super) fn choices(broken: &Pairs, first: Nodes) -> Vec<Nodes> {
    let mut found = Vec::new();
    let mut begun = vec![first];
    while let Some(out) = begun.pop().filter(|_| found.len() < CHOICES_MAX) {
        let open: Pairs = broken
            .iter()
            .filter(|(a, b)| !out.contains(a) && !out.contains(b))
            .copied()
            .collect();
        let mut counts: VecMap<NodeId, usize> = VecMap::new();
        for node in open.iter().flat_map(|(a, b)| [*a, *b]) {
            *counts.entry(node).or_default() += 1;
        }

        match counts.into_iter().max_by_key(|(_, count)| *count) {
            None => found.push(out),
            // Either this node leaves, or all nodes that it cannot reach do.
            Some((worst, _)) => {
                begun.extend([&out | &partners(&open, worst), &out | &[worst].into()])
            }
        }
    }

    found
}
