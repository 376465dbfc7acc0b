//! Looks at the directories of the served mounts, for the status.
//!
//! - A mount can be gone from its directory, while open files or a container keep its connection.
//! - A mount can hide files. A program that starts before a mount writes into the directory below
//!   it, and later nobody sees those files.
//!
//! A copy of the parent mount has no mounts inside, so a path in it leads to the directory below.
//!
//! Invariant: the search enters only local file systems. So it waits for no server, and never for
//! this daemon.

use crate::mounts::restore::binds;
use linux::Device;
use linux::mounts::{self, Mounted};
use reports::status::MountInfo;
use rustix::fs::{CWD, Dir, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

/// How long the status waits for the search. Even a local disk can hang.
const SEARCH_TIME_MAX: Duration = Duration::from_millis(500);
/// The maximum number of directories that one mount names.
const DIRECTORIES_MAX: usize = 10;
/// A tree with more entries counts as one with files.
const ENTRIES_MAX: usize = 100;

/// Gives each mount the directories in which it or one of its binds hides files. Leaves out the
/// mounts that are gone from their directories.
pub(crate) async fn add_to(served: &mut Vec<MountInfo>) {
    // A search that hangs keeps this lock, so that it costs only one thread.
    static ONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    if served.is_empty() {
        return;
    }

    let dirs = Vec::from_iter(served.iter().map(|mount| mount.dir.clone()));
    let searching = async {
        let one = ONE.lock().await;
        let run = move || {
            let _one = one;
            search(&dirs)
        };
        tokio::task::spawn_blocking(run).await
    };
    if let Ok(Ok(found)) = tokio::time::timeout(SEARCH_TIME_MAX, searching).await {
        for (mount, dirs) in std::mem::take(served).into_iter().zip(found) {
            if let Some(hides_files_in) = dirs {
                // A new mount may have taken the place of one that is gone.
                served.retain(|older| (&older.fs, &older.dir) != (&mount.fs, &mount.dir));
                served.push(MountInfo {
                    hides_files_in,
                    ..mount
                });
            }
        }
    }
}

/// Returns a list for each of these directories that still has a mount.
fn search(dirs: &[String]) -> Vec<Option<Vec<String>>> {
    let table = mounts::all().unwrap_or_default();
    let mut search = Search {
        table: &table,
        copies: BTreeMap::new(),
    };

    let mut found = Vec::new();
    for dir in dirs {
        let own = mounts::visible(table.clone(), Path::new(dir)).filter(Mounted::is_pulsar);
        found.push(match own {
            Some(own) => Some(search.hidden_by(own.device)),
            None => is_in_any_namespace(Path::new(dir)).then(Vec::new),
        });
    }
    found
}

/// After a failed look, the mount stays in the report.
fn is_in_any_namespace(dir: &Path) -> bool {
    let Ok(namespaces) = binds::namespaces() else {
        return true;
    };
    let mut all = namespaces.iter().flat_map(|namespace| &namespace.mounts);
    all.any(|mount| mount.is_pulsar() && mount.dir == dir)
}

struct Search<'a> {
    table: &'a [Mounted],
    /// The copy of each parent mount, by its id. Hundreds of binds can have the same parent.
    copies: BTreeMap<u32, Option<OwnedFd>>,
}

impl Search<'_> {
    /// The directories in which the mounts of a device hide files.
    fn hidden_by(&mut self, device: Device) -> Vec<String> {
        let table = self.table;
        table
            .iter()
            .filter(|mount| mount.device == device && self.hides_files(mount))
            .map(|mount| mount.dir.display().to_string())
            .take(DIRECTORIES_MAX)
            .collect()
    }

    fn hides_files(&mut self, mount: &Mounted) -> bool {
        let Some(parent) = mounts::local_parent(self.table, &mount.dir) else {
            return false;
        };
        let Ok(path) = mount.dir.strip_prefix(&parent.dir) else {
            return false;
        };

        let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let copy = self
            .copies
            .entry(parent.ids.0)
            .or_insert_with(|| open_tree(CWD, &parent.dir, how).ok());
        copy.as_ref()
            .is_some_and(|copy| has_files(copy, path).unwrap_or(false))
    }
}

/// Whether a tree has anything but directories. Docker and systemd create empty ones for binds.
fn has_files(mount: &OwnedFd, top: &Path) -> rustix::io::Result<bool> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME | OFlags::CLOEXEC;
    let inside = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let mut unvisited = vec![top.to_owned()];
    let mut entries = 0;
    while let Some(dir) = unvisited.pop() {
        let opened = match openat2(mount, &dir, flags, Mode::empty(), inside) {
            Err(Errno::NOTDIR | Errno::LOOP) if dir != top => return Ok(true),
            opened => opened?,
        };
        for entry in Dir::new(opened)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." {
                unvisited.push(dir.join(name));
                entries += 1;
            }
            if entries > ENTRIES_MAX {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
