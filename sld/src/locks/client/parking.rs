//! Keeps the file locks of a node that was declared dead, until its return decides about them.
//!
//! Invariants:
//! - Processes see the parked locks as theirs, and can release them. No master learns of one before
//!   the return asks for it.
//! - All other requests wait for the end of the return. Otherwise one of them could win a parked
//!   lock.
//! - Locks on anything but a file are never parked, so a service loses its resource group at once.

use super::{LockClient, LockOutput, MasterOf, Pending};
use crate::absence::Grant;
use crate::api::ObjectId;
use crate::locks::message::{LockAnswer, LockOwner, LockRequest, LockTarget};
use crate::locks::table::{LockRange, LockTable};
use cluster::{Epoch, Incarnation};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Parked {
    /// The last epoch in which the node has held the locks.
    epoch: Epoch,
    pub(super) locks: BTreeMap<LockTarget, LockTable<LockOwner>>,
    /// All locks at the departure. They may have guarded unwritten changes, even if their processes
    /// have ended since.
    departed: BTreeSet<Grant>,
    /// The ranges that have left `locks`. The return may have taken them again before that.
    released: Vec<(LockTarget, u64, LockRange)>,
    pub(super) waiting: BTreeMap<u64, Pending>,
}

impl Parked {
    /// Returns whether the request has its answer.
    pub(super) fn ask(&mut self, ticket: u64, p: Pending) -> bool {
        if p.request != LockRequest::Unlock {
            self.waiting.insert(ticket, p);
            return false;
        }

        if let Some(table) = self.locks.get_mut(&p.target)
            && let Some(owner) = table
                .held()
                .iter()
                .map(|lock| lock.owner)
                .find(|owner| owner.id == p.owner)
            && table.unlock(&owner, p.range)
        {
            self.released.push((p.target, p.owner, p.range));
            if table.is_empty() {
                self.locks.remove(&p.target);
            }
        }

        true
    }
}

impl LockClient {
    /// From now on the client parks its locks when it departs. The caller must then call `unpark`
    /// after each return.
    pub fn enable_parking(&mut self) {
        self.parks = true;
    }

    /// Leaves the epoch, because this node is not a member, or is one in a new incarnation.
    pub fn depart(&mut self, out: &mut Vec<LockOutput>) {
        if !self.parks || self.epoch == Epoch(0) {
            return self.lose(out);
        }

        let is_file = |target: &LockTarget| matches!(target.object, ObjectId::Inode(_));
        if self.parked.is_none() {
            let mut locks = self.relied_on();
            locks.retain(|target, _| is_file(target));
            let mut departed = BTreeSet::new();
            for (target, table) in &locks {
                departed.extend(table.held().iter().map(|lock| Grant {
                    target: *target,
                    kind: lock.kind,
                    range: lock.range,
                }));
            }

            self.parked = Some(Parked {
                epoch: self.epoch,
                locks,
                departed,
                released: Vec::new(),
                waiting: BTreeMap::new(),
            });
        }

        self.held.retain(|target, _| !is_file(target));
        self.lose(out);
        if let Some(parked) = &mut self.parked {
            parked.waiting.append(&mut self.pending);
        }
    }

    /// The last epoch in which the node has held its parked locks, with all that it had then.
    pub fn departure(&self) -> Option<(Epoch, &BTreeSet<Grant>)> {
        self.parked
            .as_ref()
            .map(|parked| (parked.epoch, &parked.departed))
    }

    /// Gives up the parked locks on some objects.
    pub fn lose_parked(&mut self, is_lost: &dyn Fn(ObjectId) -> bool, out: &mut Vec<LockOutput>) {
        let Some(parked) = &mut self.parked else {
            return;
        };

        let mut lost = BTreeSet::new();
        let tables: BTreeMap<_, _>;
        (tables, parked.locks) = std::mem::take(&mut parked.locks)
            .into_iter()
            .partition(|(target, _)| is_lost(target.object));
        for (target, table) in tables {
            parked.released.extend(
                table
                    .held()
                    .iter()
                    .map(|lock| (target, lock.owner.id, lock.range)),
            );
            lost.insert(target.object);
        }

        if !lost.is_empty() {
            out.push(LockOutput::Lost(lost.into_iter().collect()));
        }
    }

    /// Ends the return, in which this incarnation has taken all parked locks again. Does nothing if
    /// the node has departed since.
    pub fn unpark(
        &mut self,
        incarnation: Incarnation,
        master_of: MasterOf<'_>,
        out: &mut Vec<LockOutput>,
    ) {
        let is_current = incarnation == self.incarnation && !self.members.is_empty();
        let Some(parked) = self.parked.take_if(|_| is_current) else {
            return;
        };
        for (target, owner, range) in parked.released {
            self.ask_master(target, owner, range, LockRequest::Unlock, master_of, out);
        }
        for (ticket, p) in parked.waiting {
            self.decide_or_send(master_of(p.target.object), ticket, p, out);
        }
    }

    /// Cancels a request that waits for the end of the return. Returns whether there was one.
    pub(super) fn cancel_parked(&mut self, ticket: u64, out: &mut Vec<LockOutput>) -> bool {
        let waiting = self
            .parked
            .as_mut()
            .and_then(|parked| parked.waiting.remove(&ticket));
        waiting
            .map(|_| out.push(LockOutput::Answered(ticket, LockAnswer::Cancelled)))
            .is_some()
    }
}
