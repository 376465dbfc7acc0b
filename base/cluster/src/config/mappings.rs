//! The settings of a file system about the kernel's pages. `mappings` says whether several nodes
//! may store into the mappings of one file at the same time. `cache` says whether all descriptors
//! that read and write use these pages.
//!
//! Excludes: what follows from them (the mounts).

use super::{Applied, Config, Level, refuse};
use crate::ids::FsId;

impl Config {
    fn admit_page_setting(&mut self, fs: FsId) -> Result<(), Applied> {
        if self.level < Level::GUARDS {
            return Err(refuse(
                "not all nodes have reported a version with this setting yet",
            ));
        }
        self.filesystem(fs).map(drop)
    }

    pub(super) fn cache_always(&mut self, fs: FsId, is_always: bool) -> Result<(), Applied> {
        self.admit_page_setting(fs)?;
        if is_always {
            self.always_cached.insert(fs);
        } else {
            self.always_cached.remove(&fs);
        }
        Ok(())
    }

    pub(super) fn share_mappings(&mut self, fs: FsId, are_shared: bool) -> Result<(), Applied> {
        self.admit_page_setting(fs)?;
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
    fn the_settings_are_stored_and_deleted() {
        let fs = FsId(1);
        let share = Command::Pool(PoolCommand::ShareMappings(fs, true));
        let mut config = test_config(3, 2, crate::ids::REGION_BLOCKS);
        config.level = Level::FLOOR;
        assert!(matches!(config.apply(&share), Applied::Refused(_)));

        config.level = Level::GUARDS;
        assert_eq!(config.apply(&share), Applied::Ok);
        let cache = Command::Pool(PoolCommand::CacheAlways(fs, true));
        assert_eq!(config.apply(&cache), Applied::Ok);
        let mut read = Config::default();
        read.read_sections(&config.append_sections(Vec::new()).unwrap())
            .unwrap();
        assert!(read.shared_mappings.contains(&fs) && read.always_cached.contains(&fs));

        config.apply(&Command::FsDelete { fs });
        assert!(config.shared_mappings.is_empty() && config.always_cached.is_empty());
    }
}
