//! Evens out how full the disks of each node are, so that a new disk gets a share of the existing
//! data.
//!
//! During such a move a mirror has *siblings*: two copies on one node, which count as one.
//!
//! Invariant: each move lowers the sum of used² / size over all disks, so the moves end.
//!
//! Excludes: when a move starts or ends (`balance`).

use super::heal::Wanted;
use super::layout;
use crate::VecMap;
use crate::config::{Config, Member, MemberState, REGION};
use crate::ids::{DiskId, MirrorId};
use std::cmp::Reverse;

/// The share of a full disk. Shares are integers, because all nodes must compute the same.
const FULL: u128 = 1 << 64;
/// Gaps below this share are not worth a move.
const GAP: u128 = FULL / 16;

/// For each disk: the blocks that its copies take, and its size.
pub(super) struct Fills(VecMap<DiskId, (u64, u64)>);

impl Fills {
    /// The share of a disk that its copies take.
    pub(super) fn of(&self, disk: DiskId) -> u128 {
        self.share(disk, self.0.get(&disk).map_or(0, |(used, _)| *used))
    }

    fn share(&self, disk: DiskId, blocks: u64) -> u128 {
        u128::from(blocks) * FULL
            / u128::from(self.0.get(&disk).map_or(1, |(_, size)| *size).max(1))
    }
}

impl Config {
    pub(super) fn fills(&self) -> Fills {
        let mut fills: VecMap<DiskId, (u64, u64)> = self
            .disks
            .iter()
            .map(|(id, disk)| (*id, (0, disk.blocks)))
            .collect();
        for mirror in self.mirrors.values() {
            for copy in &mirror.members {
                fills
                    .entry(copy.disk)
                    .and_modify(|(used, _)| *used += u64::from(mirror.blocks));
            }
        }

        Fills(fills)
    }

    /// Chooses a sibling for a copy of a pooled file system: the largest one that the two most
    /// uneven disks allow.
    pub(super) fn move_within_node(&self) -> Option<Wanted> {
        if !self.has_siblings() {
            return None;
        }

        let fills = self.fills();
        let free = layout::free_space(self);
        let mut moves = Vec::new();
        for (id, mirror) in self
            .mirrors
            .iter()
            .filter(|(_, mirror)| self.limit_of(mirror.fs).is_some())
        {
            let blocks = u64::from(mirror.blocks);
            for from in mirror.members.iter().map(|copy| copy.disk) {
                let node = self.node_of(from);
                for to in free
                    .iter()
                    .filter(|piece| Some(piece.node) == node && piece.regions * REGION >= blocks)
                {
                    let gap = fills.of(from).saturating_sub(fills.of(to.disk));
                    if gap >= GAP + fills.share(from, blocks) + fills.share(to.disk, blocks) {
                        moves.push((
                            (gap, blocks, Reverse(to.regions)),
                            Wanted {
                                mirror: *id,
                                disk: to.disk,
                                base: to.base,
                            },
                        ));
                    }
                }
            }
        }

        moves
            .into_iter()
            .max_by_key(|(worth, _)| *worth)
            .map(|(_, wanted)| wanted)
    }

    /// If a mirror has siblings: the incomplete one, or else the unreachable one, or else the one
    /// on the fuller disk.
    pub(super) fn worse_sibling(&self, id: MirrorId) -> Option<&Member> {
        let mirror = self.mirrors.get(&id).filter(|_| self.has_siblings())?;
        let staying = || mirror.members.iter().filter(|copy| self.stays(copy.disk));
        let is_sibling = |copy: &&Member| {
            staying()
                .filter(|other| self.node_of(other.disk) == self.node_of(copy.disk))
                .count()
                > 1
        };
        let fills = self.fills();

        staying().filter(is_sibling).min_by_key(|copy| {
            // Both disks count the copy now. Half of it marks the point from which a move pays.
            let fill = fills.of(copy.disk) - fills.share(copy.disk, u64::from(mirror.blocks / 2));
            (
                copy.state == MemberState::InSync,
                self.serves(copy.disk),
                Reverse(fill),
            )
        })
    }
}
