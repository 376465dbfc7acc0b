//! Tracks lost write-behind data until the loss is reported. Each loss is reported once. No other
//! module keeps track of losses.
//!
//! Invariants:
//! - At most [`OBJECTS_MAX`] objects are remembered: those lost last. The limit exceeds what can be
//!   dirty at a time. So a loss is forgotten only if later losses follow before any caller has
//!   checked for it. The node then logs an error.
//! - If a block is allocated again, losses of its former contents do not concern its new file.

use crate::api::{FlushTarget, ObjectId};
use cluster::BlockNo;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of objects that are remembered.
const OBJECTS_MAX: usize = 1 << 17;

#[derive(Debug, Default)]
pub(super) struct Losses {
    /// The time of each object's last loss, as a sequence number.
    objects: BTreeMap<ObjectId, u64>,
    blocks: BTreeMap<BlockNo, ObjectId>,
    /// The newest sequence number in `objects`.
    age: u64,
    /// The number of lost blocks so far.
    last: u64,
    /// The objects of the newest loss, reported or not.
    newest: BTreeSet<ObjectId>,
    /// The value of `last` before the newest loss.
    before_newest: u64,
    /// Whether the next flush of everything must report a loss.
    any: bool,
}

impl Losses {
    /// Records that blocks of objects are lost.
    pub(super) fn add(&mut self, lost: impl IntoIterator<Item = (BlockNo, ObjectId)>) {
        let before = self.last;
        for (block, object) in lost {
            if self.last == before {
                self.newest = BTreeSet::new();
                self.before_newest = before;
            }
            self.newest.insert(object);
            self.any = true;
            self.last += 1;
            self.remember(block, object);
        }
        self.bound(OBJECTS_MAX);
    }

    fn remember(&mut self, block: BlockNo, object: ObjectId) {
        self.age += 1;
        self.objects.insert(object, self.age);
        self.blocks.insert(block, object);
    }

    /// Records losses of inodes, without knowing which of their blocks are lost.
    pub(super) fn add_inodes(&mut self, objects: &[ObjectId]) {
        let own_block = |o: &ObjectId| {
            if let ObjectId::Inode(ino) = o {
                Some((BlockNo::unpack(*ino), *o))
            } else {
                None
            }
        };
        self.add(objects.iter().filter_map(own_block));
    }

    /// Makes the next flush of an inode report a loss that has undone nothing on this disk. So
    /// neither a flush of everything nor a call that compares the count hears of it.
    pub(super) fn restore_inode(&mut self, object: ObjectId) {
        if let ObjectId::Inode(ino) = object {
            self.remember(BlockNo::unpack(ino), object);
            self.bound(OBJECTS_MAX);
        }
    }

    /// Whether all losses are reported.
    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.objects.is_empty()
    }

    /// The number of lost blocks so far, reported or not.
    pub(super) fn count(&self) -> u64 {
        self.last
    }

    /// Whether an object may have lost blocks since the count had this value. Only the newest loss
    /// has names.
    pub(super) fn has_since(&self, object: ObjectId, count: u64) -> bool {
        count != self.last && (count != self.before_newest || self.newest.contains(&object))
    }

    /// Forgets the oldest losses, so that at most `max` objects stay.
    fn bound(&mut self, max: usize) {
        let excess = self.objects.len().saturating_sub(max);
        if excess == 0 {
            return;
        }

        let mut ages: Vec<u64> = self.objects.values().copied().collect();
        ages.sort_unstable();
        let limit = ages.get(excess).copied().unwrap_or(u64::MAX);
        self.objects.retain(|_, age| *age >= limit);

        let left: BTreeSet<ObjectId> = self.objects.keys().copied().collect();
        self.blocks.retain(|_, of| left.contains(of));
        tracing::error!(
            objects = excess,
            "too many data losses are waiting to be reported; the oldest ones are dropped"
        );
    }

    /// Returns whether data of a target was lost and not reported yet. This counts as the report.
    pub(super) fn report(&mut self, target: &FlushTarget) -> bool {
        match target {
            FlushTarget::Object(o) | FlushTarget::Essentials(o) => {
                let lost = self.objects.remove(o).is_some();
                if lost {
                    self.blocks.retain(|_, of| of != o);
                }
                lost
            }
            FlushTarget::Block(b) => self.blocks.remove(b).is_some(),
            FlushTarget::All => std::mem::take(&mut self.any),
        }
    }

    /// Returns whether data of a target was lost and not reported yet. This does not count as a
    /// report.
    pub(super) fn has(&self, target: &FlushTarget) -> bool {
        match target {
            FlushTarget::Object(o) | FlushTarget::Essentials(o) => self.objects.contains_key(o),
            FlushTarget::Block(b) => self.blocks.contains_key(b),
            FlushTarget::All => !self.is_empty(),
        }
    }

    /// Forgets the losses of a block that was allocated again. They do not concern its new file.
    pub(super) fn renewed(&mut self, block: BlockNo) {
        self.blocks.remove(&block);
        self.objects.remove(&ObjectId::Inode(block.pack()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::MirrorId;

    fn b(i: u32) -> BlockNo {
        BlockNo::new(MirrorId(1), i)
    }

    fn o(i: u32) -> ObjectId {
        ObjectId::Inode(b(i).pack())
    }

    /// A long write to a third file would otherwise fail after two such losses.
    #[test]
    fn restored_losses_concern_only_their_inodes() {
        let mut l = Losses::default();
        let before = l.count();
        l.restore_inode(o(1));
        l.restore_inode(o(2));
        assert!(!l.has_since(o(3), before) && !l.report(&FlushTarget::All));
        assert!(l.report(&FlushTarget::Object(o(1))));
    }

    #[test]
    fn each_loss_is_reported_once() {
        let mut l = Losses::default();
        l.add([(b(1), o(1)), (b(2), o(1)), (b(3), o(3)), (b(4), o(4))]);
        for target in [
            FlushTarget::Object(o(1)),
            FlushTarget::Block(b(2)),
            FlushTarget::All,
        ] {
            assert!(
                l.has(&target) && l.has(&target),
                "a check does not consume the loss"
            );
        }

        assert!(l.report(&FlushTarget::Object(o(1))));
        assert!(!l.has(&FlushTarget::Object(o(1))) && !l.report(&FlushTarget::Object(o(1))));
        assert!(
            !l.report(&FlushTarget::Block(b(2))),
            "reported with its object"
        );
        assert!(l.report(&FlushTarget::Block(b(3))));
        assert!(!l.report(&FlushTarget::Block(b(3))));

        l.renewed(b(4));
        assert!(!l.report(&FlushTarget::Object(o(4))) && !l.report(&FlushTarget::Block(b(4))));
        assert!(l.report(&FlushTarget::All) && !l.report(&FlushTarget::All));
    }

    #[test]
    fn a_loss_spares_calls_on_other_files() {
        let mut l = Losses::default();
        l.add([(b(1), o(1)), (b(2), o(1))]);
        l.add([]);
        l.report(&FlushTarget::Object(o(1)));
        assert_eq!(
            [
                l.has_since(o(1), 0),
                l.has_since(o(3), 0),
                l.has_since(o(1), l.count())
            ],
            [true, false, false]
        );

        l.add([(b(3), o(3))]);
        assert_eq!(
            [
                l.has_since(o(1), 0),
                l.has_since(o(1), 2),
                l.has_since(o(3), 2)
            ],
            [true, false, true]
        );
    }

    #[test]
    fn remembered_losses_are_bounded() {
        let mut l = Losses::default();
        l.add((0..10).map(|i| (b(i), o(i))));
        l.add([(b(0), o(0))]);
        l.bound(3);
        assert!(
            (1..8)
                .all(|i| !l.report(&FlushTarget::Object(o(i)))
                    && !l.report(&FlushTarget::Block(b(i))))
        );
        assert!(
            [0, 8, 9]
                .into_iter()
                .all(|i| l.report(&FlushTarget::Object(o(i))))
        );
        assert!(
            l.report(&FlushTarget::All),
            "a flush of everything still reports the loss"
        );
    }
}
