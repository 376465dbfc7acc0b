//! Failure domains. Nodes have labels such as `rack=a`. A file system with `spread=rack` wants its
//! copies on nodes whose labels differ.
//!
//! Excludes: where the copies go (`planner`), and which nodes vote (`consensus`).

use super::{Applied, Config, MirrorInfo, Move, check_name, refuse};
use crate::ids::{FsId, MirrorId, NodeId};
use crate::{VecMap, VecSet};

/// The maximum number of labels on one node.
const LABELS_MAX: usize = 16;

/// The planner's facts besides disks and mirrors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// The labels of each node, by their keys.
    pub labels: VecMap<NodeId, VecMap<String, String>>,
    /// The key of the labels by which a file system spreads its copies.
    pub spreads: VecMap<FsId, String>,
    /// The moves in progress.
    pub moves: VecMap<MirrorId, Move>,
}

impl Config {
    /// The value of a node's label.
    #[must_use]
    pub fn label_of(&self, node: NodeId, key: &str) -> Option<&str> {
        self.placement
            .labels
            .get(&node)?
            .get(key)
            .map(String::as_str)
    }

    /// The first node with the same label as this one. It stands for their domain. `None` if the
    /// node lacks the label.
    #[must_use]
    pub fn domain_by(&self, key: &str, node: NodeId) -> Option<NodeId> {
        let value = self.label_of(node, key)?;
        self.placement
            .labels
            .keys()
            .copied()
            .find(|other| self.label_of(*other, key) == Some(value))
    }

    /// The domain of a node for a file system. Without a spread, each node is a domain of its own.
    #[must_use]
    pub fn domain_of(&self, fs: FsId, node: NodeId) -> Option<NodeId> {
        self.placement
            .spreads
            .get(&fs)
            .map_or(Some(node), |key| self.domain_by(key, node))
    }

    /// Whether the copies that stay lie in as many domains as the mirror wants copies.
    #[must_use]
    pub fn is_spread(&self, mirror: &MirrorInfo) -> bool {
        let nodes = mirror
            .members
            .iter()
            .filter(|copy| self.stays(copy.disk))
            .filter_map(|copy| self.node_of(copy.disk));
        nodes
            .filter_map(|node| self.domain_of(mirror.fs, node))
            .collect::<VecSet<_>>()
            .len()
            >= self.wanted(mirror)
    }

    /// The key by which the voters spread: that of the oldest file system with one.
    #[must_use]
    pub fn voters_spread(&self) -> Option<&str> {
        self.placement.spreads.values().next().map(String::as_str)
    }

    pub(super) fn label(
        &mut self,
        node: NodeId,
        key: &str,
        value: Option<&str>,
    ) -> Result<(), Applied> {
        let name = &self
            .nodes
            .get(&node)
            .ok_or_else(|| refuse(format!("there is no node {node}")))?
            .name;
        check_name("label", key)?;
        if let Some(value) = value {
            check_name(key, value)?;
        }

        let labels = self.placement.labels.entry(node).or_default();
        match value {
            Some(value) => labels.insert(key.into(), value.into()),
            None => labels.remove(key),
        };

        if labels.len() > LABELS_MAX {
            return Err(refuse(format!(
                "{name} has {LABELS_MAX} labels already; remove one with 'KEY='"
            )));
        }

        self.placement.labels.retain(|_, labels| !labels.is_empty());
        Ok(())
    }

    pub(super) fn set_spread(&mut self, fs: FsId, key: Option<&str>) -> Result<(), Applied> {
        self.filesystem(fs)?;
        match key {
            Some(key) => {
                check_name("label", key).map(|()| self.placement.spreads.insert(fs, key.into()))?
            }
            None => self.placement.spreads.remove(&fs),
        };
        Ok(())
    }
}
