//! Counts the requests of each process while `pulsar top` runs. Like the meters, it counts for all
//! mounts of this daemon.
//!
//! Invariants:
//! - Without a [`Recording`], a request only tests one word here, and nothing is allocated.
//! - A request reads only `status` and `comm` in `/proc`, which never wait for the process.
//!
//! Excludes: the limits of memory (`table`), and the paths of the files.

mod table;

pub use table::{BusyFile, ProcessActivity, ProcessName, RequestCounts};

use foldhash::HashMap;
use linux::look::IfKnown;
use linux::procfs::{self, Status};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use table::Table;

/// The most threads whose processes the recorder remembers.
const THREADS_MAX: usize = 4096;
/// A new process usually calls `exec` soon, so each of its first requests reads its name again.
const EARLY_REQUESTS: u64 = 8;
/// Later, only one in this many does.
const REQUESTS_PER_LOOK: u64 = 256;

static IS_RECORDING: AtomicBool = AtomicBool::new(false);
static RECORDER: LazyLock<Mutex<Recorder>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Recorder {
    threads: HashMap<u32, KnownThread>,
    /// One for each recording.
    tables: Vec<Arc<Mutex<Table>>>,
}

struct KnownThread {
    process: Arc<ProcessName>,
    requests: u64,
}

impl Recorder {
    /// The process of a thread, unless it is time to look at it again.
    fn recall(&mut self, thread: u32) -> Option<Arc<ProcessName>> {
        let known = self.threads.get_mut(&thread)?;
        known.requests += 1;
        let is_due = known.requests < EARLY_REQUESTS
            || known.requests.is_power_of_two()
            || known.requests.is_multiple_of(REQUESTS_PER_LOOK);
        (!is_due).then(|| known.process.clone())
    }

    /// A thread that has ended keeps its last name.
    fn remember(&mut self, thread: u32, found: Option<ProcessName>) -> Arc<ProcessName> {
        if self.threads.len() >= THREADS_MAX && !self.threads.contains_key(&thread) {
            self.threads.clear();
        }

        let known = self.threads.entry(thread).or_insert_with(|| KnownThread {
            process: Arc::new(ProcessName::unseen(thread)),
            requests: 0,
        });
        if let Some(found) = found {
            known.process = Arc::new(found);
        }
        known.process.clone()
    }
}

fn identify(thread: u32) -> Option<ProcessName> {
    let status = Status::of(thread).if_known()?;
    let pid = status.number("Tgid", 0)?;
    Some(ProcessName {
        pid: Some(pid),
        parent: status.number("PPid", 0),
        uid: status.number("Uid", 1),
        command: procfs::name(pid).if_known()?,
    })
}

/// Whether anybody wants [`record`] to be called.
#[inline(always)]
pub(crate) fn is_recording() -> bool {
    IS_RECORDING.load(Ordering::Relaxed)
}

/// Adds the work of a thread to all recordings.
pub(crate) fn record(thread: u32, file: BusyFile, counts: RequestCounts) {
    let known = RECORDER.lock().recall(thread);
    let found = match known {
        Some(_) => None,
        None => identify(thread),
    };

    let mut recorder = RECORDER.lock();
    if recorder.tables.is_empty() {
        return;
    }
    let process = known.unwrap_or_else(|| recorder.remember(thread, found));
    for table in &recorder.tables {
        table.lock().add(&process, file, counts);
    }
}

/// Counts the requests of each process until it is dropped.
#[derive(Debug)]
pub struct Recording(Arc<Mutex<Table>>);

impl Recording {
    /// Begins to count.
    pub fn begin() -> Recording {
        let table = Arc::<Mutex<Table>>::default();
        let mut recorder = RECORDER.lock();
        recorder.tables.push(table.clone());
        IS_RECORDING.store(true, Ordering::Relaxed);
        Recording(table)
    }

    /// The processes that have appeared since the last call of this function or of `take`.
    pub fn newcomers(&self) -> Vec<Arc<ProcessName>> {
        self.0.lock().take_newcomers()
    }

    /// The counts so far. The recording continues from zero.
    pub fn take(&self) -> Vec<ProcessActivity> {
        let table = std::mem::take(&mut *self.0.lock());
        table.into_processes()
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        let mut recorder = RECORDER.lock();
        recorder.tables.retain(|table| !Arc::ptr_eq(table, &self.0));
        if recorder.tables.is_empty() {
            IS_RECORDING.store(false, Ordering::Relaxed);
            *recorder = Recorder::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_recording_ends_all_counting() {
        let thread = nix::unistd::gettid().as_raw() as u32;
        let first = Recording::begin();
        let second = Recording::begin();
        record(thread, table::tests::file(1), RequestCounts::CALL);
        assert_eq!(first.take()[0].name.pid, Some(std::process::id()));

        drop(first);
        record(thread, table::tests::file(1), RequestCounts::CALL);
        assert!(is_recording());
        assert_eq!(second.take()[0].counts.calls, 2);

        drop(second);
        assert!(!is_recording());
        assert_eq!(RECORDER.lock().threads.capacity(), 0);
    }
}
