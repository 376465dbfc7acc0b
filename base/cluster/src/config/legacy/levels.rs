//! The levels up to the floor, and what begins with each. Those that the configuration does not
//! notice have no name.

use super::replaced_disks::retire_replaced_disks;
use super::reverts::keep_unrecorded_reverts;
use crate::VecSet;
use crate::config::{Config, HealingSwitch, Level, PoolCommand};
use crate::ids::NodeId;

impl Level {
    /// Version 0.1.0.
    pub(super) const FIRST: Level = Level::old(0);
    /// File systems take their space from the pool.
    pub(super) const POOL: Level = Level::old(1);
    /// Mirrors go back to the pool, and nodes and disks drain. Version 0.2.0 has this level.
    pub(super) const SHRINKING: Level = Level::old(2);
    /// Disks check the owners of blocks, and nodes respect suspect mirrors.
    pub(super) const SAFEGUARDS: Level = Level::old(3);
    /// The log holds steps instead of plans, and nodes have labels.
    pub(super) const PLANNER: Level = Level::old(4);
    /// Growth and trims begin no epoch, and a pooled file system can have a reserve.
    pub(super) const REVISIONS: Level = Level::old(5);
    /// File systems can have snapshots, quotas and the flags of `chattr`.
    pub(super) const SNAPSHOTS: Level = Level::old(8);
    /// Snapshots have holds and dates of expiry, replicas have roles, and a restore points back at
    /// old blocks.
    pub(super) const HOLDS: Level = Level::old(9);
    /// Nodes can have tenancies of directories, and a new quota need not wait for a count.
    pub(super) const TENANCIES: Level = Level::old(11);
    /// Copies compare how far they have got, a machine can take a dead node's place, the
    /// timings can change, and disks have classes.
    pub(super) const MACHINES: Level = Level::old(12);
    /// Nodes drop all that they have of a file system when it reverts, and can tell each other
    /// their changes.
    pub(super) const REVERTS: Level = Level::old(13);
    /// Nodes tell a damaged block from one that was never written. The cluster remembers the
    /// blocks that it has lost, and makes stand-ins for absent copies.
    pub(super) const SECTORS: Level = Level::old(14);
}

/// The command that begins a level up to the floor.
pub(in crate::config) fn rise_to(level: Level, nodes: VecSet<NodeId>) -> PoolCommand {
    match level {
        Level::POOL => PoolCommand::Enable(nodes),
        Level::SHRINKING => PoolCommand::EnableShrinking(nodes),
        Level::SAFEGUARDS => PoolCommand::EnableSafeguards(nodes),
        Level::MACHINES => PoolCommand::EnableMachines(nodes),
        Level::REVERTS => PoolCommand::EnableReverts(nodes),
        Level::SECTORS => PoolCommand::EnableSectors(nodes),
        level => PoolCommand::Raise(level, nodes),
    }
}

/// Applies a command that begins a level up to the floor.
pub(super) fn rise(config: &mut Config, command: &PoolCommand) {
    let (level, nodes) = match command {
        PoolCommand::Enable(nodes) => (Level::POOL, nodes),
        PoolCommand::EnableShrinking(nodes) => (Level::SHRINKING, nodes),
        PoolCommand::EnableSafeguards(nodes) => (Level::SAFEGUARDS, nodes),
        PoolCommand::EnableMachines(nodes) => (Level::MACHINES, nodes),
        PoolCommand::EnableReverts(nodes) => (Level::REVERTS, nodes),
        PoolCommand::EnableSectors(nodes) => (Level::SECTORS, nodes),
        PoolCommand::Raise(level, nodes) if *level <= Level::TENANCIES => (*level, nodes),
        _ => return,
    };
    if !config.nodes.keys().eq(nodes) {
        return;
    }

    match command {
        PoolCommand::Enable(_) => {
            let returns = nodes.iter().map(|node| (*node, config.up_since(*node)));
            config.returns = returns.collect();
        }
        PoolCommand::EnableSafeguards(_) => retire_replaced_disks(config),
        PoolCommand::EnableReverts(_) => keep_unrecorded_reverts(config),
        PoolCommand::EnableSectors(_) if config.level < Level::SECTORS => {
            config.unchecked_mirrors = config.mirrors.keys().copied().collect();
            // The owner of a cluster with data has not planned for the copying.
            if config.filesystems.is_empty() {
                config.stand_ins.switch = HealingSwitch::On;
            }
        }
        _ => {}
    }
    config.level = config.level.max(level);
}
