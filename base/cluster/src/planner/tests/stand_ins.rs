//! Tests the stand-ins, the space of writers beside them, and dead disks with sole copies.

use super::super::foresight::finish_work;
use super::super::space::Space;
use super::*;
use crate::config::{BlockSpan, HealingSwitch, LostRun, Member, SoleCopyCommand, StandInCommand};
use crate::ids::BlockNo;

type Copies = VecSet<(MirrorId, DiskId)>;

const DEAD: DiskId = DiskId(2);

fn copies_that(config: &Config, is_meant: impl Fn(MirrorId, &Member) -> bool) -> Copies {
    let mut copies = Copies::new();
    for (id, mirror) in &config.mirrors {
        let meant = mirror.members.iter().filter(|copy| is_meant(*id, copy));
        copies.extend(meant.map(|copy| (*id, copy.disk)));
    }
    copies
}

fn absent(config: &Config) -> Copies {
    copies_that(config, |_, copy| !config.serves(copy.disk))
}

fn plan_within(config: &Config, free_blocks: Option<u64>) -> StandInPlan {
    let disks = config.disks.keys().copied().collect();
    stand_ins(config, &absent(config), &[Storage { disks, free_blocks }])
}

/// Begins the stand-ins for all absent copies. Returns whether there are new ones.
fn begin(config: &mut Config) -> bool {
    let Some(command) = plan_within(config, None).command else {
        return false;
    };
    assert!(run(config, command.clone()), "{command:?}");
    true
}

fn fail(config: &mut Config, disk: DiskId) {
    let epoch = config.epoch;
    run(config, Command::Recovered { epoch });
    run(config, Command::DiskFault { disk });
}

fn healed() -> Config {
    let mut config = pooled(&[100; 4]);
    grow(&mut config, FS);
    fail(&mut config, DEAD);
    assert!(begin(&mut config));
    let config = mended(&config);
    assert!(config.mirrors.values().all(|m| config.is_complete(m)));
    config
}

fn offered(config: &Config) -> u64 {
    (config.size_of(FS) + config.space_promised_to(FS)) / REGION
}

/// Makes the leader's next change. An absent regular copy may go only if the other regular ones are
/// enough, or if an administrator wants that.
pub(super) fn change(config: &mut Config, change: &Command, seed: u64) {
    let before = config.clone();
    assert!(run(config, change.clone()), "seed {seed}: {change:?}");

    for (id, disk) in &absent(&before) - &absent(config) {
        let Some(mirror) = config.mirrors.get(&id) else {
            continue;
        };
        let is_regular = |copy: &Member| !config.stand_ins.contains(id, copy.disk);
        let regular =
            config.count_copies(mirror, |copy| is_regular(copy) && config.is_current(copy));
        let has_stayed = mirror.members.iter().any(|copy| copy.disk == disk);
        let must_stay = before.stand_ins.has_any_for(id)
            && before.stays(disk)
            && before.rollbacks.is_filled(id, disk);
        assert!(
            has_stayed || !must_stay || regular >= config.wanted(mirror),
            "seed {seed}: {id} loses its absent copy on {disk}"
        );
    }
}

/// Lets some absences last too long, or lets a writer reclaim stand-ins.
pub(super) fn disturb_healing(config: &mut Config, rng: &mut Rng) {
    match rng.below(20) {
        0..=5 if config.stand_ins.is_on() => {
            begin(config);
        }
        6 => {
            let switch = StandInCommand::Switch(rng.percent(80));
            assert!(pool(config, PoolCommand::StandIns(switch)));
        }
        7 | 8 => {
            let mut copies = config.stand_ins.all().clone();
            copies.retain(|_| rng.percent(30));
            let reclaim = StandInCommand::Reclaim(copies);
            assert!(pool(config, PoolCommand::StandIns(reclaim)));
        }
        _ => {}
    }
}

/// Writes until the pool is full, while the leader heals as much as it can. Returns the regions.
fn fill_beside_healing(config: &mut Config, seed: u64) -> u64 {
    for _ in 0..10_000 {
        if grow(config, FS) {
            continue;
        }
        let Some(command) = reclaim(config, FS) else {
            return config.size_of(FS) / REGION;
        };

        assert!(run(config, command));
        let given_back = config.stand_ins.reclaimed().clone();
        assert!(config.space_soon_for(FS) > config.space_for(FS));
        *config = mended(config);
        begin(config);
        assert!(
            given_back.is_disjoint(config.stand_ins.all()),
            "seed {seed}: a stand-in returns before the writer has its space"
        );
        *config = mended(config);
    }
    panic!("seed {seed}: the writer never ends");
}

/// Whether a reclaimed stand-in has become the only current copy of its mirror before its drop.
fn has_reclaimed_last_copy(config: &Config) -> bool {
    let mut stand_ins = config.stand_ins.reclaimed().iter();
    stand_ins.any(|&(mirror, disk)| config.in_sync_disks(mirror) == [disk])
}

/// Asserts that a writer gets what `df` shows, whatever has happened to the cluster. The leader
/// repairs and heals meanwhile.
pub(super) fn check_promise(config: &Config, seed: u64) {
    let mut config = mended(config);
    let takers = Space::of(&config).domain_space(&config, FS).domains;
    if takers
        .keys()
        .any(|node| config.domain_of(FS, *node).is_none())
    {
        // The labels name too few domains. With or without stand-ins, new copies then go to any
        // node, and later move into the space of the labelled ones.
        return;
    }

    if has_reclaimed_last_copy(&config) && config.stand_ins.is_on() {
        // It goes once another stand-in is filled, and no writer can take that one.
        begin(&mut config);
        config = mended(&config);
    }

    let promised = offered(&config);
    for _ in 0..1000 {
        if config.stand_ins.is_on() {
            begin(&mut config);
        }
        config = mended(&config);
        if grow(&mut config, FS) {
            continue;
        }

        let Some(command) = reclaim(&config, FS) else {
            let delivered = config.size_of(FS) / REGION;
            assert!(
                delivered >= promised,
                "seed {seed}: {delivered} of {promised}"
            );
            return;
        };
        assert!(run(&mut config, command));
        config = mended(&config);
    }
    panic!("seed {seed}: the writer never ends");
}

fn random_pool(rng: &mut Rng) -> Config {
    let disks = Vec::from_iter((0..rng.range(3..7)).map(|_| rng.range(20..200)));
    let mut config = pooled(&disks);
    let goal = promised(&config) * rng.range(5..90) / 100;
    while config.size_of(FS) < goal * REGION && grow(&mut config, FS) {}
    config
}

#[test]
fn healing_costs_writers_no_space() {
    let mut healed = 0;
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let mut config = random_pool(&mut rng);
        if seed % 2 == 0 {
            fail(&mut config, DEAD);
        } else {
            down(&mut config, NodeId(2));
        }

        let before = offered(&config);
        healed += u32::from(begin(&mut config));
        assert_eq!(offered(&config), before, "seed {seed}");
        if rng.percent(70) {
            config = mended(&config);
        }
        assert_eq!(offered(&config), before, "seed {seed}");

        let delivered = fill_beside_healing(&mut config, seed);
        assert!(delivered >= before, "seed {seed}: {delivered} of {before}");
    }
    assert!(healed > 50, "only {healed} pools had room");
}

/// The writer takes one region after the other, and the leader has time to act in between.
#[test]
fn steady_writers_never_wait_for_stand_ins() {
    let mut reclaims = 0;
    for seed in 0..20 {
        let mut config = random_pool(&mut Rng::new(seed));
        fail(&mut config, DEAD);
        begin(&mut config);
        config = mended(&config);

        let whole = offered(&config);
        for used in config.size_of(FS) / REGION..whole {
            let available = (whole - used) * REGION;
            let mut given_back = Copies::new();
            while let Some(command) = reclaim_ahead(&config, FS, available) {
                let in_mirrors = config.size_of(FS) - used * REGION;
                assert!(
                    in_mirrors < config.size_of(FS) / 20,
                    "seed {seed}: too early"
                );
                assert!(run(&mut config, command));
                given_back.extend(config.stand_ins.reclaimed().iter().copied());
                config = mended(&config);
                begin(&mut config);
                config = mended(&config);
                let is_gone = given_back.is_disjoint(config.stand_ins.all());
                assert!(is_gone, "seed {seed}: a stand-in comes and goes");
                reclaims += 1;
            }

            let has_space = config.size_of(FS) > used * REGION || grow(&mut config, FS);
            assert!(has_space, "seed {seed}: a wait at {used} of {whole}");
        }
    }
    assert!(reclaims > 20, "only {reclaims} reclaims");
}

#[test]
fn a_disk_gives_back_only_enough() {
    let mut config = healed();
    let (mirror, disk) = config.stand_ins.all()[0];
    let mut few = config.clone();
    assert!(run(&mut few, reclaim_on(&config, disk, 1).unwrap()));
    assert_eq!(*few.stand_ins.reclaimed(), [(mirror, disk)].into());

    let source = config.in_sync_disks(mirror)[0];
    fail(&mut config, source);
    if let Some(command) = reclaim_on(&config, disk, u64::MAX) {
        assert!(run(&mut config, command));
    }
    assert!(!config.stand_ins.reclaimed().contains(&(mirror, disk)));
}

#[test]
fn the_old_layout_returns_with_the_disks() {
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let mut config = random_pool(&mut rng);
        let before = config.mirrors.clone();
        let regular = copies_that(&config, |_, _| true);

        for _ in 0..60 {
            let node = NodeId(rng.range(1..7) as u32);
            let disk = DiskId(node.0);
            match rng.below(12) {
                0 => down(&mut config, node),
                1 => fail(&mut config, disk),
                2 | 3 => up(&mut config, node),
                4 | 5 => drop(run(&mut config, Command::DiskRestored { disk })),
                6..=8 => sync_some(&mut config, &mut rng),
                _ => finish_work(&mut config),
            }
            disturb_healing(&mut config, &mut rng);
            if let Some(command) = next_repair(&config) {
                change(&mut config, &command, seed);
            }

            let is_regular = |id, copy: &Member| !config.stand_ins.contains(id, copy.disk);
            assert_eq!(copies_that(&config, is_regular), regular, "seed {seed}");
        }

        for number in 1..7 {
            up(&mut config, NodeId(number));
            let disk = DiskId(number);
            run(&mut config, Command::DiskRestored { disk });
        }
        assert_eq!(mended(&config).mirrors, before, "seed {seed}");
    }
}

#[test]
fn upgraded_clusters_heal_only_when_asked() {
    assert!(pooled(&[20; 3]).stand_ins.is_on());

    let mut config = pooled(&[20; 3]);
    config.stand_ins.switch = HealingSwitch::Undecided;
    let start = PoolCommand::StandIns(StandInCommand::Switch(true));

    fail(&mut config, DEAD);
    let command = plan_within(&config, None).command.unwrap();
    assert!(!run(&mut config, command.clone()));
    assert!(pool(&mut config, start) && run(&mut config, command));

    let mut read = Config::default();
    let sections = config.append_sections(Vec::new()).unwrap();
    read.read_sections(&sections).unwrap();
    assert_eq!(read.stand_ins, config.stand_ins);
}

#[test]
fn a_stop_drops_only_unfinished_stand_ins() {
    let stop = PoolCommand::StandIns(StandInCommand::Switch(false));
    let mut config = healed();
    assert!(pool(&mut config, stop.clone()));
    assert_eq!(next_change(&config), None);

    let mut config = pooled(&[100; 3]);
    fail(&mut config, DEAD);
    assert!(begin(&mut config) && pool(&mut config, stop));
    let drops = next_change(&config).unwrap();
    assert!(run(&mut config, drops) && config.stand_ins.all().is_empty());
}

#[test]
fn a_removal_keeps_the_stand_ins() {
    let mut config = healed();
    let expected = copies_that(&config, |_, copy| copy.disk != DEAD);
    let leave = true;
    run(&mut config, Command::DiskLeave { disk: DEAD, leave });
    let steps = next_change(&config).unwrap();
    assert!(run(&mut config, steps));

    assert!(!config.disks.contains_key(&DEAD) && config.stand_ins.all().is_empty());
    assert_eq!(
        copies_that(&config, |_, copy| config.is_current(copy)),
        expected
    );
}

#[test]
fn stand_ins_outlast_the_fill_of_replacements() {
    let mut config = healed();
    let (_, second) = config.stand_ins.all()[0];
    fail(&mut config, second);
    assert!(begin(&mut config));
    config = mended(&config);
    let count = config.stand_ins.all().len();

    for old in [second, DEAD] {
        let new = DiskId(config.next.disk);
        add_disk(&mut config, NodeId(old.0), 100);
        assert!(run(&mut config, Command::DiskReplace { old, new }));
    }
    assert_eq!(config.stand_ins.all().len(), count);
    let steps = next_repair(&config);
    assert!(steps.is_none_or(|steps| run(&mut config, steps)));
    assert!(config.mirrors.values().all(|m| config.is_complete(m)));

    let end = mended(&config);
    assert!(end.stand_ins.all().is_empty() && end.is_at_rest());
    assert!(end.mirrors.values().all(|mirror| mirror.members.len() == 2));
}

#[test]
fn writers_never_take_a_last_copy() {
    let mut config = healed();
    let (mirror, stand_in) = config.stand_ins.all()[0];
    let reclaim = StandInCommand::Reclaim([(mirror, stand_in)].into());
    assert!(pool(&mut config, PoolCommand::StandIns(reclaim)));

    let mut damaged = config.clone();
    let span = BlockSpan::new(BlockNo::new(mirror, 7), 1);
    damaged.lost_blocks.add(LostRun::new(span, None));
    assert_eq!(next_change(&damaged), None);

    let source = config.in_sync_disks(mirror)[0];
    fail(&mut config, source);
    assert_eq!(config.in_sync_disks(mirror), [stand_in]);
    assert_eq!(config.space_soon_for(FS), config.space_for(FS));
    let drop = PoolCommand::Steps(
        config.revision(),
        vec![PlanStep::DropCopy(mirror, stand_in)],
    );
    assert!(!pool(&mut config, drop));

    fill_beside_healing(&mut config, 0);
    assert_eq!(config.in_sync_disks(mirror).len(), 1);
    assert_eq!(offered(&config), config.size_of(FS) / REGION);
}

#[test]
fn an_unfinished_stand_in_never_takes_over() {
    let mut config = pooled(&[100; 3]);
    fail(&mut config, DEAD);
    assert!(begin(&mut config));
    let (mirror, _) = config.stand_ins.all()[0];
    let source = config.in_sync_disks(mirror)[0];
    fail(&mut config, source);

    let give_up = config.command_to_give_up(Drainee::Disk(source));
    assert!(!run(&mut config, give_up.clone()));
    run(&mut config, Command::DiskRestored { disk: DEAD });
    assert!(run(&mut config, give_up));
    assert_eq!(config.in_sync_disks(mirror), [DEAD]);
}

#[test]
fn each_obstacle_has_its_name() {
    let obstacles = |config: &Config, free_blocks| {
        let plan = plan_within(config, free_blocks);
        assert_eq!(plan.command, None);
        Vec::from_iter(VecSet::from_iter(plan.unhealed.into_values()))
    };

    let mut config = pooled(&[100; 2]);
    fail(&mut config, DEAD);
    assert_eq!(obstacles(&config, None), [HealingObstacle::NoNode]);
    fail(&mut config, DiskId(1));
    assert_eq!(obstacles(&config, None), [HealingObstacle::NoSource]);

    let mut config = pooled(&[100; 3]);
    fail(&mut config, DEAD);
    assert_eq!(obstacles(&config, Some(REGION)), [HealingObstacle::Storage]);
    fill(&mut config);
    assert_eq!(obstacles(&config, None), [HealingObstacle::Pool]);
}

#[test]
fn running_stand_ins_count_against_their_storage() {
    let mut config = pooled(&[100; 3]);
    fail(&mut config, DEAD);
    let one = Some(config.mirrors[&MirrorId(1)].blocks.into());
    let command = plan_within(&config, one).command.unwrap();
    assert!(run(&mut config, command));
    assert_eq!(config.stand_ins.all().len(), 1);
    assert_eq!(plan_within(&config, one).command, None);
}

/// A mirrored file system, and one of a single copy. The dead disk has a part of both.
fn with_scratch() -> (Config, FsId) {
    let mut config = pooled(&[100; 3]);
    let scratch = FsId(config.next.fs);
    let new = NewFs {
        name: "scratch".into(),
        uuid: [3; 16],
        copies: 1,
        sizing: Sizing::Pooled(None),
        spread: None,
        choice: Choice::default(),
    };
    let command = creation(&config, &new).unwrap();
    run(&mut config, command);
    fail(&mut config, DEAD);
    assert!(!config.sole_copies_on(Drainee::Disk(DEAD)).is_empty());
    (config, scratch)
}

#[test]
fn sole_copies_block_no_rebuild() {
    let (mut before, scratch) = with_scratch();
    add_disk(&mut before, NodeId(2), 100);
    let sole = before.sole_copies_on(Drainee::Disk(DEAD));
    let new = DiskId(4);

    for command in [
        SoleCopyCommand::Drain(Drainee::Disk(DEAD)),
        SoleCopyCommand::Remove(DEAD),
        SoleCopyCommand::Replace { old: DEAD, new },
    ] {
        let command = Command::Pool(PoolCommand::SoleCopies(command));
        let mut config = preview(&before, &command).unwrap().end;
        config.check_invariants();
        assert_eq!(absent(&config), sole.iter().map(|id| (*id, DEAD)).collect());
        for (id, mirror) in &config.mirrors {
            assert!(config.is_complete(mirror) || sole.contains(id));
            assert_eq!(mirror.members.len(), config.wanted(mirror));
        }

        let mut returned = config.clone();
        run(&mut returned, Command::DiskRestored { disk: DEAD });
        assert!(mended(&returned).is_at_rest());

        run(&mut config, Command::FsDelete { fs: scratch });
        assert!(config.is_vacant(Drainee::Disk(DEAD)));
    }
}

#[test]
fn an_accepted_loss_blanks_sole_copies() {
    let (mut config, scratch) = with_scratch();
    let lost = Drainee::Disk(DEAD);
    let sole = config.sole_copies_on(lost);

    let mut rootless = config.clone();
    let first = config.filesystems[&scratch].mirrors[0];
    let disk = config.in_sync_disks(first)[0];
    fail(&mut rootless, disk);
    let refusal = accepted_loss(&rootless, Drainee::Disk(disk)).unwrap_err();
    assert!(refusal.contains("fs delete scratch"), "{refusal}");

    let command = accepted_loss(&config, lost).unwrap();
    assert!(run(&mut config, command));
    assert_eq!(config.suspects(scratch), sole);
    assert!(config.suspects(FS).is_empty() && mended(&config).is_at_rest());
}

#[test]
fn the_outlook_agrees_with_the_healing() {
    let mut config = pooled(&[59; 3]);
    let mut answers = VecSet::new();
    while grow(&mut config, FS) {
        let outlook = healing(&config);
        assert_eq!(outlook.lacking_space, outlook.unhealable);

        let mut after = config.clone();
        fail(&mut after, DEAD);
        let lacks_space = after.healing_lacks_space(&absent(&after));
        begin(&mut after);
        let after = mended(&after);
        let has_healed = after.mirrors.values().all(|m| after.is_complete(m));
        assert_eq!(outlook.unhealable.contains(&NodeId(2)), !has_healed);
        assert_eq!(lacks_space, !has_healed);
        answers.insert(has_healed);
    }
    assert_eq!(answers.len(), 2);
}

#[test]
fn two_nodes_lack_no_space_to_heal() {
    let mut config = pooled(&[59; 2]);
    fill(&mut config);
    let outlook = healing(&config);
    assert_eq!(
        (outlook.unhealable.len(), outlook.lacking_space.len()),
        (2, 0)
    );

    fail(&mut config, DEAD);
    assert!(!config.healing_lacks_space(&absent(&config)));
}
