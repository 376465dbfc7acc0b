//! Describes what a change of the configuration means for the data.

use crate::outdated_copies;
use crate::replicas::fate_of_replications;
use crate::size::human;
use crate::status::node_name;
use cluster::config::{Config, Drainee, MemberState, MirrorInfo};
use cluster::{BLOCK_SIZE, DiskId, MirrorId, NodeId, VecMap, VecSet};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The rate of copying that an estimate assumes for idle disks.
const IDLE_BYTES_PER_S: u64 = 200 << 20;
/// The rate of copying that an estimate assumes for busy disks.
const BUSY_BYTES_PER_S: u64 = 20 << 20;

/// A copy of a mirror.
pub type Copy = (MirrorId, DiskId);

/// The bytes that one copy of a mirror takes.
pub fn size(mirror: &MirrorInfo) -> u64 {
    mirror.backed_blocks() * BLOCK_SIZE as u64
}

pub(crate) fn copies(config: &Config) -> BTreeSet<Copy> {
    config
        .mirrors
        .iter()
        .flat_map(|(id, mirror)| mirror.members.iter().map(|copy| (*id, copy.disk)))
        .collect()
}

/// The space of each file system in which a change makes outdated or empty copies the current
/// ones.
pub fn reverted(before: &Config, after: &Config) -> BTreeMap<String, u64> {
    let mut older = BTreeMap::new();
    for (id, mirror) in &after.mirrors {
        let in_sync = before.in_sync_disks(*id);
        let was_outdated = |disk| !in_sync.is_empty() && !in_sync.contains(&disk);
        if mirror
            .members
            .iter()
            .any(|copy| copy.state == MemberState::InSync && was_outdated(copy.disk))
            && let Some(fs) = after.filesystems.get(&mirror.fs)
        {
            *older.entry(fs.name.clone()).or_default() += size(mirror);
        }
    }

    older
}

/// The bytes of the mirrors that a change affects.
#[derive(Default)]
struct Affected<'a> {
    /// The new copies, by the node that gets them.
    made: VecMap<NodeId, u64>,
    /// The mirrors that lack a copy, by their file system.
    lacking: BTreeMap<&'a str, u64>,
    /// The mirrors whose only current copy lies on one node, by that node.
    single: VecMap<NodeId, u64>,
}

impl<'a> Affected<'a> {
    fn count(before: &Config, after: &'a Config) -> Affected<'a> {
        let had = copies(before);
        let mut affected = Affected::default();
        for (id, mirror) in &after.mirrors {
            let Some(fs) = after.filesystems.get(&mirror.fs) else {
                continue;
            };

            for copy in &mirror.members {
                if !had.contains(&(*id, copy.disk))
                    && let Some(node) = after.node_of(copy.disk)
                {
                    *affected.made.entry(node).or_default() += size(mirror);
                }
            }

            if after.count_copies(mirror, |copy| after.stays(copy.disk)) < usize::from(fs.copies) {
                *affected.lacking.entry(&fs.name).or_default() += size(mirror);
            }

            let holders: VecSet<NodeId> = mirror
                .members
                .iter()
                .filter(|copy| copy.state == MemberState::InSync)
                .filter_map(|copy| after.node_of(copy.disk))
                .collect();
            if holders.len() == 1 && fs.copies > 1 {
                for node in holders {
                    *affected.single.entry(node).or_default() += size(mirror);
                }
            }
        }

        affected
    }
}

/// Describes what a change of the configuration means for the data.
pub fn consequences(before: &Config, after: &Config) -> Vec<String> {
    let mut lines = dangers(before, after);
    lines.extend(effects_on_copies(before, after));
    lines
}

/// Describes the copies that a change makes, lacks or gives up. Unlike `consequences`, this also
/// suits a configuration in which the new copies are already complete.
pub fn effects_on_copies(before: &Config, after: &Config) -> Vec<String> {
    let mut lines = Vec::from_iter(lost_held_copies(before, after));
    lines.extend(outdated_copies::given_up(before, after));
    let affected = Affected::count(before, after);

    if !affected.made.is_empty() {
        let nodes = list_nodes(after, &affected.made);
        let time = time_to_copy(affected.made.values().sum());
        lines.push(format!(
            "the cluster makes new copies on {nodes}; this takes {time}, and less where that \
             space is unused"
        ));
    }

    for (fs, size) in affected.lacking {
        lines.push(format!(
            "file system {fs}: {} of its space lacks a copy until the cluster has room; add a \
             node or a disk",
            human(size)
        ));
    }

    for (is_up, advice) in [(true, "keep them running"), (false, "bring them back")] {
        let mut holders = affected.single.clone();
        holders.retain(|id, _| after.nodes.get(id).is_some_and(|node| node.up == is_up));
        if !holders.is_empty() {
            let nodes = list_nodes(after, &holders);
            lines.push(format!(
                "until then, these nodes have the only current copy of some data; {advice}: {nodes}"
            ));
        }
    }

    for (id, old) in &before.nodes {
        let new = after.nodes.get(id);
        if new.is_none_or(|new| new.leaving && !old.leaving) {
            lines.extend(fate_of_replications(before, *id));
        }
    }
    lines
}

/// Describes the stand-ins on the disks that a change is to empty. The planner does not move them,
/// so the `end` of its moves still has them there.
pub fn lingering_stand_ins(before: &Config, end: &Config) -> Option<String> {
    let mut disks = BTreeSet::new();
    let mut bytes = 0;
    for &(id, disk) in end.stand_ins.all() {
        if before.stays(disk) && !end.stays(disk) {
            disks.insert(disk.to_string());
            bytes += size(&end.mirrors[&id]);
        }
    }
    if disks.is_empty() {
        return None;
    }

    let condition = if end.stand_ins.is_on() {
        "the healing has found other disks for them"
    } else {
        "'pulsar heal start' lets the healing find other disks for them"
    };
    Some(format!(
        "{} of stand-ins stay on {} until {condition}, or until the absent copies are back, \
         replaced or removed",
        human(bytes),
        Vec::from_iter(disks).join(", ")
    ))
}

/// Describes the data and the protection that the file systems lose.
fn dangers(before: &Config, after: &Config) -> Vec<String> {
    let mut lines = Vec::new();
    for (id, fs) in &before.filesystems {
        if !after.filesystems.contains_key(id) {
            lines.push(format!("all data in file system {} is lost", fs.name));
        }
    }

    for (id, fs) in &after.filesystems {
        let was_mirrored = before.filesystems.get(id).is_some_and(|old| old.copies > 1);
        if fs.copies == 1 && was_mirrored {
            lines.push(format!(
                "with one copy, file system {} loses data when any of its disks fails",
                fs.name
            ));
        }
    }

    for (fs, size) in reverted(before, after) {
        let fate = match after.fs_named(&fs) {
            Some((_, info)) if info.copies == 1 => "loses its contents for good",
            _ => "reverts to an older state",
        };
        lines.push(format!(
            "file system {fs}: {} of its space {fate}; the cluster repairs it",
            human(size)
        ));
    }

    let is_spread = |config: &Config, fs| {
        config
            .mirrors
            .values()
            .all(|mirror| mirror.fs != fs || config.is_spread(mirror))
    };
    for (fs, key) in &after.placement.spreads {
        if is_spread(before, *fs) && !is_spread(after, *fs) {
            let name = &after.filesystems[fs].name;
            lines.push(format!(
                "file system {name}: some copies share a {key}, or have none, until nodes of \
                 another {key} have room"
            ));
        }
    }
    lines
}

/// Describes the writes that leave with a disk, although no program sees them now.
fn lost_held_copies(before: &Config, after: &Config) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for disk in before.disks.keys() {
        if after.disks.contains_key(disk) {
            continue;
        }
        for copy in before.needs(Drainee::Disk(*disk)) {
            if copy.need.is_held() {
                lines.insert(format!(
                    "file system {} loses for good the writes that a restore has left only on \
                     {disk}",
                    before.filesystems[&copy.fs].name
                ));
            }
        }
    }
    lines
}

fn list_nodes(config: &Config, sizes: &VecMap<NodeId, u64>) -> String {
    let nodes = sizes
        .iter()
        .map(|(node, size)| format!("{} ({} of space)", node_name(config, *node), human(*size)));
    Vec::from_iter(nodes).join(", ")
}

/// Estimates the time for new copies, in whole minutes.
fn time_to_copy(bytes: u64) -> String {
    let at = |bytes_per_s: u64| {
        let minutes = bytes.div_ceil(60 * bytes_per_s);
        humantime::format_duration(Duration::from_secs(minutes * 60)).to_string()
    };
    let fast = at(IDLE_BYTES_PER_S);
    let slow = at(BUSY_BYTES_PER_S);

    if fast == slow {
        format!("up to {slow}")
    } else {
        format!("{fast} to {slow}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::three;
    use cluster::config::{Applied, Command};

    #[test]
    fn nobody_can_keep_a_dead_node_running() {
        let mut config = three();
        for node in [NodeId(3), NodeId(2)] {
            let nodes = vec![(node, config.nodes[&node].incarnation)];
            config.apply(&Command::NodesDown { nodes });
        }

        let text = consequences(&config, &config).join("\n");
        let (running, down) = text.split_once("bring them back: ").unwrap();
        assert!(running.contains("keep them running: n1 ("), "{text}");
        assert!(
            !running.contains("n2") && down.starts_with("n2 ("),
            "{text}"
        );
    }

    #[test]
    fn consequences_are_shown_before_a_change() {
        let before = three();
        let said = |commands: &[Command]| {
            let mut after = before.clone();
            for command in commands {
                assert!(
                    !matches!(after.apply(command), Applied::Refused(_)),
                    "{command:?}"
                )
            }
            consequences(&before, &after).join("\n")
        };

        let down = Command::NodesDown {
            nodes: vec![(NodeId(3), before.nodes[&NodeId(3)].incarnation)],
        };
        let text = said(&[
            down,
            Command::NodeRemove {
                node: NodeId(3),
                accept_loss: false,
            },
        ]);
        assert!(
            text.contains("only current copy") && text.contains("n1 ("),
            "{text}"
        );

        let text = said(&[Command::FsDelete {
            fs: cluster::FsId(1),
        }]);
        assert!(
            text.starts_with("all data in file system") && text.ends_with("is lost"),
            "{text}"
        );
    }
}
