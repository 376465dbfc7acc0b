//! The snapshots of each file system, with their schedule and their copies at other sites.
//!
//! Invariants:
//! - Numbers and counters of snapshots ascend, and no number returns.
//! - An attempt at a snapshot point ends once, with or without a snapshot. A new epoch ends it too.
//! - Each deletion stays in `unswept` until a sweep that began after it has ended.
//!
//! Excludes: the commit barrier that stops the writers for a snapshot point (`sld`), and the blocks
//! that a snapshot keeps (`fs`).

use super::{Applied, Config, NAME_BYTES_MAX, refuse};
use crate::ids::{DiskId, Epoch, FsId, Incarnation, NodeId};
use crate::{VecMap, VecSet};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// The number of snapshots up to which users and schedules can add one.
pub const SNAPSHOTS_MAX: usize = 250;
/// The slots. Each is a part of the inode numbers below one name in `.snapshots`.
pub const SLOTS: RangeInclusive<u8> = 1..=254;
/// The slot of a snapshot that has no name in `.snapshots`.
pub(super) const NO_SLOT: u8 = 0;
/// The maximum number of targets of one file system.
const REPLICAS_MAX: usize = 16;
/// The sentence of a [`ReplicaFailure`] begins with these words while the target has gaps. The
/// configuration stores them.
pub const HAS_GAPS: &str =
    "the copy lacks files that the target has refused; only a new directory makes it whole";
/// Joins [`HAS_GAPS`] and a further failure in one sentence.
const BESIDES: &str = "; besides, ";

/// The number of a snapshot within its file system, or a count of snapshot points. The first
/// snapshot has the number 1.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct SnapshotPoint(pub u32);

impl SnapshotPoint {
    /// The snapshot point after this one.
    #[must_use]
    pub fn next(self) -> SnapshotPoint {
        SnapshotPoint(self.0.saturating_add(1))
    }
}

/// One incarnation of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Life(pub NodeId, pub Incarnation);

/// One attempt at a snapshot point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attempt {
    /// The epoch in which it runs.
    pub epoch: Epoch,
    /// The number of attempts that have ended before it.
    pub number: u64,
}

/// The maker of a snapshot, who also deletes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// An administrator.
    #[default]
    Manual,
    /// The file system's schedule of snapshots.
    Schedule,
    /// The replication to this target.
    Replication(String),
    /// A stream into this directory. The next streams delete it if a replication has sent it.
    Received {
        /// The directory's path within the file system.
        dir: String,
        /// Whether a replication has sent it.
        is_replica: bool,
    },
    /// A daemon that compares another snapshot with the present.
    Comparison(Life),
    /// A daemon that counts the use of the quotas.
    Count(Life),
}

impl Origin {
    pub(super) fn is_passing(&self) -> bool {
        matches!(self, Origin::Comparison(_) | Origin::Count(_))
    }
}

/// The properties of a snapshot that its maker chooses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Title {
    /// Its name in `.snapshots`.
    pub name: String,
    /// Its identity. A copy at another site has the same one.
    pub uuid: [u8; 16],
    /// The time of the snapshot point, in seconds since 1970.
    pub taken: u64,
    /// Its maker.
    pub origin: Origin,
}

/// The configuration's record of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Orders the snapshots of its file system.
    pub number: SnapshotPoint,
    /// It sees the versions of blocks up to this counter.
    pub counter: u64,
    /// One of [`SLOTS`], unless `.snapshots` omits it.
    pub slot: u8,
    /// Its name and its maker.
    pub title: Title,
    /// The part of the file system that it shows. The scopes have a section of their own.
    #[serde(skip)]
    pub scope: super::SnapshotScope,
}

impl Snapshot {
    /// The daemon that needs the snapshot for a moment. Users do not see such a one.
    #[must_use]
    pub fn passing_for(&self) -> Option<Life> {
        if let Origin::Comparison(life) | Origin::Count(life) = self.title.origin {
            Some(life)
        } else {
            None
        }
    }
}

/// The number of scheduled snapshots to keep for each period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The number of hours.
    pub hourly: u16,
    /// The number of days.
    pub daily: u16,
    /// The number of weeks.
    pub weekly: u16,
    /// The number of months.
    pub monthly: u16,
    /// Whether the schedule deletes its oldest snapshots when space runs out.
    pub deletes_when_full: bool,
}

/// The orders for a copy at another site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The interval between two runs, in seconds.
    pub every: u64,
    /// The node that runs it while it is up.
    pub node: NodeId,
    /// The command that reaches the other site, if it is not `ssh`.
    pub ssh: Option<String>,
    /// The time of these orders, in seconds since 1970.
    pub added: u64,
    /// The last run that has ended well.
    pub last: Option<Run>,
    /// The copy's failure.
    pub failure: ReplicaFailure,
}

/// The failure of a copy at another site. The configuration stores it as one sentence, which older
/// versions read too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Option<String>", into = "Option<String>")]
pub struct ReplicaFailure {
    /// Whether the last complete run has left files out. Only another complete run changes that.
    pub has_gaps: bool,
    /// Why the last run has not reached its end.
    pub stopped_by: Option<String>,
}

impl From<ReplicaFailure> for Option<String> {
    fn from(
        ReplicaFailure {
            has_gaps,
            stopped_by,
        }: ReplicaFailure,
    ) -> Option<String> {
        has_gaps
            .then(|| HAS_GAPS.to_owned())
            .into_iter()
            .chain(stopped_by)
            .reduce(|gaps, why| gaps + BESIDES + &why)
    }
}

impl From<Option<String>> for ReplicaFailure {
    fn from(sentence: Option<String>) -> ReplicaFailure {
        match sentence
            .as_ref()
            .and_then(|sentence| sentence.strip_prefix(HAS_GAPS))
        {
            Some(rest) => ReplicaFailure {
                has_gaps: true,
                stopped_by: rest.strip_prefix(BESIDES).map(str::to_owned),
            },
            None => ReplicaFailure {
                has_gaps: false,
                stopped_by: sentence,
            },
        }
    }
}

/// A run of a replication that has ended well.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The time of the snapshot that the target has now, in seconds since 1970.
    pub as_of: u64,
    /// The size of the stream.
    pub bytes: u64,
    /// The duration of the run.
    pub seconds: u64,
}

/// The snapshots of one file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshots {
    /// The number of attempts that have ended.
    pub attempts: u64,
    /// The number of snapshot points, deletions, and changes of the role or the tenancies. A commit
    /// must have been prepared for the current one.
    pub revision: u64,
    /// The number of snapshot points.
    pub made: SnapshotPoint,
    /// The slot of the last snapshot point. The slots take turns, because a kernel may remember the
    /// inodes of a deleted snapshot.
    pub last_slot: u8,
    /// The snapshots, oldest first.
    pub all: Vec<Snapshot>,
    /// The lowest counter among the deleted snapshots whose blocks may not be free yet.
    pub unswept: Option<u64>,
    /// The revision after the last deletion.
    pub deleted: u64,
    /// The schedule, if there is one.
    pub schedule: Option<Schedule>,
    /// The copies at other sites, by their targets.
    pub replicas: VecMap<String, Replica>,
    /// The inode with the accounts of the quotas, once there are any.
    #[serde(rename = "ledger")]
    pub quota_file: Option<u64>,
    /// The role as a replica, and the options of the replications. They have a section of their
    /// own.
    #[serde(skip)]
    pub sites: super::Sites,
    /// The tenancies of its directories. They have a section of their own.
    #[serde(skip)]
    pub tenancies: super::Tenancies,
    /// Its further state as a replica. That has a section of its own.
    #[serde(skip)]
    pub as_replica: super::ReplicaRecord,
    /// Where the targets of its replications lie. They have a section of their own.
    #[serde(skip)]
    pub target_places: VecMap<String, super::TargetPlace>,
    /// The further schedules for some directories. They share the section of the scopes.
    #[serde(skip)]
    pub scoped_schedules: Vec<super::ScopedSchedule>,
    /// The kinds of limits that its quotas have ever had. They have a section of their own.
    #[serde(skip)]
    pub limit_kinds: VecSet<super::LimitKind>,
    /// The snapshots that reverted mirrors have missed. They have a section of their own.
    #[serde(skip)]
    pub lapses: super::Lapses,
    /// The numbers of its inodes, live and in snapshots. They have a section of their own.
    #[serde(skip)]
    pub inode_numbers: super::InodeNumbers,
    /// The directories with a `.snapshots` of their own. They have a section of their own.
    #[serde(skip)]
    pub exposed: VecSet<super::DirectoryId>,
}

/// See [`super::PoolCommand::Snapshots`]. Add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotCommand {
    /// Ends an attempt with a snapshot. Ignored if the attempt has ended.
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
    },
    /// Ends an attempt without a snapshot.
    Abandon(Attempt),
    /// Deletes snapshots.
    Delete(VecSet<SnapshotPoint>),
    /// A sweep has freed the blocks of all deletions up to this revision.
    Swept(u64),
    /// Sets or removes the schedule.
    Schedule(Option<Schedule>),
    /// Sets or removes the orders for a target.
    Replicate(String, Option<Replica>),
    /// A run for this target has ended.
    Ran(String, Result<Run, String>),
    /// A run for this target has reached its end, but the target lacks files.
    RanWithGaps(String, Run),
    /// Switches the quotas off, because a revert has undone the creation of this quota file.
    ForgetQuotaFile(u64),
    /// Records that the quotas have limits of this kind. It waits for [`Level::GUARDS`].
    NoteLimitKind(super::LimitKind),
    /// Says how far the copies of some lapses have got. It waits for [`Level::GUARDS`].
    NarrowLapses {
        /// The disk of these copies.
        disk: DiskId,
        /// The epoch in whose middle they have stopped.
        stopped_in: Epoch,
        /// The highest counter that they have from that epoch or an earlier one.
        counter: u64,
    },
}

impl Snapshots {
    /// The snapshots that users see, oldest first.
    pub fn shown(&self) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.all
            .iter()
            .filter(|snapshot| snapshot.passing_for().is_none())
    }

    /// The snapshots in `.snapshots`, oldest first. Restores and replications can take more than it
    /// has slots.
    pub fn with_slots(&self) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.shown().filter(|snapshot| snapshot.slot != NO_SLOT)
    }

    /// The snapshot with a number.
    #[must_use]
    pub fn numbered(&self, number: SnapshotPoint) -> Option<&Snapshot> {
        self.first_in(number..=number)
    }

    /// The snapshot that users know by a name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&Snapshot> {
        self.shown().find(|snapshot| snapshot.title.name == name)
    }

    /// The first snapshot within a range of numbers.
    #[must_use]
    pub fn first_in(&self, numbers: RangeInclusive<SnapshotPoint>) -> Option<&Snapshot> {
        let later = self.all.get(
            self.all
                .partition_point(|snapshot| snapshot.number < *numbers.start()),
        );
        later.filter(|snapshot| snapshot.number <= *numbers.end())
    }

    /// The oldest snapshot that sees a version with this counter.
    #[must_use]
    pub fn first_to_see(&self, counter: u64) -> Option<SnapshotPoint> {
        self.all
            .get(
                self.all
                    .partition_point(|snapshot| snapshot.counter < counter),
            )
            .map(|snapshot| snapshot.number)
    }

    /// The snapshot for which the quotas are being counted.
    #[must_use]
    pub fn counting(&self) -> Option<SnapshotPoint> {
        self.all
            .iter()
            .rev()
            .find(|snapshot| matches!(snapshot.title.origin, Origin::Count(_)))
            .map(|snapshot| snapshot.number)
    }

    /// The target whose replication needs a snapshot.
    #[must_use]
    pub fn holder<'a>(&self, snapshot: &'a Snapshot) -> Option<&'a str> {
        match &snapshot.title.origin {
            Origin::Replication(target) if self.replicas.contains_key(target) => Some(target),
            _ => None,
        }
    }

    /// Checks that a snapshot with this title can be added.
    ///
    /// # Errors
    /// The reason, for an administrator.
    pub fn admit(&self, title: &Title) -> Result<(), String> {
        self.admit_if(
            title,
            self.all.len() < SLOTS.len()
                && (title.origin.is_passing() || self.shown().count() < SNAPSHOTS_MAX),
        )
    }

    pub(super) fn admit_if(&self, title: &Title, has_space: bool) -> Result<(), String> {
        let name = &title.name;
        let is_passing = title.origin.is_passing();
        if !is_passing && !is_snapshot_name(name) {
            return Err(format!(
                "{name:?} cannot be the name of a snapshot: use 1 to {NAME_BYTES_MAX} of a-z A-Z \
                 0-9 . _ - : +"
            ));
        }

        if !is_passing && self.named(name).is_some() {
            return Err(format!("there is a snapshot named {name} already"));
        }

        if !has_space {
            return Err(format!(
                "a file system has at most {SNAPSHOTS_MAX} snapshots; 'pulsar snapshot delete' \
                 makes room"
            ));
        }
        Ok(())
    }

    /// Adds a snapshot, which [`Snapshots::admit`] must have allowed.
    pub fn add(&mut self, counter: u64, title: Title) -> SnapshotPoint {
        self.add_in(self.free_slot().unwrap_or(*SLOTS.start()), counter, title)
    }

    /// Like `add`, for a snapshot with a scope.
    pub fn add_scoped(
        &mut self,
        counter: u64,
        title: Title,
        scope: super::SnapshotScope,
    ) -> SnapshotPoint {
        let slot = self.free_slot().filter(|_| !title.origin.is_passing());
        let number = self.add_in(slot.unwrap_or(NO_SLOT), counter, title);
        if let Some(added) = self.all.last_mut() {
            added.scope = scope;
        }
        number
    }

    pub(super) fn free_slot(&self) -> Option<u8> {
        let mut slots = SLOTS.cycle().skip(self.last_slot.into()).take(SLOTS.len());
        slots.find(|slot| self.all.iter().all(|other| other.slot != *slot))
    }

    pub(super) fn add_in(&mut self, slot: u8, counter: u64, title: Title) -> SnapshotPoint {
        if slot != NO_SLOT {
            self.last_slot = slot;
        }
        self.made = self.made.next();
        self.revision += 1;

        let counter = self
            .all
            .last()
            .map_or(counter, |last| last.counter.max(counter));
        self.all.push(Snapshot {
            number: self.made,
            counter,
            slot,
            title,
            scope: super::SnapshotScope::default(),
        });
        self.made
    }

    /// Deletes those of these snapshots that exist.
    pub fn delete(&mut self, numbers: &VecSet<SnapshotPoint>) {
        let counters = self
            .all
            .extract_if(.., |snapshot| numbers.contains(&snapshot.number))
            .map(|snapshot| snapshot.counter);
        if let Some(lowest) = counters.min() {
            self.revision += 1;
            self.unswept = Some(self.unswept.map_or(lowest, |known| known.min(lowest)));
            self.deleted = self.revision;
        }
    }
}

/// Two dots mean a range of snapshots.
fn is_snapshot_name(name: &str) -> bool {
    let has_good_letters = name
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b"-_.:+".contains(&b));
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && has_good_letters
        && !name.starts_with(['-', '.'])
        && !name.contains("..")
}

static NO_SNAPSHOTS: std::sync::LazyLock<Snapshots> = std::sync::LazyLock::new(Snapshots::default);

impl Config {
    /// The snapshots of a file system.
    #[must_use]
    pub fn snapshots_of(&self, fs: FsId) -> &Snapshots {
        self.snapshots.get(&fs).unwrap_or(&NO_SNAPSHOTS)
    }

    /// The attempt that can make the next snapshot point of a file system.
    #[must_use]
    pub fn attempt(&self, fs: FsId) -> Attempt {
        Attempt {
            epoch: self.epoch,
            number: self.snapshots_of(fs).attempts,
        }
    }

    /// The last known incarnation of a node.
    #[must_use]
    pub fn life_of(&self, node: NodeId) -> Life {
        Life(
            node,
            self.nodes
                .get(&node)
                .map(|info| info.incarnation)
                .unwrap_or_default(),
        )
    }

    /// Whether an incarnation has certainly ended. A newer one than this configuration knows has
    /// not.
    #[must_use]
    pub fn has_ended(&self, Life(node, incarnation): Life) -> bool {
        match self.nodes.get(&node) {
            Some(info) => {
                incarnation < info.incarnation || incarnation == info.incarnation && !info.up
            }
            None => node.0 < self.next.node,
        }
    }

    pub(super) fn change_snapshots(
        &mut self,
        fs: FsId,
        command: &SnapshotCommand,
    ) -> Result<(), Applied> {
        self.filesystem(fs)?;
        let current = self.attempt(fs);
        let own = self.snapshots.entry(fs).or_default();
        match command {
            SnapshotCommand::Take { attempt, .. } | SnapshotCommand::Abandon(attempt)
                if *attempt != current => {}
            SnapshotCommand::Take {
                counter,
                title,
                quota_file,
                ..
            } => {
                own.admit(title).map_err(refuse)?;
                own.add(*counter, title.clone());
                own.attempts += 1;
                own.quota_file = own.quota_file.or(*quota_file);
            }
            SnapshotCommand::Abandon(_) => own.attempts += 1,
            SnapshotCommand::Delete(numbers) => own.delete(numbers),
            SnapshotCommand::Swept(revision) => {
                own.unswept = own.unswept.filter(|_| *revision < own.deleted)
            }
            SnapshotCommand::ForgetQuotaFile(file) => {
                own.quota_file.take_if(|current| current == file);
            }
            SnapshotCommand::NoteLimitKind(kind) => {
                own.limit_kinds.insert(*kind);
            }
            SnapshotCommand::NarrowLapses {
                disk,
                stopped_in,
                counter,
            } => own.narrow_lapses(*disk, *stopped_in, *counter),
            SnapshotCommand::Schedule(schedule) => {
                own.schedule = *schedule;
                own.as_replica.has_default_schedule = false;
            }
            SnapshotCommand::Replicate(target, None) => {
                own.replicas.remove(target);
                own.sites.forget(target);
                own.target_places.remove(target);
            }
            SnapshotCommand::Replicate(target, Some(replica)) => {
                let old = own.replicas.remove(target).unwrap_or_default();
                if own.replicas.len() >= REPLICAS_MAX {
                    return Err(refuse(format!(
                        "a file system has at most {REPLICAS_MAX} targets"
                    )));
                }

                let failure = ReplicaFailure {
                    stopped_by: None,
                    ..old.failure
                };
                own.replicas.insert(
                    target.clone(),
                    Replica {
                        last: old.last,
                        failure,
                        ..replica.clone()
                    },
                );
            }
            SnapshotCommand::Ran(target, result) => {
                if let Some(replica) = own.replicas.get_mut(target) {
                    match result {
                        Ok(run) => {
                            replica.last = Some(*run);
                            replica.failure = ReplicaFailure::default();
                        }
                        Err(why) => replica.failure.stopped_by = Some(why.clone()),
                    }
                }
            }
            SnapshotCommand::RanWithGaps(target, run) => {
                if let Some(replica) = own.replicas.get_mut(target) {
                    replica.last = Some(*run);
                    replica.failure = ReplicaFailure {
                        has_gaps: true,
                        stopped_by: None,
                    };
                }
            }
        }

        self.tidy_retention(fs);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::FsInfo;
    use super::*;
    use crate::config::Level;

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

    fn take(config: &mut Config, attempt: Attempt, name: &str) -> Result<(), Applied> {
        let title = Title {
            name: name.into(),
            ..Title::default()
        };
        config.change_snapshots(
            FS,
            &SnapshotCommand::Take {
                attempt,
                counter: attempt.number + 10,
                title,
                quota_file: None,
            },
        )
    }

    #[test]
    fn an_ended_attempt_makes_no_snapshot() {
        let mut config = config();
        let abandoned = config.attempt(FS);
        config
            .change_snapshots(FS, &SnapshotCommand::Abandon(abandoned))
            .unwrap();
        take(&mut config, abandoned, "a").unwrap();
        let of_old_epoch = config.attempt(FS);
        config.epoch = config.epoch.next();
        take(&mut config, of_old_epoch, "a").unwrap();
        assert_eq!(config.snapshots_of(FS).all, []);
    }

    #[test]
    fn a_later_deletion_needs_another_sweep() {
        let mut config = config();
        for name in ["a", "b"] {
            let attempt = config.attempt(FS);
            take(&mut config, attempt, name).unwrap();
        }

        let mut change = |command| {
            config
                .change_snapshots(FS, &command)
                .map(|()| config.snapshots_of(FS).clone())
                .unwrap()
        };
        let seen = change(SnapshotCommand::Delete([SnapshotPoint(2)].into())).revision;
        let last = change(SnapshotCommand::Delete([SnapshotPoint(1)].into())).revision;
        assert_eq!(change(SnapshotCommand::Swept(seen)).unswept, Some(10));
        assert_eq!(change(SnapshotCommand::Swept(last)).unswept, None);
    }

    #[test]
    fn only_a_whole_run_ends_gaps() {
        let mut config = config();
        let target = || "b2".to_owned();
        let run = Run {
            as_of: 7,
            ..Run::default()
        };
        let mut change = |command| {
            config.change_snapshots(FS, &command).unwrap();
            let replica = &config.snapshots_of(FS).replicas["b2"];
            (
                replica.failure.has_gaps,
                replica.failure.stopped_by.clone(),
                replica.last,
            )
        };

        let order = || SnapshotCommand::Replicate(target(), Some(Replica::default()));
        let failed = || SnapshotCommand::Ran(target(), Err("no route".into()));
        change(order());
        assert_eq!(change(failed()), (false, Some("no route".into()), None));
        assert_eq!(
            change(SnapshotCommand::RanWithGaps(target(), run)),
            (true, None, Some(run))
        );
        assert_eq!(change(failed()), (true, Some("no route".into()), Some(run)));
        assert_eq!(change(failed()), (true, Some("no route".into()), Some(run)));
        assert_eq!(change(order()), (true, None, Some(run)));
        assert_eq!(
            change(SnapshotCommand::Ran(target(), Ok(run))),
            (false, None, Some(run))
        );
    }

    #[test]
    fn gaps_are_stored_as_their_old_sentence() {
        let gaps =
            "the copy lacks files that the target has refused; only a new directory makes it whole";
        let both = format!("{gaps}; besides, no route");
        let cases = [
            (false, None, None),
            (false, Some("no route"), Some("no route")),
            (true, None, Some(gaps)),
            (true, Some("no route"), Some(&*both)),
        ];
        for (has_gaps, why, sentence) in cases {
            let failure = ReplicaFailure {
                has_gaps,
                stopped_by: why.map(Into::into),
            };
            let old = postcard::to_vec(&sentence).unwrap();
            assert_eq!(postcard::to_vec(&failure).unwrap(), old);
            assert_eq!(postcard::from_bytes(&old), Ok(failure));
        }
    }

    #[test]
    fn slots_take_turns_and_never_collide() {
        let mut all = Snapshots::default();
        for n in 0..600 {
            let title = Title {
                name: format!("s{n}"),
                ..Title::default()
            };
            if all.admit(&title).is_err() {
                all.delete(&[all.all[1].number].into());
            }
            all.add(n, title);
            let slots = VecSet::from_iter(all.all.iter().map(|snapshot| snapshot.slot));
            assert!(slots.len() == all.all.len() && slots.iter().all(|slot| SLOTS.contains(slot)));
        }

        assert_eq!(all.all.len(), SNAPSHOTS_MAX);
    }

    #[test]
    fn names_are_no_paths_or_ranges() {
        assert!(is_snapshot_name("2026-12-25T22.00.00Z"));
        assert!(
            !["", "a/b", "a..b", ".a", "-a", "a@b", "a b"]
                .into_iter()
                .any(is_snapshot_name)
        );
    }
}
