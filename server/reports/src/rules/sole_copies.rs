//! Lets `replace`, `remove` and `drain` rebuild the other file systems, while a dead disk has the
//! only copy of a part of a file system with `copies=1`.
//!
//! Excludes: the effect of these commands (`cluster`).

use cluster::config::{Command, Config, Drainee, MirrorInfo, PoolCommand, SoleCopyCommand};
use cluster::{MirrorId, NodeId, VecSet, planner};
use failure::{Outcome, bail};
use std::collections::BTreeSet;

fn has_copy_on(config: &Config, mirror: &MirrorInfo, place: Drainee) -> bool {
    let mut copies = mirror.members.iter();
    copies.any(|copy| config.covers(place, copy.disk))
}

/// The mirrors whose sole copies stay on the dead disks of a node or a disk, while its other copies
/// move. There are none if nothing else could move.
pub fn left_behind(config: &Config, place: Drainee) -> VecSet<MirrorId> {
    let mut mirrors = config.sole_copies_on(place);
    mirrors.retain(|id| {
        let disks = config.in_sync_disks(*id);
        disks.iter().all(|disk| config.disks[disk].is_out())
    });

    let mut others = config
        .mirrors
        .iter()
        .filter(|(id, _)| !mirrors.contains(id));
    if !others.any(|(_, mirror)| has_copy_on(config, mirror, place)) {
        mirrors.clear();
    }
    mirrors
}

/// Whether `--accept-loss` would let a file system continue without its sole copy of a mirror.
pub(crate) fn can_give_up(config: &Config, lost: Drainee, mirror: MirrorId) -> bool {
    config.sole_copies_on(lost).contains(&mirror) && planner::accepted_loss(config, lost).is_ok()
}

/// Refuses the removal of a node that is down and has sole copies. The cluster would refuse it too,
/// but would name only the deletion of their whole file system as a way out.
pub(super) fn require_no_sole_copy(config: &Config, node: NodeId) -> Outcome<()> {
    let lost = Drainee::Node(node);
    let Some(&mirror) = config.sole_copies_on(lost).first() else {
        return Ok(());
    };

    let name = config.node_name(node);
    let fs = &config.filesystems[&config.mirrors[&mirror].fs].name;
    let give_up = if can_give_up(config, lost, mirror) {
        "add '--accept-loss' to continue without that part, "
    } else {
        ""
    };
    bail!(
        "{name} has the only copy of a part of file system {fs}: bring it back, {give_up}or delete \
         that file system ('pulsar fs delete {fs}'). Until then, 'pulsar node drain {name}' \
         restores the copies of the other file systems"
    )
}

/// Turns a command that sole copies would block into one that leaves them where they are.
pub fn keeping_sole_copies(config: &Config, command: Command) -> Command {
    let (place, partial) = match command {
        Command::DiskReplace { old, new } => {
            (Drainee::Disk(old), SoleCopyCommand::Replace { old, new })
        }
        Command::DiskLeave { disk, leave: true } => {
            (Drainee::Disk(disk), SoleCopyCommand::Remove(disk))
        }
        Command::Pool(PoolCommand::Drain(place, true)) => (place, SoleCopyCommand::Drain(place)),
        _ => return command,
    };

    if left_behind(config, place).is_empty() {
        command
    } else {
        Command::Pool(PoolCommand::SoleCopies(partial))
    }
}

/// Whether a node or a disk has no copy left that could move.
pub fn has_only_stranded(config: &Config, place: Drainee) -> bool {
    let mut mirrors = config.mirrors.values();
    !config.is_vacant(place)
        && mirrors.all(|mirror| !has_copy_on(config, mirror, place) || config.is_stranded(mirror))
}

/// Says which dead disks of a node or a disk stay in the cluster, and how that ends.
pub fn describe_stranded(config: &Config, place: Drainee) -> Option<String> {
    let mut disks = BTreeSet::new();
    let mut names = BTreeSet::new();
    for (id, mirror) in &config.mirrors {
        if has_copy_on(config, mirror, place) && config.is_stranded(mirror) {
            disks.extend(config.in_sync_disks(*id));
            names.insert(config.filesystems[&mirror.fs].name.as_str());
        }
    }

    let disk = disks.first()?;
    let name = names.first()?;
    let all_disks = Vec::from_iter(disks.iter().map(ToString::to_string)).join(", ");
    let all_names = Vec::from_iter(names.iter().copied()).join(", ");
    let mut way_out = format!("'pulsar fs delete {name}' deletes that file system");
    if planner::accepted_loss(config, Drainee::Disk(*disk)).is_ok() {
        way_out = format!(
            "'pulsar disk remove {disk} --accept-loss' continues without that part, and {way_out}"
        );
    }
    Some(format!(
        "{all_disks} stays in the cluster, because it has the only copy of a part of file system \
         {all_names}. If it works again, that part moves to other disks. If it is lost for good, \
         {way_out}"
    ))
}

/// Fails if a removal or a drain has had to leave sole copies behind.
pub fn require_none_stranded(config: &Config, place: Drainee) -> Outcome<()> {
    if let Some(text) = describe_stranded(config, place) {
        bail!("all other copies have moved, but {text}");
    }
    Ok(())
}
