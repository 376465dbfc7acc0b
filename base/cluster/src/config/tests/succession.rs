//! A machine takes the place of a dead node.

use super::*;
use crate::member_list::{MemberList, NodeStanding};

const TOKEN: [u8; 32] = [7; 32];

/// Three nodes, of which the third has a vote and a label, and is down.
fn with_a_dead_node() -> Config {
    let mut config = cluster(3, 20);
    create(&mut config, "fs", 2, Some(6 * u64::from(REGION)));
    config.apply(&Command::TokenAdd {
        hash: TOKEN,
        expires_unix: 10,
    });
    config.set_voter(NodeId(3), true).unwrap();
    config.label(NodeId(3), "rack", Some("c")).unwrap();
    down(&mut config, &[(3, 1)]);
    config
}

fn succeed(node: u32, disks: &[u32], addr: &str) -> Command {
    Command::NodeSucceed {
        claim: Succession {
            node: NodeId(node),
            disks: disks.iter().copied().map(DiskId).collect(),
        },
        name: "n3".into(),
        addr: addr.into(),
        key: [node as u8; 32],
        token: TOKEN,
    }
}

#[test]
fn successors_inherit_all_but_the_id() {
    let mut config = with_a_dead_node();
    let before = config.clone();

    // The second join follows one that has failed on its machine.
    for dead in [3, 4] {
        let successor = NodeId(dead + 1);
        let command = succeed(dead, &[3], "10.0.0.3:7000");
        assert_eq!(config.apply(&command), Applied::Node(successor));
        assert_eq!(config.apply(&command), Applied::Node(successor), "a retry");
        config.check_invariants();

        let node = &config.nodes[&successor];
        assert!(node.voter);
        assert_eq!(node.recovered, before.nodes[&NodeId(3)].recovered);
        assert_eq!(config.mirrors, before.mirrors);
        assert_eq!(config.node_of(DiskId(3)), Some(successor));
        assert_eq!(config.label_of(successor, "rack"), Some("c"));
        let members = MemberList::from(&config);
        assert_eq!(members.standing(NodeId(dead)), NodeStanding::Left);
    }
}

#[test]
fn successors_need_all_working_disks() {
    let mut config = with_a_dead_node();
    config.disk_add(NodeId(3), [4; 16], 1 << 20).unwrap();
    let command = succeed(3, &[3], "new:1");
    let why = refused(&mut config, command.clone());
    assert!(why.contains("d4") && why.contains("disk adopt"), "{why}");

    ok(&mut config, Command::DiskFault { disk: DiskId(4) });
    assert_eq!(config.apply(&command), Applied::Node(NodeId(4)));
    config.check_invariants();
}

#[test]
fn wrong_claims_change_nothing() {
    let mut config = with_a_dead_node();
    for (command, reason) in [
        (succeed(2, &[2], "new:1"), "is up"),
        (succeed(3, &[2, 3], "new:1"), "several nodes"),
        (succeed(9, &[3], "new:1"), "has left"),
        (succeed(3, &[3], "10.0.0.1:7000"), "uses the address"),
    ] {
        let why = refused(&mut config, command);
        assert!(why.contains(reason), "{why}");
    }

    let command = succeed(3, &[3], "new:1");
    config.tokens.remove(&TOKEN);
    assert!(refused(&mut config, command).contains("revoked"));
}
