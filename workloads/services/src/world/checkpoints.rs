//! What the records say about the checkpoints of a service, and when it needs a new one.

use super::World;
use super::lack::Lack;
use crate::catalog::{Catalog, Service};
use crate::messages::figures::Inside;

impl World {
    /// The libraries of a service's last checkpoint, with their fingerprints.
    pub(crate) fn libraries(&self, service: &Service) -> impl Iterator<Item = (&String, &String)> {
        self.records
            .get(&service.group)
            .and_then(|record| record.checkpoint(service)?.libraries.as_ref())
            .into_iter()
            .flatten()
    }

    /// Why a service's checkpoints fail.
    pub(crate) fn trouble(&self, service: &Service) -> Option<&String> {
        self.inside(service)?.trouble.as_ref()
    }

    /// The state of the program in a service's shim.
    pub(crate) fn inside(&self, service: &Service) -> Option<&Inside> {
        self.live(&service.group)?
            .progress
            .members
            .get(&service.name)?
            .inside
            .as_ref()
    }

    pub(crate) fn awaits_trial(&self, service: &Service) -> bool {
        self.offers
            .keys()
            .any(|node| self.why_not(*node, service) == Some(Lack::TriesCriu))
    }

    /// Whether a service must end its program on the way to `next`, and then continue it.
    pub(crate) fn interrupts(&self, old: &Service, next: &Catalog) -> bool {
        let Some(new) = next
            .get(&old.name)
            .filter(|new| new.born == old.born && self.holder(&old.group).is_some())
        else {
            return false;
        };

        let Some(place) = next
            .active(&new.group)
            .position(|other| other.name == new.name)
        else {
            return false;
        };

        let restarts = |new: &Service| {
            self.catalog
                .get(&new.name)
                .is_none_or(|old| old.edition != new.edition)
        };
        let is_kept_in = |world: &World| {
            world
                .expected_orders(&old.group)
                .is_some_and(|orders| orders.keeps(&old.name))
        };
        is_kept_in(self)
            && (next.active(&new.group).take(place + 1).any(restarts)
                || !is_kept_in(&self.with(next)))
    }
}
