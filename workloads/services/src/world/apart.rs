//! Keeps two groups off one node, if a service of either names one of the other in `apart`.

use super::World;
use crate::catalog::Service;
use crate::name::Name;
use cluster::NodeId;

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
