//! Notices that concern a whole node. They travel as notices about tasks that no file system has.

use crate::base::NodeBase;
use cluster::config::EventPeriod;
use cluster::{FsId, NodeId};
use fs::quota::Who;
use sld::ObjectId;

const FLUSH: ObjectId = ObjectId::Task(u32::MAX, 1);
const RESTARTING: u32 = u32::MAX - 1;
/// The services have the number between this one and `RESTARTING`.
const RECALL: u32 = u32::MAX - 3;
const FREE: u32 = u32::MAX - 4;
/// The recalls of single accounts have these three numbers in their top byte, and the file system
/// below it.
const ACCOUNTS: u32 = 0xf0;
/// The same for a change of the setting `events`.
const EVENTS: u32 = 0xf3;
const FS_BITS: u32 = 24;

/// A node's announcement to all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// Make your changes durable. A node that stops sends this while its disks are still available.
    Flush,
    /// The daemon of this node restarts at once, so the leader waits for the next one.
    Restarting(NodeId),
    /// Return your shares of the quotas of this file system.
    Recall(FsId),
    /// Return your share of one account.
    RecallOne(FsId, Who),
    /// Free the removed files of this file system. The sender is about to refuse a call for lack of
    /// space or quota.
    Free(FsId),
    /// Follow the setting `events` of this file system, up to this period.
    Events(FsId, EventPeriod),
}

impl Notice {
    pub(crate) fn of(object: ObjectId) -> Option<Notice> {
        match object {
            FLUSH => Some(Notice::Flush),
            ObjectId::Task(RESTARTING, node) => Some(Notice::Restarting(NodeId(node))),
            ObjectId::Task(RECALL, fs) => Some(Notice::Recall(FsId(fs))),
            ObjectId::Task(FREE, fs) => Some(Notice::Free(FsId(fs))),
            ObjectId::Task(number, period) if number >> FS_BITS == EVENTS => {
                let fs = FsId(number % (1 << FS_BITS));
                Some(Notice::Events(fs, EventPeriod(period)))
            }
            ObjectId::Task(number, id) => {
                let who = match (number >> FS_BITS).checked_sub(ACCOUNTS)? {
                    0 => Who::Project(id),
                    1 => Who::User(id),
                    2 => Who::Group(id),
                    _ => return None,
                };
                Some(Notice::RecallOne(FsId(number % (1 << FS_BITS)), who))
            }
            _ => None,
        }
    }

    pub(crate) fn object(self) -> ObjectId {
        match self {
            Notice::Flush => FLUSH,
            Notice::Restarting(node) => ObjectId::Task(RESTARTING, node.0),
            Notice::Recall(fs) => ObjectId::Task(RECALL, fs.0),
            Notice::RecallOne(fs, who) => {
                let (class, id) = match who {
                    Who::Project(id) => (0, id),
                    Who::User(id) => (1, id),
                    Who::Group(id) => (2, id),
                };
                ObjectId::Task((ACCOUNTS + class) << FS_BITS | fs.0, id)
            }
            Notice::Free(fs) => ObjectId::Task(FREE, fs.0),
            Notice::Events(fs, period) => ObjectId::Task(EVENTS << FS_BITS | fs.0, period.0),
        }
    }

    /// The narrowest recall that a notice can carry.
    fn recall(fs: FsId, only: Option<Who>) -> Notice {
        only.filter(|_| fs.0 < 1 << FS_BITS)
            .map_or(Notice::Recall(fs), |who| Notice::RecallOne(fs, who))
    }
}

impl NodeBase {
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

    /// A function with which a file system recalls the shares of its quotas.
    pub(crate) fn recaller(&self, fs: FsId) -> fs::quota::Recall {
        let notices = self.notices();
        Box::new(move |only| {
            let notices = notices.clone();
            let notice = Notice::recall(fs, only);
            Box::pin(async move { notices.tell(notice.object()).await })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recalls_are_as_narrow_as_possible() {
        let heard = |fs, who| Notice::of(Notice::recall(fs, Some(who)).object());
        for who in [Who::Project(0), Who::User(u32::MAX), Who::Group(7)] {
            assert_eq!(heard(FsId(3), who), Some(Notice::RecallOne(FsId(3), who)));

            assert_eq!(
                heard(FsId(1 << FS_BITS), who),
                Some(Notice::Recall(FsId(1 << FS_BITS)))
            );
        }

        assert_eq!(
            [1, u32::MAX - 2].map(|number| Notice::of(ObjectId::Task(number, 1))),
            [None, None]
        );
    }
}
