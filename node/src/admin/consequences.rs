//! Describes what a change of the configuration means for the data.

use crate::report::size::human;
use crate::report::status::node_name;
use cluster::config::{Config, MemberState, MirrorInfo};
use cluster::{BLOCK_SIZE, DiskId, MirrorId, NodeId, VecMap, VecSet};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The bytes per second that estimates assume: for idle disks, and for busy ones.
const RATES: [u64; 2] = [200 << 20, 20 << 20];
/// A copy of a mirror.
pub(crate) type Copy = (MirrorId, DiskId);
pub(crate) fn size(mirror: &MirrorInfo) -> u64 {
    u64::from(mirror.blocks) * BLOCK_SIZE as u64
}

pub(crate) fn copies(config: &Config) -> BTreeSet<Copy> {
    config
        .mirrors
        .iter()
        .flat_map(|(id, mirror)| mirror.members.iter().map(|copy| (*id, copy.disk)))
        .collect()
}

/// The space of each file system in which a change makes outdated copies the current ones.
pub(crate) fn reverted(before: &Config, after: &Config) -> BTreeMap<String, u64> {
    let mut older = BTreeMap::new();
    for (id, mirror) in &after.mirrors {
        let copies = before
            .mirrors
            .get(id)
            .map_or(&[][..], |mirror| &mirror.members);
        let was_outdated = |disk| {
            copies
                .iter()
                .any(|copy| copy.disk == disk && copy.state != MemberState::InSync)
        };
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

/// Describes what a change of the configuration means for the data.
pub(crate) fn consequences(before: &Config, after: &Config) -> Vec<String> {
    let mut lines = Vec::new();
    let had = copies(before);
    let mut made: VecMap<NodeId, u64> = VecMap::new();
    let mut lacking = BTreeMap::<&str, u64>::new();
    let mut single: VecMap<NodeId, u64> = VecMap::new();
    for (id, mirror) in &after.mirrors {
        let Some(fs) = after.filesystems.get(&mirror.fs) else {
            continue;
        };

        for copy in mirror
            .members
            .iter()
            .filter(|copy| !had.contains(&(*id, copy.disk)))
        {
            if let Some(node) = after.node_of(copy.disk) {
                *made.entry(node).or_default() += size(mirror);
            }
        }

        if after.count_copies(mirror, |copy| after.stays(copy.disk)) < usize::from(fs.copies) {
            *lacking.entry(&fs.name).or_default() += size(mirror);
        }

        let current: Vec<DiskId> = mirror
            .members
            .iter()
            .filter(|copy| copy.state == MemberState::InSync)
            .map(|copy| copy.disk)
            .collect();
        let holders: VecSet<NodeId> = current
            .iter()
            .filter_map(|disk| after.node_of(*disk))
            .collect();

        if holders.len() == 1 && fs.copies > 1 {
            for node in holders {
                *single.entry(node).or_default() += size(mirror);
            }
        }
    }

    let each = |sizes: &VecMap<NodeId, u64>| {
        let one = |(node, size): (&NodeId, &u64)| {
            format!("{} ({} of space)", node_name(after, *node), human(*size))
        };
        Vec::from_iter(sizes.iter().map(one)).join(", ")
    };
    let gone = before
        .filesystems
        .iter()
        .filter(|(id, _)| !after.filesystems.contains_key(id));
    lines.extend(gone.map(|(_, fs)| format!("all data in file system {} is lost", fs.name)));

    let was_mirrored = |id| before.filesystems.get(id).is_some_and(|fs| fs.copies > 1);
    let unsafe_now = after
        .filesystems
        .iter()
        .filter(|(id, fs)| fs.copies == 1 && was_mirrored(*id));
    lines.extend(unsafe_now.map(|(_, fs)| {
        format!(
            "with one copy, file system {} loses data when any of its disks fails",
            fs.name
        )
    }));
    lines.extend(reverted(before, after).iter().map(|(fs, size)| {
        let repair = if after.has_safeguards() {
            "the cluster repairs it".into()
        } else {
            format!("run 'pulsar fsck {fs} --repair'")
        };
        format!(
            "file system {fs}: {} of its space reverts to an older state; {repair}",
            human(*size)
        )
    }));

    let is_spread = |config: &Config, fs| {
        config
            .mirrors
            .values()
            .all(|mirror| mirror.fs != fs || config.is_spread(mirror))
    };
    for (fs, key) in after
        .placement
        .spreads
        .iter()
        .filter(|(fs, _)| is_spread(before, **fs) && !is_spread(after, **fs))
    {
        let name = &after.filesystems[fs].name;
        lines.push(format!(
            "file system {name}: some copies share a {key}, or have none, until nodes of another \
             {key} have room"
        ));
    }

    if !made.is_empty() {
        let minutes =
            |rate: u64| Duration::from_secs(made.values().sum::<u64>().div_ceil(60 * rate) * 60);
        let [fast, slow] = RATES.map(|rate| humantime::format_duration(minutes(rate)).to_string());
        let time = if fast == slow {
            format!("up to {slow}")
        } else {
            format!("{fast} to {slow}")
        };
        let nodes = each(&made);

        lines.push(format!(
            "the cluster makes new copies on {nodes}; this takes {time}, and less where that \
             space is unused"
        ));
    }

    lines.extend(lacking.iter().map(|(fs, size)| {
        format!(
            "file system {fs}: {} of its space lacks a copy until the cluster has room; add a \
             node or a disk",
            human(*size)
        )
    }));

    if !single.is_empty() {
        let nodes = each(&single);
        lines.push(format!(
            "until then, these nodes have the only current copy of some data; keep them running: \
             {nodes}"
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::three;
    use cluster::config::{Applied, Command};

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
