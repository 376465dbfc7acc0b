//! Notices that concern a whole node. They travel as notices about tasks that no file system has.

use crate::base::NodeBase;
use crate::base::space_claims::Claimant;
use cluster::config::EventPeriod;
use cluster::{FsId, NodeId};
use fs::quota::Who;
use sld::ObjectId;

const FLUSH: ObjectId = ObjectId::Task(u32::MAX, 1);
const RESTARTING: u32 = u32::MAX - 1;
/// The services have the number between this one and `RESTARTING`.
const RECALL: u32 = u32::MAX - 3;
const FREE: u32 = u32::MAX - 4;
/// The recall of a single account has one of these numbers in the top byte of its task number, and
/// the file system below it.
const PROJECT_ACCOUNT: u32 = 0xf0;
const USER_ACCOUNT: u32 = 0xf1;
const GROUP_ACCOUNT: u32 = 0xf2;
/// The same for a change of the setting `events`.
const EVENTS: u32 = 0xf3;
/// The number of bits below the top byte.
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
    /// Decodes the notice that travels as this object. `None` if the object stands for none.
    pub(crate) fn of(object: ObjectId) -> Option<Notice> {
        match object {
            FLUSH => Some(Notice::Flush),
            ObjectId::Task(RESTARTING, node) => Some(Notice::Restarting(NodeId(node))),
            ObjectId::Task(RECALL, fs) => Some(Notice::Recall(FsId(fs))),
            ObjectId::Task(FREE, fs) => Some(Notice::Free(FsId(fs))),
            ObjectId::Task(number, detail) => {
                let kind = number >> FS_BITS;
                let fs = FsId(number % (1 << FS_BITS));
                match kind {
                    PROJECT_ACCOUNT => Some(Notice::RecallOne(fs, Who::Project(detail))),
                    USER_ACCOUNT => Some(Notice::RecallOne(fs, Who::User(detail))),
                    GROUP_ACCOUNT => Some(Notice::RecallOne(fs, Who::Group(detail))),
                    EVENTS => Some(Notice::Events(fs, EventPeriod(detail))),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    /// Encodes this notice as the object under which it travels.
    pub(crate) fn object(self) -> ObjectId {
        match self {
            Notice::Flush => FLUSH,
            Notice::Restarting(node) => ObjectId::Task(RESTARTING, node.0),
            Notice::Recall(fs) => ObjectId::Task(RECALL, fs.0),
            Notice::RecallOne(fs, who) => {
                let (kind, id) = match who {
                    Who::Project(id) => (PROJECT_ACCOUNT, id),
                    Who::User(id) => (USER_ACCOUNT, id),
                    Who::Group(id) => (GROUP_ACCOUNT, id),
                };
                ObjectId::Task(kind << FS_BITS | fs.0, id)
            }
            Notice::Free(fs) => ObjectId::Task(FREE, fs.0),
            Notice::Events(fs, period) => ObjectId::Task(EVENTS << FS_BITS | fs.0, period.0),
        }
    }

    /// The notice that recalls the quota shares of one account, or of all if `only` is `None`. It
    /// also recalls all if the file system's id is too large to travel beside an account.
    fn recall(fs: FsId, only: Option<Who>) -> Notice {
        let id_fits = fs.0 < 1 << FS_BITS;
        match only {
            Some(who) if id_fits => Notice::RecallOne(fs, who),
            _ => Notice::Recall(fs),
        }
    }
}

impl NodeBase {
    /// Sends a notice to all other nodes, and returns when they have acted on it.
    pub async fn announce(&self, notice: Notice) {
        self.notices.tell(notice.object()).await;
    }

    /// A function with which a file system seeks space before it refuses a call: in the removed
    /// files of other nodes, and in the empty regions of other file systems.
    pub(crate) fn space_seeker(&self, fs: FsId) -> sld::Recall {
        let notices = self.notices();
        let claims = self.space_claims.clone();
        Box::new(move || {
            let notices = notices.clone();
            let claims = claims.clone();
            Box::pin(async move {
                let frees = notices.tell(Notice::Free(fs).object());
                tokio::join!(frees, claims.claim(Claimant::Writer(fs)));
            })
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
