//! Keeps programs from changing a mount when a crash or a cut-off has made their changes wrong.
//!
//! **Barred sessions.** A loss undoes calls that have returned, and their programs still run. They would build on a lock directory
//! or a claimed job that they no longer have. A script does each step in another process, so the unit is the process session.
//!
//! **Late changes.** When a node is declared dead, a program on another node can take over the work of a program here. If the
//! program here is killed, its waiting calls and its mapped pages would still overwrite the new work. So the mount is *wary* for
//! a while after its return, and looks for a kill before each commit.
//!
//! Invariants:
//! - The disk reports commits and losses under one lock. So a session is barred before any commit that follows its loss.
//! - While the mount is calm, a change costs a free session one system call.
//! - Kernel threads and callers that the daemon cannot see always pass.
//!
//! Excludes: the reports that `fsync` and `close` give (`lost_files`).

mod bars;
mod call;
mod mappers;
mod pending;
mod report;

pub(super) use call::Source;
pub use report::{BarReason, BarredProgram, Lost, LostLock};

use super::caller::{Fate, SessionId, Thread, Ticks};
use super::kernel::Lifetime;
use super::outlive::ledger::{Fact, Ledger};
use bars::Bars;
use fs::Ino;
use mappers::{Mapper, Mappers};
use parking_lot::Mutex;
use pending::Pending;
use sld::{CommitMark, Disk};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

/// How often the tables are tidied.
const TEND: Duration = Duration::from_millis(250);
/// The mount stays wary for this many rounds of `TEND` in which the node can write. By then the kernel has written back all older
/// pages (`Invalidator::refresh`).
const WARY_ROUNDS: u32 = 20;
/// Above this many pairs of inode and session, the sessions that have ended are dropped.
const PENDING_MANY: usize = 1 << 17;

/// The fence of one mount.
#[derive(Debug)]
pub(crate) struct Fence {
    pending: Mutex<Pending>,
    bars: Mutex<Bars>,
    mappers: Mutex<Mappers>,
    /// How often this daemon has learnt that the node was declared dead.
    deaths: AtomicU64,
    /// The rounds for which the mount stays wary.
    wary: AtomicU32,
    ledger: Arc<Ledger>,
}

impl Fence {
    pub(super) fn new(ledger: &Arc<Ledger>) -> Fence {
        Fence {
            pending: Pending::new(ledger.clone()).into(),
            bars: Bars::new(ledger.clone()).into(),
            mappers: Mappers::new(ledger.clone()).into(),
            deaths: AtomicU64::new(0),
            wary: AtomicU32::new(0),
            ledger: ledger.clone(),
        }
    }

    /// Takes over the tables of the previous daemon. The changes that were pending there are lost.
    pub(super) fn restore(&self, facts: &[Fact]) {
        for &fact in facts {
            match fact {
                Fact::Barred { session, at } => self.bars.lock().add(SessionId(session), Ticks(at)),
                Fact::Mapper { node, handle, process } => self.mappers.lock().add(Mapper { node, handle, process }, 0),
                Fact::Author { session, at, .. } => {
                    self.bars.lock().add(SessionId(session), Ticks(at));
                    self.ledger.erase(fact);
                }
                _ => {}
            }
        }
    }

    /// All changes of an inode are durable.
    pub(super) fn saved(&self, ino: Ino) {
        self.pending.lock().saved(ino, CommitMark::ALL);
    }

    /// An inode and its names are durable, up to a mark.
    pub(super) fn synced(&self, ino: Ino, until: CommitMark) {
        self.pending.lock().synced(ino, until);
    }

    /// The pending changes of an inode are lost.
    pub(super) fn undone(&self, ino: Ino) {
        let mut pending = self.pending.lock();
        pending.authors(ino).into_iter().for_each(|(session, at)| self.bars.lock().add(session, at));
        pending.saved(ino, CommitMark::ALL);
    }

    /// Forgets the changes that are durable, although later ones keep their inodes unsaved.
    pub(super) fn confirm(&self, disk: &dyn Disk) {
        let inodes = self.pending.lock().inodes();
        for ino in inodes {
            let until = disk.saved_until(ino.object());
            self.pending.lock().saved(ino, until);
        }
    }

    /// The processes of the barred sessions.
    pub(super) fn barred(&self) -> Vec<BarredProgram> {
        let sessions = self.bars.lock().sessions();
        if sessions.is_empty() {
            return Vec::new();
        }
        let members = SessionId::members().unwrap_or_default().into_iter();
        let members = members.filter(|(session, process)| sessions.contains(session) && process.fate() != Fate::Gone);
        members
            .filter_map(|(session, process)| {
                Some(BarredProgram {
                    session: session.0,
                    pid: process.0,
                    name: process.program()?,
                    control_group: process.control_group(),
                    reason: BarReason::UndoneChange,
                    ino: None,
                    was_refused: true,
                })
            })
            .collect()
    }

    /// Lets all sessions change the mount again.
    pub(super) fn lift_bars(&self) {
        let mut bars = self.bars.lock();
        bars.sessions().into_iter().for_each(|session| bars.lift(session));
    }

    /// Whether a process has the id of a barred session. Lifts the bar if the id was used again. Can wait for the mount.
    fn has_leader(&self, session: SessionId) -> bool {
        session.leader_started().inspect(|started| self.bars.lock().leader_started(session, *started)).is_some()
    }

    /// Forgets the sessions that have ended. Can wait for the mount.
    fn drop_ended_sessions(&self) {
        let (seen, mut barred) = (Ticks::now(), self.bars.lock().sessions());
        barred.retain(|session| !self.has_leader(*session));
        if barred.is_empty() && self.pending.lock().len() <= PENDING_MANY {
            return;
        }
        let Some(members) = SessionId::members() else { return };
        let living: BTreeSet<SessionId> = members.into_iter().map(|(session, _)| session).collect();
        barred.into_iter().for_each(|session| self.bars.lock().searched(session, &living));
        let mut pending = self.pending.lock();
        if pending.len() > PENDING_MANY {
            pending.drop_sessions(&living, seen);
        }
    }

    /// The kernel gets pages of a file for a thread, through a handle that allows stores.
    pub(super) fn mapped(&self, node: u64, handle: u64, thread: Thread) {
        let is_new = self.mappers.lock().is_new(handle, thread);
        if is_new && let Some(Thread(process)) = thread.process() {
            self.mappers.lock().add(Mapper { node, handle, process }, self.deaths.load(SeqCst));
        }
    }

    /// A handle that allows stores is released.
    pub(super) fn released(&self, node: u64, handle: u64) {
        self.mappers.lock().released(node, handle);
    }

    /// Whether pages of a file may hold stores that a dead program made before this node was declared dead.
    fn has_dead_mapper(&self, ino: Ino) -> bool {
        let (mappers, deaths): (Vec<_>, _) = (self.mappers.lock().of(ino.0).collect(), self.deaths.load(SeqCst));
        let fates: Vec<(Fate, bool)> =
            mappers.iter().map(|(mapper, came)| (Thread(mapper.process).fate(), *came < deaths)).collect();
        // A process waits for its pages while it exits. Before Linux 6.16 it does not, if it has closed the file.
        fates.contains(&(Fate::Killed, true))
            || fates.contains(&(Fate::Gone, true)) && fates.iter().all(|(fate, _)| *fate != Fate::Alive)
    }

    /// The other nodes have declared this one dead, and have continued without it.
    pub(super) fn declared_dead(&self) {
        self.stay_wary();
        self.deaths.fetch_add(1, SeqCst);
    }

    fn stay_wary(&self) {
        self.wary.store(WARY_ROUNDS, SeqCst);
    }

    /// The number of deaths, unless the mount is wary.
    fn calm_since(&self) -> Option<u64> {
        let deaths = self.deaths.load(SeqCst);
        (self.wary.load(SeqCst) == 0).then_some(deaths)
    }

    /// Counts a round in which this node can write.
    fn calm_down(&self) {
        if self.wary.fetch_update(SeqCst, SeqCst, |rounds| rounds.checked_sub(1)).is_err() {
            let all = self.mappers.lock().all();
            all.into_iter()
                .filter(|mapper| !Thread(mapper.process).exists())
                .for_each(|mapper| self.mappers.lock().remove(mapper));
        }
    }

    /// Keeps the tables short. Never returns. `stuck`: how long this node has been unable to write.
    pub(super) async fn tend(self: Arc<Self>, disk: Arc<dyn Disk>, stuck: Lifetime) {
        let mut search: Option<tokio::task::JoinHandle<()>> = None;
        loop {
            tokio::time::sleep(TEND).await;
            self.confirm(&*disk);
            if stuck().is_zero() {
                self.calm_down();
            }
            let has_bars = !self.bars.lock().sessions().is_empty();
            if (has_bars || self.pending.lock().len() > PENDING_MANY) && search.as_ref().is_none_or(|search| search.is_finished())
            {
                let fence = self.clone();
                search = Some(tokio::task::spawn_blocking(move || fence.drop_ended_sessions()));
            }
        }
    }
}

#[cfg(test)]
mod tests;
