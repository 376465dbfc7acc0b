//! Moves between the disks of one node.

use super::*;
use crate::{VecMap, VecSet};

fn percent(config: &Config, disk: DiskId) -> u128 {
    (config.fills().of(disk) * 100) >> 64
}

/// The number of nodes with a current copy, for each mirror, up to the number that it needs.
fn holders(config: &Config) -> VecMap<MirrorId, usize> {
    let count = |mirror: &crate::config::MirrorInfo| {
        let current = mirror
            .members
            .iter()
            .filter(|copy| copy.state == MemberState::InSync);
        current
            .map(|copy| config.node_of(copy.disk))
            .collect::<VecSet<_>>()
            .len()
            .min(config.wanted(mirror))
    };
    config
        .mirrors
        .iter()
        .map(|(id, mirror)| (*id, count(mirror)))
        .collect()
}

/// Three nodes, of which one has siblings. Returns their mirror and the other node with a copy of
/// it.
fn with_siblings() -> (Config, MirrorId, NodeId) {
    let mut config = shrinkable(&[100; 3]);
    for _ in 0..6 {
        extend(&mut config);
    }
    for node in 1..=3 {
        add_disk(&mut config, NodeId(node), 100);
    }

    run(&mut config, Command::Pool(PoolCommand::Balance));
    sync_all(&mut config);
    let (id, mirror) = config
        .mirrors
        .iter()
        .find(|(id, _)| config.worse_sibling(**id).is_some())
        .unwrap();
    let siblings = config.node_of(mirror.members[2].disk);
    let other = mirror
        .members
        .iter()
        .map(|copy| config.node_of(copy.disk))
        .find(|node| *node != siblings)
        .flatten()
        .unwrap();
    let id = *id;
    (config, id, other)
}

#[test]
fn new_disks_get_their_share() {
    let mut config = shrinkable(&[1000; 2]);
    fill(&mut config);
    let new = [
        add_disk(&mut config, NodeId(1), 1000),
        add_disk(&mut config, NodeId(2), 3000),
    ];
    let config = crate::planner::balanced(&config);
    for (old, new, even) in [(DiskId(1), new[0], 50), (DiskId(2), new[1], 25)] {
        let shares = [percent(&config, old), percent(&config, new)];
        assert!(
            shares.iter().all(|share| share.abs_diff(even) < 8),
            "{shares:?}"
        );
    }
}

#[test]
fn disks_wait_for_consent_and_start() {
    for (mut config, stop) in [
        (pooled(&[100; 2], None), false),
        (shrinkable(&[100; 2]), true),
    ] {
        fill(&mut config);
        add_disk(&mut config, NodeId(1), 100);
        run(&mut config, Command::Pool(PoolCommand::StopBalance(stop)));
        assert!(!config.can_balance());
    }
}

#[test]
fn sibling_disks_replace_no_lost_node() {
    let (mut config, mirror, other) = with_siblings();
    down(&mut config, other);
    assert!(!config.is_complete(&config.mirrors[&mirror]));
    assert!(run(
        &mut config,
        Command::NodeRemove {
            node: other,
            accept_loss: false
        }
    ));
    assert_eq!(holders(&crate::planner::balanced(&config))[&mirror], 2);
}

#[test]
fn sibling_disks_replace_no_drained_node() {
    let (mut config, mirror, other) = with_siblings();
    assert!(drain(&mut config, Drainee::Node(other), true));
    assert_eq!(holders(&config)[&mirror], 2);
    sync_all(&mut config);
    assert!(config.is_vacant(Drainee::Node(other)));
    assert_eq!(holders(&crate::planner::balanced(&config))[&mirror], 2);
}

#[test]
fn random_changes_keep_copies_on_different_nodes() {
    let mut siblings = 0;
    for seed in 0..150 {
        let mut rng = Rng::new(seed);
        let mut config = shrinkable(&[40, 60, 40]);
        for _ in 0..6 {
            extend(&mut config);
        }

        for _ in 0..200 {
            let config = &mut config;
            let node = NodeId(rng.range(1..6) as u32);
            let disk = DiskId(rng.range(1..u64::from(config.next.disk)) as u32);
            let before = holders(config);
            let choice = rng.below(60);
            match choice {
                0 => down(config, node),
                1 if rng.percent(30) => drop(run(config, Command::DiskFault { disk })),
                2 => drop(run(
                    config,
                    Command::NodeRemove {
                        node,
                        accept_loss: false,
                    },
                )),
                3 => drop(run(
                    config,
                    Command::Pool(PoolCommand::SetCopies(FS, rng.range(1..4) as u8)),
                )),
                4 if config.next.node < 6 => join(config, rng.range(10..60)),
                5..=7 => drop(add_disk(config, node, rng.range(10..90))),
                8 => drop(extend(config)),
                9 => drop(release(
                    config,
                    config
                        .mirrors
                        .keys()
                        .copied()
                        .filter(|_| rng.percent(20))
                        .collect(),
                )),
                10 | 11 => drop(drain(config, Drainee::Node(node), rng.percent(40))),
                12 | 13 => drop(drain(config, Drainee::Disk(disk), rng.percent(40))),
                14 => drop(run(
                    config,
                    Command::DiskLeave {
                        disk,
                        leave: rng.percent(50),
                    },
                )),
                15 => drop(run(
                    config,
                    Command::NodeLeave {
                        node,
                        leave: rng.percent(30),
                    },
                )),
                16..=23 => up(config, node),
                24..=33 => sync_all(config),
                34..=41 => clear_waste(config),
                _ => drop(run(config, Command::Pool(PoolCommand::Balance))),
            }

            let is_loss = choice <= 3;
            let after = holders(config);
            assert!(
                is_loss
                    || before
                        .iter()
                        .all(|(id, had)| after.get(id).is_none_or(|has| has >= had)),
                "seed {seed}"
            );

            siblings += config
                .mirrors
                .keys()
                .filter(|id| config.worse_sibling(**id).is_some())
                .count();
        }

        crate::planner::balanced(&config).check_invariants();
    }

    assert!(siblings > 500, "{siblings}");
}
