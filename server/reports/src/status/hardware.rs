//! Reports hardware that works, but is weaker than it looks. What may be a deliberate choice is a
//! note, and the rest is a warning.
//!
//! Excludes: hardware that has failed (`problems`, `agreement`).

use super::{Facts, Problem, ProblemCode, Severity, Status, list, node_name};
use crate::rules::limits::can_grow;
use crate::size::human;
use cluster::{BLOCK_SIZE, Config, DiskId, NodeId, VecSet};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A system disk with this much free space is not nearly full.
const FREE_BYTES_MIN: u64 = 512 << 20;
/// A small one needs only one part in this many of its size.
const FREE_SHARE_MIN: u64 = 20;

/// A node's findings about its machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hardware {
    /// The paths of its disks that lie in memory.
    pub disks_in_memory: Vec<String>,
    /// Whether it also has a disk that does not.
    pub has_lasting_disk: bool,
    /// The file system that holds its state directory.
    pub system_disk: Option<SystemDisk>,
    /// The number of data blocks for which the device of each disk has space.
    pub capacities: Vec<(DiskId, u64)>,
    /// The peers that its large packets do not reach.
    pub narrow_paths: VecSet<NodeId>,
    /// The disks whose SSDs have failed or are missing, each with the name of its SSD.
    pub lost_fronts: Vec<(DiskId, String)>,
}

/// The file system that holds a state directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SystemDisk {
    /// The state directory.
    pub dir: String,
    /// The size of the file system.
    pub size_bytes: u64,
    /// The bytes that `df` shows as available.
    pub free_bytes: u64,
}

pub(super) fn describe(status: &mut Status, config: &Config, facts: &Facts) {
    let mut found = Vec::new();
    found.extend(narrow_paths(config, facts));
    found.extend(full_system_disks(config, facts));
    found.extend(disks_in_memory(config, facts));
    if status.current {
        found.extend(resized_disks(config, facts));
        found.extend(single_copies(config));
    }

    for finding in found {
        status.raise(finding);
    }
}

/// One port narrows all paths of its node, so they share a problem.
fn narrow_paths(config: &Config, facts: &Facts) -> Option<Problem> {
    let mut paths = BTreeSet::new();
    for (from, hardware) in &facts.hardware {
        for to in &hardware.narrow_paths {
            paths.insert([*from.min(to), *from.max(to)]);
        }
    }

    let name = |node: &NodeId| node_name(config, *node);
    let is_on_all = |node: &&NodeId| paths.iter().all(|path| path.contains(node));
    let mut suspects = list(paths.first()?.iter().filter(is_on_all).map(name));
    if suspects.is_empty() {
        suspects = "these nodes".into();
    }
    let pairs = list(
        paths
            .iter()
            .map(|[a, b]| format!("between {} and {}", name(a), name(b))),
    );

    let what = format!("the network drops large packets {pairs}, so data moves more slowly");
    let action = format!(
        "check the MTU of the network cards ('ip link') and switch ports of {suspects}; no card \
         may have a larger MTU than any port or tunnel on the way"
    );
    let mut problem = Problem::new(ProblemCode::PathMtu, what, action);
    for [a, b] in &paths {
        let what = format!(
            "the network drops large packets between {} and {}",
            name(a),
            name(b)
        );
        let member = problem.member(what).of_nodes(config, [*a, *b]);
        problem.members.push(member);
    }
    Some(problem)
}

fn full_system_disks(config: &Config, facts: &Facts) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (node, hardware) in &facts.hardware {
        if let Some(disk) = &hardware.system_disk
            && disk.free_bytes < FREE_BYTES_MIN.min(disk.size_bytes / FREE_SHARE_MIN)
        {
            let what = format!(
                "the system disk of node {} is nearly full: {} has {} left",
                node_name(config, *node),
                disk.dir,
                human(disk.free_bytes)
            );
            let action = "free some space there; without any, the node cannot follow changes of \
                          the cluster";
            problems.push(
                Problem::new(ProblemCode::SystemDiskLow, what, action).of_nodes(config, [*node]),
            );
        }
    }
    problems
}

/// A cluster with all its disks in memory is a trial. Beside real disks, one in memory is a
/// mistake, such as a misspelt name below `/dev`.
fn disks_in_memory(config: &Config, facts: &Facts) -> Option<Problem> {
    let mut disks = Vec::new();
    let mut devices = Vec::new();
    for (node, hardware) in &facts.hardware {
        for path in &hardware.disks_in_memory {
            disks.push(format!("{path} on {}", node_name(config, *node)));
            devices.push((*node, path.clone()));
        }
    }
    if disks.is_empty() {
        return None;
    }

    let is_trial = facts.hardware.values().all(|node| !node.has_lasting_disk);
    let severity = if is_trial {
        Severity::Ok
    } else {
        Severity::Warning
    };
    let what = format!(
        "a reboot erases the disks that lie in memory: {}",
        list(disks)
    );
    let action = "unless this is a trial, run 'pulsar disk add PATH' on that node, and then \
                  'pulsar disk remove DISK'";
    let mut problem = Problem::new(ProblemCode::DiskInMemory, what, action).with_severity(severity);
    for (node, path) in &devices {
        let name = node_name(config, *node);
        let what = format!("a reboot erases the disk {path} on {name}, which lies in memory");
        let member = problem.member(what).of_device(config, *node, path);
        problem.members.push(member);
    }
    problem.devices = devices;
    Some(problem)
}

fn resized_disks(config: &Config, facts: &Facts) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (id, capacity) in facts.hardware.values().flat_map(|node| &node.capacities) {
        let Some(disk) = config.disks.get(id) else {
            continue;
        };
        let node = node_name(config, disk.node);
        let bytes = capacity
            .abs_diff(disk.blocks)
            .saturating_mul(BLOCK_SIZE as u64);
        let difference = human(bytes);

        if !disk.is_out() && can_grow(disk.blocks, *capacity) {
            let what =
                format!("disk {id} of node {node} was enlarged, and could hold {difference} more");
            let action = format!("run 'pulsar disk grow {id}' on {node}");
            problems
                .push(Problem::new(ProblemCode::DiskEnlarged, what, action).of_disk(config, *id));
        } else if disk.is_out() && *capacity < disk.blocks {
            let what = format!(
                "disk {id} of node {node} was restored to a time before its growth, and lacks \
                 space for {difference}"
            );
            let action = format!(
                "enlarge its device to the size that it had, and run 'pulsar restart' on {node}"
            );
            problems.push(Problem::new(ProblemCode::DiskShrunk, what, action).of_disk(config, *id));
        }
    }
    problems
}

fn single_copies(config: &Config) -> impl Iterator<Item = Problem> {
    let single = config.filesystems.values().filter(|fs| fs.copies == 1);
    single.map(|fs| {
        Problem::new(
            ProblemCode::OneCopy,
            format!(
                "file system {} has one copy, so one failed disk can destroy it",
                fs.name
            ),
            format!(
                "if its data matters, run 'pulsar fs set {} copies=2', which needs two nodes with \
                 disks",
                fs.name
            ),
        )
        .of_fs(&fs.name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::assess;
    use crate::testing::{facts, three, view};

    fn status_with(nodes: &[Hardware]) -> Status {
        let hardware = (1..).map(NodeId).zip(nodes.iter().cloned()).collect();
        assess(
            &view(three()),
            &Facts {
                hardware,
                ..facts()
            },
        )
    }

    #[test]
    fn a_trial_in_memory_is_a_note() {
        let in_memory = Hardware {
            disks_in_memory: vec!["/dev/sdz".into()],
            ..Hardware::default()
        };
        let trial = status_with(&[in_memory.clone(), Hardware::default()]);
        assert_eq!(trial.worst(), Severity::Ok);
        assert!(trial.notes[0].what.ends_with("/dev/sdz on n1"));

        let real = Hardware {
            has_lasting_disk: true,
            ..Hardware::default()
        };
        let mistake = status_with(&[in_memory, real]);
        assert_eq!(mistake.problems[0].code_name(), "disk_in_memory");
    }

    #[test]
    fn only_little_free_space_warns() {
        for (size_mib, free_mib, level) in [
            (20_000, 500, Severity::Warning),
            (900_000, 600, Severity::Ok),
            (200, 100, Severity::Ok),
            (0, 0, Severity::Ok),
        ] {
            let system_disk = Some(SystemDisk {
                dir: "/var/lib/pulsar".into(),
                size_bytes: size_mib << 20,
                free_bytes: free_mib << 20,
            });
            let status = status_with(&[Hardware {
                system_disk,
                ..Hardware::default()
            }]);
            assert_eq!(status.worst(), level, "{free_mib} of {size_mib} MiB");
        }
    }

    #[test]
    fn narrow_paths_name_their_common_node() {
        let missing = |peer| Hardware {
            narrow_paths: [NodeId(peer)].into(),
            ..Hardware::default()
        };
        let status = status_with(&[missing(2), missing(1), missing(2)]);
        assert_eq!(status.problems.len(), 1);
        assert!(status.problems[0].action.contains("ports of n2;"));
    }
}
