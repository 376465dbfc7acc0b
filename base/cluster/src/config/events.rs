//! The setting `events` of a file system: whether `inotify` reports the changes of other nodes.
//!
//! Excludes: how the changes travel (`sld::feed`).

use super::{Applied, Config};
use crate::ids::FsId;
use serde::{Deserialize, Serialize};

/// A span in which the setting stays the same. Each change begins the next one, so a node that has
/// missed two changes still notices them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EventPeriod(pub u32);

impl EventPeriod {
    /// Whether the setting is on. It is off at first.
    #[must_use]
    pub fn is_on(self) -> bool {
        self.0 % 2 == 1
    }
}

impl Config {
    /// The current period of a file system.
    #[must_use]
    pub fn event_period(&self, fs: FsId) -> EventPeriod {
        self.events.get(&fs).copied().unwrap_or_default()
    }

    pub(super) fn set_events(&mut self, fs: FsId, is_on: bool) -> Result<(), Applied> {
        self.filesystem(fs)?;

        let period = self.event_period(fs);
        if period.is_on() != is_on {
            let next = EventPeriod(period.0.wrapping_add(1));
            self.events.insert(fs, next);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Command, PoolCommand};
    use crate::testing::test_config;

    const FS: FsId = FsId(1);

    fn set(config: &mut Config, is_on: bool) -> Applied {
        config.apply(&Command::Pool(PoolCommand::SetEvents(FS, is_on)))
    }

    #[test]
    fn only_a_change_begins_a_period() {
        let mut config = test_config(3, 2, crate::ids::REGION_BLOCKS);
        for (is_on, period) in [(false, 0), (true, 1), (true, 1), (false, 2), (true, 3)] {
            assert_eq!(set(&mut config, is_on), Applied::Ok);
            assert_eq!(config.event_period(FS), EventPeriod(period));
        }

        let sections = config.append_sections(Vec::new()).unwrap();
        assert!(sections.ends_with(&[25, 3, 1, 1, 3]), "{sections:?}");
        let mut read = Config::default();
        read.read_sections(&sections).unwrap();
        assert_eq!(read.events, config.events);

        config.apply(&Command::FsDelete { fs: FS });
        assert!(matches!(set(&mut config, true), Applied::Refused(_)));
        assert!(config.events.is_empty());
    }
}
