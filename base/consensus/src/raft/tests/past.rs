//! Cores that are rolled back, with or without their memory.

use super::*;
use crate::raft::past::Comparison;

/// A cluster after some random steps. The same seed gives the same steps, so a shorter run is a
/// snapshot of a longer one.
fn after(seed: u64, steps: u64) -> Net {
    let mut config = first_config();
    config.level = Level::FLOOR;
    let mut net = Net::with(config);
    net.grow();

    let mut rng = Prng::new(seed);
    for step in 0..steps {
        let id = 1 + rng.below(3) as u32;
        match rng.below(6) {
            0 => net.start(id),
            1 => net.cut = BTreeSet::from([id]),
            2 => net.cut.clear(),
            _ => change(&mut net, 100 + step),
        }
        net.run(rng.below(15) as u32);
    }
    net.cut.clear();
    net
}

fn change(net: &mut Net, number: u64) {
    if net.leader().is_some() {
        let hash = [number as u8; 32];
        net.propose(number, Command::TokenRemove { hash });
    }
}

/// Rolls each node back to a moment of its own.
fn rolled_back(seed: u64, rng: &mut Prng) -> Net {
    let mut net = Net::new();
    for id in 1..=3 {
        let mut snapshot = after(seed, rng.below(12));
        net.stores.insert(id, snapshot.stores.remove(&id).unwrap());
        net.cores.insert(id, snapshot.cores.remove(&id).unwrap());
        if rng.one_in(2) {
            net.start(id);
        }
    }
    net
}

#[test]
fn the_longest_lineage_wins() {
    // In the last seeds, the node with the longest lineage believes that it has a leader.
    for seed in (0..30).chain([128, 178, 346]) {
        let mut net = rolled_back(seed, &mut Prng::new(!seed));
        let longest = net.cores.values().max_by_key(|core| core.applied());
        let tip = longest.unwrap().machine.lineage.tip().unwrap();

        net.run(80);
        change(&mut net, 200);
        for core in net.cores.values() {
            assert_eq!(core.machine.lineage.contains(tip), Some(true), "{seed}");
            assert_eq!(core.machine.last_request(NodeId(1)).1, 200, "{seed}");
        }
    }
}

#[test]
fn a_late_node_follows_or_reports_splits() {
    let mut splits = 0;
    // The last seed has two leaders in one term.
    for seed in (0..50).chain([1240]) {
        let mut rng = Prng::new(!seed);
        let mut net = rolled_back(seed, &mut rng);
        net.slow = rng.one_in(2).then(|| Prng::new(seed));
        net.cut.insert(1 + rng.below(3) as u32);
        for number in 0..rng.below(6) {
            change(&mut net, 150 + number);
            net.run(rng.below(20) as u32);
        }

        net.cut.clear();
        net.run(40);
        net.slow = None;
        net.run(80);
        change(&mut net, 200);
        let is_current = |core: &&RaftCore| core.machine.last_request(NodeId(1)).1 == 200;
        assert!(net.cores.values().filter(is_current).count() >= 2, "{seed}");

        for core in net.cores.values() {
            let others = net.cores.iter();
            let differing = others.filter(|(_, other)| other.machine != core.machine);
            let reported = core.other_sides().into_iter().map(|side| side.node.0);
            assert!(reported.eq(differing.map(|(id, _)| *id)), "{seed}");
            splits += core.other_sides().len();
        }
    }
    assert!(splits > 0);
}

#[test]
fn the_only_voter_awaits_a_later_state() {
    let mut config = first_config();
    config.level = Level::FLOOR;
    let mut net = Net::with(config);
    net.run(30);
    let join = Command::NodeJoin {
        name: "n2".into(),
        addr: "h2:1".into(),
    };
    let up = Command::NodeUp {
        node: NodeId(2),
        incarnation: Incarnation(1),
        addr: "h2:1".into(),
    };
    net.propose(1, join);
    net.propose(2, up);
    net.start(2);
    net.run(30);
    let backup = net.stores[&1].clone();
    change(&mut net, 3);

    // The peer shows its stamp, and is silent before it can send its state.
    net.cut.insert(2);
    net.stores.insert(1, backup);
    net.start(1);
    let shown = Comparison::Show(net.cores[&2].stamp().unwrap());
    net.cores.get_mut(&1).unwrap().compare(NodeId(2), shown);
    net.run(500);
    assert_eq!(net.leader(), None);
    assert_eq!(net.cores[&1].awaited_peer(), Some(NodeId(2)));

    net.cut.clear();
    net.run(80);
    assert_eq!(net.leader(), Some(1));
    assert_eq!(net.cores[&1].machine.last_request(NodeId(1)).1, 3);
}
