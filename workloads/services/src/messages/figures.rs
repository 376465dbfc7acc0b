//! What the products add to the progress of a resource group: the state of a shim, the figures of a
//! partition, and the roster of a troupe.

use super::ServiceState;
use crate::catalog::Edition;
use crate::name::Name;
use crate::reason::{ExplainedState, Reason};
use reports::status::MemberStanding;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The phase of a shim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// It has not tried a checkpoint of its program yet.
    #[default]
    Unknown,
    /// It returns to a checkpoint.
    Restoring,
    /// Its program runs.
    Running,
    /// Its program has exited with code 0.
    Done,
    /// Its journal is of no use, for this reason.
    Stuck(Reason),
}

/// The state of a shim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inside {
    /// Identifies the run that the shim belongs to.
    pub born: Edition,
    /// The shim's present activity.
    pub phase: Phase,
    /// Why its last checkpoint has failed.
    pub trouble: Option<String>,
    /// The time of the last durable checkpoint of this shim, in seconds since 1970.
    pub checkpoint_at: Option<u64>,
    /// The fingerprints of the libraries that this checkpoint needs.
    pub libraries: Option<BTreeMap<String, String>>,
}

/// The figures of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// The number of its keys.
    pub keys: u64,
    /// Their memory.
    pub bytes: u64,
    /// Whether that has reached its limit.
    pub is_full: bool,
    /// Whether the pool has space for its log.
    #[serde(rename = "has_room")]
    pub has_space: bool,
}

/// The report of a troupe's leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// The number of verdicts.
    pub calls: u64,
    /// The number of calls on which members have disagreed.
    pub disagreements: u64,
    /// Each member, with the number of calls that it has finished.
    pub members: Vec<(MemberStanding, u64)>,
    /// Whether enough of them are current.
    pub has_majority: bool,
    /// The version of the program, if all members that answer are current in it.
    pub version: Option<Edition>,
    /// The wanted version, if it has failed its trial, with the reason.
    pub refused: Option<(Edition, String)>,
    /// Whether the program of that version works, but disagrees with the log.
    pub refused_differs: bool,
    /// Why the rebuild of a member has failed. The text ends a sentence about its program.
    pub failure: Option<String>,
    /// Whether so many fail that no majority is left.
    pub is_stuck: bool,
    /// Whether members have disagreed often lately.
    pub is_diverging: bool,
    /// The size of the log.
    pub log_bytes: u64,
    /// The index of a call to which a trial has given another reply.
    pub differs: Option<u64>,
}

/// A troupe's refusal of a new program, in words for the administrator.
pub(crate) struct RefusedProgram {
    pub what: String,
    pub advice: String,
}

impl Roster {
    /// The state of a leader that serves calls.
    pub(crate) fn state(&self) -> ExplainedState {
        match self {
            Roster {
                is_stuck: true,
                failure: Some(why),
                ..
            } => ExplainedState::new(ServiceState::Stuck, Reason::NoMembers(why.clone())),
            Roster {
                has_majority: false,
                ..
            } => ExplainedState::new(ServiceState::Starting, Reason::NoMajority),
            _ => ExplainedState::new(ServiceState::Running, Reason::None),
        }
    }

    /// Says why a troupe has refused this edition of its program, and what helps.
    pub(crate) fn refusal(&self, name: &Name, edition: Edition) -> Option<RefusedProgram> {
        let (_, why) = self
            .refused
            .as_ref()
            .filter(|(refused, _)| *refused == edition)?;
        let advice = if self.refused_differs {
            format!(
                "'pulsar troupe restart {name} --accept-loss' with the new command takes it anyway"
            )
        } else {
            format!("'pulsar troupe logs {name}' shows its output")
        };
        Some(RefusedProgram {
            what: format!("troupe {name} keeps its old program, because the new one {why}"),
            advice,
        })
    }

    /// The roster without the figures that change with each call.
    pub(crate) fn health(&self) -> Roster {
        let members = self
            .members
            .iter()
            .map(|(standing, _)| (*standing, 0))
            .collect();
        Roster {
            calls: 0,
            disagreements: 0,
            log_bytes: 0,
            members,
            ..self.clone()
        }
    }
}
