//! Nodes and disks that stay in the cluster without copies.

use super::*;

const THIRD: Drainee = Drainee::Node(NodeId(3));

#[test]
fn drained_nodes_stay_empty_until_cancelled() {
    let mut config = shrinkable(&[100; 3]);
    for _ in 0..4 {
        extend(&mut config);
    }
    assert!(drain(&mut config, THIRD, true));
    assert!(!config.is_vacant(THIRD) && !config.is_at_rest() && config.lacking().next().is_none());

    sync_all(&mut config);
    let later = add_disk(&mut config, NodeId(3), 100);
    assert_eq!(fill(&mut config), 100);
    let mut config = crate::planner::balanced(&config);
    assert!(
        config.is_vacant(THIRD)
            && config.is_drained(later)
            && !config.leaves(later)
            && config.is_at_rest()
    );
    assert!(drain(&mut config, THIRD, false));
    assert!(!crate::planner::balanced(&config).is_vacant(THIRD));
}

#[test]
fn drained_disks_leave_at_once() {
    let mut config = shrinkable(&[100; 3]);
    assert!(drain(&mut config, Drainee::Disk(DiskId(1)), true));
    sync_all(&mut config);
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
    let mut config = shrinkable(&[100; 3]);
    let before = config.mirrors.clone();
    assert!(drain(&mut config, THIRD, true) && config.mirrors != before);
    assert!(drain(&mut config, THIRD, false));
    assert_eq!(config.mirrors, before);
}

#[test]
fn impossible_drains_change_nothing() {
    assert!(!drain(&mut pooled(&[100; 3], None), THIRD, true));
    let mut config = shrinkable(&[100; 3]);
    assert!(
        !drain(&mut config, Drainee::Node(NodeId(9)), true)
            && !drain(&mut config, Drainee::Disk(DiskId(9)), false)
    );
    fill(&mut config);
    assert!(!drain(&mut config, THIRD, true));
}
