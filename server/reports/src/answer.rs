//! A node's answers to a command, and the orders that both ends name.

pub use super::states::TaskState;

use super::events::Event;
use super::locks::LockReport;
use super::losses::LossReport;
use super::quotas::QuotaList;
use super::snapshots::SnapshotList;
use super::status::{ServiceStatus, Status};
use cluster::config::Class;
use cluster::shell::meter::Reading;
use failure::{Cause, Failure};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An answer from the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The request succeeded.
    Done {
        /// A summary for the user; may be empty.
        text: String,
    },
    /// The status report.
    Status(Box<Status>),
    /// The next entry of the event stream.
    Event(Event),
    /// No more events.
    EndOfEvents,
    /// A join token.
    Token {
        /// The token in the form that `pulsar join` accepts.
        token: String,
    },
    /// Tokens that can still be used.
    Tokens {
        /// One entry per valid token.
        tokens: Vec<JoinTokenStatus>,
    },
    /// The progress of a long task. More answers follow.
    Progress {
        /// A description of the current step.
        text: String,
        /// Steps done.
        done: u64,
        /// Total steps; 0 if unknown.
        total: u64,
    },
    /// An interim message for the user. More answers follow.
    Note {
        /// The text for the user.
        text: String,
    },
    /// A piece of binary output. More answers follow.
    Output {
        /// One character for each byte.
        bytes: String,
    },
    /// State or result of a long task.
    Task(TaskReport),
    /// The node's activity counters.
    Work(Work),
    /// The busiest programs.
    Programs {
        /// This node's report comes first.
        nodes: Vec<super::programs::NodePrograms>,
    },
    /// The file locks of all nodes.
    Locks(LockReport),
    /// The losses of all nodes.
    Losses(LossReport),
    /// The commands and the problems of the past.
    History(super::history::HistoryReport),
    /// The destinations of the alerts, and their mutes.
    Alerts(super::alerts::AlertList),
    /// The result of a test of the alerts.
    AlertTest {
        /// One entry for each node and destination.
        items: Vec<super::alerts::TestDelivery>,
    },
    /// The state of services.
    Services {
        /// One entry for each.
        items: Vec<ServiceStatus>,
    },
    /// The snapshots of a file system.
    Snapshots(SnapshotList),
    /// The accounts of a file system.
    Quotas(QuotaList),
    /// The result of an order about volumes.
    Volumes(super::volumes::VolumeAnswer),
    /// The request failed.
    Error {
        /// The event, its place, and the remedy.
        message: String,
        /// The cause, if a caller acts on it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Cause>,
    },
    /// The result of an order about streams.
    Transfer(super::transfer::TransferReport),
    /// The tenancies of a file system.
    Tenancies(super::tenancies::TenancyList),
    /// The programs of this node that need a restart.
    Broken(super::tenancies::Broken),
    /// The connection to the kernel that a further mount can share.
    Connection {
        /// The id of its mount state.
        id: Option<u64>,
        /// The number of the child of its hidden root, if it has one.
        child: Option<u64>,
    },
    /// The result of a check of disks.
    Probed {
        /// The disks that have not proved to work. A note has the level `ok`.
        doubts: Vec<super::status::Problem>,
    },
    /// The plan, the progress or the result of a compaction.
    Compaction(super::compaction::CompactionReport),
}

impl From<Failure> for Answer {
    fn from(Failure { message, cause, .. }: Failure) -> Answer {
        Answer::Error { message, cause }
    }
}

impl Answer {
    /// Builds a success answer with a summary.
    pub fn done(text: impl Into<String>) -> Answer {
        Answer::Done { text: text.into() }
    }

    /// Builds a piece of binary output.
    pub fn output(bytes: &[u8]) -> Answer {
        Answer::Output {
            bytes: bytes.iter().copied().map(char::from).collect(),
        }
    }

    /// Builds an error answer with a message.
    pub fn error(message: impl Into<String>) -> Answer {
        Answer::Error {
            message: message.into(),
            cause: None,
        }
    }

    /// Whether no answer follows this one.
    pub fn is_last(&self) -> bool {
        match self {
            Answer::Event(_)
            | Answer::Progress { .. }
            | Answer::Note { .. }
            | Answer::Output { .. } => false,
            Answer::Broken(broken) => !broken.more,
            _ => true,
        }
    }
}

/// A join token that can still be used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenStatus {
    /// Names the token in commands. It admits no machine.
    pub id: String,
    /// Seconds until it expires.
    pub valid_s: u64,
    /// How many more machines can join with it; `None` for any number.
    pub uses: Option<u32>,
}

/// A node's activity counters since its daemon started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    /// See [`super::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// Name of the node.
    pub node: String,
    /// Time since the daemon started.
    pub uptime_ms: u64,
    /// The counters of each layer.
    pub meters: Vec<Reading>,
    /// Waits for tokens of the nodes in `asked`.
    pub waits: Vec<Waits>,
    /// The nodes that have reported waits.
    pub asked: Vec<String>,
    /// The counts for Pulsar's own tests. Only a build with debug assertions has any.
    #[serde(default)]
    pub tallies: BTreeMap<String, u64>,
}

/// How often a node had to wait until another one gave up a token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waits {
    /// The node that waited.
    pub node: String,
    /// The node that had the token.
    pub held_by: String,
    /// The number of waits.
    pub times: u64,
}

/// State or result of the collector, the scrubber or a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskReport {
    /// See [`super::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// `gc`, `scrub`, `fsck`.
    pub task: String,
    /// Whether the task runs, or how it has ended.
    pub state: TaskState,
    /// Steps done.
    pub done: u64,
    /// Total steps; 0 if unknown.
    pub total: u64,
    /// Damage or garbage found.
    pub found: u64,
    /// Repaired or freed.
    pub repaired: u64,
    /// Human-readable findings, each with its location.
    pub lines: Vec<String>,
}

/// An order for a long task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskAction {
    /// Start or resume the task.
    Start,
    /// Report the task's progress.
    Status,
    /// Stop after the current step.
    Stop,
}

/// The node or disk that a drain empties.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrainTarget {
    /// The node with this name or id.
    Node(String),
    /// The disk with this id.
    Disk(u32),
}

/// The disks that a check reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeScope {
    /// All disks in service.
    All,
    /// Those that have the only copies of some data while this node is down.
    Stop,
    /// Those that have the other copies of a node's or a disk's data.
    Drain(DrainTarget),
}

/// A property of a file system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FsSetting {
    /// The number of copies of each block.
    Copies(u8),
    /// The maximum size in bytes.
    Limit(Option<u64>),
    /// The name by which commands and mounts find the file system.
    Name(String),
    /// The key of the labels that must differ between the copies; `None` for no spread.
    Spread(Option<String>),
    /// The number of bytes that it takes at once, and keeps.
    Reserve(u64),
    /// The class of its disks; `None` for all disks.
    Class(Option<Class>),
    /// The class of separate mirrors for new structures; `None` keeps them among the data.
    Structures(Option<Class>),
    /// Whether `inotify` reports the changes of other nodes.
    Events(bool),
    /// Whether several nodes may store into the mappings of one file at the same time.
    SharedMappings(bool),
    /// Inode numbers that suit programs which keep only 32 bits or a double. There is no way back.
    PortableInodes,
    /// Whether all descriptors that read and write use the page cache.
    AlwaysCached(bool),
}
