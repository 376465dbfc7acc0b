//! Owns what a mount knows of shared mappings (`mmap`).
//!
//! The kernel reports no `mmap`. So a file counts as mapped while it has a handle that can read and
//! write. For such a file, `page_twins` finds the bytes that programs have changed in a page, and
//! `foreign_changes` finds out whether another node has changed the file too.
//!
//! Invariant: only [`Mappings`] reaches these tables. Each keeps its own lock, and the tables of
//! the handles and of the retained files are locked last, in that order.
//!
//! Excludes: the steps that wait for the file system or the kernel (`requests::data::mmap`), and
//! the processes whose pages a loss or a kill refuses (`loss_guard`).

mod fingerprints;
mod foreign_changes;
mod page_twins;
mod retention;

pub(crate) use foreign_changes::Revocations;
pub(crate) use page_twins::Began;

use crate::handles;
use crate::kernel::cached::{Data, KernelCache};
use crate::mount_state::{Fact, MountState};
use cluster::Epoch;
use foldhash::HashMap;
use foreign_changes::{Baseline, Foreign, ForeignChanges};
use fs::Attributes;
use fs::ops::data::{FileData, Payload, Twin};
use fuser::FileHandle;
use page_twins::Twins;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;

/// The shared mappings of one mount. `node` is always the kernel's number of a file.
#[derive(Debug)]
pub(crate) struct Mappings {
    mappable: Mutex<HashMap<u64, Mappable>>,
    /// The generation of each file that `retention` keeps.
    retained: Mutex<HashMap<u64, u64>>,
    mount_state: Arc<MountState>,
    twins: Twins,
    foreign_changes: ForeignChanges,
    /// Whether the mount refuses the pages that would have to wait, because the daemon stops.
    refuses_writeback: watch::Sender<bool>,
}

/// A file that programs can map for writing.
#[derive(Debug, Default)]
struct Mappable {
    /// The handles that allow it, each with the time of its open.
    handles: BTreeMap<u64, Instant>,
    /// Each page has got a twin. The pages from before a direct handle's open have none.
    is_twinned: bool,
    /// No handle was opened after this epoch.
    opened_in: Epoch,
    /// The kernel has written a page back, and no program has synced the file since.
    has_stores: bool,
    /// Its stores have exceeded a quota, or have taken the reserve.
    is_overdrawn: bool,
    /// The mount has refused a page fault for that reason.
    has_refused_fault: bool,
    /// See [`Mappings::hole_bytes`].
    hole_bytes: u32,
}

// The files that programs can map.
impl Mappings {
    pub(crate) fn new(mount_state: Arc<MountState>) -> Mappings {
        Mappings {
            mappable: Mutex::default(),
            retained: Mutex::default(),
            twins: Twins::new(),
            foreign_changes: ForeignChanges::new(mount_state.clone()),
            mount_state,
            refuses_writeback: watch::Sender::default(),
        }
    }

    pub(crate) fn opened(&self, node: u64, handle: FileHandle, epoch: impl FnOnce() -> Epoch) {
        if handles::reads_and_writes(handle) {
            let epoch = epoch();
            let mut mappable = self.mappable.lock();
            let file = mappable.entry(node).or_default();
            file.opened_in = file.opened_in.max(epoch);
            file.handles.insert(handle.0, Instant::now());
        }
    }

    pub(crate) fn released(&self, node: u64, handle: FileHandle) {
        if handles::reads_and_writes(handle)
            && let Entry::Occupied(mut open) = self.mappable.lock().entry(node)
        {
            open.get_mut().handles.remove(&handle.0);
            if open.get().handles.is_empty() && open.remove().has_stores {
                self.mount_state.erase(Fact::Stored { node });
            }
        }
    }

    /// Whether an `mmap` can drop all pages of a file.
    pub(crate) fn has_direct_handle(&self, node: u64) -> bool {
        // The bit of a gate is the highest one, so these handles come first.
        let mappable = self.mappable.lock();
        let first = mappable
            .get(&node)
            .and_then(|file| file.handles.keys().next());
        first.is_some_and(|handle| handles::maps_past_pages(FileHandle(*handle)))
    }

    /// When the newest handle was opened that allows shared mappings, of those up to a time.
    pub(crate) fn last_open(&self, node: u64, until: Instant) -> Option<Instant> {
        let mappable = self.mappable.lock();
        let times = mappable.get(&node)?.handles.values();
        times.filter(|opened| **opened <= until).max().copied()
    }

    /// See [`sld::FileUse::opened_in`].
    pub(crate) fn opened_in(&self, node: u64) -> Option<Epoch> {
        self.mappable.lock().get(&node).map(|file| file.opened_in)
    }

    /// Whether a file has stores that programs have neither synced nor unmapped, as far as the
    /// kernel has written them back.
    pub(crate) fn has_stores(&self, node: u64) -> bool {
        self.mappable
            .lock()
            .get(&node)
            .is_some_and(|file| file.has_stores)
    }

    pub(crate) fn set_stores(&self, node: u64, has_stores: bool) {
        if let Some(file) = self.mappable.lock().get_mut(&node)
            && std::mem::replace(&mut file.has_stores, has_stores) != has_stores
        {
            if has_stores {
                self.mount_state.note(Fact::Stored { node });
            } else {
                self.mount_state.erase(Fact::Stored { node });
            }
        }
    }

    pub(crate) fn is_overdrawn(&self, node: u64) -> bool {
        self.mappable
            .lock()
            .get(&node)
            .is_some_and(|file| file.is_overdrawn)
    }

    pub(crate) fn overdraw(&self, node: u64) {
        if let Some(file) = self.mappable.lock().get_mut(&node) {
            file.is_overdrawn = true;
        }
    }

    /// Returns true only for a file's first refused page fault.
    pub(crate) fn refuse_fault(&self, node: u64) -> bool {
        let mut mappable = self.mappable.lock();
        let file = mappable.get_mut(&node);
        file.is_some_and(|file| !std::mem::replace(&mut file.has_refused_fault, true))
    }

    /// About how much space a file's unwritten stores may need: the holes that the kernel has got,
    /// without those that it has written back.
    pub(crate) fn hole_bytes(&self, node: u64) -> u32 {
        let mappable = self.mappable.lock();
        mappable.get(&node).map_or(0, |file| file.hole_bytes)
    }

    pub(crate) fn add_holes(&self, node: u64, bytes: u32) {
        if let Some(file) = self.mappable.lock().get_mut(&node) {
            file.hole_bytes = file.hole_bytes.saturating_add(bytes);
        }
    }

    pub(crate) fn remove_holes(&self, node: u64, bytes: u32) {
        if let Some(file) = self.mappable.lock().get_mut(&node) {
            file.hole_bytes = file.hole_bytes.saturating_sub(bytes);
        }
    }

    /// Whether programs may write to a file through a mapping.
    pub(crate) fn may_be_mapped(&self, node: u64) -> bool {
        self.mappable.lock().contains_key(&node)
    }

    /// All such files.
    pub(crate) fn mappable_files(&self) -> Vec<u64> {
        self.mappable.lock().keys().copied().collect()
    }

    /// Drops all records of a file, if programs can no longer map it for writing.
    pub(crate) fn forget_if_unmapped(&self, node: u64) {
        let may_be_mapped = || self.may_be_mapped(node);
        let has_use = || {
            let mappable = self.mappable.lock();
            mappable.contains_key(&node) || self.retained(node).is_some()
        };
        self.twins.forget(node, has_use);
        self.foreign_changes.forget(node, may_be_mapped);
    }

    /// The twins for the next daemon. Their write-backs must be durable.
    pub(crate) fn save_twins(&self) -> Vec<((u64, u64), Twin)> {
        let mut twins = self.twins.save();
        twins.retain(|((node, _), _)| self.retained(*node).is_none());
        twins
    }

    pub(crate) fn restore_twins(&self, saved: Vec<((u64, u64), Twin)>) {
        self.twins.restore(saved);
    }

    /// Takes over the files that the previous daemon has watched, after their handles.
    pub(crate) fn restore_watched(&self, facts: &[Fact], cache: &KernelCache) {
        for &fact in facts {
            match fact {
                Fact::Stored { node } if self.may_be_mapped(node) => self.set_stores(node, true),
                // A daemon that does not know this fact has closed the file.
                Fact::Stored { .. } => self.mount_state.erase(fact),
                _ => {}
            }
        }

        // A foreign change overtakes a program's stores even if a purge has taken their pages.
        let is_at_risk = |node| self.has_stores(node) || self.may_have_dirty_pages(node, cache);
        self.foreign_changes.restore(facts, is_at_risk);
    }
}

// The contents of the kernel's pages.
impl Mappings {
    /// Call this when a read, a write or an `fsync` begins.
    pub(crate) fn begin(&self) -> Began {
        self.twins.begin()
    }

    /// Whether the kernel may have pages with data that only it knows.
    pub(crate) fn may_have_dirty_pages(&self, node: u64, cache: &KernelCache) -> bool {
        self.may_be_mapped(node) && cache.may_map_pages(node)
    }

    pub(crate) fn has_twins(&self, node: u64) -> bool {
        self.twins.has(node) && self.retained(node).is_none()
    }

    /// The kernel is about to get `length` bytes of pages: `data`, and zeros beyond it.
    pub(crate) fn filled(
        &self,
        began: Began,
        node: u64,
        offset: u64,
        length: u64,
        data: &FileData,
        cache: &KernelCache,
    ) {
        if !self.wants_twins(node) {
            return;
        }
        self.make_space_for_twins();
        let fill = || self.twins.got(began, node, offset, length, data.clone());
        if cache.is_asked(node) {
            self.twins
                .keeping_marks(node, offset..offset + length, fill);
        } else {
            fill();
        }
    }

    /// Adds to a write-back what its pages held before, so that only the changed bytes are written.
    pub(crate) fn add_twins(&self, node: u64, offset: u64, length: u64, pages: Payload) -> Payload {
        let twins = self.twins.of(node, offset, length);
        let fingerprints = self.twins.fingerprints(node, offset, length);
        pages.with_twins(twins).with_fingerprints(fingerprints)
    }

    /// The file has the first `length` bytes of a write-back.
    pub(crate) fn written_back(
        &self,
        began: Began,
        node: u64,
        offset: u64,
        length: u64,
        pages: &Payload,
    ) {
        if self.may_be_mapped(node) {
            self.make_space_for_twins();
            self.twins.written(began, node, offset, length, pages);
            self.remove_holes(node, length as u32);
        }
    }

    /// A buffered write has put its first `length` bytes into the kernel's pages.
    pub(crate) fn copied(&self, began: Began, node: u64, offset: u64, length: u64, data: &Payload) {
        self.make_space_for_twins();
        self.twins.copied(began, node, offset, length, data);
    }

    /// This mount has zeroed a range of a file, and the kernel does the same in its pages.
    pub(crate) fn zeroed(&self, node: u64, bytes: Range<u64>) {
        self.twins.zero(node, bytes.start, bytes.end);
    }

    /// This mount has set a file's size.
    pub(crate) fn resized(&self, node: u64, size: u64) {
        self.twins.resized(node, size);
    }

    /// The kernel is about to get a file's size, which another node may have lowered.
    pub(crate) fn size_sent(&self, node: u64, sent: Data) {
        self.twins.truncate(node, sent);
    }

    /// The write-backs from before `began` are durable.
    pub(crate) fn synced(&self, began: Began, node: u64) {
        self.twins.durable(began, node);
    }

    /// The disk has lost data of a file.
    pub(crate) fn lost(&self, node: u64) {
        self.twins.lose(node);
    }

    /// The file system has reverted.
    pub(crate) fn reverted(&self) {
        self.twins.forget_versions();
    }

    /// From now on, the pages that would have to wait count as a loss.
    pub(crate) fn refuse_writeback(&self) {
        self.refuses_writeback.send_replace(true);
    }

    /// Becomes true with `refuse_writeback`.
    pub(crate) fn writeback_refusal(&self) -> watch::Receiver<bool> {
        self.refuses_writeback.subscribe()
    }
}

// The changes by other nodes and mounts.
impl Mappings {
    /// From now on others may change a file; `None`: any file.
    pub(crate) fn revoked(&self, node: Option<u64>) {
        self.twins.share(node);
        self.foreign_changes.revoke(node);
    }

    /// Watches a file from now on, if programs can map it. Returns whether `compare` must follow.
    pub(crate) fn watch(&self, node: u64) -> bool {
        let may_be_mapped = || self.may_be_mapped(node);
        self.foreign_changes
            .watch(node, Baseline::Fresh, may_be_mapped)
    }

    pub(crate) fn watches(&self, node: u64) -> bool {
        self.foreign_changes.watches(node)
    }

    /// Call this before loading the attributes for `compare`.
    pub(crate) fn revocations(&self) -> Revocations {
        self.foreign_changes.revocations()
    }

    /// Looks for a foreign change in a file's attributes.
    pub(crate) fn compare(&self, before: Revocations, found: &Attributes) {
        self.foreign_changes.compare(before, found);
    }

    /// Returns true once after a foreign change, when the kernel has lost all older pages.
    pub(crate) fn settle(&self, node: u64, cache: &KernelCache) -> bool {
        let has_pages_before = |version| cache.has_pages_before(node, version);
        self.foreign_changes.settle(node, has_pages_before)
    }

    /// This node was declared dead.
    pub(crate) fn begin_absence(&self, node: u64) {
        self.foreign_changes.begin_absence(node);
    }

    /// Whether `compare` has found a foreign change since then.
    pub(crate) fn has_missed_change(&self, node: u64) -> bool {
        self.foreign_changes.has_missed_change(node)
    }

    /// See [`fs::ops::data::Terms::is_contested`]. The caller holds the file's token.
    pub(crate) fn is_contested(&self, found: &Attributes, pages: &Payload) -> bool {
        match self.foreign_changes.compare(self.revocations(), found) {
            None | Some(Foreign::Never) => false,
            Some(Foreign::Recently(_)) => true,
            // Before Linux 6.16, a write-back can outlast the purge of its page.
            Some(Foreign::Formerly) => !pages.has_untracked_page(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handles::Handles;
    use crate::kernel::cached::Answer;
    use std::time::Duration;

    /// The purge writes them back, but another node's open must not return before that.
    #[test]
    fn pages_stay_dirty_during_their_purge() {
        let cache = KernelCache::new(Arc::default());
        let found = Answer {
            looked_up: true,
            version: Some(1),
            ..Answer::default()
        };
        cache.record(cache.begin(), 7, found, Duration::ZERO);
        let mappings = Mappings::new(Arc::default());
        let handle = Handles::default().open(7, true, nix::libc::O_RDWR);
        mappings.opened(7, handle, Epoch::default);
        cache.record_pages(cache.begin(), 7, 1, 1);

        cache.purge_with(7, || assert!(mappings.may_have_dirty_pages(7, &cache)));
        assert!(!mappings.may_have_dirty_pages(7, &cache));
    }

    #[test]
    fn read_write_handles_allow_shared_mappings() {
        let handles = Handles::default();
        let mappings = Mappings::new(Arc::default());
        let writer = handles.open(7, true, nix::libc::O_WRONLY);
        let both = handles.open(7, true, nix::libc::O_RDWR);
        mappings.opened(7, writer, Epoch::default);
        mappings.opened(7, both, Epoch::default);
        assert!(mappings.may_be_mapped(7) && !mappings.may_be_mapped(8));

        mappings.released(7, both);
        assert!(!mappings.may_be_mapped(7));
        mappings.released(7, writer);
    }
}
