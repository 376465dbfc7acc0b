//! The setting `mappings` of a file system: whether several nodes may store into the mappings of
//! one file at the same time.
//!
//! Excludes: the wait that keeps them apart otherwise (the mounts).

use super::{Applied, Config, Level, refuse};
use crate::ids::FsId;

impl Config {
    pub(super) fn share_mappings(&mut self, fs: FsId, are_shared: bool) -> Result<(), Applied> {
        if self.level < Level::GUARDS {
            return Err(refuse(
                "not all nodes have reported a version with this setting yet",
            ));
        }
        self.filesystem(fs)?;

        if are_shared {
            self.shared_mappings.insert(fs);
        } else {
            self.shared_mappings.remove(&fs);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Command, PoolCommand};
    use crate::testing::test_config;

    #[test]
    fn the_setting_is_stored_and_deleted() {
        let fs = FsId(1);
        let share = Command::Pool(PoolCommand::ShareMappings(fs, true));
        let mut config = test_config(3, 2, crate::ids::REGION_BLOCKS);
        config.level = Level::FLOOR;
        assert!(matches!(config.apply(&share), Applied::Refused(_)));

        config.level = Level::GUARDS;
        assert_eq!(config.apply(&share), Applied::Ok);
        let mut read = Config::default();
        read.read_sections(&config.append_sections(Vec::new()).unwrap())
            .unwrap();
        assert!(read.shared_mappings.contains(&fs));

        config.apply(&Command::FsDelete { fs });
        assert!(config.shared_mappings.is_empty());
    }
}
