//! The upgrade from the old levels. `effects` pins their replay.

mod effects;

use super::stored::{Config2, encode_2};
use crate::config::{Applied, Command, Config, DiskHealth, HealingSwitch, Level, PoolCommand};
use crate::ids::{DiskId, Epoch, FsId, MirrorId, NodeId, REGION_BLOCKS};
use crate::testing::test_config;

const FS: FsId = FsId(1);

fn at(level: Level) -> Config {
    Config {
        level,
        ..test_config(3, 2, REGION_BLOCKS)
    }
}

fn pool(config: &mut Config, command: PoolCommand) -> Applied {
    config.apply(&Command::Pool(command))
}

#[test]
fn the_first_encoding_is_read() {
    let mut config = at(Level::FIRST);
    config.apply(&Command::TokenAdd {
        hash: [5; 32],
        expires_unix: 99,
    });
    let read = postcard::from_bytes::<Config2>(&encode_2(&config)).unwrap();
    assert_eq!(Config::from(read), config);
}

#[test]
fn each_level_is_read_back() {
    let mut config = at(Level::FIRST);
    while config.level < Level::OWN {
        let bytes = config
            .append_sections(postcard::to_vec(&config).unwrap())
            .unwrap();
        let (mut read, sections) = postcard::take_from_bytes::<Config>(&bytes).unwrap();
        read.read_sections(sections).unwrap();
        assert_eq!(read, config);
        assert_eq!(config.apply(&config.raise()), Applied::Ok);
    }
}

#[test]
fn a_rise_must_name_all_nodes() {
    let mut config = at(Level::FIRST);
    while config.level < Level::FLOOR {
        let level = config.level;
        pool(
            &mut config,
            super::rise_to(level.next(), [NodeId(1), NodeId(2)].into()),
        );
        assert_eq!(config.level, level);
        config.raise_to(level.next());
    }
}

#[test]
fn an_upgrade_retires_the_replaced_disks() {
    let mut config = at(Level::SHRINKING);
    let old = DiskId(1);
    let Applied::Disk(new) = config.apply(&Command::DiskAdd {
        node: NodeId(1),
        uuid: [9; 16],
        blocks: config.disks[&old].blocks,
    }) else {
        panic!("the disk is new");
    };
    config.apply(&Command::DiskFault { disk: old });
    assert_eq!(
        config.apply(&Command::DiskReplace { old, new }),
        Applied::Ok
    );
    config.apply(&Command::DiskRestored { disk: old });
    assert_eq!(config.disks[&old].health, DiskHealth::Failed);

    config.raise_to(Level::FLOOR);
    assert!(!config.disks.contains_key(&old) && config.retired.len() == 1);
}

#[test]
fn an_upgrade_suspects_holes_and_heals_nothing() {
    let mut config = at(Level::REVERTS);
    config.raise_to(Level::FLOOR);
    assert!(config.may_have_holes(MirrorId(1)));
    assert_eq!(config.stand_ins.switch, HealingSwitch::Undecided);
}

#[test]
fn an_older_nodes_revert_never_falls() {
    let epoch = Epoch(7);
    let mut inherited = at(Level::MACHINES);
    inherited.safeguards.suspect.insert(MirrorId(1), epoch);
    assert_eq!(inherited.last_revert(FS).epoch, epoch);

    let repair = Command::Pool(PoolCommand::Repaired(FS, epoch));
    for command in [repair, inherited.raise()] {
        let mut config = inherited.clone();
        config.apply(&command);
        assert_eq!(config.last_revert(FS).epoch, epoch, "{command:?}");
    }

    inherited.safeguards.unacknowledged = std::mem::take(&mut inherited.safeguards.suspect);
    pool(&mut inherited, PoolCommand::Acknowledge(epoch));
    assert_eq!(inherited.last_revert(FS).epoch, epoch);
}
