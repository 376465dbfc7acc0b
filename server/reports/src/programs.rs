//! The orders and the reports with which `pulsar top` names the busiest programs.
//!
//! The reports name users' programs and files, so only the control socket may answer with them.
//! Each name in them is already printable.

use serde::{Deserialize, Serialize};

/// An order of one running `pulsar top` to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramOrder {
    /// A random number that tells this command from others.
    pub viewer: u64,
    /// What the node does.
    pub step: CountStep,
    /// What makes a program or a file one of the busiest.
    pub ranking: Ranking,
}

/// A step of counting. A node stops by itself if the orders end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CountStep {
    /// Begin to count, or continue.
    Count,
    /// Report the counts, and continue from zero.
    Report,
    /// Report the counts, and stop.
    Finish,
}

/// The measure by which programs and files are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ranking {
    /// A mix of the other three.
    Load,
    /// The bytes that were read and written.
    Bytes,
    /// The number of calls.
    Calls,
    /// The number of flushes.
    Flushes,
}

/// The work of a program, or its work on one file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallCounts {
    /// The calls that have reached the daemon.
    pub calls: u64,
    /// The bytes that they have read.
    pub read_bytes: u64,
    /// The bytes that they have written.
    pub written_bytes: u64,
    /// Those of the calls that have waited for the disks.
    pub flushes: u64,
    /// The measure of this work by the order's [`Ranking`].
    pub rank: u64,
}

/// The busiest programs of one node since its last report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePrograms {
    /// Name of the node.
    pub node: String,
    /// Why the node has no report.
    pub obstacle: Option<String>,
    /// For how long the node has counted.
    pub elapsed_ms: u64,
    /// The busiest come first.
    pub programs: Vec<ProgramLoad>,
    /// The number of less busy programs.
    pub omitted: usize,
}

impl NodePrograms {
    /// Stands for a node that has no report.
    pub fn missing(node: String, obstacle: impl Into<String>) -> NodePrograms {
        NodePrograms {
            node,
            obstacle: Some(obstacle.into()),
            ..NodePrograms::default()
        }
    }
}

/// A running process, or all ended ones with the same command, user and place.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProgramName {
    /// The name of the program.
    pub command: String,
    /// The id of a process that still runs.
    pub pid: Option<u32>,
    /// The number of its user.
    pub uid: Option<u32>,
    /// The name that its node has for that number.
    pub user: Option<String>,
    /// The name or the short id of its container.
    pub container: Option<String>,
    /// Its systemd unit, outside of containers.
    pub unit: Option<String>,
}

/// The work of one program.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramLoad {
    /// Who has caused it.
    pub name: ProgramName,
    /// The number of its processes that have ended.
    pub ended: usize,
    /// All its work.
    pub counts: CallCounts,
    /// Its busiest files and directories.
    pub files: Vec<FileLoad>,
}

/// The work of one program on one file or directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLoad {
    /// Name of the file system.
    pub fs: String,
    /// The inode number.
    pub inode: u64,
    /// The path within the file system; `None` if the file is removed, or out of reach.
    pub path: Option<String>,
    /// The work.
    pub counts: CallCounts,
}
