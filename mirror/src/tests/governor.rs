//! Tests of the governor, with chores and programs that call a disk directly.

use super::*;
use crate::server::governor::{Access, Chore, Core};
use crate::shell::governor::Governor;
use crate::shell::tasks::parallel;
use cluster::BoxFuture;
use cluster::config::Priority;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

const RUN: Duration = Duration::from_secs(120);
const READ: Duration = Duration::from_millis(8);
/// A turn has sixteen such calls.
const CALL: Duration = Duration::from_millis(5);

struct Bench {
    governor: Arc<Governor>,
    /// The number of calls that the disk serves at once.
    heads: Semaphore,
    read: Duration,
    delays: Mutex<Vec<Duration>>,
}

impl Bench {
    fn new(heads: usize, read: Duration) -> Bench {
        Bench {
            governor: Governor::new(),
            heads: Semaphore::new(heads),
            read,
            delays: Mutex::default(),
        }
    }

    async fn call(&self, time: Duration) {
        let _head = self.heads.acquire().await;
        sleep(time).await;
    }

    /// Returns the share of the time that the chore gets.
    async fn chore(&self, chore: Chore) -> f64 {
        let began = Instant::now();
        let mut worked = Duration::ZERO;
        while began.elapsed() < RUN {
            let _turn = self.governor.turn(chore).await;
            for _ in 0..16 {
                self.call(CALL).await;
                worked += CALL;
            }
        }
        worked.div_duration_f64(began.elapsed())
    }

    async fn program(&self, pause: Duration) {
        loop {
            let began = Instant::now();
            let service = self.governor.begin_read().await;
            self.call(self.read).await;
            drop(service);
            self.delays.lock().push(began.elapsed());
            sleep(pause).await;
        }
    }

    async fn beside_programs(&self, chore: Chore, programs: usize, pause_ms: u64) -> f64 {
        let mut all: Vec<BoxFuture<'_, ()>> = Vec::new();
        for _ in 0..programs {
            all.push(Box::pin(self.program(Duration::from_millis(pause_ms))));
        }
        tokio::join!(self.chore(chore), timeout(RUN, parallel(programs, all))).0
    }
}

pub(super) fn median(delays: &mut [Duration]) -> Duration {
    delays.sort_unstable();
    delays[delays.len() / 2]
}

#[tokio::test(start_paused = true)]
async fn an_idle_disk_never_rests() {
    assert_eq!(Bench::new(1, READ).chore(Chore::Scrub).await, 1.0);
}

#[tokio::test(start_paused = true)]
async fn chores_keep_their_floors_under_any_load() {
    for (chore, floor) in [(Chore::Rebuild, 1.0 / 3.0), (Chore::Scrub, 0.1)] {
        for (programs, pause_ms) in [(1, 0), (1, 50), (1, 300), (4, 0), (32, 0)] {
            let bench = Bench::new(1, READ);
            let share = bench.beside_programs(chore, programs, pause_ms).await;
            let median = median(&mut bench.delays.lock());
            let seen = format!("{chore:?}, {programs} every {pause_ms} ms: {share}, {median:?}");
            assert!(share >= floor, "{seen}");
            assert!(median <= 2 * READ * programs as u32, "{seen}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_chore_that_nobody_feels_speeds_up() {
    let flash = Bench::new(8, Duration::from_millis(1));
    let share = flash.beside_programs(Chore::Scrub, 1, 5).await;
    assert!(share > 0.8, "{share}");
}

#[tokio::test(start_paused = true)]
async fn the_priority_favours_either_side() {
    for (priority, shares) in [
        (Priority::Programs, 0.1..0.15),
        (Priority::Background, 0.75..0.9),
    ] {
        let bench = Bench::new(1, READ);
        bench.governor.set_priority(priority);
        let share = bench.beside_programs(Chore::Rebuild, 1, 0).await;
        assert!(shares.contains(&share), "{priority:?}: {share}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_copy_outranks_other_chores() {
    let bench = Bench::new(1, READ);
    let (rescue, rebuild) = tokio::join!(bench.chore(Chore::Rescue), bench.chore(Chore::Rebuild));
    assert!(rescue > 0.85 && rebuild > 0.1, "{rescue}, {rebuild}");
}

#[tokio::test(start_paused = true)]
async fn a_hung_turn_stops_nobody() {
    let bench = Bench::new(1, READ);
    bench.beside_programs(Chore::Rebuild, 1, 0).await;
    bench.delays.lock().clear();

    let _hung = bench.governor.turn(Chore::Rebuild).await;
    within(200, bench.beside_programs(Chore::Rebuild, 1, 0)).await;
    assert!(bench.delays.lock().len() > 400);
}

fn at(ms: u64) -> cluster::Instant {
    cluster::Instant(0) + Duration::from_millis(ms)
}

fn serve_read(core: &mut Core, from_ms: u64, to_ms: u64) {
    let ticket = core.begin_request(at(from_ms), at(from_ms), Access::Read);
    core.end_request(at(to_ms), ticket);
}

/// Runs a turn of 100 ms after a program's read, and returns the length of the next rest.
fn rest_after_turn(core: &mut Core, from_ms: u64, meanwhile: fn(&mut Core)) -> Duration {
    serve_read(core, from_ms - 8, from_ms);
    core.begin_turn(at(from_ms), Chore::Rebuild, Access::Read)
        .unwrap();
    meanwhile(core);

    let end = at(from_ms + 100);
    core.end_turn(end, Chore::Rebuild, Access::Read);
    core.begin_turn(end, Chore::Rebuild, Access::Read)
        .unwrap_err()
}

#[test]
fn reads_within_a_burst_shorten_the_rest() {
    let whole = rest_after_turn(&mut Core::default(), 10, |_| {});
    let shared = rest_after_turn(&mut Core::default(), 10, |core| serve_read(core, 50, 70));
    assert!(shared + 2 * READ < whole, "{shared:?}, {whole:?}");
}

#[test]
fn a_late_chore_keeps_its_time() {
    let mut core = Core::default();
    let first = rest_after_turn(&mut core, 10, |_| {});
    let late_ms = 110 + first.as_millis() as u64 + 40;
    let second = rest_after_turn(&mut core, late_ms, |_| {});
    assert!(
        second + Duration::from_millis(35) < first,
        "{second:?}, {first:?}"
    );
}

#[test]
fn reads_interrupt_only_old_bursts() {
    let mut core = Core::default();
    serve_read(&mut core, 0, 8);
    core.begin_turn(at(10), Chore::Rebuild, Access::Read)
        .unwrap();
    assert_eq!(core.hold_read(at(110)), Duration::from_millis(900));
    assert_eq!(core.hold_read(at(1010)), Duration::from_millis(266));
}
