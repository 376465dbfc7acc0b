//! Keeps new blocks out of the *excess* mirrors: the young ones that a file system no longer needs,
//! because most of its files are gone.
//!
//! One block keeps a whole mirror from going back to the pool, and an inode never moves. So the
//! writers return to the old mirrors, and the excess ones become empty as their files go.
//!
//! Invariant: an excess mirror only comes last. An operation that needs blocks still gets its
//! regions, so the file system loses no space, and the nodes need not agree on the set.
//!
//! Excludes: the choice of the mirrors (`cluster::planner`), and the count of the used blocks
//! (`shell::usage`).

use super::{Allocator, RegionId};
use cluster::{MirrorId, VecSet};

impl Allocator {
    /// Sets the excess mirrors. If there are new ones, returns the regions in all of them, which
    /// the node should give up. It may have leased some of those while the old mirrors were full.
    pub fn set_excess(&mut self, mirrors: VecSet<MirrorId>) -> Vec<RegionId> {
        let has_new = !mirrors.is_subset(&self.excess);
        self.excess = mirrors;

        let mut regions = self.regions();
        regions.retain(|(mirror, _)| has_new && self.is_excess(*mirror));
        regions
    }

    /// Whether new blocks should avoid a mirror.
    pub fn is_excess(&self, mirror: MirrorId) -> bool {
        self.excess.contains(&mirror)
    }

    /// A key that sorts the excess mirrors behind all others, and the oldest of them first.
    pub fn excess_rank(&self, mirror: MirrorId) -> Option<MirrorId> {
        self.is_excess(mirror).then_some(mirror)
    }
}
