//! Creates missing copies, and drops those on leaving disks.

use super::layout;
use crate::config::areas::Free;
use crate::config::{Applied, Config, CopyMap, Drainee, Member, MemberState, Waste, refuse};
use crate::ids::{DiskId, Epoch, FsId, MirrorId, NodeId, REGION_BLOCKS};
use crate::{VecMap, VecSet};
use std::cmp::Reverse;

/// A copy to create.
pub(super) struct Wanted {
    pub mirror: MirrorId,
    pub disk: DiskId,
    pub base: u64,
}

impl Config {
    /// Whether `HealNeediestFirst` would create a copy.
    #[must_use]
    pub(super) fn can_heal(&self) -> bool {
        self.old_lacking()
            .any(|mirror| self.place(mirror).is_some())
    }

    /// Chooses the place for another copy of a mirror, on the node with the most free space.
    pub(super) fn place(&self, id: MirrorId) -> Option<Wanted> {
        let mirror = self.mirrors.get(&id)?;
        let taken: VecSet<NodeId> = mirror
            .members
            .iter()
            .filter(|m| self.stays(m.disk))
            .filter_map(|m| self.node_of(m.disk))
            .collect();
        let is_left = |disk| {
            self.disks
                .get(&disk)
                .is_some_and(|d| d.waste.iter().any(|area| area.mirror == id))
        };
        let has_copy = |disk| mirror.members.iter().any(|m| m.disk == disk) || is_left(disk);
        let free = layout::free_space(self);
        let free_space = |node: NodeId| {
            free.iter()
                .filter(|f| f.node == node)
                .map(|f| f.regions)
                .sum::<u64>()
        };
        let large = |f: &Free| f.regions * u64::from(REGION_BLOCKS) >= u64::from(mirror.blocks);
        let fits = free
            .iter()
            .filter(|f| large(f) && !taken.contains(&f.node) && !has_copy(f.disk));
        let best =
            fits.max_by_key(|f| (free_space(f.node), f.regions, std::cmp::Reverse(f.disk)))?;

        Some(Wanted {
            mirror: id,
            disk: best.disk,
            base: best.base,
        })
    }

    /// Creates missing copies, as space permits. Returns whether it created any. If so, the caller
    /// must start `epoch`.
    pub(in crate::config::legacy) fn heal(&mut self, epoch: Epoch) -> bool {
        self.heal_in_order(self.old_lacking().collect(), epoch)
    }

    /// The mirrors that lack copies, those that lack the most first.
    pub(in crate::config::legacy) fn neediest_first(&self) -> Vec<MirrorId> {
        let mut order: Vec<MirrorId> = self.old_lacking().collect();
        order.sort_by_key(|id| {
            Reverse(
                self.mirrors
                    .get(id)
                    .map(|mirror| (self.old_lacks(mirror), mirror.blocks)),
            )
        });
        order
    }

    pub(super) fn heal_in_order(&mut self, order: Vec<MirrorId>, epoch: Epoch) -> bool {
        if self.is_planned() {
            return false;
        }
        let mut made = false;
        for id in order {
            for _ in 0..self
                .mirrors
                .get(&id)
                .map_or(0, |mirror| self.old_lacks(mirror))
            {
                let Some(wanted) = self.place(id) else { break };
                self.add_copy(
                    wanted.mirror,
                    wanted.disk,
                    CopyMap::contiguous(wanted.base),
                    epoch,
                );
                made = true;
            }
        }
        made
    }

    pub(in crate::config::legacy) fn heal_all(&mut self, order: Vec<MirrorId>) {
        let next = self.epoch.next();
        if self.heal_in_order(order, next) {
            self.epoch = next;
        }
    }

    /// Creates copies elsewhere for all copies on the disks that have just begun to leave, or
    /// cancels that. The caller must discard the configuration after an error.
    pub(in crate::config::legacy) fn move_copies(
        &mut self,
        before: &Config,
        going: Drainee,
        leave: bool,
    ) -> Result<(), Applied> {
        let next = self.epoch.next();
        if leave {
            self.heal(next);
            let is_stuck = |copy: &Member| {
                before.covers(going, copy.disk) && !before.disks[&copy.disk].is_out()
            };
            if self
                .old_lacking()
                .any(|id| before.mirrors[&id].members.iter().any(is_stuck))
            {
                return Err(refuse("the other nodes have no room for its copies"));
            }
        } else {
            self.drop_surplus();
        }

        self.shed();
        if self.mirrors != before.mirrors {
            self.epoch = next;
        }
        Ok(())
    }

    /// Drops surplus copies: those beyond the required number, and duplicates on the same node.
    /// They are left over when a disk's removal is cancelled.
    pub(in crate::config::legacy) fn drop_surplus(&mut self) {
        let mut left = Vec::new();
        let ids: Vec<MirrorId> = self.mirrors.keys().copied().collect();
        for id in ids {
            let Some(mirror) = self.mirrors.get(&id) else {
                continue;
            };

            let wanted = self.wanted(mirror);
            let mut staying: Vec<&Member> = mirror
                .members
                .iter()
                .filter(|m| self.stays(m.disk))
                .collect();

            // Sort the most complete copies first. Among equals, the older member stays first.
            staying.sort_by_key(|m| match m.state {
                MemberState::InSync => (0, Reverse(self.epoch)),
                MemberState::Stale { since } | MemberState::Syncing { since } => {
                    (1, Reverse(since))
                }
            });

            let mut nodes = VecSet::new();
            let mut surplus = VecSet::new();
            for member in staying {
                if nodes.len() >= wanted || !nodes.insert(self.node_of(member.disk)) {
                    surplus.insert(member.disk);
                }
            }

            let Some(mirror) = self.mirrors.get_mut(&id) else {
                continue;
            };

            let blocks = mirror.blocks;
            let goes = mirror.members.iter().filter(|m| surplus.contains(&m.disk));
            left.extend(goes.flat_map(|copy| copy.waste(id, blocks)));
            mirror.members.retain(|m| !surplus.contains(&m.disk));
        }

        self.note_waste(left);
    }

    /// Removes copies from leaving disks where the mirror has enough others. A leaving disk that is
    /// then empty leaves the cluster.
    pub(in crate::config::legacy) fn shed(&mut self) {
        let staying: VecSet<DiskId> = self
            .disks
            .keys()
            .copied()
            .filter(|disk| self.stays(*disk))
            .collect();
        let out: VecSet<DiskId> = self
            .disks
            .iter()
            .filter(|(_, d)| d.is_out())
            .map(|(id, _)| *id)
            .collect();
        let wanted: VecMap<FsId, usize> = self
            .filesystems
            .iter()
            .map(|(id, fs)| (*id, usize::from(fs.copies)))
            .collect();
        let is_good = |m: &Member| m.state == MemberState::InSync && staying.contains(&m.disk);
        let good: Vec<usize> = self
            .mirrors
            .values()
            .map(|mirror| self.old_count(mirror, is_good))
            .collect();
        let mut left: Vec<(DiskId, Waste)> = Vec::new();

        for ((id, mirror), good) in self.mirrors.iter_mut().zip(good) {
            let wanted = wanted.get(&mirror.fs).copied().unwrap_or(0);
            // A copy on a disk that is out of service is useless if a current copy stays.
            let goes = |m: &Member| {
                !staying.contains(&m.disk) && (good >= wanted || good > 0 && out.contains(&m.disk))
            };
            let blocks = mirror.blocks;
            mirror.members.retain(|m| {
                if goes(m) {
                    left.extend(m.waste(*id, blocks));
                }
                !goes(m)
            });
        }

        self.note_waste(left);
        self.retire_empty();
    }
}
