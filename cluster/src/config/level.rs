//! The feature level. A daemon stops when it meets a command that it does not know, so a cluster
//! uses a feature only after all its nodes have reported that level.

use super::{Applied, Command, Config, PoolCommand};
use serde::{Deserialize, Serialize};

/// How much of the replicated configuration a program understands, or a cluster uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Level(u32);

impl Level {
    /// Version 0.1.0.
    pub const FIRST: Level = Level(0);
    /// File systems take their space from the pool.
    pub const POOL: Level = Level(1);
    /// Mirrors go back to the pool, and nodes and disks drain. Version 0.2.0 has this level.
    pub const SHRINKING: Level = Level(2);
    /// Disks check the owners of blocks, and nodes respect suspect mirrors.
    pub const SAFEGUARDS: Level = Level(3);
    /// The log holds steps instead of plans, and nodes have labels.
    pub const PLANNER: Level = Level(4);
    /// Growth and trims begin no epoch, and a pooled file system can have a reserve.
    pub const REVISIONS: Level = Level(5);
    /// Fresh data needs no flush of its own, masters lend locks, and grants carry inodes.
    pub const SHORTCUTS: Level = Level(6);
    /// Services can have data of their own, and take calls from other nodes.
    pub const CALLS: Level = Level(7);
    /// File systems can have snapshots, quotas and the flags of `chattr`.
    pub const SNAPSHOTS: Level = Level(8);
    /// Snapshots have holds and dates of expiry, replicas have roles, and a restore points back at
    /// old blocks.
    pub const HOLDS: Level = Level(9);
    /// Token messages say which blocks have changed, large writes send their data before they have
    /// the token, and small replies overtake them.
    pub const SHARING: Level = Level(10);
    /// Nodes can have tenancies of directories, and a new quota need not wait for a count.
    pub const TENANCIES: Level = Level(11);
    /// Copies compare how far they have got, a machine can take a dead node's place, the
    /// timings can change, and disks have classes.
    pub const MACHINES: Level = Level(12);
    /// Nodes drop all that they have of a file system when it reverts, and can tell each other
    /// their changes.
    pub const REVERTS: Level = Level(13);
    /// Nodes tell a damaged block from one that was never written. The cluster remembers the
    /// blocks that it has lost, and makes stand-ins for absent copies.
    pub const SECTORS: Level = Level(14);
    /// A snapshot can cover only some directories. This has come with [`Level::SECTORS`].
    pub const SCOPES: Level = Level::SECTORS;
    /// The nodes of trees store the ends of their ranges. This has come with [`Level::SECTORS`].
    pub const BOUNDS: Level = Level::SECTORS;
    /// The cluster guards restores, repairs and cold starts, so that none destroys what it should
    /// save.
    pub const GUARDS: Level = Level(15);
    /// The level of the last release. No node is a member below it: an older cluster rises to it
    /// first.
    pub const FLOOR: Level = Level::SECTORS;
    /// The level of this program.
    pub const OWN: Level = Level::GUARDS;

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
        Command::Pool(match self.level.next() {
            Level::POOL => PoolCommand::Enable(nodes),
            Level::SHRINKING => PoolCommand::EnableShrinking(nodes),
            Level::SAFEGUARDS => PoolCommand::EnableSafeguards(nodes),
            Level::MACHINES => PoolCommand::EnableMachines(nodes),
            Level::REVERTS => PoolCommand::EnableReverts(nodes),
            Level::SECTORS => PoolCommand::EnableSectors(nodes),
            Level::GUARDS => PoolCommand::EnableGuards(nodes),
            level => PoolCommand::Raise(level, nodes),
        })
    }

    /// Raises the level of a configuration that no log has yet, with all effects of the commands.
    pub fn raise_to(&mut self, level: Level) {
        while self.level < level {
            let applied = self.apply(&self.raise());
            assert_eq!(applied, Applied::Ok, "the command names all nodes");
        }
    }

    /// Whether only the planner adds and drops copies.
    pub(crate) fn is_planned(&self) -> bool {
        self.level >= Level::PLANNER
    }
}
