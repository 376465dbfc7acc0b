//! Keeps structures and data in separate mirrors, if the file system has chosen that. The planner
//! can then put the structures on flash, although an inode never leaves its mirror.
//!
//! Invariant: a use gets blocks in the mirrors of the other one only while it *spills*. Only a
//! search that has exhausted the use's own mirrors begins a spill.
//!
//! Excludes: the disks of the mirrors (`cluster::planner`), and the end of a spill (the shell).

use super::Allocator;
use crate::api::Use;
use cluster::{MirrorId, VecSet};

#[derive(Clone, Debug, Default)]
pub(super) struct Apart {
    /// The mirrors for structures. With `None`, each mirror serves all uses.
    structures: Option<VecSet<MirrorId>>,
    spilling: VecSet<Use>,
}

impl Allocator {
    /// Sets the mirrors for structures. With `None`, each mirror serves all uses.
    pub fn set_structures(&mut self, mirrors: Option<VecSet<MirrorId>>) {
        self.apart.structures = mirrors;
    }

    /// Whether a mirror is the right place for a use.
    pub fn belongs_in(&self, use_: Use, mirror: MirrorId) -> bool {
        let structures = self.apart.structures.as_ref();
        structures.is_none_or(|mirrors| mirrors.contains(&mirror) == (use_ == Use::Meta))
    }

    /// Whether a use may get blocks in a mirror now.
    pub(super) fn admits(&self, use_: Use, mirror: MirrorId) -> bool {
        self.belongs_in(use_, mirror) || self.apart.spilling.contains(&use_)
    }

    /// Opens all mirrors to a use.
    pub fn spill(&mut self, use_: Use) {
        self.apart.spilling.insert(use_);
    }

    /// Whether all mirrors are open to some use.
    pub fn is_spilling(&self) -> bool {
        !self.apart.spilling.is_empty()
    }

    /// Confines each use to its own mirrors again.
    pub fn end_spills(&mut self) {
        self.apart.spilling.clear();
    }

    /// Whether a use would get a block, once the uses share their regions.
    pub fn has_any_for(&self, use_: Use) -> bool {
        let mut regions = self.regions.iter();
        regions.any(|(id, region)| self.is_usable(*id, region) && self.admits(use_, id.0))
    }

    /// The homes that a use belongs in.
    pub(super) fn homes_of(&self, use_: Use) -> impl Iterator<Item = MirrorId> {
        let homes = self.homes.iter().copied();
        homes.filter(move |home| self.belongs_in(use_, *home))
    }

    /// The mirror in which a use should first ask for a region. A file's first block wants to be
    /// near its inode, which may lie in a mirror without data.
    pub fn mirror_near(&self, use_: Use, near: MirrorId) -> Option<MirrorId> {
        if self.belongs_in(use_, near) {
            return Some(near);
        }
        self.homes_of(use_).next()
    }
}
