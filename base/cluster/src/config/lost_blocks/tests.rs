//! Tests of the list of lost blocks.

use super::LostBlockChange::{Acknowledged, Found, Healed};
use super::*;
use crate::config::{Applied, Level};
use crate::config::{Command, MirrorInfo, PoolCommand};
use std::collections::BTreeMap;

const MIRROR: MirrorId = MirrorId(1);

fn span(start: u32, count: u32) -> BlockSpan {
    BlockSpan::new(BlockNo::new(MIRROR, start), count)
}

fn found(start: u32, count: u32) -> LostBlockChange {
    Found(LostRun::new(span(start, count), Some(1 << 40)))
}

fn reported(list: &LostBlocks) -> Vec<BlockSpan> {
    let open = list.runs().iter().filter(|run| !run.is_acknowledged);
    open.map(|run| run.span).collect()
}

#[test]
fn only_new_losses_follow_an_acknowledgement() {
    let mut list = LostBlocks::default();
    list.apply(&[found(10, 2), found(12, 2)]);
    assert_eq!(reported(&list), [span(10, 4)]);

    list.apply(&[Acknowledged(span(10, 4)), found(10, 4)]);
    assert_eq!(reported(&list), []);

    list.apply(&[Healed(span(11, 1)), found(10, 5)]);
    assert_eq!(reported(&list), [span(11, 1), span(14, 1)]);
}

#[test]
fn a_full_list_fits_small_disks() {
    let mut list = LostBlocks::default();
    for n in 0..1000 {
        list.apply(&[found(n * 100_000, 1)]);
    }
    assert!(postcard::to_vec(&list).unwrap().len() < 5 << 10);
}

/// The model knows each lost block, and whether it is acknowledged.
#[test]
fn an_overflow_hides_no_block() {
    let mut list = LostBlocks::default();
    let mut model = BTreeMap::new();
    let mut random = 1_u32;
    for step in 0..3000 {
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        let mut some = BlockSpan::new(BlockNo::new(MirrorId(1 + step % 2), random >> 19), 3);
        match step % 7 {
            0 => {
                list.apply(&[Healed(some)]);
                model.retain(|block, _| BlockSpan::new(*block, 1).overlap(some).is_none());
            }
            1 => {
                some.end += 200;
                list.apply(&[Acknowledged(some)]);
                for block in some.blocks() {
                    model.entry(block).and_modify(|is_quiet| *is_quiet = true);
                }
            }
            _ => {
                list.add(LostRun::new(some, Some(step.into())));
                for block in some.blocks() {
                    model.entry(block).or_insert(false);
                }
            }
        }
        assert!(list.runs().len() <= RUNS_MAX);
    }

    assert!(list.runs().iter().any(|run| run.is_coarse));
    for run in list.runs() {
        assert_eq!(Vec::from_iter(list.overlapping(run.span)), [run]);
        assert!(run.is_coarse || run.span.blocks().all(|block| model.contains_key(&block)));
    }
    for (block, is_acknowledged) in model {
        let run = list.overlapping(BlockSpan::new(block, 1)).next().unwrap();
        assert!(is_acknowledged || !run.is_acknowledged, "{block}");
    }
}

#[test]
fn the_list_is_stored_with_its_mirror() {
    let mut config = Config {
        cluster: [1; 16],
        level: Level::OWN,
        ..Config::default()
    };
    let mirror = MirrorInfo {
        fs: FsId(1),
        blocks: 100,
        members: Vec::new(),
    };
    config.mirrors.insert(MIRROR, mirror);
    let command = Command::Pool(PoolCommand::LostBlocks(vec![found(7, 1)]));

    assert_eq!(config.apply(&command), Applied::Ok);
    let sections = config.append_sections(Vec::new()).unwrap();
    let mut read = Config::default();
    read.read_sections(&sections).unwrap();
    assert_eq!(reported(&read.lost_blocks), [span(7, 1)]);

    config.mirrors.remove(&MIRROR);
    config.apply(&command);
    assert!(config.lost_blocks.is_empty());
}
