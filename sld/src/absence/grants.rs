//! Remembers which bytes this node has locked or called free, and in which epoch. Pure.
//!
//! A node that was away may keep a lock only if no program of another node has relied on the
//! opposite. Taking a lock is one way to rely on it. The answer "free" is another: QEMU takes only
//! shared locks, and asks whether a rival has one.
//!
//! Invariant: where a limit forces the record to round, it adds bytes and dates them later. So it
//! can cost an absent node a lock, but it never hides a conflict.

use super::LastUses;
use crate::api::ObjectId;
use crate::locks::{LockKind, LockRange, LockSpace, LockTarget};
use cluster::Epoch;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of targets and kinds that a node remembers.
const TARGETS_MAX: usize = 16_384;
/// The maximum number of separate ranges for each of them.
const RANGES_MAX: usize = 16;
/// The maximum number of grants in one list, which must fit into a message.
const LIST_MAX: usize = 2 * TARGETS_MAX;
/// The rights to all directories share this many targets.
const DIRECTORY_TARGETS: u64 = 256;

/// A lock without its owner, or the answer that no other lock conflicts with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The file.
    pub target: LockTarget,
    /// The kind of lock that the program has taken, or has asked about.
    pub kind: LockKind,
    /// The bytes.
    pub range: LockRange,
}

impl Grant {
    /// The form in which the record has this grant. A backup can open more directories than there
    /// are targets, which would cost an absent node all its locks. So the right to a directory
    /// counts as one byte of an object that does not exist, where it rounds as any range does.
    fn folded(self) -> Grant {
        let is_right =
            self.target.space == LockSpace::Flock && self.range == LockRange::OF_DIRECTORY;
        match self.target.object {
            ObjectId::Inode(ino) if is_right => Grant {
                target: LockTarget {
                    object: ObjectId::Inode(u64::MAX - ino % DIRECTORY_TARGETS),
                    space: LockSpace::Record,
                },
                kind: self.kind,
                range: LockRange {
                    start: ino,
                    end: ino,
                },
            },
            _ => self,
        }
    }

    fn conflicts_with(self, other: Grant) -> bool {
        let is_exclusive = self.kind == LockKind::Write || other.kind == LockKind::Write;
        self.target == other.target && is_exclusive && self.range.overlaps(other.range)
    }
}

/// The answers of the other nodes about their grants after an epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Granted {
    /// The grants of those that can tell.
    pub grants: Vec<Grant>,
    /// Whether all can tell. Otherwise the answers prove no lock free.
    pub is_complete: bool,
}

impl Granted {
    /// Joins the answers. `None` stands for a node that cannot tell.
    pub fn of(answers: impl IntoIterator<Item = Option<Vec<Grant>>>) -> Granted {
        let answers = Vec::from_iter(answers);
        Granted {
            is_complete: answers.iter().all(Option::is_some),
            grants: answers.into_iter().flatten().flatten().collect(),
        }
    }

    /// The objects of those among `held` that conflict with one of the grants.
    pub(crate) fn conflicts(&self, held: impl Iterator<Item = Grant>) -> BTreeSet<ObjectId> {
        let mut by_target: BTreeMap<LockTarget, Vec<Grant>> = BTreeMap::new();
        for grant in &self.grants {
            by_target.entry(grant.target).or_default().push(*grant);
        }

        let mut objects = BTreeSet::new();
        for lock in held {
            let folded = lock.folded();
            let mut rivals = by_target.get(&folded.target).into_iter().flatten();
            if rivals.any(|rival| rival.conflicts_with(folded)) {
                objects.insert(lock.target.object);
            }
        }
        objects
    }
}

/// The grants of one node.
#[derive(Clone, Debug)]
pub(crate) struct Grants(LastUses<(LockTarget, LockKind), Ranges>);

impl Default for Grants {
    fn default() -> Self {
        Grants(LastUses::new(TARGETS_MAX))
    }
}

impl Grants {
    /// Begins an epoch in which the node is a member.
    pub(crate) fn begin_epoch(&mut self, epoch: Epoch) {
        self.0.begin_epoch(epoch);
    }

    /// Notes a grant in the current epoch. Returns that epoch, unless it has had the grant already.
    pub(crate) fn note(&mut self, grant: Grant) -> Option<Epoch> {
        let grant = grant.folded();
        let mut noted = None;
        self.0.update((grant.target, grant.kind), |ranges, epoch| {
            // A database takes the same few locks again and again.
            if !ranges.has(epoch, grant.range) {
                ranges.add(epoch, grant.range);
                noted = Some(epoch);
            }
        });
        noted
    }

    /// See [`LastUses::known_after`].
    pub(crate) fn known_after(&self) -> Option<Epoch> {
        self.0.known_after()
    }

    /// All grants with their epochs. The oldest come first.
    pub(crate) fn dated(&self) -> Vec<(Epoch, Grant)> {
        let mut all = Vec::new();
        for ((target, kind), ranges) in self.0.entries() {
            for &(epoch, range) in &ranges.0 {
                let grant = Grant {
                    target,
                    kind,
                    range,
                };
                all.push((epoch, grant));
            }
        }
        all.sort_by_key(|(epoch, _)| *epoch);
        all
    }

    /// The grants of the epochs after this one. `None` if some of them may be forgotten.
    pub(crate) fn after(&self, epoch: Epoch) -> Option<Vec<Grant>> {
        let targets = self.0.after(epoch)?;
        let count: usize = targets
            .iter()
            .map(|(_, ranges)| ranges.after(epoch).count())
            .sum();

        let mut grants = Vec::new();
        for ((target, kind), ranges) in targets {
            let grant = |range| Grant {
                target,
                kind,
                range,
            };
            if count <= LIST_MAX {
                grants.extend(ranges.after(epoch).map(grant));
            } else {
                let hull = ranges.after(epoch).reduce(LockRange::hull);
                grants.extend(hull.map(grant));
            }
        }
        Some(grants)
    }
}

/// A bounded set of grants without dates. Once it has overflowed, it conflicts with every lock.
#[derive(Clone, Debug)]
pub struct GrantSet(Grants);

impl Default for GrantSet {
    fn default() -> Self {
        let mut grants = Grants::default();
        grants.begin_epoch(Epoch(1));
        GrantSet(grants)
    }
}

impl GrantSet {
    /// Adds a grant. Returns whether that has changed the set.
    pub fn add(&mut self, grant: Grant) -> bool {
        let is_complete = self.0.known_after() == Some(Epoch(0));
        is_complete && self.0.note(grant).is_some()
    }

    /// All grants, or none after an overflow.
    pub fn list(&self) -> Vec<Grant> {
        self.0.after(Epoch(0)).unwrap_or_default()
    }

    /// Whether one of the grants may conflict with a lock.
    pub fn may_conflict(&self, lock: Grant) -> bool {
        let granted = Granted::of([self.0.after(Epoch(0))]);
        !granted.is_complete || !granted.conflicts([lock].into_iter()).is_empty()
    }
}

/// The ranges of one target and kind, each with the last epoch of its grant. The oldest come first.
#[derive(Clone, Debug, Default)]
struct Ranges(Vec<(Epoch, LockRange)>);

impl Ranges {
    fn has(&self, epoch: Epoch, range: LockRange) -> bool {
        let covers = |&(noted, old): &(Epoch, LockRange)| noted == epoch && old.contains(range);
        self.0.iter().any(covers)
    }

    fn add(&mut self, epoch: Epoch, range: LockRange) {
        self.0.retain(|(_, old)| !range.contains(*old));
        self.0.push((epoch, range));
        self.0.sort_unstable();
        if self.0.len() > RANGES_MAX {
            self.join_two();
        }
    }

    /// Replaces two neighbours by their hull. Nodes ask about recent epochs, so the oldest ranges
    /// go first. Within an epoch, the nearest ones do.
    fn join_two(&mut self) {
        let harm = |at: &usize| {
            let (first_epoch, first) = self.0[at - 1];
            let (second_epoch, second) = self.0[*at];
            let gap = second.start.saturating_sub(first.end);
            (second_epoch, first_epoch != second_epoch, gap)
        };
        let Some(at) = (1..self.0.len()).min_by_key(harm) else {
            return;
        };

        let (epoch, second) = self.0.remove(at);
        let (_, first) = self.0[at - 1];
        self.0[at - 1] = (epoch, first.hull(second));
    }

    fn after(&self, epoch: Epoch) -> impl Iterator<Item = LockRange> {
        let later = self.0.iter().filter(move |(noted, _)| *noted > epoch);
        later.map(|(_, range)| *range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::testing::Rng;

    fn exclusive(file: u64, start: u64, end: u64) -> Grant {
        Grant {
            target: LockTarget {
                object: ObjectId::Inode(file),
                space: LockSpace::Record,
            },
            kind: LockKind::Write,
            range: LockRange { start, end },
        }
    }

    /// Whether a node that has left after this epoch loses a lock.
    fn costs(grants: &Grants, epoch: u64, lock: Grant) -> bool {
        let granted = Granted::of([grants.after(Epoch(epoch))]);
        !granted.is_complete || !granted.conflicts([lock].into_iter()).is_empty()
    }

    #[test]
    fn opened_directories_cost_no_other_lock() {
        let right = |directory| Grant {
            target: LockTarget {
                object: ObjectId::Inode(directory),
                space: LockSpace::Flock,
            },
            kind: LockKind::Write,
            range: LockRange::OF_DIRECTORY,
        };
        let mut grants = Grants::default();
        grants.begin_epoch(Epoch(1));
        for directory in (0..1000).map(|number| 3 * number) {
            grants.note(right(directory));
        }
        assert!((0..3000).all(|ino| costs(&grants, 0, right(ino)) == (ino % 3 == 0)));

        let walked = 10_000..10_000 + 2 * TARGETS_MAX as u64;
        for directory in walked.clone() {
            grants.note(right(directory));
        }
        assert!(!costs(&grants, 0, exclusive(10_000, 0, 0)));
        assert!(walked.step_by(997).all(|ino| costs(&grants, 0, right(ino))));
    }

    #[test]
    fn only_later_grants_of_these_bytes_count() {
        let mut grants = Grants::default();
        grants.begin_epoch(Epoch(1));
        grants.note(exclusive(1, 500, 509));

        // Many more ranges than the record can keep, on both sides of the old one.
        grants.begin_epoch(Epoch(2));
        for byte in 0..100 {
            grants.note(exclusive(1, 2 * byte, 2 * byte));
            grants.note(exclusive(1, 1000 + 2 * byte, 1000 + 2 * byte));
        }

        assert!(costs(&grants, 0, exclusive(1, 509, 600)));
        assert!(!costs(&grants, 1, exclusive(1, 199, 999)));
        assert!(costs(&grants, 1, exclusive(1, 199, 1000)));
        assert!(!costs(&grants, 1, exclusive(2, 0, u64::MAX)));
    }

    #[test]
    fn rounding_never_hides_a_grant() {
        let mut rng = Rng::new(1);
        let mut grants = Grants::default();
        let mut noted = Vec::new();
        for epoch in 1..=40 {
            grants.begin_epoch(Epoch(epoch));
            for _ in 0..rng.below(30) {
                let start = rng.below(2000);
                let grant = exclusive(1, start, start + rng.below(20));
                grants.note(grant);
                noted.push((epoch, grant.range));
            }

            assert!(grants.after(Epoch(0)).unwrap().len() <= RANGES_MAX);
            for (epoch, range) in &noted {
                let listed = grants.after(Epoch(epoch - 1)).unwrap();
                assert!(listed.iter().any(|grant| grant.range.contains(*range)));
            }
        }
    }

    #[test]
    fn long_lists_shrink_to_hulls() {
        let files = LIST_MAX as u64 / 3 + 1;
        let mut grants = Grants::default();
        grants.begin_epoch(Epoch(1));
        for file in 0..files {
            for byte in [10, 20, 30] {
                grants.note(exclusive(file, byte, byte));
            }
        }

        let hulls = Vec::from_iter((0..files).map(|file| exclusive(file, 10, 30)));
        assert_eq!(grants.after(Epoch(0)), Some(hulls));
    }
}
