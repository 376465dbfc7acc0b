//! Tells a node which of its sleeping blocks other nodes have changed, so that it can wake the rest
//! with its next grant.
//!
//! The exclusive holder notes what it writes or frees (`Written`), and reports that before its
//! release. The master adds the report to the list of each node that has given the token up
//! (`Sleepers`).
//!
//! Invariants:
//! - A list is complete, or does not exist. Either side may forget at any time, and the node then
//!   drops all its sleeping blocks.
//! - An exclusive grant that ends without a report ends all lists of its object. So a death, an
//!   older version, a freed inode and an overflow need no rule of their own.
//!
//! Excludes: the blocks themselves (`blocks::cache`).

use crate::api::{Extent, Mode, ObjectId};
use cluster::{NodeId, VecMap};
use lru::LruCache;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::num::NonZeroUsize;

/// The maximum number of extents in a list.
const EXTENTS_MAX: usize = 1024;
/// The maximum number of objects for which a holder or a master has lists.
const OBJECTS_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();
/// The limit on all lists of a master, in extents of 12 bytes. A holder cannot exceed it either.
const WEIGHT_MAX: usize = OBJECTS_MAX.get() * EXTENTS_MAX;
/// A list weighs as much as this many extents, besides its own.
const LIST_WEIGHT: usize = 4;

/// The blocks of one object that nodes have written or freed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The blocks, in order. No extent touches the next.
    pub extents: Vec<Extent>,
    /// Whether any of them was freed, and so may have another use by now.
    pub has_frees: bool,
}

/// The blocks that other nodes have written or freed since a node gave up a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Missed {
    /// The number of the grant that the node gave up.
    pub since: u64,
    /// The blocks.
    pub changes: Changes,
}

impl Changes {
    /// Adds blocks. Returns false if the list has become too long.
    fn add(&mut self, blocks: Extent, is_free: bool) -> bool {
        let list = &mut self.extents;
        let touched = list.partition_point(|other| other.end() < blocks.start)
            ..list.partition_point(|other| other.start <= blocks.end());
        let start = list[touched.clone()]
            .first()
            .map_or(blocks.start, |first| first.start.min(blocks.start));
        let end = list[touched.clone()]
            .last()
            .map_or(blocks.end(), |last| last.end().max(blocks.end()));

        list.splice(
            touched,
            [Extent {
                start,
                len: end.index - start.index,
            }],
        );
        self.has_frees |= is_free;
        list.len() <= EXTENTS_MAX
    }
}

/// The blocks that this node has written or freed under each of its latest exclusive grants.
#[derive(Clone)]
pub(super) struct Written(LruCache<ObjectId, Changes>);

impl Default for Written {
    fn default() -> Self {
        Written(LruCache::new(OBJECTS_MAX))
    }
}

impl Written {
    /// Begins the list of a grant under which no operation has run yet.
    pub(super) fn begin(&mut self, object: ObjectId) {
        self.0.put(object, Changes::default());
    }

    pub(super) fn add(&mut self, object: ObjectId, blocks: Extent, is_free: bool) {
        if self
            .0
            .get_mut(&object)
            .is_some_and(|list| !list.add(blocks, is_free))
        {
            self.end(object);
        }
    }

    pub(super) fn of(&self, object: ObjectId) -> &[Extent] {
        self.0.peek(&object).map_or(&[], |changes| &changes.extents)
    }

    /// Ends a list, and returns it if it is complete.
    pub(super) fn end(&mut self, object: ObjectId) -> Option<Changes> {
        self.0.pop(&object)
    }
}

/// The lists of one object.
#[derive(Clone, Debug, Default)]
struct Lists {
    of: VecMap<NodeId, Missed>,
    /// The exclusive grant whose report the lists lack.
    unreported: Option<u64>,
}

impl Lists {
    fn weight(&self) -> usize {
        self.of
            .values()
            .map(|missed| LIST_WEIGHT + missed.changes.extents.len())
            .sum()
    }
}

/// The changes that each former holder of a master's objects has missed.
#[derive(Clone)]
pub(super) struct Sleepers {
    objects: LruCache<ObjectId, Lists>,
    weight: usize,
}

impl Default for Sleepers {
    fn default() -> Self {
        Sleepers {
            objects: LruCache::unbounded(),
            weight: 0,
        }
    }
}

impl Sleepers {
    /// A node has given up the whole token of grant `seq`.
    pub(super) fn released(&mut self, object: ObjectId, node: NodeId, seq: u64) {
        let mut lists = self
            .take(object)
            .filter(|lists| lists.unreported.is_none())
            .unwrap_or_default();
        lists.of.insert(
            node,
            Missed {
                since: seq,
                changes: Changes::default(),
            },
        );
        self.keep(object, lists);
    }

    /// A node gets grant `seq`. Returns what it has missed, if that is known.
    pub(super) fn granted(
        &mut self,
        object: ObjectId,
        node: NodeId,
        mode: Mode,
        seq: u64,
    ) -> Option<Missed> {
        let mut lists = self
            .take(object)
            .filter(|lists| lists.unreported.is_none())?;
        let missed = lists.of.remove(&node);
        lists.unreported = (mode == Mode::Exclusive).then_some(seq);
        self.keep(object, lists);
        missed
    }

    /// The holder of grant `seq` has reported all its changes.
    pub(super) fn reported(&mut self, object: ObjectId, seq: u64, report: &Changes) {
        let Some(mut lists) = self
            .take(object)
            .filter(|lists| lists.unreported == Some(seq))
        else {
            return;
        };

        lists.of.retain(|_, missed| {
            report
                .extents
                .iter()
                .all(|blocks| missed.changes.add(*blocks, report.has_frees))
        });
        lists.unreported = None;
        self.keep(object, lists);
    }

    /// Ends the lists of an object, because a node may hold it without a grant.
    pub(super) fn forget(&mut self, object: ObjectId) {
        self.take(object);
    }

    fn take(&mut self, object: ObjectId) -> Option<Lists> {
        self.objects
            .pop(&object)
            .inspect(|lists| self.weight -= lists.weight())
    }

    fn keep(&mut self, object: ObjectId, lists: Lists) {
        if lists.of.is_empty() {
            return;
        }
        self.weight += lists.weight();
        self.objects.put(object, lists);
        while (self.objects.len() > OBJECTS_MAX.get() || self.weight > WEIGHT_MAX)
            && let Some((_, oldest)) = self.objects.pop_lru()
        {
            self.weight -= oldest.weight();
        }
    }
}

// The model checker tells states apart by their debug output, and that of an `LruCache` lacks the
// entries.

impl fmt::Debug for Written {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(&self.0).finish()
    }
}

impl fmt::Debug for Sleepers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(&self.objects).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::{BlockNo, MirrorId};
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const FILE: ObjectId = ObjectId::Inode(1);
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn extent(mirror: u32, index: u32, len: u32) -> Extent {
        Extent {
            start: BlockNo::new(MirrorId(mirror), index),
            len,
        }
    }

    fn apart(count: usize) -> Changes {
        Changes {
            extents: (0..count as u32).map(|n| extent(1, 2 * n, 1)).collect(),
            has_frees: true,
        }
    }

    proptest! {
        #[test]
        fn a_list_has_exactly_its_blocks(
            added in prop::collection::vec((1..3u32, 0..80u32, 1..9u32), 0..30)
        ) {
            let mut list = Changes::default();
            let mut model = BTreeSet::new();
            for (mirror, index, len) in added {
                list.add(extent(mirror, index, len), false);
                model.extend(extent(mirror, index, len).blocks());
            }
            prop_assert!(list.extents.iter().flat_map(|blocks| blocks.blocks()).eq(model));
            prop_assert!(list.extents.windows(2).all(|pair| pair[0].end() < pair[1].start));
        }
    }

    #[test]
    fn a_missing_report_ends_all_lists() {
        for (report, is_known) in [(Some(2), true), (Some(1), false), (None, false)] {
            let mut sleepers = Sleepers::default();
            sleepers.released(FILE, A, 1);
            assert_eq!(sleepers.granted(FILE, B, Mode::Exclusive, 2), None);
            if let Some(seq) = report {
                sleepers.reported(FILE, seq, &apart(3));
            }

            sleepers.released(FILE, B, 2);
            assert_eq!(
                sleepers.granted(FILE, A, Mode::Shared, 3),
                is_known.then(|| Missed {
                    since: 1,
                    changes: apart(3)
                })
            );
            assert_eq!(
                sleepers.granted(FILE, B, Mode::Shared, 4),
                Some(Missed {
                    since: 2,
                    changes: Changes::default()
                })
            );
        }
    }

    #[test]
    fn all_lists_are_bounded() {
        let mut written = Written::default();
        let mut sleepers = Sleepers::default();
        for (count, is_kept) in [(EXTENTS_MAX, true), (EXTENTS_MAX + 1, false)] {
            written.begin(FILE);
            for blocks in apart(count).extents {
                written.add(FILE, blocks, false);
            }
            sleepers.released(FILE, A, 1);
            sleepers.granted(FILE, B, Mode::Exclusive, 2);
            sleepers.reported(FILE, 2, &apart(count));
            assert_eq!(
                [
                    written.end(FILE).is_some(),
                    sleepers.granted(FILE, A, Mode::Shared, 3).is_some()
                ],
                [is_kept; 2]
            );
        }

        let full = Lists {
            of: [A, B]
                .map(|node| {
                    (
                        node,
                        Missed {
                            since: 1,
                            changes: apart(EXTENTS_MAX),
                        },
                    )
                })
                .into(),
            unreported: None,
        };
        for number in 0..1000 {
            sleepers.keep(ObjectId::Inode(number), full.clone());
        }

        assert!(sleepers.weight <= WEIGHT_MAX && sleepers.objects.len() < 512);
        for number in 1000..3000 {
            sleepers.released(ObjectId::Inode(number), A, 1);
        }
        assert_eq!(
            (sleepers.objects.len(), sleepers.weight),
            (OBJECTS_MAX.get(), OBJECTS_MAX.get() * LIST_WEIGHT)
        );
    }
}
