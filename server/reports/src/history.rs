//! The entries of `pulsar history`: the commands of administrators, and the beginnings and ends of
//! problems.
//!
//! Excludes: how the nodes keep and share them (`history`).

use super::problem::{ProblemId, ProblemSubject, Severity};
use serde::{Deserialize, Serialize};

/// One thing that has happened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// When it began, in milliseconds since 1970 by the date of the cluster.
    pub time_ms: u64,
    /// The name of the node that has recorded it.
    pub node: String,
    /// The command line without its secrets, or the description of the problem.
    pub text: String,
    /// What kind of thing it is.
    pub what: Happening,
}

/// The kinds of entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Happening {
    /// An administrator has run a command.
    Command {
        /// The person who has logged in, even after `sudo` or `su`.
        user: String,
        /// How the command has ended.
        outcome: CommandOutcome,
    },
    /// A problem has begun.
    ProblemBegan(RecordedProblem),
    /// A problem has ended.
    ProblemEnded(RecordedProblem),
}

/// How a command has ended. A later variant says more than an earlier one, and replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CommandOutcome {
    /// It had not ended when its node last checked.
    Running,
    /// Its machine went down before the daemon had seen the end.
    Unknown,
    /// A signal has ended it. The cluster may have continued its work.
    Interrupted,
    /// Its exit code was not 0.
    Failed,
    /// Its exit code was 0.
    Ok,
}

/// The facts of a problem that all users may see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedProblem {
    /// The name of its code.
    pub code: String,
    /// The thing that has the problem.
    pub subject: ProblemSubject,
    /// Its severity.
    pub level: Severity,
}

impl RecordedProblem {
    /// Its identity.
    pub fn id(&self) -> ProblemId {
        ProblemId {
            code: self.code.clone(),
            subject: self.subject.clone(),
        }
    }
}

/// The time for which a problem has lasted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ProblemSpan {
    /// The problem.
    pub problem: RecordedProblem,
    /// Its beginning, in seconds since 1970.
    pub began_s: u64,
    /// Its end, unless it still lasts.
    pub ended_s: Option<u64>,
}

/// The answer to `pulsar history`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryReport {
    /// See [`super::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The oldest entry comes first.
    pub items: Vec<HistoryEntry>,
    /// The nodes whose newest entries may be missing.
    pub unheard: Vec<String>,
    /// The reasons on this node why entries may be missing, or may get lost.
    pub warnings: Vec<String>,
}
