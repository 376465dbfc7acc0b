//! Says how long snapshots stay: their holds, their dates of expiry, and a schedule's pause and
//! time of day.
//!
//! Invariants:
//! - No command here deletes a snapshot that an administrator or a restore holds. Only an
//!   administrator deletes one that a daemon holds for other work.
//! - A replication's snapshot gets its date only when both sites have a later one.
//! - Each hold and each date belongs to a snapshot that exists.
//!
//! Excludes: choosing the snapshots to delete, and reading the clock (`node`).

use super::{
    Applied, Attempt, Config, Level, Life, Origin, SNAPSHOTS_MAX, Schedule, ScheduleEdit,
    ScopedSchedule, Snapshot, SnapshotPoint, SnapshotScope, TimeOfDay, Title,
};
use super::{check_name, refuse};
use crate::ids::FsId;
use crate::{VecMap, VecSet};
use serde::{Deserialize, Serialize};

/// The number of snapshots up to which a restore can add one. The places above the users' limit
/// stay free for it.
const FOR_RESTORES_MAX: usize = SNAPSHOTS_MAX + 32;
/// The same for a replication. Each target can need three.
const FOR_REPLICAS_MAX: usize = FOR_RESTORES_MAX + 48;
/// The maximum number of passing snapshots.
const PASSING_MAX: usize = 254;
/// The maximum number of an administrator's holds on one snapshot.
const TAGS_MAX: usize = 8;

/// The end of a snapshot that the cluster has made for itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// It gets a date when both sites have a later one. Until then it may be the last common one.
    AfterNext,
    /// The cluster deletes it at this time, in seconds since 1970.
    At(u64),
    /// It has work that a stream has overwritten, so only an administrator deletes it.
    Never,
}

/// The work for which a daemon holds a snapshot. Add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Work {
    /// It writes a stream.
    Send,
    /// It returns files to the snapshot, in a cluster that has no records of restores.
    Restore,
    /// It compares the snapshot with another state.
    Diff,
    /// It serves a mount of the snapshot.
    Mount,
    /// A client copies a volume out of the snapshot.
    Clone,
    /// A client restores from the snapshot, perhaps in several steps. This needs
    /// [`Level::GUARDS`].
    RestoreCommand,
}

/// How long the snapshots of one file system stay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// The schedule that an administrator has switched off.
    pub paused: Option<Schedule>,
    /// The time at which the schedule's days begin, unless that is midnight in UTC.
    pub at: Option<TimeOfDay>,
    /// The holds of administrators, each with its tag.
    pub tags: VecSet<(SnapshotPoint, String)>,
    /// The holds of daemons.
    pub work: VecMap<Life, VecSet<(SnapshotPoint, Work)>>,
    /// The snapshots that expire.
    pub expiries: VecMap<SnapshotPoint, Expiry>,
    /// Whether the sweep has yet to free a snapshot that an administrator has deleted.
    pub owes_space: bool,
    /// The restores that have not finished, oldest first. They have a section of their own.
    #[serde(skip)]
    pub restores: Vec<super::RestoreRecord>,
}

/// See [`super::PoolCommand::Retention`]. Add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetentionCommand {
    /// Like [`super::SnapshotCommand::Take`], but restores and replications may pass the users'
    /// limit.
    Take {
        /// The attempt for which all nodes have stopped their writers.
        attempt: Attempt,
        /// The highest counter that the nodes have reported.
        counter: u64,
        /// The snapshot's name and maker.
        title: Title,
        /// The quota file, if this snapshot point switches the quotas on.
        #[serde(rename = "ledger")]
        quota_file: Option<u64>,
        /// The snapshot's end, if it has one.
        expiry: Option<Expiry>,
    },
    /// Deletes snapshots for an administrator. Refused if one of them has a tag, or from
    /// [`Level::GUARDS`] on if a restore needs one.
    Delete(VecSet<SnapshotPoint>),
    /// Deletes those of these snapshots that nobody holds.
    Thin(VecSet<SnapshotPoint>),
    /// Sets the schedule, and ends its pause. The time of day stays unless the command has one.
    Schedule(Schedule, Option<TimeOfDay>),
    /// Switches the schedule off, and keeps its numbers.
    Pause,
    /// Holds snapshots under a tag.
    Hold(VecSet<SnapshotPoint>, String),
    /// Ends those holds.
    Release(VecSet<SnapshotPoint>, String),
    /// Replaces the holds of a daemon.
    Work(Life, VecSet<(SnapshotPoint, Work)>),
    /// Gives a date to those of these snapshots that wait for one.
    Expire(VecSet<SnapshotPoint>, u64),
    /// Like `Take`, for a snapshot of some directories.
    TakeScoped {
        /// The attempt for which all nodes have stopped their writers.
        attempt: Attempt,
        /// The highest counter that the nodes have reported.
        counter: u64,
        /// The snapshot's name and maker.
        title: Title,
        /// The snapshot's end, if it has one.
        expiry: Option<Expiry>,
        /// The directories that it covers.
        scope: SnapshotScope,
    },
    /// Adds a scoped schedule, or replaces the one with its paths.
    SetScopedSchedule(ScopedSchedule),
    /// Removes the scoped schedule with these paths. Its snapshots stay.
    RemoveScopedSchedule(Vec<String>),
    /// Changes the records of the restores. It needs [`Level::GUARDS`].
    Restore(super::RestoreCommand),
    /// Like `Schedule` or `SetScopedSchedule`, but refused if the schedule has changed since its
    /// command has read it. It needs [`Level::GUARDS`].
    EditSchedule(Box<ScheduleEdit>),
    /// Gives a directory a `.snapshots` of its own. It needs [`Level::GUARDS`].
    Expose(super::DirectoryId),
    /// Takes that away from some directories. It waits for [`Level::GUARDS`].
    Conceal(VecSet<super::DirectoryId>),
}

impl Retention {
    /// The tags under which administrators hold a snapshot.
    pub fn tags_of(&self, number: SnapshotPoint) -> impl Iterator<Item = &str> {
        self.tags
            .iter()
            .filter(move |(held, _)| *held == number)
            .map(|(_, tag)| tag.as_str())
    }

    /// The daemons that hold a snapshot, each with its work.
    pub fn work_on(&self, number: SnapshotPoint) -> impl Iterator<Item = (Life, Work)> {
        let all = self
            .work
            .iter()
            .flat_map(|(life, holds)| holds.iter().map(|(held, work)| (*held, *life, *work)));
        all.filter(move |(held, ..)| *held == number)
            .map(|(_, life, work)| (life, work))
    }

    /// Whether an administrator, a daemon or a restore holds a snapshot.
    #[must_use]
    pub fn holds(&self, number: SnapshotPoint) -> bool {
        self.tags_of(number).next().is_some()
            || self.work_on(number).next().is_some()
            || self.restores.iter().any(|restore| restore.holds(number))
    }
}

static NO_RETENTION: std::sync::LazyLock<Retention> = std::sync::LazyLock::new(Retention::default);

impl Config {
    /// How long the snapshots of a file system stay.
    #[must_use]
    pub fn retention_of(&self, fs: FsId) -> &Retention {
        self.retention.get(&fs).unwrap_or(&NO_RETENTION)
    }

    /// Checks that a file system can get a snapshot with this title and this end.
    ///
    /// # Errors
    /// The reason, for an administrator.
    pub fn admit_snapshot(
        &self,
        fs: FsId,
        title: &Title,
        expiry: Option<Expiry>,
    ) -> Result<(), String> {
        let all = self.snapshots_of(fs);

        let shown = all.shown().count();
        let (count, limit) = match title.origin {
            Origin::Comparison(_) | Origin::Count(_) => (all.all.len() - shown, PASSING_MAX),
            Origin::Replication(_)
            | Origin::Received {
                is_replica: true, ..
            } => (shown, FOR_REPLICAS_MAX),
            _ => (
                shown,
                if expiry.is_some() {
                    FOR_RESTORES_MAX
                } else {
                    SNAPSHOTS_MAX
                },
            ),
        };
        all.admit_if(title, count < limit)
    }

    /// The end of a snapshot. It has none after a replica's schedule has taken it over.
    #[must_use]
    pub fn end_of(&self, fs: FsId, snapshot: &Snapshot) -> Option<Expiry> {
        self.retention_of(fs)
            .expiries
            .get(&snapshot.number)
            .copied()
            .filter(|_| snapshot.title.origin != Origin::Schedule)
    }

    /// The date on which the cluster deletes a snapshot, unless somebody holds it then.
    #[must_use]
    pub fn expiry_of(&self, fs: FsId, snapshot: &Snapshot) -> Option<u64> {
        match self.end_of(fs, snapshot) {
            Some(Expiry::At(date)) if self.snapshots_of(fs).holder(snapshot).is_none() => {
                Some(date)
            }
            _ => None,
        }
    }

    pub(super) fn change_retention(
        &mut self,
        fs: FsId,
        command: &RetentionCommand,
    ) -> Result<(), Applied> {
        self.filesystem(fs)?;
        if let RetentionCommand::Take {
            attempt,
            title,
            expiry,
            ..
        }
        | RetentionCommand::TakeScoped {
            attempt,
            title,
            expiry,
            ..
        } = command
        {
            if *attempt != self.attempt(fs) {
                return Ok(());
            }
            self.admit_snapshot(fs, title, *expiry).map_err(refuse)?;
        }

        if let RetentionCommand::Delete(numbers) = command
            && self.level >= Level::GUARDS
        {
            self.admit_deletion(fs, numbers).map_err(refuse)?;
        }

        self.apply_retention(fs, command)?;
        self.tidy_retention(fs);
        Ok(())
    }

    /// Applies a command that `change_retention` has admitted.
    fn apply_retention(&mut self, fs: FsId, command: &RetentionCommand) -> Result<(), Applied> {
        let all = self.snapshots.entry(fs).or_default();
        let own = self.retention.entry(fs).or_default();
        match command {
            RetentionCommand::Take {
                counter,
                title,
                quota_file,
                expiry,
                ..
            } => {
                let number = all.add_scoped(*counter, title.clone(), SnapshotScope::default());
                own.expiries.extend(expiry.map(|expiry| (number, expiry)));
                all.attempts += 1;
                all.quota_file = all.quota_file.or(*quota_file);
            }
            RetentionCommand::TakeScoped {
                counter,
                title,
                expiry,
                scope,
                ..
            } => {
                let number = all.add_scoped(*counter, title.clone(), scope.clone());
                own.expiries.extend(expiry.map(|expiry| (number, expiry)));
                all.attempts += 1;
            }
            RetentionCommand::SetScopedSchedule(new) => all.set_scoped_schedule(new)?,
            RetentionCommand::RemoveScopedSchedule(paths) => {
                all.scoped_schedules.retain(|own| own.paths != *paths);
            }
            RetentionCommand::Delete(numbers) => {
                if numbers
                    .iter()
                    .any(|number| own.tags_of(*number).next().is_some())
                {
                    return Err(refuse(
                        "nothing was deleted: somebody holds one of these snapshots now",
                    ));
                }
                all.delete(numbers);
                own.owes_space = true;
            }
            RetentionCommand::Thin(numbers) => {
                let unheld = numbers.iter().copied().filter(|number| !own.holds(*number));
                all.delete(&unheld.collect());
            }
            RetentionCommand::Schedule(schedule, at) => {
                all.schedule = Some(*schedule);
                all.as_replica.has_default_schedule = false;
                own.paused = None;
                own.at = at
                    .clone()
                    .or(own.at.take())
                    .filter(|at| *at != TimeOfDay::default());
            }
            RetentionCommand::Pause => own.paused = all.schedule.take().or(own.paused),
            RetentionCommand::Hold(numbers, tag) => {
                check_name("hold", tag)?;
                for number in numbers {
                    if all.numbered(*number).is_none() {
                        return Err(refuse(
                            "nothing is held: one of these snapshots has just been deleted",
                        ));
                    }
                    if own.tags.insert((*number, tag.clone()))
                        && own.tags_of(*number).count() > TAGS_MAX
                    {
                        return Err(refuse(format!(
                            "nothing is held: a snapshot has at most {TAGS_MAX} holds"
                        )));
                    }
                }
            }
            RetentionCommand::Release(numbers, tag) => {
                own.tags
                    .retain(|(number, held_by)| held_by != tag || !numbers.contains(number));
            }
            RetentionCommand::EditSchedule(edit) => self.edit_schedule(fs, edit)?,
            RetentionCommand::Expose(directory) => self.expose(fs, *directory)?,
            RetentionCommand::Conceal(directories) => {
                all.exposed.retain(|own| !directories.contains(own));
            }
            RetentionCommand::Restore(command) => self.change_restores(fs, command)?,
            RetentionCommand::Work(life, holds) => {
                own.work.insert(*life, holds.clone());
            }
            RetentionCommand::Expire(numbers, date) => {
                let waiting = own
                    .expiries
                    .iter_mut()
                    .filter(|(number, end)| numbers.contains(number) && **end == Expiry::AfterNext);
                for (_, end) in waiting {
                    *end = Expiry::At(*date);
                }
            }
        }
        Ok(())
    }

    fn edit_schedule(&mut self, fs: FsId, edit: &ScheduleEdit) -> Result<(), Applied> {
        if self.level < Level::GUARDS {
            return Err(refuse(
                "not all nodes have reported a version that knows this yet",
            ));
        }
        self.admit_schedule_edit(fs, edit).map_err(refuse)?;

        let new = edit.new.clone();
        let command = if new.paths.is_empty() {
            RetentionCommand::Schedule(new.schedule, Some(new.at.unwrap_or_default()))
        } else {
            RetentionCommand::SetScopedSchedule(new)
        };
        self.apply_retention(fs, &command)
    }

    /// Forgets the snapshots that are gone.
    pub(super) fn tidy_retention(&mut self, fs: FsId) {
        let Some((all, own)) = self.snapshots.get(&fs).zip(self.retention.get_mut(&fs)) else {
            return;
        };
        let exists = |number: &SnapshotPoint| all.numbered(*number).is_some();
        own.tags.retain(|(number, _)| exists(number));
        own.expiries.retain(|number, _| exists(number));
        for holds in own.work.values_mut() {
            holds.retain(|(number, _)| exists(number));
        }
        own.work.retain(|_, holds| !holds.is_empty());
        own.owes_space &= all.unswept.is_some();
    }
}

#[cfg(test)]
mod tests {
    use super::super::{FsInfo, PoolCommand, SnapshotCommand};
    use super::RetentionCommand::{Delete, Expire, Hold, Pause, Release, Thin};
    use super::*;

    const FS: FsId = FsId(1);

    fn config() -> Config {
        let info = FsInfo {
            name: "data".into(),
            uuid: [1; 16],
            copies: 1,
            mirrors: Vec::new(),
            formatted: true,
        };
        Config {
            level: Level::OWN,
            filesystems: [(FS, info)].into(),
            ..Config::default()
        }
    }

    fn change(config: &mut Config, command: RetentionCommand) -> bool {
        config
            .apply_to_pool(&PoolCommand::Retention(FS, command))
            .is_ok()
    }

    fn take(config: &mut Config, origin: &Origin, expiry: Option<Expiry>) -> bool {
        let attempt = config.attempt(FS);
        let title = Title {
            name: format!("s{}", attempt.number),
            origin: origin.clone(),
            ..Title::default()
        };
        config
            .change_retention(
                FS,
                &RetentionCommand::Take {
                    attempt,
                    counter: 1,
                    title,
                    quota_file: None,
                    expiry,
                },
            )
            .is_ok()
    }

    fn left(config: &Config) -> Vec<u32> {
        config
            .snapshots_of(FS)
            .all
            .iter()
            .map(|snapshot| snapshot.number.0)
            .collect()
    }

    #[test]
    fn holds_spare_their_snapshots() {
        let mut config = config();
        let all = || VecSet::from([1, 2, 3].map(SnapshotPoint));
        assert!((0..3).all(|_| take(&mut config, &Origin::Schedule, None)));
        assert!(change(
            &mut config,
            Hold([SnapshotPoint(1)].into(), "audit".into())
        ));
        assert!(change(
            &mut config,
            RetentionCommand::Work(Life::default(), [(SnapshotPoint(2), Work::Mount)].into())
        ));
        assert!(change(&mut config, Thin(all())) && !config.retention_of(FS).owes_space);
        assert!(
            change(&mut config, Release(all(), "other".into()))
                && !change(&mut config, Delete(all()))
        );
        assert!(!change(&mut config, Hold(all(), "late".into())));
        assert_eq!(left(&config), [1, 2]);
        assert!(
            change(&mut config, Release(all(), "audit".into()))
                && change(&mut config, Delete(all()))
        );
        assert!(left(&config).is_empty() && config.retention_of(FS).owes_space);

        config
            .change_snapshots(FS, &SnapshotCommand::Swept(u64::MAX))
            .unwrap();
        assert_eq!(*config.retention_of(FS), Retention::default());
    }

    #[test]
    fn places_stay_free_beyond_the_limit() {
        let mut config = config();
        let makers = [
            (Origin::Manual, None),
            (Origin::Manual, Some(Expiry::At(9))),
            (Origin::Replication("b".into()), Some(Expiry::AfterNext)),
            (Origin::Comparison(Life::default()), None),
        ];
        let taken = makers.map(|(origin, expiry)| {
            (0..)
                .take_while(|_| take(&mut config, &origin, expiry))
                .count()
        });
        assert_eq!(taken, [250, 32, 48, 254]);

        let slots = config
            .snapshots_of(FS)
            .with_slots()
            .map(|snapshot| snapshot.slot);
        assert!(slots.eq(super::super::SLOTS));
    }

    #[test]
    fn only_waiting_snapshots_get_a_date() {
        let mut config = config();
        assert!(
            [None, Some(Expiry::At(5)), Some(Expiry::AfterNext)]
                .iter()
                .all(|end| take(&mut config, &Origin::Manual, *end))
        );

        let dates = |config: &Config| {
            Vec::from_iter(
                config
                    .snapshots_of(FS)
                    .all
                    .iter()
                    .map(|number| config.expiry_of(FS, number)),
            )
        };
        assert_eq!(dates(&config), [None, Some(5), None]);
        assert!(change(
            &mut config,
            Expire([1, 2, 3].map(SnapshotPoint).into(), 9)
        ));
        assert_eq!(dates(&config), [None, Some(5), Some(9)]);
    }

    #[test]
    fn a_stored_pause_keeps_the_numbers() {
        let mut config = config();
        let schedule = Schedule {
            monthly: 12,
            ..Schedule::default()
        };
        let at = Some(TimeOfDay {
            minute: 150,
            ..TimeOfDay::default()
        });
        assert!(
            [
                RetentionCommand::Schedule(schedule, at.clone()),
                Pause,
                Pause
            ]
            .into_iter()
            .all(|it| change(&mut config, it))
        );

        let mut read = Config {
            filesystems: config.filesystems.clone(),
            ..Config::default()
        };
        read.read_sections(&config.append_sections(Vec::new()).unwrap())
            .unwrap();
        assert_eq!(
            (read.snapshots_of(FS).schedule, read.retention_of(FS).paused),
            (None, Some(schedule))
        );
        assert!(change(
            &mut read,
            RetentionCommand::Schedule(schedule, None)
        ));
        assert_eq!(
            *read.retention_of(FS),
            Retention {
                at,
                ..Retention::default()
            }
        );
    }
}
