use super::table::PAGE_REGIONS;
use super::*;
use crate::api::Kind;
use crate::api::Tag;
use std::collections::BTreeMap;

/// The blocks that one page describes.
const PAGE: Addr = PAGE_REGIONS as Addr * REGION;

fn with_regions(regions: Vec<Region>) -> Summary {
    Summary {
        contradicted: BTreeSet::new(),
        regions,
        table: Table::default(),
        lags: false,
    }
}

fn inode(epoch: u64, counter: u64) -> TagEntry {
    TagEntry {
        version: Version::new(Epoch(epoch), counter),
        tag: Tag {
            kind: Kind::Inode,
            ..Tag::default()
        },
        checksum: [counter as u8; 16],
        ..TagEntry::default()
    }
}

fn load(stored: &Stored, pages: &BTreeMap<u32, Bytes>) -> Summary {
    let Stored::Table(seal) = stored else {
        panic!("the summary has no table");
    };
    let mut summary = with_regions(vec![Region::unknown(99); seal.regions as usize]);
    summary.load(seal, &Vec::from_iter(pages.values().cloned()));
    summary
}

#[test]
fn only_known_old_zones_are_skipped() {
    let geometry = Geometry::for_disk(1 << 20).unwrap();
    let mut summary = with_regions(regions_of_zones(&Zones::unknown(), &geometry, 50));
    summary.note(0, &[], &inode(2, 1));
    assert!(
        !summary.are_older(0..REGION, Epoch(9)),
        "the label claims nothing"
    );

    let stored = [5_u32, 8, 0, 1].map(u32::to_le_bytes);
    let zones = Zones::decode(stored.as_flattened());
    let summary = with_regions(regions_of_zones(&zones, &geometry, 50));
    assert_eq!(summary.get(3), Region::UNWRITTEN);
    for (end, epoch) in [(REGION, 4), (REGION + 1, 7)] {
        assert!(summary.are_older(0..end, Epoch(epoch + 1)));
        assert!(!summary.are_older(0..end, Epoch(epoch)));
    }
    assert!(!summary.are_older(0..3 * REGION, Epoch(u64::MAX)));
    assert_eq!(summary.skip_up_to(0..REGION, 49), 0);
}

#[test]
fn a_damaged_tag_keeps_the_bounds() {
    let mut summary = with_regions(Vec::new());
    summary.note(5, &[], &inode(7, 60));
    summary.learn(0, &[None, Some(inode(2, 3))]);
    assert_eq!(
        summary.get(0),
        Region {
            epoch: 7,
            counter: 60,
            fingerprint: None
        }
    );
}

#[test]
fn a_bad_page_loses_only_its_regions() {
    let mut summary = with_regions(Vec::new());
    summary.enlarge(2);
    summary.note(PAGE, &[], &inode(1, 1));
    let old_pages = BTreeMap::from_iter(summary.take_dirty());
    let old_seal = summary.seal();

    summary.note(0, &[], &inode(2, 2));
    let mut pages = old_pages.clone();
    pages.extend(summary.take_dirty());
    let seal = summary.seal();
    assert_eq!(load(&seal, &pages).regions, summary.regions);
    assert_eq!(
        load(&old_seal, &pages).regions,
        summary.regions,
        "the label was not written"
    );

    let mut flipped = pages[&0].to_vec();
    flipped[100] ^= 1;
    for bad in [
        old_pages[&0].clone(),
        pages[&1].clone(),
        flipped.into(),
        Bytes::new(),
    ] {
        pages.insert(0, bad);
        let loaded = load(&seal, &pages);
        assert_eq!(loaded.get(0), Region::unknown(99));
        assert_eq!(loaded.get(PAGE_REGIONS), summary.get(PAGE_REGIONS));
    }
}

#[test]
fn regions_beyond_the_table_become_unknown() {
    let mut summary = with_regions(Vec::new());
    summary.enlarge(1);
    summary.note(PAGE, &[], &inode(1, 1));
    let mut pages = BTreeMap::from_iter(summary.take_dirty());
    let loaded = load(&summary.seal(), &pages);
    assert_eq!(loaded.get(PAGE_REGIONS), Region::unknown(99));
    assert_eq!(loaded.get(PAGE_REGIONS + 1), Region::UNWRITTEN);

    summary.enlarge(2);
    pages.extend(summary.take_dirty());
    assert_eq!(load(&summary.seal(), &pages).regions, summary.regions);
}
