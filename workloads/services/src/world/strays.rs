//! Says which instances of a service's unit that no supervisor runs keep the service from starting,
//! and which units a node must guard against them.
//!
//! Invariants:
//! - An instance that works in the service's directories blocks the service, on whichever node.
//! - Any other instance blocks it only on a node that could run the service.
//!
//! Excludes: the search (`base/survey`), and the kill of such an instance (`programs/shell/guard`).

use super::World;
use super::lack::Effect;
use crate::catalog::Service;
use crate::machine::{Guarded, Means, StrayInstance, UnitFault};
use cluster::NodeId;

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

    /// The units of the catalog, as one node must guard them.
    pub(crate) fn guarded(&self, node: NodeId) -> Vec<Guarded> {
        let guarded = |Service { name, spec, .. }: &Service| {
            let is_selected = self.preference(node, spec).is_some();
            let fence = spec.fence;
            Some(Guarded {
                service: name.clone(),
                unit: spec.unit.clone()?,
                is_selected,
                fence,
            })
        };
        self.catalog.services.iter().filter_map(guarded).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::place::tests::world;
    use std::collections::BTreeMap;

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
