//! Receives the messages of other nodes, and hands those that may count to the cores.

use super::{RaftTask, Shared, ToRaft};
use crate::machine::Request;
use crate::membership::Input;
use crate::raft::RaftWire;
use cluster::config::Command;
use cluster::ids::{Incarnation, NodeId};
use cluster::transport::{Channel, Message, Peer, PeerWatcher, Receiver};
use std::sync::{Arc, Weak};

/// Lets the transport deliver the messages of Raft and of the membership to a node.
pub(super) fn register_receivers(shared: &Arc<Shared>) {
    let receiver = |channel| {
        Arc::new(Incoming {
            channel,
            shared: Arc::downgrade(shared),
        })
    };
    let transport = &shared.transport;
    transport.register(Channel::Raft, receiver(Channel::Raft));
    transport.register(Channel::Membership, receiver(Channel::Membership));
    transport.watch(receiver(Channel::Membership));
}

/// Receives messages. It holds the node weakly, because the transport may keep the receiver for
/// longer than the node lives.
struct Incoming {
    channel: Channel,
    shared: Weak<Shared>,
}

fn well_formed<T>(from: Peer, decoded: Result<T, cluster::DecodeError>) -> Option<T> {
    decoded
        .inspect_err(|e| tracing::warn!(peer = %from.node, "a peer sent a malformed message: {e}"))
        .ok()
}

impl Receiver for Incoming {
    fn receive(&self, from: Peer, message: Message) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        match self.channel {
            Channel::Membership => {
                if let Some(wire) = well_formed(from, postcard::from_bytes(&message.head)) {
                    shared.step(Input::Message {
                        from: from.node,
                        wire,
                    });
                }
            }
            Channel::Raft => {
                if let Some(wire) = well_formed(from, postcard::from_bytes(&message.head)) {
                    shared.to_raft(ToRaft::Message(from, wire));
                }
            }
            _ => {}
        }
    }

    fn session_ended(&self, node: NodeId) {
        if self.channel == Channel::Raft
            && let Some(shared) = self.shared.upgrade()
        {
            shared.to_raft(ToRaft::SessionEnded(node));
        }
    }
}

impl PeerWatcher for Incoming {
    fn process_exited(&self, node: NodeId, upto: Incarnation) {
        if let Some(shared) = self.shared.upgrade() {
            shared.exited.lock().insert(node, upto);
        }
    }

    fn process_gone(&self, node: NodeId, upto: Incarnation) {
        if let Some(shared) = self.shared.upgrade() {
            shared.step(Input::ProcessGone { node, upto });
        }
    }
}

impl RaftTask {
    pub(super) fn take_message(&mut self, from: NodeId, wire: RaftWire) {
        match wire {
            RaftWire::Request(request) | RaftWire::Forwarded(request)
                if self.holds_back(&request.command) || !self.core.shares_lineage_with(from) => {}
            RaftWire::Raft(bytes) => self.core.step(from, &bytes),
            RaftWire::Request(request) => self.take_request(from, request),
            RaftWire::Forwarded(request) => {
                if !request.command.declares_dead() {
                    self.core.propose(&request);
                }
            }
            RaftWire::Report(report) => self.take_report(from, report),
            RaftWire::Inquiry => {
                let report = self.core.report(&self.disks);
                self.send(vec![(from, RaftWire::Report(report))]);
            }
            RaftWire::Compare(comparison) => {
                self.core.compare(from, comparison);
                self.take_preview();
            }
            RaftWire::Pulse(pulse) => self.take_pulse(from, &pulse),
        }
    }

    /// Proposes another node's request, or else forwards it to the leader.
    fn take_request(&mut self, from: NodeId, request: Request) {
        // A node may only send its own requests, and only the leader's own membership may declare
        // nodes dead.
        let may_ask = match &request.command {
            Command::MemoryLost { node, .. }
            | Command::NodeRejoin { node, .. }
            | Command::NodeKey { node, .. } => *node == from,
            other => !other.declares_dead(),
        };
        if request.origin != from || !may_ask {
            return;
        }

        let is_proposed = self.core.propose(&request);
        if !is_proposed
            && let Some(leader) = self.core.status().leader
            && leader != from
            && leader != self.shared.me
        {
            self.shared
                .send(leader, Channel::Raft, &RaftWire::Forwarded(request));
        }
    }
}
