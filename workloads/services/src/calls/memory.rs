//! The answers that an owner keeps, so that no call takes effect twice.

use bytes::Bytes;
use cluster::{Incarnation, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The owner remembers this many daemons of each node. Messages of earlier ones cannot be under way
/// any more.
const CALLERS_MAX: usize = 4;

/// One process of a daemon. It keeps its name through new incarnations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Caller {
    pub node: NodeId,
    pub life: Incarnation,
    /// The time of its first call, because a rescued cluster can repeat an incarnation.
    pub began: u64,
}

/// Names a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ticket {
    pub caller: Caller,
    pub number: u64,
    /// The caller waits for no answer of this resource group with a lower number.
    pub floor: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Recall {
    New,
    Answered(Bytes),
    /// Nobody waits for it, and it must have no effect.
    Outdated,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Account {
    caller: Caller,
    floor: u64,
    answers: BTreeMap<u64, Bytes>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Memory(Vec<Account>);

impl Memory {
    /// Opens an account for a new caller, and returns its position. It may replace the oldest one
    /// of the same node.
    fn open(&mut self, caller: Caller) -> usize {
        let is_of_node = |account: &Account| account.caller.node == caller.node;
        let count = self.0.iter().filter(|account| is_of_node(account)).count();
        if count >= CALLERS_MAX
            && let Some(oldest) = self.0.iter().position(is_of_node)
        {
            self.0.remove(oldest);
        }

        self.0.push(Account {
            caller,
            floor: 0,
            answers: BTreeMap::new(),
        });
        self.0.len() - 1
    }

    /// The account of a ticket's caller, without the answers that the caller no longer waits for.
    fn account(&mut self, ticket: Ticket) -> &mut Account {
        let known = self
            .0
            .iter()
            .position(|account| account.caller == ticket.caller);
        let at = match known {
            Some(at) => at,
            None => self.open(ticket.caller),
        };

        let account = &mut self.0[at];
        account.floor = account.floor.max(ticket.floor);
        while let Some(oldest) = account
            .answers
            .first_entry()
            .filter(|oldest| *oldest.key() < account.floor)
        {
            oldest.remove();
        }
        account
    }

    pub(crate) fn recall(&mut self, ticket: Ticket) -> Recall {
        let account = self.account(ticket);
        match account.answers.get(&ticket.number) {
            Some(answer) => Recall::Answered(answer.clone()),
            None if ticket.number < account.floor => Recall::Outdated,
            None => Recall::New,
        }
    }

    /// The size of all answers.
    pub(crate) fn bytes(&self) -> u64 {
        self.0
            .iter()
            .flat_map(|account| account.answers.values())
            .map(|answer| answer.len() as u64)
            .sum()
    }

    pub(crate) fn remember(&mut self, ticket: Ticket, answer: Bytes) {
        self.account(ticket).answers.insert(ticket.number, answer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_stay_while_their_caller_waits() {
        let ticket = |began, number, floor| Ticket {
            caller: Caller {
                node: NodeId(1),
                life: Incarnation(1),
                began,
            },
            number,
            floor,
        };

        let mut memory = Memory::default();
        memory.remember(ticket(0, 5, 5), "five".into());
        assert_eq!(
            [ticket(0, 6, 5), ticket(1, 5, 5)].map(|ticket| memory.recall(ticket)),
            [Recall::New, Recall::New]
        );
        assert_eq!(
            memory.recall(ticket(0, 5, 4)),
            Recall::Answered("five".into())
        );

        memory.recall(ticket(0, 7, 6));
        assert_eq!(memory.recall(ticket(0, 5, 5)), Recall::Outdated);
        for began in 0..100 {
            memory.remember(ticket(began, 9, 9), Bytes::new());
        }
        assert_eq!(memory.0.len(), CALLERS_MAX);
    }
}
