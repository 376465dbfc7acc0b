//! The summary of a disk: what has changed in each of its regions. A resync, a scrub and a search
//! for newer blocks ask it before they read tags.
//!
//! Invariants:
//! - A region's bounds cover all its versions. Its fingerprint is unknown, or that of its tags.
//! - The stored summary covers all records before the log's tail. A replay adds the rest.
//! - A part that is lost counts as unknown, until the disk reads the tags of its regions again.
//!
//! Excludes: the encoding (`table`), and I/O (`shell::disk::summary`).

mod table;
#[cfg(test)]
mod tests;

pub use table::Seal;

use crate::api::{REGION_BLOCKS, Version};
use crate::format::legacy::Zones;
use crate::format::{Addr, Geometry, Label, TAG_BYTES, TagEntry, get_u64};
use bytes::Bytes;
use cluster::Epoch;
use std::collections::BTreeSet;
use std::ops::Range;
use table::Table;

pub(crate) const REGION: Addr = REGION_BLOCKS as Addr;

/// The exclusive or of the checksums of a region's blocks. A checksum covers the mirror, the index,
/// the version, the tag and the contents. So copies with equal fingerprints have equal tags.
pub(crate) type Fingerprint = u64;

/// A label's part of the summary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stored {
    /// The disk is of an earlier release, and has no table yet.
    Zones(Zones),
    /// The disk has a table, and `FEATURE_SUMMARY`.
    Table(Seal),
}

impl Stored {
    /// The number of blocks that the table takes from the end of the log's area.
    pub fn blocks(&self) -> u64 {
        match self {
            Stored::Zones(_) => 0,
            Stored::Table(seal) => seal.blocks.into(),
        }
    }
}

/// The summary of one region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Region {
    /// No version has a later epoch. 0 if the region was never written.
    epoch: u32,
    /// No tracked block has a higher counter.
    counter: u64,
    fingerprint: Option<Fingerprint>,
}

impl Region {
    const ANY_EPOCH: u32 = u32::MAX;
    const UNWRITTEN: Region = Region {
        epoch: 0,
        counter: 0,
        fingerprint: Some(0),
    };

    /// A region that only the disk's clock bounds.
    fn unknown(clock: u64) -> Region {
        Region {
            epoch: Region::ANY_EPOCH,
            counter: clock,
            fingerprint: None,
        }
    }

    fn add(&mut self, entry: &TagEntry) {
        if entry.version == Version(0) {
            return;
        }

        let epoch = u32::try_from(entry.version.epoch().0).unwrap_or(Region::ANY_EPOCH);
        self.epoch = self.epoch.max(epoch).max(1);
        if entry.tag.kind.is_tracked() {
            self.counter = self.counter.max(entry.version.counter());
        }
        self.toggle(&entry.checksum);

        if entry.lost {
            // No comparison may skip a lost block. Without a tag, it may have any age and kind.
            self.fingerprint = None;
            if entry.has_lost_tag() {
                self.epoch = Region::ANY_EPOCH;
                self.counter = u64::MAX;
            }
        }
    }

    /// Adds a checksum to the fingerprint, or removes it. An encoded tag begins with its checksum.
    fn toggle(&mut self, checksum: &[u8]) {
        if let Some(fingerprint) = &mut self.fingerprint {
            *fingerprint ^= get_u64(checksum, 0);
        }
    }

    /// Sums up the tags of a region. A damaged tag is `None`, and keeps the bounds of `before`.
    fn of(entries: &[Option<TagEntry>], before: Region) -> Region {
        let mut region = Region::UNWRITTEN;
        for entry in entries {
            if let Some(entry) = entry {
                region.add(entry);
            } else {
                region.epoch = region.epoch.max(before.epoch).max(1);
                region.counter = region.counter.max(before.counter);
                region.fingerprint = None;
            }
        }
        region
    }
}

/// The fingerprint of some tags; `None` if one of them is damaged or lost.
pub(crate) fn fingerprint_of(entries: &[Option<TagEntry>]) -> Option<Fingerprint> {
    Region::of(entries, Region::UNWRITTEN).fingerprint
}

/// The numbers of the regions that some blocks touch.
fn regions_of(blocks: &Range<Addr>) -> Range<usize> {
    (blocks.start / REGION) as usize..blocks.end.div_ceil(REGION) as usize
}

/// The regions of a disk without a table, up to the last one that may have been written.
fn regions_of_zones(zones: &Zones, geometry: &Geometry, clock: u64) -> Vec<Region> {
    let mut regions = Vec::new();
    for (numbers, epoch) in zones.written(geometry) {
        let written = Region {
            epoch: epoch.unwrap_or(Region::ANY_EPOCH),
            ..Region::unknown(clock)
        };
        regions.resize(numbers.start, Region::UNWRITTEN);
        regions.resize(numbers.end, written);
    }
    regions
}

#[derive(Clone, Debug)]
pub(crate) struct Summary {
    /// All further regions were never written. So a disk can grow without a change here.
    regions: Vec<Region>,
    table: Table,
    /// The regions whose tags have contradicted their known fingerprints. A sector of these tags
    /// may have its old contents, which only the blocks below it can show.
    contradicted: BTreeSet<usize>,
    /// A planted bug: it misses writes.
    pub lags: bool,
}

impl Summary {
    /// Takes what a label knows. If the disk has a table, the caller must `load` it.
    pub(crate) fn new(label: &Label) -> Summary {
        let regions = match &label.summary {
            Stored::Zones(zones) => regions_of_zones(zones, &label.geometry, label.clock),
            Stored::Table(seal) => vec![Region::unknown(label.clock); seal.regions as usize],
        };
        Summary {
            regions,
            table: Table::default(),
            contradicted: BTreeSet::new(),
            lags: false,
        }
    }

    fn get(&self, number: usize) -> Region {
        let region = self.regions.get(number);
        region.copied().unwrap_or(Region::UNWRITTEN)
    }

    /// The region of a block, which the caller is about to change.
    fn change(&mut self, addr: Addr) -> &mut Region {
        let number = (addr / REGION) as usize;
        if number >= self.regions.len() {
            self.regions.resize(number + 1, Region::UNWRITTEN);
        }
        self.table.mark_dirty(number);
        &mut self.regions[number]
    }

    // --- changes ---

    /// Records that a block's tag replaces the encoded tag `old`.
    pub(crate) fn note(&mut self, addr: Addr, old: &[u8], new: &TagEntry) {
        if cfg!(debug_assertions) && self.lags {
            return;
        }
        let region = self.change(addr);
        region.toggle(old);
        region.add(new);
    }

    /// Forgets the fingerprints of some blocks, whose tags may not be those that it has counted.
    pub(crate) fn forget_fingerprints(&mut self, blocks: Range<Addr>) {
        for number in regions_of(&blocks) {
            if self.get(number) != Region::UNWRITTEN {
                self.change(number as Addr * REGION).fingerprint = None;
            }
        }
    }

    /// Forgets all about a disk of this size.
    pub(crate) fn forget(&mut self, data_blocks: u64) {
        for addr in (0..data_blocks).step_by(REGION as usize) {
            *self.change(addr) = Region::unknown(u64::MAX);
        }
    }

    /// Whether the encoded tags of the region at `first` have the fingerprint that it expects.
    pub(crate) fn expects(&self, first: Addr, tags: &[u8]) -> bool {
        let mut rest = self.get((first / REGION) as usize);
        for tag in tags.as_chunks::<TAG_BYTES>().0 {
            rest.toggle(tag);
        }
        rest.fingerprint == Some(0)
    }

    /// Takes all current tags of the region at `first`. A damaged one is `None`.
    pub(crate) fn learn(&mut self, first: Addr, entries: &[Option<TagEntry>]) {
        let number = (first / REGION) as usize;
        let before = self.get(number);
        let mut found = Region::of(entries, before);

        let was_known = before.fingerprint.is_some() && before != Region::UNWRITTEN;
        if was_known && found.fingerprint != before.fingerprint {
            self.contradicted.insert(number);
        }
        if self.contradicted.contains(&number) {
            found.epoch = found.epoch.max(before.epoch);
            found.counter = found.counter.max(before.counter);
        }

        if found != before {
            *self.change(first) = found;
        }
    }

    /// Whether a tag in the region of a block may be outdated, although it looks intact.
    pub(crate) fn is_contradicted(&self, addr: Addr) -> bool {
        self.contradicted.contains(&((addr / REGION) as usize))
    }

    /// Records that the tags of a block's region have been checked against their contents.
    pub(crate) fn end_contradiction(&mut self, addr: Addr) {
        self.contradicted.remove(&((addr / REGION) as usize));
    }

    // --- questions ---

    /// The first block of an area whose region is wanted, or the area's end.
    fn find(&self, area: Range<Addr>, is_wanted: impl Fn(Region) -> bool) -> Addr {
        match regions_of(&area).find(|number| is_wanted(self.get(*number))) {
            Some(number) => area.start.max(number as Addr * REGION),
            None => area.end,
        }
    }

    /// Skips the regions at the start of an area that were never written.
    pub(crate) fn skip_unwritten(&self, area: Range<Addr>) -> Addr {
        self.find(area, |region| region.epoch != 0)
    }

    /// Skips the regions at the start of an area whose fingerprints are known.
    pub(crate) fn skip_known(&self, area: Range<Addr>) -> Addr {
        self.find(area, |region| region.fingerprint.is_none())
    }

    /// Skips the regions at the start of an area that have no tracked block above a counter.
    pub(crate) fn skip_up_to(&self, area: Range<Addr>, counter: u64) -> Addr {
        self.find(area, |region| region.counter > counter)
    }

    /// Whether all versions of these blocks are certainly of epochs before `since`.
    pub(crate) fn are_older(&self, blocks: Range<Addr>, since: Epoch) -> bool {
        regions_of(&blocks)
            .map(|number| self.get(number).epoch)
            .all(|epoch| epoch != Region::ANY_EPOCH && u64::from(epoch) < since.0)
    }

    /// The joint fingerprint of the regions that some blocks touch.
    pub(crate) fn fingerprint(&self, blocks: Range<Addr>) -> Option<Fingerprint> {
        let mut joint = 0;
        for number in regions_of(&blocks) {
            if self.contradicted.contains(&number) {
                return None;
            }
            joint ^= self.get(number).fingerprint?;
        }
        Some(joint)
    }

    /// Whether it holds true for all tags of the region at `first`.
    pub(crate) fn covers(&self, first: Addr, entries: &[Option<TagEntry>]) -> bool {
        let known = self.get((first / REGION) as usize);
        let found = Region::of(entries, known);
        known.epoch >= found.epoch
            && known.counter >= found.counter
            && (known.fingerprint.is_none() || known.fingerprint == found.fingerprint)
    }

    // --- storage ---

    /// Takes the pages of the stored table, in order. Returns the number of those that are lost.
    pub(crate) fn load(&mut self, seal: &Seal, pages: &[Bytes]) -> usize {
        self.table.load(seal, pages, &mut self.regions)
    }

    /// Gives the table this many blocks, which the log no longer uses.
    pub(crate) fn enlarge(&mut self, blocks: u32) {
        self.table.blocks = blocks;
    }

    /// Whether the stored table lacks something that it has space for.
    pub(crate) fn is_dirty(&self) -> bool {
        self.table.is_dirty(self.regions.len())
    }

    /// Returns the pages that the caller must write and flush before `seal`: (number, contents).
    pub(crate) fn take_dirty(&mut self) -> Vec<(u32, Bytes)> {
        self.table.take_dirty(&self.regions)
    }

    /// Returns the summary's part of the next label, which the caller must write.
    pub(crate) fn seal(&mut self) -> Stored {
        if self.table.blocks == 0 {
            Stored::Zones(Zones::unknown())
        } else {
            Stored::Table(self.table.seal(self.regions.len()))
        }
    }
}
