//! The commands that no member proposes any more. They keep their effect at each level.

use super::levels;
use crate::config::older_copies::Fallback;
use crate::config::{Applied, Command, Config, PoolCommand};

pub(super) fn is_old(command: &Command) -> bool {
    matches!(
        command,
        Command::FsCreate { .. }
            | Command::FsGrow { .. }
            | Command::Heal
            | Command::HealNeediestFirst
            | Command::FirstNodesDown { .. }
            | Command::Pool(
                PoolCommand::Create { .. }
                    | PoolCommand::Extend(..)
                    | PoolCommand::Balance
                    | PoolCommand::GiveUpDisk(_)
                    | PoolCommand::Enable(_)
                    | PoolCommand::EnableShrinking(_)
                    | PoolCommand::EnableSafeguards(_)
                    | PoolCommand::Raise(..)
                    | PoolCommand::EnableMachines(_)
                    | PoolCommand::EnableReverts(_)
                    | PoolCommand::EnableSectors(_)
            )
    )
}

/// Applies an old command. The caller must discard the configuration after an error.
pub(super) fn apply(config: &mut Config, command: &Command) -> Result<Applied, Applied> {
    match command {
        Command::FsCreate {
            name,
            uuid,
            copies,
            blocks,
        } => return config.fs_create(name, *uuid, *copies, *blocks),
        Command::FsGrow {
            fs,
            mirrors,
            blocks,
        } => return config.fs_grow(*fs, *mirrors, *blocks),
        Command::Heal => config.heal_all(config.old_lacking().collect()),
        Command::HealNeediestFirst => config.heal_all(config.neediest_first()),
        Command::FirstNodesDown { nodes } => return config.nodes_down(nodes, |_| true),
        Command::Pool(PoolCommand::Create {
            name,
            uuid,
            copies,
            limit,
        }) => return config.create_pooled(name, *uuid, *copies, *limit),
        Command::Pool(PoolCommand::Extend(fs, known)) => {
            // Several nodes may have asked at once.
            if config.filesystem(*fs)?.mirrors.len() == *known as usize {
                config.extend(*fs)?;
            }
        }
        Command::Pool(PoolCommand::Balance) => config.balance(),
        Command::Pool(PoolCommand::GiveUpDisk(disk)) => {
            config.give_up_disk(*disk, Fallback::TrustedCopies)?
        }
        Command::Pool(rise) => levels::rise(config, rise),
        _ => unreachable!("{command:?} is no old command"),
    }
    Ok(Applied::Ok)
}
