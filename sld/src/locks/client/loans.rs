//! Lets a node keep the locks of a file that no other node wants. A database then takes them
//! without a round trip.
//!
//! Invariants:
//! - When the client asks for a loan, it has no unanswered request for the target. So its locks
//!   equal the master's.
//! - During a loan, no request for the target is pending. One that must wait ends the loan, so only
//!   masters know of waits.
//! - The client grants nothing by itself unless the shell knows that the node is still a member.

use super::{LockClient, LockOutput, MasterOf, Pending};
use crate::locks::message::{Loan, LockAnswer, LockMessage, LockRequest, LockTarget, Wait};
use cluster::NodeId;
use std::collections::BTreeMap;

/// Maximum number of targets to watch, and so to borrow.
const HABITS_MAX: usize = 1024;
/// The number of requests before the client first asks for a loan, and before it asks again.
const REQUESTS_FIRST: u32 = 4;
const REQUESTS_BETWEEN: u32 = 64;

/// How this node uses a target.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Habit {
    /// The ticket of the last request.
    last: u64,
    /// The number of requests before the client asks for a loan.
    patience: u32,
    asked: Option<Loan>,
    is_lent: bool,
}

impl LockClient {
    /// Sets whether the node may use loans now: it has its lease in this epoch, and all nodes know
    /// loans.
    pub fn set_may_borrow(&mut self, may_borrow: bool) {
        self.may_borrow = may_borrow;
    }

    pub(super) fn loan_of(&self, target: LockTarget) -> Option<Loan> {
        self.habits
            .get(&target)
            .filter(|habit| habit.is_lent)?
            .asked
    }

    /// Counts a request that is about to leave, and may ask for a loan before it.
    pub(super) fn consider_loan(
        &mut self,
        target: LockTarget,
        ticket: u64,
        master_of: MasterOf<'_>,
        out: &mut Vec<LockOutput>,
    ) {
        if self.habits.len() >= HABITS_MAX && !self.habits.contains_key(&target) {
            let settled = self
                .habits
                .iter()
                .filter(|(target, habit)| habit.asked.is_none() || !self.has_pending(**target));
            let Some(oldest) = settled
                .min_by_key(|(_, habit)| habit.last)
                .map(|(target, _)| *target)
            else {
                return;
            };
            self.give_back(master_of(oldest.object), oldest, out);
            self.habits.remove(&oldest);
        }

        let habit = self.habits.entry(target).or_insert(Habit {
            last: 0,
            patience: REQUESTS_FIRST,
            asked: None,
            is_lent: false,
        });
        habit.last = ticket;
        if habit.is_lent || !self.may_borrow {
            return;
        }

        if habit.patience > 0 {
            habit.patience -= 1;
        } else if !self.pending.values().any(|p| p.target == target) {
            let loan = Loan {
                epoch: self.epoch,
                target,
                incarnation: self.incarnation,
                ticket,
            };
            habit.patience = REQUESTS_BETWEEN;
            habit.asked = Some(loan);
            out.push(LockOutput::Send(
                master_of(target.object),
                LockMessage::Borrow(loan),
            ));
        }
    }

    fn has_pending(&self, target: LockTarget) -> bool {
        self.pending.values().any(|p| p.target == target)
    }

    pub(super) fn lent(&mut self, master: NodeId, loan: Loan, out: &mut Vec<LockOutput>) {
        let Some(habit) = self
            .habits
            .get_mut(&loan.target)
            .filter(|habit| habit.asked == Some(loan))
        else {
            return;
        };

        habit.is_lent = true;
        let dropped: BTreeMap<u64, Pending>;
        (dropped, self.pending) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(|(_, p)| p.target == loan.target);
        for (ticket, p) in dropped {
            if p.cancelling && p.request != LockRequest::Unlock {
                self.conclude(ticket, &p, LockAnswer::Cancelled, out);
            } else {
                self.decide_or_send(master, ticket, p, out);
            }
        }
    }

    pub(super) fn decide_or_send(
        &mut self,
        master: NodeId,
        ticket: u64,
        p: Pending,
        out: &mut Vec<LockOutput>,
    ) {
        if let Some(answer) = self.decide(&p) {
            return self.conclude(ticket, &p, answer, out);
        }
        self.give_back(master, p.target, out);
        out.push(self.request(master, ticket, &p, p.request));
        self.pending.insert(ticket, p);
    }

    /// The answer to a request, if this node may give it.
    fn decide(&self, p: &Pending) -> Option<LockAnswer> {
        self.loan_of(p.target)
            .filter(|_| self.may_borrow && p.range.start <= p.range.end)?;
        let conflict = |kind| {
            self.held
                .get(&p.target)?
                .conflict(&self.owner(p.owner), p.range, kind)
                .cloned()
        };
        match p.request {
            LockRequest::Unlock => Some(LockAnswer::Done),
            LockRequest::Query { kind } => {
                Some(conflict(kind).map_or(LockAnswer::Free, LockAnswer::Conflict))
            }
            LockRequest::Lock { kind, wait, .. } => match conflict(kind) {
                None => Some(LockAnswer::Done),
                Some(held) => (wait == Wait::No).then_some(LockAnswer::Conflict(held)),
            },
            LockRequest::Cancel => None,
        }
    }

    /// Ends the loan of a target, if there is one.
    pub(super) fn give_back(
        &mut self,
        master: NodeId,
        target: LockTarget,
        out: &mut Vec<LockOutput>,
    ) {
        let Some(habit) = self.habits.get_mut(&target).filter(|habit| habit.is_lent) else {
            return;
        };

        habit.is_lent = false;
        let locks = self
            .held
            .get(&target)
            .map(|table| table.held().to_vec())
            .unwrap_or_default();
        out.extend(
            habit
                .asked
                .take()
                .map(|loan| LockOutput::Send(master, LockMessage::Return(loan, locks))),
        );
    }
}
