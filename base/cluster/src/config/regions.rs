//! Sets of regions. They store ranges, because a large pool has millions of regions.

use super::REGION;
use crate::VecMap;
use crate::ids::{MirrorId, REGION_BLOCKS};
use serde::{Deserialize, Serialize};
use std::ops::{BitAnd, BitOr, Range, Sub};

/// Some regions of one mirror, by their numbers. The ranges are in order, and have gaps between
/// them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u32, u32)>", into = "Vec<(u32, u32)>")]
pub struct Regions(Vec<Range<u32>>);

impl Regions {
    /// All regions of a mirror with this many blocks.
    #[must_use]
    pub fn whole(blocks: u32) -> Regions {
        Regions::from(0..blocks.div_ceil(REGION_BLOCKS))
    }

    /// The regions that have some of these blocks.
    #[must_use]
    pub fn around(indexes: Range<u32>) -> Range<u32> {
        indexes.start / REGION_BLOCKS..indexes.end.div_ceil(REGION_BLOCKS)
    }

    /// The longest ranges that it consists of.
    pub fn ranges(&self) -> impl DoubleEndedIterator<Item = Range<u32>> + ExactSizeIterator {
        self.0.iter().cloned()
    }

    /// The number of each region.
    pub fn numbers(&self) -> impl Iterator<Item = u32> {
        self.ranges().flatten()
    }

    /// The number of regions.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.ranges().map(|range| range.len() as u64).sum()
    }

    /// Whether it has no region.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it has the region with this number.
    #[must_use]
    pub fn contains(&self, region: u32) -> bool {
        let next = self.0.partition_point(|range| range.end <= region);
        self.0.get(next).is_some_and(|range| range.start <= region)
    }

    /// Whether it has all regions of another set.
    #[must_use]
    pub fn covers(&self, other: &Regions) -> bool {
        (other - self).is_empty()
    }

    /// Its first regions, up to this many.
    #[must_use]
    pub fn first(&self, mut count: u64) -> Regions {
        let shortened = self.ranges().map(|range| {
            let taken = count.min(range.len() as u64);
            count -= taken;
            range.start..range.start + taken as u32
        });
        shortened.collect()
    }

    /// The parts of a range that it has.
    pub(super) fn within(&self, bounds: Range<u32>) -> impl Iterator<Item = Range<u32>> {
        let first = self.0.partition_point(|range| range.end <= bounds.start);
        let meeting = self.0[first..].iter();
        meeting
            .take_while(move |range| range.start < bounds.end)
            .map(move |range| range.start.max(bounds.start)..range.end.min(bounds.end))
    }
}

impl From<Range<u32>> for Regions {
    fn from(range: Range<u32>) -> Regions {
        std::iter::once(range).collect()
    }
}

impl FromIterator<Range<u32>> for Regions {
    fn from_iter<I: IntoIterator<Item = Range<u32>>>(ranges: I) -> Regions {
        let mut ranges = Vec::from_iter(ranges.into_iter().filter(|range| !range.is_empty()));
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, last| {
            let touches = next.start <= last.end;
            if touches {
                last.end = last.end.max(next.end);
            }
            touches
        });
        Regions(ranges)
    }
}

impl From<Vec<(u32, u32)>> for Regions {
    fn from(bounds: Vec<(u32, u32)>) -> Regions {
        bounds.into_iter().map(|(start, end)| start..end).collect()
    }
}

impl From<Regions> for Vec<(u32, u32)> {
    fn from(regions: Regions) -> Vec<(u32, u32)> {
        let bounds = regions.ranges().map(|range| (range.start, range.end));
        bounds.collect()
    }
}

impl BitAnd for &Regions {
    type Output = Regions;

    fn bitand(self, other: &Regions) -> Regions {
        let common = self.ranges().flat_map(|range| other.within(range));
        common.collect()
    }
}

impl BitOr for &Regions {
    type Output = Regions;

    fn bitor(self, other: &Regions) -> Regions {
        self.ranges().chain(other.ranges()).collect()
    }
}

impl Sub for &Regions {
    type Output = Regions;

    fn sub(self, other: &Regions) -> Regions {
        let mut rest = Vec::new();
        for Range { mut start, end } in self.ranges() {
            for taken in other.within(start..end) {
                rest.push(start..taken.start);
                start = taken.end;
            }
            rest.push(start..end);
        }
        rest.into_iter().collect()
    }
}

/// Some regions of any mirrors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(MirrorId, Regions)>", into = "Vec<(MirrorId, Regions)>")]
pub struct RegionSet(VecMap<MirrorId, Regions>);

impl RegionSet {
    /// Collects ranges of regions, each with its mirror.
    pub fn of_ranges(ranges: impl IntoIterator<Item = (MirrorId, Range<u32>)>) -> RegionSet {
        let mut by_mirror = VecMap::<MirrorId, Vec<Range<u32>>>::new();
        for (mirror, range) in ranges {
            let own = by_mirror.entry(mirror).or_default();
            if own.last() != Some(&range) {
                own.push(range);
            }
        }
        let all = by_mirror.into_iter();
        all.map(|(mirror, ranges)| (mirror, Regions::from_iter(ranges)))
            .collect()
    }

    /// The mirrors that have regions in it, with these regions.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (MirrorId, &Regions)> {
        self.0.iter().map(|(mirror, regions)| (*mirror, regions))
    }

    /// All its ranges, each with its mirror.
    pub fn ranges(&self) -> impl Iterator<Item = (MirrorId, Range<u32>)> {
        self.iter()
            .flat_map(|(mirror, regions)| regions.ranges().map(move |range| (mirror, range)))
    }

    /// Its regions in one mirror.
    #[must_use]
    pub fn in_mirror(&self, mirror: MirrorId) -> &Regions {
        static NONE: Regions = Regions(Vec::new());
        self.0.get(&mirror).unwrap_or(&NONE)
    }

    /// Whether it has no region.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of blocks in its regions.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.0.values().map(Regions::count).sum::<u64>() * REGION
    }

    /// Keeps only the regions of the selected mirrors.
    pub fn retain(&mut self, mut stays: impl FnMut(MirrorId, &Regions) -> bool) {
        self.0.retain(|mirror, regions| stays(*mirror, regions));
    }
}

impl FromIterator<(MirrorId, Regions)> for RegionSet {
    fn from_iter<I: IntoIterator<Item = (MirrorId, Regions)>>(all: I) -> RegionSet {
        let mut set = VecMap::<MirrorId, Regions>::new();
        for (mirror, regions) in all.into_iter().filter(|(_, own)| !own.is_empty()) {
            let known = set.entry(mirror).or_default();
            *known = &*known | &regions;
        }
        RegionSet(set)
    }
}

impl From<Vec<(MirrorId, Regions)>> for RegionSet {
    fn from(all: Vec<(MirrorId, Regions)>) -> RegionSet {
        all.into_iter().collect()
    }
}

impl From<RegionSet> for Vec<(MirrorId, Regions)> {
    fn from(set: RegionSet) -> Vec<(MirrorId, Regions)> {
        set.0.into_iter().collect()
    }
}

impl BitAnd for &RegionSet {
    type Output = RegionSet;

    fn bitand(self, other: &RegionSet) -> RegionSet {
        let common = |(mirror, own)| (mirror, own & other.in_mirror(mirror));
        self.iter().map(common).collect()
    }
}

impl BitOr for &RegionSet {
    type Output = RegionSet;

    fn bitor(self, other: &RegionSet) -> RegionSet {
        let both = self.iter().chain(other.iter());
        both.map(|(mirror, own)| (mirror, own.clone())).collect()
    }
}

impl Sub for &RegionSet {
    type Output = RegionSet;

    fn sub(self, other: &RegionSet) -> RegionSet {
        let rest = |(mirror, own)| (mirror, own - other.in_mirror(mirror));
        self.iter().map(rest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Rng;

    fn of_bits(bits: u64) -> Regions {
        let numbers = (0..u64::BITS).rev().filter(|at| bits >> at & 1 == 1);
        numbers.map(|at| at..at + 1).collect()
    }

    #[test]
    fn sets_agree_with_bits() {
        let mut rng = Rng::new(1);
        for _ in 0..1000 {
            let [a, b] = [rng.next_u64(), rng.next_u64() | rng.next_u64()];
            let [left, right] = [a, b].map(of_bits);
            assert_eq!(&left & &right, of_bits(a & b));
            assert_eq!(&left | &right, of_bits(a | b));
            assert_eq!(&left - &right, of_bits(a & !b));
            assert_eq!(left.count(), u64::from(a.count_ones()));
            assert!(left.first(5).numbers().eq(left.numbers().take(5)));
            assert!((0..70).filter(|at| left.contains(*at)).eq(left.numbers()));
        }
    }

    #[test]
    fn decoding_puts_ranges_in_order() {
        let bytes = postcard::to_vec(&vec![(7u32, 9u32), (5, 2), (1, 3), (2, 7)]).unwrap();
        assert_eq!(postcard::from_bytes(&bytes).ok(), Some(Regions::from(1..9)));
    }
}
