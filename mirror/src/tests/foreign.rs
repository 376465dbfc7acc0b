//! A disk from the past has blocks in places that other regions have got since.

use super::thin::pooled_with;
use super::*;
use crate::REGION_BLOCKS;
use cluster::Command;
use cluster::config::{Drainee, PoolCommand};
use tokio::time::sleep;

const IMAGE: DiskId = DiskId(2);
/// Longer than the interval between two checkpoints.
const A_WHILE: Duration = Duration::from_secs(25);

impl World {
    fn address_of(&self, index: u32) -> u64 {
        let config = self.group.config();
        let mut copies = config.mirrors[&M].members.iter();
        let copy = copies.find(|copy| copy.disk == IMAGE).unwrap();
        copy.map.addr(index).unwrap()
    }

    /// Whether the image's disk has a tag in the place of a block.
    async fn has_tag(&self, index: u32) -> bool {
        let disk = self.nodes[&2].1.disk(IMAGE);
        let tags = disk.tags(self.address_of(index), 1).await.unwrap();
        tags[0].unwrap().version != Version(0)
    }

    fn has_doubts(&self) -> bool {
        let disk = self.nodes[&2].1.disk(IMAGE);
        disk.with(|core| core.label().may_have_foreign_blocks)
    }
}

/// The index at which the image's old block shows up.
const FOREIGN: u32 = 2 * REGION_BLOCKS + 5;

/// The image has come back, and its resync is about to begin.
async fn rolled_back() -> World {
    let mut world = pooled_with(3).await;
    world.store(3, write(REGION_BLOCKS + 5, 20)).await;
    sleep(A_WHILE).await;
    let image = world.disks[&2].fork();

    world.store(3, free(REGION_BLOCKS + 5)).await;
    world.trim();
    world.refill_second_place(2).await;
    sleep(A_WHILE).await;

    world.disks.insert(2, image);
    world.blackout(&mut Rng::new(1)).await;
    until(|| world.group.recovered() >= Layer::Mirror).await;
    world
}

#[tokio::test(start_paused = true)]
async fn doubts_outlast_a_restart() {
    let mut world = rolled_back().await;
    let source = DiskId(1);
    world.crash(2, 1);
    world.group.down(NodeId(2));
    world.apply(Command::DiskFault { disk: source });
    let stopped = crate::DiskReader::open(Arc::new(world.disks[&2].fork()), None).await;
    let map = cluster::config::CopyMap::contiguous(world.address_of(FOREIGN));
    let tags = stopped.unwrap().tags(&map, 0, 1).await.unwrap();
    assert_ne!(tags[0].unwrap().1, Version(0), "the resync has come first");

    world.up(2).await;
    sleep(A_WHILE).await;
    let takeover = PoolCommand::AcceptLoss(Drainee::Disk(source));
    world.apply_and_rest(Command::Pool(takeover)).await;
    assert!(!world.has_tag(FOREIGN).await);
    assert!(!world.has_doubts());
    assert_eq!(within(60, read(&world.at(3), FOREIGN)).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_resync_ends_the_doubts() {
    let world = rolled_back().await;
    assert!(world.has_doubts());
    world.in_sync().await;
    assert!(!world.has_tag(FOREIGN).await);
    assert!(!world.has_doubts());
}

/// A partly resynced region has two users, whose blocks can stem from the same epoch.
#[tokio::test(start_paused = true)]
async fn own_blocks_stay_beside_foreign_ones() {
    let world = pooled_with(2).await;
    for index in 0..20 {
        world.store(3, write(index, 7)).await;
    }
    sleep(A_WHILE).await;

    // Other contents lack the checksum of their place, like those of another user.
    let disk = world.nodes[&2].1.disk(IMAGE);
    let data_start = disk.with(|core| core.geometry.data_start);
    for index in 0..10 {
        world.disks[&2].flip_bit(data_start + world.address_of(index), 0);
    }
    *disk.doubts.lock() = Some([(M, (0..1).into())].into());
    world.group.change(|config| {
        config.safeguards.suspect.insert(M, config.epoch);
    });
    until(|| world.group.recovered() >= Layer::Mirror).await;

    for index in 0..20 {
        assert_eq!(world.has_tag(index).await, index >= 10, "block {index}");
    }
}
