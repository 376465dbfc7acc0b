//! The states of the blocks that are allocated and not durable yet. Neighbours share an entry,
//! because a stream has many.

use cluster::BlockNo;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::RangeInclusive;

const NEIGHBOURS: u32 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pending {
    Unwritten,
    Adopted,
    /// It has early data, which is neither linked nor freed yet.
    Early,
    Written,
}

#[derive(Clone, Debug)]
struct Neighbours {
    count: u8,
    states: [Option<Pending>; NEIGHBOURS as usize],
}

/// A map from blocks to their states.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingBlocks {
    /// No entry is empty.
    entries: BTreeMap<BlockNo, Neighbours>,
    len: usize,
}

fn place(block: BlockNo) -> (BlockNo, usize) {
    (
        BlockNo::new(block.mirror, block.index - block.index % NEIGHBOURS),
        (block.index % NEIGHBOURS) as usize,
    )
}

impl PendingBlocks {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, block: BlockNo) -> Option<Pending> {
        let (first, n) = place(block);
        self.entries.get(&first)?.states[n]
    }

    pub(super) fn get_mut(&mut self, block: BlockNo) -> Option<&mut Pending> {
        let (first, n) = place(block);
        self.entries.get_mut(&first)?.states[n].as_mut()
    }

    pub(super) fn insert(&mut self, block: BlockNo, state: Pending) {
        let (first, n) = place(block);
        let entry = self.entries.entry(first).or_insert_with(|| Neighbours {
            count: 0,
            states: [None; NEIGHBOURS as usize],
        });
        if entry.states[n].replace(state).is_none() {
            entry.count += 1;
            self.len += 1;
        }
    }

    pub(super) fn remove(&mut self, block: BlockNo) -> Option<Pending> {
        let (first, n) = place(block);
        let Entry::Occupied(mut entry) = self.entries.entry(first) else {
            return None;
        };
        let state = entry.get_mut().states[n].take()?;
        entry.get_mut().count -= 1;
        self.len -= 1;
        if entry.get().count == 0 {
            entry.remove();
        }
        Some(state)
    }

    /// The pending ones among some blocks, in order.
    pub(super) fn range(
        &self,
        blocks: RangeInclusive<BlockNo>,
    ) -> impl Iterator<Item = (BlockNo, Pending)> {
        let all = self
            .entries
            .range(place(*blocks.start()).0..=*blocks.end())
            .flat_map(|(first, entry)| {
                entry.states.iter().zip(0..).filter_map(|(state, n)| {
                    Some((BlockNo::new(first.mirror, first.index + n), (*state)?))
                })
            });
        all.filter(move |(block, _)| blocks.contains(block))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (BlockNo, Pending)> {
        self.range(BlockNo::default()..=BlockNo::new(cluster::MirrorId(u32::MAX), u32::MAX))
    }
}
