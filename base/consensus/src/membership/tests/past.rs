//! A new process may have a disk from the past, so its former one must not outdate any copy.

use super::*;

fn exit_of(node: u32) -> Input {
    Input::ProcessGone {
        node: NodeId(node),
        upto: Incarnation(1),
    }
}

/// Commits the entry of a node's second incarnation.
fn admit(leader: &mut Leader, node: u32) {
    leader.config.apply(&Command::NodeUp {
        node: NodeId(node),
        incarnation: Incarnation(2),
        addr: format!("h{node}:1"),
    });
    leader.step(leader.clock, Input::Config(Arc::new(leader.config.clone())));
}

/// The only voter of two nodes leads, but its second incarnation is not up yet.
fn restarted_voter() -> Leader {
    let mut leader = Leader::new(2, true);
    leader.step(0, Input::Raft(status(5, 1, 1, true, 1)));
    leader.step(0, Input::Incarnation(Incarnation(2)));
    leader
}

#[test]
fn a_leader_enters_before_it_declares() {
    let mut leader = restarted_voter();
    leader.step(0, exit_of(2));
    assert_eq!(leader.declared(20_000), []);

    admit(&mut leader, 1);
    assert_eq!(leader.declared(21_000)[0].1, [2]);
}

#[test]
fn a_moved_leader_frees_its_address() {
    let mut leader = restarted_voter();
    leader.core.addr = Some("h2:1".into());
    assert_eq!(leader.declared(5000)[0].1, [2]);
}

#[test]
fn a_restarted_peer_enters_or_dies_too() {
    for (enters, dead) in [(true, vec![3]), (false, vec![2, 3])] {
        let mut leader = Leader::new(3, true);
        leader.beat(50, 2, 5, Some(0));
        let peers = &mut leader.core.lead.as_mut().unwrap().peers;
        peers.get_mut(&NodeId(2)).unwrap().incarnation = Incarnation(2);
        leader.step(50, exit_of(3));
        assert_eq!(leader.declared(900), []);

        if enters {
            admit(&mut leader, 2);
        }
        assert_eq!(leader.declared(1900)[0].1, dead);
    }
}
