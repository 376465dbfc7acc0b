//! Reverted mirrors, and failed disks without copies.

use super::*;

/// Loses the only current copy of the mirrors on n2 and n3, and brings the older one into service.
fn revert(config: &mut Config) {
    down(config, NodeId(2));
    down(config, NodeId(3));
    up(config, NodeId(2));
    assert!(run(
        config,
        Command::NodeRemove {
            node: NodeId(3),
            accept_loss: true
        }
    ));

    let all = config
        .mirrors
        .iter()
        .flat_map(|(id, mirror)| mirror.members.iter().map(|copy| (*id, copy.disk)));
    let copies = all.collect();
    run(
        config,
        Command::MembersSynced {
            copies,
            epoch: config.epoch,
        },
    );
}

fn add_empty_disk(config: &mut Config) -> DiskId {
    let disk = DiskId(config.next.disk);
    assert!(run(
        config,
        Command::DiskAdd {
            node: NodeId(1),
            uuid: [100 + disk.0 as u8; 16],
            blocks: 100 * REGION
        }
    ));
    disk
}

#[test]
fn reverted_mirrors_await_repair_and_acknowledgement() {
    let mut config = pooled(&[100; 3], None);
    let before = config.epoch;
    revert(&mut config);

    let suspects = config.suspects(FS);
    let epoch = config.epoch;
    assert_eq!(suspects.len(), 1);
    let bytes = config
        .append_sections(postcard::to_vec(&config).unwrap())
        .unwrap();
    let (mut read, sections): (Config, _) = postcard::take_from_bytes(&bytes).unwrap();
    read.read_sections(sections).unwrap();
    assert_eq!(read, config);

    run(
        &mut config,
        Command::Pool(PoolCommand::Repaired(FS, before)),
    );
    run(
        &mut config,
        Command::Pool(PoolCommand::Repaired(FsId(2), epoch)),
    );
    run(&mut config, Command::Pool(PoolCommand::Acknowledge(before)));
    assert!(
        config.suspects(FS) == suspects && config.has_unacknowledged_loss(FS),
        "these concern other losses"
    );

    let commands = [
        PoolCommand::Repaired(FS, epoch),
        PoolCommand::Acknowledge(epoch),
    ];
    for order in [[0, 1], [1, 0]] {
        let mut config = config.clone();
        for step in order {
            assert!(config.keeps_remains(FS) && config.releasable(FS).is_disjoint(&suspects));
            run(&mut config, Command::Pool(commands[step].clone()));
        }
        assert!(!config.keeps_remains(FS) && suspects.is_subset(&config.releasable(FS)));
    }

    run(&mut config, Command::FsDelete { fs: FS });
    assert_eq!(config.safeguards, Default::default());
}

#[test]
fn reverted_snapshots_get_new_identities() {
    let mut config = pooled(&[100; 3], None);
    config.snapshots.entry(FS).or_default().add(
        1,
        crate::config::Title {
            uuid: [7; 16],
            ..Default::default()
        },
    );
    revert(&mut config);
    assert_ne!(config.snapshots_of(FS).all[0].title.uuid, [7; 16]);
}

#[test]
fn failed_empty_disks_come_back() {
    let mut config = pooled(&[100; 3], None);
    let disk = add_empty_disk(&mut config);
    run(&mut config, Command::DiskFault { disk });
    assert!(run(&mut config, Command::DiskRestored { disk }) && config.serves(disk));
}

#[test]
fn replaced_disks_leave_the_cluster() {
    let mut config = pooled(&[100; 3], None);
    for old in [add_empty_disk(&mut config), DiskId(1)] {
        run(&mut config, Command::DiskFault { disk: old });
        let new = add_empty_disk(&mut config);
        assert!(run(&mut config, Command::DiskReplace { old, new }));
        assert!(!config.disks.contains_key(&old));
        assert!(!run(&mut config, Command::DiskRestored { disk: old }));
    }
    assert!(config.retired.len() == 2 && config.disks.values().all(|disk| !disk.is_out()));
}
