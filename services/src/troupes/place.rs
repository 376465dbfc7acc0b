//! Keeps the members of a troupe apart, and keeps the resource group of a dead node's member for
//! that node.

use super::spec::TroupeSpec;
use crate::Name;
use crate::groups::catalog::{Catalog, Service};
use crate::groups::handover::Mark;
use crate::groups::world::World;
use crate::kind::GroupKind;
use cluster::NodeId;
use std::time::Duration;

impl Service {
    /// The description of its troupe, if it is a member.
    fn as_member(&self) -> Option<&TroupeSpec> {
        self.spec
            .troupe
            .as_ref()
            .filter(|_| self.kind() == GroupKind::Member)
    }

    /// The key of the label in which its node must differ from those of the other members.
    pub(crate) fn spread(&self) -> Option<&String> {
        self.as_member()?.spread.as_ref()
    }
}

impl Catalog {
    /// A troupe can work without one member for a while. So a member may yield its node although no
    /// other node is free.
    pub(crate) fn is_member(&self, group: &Name) -> bool {
        self.get(group).and_then(Service::as_member).is_some()
    }
}

impl World {
    /// The other members of a troupe that run on this node, or under its label.
    pub(crate) fn rivals<'a>(
        &'a self,
        node: NodeId,
        member: &'a Service,
    ) -> impl Iterator<Item = &'a Service> {
        let label = move |node| self.label(node, member.spread()?);
        let is_close = move |other: NodeId| {
            other == node || label(other).is_some() && label(other) == label(node)
        };
        let whole = member.as_member().map(|_| member.name.whole());
        let is_sibling = move |other: &&Service| {
            whole.is_some()
                && other.as_member().is_some()
                && other.name != member.name
                && Some(other.name.whole()) == whole
        };

        self.catalog
            .services
            .iter()
            .filter(is_sibling)
            .filter(move |other| self.holder(&other.group).is_some_and(is_close))
    }

    /// Whether a member has raced with another one for its place. The first of the two stays.
    pub(crate) fn must_give_way(&self, node: NodeId, group: &Name) -> bool {
        self.catalog
            .get(group)
            .is_some_and(|own| self.rivals(node, own).any(|other| other.name < own.name))
    }

    /// The node whose death has freed a member's resource group, and how long the other nodes leave
    /// the group to it.
    pub(crate) fn awaited(&self, group: &Name) -> Option<(NodeId, Duration)> {
        let time = self.catalog.get(group)?.as_member()?.replace_after;
        Some((
            self.records
                .get(group)
                .filter(|record| record.mark != Mark::Released)?
                .node()?,
            time,
        ))
    }
}
