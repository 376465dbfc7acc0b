//! Connects the rule of the cold start to the node: the note for the next process, the writes of
//! the disks, and the administrator's command.
//!
//! Excludes: the rule (`raft::cold_start`), and the file that holds the note (the daemon).

use super::{ClusterNode, RaftTask, ToRaft};
use crate::counts::{DiskPositions, RunNote, SaveCount};
use crate::membership::Input;
use crate::raft::RaftCore;
use crate::raft::cold_start::{AgeNews, ProceedError};
use crate::raft::lost::OnDisks;
use crate::store::Saved;
use cluster::config::Position;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// Tells a new core what the disks and the previous process know beyond its store.
pub(super) fn brief(core: &mut RaftCore, saved: &Saved, disks: &OnDisks, note: Option<&RunNote>) {
    if let Some(config) = &disks.config {
        core.note_rank_of_disks(config.rank());
    }
    if let Some(note) = note {
        core.resume(note.compare(saved, &disks.positions));
    }
}

/// Keeps the note of this process up to date.
pub(super) struct OwnNote {
    /// A process that waits passes this one on, so that a restart does not end the wait.
    inherited: Option<RunNote>,
    memory: u32,
    progress: Mutex<Progress>,
    /// Wakes the caller of [`ClusterNode::run_note_changed`].
    changed: Notify,
}

struct Progress {
    /// `None` until the process has caught up with a leader.
    count: Option<SaveCount>,
    positions: DiskPositions,
    /// Whether a disk has taken a write since Raft's last tick.
    has_written: bool,
}

impl OwnNote {
    pub(super) fn new(
        inherited: Option<RunNote>,
        memory: u32,
        positions: DiskPositions,
    ) -> OwnNote {
        let progress = Progress {
            count: None,
            positions,
            has_written: false,
        };
        OwnNote {
            inherited,
            memory,
            progress: Mutex::new(progress),
            changed: Notify::new(),
        }
    }

    pub(super) fn set_position(&self, disk_uuid: [u8; 16], position: Position) {
        let mut progress = self.progress.lock();
        progress.positions.insert(disk_uuid, position);
        progress.has_written = true;
        drop(progress);
        self.changed.notify_one();
    }

    pub(super) fn set_count(&self, count: Option<SaveCount>) {
        let mut progress = self.progress.lock();
        if count > progress.count {
            progress.count = count;
            self.changed.notify_one();
        }
    }
}

impl ClusterNode {
    /// The note that the next process needs to tell a restart of the daemon from a restore.
    pub fn run_note(&self) -> Option<RunNote> {
        let own = &self.shared.note;
        let progress = own.progress.lock();
        let Some(count) = progress.count else {
            return own.inherited.clone();
        };
        Some(RunNote {
            memory: own.memory,
            count,
            positions: progress.positions.clone(),
        })
    }

    /// Resolves once the note may have changed since the last call. Only one task may wait here.
    pub async fn run_note_changed(&self) {
        self.shared.note.changed.notified().await;
    }

    /// Says that no absent node has anything newer. The voters that wait for such a node then vote.
    ///
    /// # Errors
    /// If no voter waits, or their votes would be no majority.
    pub async fn proceed(&self) -> Result<(), ProceedError> {
        let (sender, answer) = oneshot::channel();
        self.shared.to_raft(ToRaft::Proceed(sender));
        answer.await.unwrap_or(Err(ProceedError::NotWaiting))
    }
}

impl RaftTask {
    /// Tells the core whether the disks have taken writes, and whether they are still in doubt.
    pub(super) fn note_disks(&mut self) {
        if !self.shared.membership.lock().is_restored() {
            self.core.note_trusted_disks();
        }
        if std::mem::take(&mut self.shared.note.progress.lock().has_written) {
            self.core.note_write();
        }
    }

    /// Passes the core's news about this node's age to the membership.
    pub(super) fn show_age(&mut self) {
        match self.core.take_age_news() {
            Some(AgeNews::Restored) => self.shared.step(Input::Restored),
            Some(AgeNews::NothingNewer) => self.shared.step(Input::NothingNewer),
            None => {}
        }
    }
}
