//! Keeps a file's twins after its last descriptor with a write gate has closed. The next one can
//! then keep the kernel's pages, so a database with short connections does not start cold.
//!
//! Invariants:
//! - The kernel has got no page of a *retained* file since that close. So each page has the twin
//!   that it would have if the descriptor had stayed open.
//! - A file is retained only while the kernel knows its inode, which bounds the table.
//! - The twins of retained files leave first when the table is nearly full.
//!
//! Excludes: whether the pages are still current (`kernel`).

use super::{Mappable, Mappings};
use fuser::FileHandle;
use std::collections::hash_map::Entry;

impl Mappable {
    /// Whether the next descriptor needs nothing of this record.
    fn is_plain(&self) -> bool {
        self.is_twinned && !self.has_stores && !self.is_overdrawn && self.hole_bytes == 0
    }
}

impl Mappings {
    /// Call this in place of `released`, for a handle with a gate.
    pub(crate) fn released_gated(&self, node: u64, handle: FileHandle, generation: u64) {
        let mut mappable = self.mappable.lock();
        if let Entry::Occupied(open) = mappable.entry(node)
            && open.get().handles.keys().eq([&handle.0])
            && open.get().is_plain()
        {
            open.remove();
            self.retained.lock().insert(node, generation);
            return;
        }
        drop(mappable);
        self.released(node, handle);
    }

    /// The generation of a file, if it is retained.
    pub(crate) fn retained(&self, node: u64) -> Option<u64> {
        self.retained.lock().get(&node).copied()
    }

    /// Call this after `opened`, for a handle that uses the pages. Returns whether they all have
    /// twins. Otherwise the open must drop them.
    pub(crate) fn adopt_twins(&self, node: u64) -> bool {
        let mut mappable = self.mappable.lock();
        let was_retained = self.retained.lock().remove(&node).is_some();
        let adopt = |file: &mut Mappable| std::mem::replace(&mut file.is_twinned, true);
        mappable.get_mut(&node).is_some_and(adopt) || was_retained
    }

    /// Call this before an open file gets twins, so that those of closed files leave first.
    pub(super) fn make_space_for_twins(&self) {
        let any_retained = || self.retained.lock().keys().next().copied();
        while self.twins.are_nearly_full()
            && let Some(node) = any_retained()
        {
            self.end_retention(node);
        }
    }

    /// Drops the twins of a retained file.
    pub(crate) fn end_retention(&self, node: u64) {
        let was_retained = self.retained.lock().remove(&node).is_some();
        if was_retained {
            self.forget_if_unmapped(node);
        }
    }

    /// Returns whether the pages that the kernel is about to get need twins. If not, the others'
    /// twins are of no use any more.
    pub(super) fn wants_twins(&self, node: u64) -> bool {
        let mappable = self.mappable.lock();
        if mappable.contains_key(&node) {
            return true;
        }

        // No open may come between the two looks.
        let was_retained = self.retained.lock().remove(&node).is_some();
        drop(mappable);
        if was_retained {
            self.forget_if_unmapped(node);
        }
        false
    }
}
