//! Notices that concern a whole node. They travel as notices about tasks that no file system has.

use crate::node::Node;
use cluster::{FsId, NodeId};
use sld::ObjectId;

const FLUSH: ObjectId = ObjectId::Task(u32::MAX, 1);
const RESTARTING: u32 = u32::MAX - 1;
/// The services have the number between.
const RECALL: u32 = u32::MAX - 3;
/// An older node acknowledges this notice, and does nothing.
const FREE: u32 = u32::MAX - 4;

/// A node's announcement to all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// Make your changes durable. A node that stops sends this while its disks are still available.
    Flush,
    /// The daemon of this node restarts at once, so the leader waits for the next one.
    Restarting(NodeId),
    /// Return your shares of the quotas of this file system.
    Recall(FsId),
    /// Free the removed files of this file system. The sender is about to refuse a call for lack of space or quota.
    Free(FsId),
}

impl Notice {
    pub(crate) fn of(object: ObjectId) -> Option<Notice> {
        match object {
            FLUSH => Some(Notice::Flush),
            ObjectId::Task(RESTARTING, node) => Some(Notice::Restarting(NodeId(node))),
            ObjectId::Task(RECALL, fs) => Some(Notice::Recall(FsId(fs))),
            ObjectId::Task(FREE, fs) => Some(Notice::Free(FsId(fs))),
            _ => None,
        }
    }

    pub(crate) fn object(self) -> ObjectId {
        match self {
            Notice::Flush => FLUSH,
            Notice::Restarting(node) => ObjectId::Task(RESTARTING, node.0),
            Notice::Recall(fs) => ObjectId::Task(RECALL, fs.0),
            Notice::Free(fs) => ObjectId::Task(FREE, fs.0),
        }
    }
}

impl Node {
    /// Returns when all other nodes have acted on a notice.
    pub async fn announce(&self, notice: Notice) {
        self.notices.tell(notice.object()).await;
    }

    /// A function with which a lower layer announces a notice.
    pub(crate) fn announcer(&self, notice: Notice) -> sld::Recall {
        let notices = self.notices();
        Box::new(move || {
            let notices = notices.clone();
            Box::pin(async move { notices.tell(notice.object()).await })
        })
    }

    pub(crate) async fn act_on(&self, notice: Notice) {
        match notice {
            Notice::Restarting(other) => self.cluster.expect_restart(other),
            Notice::Recall(fs) => self.return_shares(fs).await,
            Notice::Free(fs) => self.free_for_others(fs).await,
            Notice::Flush => {
                // If this node is also stopping, it cannot flush later. So it first waits until local programs have stopped writing.
                let _ = self.ending.subscribe().wait_for(|ending| !ending).await;
                self.write_back().await;
            }
        }
    }
}
