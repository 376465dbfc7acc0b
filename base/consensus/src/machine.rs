//! The replicated state: the configuration, and the replies to recent requests. With these, a
//! request that is sent twice is applied once.
//!
//! Invariants:
//! - A request is applied at most once, even if the log contains it several times.
//! - The stored replies are bounded: for each node, those that it has not yet confirmed, and at
//!   most [`ANSWERS_MAX`].
//!
//! Excludes: how nodes agree on the order of requests (`raft`).

mod legacy;

use crate::lineage::Lineage;
use cluster::VecMap;
use cluster::config::{Applied, Command, Config};
use cluster::ids::{Epoch, Incarnation, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The maximum number of replies stored for one node.
pub const ANSWERS_MAX: usize = 256;
/// The maximum number of requests that a node may have in flight.
pub const REQUESTS_MAX: usize = 64;
const _: () = assert!(
    REQUESTS_MAX < ANSWERS_MAX,
    "an answer must not be dropped before its request is done"
);

/// A command with the data that identifies the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The node that sent the request.
    pub origin: NodeId,
    /// Identifies one run of the node's daemon. It stays the same when the cluster readmits the
    /// node without a restart.
    pub life: Incarnation,
    /// The request's sequence number within this run, starting at 1.
    pub number: u64,
    /// All requests of this run up to this number were answered or abandoned.
    pub done: u64,
    /// The command to apply.
    pub command: Command,
}

/// The replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The configuration after the last applied request.
    pub config: Config,
    answers: VecMap<NodeId, Answers>,
    /// Its encoding precedes the rest, and has a feature bit.
    #[serde(skip)]
    pub(crate) lineage: Lineage,
}

/// The stored replies to one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Answers {
    life: Incarnation,
    /// Requests up to this number are no longer applied.
    floor: u64,
    known: BTreeMap<u64, Applied>,
}

impl Machine {
    /// A machine with a configuration and no requests yet.
    pub fn new(config: Config) -> Self {
        Machine {
            config,
            ..Machine::default()
        }
    }

    /// Applies a request, or returns the earlier reply if it was applied before. Returns `None` for
    /// an outdated request, because no caller waits for its reply.
    pub fn apply(&mut self, request: &Request) -> Option<Applied> {
        let answers = self.answers.entry(request.origin).or_default();
        if request.life > answers.life {
            *answers = Answers {
                life: request.life,
                ..Answers::default()
            };
        }

        if request.life < answers.life || request.number <= answers.floor {
            return None;
        }

        answers.floor = answers.floor.max(request.done.min(request.number - 1));
        let floor = answers.floor;
        answers.known.retain(|number, _| *number > floor);
        if let Some(applied) = answers.known.get(&request.number) {
            return Some(applied.clone());
        }

        let applied = self.config.apply(&request.command);
        answers.known.insert(request.number, applied.clone());
        while answers.known.len() > ANSWERS_MAX {
            if let Some((number, _)) = answers.known.pop_first() {
                answers.floor = number;
            }
        }
        Some(applied)
    }

    /// Adds an applied entry to the lineage. `before` is the epoch before that entry.
    pub(crate) fn record(&mut self, index: u64, term: u64, data: &[u8], before: Epoch) {
        if legacy::has_lineage(&self.config) {
            let begins_epoch = self.config.epoch != before;
            self.lineage.record(index, term, data, begins_epoch);
        }
    }

    /// The run and the number of a node's last request. Only a request above these is new.
    pub(crate) fn last_request(&self, origin: NodeId) -> (Incarnation, u64) {
        let Some(answers) = self.answers.get(&origin) else {
            return (Incarnation(0), 0);
        };
        let last = answers.known.keys().next_back().unwrap_or(&answers.floor);
        (answers.life, *last)
    }

    /// The reply to a request, if it was applied and its reply is still stored.
    pub fn answer(&self, origin: NodeId, life: Incarnation, number: u64) -> Option<&Applied> {
        self.answers
            .get(&origin)
            .filter(|a| a.life == life)?
            .known
            .get(&number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(life: u64, number: u64, done: u64, name: &str) -> Request {
        let command = Command::NodeJoin {
            name: name.into(),
            addr: format!("{name}:1"),
        };
        Request {
            origin: NodeId(1),
            life: Incarnation(life),
            number,
            done,
            command,
        }
    }

    #[test]
    fn a_request_is_applied_once() {
        let mut machine = Machine::default();
        machine.config.apply(&Command::Init {
            cluster: [1; 16],
            name: "c".into(),
        });

        let first = machine.apply(&request(1, 1, 0, "a"));
        assert_eq!(first, Some(Applied::Node(NodeId(1))));
        machine
            .config
            .nodes
            .get_mut(&NodeId(1))
            .unwrap()
            .incarnation = Incarnation(1);
        assert_eq!(
            machine.apply(&request(1, 1, 0, "a")),
            first,
            "the same answer again"
        );
        assert_eq!(
            machine.apply(&request(1, 2, 1, "b")),
            Some(Applied::Node(NodeId(2)))
        );
        assert_eq!(
            machine.apply(&request(1, 1, 0, "a")),
            None,
            "confirmed, so forgotten"
        );
        assert_eq!(
            machine.apply(&request(2, 1, 0, "c")),
            Some(Applied::Node(NodeId(3))),
            "a new incarnation"
        );
        assert_eq!(
            machine.apply(&request(1, 3, 0, "d")),
            None,
            "an old incarnation"
        );
        assert_eq!(machine.config.nodes.len(), 3);
    }

    #[test]
    fn answers_are_bounded() {
        let mut machine = Machine::default();
        for number in 1..=1000 {
            machine.apply(&request(1, number, 0, "a"));
        }
        assert_eq!(machine.answers[&NodeId(1)].known.len(), ANSWERS_MAX);
    }
}
