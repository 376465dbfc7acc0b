//! The commands of the pool. The planner's tests cover the places of the copies.

use super::*;
use crate::VecSet;
use crate::config::{Choice, Command, Sizing};
use crate::ids::Incarnation;
use crate::planner::{self, NewFs};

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
        config.mirrors == before.mirrors || config.revision() > before.revision(),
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

    config.raise_to(Level::OWN);
    create(&mut config, Sizing::Pooled(limit));
    config
}

fn create(config: &mut Config, sizing: Sizing) {
    let fs = FsId(config.next.fs);
    let new = NewFs {
        name: fs.to_string(),
        uuid: [2; 16],
        copies: 2,
        sizing,
        spread: None,
        choice: Choice::default(),
    };
    assert!(run(config, planner::creation(config, &new).unwrap()));
    run(config, Command::FsFormatted { fs });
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
    planner::growth(config, FS).is_some_and(|command| run(config, command))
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
    assert_eq!(fill(&mut planner::balanced(&config)), 2000);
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
    let mut config = planner::balanced(&config);
    run(&mut config, Command::Pool(PoolCommand::SetCopies(FS, 2)));
    for (id, mirror) in planner::balanced(&config).mirrors {
        let before = &config.mirrors[&id].members;
        assert_eq!(mirror.members.len(), 2);
        assert!(mirror.members.iter().all(|copy| before.contains(copy)));
    }
}
