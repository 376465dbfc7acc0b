//! Shows a node that its peers remember more of it than it does itself.
//!
//! A machine that is rolled back with its memory has the same incarnation as before, and perhaps
//! the same log. So each node regularly sends the reading of its clock to its peers, which return
//! it. A reading that the node has never sent comes from a time that it has lost. No two clocks are
//! compared, so a pause or a migration proves nothing.
//!
//! Excludes: the new incarnation that follows (`shell::driver`).

use crate::machine::Machine;
use cluster::VecMap;
use cluster::ids::{Incarnation, NodeId};
use cluster::time::Instant;
use cluster::transport::Peer;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How many of its own readings a node remembers. An older one proves nothing.
const SENT_MAX: usize = 4096;

/// A reading of a clock, with the first incarnation of the process that has taken it.
type Reading = (Incarnation, Instant);

/// A reading of the sender's clock, and all that the sender remembers of the receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pulse {
    reading: Reading,
    /// The receiver's last reading, and the last one from before its current session. A rollback
    /// ends all sessions.
    echoes: [Option<Reading>; 2],
    /// The receiver's highest incarnation.
    pub(crate) incarnation: Incarnation,
    /// See [`Machine::last_request`].
    pub(crate) last_request: (Incarnation, u64),
}

/// What a node remembers of one peer.
#[derive(Clone, Copy, Default)]
struct Heard {
    session: Option<u64>,
    incarnation: Incarnation,
    last: Option<Reading>,
    before_session: Option<Reading>,
}

/// The readings that one process has sent and received.
pub(crate) struct Pulses {
    life: Incarnation,
    sent: BTreeSet<Instant>,
    heard: VecMap<NodeId, Heard>,
}

impl Pulses {
    /// `life` is the first incarnation of this process.
    pub(crate) fn new(life: Incarnation) -> Pulses {
        Pulses {
            life,
            sent: BTreeSet::new(),
            heard: VecMap::new(),
        }
    }

    /// Notes the sender of any message. Returns whether the message begins a session.
    pub(crate) fn note_sender(&mut self, from: Peer) -> bool {
        let heard = self.heard.entry(from.node).or_default();
        heard.incarnation = heard.incarnation.max(from.incarnation);
        if heard.session == Some(from.session) {
            return false;
        }

        heard.session = Some(from.session);
        heard.before_session = heard.last;
        true
    }

    /// Builds the pulse for a peer.
    pub(crate) fn pulse(&mut self, now: Instant, to: NodeId, machine: &Machine) -> Pulse {
        self.remember(now);
        let heard = self.heard.get(&to).copied().unwrap_or_default();
        let admitted = machine.config.nodes.get(&to).map(|node| node.incarnation);
        Pulse {
            reading: (self.life, now),
            echoes: [heard.last, heard.before_session],
            incarnation: heard.incarnation.max(admitted.unwrap_or_default()),
            last_request: machine.last_request(to),
        }
    }

    /// Returns whether a pulse proves that this process was rolled back. Each proof counts once.
    pub(crate) fn receive(&mut self, from: NodeId, pulse: &Pulse) -> bool {
        self.heard.entry(from).or_default().last = Some(pulse.reading);

        let mut is_rolled_back = false;
        for (life, time) in pulse.echoes.into_iter().flatten() {
            let is_forgotten = self.sent.first().is_some_and(|oldest| time < *oldest);
            if life == self.life && !is_forgotten && !self.sent.contains(&time) {
                self.remember(time);
                is_rolled_back = true;
            }
        }
        is_rolled_back
    }

    fn remember(&mut self, time: Instant) {
        self.sent.insert(time);
        if self.sent.len() > SENT_MAX {
            self.sent.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a pulse from n1 to n2, and one back. Returns whether n1 finds itself rolled back.
    fn exchange(own: &mut Pulses, peer: &mut Pulses, session: u64, time: u64) -> bool {
        let machine = Machine::default();
        peer.note_sender(Peer {
            node: NodeId(1),
            incarnation: own.life,
            session,
        });
        let pulse = own.pulse(Instant(time), NodeId(2), &machine);
        assert!(!peer.receive(NodeId(1), &pulse));
        own.receive(NodeId(2), &peer.pulse(Instant(time), NodeId(1), &machine))
    }

    #[test]
    fn a_rollback_with_memory_shows_once() {
        // The clock continues from the snapshot, or the hypervisor sets it forward.
        for resumed in [11, 1000] {
            let [mut own, mut peer] = [1, 2].map(|life| Pulses::new(Incarnation(life)));
            assert!(!exchange(&mut own, &mut peer, 1, 10));
            let snapshot = own.sent.clone();
            assert!(!exchange(&mut own, &mut peer, 1, 20));

            own.sent = snapshot;
            assert!(exchange(&mut own, &mut peer, 2, resumed));
            assert!(!exchange(&mut own, &mut peer, 2, resumed + 1));
        }
    }

    #[test]
    fn pauses_and_restarts_prove_nothing() {
        let [mut own, mut peer] = [1, 2].map(|life| Pulses::new(Incarnation(life)));
        assert!(!exchange(&mut own, &mut peer, 1, 10));
        for time in 0..2 * SENT_MAX as u64 {
            assert!(!exchange(&mut own, &mut peer, 2, 1000 + time));
        }
        assert!(!exchange(&mut Pulses::new(Incarnation(3)), &mut peer, 3, 5));
    }
}
