//! Decides which nodes are alive: heartbeats, node leases, declaring nodes dead, and the barrier
//! between the layers' recoveries.
//!
//! Every node sends heartbeats to the leader of Raft, which replies with leases. Only the leader
//! declares nodes dead. It does so with a command, so all members agree on it before it takes
//! effect.
//!
//! Invariants:
//! - When a silent node is declared dead, its lease has expired on every clock:
//!   - A lease granted for a heartbeat ends at most `lease` after the node *sent* that heartbeat.
//!     The leader declares a silent node dead only when more than `lease` has passed since it
//!     *received* the last one.
//!   - A lease also ends at most `lease` after the last time at which a majority of the voters
//!     supported the leader. A voter supports a leader by returning its time stamp in a heartbeat
//!     of the same term. It sent that heartbeat after the stamp, and before it supported any later
//!     leader. So every later leader is elected after the stamp.
//!   - A new leader waits for more than `lease` before it declares a silent node dead. It counts
//!     from its election, or from an earlier moment after which no earlier leader can have had the
//!     support of a majority.
//!   - A leader grants leases only after it has applied an entry of its own term. Before that, an
//!     earlier leader's declaration may still be in flight. It grants none to a node that it has
//!     begun to declare dead.
//! - A node whose process has definitely exited holds no lease. The leader declares it dead at
//!   once, but only that incarnation. Only a restart delays this: an announced one, or that of
//!   another node (`past`).
//! - A node that leaves because of its paths is declared dead more than `lease` after its last
//!   grant (`exclusion`).
//! - A node holds a lease only for the incarnation that is up in the configuration.
//! - A layer is reported as recovered only when every node that is up in the epoch has reported it,
//!   in that epoch and incarnation.
//!
//! The clocks of nodes may differ by any amount. Their rates may differ by as much as
//! `dead - lease` allows.
//!
//! Excludes: how members agree on commands (`raft`), and what the layers do to recover.

mod duties;
mod exclusion;
mod floor;
mod leader;
mod lossy;
mod past;
mod paths;
mod settling;

pub(crate) use duties::voters_wanted;
pub use duties::{voters_among, voters_of};
pub use paths::PathReport;

use crate::raft::{Quorum, RaftStatus};
use cluster::config::{Command, Config};
use cluster::gauge::Rates;
use cluster::ids::{Epoch, Incarnation, NodeId};
use cluster::node::{Layer, PathLoss, Reach, Role};
use cluster::time::Instant;
use cluster::transport::PathFault;
use cluster::{Timing, VecMap, VecSet};
use exclusion::Exclusion;
use paths::Paths;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// Messages of this channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wire {
    /// From a node to the leader.
    Heartbeat(Heartbeat),
    /// The leader's reply to a heartbeat.
    Grant(Grant),
    /// From the leader to every node: how far an epoch has recovered.
    Barrier {
        /// The epoch that is recovering.
        epoch: Epoch,
        /// The last layer that all nodes have recovered.
        recovered: Layer,
    },
}

impl Wire {
    /// The epoch that the message names.
    fn epoch(&self) -> Epoch {
        match self {
            Wire::Heartbeat(heartbeat) => heartbeat.epoch,
            Wire::Grant(grant) => grant.epoch,
            Wire::Barrier { epoch, .. } => *epoch,
        }
    }
}

/// Reports that a node is alive. Each node fills the two options, which only keep the encoding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// Raft's term, as the node knows it.
    pub term: u64,
    /// The node's clock when it sent this.
    pub sent: Instant,
    /// The newest time stamp from the leader of that term, on the leader's clock.
    pub stamp: Option<Instant>,
    /// The time since the node last supported a leader of an earlier term.
    pub unbound: Duration,
    /// The epoch that the node has adopted.
    pub epoch: Epoch,
    /// The layer up to which the node has recovered in that epoch.
    pub layer: Layer,
    /// Nodes whose processes have exited, with the last incarnation of each.
    pub gone: Vec<(NodeId, Incarnation)>,
    /// The peers that the node cannot reach.
    pub paths: Option<PathReport>,
    /// The loss and the traffic on the paths to the peers.
    pub rates: VecMap<NodeId, Rates>,
    /// The node's work for programs.
    pub roles: Option<VecSet<Role>>,
}

/// The leader's reply to a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The leader's term.
    pub term: u64,
    /// The incarnation that the lease is for.
    pub incarnation: Incarnation,
    /// Copied from the heartbeat.
    pub sent: Instant,
    /// The duration of the lease, counted from `sent`. Zero if there is none.
    pub lease: Duration,
    /// The leader's clock. The node returns it in its next heartbeat.
    pub stamp: Instant,
    /// The leader's epoch.
    pub epoch: Epoch,
    /// How far all nodes have recovered in it.
    pub recovered: Layer,
    /// The lossy paths of the cluster.
    pub lossy: Vec<PathLoss>,
}

/// Input of the core.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time passes. The owner must send this several times per `heartbeat`.
    Tick,
    /// A message from another node.
    Message {
        /// The node that sent the message.
        from: NodeId,
        /// The decoded message.
        wire: Wire,
    },
    /// This node has adopted a new configuration.
    Config(Arc<Config>),
    /// The new state of Raft. The core must get it before this node sends anything in the new term.
    Raft(RaftStatus),
    /// The process of another node has definitely exited.
    ProcessGone {
        /// The node whose process exited.
        node: NodeId,
        /// Its last incarnation that has ended. All earlier ones have ended as well.
        upto: Incarnation,
    },
    /// The transport's findings about the paths to the peers have changed.
    Paths(VecMap<NodeId, PathFault>),
    /// The transport has measured other rates.
    Rates(VecMap<NodeId, Rates>),
    /// Whether this node has a role now.
    Role(Role, bool),
    /// Another node announces that its daemon restarts at once.
    Restarting(NodeId),
    /// A peer has proved that this node is from the past.
    Restored,
    /// An administrator says that no absent node has anything newer than the running ones.
    NothingNewer,
    /// A layer of this node has recovered.
    Finish {
        /// The epoch in which it recovered.
        epoch: Epoch,
        /// The layer that finished its recovery.
        layer: Layer,
    },
    /// The reply to [`Output::NewIncarnation`]. The incarnation is durable.
    Incarnation(Incarnation),
}

/// Requests from the core to its owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a message.
    Send(NodeId, Wire),
    /// Propose a command. The core does not wait for the reply, and proposes it again if necessary.
    Propose(Command),
    /// Choose an incarnation greater than this one, make it durable, and return it as
    /// [`Input::Incarnation`].
    NewIncarnation(Incarnation),
    /// The lease of this node now ends at this time. Zero if there is none.
    Lease(Instant),
    /// All nodes have recovered this layer of the epoch.
    Recovered(Epoch, Layer),
    /// The process of Raft's leader has exited.
    LeaderGone(NodeId),
    /// Ask this voter to become Raft's leader.
    HandOver(NodeId),
}

/// The membership core of one node.
#[derive(Clone, Debug)]
pub struct Membership {
    me: NodeId,
    /// The address at which this node listens.
    addr: Option<String>,
    /// The timing of all waits. That of new leases can be shorter ([`Membership::lease_timing`]).
    timing: Timing,
    incarnation: Incarnation,
    config: Arc<Config>,
    raft: RaftStatus,
    lease_until: Instant,
    finished: (Epoch, u8),
    recovered: (Epoch, Layer),
    /// The newest epoch in any message from another node.
    newest: Epoch,
    gone: VecMap<NodeId, Incarnation>,
    /// Incarnations that have announced a restart, and until when the leader waits for their
    /// successors.
    restarting: VecMap<NodeId, (Incarnation, Instant)>,
    paths: Paths,
    roles: VecSet<Role>,
    stamp: Option<(u64, Instant)>,
    support: Support,
    /// The voters, and when this node learned of them.
    voters: (Vec<Quorum>, Instant),
    next_heartbeat: Instant,
    next_up: Instant,
    last_tick: Instant,
    /// Whether this node is from the past, and no recovery has dealt with its disks yet.
    is_restored: bool,
    lead: Option<Lead>,
}

/// When this process last supported a leader, by accepting its time stamp or by being the leader.
/// An earlier process of this node may have supported one until this process started.
#[derive(Clone, Copy, Debug, Default)]
struct Support {
    term: u64,
    last: Option<Instant>,
    /// The last support of a leader of an earlier term.
    earlier: Option<Instant>,
}

impl Support {
    fn give(&mut self, now: Instant, term: u64) {
        if term > self.term {
            self.earlier = self.last;
            self.term = term;
        }
        self.last = Some(now);
    }

    /// The last support of a leader before this term, if known.
    fn before(&self, term: u64) -> Option<Instant> {
        if self.term < term {
            self.last
        } else {
            self.earlier
        }
    }
}

/// The state of a leader.
#[derive(Clone, Debug)]
struct Lead {
    elected: Instant,
    /// When this leader was elected, or resumed after a stall.
    since: Instant,
    peers: VecMap<NodeId, Followed>,
    /// Nodes that the leader is declaring dead, with the time of the last proposal.
    declaring: VecMap<NodeId, (Incarnation, Instant)>,
    exclusion: Exclusion,
    absent: VecMap<NodeId, Instant>,
    /// Voters that are down, and when this leader noticed.
    voters_down: VecMap<NodeId, Instant>,
    /// The last time at which a majority supported this leader.
    quorum: Option<Instant>,
    next_duty: Instant,
    announced: (Epoch, Layer),
    /// The epoch of a change of the timing, and when this leader next proposes its end.
    settling: Option<(Epoch, Instant)>,
}

/// A leader's knowledge of another node.
#[derive(Clone, Debug, Default)]
struct Followed {
    /// The newest incarnation that sent a heartbeat.
    incarnation: Incarnation,
    /// When the first heartbeat of that incarnation arrived.
    first_heard: Instant,
    /// When the node came up, if that happened under this leader.
    up_since: Instant,
    heard: Option<Instant>,
    /// The newest time stamp of this leader that the node has returned.
    stamp: Option<Instant>,
    /// The node has supported no earlier leader since this time.
    unbound: Option<Instant>,
    report: Option<(Epoch, Layer)>,
    paths: Option<PathReport>,
    rates: VecMap<NodeId, Rates>,
    roles: Option<VecSet<Role>>,
}

/// How long the leader waits for an announced restart. Writes to the node's copies wait as well.
const RESTART_MAX: Duration = Duration::from_secs(15);
const LAYERS: [Layer; 4] = [Layer::Cluster, Layer::Mirror, Layer::Sld, Layer::Fs];

impl Membership {
    /// Creates the core for a new incarnation of a node. `addr` is where it listens, if the
    /// configuration has another address.
    pub fn new(
        me: NodeId,
        incarnation: Incarnation,
        addr: Option<String>,
        config: Arc<Config>,
        timing: Timing,
    ) -> Self {
        let timing = config.timeouts(timing).waits;
        Membership {
            me,
            addr,
            timing,
            incarnation,
            config,
            raft: RaftStatus::default(),
            lease_until: Instant(0),
            finished: (Epoch(0), 0),
            recovered: (Epoch(0), Layer::None),
            newest: Epoch(0),
            gone: VecMap::new(),
            restarting: VecMap::new(),
            paths: Paths::new(me, timing),
            roles: VecSet::new(),
            stamp: None,
            support: Support::default(),
            voters: (Vec::new(), Instant(0)),
            next_heartbeat: Instant(0),
            next_up: Instant(0),
            last_tick: Instant(0),
            is_restored: false,
            lead: None,
        }
    }

    /// Whether this incarnation of the node is up in the configuration.
    pub fn member(&self) -> bool {
        self.config
            .nodes
            .get(&self.me)
            .is_some_and(|n| n.up && n.incarnation == self.incarnation)
    }

    /// This node's incarnation.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The last state of Raft that the core was given.
    pub fn raft(&self) -> &RaftStatus {
        &self.raft
    }

    /// How far all nodes have recovered in the current epoch.
    pub fn recovered(&self) -> Layer {
        if self.recovered.0 == self.config.epoch {
            self.recovered.1
        } else {
            Layer::None
        }
    }

    /// Whether other nodes have adopted an epoch that this one has not. They wait until it does, or
    /// is declared dead.
    pub fn lacks_epoch(&self) -> bool {
        self.newest > self.config.epoch
    }

    /// When the lease ends.
    pub fn lease_until(&self) -> Instant {
        self.lease_until
    }

    /// The last findings of the transport that the core was given.
    pub fn path_faults(&self) -> &VecMap<NodeId, PathFault> {
        self.paths.faults()
    }

    /// The last rates that the core was given.
    pub fn path_rates(&self) -> &VecMap<NodeId, Rates> {
        self.paths.rates()
    }

    /// Which peers this node reaches.
    pub fn reach(&self, now: Instant) -> Reach {
        self.paths.reach(now, &self.config)
    }

    /// Processes one input.
    pub fn step(&mut self, now: Instant, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Tick => self.tick(now, out),
            Input::Message { from, wire } => {
                self.newest = self.newest.max(wire.epoch());
                match wire {
                    Wire::Heartbeat(heartbeat) => self.on_heartbeat(now, from, heartbeat, out),
                    Wire::Grant(grant) => self.on_grant(now, from, grant, out),
                    Wire::Barrier { epoch, recovered } => self.on_recovered(epoch, recovered, out),
                }
            }
            Input::Config(config) => self.on_config(now, config, out),
            Input::Raft(status) => self.on_raft(now, status, out),
            Input::ProcessGone { node, upto } => {
                if node != self.me
                    && self
                        .config
                        .nodes
                        .get(&node)
                        .is_some_and(|n| n.up && n.incarnation <= upto)
                {
                    let name = self.config.node_name(node);
                    tracing::info!("the daemon of {name} has exited (incarnation {upto})");
                    self.gone.insert(node, upto);
                    self.next_heartbeat = now;
                }

                if self.raft.leader == Some(node) {
                    out.push(Output::LeaderGone(node));
                }
                self.beat(now, out);
            }
            Input::Paths(faults) => self.paths.on_faults(now, faults),
            Input::Rates(rates) => self.paths.on_rates(rates),
            Input::Role(role, true) => {
                self.roles.insert(role);
            }
            Input::Role(role, false) => {
                self.roles.remove(&role);
            }
            Input::Restarting(node) => {
                self.restarting.extend(
                    self.config
                        .nodes
                        .get(&node)
                        .map(|info| (node, (info.incarnation, now + RESTART_MAX))),
                );
            }
            Input::Restored => self.is_restored = true,
            Input::NothingNewer => self.is_restored = false,
            Input::Finish { epoch, layer } => self.finish(now, epoch, layer, out),
            Input::Incarnation(incarnation) => {
                self.incarnation = self.incarnation.max(incarnation);
                self.set_lease(Instant(0), out);
                self.next_up = now;
            }
        }
        self.lead_step(now, out);
    }

    /// The timing of new leases, and of the heartbeats that renew them.
    fn lease_timing(&self) -> Timing {
        self.config.timeouts(self.timing).leases
    }

    fn set_lease(&mut self, until: Instant, out: &mut Vec<Output>) {
        if until != self.lease_until {
            self.lease_until = until;
            out.push(Output::Lease(until));
        }
    }

    /// The last layer that this node has recovered in the current epoch.
    pub fn finished(&self) -> Layer {
        if self.finished.0 == self.config.epoch {
            self.report().1
        } else {
            Layer::None
        }
    }

    fn report(&self) -> (Epoch, Layer) {
        let (epoch, done) = self.finished;
        let layer = LAYERS
            .iter()
            .take_while(|l| done & (1 << **l as u8) != 0)
            .last()
            .copied()
            .unwrap_or(Layer::None);
        (epoch, layer)
    }

    fn finish(&mut self, now: Instant, epoch: Epoch, layer: Layer, out: &mut Vec<Output>) {
        if epoch != self.config.epoch || !self.member() {
            return;
        }
        if self.finished.0 != epoch {
            self.finished = (epoch, 0);
        }
        let before = self.report();
        self.finished.1 |= 1 << layer as u8;
        if self.report() != before {
            self.next_heartbeat = now;
            self.beat(now, out);
        }
    }

    fn on_recovered(&mut self, epoch: Epoch, layer: Layer, out: &mut Vec<Output>) {
        // A new leader starts counting from zero, but a layer that all nodes have recovered stays
        // recovered.
        if epoch == self.config.epoch && layer > self.recovered() {
            self.recovered = (epoch, layer);
            out.push(Output::Recovered(epoch, layer));
        }
    }

    fn on_config(&mut self, now: Instant, config: Arc<Config>, out: &mut Vec<Output>) {
        let was = self.member();
        let old = std::mem::replace(&mut self.config, config);
        let config = Arc::clone(&self.config);
        let up_as = |node: &NodeId, incarnation| {
            config
                .nodes
                .get(node)
                .is_some_and(|n| n.up && n.incarnation == incarnation)
        };

        self.gone.retain(|node, upto| {
            config
                .nodes
                .get(node)
                .is_some_and(|n| n.up && n.incarnation <= *upto)
        });
        self.timing = config.timeouts(self.timing).waits;
        self.paths.on_config(now, &old, &config);
        self.note_rise(now, &old);
        if self.member() && config.nodes[&self.me].recovered == config.epoch {
            self.is_restored = false;
        }

        if was && !self.member() {
            tracing::warn!(
                "the cluster declared this node dead (epoch {}); the node will ask to rejoin",
                config.epoch
            );
            self.set_lease(Instant(0), out);
            self.next_up = now;
        }

        if let Some(lead) = &mut self.lead {
            lead.declaring
                .retain(|node, (incarnation, _)| up_as(node, *incarnation));
            for (id, info) in config.nodes.iter().filter(|(_, n)| n.up) {
                if !old
                    .nodes
                    .get(id)
                    .is_some_and(|o| o.up && o.incarnation == info.incarnation)
                {
                    lead.peers.entry(*id).or_default().up_since = now;
                }
            }
        }

        // The configuration is adopted. From now on, requests of older epochs are rejected.
        let epoch = self.config.epoch;
        self.finish(now, epoch, Layer::Cluster, out);
        self.come_up(now, out);
    }

    fn on_raft(&mut self, now: Instant, status: RaftStatus, out: &mut Vec<Output>) {
        if status == self.raft {
            return;
        }

        let elected = status.leading && !(self.raft.leading && self.raft.term == status.term);
        let other_leader = status.leader != self.raft.leader;
        if self.raft.leading {
            self.support.give(now, self.raft.term);
        }

        if !status.quorums.is_empty() && status.quorums != self.voters.0 {
            self.voters = (status.quorums.clone(), now);
        }
        self.raft = status;
        if !self.raft.leading {
            self.lead = None;
        } else if elected {
            tracing::info!("this node leads in term {}", self.raft.term);
            self.lead = Some(Lead {
                elected: now,
                since: now,
                peers: VecMap::new(),
                declaring: VecMap::new(),
                exclusion: Exclusion::default(),
                absent: VecMap::new(),
                voters_down: VecMap::new(),
                quorum: None,
                next_duty: now,
                announced: (Epoch(0), Layer::None),
                settling: None,
            });
        }

        if other_leader {
            self.next_heartbeat = now;
            self.next_up = now;
            self.beat(now, out);
        }
    }

    fn tick(&mut self, now: Instant, out: &mut Vec<Output>) {
        let still = now.since(self.last_tick) > self.timing.lease / 2;
        self.last_tick = now;
        if still && let Some(lead) = &mut self.lead {
            // This process or the whole machine stalled, so the leader cannot know which nodes were
            // silent.
            lead.since = now;
        }
        self.paths.tick(now, still, &self.config);
        self.beat(now, out);
        self.come_up(now, out);
    }

    /// Sends a heartbeat if it is due.
    fn beat(&mut self, now: Instant, out: &mut Vec<Output>) {
        let Some(leader) = self.raft.leader.filter(|l| *l != self.me) else {
            return;
        };
        if now < self.next_heartbeat {
            return;
        }

        self.next_heartbeat = now + self.lease_timing().heartbeat;
        let (epoch, layer) = self.report();
        let unbound = self
            .support
            .before(self.raft.term)
            .map_or(Duration::ZERO, |last| now.since(last));
        let heartbeat = Heartbeat {
            incarnation: self.incarnation,
            term: self.raft.term,
            sent: now,
            stamp: self
                .stamp
                .filter(|(term, _)| *term == self.raft.term)
                .map(|(_, stamp)| stamp),
            unbound,
            epoch,
            layer,
            gone: self.gone.iter().map(|(n, i)| (*n, *i)).collect(),
            paths: Some(self.paths.report(now, &self.config)),
            rates: self.paths.rates().clone(),
            roles: Some(self.roles.clone()),
        };
        out.push(Output::Send(leader, Wire::Heartbeat(heartbeat)));
    }

    /// Asks the cluster to admit this node if it is not a member.
    fn come_up(&mut self, now: Instant, out: &mut Vec<Output>) {
        let Some(info) = self.config.nodes.get(&self.me) else {
            return;
        };
        if self.member() || self.is_below_floor() || now < self.next_up {
            return;
        }
        if info.incarnation >= self.incarnation {
            self.next_up = now + self.timing.retry;
            out.push(Output::NewIncarnation(info.incarnation));
            return;
        }

        let addr = self.addr.clone().unwrap_or_else(|| info.addr.clone());
        // The others already wait for a node that is up. A node that has moved cannot learn which
        // nodes are up.
        if !info.up && addr == info.addr && !self.paths.may_enter(now, &self.config) {
            return;
        }

        self.next_up = now + self.timing.retry;
        out.push(Output::Propose(Command::NodeUp {
            node: self.me,
            incarnation: self.incarnation,
            addr,
        }));
    }

    fn on_grant(&mut self, now: Instant, from: NodeId, grant: Grant, out: &mut Vec<Output>) {
        if grant.term == self.raft.term && self.raft.leader == Some(from) && !self.raft.leading {
            self.support.give(now, grant.term);
            self.paths.on_told(now, grant.lossy);
            let known = self.stamp.filter(|(term, _)| *term == grant.term);
            if known.is_none_or(|(_, stamp)| stamp < grant.stamp) {
                self.stamp = Some((grant.term, grant.stamp));
            }
            if known.is_none() {
                // A new leader can grant no lease until its first time stamp comes back, so return
                // it at once.
                self.next_heartbeat = now;
                self.beat(now, out);
            }
        }

        // A time stamp from the future does not come from this process.
        let lease = grant.lease.min(self.timing.lease);
        if grant.incarnation == self.incarnation
            && self.member()
            && grant.sent <= now
            && !lease.is_zero()
        {
            let until = self.lease_until.max(grant.sent + lease);
            self.set_lease(until, out);
        }

        self.on_recovered(grant.epoch, grant.recovered, out);
    }

    /// Panics if an invariant does not hold.
    pub fn check_invariants(&self, now: Instant) {
        assert!(
            self.lease_until <= now + self.timing.lease,
            "the lease exceeds its maximum duration"
        );
        assert!(
            self.member() || self.lease_until == Instant(0),
            "a lease without membership"
        );
        assert_eq!(self.lead.is_some(), self.raft.leading);
    }
}

#[cfg(test)]
mod tests;
