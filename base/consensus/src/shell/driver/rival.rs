//! Notices a second leader, which has a log of its own.

use super::RaftTask;
use cluster::ids::NodeId;
use cluster::time::Instant;
use std::time::Duration;

/// Another leader that this node hears for so long has a log of its own. Otherwise it would step
/// down, or this node would catch up.
const RIVAL_TIME: Duration = Duration::from_secs(5);
/// How long such a leader may be silent. Two of them depose each other again and again through a
/// node that hears both.
const RIVAL_PAUSE_MAX: Duration = Duration::from_secs(10);

/// Another leader that this node hears.
#[derive(Clone, Copy)]
pub(super) struct Rival {
    node: NodeId,
    first_heard: Instant,
    last_heard: Instant,
}

impl Rival {
    /// Its node, if it has led for too long to be a passing one.
    pub(super) fn if_lasting(self) -> Option<NodeId> {
        (self.last_heard.since(self.first_heard) >= RIVAL_TIME).then_some(self.node)
    }
}

impl RaftTask {
    pub(super) fn follow_rival(&mut self, now: Instant) {
        let heard = self.core.other_leader.take();
        let mut rival = self.shared.rival.lock();
        let nodes = &self.core.newest_machine().config.nodes;
        let is_down = |id| nodes.get(&id).is_some_and(|node| !node.up);
        let known = rival
            .filter(|known| is_down(known.node) && now.since(known.last_heard) < RIVAL_PAUSE_MAX);

        *rival = match heard {
            Some(node) => Some(Rival {
                node,
                first_heard: known.map_or(now, |known| known.first_heard),
                last_heard: now,
            }),
            None => known,
        };
    }
}
