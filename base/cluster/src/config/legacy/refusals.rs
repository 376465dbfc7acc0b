//! The commands that a cluster below the floor refuses.

use super::replaced_disks::seems_replaced;
use crate::config::{
    Applied, Command, Config, Level, PlanStep, PoolCommand, RetentionCommand, SiteCommand, refuse,
};

pub(super) fn admit(config: &Config, command: &Command) -> Result<(), Applied> {
    if config.level < level_for(config, command) {
        return Err(refuse(
            "this needs the upgrade of the cluster, which has not ended yet",
        ));
    }
    match command {
        // The disk's old contents must never be mistaken for those of a new mirror.
        Command::DiskRestored { disk } if seems_replaced(config, *disk) => Err(refuse(format!(
            "{disk} was replaced; erase it to use it as a new disk"
        ))),
        _ => Ok(()),
    }
}

/// The first level that has accepted a command.
fn level_for(config: &Config, command: &Command) -> Level {
    match command {
        Command::Pool(command) => level_for_pool(command),
        Command::NodeSucceed { .. } | Command::NodeRejoin { .. } => Level::MACHINES,
        Command::NodeUp { node, addr, .. }
            if config
                .nodes
                .iter()
                .any(|(id, other)| id != node && other.addr == *addr) =>
        {
            Level::MACHINES
        }
        _ => Level::FIRST,
    }
}

fn level_for_pool(command: &PoolCommand) -> Level {
    use PoolCommand as Pool;
    match command {
        Pool::Enable(_) => Level::FIRST,
        Pool::Create { .. }
        | Pool::Extend(..)
        | Pool::SetLimit(..)
        | Pool::SetCopies(..)
        | Pool::Rename(..)
        | Pool::Balance
        | Pool::StopBalance(_)
        | Pool::EnableShrinking(_) => Level::POOL,
        Pool::Release { .. } | Pool::Drain(..) | Pool::EnableSafeguards(_) => Level::SHRINKING,
        Pool::Repaired(..) | Pool::Acknowledge(_) | Pool::Raise(..) => Level::SAFEGUARDS,
        Pool::Steps(_, steps)
            if steps
                .iter()
                .any(|step| matches!(step, PlanStep::Choose(..))) =>
        {
            Level::MACHINES
        }
        Pool::Steps(..)
        | Pool::Label(..)
        | Pool::SetSpread(..)
        | Pool::EnableMachines(_)
        | Pool::EnableReverts(_)
        | Pool::EnableSectors(_)
        | Pool::EnableGuards(_) => Level::PLANNER,
        Pool::SetReserve(..) => Level::REVISIONS,
        Pool::Snapshots(..) => Level::SNAPSHOTS,
        Pool::Retention(
            _,
            RetentionCommand::TakeScoped { .. } | RetentionCommand::SetScopedSchedule(_),
        ) => Level::SECTORS,
        Pool::Sites(
            _,
            SiteCommand::PromoteAt(_) | SiteCommand::Expect(_) | SiteCommand::DefaultSchedule(_),
        ) => Level::MACHINES,
        Pool::Sites(_, SiteCommand::Place(..) | SiteCommand::TakeOver(..)) => Level::REVERTS,
        Pool::Retention(..) | Pool::Sites(..) => Level::HOLDS,
        Pool::Tenancies(..) => Level::TENANCIES,
        Pool::Rollbacks(_)
        | Pool::Timings(_)
        | Pool::GrowDisk { .. }
        | Pool::SetPriority(_)
        | Pool::Classes(_) => Level::MACHINES,
        Pool::GiveUpDisk(_) | Pool::SetEvents(..) => Level::REVERTS,
        // The commands of later levels check those themselves.
        _ => Level::FLOOR,
    }
}
