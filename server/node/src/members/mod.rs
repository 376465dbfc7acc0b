//! The nodes as members of the cluster: join tokens, labels, restarts, upgrades from older
//! releases, and the settings that all nodes share.
//!
//! Excludes: the decision who is a member (`consensus`), and the removal of a node (`disks`).

mod join_tokens;
mod labels;
mod priority;
mod timings;
pub mod upgrade;

use crate::base::NodeBase;
use crate::redundancy::RedundancyTopic;
use cluster::config::Life;
use cluster::{Incarnation, NodeId, VecMap, View};
use parking_lot::Mutex;
use std::sync::Arc;

/// The members of the cluster.
pub struct MemberTopic {
    base: Arc<NodeBase>,
    redundancy: Arc<RedundancyTopic>,
    /// The last incarnation of each other node that has announced a restart.
    restarting: Mutex<VecMap<NodeId, Incarnation>>,
}

impl MemberTopic {
    pub(crate) fn new(base: &Arc<NodeBase>, redundancy: &Arc<RedundancyTopic>) -> Arc<MemberTopic> {
        Arc::new(MemberTopic {
            base: base.clone(),
            redundancy: redundancy.clone(),
            restarting: Mutex::default(),
        })
    }

    /// Starts the task that removes expired join tokens.
    pub(crate) fn keep_up(self: &Arc<Self>) {
        self.base.spawn(self.clone().remove_expired_tokens());
    }

    /// Whether this node is leaving the cluster.
    pub fn is_leaving(&self) -> bool {
        self.base
            .config()
            .nodes
            .get(&self.base.cluster.local())
            .is_some_and(|node| node.leaving)
    }

    /// Returns when this node is leaving the cluster and has nothing that the others still need.
    pub async fn has_left(&self) {
        let me = self.base.cluster.local();
        let left = |view: &View| {
            let node = view.config.nodes.get(&me);
            view.member
                && node.is_some_and(|node| node.leaving && !node.voter)
                && !view.config.has_copies(me)
        };
        let mut views = self.base.cluster.view();
        if views.wait_for(|view| left(view)).await.is_err() {
            // The node is stopping without having left.
            std::future::pending::<()>().await;
        }
    }

    /// Whether another node has announced a restart, and its next daemon is no member yet.
    pub fn is_other_restarting(&self) -> bool {
        let config = self.base.config();
        let restarting = self.restarting.lock();
        restarting.iter().any(|(node, announcing)| {
            let Life(_, current) = config.life_of(*node);
            current == *announcing
        })
    }

    /// Lets the cluster expect the return of a node that has announced its restart.
    pub(crate) fn hear_of_restart(&self, other: NodeId) {
        let Life(_, incarnation) = self.base.config().life_of(other);
        self.restarting.lock().insert(other, incarnation);
        self.base.cluster.expect_restart(other);
    }
}
