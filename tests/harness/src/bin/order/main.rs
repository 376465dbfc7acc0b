//! Checks that two mounts keep one order of the writes to a file: `order DIR DIR`. The directories
//! must show the same tree. All descriptors read and write, so they can use the page cache.
//!
//! Three checks run at the same time, each on a file of its own:
//! - `counter`: a read finds each write that has returned, and each one that any read has found.
//! - `overlap`: of two writes to the same bytes across a page's border, one survives whole.
//! - `times`: `stat` shows the size and a later time after each write.
//!
//! The program prints `ready` when it has opened its files. It ends when its time is over, and its
//! standard input has ended.

mod beside;
mod checks;

use beside::Disturbance;
use clap::Parser;
use harness::cluster::clock;
use harness::{ENDS, FOUND, sys};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::{scope, sleep};
use std::time::Duration;

const FILE_BYTES: usize = 64 << 10;
const NAMES: [&str; 3] = ["counter", "overlap", "times"];
/// The pause before a call is repeated that a failure has refused.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(60);

/// Checks the order of writes between two mounts.
#[derive(Parser)]
#[command(after_help = ENDS)]
struct Args {
    /// The directory of the busiest writer.
    near: PathBuf,
    /// The same directory on another mount.
    far: PathBuf,
    /// The least duration.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// What else happens to the counter's file.
    #[arg(long, value_delimiter = ',')]
    beside: Vec<Disturbance>,
    /// A node may fail. Each write is then synced, and each error opens the file again. A reader
    /// may glimpse a write that the failure delays or undoes.
    #[arg(long)]
    failures: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Near,
    Far,
}

/// The results of one check.
#[derive(Default)]
struct Tally {
    looks: AtomicU64,
    wrong: AtomicU64,
}

impl Tally {
    fn count(&self, is_right: bool, explain: impl FnOnce() -> String) {
        self.looks.fetch_add(1, SeqCst);
        if !is_right && self.wrong.fetch_add(1, SeqCst) < 3 {
            println!("{}", explain());
        }
    }
}

/// What all threads share.
struct Run {
    args: Args,
    is_over: AtomicBool,
    errors: AtomicU64,
    /// The counter's last value whose write has returned, and the highest one that was read.
    returned: AtomicU64,
    seen: AtomicU64,
    stale: Tally,
    back: Tally,
    mixed: Tally,
    times: Tally,
}

impl Run {
    fn path(&self, side: Side, name: &str) -> PathBuf {
        match side {
            Side::Near => self.args.near.join(name),
            Side::Far => self.args.far.join(name),
        }
    }

    fn goes_on(&self) -> bool {
        !self.is_over.load(SeqCst)
    }

    fn open(&self, side: Side, name: &str) -> io::Result<File> {
        sys::open(&self.path(side, name), true, 0)
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        if self.args.failures {
            file.sync_all()?;
        }
        Ok(())
    }

    /// Runs a job to the end. After an error it begins again.
    fn persist(&self, mut job: impl FnMut() -> io::Result<()>) {
        while self.goes_on() {
            if let Err(error) = job() {
                if self.errors.fetch_add(1, SeqCst) == 0 {
                    println!("the first error: {error}");
                }
                sleep(RETRY_PAUSE);
            }
        }
    }

    /// The counter must have got over all failures.
    fn await_write(&self) {
        let before = self.returned.load(SeqCst);
        let begun = clock();
        while self.returned.load(SeqCst) == before && clock() - begun < RECOVERY_TIME_MAX {
            sleep(RETRY_PAUSE);
        }
        let has_written = self.returned.load(SeqCst) > before;
        self.stale
            .count(has_written, || "the counter has stopped".into());
    }

    /// Returns whether all was right.
    fn report(&self) -> bool {
        let errors = self.errors.load(SeqCst);
        let mut is_right = errors == 0 || self.args.failures;
        for (tally, what) in [
            (&self.stale, "reads miss a write that had returned"),
            (&self.back, "reads miss what another read had seen"),
            (&self.mixed, "pairs of writes are mixed"),
            (&self.times, "results of stat are old"),
        ] {
            let (wrong, looks) = (tally.wrong.load(SeqCst), tally.looks.load(SeqCst));
            println!("{wrong} of {looks} {what}");
            is_right &= wrong == 0 && looks > 0;
        }
        println!("{} writes, {errors} errors", self.returned.load(SeqCst));
        is_right
    }
}

/// Random numbers that need not be good.
struct Dice(u64);

impl Dice {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (self.0 >> 33) % end
    }

    fn pause(&mut self, most_us: u64) {
        sleep(Duration::from_micros(self.below(most_us)));
    }

    fn pause_at_times(&mut self, most_us: u64) {
        if self.below(4) == 0 {
            self.pause(most_us);
        }
    }
}

fn main() -> io::Result<ExitCode> {
    let run = &Run {
        args: Args::parse(),
        is_over: AtomicBool::new(false),
        errors: AtomicU64::new(0),
        returned: AtomicU64::new(0),
        seen: AtomicU64::new(0),
        stale: Tally::default(),
        back: Tally::default(),
        mixed: Tally::default(),
        times: Tally::default(),
    };

    // The first writer of a file decides how the others of its mount write.
    let mut first = Vec::new();
    for name in NAMES {
        fs::write(run.path(Side::Near, name), [0; FILE_BYTES])?;
        File::open(run.path(Side::Near, name))?.sync_all()?;
    }
    sleep(RETRY_PAUSE);
    for name in NAMES.into_iter().filter(|_| !run.args.failures) {
        first.extend([run.open(Side::Near, name)?, run.open(Side::Far, name)?]);
    }
    println!("ready");

    scope(|scope| {
        scope.spawn(|| checks::count(run));
        for (seed, side) in [(1, Side::Near), (2, Side::Near), (3, Side::Far)] {
            scope.spawn(move || checks::read_counter(run, side, Dice(seed)));
        }
        scope.spawn(|| checks::write_beside_counter(run));
        scope.spawn(|| checks::overlap(run));
        scope.spawn(|| checks::compare_times(run));
        scope.spawn(|| checks::watch_times(run));
        for disturbance in &run.args.beside {
            scope.spawn(|| run.persist(|| disturbance.repeat(run)));
        }

        sleep(Duration::from_secs(run.args.seconds));
        let ended = io::copy(&mut io::stdin(), &mut io::sink());
        run.await_write();
        run.is_over.store(true, SeqCst);
        ended
    })?;

    Ok(if run.report() {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(FOUND)
    })
}
