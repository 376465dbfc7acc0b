//! The pool: all space of the disks that no mirror has. A pooled file system takes mirrors from it
//! as it fills.
//!
//! Invariants:
//! - A pooled file system never has more space than its limit, rounded up to a region. Only a
//!   revert can bring more back (`kept_copies`, `backing`).
//! - It can grow while nodes are down. Copies on those nodes begin as stale.
//!
//! Excludes: when to grow (`sld` asks when it finds no free region), where copies go (`planner`),
//! shrinking (`release`, `backing`).

use super::{
    Absentees, Applied, Config, DiskHealth, Drainee, FsInfo, Level, PlanStep, RetentionCommand,
    SnapshotCommand, refuse,
};
use crate::ids::{DiskId, Epoch, FsId, MirrorId, NodeId, REGION_BLOCKS, Revision};
use crate::{VecMap, VecSet};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;

/// The number of blocks in a region.
pub(crate) const REGION: u64 = REGION_BLOCKS as u64;

/// The settings of the pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The pooled file systems, with their limits in blocks. For all others, both the reserve and
    /// the limit equal the size.
    pub limits: VecMap<FsId, Option<u64>>,
    /// Whether an administrator has stopped the balancing.
    pub is_stopped: bool,
    /// The number of blocks that a pooled file system keeps. It has a section of its own.
    #[serde(skip)]
    pub reserves: VecMap<FsId, u64>,
}

/// The nodes and disks that stay in the cluster, but must hold no copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drains {
    /// A drained node uses none of its disks, not even those that it gets later.
    pub nodes: VecSet<NodeId>,
    /// The disks that an administrator has drained one by one.
    pub disks: VecSet<DiskId>,
}

/// See [`super::Command::Pool`]. Add new ones at the end. No member proposes those that are marked
/// as old, and `legacy` applies them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolCommand {
    /// Old: begins level 1, unless the cluster has other nodes than these.
    Enable(VecSet<NodeId>),
    /// Old: creates a pooled file system.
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
    /// Old: gives a file system more mirrors, in a new epoch. Ignored unless it has this many.
    Extend(FsId, u32),
    /// Sets a file system's limit in blocks, and makes it a pooled one.
    SetLimit(FsId, Option<u64>),
    /// Sets a file system's number of copies.
    SetCopies(FsId, u8),
    /// Renames a file system.
    Rename(FsId, String),
    /// Old: starts or ends the move of one copy.
    Balance,
    /// Stops the balancing after the current move, or continues it.
    StopBalance(bool),
    /// Old: like `Enable`, for level 2.
    EnableShrinking(VecSet<NodeId>),
    /// Gives empty mirrors back to the pool. Begins a new revision even without mirrors, which ends
    /// the nodes' promises.
    Release {
        /// The revision for which all nodes have promised not to use the mirrors. Any other one
        /// ignores the command.
        revision: Revision,
        /// The mirrors. The command skips those that are not [`Config::releasable`].
        mirrors: VecSet<MirrorId>,
    },
    /// Moves all copies off a node or a disk, which stays in the cluster. `false` lets it take
    /// copies again.
    Drain(Drainee, bool),
    /// Old: like `Enable`, for level 3.
    EnableSafeguards(VecSet<NodeId>),
    /// A repair that began in this epoch has ended. The mirrors that had reverted by then are no
    /// longer suspect.
    Repaired(FsId, Epoch),
    /// An administrator has acknowledged that mirrors have reverted, up to this epoch.
    Acknowledge(Epoch),
    /// Old: like `Enable`, for a level from 4 to 11.
    Raise(Level, VecSet<NodeId>),
    /// Takes all the steps of a plan in one new revision, or none. Refused unless the planner saw
    /// this revision.
    Steps(Revision, Vec<PlanStep>),
    /// Gives a node a label with this key, or removes it.
    Label(NodeId, String, Option<String>),
    /// Sets the key of the labels that must differ between the copies of a file system.
    SetSpread(FsId, Option<String>),
    /// Sets the number of blocks that no trim takes from a file system.
    SetReserve(FsId, u64),
    /// Changes the snapshots of a file system.
    Snapshots(FsId, SnapshotCommand),
    /// Changes how long the snapshots of a file system stay.
    Retention(FsId, RetentionCommand),
    /// Changes the role of a file system, or the options of its replications.
    Sites(FsId, super::SiteCommand),
    /// Changes the tenancies of a file system.
    Tenancies(FsId, super::TenancyCommand),
    /// Deals with disks that were rolled back.
    Rollbacks(super::RollbackCommand),
    /// Changes the timing.
    Timings(super::TimingCommand),
    /// Old: like `Enable`, for level 12.
    EnableMachines(VecSet<NodeId>),
    /// Gives a disk more data blocks, which its label has already.
    GrowDisk {
        /// The disk that has grown.
        disk: DiskId,
        /// Its new number of data blocks. The command never makes a disk smaller.
        blocks: u64,
        /// Whether the new blocks were certainly never written. Otherwise their node clears them.
        is_clear: bool,
    },
    /// Sets the priority of background work.
    SetPriority(super::Priority),
    /// Changes the class of a disk or a file system.
    Classes(super::ClassCommand),
    /// Old: like `Enable`, for level 13.
    EnableReverts(VecSet<NodeId>),
    /// Old: like `AcceptLoss`, but no copy that needs a full resync takes over.
    GiveUpDisk(DiskId),
    /// Switches the events for the changes of other nodes on or off.
    SetEvents(FsId, bool),
    /// Old: like `Enable`, for level 14.
    EnableSectors(VecSet<NodeId>),
    /// A node has compared the copies of these mirrors, and has filled their holes. See
    /// [`Config::may_have_holes`].
    HolesFilled(VecSet<MirrorId>),
    /// Removes a disk or a node that is out of service, with the writes that only it has. Older
    /// copies take over in a new epoch. Refused if a mirror has none that was ever filled.
    AcceptLoss(Drainee),
    /// Changes the list of lost blocks.
    LostBlocks(Vec<super::LostBlockChange>),
    /// Changes the settings of the healing, or reclaims stand-ins.
    StandIns(super::StandInCommand),
    /// Deals with a dead disk that has the only copies of some mirrors.
    SoleCopies(super::SoleCopyCommand),
    /// These nodes know [`Level::GUARDS`]. The cluster has it from now on, unless it has other
    /// nodes. Each level needs a command of its own, which stops an older program that reads it.
    EnableGuards(VecSet<NodeId>),
    /// Lets several nodes store into the mappings of one file, or not. It needs [`Level::GUARDS`].
    ShareMappings(FsId, bool),
    /// Gives all inodes of a file system portable numbers, in a new revision. Ignored unless this
    /// is the revision for which all nodes have promised to have no mount of it. It needs
    /// [`Level::GUARDS`].
    SwitchInodeNumbers(FsId, Revision),
    /// Like `Release`, but does without the absent nodes and disks. Their copies are kept. It needs
    /// [`Level::GUARDS`], from which on a node that returns drops its changes in these mirrors.
    ReleaseBesideAbsent {
        /// The revision for which all nodes that are up have promised not to use the mirrors.
        revision: Revision,
        /// The mirrors. The command skips those that are not [`Config::releasable_without`] all
        /// absentees.
        mirrors: VecSet<MirrorId>,
    },
    /// A disk has this many bytes for its copy of the configuration. It needs [`Level::GUARDS`].
    NoteConfigSpace(DiskId, u64),
    /// Gives empty regions back to the pool in a new epoch, or else only ends the revision. It does
    /// without the absent nodes and disks, and needs [`Level::GUARDS`].
    Trim {
        /// The revision for which all nodes that are up have promised not to use the regions. Any
        /// other one ignores the command.
        revision: Revision,
        /// The regions. The command takes those that [`Config::trimmable_of`] selects.
        regions: super::RegionSet,
    },
    /// Lets all descriptors that read and write use the kernel's pages, or only some. It needs
    /// [`Level::GUARDS`].
    CacheAlways(FsId, bool),
}

/// The number of regions that fit if each needs `copies` different nodes.
pub(crate) fn capacity(free_space: &VecMap<NodeId, u64>, copies: usize) -> u64 {
    let mut free_space: Vec<u64> = free_space.values().copied().collect();
    free_space.sort_unstable_by_key(|regions| Reverse(*regions));
    // Each of the largest nodes holds at most one copy, so the others must hold the rest.
    (0..copies)
        .map(|largest| free_space.iter().skip(largest).sum::<u64>() / (copies - largest) as u64)
        .min()
        .unwrap_or(0)
}

impl Config {
    /// Whether new mirrors may use a disk, now or when it is back.
    pub(crate) fn is_pooled(&self, disk: DiskId) -> bool {
        self.stays(disk)
            && self
                .disks
                .get(&disk)
                .is_some_and(|disk| disk.health != DiskHealth::Failed)
    }

    /// The number of a class's disks in the pool, and their average number of regions. All disks
    /// stand in for a class that has none.
    pub(crate) fn average_disk_in(&self, class: Option<super::Class>) -> (u64, u64) {
        let class = class.filter(|class| self.has_class(*class));
        let sizes = self
            .disks
            .iter()
            .filter(|(id, _)| self.is_pooled(**id) && self.is_in_class(**id, class))
            .map(|(_, disk)| disk.blocks / REGION);
        let count = sizes.clone().count().max(1) as u64;
        (count, sizes.sum::<u64>() / count)
    }

    /// The number of blocks that a file system has now.
    #[must_use]
    pub fn size_of(&self, fs: FsId) -> u64 {
        self.mirrors
            .values()
            .filter(|mirror| mirror.fs == fs)
            .map(super::MirrorInfo::backed_blocks)
            .sum()
    }

    /// The limit of a file system in blocks. The outer `None` means that it is not pooled.
    #[must_use]
    pub fn limit_of(&self, fs: FsId) -> Option<Option<u64>> {
        self.pool.limits.get(&fs).copied()
    }

    /// The number of blocks that no trim takes from a file system.
    #[must_use]
    pub fn reserve_of(&self, fs: FsId) -> u64 {
        if self.limit_of(fs).is_some() {
            self.pool.reserves.get(&fs).copied().unwrap_or(0)
        } else {
            self.size_of(fs)
        }
    }

    fn set_reserve(&mut self, fs: FsId, reserve: u64) -> Result<(), Applied> {
        let name = self.filesystem(fs)?.name.clone();
        let reserve = reserve.div_ceil(REGION).saturating_mul(REGION);
        let limit = self
            .limit_of(fs)
            .unwrap_or(Some(self.size_of(fs).max(reserve)));
        if let Some(limit) = limit.filter(|limit| limit.div_ceil(REGION) < reserve / REGION) {
            return Err(refuse(format!(
                "{name} has a limit of {} MiB; raise it first, or reserve less",
                limit / 256
            )));
        }

        self.pool.limits.insert(fs, limit);
        self.pool.reserves.insert(fs, reserve);
        Ok(())
    }

    /// The number of further regions that the limit of a pooled file system allows.
    pub(crate) fn allowed_regions(&self, fs: FsId) -> Option<u64> {
        Some(
            self.limit_of(fs)?
                .unwrap_or(u64::MAX)
                .saturating_sub(self.size_of(fs))
                .div_ceil(REGION),
        )
    }

    pub(super) fn apply_to_pool(&mut self, command: &PoolCommand) -> Result<Applied, Applied> {
        let mut changed = self.clone();
        let applied = changed.change_pool(command)?;
        *self = changed;
        Ok(applied)
    }

    fn change_pool(&mut self, command: &PoolCommand) -> Result<Applied, Applied> {
        match command {
            PoolCommand::SetLimit(fs, limit) => {
                let size = self.size_of(*fs);
                let name = &self.filesystem(*fs)?.name;
                if limit.is_some_and(|limit| limit.div_ceil(REGION) < size / REGION) {
                    return Err(refuse(format!(
                        "{name} has taken {} MiB from the pool, and cannot shrink; choose at \
                         least that",
                        size / 256
                    )));
                }
                self.pool.limits.insert(*fs, *limit);
            }
            PoolCommand::SetCopies(fs, copies) => self.set_copies(*fs, *copies)?,
            PoolCommand::Rename(fs, name) => {
                self.check_fs_name(name)?;
                self.filesystem(*fs)?.name.clone_from(name);
            }
            PoolCommand::NoteConfigSpace(disk, bytes) => self.note_config_space(*disk, *bytes)?,
            PoolCommand::StopBalance(stop) => self.pool.is_stopped = *stop,

            PoolCommand::Release { revision, mirrors } => {
                self.release(*revision, mirrors, &Absentees::default());
            }
            PoolCommand::ReleaseBesideAbsent { revision, mirrors } => {
                self.release_beside_absent(*revision, mirrors)?;
            }
            PoolCommand::Trim { revision, regions } => self.trim(*revision, regions)?,
            PoolCommand::Drain(drainee, drain) => self.drain(*drainee, *drain)?,

            PoolCommand::Repaired(fs, began) => self.note_repaired(*fs, *began),
            PoolCommand::Acknowledge(upto) => self.note_acknowledged(*upto),

            PoolCommand::EnableGuards(nodes) if self.nodes.keys().eq(nodes) => {
                self.introduce_portable_numbers();
                self.level = self.level.max(Level::GUARDS);
            }
            PoolCommand::EnableGuards(_) => {}
            PoolCommand::Steps(revision, steps) => return self.take_steps(*revision, steps),
            PoolCommand::Label(node, key, value) => self.label(*node, key, value.as_deref())?,
            PoolCommand::SetSpread(fs, key) => self.set_spread(*fs, key.as_deref())?,

            PoolCommand::SetReserve(fs, reserve) => self.set_reserve(*fs, *reserve)?,
            PoolCommand::Snapshots(fs, command) => self.change_snapshots(*fs, command)?,
            PoolCommand::Retention(fs, command) => self.change_retention(*fs, command)?,
            PoolCommand::Timings(command) => self.change_timing(command)?,
            PoolCommand::SetPriority(priority) => self.set_priority(*priority),
            PoolCommand::Classes(command) => self.change_classes(*command)?,
            PoolCommand::Sites(fs, command) => self.change_sites(*fs, command)?,
            PoolCommand::Tenancies(fs, command) => self.change_tenancies(*fs, command)?,
            PoolCommand::GrowDisk {
                disk,
                blocks,
                is_clear,
            } => self.disk_grow(*disk, *blocks, *is_clear)?,
            PoolCommand::Rollbacks(command) => self.change_rollbacks(command)?,
            PoolCommand::AcceptLoss(lost) => self.accept_loss(*lost)?,
            PoolCommand::SetEvents(fs, is_on) => self.set_events(*fs, *is_on)?,
            PoolCommand::ShareMappings(fs, are_shared) => self.share_mappings(*fs, *are_shared)?,
            PoolCommand::CacheAlways(fs, is_always) => self.cache_always(*fs, *is_always)?,
            PoolCommand::SwitchInodeNumbers(fs, revision) => {
                self.switch_inode_numbers(*fs, *revision)?;
            }
            PoolCommand::HolesFilled(mirrors) => self.note_holes_filled(mirrors),
            PoolCommand::LostBlocks(changes) => self.lost_blocks.apply(changes),
            PoolCommand::StandIns(command) => self.change_stand_ins(command)?,
            PoolCommand::SoleCopies(command) => self.change_sole_copies(command)?,
            PoolCommand::Enable(_)
            | PoolCommand::Create { .. }
            | PoolCommand::Extend(..)
            | PoolCommand::Balance
            | PoolCommand::EnableShrinking(_)
            | PoolCommand::EnableSafeguards(_)
            | PoolCommand::Raise(..)
            | PoolCommand::EnableMachines(_)
            | PoolCommand::EnableReverts(_)
            | PoolCommand::GiveUpDisk(_)
            | PoolCommand::EnableSectors(_) => unreachable!("`legacy` applies {command:?}"),
        }
        Ok(Applied::Ok)
    }

    pub(super) fn filesystem(&mut self, fs: FsId) -> Result<&mut FsInfo, Applied> {
        self.filesystems
            .get_mut(&fs)
            .ok_or_else(|| refuse(format!("there is no file system {fs}")))
    }
}

#[cfg(test)]
mod tests;
