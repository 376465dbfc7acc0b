//! Copies that take several gaps of a disk.

use super::*;
use crate::config::{CopyRole, MapForm, Runs};

const BIG: MirrorId = MirrorId(1);

fn steps(config: &mut Config, steps: Vec<PlanStep>) -> bool {
    pool(config, PoolCommand::Steps(config.revision(), steps))
}

fn add_fs(copies: u8) -> PlanStep {
    PlanStep::AddFs {
        fs: FS,
        name: "fs".into(),
        uuid: [2; 16],
        copies,
        sizing: Sizing::Pooled(None),
        spread: None,
    }
}

/// A mirror with the disk and the first region of each copy.
fn mirror(regions: u64, copies: &[(u32, u64)]) -> PlanStep {
    let area = |&(disk, region): &(u32, u64)| (DiskId(disk), region * REGION);
    PlanStep::AddMirror {
        fs: FS,
        blocks: (regions * REGION) as u32,
        areas: copies.iter().map(area).collect(),
    }
}

/// The first mirror has `gaps` regions on d1 and d2. On d3, each second region is free. The others
/// belong to small mirrors, whose second copies fill d2.
fn chequered(level: Level, gaps: u64) -> Config {
    let mut config = cluster_at(level, &[gaps, 2 * gaps, 2 * gaps]);
    let mut all = vec![add_fs(2), mirror(gaps, &[(1, 0), (2, 0)])];
    all.extend((0..gaps).map(|at| mirror(1, &[(2, gaps + at), (3, 2 * at)])));
    assert!(steps(&mut config, all));
    config
}

fn is_scattered(config: &Config) -> bool {
    let mut copies = config.mirrors[&BIG].members.iter();
    copies.any(|copy| matches!(copy.map.form(), MapForm::Scattered(_)))
}

#[test]
fn fragmented_disks_heal_without_moves() {
    let mut config = chequered(Level::OWN, 8);
    assert!(lose(&mut config, NodeId(1)));
    let heal = next_change(&config).unwrap();
    assert!(run(&mut config, heal));
    assert!(is_scattered(&config) && config.placement.moves.is_empty());
    assert_eq!(config.lacking().next(), None);

    assert!(run(&mut config, Command::FsDelete { fs: FS }));
    assert_eq!(config.disks[&DiskId(3)].waste.len(), 16);
}

/// Only d3 is large enough, and each second of its copies cannot move.
#[test]
fn windows_can_have_several_parts() {
    let heals = |level| {
        let mut config = cluster_at(level, &[4, 12, 8, 2, 2]);
        let mut all = vec![add_fs(2), mirror(4, &[(1, 0), (2, 0)])];
        for at in 0..4 {
            all.push(mirror(1, &[(3, 2 * at), (2, 4 + at)]));
            all.push(mirror(1, &[(3, 2 * at + 1), (4 + at as u32 / 2, at % 2)]));
        }
        assert!(steps(&mut config, all) && lose(&mut config, NodeId(1)));

        let end = mended(&config);
        end.check_invariants();
        end.lacking().next().is_none()
    };
    assert!(heals(Level::OWN) && !heals(Level::FLOOR));
}

#[test]
fn blank_copies_take_any_gaps() {
    let mut config = cluster(&[2, 4]);
    let mirrors = [
        mirror(1, &[(2, 0)]),
        mirror(1, &[(2, 2)]),
        mirror(2, &[(1, 0)]),
    ];
    assert!(steps(
        &mut config,
        [add_fs(1)].into_iter().chain(mirrors).collect()
    ));
    run(&mut config, Command::DiskFault { disk: DiskId(1) });

    let give_up = accepted_loss(&config, Drainee::Disk(DiskId(1))).unwrap();
    assert!(run(&mut config, give_up));
    assert_eq!(config.in_sync_disks(MirrorId(3)), [DiskId(2)]);
}

#[test]
fn the_last_release_gets_no_scattered_copy() {
    let mut config = chequered(Level::FLOOR, 2);
    assert!(lose(&mut config, NodeId(1)));
    assert!(!is_scattered(&mended(&config)));

    let runs = Runs::on_regions([1..2, 3..4]).unwrap();
    let add = PlanStep::AddScatteredCopy(BIG, DiskId(3), runs, CopyRole::Missing);
    assert!(!steps(&mut config, vec![add.clone()]));
    config.raise_to(Level::GUARDS);
    assert!(steps(&mut config, vec![add]));
}

#[test]
fn the_log_refuses_wrong_runs() {
    let mut config = chequered(Level::OWN, 3);
    let mut add = |regions: &[u64]| {
        let runs = Runs::on_regions(regions.iter().map(|at| *at..at + 1)).unwrap();
        let step = PlanStep::AddScatteredCopy(BIG, DiskId(3), runs, CopyRole::Missing);
        steps(&mut config, vec![step])
    };
    assert!(!add(&[5, 3]), "too few");
    assert!(!add(&[5, 3, 2]), "in use");
    assert!(!add(&[5, 3, 6]), "behind the end");
    assert!(add(&[5, 3, 1]));
}

#[test]
fn maps_wait_for_space_on_all_disks() {
    let mut config = chequered(Level::OWN, 256);
    assert!(lose(&mut config, NodeId(1)));
    let report = |config: &mut Config, disk, bytes| {
        assert!(config.awaits_config_space_of(DiskId(disk)));
        assert!(pool(
            config,
            PoolCommand::NoteConfigSpace(DiskId(disk), bytes)
        ));
        assert!(!config.awaits_config_space_of(DiskId(disk)));
    };
    report(&mut config, 2, 1 << 20);
    assert_eq!(next_repair(&config), None);

    let mut with_old_disk = config.clone();
    report(&mut with_old_disk, 3, 12 << 10);
    assert_eq!(next_repair(&with_old_disk), None);

    report(&mut config, 3, 1 << 20);
    assert!(is_scattered(&mended(&config)));
}

#[test]
fn existing_runs_keep_space_for_their_waste() {
    let mut config = chequered(Level::OWN, 64);
    assert!(lose(&mut config, NodeId(1)));
    let healed = mended(&config);
    assert!(is_scattered(&healed));
    assert!(healed.map_space().spare_runs() + 64 <= config.map_space().spare_runs());
}
