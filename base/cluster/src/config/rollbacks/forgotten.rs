//! A disk returns from a time that the cluster has forgotten.
//!
//! A restored node and one that has missed the same time take the configuration back. A third node
//! then reports a split. If that node has lost its Raft state, only the configuration on its disks
//! still shows which copies were current in that time.
//!
//! Invariant: within one lineage, a node's last recovered epoch never falls. So no crash looks like
//! a forgotten time.

use super::{FIRST_EPOCH, HeldCopy};
use crate::config::{Config, Member, UsedNumbers};
use crate::ids::{DiskId, Epoch, MirrorId, NodeId};
use crate::planted::{self, Bug};
use crate::{VecMap, VecSet};
use serde::{Deserialize, Serialize};

/// A changed map counts as this many further mirrors, which every release takes for a growth. It
/// exceeds the real growth between a recovery's comparison and its command.
const GROWTH_MARGIN: u32 = 4096;

/// The state of the cluster at the end of a forgotten time, as one disk knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForgottenTime {
    /// The node that had the disk, or its successor.
    node: NodeId,
    /// The last epoch that the node recovered.
    recovered: Epoch,
    used: UsedNumbers,
    /// The copies that were current, for each mirror that has other current copies today.
    current: VecMap<MirrorId, VecSet<DiskId>>,
}

impl Config {
    /// Compares the configuration that a disk carries with this one, which must be current.
    #[must_use]
    pub fn forgotten_time(&self, disk: DiskId, carried: &Config) -> Option<ForgottenTime> {
        if carried.cluster != self.cluster {
            return None;
        }

        let mut node = carried.node_of(disk)?;
        let recovered = carried.nodes.get(&node)?.recovered;
        if !self.nodes.contains_key(&node) {
            node = self.node_of(disk)?;
        }
        if recovered <= self.nodes.get(&node)?.recovered {
            return None;
        }

        let mut current = VecMap::new();
        for &mirror in carried.mirrors.keys() {
            let then = self.current_in(carried, mirror);
            if then != VecSet::from_iter(self.in_sync_disks(mirror)) {
                current.insert(mirror, then);
            }
        }

        let mut used = UsedNumbers::of(carried);
        if self.has_other_maps_than(carried) && !planted::is(Bug::IgnoresForgottenMaps) {
            used.next_mirror = used.next_mirror.max(self.next.mirror + GROWTH_MARGIN);
        }
        Some(ForgottenTime {
            node,
            recovered,
            used,
            current,
        })
    }

    /// Whether a trim or a refill tells the mirrors of two lineages apart. Files may then point
    /// into regions that only the forgotten time had, just as after its growth by new mirrors.
    fn has_other_maps_than(&self, other: &Config) -> bool {
        let has_moved = |ours: &Member, theirs: &Member| {
            let is_same_copy = ours.disk == theirs.disk && ours.map.id() == theirs.map.id();
            is_same_copy && ours.map != theirs.map
        };
        self.mirrors.iter().any(|(id, ours)| {
            other.mirrors.get(id).is_some_and(|theirs| {
                let differs = |copy| theirs.members.iter().any(|then| has_moved(copy, then));
                ours.backed() != theirs.backed() || ours.members.iter().any(differs)
            })
        })
    }

    /// Today's copies of a mirror that are current in another configuration too.
    fn current_in(&self, other: &Config, mirror: MirrorId) -> VecSet<DiskId> {
        let id = |config: &Config, disk: DiskId| {
            let mut copies = config.members_of(mirror).iter();
            let map = &copies.find(|copy| copy.disk == disk)?.map;
            let places = planted::is(Bug::KnowsCopiesByMaps).then(|| map.clone());
            Some((map.id(), places))
        };
        let disks = other.in_sync_disks(mirror).into_iter();
        disks
            .filter(|disk| id(self, *disk) == id(other, *disk))
            .collect()
    }

    /// Protects the writes of a forgotten time. The caller must begin the next epoch.
    pub(super) fn note_forgotten(&mut self, disk: DiskId, time: &ForgottenTime) {
        // Files may point into mirrors that only the forgotten time had.
        if time.used.next_mirror > self.next.mirror {
            for mirror in Vec::from_iter(self.mirrors.keys().copied()) {
                self.note_rolled_back(mirror);
            }
        }
        self.continue_above(time.used);
        self.clear_free_space(disk);

        if let Some(node) = self.nodes.get_mut(&time.node) {
            node.recovered = node.recovered.max(time.recovered);
            node.changed = self.epoch.next();
        }
        for (&mirror, current) in &time.current {
            self.prefer_copies(mirror, current);
            if current.contains(&disk) {
                self.hold_if_stale(mirror, disk);
            }
        }
    }

    /// A copy that was current in both lineages has all writes, and so updates the others.
    fn prefer_copies(&mut self, mirror: MirrorId, current: &VecSet<DiskId>) {
        let in_sync = self.in_sync_disks(mirror);
        if !in_sync.iter().any(|disk| current.contains(disk)) {
            self.note_rolled_back(mirror);
            return;
        }

        for disk in in_sync {
            if !current.contains(&disk) {
                self.outdate(mirror, disk, FIRST_EPOCH);
            }
        }
    }

    fn hold_if_stale(&mut self, mirror: MirrorId, disk: DiskId) {
        let is_stale = !self.in_sync_disks(mirror).contains(&disk);
        if is_stale && self.rollbacks.is_filled(mirror, disk) {
            self.note_rival(mirror, disk, None);
            self.outdate(mirror, disk, FIRST_EPOCH);
            self.rollbacks.held.insert((mirror, disk), HeldCopy::Ahead);
            self.note_rolled_back(mirror);
        }
    }
}
