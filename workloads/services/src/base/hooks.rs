//! Notices a hook for `service_started` that ends after the next owner's start.
//!
//! Hooks wait for each other, and no fence stops them. So a late one can point a cloud's address
//! back at a former owner.

use super::Services;
use crate::catalog::Service;
use crate::name::Name;
use crate::world::World;
use cluster::Instant;
use reports::status::{Problem, ProblemCode, node_name};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the status warns. Pulsar cannot tell whether the hook has done harm, or whether the
/// administrator has undone that.
const MEMORY: Duration = Duration::from_secs(3600);

/// The end of a hook on a node that had given the service up.
pub(crate) struct LateHook {
    ended: Instant,
    /// The number of the service's starts at that time. `None` until this node has read the state
    /// again.
    starts: Option<u64>,
}

impl Services {
    /// Notes that the hooks for a start of a service have ended on this node.
    pub fn hooks_ended(&self, service: &str) {
        let Ok(name) = service.parse::<Name>() else {
            return;
        };
        let Some(world) = self.world.borrow().clone() else {
            return;
        };

        let group = world
            .catalog
            .get(&name)
            .filter(|own| own.spec.kind() == crate::spec::Kind::Service)
            .map(|own| &own.group);
        if group.is_some_and(|group| {
            !self.groups.borrow().contains_key(group) || !self.node.cluster().lease_valid()
        }) {
            self.late_hooks.lock().insert(
                name,
                LateHook {
                    ended: self.node.cluster().now(),
                    starts: None,
                },
            );
            self.wake.notify_one();
        }
    }

    /// Keeps the hooks that the hook of no later start has followed.
    pub(crate) fn judge_hooks(&self, world: &World) {
        let here = self.node.cluster().local();
        let now = self.node.cluster().now();
        self.late_hooks.lock().retain(|name, hook| {
            let Some(service) = world.catalog.get(name) else {
                return false;
            };
            let starts = world.starts(service);
            let is_elsewhere = world.is_ready(name) && world.holder(&service.group) != Some(here);
            (is_elsewhere || hook.starts.is_some())
                && *hook.starts.get_or_insert(starts) == starts
                && now.since(hook.ended) < MEMORY
        });
    }

    /// See [`crate::Means::late_hooks`].
    pub(crate) fn late_hooks(&self) -> BTreeMap<Name, u64> {
        self.late_hooks
            .lock()
            .iter()
            .filter_map(|(name, hook)| Some((name.clone(), hook.starts?)))
            .collect()
    }
}

impl World {
    pub(crate) fn late_hook(&self, service: &Service) -> Option<Problem> {
        let name = &service.name;
        let (node, _) = self
            .offers
            .iter()
            .find(|(_, offer)| offer.means.late_hooks.get(name) == Some(&self.starts(service)))?;
        let node = node_name(&self.config, *node);
        let what = format!(
            "a hook for the start of service {name} on {node} has ended after another node had \
             taken over"
        );
        let action = format!(
            "if the hook moves an address, that may point to {node}: run the command with 'pulsar \
             ha set {name} before_start=CMD' instead, and run 'pulsar ha restart {name}'"
        );

        Some(Problem::new(ProblemCode::HookLate, what, action).of_service(&service.name))
    }
}
