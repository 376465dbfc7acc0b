//! Tests of the speed and the order of resyncs, on rotating disks.

use super::governor::median;
use super::*;
use crate::{REGION_BLOCKS, ResyncProgress};
use cluster::config::CopyMap;
use cluster::config::{PlanStep, PoolCommand};
use cluster::{Command, FsId};
use tokio::time::{Instant, sleep};

/// The size of each mirror, and the distance between the copies on a disk.
const SIZE: u32 = 4 * REGION_BLOCKS;
const MIB: u32 = 256;
/// The size of a disk with the largest log.
const DISK_BLOCKS: u64 = 1 << 20;

/// Two nodes. The first has the disks with odd numbers, and one copy of each mirror.
struct Site(World);

impl Site {
    /// Each mirror has the number of its disk, and its MiB in use.
    async fn new(disks: u32, mirrors: &[(u32, u32)]) -> Site {
        let mut config = test_config(disks, 1, SIZE);
        config.nodes.retain(|node, _| node.0 <= 2);
        for (id, disk) in &mut config.disks {
            disk.node = NodeId(2 - id.0 % 2);
            disk.blocks = 12 * u64::from(SIZE);
        }

        let mut info = config.mirrors[&M].clone();
        config.mirrors.clear();
        for (id, (disk, _)) in (1..).zip(mirrors) {
            info.members[0].disk = DiskId(*disk);
            info.members[0].map = CopyMap::contiguous(u64::from(id * SIZE));
            config.mirrors.insert(MirrorId(id), info.clone());
        }
        config.next.mirror = mirrors.len() as u32 + 1;
        let fs = config.filesystems.get_mut(&FsId(1)).unwrap();
        fs.mirrors = config.mirrors.keys().copied().collect();
        fs.copies = 2;

        let net = SimNet::new(1);
        let group = FixedGroup::new(&net, config);
        group.set_auto(&[Layer::Sld, Layer::Fs]);
        let mut site = Site(World {
            tag_blocks_max: 64,
            net,
            group,
            disks: BTreeMap::new(),
            nodes: BTreeMap::new(),
        });
        for n in 1..=disks {
            let disk = SimDisk::new(DISK_BLOCKS, n.into());
            format_disk(&disk, [7; 16], [n as u8; 16]).await.unwrap();
            disk.set_rotating(true);
            site.0.disks.insert(n, disk);
        }
        for (n, cluster) in [1, 2].map(|n| (n, site.0.group.node(NodeId(n)))) {
            site.start(n, cluster).await;
        }

        for (id, (_, mib)) in (1..).zip(mirrors) {
            site.fill(MirrorId(id), *mib).await;
        }
        site.0.nodes[&1].1.checkpoint().await;
        site
    }

    async fn start(&mut self, node: u32, cluster: Arc<FixedCluster>) {
        let own = self.0.disks.iter().filter(|(id, _)| *id % 2 == node % 2);
        let disks = own.map(|(id, disk)| (DiskId(*id), Arc::new(disk.clone()) as _));
        let mirror = Mirror::start(cluster.clone(), disks.collect(), MirrorOptions::default());
        self.0.nodes.insert(node, (cluster, mirror.await.unwrap()));
    }

    async fn fill(&self, mirror: MirrorId, mib: u32) {
        let model = write(0, 1);
        for first in (0..mib * MIB).step_by(MIB as usize) {
            let writes = (first..first + MIB).map(|index| BlockWrite {
                block: BlockNo::new(mirror, index),
                ..model.clone()
            });
            let group = WriteGroup {
                writes: writes.collect(),
                fresh_data: true,
            };
            self.0.at(1).submit(mirror, group).await.unwrap();
        }
    }

    /// Gives each mirror a copy on the disk with this number.
    fn add_copies(&self, disks: &[u32]) {
        let steps = (1..).zip(disks).map(|(id, disk)| PlanStep::AddCopy {
            mirror: MirrorId(id),
            disk: DiskId(*disk),
            base: u64::from(id * SIZE),
            from: None,
        });
        let steps = PoolCommand::Steps(self.0.group.config().revision(), steps.collect());
        self.0.group.apply(&Command::Pool(steps));
        assert!(!self.0.group.config().is_at_rest());
        self.reset_counts();
    }

    fn reset_counts(&self) {
        for disk in self.0.disks.values() {
            disk.reset_counts();
        }
    }

    fn progress(&self, mirror: u32) -> ResyncProgress {
        let disks = self.0.nodes[&2].1.status().disks;
        let mut copies = disks.into_iter().flat_map(|disk| disk.copies);
        let copy = copies.find(|copy| copy.mirror.0 == mirror);
        copy.and_then(|copy| copy.resync).unwrap_or_default()
    }

    /// Reads scattered blocks through a node during some work. Returns their median delay.
    async fn read_beside(&self, node: u32, work: impl Future<Output = ()>) -> Duration {
        let mirrors = self.0.at(node);
        let mut delays = Vec::new();
        let reads = async {
            for number in 0..u32::MAX {
                let began = Instant::now();
                read(&mirrors, number * 7 % 32 * MIB).await;
                delays.push(began.elapsed());
                sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            biased;
            () = work => {}
            () = reads => {}
        }
        median(&mut delays)
    }
}

#[tokio::test(start_paused = true)]
async fn a_rebuild_runs_at_the_disks_speed() {
    let site = Site::new(2, &[(1, 256)]).await;
    site.add_copies(&[2]);
    until(|| site.progress(1).copied >= u64::from(64 * MIB)).await;

    site.reset_counts();
    let began = Instant::now();
    let left = (u64::from(SIZE) - site.progress(1).copied) * BLOCK_SIZE as u64;
    until(|| site.progress(1).copied == u64::from(SIZE) || site.0.group.config().is_at_rest())
        .await;

    let counts = site.0.disks[&2].counts();
    assert!(counts.mb_per_s(left) >= 150.0, "{counts:?}");
    assert!(
        counts.booked >= began.elapsed() * 9 / 10,
        "{counts:?} in {:?}",
        began.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn all_disks_rebuild_from_different_sources() {
    let site = Site::new(8, &[1, 1, 3, 3, 5, 5, 7, 7].map(|disk| (disk, 8))).await;
    site.add_copies(&[2, 4, 2, 4, 6, 8, 6, 8]);
    until(|| (1..=8).any(|mirror| site.progress(mirror).copied > 0)).await;

    for (id, disk) in &site.0.disks {
        let counts = disk.counts();
        assert!(
            counts.bytes_read + counts.bytes_written >= 4 << 20,
            "{id}: {counts:?}"
        );
    }
    site.0.in_sync().await;
}

#[tokio::test(start_paused = true)]
async fn data_with_one_copy_comes_first() {
    let site = Site::new(2, &[(1, 1), (1, 1)]).await;
    // The first mirror only moves: it has all the copies that its file system asks for.
    site.0.group.change(|config| {
        let both = config.filesystems.get_mut(&FsId(1)).unwrap();
        let mut single = both.clone();
        single.mirrors = vec![both.mirrors.remove(0)];
        single.name = "single".into();
        single.copies = 1;
        config.filesystems.insert(FsId(2), single);
        config.next.fs = 3;
        config.mirrors.get_mut(&M).unwrap().fs = FsId(2);
    });

    site.add_copies(&[2, 2]);
    until(|| site.progress(2).copied > 0).await;
    assert_eq!(site.progress(1).copied, 0);
}

#[tokio::test(start_paused = true)]
async fn programs_share_the_source_and_the_link() {
    for (node, bytes_per_s, mib) in [(1, 0, 128), (2, 20_000_000, 32)] {
        let site = Site::new(2, &[(1, mib)]).await;
        site.0
            .net
            .set_options(|options| options.bytes_per_s = bytes_per_s);
        let alone = site.read_beside(node, sleep(Duration::from_secs(1))).await;

        site.add_copies(&[2]);
        let began = Instant::now();
        let beside = site.read_beside(node, site.0.in_sync()).await;
        assert!(beside <= 2 * alone, "n{node}: {beside:?}, not {alone:?}");

        let full = if bytes_per_s == 0 {
            150e6
        } else {
            bytes_per_s as f64
        };
        let rate = f64::from(mib << 20) / began.elapsed().as_secs_f64();
        assert!(rate >= full / 3.0, "n{node}: {rate}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_estimate_covers_copies_that_wait() {
    let site = Site::new(2, &[(1, 16), (1, 16)]).await;
    site.0
        .net
        .set_options(|options| options.bytes_per_s = 1 << 20);
    site.add_copies(&[2, 2]);
    until(|| site.progress(1).copied >= u64::from(8 * MIB)).await;

    let (low, high) = site.progress(2).eta_s.unwrap();
    let began = Instant::now();
    site.0.in_sync().await;
    let took = began.elapsed().as_secs();
    assert!(
        low <= took && took <= high && high < 2 * low,
        "{took} s, not {low} to {high}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_rebuild_continues_after_a_power_failure() {
    let mut site = Site::new(2, &[(1, 100)]).await;
    site.add_copies(&[2]);
    until(|| site.progress(1).copied >= u64::from(64 * MIB)).await;
    site.0.crash(2, 1);
    site.0.group.down(NodeId(2));

    let cluster = site.0.group.up(NodeId(2));
    site.start(2, cluster).await;
    site.reset_counts();
    site.0.in_sync().await;

    let read = [1, 2].map(|disk| site.0.disks[&disk].counts().bytes_read >> 20);
    assert!(read[0] <= 40 && read[1] <= 4, "{read:?} MiB");
    let area = u64::from(SIZE)..u64::from(SIZE + 100 * MIB);
    let [source, copy] = [1, 2].map(|n| site.0.nodes[&n].1.copy_of(DiskId(n), area.clone()));
    assert!(source.await == copy.await);
}
