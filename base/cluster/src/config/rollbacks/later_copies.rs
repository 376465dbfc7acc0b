//! Continues a mirror with a stale copy that was still current when an image was taken.
//!
//! Such a copy has all that the image has, and may have later writes. So it becomes the current
//! copy even while it is away. The mirror then waits for it, as for any last current copy.
//!
//! Invariant: the image stays whole meanwhile, so that `--accept-loss` can continue with it.
//!
//! Excludes: an image on which programs have already worked. Only an administrator can choose then.

use super::{FIRST_EPOCH, Found};
use crate::config::{Config, Level};
use crate::ids::{DiskId, Epoch, MirrorId};

impl Config {
    /// Makes the latest of the `rivals` current, if it may have writes that `best` lacks. Returns
    /// whether there was one. The caller must begin the next epoch, and wake the copies.
    pub(super) fn prefer_later_copy(
        &mut self,
        mirror: MirrorId,
        best: DiskId,
        rivals: &[DiskId],
        found: &Found,
    ) -> bool {
        if self.level < Level::GUARDS {
            return false;
        }

        let first_lacking = self.first_epoch_lacking(mirror, best, found);
        let is_witness = |rival: &DiskId| {
            let rollback = found.get(&best);
            rollback.is_some_and(|rollback| rollback.witnesses.contains(rival))
        };
        let age = |rival: &DiskId| self.last_whole_epoch(mirror, *rival);
        let mut later = rivals.to_vec();
        later.retain(|rival| *rival != best && !found.contains_key(rival));
        later.retain(|rival| age(rival) >= first_lacking || is_witness(rival));
        later.sort_by_key(|rival| (age(rival), self.serves(*rival)));
        let Some(latest) = later.pop() else {
            return false;
        };

        // `--accept-loss` chooses by age. It must try the other later copies, and then `best`.
        let mut age_of_best = first_lacking;
        if !later.is_empty() {
            age_of_best = Epoch(first_lacking.0.saturating_sub(1));
        }
        for disk in found.keys() {
            let age = if *disk == best {
                age_of_best.clamp(FIRST_EPOCH, self.epoch)
            } else {
                FIRST_EPOCH
            };
            self.outdate(mirror, *disk, age);
        }

        self.promote(mirror, latest);
        self.rollbacks.reverted.insert(mirror);
        true
    }

    /// Whether `best` has all writes of a stale copy, which therefore needs no comparison.
    pub(super) fn supersedes(
        &self,
        mirror: MirrorId,
        best: DiskId,
        stale: DiskId,
        found: &Found,
    ) -> bool {
        if self.level < Level::GUARDS || found.contains_key(&stale) {
            return false;
        }

        // The first epoch says nothing about a copy's age.
        let first_lacking = self.first_epoch_lacking(mirror, best, found);
        let age = self.age_of(mirror, stale);
        age.is_some_and(|age| FIRST_EPOCH < age && age < first_lacking)
    }

    /// The last epoch of which a stale copy may have all writes. An image lacks the end of its
    /// epoch, and the comparison has already shown whether it knows of later writes than another.
    fn last_whole_epoch(&self, mirror: MirrorId, disk: DiskId) -> Epoch {
        let age = self.age_of(mirror, disk).unwrap_or_default();
        let gaps = self.rollbacks.gaps.get(&disk).into_iter().flatten();
        let open_gaps = gaps.filter(|gap| gap.until > age && self.serves(disk));
        let before_gaps = open_gaps.map(|gap| Epoch(gap.after.epoch.0.saturating_sub(1)));
        before_gaps.fold(age, Epoch::min)
    }

    /// The first epoch of which a copy may lack writes.
    fn first_epoch_lacking(&self, mirror: MirrorId, disk: DiskId, found: &Found) -> Epoch {
        if !self.rollbacks.is_filled(mirror, disk) {
            return Epoch(0);
        }
        match found.get(&disk) {
            Some(rollback) => rollback.recovered.max(rollback.gap.after.epoch),
            None => self.age_of(mirror, disk).unwrap_or_default().next(),
        }
    }
}
