//! Devices shrink, hang and die. The simulator's mode `deaths` has all deaths in whole clusters.

use super::fronts::{CLUSTER, SSD, check_run, format_with_front, open, open_ssd, write_run};
use super::*;
use crate::format::halves::FrontId;
use crate::shell::disk::{Disk, Outcome};
use crate::shell::tasks::Tasks;
use crate::testing::Fault;
use cluster::Epoch;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn an_ssd_may_lose_only_unused_blocks() {
    let back = SimDisk::new(DISK, 1);
    let flash = SimDisk::new(SSD, 2);
    let ssd = open_ssd(&flash).await;
    format_with_front(&back, &ssd, 1).await;
    let (disk, _tasks) = open(&back, &ssd).await;
    let used = SSD - ssd.free_blocks().await.unwrap();

    flash.inject(Fault::CutOff(used));
    sleep(SECOND).await;
    assert_eq!(write_run(&disk, 1, 100).await, Outcome::Written);

    flash.inject(Fault::CutOff(used - 1));
    sleep(SECOND).await;
    assert!(disk.is_faulted());
    let why = ssd.require_working().unwrap_err().to_string();
    assert!(why.ends_with(&format!("needs {}", used * 4096)), "{why}");
}

#[tokio::test(start_paused = true)]
async fn the_watch_outlives_its_first_disk() {
    let flash = SimDisk::new(SSD, 1);
    let ssd = open_ssd(&flash).await;
    let backs = [1, 2].map(|seed| SimDisk::new(DISK, seed));
    format_with_front(&backs[0], &ssd, 1).await;
    format_with_front(&backs[1], &ssd, 2).await;
    let (busy, busy_tasks) = open(&backs[0], &ssd).await;
    let (idle, _idle_tasks) = open(&backs[1], &ssd).await;

    flash.freeze();
    let write = tokio::time::timeout(31 * SECOND, write_run(&busy, 1, 100));
    assert!(write.await.is_err());
    assert!(busy.condition().borrow().silent && idle.condition().borrow().silent);

    drop((busy, busy_tasks));
    sleep(SECOND).await;
    assert!(idle.condition().borrow().silent);
    flash.thaw();
    sleep(SECOND).await;
    assert!(!idle.condition().borrow().silent);
}

#[tokio::test(start_paused = true)]
async fn a_hung_target_ends_only_the_move() {
    // The SSD hangs at each moment of the move, until the move is quicker.
    for delay_ms in 0.. {
        let back = SimDisk::new(DISK, 1);
        format_disk(&back, CLUSTER, [1; 16]).await.unwrap();
        let flash = SimDisk::new(SSD, 2);
        let ssd = open_ssd(&flash).await;
        let (disk, _tasks) = open(&back, &ssd).await;

        let moving = disk.move_front(Some((Arc::clone(&ssd), FrontId(1))), &|_, _| {});
        let hanging = async {
            sleep(Duration::from_millis(delay_ms)).await;
            flash.freeze();
            tokio::time::timeout(32 * SECOND, write_run(&disk, 1, 100)).await
        };
        let (moved, written) = tokio::join!(within(40, moving), hanging);
        let Err(why) = moved else {
            // The watch has followed the front to its SSD.
            assert!(delay_ms > 5 && disk.condition().borrow().silent);
            return;
        };

        assert!(why.to_string().contains("does not respond"), "{why}");
        assert_eq!(written, Ok(Outcome::Written));
        assert!(disk.front().is_none() && !disk.condition().borrow().silent);
        check_run(&disk, 100).await;

        assert!(ssd.is_silent());
        flash.thaw();
        sleep(SECOND).await;
        assert!(!ssd.is_silent());
    }
}

#[tokio::test(start_paused = true)]
async fn a_hung_half_ends_the_move() {
    let back = SimDisk::new(DISK, 1);
    let flash = SimDisk::new(SSD, 2);
    let ssd = open_ssd(&flash).await;
    format_with_front(&back, &ssd, 1).await;
    let (disk, _tasks) = open(&back, &ssd).await;
    write_run(&disk, 1, 100).await;

    for half in [flash, back] {
        let hang = |_, _| half.freeze();
        assert!(within(32, disk.move_front(None, &hang)).await.is_err());
        half.thaw();
        sleep(SECOND).await;
    }

    disk.move_front(None, &|_, _| {}).await.unwrap();
    check_run(&disk, 100).await;
}

/// A disk with a front. It has a current copy of `M`, and another copy has just returned.
struct Source {
    back: SimDisk,
    flash: SimDisk,
    disk: Arc<Disk>,
    _tasks: Tasks,
}

impl Source {
    async fn new(copies: u32) -> Source {
        let back = SimDisk::new(DISK, 1);
        let flash = SimDisk::new(SSD, 2);
        let ssd = open_ssd(&flash).await;
        format_with_front(&back, &ssd, 1).await;
        let (disk, tasks) = open(&back, &ssd).await;
        assert!(disk.note_epoch(Epoch(1), 1).await);

        let mut config = test_config(3, copies, BLOCKS);
        let members = &mut config.mirrors.get_mut(&M).unwrap().members;
        members[1].state = MemberState::Syncing { since: Epoch(1) };
        disk.adopt(DiskId(1), &Arc::new(config));

        Source {
            back,
            flash,
            disk,
            _tasks: tasks,
        }
    }

    async fn serves(&self) -> bool {
        within(5, self.disk.can_be_source(M, Epoch(2))).await
    }
}

/// Two current copies can die together, so it does not matter how many there are.
#[tokio::test(start_paused = true)]
async fn a_source_needs_both_halves() {
    for copies in [2, 3] {
        let source = Source::new(copies).await;
        source.back.inject(Fault::Gone);
        assert!(!source.serves().await, "{copies} copies");

        let source = Source::new(copies).await;
        source.flash.inject(Fault::Gone);
        assert!(!source.serves().await, "{copies} copies");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unwritable_back_is_still_a_source() {
    let source = Source::new(2).await;
    source.back.inject(Fault::WriteError);
    assert!(source.serves().await);
}

#[tokio::test(start_paused = true)]
async fn a_full_source_answers_at_once() {
    let source = Source::new(2).await;
    // Only a whole disk waits for space after a flush; an SSD fails.
    source.disk.move_front(None, &|_, _| {}).await.unwrap();
    for _ in 0..1000 {
        source.back.inject(Fault::FlushNoSpace);
    }
    assert!(source.serves().await);
    assert!(source.disk.condition().borrow().no_space.is_some());
}
