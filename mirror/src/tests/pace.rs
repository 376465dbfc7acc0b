//! The cost of background work, in virtual time.

use super::*;
use crate::{MirrorEvent, REGION_BLOCKS};

#[tokio::test(start_paused = true)]
async fn scrubs_yield_to_programs() {
    const SIZE: u32 = 8 * BLOCKS;
    let world = World::with_size(1, 3, 2, SIZE).await;
    for first in (0..SIZE).step_by(128) {
        world
            .at(1)
            .submit(
                M,
                group((first..first + 128).map(|index| write(index, 1)).collect()),
            )
            .await
            .unwrap();
    }

    world.nodes[&1].1.checkpoint().await;
    world.disks[&1].set_rotating(true);
    let scrub = async || {
        let began = tokio::time::Instant::now();
        let mut events = world.nodes[&1].1.events();
        world.nodes[&1].1.scrub();
        while !matches!(events.recv().await, Ok(MirrorEvent::ScrubFinished { .. })) {}
        began.elapsed()
    };

    // A scrub uses only its own disk, where this program reads.
    let mirrors = world.at(1);
    let idle = scrub().await;
    let busy = tokio::select! {
        biased;
        busy = scrub() => busy,
        never = keep_reading(&mirrors) => never,
    };
    assert!(
        2 * idle < busy && busy < 15 * idle,
        "{idle:?} alone, {busy:?} beside a program"
    );
}

/// A trim reads the tags of a single copy, and then expects to skip the whole mirror.
#[tokio::test(start_paused = true)]
async fn tags_prove_a_single_copy_empty() {
    let size = 2 * REGION_BLOCKS;
    let world = World::with_size(1, 1, 1, size).await;
    let mirrors = world.at(1);
    for change in [write(7, 1), free(7)] {
        mirrors.submit(M, group(vec![change])).await.unwrap();
    }

    let first = BlockNo::new(M, 0);
    for (count, next) in [(REGION_BLOCKS - 1, 0), (REGION_BLOCKS, size)] {
        mirrors.tags(first, count).await.unwrap();
        assert_eq!(mirrors.skip_empty(first).await.index, next);
    }
}

#[tokio::test(start_paused = true)]
async fn empty_space_costs_no_reads() {
    let mut costs = Vec::new();
    for size in [8 * REGION_BLOCKS, 64 * REGION_BLOCKS] {
        let world = World::with_size(1, 2, 2, size).await;
        let mirrors = world.at(1);
        let region = size / 2;
        mirrors
            .submit(M, group(vec![write(region + 7, 1)]))
            .await
            .unwrap();

        for (from, to) in [
            (1, region),
            (region + 5, region + 5),
            (region + REGION_BLOCKS, size),
            (size, size),
        ] {
            assert_eq!(mirrors.skip_empty(BlockNo::new(M, from)).await.index, to);
        }

        world.disks[&1].reset_counts();
        let node = &world.nodes[&1].1;
        node.scrub();
        until(|| node.status().scrub.finished).await;

        let scrub = node.status().scrub;
        assert_eq!((scrub.checked, scrub.looked), (1, scrub.blocks));
        costs.push(world.disks[&1].counts().reads);
    }

    assert_eq!(costs[0], costs[1]);
}

#[tokio::test(start_paused = true)]
async fn resync_progress_survives_new_epochs() {
    const SIZE: u32 = 8 * BLOCKS;
    let mut world = World::with_size(1, 3, 2, SIZE).await;
    world.in_sync().await;
    world.crash(2, 1);
    world.group.down(NodeId(2));
    for first in (0..SIZE).step_by(128) {
        world
            .at(1)
            .submit(
                M,
                group((first..first + 128).map(|index| write(index, 1)).collect()),
            )
            .await
            .unwrap();
    }

    // On a fast link, one piece would take the whole copy.
    world
        .net
        .set_options(|options| options.bytes_per_s = 10 << 20);
    world.up(2).await;
    let progress = || {
        world.nodes[&2].1.status().disks[0]
            .copies
            .iter()
            .find(|copy| copy.mirror == M)?
            .resync
    };
    until(|| progress().is_some()).await;

    let mut last = crate::ResyncProgress::default();
    let mut epochs = 0;
    let watch = async {
        while let Some(now) = progress() {
            assert!(
                now.scanned >= last.scanned && now.copied >= last.copied,
                "{last:?}, then {now:?}"
            );
            assert!(now.scanned >= now.copied, "{now:?}");
            if now.copied > last.copied && epochs < 3 {
                world.group.change(|_| {});
                epochs += 1;
            }
            last = now;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };

    within(60, watch).await;
    assert_eq!(epochs, 3);
    world.in_sync().await;
    world.copies_agree().await;
}

async fn keep_reading(mirrors: &Arc<dyn Mirrors>) -> ! {
    loop {
        read(mirrors, 5).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
