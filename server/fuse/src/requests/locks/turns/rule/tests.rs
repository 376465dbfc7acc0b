//! Runs the rule for a few programs in every order of their steps, with one death of a node.

use super::*;
use foldhash::HashSet;
use std::collections::BTreeSet;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    Opens,
    Calls(Call, TurnStep),
    /// The mount notes the lock, and the call returns.
    Returns(LockKind),
    Uses,
    Closes,
    Gone,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Program {
    node: u8,
    phase: Phase,
    /// Its lock at the master.
    lock: Option<LockKind>,
    is_noted: bool,
    has_ticket: bool,
    /// It is a reader of SQLite that has locked a read mark before its call.
    has_mark: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    TwoNodes,
    StaleMemory,
    Hang,
    Error,
    WaitsWithMark,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Bug {
    SaysYes(TurnStep),
    SaysNo(TurnStep),
    UnlocksBeforeForgetting,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct World {
    library: Library,
    bug: Option<Bug>,
    programs: [Program; 3],
    is_recognisable: bool,
    /// A node has died with a part of the memory, and nobody has rebuilt it.
    is_stale: bool,
    has_died: bool,
    has_refused: bool,
}

impl World {
    fn call(&self, kind: LockKind, waits: bool) -> Phase {
        let call = Call {
            library: self.library,
            kind,
            waits,
        };
        Phase::Calls(call, call.first_step())
    }

    fn strongest_other_lock(&self, me: usize) -> Option<LockKind> {
        let others = (0..self.programs.len()).filter(|other| *other != me);
        others.filter_map(|other| self.programs[other].lock).max()
    }

    fn try_lock(&mut self, me: usize, kind: LockKind) -> bool {
        let other = self.strongest_other_lock(me);
        let is_free = other.is_none_or(|other| other.max(kind) == LockKind::Read);
        if is_free {
            self.programs[me].lock = Some(kind);
        }
        is_free
    }

    /// `None` while the step waits.
    fn answer(&mut self, me: usize, call: Call, step: TurnStep) -> Option<bool> {
        if self.bug == Some(Bug::SaysYes(step)) {
            return Some(true);
        }
        if self.bug == Some(Bug::SaysNo(step)) {
            return Some(false);
        }

        let node = self.programs[me].node;
        let is_here = self.programs.iter().any(|p| p.node == node && p.is_noted);
        match step {
            TurnStep::TryWrite => Some(self.try_lock(me, LockKind::Write)),
            TurnStep::Read if call.waits_to_read() => {
                self.try_lock(me, LockKind::Read).then_some(true)
            }
            TurnStep::Read | TurnStep::Downgrade => Some(self.try_lock(me, LockKind::Read)),
            TurnStep::Look | TurnStep::LookAgain => Some(is_here),
            TurnStep::Identify | TurnStep::IdentifyAgain => Some(self.is_recognisable),
            TurnStep::CheckOtherLocks => Some(self.programs[me].has_mark),
            TurnStep::CheckTicket | TurnStep::CheckTicketAgain => {
                Some(self.programs[me].has_ticket)
            }
            TurnStep::Withdraw | TurnStep::Release => Some(self.programs[me].lock.take().is_some()),
            TurnStep::Wait if is_here => Some(false),
            TurnStep::Wait => self.try_lock(me, LockKind::Write).then_some(true),
        }
    }

    fn react(&mut self, me: usize, call: Call, verdict: Verdict) -> Phase {
        match verdict {
            Verdict::Granted => Phase::Returns(call.kind),
            Verdict::BusyWithReadLock => Phase::Returns(LockKind::Write),
            Verdict::BusyWithTicket => {
                self.programs[me].has_ticket = true;
                self.call(LockKind::Read, true)
            }
            Verdict::Busy if self.library == Library::Sqlite => {
                self.programs[me].has_mark = false;
                Phase::Opens
            }
            Verdict::Busy | Verdict::Refused => {
                self.has_refused = true;
                Phase::Closes
            }
        }
    }

    /// The world after a program's next step, if it can take one.
    fn advance(mut self, me: usize) -> Option<World> {
        self.programs[me].phase = match self.programs[me].phase {
            Phase::Opens => match (self.library, self.strongest_other_lock(me)) {
                (Library::Lmdb, _) | (_, None) => self.call(LockKind::Write, false),
                (_, Some(LockKind::Read)) => self.call(LockKind::Read, false),
                (_, Some(LockKind::Write)) => return None,
            },
            Phase::Calls(call, step) => match call.after(step, self.answer(me, call, step)?) {
                Next::Step(next) => Phase::Calls(call, next),
                Next::End(verdict) => self.react(me, call, verdict),
            },
            // The creator has died, so LMDB finds no database.
            Phase::Returns(LockKind::Read) if !self.is_recognisable => Phase::Closes,
            Phase::Returns(LockKind::Read) => {
                self.programs[me].is_noted = true;
                Phase::Uses
            }
            Phase::Returns(LockKind::Write) => {
                self.programs[me].is_noted = true;
                let rebuilds = self.programs[me].lock == Some(LockKind::Write);
                if rebuilds {
                    self.is_stale = false;
                    self.is_recognisable = true;
                }
                self.call(LockKind::Read, !rebuilds)
            }
            Phase::Uses if self.bug == Some(Bug::UnlocksBeforeForgetting) => {
                self.programs[me].lock = None;
                Phase::Closes
            }
            Phase::Uses => {
                self.programs[me].is_noted = false;
                Phase::Closes
            }
            Phase::Closes => {
                self.programs[me] = program(self.programs[me].node, Phase::Gone);
                Phase::Gone
            }
            Phase::Gone => return None,
        };
        Some(self)
    }

    fn without(mut self, node: u8) -> World {
        self.has_died = true;
        for each in &mut self.programs {
            each.has_ticket = false;
            if each.node == node {
                self.is_stale |= each.phase == Phase::Uses;
                *each = program(node, Phase::Gone);
            }
        }
        self
    }

    fn fault(&self, may_refuse: bool) -> Option<Fault> {
        let mut users = self.programs.iter().filter(|p| p.phase == Phase::Uses);
        if let Some(first) = users.next() {
            if users.any(|other| other.node != first.node) {
                return Some(Fault::TwoNodes);
            }
            if self.is_stale {
                return Some(Fault::StaleMemory);
            }
        }

        let waits = |p: &Program| matches!(p.phase, Phase::Calls(_, TurnStep::Wait));
        if self.programs.iter().any(|p| p.has_mark && waits(p)) {
            return Some(Fault::WaitsWithMark);
        }

        let is_over = self.programs.iter().all(|p| p.phase == Phase::Gone);
        if !is_over && (0..self.programs.len()).all(|me| self.advance(me).is_none()) {
            return Some(Fault::Hang);
        }
        (self.has_refused && !may_refuse).then_some(Fault::Error)
    }
}

fn program(node: u8, phase: Phase) -> Program {
    Program {
        node,
        phase,
        lock: None,
        is_noted: false,
        has_ticket: false,
        has_mark: false,
    }
}

fn faults(library: Library, is_recognisable: bool, bug: Option<Bug>) -> BTreeSet<Fault> {
    let begin = |nodes: [u8; 3]| World {
        library,
        bug,
        programs: nodes.map(|node| Program {
            has_mark: library == Library::Sqlite && node == 2,
            ..program(node, Phase::Opens)
        }),
        is_recognisable,
        is_stale: false,
        has_died: false,
        has_refused: false,
    };
    let mut unvisited = Vec::from([[1, 1, 1], [1, 1, 2], [1, 2, 3]].map(begin));
    let mut seen = HashSet::default();
    let mut faults = BTreeSet::new();

    while let Some(world) = unvisited.pop() {
        if !seen.insert(world) {
            continue;
        }
        faults.extend(world.fault(world.has_died && !is_recognisable));
        for (me, each) in world.programs.iter().enumerate() {
            unvisited.extend(world.advance(me));
            if !world.has_died {
                unvisited.push(world.without(each.node));
            }
        }
    }
    faults
}

#[test]
fn no_order_of_steps_does_harm() {
    assert_eq!(faults(Library::Sqlite, true, None), [].into());
    assert_eq!(faults(Library::Lmdb, true, None), [].into());
    assert_eq!(faults(Library::Lmdb, false, None), [].into());
}

#[test]
fn the_model_finds_planted_bugs() {
    for (bug, fault) in [
        (Bug::SaysYes(TurnStep::LookAgain), Fault::TwoNodes),
        (Bug::UnlocksBeforeForgetting, Fault::TwoNodes),
        (Bug::SaysYes(TurnStep::CheckTicketAgain), Fault::StaleMemory),
        (Bug::SaysYes(TurnStep::Withdraw), Fault::Hang),
    ] {
        assert!(
            faults(Library::Lmdb, false, Some(bug)).contains(&fault),
            "{fault:?}"
        );
    }

    let overlooks_marks = Some(Bug::SaysNo(TurnStep::CheckOtherLocks));
    assert!(faults(Library::Sqlite, true, overlooks_marks).contains(&Fault::WaitsWithMark));
}
