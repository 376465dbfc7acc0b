//! Keeps the absent copies of mirrors that have gone back to the pool.
//!
//! Only the current copies have shown that such a mirror was empty. An absent one may still be the
//! better copy, because its partner was rolled back. Or its partner dies, and the file system
//! reverts to a time in which files pointed into that mirror. So the copy is *kept*: its places are
//! waste, but no node clears them yet.
//!
//! Invariants:
//! - A kept copy stays until its disk has left, or until a recovery has compared that disk with one
//!   that showed the mirror empty, and no outdated copy in service could take over.
//! - A mirror is *wanted* back when an outdated copy takes over in its file system, or when the
//!   copies that showed it empty turn out to have been images. It then reverts like any other.
//! - It comes back only on a disk that serves. Until it has a second current copy, an accepted loss
//!   of that disk lets it go again. So it never keeps an administrator from giving a dead disk up.
//!
//! Excludes: which mirrors may go (`release`), and the clearing (`mirror`).

use super::{Comparison, Config, Member, MemberState, MirrorInfo, Waste};
use crate::ids::{DiskId, Epoch, FsId, MirrorId};
use crate::{VecMap, VecSet};
use serde::{Deserialize, Serialize};

/// The section of the configuration for the kept copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptCopies {
    mirrors: VecMap<MirrorId, KeptMirror>,
    /// The mirrors that have come back, and have had no second current copy since.
    revived: VecSet<MirrorId>,
}

/// A released mirror that can come back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KeptMirror {
    /// It has only the kept copies. Each is stale since the last epoch in which it was current.
    info: MirrorInfo,
    /// The disks whose copies have shown that it was empty.
    provers: Vec<DiskId>,
    /// Whether it comes back as soon as one of its disks serves.
    is_wanted: bool,
    /// See [`Config::may_have_holes`].
    may_have_holes: bool,
}

impl KeptMirror {
    fn disks(&self) -> impl Iterator<Item = DiskId> {
        self.info.members.iter().map(|copy| copy.disk)
    }
}

impl KeptCopies {
    /// The released mirrors that can come back.
    pub fn mirrors(&self) -> impl Iterator<Item = MirrorId> {
        self.mirrors.keys().copied()
    }

    /// Those mirrors, each with only its kept copies.
    pub(super) fn infos(&self) -> impl Iterator<Item = (&MirrorId, &MirrorInfo)> {
        self.mirrors.iter().map(|(id, kept)| (id, &kept.info))
    }

    pub(super) fn info_mut(&mut self, id: MirrorId) -> Option<&mut MirrorInfo> {
        Some(&mut self.mirrors.get_mut(&id)?.info)
    }

    /// The disk of each kept copy.
    pub fn disks(&self) -> impl Iterator<Item = DiskId> {
        self.mirrors.values().flat_map(KeptMirror::disks)
    }

    /// Whether a disk keeps a copy of a released mirror.
    #[must_use]
    pub fn contains(&self, mirror: MirrorId, disk: DiskId) -> bool {
        let kept = self.mirrors.get(&mirror);
        kept.is_some_and(|kept| kept.disks().any(|own| own == disk))
    }

    /// The file systems that would get mirrors back if this disk served.
    #[must_use]
    pub fn wanted_from(&self, disk: DiskId) -> VecSet<FsId> {
        let wanted = self.mirrors.values().filter(|kept| kept.is_wanted);
        let on_disk = wanted.filter(|kept| kept.disks().any(|own| own == disk));
        on_disk.map(|kept| kept.info.fs).collect()
    }

    /// Whether an accepted loss may do without a mirror that has no older copy.
    pub(super) fn is_just_revived(&self, mirror: MirrorId) -> bool {
        self.revived.contains(&mirror)
    }

    /// Keeps only the selected copies.
    fn retain(&mut self, mut stays: impl FnMut(&KeptMirror, DiskId) -> bool) {
        self.mirrors.retain(|_, kept| {
            let mut copies = kept.info.members.clone();
            copies.retain(|copy| stays(kept, copy.disk));
            kept.info.members = copies;
            !kept.info.members.is_empty()
        });
    }

    /// Lets the nodes clear all kept copies on these disks.
    pub(super) fn give_up_on(&mut self, disks: &VecSet<DiskId>) {
        self.retain(|_, disk| !disks.contains(&disk));
    }

    /// An administrator has chosen the present state of a file system.
    pub(super) fn want_nothing_of(&mut self, fs: FsId) {
        for kept in self.mirrors.values_mut().filter(|kept| kept.info.fs == fs) {
            kept.is_wanted = false;
        }
    }
}

impl Config {
    /// The areas of a disk that its node must clear: its waste without the kept copies.
    pub fn waste_to_clear(&self, disk: DiskId) -> impl Iterator<Item = &Waste> {
        let areas = self.disks.get(&disk).into_iter();
        let areas = areas.flat_map(|info| &info.waste);
        areas.filter(move |area| !self.kept_copies.contains(area.mirror, disk))
    }

    /// Whether the node of a disk is clearing an area there now.
    #[must_use]
    pub fn is_clearing(&self, disk: DiskId) -> bool {
        self.serves(disk) && self.waste_to_clear(disk).next().is_some()
    }

    /// Looks ahead to the time when the nodes have cleared all that they are clearing now.
    pub fn assume_cleared(&mut self) {
        let absent = self.absentees().disks;
        for (id, disk) in self.disks.iter_mut().filter(|(id, _)| !absent.contains(id)) {
            disk.waste
                .retain(|area| self.kept_copies.contains(area.mirror, *id));
        }
    }

    /// Keeps the copies of a mirror that could take over. Call this before it is discarded.
    pub(super) fn keep_older_copies(&mut self, id: MirrorId) {
        let mut info = self.mirrors[&id].clone();
        info.members.retain_mut(|copy| {
            let Some(since) = self.age_of_older_copy(id, copy) else {
                return false;
            };
            copy.state = MemberState::Stale { since };
            true
        });
        if !info.members.is_empty() {
            let kept = KeptMirror {
                info,
                provers: self.in_sync_disks(id),
                is_wanted: false,
                may_have_holes: self.may_have_holes(id),
            };
            self.kept_copies.mirrors.insert(id, kept);
        }
    }

    /// Follows the takeover of a mirror's outdated copy on `successor`, whose files may point into
    /// released mirrors. The caller must begin the next epoch.
    pub(super) fn revive_kept_mirrors(&mut self, reverted: MirrorId, successor: DiskId) {
        let Some(fs) = self.mirrors.get(&reverted).map(|info| info.fs) else {
            return;
        };

        // The file system waits for the successor, and the other disks of its node return with it.
        // Any further absent disk may return after the repair.
        let awaited = self.node_of(successor);
        let mut late = self.absentees().disks;
        late.retain(|disk| self.node_of(*disk) != awaited || self.disks[disk].is_out());
        late.remove(&successor);

        for kept in self.kept_copies.mirrors.values_mut() {
            let has_copy_in_time = kept.disks().any(|disk| !late.contains(&disk));
            kept.is_wanted |= kept.info.fs == fs && has_copy_in_time;
        }
        self.revive_wanted_of(fs);
    }

    /// Giving up the last copies that are ahead chooses the present state of their file system.
    pub(super) fn want_nothing_for_side_on(&mut self, lost: &VecSet<DiskId>) {
        for fs in Vec::from_iter(self.filesystems.keys().copied()) {
            let ahead = self.copies_ahead(fs);
            if !ahead.is_empty() && ahead.iter().all(|(_, disk)| lost.contains(disk)) {
                self.kept_copies.want_nothing_of(fs);
            }
        }
    }

    /// Follows a comparison that may show a mirror to have gone on a false proof. The caller must
    /// begin the next epoch.
    pub(super) fn doubt_proofs(&mut self, comparison: &Comparison) {
        for (id, kept) in self.kept_copies.mirrors.clone() {
            let has_forgotten_writes = kept
                .disks()
                .any(|disk| comparison.forgotten.contains_key(&disk));
            if has_forgotten_writes
                || self.have_served_as_images(&kept.provers, &comparison.rollbacks)
            {
                let is_wanted = true;
                self.kept_copies
                    .mirrors
                    .insert(id, KeptMirror { is_wanted, ..kept });
            }
        }
        self.revive_wanted_mirrors();
    }

    /// Brings back the wanted mirrors whose disks serve. Beside diverged copies, the choice of a
    /// side decides about them. The caller must begin the next epoch.
    pub(super) fn revive_wanted_mirrors(&mut self) {
        let kept = self.kept_copies.mirrors.values();
        for fs in VecSet::from_iter(kept.map(|kept| kept.info.fs)) {
            if self.copies_ahead(fs).is_empty() {
                self.revive_wanted_of(fs);
            }
        }
    }

    fn revive_wanted_of(&mut self, fs: FsId) {
        for (id, kept) in self.kept_copies.mirrors.clone() {
            let serving = kept
                .info
                .members
                .iter()
                .filter(|copy| self.serves(copy.disk));
            let newest = serving.max_by_key(|copy| kept_since(copy));
            if let Some(disk) = newest.map(|copy| copy.disk)
                && kept.is_wanted
                && kept.info.fs == fs
            {
                self.revive(id, kept.info, disk);
            }
        }
    }

    /// Gives a mirror back to its file system, even above its limit. It continues on `best`.
    fn revive(&mut self, id: MirrorId, mut info: MirrorInfo, best: DiskId) {
        for copy in &mut info.members {
            // The disk may have failed meanwhile, so its record of its contents counts for nothing.
            self.note_age(id, copy.disk, kept_since(copy));
            copy.state = MemberState::Stale { since: Epoch(0) };
        }

        self.reinstate(id, info);
        self.kept_copies.revived.insert(id);
        self.continue_with(id, best);
        self.wake_copies();
    }

    /// Lets a revived mirror go again, because its disk is lost. The caller must begin the next
    /// epoch.
    pub(super) fn abandon_revived(&mut self, id: MirrorId) {
        let Some(fs) = self.filesystems.get_mut(&self.mirrors[&id].fs) else {
            return;
        };
        fs.mirrors.retain(|other| *other != id);

        // Files may point into it, so the first mirror asks for the repair in its place.
        if let Some(&first) = fs.mirrors.first() {
            self.note_revert(first, self.epoch.next());
            self.note_suspect(first);
        }
        self.discard(vec![id]);
    }

    /// Turns the kept copies of a mirror into its members again.
    fn reinstate(&mut self, id: MirrorId, info: MirrorInfo) {
        let kept = self.kept_copies.mirrors.remove(&id);
        if kept.is_some_and(|kept| kept.may_have_holes) {
            self.unchecked_mirrors.insert(id);
        }
        for copy in &info.members {
            if let Some(disk) = self.disks.get_mut(&copy.disk) {
                // An earlier trim may have left further waste of this mirror.
                let is_kept = |area: &Waste| copy.map.index_at(area.base, info.blocks).is_some();
                disk.waste.retain(|area| !is_kept(area));
            }
        }

        if let Some(fs) = self.filesystems.get_mut(&info.fs) {
            let place = fs.mirrors.partition_point(|other| *other < id);
            fs.mirrors.insert(place, id);
        }
        self.mirrors.insert(id, info);
    }

    /// Brings back the mirrors that a cluster would revive if only these disks were `left`. They
    /// have no current copy, so the result serves only to read stopped disks.
    pub fn revive_for_salvage(&mut self, left: &VecSet<DiskId>) {
        let mut needed = self.kept_copies.mirrors.clone();
        needed.retain(|_, kept| kept.disks().any(|disk| left.contains(&disk)));
        needed.retain(|_, kept| kept.is_wanted || self.reverts_on(kept.info.fs, left));
        for (id, kept) in needed {
            self.reinstate(id, kept.info);
        }
    }

    /// Whether an outdated copy would take over in a file system if only these disks were `left`.
    fn reverts_on(&self, fs: FsId, left: &VecSet<DiskId>) -> bool {
        let mut mirrors = self.mirrors.iter().filter(|(_, info)| info.fs == fs);
        mirrors.any(|(id, info)| {
            let has_current = self
                .in_sync_disks(*id)
                .iter()
                .any(|disk| left.contains(disk));
            let mut copies = info.members.iter().filter(|copy| left.contains(&copy.disk));
            !has_current && copies.any(|copy| self.age_of_older_copy(*id, copy).is_some())
        })
    }

    /// Lets the nodes clear the kept copies that no revert can want any more.
    pub(super) fn settle_kept_copies(&mut self) {
        let mut own = std::mem::take(&mut self.kept_copies);
        let mut has_new_work = false;
        own.retain(|kept, disk| {
            let fs = kept.info.fs;
            if !self.filesystems.contains_key(&fs) || !self.disks.contains_key(&disk) {
                return false;
            }
            let is_compared = self.is_compared(disk) && self.has_compared_any(&kept.provers);
            let is_needless = !kept.is_wanted && is_compared && !self.may_revert_at_once(fs);
            has_new_work |= is_needless;
            !is_needless
        });
        own.revived.retain(|id| {
            let info = self.mirrors.get(id);
            info.is_some_and(|info| self.in_sync_disks(*id).len() < self.wanted(info).min(2))
        });
        self.kept_copies = own;

        // The nodes look for waste only in a new revision.
        if has_new_work {
            self.revise();
        }
    }

    /// Whether a disk serves, and a whole recovery has followed its return.
    fn is_compared(&self, disk: DiskId) -> bool {
        let node = self.node_of(disk).and_then(|id| self.nodes.get(&id));
        self.serves(disk) && node.is_some_and(|node| node.has_recovered())
    }

    /// Whether one of these disks is compared, or all have left. One that is no image confirms the
    /// proof of a release.
    fn has_compared_any(&self, provers: &[DiskId]) -> bool {
        let have_left = provers.iter().all(|disk| !self.disks.contains_key(disk));
        have_left || provers.iter().any(|disk| self.is_compared(*disk))
    }

    /// Whether a file system has a held copy, or an outdated one in service that could take over.
    fn may_revert_at_once(&self, fs: FsId) -> bool {
        let mut mirrors = self.mirrors.iter().filter(|(_, info)| info.fs == fs);
        mirrors.any(|(id, info)| {
            info.members.iter().any(|copy| {
                let could_take_over = self.age_of_older_copy(*id, copy).is_some();
                self.rollbacks.holds(*id, copy.disk) || could_take_over && self.serves(copy.disk)
            })
        })
    }

    /// Panics unless each kept copy belongs to a released mirror, and still has its places.
    pub(super) fn assert_kept_copies(&self) {
        for (id, kept) in &self.kept_copies.mirrors {
            assert!(self.is_released(*id), "{id}: kept, but not released");
            for copy in &kept.info.members {
                let mut waste = self.disks[&copy.disk].waste.iter();
                assert!(
                    waste.any(|area| area.mirror == *id),
                    "{id}: the kept copy on {} has lost its places",
                    copy.disk
                );
            }
        }
    }
}

/// The last epoch in which a kept copy was current.
fn kept_since(copy: &Member) -> Epoch {
    match copy.state {
        MemberState::Stale { since } | MemberState::Syncing { since } => since,
        MemberState::InSync => Epoch::default(),
    }
}

#[cfg(test)]
mod tests;
