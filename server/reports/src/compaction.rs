//! The order and the report of `pulsar fs compact`.

use crate::answer::TaskState;
use serde::{Deserialize, Serialize};

/// What `pulsar fs compact` wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompactionOrder {
    /// Run it, until it ends or the client disconnects.
    Start,
    /// Only say what it would copy and gain.
    DryRun,
    /// Report the run of any node.
    Status,
    /// Stop the run of any node.
    Stop,
}

/// The plan, the progress or the result of a compaction. Sizes count one copy of the data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactionReport {
    /// See [`super::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The name of the file system.
    pub fs: String,
    /// The node of the run; `None` if there is no run.
    pub node: Option<String>,
    /// Whether it runs, or how it has ended. After a dry run it is `idle`.
    pub state: TaskState,
    /// The data that it plans to copy.
    pub planned_bytes: u64,
    /// The data that it has copied.
    pub copied_bytes: u64,
    /// The space that it expects to give back to the pool, with the regions that are empty already.
    pub expected_gain_bytes: u64,
    /// The space that has gone back to the pool during the run.
    pub gain_bytes: u64,
    /// The further gain that it would have, if the blocks of snapshots could move.
    pub kept_by_snapshots_bytes: u64,
    /// The same in sentences.
    pub lines: Vec<String>,
}
