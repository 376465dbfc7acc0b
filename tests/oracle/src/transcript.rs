//! Concurrent transcripts of one object. Clients use it at the same time, and each call is recorded
//! with its beginning and end. Then `linear` searches for an order of the calls in which the oracle
//! gives the same replies.
//!
//! An object is the contents of a file, or the names in a directory. The clients write, append,
//! truncate, read and query a file through descriptors that stay open. Or they create, link, move,
//! remove, look up and list names. Times are values of one counter, so "A ended before B began" is
//! exact, whatever the clocks show.
//!
//! Calls that Linux does not make atomic are not checked as if they were. These hold on ext4 too:
//! - `link` and `lstat` look a name up at one moment, and use the inode at another.
//! - A read through the page cache uses a read-only descriptor, and is checked page by page. On
//!   every file system, the kernel takes no lock against writers there. Each page must be as it was
//!   at some moment of the read. If the file grows by a hole meanwhile, the zeros at the end of a
//!   page can be younger than the rest. The length must match the size of the file at some moment.
//!   All other reads are atomic.
//! - Such a read can stop between two pages if the file was longer at one moment and shorter at
//!   another.
//!
//! These come from the kernel's side of FUSE, which decides them without a request:
//! - `rename` looks its names up one after the other, under a lock that binds only its own node. It
//!   can then find that both lead to one file with several names (`vfs_rename`), or that their
//!   kinds do not match (`may_delete`).
//! - A call with a path can fail with `ESTALE` and have no effect, if its inode disappears twice.
//!   The kernel repeats a call only once (`retry_estale`).
//! - A cached read can stop anywhere between two sizes if a write or `fallocate` runs on the same
//!   node. The kernel then extends its file size to the end of that call
//!   (`fuse_write_update_attr`). For an append, it computes that end from the size that it has
//!   cached (`generic_write_checks`). That size can be older than the read. So beside an append,
//!   the read can reach an earlier size plus the length of the append.
//! - A cached read can also find zeros where a `fallocate` on the same node creates them. The
//!   kernel zeroes its own pages after the reply, perhaps over newer data from another node
//!   (`fuse_file_fallocate`).
//!
//! Faults allow more:
//! - A call may or may not have taken effect if it failed with an error that a fault excuses, or if
//!   its client died.
//!
//! A crash can undo the last changes of the node that used the object last. It undoes none that
//! were durable: fsync'd, or followed by a use on another node ([`Transcript::loss`]).

use crate::driver::Driver;
use crate::linear::{Call, Gathered, Spec, Verdict, check};
use crate::op::{
    Fallocate, FileKind, Op, OpenHow, Outcome, RenameFlag, Reply, Stat, errno, pattern,
};
use crate::reference::Oracle;
use cluster::testing::Rng;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::hash::Hash;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The object that the clients use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Object {
    /// A file that always fits into its inode. After a crash it has one of its earlier states.
    Small,
    /// A file of several blocks.
    Large,
    /// The names in a directory.
    Names,
}

/// The names that the clients use.
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// The slots in which a client has the file open: for reading and writing, for appending, and for
/// reading only.
const READ_WRITE: u8 = 0;
const APPEND: u8 = 1;
const READ_ONLY: u8 = 2;
/// The slot for files that are opened and closed within one call.
const BRIEF: u8 = 3;
/// The size of a page in the page cache.
const PAGE: usize = 4096;
/// The search stops after this number of configurations.
const CONFIGURATIONS_MAX: usize = 200_000;

/// A recorded call.
#[derive(Clone, Debug)]
struct Record {
    client: usize,
    node: usize,
    op: Op,
    begun: u64,
    ended: Option<u64>,
    outcome: Option<Outcome>,
}

/// A period in which a node may lose changes that are not durable.
#[derive(Clone, Copy, Debug)]
struct Loss {
    node: usize,
    begun: u64,
    ended: u64,
}

/// The calls of all clients of one object.
pub struct Transcript {
    object: Object,
    dir: String,
    ticks: AtomicU64,
    records: Mutex<Vec<Record>>,
    losses: Mutex<Vec<Loss>>,
}

/// The result of a search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Decided {
    /// Number of calls.
    pub calls: usize,
    /// Number of calls that ended while another one was running.
    pub overlapping: usize,
    /// Number of configurations that the search has visited.
    pub configurations: usize,
    /// Whether the search stopped because there were too many configurations.
    pub undecided: bool,
    /// Number of calls that failed with `ESTALE`. The inode behind their path disappeared, and
    /// again when the kernel repeated the walk.
    pub stale: usize,
}

/// Checks that the transcripts of some objects prove something. An undecided transcript counts as
/// correct, so most must be decided. Without overlapping calls, there is only one possible order.
///
/// # Errors
/// The reason why they prove nothing.
pub fn enough(objects: u64, undecided: u64, overlapping: u64) -> Result<(), String> {
    if undecided * 4 > objects {
        return Err(format!(
            "{undecided} of {objects} transcripts were too complex to decide"
        ));
    }
    if overlapping == 0 {
        return Err("no calls overlapped".into());
    }
    Ok(())
}

/// Chooses the calls of one client.
pub struct Client {
    /// The number of the client.
    pub number: usize,
    /// The client's node.
    pub node: usize,
    rng: Rng,
    made: u32,
}

impl Client {
    /// Creates a client.
    #[must_use]
    pub fn new(number: usize, node: usize, rng: Rng) -> Self {
        Client {
            number,
            node,
            rng,
            made: 0,
        }
    }

    /// The client's random numbers, also used for its pauses.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    fn next(&mut self, object: Object, dir: &str) -> Op {
        self.made += 1;
        // Every write has its own contents, so that reads show which one they saw.
        let fill = (self.number as u32 + 1) << 16 | self.made;
        match object {
            Object::Names => self.names(dir),
            Object::Small => {
                let at = self.rng.below(12) * 50;
                let len = 1 + self.rng.below(300) as u32;
                self.data(fill, at, len, 700, 2000)
            }
            Object::Large => {
                let at = [0, 100, 4000, 4096, 8192][self.rng.below(5) as usize];
                let len = [30, 4096, 5000, 9000][self.rng.below(4) as usize];
                self.data(fill, at, len, 13_000, 60_000)
            }
        }
    }

    fn data(&mut self, fill: u32, offset: u64, len: u32, size_max: u64, all: u32) -> Op {
        match self.rng.below(100) {
            0..25 => Op::Write {
                slot: READ_WRITE,
                offset,
                len,
                fill,
            },
            25..35 => Op::Write {
                slot: APPEND,
                offset: 0,
                len: len.min(200),
                fill,
            },
            35..43 => Op::Truncate {
                slot: READ_WRITE,
                size: self.rng.below(size_max),
            },
            43..46 => {
                let what = if self.rng.percent(50) {
                    Fallocate::PunchHole
                } else {
                    Fallocate::ZeroRange
                };
                Op::Fallocate {
                    slot: READ_WRITE,
                    what,
                    offset,
                    len: u64::from(len),
                }
            }
            46..66 => Op::Read {
                slot: READ_WRITE,
                offset: 0,
                len: all,
            },
            66..82 => Op::Read {
                slot: READ_ONLY,
                offset: 0,
                len: all,
            },
            82..95 => Op::Fstat {
                slot: self.rng.below(3) as u8,
            },
            _ => Op::Fsync { slot: READ_WRITE },
        }
    }

    fn names(&mut self, dir: &str) -> Op {
        let rng = &mut self.rng;
        let mut path = || format!("{dir}/{}", NAMES[rng.below(NAMES.len() as u64) as usize]);
        let (path, other) = (path(), path());
        match self.rng.below(100) {
            0..18 => {
                let exclusive = self.rng.percent(70);
                Op::Open {
                    slot: BRIEF,
                    path,
                    how: OpenHow {
                        write: true,
                        create: true,
                        exclusive,
                        ..OpenHow::default()
                    },
                }
            }
            18..24 => Op::Mkdir { path, mode: 0o755 },
            24..28 => Op::Symlink {
                target: format!("{}-{}", self.number, self.made),
                path,
            },
            28..38 => Op::Link {
                from: path,
                to: other,
            },
            38..50 => Op::Unlink { path },
            50..54 => Op::Rmdir { path },
            54..72 => {
                let flag = match self.rng.below(8) {
                    0 | 1 => RenameFlag::Exchange,
                    2 => RenameFlag::Whiteout,
                    _ => RenameFlag::Replace,
                };
                Op::Rename {
                    from: path,
                    to: other,
                    flag,
                }
            }
            72..90 => Op::Stat { path },
            90..93 => Op::Readlink { path },
            93..98 => Op::Readdir {
                path: dir.to_owned(),
            },
            _ => Op::FsyncDir {
                path: dir.to_owned(),
            },
        }
    }
}

impl Transcript {
    /// Creates a transcript for the object in a directory. The directory must exist, be empty, and
    /// have no other users.
    #[must_use]
    pub fn new(object: Object, dir: &str) -> Self {
        Transcript {
            object,
            dir: dir.to_owned(),
            ticks: AtomicU64::new(1),
            records: Mutex::default(),
            losses: Mutex::default(),
        }
    }

    fn tick(&self) -> u64 {
        self.ticks.fetch_add(1, Ordering::SeqCst)
    }

    fn file(&self) -> String {
        format!("{}/f", self.dir)
    }

    fn opens(&self) -> [Op; 3] {
        let open = |slot, how| Op::Open {
            slot,
            path: self.file(),
            how,
        };
        let how = OpenHow {
            read: true,
            write: true,
            ..OpenHow::default()
        };
        [
            open(READ_WRITE, how),
            open(
                APPEND,
                OpenHow {
                    append: true,
                    read: false,
                    ..how
                },
            ),
            open(
                READ_ONLY,
                OpenHow {
                    read: true,
                    ..OpenHow::default()
                },
            ),
        ]
    }

    /// Creates what the clients need. Call this before any of them starts.
    ///
    /// # Errors
    /// The `errno`.
    pub async fn prepare(&self, driver: &mut impl Driver) -> Result<(), i32> {
        if self.object == Object::Names {
            return Ok(());
        }

        let how = OpenHow {
            write: true,
            create: true,
            ..OpenHow::default()
        };
        driver
            .run(
                0,
                &Op::Open {
                    slot: BRIEF,
                    path: self.file(),
                    how,
                },
            )
            .await?;

        driver.run(0, &Op::Fsync { slot: BRIEF }).await?;
        driver.run(0, &Op::Close { slot: BRIEF }).await?;
        Ok(())
    }

    /// Opens the files that a client needs. Each driver has one node.
    ///
    /// # Errors
    /// The `errno`.
    pub async fn open(&self, driver: &mut impl Driver) -> Result<(), i32> {
        if self.object != Object::Names {
            for op in self.opens() {
                driver.run(0, &op).await?;
            }
        }
        Ok(())
    }

    /// Runs the next call of a client.
    pub async fn step(&self, client: &mut Client, driver: &mut impl Driver) {
        let op = client.next(self.object, &self.dir);
        self.call(client, driver, op).await;
    }

    /// Lets a client read the whole object. When the others have finished, this records the state
    /// that they left.
    pub async fn look(&self, client: &mut Client, driver: &mut impl Driver) {
        let mut ops: Vec<Op> = NAMES
            .iter()
            .map(|n| Op::Stat {
                path: format!("{}/{n}", self.dir),
            })
            .collect();
        ops.push(Op::Readdir {
            path: self.dir.clone(),
        });

        if self.object != Object::Names {
            let read = |slot| Op::Read {
                slot,
                offset: 0,
                len: 60_000,
            };
            ops = vec![
                Op::Fstat { slot: READ_ONLY },
                read(READ_WRITE),
                read(READ_ONLY),
            ];
        }

        for op in ops {
            self.call(client, driver, op).await;
        }
    }

    async fn call(&self, client: &Client, driver: &mut impl Driver, op: Op) {
        let at = {
            let mut records = self.records.lock();
            let node = client.node;
            let client = client.number;
            records.push(Record {
                client,
                node,
                op: op.clone(),
                begun: self.tick(),
                ended: None,
                outcome: None,
            });
            records.len() - 1
        };

        let mut outcome = driver.run(0, &op).await;
        if let (Op::Open { slot, .. }, Ok(_)) = (&op, &outcome) {
            // Record which file it was.
            if let Ok(stat) = driver.run(0, &Op::Fstat { slot: *slot }).await {
                outcome = Ok(stat);
            }
            let _ = driver.run(0, &Op::Close { slot: *slot }).await;
        }

        let ended = self.tick();
        let mut records = self.records.lock();
        (records[at].ended, records[at].outcome) = (Some(ended), Some(outcome));
    }

    /// The clients of a node have died. Their running calls have taken effect by now, or never
    /// will.
    pub fn died(&self, node: usize) {
        let now = self.tick();
        let mut records = self.records.lock();
        for r in records
            .iter_mut()
            .filter(|r| r.node == node && r.ended.is_none())
        {
            r.ended = Some(now);
        }
    }

    /// From now on until [`Transcript::recovered`], a node may lose changes that are not durable.
    pub fn loss(&self, node: usize) {
        let begun = self.tick();
        self.losses.lock().push(Loss {
            node,
            begun,
            ended: u64::MAX,
        });
    }

    /// All losses so far have happened.
    pub fn recovered(&self) {
        let now = self.tick();
        for l in self.losses.lock().iter_mut() {
            l.ended = l.ended.min(now);
        }
    }

    /// Searches for an order that explains all calls.
    ///
    /// # Errors
    /// If there is none. Contains the shortest transcript found that shows the fault.
    pub fn decide(&self) -> Result<Decided, String> {
        let records = self.records.lock().clone();
        let losses = self.losses.lock().clone();
        let overlapping = |r: &&Record| {
            let within = |at: u64, o: &Record| o.begun < at && o.ended.is_none_or(|e| at < e);
            r.ended.is_some_and(|at| {
                records
                    .iter()
                    .any(|o| o.client != r.client && within(at, o))
            })
        };
        let mut decided = Decided {
            calls: records.len(),
            overlapping: records.iter().filter(overlapping).count(),
            stale: records
                .iter()
                .filter(|r| r.outcome == Some(Err(errno::ESTALE)))
                .count(),
            ..Decided::default()
        };

        self.plausible(&records, &losses)?;
        match self.search(&records, &losses) {
            Verdict::Linear { configurations } => decided.configurations = configurations,
            Verdict::Undecided => decided.undecided = true,
            Verdict::Wrong { .. } => return Err(self.explain(records, &losses)),
        }
        Ok(decided)
    }

    /// Finds results that are wrong in any order.
    fn plausible(&self, records: &[Record], losses: &[Loss]) -> Result<(), String> {
        for record in records {
            let excused = losses
                .iter()
                .any(|l| l.node == record.node && record.ended.is_none_or(|e| l.begun < e));
            let wrong = match record.outcome {
                Some(Err(errno::EIO)) => !excused,
                Some(Err(errno::ESTALE)) => !excused && !record.op.has_path(),
                _ => false,
            };
            if wrong {
                return Err(format!("an error without a cause: {}", line(record)));
            }

            if let (Op::Readdir { .. }, Some(Ok(Reply::Names(names)))) =
                (&record.op, &record.outcome)
            {
                let known: BTreeSet<&str> = names
                    .iter()
                    .map(|(n, _)| n.as_str())
                    .filter(|n| NAMES.contains(n))
                    .collect();
                if known.len() != names.len() {
                    return Err(format!(
                        "duplicate names, or names that no client created: {}",
                        line(record)
                    ));
                }
            }
        }
        Ok(())
    }

    fn search(&self, records: &[Record], losses: &[Loss]) -> Verdict {
        let clients: BTreeSet<usize> = records.iter().map(|r| r.client).collect();
        let mut oracle = Oracle::new();
        let mut path = String::new();
        for name in self.dir.split('/') {
            path = if path.is_empty() {
                name.to_owned()
            } else {
                format!("{path}/{name}")
            };
            let _ = oracle.run(
                0,
                &Op::Mkdir {
                    path: path.clone(),
                    mode: 0o755,
                },
            );
        }

        if self.object != Object::Names {
            let _ = oracle.run(
                0,
                &Op::Mknod {
                    path: self.file(),
                    fifo: false,
                    mode: 0o644,
                },
            );
            for client in &clients {
                for op in &self.opens() {
                    drop(oracle.run(*client, op));
                }
            }
        }

        let start = State {
            oracle,
            bound: BTreeMap::new(),
            held: BTreeMap::new(),
            past: Vec::new(),
            by: None,
        };
        let mut calls: Vec<Call<Act>> = records
            .iter()
            .enumerate()
            .flat_map(|(at, r)| calls(at, r, records))
            .collect();
        calls.extend(losses.iter().map(|l| {
            let ways = vec![vec![Act {
                client: 0,
                node: l.node,
                what: What::Loss,
            }]];
            Call {
                begun: l.begun,
                ended: l.ended,
                must: false,
                ways,
            }
        }));

        check(
            &Posix {
                losing: !losses.is_empty(),
            },
            start,
            &calls,
            CONFIGURATIONS_MAX,
        )
    }

    /// Returns the shortest transcript with the same fault. Removes reads and failed calls as long
    /// as the rest is still wrong. Calls that changed something must stay, because a correct
    /// transcript could be wrong without them.
    fn explain(&self, records: Vec<Record>, losses: &[Loss]) -> String {
        let is_wrong =
            |records: &[Record]| matches!(self.search(records, losses), Verdict::Wrong { .. });

        // Remove all calls that started after the fault became visible.
        let mut ends: Vec<u64> = records.iter().filter_map(|r| r.ended).collect();
        ends.sort_unstable();
        let until = |end: u64| -> Vec<Record> {
            let mut part: Vec<Record> = records.iter().filter(|r| r.begun < end).cloned().collect();
            for r in part.iter_mut().filter(|r| r.ended.is_none_or(|e| e > end)) {
                r.ended = None;
                r.outcome = None;
            }
            part
        };
        let first = ends.partition_point(|end| !is_wrong(&until(*end)));
        let prefix = ends
            .get(first)
            .map_or_else(|| records.clone(), |end| until(*end));
        let (looks, changes): (Vec<Record>, Vec<Record>) =
            prefix.into_iter().partition(|r| !changes(r));
        let whole = |looks: &[Record]| -> Vec<Record> {
            let mut all: Vec<Record> = looks.iter().chain(&changes).cloned().collect();
            all.sort_by_key(|r| r.begun);
            all
        };
        let looks = crate::generate::shrink(looks, 300, |looks| is_wrong(&whole(looks)));
        let short = whole(&looks);
        let mut text = format!(
            "no order explains this ({:?} in {}):\n",
            self.object, self.dir
        );

        for record in &short {
            let _ = writeln!(text, "  {}", line(record));
            if let Some(Ok(Reply::Bytes(bytes))) = &record.outcome {
                let _ = writeln!(text, "          made of {}", made_of(bytes, &records));
            }
        }

        for l in losses {
            _ = writeln!(
                text,
                "  n{} may lose something from {} to {}",
                l.node + 1,
                l.begun,
                l.ended
            )
        }

        if let Verdict::Wrong { stuck, .. } = self.search(&short, losses) {
            let fits: BTreeSet<u64> = {
                let calls: Vec<(u64, u64)> = short
                    .iter()
                    .enumerate()
                    .flat_map(|(at, r)| {
                        calls(at, r, &short).into_iter().map(|c| (c.begun, c.ended))
                    })
                    .collect();
                stuck
                    .iter()
                    .filter_map(|c| calls.get(*c))
                    .map(|c| c.0)
                    .collect()
            };
            let _ = writeln!(
                text,
                "in the longest attempt none of those that began at {fits:?} fits"
            );
        }

        text
    }
}

/// Finds the writes that the bytes of a read come from. Returns ranges with the number in each
/// write's `fill`, or 0 for zeros.
fn made_of(bytes: &[u8], records: &[Record]) -> String {
    /// This many equal bytes identify a write.
    const TELLING: usize = 8;
    let fills: Vec<(u32, Vec<u8>)> = records
        .iter()
        .filter_map(|r| match r.op {
            Op::Write { len, fill, .. } => Some((fill, pattern(fill, 0, len as usize))),
            _ => None,
        })
        .collect();
    let equal = |a: &[u8], b: &[u8]| a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let mut at = 0;
    let mut text = String::new();

    while at < bytes.len() {
        let rest = &bytes[at..];
        let zeros = (
            rest.iter().take_while(|byte| **byte == 0).count(),
            "zeros".to_owned(),
        );
        let runs = fills.iter().map(|(fill, from)| {
            let run = (0..from.len())
                .map(|start| equal(rest, &from[start..]))
                .max();
            (run.unwrap_or(0), fill.to_string())
        });
        let (run, what) = runs.chain([zeros]).max().unwrap_or_default();
        let (run, what) = if run < TELLING.min(rest.len()) {
            (1, "?".to_owned())
        } else {
            (run, what)
        };
        let _ = write!(text, "{at}..{} {what}, ", at + run);
        at += run;
    }

    text
}

fn line(r: &Record) -> String {
    let ended = r.ended.map_or("…".to_owned(), |e| e.to_string());
    let outcome = r
        .outcome
        .as_ref()
        .map_or("never known".to_owned(), |o| format!("{o:?}"));
    format!(
        "{:5}-{ended:5} n{} client {}: {:?} -> {outcome}",
        r.begun,
        r.node + 1,
        r.client,
        r.op
    )
}

/// Whether a call may have changed something.
fn changes(r: &Record) -> bool {
    let looks = matches!(
        r.op,
        Op::Read { .. }
            | Op::Fstat { .. }
            | Op::Stat { .. }
            | Op::Readlink { .. }
            | Op::Readdir { .. }
            | Op::FsyncDir { .. }
    );
    !looks
        && !matches!(r.outcome, Some(Err(error)) if error != errno::EIO && error != errno::ESTALE)
}

/// Whether a call that can extend the file was running on the same node at the same time.
fn is_beside_write(r: &Record, records: &[Record]) -> bool {
    let lengthens = |o: &Record| matches!(o.op, Op::Write { .. } | Op::Fallocate { .. });
    records.iter().any(|o| lengthens(o) && is_beside(o, r))
}

/// The number of bytes that were appended on the same node at the same time.
fn appended_beside(r: &Record, records: &[Record]) -> u64 {
    let appended = |o: &Record| match o.op {
        Op::Write {
            slot: APPEND, len, ..
        } => u64::from(len),
        _ => 0,
    };
    records
        .iter()
        .filter(|o| is_beside(o, r))
        .map(appended)
        .sum()
}

/// A limit for each size that a kernel can have cached until a call ends.
fn largest_size_before(r: &Record, records: &[Record]) -> u64 {
    let mut largest = 0;
    let mut appended = 0;
    for earlier in records {
        if r.ended.is_some_and(|ended| ended < earlier.begun) {
            continue;
        }
        match earlier.op {
            Op::Write {
                slot: APPEND, len, ..
            } => appended += u64::from(len),
            Op::Write { offset, len, .. } => largest = largest.max(offset + u64::from(len)),
            Op::Fallocate { offset, len, .. } => largest = largest.max(offset + len),
            Op::Truncate { size, .. } => largest = largest.max(size),
            _ => {}
        }
    }
    largest + appended
}

/// The ranges that the kernel of the same node may have zeroed in its pages at the same time.
fn zeros_beside(r: &Record, records: &[Record]) -> Vec<Range<u64>> {
    let made = |o: &Record| match o.op {
        Op::Fallocate {
            what: Fallocate::PunchHole | Fallocate::ZeroRange,
            offset,
            len,
            ..
        } => Some(offset..offset + len),
        _ => None,
    };
    records
        .iter()
        .filter(|o| is_beside(o, r))
        .filter_map(made)
        .collect()
}

/// Whether both calls were running on one node at the same time.
fn is_beside(a: &Record, b: &Record) -> bool {
    let end = |r: &Record| r.ended.unwrap_or(u64::MAX);
    a.node == b.node && a.begun < end(b) && b.begun < end(a)
}

/// An atomic part of a call.
#[derive(Clone, Debug)]
struct Act {
    client: usize,
    node: usize,
    what: What,
}

#[derive(Clone, Debug)]
enum What {
    /// The whole operation, with this reply. `None` allows any reply.
    Run(Op, Option<Outcome>),
    /// `open` with `O_CREAT`, and `close`.
    Make {
        path: String,
        exclusive: bool,
        outcome: Option<Outcome>,
    },
    /// Looks up a path and remembers the inode. If `dir` is set, it says whether the inode must be
    /// a directory.
    Find {
        path: String,
        key: usize,
        dir: Option<bool>,
    },
    /// The path leads to the remembered inode, which has several names.
    IsFound {
        path: String,
        key: usize,
    },
    /// Gives the remembered inode a name.
    LinkFound {
        to: String,
        key: usize,
        outcome: Option<Outcome>,
    },
    /// The remembered inode has these attributes.
    StatFound {
        key: usize,
        stat: Stat,
    },
    /// The length of a read: it ends at the end of the file, or is complete.
    Length {
        slot: u8,
        len: u64,
        wanted: u64,
    },
    /// The file has at least this size. `AtMost` sets the upper limit.
    AtLeast {
        slot: u8,
        len: u64,
    },
    AtMost {
        slot: u8,
        len: u64,
    },
    /// Bytes of one page. In the ranges `zeros`, they can also be zero.
    Page {
        slot: u8,
        offset: u64,
        bytes: Vec<u8>,
        zeros: Vec<Range<u64>>,
    },
    /// The node may lose changes that are not durable.
    Loss,
}

/// Returns the acts that may explain a recorded call. A listing becomes several calls, and so does
/// a read through the page cache.
fn calls(key: usize, r: &Record, records: &[Record]) -> Vec<Call<Act>> {
    let act = |what| Act {
        client: r.client,
        node: r.node,
        what,
    };
    let way = |whats: Vec<What>| whats.into_iter().map(act).collect::<Vec<_>>();
    let known = r
        .outcome
        .clone()
        .filter(|o| !matches!(o, Err(errno::EIO | errno::ESTALE)));
    let begun = r.begun;
    let ended = r.ended.unwrap_or(u64::MAX);
    let must = known.is_some();
    let run = What::Run(r.op.clone(), known.clone());
    let find = |path: &String, dir| What::Find {
        path: path.clone(),
        key,
        dir,
    };
    let mut ways = vec![way(vec![run.clone()])];

    match (&r.op, &known) {
        // Without a reply, a read has shown its client nothing, so there is nothing to explain.
        (
            Op::Read { .. }
            | Op::Fstat { .. }
            | Op::Stat { .. }
            | Op::Readlink { .. }
            | Op::Readdir { .. },
            None,
        ) => return vec![],
        (Op::Fsync { .. } | Op::FsyncDir { .. }, None) => return vec![],
        (Op::Open { path, how, .. }, outcome) => {
            ways = vec![way(vec![What::Make {
                path: path.clone(),
                exclusive: how.exclusive,
                outcome: outcome.clone(),
            }])];
        }
        (Op::Rename { from, to, .. }, Some(Ok(_)) | None) => {
            ways.push(way(vec![
                find(from, None),
                What::IsFound {
                    path: to.clone(),
                    key,
                },
            ]));
        }
        (
            Op::Rename {
                from,
                to,
                flag: RenameFlag::Replace | RenameFlag::Whiteout,
            },
            Some(Err(error)),
        ) => {
            let kinds = match *error {
                errno::EISDIR => Some((false, true)),
                errno::ENOTDIR => Some((true, false)),
                _ => None,
            };
            ways.extend(kinds.map(|(a, b)| way(vec![find(from, Some(a)), find(to, Some(b))])));
        }
        (Op::Link { from, to }, outcome) => {
            ways.push(way(vec![
                find(from, None),
                What::LinkFound {
                    to: to.clone(),
                    key,
                    outcome: outcome.clone(),
                },
            ]));
        }
        (Op::Stat { path }, Some(Ok(Reply::Stat(stat)))) => {
            ways.push(way(vec![
                find(path, None),
                What::StatFound { key, stat: *stat },
            ]));
        }
        (
            Op::Read {
                slot: slot @ READ_ONLY,
                offset: 0,
                len,
            },
            Some(Ok(Reply::Bytes(bytes))),
        ) => {
            let slot = *slot;
            let wanted = u64::from(*len);
            let len = bytes.len() as u64;
            let mut lengths = vec![way(vec![What::Length { slot, len, wanted }])];
            if len.is_multiple_of(PAGE as u64) || is_beside_write(r, records) {
                let longer = What::AtLeast {
                    slot,
                    len: len.saturating_sub(appended_beside(r, records)),
                };
                let shorter = What::AtMost { slot, len };
                lengths.extend([
                    way(vec![longer.clone(), shorter.clone()]),
                    way(vec![shorter.clone(), longer]),
                ]);
                if appended_beside(r, records) > 0 && len <= largest_size_before(r, records) {
                    lengths.push(way(vec![shorter]));
                }
            }

            let pages = bytes.chunks(PAGE).enumerate();
            let zeros = zeros_beside(r, records);
            let pages = pages.map(|(n, page)| {
                let part = |from: usize, to: usize| What::Page {
                    slot,
                    offset: (n * PAGE + from) as u64,
                    bytes: page[from..to].to_vec(),
                    zeros: zeros.clone(),
                };
                let mut ways = vec![way(vec![part(0, page.len())])];
                if let Some(last) = page.iter().rposition(|byte| *byte != 0)
                    && last + 1 < page.len()
                {
                    ways.push(way(vec![part(0, last + 1), part(last + 1, page.len())]));
                }
                ways
            });

            return std::iter::once(lengths)
                .chain(pages)
                .map(|ways| Call {
                    begun,
                    ended,
                    must,
                    ways,
                })
                .collect();
        }
        _ => {}
    }

    vec![Call {
        begun,
        ended,
        must,
        ways,
    }]
}

/// The oracle, with additional state of the search.
#[derive(Clone)]
struct State {
    oracle: Oracle,
    /// The real inode number of each of the oracle's inodes that a client has seen.
    bound: BTreeMap<u64, u64>,
    /// The inodes that running calls have found, and whether each is a directory.
    held: BTreeMap<usize, (u64, bool)>,
    /// The states that a crash can restore: all since the object was last durable.
    past: Vec<Rc<Past>>,
    /// The node that used the object last.
    by: Option<usize>,
}

struct Past {
    oracle: Oracle,
    digest: [u64; 2],
}

impl Past {
    fn new(oracle: Oracle) -> Past {
        let mut gathered = Gathered::default();
        oracle.fingerprint(&mut gathered);
        Past {
            digest: gathered.digest(),
            oracle,
        }
    }
}

impl State {
    /// Records the real number of an inode. Returns false if that contradicts an earlier one.
    fn bind(&mut self, ino: u64, real: u64) -> bool {
        let State { oracle, bound, .. } = self;
        bound.retain(|o, _| oracle.is_live(*o));
        match bound.get(&ino) {
            Some(known) => *known == real,
            None if bound.values().any(|r| *r == real) => false,
            None => {
                bound.insert(ino, real);
                true
            }
        }
    }

    fn is(&mut self, right: &Stat, got: &Stat) -> bool {
        let sized = matches!(right.kind, FileKind::File | FileKind::Symlink);
        right.kind == got.kind
            && (right.mode, right.uid, right.gid) == (got.mode, got.uid, got.gid)
            && right.nlink == got.nlink
            && (!sized || right.size == got.size)
            && self.bind(right.ino, got.ino)
    }
}

struct Posix {
    /// Whether there are crashes that can lose changes.
    losing: bool,
}

impl Posix {
    /// Applies an act to the state. Returns whether the act can have happened there.
    fn fits(&self, state: &mut State, act: &Act) -> bool {
        match &act.what {
            What::Run(op, outcome) => {
                let right = state.oracle.run(act.client, op);
                match (&right, outcome) {
                    (_, None) => true,
                    (Ok(Reply::Stat(right)), Some(Ok(Reply::Stat(got)))) => state.is(right, got),
                    (right, Some(got)) => right == got,
                }
            }
            What::Make {
                path,
                exclusive,
                outcome,
            } => {
                let found = state
                    .oracle
                    .find(path)
                    .ok()
                    .and_then(|ino| state.oracle.attributes(ino));
                let right = match found.map(|f| f.kind) {
                    Some(_) if *exclusive => Err(errno::EEXIST),
                    Some(FileKind::File) => Ok(Reply::Done),
                    Some(FileKind::Dir) => Err(errno::EISDIR),
                    Some(FileKind::Symlink) => Err(errno::ELOOP),
                    Some(_) => Err(errno::ENXIO),
                    None => state.oracle.run(
                        act.client,
                        &Op::Mknod {
                            path: path.clone(),
                            fifo: false,
                            mode: 0o644,
                        },
                    ),
                };

                match (right, outcome) {
                    (_, None) => true,
                    (Ok(_), Some(Ok(Reply::Stat(got)))) => state
                        .oracle
                        .find(path)
                        .is_ok_and(|ino| state.bind(ino, got.ino)),
                    (right, Some(got)) => {
                        right.is_ok() == got.is_ok() && right.err() == got.as_ref().err().copied()
                    }
                }
            }
            What::Find { path, key, dir } => {
                let Ok(ino) = state.oracle.find(path) else {
                    return false;
                };
                let is_dir = state
                    .oracle
                    .attributes(ino)
                    .is_some_and(|a| a.kind == FileKind::Dir);
                state.held.insert(*key, (ino, is_dir));
                dir.is_none_or(|wanted| wanted == is_dir)
            }
            What::IsFound { path, key } => {
                let held = state.held.remove(key).map(|(ino, _)| ino);
                let has_names = |ino| {
                    state
                        .oracle
                        .attributes(ino)
                        .is_some_and(|a| a.kind != FileKind::Dir && a.nlink > 1)
                };
                held.is_some_and(|ino| state.oracle.find(path) == Ok(ino) && has_names(ino))
            }
            What::LinkFound { to, key, outcome } => {
                let Some((ino, is_dir)) = state.held.remove(key) else {
                    return false;
                };
                let right = match state.oracle.link_found(ino, to) {
                    // The kernel checks first whether it is a directory, even if it has disappeared
                    // since.
                    Err(errno::ENOENT) if is_dir => Err(errno::EPERM),
                    right => right,
                };
                outcome.as_ref().is_none_or(|got| *got == right)
            }
            What::StatFound { key, stat } => {
                let Some((ino, _)) = state.held.remove(key) else {
                    return false;
                };
                match state.oracle.attributes(ino) {
                    Some(right) => state.is(&right, stat),
                    // The inode has lost its last name since the lookup.
                    None => {
                        stat.nlink == 0
                            && state.bound.get(&ino).is_none_or(|real| *real == stat.ino)
                    }
                }
            }
            What::Length { slot, len, wanted } => {
                let right = state.oracle.run(act.client, &Op::Fstat { slot: *slot });
                matches!(right, Ok(Reply::Stat(stat)) if stat.size.min(*wanted) == *len)
            }
            What::AtLeast { slot, len } => {
                let right = state.oracle.run(act.client, &Op::Fstat { slot: *slot });
                matches!(right, Ok(Reply::Stat(stat)) if stat.size >= *len)
            }
            What::AtMost { slot, len } => {
                let right = state.oracle.run(act.client, &Op::Fstat { slot: *slot });
                matches!(right, Ok(Reply::Stat(stat)) if stat.size <= *len)
            }
            What::Page {
                slot,
                offset,
                bytes,
                zeros,
            } => {
                let read = Op::Read {
                    slot: *slot,
                    offset: *offset,
                    len: bytes.len() as u32,
                };
                let Ok(Reply::Bytes(right)) = state.oracle.run(act.client, &read) else {
                    return false;
                };
                if right.len() < bytes.len() {
                    return false;
                }
                let may_be_zero = |at: u64| zeros.iter().any(|range| range.contains(&at));
                let mut pairs = (*offset..).zip(right.iter().zip(bytes));
                pairs.all(|(at, (right, got))| right == got || *got == 0 && may_be_zero(at))
            }
            What::Loss => true,
        }
    }
}

impl Spec for Posix {
    type State = State;
    type Act = Act;

    fn apply(&self, state: &State, act: &Act) -> Vec<State> {
        let mut next = state.clone();
        if let What::Loss = act.what {
            let mut all = vec![next.clone()];
            if next.by == Some(act.node) {
                next.by = None;
                let past = std::mem::take(&mut next.past);
                all = std::iter::once(next.oracle.clone())
                    .chain(past.iter().rev().map(|past| past.oracle.clone()))
                    .map(|o| State {
                        oracle: o,
                        ..next.clone()
                    })
                    .collect();
            }

            return all;
        }

        if !self.fits(&mut next, act) {
            return vec![];
        }

        if self.losing {
            if next.by != Some(act.node) {
                // The object has moved to another node, so its contents are on the disks.
                next.by = Some(act.node);
                next.past.clear();
            }
            match &act.what {
                What::Run(Op::Fsync { .. }, Some(Ok(_))) => next.past.clear(),
                What::Run(Op::Write { .. } | Op::Truncate { .. } | Op::Fallocate { .. }, _) => {
                    next.past.push(Rc::new(Past::new(state.oracle.clone())))
                }
                _ => {}
            }
        }

        vec![next]
    }

    fn fingerprint(&self, state: &State, hasher: &mut Gathered) {
        let numbers = state.oracle.fingerprint(hasher);
        // An inode without a name has no number here, so use the oracle's number.
        let name = |ino: &u64| numbers.get(ino).map_or((1, *ino), |n| (0, *n));
        for (ino, real) in &state.bound {
            (name(ino), real).hash(hasher);
        }

        for (key, (ino, is_dir)) in &state.held {
            (key, name(ino), is_dir).hash(hasher);
        }
        (state.past.len(), state.by).hash(hasher);
        for past in &state.past {
            past.digest.hash(hasher);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::op::pattern;

    /// One node empties a file of 13,000 bytes. Then a read on another node returns `len` bytes,
    /// of which the first 200 are appended there at these times. The read lasts from 10 to 20.
    fn has_order(len: usize, append: (u64, u64)) -> bool {
        let resize = |size| Op::Truncate {
            slot: READ_WRITE,
            size,
        };
        let write = Op::Write {
            slot: APPEND,
            offset: 0,
            len: 200,
            fill: 1,
        };
        let read = Op::Read {
            slot: READ_ONLY,
            offset: 0,
            len: 60_000,
        };
        let mut bytes = pattern(1, 0, 200);
        bytes.resize(len, 0);

        let transcript = Transcript::new(Object::Large, "dir");
        let calls = [
            (0, resize(13_000), (1, 2), Reply::Done),
            (1, resize(0), (3, 4), Reply::Done),
            (0, write, append, Reply::Written(200)),
            (0, read, (10, 20), Reply::Bytes(bytes)),
        ];
        for (client, (node, op, (begun, ended), reply)) in calls.into_iter().enumerate() {
            transcript.records.lock().push(Record {
                client,
                node,
                op,
                begun,
                ended: Some(ended),
                outcome: Some(Ok(reply)),
            });
        }
        transcript.decide().is_ok()
    }

    #[test]
    fn reads_show_no_zeros_beyond_the_end() {
        let before = (5, 6);
        assert!(has_order(200, before));
        assert!(!has_order(12_288, before));

        let beside = (11, 12);
        assert!(has_order(200, beside));
        assert!(!has_order(13_200, beside));
    }
}
