use super::super::{FsInfo, NodeInfo, PoolCommand, RetentionCommand, Title};
use super::RestoreCommand::{Acknowledge, Begin, End, Saved};
use super::RestoreEnd::{Finished, Interrupted, Untouched};
use super::*;
use crate::ids::NodeId;

const FS: FsId = FsId(1);
const MONDAY: SnapshotPoint = SnapshotPoint(1);
const SAVED: SnapshotPoint = SnapshotPoint(2);
const SAVED_AGAIN: SnapshotPoint = SnapshotPoint(3);

/// A cluster of two nodes, with three snapshots.
fn config() -> Config {
    let info = FsInfo {
        name: "data".into(),
        uuid: [1; 16],
        copies: 1,
        mirrors: Vec::new(),
        formatted: true,
    };
    let node = NodeInfo {
        up: true,
        ..NodeInfo::default()
    };
    let mut config = Config {
        level: Level::GUARDS,
        filesystems: [(FS, info)].into(),
        nodes: [(NodeId(1), node.clone()), (NodeId(2), node)].into(),
        ..Config::default()
    };
    for _ in 0..3 {
        let snapshots = config.snapshots.entry(FS).or_default();
        snapshots.add(1, Title::default());
    }
    config
}

fn retain(config: &mut Config, command: RetentionCommand) -> bool {
    let command = PoolCommand::Retention(FS, command);
    config.apply_to_pool(&command).is_ok()
}

fn change(config: &mut Config, command: RestoreCommand) -> bool {
    retain(config, RetentionCommand::Restore(command))
}

fn id(number: u8) -> RestoreId {
    RestoreId([number; 16])
}

fn begin(config: &mut Config, number: u8, node: u32, path: &str) -> bool {
    let record = RestoreRecord {
        id: id(number),
        life: config.life_of(NodeId(node)),
        source: MONDAY,
        path: path.into(),
        saved: VecSet::new(),
        has_stopped: false,
    };
    change(config, Begin(record))
}

fn kill(config: &mut Config, node: u32) {
    config.nodes.get_mut(&NodeId(node)).unwrap().up = false;
}

/// Whether a snapshot survives both the cluster's deletion and an administrator's.
fn is_kept(config: &Config, number: SnapshotPoint) -> bool {
    let mut config = config.clone();
    retain(&mut config, RetentionCommand::Thin([number].into()));
    retain(&mut config, RetentionCommand::Delete([number].into()));
    config.snapshots_of(FS).numbered(number).is_some()
}

fn paths(config: &Config) -> Vec<&str> {
    let restores = &config.retention_of(FS).restores;
    Vec::from_iter(restores.iter().map(|own| &*own.path))
}

#[test]
fn a_crashed_restore_keeps_its_snapshots() {
    let mut config = config();
    assert!(begin(&mut config, 1, 1, "/wiki") && change(&mut config, Saved(id(1), SAVED)));
    assert!(change(&mut config, Acknowledge([id(1)].into())));
    assert!(is_kept(&config, MONDAY) && is_kept(&config, SAVED));
    assert!(!is_kept(&config, SAVED_AGAIN));

    kill(&mut config, 1);
    let mut read = config.clone();
    read.retention.clear();
    let stored = config.append_sections(Vec::new()).unwrap();
    read.read_sections(&stored).unwrap();
    assert!(is_kept(&read, MONDAY) && is_kept(&read, SAVED));

    assert!(change(&mut read, Acknowledge([id(1)].into())));
    assert!(!is_kept(&read, MONDAY) && !is_kept(&read, SAVED));
}

#[test]
fn only_overlapping_restores_exclude_each_other() {
    let mut config = config();
    assert!(begin(&mut config, 1, 1, "/a/b") && begin(&mut config, 1, 1, "/a/b"));
    for path in ["/", "/a", "/a/b", "/a/b/c"] {
        assert!(!begin(&mut config, 2, 2, path), "{path}");
    }
    assert!(begin(&mut config, 2, 2, "/a/bc"));

    kill(&mut config, 1);
    assert!(!change(&mut config, Saved(id(1), SAVED)));
    assert!(begin(&mut config, 3, 2, "/a/b/c"));
}

#[test]
fn only_a_covering_restore_mends() {
    let mut config = config();
    let mut run = |number, path, end| {
        assert!(begin(&mut config, number, 1, path) && change(&mut config, End(id(number), end)));
        paths(&config).join(" ")
    };
    assert_eq!(run(1, "/a/b", Interrupted), "/a/b");
    assert_eq!(run(2, "/c", Interrupted), "/a/b /c");
    assert_eq!(run(3, "/a/b", Untouched), "/a/b /c");
    assert_eq!(run(4, "/a/b/file", Finished), "/a/b /c");
    assert_eq!(run(5, "/a", Finished), "/c");
}

#[test]
fn a_late_report_mends_nothing_later() {
    let mut config = config();
    assert!(begin(&mut config, 1, 1, "/"));
    kill(&mut config, 1);
    assert!(begin(&mut config, 2, 2, "/wiki") && change(&mut config, End(id(2), Interrupted)));
    assert!(change(&mut config, End(id(1), Finished)));
    assert_eq!(paths(&config), ["/wiki"]);
}

#[test]
fn failed_attempts_share_one_record() {
    let mut config = config();
    for (number, saved) in [(1, SAVED), (2, SAVED_AGAIN)] {
        assert!(begin(&mut config, number, 1, "/wiki"));
        assert!(change(&mut config, Saved(id(number), saved)));
        assert!(change(&mut config, End(id(number), Interrupted)));
    }
    assert_eq!(paths(&config), ["/wiki"]);
    assert!(is_kept(&config, SAVED) && is_kept(&config, SAVED_AGAIN));
}

#[test]
fn a_restore_without_record_counts_too() {
    let mut config = config();
    let life = config.life_of(NodeId(1));
    let hold = RetentionCommand::Work(life, [(MONDAY, Work::Restore)].into());
    assert!(retain(&mut config, hold));
    assert!(is_kept(&config, MONDAY) && !begin(&mut config, 1, 2, "/wiki"));

    // The log of rc.4 must keep its meaning.
    config.level = Level::FLOOR;
    assert!(!is_kept(&config, MONDAY));
}
