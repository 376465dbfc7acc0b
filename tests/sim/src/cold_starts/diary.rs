//! Remembers who has worked on which day, and derives what the nodes can still have and know.
//!
//! The version of the files is the number of days whose writes they have.
//!
//! Excludes: the state of the product. The verdicts must not depend on its own findings.

use std::collections::{BTreeMap, BTreeSet};

pub(super) type Nodes = BTreeSet<usize>;

/// One day that has passed.
pub(super) struct Entry {
    pub crew: Nodes,
    /// For each mirror, the nodes whose copies have taken the day's writes.
    pub holders: Vec<Nodes>,
}

#[derive(Default)]
pub(super) struct Diary {
    pub days: Vec<Entry>,
    /// The restored nodes, each with the first day that its image lacks.
    pub restored: BTreeMap<usize, usize>,
}

impl Diary {
    /// The version that a program has last synced.
    pub(super) fn present(&self) -> usize {
        self.days.len()
    }

    fn remembers(&self, node: usize, day: usize) -> bool {
        let is_kept = self.restored.get(&node).is_none_or(|first| day < *first);
        is_kept && self.days[day].crew.contains(&node)
    }

    /// The last version that the restores have left on some copy of each mirror.
    pub(super) fn surviving(&self) -> usize {
        let survives = |day: &usize| {
            let is_left = |nodes: &Nodes| nodes.iter().any(|node| self.remembers(*node, *day));
            self.days[*day].holders.iter().all(is_left)
        };
        let last = (0..self.days.len()).rfind(survives);
        last.map_or(0, |day| day + 1)
    }

    /// The last version of whose day any node knows. The later days have left no trace.
    pub(super) fn remembered(&self) -> usize {
        let is_remembered = |day: &usize| {
            let mut crew = self.days[*day].crew.iter();
            crew.any(|node| self.remembers(*node, *day))
        };
        let last = (0..self.days.len()).rfind(is_remembered);
        last.map_or(0, |day| day + 1)
    }

    /// Whether each restored node has a peer that remembers it from after its image.
    pub(super) fn shows_all_restores(&self) -> bool {
        self.restored.iter().all(|(node, first)| {
            (*first..self.days.len()).any(|day| {
                let crew = &self.days[day].crew;
                crew.contains(node) && crew.iter().any(|peer| self.remembers(*peer, day))
            })
        })
    }

    /// Whether an absent node remembers a day that a present one has lost through its restore.
    pub(super) fn has_newer_absentee(&self, present: &Nodes) -> bool {
        let images = self.restored.iter();
        let lost = images.filter(|(node, _)| present.contains(*node));
        let Some(first) = lost.map(|(_, first)| *first).min() else {
            return false;
        };

        (first..self.days.len()).any(|day| {
            let mut absent = self.days[day].crew.difference(present);
            absent.any(|node| self.remembers(*node, day))
        })
    }
}
