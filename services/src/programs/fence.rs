//! Decides which services Pulsar can fence, and reports those that it cannot. The fence is a
//! control group, so it holds only a server that stays in there.
//!
//! Invariant: a service that an earlier version has accepted is neither refused nor failed, until
//! its program changes, or its description says `unfenced = false`. Such a version ignores or drops
//! the key `fence`, and so only returns a service to its own rules.

use crate::agent::Question;
use crate::groups::catalog::{Home, Service};
use crate::groups::world::World;
use crate::language::Entry;
use crate::spec::{Fence, Kind, Mistake, Spec};
use crate::{Guarded, Services};
use cluster::NodeId;
use reports::status::{Problem, ProblemCode, node_name};
use std::collections::BTreeMap;

/// Ends each refusal.
pub(crate) const WAIVER: &str = "--unfenced accepts that it may run beside its successor";
/// The reason in the status of a service that runs with this option.
pub(crate) const UNFENCED: &str =
    "runs unfenced, so after a fault it may change files and answer clients beside its successor";

/// Whether a command line starts a container outside its own control group. Docker's daemon does
/// that without any trace here.
pub(crate) fn starts_container(line: &str) -> bool {
    let words = Vec::from_iter(
        line.split([' ', '='])
            .filter_map(|word| word.rsplit('/').next()),
    );
    let runs = |program| {
        words
            .iter()
            .skip_while(|word| **word != program)
            .any(|word| ["run", "start", "up"].contains(word))
    };
    let stays = words
        .windows(2)
        .any(|pair| matches!(pair, ["--cgroups", "split" | "disabled"]));
    runs("docker") || runs("docker-compose") || runs("podman") && !stays
}

/// Says in a sentence that the program with this name starts such a container, if it does.
pub(crate) fn container_fault(name: &str, line: &str) -> Option<String> {
    let advice = "use 'podman run --cgroups=split'";
    starts_container(line)
        .then(|| format!("{name} starts a container outside its control group; {advice}"))
}

fn command_fault(spec: &Spec) -> Option<String> {
    container_fault("its command", &spec.command.join(" "))
}

/// The fence of a description that replaces `known`.
fn fence_for(spec: &Spec, known: Option<&Spec>) -> Fence {
    let same = known.filter(|known| (&known.command, &known.unit) == (&spec.command, &spec.unit));
    match (spec.fence, same.map(|known| known.fence)) {
        (Fence::Waived, _) => Fence::Waived,
        (Fence::Unchecked, Some(Fence::Unchecked)) => Fence::Unchecked,
        _ if spec.kind() != Kind::Service || !spec.has_program() => Fence::Unchecked,
        _ => Fence::Checked,
    }
}

impl Services {
    /// Gives each description its fence. Returns the position of the first one that cannot have it.
    pub(crate) async fn check_fences(
        &self,
        world: &World,
        entries: &mut [(Entry, Option<Home>)],
    ) -> Result<(), (usize, Mistake)> {
        let mut units = Vec::new();
        for (at, (Entry { name, spec, .. }, _)) in entries.iter_mut().enumerate() {
            let known = world.catalog.get(name).map(|known| &known.spec);
            spec.fence = fence_for(spec, known);
            if spec.fence == Fence::Checked {
                command_fault(spec).map_or(Ok(()), |why| {
                    Err((at, Mistake::new("command", format!("{why}; {WAIVER}"))))
                })?;
                let is_new = known
                    .is_none_or(|known| (&known.unit, known.fence) != (&spec.unit, spec.fence));
                units.extend(spec.unit.clone().filter(|_| is_new).map(|unit| (at, unit)));
            }
        }

        let question = Question::Unfenceable(units.iter().map(|(_, unit)| unit.clone()).collect());
        for node in world.config.up().into_iter().filter(|_| !units.is_empty()) {
            let faults: BTreeMap<String, String> =
                self.ask(node, &question).await.unwrap_or_default();
            let mut own = units
                .iter()
                .filter(|(at, _)| world.preference(node, &entries[*at].0.spec).is_some());
            if let Some((at, why)) = own.find_map(|(at, unit)| Some((*at, faults.get(unit)?))) {
                return Err((at, Mistake::new("unit", format!("{why}; {WAIVER}"))));
            }
        }

        Ok(())
    }
}

impl World {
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
    use crate::groups::place::tests::world;

    #[test]
    fn containers_outside_the_group_are_seen() {
        assert!(
            [
                "podman run image",
                "sh -c exec /bin/docker run image",
                "docker compose up"
            ]
            .into_iter()
            .all(starts_container)
        );
        assert!(
            ![
                "podman run --cgroups=split image",
                "cargo run",
                "/opt/docker/app start"
            ]
            .into_iter()
            .any(starts_container)
        );
    }

    #[test]
    fn only_a_new_program_is_checked() {
        let unit = |name: &str, fence| Spec {
            unit: Some(name.into()),
            fence,
            ..Spec::default()
        };
        let after = |known: Option<Spec>| fence_for(&unit("a", Fence::Unchecked), known.as_ref());
        assert_eq!(
            [after(None), after(Some(unit("a", Fence::Unchecked)))],
            [Fence::Checked, Fence::Unchecked]
        );

        for known in [
            unit("b", Fence::Unchecked),
            unit("a", Fence::Checked),
            unit("a", Fence::Waived),
        ] {
            assert_eq!(after(Some(known)), Fence::Checked);
        }
    }

    #[test]
    fn an_old_service_can_get_the_checks() {
        let [old, new] = ["", "unfenced = false"].map(|key| {
            crate::language::read(format!("[service.a]\nunit = 'a'\n{key}").as_bytes())
                .unwrap()
                .remove(0)
                .spec
        });
        assert_eq!(
            (fence_for(&new, Some(&old)), old.differences(&new)),
            (Fence::Checked, vec![("unfenced", true)])
        );
    }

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
