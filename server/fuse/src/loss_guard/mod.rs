//! Keeps programs from building on what a crash or a cut-off has taken from them.
//!
//! **Losses.** A loss undoes calls that have returned, and their programs still run. They would
//! read old data back, or rely on a lock directory that they no longer have. So `pending` notes who
//! knows of each call until that is durable. A loss moves these notes into the mount's table
//! (`losses`), which decides about each further call.
//!
//! **Late changes.** When a node is declared dead, a program on another node can take over the work
//! of a program here. If the program here is killed, its waiting calls and its mapped pages would
//! still overwrite the new work. So the mount is *wary* for a while after its return, and looks for
//! a kill before each commit. Pages that a living program shares must go only if another node has
//! changed their file.
//!
//! Invariants:
//! - The disk reports commits and losses under one lock. So the table has a loss before any commit
//!   that follows it.
//! - While the mount is calm, a change, an open or a lock costs a known thread one system call.
//! - A loss never blocks kernel threads, or callers that the daemon cannot see.
//! - A caller that the daemon only fails to identify slips past no block. It waits, and is refused
//!   if the wait does not help.
//!
//! Excludes: how `fsync`, `close` and `rename` give their reports (`lost_files`).

mod call;
mod groups;
mod losses;
mod mappers;
mod old_mappings;
mod pending;
mod report;
mod survey;

pub(super) use call::Source;
pub(super) use pending::Pending;
pub use report::{BlockReason, BlockedProgram, Lost, LostLock};
pub(super) use survey::still_open;

use crate::caller::{Actor, Actors, Fate, IsService, Program, Thread, Ticks};
use crate::kernel::Lifetime;
use crate::mount_state::{Fact, MountState, Numbers, WritebackFailure};
use fs::{Ino, Time};
use fuser::FileHandle;
use losses::Losses;
use mappers::{Mapper, Mappers};
use parking_lot::{Mutex, MutexGuard};
use sld::{CommitMark, Disk, FlushTarget, ObjectId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

/// How often the tables are tidied.
const TEND: Duration = Duration::from_millis(250);
/// Every so many rounds of `TEND` the loss guard looks at the processes.
const SURVEY_ROUNDS: u64 = 4;
/// The mount stays wary for this many rounds of `TEND` in which the node can write. By then the
/// kernel has written back all older pages (`Invalidator::refresh`).
const WARY_ROUNDS: u32 = 20;

pub(super) fn inodes(objects: &[ObjectId]) -> impl Iterator<Item = Ino> {
    objects.iter().filter_map(|object| {
        if let ObjectId::Inode(ino) = object {
            Some(Ino(*ino))
        } else {
            None
        }
    })
}

/// The loss guard of one mount. It names a file by its inode, which is also its node.
#[derive(Debug)]
pub(crate) struct LossGuard {
    pending: Arc<Mutex<Pending>>,
    losses: Mutex<Losses>,
    /// Whether the table has ever had a spoiled handle. Until then, reads need not lock it.
    has_spoiled: AtomicBool,
    mappers: Mutex<Mappers>,
    actors: Actors,
    numbers: Numbers,
    elders: Arc<tokio::sync::Mutex<survey::Elders>>,
    /// How often this daemon has learnt that the node was declared dead.
    deaths: AtomicU64,
    /// The rounds for which the mount stays wary.
    wary: AtomicU32,
}

impl LossGuard {
    pub(super) fn new(
        mount_state: &Arc<MountState>,
        pending: &Arc<Mutex<Pending>>,
        is_service: IsService,
    ) -> LossGuard {
        pending.lock().add_mount_state(mount_state);
        LossGuard {
            pending: pending.clone(),
            losses: Losses::new(mount_state).into(),
            has_spoiled: AtomicBool::new(false),
            mappers: Mappers::new(mount_state.clone()).into(),
            actors: Actors::new(is_service),
            numbers: mount_state.numbers().clone(),
            elders: Arc::default(),
            deaths: AtomicU64::new(0),
            wary: AtomicU32::new(0),
        }
    }

    pub(crate) fn losses(&self) -> MutexGuard<'_, Losses> {
        self.losses.lock()
    }

    /// Makes a change of the table that can spoil handles.
    fn spoiling<T>(&self, change: impl FnOnce(&mut Losses) -> T) -> T {
        let mut losses = self.losses();
        let result = change(&mut losses);
        self.has_spoiled.fetch_or(losses.has_spoiled(), SeqCst);
        result
    }

    pub(crate) async fn actor(&self, thread: Thread) -> Arc<Actor> {
        let must_know = || self.calm_since().is_none() || self.losses().has_blocks();
        self.actors.of(thread, must_know).await
    }

    /// Takes over the tables of the previous daemon.
    pub(super) fn restore(&self, facts: &[Fact]) {
        self.spoiling(|losses| losses.restore(facts));
        for &fact in facts {
            match fact {
                Fact::Mapper {
                    node,
                    handle,
                    process,
                } => {
                    let mapper = Mapper {
                        node,
                        handle,
                        process,
                    };
                    self.mappers.lock().add(mapper, 0);
                }
                Fact::Stamp { node, changed } => self.mappers.lock().stamps.insert(node, changed),
                _ => {}
            }
        }
    }

    /// The calls with these facts of [`Pending`] were lost at this time. Returns the files that
    /// have lost contents.
    pub(super) fn undo(&self, facts: &[Fact], at: Ticks) -> BTreeSet<Ino> {
        self.spoiling(|losses| losses.add(facts, at))
    }

    /// The disk is about to report the loss of the calls that the previous daemon had not made
    /// durable.
    pub(super) fn inherit_loss(&self, facts: &[Fact]) {
        let inodes = facts.iter().filter_map(|fact| fact.unsaved()).map(Ino);
        self.pending
            .lock()
            .begin_loss(inodes, &facts.iter().copied().collect());
    }

    /// The mount has refused pages of a file. Returns whether that is a new loss.
    pub(super) fn drop_pages(&self, ino: Ino, generation: u64) -> bool {
        self.spoiling(|losses| losses.spoil(&[(ino, generation)].into(), Ticks::now()))
    }

    /// A file could not take its mapped pages. Returns whether that is a new loss.
    pub(super) fn fail_writeback(
        &self,
        ino: Ino,
        generation: u64,
        failure: WritebackFailure,
    ) -> bool {
        self.spoiling(|losses| losses.fail_writeback(ino, generation, failure, Ticks::now()))
    }

    /// A file has lost its last name. A container that fills and removes files on a full volume
    /// would otherwise collect affected programs for as long as it runs.
    pub(super) fn removed(&self, ino: Ino) {
        if !self.has_spoiled.load(SeqCst) {
            return;
        }

        let mut losses = self.losses();
        if losses.writeback_failure(ino).is_some() {
            losses.emptied(ino);
        }
    }

    /// This node has lost all locks on these files. `held` has the handles that had one, each with
    /// the process that took it.
    pub(super) fn lose_locks(&self, files: &BTreeSet<Ino>, held: &[(FileHandle, LostLock)]) {
        self.spoiling(|losses| {
            losses.spoil_handles(|ino, _| files.contains(&ino));
            for (handle, lock) in held {
                let session = Thread(lock.pid).session();
                let program = session.map_or(Program::UNKNOWN, Program::from);
                losses.lose_lock(handle.0, program);
            }
        });
    }

    /// See [`Losses::outdate_program`].
    pub(super) fn outdate_program(&self, ino: Ino, handle: FileHandle) -> bool {
        self.spoiling(|losses| losses.outdate_program(ino, handle.0))
    }

    /// The processes that may store into the pages of a file, each with its handle.
    pub(super) fn mappers_of(&self, ino: Ino) -> Vec<(FileHandle, u32)> {
        let mappers = self.mappers.lock();
        let all = mappers.of(ino.0).map(|(mapper, _)| mapper);
        Vec::from_iter(all.map(|mapper| (FileHandle(mapper.handle), mapper.process)))
    }

    /// Makes all handles fail that are open now.
    pub(super) fn spoil_all(&self) {
        self.spoiling(|losses| losses.spoil_handles(|_, _| true));
    }

    /// Makes all handles fail that can write, because the file system has reverted.
    pub(super) fn abandon_writers(&self) {
        self.spoiling(Losses::abandon_writers);
    }

    /// The spoiled handles of a file. A look at them does not count as a refusal.
    pub(crate) fn spoiled_of(&self, node: u64) -> Vec<FileHandle> {
        let losses = self.losses();
        losses
            .spoiled_of(Ino(node))
            .map(|(handle, _)| FileHandle(handle))
            .collect()
    }

    /// A file's handles up to the number `last` belong to a generation that is gone.
    pub(super) fn retire(&self, ino: Ino, last: u64) {
        self.spoiling(|losses| losses.retire(ino, last));
    }

    /// Unblocks all programs, and lets them open all files.
    pub(super) fn acknowledge(&self) {
        self.losses().acknowledge();
    }

    /// Whether all calls through a handle must fail.
    pub(crate) fn is_spoiled(&self, node: u64, handle: FileHandle) -> bool {
        self.has_spoiled.load(SeqCst) && self.losses().refuses_handle(Ino(node), handle.0)
    }

    /// Whether a file has such handles.
    pub(crate) fn has_spoiled(&self, node: u64) -> bool {
        self.has_spoiled.load(SeqCst) && self.losses().spoiled_of(Ino(node)).next().is_some()
    }

    /// Whether an actor may open a file for reading.
    pub(crate) async fn may_read(
        self: &Arc<Self>,
        actor: &Actor,
        ino: Ino,
        generation: u64,
    ) -> bool {
        if self.refuses_sharing(actor, ino).await {
            return false;
        }
        if self.losses().in_the_way(actor, ino, generation).is_empty() {
            return true;
        }
        Box::pin(self.look()).await;
        !self.losses().refuses_open(actor, ino, generation)
    }

    pub(super) fn opened(&self, ino: Ino, handle: FileHandle, actor: &Actor) {
        let mut losses = self.losses();
        losses.opened(ino, handle.0, actor.program);
        losses.groups.meet(actor);
    }

    pub(super) fn released(&self, node: u64, handle: FileHandle) {
        // A loss must find the reader in one of the two tables.
        let mut pending = self.pending.lock();
        let reader = self.losses().released(handle.0);
        if let Some(reader) = reader {
            pending.read(Ino(node), reader);
        }
        drop(pending);
        self.mappers.lock().released(node, handle.0);
    }

    /// An inode and its names are durable, up to a mark.
    pub(super) fn synced(&self, ino: Ino, until: CommitMark) {
        self.pending.lock().synced(ino, until);
    }

    /// Forgets the changes that are durable, although later ones keep their inodes unsaved.
    pub(super) fn confirm(&self, disk: &dyn Disk) {
        let inodes = self.pending.lock().inodes();
        for ino in inodes {
            let until = disk.saved_until(ino.object());
            self.pending.lock().saved(ino, until);
        }
    }

    /// The inodes that calls have changed, on any mount of this node, and that are not durable.
    pub(super) fn unsaved_inodes(&self) -> Vec<Ino> {
        self.pending.lock().inodes()
    }

    /// Waits until the loss guard can note another call.
    pub(super) async fn make_space(&self, disk: &dyn Disk) {
        if self.pending.lock().is_full() {
            // The programs whose data is lost get the error.
            let _ = disk.flush_quietly(&[FlushTarget::All]).await;
            self.confirm(disk);
        }
    }

    /// The kernel gets pages of a file for a thread, through a handle that allows stores. Returns
    /// whether the thread is new.
    pub(super) fn mapped(&self, node: u64, handle: u64, thread: Thread) -> bool {
        let is_new = self.mappers.lock().is_new(handle, thread);
        // If the process is unknown, its thread shows a kill just as well.
        if is_new && let Some(Thread(process)) = thread.process().unwrap_or(Some(thread)) {
            let mapper = Mapper {
                node,
                handle,
                process,
            };
            self.mappers.lock().add(mapper, self.deaths.load(SeqCst));
        }
        is_new
    }

    pub(super) fn has_mappers(&self, ino: Ino) -> bool {
        self.mappers.lock().of(ino.0).next().is_some()
    }

    /// A living process that may store into the pages of a file.
    pub(super) fn living_mapper(&self, ino: Ino) -> Option<Thread> {
        let mappers = Vec::from_iter(self.mappers.lock().of(ino.0));
        let mut processes = mappers.iter().map(|(mapper, _)| Thread(mapper.process));
        processes.find(|process| process.fate().may_live())
    }

    pub(super) fn has_living_mapper(&self, ino: Ino) -> bool {
        self.living_mapper(ino).is_some()
    }

    /// Takes a mapped file's time of change, before or after a change by this node. The first time
    /// after a death shows whether another node has changed the file meanwhile.
    pub(super) fn stamp(&self, ino: Ino, changed: Time) {
        let mut mappers = self.mappers.lock();
        let changed = (changed.seconds, changed.nanos);
        let deaths = self.deaths.load(SeqCst);
        if mappers.of(ino.0).next().is_none() {
            return;
        }

        if mappers
            .verdicts
            .get(&ino.0)
            .is_none_or(|(death, _)| *death < deaths)
        {
            let is_unchanged = mappers.stamps.get(&ino.0) == Some(&changed);
            mappers.verdicts.insert(ino.0, (deaths, is_unchanged));
        }

        // If the daemon crashes while it drops pages, the next one must drop the rest.
        let (_, is_unchanged) = mappers.verdicts[&ino.0];
        if is_unchanged || self.calm_since().is_some() || !mappers.stamps.contains_key(&ino.0) {
            // Two requests can overtake each other.
            let newest = mappers
                .stamps
                .get(&ino.0)
                .map_or(changed, |before| changed.max(*before));
            mappers.stamps.insert(ino.0, newest);
        }
    }

    /// Whether a living program needs the pages of a file, and no other node has changed it since
    /// this one was declared dead.
    fn are_pages_spared(&self, ino: Ino) -> bool {
        let is_unchanged =
            self.mappers.lock().verdicts.get(&ino.0) == Some(&(self.deaths.load(SeqCst), true));
        is_unchanged && self.has_living_mapper(ino)
    }

    /// Whether pages of a file may hold stores that a dead program made before this node was
    /// declared dead.
    fn has_dead_mapper(&self, ino: Ino) -> bool {
        let table = self.mappers.lock();
        let mappers: Vec<_> = table.of(ino.0).collect();
        let deaths = self.deaths.load(SeqCst);
        drop(table);

        let fates: Vec<(Fate, bool)> = mappers
            .iter()
            .map(|(mapper, came)| (Thread(mapper.process).fate(), *came < deaths))
            .collect();

        // A process waits for its pages while it exits. Before Linux 6.16 it does not, if it has
        // closed the file.
        fates.contains(&(Fate::Killed, true))
            || fates.contains(&(Fate::Gone, true)) && fates.iter().all(|(fate, _)| !fate.may_live())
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

    /// Counts a round in which this node can write. Returns whether the mount was still wary.
    fn count_down_wary_rounds(&self) -> bool {
        let one_less = |rounds: u32| rounds.checked_sub(1);
        self.wary.try_update(SeqCst, SeqCst, one_less).is_ok()
    }

    fn forget_exited_mappers(&self) {
        let all = self.mappers.lock().all();
        for mapper in all {
            if !Thread(mapper.process).exists() {
                self.mappers.lock().remove(mapper);
            }
        }
    }

    /// Ends a round in which this node can write. A wary mount keeps its exited mappers, because
    /// their pages may still come.
    fn end_writable_round(&self) {
        let was_wary = self.count_down_wary_rounds();
        if !was_wary {
            self.forget_exited_mappers();
        }
    }

    /// Keeps the tables short. Never returns. `stuck`: how long this node has been unable to write.
    pub(super) async fn tend(self: Arc<Self>, disk: Arc<dyn Disk>, stuck: Lifetime) {
        let mut survey: Option<tokio::task::JoinHandle<()>> = None;
        for round in 1..u64::MAX {
            tokio::time::sleep(TEND).await;
            self.confirm(&*disk);
            if stuck().is_zero() {
                self.end_writable_round();
            }

            if round % SURVEY_ROUNDS == 0 {
                self.actors.forget();
                if self.losses().has_subjects()
                    && survey
                        .as_ref()
                        .is_none_or(tokio::task::JoinHandle::is_finished)
                {
                    let loss_guard = self.clone();
                    survey = Some(tokio::spawn(async move { loss_guard.survey().await }));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
