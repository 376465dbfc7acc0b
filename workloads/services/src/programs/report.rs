//! The problems of the services of `pulsar ha`.

use crate::catalog::Service;
use crate::machine::StrayInstance;
use crate::messages::ServiceState;
use crate::reason::Reason;
use crate::spec::Fence;
use crate::world::World;
use reports::status::{Problem, ProblemCode, ServiceStatus, Severity, node_name};

/// A restart and a move explain this many failures. A service with more is failing, even while it
/// runs.
const FAILURES_USUAL: u32 = 2;

impl World {
    pub(crate) fn service_problem(
        &self,
        service: &Service,
        status: &ServiceStatus,
    ) -> Option<Problem> {
        let name = &service.name;
        let failures = self.past_failures(&service.group).failures.count;
        let what = format!("service {name} {}", status.reason);
        let logs = format!("'pulsar ha logs {name}' shows its output");
        let failing = |level, what: String| {
            let action = match status.checkpoint_at {
                Some(_) => format!(
                    "{logs}; each start returns to its checkpoint, until you run 'pulsar ha start \
                     {name} --anew'"
                ),
                None => format!("{logs}; correct the cause, and run 'pulsar ha restart {name}'"),
            };
            Problem::new(ProblemCode::ServiceFailing, what, action)
                .with_severity(level)
                .of_service(&service.name)
        };

        let down = |level, action: String| {
            Problem::new(ProblemCode::ServiceDown, what.clone(), action)
                .with_severity(level)
                .of_service(&service.name)
        };
        match (status.state, self.failure_of(service)) {
            (ServiceState::Stopped | ServiceState::Done, _) => None,
            (state, _)
                if self.catalog.maintained.contains(&service.group)
                    && state != ServiceState::Stuck =>
            {
                let what = format!(
                    "service {name} is in maintenance, so Pulsar neither checks nor restarts it"
                );
                let action = format!("run 'pulsar ha maintenance {name} --cancel' after your work");
                Some(
                    Problem::new(ProblemCode::ServiceMaintenance, what, action)
                        .of_service(&service.name),
                )
            }
            (ServiceState::Failing, _) => Some(failing(Severity::Bad, what.clone())),
            (ServiceState::Starting, _) => Some(down(Severity::Warning, format!("wait; {logs}"))),
            (ServiceState::Waiting, _) => Some(down(
                Severity::Bad,
                match self.better_owner(service) {
                    Some(node) => {
                        format!("'pulsar ha move {name} {node}' starts it, but restarts its group")
                    }
                    None => format!("'pulsar ha status {name}' shows what each node lacks"),
                },
            )),
            (ServiceState::Stuck, _) => {
                let node = status.node.as_deref().unwrap_or_default();
                Some(down(
                    Severity::Bad,
                    format!(
                        "look for the cause in 'dmesg' on {node}; if you reboot {node}, the \
                         service moves"
                    ),
                ))
            }
            (ServiceState::Running, _) if self.state_of(service).reason == Reason::HeldUp => {
                let action = "fix the other problems of 'pulsar status'; a restart cannot help";
                Some(
                    Problem::new(ProblemCode::ServiceFailing, what, action)
                        .with_severity(Severity::Warning)
                        .of_service(&service.name),
                )
            }
            (ServiceState::Running, Some(why)) if failures > FAILURES_USUAL => Some(failing(
                Severity::Warning,
                format!("service {name} runs after {failures} failures; at last it {why}"),
            )),
            (ServiceState::Running, _) => self.lacks_standby(service),
        }
    }

    /// The name of a node that could run a follower with its group, if the owner cannot.
    fn better_owner(&self, service: &Service) -> Option<String> {
        let group = &service.group;
        let owner = self.holder(&service.group)?;
        let place = self
            .catalog
            .active(group)
            .position(|other| other.name == service.name)?;
        let node = self
            .others_for(group, owner)
            .find(|node| self.fit(*node, group) > place && self.fit(owner, group) <= place)?;
        Some(node_name(&self.config, node))
    }

    /// Finds a node that has an address of a service in its own settings.
    pub(crate) fn taken_address(&self, service: &Service) -> Option<Problem> {
        let (node, ip) = self.offers.iter().find_map(|(node, offer)| {
            Some((*node, offer.means.findings(service)?.taken.first()?))
        })?;
        let node = node_name(&self.config, node);
        let what = format!(
            "node {node} has the address {ip} of service {} in its own settings, so clients may \
             reach it",
            service.name
        );
        let action =
            format!("remove the address on {node}, and whatever has set it, such as keepalived");

        Some(Problem::new(ProblemCode::AddressNotFree, what, action).of_service(&service.name))
    }

    /// Finds a node that runs a service's unit outside the cluster's control.
    pub(crate) fn stray(&self, service: &Service) -> Option<Problem> {
        let unit = service.spec.unit.as_ref()?;
        let node = self.stray_node(service)?;
        let may_be_own = self.means(node).holes.unguarded.contains_key(&service.name);
        let node = node_name(&self.config, node);
        let name = &service.name;
        let instance = self.stray_instance(service);
        let what = match instance {
            Some(StrayInstance { process, .. }) => format!(
                "node {node} runs {unit} by itself, and its {process} works in the directory of \
                 service {name}, so the service starts nowhere"
            ),
            None => format!(
                "node {node} runs the unit of service {name} by itself, so two servers may share \
                 its files"
            ),
        };

        let action = if service.spec.fence == Fence::Waived {
            format!(
                "run 'pulsar ha stop {}', then 'systemctl disable --now {unit}' on {node}, and \
                 check the files",
                service.name
            )
        } else if instance.is_some() {
            format!(
                "if that is the own server of {node}, give it other files; otherwise do not stop \
                 it in order, which would write to those files, but run 'systemctl kill \
                 --signal=KILL {unit}' there"
            )
        } else if may_be_own {
            format!(
                "if that is the own server of {node}, leave the node out with 'pulsar ha set {} \
                 on=…'; otherwise do not stop it in order, but run 'systemctl kill --signal=KILL \
                 {unit}' there",
                service.name
            )
        } else {
            format!(
                "do not stop it in order, which would write to those files; if it still runs in a \
                 minute, run 'systemctl kill --signal=KILL {unit}' on {node}"
            )
        };

        Some(Problem::new(ProblemCode::UnitNotManaged, what, action).of_service(&service.name))
    }
}
