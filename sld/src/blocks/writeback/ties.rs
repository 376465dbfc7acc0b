//! Sets of dirty objects that a node must keep or drop together after an absence.
//!
//! Objects are *tied* if one commit has written both, or if an edge has joined them. The edges
//! themselves do not suffice, because the write-behind omits those that a mirror's order enforces.
//!
//! Invariant: no edge leaves a set. So the disks and any of the sets are a state that a crash could
//! have left.

use crate::api::ObjectId;
use foldhash::{HashMap, HashSet};

/// Names a set. An object without ties is a set of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SetId {
    Tied(u64),
    Alone(ObjectId),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Ties {
    set_of: HashMap<ObjectId, u64>,
    sets: HashMap<u64, HashSet<ObjectId>>,
    next: u64,
}

impl Ties {
    /// Unites the sets of some different objects. The largest set takes the others in, so no object
    /// moves often.
    pub(super) fn join(&mut self, objects: &[ObjectId]) {
        if objects.len() < 2 {
            return;
        }

        let known = objects
            .iter()
            .filter_map(|object| self.set_of.get(object).copied());
        let target = known
            .max_by_key(|set| self.sets.get(set).map(HashSet::len))
            .unwrap_or_else(|| {
                self.next += 1;
                self.next
            });
        for object in objects {
            let former = self.set_of.get(object).copied();
            if former != Some(target) {
                for member in former
                    .and_then(|set| self.sets.remove(&set))
                    .into_iter()
                    .flatten()
                    .chain([*object])
                {
                    self.set_of.insert(member, target);
                    self.sets.entry(target).or_default().insert(member);
                }
            }
        }
    }

    /// An object is clean. The others of its set stay tied.
    pub(super) fn leave(&mut self, object: ObjectId) {
        if let Some(id) = self.set_of.remove(&object)
            && self
                .sets
                .get_mut(&id)
                .is_some_and(|set| set.remove(&object) && set.is_empty())
        {
            self.sets.remove(&id);
        }
    }

    pub(super) fn set_of(&self, object: ObjectId) -> SetId {
        self.set_of
            .get(&object)
            .map_or(SetId::Alone(object), |set| SetId::Tied(*set))
    }

    /// The number of objects with ties.
    pub(super) fn len(&self) -> usize {
        self.set_of.len()
    }
}
