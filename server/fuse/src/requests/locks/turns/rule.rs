//! The steps of a call that locks a switch byte. Pure.
//!
//! The rule builds on the way in which each library opens a database:
//! - SQLite asks with `F_GETLK`. If the byte is free, it takes the write lock, and rebuilds the
//!   memory. It then takes the read lock with `F_SETLK`. After any refusal it begins again.
//! - LMDB tries the write lock. If it gets that, it rebuilds the memory, and downgrades the lock.
//!   Otherwise it waits for the read lock with `F_SETLKW`, and trusts the memory.
//!
//! So LMDB's write lock may fail only when its read lock is certain. The refusal therefore leaves
//! the read lock with the caller.
//!
//! A reader of SQLite that cannot write the memory locks a read mark before it asks for the switch
//! byte. That mark stops all checkpoints, so such a call is refused at once. SQLite then drops the
//! mark, and its next attempt waits. Pulsar cannot drop the mark for it, because another connection
//! of the same process may be reading under that lock.
//!
//! A database that LMDB is just creating can be unrecognisable. The refusal then leaves a *ticket*,
//! which has the epoch. While that epoch lasts, no node has died with a part of the memory.

use crate::handles::library::Library;
use sld::locks::LockKind;

/// A request for a lock on a switch byte, other than `F_SETLKW` for the write lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Call {
    pub(super) library: Library,
    pub(super) kind: LockKind,
    /// Whether it is `F_SETLKW`.
    pub(super) waits: bool,
}

/// An action whose answer is yes or no. Other calls can run between any two steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum TurnStep {
    /// Takes the write lock, if it is free.
    TryWrite,
    /// Does a program of this mount have the byte?
    Look,
    /// Is the file a database?
    Identify,
    /// Takes the read lock.
    Read,
    /// The mount's last holder may have left before the grant, and another node may have come.
    LookAgain,
    /// A program may have created the database before the grant.
    IdentifyAgain,
    /// Unlocks before a wait. Two calls that kept their read locks would wait for each other.
    Withdraw,
    /// Does the owner have any other lock on the file? It could be in the way of the holder.
    CheckOtherLocks,
    /// Does the handle have a ticket of the present epoch?
    CheckTicket,
    /// Waits for the write lock. The answer is no if this mount gets the byte first.
    Wait,
    /// The holder's death may have ended the wait.
    CheckTicketAgain,
    /// Turns the write lock into the read lock.
    Downgrade,
    /// Unlocks, because the caller would trust memory that nobody has rebuilt.
    Release,
}

/// The end of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The owner has the lock that it wanted.
    Granted,
    /// `EAGAIN`, but the owner has the read lock.
    BusyWithReadLock,
    /// `EAGAIN`, and the handle gets a ticket.
    BusyWithTicket,
    /// `EAGAIN`.
    Busy,
    /// `ENOLCK`: the caller would neither begin again nor rebuild the memory.
    Refused,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Next {
    Step(TurnStep),
    End(Verdict),
}

impl Call {
    pub(super) fn first_step(self) -> TurnStep {
        match self.kind {
            LockKind::Write => TurnStep::TryWrite,
            LockKind::Read => TurnStep::Look,
        }
    }

    /// Whether [`TurnStep::Read`] waits for a program that rebuilds the memory.
    pub(super) fn waits_to_read(self) -> bool {
        self.waits || self.kind == LockKind::Write
    }

    /// The step or the verdict that follows this answer.
    pub(super) fn after(self, step: TurnStep, answer: bool) -> Next {
        let writes = self.kind == LockKind::Write;
        let is_lmdb = self.library == Library::Lmdb;
        match (step, answer) {
            (TurnStep::TryWrite, true) => Next::End(Verdict::Granted),
            (TurnStep::TryWrite, false) => Next::Step(TurnStep::Identify),

            (TurnStep::Identify, true) if writes => Next::Step(TurnStep::Look),
            (TurnStep::Identify, true) => Next::Step(TurnStep::Withdraw),
            (TurnStep::Identify, false) if !writes => Next::Step(TurnStep::Read),
            (TurnStep::Identify, false) if is_lmdb => Next::End(Verdict::BusyWithTicket),
            (TurnStep::Identify, false) => Next::End(Verdict::Busy),

            (TurnStep::Look, true) if writes && !is_lmdb => Next::End(Verdict::Busy),
            (TurnStep::Look, true) => Next::Step(TurnStep::Read),
            (TurnStep::Look, false) if writes => Next::Step(TurnStep::Withdraw),
            (TurnStep::Look, false) => Next::Step(TurnStep::Identify),

            (TurnStep::Read, true) => Next::Step(TurnStep::LookAgain),
            (TurnStep::Read, false) => Next::End(Verdict::Busy),
            (TurnStep::LookAgain, true) if writes => Next::End(Verdict::BusyWithReadLock),
            (TurnStep::LookAgain, true) => Next::End(Verdict::Granted),
            (TurnStep::LookAgain, false) if writes => Next::Step(TurnStep::Withdraw),
            (TurnStep::LookAgain, false) => Next::Step(TurnStep::IdentifyAgain),
            (TurnStep::IdentifyAgain, true) => Next::Step(TurnStep::Withdraw),
            (TurnStep::IdentifyAgain, false) => Next::End(Verdict::Granted),

            (TurnStep::Withdraw, _) if self.waits => Next::Step(TurnStep::CheckTicket),
            (TurnStep::Withdraw, _) if is_lmdb => Next::Step(TurnStep::Wait),
            (TurnStep::Withdraw, _) => Next::Step(TurnStep::CheckOtherLocks),
            (TurnStep::CheckOtherLocks, true) => Next::End(Verdict::Busy),
            (TurnStep::CheckOtherLocks, false) | (TurnStep::CheckTicket, true) => {
                Next::Step(TurnStep::Wait)
            }
            (TurnStep::CheckTicket, false) => Next::End(Verdict::Refused),

            (TurnStep::Wait, true) if writes => Next::End(Verdict::Granted),
            (TurnStep::Wait, true) if self.waits => Next::Step(TurnStep::CheckTicketAgain),
            (TurnStep::Wait, true) => Next::Step(TurnStep::Release),
            (TurnStep::Wait, false) => Next::Step(TurnStep::Look),

            (TurnStep::CheckTicketAgain, true) => Next::Step(TurnStep::Downgrade),
            (TurnStep::Downgrade, true) => Next::End(Verdict::Granted),
            (TurnStep::CheckTicketAgain | TurnStep::Downgrade, false) => {
                Next::Step(TurnStep::Release)
            }
            (TurnStep::Release, _) if self.waits => Next::End(Verdict::Refused),
            (TurnStep::Release, _) => Next::End(Verdict::Busy),
        }
    }
}

#[cfg(test)]
mod tests;
