//! Lets the nodes take turns at a database in shared memory: SQLite in WAL mode, or LMDB.
//!
//! Each user of these libraries keeps a read lock on one byte, the *switch byte*, after SQLite's
//! "dead man switch". A program that finds the byte free rebuilds the shared memory from the
//! durable files. Every other program trusts that memory.
//!
//! Invariants:
//! - All programs that hold a database's switch byte use one mount. So they share real memory, and
//!   they die together.
//! - SQLite waits for its turn only while it has no lock on the shared memory.
//! - The next daemon can repeat a call from its start. The call may have left an unnoted lock.
//!
//! This file runs the steps of `rule`. Excludes: all other locks (`locks`).

mod rule;

pub(crate) use rule::Verdict;

use super::{Applicant, refusal};
use crate::handles::library::Library;
use crate::handles::turns::{Turns, Waited};
use crate::requests::context::Context;
use crate::requests::translate::errno;
use fuser::Errno;
use rule::{Call, Next, TurnStep};
use sld::calls::{Cause, waiting_for};
use sld::locks::{LockAnswer, LockKind, LockSpace, Wait};
use sld::{LockUse, Locks, PolledLock};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{sleep, sleep_until};

/// How long a call waits in the master's queue. That ends the holder's loan of the file's locks,
/// and slows each of its transactions. So the call polls afterwards.
const QUEUED_MAX: Duration = Duration::from_secs(10);
/// The pause between two such polls.
const POLL: Duration = Duration::from_secs(1);

/// A call that may concern a switch byte.
pub(crate) struct Turn<'a> {
    cx: &'a Context,
    locks: &'a Locks,
    applicant: &'a Applicant<'a>,
    call: Call,
    /// The program's wait until now. It can have begun in a call that a signal has ended.
    waited: Option<Waited>,
}

impl<'a> Turn<'a> {
    /// `None` if the rule leaves the call alone, whatever its file is.
    pub(crate) fn of(
        cx: &'a Context,
        locks: &'a Locks,
        applicant: &'a Applicant<'a>,
        kind: LockKind,
    ) -> Option<Turn<'a>> {
        let library = Library::with_switch(applicant.call.range)?;
        let waits = applicant.call.waits;
        if applicant.call.space != LockSpace::Record || (kind == LockKind::Write && waits) {
            return None;
        }

        Some(Turn {
            cx,
            locks,
            applicant,
            call: Call {
                library,
                kind,
                waits,
            },
            waited: cx
                .handles
                .turns
                .resume(applicant.file_and_owner(), applicant.handle),
        })
    }

    /// Runs the rule. The caller must note the lock that the verdict leaves to the owner.
    pub(crate) async fn take(mut self) -> Result<Verdict, Errno> {
        let epoch = self.locks.epoch();
        let verdict = self.run_steps().await;

        if verdict == Ok(Verdict::BusyWithTicket) {
            self.table().give_ticket(self.applicant.handle, epoch);
        }
        let next_wait = match verdict {
            Err(error) if error == Errno::EINTR => self.waited,
            // The holder has left, so the next wait begins in the queue again.
            Ok(Verdict::Busy) => self.waited.map(|_| Waited::begin(self.applicant.handle)),
            _ => None,
        };
        if let Some(waited) = next_wait {
            self.table()
                .suspend(self.applicant.file_and_owner(), waited);
        }
        verdict
    }

    async fn run_steps(&mut self) -> Result<Verdict, Errno> {
        let mut step = self.call.first_step();
        loop {
            let answer = self.answer(step).await;
            if answer.is_err() && matches!(step, TurnStep::IdentifyAgain | TurnStep::Downgrade) {
                // These steps begin with a lock that the program knows nothing of.
                self.unlock().await?;
            }
            match self.call.after(step, answer?) {
                Next::Step(next) => step = next,
                Next::End(verdict) => return Ok(verdict),
            }
        }
    }

    async fn answer(&mut self, step: TurnStep) -> Result<bool, Errno> {
        match step {
            TurnStep::TryWrite => self.lock(LockKind::Write, false).await,
            TurnStep::Read => self.lock(LockKind::Read, self.call.waits_to_read()).await,
            TurnStep::Downgrade => self.lock(LockKind::Read, false).await,
            TurnStep::Look | TurnStep::LookAgain => Ok(self.mount_has_byte()),
            TurnStep::Identify | TurnStep::IdentifyAgain => self.is_database().await,
            TurnStep::CheckOtherLocks => Ok(self.owner_has_locks()),
            TurnStep::CheckTicket | TurnStep::CheckTicketAgain => {
                Ok(self.table().ticket(self.applicant.handle) == Some(self.locks.epoch()))
            }
            TurnStep::Withdraw | TurnStep::Release => self.unlock().await.map(|()| true),
            TurnStep::Wait => self.wait().await,
        }
    }

    /// The file can be out of reach, and nothing else ends the lock call of a killed program.
    async fn is_database(&self) -> Result<bool, Errno> {
        let ino = self.cx.ino(self.applicant.node);
        tokio::select! {
            biased;
            owns = self.call.library.owns(&self.cx.fs, ino) => owns.map_err(|error| errno(&error)),
            () = self.applicant.thread.killed() => Err(Errno::EINTR),
        }
    }

    fn table(&self) -> &'a Turns {
        &self.cx.handles.turns
    }

    fn mount_has_byte(&self) -> bool {
        self.table()
            .is_held(self.applicant.node.0, self.call.library)
    }

    fn owner_has_locks(&self) -> bool {
        let Applicant { target, owner, .. } = *self.applicant;
        self.locks.holds(target, owner.0).is_some()
    }

    /// Returns whether the master has granted the lock.
    async fn lock(&self, kind: LockKind, waits: bool) -> Result<bool, Errno> {
        let taking = self
            .cx
            .take_lock(self.locks, self.applicant, kind, waits, self.signalled());
        match taking.await {
            Err(error) if error == Errno::EAGAIN => Ok(false),
            taken => taken.map(|()| true),
        }
    }

    async fn unlock(&self) -> Result<(), Errno> {
        let Applicant {
            target,
            owner,
            call,
            ..
        } = *self.applicant;
        let unlocked = self.locks.unlock(target, owner.0, call.range).await;
        unlocked.map_err(|_| Errno::EIO)
    }

    /// Returns when a signal must end the call.
    async fn signalled(&self) {
        self.cx.signalled(self.applicant).await;
        if self.waited.is_some_and(Waited::defers_signals) {
            self.applicant.thread.urgently_interrupted().await;
        }
    }

    /// Returns true with the write lock, or false when another program of the mount has the byte.
    async fn wait(&mut self) -> Result<bool, Errno> {
        let handle = self.applicant.handle;
        let waited = *self.waited.get_or_insert_with(|| Waited::begin(handle));
        let waiting = pin!(async {
            match self.queue(waited).await? {
                Some(has_lock) => Ok(has_lock),
                None => self.poll(waited).await,
            }
        });

        let waiting = waiting_for(Cause::Lock, waiting);
        self.cx
            .quiescer
            .wait_outside(self.applicant.request, waiting)
            .await
    }

    /// Returns the result of a wait that ends without the lock.
    async fn called_off(&self) -> Result<bool, Errno> {
        tokio::select! {
            biased;
            () = self.table().until_held(self.applicant.node.0, self.call.library) => Ok(false),
            () = self.signalled() => Err(Errno::EINTR),
        }
    }

    /// Waits in the master's queue. `None` if the time for that is over, or the queue is full.
    async fn queue(&self, waited: Waited) -> Result<Option<bool>, Errno> {
        if waited.since.elapsed() >= QUEUED_MAX {
            return Ok(None);
        }

        let mut ending = None;
        let cancelled = async {
            tokio::select! {
                biased;
                result = self.called_off() => ending = Some(result),
                () = sleep_until(waited.since + QUEUED_MAX) => {}
            }
        };
        let asking =
            self.applicant
                .ask(self.locks, LockKind::Write, Wait::UnlessDeadlock, cancelled);
        let answer = asking.await?;
        match answer {
            LockAnswer::Done => Ok(Some(true)),
            LockAnswer::Deadlock => Err(Errno::EDEADLK),
            _ => ending.transpose(),
        }
    }

    /// Asks the master again and again. Meanwhile `pulsar status` shows the wait.
    async fn poll(&self, waited: Waited) -> Result<bool, Errno> {
        let listing = self.locks.begin_polling();
        loop {
            let asking =
                self.applicant
                    .ask(self.locks, LockKind::Write, Wait::No, self.signalled());
            let held = match asking.await? {
                LockAnswer::Done => return Ok(true),
                LockAnswer::Conflict(held) => held,
                other => return Err(refusal(&other)),
            };
            listing.show(PolledLock {
                wanted: LockUse {
                    target: self.applicant.target,
                    range: self.applicant.call.range,
                    kind: LockKind::Write,
                    pid: self.applicant.call.pid,
                    waits: true,
                    age: waited.since.elapsed(),
                },
                holder: held.owner.node,
            });

            tokio::select! {
                biased;
                result = self.called_off() => return result,
                () = sleep(POLL) => {}
            }
        }
    }
}
