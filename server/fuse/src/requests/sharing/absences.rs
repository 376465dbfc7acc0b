//! Stops the programs that other nodes have overtaken. A node that was declared dead answers no
//! question, so the others open its files as if nobody used them. As with a lock, the absent node
//! loses.
//!
//! A writer here is overtaken if another node now runs its file. If it has stores that it has
//! neither synced nor unmapped, an open for reading and writing elsewhere overtakes it too.
//!
//! Invariants:
//! - While a program runs a file, the kernel gets no page of a later version, whatever has changed
//!   the file.
//! - After an absence, the mount judges a file before it admits a change of it. It also judges a
//!   file with stores before each other change of its programs, which the stores may guard.
//!
//! Excludes: what the programs get then (`loss_guard`).

use crate::caller::Program;
use crate::handles::{self, users::Run};
use crate::loss_guard::LostLock;
use crate::mount_state::{Fact, Mirrored, MountState};
use crate::requests::context::Context;
use cluster::Epoch;
use fs::{Attributes, FsError, Ino};
use fuser::FileHandle;
use parking_lot::Mutex;
use sld::{FileUse, Mode, Question};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

/// The files that were open for writing during an absence, until the mount has judged them.
#[derive(Debug)]
pub(crate) struct Unguarded {
    /// Each with an epoch in which this node still answered.
    files: Mutex<Mirrored<u64, Epoch>>,
    /// This lets all other changes skip the lock.
    has_files: AtomicBool,
    absences: AtomicU64,
}

impl Unguarded {
    pub(crate) fn new(mount_state: &Arc<MountState>) -> Unguarded {
        let fact = |node, after| Fact::Unguarded { node, after };
        Unguarded {
            files: Mirrored::new(mount_state, fact).into(),
            has_files: AtomicBool::new(false),
            absences: AtomicU64::new(0),
        }
    }

    /// Returns false if the file is left from an earlier absence.
    fn add(&self, node: u64, after: Epoch) -> bool {
        let mut files = self.files.lock();
        let is_new = !files.contains_key(&node);
        if is_new {
            files.insert(node, after);
        }
        self.has_files.store(true, SeqCst);
        is_new
    }

    fn get(&self, node: u64) -> Option<Epoch> {
        self.files.lock().get(&node).copied()
    }

    fn all(&self) -> Vec<Ino> {
        self.files.lock().keys().copied().map(Ino).collect()
    }

    /// Does nothing if there has been another absence since this number of them.
    fn remove(&self, node: u64, absences: u64) {
        let mut files = self.files.lock();
        if self.absences.load(SeqCst) == absences {
            files.remove(&node);
            self.has_files.store(!files.is_empty(), SeqCst);
        }
    }
}

/// Whether the kernel may still have stores that the mount has not seen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stores {
    MayHide,
    AreFetched,
}

// The programs that run a file.
impl Context {
    /// Records that a process has opened a file to run it.
    pub(crate) fn note_run(&self, file: &Attributes, handle: FileHandle, process: u32) {
        let version = if self.cache.has_running_change(file.ino.0) {
            Run::ANY_VERSION
        } else {
            file.data_version
        };
        let run = Run { version, process };
        self.handles.users.started(file.ino.0, handle, run);
    }

    /// Whether a program runs an earlier version of a file. The mount then reports it.
    pub(crate) fn outdates_programs(&self, file: Ino, version: u64) -> bool {
        let outdated = self.handles.users.running_before(file.0, version);
        if outdated.is_empty() {
            return false;
        }

        let mut lost = Vec::new();
        for (handle, process) in outdated {
            if self.loss_guard.outdate_program(file, handle) {
                lost.push(LostLock::new(file, process));
            }
        }
        self.report_locks(lost);
        true
    }
}

// The programs that write to a file.
impl Context {
    /// Takes over the files that the previous daemon has not judged.
    pub(crate) fn restore_unguarded(&self, facts: &[Fact]) {
        for &fact in facts {
            if let Fact::Unguarded { node, after } = fact {
                self.unguarded.add(node, after);
            }
        }
    }

    /// The other nodes have gone on without this one, at some time after an epoch.
    pub(crate) fn note_absence(&self, after: Epoch) {
        self.unguarded.absences.fetch_add(1, SeqCst);
        for (handle, node) in self.handles.all() {
            if handles::is_direct(handle) && self.unguarded.add(node, after) {
                self.mappings.begin_absence(node);
            }
        }
    }

    /// Judges all files in a task, because their programs may make no further request.
    pub(crate) fn judge_open_files(&self) {
        let cx = self.for_request();
        self.spawn_until_stop(async move { cx.judge_each().await });
    }

    async fn judge_each(&self) {
        for file in self.unguarded.all() {
            self.judge_writers(file, Stores::MayHide).await;
            if self.unguarded.get(file.0).is_some() {
                self.fetch_stores(file.0).await;
                self.judge_writers(file, Stores::AreFetched).await;
            }
        }

        // A truncation ends a program without any READ.
        let open = BTreeSet::from_iter(self.handles.all().into_iter().map(|(_, node)| node));
        for node in open {
            if self.handles.users.is_running(node)
                && let Ok(found) = self.fs.attributes(Ino(node)).await
            {
                self.outdates_programs(found.ino, found.data_version);
            }
        }
    }

    /// Whether a change must call `judge_before_change`.
    pub(crate) fn may_be_overtaken(&self) -> bool {
        (self.lifetime)().is_zero() || self.unguarded.has_files.load(SeqCst)
    }

    /// Call this without a token, before a program changes an inode.
    pub(crate) async fn judge_before_change(&self, ino: Ino, program: Option<Program>) {
        // Without its lease, the node may have yet to learn of its death. No token comes before.
        if (self.lifetime)().is_zero() {
            let _ = self.fs.attributes(ino).await;
        }

        for file in self.unguarded.all() {
            let is_own = |program| self.loss_guard.losses().is_holder(program, file);
            if file == ino || self.has_stores(file.0) && program.is_some_and(is_own) {
                self.judge_writers(file, Stores::MayHide).await;
            }
        }
    }

    /// This waits for nothing in the kernel, so a write-back can wait for it.
    async fn judge_writers(&self, file: Ino, stores: Stores) {
        let absences = self.unguarded.absences.load(SeqCst);
        let Some(after) = self.unguarded.get(file.0) else {
            return;
        };
        let others = match self.rejoin_others(file).await {
            Ok(others) => others,
            // The file is gone or damaged, for the other nodes too.
            Err(error) if error == FsError::Stale || error.is_damage() => FileUse::default(),
            // The daemon stops, or the node has lost its tokens again. That proves nothing, so the
            // file waits for the next daemon, the next reset or its next change.
            Err(error) => {
                tracing::info!(%file, %error, "the verdict on a file after an absence must wait");
                return;
            }
        };

        // Programs that had the file open before may change it. Others leave no trace but that.
        let has_rival = match others.opened_in {
            Some(epoch) => epoch > after,
            None => self.mappings.has_missed_change(file.0),
        };
        let is_contested = has_rival && self.guards_mappings() && !self.takes_turns_at(file).await;
        let had_stores = self.has_stores(file.0);
        if is_contested && had_stores {
            self.forget_unmapped_stores(file).await;
        }
        if is_contested || had_stores {
            let has_stores = self.has_stores(file.0);
            tracing::info!(%file, is_contested, had_stores, has_stores, "judged a mapped file");
        }

        if others.runs || is_contested && self.has_stores(file.0) {
            self.stop_writers(file, &others);
        } else if is_contested && stores == Stores::MayHide {
            return;
        }
        self.unguarded.remove(file.0, absences);
    }

    /// Asks the nodes that have a file open now. They have opened it unasked, or have stopped their
    /// pushes, so both sides follow each other again.
    async fn rejoin_others(&self, file: Ino) -> Result<FileUse, FsError> {
        if !self.has_writer(file.0) || !self.can_ask() {
            return Ok(FileUse::default());
        }

        // Only the exclusive token tells of the programs that run the file.
        let disk = self.fs.disk();
        let tokens = disk.acquire(&[(file.object(), Mode::Exclusive)]).await?;
        let nodes = disk.openers(file.object());
        drop(tokens);
        let before = self.mappings.revocations();
        self.stamp_with(before, &self.fs.attributes(file).await?);

        let others = self.ask(file, Question::Use, nodes).await?;
        if others.can_store {
            self.followed.add(file.0, others.mappers);
        }
        if others.writes && self.mappings.may_be_mapped(file.0) {
            self.adopt_size_later(file);
        }
        Ok(others)
    }

    /// Beside a rival that still runs, the programs of a file fare as if they had lost its lock.
    /// Otherwise they lose only that file.
    fn stop_writers(&self, file: Ino, others: &FileUse) {
        let spoiled = self.loss_guard.spoiled_of(file.0);
        let mut writers = self.handles.all();
        writers.retain(|(handle, node)| {
            *node == file.0 && handles::is_direct(*handle) && !spoiled.contains(handle)
        });
        if writers.is_empty() {
            return;
        }

        let mappers = self.loss_guard.mappers_of(file).into_iter();
        let held = Vec::from_iter(mappers.map(|(handle, pid)| (handle, LostLock::new(file, pid))));
        if others.runs || others.can_store {
            self.loss_guard.lose_locks(&[file].into(), &held);
        } else {
            self.drop_writeback(file);
        }
        self.purge_lost_pages(file);

        let mut lost = Vec::from_iter(held.into_iter().map(|(_, lock)| lock));
        if lost.is_empty() {
            // No request names the process that has opened a file.
            lost.push(LostLock::new(file, 0));
        }
        self.report_locks(lost);
    }
}
