//! A program that creates, overwrites, extends and removes files on one node, through all faults.

use super::records::Records;
use crate::common::{LONG, soon};
use cluster::prng::Prng;
use harness::cluster::within;
use nix::sched::{CloneFlags, unshare};
use parking_lot::Mutex;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

const FILES_MAX: usize = 12;
const PAUSE: Duration = Duration::from_millis(200);
/// The blocks of most writes, at most.
const SMALL: u64 = 8;
/// The blocks of the other writes, at most. A large overwrite gets new blocks.
const LARGE: u64 = 300;

struct Shared {
    records: Mutex<Records>,
    /// The errors for which the writer's node has had no reason.
    errors: Mutex<Vec<String>>,
    is_excused: AtomicBool,
    is_over: AtomicBool,
    confirmed: AtomicU64,
}

/// A running writer. The drop ends it.
pub(super) struct Writer {
    pub(super) node: usize,
    pub(super) fs: &'static str,
    shared: Arc<Shared>,
}

fn change_one_file(records: &mut Records, mount: &Path, random: &mut Prng) -> io::Result<()> {
    let most = if random.one_in(8) { LARGE } else { SMALL };
    let count = 1 + random.below(most);
    let files = records.files();
    if files.len() < FILES_MAX {
        return records.create(mount, 0, 0..count);
    }

    let file = files[random.below(files.len() as u64) as usize];
    match records.sure_length(file) {
        Some(length) if !random.one_in(6) => {
            let first = random.below(2 * length).min(length);
            records.write(mount, file, first..first + count)
        }
        _ => records.remove(mount, &[file]),
    }
}

fn work(shared: &Shared, mount: &Path, mut random: Prng) {
    loop {
        std::thread::sleep(PAUSE);
        let mut records = shared.records.lock();
        if shared.is_over.load(Ordering::SeqCst) {
            return;
        }

        match change_one_file(&mut records, mount, &mut random) {
            Ok(()) => _ = shared.confirmed.fetch_add(1, Ordering::SeqCst),
            Err(error) if error.kind() == ErrorKind::StorageFull => {}
            Err(_) if shared.is_excused.load(Ordering::SeqCst) => {}
            Err(error) => shared.errors.lock().push(format!("{mount:?}: {error}")),
        }
    }
}

impl Writer {
    pub(super) fn start(node: usize, fs: &'static str, mount: PathBuf, seed: u64) -> Writer {
        let shared = Arc::new(Shared {
            records: Mutex::new(Records::new(fs, format!("writer{node}"), &mount)),
            errors: Mutex::default(),
            is_excused: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
            confirmed: AtomicU64::new(0),
        });
        let own = shared.clone();
        let (has_started, start) = mpsc::channel();
        std::thread::spawn(move || {
            // A new command would close this thread's files, and so wait for a frozen daemon.
            unshare(CloneFlags::CLONE_FILES).expect("descriptors of its own");
            has_started.send(()).expect("the drill waits");
            work(&own, &mount, Prng::new(seed));
        });
        start.recv().expect("the writer starts");
        Writer { node, fs, shared }
    }

    /// Lets its calls fail until [`Writer::wait_for_progress`], because its node is about to die.
    pub(super) fn excuse(&self) {
        self.shared.is_excused.store(true, Ordering::SeqCst);
    }

    pub(super) fn wait_for_progress(&self) {
        let before = self.confirmed();
        let what = format!("the writer of {} on n{} continues", self.fs, self.node);
        soon(&what, || self.confirmed() > before + 1);
        self.shared.is_excused.store(false, Ordering::SeqCst);
    }

    /// The number of its durable changes.
    pub(super) fn confirmed(&self) -> u64 {
        self.shared.confirmed.load(Ordering::SeqCst)
    }

    /// Panics if it has had errors, or if `mount` lacks any of its changes.
    pub(super) fn check(&self, mount: PathBuf) {
        let shared = self.shared.clone();
        within(LONG, "the check of a writer", move || {
            shared.records.lock().check(&mount);
        });
        let errors = self.shared.errors.lock();
        assert!(errors.is_empty(), "a writer has failed: {errors:?}");
    }

    /// It begins no further change. A check waits for the last one.
    pub(super) fn stop(&self) {
        self.shared.is_over.store(true, Ordering::SeqCst);
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop();
    }
}
