//! Tells when an outdated copy matters, because the current ones have lost blocks or are away.
//! Otherwise an administrator would give up files that the return of a disk could save.

use super::status::node_name;
use cluster::config::{Config, Drainee, MemberState, Need, NeededCopy};
use cluster::{DiskId, FsId, MirrorId, VecSet};

/// The disks with copies of these mirrors that were once complete, and that nobody reads now.
fn holders(config: &Config, mirrors: impl Iterator<Item = MirrorId>) -> VecSet<DiskId> {
    let mut disks = VecSet::new();
    for id in mirrors {
        let Some(mirror) = config.mirrors.get(&id) else {
            continue;
        };
        for copy in &mirror.members {
            if copy.state != MemberState::InSync && config.rollbacks.is_filled(id, copy.disk) {
                disks.insert(copy.disk);
            }
        }
    }
    disks
}

/// What to try before giving up the lost blocks of these mirrors.
pub fn advice(config: &Config, mirrors: impl Iterator<Item = MirrorId>) -> Option<String> {
    let disks = holders(config, mirrors);
    if disks.is_empty() {
        return None;
    }

    let mut places = Vec::new();
    for disk in &disks {
        let node = node_name(config, config.node_of(*disk)?);
        places.push(format!("{disk} on {node}"));
    }
    let places = places.join(", ");
    let step = if disks.iter().all(|disk| config.serves(*disk)) {
        "wait for the resync of"
    } else {
        "try to bring back"
    };
    Some(format!(
        "first {step} {places}, which may still have the lost blocks"
    ))
}

/// The file systems whose lost blocks a disk that is out of service may still have.
pub fn may_be_rescued_by(config: &Config, disk: DiskId) -> Vec<FsId> {
    let mut rescued = Vec::new();
    for id in config.filesystems.keys() {
        let runs = config.lost_blocks.runs_of(config, *id);
        let mirrors = runs.iter().map(|run| run.span.mirror);
        if !config.serves(disk) && holders(config, mirrors).contains(&disk) {
            rescued.push(*id);
        }
    }
    rescued
}

/// Describes the chances of a repair that end when a disk leaves the cluster.
pub fn given_up_with(config: &Config, disk: DiskId) -> Vec<String> {
    let mut lines = Vec::new();
    for fs in may_be_rescued_by(config, disk) {
        lines.push(format!(
            "{disk} may still have the lost blocks of file system {}, but the cluster will not \
             read it again; if the disk works, keep it, because 'pulsar salvage' can read it \
             together with the disks of the stopped cluster",
            config.filesystems[&fs].name
        ));
    }
    for fs in config.kept_copies.wanted_from(disk) {
        lines.push(format!(
            "{disk} may still have files that file system {} has lost in a revert; the cluster \
             gets them back only if that disk returns before it is removed or replaced",
            config.filesystems[&fs].name
        ));
    }
    lines
}

/// Describes the chances of a repair that a change of the configuration gives up.
pub fn given_up(before: &Config, after: &Config) -> Vec<String> {
    let mut lines = Vec::new();
    for disk in before.disks.keys() {
        if !after.disks.contains_key(disk) {
            lines.extend(given_up_with(before, *disk));
        }
    }
    lines
}

/// A whole copy on a disk that `--accept-loss` may need, because no current copy is in service.
pub(crate) fn whole_fallback(config: &Config, disk: DiskId) -> Option<NeededCopy> {
    let mut needed = config.needs(Drainee::Disk(disk)).into_iter();
    needed.find(|copy| copy.need == Need::Fallback && config.rollbacks.is_filled(copy.mirror, disk))
}

#[cfg(test)]
mod tests {
    use crate::consequences::consequences;
    use crate::status::{assess, drops};
    use crate::testing::{facts, three, view};
    use cluster::config::{BlockSpan, Command, Config, LostRun};
    use cluster::{BlockNo, DiskId, MirrorId, NodeId, planner};

    /// A cluster in which a node is down, and the mirror on n1 and n2 has lost a block.
    fn without(node: NodeId) -> Config {
        let mut config = three();
        let nodes = vec![(node, config.nodes[&node].incarnation)];
        config.apply(&Command::NodesDown { nodes });
        let span = BlockSpan::new(BlockNo::new(MirrorId(1), 7), 1);
        config.lost_blocks.add(LostRun::new(span, None));
        config
    }

    #[test]
    fn the_absent_copy_comes_before_a_restore() {
        let starts = [(2, "first try to bring back d2 on n2"), (3, "'pulsar fsck")];
        for (node, start) in starts {
            let status = assess(&view(without(NodeId(node))), &facts());
            let action = &status.problems[0].action;
            assert!(action.starts_with(start), "{action}");
        }
    }

    #[test]
    fn dry_runs_warn_of_lost_blocks() {
        let mut before = without(NodeId(2));
        let removal = |config: &Config, disk| {
            let mut after = config.clone();
            let leave = true;
            after.apply(&Command::DiskLeave { disk, leave });
            after
        };

        let text = drops::foreseen_wait(&before, &removal(&before, DiskId(1))).unwrap();
        assert!(
            text.contains("on d1") && text.contains("absent d2"),
            "{text}"
        );
        let elsewhere = removal(&before, DiskId(3));
        assert_eq!(drops::foreseen_wait(&before, &elsewhere), None);

        before.apply(&Command::DiskFault { disk: DiskId(2) });
        let after = removal(&before, DiskId(2));
        let text = super::given_up(&after, &planner::mended(&after)).join("\n");
        assert!(text.contains("d2 may still have the lost blocks"), "{text}");
    }

    #[test]
    fn removals_name_the_chance_they_end() {
        for (node, has_copy) in [(NodeId(2), true), (NodeId(3), false)] {
            let before = without(node);
            let mut after = before.clone();
            let accept_loss = false;
            after.apply(&Command::NodeRemove { node, accept_loss });
            let text = consequences(&before, &after).join("\n");
            assert_eq!(text.contains("lost blocks"), has_copy, "{text}");
        }
    }
}
