//! Trims and refills of a mirror with four regions, which lies on d2 and d3.

use super::*;
use crate::config::{
    Command, CopyRole, Drainee, LostBlockChange, LostRun, PlanStep, PoolCommand, Waste,
};
use crate::ids::{Incarnation, NodeId};
use crate::testing::test_config;

const FS: FsId = FsId(1);
const M: MirrorId = MirrorId(2);
const ABSENT: DiskId = DiskId(2);
const PRESENT: DiskId = DiskId(3);

fn try_run(config: &mut Config, command: Command) -> bool {
    let is_accepted = config.apply(&command) == Applied::Ok;
    let epoch = config.epoch;
    config.apply(&Command::Recovered { epoch });
    config.check_invariants();
    is_accepted
}

fn run(config: &mut Config, command: Command) {
    assert!(try_run(config, command.clone()), "{command:?}");
}

/// The disks are full.
fn cluster() -> Config {
    let mut config = test_config(3, 2, 4 * REGION_BLOCKS);
    run(&mut config, Command::FsFormatted { fs: FS });
    run(&mut config, Command::Pool(PoolCommand::SetLimit(FS, None)));
    config
}

fn trim_in(config: &mut Config, mirror: MirrorId, range: std::ops::Range<u32>) {
    let revision = config.revision();
    let regions = RegionSet::of_ranges([(mirror, range)]);
    run(
        config,
        Command::Pool(PoolCommand::Trim { revision, regions }),
    );
}

fn trim(config: &mut Config) {
    trim_in(config, M, 1..3);
}

fn clear(config: &mut Config, disk: DiskId) {
    for area in Vec::from_iter(config.waste_to_clear(disk).copied()) {
        run(config, Command::AreaCleared { disk, area });
    }
}

fn backed(config: &Config) -> Vec<u32> {
    config.mirrors[&M].backed().numbers().collect()
}

fn map_on(config: &Config, disk: DiskId) -> Option<CopyMap> {
    let mut copies = config.mirrors[&M].members.iter();
    Some(copies.find(|copy| copy.disk == disk)?.map.clone())
}

fn runs(region: u32, disk_region: u64) -> Runs {
    let place = disk_region..disk_region + 1;
    Runs::laying(&(region..region + 1).into(), [place]).unwrap()
}

fn try_step(config: &mut Config, step: PlanStep) -> bool {
    let steps = PoolCommand::Steps(config.revision(), vec![step]);
    try_run(config, Command::Pool(steps))
}

/// Backs a region in these regions of the two disks.
fn refill(config: &mut Config, region: u32, [first, second]: [u64; 2]) -> bool {
    let additions = vec![
        (ABSENT, runs(region, first)),
        (PRESENT, runs(region, second)),
    ];
    try_step(config, PlanStep::Refill(M, additions))
}

fn trimmed_and_cleared() -> Config {
    let mut config = cluster();
    trim(&mut config);
    clear(&mut config, ABSENT);
    clear(&mut config, PRESENT);
    config
}

fn trimmed_beside_absent() -> Config {
    let mut config = cluster();
    run(&mut config, Command::DiskMissing { disk: ABSENT });
    trim(&mut config);
    config
}

#[test]
fn trims_keep_all_other_places() {
    let before = cluster();
    let mut config = before.clone();
    trim(&mut config);
    assert_eq!((backed(&config), config.epoch), (vec![0, 3], Epoch(2)));
    assert_eq!(config.size_of(FS), 10 * REGION);
    assert!(config.mirrors[&M].has_same_copies(&before.mirrors[&M]));

    for disk in [ABSENT, PRESENT] {
        let [old, new] = [&before, &config].map(|config| map_on(config, disk).unwrap());
        assert_eq!(new.addr(3 * REGION_BLOCKS), old.addr(3 * REGION_BLOCKS));
        let waste = Waste {
            mirror: M,
            base: old.addr(REGION_BLOCKS).unwrap(),
            blocks: 2 * REGION_BLOCKS,
        };
        assert_eq!(config.disks[&disk].waste, [waste]);
    }
}

#[test]
fn a_trim_holds_for_one_revision() {
    let mut config = cluster();
    let revision = config.revision();
    trim_in(&mut config, M, 0..0);
    assert!(config.revision() > revision && config.epoch == Epoch(1));

    let regions = RegionSet::of_ranges([(M, 1..3)]);
    run(
        &mut config,
        Command::Pool(PoolCommand::Trim { revision, regions }),
    );
    assert_eq!(backed(&config).len(), 4);
}

#[test]
fn the_last_release_gets_no_trim() {
    let mut config = cluster();
    config.level = Level::FLOOR;
    let revision = config.revision();
    let regions = RegionSet::of_ranges([(M, 1..3)]);
    let trim = Command::Pool(PoolCommand::Trim { revision, regions });
    assert!(!try_run(&mut config, trim));
}

#[test]
fn some_regions_never_go() {
    let mut config = cluster();
    trim_in(&mut config, MirrorId(1), 0..2);
    assert!(config.backs(MirrorId(1), 0), "the superblock");
    assert!(!config.backs(MirrorId(1), 1));

    let mut last = config.clone();
    trim_in(&mut last, M, 0..4);
    assert_eq!(backed(&last), [0]);

    let mut reserved = config.clone();
    run(
        &mut reserved,
        Command::Pool(PoolCommand::SetReserve(FS, 10 * REGION)),
    );
    trim(&mut reserved);
    assert_eq!(reserved.size_of(FS), 10 * REGION);

    let mut unchecked = config.clone();
    unchecked.unchecked_mirrors.insert(M);
    trim(&mut unchecked);
    assert_eq!(backed(&unchecked).len(), 4);

    let lost = LostRun::new(BlockSpan::new(BlockNo::new(M, REGION_BLOCKS), 1), None);
    config.lost_blocks.apply(&[LostBlockChange::Found(lost)]);
    trim(&mut config);
    assert_eq!(backed(&config), [0, 1, 3]);
}

#[test]
fn resyncs_hold_trims_up() {
    let mut config = cluster();
    run(&mut config, Command::DiskMissing { disk: ABSENT });
    run(&mut config, Command::DiskFound { disk: ABSENT });
    trim(&mut config);
    assert_eq!(backed(&config).len(), 4);
}

#[test]
fn refills_wait_for_all_clearing() {
    let mut config = cluster();
    trim_in(&mut config, M, 1..2);
    clear(&mut config, ABSENT);
    clear(&mut config, PRESENT);
    trim_in(&mut config, M, 2..3);
    clear(&mut config, ABSENT);
    assert!(!refill(&mut config, 2, [1, 5]));

    clear(&mut config, PRESENT);
    let before = config.clone();
    assert!(refill(&mut config, 2, [1, 5]));
    assert_eq!(config.epoch, before.epoch.next());
    assert!(config.mirrors[&M].has_same_copies(&before.mirrors[&M]));
}

#[test]
fn refills_and_trims_disturb_no_repair() {
    let before = trimmed_and_cleared();
    let mut config = before.clone();
    assert!(refill(&mut config, 1, [1, 5]));
    assert!(config.is_undisturbed_since(&before, FS));
    assert!(config.is_undisturbed_since(&cluster(), FS));

    run(&mut config, Command::DiskMissing { disk: ABSENT });
    assert!(!config.is_undisturbed_since(&before, FS));
    run(&mut config, Command::DiskFound { disk: ABSENT });
    let copies = Vec::from_iter([MirrorId(1), M].map(|mirror| (mirror, ABSENT)));
    let epoch = config.epoch;
    run(&mut config, Command::MembersSynced { copies, epoch });
    assert!(!config.is_undisturbed_since(&before, FS));
}

#[test]
fn the_log_refuses_wrong_refills() {
    let mut config = trimmed_and_cleared();
    assert!(!refill(&mut config, 0, [1, 5]), "backed");
    assert!(!refill(&mut config, 4, [1, 5]), "behind the mirror");
    assert!(!refill(&mut config, 1, [1, 3]), "in use");
    assert!(!refill(&mut config, 1, [1, 8]), "behind the disk");

    let one_copy = vec![(ABSENT, runs(1, 1))];
    let unequal = vec![(ABSENT, runs(1, 1)), (PRESENT, runs(2, 5))];
    for additions in [one_copy, unequal] {
        assert!(!try_step(&mut config, PlanStep::Refill(M, additions)));
    }

    let mut limited = config.clone();
    run(
        &mut limited,
        Command::Pool(PoolCommand::SetLimit(FS, Some(10 * REGION))),
    );
    assert!(!refill(&mut limited, 1, [1, 5]), "above the limit");

    run(&mut config, Command::DiskMissing { disk: ABSENT });
    assert!(!refill(&mut config, 1, [1, 5]), "a stale copy");
}

#[test]
fn new_copies_back_the_same_regions() {
    let mut config = trimmed_and_cleared();
    let disk = DiskId(1);
    config.disks.get_mut(&disk).unwrap().blocks = 12 * REGION;
    let whole = PlanStep::AddCopy {
        mirror: M,
        disk,
        base: 8 * REGION,
        from: None,
    };
    assert!(!try_step(&mut config, whole));

    let thin = runs(0, 8).with(&runs(3, 9)).unwrap();
    let thin = PlanStep::AddScatteredCopy(M, disk, thin, CopyRole::Missing);
    assert!(try_step(&mut config, thin));
}

#[test]
fn absent_copies_keep_places_until_synced() {
    let mut config = trimmed_beside_absent();
    assert_eq!(backed(&config), [0, 3]);
    run(&mut config, Command::DiskFound { disk: ABSENT });
    assert_eq!(map_on(&config, ABSENT), map_on(&cluster(), ABSENT));
    assert!(config.disks[&ABSENT].waste.is_empty());

    let copies = vec![(M, ABSENT)];
    let epoch = config.epoch;
    run(&mut config, Command::MembersSynced { copies, epoch });
    assert_eq!(backed(&config), [0, 3]);
    assert_eq!(config.waste_to_clear(ABSENT).count(), 1);
}

#[test]
fn a_synced_copy_never_revives_regions() {
    let mut config = trimmed_beside_absent();
    run(&mut config, Command::DiskFound { disk: ABSENT });
    let epoch = config.epoch;
    run(&mut config, Command::DiskMissing { disk: PRESENT });

    let copies = vec![(M, ABSENT)];
    run(&mut config, Command::MembersSynced { copies, epoch });
    assert_eq!(config.in_sync_disks(M), [ABSENT]);
    assert_eq!(backed(&config), [0, 3]);
}

#[test]
fn regions_return_with_an_older_copy() {
    let mut config = trimmed_beside_absent();
    run(&mut config, Command::DiskFault { disk: PRESENT });
    run(&mut config, Command::DiskFound { disk: ABSENT });
    let give_up = config.command_to_give_up(Drainee::Disk(PRESENT));
    run(&mut config, give_up);
    assert_eq!(backed(&config).len(), 4);
    assert_eq!(map_on(&config, ABSENT), map_on(&cluster(), ABSENT));
}

/// The absent disk returns, and shows that its partner was an image when the regions went.
fn choose_the_absent_side(config: &mut Config) {
    use crate::config::{Comparison, Gap, Position, Rollback, RollbackCommand};
    run(config, Command::DiskFound { disk: ABSENT });
    let after = Position {
        epoch: Epoch(1),
        sequence: 5,
    };
    let rollback = Rollback {
        gap: Gap {
            after,
            until: Epoch(2),
        },
        lost: Epoch(1),
        recovered: Epoch(3),
        witnesses: [ABSENT].into(),
    };
    let comparison = Comparison {
        rollbacks: [(PRESENT, rollback)].into(),
        ..Comparison::default()
    };
    let compared = RollbackCommand::Compared(config.epoch, comparison);
    run(config, Command::Pool(PoolCommand::Rollbacks(compared)));
    assert_eq!(config.copies_ahead(FS), [(M, ABSENT)]);

    let keep = RollbackCommand::Keep(FS, NodeId(2));
    run(config, Command::Pool(PoolCommand::Rollbacks(keep)));
    assert_eq!(map_on(config, ABSENT), map_on(&cluster(), ABSENT));
}

/// Carries out the next plan, and returns its steps.
fn follow_planner(config: &mut Config) -> Vec<PlanStep> {
    let Some(command) = crate::planner::next_change(config) else {
        return Vec::new();
    };
    run(config, command.clone());
    match command {
        Command::Pool(PoolCommand::Steps(_, steps)) => steps,
        other => panic!("{other:?}"),
    }
}

/// Another mirror takes the places that the trim has freed on the present disk.
fn use_up_freed_places(config: &mut Config) {
    clear(config, PRESENT);
    let places = map_on(&cluster(), PRESENT).unwrap();
    let taker = PlanStep::AddMirror {
        fs: FS,
        blocks: 2 * REGION_BLOCKS,
        areas: vec![(PRESENT, places.addr(REGION_BLOCKS).unwrap())],
    };
    assert!(try_step(config, taker));
}

#[test]
fn the_other_side_waits_for_cleared_places() {
    let mut config = trimmed_beside_absent();
    choose_the_absent_side(&mut config);
    assert_eq!(follow_planner(&mut config), []);
    assert!(!try_step(
        &mut config,
        PlanStep::Widen(M, PRESENT, runs(1, 1))
    ));

    clear(&mut config, PRESENT);
    follow_planner(&mut config);
    assert_eq!(map_on(&config, PRESENT).unwrap().backed(0).count(), 4);
}

#[test]
fn the_other_side_goes_without_places() {
    let mut config = trimmed_beside_absent();
    use_up_freed_places(&mut config);
    choose_the_absent_side(&mut config);
    assert!(follow_planner(&mut config).contains(&PlanStep::DropCopy(M, PRESENT)));
}

/// The present disk returns as an image from before the absence, so the dead disk takes over.
#[test]
fn an_image_outlasts_a_dead_successor() {
    use crate::config::{Comparison, Gap, Position, Rollback, RollbackCommand};
    let mut config = trimmed_beside_absent();
    use_up_freed_places(&mut config);
    let after = Position {
        epoch: Epoch(1),
        sequence: 5,
    };
    let until = config.epoch;
    let rollback = Rollback {
        gap: Gap { after, until },
        lost: Epoch(1),
        recovered: Epoch(1),
        witnesses: [].into(),
    };
    let comparison = Comparison {
        rollbacks: [(PRESENT, rollback)].into(),
        ..Comparison::default()
    };
    let compared = RollbackCommand::Compared(config.epoch, comparison);
    run(&mut config, Command::Pool(PoolCommand::Rollbacks(compared)));
    assert_eq!(config.in_sync_disks(M), [ABSENT]);

    follow_planner(&mut config);
    let give_up = config.command_to_give_up(Drainee::Disk(ABSENT));
    run(&mut config, give_up);
    assert_eq!(config.in_sync_disks(M), [PRESENT]);
}

#[test]
fn revivals_leave_earlier_waste_alone() {
    let mut config = cluster();
    trim(&mut config);
    let uncleared = config.disks[&ABSENT].waste.clone();
    run(&mut config, Command::DiskMissing { disk: ABSENT });
    let release = PoolCommand::ReleaseBesideAbsent {
        revision: config.revision(),
        mirrors: [M].into(),
    };
    run(&mut config, Command::Pool(release));

    run(&mut config, Command::DiskFault { disk: DiskId(1) });
    run(&mut config, Command::DiskFound { disk: ABSENT });
    let give_up = config.command_to_give_up(Drainee::Disk(DiskId(1)));
    run(&mut config, give_up);
    assert_eq!(backed(&config), [0, 3]);
    assert_eq!(config.disks[&ABSENT].waste, uncleared);
}

#[test]
fn absent_nodes_learn_of_trims() {
    let mut config = trimmed_and_cleared();
    assert!(!config.was_trimmed_after(M, Epoch(0)), "all have promised");

    let departure = config.epoch;
    let nodes = vec![(NodeId(1), Incarnation(1))];
    run(&mut config, Command::NodesDown { nodes });
    trim_in(&mut config, M, 3..4);
    clear(&mut config, ABSENT);
    clear(&mut config, PRESENT);
    assert!(refill(&mut config, 3, [3, 7]));

    let bytes = config.append_sections(postcard::to_vec(&config).unwrap());
    let bytes = bytes.unwrap();
    let (mut stored, sections) = postcard::take_from_bytes::<Config>(&bytes).unwrap();
    stored.read_sections(sections).unwrap();
    assert_eq!(stored, config);
    assert!(stored.was_trimmed_after(M, departure));
    assert!(!stored.was_trimmed_after(M, config.epoch));
}

#[test]
fn forgotten_refills_ask_for_a_repair() {
    use crate::config::{Comparison, RollbackCommand};
    let remembers_loss = |carried: &Config| {
        let mut config = trimmed_and_cleared();
        let time = config.forgotten_time(PRESENT, carried).unwrap();
        let comparison = Comparison {
            forgotten: [(PRESENT, time)].into(),
            ..Comparison::default()
        };
        let compared = RollbackCommand::Compared(config.epoch, comparison);
        run(&mut config, Command::Pool(PoolCommand::Rollbacks(compared)));
        assert_eq!(config.in_sync_disks(M), [ABSENT, PRESENT]);
        config.is_rolled_back(FS)
    };

    let mut carried = trimmed_and_cleared();
    carried.epoch = Epoch(50);
    run(&mut carried, Command::Pool(PoolCommand::StopBalance(true)));
    assert!(!remembers_loss(&carried));
    assert!(refill(&mut carried, 1, [1, 5]));
    assert!(remembers_loss(&carried));
}
