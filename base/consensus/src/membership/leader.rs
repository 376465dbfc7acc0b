//! The leader's part: it grants leases, raises the barrier of recovery, and declares nodes dead.

use super::{Grant, Heartbeat, Lead, Membership, Output, Wire};
use cluster::config::{Command, NodeInfo};
use cluster::ids::{Incarnation, NodeId};
use cluster::node::Layer;
use cluster::time::Instant;
use std::cmp::Reverse;
use std::time::Duration;

impl Membership {
    pub(super) fn on_heartbeat(
        &mut self,
        now: Instant,
        from: NodeId,
        heartbeat: Heartbeat,
        out: &mut Vec<Output>,
    ) {
        let term = self.raft.term;
        let timing = self.lease_timing();
        let Some(info) = self.config.nodes.get(&from) else {
            return;
        };

        let gone: Vec<_> = heartbeat
            .gone
            .iter()
            .filter(|(node, _)| *node != self.me)
            .copied()
            .collect();
        let Some(lead) = &mut self.lead else { return };
        let peer = lead.peers.entry(from).or_default();
        if heartbeat.term == term {
            peer.stamp = peer
                .stamp
                .max(heartbeat.stamp.filter(|stamp| *stamp <= now));
            let unbound = now - heartbeat.unbound;
            peer.unbound = Some(peer.unbound.map_or(unbound, |known| known.min(unbound)));
        }

        if heartbeat.incarnation > peer.incarnation {
            peer.first_heard = now;
        }
        if heartbeat.incarnation >= peer.incarnation {
            peer.incarnation = heartbeat.incarnation;
            peer.heard = Some(now);
            peer.report = Some((heartbeat.epoch, heartbeat.layer));
            peer.paths = heartbeat.paths;
            peer.rates = heartbeat.rates;
            peer.roles = heartbeat.roles;
        }

        let alive = info.up && info.incarnation == heartbeat.incarnation;
        for (node, upto) in gone {
            if self
                .config
                .nodes
                .get(&node)
                .is_some_and(|n| n.up && n.incarnation <= upto)
            {
                self.gone.insert(node, upto);
            }
        }

        self.count_quorum(now);
        let Some(lead) = &self.lead else { return };
        let leaves =
            lead.declaring.contains_key(&from) || lead.exclusion.banned.contains_key(&from);
        let may_grant = alive && self.raft.ready && !leaves && !self.gone.contains_key(&from);
        let lease = match lead.quorum {
            // The lease counts from `sent`, which is earlier than now. So it ends at most `lease`
            // after `quorum`.
            Some(quorum) if may_grant => timing.lease.saturating_sub(now.since(quorum)),
            _ => Duration::ZERO,
        };
        let Heartbeat {
            incarnation, sent, ..
        } = heartbeat;
        let epoch = self.config.epoch;
        let recovered = self.recovered();
        let grant = Grant {
            term,
            incarnation,
            sent,
            lease,
            stamp: now,
            epoch,
            recovered,
            lossy: self.paths.told(now).to_vec(),
        };
        out.push(Output::Send(from, Wire::Grant(grant)));
    }

    /// Updates the time at which a majority last supported this leader.
    pub(super) fn count_quorum(&mut self, now: Instant) {
        let me = self.me;
        let Some(lead) = &mut self.lead else { return };
        let peers = &lead.peers;
        let quorum = if self.raft.quorums.is_empty() {
            None
        } else {
            self.raft.majority(|node| {
                if node == me {
                    Some(now)
                } else {
                    peers.get(&node).and_then(|p| p.stamp)
                }
            })
        };
        lead.quorum = lead.quorum.max(quorum);
    }

    /// The work of a leader after every step.
    pub(super) fn lead_step(&mut self, now: Instant, out: &mut Vec<Output>) {
        if self.lead.is_none() {
            return;
        }

        self.count_quorum(now);
        self.own_lease(out);
        self.barrier(out);
        if self.is_below_floor() {
            return;
        }

        self.exclude(now, out);
        self.declare(now, out);
        self.settle(now, out);

        let timing = self.timing;
        let Some(lead) = &mut self.lead else { return };
        if self.raft.ready && now >= lead.next_duty {
            lead.next_duty = now + timing.retry;
            self.duties(now, out);
        }
    }

    pub(super) fn own_lease(&mut self, out: &mut Vec<Output>) {
        let Some(lead) = &self.lead else { return };
        if let Some(quorum) = lead.quorum
            && self.raft.ready
            && self.member()
        {
            let until = self.lease_until.max(quorum + self.lease_timing().lease);
            self.set_lease(until, out);
        }
    }

    /// Finds the last layer that all nodes that are up have recovered, and announces it.
    pub(super) fn barrier(&mut self, out: &mut Vec<Output>) {
        let epoch = self.config.epoch;
        let own = self.report();
        let Some(lead) = &self.lead else { return };
        if !self.raft.ready {
            return;
        }

        let reached = |(id, info): (&NodeId, &NodeInfo)| {
            let report = if *id == self.me {
                Some((self.incarnation, own))
            } else {
                lead.peers
                    .get(id)
                    .and_then(|peer| Some((peer.incarnation, peer.report?)))
            };
            match report {
                Some((incarnation, (reported_in, layer)))
                    if reported_in == epoch && incarnation == info.incarnation =>
                {
                    layer
                }
                _ => Layer::None,
            }
        };

        let layer = self
            .config
            .nodes
            .iter()
            .filter(|(_, n)| n.up)
            .map(reached)
            .min()
            .unwrap_or(Layer::None);
        if layer == Layer::None {
            return;
        }

        self.on_recovered(epoch, layer, out);
        let recovered = self.recovered();
        let me = self.me;
        let Some(lead) = &mut self.lead else { return };
        if lead.announced != (epoch, recovered) {
            lead.announced = (epoch, recovered);
            let others = self
                .config
                .nodes
                .iter()
                .filter(|(id, n)| n.up && **id != me);
            out.extend(others.map(|(id, _)| Output::Send(*id, Wire::Barrier { epoch, recovered })));
            lead.next_duty = Instant(0);
        }
    }

    /// No lease of an earlier leader relies on support that was given after this time.
    pub(super) fn unbound(&self, lead: &Lead) -> Instant {
        let own = self.support.before(self.raft.term);
        let of = |node| {
            if node == self.me {
                own
            } else {
                lead.peers.get(&node).and_then(|peer| peer.unbound)
            }
        };
        match self.raft.majority(|node| of(node).map(Reverse)) {
            // If the process stalled since its election, other voters may have supported other
            // leaders meanwhile.
            Some(Reverse(unbound)) if lead.since == lead.elected => {
                unbound.max(self.voters.1).min(lead.since)
            }
            _ => lead.since,
        }
    }

    /// Whether the leader still waits for the announced restart of a node.
    pub(super) fn restarts(&self, now: Instant, node: NodeId, info: &NodeInfo) -> bool {
        self.restarting
            .get(&node)
            .is_some_and(|(of, until)| *of == info.incarnation && now < *until)
    }

    /// Declares a node dead once its lease has definitely expired or its process has exited. One
    /// command covers all such nodes.
    pub(super) fn declare(&mut self, now: Instant, out: &mut Vec<Output>) {
        let timing = self.timing;
        let Some(lead) = &self.lead else { return };

        // Without a majority the command would get stuck, and would be out of date later.
        let supported = lead.quorum.is_some_and(|q| now.since(q) < timing.lease);
        if !self.raft.ready || !supported {
            return;
        }

        let signs = LifeSigns {
            membership: self,
            lead,
            now,
            unbound: self.unbound(lead),
        };
        if !signs
            .candidates()
            .any(|(id, incarnation)| signs.is_due(id, incarnation))
        {
            return;
        }

        // A former process would vouch for its node's copies, which a restore may have replaced.
        if self.is_entering() || signs.awaits_successor() {
            return;
        }

        // Nodes that fell silent together are declared dead together, in one epoch. Their last
        // heartbeats may be up to one interval apart.
        let nodes: Vec<(NodeId, Incarnation)> = signs
            .candidates()
            .filter(|(id, incarnation)| signs.may_declare(*id, *incarnation))
            .collect();
        for (id, incarnation) in &nodes {
            if !lead.declaring.contains_key(id) {
                let why = signs.cause(*id, *incarnation);
                let name = self.config.node_name(*id);
                tracing::warn!("declaring {name} dead ({incarnation}): {why}");
            }
        }

        if let Some(lead) = &mut self.lead {
            for (id, incarnation) in &nodes {
                lead.declaring.insert(*id, (*incarnation, now));
            }
        }
        out.push(Output::Propose(Command::NodesDown { nodes }));
    }
}

/// The leader's knowledge, at one moment, of the lives of the other nodes.
struct LifeSigns<'a> {
    membership: &'a Membership,
    lead: &'a Lead,
    now: Instant,
    /// See [`Membership::unbound`].
    unbound: Instant,
}

impl LifeSigns<'_> {
    /// The other nodes that are up, except those that the leader waits for.
    fn candidates(&self) -> impl Iterator<Item = (NodeId, Incarnation)> {
        let nodes = self.membership.config.nodes.iter();
        nodes
            .filter(|(id, node)| {
                node.up
                    && **id != self.membership.me
                    && !self.membership.restarts(self.now, **id, node)
                    && !self.lead.exclusion.spared.contains(id)
            })
            .map(|(id, node)| (*id, node.incarnation))
    }

    /// Whether a node has a later incarnation, which still has time to come up.
    fn awaits_successor(&self) -> bool {
        self.candidates().any(|(id, incarnation)| {
            self.has_successor(id, incarnation) && !self.may_declare(id, incarnation)
        })
    }

    fn has_successor(&self, id: NodeId, incarnation: Incarnation) -> bool {
        let peer = self.lead.peers.get(&id);
        peer.is_some_and(|peer| peer.incarnation > incarnation)
    }

    /// Whether a node calls for a command now: it has died, or the last proposal is overdue.
    fn is_due(&self, id: NodeId, incarnation: Incarnation) -> bool {
        if let Some((_, proposed)) = self.lead.declaring.get(&id) {
            return self.now.since(*proposed) >= self.membership.timing.retry;
        }
        let (silent, limit) = self.silence(id, incarnation);
        self.is_gone(id, incarnation) || silent >= limit || self.is_excluded(id)
    }

    /// Whether a command that is due may cover a node.
    fn may_declare(&self, id: NodeId, incarnation: Incarnation) -> bool {
        let (silent, limit) = self.silence(id, incarnation);
        let expired = silent >= limit.min(self.membership.timing.surely_expired());
        self.lead.declaring.contains_key(&id)
            || self.is_gone(id, incarnation)
            || expired
            || self.is_excluded(id)
    }

    /// Returns how long a node has been silent, and the limit for that. A node that has sent this
    /// leader no heartbeat in its current incarnation has no lease from it. Such a node is dead
    /// when the leases of earlier leaders have expired.
    fn silence(&self, id: NodeId, incarnation: Incarnation) -> (Duration, Duration) {
        let now = self.now;
        let timing = self.membership.timing;
        let peer = self.lead.peers.get(&id);
        if let Some(peer) = peer.filter(|p| p.incarnation > incarnation) {
            // A later incarnation is running, so this one has ended. Wait a moment for the later
            // one to come up. That takes one epoch instead of two, and the node's copies stay in
            // sync.
            return (now.since(peer.first_heard), timing.retry * 2);
        }

        let base = self.watched_since(id);
        let heard = peer
            .filter(|p| p.incarnation == incarnation)
            .and_then(|p| p.heard);
        if let Some(heard) = heard
            && heard >= base
        {
            return (now.since(heard), timing.dead);
        }

        let limit = timing.surely_expired();
        let unbound = peer.map_or(self.unbound, |p| p.up_since.max(self.unbound));
        // Running nodes need a moment to find their new leader.
        let found = now.since(base) + limit.saturating_sub(timing.dead / 2);
        (now.since(unbound).min(found), limit)
    }

    /// Since when a node has been up under this leader.
    fn watched_since(&self, id: NodeId) -> Instant {
        let since = self.lead.since;
        let peer = self.lead.peers.get(&id);
        peer.map_or(since, |peer| peer.up_since.max(since))
    }

    /// Whether a node has been banned for so long that its last lease has expired.
    fn is_excluded(&self, id: NodeId) -> bool {
        let Some(banned) = self.lead.exclusion.banned.get(&id) else {
            return false;
        };
        let since = self.watched_since(id).max(*banned);
        self.now.since(since) >= self.membership.timing.surely_expired()
    }

    /// Whether an incarnation's process has exited, and no later one has been heard.
    fn is_gone(&self, id: NodeId, incarnation: Incarnation) -> bool {
        let gone_upto = self.membership.gone.get(&id);
        !self.has_successor(id, incarnation) && gone_upto.is_some_and(|upto| incarnation <= *upto)
    }

    /// Why a node is declared dead, for the log.
    fn cause(&self, id: NodeId, incarnation: Incarnation) -> &'static str {
        if self.is_gone(id, incarnation) {
            "its process is gone"
        } else if self.lead.exclusion.banned.contains_key(&id) {
            "its paths are broken or lossy"
        } else {
            "it is silent"
        }
    }
}
