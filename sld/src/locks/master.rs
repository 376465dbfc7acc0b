//! Lock master: the locks of the objects that hash to this node, and the requests that wait for
//! them. Pure.
//!
//! Invariants:
//! - In an epoch, nothing is granted before every member has re-asserted what it holds.
//! - An incarnation that is not a member of the epoch neither holds locks nor waits for them.
//! - A request waits only while it conflicts with a lock that is held. Waiting requests are checked
//!   in arrival order.
//! - While a target is lent, only the borrower knows its locks. The requests of other nodes wait
//!   for the end of the loan.
//!
//! Excludes: the choice of masters (`Membership`), client state (`client`).

use super::message::{
    Chase, Loan, LockAnswer, LockMessage, LockOwner, LockRequest, LockTarget, Wait,
};
use super::table::{HeldLock, LockKind, LockRange, LockTable};
use cluster::{Epoch, Incarnation, NodeId, VecMap, VecSet};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of requests that may wait in one master. Further ones are refused at once as
/// conflicts.
pub const WAITERS_MAX: usize = 65_536;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Waiter {
    owner: LockOwner,
    ticket: u64,
    range: LockRange,
    kind: LockKind,
    pid: u32,
    wait: Wait,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Locked {
    table: LockTable<LockOwner>,
    waiters: VecDeque<Waiter>,
}

/// A request without its target: owner, ticket, range and action.
type Asked = (LockOwner, u64, LockRange, LockRequest);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Lent {
    to: NodeId,
    loan: Loan,
    /// The requests of other nodes, in arrival order.
    queue: Vec<Asked>,
}

/// A message that came too early: (sender, message).
pub type Early = (NodeId, LockMessage);

/// The master's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LockMaster {
    epoch: Epoch,
    members: VecMap<NodeId, Incarnation>,
    /// Members that have not re-asserted everything yet.
    missing: VecSet<NodeId>,
    targets: BTreeMap<LockTarget, Locked>,
    /// Answers that may not have arrived. A repeated request gets the same answer. If a repeated
    /// unlock were carried out after a later lock, it would remove that lock.
    answers: BTreeMap<(NodeId, u64), LockAnswer>,
    waiting: usize,
    loans: BTreeMap<LockTarget, Lent>,
}

/// Messages that the shell must send: (receiver, message).
pub type LockSends = Vec<(NodeId, LockMessage)>;

impl LockMaster {
    /// Begins a new epoch. Forgets everything, because the members re-assert it.
    pub fn begin_epoch(&mut self, epoch: Epoch, members: VecMap<NodeId, Incarnation>) {
        self.epoch = epoch;
        self.missing = members.keys().copied().collect();
        self.members = members;
        self.targets.clear();
        self.answers.clear();
        self.loans.clear();
        self.waiting = 0;
    }

    /// Whether every member has re-asserted its locks.
    pub fn recovered(&self) -> bool {
        self.missing.is_empty()
    }

    /// The master's epoch.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Handles a message. Returns it if it came too early: its sender is in a later epoch, or some
    /// members have not re-asserted yet. The caller must pass these messages again later, in the
    /// same order. Messages that come too late are dropped, because their senders resend them.
    pub fn receive(
        &mut self,
        from: NodeId,
        message: LockMessage,
        out: &mut LockSends,
    ) -> Option<Early> {
        match message {
            LockMessage::Reassert { epoch, .. }
            | LockMessage::Request { epoch, .. }
            | LockMessage::Waits { epoch, .. }
                if epoch > self.epoch =>
            {
                Some((from, message))
            }
            LockMessage::Reassert {
                epoch,
                incarnation,
                locks,
                pending,
                last,
            } => {
                if epoch == self.epoch && self.members.get(&from) == Some(&incarnation) {
                    self.answers.retain(|(node, ticket), _| {
                        *node != from || pending.binary_search(ticket).is_ok()
                    });
                    self.reassert(from, locks, last, out);
                }
                None
            }
            LockMessage::Request { epoch, owner, .. }
                if epoch != self.epoch
                    || owner.node != from
                    || self.members.get(&from) != Some(&owner.incarnation) =>
            {
                None
            }
            LockMessage::Request { .. } if !self.recovered() => Some((from, message)),
            LockMessage::Request {
                ticket,
                target,
                owner,
                range,
                request,
                answered,
                ..
            } => {
                for t in answered {
                    self.answers.remove(&(from, t));
                }
                self.admit(target, (owner, ticket, range, request), out);
                None
            }
            LockMessage::Borrow(loan) => {
                self.lend(from, loan, out);
                None
            }
            LockMessage::Return(loan, locks) => {
                if self
                    .loans
                    .get(&loan.target)
                    .is_some_and(|lent| (lent.to, lent.loan) == (from, loan))
                {
                    for lock in locks {
                        self.restore(from, loan.target, lock);
                    }
                    self.end_loan(loan.target, out);
                }
                None
            }
            LockMessage::Waits { epoch, .. } if epoch != self.epoch => None,
            LockMessage::Waits { .. } if !self.recovered() => Some((from, message)),
            LockMessage::Waits {
                chase,
                target,
                ticket,
                ..
            } => {
                self.chase(chase, target, from, ticket, out);
                None
            }
            LockMessage::Answer { .. }
            | LockMessage::InTheWay { .. }
            | LockMessage::Circle { .. }
            | LockMessage::Lent(_)
            | LockMessage::Recall(_)
            | LockMessage::Again { .. } => None,
        }
    }

    fn admit(&mut self, target: LockTarget, asked: Asked, out: &mut LockSends) {
        let (owner, ticket, range, request) = asked;
        if let Some(answer) = self
            .answers
            .get(&(owner.node, ticket))
            .filter(|_| request != LockRequest::Cancel)
        {
            return out.push((
                owner.node,
                LockMessage::Answer {
                    epoch: self.epoch,
                    ticket,
                    answer: answer.clone(),
                },
            ));
        }

        match self.loans.get_mut(&target) {
            None if range.start <= range.end => {
                self.request(target, owner, ticket, range, request, out)
            }
            Some(lent) if lent.to != owner.node && !lent.queue.contains(&asked) => {
                out.extend(
                    lent.queue
                        .is_empty()
                        .then_some((lent.to, LockMessage::Recall(lent.loan))),
                );
                lent.queue.push(asked);
            }
            _ => {}
        }
    }

    fn lend(&mut self, to: NodeId, loan: Loan, out: &mut LockSends) {
        let is_current = loan.epoch == self.epoch
            && self.recovered()
            && self.members.get(&to) == Some(&loan.incarnation);
        let is_alone = |state: &Locked| {
            state.waiters.is_empty() && state.table.held().iter().all(|h| h.owner.node == to)
        };
        if is_current
            && !self.loans.contains_key(&loan.target)
            && self.targets.get(&loan.target).is_none_or(is_alone)
        {
            self.targets.remove(&loan.target);
            self.loans.insert(
                loan.target,
                Lent {
                    to,
                    loan,
                    queue: Vec::new(),
                },
            );
            out.push((to, LockMessage::Lent(loan)));
        }
    }

    fn end_loan(&mut self, target: LockTarget, out: &mut LockSends) {
        let queue = self
            .loans
            .remove(&target)
            .map(|lent| lent.queue)
            .unwrap_or_default();
        for asked in queue {
            self.admit(target, asked, out);
        }
    }

    /// Handles a search that has reached a request which may be waiting here. The search continues
    /// with the owners of the conflicting locks.
    fn chase(
        &self,
        chase: Chase,
        target: LockTarget,
        node: NodeId,
        ticket: u64,
        out: &mut LockSends,
    ) {
        let epoch = self.epoch;
        let Some(state) = self.targets.get(&target) else {
            return;
        };

        let Some(waiter) = state
            .waiters
            .iter()
            .find(|w| w.ticket == ticket && w.owner.node == node)
        else {
            return;
        };

        let owners: BTreeSet<LockOwner> = state
            .table
            .conflicts(&waiter.owner, waiter.range, waiter.kind)
            .map(|h| h.owner)
            .collect();
        if owners.contains(&chase.owner) {
            let (owner, ticket) = chase.victim;
            out.push((owner.node, LockMessage::Circle { epoch, ticket }));
            return;
        }

        let mut nodes: VecMap<NodeId, Vec<u64>> = VecMap::new();
        for owner in owners {
            nodes.entry(owner.node).or_default().push(owner.id);
        }
        out.extend(nodes.into_iter().map(|(node, owners)| {
            (
                node,
                LockMessage::InTheWay {
                    epoch,
                    chase,
                    owners,
                },
            )
        }));
    }

    /// Whether a request waits here. For checks.
    pub fn has_waiter(&self, node: NodeId, ticket: u64) -> bool {
        self.targets
            .values()
            .flat_map(|o| &o.waiters)
            .any(|w| w.owner.node == node && w.ticket == ticket)
    }

    /// Returns which owner waits for which, if the wait must not close a cycle. For checks.
    pub fn waits(&self) -> Vec<(LockOwner, LockOwner)> {
        let edges = |o: &Locked| {
            let of = |w: &Waiter| {
                o.table
                    .conflicts(&w.owner, w.range, w.kind)
                    .map(|h| (w.owner, h.owner))
                    .collect::<Vec<_>>()
            };
            o.waiters
                .iter()
                .filter(|w| w.wait == Wait::UnlessDeadlock)
                .flat_map(of)
                .collect::<Vec<_>>()
        };
        self.targets.values().flat_map(edges).collect()
    }

    /// Handles a re-assertion. Within an epoch it follows a lost session, and ends the sender's
    /// loans.
    fn reassert(
        &mut self,
        from: NodeId,
        locks: Vec<(LockTarget, HeldLock<LockOwner>)>,
        last: bool,
        out: &mut LockSends,
    ) {
        for (target, lock) in locks {
            if self.missing.contains(&from)
                || self.loans.get(&target).is_some_and(|lent| lent.to == from)
            {
                self.restore(from, target, lock);
            }
        }
        if last {
            self.missing.remove(&from);
            let lent: Vec<LockTarget> = self
                .loans
                .iter()
                .filter(|(_, lent)| lent.to == from)
                .map(|(target, _)| *target)
                .collect();
            for target in lent {
                self.end_loan(target, out);
            }
        }
    }

    /// Records a lock that a member says it holds.
    fn restore(&mut self, from: NodeId, target: LockTarget, lock: HeldLock<LockOwner>) {
        let HeldLock {
            owner, range, kind, ..
        } = lock;
        if owner.node != from
            || self.members.get(&from) != Some(&owner.incarnation)
            || range.start > range.end
        {
            return;
        }

        let table = &mut self.targets.entry(target).or_default().table;
        let is_free = table.conflict(&owner, range, kind).is_none();
        // The claim comes from a peer, so it stops only a test.
        debug_assert!(
            is_free,
            "two members re-assert conflicting locks on {target:?}"
        );
        if is_free {
            table.lock(lock);
        } else {
            tracing::error!(node = %from, ?target, "refused a node's claim to a lock that is held");
        }
    }

    fn request(
        &mut self,
        target: LockTarget,
        owner: LockOwner,
        ticket: u64,
        range: LockRange,
        request: LockRequest,
        out: &mut LockSends,
    ) {
        let state = self.targets.entry(target).or_default();
        match request {
            LockRequest::Query { kind } => {
                let answer = match state.table.conflict(&owner, range, kind) {
                    Some(held) => LockAnswer::Conflict(held.clone()),
                    None => LockAnswer::Free,
                };
                self.reply(owner.node, ticket, answer, out);
            }
            LockRequest::Unlock => {
                state.table.unlock(&owner, range);
                self.reply(owner.node, ticket, LockAnswer::Done, out);
                self.grant(target, out);
            }
            LockRequest::Cancel => {
                let before = state.waiters.len();
                state
                    .waiters
                    .retain(|w| w.ticket != ticket || w.owner.node != owner.node);
                let answer = if state.waiters.len() < before {
                    self.waiting -= 1;
                    LockAnswer::Cancelled
                } else {
                    // If there is no first answer, the request was lost with its session, and only
                    // the cancellation arrived. Or both were answered and forgotten.
                    let first = self.answers.get(&(owner.node, ticket));
                    first.cloned().unwrap_or(LockAnswer::Cancelled)
                };
                self.reply(owner.node, ticket, answer, out);
            }
            LockRequest::Lock { kind, pid, wait } => {
                let applicant = Waiter {
                    owner,
                    ticket,
                    range,
                    kind,
                    pid,
                    wait,
                };
                self.lock_or_queue(target, applicant, out);
            }
        }

        if self
            .targets
            .get(&target)
            .is_some_and(|state| state.table.is_empty() && state.waiters.is_empty())
        {
            self.targets.remove(&target);
        }
    }

    /// Grants a lock, refuses it, or lets its request wait.
    fn lock_or_queue(&mut self, target: LockTarget, applicant: Waiter, out: &mut LockSends) {
        let Waiter {
            owner,
            ticket,
            range,
            kind,
            pid,
            wait,
        } = applicant;
        let state = self.targets.entry(target).or_default();
        // A repeated request keeps its place in the queue.
        if state
            .waiters
            .iter()
            .any(|w| w.ticket == ticket && w.owner == owner)
        {
            return;
        }

        let Some(held) = state.table.conflict(&owner, range, kind).cloned() else {
            state.table.lock(HeldLock {
                owner,
                range,
                kind,
                pid,
            });
            self.reply(owner.node, ticket, LockAnswer::Done, out);
            // A downgrade may allow other grants.
            self.grant(target, out);
            return;
        };
        if wait == Wait::No || self.waiting >= WAITERS_MAX {
            self.reply(owner.node, ticket, LockAnswer::Conflict(held), out);
            return;
        }

        state.waiters.push_back(applicant);
        self.waiting += 1;
        if wait == Wait::UnlessDeadlock {
            // A cycle closes when its last owner begins to wait.
            let chase = Chase {
                owner,
                ticket,
                round: 0,
                victim: (owner, ticket),
            };
            self.chase(chase, target, owner.node, ticket, out);
        }
    }

    /// Sends an answer, and remembers it in case the request comes again.
    fn reply(&mut self, to: NodeId, ticket: u64, answer: LockAnswer, out: &mut LockSends) {
        self.answers.insert((to, ticket), answer.clone());
        let epoch = self.epoch;
        out.push((
            to,
            LockMessage::Answer {
                epoch,
                ticket,
                answer,
            },
        ));
    }

    /// Grants waiting requests that no longer conflict.
    fn grant(&mut self, target: LockTarget, out: &mut LockSends) {
        let epoch = self.epoch;
        let Some(Locked { table, waiters }) = self.targets.get_mut(&target) else {
            return;
        };

        // This is repeated, because a granted lock may replace a stronger lock of its owner, and so
        // allow other grants.
        loop {
            let before = waiters.len();
            waiters.retain(|w| {
                if table.conflict(&w.owner, w.range, w.kind).is_some() {
                    return true;
                }

                table.lock(HeldLock {
                    owner: w.owner,
                    range: w.range,
                    kind: w.kind,
                    pid: w.pid,
                });
                self.answers
                    .insert((w.owner.node, w.ticket), LockAnswer::Done);
                out.push((
                    w.owner.node,
                    LockMessage::Answer {
                        epoch,
                        ticket: w.ticket,
                        answer: LockAnswer::Done,
                    },
                ));
                false
            });
            if waiters.len() == before {
                break;
            }

            self.waiting -= before - waiters.len();
        }
    }

    /// Panics if an invariant is broken.
    pub fn check_invariants(&self) {
        let mut waiting = 0;
        for (target, state) in &self.targets {
            state.table.check_invariants();
            for h in state.table.held() {
                assert_eq!(
                    self.members.get(&h.owner.node),
                    Some(&h.owner.incarnation),
                    "{target:?} is locked by a dead node"
                );
            }

            for w in &state.waiters {
                assert!(
                    state.table.conflict(&w.owner, w.range, w.kind).is_some(),
                    "{target:?}: a waiter for a free lock"
                );
            }
            waiting += state.waiters.len();
        }

        assert_eq!(waiting, self.waiting);
    }
}
