//! The restores that run, and those that were interrupted. It needs [`Level::GUARDS`].
//!
//! A restore changes files in place, and only its repetition mends one that it has left halfway.
//!
//! Invariants:
//! - No command deletes a snapshot that a record names.
//! - The paths of running restores do not overlap.
//! - A record that may stand for changed files ends only with a complete restore of its path, or
//!   with an administrator's acknowledgement. A crash needs no command to leave it behind.
//!
//! Excludes: the work of a restore (`fs`), and its guard in an older cluster (`node`).

use super::{Applied, Config, Level, Life, SnapshotPoint, Work, is_within, refuse};
use crate::VecSet;
use crate::ids::FsId;
use serde::{Deserialize, Serialize};

/// The maximum number of records in one file system.
const RECORDS_MAX: usize = 256;

/// The random identity of a restore. It makes the repetition of a command harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RestoreId(pub [u8; 16]);

/// A restore that has begun, and has not finished.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// Its identity.
    pub id: RestoreId,
    /// The daemon that runs it.
    pub life: Life,
    /// The snapshot to which it returns.
    pub source: SnapshotPoint,
    /// Its file or directory, in printable form. Only root may see it.
    pub path: String,
    /// The snapshots in which it and its earlier attempts have saved the present.
    pub saved: VecSet<SnapshotPoint>,
    /// Whether its daemon has reported an interruption.
    pub has_stopped: bool,
}

/// How a restore has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreEnd {
    /// It has changed nothing.
    Untouched,
    /// It has left work that a repetition can do.
    Interrupted,
    /// It has done all that its snapshot allows.
    Finished,
}

/// See [`super::RetentionCommand::Restore`]. Add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreCommand {
    /// Adds a record. Refused if its source is gone, or a running restore overlaps it.
    Begin(RestoreRecord),
    /// A restore has saved the present in this snapshot. Refused if that is gone.
    Saved(RestoreId, SnapshotPoint),
    /// A restore has ended.
    End(RestoreId, RestoreEnd),
    /// An administrator accepts the state that these interrupted restores have left.
    Acknowledge(VecSet<RestoreId>),
}

impl RestoreRecord {
    /// Whether it keeps a snapshot from deletion.
    #[must_use]
    pub fn holds(&self, number: SnapshotPoint) -> bool {
        self.source == number || self.saved.contains(&number)
    }

    fn covers(&self, other: &RestoreRecord) -> bool {
        is_within(other.path.as_bytes(), self.path.as_bytes())
    }
}

impl Config {
    /// Whether a restore has stopped before its end.
    #[must_use]
    pub fn is_interrupted(&self, restore: &RestoreRecord) -> bool {
        restore.has_stopped || self.has_ended(restore.life)
    }

    /// The living daemons that restore without a record, each with a snapshot that it holds.
    // Window rc.4: a restore that has begun below `Level::GUARDS` shows only as such a hold.
    #[must_use]
    pub fn unrecorded_restores(&self, fs: FsId) -> VecSet<(Life, SnapshotPoint)> {
        let mut all = VecSet::new();
        for (life, holds) in &self.retention_of(fs).work {
            for (number, work) in holds {
                if *work == Work::Restore && !self.has_ended(*life) {
                    all.insert((*life, *number));
                }
            }
        }
        all
    }

    fn name_of_life(&self, Life(node, _): Life) -> &str {
        self.nodes.get(&node).map_or("a node", |info| &info.name)
    }

    /// Says which running restore keeps a new one out.
    #[must_use]
    pub fn rival_of(&self, fs: FsId, new: &RestoreRecord) -> Option<String> {
        for other in &self.retention_of(fs).restores {
            let overlaps = other.covers(new) || new.covers(other);
            if overlaps && other.id != new.id && !self.is_interrupted(other) {
                let node = self.name_of_life(other.life);
                return Some(format!("{node} is restoring {}", other.path));
            }
        }

        let unrecorded = self.unrecorded_restores(fs);
        let (life, _) = unrecorded.first()?;
        let node = self.name_of_life(*life);
        Some(format!("{node} is restoring files of this file system"))
    }

    /// Checks that no restore needs one of these snapshots.
    ///
    /// # Errors
    /// The reason, for an administrator.
    pub fn admit_deletion(&self, fs: FsId, numbers: &VecSet<SnapshotPoint>) -> Result<(), String> {
        let retention = self.retention_of(fs);
        let fs_name = self.filesystems.get(&fs).map_or("", |info| &info.name);
        let name_of = |number| {
            let snapshot = self.snapshots_of(fs).numbered(number);
            snapshot.map_or("", |snapshot| &snapshot.title.name)
        };

        for &number in numbers {
            let name = name_of(number);
            let running_on = |life| {
                format!(
                    "nothing was deleted: a restore on {} needs {name}; leave it out, or wait for \
                     the end of that restore",
                    self.name_of_life(life)
                )
            };

            if let Some(restore) = retention.restores.iter().find(|own| own.holds(number)) {
                if !self.is_interrupted(restore) {
                    return Err(running_on(restore.life));
                }
                return Err(format!(
                    "nothing was deleted: an interrupted restore needs {name}; leave it out, \
                     repeat that restore, or run 'pulsar snapshot ack {fs_name}@{}' first",
                    name_of(restore.source)
                ));
            }
            for (life, work) in retention.work_on(number) {
                if matches!(work, Work::Restore | Work::RestoreCommand) && !self.has_ended(life) {
                    return Err(running_on(life));
                }
            }
        }
        Ok(())
    }

    pub(super) fn change_restores(
        &mut self,
        fs: FsId,
        command: &RestoreCommand,
    ) -> Result<(), Applied> {
        if self.level < Level::GUARDS {
            return Err(refuse(
                "not all nodes have reported a version with records of restores yet",
            ));
        }

        let mut all = self.retention_of(fs).restores.clone();
        let place_of = |id: &RestoreId| all.iter().position(|own| own.id == *id);
        match command {
            RestoreCommand::Begin(new) if place_of(&new.id).is_some() => {}
            RestoreCommand::Begin(new) => {
                self.admit_restore(fs, new)?;
                all.push(new.clone());
            }
            RestoreCommand::Saved(id, number) => {
                let Some(at) = place_of(id).filter(|at| !self.is_interrupted(&all[*at])) else {
                    return Err(refuse(CUT_OFF));
                };
                if self.snapshots_of(fs).numbered(*number).is_none() {
                    return Err(refuse(
                        "somebody has deleted the snapshot of the present; nothing was changed",
                    ));
                }
                all[at].saved.insert(*number);
            }
            RestoreCommand::End(id, end) => {
                if let Some(at) = place_of(id) {
                    end_restore(&mut all, at, *end);
                }
            }
            RestoreCommand::Acknowledge(ids) => {
                all.retain(|own| !ids.contains(&own.id) || !self.is_interrupted(own));
            }
        }

        self.retention.entry(fs).or_default().restores = self.merge_attempts(all);
        Ok(())
    }

    fn admit_restore(&self, fs: FsId, new: &RestoreRecord) -> Result<(), Applied> {
        if self.has_ended(new.life) {
            return Err(refuse(CUT_OFF));
        }
        if self.snapshots_of(fs).numbered(new.source).is_none() {
            return Err(refuse(
                "somebody has just deleted the snapshot; nothing was changed",
            ));
        }
        if let Some(rival) = self.rival_of(fs, new) {
            return Err(refuse(rival));
        }
        if self.retention_of(fs).restores.len() >= RECORDS_MAX {
            return Err(refuse(format!(
                "a file system has at most {RECORDS_MAX} unfinished restores; 'pulsar snapshot \
                 ack' ends the interrupted ones"
            )));
        }
        Ok(())
    }

    /// Keeps one record for all interrupted attempts at the same restore. A replication repeats a
    /// failing one without end.
    fn merge_attempts(&self, all: Vec<RestoreRecord>) -> Vec<RestoreRecord> {
        let mut merged = Vec::<RestoreRecord>::new();
        for mut restore in all {
            let is_earlier_attempt = |earlier: &RestoreRecord| {
                earlier.source == restore.source
                    && earlier.path == restore.path
                    && self.is_interrupted(earlier)
            };
            if self.is_interrupted(&restore)
                && let Some(at) = merged.iter().position(is_earlier_attempt)
            {
                restore.saved.extend(merged.remove(at).saved);
                // The record now stands for an attempt that may have changed files.
                restore.has_stopped = true;
            }
            merged.push(restore);
        }
        merged
    }
}

const CUT_OFF: &str = "this node was cut off meanwhile; nothing was changed";

fn end_restore(all: &mut Vec<RestoreRecord>, at: usize, end: RestoreEnd) {
    match end {
        RestoreEnd::Untouched if all[at].has_stopped => {}
        RestoreEnd::Untouched => {
            all.remove(at);
        }
        RestoreEnd::Interrupted => all[at].has_stopped = true,
        RestoreEnd::Finished => {
            // The earlier ones within its path had stopped when it began. A later one can lie there
            // if this daemon was declared dead before its report.
            let later = all.split_off(at + 1);
            let finished = all[at].clone();
            all.retain(|earlier| !finished.covers(earlier));
            all.extend(later);
        }
    }
}

#[cfg(test)]
mod tests;
