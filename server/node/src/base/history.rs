//! Keeps this node's copy of the history, and exchanges entries with the other nodes.
//!
//! Invariant: the history uses neither Raft's log nor a disk of the pool, so it also works without
//! a quorum, and wakes no disk.
//!
//! Excludes: the sources of the entries, and the file in the state directory (the daemon).

pub(super) mod log;

pub use log::{HistoryLog, LoggedEntry};

use crate::base::NodeBase;
use crate::base::questions::HistoryReply;
use parking_lot::MutexGuard;
use std::time::Duration;

/// How long an exchange waits for the other nodes.
const EXCHANGE_TIME_MAX: Duration = Duration::from_secs(1);

impl NodeBase {
    /// This node's copy of the history.
    pub fn history(&self) -> MutexGuard<'_, HistoryLog> {
        self.history.lock()
    }

    /// Gives the other nodes this node's new entries, and fetches those that it lacks. Returns the
    /// names of the nodes that have not taken part, or cannot read their own newest commands.
    pub async fn exchange_history(&self) -> Vec<String> {
        let config = self.config();
        let me = self.cluster.local();
        let mut asked = Vec::from_iter(config.up());
        asked.retain(|node| *node != me);

        let offer = self.history().offer();
        let mut heard = vec![me];
        let replies = self.ask_within::<HistoryReply>(&asked, offer, EXCHANGE_TIME_MAX);
        for (node, reply) in replies.await {
            self.history().merge(reply.history.entries);
            if !reply.history.lacks_commands {
                heard.push(node);
            }
        }

        let unheard = config.nodes.iter().filter(|(id, _)| !heard.contains(id));
        unheard.map(|(_, node)| node.name.clone()).collect()
    }
}
