//! A node returns from the other side of a split.
//!
//! Its disks have used the same epochs and places for other contents, so no resync could trust
//! their versions. Their copies become waste, and the planner makes new ones.
//!
//! Invariant: the last current copy of a mirror stays. That mirror reverts, and gets a repair.

use super::{Applied, Config, Member, MemberState, refuse};
use crate::VecSet;
use crate::ids::{DiskId, Epoch, MirrorId, NodeId};
use serde::{Deserialize, Serialize};

/// The versions of blocks have no space for a higher epoch.
pub(crate) const EPOCH_MAX: Epoch = Epoch((1 << 24) - 1);

/// The highest numbers on a node's disks. The cluster continues above them, so that nothing on
/// these disks looks newer than its own state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedNumbers {
    /// The last epoch.
    pub epoch: Epoch,
    /// The number of growths and trims.
    pub revisions: u32,
    /// The id of the next mirror.
    pub next_mirror: u32,
}

impl UsedNumbers {
    /// The numbers of a configuration.
    #[must_use]
    pub fn of(config: &Config) -> UsedNumbers {
        UsedNumbers {
            epoch: config.epoch,
            revisions: u32::try_from(config.revisions.count).unwrap_or(u32::MAX),
            next_mirror: config.next.mirror,
        }
    }
}

impl Config {
    pub(super) fn node_rejoin(
        &mut self,
        id: NodeId,
        memory: u32,
        used: UsedNumbers,
    ) -> Result<Applied, Applied> {
        if used.epoch >= EPOCH_MAX {
            let name = self.node_name(id);
            return Err(refuse(format!("{name} cannot rejoin this cluster")));
        }
        let Some(node) = self.nodes.get_mut(&id) else {
            return Err(refuse(format!("there is no node {id}")));
        };
        if node.memory == memory {
            // The node repeats its request until it has the configuration.
            return Ok(Applied::Ok);
        }
        node.memory = memory;

        // The lineage on its disks would otherwise count as a forgotten time, whose copies win.
        node.recovered = node.recovered.max(used.epoch);
        node.changed = self.epoch.max(used.epoch).next();
        self.continue_above(used);

        let own = self.disks.iter().filter(|(_, disk)| disk.node == id);
        let disks: VecSet<DiskId> = own.map(|(disk, _)| *disk).collect();
        self.kept_copies.give_up_on(&disks);
        for disk in &disks {
            self.clear_free_space(*disk);
        }
        for mirror in Vec::from_iter(self.mirrors.keys().copied()) {
            self.give_up_copies(mirror, &disks);
        }
        self.epoch = self.epoch.next();
        Ok(Applied::Ok)
    }

    pub(super) fn continue_above(&mut self, used: UsedNumbers) {
        self.epoch = self.epoch.max(used.epoch);
        self.revisions.count = self.revisions.count.max(used.revisions.into());
        self.next.mirror = self.next.mirror.max(used.next_mirror);
    }

    fn give_up_copies(&mut self, mirror: MirrorId, disks: &VecSet<DiskId>) {
        let Some(info) = self.mirrors.get_mut(&mirror) else {
            return;
        };
        let is_own = |copy: &Member| disks.contains(&copy.disk);
        let works = |copy: &Member| self.disks.get(&copy.disk).is_some_and(|d| !d.is_out());
        let copies = info.members.iter();
        let current = copies.filter(|copy| copy.state == MemberState::InSync);
        let best = current.max_by_key(|copy| (works(copy), !is_own(copy)));
        let kept = best.filter(|copy| is_own(copy)).map(|copy| copy.disk);

        let mut waste = Vec::new();
        let blocks = info.blocks;
        let must_go = |copy: &mut Member| is_own(copy) && Some(copy.disk) != kept;
        for copy in info.members.extract_if(.., must_go) {
            waste.extend(copy.waste(mirror, blocks));
        }
        self.note_waste(waste);

        if let Some(disk) = kept {
            self.promote(mirror, disk);
        }
    }
}
