//! Tells which directories are old enough for the record of a write. Pure.
//!
//! Such a record has only the numbers of its directories, and a later directory can reuse one.
//! Generations are times of birth, but each by the clock of its own maker.
//!
//! Invariant: a directory in which a writer has made a name is old enough for all later records of
//! that writer, whatever the clocks say.

use cluster::{NodeId, VecMap};
use fs::Time;
use fs::feed::{Change, File};

/// For each writer, the highest generation among the directories in which it has made names.
#[derive(Debug, Default)]
pub(super) struct Births(VecMap<NodeId, u64>);

impl Births {
    /// Takes the next change of a writer.
    pub(super) fn note(&mut self, writer: NodeId, change: &Change) {
        let generation = match change {
            Change::Create { at, .. } | Change::Link { at, .. } => at.dir.generation,
            Change::Move { to, .. } => to.dir.generation,
            Change::Exchange { from, to, .. } => from.dir.generation.max(to.dir.generation),
            Change::Delete { .. }
            | Change::Modify { .. }
            | Change::Attrib { .. }
            | Change::Close { .. } => return,
        };
        let highest = self.0.entry(writer).or_default();
        *highest = generation.max(*highest);
    }

    /// The highest generation that is old enough for a writer's present change of a file. `changed`
    /// is the time of that change by this node's clock.
    pub(super) fn latest(&self, writer: NodeId, file: File, changed: Time) -> u64 {
        let named = self.0.get(&writer).copied().unwrap_or_default();
        named.max(file.generation).max(changed.as_nanos())
    }
}
