//! Takes empty mirrors back into the pool.
//!
//! Invariants:
//! - A file system keeps its first mirror, which has the superblock, and its reserve.
//! - A release takes effect only in the revision for which the nodes have given their promises, and
//!   it ends that revision.
//! - A mirror with an absent copy goes only if its file system is beyond doubt. That copy is kept
//!   (`kept_copies`).
//!
//! Excludes: the proof that a mirror is empty (`sld`), and the time of a release (`node`).

use super::{Absentees, Applied, Config, Level, refuse};
use crate::VecSet;
use crate::ids::{FsId, MirrorId, Revision};
use crate::planted::{self, Bug};

impl Config {
    /// The mirrors that a file system can give back if they are empty. Every copy must be able to
    /// confirm that.
    #[must_use]
    pub fn releasable(&self, fs: FsId) -> VecSet<MirrorId> {
        self.releasable_without(fs, &Absentees::default())
    }

    /// Like [`Config::releasable`], but the copies on the `excused` disks need not confirm it.
    #[must_use]
    pub fn releasable_without(&self, fs: FsId, excused: &Absentees) -> VecSet<MirrorId> {
        let first = self.filesystems.get(&fs).and_then(|fs| fs.mirrors.first());
        let surplus = self.size_of(fs).saturating_sub(self.reserve_of(fs));
        let mut mirrors = self.confirming_mirrors(fs, excused);
        mirrors.retain(|id| Some(id) != first && self.blocks_in(&[*id].into()) <= surplus);
        mirrors
    }

    /// Whether a file system could give some space back if that were empty.
    #[must_use]
    pub fn may_shrink(&self, fs: FsId, excused: &Absentees) -> bool {
        let mirrors = self.confirming_mirrors(fs, excused).into_iter();
        let backed = mirrors.map(|id| (id, self.mirrors[&id].backed())).collect();
        !self.releasable_without(fs, excused).is_empty()
            || !self.trimmable_of(fs, &backed, excused).is_empty()
    }

    /// The mirrors of a file system whose copies can confirm that space is empty.
    pub(super) fn confirming_mirrors(&self, fs: FsId, excused: &Absentees) -> VecSet<MirrorId> {
        let may_excuse = self.level >= Level::GUARDS && self.is_beyond_doubt(fs);
        let nobody = Absentees::default();
        let excused = if may_excuse { excused } else { &nobody };

        let info = self.filesystems.get(&fs).filter(|info| info.formatted);
        let is_settled =
            |id: &MirrorId| !self.has_reverted(*id) && self.has_copies_except(*id, excused);
        let mirrors = info.into_iter().flat_map(|info| &info.mirrors);
        mirrors.copied().filter(is_settled).collect()
    }

    /// Selects the newest of these mirrors that a file system can give back together.
    #[must_use]
    pub fn releasable_of(
        &self,
        fs: FsId,
        mirrors: &VecSet<MirrorId>,
        excused: &Absentees,
    ) -> VecSet<MirrorId> {
        let mut surplus = self.size_of(fs).saturating_sub(self.reserve_of(fs));
        let fits = |id: &MirrorId| {
            surplus
                .checked_sub(self.blocks_in(&[*id].into()))
                .map(|left| surplus = left)
                .is_some()
        };
        (&self.releasable_without(fs, excused) & mirrors)
            .into_iter()
            .rev()
            .filter(fits)
            .collect()
    }

    /// Whether a mirror once existed, and has gone back to the pool.
    #[must_use]
    pub fn is_released(&self, mirror: MirrorId) -> bool {
        (1..self.next.mirror).contains(&mirror.0) && !self.mirrors.contains_key(&mirror)
    }

    /// The number of blocks in these mirrors.
    #[must_use]
    pub fn blocks_in(&self, mirrors: &VecSet<MirrorId>) -> u64 {
        mirrors
            .iter()
            .filter_map(|id| self.mirrors.get(id))
            .map(super::MirrorInfo::backed_blocks)
            .sum()
    }

    /// Whether any node is zeroing the area of a former copy.
    #[must_use]
    pub fn is_zeroing(&self) -> bool {
        self.disks.keys().any(|disk| self.is_clearing(*disk))
    }

    /// The end of a message about a lack of space, if more space will soon be free.
    pub(crate) fn zeroing_advice(&self) -> String {
        let serving = self.disks.keys().filter(|disk| self.serves(**disk));
        let areas = serving.flat_map(|disk| self.waste_to_clear(*disk));
        match areas.map(|area| u64::from(area.blocks) / 256).sum::<u64>() {
            0 => String::new(),
            mib => format!(
                ". The nodes are still zeroing {mib} MiB of old copies; try again in some minutes"
            ),
        }
    }

    pub(super) fn release_beside_absent(
        &mut self,
        revision: Revision,
        mirrors: &VecSet<MirrorId>,
    ) -> Result<(), Applied> {
        if self.level < Level::GUARDS {
            return Err(refuse(
                "not all nodes have reported a version that trims beside absent members yet",
            ));
        }
        self.release(revision, mirrors, &self.absentees());
        Ok(())
    }

    pub(super) fn release(
        &mut self,
        revision: Revision,
        mirrors: &VecSet<MirrorId>,
        excused: &Absentees,
    ) {
        if revision != self.revision() {
            return;
        }

        let gone: Vec<MirrorId> = self
            .filesystems
            .keys()
            .flat_map(|fs| self.releasable_of(*fs, mirrors, excused))
            .collect();
        for fs in self.filesystems.values_mut() {
            fs.mirrors.retain(|mirror| !gone.contains(mirror));
        }

        for id in &gone {
            if !planted::is(Bug::ReleasesAbsentCopies) {
                self.keep_older_copies(*id);
            }
        }
        self.discard(gone);
        self.revise();
        self.retire_empty();
    }
}
