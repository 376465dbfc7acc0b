//! The calls of programs that are not durable yet, and what their loss would mean. All mounts of a
//! file system share this table.
//!
//! The disk has more unsaved than this: the clean-up after a durable call, and the work of upkeep.
//! No program would miss those.
//!
//! Invariants:
//! - A call stays until it is durable. Later calls by others do not keep it.
//! - The state of each mount has the facts of all calls. So a crash and a cut-off give
//!   `Losses::add` the same facts.
//! - New calls wait while the table is full.

use crate::caller::{Program, SessionId};
use crate::mount_state::{Fact, MountState, Seen};
use foldhash::{HashMap, HashSet};
use fs::Ino;
use sld::CommitMark;
use smallvec::SmallVec;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

const CHANGES_MAX: usize = 1 << 17;

/// One call, or several equal ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Change {
    /// The file, or the directory that gets or loses the name. The call is durable when this is.
    pub(super) ino: Ino,
    /// The other inodes that it has changed. Their `fsync` makes it durable as well.
    pub(super) others: SmallVec<Ino, 2>,
    /// The session that has got the call's result before it was durable.
    pub(super) author: Option<SessionId>,
    pub(super) seen: Option<Seen>,
    /// See [`crate::caller::DRIVER_NAME`].
    pub(super) is_of_driver: bool,
}

impl Change {
    fn facts(&self) -> impl Iterator<Item = Fact> {
        let fact = |&Ino(ino): &Ino| {
            if self.is_of_driver {
                Fact::UnsavedByDriver { ino }
            } else {
                Fact::Unsaved { ino }
            }
        };
        let unsaved = self.others.iter().chain([&self.ino]).map(fact);
        let author = self.author.map(|session| Fact::Author {
            ino: self.ino.0,
            session: session.0,
            at: u64::MAX,
        });

        // A crash between two facts must not leave a blocked session without a loss.
        unsaved.chain(author).chain(self.seen.map(Fact::Seen))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Pending {
    /// Each with its newest commit.
    changes: BTreeMap<Change, CommitMark>,
    by_others: BTreeSet<(Ino, Change)>,
    /// How many changes have each fact.
    facts: HashMap<Fact, u32>,
    /// The mount state of a mount that is gone stays until its changes are durable.
    mount_states: Vec<Weak<MountState>>,
    /// The inodes that have just lost calls of the driver, and no others.
    lost_by_driver: BTreeSet<Ino>,
}

impl Pending {
    pub(super) fn add_mount_state(&mut self, mount_state: &Arc<MountState>) {
        self.mount_states
            .retain(|mount_state| mount_state.strong_count() > 0);
        self.mount_states.push(Arc::downgrade(mount_state));
        for fact in self.facts.keys() {
            mount_state.note(*fact);
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.changes.len() >= CHANGES_MAX
    }

    /// Records a commit.
    pub(super) fn add(&mut self, change: Change, mark: CommitMark) {
        let place = match self.changes.entry(change) {
            Entry::Occupied(mut newest) => {
                newest.insert(mark.max(*newest.get()));
                return;
            }
            Entry::Vacant(place) => place,
        };

        let change = place.key();
        for fact in change.facts() {
            let count = self.facts.entry(fact).or_default();
            *count += 1;
            if *count == 1 {
                for mount_state in self.mount_states.iter().filter_map(Weak::upgrade) {
                    mount_state.note(fact);
                }
            }
        }

        self.by_others
            .extend(change.others.iter().map(|other| (*other, change.clone())));
        place.insert(mark);
    }

    /// A program may have read the present contents of a file.
    pub(super) fn read(&mut self, ino: Ino, reader: Program) {
        if self.changes.is_empty() {
            return;
        }

        let newest = self
            .of(ino)
            .filter_map(|(change, mark)| Some((*mark, change.seen.filter(|seen| seen.ino == ino)?)))
            .max();
        if let Some((mark, seen)) = newest.filter(|_| !self.is_full()) {
            self.add(
                Change {
                    ino,
                    seen: Some(Seen {
                        program: reader,
                        ..seen
                    }),
                    ..Change::default()
                },
                mark,
            );
        }
    }

    fn remove(&mut self, change: &Change) {
        self.changes.remove(change);
        for other in &change.others {
            self.by_others.remove(&(*other, change.clone()));
        }
        for fact in SmallVec::<Fact, 6>::from_iter(change.facts())
            .into_iter()
            .rev()
        {
            let count = self.facts.get_mut(&fact).expect("`add` has counted it");
            *count -= 1;
            if *count == 0 {
                self.facts.remove(&fact);
                for mount_state in self.mount_states.iter().filter_map(Weak::upgrade) {
                    mount_state.erase(fact);
                }
            }
        }
    }

    fn of(&self, ino: Ino) -> impl Iterator<Item = (&Change, &CommitMark)> {
        self.changes
            .range(
                Change {
                    ino,
                    ..Change::default()
                }..,
            )
            .take_while(move |(change, _)| change.ino == ino)
    }

    /// The changes of an inode are durable, up to a mark.
    pub(crate) fn saved(&mut self, ino: Ino, until: CommitMark) {
        let saved = Vec::from_iter(
            self.of(ino)
                .filter(|(_, mark)| **mark <= until)
                .map(|(change, _)| change.clone()),
        );
        for change in &saved {
            self.remove(change);
        }
    }

    /// Like `saved`, and the inode's names are durable as well.
    pub(super) fn synced(&mut self, ino: Ino, until: CommitMark) {
        self.saved(ino, until);
        let named = self
            .by_others
            .range((ino, Change::default())..)
            .take_while(|(other, _)| *other == ino);
        let saved = Vec::from_iter(
            named
                .map(|(_, change)| change)
                .filter(|change| self.changes[*change] <= until)
                .cloned(),
        );
        for change in &saved {
            self.remove(change);
        }
    }

    /// Whether a call that is not durable has changed an inode.
    pub(crate) fn has_changed(&self, ino: Ino) -> bool {
        [
            Fact::Unsaved { ino: ino.0 },
            Fact::UnsavedByDriver { ino: ino.0 },
        ]
        .iter()
        .any(|fact| self.facts.contains_key(fact))
    }

    /// These inodes are about to lose their calls, and those that a previous daemon has noted.
    pub(crate) fn begin_loss(
        &mut self,
        inodes: impl Iterator<Item = Ino>,
        inherited: &HashSet<Fact>,
    ) {
        let has = |fact| self.facts.contains_key(&fact) || inherited.contains(&fact);
        for Ino(ino) in inodes {
            if has(Fact::UnsavedByDriver { ino }) && !has(Fact::Unsaved { ino }) {
                self.lost_by_driver.insert(Ino(ino));
            } else {
                self.lost_by_driver.remove(&Ino(ino));
            }
        }
    }

    /// Returns those inodes of a loss that an administrator must hear of.
    pub(crate) fn end_loss(&mut self, mut inodes: Vec<Ino>) -> Vec<Ino> {
        inodes.retain(|ino| !self.lost_by_driver.remove(ino));
        inodes
    }

    /// The facts that hold if an inode loses its changes.
    pub(crate) fn facts(&self, ino: Ino) -> impl Iterator<Item = Fact> {
        self.of(ino).flat_map(|(change, _)| change.facts())
    }

    pub(super) fn inodes(&self) -> Vec<Ino> {
        let next = |last: &Ino| {
            self.changes
                .range(
                    Change {
                        ino: Ino(last.0.checked_add(1)?),
                        ..Change::default()
                    }..,
                )
                .next()
        };
        std::iter::successors(
            self.changes.keys().next().map(|change| change.ino),
            |last| Some(next(last)?.0.ino),
        )
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: Ino = Ino(5);

    fn pending() -> (Pending, Arc<MountState>) {
        let mut pending = Pending::default();
        let mount_state = Arc::new(MountState::create().unwrap());
        pending.add_mount_state(&mount_state);
        (pending, mount_state)
    }

    fn change(session: u32, others: &[u64]) -> Change {
        Change {
            ino: DIR,
            others: others.iter().copied().map(Ino).collect(),
            author: Some(SessionId(session)),
            ..Change::default()
        }
    }

    fn authors(mount_state: &MountState) -> BTreeSet<u32> {
        mount_state
            .facts()
            .into_iter()
            .filter_map(|fact| {
                if let Fact::Author { session, .. } = fact {
                    Some(session)
                } else {
                    None
                }
            })
            .collect()
    }

    #[test]
    fn a_busy_neighbour_keeps_no_session() {
        let (mut pending, mount_state) = pending();
        pending.add(change(1, &[]), CommitMark(10));
        for mark in 11..20 {
            pending.add(change(2, &[]), CommitMark(mark));
        }

        pending.saved(DIR, CommitMark(9));
        assert_eq!(
            (
                authors(&mount_state),
                pending.changes.len(),
                pending.inodes()
            ),
            ([1, 2].into(), 2, vec![DIR])
        );

        pending.saved(DIR, CommitMark(18));
        assert_eq!(authors(&mount_state), [2].into());
        pending.saved(DIR, CommitMark(19));
        assert!(mount_state.facts().is_empty() && pending.facts.is_empty());
    }

    #[test]
    fn an_fsync_confirms_only_its_own_name() {
        let (mut pending, mount_state) = pending();
        pending.add(change(1, &[7]), CommitMark(10));
        pending.add(change(1, &[8]), CommitMark(11));
        pending.synced(Ino(7), CommitMark(11));
        pending.synced(Ino(8), CommitMark(10));
        pending.saved(Ino(8), CommitMark::ALL);
        assert_eq!(
            Vec::from_iter(mount_state.unsaved().into_keys()),
            [5, 8],
            "the second name came after its fsync began"
        );

        pending.synced(Ino(8), CommitMark(11));
        assert_eq!(mount_state.facts(), []);

        // A removal, and then a new name.
        pending.add(change(1, &[7]), CommitMark(12));
        pending.add(change(1, &[9]), CommitMark(13));
        pending.synced(Ino(9), CommitMark(13));
        assert_eq!(authors(&mount_state), [1].into());
        pending.synced(DIR, CommitMark(13));
        assert!(mount_state.facts().is_empty() && pending.by_others.is_empty());
    }

    #[test]
    fn only_readers_of_unsaved_data_count() {
        let (mut pending, mount_state) = pending();
        let seen = |program| Seen {
            ino: DIR,
            generation: 1,
            program: Program(program),
            is_replaced: false,
        };
        pending.read(DIR, Program(1));
        pending.add(
            Change {
                seen: Some(seen(2)),
                ..change(2, &[])
            },
            CommitMark(10),
        );
        pending.read(DIR, Program(3));
        assert_eq!(
            [1, 2, 3].map(|program| mount_state.facts().contains(&Fact::Seen(seen(program)))),
            [false, true, true]
        );
        pending.saved(DIR, CommitMark(10));
        assert_eq!(mount_state.facts(), []);
    }

    #[test]
    fn distinct_calls_fill_the_table() {
        let mut pending = Pending::default();
        for session in 1..CHANGES_MAX as u32 {
            pending.add(change(session, &[]), CommitMark(1));
        }
        assert!(!pending.is_full());
        pending.add(change(1, &[7]), CommitMark(2));
        assert!(pending.is_full());
    }
}
