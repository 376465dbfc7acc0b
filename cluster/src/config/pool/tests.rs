//! The pool at its first levels, whose logs each start of an old cluster replays. The planner's
//! tests cover the newest level.

use super::*;
use crate::VecSet;
use crate::config::{Command, MemberState};
use crate::ids::Incarnation;
use crate::testing::Rng;

mod disk_balance;
mod drain;
mod release;
mod safeguards;

const FS: FsId = FsId(1);

/// Applies a command, and returns whether the configuration accepted it.
fn run(config: &mut Config, command: Command) -> bool {
    let before = config.clone();
    let is_refused = matches!(config.apply(&command), Applied::Refused(_));
    config.check_invariants();
    assert!(!is_refused || *config == before, "{command:?}");
    assert!(
        config.mirrors == before.mirrors || config.epoch == before.epoch.next(),
        "{command:?}"
    );
    !is_refused
}

fn up(config: &mut Config, node: NodeId) {
    run(
        config,
        Command::NodeUp {
            node,
            incarnation: Incarnation(config.epoch.0 + 1),
            addr: format!("{node}:1"),
        },
    );
    run(
        config,
        Command::Recovered {
            epoch: config.epoch,
        },
    );
}

fn down(config: &mut Config, node: NodeId) {
    run(
        config,
        Command::NodesDown {
            nodes: vec![(node, Incarnation(u64::MAX))],
        },
    );
}

fn join(config: &mut Config, regions: u64) {
    let node = NodeId(config.next.node);
    run(
        config,
        Command::NodeJoin {
            name: node.to_string(),
            addr: format!("{node}:1"),
        },
    );
    run(
        config,
        Command::DiskAdd {
            node,
            uuid: [node.0 as u8; 16],
            blocks: regions * REGION,
        },
    );
    up(config, node);
}

fn pooled(disks: &[u64], limit: Option<u64>) -> Config {
    let mut config = Config::default();
    run(
        &mut config,
        Command::Init {
            cluster: [1; 16],
            name: "test".into(),
        },
    );
    for regions in disks {
        join(&mut config, *regions);
    }

    assert!(!run(
        &mut config,
        Command::Pool(PoolCommand::Enable([NodeId(1)].into()))
    ));

    let nodes = config.nodes.keys().copied().collect();
    run(&mut config, Command::Pool(PoolCommand::Enable(nodes)));
    assert!(run(
        &mut config,
        Command::Pool(PoolCommand::Create {
            name: "a".into(),
            uuid: [2; 16],
            copies: 2,
            limit
        })
    ));
    config
}

/// Like `pooled`, in a cluster that can shrink.
fn shrinkable(disks: &[u64]) -> Config {
    let mut config = pooled(disks, None);
    let nodes = config.nodes.keys().copied().collect();
    assert!(run(
        &mut config,
        Command::Pool(PoolCommand::EnableShrinking(nodes))
    ));
    run(&mut config, Command::FsFormatted { fs: FS });
    config
}

fn release(config: &mut Config, mirrors: VecSet<MirrorId>) -> bool {
    run(
        config,
        Command::Pool(PoolCommand::Release {
            revision: config.revision(),
            mirrors,
        }),
    )
}

fn drain(config: &mut Config, drainee: Drainee, drain: bool) -> bool {
    run(config, Command::Pool(PoolCommand::Drain(drainee, drain)))
}

fn sync_all(config: &mut Config) {
    let copies = config
        .mirrors
        .iter()
        .flat_map(|(id, mirror)| mirror.members.iter().map(|copy| (*id, copy.disk)))
        .collect();
    run(
        config,
        Command::MembersSynced {
            copies,
            epoch: config.epoch,
        },
    );
}

fn add_disk(config: &mut Config, node: NodeId, regions: u64) -> DiskId {
    let disk = DiskId(config.next.disk);
    run(
        config,
        Command::DiskAdd {
            node,
            uuid: [100 + disk.0 as u8; 16],
            blocks: regions * REGION,
        },
    );
    disk
}

fn clear_waste(config: &mut Config) {
    for disk in config.disks.values_mut() {
        disk.waste.clear();
    }
}

fn extend(config: &mut Config) -> bool {
    run(
        config,
        Command::Pool(PoolCommand::Extend(
            FS,
            config.filesystems[&FS].mirrors.len() as u32,
        )),
    )
}

fn fill(config: &mut Config) -> u64 {
    while extend(config) {}
    config.size_of(FS) / REGION
}

#[test]
fn file_systems_get_all_promised_space() {
    let cases: [(&[u64], u64); 4] = [
        (&[15; 3], 22),
        (&[65_536; 3], 98_304),
        (&[100, 200, 9000], 300),
        (&[65_536; 12], 393_216),
    ];
    for (disks, regions) in cases {
        let mut config = pooled(disks, None);
        assert!(config.size_of(FS) < regions * REGION / 5);
        assert_eq!(config.size_of(FS) + config.space_for(FS), regions * REGION);
        assert_eq!(fill(&mut config), regions);
        assert!(
            config.mirrors.len() < 25 * disks.len(),
            "{} mirrors on {disks:?}",
            config.mirrors.len()
        );
    }
}

#[test]
fn limits_hold_and_change() {
    let mut config = pooled(&[1000; 3], Some(100 * REGION - 5));
    assert_eq!(fill(&mut config), 100);
    assert!(!run(
        &mut config,
        Command::Pool(PoolCommand::SetLimit(FS, Some(99 * REGION)))
    ));
    run(
        &mut config,
        Command::Pool(PoolCommand::SetLimit(FS, Some(130 * REGION))),
    );
    assert_eq!(fill(&mut config), 130);
}

#[test]
fn file_systems_grow_while_nodes_are_down() {
    let mut config = pooled(&[100, 100], None);
    down(&mut config, NodeId(2));
    assert_eq!((fill(&mut config), config.lacking().count()), (100, 0));
    down(&mut config, NodeId(1));
    up(&mut config, NodeId(2));
    assert!(run(
        &mut config,
        Command::NodeRemove {
            node: NodeId(1),
            accept_loss: true
        }
    ));
}

#[test]
fn one_new_node_helps_a_full_cluster() {
    let mut config = pooled(&[1000; 3], None);
    fill(&mut config);
    join(&mut config, 1000);
    assert_eq!(config.space_for(FS), 0);
    assert_eq!(fill(&mut crate::planner::balanced(&config)), 2000);
}

#[test]
fn random_commands_keep_all_copies() {
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let mut config = pooled(&[20, 30, 20], None);
        for _ in 0..150 {
            let config = &mut config;
            let node = NodeId(rng.range(1..7) as u32);
            match rng.below(20) {
                0 if config.next.node < 7 => join(config, rng.range(10..60)),
                1 => down(config, node),
                2..=6 => up(config, node),
                7 => drop(extend(config)),
                8 => drop(run(
                    config,
                    Command::Pool(PoolCommand::SetCopies(FS, rng.below(4) as u8)),
                )),
                9 => drop(run(
                    config,
                    Command::NodeLeave {
                        node,
                        leave: rng.percent(30),
                    },
                )),
                10 => drop(run(
                    config,
                    Command::NodeRemove {
                        node,
                        accept_loss: false,
                    },
                )),
                11..=13 => sync_all(config),
                14 => clear_waste(config),
                _ => {
                    let current = |config: &Config| -> Vec<usize> {
                        let count = |members: &[crate::config::Member]| {
                            members
                                .iter()
                                .filter(|copy| copy.state == MemberState::InSync)
                                .count()
                        };
                        config
                            .mirrors
                            .values()
                            .map(|mirror| count(&mirror.members).min(config.wanted(mirror)))
                            .collect()
                    };

                    let before = current(config);
                    run(config, Command::Pool(PoolCommand::Balance));
                    assert_eq!(current(config), before, "seed {seed}");
                }
            }
        }
    }
}

#[test]
fn only_a_death_interrupts_a_membership() {
    let mut config = pooled(&[20; 3], None);
    let node = NodeId(2);
    let before = config.epoch;
    extend(&mut config);
    up(&mut config, node);
    assert!(config.up_since(node) <= before);

    down(&mut config, node);
    up(&mut config, node);
    assert_eq!(config.up_since(node), config.epoch);

    let bytes = config
        .append_sections(postcard::to_vec(&config).unwrap())
        .unwrap();
    let (mut stored, rest) = postcard::take_from_bytes::<Config>(&bytes).unwrap();
    stored.read_sections(rest).unwrap();
    assert_eq!(stored, config);
}

#[test]
fn dropping_copies_needs_no_moves() {
    let mut config = pooled(&[99, 100, 101], Some(90 * REGION));
    assert!(run(
        &mut config,
        Command::Pool(PoolCommand::SetCopies(FS, 3))
    ));
    fill(&mut config);
    let mut config = crate::planner::balanced(&config);
    run(&mut config, Command::Pool(PoolCommand::SetCopies(FS, 2)));
    assert_eq!(crate::planner::balanced(&config).mirrors, config.mirrors);
}

#[test]
fn shrinking_needs_all_nodes() {
    let mut config = pooled(&[20; 3], None);
    assert!(!run(
        &mut config,
        Command::Pool(PoolCommand::EnableShrinking([NodeId(1), NodeId(2)].into()))
    ));
    assert!(!release(&mut config, VecSet::new()));
    assert!(!config.can_shrink() && shrinkable(&[20; 3]).can_shrink());
}
