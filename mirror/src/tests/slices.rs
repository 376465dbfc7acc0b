//! Tests of one rotating disk: slices of checkpoints, the neighbours of a writer that scatters, and
//! streams.

use super::disk::incoming;
use super::*;
use crate::contents::Contents;
use crate::format::block_checksum;
use crate::format::log::BATCH_BLOCKS_MAX;
use crate::message::Slot;
use crate::server::disk_core::Incoming;
use crate::shell::devices::patient::PatientDevice;
use crate::shell::disk::open::{Expected, read_records};
use crate::shell::disk::{Disk, Got, Outcome};
use crate::shell::tasks::Tasks;
use crate::testing::DiskOptions;
use cluster::testing::PowerSwitch;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

const MIB_BLOCKS: u32 = 256;
/// The place of the copy that `incoming` writes to.
const BASE: u64 = 100;
const SECOND: Duration = Duration::from_secs(1);

struct Rig {
    device: SimDisk,
    disk: Arc<Disk>,
    _tasks: Tasks,
    /// The number of the last group.
    wseq: u64,
}

impl Rig {
    /// A rotating disk that has noticed its speed.
    async fn new(mib: u32, power_switch: PowerSwitch) -> Rig {
        let options = DiskOptions {
            is_rotating: true,
            power_switch,
            ..DiskOptions::default()
        };
        let device = SimDisk::with_options((mib * MIB_BLOCKS).into(), 1, options);
        format_disk(&device, [7; 16], [1; 16]).await.unwrap();
        let mut rig = Rig::open(device).await;
        for _ in 0..4 {
            rig.fsync().await;
        }
        rig
    }

    async fn open(device: SimDisk) -> Rig {
        let tasks = Tasks::default();
        let patient = PatientDevice::new(Arc::new(device.clone()), 30 * SECOND);
        let disk = Disk::open(
            patient,
            Expected::default(),
            16_384,
            Box::new(|_| {}),
            &tasks,
        );
        let disk = disk.await.unwrap();
        Rig {
            device,
            disk,
            _tasks: tasks,
            wseq: 0,
        }
    }

    fn group(&mut self, is_fresh: bool, writes: &[(u32, u64)]) -> Incoming {
        self.wseq += 1;
        incoming(self.wseq, self.wseq, is_fresh, writes)
    }

    fn send(&self, group: Incoming) -> oneshot::Receiver<Outcome> {
        let (tx, rx) = oneshot::channel();
        assert!(
            self.disk
                .write(group, Box::new(|outcome| _ = tx.send(outcome)))
                .is_ok()
        );
        rx
    }

    /// Sends 256 blocks at a distance of `step`. Their checksums are wrong, which saves time.
    fn send_mib(&mut self, is_fresh: bool, first: u32, step: u32) -> oneshot::Receiver<Outcome> {
        static MIB: [u8; 1 << 20] = [0; 1 << 20];
        let mut group = self.group(is_fresh, &[(0, 1)]);
        let slot = group.head.slots[0];
        let slots = (0..MIB_BLOCKS).map(|n| Slot {
            index: first + n * step,
            ..slot
        });
        group.head.slots = slots.collect();
        group.data = Contents::of(&group.head.slots, vec![Bytes::from_static(&MIB)]).unwrap();
        self.send(group)
    }

    /// Returns the time for a small write of another node.
    async fn fsync(&mut self) -> Duration {
        let mut group = self.group(false, &[(0, 1)]);
        group.head.writer.node = NodeId(2);
        group.head.slots[0].tag.owner = 2;
        let slot = &mut group.head.slots[0];
        slot.checksum = block_checksum(M, 0, slot.version, &slot.tag, Some(&block(1)));

        let began = Instant::now();
        assert_eq!(self.send(group).await, Ok(Outcome::Written));
        began.elapsed()
    }

    /// Returns a block's value, after a check of its tag and its bit.
    async fn value(&self, index: u32) -> u64 {
        let addr = BASE + u64::from(index);
        let Got::Block(entry, data) = self.disk.read(&[addr]).await.unwrap().remove(0) else {
            panic!("block {index} is damaged")
        };
        let sum = block_checksum(M, index, entry.version, &entry.tag, data.as_deref());
        assert_eq!(sum, entry.checksum, "block {index}");
        assert_eq!(
            self.disk.with(|core| core.is_allocated(addr)),
            data.is_some()
        );
        data.as_ref().map_or(0, value)
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_scattering_writer_waits() {
    for is_fresh in [false, true] {
        let mut rig = Rig::new(8500, PowerSwitch::default()).await;
        for n in 0..16 {
            rig.send_mib(is_fresh, 1 + n * 512 * MIB_BLOCKS, 512);
        }
        // These fill the log behind the scattered blocks.
        let mut last = rig.send_mib(false, 1, 1);
        for _ in 0..256 {
            last = rig.send_mib(false, 1, 1);
        }

        let began = Instant::now();
        let mut tails = Vec::new();
        while last.try_recv().is_err() {
            let time = rig.fsync().await;
            assert!(time < SECOND / 2, "an fsync takes {time:?}");
            assert!(began.elapsed() < 120 * SECOND, "the guest starves");
            assert!(rig.disk.with(|core| core.debt()) < 2600);
            tails.push(rig.disk.with(|core| core.log().tail().sequence));
            sleep(SECOND / 10).await;
        }
        tails.dedup();
        assert!(tails.len() > 10, "the tail moves in slices: {tails:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn power_fails_at_each_slice_step() {
    let places = Vec::from_iter((0..70).map(|n| 1 + n * MIB_BLOCKS));
    for step in 0.. {
        let power_switch = PowerSwitch::default();
        let mut rig = Rig::new(100, power_switch.clone()).await;
        let mut expected = BTreeMap::new();
        // Later records overwrite, free and reuse the blocks of the first slice.
        let mut groups = Vec::from_iter(places.chunks(7).map(|places| (false, places, 1)));
        groups.extend([
            (false, &places[..9], 2),
            (false, &places[3..12], 0),
            (true, &places[6..15], 3),
        ]);
        for (is_fresh, places, value) in groups {
            let writes = Vec::from_iter(places.iter().map(|index| (*index, value)));
            let group = rig.group(is_fresh, &writes);
            rig.send(group).await.unwrap();
            expected.extend(writes);
        }

        // The slices get their smallest size.
        rig.disk
            .with(|core| core.speed.note_slice(1000, 1000, 1000 * SECOND));
        let labels = rig.disk.with(|core| core.label().generation);
        let late = [
            (places[0], 4),
            (places[4], 4),
            (places[20], 0),
            (places[69], 4),
        ];
        let group = rig.group(true, &late);
        power_switch.close_after(step);
        let mut answer = rig.send(group);
        let has_ended = timeout(5 * SECOND, rig.disk.checkpoint_once())
            .await
            .is_ok();
        rig.disk.with(|core| core.check_invariants());
        let is_acknowledged = answer.try_recv().is_ok();

        let slices = rig.disk.with(|core| core.label().generation) - labels;
        let device = rig.device.clone();
        drop(rig);
        power_switch.open();
        for seed in 0..4 {
            let device = device.fork();
            match seed {
                0 => device.crash_keeping(|_, block| block < 2),
                1 => device.crash_keeping(|_, block| block >= 2),
                _ => device.crash(4 * step + seed),
            }
            let rig = Rig::open(device).await;
            let mut expected = expected.clone();
            if is_acknowledged || rig.value(places[0]).await == 4 {
                expected.extend(late);
            }
            for (index, value) in expected {
                assert_eq!(rig.value(index).await, value, "step {step}, block {index}");
            }
        }

        if has_ended {
            assert!(slices > 1 && step > 70, "{slices} slices in {step} steps");
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn streams_reach_160_mb_per_s() {
    const MIBS: u32 = 512;
    // The stream moves to another region after each 64 MiB.
    let place = |mib: u32| (1 + mib + mib / 64 * 128) * MIB_BLOCKS;
    let assert_fast = |device: &SimDisk| {
        let counts = device.counts();
        assert!(
            counts.mb_per_s(u64::from(MIBS) << 20) >= 160.0,
            "{counts:?}"
        );
    };

    // The stream arrives over 1 GbE, so it never fills the queue by itself.
    let mut rig = Rig::new(4096, PowerSwitch::default()).await;
    rig.device.reset_counts();
    for n in 0..MIBS {
        rig.send_mib(true, place(n), 1);
        sleep(Duration::from_millis(9)).await;
    }
    rig.disk.close().await;
    assert_fast(&rig.device);

    // The pieces of each read-ahead arrive in the wrong order.
    let device = rig.device.clone();
    drop(rig);
    let rig = Rig::open(device).await;
    rig.device.reset_counts();
    for ahead in (0..MIBS).step_by(8) {
        let mut reads = tokio::task::JoinSet::new();
        for n in [7, 2, 0, 5, 1, 6, 4, 3] {
            let first = BASE + u64::from(place(ahead + n));
            let addrs = Vec::from_iter(first..first + u64::from(MIB_BLOCKS));
            let disk = Arc::clone(&rig.disk);
            reads.spawn(async move { disk.read(&addrs).await.unwrap().len() });
        }
        reads.join_all().await;
    }
    assert_fast(&rig.device);
}

#[tokio::test(start_paused = true)]
async fn fragmented_streams_read_tags_in_bulk() {
    let place = |mib: u32| (1 + mib + mib / 2 * 4) * MIB_BLOCKS;
    let mut rig = Rig::new(512, PowerSwitch::default()).await;
    for n in 0..64 {
        rig.send_mib(true, place(n), 1);
    }
    rig.disk.close().await;

    let device = rig.device.clone();
    drop(rig);
    let rig = Rig::open(device).await;
    rig.device.reset_counts();
    for n in 0..64 {
        let first = BASE + u64::from(place(n));
        let addrs = Vec::from_iter(first..first + u64::from(MIB_BLOCKS));
        rig.disk.read(&addrs).await.unwrap();
    }
    let counts = rig.device.counts();
    assert!(counts.seeks < 48, "for 32 fragments: {counts:?}");
}

#[tokio::test(start_paused = true)]
async fn syncing_writers_wait_for_no_stream() {
    let mut rig = Rig::new(256, PowerSwitch::default()).await;
    rig.device.reset_counts();
    let began = Instant::now();
    for n in 1..=100 {
        rig.send_mib(true, n * MIB_BLOCKS, 1).await.unwrap();
    }
    assert!(began.elapsed() < rig.device.counts().booked * 5 / 4);

    rig.send_mib(true, 101 * MIB_BLOCKS, 1);
    assert!(rig.fsync().await < Duration::from_millis(50));
}

#[tokio::test(start_paused = true)]
async fn streams_gather_after_a_syncing_writer() {
    let mut rig = Rig::new(1024, PowerSwitch::default()).await;
    for n in 1..=20 {
        rig.send_mib(true, n * MIB_BLOCKS, 1).await.unwrap();
    }

    rig.device.reset_counts();
    for n in 21..=50 {
        rig.send_mib(true, n * MIB_BLOCKS, 1);
        sleep(Duration::from_millis(15)).await;
    }
    assert!(rig.disk.barrier().await);
    let counts = rig.device.counts();
    assert!(counts.flushes <= 4, "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn a_region_costs_one_read_of_tags() {
    // The stream enters the second region near its end, and then takes earlier holes.
    let holes = [120, 121, 100, 101, 84, 85, 68, 69];
    let mut rig = Rig::new(512, PowerSwitch::default()).await;
    for mib in (1..=12).chain(holes) {
        rig.send_mib(true, mib * MIB_BLOCKS, 1);
    }
    rig.disk.close().await;

    let device = rig.device.clone();
    drop(rig);
    let rig = Rig::open(device).await;
    for mib in (1..=12).chain(holes) {
        if mib == holes[0] {
            rig.device.reset_counts();
        }
        let first = BASE + u64::from(mib * MIB_BLOCKS);
        let addrs = Vec::from_iter(first..first + u64::from(MIB_BLOCKS));
        rig.disk.read(&addrs).await.unwrap();
    }
    assert_eq!(rig.device.counts().reads, holes.len() as u64 + 1);
}

/// Groups that call themselves fresh may need the log after all, as when a writer repeats them.
#[tokio::test(start_paused = true)]
async fn no_batch_outgrows_the_replay() {
    let mut rig = Rig::new(1024, PowerSwitch::default()).await;
    let answers = Vec::from_iter((0..24).map(|_| rig.send_mib(true, 1, 1)));
    for answer in answers {
        assert_eq!(answer.await, Ok(Outcome::Written));
    }

    let mut batches = BTreeMap::<u64, u64>::new();
    let core = rig.disk.with(|core| core.clone());
    read_records(&rig.device, &core, |_, record| {
        *batches.entry(record.durable).or_default() += record.blocks();
    })
    .await;
    let largest = batches.into_values().max().unwrap();
    assert!((BATCH_BLOCKS_MAX / 2..=BATCH_BLOCKS_MAX).contains(&largest));
}

#[tokio::test(start_paused = true)]
async fn outdated_tags_never_enter_the_cache() {
    let rig = Rig::new(64, PowerSwitch::default()).await;
    let zeros = || Ok(Bytes::from_static(&[0; BLOCK_SIZE]));
    let before = rig.disk.with(|core| core.generation());
    rig.disk.checkpoint_once().await.unwrap();

    let written = crate::format::tag_block_of(BASE);
    let mut core = rig.disk.with(|core| core.clone());
    for other in 1..=core.tags_max() as u32 {
        core.install_tags(written + other, zeros(), before);
    }
    assert!(core.has_tags(written + 1), "a slice alone outdates no read");
    core.evict_tags();
    core.install_tags(written, zeros(), before);
    assert!(!core.has_tags(written));
}

#[tokio::test(start_paused = true)]
async fn writers_hear_of_slow_disks() {
    let world = World::new(5, 2, 2).await;
    world.disks[&2].set_rotating(true);
    let writer = world.at(1);
    for value in 1..10 {
        writer
            .submit(M, group(vec![write(1, value)]))
            .await
            .unwrap();
    }
    assert_eq!(writer.scatter_pause(M), Some(Duration::ZERO));
}
