//! The jobs that call the file system directly.

use crate::{Effort, Place};
use cluster::prng::Prng;
use harness::cluster::clock;
use harness::trees::{SourceTree, WideTree, outwait_lifetimes};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

pub(crate) type Jobs = fn(&Work) -> io::Result<Vec<Figure>>;

/// Jobs that need the same preparation.
pub(crate) struct Suite {
    pub(crate) name: &'static str,
    pub(crate) run: Jobs,
    /// Jobs that return to the files of `run` after the pause.
    pub(crate) later: Option<Jobs>,
    /// Whether `--everyday` selects the suite.
    pub(crate) is_everyday: bool,
}

impl Suite {
    pub(crate) const fn new(name: &'static str, run: Jobs) -> Suite {
        Suite { name, run, later: None, is_everyday: false }
    }

    pub(crate) const fn everyday(self) -> Suite {
        Suite { is_everyday: true, ..self }
    }

    pub(crate) const fn after_pause(self, later: Jobs) -> Suite {
        Suite { later: Some(later), ..self }
    }
}

/// One measured figure.
pub(crate) struct Figure {
    pub(crate) job: &'static str,
    pub(crate) value: f64,
    pub(crate) unit: Unit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    MegabytesPerSecond,
    PerSecond,
    Seconds,
    Milliseconds,
}

pub(crate) const SUITES: &[Suite] = &[
    Suite::new("large file", large_file),
    Suite::new("blocks", blocks),
    Suite::new("log", log),
    Suite::new("sparse file", sparse_file),
    Suite::new("names", names).everyday(),
    Suite::new("names of directories", directories),
    Suite::new("small files", small_files).everyday(),
    Suite::new("small files with fsync", durable_files),
    Suite::new("wide tree", wide_tree).everyday().after_pause(wide_tree_after_pause),
];

const BLOCK: usize = 4096;
const PIECE: usize = 1 << 20;

/// A work directory, which the job removes afterwards.
pub(crate) struct Work<'a> {
    pub(crate) dir: PathBuf,
    /// The same directory on another node.
    pub(crate) other: Option<PathBuf>,
    pub(crate) effort: Effort,
    pub(crate) tree: &'a SourceTree,
}

impl<'a> Work<'a> {
    pub(crate) fn new(place: &Place, effort: Effort, tree: &'a SourceTree) -> Result<Work<'a>, String> {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let name = format!("bench-{}-{}", std::process::id(), MADE.fetch_add(1, Ordering::Relaxed));
        let dir = place.dir.join(&name);
        fs::create_dir(&dir).map_err(|e| format!("cannot create {}: {e}", dir.display()))?;
        Ok(Work { dir, other: place.other.as_ref().map(|other| other.join(name)), effort, tree })
    }

    /// Repeats a step until the time is up. Returns the steps per second.
    pub(crate) fn rate(&self, most: u64, mut step: impl FnMut(u64) -> io::Result<()>) -> io::Result<f64> {
        let begun = clock();
        let mut done = 0;
        while done < most && (done % 16 != 0 || clock().saturating_sub(begun) < self.effort.time) {
            step(done)?;
            done += 1;
        }
        Ok(done as f64 / seconds_since(begun))
    }

    /// Reads a new file on the other node if there is one, because the writer's daemon may have cached it. Returns the MB per second.
    fn read_cold(&self, name: &str, piece: &[u8]) -> io::Result<Option<f64>> {
        if let Err(e) = drop_caches() {
            eprintln!("no cold read, because the caches cannot be emptied: {e}");
            return Ok(None);
        }
        read_in_order(&self.other.as_ref().unwrap_or(&self.dir).join(name), piece).map(Some)
    }
}

impl Drop for Work<'_> {
    fn drop(&mut self) {
        if let Err(e) = fs::remove_dir_all(&self.dir) {
            eprintln!("cannot remove {}: {e}", self.dir.display());
        }
        // This job's dirty data must not slow the next job.
        nix::unistd::sync();
    }
}

pub(crate) fn seconds_since(begun: Duration) -> f64 {
    clock().saturating_sub(begun).as_secs_f64().max(1e-6)
}

/// Drops the kernel's caches, which needs root.
pub(crate) fn drop_caches() -> io::Result<()> {
    nix::unistd::sync();
    fs::write("/proc/sys/vm/drop_caches", "3")
}

pub(crate) fn random(length: usize, seed: u64) -> Vec<u8> {
    let mut prng = Prng::new(seed);
    (0..length / 8).flat_map(|_| prng.next_u64().to_le_bytes()).collect()
}

fn large_file(work: &Work) -> io::Result<Vec<Figure>> {
    let path = work.dir.join("large");
    let piece = random(PIECE, 1);
    let pieces = work.effort.bytes / PIECE as u64;
    let rate = |begun| (pieces * PIECE as u64) as f64 / 1e6 / seconds_since(begun);
    let unit = Unit::MegabytesPerSecond;
    let mut figures = Vec::new();

    let begun = clock();
    let mut file = File::create(&path)?;
    (0..pieces).try_for_each(|_| file.write_all(&piece))?;
    file.sync_all()?;
    figures.push(Figure { job: "write 1 MiB blocks, then fsync", value: rate(begun), unit });

    if let Some(value) = work.read_cold("large", &piece)? {
        figures.push(Figure { job: "read 1 MiB blocks from the disks", value, unit });
    }
    read_in_order(&path, &piece)?;
    figures.push(Figure { job: "read 1 MiB blocks again", value: read_in_order(&path, &piece)?, unit });
    Ok(figures)
}

/// Reads a file that repeats `piece`, and returns the MB per second.
fn read_in_order(path: &Path, piece: &[u8]) -> io::Result<f64> {
    let (mut buffer, mut file) = (vec![0; PIECE], File::open(path)?);
    let (length, begun) = (file.metadata()?.len(), clock());
    (0..length / PIECE as u64).try_for_each(|_| file.read_exact(&mut buffer))?;
    if buffer != piece {
        return Err(io::Error::other("the file has wrong contents"));
    }
    Ok(length as f64 / 1e6 / seconds_since(begun))
}

/// Fills a file in random order, as a download does, and then reads it in order.
fn sparse_file(work: &Work) -> io::Result<Vec<Figure>> {
    let (piece, mut prng) = (random(PIECE, 1), Prng::new(1));
    let length = (work.effort.bytes / 4).next_multiple_of(PIECE as u64);
    let mut places: Vec<u64> = (0..length).step_by(BLOCK).collect();
    places.sort_by_cached_key(|_| prng.next_u64());
    let file = File::create(work.dir.join("sparse"))?;
    file.set_len(length)?;
    let begun = clock();
    places.iter().try_for_each(|at| file.write_all_at(&piece[*at as usize % PIECE..][..BLOCK], *at))?;
    file.sync_all()?;
    let fill =
        Figure { job: "fill a sparse file at random", value: places.len() as f64 / seconds_since(begun), unit: Unit::PerSecond };
    let read = |value| Figure { job: "read that file in order", value, unit: Unit::MegabytesPerSecond };
    Ok([fill].into_iter().chain(work.read_cold("sparse", &piece)?.map(read)).collect())
}

fn log(work: &Work) -> io::Result<Vec<Figure>> {
    let (mut file, block) = (File::create(work.dir.join("log"))?, random(BLOCK, 5));
    file.write_all(&random(4 * PIECE, 5))?;
    file.sync_all()?;
    let value = work.rate(u64::MAX, |_| file.write_all(&block).and_then(|()| file.sync_all()))?;
    Ok(vec![Figure { job: "append 4 KiB + fsync", value, unit: Unit::PerSecond }])
}

/// Runs `step` in several threads, each with a file of its own. Returns the sum of their rates.
fn threads(
    work: &Work,
    count: u64,
    open: &OpenOptions,
    step: impl Fn(&File, &mut Prng) -> io::Result<()> + Sync,
) -> io::Result<f64> {
    let step = &step;
    std::thread::scope(|scope| {
        let running: Vec<_> = (0..count)
            .map(|thread| {
                scope.spawn(move || {
                    let file = open.open(work.dir.join(format!("blocks{thread}")))?;
                    let mut prng = Prng::new(thread);
                    work.rate(u64::MAX, |_| step(&file, &mut prng))
                })
            })
            .collect();
        running.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err(io::Error::other("a thread panicked")))).sum()
    })
}

fn blocks(work: &Work) -> io::Result<Vec<Figure>> {
    let length = (work.effort.bytes / 4).next_multiple_of(PIECE as u64);
    for thread in 0..4 {
        let mut file = File::create(work.dir.join(format!("blocks{thread}")))?;
        let piece = random(PIECE, thread);
        (0..length / PIECE as u64).try_for_each(|_| file.write_all(&piece))?;
        file.sync_all()?;
    }
    let block = random(BLOCK, 9);
    let place = |prng: &mut Prng| prng.below(length / BLOCK as u64) * BLOCK as u64;
    let read = |file: &File, prng: &mut Prng| file.read_exact_at(&mut [0; BLOCK], place(prng));
    let write = |file: &File, prng: &mut Prng| file.write_all_at(&block, place(prng));
    let durable = |file: &File, prng: &mut Prng| write(file, prng).and_then(|()| file.sync_data());
    let mixed = |file: &File, prng: &mut Prng| if prng.below(10) < 7 { read(file, prng) } else { write(file, prng) };
    let unit = Unit::PerSecond;
    let (reads, writes) = (File::options().read(true).clone(), File::options().read(true).write(true).clone());
    Ok(vec![
        Figure { job: "write 4 KiB at random + fdatasync", value: threads(work, 1, &writes, durable)?, unit },
        Figure { job: "write 4 KiB at random + fdatasync, 4 threads", value: threads(work, 4, &writes, durable)?, unit },
        Figure { job: "read 4 KiB at random", value: threads(work, 1, &reads, read)?, unit },
        Figure { job: "read and write 4 KiB at random (70:30), 2 threads", value: threads(work, 2, &writes, mixed)?, unit },
        Figure { job: "write 4 KiB at random", value: threads(work, 1, &writes, write)?, unit },
    ])
}

/// Maximum number of files per job.
const FILES_MAX: u64 = 5000;

fn names(work: &Work) -> io::Result<Vec<Figure>> {
    let path = |name: &str, i: u64| work.dir.join(format!("{name}{i}"));
    let count = std::cell::Cell::new(0);
    let unit = Unit::PerSecond;
    let create = work.rate(FILES_MAX, |i| {
        count.set(i + 1);
        File::create_new(path("a", i)).map(drop)
    })?;
    let made = count.get();
    let stat = work.rate(made, |i| fs::metadata(path("a", i)).map(drop))?;
    let rename = work.rate(made, |i| fs::rename(path("a", i), path("b", i)))?;
    let unlink = work.rate(made, |i| match fs::remove_file(path("b", i)) {
        // The renames ran out of time before this one.
        Err(e) if e.kind() == io::ErrorKind::NotFound => fs::remove_file(path("a", i)),
        done => done,
    })?;
    Ok(vec![
        Figure { job: "create", value: create, unit },
        Figure { job: "stat", value: stat, unit },
        Figure { job: "rename", value: rename, unit },
        Figure { job: "unlink", value: unlink, unit },
    ])
}

fn directories(work: &Work) -> io::Result<Vec<Figure>> {
    let value = work.rate(FILES_MAX, |i| fs::create_dir(work.dir.join(format!("d{i}"))))?;
    Ok(vec![Figure { job: "mkdir", value, unit: Unit::PerSecond }])
}

fn small_files(work: &Work) -> io::Result<Vec<Figure>> {
    let block = random(BLOCK, 3);
    let path = |name: &str, i: u64| work.dir.join(format!("{name}{i}"));
    let count = std::cell::Cell::new(0);
    let unit = Unit::PerSecond;
    let create = work.rate(FILES_MAX, |i| {
        count.set(i + 1);
        File::create_new(path("a", i))?.write_all(&block)
    })?;
    let made = count.get();
    let read = |i| {
        count.set(i + 1);
        if fs::read(path("a", i))? == block { Ok(()) } else { Err(io::Error::other("a file has wrong contents")) }
    };
    let first = work.rate(made, read)?;
    // The first pass may have run out of time before the last files.
    let again = work.rate(count.get(), read)?;
    Ok(vec![
        Figure { job: "create a file of 4 KiB", value: create, unit },
        Figure { job: "open and read a file of 4 KiB", value: first, unit },
        Figure { job: "open and read a file of 4 KiB again", value: again, unit },
    ])
}

fn durable_files(work: &Work) -> io::Result<Vec<Figure>> {
    let block = random(BLOCK, 3);
    let dir = File::open(&work.dir)?;
    let value = work.rate(FILES_MAX, |i| {
        let mut file = File::create_new(work.dir.join(format!("s{i}")))?;
        file.write_all(&block)?;
        file.sync_all()?;
        dir.sync_all()
    })?;
    Ok(vec![Figure { job: "create a file of 4 KiB + fsync + fsync of its directory", value, unit: Unit::PerSecond }])
}

const WIDE_FILES: usize = 20_000;

fn stat_pass(job: &'static str, tree: &WideTree) -> io::Result<Figure> {
    let begun = clock();
    tree.stat()?;
    Ok(Figure { job, value: WIDE_FILES as f64 / seconds_since(begun), unit: Unit::PerSecond })
}

fn wide_tree(work: &Work) -> io::Result<Vec<Figure>> {
    let tree = WideTree::new(&work.dir, WIDE_FILES);
    tree.create()?;
    outwait_lifetimes();
    Ok(vec![stat_pass("stat 20,000 files", &tree)?, stat_pass("stat 20,000 files again at once", &tree)?])
}

fn wide_tree_after_pause(work: &Work) -> io::Result<Vec<Figure>> {
    Ok(vec![stat_pass("stat 20,000 files after the pause", &WideTree::new(&work.dir, WIDE_FILES))?])
}
