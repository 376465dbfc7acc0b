//! Gives the space of stand-ins back to the writers that would get `ENOSPC`, or would have to wait.
//!
//! A node only *reclaims* a stand-in. The leader drops it like any other copy, after it has checked
//! the copies that stay. That reads a whole mirror, so the leader reclaims ahead of the writers.
//!
//! Invariants:
//! - `df` counts the space that writers can reclaim, except what waiting repairs would take first.
//! - Each mirror keeps a current copy, and a mirror with lost blocks keeps all its copies.
//! - Only a disk that would get no new stand-in gives one back for the pool.

use super::draft::regions_of;
use super::space::Space;
use super::stand_ins::{GROWTH_PARTS, kept_free};
use crate::VecSet;
use crate::config::{
    Applied, BlockSpan, Command, Config, Member, Part, PlanStep, PoolCommand, StandInCommand,
};
use crate::ids::{BlockNo, DiskId, FsId, MirrorId};
use std::cmp::Reverse;

/// Stand-ins give way once only this part is left of the space that they had kept free. The gap
/// between the two amounts keeps them from coming and going in turn.
const AHEAD_PARTS: u64 = 2;

/// The command that reclaims as few stand-ins as let a part grow. `None` if none would help.
pub fn reclaim(config: &Config, part: impl Into<Part>) -> Option<Command> {
    if config.stand_ins.all().is_empty() {
        return None;
    }

    let soon = config.soon();
    reclaim_blocks(&soon, soon.existing(part.into()), 1, |_| true)
}

/// The command that reclaims stand-ins for a file system that is nearly full without their space.
/// `available` is the number of blocks that `df` shows.
pub fn reclaim_ahead(config: &Config, fs: FsId, available: u64) -> Option<Command> {
    let soon = config.soon();
    let space = Space::of(&soon);
    let mut short = VecSet::new();
    for (disk, kept) in kept_free(&soon, &space) {
        if space.0[&disk].free * AHEAD_PARTS < kept {
            short.insert(disk);
        }
    }
    let mut stand_ins = config.stand_ins.all().iter();
    if !stand_ins.any(|(_, disk)| short.contains(disk)) {
        return None;
    }

    let size = config.size_of(fs);
    let in_mirrors = available.saturating_sub(config.space_promised_to(fs));
    let goal = (size + size / GROWTH_PARTS / AHEAD_PARTS).saturating_sub(in_mirrors);

    // Growth can wait for a stand-in although the pool has space, so only a trial tells its reach.
    let mut grown = soon.into_owned();
    while grown.size_of(fs) < goal {
        let growth = super::growth(&grown, fs);
        if growth.is_none_or(|growth| grown.apply(&growth) != Applied::Ok) {
            let lacking = goal - grown.size_of(fs);
            return reclaim_blocks(&grown, fs.into(), lacking, |disk| short.contains(&disk));
        }
    }
    None
}

/// The command that reclaims stand-ins of at least so many blocks on a disk, or all that can go.
pub fn reclaim_on(config: &Config, disk: DiskId, blocks: u64) -> Option<Command> {
    let mut candidates = config.returnable_stand_ins();
    candidates.retain(|(_, own)| *own == disk);
    // Among equals, the oldest mirror goes first. A new one may be empty, and take no storage.
    candidates.reverse();
    config.sort_by_value(&mut candidates);

    let mut reclaimed = VecSet::new();
    let mut sum = 0;
    while sum < blocks
        && let Some((mirror, disk)) = candidates.pop()
    {
        sum += config.mirrors[&mirror].backed_blocks();
        reclaimed.insert((mirror, disk));
    }
    command_for(reclaimed)
}

/// Reclaims the fewest stand-ins that give a part so many further blocks, or as many as they can.
fn reclaim_blocks(
    soon: &Config,
    part: Part,
    blocks: u64,
    may_give: impl Fn(DiskId) -> bool,
) -> Option<Command> {
    let size = |mirror: MirrorId| regions_of(&soon.mirrors[&mirror]);
    let mut space = Space::of(soon);
    let before = soon.space_within(&space, part);

    // A disk with a free region holds up no growth, and would get its stand-in again.
    let mut candidates = soon.returnable_stand_ins();
    candidates.retain(|(_, disk)| space.0.get(disk).is_some_and(|own| own.free == 0));
    candidates.retain(|(_, disk)| may_give(*disk));
    for &(mirror, disk) in &candidates {
        space.lend(disk, size(mirror));
    }
    let goal = soon.space_within(&space, part).min(before + blocks);
    if goal <= before {
        return None;
    }

    // The most valuable ones get the first chance to stay.
    soon.sort_by_value(&mut candidates);
    let mut reclaimed = VecSet::new();
    for (mirror, disk) in candidates {
        space.end_loan(disk, size(mirror));
        if soon.space_within(&space, part) < goal {
            space.lend(disk, size(mirror));
            reclaimed.insert((mirror, disk));
        }
    }
    command_for(reclaimed)
}

fn command_for(reclaimed: VecSet<(MirrorId, DiskId)>) -> Option<Command> {
    if reclaimed.is_empty() {
        return None;
    }
    let command = StandInCommand::Reclaim(reclaimed);
    Some(Command::Pool(PoolCommand::StandIns(command)))
}

impl Space {
    /// Counts the stand-ins that writers can reclaim as obtainable space.
    pub(super) fn lend_stand_ins(&mut self, config: &Config) {
        for (mirror, disk) in config.returnable_stand_ins() {
            self.lend(disk, regions_of(&config.mirrors[&mirror]));
        }
    }
}

impl Config {
    /// Like [`Config::space_soon_for`], after writers have reclaimed all the stand-ins that they
    /// can. `df` shows this space.
    pub fn space_promised_to(&self, part: impl Into<Part>) -> u64 {
        let soon = self.soon();
        let part = soon.existing(part.into());
        let promised = soon.space_with_stand_ins_for(part);
        if soon.stand_ins.all().is_empty() || !soon.may_have_waiting_repairs() {
            return promised;
        }

        // A repair that has found no space takes that of a stand-in before the writer does.
        let mut without = soon.into_owned();
        for (id, disk) in without.returnable_stand_ins() {
            without.take_step(&PlanStep::DropCopy(id, disk));
        }
        promised.min(super::mended(&without).space_with_stand_ins_for(part))
    }

    fn space_with_stand_ins_for(&self, part: Part) -> u64 {
        let mut space = Space::of(self);
        space.lend_stand_ins(self);
        self.space_within(&space, part)
    }

    /// Whether some mirror may lack a copy, a failure domain, or a place in its class.
    fn may_have_waiting_repairs(&self) -> bool {
        self.lacking().next().is_some()
            || !self.placement.spreads.is_empty()
            || !self.misplaced().is_empty()
    }

    /// Puts the most valuable stand-ins first.
    fn sort_by_value(&self, stand_ins: &mut [(MirrorId, DiskId)]) {
        stand_ins.sort_by_cached_key(|&(id, disk)| {
            let mirror = &self.mirrors[&id];
            let is_unfinished = !self.rollbacks.is_filled(id, disk);
            let current = self.count_copies(mirror, |copy| self.is_current(copy));
            let fs_size = self.size_of(mirror.fs);
            (
                is_unfinished,
                current,
                fs_size,
                Reverse(mirror.backed_blocks()),
            )
        });
    }

    /// The reclaimed stand-ins that the leader is about to drop.
    #[must_use]
    pub fn stand_ins_on_their_way_out(&self) -> Vec<(MirrorId, DiskId)> {
        let reclaimed = self.stand_ins.reclaimed();
        if reclaimed.is_empty() {
            return Vec::new();
        }

        let mut copies = self.returnable_stand_ins();
        copies.retain(|copy| reclaimed.contains(copy));
        copies
    }

    /// The stand-ins that can all go together, and whose disks can then clear their areas.
    fn returnable_stand_ins(&self) -> Vec<(MirrorId, DiskId)> {
        let mut mirrors = Vec::from_iter(self.stand_ins.all().iter().map(|(id, _)| *id));
        mirrors.dedup();

        let mut returnable = Vec::new();
        for id in mirrors {
            let Some(staying) = self.copy_that_stays(id) else {
                continue;
            };
            for &Member { disk, .. } in &self.mirrors[&id].members {
                if disk != staying && self.stand_ins.contains(id, disk) && self.serves(disk) {
                    returnable.push((id, disk));
                }
            }
        }
        returnable
    }

    /// The disk of the current copy that no writer takes from a mirror. `None` if the mirror needs
    /// all its copies, or if the check before a drop would have to wait.
    fn copy_that_stays(&self, id: MirrorId) -> Option<DiskId> {
        let whole = BlockSpan::new(BlockNo::new(id, 0), u32::MAX);
        let has_lost_blocks = self.lost_blocks.overlapping(whole).next().is_some();
        let mut disks = self.in_sync_disks(id);
        if has_lost_blocks || self.is_in_doubt(id) || !disks.iter().all(|disk| self.serves(*disk)) {
            return None;
        }

        disks.retain(|disk| self.stays(*disk));
        disks.into_iter().min_by_key(|&disk| {
            let is_reclaimed = self.stand_ins.reclaimed().contains(&(id, disk));
            (self.stand_ins.contains(id, disk), is_reclaimed)
        })
    }

    /// The end of a message about a lack of space, if stand-ins take some.
    pub(super) fn stand_in_advice(&self) -> String {
        let mut blocks = 0;
        let mut absent = VecSet::new();
        for (id, _) in self.stand_ins.all() {
            let mirror = &self.mirrors[id];
            blocks += mirror.backed_blocks();
            let disks = mirror.members.iter().map(|copy| copy.disk);
            absent.extend(disks.filter(|disk| !self.serves(*disk)));
        }
        if absent.is_empty() {
            return String::new();
        }

        let mib = blocks / 256;
        let names = Vec::from_iter(absent.iter().map(DiskId::to_string)).join(", ");
        format!(". Stand-ins for the absent {names} take {mib} MiB, until that is back or replaced")
    }
}
