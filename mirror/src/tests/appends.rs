//! Tests of a disk that keeps several appends in flight. Each rule of the flight has a check that
//! must pass, and must fail with the planted bug that breaks the rule.

use super::disk::{contents, incoming};
use super::*;
use crate::format::log::BATCH_BLOCKS_MAX;
use crate::server::disk_core::{FlightBug, UNBROKEN_BLOCKS_MAX};
use crate::shell::devices::patient::PatientDevice;
use crate::shell::disk::open::{Expected, read_records};
use crate::shell::disk::{Disk, Outcome};
use crate::shell::tasks::Tasks;
use crate::testing::Fault;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// A disk of this size has a log of 128 MiB.
const LARGE_DISK: u64 = 1 << 19;
/// The place of the copy that `incoming` writes to.
const BASE: u64 = 100;
/// With `slow_flushes`, groups at this distance get appends of their own.
const DISTANCE: Duration = Duration::from_millis(150);

fn slow_flushes() -> DiskOptions {
    DiskOptions {
        flush_us: 1_000_000..1_000_001,
        ..DiskOptions::default()
    }
}

async fn formatted(blocks: u64, seed: u64, options: DiskOptions) -> SimDisk {
    let device = SimDisk::new(blocks, seed);
    format_disk(&device, [7; 16], [1; 16]).await.unwrap();
    device.set_options(options);
    device
}

struct Rig {
    disk: Arc<Disk>,
    tasks: Tasks,
    /// The number of the last group.
    wseq: u64,
    /// The groups that were acknowledged, in that order.
    written: Arc<Mutex<Vec<u64>>>,
}

impl Rig {
    /// Replays the log of a disk.
    async fn open(device: &SimDisk) -> Rig {
        let tasks = Tasks::default();
        let patient = PatientDevice::new(Arc::new(device.clone()), Duration::from_secs(30));
        let on_news = Box::new(|_| {});
        let disk = Disk::open(patient, Expected::default(), 4096, on_news, &tasks).await;
        Rig {
            disk: disk.unwrap(),
            tasks,
            wseq: 0,
            written: Arc::default(),
        }
    }

    /// Gives the disk the class `ssd`, and lets it learn the time of an append. The writer goes on
    /// after the group `wseq`.
    async fn on_flash(device: &SimDisk, wseq: u64, bug: Option<FlightBug>) -> Rig {
        let mut rig = Rig::open(device).await;
        rig.wseq = wseq;
        rig.disk.with(|core| core.speed.set_flash(true));
        rig.disk.with(|core| core.flight.bug = bug);
        rig.send(false, &[(0, 0)]);
        assert!(rig.disk.barrier().await);
        rig
    }

    /// A disk that has failed refuses the group.
    fn send(&mut self, is_fresh: bool, writes: &[(u32, u64)]) {
        self.wseq += 1;
        let wseq = self.wseq;
        let written = Arc::clone(&self.written);
        let done = Box::new(move |outcome| {
            if outcome == Outcome::Written {
                written.lock().push(wseq);
            }
        });
        let _ = self.disk.write(incoming(wseq, 0, is_fresh, writes), done);
    }

    fn send_run(&mut self, first: u32, blocks: u32) {
        let writes = (first..first + blocks).map(|index| (index, 7));
        self.send(false, &Vec::from_iter(writes));
    }

    fn in_flight(&self) -> usize {
        self.disk.with(|core| core.flight.len())
    }

    fn is_doubtful(&self) -> bool {
        self.disk.with(|core| core.is_doubtful)
    }
}

/// Three appends of two blocks are in flight, and a power failure keeps each subset of the blocks.
async fn tears_leave_a_prefix(bug: Option<FlightBug>) -> bool {
    let device = formatted(DISK, 1, slow_flushes()).await;
    let mut rig = Rig::on_flash(&device, 0, bug).await;
    for index in 1..=3 {
        rig.send(false, &[(index, 7)]);
        sleep(DISTANCE).await;
    }
    assert_eq!((rig.in_flight(), device.unflushed().len()), (3, 6));
    drop(rig);

    for kept in 0..1_u32 << 6 {
        let copy = device.fork();
        copy.crash_keeping(|position, _| kept >> position & 1 == 1);
        let whole = kept.trailing_ones() / 2;
        let mut expected = BTreeMap::from_iter((0..5).map(|index| (index, 0)));
        expected.extend((1..=whole).map(|index| (index, 7)));

        let mut rig = Rig::open(&copy).await;
        if rig.is_doubtful() || contents(&rig.disk, 5).await != expected {
            return false;
        }

        // This record takes the place of the torn one, and must not revive those behind it.
        rig.wseq = 9;
        rig.send(false, &[(4, 8)]);
        assert!(rig.disk.barrier().await);
        drop(rig);
        expected.insert(4, 8);
        let rig = Rig::open(&copy).await;
        assert!(!rig.is_doubtful());
        assert_eq!(contents(&rig.disk, 5).await, expected);
    }
    true
}

#[tokio::test(start_paused = true)]
async fn each_tear_of_appends_leaves_a_prefix() {
    assert!(tears_leave_a_prefix(None).await);
    assert!(!tears_leave_a_prefix(Some(FlightBug::ClaimsUnflushedRecords)).await);
}

/// Large groups follow a small one closely. Its record goes bad after all were acknowledged.
async fn damage_is_noticed(bug: Option<FlightBug>) -> bool {
    let device = formatted(LARGE_DISK, 2, slow_flushes()).await;
    let mut rig = Rig::on_flash(&device, 0, bug).await;
    let damaged = rig
        .disk
        .with(|core| core.geometry.log_start + core.log().head().pos);
    rig.send(false, &[(1, 7)]);
    for group in 1..=5 {
        sleep(DISTANCE).await;
        rig.send_run(group * 1000, 1000);
    }
    assert!(rig.disk.barrier().await);
    rig.send(false, &[(2, 8)]);
    assert!(rig.disk.barrier().await);
    drop(rig);

    device.flip_bit(damaged, 9);
    let rig = Rig::open(&device).await;
    rig.is_doubtful() && contents(&rig.disk, 3).await[&2] == 8
}

#[tokio::test(start_paused = true)]
async fn a_flight_hides_no_damage() {
    assert!(damage_is_noticed(None).await);
    assert!(!damage_is_noticed(Some(FlightBug::ExceedsBatch)).await);
}

/// A group frees a fresh block whose record is still in flight. A later one reuses the block, and
/// the power fails before its record.
async fn reuse_tears_nothing(bug: Option<FlightBug>) -> bool {
    let device = formatted(DISK, 3, slow_flushes()).await;
    let mut rig = Rig::on_flash(&device, 0, bug).await;
    rig.send(true, &[(1, 7), (2, 8)]);
    sleep(DISTANCE).await;
    rig.send(false, &[(1, 0)]);
    assert!(rig.disk.barrier().await);

    let home = rig.disk.with(|core| core.geometry.data_start) + BASE + 1;
    drop(rig);
    device.poke(home, block(9));
    contents(&Rig::open(&device).await.disk, 3).await[&2] == 8
}

#[tokio::test(start_paused = true)]
async fn a_flight_frees_no_fresh_block() {
    assert!(reuse_tears_nothing(None).await);
    assert!(!reuse_tears_nothing(Some(FlightBug::OverlapsFreshBlocks)).await);
}

/// A writer keeps the disk busy for 48 MiB. Returns the most blocks that a replay cannot split.
async fn longest_unbroken_blocks(bug: Option<FlightBug>) -> u64 {
    let options = DiskOptions {
        bytes_per_s: 0,
        read_us: 0..1,
        ..DiskOptions::of_20_ms()
    };
    let device = formatted(LARGE_DISK, 4, options).await;
    let mut rig = Rig::on_flash(&device, 0, bug).await;
    for group in 0..200 {
        rig.send_run(group % 50 * 60, 60);
        sleep(Duration::from_millis(4)).await;
    }
    assert!(rig.disk.barrier().await);

    let mut unbroken = 0;
    let mut longest = 0;
    let core = rig.disk.with(|core| core.clone());
    read_records(&device, &core, |_, record| {
        if record.durable + 1 == record.sequence {
            unbroken = 0;
        }
        unbroken += record.blocks();
        longest = unbroken.max(longest);
    })
    .await;
    longest
}

#[tokio::test(start_paused = true)]
async fn a_replay_can_split_a_busy_log() {
    let limit = UNBROKEN_BLOCKS_MAX + BATCH_BLOCKS_MAX;
    let longest = longest_unbroken_blocks(None).await;
    assert!(
        (UNBROKEN_BLOCKS_MAX..=limit).contains(&longest),
        "{longest}"
    );
    assert!(longest_unbroken_blocks(Some(FlightBug::NeverEmpties)).await > limit);
}

/// Writes until the power fails, several times over, and meets a fault in each life. Returns the
/// number of overlaps, or `None` unless the disk has always kept a prefix with all that it has
/// acknowledged.
async fn lives_with(seed: u64, fault: Option<Fault>, bug: Option<FlightBug>) -> Option<u64> {
    const BLOCKS: u32 = 400;
    let device = formatted(DISK, seed, DiskOptions::default().erratic()).await;
    let mut rng = Rng::new(seed);
    let mut state = BTreeMap::from_iter((0..BLOCKS).map(|index| (index, 0)));
    let mut wseq = 0;
    let mut overlaps = 0;
    for _ in 0..4 {
        let mut rig = Rig::on_flash(&device, wseq, bug).await;
        let first = rig.wseq;
        let mut sent = Vec::new();
        for left in (0..rng.range(30..120)).rev() {
            let mut writes = BTreeMap::new();
            for _ in 0..rng.range(1..5) {
                let value = if rng.percent(10) { 0 } else { rig.wseq };
                writes.insert(rng.range(1..BLOCKS.into()) as u32, value);
            }
            let writes = Vec::from_iter(writes);
            rig.send(rng.percent(3), &writes);
            sent.push(writes);

            if left == 20
                && let Some(fault) = fault
            {
                device.inject(fault);
            }
            if left == 10 && fault == Some(Fault::FlushNoSpace) {
                sleep(Duration::from_millis(rng.range(990..1020))).await;
            }
            if rng.percent(2) {
                let disk = Arc::clone(&rig.disk);
                rig.tasks
                    .spawn(async move { drop(disk.checkpoint_once().await) });
            }
            sleep(Duration::from_millis(rng.below(3))).await;
            rig.disk.with(|core| core.check_invariants());
        }

        wseq = rig.wseq;
        overlaps += rig.disk.with(|core| core.flight.overlaps);
        let written = rig.written.lock().clone();
        let in_order = Vec::from_iter((first..).take(written.len()));
        assert_eq!(written, in_order, "seed {seed}");
        drop(rig);
        device.clear_faults();
        device.crash(rng.next_u64());

        let rig = Rig::open(&device).await;
        if rig.is_doubtful() {
            return None;
        }
        let found = contents(&rig.disk, BLOCKS).await;
        let mut unacknowledged = sent.split_off(written.len() - 1).into_iter();
        state.extend(sent.into_iter().flatten());
        while state != found {
            state.extend(unacknowledged.next()?);
        }
    }
    Some(overlaps)
}

#[tokio::test(start_paused = true)]
async fn faults_amid_appends_lose_nothing_acknowledged() {
    let faults = [Fault::WriteError, Fault::FlushError, Fault::FlushNoSpace];
    for fault in faults.map(Some).into_iter().chain([None]) {
        for seed in 0..8 {
            let overlaps = lives_with(seed, fault, None).await;
            assert!(overlaps > Some(20), "seed {seed}, {fault:?}: {overlaps:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn power_failures_find_the_planted_bugs() {
    for (fault, bug) in [
        (Some(Fault::FlushError), FlightBug::FlushesAtOnce),
        (None, FlightBug::ClaimsUnflushedRecords),
    ] {
        let mut seed = 0;
        while lives_with(seed, fault, Some(bug)).await.is_some() {
            seed += 1;
            assert!(seed < 100, "no seed has found {bug:?}");
        }
        println!("seed {seed} finds {bug:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_independent_groups_on_flash_overlap() {
    let device = formatted(DISK, 5, slow_flushes()).await;
    let mut rig = Rig::on_flash(&device, 0, None).await;
    for (is_flash, is_fresh, index, in_flight) in [
        (true, false, 2, 2),
        (true, false, 1, 1),
        (true, true, 3, 1),
        (false, false, 2, 1),
    ] {
        rig.disk.with(|core| core.speed.set_flash(is_flash));
        rig.send(false, &[(1, 7)]);
        sleep(DISTANCE).await;
        rig.send(is_fresh, &[(index, 8)]);
        sleep(DISTANCE).await;
        assert_eq!(rig.in_flight(), in_flight);

        assert!(rig.disk.barrier().await);
        assert_eq!(rig.written.lock().last(), Some(&rig.wseq));
    }
}

const DEPTH: u64 = 32;
/// The image has 1 GiB.
const IMAGE_BLOCKS: u32 = 1 << 18;

/// The calls per second of `DEPTH` tasks that each write random blocks, one after the other.
async fn rate_of<F: Future<Output = ()> + Send>(
    time: Duration,
    write: impl Fn(u32) -> F + Clone + Send + 'static,
) -> f64 {
    let end = Instant::now() + time;
    let mut tasks = JoinSet::new();
    for task in 0..DEPTH {
        let write = write.clone();
        tasks.spawn(async move {
            let mut rng = Rng::new(task);
            let mut calls = 0_u32;
            while Instant::now() < end {
                write(rng.below(IMAGE_BLOCKS.into()) as u32).await;
                calls += 1;
            }
            calls
        });
    }
    let calls: u32 = tasks.join_all().await.into_iter().sum();
    f64::from(calls) / (time + end.elapsed()).as_secs_f64()
}

/// The rate of durable writes to two copies, with the checkpoints that they cause.
async fn rate_on_two_copies(options: DiskOptions) -> f64 {
    let mut world = World::formatted(1, 2, 2, IMAGE_BLOCKS).await;
    world.tag_blocks_max = MirrorOptions::default().tag_blocks_max;
    world.net.set_options(|net| {
        net.delay_us = 0..1;
        net.slow_percent = 0;
    });
    world.start_all().await;
    world.in_sync().await;
    world.use_flash(&options);
    for copy in &world.group.config().mirrors[&M].members {
        let indexes = (0..IMAGE_BLOCKS).step_by(crate::format::TAGS_PER_BLOCK as usize);
        let claims = indexes.map(|index| (copy.map.addr(index).unwrap(), 1));
        // This loads the tags, which an image in use has in memory.
        let disk = world.nodes[&copy.disk.0].1.disk(copy.disk);
        disk.not_owned(claims.collect()).await.unwrap();
    }

    let mirrors = world.at(1);
    let durably = move |index| {
        let mirrors = Arc::clone(&mirrors);
        async move {
            // Programs are not in step, so their writes do not share one append by themselves.
            sleep(Duration::from_millis((index % 4 == 0).into())).await;
            let written = mirrors.submit(M, group(vec![write(index, 7)]));
            written.await.unwrap();
            // The layer above lets the writers of a mirror take turns with this pause.
            if let Some(pause) = mirrors.scatter_pause(M) {
                sleep(pause * DEPTH as u32).await;
            }
        }
    };
    rate_of(Duration::from_secs(12), durably).await
}

#[tokio::test(start_paused = true)]
async fn durable_writes_approach_the_bare_disk() {
    let device = SimDisk::with_options(IMAGE_BLOCKS.into(), 1, DiskOptions::of_20_ms());
    let bare = move |index: u32| {
        let device = device.clone();
        async move {
            let written = device.write_and_flush(index.into(), vec![block(7)]);
            written.await.unwrap();
        }
    };
    let bare = rate_of(Duration::from_secs(1), bare).await;
    let rate = rate_on_two_copies(DiskOptions::of_20_ms()).await;
    println!("{rate:.0} writes/s, and {bare:.0} on the bare disk");
    assert!(rate >= 0.8 * bare, "{rate:.0} of {bare:.0} writes/s");
}
