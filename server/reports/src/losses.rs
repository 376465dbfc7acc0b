//! Losses of the data and the locks of programs: the report of `pulsar losses`, and the [`Record`]
//! that each node keeps.

mod record;

pub use record::{Marks, Record};

use cluster::FsId;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

/// The maximum number of files that one loss lists. It counts all.
const FILES_MAX: usize = 1000;
/// The maximum number of holders that one file lists.
const HOLDERS_MAX: usize = 3;
/// The end of the year 9999, in milliseconds since 1970. No later date can be printed.
const TIME_MS_MAX: u64 = 253_402_300_799_000;

/// Why data was lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The daemon crashed before it had written the data.
    Crash,
    /// The cluster declared the node dead before it had written the data.
    CutOff,
    /// The daemon had to stop, and could not write the data.
    Stop,
    /// An administrator has continued with older copies (`--accept-loss`).
    Accepted,
    /// All current copies of some blocks were on disks that were rolled back.
    RolledBack,
    /// The file system had no space for the stores into a mapping.
    NoSpace,
    /// A quota had no space for the stores into a mapping.
    OverQuota,
    /// The stores into a mapping have met another error, such as a damaged block.
    WriteFailed,
    /// `pulsar fsck --repair` has begun to change files, and nobody has got its report.
    Repair,
    /// Another node had changed the same bytes as the stores into a mapping.
    Conflict,
    /// The record was damaged, or comes from a later version.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Cause {
    /// Whether mirrors have returned to older contents.
    pub fn has_reverted(self) -> bool {
        matches!(self, Cause::Accepted | Cause::RolledBack)
    }

    /// Whether one file could not take the stores into its mappings. Such a loss ends with the
    /// file.
    pub fn is_of_stores(self) -> bool {
        matches!(
            self,
            Cause::NoSpace | Cause::OverQuota | Cause::WriteFailed | Cause::Conflict
        )
    }
}

/// One event in which a node lost data or locks.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Loss {
    /// When the node learned of the loss, in milliseconds since 1970. It grows with each loss of a
    /// node.
    pub time_ms: u64,
    /// Name of the node that lost the data, or on which an administrator accepted the loss.
    pub node: String,
    /// Why the data was lost.
    pub cause: Cause,
    /// Name of the file system; `None` if the loss can concern all.
    pub fs: Option<String>,
    /// The number of files and directories that lost changes; `None` if nobody knows them.
    pub file_count: Option<usize>,
    /// The first of these files. Only the node itself knows them.
    pub files: Vec<LostFile>,
    /// The programs whose calls the mounts refuse.
    #[serde(rename = "barred")]
    pub blocked: Vec<BlockedProgram>,
    /// Whether the files have lost locks, and no data.
    #[serde(default)]
    pub of_locks: bool,
    /// Whether a revert has dropped the changes or the locks of this node's programs. The cause is
    /// that of the revert.
    #[serde(default)]
    pub by_revert: bool,
    /// Whether the locks are lost only because another node cannot tell what it has had. Pulsar
    /// knows of no rival, and has undone no call.
    #[serde(default)]
    pub is_unproved: bool,
    /// The real time of the loss, if `time_ms` is later. A node repeats a loss with a new time when
    /// its later ones have ended, because the other nodes keep only the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original_time_ms: Option<u64>,
    /// The file system of a loss of stores. Its name can change while the node follows the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fs_id: Option<FsId>,
}

/// A file or directory that lost changes or locks.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LostFile {
    /// The inode number.
    pub inode: u64,
    /// Tells the file from a later one with the same number, if the node knows it.
    pub generation: Option<u64>,
    /// One of its paths in its file system; `None` if the name is lost as well, or out of reach.
    pub path: Option<String>,
    /// The first of the processes that have lost a lock on it.
    #[serde(default)]
    pub holders: Vec<LockHolder>,
}

/// A process that took a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LockHolder {
    /// The process.
    pub pid: u32,
    /// The name of its program, with unprintable bytes escaped; `None` if it has exited, and left
    /// the lock to another process.
    pub command: Option<String>,
}

/// Why a mount refuses calls of a program, the most lasting reason first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BlockReason {
    /// It could have seen data that a file has lost.
    SpoiledFile,
    /// It has lost a lock.
    LostLock,
    /// A loss has undone one of its calls. This also stands for the reasons of a newer daemon.
    #[default]
    #[serde(other)]
    UndoneChange,
}

/// A running process whose calls a mount refuses after a loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BlockedProgram {
    /// The process.
    pub pid: u32,
    /// Its process session.
    pub session: u32,
    /// The name of its program, with unprintable bytes escaped.
    pub command: String,
    /// Its systemd unit, if it has one.
    #[serde(default)]
    pub unit: Option<String>,
    /// Why the mount refuses its calls.
    #[serde(default)]
    pub reason: BlockReason,
    /// Whether the mount has already refused a call of its program.
    #[serde(default)]
    pub was_refused: bool,
}

/// The mounts of a node, which block programs after a loss.
pub trait Blocklist: Send + Sync {
    /// The running programs that are blocked from a file system. Must return at once.
    fn blocked(&self, fs: &str) -> Vec<BlockedProgram>;

    /// Lets all programs continue. Must return at once.
    fn lift(&self);
}

/// The losses of a cluster that no administrator has acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossReport {
    /// See [`crate::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The losses, oldest first.
    pub items: Vec<Loss>,
    /// The nodes that have lost data and do not answer. The items have only the last loss of each,
    /// without its files.
    pub silent: Vec<String>,
    /// Whether the node that reports is in the majority. Otherwise it may not know all losses.
    #[serde(default)]
    pub current: bool,
    /// The files with blocks that are damaged on every copy. Acknowledged ones stay in this list.
    #[serde(default)]
    pub damaged: Vec<super::lost_blocks::DamagedFile>,
}

impl Loss {
    /// A loss in a file system. [`Record::add`] gives it its node.
    pub fn of(time_ms: u64, cause: Cause, fs: &str, mut files: Vec<LostFile>) -> Loss {
        let file_count = Some(files.len()).filter(|count| *count > 0);
        files.truncate(FILES_MAX);
        Loss {
            time_ms,
            cause,
            fs: Some(fs.into()),
            file_count,
            files,
            ..Loss::default()
        }
    }

    /// A loss of locks, each with the inode of its file.
    pub fn of_locks(
        time_ms: u64,
        cause: Cause,
        fs: &str,
        mut locks: Vec<(u64, LockHolder)>,
    ) -> Loss {
        locks.sort();
        locks.dedup();
        let file = |locks: &[(u64, LockHolder)]| {
            let holders = locks
                .iter()
                .take(HOLDERS_MAX)
                .map(|(_, holder)| holder.clone())
                .collect();
            LostFile {
                inode: locks[0].0,
                holders,
                ..LostFile::default()
            }
        };

        Loss {
            of_locks: true,
            ..Loss::of(
                time_ms,
                cause,
                fs,
                locks.chunk_by(|a, b| a.0 == b.0).map(file).collect(),
            )
        }
    }

    /// When the node first learned of the loss.
    fn first_time_ms(&self) -> u64 {
        self.original_time_ms.unwrap_or(self.time_ms)
    }

    /// Whether the disks have lost data, and not the programs of one node.
    pub fn is_of_mirrors(&self) -> bool {
        self.cause.has_reverted() && !self.by_revert
    }

    /// Describes the loss and its cause, without the node, the time or the name of a file.
    pub fn what(&self) -> String {
        let fs = self.fs.as_ref().map_or_else(
            || "any file system".into(),
            |fs| format!("file system {fs}"),
        );
        let files = self.file_count.map_or_else(
            || "unknown files".into(),
            |count| format!("{count} file(s)"),
        );
        let why = match self.cause {
            _ if self.by_revert => "the file system has reverted, and may lack fsync'd data too",
            Cause::Crash => "pulsard crashed",
            Cause::CutOff => "the node was cut off",
            Cause::Stop if self.of_locks => "their mount was stopped",
            Cause::Stop => "pulsard could not flush it before it stopped",
            Cause::NoSpace => "the file system had no space left",
            Cause::OverQuota => "its quota was exceeded",
            Cause::Conflict => "another node had changed the same bytes",
            Cause::WriteFailed => "the file could not be written, and the daemon's log says why",
            Cause::Accepted if self.fs.is_none() => {
                return "'--accept-loss' may have discarded the newest data of each file system"
                    .into();
            }
            Cause::Accepted => {
                return format!("'--accept-loss' has discarded the newest data of {fs}");
            }
            Cause::RolledBack => {
                return format!(
                    "{fs} may lack its newest data: disks were restored from older images, or \
                     have lost a part of their log"
                );
            }
            Cause::Repair => {
                return format!(
                    "a repair is changing {files} of {fs}, or was interrupted before it listed them"
                );
            }
            Cause::Unknown => {
                return "the record of losses is unreadable, so data may have been lost".into();
            }
        };
        if self.is_unproved {
            return format!(
                "Pulsar cannot tell whether another node has had the locks on {files} of {fs}, so \
                 it bars their programs: while this node was away, a second one has failed or left. \
                 No write is undone"
            );
        }
        if self.cause.is_of_stores() {
            return format!("data written through mmap to {files} of {fs} is lost: {why}");
        }
        if self.of_locks {
            return format!("programs have lost their locks on {files} of {fs}: {why}");
        }

        format!("data written to {files} of {fs} and not yet fsync'd is lost: {why}")
    }
}

impl LostFile {
    /// Names the processes that have lost a lock on the file. `None` if it has lost data.
    pub fn held_by(&self) -> Option<String> {
        let name = |LockHolder { pid, command }: &LockHolder| {
            format!("process {pid} ({})", command.as_deref().unwrap_or("ended"))
        };
        (!self.holders.is_empty()).then(|| Vec::from_iter(self.holders.iter().map(name)).join(", "))
    }
}

impl fmt::Display for BlockReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            BlockReason::SpoiledFile => "its file has lost data",
            BlockReason::LostLock => "it has lost a lock",
            BlockReason::UndoneChange => "its change was undone",
        })
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = humantime::format_rfc3339_seconds(
            UNIX_EPOCH + Duration::from_millis(self.first_time_ms().min(TIME_MS_MAX)),
        );
        write!(f, "on node {} at {time}, {}", self.node, self.what())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn losses_of_older_daemons_stay_readable() {
        let old = json!({
            "time_ms": 1, "node": "n1", "cause": "crash", "fs": "data", "file_count": 1,
            "files": [{ "inode": 7, "generation": null, "path": "/a" }],
            "barred": [{ "pid": 2, "session": 3, "command": "sh" }],
        });
        let loss: Loss = serde_json::from_value(old).unwrap();
        assert_eq!(
            (
                loss.of_locks,
                loss.files[0].held_by(),
                loss.blocked[0].reason
            ),
            (false, None, BlockReason::UndoneChange)
        );
    }

    #[test]
    fn lost_locks_name_files_and_holders() {
        let holder = |pid| LockHolder {
            pid,
            command: (pid == 1).then(|| "flock".into()),
        };
        let locks = [(7, 2), (9, 1), (7, 1), (7, 1), (7, 3), (7, 4)]
            .map(|(inode, pid)| (inode, holder(pid)));
        let loss = Loss::of_locks(1, Cause::CutOff, "data", locks.into());
        assert_eq!(
            loss.what(),
            "programs have lost their locks on 2 file(s) of file system data: the node was cut off"
        );
        assert_eq!(
            loss.files[0].held_by().unwrap(),
            "process 1 (flock), process 2 (ended), process 3 (ended)"
        );

        // An older daemon returns the mark without the keys that it does not know. That must not
        // replace the mark.
        let mut older = json!(loss);
        older.as_object_mut().unwrap().remove("of_locks");
        assert!(
            older["cause"] == "cut_off" && serde_json::from_value::<Loss>(older).unwrap() < loss
        );
    }
}
