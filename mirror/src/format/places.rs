//! The places of a group's slots on one disk. A record of the log stores them, so a replay needs no
//! configuration.
//!
//! Invariant: the blocks of one slot are neighbours on the disk. Those of two slots need not be,
//! even if their indexes are.

use crate::format::{Addr, tag_block_of};
use crate::message::Slot;
use cluster::config::CopyMap;
use std::ops::{Range, RangeInclusive};

/// Gives each slot of one group its address. The default suits a note, which has no slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotPlaces {
    base: Addr,
}

impl SlotPlaces {
    /// The places in a copy that lies in one piece, from `base` on.
    pub(crate) const fn contiguous(base: Addr) -> SlotPlaces {
        SlotPlaces { base }
    }

    /// Whether a copy has a place for a slot.
    pub(crate) fn can_place(map: &CopyMap, slot: &Slot) -> bool {
        map.addr(slot.index).is_some()
    }

    /// The places of some slots in a copy; `None` if it has no place for one of them.
    pub(crate) fn of(map: &CopyMap, slots: &[Slot]) -> Option<SlotPlaces> {
        let has_places = slots.iter().all(|slot| Self::can_place(map, slot));
        has_places.then(|| SlotPlaces::contiguous(map.contiguous_base()))
    }

    /// The value for the head of a record.
    pub(super) fn base(&self) -> Addr {
        self.base
    }

    /// The address of a slot's first block. The slot must belong to the group.
    pub(crate) fn addr(&self, slot: &Slot) -> Addr {
        self.base + u64::from(slot.index)
    }

    /// The addresses of all its blocks.
    pub(crate) fn area(&self, slot: &Slot) -> Range<Addr> {
        let first = self.addr(slot);
        first..first + u64::from(slot.len)
    }

    /// The blocks of the tag table that a slot changes.
    pub(crate) fn tag_blocks(&self, slot: &Slot) -> RangeInclusive<u32> {
        let area = self.area(slot);
        tag_block_of(area.start)..=tag_block_of(area.end - 1)
    }

    /// Whether a slot from the log is well-formed, and lies on a disk with this many data blocks.
    pub(crate) fn fits(&self, slot: &Slot, data_blocks: u64) -> bool {
        let space = data_blocks.saturating_sub(self.base);
        slot.fits(u32::try_from(space).unwrap_or(u32::MAX))
    }
}
