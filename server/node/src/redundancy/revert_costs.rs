//! Says what a revert costs files, programs and snapshots, before an administrator agrees to it.
//!
//! Invariant: no mount and no silent node makes a command fail. Stuck programs cannot unmount.
//!
//! Excludes: the copies that move or get lost (`reports::consequences`).

use crate::redundancy::RedundancyTopic;
use cluster::config::Config;
use cluster::{FsId, NodeId, VecMap};
use reports::status::facts::NodeFacts;

/// The facts of the nodes that have answered.
type Answered = VecMap<NodeId, NodeFacts>;

impl RedundancyTopic {
    /// Describes what programs, files and snapshots lose if a change reverts file systems to older
    /// copies. The list is empty if it reverts none.
    pub(super) async fn revert_costs(&self, before: &Config, after: &Config) -> Vec<String> {
        let mut reverting = Vec::from_iter(after.filesystems.keys().copied());
        reverting.retain(|fs| after.last_revert(*fs).epoch > before.last_revert(*fs).epoch);
        if reverting.is_empty() {
            return Vec::new();
        }

        let answered = self.base.ask(&Vec::from_iter(before.up()), ()).await;
        let mut lines = Vec::new();
        for fs in reverting {
            lines.push(of_files(after, fs));
            lines.extend(of_mounts(after, fs, &answered));
            lines.extend(of_snapshots(after, fs));
        }
        lines.extend(of_nodes(after, &answered));
        lines
    }
}

/// Warns of files that mix old and new blocks.
///
/// A file spans mirrors that revert to different moments, and a resync overwrites a copy in place.
/// The configuration does not tell whether one had begun, so each revert has this cost.
fn of_files(config: &Config, fs: FsId) -> String {
    format!(
        "the files of {} that lose changes can mix old and new blocks; if the older copy had \
         begun its resync, files that changed during its absence can lose both their old and \
         their new version, or vanish, and 'pulsar losses' does not list them all; check them \
         afterwards, or restore them from a backup",
        config.filesystems[&fs].name
    )
}

/// Warns of the cost for programs, if any node has mounted the file system or one of its snapshots
/// (`NAME@SNAPSHOT`).
fn of_mounts(config: &Config, fs: FsId, answered: &Answered) -> Option<String> {
    let name = config.filesystems[&fs].name.as_str();
    let mut nodes = Vec::new();
    for (id, node) in &config.nodes {
        let mut mounts = answered
            .get(id)
            .into_iter()
            .flat_map(|facts| &facts.mounts.served);
        if mounts.any(|mount| mount.fs.split('@').next() == Some(name)) {
            nodes.push(node.name.as_str());
        }
    }
    if nodes.is_empty() {
        return None;
    }

    Some(format!(
        "file system {name} is mounted on {}: its programs lose their unwritten changes and their \
         locks, and cannot write to their open files; restart them afterwards (services restart \
         by themselves)",
        nodes.join(", ")
    ))
}

/// Warns that the snapshots of a file system revert too, if it has any.
fn of_snapshots(config: &Config, fs: FsId) -> Option<String> {
    let snapshots = config.snapshots_of(fs).shown();
    let names = Vec::from_iter(snapshots.map(|snapshot| snapshot.title.name.as_str()));
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "the snapshots of {} revert too, and may show other contents afterwards: {}; first copy \
         what you need to another file system",
        config.filesystems[&fs].name,
        names.join(", ")
    ))
}

/// Names the nodes whose mounts are unknown.
fn of_nodes(config: &Config, answered: &Answered) -> Vec<String> {
    let mut lines = Vec::new();
    for (id, node) in &config.nodes {
        if !answered.contains_key(id) {
            lines.push(format!(
                "{} does not answer; if programs still use a mount there, restart them when it \
                 returns",
                node.name
            ));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use reports::status::MountInfo;
    use reports::testing::three;

    fn facts(mounted: &str) -> NodeFacts {
        let mount = MountInfo {
            fs: mounted.into(),
            ..MountInfo::default()
        };
        let mut facts = NodeFacts::default();
        facts.mounts.served = vec![mount];
        facts
    }

    #[test]
    fn the_question_warns_about_both_versions() {
        let line = of_files(&three(), FsId(1));
        assert!(line.contains("lose both their old and their new version"));
    }

    #[test]
    fn only_nodes_with_that_mount_pay() {
        let mounts = [(1, "data"), (2, "database"), (3, "data@monday")];
        let answered = mounts.map(|(id, fs)| (NodeId(id), facts(fs)));
        let line = of_mounts(&three(), FsId(1), &answered.into()).unwrap();
        assert!(line.contains("mounted on n1, n3:"), "{line}");
    }

    #[test]
    fn only_silent_nodes_are_named() {
        let answered = [1, 2].map(|id| (NodeId(id), facts("data")));
        let lines = of_nodes(&three(), &answered.into());
        assert_eq!(lines.len(), 1);
        assert!(lines[0].starts_with("n3 does not answer"));
    }
}
