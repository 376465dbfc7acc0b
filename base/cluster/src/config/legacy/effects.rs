//! How today's commands have differed below the floor.

use super::replaced_disks::keep_replaced_disk;
use super::reverts::keep_unrecorded_reverts;
use crate::config::{Applied, Command, Config, Drainee, Level, PoolCommand, Revisions, Safeguards};
use crate::ids::Epoch;

/// Applies one of today's commands. The caller must discard the configuration after an error.
pub(super) fn apply(
    config: &mut Config,
    before: &Config,
    command: &Command,
) -> Result<Applied, Applied> {
    let level = config.level;
    let applied = match command {
        Command::MembersSynced { .. } if level < Level::REVERTS => {
            // A revert did not void the earlier reports of resyncs.
            let safeguards = std::mem::take(&mut config.safeguards);
            let applied = config.try_apply(command)?;
            config.safeguards = safeguards;
            applied
        }
        Command::DiskReplace { old, .. } if level < Level::SAFEGUARDS => {
            let applied = config.try_apply(command)?;
            keep_replaced_disk(config, before, *old);
            applied
        }
        Command::Pool(PoolCommand::Repaired(..) | PoolCommand::Acknowledge(_)) => {
            keep_unrecorded_reverts(config);
            config.try_apply(command)?
        }
        _ => config.try_apply(command)?,
    };

    if level < Level::REVISIONS {
        // Each growth and each trim began an epoch.
        config.epoch = Epoch(config.epoch.0 + config.revisions.count);
        config.revisions = Revisions::default();
    }
    if level < Level::PLANNER {
        place_copies(config, before, command)?;
    }
    Ok(applied)
}

/// Adds and drops the copies that are the planner's work today.
fn place_copies(config: &mut Config, before: &Config, command: &Command) -> Result<(), Applied> {
    match *command {
        Command::MembersSynced { .. }
        | Command::FsDelete { .. }
        | Command::Pool(PoolCommand::Release { .. })
            if config.epoch != before.epoch =>
        {
            config.shed()
        }
        Command::NodeRemove { .. } => {
            config.heal(config.epoch);
            config.shed();
        }
        Command::DiskAdopt { .. } => {
            // If the node already has a copy of the same mirror, the more complete one stays.
            config.drop_surplus();
            config.heal(config.epoch);
            config.shed();
        }
        Command::NodeLeave { node, leave } => {
            config.move_copies(before, Drainee::Node(node), leave)?
        }
        Command::DiskLeave { disk, leave } => {
            config.move_copies(before, Drainee::Disk(disk), leave)?
        }
        Command::Pool(PoolCommand::Drain(drainee, drain)) if before.has_drain(drainee) != drain => {
            config.move_copies(before, drainee, drain)?
        }
        Command::Pool(PoolCommand::SetCopies(fs, _)) => config.follow_copies(before, fs)?,
        _ => {}
    }
    Ok(())
}

/// Removes the records that a command has made, although its level had none of their kind.
pub(super) fn forget_later_records(config: &mut Config) {
    if config.level < Level::POOL {
        config.returns.clear();
    }
    if config.level < Level::SAFEGUARDS {
        config.safeguards = Safeguards::default();
    }
    if config.level < Level::PLANNER {
        config.reverts.clear();
    }
    if config.level < Level::MACHINES {
        config.background.new_copies.clear();
        config.rollbacks.synced.clear();
        config.rollbacks.filled.clear();
    }
    if config.level < Level::SECTORS {
        config.older_copies.ages.clear();
    }
}
