//! Releases beside absent copies. The first mirror lies on d1 and d2, and the second on d2 and d3.

use super::*;
use crate::config::{
    Absentees, Applied, Command, Comparison, CopyMap, Drainee, Gap, HeldCopy, Level, Need,
    PoolCommand, Position, Rollback, RollbackCommand, Runs, UsedNumbers,
};
use crate::ids::{Incarnation, NodeId, REGION_BLOCKS};
use crate::testing::test_config;

const FS: FsId = FsId(1);
const ROOT: MirrorId = MirrorId(1);
const EMPTY: MirrorId = MirrorId(2);
const FIRST: DiskId = DiskId(1);
const ABSENT: DiskId = DiskId(2);
const THIRD: DiskId = DiskId(3);

fn run(config: &mut Config, command: Command) {
    assert_eq!(config.apply(&command), Applied::Ok, "{command:?}");
    config.check_invariants();
}

fn recover(config: &mut Config) {
    let epoch = config.epoch;
    run(config, Command::Recovered { epoch });
}

fn degraded() -> Config {
    let mut config = test_config(3, 2, REGION_BLOCKS);
    run(&mut config, Command::FsFormatted { fs: FS });
    run(&mut config, Command::Pool(PoolCommand::SetLimit(FS, None)));
    config.epoch = Epoch(20);
    recover(&mut config);
    run(&mut config, Command::DiskMissing { disk: ABSENT });
    recover(&mut config);
    config
}

fn release(config: &Config) -> Command {
    Command::Pool(PoolCommand::ReleaseBesideAbsent {
        revision: config.revision(),
        mirrors: [EMPTY].into(),
    })
}

fn trimmed() -> Config {
    trim(degraded())
}

fn trim(mut config: Config) -> Config {
    let release = release(&config);
    run(&mut config, release);
    assert!(config.is_released(EMPTY));
    config
}

fn is_cleared(config: &Config, disk: DiskId) -> bool {
    config.waste_to_clear(disk).any(|area| area.mirror == EMPTY)
}

/// The disk was an image already when the mirror went.
fn late_rollback() -> Rollback {
    Rollback {
        gap: Gap {
            after: Position {
                epoch: Epoch(20),
                sequence: 5,
            },
            until: Epoch(21),
        },
        lost: Epoch(20),
        recovered: Epoch(21),
        witnesses: [ABSENT].into(),
    }
}

fn compare<const N: usize>(config: &mut Config, found: [(DiskId, Rollback); N]) {
    let comparison = Comparison {
        rollbacks: found.into(),
        ..Comparison::default()
    };
    let compared = RollbackCommand::Compared(config.epoch, comparison);
    run(config, Command::Pool(PoolCommand::Rollbacks(compared)));
}

/// The absent disk returns, and shows that the others were images when the mirror went.
fn diverged() -> Config {
    let mut config = trimmed();
    run(&mut config, Command::DiskFound { disk: ABSENT });
    compare(
        &mut config,
        [(FIRST, late_rollback()), (THIRD, late_rollback())],
    );
    recover(&mut config);
    assert!(config.copies_ahead(FS).contains(&(ROOT, ABSENT)));
    config
}

fn keep_side_of(config: &mut Config, node: NodeId) {
    let keep = RollbackCommand::Keep(FS, node);
    run(config, Command::Pool(PoolCommand::Rollbacks(keep)));
    recover(config);
}

fn finish_resync(config: &mut Config) {
    let mut copies = Vec::new();
    for (id, mirror) in &config.mirrors {
        copies.extend(mirror.members.iter().map(|copy| (*id, copy.disk)));
    }
    let epoch = config.epoch;
    run(config, Command::MembersSynced { copies, epoch });
    recover(config);
}

#[test]
fn only_excused_copies_let_mirrors_go() {
    let mut config = degraded();
    let may_go =
        |config: &Config, excused| config.releasable_without(FS, &excused).contains(&EMPTY);
    assert!(may_go(&config, config.absentees()));
    assert!(!may_go(&config, Absentees::default()));

    let mut resyncing = config.clone();
    run(&mut resyncing, Command::DiskFound { disk: ABSENT });
    assert!(!may_go(&resyncing, config.absentees()));

    let mut held = config.clone();
    held.rollbacks.held.insert((ROOT, ABSENT), HeldCopy::Ahead);
    assert!(!may_go(&held, held.absentees()));

    let mut blocked = config.clone();
    run(&mut blocked, Command::DiskMissing { disk: FIRST });
    assert!(!may_go(&blocked, blocked.absentees()));

    config.level = Level::FLOOR;
    assert!(!may_go(&config, config.absentees()));
    let release = release(&config);
    assert!(matches!(config.apply(&release), Applied::Refused(_)));
}

#[test]
fn the_released_command_spares_degraded_mirrors() {
    let mut config = degraded();
    let release = PoolCommand::Release {
        revision: config.revision(),
        mirrors: [EMPTY].into(),
    };
    run(&mut config, Command::Pool(release));
    assert!(!config.is_released(EMPTY));
}

#[test]
fn absent_copies_stay_until_caught_up() {
    let mut config = trimmed();
    assert!(is_cleared(&config, THIRD) && !is_cleared(&config, ABSENT));

    let mut stored = Config::default();
    let sections = config.append_sections(Vec::new()).unwrap();
    stored.read_sections(&sections).unwrap();
    assert_eq!(stored.kept_copies, config.kept_copies);

    run(&mut config, Command::DiskFound { disk: ABSENT });
    recover(&mut config);
    assert!(!is_cleared(&config, ABSENT) && !config.is_clearing(ABSENT));
    let mut soon = config.clone();
    soon.assume_cleared();
    soon.check_invariants();

    finish_resync(&mut config);
    assert!(is_cleared(&config, ABSENT));
}

#[test]
fn a_disk_without_copies_is_compared_first() {
    let mut config = trimmed();
    let root = config.mirrors.get_mut(&ROOT).unwrap();
    root.members.retain(|copy| copy.disk != ABSENT);
    run(&mut config, Command::DiskFound { disk: ABSENT });
    assert!(!is_cleared(&config, ABSENT));

    let before = config.revision();
    recover(&mut config);
    assert!(is_cleared(&config, ABSENT) && config.revision() > before);
}

#[test]
fn the_better_side_gets_its_mirror_back() {
    let mut config = diverged();
    assert!(!is_cleared(&config, ABSENT));

    keep_side_of(&mut config, NodeId(2));
    assert_eq!(config.in_sync_disks(EMPTY), [ABSENT]);
    assert!(config.suspects(FS).contains(&EMPTY));
    assert!(config.disks[&ABSENT].waste.is_empty());
}

#[test]
fn the_losing_side_is_cleared() {
    let mut config = diverged();
    keep_side_of(&mut config, NodeId(1));
    finish_resync(&mut config);
    assert!(config.is_released(EMPTY) && is_cleared(&config, ABSENT));
}

#[test]
fn an_accepted_loss_gets_the_mirror_back() {
    let mut config = trimmed();
    run(&mut config, Command::DiskFault { disk: FIRST });
    run(&mut config, Command::DiskFound { disk: ABSENT });
    recover(&mut config);

    let before = config.epoch;
    let give_up = config.command_to_give_up(Drainee::Disk(FIRST));
    run(&mut config, give_up);
    assert_eq!(config.in_sync_disks(EMPTY), [ABSENT]);
    assert_eq!(config.epoch, before.next());
    assert_eq!(config.last_revert(FS).epoch, config.epoch);
}

#[test]
fn kept_copies_end_with_their_owners() {
    let rejoin = Command::NodeRejoin {
        node: NodeId(2),
        memory: 9,
        used: UsedNumbers::default(),
    };
    let give_up = Command::Pool(PoolCommand::AcceptLoss(Drainee::Disk(ABSENT)));
    for command in [Command::FsDelete { fs: FS }, give_up, rejoin] {
        let mut config = trimmed();
        run(&mut config, command);
        assert_eq!(config.kept_copies, KeptCopies::default());
    }
}

/// The first disk goes back to an image while the absent one, which is later, is still away.
fn awaiting_the_absent_disk() -> Config {
    let mut config = trimmed();
    let rollback = Rollback {
        recovered: Epoch(20),
        witnesses: [THIRD].into(),
        ..late_rollback()
    };
    compare(&mut config, [(FIRST, rollback)]);
    assert_eq!(config.in_sync_disks(ROOT), [ABSENT]);
    config
}

#[test]
fn no_mirror_waits_for_a_dead_disk() {
    let mut config = awaiting_the_absent_disk();
    let give_up = config.command_to_give_up(Drainee::Disk(ABSENT));
    run(&mut config, give_up);
    assert!(config.is_released(EMPTY));
}

#[test]
fn an_awaited_disk_brings_its_mirror_back() {
    assert!(trimmed().kept_copies.wanted_from(ABSENT).is_empty());
    let mut config = awaiting_the_absent_disk();
    assert_eq!(config.kept_copies.wanted_from(ABSENT), [FS].into());

    run(&mut config, Command::DiskFound { disk: ABSENT });
    assert_eq!(config.in_sync_disks(EMPTY), [ABSENT]);
    assert_eq!(config.last_revert(FS).epoch, config.epoch);
}

/// The third disk has shown the mirror to be empty, and shares no other one with the absent disk.
#[test]
fn a_void_proof_brings_the_mirror_back() {
    for returns_first in [true, false] {
        let mut config = trimmed();
        let found = Command::DiskFound { disk: ABSENT };
        if returns_first {
            run(&mut config, found.clone());
        }
        compare(&mut config, [(THIRD, late_rollback())]);
        run(&mut config, found);
        assert_eq!(config.in_sync_disks(EMPTY), [ABSENT]);
        assert!(config.has_unacknowledged_loss(FS));
    }
}

#[test]
fn other_rollbacks_bring_no_mirror_back() {
    let prompt = Rollback {
        recovered: Epoch(20),
        ..late_rollback()
    };
    let mut config = trimmed();
    run(&mut config, Command::DiskFound { disk: ABSENT });
    compare(&mut config, [(THIRD, prompt)]);
    assert!(config.is_released(EMPTY) && !config.keeps_remains(FS));
}

#[test]
fn only_what_can_regrow_excuses_disks() {
    let mut config = degraded();
    let absent = config.absentees();
    assert_eq!(config.excusable_for_trim(FS, &absent), absent);

    config.filesystems.get_mut(&FS).unwrap().copies = 3;
    assert!(config.excusable_for_trim(FS, &absent).disks.is_empty());
}

/// The absent disk returns, and takes over from the first one, which has died.
fn fall_back(config: &mut Config) {
    run(config, Command::DiskFault { disk: FIRST });
    run(config, Command::DiskFound { disk: ABSENT });
    recover(config);
    let give_up = config.command_to_give_up(Drainee::Disk(FIRST));
    run(config, give_up);
}

fn stored_and_read(config: &Config) -> Config {
    let bytes = postcard::to_vec(config).unwrap();
    let bytes = config.append_sections(bytes).unwrap();
    let (mut read, sections): (Config, _) = postcard::take_from_bytes(&bytes).unwrap();
    read.read_sections(sections).unwrap();
    read
}

#[test]
fn kept_scattered_copies_keep_their_maps() {
    let mut config = degraded();
    for disk in config.disks.values_mut() {
        disk.blocks = 8 * u64::from(REGION_BLOCKS);
    }
    let map = CopyMap::scattered(Runs::on_regions([6..7, 4..5]).unwrap());
    let mirror = config.mirrors.get_mut(&EMPTY).unwrap();
    mirror.blocks = 2 * REGION_BLOCKS;
    for copy in &mut mirror.members {
        copy.map = map.clone();
    }

    let trimmed = trim(config);
    let mut config = stored_and_read(&trimmed);
    assert_eq!(config, trimmed);
    assert_eq!(config.disks[&ABSENT].waste.len(), 2);

    fall_back(&mut config);
    assert_eq!(config.in_sync_disks(EMPTY), [ABSENT]);
    assert!(config.disks[&ABSENT].waste.is_empty());
    assert_eq!(stored_and_read(&config).members_of(EMPTY)[0].map, map);
}

#[test]
fn a_forgotten_time_brings_the_mirror_back() {
    let mut carried = degraded();
    run(&mut carried, Command::DiskFound { disk: ABSENT });
    carried.epoch = Epoch(50);
    finish_resync(&mut carried);

    let mut config = trimmed();
    run(&mut config, Command::DiskFound { disk: ABSENT });
    let time = config.forgotten_time(ABSENT, &carried).unwrap();
    let comparison = Comparison {
        forgotten: [(ABSENT, time)].into(),
        ..Comparison::default()
    };
    let compared = RollbackCommand::Compared(config.epoch, comparison);
    run(&mut config, Command::Pool(PoolCommand::Rollbacks(compared)));
    recover(&mut config);
    assert!(!is_cleared(&config, ABSENT));

    keep_side_of(&mut config, NodeId(2));
    assert_eq!(config.in_sync_disks(EMPTY), [ABSENT]);
}

#[test]
fn mirrors_of_structures_come_back_as_such() {
    let mut config = degraded();
    config.classes.structures.insert(EMPTY);
    let mut config = trim(config);

    let mut given_up = config.clone();
    let give_up = given_up.command_to_give_up(Drainee::Disk(ABSENT));
    run(&mut given_up, give_up);
    assert!(given_up.classes.structures.is_empty());

    fall_back(&mut config);
    assert!(config.classes.structures.contains(&EMPTY));
}

#[test]
fn salvage_revives_only_for_outdated_copies() {
    let revives = |left: &[DiskId]| {
        let mut config = trimmed();
        config.revive_for_salvage(&left.iter().copied().collect());
        config.filesystems[&FS].mirrors.contains(&EMPTY)
    };
    assert!(revives(&[ABSENT]) && revives(&[ABSENT, THIRD]));
    assert!(!revives(&[FIRST, ABSENT]) && !revives(&[THIRD]));
}

#[test]
fn revived_mirrors_go_with_a_dead_disk() {
    let mut config = awaiting_the_absent_disk();
    run(&mut config, Command::DiskFound { disk: ABSENT });
    run(&mut config, Command::DiskMissing { disk: ABSENT });
    assert_eq!(config.most_needed(ABSENT).unwrap().need, Need::LastCurrent);

    let give_up = config.command_to_give_up(Drainee::Disk(ABSENT));
    run(&mut config, give_up);
    assert!(config.is_released(EMPTY));
    assert_eq!(config.kept_copies, KeptCopies::default());
}

#[test]
fn an_abandoned_mirror_asks_for_a_repair() {
    let mut config = trimmed();
    compare(&mut config, [(THIRD, late_rollback())]);
    run(&mut config, Command::DiskFound { disk: ABSENT });
    run(&mut config, Command::DiskMissing { disk: ABSENT });
    assert!(!config.suspects(FS).contains(&ROOT));

    let give_up = config.command_to_give_up(Drainee::Disk(ABSENT));
    run(&mut config, give_up);
    assert!(config.is_released(EMPTY) && config.suspects(FS).contains(&ROOT));
    assert_eq!(config.last_revert(FS).epoch, config.epoch);
}

#[test]
fn the_successors_other_disks_return_in_time() {
    let sibling = DiskId(4);
    let mut config = test_config(3, 2, REGION_BLOCKS);
    let mut info = config.disks[&ABSENT].clone();
    info.uuid = [4; 16];
    config.disks.insert(sibling, info);
    config.next.disk += 1;
    config.mirrors.get_mut(&EMPTY).unwrap().members[0].disk = sibling;
    run(&mut config, Command::FsFormatted { fs: FS });
    run(&mut config, Command::Pool(PoolCommand::SetLimit(FS, None)));

    let node = NodeId(2);
    let nodes = vec![(node, Incarnation(1))];
    run(&mut config, Command::NodesDown { nodes });
    recover(&mut config);
    let mut config = trim(config);
    run(&mut config, Command::DiskFault { disk: FIRST });
    let give_up = config.command_to_give_up(Drainee::Disk(FIRST));
    run(&mut config, give_up);

    let returns = Command::NodeUp {
        node,
        incarnation: Incarnation(2),
        addr: config.nodes[&node].addr.clone(),
    };
    run(&mut config, returns);
    assert_eq!(config.in_sync_disks(EMPTY), [sibling]);
}

#[test]
fn kept_copies_wait_for_their_provers() {
    let mut config = trimmed();
    run(&mut config, Command::DiskMissing { disk: THIRD });
    run(&mut config, Command::DiskFound { disk: ABSENT });
    finish_resync(&mut config);
    assert!(!is_cleared(&config, ABSENT));

    let give_up = config.command_to_give_up(Drainee::Disk(THIRD));
    run(&mut config, give_up);
    assert!(is_cleared(&config, ABSENT));
}

#[test]
fn a_lost_side_wants_no_mirror_back() {
    let mut config = trimmed();
    let other = (MirrorId(3), THIRD);
    config.set_state(other.0, other.1, MemberState::Stale { since: Epoch(20) });
    config.rollbacks.held.insert(other, HeldCopy::Ahead);
    run(&mut config, Command::DiskFound { disk: ABSENT });
    compare(&mut config, [(THIRD, late_rollback())]);
    assert!(config.kept_copies.mirrors[&EMPTY].is_wanted);

    run(&mut config, Command::DiskFault { disk: THIRD });
    let give_up = config.command_to_give_up(Drainee::Disk(THIRD));
    run(&mut config, give_up);
    finish_resync(&mut config);
    assert!(is_cleared(&config, ABSENT));
}

#[test]
fn revived_mirrors_may_still_have_holes() {
    let mut config = degraded();
    config.unchecked_mirrors.insert(EMPTY);
    let mut config = trim(config);
    fall_back(&mut config);
    assert!(config.may_have_holes(EMPTY));
}
