//! The places of a group's slots on one disk. A record of the log stores them, so a replay needs no
//! configuration.
//!
//! Invariant: the blocks of one slot are neighbours on the disk. Those of two slots need not be,
//! even if their indexes are.

use crate::api::REGION_BLOCKS;
use crate::format::summary::REGION;
use crate::format::{Addr, tag_block_of};
use crate::message::Slot;
use cluster::config::{CopyMap, MapForm};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

/// Gives each slot of one group its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SlotPlaces {
    /// The copy lies in one piece, from this address on.
    Contiguous(Addr),
    /// The regions of a scattered copy that have slots, in order. Most groups have one or two.
    Scattered(Arc<[RegionPlace]>),
}

/// The place of one of a mirror's regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RegionPlace {
    pub in_mirror: u32,
    pub on_disk: u32,
}

impl Default for SlotPlaces {
    /// The places for a note, which has no slots.
    fn default() -> SlotPlaces {
        SlotPlaces::Contiguous(0)
    }
}

fn lies_in_one_region(slot: &Slot) -> bool {
    slot.len <= REGION_BLOCKS - slot.index % REGION_BLOCKS
}

impl SlotPlaces {
    /// Collects the regions of some slots. `None` if they give one region two places.
    pub(super) fn of_regions(mut regions: Vec<RegionPlace>) -> Option<SlotPlaces> {
        regions.sort_unstable();
        regions.dedup();
        let are_unique = regions.is_sorted_by(|a, b| a.in_mirror < b.in_mirror);
        are_unique.then(|| SlotPlaces::Scattered(regions.into()))
    }

    /// Whether a copy has a place for a slot.
    pub(crate) fn can_place(map: &CopyMap, slot: &Slot) -> bool {
        match map.form() {
            MapForm::Contiguous(_) => true,
            MapForm::Scattered(_) => lies_in_one_region(slot) && map.addr(slot.index).is_some(),
        }
    }

    /// The places of some slots in a copy; `None` if it has no place for one of them.
    pub(crate) fn of(map: &CopyMap, slots: &[Slot]) -> Option<SlotPlaces> {
        if let MapForm::Contiguous(base) = map.form() {
            return Some(SlotPlaces::Contiguous(base));
        }
        if !slots.iter().all(lies_in_one_region) {
            return None;
        }

        let mut regions = Vec::new();
        for alike in slots.chunk_by(|a, b| a.index / REGION_BLOCKS == b.index / REGION_BLOCKS) {
            regions.push(RegionPlace {
                in_mirror: alike[0].index / REGION_BLOCKS,
                on_disk: (map.addr(alike[0].index)? / REGION) as u32,
            });
        }
        SlotPlaces::of_regions(regions)
    }

    pub(crate) fn are_scattered(&self) -> bool {
        matches!(self, SlotPlaces::Scattered(_))
    }

    /// The address of a slot's first block. The slot must belong to the group.
    #[inline]
    pub(crate) fn addr(&self, slot: &Slot) -> Addr {
        match self {
            SlotPlaces::Contiguous(base) => base + u64::from(slot.index),
            SlotPlaces::Scattered(regions) => scattered_addr(regions, slot.index),
        }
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
        match self {
            SlotPlaces::Contiguous(base) => {
                let space = data_blocks.saturating_sub(*base);
                slot.fits(u32::try_from(space).unwrap_or(u32::MAX))
            }
            SlotPlaces::Scattered(_) => {
                slot.fits(u32::MAX)
                    && lies_in_one_region(slot)
                    && self.area(slot).end <= data_blocks
            }
        }
    }
}

fn scattered_addr(regions: &[RegionPlace], index: u32) -> Addr {
    let found = regions.binary_search_by_key(&(index / REGION_BLOCKS), |region| region.in_mirror);
    let region = regions[found.expect("a group has the places of its slots")];
    u64::from(region.on_disk) * REGION + u64::from(index % REGION_BLOCKS)
}
