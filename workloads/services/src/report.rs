//! The part of `pulsar status` that concerns services, as a pure function of their state. The
//! `report` of each product adds its own figures and problems.

use crate::catalog::Service;
use crate::catalog::kind::GroupKind;
use crate::spec::Fence;
use crate::spec::fence::UNFENCED;
use crate::store::FS_NAME;
use crate::world::{World, early_standby};
use reports::status::{Problem, ProblemCode, ServiceState, ServiceStatus, Status, node_name};

/// The services of a cluster, and their problems.
#[derive(Clone, Debug, Default)]
pub struct Overview {
    /// In the order of their starts.
    pub services: Vec<ServiceStatus>,
    /// The entries for the problems of `pulsar status`.
    pub problems: Vec<Problem>,
    /// The names of the nodes on standby.
    pub standby: Vec<String>,
}

impl Overview {
    /// The report before the first service.
    pub(crate) fn without_catalog(config: &cluster::config::Config) -> Overview {
        let nodes = early_standby(config).into_iter();
        Overview {
            standby: nodes.map(|node| node_name(config, node)).collect(),
            ..Overview::default()
        }
    }

    /// The report of a node that cannot read the state.
    pub(crate) fn unknown(why: &str) -> Overview {
        let what = format!("this node does not know whether the services run: {why}");
        let action = format!(
            "solve the other problems first; no service can move while file system {FS_NAME} is \
             out of reach. If it is lost for good, delete it, and apply services.toml from a \
             node's state directory"
        );
        Overview {
            problems: vec![Problem::new(ProblemCode::ServiceDown, what, action)],
            ..Overview::default()
        }
    }

    /// Adds all this to the status of a node in the majority.
    pub fn add_to(self, status: &mut Status) {
        if status.current {
            for node in &mut status.nodes {
                node.standby = self.standby.contains(&node.name);
            }
            status.services = self.services;
            status.problems.extend(self.problems);
            status
                .problems
                .sort_by_key(|problem| std::cmp::Reverse(problem.level));
        }
    }
}

impl World {
    pub(crate) fn overview(&self) -> Overview {
        let services = Vec::from_iter(self.catalog.wholes().map(|service| self.summary(service)));
        let problems = services.iter().flat_map(|service| service.problems.clone());
        let standby = self
            .catalog
            .standby
            .iter()
            .map(|node| node_name(&self.config, *node))
            .collect();
        Overview {
            problems: problems.collect(),
            services,
            standby,
        }
    }

    /// The problems of a service with all its parts.
    fn problems_of(&self, whole: &Service) -> Vec<Problem> {
        // The parts of a store mostly share their problem.
        let own = self
            .catalog
            .parts(&whole.name)
            .filter_map(|part| self.problem(part));
        let worst = own.min_by_key(|problem| std::cmp::Reverse(problem.level));
        [
            worst,
            self.deafness(whole),
            self.stray(whole),
            self.outside_writer(whole),
            self.unguarded(whole),
            self.unfenced(whole),
            self.taken_address(whole),
            self.late_hook(whole),
            self.oversized(whole),
        ]
        .into_iter()
        .flatten()
        .chain(self.unserved_shares(whole))
        .collect()
    }

    /// The status of a service with all its parts.
    pub(crate) fn summary(&self, whole: &Service) -> ServiceStatus {
        let mut summary = ServiceStatus {
            problems: self.problems_of(whole),
            shares: self.shares_of(whole),
            ..self.status_of(whole)
        };
        match whole.kind() {
            GroupKind::Program | GroupKind::Kept | GroupKind::Member => {}
            GroupKind::Partition => self.add_partitions(whole, &mut summary),
            GroupKind::Leader => self.add_members(whole, &mut summary),
        }

        if let Some(faults) = Some(self.listeners(whole).faults)
            .filter(|faults| !faults.is_empty() && summary.reason.is_empty())
        {
            summary.reason = format!("runs, but {}", faults.join(", "));
        }

        if whole.spec.fence == Fence::Waived
            && summary.state == ServiceState::Running
            && summary.reason.is_empty()
        {
            summary.reason = UNFENCED.into();
        }
        summary
    }

    fn problem(&self, service: &Service) -> Option<Problem> {
        let status = self.status_of(service);
        if status.awaits_promotion {
            return None;
        }

        match service.kind() {
            // A program is stuck too while no node can restore the first service of its group.
            GroupKind::Program | GroupKind::Kept => self
                .checkpoint_problem(service, &status)
                .or_else(|| self.service_problem(service, &status)),
            GroupKind::Partition => self.store_problem(service, &status),
            GroupKind::Leader => self.troupe_problem(service, &status),
            GroupKind::Member => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Term;
    use crate::machine::{Trial, UnitFault};
    use crate::messages::Condition;
    use crate::name::Name;
    use crate::world::Record;
    use crate::world::place::tests::world;
    use cluster::{Incarnation, NodeId};

    #[test]
    fn only_a_live_owner_is_believed() {
        let mut world = world("a");
        let a = "a".parse::<Name>().unwrap();
        let mut record = Record::default().succeed((NodeId(1), Incarnation(1)), &world.catalog, &a);
        let running = Condition {
            state: ServiceState::Running,
            reason: Default::default(),
            runs: Some(record.progress.basis),
            starts: 1,
            inside: None,
        };

        record.progress.members.insert(a.clone(), running);
        world.records.insert(a.clone(), record);
        let codes = |world: &World| {
            Vec::from_iter(
                world
                    .overview()
                    .problems
                    .into_iter()
                    .map(|problem| problem.code_name().to_owned()),
            )
        };
        assert_eq!(codes(&world), ["service_down"]);

        world.holders.insert(a.clone(), (NodeId(1), Term(2)));
        assert_eq!(
            codes(&world),
            ["service_down"],
            "the same node has crashed, and waits in its next term"
        );
        assert_eq!(world.overview().services[0].node, None);

        world.holders.insert(a, (NodeId(1), Term(1)));
        assert!(codes(&world).is_empty());
        let mut later = (*world.config).clone();
        later.nodes.remove(&NodeId(1));
        assert_eq!(codes(&world.without_dead_owners(&later)), ["service_down"]);
        let mut recovering = world.clone();
        recovering.config = later.clone().into();
        assert!(recovering.without_dead_owners(&later).holders.is_empty());

        world.offers.retain(|node, _| node.0 == 1);
        assert_eq!(codes(&world), ["no_standby_node"]);

        world.catalog.services[0].spec.unit = Some("db.service".into());
        for offer in world.offers.values_mut() {
            offer.means.survey.units = [("db.service".into(), UnitFault::Active)].into()
        }
        assert_eq!(codes(&world), ["no_standby_node", "unit_not_managed"]);

        world
            .offers
            .insert(NodeId(2), world.offers[&NodeId(1)].clone());
        for offer in world.offers.values_mut() {
            offer.means.has_systemd = true;
        }

        assert!(
            world
                .overview()
                .problems
                .iter()
                .all(|problem| !problem.what.contains("systemctl")),
            "a stop would do harm"
        );
    }

    /// The record has the form in which version 0.2.0 stores it.
    #[test]
    fn only_a_useless_checkpoint_is_given_up() {
        let mut world = world("a.keep = 1\nb.with = 'a'");
        let a = "a".parse::<Name>().unwrap();
        world.offers.retain(|node, _| node.0 == 1);
        for offer in world.offers.values_mut() {
            offer.means.survey.criu = Some(Trial::Passed);
        }

        let after = |world: &mut World, failure: &str| {
            let record = serde_json::json!({
                "owner": [1, 1], "term": 1, "mark": "released",
                "progress": {
                    "has_given_up": true,
                    "failures": { "count": 2, "last": ["a", failure] },
                },
                "checkpoints": { "a": { "libraries": { "/lib/c": "old" } } },
            });
            world
                .records
                .insert(a.clone(), serde_json::from_value(record).unwrap());

            let Overview {
                services, problems, ..
            } = world.overview();
            (
                services[0].state,
                services[0].reason.clone(),
                problems
                    .iter()
                    .filter(|own| own.action.contains("--anew"))
                    .count(),
            )
        };

        let useless = "cannot continue from its checkpoint: CRIU says: no";
        let other = "cannot start: no checkpoint";
        assert_eq!(
            after(&mut world, useless),
            (ServiceState::Stuck, useless.into(), 1)
        );
        assert_eq!(
            after(&mut world, other),
            (ServiceState::Failing, other.into(), 0)
        );

        for offer in world.offers.values_mut() {
            offer.means.survey.libraries = [("/lib/c".into(), "new".into())].into()
        }

        let (state, reason, advised) = after(&mut world, other);
        assert_eq!((state, advised), (ServiceState::Stuck, 2));
        assert!(
            reason.starts_with(
                "cannot continue from its checkpoint: n1 has another version of \"/lib/c\", "
            ),
            "{reason}"
        );
    }
}
