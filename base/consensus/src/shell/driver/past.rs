//! Keeps a node that was rolled back from using an incarnation or a request's number twice.
//!
//! Excludes: its log (`raft::past`), and the proof of a rollback (`pulses`).

use super::raft_task::{RaftTask, Saved};
use crate::pulses::Pulse;
use crate::raft::RaftWire;
use crate::store::{self, Batch};
use cluster::config::Command;
use cluster::ids::{Incarnation, NodeId};
use cluster::prng::Prng;
use cluster::transport::{Channel, Peer};
use std::sync::atomic::Ordering;

/// The maximum number of incarnations that a start skips.
const SKIPPED_MAX: u64 = 1 << 16;

/// Chooses the incarnation with which a process begins. After a restore, the next number may be
/// that of a process which the cluster still counts as up. So each start skips some at random.
pub(super) fn first_incarnation(saved: &store::Saved, seed: u64) -> Incarnation {
    // An empty store is that of a node that was never up, or has begun far above its old numbers.
    let skipped = if saved.snapshot.index > 0 {
        Prng::new(seed).below(SKIPPED_MAX)
    } else {
        0
    };
    Incarnation(saved.incarnation.0 + 1 + skipped)
}

impl RaftTask {
    /// Continues with an incarnation above the current one, and above this one.
    pub(super) fn begin_incarnation(&mut self, above: Incarnation) {
        let current = self.shared.membership.lock().incarnation();
        let new = Incarnation(current.max(above).0.saturating_add(1));
        if new > self.chosen {
            self.chosen = new;
            let batch = Batch {
                incarnation: Some(new),
                ..Batch::default()
            };
            self.batches.push_back((batch, Saved::Incarnation(new)));
        }

        if above > current {
            self.disown_earlier_incarnations();
        }
    }

    /// The layers must not write what they have kept from before: it may be long overwritten.
    fn disown_earlier_incarnations(&self) {
        let own_since = &self.shared.own_since;
        own_since.store(self.chosen.0, Ordering::Release);
    }

    /// Numbers this node's requests after `last`, if it has sent that one in a time that it has
    /// lost. The cluster would ignore them, or give them the answers of other requests.
    pub(super) fn skip_requests(&self, last: (Incarnation, u64)) {
        let mut requests = self.shared.requests.lock();
        if last > (requests.life, requests.last) {
            requests.life = last.0;
            requests.last = requests.last.max(last.1);
            requests.waiting.clear();
        }
    }

    /// The command that makes this node a new voter, if it needs one.
    pub(super) fn reintroduction(&self) -> Option<Command> {
        match (self.core.reintroduction()?, self.disks.given_up) {
            (Command::MemoryLost { node, memory }, Some(used)) => {
                Some(Command::NodeRejoin { node, memory, used })
            }
            (command, _) => Some(command),
        }
    }

    /// A peer that was rolled back must learn that before it gets any other answer.
    pub(super) fn note_sender(&mut self, from: Peer) {
        if self.pulses.note_sender(from) {
            self.send_pulse(from.node);
            if let Some(greeting) = self.core.greeting() {
                self.shared.send(from.node, Channel::Raft, &greeting);
            }
        }
    }

    pub(super) fn send_pulses(&mut self) {
        let nodes = &self.core.newest_machine().config.nodes;
        for node in Vec::from_iter(nodes.keys().copied()) {
            self.send_pulse(node);
        }
    }

    fn send_pulse(&mut self, to: NodeId) {
        let machine = self.core.newest_machine();
        if to != self.shared.me && !machine.config.nodes.is_empty() {
            let pulse = self.pulses.pulse(self.shared.clock.now(), to, machine);
            self.shared.send(to, Channel::Raft, &RaftWire::Pulse(pulse));
        }
    }

    pub(super) fn take_pulse(&mut self, from: NodeId, pulse: &Pulse) {
        if self.pulses.receive(from, pulse) {
            let name = self.core.machine().config.node_name(from);
            tracing::warn!("{name} remembers a later state of this process: it was rolled back");
            self.begin_incarnation(pulse.incarnation);
            self.disown_earlier_incarnations();
        }

        // The numbers of another lineage must not disturb a node that works.
        let is_member = self.shared.membership.lock().member();
        if is_member && self.core.has_leader() {
            return;
        }
        self.skip_requests(pulse.last_request);
        if !is_member && pulse.incarnation > self.chosen {
            let name = self.core.machine().config.node_name(from);
            tracing::warn!("{name} remembers a later start of this node: its state is old");
            self.begin_incarnation(pulse.incarnation);
        }
    }
}
