//! The *exposed* directories, which have a `.snapshots` of their own in all mounts.
//!
//! Invariant: a record names an inode and its generation. So it follows a rename, and never passes
//! to a new directory with the same path or number.
//!
//! Excludes: what such a `.snapshots` shows (`fs::snapshot`, `fuse`).

use super::{Applied, Config, Level, Origin, Snapshot, refuse};
use crate::ids::FsId;
use serde::{Deserialize, Serialize};

/// The maximum number of exposed directories of a file system, because each disk has a copy of the
/// configuration.
pub const EXPOSED_MAX: usize = 1000;
/// The end of a name that a schedule gives to a snapshot of some directories. 0 is any digit.
const TIME_SUFFIX: &[u8] = b"-0000-00-00T00.00.00Z";

/// One directory, under all paths that it ever has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DirectoryId {
    /// The packed block of its inode. Programs may see another number.
    pub ino: u64,
    /// The generation of its inode.
    pub generation: u64,
}

impl Snapshot {
    /// The time in the name of a scheduled snapshot of some directories. A directory's own
    /// `.snapshots` prefers this name, because Samba recognizes only one pattern.
    #[must_use]
    pub fn short_name(&self) -> Option<&str> {
        if self.title.origin != Origin::Schedule || self.scope.is_whole() {
            return None;
        }

        let name = &self.title.name;
        let suffix = name.get(name.len().checked_sub(TIME_SUFFIX.len())?..)?;
        let fits = |(own, wanted): (u8, &u8)| match wanted {
            b'0' => own.is_ascii_digit(),
            _ => own == *wanted,
        };
        let is_time = suffix.bytes().zip(TIME_SUFFIX).all(fits);
        suffix.strip_prefix('-').filter(|_| is_time)
    }
}

impl Config {
    pub(super) fn expose(&mut self, fs: FsId, directory: DirectoryId) -> Result<(), Applied> {
        if self.level < Level::GUARDS {
            return Err(refuse(
                "not all nodes have reported a version that knows this yet",
            ));
        }

        let exposed = &mut self.snapshots.entry(fs).or_default().exposed;
        if exposed.len() >= EXPOSED_MAX && !exposed.contains(&directory) {
            return Err(refuse(format!(
                "at most {EXPOSED_MAX} directories of a file system can have their own .snapshots; \
                 expose a directory above them instead"
            )));
        }
        exposed.insert(directory);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Command, PoolCommand, RetentionCommand, ScopePart, Title};
    use crate::ids::REGION_BLOCKS;
    use crate::testing::test_config;

    const FS: FsId = FsId(1);

    fn directory(generation: u64) -> DirectoryId {
        DirectoryId { ino: 7, generation }
    }

    fn apply(config: &mut Config, command: RetentionCommand) -> bool {
        config.apply(&Command::Pool(PoolCommand::Retention(FS, command))) == Applied::Ok
    }

    #[test]
    fn exposed_directories_are_bounded_and_stored() {
        let mut config = test_config(3, 2, REGION_BLOCKS);
        config.level = Level::FLOOR;
        assert!(!apply(&mut config, RetentionCommand::Expose(directory(0))));

        config.level = Level::GUARDS;
        let last = EXPOSED_MAX as u64;
        for generation in 0..=last {
            let command = RetentionCommand::Expose(directory(generation));
            assert_eq!(apply(&mut config, command), generation < last);
        }
        assert!(apply(&mut config, RetentionCommand::Expose(directory(0))));
        let command = RetentionCommand::Conceal([directory(0)].into());
        assert!(apply(&mut config, command));

        let mut read = Config::default();
        read.read_sections(&config.append_sections(Vec::new()).unwrap())
            .unwrap();
        let exposed = &read.snapshots_of(FS).exposed;
        assert!(exposed.iter().copied().eq((1..last).map(directory)));
    }

    #[test]
    fn only_scheduled_times_are_short_names() {
        let short = |name: &str, origin| {
            let mut snapshot = Snapshot {
                title: Title {
                    name: name.into(),
                    origin,
                    ..Title::default()
                },
                ..Snapshot::default()
            };
            assert_eq!(snapshot.short_name(), None);
            snapshot.scope.parts.push(ScopePart::default());
            snapshot.short_name().map(String::from)
        };

        let name = "directories-3f9a1c-2027-01-04T05.00.00Z";
        let time = "2027-01-04T05.00.00Z";
        assert_eq!(short(name, Origin::Schedule).as_deref(), Some(time));
        assert_eq!(short(name, Origin::Manual), None);
        for other in [time, "monday", "a-name-that-ends-without-any-time"] {
            assert_eq!(short(other, Origin::Schedule), None);
        }
    }
}
