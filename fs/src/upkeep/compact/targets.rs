//! Finds places for the data in the holes of the targets.
//!
//! Data falls into *grades* by its length, and goes only into holes of its grade or a higher one.
//! So a large file is not shredded into the holes of small ones. Each grade passes over the targets
//! once, in the order of their addresses.

use crate::store::transaction::Transaction;
use crate::{FsError, Result};
use sld::Extent;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The shortest length of each grade, in blocks.
const GRADES: [u32; 5] = [1, 4, 16, 64, 256];

/// Some runs or holes: for each grade, the number of blocks in those that are long enough for it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Graded([u64; GRADES.len()]);

impl Graded {
    pub(super) fn of(lengths: impl IntoIterator<Item = u32>) -> Graded {
        let mut graded = Graded::default();
        for len in lengths {
            for blocks in &mut graded.0[..=grade_of(len)] {
                *blocks += u64::from(len);
            }
        }
        graded
    }

    /// So many blocks that may go into any hole.
    pub(super) fn loose(blocks: u32) -> Graded {
        let mut graded = Graded::default();
        graded.0[0] = blocks.into();
        graded
    }

    pub(super) fn blocks(self) -> u64 {
        self.0[0]
    }

    /// The same without so many blocks, which may be any of them.
    pub(super) fn except(self, blocks: u64) -> Graded {
        let rest = self.blocks().saturating_sub(blocks);
        Graded(self.0.map(|own| own.min(rest)))
    }

    pub(super) fn plus(self, other: Graded) -> Graded {
        Graded(std::array::from_fn(|grade| self.0[grade] + other.0[grade]))
    }

    pub(super) fn minus(self, other: Graded) -> Graded {
        Graded(std::array::from_fn(|grade| self.0[grade] - other.0[grade]))
    }

    /// Whether these runs fit into some holes. A sixteenth of those stays for the ends that are too
    /// short, for the blocks for removals, and for programs.
    pub(super) fn fits_into(self, holes: Graded) -> bool {
        let mut pairs = self.0.into_iter().zip(holes.0);
        pairs.all(|(needed, free)| needed <= free - free / 16)
    }
}

fn grade_of(len: u32) -> usize {
    GRADES[1..].partition_point(|shortest| *shortest <= len)
}

/// The regions that take the data.
pub(super) struct Targets {
    regions: Vec<Extent>,
    /// For each grade, the number of regions that have no hole for it any more.
    passed: [AtomicUsize; GRADES.len()],
}

impl Targets {
    pub(super) fn new(mut regions: Vec<Extent>) -> Targets {
        regions.sort_by_key(|region| region.start);
        Targets {
            regions,
            passed: Default::default(),
        }
    }

    /// Allocates exactly `count` blocks.
    ///
    /// # Errors
    /// `Again` after it has passed a target. `NoSpace` if none has a hole that is long enough.
    /// Those of the disk, such as `OutOfReach` for a target whose lease is late.
    pub(super) async fn allocate(
        &self,
        tx: &mut Transaction<'_>,
        count: u32,
    ) -> Result<Vec<Extent>> {
        let mut extents = Vec::new();
        let mut left = count;
        while left > 0 {
            let grade = grade_of(left);
            let passed = &self.passed[grade];
            let region = self.regions.get(passed.load(Ordering::Relaxed));
            let region = *region.ok_or(FsError::NoSpace)?;
            match tx.alloc_within(region, GRADES[grade]..=left).await? {
                Some(blocks) => {
                    left -= blocks.len;
                    extents.push(blocks);
                }
                None => {
                    passed.fetch_add(1, Ordering::Relaxed);
                    // Thousands of targets may follow, and programs wait for the file meanwhile.
                    if extents.is_empty() {
                        return Err(FsError::Again);
                    }
                }
            }
        }
        Ok(extents)
    }
}
