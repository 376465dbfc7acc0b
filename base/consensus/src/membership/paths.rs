//! Tracks one node's paths to the other nodes, and decides when it may enter the cluster.
//!
//! Invariants:
//! - A fault counts only for the time in which this process ran, and in which both nodes had their
//!   present incarnations.
//! - A node that is down enters only when all nodes that are up answer it. After a partial network
//!   it also waits until its paths have worked for a while, and that time grows if they keep
//!   breaking.
//!
//! Excludes: the probes (the transport), and the choice of the nodes that must leave (`exclusion`).

use super::Timing;
use cluster::config::Config;
use cluster::gauge::Rates;
use cluster::ids::{Incarnation, NodeId};
use cluster::node::{PathLoss, Reach};
use cluster::time::Instant;
use cluster::transport::PathFault;
use cluster::{VecMap, VecSet};
use serde::{Deserialize, Serialize};

/// How often the wait before a node's return can double. It starts at `dead`.
const DOUBLINGS_MAX: u32 = 3;
/// After this many times `dead` without a partial network, the wait is short again.
const FORGET_FACTOR: u32 = 40;

/// A heartbeat carries this report about its sender's paths to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathReport {
    /// The peers that do not answer at the moment.
    pub silent: VecSet<NodeId>,
    /// The peers that have not answered for so long that the path counts as lost.
    pub lost: VecMap<NodeId, Incarnation>,
}

/// The paths of one node.
#[derive(Clone, Debug)]
pub(super) struct Paths {
    me: NodeId,
    timing: Timing,
    faults: VecMap<NodeId, PathFault>,
    rates: VecMap<NodeId, Rates>,
    /// The lossy paths of the cluster, and when the leader named them.
    told: (Vec<PathLoss>, Instant),
    /// When the state of each path last changed, or its peer came up.
    changed: VecMap<NodeId, Instant>,
    /// When this node came up, or resumed after a stall.
    awake: Instant,
    /// When this node last reached only a part of the cluster, and how often that has recurred.
    parted: Option<(Instant, u32)>,
}

impl Paths {
    pub(super) fn new(me: NodeId, timing: Timing) -> Self {
        let rates = VecMap::new();
        let told = (Vec::new(), Instant(0));
        Paths {
            me,
            timing,
            rates,
            told,
            faults: VecMap::new(),
            changed: VecMap::new(),
            awake: Instant(0),
            parted: None,
        }
    }

    pub(super) fn faults(&self) -> &VecMap<NodeId, PathFault> {
        &self.faults
    }

    pub(super) fn rates(&self) -> &VecMap<NodeId, Rates> {
        &self.rates
    }

    pub(super) fn on_rates(&mut self, rates: VecMap<NodeId, Rates>) {
        self.rates = rates;
    }

    /// The lossy paths that a leader has lately named.
    pub(super) fn told(&self, now: Instant) -> &[PathLoss] {
        if now.since(self.told.1) < self.timing.dead {
            &self.told.0
        } else {
            &[]
        }
    }

    pub(super) fn on_told(&mut self, now: Instant, lossy: Vec<PathLoss>) {
        self.told = (lossy, now);
    }

    /// Takes the transport's newest findings.
    pub(super) fn on_faults(&mut self, now: Instant, faults: VecMap<NodeId, PathFault>) {
        let differs = |node: &&NodeId| self.faults.get(node) != faults.get(node);
        self.changed.extend(
            self.faults
                .keys()
                .chain(faults.keys())
                .filter(differs)
                .map(|node| (*node, now)),
        );
        self.faults = faults;
    }

    /// Gives the paths of nodes that have just come up a fresh start.
    pub(super) fn on_config(&mut self, now: Instant, old: &Config, new: &Config) {
        self.timing = new.timeouts(self.timing).waits;
        self.changed.retain(|node, _| new.nodes.contains_key(node));
        for (id, info) in new.nodes.iter().filter(|(_, info)| info.up) {
            if old
                .nodes
                .get(id)
                .is_some_and(|old| old.up && old.incarnation == info.incarnation)
            {
                continue;
            }
            if *id == self.me {
                self.awake = now;
            } else {
                self.changed.insert(*id, now);
            }
        }
    }

    /// Notes a partial network. `stalled`: the process has not run for a while, so it could not
    /// hear its peers.
    pub(super) fn tick(&mut self, now: Instant, stalled: bool, config: &Config) {
        if stalled {
            self.awake = now;
        }

        let misses =
            |node: &NodeId| self.lasts(now, *node, Some(PathFault::Silent)) && is_up(config, *node);
        if !self.faults.keys().any(misses) || self.reach(now, config).reached.is_empty() {
            return;
        }

        let doublings = match self.parted {
            Some((last, doublings)) if now.since(last) < self.timing.lease / 2 => doublings,
            Some((last, doublings))
                if now.since(last) < self.timing.dead.saturating_mul(FORGET_FACTOR) =>
            {
                doublings + 1
            }
            _ => 0,
        };
        self.parted = Some((now, doublings.min(DOUBLINGS_MAX)));
    }

    /// Whether a path has had this state for so long that no restart or busy moment explains it.
    fn lasts(&self, now: Instant, peer: NodeId, state: Option<PathFault>) -> bool {
        let since = self
            .changed
            .get(&peer)
            .map_or(self.awake, |changed| self.awake.max(*changed));
        peer != self.me
            && self.faults.get(&peer).copied() == state
            && now.since(since) >= self.timing.lease
    }

    fn silent(&self) -> impl Iterator<Item = NodeId> {
        self.faults
            .iter()
            .filter(|(_, fault)| **fault == PathFault::Silent)
            .map(|(node, _)| *node)
    }

    pub(super) fn report(&self, now: Instant, config: &Config) -> PathReport {
        let lost = self
            .silent()
            .filter(|node| self.lasts(now, *node, Some(PathFault::Silent)));
        let lost = lost
            .filter_map(|node| Some((node, config.nodes.get(&node)?.incarnation)))
            .collect();
        PathReport {
            silent: self.silent().collect(),
            lost,
        }
    }

    pub(super) fn reach(&self, now: Instant, config: &Config) -> Reach {
        let with = |state| {
            config
                .nodes
                .keys()
                .copied()
                .filter(move |node| self.lasts(now, *node, state))
        };
        let lossy = self.rates.iter().filter(|(_, rates)| rates.loss.0 > 0);
        let own = lossy.map(|(to, rates)| PathLoss {
            from: self.me,
            to: *to,
            loss: rates.loss,
        });
        Reach {
            losses: own
                .chain(
                    self.told(now)
                        .iter()
                        .filter(|path| path.from != self.me)
                        .copied(),
                )
                .collect(),
            reached: with(None).chain(with(Some(PathFault::NoTcp))).collect(),
            lost: with(Some(PathFault::Silent)).collect(),
            without_tcp: with(Some(PathFault::NoTcp)).collect(),
        }
    }

    /// Whether this node can enter without holding the others up.
    pub(super) fn may_enter(&self, now: Instant, config: &Config) -> bool {
        let is_calm = |(last, doublings): (Instant, u32)| {
            now.since(last) >= self.timing.dead.saturating_mul(1 << doublings)
        };
        self.parted.is_none_or(is_calm) && !self.silent().any(|node| is_up(config, node))
    }
}

fn is_up(config: &Config, node: NodeId) -> bool {
    config.nodes.get(&node).is_some_and(|info| info.up)
}
