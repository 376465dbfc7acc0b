//! Which node the leader n1 chooses if paths are broken or lossy, and when it lets that node
//! return.

use super::*;

/// An action that the leader has taken.
#[derive(Debug, PartialEq)]
enum LeaderAction {
    Nothing,
    Declares(Vec<u32>),
    HandsTo(u32),
}

impl Leader {
    /// All nodes have disks, and the leader has led for a while.
    fn with_data(nodes: u32, copies: u32) -> Leader {
        let mut leader = Leader::new(nodes, true);
        leader.paths = (2..=nodes)
            .map(|node| (node, PathReport::default()))
            .collect();
        leader.change(|config| {
            *config = Config {
                epoch: config.epoch.next(),
                ..test_config(nodes, copies, 64)
            }
        });
        assert_eq!(leader.run(4000), LeaderAction::Nothing);
        leader
    }

    fn change(&mut self, change: impl FnOnce(&mut Config)) {
        change(&mut self.config);
        self.step(self.clock, Input::Config(Arc::new(self.config.clone())));
        for layer in LAYERS {
            self.step(
                self.clock,
                Input::Finish {
                    epoch: self.config.epoch,
                    layer,
                },
            )
        }
    }

    fn make_witness(&mut self, node: u32) {
        self.change(|config| {
            config.disks.retain(|_, disk| disk.node != NodeId(node));
            config.mirrors.retain(|_, mirror| {
                mirror
                    .members
                    .iter()
                    .all(|copy| config.disks.contains_key(&copy.disk))
            });
        });
    }

    /// Sets all rates of loss, each with its sender and its receiver.
    fn lose(&mut self, paths: &[(u32, u32, u8)]) {
        let rates = |loss| Rates {
            loss: PacketLoss(loss),
            kb_per_s: 0,
        };
        let of = |node| {
            paths
                .iter()
                .filter(|path| path.0 == node)
                .map(|path| (NodeId(path.1), rates(path.2)))
                .collect()
        };
        self.rates = (2..=self.nodes).map(|node| (node, of(node))).collect();
        self.step(self.clock, Input::Rates(of(1)));
    }

    /// Lets a follower report a broken path.
    fn part(&mut self, node: u32, peer: u32) {
        self.paths.insert(
            node,
            PathReport {
                silent: [NodeId(peer)].into(),
                lost: [(NodeId(peer), Incarnation(1))].into(),
            },
        );
    }

    /// Lets all nodes send heartbeats until the leader acts, for at most so many milliseconds.
    fn run(&mut self, time: u64) -> LeaderAction {
        for now in (self.clock..self.clock + time).step_by(50).skip(1) {
            for node in 2..=self.nodes {
                self.beat(now, node, 5, Some(now));
                let action = self.out.iter().find_map(|output| match output {
                    Output::Propose(Command::NodesDown { nodes }) => Some(LeaderAction::Declares(
                        nodes.iter().map(|n| n.0.0).collect(),
                    )),
                    Output::HandOver(heir) => Some(LeaderAction::HandsTo(heir.0)),
                    _ => None,
                });
                if let Some(action) = action {
                    return action;
                }
            }
            self.step(now, Input::Tick);
        }
        LeaderAction::Nothing
    }

    fn expel(&mut self, node: u32) {
        assert_eq!(self.run(6000), LeaderAction::Declares(vec![node]));
        self.change(|config| {
            _ = config.apply(&Command::NodesDown {
                nodes: vec![(NodeId(node), Incarnation(1))],
            })
        });
    }

    fn keeps_out(&self, node: u32) -> bool {
        self.core.holds_back(&Command::NodeUp {
            node: NodeId(node),
            incarnation: Incarnation(2),
            addr: format!("sim:{node}"),
        })
    }
}

fn after_losing(nodes: u32, copies: u32, paths: &[(u32, u32, u8)]) -> LeaderAction {
    let mut leader = Leader::with_data(nodes, copies);
    leader.lose(paths);
    leader.run(20_000)
}

#[test]
fn the_shared_node_leaves() {
    assert_eq!(
        after_losing(3, 2, &[(1, 2, 40), (3, 2, 40)]),
        LeaderAction::Declares(vec![2])
    );
    assert_eq!(
        after_losing(3, 2, &[(2, 1, 40), (2, 3, 40)]),
        LeaderAction::Declares(vec![2])
    );
    assert_eq!(
        after_losing(3, 2, &[(1, 2, 22), (3, 2, 40)]),
        LeaderAction::Declares(vec![2]),
        "one rate lags behind"
    );
    assert_eq!(
        after_losing(3, 2, &[(2, 1, 40), (3, 1, 40)]),
        LeaderAction::HandsTo(2)
    );
    assert_eq!(
        after_losing(3, 2, &[(2, 3, 40)]),
        LeaderAction::Declares(vec![3]),
        "one of a pair leaves"
    );
}

#[test]
fn no_node_leaves_in_vain() {
    assert_eq!(
        after_losing(3, 2, &[(1, 2, 29), (3, 2, 29), (2, 1, 29)]),
        LeaderAction::Nothing,
        "the loss is not severe"
    );
    assert_eq!(
        after_losing(3, 3, &[(1, 2, 40), (2, 3, 25), (3, 1, 25)]),
        LeaderAction::Nothing,
        "the switch is bad"
    );
    assert_eq!(
        after_losing(3, 1, &[(1, 2, 40), (3, 2, 40)]),
        LeaderAction::Nothing,
        "n2 has the last copy"
    );
}

#[test]
fn a_full_link_excludes_no_node() {
    let action = |from, to| {
        let mut leader = Leader::with_data(3, 2);
        leader.lose(&[(2, 1, 40), (2, 3, 40)]);
        leader
            .rates
            .entry(from)
            .or_default()
            .entry(NodeId(to))
            .or_default()
            .kb_per_s = 1000;
        leader.run(20_000)
    };

    assert_eq!(action(2, 3), LeaderAction::Nothing);
    assert_eq!(
        action(3, 2),
        LeaderAction::Declares(vec![2]),
        "the data flows in the other direction"
    );
}

#[test]
fn an_exclusion_keeps_the_majority() {
    let mut leader = Leader::with_data(3, 3);
    leader.change(|config| {
        _ = config.apply(&Command::NodesDown {
            nodes: vec![(NodeId(3), Incarnation(1))],
        })
    });
    leader.nodes = 2;
    leader.lose(&[(1, 2, 60)]);
    assert_eq!(leader.run(20_000), LeaderAction::Nothing);
}

#[test]
fn an_unrecovered_copy_replaces_none() {
    let mut leader = Leader::with_data(3, 2);
    leader.change(|config| config.nodes.get_mut(&NodeId(3)).unwrap().changed = config.epoch);
    leader.lose(&[(1, 2, 40), (3, 2, 40)]);
    assert_eq!(leader.run(20_000), LeaderAction::Nothing);
}

#[test]
fn a_sick_leader_expels_no_other_node() {
    let mut leader = Leader::with_data(3, 2);
    leader.lose(&[(2, 1, 40), (3, 1, 40)]);
    let actions: Vec<LeaderAction> = (0..300).map(|_| leader.run(250)).collect();
    assert!(
        actions
            .iter()
            .all(|action| matches!(action, LeaderAction::Nothing | LeaderAction::HandsTo(2))),
        "{actions:?}"
    );

    let attempts = actions
        .windows(2)
        .filter(|pair| matches!(pair, [LeaderAction::Nothing, LeaderAction::HandsTo(_)]))
        .count();
    assert!(
        (1..4).contains(&attempts),
        "a failed hand-over pauses, and begins again: {attempts}"
    );
}

#[test]
fn loss_decides_about_a_broken_pair() {
    let mut leader = Leader::with_data(3, 2);
    leader.lose(&[(3, 1, 25)]);
    leader.part(2, 1);
    assert_eq!(leader.run(1000), LeaderAction::HandsTo(3));
}

#[test]
fn each_return_waits_longer_without_loss() {
    let mut leader = Leader::with_data(3, 2);
    let members = leader.config.clone();
    for wait in [6000, 12_000, 24_000] {
        leader.lose(&[(1, 2, 40), (3, 2, 40)]);
        leader.expel(2);
        assert!(leader.keeps_out(2), "from the first moment");
        leader.lose(&[(1, 2, 21)]);
        assert!(leader.run(30_000) == LeaderAction::Nothing && leader.keeps_out(2));

        leader.lose(&[(1, 2, 15), (3, 2, 15)]);
        assert!(
            leader.run(wait - 500) == LeaderAction::Nothing && leader.keeps_out(2),
            "{wait}"
        );
        assert!(
            leader.run(1000) == LeaderAction::Nothing && !leader.keeps_out(2),
            "{wait}"
        );

        leader.change(|config| {
            *config = Config {
                epoch: config.epoch.next(),
                ..members.clone()
            }
        });
    }
}

/// An earlier leader has excluded n2.
#[test]
fn only_sick_and_spare_nodes_stay_outside() {
    let keeps_out = |copies, paths: &[(u32, u32, u8)]| {
        let mut leader = Leader::with_data(3, copies);
        leader.change(|config| {
            _ = config.apply(&Command::NodesDown {
                nodes: vec![(NodeId(2), Incarnation(1))],
            })
        });
        leader.lose(paths);
        assert_eq!(leader.run(5000), LeaderAction::Nothing);
        leader.keeps_out(2)
    };
    assert!(keeps_out(2, &[(1, 2, 40), (3, 2, 40)]));
    assert!(
        !keeps_out(1, &[(1, 2, 40), (3, 2, 40)]),
        "n2 has the last copy"
    );
    assert!(
        !keeps_out(2, &[(1, 3, 40), (2, 3, 40)]),
        "n3 is the sick node"
    );
}

#[test]
fn a_witness_leaves_before_a_data_node() {
    let mut leader = Leader::with_data(3, 2);
    leader.make_witness(1);
    leader.step(leader.clock, Input::Role(Role::Mounts, true));
    leader.roles.insert(2, VecSet::new());
    leader.part(2, 1);
    assert_eq!(leader.run(1000), LeaderAction::HandsTo(3));

    leader.step(leader.clock, Input::Raft(status(4, 2, 1, true, 3)));
    leader.step(leader.clock, Input::Raft(status(5, 1, 1, true, 3)));
    assert_eq!(
        leader.run(1000),
        LeaderAction::HandsTo(3),
        "also if it has just won an election"
    );
}

#[test]
fn mounts_and_services_outweigh_the_leadership() {
    let action = |own: &[Role], other: Option<&[Role]>| {
        let mut leader = Leader::with_data(3, 2);
        for role in own {
            leader.step(leader.clock, Input::Role(*role, true));
        }
        leader
            .roles
            .extend(other.map(|roles| (2, roles.iter().copied().collect())));
        leader.part(2, 1);
        leader.run(5000)
    };
    assert_eq!(
        action(&[Role::Services], Some(&[Role::Mounts])),
        LeaderAction::HandsTo(3)
    );
    assert_eq!(
        action(&[Role::Mounts], Some(&[Role::Mounts, Role::Services])),
        LeaderAction::HandsTo(3)
    );
    assert_eq!(
        action(&[Role::Mounts], Some(&[Role::Mounts])),
        LeaderAction::Declares(vec![2])
    );
    assert_eq!(
        action(&[], None),
        LeaderAction::Declares(vec![2]),
        "unknown roles decide nothing"
    );
}

#[test]
fn a_witness_passes_the_leadership_on() {
    let mut leader = Leader::with_data(3, 2);
    assert_eq!(leader.run(20_000), LeaderAction::Nothing);
    leader.make_witness(1);
    leader.lose(&[(2, 3, 25)]);
    assert_eq!(
        leader.run(20_000),
        LeaderAction::Nothing,
        "the cluster is not at rest"
    );

    leader.lose(&[]);
    assert_eq!(
        [leader.run(11_000), leader.run(9000)],
        [LeaderAction::HandsTo(2), LeaderAction::Nothing]
    );
}
