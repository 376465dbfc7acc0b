//! The scopes of snapshots that cover only some directories, and the schedules that take them.
//!
//! A snapshot *covers* the inodes whose old blocks it keeps. With a scope, those are the inodes of
//! some projects, the directories above them, and the inodes that have moved between projects
//! since. `docs/internals/protocol.md` explains why that includes all files of the directories.
//!
//! Invariant: a scope never changes, and a snapshot never stops covering an inode that it shows.
//!
//! Excludes: finding the scope of some paths, and hiding all other names (`fs`).

use super::{Applied, Schedule, Snapshot, SnapshotPoint, Snapshots, TimeOfDay, refuse};
use crate::VecSet;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// The maximum number of directories in one scope.
pub const SCOPE_PATHS_MAX: usize = 16;
/// The maximum size of one scope, because each disk has a copy of the configuration.
const SCOPE_BYTES_MAX: usize = 4096;
/// The maximum number of scoped schedules of one file system.
const SCHEDULES_MAX: usize = 16;

/// The facts about an inode that decide which snapshots cover it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct InodePlace {
    /// Its number.
    pub ino: u64,
    /// Its present project.
    pub project: u32,
    /// The last snapshot that may show it in another place. All snapshots up to this one cover it.
    pub moved: SnapshotPoint,
}

impl InodePlace {
    /// The value of `moved` for a file with names in several projects. All snapshots cover it.
    pub const STRAY: SnapshotPoint = SnapshotPoint(u32::MAX);
    /// The place of an inode of which nothing is known.
    pub const UNKNOWN: InodePlace = InodePlace {
        ino: 0,
        project: 0,
        moved: InodePlace::STRAY,
    };
}

/// A set of projects. It stores runs of numbers, because administrators often make many in a row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectSet(Vec<(u32, u32)>);

impl ProjectSet {
    /// The set of these projects.
    #[must_use]
    pub fn of(projects: &VecSet<u32>) -> ProjectSet {
        let mut runs: Vec<(u32, u32)> = Vec::new();
        for &project in projects {
            match runs.last_mut() {
                Some((_, last)) if *last + 1 == project => *last = project,
                _ => runs.push((project, project)),
            }
        }
        ProjectSet(runs)
    }

    /// Whether a project is in the set.
    #[must_use]
    pub fn contains(&self, project: u32) -> bool {
        let at = self.0.partition_point(|(_, last)| *last < project);
        self.0.get(at).is_some_and(|(first, _)| *first <= project)
    }
}

/// One directory of a scope with all below it, or one single file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScopePart {
    /// Its path at the snapshot point, with the first slash.
    pub path: String,
    /// The inodes along that path, from the root to the part itself.
    pub inodes: Vec<u64>,
    /// The project of the directory, and all projects inside it. A single file has none.
    pub projects: ProjectSet,
}

/// The names in a path.
fn names(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty())
}

/// Whether a path is a directory itself, or lies below it.
#[must_use]
pub fn is_within(path: &[u8], dir: &[u8]) -> bool {
    let mut own = names(path);
    names(dir).all(|name| own.next() == Some(name))
}

impl ScopePart {
    /// Whether it is a directory, and not a single file.
    #[must_use]
    pub fn is_directory(&self) -> bool {
        !self.projects.0.is_empty()
    }

    /// The inode at its path.
    #[must_use]
    pub fn top(&self) -> u64 {
        self.inodes.last().copied().unwrap_or_default()
    }

    /// The steps of its path: each directory above it, with the name that leads on.
    pub fn steps(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.inodes.iter().copied().zip(names(self.path.as_bytes()))
    }
}

/// The part of a file system that a snapshot shows. Without any part, it is the whole file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotScope {
    /// Its parts, in the order of their paths. None lies within another.
    pub parts: Vec<ScopePart>,
    /// The paths that its schedule has had to leave out, as after the removal of a directory.
    pub left_out: Vec<String>,
}

impl SnapshotScope {
    /// Whether it is the whole file system.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.parts.is_empty()
    }

    /// The parts that are directories.
    pub fn directories(&self) -> impl Iterator<Item = &ScopePart> {
        self.parts.iter().filter(|part| part.is_directory())
    }

    /// The paths of its directories.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        self.directories().map(|dir| dir.path.clone()).collect()
    }

    /// The paths that its maker has asked for, in order. They identify the schedule of a snapshot.
    #[must_use]
    pub fn wanted_paths(&self) -> Vec<String> {
        let mut paths = self.paths();
        paths.extend_from_slice(&self.left_out);
        paths.sort();
        paths
    }

    /// Whether it has a path with all below it.
    #[must_use]
    pub fn has_path(&self, path: &[u8]) -> bool {
        let is_above = |part: &ScopePart| is_within(path, part.path.as_bytes());
        self.is_whole() || self.parts.iter().any(is_above)
    }

    /// Whether it has all inodes of a project.
    #[must_use]
    pub fn has_project(&self, project: u32) -> bool {
        self.is_whole() || self.parts.iter().any(|own| own.projects.contains(project))
    }

    /// Whether an inode lies on one of its paths.
    #[must_use]
    pub fn lists(&self, ino: u64) -> bool {
        self.parts.iter().any(|part| part.inodes.contains(&ino))
    }

    /// Whether a name must stay hidden, because it lies beside the paths to the scope.
    #[must_use]
    pub fn hides(&self, dir: u64, name: &[u8]) -> bool {
        let mut is_above = false;
        for (above, next) in self.parts.iter().flat_map(ScopePart::steps) {
            if above == dir && next == name {
                return false;
            }
            is_above |= above == dir;
        }
        is_above
    }

    /// Whether the configuration can store it.
    #[must_use]
    pub fn fits(&self) -> bool {
        postcard::to_vec(self).is_ok_and(|bytes| bytes.len() <= SCOPE_BYTES_MAX)
    }
}

/// A further schedule of a file system, whose snapshots cover only some directories.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScopedSchedule {
    /// The paths of its directories, in order. They identify the schedule and its snapshots.
    pub paths: Vec<String>,
    /// The numbers to keep.
    pub schedule: Schedule,
    /// The time at which its days begin, unless that is midnight in UTC.
    pub at: Option<TimeOfDay>,
    /// Whether an administrator has switched it off.
    pub is_paused: bool,
}

impl Snapshot {
    /// Whether it keeps the old blocks of an inode.
    #[must_use]
    pub fn covers(&self, place: InodePlace) -> bool {
        self.surely_covers(place) || self.number <= place.moved
    }

    /// Whether it has covered an inode ever since its snapshot point, if the inode existed then.
    /// One that has moved may have changed in another project before.
    #[must_use]
    pub fn surely_covers(&self, place: InodePlace) -> bool {
        let has_stayed = self.number > place.moved && self.scope.has_project(place.project);
        self.scope.is_whole() || has_stayed || self.scope.lists(place.ino)
    }
}

impl Snapshots {
    /// The numbers of the snapshots within a range that cover an inode, oldest first.
    pub fn covering(
        &self,
        place: InodePlace,
        numbers: RangeInclusive<SnapshotPoint>,
    ) -> impl DoubleEndedIterator<Item = SnapshotPoint> {
        let start = self
            .all
            .partition_point(|own| own.number < *numbers.start());
        let end = self.all.partition_point(|own| own.number <= *numbers.end());
        self.all[start..end.max(start)]
            .iter()
            .filter(move |snapshot| snapshot.covers(place))
            .map(|snapshot| snapshot.number)
    }

    /// The snapshots that users see, and that cover the whole file system.
    pub fn whole(&self) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.shown().filter(|snapshot| snapshot.scope.is_whole())
    }

    /// Whether any snapshot has a scope.
    #[must_use]
    pub fn has_scopes(&self) -> bool {
        self.all.iter().any(|snapshot| !snapshot.scope.is_whole())
    }

    /// The scoped schedule with these paths.
    #[must_use]
    pub fn scoped_schedule(&self, paths: &[String]) -> Option<&ScopedSchedule> {
        self.scoped_schedules.iter().find(|own| own.paths == paths)
    }

    /// Adds a scoped schedule, or replaces the one with its paths.
    pub(super) fn set_scoped_schedule(&mut self, new: &ScopedSchedule) -> Result<(), Applied> {
        self.scoped_schedules.retain(|own| own.paths != new.paths);
        if self.scoped_schedules.len() >= SCHEDULES_MAX {
            return Err(refuse(format!(
                "a file system has at most {SCHEDULES_MAX} schedules with paths; remove one with \
                 --remove, or give one schedule several paths"
            )));
        }

        self.scoped_schedules.push(new.clone());
        self.scoped_schedules.sort_by(|a, b| a.paths.cmp(&b.paths));
        Ok(())
    }
}

/// The scopes and the scoped schedules of one file system, as the configuration stores them.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub struct StoredScopes {
    scopes: Vec<(SnapshotPoint, SnapshotScope)>,
    schedules: Vec<ScopedSchedule>,
}

impl StoredScopes {
    pub(super) fn of(snapshots: &Snapshots) -> StoredScopes {
        let scoped = snapshots.all.iter().filter(|own| !own.scope.is_whole());
        StoredScopes {
            scopes: scoped.map(|own| (own.number, own.scope.clone())).collect(),
            schedules: snapshots.scoped_schedules.clone(),
        }
    }

    pub(super) fn apply_to(self, snapshots: &mut Snapshots) {
        for (number, scope) in self.scopes {
            if let Some(own) = snapshots.all.iter_mut().find(|own| own.number == number) {
                own.scope = scope;
            }
        }
        snapshots.scoped_schedules = self.schedules;
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Config, FsInfo, Level, PoolCommand, RetentionCommand, Title};
    use super::*;
    use crate::ids::FsId;

    const FS: FsId = FsId(1);

    fn wiki() -> SnapshotScope {
        let part = ScopePart {
            path: "/apps/wiki".into(),
            inodes: vec![1, 20, 30],
            projects: ProjectSet::of(&[4, 5, 9].into()),
        };
        SnapshotScope {
            parts: vec![part],
            left_out: vec!["/gone".into()],
        }
    }

    #[test]
    fn a_scope_has_only_its_own_paths() {
        let scope = wiki();
        let paths = ["apps/wiki", "/apps/wiki/a", "/apps", "/apps/wiki2", ""];
        assert_eq!(
            paths.map(|path| scope.has_path(path.as_bytes())),
            [true, true, false, false, false]
        );

        let names = [(1, "apps"), (1, "wiki"), (20, "wiki"), (20, "x"), (30, "x")];
        assert_eq!(
            names.map(|(dir, name)| scope.hides(dir, name.as_bytes())),
            [false, true, false, true, false]
        );
        assert!((0..12).filter(|id| scope.has_project(*id)).eq([4, 5, 9]));
    }

    #[test]
    fn scopes_need_their_level_and_are_stored() {
        let info = FsInfo {
            name: "data".into(),
            uuid: [1; 16],
            copies: 1,
            mirrors: Vec::new(),
            formatted: true,
        };
        let mut config = Config {
            level: Level::OWN,
            filesystems: [(FS, info)].into(),
            ..Config::default()
        };
        let take = RetentionCommand::TakeScoped {
            attempt: config.attempt(FS),
            counter: 1,
            title: Title {
                name: "monday".into(),
                ..Title::default()
            },
            expiry: None,
            scope: wiki(),
        };
        let schedule = RetentionCommand::SetScopedSchedule(ScopedSchedule {
            paths: wiki().paths(),
            ..ScopedSchedule::default()
        });
        let commands = [take, schedule].map(|command| PoolCommand::Retention(FS, command));

        for command in &commands {
            assert!(config.apply_to_pool(command).is_ok());
        }
        let mut read = Config::default();
        let stored = config.append_sections(Vec::new()).unwrap();
        read.read_sections(&stored).unwrap();
        assert_eq!(read.snapshots, config.snapshots);
        assert_eq!(read.snapshots_of(FS).all[0].scope, wiki());
    }
}
