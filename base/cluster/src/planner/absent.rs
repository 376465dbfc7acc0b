//! The space of the pool that only waits for nodes that are down.
//!
//! Excludes: the space that a file system can take now (`space`).

use super::space::Space;
use crate::config::{Config, REGION};
use crate::ids::FsId;

impl Config {
    /// The blocks by which [`Config::space_promised_to`] grows when all nodes are back.
    pub fn space_away_for(&self, fs: FsId) -> u64 {
        if self.nodes.values().all(|node| node.up) {
            return 0;
        }

        let mut whole = self.clone();
        for node in whole.nodes.values_mut() {
            node.up = true;
        }
        let then = whole.space_promised_to(fs);
        then.saturating_sub(self.space_promised_to(fs))
    }

    /// Whether a node that is down has free space that a file system could get, perhaps only after
    /// a balancing.
    pub fn awaits_space_for(&self, fs: FsId) -> bool {
        let allowed = self.allowed_regions(fs).unwrap_or(0);
        if allowed <= self.space_for(fs) / REGION {
            return false;
        }

        let class = self.choice_of(fs).data;
        let up = self.up();
        let free = Space::of(self).by_node_on(|disk| self.is_in_class(disk, class));
        free.iter()
            .any(|(node, regions)| *regions > 0 && !up.contains(node))
    }
}
