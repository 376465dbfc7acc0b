//! Remembers which mirrors have lost which snapshots in a revert.
//!
//! A copy that was behind at a snapshot point has older blocks than the snapshot, and their tags
//! do not show that. If such a copy takes over, the mirror has a *lapse*: a range of snapshots that
//! must not trust its blocks.
//!
//! Invariants:
//! - A snapshot lies in a lapse unless the epochs or a counter prove that the copy has had it.
//! - A lapse lasts as long as its snapshots, unless the copy that it has replaced comes back.
//! - Nothing is recorded below [`Level::GUARDS`].
//!
//! Excludes: the reads of such a snapshot, and the search for a counter (`fs`).

use super::{Config, Level, MemberState, Rollback, SnapshotPoint, Snapshots};
use crate::ids::{DiskId, Epoch, MirrorId};
use crate::{VecMap, VecSet};
use serde::{Deserialize, Serialize};

/// The number of absences that a disk keeps apart. Older ones join, which only adds doubts.
const ABSENCES_MAX: usize = 16;

/// Some snapshots that the current copies of some mirrors may have missed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lapse {
    /// The mirrors.
    pub mirrors: VecSet<MirrorId>,
    /// The newest snapshot before the lapse. It is 0 if there is none.
    pub whole: SnapshotPoint,
    /// The newest snapshot in the lapse.
    pub last: SnapshotPoint,
    /// The disk whose copies have taken over.
    pub disk: DiskId,
    /// The epoch in which the cluster has recorded the lapse.
    pub noted: Epoch,
    /// The epoch in whose middle the copies have stopped, until their counters have told when.
    pub stopped_in: Option<Epoch>,
}

impl Lapse {
    /// Whether a snapshot lies in the lapse.
    #[must_use]
    pub fn contains(&self, snapshot: SnapshotPoint) -> bool {
        self.whole < snapshot && snapshot <= self.last
    }
}

/// The writes that a copy lacks begin here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Lag {
    /// The first epoch of which it may lack a write.
    from: Epoch,
    /// Whether it has all writes of that epoch up to some moment.
    has_beginning: bool,
}

impl Lag {
    fn after(epoch: Epoch) -> Lag {
        Lag {
            from: epoch.next(),
            has_beginning: false,
        }
    }

    fn within(epoch: Epoch) -> Lag {
        Lag {
            from: epoch,
            has_beginning: true,
        }
    }
}

/// A held copy. Its state no longer tells its age, and an administrator may choose it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Rival {
    lag: Lag,
    held_in: Epoch,
}

/// The epochs in which some copies on a disk were behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Absence {
    /// The last epoch in which they were in sync.
    after: Epoch,
    last: Epoch,
}

/// The lapses of one file system, and what the cluster needs to judge the next revert.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lapses {
    /// The lapses, oldest first.
    pub all: Vec<Lapse>,
    /// The epoch of each snapshot. One from before [`Level::GUARDS`] has that of the level.
    epochs: VecMap<SnapshotPoint, Epoch>,
    rivals: VecMap<(MirrorId, DiskId), Rival>,
    /// The absences that have ended, oldest first. An image of a disk may date from one of them.
    absences: VecMap<DiskId, Vec<Absence>>,
}

impl Lapses {
    /// The lapses in which a snapshot lies.
    pub fn of(&self, snapshot: SnapshotPoint) -> impl Iterator<Item = &Lapse> {
        let all = self.all.iter();
        all.filter(move |lapse| lapse.contains(snapshot))
    }

    /// Whether a snapshot lies in a lapse.
    #[must_use]
    pub fn contain(&self, snapshot: SnapshotPoint) -> bool {
        self.of(snapshot).next().is_some()
    }

    fn newest_before(&self, epoch: Epoch) -> SnapshotPoint {
        let older = self.epochs.iter().filter(|(_, taken)| **taken < epoch);
        older.map(|(number, _)| *number).max().unwrap_or_default()
    }

    fn add(&mut self, mirror: MirrorId, new: Lapse) {
        let facts = |of: &Lapse| (of.whole, of.last, of.disk, of.noted, of.stopped_in);
        match self.all.iter_mut().find(|old| facts(old) == facts(&new)) {
            Some(old) => _ = old.mirrors.insert(mirror),
            None => self.all.push(Lapse {
                mirrors: [mirror].into(),
                ..new
            }),
        }
    }

    fn add_absence(&mut self, disk: DiskId, mut new: Absence) {
        let all = self.absences.entry(disk).or_default();
        while let Some(overlapping) = all.pop_if(|old| old.last >= new.after) {
            new.after = new.after.min(overlapping.after);
        }
        all.push(new);

        if all.len() > ABSENCES_MAX {
            let oldest = all.remove(0);
            all[0].after = oldest.after;
        }
    }

    /// The lag of a disk's image from this epoch.
    fn lag_of_image(&self, disk: DiskId, epoch: Epoch) -> Lag {
        let mut absences = self.absences.get(&disk).into_iter().flatten();
        match absences.find(|absence| absence.after < epoch && epoch <= absence.last) {
            Some(absence) => Lag::after(absence.after),
            None => Lag::within(epoch),
        }
    }
}

impl Snapshots {
    /// Takes the snapshots out of a lapse that are older than a write which its copies have. A
    /// snapshot point flushes all copies before any later write.
    pub(super) fn narrow_lapses(&mut self, disk: DiskId, stopped_in: Epoch, counter: u64) {
        let older = self.all.iter().rfind(|snapshot| snapshot.counter < counter);
        let proven = older.map(|snapshot| snapshot.number).unwrap_or_default();
        for lapse in &mut self.lapses.all {
            if (lapse.disk, lapse.stopped_in) == (disk, Some(stopped_in)) {
                lapse.whole = lapse.whole.max(proven);
                lapse.stopped_in = None;
            }
        }
    }
}

impl Config {
    fn lapses_of(&mut self, mirror: MirrorId) -> Option<&mut Lapses> {
        if self.level < Level::GUARDS {
            return None;
        }
        let fs = self.mirrors.get(&mirror)?.fs;
        Some(&mut self.snapshots.get_mut(&fs)?.lapses)
    }

    /// The last epoch in which an outdated copy was in sync. A copy that was never filled has no
    /// older blocks, and so needs none.
    pub(super) fn age_of(&self, mirror: MirrorId, disk: DiskId) -> Option<Epoch> {
        let mut copies = self.members_of(mirror).iter();
        self.age_of_older_copy(mirror, copies.find(|copy| copy.disk == disk)?)
    }

    /// The lag of a copy. `rollback` is a finding that its state does not show yet.
    fn lag_of(&self, mirror: MirrorId, disk: DiskId, rollback: Option<&Rollback>) -> Option<Lag> {
        let lapses = &self.snapshots_of(self.mirrors.get(&mirror)?.fs).lapses;
        let mut lags = Vec::from_iter(rollback.map(|it| lapses.lag_of_image(disk, it.epoch())));
        if let Some(age) = self.age_of(mirror, disk) {
            lags.push(Lag::after(age));

            // An earlier rollback has made the copy stale since the middle of an epoch.
            let gaps = self.rollbacks.gaps.get(&disk).into_iter().flatten();
            for gap in gaps.filter(|gap| gap.until > age) {
                lags.push(lapses.lag_of_image(disk, gap.after.epoch));
            }
        }
        lags.into_iter().min()
    }

    /// Records that a mirror lacks the snapshots from a lag on, up to the epoch before `end`.
    fn add_lapse(&mut self, mirror: MirrorId, disk: DiskId, lag: Lag, end: Epoch) {
        let noted = self.epoch;
        let Some(lapses) = self.lapses_of(mirror) else {
            return;
        };
        let lapse = Lapse {
            mirrors: VecSet::new(),
            whole: lapses.newest_before(lag.from),
            last: lapses.newest_before(end),
            disk,
            noted,
            stopped_in: lag.has_beginning.then_some(lag.from),
        };
        lapses.add(mirror, lapse);
    }

    /// Records the lapse of an outdated or held copy that is about to take over.
    pub(super) fn note_takeover(&mut self, mirror: MirrorId, disk: DiskId) {
        let mut lag = self.lag_of(mirror, disk, None);
        let is_held = self.rollbacks.holds(mirror, disk);
        if let Some(lapses) = self.lapses_of(mirror).filter(|_| is_held)
            && let Some(rival) = lapses.rivals.remove(&(mirror, disk))
        {
            // These lapses are those of the copies that have served in its place.
            for lapse in &mut lapses.all {
                if lapse.noted >= rival.held_in {
                    lapse.mirrors.remove(&mirror);
                }
            }
            lag = Some(rival.lag);
        }

        if let Some(lag) = lag {
            self.add_lapse(mirror, disk, lag, self.epoch.next());
        }
    }

    /// Records the lapse of the copy with which a mirror continues after a rollback.
    pub(super) fn note_survivor(&mut self, mirror: MirrorId, disk: DiskId, past: &Rollback) {
        let Some(lag) = self.lag_of(mirror, disk, Some(past)) else {
            return;
        };
        let end = if self.state_of((mirror, disk)) == Some(MemberState::InSync) {
            past.serves_from(self.epoch)
        } else {
            self.epoch.next()
        };
        self.add_lapse(mirror, disk, lag, end);
    }

    /// Keeps the lag of a copy that is about to be held.
    pub(super) fn note_rival(&mut self, mirror: MirrorId, disk: DiskId, past: Option<&Rollback>) {
        let held_in = self.epoch;
        let lag = self.lag_of(mirror, disk, past);
        let lag = lag.unwrap_or(Lag::after(held_in));
        if let Some(lapses) = self.lapses_of(mirror) {
            let rival = Rival { lag, held_in };
            lapses.rivals.entry((mirror, disk)).or_insert(rival);
        }
    }

    /// Records the absence of a copy whose resync is about to end.
    pub(super) fn note_absence(&mut self, mirror: MirrorId, disk: DiskId) {
        let last = self.epoch;
        if let Some(after) = self.age_of(mirror, disk)
            && let Some(lapses) = self.lapses_of(mirror)
        {
            lapses.add_absence(disk, Absence { after, last });
        }
    }

    /// Gives new snapshots their epoch, and forgets what no snapshot needs.
    pub(super) fn settle_lapses(&mut self) {
        if self.level < Level::GUARDS {
            return;
        }

        for Snapshots { all, lapses, .. } in self.snapshots.values_mut() {
            let numbers = VecSet::from_iter(all.iter().map(|snapshot| snapshot.number));
            lapses.epochs.retain(|number, _| numbers.contains(number));
            for number in &numbers {
                lapses.epochs.entry(*number).or_insert(self.epoch);
            }

            let has_snapshot = |lapse: &Lapse| numbers.iter().any(|it| lapse.contains(*it));
            let is_needed = |lapse: &Lapse| !lapse.mirrors.is_empty() && has_snapshot(lapse);
            lapses.all.retain(is_needed);

            let is_held =
                |(mirror, disk): &(MirrorId, DiskId)| self.rollbacks.holds(*mirror, *disk);
            lapses.rivals.retain(|copy, _| is_held(copy));
            let matters = |disk: &DiskId| !numbers.is_empty() && self.disks.contains_key(disk);
            lapses.absences.retain(|disk, _| matters(disk));
        }
    }
}

#[cfg(test)]
mod tests;
