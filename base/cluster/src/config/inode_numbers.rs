//! Which inode numbers each file system has.
//!
//! Invariants:
//! - Only the switch changes the number of an inode that exists.
//! - The switch takes effect only in the revision for which all nodes have promised to have no
//!   mount of the file system, and it ends that revision.
//!
//! Excludes: the numbers themselves (`numbering`), and the promises (`node`).

use super::{Applied, Config, Level, SnapshotPoint, refuse};
use crate::ids::{BlockNo, FsId, Revision};
use crate::numbering::{FIRST_FAR_MIRROR, Numbering};
use serde::{Deserialize, Serialize};

/// The [`Numbering`] of a file system, as the configuration stores it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum InodeNumbers {
    /// See [`Numbering::Plain`].
    #[default]
    Plain,
    /// The snapshots after this point have marks. See [`Numbering::Mixed`].
    MixedAfter(SnapshotPoint),
    /// See [`Numbering::Portable`].
    Portable,
}

impl InodeNumbers {
    /// The function that chooses the numbers.
    #[must_use]
    pub fn numbering(self) -> Numbering {
        match self {
            InodeNumbers::Plain => Numbering::Plain,
            InodeNumbers::MixedAfter(_) => Numbering::Mixed,
            InodeNumbers::Portable => Numbering::Portable,
        }
    }

    /// Whether the keys of a snapshot have the mark.
    #[must_use]
    pub fn marks(self, snapshot: SnapshotPoint) -> bool {
        matches!(self, InodeNumbers::MixedAfter(last) if snapshot > last)
    }
}

impl Config {
    /// The numbering of a file system.
    #[must_use]
    pub fn numbering_of(&self, fs: FsId) -> Numbering {
        self.snapshots_of(fs).inode_numbers.numbering()
    }

    /// The number that programs see for the live inode in a packed block of any file system.
    #[must_use]
    pub fn inode_number(&self, block: u64) -> u64 {
        match self.mirrors.get(&BlockNo::unpack(block).mirror) {
            Some(mirror) => self.numbering_of(mirror.fs).number(block),
            None => block,
        }
    }

    /// The inverse of [`Config::inode_number`].
    #[must_use]
    pub fn block_of_inode(&self, number: u64) -> BlockNo {
        for fs in self.filesystems.keys() {
            let block = BlockNo::unpack(self.numbering_of(*fs).key(number));
            if self.mirrors.get(&block.mirror).map(|mirror| mirror.fs) == Some(*fs) {
                return block;
            }
        }
        BlockNo::unpack(number)
    }

    /// Gives the later snapshots of all file systems portable numbers. Where a live inode may have
    /// such a number already, only the switch can do that.
    pub(super) fn introduce_portable_numbers(&mut self) {
        for (fs, info) in &self.filesystems {
            let own = self.snapshots.entry(*fs).or_default();
            if own.inode_numbers == InodeNumbers::Plain
                && info.mirrors.iter().all(|id| id.0 < FIRST_FAR_MIRROR)
            {
                own.inode_numbers = InodeNumbers::MixedAfter(own.made);
            }
        }
    }

    pub(super) fn fs_formatted(&mut self, fs: FsId) -> Result<Applied, Applied> {
        let was_formatted = std::mem::replace(&mut self.filesystem(fs)?.formatted, true);
        if !was_formatted && self.level >= Level::GUARDS {
            self.snapshots.entry(fs).or_default().inode_numbers = InodeNumbers::Portable;
        }
        Ok(Applied::Ok)
    }

    pub(super) fn switch_inode_numbers(
        &mut self,
        fs: FsId,
        promised: Revision,
    ) -> Result<(), Applied> {
        if self.level < Level::GUARDS {
            return Err(refuse(
                "not all nodes have reported a version with this setting yet",
            ));
        }
        self.filesystem(fs)?;

        if promised == self.revision() {
            self.snapshots.entry(fs).or_default().inode_numbers = InodeNumbers::Portable;
            self.revise();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Command, PoolCommand, Title};
    use crate::ids::{MirrorId, REGION_BLOCKS};
    use crate::testing::test_config;

    const FS: FsId = FsId(1);

    fn of_rc4() -> Config {
        let mut config = test_config(3, 2, REGION_BLOCKS);
        config.level = Level::FLOOR;
        config.apply(&Command::FsFormatted { fs: FS });
        config
    }

    fn upgrade(config: &mut Config) {
        assert_eq!(config.apply(&config.raise()), Applied::Ok);
    }

    fn take_snapshot(config: &mut Config) -> SnapshotPoint {
        let all = config.snapshots.entry(FS).or_default();
        all.add(0, Title::default())
    }

    fn switch(revision: Revision) -> Command {
        Command::Pool(PoolCommand::SwitchInodeNumbers(FS, revision))
    }

    #[test]
    fn an_upgrade_marks_only_later_snapshots() {
        let mut config = of_rc4();
        let old = take_snapshot(&mut config);
        upgrade(&mut config);
        let new = take_snapshot(&mut config);
        // Several nodes may propose these commands.
        let nodes = config.nodes.keys().copied().collect();
        config.apply(&Command::Pool(PoolCommand::EnableGuards(nodes)));
        config.apply(&Command::FsFormatted { fs: FS });

        let mut read = Config::default();
        read.read_sections(&config.append_sections(Vec::new()).unwrap())
            .unwrap();
        let numbers = read.snapshots_of(FS).inode_numbers;
        assert_eq!(numbers.numbering(), Numbering::Mixed);
        assert!(!numbers.marks(old) && numbers.marks(new));
    }

    #[test]
    fn far_mirrors_keep_their_plain_numbers() {
        let mut config = of_rc4();
        let info = config.filesystems.get_mut(&FS).unwrap();
        info.mirrors.push(MirrorId(FIRST_FAR_MIRROR));
        config.introduce_portable_numbers();
        assert_eq!(config.numbering_of(FS), Numbering::Plain);
    }

    #[test]
    fn only_level_15_formats_with_portable_numbers() {
        for (level, numbering) in [
            (Level::FLOOR, Numbering::Plain),
            (Level::GUARDS, Numbering::Portable),
        ] {
            let mut config = of_rc4();
            config.level = level;
            config.filesystems.get_mut(&FS).unwrap().formatted = false;
            config.apply(&Command::FsFormatted { fs: FS });
            assert_eq!(config.numbering_of(FS), numbering);
        }
    }

    #[test]
    fn a_switch_needs_current_promises() {
        let mut config = of_rc4();
        let early = config.apply(&switch(config.revision()));
        assert!(matches!(early, Applied::Refused(_)));
        upgrade(&mut config);

        let revision = config.revision();
        let mirrors = [].into();
        config.apply(&Command::Pool(PoolCommand::Release { revision, mirrors }));
        config.apply(&switch(revision));
        assert_eq!(config.numbering_of(FS), Numbering::Mixed);

        config.apply(&switch(config.revision()));
        assert_eq!(config.numbering_of(FS), Numbering::Portable);
        let block = BlockNo::new(config.filesystems[&FS].mirrors[0], 5);
        let number = config.inode_number(block.pack());
        assert_ne!(number, block.pack());
        assert_eq!(config.block_of_inode(number), block);
    }
}
