//! Which sessions have changes of which inodes that are not durable yet.
//!
//! Invariants:
//! - A session stays until its own changes are durable. Later changes by others do not keep it.
//! - The ledger has one fact for each pair of inode and session.
//! - The disk limits the number of inodes, and `NAMES_MAX` that of names. `drop_sessions` limits the sessions.

use crate::caller::{SessionId, Ticks};
use crate::outlive::ledger::{Fact, Ledger};
use fs::Ino;
use sld::CommitMark;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// Maximum number of new names that an `fsync` of their inodes can confirm. Further ones wait for their directories.
const NAMES_MAX: usize = 1 << 16;

/// One session's changes of one inode.
#[derive(Debug, Default)]
struct Changes {
    /// The session existed at this time.
    at: Ticks,
    /// The newest change, and the newest one before it. Neither is in `names`.
    last: Option<CommitMark>,
    earlier: Option<CommitMark>,
    /// The changes that have given these inodes a name in this directory.
    names: BTreeMap<Ino, CommitMark>,
}

#[derive(Debug, Default)]
pub(super) struct Pending {
    changes: BTreeMap<(Ino, SessionId), Changes>,
    /// Where each inode has its newest entry in `Changes::names`.
    named: HashMap<Ino, (Ino, SessionId)>,
    /// The number of entries in all `Changes::names`.
    names: usize,
    ledger: Arc<Ledger>,
}

fn fact((ino, session): (Ino, SessionId), at: Ticks) -> Fact {
    Fact::Author { ino: ino.0, session: session.0, at: at.0 }
}

impl Pending {
    pub(super) fn new(ledger: Arc<Ledger>) -> Pending {
        Pending { ledger, ..Pending::default() }
    }

    /// Records a commit.
    pub(super) fn add(&mut self, ino: Ino, session: SessionId, at: Ticks, mark: CommitMark) {
        let changes = self.changes.entry((ino, session)).or_default();
        changes.earlier = changes.earlier.max(changes.last.replace(mark));
        if changes.at < at {
            self.ledger.note(fact((ino, session), at));
            self.ledger.erase(fact((ino, session), std::mem::replace(&mut changes.at, at)));
        }
    }

    /// Records that the commit with this mark has given `ino` a name in `dir`.
    pub(super) fn name(&mut self, dir: Ino, session: SessionId, mark: CommitMark, ino: Ino) {
        if let Some(changes) = self.changes.get_mut(&(dir, session)).filter(|changes| changes.last == Some(mark))
            && self.names < NAMES_MAX
        {
            changes.last = None;
            self.names += usize::from(changes.names.insert(ino, mark).is_none());
            self.named.insert(ino, (dir, session));
        }
    }

    fn keys_of(&self, ino: Ino) -> Vec<(Ino, SessionId)> {
        self.changes.range((ino, SessionId(0))..=(ino, SessionId(u32::MAX))).map(|(key, _)| *key).collect()
    }

    /// Forgets a session's changes of an inode up to a mark.
    fn confirm(&mut self, key: (Ino, SessionId), until: CommitMark) {
        let Some(changes) = self.changes.get_mut(&key) else { return };
        changes.last.take_if(|mark| *mark <= until);
        changes.earlier.take_if(|mark| *mark <= until);
        changes.names.retain(|ino, mark| {
            if *mark <= until {
                self.names -= 1;
                if self.named.get(ino) == Some(&key) {
                    self.named.remove(ino);
                }
            }
            *mark > until
        });
        self.tidy(key);
    }

    fn tidy(&mut self, key: (Ino, SessionId)) {
        if let Some(Changes { at, last: None, earlier: None, names }) = self.changes.get(&key)
            && names.is_empty()
        {
            self.ledger.erase(fact(key, *at));
            self.changes.remove(&key);
        }
    }

    /// The changes of an inode are durable, up to a mark.
    pub(super) fn saved(&mut self, ino: Ino, until: CommitMark) {
        self.keys_of(ino).into_iter().for_each(|key| self.confirm(key, until));
    }

    /// Like `saved`, and the inode's names are durable as well.
    pub(super) fn synced(&mut self, ino: Ino, until: CommitMark) {
        self.saved(ino, until);
        if let Some(&key) = self.named.get(&ino)
            && let Some(changes) = self.changes.get_mut(&key)
            && changes.names.get(&ino).is_some_and(|mark| *mark <= until)
        {
            changes.names.remove(&ino);
            self.named.remove(&ino);
            self.names -= 1;
            self.tidy(key);
        }
    }

    /// The sessions that have changed an inode, each with a time at which it existed.
    pub(super) fn authors(&self, ino: Ino) -> Vec<(SessionId, Ticks)> {
        self.keys_of(ino).into_iter().map(|key| (key.1, self.changes[&key].at)).collect()
    }

    pub(super) fn inodes(&self) -> BTreeSet<Ino> {
        self.changes.keys().map(|(ino, _)| *ino).collect()
    }

    /// The number of pairs of inode and session.
    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    /// Forgets the sessions that have ended. `living` has all that existed at the time `seen`.
    pub(super) fn drop_sessions(&mut self, living: &BTreeSet<SessionId>, seen: Ticks) {
        let ended = self.changes.iter().filter(|((_, session), changes)| changes.at < seen && !living.contains(session));
        let ended: Vec<_> = ended.map(|(key, _)| *key).collect();
        ended.into_iter().for_each(|key| self.confirm(key, CommitMark::ALL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: Ino = Ino(5);
    const ONE: SessionId = SessionId(1);
    const TWO: SessionId = SessionId(2);

    fn sessions(pending: &Pending) -> Vec<SessionId> {
        pending.authors(DIR).into_iter().map(|(session, _)| session).collect()
    }

    fn create(pending: &mut Pending, ino: u64, mark: u64) {
        pending.add(DIR, ONE, Ticks(1), CommitMark(mark));
        pending.name(DIR, ONE, CommitMark(mark), Ino(ino));
    }

    #[test]
    fn a_busy_neighbour_keeps_no_session() {
        let ledger = Arc::new(Ledger::create().unwrap());
        let mut pending = Pending::new(ledger.clone());
        pending.add(DIR, ONE, Ticks(1), CommitMark(10));
        (11..20).for_each(|n| pending.add(DIR, TWO, Ticks(n), CommitMark(n)));
        pending.saved(DIR, CommitMark(9));
        assert_eq!(sessions(&pending), [ONE, TWO]);
        pending.saved(DIR, CommitMark(18));
        assert_eq!(ledger.facts(), [Fact::Author { ino: DIR.0, session: TWO.0, at: 19 }]);
        pending.saved(DIR, CommitMark(19));
        assert!(ledger.facts().is_empty() && pending.len() == 0);
    }

    #[test]
    fn an_fsync_confirms_only_its_own_name() {
        let mut pending = Pending::default();
        create(&mut pending, 7, 10);
        create(&mut pending, 8, 11);
        pending.synced(Ino(7), CommitMark(11));
        pending.synced(Ino(8), CommitMark(10));
        assert_eq!(sessions(&pending), [ONE], "the second name came after its fsync began");
        pending.synced(Ino(8), CommitMark(11));
        assert_eq!(sessions(&pending), []);
        // A removal, and then a new name.
        pending.add(DIR, ONE, Ticks(1), CommitMark(12));
        create(&mut pending, 9, 13);
        pending.synced(Ino(9), CommitMark(13));
        assert_eq!(sessions(&pending), [ONE]);
        pending.synced(DIR, CommitMark(13));
        assert_eq!((pending.len(), pending.names, pending.named.len()), (0, 0, 0));
    }

    #[test]
    fn names_and_sessions_are_bounded() {
        let mut pending = Pending::default();
        (0..NAMES_MAX as u64 + 10).for_each(|n| create(&mut pending, 100 + n, n));
        assert_eq!((pending.names, pending.named.len()), (NAMES_MAX, NAMES_MAX));
        pending.add(DIR, TWO, Ticks(5), CommitMark(0));
        pending.drop_sessions(&BTreeSet::new(), Ticks(5));
        assert_eq!((sessions(&pending), pending.names, pending.named.len()), (vec![TWO], 0, 0));
    }
}
