//! Reports the nodes that cannot save their state. They cannot vote.

use super::{Facts, Problem, ProblemCode, Severity, Status, answer, node_name, voters};
use cluster::{Config, NodeId, VecMap, VecSet};
use consensus::raft::Quorum;

/// The place that `no_room` names if the store of a node waits for space.
pub const STATE_DIRECTORY: &str = "the state directory";

const SOLVE_FIRST: &str = "solve cannot_save or no_room first, or start the voters that are down: \
                           the cluster can change nothing until most of its voters can save";

fn lacks_space(facts: &Facts, node: NodeId) -> bool {
    let mut places = facts.no_space.iter();
    places.any(|(owner, place, _)| *owner == node && place == STATE_DIRECTORY)
}

/// The nodes that are up, and could save a vote.
pub(super) fn able_nodes(config: &Config, facts: &Facts) -> VecSet<NodeId> {
    let mut nodes = config.up();
    nodes.retain(|node| !facts.save_failures.contains_key(node) && !lacks_space(facts, *node));
    nodes
}

/// One problem for each such node, unless `no_room` has the cause.
pub(super) fn problems(config: &Config, facts: &Facts) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (node, failure) in &facts.save_failures {
        if !lacks_space(facts, *node) {
            problems.push(problem(config, *node, "", failure));
        }
    }
    problems
}

/// Corrects a report if too few voters can save. The configuration then records no failure, so it
/// shows a dead disk as well, and the writes to that disk wait.
pub(super) fn describe_standstill(status: &mut Status, config: &Config, facts: &Facts) {
    let able = able_nodes(config, facts);
    let can_change = Quorum::from_iter(voters(config)).decides(|node| able.contains(&node));
    if can_change || !status.current {
        return;
    }

    for problem in &mut status.problems {
        if problem.is(ProblemCode::Stalled) {
            problem.action = SOLVE_FIRST.into();
        }
    }

    for (id, disk) in &config.disks {
        let is_dead = facts.faulted.contains(&id.0) || facts.silent.contains(&id.0);
        if !is_dead || disk.is_out() {
            continue;
        }

        let node = node_name(config, disk.node);
        let what =
            format!("disk {id} on node {node} has failed, and the cluster cannot record that");
        if status.data_safe.level < Severity::Bad {
            status.data_safe = answer(Severity::Warning, format!("unknown: {what}"));
        }
        let problem = Problem::new(ProblemCode::DiskFaulted, what, SOLVE_FIRST);
        status.problems.push(problem.of_disk(config, *id));
    }
}

/// Describes the voters that cannot save, if the others have no majority once a node has stopped.
pub fn doubts_about_stop(
    config: &Config,
    stopping: NodeId,
    failures: &VecMap<NodeId, String>,
) -> Vec<Problem> {
    let up = config.up();
    let remains = |node| node != stopping && up.contains(&node) && !failures.contains_key(&node);
    if Quorum::from_iter(voters(config)).decides(remains) {
        return Vec::new();
    }

    let effect = format!(
        ", so the cluster has no majority without {}",
        node_name(config, stopping)
    );
    let describe = |(node, failure): (&NodeId, &String)| problem(config, *node, &effect, failure);
    failures.iter().map(describe).collect()
}

/// The note of a node whose trial writes are slow.
pub fn slow_system_disk() -> Problem {
    let what = "the system disk takes more than a second for a small write";
    let action = "check its load and its health ('iostat -x', 'dmesg'); programs wait for it when \
                  the cluster needs the vote of its node";
    Problem::new(ProblemCode::SystemDiskSlow, what, action)
}

fn problem(config: &Config, node: NodeId, effect: &str, failure: &str) -> Problem {
    let name = node_name(config, node);
    let what = format!("node {name} cannot save its state{effect}: {failure}");
    let action = format!(
        "check the system disk of {name} ('df', 'df -i', 'dmesg'), and stop no other node yet; \
         {name} recovers by itself once it can write"
    );
    Problem::new(ProblemCode::CannotSave, what, action).of_node(&name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::assess;
    use crate::testing::{facts, three, view};

    const NOT_THE_OTHERS: &str =
        "no, not node n1 or n2: the cluster would lose its majority of voters";

    fn failures() -> VecMap<NodeId, String> {
        [(NodeId(3), "Read-only file system".to_owned())].into()
    }

    #[test]
    fn voters_that_cannot_save_do_not_count() {
        let facts = Facts {
            save_failures: failures(),
            ..facts()
        };
        let status = assess(&view(three()), &facts);
        assert_eq!(status.can_lose_node.text, NOT_THE_OTHERS);
        assert_eq!(status.problems[0].code_name(), "cannot_save");
    }

    #[test]
    fn a_full_data_disk_costs_no_vote() {
        for (place, answer) in [
            (STATE_DIRECTORY, NOT_THE_OTHERS),
            ("disk d3", "yes, any one"),
        ] {
            let facts = Facts {
                no_space: vec![(NodeId(3), place.into(), "No space".into())],
                ..facts()
            };
            assert_eq!(assess(&view(three()), &facts).can_lose_node.text, answer);
        }
    }

    #[test]
    fn an_unrecorded_disk_failure_is_reported() {
        let mut facts = Facts {
            save_failures: failures(),
            faulted: [1].into(),
            ..facts()
        };
        let has_dead_disk = |status: &Status| {
            let mut problems = status.problems.iter();
            problems.any(|problem| problem.is(ProblemCode::DiskFaulted))
        };
        assert!(!has_dead_disk(&assess(&view(three()), &facts)));

        facts.save_failures.insert(NodeId(2), "I/O error".into());
        let status = assess(&view(three()), &facts);
        assert!(has_dead_disk(&status));
        assert!(status.data_safe.text.starts_with("unknown: disk d1"));
    }

    #[test]
    fn only_a_needed_vote_raises_doubts() {
        let doubts = |node| doubts_about_stop(&three(), NodeId(node), &failures());
        assert!(doubts(1)[0].what.contains("no majority without n1"));
        assert_eq!(doubts(3), []);
    }
}
