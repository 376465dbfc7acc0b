//! Losses of data that programs had written: the report of `pulsar losses`, and the [`Record`] that each node keeps.

mod record;

pub use record::{Marks, Record};

use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

/// The maximum number of files that one loss lists. It counts all.
const FILES_MAX: usize = 1000;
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
    /// The record was damaged, or comes from a later version.
    #[default]
    #[serde(other)]
    Unknown,
}

/// One event in which a node lost data.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Loss {
    /// When the node learned of the loss, in milliseconds since 1970. It grows with each loss of a node.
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
    /// The programs that may change nothing more, because the loss has undone their finished calls.
    pub barred: Vec<BarredProgram>,
}

/// A file or directory that lost changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LostFile {
    /// The inode number.
    pub inode: u64,
    /// Tells the file from a later one with the same number, if the node knows it.
    pub generation: Option<u64>,
    /// One of its paths in its file system; `None` if the name is lost as well, or out of reach.
    pub path: Option<String>,
}

/// A running program whose changes fail until an administrator acknowledges the loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BarredProgram {
    /// The process.
    pub pid: u32,
    /// Its process session.
    pub session: u32,
    /// The name of its program, with unprintable bytes escaped.
    pub command: String,
}

/// The mounts of a node, which bar programs after a loss.
pub trait Bars: Send + Sync {
    /// The running programs that are barred from a file system.
    fn barred(&self, fs: &str) -> Vec<BarredProgram>;

    /// Lets all programs continue. Must return at once.
    fn lift(&self);
}

/// The losses of a cluster that no administrator has acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossReport {
    /// See [`crate::report::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The losses, oldest first.
    pub items: Vec<Loss>,
    /// The nodes that have lost data and do not answer. The items have only the last loss of each, without its files.
    pub silent: Vec<String>,
    /// Whether the node that reports is in the majority. Otherwise it may not know all losses.
    #[serde(default)]
    pub current: bool,
}

impl Loss {
    /// A loss in a file system. [`Record::add`] gives it its node.
    pub fn of(time_ms: u64, cause: Cause, fs: &str, mut files: Vec<LostFile>) -> Loss {
        let file_count = Some(files.len()).filter(|count| *count > 0);
        files.truncate(FILES_MAX);
        Loss { time_ms, cause, fs: Some(fs.into()), file_count, files, ..Loss::default() }
    }

    /// Describes the loss and its cause, without the node, the time or the name of a file.
    pub fn what(&self) -> String {
        let fs = self.fs.as_ref().map_or_else(|| "any file system".into(), |fs| format!("file system {fs}"));
        let files = self.file_count.map_or_else(|| "unknown files".into(), |count| format!("{count} file(s)"));
        let why = match self.cause {
            Cause::Crash => "pulsard crashed",
            Cause::CutOff => "the node was cut off",
            Cause::Stop => "pulsard could not flush it before it stopped",
            Cause::Accepted if self.fs.is_none() => {
                return "'--accept-loss' may have given up the newest data of each file system".into();
            }
            Cause::Accepted => return format!("'--accept-loss' has given up the newest data of {fs}"),
            Cause::Unknown => return "the record of losses is unreadable, so data may have been lost".into(),
        };
        format!("data written to {files} of {fs} and not yet fsync'd is lost: {why}")
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(self.time_ms.min(TIME_MS_MAX)));
        write!(f, "on node {} at {time}, {}", self.node, self.what())
    }
}
