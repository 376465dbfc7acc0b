//! The orders and the reports of `pulsar snapshot`.

use cluster::config::{
    DirectoryId, Schedule, ScheduleEdit, ScopedSchedule, Snapshot, SnapshotPoint, SnapshotScope,
    Snapshots, TimeOfDay,
};
use cluster::{FsId, VecSet};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An order for the snapshots of one file system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotOrder {
    /// Take one. Without a name, it gets the time as its name.
    Create(Option<String>),
    /// List them.
    List {
        /// Whether to find out what they hold. That reads each inode that has changed since the
        /// oldest.
        with_space: bool,
    },
    /// Delete some, and free their blocks.
    Delete {
        /// Names, and ranges such as `A..B`.
        names: Vec<String>,
        /// Only report the consequences.
        dry_run: bool,
    },
    /// Set or pause the schedule. Its time of day stays.
    Schedule(Option<Schedule>),
    /// Set the schedule with its time of day.
    // Window rc.4: it would ignore a field of `Schedule` for that.
    ScheduleAt(Schedule, TimeOfDay),
    /// Hold some, so that nothing deletes them.
    Hold {
        /// Names, and ranges such as `A..B`.
        names: Vec<String>,
        /// The name of the hold.
        tag: String,
    },
    /// End such holds.
    Release {
        /// Names, and ranges such as `A..B`.
        names: Vec<String>,
        /// The name of the hold.
        tag: String,
    },
    /// Take one of some directories.
    // Window rc.4: it would ignore a field of `Create` for them.
    CreateScoped {
        /// Its name. Without one, it gets the time as its name.
        name: Option<String>,
        /// The directories, as paths from the root of the file system.
        paths: Vec<String>,
        /// Whether a snapshot of the whole file system may stand in, if they cannot have their own.
        or_whole: bool,
    },
    /// Set or pause the schedule for some directories.
    ScheduleScoped(ScopedSchedule),
    /// Remove the schedule with these paths. Its snapshots stay.
    RemoveSchedule(Vec<String>),
    /// Accept the state that the interrupted restores from these snapshots have left.
    Acknowledge(Vec<String>),
    /// Set a schedule, or pause one for some directories, unless it has changed since the client
    /// has read it.
    EditSchedule(ScheduleEdit),
    /// Give a directory a `.snapshots` of its own.
    Expose(DirectoryId),
    /// Take that away.
    Conceal(DirectoryId),
    /// List the directories that have one. Each is a line of the answer.
    ListExposed,
}

/// The snapshots of a file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotList {
    /// See [`super::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The date of the cluster, in seconds since 1970.
    #[serde(default)]
    pub now: Option<u64>,
    /// The snapshots, oldest first.
    pub snapshots: Vec<SnapshotStatus>,
    /// The space that the deletion of all would free.
    pub held_bytes: Option<u64>,
    /// Whether deleted snapshots still hold space.
    pub is_freeing: bool,
    /// Whether the cluster has deleted all of those by itself.
    #[serde(default)]
    pub is_freeing_unasked: bool,
    /// The schedule, unless there is none or it is paused.
    pub schedule: Option<Schedule>,
    /// The schedule that an administrator has paused.
    #[serde(default)]
    pub paused_schedule: Option<Schedule>,
    /// The time at which the schedule's days begin, unless that is midnight in UTC.
    #[serde(default)]
    pub at: Option<TimeOfDay>,
    /// Whether the schedule is the one that a new replica gets.
    #[serde(default)]
    pub is_default_schedule: bool,
    /// The further schedules, for some directories.
    #[serde(default)]
    pub scoped_schedules: Vec<ScopedSchedule>,
    /// The space that the snapshots of each directory hold for its files, by its path. Snapshots of
    /// the whole file system do not count.
    #[serde(default)]
    pub held_bytes_by_path: BTreeMap<String, u64>,
}

/// A schedule with directories that cannot have their snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedSchedule {
    /// Its file system.
    pub fs: FsId,
    /// Its directories.
    pub paths: Vec<String>,
    /// Those of them that get no snapshots.
    pub unfit: Vec<String>,
    /// The reason.
    pub why: String,
}

/// One line of `pulsar snapshot list`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotStatus {
    /// Its name in `.snapshots`.
    pub name: String,
    /// Its identity. A copy at another site has the same one.
    pub uuid: String,
    /// The time of its snapshot point, in seconds since 1970.
    pub taken: u64,
    /// The space that the deletion of this one alone would free.
    pub frees_bytes: Option<u64>,
    /// The target of the replication that needs it.
    pub held_by: Option<String>,
    /// The tags under which administrators hold it.
    #[serde(default)]
    pub holds: Vec<String>,
    /// The running work that holds it, such as `mount on n2`.
    #[serde(default)]
    pub used_by: Vec<String>,
    /// Whether the schedule has taken it, and so deletes it.
    #[serde(default)]
    pub is_scheduled: bool,
    /// The time at which the cluster deletes it unless somebody holds it, in seconds since 1970.
    #[serde(default)]
    pub expires: Option<u64>,
    /// Whether it may be the last one that this site shares with another. It gets its date when
    /// both have a later one.
    #[serde(default)]
    pub is_common: bool,
    /// What the next run of a replication does with it, even before its date.
    #[serde(default)]
    pub next_run: Option<NextRun>,
    /// Whether its file system has reverted since, so that it may have other contents than before.
    #[serde(default)]
    pub has_reverted: bool,
    /// The directories that it covers. A snapshot of the whole file system has none.
    #[serde(default)]
    pub paths: Vec<String>,
    /// The directories that its schedule has had to leave out.
    #[serde(default)]
    pub left_out: Vec<String>,
}

/// The effect of a replication's next run on a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NextRun {
    /// The run deletes it.
    Deletes,
    /// The run hands it to the schedule.
    Schedules,
}

/// The names of some snapshots, for a message.
pub fn names_of(snapshots: &Snapshots, numbers: &VecSet<SnapshotPoint>) -> String {
    let chosen = snapshots
        .shown()
        .filter(|snapshot| numbers.contains(&snapshot.number));
    Vec::from_iter(chosen.map(|snapshot| &*snapshot.title.name)).join(", ")
}

/// Whether a range with this end takes in a snapshot. One with a directory that the end lacks may
/// have the last copy of that directory.
fn belongs_with(scope: &SnapshotScope, end: &SnapshotScope) -> bool {
    let lacks = |path| scope.left_out.contains(path);
    scope.wanted_paths() == end.wanted_paths() && end.left_out.iter().all(lacks)
}

/// Finds the snapshots that names and ranges mean. A range includes its ends, and may lack one of
/// them. It has only snapshots of the same directories as an end, because the archives of other
/// directories are interleaved with it.
pub fn select(snapshots: &Snapshots, names: &[String]) -> Result<VecSet<SnapshotPoint>, String> {
    let find = |name: &str| {
        snapshots
            .named(name)
            .ok_or_else(|| format!("has no snapshot {name:?}"))
    };
    let mut selected = VecSet::new();
    for name in names {
        let (first, last) = match name.rsplit_once("..").filter(|ends| *ends != ("", "")) {
            None => (Some(find(name)?), Some(find(name)?)),
            Some(("", last)) => (None, Some(find(last)?)),
            Some((first, "")) => (Some(find(first)?), None),
            Some((first, last)) => (Some(find(first)?), Some(find(last)?)),
        };
        let from = first.map_or(SnapshotPoint::default(), |end| end.number);
        let to = last.map_or(snapshots.made, |end| end.number);
        if from > to {
            return Err(format!(
                "has no snapshots in {name}, because the older one must come first"
            ));
        }

        let ends = Vec::from_iter(first.into_iter().chain(last));
        for snapshot in snapshots.shown() {
            let is_like = |end: &&Snapshot| belongs_with(&snapshot.scope, &end.scope);
            if (from..=to).contains(&snapshot.number) && ends.iter().any(is_like) {
                selected.insert(snapshot.number);
            }
        }
    }

    Ok(selected)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::Title;

    #[test]
    fn ranges_include_their_ends() {
        let mut all = Snapshots::default();
        for name in ["a", "b", "c", "d"] {
            _ = all.add(
                1,
                Title {
                    name: name.into(),
                    ..Title::default()
                },
            )
        }

        let numbers = |name: &str| {
            select(&all, &[name.into()]).ok().map(|snapshot_points| {
                Vec::from_iter(
                    snapshot_points
                        .iter()
                        .map(|snapshot_point| snapshot_point.0),
                )
            })
        };
        assert_eq!(
            ["b", "b..c", "..b", "c.."].map(numbers),
            [vec![2], vec![2, 3], vec![1, 2], vec![3, 4]].map(Some)
        );
        assert!(
            ["..", "c..b", "x", "a..x", ""]
                .into_iter()
                .all(|bad| numbers(bad).is_none())
        );
    }
}
