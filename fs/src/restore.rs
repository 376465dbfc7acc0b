//! Makes a part of the live file system equal to a snapshot.
//!
//! - `plan` compares the snapshot with one of the present, and adds up the space that the restore
//!   needs. It changes nothing.
//! - `apply` carries the plan out, one file after the other. A failure concerns only its own file.
//! - `contents` finds the blocks of one file that differ, and those that the snapshot has lost.
//!
//! Invariants:
//! - A restore reaches inodes by their numbers, so it follows no link.
//! - It removes or replaces only the names that the snapshot of the present has.
//! - Names come before names go. What a failed file would have replaced stays.
//! - While the snapshot cannot read a directory, no file goes that may belong there.
//! - A restore can stop anywhere. The next one compares anew, so it needs no state.
//!
//! Excludes: the single changes, and their order on the disks (`ops::revive`,
//! `ops::data::point_back`).

mod apply;
mod contents;
mod plan;

pub use apply::Restored;
pub use plan::{Counts, Plan};

use crate::store::inode::Ino;
use cluster::config::LostRun;
use std::collections::BTreeSet;

/// What a restore must know besides its snapshot.
#[derive(Clone, Debug, Default)]
pub struct Means {
    /// Whether the snapshot of the present stays.
    pub keeps_present: bool,
    /// The removed directories that must not return. See [`crate::ops::DeadDirectories`].
    pub dead: BTreeSet<Ino>,
    /// The blocks that are known to be lost, in order. A restore reads no data to find others.
    pub lost: Vec<LostRun>,
}

#[cfg(test)]
mod tests;
