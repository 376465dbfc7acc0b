//! Tests of runs in the write-behind.

use cluster::testing::Rng;
use cluster::{BLOCK_SIZE, BlockNo, Instant, MirrorId};
use mirror::{REGION_BLOCKS, WriteGroup};
use sld::blocks::writeback::WriteBack;
use sld::{
    After, Content, FlushTarget, Kind, ObjectId, Operation, Tag, Write, WriteClass, WriteId, ZEROS,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

fn write(index: u32, len: u32, content: Content, birth: u32) -> Write {
    let (tag, class) = match content {
        Content::Free => (Tag::default(), WriteClass::Metadata),
        _ => (
            Tag {
                kind: Kind::Data,
                owner: 1,
                offset: index.into(),
                birth,
            },
            WriteClass::FreshData,
        ),
    };
    Write {
        block: BlockNo::new(MirrorId(1), index),
        len,
        object: ObjectId::Inode(1),
        content,
        tag,
        class,
        after: Vec::new(),
    }
}

#[test]
fn slow_disks_get_streams_in_bursts() {
    let file = ObjectId::Inode(1);
    let mib = Content::Data(vec![0; 1 << 20].into());
    for (pause_ms, expected) in [(1, vec![56, 56]), (50, vec![41, 41, 41])] {
        let mut wb = WriteBack::default();
        let mut bursts = Vec::new();
        for n in 0..128 {
            let now = Instant(1) + Duration::from_millis(pause_ms) * n;
            let operation = Operation {
                revision: 0,
                is_of_service: false,
                tenanted: Vec::new(),
                writes: vec![write(256 * n, 256, mib.clone(), 1)],
            };
            wb.note_slow_data(file);
            wb.commit(now, operation, |_| true);
            assert!(wb.has_slow_stream());
            if wb.want_burst(now, 128 << 20) {
                bursts.push(wb.pump().len());
            }
        }
        assert_eq!(bursts, expected);

        wb.flush(&[FlushTarget::Object(file)]);
        assert_eq!(wb.pump().len(), 128 - bursts.iter().sum::<usize>());
    }
}

#[test]
fn bursts_end_with_a_whole_block() {
    let writing = |first, len: u32| {
        let data = Content::Data(vec![0; len as usize * BLOCK_SIZE].into());
        Operation {
            revision: 0,
            is_of_service: false,
            tenanted: Vec::new(),
            writes: vec![write(first, len, data, 1)],
        }
    };
    let now = Instant(1);
    let mut wb = WriteBack::default();
    wb.note_slow_data(ObjectId::Inode(1));
    for n in 0..55 {
        wb.commit(now, writing(256 * n, 256), |_| true);
        let end = 256 * (n + 1);
        assert!(!wb.want_burst_before(now, &writing(end - 1, 1), 128 << 20));
        assert_eq!(
            wb.want_burst_before(now, &writing(end, 1), 128 << 20),
            n == 54
        );
    }
}

#[test]
fn freeing_a_terabyte_takes_4097_groups() {
    let mut wb = WriteBack::default();
    let inode = Write {
        class: WriteClass::Metadata,
        ..write(0, 1, Content::Data(ZEROS), 1)
    };
    let free = write(
        REGION_BLOCKS,
        ((1u64 << 40) / BLOCK_SIZE as u64) as u32,
        Content::Free,
        0,
    );
    wb.commit(
        Instant(1),
        Operation {
            revision: 0,
            is_of_service: false,
            tenanted: Vec::new(),
            writes: vec![
                inode,
                Write {
                    after: vec![After::Write(WriteId(0))],
                    ..free
                },
            ],
        },
        |_| false,
    );

    wb.flush(&[FlushTarget::All]);
    let groups = wb.pump();
    assert_eq!(groups.len(), 4097);
    assert!(
        groups
            .iter()
            .all(|submitted| submitted.group.weight() <= WriteGroup::BLOCKS_MAX)
    );
}

fn megabyte() -> Write {
    write(256, 256, Content::Data(vec![7; 1 << 20].into()), 1)
}

#[test]
fn a_run_joins_its_inode() {
    let mut wb = WriteBack::default();
    let after = vec![After::DataOf(ObjectId::Inode(1))];
    let inode = Write {
        class: WriteClass::Metadata,
        after,
        ..write(0, 1, Content::Data(ZEROS), 1)
    };

    wb.commit(
        Instant(1),
        Operation {
            writes: vec![megabyte(), inode],
            ..Operation::new()
        },
        |_| true,
    );

    wb.flush(&[FlushTarget::All]);
    let groups = wb.pump();
    assert_eq!(
        Vec::from_iter(groups.iter().map(|submitted| submitted.group.writes.len())),
        [2]
    );
    assert!(groups[0].group.fresh_data);
}

#[test]
fn a_freed_run_is_never_written() {
    let mut wb = WriteBack::default();
    wb.commit(
        Instant(1),
        Operation {
            writes: vec![megabyte()],
            ..Operation::new()
        },
        |_| true,
    );

    let settled = wb.commit(
        Instant(2),
        Operation {
            writes: vec![write(256, 256, Content::Free, 0)],
            ..Operation::new()
        },
        |_| true,
    );
    assert!(settled.freed.len() == 256 && wb.is_empty());
}

#[test]
fn essential_flushes_skip_new_times() {
    let mut wb = WriteBack::default();
    let object = ObjectId::Inode(1);
    let inode = |class| Operation {
        revision: 0,
        is_of_service: false,
        tenanted: Vec::new(),
        writes: vec![Write {
            class,
            ..write(0, 1, Content::Data(ZEROS), 1)
        }],
    };
    wb.commit(Instant(1), inode(WriteClass::Times), |_| false);
    assert_eq!(
        (
            wb.flush(&[FlushTarget::Essentials(object)]),
            wb.is_unsaved(object)
        ),
        (None, false)
    );

    for class in [WriteClass::Metadata, WriteClass::Times] {
        wb.commit(Instant(2), inode(class), |_| false);
    }
    assert!(wb.flush(&[FlushTarget::Essentials(object)]).is_some() && wb.is_unsaved(object));
    wb.check_invariants();
}

#[test]
fn overlapping_writes_reach_the_disk_in_order() {
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let mut wb = WriteBack::default();
        let mut wanted = BTreeMap::new();
        let mut disk = BTreeMap::new();
        let mut tickets = VecDeque::new();
        for step in 1..=60 {
            let index = REGION_BLOCKS - 100 + rng.below(150) as u32;
            let len = rng.range(1..60) as u32;
            let blocks = Vec::from_iter((0..len).map(|n| [(step + n) as u8; BLOCK_SIZE]));
            let run = Content::Data(blocks.concat().into());
            let choices = [
                (1, Content::Data(ZEROS)),
                (len, run),
                (len, Content::Zeros),
                (len, Content::Free),
            ];
            let (len, content) = choices[rng.below(4) as usize].clone();
            let write = write(index, len, content, step);

            wanted.extend((0..len).map(|n| (index + n, write.tag.nth(n))));
            let operation = Operation {
                writes: vec![write.clone()],
                ..Operation::new()
            };
            let mut freed = wb
                .commit(Instant(1), operation, |block| {
                    !disk.contains_key(&block.index)
                })
                .freed;
            assert!(
                write
                    .blocks()
                    .zip(0..)
                    .all(|(block, n)| wb.newest(block).unwrap_or(Content::Free)
                        == write.content.part(n, 1))
            );

            if step == 60 || rng.percent(30) {
                wb.flush(&[if step == 60 {
                    FlushTarget::All
                } else {
                    FlushTarget::Block(write.block)
                }]);
                for submitted in wb.pump() {
                    let mut seen = BTreeSet::new();
                    for w in &submitted.group.writes {
                        assert!(
                            (0..w.len).all(|n| seen.insert(w.block.index + n)),
                            "seed {seed}: a block twice in a group"
                        );
                        disk.extend((0..w.len).map(|n| (w.block.index + n, w.tag.nth(n))));
                    }
                    tickets.push_back(submitted.ticket);
                }

                assert_eq!(
                    disk.get(&index).copied().unwrap_or_default(),
                    write.tag,
                    "seed {seed}"
                );
            }

            while rng.percent(60)
                && let Some(ticket) = tickets.pop_front()
            {
                freed.extend(wb.acked(ticket).freed);
            }

            assert!(
                freed
                    .iter()
                    .all(|(block, _)| wanted[&block.index].kind == Kind::Free),
                "seed {seed}"
            );
            wb.check_invariants();
        }

        assert!(
            wanted
                .iter()
                .all(|(index, tag)| disk.get(index).copied().unwrap_or_default() == *tag),
            "seed {seed}"
        );
    }
}
