//! The part of `pulsar status` that concerns services, as a pure function of their state.

use crate::Name;
use crate::groups::catalog::Service;
use crate::groups::place::OTHER_LIBRARY;
use crate::groups::world::World;
use crate::messages::{CANNOT_RESTORE, Roster, ServiceState, Standing, Usage};
use crate::spec::Kind;
use crate::store::FS_NAME;
use cluster::NodeId;
use node::report::size::human;
use node::report::status::{Level, MemberStatus, PartitionStatus, Problem, ServiceStatus, Status, node_name};

/// A restart and a move explain this many failures. A service with more is failing, even while it runs.
const FAILURES_USUAL: u32 = 2;

/// The services of a cluster, and their problems.
#[derive(Clone, Debug, Default)]
pub struct Overview {
    /// In the order of their starts.
    pub services: Vec<ServiceStatus>,
    /// The problems.
    pub problems: Vec<Problem>,
    /// The names of the nodes on standby.
    pub standby: Vec<String>,
}

impl Overview {
    /// The report of a node that cannot read the state.
    pub(crate) fn unknown(why: &str) -> Overview {
        let what = format!("this node does not know whether the services run: {why}");
        let action = format!("solve the other problems first; no service can move while file system {FS_NAME} is out of reach");
        Overview {
            problems: vec![Problem { code: "service_down".into(), level: Level::Bad, what, action }],
            ..Overview::default()
        }
    }

    /// Adds all this to the status of a node in the majority.
    pub fn add_to(self, status: &mut Status) {
        if status.current {
            status.nodes.iter_mut().for_each(|node| node.standby = self.standby.contains(&node.name));
            status.services = self.services;
            status.problems.extend(self.problems);
            status.problems.sort_by_key(|problem| std::cmp::Reverse(problem.level));
        }
    }
}

impl World {
    pub(crate) fn overview(&self) -> Overview {
        let services = self.catalog.wholes().map(|service| self.summary(service)).collect();
        // The parts of a store mostly share their problem.
        let worst = |whole: &Service| {
            let own = self.catalog.parts(&whole.name).filter_map(|part| self.problem(part, &self.status_of(part)));
            own.min_by_key(|problem| std::cmp::Reverse(problem.level))
        };
        let problems = self.catalog.wholes().flat_map(|whole| [worst(whole), self.deafness(whole)]).flatten();
        let problems = problems.chain(self.catalog.services.iter().filter_map(|service| self.stray(service)));
        let standby = self.catalog.standby.iter().map(|node| node_name(&self.config, *node)).collect();
        Overview { problems: problems.collect(), services, standby }
    }

    /// Says why each node cannot take a service.
    pub(crate) fn refusals(&self, service: &Service) -> Vec<String> {
        let nodes = self.config.nodes.iter();
        nodes.filter_map(|(id, node)| Some(format!("{} {}", node.name, self.why_not(*id, service)?))).collect()
    }

    /// Says why some nodes cannot run all of a seat.
    pub(crate) fn refusals_of(&self, seat: &Name, is_meant: impl Fn(NodeId) -> bool) -> String {
        let why_not = |id| self.catalog.active(seat).find_map(|service| self.why_not(id, service));
        let nodes = self.config.nodes.iter().filter(|(id, _)| is_meant(**id));
        let reasons: Vec<String> = nodes.filter_map(|(id, node)| Some(format!("{} {}", node.name, why_not(*id)?))).collect();
        if reasons.is_empty() { "the cluster has no other node".into() } else { reasons.join(", ") }
    }

    pub(crate) fn status_of(&self, service: &Service) -> ServiceStatus {
        let (record, (state, reason)) = (self.records.get(&service.seat), self.state_of(service));
        let trouble = self.trouble(service).filter(|_| state == ServiceState::Running);
        let reason = trouble.map_or(reason, |why| format!("runs, but its checkpoints fail: {why}"));
        // No packet leaves such a service.
        let state = if trouble.is_some() && service.spec.hold { ServiceState::Failing } else { state };
        let holder = self.holder(&service.seat).filter(|_| state != ServiceState::Stopped);
        ServiceStatus {
            name: service.name.to_string(),
            state,
            node: holder.map(|node| node_name(&self.config, node)),
            term: record.map_or(0, |record| record.term.0.into()),
            reason,
            seat: service.seat.to_string(),
            addresses: service.spec.ip.iter().map(ToString::to_string).collect(),
            starts: record.map_or(0, |record| record.starts(service)),
            ineligible: self.refusals(service),
            kind: service.spec.kind(),
            listen: service.spec.listen.map(|address| address.to_string()),
            checkpoint_at: record.and_then(|record| record.checkpoint(service)?.checkpoint_at),
            members: Vec::new(),
            calls: self.roster(service).map(|roster| roster.calls),
            disagreements: self.roster(service).map(|roster| roster.disagreements),
            partitions: Vec::new(),
        }
    }

    /// The status of a service with all its parts.
    pub(crate) fn summary(&self, whole: &Service) -> ServiceStatus {
        let mut summary = self.status_of(whole);
        for (part, standing, applied) in self.members(whole) {
            let node = self.holder(&part.seat).map(|node| node_name(&self.config, node));
            summary.members.push(MemberStatus { node, state: format!("{standing:?}").to_lowercase(), applied });
        }
        for (part, store) in self.catalog.parts(&whole.name).filter_map(|part| Some((part, part.spec.store?))) {
            let ServiceStatus { seat, state, node, term, reason, .. } = self.status_of(part);
            let Usage { keys, bytes, is_full, has_room } = self.usage(part).unwrap_or_default();
            match (summary.state, state) {
                (ServiceState::Running, ServiceState::Running) if is_full || !has_room => {
                    summary.reason = "refuses writes".into()
                }
                (ServiceState::Running, ServiceState::Running) => {}
                (ServiceState::Running, _) => (summary.state, summary.reason) = (state, reason),
                _ => {}
            }
            summary.partitions.push(PartitionStatus { seat, state, node, term, keys, bytes, max_bytes: store.partition_bytes() });
        }
        if let Some(faults) = Some(self.listeners(whole).faults).filter(|faults| !faults.is_empty() && summary.reason.is_empty())
        {
            summary.reason = format!("runs, but {}", faults.join(", "));
        }
        summary
    }

    /// The members of a troupe, each with the number of its calls.
    fn members<'a>(&'a self, leader: &'a Service) -> impl Iterator<Item = (&'a Service, Standing, u64)> {
        let said = self.roster(leader).map_or(&[][..], |roster| &roster.members);
        self.catalog.parts(&leader.name).filter(|part| part.is_member()).enumerate().map(|(at, part)| {
            let (standing, applied) =
                said.get(at).copied().filter(|_| self.holder(&part.seat).is_some()).unwrap_or((Standing::Absent, 0));
            (part, standing, applied)
        })
    }

    fn troupe_problem(&self, leader: &Service, status: &ServiceStatus) -> Option<Problem> {
        let name = &leader.name;
        let look = format!("'pulsar troupe status {name}' and 'pulsar troupe logs {name}' show more");
        let degraded = |level, what, action| Some(Problem { code: "troupe_degraded".into(), level, what, action });
        let diverging = |what, action| Some(Problem { code: "troupe_diverging".into(), level: Level::Warning, what, action });
        match (status.state, self.roster(leader)) {
            (ServiceState::Stuck, _) => {
                let action =
                    format!("correct the program, and run 'pulsar troupe restart {name}'; --accept-loss takes other replies");
                degraded(Level::Bad, format!("troupe {name} {}", status.reason), action)
            }
            (ServiceState::Running, Some(roster @ Roster { refused: Some((edition, _)), .. })) => {
                let (what, advice) = roster.refusal(name, *edition)?;
                diverging(what, format!("apply the old command again; {advice}"))
            }
            (ServiceState::Running, Some(Roster { is_diverging: true, .. })) => {
                let action = format!(
                    "look for clocks, random numbers and parallel nested calls in the program, or for a bad machine in 'pulsar events'; {look}"
                );
                diverging(format!("the members of troupe {name} often disagree"), action)
            }
            (ServiceState::Running, roster) => {
                let (part, standing, _) = self.members(leader).find(|(_, standing, _)| *standing != Standing::Current)?;
                let why = match (standing, roster.and_then(|roster| roster.failure.as_ref()), self.status_of(part).reason) {
                    (Standing::Absent, _, reason) if reason.is_empty() => "does not answer".into(),
                    (Standing::Absent, _, reason) => reason,
                    (_, Some(why), _) => format!("cannot be rebuilt, because its program {why}"),
                    _ => "is being rebuilt".into(),
                };
                degraded(Level::Warning, format!("{} {why}", part.title()), look)
            }
            _ => degraded(Level::Bad, format!("troupe {name} {}", status.reason), format!("its callers wait; {look}")),
        }
    }

    fn usage(&self, service: &Service) -> Option<Usage> {
        self.live(&service.seat)?.progress.usage
    }

    /// The last failure of a service that still counts.
    fn failure_of(&self, service: &Service) -> Option<String> {
        self.history(&service.seat).failures.last.filter(|(name, _)| *name == service.name).map(|(_, why)| why)
    }

    fn has_failed_everywhere(&self, seat: &Name) -> bool {
        let failed = self.history(seat).nodes;
        self.offers.keys().all(|node| self.fit(*node, seat) == 0 || failed.contains(node))
    }

    /// The stopped service that keeps this one from running. That may be this one itself.
    pub(crate) fn stopped_before<'a>(&'a self, service: &'a Service) -> Option<&'a Name> {
        let before = self.catalog.group(&service.seat).take_while(|other| other.name != service.name);
        [service].into_iter().chain(before).find(|other| other.is_stopped).map(|other| &other.name)
    }

    /// The state of a service, and its reason as the end of a sentence about the service.
    fn state_of(&self, service: &Service) -> (ServiceState, String) {
        let member = self.live(&service.seat).and_then(|record| record.progress.members.get(&service.name));
        let is_retiring = [&service.name, &service.seat].iter().any(|name| self.catalog.retiring.contains(*name));
        match (member, self.failure_of(service), self.stopped_before(service)) {
            (Some(member), ..) if member.runs.is_some() && member.state != ServiceState::Starting => {
                (member.state, member.reason.clone())
            }
            (.., Some(stopped)) if *stopped == service.name => (ServiceState::Stopped, String::new()),
            (.., Some(stopped)) => (ServiceState::Stopped, format!("follows {stopped}, which is stopped")),
            _ if is_retiring => {
                (ServiceState::Waiting, "waits for the end of a change; repeat the command if it was interrupted".into())
            }
            _ if self.holder(&service.seat).is_none() && self.offers.keys().all(|node| self.fit(*node, &service.seat) == 0) => {
                let first = self.catalog.get(&service.seat).unwrap_or(service);
                match self.refusals(first).join(", ") {
                    why if why.contains(OTHER_LIBRARY) => (ServiceState::Stuck, format!("{CANNOT_RESTORE}: {why}")),
                    why => (ServiceState::Waiting, format!("has no eligible node: {why}")),
                }
            }
            (_, Some(failure), _) if failure.starts_with(CANNOT_RESTORE) && self.has_failed_everywhere(&service.seat) => {
                (ServiceState::Stuck, failure)
            }
            (_, Some(failure), _) => (ServiceState::Failing, failure),
            (Some(member), ..) => (member.state, member.reason.clone()),
            (None, ..) => (ServiceState::Waiting, "waits for its next owner".into()),
        }
    }

    fn problem(&self, service: &Service, status: &ServiceStatus) -> Option<Problem> {
        match service.spec.kind() {
            Kind::Service => self.service_problem(service, status),
            Kind::Store => self.store_problem(service, status),
            Kind::Troupe if service.is_member() => None,
            Kind::Troupe => self.troupe_problem(service, status),
        }
    }

    fn store_problem(&self, part: &Service, status: &ServiceStatus) -> Option<Problem> {
        let (title, name) = (part.title(), part.name.whole());
        if status.state != ServiceState::Running {
            let level = if status.state == ServiceState::Starting { Level::Warning } else { Level::Bad };
            let action = format!("its clients wait; 'pulsar kv status {name}' shows what each node lacks");
            return Some(Problem { code: "kv_down".into(), level, what: format!("{title} {}", status.reason), action });
        }
        let (why, action) = match self.usage(part)? {
            Usage { has_room: false, .. } => ("the disks are full".into(), "free some space, or add a disk"),
            Usage { is_full: true, bytes, .. } => {
                (format!("its keys take {}", human(bytes)), "delete keys, or raise max_memory with 'pulsar apply'")
            }
            _ => return self.lacks_standby(part),
        };
        let what = format!("{title} refuses writes, because {why}");
        Some(Problem { code: "kv_full".into(), level: Level::Bad, what, action: action.into() })
    }

    /// Finds nodes that cannot listen for a service's clients.
    fn deafness(&self, service: &Service) -> Option<Problem> {
        let faults = Some(self.listeners(service).faults).filter(|faults| !faults.is_empty())?;
        let what = format!("some clients cannot reach {} {}: {}", service.spec.kind(), service.name, faults.join(", "));
        let action = "stop the program that has the port, or choose another one with 'pulsar apply'".into();
        Some(Problem { code: "not_listening".into(), level: Level::Bad, what, action })
    }

    fn service_problem(&self, service: &Service, status: &ServiceStatus) -> Option<Problem> {
        let (name, failures) = (&service.name, self.history(&service.seat).failures.count);
        let what = format!("service {name} {}", status.reason);
        let logs = format!("'pulsar ha logs {name}' shows its output");
        let failing = |level, what| {
            let action = match status.checkpoint_at {
                Some(_) => format!("{logs}; each start returns to its checkpoint, until you run 'pulsar ha start {name} --anew'"),
                None => format!("{logs}; correct the cause, and run 'pulsar ha restart {name}'"),
            };
            Problem { code: "service_failing".into(), level, what, action }
        };
        let down = |level, action| Problem { code: "service_down".into(), level, what: what.clone(), action };
        match (status.state, self.failure_of(service)) {
            (ServiceState::Done, _) if service.spec.keep.is_none() => Some(Problem {
                what: format!("service {name} has exited with code 0, so its clients get no answer"),
                ..down(Level::Bad, format!("run 'pulsar ha start {name} --anew', or remove it"))
            }),
            (ServiceState::Stopped | ServiceState::Done, _) => None,
            (ServiceState::Stuck, _) if status.reason.contains("checkpoint") => {
                Some(down(Level::Bad, format!("correct the cause; 'pulsar ha start {name} --anew' gives its checkpoint up")))
            }
            (ServiceState::Running | ServiceState::Failing, _) if self.trouble(service).is_some() => {
                let effect = match status.checkpoint_at {
                    _ if service.spec.hold => "its clients get no answer",
                    Some(_) => "a failure loses its work since the last one",
                    None => "a failure loses all its work",
                };
                let action = format!("correct the cause; until then, {effect}");
                Some(Problem { code: "checkpoint_failing".into(), level: Level::Bad, what, action })
            }
            (ServiceState::Failing, _) => Some(failing(Level::Bad, what.clone())),
            (ServiceState::Starting, _) => Some(down(Level::Warning, format!("wait; {logs}"))),
            (ServiceState::Waiting, _) => Some(down(Level::Bad, format!("'pulsar ha status {name}' shows what each node lacks"))),
            (ServiceState::Stuck, _) => {
                let node = status.node.as_deref().unwrap_or_default();
                Some(down(
                    Level::Bad,
                    format!("look for the cause in 'dmesg' on {node}; if you reboot {node}, the service moves"),
                ))
            }
            (ServiceState::Running, Some(why)) if failures > FAILURES_USUAL => {
                Some(failing(Level::Warning, format!("service {name} runs after {failures} failures; at last it {why}")))
            }
            (ServiceState::Running, _) => self.lacks_standby(service),
        }
    }

    /// Finds a node that runs a service's unit outside the cluster's control.
    fn stray(&self, service: &Service) -> Option<Problem> {
        let (unit, node) = (service.spec.unit.as_ref()?, self.stray_node(service)?);
        let what = format!("node {node} runs the unit of service {} by itself, so two servers may share its files", service.name);
        let action = format!("run 'systemctl disable --now {unit}' on {node}, and check the files");
        Some(Problem { code: "unit_not_managed".into(), level: Level::Bad, what, action })
    }

    fn lacks_standby(&self, service: &Service) -> Option<Problem> {
        let (seat, holder) = (&service.seat, self.holder(&service.seat)?);
        if service.name != *seat || self.others_for(seat, holder).next().is_some() {
            return None;
        }
        let reasons = self.refusals_of(seat, |node| node != holder);
        let what =
            format!("no other node could take over {} from {}: {reasons}", service.title(), node_name(&self.config, holder));
        Some(Problem {
            code: "no_standby_node".into(),
            level: Level::Warning,
            what,
            action: "make a second node eligible".into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::UnitFault;
    use crate::groups::catalog::Term;
    use crate::groups::place::tests::world;
    use crate::groups::world::Record;
    use crate::messages::Condition;
    use cluster::Incarnation;

    #[test]
    fn only_a_live_owner_is_believed() {
        let (mut world, a) = (world("a"), "a".parse::<Name>().unwrap());
        let mut record = Record::default().succeed((NodeId(1), Incarnation(1)), &world.catalog, &a);
        let running = Condition {
            state: ServiceState::Running,
            reason: String::new(),
            runs: Some(record.progress.basis),
            starts: 1,
            inside: None,
        };
        record.progress.members.insert(a.clone(), running);
        world.records.insert(a.clone(), record);
        let codes = |world: &World| Vec::from_iter(world.overview().problems.into_iter().map(|problem| problem.code));
        assert_eq!(codes(&world), ["service_down"]);
        world.holders.insert(a.clone(), (NodeId(1), Term(2)));
        assert_eq!(codes(&world), ["service_down"], "the same node has crashed, and waits in its next term");
        world.holders.insert(a, (NodeId(1), Term(1)));
        assert!(codes(&world).is_empty());
        world.offers.retain(|node, _| node.0 == 1);
        assert_eq!(codes(&world), ["no_standby_node"]);
        world.catalog.services[0].spec.unit = Some("db.service".into());
        world.offers.values_mut().for_each(|offer| offer.means.survey.units = [("db.service".into(), UnitFault::Active)].into());
        assert_eq!(codes(&world), ["no_standby_node", "unit_not_managed"]);
    }
}
