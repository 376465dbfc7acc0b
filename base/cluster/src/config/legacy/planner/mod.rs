//! The planners of the first releases, which ran inside the log.
//!
//! Invariant: the effect of these functions never changes. New policy belongs into
//! [`crate::planner`].

mod balance;
mod disk_balance;
mod grow;
mod heal;
mod layout;

use crate::VecSet;
use crate::config::{Config, Level, Member, MirrorInfo};
use crate::ids::MirrorId;

impl Config {
    /// Whether only today's planner adds and drops copies.
    fn is_planned(&self) -> bool {
        self.level >= Level::PLANNER
    }

    /// Whether a mirror can have two copies on one node.
    fn has_siblings(&self) -> bool {
        self.level >= Level::SHRINKING
    }

    /// The number of disks in the pool, and their average number of regions.
    fn average_disk(&self) -> (u64, u64) {
        self.average_disk_in(None)
    }

    /// Counts the selected copies of a mirror. Siblings count as one.
    fn old_count(&self, mirror: &MirrorInfo, counts: impl Fn(&Member) -> bool) -> usize {
        let copies = mirror.members.iter().filter(|copy| counts(copy));
        if !self.has_siblings() {
            return copies.count();
        }
        VecSet::from_iter(copies.map(|copy| self.node_of(copy.disk))).len()
    }

    /// The number of copies that a mirror lacks.
    fn old_lacks(&self, mirror: &MirrorInfo) -> usize {
        let staying = self.old_count(mirror, |copy| self.stays(copy.disk));
        self.wanted(mirror).saturating_sub(staying)
    }

    /// The mirrors that lack copies.
    pub(super) fn old_lacking(&self) -> impl Iterator<Item = MirrorId> + '_ {
        let is_stranded = |mirror| self.level >= Level::SECTORS && self.is_stranded(mirror);
        self.mirrors
            .iter()
            .filter(move |(_, mirror)| self.old_lacks(mirror) > 0 && !is_stranded(mirror))
            .map(|(id, _)| *id)
    }
}
