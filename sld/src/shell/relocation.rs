//! Decides which large overwrites *relocate*: their data goes to new blocks, and the old ones are
//! freed. A disk writes an overwrite twice, to its log and then to its place, but new blocks only
//! once.
//!
//! Invariant: relocation is only a shortcut. It takes no region from another node, never makes the
//! file system grow, and leaves the last free space alone.
//!
//! Excludes: the change of the file's tree, and the order of its writes (`fs`).

use super::disk::{DiskShared, PulsarDisk};
use super::lease::PATIENCE;
use super::placing::REST;
use super::search::Wanted;
use crate::api::{Content, Disk, Extent, FlushTarget, ObjectId, Operation, RUN_MAX, Use};
use cluster::config::Class;
use cluster::{BLOCK_SIZE, BlockNo, Config, Instant, MirrorId};
use lru::LruCache;
use std::num::NonZeroUsize;
use tokio::time::timeout;

/// A file's overwrites stay in place until it has got this much since its last `fsync`. The tree
/// and the frees would cost each commit of a synchronous log two further round trips.
const UNSYNCED_BYTES_MIN: usize = 4 << 20;
/// The new blocks must come in fragments of about this many: 256 KiB.
const FRAGMENT_BLOCKS: u32 = RUN_MAX / 4;
/// The maximum number of files in `Relocations`.
const FILES_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// A file that this node writes in large pieces.
#[derive(Default)]
struct File {
    /// The bytes of such pieces since its last `fsync`.
    unsynced_bytes: usize,
    /// The block after its last relocated ones.
    end: Option<BlockNo>,
}

/// What one disk remembers for its relocations.
pub(super) struct Relocations {
    files: LruCache<ObjectId, File>,
    /// Until this time, all overwrites stay in place.
    rests_until: Instant,
}

impl Default for Relocations {
    fn default() -> Self {
        Relocations {
            files: LruCache::sparse(FILES_MAX),
            rests_until: Instant(0),
        }
    }
}

impl Relocations {
    /// Counts the runs of data in an operation.
    pub(super) fn note_writes(&mut self, operation: &Operation) {
        for write in operation.writes.iter().filter(|write| write.len > 1) {
            if let Content::Data(data) = &write.content {
                let file = self.files.get_or_insert_mut(write.object, File::default);
                file.unsynced_bytes = file.unsynced_bytes.saturating_add(data.len());
            }
        }
    }

    /// Notes that a program waits for these targets.
    pub(super) fn note_flush(&mut self, targets: &[FlushTarget]) {
        for target in targets {
            if let FlushTarget::Object(object) | FlushTarget::Essentials(object) = target
                && let Some(file) = self.files.peek_mut(object)
            {
                file.unsynced_bytes = 0;
            }
        }
    }
}

impl DiskShared {
    /// See [`Disk::should_relocate`].
    pub(super) fn should_relocate(&self, object: ObjectId, old: &[Extent]) -> bool {
        let config = self.config();
        let mut mirrors = old.iter().map(|blocks| blocks.start.mirror);
        if self.has_older_copy() || mirrors.any(|mirror| self.may_seek(&config, mirror)) {
            return false;
        }

        let state = self.state.lock();
        // The tree could need a mirror that is out of reach, or waits for a repair.
        if state.allocator.has_away() || self.node.cluster.now() < state.relocations.rests_until {
            return false;
        }
        // In place, the new data can still replace the unwritten one in memory.
        if old.iter().any(|blocks| state.wb.touches(*blocks)) {
            return false;
        }

        let file = state.relocations.files.peek(&object);
        let earlier_bytes = file.map_or(0, |file| file.unsynced_bytes);
        let blocks: usize = old.iter().map(|blocks| blocks.len as usize).sum();
        // From a quarter of its limit on, the write-behind does not wait for an `fsync` anyway.
        let bytes_min = UNSYNCED_BYTES_MIN.min(self.node.options.dirty_bytes / 4);
        earlier_bytes.saturating_add(blocks * BLOCK_SIZE) > bytes_min
    }

    /// Whether a copy of a mirror may lie on an HDD, where each fragment would cost every later
    /// reader a seek.
    fn may_seek(&self, config: &Config, mirror: MirrorId) -> bool {
        if config.is_on_flash(mirror) {
            return false;
        }

        let info = config.mirrors.get(&mirror);
        let copies = info.into_iter().flat_map(|info| &info.members);
        let mut classes = copies.filter_map(|copy| config.classes.disks.get(&copy.disk));
        let trusts_guess = !self.node.options.doubts_rotation;
        classes.any(|known| known.class == Class::Hdd && (trusts_guess || !known.is_guess))
            || self.node.mirrors.scatter_pause(mirror).is_some()
    }
}

impl PulsarDisk {
    /// See [`Disk::alloc_to_relocate`].
    pub(super) async fn relocate(&self, object: ObjectId, old: BlockNo, count: u32) -> Vec<Extent> {
        let shared = &self.shared;
        let end = {
            let state = shared.state.lock();
            let file = state.relocations.files.peek(&object);
            file.and_then(|file| file.end)
        };

        let mut taken = Taken {
            disk: self,
            extents: Vec::new(),
        };
        let has_all = timeout(PATIENCE, taken.fill(end.unwrap_or(old), count)).await;

        // The guard comes after `taken`, so it ends before that gives its blocks back.
        let mut state = shared.state.lock();
        if has_all != Ok(true) {
            state.relocations.rests_until = shared.node.cluster.now() + REST;
            return Vec::new();
        }
        let files = &mut state.relocations.files;
        let file = files.get_or_insert_mut(object, File::default);
        file.end = taken.extents.last().map(|blocks| blocks.end());
        std::mem::take(&mut taken.extents)
    }
}

/// Allocated blocks. They go back if this is dropped, as it is when its caller is cancelled.
struct Taken<'a> {
    disk: &'a PulsarDisk,
    extents: Vec<Extent>,
}

impl Taken<'_> {
    /// Allocates `count` blocks from `near` on. Returns whether it has got all of them.
    async fn fill(&mut self, mut near: BlockNo, count: u32) -> bool {
        let shared = &self.disk.shared;
        // A file has two sets of blocks until the frees are durable.
        let space_min = (2 * shared.node.options.dirty_bytes / BLOCK_SIZE) as u64;
        let usage = shared.usage().await;
        if !usage.is_ok_and(|usage| usage.available() >= space_min) {
            return false;
        }

        let mut left = count;
        for _ in 0..=count / FRAGMENT_BLOCKS {
            let mut found = shared.try_alloc(Use::Data, Some(near), left);
            if found.is_none() {
                let wanted = Wanted::Blocks {
                    use_: Use::Data,
                    near: Some(near),
                    count: left,
                };
                found = shared.wish(wanted).await;
            }
            let Some(blocks) = found else {
                return false;
            };

            self.extents.push(blocks);
            if shared.may_seek(&shared.config(), blocks.start.mirror) {
                return false;
            }
            near = blocks.end();
            left -= blocks.len;
            if left == 0 {
                return true;
            }
        }
        false
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        for blocks in self.extents.drain(..) {
            self.disk.unalloc(blocks);
        }
    }
}
