//! Which snapshots a revert puts into a lapse. The first mirror has its copies on the first two
//! disks.

use super::*;
use crate::config::{
    Command, Comparison, Drainee, Gap, PoolCommand, Position, RollbackCommand, SnapshotCommand,
    Title,
};
use crate::ids::{FsId, Incarnation, NodeId, REGION_BLOCKS};
use crate::testing::test_config;

const M: MirrorId = MirrorId(1);
const FS: FsId = FsId(1);
const FIRST: DiskId = DiskId(1);
const SECOND: DiskId = DiskId(2);

fn cluster() -> Config {
    let mut config = test_config(3, 2, REGION_BLOCKS);
    config.mirrors.retain(|id, _| *id == M);
    config.level = Level::GUARDS;
    next_epoch(&mut config);
    config
}

fn next_epoch(config: &mut Config) {
    config.epoch = config.epoch.next();
    config.apply(&Command::Recovered {
        epoch: config.epoch,
    });
}

fn change(config: &mut Config, command: SnapshotCommand) {
    config.apply(&Command::Pool(PoolCommand::Snapshots(FS, command)));
}

/// Takes a snapshot whose counter is ten times its number.
fn take(config: &mut Config) {
    let number = config.snapshots_of(FS).made.next().0;
    let take = SnapshotCommand::Take {
        attempt: config.attempt(FS),
        counter: u64::from(number) * 10,
        title: Title {
            name: format!("s{number}"),
            ..Title::default()
        },
        quota_file: None,
    };
    change(config, take);
}

fn lapsed(config: &Config) -> Vec<u32> {
    let snapshots = config.snapshots_of(FS);
    let numbers = snapshots.all.iter().map(|snapshot| snapshot.number);
    let lapsed = numbers.filter(|number| snapshots.lapses.contain(*number));
    lapsed.map(|number| number.0).collect()
}

fn stop(config: &mut Config, node: u32) {
    let nodes = vec![(NodeId(node), Incarnation(1))];
    config.apply(&Command::NodesDown { nodes });
}

fn start(config: &mut Config, node: u32) {
    config.apply(&Command::NodeUp {
        node: NodeId(node),
        incarnation: Incarnation(2),
        addr: format!("sim:{node}"),
    });
}

/// The first disk has gone back to the middle of an epoch, and has served since `until`.
fn roll_back(config: &mut Config, image: Epoch, until: Epoch, witnesses: &[DiskId]) {
    let after = Position {
        epoch: image,
        sequence: 5,
    };
    let rollback = Rollback {
        gap: Gap { after, until },
        lost: image,
        recovered: until,
        witnesses: witnesses.iter().copied().collect(),
    };
    let comparison = Comparison {
        rollbacks: [(FIRST, rollback)].into(),
        ..Comparison::default()
    };
    let command = RollbackCommand::Compared(config.epoch, comparison);
    config.apply(&Command::Pool(PoolCommand::Rollbacks(command)));
}

fn accept_loss_of_outage(config: &mut Config) {
    take(config);
    stop(config, 2);
    take(config);
    stop(config, 1);
    start(config, 2);
    let command = config.command_to_give_up(Drainee::Node(NodeId(1)));
    config.apply(&command);
    assert_eq!(config.in_sync_disks(M), [SECOND]);
    take(config);
}

#[test]
fn only_the_outage_lapses() {
    let mut config = cluster();
    accept_loss_of_outage(&mut config);
    assert_eq!(lapsed(&config), [2]);

    let mut stored = Config::default();
    let sections = config.append_sections(Vec::new()).unwrap();
    stored.read_sections(&sections).unwrap();
    assert_eq!(stored.snapshots, config.snapshots);

    let delete = SnapshotCommand::Delete([SnapshotPoint(2)].into());
    change(&mut config, delete);
    assert_eq!(config.snapshots_of(FS).lapses.all, []);
}

#[test]
fn lower_levels_record_nothing() {
    let mut config = cluster();
    config.level = Level::FLOOR;
    accept_loss_of_outage(&mut config);
    assert_eq!(config.snapshots_of(FS).lapses, Lapses::default());
}

#[test]
fn each_side_keeps_its_own_snapshots() {
    for (kept, lost) in [(FIRST, [2, 3].as_slice()), (SECOND, [4].as_slice())] {
        let mut config = cluster();
        take(&mut config);
        next_epoch(&mut config);
        let image = config.epoch;
        take(&mut config);
        take(&mut config);
        stop(&mut config, 2);
        let serving = config.epoch;
        take(&mut config);
        start(&mut config, 2);

        roll_back(&mut config, image, serving, &[SECOND]);
        assert_eq!(lapsed(&config), [2, 3]);
        let keep = RollbackCommand::Keep(FS, NodeId(kept.0));
        config.apply(&Command::Pool(PoolCommand::Rollbacks(keep)));
        assert_eq!(lapsed(&config), lost);
    }
}

#[test]
fn a_later_write_proves_a_snapshot() {
    let mut config = cluster();
    let image = config.epoch;
    take(&mut config);
    take(&mut config);
    stop(&mut config, 2);
    let serving = config.epoch;
    roll_back(&mut config, image, serving, &[]);
    assert_eq!(lapsed(&config), [1, 2]);

    let narrow = SnapshotCommand::NarrowLapses {
        disk: FIRST,
        stopped_in: image,
        counter: 20,
    };
    change(&mut config, narrow);
    assert_eq!(lapsed(&config), [2]);
}

#[test]
fn images_of_resyncs_lack_the_absence() {
    let mut config = cluster();
    take(&mut config);
    stop(&mut config, 1);
    take(&mut config);
    start(&mut config, 1);
    let image = config.epoch;
    config.apply(&Command::MembersSynced {
        epoch: image,
        copies: vec![(M, FIRST)],
    });
    next_epoch(&mut config);
    stop(&mut config, 2);

    let serving = config.epoch;
    roll_back(&mut config, image, serving, &[]);
    assert_eq!(lapsed(&config), [2]);
    assert_eq!(config.snapshots_of(FS).lapses.all[0].stopped_in, None);
}
