//! A load that verifies all acknowledged data while faults hit the nodes of a cluster (see the
//! program `rounds`).
//!
//! For the small files, three threads work on each mount:
//! - One writes small files. It makes each file durable, renames it into place, and makes the name
//!   durable.
//! - One reads the files that other nodes have just finished.
//! - One reads and writes *registers*: files with one growing number, which must never be smaller
//!   in a later read.
//!
//! The modules `bulk`, `logs` and `names` have the other kinds.
//!
//! The load measures the duration of each call. An error is a failure, unless a fault on the node
//! excuses it.

mod bulk;
mod logs;
mod names;
pub mod watch;

use crate::LATE;
use crate::cluster::clock;
use bulk::{Large, Pool};
use cluster::prng::Prng;
use names::{Counts, Trees};
use oracle::op::pattern;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{JoinHandle, ThreadId};
use std::time::Duration;

/// Number of file slots per node. A later file replaces an earlier one in the same slot.
const SLOTS: u64 = 2000;
/// The number of problems that are printed. Further ones are only counted.
const SHOWN_MAX: u64 = 40;

/// A kind of load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Kind {
    /// Small files and registers, with many `fsync`s.
    Small,
    /// Scattered overwrites of one large file on each node.
    Scatter,
    /// Files that fill the pool, and then go.
    Pool,
    /// Trees with ever new names, which one node builds and another removes.
    Trees,
    /// A counter and a log that all nodes change below a file lock.
    Locks,
    /// Logs that grow on one node, while another one follows them.
    Logs,
}

/// The pauses between the steps of each thread. The machine must have enough idle time to show
/// which calls are held up.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// After a step with one small file.
    pub small: Duration,
    /// After a step that writes many MiB.
    pub large: Duration,
}

/// A call into a mount.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    /// The number of the node, starting at 1.
    pub node: usize,
    /// The kind of call.
    pub what: &'static str,
    /// When the call began.
    pub begun: Duration,
    /// When the call ended, or the present time if it is still open.
    pub ended: Duration,
}

/// The longest time in which no call ended on one of the nodes. Only times that begin at most
/// `within` after `moment` count, and only their part after `moment`.
#[must_use]
pub fn standstill(calls: &[Call], moment: Duration, within: Duration) -> Duration {
    let nodes: BTreeSet<usize> = calls.iter().map(|call| call.node).collect();
    let of = |node: usize| {
        let mut ends: Vec<Duration> = calls
            .iter()
            .filter(|call| call.node == node)
            .map(|call| call.ended.max(moment))
            .collect();
        ends.push(moment);
        ends.sort_unstable();
        ends.windows(2)
            .filter(|pair| pair[0] <= moment + within)
            .map(|pair| pair[1] - pair[0])
            .max()
    };
    nodes.into_iter().filter_map(of).max().unwrap_or_default()
}

struct Node {
    mount: PathBuf,
    /// Errors of calls that began before this time are excused. In nanoseconds of the clock.
    excused: AtomicU64,
    /// Whether the node's threads pause, and no other thread uses its mount.
    is_away: AtomicBool,
    /// Numbers of the acknowledged files, by slot.
    files: Mutex<BTreeMap<u64, u64>>,
    /// The number of the newest acknowledged file.
    newest: AtomicU64,
    /// The acknowledged length of its log.
    log_bytes: AtomicU64,
    trees: Mutex<Trees>,
}

#[derive(Default)]
struct Register {
    /// A read that begins now must not return a smaller number.
    floor: AtomicU64,
    /// Held by the thread that writes.
    writing: Mutex<()>,
}

struct Shared {
    nodes: Vec<Node>,
    registers: Vec<Register>,
    large: Vec<Mutex<Large>>,
    pool: Mutex<Pool>,
    counts: Mutex<Counts>,
    pace: Pace,
    /// The beginning of each thread's last successful step, by the thread's name.
    alive: Mutex<BTreeMap<String, Duration>>,
    /// The next number for a register or a large write. All later numbers are greater.
    next: AtomicU64,
    end: AtomicBool,
    /// Whether all writers pause.
    rests: AtomicBool,
    calls: Mutex<Vec<Call>>,
    /// Number of calls that have succeeded.
    calls_made: AtomicU64,
    /// The call in which each thread is.
    open: Mutex<HashMap<ThreadId, Call>>,
    /// Number of acknowledged files and registers that were lost or had wrong contents.
    losses: AtomicU64,
    /// Number of errors without an excuse.
    failures: AtomicU64,
}

/// The running load.
pub struct Load {
    shared: Arc<Shared>,
    /// For each node, the newest of its files that another node has read back.
    checked: Mutex<Vec<u64>>,
    threads: Vec<JoinHandle<()>>,
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// The contents of a file, which identify it.
fn content(node: usize, number: u64) -> Vec<u8> {
    let mut bytes = number.to_le_bytes().to_vec();
    bytes.extend(pattern(
        (number * 16) as u32 + node as u32,
        0,
        (number * 7919 % 12_000) as usize,
    ));
    bytes
}

fn dir(mount: &Path, node: usize) -> PathBuf {
    mount.join(format!("load/n{node}"))
}

/// Whether an open file belongs to the mount that its path leads to now.
fn same_mount(file: &File, path: &Path) -> bool {
    let mount = |file: &File| {
        let facts =
            fs::read_to_string(format!("/proc/thread-self/fdinfo/{}", file.as_raw_fd())).ok()?;
        facts
            .lines()
            .find_map(|line| Some(line.strip_prefix("mnt_id:")?.trim().to_owned()))
    };
    File::open(path).is_ok_and(|now| mount(&now) == mount(file))
}

/// Gives this thread its own descriptors. Otherwise a program that another thread starts would
/// inherit the files of the load. On a frozen node, it would hang while it closes them.
///
/// # Panics
/// If the kernel refuses.
pub fn stay_apart() {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_FILES)
        .expect("a thread can have descriptors of its own");
}

impl Load {
    /// Starts the load on all mounts of a file system. `mib` is the size of each large file, and of
    /// all files in the pool.
    ///
    /// # Errors
    /// If its directories cannot be created.
    pub fn start(mounts: Vec<PathBuf>, kinds: &[Kind], mib: u64, pace: Pace) -> io::Result<Load> {
        let count = mounts.len();
        let first = mounts.first().cloned().unwrap_or_default();
        for node in 1..=count {
            fs::create_dir_all(dir(&first, node))?;
            let register = File::create(first.join(format!("load/register-{node}")))?;
            register.write_all_at(&[0; 8], 0)?;
            register.sync_all()?;
            logs::prepare(&first, node)?;
        }

        names::prepare(&first)?;
        File::open(first.join("load"))?.sync_all()?;
        File::open(&first)?.sync_all()?;
        let scattering = (1..)
            .zip(&mounts)
            .filter(|_| kinds.contains(&Kind::Scatter));
        let large = scattering
            .map(|(node, mount)| Large::create(mount, node, mib).map(Mutex::new))
            .collect::<io::Result<_>>()?;
        let node = |mount| Node {
            mount,
            excused: AtomicU64::new(0),
            is_away: AtomicBool::new(false),
            files: Mutex::default(),
            newest: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            trees: Mutex::default(),
        };
        let shared = Arc::new(Shared {
            nodes: mounts.into_iter().map(node).collect(),
            registers: (0..count).map(|_| Register::default()).collect(),
            large,
            pool: Mutex::default(),
            counts: Mutex::default(),
            pace,
            alive: Mutex::default(),
            next: AtomicU64::new(1),
            end: AtomicBool::new(false),
            rests: AtomicBool::new(false),
            calls: Mutex::default(),
            calls_made: AtomicU64::new(0),
            open: Mutex::default(),
            losses: AtomicU64::new(0),
            failures: AtomicU64::new(0),
        });

        let mut load = Load {
            shared,
            checked: Mutex::new(vec![0; count]),
            threads: Vec::new(),
        };
        for node in 1..=count {
            load.spawn_on(node, kinds);
        }
        if kinds.contains(&Kind::Pool) {
            load.spawn("the filler of the pool".into(), move |shared, name| {
                shared.repeat_writing(name, pace.large, |_| shared.breathe(mib));
            });
        }
        Ok(load)
    }

    /// Starts the threads of one node.
    fn spawn_on(&mut self, node: usize, kinds: &[Kind]) {
        let pace = self.shared.pace;
        if kinds.contains(&Kind::Small) {
            self.spawn(format!("the writer on n{node}"), move |shared, name| {
                shared.write_files(name, node)
            });
            self.spawn(format!("the reader on n{node}"), move |shared, name| {
                shared.read_files(name, node)
            });
            self.spawn(
                format!("the user of registers on n{node}"),
                move |shared, name| shared.use_registers(name, node),
            );
        }

        if kinds.contains(&Kind::Scatter) {
            self.spawn(format!("the overwriter on n{node}"), move |shared, name| {
                shared.overwrite(name, node)
            });
        }

        if kinds.contains(&Kind::Trees) {
            self.spawn(
                format!("the builder of trees on n{node}"),
                move |shared, name| {
                    shared.write_on(node, name, pace.small * 4, |number| {
                        shared.turn_trees(node, number)
                    });
                },
            );
        }

        if kinds.contains(&Kind::Locks) {
            self.spawn(format!("the counter on n{node}"), move |shared, name| {
                shared.write_on(node, name, pace.small * 2, |_| shared.count(node));
            });
        }

        if kinds.contains(&Kind::Logs) {
            self.spawn(format!("the logger on n{node}"), move |shared, name| {
                shared.write_on(node, name, pace.small * 2, |number| {
                    shared.append_record(node, number)
                });
            });
            self.spawn(format!("the follower on n{node}"), move |shared, name| {
                let mut follower = None;
                shared.repeat(name, pace.small, |_| shared.follow_log(node, &mut follower));
            });
        }
    }

    fn spawn(&mut self, name: String, work: impl FnOnce(&Shared, &str) + Send + 'static) {
        let shared = Arc::clone(&self.shared);
        shared.alive.lock().insert(name.clone(), Duration::ZERO);
        self.threads.push(std::thread::spawn(move || {
            stay_apart();
            work(&shared, &name);
        }));
    }

    /// From now on, errors on a node are excused.
    pub fn excuse(&self, node: usize) {
        self.shared.nodes[node - 1]
            .excused
            .store(u64::MAX, Ordering::SeqCst);
    }

    /// Lets the load do without a node, or use it again. The steps that have begun there end before
    /// the next `settle` does. The other nodes still verify the node's files.
    pub fn set_away(&self, node: usize, is_away: bool) {
        self.shared.nodes[node - 1]
            .is_away
            .store(is_away, Ordering::SeqCst);
    }

    /// Waits until every thread has succeeded with a step that began after this call. From then on,
    /// errors are not excused.
    ///
    /// # Errors
    /// If a thread does not succeed within `time`. Names the thread.
    pub fn settle(&self, time: Duration) -> Result<(), String> {
        let begun = clock();
        let late = || {
            self.shared
                .alive
                .lock()
                .iter()
                .find(|(_, alive)| **alive < begun)
                .map(|(name, _)| name.clone())
        };
        while let Some(name) = late() {
            if clock() > begun + time || self.shared.end.load(Ordering::SeqCst) {
                return Err(format!(
                    "{LATE}{name} makes no progress for {:.0?}",
                    clock() - begun
                ));
            }
            std::thread::sleep(Duration::from_millis(5));
        }

        for node in &self.shared.nodes {
            node.excused.fetch_min(nanos(clock()), Ordering::SeqCst);
        }
        Ok(())
    }

    /// Takes the calls that have ended since the last time.
    #[must_use]
    pub fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.shared.calls.lock())
    }

    /// The number of calls that have succeeded.
    #[must_use]
    pub fn calls_made(&self) -> u64 {
        self.shared.calls_made.load(Ordering::SeqCst)
    }

    /// The calls that have not ended yet.
    #[must_use]
    pub fn open_calls(&self) -> Vec<Call> {
        self.shared
            .open
            .lock()
            .values()
            .map(|call| Call {
                ended: clock(),
                ..*call
            })
            .collect()
    }

    /// Lets all threads end after their present steps. Further errors do not count.
    pub fn give_up(&self) {
        self.shared.end.store(true, Ordering::SeqCst);
    }

    /// Reads each file that was acknowledged since the last time, on one node each. Returns the
    /// number of files.
    pub fn check_new(&self) -> u64 {
        let nodes = self.shared.nodes.len();
        let mut checked = self.checked.lock();
        let files: Vec<(usize, u64)> = self
            .files()
            .into_iter()
            .filter(|(node, number)| *number > checked[node - 1])
            .collect();
        for (node, number) in &files {
            checked[node - 1] = checked[node - 1].max(*number);
        }

        self.check(&files, |reader, writer, number| {
            (writer + number as usize) % nodes == reader % nodes
        })
    }

    /// Reads all acknowledged files: the small ones on every node, and the large ones on one.
    /// Returns the number of files.
    pub fn check_all(&self) -> u64 {
        self.shared.rests.store(true, Ordering::SeqCst);
        self.shared.check_bulk()
            + self.shared.check_trees()
            + self.check(&self.files(), |_, _, _| true)
    }

    fn files(&self) -> Vec<(usize, u64)> {
        let of = |(node, state): (usize, &Node)| {
            state
                .files
                .lock()
                .values()
                .map(|number| (node, *number))
                .collect::<Vec<_>>()
        };
        (1..).zip(&self.shared.nodes).flat_map(of).collect()
    }

    fn check(
        &self,
        files: &[(usize, u64)],
        reads: impl Fn(usize, usize, u64) -> bool + Sync,
    ) -> u64 {
        self.shared.rests.store(true, Ordering::SeqCst);
        std::thread::scope(|scope| {
            let readers = 1..=self.shared.nodes.len();
            for reader in readers.filter(|node| !self.shared.is_away(*node)) {
                let reads = &reads;
                scope.spawn(move || {
                    stay_apart();
                    for (writer, number) in files
                        .iter()
                        .filter(|(writer, number)| reads(reader, *writer, *number))
                    {
                        // `call` has already reported the error.
                        let _ = self.shared.read_file(reader, *writer, *number);
                    }
                });
            }
        });
        self.shared.rests.store(false, Ordering::SeqCst);
        files.len() as u64
    }

    /// Runs a closure while all writers pause.
    ///
    /// # Errors
    /// Like `settle`.
    pub fn rest<T>(&self, time: Duration, body: impl FnOnce() -> T) -> Result<T, String> {
        self.shared.rests.store(true, Ordering::SeqCst);
        let done = self.settle(time).map(|()| body());
        self.shared.rests.store(false, Ordering::SeqCst);
        done
    }

    /// The number of lost or wrong files and registers, and the number of errors without an excuse.
    #[must_use]
    pub fn complaints(&self) -> (u64, u64) {
        (
            self.shared.losses.load(Ordering::SeqCst),
            self.shared.failures.load(Ordering::SeqCst),
        )
    }

    /// Ends the load.
    pub fn stop(mut self) {
        self.give_up();
        for thread in std::mem::take(&mut self.threads) {
            if let Err(panic) = thread.join() {
                std::panic::resume_unwind(panic);
            }
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.give_up();
    }
}

impl Shared {
    /// Counts and prints a problem. Problems no longer matter when the load ends, because its
    /// cluster may be gone.
    fn complain(&self, count: &AtomicU64, what: &str) {
        if !self.end.load(Ordering::SeqCst) && count.fetch_add(1, Ordering::SeqCst) < SHOWN_MAX {
            eprintln!("{what}");
        }
    }

    /// Runs a call, records its duration, and reports an error that has no excuse.
    fn call<T>(
        &self,
        node: usize,
        what: &'static str,
        body: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        self.call_about(clock(), node, what, body)
    }

    /// Like `call`, if the result concerns all changes since a moment. An `fsync` reports a loss
    /// long after its fault.
    fn call_about<T>(
        &self,
        since: Duration,
        node: usize,
        what: &'static str,
        body: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let begun = clock();
        let thread = std::thread::current().id();
        self.open.lock().insert(
            thread,
            Call {
                node,
                what,
                begun,
                ended: begun,
            },
        );

        let result = body();
        self.open.lock().remove(&thread);
        let ended = clock();
        self.calls.lock().push(Call {
            node,
            what,
            begun,
            ended,
        });
        self.calls_made
            .fetch_add(result.is_ok().into(), Ordering::SeqCst);

        if let Err(error) = &result
            && nanos(since) > self.nodes[node - 1].excused.load(Ordering::SeqCst)
        {
            self.complain(&self.failures, &format!("n{node}: {what}: {error}"));
        }
        result
    }

    /// Repeats a step until the load ends.
    fn repeat(&self, name: &str, pause: Duration, mut step: impl FnMut(u64) -> io::Result<()>) {
        for count in 1.. {
            if self.end.load(Ordering::SeqCst) {
                return;
            }
            let begun = clock();
            if step(count).is_ok() {
                self.alive.lock().insert(name.to_owned(), begun);
            }
            std::thread::sleep(pause);
        }
    }

    /// Repeats a step that writes, except while the writers pause.
    fn repeat_writing(
        &self,
        name: &str,
        pause: Duration,
        mut step: impl FnMut(u64) -> io::Result<()>,
    ) {
        self.repeat(name, pause, |count| {
            if self.rests.load(Ordering::SeqCst) {
                Ok(())
            } else {
                step(count)
            }
        });
    }

    /// Like `repeat_writing`, for a step that also pauses while its node is away.
    fn write_on(
        &self,
        node: usize,
        name: &str,
        pause: Duration,
        mut step: impl FnMut(u64) -> io::Result<()>,
    ) {
        self.repeat_writing(name, pause, |count| {
            if self.is_away(node) {
                return Ok(());
            }
            step(count)
        });
    }

    fn is_away(&self, node: usize) -> bool {
        self.nodes[node - 1].is_away.load(Ordering::SeqCst)
    }

    /// A number for a large write that no other one has.
    fn next_write(&self) -> u32 {
        self.next.fetch_add(1, Ordering::SeqCst) as u32
    }

    fn overwrite(&self, name: &str, node: usize) {
        let mut rng = Prng::new(node as u64);
        self.write_on(node, name, self.pace.large, |_| {
            self.scatter(node, &mut rng)
        });
    }

    fn write_files(&self, name: &str, node: usize) {
        let own = &self.nodes[node - 1];
        let dir = dir(&own.mount, node);
        self.write_on(node, name, self.pace.small, |number| {
            let new = dir.join("new");
            let file = self.call(node, "create", || File::create(&new))?;
            self.call(node, "write", || {
                file.write_all_at(&content(node, number), 0)
            })?;
            self.call(node, "fsync", || file.sync_all())?;
            self.call(node, "rename", || {
                fs::rename(&new, dir.join((number % SLOTS).to_string()))
            })?;
            self.call(node, "fsync of the directory", || {
                File::open(&dir)?.sync_all()
            })?;
            own.files.lock().insert(number % SLOTS, number);
            own.newest.store(number, Ordering::SeqCst);
            Ok(())
        });
    }

    fn read_files(&self, name: &str, node: usize) {
        let others: Vec<usize> = (1..=self.nodes.len())
            .filter(|other| *other != node || self.nodes.len() == 1)
            .collect();
        self.repeat(name, self.pace.small, |count| {
            if self.is_away(node) {
                return Ok(());
            }
            let writer = others[count as usize % others.len()];
            match self.nodes[writer - 1].newest.load(Ordering::SeqCst) {
                0 => Ok(()),
                number => self.read_file(node, writer, number),
            }
        });
    }

    /// Reads an acknowledged file. A newer one may have replaced it.
    fn read_file(&self, node: usize, writer: usize, number: u64) -> io::Result<()> {
        let path = dir(&self.nodes[node - 1].mount, writer).join((number % SLOTS).to_string());
        let read = self.call(node, "read", || match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        })?;
        let Some(bytes) = read else {
            self.complain(
                &self.losses,
                &format!("n{node}: file {number} of n{writer} is lost"),
            );
            return Ok(());
        };

        let found = bytes
            .first_chunk()
            .map_or(0, |head| u64::from_le_bytes(*head));
        if found < number || found % SLOTS != number % SLOTS || bytes != content(writer, found) {
            let length = bytes.len();
            self.complain(
                &self.losses,
                &format!(
                    "n{node}: file {number} of n{writer} has {length} wrong bytes, apparently \
                     from file {found}"
                ),
            );
        }

        Ok(())
    }

    /// Reads the number in a register, and the node that wrote it.
    fn read_register(
        &self,
        node: usize,
        file: &File,
        path: &Path,
        floor: u64,
    ) -> io::Result<(u64, usize)> {
        let read = self.call(node, "read of a register", || {
            let mut bytes = [0; 8];
            let read = file.read_exact_at(&mut bytes, 0);
            let value = u64::from_le_bytes(bytes);
            let number = value >> 8;
            let writer = (value & 0xff) as usize;
            // For up to 1 s, the kernel answers from the cache of a dead mount. After that, it
            // returns errors.
            if (read.is_err() || number < floor) && !same_mount(file, path) {
                return Ok(None);
            }
            read.map(|()| Some((number, writer)))
        })?;
        read.ok_or_else(|| ErrorKind::NotConnected.into())
    }

    fn use_registers(&self, name: &str, node: usize) {
        let mut held: BTreeMap<usize, File> = BTreeMap::new();
        let mut unsynced_since: BTreeMap<usize, Duration> = BTreeMap::new();
        self.repeat(name, self.pace.small, |count| {
            if self.is_away(node) {
                held.clear();
                return Ok(());
            }

            let at = count as usize % self.registers.len();
            let register = &self.registers[at];
            let path = self.nodes[node - 1]
                .mount
                .join(format!("load/register-{}", at + 1));

            // This descriptor stays open, so that the kernel can answer reads from its cached
            // pages.
            let file = match held.remove(&at) {
                Some(file) => file,
                None => self.call(node, "open of a register", || File::open(&path))?,
            };
            let floor = register.floor.load(Ordering::SeqCst);
            let (number, writer) = self.read_register(node, &file, &path, floor)?;
            held.insert(at, file);

            if number < floor {
                self.complain(
                    &self.losses,
                    &format!(
                        "n{node}: register {} went back from {floor} to {number}",
                        at + 1
                    ),
                );
            }

            // A node can read its own writes before they are durable.
            if writer != node {
                register.floor.fetch_max(number, Ordering::SeqCst);
            }
            if self.rests.load(Ordering::SeqCst) {
                return Ok(());
            }
            let Some(_writing) = register.writing.try_lock() else {
                return Ok(());
            };

            let number = self.next.fetch_add(1, Ordering::SeqCst);
            let file = self.call(node, "open of a register", || {
                File::options().write(true).open(&path)
            })?;
            let since = *unsynced_since.entry(at).or_insert_with(clock);
            self.call(node, "write of a register", || {
                file.write_all_at(&(number << 8 | node as u64).to_le_bytes(), 0)
            })?;

            if count % 4 == 0 {
                self.call_about(since, node, "fsync of a register", || file.sync_all())?;
                unsynced_since.remove(&at);
                register.floor.fetch_max(number, Ordering::SeqCst);
            }
            Ok(())
        });
    }
}
