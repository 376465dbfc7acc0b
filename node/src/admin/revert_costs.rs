//! Says what a revert costs files, programs and snapshots, before an administrator agrees to it.
//!
//! Invariant: no mount and no silent node makes a command fail. Stuck programs cannot unmount.
//!
//! Excludes: the copies that move or get lost (`consequences`).

use crate::node::Node;
use crate::questions::NodeFacts;
use cluster::config::{Config, Level};
use cluster::{FsId, NodeId, VecMap};

/// The facts of the nodes that have answered.
type Answered = VecMap<NodeId, NodeFacts>;

impl Node {
    /// Describes the costs of a change. One that reverts no file system has none.
    pub(super) async fn revert_costs(&self, before: &Config, after: &Config) -> Vec<String> {
        let mut reverting = Vec::from_iter(after.filesystems.keys().copied());
        reverting.retain(|fs| after.last_revert(*fs).epoch > before.last_revert(*fs).epoch);
        if reverting.is_empty() {
            return Vec::new();
        }

        let answered = self.ask(&Vec::from_iter(before.up()), ()).await;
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

fn of_mounts(config: &Config, fs: FsId, answered: &Answered) -> Option<String> {
    let name = config.filesystems[&fs].name.as_str();
    let mut nodes = Vec::new();
    for (id, node) in &config.nodes {
        let mut mounts = answered.get(id).into_iter().flat_map(|facts| &facts.mounts);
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

/// Names the nodes whose mounts are unknown, and those that may write across the revert.
fn of_nodes(config: &Config, answered: &Answered) -> Vec<String> {
    const DANGER: &str = "can write abandoned changes onto the copies that stay";
    let mut lines = Vec::new();
    for (id, node) in &config.nodes {
        let name = &node.name;
        match answered.get(id) {
            Some(facts) if facts.level() >= Level::REVERTS => {}
            Some(_) => lines.push(format!(
                "warning: {name} runs an old version, which {DANGER}; first run 'pulsar stop' \
                 there, or upgrade it if the cluster needs its copies or its vote"
            )),
            None if config.level < Level::REVERTS => lines.push(format!(
                "warning: {name} does not answer, and may run an old version, which {DANGER}; \
                 first make sure that its daemon has stopped"
            )),
            None => lines.push(format!(
                "{name} does not answer; if programs still use a mount there, restart them when it \
                 returns"
            )),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::status::MountInfo;
    use crate::testing::three;

    fn facts(level: Level, mounted: &str) -> NodeFacts {
        let mount = MountInfo {
            fs: mounted.into(),
            ..MountInfo::default()
        };
        NodeFacts {
            level,
            mounts: vec![mount],
            ..NodeFacts::default()
        }
    }

    #[test]
    fn the_question_warns_about_both_versions() {
        let line = of_files(&three(), FsId(1));
        assert!(line.contains("lose both their old and their new version"));
    }

    #[test]
    fn only_nodes_with_that_mount_pay() {
        let mounts = [(1, "data"), (2, "database"), (3, "data@monday")];
        let answered = mounts.map(|(id, fs)| (NodeId(id), facts(Level::OWN, fs)));
        let line = of_mounts(&three(), FsId(1), &answered.into()).unwrap();
        assert!(line.contains("mounted on n1, n3:"), "{line}");
    }

    #[test]
    fn old_and_unknown_versions_get_warnings() {
        let levels = [(1, Level::REVERTS), (2, Level::MACHINES)];
        let answered = levels.map(|(id, level)| (NodeId(id), facts(level, "data")));
        let mut upgrading = three();
        upgrading.level = Level::MACHINES;
        let lines = of_nodes(&upgrading, &answered.into());
        assert_eq!(lines.len(), 2);
        assert!(lines[0].starts_with("warning: n2 runs an old version"));
        assert!(lines[1].starts_with("warning: n3 does not answer"));

        let text = of_nodes(&three(), &Answered::new()).concat();
        assert!(text.contains("n3 does not answer") && !text.contains("warning"));
    }
}
