//! Limits the locks that each user holds through one mount, because each lock takes memory on two
//! nodes.
//!
//! Invariants:
//! - One user's locks never count against another user. An owner's locks on a file belong to the
//!   user who took the first one.
//! - A request that adds no lock always passes.
//! - An unlock in the middle of a range adds a lock. It passes up to twice the limit.

use foldhash::HashMap;
use parking_lot::Mutex;
use sld::locks::{LockKind, LockRange};

/// The kernel's numbers of a file and of an owner.
type Key = (u64, u64);

#[derive(Debug, Default)]
struct Counts {
    /// The user, and the number of locks.
    owners: HashMap<Key, (u32, usize)>,
    users: HashMap<u32, usize>,
}

#[derive(Debug)]
pub(crate) struct LockLimit {
    max: usize,
    counts: Mutex<Counts>,
}

/// Whether a request leaves its owner with more locks. Without a kind, it unlocks.
fn adds(held: &[(LockRange, LockKind)], range: LockRange, kind: Option<LockKind>) -> bool {
    let Some(kind) = kind else {
        return held
            .iter()
            .any(|(held, _)| held.start < range.start && range.end < held.end);
    };

    let near = LockRange {
        start: range.start.saturating_sub(1),
        end: range.end.saturating_add(1),
    };
    let is_replaced = |held: &LockRange| range.start <= held.start && held.end <= range.end;
    !held
        .iter()
        .any(|(held, its)| is_replaced(held) || *its == kind && held.overlaps(near))
}

impl LockLimit {
    pub(crate) fn new(max: usize) -> LockLimit {
        LockLimit {
            max,
            counts: Mutex::default(),
        }
    }

    /// Whether a user's request may proceed. `held` returns the owner's locks in the space of the
    /// request.
    pub(crate) fn admits(
        &self,
        key: Key,
        user: impl FnOnce() -> u32,
        (range, kind): (LockRange, Option<LockKind>),
        held: impl FnOnce() -> Vec<(LockRange, LockKind)>,
    ) -> bool {
        let max = if kind.is_some() {
            self.max
        } else {
            self.max.saturating_mul(2)
        };
        let first = {
            let counts = self.counts.lock();
            if counts.users.values().all(|count| *count < max) {
                return true;
            }
            counts.owners.get(&key).map(|(first, _)| *first)
        };
        let user = first.unwrap_or_else(user);
        let count = self.counts.lock().users.get(&user).copied().unwrap_or(0);
        count < max || !adds(&held(), range, kind)
    }

    /// Notes how many locks an owner holds on a file now.
    pub(crate) fn note(&self, key: Key, count: usize, user: impl FnOnce() -> u32) {
        let Counts { owners, users } = &mut *self.counts.lock();
        let Some((user, before)) = owners
            .remove(&key)
            .or_else(|| (count > 0).then(|| (user(), 0)))
        else {
            return;
        };
        let total = users.remove(&user).unwrap_or(0) + count - before;
        if count > 0 {
            owners.insert(key, (user, count));
        }
        if total > 0 {
            users.insert(user, total);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use LockKind::{Read, Write};
    use sld::locks::{HeldLock, LockTable};

    /// Tries all pairs of locks and all requests on six bytes against the table itself.
    #[test]
    fn only_growing_requests_count_as_adding() {
        let ranges =
            || (0..6).flat_map(|start| (start..6).map(move |end| LockRange { start, end }));
        let locks = || {
            ranges().flat_map(|range| {
                [Read, Write].map(|kind| HeldLock {
                    owner: 0,
                    range,
                    kind,
                    pid: 0,
                })
            })
        };

        for (first, second) in
            locks().flat_map(|first| locks().map(move |second| (first.clone(), second)))
        {
            let mut table = LockTable::default();
            for lock in [first, second] {
                table.lock(lock);
            }

            let held: Vec<_> = table
                .held()
                .iter()
                .map(|lock| (lock.range, lock.kind))
                .collect();
            for (range, kind) in
                ranges().flat_map(|range| [None, Some(Read), Some(Write)].map(|kind| (range, kind)))
            {
                let mut after = table.clone();
                match kind {
                    Some(kind) => after.lock(HeldLock {
                        owner: 0,
                        range,
                        kind,
                        pid: 0,
                    }),
                    None => _ = after.unlock(&0, range),
                }

                assert_eq!(
                    adds(&held, range, kind),
                    after.held().len() > held.len(),
                    "{held:?}, {range:?} {kind:?}"
                );
            }
        }
    }

    #[test]
    fn each_user_has_a_limit() {
        let limit = LockLimit::new(3);
        let byte = LockRange { start: 5, end: 5 };
        let admits = |key, user, kind| {
            limit.admits(key, || user, (byte, kind), || vec![(LockRange::ALL, Read)])
        };
        limit.note((1, 1), 2, || 1000);
        assert!(admits((2, 1), 1000, Some(Write)));

        limit.note((2, 1), 1, || 1000);
        assert!(!admits((3, 1), 1000, Some(Write)) && !admits((2, 1), 0, Some(Write)));
        assert!(
            admits((3, 2), 1001, Some(Write))
                && admits((2, 1), 1000, Some(Read))
                && admits((2, 1), 1000, None)
        );

        limit.note((2, 1), 4, || 0);
        assert!(!admits((2, 1), 1000, None));
        for key in [(1, 1), (2, 1)] {
            limit.note(key, 0, || 0);
        }

        let counts = limit.counts.lock();
        assert!(counts.owners.is_empty() && counts.users.is_empty());
    }
}
