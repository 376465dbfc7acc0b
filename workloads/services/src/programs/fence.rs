//! Reports the services that the fence does not hold, and the units that anybody can start.

use crate::catalog::Service;
use crate::spec::fence::command_fault;
use crate::spec::{Fence, Kind};
use crate::world::World;
use reports::status::{Problem, ProblemCode, node_name};

impl World {
    /// Finds a service that the fence does not hold, although nobody has waived that.
    pub(crate) fn unfenced(&self, service: &Service) -> Option<Problem> {
        let Service { name, spec, .. } = service;
        if spec.fence == Fence::Waived || spec.kind() != Kind::Service {
            return None;
        }

        let found = || {
            self.offers
                .values()
                .find_map(|offer| offer.means.holes.unfenced.get(name).cloned())
        };
        let why = command_fault(spec).or_else(found)?;
        let what = format!(
            "service {name} may run beside its successor, and 'pulsar ha add' would refuse it: \
             {why}"
        );
        let action = "correct its description with 'pulsar apply', or accept that risk with the \
                      key 'unfenced = true'";
        Some(Problem::new(ProblemCode::ServiceUnfenced, what, action).of_service(&service.name))
    }

    /// Finds a node on which anybody can start a service's unit.
    pub(crate) fn unguarded(&self, service: &Service) -> Option<Problem> {
        service.spec.unit.as_ref()?;
        let (node, why) = self.offers.iter().find_map(|(node, offer)| {
            let why = offer.means.holes.unguarded.get(&service.name)?;
            Some((*node, why))
        })?;
        let node = node_name(&self.config, node);
        let what = format!(
            "node {node} cannot prevent a second start of the unit of service {}: {why}",
            service.name
        );
        let action = format!(
            "correct that on {node}; until then, start neither the unit nor one that needs it \
             there"
        );
        Some(Problem::new(ProblemCode::UnitNotGuarded, what, action).of_service(&service.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::place::tests::world;

    #[test]
    fn status_warns_until_the_fence_is_waived() {
        let mut world = world("a");
        let warns = |world: &World| {
            world
                .overview()
                .problems
                .iter()
                .any(|problem| problem.is(ProblemCode::ServiceUnfenced))
        };
        assert!(!warns(&world));

        for offer in world.offers.values_mut() {
            offer.means.holes.unfenced = [("a".parse().unwrap(), "su".into())].into()
        }
        assert!(warns(&world));
        world.catalog.services[0].spec.fence = Fence::Waived;
        assert!(!warns(&world));
    }
}
