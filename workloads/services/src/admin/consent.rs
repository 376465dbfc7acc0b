//! Says what a node would end if it allowed other users.

use crate::base::Services;
use crate::catalog::Service;
use crate::machine::Means;
use crate::name::Name;
use crate::world::World;

impl World {
    /// `held` are the node's resource groups.
    fn ends_without(&self, held: &[Name], (before, after): (&Means, &Means)) -> Vec<String> {
        let is_allowed =
            |means: &Means, service: &Service| means.allows(service.spec.needs_consent_for());
        let ending = held.iter().flat_map(|group| {
            let running = self
                .catalog
                .active(group)
                .take_while(|service| is_allowed(before, service));
            running
                .skip_while(|service| is_allowed(after, service))
                .map(Service::title)
        });

        let staying = self.catalog.listen_addresses(after);
        let closing = self
            .catalog
            .listen_addresses(before)
            .into_iter()
            .filter(|listen_address| !staying.contains(listen_address));
        ending
            .chain(closing.map(|listen_address| {
                format!(
                    "the listener of {} {}",
                    listen_address.kind, listen_address.name
                )
            }))
            .collect()
    }
}

impl Services {
    /// Names all that would end on this node if it allowed only these users. A node without a
    /// majority must answer too.
    pub(crate) fn ends_with_consent(&self, allowed: Vec<String>) -> Vec<String> {
        let held = Vec::from_iter(self.groups.borrow().keys().cloned());
        let means = (
            &self.machine.means(),
            &Means {
                allowed,
                ..Means::default()
            },
        );
        match self.world.borrow().as_ref() {
            Some(world) => world.ends_without(&held, means),
            None => held
                .iter()
                .map(|group| format!("service {group}"))
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::place::tests::world;

    #[test]
    fn followers_end_with_their_service() {
        let world = world("a.user = 'www'\nb.with = 'a'\nc.with = 'b'\nc.user = 'www'\nd");
        let [root, www] = ["root", "www"].map(|user| Means {
            allowed: vec![user.into()],
            ..Means::default()
        });
        let held = ["a".parse().unwrap()];
        assert_eq!(
            world.ends_without(&held, (&root, &www)),
            ["service b", "service c"]
        );
        assert_eq!(
            world.ends_without(&held, (&www, &Means::default())),
            ["service a"]
        );
        assert!(world.ends_without(&held, (&www, &root)).is_empty());
    }
}
