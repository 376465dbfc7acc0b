//! Tests of the allocator.

use super::*;
use cluster::VecSet;

const REGION: RegionId = (MirrorId(1), 0);

/// Leases a region of 64 blocks. `free` has the blocks that are free on the disks.
fn lease(allocator: &mut Allocator, free: u64) {
    let load = allocator.leased(REGION, Use::Meta, &[]);
    assert!(allocator.loaded(REGION, load, 64, &[free]));
    allocator.check_invariants();
}

fn come_back(allocator: &mut Allocator, block: BlockNo) {
    allocator.freed(block, Forgotten::Absent, &mut Outcome::default());
    allocator.check_invariants();
}

#[test]
fn freed_blocks_wait_until_they_return() {
    let mut allocator = Allocator::default();
    lease(&mut allocator, 0);
    let block = join(REGION, 7);
    allocator.leaves(block);
    lease(&mut allocator, 1 << 7);
    assert_eq!(allocator.alloc(Use::Meta, None, 1), None);

    come_back(&mut allocator, block);
    assert_eq!(
        allocator.alloc(Use::Meta, None, 1),
        Some(Extent {
            start: block,
            len: 1
        })
    );
}

#[test]
fn late_blocks_stay_with_the_new_node() {
    let mut allocator = Allocator::default();
    lease(&mut allocator, 0);
    let block = join(REGION, 7);
    allocator.leaves(block);
    allocator.gone(REGION);

    // Another node has allocated the block, and written to it.
    lease(&mut allocator, 0);
    come_back(&mut allocator, block);
    assert_eq!(allocator.alloc(Use::Meta, None, 1), None);

    // No other node has allocated the block, so the state on the disks decides.
    lease(&mut allocator, 1 << 7);
    assert_eq!(
        allocator.alloc(Use::Meta, None, 1),
        Some(Extent {
            start: block,
            len: 1
        })
    );
}
#[test]
fn reserved_blocks_are_reported_to_returned_regions() {
    let mut allocator = Allocator::default();
    lease(&mut allocator, 0b11);
    let blocks = allocator.alloc(Use::Meta, None, 2).unwrap().start;
    assert_eq!(allocator.gone(REGION), [0, 1]);
    lease(&mut allocator, 0b11);
    let mut outcome = Outcome::default();
    allocator.durable(blocks, &mut outcome);
    allocator.freed(join(REGION, 1), Forgotten::Absent, &mut outcome);
    assert_eq!(outcome.unreserve, [blocks, join(REGION, 1)]);
}

/// Leases two regions that are completely free, one for each use.
fn lease_both() -> Allocator {
    let mut allocator = Allocator::default();
    for (id, use_) in [((MirrorId(1), 0), Use::Meta), ((MirrorId(1), 1), Use::Data)] {
        let load = allocator.leased(id, use_, &[]);
        assert!(allocator.loaded(id, load, 2 * REGION_BLOCKS, &[!0; WORDS]));
    }
    allocator
}

fn after(extent: Extent) -> BlockNo {
    BlockNo::new(extent.start.mirror, extent.start.index + extent.len)
}

#[test]
fn a_run_begins_where_the_last_ended() {
    let mut allocator = lease_both();
    let inode = allocator.alloc(Use::Meta, None, 1).unwrap();
    let mut last = allocator.alloc(Use::Data, Some(inode.start), 256).unwrap();
    for count in [256, 1, 1, 7] {
        let next = allocator
            .alloc(Use::Data, Some(after(last)), count)
            .unwrap();
        assert_eq!(
            next,
            Extent {
                start: after(last),
                len: count
            }
        );
        last = next;
    }
}

#[test]
fn concurrently_growing_files_avoid_fragmentation() {
    let mut allocator = lease_both();
    let inode = allocator.alloc(Use::Meta, None, 1).unwrap();
    let mut ends = [inode.start; 4];
    let mut pieces = 0;
    for _ in 0..1000 {
        for end in &mut ends {
            let next = allocator.alloc(Use::Data, Some(*end), 1).unwrap();
            pieces += usize::from(next.start != *end);
            *end = after(next);
        }
    }

    assert!(pieces < 40, "{pieces} pieces");
    // Blocks that are kept for growing files are used when there are no others.
    while allocator.alloc(Use::Data, None, 256).is_some() {}
    assert_eq!(allocator.regions[&(MirrorId(1), 1)].free, 0);
}

#[test]
fn single_data_blocks_avoid_inode_regions() {
    let mut allocator = lease_both();
    let mut last = allocator.alloc(Use::Meta, None, 1).unwrap();
    for _ in 0..10 {
        let data = allocator.alloc(Use::Data, Some(last.start), 1).unwrap();
        assert_eq!(split(data.start).0, (MirrorId(1), 1));
        let inode = allocator.alloc(Use::Meta, Some(last.start), 1).unwrap();
        assert_eq!(inode.start, after(last));
        last = inode;
    }
}

#[test]
fn allocation_skips_unreachable_mirrors() {
    let mut allocator = lease_both();
    let near = allocator.alloc(Use::Meta, None, 1).unwrap().start;
    let other = (MirrorId(2), 0);
    let load = allocator.leased(other, Use::Meta, &[]);
    assert!(allocator.loaded(other, load, REGION_BLOCKS, &[!0; WORDS]));

    allocator.set_mirrors(VecSet::from([MirrorId(1)]), &[]);
    assert_eq!(
        allocator
            .alloc(Use::Meta, Some(near), 1)
            .unwrap()
            .start
            .mirror,
        MirrorId(2)
    );

    assert_eq!(allocator.alloc(Use::Data, Some(near), 1), None);
    assert_eq!(allocator.short(None), Some((Use::Data, None)));
    allocator.set_mirrors(VecSet::new(), &[]);
    assert_eq!(
        allocator
            .alloc(Use::Meta, Some(near), 1)
            .unwrap()
            .start
            .mirror,
        MirrorId(1)
    );
}

#[test]
fn promises_last_until_the_next_epoch() {
    let mut allocator = lease_both();
    let mirrors = VecSet::from([MirrorId(1)]);
    allocator.enter(Revision(5), |_| true);
    assert!(
        !allocator.withhold(Revision(4), &mirrors) && !allocator.withhold(Revision(6), &mirrors)
    );

    let near = allocator.alloc(Use::Meta, None, 1).unwrap().start;
    assert!(allocator.withhold(Revision(5), &mirrors) && allocator.is_changing(MirrorId(1)));
    allocator.durable(near, &mut Outcome::default());
    assert!(!allocator.is_changing(MirrorId(1)));

    allocator.enter(Revision(5), |_| true);
    assert_eq!(allocator.alloc(Use::Meta, Some(near), 1), None);
    allocator.enter(Revision(6), |_| true);
    assert!(allocator.alloc(Use::Meta, Some(near), 1).is_some());
}

#[test]
fn released_mirrors_lose_their_leases() {
    let mut allocator = lease_both();
    assert_eq!(
        allocator.enter(Revision(1), |_| false),
        [(MirrorId(1), 0), (MirrorId(1), 1)]
    );
    assert!(!allocator.has_any());
}

#[test]
fn large_files_alternate_between_local_mirrors() {
    let mut allocator = lease_both();
    let homes = [MirrorId(1), MirrorId(2)];
    allocator.set_mirrors(VecSet::new(), &homes);
    assert_eq!(allocator.short(None), Some((Use::Data, Some(MirrorId(2)))));

    let load = allocator.leased((MirrorId(2), 0), Use::Data, &[]);
    assert_eq!(allocator.short(None), None, "it is being leased");
    assert!(allocator.loaded((MirrorId(2), 0), load, REGION_BLOCKS, &[!0; WORDS]));
    let inode = allocator.alloc(Use::Meta, None, 1).unwrap().start;
    let mut begin = |count| {
        let first = allocator.alloc(Use::Data, Some(inode), count).unwrap();
        let second = allocator
            .alloc(Use::Data, Some(after(first)), count)
            .unwrap();
        assert_eq!(second.start, after(first), "the file grows contiguously");
        first.start.mirror
    };

    let large: VecSet<MirrorId> = [begin(256), begin(256)].into();
    assert_eq!(large, VecSet::from(homes));
    assert_eq!(
        [begin(4), begin(4)],
        [MirrorId(1); 2],
        "small files stay with their inode"
    );
}

#[test]
fn directories_alternate_between_local_mirrors() {
    let mut allocator = lease_both();
    let homes = [MirrorId(1), MirrorId(2)];
    allocator.set_mirrors(VecSet::new(), &homes);
    let load = allocator.leased((MirrorId(2), 0), Use::Data, &[]);
    assert!(allocator.loaded((MirrorId(2), 0), load, REGION_BLOCKS, &[!0; WORDS]));
    assert_eq!(allocator.short(None), None);

    let make = |allocator: &mut Allocator| allocator.alloc(Use::Meta, None, 1).unwrap().start;
    assert_eq!(
        [make(&mut allocator).mirror, make(&mut allocator).mirror],
        [MirrorId(1); 2]
    );

    // It was the second home's turn, so the node leases a region there.
    assert_eq!(allocator.short(None), Some((Use::Meta, Some(MirrorId(2)))));
    let load = allocator.leased((MirrorId(2), 1), Use::Meta, &[]);
    assert!(allocator.loaded((MirrorId(2), 1), load, 2 * REGION_BLOCKS, &[!0; WORDS]));
    allocator.tried(Use::Meta, Some(MirrorId(2)));
    assert_eq!(allocator.short(None), None);

    let dirs = [make(&mut allocator), make(&mut allocator)];
    assert_eq!(
        VecSet::from(dirs.map(|dir| dir.mirror)),
        VecSet::from(homes)
    );

    for dir in dirs {
        assert_eq!(
            allocator
                .alloc(Use::Meta, Some(dir), 1)
                .unwrap()
                .start
                .mirror,
            dir.mirror,
            "files stay with their directory"
        );
    }
}

#[test]
fn both_uses_share_the_last_region() {
    let mut allocator = Allocator::default();
    lease(&mut allocator, 0b11);
    assert_eq!(allocator.alloc(Use::Data, None, 1), None);
    assert!(allocator.has_any());
    allocator.share();
    assert!(allocator.alloc(Use::Data, None, 1).is_some());
    assert!(allocator.alloc(Use::Meta, None, 1).is_some());
    assert!(!allocator.has_any());
}

fn lease_empty(allocator: &mut Allocator, mirror: u32, use_: Use) {
    let load = allocator.leased((MirrorId(mirror), 0), use_, &[]);
    assert!(allocator.loaded((MirrorId(mirror), 0), load, REGION_BLOCKS, &[!0; WORDS]));
}

#[test]
fn small_files_never_follow_large_ones() {
    let mut allocator = lease_both();
    allocator.set_compact(true);
    let inode = allocator.alloc(Use::Meta, None, 1).unwrap().start;
    let small = |allocator: &mut Allocator| {
        allocator
            .alloc(Use::Data, Some(inode), 3)
            .unwrap()
            .start
            .mirror
    };
    let mut end = inode;

    for mirror in 2..6 {
        assert_eq!(small(&mut allocator), MirrorId(1));
        lease_empty(&mut allocator, mirror, Use::Data);
        while let Some(extent) = allocator.alloc(Use::Data, Some(end), 32) {
            end = after(extent);
        }
        assert_eq!(end, BlockNo::new(MirrorId(mirror), REGION_BLOCKS));
    }

    allocator.share();
    assert!(
        allocator.alloc(Use::Data, Some(end), LARGE).is_some(),
        "a full file system uses all its space"
    );
}

#[test]
fn directories_stay_in_few_mirrors() {
    let mut allocator = Allocator::default();
    allocator.set_compact(true);
    for mirror in 1..=4 {
        lease_empty(&mut allocator, mirror, Use::Meta);
    }
    lease_empty(&mut allocator, 9, Use::Data);
    allocator.set_mirrors(VecSet::new(), &[MirrorId(9)]);
    let used: VecSet<u32> = (0..20)
        .map(|_| allocator.alloc(Use::Meta, None, 1).unwrap().start.mirror.0)
        .collect();
    assert_eq!((used, allocator.short(None)), ((1..=4).collect(), None));
}

#[test]
fn some_region_keeps_the_low_floor() {
    use crate::blocks::search::Goal;
    let mut allocator = Allocator::default();
    allocator.set_floor(Floor::Low);
    let lease = |allocator: &mut Allocator, number, use_| {
        let id = (REGION.0, number);
        let load = allocator.leased(id, use_, &[]);
        assert!(allocator.loaded(id, load, 4 * REGION_BLOCKS, &[!0; WORDS]));
    };
    let take_all = |allocator: &mut Allocator, use_| {
        let extents = std::iter::from_fn(|| allocator.alloc(use_, None, REGION_BLOCKS));
        extents.map(|extent| extent.len).sum::<u32>()
    };

    lease(&mut allocator, 0, Use::Data);
    lease(&mut allocator, 1, Use::Meta);
    assert_eq!(take_all(&mut allocator, Use::Meta), REGION_BLOCKS - 16);
    assert_eq!(take_all(&mut allocator, Use::Data), REGION_BLOCKS);
    let taken = [Goal::PromisedWrite, Goal::Removal]
        .map(|goal| allocator.for_goal(goal, |own| take_all(own, Use::Meta)));
    assert_eq!(taken, [0, 16]);

    lease(&mut allocator, 2, Use::Data);
    assert_eq!(take_all(&mut allocator, Use::Data), REGION_BLOCKS - 16);
}

#[test]
fn only_removals_pass_the_floor() {
    use crate::api::InWindow;
    use crate::blocks::search::Goal;
    let mut allocator = Allocator::default();
    allocator.set_floor(Floor::High);

    let load = allocator.leased(REGION, Use::Data, &[]);
    assert!(allocator.loaded(REGION, load, 256, &[!0; 4]));
    let first = join(REGION, 0);
    let len = |extent: Option<Extent>| extent.map(|extent| extent.len);
    assert_eq!(
        allocator.clone().alloc_beside(Use::Data, first, first, 253),
        None
    );
    assert_eq!(
        len(allocator.clone().alloc_in_window(InWindow::At(first), 256)),
        Some(252)
    );
    assert_eq!(len(allocator.alloc(Use::Data, None, 256)), Some(252));
    assert!(
        allocator.alloc(Use::Data, None, 1).is_none()
            && allocator.is_spent(REGION)
            && !allocator.has_any()
    );

    let offers = |own: &mut Allocator| {
        own.above_floor(Space::of(REGION_BLOCKS + 256, vec![256, 5]))
            .offers
    };
    assert_eq!(
        [Goal::Blocks, Goal::Removal].map(|goal| allocator.for_goal(goal, offers)),
        [vec![(1, 1)], vec![(0, 256), (1, 5)]]
    );
    assert_eq!(
        len(allocator.for_goal(Goal::Removal, |own| own.alloc(Use::Data, None, 9))),
        Some(4)
    );
}

/// A node with an empty region in each of these homes, which are given by their peers.
fn with_peers(peers: &[u32]) -> Allocator {
    let mut allocator = Allocator::default();
    allocator.set_compact(true);
    for mirror in 1..=peers.len() as u32 {
        lease_empty(&mut allocator, mirror, Use::Data);
    }

    allocator.set_peers(
        (1..)
            .map(MirrorId)
            .zip(
                peers
                    .iter()
                    .map(|peer| Peers::from([cluster::NodeId(*peer)])),
            )
            .collect(),
    );
    allocator
}

/// Lets files grow in turn, by 32 MiB each. Returns their fragments.
fn stream<const FILES: usize>(allocator: &mut Allocator, count: u32) -> [Vec<Extent>; FILES] {
    let mut files = [const { Vec::<Extent>::new() }; FILES];
    for _ in 0..8 * STRIDE / count {
        for file in &mut files {
            let next = allocator
                .alloc(Use::Data, file.last().map(|last| last.end()), count)
                .unwrap();
            match file.last_mut().filter(|last| last.end() == next.start) {
                Some(last) => last.len += next.len,
                None => file.push(next),
            }
        }
    }

    allocator.check_invariants();
    files
}

#[test]
fn a_stream_alternates_between_its_peers() {
    let [file] = stream(&mut with_peers(&[2, 3]), 256);
    let places = Vec::from_iter(file.iter().map(|run| {
        (
            run.start.mirror.0,
            run.start.index / STRIDE,
            run.len / STRIDE,
        )
    }));
    assert_eq!(
        places,
        [(1, 0, 1), (2, 0, 2), (1, 1, 2), (2, 2, 2), (1, 3, 1)]
    );
}

#[test]
fn streams_change_mirrors_only_for_a_gain() {
    assert_eq!(
        stream(&mut with_peers(&[2, 2]), 256).map(|file| file.len()),
        [1]
    );
    // The files begin in the same region, and one of them moves.
    let files: [_; 2] = stream(&mut with_peers(&[2, 3]), 256);
    assert!(
        files
            .iter()
            .all(|file| file.last().unwrap().len >= 4 * STRIDE),
        "{files:?}"
    );
}

#[test]
fn a_stream_misses_other_peers() {
    let mut allocator = with_peers(&[2, 2, 3]);
    allocator.gone((MirrorId(3), 0));
    let first = allocator.alloc(Use::Data, None, 256).unwrap();
    assert!(!allocator.lacks_peers(Use::Data, first.end(), 256));

    let last = (0..3).fold(first, |last, _| {
        allocator.alloc(Use::Data, Some(last.end()), 256).unwrap()
    });
    assert!(allocator.lacks_peers(Use::Data, last.end(), 256));

    lease_empty(&mut allocator, 3, Use::Data);
    assert!(!allocator.lacks_peers(Use::Data, last.end(), 256));
    assert_eq!(
        allocator
            .alloc(Use::Data, Some(last.end()), 256)
            .unwrap()
            .start
            .mirror,
        MirrorId(3)
    );
}

#[test]
fn long_files_take_short_holes_last() {
    // Holes of 4 MiB, 1 MiB, 1.5 MiB and 2 MiB.
    let mut free = [0; WORDS];
    for words in [0..16, 18..22, 23..29, 30..38] {
        free[words].fill(!0);
    }
    let mut allocator = Allocator::default();
    let load = allocator.leased(REGION, Use::Data, &[]);
    assert!(allocator.loaded(REGION, load, REGION_BLOCKS, &free));

    let mut end = join(REGION, 0);
    for word in [0, 4, 8, 12, 30, 34, 18] {
        let is_lacking = allocator.lacks_hole(Use::Data, end, 256, 512);
        let extent = allocator.alloc(Use::Data, Some(end), 256).unwrap();
        assert_eq!((extent.start.index, is_lacking), (word * 64, word == 18));
        end = extent.end();
    }
}

#[test]
fn slow_disks_prefer_longer_holes() {
    // Holes of 4 MiB, 2 MiB and 3 MiB.
    let mut free = [0; WORDS];
    for words in [0..16, 20..28, 30..42] {
        free[words].fill(!0);
    }
    for (is_slow, word) in [(false, 20), (true, 30)] {
        let mut allocator = Allocator::default();
        let load = allocator.leased(REGION, Use::Data, &[]);
        assert!(allocator.loaded(REGION, load, REGION_BLOCKS, &free));
        allocator.set_slow(REGION.0, is_slow);

        let mut end = join(REGION, 0);
        for _ in 0..5 {
            end = allocator.alloc(Use::Data, Some(end), 256).unwrap().end();
        }
        assert_eq!(end.index, word * 64 + 256);
    }
}

#[test]
fn the_longest_holes_count_only_at_home() {
    let mut allocator = Allocator::default();
    let load = allocator.leased(REGION, Use::Data, &[]);
    assert!(allocator.loaded(REGION, load, REGION_BLOCKS, &[!0; WORDS]));
    for home in [REGION.0, MirrorId(2)] {
        let peers = Peers::from_iter([cluster::NodeId(2)]);
        allocator.set_peers([(home, peers)].into_iter().collect());
        assert_eq!(allocator.has_hole(HOLE_BLOCKS[0]), home == REGION.0);
        assert!(allocator.has_hole(HOLE_BLOCKS[1]));
    }
}

#[test]
fn runs_cross_the_words_of_a_bitmap() {
    let free = [!0 << 60, !0, 0b1011, !0];
    assert!(has_run(&free, 70) && !has_run(&free, 71));
}

#[test]
fn slow_streams_run_into_the_next_region() {
    let mut allocator = with_peers(&[2, 3]);
    let mut last = allocator.alloc(Use::Data, None, 256).unwrap();
    let mirror = last.start.mirror;
    allocator.set_slow(mirror, true);
    while last.end().index < REGION_BLOCKS {
        last = allocator.alloc(Use::Data, Some(last.end()), 256).unwrap();
    }

    let blocks = 3 * REGION_BLOCKS;
    let space = Space::of(blocks, vec![0, REGION_BLOCKS, REGION_BLOCKS]);
    let candidates = allocator.candidates(&[(mirror, space)], Some(mirror), |id| id.1 == 2);
    assert_eq!(candidates, [(mirror, 1), (mirror, 2)]);

    // Another node has the next region. The stream still keeps its mirror.
    let load = allocator.leased((mirror, 2), Use::Data, &[]);
    assert!(allocator.loaded((mirror, 2), load, blocks, &[!0; WORDS]));
    let next = allocator.alloc(Use::Data, Some(last.end()), 256).unwrap();
    assert_eq!(next.start, join((mirror, 2), 0));
}

#[test]
fn slow_regions_stay_until_their_burst() {
    let mut allocator = Allocator::default();
    for number in 0..2 {
        let id = (REGION.0, number);
        let load = allocator.leased(id, Use::Data, &[]);
        assert!(allocator.loaded(id, load, 2 * REGION_BLOCKS, &[1]));
    }
    let block = allocator.alloc(Use::Data, None, 1).unwrap().start;
    allocator.wrote(block, &mut Outcome::default());
    assert_eq!(allocator.surplus(), [REGION]);

    allocator.set_slow(REGION.0, true);
    assert!(allocator.surplus().is_empty());
    allocator.durable(block, &mut Outcome::default());
    assert_eq!(allocator.surplus(), [REGION]);
}
