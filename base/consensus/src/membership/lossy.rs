//! The leader's answer to paths that lose many packets: the node that they share leaves, until they
//! are well.
//!
//! Unlike a broken path, a lossy one still works. So if that node cannot leave, all nodes stay.
//!
//! Invariants:
//! - The nodes that stay are a majority of the voters, and have a current copy of all that the
//!   others have.
//! - A node stays while its link carries much data. That link is only full.
//! - A node leaves at a severe loss, and returns only when no high one remains. Each departure
//!   doubles its wait.
//! - A node that is down enters at once if it has a current copy, because its mirror waits for it.
//!
//! Excludes: the measurement (`cluster::gauge`), and how a node leaves (`exclusion`).

use super::exclusion::{Nodes, Pairs, Survey, choices, pair, partners};
use super::{Lead, Membership};
use cluster::config::{Config, MemberState};
use cluster::gauge::{PacketLoss, Rates};
use cluster::ids::NodeId;
use cluster::node::PathLoss;
use cluster::time::Instant;
use cluster::{Timing, VecMap};
use std::cmp::Reverse;

/// How often the wait before a node's return can double. It starts at `dead`.
const DOUBLINGS_MAX: u32 = 6;
/// After this many times `dead` without blame, the leader forgets a node's departures.
const FORGET_FACTOR: u32 = 400;
/// A link with a severe loss never carries so many kilobytes each second, because TCP mostly waits
/// for its timeouts.
const FULL_KB_PER_S: u64 = 500;
/// The maximum number of paths that a grant names.
const TOLD_MAX: usize = 64;

/// The nodes that the leader has lately blamed for lossy paths.
#[derive(Clone, Debug, Default)]
pub(super) struct Suspects(VecMap<NodeId, Suspect>);

#[derive(Clone, Copy, Debug)]
struct Suspect {
    /// Since when the leader has blamed the node without a break. `None` if it does not blame it
    /// now.
    since: Option<Instant>,
    last: Instant,
    is_up: bool,
    departures: u32,
}

impl Suspects {
    /// Takes the newest verdict.
    pub(super) fn after(
        &self,
        now: Instant,
        blamed: &Nodes,
        config: &Config,
        timing: Timing,
    ) -> Suspects {
        let mut all = self.0.clone();
        for node in blamed {
            all.entry(*node)
                .or_insert(Suspect {
                    since: None,
                    last: now,
                    is_up: false,
                    departures: 0,
                })
                .last = now;
        }

        all.retain(|node, suspect| {
            let is_up = config.nodes.get(node).is_some_and(|info| info.up);
            let has_left = std::mem::replace(&mut suspect.is_up, is_up)
                && !is_up
                && now.since(suspect.last) < timing.dead;
            suspect.departures = (suspect.departures + u32::from(has_left)).min(DOUBLINGS_MAX);
            suspect.since = blamed.contains(node).then(|| suspect.since.unwrap_or(now));
            now.since(suspect.last) < timing.dead.saturating_mul(FORGET_FACTOR)
        });
        Suspects(all)
    }

    /// The members that must leave. The rates of a node's paths rise at different moments, so a
    /// first verdict may be wrong.
    pub(super) fn confirmed(&self, now: Instant, timing: Timing) -> Nodes {
        let lasts = |suspect: &Suspect| {
            suspect.is_up
                && suspect
                    .since
                    .is_some_and(|since| now.since(since) >= timing.lease)
        };
        self.0
            .iter()
            .filter(|(_, suspect)| lasts(suspect))
            .map(|(node, _)| *node)
            .collect()
    }

    /// The nodes that must not return yet. This includes members, because a node asks to return as
    /// soon as it has left.
    pub(super) fn unwelcome(&self, now: Instant, timing: Timing) -> Nodes {
        let waits = |suspect: &Suspect| {
            now.since(suspect.last) < timing.dead.saturating_mul(1 << suspect.departures)
        };
        self.0
            .iter()
            .filter(|(_, suspect)| waits(suspect))
            .map(|(node, _)| *node)
            .collect()
    }
}

/// Whether a node is down, and no mirror waits for it.
pub(super) fn is_spare(config: &Config, node: NodeId) -> bool {
    let mut copies = config.mirrors.values().flat_map(|mirror| &mirror.members);
    config.nodes.get(&node).is_some_and(|info| !info.up)
        && !copies.any(|copy| {
            copy.state == MemberState::InSync && config.node_of(copy.disk) == Some(node)
        })
}

/// The pairs of these nodes that lose at least so much in one direction.
pub(super) fn pairs_from(least: PacketLoss, paths: &[PathLoss], nodes: &Nodes) -> Pairs {
    let counts = |path: &&PathLoss| {
        path.loss >= least && nodes.contains(&path.from) && nodes.contains(&path.to)
    };
    paths
        .iter()
        .filter(counts)
        .map(|path| pair(path.from, path.to))
        .collect()
}

/// The paths that all nodes learn of. A node cannot measure the loss of the packets that it should
/// get.
pub(super) fn worst(paths: &[PathLoss]) -> Vec<PathLoss> {
    paths.iter().take(TOLD_MAX).copied().collect()
}

impl Membership {
    /// The rates that the nodes have lately reported, each with the sender and the receiver of its
    /// path.
    fn reported<'a>(
        &'a self,
        now: Instant,
        lead: &'a Lead,
    ) -> impl Iterator<Item = (NodeId, NodeId, Rates)> {
        let heard = lead.peers.iter().filter(move |(_, peer)| {
            peer.heard
                .is_some_and(|last| now.since(last) < self.timing.dead)
        });
        let reports = heard
            .map(|(id, peer)| (*id, &peer.rates))
            .chain([(self.me, self.paths.rates())]);
        reports
            .flat_map(|(from, all)| all.iter().map(move |(to, rates)| (from, *to, *rates)))
            .filter(|(from, to, _)| from != to)
    }

    /// The paths with a notable loss. The worst comes first.
    pub(super) fn lossy_paths(&self, now: Instant, lead: &Lead) -> Vec<PathLoss> {
        let all = self.reported(now, lead).map(|(from, to, rates)| PathLoss {
            from,
            to,
            loss: rates.loss,
        });
        let mut paths: Vec<PathLoss> = all
            .filter(|path| path.loss >= PacketLoss::NOTABLE)
            .collect();
        paths.sort_by_key(|path| Reverse(path.loss));
        paths
    }

    /// The nodes that the lossy paths share, if the cluster can do without them. This includes
    /// nodes that wait to enter.
    pub(super) fn blame(&self, now: Instant, lead: &Lead, survey: &Survey) -> Nodes {
        let old = &lead.exclusion;
        if survey.lossy.is_empty() {
            return Nodes::new();
        }

        let waiting = survey
            .answering
            .iter()
            .filter(|node| is_spare(&self.config, **node));
        let nodes: Nodes = survey.alive.iter().chain(waiting).copied().collect();
        let [high, severe] = [PacketLoss::HIGH, PacketLoss::SEVERE]
            .map(|least| pairs_from(least, &survey.lossy, &nodes));
        let mut sets = choices(&high, Nodes::new());
        let fewest = sets.iter().map(|set| set.len()).min();
        let full: Nodes = nodes
            .iter()
            .copied()
            .filter(|node| self.is_only_full(now, lead, *node))
            .collect();

        sets.retain(|set| {
            Some(set.len()) == fewest && set.is_disjoint(&full) && self.can_spare(set, survey)
        });
        let Some(set) = sets
            .into_iter()
            .min_by_key(|set| self.price(set, survey, old))
        else {
            return Nodes::new();
        };

        let staying = &survey.alive - &set;
        let harms = |node: &NodeId| {
            let has_left = !survey.alive.contains(node)
                && (old.suspects.0.contains_key(node) || old.excluded.contains(node));
            !partners(if has_left { &high } else { &severe }, *node).is_disjoint(&staying)
        };
        set.into_iter().filter(harms).collect()
    }

    /// Whether a node's link carries much data in each direction in which it has a high loss.
    fn is_only_full(&self, now: Instant, lead: &Lead, node: NodeId) -> bool {
        [true, false].into_iter().all(|is_outward| {
            let own = || {
                self.reported(now, lead)
                    .filter(|(from, to, _)| node == if is_outward { *from } else { *to })
            };
            own().all(|(.., rates)| rates.loss < PacketLoss::HIGH)
                || own()
                    .map(|(.., rates)| u64::from(rates.kb_per_s))
                    .sum::<u64>()
                    >= FULL_KB_PER_S
        })
    }

    /// Whether the other nodes keep their majority and all data without these.
    fn can_spare(&self, nodes: &Nodes, survey: &Survey) -> bool {
        let stays = |node: NodeId| survey.alive.contains(&node) && !nodes.contains(&node);
        let is_kept = |of: &Nodes| {
            of.is_disjoint(nodes)
                || of
                    .iter()
                    .any(|node| stays(*node) && self.has_recovered(*node))
        };
        self.raft
            .majority(|node| stays(node).then_some(()))
            .is_some()
            && survey.holders(&self.config).keys().all(is_kept)
    }
}
