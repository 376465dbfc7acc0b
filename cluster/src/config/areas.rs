//! The areas of disks: those that a new mirror gets, and those that are free.

use super::Config;
use crate::VecMap;
use crate::ids::{DiskId, NodeId, REGION_BLOCKS};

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

/// The free extents of the selected disks. The last extent of a disk is listed even if it is empty.
pub(crate) fn free_space_on(config: &Config, on: impl Fn(DiskId) -> bool) -> Vec<Free> {
    let mut taken: VecMap<DiskId, Vec<(u64, u64)>> = VecMap::new();
    for mirror in config.mirrors.values() {
        for member in &mirror.members {
            taken
                .entry(member.disk)
                .or_default()
                .push((member.base, member.base + u64::from(mirror.blocks)));
        }
    }

    let mut free = Vec::new();
    for (id, disk) in config.disks.iter().filter(|(id, _)| on(**id)) {
        let mut areas = taken.remove(id).unwrap_or_default();
        areas.extend(
            disk.waste
                .iter()
                .map(|w| (w.base, w.base + u64::from(w.blocks))),
        );
        areas.sort_unstable();
        areas.push((disk.blocks, disk.blocks));

        let mut base = 0;
        let last = areas.len() - 1;
        for (at, (start, end)) in areas.into_iter().enumerate() {
            let regions = start.saturating_sub(base) / u64::from(REGION_BLOCKS);
            if regions > 0 || at == last {
                free.push(Free {
                    disk: *id,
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
