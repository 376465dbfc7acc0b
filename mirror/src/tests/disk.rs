//! Tests of one disk alone: the log wraps repeatedly, and the power fails at any moment.

use super::*;
use crate::format::log::RecordKind;
use crate::format::places::SlotPlaces;
use crate::format::{OpenError, block_checksum};
use crate::message::{Slot, WriteHead, WriteMode, Writer};
use crate::server::disk_core::Incoming;
use crate::shell::devices::patient::PatientDevice;
use crate::shell::disk::open::{Expected, open_core};
use crate::shell::disk::reader::{DiskReader, OfflineBlock};
use crate::shell::disk::{Disk, Got, Outcome};
use crate::shell::tasks::Tasks;
use cluster::config::CopyMap;
use cluster::{Epoch, Incarnation};
use parking_lot::Mutex;

const CLUSTER: [u8; 16] = [7; 16];

fn patient(device: &SimDisk) -> Arc<PatientDevice> {
    PatientDevice::new(Arc::new(device.clone()), Duration::from_secs(30))
}

pub(super) async fn open(device: &SimDisk) -> (Arc<Disk>, Tasks) {
    let tasks = Tasks::default();
    let disk = Disk::open(
        patient(device),
        Expected::default(),
        64,
        Box::new(|_| {}),
        &tasks,
    )
    .await
    .unwrap();
    (disk, tasks)
}

async fn new_disk(seed: u64) -> SimDisk {
    let device = SimDisk::new(DISK, seed);
    format_disk(&device, CLUSTER, [1; 16]).await.unwrap();
    device
}

pub(super) fn incoming(
    wseq: u64,
    completed_upto: u64,
    fresh: bool,
    writes: &[(u32, u64)],
) -> Incoming {
    // The counter soon outgrows the 40 bits of the older formats.
    let version = Version::new(Epoch(1), (1 << 40) - 20 + wseq);
    let mut slots = Vec::new();
    let mut data = Vec::new();
    for (index, v) in writes {
        let w = if *v == 0 {
            free(*index)
        } else {
            write(*index, *v)
        };
        let checksum = block_checksum(M, *index, version, &w.tag, w.data.as_deref());
        slots.push(Slot {
            index: *index,
            len: 1,
            tag: w.tag,
            version,
            has_data: w.data.is_some(),
            lost: false,
            checksum,
        });
        data.push(w.data);
    }

    let writer = Writer {
        node: NodeId(1),
        incarnation: Incarnation(1),
    };
    let mode = WriteMode::Normal;
    let clock = crate::server::disk_core::counter(version);
    let head = WriteHead {
        mirror: M,
        mode,
        writer,
        wseq,
        completed_upto,
        clock,
        fresh_data: fresh,
        slots,
    };

    Incoming {
        kind: RecordKind::Write,
        head,
        data: data.into_iter().collect(),
        places: SlotPlaces::Contiguous(100),
        epoch: Epoch(1),
        is_syncing: false,
    }
}

pub(super) async fn contents(disk: &Disk, blocks: u32) -> BTreeMap<u32, u64> {
    let addrs: Vec<u64> = (0..blocks).map(|i| 100 + u64::from(i)).collect();
    let mut out = BTreeMap::new();
    for (i, got) in disk.read(&addrs).await.unwrap().into_iter().enumerate() {
        let Got::Block(entry, data) = got else {
            panic!("block {i} is damaged")
        };
        if entry.version != Version(0) {
            let sum = block_checksum(M, i as u32, entry.version, &entry.tag, data.as_deref());
            assert_eq!(sum, entry.checksum, "block {i}");
        }
        out.insert(i as u32, data.map_or(0, |d| value(&d)));
    }

    out
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Haste {
    /// The disk is of an earlier release, as in an offline repair.
    Never,
    Allowed,
    /// A planted bug: a replay does not check the contents at home.
    Hidden,
}

/// Writes until the power fails, several times over. Each time, the disk must hold a prefix of the
/// writes that includes everything acknowledged.
async fn lives(seed: u64, blocks: u32, lives: u32, haste: Haste) -> u64 {
    let device = new_disk(seed).await;
    if haste == Haste::Never {
        crate::format::legacy::make_old(&device).await;
    }
    let mut rng = Rng::new(seed);
    let mut base: BTreeMap<u32, u64> = (0..blocks).map(|i| (i, 0)).collect();
    let mut wseq = 0u64;
    let mut next = 1u64;
    let mut logged = 0;
    for _ in 0..lives {
        let (disk, tasks) = open(&device).await;
        disk.with(|core| core.is_offline = haste == Haste::Never);
        disk.with(|core| core.hides_haste = haste == Haste::Hidden);
        assert_eq!(contents(&disk, blocks).await, base);

        let acked: Arc<Mutex<u64>> = Arc::new(Mutex::new(wseq));
        let mut sent: Vec<(u64, Vec<(u32, u64)>)> = Vec::new();

        // Some writers never report completed groups. The disk must then carry their records
        // forward.
        let says = rng.percent(70);
        for _ in 0..rng.range(5..60) {
            for _ in 0..rng.range(1..6) {
                wseq += 1;
                let count = if rng.percent(10) {
                    120
                } else {
                    rng.range(1..9)
                };
                let mut writes = BTreeMap::new();
                for _ in 0..count {
                    next += 1;
                    let v = if rng.percent(20) { 0 } else { next };
                    writes.insert(rng.below(u64::from(blocks)) as u32, v);
                }

                let writes: Vec<_> = writes.into_iter().collect();
                let upto = if says {
                    acked.lock().saturating_sub(rng.below(3))
                } else {
                    0
                };
                logged += writes.len() as u64;

                let incoming = incoming(wseq, upto, rng.percent(40), &writes);
                sent.push((wseq, writes));
                let acked = Arc::clone(&acked);
                let number = wseq;
                let done = Box::new(move |outcome| {
                    if outcome == Outcome::Written {
                        let mut acked = acked.lock();
                        assert_eq!(*acked + 1, number, "answers come in order");
                        *acked = number;
                    }
                });
                assert!(disk.write(incoming, done).is_ok());
            }

            tokio::time::sleep(Duration::from_millis(rng.below(12))).await;
            if rng.percent(5) {
                disk.checkpoint_once().await.unwrap();
            }
            disk.with(|c| c.check_invariants());
        }

        if rng.percent(20) {
            disk.close().await;
            assert_eq!(*acked.lock(), wseq);
        }
        if rng.percent(60) {
            // The power fails while everything is being written home.
            let disk = Arc::clone(&disk);
            let homeward = tokio::spawn(async move { drop(disk.checkpoint_once().await) });
            tokio::time::sleep(Duration::from_millis(rng.below(12))).await;
            homeward.abort();
        }

        drop(tasks);
        drop(disk);
        device.crash(rng.next_u64());
        let acked = *acked.lock();
        let (disk, tasks) = open(&device).await;
        let found = contents(&disk, blocks).await;
        let mut fits = sent.first().is_none_or(|(first, _)| acked < *first) && found == base;
        let mut state = base.clone();
        for (number, writes) in &sent {
            state.extend(writes.iter().copied());
            fits |= *number >= acked && state == found;
        }

        assert!(
            fits,
            "seed {seed}: not a prefix with all up to {acked} of {wseq}"
        );

        // A reader without a daemon must find the same.
        let mut reader = DiskReader::open(Arc::new(device.clone()), Some(CLUSTER))
            .await
            .unwrap();
        let map = CopyMap::contiguous(100);
        let tags = reader.tags(&map, 0, blocks).await.unwrap();
        for (index, v) in &found {
            let run = reader.read_run(M, &map, *index, 1).await.unwrap();
            let [OfflineBlock::Good { data, tag, version }] = &run[..] else {
                panic!("block {index}: {run:?}")
            };
            assert_eq!(value(data), *v);
            assert_eq!(tags[*index as usize], Some((*tag, *version)));
        }

        base = found;
        drop(tasks);
        drop(disk);

        // A power failure during the replay, or while blocks are written home, must change nothing.
        device.crash(rng.next_u64());
    }

    logged
}

#[tokio::test(start_paused = true)]
async fn power_failures_keep_acknowledged_records() {
    let mut blocks = 0;
    for seed in 0..12 {
        blocks += lives(seed, 300, 5, Haste::Never).await;
    }
    // Each log has 4096 blocks.
    assert!(blocks > 12 * 4096, "the logs did not wrap: {blocks}");
}

#[tokio::test(start_paused = true)]
async fn single_flushes_keep_acknowledged_records() {
    for seed in 0..16 {
        // With few blocks, batches free and reuse their own fresh ones.
        lives(
            seed,
            if seed % 2 == 0 { 60 } else { 1000 },
            5,
            Haste::Allowed,
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_unchecked_single_flush_is_noticed() {
    for seed in 0..100 {
        if tokio::spawn(lives(seed, 1000, 5, Haste::Hidden))
            .await
            .is_err()
        {
            return;
        }
    }
    panic!("no power failure has shown the planted bug");
}

async fn hasty_disk(seed: u64) -> (SimDisk, Arc<Disk>, Tasks) {
    let device = new_disk(seed).await;
    let (disk, tasks) = open(&device).await;
    (device, disk, tasks)
}

#[tokio::test(start_paused = true)]
async fn fresh_data_needs_one_flush() {
    let (device, disk, _tasks) = hasty_disk(1).await;
    device.reset_counts();
    disk.write_wait(incoming(
        1,
        0,
        true,
        &Vec::from_iter((0..50).map(|index| (index, 7))),
    ))
    .await;
    assert_eq!(
        (device.counts().flushes, device.counts().bytes_written),
        (1, 51 * BLOCK_SIZE as u64)
    );
}

#[tokio::test(start_paused = true)]
async fn a_logged_block_releases_its_message() {
    let (_device, disk, _tasks) = hasty_disk(4).await;
    disk.write_wait(incoming(1, 0, false, &[(0, 7)])).await;
    let mut group = incoming(2, 1, true, &[(0, 8), (1, 8)]);
    let message = Bytes::from([block(8), block(8)].concat());
    group.data = crate::contents::Contents::of(&group.head.slots, vec![message.clone()]).unwrap();
    disk.write_wait(group).await;
    let Got::Block(_, Some(kept)) = disk.read(&[100]).await.unwrap().remove(0) else {
        panic!("the block is lost")
    };
    assert!(kept == block(8) && kept.as_ptr() != message.as_ptr());
}

/// The writer of a torn group is dead. Its successor brings the same contents, and the power fails
/// before their record.
#[tokio::test(start_paused = true)]
async fn a_torn_record_never_revives() {
    let (device, disk, tasks) = hasty_disk(2).await;
    disk.write_wait(incoming(1, 0, true, &[(1, 7)])).await;
    let home = disk.with(|core| core.geometry.data_start) + 101;
    drop((disk, tasks));
    let data = device.peek(home);
    for found in [vec![0; BLOCK_SIZE].into(), data] {
        device.poke(home, found);
        let (disk, _tasks) = open(&device).await;
        assert_eq!(contents(&disk, 2).await[&1], 0);
    }
}

/// One batch writes a block and frees it. The next one reuses the block, and the power fails before
/// its record.
#[tokio::test(start_paused = true)]
async fn a_reused_block_tears_no_record() {
    let (device, disk, tasks) = hasty_disk(3).await;
    for group in [
        incoming(1, 0, true, &[(1, 7), (2, 8)]),
        incoming(2, 0, false, &[(1, 0)]),
    ] {
        assert!(disk.write(group, Box::new(|_| {})).is_ok());
    }

    assert!(disk.barrier().await);
    device.poke(
        disk.with(|core| core.geometry.data_start) + 101,
        vec![0; BLOCK_SIZE].into(),
    );
    drop((disk, tasks));
    assert_eq!(contents(&open(&device).await.0, 3).await[&2], 8);
}

#[tokio::test(start_paused = true)]
async fn only_streams_read_tags_ahead() {
    let device = new_disk(5).await;
    let tasks = Tasks::default();
    let patient = PatientDevice::new(Arc::new(device.clone()), Duration::from_secs(30));
    let disk = Disk::open(patient, Expected::default(), 4096, Box::new(|_| {}), &tasks)
        .await
        .unwrap();
    for (first, is_ahead) in [(640, false), (704, true)] {
        device.reset_counts();
        disk.read(&Vec::from_iter(first..first + 64)).await.unwrap();
        assert_eq!(device.counts().bytes_read > BLOCK_SIZE as u64, is_ahead);
    }
}

/// Writes batches one after the other, each with its own flush.
async fn written(device: &SimDisk, groups: u64) {
    let (disk, _tasks) = open(device).await;
    for wseq in 1..=groups {
        assert_eq!(
            disk.write_wait(incoming(wseq, wseq - 1, false, &[(wseq as u32, wseq)]))
                .await,
            Outcome::Written
        );
    }
    device.process_died();
}

#[tokio::test(start_paused = true)]
async fn a_damaged_log_loses_only_damaged_records() {
    let device = new_disk(5).await;
    written(&device, 6).await;

    // Each record has two blocks. Damage first the payload of the last record, then its head.
    let log = 8;
    for torn in [11, 10] {
        let copy = device.fork();
        copy.flip_bit(log + torn, 9);
        let (disk, _tasks) = open(&copy).await;
        let found = contents(&disk, 8).await;
        assert_eq!((found[&5], found[&6]), (5, 0));

        // New records overwrite the torn one, and its remains must not come back.
        assert_eq!(
            disk.write_wait(incoming(7, 5, false, &[(7, 7)])).await,
            Outcome::Written
        );

        copy.process_died();
        let (disk, _tasks) = open(&copy).await;
        let found = contents(&disk, 8).await;
        assert_eq!((found[&5], found[&6], found[&7]), (5, 0, 7));
    }

    // Damage before the end of the log costs the contents that it hits, or one record.
    for bad in [2, 3, 6, 9] {
        let copy = device.fork();
        copy.flip_bit(log + bad, 9);
        for life in 0..2 {
            let (disk, _tasks) = open(&copy).await;
            assert_eq!(
                disk.with(|c| c.label().epoch),
                Epoch(1),
                "the label forces a comparison with other copies"
            );

            for block in 1..=6u32 {
                let got = disk
                    .read(&[u64::from(100 + block)])
                    .await
                    .unwrap()
                    .remove(0);
                let expected = if u64::from(block) == bad / 2 + 1 {
                    (bad % 2 == 0).then_some(0)
                } else {
                    Some(u64::from(block))
                };
                let value = match got {
                    Got::Block(_, data) => Some(data.map_or(0, |d| value(&d))),
                    Got::Damaged(_) => None,
                };
                assert_eq!(
                    value, expected,
                    "block {block} after damage to block {bad} of the log"
                );
            }

            disk.with(|c| c.check_invariants());
            // The disk keeps working after the damage, even after a checkpoint.
            assert_eq!(
                disk.write_wait(incoming(7 + life, 5, false, &[(7, 7 + life)]))
                    .await,
                Outcome::Written
            );

            disk.checkpoint_once().await.unwrap();
            disk.with(|c| c.check_invariants());
            copy.process_died();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replay_ignores_leftover_records() {
    // One batch has two records. The first gets damaged, and the second stays intact. Then a new
    // record of the same length takes the place of the first.
    let device = new_disk(6).await;
    {
        let (disk, _tasks) = open(&device).await;
        for wseq in 1..=2 {
            assert!(
                disk.write(
                    incoming(wseq, 0, false, &[(wseq as u32, wseq)]),
                    Box::new(|_| {})
                )
                .is_ok()
            );
        }
        assert!(disk.barrier().await);
        device.process_died();
    }

    device.flip_bit(8, 100);
    let (disk, _tasks) = open(&device).await;
    assert_eq!(contents(&disk, 4).await[&2], 0);
    assert_eq!(
        disk.write_wait(incoming(3, 0, false, &[(3, 3)])).await,
        Outcome::Written
    );

    device.process_died();
    let (disk, _tasks) = open(&device).await;
    let found = contents(&disk, 4).await;
    assert_eq!((found[&1], found[&2], found[&3]), (0, 0, 3));
}

#[tokio::test(start_paused = true)]
async fn old_contents_never_overwrite_new_ones() {
    let device = new_disk(9).await;
    let (disk, _tasks) = open(&device).await;

    // The blocks are far apart, so that each is a write of its own. The last writes wait for the
    // first.
    let blocks: Vec<u32> = (0..120).map(|i| i * 2).collect();
    let writes: Vec<_> = blocks.iter().map(|b| (*b, 5)).collect();
    assert_eq!(
        disk.write_wait(incoming(1, 0, false, &writes)).await,
        Outcome::Written
    );

    let homeward = {
        let disk = Arc::clone(&disk);
        tokio::spawn(async move { disk.checkpoint_once().await })
    };
    tokio::time::sleep(Duration::from_millis(1)).await;

    let last: Vec<u32> = blocks[60..].to_vec();
    let freed: Vec<_> = last.iter().map(|b| (*b, 0)).collect();
    assert_eq!(
        disk.write_wait(incoming(2, 1, false, &freed)).await,
        Outcome::Written
    );

    let again: Vec<_> = last.iter().map(|b| (*b, 6)).collect();
    assert_eq!(
        disk.write_wait(incoming(3, 2, true, &again)).await,
        Outcome::Written
    );
    assert!(!homeward.is_finished(), "the test came too late");

    homeward.await.unwrap().unwrap();
    disk.checkpoint_once().await.unwrap();
    let found = contents(&disk, 240).await;
    assert!(last.iter().all(|b| found[b] == 6));
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_checkpoint_keeps_the_bitmap() {
    let device = new_disk(9).await;
    let (disk, tasks) = open(&device).await;
    assert_eq!(
        disk.write_wait(incoming(1, 0, false, &[(1, 5)])).await,
        Outcome::Written
    );
    assert_eq!(
        disk.write_wait(incoming(2, 1, false, &[(1, 6)])).await,
        Outcome::Written
    );
    assert_eq!(
        disk.write_wait(incoming(3, 2, false, &[(2, 0)])).await,
        Outcome::Written
    );
    assert!(
        tokio::time::timeout(Duration::ZERO, disk.checkpoint_detached())
            .await
            .is_err()
    );
    assert!(disk.checkpoint_detached().await);

    drop(tasks);
    device.process_died();
    let (disk, _tasks) = open(&device).await;
    assert!(disk.with(|core| core.bitmap.get(101)));
}

#[tokio::test(start_paused = true)]
async fn a_label_never_runs_ahead() {
    // The power fails at every moment of a checkpoint, and only one area keeps its unflushed
    // writes.
    for (area, keep) in [
        ("labels", 0..8),
        ("the log", 8..8 + 4096),
        ("the rest", 8 + 4096..DISK),
    ] {
        for ms in 0..25 {
            let device = new_disk(10).await;
            let (disk, tasks) = open(&device).await;
            for wseq in 1..=12 {
                let writes: Vec<_> = (0..10)
                    .map(|i| ((wseq as u32 * 7 + i * 13) % 200, wseq * 100 + u64::from(i)))
                    .collect();
                assert_eq!(
                    disk.write_wait(incoming(wseq, wseq, false, &writes)).await,
                    Outcome::Written
                );
            }

            let before = contents(&disk, 200).await;
            let homeward = {
                let disk = Arc::clone(&disk);
                tokio::spawn(async move { disk.checkpoint_once().await })
            };
            tokio::time::sleep(Duration::from_millis(ms)).await;
            homeward.abort();
            drop((disk, tasks));
            device.crash_keeping(|_, block| keep.contains(&block));

            let (disk, _tasks) = open(&device).await;
            assert_eq!(
                contents(&disk, 200).await,
                before,
                "after {ms} ms, with {area} kept"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn labels_are_checked() {
    let check = |device: &SimDisk, expected| {
        let device = device.clone();
        async move { open_core(&patient(&device), expected, 64).await.map(|_| ()) }
    };
    let expected = |cluster, uuid| Expected {
        cluster: Some(cluster),
        uuid: Some(uuid),
    };
    let device = new_disk(7).await;
    assert!(check(&device, expected(CLUSTER, [1; 16])).await.is_ok());

    let other = check(&device, expected([8; 16], [1; 16])).await;
    assert!(matches!(other, Err(OpenError::OtherCluster { .. })));
    assert!(matches!(
        check(&device, expected(CLUSTER, [2; 16])).await,
        Err(OpenError::OtherDisk { .. })
    ));
    assert!(matches!(
        check(&SimDisk::new(DISK, 1), Expected::default()).await,
        Err(OpenError::NotPulsar)
    ));

    // The two copies of the label are written alternately. If the newer one is damaged, the older
    // one counts, and its log is still there.
    written(&device, 3).await;
    {
        let (disk, _tasks) = open(&device).await;
        disk.close().await;
        device.process_died();
    }

    device.flip_bit(0, 9999);
    let (disk, tasks) = open(&device).await;
    assert_eq!(contents(&disk, 4).await[&3], 3);
    drop((disk, tasks));

    // That start has repaired the first copy.
    device.flip_bit(0, 9999);
    device.flip_bit(1, 9999);
    assert!(matches!(
        check(&device, Expected::default()).await,
        Err(OpenError::LabelDamaged)
    ));
}

#[tokio::test(start_paused = true)]
async fn uncertain_groups_do_not_block_the_log() {
    let device = new_disk(8).await;
    let (disk, _tasks) = open(&device).await;
    // One group is never completed. The others are, and fill the log three times.
    assert_eq!(
        disk.write_wait(incoming(1, 0, false, &[(1, 1)])).await,
        Outcome::Written
    );

    for wseq in 2..200u64 {
        let writes: Vec<_> = (10..80).map(|i| (i, wseq)).collect();
        let mut group = incoming(wseq, 0, false, &writes);
        group.head.writer.node = NodeId(2);
        group.head.completed_upto = wseq - 1;
        let done = tokio::time::timeout(Duration::from_secs(60), disk.write_wait(group)).await;
        assert_eq!(done, Ok(Outcome::Written), "the log is stuck");
    }

    device.process_died();
    let core = open_core(&patient(&device), Expected::default(), 64)
        .await
        .unwrap();
    assert_eq!(
        core.uncertain_writers(M).len(),
        2,
        "the uncertain group is still known"
    );
}

#[tokio::test(start_paused = true)]
async fn certain_groups_stay_certain_after_a_replay() {
    let device = new_disk(9).await;
    let (disk, _tasks) = open(&device).await;
    disk.write_wait(incoming(1, 0, false, &[(1, 1)])).await;

    // The group becomes certain while its carry record is queued.
    let carried = disk.with(|c| c.carry(u64::MAX));
    assert_eq!(carried.len(), 1);
    disk.write_wait(Incoming::forget(M, None, Epoch(1))).await;
    for group in carried {
        disk.write_wait(group).await;
    }

    device.process_died();
    let core = open_core(&patient(&device), Expected::default(), 64)
        .await
        .unwrap();
    assert!(core.uncertain_writers(M).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_closing_disk_answers_accepted_requests() {
    let device = new_disk(12).await;
    let (disk, _tasks) = open(&device).await;
    device.freeze();
    let answered = Arc::new(Mutex::new(Vec::new()));
    let submit = |wseq: u64| {
        let answered = Arc::clone(&answered);
        let done = Box::new(move |outcome| answered.lock().push((wseq, outcome)));
        disk.write(incoming(wseq, 0, false, &[(wseq as u32, wseq)]), done)
            .is_ok()
    };

    assert!(submit(1));
    let closing = {
        let disk = Arc::clone(&disk);
        tokio::spawn(async move { disk.close().await })
    };
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert!(!submit(2), "accepted by a disk that is being closed");

    device.thaw();
    tokio::time::timeout(Duration::from_secs(60), closing)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(*answered.lock(), [(1, Outcome::Written)]);
}

#[tokio::test(start_paused = true)]
async fn recovery_keeps_resynced_blocks() {
    let (disk, _tasks) = open(&new_disk(41).await).await;
    disk.write_wait(incoming(9, 0, false, &[(1, 90)])).await;
    let mut again = incoming(5, 0, false, &[(1, 50)]);
    again.head.mode = WriteMode::Recover;
    again.epoch = Epoch(3);
    again.is_syncing = true;
    disk.write_wait(again).await;
    assert_eq!(contents(&disk, 2).await[&1], 90);
}

/// The copy got the version of epoch 1 while it was being synced, from a node that has died since.
#[tokio::test(start_paused = true)]
async fn resync_replaces_versions_of_older_epochs() {
    let (disk, _tasks) = open(&new_disk(42).await).await;
    let write = |wseq, value, epoch| {
        let mut write = incoming(wseq, 0, false, &[(1, value)]);
        write.head.mode = WriteMode::Copy;
        write.epoch = Epoch(epoch);
        write.is_syncing = true;
        write
    };
    disk.write_wait(write(9, 90, 1)).await;
    disk.write_wait(write(5, 50, 1)).await;
    assert_eq!(
        contents(&disk, 2).await[&1],
        90,
        "a version of this epoch may be newer than the source's"
    );
    disk.write_wait(write(5, 50, 2)).await;
    assert_eq!(contents(&disk, 2).await[&1], 50);
}

#[tokio::test(start_paused = true)]
async fn repeated_groups_keep_their_own_contents() {
    let device = new_disk(1).await;
    let (disk, tasks) = open(&device).await;
    for (wseq, value) in [(1, 10), (2, 20), (1, 10)] {
        assert_eq!(
            disk.write_wait(incoming(wseq, 0, false, &[(0, value)]))
                .await,
            Outcome::Written
        );
    }

    drop((disk, tasks));
    device.crash(1);
    let (disk, _tasks) = open(&device).await;
    let (groups, _) = disk.uncertain(M, None, usize::MAX).await.unwrap();
    let values: Vec<u64> = groups
        .iter()
        .flat_map(|(_, data)| data.iter().flatten().map(value))
        .collect();
    assert_eq!(values, [10, 20]);
    assert_eq!(contents(&disk, 1).await[&0], 20);
}

#[tokio::test(start_paused = true)]
async fn blocks_beyond_16_tib_survive_a_crash() {
    use crate::format::{Geometry, Label, read_label};
    let device = SimDisk::new(17 << 28, 1);
    // Formatting would write 800 MiB of zeros.
    let geometry = Geometry::for_disk(device.blocks()).unwrap();
    let small = read_label(&new_disk(1).await).await.unwrap();
    device.poke(1, Label { geometry, ..small }.encode());

    let (disk, tasks) = open(&device).await;
    let base = 1 << 32 | 100;
    disk.write_wait(Incoming {
        places: SlotPlaces::Contiguous(base),
        ..incoming(1, 0, false, &[(0, 7)])
    })
    .await;
    disk.checkpoint_once().await.unwrap();
    disk.write_wait(Incoming {
        places: SlotPlaces::Contiguous(base),
        ..incoming(2, 1, false, &[(1, 8)])
    })
    .await;
    drop((disk, tasks));
    device.crash(1);

    let (disk, _tasks) = open(&device).await;
    let found = disk
        .read(&[base, base + 1, 100, 101])
        .await
        .unwrap()
        .into_iter()
        .map(|got| match got {
            Got::Block(_, data) => data.as_ref().map(value),
            Got::Damaged(damage) => panic!("{damage:?}"),
        });
    assert_eq!(found.collect::<Vec<_>>(), [Some(7), Some(8), None, None]);
    assert_eq!(value(&device.peek(geometry.data_start + base)), 7);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_run_spares_newer_blocks() {
    let device = new_disk(1).await;
    let (disk, tasks) = open(&device).await;
    let mut runs = incoming(2, 1, false, &[(0, 0), (100, 0)]);
    for slot in &mut runs.head.slots {
        slot.len = 70;
    }

    disk.write_wait(incoming(1, 0, false, &[(69, 1), (70, 2), (169, 3)]))
        .await;
    disk.write_wait(runs.clone()).await;
    disk.write_wait(incoming(3, 1, false, &[(5, 4), (168, 5)]))
        .await;
    disk.write_wait(runs).await;

    let before = contents(&disk, 200).await;
    assert_eq!(
        before
            .clone()
            .into_iter()
            .filter(|(_, value)| *value != 0)
            .collect::<Vec<_>>(),
        [(5, 4), (70, 2), (168, 5)]
    );

    drop((disk, tasks));
    device.crash(1);
    assert_eq!(contents(&open(&device).await.0, 200).await, before);
}
