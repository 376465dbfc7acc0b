//! Token messages between nodes, and the choice of masters.
//!
//! Invariants:
//! - Every envelope carries its sender's epoch and logical clock. The receiver advances its clock
//!   before it acts.
//! - A message about an object passes only between a holder and the object's master in that epoch.
//! - Masters depend only on the set of members that are up. So all members agree on them.
//!
//! Excludes: byte-range locks (they have their own service), reliable delivery (`cluster::link`).

use crate::api::{Mode, NodeSet, ObjectId};
use crate::blocks::packed::Packed;
use crate::tokens::changes::{Changes, Missed};
use cluster::link::Weighed;
use cluster::{BlockNo, Config, Epoch, Incarnation, MirrorId, NodeId, VecMap};
use mirror::REGION_BLOCKS;
use serde::{Deserialize, Serialize};

/// A token that a holder reports to a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asserted {
    /// The object that the token protects.
    pub object: ObjectId,
    /// The mode in which the node holds the token.
    pub mode: Mode,
    /// The number of its grant.
    pub seq: u64,
}

/// A token message. Each variant says who sends it to whom.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Msg {
    /// Holder to master: requests a token. Each node has at most one outstanding request per
    /// object.
    Request {
        /// The object whose token the node wants.
        object: ObjectId,
        /// The requested mode.
        mode: Mode,
        /// Whether other nodes must give the token up. Otherwise the reply is `Denied` if they
        /// would have to.
        steal: bool,
    },
    /// Master to holder: denies a request, because another node has the token and `steal` was not
    /// set.
    Denied {
        /// The object of the denied request.
        object: ObjectId,
    },
    /// Master to holder: grants a token, or changes the mode of one that the node has.
    Grant {
        /// The object that the token protects.
        object: ObjectId,
        /// The granted mode.
        mode: Mode,
        /// Number of the grant. It grows with every grant of a master.
        seq: u64,
        /// Whether another node has the object open.
        open_elsewhere: bool,
        /// For a region: blocks that must not be allocated, as indexes within the mirror. Some node
        /// has a token on them as inodes, or another node has allocated them and not written them
        /// yet.
        busy: Vec<u32>,
    },
    /// Master to holder: the node must give up grant `seq`, down to `keep`. The lessee of a region
    /// also gets this for an inode that it may have adopted, with a new number.
    Revoke {
        /// The object whose token the master revokes.
        object: ObjectId,
        /// The number of the grant.
        seq: u64,
        /// The mode that the holder may keep.
        keep: Option<Mode>,
    },
    /// Holder to master: gives up a token, with or without a revoke.
    Release {
        /// The object whose token the node releases.
        object: ObjectId,
        /// The number of the grant.
        seq: u64,
        /// The mode that the node keeps.
        keep: Option<Mode>,
        /// Whether this node has the object open.
        open: bool,
        /// For a region: adopted inodes in it that are still held.
        adopted: Vec<Asserted>,
        /// For a region: blocks in it that this node has allocated and not written yet.
        reserved: Vec<u32>,
    },
    /// Holder to master: gives up the token of an inode that no longer exists. The reply is
    /// `Forgotten` if no other node has the token, waits for it, or has the inode open. Only then
    /// may the block become another inode without a request.
    Forget {
        /// The freed inode.
        object: ObjectId,
        /// The number of the grant.
        seq: u64,
        /// Whether this node has the object open.
        open: bool,
    },
    /// Master to holder: no node knows the object any more.
    Forgotten {
        /// The inode that `Forget` named.
        object: ObjectId,
    },
    /// Holder to master: the node has adopted an object whose region it no longer holds.
    Adopted {
        /// The object, which is held exclusively.
        object: ObjectId,
    },
    /// Holder to master: the node has opened or closed an object whose token it does not hold.
    Open {
        /// The object that the node opened or closed.
        object: ObjectId,
        /// Whether it is open.
        open: bool,
    },
    /// Holder to master: blocks that were handed over as reserved no longer are.
    Unreserve {
        /// The blocks whose reservation ends.
        blocks: Vec<BlockNo>,
    },
    /// Holder to new master, after an epoch change: the node's tokens on the objects that moved to
    /// this master. If `full` is set, it covers all objects of the master. May come in parts.
    Reassert {
        /// The epochs that the sender used to determine which objects moved.
        epochs: Vec<Epoch>,
        /// Whether it covers all objects of this master, instead of only those that moved.
        full: bool,
        /// Tokens held.
        tokens: Vec<Asserted>,
        /// Objects that the node has open.
        opens: Vec<ObjectId>,
        /// Blocks that the node has allocated and not written yet, in regions that it does not
        /// hold.
        reserved: Vec<BlockNo>,
        /// Whether this is the last part.
        last: bool,
    },
    /// Master to holder: the two disagree about what has moved. The holder must assert everything.
    ReassertAll,
    /// Replaces a message that an epoch change has made meaningless.
    Nothing,
    /// Master to holder: another node has the object open. The grant may not have said so.
    Opened {
        /// The open object, whose token the receiver held.
        object: ObjectId,
    },
    /// Master to holder, once in an epoch: all members have reported to this master what they have
    /// open. Where that concerns the receiver, `Opened` was sent before.
    OpensKnown,
    /// Holder to master before a `Release`, and master to holder before the `Grant` that follows:
    /// the inode's newest durable version. It saves the new holder a read. It
    /// holds only for the next message.
    Carried {
        /// The object of the next message.
        object: ObjectId,
        /// The number of the grant in the next message.
        seq: u64,
        /// Whether the receiver is the master.
        is_release: bool,
        /// The inode's block.
        inode: Packed,
    },
    /// Holder to master: requests a shared token for which no operation waits yet. The other
    /// holders keep theirs shared.
    Prefetch {
        /// The inode whose token the node wants.
        object: ObjectId,
    },
    /// Master to exclusive holder, before or after a `Revoke`: an operation on another node waits
    /// for the shared token. A holder that has changed the object shortens its time slice, and
    /// answers the revoke with `Yield`.
    ReaderWaits {
        /// The object that the reader wants.
        object: ObjectId,
        /// The number of the holder's grant.
        seq: u64,
    },
    /// Holder to master: like a `Release` that keeps nothing. The node has changed the object, so
    /// the reader that comes next will probably change it too. That reader gets the exclusive
    /// token.
    Yield {
        /// The object whose token the node releases.
        object: ObjectId,
        /// The number of the grant.
        seq: u64,
        /// Whether this node has the object open.
        open: bool,
    },
    /// Exclusive holder to master, before its release: all blocks that the node has written or
    /// freed under a grant. A node that does not know all of them sends nothing.
    Changed {
        /// The inode that owns the blocks.
        object: ObjectId,
        /// The number of the grant.
        seq: u64,
        /// The blocks.
        changes: Changes,
    },
    /// Master to holder, before a `Grant`: the node may wake all its sleeping blocks but these.
    /// Otherwise it must drop them all.
    Missed {
        /// The inode that owns the blocks.
        object: ObjectId,
        /// The number of the grant that follows.
        seq: u64,
        /// The changed blocks.
        missed: Missed,
    },
    /// Like `Carried`, with the few structures that the last holder has changed.
    CarriedMany {
        /// The object of the next message.
        object: ObjectId,
        /// The number of the grant in the next message.
        seq: u64,
        /// Whether the receiver is the master.
        is_release: bool,
        /// The inode and the other structures.
        blocks: Structures,
    },
    /// Master to holder, before each `Grant` or `Opened` that tells of other opens, and after a
    /// close. It needs `Level::GUARDS`.
    Openers {
        /// The open object.
        object: ObjectId,
        /// The other nodes that have it open.
        nodes: NodeSet,
    },
}

/// The newest durable versions of some blocks of an object.
pub type Structures = Vec<(BlockNo, Packed)>;

impl Msg {
    /// The message that carries some structures. An inode alone has a shorter one.
    pub(super) fn carrying(
        object: ObjectId,
        seq: u64,
        is_release: bool,
        mut blocks: Structures,
    ) -> Option<Msg> {
        let is_alone = blocks.len() == 1;
        match blocks.pop_if(|(block, _)| is_alone && ObjectId::Inode(block.pack()) == object) {
            Some((_, inode)) => Some(Msg::Carried {
                object,
                seq,
                is_release,
                inode,
            }),
            None => (!blocks.is_empty()).then_some(Msg::CarriedMany {
                object,
                seq,
                is_release,
                blocks,
            }),
        }
    }

    /// The structures that the message carries.
    pub(super) fn into_structures(self) -> Structures {
        match self {
            Msg::Carried {
                object: ObjectId::Inode(own),
                inode,
                ..
            } => vec![(BlockNo::unpack(own), inode)],
            Msg::CarriedMany { blocks, .. } => blocks,
            _ => Vec::new(),
        }
    }

    /// Whether its regions and blocks can exist, and its grant numbers leave space to grow. Nodes
    /// compute with them.
    pub(crate) fn fits(&self) -> bool {
        let can_exist = |object| match object {
            ObjectId::Region(_, region) => region <= u32::MAX / REGION_BLOCKS,
            _ => true,
        };
        let asserted = match self {
            Msg::Release {
                adopted: tokens, ..
            }
            | Msg::Reassert { tokens, .. } => &tokens[..],
            _ => &[],
        };
        let carried = if let Msg::CarriedMany { blocks, .. } = self {
            &blocks[..]
        } else {
            &[]
        };
        carried.iter().all(|(block, _)| block.index < u32::MAX)
            && self.object().is_none_or(can_exist)
            && asserted
                .iter()
                .all(|token| can_exist(token.object) && token.seq <= u64::MAX / 2)
    }

    /// The object of the message, if it has one.
    pub fn object(&self) -> Option<ObjectId> {
        match self {
            Msg::Request { object, .. }
            | Msg::Denied { object }
            | Msg::Grant { object, .. }
            | Msg::Revoke { object, .. }
            | Msg::Release { object, .. }
            | Msg::Adopted { object }
            | Msg::Forget { object, .. }
            | Msg::Forgotten { object }
            | Msg::Open { object, .. }
            | Msg::Carried { object, .. }
            | Msg::CarriedMany { object, .. }
            | Msg::Prefetch { object }
            | Msg::Changed { object, .. }
            | Msg::Missed { object, .. }
            | Msg::ReaderWaits { object, .. }
            | Msg::Yield { object, .. }
            | Msg::Openers { object, .. }
            | Msg::Opened { object } => Some(*object),
            Msg::Unreserve { .. }
            | Msg::Reassert { .. }
            | Msg::ReassertAll
            | Msg::Nothing
            | Msg::OpensKnown => None,
        }
    }
}

impl Weighed for Msg {
    fn weight(&self) -> usize {
        40 + match self {
            Msg::Grant { busy, .. } => busy.len() * 5,
            Msg::Release {
                adopted, reserved, ..
            } => adopted.len() * 24 + reserved.len() * 5,
            Msg::Unreserve { blocks } => blocks.len() * 10,
            Msg::Carried { inode, .. } => inode.bytes(),
            Msg::CarriedMany { blocks, .. } => {
                blocks.iter().map(|(_, block)| 20 + block.bytes()).sum()
            }
            Msg::Changed { changes, .. }
            | Msg::Missed {
                missed: Missed { changes, .. },
                ..
            } => changes.extents.len() * 15,
            Msg::Reassert {
                tokens,
                opens,
                reserved,
                ..
            } => tokens.len() * 24 + opens.len() * 12 + reserved.len() * 10,
            _ => 0,
        }
    }
}

/// Token messages of one node to another.
pub type Envelope = cluster::link::Envelope<Msg>;

/// The members that are up in an epoch, each with its incarnation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The epoch that this membership describes.
    pub epoch: Epoch,
    /// The nodes that are up.
    pub up: VecMap<NodeId, Incarnation>,
}

fn mix(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// The region that a block is in.
pub fn region_of(block: BlockNo) -> ObjectId {
    ObjectId::Region(block.mirror.0, block.index / REGION_BLOCKS)
}

/// The region that an object belongs to, if it is an inode or a region.
pub fn region_of_object(object: ObjectId) -> Option<ObjectId> {
    match object {
        ObjectId::Inode(packed) => Some(region_of(BlockNo::unpack(packed))),
        ObjectId::Region(..) => Some(object),
        ObjectId::Rename(_) | ObjectId::Task(..) => None,
    }
}

impl Membership {
    /// The members of a configuration that are up.
    pub fn of(config: &Config) -> Self {
        let up = config
            .nodes
            .iter()
            .filter(|(_, n)| n.up)
            .map(|(id, n)| (*id, n.incarnation))
            .collect();
        Membership {
            epoch: config.epoch,
            up,
        }
    }

    /// Returns an object's master: the member with the highest hash of its id and the object's
    /// region.
    pub fn master(&self, object: ObjectId) -> Option<(NodeId, Incarnation)> {
        let key = match region_of_object(object).unwrap_or(object) {
            ObjectId::Region(m, r) => mix((u64::from(m) << 32) | u64::from(r)),
            ObjectId::Inode(p) => mix(p),
            ObjectId::Rename(f) => mix(mix(0xaaaa_0001) ^ u64::from(f)),
            ObjectId::Task(f, n) => mix(mix(0xaaaa_0002) ^ (u64::from(f) << 32) ^ u64::from(n)),
        };
        self.up
            .iter()
            .max_by_key(|(id, _)| (mix(key ^ mix(u64::from(id.0))), **id))
            .map(|(id, i)| (*id, *i))
    }
}

/// The memberships since tokens were last consistent on all nodes. All of them determine whether an
/// object has moved. A holder and a master that have seen different epochs detect that by comparing
/// the lists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memberships {
    members: Vec<Membership>,
}

impl Memberships {
    /// Maximum number of epochs in a row without a complete recovery. After more, everything counts
    /// as moved.
    const LENGTH_MAX: usize = 8;

    /// Adds the membership of a new epoch.
    pub fn push(&mut self, membership: Membership) {
        if self.members.is_empty() {
            // The first membership is empty, so that all objects count as moved.
            self.members.push(Membership::default());
        }
        if self.members.len() >= Self::LENGTH_MAX {
            self.members = vec![Membership::default()];
        }
        self.members.push(membership);
    }

    /// Records that all tokens are consistent in the newest epoch.
    pub fn settle(&mut self) {
        if let Some(last) = self.members.pop() {
            self.members = vec![last];
        }
    }

    /// Their epochs, oldest first.
    pub fn epochs(&self) -> Vec<Epoch> {
        self.members.iter().map(|m| m.epoch).collect()
    }

    /// Whether the object's master has changed in any of the epochs.
    pub fn moved(&self, object: ObjectId) -> bool {
        let Some((now, before)) = self.members.split_last() else {
            return true;
        };
        let master = now.master(object);
        before.iter().any(|m| m.master(object) != master)
    }
}

/// Memoises a query whose result depends only on an object's master. If objects come in order, the
/// query runs once per region, and not once per object. There may be hundreds of thousands of
/// objects, and all nodes wait while an epoch begins.
pub fn by_region<T: Copy>(ask: impl Fn(ObjectId) -> T) -> impl FnMut(ObjectId) -> T {
    let mut last = None;
    move |object| {
        let region = region_of_object(object).unwrap_or(object);
        match last {
            Some((known, answer)) if known == region => answer,
            _ => {
                let answer = ask(region);
                last = Some((region, answer));
                answer
            }
        }
    }
}

/// The file system that an object belongs to.
pub fn fs_of(config: &Config, object: ObjectId) -> Option<cluster::FsId> {
    match object {
        ObjectId::Inode(packed) => config
            .mirrors
            .get(&BlockNo::unpack(packed).mirror)
            .map(|m| m.fs),
        ObjectId::Region(mirror, _) => config.mirrors.get(&MirrorId(mirror)).map(|m| m.fs),
        ObjectId::Rename(fs) | ObjectId::Task(fs, _) => Some(cluster::FsId(fs)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(epoch: u64, up: &[(u32, u64)]) -> Membership {
        Membership {
            epoch: Epoch(epoch),
            up: up
                .iter()
                .map(|(n, i)| (NodeId(*n), Incarnation(*i)))
                .collect(),
        }
    }

    #[test]
    fn an_inode_and_region_share_a_master() {
        let m = members(1, &[(1, 1), (2, 1), (3, 1)]);
        let mut count = VecMap::<NodeId, u32>::new();
        for region in 0..300 {
            let object = ObjectId::Region(1, region);
            let inode =
                ObjectId::Inode(BlockNo::new(MirrorId(1), region * REGION_BLOCKS + 77).pack());
            assert_eq!(m.master(object), m.master(inode));
            *count.entry(m.master(object).unwrap().0).or_default() += 1;
        }

        assert!(
            count.len() == 3 && count.values().all(|c| *c > 60),
            "{count:?}"
        );
    }

    #[test]
    fn per_region_queries_match_per_object_results() {
        let m = members(1, &[(1, 1), (2, 1), (3, 1)]);
        let asked = std::cell::Cell::new(0);
        let mut master = by_region(|object| {
            asked.set(asked.get() + 1);
            m.master(object)
        });
        for block in 0..10 * REGION_BLOCKS {
            let inode = ObjectId::Inode(BlockNo::new(MirrorId(1), block).pack());
            assert_eq!(master(inode), m.master(inode));
        }

        assert_eq!(asked.get(), 10);
        for object in [
            ObjectId::Rename(1),
            ObjectId::Rename(2),
            ObjectId::Region(1, 9),
            ObjectId::Task(1, 2),
        ] {
            assert_eq!(master(object), m.master(object));
        }
    }

    #[test]
    fn only_objects_of_dead_masters_move() {
        let mut h = Memberships::default();
        h.push(members(1, &[(1, 1), (2, 1), (3, 1)]));
        assert!(
            h.moved(ObjectId::Region(1, 1)),
            "everything is new in the first epoch"
        );

        h.settle();
        assert!(!h.moved(ObjectId::Region(1, 1)));
        let before = members(1, &[(1, 1), (2, 1), (3, 1)]);
        h.push(members(2, &[(1, 1), (2, 1)]));
        for r in 0..100 {
            let o = ObjectId::Region(1, r);
            assert_eq!(h.moved(o), before.master(o).unwrap().0 == NodeId(3));
        }

        h.push(members(3, &[(1, 1), (2, 1), (3, 2)]));
        for r in 0..100 {
            let o = ObjectId::Region(1, r);
            assert_eq!(
                h.moved(o),
                before.master(o).unwrap().0 == NodeId(3),
                "moved away and back to a new incarnation"
            );
        }
    }
}
