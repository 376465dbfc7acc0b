//! Pins the effect of random commands at each level that a release has had.
//!
//! The digests come from 1.0.0-rc.4. They depend on the commands too, so these never change either.

use crate::config::{
    Applied, Choice, Class, ClassCommand, Command, Comparison, Config, Drainee, Gap, PlanStep,
    PoolCommand, Position, Priority, REGION, RetentionCommand, Rollback, RollbackCommand, Schedule,
    ScopedSchedule, SiteCommand, Sizing, SnapshotCommand, SoleCopyCommand, StandInCommand,
    Succession, TargetPlace, TimingCommand, UsedNumbers,
};
use crate::ids::{DiskId, Epoch, FsId, Incarnation, MirrorId, NodeId, REGION_BLOCKS};
use crate::prng::Prng;
use crate::{Timing, VecSet};

const SEEDS: u64 = 150;
const COMMANDS_PER_LEVEL: usize = 150;
/// For each level from 0 to 14, the digest of all configurations that its commands have left.
const DIGESTS: [u64; 15] = [
    0x5fdb_2eed_5b6c_ae4a,
    0x93b1_2620_88bb_c35f,
    0xcaad_83af_af72_5fab,
    0x903b_700b_f45b_9bd9,
    0xf18e_9368_0313_4125,
    0xaa0c_9f67_167e_e9ed,
    0xa6b2_edd9_fd0e_e625,
    0x0d31_bfd3_15d6_e2ac,
    0xdd9b_486a_be21_da5d,
    0xd422_8f61_2fbd_f24f,
    0x7167_cd3b_a857_8c8a,
    0x3bd0_bd34_d154_181b,
    0x693f_3202_1dd7_b127,
    0xbe39_ed7f_2dcd_0240,
    0x2f30_b1de_ef11_ea76,
];

/// What a command is about.
struct Subjects {
    node: NodeId,
    disk: DiskId,
    other_disk: DiskId,
    fs: FsId,
    mirror: MirrorId,
    /// The disk of one of that mirror's copies.
    holder: DiskId,
    drainee: Drainee,
}

fn pick<T: Default>(rng: &mut Prng, all: impl Iterator<Item = T>) -> T {
    let mut all = Vec::from_iter(all);
    if all.is_empty() {
        return T::default();
    }
    all.swap_remove(rng.below(all.len() as u64) as usize)
}

fn subjects(rng: &mut Prng, config: &Config) -> Subjects {
    let node = pick(rng, config.nodes.keys().copied());
    let disk = pick(rng, config.disks.keys().copied());
    let mirror = pick(rng, config.mirrors.keys().copied());
    let copies = config.mirrors.get(&mirror).into_iter();
    let holders = copies.flat_map(|info| &info.members).map(|copy| copy.disk);
    let mut neighbours = Vec::from_iter(config.disks.keys().copied());
    neighbours.retain(|other| config.node_of(*other) == config.node_of(disk));

    Subjects {
        node,
        disk,
        other_disk: pick(rng, neighbours.into_iter()),
        fs: pick(rng, config.filesystems.keys().copied()),
        mirror,
        holder: pick(rng, holders),
        drainee: if rng.one_in(2) {
            Drainee::Node(node)
        } else {
            Drainee::Disk(disk)
        },
    }
}

/// Deaths, returns and resyncs.
fn frequent(rng: &mut Prng, config: &Config, about: &Subjects) -> Command {
    let Subjects { node, disk, .. } = *about;
    let epoch = config.epoch;
    let mut copies = Vec::new();
    for (id, mirror) in &config.mirrors {
        copies.extend(mirror.members.iter().map(|copy| (*id, copy.disk)));
    }
    copies.retain(|_| !rng.one_in(3));
    let waste = config.disks.get(&disk).and_then(|info| info.waste.first());

    match (rng.below(12), waste) {
        (0..4, _) => {
            let host = if rng.one_in(8) {
                rng.below(5)
            } else {
                node.0.into()
            };
            Command::NodeUp {
                node,
                incarnation: Incarnation(epoch.0 + 1),
                addr: format!("n{host}:1"),
            }
        }
        (4 | 5, _) => Command::NodesDown {
            nodes: vec![(node, Incarnation(u64::MAX))],
        },
        (6 | 7, _) => Command::Recovered { epoch },
        (8 | 9, Some(&area)) => Command::AreaCleared { disk, area },
        _ => Command::MembersSynced {
            copies,
            epoch: Epoch(epoch.0.saturating_sub(rng.below(3))),
        },
    }
}

fn of_machines(rng: &mut Prng, config: &Config, about: &Subjects) -> Vec<Command> {
    let Subjects { node, disk, .. } = *about;
    let name = format!("n{}", config.next.node);
    let addr = format!("{name}:1");
    let leave = rng.one_in(2);
    let mut disks = VecSet::from_iter(config.disks.keys().copied());
    disks.retain(|disk| config.node_of(*disk) == Some(node));

    vec![
        Command::NodeJoin {
            name: name.clone(),
            addr: addr.clone(),
        },
        Command::NodeSucceed {
            claim: Succession { node, disks },
            name,
            addr,
            key: [config.next.node as u8; 32],
            token: [1; 32],
        },
        Command::NodeRejoin {
            node,
            memory: rng.below(9) as u32,
            used: UsedNumbers::of(config),
        },
        Command::NodeRemove {
            node,
            accept_loss: !rng.one_in(4),
        },
        Command::NodeLeave { node, leave },
        add_disk(config, node),
        Command::DiskFault { disk },
        Command::DiskMissing { disk },
        Command::DiskFound { disk },
        Command::DiskRestored { disk },
        Command::DiskBehind {
            disk,
            epoch: Epoch(rng.below(config.epoch.0)),
        },
        Command::DiskReplace {
            old: disk,
            new: about.other_disk,
        },
        Command::DiskLeave { disk, leave },
        Command::DiskAdopt { disk, node },
        Command::Pool(PoolCommand::Drain(about.drainee, leave)),
        Command::Pool(PoolCommand::GrowDisk {
            disk,
            blocks: 40 * REGION,
            is_clear: leave,
        }),
    ]
}

fn add_disk(config: &Config, node: NodeId) -> Command {
    let number = config.next.disk;
    Command::DiskAdd {
        node,
        uuid: u128::from(number).to_le_bytes(),
        blocks: u64::from(20 + number % 3 * 6) * REGION,
    }
}

fn of_space(rng: &mut Prng, config: &Config, about: &Subjects) -> Vec<Command> {
    let fs = about.fs;
    let name = format!("f{}", config.next.fs);
    let uuid = [config.next.fs as u8; 16];
    let copies = 1 + rng.below(3) as u8;
    let blocks = Some((1 + rng.below(6)) * REGION);
    let mirrors = config
        .filesystems
        .get(&fs)
        .map_or(0, |info| info.mirrors.len() as u32);

    let mut commands = vec![
        Command::FsCreate {
            name: name.clone(),
            uuid,
            copies,
            blocks,
        },
        Command::FsFormatted { fs },
        Command::FsGrow {
            fs,
            mirrors,
            blocks,
        },
        Command::Heal,
        Command::HealNeediestFirst,
    ];
    if rng.one_in(4) {
        commands.push(Command::FsDelete { fs });
        commands.push(Command::ClearFreeSpace { disk: about.disk });
    }
    let of_pool = [
        PoolCommand::Create {
            name,
            uuid,
            copies,
            limit: blocks,
        },
        PoolCommand::Extend(fs, mirrors),
        PoolCommand::Balance,
        PoolCommand::SetLimit(fs, None),
        PoolCommand::SetCopies(fs, rng.below(4) as u8),
        PoolCommand::SetReserve(fs, REGION),
        PoolCommand::Release {
            revision: config.revision(),
            mirrors: [about.mirror].into(),
        },
    ];
    commands.extend(of_pool.map(Command::Pool));
    commands
}

fn plans(rng: &mut Prng, config: &Config, about: &Subjects) -> Vec<PoolCommand> {
    let Subjects {
        disk,
        mirror,
        holder,
        ..
    } = *about;
    let base = (10 + rng.below(20)) * REGION;
    let mirror_of = |fs| PlanStep::AddMirror {
        fs,
        blocks: REGION_BLOCKS,
        areas: vec![(disk, base), (holder, base)],
    };
    let fs = FsId(config.next.fs);
    let creation = PlanStep::AddFs {
        fs,
        name: format!("f{}", fs.0),
        uuid: [fs.0 as u8; 16],
        copies: 2,
        sizing: Sizing::Pooled(None),
        spread: None,
    };
    let from = rng.one_in(2).then_some(holder);

    let plans = [
        vec![PlanStep::AddCopy {
            mirror,
            disk,
            base,
            from,
        }],
        vec![PlanStep::AddStandIn(mirror, disk, base)],
        vec![PlanStep::DropCopy(mirror, holder)],
        vec![mirror_of(about.fs)],
        vec![
            creation,
            PlanStep::Choose(fs, Choice::default()),
            mirror_of(fs),
        ],
    ];
    plans
        .map(|steps| PoolCommand::Steps(config.revision(), steps))
        .into()
}

fn of_losses(rng: &mut Prng, config: &Config, about: &Subjects) -> Vec<PoolCommand> {
    let Subjects {
        fs,
        disk,
        holder,
        drainee,
        ..
    } = *about;
    let epoch = config.epoch;
    let image = Epoch(rng.below(epoch.0));
    let rollback = Rollback {
        gap: Gap {
            after: Position {
                epoch: image,
                sequence: 5,
            },
            until: epoch,
        },
        lost: image,
        recovered: image,
        witnesses: [holder].into(),
    };
    let comparison = Comparison {
        rollbacks: [(disk, rollback)].into(),
        ..Comparison::default()
    };

    vec![
        PoolCommand::Rollbacks(RollbackCommand::Compared(epoch, comparison)),
        PoolCommand::Rollbacks(RollbackCommand::Keep(fs, about.node)),
        PoolCommand::GiveUpDisk(disk),
        PoolCommand::AcceptLoss(drainee),
        PoolCommand::SoleCopies(SoleCopyCommand::Drain(drainee)),
        PoolCommand::Repaired(fs, epoch),
        PoolCommand::Acknowledge(epoch),
        PoolCommand::HolesFilled([about.mirror].into()),
    ]
}

fn settings(config: &Config, about: &Subjects) -> Vec<PoolCommand> {
    let Subjects { fs, node, disk, .. } = *about;
    let schedule = Schedule::default();
    let scoped = ScopedSchedule {
        paths: vec!["/wiki".into()],
        ..ScopedSchedule::default()
    };
    let timing = TimingCommand::Set {
        from: Box::new(Timing::quick()),
        to: Box::new(Timing::patient()),
    };
    let mut nodes = VecSet::from_iter(config.nodes.keys().copied());
    if config.returns.is_empty() {
        // The cluster lacks the pool, and must stay at its level.
        nodes.clear();
    }

    vec![
        PoolCommand::Label(node, "rack".into(), Some(disk.to_string())),
        PoolCommand::SetSpread(fs, Some("rack".into())),
        PoolCommand::Snapshots(fs, SnapshotCommand::Schedule(Some(schedule))),
        PoolCommand::Retention(fs, RetentionCommand::Pause),
        PoolCommand::Retention(fs, RetentionCommand::SetScopedSchedule(scoped)),
        PoolCommand::Sites(fs, SiteCommand::Replicate("b".into(), Box::default())),
        PoolCommand::Sites(fs, SiteCommand::DefaultSchedule(schedule)),
        PoolCommand::Sites(fs, SiteCommand::Place("b".into(), TargetPlace::Root)),
        PoolCommand::Timings(timing),
        PoolCommand::SetPriority(Priority::Balanced),
        PoolCommand::Classes(ClassCommand::SetDisk(disk, Class::Ssd)),
        PoolCommand::SetEvents(fs, true),
        PoolCommand::StandIns(StandInCommand::Switch(true)),
        // Several nodes may have proposed the same rise, and a node may have joined since.
        PoolCommand::Enable(nodes),
        PoolCommand::EnableShrinking(VecSet::new()),
        PoolCommand::EnableSafeguards(VecSet::new()),
        PoolCommand::EnableSectors(VecSet::new()),
    ]
}

fn random_command(rng: &mut Prng, config: &Config) -> Command {
    let about = subjects(rng, config);
    let of_pool = |all: Vec<PoolCommand>| Vec::from_iter(all.into_iter().map(Command::Pool));
    let mut commands = match rng.below(16) {
        0..4 => of_machines(rng, config, &about),
        4..6 => of_space(rng, config, &about),
        6 => of_pool(plans(rng, config, &about)),
        7 => of_pool(of_losses(rng, config, &about)),
        8 => of_pool(settings(config, &about)),
        _ => return frequent(rng, config, &about),
    };
    commands.swap_remove(rng.below(commands.len() as u64) as usize)
}

/// Four nodes with two disks each and a file system, as the first release has made them.
fn first_cluster() -> Config {
    let mut config = Config::default();
    config.apply(&Command::Init {
        cluster: [1; 16],
        name: "test".into(),
    });
    config.apply(&Command::TokenAdd {
        hash: [1; 32],
        expires_unix: 9,
    });
    for node in (1..=4).map(NodeId) {
        let name = format!("n{}", node.0);
        let addr = format!("{name}:1");
        config.apply(&Command::NodeJoin {
            name,
            addr: addr.clone(),
        });
        config.apply(&Command::NodeUp {
            node,
            incarnation: Incarnation(1),
            addr,
        });
        for _ in 0..2 {
            config.apply(&add_disk(&config, node));
        }
    }
    config.apply(&Command::FsCreate {
        name: "f".into(),
        uuid: [9; 16],
        copies: 2,
        blocks: Some(8 * REGION),
    });
    config
}

/// Applies a command, and adds the result to a digest by FNV-1a.
fn apply(config: &mut Config, command: &Command, digest: &mut u64) {
    let before = config.clone();
    if matches!(config.apply(command), Applied::Refused(_)) {
        assert_eq!(*config, before, "{command:?}");
    }

    let bytes = postcard::to_vec(config).unwrap();
    for byte in config.append_sections(bytes).unwrap() {
        *digest = (*digest ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    }
}

#[test]
fn commands_keep_their_effect_at_each_level() {
    let mut digests = [0; DIGESTS.len()];
    for seed in 0..SEEDS {
        let mut rng = Prng::new(seed);
        let mut config = first_cluster();
        // Random commands wear a cluster out, so each one gets them at only two levels.
        let first = seed as usize % DIGESTS.len();
        for (level, digest) in digests.iter_mut().enumerate() {
            if level > 0 {
                let raise = config.raise();
                apply(&mut config, &raise, digest);
            }
            if level == first || level == first + 1 {
                for _ in 0..COMMANDS_PER_LEVEL {
                    let command = random_command(&mut rng, &config);
                    apply(&mut config, &command, digest);
                }
            }
        }
    }
    assert_eq!(digests, DIGESTS, "{digests:#x?}");
}
