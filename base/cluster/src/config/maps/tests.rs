use super::*;
use crate::config::Level;
use crate::testing::{Rng, test_config};

fn runs(all: &[[u32; 3]]) -> Result<Runs, &'static str> {
    let run = |&[region, disk_region, regions]: &[u32; 3]| MapRun {
        region,
        disk_region,
        regions,
    };
    Runs::try_from(Vec::from_iter(all.iter().map(run)))
}

#[test]
fn pieces_agree_with_single_addresses() {
    let map = CopyMap::scattered(runs(&[[0, 9, 2], [2, 3, 1], [5, 4, 1]]).unwrap());
    let disk_regions = [Some(9), Some(10), Some(3), None, None, Some(4), None];
    let expected = |index: u32| {
        let region: u64 = disk_regions[(index / REGION_BLOCKS) as usize]?;
        Some(region * REGION + u64::from(index % REGION_BLOCKS))
    };

    let mut rng = Rng::new(1);
    let mut near_border = || (rng.range(1..7) * REGION + rng.below(3) - 1) as u32;
    for _ in 0..100 {
        let range = near_border()..near_border();
        let backed = range.clone().filter_map(expected);
        assert!(map.areas(range.clone()).flatten().eq(backed), "{range:?}");

        let addr = map.addr(range.start);
        assert_eq!(addr, expected(range.start));
        let index = addr.and_then(|addr| map.index_at(addr, 7 * REGION_BLOCKS));
        assert_eq!(index, addr.and(Some(range.start)));
    }
    assert_eq!(map.end_on_disk(7 * REGION_BLOCKS), 11 * REGION);
    assert_eq!(map.backed(7 * REGION_BLOCKS), vec![(0, 3), (5, 6)].into());
}

#[test]
fn malformed_runs_are_refused() {
    let empty = [[0, 0, 0]];
    let unordered = [[1, 0, 1], [0, 1, 1]];
    let share_an_index = [[0, 0, 2], [1, 5, 1]];
    let share_an_address = [[0, 4, 1], [1, 3, 2]];
    let too_long = [[0, 0, u32::MAX / REGION_BLOCKS + 1]];
    let too_far = [[0, u32::MAX, 2]];
    for all in [
        &empty[..],
        &unordered,
        &share_an_index,
        &share_an_address,
        &too_long,
        &too_far,
    ] {
        assert!(runs(all).is_err(), "{all:?}");
    }
}

#[test]
fn identities_keep_their_stored_values() {
    let id = |all| CopyMap::scattered(runs(all).unwrap()).id().number();
    assert_eq!(id(&[[0, 7, 1], [1, 2, 3]]), 4_611_289_237_372_154_554);
    assert_ne!(id(&[[0, 7, 1], [1, 3, 3]]), id(&[[0, 7, 1], [1, 2, 3]]));
    assert_eq!(CopyMap::contiguous(5 * REGION).id().number(), 5 * REGION);
}

#[test]
fn only_the_section_reveals_scattered_copies() {
    let mut config = test_config(2, 1, 2 * REGION_BLOCKS);
    assert!(config.level >= Level::GUARDS);
    let copy = &mut config.mirrors.get_mut(&MirrorId(2)).unwrap().members[0];
    copy.map = CopyMap::scattered(Runs::on_regions([1..2, 0..1]).unwrap());
    config.check_invariants();

    let bytes = config
        .append_sections(postcard::to_vec(&config).unwrap())
        .unwrap();
    let (mut decoded, sections) = postcard::take_from_bytes::<Config>(&bytes).unwrap();
    let map = &decoded.mirrors[&MirrorId(2)].members[0].map;
    assert!(map.addr(0) >= Some(SCATTERED));

    decoded.read_sections(sections).unwrap();
    assert_eq!(decoded, config);
}
