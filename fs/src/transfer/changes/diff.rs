//! Turns the changes between two snapshots into the lines that a person reads.

use super::{Change, Pair, Scope, Which};
use crate::error::Result;
use crate::ops::FileSystem;
use crate::transfer::record::Path;
use crate::upkeep::check::Progress;
use cluster::BoxFuture;
use cluster::config::Snapshot;

/// One line of a comparison.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// A new name.
    Added(Path),
    /// A name that is gone.
    Removed(Path),
    /// An inode with other contents or attributes.
    Modified(Path),
    /// An inode with another name.
    Renamed(Path, Path),
    /// A name that may differ, because one side is damaged or a repair has changed it.
    Unreadable(Path),
}

impl Difference {
    /// The first path of the line.
    pub fn path(&self) -> &Path {
        let (Difference::Added(path)
        | Difference::Removed(path)
        | Difference::Modified(path)
        | Difference::Unreadable(path)
        | Difference::Renamed(path, _)) = self;
        path
    }
}

impl FileSystem {
    /// Compares two snapshots. The lines are in the order of their paths. Damage below the scope's
    /// directory becomes a line, and stops nothing.
    ///
    /// # Errors
    /// `NotFound` or `NotDirectory` if a snapshot lacks the scope's directory; `Stale` if it is
    /// deleted; those of the disk.
    pub fn diff<'a>(
        &'a self,
        from: &'a Snapshot,
        to: &'a Snapshot,
        scope: &'a Scope,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Vec<Difference>>> {
        Box::pin(async move {
            let mut lines = Vec::new();
            let mut pair = Pair::open(self, from, to, scope).await?;
            let changes = pair.changes(progress).await?;
            lines.extend(pair.unreadable_lines(&changes));

            for change in changes {
                if change.is_uncertain || change.is_lost && !change.names.to.is_empty() {
                    continue;
                }

                lines.extend(pair.lines_of(&change, scope));
            }

            lines.sort_by(|a, b| a.path().cmp(b.path()).then(b.cmp(a)));
            lines.dedup();
            Ok(lines)
        })
    }
}

impl Pair<'_> {
    /// The lines for one inode. An old name and a new one make a rename.
    fn lines_of(&self, change: &Change, scope: &Scope) -> Vec<Difference> {
        let paths_only_in = |side| {
            change
                .only_in(side)
                .map(move |name| self.sides[side].path(name))
        };
        let mut gone = paths_only_in(Which::From);
        let mut new = paths_only_in(Which::To);
        let mut lines = Vec::new();
        lines.extend(std::iter::from_fn(|| match (gone.next(), new.next()) {
            (Some(old), Some(new)) => Some(Difference::Renamed(old, new)),
            (old, new) => old.map(Difference::Removed).or(new.map(Difference::Added)),
        }));

        let path = change
            .names
            .to
            .first()
            .filter(|_| change.is_modified)
            .map(|name| self.sides.to.path(name));
        if change.is_modified && (path.is_some() || scope.only.is_none()) {
            lines.push(Difference::Modified(path.unwrap_or_default()));
        }
        lines
    }
}
