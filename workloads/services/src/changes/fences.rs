//! Refuses a new description whose server no supervisor could fence.

use crate::base::Services;
use crate::base::questions::Question;
use crate::catalog::Home;
use crate::language::Entry;
use crate::spec::fence::{WAIVER, command_fault, fence_for};
use crate::spec::{Fence, Mistake};
use crate::world::World;
use std::collections::BTreeMap;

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

#[cfg(test)]
mod tests {
    use super::*;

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
}
