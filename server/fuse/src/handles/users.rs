//! The programs that run a file, and those that are about to open it.
//!
//! Invariant: an opener enters this table before it asks the other nodes, and leaves it only when
//! it has its handle or gives up. So of two openers on different nodes, one sees the other.

use crate::mount_state::{Fact, Mirrored, MountState};
use foldhash::HashMap;
use fuser::FileHandle;
use parking_lot::Mutex;
use std::collections::hash_map::Entry;
use std::sync::Arc;

/// What an open lets a program do with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Access {
    Reads,
    Runs,
    /// It can write, but cannot map the file.
    Writes,
    ReadsAndWrites,
}

/// A program that runs a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    /// The version of the data with which it has started.
    pub(crate) version: u64,
    pub(crate) process: u32,
}

impl Run {
    /// The version for a file that this mount changes. Its kernel allows that only beside a handle
    /// that runs nothing, such as that of a failed `execve`.
    pub(crate) const ANY_VERSION: u64 = u64::MAX;
}

#[derive(Debug)]
pub(crate) struct Users {
    /// By file and handle.
    running: Mutex<Mirrored<(u64, u64), Run>>,
    /// By file and access: the number of opens under way.
    opening: Mutex<HashMap<(u64, Access), usize>>,
}

/// An open that is under way.
#[derive(Debug)]
pub(crate) struct Opening<'a>(&'a Users, (u64, Access));

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.0.opening.lock().entry(self.1) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl Default for Users {
    fn default() -> Users {
        Users::new(&Arc::default())
    }
}

impl Users {
    pub(super) fn new(mount_state: &Arc<MountState>) -> Users {
        let fact = |(node, handle), Run { version, process }| Fact::Runs {
            node,
            handle,
            version,
            process,
        };
        Users {
            running: Mirrored::new(mount_state, fact).into(),
            opening: Mutex::default(),
        }
    }

    /// Returns `None` for a reader, which no other node needs to know.
    pub(crate) fn begin_open(&self, node: u64, access: Access) -> Option<Opening<'_>> {
        (access != Access::Reads).then(|| {
            *self.opening.lock().entry((node, access)).or_default() += 1;
            Opening(self, (node, access))
        })
    }

    /// Ask this before the tables of handles, which an opener enters next.
    pub(crate) fn is_opening(&self, node: u64, access: Access) -> bool {
        self.opening.lock().contains_key(&(node, access))
    }

    pub(crate) fn started(&self, node: u64, handle: FileHandle, run: Run) {
        self.running.lock().insert((node, handle.0), run);
    }

    /// Call this before this mount changes a file.
    pub(crate) fn allow_change(&self, node: u64) {
        let version = Run::ANY_VERSION;
        let mut running = self.running.lock();
        let runs = running.range((node, 0)..=(node, u64::MAX));
        let runs = Vec::from_iter(runs.map(|(key, run)| (*key, *run)));
        for (key, run) in runs {
            running.insert(key, Run { version, ..run });
        }
    }

    /// The programs that run a file, and have started before this version of it. Each comes with
    /// its handle and its process.
    pub(crate) fn running_before(&self, node: u64, version: u64) -> Vec<(FileHandle, u32)> {
        let running = self.running.lock();
        let runs = running.range((node, 0)..=(node, u64::MAX));
        runs.filter(|(_, run)| run.version < version)
            .map(|((_, handle), run)| (FileHandle(*handle), run.process))
            .collect()
    }

    pub(super) fn released(&self, node: u64, handle: FileHandle) {
        self.running.lock().remove(&(node, handle.0));
    }

    pub(crate) fn is_running(&self, node: u64) -> bool {
        let running = self.running.lock();
        running.range((node, 0)..=(node, u64::MAX)).next().is_some()
    }
}
