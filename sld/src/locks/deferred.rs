//! Messages that reach a lock master before it can act on them. Either its node has not adopted
//! their epoch yet, or some members have not re-asserted. Pure.
//!
//! Invariants:
//! - These messages are passed to the master again in arrival order, before any later one.
//! - If there is no space for a request, its sender must resend everything once the master can act
//!   on it. Until the sender starts to do so, its other requests are dropped.
//! - There is always space for re-assertions, because no epoch recovers without them.

use super::master::{Early, LockMaster, LockSends};
use super::message::LockMessage;
use cluster::{Epoch, NodeId, VecMap};

/// The waiting messages.
#[derive(Debug)]
pub struct Deferred {
    messages: Vec<Early>,
    /// Maximum number of requests among them.
    max: usize,
    /// Nodes whose requests were dropped, with the latest epoch of these requests, and whether the
    /// node was asked to resend them.
    dropped: VecMap<NodeId, (Epoch, bool)>,
}

impl Deferred {
    /// Creates a queue with space for `max` requests.
    pub fn new(max: usize) -> Self {
        Deferred {
            messages: Vec::new(),
            max,
            dropped: VecMap::new(),
        }
    }

    /// Passes a message to the master, behind earlier ones that came too early. Returns whether
    /// some had to be dropped.
    pub fn bring(
        &mut self,
        master: &mut LockMaster,
        message: Option<Early>,
        sends: &mut LockSends,
    ) -> bool {
        let mut waiting = std::mem::take(&mut self.messages);
        waiting.extend(message.filter(|(from, message)| self.listens(*from, message)));
        loop {
            let recovered = master.recovered();
            let before = waiting.len();
            let mut still = Vec::new();
            for (from, message) in waiting {
                still.extend(master.receive(from, message, sends));
            }
            waiting = still;
            // After the last re-assertion, the master accepts requests that came before it.
            if waiting.is_empty() || (waiting.len() == before && recovered == master.recovered()) {
                break;
            }
        }

        let before = waiting.len();
        if before > self.max {
            let mut free_space = self.max;
            waiting.retain(|(from, message)| {
                let Some(epoch) = repeated(message) else {
                    return true;
                };
                let keeps = free_space > 0 && !self.dropped.contains_key(from);
                if keeps {
                    free_space -= 1;
                } else {
                    self.drop_of(*from, epoch);
                }
                keeps
            });
        }

        let dropped = waiting.len() < before;
        self.messages = waiting;
        let epoch = master.epoch();
        for (node, (last, told)) in &mut self.dropped {
            if master.recovered() && *last <= epoch && !*told {
                *told = true;
                sends.push((*node, LockMessage::Again { epoch }));
            }
        }
        dropped
    }

    /// Returns whether a message is accepted. A sender resends its re-assertion before everything
    /// else. So the messages after it have no gaps.
    fn listens(&mut self, from: NodeId, message: &LockMessage) -> bool {
        match (self.dropped.get(&from), message) {
            (Some((last, _)), LockMessage::Reassert { epoch, .. }) if epoch >= last => {
                self.dropped.remove(&from);
            }
            (Some(_), message) => {
                if let Some(epoch) = repeated(message) {
                    self.drop_of(from, epoch);
                    return false;
                }
            }
            _ => {}
        }
        true
    }

    fn drop_of(&mut self, from: NodeId, epoch: Epoch) {
        let last = &mut self.dropped.entry(from).or_insert((epoch, false)).0;
        *last = epoch.max(*last);
    }
}

/// The epoch of a message that its sender resends on request; `None` for other messages.
fn repeated(message: &LockMessage) -> Option<Epoch> {
    match message {
        LockMessage::Request { epoch, .. } | LockMessage::Waits { epoch, .. } => Some(*epoch),
        _ => None,
    }
}
