//! Keeps a node whose store is slow, or cannot save at all, from holding up the others.
//!
//! Much work waits until all nodes have applied a change of the configuration: a recovery, a
//! growth, a trim, a snapshot, a new tenant of a volume. The rule therefore looks at the log, and
//! not at the kind of the change. A node that lags behind it asks the leader for a preview of the
//! new configuration, and keeps serving by previews until its store has caught up.
//!
//! If no preview comes while an epoch waits, the node *steps back*. It falls silent, so the others
//! declare it dead and continue. It returns by itself after its next save.
//!
//! Invariant: a node steps back only after the others have shown that they can do without its vote.

use super::RaftTask;
use crate::raft::Quorum;
use cluster::config::Level;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A leader may lag for this many times `retry`, because it must give up its office for a preview.
const LEADER_FACTOR: u32 = 2;

/// The work of other nodes that waits for this node's store, and would continue without this node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HeldUp {
    /// They have begun an epoch, or need leases from this leader.
    Everything,
    /// They have made other changes.
    Something,
}

impl RaftTask {
    /// Acts if the store has held the other nodes up for too long. A change takes several saves, so
    /// the time runs on from one to the next.
    pub(super) fn hold_nobody_up(&mut self) {
        let now = self.shared.clock.now();
        let held_up = self.saving.as_ref().and_then(|_| self.held_up());
        self.lagging_since = held_up.and(self.lagging_since.or(Some(now)));
        if self.shared.silent.load(Ordering::Acquire) || !self.needs_preview() {
            self.asking_since = None;
            return;
        }

        let asking_since = self.asking_since.get_or_insert(now);
        if !self.core.has_leader() {
            // Nobody can answer now, and nobody could declare this node dead either.
            *asking_since = now;
        }

        if now.since(*asking_since) < self.shared.timing().absent {
            self.core.ask_for_preview();
        } else if held_up == Some(HeldUp::Everything) {
            tracing::error!(
                "this node cannot save the cluster's state: the other nodes continue without it \
                 until it can"
            );
            self.shared.silent.store(true, Ordering::Release);
        } else {
            self.asking_since = None;
        }
    }

    /// Acts on the leader's answer, if this node still needs it.
    pub(super) fn take_preview(&mut self) {
        let Some(preview) = self.core.take_offered_preview() else {
            return;
        };
        if self.asking_since.take().is_none() || !self.needs_preview() {
            return;
        }

        if !self.core.has_preview() {
            tracing::info!(
                "this node has not saved the cluster's state yet: it follows the others in memory"
            );
        }
        self.core.use_preview(preview);
        *self.shared.stamp.lock() = self.core.stamp();
        self.adopt();
        self.answer_restored();
    }

    fn needs_preview(&self) -> bool {
        if self.core.has_preview() {
            return self.core.lags_behind_leader();
        }
        let now = self.shared.clock.now();
        let is_overdue = |since| now.since(since) >= self.patience();
        self.lagging_since.is_some_and(is_overdue)
    }

    fn patience(&self) -> Duration {
        let timing = self.shared.timing();
        // Window rc.4: below level 15, a crash after a preview costs the node its store.
        let keeps_store = self.core.machine().config.level >= Level::GUARDS;
        if keeps_store && !self.core.status().leading {
            timing.heartbeat
        } else {
            timing.retry * LEADER_FACTOR
        }
    }

    fn held_up(&self) -> Option<HeldUp> {
        let me = self.shared.me;
        let config = &self.core.newest_machine().config;
        let voting = config.nodes.iter().filter(|(_, node)| node.voter);
        let voters: Quorum = voting.map(|(id, _)| *id).collect();
        let is_left_behind = self.core.is_left_behind();

        let membership = self.shared.membership.lock();
        let withholds_leases = membership.raft().leading && !membership.raft().ready;
        if membership.lacks_epoch() || withholds_leases && is_left_behind {
            // This node's list of the nodes that are up is outdated.
            let can_go_on = voters.decides(|node| node != me);
            return can_go_on.then_some(HeldUp::Everything);
        }

        let up = config.up();
        let can_go_on = voters.decides(|node| node != me && up.contains(&node));
        (is_left_behind && can_go_on).then_some(HeldUp::Something)
    }
}
