//! Disks and nodes that leave, are lost, or are replaced.
//!
//! The planner's tests cover the places of the new copies.

use super::*;

/// Lets the planner work, until it has nothing more to repair.
fn mend(config: &mut Config) {
    *config = planner::mended(config);
    config.check_invariants();
    settle(config);
}

fn clear_all(config: &mut Config) {
    let areas: Vec<(DiskId, Waste)> = config
        .disks
        .iter()
        .flat_map(|(id, d)| d.waste.iter().map(|w| (*id, *w)))
        .collect();
    for (disk, area) in areas {
        ok(config, Command::AreaCleared { disk, area });
    }
}

fn disk(config: &mut Config, node: u32, uuid: u8, regions: u32) -> DiskId {
    match config.apply(&Command::DiskAdd {
        node: NodeId(node),
        uuid: [uuid; 16],
        blocks: u64::from(regions * REGION),
    }) {
        Applied::Disk(id) => id,
        other => panic!("{other:?}"),
    }
}

/// Whether every mirror has two copies, all in sync and none on this node.
fn is_whole_without(config: &Config, node: u32) -> bool {
    let is_good = |m: &Member| m.state == InSync && config.node_of(m.disk) != Some(NodeId(node));
    config
        .mirrors
        .values()
        .all(|m| m.members.len() == 2 && m.members.iter().all(is_good))
}

#[test]
fn lost_node_is_replaced_by_others() {
    let mut config = cluster(3, 20);
    create(&mut config, "fs", 2, Some(6 * u64::from(REGION)));
    let remove = Command::NodeRemove {
        node: NodeId(3),
        accept_loss: false,
    };
    assert!(refused(&mut config, remove.clone()).contains("is up"));

    down(&mut config, &[(3, 1)]);
    ok(&mut config, remove);
    assert!(!config.nodes.contains_key(&NodeId(3)) && !config.disks.contains_key(&DiskId(3)));

    mend(&mut config);
    assert!(is_whole_without(&config, 3));

    // The node's name and address are free, but its id is not.
    let joined = config.apply(&Command::NodeJoin {
        name: "n3".into(),
        addr: "10.0.0.3:7000".into(),
    });
    assert_eq!(joined, Applied::Node(NodeId(4)));

    up(&mut config, 4, 1);
    let back = Command::DiskAdd {
        node: NodeId(4),
        uuid: [3; 16],
        blocks: u64::from(20 * REGION),
    };
    assert!(
        refused(&mut config, back).contains("erase"),
        "a removed disk must not pass for a new one"
    );
}

#[test]
fn a_new_node_replaces_a_lost_one() {
    let mut config = cluster(2, 8);
    create(&mut config, "fs", 2, None);
    let mirrors = config.mirrors.len();
    down(&mut config, &[(2, 1)]);
    ok(
        &mut config,
        Command::NodeRemove {
            node: NodeId(2),
            accept_loss: false,
        },
    );
    assert_eq!(planner::mended(&config).lacking().count(), mirrors);
    assert_eq!(
        config.apply(&Command::NodeJoin {
            name: "n2".into(),
            addr: "10.0.0.2:7000".into()
        }),
        Applied::Node(NodeId(3))
    );

    up(&mut config, 3, 1);
    disk(&mut config, 3, 33, 8);

    mend(&mut config);
    assert!(is_whole_without(&config, 2));
}

#[test]
fn two_new_nodes_replace_two_lost_ones() {
    for regions in [14, 15, 30, 31, 62] {
        let mut config = cluster(5, regions);
        create(&mut config, "fs", 3, None);
        down(&mut config, &[(1, 1), (4, 1)]);
        for node in [1, 4] {
            ok(
                &mut config,
                Command::NodeRemove {
                    node: NodeId(node),
                    accept_loss: false,
                },
            );
        }

        for node in [6, 7] {
            config.apply(&Command::NodeJoin {
                name: format!("n{node}"),
                addr: format!("10.0.0.{node}:7000"),
            });
            up(&mut config, node, 1);
            disk(&mut config, node, node as u8, regions);
            mend(&mut config);
        }

        assert_eq!(config.lacking().count(), 0, "disks of {regions} regions");
    }
}

#[test]
fn removing_only_copies_needs_consent() {
    let mut config = cluster(3, 20);
    create(&mut config, "fs", 2, None);
    down(&mut config, &[(3, 1)]);
    down(&mut config, &[(2, 1)]);
    up(&mut config, 3, 2);

    // Node 2 has the latest writes to the mirrors that it shares with node 3.
    let remove = |accept_loss| Command::NodeRemove {
        node: NodeId(2),
        accept_loss,
    };
    assert!(
        refused(&mut config, remove(false))
            .contains("only current copy of a part of file system fs")
    );

    ok(&mut config, remove(true));
    let shared = config
        .mirrors
        .values()
        .filter(|m| m.members.iter().any(|m| m.disk == DiskId(3)));
    assert!(
        shared
            .flat_map(|m| &m.members)
            .any(|m| m.disk == DiskId(3) && m.state == InSync)
    );
}

#[test]
fn deleting_a_file_system_unblocks_removal() {
    let mut config = cluster(3, 20);
    create(&mut config, "data", 2, Some(6 * u64::from(REGION)));
    let scratch = create(&mut config, "scratch", 1, Some(6 * u64::from(REGION)));
    down(&mut config, &[(3, 1)]);

    let remove = Command::NodeRemove {
        node: NodeId(3),
        accept_loss: true,
    };
    assert!(refused(&mut config, remove.clone()).contains("pulsar fs delete scratch"));

    ok(&mut config, Command::FsDelete { fs: scratch });
    ok(&mut config, remove);
    mend(&mut config);
    assert!(is_whole_without(&config, 3));
}

#[test]
fn node_moves_its_copies_before_it_leaves() {
    let mut config = cluster(3, 20);
    create(&mut config, "fs", 2, Some(6 * u64::from(REGION)));
    ok(
        &mut config,
        Command::NodeLeave {
            node: NodeId(1),
            leave: true,
        },
    );
    assert!(config.has_copies(NodeId(1)), "no copy is dropped");

    mend(&mut config);
    assert!(is_whole_without(&config, 1));
    down(&mut config, &[(1, 1)]);
    ok(
        &mut config,
        Command::SetVoter {
            node: NodeId(2),
            voter: true,
        },
    );
    ok(
        &mut config,
        Command::NodeRemove {
            node: NodeId(1),
            accept_loss: false,
        },
    );
}

#[test]
fn zeroed_space_is_reused() {
    let mut config = cluster(2, 8);
    let all = create(&mut config, "all", 2, None);
    ok(&mut config, Command::FsDelete { fs: all });

    assert!(creation(&config, "all", 2, None).is_err());
    clear_all(&mut config);
    create(&mut config, "all", 2, None);
    assert_eq!(
        config.mirrors.values().map(|m| m.blocks).sum::<u32>(),
        8 * REGION
    );
}

#[test]
fn failed_disk_without_copies_can_leave() {
    let mut config = cluster(3, 20);
    create(&mut config, "fs", 2, Some(6 * u64::from(REGION)));
    ok(&mut config, Command::DiskFault { disk: DiskId(2) });
    ok(
        &mut config,
        Command::DiskLeave {
            disk: DiskId(2),
            leave: true,
        },
    );
    mend(&mut config);
    assert!(!config.disks.contains_key(&DiskId(2)));
    assert!(is_whole_without(&config, 2));
}

#[test]
fn healthy_disks_of_lost_nodes_are_adopted() {
    let mut config = cluster(3, 20);
    create(&mut config, "fs", 2, Some(6 * u64::from(REGION)));
    let adopt = Command::DiskAdopt {
        disk: DiskId(2),
        node: NodeId(1),
    };
    assert!(refused(&mut config, adopt.clone()).contains("in use on n2"));

    // Node 2 has the newest copies when it is lost for good.
    down(&mut config, &[(1, 1)]);
    down(&mut config, &[(2, 1)]);
    up(&mut config, 1, 2);
    ok(&mut config, adopt);
    assert_eq!(config.node_of(DiskId(2)), Some(NodeId(1)));
    assert!(
        config.mirrors.values().all(|m| m
            .members
            .iter()
            .any(|m| m.state == InSync && config.serves(m.disk))),
        "no data is lost"
    );

    ok(
        &mut config,
        Command::NodeRemove {
            node: NodeId(2),
            accept_loss: false,
        },
    );
    mend(&mut config);

    assert!(
        config
            .mirrors
            .values()
            .all(|m| m.members.len() == 2 && m.members.iter().all(|m| m.state == InSync))
    );
}

#[test]
fn suspect_space_is_zeroed_before_reuse() {
    let mut config = cluster(2, 8);
    create(&mut config, "fs", 2, Some(u64::from(REGION)));
    let epoch = config.epoch;
    for _ in 0..2 {
        ok(&mut config, Command::ClearFreeSpace { disk: DiskId(1) });
        assert_eq!(
            config.epoch,
            epoch.next(),
            "a duplicate command changes nothing"
        );
    }

    let why = creation(&config, "more", 2, None).unwrap_err();
    assert!(why.contains("still zeroing 448 MiB"), "{why}");
    clear_all(&mut config);
    create(&mut config, "more", 2, Some(7 * u64::from(REGION)));
}
