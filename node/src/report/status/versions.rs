//! Notes the nodes whose old version keeps the cluster below the feature level of the others.
//!
//! Excludes: a node that gives no answer. Its version is unknown, and it has a problem of its own.

use super::{Facts, Level, Problem, node_name};
use cluster::config::Config;

pub(super) fn add_notes(config: &Config, facts: &Facts, out: &mut Vec<Problem>) {
    let newest = facts.levels.values().copied().max().unwrap_or_default();
    for (node, level) in &facts.levels {
        if *level == newest {
            continue;
        }

        let name = node_name(config, *node);
        out.push(Problem {
            code: "node_outdated".into(),
            level: Level::Ok,
            what: format!(
                "node {name} runs an older version, so the whole cluster lacks newer features and \
                 safeguards"
            ),
            action: format!("upgrade Pulsar on {name}, and run 'pulsar restart' there"),
        });
    }
}
