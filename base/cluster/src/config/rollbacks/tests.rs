//! Which copy counts after a rollback. The first mirror has its copies on the first two disks.

use super::*;
use crate::config::Level;
use crate::config::{Command, Drainee, PoolCommand, UsedNumbers};
use crate::ids::{Incarnation, REGION_BLOCKS};
use crate::testing::test_config;

const M: MirrorId = MirrorId(1);
const FS: FsId = FsId(1);
const FIRST: DiskId = DiskId(1);
const SECOND: DiskId = DiskId(2);
/// The epoch in which all images were taken.
const IMAGE: Epoch = Epoch(20);

fn cluster() -> Config {
    let mut config = test_config(3, 2, REGION_BLOCKS);
    config.epoch = IMAGE;
    config.apply(&Command::Recovered { epoch: IMAGE });
    config.epoch = Epoch(30);
    config
}

/// With the guards, an absent copy that may be later becomes the current one at once.
fn without_guards() -> Config {
    Config {
        level: Level::FLOOR,
        ..cluster()
    }
}

fn change(config: &mut Config, command: RollbackCommand) -> Applied {
    config.apply(&Command::Pool(PoolCommand::Rollbacks(command)))
}

fn rollback(witnesses: &[DiskId]) -> Rollback {
    let after = Position {
        epoch: IMAGE,
        sequence: 5,
    };
    Rollback {
        gap: Gap {
            after,
            until: Epoch(25),
        },
        lost: IMAGE,
        recovered: IMAGE,
        witnesses: witnesses.iter().copied().collect(),
    }
}

fn late(witnesses: &[DiskId]) -> Rollback {
    Rollback {
        recovered: Epoch(25),
        ..rollback(witnesses)
    }
}

fn find<const N: usize>(config: &mut Config, found: [(DiskId, Rollback); N]) {
    let comparison = Comparison {
        rollbacks: found.into(),
        ..Comparison::default()
    };
    change(config, RollbackCommand::Compared(config.epoch, comparison));
}

fn stop_second(config: &mut Config) {
    let nodes = vec![(NodeId(2), Incarnation(1))];
    config.apply(&Command::NodesDown { nodes });
}

fn start_second(config: &mut Config) {
    config.apply(&Command::NodeUp {
        node: NodeId(2),
        incarnation: Incarnation(2),
        addr: "sim:2".into(),
    });
}

fn is_syncing(config: &Config, disk: DiskId) -> bool {
    matches!(
        config.state_of((M, disk)),
        Some(MemberState::Syncing { .. })
    )
}

#[test]
fn a_current_partner_prevents_the_loss() {
    let mut config = cluster();
    find(&mut config, [(FIRST, rollback(&[SECOND]))]);
    let syncing = MemberState::Syncing { since: IMAGE };
    assert_eq!(config.state_of((M, FIRST)), Some(syncing));
    assert!(!config.keeps_remains(FS));
}

#[test]
fn a_rollback_leaves_no_copy_new() {
    let mut config = cluster();
    config.set_state(M, SECOND, MemberState::Syncing { since: Epoch(0) });
    config.note_new(M, SECOND);
    find(&mut config, []);
    assert!(config.background.is_new(M, SECOND));

    find(&mut config, [(SECOND, rollback(&[FIRST]))]);
    assert!(!config.background.is_new(M, SECOND));
}

#[test]
fn the_later_of_two_images_wins() {
    let mut config = cluster();
    let both = [(FIRST, rollback(&[SECOND])), (SECOND, rollback(&[]))];
    find(&mut config, both);
    assert_eq!(config.in_sync_disks(M), [SECOND]);
    assert_eq!(config.suspects(FS), [M].into());
    assert!(config.is_rolled_back(FS) && is_syncing(&config, FIRST));
}

#[test]
fn an_image_without_the_copy_never_wins() {
    let mut config = cluster();
    config.note_empty(M, SECOND);
    config.note_synced(M, SECOND);
    let both = [(FIRST, rollback(&[SECOND])), (SECOND, rollback(&[]))];
    find(&mut config, both);
    assert_eq!(config.in_sync_disks(M), [FIRST]);
}

#[test]
fn an_absent_copy_awaits_its_comparison() {
    for is_ahead in [false, true] {
        let mut config = without_guards();
        stop_second(&mut config);
        find(&mut config, [(FIRST, rollback(&[]))]);
        start_second(&mut config);
        assert!(!is_syncing(&config, SECOND));

        let comparison = Comparison {
            returned: [((M, SECOND), is_ahead)].into(),
            ..Comparison::default()
        };
        let command = RollbackCommand::Compared(config.epoch, comparison);
        change(&mut config, command);
        assert_eq!(is_syncing(&config, SECOND), !is_ahead);
    }
}

#[test]
fn the_administrator_chooses_between_diverged_copies() {
    for (kept, dropped) in [(FIRST, SECOND), (SECOND, FIRST)] {
        let mut config = cluster();
        stop_second(&mut config);
        start_second(&mut config);
        find(&mut config, [(FIRST, late(&[SECOND]))]);
        assert_eq!(config.copies_ahead(FS), [(M, SECOND)]);

        let mut stored = Config::default();
        let sections = config.append_sections(Vec::new()).unwrap();
        stored.read_sections(&sections).unwrap();
        assert_eq!(stored.rollbacks, config.rollbacks);

        let bystander = change(&mut config, RollbackCommand::Keep(FS, NodeId(3)));
        assert!(matches!(bystander, Applied::Refused(_)));
        change(&mut config, RollbackCommand::Keep(FS, NodeId(kept.0)));
        assert_eq!(config.in_sync_disks(M), [kept]);
        assert!(is_syncing(&config, dropped));
    }
}

#[test]
fn a_stand_in_names_no_side() {
    let stand_in = DiskId(3);
    let mut config = cluster();
    config.disks.get_mut(&stand_in).unwrap().node = NodeId(2);
    config.mirrors.retain(|id, _| *id == M);
    stop_second(&mut config);
    start_second(&mut config);
    config.add_copy(
        M,
        stand_in,
        crate::config::CopyMap::contiguous(0),
        config.epoch,
    );
    config.stand_ins.mark(M, stand_in);
    config.set_state(M, stand_in, MemberState::InSync);
    config.note_synced(M, stand_in);

    find(&mut config, [(FIRST, late(&[SECOND]))]);
    config.set_state(M, stand_in, MemberState::InSync);
    assert_eq!(config.copies_ahead(FS), [(M, SECOND)]);

    change(&mut config, RollbackCommand::Keep(FS, NodeId(2)));
    assert_eq!(config.in_sync_disks(M), [SECOND]);
    assert!(!config.rollbacks.is_filled(M, stand_in));
}

#[test]
fn only_other_contents_abandon_a_lineage() {
    for (kept, reverts) in [(FIRST, false), (SECOND, true)] {
        let mut config = cluster();
        let serving = config.epoch;
        stop_second(&mut config);
        start_second(&mut config);
        find(&mut config, [(FIRST, late(&[SECOND]))]);

        // The late finding concerns only the nodes that have been away since the image.
        assert!(config.last_revert(FS).abandons(IMAGE));
        assert!(!config.last_revert(FS).abandons(serving));

        let before = config.epoch;
        change(&mut config, RollbackCommand::Keep(FS, NodeId(kept.0)));
        assert_eq!(config.last_revert(FS).abandons(before), reverts);
        assert!(!config.last_revert(FS).abandons(config.epoch));
    }
}

#[test]
fn a_revert_outlasts_repair_and_acknowledgement() {
    let mut config = cluster();
    let before = config.epoch;
    find(
        &mut config,
        [(FIRST, rollback(&[SECOND])), (SECOND, rollback(&[]))],
    );

    config.apply(&Command::Pool(PoolCommand::Repaired(FS, config.epoch)));
    config.apply(&Command::Pool(PoolCommand::Acknowledge(config.epoch)));
    let mut stored = Config::default();
    let sections = config.append_sections(Vec::new()).unwrap();
    stored.read_sections(&sections).unwrap();
    assert!(stored.last_revert(FS).abandons(before));
    assert!(!stored.last_revert(FsId(2)).abandons(before));
}

#[test]
fn a_revert_voids_earlier_reports_of_resyncs() {
    let mut config = cluster();
    let other = MirrorId(2);
    let disk = DiskId(3);
    config.set_state(other, disk, MemberState::Syncing { since: IMAGE });
    let report = |epoch| Command::MembersSynced {
        copies: vec![(other, disk)],
        epoch,
    };

    let earlier = report(config.epoch);
    config.promote(M, FIRST);
    config.epoch = config.epoch.next();
    config.apply(&earlier);
    assert!(!config.in_sync_disks(other).contains(&disk));

    config.apply(&report(config.epoch));
    assert!(config.in_sync_disks(other).contains(&disk));
}

#[test]
fn nobody_can_choose_an_unfilled_side() {
    let mut config = without_guards();
    config.note_empty(M, FIRST);
    config.note_synced(M, FIRST);
    stop_second(&mut config);
    find(&mut config, [(FIRST, rollback(&[]))]);
    start_second(&mut config);

    let unfilled = change(&mut config, RollbackCommand::Keep(FS, NodeId(1)));
    assert!(matches!(unfilled, Applied::Refused(_)));
    assert_eq!(config.copies_ahead(FS), [(M, SECOND)]);

    change(&mut config, RollbackCommand::Keep(FS, NodeId(2)));
    assert_eq!(config.in_sync_disks(M), [SECOND]);
    assert!(!config.has_unfilled_side(M));
}

#[test]
fn a_resync_spreads_an_unnoticed_loss() {
    let mut config = cluster();
    config.note_synced(M, SECOND);
    find(&mut config, [(FIRST, late(&[]))]);
    assert_eq!(config.suspects(FS), [M].into());
}

/// The configuration after a time in which the first node was down.
fn without_first() -> Config {
    let mut config = cluster();
    config.epoch = Epoch(50);
    let nodes = vec![(NodeId(1), Incarnation(1))];
    config.apply(&Command::NodesDown { nodes });
    let epoch = config.epoch;
    config.apply(&Command::Recovered { epoch });
    config
}

/// A disk returns from that time.
fn remember(config: &mut Config, disk: DiskId) {
    let carried = without_first();
    let time = config.forgotten_time(disk, &carried).unwrap();
    let comparison = Comparison {
        forgotten: [(disk, time)].into(),
        ..Comparison::default()
    };
    change(config, RollbackCommand::Compared(config.epoch, comparison));

    assert!(config.epoch > carried.epoch);
    assert_eq!(config.forgotten_time(disk, &carried), None);
}

#[test]
fn an_earlier_configuration_shows_nothing_forgotten() {
    for disk in [FIRST, SECOND] {
        assert_eq!(without_first().forgotten_time(disk, &cluster()), None);
    }
}

#[test]
fn a_copy_from_forgotten_times_stays() {
    let mut config = cluster();
    stop_second(&mut config);
    start_second(&mut config);
    remember(&mut config, SECOND);
    assert!(config.copies_ahead(FS).contains(&(M, SECOND)));
    assert!(config.is_rolled_back(FS));
}

#[test]
fn such_a_copy_updates_its_partners() {
    let mut config = cluster();
    remember(&mut config, SECOND);
    assert_eq!(config.in_sync_disks(M), [SECOND]);
    assert!(!config.is_rolled_back(FS));
}

#[test]
fn a_forgotten_absence_hides_no_loss() {
    let mut config = cluster();
    remember(&mut config, DiskId(3));
    find(&mut config, [(SECOND, rollback(&[DiskId(3)]))]);
    assert!(config.suspects(FS).contains(&M));
}

#[test]
fn an_abandoned_lineage_is_not_forgotten() {
    let abandoned = without_first();
    let mut config = cluster();
    stop_second(&mut config);
    assert!(config.forgotten_time(SECOND, &abandoned).is_some());

    config.apply(&Command::NodeRejoin {
        node: NodeId(2),
        memory: 7,
        used: UsedNumbers::of(&abandoned),
    });
    assert_eq!(config.forgotten_time(SECOND, &abandoned), None);
}

fn stop(config: &mut Config, node: u32) {
    let nodes = vec![(NodeId(node), Incarnation(1))];
    config.apply(&Command::NodesDown { nodes });
}

fn give_up(config: &mut Config, node: u32) {
    let command = config.command_to_give_up(Drainee::Node(NodeId(node)));
    assert_eq!(config.apply(&command), Applied::Ok);
    config.check_invariants();
}

/// Three copies, of which the third was last current in this epoch. The first has returned to its
/// image, and the others are away.
fn with_third_copy_from(age: Epoch) -> Config {
    let mut config = test_config(5, 3, REGION_BLOCKS);
    config.level = Level::OWN;
    config.epoch = age;
    config.apply(&Command::Recovered { epoch: age });
    stop(&mut config, 3);
    config.epoch = Epoch(24);
    config.apply(&Command::Recovered { epoch: Epoch(24) });
    stop(&mut config, 2);
    find(&mut config, [(FIRST, rollback(&[]))]);
    config.check_invariants();
    config
}

#[test]
fn an_absent_later_copy_becomes_current() {
    // A logged comparison keeps its meaning at the older level.
    for (level, current) in [(Level::FLOOR, FIRST), (Level::GUARDS, SECOND)] {
        let mut config = cluster();
        config.level = level;
        stop_second(&mut config);
        find(&mut config, [(FIRST, rollback(&[]))]);
        assert_eq!(config.in_sync_disks(M), [current]);
    }
}

#[test]
fn nothing_waits_for_an_older_copy() {
    let mut config = with_third_copy_from(Epoch(IMAGE.0 - 1));
    assert_eq!(config.in_sync_disks(M), [SECOND]);
    give_up(&mut config, 2);
    assert_eq!(config.in_sync_disks(M), [FIRST]);
}

#[test]
fn accepted_losses_reach_the_image_last() {
    let mut config = with_third_copy_from(IMAGE);
    give_up(&mut config, 2);
    assert_eq!(config.in_sync_disks(M), [DiskId(3)]);
    give_up(&mut config, 3);
    assert_eq!(config.in_sync_disks(M), [FIRST]);
}
