//! The regions that a mirror *backs*. A trim gives empty ones back to the pool, and a refill backs
//! them again. No block moves, and a mirror keeps its indexes.
//!
//! An outdated copy keeps its map through a trim. It may be the better copy, or take over after a
//! loss, and then its regions come back with it. Its resync ends that.
//!
//! Invariants:
//! - The copies that are in sync back the same regions, and at least one. A copy that is being
//!   synced backs these too, because it gets all writes.
//! - Each change of a map begins an epoch, which fences all that has seen the old map.
//! - A refill needs every copy current, and the mirror's earlier places cleared. So no copy has old
//!   blocks in the region, and no disk has an uncertain group that names it.
//!
//! Excludes: the proof that a region is empty (`sld`), and the choice of the regions (`planner`).

use super::{
    Absentees, Applied, BlockSpan, Config, CopyMap, Level, Member, MemberState, MirrorInfo,
    PlanStep, REGION, RegionSet, Regions, Runs, free_space_on, refuse,
};
use crate::ids::{BlockNo, DiskId, Epoch, FsId, MirrorId, REGION_BLOCKS, Revision};
use crate::planted::{self, Bug};

impl MirrorInfo {
    /// The map of a copy that shows which regions are backed.
    fn backing(&self) -> Option<&CopyMap> {
        let mut copies = self.members.iter();
        let in_sync = copies.find(|copy| copy.state == MemberState::InSync);
        Some(&in_sync.or(self.members.first())?.map)
    }

    /// The regions that it has from the pool.
    #[must_use]
    pub fn backed(&self) -> Regions {
        match self.backing() {
            Some(map) => map.backed(self.blocks),
            None => Regions::whole(self.blocks),
        }
    }

    /// The regions that a refill can back.
    #[must_use]
    pub fn unbacked(&self) -> Regions {
        &Regions::whole(self.blocks) - &self.backed()
    }

    /// The number of blocks that it has from the pool. A new copy needs as many.
    #[must_use]
    pub fn backed_blocks(&self) -> u64 {
        let backing = self.backing();
        backing.map_or(self.blocks.into(), |map| map.backed_blocks(self.blocks))
    }

    /// Whether some of its regions have gone back to the pool.
    #[must_use]
    pub fn is_thin(&self) -> bool {
        self.backed_blocks() < u64::from(self.blocks)
    }

    /// Whether a block exists, and can be written.
    #[inline]
    #[must_use]
    pub fn backs(&self, index: u32) -> bool {
        index < self.blocks && self.backing().is_none_or(|map| map.addr(index).is_some())
    }
}

impl Config {
    /// Whether a mirror exists, and backs the region with this number.
    #[must_use]
    pub fn backs(&self, mirror: MirrorId, region: u32) -> bool {
        let first = region.saturating_mul(REGION_BLOCKS);
        let info = self.mirrors.get(&mirror);
        info.is_some_and(|info| info.backs(first))
    }

    /// Whether a mirror or some of its regions have gone back to the pool after an epoch, without
    /// the promise of a node that was down. A refill may have hidden that since.
    #[must_use]
    pub fn was_trimmed_after(&self, mirror: MirrorId, epoch: Epoch) -> bool {
        let last = self.unpromised_trims.get(&mirror);
        self.is_released(mirror) || last.is_some_and(|last| *last > epoch)
    }

    /// Selects those of some regions that a file system can give back together, if they are empty.
    /// The copies on the `excused` disks need not confirm that.
    #[must_use]
    pub fn trimmable_of(&self, fs: FsId, regions: &RegionSet, excused: &Absentees) -> RegionSet {
        if self.level < Level::GUARDS {
            return RegionSet::default();
        }

        let confirming = self.confirming_mirrors(fs, excused);
        let mut surplus = self.size_of(fs).saturating_sub(self.reserve_of(fs)) / REGION;
        let mut trimmable = Vec::new();
        for (id, own) in regions.iter().rev() {
            if confirming.contains(&id) {
                let own = self.trimmable_in(id, own).first(surplus);
                surplus -= own.count();
                trimmable.push((id, own));
            }
        }
        trimmable.into()
    }

    fn trimmable_in(&self, id: MirrorId, regions: &Regions) -> Regions {
        let mirror = &self.mirrors[&id];
        let can_scatter = |copy: &Member| copy.map.runs(mirror.blocks).is_some();
        // A resync would take an unbacked region for holes, and try to fill them.
        if self.may_have_holes(id) || !mirror.members.iter().all(can_scatter) {
            return Regions::default();
        }

        let whole = BlockSpan::new(BlockNo::new(id, 0), u32::MAX);
        let lost = self.lost_blocks.overlapping(whole);
        let mut staying =
            Regions::from_iter(lost.map(|run| Regions::around(run.span.start..run.span.end)));

        let backed = mirror.backed();
        let has_superblock = self.filesystems[&mirror.fs].mirrors.first() == Some(&id);
        if has_superblock || regions.covers(&backed) {
            staying = &staying | &backed.first(1);
        }
        &(regions & &backed) - &staying
    }

    pub(super) fn trim(&mut self, revision: Revision, regions: &RegionSet) -> Result<(), Applied> {
        if self.level < Level::GUARDS {
            return Err(refuse(
                "not all nodes have reported a version that trims regions yet",
            ));
        }
        if revision != self.revision() {
            return Ok(());
        }

        let absent = self.absentees();
        let mut gone = RegionSet::default();
        for fs in self.filesystems.keys() {
            gone = &gone | &self.trimmable_of(*fs, regions, &absent);
        }
        if gone.is_empty() {
            self.revise();
            return Ok(());
        }

        self.epoch = self.epoch.next();
        for (id, own) in gone.iter() {
            let staying = &self.mirrors[&id].backed() - own;
            let mut disks = self.in_sync_disks(id);
            if planted::is(Bug::TrimsAbsentCopies) {
                disks.extend(&absent.disks);
            }
            for disk in disks {
                self.narrow_copy(id, disk, &staying);
            }
            if !absent.nodes.is_empty() {
                self.unpromised_trims.insert(id, self.epoch);
            }
        }
        Ok(())
    }

    /// Turns all other regions of a copy into waste. The caller must begin the next epoch.
    pub(super) fn narrow_copy(&mut self, id: MirrorId, disk: DiskId, staying: &Regions) {
        let Some((copy, blocks)) = self.copy_mut(id, disk) else {
            return;
        };
        let going = &copy.map.backed(blocks) - staying;
        if going.is_empty() {
            return;
        }

        if let Some(vacated) = copy.map.only(&going, blocks)
            && let Some(narrowed) = copy.map.only(staying, blocks)
        {
            copy.map = vacated;
            let waste = copy.waste(id, blocks);
            copy.map = narrowed;
            self.note_waste(waste);
        }
    }

    fn copy_mut(&mut self, id: MirrorId, disk: DiskId) -> Option<(&mut Member, u32)> {
        let mirror = self.mirrors.get_mut(&id)?;
        let copy = mirror.members.iter_mut().find(|copy| copy.disk == disk)?;
        Some((copy, mirror.blocks))
    }

    /// Whether a mirror may get a refill now.
    pub(crate) fn takes_refills(&self, id: MirrorId) -> bool {
        let is_cleared = |copy: &Member| {
            let mut waste = self.disks[&copy.disk].waste.iter();
            waste.all(|area| area.mirror != id) || planted::is(Bug::RefillsBesideWaste)
        };
        self.level >= Level::GUARDS
            && self.has_all_copies(id)
            && !self.has_reverted(id)
            && self.members_of(id).iter().all(is_cleared)
    }

    /// Whether each copy of a mirror may get these further runs.
    pub(super) fn can_refill(&self, id: MirrorId, additions: &[(DiskId, Runs)]) -> bool {
        let Some((mirror, (_, first))) = self.mirrors.get(&id).zip(additions.first()) else {
            return false;
        };
        let regions = first.backed();
        let allowed = self.allowed_regions(mirror.fs).unwrap_or(u64::MAX);
        let has_place = |(copy, (disk, runs)): (&Member, &(DiskId, Runs))| {
            let places = CopyMap::scattered(runs.clone());
            copy.disk == *disk
                && self.is_pooled(*disk)
                && self.is_free(*disk, &places, mirror.blocks, &regions)
                && copy.map.with(runs, mirror.blocks).is_some()
        };

        self.takes_refills(id)
            && (1..=allowed).contains(&regions.count())
            && mirror.unbacked().covers(&regions)
            && additions.len() == mirror.members.len()
            && mirror.members.iter().zip(additions).all(has_place)
    }

    /// Gives a copy further runs. The caller must begin the next epoch.
    pub(super) fn widen_copy(&mut self, id: MirrorId, disk: DiskId, runs: &Runs) {
        if let Some((copy, blocks)) = self.copy_mut(id, disk)
            && let Some(widened) = copy.map.with(runs, blocks)
        {
            copy.map = widened;
        }
    }

    /// Follows the takeover of a copy that has brought trimmed regions back. Each copy that is
    /// being synced gets places for them, or goes. `before` is the epoch before the command.
    pub(super) fn settle_backing(&mut self, before: Epoch) {
        self.unpromised_trims
            .retain(|id, _| self.mirrors.contains_key(id));

        let mut narrow = Vec::new();
        for (id, mirror) in &self.mirrors {
            let is_syncing = |copy: &&Member| matches!(copy.state, MemberState::Syncing { .. });
            for copy in mirror.members.iter().filter(is_syncing) {
                let lacking = &mirror.backed() - &copy.map.backed(mirror.blocks);
                if !lacking.is_empty() {
                    narrow.push((*id, copy.disk, lacking));
                }
            }
        }
        if narrow.is_empty() {
            return;
        }

        for (id, disk, lacking) in narrow {
            match self.first_free_runs(disk, &lacking) {
                Some(runs) => self.widen_copy(id, disk, &runs),
                None => self.take_step(&PlanStep::DropCopy(id, disk)),
            }
        }
        self.epoch = self.epoch.max(before.next());
        self.forget_ended_moves();
        self.settle_rollbacks();
    }

    /// Lays regions into the first gaps of a disk. The log does that itself, so this never changes.
    fn first_free_runs(&self, disk: DiskId, regions: &Regions) -> Option<Runs> {
        let gaps = free_space_on(self, |other| other == disk).into_iter();
        let gaps = gaps.map(|gap| gap.base / REGION..gap.base / REGION + gap.regions);
        Runs::laying(regions, gaps)
    }

    /// Panics unless the copies of a mirror back what they must.
    pub(super) fn assert_backing(&self, id: MirrorId, mirror: &MirrorInfo) {
        let backed = mirror.backed();
        assert!(!backed.is_empty(), "{id}: no region is backed");

        for copy in &mirror.members {
            let own = copy.map.backed(mirror.blocks);
            let has_its_regions = match copy.state {
                MemberState::InSync => own == backed,
                MemberState::Syncing { .. } => own.covers(&backed),
                MemberState::Stale { .. } => true,
            };
            assert!(
                has_its_regions && Regions::whole(mirror.blocks).covers(&own),
                "{id}: the map on {} has other regions",
                copy.disk
            );
        }
    }
}

#[cfg(test)]
mod tests;
