//! Tests of the membership core alone: which leases a leader grants, and which nodes it declares
//! dead.

mod past;
mod paths;

use super::*;
use crate::raft::Quorum;
use cluster::FsId;
use cluster::config::{Applied, Level, PoolCommand};
use cluster::gauge::PacketLoss;
use cluster::testing::test_config;
use std::collections::BTreeMap;

fn ms(ms: u64) -> Instant {
    Instant(1_000_000_000_000) + Duration::from_millis(ms)
}

fn config(nodes: u32) -> Config {
    let mut config = Config::default();
    config.apply(&Command::Init {
        cluster: [1; 16],
        name: "c".into(),
    });
    for n in 1..=nodes {
        config.apply(&Command::NodeJoin {
            name: format!("n{n}"),
            addr: format!("h{n}:1"),
        });
        config.apply(&Command::NodeUp {
            node: NodeId(n),
            incarnation: Incarnation(1),
            addr: format!("h{n}:1"),
        });
        config.apply(&Command::SetVoter {
            node: NodeId(n),
            voter: true,
        });
    }

    config.apply(&Command::Recovered {
        epoch: config.epoch,
    });
    config.raise_to(cluster::config::Level::OWN);
    config
}

fn status(term: u64, leader: u32, me: u32, ready: bool, nodes: u32) -> RaftStatus {
    let voters = Quorum {
        nodes: (1..=nodes).map(NodeId).collect(),
        lost: 0,
    };
    let leading = leader == me;
    RaftStatus {
        term,
        leader: Some(NodeId(leader)),
        leading,
        ready: leading && ready,
        quorums: vec![voters],
    }
}

/// Node 1 as the leader of term 5 among `nodes`, elected at 0 ms.
struct Leader {
    core: Membership,
    out: Vec<Output>,
    config: Config,
    nodes: u32,
    clock: u64,
    /// The reports in the heartbeats of some nodes.
    paths: BTreeMap<u32, PathReport>,
    rates: BTreeMap<u32, VecMap<NodeId, Rates>>,
    roles: BTreeMap<u32, VecSet<Role>>,
}

impl Leader {
    fn new(nodes: u32, ready: bool) -> Leader {
        let config = config(nodes);
        let core = Membership::new(
            NodeId(1),
            Incarnation(1),
            None,
            Arc::new(config.clone()),
            Timing::default(),
        );
        let (paths, rates, roles) = Default::default();
        let mut leader = Leader {
            core,
            out: Vec::new(),
            config,
            nodes,
            clock: 0,
            paths,
            rates,
            roles,
        };

        leader.step(0, Input::Tick);
        leader.step(0, Input::Config(Arc::new(leader.config.clone())));
        leader.step(0, Input::Raft(status(5, 1, 1, ready, nodes)));
        leader
    }

    fn step(&mut self, at: u64, input: Input) {
        // Add the ticks that the shell would send meanwhile.
        while self.clock + 50 < at {
            self.clock += 50;
            self.core.step(ms(self.clock), Input::Tick, &mut self.out);
            self.core.check_invariants(ms(self.clock));
        }
        self.clock = at;
        self.core.step(ms(at), input, &mut self.out);
        self.core.check_invariants(ms(at));
    }

    /// Sends the leader a heartbeat from a node that returns the time stamp `stamp`. Returns the
    /// granted lease. Each node has a clock of its own.
    fn beat(&mut self, at: u64, from: u32, term: u64, stamp: Option<u64>) -> Duration {
        let sent = Instant(u64::from(from) * 1_000_000_007);
        let epoch = self.config.epoch;
        let layer = Layer::Fs;
        let stamp = stamp.map(ms);
        let unbound = Duration::ZERO;
        let paths = self.paths.get(&from).cloned();
        let rates = self.rates.get(&from).cloned().unwrap_or_default();
        let roles = self.roles.get(&from).cloned();
        let heartbeat = Heartbeat {
            incarnation: Incarnation(1),
            term,
            sent,
            stamp,
            unbound,
            epoch,
            layer,
            gone: Vec::new(),
            paths,
            rates,
            roles,
        };

        self.out.clear();
        self.step(
            at,
            Input::Message {
                from: NodeId(from),
                wire: Wire::Heartbeat(heartbeat),
            },
        );

        let grant = self.out.iter().find_map(|o| match o {
            Output::Send(to, Wire::Grant(grant)) if *to == NodeId(from) => Some(grant.clone()),
            _ => None,
        });
        let grant = grant.expect("every heartbeat is answered");
        assert_eq!((grant.sent, grant.stamp, grant.term), (sent, ms(at), 5));
        grant.lease
    }

    fn declared(&mut self, until: u64) -> Vec<(u64, Vec<u32>)> {
        let mut declared = Vec::new();
        while self.clock < until {
            self.out.clear();
            self.step(self.clock + 50, Input::Tick);
            for output in &self.out {
                if let Output::Propose(Command::NodesDown { nodes }) = output {
                    declared.push((self.clock, nodes.iter().map(|(n, _)| n.0).collect()));
                }
            }
        }
        declared
    }
}

#[test]
fn leases_end_without_a_majority() {
    let mut leader = Leader::new(5, true);
    assert_eq!(
        leader.beat(100, 2, 5, None),
        Duration::ZERO,
        "no majority yet"
    );
    assert_eq!(leader.beat(120, 3, 5, None), Duration::ZERO);
    assert_eq!(
        leader.beat(150, 2, 5, Some(100)),
        Duration::ZERO,
        "two of five"
    );

    // At 160 the leader has its own support, the stamp of 120 from n3, and the stamp of 100 from
    // n2. So a majority supported it at 100.
    assert_eq!(
        leader.beat(160, 3, 5, Some(120)),
        Duration::from_millis(2000 - 60)
    );

    // Only n2 continues. The last support of a majority stays at 120.
    assert_eq!(
        leader.beat(1000, 2, 5, Some(900)),
        Duration::from_millis(2000 - 880)
    );
    assert_eq!(leader.beat(2500, 2, 5, Some(2400)), Duration::ZERO);
    assert!(
        leader.core.lease_until() <= ms(120 + 2000),
        "nor does its own lease last longer"
    );

    // A node that takes part in a later term does not support the leader of this one.
    assert_eq!(leader.beat(2600, 4, 6, Some(2600)), Duration::ZERO);
    assert_eq!(leader.beat(2600, 5, 6, Some(2600)), Duration::ZERO);
    assert_eq!(leader.beat(2650, 2, 5, Some(2640)), Duration::ZERO);

    // A time stamp from the future does not come from this leader.
    assert_eq!(leader.beat(2700, 3, 5, Some(99_999)), Duration::ZERO);
}

#[test]
fn an_uninformed_leader_grants_nothing() {
    let mut leader = Leader::new(3, false);
    leader.beat(100, 2, 5, None);
    leader.beat(110, 3, 5, None);
    assert_eq!(leader.beat(200, 2, 5, Some(100)), Duration::ZERO);
    assert_eq!(leader.beat(210, 3, 5, Some(110)), Duration::ZERO);
    assert_eq!(leader.core.lease_until(), Instant(0));
    assert_eq!(
        leader.declared(8000),
        [],
        "nor does it declare anybody dead"
    );
    leader.step(8100, Input::Raft(status(5, 1, 1, true, 3)));
    assert!(leader.beat(8200, 2, 5, Some(8150)) > Duration::from_secs(1));
}

#[test]
fn silent_nodes_die_after_leases_expire() {
    let mut leader = Leader::new(3, true);
    leader.beat(50, 2, 5, None);
    leader.beat(60, 3, 5, None);
    let mut at = 200;
    while at < 3000 {
        leader.beat(at, 2, 5, Some(at - 10));
        leader.beat(at + 10, 3, 5, Some(at));
        at += 200;
    }

    let last = leader.clock;
    // n2 continues, and n3 falls silent.
    let mut declared = Vec::new();
    while declared.is_empty() && leader.clock < last + 5000 {
        declared = leader.declared(leader.clock + 150);
        let now = leader.clock;
        leader.beat(now + 1, 2, 5, Some(now));
    }

    let (when, who) = declared.remove(0);
    assert_eq!(who, [3]);
    assert!((last + 3000..last + 3100).contains(&when), "{when}");

    // From now on n3 gets no lease, whatever it sends.
    assert_eq!(
        leader.beat(leader.clock + 1, 3, 5, Some(leader.clock)),
        Duration::ZERO
    );

    // The leader repeats the declaration until the members agree on it.
    let again = leader.declared(leader.clock + 700);
    assert_eq!(again.len(), 1);
    let mut config = leader.config.clone();
    config.apply(&Command::NodesDown {
        nodes: vec![(NodeId(3), Incarnation(1))],
    });
    leader.config = config.clone();
    leader.step(leader.clock + 1, Input::Config(Arc::new(config)));

    let now = leader.clock;
    leader.beat(now + 1, 2, 5, Some(now));
    assert_eq!(leader.declared(leader.clock + 1000), []);
}

#[test]
fn a_new_leader_awaits_old_leases() {
    let mut leader = Leader::new(3, true);
    leader.beat(50, 2, 5, None);
    let mut declared = Vec::new();
    while declared.is_empty() && leader.clock < 8000 {
        let now = leader.clock;
        leader.beat(now + 1, 2, 5, Some(now));
        declared = leader.declared(now + 150);
    }
    // n3 never sent a heartbeat.
    assert_eq!(declared[0].1, [3]);
    assert!((2500..2700).contains(&declared[0].0), "{declared:?}");
}

/// Returns when n1 declares n2 dead. n1 and n3 followed n2 until 1000 ms, and n1 was elected at
/// 2500 ms.
fn after_silence(voters_change: bool, unbound: u64) -> u64 {
    let mut leader = Leader::new(3, true);
    leader.core.step(
        ms(1),
        Input::Raft(status(6, 2, 1, false, 3)),
        &mut leader.out,
    );

    let epoch = leader.config.epoch;
    let lease = Duration::from_secs(2);
    let incarnation = Incarnation(1);
    let sent = ms(1);
    let stamp = Instant(7);
    let grant = Wire::Grant(Grant {
        term: 6,
        incarnation,
        sent,
        lease,
        stamp,
        epoch,
        recovered: Layer::Fs,
        lossy: Vec::new(),
    });

    leader.step(
        1000,
        Input::Message {
            from: NodeId(2),
            wire: grant,
        },
    );
    if voters_change {
        leader.step(2400, Input::Raft(status(6, 2, 1, false, 2)));
    }

    leader.step(2500, Input::Raft(status(7, 1, 1, true, 3)));
    loop {
        let now = leader.clock + 40;
        let heartbeat = Heartbeat {
            incarnation,
            term: 7,
            sent: ms(now),
            stamp: Some(ms(now - 1)),
            unbound: Duration::from_millis(unbound + now - 2500),
            epoch,
            layer: Layer::Fs,
            gone: Vec::new(),
            paths: None,
            rates: VecMap::new(),
            roles: None,
        };

        leader.out.clear();
        leader.step(
            now,
            Input::Message {
                from: NodeId(3),
                wire: Wire::Heartbeat(heartbeat),
            },
        );

        let down = Command::NodesDown {
            nodes: vec![(NodeId(2), incarnation)],
        };
        if leader.out.contains(&Output::Propose(down)) {
            return now;
        }
    }
}

#[test]
fn leases_of_silent_leaders_end_early() {
    let declared = |voters_change, unbound| after_silence(voters_change, unbound) / 100;
    assert_eq!(
        declared(false, 1500),
        40,
        "the others have had 1500 ms to find their new leader"
    );
    assert_eq!(
        declared(false, 200),
        48,
        "n3 supported the old leader until 2300 ms"
    );
    assert_eq!(declared(false, 0), 50, "n3 does not know");
    assert_eq!(declared(true, 1500), 50, "the set of voters has changed");
}

#[test]
fn a_paused_leader_declares_nobody_dead() {
    let mut leader = Leader::new(3, true);
    leader.beat(50, 2, 5, None);
    leader.beat(60, 3, 5, None);
    leader.beat(100, 2, 5, Some(50));
    leader.beat(110, 3, 5, Some(60));

    // There are no ticks for 20 s. Messages that arrive meanwhile wait in the sockets.
    leader.clock = 20_000;
    leader.out.clear();
    leader.core.step(ms(20_000), Input::Tick, &mut leader.out);
    assert!(
        !leader
            .out
            .iter()
            .any(|o| matches!(o, Output::Propose(Command::NodesDown { .. })))
    );

    leader.beat(20_010, 2, 5, Some(110));
    leader.beat(20_020, 3, 5, Some(110));
    leader.beat(20_030, 2, 5, Some(20_010));
    assert_eq!(leader.declared(20_300), []);
}

#[test]
fn only_exited_incarnations_are_declared_dead() {
    let mut leader = Leader::new(4, true);
    for at in [50, 150] {
        for n in 2..=4 {
            leader.beat(at + u64::from(n), n, 5, Some(at));
        }
    }

    leader.out.clear();
    leader.step(
        300,
        Input::ProcessGone {
            node: NodeId(3),
            upto: Incarnation(1),
        },
    );

    let down = Command::NodesDown {
        nodes: vec![(NodeId(3), Incarnation(1))],
    };
    assert!(
        leader.out.contains(&Output::Propose(down)),
        "{:?}",
        leader.out
    );
    assert_eq!(leader.beat(310, 3, 5, Some(300)), Duration::ZERO);

    // The end of an old incarnation does not affect the current one.
    leader.out.clear();
    leader.step(
        320,
        Input::ProcessGone {
            node: NodeId(2),
            upto: Incarnation(0),
        },
    );
    assert!(leader.out.is_empty(), "{:?}", leader.out);
    assert!(leader.beat(330, 2, 5, Some(320)) > Duration::from_secs(1));
}

#[test]
fn a_follower_validates_its_grants() {
    let config = Arc::new(config(3));
    let mut core = Membership::new(
        NodeId(2),
        Incarnation(1),
        None,
        Arc::clone(&config),
        Timing::default(),
    );
    let mut out = Vec::new();
    core.step(ms(0), Input::Config(Arc::clone(&config)), &mut out);
    core.step(ms(0), Input::Raft(status(5, 1, 2, false, 3)), &mut out);

    let sent: Vec<_> = out
        .iter()
        .filter(|o| matches!(o, Output::Send(NodeId(1), Wire::Heartbeat(_))))
        .collect();
    assert_eq!(sent.len(), 1, "at once, when it learns of a leader");

    let grant = |sent: u64, lease: u64, incarnation: u64| {
        Wire::Grant(Grant {
            term: 5,
            incarnation: Incarnation(incarnation),
            sent: ms(sent),
            lease: Duration::from_millis(lease),
            stamp: Instant(77),
            epoch: config.epoch,
            recovered: Layer::Mirror,
            lossy: Vec::new(),
        })
    };

    let mut give = |core: &mut Membership, at: u64, wire: Wire| {
        core.step(
            ms(at),
            Input::Message {
                from: NodeId(1),
                wire,
            },
            &mut out,
        );
        core.check_invariants(ms(at));
        core.lease_until()
    };

    assert_eq!(give(&mut core, 10, grant(0, 1800, 1)), ms(1800));
    assert_eq!(core.recovered(), Layer::Mirror);
    assert_eq!(
        give(&mut core, 20, grant(0, 0, 1)),
        ms(1800),
        "a lease is never shortened"
    );
    assert_eq!(
        give(&mut core, 30, grant(20, 1900, 2)),
        ms(1800),
        "a grant for another incarnation"
    );
    assert_eq!(
        give(&mut core, 30, grant(500, 1900, 1)),
        ms(1800),
        "a heartbeat that was never sent"
    );
    assert_eq!(
        give(&mut core, 40, grant(30, 99_000, 1)),
        ms(2030),
        "capped at the lease duration"
    );

    let mut dead = Config::clone(&config);
    dead.apply(&Command::NodesDown {
        nodes: vec![(NodeId(2), Incarnation(1))],
    });

    let mut out = Vec::new();
    core.step(ms(50), Input::Config(Arc::new(dead)), &mut out);
    assert_eq!(core.lease_until(), Instant(0));
    assert!(
        out.contains(&Output::NewIncarnation(Incarnation(1))),
        "{out:?}"
    );

    core.step(ms(60), Input::Incarnation(Incarnation(2)), &mut out);
    out.clear();
    core.step(ms(61), Input::Tick, &mut out);
    let up = Command::NodeUp {
        node: NodeId(2),
        incarnation: Incarnation(2),
        addr: "h2:1".into(),
    };
    assert!(out.contains(&Output::Propose(up)), "{out:?}");
}

#[test]
fn copies_that_block_writes_are_dropped() {
    let mut leader = Leader::new(2, true);
    let mut config = leader.config.clone();
    for n in 1..=2 {
        config.apply(&Command::DiskAdd {
            node: NodeId(n),
            uuid: [n as u8; 16],
            blocks: 1 << 20,
        });
    }

    config.apply(&Command::FsCreate {
        name: "fs".into(),
        uuid: [1; 16],
        copies: 2,
        blocks: None,
    });

    let nodes = vec![(NodeId(1), Incarnation(1)), (NodeId(2), Incarnation(1))];
    config.apply(&Command::NodesDown { nodes });

    // Only n1 comes back. It is the only voter here, so it can lead.
    config.apply(&Command::NodeUp {
        node: NodeId(1),
        incarnation: Incarnation(2),
        addr: "h1:1".into(),
    });
    leader.config = config.clone();
    leader.core = Membership::new(
        NodeId(1),
        Incarnation(2),
        None,
        Arc::new(config.clone()),
        Timing::default(),
    );
    leader.step(1, Input::Tick);
    leader.step(2, Input::Config(Arc::new(config)));
    leader.step(3, Input::Raft(status(5, 1, 1, true, 1)));
    leader.nodes = 1;

    let declared = leader.declared(14_000);
    assert!((10_000..11_000).contains(&declared[0].0), "{declared:?}");
    assert_eq!(declared[0].1, [2]);
}

#[test]
fn voter_count_is_one_three_or_five() {
    let with_copies = |nodes: u32,
                       voters: &[u32],
                       leaving: &[u32],
                       down: &[u32],
                       has_copies: bool|
     -> Vec<(u32, bool)> {
        let mut config = test_config(nodes, 1, 1);
        if !has_copies {
            config.mirrors.clear();
        }
        for (id, n) in &mut config.nodes {
            (n.voter, n.leaving) = (voters.contains(&id.0), leaving.contains(&id.0));
            n.up &= !down.contains(&id.0);
        }

        let commands = voters_wanted(&config, NodeId(1))
            .into_iter()
            .map(|c| match c {
                Command::SetVoter { node, voter } => (node.0, voter),
                other => panic!("{other:?}"),
            });
        commands.collect()
    };

    let wanted = |nodes, voters, leaving, down| with_copies(nodes, voters, leaving, down, false);
    assert_eq!(wanted(2, &[1], &[], &[]), []);
    assert_eq!(wanted(3, &[1], &[], &[]), [(2, true), (3, true)]);
    assert_eq!(wanted(4, &[1, 2, 3], &[], &[2]), []);
    assert_eq!(wanted(6, &[1, 2, 4], &[], &[]), [(3, true), (5, true)]);

    // One of three voters was removed, or one of five.
    assert_eq!(wanted(2, &[1, 2], &[], &[]), [(2, false)]);
    assert_eq!(wanted(4, &[1, 2, 3, 4], &[], &[3]), [(3, false)]);

    // The other nodes become voters before a leaving one stops voting.
    assert_eq!(wanted(2, &[1], &[1], &[]), [(2, true)]);
    assert_eq!(wanted(2, &[1, 2], &[1], &[]), [(1, false)]);
    assert_eq!(wanted(3, &[1, 2, 3], &[2], &[]), [(2, false), (3, false)]);

    // If the leader leaves, it first hands over. Its successor keeps its own vote.
    assert_eq!(wanted(3, &[1, 2, 3], &[1], &[]), [(1, false)]);
    assert_eq!(wanted(3, &[2, 3], &[1], &[]), []);
    assert_eq!(
        with_copies(3, &[1, 2, 3], &[1], &[], true),
        [],
        "the node's copies are still moving"
    );
    assert!(
        [Timing::default(), Timing::quick(), Timing::patient()]
            .iter()
            .all(|t| t.check().is_ok())
    );
    assert!(
        Timing {
            dead: Duration::from_secs(2),
            ..Timing::default()
        }
        .check()
        .is_err()
    );
}

#[test]
fn the_check_refuses_timings_that_overflow() {
    assert!(
        Timing {
            lease: Duration::MAX,
            ..Timing::default()
        }
        .check()
        .is_err()
    );
    assert!(
        Timing {
            heartbeat: Duration::MAX / 2,
            dead: Duration::MAX,
            ..Timing::default()
        }
        .check()
        .is_err()
    );
}

#[test]
fn nothing_begins_an_epoch_below_the_floor() {
    let mut leader = Leader::new(3, true);
    let at_floor = Arc::new(leader.config.clone());
    leader.config.level = Level::default();
    leader.step(0, Input::Config(Arc::new(leader.config.clone())));
    leader.step(0, Input::Incarnation(Incarnation(2)));

    let proposals = |leader: &Leader| {
        let is_proposal = |output: &&Output| matches!(output, Output::Propose(_));
        Vec::from_iter(leader.out.iter().filter(is_proposal).cloned())
    };
    for at in (100..10_000).step_by(100) {
        leader.beat(at, 2, 5, Some(at));
        assert_eq!(proposals(&leader), []);
    }
    let up = Command::NodeUp {
        node: NodeId(1),
        incarnation: Incarnation(2),
        addr: "h1:1".into(),
    };
    assert!(leader.core.holds_back(&up));

    leader.step(10_000, Input::Config(at_floor));
    assert_eq!(proposals(&leader), [Output::Propose(up)]);
}

/// Only n2 notices the fault, so n3 asks to return at once.
#[test]
fn an_excluded_node_awaits_all_members() {
    let mut leader = Leader::new(3, true);
    let lost = PathReport {
        silent: [NodeId(3)].into(),
        lost: [(NodeId(3), Incarnation(1))].into(),
    };
    leader.paths = [(2, PathReport::default()), (3, PathReport::default())].into();

    let mut granted = 0;
    let mut declared = Vec::new();
    while declared.is_empty() && leader.clock < 5000 {
        let now = leader.clock;
        if now >= 1000 {
            leader.paths.insert(2, lost.clone());
        }
        leader.beat(now, 2, 5, Some(now));
        if !leader.beat(now, 3, 5, Some(now)).is_zero() {
            granted = now;
        }
        declared = leader.declared(now + 100);
    }

    assert!(
        granted >= 900 && declared[0].0 > granted + 2000 && declared[0].1 == [3],
        "{granted} {declared:?}"
    );

    leader.config.apply(&Command::NodesDown {
        nodes: vec![(NodeId(3), Incarnation(1))],
    });
    leader.step(leader.clock, Input::Config(Arc::new(leader.config.clone())));

    let up = |addr: &str| Command::NodeUp {
        node: NodeId(3),
        incarnation: Incarnation(2),
        addr: addr.into(),
    };
    for (report, waits) in [(lost, true), (PathReport::default(), false)] {
        leader.paths.insert(2, report);
        leader.beat(leader.clock, 2, 5, Some(leader.clock));
        leader.declared(leader.clock + 400);
        assert_eq!(
            (
                leader.core.holds_back(&up("h3:1")),
                leader.core.holds_back(&up("moved:1"))
            ),
            (waits, false)
        );
    }
}

#[test]
fn no_rack_has_most_voters() {
    let run = |config: &mut Config, command| assert_eq!(config.apply(&command), Applied::Ok);
    for (layout, voters) in [
        ("aabc", 3),
        ("aabbc", 5),
        ("aaabc", 3),
        ("aaabbbc", 5),
        ("aaaaabc", 3),
    ] {
        let mut config = test_config(layout.len() as u32, 2, 1024);
        config.level = Level::OWN;
        for (id, node) in &mut config.nodes {
            node.voter = *id == NodeId(1);
        }

        for (node, rack) in (1..).zip(layout.chars()) {
            run(
                &mut config,
                Command::Pool(PoolCommand::Label(
                    NodeId(node),
                    "rack".into(),
                    Some(rack.into()),
                )),
            );
        }

        let elect = |config: &mut Config| {
            for _ in 0..10 {
                for command in voters_wanted(config, NodeId(1)) {
                    run(config, command);
                }
            }
            assert_eq!(voters_wanted(config, NodeId(1)), []);
        };
        elect(&mut config);
        run(
            &mut config,
            Command::Pool(PoolCommand::SetSpread(FsId(1), Some("rack".into()))),
        );
        elect(&mut config);

        let voter_count: Vec<char> = layout
            .chars()
            .zip(config.nodes.values())
            .filter(|(_, node)| node.voter)
            .map(|(rack, _)| rack)
            .collect();
        assert_eq!(voter_count.len(), voters, "{layout}");
        assert!(
            voter_count.iter().all(|rack| voter_count
                .iter()
                .filter(|other| *other == rack)
                .count()
                <= voters / 2),
            "{layout}: {voter_count:?}"
        );
    }
}
