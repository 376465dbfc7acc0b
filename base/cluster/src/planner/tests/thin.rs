//! Pools that have been full, and whose mirrors have given most regions back.

use super::*;
use crate::config::{Absentees, RegionSet};
use crate::planted::{self, Bug};

/// The space for the configuration on a large disk.
const CONFIG_SPACE: u64 = 3840 << 10;
/// The same on a disk of the formats 1 and 2.
const OLD_CONFIG_SPACE: u64 = 12 << 10;

fn report_space(config: &mut Config, bytes: u64) {
    for disk in Vec::from_iter(config.disks.keys().copied()) {
        assert!(pool(config, PoolCommand::NoteConfigSpace(disk, bytes)));
    }
}

fn backed(config: &Config) -> RegionSet {
    let own = config.mirrors.iter().filter(|(_, mirror)| mirror.fs == FS);
    own.map(|(id, mirror)| (*id, mirror.backed())).collect()
}

fn sample(regions: &RegionSet, rng: &mut Rng, percent: u64) -> RegionSet {
    let all = regions.ranges();
    let all = all.flat_map(|(mirror, range)| range.map(move |at| (mirror, at..at + 1)));
    RegionSet::of_ranges(all.filter(|_| rng.percent(percent)))
}

/// Gives back all that is not `used`, as `fs trim` does, and clears it.
fn trim_all_but(config: &mut Config, used: &RegionSet) {
    let mut mirrors = config.releasable(FS);
    mirrors.retain(|id| used.in_mirror(*id).is_empty());
    let revision = config.revision();
    assert!(pool(config, PoolCommand::Release { revision, mirrors }));

    loop {
        config.assume_cleared();
        let empty = config.trimmable_of(FS, &(&backed(config) - used), &Absentees::default());
        let regions = config.affordable(&empty);
        if regions.is_empty() {
            return;
        }
        let revision = config.revision();
        assert!(pool(config, PoolCommand::Trim { revision, regions }));
    }
}

/// A pool that was full, in which so many of the regions have stayed.
fn once_full(disks: &[u64], percent: u64) -> Config {
    let mut config = pooled(disks);
    report_space(&mut config, CONFIG_SPACE);
    fill(&mut config);
    let used = sample(&backed(&config), &mut Rng::new(1), percent);
    trim_all_but(&mut config, &used);
    config
}

fn encoded_bytes(config: &Config) -> u64 {
    let bytes = config.append_sections(postcard::to_vec(config).unwrap());
    bytes.unwrap().len() as u64
}

fn taken_on(config: &Config, disk: DiskId) -> u64 {
    let areas = config.taken_areas_on(disk).into_iter();
    areas.map(|area| (area.end - area.start) / REGION).sum()
}

#[test]
fn a_trimmed_pool_heals() {
    let mut config = once_full(&[272; 3], 40);
    assert!(healing(&config).unhealable.is_empty());
    assert!(lose(&mut config, NodeId(2)));

    let healed = mended(&config);
    healed.check_invariants();
    assert_eq!(healed.lacking().next(), None);
    assert_eq!(healed.size_of(FS), config.size_of(FS));
}

#[test]
fn refills_deliver_all_that_was_promised() {
    for disks in [&[272; 3][..], &[1000; 5], &[900, 100, 700], &[300; 2]] {
        let mut config = once_full(disks, 20);
        let mirrors = config.mirrors.len();
        let promised = promised(&config);
        assert!(fill(&mut config) >= promised, "{disks:?}");
        assert!(config.mirrors.len() <= 2 * mirrors, "{disks:?}");
    }
}

#[test]
fn refills_obey_the_limit() {
    let mut config = once_full(&[272; 3], 20);
    let limit = config.size_of(FS) + 5 * REGION;
    assert!(pool(&mut config, PoolCommand::SetLimit(FS, Some(limit))));
    assert_eq!(fill(&mut config) * REGION, limit);
}

#[test]
fn other_file_systems_get_large_mirrors() {
    let mut config = once_full(&[4000; 3], 20);
    let other = create(&mut config, Sizing::Reserved(Some(4000 * REGION)), None).unwrap();
    assert_eq!(config.size_of(other), 4000 * REGION);
    assert!(config.filesystems[&other].mirrors.len() <= 40);
}

#[test]
fn new_disks_share_the_growth() {
    let additions: [fn(&mut Config); 2] = [
        |config| join(config, 1000),
        |config| add_disk(config, NodeId(1), 1000),
    ];
    for add in additions {
        let mut config = once_full(&[1000; 3], 40);
        add(&mut config);
        report_space(&mut config, CONFIG_SPACE);
        let before = config.size_of(FS);
        assert!(grow(&mut config, FS));

        let growth = (config.size_of(FS) - before) / REGION;
        assert!(taken_on(&config, DiskId(4)) >= growth / 2);
    }
}

#[test]
fn growth_goes_on_beside_a_dead_disk() {
    let mut config = once_full(&[272; 3], 20);
    down(&mut config, NodeId(2));
    let promised = promised(&config);
    assert!(fill(&mut config) >= promised);
}

/// A pool that was full, on disks with little space for the configuration.
fn trimmed_on_old_disks() -> Config {
    let mut config = pooled(&[8000; 3]);
    report_space(&mut config, OLD_CONFIG_SPACE);
    fill(&mut config);
    let used = sample(&backed(&config), &mut Rng::new(1), 15);
    trim_all_but(&mut config, &used);
    config
}

#[test]
fn unlimited_maps_outgrow_old_disks() {
    planted::plant(Some(Bug::IgnoresConfigSpace));
    let unlimited = trimmed_on_old_disks();
    planted::plant(None);
    assert!(!cfg!(debug_assertions) || encoded_bytes(&unlimited) > OLD_CONFIG_SPACE);
    assert!(encoded_bytes(&trimmed_on_old_disks()) <= OLD_CONFIG_SPACE / 2);
}

#[test]
fn small_disks_keep_space_for_healing() {
    let bytes = OLD_CONFIG_SPACE;
    let mut config = pooled(&[8000; 3]);
    report_space(&mut config, bytes);
    fill(&mut config);
    let used = sample(&backed(&config), &mut Rng::new(1), 2);
    trim_all_but(&mut config, &used);
    assert!(encoded_bytes(&config) <= bytes / 2);
    assert!(config.size_of(FS) < 6000 * REGION);

    assert!(lose(&mut config, NodeId(2)));
    let healed = mended(&config);
    assert_eq!(healed.lacking().next(), None);
    assert!(encoded_bytes(&healed) <= bytes);
}

#[test]
fn full_maps_prevent_no_healing() {
    let mut config = once_full(&[272; 3], 10);
    report_space(&mut config, 0);
    assert!(config.has_full_maps());

    assert!(lose(&mut config, NodeId(2)));
    assert_eq!(mended(&config).lacking().next(), None);
}

/// Three disks of 4 TB were full, and half of the files are gone.
#[test]
fn writers_await_little_of_a_long_zeroing() {
    let mut config = pooled(&[60_000; 3]);
    report_space(&mut config, CONFIG_SPACE);
    fill(&mut config);
    let all = backed(&config);
    let halves = all
        .iter()
        .map(|(mirror, own)| (mirror, own.first(own.count() / 2)));
    let regions = RegionSet::from_iter(halves);
    let revision = config.revision();
    assert!(pool(&mut config, PoolCommand::Trim { revision, regions }));

    let mut areas = 0;
    while config.is_early_to_extend(FS) {
        for disk in Vec::from_iter(config.disks.keys().copied()) {
            let area = *config.waste_to_clear(disk).next().expect("more waste");
            assert!(run(&mut config, Command::AreaCleared { disk, area }));
        }
        areas += 1;
    }
    assert_eq!(areas, 1);
}

#[test]
fn an_extension_stays_and_nothing_swings() {
    let mut config = pooled(&[1000; 3]);
    report_space(&mut config, CONFIG_SPACE);
    fill(&mut config);
    let used = sample(&backed(&config), &mut Rng::new(1), 20);
    let dispensable = |config: &Config| {
        let empty = &backed(config) - &used;
        config.dispensable_regions(FS.into(), &empty)
    };

    let revision = config.revision();
    let regions = dispensable(&config);
    assert!(pool(&mut config, PoolCommand::Trim { revision, regions }));
    let (mirrors, regions) = config.extension(FS.into(), used.blocks());
    assert_eq!(
        config.size_of(FS),
        used.blocks() + mirrors * regions * REGION
    );
    assert!(dispensable(&config).is_empty());
}

#[test]
fn old_clusters_spare_their_epochs() {
    let mut config = once_full(&[272; 3], 20);
    config.epoch = crate::Epoch(1 << 23);
    assert!(config.affordable(&backed(&config)).is_empty());
    fill(&mut config);
    assert_eq!(config.epoch.0, 1 << 23);
}

/// Each day writes and removes a fifth of the pool. One new region in a hundred stays for about 90
/// days.
fn assert_few_mirrors_and_runs_after(days: u32) {
    let mut config = pooled(&[LARGE; 3]);
    report_space(&mut config, CONFIG_SPACE);
    let mut full = config.clone();
    let capacity = fill(&mut full) * REGION;

    let mut rng = Rng::new(1);
    let mut used = RegionSet::default();
    let mut most_bytes = 0;
    let mut most_mirrors = 0;
    for _ in 0..days {
        while config.size_of(FS) < used.blocks() + capacity / 5 {
            assert!(grow(&mut config, FS));
        }
        let survivors = sample(&(&backed(&config) - &used), &mut rng, 1);
        used = &(&used - &sample(&used, &mut rng, 1)) | &survivors;
        most_mirrors = most_mirrors.max(config.mirrors.len());
        most_bytes = most_bytes.max(encoded_bytes(&config));
        trim_all_but(&mut config, &used);
        most_bytes = most_bytes.max(encoded_bytes(&config));
    }

    let of_full_pool = full.mirrors.len();
    println!("{most_mirrors} mirrors, {of_full_pool} in a full pool; {most_bytes} bytes for 12 TB");
    assert!(most_bytes <= 12 * (32 << 10));
    assert!(most_mirrors <= 2 * of_full_pool);
}

#[test]
fn a_month_leaves_few_mirrors_and_runs() {
    assert_few_mirrors_and_runs_after(30);
}

#[test]
#[ignore = "long: repeats the month twelve times"]
fn a_year_leaves_few_mirrors_and_runs() {
    assert_few_mirrors_and_runs_after(365);
}
