//! Keeps the members of a troupe apart, keeps the resource group of a dead node's member for that
//! node, and finds the leader's roster.

use super::World;
use crate::catalog::Service;
use crate::handover::Mark;
use crate::messages::figures::Roster;
use crate::name::Name;
use cluster::NodeId;
use std::time::Duration;

/// A node whose death has freed a member's resource group.
pub(super) struct AwaitedNode {
    pub node: NodeId,
    /// How long the other nodes leave the group to it.
    pub time: Duration,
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

    /// The node to which the others leave a member's resource group for now.
    pub(super) fn awaited(&self, group: &Name) -> Option<AwaitedNode> {
        let time = self.catalog.get(group)?.as_member()?.replace_after;
        let record = self.records.get(group)?;
        let node = record.node()?;
        (record.mark != Mark::Released).then_some(AwaitedNode { node, time })
    }

    pub(crate) fn roster(&self, leader: &Service) -> Option<&Roster> {
        self.live(&leader.group)?.progress.roster.as_ref()
    }

    /// Whether a troupe that is stuck may be trying a new program.
    pub(crate) fn may_renew(&self, leader: &Service) -> bool {
        self.roster(leader)
            .is_some_and(|roster| roster.calls > 0 && roster.refused.is_none())
    }
}
