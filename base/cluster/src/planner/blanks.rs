//! Places the empty copies with which a file system of a single copy continues, after an
//! administrator has given up a part of it.

use super::draft::{CopyPlace, Draft};
use crate::config::{
    BlankCopy, Command, Config, CopyRole, Drainee, MapForm, PoolCommand, SoleCopyCommand,
};

/// The command that removes a lost disk or node. Its mirrors continue with older copies, and those
/// that had a sole copy there continue empty.
///
/// # Errors
/// If a file system cannot continue. The text says what to do.
pub fn accepted_loss(config: &Config, lost: Drainee) -> Result<Command, String> {
    let mirrors = config.sole_copies_on(lost);
    if mirrors.is_empty() {
        return Ok(config.command_to_give_up(lost));
    }

    let mut draft = Draft::of(config);
    let mut blanks = Vec::new();
    let mut scattered = Vec::new();
    for mirror in mirrors {
        let info = &config.mirrors[&mirror];
        let fs = &config.filesystems[&info.fs];
        let name = &fs.name;
        if fs.mirrors.first() == Some(&mirror) {
            return Err(format!(
                "file system {name} cannot continue without the only copy of its root directory; \
                 bring that disk back, or save what you can with 'pulsar salvage', and run 'pulsar \
                 fs delete {name}'"
            ));
        }

        let Some(CopyPlace { disk, map }) = draft.place(&draft.space, mirror, &[], |_| true) else {
            return Err(format!(
                "file system {name} needs room for the parts that it loses; add a disk first, or \
                 run 'pulsar fs delete {name}'"
            ));
        };
        match map.form() {
            MapForm::Contiguous(base) => blanks.push(BlankCopy { mirror, disk, base }),
            MapForm::Scattered(runs) => scattered.push((mirror, disk, runs.clone())),
        }
        // The draft counts the runs of its copies.
        draft.add_copy(mirror, CopyPlace { disk, map }, CopyRole::Missing);
    }

    let command = if scattered.is_empty() {
        SoleCopyCommand::AcceptLoss(lost, blanks)
    } else {
        SoleCopyCommand::AcceptLossScattered(lost, blanks, scattered)
    };
    Ok(Command::Pool(PoolCommand::SoleCopies(command)))
}
