//! Nodes and disks that stay in the cluster without copies.

use super::*;

const THIRD: Drainee = Drainee::Node(NodeId(3));

#[test]
fn drained_nodes_stay_empty_until_cancelled() {
    let mut config = pooled(&[100; 3], None);
    for _ in 0..4 {
        extend(&mut config);
    }
    assert!(drain(&mut config, THIRD, true));
    assert!(!config.is_vacant(THIRD) && !config.is_at_rest());

    config = planner::mended(&config);
    let later = add_disk(&mut config, NodeId(3), 100);
    assert_eq!(fill(&mut config), 100);
    let mut config = planner::balanced(&config);
    assert!(
        config.is_vacant(THIRD)
            && config.is_drained(later)
            && !config.leaves(later)
            && config.is_at_rest()
    );
    assert!(drain(&mut config, THIRD, false));
    assert!(!planner::balanced(&config).is_vacant(THIRD));
}

#[test]
fn drained_disks_leave_at_once() {
    let mut config = pooled(&[100; 3], None);
    assert!(drain(&mut config, Drainee::Disk(DiskId(1)), true));
    config = planner::mended(&config);
    assert!(config.disks.contains_key(&DiskId(1)));
    run(
        &mut config,
        Command::DiskLeave {
            disk: DiskId(1),
            leave: true,
        },
    );
    assert!(!config.disks.contains_key(&DiskId(1)));
}

#[test]
fn cancelled_drains_keep_the_old_copies() {
    let mut config = pooled(&[100; 3], None);
    let before = config.mirrors.clone();
    assert!(drain(&mut config, THIRD, true));
    let moves = planner::next_change(&config).unwrap();
    assert!(run(&mut config, moves) && config.mirrors != before);
    assert!(drain(&mut config, THIRD, false));
    assert_eq!(planner::mended(&config).mirrors, before);
}

#[test]
fn impossible_drains_change_nothing() {
    let mut config = pooled(&[100; 3], None);
    assert!(
        !drain(&mut config, Drainee::Node(NodeId(9)), true)
            && !drain(&mut config, Drainee::Disk(DiskId(9)), false)
    );
}
