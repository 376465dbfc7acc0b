//! Keeps two groups off one node, if a service of either names one of the other in `apart`.

use super::catalog::{Catalog, Service};
use super::world::World;
use crate::Name;
use crate::spec::{Kind, Mistake};
use cluster::NodeId;

impl Catalog {
    /// Each resource group that has such a rule, with the group that it names.
    fn pairs_apart(&self) -> impl Iterator<Item = (&Name, &Name)> {
        self.services.iter().flat_map(|own| {
            own.spec
                .care
                .apart
                .iter()
                .filter_map(|name| Some((&own.group, &self.get(name)?.group)))
        })
    }

    /// The resource groups that must not share a node with this one.
    pub(super) fn apart_from<'a>(&'a self, group: &'a Name) -> impl Iterator<Item = &'a Name> {
        self.pairs_apart()
            .flat_map(|(a, b)| [(a, b), (b, a)])
            .filter(move |(own, _)| *own == group)
            .map(|(_, other)| other)
    }

    pub(super) fn check_apart(&self) -> Result<(), (Name, Mistake)> {
        for (own, name) in self
            .services
            .iter()
            .flat_map(|own| own.spec.care.apart.iter().map(move |name| (own, name)))
        {
            let why = match self.get(name) {
                None => format!("it must keep apart from service {name}, which would not exist"),
                Some(other) if other.spec.kind() != Kind::Service => {
                    format!("{} has no single node", other.title())
                }
                Some(other) if other.group == own.group => {
                    format!("it cannot keep apart from {name}, which is in its group")
                }
                Some(_) => continue,
            };
            return Err((own.name.clone(), Mistake::new("apart", why)));
        }
        Ok(())
    }
}

impl World {
    /// The first service on this node from which a resource group must keep apart.
    pub(super) fn shunned(&self, node: NodeId, group: &Name) -> Option<&Service> {
        self.catalog
            .apart_from(group)
            .find(|other| self.holder(other) == Some(node))
            .and_then(|other| self.catalog.get(other))
    }

    /// Whether a resource group must leave a node that it shares after a race, or under a new rule.
    /// The group with the rule leaves. If both have it, the later name does.
    pub(super) fn must_part(&self, node: NodeId, group: &Name) -> bool {
        let leaves = |other: &Name| {
            other < group
                || self
                    .catalog
                    .pairs_apart()
                    .all(|pair| pair != (other, group))
        };
        self.catalog
            .pairs_apart()
            .any(|(own, other)| own == group && self.holder(other) == Some(node) && leaves(other))
    }
}
