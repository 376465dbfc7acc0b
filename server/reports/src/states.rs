//! The states in the reports. Each has one word, in JSON as in text, and scripts depend on it.

use super::status::ServiceKind;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Says whether the cluster can use a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskState {
    /// The cluster uses it.
    Ok,
    /// Its node is down.
    Offline,
    /// It has failed.
    Faulted,
    /// Its node's daemon runs without it.
    Missing,
}

/// The state of a copy of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyState {
    /// It has all acknowledged writes.
    InSync,
    /// It receives the writes that it lacks.
    Syncing,
    /// It lacks writes.
    Stale,
}

/// The state of the collector, the scrubber or a check. Of the states of several nodes, the
/// greatest one counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskState {
    /// It has not run since the daemon started.
    #[default]
    Idle,
    /// It has reached its end.
    Done,
    /// It has reached its end on only some nodes.
    Incomplete,
    /// The administrator has stopped it.
    Stopped,
    /// The administrator has paused it.
    Paused,
    /// An error has ended it.
    Failed,
    /// It is under way.
    Running,
}

/// Says whether a service runs, or why it does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceState {
    /// It should run, and waits for a node or for another service.
    Waiting,
    /// It has begun, and is not ready yet.
    Starting,
    /// It is ready.
    Running,
    /// The administrator has stopped it.
    Stopped,
    /// It has failed, and has not been ready since.
    Failing,
    /// It needs help: one of its processes cannot be killed, no node can continue from its
    /// checkpoint, or no replay of its log fits.
    Stuck,
    /// Its program has checkpoints, and has exited with code 0.
    Done,
}

/// The state of a troupe's member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberStanding {
    /// Its program has the troupe's state.
    Current,
    /// It is on its way there.
    Rebuilding,
    /// It does not answer.
    Absent,
}

macro_rules! display_as_in_json {
    ($($state:ty),*) => {$(
        impl fmt::Display for $state {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.serialize(f)
            }
        }
    )*};
}

display_as_in_json!(
    DiskState,
    TaskState,
    ServiceState,
    ServiceKind,
    MemberStanding
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_keep_their_words() {
        let words = serde_json::json!([
            ["ok", "offline", "faulted", "missing"],
            ["in_sync", "syncing", "stale"],
            ["idle", "done", "incomplete", "stopped", "failed", "running"],
            ["current", "rebuilding", "absent"],
        ]);
        let states: (
            Vec<DiskState>,
            Vec<CopyState>,
            Vec<TaskState>,
            Vec<MemberStanding>,
        ) = serde_json::from_value(words.clone()).unwrap();
        assert_eq!(serde_json::to_value(&states).unwrap(), words);
        assert_eq!(
            format!("{:>3}|{:9}|", DiskState::Ok, TaskState::Running),
            " ok|running  |"
        );
    }
}
