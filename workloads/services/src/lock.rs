//! The cluster locks of this layer: one for each resource group, and one for the catalog.
//!
//! They are bytes of an object that is no file. So no program can take them through a mount.

use crate::catalog::Term;
use crate::name::Name;
use cluster::{Incarnation, NodeId};
use failure::{Context, Outcome};
use node::Node;
use sld::locks::{LockAnswer, LockKind, LockRange, LockSpace, LockTarget, Wait};
use sld::{ObjectId, SavedLocks};
use std::future::pending;

pub(crate) const GROUPS: ObjectId = ObjectId::Task(u32::MAX - 2, 0);
const CATALOG: ObjectId = ObjectId::Task(u32::MAX - 2, 1);

/// Whether the previous daemon has left locks of this layer.
pub fn has_resource_groups(saved_locks: &SavedLocks) -> bool {
    saved_locks
        .objects()
        .any(|object| [GROUPS, CATALOG].contains(&object))
}

/// This node's incarnation, if it is a member.
pub(crate) fn life(node: &Node) -> Option<Incarnation> {
    let view = node.cluster().view().borrow().clone();
    view.config
        .nodes
        .get(&view.me)
        .filter(|_| view.member)
        .map(|me| me.incarnation)
}

/// One lock. Its byte is also the number of its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lock {
    object: ObjectId,
    byte: u64,
}

impl Lock {
    pub(crate) const CATALOG: Lock = Lock {
        object: CATALOG,
        byte: 0,
    };

    pub(crate) fn of(group: &Name) -> Lock {
        let hash = blake3::hash(group.as_str().as_bytes());
        Lock {
            object: GROUPS,
            byte: hash
                .as_bytes()
                .first_chunk()
                .map_or(0, |bytes| u64::from_le_bytes(*bytes) >> 1),
        }
    }

    /// The locks that this node holds.
    pub(crate) fn all(node: &Node) -> Vec<Lock> {
        let held = node
            .base
            .locks()
            .0
            .list()
            .into_iter()
            .filter(|lock| !lock.waits && [GROUPS, CATALOG].contains(&lock.target.object));
        held.map(|lock| Lock {
            object: lock.target.object,
            byte: lock.range.start,
        })
        .collect()
    }

    fn target(self) -> LockTarget {
        LockTarget {
            object: self.object,
            space: LockSpace::Flock,
        }
    }

    fn range(self) -> LockRange {
        LockRange {
            start: self.byte,
            end: self.byte,
        }
    }

    /// Takes the lock unless another node has it. The term travels in place of a process id.
    pub(crate) async fn take(self, node: &Node, term: Term) -> bool {
        let locks = node.base.locks().0;
        locks
            .lock(
                self.target(),
                self.byte,
                self.range(),
                LockKind::Write,
                term.0,
                Wait::No,
                Box::pin(pending()),
            )
            .await
            == Ok(LockAnswer::Done)
    }

    pub(crate) async fn release(self, node: &Node) {
        let _ = node
            .base
            .locks()
            .0
            .unlock(self.target(), self.byte, self.range())
            .await;
    }

    /// Whether this node holds the lock, and still has this incarnation. The lock service learns of
    /// a new one a moment later.
    pub(crate) fn is_held(self, node: &Node, since: Incarnation) -> bool {
        node.base
            .locks()
            .0
            .holds(self.target(), self.byte)
            .is_some()
            && life(node) == Some(since)
    }

    /// The node that has the lock, with its term.
    pub(crate) async fn holder(self, node: &Node) -> Outcome<Option<(NodeId, Term)>> {
        let locks = node.base.locks().0;
        let answer = locks
            .query(self.target(), u64::MAX, self.range(), LockKind::Write)
            .await;
        match answer.context(|| "cannot find the owner of a resource group".into())? {
            LockAnswer::Conflict(lock) => Ok(Some((lock.owner.node, Term(lock.pid)))),
            _ => Ok(None),
        }
    }
}
