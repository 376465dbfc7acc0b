//! Problems that show only when the nodes compare their findings: broken and lossy paths, differing
//! configurations, two leaders.

use super::{Facts, Problem, ProblemCode, Severity, Status, answer, list, node_name, split};
use cluster::gauge::PacketLoss;
use cluster::node::Findings;
use cluster::{Config, NodeId, VecMap, VecSet, View};

/// Adds these problems to a report.
pub(super) fn describe(status: &mut Status, view: &View, facts: &Facts) {
    let config = &*view.config;
    let broken = broken_pairs(view.me, status.current, config, &facts.findings);
    let losses = losses(&facts.findings);
    for node in &mut status.nodes {
        let is_measured = NodeId(node.id) != view.me && facts.findings.contains_key(&view.me);
        node.loss_percent = is_measured.then(|| {
            losses
                .get(&(view.me, NodeId(node.id)))
                .map_or(0, |loss| loss.0)
        });
    }

    let lossy = lossy_groups(config, losses, &facts.findings);
    let on_lossy_path = Vec::from_iter(lossy.iter().flatten().flat_map(|((a, b), _)| [*a, *b]));
    let on_broken_path = Vec::from_iter(broken.iter().flat_map(|(a, b)| [*a, *b]));
    // A node without a vote remembers its last leader, even after most voters have lost power.
    if facts.leader.is_some() && !has_lost_majority(status, facts.findings.get(&view.me)) {
        if on_broken_path.contains(&view.me) {
            explain_cut_off(status, "it cannot reach all other nodes", "the broken path");
        } else if on_lossy_path.contains(&view.me) && !view.member {
            explain_cut_off(status, "its paths lose packets", "its link");
        }
    }
    let running = VecSet::from_iter(on_broken_path.into_iter().chain(on_lossy_path));
    for node in &running {
        explain_down(&mut status.problems, config, *node);
    }

    let others = facts
        .findings
        .get(&view.me)
        .map_or(&[][..], |own| &own.split);
    let split = split::problem(status, view, others);
    if split.is_some() && status.current {
        status.data_safe = answer(Severity::Bad, "no: the cluster has split");
    }

    let problems = &mut status.problems;
    problems.extend(broken.iter().map(|pair| path_broken(config, *pair)));
    problems.extend(lossy.iter().map(|paths| path_lossy(config, paths)));
    problems.extend(tcp_blocked(config, facts));
    problems.extend(config_differs(config, &facts.findings));

    let rivalry = facts
        .findings
        .iter()
        .find_map(|(node, found)| Some((*node, found.rival?)));
    // A node on the other side of a split is not down.
    let drop_down = |problems: &mut Vec<Problem>, node: NodeId| {
        if !running.contains(&node) {
            problems.retain(|problem| !is_down(problem, config, node));
        }
    };
    if let Some(split) = split {
        for other in others {
            drop_down(problems, other.node);
        }
        problems.insert(0, split);
    } else if let Some((own, rival)) = rivalry {
        drop_down(problems, rival);
        let split = cluster_split(&node_name(config, own), &node_name(config, rival));
        problems.insert(0, split);
    }
}

/// Whether the voters that this node cannot reach leave it no majority.
fn has_lost_majority(status: &Status, own: Option<&Findings>) -> bool {
    let voters = status.nodes.iter().filter(|node| node.voter);
    let is_lost = |id| own.is_some_and(|own| own.reach.lost.contains(&NodeId(id)));
    let lost = voters.clone().filter(|node| is_lost(node.id)).count();
    lost > 0 && 2 * lost >= voters.count()
}

/// Whether a problem says that this node is down.
fn is_down(problem: &Problem, config: &Config, node: NodeId) -> bool {
    problem.is(ProblemCode::NodeDown) && problem.subject.nodes == [node_name(config, node)]
}

/// Names the fault of the network that keeps this node outside the cluster.
fn explain_cut_off(status: &mut Status, why: &str, faulty: &str) {
    for problem in &mut status.problems {
        if problem.is(ProblemCode::CutOff) {
            let node = &status.node;
            problem.what = format!("node {node} stays outside the cluster, because {why}");
            problem.action = format!("repair {faulty}; this node then rejoins by itself");
        }
    }
}

/// Corrects the report that a node is down, when only its paths are at fault.
fn explain_down(problems: &mut [Problem], config: &Config, node: NodeId) {
    let place = place(config, node);
    for problem in problems {
        if is_down(problem, config, node) {
            problem.what = format!("node {place} runs, but stays outside the cluster");
            problem.action = "repair its paths; the node then rejoins by itself".into();
        }
    }
}

/// Returns a problem for each node that some others reach only over UDP.
fn tcp_blocked(config: &Config, facts: &Facts) -> Vec<Problem> {
    let mut callers: VecMap<NodeId, Vec<String>> = VecMap::new();
    for (from, found) in &facts.findings {
        for to in &found.reach.without_tcp {
            callers
                .entry(*to)
                .or_default()
                .push(node_name(config, *from));
        }
    }

    let problems = callers.into_iter().map(|(to, from)| {
        Problem::new(
            ProblemCode::TcpBlocked,
            format!(
                "{} can reach {} over UDP, but not over TCP, so data moves more slowly",
                list(from),
                place(config, to)
            ),
            "let the firewalls between these nodes pass TCP to that port",
        )
        .of_nodes(config, [to])
    });
    problems.collect()
}

fn cluster_split(own: &str, rival: &str) -> Problem {
    let what = format!(
        "'pulsar recover' has split the cluster: node {rival} leads another side than that of \
         {own}"
    );
    let action = format!(
        "compare 'pulsar status' on {own} and {rival}, and keep the side with more nodes; copy \
         the new files off the other side, and run 'pulsar stop' there; then run 'pulsar node \
         remove' for its nodes on the side that stays, and let them join again"
    );
    Problem::new(ProblemCode::ClusterSplit, what, action)
}

fn place(config: &Config, node: NodeId) -> String {
    config.nodes.get(&node).map_or_else(
        || node.to_string(),
        |info| format!("{} ({})", info.name, info.addr),
    )
}

fn is_up(config: &Config, node: NodeId) -> bool {
    config.nodes.get(&node).is_some_and(|info| info.up)
}

/// The pairs of running nodes that cannot reach each other. A node that no other one reaches is
/// simply down.
fn broken_pairs(
    me: NodeId,
    current: bool,
    config: &Config,
    findings: &VecMap<NodeId, Findings>,
) -> VecSet<(NodeId, NodeId)> {
    // A node outside the majority asks no others. If it reaches any node, it must trust the
    // configuration about the rest.
    let trusts = !current
        && findings
            .get(&me)
            .is_some_and(|found| !found.reach.reached.is_empty());
    let runs = |node: &&NodeId| {
        findings
            .values()
            .any(|found| found.reach.reached.contains(node))
            || trusts && is_up(config, **node)
    };
    let lost = findings.iter().flat_map(|(from, found)| {
        found
            .reach
            .lost
            .iter()
            .filter(runs)
            .map(move |to| (*from, *to))
    });
    lost.map(|(from, to)| (from.min(to), from.max(to)))
        .collect()
}

fn path_broken(config: &Config, (a, b): (NodeId, NodeId)) -> Problem {
    let out: Vec<String> = [a, b]
        .into_iter()
        .filter(|node| !is_up(config, *node))
        .map(|node| node_name(config, node))
        .collect();
    let effect = if out.is_empty() {
        String::new()
    } else {
        format!("; the cluster continues without {}", list(&out))
    };
    let severity = if out.is_empty() {
        Severity::Bad
    } else {
        Severity::Warning
    };
    let what = format!(
        "nodes {} and {} cannot reach each other{effect}",
        place(config, a),
        place(config, b)
    );
    let action = "check the firewalls, routes and MTU between these two nodes, for UDP and TCP in \
                  both directions; the cluster then takes both back by itself";
    Problem::new(ProblemCode::PathBroken, what, action)
        .with_severity(severity)
        .of_nodes(config, [a, b])
}

/// The rates of loss, by sender and receiver.
type Losses = VecMap<(NodeId, NodeId), PacketLoss>;

/// A sender knows its rates best. The other nodes have them from the leader.
fn losses(findings: &VecMap<NodeId, Findings>) -> Losses {
    let all = findings
        .iter()
        .flat_map(|(node, found)| found.reach.losses.iter().map(move |path| (*node, path)));
    let best = all.filter(|(node, path)| *node == path.from || !findings.contains_key(&path.from));
    best.map(|(_, path)| ((path.from, path.to), path.loss))
        .collect()
}

/// The node that is an end of most of these paths.
fn most_shared(paths: &Losses) -> Option<(NodeId, VecSet<NodeId>)> {
    let mut partners: VecMap<NodeId, VecSet<NodeId>> = VecMap::new();
    for (a, b) in paths
        .keys()
        .flat_map(|(from, to)| [(*from, *to), (*to, *from)])
    {
        partners.entry(a).or_default().insert(b);
    }
    partners
        .into_iter()
        .max_by_key(|(_, partners)| partners.len())
}

/// Groups the lossy paths by the node that they share. A path that has fallen silent is broken, or
/// its node is down.
fn lossy_groups(
    config: &Config,
    mut paths: Losses,
    findings: &VecMap<NodeId, Findings>,
) -> Vec<Losses> {
    paths.retain(|(from, to), loss| {
        let is_lost = findings
            .get(from)
            .is_some_and(|found| found.reach.lost.contains(to));
        *loss >= PacketLoss::NOTABLE
            && !is_lost
            && config.nodes.contains_key(from)
            && config.nodes.contains_key(to)
    });

    let mut groups = Vec::new();
    while let Some((node, _)) = most_shared(&paths) {
        let (group, rest) = paths
            .into_iter()
            .partition(|((from, to), _)| *from == node || *to == node);
        groups.push(group);
        paths = rest;
    }
    groups
}

fn path_lossy(config: &Config, paths: &Losses) -> Problem {
    let ends: VecSet<NodeId> = paths.keys().flat_map(|(from, to)| [*from, *to]).collect();
    let shared = most_shared(paths).filter(|(_, partners)| partners.len() > 1);
    let shared = shared.map(|(node, _)| node);
    let blamed = shared.map_or_else(|| ends.clone(), |node| [node].into());
    let (subject, suspect) = match shared {
        Some(node) => (
            format!("the link of node {}", place(config, node)),
            format!(
                "the cable, the network card and the switch port of {}",
                node_name(config, node)
            ),
        ),
        None => (
            format!(
                "the path between {}",
                Vec::from_iter(ends.iter().map(|node| place(config, *node))).join(" and ")
            ),
            "the cables, network cards and switches between these two nodes".into(),
        ),
    };

    let rates = paths.iter().map(|((from, to), loss)| {
        format!(
            "{loss} from {} to {}",
            node_name(config, *from),
            node_name(config, *to)
        )
    });
    let out: Vec<String> = ends
        .iter()
        .filter(|node| !is_up(config, **node))
        .map(|node| node_name(config, *node))
        .collect();
    let effect = if out.is_empty() {
        "programs may be slow".into()
    } else {
        format!("the cluster continues without {}", list(&out))
    };
    let what = format!(
        "{subject} loses packets ({}); {effect}",
        Vec::from_iter(rates).join(", ")
    );
    let action = format!(
        "check {suspect} ('ip -s link' counts a card's errors), and whether the link is full"
    );
    Problem::new(ProblemCode::PathLossy, what, action).of_nodes(config, blamed)
}

/// Compares the nodes that have applied the same number of changes.
fn config_differs(config: &Config, findings: &VecMap<NodeId, Findings>) -> Option<Problem> {
    let mut states: VecMap<_, VecMap<_, Vec<String>>> = VecMap::new();
    for (node, digest) in findings
        .iter()
        .filter_map(|(node, found)| Some((node, found.digest?)))
    {
        states
            .entry((digest.format, digest.index))
            .or_default()
            .entry(digest.hash)
            .or_default()
            .push(node_name(config, *node));
    }

    let mut sides: Vec<Vec<String>> = states
        .into_values()
        .find(|sides| sides.len() > 1)?
        .into_values()
        .collect();
    sides.sort_by_key(|side| (side.len(), side.clone()));

    let (most, rest) = sides.split_last()?;
    let has_majority = rest.iter().all(|side| side.len() < most.len());
    let rest = list(rest.concat());
    let odd = if has_majority {
        &rest
    } else {
        "the node whose 'pulsar status' shows wrong facts"
    };
    let what = format!(
        "the configuration on {rest} differs from that on {}",
        list(most)
    );
    let action = format!(
        "on {odd}: run 'pulsar stop', check its memory and disk, and run 'pulsar recover --rejoin \
         --accept-loss' and 'pulsar start'"
    );

    Some(Problem::new(ProblemCode::ConfigDiffers, what, action))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::assess;
    use crate::testing::{facts, three, view};
    use cluster::node::{Digest, PathLoss, Reach};

    fn reach(reached: &[u32], lost: &[u32]) -> Findings {
        let set = |nodes: &[u32]| nodes.iter().copied().map(NodeId).collect();
        Findings {
            reach: Reach {
                reached: set(reached),
                lost: set(lost),
                ..Reach::default()
            },
            ..Findings::default()
        }
    }

    fn problem(
        view: &View,
        findings: impl IntoIterator<Item = Findings>,
        code: &str,
    ) -> Option<Problem> {
        let findings = (1..).map(NodeId).zip(findings).collect();
        assess(
            view,
            &Facts {
                findings,
                ..facts()
            },
        )
        .problems
        .into_iter()
        .find(|problem| problem.code_name() == code)
    }

    #[test]
    fn status_names_a_broken_pair() {
        let findings = [reach(&[2, 3], &[]), reach(&[1], &[3])];
        let found = problem(&view(three()), findings.clone(), "path_broken").unwrap();
        assert_eq!(
            found.what,
            "nodes n2 (10.0.0.2:7440) and n3 (10.0.0.3:7440) cannot reach each other"
        );
        assert_eq!(found.level, Severity::Bad);

        let mut config = three();
        config.nodes.get_mut(&NodeId(3)).unwrap().up = false;
        let found = problem(&view(config.clone()), findings, "path_broken").unwrap();
        assert!(
            found.what.ends_with("continues without n3") && found.level == Severity::Warning,
            "{found:?}"
        );
        assert_eq!(
            problem(
                &view(config),
                [reach(&[2], &[3]), reach(&[1], &[3])],
                "path_broken"
            ),
            None,
            "n3 is simply down"
        );
    }

    #[test]
    fn an_excluded_node_names_its_pair() {
        let outside = View {
            member: false,
            ..view(three())
        };
        assert!(
            problem(&outside, [reach(&[2], &[3])], "path_broken")
                .unwrap()
                .what
                .contains("n3")
        );
        assert!(
            problem(&outside, [reach(&[2], &[3])], "cut_off")
                .unwrap()
                .what
                .contains("stays outside")
        );
        assert_eq!(
            problem(&outside, [reach(&[], &[2, 3])], "path_broken"),
            None,
            "n1 is simply cut off"
        );
    }

    #[test]
    fn dead_voters_are_no_broken_path() {
        let outside = View {
            member: false,
            ..view(three())
        };
        let found = problem(&outside, [reach(&[4], &[2, 3])], "cut_off").unwrap();
        assert!(
            found.what.contains("a majority of the 3 voters"),
            "{found:?}"
        );
    }

    fn losing(paths: &[(u32, u32, u8)]) -> Findings {
        let path = |&(from, to, loss): &(u32, u32, u8)| PathLoss {
            from: NodeId(from),
            to: NodeId(to),
            loss: PacketLoss(loss),
        };
        Findings {
            reach: Reach {
                losses: paths.iter().map(path).collect(),
                ..Reach::default()
            },
            ..Findings::default()
        }
    }

    #[test]
    fn status_names_the_lossy_link() {
        let what = |findings: [Findings; 2]| {
            problem(&view(three()), findings, "path_lossy").map(|found| found.what)
        };
        assert_eq!(what([losing(&[(1, 3, 4)]), losing(&[])]), None);
        assert_eq!(
            what([losing(&[(2, 3, 40)]), losing(&[])]),
            None,
            "n2 knows better"
        );
        assert_eq!(
            what([losing(&[(1, 2, 15)]), losing(&[])]).unwrap(),
            "the path between n1 (10.0.0.1:7440) and n2 (10.0.0.2:7440) loses packets (15 % from \
             n1 to n2); programs may be slow"
        );

        let mut config = three();
        config.nodes.get_mut(&NodeId(3)).unwrap().up = false;
        let findings = [losing(&[(3, 1, 40), (3, 2, 38)]), losing(&[])];
        assert_eq!(
            problem(&view(config.clone()), findings.clone(), "path_lossy")
                .unwrap()
                .what,
            "the link of node n3 (10.0.0.3:7440) loses packets (40 % from n3 to n1, 38 % from n3 \
             to n2); the cluster continues without n3"
        );
        assert!(
            problem(&view(config), findings, "node_down")
                .unwrap()
                .what
                .contains("runs, but stays outside")
        );
    }

    #[test]
    fn an_excluded_node_names_its_link() {
        let outside = View {
            member: false,
            ..view(three())
        };
        let findings = [losing(&[(2, 1, 40), (3, 1, 40)])];
        assert!(
            problem(&outside, findings.clone(), "path_lossy")
                .unwrap()
                .what
                .starts_with("the link of node n1")
        );
        assert!(
            problem(&outside, findings, "cut_off")
                .unwrap()
                .what
                .contains("lose packets")
        );
    }

    #[test]
    fn status_names_both_leaders() {
        let mut config = three();
        config.nodes.get_mut(&NodeId(3)).unwrap().up = false;
        let findings = [
            Findings::default(),
            Findings {
                rival: Some(NodeId(3)),
                ..Findings::default()
            },
        ];
        let found = problem(&view(config.clone()), findings.clone(), "cluster_split").unwrap();

        assert!(
            found
                .what
                .ends_with("node n3 leads another side than that of n2"),
            "{found:?}"
        );
        assert_eq!(problem(&view(config), findings, "node_down"), None);
    }

    #[test]
    fn status_names_a_deviating_configuration() {
        let differs = |states: [(u64, u8); 3]| {
            let found = |(index, hash)| Findings {
                digest: Some(Digest {
                    format: 3,
                    index,
                    hash: [hash; 16],
                }),
                ..reach(&[], &[])
            };
            problem(&view(three()), states.map(found), "config_differs")
        };
        assert_eq!(
            differs([(7, 1), (7, 1), (8, 2)]),
            None,
            "n3 is one change ahead"
        );

        let found = differs([(7, 1), (7, 2), (7, 1)]).unwrap();
        assert_eq!(
            found.what,
            "the configuration on n2 differs from that on n1, n3"
        );
        assert!(
            found.action.starts_with("on n2: run 'pulsar stop'"),
            "{found:?}"
        );
        assert!(
            differs([(7, 1), (7, 2), (8, 1)])
                .unwrap()
                .action
                .starts_with("on the node whose")
        );
    }
}
