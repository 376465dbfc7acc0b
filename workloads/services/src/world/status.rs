//! The state of any service, whatever its kind, and the nodes that could take it.

use super::lack::Lack;
use super::{Record, World};
use crate::catalog::{Home, Service};
use crate::messages::ServiceState;
use crate::name::Name;
use crate::reason::{ExplainedState, Reason};
use cluster::NodeId;
use cluster::config::Role;
use reports::status::{Problem, ProblemCode, ServiceStatus, node_name};
use std::collections::BTreeMap;

impl World {
    /// Says why each node cannot take a service.
    pub(crate) fn refusals(&self, service: &Service) -> Vec<String> {
        let nodes = self.config.nodes.iter();
        let why_not = |id| {
            self.lacks(id, self.means(id), service)
                .find(|lack| *lack != Lack::Maintenance)
        };
        nodes
            .filter_map(|(id, node)| Some(format!("{} {}", node.name, why_not(*id)?)))
            .collect()
    }

    /// Says why some nodes cannot take a resource group over.
    pub(crate) fn refusals_of(&self, group: &Name, is_meant: impl Fn(NodeId) -> bool) -> String {
        let why_not = |id| {
            self.needed(group)
                .find_map(|service| self.why_not(id, service))
        };
        let nodes = self.config.nodes.iter().filter(|(id, _)| is_meant(**id));
        let reasons: Vec<String> = nodes
            .filter_map(|(id, node)| Some(format!("{} {}", node.name, why_not(*id)?)))
            .collect();
        if reasons.is_empty() {
            "the cluster has no other node".into()
        } else {
            reasons.join(", ")
        }
    }

    pub(crate) fn status_of(&self, service: &Service) -> ServiceStatus {
        let record = self.records.get(&service.group);
        let ExplainedState { state, reason } = self.state_of(service);
        let awaits_promotion = matches!(reason, Reason::AwaitsPromotion(_));
        // The next owner has the lock before its term begins, and its term before it acts.
        let owner = self
            .live(&service.group)
            .and_then(Record::node)
            .filter(|_| state != ServiceState::Stopped && reason != Reason::NoOwner);

        let trouble = self
            .trouble(service)
            .filter(|_| state == ServiceState::Running);
        let reason = trouble.map_or_else(
            || reason.to_string(),
            |why| format!("runs, but its checkpoints fail: {why}"),
        );

        // No packet leaves such a service.
        let state = if trouble.is_some() && service.spec.hold {
            ServiceState::Failing
        } else {
            state
        };
        let fs_name = |home: &Home| Some(self.config.filesystems.get(&home.fs)?.name.clone());
        let dirs = service.places().filter_map(|(fs, path)| {
            let fs = &self.config.filesystems.get(&fs)?.name;
            Some(format!("{fs}:/{}", path.display()))
        });

        ServiceStatus {
            name: service.name.to_string(),
            state,
            node: owner.map(|node| node_name(&self.config, node)),
            term: record.map_or(0, |record| {
                u64::from(record.term.0) + u64::from(self.catalog.terms.lead(&service.name))
            }),
            reason,
            awaits_promotion,
            group: service.group.to_string(),
            addresses: service.spec.ip.iter().map(ToString::to_string).collect(),
            starts: self.starts(service),
            ineligible: self.refusals(service),
            kind: service.spec.kind(),
            fs: service.home.as_ref().and_then(fs_name),
            more_fs: service.more_homes.iter().filter_map(fs_name).collect(),
            dirs: dirs.collect(),
            listen: service.spec.listen.map(|address| address.to_string()),
            checkpoint_at: record.and_then(|record| record.checkpoint(service)?.checkpoint_at),
            members: Vec::new(),
            calls: None,
            disagreements: None,
            log_bytes: None,
            max_log_bytes: None,
            partitions: Vec::new(),
            shares: Vec::new(),
            problems: Vec::new(),
        }
    }

    /// The last failure of a service that still counts.
    pub(crate) fn failure_of(&self, service: &Service) -> Option<Reason> {
        self.past_failures(&service.group)
            .failures
            .last
            .filter(|(name, _)| *name == service.name)
            .map(|(_, why)| why)
    }

    fn has_failed_everywhere(&self, group: &Name) -> bool {
        let failed = self.past_failures(group).nodes;
        self.offers
            .keys()
            .all(|node| self.fit(*node, group) == 0 || failed.contains(node))
    }

    /// The stopped service that keeps this one from running. That may be this one itself.
    pub(crate) fn stopped_before<'a>(&'a self, service: &'a Service) -> Option<&'a Name> {
        let before = self
            .catalog
            .services_in(&service.group)
            .take_while(|other| other.name != service.name);
        [service]
            .into_iter()
            .chain(before)
            .find(|other| other.is_stopped)
            .map(|other| &other.name)
    }

    /// The replica on which a service has a directory, or another one that must start before it.
    fn awaited_replica(&self, service: &Service) -> Option<&str> {
        let replica_of = |home: &Home| {
            let fs = self.config.filesystems.get(&home.fs)?;
            let role = self.config.snapshots_of(home.fs).sites.role;
            (role == Some(Role::Replica)).then_some(fs.name.as_str())
        };

        // The catalog has the order of the starts.
        let mut by_service = BTreeMap::new();
        let mut by_group = BTreeMap::new();
        for own in &self.catalog.services {
            let mut homes = own.home.iter().chain(&own.more_homes);
            let mut earlier = own.spec.after.iter();
            let awaited = homes
                .find_map(replica_of)
                .or_else(|| by_group.get(&own.group).copied())
                .or_else(|| earlier.find_map(|name| by_service.get(name).copied()));
            if own.name == service.name {
                return awaited;
            }
            if let Some(fs) = awaited {
                by_service.insert(&own.name, fs);
                by_group.insert(&own.group, fs);
            }
        }
        None
    }

    pub(crate) fn awaits_promotion(&self, service: &Service) -> bool {
        matches!(self.state_of(service).reason, Reason::AwaitsPromotion(_))
    }

    pub(crate) fn state_of(&self, service: &Service) -> ExplainedState {
        let member = self
            .live(&service.group)
            .and_then(|record| record.progress.members.get(&service.name));
        let is_retiring = [&service.name, &service.group]
            .iter()
            .any(|name| self.catalog.retiring.contains(*name));
        let stopped = self.stopped_before(service);
        let is_idle = member.is_none_or(|member| member.runs.is_none());
        if is_idle
            && stopped.is_none()
            && !is_retiring
            && let Some(fs) = self.awaited_replica(service)
        {
            return ExplainedState::new(ServiceState::Waiting, Reason::AwaitsPromotion(fs.into()));
        }

        match (member, self.failure_of(service), stopped) {
            (Some(member), ..)
                if member.runs.is_some() && member.state != ServiceState::Starting =>
            {
                ExplainedState::new(member.state, member.reason.clone())
            }
            (.., Some(stopped)) if *stopped == service.name => {
                ExplainedState::new(ServiceState::Stopped, Reason::None)
            }
            (.., Some(stopped)) => ExplainedState::new(
                ServiceState::Stopped,
                Reason::Follows(format!("{stopped}, which is stopped")),
            ),
            _ if is_retiring => ExplainedState::new(ServiceState::Waiting, Reason::Retiring),
            _ if self.holder(&service.group).is_none()
                && self
                    .offers
                    .keys()
                    .all(|node| self.fit(*node, &service.group) == 0) =>
            {
                let first = self.catalog.get(&service.group).unwrap_or(service);
                let why = self.refusals(first).join(", ");
                if self
                    .config
                    .nodes
                    .keys()
                    .any(|node| matches!(self.why_not(*node, first), Some(Lack::Library(_))))
                {
                    ExplainedState::new(ServiceState::Stuck, Reason::CannotRestore(why))
                } else {
                    ExplainedState::new(ServiceState::Waiting, Reason::NoNode(why))
                }
            }
            (_, Some(failure @ Reason::CannotRestore(_)), _)
                if self.has_failed_everywhere(&service.group) =>
            {
                ExplainedState::new(ServiceState::Stuck, failure)
            }
            (Some(member), ..) if member.reason == Reason::Maintained => {
                ExplainedState::new(member.state, Reason::Maintained)
            }
            (_, Some(failure), _) => ExplainedState::new(ServiceState::Failing, failure),
            (Some(member), ..) => ExplainedState::new(member.state, member.reason.clone()),
            (None, ..) => {
                ExplainedState::new(ServiceState::Waiting, self.reason_without_owner(service))
            }
        }
    }

    /// A command gives up on a stray unit within a second, which can be before an owner reports it.
    fn reason_without_owner(&self, service: &Service) -> Reason {
        let Some(node) = self.stray_node(service) else {
            return Reason::NoOwner;
        };
        let name = node_name(&self.config, node);
        Reason::CannotStart(format!("{name} runs its unit"))
    }

    pub(crate) fn lacks_standby(&self, service: &Service) -> Option<Problem> {
        let group = &service.group;
        let holder = self.holder(&service.group)?;
        if service.name != *group || self.others_for(group, holder).next().is_some() {
            return None;
        }

        let reasons = self.refusals_of(group, |node| node != holder);
        let what = format!(
            "no other node could take over {} from {}: {reasons}",
            service.title(),
            node_name(&self.config, holder)
        );
        let action = "make a second node eligible";
        Some(
            Problem::new(ProblemCode::NoStandbyNode, what, action).of_service(service.name.whole()),
        )
    }
}
