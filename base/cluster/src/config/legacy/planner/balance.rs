//! Evens out the free space of the nodes. Otherwise the space of a new node would find no partner
//! for second copies.
//!
//! A move has two steps: a mirror gets a further copy, and then drops the one on its fullest node.
//! Once the nodes are even, copies move in the same way between the disks of each node
//! (`disk_balance`).
//!
//! Invariants:
//! - Each step waits until all copies in the cluster are in sync. So no mirror ever has fewer
//!   copies than it should.
//! - Each move narrows the gap between two nodes, or keeps all these gaps and evens out two disks.
//!   So the balancing ends.

use super::heal::Wanted;
use crate::config::{Config, CopyMap, Member, MemberState};
use crate::ids::{MirrorId, REGION_BLOCKS};

/// Gaps below this part of an average disk are not worth a move.
const GAP_PARTS: u64 = 8;

enum Step {
    Add(Wanted),
    Drop(MirrorId),
}

impl Config {
    pub(in crate::config::legacy) fn balance(&mut self) {
        match self.next_step() {
            Some(Step::Add(wanted)) => self.add_copy(
                wanted.mirror,
                wanted.disk,
                CopyMap::contiguous(wanted.base),
                self.epoch.next(),
            ),
            Some(Step::Drop(mirror)) => self.drop_worst_copy(mirror),
            None => return,
        }
        self.epoch = self.epoch.next();
    }

    fn next_step(&self) -> Option<Step> {
        let pool = (!self.is_planned() && self.is_at_rest()).then_some(&self.pool)?;
        if let Some(mirror) = self
            .mirrors
            .keys()
            .find(|mirror| self.has_surplus(**mirror))
        {
            return Some(Step::Drop(*mirror));
        }

        if pool.is_stopped || self.is_zeroing() || self.old_lacking().next().is_some() {
            return None;
        }

        let free_space = self.space_of_nodes();
        let gap = self.average_disk().1 / GAP_PARTS;
        let space_at = |disk| free_space.get(&self.node_of(disk)?).copied();
        let mut moves = Vec::new();
        for (id, mirror) in self
            .mirrors
            .iter()
            .filter(|(_, mirror)| pool.limits.contains_key(&mirror.fs))
        {
            let least = mirror
                .members
                .iter()
                .filter_map(|copy| space_at(copy.disk))
                .min()?;
            let needed = least + 2 * u64::from(mirror.blocks / REGION_BLOCKS) + gap;
            let has_copy = |node| {
                mirror
                    .members
                    .iter()
                    .any(|copy| self.node_of(copy.disk) == Some(node))
            };

            if free_space
                .iter()
                .any(|(node, free_space)| *free_space >= needed && !has_copy(*node))
            {
                moves.push((least, std::cmp::Reverse(needed), *id));
            }
        }

        moves.sort_unstable();
        moves
            .into_iter()
            .find_map(|(_, needed, id)| {
                self.place(id)
                    .filter(|to| space_at(to.disk) >= Some(needed.0))
            })
            .or_else(|| self.move_within_node())
            .map(Step::Add)
    }

    pub(super) fn has_surplus(&self, id: MirrorId) -> bool {
        self.mirrors.get(&id).is_some_and(|mirror| {
            let stays = |copy: &Member| self.stays(copy.disk);
            mirror.members.iter().filter(|copy| stays(copy)).count()
                > self.old_count(mirror, stays).min(self.wanted(mirror))
        })
    }

    /// Drops one of two copies on the same node if there are such, so that the mirror keeps all its
    /// nodes.
    pub(super) fn drop_worst_copy(&mut self, id: MirrorId) {
        let worst = self
            .worse_sibling(id)
            .or_else(|| self.worst_copy(id))
            .cloned();
        let Some(worst) = worst else { return };
        let Some(mirror) = self.mirrors.get_mut(&id) else {
            return;
        };

        mirror.members.retain(|copy| copy.disk != worst.disk);
        let left = worst.waste(id, mirror.blocks);
        self.note_waste(left);
    }

    /// An incomplete copy, or else an unreachable one, or else the one on the fullest node.
    fn worst_copy(&self, id: MirrorId) -> Option<&Member> {
        let mut free_space = self.space_of_nodes();
        for disk in self.disks.values() {
            *free_space.entry(disk.node).or_default() += disk
                .waste
                .iter()
                .map(|area| u64::from(area.blocks / REGION_BLOCKS))
                .sum::<u64>();
        }

        let worth = |copy: &&Member| {
            (
                copy.state == MemberState::InSync,
                self.serves(copy.disk),
                self.node_of(copy.disk)
                    .and_then(|node| free_space.get(&node)),
            )
        };

        let copies = self
            .mirrors
            .get(&id)
            .into_iter()
            .flat_map(|mirror| &mirror.members);
        copies
            .filter(|copy| self.stays(copy.disk))
            .min_by_key(worth)
    }
}
