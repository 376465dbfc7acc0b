//! Remembers in which epoch this node last got a lock on each target. Pure.
//!
//! A node whose daemon has crashed has lost its locks. It may take them again only if no other node has held a conflicting one
//! meanwhile. The masters do not remember that, so each node does.
//!
//! Invariant: the list has every target on which this node got a lock in an epoch after `known_after`.

use super::{LockKind, LockTarget};
use cluster::Epoch;
use std::collections::BTreeMap;

/// The maximum number of targets and kinds to remember.
const GRANTS_MAX: usize = 16_384;

/// The recent grants to one node.
#[derive(Clone, Debug, Default)]
pub struct Grants {
    /// `None` before this daemon's first epoch.
    known_after: Option<Epoch>,
    last: BTreeMap<(LockTarget, LockKind), Epoch>,
}

impl Grants {
    /// Begins an epoch. An earlier daemon of this node may have got locks before the first one.
    pub fn begin_epoch(&mut self, epoch: Epoch) {
        self.known_after.get_or_insert(Epoch(epoch.0.saturating_sub(1)));
    }

    /// Notes a grant in the current epoch.
    pub fn add(&mut self, target: LockTarget, kind: LockKind, epoch: Epoch) {
        self.last.insert((target, kind), epoch);
        if self.last.len() > GRANTS_MAX {
            let oldest = self.last.values().copied().min().unwrap_or(epoch);
            self.last.retain(|_, granted| *granted > oldest);
            self.known_after = self.known_after.max(Some(oldest));
        }
    }

    /// The grants of the epochs after this one. `None` if some of them may be forgotten.
    pub fn after(&self, epoch: Epoch) -> Option<Vec<(LockTarget, LockKind)>> {
        let later = self.last.iter().filter(|(_, granted)| **granted > epoch).map(|(grant, _)| *grant);
        (self.known_after? <= epoch).then(|| later.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ObjectId;
    use crate::locks::LockSpace;

    #[test]
    fn incomplete_histories_give_no_answer() {
        let target = |number| LockTarget { object: ObjectId::Inode(number), space: LockSpace::Flock };
        let mut grants = Grants::default();
        assert_eq!(grants.after(Epoch(9)), None);
        grants.begin_epoch(Epoch(5));
        grants.add(target(0), LockKind::Read, Epoch(5));
        assert_eq!(grants.after(Epoch(3)), None, "an earlier daemon ran in epoch 4");
        assert_eq!(grants.after(Epoch(4)), Some(vec![(target(0), LockKind::Read)]));
        assert_eq!(grants.after(Epoch(5)), Some(vec![]));
        grants.begin_epoch(Epoch(6));
        (1..=GRANTS_MAX as u64).for_each(|number| grants.add(target(number), LockKind::Write, Epoch(6)));
        assert_eq!(grants.after(Epoch(4)), None);
        assert_eq!(grants.after(Epoch(5)).map(|list| list.len()), Some(GRANTS_MAX));
    }
}
