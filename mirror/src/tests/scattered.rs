//! Copies whose regions lie apart on their disks. All tests work near the borders of regions.
//!
//! The stories return whether all went well, so that a planted bug can show what each one guards.

use super::*;
use crate::format::{FEATURE_SCATTERED, read_label};
use crate::testing::Decay;
use crate::{DiskReader, MapBug, OfflineBlock, REGION_BLOCKS, ScrubOrder};
use cluster::config::{
    Applied, Command, Config, CopyMap, CopyRole, MapRun, PlanStep, PoolCommand, Runs,
};
use std::ops::Range;

const REGIONS: u32 = 4;
/// Each disk has space for three copies.
const DISK_REGIONS: u32 = 3 * REGIONS;
const BORDER: u32 = REGION_BLOCKS;
const NEAR: u32 = 32;
const ACROSS: Range<u32> = BORDER - 8..BORDER + 8;

/// The order of the regions on each disk.
#[derive(Clone, Copy)]
pub(super) enum Order {
    Descending,
    Random,
}

pub(super) fn is_near_border(index: u32) -> bool {
    (index + NEAR) % REGION_BLOCKS < 2 * NEAR
}

fn runs_on(regions: impl Iterator<Item = u64>) -> Runs {
    Runs::on_regions(regions.map(|region| region..region + 1)).unwrap()
}

fn scattered_config(seed: u64, copies: u32, order: Order) -> Config {
    let mut config = test_config(3, copies, REGIONS * REGION_BLOCKS);
    let mut rng = Rng::new(seed);
    for (id, disk) in &mut config.disks {
        disk.blocks = u64::from(DISK_REGIONS * REGION_BLOCKS);
        let mut regions = Vec::from_iter((0..u64::from(copies * REGIONS)).rev());
        if let Order::Random = order {
            regions.sort_by_cached_key(|_| rng.next_u64());
        }

        let all = config
            .mirrors
            .values_mut()
            .flat_map(|info| &mut info.members);
        let own = all.filter(|copy| copy.disk == *id);
        for (copy, regions) in own.zip(regions.chunks(REGIONS as usize)) {
            copy.map = CopyMap::scattered(runs_on(regions.iter().copied()));
        }
    }
    config.check_invariants();
    config
}

impl World {
    /// Starts three nodes whose copies are all scattered.
    pub(super) async fn scattered(seed: u64, copies: u32, order: Order) -> World {
        World::with_config(seed, scattered_config(seed, copies, order)).await
    }

    async fn with_config(seed: u64, config: Config) -> World {
        let net = SimNet::new(seed);
        let group = FixedGroup::new(&net, config);
        group.set_auto(&[Layer::Sld, Layer::Fs]);
        let mut disks = BTreeMap::new();
        for n in 1..=3 {
            let blocks = u64::from((DISK_REGIONS + 2) * REGION_BLOCKS);
            let disk = SimDisk::new(blocks, seed * 10 + u64::from(n));
            format_disk(&disk, [7; 16], [n as u8; 16]).await.unwrap();
            disks.insert(n, disk);
        }

        let nodes = BTreeMap::new();
        let mut world = World {
            tag_blocks_max: 64,
            net,
            group,
            disks,
            nodes,
        };
        world.start_all().await;
        world
    }

    fn plant(&self, bug: Option<MapBug>) {
        if let Some(bug) = bug {
            for (_, mirror) in self.nodes.values() {
                mirror.plant_map_bug(bug);
            }
        }
    }

    fn map_on(&self, disk: u32) -> CopyMap {
        let config = self.group.config();
        let mut copies = config.mirrors[&M].members.iter();
        copies
            .find(|copy| copy.disk == DiskId(disk))
            .unwrap()
            .map
            .clone()
    }

    fn take_step(&self, step: PlanStep) {
        let steps = PoolCommand::Steps(self.group.config().revision(), vec![step]);
        assert_eq!(self.group.apply(&Command::Pool(steps)), Applied::Ok);
    }

    /// Writes `version + index` into each block, as one buffer of fresh data.
    async fn stream(&self, blocks: Range<u32>, version: u64) {
        let contents = blocks
            .clone()
            .flat_map(|index| block(version + u64::from(index)));
        let whole = BlockWrite {
            len: blocks.len() as u32,
            data: Some(contents.collect()),
            ..write(blocks.start, 0)
        };
        let fresh = WriteGroup {
            writes: vec![whole],
            fresh_data: true,
        };
        within(60, self.at(1).submit(M, fresh)).await.unwrap();
    }

    /// Whether an offline read of one disk finds what `stream` has written.
    async fn has_stream(&self, disk: u32, blocks: Range<u32>, version: u64) -> bool {
        let image = Arc::new(self.disks[&disk].fork());
        let mut reader = DiskReader::open(image, None).await.unwrap();
        let map = self.map_on(disk);
        let found = reader.read_run(M, &map, blocks.start, blocks.len() as u32);
        found.await.unwrap().iter().zip(blocks).all(|(block, index)| {
            matches!(block, OfflineBlock::Good { data, .. } if value(data) == version + u64::from(index))
        })
    }
}

async fn descending(bug: Option<MapBug>) -> World {
    let world = World::scattered(1, 2, Order::Descending).await;
    world.plant(bug);
    world
}

async fn stream_crosses_border(bug: Option<MapBug>) -> bool {
    let world = descending(bug).await;
    world.stream(ACROSS, 100).await;
    world.nodes[&1].1.checkpoint().await;
    world.has_stream(1, ACROSS, 100).await
}

#[tokio::test(start_paused = true)]
async fn streams_follow_the_map_across_borders() {
    assert!(stream_crosses_border(None).await);
    assert!(!cfg!(debug_assertions) || !stream_crosses_border(Some(MapBug::JoinsByIndex)).await);
}

async fn resync_finds_change(bug: Option<MapBug>) -> bool {
    let world = descending(bug).await;
    let inside = BORDER..BORDER + 8;
    world.stream(inside.clone(), 100).await;
    world.group.apply(&Command::DiskMissing { disk: DiskId(2) });
    world.stream(inside.clone(), 200).await;
    // Otherwise the group is still uncertain, and the recovery brings it to the returning copy.
    tokio::time::sleep(Duration::from_secs(1)).await;
    world.group.apply(&Command::DiskFound { disk: DiskId(2) });
    world.in_sync().await;
    world.has_stream(2, inside, 200).await
}

#[tokio::test(start_paused = true)]
async fn resyncs_compare_regions_in_descending_order() {
    assert!(resync_finds_change(None).await);
    let bug = MapBug::FingerprintsAcrossBorders;
    assert!(!cfg!(debug_assertions) || !resync_finds_change(Some(bug)).await);
}

async fn tags_cross_border(bug: Option<MapBug>) -> bool {
    let world = descending(bug).await;
    world.stream(ACROSS, 100).await;
    let tags = world
        .at(3)
        .tags(BlockNo::new(M, ACROSS.start), ACROSS.len() as u32);
    let offsets = tags.await.unwrap().into_iter().map(|(tag, _)| tag.offset);
    offsets.eq((0..ACROSS.len() as u32).map(|n| write(0, 0).tag.nth(n).offset))
}

#[tokio::test(start_paused = true)]
async fn tags_follow_the_map_across_borders() {
    assert!(tags_cross_border(None).await);
    assert!(!cfg!(debug_assertions) || !tags_cross_border(Some(MapBug::TagsAcrossBorders)).await);
}

/// The log has a record of a contiguous copy from before the feature, and then a marked one.
async fn mixed_log_replays(bug: Option<MapBug>) -> bool {
    let other = MirrorId(3);
    let mut config = scattered_config(1, 2, Order::Descending);
    for copy in &mut config.mirrors.get_mut(&other).unwrap().members {
        copy.map = CopyMap::contiguous(u64::from(2 * REGIONS * REGION_BLOCKS));
    }
    let mut world = World::with_config(1, config).await;
    world.plant(bug);
    let has_feature = async |world: &World| {
        read_label(&world.disks[&1]).await.unwrap().features & FEATURE_SCATTERED != 0
    };

    let old = group(vec![write_to(other, 5, 55)]);
    world.at(1).submit(other, old).await.unwrap();
    assert!(!has_feature(&world).await);
    let new = group(ACROSS.map(|index| write(index, index.into())).collect());
    world.at(1).submit(M, new).await.unwrap();
    assert!(has_feature(&world).await);

    let is_in_log = world.has_stream(1, ACROSS, 0).await;
    if is_in_log {
        world.blackout(&mut Rng::new(1)).await;
        world.in_sync().await;
        let found = world.at(1).read(vec![BlockNo::new(other, 5)]).await;
        assert_eq!(value(&found.unwrap()[0].data), 55);
        assert_eq!(read(&world.at(1), BORDER).await, u64::from(BORDER));
    }
    is_in_log
}

#[tokio::test(start_paused = true)]
async fn each_record_tells_its_own_form() {
    assert!(mixed_log_replays(None).await);
    assert!(!cfg!(debug_assertions) || !mixed_log_replays(Some(MapBug::UnmarkedRecords)).await);
}

#[tokio::test(start_paused = true)]
async fn scrubs_reach_every_piece() {
    let world = descending(None).await;
    let firsts = Vec::from_iter((0..REGIONS).map(|region| region * REGION_BLOCKS));
    for first in &firsts {
        world.stream(*first..first + 4, 100).await;
    }
    world.nodes[&1].1.checkpoint().await;
    let data_start = read_label(&world.disks[&1])
        .await
        .unwrap()
        .geometry
        .data_start;
    for first in &firsts {
        let addr = world.map_on(1).addr(first + 1).unwrap();
        world.disks[&1].spoil(data_start + addr, Decay::Garbage);
    }

    let node = &world.nodes[&1].1;
    node.order_scrub(ScrubOrder::Start, 1);
    until(|| node.status().scrub.finished).await;
    let report = node.status().scrub;
    assert_eq!(
        (report.checked, report.repaired, report.unrepaired),
        (16, 4, 0)
    );
    assert_eq!(report.looked, report.blocks);
}

#[tokio::test(start_paused = true)]
async fn moves_fill_and_clear_every_piece() {
    let world = descending(None).await;
    world.stream(ACROSS, 100).await;
    let vacated = world.map_on(2);

    let runs = runs_on([9, 11, 8, 10].into_iter());
    let role = CopyRole::Replaces(DiskId(2));
    world.take_step(PlanStep::AddScatteredCopy(M, DiskId(3), runs, role));
    world.in_sync().await;
    assert!(world.has_stream(3, ACROSS, 100).await);

    world.take_step(PlanStep::DropCopy(M, DiskId(2)));
    within(600, async {
        while !world.group.config().disks[&DiskId(2)].waste.is_empty() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    for area in vacated.areas(ACROSS) {
        let blocks = world.nodes[&2].1.copy_of(DiskId(2), area).await;
        assert!(
            blocks
                .iter()
                .all(|block| *block == Some((Version(0), Tag::default(), 0)))
        );
    }
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn unbacked_regions_are_blank_and_full() {
    let mut config = scattered_config(1, 2, Order::Descending);
    for copy in &mut config.mirrors.get_mut(&M).unwrap().members {
        let run = |region, disk_region| MapRun {
            region,
            disk_region,
            regions: 1,
        };
        copy.map = CopyMap::scattered(Runs::try_from(vec![run(0, 9), run(2, 8)]).unwrap());
    }
    let world = World::with_config(1, config).await;
    world.stream(ACROSS.start..BORDER, 100).await;
    world.stream(2 * BORDER..2 * BORDER + 1, 100).await;

    let mirrors = world.at(3);
    let blocks = [BORDER - 1, BORDER, 2 * BORDER].map(|index| BlockNo::new(M, index));
    let reads = mirrors.read(blocks.into()).await.unwrap();
    assert!(
        reads
            .iter()
            .map(|read| read.version > Version(0))
            .eq([true, false, true])
    );
    let tags = mirrors.tags(blocks[0], 2).await.unwrap();
    assert_eq!(
        (tags[0].0.kind, tags[1]),
        (Kind::Data, (Tag::default(), Version(0)))
    );

    assert_eq!(mirrors.skip_empty(blocks[1]).await, blocks[2]);
    assert_eq!(
        mirrors.space(M).await.unwrap().free,
        u64::from(2 * REGION_BLOCKS - 9)
    );
    let free = mirrors.region_free(M, 1).await.unwrap();
    assert!(free.words.iter().all(|word| *word == 0));
    assert!(mirrors.compare(blocks[0], 2).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn disks_report_their_space_when_needed() {
    let world = descending(None).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(world.group.config().config_space.is_empty());

    world.group.change(|config| config.name = "x".repeat(4096));
    until(|| world.group.config().config_space.len() == 3).await;
    let label = read_label(&world.disks[&1]).await.unwrap();
    let blocks = (label.geometry.log_start - 2) / 2;
    assert_eq!(
        world.group.config().config_space[&DiskId(1)],
        blocks * BLOCK_SIZE as u64
    );
}
