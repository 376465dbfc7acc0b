//! Cores of several nodes joined by a perfect network: elections, crashes, slow disks, snapshots.

mod cold_start;
mod encoding;
mod past;
mod waiting;

use super::*;
use cluster::config::Command;
use std::collections::{BTreeMap, BTreeSet};

/// Batches of each node that are not yet durable.
type Unsaved = BTreeMap<u32, VecDeque<Batch>>;

struct Net {
    /// Delays the saving of batches at random.
    slow: Option<Prng>,
    unsaved: Unsaved,
    cores: BTreeMap<u32, RaftCore>,
    stores: BTreeMap<u32, Saved>,
    cut: BTreeSet<u32>,
    queue: VecDeque<(u32, NodeId, RaftWire)>,
    answers: Vec<(u32, u64, Applied)>,
}

const TIMING: RaftTiming = RaftTiming {
    election_ticks: 10,
    heartbeat_ticks: 2,
};

fn first_config() -> Config {
    let mut config = config_at_first_level();
    config.raise_to(cluster::config::Level::OWN);
    config
}

fn config_at_first_level() -> Config {
    let mut config = Config::default();
    config.apply(&Command::Init {
        cluster: [1; 16],
        name: "c".into(),
    });
    config.apply(&Command::NodeJoin {
        name: "n1".into(),
        addr: "h1:1".into(),
    });
    config.apply(&Command::SetVoter {
        node: NodeId(1),
        voter: true,
    });
    config
}

impl Net {
    fn new() -> Net {
        Net::with(first_config())
    }

    fn with(config: Config) -> Net {
        let mut saved = Saved::default();
        saved.apply(bootstrap(config, NodeId(1)));
        let stores = BTreeMap::from([(1, saved)]);
        let mut net = Net {
            slow: None,
            unsaved: Unsaved::new(),
            cores: BTreeMap::new(),
            stores,
            cut: BTreeSet::new(),
            queue: VecDeque::new(),
            answers: Vec::new(),
        };
        net.start(1);
        net
    }

    /// Starts or restarts a node. Batches that were not durable are lost.
    fn start(&mut self, id: u32) {
        self.unsaved.remove(&id);
        let saved = self.stores.entry(id).or_default();
        self.cores
            .insert(id, RaftCore::new(NodeId(id), saved, TIMING, 5).unwrap());
        self.work(id);
    }

    fn work(&mut self, id: u32) {
        loop {
            let core = self.cores.get_mut(&id).unwrap();
            let unsaved = self.unsaved.entry(id).or_default();
            while let Some(work) = core.poll() {
                self.queue
                    .extend(work.send.into_iter().map(|(to, wire)| (id, to, wire)));
                unsaved.extend(work.save);
                self.answers.extend(
                    work.answers
                        .into_iter()
                        .map(|(_, _, number, applied)| (id, number, applied)),
                );
                core.check_invariants();
            }

            if self.slow.as_mut().is_some_and(|rng| !rng.one_in(3)) {
                return;
            }
            let Some(batch) = unsaved.pop_front() else {
                return;
            };

            self.stores.get_mut(&id).unwrap().apply(batch);
            core.saved();
        }
    }

    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            let ids: Vec<u32> = self.cores.keys().copied().collect();
            for id in ids {
                let core = self.cores.get_mut(&id).unwrap();
                core.tick();
                core.reconcile();
                self.work(id);
            }

            while let Some((from, to, wire)) = self.queue.pop_front() {
                if self.cut.contains(&from)
                    || self.cut.contains(&to.0)
                    || !self.cores.contains_key(&to.0)
                {
                    continue;
                }
                let core = self.cores.get_mut(&to.0).unwrap();
                match wire {
                    RaftWire::Raft(bytes) => core.step(NodeId(from), &bytes),
                    RaftWire::Compare(comparison) => core.compare(NodeId(from), comparison),
                    _ => continue,
                }
                self.work(to.0);
            }
        }
    }

    fn leader(&self) -> Option<u32> {
        let mut leaders: Vec<_> = self
            .cores
            .iter()
            .filter(|(id, c)| c.status().leading && !self.cut.contains(id))
            .collect();
        leaders.sort_by_key(|(_, c)| c.status().term);
        leaders.last().map(|(id, _)| **id)
    }

    fn propose(&mut self, number: u64, command: Command) {
        let leader = self.leader().unwrap();
        let request = Request {
            origin: NodeId(1),
            life: Incarnation(1),
            number,
            done: 0,
            command,
        };
        assert!(self.cores.get_mut(&leader).unwrap().propose(&request));
        self.work(leader);
        self.run(5);
    }

    /// A node loses its saved state and restarts.
    fn forget(&mut self, id: u32, memory: u32) {
        self.stores.insert(
            id,
            Saved {
                memory,
                ..Saved::default()
            },
        );
        self.start(id);
    }

    /// Nodes that lost their Raft state ask the leader, if there is one, to let them back in.
    fn reintroduce(&mut self, number: u64) {
        let commands: Vec<Command> = self
            .cores
            .values()
            .filter_map(RaftCore::reintroduction)
            .collect();
        for (command, number) in commands.into_iter().zip(number..) {
            if self.leader().is_some() {
                self.propose(number, command);
            }
        }
    }

    fn grow(&mut self) {
        self.run(30);
        for n in 2..=3u32 {
            self.propose(
                u64::from(n),
                Command::NodeJoin {
                    name: format!("n{n}"),
                    addr: format!("h{n}:1"),
                },
            );
            self.start(n);
        }

        self.run(10);
        for n in 2..=3 {
            self.propose(
                10 + u64::from(n),
                Command::SetVoter {
                    node: NodeId(n),
                    voter: true,
                },
            );
        }

        self.run(20);
    }
}

fn quorum(nodes: &[u32]) -> Quorum {
    Quorum {
        nodes: nodes.iter().copied().map(NodeId).collect(),
        lost: 0,
    }
}

#[test]
fn nodes_without_raft_state_never_vote() {
    let mut net = Net::new();
    net.grow();
    let leader = net.leader().unwrap();
    let others: Vec<u32> = (1..=3).filter(|n| *n != leader).collect();
    let behind = others[0];
    let forgets = others[1];
    net.cut.insert(behind);

    // Only the leader and the node that will lose its state have this entry.
    net.propose(
        40,
        Command::NodeJoin {
            name: "new".into(),
            addr: "new:1".into(),
        },
    );
    net.forget(forgets, 7);
    net.cut = BTreeSet::from([leader]);
    net.run(100);
    assert_eq!(
        net.leader(),
        None,
        "two nodes without the entry elected a leader"
    );

    net.cut.clear();
    net.run(60);
    assert!(
        net.cores[&forgets].machine().config.nodes.is_empty(),
        "the leader still addresses the lost Raft state"
    );

    net.reintroduce(41);
    net.run(60);
    assert_eq!(
        net.cores[&net.leader().unwrap()].status().quorums,
        [quorum(&[1, 2, 3])]
    );
    assert_eq!(net.cores[&forgets].reintroduction(), None);
    assert!(
        net.cores
            .values()
            .all(|core| core.machine().config.nodes.len() == 4)
    );

    // The node votes again: without its vote the others could not elect a leader.
    net.cut.insert(net.leader().unwrap());
    net.run(100);
    assert!(net.leader().is_some());
}

#[test]
fn lost_voters_count_towards_quorum_size() {
    let config = |memory| {
        let mut config = first_config();
        config.apply(&Command::NodeJoin {
            name: "n2".into(),
            addr: "h2:1".into(),
        });
        config.apply(&Command::NodeJoin {
            name: "n3".into(),
            addr: "h3:1".into(),
        });
        config.apply(&Command::MemoryLost {
            node: NodeId(3),
            memory,
        });
        config
    };

    let quorum = Quorum::of(&[1, 2, 3], &config(7));
    let speak = |nodes: &'static [u32]| move |node: NodeId| nodes.contains(&node.0).then_some(());
    assert_eq!(
        quorum.majority(speak(&[1, 3])),
        None,
        "the new Raft state has promised nothing"
    );
    assert_eq!(quorum.majority(speak(&[1, 2])), Some(()));
    assert_eq!(
        Quorum::of(&[1, 2, 3], &config(0)).majority(speak(&[1, 3])),
        Some(())
    );
}

#[test]
fn one_node_restarts_with_its_state() {
    let mut net = Net::new();
    net.run(30);
    assert_eq!(net.leader(), Some(1));
    net.propose(
        1,
        Command::NodeJoin {
            name: "n2".into(),
            addr: "h2:1".into(),
        },
    );
    assert_eq!(net.answers, [(1, 1, Applied::Node(NodeId(2)))]);

    let before = net.cores[&1].machine().clone();
    net.start(1);
    net.run(30);

    // The new term adds an entry to the lineage.
    let mut after = net.cores[&1].machine().clone();
    after.lineage.clone_from(&before.lineage);
    assert_eq!(after, before);
}

#[test]
fn three_nodes_become_voters_and_lose_one() {
    let mut net = Net::new();
    net.grow();
    let quorums = net.cores[&1].status().quorums;
    assert_eq!(quorums, [quorum(&[1, 2, 3])]);

    for n in 1..=3 {
        assert_eq!(net.cores[&n].machine(), net.cores[&1].machine());
    }

    let old = net.leader().unwrap();
    net.cut.insert(old);
    net.run(60);
    let new = net.leader().unwrap();
    assert_ne!(old, new);
    assert!(
        !net.cores[&old].status().leading,
        "a leader without a majority steps down"
    );

    net.propose(
        20,
        Command::TokenAdd {
            hash: [1; 32],
            expires_unix: 1,
        },
    );
    net.cut.clear();
    net.run(30);
    assert!(
        net.cores[&old]
            .machine()
            .config
            .tokens
            .contains_key(&[1; 32])
    );
}

#[test]
fn an_exited_leader_is_replaced_at_once() {
    let mut net = Net::new();
    net.grow();
    let old = net.leader().unwrap();
    net.cut.insert(old);
    for n in (1..=3).filter(|n| *n != old) {
        net.cores.get_mut(&n).unwrap().process_gone(NodeId(old));
    }
    net.run(3);
    assert!(net.leader().is_some_and(|n| n != old));
}

#[test]
fn a_late_node_gets_a_snapshot() {
    let mut net = Net::new();
    net.grow();
    net.cut.insert(3);
    for i in 0..700u64 {
        let leader = net.leader().unwrap();
        let request = Request {
            origin: NodeId(1),
            life: Incarnation(2),
            number: i + 1,
            done: i,
            command: Command::TokenAdd {
                hash: [(i % 200) as u8; 32],
                expires_unix: i,
            },
        };
        net.cores.get_mut(&leader).unwrap().propose(&request);
        net.work(leader);
        net.run(1);
    }

    net.run(20);
    assert!(
        net.stores[&1].entries.len() < 400,
        "{}",
        net.stores[&1].entries.len()
    );

    net.cut.clear();
    net.run(60);
    assert_eq!(net.cores[&3].machine(), net.cores[&1].machine());
    for n in 1..=3 {
        net.start(n);
    }

    net.run(60);
    assert!(net.leader().is_some());
    assert_eq!(net.cores[&3].machine(), net.cores[&1].machine());
}

#[test]
fn random_crashes_and_cuts_keep_one_lineage() {
    for seed in 0..20 {
        let mut rng = Prng::new(seed);
        let mut net = Net::new();
        net.grow();
        net.slow = Some(Prng::new(seed + 1000));

        let mut number = 100;
        for _ in 0..60 {
            match rng.below(5) {
                0 => {
                    let n = 1 + rng.below(3) as u32;
                    net.start(n);
                }
                1 => {
                    net.cut = BTreeSet::from([1 + rng.below(3) as u32]);
                }
                2 => net.cut.clear(),
                _ => {}
            }

            if let Some(leader) = net.leader() {
                number += 1;
                let command = Command::TokenAdd {
                    hash: [number as u8; 32],
                    expires_unix: number,
                };
                let request = Request {
                    origin: NodeId(2),
                    life: Incarnation(1),
                    number,
                    done: 0,
                    command,
                };
                net.cores.get_mut(&leader).unwrap().propose(&request);
                net.work(leader);
            }

            net.run(rng.below(25) as u32);
        }

        net.cut.clear();
        net.slow = None;
        net.run(80);
        assert!(net.leader().is_some(), "seed {seed}");

        for n in 2..=3 {
            assert_eq!(
                net.cores[&n].machine(),
                net.cores[&1].machine(),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn states_of_older_versions_are_read() {
    let mut machine = Machine::default();
    machine.config.clone_from(&config_at_first_level());
    let bytes = encode_machine(&machine).unwrap();
    assert_eq!(decode_machine(&bytes).unwrap().config, machine.config);

    // The configuration without any replies.
    let body = [cluster::config::stored::encode_2(&machine.config), vec![0]].concat();
    for head in [&[1][..], &[2, 0, 0, 0, 0, 0, 0, 0, 0]] {
        let old = [head, &body].concat();
        assert_eq!(
            decode_machine(&old).unwrap().config,
            machine.config,
            "version {} is read",
            head[0]
        );
    }

    for (at, value) in [(0, MACHINE_VERSION + 1), (8, 0x80)] {
        let mut newer = bytes.clone();
        newer[at] = value;
        assert!(decode_machine(&newer).is_err());
    }
    assert!(decode_machine(&bytes[..5]).is_err());
}

#[test]
fn leader_that_leaves_hands_over() {
    let mut net = Net::new();
    net.grow();
    let old = net.leader().unwrap();
    net.propose(
        20,
        Command::SetVoter {
            node: NodeId(old),
            voter: false,
        },
    );
    net.run(60);

    let new = net.leader().unwrap();
    assert_ne!(new, old);
    let quorums = net.cores[&new].status().quorums;
    let stay: Vec<u32> = (1..=3).filter(|n| *n != old).collect();
    assert_eq!(quorums, [quorum(&stay)]);

    // The leader loses its vote, so the only voter that is left becomes the leader.
    net.propose(
        21,
        Command::SetVoter {
            node: NodeId(old),
            voter: true,
        },
    );

    for n in (1..=3).filter(|n| *n != old) {
        net.propose(
            21 + u64::from(n),
            Command::SetVoter {
                node: NodeId(n),
                voter: false,
            },
        )
    }

    net.run(60);
    assert_eq!(net.leader(), Some(old));
}

#[test]
fn silent_node_never_gets_the_decisive_vote() {
    let mut net = Net::new();
    net.grow();
    let leader = net.leader().unwrap();
    let others: Vec<u32> = (1..=3).filter(|n| *n != leader).collect();
    let silent = others[0];
    let leaves = others[1];
    net.cut.insert(silent);
    net.run(40);
    net.propose(
        20,
        Command::SetVoter {
            node: NodeId(leaves),
            voter: false,
        },
    );
    net.run(60);
    assert_eq!(
        net.leader(),
        Some(leader),
        "the leader still has the vote of the node that leaves"
    );

    net.propose(
        21,
        Command::SetVoter {
            node: NodeId(silent),
            voter: false,
        },
    );
    net.run(60);
    assert_eq!(net.cores[&leader].status().quorums, [quorum(&[leader])]);
}

#[test]
fn a_snapshot_follows_each_raise() {
    let mut net = Net::with(config_at_first_level());
    net.run(30);
    for number in 1.. {
        let core = net.cores.get_mut(&1).unwrap();
        if core.machine().config.level == Level::OWN {
            break;
        }
        assert!(core.propose(&Request {
            origin: NodeId(1),
            life: Incarnation(1),
            number,
            done: 0,
            command: core.machine().config.raise(),
        }));
        net.run(2);

        let stored = decode_machine(&net.stores[&1].snapshot.machine).unwrap();
        assert_eq!(&stored, net.cores[&1].machine());
    }
}
