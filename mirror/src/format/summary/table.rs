//! The stored summary: pages at the end of the log's area, and their seal in the label. Page 0 is
//! the area's last block, so the pages keep their places when the table grows.
//!
//! ```text
//! page   = checksum u64 | round u64 | replaced checksum u64 | number u32 | 193 regions
//! region = epoch u32 | counter u64 | fingerprint u64 | whether that is known u8
//! seal   = round u64 | blocks u32 | pages u32 | regions u32 | 128 sums u64
//! ```
//!
//! Invariants:
//! - A page counts only if the seal has the sum of the checksums of its group. So a damaged or an
//!   outdated page loses its group, and misleads nobody.
//! - A page of the next round stands in for the one that it has replaced. So a power loss between
//!   the pages and the label loses nothing.

use super::{REGION, Region};
use crate::format::log::RING_BLOCKS_MIN;
use crate::format::{DATA_BLOCKS_MAX, Geometry, get_u32, get_u64, put};
use bytes::Bytes;
use cluster::BLOCK_SIZE;

const PAGE_HEAD_BYTES: usize = 28;
const REGION_BYTES: usize = 21;
pub(super) const PAGE_REGIONS: usize = (BLOCK_SIZE - PAGE_HEAD_BYTES) / REGION_BYTES;
const SEAL_HEAD_BYTES: usize = 20;
/// Page `n` belongs to group `n % GROUPS`.
const GROUPS: usize = 128;
/// A hard disk writes this many clean pages between two dirty ones faster than it seeks.
const GAP_PAGES_MAX: usize = 64;

/// What a label says about the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seal {
    /// Grows with each seal.
    round: u64,
    /// The space of the table.
    pub(super) blocks: u32,
    /// The pages in use.
    pub(crate) pages: u32,
    /// All further regions were never written.
    pub(super) regions: u32,
    /// For each group, the exclusive or of the checksums of its pages.
    sums: Vec<u64>,
}

/// The most that a log gives up. The summary of further regions lives only in memory.
fn blocks_max(geometry: &Geometry) -> u64 {
    (geometry.log_blocks / 2).min(geometry.log_blocks - RING_BLOCKS_MIN)
}

impl Seal {
    /// The space that the table of a disk should have.
    pub(crate) fn blocks_for(geometry: &Geometry) -> u32 {
        let pages = geometry.data_blocks.div_ceil(PAGE_REGIONS as u64 * REGION);
        pages.min(blocks_max(geometry)) as u32
    }

    /// The seal of a disk that was never written.
    pub(crate) fn empty(geometry: &Geometry) -> Seal {
        let mut table = Table {
            blocks: Seal::blocks_for(geometry),
            ..Table::default()
        };
        table.seal(0)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.round.to_le_bytes().to_vec();
        for count in [self.blocks, self.pages, self.regions] {
            bytes.extend(count.to_le_bytes());
        }
        for sum in &self.sums {
            bytes.extend(sum.to_le_bytes());
        }
        bytes
    }

    /// Returns `None` if the table does not fit the disk.
    pub(crate) fn decode(geometry: &Geometry, bytes: &[u8]) -> Option<Seal> {
        let sum = |group| get_u64(bytes, SEAL_HEAD_BYTES + 8 * group);
        let seal = Seal {
            round: get_u64(bytes, 0),
            blocks: get_u32(bytes, 8),
            pages: get_u32(bytes, 12),
            regions: get_u32(bytes, 16),
            sums: (0..GROUPS).map(sum).collect(),
        };
        let fits = (1..=blocks_max(geometry)).contains(&seal.blocks.into())
            && seal.pages <= seal.blocks
            && seal.pages <= seal.regions.div_ceil(PAGE_REGIONS as u32)
            && u64::from(seal.regions) <= DATA_BLOCKS_MAX / REGION;
        fits.then_some(seal)
    }
}

#[derive(Clone, Copy, Debug)]
struct Page {
    /// The checksum that the label counts.
    sealed: u64,
    /// The checksum of the last write.
    written: u64,
    is_dirty: bool,
}

impl Page {
    const MISSING: Page = Page {
        sealed: 0,
        written: 0,
        is_dirty: true,
    };
}

/// The state of the stored table.
#[derive(Clone, Debug, Default)]
pub(super) struct Table {
    /// Its space; 0 if the disk has no table.
    pub blocks: u32,
    /// The round of the next seal.
    round: u64,
    pages: Vec<Page>,
}

impl Table {
    pub(super) fn mark_dirty(&mut self, region: usize) {
        if let Some(page) = self.pages.get_mut(region / PAGE_REGIONS) {
            page.is_dirty = true;
        }
    }

    fn pages_for(&self, regions: usize) -> usize {
        regions.div_ceil(PAGE_REGIONS).min(self.blocks as usize)
    }

    pub(super) fn is_dirty(&self, regions: usize) -> bool {
        self.pages.len() < self.pages_for(regions) || self.pages.iter().any(|page| page.is_dirty)
    }

    pub(super) fn take_dirty(&mut self, regions: &[Region]) -> Vec<(u32, Bytes)> {
        let count = self.pages_for(regions.len());
        self.pages.resize(count, Page::MISSING);

        let mut numbers: Vec<usize> = Vec::new();
        for dirty in (0..count).filter(|number| self.pages[*number].is_dirty) {
            match numbers.last().copied() {
                Some(last) if dirty - last <= GAP_PAGES_MAX => numbers.extend(last + 1..=dirty),
                _ => numbers.push(dirty),
            }
        }

        let mut writes = Vec::with_capacity(numbers.len());
        for number in numbers {
            let bytes = self.encode(number, regions);
            self.pages[number].written = get_u64(&bytes, 0);
            self.pages[number].is_dirty = false;
            writes.push((number as u32, bytes));
        }
        writes
    }

    pub(super) fn seal(&mut self, regions: usize) -> Seal {
        for page in &mut self.pages {
            page.sealed = page.written;
        }

        let round = self.round;
        self.round = round.wrapping_add(1);
        Seal {
            round,
            blocks: self.blocks,
            pages: self.pages.len() as u32,
            regions: regions as u32,
            sums: self.sums(),
        }
    }

    fn sums(&self) -> Vec<u64> {
        let mut sums = vec![0; GROUPS];
        for (number, page) in self.pages.iter().enumerate() {
            sums[number % GROUPS] ^= page.sealed;
        }
        sums
    }

    /// Fills the regions whose pages the seal confirms. Returns the number of the other pages.
    pub(super) fn load(&mut self, seal: &Seal, stored: &[Bytes], regions: &mut [Region]) -> usize {
        self.blocks = seal.blocks;
        self.round = seal.round.wrapping_add(1);
        for (number, bytes) in stored.iter().enumerate() {
            self.pages.push(self.check(number, bytes));
        }

        let sums = self.sums();
        let mut lost = 0;
        let contents = stored.iter().zip(regions.chunks_mut(PAGE_REGIONS));
        for (number, (bytes, regions)) in contents.enumerate() {
            let group = number % GROUPS;
            if sums[group] != seal.sums[group] || self.pages[number].sealed == 0 {
                self.pages[number] = Page::MISSING;
                lost += 1;
                continue;
            }

            let entries = bytes[PAGE_HEAD_BYTES..]
                .as_chunks::<REGION_BYTES>()
                .0
                .iter();
            for (region, entry) in regions.iter_mut().zip(entries) {
                *region = Region {
                    epoch: get_u32(entry, 0),
                    counter: get_u64(entry, 4),
                    fingerprint: (entry[20] != 0).then(|| get_u64(entry, 12)),
                };
            }
        }
        lost
    }

    fn check(&self, number: usize, bytes: &[u8]) -> Page {
        let written = get_u64(bytes, 0);
        let is_intact = bytes.len() == BLOCK_SIZE
            && written == checksum(bytes)
            && get_u32(bytes, 24) as usize == number;
        if !is_intact {
            return Page::MISSING;
        }

        let is_ahead = get_u64(bytes, 8) == self.round;
        Page {
            sealed: if is_ahead {
                get_u64(bytes, 16)
            } else {
                written
            },
            written,
            is_dirty: is_ahead,
        }
    }

    fn encode(&self, number: usize, regions: &[Region]) -> Bytes {
        let mut bytes = vec![0; BLOCK_SIZE];
        put(&mut bytes, 8, &self.round.to_le_bytes());
        put(&mut bytes, 16, &self.pages[number].sealed.to_le_bytes());
        put(&mut bytes, 24, &(number as u32).to_le_bytes());

        let entries = bytes[PAGE_HEAD_BYTES..]
            .as_chunks_mut::<REGION_BYTES>()
            .0
            .iter_mut();
        for (entry, at) in entries.zip(number * PAGE_REGIONS..) {
            let region = regions.get(at).unwrap_or(&Region::UNWRITTEN);
            put(entry, 0, &region.epoch.to_le_bytes());
            put(entry, 4, &region.counter.to_le_bytes());
            put(entry, 12, &region.fingerprint.unwrap_or(0).to_le_bytes());
            entry[20] = u8::from(region.fingerprint.is_some());
        }

        let sum = checksum(&bytes);
        put(&mut bytes, 0, &sum.to_le_bytes());
        bytes.into()
    }
}

fn checksum(page: &[u8]) -> u64 {
    get_u64(blake3::hash(&page[8..]).as_bytes(), 0)
}
