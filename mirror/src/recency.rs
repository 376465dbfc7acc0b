//! Bounds the counters of the tracked blocks in each region of a disk, so that a search for newer
//! ones skips most tags.
//!
//! It lives in memory. After a start, only the disk's clock bounds a region until a search has read
//! its tags.

use crate::api::REGION_BLOCKS;
use crate::format::Addr;
use std::collections::BTreeMap;
use std::ops::Range;

const REGION: Addr = REGION_BLOCKS as Addr;

#[derive(Clone, Debug)]
pub(crate) struct Recency {
    at_start: u64,
    /// The bounds of the writes since the start.
    written: BTreeMap<Addr, u64>,
    /// Better bounds than `at_start`.
    searched: BTreeMap<Addr, u64>,
}

impl Recency {
    pub(crate) fn new(at_start: u64) -> Recency {
        Recency {
            at_start,
            written: BTreeMap::new(),
            searched: BTreeMap::new(),
        }
    }

    pub(crate) fn note(&mut self, addr: Addr, counter: u64) {
        let bound = self.written.entry(addr / REGION).or_default();
        *bound = counter.max(*bound);
    }

    /// A search has found no higher counter among these blocks.
    pub(crate) fn learn(&mut self, blocks: Range<Addr>, highest: u64) {
        if blocks.start.is_multiple_of(REGION) && blocks.end == blocks.start + REGION {
            self.searched.insert(blocks.start / REGION, highest);
        }
    }

    /// Splits the blocks of the first region off an area, and says whether they may have a counter
    /// above this one.
    pub(crate) fn first_of(&self, area: Range<Addr>, counter: u64) -> (Range<Addr>, bool) {
        let region = area.start / REGION;
        let bounds = [
            self.searched.get(&region).or(Some(&self.at_start)),
            self.written.get(&region),
        ];
        (
            area.start..area.end.min((region + 1) * REGION),
            bounds.into_iter().flatten().any(|bound| *bound > counter),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_hides_no_concurrent_write() {
        let mut recency = Recency::new(50);
        let all = REGION..9 * REGION;
        assert_eq!(
            [49, 50].map(|counter| recency.first_of(all.clone(), counter).1),
            [true, false]
        );

        recency.learn(REGION..2 * REGION, 7);
        assert_eq!(
            recency.first_of(all.clone(), 7),
            (REGION..2 * REGION, false)
        );

        recency.note(REGION + 5, 60);
        recency.learn(REGION..2 * REGION, 7);
        assert!(recency.first_of(all, 59).1);
    }
}
