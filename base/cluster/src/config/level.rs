//! The feature level. A daemon stops when it meets a command that it does not know, so a cluster
//! uses a feature only after all its nodes have reported that level.

use super::{Applied, Command, Config, PoolCommand, legacy};
use serde::{Deserialize, Serialize};

/// How much of the replicated configuration a program understands, or a cluster uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Level(u32);

impl Level {
    /// The level of the last release. No node is a member below it: an older cluster rises to it
    /// first.
    pub const FLOOR: Level = Level(14);
    /// The cluster guards restores, repairs and cold starts, so that none destroys what it should
    /// save.
    pub const GUARDS: Level = Level(15);
    /// The level of this program.
    pub const OWN: Level = Level::GUARDS;

    /// A level below the floor. Only `legacy` modules and the tests of upgrades have a use for one.
    #[must_use]
    pub const fn old(number: u32) -> Level {
        Level(number)
    }

    /// The level after this one.
    #[must_use]
    pub fn next(self) -> Level {
        Level(self.0.saturating_add(1))
    }
}

impl Config {
    /// The command that raises the level by one. All nodes must know that level.
    #[must_use]
    pub fn raise(&self) -> Command {
        let nodes = self.nodes.keys().copied().collect();
        if self.level < Level::FLOOR {
            return Command::Pool(legacy::rise_to(self.level.next(), nodes));
        }
        Command::Pool(PoolCommand::EnableGuards(nodes))
    }

    /// Raises the level of a configuration that no log has yet, with all effects of the commands.
    pub fn raise_to(&mut self, level: Level) {
        while self.level < level {
            let applied = self.apply(&self.raise());
            assert_eq!(applied, Applied::Ok, "the command names all nodes");
        }
    }
}
