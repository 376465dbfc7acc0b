//! The pool: all space of the disks that no mirror has. A pooled file system takes mirrors from it as it fills.
//!
//! Invariants:
//! - A pooled file system never has more space than its limit, rounded up to a region.
//! - It can grow while nodes are down. Copies on those nodes begin as stale.
//!
//! Excludes: when to grow (`sld` asks when it finds no free region), moving copies (`balance`), shrinking (`release`).

use super::{Applied, Config, DiskHealth, Drainee, FsInfo, refuse};
use crate::ids::{DiskId, Epoch, FsId, MirrorId, NodeId, REGION_BLOCKS};
use crate::layout::{self, Free, Planned};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const REGION: u64 = REGION_BLOCKS as u64;
/// A new mirror has at least this part of an average disk. Smaller ones would make the configuration large.
const PARTS_MAX: u64 = 256;
/// A new mirror has at most this part. Larger ones would keep much unused space from other file systems.
const PARTS_MIN: u64 = 16;

/// The settings of the pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The pooled file systems, with their limits in blocks. All others keep their size.
    pub limits: BTreeMap<FsId, Option<u64>>,
    /// Whether an administrator has stopped the balancing.
    pub is_stopped: bool,
}

/// The nodes and disks that stay in the cluster, but must hold no copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drains {
    /// A drained node uses none of its disks, not even those that it gets later.
    pub nodes: BTreeSet<NodeId>,
    /// The disks that an administrator has drained one by one.
    pub disks: BTreeSet<DiskId>,
}

/// See [`super::Command::Pool`]. Add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolCommand {
    /// These nodes know the pool. It exists from now on, unless the cluster has other nodes.
    Enable(BTreeSet<NodeId>),
    /// Creates a pooled file system.
    Create {
        /// Its name, which must not be in use.
        name: String,
        /// Its random identity.
        uuid: [u8; 16],
        /// The number of copies of each block.
        copies: u8,
        /// Its limit in blocks.
        limit: Option<u64>,
    },
    /// Gives a file system more mirrors, in a new epoch. Ignored unless it has this many, because several nodes may ask at once.
    Extend(FsId, u32),
    /// Sets a file system's limit in blocks, and makes it a pooled one.
    SetLimit(FsId, Option<u64>),
    /// Sets a file system's number of copies.
    SetCopies(FsId, u8),
    /// Renames a file system.
    Rename(FsId, String),
    /// Starts or ends the move of one copy.
    Balance,
    /// Stops the balancing after the current move, or continues it.
    StopBalance(bool),
    /// These nodes know this command and those below. The cluster accepts them from now on, unless it has other nodes.
    EnableShrinking(BTreeSet<NodeId>),
    /// Gives empty mirrors back to the pool. Begins a new epoch even without mirrors, which ends the nodes' promises.
    Release {
        /// The epoch for which all nodes have promised not to use the mirrors. Any other epoch ignores the command.
        epoch: Epoch,
        /// The mirrors. The command skips those that are not [`Config::releasable`].
        mirrors: BTreeSet<MirrorId>,
    },
    /// Moves all copies off a node or a disk, which stays in the cluster. `false` lets it take copies again.
    Drain(Drainee, bool),
    /// These nodes know this command and those below. See [`Config::has_safeguards`]. Refused if the cluster has other nodes.
    EnableSafeguards(BTreeSet<NodeId>),
    /// A repair that began in this epoch has ended. The mirrors that had reverted by then are no longer suspect.
    Repaired(FsId, Epoch),
    /// An administrator has acknowledged that mirrors have reverted, up to this epoch.
    Acknowledge(Epoch),
}

/// The number of regions that fit if each needs `copies` different nodes.
fn capacity(room: &BTreeMap<NodeId, u64>, copies: usize) -> u64 {
    let mut room: Vec<u64> = room.values().copied().collect();
    room.sort_unstable_by_key(|regions| Reverse(*regions));
    // Each of the largest nodes holds at most one copy, so the others must hold the rest.
    (0..copies).map(|largest| room.iter().skip(largest).sum::<u64>() / (copies - largest) as u64).min().unwrap_or(0)
}

impl Config {
    /// Whether all nodes know how to release mirrors, to drain, and to balance the disks of a node.
    #[must_use]
    pub fn can_shrink(&self) -> bool {
        self.drains.is_some()
    }

    /// Whether new mirrors may use a disk, now or when it is back.
    fn is_pooled(&self, disk: DiskId) -> bool {
        self.stays(disk) && self.disks.get(&disk).is_some_and(|disk| disk.health != DiskHealth::Failed)
    }

    /// The free regions of each node that has disks.
    pub(super) fn room_of_nodes(&self) -> BTreeMap<NodeId, u64> {
        let mut room = BTreeMap::new();
        for free in layout::free_space_on(self, |disk| self.is_pooled(disk)) {
            *room.entry(free.node).or_default() += free.regions;
        }
        room
    }

    /// The number of disks in the pool, and their average number of regions.
    pub(super) fn average_disk(&self) -> (u64, u64) {
        let sizes = self.disks.iter().filter(|(id, _)| self.is_pooled(**id)).map(|(_, disk)| disk.blocks / REGION);
        let count = sizes.clone().count().max(1) as u64;
        (count, sizes.sum::<u64>() / count)
    }

    /// The number of blocks that a file system has now.
    #[must_use]
    pub fn size_of(&self, fs: FsId) -> u64 {
        self.mirrors.values().filter(|mirror| mirror.fs == fs).map(|mirror| u64::from(mirror.blocks)).sum()
    }

    /// The limit of a file system in blocks. The outer `None` means that it is not pooled.
    #[must_use]
    pub fn limit_of(&self, fs: FsId) -> Option<Option<u64>> {
        self.pool.as_ref()?.limits.get(&fs).copied()
    }

    /// The number of blocks that a file system can still take from the pool.
    #[must_use]
    pub fn room_for(&self, fs: FsId) -> u64 {
        let (Some(allowed), Some(info)) = (self.allowed_regions(fs), self.filesystems.get(&fs)) else { return 0 };
        let room = self.room_of_nodes();
        // A cluster that has lost too many disks keeps working, with fewer copies.
        allowed.min(capacity(&room, usize::from(info.copies).min(room.len()))) * REGION
    }

    /// The number of further regions that the limit of a pooled file system allows.
    pub(super) fn allowed_regions(&self, fs: FsId) -> Option<u64> {
        Some(self.limit_of(fs)?.unwrap_or(u64::MAX).saturating_sub(self.size_of(fs)).div_ceil(REGION))
    }

    /// The number of mirrors by which a file system of this many blocks grows, and the number of regions in each.
    pub(super) fn extension(&self, blocks: u64) -> (u64, u64) {
        let (disks, average) = self.average_disk();
        (disks, (blocks / REGION / disks).clamp(average / PARTS_MAX, average / PARTS_MIN).clamp(1, layout::AREA_REGIONS_MAX))
    }

    pub(super) fn apply_to_pool(&mut self, command: &PoolCommand) -> Result<Applied, Applied> {
        let mut changed = self.clone();
        let applied = changed.change_pool(command)?;
        *self = changed;
        Ok(applied)
    }

    fn change_pool(&mut self, command: &PoolCommand) -> Result<Applied, Applied> {
        match command {
            PoolCommand::Enable(nodes) if self.nodes.keys().eq(nodes) => {
                self.returns = nodes.iter().map(|node| (*node, self.up_since(*node))).collect();
                self.pool.get_or_insert_default();
            }
            _ if self.pool.is_none() => return Err(refuse("not all nodes have reported a version with the pool yet")),
            PoolCommand::Enable(_) => {}
            PoolCommand::Create { name, uuid, copies, limit } => {
                self.check_fs_name(name)?;
                layout::plan(self, *copies, Some(1)).map_err(refuse)?;
                let fs = FsId(self.next.fs);
                self.next.fs += 1;
                self.filesystems.insert(
                    fs,
                    FsInfo { name: name.clone(), uuid: *uuid, copies: *copies, mirrors: Vec::new(), formatted: false },
                );
                self.pool.get_or_insert_default().limits.insert(fs, *limit);
                return self.extend(fs).map(|()| Applied::Fs(fs));
            }
            PoolCommand::Extend(fs, known) => {
                if self.filesystem(*fs)?.mirrors.len() == *known as usize {
                    self.extend(*fs)?;
                }
            }
            PoolCommand::SetLimit(fs, limit) => {
                let (size, name) = (self.size_of(*fs), &self.filesystem(*fs)?.name);
                if limit.is_some_and(|limit| limit.div_ceil(REGION) < size / REGION) {
                    return Err(refuse(format!(
                        "{name} has taken {} MiB from the pool, and cannot shrink; choose at least that",
                        size / 256
                    )));
                }
                self.pool.get_or_insert_default().limits.insert(*fs, *limit);
            }
            PoolCommand::SetCopies(fs, copies) => self.set_copies(*fs, *copies)?,
            PoolCommand::Rename(fs, name) => {
                self.check_fs_name(name)?;
                self.filesystem(*fs)?.name.clone_from(name);
            }
            PoolCommand::Balance => self.balance(),
            PoolCommand::StopBalance(stop) => self.pool.get_or_insert_default().is_stopped = *stop,
            PoolCommand::EnableShrinking(nodes) if self.nodes.keys().eq(nodes) => _ = self.drains.get_or_insert_default(),
            _ if !self.can_shrink() => return Err(refuse("not all nodes have reported a version that can trim and drain yet")),
            PoolCommand::EnableShrinking(_) => {}
            PoolCommand::Release { epoch, mirrors } => self.release(*epoch, mirrors),
            PoolCommand::Drain(drainee, drain) => self.drain(*drainee, *drain)?,
            PoolCommand::EnableSafeguards(nodes) if self.nodes.keys().eq(nodes) => self.enable_safeguards(),
            _ if !self.has_safeguards() => return Err(refuse("not all nodes have reported a version with the safeguards yet")),
            PoolCommand::EnableSafeguards(_) => {}
            PoolCommand::Repaired(fs, began) => self.note_repaired(*fs, *began),
            PoolCommand::Acknowledge(upto) => self.note_acknowledged(*upto),
        }
        Ok(Applied::Ok)
    }

    fn filesystem(&mut self, fs: FsId) -> Result<&mut FsInfo, Applied> {
        self.filesystems.get_mut(&fs).ok_or_else(|| refuse(format!("there is no file system {fs}")))
    }

    /// Adds as many mirrors as there are disks, so that all disks share the work. This doubles a small file system.
    pub(super) fn extend(&mut self, fs: FsId) -> Result<(), Applied> {
        let (next, before) = (self.epoch.next(), self.size_of(fs));
        let (disks, regions) = self.extension(before);
        self.heal_all(self.neediest_first());
        let copies = usize::from(self.filesystem(fs)?.copies);
        for left in (1..=disks).rev() {
            let Some(planned) = self.plan_mirror(copies, regions.min((self.room_for(fs) / REGION).div_ceil(left))) else { break };
            let added = self.add_mirrors(fs, vec![planned]);
            self.filesystem(fs)?.mirrors.extend(added);
        }
        self.epoch = next;
        if self.size_of(fs) > before { Ok(()) } else { Err(refuse("the pool has no room for this file system")) }
    }

    /// Places a mirror of up to `regions` on the nodes with the most room, running ones first.
    fn plan_mirror(&self, copies: usize, regions: u64) -> Option<Planned> {
        let (room, mut nodes) = (self.room_of_nodes(), BTreeSet::new());
        let mut free: Vec<Free> = layout::free_space_on(self, |disk| self.is_pooled(disk));
        let fills = self.fills();
        // A copy on the emptiest disk of its node does not have to move later.
        let emptiness = |piece: &Free| (self.can_shrink() && piece.regions >= regions).then(|| Reverse(fills.of(piece.disk)));
        free.sort_by_key(|piece| Reverse((self.serves(piece.disk), room[&piece.node], emptiness(piece), piece.regions)));
        free.retain(|piece| piece.regions > 0 && nodes.insert(piece.node));
        let (chosen, others) = free.split_at_checked(copies.min(room.len()))?;
        // A larger mirror would leave the next node with space that has no partner.
        let next = others.iter().find(|piece| self.serves(piece.disk)).map_or(0, |piece| room[&piece.node]);
        let most = capacity(&room, chosen.len()).saturating_sub(next).max(1);
        let regions = chosen.iter().map(|piece| piece.regions).min()?.min(regions).min(most);
        let areas = chosen.iter().map(|piece| (piece.disk, piece.base)).collect();
        (regions > 0 && self.serves(chosen[0].disk)).then_some(Planned { blocks: regions as u32 * REGION_BLOCKS, areas })
    }

    fn set_copies(&mut self, fs: FsId, copies: u8) -> Result<(), Applied> {
        let next = self.epoch.next();
        let before = std::mem::replace(&mut self.filesystem(fs)?.copies, copies);
        if copies == 0 {
            return Err(refuse("a file system needs at least one copy of every block"));
        }
        for mirror in self.filesystem(fs)?.mirrors.clone() {
            while self.has_surplus(mirror) {
                self.drop_worst_copy(mirror);
            }
        }
        self.heal_all(self.neediest_first());
        if copies > before && self.lacking().any(|mirror| self.mirrors[&mirror].fs == fs) {
            let clearing = layout::clearing(self);
            return Err(refuse(format!("{copies} copies need room on {copies} running nodes; add a node or disks{clearing}")));
        }
        self.shed();
        self.epoch = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
