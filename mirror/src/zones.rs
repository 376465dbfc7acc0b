//! The last epoch in which each zone of a disk has changed. A resync skips the tags of zones that
//! are older than its gap.
//!
//! Invariant: a zone's bound is unknown, or above the epochs of all versions in the zone. The label
//! holds the bounds for everything before the log's tail, and a replay adds the rest.

use crate::api::REGION_BLOCKS;
use crate::format::{Addr, Geometry, get_u32};
use cluster::Epoch;
use std::ops::Range;

const ZONES: u32 = 512;
/// Programs that keep no bounds write this value.
const UNKNOWN: u32 = 0;

/// The zones of one disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Zones {
    /// Number of blocks in each zone.
    size: u64,
    bounds: Vec<u32>,
}

fn bound_of(epoch: Epoch) -> u32 {
    u32::try_from(epoch.0).unwrap_or(u32::MAX).saturating_add(1)
}

impl Zones {
    /// The zones of a disk without any block.
    pub(crate) fn empty(geometry: &Geometry) -> Zones {
        let size = geometry
            .data_blocks
            .div_ceil(ZONES.into())
            .next_multiple_of(REGION_BLOCKS.into());
        Zones {
            size,
            bounds: vec![bound_of(Epoch(0)); ZONES as usize],
        }
    }

    pub(crate) fn decode(geometry: &Geometry, bytes: &[u8]) -> Zones {
        Zones {
            bounds: (0..ZONES as usize)
                .map(|zone| get_u32(bytes, 4 * zone))
                .collect(),
            ..Zones::empty(geometry)
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        self.bounds
            .iter()
            .flat_map(|bound| bound.to_le_bytes())
            .collect()
    }

    /// Records that a block gets a version of this epoch.
    pub(crate) fn note(&mut self, addr: Addr, epoch: Epoch) {
        if let Some(bound) = self
            .bounds
            .get_mut((addr / self.size) as usize)
            .filter(|bound| **bound != UNKNOWN)
        {
            *bound = bound_of(epoch).max(*bound);
        }
    }

    /// Forgets all bounds, because the log has lost records.
    pub(crate) fn forget(&mut self) {
        self.bounds.fill(UNKNOWN);
    }

    /// Gives unknown zones a bound. No version on the disk may be of a later epoch.
    pub(crate) fn limit(&mut self, epoch: Epoch) {
        for bound in self.bounds.iter_mut().filter(|bound| **bound == UNKNOWN) {
            *bound = bound_of(epoch);
        }
    }

    /// Skips the zones at the start of an area that were never written. Returns the area's end if
    /// that holds for all.
    pub(crate) fn skip_unwritten(&self, area: Range<Addr>) -> Addr {
        let mut zones = area.start / self.size..area.end.div_ceil(self.size);
        let written =
            zones.find(|zone| self.bounds.get(*zone as usize) != Some(&bound_of(Epoch(0))));
        written.map_or(area.end, |zone| area.start.max(zone * self.size))
    }

    /// Whether all versions of these blocks are certainly of epochs before `since`.
    pub(crate) fn are_older(&self, blocks: Range<Addr>, since: Epoch) -> bool {
        let zones = self
            .bounds
            .get((blocks.start / self.size) as usize..blocks.end.div_ceil(self.size) as usize);
        zones.is_some_and(|zones| {
            zones
                .iter()
                .all(|bound| *bound != UNKNOWN && u64::from(*bound) <= since.0)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZONE: u64 = REGION_BLOCKS as u64;

    #[test]
    fn only_known_old_zones_are_skipped() {
        let geometry = Geometry::for_disk(1 << 20).unwrap();
        let first = 0..ZONE;
        let both = 0..ZONE + 1;
        let mut zones = Zones::decode(&geometry, &[0; 2048]);
        zones.note(0, Epoch(2));
        assert!(
            !zones.are_older(first.clone(), Epoch(9)),
            "an older program has written the label"
        );

        zones.limit(Epoch(4));
        zones.note(ZONE, Epoch(7));
        zones.note(ZONE, Epoch(3));
        let zones = Zones::decode(&geometry, &zones.encode());
        assert!(
            zones.are_older(first.clone(), Epoch(5)) && !zones.are_older(first.clone(), Epoch(4))
        );
        assert!(zones.are_older(both.clone(), Epoch(8)) && !zones.are_older(both, Epoch(7)));
        assert!(
            !Zones::empty(&geometry).are_older(first, Epoch(0)),
            "nothing is older than epoch 0"
        );
    }
}
