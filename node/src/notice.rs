//! Notices that concern a whole node. They travel as notices about tasks that no file system has.

use crate::node::Node;
use cluster::NodeId;
use sld::ObjectId;

const FLUSH: ObjectId = ObjectId::Task(u32::MAX, 1);
const RESTARTING: u32 = u32::MAX - 1;

/// A node's announcement to all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// Make your changes durable. A node that stops sends this while its disks are still available.
    Flush,
    /// The daemon of this node restarts at once, so the leader waits for the next one.
    Restarting(NodeId),
}

impl Notice {
    pub(crate) fn of(object: ObjectId) -> Option<Notice> {
        match object {
            FLUSH => Some(Notice::Flush),
            ObjectId::Task(RESTARTING, node) => Some(Notice::Restarting(NodeId(node))),
            _ => None,
        }
    }
}

impl Node {
    /// Returns when all other nodes have acted on a notice.
    pub async fn announce(&self, notice: Notice) {
        let object = match notice {
            Notice::Flush => FLUSH,
            Notice::Restarting(node) => ObjectId::Task(RESTARTING, node.0),
        };
        self.notices.tell(object).await;
    }

    pub(crate) async fn act_on(&self, notice: Notice) {
        match notice {
            Notice::Restarting(other) => self.cluster.expect_restart(other),
            Notice::Flush => {
                // If this node is also stopping, it cannot flush later. So it first waits until local programs have stopped writing.
                let _ = self.ending.subscribe().wait_for(|ending| !ending).await;
                self.write_back().await;
            }
        }
    }
}
