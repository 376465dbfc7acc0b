//! Tests of the configuration: what each command does, and the invariants under random commands.

use super::*;
use crate::planner::{self, NewFs};
use crate::prng::Prng;

const REGION: u32 = crate::ids::REGION_BLOCKS;

fn cluster(nodes: u32, regions: u32) -> Config {
    let mut config = Config::default();
    ok(
        &mut config,
        Command::Init {
            cluster: [7; 16],
            name: "test".into(),
        },
    );
    config.raise_to(Level::OWN);

    for n in 1..=nodes {
        let joined = config.apply(&Command::NodeJoin {
            name: format!("n{n}"),
            addr: format!("10.0.0.{n}:7000"),
        });
        assert_eq!(joined, Applied::Node(NodeId(n)));

        up(&mut config, n, 1);
        if regions > 0 {
            let added = config.apply(&Command::DiskAdd {
                node: NodeId(n),
                uuid: [n as u8; 16],
                blocks: u64::from(regions * REGION + 17),
            });
            assert_eq!(added, Applied::Disk(DiskId(n)));
        }
    }

    settle(&mut config);
    config
}

fn ok(config: &mut Config, command: Command) {
    assert_eq!(config.apply(&command), Applied::Ok, "{command:?}");
    config.check_invariants();
}

fn refused(config: &mut Config, command: Command) -> String {
    let before = config.clone();
    match config.apply(&command) {
        Applied::Refused(why) => {
            assert_eq!(before, *config, "a refusal changes nothing");
            why
        }
        other => panic!("{command:?}: {other:?}"),
    }
}

fn up(config: &mut Config, n: u32, incarnation: u64) {
    let addr = format!("10.0.0.{n}:7000");
    ok(
        config,
        Command::NodeUp {
            node: NodeId(n),
            incarnation: Incarnation(incarnation),
            addr,
        },
    );
}

fn down(config: &mut Config, nodes: &[(u32, u64)]) {
    ok(
        config,
        Command::NodesDown {
            nodes: nodes
                .iter()
                .map(|&(n, i)| (NodeId(n), Incarnation(i)))
                .collect(),
        },
    );
}

fn settle(config: &mut Config) {
    ok(
        config,
        Command::Recovered {
            epoch: config.epoch,
        },
    );
}

fn creation(
    config: &Config,
    name: &str,
    copies: u8,
    blocks: Option<u64>,
) -> Result<Command, String> {
    let new = NewFs {
        name: name.into(),
        uuid: [9; 16],
        copies,
        sizing: Sizing::Reserved(blocks),
        spread: None,
        choice: Choice::default(),
    };
    planner::creation(config, &new)
}

/// Adds a file system within the present epoch.
fn create(config: &mut Config, name: &str, copies: u8, blocks: Option<u64>) -> FsId {
    let fs = FsId(config.next.fs);
    let Ok(Command::Pool(PoolCommand::Steps(_, steps))) = creation(config, name, copies, blocks)
    else {
        panic!("{name} does not fit");
    };
    for step in &steps {
        config.take_step(step);
    }
    config.check_invariants();
    fs
}

fn states(config: &Config, mirror: u32) -> Vec<(u32, MemberState)> {
    let mut states: Vec<_> = config.mirrors[&MirrorId(mirror)]
        .members
        .iter()
        .map(|m| (config.node_of(m.disk).unwrap().0, m.state))
        .collect();
    states.sort_by_key(|s| s.0);
    states
}

use MemberState::{InSync, Stale, Syncing};

mod moves;
mod succession;

#[test]
fn a_cluster_is_initialized_exactly_once() {
    let mut config = Config::default();
    refused(
        &mut config,
        Command::NodeJoin {
            name: "a".into(),
            addr: "a:1".into(),
        },
    );
    ok(
        &mut config,
        Command::Init {
            cluster: [1; 16],
            name: "c".into(),
        },
    );
    refused(
        &mut config,
        Command::Init {
            cluster: [2; 16],
            name: "d".into(),
        },
    );
}

#[test]
fn names_and_addresses_are_unique() {
    let mut config = cluster(2, 0);
    refused(
        &mut config,
        Command::NodeJoin {
            name: "n1".into(),
            addr: "x:1".into(),
        },
    );
    refused(
        &mut config,
        Command::NodeJoin {
            name: "n3".into(),
            addr: "10.0.0.1:7000".into(),
        },
    );
    refused(
        &mut config,
        Command::NodeJoin {
            name: "bad name".into(),
            addr: "x:1".into(),
        },
    );

    let join = Command::NodeJoin {
        name: "n3".into(),
        addr: "x:1".into(),
    };
    assert_eq!(config.apply(&join), Applied::Node(NodeId(3)));
    assert_eq!(
        config.apply(&join),
        Applied::Node(NodeId(3)),
        "a repeated join of a node that never was up"
    );

    refused(
        &mut config,
        Command::NodeUp {
            node: NodeId(3),
            incarnation: Incarnation(1),
            addr: "10.0.0.1:7000".into(),
        },
    );
}

#[test]
fn member_changes_begin_epochs() {
    let mut config = cluster(3, 0);
    assert_eq!(config.epoch, Epoch(3));
    down(&mut config, &[(2, 1), (3, 1)]);
    assert_eq!((config.epoch, config.up().len()), (Epoch(4), 1));

    down(&mut config, &[(2, 1)]);
    assert_eq!(config.epoch, Epoch(4), "down already");
    refused(
        &mut config,
        Command::NodeUp {
            node: NodeId(2),
            incarnation: Incarnation(1),
            addr: "10.0.0.2:7000".into(),
        },
    );

    up(&mut config, 2, 2);
    down(&mut config, &[(2, 1)]);
    assert_eq!(
        (config.epoch, config.up().len()),
        (Epoch(5), 2),
        "an older incarnation was declared dead"
    );
}

#[test]
fn impossible_sizes_are_refused() {
    let mut config = cluster(3, 8);
    let blocks = Some(13 * u64::from(REGION));
    let why = creation(&config, "c", 2, blocks).unwrap_err();
    assert!(why.contains("768 MiB"), "{why}");
    create(&mut config, "c", 2, Some(12 * u64::from(REGION)));
}

#[test]
fn a_returning_node_syncs_from_its_epoch() {
    let mut config = cluster(2, 1);
    create(&mut config, "fs", 2, None);
    assert_eq!(config.epoch, Epoch(2));
    down(&mut config, &[(2, 1)]);
    assert_eq!(
        states(&config, 1),
        [(1, InSync), (2, Stale { since: Epoch(2) })]
    );

    settle(&mut config);
    up(&mut config, 2, 2);
    assert_eq!(
        states(&config, 1),
        [(1, InSync), (2, Syncing { since: Epoch(2) })]
    );

    settle(&mut config);
    down(&mut config, &[(2, 2)]);
    assert_eq!(
        states(&config, 1)[1].1,
        Stale { since: Epoch(2) },
        "it has not caught up, so `since` stays"
    );

    up(&mut config, 2, 3);
    let synced = |epoch| Command::MembersSynced {
        copies: vec![(MirrorId(1), DiskId(2))],
        epoch: Epoch(epoch),
    };
    ok(&mut config, synced(5));
    assert_eq!(
        states(&config, 1)[1].1,
        Syncing { since: Epoch(2) },
        "reported by an earlier incarnation"
    );

    ok(&mut config, synced(6));
    assert_eq!((states(&config, 1)[1].1, config.epoch), (InSync, Epoch(7)));
    ok(&mut config, synced(6));
    assert_eq!(config.epoch, Epoch(7), "only once");
}

#[test]
fn the_last_current_copy_stays() {
    let mut config = cluster(2, 1);
    create(&mut config, "fs", 2, None);
    down(&mut config, &[(2, 1)]);
    down(&mut config, &[(1, 1)]);
    assert_eq!(
        states(&config, 1),
        [(1, InSync), (2, Stale { since: Epoch(2) })]
    );

    up(&mut config, 2, 2);
    assert_eq!(
        states(&config, 1),
        [(1, InSync), (2, Syncing { since: Epoch(2) })],
        "it waits for n1"
    );
}

#[test]
fn copies_stopped_together_stay_in_sync() {
    let mut config = cluster(2, 1);
    create(&mut config, "fs", 2, None);
    down(&mut config, &[(1, 1), (2, 1)]);
    assert_eq!(states(&config, 1), [(1, InSync), (2, InSync)]);

    up(&mut config, 1, 2);
    settle(&mut config);
    assert_eq!(
        states(&config, 1),
        [(1, InSync), (2, InSync)],
        "writes wait for n2"
    );

    let epoch = config.epoch;
    down(&mut config, &[(2, 1)]);
    assert_eq!(config.epoch, epoch.next());

    // Not an epoch in which n2 was down, because n1 may have settled unfinished writes of epoch 2
    // alone.
    assert_eq!(
        states(&config, 1),
        [(1, InSync), (2, Stale { since: Epoch(2) })]
    );
}

#[test]
fn a_quick_restart_keeps_the_copy() {
    let mut config = cluster(2, 1);
    create(&mut config, "fs", 2, None);
    up(&mut config, 2, 2);
    assert_eq!((states(&config, 1)[1].1, config.epoch), (InSync, Epoch(3)));
    down(&mut config, &[(2, 2)]);
    // The mirrors did not recover in epoch 3, so unfinished writes of epoch 2 may still differ.
    assert_eq!(states(&config, 1)[1].1, Stale { since: Epoch(2) });
}

#[test]
fn the_only_copy_stays_in_sync() {
    let mut config = cluster(1, 8);
    create(&mut config, "fs", 1, None);
    down(&mut config, &[(1, 1)]);
    assert_eq!(states(&config, 1), [(1, InSync)]);
    up(&mut config, 1, 2);
    ok(&mut config, Command::DiskFault { disk: DiskId(1) });
    assert_eq!(states(&config, 1), [(1, InSync)]);
}

#[test]
fn a_faulted_disk_leaves_and_stays_out() {
    let mut config = cluster(3, 8);
    create(&mut config, "fs", 2, None);
    ok(&mut config, Command::DiskFault { disk: DiskId(3) });
    assert_eq!(config.epoch, Epoch(4));

    let stale = config
        .mirrors
        .values()
        .flat_map(|m| &m.members)
        .filter(|m| matches!(m.state, Stale { .. }))
        .count();
    assert!(stale > 0);

    down(&mut config, &[(3, 1)]);
    up(&mut config, 3, 2);
    assert!(
        config
            .mirrors
            .values()
            .flat_map(|m| &m.members)
            .all(|m| !matches!(m.state, Syncing { .. }))
    );
}

#[test]
fn a_missing_disk_returns_with_its_data() {
    let mut config = cluster(2, 8);
    create(&mut config, "fs", 2, None);
    let first = DiskId(1);
    let second = DiskId(2);
    ok(&mut config, Command::DiskMissing { disk: second });

    let Stale { since } = states(&config, 1)[1].1 else {
        panic!("{:?}", states(&config, 1))
    };

    // This disk has the last in-sync copy.
    ok(&mut config, Command::DiskMissing { disk: first });
    assert_eq!(states(&config, 1), [(1, InSync), (2, Stale { since })]);
    let late = config.epoch;
    ok(&mut config, Command::DiskFound { disk: second });
    ok(&mut config, Command::DiskFound { disk: first });
    assert_eq!(states(&config, 1), [(1, InSync), (2, Syncing { since })]);

    ok(
        &mut config,
        Command::MembersSynced {
            copies: vec![(MirrorId(1), second)],
            epoch: late,
        },
    );
    assert_eq!(
        states(&config, 1)[1].1,
        Syncing { since },
        "reported before it was found"
    );

    // While the last in-sync copy is missing, the other one turns out to be up to date.
    ok(&mut config, Command::DiskMissing { disk: first });
    assert_eq!(states(&config, 1)[0], (1, InSync));
    let epoch = config.epoch;
    ok(
        &mut config,
        Command::MembersSynced {
            copies: vec![(MirrorId(1), second)],
            epoch,
        },
    );
    assert_eq!(
        states(&config, 1),
        [(1, Stale { since: Epoch(0) }), (2, InSync)]
    );

    ok(&mut config, Command::DiskFound { disk: first });
    assert_eq!(states(&config, 1)[0], (1, Syncing { since: Epoch(0) }));

    // A failed disk is not found again, even if it was missing before.
    for disk in [first, second] {
        ok(&mut config, Command::DiskMissing { disk });
        ok(&mut config, Command::DiskFault { disk });
        ok(&mut config, Command::DiskFound { disk });
        assert!(config.disks[&disk].is_out());
    }
}

#[test]
fn a_failed_disk_is_restored_in_full() {
    let mut config = cluster(2, 8);
    create(&mut config, "fs", 2, None);
    let first = DiskId(1);
    let second = DiskId(2);
    ok(&mut config, Command::DiskFault { disk: second });
    ok(&mut config, Command::DiskFault { disk: first });
    ok(&mut config, Command::DiskRestored { disk: first });
    ok(&mut config, Command::DiskRestored { disk: second });
    assert_eq!(
        states(&config, 1),
        [(1, InSync), (2, Syncing { since: Epoch(0) })]
    );

    // The disk was replaced, so its old contents must not come back as those of a new mirror.
    let Applied::Disk(new) = config.apply(&Command::DiskAdd {
        node: NodeId(2),
        uuid: [9; 16],
        blocks: u64::from(9 * REGION),
    }) else {
        panic!()
    };

    ok(&mut config, Command::DiskFault { disk: second });
    ok(&mut config, Command::DiskReplace { old: second, new });
    assert!(!config.disks.contains_key(&second));
    refused(&mut config, Command::DiskRestored { disk: second });
}

#[test]
fn a_new_disk_replaces_a_failed_one() {
    let mut config = cluster(3, 8);
    create(&mut config, "fs", 2, None);
    let add = |config: &mut Config, node: u32, uuid: u8, regions: u32| {
        let command = Command::DiskAdd {
            node: NodeId(node),
            uuid: [uuid; 16],
            blocks: u64::from(regions * REGION + 17),
        };
        let Applied::Disk(id) = config.apply(&command) else {
            panic!("{command:?}")
        };
        id
    };

    let old = DiskId(3);
    let copies = |config: &Config, disk| -> Vec<(MirrorId, CopyMap, MemberState)> {
        let all = config
            .mirrors
            .iter()
            .flat_map(|(id, m)| m.members.iter().map(|m| (*id, m)));
        all.filter(|(_, m)| m.disk == disk)
            .map(|(id, m)| (id, m.map.clone(), m.state))
            .collect()
    };

    let replace = |new| Command::DiskReplace {
        old: DiskId(3),
        new,
    };
    let small = add(&mut config, 3, 91, 1);
    let right = add(&mut config, 3, 92, 8);
    let elsewhere = add(&mut config, 1, 93, 8);
    refused(&mut config, replace(right));
    ok(&mut config, Command::DiskFault { disk: old });
    for wrong in [small, elsewhere, DiskId(1), DiskId(99), old] {
        refused(&mut config, replace(wrong));
    }

    let epoch = config.epoch;
    let before = copies(&config, old);
    assert!(!before.is_empty());
    ok(&mut config, replace(right));
    assert_eq!(config.epoch, epoch.next());

    let after = copies(&config, right);
    let moved: Vec<_> = before
        .iter()
        .map(|(id, map, _)| (*id, map.clone(), Syncing { since: Epoch(0) }))
        .collect();
    assert_eq!((after, copies(&config, old)), (moved.clone(), Vec::new()));

    config.apply(&replace(right));
    assert_eq!(config.epoch, epoch.next(), "done already");
    let synced = moved.iter().map(|(id, ..)| (*id, right)).collect();
    ok(
        &mut config,
        Command::MembersSynced {
            copies: synced,
            epoch: epoch.next(),
        },
    );
    assert!(
        copies(&config, right)
            .iter()
            .all(|(.., state)| *state == InSync)
    );
    assert!(
        !config.disks.contains_key(&old),
        "the replaced disk has left"
    );

    let missing = DiskId(2);
    let spare = add(&mut config, 2, 94, 8);
    ok(&mut config, Command::DiskMissing { disk: missing });
    ok(
        &mut config,
        Command::DiskReplace {
            old: missing,
            new: spare,
        },
    );
    config.apply(&Command::DiskFound { disk: missing });
    assert!(
        !config.disks.contains_key(&missing),
        "the disk's contents are obsolete"
    );
}

#[test]
fn empty_disks_never_replace_current_copies() {
    let mut config = cluster(2, 8);
    create(&mut config, "fs", 2, None);
    down(&mut config, &[(2, 1)]);
    ok(&mut config, Command::DiskFault { disk: DiskId(1) });
    assert_eq!(states(&config, 1)[0], (1, InSync));

    let added = config.apply(&Command::DiskAdd {
        node: NodeId(1),
        uuid: [9; 16],
        blocks: u64::from(9 * REGION),
    });
    assert_eq!(added, Applied::Disk(DiskId(3)));

    let why = refused(
        &mut config,
        Command::DiskReplace {
            old: DiskId(1),
            new: DiskId(3),
        },
    );
    assert!(why.contains("only current copy"), "{why}");
}

#[test]
fn tokens_are_bounded() {
    let mut config = cluster(1, 0);
    for i in 0..100u8 {
        ok(
            &mut config,
            Command::TokenAdd {
                hash: [i; 32],
                expires_unix: u64::from(i),
            },
        );
    }

    assert_eq!(
        (config.tokens.len(), config.tokens.contains_key(&[99; 32])),
        (TOKENS_MAX, true)
    );
    ok(&mut config, Command::TokenRemove { hash: [99; 32] });
    assert!(!config.tokens.contains_key(&[99; 32]));
}

#[test]
fn the_last_voter_keeps_its_vote() {
    let mut config = cluster(2, 0);
    ok(
        &mut config,
        Command::SetVoter {
            node: NodeId(1),
            voter: true,
        },
    );
    refused(
        &mut config,
        Command::SetVoter {
            node: NodeId(1),
            voter: false,
        },
    );
    ok(
        &mut config,
        Command::SetVoter {
            node: NodeId(2),
            voter: true,
        },
    );
    ok(
        &mut config,
        Command::SetVoter {
            node: NodeId(1),
            voter: false,
        },
    );
}

/// A random command, mostly sensible.
fn random(rng: &mut Prng, config: &Config) -> Command {
    let node = NodeId(rng.below(7) as u32);
    let known = config.nodes.get(&node).map_or(0, |n| n.incarnation.0);
    let life = Incarnation((known + rng.below(3)).saturating_sub(1));
    let disk = DiskId(rng.below(9) as u32);
    let epoch = Epoch(config.epoch.0.saturating_sub(rng.below(3)));
    let idle = Command::Recovered { epoch };
    match rng.below(20) {
        0 => Command::NodeJoin {
            name: format!("n{}", rng.below(6)),
            addr: format!("h{}:1", rng.below(6)),
        },
        1..=4 => {
            let addr = config
                .nodes
                .get(&node)
                .map_or_else(|| "h1:1".to_owned(), |n| n.addr.clone());
            Command::NodeUp {
                node,
                incarnation: Incarnation(known + rng.below(2)),
                addr,
            }
        }
        5..=6 => Command::NodesDown {
            nodes: vec![(node, life)],
        },
        7 => Command::NodesDown {
            nodes: config
                .nodes
                .iter()
                .filter(|_| rng.one_in(2))
                .map(|(n, i)| (*n, i.incarnation))
                .collect(),
        },
        8 if rng.one_in(3) => Command::SetVoter {
            node,
            voter: rng.one_in(2),
        },
        9 => Command::DiskAdd {
            node,
            uuid: [rng.below(9) as u8; 16],
            blocks: u64::from(rng.below(40) as u32 * REGION),
        },
        10 if rng.one_in(30) => Command::DiskFault { disk },
        10 if rng.one_in(5) => Command::DiskMissing { disk },
        10 if rng.one_in(4) => Command::DiskRestored { disk },
        10 if rng.one_in(2) => Command::DiskFound { disk },
        10 if rng.one_in(2) => Command::DiskBehind {
            disk,
            epoch: Epoch(rng.below(config.epoch.0.max(1))),
        },
        10 if rng.one_in(3) => Command::DiskReplace {
            old: disk,
            new: DiskId(rng.below(9) as u32),
        },
        11 if rng.one_in(2) => {
            let blocks = rng.one_in(2).then(|| rng.below(20) * u64::from(REGION));
            let name = format!("f{}", rng.below(4));
            creation(config, &name, rng.below(4) as u8, blocks).unwrap_or(idle)
        }
        11 if rng.one_in(3) => Command::FsFormatted {
            fs: FsId(rng.below(6) as u32),
        },
        11 => {
            let fs = FsId(rng.below(6) as u32);
            let blocks = Some(rng.below(6) * u64::from(REGION));
            planner::enlargement(config, fs, blocks).unwrap_or(idle)
        }
        12 | 13 => Command::Recovered { epoch },
        14 if rng.one_in(3) => Command::NodeRemove {
            node,
            accept_loss: rng.one_in(2),
        },
        14 if rng.one_in(3) => Command::NodeLeave {
            node,
            leave: rng.one_in(2),
        },
        14 => Command::DiskLeave {
            disk,
            leave: rng.one_in(2),
        },
        15 if rng.one_in(3) => Command::DiskAdopt { disk, node },
        15 => planner::next_change(config).unwrap_or(idle),
        16 if rng.one_in(10) => Command::FsDelete {
            fs: FsId(rng.below(6) as u32),
        },
        16 => {
            let areas: Vec<(DiskId, Waste)> = config
                .disks
                .iter()
                .flat_map(|(id, d)| d.waste.iter().map(|area| (*id, *area)))
                .collect();
            let area = areas
                .get(rng.below(areas.len().max(1) as u64) as usize)
                .copied();
            area.map_or(idle, |(disk, area)| Command::AreaCleared { disk, area })
        }
        _ => {
            let all: Vec<(MirrorId, DiskId)> = config
                .mirrors
                .iter()
                .flat_map(|(id, m)| m.members.iter().map(|m| (*id, m.disk)))
                .collect();
            let copies = (0..=rng.below(3)).map(|_| {
                all.get(rng.below(all.len() as u64) as usize)
                    .copied()
                    .unwrap_or((MirrorId(1), disk))
            });
            Command::MembersSynced {
                copies: copies.collect(),
                epoch,
            }
        }
    }
}

#[test]
fn invariants_hold_under_random_commands() {
    let mut created = 0;
    let mut synced = 0;
    let mut moved = 0;
    for seed in 0..300 {
        let mut rng = Prng::new(seed);
        let mut config = cluster(rng.below(5) as u32, 12);
        if let Ok(command) = creation(&config, "f9", 2, Some(1 << 17)) {
            config.apply(&command);
        }

        for _ in 0..300 {
            let command = random(&mut rng, &config);
            let before = config.clone();
            let applied = config.apply(&command);
            config.check_invariants();

            let sets = |c: &Config| -> Vec<MemberState> {
                c.mirrors
                    .values()
                    .flat_map(|m| &m.members)
                    .map(|m| m.state)
                    .collect()
            };
            let lives = |c: &Config| -> Vec<(bool, Incarnation)> {
                c.nodes.values().map(|n| (n.up, n.incarnation)).collect()
            };
            let steps = config.epoch.0 - before.epoch.0;
            assert!(steps <= 1);

            let has_grown = config.revisions.count > before.revisions.count;
            let joined = matches!(command, Command::NodeJoin { .. });
            let left = before.disks.len().saturating_sub(config.disks.len());
            moved += usize::from(left > 0 && !matches!(command, Command::NodeRemove { .. }));
            if steps == 0 && !joined && !has_grown {
                assert_eq!(
                    (sets(&before), lives(&before)),
                    (sets(&config), lives(&config)),
                    "changed without an epoch: {command:?}"
                );
            }

            if matches!(applied, Applied::Refused(_)) {
                assert_eq!(before, config);
            }
            created += usize::from(matches!(applied, Applied::Fs(_)));
            synced += usize::from(matches!(command, Command::MembersSynced { .. }) && steps == 1);
        }
    }

    assert!(
        created > 100 && synced > 100 && moved > 50,
        "too little coverage: {created} {synced} {moved}"
    );
}

/// The logs of existing clusters contain these numbers.
#[test]
fn commands_keep_their_numbers() {
    let number = |command: Command| postcard::to_vec(&command).unwrap()[0];
    assert_eq!(
        number(Command::Init {
            cluster: [0; 16],
            name: String::new()
        }),
        0
    );
    assert_eq!(number(Command::Recovered { epoch: Epoch(0) }), 4);
    assert_eq!(
        number(Command::MembersSynced {
            copies: Vec::new(),
            epoch: Epoch(0)
        }),
        12
    );
    assert_eq!(number(Command::DiskFound { disk: DiskId(0) }), 15);
    assert_eq!(
        number(Command::DiskBehind {
            disk: DiskId(0),
            epoch: Epoch(0)
        }),
        16
    );
}

#[test]
fn disks_that_are_behind_must_resync() {
    let mut config = cluster(3, 1);
    create(&mut config, "f", 2, None);
    let epoch = config.epoch;
    let disk = *config.disks.keys().next().unwrap();
    ok(
        &mut config,
        Command::DiskBehind {
            disk,
            epoch: Epoch(2),
        },
    );
    assert_eq!(config.epoch, epoch.next());

    let copies: Vec<_> = config
        .mirrors
        .values()
        .flat_map(|m| &m.members)
        .filter(|m| m.disk == disk)
        .map(|m| m.state)
        .collect();
    assert!(
        !copies.is_empty()
            && copies
                .iter()
                .all(|s| *s == MemberState::Syncing { since: Epoch(2) })
    );

    config.check_invariants();
    // The same epoch again changes nothing, but an older one does. The last in-sync copy stays in
    // sync.
    refused(
        &mut config,
        Command::DiskBehind {
            disk,
            epoch: Epoch(2),
        },
    );
    ok(
        &mut config,
        Command::DiskBehind {
            disk,
            epoch: Epoch(1),
        },
    );

    for other in config.disks.keys().copied().collect::<Vec<_>>() {
        config.apply(&Command::DiskBehind {
            disk: other,
            epoch: Epoch(1),
        });
        config.check_invariants();
    }
}

/// The disk of such a node may have been rolled back while everything was off.
#[test]
fn newly_started_nodes_supersede_no_copies() {
    let mut config = cluster(3, 1);
    create(&mut config, "f", 2, None);
    up(&mut config, 1, 2);
    down(&mut config, &[(2, 1)]);

    let kept = config
        .mirrors
        .values()
        .filter(|m| m.members.iter().all(|c| c.disk != DiskId(3)))
        .flat_map(|m| &m.members);
    assert!(
        kept.clone().count() > 0 && kept.into_iter().all(|c| c.state == InSync),
        "the mirror of nodes 1 and 2"
    );

    settle(&mut config);
    down(&mut config, &[(2, 1)]);
    assert!(
        config
            .mirrors
            .values()
            .flat_map(|m| &m.members)
            .all(|m| m.disk != DiskId(2) || m.state != InSync)
    );
}

#[test]
fn disks_above_16_tib_are_filled() {
    for tib in [20, 500] {
        let mut config = cluster(2, 0);
        let blocks = tib << 28;
        for n in 1..=2 {
            config.apply(&Command::DiskAdd {
                node: NodeId(n),
                uuid: [n as u8; 16],
                blocks,
            });
        }

        let mut cleared = config.clone();
        ok(&mut cleared, Command::ClearFreeSpace { disk: DiskId(1) });
        assert_eq!(
            cleared.disks[&DiskId(1)]
                .waste
                .iter()
                .map(|area| u64::from(area.blocks))
                .sum::<u64>(),
            blocks
        );

        create(&mut config, "large", 2, None);
        assert!(
            config
                .mirrors
                .values()
                .map(|mirror| u64::from(mirror.blocks))
                .sum::<u64>()
                > blocks / 100 * 99
        );
    }
}

#[test]
fn disks_grow_and_never_shrink() {
    let mut config = cluster(3, 4);
    let disk = DiskId(1);
    let grow = |regions: u64, is_clear| {
        let blocks = regions * u64::from(REGION);
        Command::Pool(PoolCommand::GrowDisk {
            disk,
            blocks,
            is_clear,
        })
    };

    let epoch = config.epoch;
    ok(&mut config, grow(20, true));
    ok(&mut config, grow(19, false));
    assert_eq!(config.disks[&disk].blocks, 20 * u64::from(REGION));
    assert_eq!(config.epoch, epoch.next());
    assert!(config.disks[&disk].waste.is_empty());

    ok(&mut config, grow(21, false));
    assert!(!config.disks[&disk].waste.is_empty());
}
