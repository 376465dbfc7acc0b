//! Counts what the cells of a sweep have shown, so that a sweep cannot pass by damaging sectors
//! that nobody needs.

use super::judge::Ending;
use super::{Cell, Outcome};
use std::collections::BTreeMap;
use std::fmt;

/// A value of a dimension needs this many cells before their share counts.
const CELLS_MIN: u64 = 8;
/// The cluster must have read the bad sector in at least this share of them.
const READ_PERCENT_MIN: u64 = 30;

/// When the cluster has first met the bad sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Encounter {
    /// The operation has read it, or the start before it.
    ReadInTime,
    /// A later start, read or scrub has read it.
    ReadLater,
    /// A write has healed it before any read.
    Overwritten,
    /// Nothing has touched it, for example because its disk has left.
    Never,
}

#[derive(Default)]
struct Share {
    cells: u64,
    read: u64,
}

/// The sums over the cells that have passed.
#[derive(Default)]
pub struct Tally {
    encounters: BTreeMap<Encounter, u64>,
    endings: BTreeMap<Ending, u64>,
    by_value: BTreeMap<String, Share>,
}

impl Tally {
    /// Counts a cell.
    pub fn add(&mut self, cell: Cell, outcome: &Outcome) {
        *self.encounters.entry(outcome.encounter).or_default() += 1;
        *self.endings.entry(outcome.ending).or_default() += 1;
        let was_read = matches!(
            outcome.encounter,
            Encounter::ReadInTime | Encounter::ReadLater
        );
        for value in cell.words() {
            let share = self.by_value.entry(value).or_default();
            share.cells += 1;
            share.read += u64::from(was_read);
        }
    }

    /// Checks that the damage has mattered for each value, such as each area and each operation.
    ///
    /// # Errors
    /// If too few cells with one of these values have read their bad sector.
    pub fn require_encounters(&self) -> Result<(), String> {
        for (value, Share { cells, read }) in &self.by_value {
            if *cells >= CELLS_MIN && read * 100 < cells * READ_PERCENT_MIN {
                return Err(format!(
                    "only {read} of {cells} cells with '{value}' have read their bad sector"
                ));
            }
        }
        Ok(())
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "endings: {:?}", self.endings)?;
        writeln!(f, "bad sectors: {:?}", self.encounters)?;
        write!(f, "cells that have read theirs:")?;
        for (value, Share { cells, read }) in &self.by_value {
            write!(f, " {value}={read}/{cells}")?;
        }
        Ok(())
    }
}
