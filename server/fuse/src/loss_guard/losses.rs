//! The losses of one mount, and the calls that they refuse. A crash, a cut-off and a refused page
//! all end here.
//!
//! These calls get `EIO` after each kind of loss:
//! - The contents of a file:
//!   - The handles that could read it fail until they are closed.
//!   - Its *affected programs* are those that have written or could have read the lost data. They
//!     cannot open it for reading until they end, or the file is emptied.
//!   - Other programs could share memory with an affected program. They cannot open it for reading
//!     until the handles that could also write are closed.
//! - Mapped pages that their file could not take: as for its contents. But its programs need no
//!   restart, because they only have to remove that file. So no report calls them blocked.
//! - A lock: all handles of the file fail, and so does each change by the lock's program, until the
//!   handle is closed. On a dead mount, only `/proc` shows that. Meanwhile other programs cannot
//!   open the files for reading that it has mapped (`old_mappings`), or store into those that it
//!   could map.
//! - The lineage, by a revert: all handles that can write fail until they are closed. Their
//!   mappings keep other programs away as after a lost lock, and no acknowledgement ends that.
//! - Any finished call:
//!   - Each change by its session fails, until `BLOCKED_TIME` after the first refusal.
//!   - Each process of that session that lived at the loss gets at least one error.
//! - Any change of an inode: the next `fsync` fails, and so does that of each handle that could
//!   write. That ends when it has got the error, or the service that lost the contents has started
//!   afresh.
//!
//! Invariants:
//! - Only an acknowledgement ends a refusal earlier. It leaves the handles spoiled, and the reports
//!   of `fsync` due.
//! - The mount state mirrors the table, except for the refusals so far. So a new daemon gives a
//!   session its `BLOCKED_TIME` again.
//! - Open handles and running processes limit the entries. The disk limits the reports, and
//!   `AFFECTED_MAX` the affected programs.
//!
//! Excludes: the clock and `/proc`. The caller passes in what they say.

use super::BlockReason;
use super::groups::RefusedGroups;
use crate::caller::{Actor, Program, Recognition, SessionId, Ticks};
use crate::handles;
use crate::mount_state::{
    Fact, Mirrored, MountState, Report, Seen, StrandedLock, WritebackFailure,
};
use foldhash::HashMap;
use fs::Ino;
use fuser::FileHandle;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A script that checks its calls stops within this time, and a server that ignores errors
/// continues after it.
pub(super) const BLOCKED_TIME: Ticks = Ticks(1000);
/// Above this many pairs of file and affected program, a further affected program can open no file
/// for reading.
const AFFECTED_MAX: usize = 1 << 17;
/// Stands for all files, or for one that nobody knows.
const ANY: Ino = Ino(0);

/// A program or a process whose calls the mount refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Program(Program),
    Process(u32),
}

/// Those who would get a refusal, each with an inode and with whether it has got one.
type Subjects = BTreeMap<(Subject, BlockReason), (Option<Ino>, bool)>;

#[derive(Debug)]
pub(crate) struct Losses {
    /// By handle: its file, and the program that has opened it, or has last taken a lock through
    /// it.
    open: HashMap<u64, (Ino, Program)>,
    /// The handles that fail, each with whether it keeps others from opening its file.
    spoiled: Mirrored<(Ino, u64), bool>,
    /// The handles from before a revert that allow stores into mappings.
    abandoned: Mirrored<(Ino, u64), ()>,
    /// Each with the time of the loss, and the file's generation or 0.
    affected: Mirrored<(Ino, Program), (Ticks, u64)>,
    /// The files whose last loss is a failed write-back of mapped pages, for as long as they have
    /// a spoiled handle, an affected program or a report.
    writeback_failures: Mirrored<Ino, WritebackFailure>,
    /// The programs that have lost the locks of these handles.
    locks: Mirrored<(Program, u64), Ino>,
    /// The locks that programs have lost with an earlier mount.
    stranded: Mirrored<StrandedLock, ()>,
    /// Each with the time of the loss, and an inode that it had changed.
    sessions: Mirrored<SessionId, (Ticks, Ino)>,
    /// When each of these sessions got its first error, and which of its processes have got one.
    errors: BTreeMap<SessionId, (Ticks, BTreeSet<u32>)>,
    /// The processes that have got no error while their session was blocked.
    processes: Mirrored<u32, (Ticks, Ino)>,
    /// The programs whose lost locks or spoiled files have refused a call.
    refused: BTreeSet<(BlockReason, Program)>,
    pub(crate) groups: RefusedGroups,
    /// The services whose affected programs of a file have all ended, while the file's report is
    /// due.
    afresh: BTreeSet<(Ino, Program)>,
    /// The services whose synchronous write has failed in a crash, until the file's report is due.
    /// They do not count as affected.
    interrupted: BTreeSet<(Ino, Program)>,
    /// The inodes whose loss no `fsync` has reported.
    pub(crate) reports: Mirrored<Ino, Report>,
    /// The handles whose `fsync` must report a loss.
    pub(crate) owed: Mirrored<u64, ()>,
    /// Whether an administrator has acknowledged all losses so far.
    pub(crate) are_acknowledged: bool,
    mount_state: Arc<MountState>,
}

impl Losses {
    pub(super) fn new(mount_state: &Arc<MountState>) -> Losses {
        Losses {
            open: HashMap::default(),
            spoiled: Mirrored::new(mount_state, |(ino, handle), is_shared| Fact::Spoiled {
                node: ino.0,
                handle,
                is_shared,
            }),
            abandoned: Mirrored::new(mount_state, |(ino, handle), ()| Fact::Abandoned {
                ino,
                handle,
            }),
            affected: Mirrored::new(mount_state, |(ino, program), (at, generation)| {
                Fact::Affected {
                    ino,
                    generation,
                    program,
                    at,
                }
            }),
            writeback_failures: Mirrored::new(mount_state, |ino, failure| Fact::FailedWriteback {
                ino,
                failure,
            }),
            locks: Mirrored::new(mount_state, |(program, handle), ino| Fact::LostLock {
                ino,
                handle,
                program,
            }),
            stranded: Mirrored::new(mount_state, |lock, ()| Fact::StrandedLock(lock)),
            sessions: Mirrored::new(mount_state, |session, (at, ino)| Fact::Blocked {
                session: session.0,
                at: at.0,
                ino,
            }),
            errors: BTreeMap::new(),
            processes: Mirrored::new(mount_state, |process, (at, ino)| Fact::Untold {
                process,
                at,
                ino,
            }),
            refused: BTreeSet::new(),
            groups: RefusedGroups::default(),
            afresh: BTreeSet::new(),
            interrupted: BTreeSet::new(),
            reports: Mirrored::new(mount_state, |ino, report| Fact::Unreported {
                ino: ino.0,
                report,
            }),
            owed: Mirrored::new(mount_state, |handle, ()| Fact::Owes { handle }),
            are_acknowledged: false,
            mount_state: mount_state.clone(),
        }
    }

    /// Takes over the table of the previous daemon. A crash can leave facts about a handle that has
    /// ended.
    pub(super) fn restore(&mut self, facts: &[Fact]) {
        for &fact in facts {
            if let Fact::Open { handle, node } = fact {
                self.open.insert(handle, (Ino(node), Program::UNKNOWN));
            }
        }

        for &fact in facts {
            match fact {
                Fact::Holder { handle, .. }
                | Fact::Spoiled { handle, .. }
                | Fact::Abandoned { handle, .. }
                | Fact::LostLock { handle, .. }
                    if !self.open.contains_key(&handle) =>
                {
                    self.mount_state.erase(fact);
                }
                Fact::Holder { handle, program } => self.hold(handle, program),
                Fact::Spoiled {
                    node,
                    handle,
                    is_shared,
                } => self.spoiled.insert((Ino(node), handle), is_shared),
                Fact::Affected {
                    ino,
                    generation,
                    program,
                    at,
                } => self.affected.insert((ino, program), (at, generation)),
                Fact::LostLock {
                    ino,
                    handle,
                    program,
                } => self.locks.insert((program, handle), ino),
                Fact::Abandoned { ino, handle } => self.abandoned.insert((ino, handle), ()),
                Fact::FailedWriteback { ino, failure } => {
                    self.writeback_failures.insert(ino, failure)
                }
                Fact::StrandedLock(lock) => self.strand(lock),
                Fact::Blocked { session, at, ino } => {
                    self.sessions.insert(SessionId(session), (Ticks(at), ino))
                }
                Fact::Untold { process, at, ino } => self.processes.insert(process, (at, ino)),
                Fact::Unreported { ino, report } => self.reports.insert(Ino(ino), report),
                Fact::Owes { handle } => self.owed.insert(handle, ()),
                _ => {}
            }
        }
    }

    pub(super) fn opened(&mut self, ino: Ino, handle: u64, program: Program) {
        self.open.insert(handle, (ino, program));
        self.mount_state.note(Fact::Holder { handle, program });
    }

    /// A program takes a lock through a handle.
    pub(crate) fn hold(&mut self, handle: u64, program: Program) {
        if let Some((_, holder)) = self
            .open
            .get_mut(&handle)
            .filter(|(_, holder)| *holder != program)
        {
            self.mount_state.note(Fact::Holder { handle, program });
            self.mount_state.erase(Fact::Holder {
                handle,
                program: std::mem::replace(holder, program),
            });
        }
    }

    /// Returns the handle's program, if it could read.
    pub(super) fn released(&mut self, handle: u64) -> Option<Program> {
        let (ino, program) = self.open.remove(&handle)?;
        self.mount_state.erase(Fact::Holder { handle, program });
        self.locks.remove(&(program, handle));
        self.owed.remove(&handle);
        self.abandoned.remove(&(ino, handle));
        (self.spoiled.remove(&(ino, handle)).is_none() && handles::reads(FileHandle(handle)))
            .then_some(program)
    }

    fn handles(&self, is_wanted: impl Fn(Ino, FileHandle) -> bool) -> Vec<(Ino, u64, Program)> {
        let all = self
            .open
            .iter()
            .map(|(handle, (ino, program))| (*ino, *handle, *program));
        all.filter(|(ino, handle, _)| is_wanted(*ino, FileHandle(*handle)))
            .collect()
    }

    /// The calls with these facts of `Pending` were lost at this time. Returns the files that have
    /// lost contents.
    pub(super) fn add(&mut self, facts: &[Fact], at: Ticks) -> BTreeSet<Ino> {
        let mut unsaved = BTreeSet::new();
        let mut files = BTreeMap::new();
        for &fact in facts {
            match fact {
                Fact::Unsaved { ino } | Fact::UnsavedByDriver { ino } => {
                    unsaved.insert(Ino(ino));
                }
                Fact::Author { ino, session, .. } => {
                    self.sessions.insert(SessionId(session), (at, Ino(ino)));
                    self.errors.remove(&SessionId(session));
                }
                Fact::Seen(Seen {
                    ino,
                    generation,
                    program,
                    is_replaced,
                }) => {
                    self.add_affected(ino, generation, program, at);
                    if !is_replaced {
                        files.insert(ino, generation);
                    }
                }
                _ => {}
            }
        }

        for &fact in facts {
            if let Fact::Failed { handle } = fact
                && let Some(&(ino, program)) = self.open.get(&handle)
                && handles::is_synchronous(FileHandle(handle))
                && program.is_group()
                && unsaved.contains(&ino)
            {
                self.interrupted.insert((ino, program));
            }
        }

        // A database depends on the name of its file as well.
        for (ino, ..) in
            self.handles(|ino, handle| handles::reads_and_writes(handle) && unsaved.contains(&ino))
        {
            files.entry(ino).or_default();
        }

        self.spoil(&files, at);
        files.into_keys().collect()
    }

    /// These files have lost contents. Each has its generation, or 0. Returns whether that is news
    /// to a handle that could write.
    pub(super) fn spoil(&mut self, files: &BTreeMap<Ino, u64>, at: Ticks) -> bool {
        for ino in files.keys() {
            self.writeback_failures.remove(ino);
        }
        self.spoil_readers(files, at)
    }

    /// Like `spoil`, for a file that could not take its mapped pages.
    pub(super) fn fail_writeback(
        &mut self,
        ino: Ino,
        generation: u64,
        failure: WritebackFailure,
        at: Ticks,
    ) -> bool {
        self.writeback_failures.insert(ino, failure);
        self.spoil_readers(&[(ino, generation)].into(), at)
    }

    /// Why the write-back of a mapped file has failed, unless it has had another kind of loss
    /// since.
    pub(crate) fn writeback_failure(&self, ino: Ino) -> Option<WritebackFailure> {
        self.writeback_failures.get(&ino).copied()
    }

    fn spoil_readers(&mut self, files: &BTreeMap<Ino, u64>, at: Ticks) -> bool {
        let mut is_news = false;
        for (ino, handle, program) in
            self.handles(|ino, handle| handles::reads(handle) && files.contains_key(&ino))
        {
            let is_shared = handles::reads_and_writes(FileHandle(handle));
            is_news |= is_shared && self.spoiled.get(&(ino, handle)) != Some(&true);
            self.spoiled.insert((ino, handle), is_shared);
            self.add_affected(ino, files[&ino], program, at);
        }
        is_news
    }

    fn add_affected(&mut self, ino: Ino, generation: u64, program: Program, at: Ticks) {
        // Such an entry would never end.
        if program != Program::UNKNOWN {
            let (ino, generation) = if self.affected.len() < AFFECTED_MAX {
                (ino, generation)
            } else {
                (ANY, 0)
            };
            self.affected.insert((ino, program), (at, generation));
        }
    }

    /// Makes handles fail, although their files have lost no contents.
    pub(super) fn spoil_handles(&mut self, is_wanted: impl Fn(Ino, FileHandle) -> bool) {
        for (ino, handle, _) in self.handles(is_wanted) {
            self.writeback_failures.remove(&ino);
            self.spoiled.insert(
                (ino, handle),
                self.spoiled.get(&(ino, handle)) == Some(&true),
            );
        }
    }

    /// The file of a running program has changed. No other program may read it meanwhile, because
    /// they share their pages. Returns whether that is news.
    pub(super) fn outdate_program(&mut self, ino: Ino, handle: u64) -> bool {
        let is_news =
            self.open.contains_key(&handle) && self.spoiled.get(&(ino, handle)) != Some(&true);
        if is_news {
            self.spoiled.insert((ino, handle), true);
        }
        is_news
    }

    /// Whether a program has a handle of a file.
    pub(crate) fn is_holder(&self, program: Program, ino: Ino) -> bool {
        self.open.values().any(|held| *held == (ino, program))
    }

    /// The file system has reverted, so the handles that can write fail.
    pub(super) fn abandon_writers(&mut self) {
        self.spoil_handles(|_, handle| handles::is_direct(handle));
        for (ino, handle, _) in self.handles(|_, handle| handles::reads_and_writes(handle)) {
            self.abandoned.insert((ino, handle), ());
        }
    }

    /// A file's handles up to the number `last` belong to a generation that is gone.
    pub(super) fn retire(&mut self, file: Ino, last: u64) {
        for (ino, handle, _) in
            self.handles(|ino, handle| ino == file && handles::number(handle) <= last)
        {
            self.spoiled.insert((ino, handle), false);
            self.abandoned.remove(&(ino, handle));
        }
    }

    /// The locks that came through a handle are lost. `locker` counts if the handle's program is
    /// unknown.
    pub(super) fn lose_lock(&mut self, handle: u64, locker: Program) {
        let Some(&(ino, holder)) = self.open.get(&handle) else {
            return;
        };
        let program = if holder == Program::UNKNOWN {
            locker
        } else {
            holder
        };
        self.hold(handle, program);
        self.locks.insert((program, handle), ino);
    }

    /// A program has lost a lock with an earlier mount.
    pub(crate) fn strand(&mut self, lock: StrandedLock) {
        // Such a block would never end.
        if lock.program != Program::UNKNOWN {
            self.stranded.insert(lock, ());
        }
    }

    pub(super) fn stranded(&self) -> Vec<StrandedLock> {
        self.stranded.keys().copied().collect()
    }

    /// The program has closed the file of such a lock.
    pub(super) fn close_stranded(&mut self, lock: StrandedLock) {
        self.stranded.remove(&lock);
    }

    /// The `fsync` of each handle that can write these files must report a loss.
    pub(crate) fn owe(&mut self, files: &BTreeSet<Ino>) {
        self.are_acknowledged = false;
        self.afresh.retain(|(ino, _)| !files.contains(ino));

        // The write's own error has told these of the loss.
        self.afresh.extend(
            self.interrupted
                .iter()
                .filter(|(ino, _)| files.contains(ino)),
        );
        self.interrupted.retain(|(ino, _)| !files.contains(ino));

        for (_, handle, _) in
            self.handles(|ino, handle| handles::is_direct(handle) && files.contains(&ino))
        {
            self.owed.insert(handle, ());
        }
    }

    /// A file has no contents any more, so no program can see older ones.
    pub(crate) fn emptied(&mut self, ino: Ino) {
        let ended = Vec::from_iter(
            self.affected
                .range((ino, Program(0))..=(ino, Program(u64::MAX)))
                .map(|(key, _)| *key),
        );
        for key in &ended {
            self.affected.remove(key);
        }
        if self.spoiled_of(ino).next().is_none() {
            self.writeback_failures.remove(&ino);
        }
    }

    fn has_affected(&self, ino: Ino) -> bool {
        let all_programs = (ino, Program(0))..=(ino, Program(u64::MAX));
        self.affected.range(all_programs).next().is_some()
    }

    pub(super) fn acknowledge(&mut self) {
        self.are_acknowledged = true;
        self.groups.take();
        self.affected.retain(|_, _| false);
        self.locks.retain(|_, _| false);
        self.stranded.retain(|_, ()| false);
        self.sessions.retain(|_, _| false);
        self.processes.retain(|_, _| false);
        for handle in Vec::from_iter(self.spoiled.keys().copied()) {
            self.spoiled.insert(handle, false);
        }
        (self.errors, self.refused) = Default::default();
    }

    pub(super) fn has_spoiled(&self) -> bool {
        !self.spoiled.is_empty()
    }

    /// The spoiled handles of a file.
    pub(super) fn spoiled_of(&self, ino: Ino) -> impl Iterator<Item = (u64, bool)> {
        self.spoiled
            .range((ino, 0)..=(ino, u64::MAX))
            .map(|((_, handle), is_shared)| (*handle, *is_shared))
    }

    /// Whether a handle fails. That counts as a refusal.
    pub(super) fn refuses_handle(&mut self, ino: Ino, handle: u64) -> bool {
        let is_spoiled = self.spoiled.contains_key(&(ino, handle));
        let needs_restart = is_spoiled && self.writeback_failure(ino).is_none();
        if let Some(&(_, program)) = self.open.get(&handle).filter(|_| needs_restart) {
            let reason = if self.locks.contains_key(&(program, handle)) {
                BlockReason::LostLock
            } else {
                BlockReason::SpoiledFile
            };
            self.refused.insert((reason, program));
            self.groups.refuse_program(program);
        }
        is_spoiled
    }

    /// The programs that must end before an actor can open a file for reading.
    pub(super) fn in_the_way(&self, actor: &Actor, ino: Ino, generation: u64) -> Vec<Program> {
        if self.affected.is_empty() && self.spoiled.is_empty() {
            return Vec::new();
        }

        let has_seen = |key| {
            self.affected
                .get(&key)
                .is_some_and(|(_, lost)| [0, generation].contains(lost))
        };
        let mut programs = Vec::from_iter(actor.programs());
        if actor.recognition == Recognition::Unknown {
            let affected = self.affected.keys().map(|(_, program)| *program);
            programs.extend(affected.filter(|program| actor.may_hide_in(*program)));
        }
        let own = programs
            .into_iter()
            .filter(|program| has_seen((ino, *program)) || has_seen((ANY, *program)));
        let shared = self.spoiled_of(ino).filter(|(_, is_shared)| *is_shared);
        own.chain(shared.filter_map(|(handle, _)| Some(self.open.get(&handle)?.1)))
            .collect()
    }

    /// Whether an actor may not open a file for reading. That counts as a refusal.
    pub(super) fn refuses_open(&mut self, actor: &Actor, ino: Ino, generation: u64) -> bool {
        let programs = self.in_the_way(actor, ino, generation);
        if programs
            .iter()
            .filter(|program| self.refused.insert((BlockReason::SpoiledFile, **program)))
            .count()
            > 0
        {
            let process = actor.process;
            let control_group = actor.control_group.as_deref();
            tracing::warn!(
                process,
                control_group,
                %ino,
                "a process cannot read a file that has lost data; see 'pulsar losses'"
            );
        }

        if !programs.is_empty() && self.writeback_failure(ino).is_none() {
            self.groups.refuse_actor(actor);
        }
        !programs.is_empty()
    }

    /// The programs that could have mapped a file for stores, and have lost the right to it: with a
    /// lock, or by a revert.
    pub(super) fn outdated_writers(&self, file: Ino) -> BTreeSet<Program> {
        let mut programs = BTreeSet::new();
        for ((_, handle), ()) in self.abandoned.range((file, 0)..=(file, u64::MAX)) {
            programs.extend(self.open.get(handle).map(|(_, program)| *program));
        }
        if self.locks.is_empty() && self.stranded.is_empty() {
            return programs;
        }

        for (_, _, program) in
            self.handles(|ino, handle| ino == file && handles::reads_and_writes(handle))
        {
            if self.has_lost_lock(program) {
                programs.insert(program);
            }
        }
        programs
    }

    /// Whether the mapped pages of a file may have stores of such a program. That counts as a
    /// refusal. Neither its `mmap` nor a store into a cached page sends a request.
    pub(crate) fn refuses_writeback(&mut self, file: Ino) -> bool {
        let programs = self.outdated_writers(file);
        for &program in &programs {
            self.refused
                .insert((self.reason_of_writer(program), program));
        }
        !programs.is_empty()
    }

    fn reason_of_writer(&self, program: Program) -> BlockReason {
        if self.has_lost_lock(program) {
            BlockReason::LostLock
        } else {
            BlockReason::SpoiledFile
        }
    }

    /// An actor cannot open a file, because such a program has mapped it.
    pub(super) fn refuse_sharing(&mut self, actor: &Actor, mapper: Program) {
        self.refused.insert((self.reason_of_writer(mapper), mapper));
        self.groups.refuse_actor(actor);
    }

    /// Whether an actor's service was affected by a file's loss or was `interrupted`, and no
    /// affected program is left. The answer is `true` only once.
    pub(crate) fn starts_afresh(&mut self, actor: &Actor, ino: Ino) -> bool {
        if self.afresh.is_empty() {
            return false;
        }

        !self.has_affected(ino) && self.afresh.remove(&(ino, actor.program))
    }

    fn lost_lock(&self, actor: &Actor) -> Option<Program> {
        if self.locks.is_empty() && self.stranded.is_empty() {
            return None;
        }

        let holders = self.locks.keys().map(|(program, _)| *program);
        let mut holders = holders.chain(self.stranded.keys().map(|lock| lock.program));
        let mut own = actor.programs();
        own.find(|program| self.has_lost_lock(*program))
            .or_else(|| holders.find(|program| actor.may_hide_in(*program)))
    }

    fn has_lost_lock(&self, program: Program) -> bool {
        let mut locks = self.locks.range((program, 0)..=(program, u64::MAX));
        locks.next().is_some() || self.stranded.keys().any(|lock| lock.program == program)
    }

    fn blocked_session(&self, actor: &Actor) -> Option<SessionId> {
        actor
            .session
            .filter(|session| self.sessions.contains_key(session))
    }

    /// Whether the answer to a call can depend on its caller's process or control group.
    pub(super) fn has_blocks(&self) -> bool {
        !(self.locks.is_empty()
            && self.stranded.is_empty()
            && self.affected.is_empty()
            && self.processes.is_empty())
    }

    /// Whether `refuses_change` would refuse.
    pub(super) fn blocks_caller(&self, actor: &Actor) -> bool {
        self.lost_lock(actor).is_some()
            || self.blocked_session(actor).is_some()
            || self.processes.contains_key(&actor.process)
    }

    /// Whether an actor may change nothing. That counts as a refusal.
    pub(super) fn refuses_change(&mut self, actor: &Actor, now: impl FnOnce() -> Ticks) -> bool {
        let lock = self.lost_lock(actor);
        let session = self.blocked_session(actor);
        self.refused
            .extend(lock.map(|program| (BlockReason::LostLock, program)));
        if let Some(session) = session {
            self.errors
                .entry(session)
                .or_insert_with(|| (now(), BTreeSet::new()))
                .1
                .insert(actor.process);
        }

        let is_refused =
            self.processes.remove(&actor.process).is_some() || lock.is_some() || session.is_some();
        if is_refused {
            self.groups.refuse_actor(actor);
        }
        is_refused
    }

    /// Whether the pages of a file must go, which these actors have mapped. That counts as a
    /// refusal. It spoils the file for all its users, so an undone call is a reason only if it has
    /// blocked them all.
    pub(super) fn refuses_pages(
        &mut self,
        ino: Ino,
        mappers: &[Arc<Actor>],
        now: impl Fn() -> Ticks,
    ) -> bool {
        let living = || mappers.iter().filter(|mapper| mapper.session.is_some());
        let is_stranger = |holder: Program| {
            holder != Program::UNKNOWN && living().all(|mapper| mapper.program != holder)
        };
        let are_all_blocked = || {
            living().all(|mapper| self.blocked_session(mapper).is_some())
                && !self
                    .handles(|file, handle| file == ino && handles::reads_and_writes(handle))
                    .iter()
                    .any(|h| is_stranger(h.2))
        };
        let must_go = living().any(|mapper| self.lost_lock(mapper).is_some())
            || living().next().is_some() && are_all_blocked();

        must_go
            && living()
                .filter(|mapper| self.refuses_change(mapper, &now))
                .count()
                > 0
    }

    /// All who would get a refusal.
    pub(super) fn subjects(&self) -> Subjects {
        self.subjects_with(|_| true)
    }

    /// Like `subjects`, without those that only meet a file whose write-back has failed. The daemon
    /// and the driver of the volumes kill the programs of this list.
    pub(super) fn subjects_to_restart(&self) -> Subjects {
        self.subjects_with(|file| self.writeback_failure(file).is_none())
    }

    /// `counts` selects among the files that have lost contents.
    fn subjects_with(&self, counts: impl Fn(Ino) -> bool) -> Subjects {
        let by_files = self
            .affected
            .keys()
            .filter(|(ino, _)| counts(*ino))
            .map(|(ino, program)| (BlockReason::SpoiledFile, *program, *ino));
        let by_locks = self
            .locks
            .iter()
            .map(|((program, _), ino)| (BlockReason::LostLock, *program, *ino));
        let stranded = self
            .stranded
            .keys()
            .map(|lock| (BlockReason::LostLock, lock.program, lock.ino));
        let shared = self
            .spoiled
            .iter()
            .filter(|(key, is_shared)| **is_shared || self.abandoned.contains_key(key))
            .filter(|((ino, _), _)| counts(*ino))
            .filter_map(|((_, handle), _)| self.open.get(handle));
        let programs = by_files
            .chain(by_locks)
            .chain(stranded)
            .chain(shared.map(|(ino, program)| (BlockReason::SpoiledFile, *program, *ino)));
        let programs = programs.map(|(reason, program, ino)| {
            (
                Subject::Program(program),
                reason,
                ino,
                self.refused.contains(&(reason, program)),
            )
        });

        let sessions = self.sessions.iter().map(|(session, (_, ino))| {
            (
                Subject::Program((*session).into()),
                BlockReason::UndoneChange,
                *ino,
                self.errors.contains_key(session),
            )
        });

        let processes = self.processes.iter().map(|(pid, (_, ino))| {
            (
                Subject::Process(*pid),
                BlockReason::UndoneChange,
                *ino,
                false,
            )
        });
        let all = programs.chain(sessions).chain(processes);
        all.map(|(subject, reason, ino, was_refused)| {
            (
                (subject, reason),
                ((ino != ANY).then_some(ino), was_refused),
            )
        })
        .collect()
    }

    /// Whether `tidy` can end anything.
    pub(super) fn has_subjects(&self) -> bool {
        !(self.affected.is_empty()
            && self.stranded.is_empty()
            && self.sessions.is_empty()
            && self.processes.is_empty()
            && self.refused.is_empty())
    }

    /// The sessions whose time is over.
    pub(super) fn expired(&self, now: Ticks) -> Vec<SessionId> {
        self.errors
            .iter()
            .filter(|(_, (first, _))| first.0 + BLOCKED_TIME.0 <= now.0)
            .map(|(session, _)| *session)
            .collect()
    }

    /// Unblocks a session whose time has expired. `members` are its processes, each with its start.
    pub(super) fn expire(&mut self, session: SessionId, members: &[(u32, Ticks)]) {
        // A new loss may have blocked the session again.
        let Some(((_, told), &(at, ino))) = self
            .errors
            .remove(&session)
            .zip(self.sessions.get(&session))
        else {
            return;
        };

        for (process, _) in members
            .iter()
            .filter(|(process, started)| *started <= at && !told.contains(process))
        {
            self.processes.insert(*process, (at, ino));
        }
        self.sessions.remove(&session);
    }

    /// Forgets those who have ended. `since` has the start of each subject that runs, as it was at
    /// the time `seen`.
    pub(super) fn tidy(&mut self, since: &BTreeMap<Subject, Option<Ticks>>, seen: Ticks) {
        let lives = |subject, at: Ticks| {
            at >= seen
                || since
                    .get(&subject)
                    .is_none_or(|since| since.is_some_and(|since| since <= at))
        };
        let ended = self
            .affected
            .iter()
            .filter(|((_, program), (at, _))| !lives(Subject::Program(*program), *at));
        self.afresh.extend(
            ended
                .map(|(key, _)| *key)
                .filter(|(_, program)| program.is_group()),
        );
        self.afresh
            .retain(|(ino, _)| self.reports.contains_key(ino));
        self.affected
            .retain(|(_, program), (at, _)| lives(Subject::Program(program), at));
        self.sessions
            .retain(|session, (at, _)| lives(Subject::Program(session.into()), at));
        self.processes
            .retain(|process, (at, _)| lives(Subject::Process(process), at));
        self.errors
            .retain(|session, _| self.sessions.contains_key(session));

        for ino in Vec::from_iter(self.writeback_failures.keys().copied()) {
            let is_spoiled = self.spoiled_of(ino).next().is_some();
            if !is_spoiled && !self.has_affected(ino) && !self.reports.contains_key(&ino) {
                self.writeback_failures.remove(&ino);
            }
        }

        let subjects = self.subjects();
        self.refused.retain(|(reason, program)| {
            subjects.contains_key(&(Subject::Program(*program), *reason))
        });
    }
}
