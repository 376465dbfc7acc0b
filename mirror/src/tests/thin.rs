//! Mirrors that give regions back, and get them again. The first one lies on d1 and d2.

use super::*;
use crate::{MapBug, REGION_BLOCKS};
use cluster::config::{Applied, Drainee, PlanStep, PoolCommand, RegionSet, Regions, Runs};
use cluster::{Command, FsId};
use tokio::time::sleep;

/// A block of the region that stays.
const STAYS: u32 = 5;
/// A block of the region that goes.
const GOES: u32 = REGION_BLOCKS + 5;
const ABSENT: DiskId = DiskId(2);

async fn pooled() -> World {
    pooled_with(2).await
}

pub(super) async fn pooled_with(regions: u32) -> World {
    let world = World::with_size(1, 3, 2, regions * REGION_BLOCKS).await;
    let fs = FsId(1);
    world.apply(Command::FsFormatted { fs });
    world.apply(Command::Pool(PoolCommand::SetLimit(fs, None)));
    world
}

impl World {
    pub(super) fn apply(&self, command: Command) {
        assert_eq!(self.group.apply(&command), Applied::Ok);
    }

    pub(super) async fn apply_and_rest(&self, command: Command) {
        self.apply(command);
        sleep(Duration::from_secs(30)).await;
    }

    pub(super) async fn store(&self, node: u32, write: BlockWrite) {
        let written = self.at(node).submit(M, group(vec![write]));
        within(60, written).await.unwrap();
    }

    /// Gives all regions back but the first.
    pub(super) fn trim(&self) {
        let revision = self.group.config().revision();
        let end = self.group.config().mirrors[&M].blocks / REGION_BLOCKS;
        let regions = RegionSet::of_ranges([(M, 1..end)]);
        self.apply(Command::Pool(PoolCommand::Trim { revision, regions }));
        assert!(self.group.config().mirrors[&M].is_thin());
    }

    pub(super) async fn until_cleared(&self) {
        let is_clear = |config: cluster::Config| config.disks.values().all(|d| d.waste.is_empty());
        until(|| is_clear(self.group.config())).await;
    }

    /// Backs the region in its former places.
    async fn refill(&self) {
        self.refill_second_place(1).await;
    }

    /// Backs a region in the places that follow those of the first.
    pub(super) async fn refill_second_place(&self, region: u32) {
        self.until_cleared().await;
        let config = self.group.config();
        let additions = config.mirrors[&M].members.iter().map(|copy| {
            let first = copy.map.addr(0).unwrap() / u64::from(REGION_BLOCKS) + 1;
            let place = first..first + 1;
            let runs = Runs::laying(&(region..region + 1).into(), [place]);
            (copy.disk, runs.unwrap())
        });
        let refill = PlanStep::Refill(M, additions.collect());
        self.apply(Command::Pool(PoolCommand::Steps(
            config.revision(),
            vec![refill],
        )));
    }

    fn has_uncertain_groups(&self, disk: u32) -> bool {
        let disk = self.nodes[&disk].1.disk(DiskId(disk));
        disk.with(|core| !core.uncertain_writers(M).is_empty())
    }

    async fn version_of(&self, index: u32) -> Version {
        let reads = self.at(1).read(vec![BlockNo::new(M, index)]);
        within(60, reads).await.unwrap()[0].version
    }
}

#[tokio::test(start_paused = true)]
async fn refilled_regions_were_never_written() {
    let mut world = pooled().await;
    world.store(3, write(STAYS, 10)).await;
    world.store(3, write(GOES, 20)).await;
    world.store(3, free(GOES)).await;
    // The free is still uncertain, and the power fails before the clearing.
    world.trim();
    world.blackout(&mut Rng::new(1)).await;
    world.refill().await;
    world.blackout(&mut Rng::new(2)).await;

    assert_eq!(world.version_of(GOES).await, Version(0));
    assert_eq!(read(&world.at(2), STAYS).await, 10);
    world.store(3, write(GOES, 30)).await;
    world.in_sync().await;
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn unbacked_regions_fail_their_writes() {
    let world = pooled().await;
    world.store(3, write(STAYS, 10)).await;
    let mirrors = world.at(3);
    let queued = mirrors.submit(M, group(vec![write(GOES, 20)]));
    let behind = mirrors.submit(M, group(vec![write(STAYS, 11)]));
    world.trim();
    let late = mirrors.submit(M, group(vec![write(GOES, 30)]));

    let block = BlockNo::new(M, GOES);
    for failed in [queued, late] {
        assert_eq!(
            within(60, failed).await,
            Err(MirrorError::NoSuchBlock { block })
        );
    }
    within(60, behind).await.unwrap();
    assert_eq!(read(&mirrors, STAYS).await, 11);
}

/// A group reaches only d1 while the trimmed region is cleared. Then its writer dies.
async fn copies_agree_after_clearing(bug: Option<MapBug>) -> bool {
    let mut world = pooled().await;
    if let Some(bug) = bug {
        world.nodes[&1].1.plant_map_bug(bug);
    }
    world.store(3, write(STAYS, 10)).await;
    for index in (GOES..2 * REGION_BLOCKS).step_by(4096) {
        world.store(3, free(index)).await;
    }
    sleep(Duration::from_secs(1)).await;

    world.disks[&1].set_rotating(true);
    world.trim();
    until(|| world.group.recovered() >= Layer::Mirror).await;
    world.net.cut(NodeId(3), NodeId(2));
    let _unfinished = world.at(3).submit(M, group(vec![write(STAYS, 11)]));
    until(|| world.has_uncertain_groups(1)).await;
    assert!(!world.group.config().disks[&DiskId(1)].waste.is_empty());
    world.until_cleared().await;

    world.crash(3, 1);
    world.group.down(NodeId(3));
    read(&world.at(1), STAYS).await == read(&world.at(2), STAYS).await
}

#[tokio::test(start_paused = true)]
async fn clearing_keeps_the_uncertain_groups() {
    assert!(copies_agree_after_clearing(None).await);
    let bug = Some(MapBug::ForgetsLiveGroups);
    assert!(!cfg!(debug_assertions) || !copies_agree_after_clearing(bug).await);
}

/// The absent copy misses the free of its block, and the trim.
async fn trimmed_beside_absent() -> World {
    let world = pooled().await;
    world.store(3, write(GOES, 20)).await;
    sleep(Duration::from_secs(1)).await;
    world
        .apply_and_rest(Command::DiskMissing { disk: ABSENT })
        .await;
    world.store(3, free(GOES)).await;
    world.trim();
    sleep(Duration::from_secs(30)).await;
    world
}

#[tokio::test(start_paused = true)]
async fn missed_frees_never_return() {
    let world = trimmed_beside_absent().await;
    world.apply(Command::DiskFound { disk: ABSENT });
    world.in_sync().await;
    world.refill().await;
    world.in_sync().await;
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn older_copies_bring_their_blocks() {
    let world = trimmed_beside_absent().await;
    let dead = DiskId(1);
    world
        .apply_and_rest(Command::DiskFault { disk: dead })
        .await;
    world
        .apply_and_rest(Command::DiskFound { disk: ABSENT })
        .await;
    world.apply(Command::Pool(PoolCommand::AcceptLoss(Drainee::Disk(dead))));
    assert_eq!(within(60, read(&world.at(3), GOES)).await, 20);
    world.store(3, write(GOES, 30)).await;
}

#[tokio::test(start_paused = true)]
async fn sole_copies_prove_by_their_tags() {
    let mut world = pooled().await;
    world.store(3, write(STAYS, 10)).await;
    world.store(3, free(GOES)).await;
    let second = Regions::from(1..2);
    assert_eq!(world.at(3).empty_regions(M).await.unwrap().proven, second);

    world.blackout(&mut Rng::new(1)).await;
    world.in_sync().await;
    world
        .apply_and_rest(Command::DiskMissing { disk: ABSENT })
        .await;
    let empty = world.at(3).empty_regions(M).await.unwrap();
    assert_eq!(
        (empty.likely, empty.proven),
        (second.clone(), Regions::default())
    );

    let first = BlockNo::new(M, REGION_BLOCKS);
    world.at(3).tags(first, REGION_BLOCKS).await.unwrap();
    assert_eq!(world.at(3).empty_regions(M).await.unwrap().proven, second);
}

/// The absent copy turns out to be ahead, and an administrator keeps it.
#[tokio::test(start_paused = true)]
async fn the_other_side_gets_the_regions_again() {
    use cluster::config::{Comparison, Gap, Position, Rollback, RollbackCommand};
    let world = trimmed_beside_absent().await;
    world.apply(Command::DiskFound { disk: ABSENT });
    let epoch = world.group.config().epoch;
    let after = Position {
        epoch: cluster::Epoch(1),
        sequence: 0,
    };
    let rollback = Rollback {
        gap: Gap {
            after,
            until: after.epoch.next(),
        },
        lost: after.epoch,
        recovered: epoch,
        witnesses: [ABSENT].into(),
    };
    let comparison = Comparison {
        rollbacks: [(DiskId(1), rollback)].into(),
        ..Comparison::default()
    };
    for command in [
        RollbackCommand::Compared(epoch, comparison),
        RollbackCommand::Keep(FsId(1), NodeId(2)),
    ] {
        world.apply(Command::Pool(PoolCommand::Rollbacks(command)));
    }
    world.until_cleared().await;
    let widening = cluster::planner::next_change(&world.group.config());
    world.apply(widening.expect("the other copy lacks a region"));

    world.in_sync().await;
    assert_eq!(read(&world.at(1), GOES).await, 20);
    assert_eq!(world.group.config().in_sync_disks(M).len(), 2);
    world.copies_agree().await;
}
