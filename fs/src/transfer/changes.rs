//! Finds the inodes whose names or contents differ between two snapshots.
//!
//! The disks list the inodes that have changed after the older snapshot point. Parent records give
//! their names, and archives their changed blocks. A crash can change a name without its inode, so
//! the changed leaves of directories count too.
//!
//! This file has the results of a comparison. `side` reads one snapshot, `pair` finds the inodes to
//! compare, `compare` compares one of them, and `pieces` its bytes. `diff` turns the results into
//! lines for a person.
//!
//! Invariant: what cannot be read counts neither as unchanged nor as absent. `damage` has the
//! rules for that.

mod compare;
mod damage;
mod diff;
mod pair;
mod pieces;
mod side;

use super::record::Path;
use super::{OWN_DIRECTORY, step};
use crate::error::{FsError, Result};
use crate::store::inode::{Ino, Inode};
use bytes::Bytes;
use cluster::config::Snapshot;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};

pub use damage::{Keeping, Precautions};
pub use diff::Difference;
pub(super) use pair::Pair;
pub(super) use pieces::{Piece, Version, data_bytes};
pub(super) use side::{Located, Side};

/// Stands for the top directory, which can be another inode in each snapshot.
pub(super) const TOP: Ino = Ino(step::TOP);

/// The part of a file system that a comparison covers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// The top directory. All paths begin there.
    pub dir: Path,
    /// The only name in it that counts, if not all do.
    pub only: Option<Bytes>,
}

impl Scope {
    pub(super) fn admits(&self, name: &[u8]) -> bool {
        self.only
            .as_ref()
            .map_or(name != OWN_DIRECTORY.as_bytes(), |only| only == name)
    }

    /// The path of the directory, or of the only name that counts.
    pub fn path(&self) -> Path {
        match &self.only {
            Some(name) => self.dir.join(name),
            None => self.dir.clone(),
        }
    }

    /// Fails unless a snapshot shows all of this part. Otherwise the files that it does not cover
    /// would look like new or removed ones.
    pub(crate) fn require_in(&self, snapshot: &Snapshot) -> Result<()> {
        if snapshot.scope.has_path(&self.path().0) {
            Ok(())
        } else {
            Err(FsError::Invalid("the snapshot covers other directories"))
        }
    }
}

/// One of the two snapshots of a comparison. Either can be the older one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Which {
    From,
    To,
}

impl Which {
    const BOTH: [Which; 2] = [Which::From, Which::To];

    fn other(self) -> Which {
        match self {
            Which::From => Which::To,
            Which::To => Which::From,
        }
    }
}

/// A value for each snapshot of a comparison.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Both<T> {
    pub(super) from: T,
    pub(super) to: T,
}

impl<T> Both<T> {
    fn iter(&self) -> impl Iterator<Item = &T> {
        [&self.from, &self.to].into_iter()
    }
}

impl<T> Index<Which> for Both<T> {
    type Output = T;

    fn index(&self, which: Which) -> &T {
        match which {
            Which::From => &self.from,
            Which::To => &self.to,
        }
    }
}

impl<T> IndexMut<Which> for Both<T> {
    fn index_mut(&mut self, which: Which) -> &mut T {
        match which {
            Which::From => &mut self.from,
            Which::To => &mut self.to,
        }
    }
}

/// A name within the scope. It stays the same when a directory above it moves.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    pub(super) dir: Ino,
    pub(super) name: Bytes,
}

/// An inode that differs.
#[derive(Debug, Default)]
pub(super) struct Change {
    pub(super) ino: Ino,
    pub(super) names: Both<Vec<Name>>,
    pub(super) pieces: Vec<Piece>,
    /// Whether more than its names and the time of its last change differ.
    is_modified: bool,
    /// Whether the target needs it anew, so that all its names go and come.
    pub(super) is_whole: bool,
    /// Whether the target must then keep its own version, because that may be the last good one.
    pub(super) keeps_old: bool,
    /// Whether a snapshot has its name, but cannot read the inode.
    pub(super) is_lost: bool,
    /// Whether damage or a repair hides how the two versions differ.
    is_uncertain: bool,
}

impl Change {
    /// The names that only one snapshot has.
    pub(super) fn only_in(&self, side: Which) -> impl Iterator<Item = &Name> {
        let others =
            BTreeSet::from_iter(self.names[side.other()].iter().filter(|_| !self.is_whole));
        self.names[side]
            .iter()
            .filter(move |name| !others.contains(name))
    }

    /// Whether the target must make it.
    pub(super) fn is_new(&self) -> bool {
        self.is_whole || self.names.from.is_empty()
    }
}

/// The inodes that a comparison has looked at, each with its change if it has one.
type Judged = BTreeMap<Ino, Option<Change>>;

/// An inode without a tree, or a directory within its inode, has no other blocks to compare.
fn is_flat(inode: &Inode) -> bool {
    inode
        .root()
        .map_or(true, |root| inode.is_directory() && root.level() == 0)
}
