//! Finds the instances of a service's unit that no supervisor runs, and says which of them keep the
//! service from starting.
//!
//! Invariants:
//! - An instance that works in the service's directories blocks the service, on whichever node.
//! - Any other instance blocks it only on a node that could run the service.
//!
//! Excludes: the kill of such an instance (`shell/guard`).

use crate::agent::Question;
use crate::groups::catalog::Service;
use crate::groups::lack::{Effect, paths_on};
use crate::groups::world::World;
use crate::{Means, Name, Services, StrayInstance, UnitFault};
use cluster::{FsId, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A service's unit with its directories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnitDirs {
    pub service: Name,
    pub unit: String,
    /// Each with its file system, and its path in there.
    dirs: Vec<(FsId, PathBuf)>,
}

impl UnitDirs {
    /// `None` for a service without a unit, or without a directory.
    pub(crate) fn new<'a>(
        service: &Name,
        unit: Option<&String>,
        places: impl Iterator<Item = (FsId, &'a Path)>,
    ) -> Option<UnitDirs> {
        let dirs = Vec::from_iter(places.map(|(fs, dir)| (fs, dir.to_owned())));
        let unit = unit.filter(|_| !dirs.is_empty())?;
        Some(UnitDirs {
            service: service.clone(),
            unit: unit.clone(),
            dirs,
        })
    }

    pub(crate) fn of(service: &Service) -> Option<UnitDirs> {
        UnitDirs::new(&service.name, service.spec.unit.as_ref(), service.places())
    }
}

impl Services {
    /// The services in whose directories this node's own instance of their unit works, each with a
    /// process of that instance. This only looks, so it needs no consent.
    pub(crate) async fn own_instances(&self, units: &[UnitDirs]) -> BTreeMap<Name, String> {
        let means = self.machine.means();
        let config = self.node.config();
        let mut found = BTreeMap::new();
        for UnitDirs {
            service,
            unit,
            dirs,
        } in units
        {
            let places = dirs.iter().map(|(fs, dir)| (*fs, dir.as_path()));
            let paths = paths_on(&config, &means, places);
            if let Some(process) = self.machine.stray_process(unit.clone(), paths).await {
                found.insert(service.clone(), process);
            }
        }
        found
    }

    /// The same for any node. `None` if it gives no answer.
    pub(crate) async fn instances_on(
        &self,
        node: NodeId,
        units: &[UnitDirs],
    ) -> Option<BTreeMap<Name, String>> {
        if units.is_empty() || node == self.node.cluster().local() {
            return Some(self.own_instances(units).await);
        }
        self.ask(node, &Question::StrayInstances(units.to_vec()))
            .await
    }

    /// Computes [`crate::Survey::stray_instances`]. For a node that gives no answer within `limit`,
    /// the `last` result stays.
    pub(crate) async fn survey_instances(
        &self,
        world: &World,
        last: &BTreeMap<Name, StrayInstance>,
        limit: Duration,
    ) -> BTreeMap<Name, StrayInstance> {
        let units = Vec::from_iter(world.catalog.services.iter().filter_map(UnitDirs::of));
        let local = self.node.cluster().local();
        let is_silent = |node: &NodeId| *node != local && !world.offers.contains_key(node);
        let silent = world.config.up().into_iter().filter(is_silent);

        let deadline = Instant::now() + limit;
        let mut found = BTreeMap::new();
        for node in std::iter::once(local).chain(silent) {
            if let Ok(Some(answer)) = timeout_at(deadline, self.instances_on(node, &units)).await {
                for (service, process) in answer {
                    found.insert(service, StrayInstance { node, process });
                }
            } else {
                let mut kept = last.clone();
                kept.retain(|_, instance| instance.node == node);
                found.append(&mut kept);
            }
        }
        found
    }
}

impl World {
    /// An instance of a service's unit that works in its directories without a supervisor.
    pub(crate) fn stray_instance(&self, service: &Service) -> Option<&StrayInstance> {
        let is_up = |node| self.config.nodes.get(node).is_some_and(|info| info.up);
        let surveys = self.offers.values().map(|offer| &offer.means.survey);
        surveys
            .filter_map(|survey| survey.stray_instances.as_ref()?.get(&service.name))
            .find(|instance| is_up(&instance.node))
    }

    /// A node whose instance of a service's unit keeps the service from starting.
    pub(crate) fn stray_node(&self, service: &Service) -> Option<NodeId> {
        let unit = service.spec.unit.as_ref()?;
        if let Some(instance) = self.stray_instance(service) {
            return Some(instance.node);
        }

        let (node, _) = self.offers.iter().find(|(node, offer)| {
            offer.means.survey.units.get(unit) == Some(&UnitFault::Active)
                && self.is_blocked_by_any_instance(**node, &offer.means, service)
        })?;
        Some(*node)
    }

    fn is_blocked_by_any_instance(&self, node: NodeId, means: &Means, service: &Service) -> bool {
        // A node that has not looked yet cannot say where its instance works.
        if means.survey.stray_instances.is_none() {
            return self.preference(node, &service.spec).is_some();
        }
        let lack = self.unfitness(node, means, service);
        lack.is_none_or(|lack| lack.effect(means) != Effect::NoRun)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::groups::place::tests::world;

    /// Node n3 runs the unit of the only service by itself, on files of its own.
    fn with_an_instance() -> World {
        let mut world = world("a");
        world.catalog.services[0].spec.unit = Some("db.service".into());
        for offer in world.offers.values_mut() {
            offer.means.has_systemd = true;
            offer.means.survey.stray_instances = Some(BTreeMap::new());
        }
        means(&mut world, 3).survey.units = [("db.service".into(), UnitFault::Active)].into();
        world
    }

    fn means(world: &mut World, node: u32) -> &mut Means {
        &mut world.offers.get_mut(&NodeId(node)).unwrap().means
    }

    fn blocker(world: &World) -> Option<NodeId> {
        world.stray_node(&world.catalog.services[0])
    }

    #[test]
    fn a_node_without_consent_blocks_nothing() {
        let mut world = with_an_instance();
        assert_eq!(blocker(&world), Some(NodeId(3)));

        means(&mut world, 3).allowed.clear();
        assert_eq!(blocker(&world), None);

        means(&mut world, 3).survey.stray_instances = None;
        assert_eq!(blocker(&world), Some(NodeId(3)), "it has not looked yet");
    }

    #[test]
    fn an_instance_on_the_files_always_blocks() {
        let mut world = with_an_instance();
        world.catalog.services[0].spec.on = vec!["n1".into()];
        world.offers.remove(&NodeId(3));
        let instance = StrayInstance {
            node: NodeId(3),
            process: "process 7".into(),
        };
        let found = [("a".parse().unwrap(), instance)].into();
        means(&mut world, 2).survey.stray_instances = Some(found);
        assert_eq!(blocker(&world), Some(NodeId(3)));

        let problem = world.stray(&world.catalog.services[0]).unwrap();
        for word in ["n3", "db.service", "process 7"] {
            assert!(problem.what.contains(word), "{}", problem.what);
        }
    }
}
