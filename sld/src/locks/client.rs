//! Lock client: the locks that this node's processes hold and wait for. Pure.
//!
//! Invariants:
//! - A lock is held here only after its master has granted it in the current incarnation of this
//!   node.
//! - Every request is resent under the same ticket until it is answered. After an epoch change it
//!   goes to the new master, and after a lost session to the same one. The re-assertion of held
//!   locks goes first on the same stream.
//! - A search for a cycle of waiting owners visits each waiting request of this node once.
//!
//! Excludes: the decision on grants (`master`, or `loans`), absences (`parking`), waking the
//! process that waits (the shell).

mod loans;
mod parking;

use super::message::{Chase, LockAnswer, LockMessage, LockOwner, LockRequest, LockTarget, Wait};
use super::table::{HeldLock, LockKind, LockRange, LockTable};
use crate::api::ObjectId;
use cluster::{Epoch, Incarnation, NodeId, VecMap};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of searches to remember for each waiting request. Forgotten ones only cost
/// messages.
const CHASED_MAX: usize = 1_024;
/// Maximum number of locks in one re-assertion message.
const REASSERT_LOCKS_MAX: usize = 8_192;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Pending {
    target: LockTarget,
    owner: u64,
    range: LockRange,
    request: LockRequest,
    /// Whether the process no longer wants to wait. The master gets a cancellation.
    cancelling: bool,
    /// Whether a deadlock caused the cancellation.
    deadlock: bool,
    /// Searches that have visited this request.
    chased: BTreeSet<(LockOwner, u64, u64)>,
}

impl Pending {
    fn new(target: LockTarget, owner: u64, range: LockRange, request: LockRequest) -> Pending {
        Pending {
            target,
            owner,
            range,
            request,
            cancelling: false,
            deadlock: false,
            chased: BTreeSet::new(),
        }
    }

    /// Whether this request waits, and must not close a cycle.
    fn waits(&self) -> bool {
        matches!(
            self.request,
            LockRequest::Lock {
                wait: Wait::UnlessDeadlock,
                ..
            }
        ) && !self.cancelling
    }

    /// The answer to the process after a cancellation.
    fn cancelled(&self) -> LockAnswer {
        if self.deadlock {
            LockAnswer::Deadlock
        } else {
            LockAnswer::Cancelled
        }
    }
}

/// The client's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LockClient {
    me: NodeId,
    incarnation: Incarnation,
    epoch: Epoch,
    /// Members of the epoch. Empty while this node is not a member.
    members: Vec<NodeId>,
    held: BTreeMap<LockTarget, LockTable<LockOwner>>,
    pending: BTreeMap<u64, Pending>,
    /// Tickets whose answers have arrived, by master. The next request reports them.
    answered: VecMap<NodeId, Vec<u64>>,
    next_ticket: u64,
    /// Number of the last round of searches that began here.
    round: u64,
    /// The targets that processes have used last.
    habits: BTreeMap<LockTarget, loans::Habit>,
    may_borrow: bool,
    parks: bool,
    /// Set from the node's departure until the end of its return.
    parked: Option<parking::Parked>,
}

/// Instructions for the shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockOutput {
    /// Send a message to a master.
    Send(NodeId, LockMessage),
    /// Pass an answer to the process.
    Answered(u64, LockAnswer),
    /// The node has lost the locks that it held on these objects.
    Lost(Vec<ObjectId>),
}

/// Returns the master of an object.
pub type MasterOf<'a> = &'a dyn Fn(ObjectId) -> NodeId;

impl LockClient {
    /// Creates the client of a node.
    pub fn new(me: NodeId) -> Self {
        LockClient {
            me,
            ..Self::default()
        }
    }

    fn owner(&self, id: u64) -> LockOwner {
        LockOwner {
            node: self.me,
            incarnation: self.incarnation,
            id,
        }
    }

    /// Begins an epoch in which this node is a member, as `incarnation`.
    pub fn begin_epoch(
        &mut self,
        epoch: Epoch,
        incarnation: Incarnation,
        members: Vec<NodeId>,
        master_of: MasterOf<'_>,
        out: &mut Vec<LockOutput>,
    ) {
        if incarnation != self.incarnation {
            self.depart(out);
            self.incarnation = incarnation;
        }
        self.epoch = epoch;
        self.members = members;
        self.habits.clear();
        self.answered.clear();

        // The new masters start their own searches for all requests that must wait there.
        for p in self.pending.values_mut() {
            p.chased.clear();
        }
        for master in self.members.clone() {
            self.repeat_to(master, master_of, out);
        }
    }

    /// All locks of this node.
    pub fn save_locks(&self) -> Vec<(LockTarget, HeldLock<LockOwner>)> {
        self.shown()
            .iter()
            .flat_map(|(target, table)| table.held().iter().map(|lock| (*target, lock.clone())))
            .collect()
    }

    /// The locks that the processes take for theirs.
    fn shown(&self) -> &BTreeMap<LockTarget, LockTable<LockOwner>> {
        self.parked
            .as_ref()
            .map_or(&self.held, |parked| &parked.locks)
    }

    /// The incarnation of the last epoch that the client has begun.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Takes over the locks of the previous incarnation, before this one's first epoch.
    pub fn inherit(
        &mut self,
        incarnation: Incarnation,
        locks: Vec<(LockTarget, HeldLock<LockOwner>)>,
    ) {
        self.incarnation = incarnation;
        for (target, lock) in locks {
            let owner = self.owner(lock.owner.id);
            self.held
                .entry(target)
                .or_default()
                .lock(HeldLock { owner, ..lock });
        }
    }

    /// Drops all locks, because this node is not a member.
    pub fn lose(&mut self, out: &mut Vec<LockOutput>) {
        self.members.clear();
        self.habits.clear();
        let lost: BTreeSet<ObjectId> = std::mem::take(&mut self.held)
            .into_keys()
            .map(|target| target.object)
            .collect();
        if !lost.is_empty() {
            out.push(LockOutput::Lost(lost.into_iter().collect()));
        }

        // The locks are gone, so there is nothing to unlock. No master needs a cancellation either.
        let over: Vec<(u64, LockAnswer)> = self
            .pending
            .iter()
            .filter_map(|(ticket, p)| match p.request {
                LockRequest::Unlock => Some((*ticket, LockAnswer::Done)),
                _ if p.cancelling => Some((*ticket, p.cancelled())),
                _ => None,
            })
            .collect();
        for (ticket, answer) in over {
            self.pending.remove(&ticket);
            out.push(LockOutput::Answered(ticket, answer));
        }
    }

    /// Handles the end of a session with a master, or a master that had no space. Messages in
    /// flight may be lost.
    pub fn session_ended(
        &mut self,
        node: NodeId,
        master_of: MasterOf<'_>,
        out: &mut Vec<LockOutput>,
    ) {
        if self.members.contains(&node) {
            self.repeat_to(node, master_of, out);
            // Searches that went through this node may be lost as well. If this node is part of a
            // cycle, the cycle is found from here.
            self.round += 1;

            let round = self.round;
            for (ticket, p) in self.pending.iter().filter(|(_, p)| p.waits()) {
                let owner = self.owner(p.owner);
                let chase = Chase {
                    owner,
                    ticket: *ticket,
                    round,
                    victim: (owner, *ticket),
                };
                let message = LockMessage::Waits {
                    epoch: self.epoch,
                    chase,
                    target: p.target,
                    ticket: *ticket,
                };
                out.push(LockOutput::Send(master_of(p.target.object), message));
            }
        }
    }

    fn repeat_to(&mut self, master: NodeId, master_of: MasterOf<'_>, out: &mut Vec<LockOutput>) {
        // Locks that are being given up are not asserted. So they are dropped here as well: by the
        // time the master refuses a partial downgrade, others may hold what was not asserted.
        self.held = self.without_pending();
        // A re-assertion ends all loans.
        self.habits
            .retain(|target, _| master_of(target.object) != master);

        let tables = self
            .held
            .iter()
            .filter(|(target, _)| master_of(target.object) == master);
        let mut locks: Vec<_> = tables
            .flat_map(|(target, table)| table.held().iter().map(|h| (*target, h.clone())))
            .collect();
        self.answered.remove(&master);

        let pending: Vec<(u64, Pending)> = self
            .pending
            .iter()
            .filter(|(_, p)| master_of(p.target.object) == master)
            .map(|(t, p)| (*t, p.clone()))
            .collect();
        let tickets: Vec<u64> = pending.iter().map(|(t, _)| *t).collect();
        loop {
            let rest = locks.split_off(locks.len().min(REASSERT_LOCKS_MAX));
            let last = rest.is_empty();
            let epoch = self.epoch;
            let incarnation = self.incarnation;
            let pending = tickets.clone();
            let message = LockMessage::Reassert {
                epoch,
                incarnation,
                locks,
                pending,
                last,
            };

            out.push(LockOutput::Send(master, message));
            if last {
                break;
            }
            locks = rest;
        }

        for (ticket, p) in pending {
            out.push(self.request(master, ticket, &p, p.request));
            if p.cancelling {
                out.push(self.request(master, ticket, &p, LockRequest::Cancel));
            }
        }
    }

    fn request(
        &mut self,
        master: NodeId,
        ticket: u64,
        p: &Pending,
        request: LockRequest,
    ) -> LockOutput {
        let message = LockMessage::Request {
            epoch: self.epoch,
            ticket,
            target: p.target,
            owner: self.owner(p.owner),
            range: p.range,
            request,
            answered: self.answered.remove(&master).unwrap_or_default(),
        };
        LockOutput::Send(master, message)
    }

    /// Sends a request of a process. The answer comes later, under the ticket that is returned. If
    /// this node is not a member, the request is sent when it is one.
    pub fn ask(
        &mut self,
        target: LockTarget,
        owner: u64,
        range: LockRange,
        request: LockRequest,
        master_of: MasterOf<'_>,
        out: &mut Vec<LockOutput>,
    ) -> u64 {
        let Some(parked) = &mut self.parked else {
            return self.ask_master(target, owner, range, request, master_of, out);
        };
        self.next_ticket += 1;
        if parked.ask(
            self.next_ticket,
            Pending::new(target, owner, range, request),
        ) {
            out.push(LockOutput::Answered(self.next_ticket, LockAnswer::Done));
        }
        self.next_ticket
    }

    /// Like `ask`, but also while the locks are parked. The return takes them again in this way.
    pub fn ask_master(
        &mut self,
        target: LockTarget,
        owner: u64,
        range: LockRange,
        request: LockRequest,
        master_of: MasterOf<'_>,
        out: &mut Vec<LockOutput>,
    ) -> u64 {
        self.next_ticket += 1;
        let ticket = self.next_ticket;

        // Most files that are closed were never locked. Closing them costs no message.
        let pending_here = self
            .pending
            .values()
            .any(|p| p.target == target && p.owner == owner);
        let holds = || {
            self.held
                .get(&target)
                .is_some_and(|table| table.held().iter().any(|lock| lock.owner.id == owner))
        };
        if request == LockRequest::Unlock && !pending_here && !holds() {
            out.push(LockOutput::Answered(ticket, LockAnswer::Done));
            return ticket;
        }

        let p = Pending::new(target, owner, range, request);
        if self.members.is_empty() {
            self.pending.insert(ticket, p);
        } else {
            self.consider_loan(target, ticket, master_of, out);
            self.decide_or_send(master_of(target.object), ticket, p, out);
        }
        ticket
    }

    /// Cancels the request of a process that was killed. The answer is `Cancelled`, or `Done` if
    /// the lock was granted first.
    pub fn cancel(&mut self, ticket: u64, master_of: MasterOf<'_>, out: &mut Vec<LockOutput>) {
        if self.cancel_parked(ticket, out) {
            return;
        }
        let Some(p) = self.pending.get_mut(&ticket) else {
            return;
        };

        if self.members.is_empty() {
            let answer = p.cancelled();
            self.pending.remove(&ticket);
            out.push(LockOutput::Answered(ticket, answer));
            return;
        }

        p.cancelling = true;
        let p = p.clone();
        out.push(self.request(master_of(p.target.object), ticket, &p, LockRequest::Cancel));
    }

    /// Handles a message from a master.
    pub fn receive(
        &mut self,
        from: NodeId,
        message: LockMessage,
        master_of: MasterOf<'_>,
        out: &mut Vec<LockOutput>,
    ) {
        match message {
            LockMessage::Answer {
                epoch,
                ticket,
                answer,
            } if epoch == self.epoch => self.answer(from, ticket, answer, out),
            LockMessage::Again { epoch } if epoch == self.epoch => {
                self.session_ended(from, master_of, out)
            }
            LockMessage::InTheWay {
                epoch,
                chase,
                owners,
            } if epoch == self.epoch => self.chase(chase, &owners, master_of, out),
            LockMessage::Circle { epoch, ticket } if epoch == self.epoch => {
                if let Some(p) = self.pending.get_mut(&ticket).filter(|p| p.waits()) {
                    p.deadlock = true;
                    self.cancel(ticket, master_of, out);
                }
            }
            LockMessage::Lent(loan) => self.lent(from, loan, out),
            LockMessage::Recall(loan) if self.loan_of(loan.target) == Some(loan) => {
                self.give_back(from, loan.target, out)
            }
            _ => {}
        }
    }

    /// Handles a search that has reached owners of this node. The search continues with the
    /// requests that wait for these owners.
    fn chase(
        &mut self,
        chase: Chase,
        owners: &[u64],
        master_of: MasterOf<'_>,
        out: &mut Vec<LockOutput>,
    ) {
        let epoch = self.epoch;
        let node = self.me;
        let incarnation = self.incarnation;
        for (ticket, p) in self
            .pending
            .iter_mut()
            .filter(|(_, p)| p.waits() && owners.contains(&p.owner))
        {
            if p.chased.len() >= CHASED_MAX {
                p.chased.clear();
            }
            if p.chased.insert((chase.owner, chase.ticket, chase.round)) {
                let here = (
                    LockOwner {
                        node,
                        incarnation,
                        id: p.owner,
                    },
                    *ticket,
                );
                let chase = Chase {
                    victim: chase.victim.max(here),
                    ..chase
                };
                let message = LockMessage::Waits {
                    epoch,
                    chase,
                    target: p.target,
                    ticket: *ticket,
                };
                out.push(LockOutput::Send(master_of(p.target.object), message));
            }
        }
    }

    fn answer(&mut self, from: NodeId, ticket: u64, answer: LockAnswer, out: &mut Vec<LockOutput>) {
        self.answered.entry(from).or_default().push(ticket);
        // The second answer to a repeated request finds no pending request.
        if let Some(p) = self.pending.remove(&ticket) {
            self.conclude(ticket, &p, answer, out);
        }
    }

    fn conclude(
        &mut self,
        ticket: u64,
        p: &Pending,
        answer: LockAnswer,
        out: &mut Vec<LockOutput>,
    ) {
        let owner = self.owner(p.owner);
        match (&p.request, &answer) {
            (LockRequest::Lock { kind, pid, .. }, LockAnswer::Done) => {
                let lock = HeldLock {
                    owner,
                    range: p.range,
                    kind: *kind,
                    pid: *pid,
                };
                let mut table = self.held.remove(&p.target).unwrap_or_default();
                if table.conflict(&lock.owner, lock.range, lock.kind).is_some() {
                    // Another process of this node has unlocked the range, and the answer to that
                    // was lost with a session.
                    self.give_up_pending(p.target, &mut table);
                }

                table.lock(lock);
                self.held.insert(p.target, table);
            }
            (LockRequest::Unlock, LockAnswer::Done) => {
                if let Some(table) = self.held.get_mut(&p.target) {
                    table.unlock(&owner, p.range);
                    if table.is_empty() {
                        self.held.remove(&p.target);
                    }
                }
            }
            _ => {}
        }

        let answer = if answer == LockAnswer::Cancelled {
            p.cancelled()
        } else {
            answer
        };
        out.push(LockOutput::Answered(ticket, answer));
    }

    /// The locks that this node's processes rely on: those that were granted, without those that
    /// are being given up. The master may have released the latter already, and granted them to
    /// others, although its answer is still in flight.
    pub fn relied_on(&self) -> BTreeMap<LockTarget, LockTable<LockOwner>> {
        self.parked
            .as_ref()
            .map_or_else(|| self.without_pending(), |parked| parked.locks.clone())
    }

    fn without_pending(&self) -> BTreeMap<LockTarget, LockTable<LockOwner>> {
        let mut held = self.held.clone();
        for (target, table) in &mut held {
            self.give_up_pending(*target, table);
        }
        held.retain(|_, table| !table.is_empty());
        held
    }

    /// Whether a request is unanswered.
    pub fn is_pending(&self, ticket: u64) -> bool {
        self.pending.contains_key(&ticket)
            || self
                .parked
                .as_ref()
                .is_some_and(|parked| parked.waiting.contains_key(&ticket))
    }

    /// Removes the ranges that processes are releasing from a table of this node's locks.
    fn give_up_pending(&self, target: LockTarget, table: &mut LockTable<LockOwner>) {
        for p in self.pending.values().filter(|p| p.target == target) {
            match p.request {
                LockRequest::Unlock => {
                    table.unlock(&self.owner(p.owner), p.range);
                }
                LockRequest::Lock {
                    kind: LockKind::Read,
                    ..
                } => table.downgrade(&self.owner(p.owner), p.range),
                _ => {}
            }
        }
    }

    /// The locks that an owner holds on the target.
    pub fn locks_of(
        &self,
        target: LockTarget,
        owner: u64,
    ) -> impl Iterator<Item = &HeldLock<LockOwner>> {
        self.shown()
            .get(&target)
            .into_iter()
            .flat_map(LockTable::held)
            .filter(move |h| h.owner.id == owner)
    }

    /// The strongest lock that an owner holds on the target.
    pub fn holds(&self, target: LockTarget, owner: u64) -> Option<LockKind> {
        self.locks_of(target, owner).map(|h| h.kind).max()
    }

    /// Panics if an invariant is broken.
    pub fn check_invariants(&self) {
        for (target, table) in &self.held {
            table.check_invariants();
            assert!(!table.is_empty());
            for h in table.held() {
                assert_eq!(
                    (h.owner.node, h.owner.incarnation),
                    (self.me, self.incarnation),
                    "{target:?} belongs to another incarnation"
                );
            }
        }
    }
}
