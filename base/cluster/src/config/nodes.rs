//! Nodes join, come up, go down and vote.

use super::{Applied, Config, DiskInfo, NodeInfo, check_name, refuse};
use crate::VecSet;
use crate::ids::{Epoch, Incarnation, NodeId};

impl NodeInfo {
    /// A node that has just come up has not yet reported whether its disks were rolled back
    /// (`DiskBehind`).
    pub(super) fn has_recovered(&self) -> bool {
        self.recovered >= self.changed
    }
}

impl Config {
    /// The name of a node, for logs and messages. A node that has left has only its id.
    #[must_use]
    pub fn node_name(&self, id: NodeId) -> String {
        match self.nodes.get(&id) {
            Some(node) => node.name.clone(),
            None => id.to_string(),
        }
    }

    /// The names of some nodes, with commas between them.
    #[must_use]
    pub fn node_names<'a>(&self, ids: impl IntoIterator<Item = &'a NodeId>) -> String {
        Vec::from_iter(ids.into_iter().map(|id| self.node_name(*id))).join(", ")
    }

    pub(super) fn node_join(&mut self, name: &str, addr: &str) -> Result<Applied, Applied> {
        check_name("node", name)?;
        if addr.is_empty() || addr.len() > 255 {
            return Err(refuse(format!(
                "{addr:?} is not an address of the form host:port"
            )));
        }

        for (id, node) in &self.nodes {
            if node.name == name
                && node.addr == addr
                && node.changed == Epoch(0)
                && node.incarnation == Incarnation(0)
            {
                // The reply to its first join was lost, and the node joins again. It was never up,
                // so no other machine uses this id.
                return Ok(Applied::Node(*id));
            }

            if node.name == name {
                return Err(refuse(format!(
                    "a node named {name:?} is a member already (at {})",
                    node.addr
                )));
            }

            if node.addr == addr {
                return Err(refuse(format!(
                    "{} already uses the address {addr}",
                    node.name
                )));
            }
        }

        let id = NodeId(self.next.node);
        self.next.node += 1;
        self.nodes.insert(
            id,
            NodeInfo {
                name: name.to_owned(),
                addr: addr.to_owned(),
                ..NodeInfo::default()
            },
        );
        Ok(Applied::Node(id))
    }

    pub(super) fn node_up(
        &mut self,
        id: NodeId,
        incarnation: Incarnation,
        addr: &str,
    ) -> Result<Applied, Applied> {
        let name = self.node_name(id);
        let occupant = self
            .nodes
            .iter()
            .find(|(other, n)| **other != id && n.addr == addr)
            .map(|(other, n)| (*other, n.up));
        if let Some((other, true)) = occupant {
            return Err(refuse(format!(
                "{name} cannot be at {addr}: that is the address of {}",
                self.node_name(other)
            )));
        }

        let next = self.epoch.next();
        let node = self
            .nodes
            .get_mut(&id)
            .ok_or_else(|| refuse(format!("there is no node {id}")))?;
        if incarnation <= node.incarnation {
            return Err(refuse(format!(
                "{name} has already started as a later incarnation ({} >= {incarnation})",
                node.incarnation
            )));
        }

        if !std::mem::replace(&mut node.up, true) {
            self.returns.insert(id, next);
        }
        node.incarnation = incarnation;
        node.changed = next;
        let vacated = std::mem::replace(&mut node.addr, addr.to_owned());

        // Addresses stay unique. The other node names its true one when it comes up.
        if let Some((other, _)) = occupant
            && let Some(other) = self.nodes.get_mut(&other)
        {
            other.addr = vacated;
        }
        self.revive_wanted_mirrors();
        self.epoch = next;
        self.wake_copies();
        Ok(Applied::Ok)
    }

    /// Only the copies on nodes that are up and `trusted` let others become stale.
    pub(super) fn nodes_down(
        &mut self,
        nodes: &[(NodeId, Incarnation)],
        trusted: fn(&NodeInfo) -> bool,
    ) -> Result<Applied, Applied> {
        let down: VecSet<NodeId> = nodes
            .iter()
            .filter(|(id, incarnation)| {
                self.nodes
                    .get(id)
                    .is_some_and(|n| n.incarnation <= *incarnation)
            })
            .map(|(id, _)| *id)
            .collect();
        let newly: Vec<NodeId> = down
            .iter()
            .copied()
            .filter(|id| self.nodes.get(id).is_some_and(|n| n.up))
            .collect();
        let next = self.epoch.next();

        for id in &newly {
            if let Some(node) = self.nodes.get_mut(id) {
                node.up = false;
                node.changed = next;
            }
        }

        let is_good = |config: &Config, disk: &DiskInfo| {
            config
                .nodes
                .get(&disk.node)
                .is_some_and(|n| n.up && trusted(n))
        };
        let dropped = self.demote(|_, disk| down.contains(&disk.node), is_good);
        if dropped || !newly.is_empty() {
            self.epoch = next;
        }
        Ok(Applied::Ok)
    }

    pub(super) fn set_voter(&mut self, id: NodeId, voter: bool) -> Result<Applied, Applied> {
        let others = self.nodes.iter().any(|(other, n)| *other != id && n.voter);
        let node = self
            .nodes
            .get_mut(&id)
            .ok_or_else(|| refuse(format!("there is no node {id}")))?;
        if !voter && node.voter && !others {
            return Err(refuse(format!(
                "{} is the only voter; make another node a voter first",
                node.name
            )));
        }
        node.voter = voter;
        Ok(Applied::Ok)
    }
}
