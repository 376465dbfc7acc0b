//! The cells of the sweep, and their names, such as `tags/zeros/before/move/2`.

use clap::ValueEnum;
use std::fmt;

/// The part of a disk that gets the bad sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Area {
    Label,
    Log,
    Tags,
    Bitmap,
    Summary,
    Data,
    Config,
    /// The labels and stamps that join a front and its back. Other areas can lie on a front too.
    Front,
}

/// What a read of the sector gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Way {
    Error,
    /// An error that takes longer than a disk may be silent.
    Slow,
    Zeros,
    Garbage,
    Old,
    /// An error that no write cures.
    Worn,
}

/// When the sector goes bad, relative to the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Moment {
    Before,
    During,
}

/// What the cluster does beside the bad sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Operation {
    Read,
    /// All nodes start after a power failure.
    Start,
    Scrub,
    /// A further copy returns, which has missed some writes.
    Resync,
    /// A further copy has died, and a new disk replaces it.
    Rebuild,
    /// One of the copies moves to a new disk.
    Move,
    Growth,
    FrontMove,
    /// The file system has a further copy, and `copies=N` drops one.
    Lowering,
}

const COPIES_MAX: usize = 3;

/// One combination of damage and operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cell {
    pub(super) area: Area,
    pub(super) way: Way,
    pub(super) moment: Moment,
    pub(super) operation: Operation,
    /// The number of copies that are current throughout the operation.
    pub(super) copies: usize,
}

fn name_of(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value();
    value.map_or_else(String::new, |value| value.get_name().into())
}

impl Cell {
    pub(super) fn all() -> Vec<Cell> {
        let mut cells = Vec::new();
        for &area in Area::value_variants() {
            for &way in Way::value_variants() {
                for &moment in Moment::value_variants() {
                    for &operation in Operation::value_variants() {
                        cells.extend((1..=COPIES_MAX).map(|copies| Cell {
                            area,
                            way,
                            moment,
                            operation,
                            copies,
                        }));
                    }
                }
            }
        }
        cells.retain(Cell::is_repairable);
        cells
    }

    /// Only another copy can make up for a worn sector, and only the blocks have one.
    fn is_repairable(&self) -> bool {
        let has_other_copy = self.copies > 1 && matches!(self.area, Area::Tags | Area::Data);
        self.way != Way::Worn || has_other_copy
    }

    /// Returns the cells that fit each part of a filter such as `tags,data/move`. A part lists
    /// values of which a cell needs one. It can also be `all` or `sample`.
    ///
    /// # Errors
    /// If the filter has an unknown word, or selects nothing.
    pub fn select(filter: &str) -> Result<Vec<Cell>, String> {
        let mut cells = Cell::all();
        for word in filter.split(['/', ',']) {
            if !cells.iter().any(|cell| cell.fits(word)) {
                let example = cells[0];
                return Err(format!("no cell has '{word}' in its name, as in {example}"));
            }
        }

        for part in filter.split('/') {
            cells.retain(|cell| part.split(',').any(|word| cell.fits(word)));
        }
        if cells.is_empty() {
            return Err(format!("no cell fits all parts of '{filter}'"));
        }
        Ok(cells)
    }

    /// The parts of its name.
    pub(super) fn words(&self) -> [String; 5] {
        [
            name_of(&self.area),
            name_of(&self.way),
            name_of(&self.moment),
            name_of(&self.operation),
            self.copies.to_string(),
        ]
    }

    fn fits(&self, word: &str) -> bool {
        match word {
            "all" => true,
            "sample" => self.is_in_sample(),
            _ => self.words().iter().any(|own| own == word),
        }
    }

    /// The sample has one cell for each area and operation. The other values take turns, so that
    /// each pair of values occurs. It also has the cells that have lost files before.
    fn is_in_sample(&self) -> bool {
        const KNOWN_LOSSES: [&str; 10] = [
            "tags/zeros/before/move/2",
            "tags/error/before/resync/1",
            "tags/error/before/rebuild/1",
            "tags/old/before/resync/1",
            "tags/old/before/resync/3",
            "tags/zeros/during/lowering/1",
            "data/garbage/before/lowering/1",
            "data/slow/before/scrub/2",
            "log/error/before/start/1",
            "bitmap/zeros/before/read/1",
        ];
        let area = self.area as usize;
        let operation = self.operation as usize;
        if self.way == Way::Worn {
            return (self.area == Area::Tags) == operation.is_multiple_of(2)
                && self.moment as usize == operation / 2 % 2
                && self.copies == 2 + operation % 3 / 2;
        }

        let curable_ways = Way::Worn as usize;
        let has_its_turn = self.way as usize == (area + operation) % curable_ways
            && self.moment as usize == (area + operation) % Moment::value_variants().len()
            && self.copies == (2 * area + operation) % COPIES_MAX + 1;
        has_its_turn || KNOWN_LOSSES.contains(&self.to_string().as_str())
    }

    /// The number of disks at the beginning. Each has a copy, and a node of its own.
    pub(super) fn disks(&self) -> usize {
        match self.operation {
            Operation::Resync | Operation::Rebuild | Operation::Lowering => self.copies + 1,
            _ => self.copies,
        }
    }

    /// The node that is down until the operation begins.
    pub(super) fn absent_node(&self) -> Option<usize> {
        matches!(self.operation, Operation::Resync | Operation::Rebuild).then_some(self.copies)
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.words().join("/"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn pairs(filter: &str) -> BTreeSet<(String, String)> {
        let mut pairs = BTreeSet::new();
        for cell in Cell::select(filter).unwrap() {
            let words = cell.words();
            for first in &words {
                pairs.extend(words.iter().map(|second| (first.clone(), second.clone())));
            }
        }
        pairs
    }

    #[test]
    fn the_sample_has_each_pair() {
        assert_eq!(pairs("sample"), pairs("all"));
    }

    #[test]
    fn filters_select_cells_or_fail() {
        let count = |filter| Cell::select(filter).map(|cells| cells.len());
        assert_eq!(count("front/old/during/front-move/3"), Ok(1));
        assert_eq!(count("move/tags,data/2"), Ok(24));
        assert!(count("tags,dta").is_err());
        assert!(count("tags/data").is_err());
    }
}
