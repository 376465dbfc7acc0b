//! Chooses the regions that a compaction empties, and foresees its cost and its gain.
//!
//! It counts the holes of all regions in their bitmaps. Then it takes the emptiest regions, as long
//! as their data fits into the holes of the others. It reads the tags of only these candidates.

use super::contents::Contents;
use super::targets::Graded;
use super::{Compaction, Source};
use crate::{FileSystem, Result};
use cluster::BoxFuture;
use sld::Extent;
use sld::blocks::allocator::Floor;
use std::cmp::Reverse;

/// A region that is fuller than this is not worth its copying.
const SPARSE_PERCENT_MAX: u64 = 75;
/// The number of bitmaps that one step reads.
const STEP_BITMAPS: usize = 64;

/// A region for file data that the file system has from the pool.
#[derive(Clone, Copy, Debug)]
pub struct Region {
    /// Its blocks.
    pub blocks: Extent,
    /// Whether it could go back to the pool, if it were empty.
    pub may_go: bool,
}

/// The cost and the gain that a survey foresees, in blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// The data that it moves.
    pub copied: u64,
    /// The size of the regions that it empties.
    pub gained: u64,
    /// The further gain that it would have, if the blocks of snapshots could move.
    pub kept_by_snapshots: u64,
    /// The free space in regions that are in use, before the compaction.
    pub scattered: u64,
}

/// A region that has both free blocks and used ones.
#[derive(Clone, Copy)]
struct Counted {
    region: Region,
    used: u32,
    holes: Graded,
}

/// The sums of a choice of sources.
#[derive(Clone, Copy, Default)]
struct Choice {
    /// The holes of the regions that may still become targets.
    holes: Graded,
    data: Graded,
    gained: u64,
}

impl Choice {
    /// The sums with one more source, if its data still fits.
    fn with(self, source: &Counted, data: Graded, gain_max: u64) -> Option<Choice> {
        let next = Choice {
            holes: self.holes.minus(source.holes),
            data: self.data.plus(data),
            gained: self.gained + u64::from(source.region.blocks.len),
        };
        (next.data.fits_into(next.holes) && next.gained <= gain_max).then_some(next)
    }

    /// The sums without the holes of a region, if the data still fits.
    fn without(self, region: &Counted) -> Option<Choice> {
        let holes = self.holes.minus(region.holes);
        let fits = self.data.fits_into(holes);
        fits.then_some(Choice { holes, ..self })
    }
}

/// The search for the sources and the targets of a compaction. It changes nothing.
pub struct Survey {
    uncounted: std::vec::IntoIter<Region>,
    /// The regions that may become sources. The emptiest is the last one, once all are counted.
    candidates: Vec<Counted>,
    sources: Vec<Source>,
    targets: Vec<Extent>,
    chosen: Choice,
    /// The choice that it would make without snapshots.
    unhindered: Choice,
    gain_max: u64,
    scattered: u64,
    regions: u64,
}

impl Survey {
    /// Begins a survey of these regions. It plans to empty at most `gain_max` blocks.
    #[must_use]
    pub fn new(regions: Vec<Region>, gain_max: u64) -> Survey {
        Survey {
            regions: regions.len() as u64,
            uncounted: regions.into_iter(),
            candidates: Vec::new(),
            sources: Vec::new(),
            targets: Vec::new(),
            chosen: Choice::default(),
            unhindered: Choice::default(),
            gain_max,
            scattered: 0,
        }
    }

    /// The number of regions.
    #[must_use]
    pub fn regions(&self) -> u64 {
        self.regions
    }

    /// The number of those about which it has decided.
    #[must_use]
    pub fn decided(&self) -> u64 {
        self.regions - (self.uncounted.len() + self.candidates.len()) as u64
    }

    /// Reads some bitmaps, or the tags of one region. Returns false at the end.
    ///
    /// # Errors
    /// Those of the disk if it stops working altogether.
    pub fn step<'a>(&'a mut self, fs: &'a FileSystem) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            if self.uncounted.len() > 0 {
                self.count_some(fs).await?;
                return Ok(true);
            }

            while let Some(candidate) = self.candidates.pop() {
                let data = Graded::loose(candidate.used);
                let has_hope = |choice: Choice| choice.with(&candidate, data, self.gain_max);
                if has_hope(self.chosen).is_some() || has_hope(self.unhindered).is_some() {
                    self.examine(fs, &candidate).await?;
                    return Ok(true);
                }
                self.targets.push(candidate.region.blocks);
            }
            Ok(false)
        })
    }

    /// The result, after the last step.
    #[must_use]
    pub fn forecast(&self) -> Forecast {
        let used = self.sources.iter().map(|source| u64::from(source.used));
        Forecast {
            copied: used.sum(),
            gained: self.chosen.gained,
            kept_by_snapshots: self.unhindered.gained.saturating_sub(self.chosen.gained),
            scattered: self.scattered,
        }
    }

    /// The work that it has found, after the last step.
    #[must_use]
    pub fn into_compaction(self) -> Compaction {
        Compaction::new(self.sources, self.targets)
    }

    async fn count_some(&mut self, fs: &FileSystem) -> Result<()> {
        // Each region keeps its last blocks for removals.
        let floor = Floor::under(&fs.disk().snapshots());
        for region in self.uncounted.by_ref().take(STEP_BITMAPS) {
            let holes = fs.disk().holes_in(region.blocks).await?;
            let holes = Graded::of(holes.iter().map(|hole| hole.len));
            let used = region.blocks.len - holes.blocks() as u32;
            // An empty region can go as it is, so it must get no data.
            if used == 0 || used == region.blocks.len {
                continue;
            }

            self.scattered += holes.blocks();
            let holes = holes.except(floor.of(region.blocks.len.into()));
            self.chosen.holes = self.chosen.holes.plus(holes);
            let percent = 100 * u64::from(used) / u64::from(region.blocks.len);
            if region.may_go && percent <= SPARSE_PERCENT_MAX {
                let candidate = Counted {
                    region,
                    used,
                    holes,
                };
                self.candidates.push(candidate);
            } else if holes.blocks() > 0 {
                self.targets.push(region.blocks);
            }
        }

        if self.uncounted.len() == 0 {
            self.unhindered = self.chosen;
            self.candidates.sort_by_key(|own| Reverse(own.used));
        }
        Ok(())
    }

    /// Makes a candidate a source, a target, or neither.
    async fn examine(&mut self, fs: &FileSystem, candidate: &Counted) -> Result<()> {
        let region = candidate.region.blocks;
        let contents = match Contents::of(fs, region).await {
            Err(error) if error.is_damage() => Contents {
                has_lost_tags: true,
                ..Contents::default()
            },
            contents => contents?,
        };

        // Data in a region for structures would drive new inodes into the emptied regions.
        if contents.structures > candidate.used / 2
            && let Some(chosen) = self.chosen.without(candidate)
        {
            self.chosen = chosen;
            self.unhindered = (self.unhindered.without(candidate)).unwrap_or(self.unhindered);
            return Ok(());
        }

        if contents.structures == 0 && !contents.has_lost_tags {
            let data = Graded::of(contents.pieces.iter().map(|piece| piece.run.len));
            let unhindered = self.unhindered.with(candidate, data, self.gain_max);
            self.unhindered = unhindered.unwrap_or(self.unhindered);

            if !contents.is_seen
                && let Some(chosen) = self.chosen.with(candidate, data, self.gain_max)
            {
                self.chosen = chosen;
                let used = candidate.used;
                self.sources.push(Source { region, used });
                return Ok(());
            }
        }
        self.targets.push(region);
        Ok(())
    }
}
