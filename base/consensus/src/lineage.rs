//! A chain of hashes over the applied entries, which tells two lineages of one cluster apart.
//!
//! Raft takes two entries with the same index and term for equal. That holds only while no voter
//! goes back in time: a restored one can help to commit a second lineage with the same numbers.
//!
//! Invariants:
//! - All nodes begin the chain with the same entry, so they compute the same one.
//! - It outlives the log. It keeps the last entries, and those that began the last epochs.
//!
//! Excludes: what a node does about a difference (`raft::past`).

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// More entries than Raft's log keeps after it has applied them.
const ENTRIES_MAX: usize = 512;
/// A lineage that has forked before so many epochs looks like one that is only old.
const EPOCHS_MAX: usize = 4096;

/// An entry of the log, together with all entries before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) index: u64,
    hash: [u8; 8],
}

impl Mark {
    /// The mark of the entry that follows this one.
    pub(crate) fn then(self, index: u64, term: u64, data: &[u8]) -> Mark {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.hash);
        hasher.update(&term.to_le_bytes());
        hasher.update(data);

        let mut hash = [0; 8];
        hasher.finalize_xof().fill(&mut hash);
        Mark { index, hash }
    }
}

/// The end of a lineage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tip {
    pub(crate) last: Mark,
    /// The entry that began the last epoch.
    epoch: Mark,
}

/// The marks of the entries that a node has applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    entries: VecDeque<Mark>,
    /// The first index of each epoch, with its mark. The indexes that `pulsar recover` has skipped
    /// have no mark.
    epochs: VecDeque<(u64, Option<Mark>)>,
    /// The end of the lineage from which `pulsar recover` has last continued.
    pub(crate) recovered_from: Option<Tip>,
}

impl Lineage {
    /// `None` until the chain has begun.
    pub(crate) fn tip(&self) -> Option<Tip> {
        Some(Tip {
            last: *self.entries.back()?,
            epoch: self.epochs.back()?.1?,
        })
    }

    /// Adds the entry that the node has just applied.
    pub(crate) fn record(&mut self, index: u64, term: u64, data: &[u8], begins_epoch: bool) {
        let previous = self.entries.back().copied();
        let mark = previous.unwrap_or_default().then(index, term, data);
        self.entries.push_back(mark);
        if self.entries.len() > ENTRIES_MAX {
            self.entries.pop_front();
        }

        if begins_epoch || previous.is_none() {
            self.epochs.push_back((index, Some(mark)));
        }
        while self.epochs.len() > EPOCHS_MAX {
            self.epochs.pop_front();
        }
    }

    /// Continues at a far index, for `pulsar recover`. The administrator has given up all entries
    /// that the lost nodes have added to this lineage, so these are no fork.
    pub(crate) fn leap(&mut self, index: u64, term: u64, author: &[u8]) {
        let Some(tip) = self.tip() else { return };
        self.recovered_from = Some(tip);
        self.epochs.push_back((tip.last.index + 1, None));
        self.record(index, term, author, true);
    }

    /// The mark of one of the last entries.
    pub(crate) fn mark(&self, index: u64) -> Option<Mark> {
        let found = self.entries.binary_search_by_key(&index, |mark| mark.index);
        self.entries.get(found.ok()?).copied()
    }

    /// Whether this lineage begins with another one. `None` if the other is longer, or too old.
    pub(crate) fn contains(&self, other: Tip) -> Option<bool> {
        let index = other.last.index;
        if index > self.tip()?.last.index {
            return None;
        }
        if let Some(own) = self.mark(index) {
            return Some(own == other.last);
        }

        let (_, epoch) = self.epochs.iter().rfind(|(first, _)| *first <= index)?;
        epoch.map(|own| own == other.epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds entries of one term. The first one begins an epoch.
    fn grown(lineage: &Lineage, count: u64, data: &[u8]) -> Lineage {
        let mut lineage = lineage.clone();
        let first = lineage.tip().map_or(1, |tip| tip.last.index + 1);
        for index in first..first + count {
            lineage.record(index, 1, data, index == first);
        }
        lineage
    }

    #[test]
    fn a_fork_shows_after_its_entries_end() {
        let common = grown(&Lineage::default(), 5, b"both");
        let fork = grown(&common, 3, b"one");
        for count in [3, 10 * ENTRIES_MAX as u64] {
            let other = grown(&common, count, b"other");
            assert_eq!(other.contains(common.tip().unwrap()), Some(true));
            assert_eq!(other.contains(fork.tip().unwrap()), Some(false));
            assert_eq!(common.contains(other.tip().unwrap()), None);
        }
    }

    #[test]
    fn recover_forgives_only_later_entries() {
        let common = grown(&Lineage::default(), 5, b"both");
        let mut survivor = grown(&common, 3, b"one");
        let later = grown(&survivor, 3, b"lost");
        let fork = grown(&common, 9, b"other");
        survivor.leap(1000, 1000, b"n1");

        let origin = survivor.recovered_from.unwrap();
        assert_eq!(survivor.contains(later.tip().unwrap()), None);
        assert_eq!(later.contains(origin), Some(true));
        assert_eq!(fork.contains(origin), Some(false));
    }
}
