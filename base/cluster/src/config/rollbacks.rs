//! Decides which copies count after a disk was rolled back to an earlier state.
//!
//! A copy on such a disk gets a resync if another current copy exists. Otherwise the mirror
//! reverts to its best copy (`safeguards`), and waits for it if it is away (`later_copies`). If
//! programs have already worked on the image, the cluster *holds* each copy that may be better: it
//! stays `Stale` although its disk serves.
//!
//! Invariants:
//! - A held copy gets no write and no resync, and the planner does not drop it.
//! - Only an administrator chooses between two copies that may both have writes of their own.
//! - A mirror never reverts to a half-filled copy while a filled one exists.
//!
//! Excludes: how the nodes find such a disk (`mirror`), and the repair (`node`).

mod forgotten;
mod later_copies;

pub use forgotten::ForgottenTime;

use super::{Applied, Config, Member, MemberState, refuse};
use crate::ids::{DiskId, Epoch, FsId, MirrorId, NodeId};
use crate::{VecMap, VecSet};
use serde::{Deserialize, Serialize};

/// The number of gaps that the configuration keeps for each disk. It exceeds the number that a
/// disk can show, or a recovery could find a forgotten one again and again.
pub const GAPS_MAX: usize = 64;
/// A resync since this epoch compares all tags.
const FIRST_EPOCH: Epoch = Epoch(1);

/// How far a disk has got: a durable write in its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The epoch in which the disk accepted the write.
    pub epoch: Epoch,
    /// The sequence number of the write's record.
    pub sequence: u64,
}

/// The writes that a rollback has taken from a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The last write that the disk has kept.
    pub after: Position,
    /// The epoch from which the disk has its writes again.
    pub until: Epoch,
}

impl Gap {
    /// Whether the disk has lost this write.
    #[must_use]
    pub fn contains(&self, position: Position) -> bool {
        self.after < position && position.epoch < self.until
    }
}

/// A recovery's finding about one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    /// The writes that the disk has lost.
    pub gap: Gap,
    /// The epoch of the earliest lost write that a node knows of.
    pub lost: Epoch,
    /// The last epoch in whose recovery the disk took part.
    pub recovered: Epoch,
    /// The disks that know of a lost write. So their own state is a later one.
    pub witnesses: VecSet<DiskId>,
}

impl Rollback {
    /// Whether the disk has served since its rollback, because no witness was up.
    fn is_late(&self) -> bool {
        self.recovered > self.lost
    }

    /// The epoch in which the disk has certainly had the state that it went back to.
    pub(super) fn epoch(&self) -> Epoch {
        if self.is_late() {
            self.gap.after.epoch
        } else {
            self.gap.after.epoch.max(self.recovered)
        }
    }

    /// The epoch from which programs work with the disk's older contents. After a late finding,
    /// that epoch has passed, and only the nodes that were away still know the lost writes.
    pub(super) fn serves_from(&self, now: Epoch) -> Epoch {
        if self.is_late() {
            self.gap.until.min(self.recovered)
        } else {
            now.next()
        }
    }
}

/// Why a copy stays as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeldCopy {
    /// Its disk was away. The copy is ahead if its disk knows a write in this gap of that disk.
    Uncompared(DiskId, Gap),
    /// It may have writes that the current copy lacks.
    Ahead,
}

/// The result of one recovery's comparison of the disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The disks with a gap that the configuration does not know yet.
    pub rollbacks: VecMap<DiskId, Rollback>,
    /// The uncompared copies whose disks have returned, each with whether it is ahead.
    pub returned: VecMap<(MirrorId, DiskId), bool>,
    /// The disks that know of a time that the configuration lacks.
    pub forgotten: VecMap<DiskId, ForgottenTime>,
}

/// See [`super::PoolCommand::Rollbacks`]. Add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RollbackCommand {
    /// The recovery of this epoch has found something. Begins a new epoch. Any other epoch ignores
    /// the command, because all nodes propose it.
    Compared(Epoch, Comparison),
    /// Where the copies of a file system have diverged, those on this node stay. Begins a new
    /// epoch.
    Keep(FsId, NodeId),
}

/// The known rollbacks, and what the cluster needs to judge the next one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollbacks {
    /// The gaps that the cluster has dealt with.
    pub gaps: VecMap<DiskId, Vec<Gap>>,
    /// The copies that stay as they are.
    pub held: VecMap<(MirrorId, DiskId), HeldCopy>,
    /// The reverted mirrors whose cause is a rollback.
    reverted: VecSet<MirrorId>,
    /// The epoch that began when a resync last ended on each disk.
    pub(super) synced: VecMap<DiskId, Epoch>,
    /// The copies that are younger than their mirrors, each with the epoch that began when it was
    /// filled.
    pub(super) filled: VecMap<(MirrorId, DiskId), Option<Epoch>>,
}

impl Rollbacks {
    /// Whether the cluster holds a copy.
    #[must_use]
    pub fn holds(&self, mirror: MirrorId, disk: DiskId) -> bool {
        self.held.contains_key(&(mirror, disk))
    }

    /// Whether a copy has ever had all blocks of its mirror.
    #[must_use]
    pub fn is_filled(&self, mirror: MirrorId, disk: DiskId) -> bool {
        self.filled.get(&(mirror, disk)) != Some(&None)
    }

    pub(super) fn has_synced_after(&self, disk: DiskId, epoch: Epoch) -> bool {
        self.synced.get(&disk).is_some_and(|last| *last > epoch)
    }
}

type Found = VecMap<DiskId, Rollback>;

impl Config {
    /// Whether a rollback has reverted a part of a file system, and the repair or the
    /// administrator's acknowledgement is still open.
    #[must_use]
    pub fn is_rolled_back(&self, fs: FsId) -> bool {
        let mut reverted = self.rollbacks.reverted.iter();
        reverted.any(|mirror| self.belongs_to(*mirror, fs))
    }

    /// The copies of a file system that are ahead, and wait for an administrator's choice.
    #[must_use]
    pub fn copies_ahead(&self, fs: FsId) -> Vec<(MirrorId, DiskId)> {
        let mut copies = Vec::new();
        for ((mirror, disk), why) in &self.rollbacks.held {
            if *why == HeldCopy::Ahead && self.belongs_to(*mirror, fs) {
                copies.push((*mirror, *disk));
            }
        }
        copies
    }

    /// Whether each copy of a mirror is in sync, and can be read.
    #[must_use]
    pub fn has_all_copies(&self, mirror: MirrorId) -> bool {
        let mut copies = self.members_of(mirror).iter();
        copies.all(|copy| copy.state == MemberState::InSync && self.serves(copy.disk))
    }

    /// The disks with the in-sync copies of a mirror.
    #[must_use]
    pub fn in_sync_disks(&self, mirror: MirrorId) -> Vec<DiskId> {
        let copies = self.members_of(mirror).iter();
        let in_sync = copies.filter(|copy| copy.state == MemberState::InSync);
        in_sync.map(|copy| copy.disk).collect()
    }

    /// The disks whose nodes name the current side of a diverged mirror. A stand-in counts only if
    /// no regular copy is in sync, because its node may also have copies of the other side.
    #[must_use]
    pub fn current_side(&self, mirror: MirrorId) -> Vec<DiskId> {
        let mut disks = self.in_sync_disks(mirror);
        let is_regular = |disk: &DiskId| !self.stand_ins.contains(mirror, *disk);
        if disks.iter().any(is_regular) {
            disks.retain(is_regular);
        }
        disks
    }

    /// Whether the current side of a diverged mirror stems from an image that was taken before its
    /// copy was filled. That side lacks old data too, so nobody may choose it.
    #[must_use]
    pub fn has_unfilled_side(&self, mirror: MirrorId) -> bool {
        let mut in_sync = self.in_sync_disks(mirror).into_iter();
        in_sync.any(|disk| !self.rollbacks.is_filled(mirror, disk))
    }

    pub(super) fn members_of(&self, mirror: MirrorId) -> &[Member] {
        self.mirrors.get(&mirror).map_or(&[], |info| &info.members)
    }

    pub(super) fn state_of(&self, (mirror, disk): (MirrorId, DiskId)) -> Option<MemberState> {
        let mut copies = self.members_of(mirror).iter();
        Some(copies.find(|copy| copy.disk == disk)?.state)
    }

    pub(super) fn change_rollbacks(&mut self, command: &RollbackCommand) -> Result<(), Applied> {
        match command {
            RollbackCommand::Compared(epoch, _) if *epoch != self.epoch => return Ok(()),
            RollbackCommand::Compared(_, comparison) => self.note_comparison(comparison),
            RollbackCommand::Keep(fs, node) => self.keep_side(*fs, *node)?,
        }
        self.epoch = self.epoch.next();
        self.wake_copies();
        Ok(())
    }

    fn note_comparison(&mut self, comparison: &Comparison) {
        for (disk, time) in &comparison.forgotten {
            self.note_forgotten(*disk, time);
        }

        let found = &comparison.rollbacks;
        for (disk, rollback) in found {
            self.note_gap(*disk, rollback);
        }

        for (&(mirror, disk), is_ahead) in &comparison.returned {
            let was_held = self.rollbacks.held.remove(&(mirror, disk)).is_some();
            if was_held && *is_ahead && self.rollbacks.is_filled(mirror, disk) {
                self.rollbacks.held.insert((mirror, disk), HeldCopy::Ahead);
            }
        }

        for mirror in Vec::from_iter(self.mirrors.keys().copied()) {
            if self.has_all_writes(&self.in_sync_disks(mirror), found) {
                for (disk, rollback) in found {
                    let since = self.resync_start(*disk, rollback);
                    self.outdate(mirror, *disk, since);
                }
            } else {
                self.revert_to_best(mirror, found);
            }
        }
        self.doubt_proofs(comparison);
    }

    /// Whether an in-sync partner of a rolled-back disk may have copied its old contents.
    fn may_share_gap(&self, partner: DiskId, past: &Rollback) -> bool {
        past.is_late() && self.rollbacks.has_synced_after(partner, past.lost)
    }

    fn note_gap(&mut self, disk: DiskId, rollback: &Rollback) {
        let gaps = self.rollbacks.gaps.entry(disk).or_default();
        if gaps.len() == GAPS_MAX {
            gaps.remove(0);
        }
        gaps.push(rollback.gap);
        self.background.distrust(disk);

        for ((_, on), filled) in &mut self.rollbacks.filled {
            if *on == disk {
                filled.take_if(|epoch| *epoch > rollback.recovered);
            }
        }
    }

    /// The epoch since which the copies on a rolled-back disk may differ from the current ones.
    fn resync_start(&self, disk: DiskId, rollback: &Rollback) -> Epoch {
        // The image may show a copy in the middle of a resync, which also lacks older writes.
        let was_in_sync = rollback.gap.after != Position::default()
            && !self.rollbacks.has_synced_after(disk, rollback.recovered);
        if was_in_sync && !rollback.is_late() {
            rollback.recovered.min(self.epoch)
        } else {
            FIRST_EPOCH
        }
    }

    /// Whether an in-sync copy of a mirror has lost nothing. A copy that is away counts, because
    /// the mirror waits for it, and its return begins the next comparison.
    fn has_all_writes(&self, in_sync: &[DiskId], found: &Found) -> bool {
        let may_share_a_gap = |disk: DiskId| {
            let mut sources = in_sync.iter().filter_map(|source| found.get(source));
            sources.any(|past| self.may_share_gap(disk, past))
        };
        in_sync
            .iter()
            .any(|disk| !found.contains_key(disk) && !may_share_a_gap(*disk))
    }

    /// Whether all these copies of a mirror lack writes, and have served like that.
    pub(super) fn have_served_as_images(&self, copies: &[DiskId], found: &Found) -> bool {
        let mut findings = copies.iter().filter_map(|disk| found.get(disk));
        findings.any(Rollback::is_late) && !self.has_all_writes(copies, found)
    }

    /// Continues a mirror with its latest copy, and holds those that may be later still.
    fn revert_to_best(&mut self, mirror: MirrorId, found: &Found) {
        let in_sync = self.in_sync_disks(mirror);
        let past = Vec::from_iter(in_sync.iter().filter_map(|disk| found.get_key_value(disk)));
        let Some(&(&source, rollback)) = past.first() else {
            return;
        };

        // After a late finding, programs may have built on the old contents.
        let is_late = past.iter().any(|(_, rollback)| rollback.is_late());
        let rivals = self.rivals(mirror, rollback.gap);
        let mut best = source;
        for rival in &rivals {
            let may_win = self.serves(*rival) && (!is_late || in_sync.contains(rival));
            if may_win && self.is_ahead(mirror, *rival, best, found) {
                best = *rival;
            }
        }

        if !is_late && self.prefer_later_copy(mirror, best, &rivals, found) {
            return;
        }

        for rival in rivals.into_iter().filter(|rival| *rival != best) {
            if !is_late && self.supersedes(mirror, best, rival, found) {
                continue;
            }

            // A partner without a finding of its own may have copied the old contents.
            let shared = in_sync.contains(&rival).then_some(rollback);
            self.note_rival(mirror, rival, found.get(&rival).or(shared));
            if self.is_ahead(mirror, rival, best, found) {
                self.rollbacks.held.insert((mirror, rival), HeldCopy::Ahead);
            } else if !self.serves(rival) {
                let why = HeldCopy::Uncompared(source, rollback.gap);
                self.rollbacks.held.insert((mirror, rival), why);
            }
        }

        for (_, rollback) in past {
            self.note_revert(mirror, rollback.serves_from(self.epoch));
        }
        match found.get(&best) {
            Some(own) => self.note_survivor(mirror, best, own),
            None if in_sync.contains(&best) => self.note_survivor(mirror, best, rollback),
            None => {
                self.note_takeover(mirror, best);
                self.revive_kept_mirrors(mirror, best);
            }
        }
        self.revert_to(mirror, best);
    }

    /// The copies of a mirror that may have all writes from before a gap.
    fn rivals(&self, mirror: MirrorId, gap: Gap) -> Vec<DiskId> {
        let mut in_sync = self.in_sync_disks(mirror).into_iter();
        let has_filled_source = in_sync.any(|disk| self.rollbacks.is_filled(mirror, disk));

        let mut rivals = Vec::new();
        for copy in self.members_of(mirror) {
            let is_older = match copy.state {
                MemberState::InSync => false,
                // The first epoch says nothing about a copy's age.
                MemberState::Stale { since } | MemberState::Syncing { since } => {
                    has_filled_source && FIRST_EPOCH < since && since < gap.after.epoch
                }
            };
            if !is_older
                && self.rollbacks.is_filled(mirror, copy.disk)
                && !self.rollbacks.holds(mirror, copy.disk)
            {
                rivals.push(copy.disk);
            }
        }
        rivals
    }

    fn is_ahead(&self, mirror: MirrorId, rival: DiskId, of: DiskId, found: &Found) -> bool {
        let knows_more = found
            .get(&of)
            .is_some_and(|rollback| rollback.witnesses.contains(&rival));
        knows_more || !self.rollbacks.is_filled(mirror, of)
    }

    /// Makes one copy the only current one, although it may lack acknowledged writes.
    fn revert_to(&mut self, mirror: MirrorId, best: DiskId) {
        for copy in self.members_of(mirror).to_vec() {
            if copy.disk != best {
                self.outdate(mirror, copy.disk, FIRST_EPOCH);
            }
        }
        self.set_state(mirror, best, MemberState::InSync);
        self.note_rolled_back(mirror);
    }

    /// Reports a loss, and asks for the repair.
    fn note_rolled_back(&mut self, mirror: MirrorId) {
        self.rollbacks.reverted.insert(mirror);
        self.note_suspect(mirror);
    }

    /// Makes a copy stale since an epoch, or since an earlier one. The caller must begin the next
    /// epoch, and wake the copies.
    fn outdate(&mut self, mirror: MirrorId, disk: DiskId, epoch: Epoch) {
        let since = match self.state_of((mirror, disk)) {
            None => return,
            Some(MemberState::InSync) => epoch,
            Some(MemberState::Stale { since } | MemberState::Syncing { since }) => since.min(epoch),
        };
        self.set_state(mirror, disk, MemberState::Stale { since });

        // This rejects late reports of a resync that has compared less.
        let node = self.node_of(disk).and_then(|id| self.nodes.get_mut(&id));
        if let Some(node) = node.filter(|node| node.up) {
            node.changed = self.epoch.next();
        }
    }

    pub(super) fn set_state(&mut self, mirror: MirrorId, disk: DiskId, state: MemberState) {
        if let Some(info) = self.mirrors.get_mut(&mirror)
            && let Some(copy) = info.members.iter_mut().find(|copy| copy.disk == disk)
        {
            copy.state = state;
        }
    }

    fn keep_side(&mut self, fs: FsId, node: NodeId) -> Result<(), Applied> {
        let name = self.filesystem(fs)?.name.clone();
        let ahead = self.copies_ahead(fs);
        let mirrors = VecSet::from_iter(ahead.iter().map(|(mirror, _)| *mirror));
        let mut has_chosen = false;
        let mut is_unfilled = false;
        // A side that takes over wants its mirrors anew.
        self.kept_copies.want_nothing_of(fs);

        for mirror in mirrors {
            let in_sync = self.in_sync_disks(mirror);
            let held = ahead.iter().filter(|(of, _)| *of == mirror);
            let mut sides = self.current_side(mirror);
            sides.extend(held.map(|(_, disk)| *disk));
            let Some(&kept) = sides.iter().find(|disk| self.node_of(**disk) == Some(node)) else {
                continue;
            };
            if !self.serves(kept) {
                return Err(refuse(format!(
                    "that side's disk {kept} is out of service; bring it back first"
                )));
            }

            if !in_sync.contains(&kept) {
                self.note_revert(mirror, self.epoch.next());
                self.note_takeover(mirror, kept);
                self.revert_to(mirror, kept);
                self.revive_kept_mirrors(mirror, kept);
            } else if self.has_unfilled_side(mirror) {
                is_unfilled = true;
                continue;
            }
            for disk in in_sync.into_iter().chain(sides) {
                self.rollbacks.held.remove(&(mirror, disk));
                if self.state_of((mirror, disk)) != Some(MemberState::InSync) {
                    self.note_empty(mirror, disk);
                }
            }
            has_chosen = true;
        }

        if !has_chosen && is_unfilled {
            return Err(refuse(format!(
                "its backup is older than its copies of {name}, so it lacks old files too; keep \
                 the other side, which 'pulsar status' names"
            )));
        }
        if !has_chosen {
            return Err(refuse(format!(
                "that node has no diverged copy of {name}; 'pulsar status' names both sides"
            )));
        }
        Ok(())
    }

    /// Records that a copy is worthless until its resync ends.
    pub(super) fn note_empty(&mut self, mirror: MirrorId, disk: DiskId) {
        self.rollbacks.filled.insert((mirror, disk), None);
    }

    /// Records the end of a resync. The caller must begin the next epoch.
    pub(super) fn note_synced(&mut self, mirror: MirrorId, disk: DiskId) {
        let next = self.epoch.next();
        self.rollbacks.synced.insert(disk, next);
        self.outlived_disks.remove(&disk);
        if let Some(filled) = self.rollbacks.filled.get_mut(&(mirror, disk)) {
            filled.get_or_insert(next);
        }
    }

    /// Forgets the disks and copies that have gone, and keeps the held copies stale whichever
    /// command has woken them.
    pub(super) fn settle_rollbacks(&mut self) {
        let mut own = std::mem::take(&mut self.rollbacks);
        own.gaps.retain(|disk, _| self.disks.contains_key(disk));
        own.synced.retain(|disk, _| self.disks.contains_key(disk));
        own.filled.retain(|copy, _| self.state_of(*copy).is_some());
        own.reverted.retain(|mirror| self.has_reverted(*mirror));
        own.held.retain(|copy, _| {
            let state = self.state_of(*copy);
            state.is_some_and(|state| state != MemberState::InSync)
        });

        // Without a held rival, a current copy has all that is left of its mirror.
        for (copy, filled) in &mut own.filled {
            if filled.is_none()
                && self.state_of(*copy) == Some(MemberState::InSync)
                && own.held.keys().all(|(mirror, _)| *mirror != copy.0)
            {
                *filled = Some(self.epoch);
            }
        }

        for &(mirror, disk) in own.held.keys() {
            if let Some(MemberState::Syncing { since }) = self.state_of((mirror, disk)) {
                self.set_state(mirror, disk, MemberState::Stale { since });
            }
        }
        self.rollbacks = own;
    }
}

#[cfg(test)]
mod tests;
