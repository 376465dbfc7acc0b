//! Runs several readers on each node beside a log that changes its size. Nobody writes a zero, so
//! no read may return one.
//!
//! Excludes: a reader that is preempted between finding its page and reading the size. The kernel
//! then shows it zeros, and sends no request. So all threads pause between their calls, which makes
//! that rare, and one preempted read does not count.

use harness::cluster::clock;
use nix::sys::resource::{UsageWho, getrusage};
use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread::{scope, sleep};
use std::time::Duration;

const READ_PAUSE: Duration = Duration::from_millis(1);
const WRITE_PAUSE: Duration = Duration::from_millis(2);
const READ_BYTES: usize = 1 << 20;
/// A line of the growing log. Most of them begin and end inside a page.
const LINE: [u8; 72] = [b'x'; 72];
/// The contents of the truncated log: several pages, and a part of one.
const BURST: &[u8] = &[b'x'; 20_000];
/// So many preempted reads of one log may show zeros.
const EXCUSED_MAX: u32 = 1;

/// What happens to a log. The first node writes it.
#[derive(Clone, Copy)]
pub(crate) enum Log {
    Growing,
    /// The nodes take turns to empty it.
    Truncated,
}

/// The numbers of reads.
#[derive(Default)]
pub(crate) struct Reads {
    all: u32,
    with_zeros: u32,
    /// Those with zeros whose thread was preempted.
    preempted: u32,
}

impl Reads {
    pub(crate) fn are_wrong(&self) -> bool {
        self.with_zeros > self.preempted.min(EXCUSED_MAX)
    }
}

impl fmt::Display for Reads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} reads, {} with zeros, of which {} were preempted",
            self.all, self.with_zeros, self.preempted
        )
    }
}

impl Log {
    /// Changes a new log for some time. Two threads read it through each of its paths, and one of
    /// them keeps its descriptor.
    pub(crate) fn follow(self, paths: &[PathBuf], time: Duration) -> io::Result<Reads> {
        let changers = match self {
            Log::Growing => &paths[..1],
            Log::Truncated => paths,
        };
        let open = |path| File::options().append(true).create(true).open(path);
        let writers: Vec<File> = changers.iter().map(open).collect::<io::Result<_>>()?;
        let end = clock() + time;

        scope(|scope| {
            let mut readers = Vec::new();
            for path in paths {
                for reopens in [false, true] {
                    readers.push(scope.spawn(move || read_until(end, path, reopens)));
                }
            }
            self.change_until(end, &writers)?;

            let mut sum = Reads::default();
            for reader in readers {
                let reads = reader.join().expect("a reader panicked")?;
                sum.all += reads.all;
                sum.with_zeros += reads.with_zeros;
                sum.preempted += reads.preempted;
            }
            Ok(sum)
        })
    }

    fn change_until(self, end: Duration, writers: &[File]) -> io::Result<()> {
        let mut first = &writers[0];
        for writer in writers.iter().cycle().take_while(|_| clock() < end) {
            match self {
                Log::Growing => {
                    first.write_all(&LINE)?;
                    sleep(WRITE_PAUSE);
                }
                Log::Truncated => {
                    first.write_all(BURST)?;
                    sleep(WRITE_PAUSE);
                    writer.set_len(0)?;
                }
            }
        }
        Ok(())
    }
}

fn preemptions() -> io::Result<i64> {
    Ok(getrusage(UsageWho::RUSAGE_THREAD)?.involuntary_context_switches())
}

fn read_until(end: Duration, path: &Path, reopens: bool) -> io::Result<Reads> {
    let mut reads = Reads::default();
    let mut buffer = vec![0; READ_BYTES];
    let mut log = File::open(path)?;
    while clock() < end {
        if reopens {
            drop(log);
            log = File::open(path)?;
        }

        let before = preemptions()?;
        let length = log.read_at(&mut buffer, 0)?;
        let was_preempted = preemptions()? > before;
        reads.all += 1;
        if buffer[..length].contains(&0) {
            reads.with_zeros += 1;
            reads.preempted += u32::from(was_preempted);
        }
        sleep(READ_PAUSE);
    }
    Ok(reads)
}
