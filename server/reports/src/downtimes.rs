//! Remembers since when nodes are down. Pure.
//!
//! The configuration has no times. So each daemon notes what it sees, and `status` takes the best
//! record of all daemons.

use cluster::{Config, Incarnation, NodeId, View};
use serde::{Deserialize, Serialize};

/// One daemon's record of a node that is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downtime {
    /// The node that is down.
    pub node: NodeId,
    /// Its last incarnation.
    pub incarnation: Incarnation,
    /// When the daemon has learnt of it, in seconds since 1970.
    pub since_s: u64,
    /// Whether the daemon was a member when the node went. Otherwise that was earlier.
    pub was_seen: bool,
}

impl Downtime {
    fn lasts(&self, config: &Config) -> bool {
        let node = config.nodes.get(&self.node);
        node.is_some_and(|node| !node.up && node.incarnation == self.incarnation)
    }
}

/// Updates a daemon's records after a change of its view.
pub fn follow(records: &mut Vec<Downtime>, old: Option<&View>, new: &View, now_s: u64) {
    records.retain(|record| record.lasts(&new.config));

    let was_seen = new.member && old.is_some_and(|old| old.member);
    for (id, node) in &new.config.nodes {
        if !node.up && records.iter().all(|record| record.node != *id) {
            records.push(Downtime {
                node: *id,
                incarnation: node.incarnation,
                since_s: now_s,
                was_seen,
            });
        }
    }
}

/// The record that knows most about a node. `None` if the node is up.
pub(crate) fn best(records: &[Downtime], config: &Config, node: NodeId) -> Option<Downtime> {
    records
        .iter()
        .filter(|record| record.node == node && record.lasts(config))
        .min_by_key(|record| (!record.was_seen, record.since_s))
        .copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{three, view};

    #[test]
    fn the_witness_of_a_death_knows_best() {
        let node = NodeId(3);
        let mut config = three();
        config.nodes.get_mut(&node).unwrap().up = false;
        let up = view(three());
        let down = view(config.clone());
        let since = |records: &[Downtime]| {
            best(records, &config, node).map(|record| (record.since_s, record.was_seen))
        };

        let mut restarted = Vec::new();
        follow(&mut restarted, None, &down, 300);
        assert_eq!(since(&restarted), Some((300, false)));

        let mut witness = Vec::new();
        follow(&mut witness, Some(&up), &down, 100);
        follow(&mut witness, Some(&down), &down, 200);
        assert_eq!(since(&[restarted[0], witness[0]]), Some((100, true)));

        follow(&mut witness, Some(&down), &up, 400);
        assert_eq!(witness, []);
    }
}
