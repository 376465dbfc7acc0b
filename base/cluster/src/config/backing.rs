//! The regions that a mirror *backs*. A trim gives empty ones back to the pool, and a refill backs
//! them again. No block moves, and a mirror keeps its indexes.
//!
//! An outdated copy keeps its map through a trim. It may be the better copy, or take over after a
//! loss, and then its regions come back with it. Its resync ends that. The other copies are then
//! *narrow*, and stay stale until the planner has found places for these regions.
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
    Absentees, Applied, BlockSpan, Command, Config, CopyMap, Level, Member, MemberState,
    MirrorInfo, NodeInfo, PoolCommand, REGION, RegionSet, Regions, Runs, refuse,
};
use crate::VecSet;
use crate::ids::{BlockNo, DiskId, Epoch, FsId, MirrorId, NodeId, REGION_BLOCKS, Revision};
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

    /// The backed regions for which a copy has no places.
    pub(crate) fn lacked_by(&self, copy: &Member) -> Regions {
        &self.backed() - &copy.map.backed(self.blocks)
    }

    /// Whether a copy lacks places for regions that another one has brought back.
    pub(super) fn is_narrow(&self, copy: &Member) -> bool {
        copy.state != MemberState::InSync && !self.lacked_by(copy).is_empty()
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

    /// Whether a file system has kept its copies since an earlier configuration, and no node or
    /// disk has come or gone. Refills and trims begin epochs too, but disturb no repair, because an
    /// unbacked region reads like an empty one.
    #[must_use]
    pub fn is_undisturbed_since(&self, earlier: &Config, fs: FsId) -> bool {
        let has_same_nodes = || {
            let life = |(id, node): (&NodeId, &NodeInfo)| (*id, node.up, node.changed);
            self.nodes
                .iter()
                .map(life)
                .eq(earlier.nodes.iter().map(life))
        };
        let is_kept = |(id, old): (&MirrorId, &MirrorInfo)| {
            let serves_alike = |copy: &Member| self.serves(copy.disk) == earlier.serves(copy.disk);
            self.mirrors
                .get(id)
                .is_none_or(|new| new.has_same_copies(old) && new.members.iter().all(serves_alike))
        };
        let mut own = earlier.mirrors.iter().filter(|(_, mirror)| mirror.fs == fs);

        self.epoch == earlier.epoch
            || has_same_nodes()
                && self.rollbacks.synced == earlier.rollbacks.synced
                && self.last_revert(fs) == earlier.last_revert(fs)
                && own.all(is_kept)
    }

    /// The configuration as it would be after a file system has given its empty space back.
    #[must_use]
    pub fn as_if_trimmed(&self, mirrors: VecSet<MirrorId>, regions: &RegionSet) -> Config {
        let mut after = self.clone();
        let revision = after.revision();
        after.apply(&Command::Pool(PoolCommand::Release { revision, mirrors }));

        let mut regions = regions.clone();
        regions.retain(|mirror, _| after.mirrors.contains_key(&mirror));
        let regions = after.affordable(&regions);
        let revision = after.revision();
        after.apply(&Command::Pool(PoolCommand::Trim { revision, regions }));
        after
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

    /// The narrow copies that wait only for places. Until a current copy serves, a narrow one may
    /// be all that is left of its mirror, so it must not change.
    #[must_use]
    pub fn copies_to_widen(&self) -> Vec<(MirrorId, DiskId)> {
        let mut waiting = Vec::new();
        for (id, mirror) in &self.mirrors {
            let is_held = |copy: &Member| self.rollbacks.holds(*id, copy.disk);
            let mut copies = mirror.members.iter();
            if !copies.any(|copy| self.is_current(copy)) || mirror.members.iter().any(is_held) {
                continue;
            }

            let narrow = mirror.members.iter().filter(|copy| mirror.is_narrow(copy));
            let serving = narrow.filter(|copy| self.serves(copy.disk));
            waiting.extend(serving.map(|copy| (*id, copy.disk)));
        }
        waiting
    }

    /// Whether a narrow copy may get these runs for all that it lacks.
    pub(super) fn can_widen(&self, id: MirrorId, disk: DiskId, runs: &Runs) -> bool {
        if !self.copies_to_widen().contains(&(id, disk)) {
            return false;
        }

        let mirror = &self.mirrors[&id];
        let places = CopyMap::scattered(runs.clone());
        let has_place = |copy: &Member| {
            copy.disk == disk
                && self.is_free(disk, &places, mirror.blocks, &mirror.lacked_by(copy))
                && copy.map.with(runs, mirror.blocks).is_some()
        };
        !self.has_waste_of(disk, id) && mirror.members.iter().any(has_place)
    }

    /// Lets the resync of a narrow copy begin, in these further runs. The caller must begin the
    /// next epoch.
    pub(super) fn widen_and_wake(&mut self, id: MirrorId, disk: DiskId, runs: &Runs) {
        self.widen_copy(id, disk, runs);
        if let Some((copy, _)) = self.copy_mut(id, disk)
            && let MemberState::Stale { since } = copy.state
        {
            copy.state = MemberState::Syncing { since };
        }
    }

    /// Forgets the mirrors that have gone, and keeps the narrow copies stale whichever command has
    /// woken them.
    pub(super) fn settle_backing(&mut self) {
        self.unpromised_trims
            .retain(|id, _| self.mirrors.contains_key(id));

        for mirror in self.mirrors.values_mut() {
            for at in 0..mirror.members.len() {
                if let MemberState::Syncing { since } = mirror.members[at].state
                    && mirror.is_narrow(&mirror.members[at])
                {
                    mirror.members[at].state = MemberState::Stale { since };
                }
            }
        }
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
