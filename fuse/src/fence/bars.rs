//! The sessions that may change nothing, because a loss has undone one of their calls.
//!
//! Invariants:
//! - A bar ends with its session. So the table is no longer than the list of processes, and a new session with the same id is free.
//! - The ledger mirrors the table.

use crate::caller::{SessionId, Ticks};
use crate::outlive::ledger::{Fact, Ledger};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Debug)]
struct Bar {
    /// The session existed at this time.
    at: Ticks,
    /// The last search has found no process of the session.
    was_missed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Bars {
    bars: BTreeMap<SessionId, Bar>,
    ledger: Arc<Ledger>,
}

fn fact(session: SessionId, at: Ticks) -> Fact {
    Fact::Barred { session: session.0, at: at.0 }
}

impl Bars {
    pub(super) fn new(ledger: Arc<Ledger>) -> Bars {
        Bars { ledger, ..Bars::default() }
    }

    /// Bars the session that had this id at this time.
    pub(super) fn add(&mut self, session: SessionId, at: Ticks) {
        if self.bars.get(&session).is_some_and(|bar| bar.at > at) {
            return self.ledger.erase(fact(session, at));
        }
        self.ledger.note(fact(session, at));
        if let Some(before) = self.bars.insert(session, Bar { at, was_missed: false }).filter(|before| before.at != at) {
            self.ledger.erase(fact(session, before.at));
        }
    }

    pub(super) fn has(&self, session: SessionId) -> bool {
        self.bars.contains_key(&session)
    }

    pub(super) fn sessions(&self) -> Vec<SessionId> {
        self.bars.keys().copied().collect()
    }

    pub(super) fn lift(&mut self, session: SessionId) {
        if let Some(bar) = self.bars.remove(&session) {
            self.ledger.erase(fact(session, bar.at));
        }
    }

    /// A process with the session's id has started at this time. If that was after the barred session existed, the session has ended.
    pub(super) fn leader_started(&mut self, session: SessionId, started: Ticks) {
        if self.bars.get(&session).is_some_and(|bar| bar.at < started) {
            self.lift(session);
        }
    }

    /// Records a search for the processes of a session. One search can miss a process that forks and exits, so it takes two.
    pub(super) fn searched(&mut self, session: SessionId, living: &BTreeSet<SessionId>) {
        let is_missed = !living.contains(&session);
        if self.bars.get_mut(&session).is_some_and(|bar| std::mem::replace(&mut bar.was_missed, is_missed) && is_missed) {
            self.lift(session);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: SessionId = SessionId(7);

    #[test]
    fn a_reused_session_id_is_free() {
        let ledger = Arc::new(Ledger::create().unwrap());
        let mut bars = Bars::new(ledger.clone());
        [50, 100, 70, 100].into_iter().for_each(|at| bars.add(SESSION, Ticks(at)));
        bars.leader_started(SESSION, Ticks(100));
        assert!(bars.has(SESSION));
        assert_eq!(ledger.facts(), [Fact::Barred { session: 7, at: 100 }]);
        bars.leader_started(SESSION, Ticks(101));
        assert!(!bars.has(SESSION) && ledger.facts().is_empty());
    }

    #[test]
    fn a_bar_ends_with_its_session() {
        let mut bars = Bars::default();
        bars.add(SESSION, Ticks(1));
        let stays = [None, Some(SESSION), None, None].map(|found| {
            bars.searched(SESSION, &found.into_iter().collect());
            bars.has(SESSION)
        });
        assert_eq!(stays, [true, true, true, false]);
    }
}
