//! Counts the steps that make small operations dear, so that tests can limit them.
//!
//! Only builds with debug assertions count. These steps are so frequent that the processors would
//! contend for the counters.
//!
//! Excludes: the work that users watch (`meter`).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const IS_ON: bool = cfg!(debug_assertions);

/// Counts one kind of step in this process.
#[derive(Debug)]
pub struct Tally {
    name: &'static str,
    count: AtomicU64,
}

/// The allocations of the threads that read the kernel's requests.
pub static REQUEST_ALLOCATIONS: Tally = Tally::new("request_allocations");
/// The allocations of all other threads.
pub static OTHER_ALLOCATIONS: Tally = Tally::new("other_allocations");
/// The inodes that were decoded in full.
pub static DECODED_INODES: Tally = Tally::new("decoded_inodes");
/// The tokens that operations have used.
pub static TOKEN_USES: Tally = Tally::new("token_uses");
/// The messages to other nodes, without those of the consensus.
pub static MESSAGES: Tally = Tally::new("messages");
/// The beginnings and the ends of the reports that the daemon makes for its alerts.
pub static REPORT_STEPS: Tally = Tally::new("report_steps");

static ALL: [&Tally; 6] = [
    &REQUEST_ALLOCATIONS,
    &OTHER_ALLOCATIONS,
    &DECODED_INODES,
    &TOKEN_USES,
    &MESSAGES,
    &REPORT_STEPS,
];

thread_local! {
    static READS_REQUESTS: Cell<bool> = const { Cell::new(false) };
}

impl Tally {
    const fn new(name: &'static str) -> Tally {
        Tally {
            name,
            count: AtomicU64::new(0),
        }
    }

    /// Its key in the result of [`read_all`].
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Counts one step.
    #[inline]
    pub fn count(&self) {
        if IS_ON {
            self.count.fetch_add(1, Relaxed);
        }
    }
}

/// Declares that this thread reads the kernel's requests.
#[inline]
pub fn mark_request_thread() {
    if IS_ON {
        READS_REQUESTS.set(true);
    }
}

/// Counts an allocation of this thread. It allocates nothing itself.
pub fn count_allocation() {
    if READS_REQUESTS.get() {
        REQUEST_ALLOCATIONS.count();
    } else {
        OTHER_ALLOCATIONS.count();
    }
}

/// All counts since the process started. Empty if this build does not count.
pub fn read_all() -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    if IS_ON {
        for tally in ALL {
            counts.insert(tally.name.to_owned(), tally.count.load(Relaxed));
        }
    }
    counts
}
