//! Notes the nodes whose old version keeps the cluster below the feature level of the others.
//!
//! Excludes: a node that gives no answer. Its version is unknown, and it has a problem of its own.

use super::{Facts, Problem, ProblemCode, node_name};
use cluster::config::Config;

pub(super) fn add_notes(config: &Config, facts: &Facts, out: &mut Vec<Problem>) {
    let newest = facts.levels.values().copied().max().unwrap_or_default();
    for (node, level) in &facts.levels {
        if *level == newest {
            continue;
        }

        let name = node_name(config, *node);
        let what = format!(
            "node {name} runs an older version, so the whole cluster lacks newer features and \
             safeguards"
        );
        let action = format!("upgrade Pulsar on {name}, and run 'pulsar restart' there");
        out.push(Problem::new(ProblemCode::NodeOutdated, what, action).of_node(&name));
    }
}
