//! The processes that may store into the kernel's pages of a file.
//!
//! The write-back of a page does not name these processes. But the kernel reads the page in the
//! name of the thread that first touches it.
//!
//! Invariants:
//! - A process stays until it is gone, or until the handle of its mapping is released.
//! - A file has at most `PER_FILE_MAX` entries.
//! - The mount state mirrors the table.
//!
//! Excludes: processes that touch only pages that others have read in.

use crate::caller::Thread;
use crate::mount_state::{Fact, Mirrored, MountState};
use lru::LruCache;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;

const PER_FILE_MAX: usize = 1024;
/// Maximum number of threads whose next page faults need no look at `/proc`.
const THREADS_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// A process that has read pages through a handle that allows stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mapper {
    /// The kernel's number of the file.
    pub(super) node: u64,
    pub(super) handle: u64,
    pub(super) process: u32,
}

impl Mapper {
    pub(super) fn fact(self) -> Fact {
        let Mapper {
            node,
            handle,
            process,
        } = self;
        Fact::Mapper {
            node,
            handle,
            process,
        }
    }
}

#[derive(Debug)]
pub(super) struct Mappers {
    /// With each: how often this node had been declared dead when the process came.
    all: BTreeMap<Mapper, u64>,
    /// By file: see [`Fact::Stamp`].
    pub(super) stamps: Mirrored<u64, (i64, u32)>,
    /// By file: the last death of this node after which the stamp was checked, and whether the file
    /// still had it.
    pub(super) verdicts: BTreeMap<u64, (u64, bool)>,
    /// Handles and threads.
    seen: LruCache<(u64, u32), ()>,
    mount_state: Arc<MountState>,
}

impl Mappers {
    pub(super) fn new(mount_state: Arc<MountState>) -> Mappers {
        let stamps = Mirrored::new(&mount_state, |node, changed| Fact::Stamp { node, changed });
        Mappers {
            all: BTreeMap::new(),
            stamps,
            verdicts: BTreeMap::new(),
            seen: LruCache::new(THREADS_MAX),
            mount_state,
        }
    }

    /// Whether a thread reads pages through a handle for the first time.
    pub(super) fn is_new(&mut self, handle: u64, thread: Thread) -> bool {
        self.seen.put((handle, thread.0), ()).is_none()
    }

    pub(super) fn add(&mut self, mapper: Mapper, deaths: u64) {
        if self.of(mapper.node).count() < PER_FILE_MAX {
            self.all.entry(mapper).or_insert(deaths);
            self.mount_state.note(mapper.fact());
        }
    }

    pub(super) fn remove(&mut self, mapper: Mapper) {
        self.all.remove(&mapper);
        self.mount_state.erase(mapper.fact());
        if self.of(mapper.node).next().is_none() {
            self.stamps.remove(&mapper.node);
            self.verdicts.remove(&mapper.node);
        }
    }

    /// The mappers of a file, each with its number from `add`.
    pub(super) fn of(&self, node: u64) -> impl Iterator<Item = (Mapper, u64)> {
        let first = Mapper {
            node,
            handle: 0,
            process: 0,
        };
        let last = Mapper {
            node,
            handle: u64::MAX,
            process: u32::MAX,
        };
        self.all
            .range(first..=last)
            .map(|(mapper, deaths)| (*mapper, *deaths))
    }

    pub(super) fn all(&self) -> Vec<Mapper> {
        self.all.keys().copied().collect()
    }

    pub(super) fn released(&mut self, node: u64, handle: u64) {
        if self.all.is_empty() {
            return;
        }

        let ended: Vec<Mapper> = self
            .of(node)
            .map(|(mapper, _)| mapper)
            .filter(|mapper| mapper.handle == handle)
            .collect();
        for mapper in ended {
            self.remove(mapper);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappers_end_with_their_handle() {
        let mount_state = Arc::new(MountState::create().unwrap());
        let mut mappers = Mappers::new(mount_state.clone());
        let other = Mapper {
            node: 8,
            handle: 1,
            process: 1,
        };

        for process in 0..2 * PER_FILE_MAX as u32 {
            mappers.add(
                Mapper {
                    node: 7,
                    handle: 2,
                    process,
                },
                0,
            )
        }

        for deaths in [3, 4] {
            mappers.add(other, deaths);
        }
        assert_eq!(
            (mappers.of(7).count(), mappers.of(8).collect()),
            (PER_FILE_MAX, vec![(other, 3)])
        );

        mappers.released(7, 2);
        assert_eq!(
            (mappers.all(), mount_state.facts()),
            (vec![other], vec![other.fact()])
        );
    }
}
