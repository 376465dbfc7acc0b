//! Messages of the lock service (`Channel::Lock`), encoded with `postcard`.
//!
//! Every message carries the epoch of its sender, and a master acts only on those of its own epoch.
//! A client resends unanswered requests when its epoch changes, when a session ends, or when a
//! master asks for it.
//!
//! A repeated request may have arrived before. So every request has a ticket. If a master has
//! already answered a ticket, it repeats the answer without carrying out the request again.

use super::table::{HeldLock, LockKind, LockRange};
use crate::api::ObjectId;
use cluster::{Epoch, Incarnation, NodeId};
use serde::{Deserialize, Serialize};

/// Two kinds of locks that never conflict. A file that is locked in one of these ways is free in
/// the other, even for the same owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockSpace {
    /// `fcntl`: ranges of bytes, owned by a process or by an open file.
    Record,
    /// `flock`: whole files, owned by an open file.
    Flock,
}

/// The target of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockTarget {
    /// The file to lock.
    pub object: ObjectId,
    /// The kind of lock.
    pub space: LockSpace,
}

/// How a request treats a conflicting lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Wait {
    /// Do not wait.
    No,
    /// Wait, forever if necessary.
    Forever,
    /// Wait, unless owners that all wait in this way would wait for each other in a cycle.
    UnlessDeadlock,
}

/// The owner of a lock: a kernel's lock owner number, in one incarnation of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockOwner {
    /// The node on which the owner runs.
    pub node: NodeId,
    /// The incarnation of its node. The locks end with it.
    pub incarnation: Incarnation,
    /// The number that the node's kernel uses for the owner.
    pub id: u64,
}

/// A request of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LockRequest {
    /// Takes a lock. If another lock conflicts, the request waits or is refused.
    Lock {
        /// Whether the lock is shared or exclusive.
        kind: LockKind,
        /// The requesting process, for `F_GETLK`.
        pid: u32,
        /// How the request treats a conflicting lock.
        wait: Wait,
    },
    /// Releases the owner's locks within the range.
    Unlock,
    /// Looks up a lock that would conflict with this one.
    Query {
        /// Whether the lock is shared or exclusive.
        kind: LockKind,
    },
    /// Stops waiting for the lock of this ticket.
    Cancel,
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LockAnswer {
    /// The range is locked, or unlocked.
    Done,
    /// Another owner's lock conflicts. For `Query`, this is the result.
    Conflict(HeldLock<LockOwner>),
    /// For `Query`: no lock conflicts.
    Free,
    /// `Cancel` arrived before the lock was granted.
    Cancelled,
    /// The wait would never end: the owner of the conflicting lock waits for a lock of this owner,
    /// possibly through others.
    Deadlock,
}

/// One search for a cycle of owners that wait for each other (edge chasing: Chandy, Misra and Haas,
/// 1983). It begins with a request that must wait. From each waiting owner it continues to the
/// owners of the conflicting locks. It ends when no owner waits any more, or when it returns to its
/// start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Chase {
    /// The owner of the request with which it began.
    pub owner: LockOwner,
    /// The ticket of that request.
    pub ticket: u64,
    /// Distinguishes a repeated search from the first one, whose messages may be lost.
    pub round: u64,
    /// The greatest request that the search has visited. So all searches around the same cycle
    /// abort the same request.
    pub victim: (LockOwner, u64),
}

/// The right of one node to decide about all locks of a target by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Loan {
    /// The loan ends with this epoch.
    pub epoch: Epoch,
    /// The lent target.
    pub target: LockTarget,
    /// The borrower's incarnation.
    pub incarnation: Incarnation,
    /// The ticket of the request that follows `Borrow`.
    pub ticket: u64,
}

impl LockMessage {
    /// Whether the message is for a client. All others are for a master.
    pub fn is_for_client(&self) -> bool {
        use LockMessage::{Again, Answer, Circle, InTheWay, Lent, Recall};
        matches!(
            self,
            Answer { .. } | InTheWay { .. } | Circle { .. } | Again { .. } | Lent(_) | Recall(_)
        )
    }
}

/// A message of the service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockMessage {
    /// Client to master.
    Request {
        /// The client's epoch.
        epoch: Epoch,
        /// Identifies the request within the client's incarnation.
        ticket: u64,
        /// The target of the lock.
        target: LockTarget,
        /// The owner of the lock.
        owner: LockOwner,
        /// The bytes to lock.
        range: LockRange,
        /// The action to perform on the range.
        request: LockRequest,
        /// Tickets whose answers have arrived. The master can forget these answers.
        answered: Vec<u64>,
    },
    /// Master to client.
    Answer {
        /// The epoch in which the request was answered. In a later epoch the answer is void, and
        /// the client repeats the request.
        epoch: Epoch,
        /// The request's ticket.
        ticket: u64,
        /// The outcome of the request.
        answer: LockAnswer,
    },
    /// Client to every member at the start of an epoch: the locks that the client holds on objects
    /// of this master.
    Reassert {
        /// The epoch that starts.
        epoch: Epoch,
        /// The client's incarnation.
        incarnation: Incarnation,
        /// The locks that it holds.
        locks: Vec<(LockTarget, HeldLock<LockOwner>)>,
        /// Tickets at this master that have no answer yet. It can forget all other answers.
        pending: Vec<u64>,
        /// Whether this is the last part.
        last: bool,
    },
    /// Master to client: a search has reached a lock of owners on the client's node.
    InTheWay {
        /// The master's epoch.
        epoch: Epoch,
        /// The deadlock search to continue.
        chase: Chase,
        /// The numbers of these owners.
        owners: Vec<u64>,
    },
    /// Client to master: a search has reached a request that waits at this master.
    Waits {
        /// The client's epoch.
        epoch: Epoch,
        /// The deadlock search to continue.
        chase: Chase,
        /// The target for which the request waits.
        target: LockTarget,
        /// The request's ticket.
        ticket: u64,
    },
    /// Master to client: there was no space for requests that arrived before the epoch had
    /// recovered. The client must resend everything.
    Again {
        /// The master's epoch.
        epoch: Epoch,
    },
    /// Master to client: a search has found a cycle. The client must abort this request, which is
    /// part of it.
    Circle {
        /// The master's epoch.
        epoch: Epoch,
        /// The request's ticket.
        ticket: u64,
    },
    /// Client to master: asks for a loan. The client has no unanswered request for the target. A
    /// refusal has no reply.
    Borrow(Loan),
    /// Master to client: grants a loan. The master drops the client's requests for the target, and
    /// the client answers them.
    Lent(Loan),
    /// Master to client: another node has a request for the target.
    Recall(Loan),
    /// Client to master: ends a loan, with the locks that the client holds on the target.
    Return(Loan, Vec<HeldLock<LockOwner>>),
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If these bytes change, the wire format changes. Then raise the version of `Channel::Lock`
    /// (`cluster::Channel::version`).
    #[test]
    fn the_encoding_matches_its_version() {
        let target = LockTarget {
            object: ObjectId::Inode(300),
            space: LockSpace::Flock,
        };
        let owner = LockOwner {
            node: NodeId(1),
            incarnation: Incarnation(2),
            id: 3,
        };
        let range = LockRange { start: 4, end: 5 };
        let held = HeldLock {
            owner,
            range,
            kind: LockKind::Write,
            pid: 6,
        };
        let epoch = Epoch(7);
        let ticket = 8;
        let chase = Chase {
            owner,
            ticket,
            round: 9,
            victim: (owner, 10),
        };
        let lock = LockRequest::Lock {
            kind: LockKind::Read,
            pid: 6,
            wait: Wait::UnlessDeadlock,
        };
        let answer = LockAnswer::Conflict(held.clone());
        let messages = [
            LockMessage::Request {
                epoch,
                ticket,
                target,
                owner,
                range,
                request: lock,
                answered: vec![11],
            },
            LockMessage::Answer {
                epoch,
                ticket,
                answer,
            },
            LockMessage::Reassert {
                epoch,
                incarnation: Incarnation(2),
                locks: vec![(target, held)],
                pending: vec![12],
                last: true,
            },
            LockMessage::InTheWay {
                epoch,
                chase,
                owners: vec![13],
            },
            LockMessage::Waits {
                epoch,
                chase,
                target,
                ticket,
            },
            LockMessage::Again { epoch },
            LockMessage::Circle { epoch, ticket },
        ];

        let hex = |message: &LockMessage| -> String {
            postcard::to_vec(message)
                .unwrap()
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect()
        };
        const EXPECTED: &str = "00070800ac0201010203040500000602010b 0107080101020304050106 \
                                0207020100ac020101020304050106010c01 030701020308090102030a010d \
                                040701020308090102030a00ac020108 0507 060708";

        let encoded: Vec<String> = messages.iter().map(hex).collect();
        assert_eq!(
            (cluster::Channel::Lock.version(), encoded.join(" ").as_str()),
            (3, EXPECTED)
        );
    }
}
