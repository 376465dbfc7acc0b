//! The allocated blocks of one disk: one bit for each block, and a count for each region.
//!
//! Invariant: the counts match the bits. So a query of the free space need not read the bits, which
//! take 32 MiB for each TiB.

use crate::api::REGION_BLOCKS;
use crate::format::{Addr, BITS_PER_BLOCK};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

const WORDS_PER_BLOCK: usize = BITS_PER_BLOCK as usize / 64;
const WORDS_PER_REGION: usize = REGION_BLOCKS as usize / 64;
/// The unit of discards: 1 MiB.
const PIECE_BLOCKS: u64 = REGION_BLOCKS as u64 / 64;
/// Maximum number of blocks in one discard: 16 MiB. Some devices serve nothing else meanwhile.
const RUN_BLOCKS_MAX: u64 = 16 * PIECE_BLOCKS;

/// Some pieces of a disk: for each region, one bit for each of its 64 pieces.
pub(crate) type Pieces = BTreeMap<usize, u64>;
pub(crate) const ALL_PIECES: u64 = u64::MAX;

#[derive(Clone)]
pub(crate) struct Bitmap {
    words: Vec<u64>,
    /// Number of allocated blocks in each region of the disk.
    counts: Vec<u32>,
    /// Blocks of the bitmap that differ from those on the disk.
    dirty: BTreeSet<u32>,
    /// The pieces that have lost their last block since `take_emptied`.
    emptied: Pieces,
    /// The first blocks of the regions whose tags have confirmed their bits. The stored bitmap has
    /// no checksum, so this begins empty.
    pub confirmed: BTreeSet<Addr>,
}

fn count_ones(words: &[u64]) -> u32 {
    words.iter().map(|word| word.count_ones()).sum()
}

fn region_of(addr: Addr) -> usize {
    (addr / u64::from(REGION_BLOCKS)) as usize
}

impl Bitmap {
    /// An empty bitmap of `blocks` blocks.
    pub(crate) fn new(blocks: u64) -> Bitmap {
        let words = vec![0; blocks as usize * WORDS_PER_BLOCK];
        Bitmap {
            counts: vec![0; words.len() / WORDS_PER_REGION],
            words,
            dirty: BTreeSet::new(),
            emptied: Pieces::new(),
            confirmed: BTreeSet::new(),
        }
    }

    /// Extends the bitmap to `blocks` blocks. It leaves empty regions untouched, so that they take
    /// no memory.
    pub(crate) fn grow(&mut self, blocks: u64) {
        let len = blocks as usize * WORDS_PER_BLOCK;
        if len <= self.words.len() {
            return;
        }

        let old = std::mem::replace(&mut self.words, vec![0; len]);
        for (region, words) in old.chunks(WORDS_PER_REGION).enumerate() {
            if self.counts[region] > 0 {
                self.words[region * WORDS_PER_REGION..][..WORDS_PER_REGION].copy_from_slice(words);
            }
        }
        self.counts.resize(len / WORDS_PER_REGION, 0);
    }

    /// Decodes stored blocks of the bitmap, each once. It leaves zeros untouched, so that they take
    /// no memory.
    pub(crate) fn load(&mut self, first: u64, bytes: &[u8]) {
        let words = (first as usize * WORDS_PER_BLOCK..)
            .zip(bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes));
        for (at, word) in words.filter(|(_, word)| *word != 0) {
            self.words[at] = word;
            self.counts[at / WORDS_PER_REGION] += word.count_ones();
        }
    }

    pub(crate) fn get(&self, addr: Addr) -> bool {
        self.words
            .get(addr as usize / 64)
            .is_some_and(|word| word >> (addr % 64) & 1 != 0)
    }

    pub(crate) fn set(&mut self, addr: Addr, is_allocated: bool) {
        if self.get(addr) != is_allocated {
            self.words[addr as usize / 64] ^= 1 << (addr % 64);
            let count = &mut self.counts[region_of(addr)];
            *count = if is_allocated { *count + 1 } else { *count - 1 };
            self.dirty.insert((addr / u64::from(BITS_PER_BLOCK)) as u32);

            let piece = addr / PIECE_BLOCKS;
            if !is_allocated && self.is_empty(piece * PIECE_BLOCKS..(piece + 1) * PIECE_BLOCKS) {
                *self.emptied.entry(region_of(addr)).or_default() |= 1 << (piece % 64);
            }
        }
    }

    /// Whether no block of some whole pieces is allocated.
    pub(crate) fn is_empty(&self, blocks: Range<Addr>) -> bool {
        let words = &self.words[blocks.start as usize / 64..blocks.end as usize / 64];
        words.iter().all(|word| *word == 0)
    }

    /// Returns the pieces that have become empty since the last call.
    pub(crate) fn take_emptied(&mut self) -> Pieces {
        std::mem::take(&mut self.emptied)
    }

    /// Returns those among some pieces of a region that have stayed empty since `take_emptied`,
    /// with neighbours joined.
    pub(crate) fn idle_runs(&self, region: usize, pieces: u64) -> Vec<Range<Addr>> {
        let idle = pieces & !self.emptied.get(&region).copied().unwrap_or(0);
        let mut runs: Vec<Range<Addr>> = Vec::new();
        for piece in (0..64).filter(|piece| idle >> piece & 1 != 0) {
            let start = region as u64 * u64::from(REGION_BLOCKS) + piece * PIECE_BLOCKS;
            let end = start + PIECE_BLOCKS;
            if !self.is_empty(start..end) {
                continue;
            }

            match runs.last_mut() {
                Some(run) if run.end == start && end - run.start <= RUN_BLOCKS_MAX => run.end = end,
                _ => runs.push(start..end),
            }
        }
        runs
    }

    /// Number of allocated blocks in the whole regions of an area.
    pub(crate) fn count(&self, area: Range<Addr>) -> u64 {
        self.counts
            .iter()
            .take(region_of(area.end))
            .skip(region_of(area.start))
            .map(|count| u64::from(*count))
            .sum()
    }

    /// Skips the empty regions at the start of an area. Returns the area's end if all are empty.
    pub(crate) fn skip_empty(&self, area: Range<Addr>) -> Addr {
        let size = u64::from(REGION_BLOCKS);
        let mut regions = area.start / size..area.end.div_ceil(size);
        regions
            .find(|region| self.counts.get(*region as usize) != Some(&0))
            .map_or(area.end, |region| area.start.max(region * size))
    }

    /// Marks blocks of the bitmap that were rebuilt from the tags.
    pub(crate) fn mark_dirty(&mut self, blocks: Vec<u32>) {
        self.dirty.extend(blocks);
    }

    pub(crate) fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Returns the blocks that the caller must write: (number in the bitmap, contents).
    pub(crate) fn take_dirty(&mut self) -> Vec<(u32, Bytes)> {
        let encode = |block: u32| {
            let words = &self.words[block as usize * WORDS_PER_BLOCK..][..WORDS_PER_BLOCK];
            (
                block,
                words.iter().flat_map(|word| word.to_le_bytes()).collect(),
            )
        };
        std::mem::take(&mut self.dirty)
            .into_iter()
            .map(encode)
            .collect()
    }

    /// The free blocks of an area of at most a region, as bits for a whole region.
    pub(crate) fn region_free(&self, area: Range<Addr>) -> Vec<u64> {
        (0..WORDS_PER_REGION as u64)
            .map(|word| area.start + word * 64)
            .map(|addr| match area.end.saturating_sub(addr) {
                0 => 0,
                left @ 1..64 => !self.allocated(addr) & ((1 << left) - 1),
                _ => !self.allocated(addr),
            })
            .collect()
    }

    /// Returns which of the 64 blocks from `start` on are allocated, one bit each.
    fn allocated(&self, start: Addr) -> u64 {
        let word = |at: usize| self.words.get(at).copied().unwrap_or(0);
        let at = start as usize / 64;
        let shift = start % 64;
        if shift == 0 {
            word(at)
        } else {
            word(at) >> shift | word(at + 1) << (64 - shift)
        }
    }

    /// Cuts an area into regions from its start on, and counts the free blocks of each.
    pub(crate) fn free_counts(&self, area: Range<Addr>) -> impl Iterator<Item = u32> {
        let size = u64::from(REGION_BLOCKS);
        let end = area.end;
        area.step_by(size as usize).map(move |first| {
            if first.is_multiple_of(size) && first + size <= end {
                REGION_BLOCKS - self.counts[region_of(first)]
            } else {
                count_ones(&self.region_free(first..end.min(first + size)))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::testing::Rng;

    #[test]
    fn counts_match_the_bits() {
        let mut bitmap = Bitmap::new(2);
        let mut rng = Rng::new(1);
        for _ in 0..100_000 {
            bitmap.set(
                u64::from(rng.below(4 * u64::from(REGION_BLOCKS)) as u32),
                rng.percent(60),
            );
        }

        let stored: Vec<u8> = bitmap
            .take_dirty()
            .into_iter()
            .flat_map(|(_, bytes)| bytes)
            .collect();
        let mut loaded = Bitmap::new(2);
        loaded.load(0, &stored);

        for base in [0, 100, REGION_BLOCKS] {
            let blocks: Vec<u32> = (base..base + 40_000).collect();
            let count = |region: &[u32]| {
                region
                    .iter()
                    .filter(|addr| !bitmap.get(u64::from(**addr)))
                    .count() as u32
            };
            let free: Vec<u32> = blocks.chunks(REGION_BLOCKS as usize).map(count).collect();
            let area = u64::from(base)..u64::from(base) + 40_000;
            assert_eq!(Vec::from_iter(bitmap.free_counts(area.clone())), free);
            assert_eq!(Vec::from_iter(loaded.free_counts(area)), free);
        }
    }
}
