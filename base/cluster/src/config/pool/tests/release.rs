//! Mirrors that go back to the pool.

use super::*;
use crate::VecSet;

const OTHER: FsId = FsId(2);

fn all(config: &Config) -> VecSet<MirrorId> {
    config.mirrors.keys().copied().collect()
}

#[test]
fn released_space_serves_other_file_systems() {
    let mut config = pooled(&[100; 3], None);
    create(&mut config, Sizing::Pooled(None));
    fill(&mut config);
    let mirrors = config.releasable(FS);
    let size = config.size_of(FS);
    let blocks = config.blocks_in(&mirrors);
    assert!(release(&mut config, mirrors.clone()));
    assert!(
        mirrors.iter().all(|mirror| config.is_released(*mirror))
            && !config.is_released(MirrorId(config.next.mirror))
    );
    assert_eq!(
        (
            config.size_of(FS),
            config.space_for(OTHER),
            config.space_soon_for(OTHER)
        ),
        (size - blocks, 0, blocks)
    );
    clear_waste(&mut config);
    assert_eq!(config.space_for(OTHER), blocks);
}

#[test]
fn slow_zeroing_costs_no_space() {
    let mut config = pooled(&[100; 3], None);
    let all = fill(&mut config);
    let mirrors = config.releasable(FS);
    release(&mut config, mirrors);
    for disk in config.disks.values_mut() {
        disk.waste.remove(0);
    }

    assert!(config.space_for(FS) > 0 && config.is_early_to_extend(FS));
    for disk in config.disks.values_mut().take(2) {
        disk.waste.clear();
    }
    while !config.is_early_to_extend(FS) {
        assert!(extend(&mut config));
    }

    assert!(
        config.size_of(FS) > all * REGION / 5,
        "writers wait only when the space is at stake"
    );
    clear_waste(&mut config);
    assert_eq!(fill(&mut config), all);
}

#[test]
fn releases_count_only_in_their_revision() {
    let mut config = pooled(&[100; 3], None);
    let late = Command::Pool(PoolCommand::Release {
        revision: config.revision(),
        mirrors: all(&config),
    });
    let before = config.clone();
    release(&mut config, VecSet::new());
    run(&mut config, late);
    assert_eq!(config.mirrors, before.mirrors);
    assert_eq!(config.revision().0, before.revision().0 + 1);
}

#[test]
fn first_unsettled_and_reserved_mirrors_stay() {
    let mut config = pooled(&[100; 3], None);
    extend(&mut config);
    create(&mut config, Sizing::Reserved(Some(20 * REGION)));
    down(&mut config, NodeId(3));

    let mut staying = config.mirrors.clone();
    staying.retain(|id, mirror| {
        id.0 == 1 || mirror.fs == OTHER || mirror.members.iter().any(|copy| copy.disk == DiskId(3))
    });
    assert!(staying.len() < config.mirrors.len());

    let mirrors = all(&config);
    release(&mut config, mirrors);
    assert_eq!(config.mirrors, staying);
}

#[test]
fn fresh_extensions_are_kept() {
    let mut config = pooled(&[4000; 3], None);
    let mut before = all(&config);
    while extend(&mut config) {
        assert_eq!(
            config.dispensable(FS, &all(&config) - &before),
            VecSet::new()
        );
        before = all(&config);
    }

    let mirrors = config.dispensable(FS, config.releasable(FS));
    release(&mut config, mirrors);
    assert_eq!(
        config.size_of(FS) / REGION,
        32,
        "the first mirror and one extension"
    );
}

#[test]
fn needy_file_systems_get_the_reserve() {
    for (limit, is_needy) in [(None, true), (Some(1), false)] {
        let mut config = pooled(&[100; 3], None);
        create(&mut config, Sizing::Pooled(limit));
        fill(&mut config);
        let empty: VecSet<MirrorId> = config.releasable(FS).into_iter().take(1).collect();
        assert_eq!(config.dispensable(FS, empty.clone()) == empty, is_needy);
    }
}

#[test]
fn a_failed_disk_frees_the_spares() {
    let mut config = pooled(&[100; 3], None);
    fill(&mut config);
    let mut empty = config.releasable(FS);
    assert_ne!(config.dispensable(FS, empty.clone()), empty);

    config.apply(&Command::DiskFault { disk: DiskId(3) });
    empty = config.releasable(FS);
    assert!(!empty.is_empty());
    assert_eq!(config.dispensable(FS, empty.clone()), empty);
}
