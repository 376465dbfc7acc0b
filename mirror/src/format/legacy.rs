//! The summary of a disk without a table: its label has the last epoch of each of 512 zones. Older
//! programs read and write this form, so a disk keeps it until the cluster has `Level::MACHINES`.

use super::{REGION, Region};
use crate::format::{Geometry, get_u32};

const ZONES: usize = 512;

/// For each zone, an epoch above those of all its versions. 0 stands for any epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Zones(Vec<u32>);

pub(super) fn regions_in_zone(geometry: &Geometry) -> usize {
    geometry.data_blocks.div_ceil(ZONES as u64 * REGION) as usize
}

impl Zones {
    /// The zones of a disk without any block.
    pub(crate) fn empty() -> Zones {
        Zones(vec![1; ZONES])
    }

    pub(super) fn of(regions: &[Region], zone_regions: usize) -> Zones {
        let mut zones = Zones::empty();
        for (bound, zone) in zones.0.iter_mut().zip(regions.chunks(zone_regions)) {
            let last = zone.iter().map(|region| region.epoch).max().unwrap_or(0);
            *bound = last.checked_add(1).unwrap_or(0);
        }
        zones
    }

    /// The regions up to the last one that may have been written.
    pub(super) fn regions(&self, geometry: &Geometry, clock: u64) -> Vec<Region> {
        let zone_regions = regions_in_zone(geometry);
        let mut regions = Vec::new();
        for (zone, bound) in self.0.iter().enumerate() {
            let epoch = bound.checked_sub(1).unwrap_or(Region::ANY_EPOCH);
            if epoch != 0 {
                let written = Region {
                    epoch,
                    ..Region::unknown(clock)
                };
                regions.resize(zone * zone_regions, Region::UNWRITTEN);
                regions.resize((zone + 1) * zone_regions, written);
            }
        }

        regions.truncate(geometry.data_blocks.div_ceil(REGION) as usize);
        regions
    }

    pub(crate) fn decode(bytes: &[u8]) -> Zones {
        Zones((0..ZONES).map(|zone| get_u32(bytes, 4 * zone)).collect())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let bounds = self.0.iter();
        bounds.flat_map(|bound| bound.to_le_bytes()).collect()
    }
}
