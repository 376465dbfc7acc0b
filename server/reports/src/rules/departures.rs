//! Refuses the commands that would give up acknowledged writes, and names the way out.
//!
//! Excludes: which copies the cluster needs (`Config::needs`), and the erasure of a device
//! (`daemon`).

use super::sole_copies::{can_give_up, left_behind, require_no_sole_copy};
use crate::outdated_copies::whole_fallback;
use crate::status::node_name;
use cluster::config::{Command, Config, Drainee, Need, NeededCopy, PoolCommand, SoleCopyCommand};
use cluster::node::Findings;
use cluster::{DiskId, FsId, NodeId};
use failure::{Failure, Outcome, bail};

/// Refuses a command that would give up writes, or would wait for ever to move them.
pub fn protect_copies(config: &Config, findings: &Findings, command: &Command) -> Outcome<()> {
    match *command {
        Command::NodeRemove { node, accept_loss } if !accept_loss => {
            require_same_lineage(config, findings, node)?;
            require_no_held_copy(config, node)?;
            require_no_sole_copy(config, node)
        }
        Command::NodeLeave { node, leave: true } => require_movable(config, Drainee::Node(node)),
        Command::DiskLeave { disk, leave: true }
        | Command::Pool(PoolCommand::SoleCopies(SoleCopyCommand::Remove(disk))) => {
            require_movable(config, Drainee::Disk(disk))
        }
        Command::Pool(
            PoolCommand::Drain(drainee, true)
            | PoolCommand::SoleCopies(SoleCopyCommand::Drain(drainee)),
        ) => require_movable(config, drainee),
        Command::Pool(PoolCommand::AcceptLoss(Drainee::Disk(disk))) => {
            require_older_copies(config, disk)
        }
        Command::DiskAdopt { disk, node } => require_sides_apart(config, disk, node),
        _ => Ok(()),
    }
}

fn require_same_lineage(config: &Config, findings: &Findings, node: NodeId) -> Outcome<()> {
    if findings.split.iter().any(|other| other.node == node) {
        bail!(
            "{} runs on the other side of a split, and may have files that this side lacks; \
                 choose a side as 'pulsar status' says, or add --accept-loss to discard them",
            node_name(config, node)
        );
    }
    Ok(())
}

/// Checks that resyncs can bring all writes on a disk or a node to other disks. Sole copies on a
/// dead disk do not count, because they stay there.
pub fn require_movable(config: &Config, going: Drainee) -> Outcome<()> {
    let staying = left_behind(config, going);
    for copy in config.needs(going) {
        if staying.contains(&copy.mirror) {
            continue;
        }
        let is_unreadable = config.disks[&copy.disk].is_out();
        if copy.need == Need::Ahead || is_unreadable && copy.need.has_own_writes() {
            return Err(refusal(config, copy));
        }
    }
    Ok(())
}

/// Checks that a disk may go at once. Unlike a removal, a replacement waits for no resync.
pub fn require_replaceable(config: &Config, disk: DiskId) -> Outcome<()> {
    require_movable(config, Drainee::Disk(disk))?;
    if let Some(copy) = whole_fallback(config, disk) {
        bail!(
            "{}. A new disk could not be filled before that. If the other copy is lost, only \
             {disk} may still have the files, so try to repair it",
            refusal(config, copy).message
        );
    }
    Ok(())
}

/// `NodeRemove` itself refuses to drop a last current copy.
fn require_no_held_copy(config: &Config, node: NodeId) -> Outcome<()> {
    for copy in config.needs(Drainee::Node(node)) {
        match copy.need {
            Need::Ahead => return Err(refusal(config, copy)),
            Need::Uncompared => bail!(
                "{} may have writes that a restore has taken from the other nodes; bring it or \
                 its disks back, or add --accept-loss to discard them",
                node_name(config, node)
            ),
            Need::Fallback | Need::LastCurrent | Need::Irreplaceable => {}
        }
    }
    Ok(())
}

fn require_older_copies(config: &Config, disk: DiskId) -> Outcome<()> {
    match config.most_needed(disk) {
        Some(copy) if copy.need == Need::Irreplaceable => Err(refusal(config, copy)),
        _ => Ok(()),
    }
}

/// `fs resolve` names a side by its node. Of two sides on one node, it would drop the later one.
fn require_sides_apart(config: &Config, adopted: DiskId, node: NodeId) -> Outcome<()> {
    let mut pairs = Vec::new();
    for going in [Drainee::Disk(adopted), Drainee::Node(node)] {
        for copy in config.needs(going) {
            if copy.need == Need::Ahead {
                let serving = config.current_side(copy.mirror);
                pairs.extend(serving.into_iter().map(|other| [copy.disk, other]));
            }
        }
    }

    let is_here = |disk: &DiskId| *disk == adopted || config.node_of(*disk) == Some(node);
    for sides in pairs {
        if sides.contains(&adopted) && sides.iter().all(is_here) {
            let [ahead, serving] = sides;
            bail!(
                "the copies on {ahead} and {serving} have diverged, and 'pulsar fs resolve' needs \
                 them on different nodes; adopt {adopted} on another node, or name it in 'pulsar \
                 join' on a new machine"
            );
        }
    }
    Ok(())
}

/// An adopted copy may prove to be ahead only afterwards, so a node can still get both sides.
pub fn require_one_side(config: &Config, fs: FsId, node: NodeId) -> Outcome<()> {
    let is_there = |disk: &DiskId| config.node_of(*disk) == Some(node);
    for (mirror, ahead) in config.copies_ahead(fs) {
        if is_there(&ahead) && config.current_side(mirror).iter().any(is_there) {
            bail!(
                "{} has both sides, and its disk {ahead} has the writes that the restored copies \
                 lack. First take {ahead} out. To keep those writes, run 'pulsar disk adopt' for \
                 it on another node, and keep that node's side. To discard them, run 'pulsar disk \
                 remove {ahead} --accept-loss'",
                node_name(config, node)
            );
        }
    }
    Ok(())
}

/// Says why a disk must stay, and what to do.
pub fn refusal(config: &Config, copy: NeededCopy) -> Failure {
    let disk = copy.disk;
    let fs = &config.filesystems[&copy.fs].name;
    let give_up = format!("If it is lost for good, 'pulsar disk remove {disk} --accept-loss'");
    let ahead = format!(
        "disk {disk} has writes to {fs} that the other copies lack; first choose a side with \
         'pulsar fs resolve', as 'pulsar status' says"
    );
    let last = format!("disk {disk} has the only current copy of a part of file system {fs}");

    Failure::new(match copy.need {
        Need::Fallback => format!(
            "no disk in service has a current copy of the part of file system {fs} on {disk}; \
             first bring back the other copy, as 'pulsar status' says"
        ),
        Need::Uncompared => format!(
            "disk {disk} may have writes to {fs} that a restore has taken from the other disks; \
             bring it back. {give_up} discards them"
        ),
        Need::Ahead if config.serves(disk) => ahead,
        Need::Ahead => {
            format!("{ahead}. Only that disk can bring them back. {give_up} discards them")
        }
        Need::LastCurrent => format!("{last}; bring it back. {give_up} continues with older data"),
        Need::Irreplaceable if can_give_up(config, Drainee::Disk(disk), copy.mirror) => format!(
            "{last}, and no working disk has even a complete older copy; bring it back. {give_up} \
             continues without that part. Or save what you can with 'pulsar salvage', and run \
             'pulsar fs delete {fs}'"
        ),
        Need::Irreplaceable => format!(
            "{last}, and no working disk has even a complete older copy; bring a disk with a copy \
             back. If all are lost, save what you can with 'pulsar salvage', and run 'pulsar fs \
             delete {fs}'"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::three;
    use cluster::config::{Gap, HeldCopy, Position};
    use cluster::{Epoch, MirrorId};

    const DISK: DiskId = DiskId(1);

    fn with_missing_disk(held: Option<HeldCopy>) -> Config {
        let mut config = three();
        config.apply(&Command::DiskMissing { disk: DISK });
        if let Some(why) = held {
            config.rollbacks.held.insert((MirrorId(1), DISK), why);
        }
        config
    }

    #[test]
    fn missing_disks_with_held_copies_stay() {
        let gap = Gap {
            after: Position::default(),
            until: Epoch(5),
        };
        for going in [Drainee::Disk(DISK), Drainee::Node(NodeId(1))] {
            assert!(require_movable(&with_missing_disk(None), going).is_ok());
            for why in [HeldCopy::Ahead, HeldCopy::Uncompared(DiskId(2), gap)] {
                let refusal = require_movable(&with_missing_disk(Some(why)), going).unwrap_err();
                assert!(refusal.message.contains("disk remove d1 --accept-loss"));
            }
        }
    }

    #[test]
    fn a_choice_names_only_one_side() {
        let mut config = with_missing_disk(Some(HeldCopy::Ahead));
        let fs = config.mirrors[&MirrorId(1)].fs;
        for node in [NodeId(1), NodeId(2)] {
            assert!(require_one_side(&config, fs, node).is_ok());
        }

        let node = NodeId(2);
        config.disks.get_mut(&DISK).unwrap().node = node;
        assert!(require_one_side(&config, fs, node).is_err());
    }

    #[test]
    fn no_node_adopts_the_other_side() {
        let config = with_missing_disk(Some(HeldCopy::Ahead));
        let may_adopt =
            |disk, node| require_sides_apart(&config, DiskId(disk), NodeId(node)).is_ok();
        assert!(may_adopt(1, 1) && may_adopt(1, 3) && may_adopt(3, 1));
        assert!(!may_adopt(1, 2) && !may_adopt(2, 1));
    }

    #[test]
    fn no_replacement_drops_the_last_fallback() {
        let mut config = with_missing_disk(None);
        assert!(require_replaceable(&config, DISK).is_ok());

        config.apply(&Command::DiskMissing { disk: DiskId(2) });
        assert!(require_movable(&config, Drainee::Disk(DISK)).is_ok());
        let refusal = require_replaceable(&config, DISK).unwrap_err();
        assert!(refusal.message.contains("only d1 may still have the files"));
    }
}
