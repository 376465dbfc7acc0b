//! Places the stand-ins for absent copies, and drops them when their mirrors no longer need them.
//!
//! The rest of the planner ignores stand-ins. So it treats an absent copy as it would without them,
//! and the layout is the old one once all disks are back.
//!
//! Invariants:
//! - A stand-in begins only from a current copy, in a mirror that waits for no repair or decision.
//! - It leaves each pooled file system the space to grow by a tenth, or all that it has.
//! - A filled stand-in on an absent disk stays until the regular copies are all current.
//!
//! Excludes: the time at which a copy is overdue (`node`), and the space of writers (`reclaim`).

use super::draft::{CopyPlace, Draft, regions_of};
use super::space::Space;
use crate::config::CopyRole;
use crate::config::{Command, Config, Member, MemberState, PlanStep, REGION};
use crate::ids::{DiskId, MirrorId};
use crate::{VecMap, VecSet};
use std::cmp::Reverse;

/// A pooled file system keeps the space to grow by this part of its size.
pub(super) const GROWTH_PARTS: u64 = 10;

/// Disks that may take stand-ins, and that share the storage below them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Storage {
    /// The disks.
    pub disks: VecSet<DiskId>,
    /// The number of new blocks that they may write together. `None` if they have all their space.
    pub free_blocks: Option<u64>,
}

/// Why a mirror gets no stand-in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealingObstacle {
    /// No current copy can be read.
    NoSource,
    /// The mirror waits for a repair, or for a choice between diverged copies.
    Repair,
    /// Each node with a working disk has a copy already.
    NoNode,
    /// The disks lack the space, or programs need it.
    Pool,
    /// The file systems below sparse disk files lack the space.
    Storage,
}

/// The stand-ins that can begin now, and the mirrors that must do without.
#[derive(Clone, Debug, Default)]
pub struct StandInPlan {
    /// Adds the stand-ins. The cluster refuses it unless the healing is on.
    pub command: Option<Command>,
    /// The mirrors that still lack a copy afterwards.
    pub unhealed: VecMap<MirrorId, HealingObstacle>,
}

/// Plans stand-ins for the `overdue` copies, on the disks of `storages`.
pub fn stand_ins(
    config: &Config,
    overdue: &VecSet<(MirrorId, DiskId)>,
    storages: &[Storage],
) -> StandInPlan {
    let mut mirrors = config.in_need_of_stand_ins(overdue);
    if mirrors.is_empty() {
        return StandInPlan::default();
    }

    // One lost mirror ruins a file system, so small file systems become whole first.
    let sizes = VecMap::from_iter(
        config
            .filesystems
            .keys()
            .map(|fs| (*fs, config.size_of(*fs))),
    );
    mirrors.sort_by_key(|id| {
        let mirror = &config.mirrors[id];
        (
            sizes[&mirror.fs],
            mirror.fs,
            Reverse(mirror.backed_blocks()),
        )
    });

    let mut draft = Draft::of(config);
    draft.space = Draft::after_repairs(config).space;
    let mut limits = Limits::of(&draft, storages);
    let mut unhealed = VecMap::new();

    // No mirror gets a third copy while another one could get its second.
    let most_copies = config.filesystems.values().map(|fs| fs.copies).max();
    for count in 0..usize::from(most_copies.unwrap_or(0)) {
        for &id in &mirrors {
            let mirror = &config.mirrors[&id];
            let present = draft.config.copies_in_time(id, overdue);
            if draft.nodes_of(&present).len() != count || count >= config.wanted(mirror) {
                continue;
            }

            match draft.place_stand_in(id, &present, &limits) {
                Ok(place) => {
                    limits.spend(place.disk, mirror.backed_blocks());
                    draft.add_copy(id, place, CopyRole::StandIn);
                }
                Err(obstacle) => {
                    unhealed.insert(id, obstacle);
                }
            }
        }
    }

    StandInPlan {
        command: draft.command(),
        unhealed,
    }
}

impl Config {
    /// Whether some of the `overdue` copies get no stand-in only because the pool lacks the space.
    #[must_use]
    pub fn healing_lacks_space(&self, overdue: &VecSet<(MirrorId, DiskId)>) -> bool {
        let is_pool = |why: &HealingObstacle| *why == HealingObstacle::Pool;
        self.stand_ins.is_on()
            && self
                .plan_on_roomy_storage(overdue)
                .unhealed
                .values()
                .any(is_pool)
    }

    /// Like [`stand_ins`], if each disk has all its space.
    pub(super) fn plan_on_roomy_storage(
        &self,
        overdue: &VecSet<(MirrorId, DiskId)>,
    ) -> StandInPlan {
        let storage = Storage {
            disks: self.disks.keys().copied().collect(),
            free_blocks: None,
        };
        stand_ins(self, overdue, &[storage])
    }

    /// The copies on these disks.
    #[must_use]
    pub fn copies_on(&self, disks: &VecSet<DiskId>) -> VecSet<(MirrorId, DiskId)> {
        let mut copies = VecSet::new();
        for (id, mirror) in &self.mirrors {
            let own = mirror
                .members
                .iter()
                .filter(|copy| disks.contains(&copy.disk));
            copies.extend(own.map(|copy| (*id, copy.disk)));
        }
        copies
    }

    /// The mirrors that have too few copies beside their `overdue` ones.
    #[must_use]
    pub fn in_need_of_stand_ins(&self, overdue: &VecSet<(MirrorId, DiskId)>) -> Vec<MirrorId> {
        let mut mirrors = Vec::from_iter(overdue.iter().map(|(mirror, _)| *mirror));
        mirrors.dedup();
        mirrors.retain(|id| {
            let Some(mirror) = self.mirrors.get(id) else {
                return false;
            };
            let in_time = self.copies_in_time(*id, overdue);
            let count = self.count_copies(mirror, |copy| in_time.contains(&copy.disk));
            let staying = self.count_copies(mirror, |copy| self.stays(copy.disk));
            count < staying && count < self.wanted(mirror)
        });
        mirrors
    }

    /// The disks of the copies that a mirror can count on, now or after a short absence.
    fn copies_in_time(&self, id: MirrorId, overdue: &VecSet<(MirrorId, DiskId)>) -> Vec<DiskId> {
        let mut disks = Vec::from_iter(self.mirrors[&id].members.iter().map(|copy| copy.disk));
        disks.retain(|disk| self.stays(*disk));
        disks.retain(|disk| self.serves(*disk) || !overdue.contains(&(id, *disk)));
        disks
    }

    /// Whether a mirror may have a better copy than its current ones, or waits for a repair.
    pub(super) fn is_in_doubt(&self, id: MirrorId) -> bool {
        let mut copies = self.mirrors[&id].members.iter();
        self.safeguards.suspect.contains_key(&id)
            || copies.any(|copy| self.rollbacks.holds(id, copy.disk))
    }
}

/// The space that stand-ins must leave alone.
struct Limits {
    /// The regions that must stay free on each disk.
    kept_free: VecMap<DiskId, u64>,
    storages: Vec<Storage>,
}

impl Limits {
    fn of(draft: &Draft, storages: &[Storage]) -> Limits {
        let config = &draft.config;
        let mut limits = Limits {
            kept_free: kept_free(config, &draft.space),
            storages: storages.to_vec(),
        };

        // The storage does not know yet what the running resyncs will write.
        for (id, mirror) in &config.mirrors {
            for copy in &mirror.members {
                if !config.rollbacks.is_filled(*id, copy.disk) {
                    limits.spend(copy.disk, mirror.backed_blocks());
                }
            }
        }
        limits
    }

    fn spend(&mut self, disk: DiskId, blocks: u64) {
        for storage in &mut self.storages {
            if storage.disks.contains(&disk)
                && let Some(free) = &mut storage.free_blocks
            {
                *free = free.saturating_sub(blocks);
            }
        }
    }

    fn storage_takes(&self, disk: DiskId, blocks: u64) -> bool {
        self.storages.iter().any(|storage| {
            storage.disks.contains(&disk) && storage.free_blocks.is_none_or(|free| free >= blocks)
        })
    }
}

/// The regions that each disk keeps for the growth of the file systems.
///
/// All disks keep the same share of the space that they could give to a file system, so each finds
/// partners for it. The shares do not depend on the stand-ins. So a disk that has given one back
/// for lack of space does not get it again.
pub(super) fn kept_free(config: &Config, space: &Space) -> VecMap<DiskId, u64> {
    let mut whole = space.clone();
    for &(mirror, disk) in config.stand_ins.all() {
        whole.lend(disk, regions_of(&config.mirrors[&mirror]));
    }

    let mut kept_free = VecMap::<DiskId, u64>::new();
    for (&fs, info) in &config.filesystems {
        let Some(allowed) = config.allowed_regions(fs) else {
            continue;
        };
        for part in config.parts_of(fs) {
            let usable = whole.usable_by(config, part);
            let domain_space = usable.domain_space(config, fs);
            let deliverable = domain_space.deliverable(info.copies.into());
            let growth = (config.size_of_part(part) / REGION).div_ceil(GROWTH_PARTS);
            let floor = growth.max(1).min(deliverable).min(allowed);

            for (disk, pool_disk) in &usable.0 {
                let Some(domain) = domain_space.domains.get(&pool_disk.node) else {
                    continue;
                };
                let parts = deliverable.max(domain_space.all[domain]).max(1);
                let share = (pool_disk.obtainable() * floor).div_ceil(parts);
                let kept = kept_free.entry(*disk).or_default();
                *kept = share.max(*kept);
            }
        }
    }
    kept_free
}

impl Draft {
    /// Chooses the place of a stand-in that joins the copies on `others`.
    fn place_stand_in(
        &self,
        id: MirrorId,
        others: &[DiskId],
        limits: &Limits,
    ) -> Result<CopyPlace, HealingObstacle> {
        let config = &self.config;
        let mirror = &config.mirrors[&id];
        if !mirror.members.iter().any(|copy| config.is_current(copy)) {
            return Err(HealingObstacle::NoSource);
        }
        if config.is_in_doubt(id) {
            return Err(HealingObstacle::Repair);
        }

        let leaves_space = |disk: DiskId| {
            let kept = limits.kept_free.get(&disk).copied().unwrap_or(0);
            self.space.0[&disk].free >= regions_of(mirror) + kept
        };
        let suits = |disk| leaves_space(disk) && limits.storage_takes(disk, mirror.backed_blocks());
        if let Some(place) = self.place(&self.space, id, others, suits) {
            return Ok(place);
        }

        let nodes = self.nodes_of(others);
        let mut disks = self.space.0.values();
        if !disks.any(|pool_disk| pool_disk.serves && !nodes.contains(&pool_disk.node)) {
            Err(HealingObstacle::NoNode)
        } else if self.place(&self.space, id, others, leaves_space).is_some() {
            Err(HealingObstacle::Storage)
        } else {
            Err(HealingObstacle::Pool)
        }
    }

    /// The stand-ins of a mirror, the most complete one first.
    fn stand_ins_of(&self, id: MirrorId) -> Vec<Member> {
        let config = &self.config;
        let mut copies = config.mirrors[&id].members.clone();
        copies.retain(|copy| config.stand_ins.contains(id, copy.disk));
        copies.sort_by_key(|copy| {
            let is_filled = config.rollbacks.is_filled(id, copy.disk);
            Reverse((config.is_current(copy), is_filled))
        });
        copies
    }

    /// Makes a stand-in a regular copy beside those on `kept`, so that a removal uses its work.
    /// Returns its disk.
    pub(super) fn keep_stand_in(&mut self, id: MirrorId, kept: &[DiskId]) -> Option<DiskId> {
        let config = &self.config;
        let nodes = self.nodes_of(kept);
        let suits = |disk: &DiskId| {
            config.serves(*disk)
                && config.stays(*disk)
                && !config.rollbacks.holds(id, *disk)
                && !nodes.contains(&config.disks[disk].node)
        };
        let disk = self
            .stand_ins_of(id)
            .iter()
            .map(|copy| copy.disk)
            .find(suits)?;
        self.push(PlanStep::KeepStandIn(id, disk));
        Some(disk)
    }

    /// Drops the stand-ins that writers have reclaimed, and those that no mirror needs.
    pub(super) fn drop_stand_ins(&mut self) {
        for (id, disk) in self.config.stand_ins_on_their_way_out() {
            self.push(PlanStep::DropCopy(id, disk));
        }

        let mut mirrors = Vec::from_iter(self.config.stand_ins.all().iter().map(|(id, _)| *id));
        mirrors.dedup();
        for id in mirrors {
            for copy in self.stand_ins_of(id).iter().rev() {
                if !self.must_stay(id, copy) && self.is_needless_stand_in(id, copy) {
                    self.push(PlanStep::DropCopy(id, copy.disk));
                }
            }
        }
    }

    fn is_needless_stand_in(&self, id: MirrorId, stand_in: &Member) -> bool {
        let config = &self.config;
        let mirror = &config.mirrors[&id];
        let disk = stand_in.disk;
        let can_count_on =
            |copy: &Member| copy.disk != disk && config.is_current(copy) && config.stays(copy.disk);
        let has_source = mirror.members.iter().any(|copy| config.is_current(copy));
        let is_filled = config.rollbacks.is_filled(id, disk);

        let is_unwanted = if is_filled {
            // The administrator has given this disk up.
            config.disks[&disk].is_out() && !config.stays(disk)
        } else {
            !config.stand_ins.is_on() || !config.stays(disk)
        };
        if is_unwanted && has_source && stand_in.state != MemberState::InSync {
            return true;
        }

        // An absent stand-in is newer than the copy that it stands in for. So it is the better one
        // to fall back to, and other stand-ins do not end it.
        let is_fallback = is_filled && !config.serves(disk) && config.stays(disk);
        let count = config.count_copies(mirror, |copy| {
            can_count_on(copy) && !(is_fallback && config.stand_ins.contains(id, copy.disk))
        });
        count >= config.wanted(mirror)
    }
}
