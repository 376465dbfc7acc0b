//! The byte-range locks of one object in one space, with the semantics of POSIX record locks. Pure.
//!
//! An owner's locks never conflict with each other. A new lock replaces the overlapping parts of
//! the old ones, and splits or merges them. A flock is a lock on the whole range, in a table of its
//! own.
//!
//! Invariants:
//! - The ranges of one owner do not overlap, and touching ranges of one owner and kind are merged.
//! - Locks are sorted by owner, and then by position.
//! - Ranges of different owners overlap only if both are `Read`.
//!
//! Excludes: waiting requests (`master`), the identity of owners.

use serde::{Deserialize, Serialize};

/// Shared or exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// Others may hold `Read` locks on the same bytes.
    Read,
    /// No other owner holds a lock on the same bytes.
    Write,
}

/// Bytes `start..=end` of a file. `end` is `u64::MAX` for a lock up to the end of the file, however
/// much it grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockRange {
    /// The first byte.
    pub start: u64,
    /// The last byte.
    pub end: u64,
}

impl LockRange {
    /// Every byte.
    pub const ALL: LockRange = LockRange {
        start: 0,
        end: u64::MAX,
    };

    /// Marks the right to a directory among the locks of `flock`, which otherwise have all bytes. A
    /// mere open takes such a right.
    pub const OF_DIRECTORY: LockRange = LockRange { start: 0, end: 0 };

    /// Whether the two ranges have a byte in common.
    pub fn overlaps(self, other: LockRange) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    /// Whether this range has every byte of the other.
    pub fn contains(self, other: LockRange) -> bool {
        self.start <= other.start && other.end <= self.end
    }

    /// The smallest range that contains both.
    #[must_use]
    pub fn hull(self, other: LockRange) -> LockRange {
        LockRange {
            start: self.start.min(other.start),
            end: self.end.max(other.end),
        }
    }

    /// Whether the ranges overlap, or one begins directly after the other.
    fn touches(self, other: LockRange) -> bool {
        self.overlaps(other)
            || self.end.checked_add(1) == Some(other.start)
            || other.end.checked_add(1) == Some(self.start)
    }
}

/// A lock that is held.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HeldLock<O> {
    /// The owner that holds the lock.
    pub owner: O,
    /// The locked bytes.
    pub range: LockRange,
    /// Whether the lock is shared or exclusive.
    pub kind: LockKind,
    /// The process that took it, for `F_GETLK`.
    pub pid: u32,
}

/// The locks of one object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockTable<O> {
    held: Vec<HeldLock<O>>,
}

impl<O> Default for LockTable<O> {
    fn default() -> Self {
        LockTable { held: Vec::new() }
    }
}

impl<O: Clone + Eq + Ord> LockTable<O> {
    /// Whether nothing is locked.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// All locks that are held.
    pub fn held(&self) -> &[HeldLock<O>] {
        &self.held
    }

    /// The first lock, by position, that keeps `owner` from taking this one.
    pub fn conflict(&self, owner: &O, range: LockRange, kind: LockKind) -> Option<&HeldLock<O>> {
        self.conflicts(owner, range, kind).min_by_key(|h| h.range)
    }

    /// All locks that keep `owner` from taking this one.
    pub fn conflicts(
        &self,
        owner: &O,
        range: LockRange,
        kind: LockKind,
    ) -> impl Iterator<Item = &HeldLock<O>> + use<'_, O> {
        let owner = owner.clone();
        let excludes = move |h: &&HeldLock<O>| kind == LockKind::Write || h.kind == LockKind::Write;
        self.held
            .iter()
            .filter(move |h| h.owner != owner && h.range.overlaps(range))
            .filter(excludes)
    }

    /// Takes a lock that does not conflict. It replaces the owner's previous locks on these bytes.
    ///
    /// # Panics
    /// If the lock conflicts. Callers must check with `conflict` first.
    pub fn lock(&mut self, lock: HeldLock<O>) {
        assert!(
            self.conflict(&lock.owner, lock.range, lock.kind).is_none(),
            "a lock was granted over another owner's"
        );

        self.unlock(&lock.owner, lock.range);
        let mut merged = lock;
        let at = self
            .held
            .partition_point(|h| (&h.owner, h.range) < (&merged.owner, merged.range));
        let joins = |h: &HeldLock<O>| {
            h.owner == merged.owner && h.kind == merged.kind && h.range.touches(merged.range)
        };
        let before = at
            .checked_sub(1)
            .filter(|before| joins(&self.held[*before]));
        let behind = self.held.get(at).filter(|h| joins(h)).map(|h| h.range.end);
        let first = before.unwrap_or(at);
        let end = at + usize::from(behind.is_some());

        merged.range.start =
            before.map_or(merged.range.start, |before| self.held[before].range.start);
        merged.range.end = behind.unwrap_or(merged.range.end);
        self.held.splice(first..end, [merged]);
    }

    /// Releases the owner's locks on these bytes. Returns whether it held any.
    pub fn unlock(&mut self, owner: &O, range: LockRange) -> bool {
        // The locks of one owner do not overlap, so they end in the order in which they begin.
        let first = self
            .held
            .partition_point(|h| (&h.owner, h.range.end) < (owner, range.start));
        let count =
            self.held[first..].partition_point(|h| h.owner == *owner && h.range.start <= range.end);
        if count == 0 {
            return false;
        }

        let head = self.held[first].clone();
        let tail = self.held[first + count - 1].clone();
        let left = (head.range.start < range.start).then(|| HeldLock {
            range: LockRange {
                start: head.range.start,
                end: range.start - 1,
            },
            ..head
        });
        let right = (tail.range.end > range.end).then(|| HeldLock {
            range: LockRange {
                start: range.end + 1,
                end: tail.range.end,
            },
            ..tail
        });
        self.held
            .splice(first..first + count, left.into_iter().chain(right));
        true
    }

    /// Downgrades the owner's locks on these bytes to `Read`.
    pub fn downgrade(&mut self, owner: &O, range: LockRange) {
        let parts: Vec<HeldLock<O>> = self
            .held
            .iter()
            .filter(|h| h.owner == *owner && h.kind == LockKind::Write && h.range.overlaps(range))
            .map(|h| HeldLock {
                range: LockRange {
                    start: h.range.start.max(range.start),
                    end: h.range.end.min(range.end),
                },
                kind: LockKind::Read,
                ..h.clone()
            })
            .collect();
        for part in parts {
            self.lock(part);
        }
    }

    /// Panics if an invariant is broken.
    pub fn check_invariants(&self) {
        assert!(self.held.is_sorted(), "locks are out of order");
        for (i, a) in self.held.iter().enumerate() {
            assert!(a.range.start <= a.range.end, "an empty range is locked");
            for b in &self.held[i + 1..] {
                if a.owner == b.owner {
                    assert!(
                        !a.range.overlaps(b.range),
                        "an owner holds the same byte twice"
                    );
                    assert!(
                        a.kind != b.kind || !a.range.touches(b.range),
                        "touching locks were not merged"
                    );
                } else if a.range.overlaps(b.range) {
                    assert!(
                        a.kind == LockKind::Read && b.kind == LockKind::Read,
                        "conflicting locks are held"
                    );
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A byte-by-byte model: how each owner has locked each of 16 bytes.
    #[derive(Default)]
    struct Bytes([[Option<LockKind>; 16]; 3]);

    impl Bytes {
        fn conflicts(&self, owner: usize, range: LockRange, kind: LockKind) -> bool {
            (0..3).filter(|o| *o != owner).any(|o| {
                (range.start..=range.end).any(|b| match self.0[o][usize::try_from(b).unwrap()] {
                    None => false,
                    Some(k) => k == LockKind::Write || kind == LockKind::Write,
                })
            })
        }
        fn set(&mut self, owner: usize, range: LockRange, to: Option<LockKind>) {
            for b in range.start..=range.end {
                self.0[owner][usize::try_from(b).unwrap()] = to;
            }
        }
    }

    #[test]
    fn the_table_matches_a_per_byte_model() {
        let mut random = cluster::prng::Prng::new(1);
        let mut next = |n: u64| random.below(n);
        for _ in 0..200 {
            let mut table = LockTable::default();
            let mut model = Bytes::default();
            for _ in 0..100 {
                let owner = usize::try_from(next(3)).unwrap();
                let a = next(16);
                let b = next(16);
                let range = LockRange {
                    start: a.min(b),
                    end: a.max(b),
                };
                match next(3) {
                    0 => {
                        table.unlock(&owner, range);
                        model.set(owner, range, None);
                    }
                    k => {
                        let kind = if k == 1 {
                            LockKind::Read
                        } else {
                            LockKind::Write
                        };
                        assert_eq!(
                            table.conflict(&owner, range, kind).is_some(),
                            model.conflicts(owner, range, kind)
                        );

                        if !model.conflicts(owner, range, kind) {
                            table.lock(HeldLock {
                                owner,
                                range,
                                kind,
                                pid: 1,
                            });
                            model.set(owner, range, Some(kind));
                        }
                    }
                }

                table.check_invariants();
                for (o, modelled) in model.0.iter().enumerate() {
                    for byte in 0..16u64 {
                        let here = table.held().iter().find(|h| {
                            h.owner == o
                                && h.range.overlaps(LockRange {
                                    start: byte,
                                    end: byte,
                                })
                        });
                        assert_eq!(
                            here.map(|h| h.kind),
                            modelled[usize::try_from(byte).unwrap()]
                        );
                    }
                }
            }
        }
    }

    #[test]
    fn locks_to_the_end_do_not_overflow() {
        let mut t = LockTable::default();
        t.lock(HeldLock {
            owner: 1,
            range: LockRange::ALL,
            kind: LockKind::Write,
            pid: 1,
        });
        assert!(
            t.conflict(
                &2,
                LockRange {
                    start: u64::MAX,
                    end: u64::MAX
                },
                LockKind::Read
            )
            .is_some()
        );

        t.unlock(
            &1,
            LockRange {
                start: 10,
                end: u64::MAX,
            },
        );
        assert!(
            t.conflict(
                &2,
                LockRange {
                    start: 10,
                    end: u64::MAX
                },
                LockKind::Write
            )
            .is_none()
        );

        assert!(
            t.conflict(&2, LockRange { start: 9, end: 9 }, LockKind::Write)
                .is_some()
        );
    }
}
