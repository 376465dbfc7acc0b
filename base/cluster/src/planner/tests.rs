use super::*;
use crate::VecSet;
use crate::config::{
    Applied, Choice, Drainee, Level, MemberState, PlanStep, PoolCommand, REGION, Sizing,
};
use crate::ids::{DiskId, FsId, Incarnation, MirrorId, NodeId};
use crate::testing::Rng;

mod classes;
mod scattered;
mod stand_ins;
mod thin;

const FS: FsId = FsId(1);
/// 4,000 GiB.
const LARGE: u64 = 64_000;

/// Applies a command, and returns whether the configuration accepted it.
fn run(config: &mut Config, command: Command) -> bool {
    let before = config.clone();
    let is_refused = matches!(config.apply(&command), Applied::Refused(_));
    config.check_invariants();
    assert!(!is_refused || *config == before, "{command:?}");
    !is_refused
}

fn pool(config: &mut Config, command: PoolCommand) -> bool {
    run(config, Command::Pool(command))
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
        Command::Recovered {
            epoch: config.epoch,
        },
    );
    run(
        config,
        Command::NodesDown {
            nodes: vec![(node, Incarnation(u64::MAX))],
        },
    );
}

fn lose(config: &mut Config, node: NodeId) -> bool {
    down(config, node);
    run(
        config,
        Command::NodeRemove {
            node,
            accept_loss: false,
        },
    )
}

fn add_disk(config: &mut Config, node: NodeId, regions: u64) {
    run(
        config,
        Command::DiskAdd {
            node,
            uuid: u128::from(config.next.disk).to_le_bytes(),
            blocks: regions * REGION,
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
    add_disk(config, node, regions);
    up(config, node);
}

fn cluster(disks: &[u64]) -> Config {
    cluster_at(Level::OWN, disks)
}

fn cluster_at(level: Level, disks: &[u64]) -> Config {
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

    config.raise_to(level);
    config
}

fn create(config: &mut Config, sizing: Sizing, spread: Option<&str>) -> Result<FsId, String> {
    let fs = FsId(config.next.fs);
    let new = NewFs {
        name: fs.to_string(),
        uuid: [2; 16],
        copies: 2,
        sizing,
        spread: spread.map(String::from),
        choice: Choice::default(),
    };
    assert!(run(config, creation(config, &new)?));
    run(config, Command::FsFormatted { fs });
    Ok(fs)
}

fn pooled(disks: &[u64]) -> Config {
    let mut config = cluster(disks);
    create(&mut config, Sizing::Pooled(None), None).unwrap();
    config
}

fn racks(racks: &str, regions: u64) -> Config {
    let mut config = cluster(&vec![regions; racks.len()]);
    for (node, rack) in (1..).zip(racks.chars()) {
        assert!(pool(
            &mut config,
            PoolCommand::Label(NodeId(node), "rack".into(), Some(rack.into()))
        ));
    }
    config
}

fn grow(config: &mut Config, fs: FsId) -> bool {
    growth(config, fs).is_some_and(|command| run(config, command))
}

/// Returns the size in regions.
fn fill(config: &mut Config) -> u64 {
    while grow(config, FS) {}
    config.size_of(FS) / REGION
}

fn promised(config: &Config) -> u64 {
    (config.size_of(FS) + config.space_for(FS)) / REGION
}

fn trim(config: &mut Config) {
    assert!(pool(
        config,
        PoolCommand::Release {
            revision: config.revision(),
            mirrors: config.mirrors.keys().copied().collect()
        }
    ));
}

#[test]
fn young_mirrors_have_regions_for_all_nodes() {
    for (nodes, disk, regions) in [(3, 32, 2), (3, 250, 8), (5, 500, 16), (10, 2000, 32)] {
        let config = pooled(&vec![disk; nodes]);
        assert_eq!(config.mirrors.len(), nodes);
        for mirror in config.mirrors.values() {
            assert_eq!(u64::from(mirror.blocks), regions * REGION, "{nodes} nodes");
        }
    }
}

#[test]
fn few_file_systems_get_wide_mirrors() {
    let mut config = pooled(&[250; 3]);
    config.filesystems.get_mut(&FS).unwrap().name = "pulsar.services".into();
    assert_eq!(config.extension(FS.into(), 0), (3, 2));
    for regions in [24, 24, 24, 6, 6] {
        let fs = create(&mut config, Sizing::Pooled(None), None).unwrap();
        assert_eq!(config.size_of(fs), regions * REGION);
    }
}

/// With the smallest mirrors, each file system would take four regions of each disk.
#[test]
fn wide_mirrors_cost_no_file_system() {
    for (nodes, disk) in [(2, 65), (3, 64), (3, 129), (3, 250), (5, 128)] {
        let mut config = cluster(&vec![disk; nodes]);
        for _ in 0..disk.div_ceil(4) {
            create(&mut config, Sizing::Pooled(None), None).unwrap();
        }
    }
}

#[test]
fn growth_and_trims_begin_no_epoch() {
    let mut config = cluster(&[64; 3]);
    create(&mut config, Sizing::Pooled(None), None).unwrap();
    let before = config.clone();
    let growth = growth(&config, FS).unwrap();
    assert!(
        run(&mut config, growth.clone()) && !run(&mut config, growth),
        "a plan counts once"
    );

    trim(&mut config);
    assert_eq!(
        (
            config.mirrors.len(),
            config.revision().0 - before.revision().0
        ),
        (1, 2)
    );
    assert_eq!(config.epoch, before.epoch);
}

#[test]
fn one_node_hears_of_one_copy() {
    let refusal = create(&mut cluster(&[64]), Sizing::Pooled(None), None).unwrap_err();
    assert!(
        refusal.contains("join") && refusal.ends_with("--copies 1"),
        "{refusal}"
    );
}

#[test]
fn trims_leave_the_reserve() {
    let mut config = cluster(&[64; 3]);
    create(&mut config, Sizing::Reserved(Some(40 * REGION)), None).unwrap();
    trim(&mut config);
    assert_eq!(config.size_of(FS) / REGION, 40);
    assert!(pool(
        &mut config,
        PoolCommand::SetReserve(FS, 21 * REGION - 1)
    ));

    trim(&mut config);
    assert!(
        (21..25).contains(&(config.size_of(FS) / REGION)),
        "{}",
        config.size_of(FS)
    );
    assert!(
        !pool(&mut config, PoolCommand::SetReserve(FS, 41 * REGION)),
        "the limit stays"
    );
    assert_eq!(fill(&mut config), 40);
}

#[test]
fn file_systems_get_all_promised_space() {
    let cases: [(&[u64], u64); 5] = [
        (&[15; 3], 22),
        (&[LARGE; 3], 96_000),
        (&[100, 200, 9000], 300),
        (&[65_536; 12], 393_216),
        (&[977, 1501, 733, 64], 1637),
    ];
    for (disks, regions) in cases {
        let mut config = pooled(disks);
        assert_eq!((promised(&config), fill(&mut config)), (regions, regions));
        assert!(
            config
                .mirrors
                .values()
                .all(|mirror| mirror.blocks.is_power_of_two())
        );
        assert!(
            config.mirrors.len() < 25 * disks.len(),
            "{} mirrors on {disks:?}",
            config.mirrors.len()
        );
    }
}

#[test]
fn new_mirrors_have_two_regions() {
    assert!(
        pooled(&[32; 3])
            .mirrors
            .values()
            .all(|mirror| u64::from(mirror.blocks) == 2 * REGION)
    );
    let mut config = cluster(&[32; 3]);
    create(&mut config, Sizing::Pooled(Some(1)), None).unwrap();
    assert_eq!(fill(&mut config), 1, "the limit allows no more");
}

#[test]
fn reservations_are_exact() {
    for regions in [1, 7, 1000, 1499] {
        let mut config = cluster(&[1000; 3]);
        create(&mut config, Sizing::Reserved(Some(regions * REGION)), None).unwrap();
        assert_eq!(config.size_of(FS), regions * REGION);
        let rest = enlargement(&config, FS, None).unwrap();
        assert!(run(&mut config, rest) && config.size_of(FS) == 1500 * REGION);
    }

    let refusal = create(
        &mut cluster(&[16; 2]),
        Sizing::Reserved(Some(17 * REGION)),
        None,
    )
    .unwrap_err();
    assert!(
        refusal.contains("1088 MiB requested, 1024 MiB available"),
        "{refusal}"
    );
}

#[test]
fn a_full_pool_names_the_remedy() {
    let mut config = cluster(&[16; 2]);
    create(&mut config, Sizing::Reserved(Some(16 * REGION)), None).unwrap();

    let refusal = enlargement(&config, FS, None).unwrap_err();
    assert!(refusal.contains("add disks"), "{refusal}");
}

#[test]
fn promises_hold_while_nodes_are_down() {
    let cases: [(&[u64], &[u32]); 4] = [
        (&[LARGE; 3], &[3]),
        (&[100; 2], &[2]),
        (&[500; 5], &[4, 5]),
        (&[900, 100, 700], &[3]),
    ];
    for (disks, absent) in cases {
        let mut config = pooled(disks);
        for node in absent {
            down(&mut config, NodeId(*node));
        }
        let promised = promised(&config);
        let delivered = fill(&mut config);
        assert!(
            delivered >= promised && delivered <= promised + promised / 100,
            "{disks:?}: {delivered} of {promised}"
        );
    }
}

/// Four file systems grow and shrink, and end at 60 % of the pool. Two nodes can hold 66 %.
#[test]
fn a_fragmented_pool_drains_and_heals() {
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let mut config = cluster(&[LARGE; 3]);
        let all: Vec<FsId> = (0..4)
            .map(|_| create(&mut config, Sizing::Pooled(None), None).unwrap())
            .collect();
        let used = |config: &Config| {
            all.iter()
                .map(|fs| config.size_of(*fs) / REGION)
                .sum::<u64>()
                * 100
                / (3 * LARGE / 2)
        };

        for goal in [50, 20, 80, 30, 70, 40, 90, 60] {
            while used(&config) < goal && grow(&mut config, *rng.pick(&all).unwrap()) {}
            while used(&config) > goal {
                let mirrors = Vec::from_iter(config.releasable(*rng.pick(&all).unwrap()));
                let release = PoolCommand::Release {
                    revision: config.revision(),
                    mirrors: rng.pick(&mirrors).copied().into_iter().collect(),
                };
                pool(&mut config, release);
            }
            config = mended(&config);
        }

        for node in config.nodes.keys() {
            let after = foresight::without(&config, *node);
            assert_eq!(after.lacking().next(), None, "seed {seed}");
        }
        let drain = Command::Pool(PoolCommand::Drain(Drainee::Node(NodeId(1)), true));
        assert_eq!(preview(&config, &drain).err(), None, "seed {seed}");
    }
}

#[test]
fn one_larger_node_helps_a_full_pool() {
    let mut config = pooled(&[LARGE; 3]);
    let before = fill(&mut config);
    add_disk(&mut config, NodeId(1), 8000);
    assert_eq!(fill(&mut balanced(&config)) - before, 4000);
}

#[test]
fn moves_make_space_for_a_heal() {
    let mut config = pooled(&[16; 4]);
    while config.size_of(FS) < 27 * REGION && grow(&mut config, FS) {}
    assert_eq!(healing(&config).unhealable.len(), 4);
    assert!(lose(&mut config, NodeId(4)));
    pool(&mut config, PoolCommand::StopBalance(true));
    assert!(mended(&config).lacking().next().is_some());
    add_disk(&mut config, NodeId(3), 32);
    assert_eq!(mended(&config).lacking().count(), 0);
}

#[test]
fn growth_leaves_emptied_windows_alone() {
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let mut config = pooled(&[200; 4]);
        fill(&mut config);
        let mirrors = config
            .releasable(FS)
            .into_iter()
            .filter(|_| rng.percent(26))
            .collect();
        let release = PoolCommand::Release {
            revision: config.revision(),
            mirrors,
        };

        pool(&mut config, release);
        config = mended(&config);
        lose(&mut config, NodeId(4));
        add_disk(&mut config, NodeId(1), 40);

        let expected = mended(&config).lacking().count();
        while let Some(change) = next_repair(&config) {
            run(&mut config, change);
            fill(&mut config);
            super::foresight::finish_work(&mut config);
            fill(&mut config);
        }

        assert!(
            config.lacking().count() <= expected,
            "seed {seed}: {} instead of {expected}",
            config.lacking().count()
        );
    }
}

#[test]
fn rebuilds_read_from_all_nodes() {
    let mut config = pooled(&[1000, 1001, 1002, 1003, 1004, 1005]);
    fill(&mut config);
    let nodes = |mirror: &crate::config::MirrorInfo| {
        VecSet::from_iter(mirror.members.iter().map(|copy| copy.disk))
    };
    assert_eq!(
        config
            .mirrors
            .values()
            .map(nodes)
            .collect::<VecSet<_>>()
            .len(),
        15,
        "every pair shares a mirror"
    );
}

#[test]
fn copies_lie_in_different_racks() {
    let mut config = racks("aabbc", 100);
    create(&mut config, Sizing::Pooled(None), Some("rack")).unwrap();
    assert_eq!((promised(&config), fill(&mut config)), (250, 250));
    assert!(
        config
            .mirrors
            .values()
            .all(|mirror| config.is_spread(mirror))
    );
    assert!(
        create(&mut racks("aa", 100), Sizing::Pooled(None), Some("rack"))
            .unwrap_err()
            .contains("node label")
    );
}

#[test]
fn a_later_spread_moves_the_copies() {
    let mut config = racks("aabbc", 100);
    create(&mut config, Sizing::Pooled(Some(100 * REGION)), None).unwrap();
    fill(&mut config);
    let spread = |key: &str| Command::Pool(PoolCommand::SetSpread(FS, Some(key.into())));
    assert!(
        preview(&config, &spread("row")).is_err()
            && !preview(&config, &spread("rack"))
                .unwrap()
                .mirrors
                .is_empty()
    );

    run(&mut config, spread("rack"));
    let config = balanced(&config);
    assert!(
        config
            .mirrors
            .values()
            .all(|mirror| config.is_spread(mirror) && mirror.members.len() == 2)
    );
}

#[test]
fn writers_can_wait_for_moves() {
    let mut config = racks("aabbc", 100);
    create(&mut config, Sizing::Pooled(None), None).unwrap();
    while config.size_of(FS) < 200 * REGION && grow(&mut config, FS) {}
    pool(&mut config, PoolCommand::SetSpread(FS, Some("rack".into())));
    let moves = next_change(&config).unwrap();
    run(&mut config, moves);
    assert!(
        (1..=5).contains(&config.placement.moves.len())
            && config.space_soon_for(FS) > config.space_for(FS)
    );
}

#[test]
fn no_writer_waits_for_a_stuck_move() {
    let mut config = pooled(&[20; 3]);
    let mirror = MirrorId(1);
    let [from, partner] = [0, 1].map(|at| config.mirrors[&mirror].members[at].disk);
    let mut draft = Draft::of(&config);
    let place = draft.place_move(&draft.space, mirror, from, |_| true);
    draft.add_copy(
        mirror,
        place.unwrap(),
        crate::config::CopyRole::Replaces(from),
    );
    assert!(run(&mut config, draft.command().unwrap()));

    down(&mut config, NodeId(partner.0));
    config = mended(&config);
    fill(&mut config);
    assert_eq!(config.placement.moves.len(), 1);
    assert_eq!(config.space_soon_for(FS), 0);
}

#[test]
fn too_few_racks_cost_no_copies() {
    let mut config = racks("aabbb", 14);
    create(&mut config, Sizing::Pooled(None), Some("rack")).unwrap();
    for node in 1..=2 {
        assert!(pool(
            &mut config,
            PoolCommand::Drain(Drainee::Node(NodeId(node)), true)
        ))
    }

    let mut config = mended(&config);
    assert_eq!(
        (
            promised(&config),
            fill(&mut config),
            config.lacking().count()
        ),
        (21, 21, 0)
    );
}

#[test]
fn no_drain_strands_an_earlier_one() {
    let drain = |node| Command::Pool(PoolCommand::Drain(Drainee::Node(NodeId(node)), true));
    for (first, second) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        let mut config = pooled(&[100; 3]);
        trim(&mut config);
        run(&mut config, drain(first));
        assert!(
            preview(&config, &drain(second)).is_err(),
            "n{first}, then n{second}"
        );
    }
}

#[test]
fn a_drain_outlives_its_target() {
    let mut config = pooled(&[100; 4]);
    pool(
        &mut config,
        PoolCommand::Drain(Drainee::Node(NodeId(2)), true),
    );

    let change = next_change(&config).unwrap();
    run(&mut config, change);
    let mut copies = config
        .mirrors
        .iter()
        .flat_map(|(id, mirror)| mirror.members.iter().map(move |copy| (*id, copy)));
    let (mirror, target) = copies
        .find(|(_, copy)| copy.state != MemberState::InSync)
        .map(|(id, copy)| (id, copy.disk))
        .unwrap();
    down(&mut config, NodeId(target.0));
    let end = mended(&config);
    assert!(end.is_complete(&end.mirrors[&mirror]) && end.mirrors[&mirror].members.len() == 2);
}

#[test]
fn the_log_refuses_unsafe_steps() {
    let mut config = pooled(&[20; 3]);
    let mirror = MirrorId(1);
    let revision = config.revision();
    let first = config.mirrors[&mirror].members[0].disk;
    let free = 0;
    let other = (1..=3)
        .map(DiskId)
        .find(|disk| config.can_take(*disk, mirror))
        .unwrap();
    let taken = config
        .mirrors
        .values()
        .flat_map(|mirror| &mirror.members)
        .find(|copy| copy.disk == other)
        .unwrap()
        .map
        .addr(0)
        .unwrap();
    let add = |disk, base| PlanStep::AddCopy {
        mirror,
        disk,
        base,
        from: None,
    };

    for step in [
        PlanStep::DropCopy(mirror, first),
        add(first, free),
        add(other, taken),
        add(other, 20 * REGION),
        add(other, u64::MAX),
    ] {
        assert!(
            !pool(
                &mut config,
                PoolCommand::Steps(revision, vec![step.clone()])
            ),
            "{step:?}"
        );
    }

    assert!(!pool(
        &mut config,
        PoolCommand::Steps(
            revision,
            vec![add(other, free), PlanStep::DropCopy(mirror, first)]
        )
    ));
    assert!(pool(
        &mut config,
        PoolCommand::Steps(revision, vec![add(other, free)])
    ));
    assert!(
        !pool(
            &mut config,
            PoolCommand::Steps(revision, vec![PlanStep::DropCopy(mirror, other)])
        ),
        "the plan is outdated"
    );
}

fn sync_some(config: &mut Config, rng: &mut Rng) {
    let sourced = config
        .mirrors
        .iter()
        .filter(|(_, mirror)| mirror.members.iter().any(|copy| config.is_current(copy)));
    let copies =
        sourced.flat_map(|(id, mirror)| mirror.members.iter().map(|copy| (*id, copy.disk)));
    run(
        config,
        Command::MembersSynced {
            copies: copies.filter(|_| rng.percent(80)).collect(),
            epoch: config.epoch,
        },
    );
}

fn disturb(config: &mut Config, rng: &mut Rng) {
    let node = NodeId(rng.range(1..7) as u32);
    let disk = DiskId(rng.range(1..10) as u32);
    let rack = Some(rng.below(3).to_string());
    match rng.below(30) {
        0 if config.next.node < 7 => join(config, rng.range(10..90)),
        1 => down(config, node),
        2..=6 => up(config, node),
        7 | 8 if config.level < Level::FLOOR => {
            let mirrors = config.filesystems[&FS].mirrors.len() as u32;
            pool(config, PoolCommand::Extend(FS, mirrors));
        }
        7 | 8 => drop(grow(config, FS)),
        9 => drop(pool(config, PoolCommand::SetCopies(FS, rng.below(4) as u8))),
        10 => drop(run(
            config,
            Command::NodeLeave {
                node,
                leave: rng.percent(30),
            },
        )),
        11 => drop(run(
            config,
            Command::NodeRemove {
                node,
                accept_loss: false,
            },
        )),
        12 => drop(pool(
            config,
            PoolCommand::Drain(Drainee::Disk(disk), rng.percent(40)),
        )),
        13 => add_disk(config, node, rng.range(5..60)),
        14 => drop(run(
            config,
            if rng.percent(30) {
                Command::DiskMissing { disk }
            } else {
                Command::DiskFound { disk }
            },
        )),
        15 => drop(run(config, Command::DiskAdopt { disk, node })),
        16 | 17 => drop(pool(config, PoolCommand::Label(node, "rack".into(), rack))),
        18 => drop(pool(
            config,
            PoolCommand::SetSpread(FS, rng.percent(70).then(|| "rack".into())),
        )),
        19 => drop(run(
            config,
            Command::DiskLeave {
                disk,
                leave: rng.percent(30),
            },
        )),
        20..=24 => sync_some(config, rng),
        _ => {
            for disk in config.disks.values_mut().filter(|disk| !disk.is_out()) {
                disk.waste.clear();
            }
        }
    }
}

/// A cluster of version 0.2.0, whose commands choose the places themselves.
fn old_pooled(disks: &[u64]) -> Config {
    let mut config = cluster_at(Level::old(2), disks);
    let create = PoolCommand::Create {
        name: FS.to_string(),
        uuid: [2; 16],
        copies: 2,
        limit: None,
    };
    assert!(pool(&mut config, create));
    run(&mut config, Command::FsFormatted { fs: FS });
    config
}

/// What the leader of any level proposes next.
fn change_of_leader(config: &Config) -> Option<Command> {
    if config.level >= Level::FLOOR {
        return next_change(config);
    }
    let old = [
        Command::HealNeediestFirst,
        Command::Pool(PoolCommand::Balance),
    ];
    old.into_iter().find(|command| {
        let mut after = config.clone();
        after.apply(command);
        after.epoch != config.epoch
    })
}

/// Half of the clusters are upgraded from the old planners, and so have mirrors of any size. A
/// third have classes. All make stand-ins for absent copies now and then.
#[test]
fn plans_are_safe_and_end() {
    for seed in 0..std::env::var("PULSAR_SEEDS").map_or(300, |seeds| seeds.parse().unwrap()) {
        let mut rng = Rng::new(seed);
        let disks = [60, 90, 50];
        let mut config = if seed % 2 == 0 {
            pooled(&disks)
        } else {
            old_pooled(&disks)
        };

        for round in 0..200 {
            if round == 60 {
                config.raise_to(Level::OWN);
            }
            disturb(&mut config, &mut rng);
            if seed % 3 == 2 && config.level == Level::OWN {
                classes::disturb_classes(&mut config, &mut rng);
            }
            if config.level == Level::OWN {
                stand_ins::disturb_healing(&mut config, &mut rng);
            }
            if let Some(change) = change_of_leader(&config).filter(|_| rng.percent(70)) {
                stand_ins::change(&mut config, &change, seed);
            }
        }

        let mut rounds = 0;
        loop {
            for _ in 0..8 {
                sync_some(&mut config, &mut rng);
            }
            for disk in config.disks.values_mut().filter(|disk| !disk.is_out()) {
                disk.waste.clear();
            }

            let Some(change) = next_change(&config) else {
                break;
            };

            rounds += 1;
            assert!(
                run(&mut config, change.clone()) && rounds < 300,
                "seed {seed} never rests: {change:?}"
            );
        }

        classes::check_rest(&config, seed);
        if !config.stand_ins.all().is_empty() {
            stand_ins::check_promise(&config, seed);
        }
        for mirror in config
            .mirrors
            .values()
            .filter(|mirror| config.is_complete(mirror))
        {
            let current = mirror
                .members
                .iter()
                .filter(|copy| copy.state == MemberState::InSync && config.stays(copy.disk));
            assert!(
                current.count() <= config.wanted(mirror) + 1,
                "seed {seed}: {mirror:?}"
            );
        }
    }
}

/// From 2^24 on, the inodes of a mirror would look like those of a snapshot.
#[test]
fn mirror_numbers_stay_below_the_slots() {
    let mut config = cluster(&[LARGE; 3]);
    create(&mut config, Sizing::Pooled(None), None).unwrap();
    let reserved = create(&mut config, Sizing::Reserved(Some(REGION)), None).unwrap();
    config.next.mirror = (1 << 24) - 1;
    assert!(!grow(&mut config, FS));
    assert_eq!(config.space_for(FS), 0, "`df` must promise nothing");
    for refusal in [
        create(&mut config, Sizing::Pooled(None), None).err(),
        enlargement(&config, reserved, None).err(),
    ] {
        assert!(refusal.is_some_and(|why| why.contains("numbers")));
    }
}

/// Three full nodes with four disks each, and an empty one whose first moves have begun.
fn balancing_a_new_node() -> Config {
    let mut config = pooled(&[256; 3]);
    for node in (1..=4).map(NodeId) {
        if !config.nodes.contains_key(&node) {
            fill(&mut config);
            join(&mut config, 256);
        }
        for _ in 0..3 {
            add_disk(&mut config, node, 256);
        }
    }

    let moves = next_change(&config).unwrap();
    assert!(run(&mut config, moves));
    config
}

#[test]
fn balancing_fills_all_new_disks_at_once() {
    let config = balancing_a_new_node();
    let moves = config.placement.moves.values();
    let disks = VecSet::from_iter(moves.flat_map(|going| [going.from, going.to]));
    assert_eq!((config.placement.moves.len(), disks.len()), (4, 8));
}

#[test]
fn a_failed_disk_has_no_new_copies() {
    let mut config = balancing_a_new_node();
    let (&mirror, going) = config.placement.moves.iter().next().unwrap();
    let disk = going.to;

    down(&mut config, NodeId(4));
    up(&mut config, NodeId(4));
    assert!(config.background.is_new(mirror, disk));
    run(&mut config, Command::DiskFault { disk });
    assert!(!config.background.is_new(mirror, disk));
}
