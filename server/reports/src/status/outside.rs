//! The report of a node outside the majority: it is starting or cut off, it waits after a cold
//! start, or too many nodes have lost their Raft state.

use super::{Problem, ProblemCode, Severity, Status, answer, list};
use crate::problem::WithoutQuorum;
use cluster::config::{Config, Level};
use cluster::node::{ColdStart, Findings, LostState, Obstacle};

impl Status {
    /// Why the report is not `current`, as the end of a sentence about the node.
    pub fn absence(&self) -> &'static str {
        if self
            .problems
            .iter()
            .any(|problem| problem.is(ProblemCode::DaemonStarting))
        {
            "starting"
        } else {
            "cut off"
        }
    }
}

/// Replaces the three answers, which this node cannot know, and adds the reason as a problem.
pub(super) fn describe(
    status: &mut Status,
    config: &Config,
    is_starting: bool,
    findings: Option<&Findings>,
) {
    let lost = findings.and_then(|own| own.lost_state.as_ref());
    let wait = findings.and_then(|own| own.cold_start.as_ref());
    // Without a majority, lost state or a start that has just begun says more.
    let wait = wait.filter(|wait| wait.has_majority || lost.is_none() && !is_starting);

    // The other obstacles also occur for a moment while the nodes start.
    let lost = lost.filter(|lost| !is_starting || lost.obstacle == Obstacle::DisksDiffer);
    let (state, writes, problem) = if let Some(wait) = wait {
        (
            "waiting for absent nodes",
            "no: reads and writes wait, because an absent node may have newer data",
            cold_start(config, wait),
        )
    } else if let Some(lost) = lost {
        (
            "outside a majority",
            "no: reads and writes wait until this node has the cluster's configuration again",
            state_lost(lost),
        )
    } else if is_starting {
        (
            "starting",
            "not yet on this node: reads and writes wait until it has entered the cluster",
            starting(status),
        )
    } else if config.level < Level::FLOOR && !config.nodes.is_empty() {
        let writes = "no: reads and writes wait until a majority of the nodes runs this version";
        ("waiting for the upgrade", writes, upgrade_waits(status))
    } else {
        let writes = "not on this node: reads and writes wait until it rejoins the cluster, and \
                      then continue without a remount";
        ("cut off from the majority", writes, cut_off(status))
    };

    let safe = format!("unknown: this node is {state}. Below is its last known state");

    status.data_safe = answer(Severity::Unknown, safe);
    status.can_lose_node = answer(Severity::Unknown, "unknown: ask a node in the majority");
    status.writes_accepted = answer(Severity::Bad, writes);
    status.raise(problem.of_node(&status.node));
}

/// A node that cannot save steps back by itself. Neither the network nor `pulsar recover` helps it.
pub(super) fn blame_system_disk(status: &mut Status) {
    for problem in &mut status.problems {
        if problem.is(ProblemCode::CutOff) {
            problem.action =
                "solve cannot_save first: this node stays out until it can save, and then rejoins \
                 by itself"
                    .into();
        }
    }
}

/// Drops the problems that a node outside the majority cannot vouch for. With lost state, or on the
/// waiting side of a split, its advice could even remove a running node.
pub(super) fn drop_doubtful(status: &mut Status) {
    if status.current {
        return;
    }

    let rule = |problem: &Problem| {
        let code = problem.code();
        code.map_or(WithoutQuorum::LastKnown, |code| code.info().without_quorum)
    };
    let problems = &mut status.problems;
    let is_outdated = problems.iter().any(|one| rule(one) == WithoutQuorum::Cause);
    problems.retain(|problem| match rule(problem) {
        WithoutQuorum::Dropped => false,
        WithoutQuorum::LastKnown => !is_outdated,
        WithoutQuorum::Local | WithoutQuorum::Cause => true,
    });
}

fn starting(status: &Status) -> Problem {
    let what = format!(
        "node {} is starting, and waits for the cluster to admit it",
        status.node
    );
    let action = "wait a few seconds, or run this command on another node";
    Problem::new(ProblemCode::DaemonStarting, what, action)
}

fn cold_start(config: &Config, wait: &ColdStart) -> Problem {
    let absent = config.node_names(&wait.absent);
    if !wait.has_majority && !wait.with_later_disks.is_empty() {
        return later_disks(config, wait);
    }

    let cause = if wait.restored.is_empty() {
        "too few of the nodes that ran last are back".to_owned()
    } else {
        let restored = config.node_names(&wait.restored);
        format!("the state of {restored} is from the past, as after a restore")
    };
    if wait.absent.is_empty() {
        let what = format!("the cluster waits for the newest state: {cause}");
        let action = "wait a few seconds; if this stays, run 'pulsar proceed'";
        return Problem::new(ProblemCode::ColdStart, what, action);
    }

    let what = format!("the cluster waits for {absent}, which may have newer data: {cause}");
    let otherwise = match (wait.has_majority, wait.restored.is_empty()) {
        (true, true) => "if you know that no absent node has anything newer, run 'pulsar proceed'",
        (true, false) => {
            "only if no absent node has anything newer, or none will ever return, run 'pulsar \
             proceed': the cluster then serves what the running nodes have"
        }
        (false, _) => "only if they are lost for good, 'pulsar recover' continues from here",
    };
    let action = format!("start {absent}, or check the network; {otherwise}");
    Problem::new(ProblemCode::ColdStart, what, action)
}

/// A node has followed the others in memory, and none of those that have saved that state answers.
fn later_disks(config: &Config, wait: &ColdStart) -> Problem {
    let ahead = config.node_names(&wait.with_later_disks);
    let what = format!(
        "the cluster waits for the newest state: the disks of {ahead} have worked under a later \
         one than any running node has saved"
    );

    let first = config.node_name(wait.with_later_disks[0]);
    let mut action =
        format!("on {first}, run 'pulsar stop', 'pulsar recover --accept-loss' and 'pulsar start'");
    if !wait.absent.is_empty() {
        let absent = config.node_names(&wait.absent);
        action =
            format!("start {absent}, or check the network; only if that is impossible: {action}");
    }
    Problem::new(ProblemCode::ColdStart, what, action)
}

fn state_lost(
    LostState {
        lost,
        obstacle,
        newest,
    }: &LostState,
) -> Problem {
    let cause = format!(
        "raft.redb on {} was lost, damaged or older than the disks",
        list(lost)
    );
    let recover = format!(
        "on {newest}, run 'pulsar stop', 'pulsar recover --accept-loss' and 'pulsar start'; the \
         others then rejoin"
    );
    let (what, action): (String, String) = match obstacle {
        Obstacle::Unknown => (
            "this node has lost its raft.redb, and no majority has readmitted it".into(),
            "run 'pulsar status' on a node with disks; if all is well there, check the network \
             between the nodes"
                .into(),
        ),
        Obstacle::Silent(nodes) => (
            format!("{cause}, and there is no answer from {}", list(nodes)),
            format!(
                "start pulsard on {}, and check the network; only if that is \
                 impossible and no majority runs elsewhere: {recover}",
                list(nodes)
            ),
        ),
        Obstacle::Stores(nodes) => (
            format!(
                "{cause}, and the cluster cannot continue with that of {}",
                list(nodes)
            ),
            recover,
        ),
        Obstacle::DisksDiffer => (
            format!("{cause}, and the disks do not all carry the same configuration"),
            recover,
        ),
    };

    Problem::new(ProblemCode::StateLost, what, action)
}

fn voters(status: &Status) -> Vec<&str> {
    let voting = status.nodes.iter().filter(|node| node.voter);
    voting.map(|node| &*node.name).collect()
}

/// An older release has stored the cluster, and too few nodes have started since.
fn upgrade_waits(status: &Status) -> Problem {
    let voters = voters(status);
    let what = format!(
        "the upgrade of the cluster waits: node {} cannot reach a majority of the {} voters ({})",
        status.node,
        voters.len(),
        list(&voters)
    );
    let action = "install this version on the other nodes, start pulsard there, and check the \
                  network; if they are lost for good, 'pulsar recover' continues the cluster from \
                  here";
    Problem::new(ProblemCode::CutOff, what, action)
}

fn cut_off(status: &Status) -> Problem {
    // `pulsar recover` on a node without a configuration would continue from the worst state.
    if status.nodes.is_empty() {
        let what = format!("no majority has admitted node {} yet", status.node);
        let action = "follow 'pulsar status' on the other nodes; if all is well there, check the \
                      network between the nodes";
        return Problem::new(ProblemCode::CutOff, what, action);
    }

    let voters = voters(status);
    let what = format!(
        "node {} cannot reach the leader, or a majority of the {} voters ({})",
        status.node,
        voters.len(),
        list(&voters)
    );
    let action = "check the network between the nodes, and that pulsard runs on them; this node \
                  then rejoins by itself; if they are lost for good, 'pulsar recover' continues \
                  the cluster from here";
    Problem::new(ProblemCode::CutOff, what, action)
}

#[cfg(test)]
mod tests {
    use crate::status::{Facts, assess};
    use crate::testing::{three, view};
    use cluster::NodeId;
    use cluster::node::{ColdStart, Findings, LostState, Obstacle};

    #[test]
    fn an_empty_node_advises_no_recovery() {
        let status = assess(&view(cluster::Config::default()), &Facts::default());
        let action = super::cut_off(&status).action;
        assert!(!action.contains("recover"), "{action}");
    }

    #[test]
    fn status_names_the_node_for_recover() {
        let problems = |obstacle, is_starting| {
            let lost = LostState {
                lost: vec!["a".into(), "b".into()],
                obstacle,
                newest: "b".into(),
            };
            let findings = [(
                cluster::NodeId(1),
                Findings {
                    lost_state: Some(lost),
                    ..Findings::default()
                },
            )]
            .into();

            assess(
                &view(cluster::Config::default()),
                &Facts {
                    findings,
                    is_starting,
                    ..Facts::default()
                },
            )
            .problems
        };

        let silent = || Obstacle::Silent(vec!["c".into()]);
        assert_eq!(problems(silent(), true)[0].code_name(), "daemon_starting");
        for (found, cause) in [
            (problems(silent(), false), "no answer from c"),
            (problems(Obstacle::DisksDiffer, true), "the same"),
        ] {
            assert_eq!(
                Vec::from_iter(found.iter().map(|problem| problem.code_name())),
                ["state_lost"]
            );
            assert!(
                found[0].what.starts_with("raft.redb on a, b") && found[0].what.contains(cause),
                "{found:?}"
            );
            assert!(
                found[0]
                    .action
                    .contains("on b, run 'pulsar stop', 'pulsar recover"),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_cold_start_names_both_ways() {
        let mut config = three();
        config.nodes.get_mut(&NodeId(1)).unwrap().up = false;
        let problems = |has_majority, is_starting| {
            let cold_start = Some(ColdStart {
                waiting: vec![NodeId(1)],
                restored: vec![NodeId(1)],
                absent: vec![NodeId(3)],
                has_majority,
                ..ColdStart::default()
            });
            let own = Findings {
                cold_start,
                ..Findings::default()
            };
            let facts = Facts {
                findings: [(NodeId(1), own)].into(),
                is_starting,
                ..Facts::default()
            };
            assess(&view(config.clone()), &facts).problems
        };

        let [waits] = &problems(true, true)[..] else {
            panic!("an old configuration gives no other advice");
        };
        assert_eq!(waits.code_name(), "cold_start");
        assert!(waits.what.contains("of n1 is from the past"), "{waits:?}");
        assert!(waits.action.starts_with("start n3"), "{waits:?}");
        assert!(waits.action.contains("'pulsar proceed'"), "{waits:?}");

        assert!(problems(false, false)[0].action.contains("pulsar recover"));
        assert_eq!(problems(false, true)[0].code_name(), "daemon_starting");
    }

    #[test]
    fn a_waiting_upgrade_says_what_it_needs() {
        let mut config = three();
        config.level = cluster::config::Level::default();
        config.nodes.get_mut(&NodeId(1)).unwrap().up = false;
        let status = assess(&view(config), &Facts::default());
        let mut problems = status.problems.iter();
        let waits = problems.find(|problem| problem.code_name() == "cut_off");
        assert!(waits.unwrap().action.starts_with("install this version"));
    }

    #[test]
    fn an_old_configuration_gives_no_advice() {
        let mut config = three();
        config.nodes.get_mut(&cluster::NodeId(2)).unwrap().up = false;
        let lost_state = Some(LostState {
            obstacle: Obstacle::Unknown,
            ..LostState::default()
        });
        let findings = [(
            cluster::NodeId(1),
            Findings {
                lost_state,
                ..Findings::default()
            },
        )]
        .into();

        let problems = assess(
            &view(config),
            &Facts {
                findings,
                ..Facts::default()
            },
        )
        .problems;
        assert_eq!(
            Vec::from_iter(problems.iter().map(|problem| problem.code_name())),
            ["state_lost"]
        );
        assert!(
            problems[0].action.contains("on a node with disks"),
            "{problems:?}"
        );
    }

    #[test]
    fn a_node_without_configuration_knows_its_name() {
        let facts = Facts {
            name: Some("oak".into()),
            is_starting: true,
            ..Facts::default()
        };
        let status = assess(&view(cluster::Config::default()), &facts);
        assert!(
            status.node == "oak" && status.problems[0].what.starts_with("node oak is"),
            "{status:?}"
        );
    }

    #[test]
    fn a_starting_node_is_not_cut_off() {
        let mut config = three();
        config.nodes.get_mut(&cluster::NodeId(1)).unwrap().up = false;
        let [starting, cut_off] = [true, false].map(|is_starting| {
            assess(
                &view(config.clone()),
                &Facts {
                    is_starting,
                    ..Facts::default()
                },
            )
        });
        assert_eq!(
            starting
                .problems
                .iter()
                .map(|problem| problem.code_name())
                .collect::<Vec<_>>(),
            ["daemon_starting"]
        );

        assert!(!format!("{starting:?}").contains("cut off"), "{starting:?}");
        assert_eq!(
            (starting.absence(), cut_off.absence()),
            ("starting", "cut off")
        );
        assert_eq!(
            (starting.current, starting.worst()),
            (false, cut_off.worst()),
            "scripts see no difference"
        );
    }
}
