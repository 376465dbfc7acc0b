//! Opens images of two disks that carry different or outdated maps.

use super::*;
use cluster::config::{Applied, PlanStep, PoolCommand, RegionSet, Runs};
use cluster::testing::{FixedGroup, SimNet, test_config};
use cluster::{BLOCK_SIZE, Command, FsId, Layer, NodeId};
use mirror::testing::SimDisk;
use mirror::{BlockDevice, BlockWrite, Kind, Mirror, MirrorOptions, REGION_BLOCKS, WriteGroup};
use std::os::unix::fs::FileExt;
use std::time::Duration;
use tokio::time::sleep;

const FS: FsId = FsId(1);
const M: MirrorId = MirrorId(1);
/// Longer than the interval between two checkpoints.
const A_WHILE: Duration = Duration::from_secs(25);

/// A block of the region that goes, and comes back.
fn block() -> BlockNo {
    BlockNo::new(M, REGION_BLOCKS + 5)
}

struct Pair {
    _net: SimNet,
    group: FixedGroup,
    disks: Vec<SimDisk>,
    nodes: Vec<Arc<Mirror>>,
}

impl Pair {
    async fn start() -> Pair {
        let net = SimNet::new(1);
        let config = test_config(2, 2, 2 * REGION_BLOCKS);
        let group = FixedGroup::new(&net, config.clone());
        group.set_auto(&[Layer::Sld, Layer::Fs]);

        let mut disks = Vec::new();
        let mut nodes = Vec::new();
        for (n, cluster) in [1, 2].map(|n| (n, group.node(NodeId(n)))) {
            let disk = SimDisk::new((6 * REGION_BLOCKS).into(), n.into());
            let uuid = config.disks[&DiskId(n)].uuid;
            let formatted = mirror::format_disk(&disk, config.cluster, uuid);
            formatted.await.unwrap();
            let device: Arc<dyn BlockDevice> = Arc::new(disk.clone());
            let node = Mirror::start(cluster, vec![(DiskId(n), device)], MirrorOptions::default());
            nodes.push(node.await.unwrap());
            disks.push(disk);
        }

        let pair = Pair {
            _net: net,
            group,
            disks,
            nodes,
        };
        pair.apply(Command::FsFormatted { fs: FS }).await;
        pair.apply(Command::Pool(PoolCommand::SetLimit(FS, None)))
            .await;
        pair
    }

    async fn apply(&self, command: Command) {
        assert_eq!(self.group.apply(&command), Applied::Ok);
        sleep(A_WHILE).await;
    }

    async fn write(&self, kind: Kind) {
        let write = BlockWrite {
            block: block(),
            len: 1,
            tag: Tag {
                kind,
                ..Tag::default()
            },
            data: (kind != Kind::Free).then(|| vec![7; BLOCK_SIZE].into()),
        };
        let group = WriteGroup {
            writes: vec![write],
            fresh_data: false,
        };
        self.nodes[0].mirrors().submit(M, group).await.unwrap();
        sleep(A_WHILE).await;
    }

    /// Gives the block's region back, and backs it in the same places again.
    async fn trim_and_refill(&self) {
        let before = self.group.config();
        let revision = before.revision();
        let regions = RegionSet::of_ranges([(M, 1..2)]);
        self.apply(Command::Pool(PoolCommand::Trim { revision, regions }))
            .await;
        assert!(self.group.config().mirrors[&M].is_thin());

        let additions = before.mirrors[&M].members.iter().map(|copy| {
            let first = copy.map.addr(block().index).unwrap() / u64::from(REGION_BLOCKS);
            let place = first..first + 1;
            (copy.disk, Runs::laying(&(1..2).into(), [place]).unwrap())
        });
        let steps = vec![PlanStep::Refill(M, additions.collect())];
        let revision = self.group.config().revision();
        self.apply(Command::Pool(PoolCommand::Steps(revision, steps)))
            .await;
        assert!(!self.group.config().mirrors[&M].is_thin());
    }
}

/// Runs a story in virtual time, and opens the images that it returns as files.
fn with_images(story: impl AsyncFnOnce(&Pair) -> Vec<SimDisk>, check: impl AsyncFnOnce(Source)) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let simulated = builder.enable_time().start_paused(true).build().unwrap();
    let images = simulated.block_on(async { story(&Pair::start().await).await });
    drop(simulated);

    let dir = tempfile::tempdir().unwrap();
    let mut paths = Vec::new();
    for (number, image) in images.iter().enumerate() {
        let path = dir.path().join(number.to_string());
        let file = std::fs::File::create(&path).unwrap();
        file.set_len(image.blocks() * BLOCK_SIZE as u64).unwrap();
        for at in image.written() {
            let data = image.peek_durable(at);
            if data[..] != [0; BLOCK_SIZE] {
                file.write_all_at(&data, at * BLOCK_SIZE as u64).unwrap();
            }
        }
        paths.push(path);
    }

    small_runtime().unwrap().block_on(async {
        let disks = Arc::new(open(&paths).await.unwrap());
        check(Source::new(&disks, &disks.config.filesystems[&FS])).await;
    });
}

/// The refilled region begins at version 0 again, so the image's block has the higher version.
#[test]
fn old_images_bring_no_trimmed_block_back() {
    let story = async |pair: &Pair| {
        pair.write(Kind::Data).await;
        let image = pair.disks[1].fork();
        pair.write(Kind::Free).await;
        pair.trim_and_refill().await;
        vec![pair.disks[0].fork(), image]
    };
    with_images(story, async |mut source| {
        assert!(source.disks.is_old_image(DiskId(2)));
        source.uses_outdated = true;
        assert_eq!(source.tags(block(), 1).await.unwrap()[0].kind, Kind::Free);
        let read = source.stored(&[block()]).await.unwrap().remove(0);
        assert_eq!((read.tag.kind, read.version), (Kind::Free, Version(0)));
    });
}

#[test]
fn outgrown_disks_raise_a_doubt() {
    let story = async |pair: &Pair| {
        pair.group
            .change(|config| config.name = "x".repeat(1 << 20));
        sleep(A_WHILE).await;
        pair.disks.iter().map(SimDisk::fork).collect()
    };
    with_images(story, async |source| {
        let doubts = source.disks.doubts(&source.info);
        assert!(doubts[0].contains("too large"), "{doubts:?}");
        let repair = repair::WritableDisks::open(&source.disks, FS, "dev").await;
        assert!(repair.is_err_and(|error| error.message.contains("too large")));
    });
}
