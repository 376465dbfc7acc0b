//! The problems of a service's checkpoints.

use crate::catalog::Service;
use crate::messages::ServiceState;
use crate::reason::Reason;
use crate::world::World;
use reports::status::{Problem, ProblemCode, ServiceStatus};

impl World {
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

        match (status.state, self.state_of(service).reason) {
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
