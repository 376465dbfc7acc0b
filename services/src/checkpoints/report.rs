//! The state of a shim, and the problems of its checkpoints.

use crate::groups::catalog::{Edition, Service};
use crate::groups::world::World;
use crate::messages::ServiceState;
use crate::reason::Reason;
use reports::status::{Problem, ProblemCode, ServiceStatus};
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

impl World {
    /// The libraries of a service's last checkpoint, with their fingerprints.
    pub(crate) fn libraries(&self, service: &Service) -> impl Iterator<Item = (&String, &String)> {
        self.records
            .get(&service.group)
            .and_then(|record| record.checkpoint(service)?.libraries.as_ref())
            .into_iter()
            .flatten()
    }

    /// Why a service's checkpoints fail.
    pub(crate) fn trouble(&self, service: &Service) -> Option<&String> {
        self.inside(service)?.trouble.as_ref()
    }

    /// The state of the program in a service's shim.
    pub(crate) fn inside(&self, service: &Service) -> Option<&Inside> {
        self.live(&service.group)?
            .progress
            .members
            .get(&service.name)?
            .inside
            .as_ref()
    }

    pub(crate) fn checkpoint_problem(
        &self,
        service: &Service,
        status: &ServiceStatus,
    ) -> Option<Problem> {
        let name = &service.name;
        let what = format!("service {} {}", service.name, status.reason);
        let down = |what: String, action: String| {
            Some(Problem::new(ProblemCode::ServiceDown, what, action).of_service(&service.name))
        };

        match (status.state, self.state_of(service).1) {
            (ServiceState::Done, _) if service.spec.keep.is_none() => down(
                format!("service {name} has exited with code 0, so its clients get no answer"),
                format!("run 'pulsar ha start {name} --anew', or remove it"),
            ),
            (ServiceState::Stuck, Reason::CannotRestore(_) | Reason::NoFirstCheckpoint(_)) => down(
                what,
                format!(
                    "correct the cause; 'pulsar ha start {name} --anew' gives its checkpoint up"
                ),
            ),
            (ServiceState::Running | ServiceState::Failing, _)
                if self.trouble(service).is_some() =>
            {
                let effect = match status.checkpoint_at {
                    _ if service.spec.hold => "its clients get no answer",
                    Some(_) => "a failure loses its work since the last one",
                    None => "a failure loses all its work",
                };
                let action = format!("correct the cause; until then, {effect}");
                Some(
                    Problem::new(ProblemCode::CheckpointFailing, what, action)
                        .of_service(&service.name),
                )
            }
            _ => None,
        }
    }
}
