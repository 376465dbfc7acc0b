//! Notes a file system of which this node has several connections to the kernel.
//!
//! The kernel takes such mounts for different file systems. So programs that share a mapping lose
//! each other's stores, and `mv` cannot see that its source is its target.
//!
//! Excludes: bind mounts and further mounts, which share the cache of their first mount.

use crate::mounts::{Mounts, Source};
use reports::status::{Problem, ProblemCode, Status};
use std::collections::BTreeMap;
use std::path::Path;

/// Adds one note for each such file system.
pub(crate) fn add_to(status: &mut Status, mounts: &Mounts) {
    let state = mounts.state.lock();
    let mut dirs_by_fs: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for mount in &status.mounts {
        let is_first = state
            .live
            .values()
            .any(|(first, _)| first.fs == mount.fs && first.dir == Path::new(&mount.dir));
        // Nobody writes to a snapshot.
        if is_first && Source::of(&mount.fs).snapshot.is_none() {
            dirs_by_fs.entry(&mount.fs).or_default().push(&mount.dir);
        }
    }

    for (fs, dirs) in dirs_by_fs {
        if dirs.len() > 1 {
            let what = format!(
                "file system {fs} has separate mounts on {}, so shared mappings and 'mv' can lose \
                 data across them",
                dirs.join(" and ")
            );
            let action = "if programs use the same files through these mounts, keep one, and mount \
                          the others again";
            status.notes.push(
                Problem::new(ProblemCode::MountedTwice, what, action)
                    .of_node(&status.node)
                    .of_fs(fs),
            );
        }
    }
}
