//! Makes `sync` and `syncfs` wait on a mount for which the kernel sends no SYNCFS.
//!
//! Both calls wait for the kernel's flusher, and the flusher waits for the SETATTR with which it
//! writes a dirty inode. So `pulsar-helper` keeps the inode of a file without a name dirty: a
//! *tripwire*. The daemon answers that request once its changes are durable. One page of the file
//! is dirty too, because only a failed write of a page gives `syncfs` an error.
//!
//! `setup` makes a tripwire, and `trips` answers when the kernel writes one. Each serves only once.
//!
//! Invariants:
//! - A change returns only if a tripwire was set after its commit, or if it is durable.
//! - A tripwire counts as gone before the flush for it begins. So that flush covers each change
//!   that has relied on it.
//! - A tripwire keeps the superblock alive and writable. So an idle mount has none.
//! - While nobody syncs, no thread waits and no page is locked for a tripwire.
//!
//! Excludes: the changes of other nodes, which only `sync -f` flushes (`data::sync_command`).

mod setup;
mod trips;

use super::context::Context;
use crate::helper::tripwire::KeptTripwire;
use foldhash::HashMap;
use fuser::INodeNo;
use parking_lot::{Mutex, Once};
use setup::Setup;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use trips::Trip;

/// The nodes from this one on are tripwires. No file or snapshot has them.
const FIRST_NODE: u64 = 0xffff << 48;
/// Each daemon begins at a random one of so many nodes, because an earlier one may have left some.
const STARTS: u64 = 1 << 47;

/// A change waits this long for a tripwire, and then for the disks instead.
const SETUP_WAIT_MAX: Duration = Duration::from_secs(1);
/// An idle mount takes its tripwire down after this time, if all changes are durable.
const IDLE_MIN: Duration = Duration::from_secs(1);
/// It does so after this time in any case, because the changes may be those of another mount.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// How often a stop or an unmount looks whether the tripwires are gone.
const POLL: Duration = Duration::from_millis(2);

/// Tells the administrator why `sync` does not work as usual. Must return at once.
pub type OnSyncTrouble = Arc<dyn Fn(SyncTrouble) + Send + Sync>;

/// A trouble of a mount that gets no SYNCFS.
#[derive(Clone, Debug)]
pub enum SyncTrouble {
    /// A `sync` has returned although the changes are not durable. They stay queued.
    GaveUp,
    /// The mount cannot set a tripwire for this reason, so each change waits for the disks.
    NoTripwire(String),
}

/// Whether a node is that of a tripwire, perhaps of an earlier daemon.
pub(crate) fn is_tripwire(node: INodeNo) -> bool {
    node.0 >= FIRST_NODE
}

/// The tripwires of one mount.
pub(crate) struct Tripwires {
    /// False if the mount gets SYNCFS, or changes nothing.
    are_needed: AtomicBool,
    current: Mutex<Option<(u64, KeptTripwire)>>,
    /// Whether there is a `current` one. It changes only under that lock.
    is_set: AtomicBool,
    /// Whether a change has relied on it since the last look.
    is_used: AtomicBool,
    /// By node: all whose files are open.
    trips: Mutex<HashMap<u64, Arc<Trip>>>,
    /// The files whose stores a trip is fetching.
    fetching: Mutex<Vec<u64>>,
    next_node: AtomicU64,
    setup: Mutex<Option<Setup>>,
    /// Held during a setup. It has the time at which the last one has failed.
    last_failure: tokio::sync::Mutex<Option<Instant>>,
    allowed_dirty_pages: Once,
    /// The time until which the trips so far have used their budget.
    paced_until: Mutex<Instant>,
    /// Whether the node has lost data since the last trip.
    owes_error: AtomicBool,
    /// Whether the administrator has heard of a trip that gave up, since the last good one.
    has_told: AtomicBool,
    on_trouble: OnSyncTrouble,
}

impl Tripwires {
    pub(crate) fn new(are_needed: bool, on_trouble: OnSyncTrouble) -> Tripwires {
        let start = RandomState::new().hash_one(()) % STARTS;
        Tripwires {
            are_needed: are_needed.into(),
            current: Mutex::default(),
            is_set: AtomicBool::new(false),
            is_used: AtomicBool::new(false),
            trips: Mutex::default(),
            fetching: Mutex::default(),
            next_node: AtomicU64::new(FIRST_NODE + start),
            setup: Mutex::default(),
            last_failure: tokio::sync::Mutex::default(),
            allowed_dirty_pages: Once::new(),
            paced_until: Instant::now().into(),
            owes_error: AtomicBool::new(false),
            has_told: AtomicBool::new(false),
            on_trouble,
        }
    }

    /// Whether the kernel sends no SYNCFS for this mount, although programs can change it.
    pub(crate) fn are_needed(&self) -> bool {
        self.are_needed.load(SeqCst)
    }

    /// The kernel has agreed to send SYNCFS.
    pub(crate) fn dismiss(&self) {
        self.are_needed.store(false, SeqCst);
    }

    /// Stops relying on the current tripwire, if `is_meant` accepts its node.
    fn take_current(&self, is_meant: impl Fn(u64) -> bool) -> Option<KeptTripwire> {
        let mut current = self.current.lock();
        let taken = current.take_if(|(node, _)| is_meant(*node));
        self.is_set.store(current.is_some(), SeqCst);
        taken.map(|(_, kept)| kept)
    }

    /// Makes the process write the current tripwire, and so trip it.
    fn take_down(&self) {
        drop(self.take_current(|_| true));
    }
}

impl Context {
    /// Call this between the commit of a change and its reply, without tokens.
    pub(crate) async fn show_change_to_sync(&self) {
        if !self.await_tripwire().await {
            // This fails only while the daemon stops, which reports the loss.
            let _ = Box::pin(self.flush_all_programs()).await;
        }
    }

    /// Returns whether a `sync` from now on will wait for the changes so far.
    pub(crate) async fn await_tripwire(&self) -> bool {
        let tripwires = &self.tripwires;
        if !tripwires.are_needed() {
            return true;
        }

        tripwires.is_used.store(true, SeqCst);
        if tripwires.is_set.load(SeqCst) {
            return true;
        }
        // The box keeps the futures of all other changes small.
        let setting = Box::pin(timeout(SETUP_WAIT_MAX, self.spawn_setup()));
        matches!(setting.await, Ok(Ok(true)))
    }

    /// Like `await_tripwire`, but false on a mount that needs none.
    pub(crate) async fn has_tripwire(&self) -> bool {
        self.tripwires.are_needed() && self.await_tripwire().await
    }

    /// Gives `syncfs` an error, because this node has lost data.
    pub(crate) fn report_loss_to_syncfs(&self) {
        if self.tripwires.are_needed() {
            self.tripwires.owes_error.store(true, SeqCst);
            self.spawn_setup();
        }
    }

    /// Sets a tripwire while the kernel may have stores that the daemon has not seen, and takes it
    /// down once the mount is idle. Call this regularly, with the same `last_use`.
    pub(crate) fn tend_tripwire(&self, last_use: &mut Instant) {
        let tripwires = &self.tripwires;
        let has_stores = !self.files_with_stores().is_empty();
        if tripwires.is_used.swap(false, SeqCst) || has_stores {
            *last_use = Instant::now();
        }
        if !tripwires.is_set.load(SeqCst) {
            if has_stores || tripwires.owes_error.load(SeqCst) {
                self.spawn_setup();
            }
            return;
        }

        let idle = last_use.elapsed();
        let is_durable = || self.loss_guard.unsaved_inodes().is_empty();
        let is_spare = idle >= IDLE_MAX || idle >= IDLE_MIN && is_durable();
        if is_spare && (self.stuck)().is_zero() {
            tripwires.take_down();
        }
    }

    /// Returns when no tripwire holds the superblock. That needs a flush.
    pub(crate) async fn remove_tripwires(&self) {
        self.tripwires.take_down();
        let nodes = Vec::from_iter(self.tripwires.trips.lock().keys().copied());
        for node in nodes {
            while self.tripwires.trips.lock().contains_key(&node) {
                sleep(POLL).await;
            }
        }
    }

    fn files_with_stores(&self) -> Vec<u64> {
        let mut nodes = self.mappings.mappable_files();
        nodes.retain(|node| self.may_have_dirty_pages(*node));
        nodes
    }
}
