//! The facts about the work that a command would overwrite. Another site may have written them.

use super::names::show_name;
use crate::rules::schedule::name_at;
use serde::{Deserialize, Serialize};

/// The changes of a directory since a snapshot. Times are seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Changes {
    /// The number of lines that `pulsar snapshot diff` would print.
    pub count: u64,
    /// A few of these lines.
    pub examples: Vec<String>,
    /// The time of the snapshot.
    pub since: u64,
    /// The time of the latest change in a sample.
    pub until: Option<u64>,
    /// Whether the file system has received that snapshot, or was promoted after it. Its changes
    /// are then those of a fail-over or a drill.
    pub has_taken_over: bool,
    /// The time of that promotion, if the cluster has recorded it.
    pub promoted_at: Option<u64>,
}

/// The files of a directory that shares no snapshot with the source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Contents {
    /// Their number, without the directories.
    pub files: u64,
    /// Their latest modification time, in seconds since 1970.
    pub newest: u64,
}

/// The output of `pulsar receive --preview`. The daemon of another site reads it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TargetPreview {
    /// The changes since the common snapshot, if the target is on Pulsar and has that.
    pub changes: Option<Changes>,
    /// The files, if the source has named no common snapshot.
    pub contents: Option<Contents>,
    /// The running services that have files there.
    pub services: Vec<String>,
}

/// A time as `2026-12-25 22:00:00 UTC`.
#[must_use]
pub fn show_time(wall_s: u64) -> String {
    name_at(wall_s)
        .replace('T', " ")
        .replace('.', ":")
        .replace('Z', " UTC")
}

impl std::fmt::Display for Changes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let since = show_time(self.since);
        match self.count {
            0 => return write!(f, "no changes since {since}"),
            1 => write!(f, "1 change since {since}")?,
            count => write!(f, "{count} changes since {since}")?,
        }
        if let Some(until) = self.until {
            write!(f, ", the last one at or after {}", show_time(until))?;
        }
        write!(f, " ({})", show_name(self.examples.join(", ").as_bytes()))
    }
}

impl std::fmt::Display for Contents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.files {
            0 => write!(f, "no files"),
            1 => write!(f, "1 file from {}", show_time(self.newest)),
            files => write!(
                f,
                "{files} files, the newest from {}",
                show_time(self.newest)
            ),
        }
    }
}
