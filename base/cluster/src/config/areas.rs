//! The areas of disks: those that a new mirror gets, and those that are free.

use super::{Config, Waste};
use crate::VecMap;
use crate::ids::{DiskId, NodeId, REGION_BLOCKS};
use std::ops::Range;

/// The size of an area in blocks must fit into a `u32`.
pub(crate) const AREA_REGIONS_MAX: u64 = (u32::MAX / REGION_BLOCKS) as u64;

/// A planned mirror.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Planned {
    /// Blocks of each copy.
    pub(crate) blocks: u32,
    /// Disk and first block of each copy.
    pub(crate) areas: Vec<(DiskId, u64)>,
}

/// A contiguous extent of free space on a disk.
#[derive(Clone, Debug)]
pub(crate) struct Free {
    pub(crate) disk: DiskId,
    pub(crate) node: NodeId,
    pub(crate) base: u64,
    pub(crate) regions: u64,
}

impl Config {
    /// The areas that the copies and the waste take on each selected disk, by their addresses.
    pub fn taken_areas(&self, on: impl Fn(DiskId) -> bool) -> VecMap<DiskId, Vec<Range<u64>>> {
        let mut taken = VecMap::<DiskId, Vec<Range<u64>>>::new();
        for (id, disk) in self.disks.iter().filter(|(id, _)| on(**id)) {
            taken.insert(*id, disk.waste.iter().map(Waste::area).collect());
        }
        for mirror in self.mirrors.values() {
            for copy in &mirror.members {
                if let Some(areas) = taken.get_mut(&copy.disk) {
                    areas.extend(copy.map.areas(0..mirror.blocks));
                }
            }
        }

        for areas in taken.values_mut() {
            areas.sort_unstable_by_key(|area| (area.start, area.end));
        }
        taken
    }

    /// Like [`Config::taken_areas`], for one disk.
    #[must_use]
    pub fn taken_areas_on(&self, disk: DiskId) -> Vec<Range<u64>> {
        let mut taken = self.taken_areas(|other| other == disk);
        taken.remove(&disk).unwrap_or_default()
    }
}

/// The free extents of the selected disks. The last extent of a disk is listed even if it is empty.
pub(crate) fn free_space_on(config: &Config, on: impl Fn(DiskId) -> bool) -> Vec<Free> {
    let mut free = Vec::new();
    for (id, mut areas) in config.taken_areas(on) {
        let disk = &config.disks[&id];
        areas.push(disk.blocks..disk.blocks);

        let mut base = 0;
        let last = areas.len() - 1;
        for (at, Range { start, end }) in areas.into_iter().enumerate() {
            let regions = start.saturating_sub(base) / u64::from(REGION_BLOCKS);
            if regions > 0 || at == last {
                free.push(Free {
                    disk: id,
                    node: disk.node,
                    base,
                    regions,
                });
            }
            base = base.max(end);
        }
    }

    free
}
