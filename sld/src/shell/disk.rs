//! The state of one file system's shared logical disk on this node.
//!
//! One mutex guards write-behind, cache and allocator together, and a commit is one short section
//! under it.

use super::fetch::Fetched;
use super::handover::Handovers;
use super::losses::Losses;
use super::node::Node;
use super::recall::Recaller;
use super::relocation::Relocations;
use super::reverts::Reverts;
use super::snapshot_point::CommitBarrier;
use super::view::Scope;
use crate::api::{Block, Content, ObjectId, Purpose, Upcalls, Usage, Use, ZEROS};
use crate::blocks::allocator::{Allocator, HOLE_BLOCKS, Outcome, Question, RegionId};
use crate::blocks::cache::Cache;
use crate::blocks::scatter::Scatter;
use crate::blocks::search::Situation;
use crate::blocks::vetting::Vetting;
use crate::blocks::writeback::{FlushId, Submission, WriteBack};
use crate::blocks::young::Young;
use crate::tokens::holder::Forgotten;
use cluster::{BlockNo, Config, Epoch, FsId, Incarnation, MirrorId, VecMap, VecSet};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// Up to this size, round trips decide the time of a flush.
pub(super) const SMALL_BYTES: usize = 1 << 20;
/// After this time without a small flush, the disk expects no further one.
pub(super) const SYNC_PAUSE: Duration = Duration::from_secs(10);

pub(super) struct State {
    pub(super) wb: WriteBack,
    pub(super) vetting: Vetting,
    pub(super) scatter: Scatter,
    /// Groups of an earlier incarnation. They go out before all others.
    pub(super) again: Vec<Submission>,
    /// The number of groups whose end the mirrors have not reported yet.
    pub(super) writing: usize,
    /// The incarnation that may write the versions.
    pub(super) incarnation: Incarnation,
    /// Set from the node's departure until its return has sorted the versions out. It has the uses
    /// of the former regions.
    pub(super) parked: Option<VecMap<RegionId, Use>>,
    /// The parked inodes whose frees have reached the disks. Nobody misses the rest of their
    /// changes.
    pub(super) removed: BTreeSet<ObjectId>,
    /// The number of parked objects whose changes a revert has dropped. The return reports it.
    pub(super) abandoned_objects: usize,
    /// All mirrors that the file system has had. After its deletion, only they identify its tokens.
    pub(super) known_mirrors: BTreeSet<MirrorId>,
    /// The mirrors that wait for a repair.
    pub(super) suspects: VecSet<MirrorId>,
    /// The last epoch in which the disks are known to match this state.
    pub(super) epoch: Epoch,
    pub(super) cache: Cache<Fetched>,
    pub(super) allocator: Allocator,
    /// Generation of the tokens. It changes when the node loses them all.
    pub(super) generation: u64,
    pub(super) flushes: VecMap<FlushId, oneshot::Sender<()>>,
    /// Callers that wait for the lease of a region.
    pub(super) leases: VecMap<RegionId, super::lease::Applicant>,
    /// The region that was leased last. It stays until this closes.
    pub(super) grace: Option<(ObjectId, oneshot::Receiver<()>)>,
    /// The use of the next region that is leased.
    pub(super) lease_for: Use,
    pub(super) losses: Losses,
    /// Number of losses that the upcall `lost` has not reported to the file system yet.
    pub(super) untold: u32,
    /// Flushes that have failed, or had nothing left to do. Their callers continue once the upcalls
    /// were made.
    pub(super) broken: Vec<oneshot::Sender<()>>,
    pub(super) usage: Usage,
    /// The time at which `usage` expires.
    pub(super) usage_until: cluster::Instant,
    /// The used blocks of each mirror at its last reply. They stand in for a late one, as during
    /// the epoch of a trim. Unlike the free blocks, no trim or refill changes them.
    pub(super) last_used: VecMap<MirrorId, u64>,
    /// When something was last written, here or to the disks.
    pub(super) moved: cluster::Instant,
    /// The time of the last call of `start_writeback`.
    pub(super) writeback_asked_at: cluster::Instant,
    /// Until this time, programs count as waiting for small flushes.
    pub(super) syncs_until: cluster::Instant,
    /// Until this time, the node asks for no region for windows.
    pub(super) windows_from: cluster::Instant,
    /// Until this time, no stream waits for a region with other peers.
    pub(super) streams_from: cluster::Instant,
    /// Until these times, no file waits for a hole of each length.
    pub(super) holes_from: [cluster::Instant; HOLE_BLOCKS.len()],
    /// Until this time, a use that has spilled does not search its own mirrors again.
    pub(super) spills_until: cluster::Instant,
    /// Until this time, the node sends no early data.
    pub(super) early_from: cluster::Instant,
    pub(super) relocations: Relocations,
    pub(super) handovers: Handovers,
    pub(super) commit_barrier: CommitBarrier,
}

/// The state of a disk that all its clones share.
pub(super) struct DiskShared {
    pub(super) node: Arc<Node>,
    pub(super) fs: FsId,
    pub(super) state: Mutex<State>,
    pub(super) upcalls: OnceLock<Arc<dyn Upcalls>>,
    /// Wakes the task `drive` in `driver`, which hands the wanted versions to the mirrors.
    pub(super) wake_driver: Notify,
    /// Signalled when there are fewer dirty bytes, and when the commit barrier changes.
    pub(super) cache_space: Notify,
    /// Held by the caller that asks for regions, so that only one does so at a time.
    pub(super) leasing: tokio::sync::Mutex<()>,
    /// The configuration that a search has seen last, with the facts that follow from it alone.
    pub(super) planned: Mutex<VecMap<Scope, (Arc<Config>, Situation)>>,
    /// The configuration that `has_older_copy` has seen last, with its answer.
    pub(super) older_copy: Mutex<Option<(Arc<Config>, bool)>>,
    pub(super) recaller: Recaller,
    pub(super) reverts: Reverts,
}

/// The shared logical disk of one file system, seen from this node. Cheap to clone.
#[derive(Clone)]
pub struct PulsarDisk {
    pub(super) shared: Arc<DiskShared>,
    pub(super) purpose: Purpose,
    /// The epoch in which [`crate::Disk::until_revert`] has made this handle.
    pub(super) bound_to: Option<Epoch>,
}

impl DiskShared {
    /// Starts a disk. `generation` and `epoch` are those of the tokens.
    pub(super) fn start(node: &Arc<Node>, fs: FsId, generation: u64, epoch: Epoch) -> Arc<Self> {
        let mut cache = Cache::new(node.options.cache_bytes);
        cache.set_limit(node.cache_limit.load(Ordering::Relaxed));

        let disk = Arc::new(DiskShared {
            node: node.clone(),
            fs,
            state: Mutex::new(State {
                wb: WriteBack::planted(node.options.planted),
                vetting: Vetting::default(),
                scatter: Scatter::default(),
                again: Vec::new(),
                writing: 0,
                incarnation: Incarnation::default(),
                parked: None,
                removed: BTreeSet::new(),
                abandoned_objects: 0,
                known_mirrors: BTreeSet::new(),
                suspects: VecSet::new(),
                epoch,
                cache,
                allocator: Allocator::default(),
                generation,
                flushes: VecMap::new(),
                leases: VecMap::new(),
                grace: None,
                lease_for: Use::Data,
                losses: Losses::default(),
                untold: 0,
                broken: Vec::new(),
                usage: Usage::default(),
                usage_until: cluster::Instant(0),
                last_used: VecMap::new(),
                moved: node.cluster.now(),
                writeback_asked_at: cluster::Instant(0),
                syncs_until: cluster::Instant(0),
                windows_from: cluster::Instant(0),
                streams_from: cluster::Instant(0),
                holes_from: [cluster::Instant(0); HOLE_BLOCKS.len()],
                spills_until: cluster::Instant(0),
                early_from: cluster::Instant(0),
                relocations: Relocations::default(),
                handovers: Handovers::default(),
                commit_barrier: CommitBarrier::default(),
            }),
            upcalls: OnceLock::new(),
            wake_driver: Notify::new(),
            cache_space: Notify::new(),
            leasing: tokio::sync::Mutex::new(()),
            planned: Mutex::default(),
            older_copy: Mutex::default(),
            recaller: Recaller::default(),
            reverts: Reverts::default(),
        });

        disk.look_around(&node.cluster.view().borrow().config);
        node.spawn(disk.clone().drive());
        disk
    }

    /// Handles blocks that are free again. No node may have a token on them as inodes when they are
    /// allocated again.
    pub(super) fn came_back(self: &Arc<Self>, blocks: &[(BlockNo, ObjectId)]) {
        if blocks.is_empty() {
            return;
        }

        let mut outcome = Outcome::default();
        let dropped = self.node.step(|t, now, step| {
            let mut dropped = Vec::new();
            for (b, of) in blocks {
                let object = ObjectId::Inode(b.pack());
                // A data block has no such token. If this node has one, the block is already an
                // inode of another node.
                let token = if *of == object {
                    t.with(now, step, |h, out| h.forget(object, out))
                } else {
                    Forgotten::Absent
                };
                let mut state = self.state.lock();
                state.allocator.freed(*b, token, &mut outcome);
                if matches!(token, Forgotten::Dropped | Forgotten::Released) {
                    state.cache.drop_object(object);
                    dropped.push(object);
                }
            }

            dropped
        });

        if let Some(upcalls) = self.upcalls.get() {
            for object in dropped {
                // There is no need to wait. The object no longer exists, and its successor has
                // another generation.
                let _ = upcalls.revoked(object, None);
            }
        }
        self.outcome(outcome);
    }

    pub(super) fn outcome(self: &Arc<Self>, outcome: Outcome) {
        if outcome == Outcome::default() {
            return;
        }
        self.node.step(|t, now, step| {
            t.with(now, step, |h, out| {
                for b in outcome.unreserve {
                    h.unreserve(b, out);
                }
                for (b, question) in outcome.answers {
                    super::node::answer(h, ObjectId::Inode(b.pack()), question, out);
                }
            });
        });
    }

    /// Handles a query about an inode that is not held here. Returns false if the answer must wait.
    /// Call this under the `tokens` lock.
    pub(super) fn asked(&self, object: ObjectId, question: Question) -> bool {
        let ObjectId::Inode(packed) = object else {
            return true;
        };
        self.state
            .lock()
            .allocator
            .asked(BlockNo::unpack(packed), question)
    }

    /// Handles the grant of an inode's token whose region is leased here. Call this under the
    /// `tokens` lock.
    pub(super) fn known(&self, object: ObjectId) {
        if let ObjectId::Inode(packed) = object {
            self.state.lock().allocator.known(BlockNo::unpack(packed));
        }
    }

    /// Records that no node has a token any more on an inode that was freed. Call this under the
    /// `tokens` lock.
    pub(super) fn forgotten(&self, object: ObjectId) {
        if let ObjectId::Inode(packed) = object {
            self.state
                .lock()
                .allocator
                .forgotten(BlockNo::unpack(packed));
        }
    }

    pub(super) fn stop(&self) {
        let mut state = self.state.lock();
        state.flushes.clear();
        state.broken.clear();
        state.leases.clear();
        state.cache.clear();
        drop(state);
        self.cache_space.notify_waiters();
    }
}

impl State {
    /// Drops the clean blocks, what the node knows of their age, and the groups that have not left.
    pub(super) fn forget_blocks(&mut self) {
        self.vetting = Vetting::default();
        self.again.clear();
        self.cache.clear();
        self.commit_barrier.young = Young::default();
    }

    /// A block's newest contents, dirty or clean.
    pub(super) fn local(&mut self, object: ObjectId, block: BlockNo) -> Option<Block> {
        match self.wb.newest_for(object, block) {
            Some(Content::Data(data)) => Some(data),
            Some(Content::Zeros | Content::Free) => Some(ZEROS),
            None => self.cache.get(object, block),
        }
    }
}
