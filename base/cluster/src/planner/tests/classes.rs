//! Pools with SSDs and rotating disks.

use super::*;
use crate::config::Class::{Hdd, Ssd};
use crate::config::{Class, ClassCommand, Part, Purpose};

const ON_FLASH: Choice = Choice {
    data: Some(Ssd),
    structures: None,
};
const MEDIA: Choice = Choice {
    data: Some(Hdd),
    structures: Some(Ssd),
};

fn order(command: ClassCommand) -> Command {
    Command::Pool(PoolCommand::Classes(command))
}

fn add_ssd(config: &mut Config, node: u32, regions: u64) {
    let disk = DiskId(config.next.disk);
    add_disk(config, NodeId(node), regions);
    assert!(run(config, order(ClassCommand::Guess(disk, Ssd))));
}

/// Each node has a rotating disk of 400 regions, and an SSD unless its size is 0.
fn mixed(ssds: &[u64]) -> Config {
    let mut config = cluster(&vec![400; ssds.len()]);
    for (node, regions) in (1..).zip(ssds) {
        run(&mut config, order(ClassCommand::Guess(DiskId(node), Hdd)));
        if *regions > 0 {
            add_ssd(&mut config, node, *regions);
        }
    }
    config
}

fn create_in(config: &mut Config, choice: Choice, sizing: Sizing) -> Result<FsId, String> {
    let fs = FsId(config.next.fs);
    let new = NewFs {
        name: fs.to_string(),
        uuid: [2; 16],
        copies: 2,
        sizing,
        spread: None,
        choice,
    };
    assert!(run(config, creation(config, &new)?));
    run(config, Command::FsFormatted { fs });
    Ok(fs)
}

fn mixed_with(ssds: &[u64], choice: Choice) -> Config {
    let mut config = mixed(ssds);
    create_in(&mut config, choice, Sizing::Pooled(None)).unwrap();
    config
}

fn grow_structures(config: &mut Config, fs: FsId) -> bool {
    growth(config, Part::structures(fs)).is_some_and(|command| run(config, command))
}

#[test]
fn a_class_delivers_what_df_promises() {
    for (ssds, regions) in [([40, 40, 40], 60), ([40, 70, 0], 40), ([9, 200, 30], 39)] {
        let mut config = mixed_with(&ssds, ON_FLASH);
        assert_eq!((promised(&config), fill(&mut config)), (regions, regions));
        assert_eq!(config.misplaced(), []);

        let refusal = create_in(&mut config, ON_FLASH, Sizing::Pooled(None)).unwrap_err();
        assert!(refusal.starts_with("class ssd is full"), "{refusal}");
    }
}

#[test]
fn classes_alone_change_no_plan() {
    let mut with = mixed_with(&[40, 90, 0], Choice::default());
    let mut without = with.clone();
    without.classes.disks.clear();
    for config in [&mut with, &mut without] {
        fill(config);
        join(config, 500);
        lose(config, NodeId(2));
    }
    assert_eq!(balanced(&with).mirrors, balanced(&without).mirrors);
}

#[test]
fn a_guess_replaces_no_class() {
    let mut config = mixed(&[0; 3]);
    run(&mut config, order(ClassCommand::SetDisk(DiskId(1), Ssd)));
    run(&mut config, order(ClassCommand::Guess(DiskId(1), Hdd)));
    assert_eq!(config.class_of(DiskId(1)), Some(Ssd));
}

#[test]
fn classes_are_stored_and_forgotten() {
    let mut config = mixed_with(&[40; 3], MEDIA);
    let mut read = Config::default();
    read.read_sections(&config.append_sections(Vec::new()).unwrap())
        .unwrap();
    assert_eq!(read.classes, config.classes);

    assert!(run(&mut config, Command::FsDelete { fs: FS }) && lose(&mut config, NodeId(3)));
    assert!(config.classes.choices.is_empty() && config.classes.structures.is_empty());
    assert_eq!(config.classes.disks.len(), 4);
}

#[test]
fn impossible_choices_are_refused() {
    let cases = [
        (
            [0, 0, 0],
            ON_FLASH,
            Sizing::Pooled(None),
            "disk set DISK class=ssd",
        ),
        ([40, 0, 0], MEDIA, Sizing::Pooled(None), "has them on 1"),
        ([40; 3], MEDIA, Sizing::Reserved(None), "reserve=SIZE"),
        (
            [40; 3],
            MEDIA,
            Sizing::Pooled(Some(REGION)),
            "at least 128 MiB",
        ),
        (
            [40; 3],
            ON_FLASH,
            Sizing::Reserved(Some(61 * REGION)),
            "in class ssd",
        ),
    ];
    for (ssds, choice, sizing, advice) in cases {
        let refusal = create_in(&mut mixed(&ssds), choice, sizing).unwrap_err();
        assert!(refusal.contains(advice), "{refusal}");
    }

    let mut config = mixed_with(&[40; 3], Choice::default());
    fill(&mut config);
    let refusal = preview(&config, &order(ClassCommand::SetData(FS, Some(Ssd)))).unwrap_err();
    assert!(refusal.contains("no room"), "{refusal}");
}

#[test]
fn a_later_class_moves_the_copies() {
    for sizing in [Sizing::Pooled, Sizing::Reserved] {
        let mut config = mixed(&[40; 3]);
        create_in(&mut config, Choice::default(), sizing(Some(48 * REGION))).unwrap();
        fill(&mut config);
        for class in [Ssd, Hdd, Ssd] {
            let command = order(ClassCommand::SetData(FS, Some(class)));
            config = balanced(&preview(&config, &command).unwrap().end);
            assert!(config.misplaced().is_empty() && config.is_at_rest());
        }
    }
}

#[test]
fn a_heal_borrows_the_other_class() {
    let mut config = mixed_with(&[40; 3], ON_FLASH);
    assert_eq!(healing(&config), Healing::default());
    fill(&mut config);
    let outlook = healing(&config);
    assert_eq!((outlook.unhealable.len(), outlook.overflows.len()), (0, 3));

    lose(&mut config, NodeId(3));
    let mut config = mended(&config);
    assert_eq!(config.lacking().count(), 0);
    assert_eq!(config.misplaced_blocks()[&Part::from(FS)], 40 * REGION);

    add_ssd(&mut config, 1, 24);
    add_ssd(&mut config, 2, 24);
    assert_eq!(mended(&config).misplaced(), []);
}

#[test]
fn growth_keeps_its_copies_without_an_ssd() {
    for is_lost in [false, true] {
        let mut config = mixed_with(&[40, 40, 0, 0], ON_FLASH);
        let first_new = MirrorId(config.next.mirror);
        down(&mut config, NodeId(2));
        if is_lost {
            lose(&mut config, NodeId(2));
        }

        assert_eq!((promised(&config), fill(&mut config)), (40, 40));
        for (_, mirror) in config.mirrors.range(first_new..) {
            assert!(config.is_complete(mirror), "{mirror:?}");
        }
    }
}

#[test]
fn a_full_ssd_costs_no_current_copy() {
    let mut config = mixed_with(&[8, 40, 40], ON_FLASH);
    let first_new = MirrorId(config.next.mirror);
    down(&mut config, NodeId(3));

    assert!(promised(&config) <= fill(&mut config));
    assert!(!config.misplaced().is_empty());
    for (_, mirror) in config.mirrors.range(first_new..) {
        assert!(config.is_complete(mirror), "{mirror:?}");
    }
}

#[test]
fn racks_come_before_the_class() {
    let mut config = mixed_with(&[40, 40, 0], ON_FLASH);
    for (node, rack) in (1..).zip(["a", "a", "b"]) {
        pool(
            &mut config,
            PoolCommand::Label(NodeId(node), "rack".into(), Some(rack.into())),
        );
    }
    pool(&mut config, PoolCommand::SetSpread(FS, Some("rack".into())));
    config = balanced(&config);
    assert_eq!(fill(&mut config), 80);
    assert!(
        config
            .mirrors
            .values()
            .all(|mirror| config.is_spread(mirror))
    );
    assert_eq!(config.misplaced().len(), config.mirrors.len());
}

#[test]
fn balancing_finds_partners_within_a_class() {
    let mut config = mixed_with(&[40, 40, 0], ON_FLASH);
    fill(&mut config);
    add_ssd(&mut config, 3, 40);
    let mut config = balanced(&config);
    assert_eq!((fill(&mut config), config.misplaced().len()), (60, 0));
}

#[test]
fn structures_spill_and_return() {
    let mut config = mixed_with(&[16; 3], MEDIA);
    let structures = Part::structures(FS);
    let epoch = config.epoch;
    assert_eq!(config.purpose_of(MirrorId(1)), Purpose::Structures);
    while config.space_in_class_for(structures) > 0 {
        assert!(grow_structures(&mut config, FS));
    }
    assert_eq!(config.size_of_part(structures), 24 * REGION);
    assert_eq!(config.misplaced(), []);

    assert!(config.space_for(structures) > 0 && grow_structures(&mut config, FS));
    assert!(healing(&config).misplaced.contains(&structures));
    assert_eq!(config.epoch, epoch);

    add_ssd(&mut config, 1, 16);
    add_ssd(&mut config, 2, 16);
    assert_eq!(mended(&config).misplaced(), []);
}

#[test]
fn each_part_keeps_its_next_extension() {
    let mut config = mixed_with(&[200; 3], MEDIA);
    for _ in 0..3 {
        assert!(grow(&mut config, FS) && grow_structures(&mut config, FS));
    }

    let empty = config.releasable(FS);
    let gone = config.dispensable(FS, empty.clone());
    for mirrors in [&gone, &(&empty - &gone)] {
        let purposes = VecSet::from_iter(mirrors.iter().map(|id| config.purpose_of(*id)));
        assert_eq!(purposes.len(), 2);
    }
}

#[test]
fn structures_take_little_of_a_limit() {
    let mut config = mixed(&[200; 3]);
    create_in(&mut config, MEDIA, Sizing::Pooled(Some(64 * REGION))).unwrap();
    assert_eq!(fill(&mut config), 64);
    assert_eq!(config.size_of_part(FS.into()), 62 * REGION);
}

/// Changes a class, or lets one of up to three file systems grow or begin.
pub(super) fn disturb_classes(config: &mut Config, rng: &mut Rng) {
    let fs = FsId(rng.range(1..4) as u32);
    let disk = DiskId(rng.range(1..u64::from(config.next.disk)) as u32);
    let class = *rng.pick(&Class::ALL).unwrap();
    let wish = rng.percent(70).then_some(class);
    match rng.below(20) {
        0..=4 => drop(run(config, order(ClassCommand::Guess(disk, class)))),
        5 => drop(run(config, order(ClassCommand::SetDisk(disk, class)))),
        6 => drop(run(config, order(ClassCommand::SetData(fs, wish)))),
        7 => drop(run(config, order(ClassCommand::SetStructures(fs, wish)))),
        8 => check_growth(config, fs.into()),
        9 => check_growth(config, Part::structures(fs)),
        10 if config.next.fs < 4 => drop(create(config, Sizing::Pooled(None), None)),
        _ => {}
    }
}

/// A new mirror has as many copies as it would have without any class, and is as well spread.
fn check_growth(config: &mut Config, part: Part) {
    let first_new = MirrorId(config.next.mirror);
    let mut plain = config.clone();
    plain.classes.choices.clear();
    let Some(command) = growth(config, part) else {
        return;
    };
    assert!(run(config, command));

    if grow(&mut plain, part.fs) {
        let model = &plain.mirrors[&first_new];
        let domains = space::Space::of(&plain)
            .domain_space(&plain, part.fs)
            .domains;
        let has_racks = domains
            .iter()
            .all(|(node, domain)| plain.domain_of(part.fs, *node) == Some(*domain));
        for (_, mirror) in config.mirrors.range(first_new..) {
            assert_eq!(mirror.members.len(), model.members.len());
            assert!(!has_racks || config.is_spread(mirror) == plain.is_spread(model));
        }
    }
}

/// A cluster at rest could gain no copy and no domain by giving up its classes.
pub(super) fn check_rest(config: &Config, seed: u64) {
    let mut plain = config.clone();
    plain.classes.choices.clear();
    let mut draft = Draft::of(&plain);
    draft.heal();
    draft.spread();
    assert_eq!(draft.steps, [], "seed {seed}");
}
