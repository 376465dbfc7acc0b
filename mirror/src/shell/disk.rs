//! Runs one disk. A committer makes groups durable, many with one flush. A checkpointer writes them
//! home in slices, and frees a part of the log after each.
//!
//! Invariants:
//! - A writer's groups for a mirror become durable in the order of `write` (`queue`). A group is
//!   answered only after the flush that covers it and all earlier records (`overlap`).
//! - The first failed write or flush faults the disk, which then stops writing and serving. If the
//!   disk is merely full, writes wait (`patient`).
//! - Contents and tags that cannot be read are damaged. The other copies repair them, if the disk
//!   still takes writes.
//! - A checkpoint has at most `CHECKPOINT_PARALLEL` calls in flight, so that the log waits for no
//!   more than these. Flash gets more calls if they are small.
//! - Only the committer appends to the log. Tags, bitmap and logged contents go home only under
//!   `checkpointing`. Labels are written only under `labelling`.

mod batches;
mod cached_tags;
mod cold_reads;
pub(crate) mod config_sync;
mod discards;
mod elevator;
pub(crate) mod front;
mod growth;
mod mend;
pub(crate) mod open;
mod overlap;
mod probes;
mod queue;
mod read_back;
pub(crate) mod reader;
mod reads;
mod scattered;
pub(super) mod summary;
mod suspects;

use crate::api::BlockDevice;
use crate::devices::speed::SCATTERED_PARALLEL;
use crate::events::DiskErrors;
use crate::format::log::RecordKind;
use crate::format::scrub::ScrubRecord;
use crate::format::{Addr, Label, OpenError, TagEntry, first_in_tag_block};
use crate::message::{Damage, WriteHead, WriteMode, Writer};
use crate::server::disk_core::{Checkpoint, DiskCore, FlightBug, Incoming, Plan, has_lost};
use crate::shell::devices::patient::{Condition, PatientDevice};
use crate::shell::disk::open::{Expected, open_core};
use crate::shell::governor::Governor;
use crate::shell::tasks::{Tasks, parallel};
use bytes::Bytes;
use cluster::config::Regions;
use cluster::unflushed::is_no_space;
use cluster::{BLOCK_SIZE, BoxFuture, Epoch, MirrorId, NodeId, VecMap, watch};
use discards::Claim;
use elevator::Elevator;
use overlap::answer;
use parking_lot::Mutex;
use queue::{Queue, Work, is_crowded};
pub(crate) use read_back::Rewritten;
use reads::Streaming;
pub(crate) use reads::{ReadEffort, Unread};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::Instant;

/// The number of blocks from which a read or write of the device takes no further ones.
const RUN_BLOCKS_MAX: usize = 256;
/// The same for the fresh contents of a large batch: 16 MiB.
const LONG_RUN_BLOCKS_MAX: usize = 4096;
/// Number of parallel writes that send fresh contents home, before the log records them.
const FRESH_PARALLEL: usize = 4;
/// Number of parallel writes of a checkpoint.
const CHECKPOINT_PARALLEL: usize = 4;
/// The same for scattered blocks on flash that is in debt. At other times it gets only
/// `SCATTERED_PARALLEL`, because the log may queue behind these writes.
const HURRIED_PARALLEL: usize = 64;
/// Maximum number of requests that are served at a time. Further ones wait. A disk that does not
/// respond delays no other disk's requests.
const QUESTIONS_MAX: usize = 128;
/// Interval between checkpoints if nothing requires an earlier one.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(10);
/// A checkpoint is due if more than this many blocks have contents that are not home yet (64 MiB).
const OVERLAY_BLOCKS_MAX: usize = 16_384;
/// Maximum number of uncertain groups in one reply.
const UNCERTAIN_GROUPS_MAX: usize = 4096;
/// An upper estimate of the size of a slot in a message, without its contents.
const SLOT_BYTES: usize = 80;

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The write is durable.
    Written,
    /// A newer epoch has begun, and the write was dropped.
    Stale(Epoch),
    /// The disk has failed.
    Faulted,
}

pub(crate) type Done = Box<dyn FnOnce(Outcome) + Send>;

/// The error of calls to a disk that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Faulted;

/// The result of reading a block.
#[derive(Clone, Debug)]
pub(crate) enum Got {
    Block(TagEntry, Option<Bytes>),
    Damaged(Damage),
}

/// A disk's numbers for the status.
pub(crate) struct Counts {
    /// The blocks of the log that are in use.
    pub log_used: u64,
    pub log_blocks: u64,
    /// The blocks whose contents are only in the log.
    pub not_home: u64,
    /// See [`DiskCore::conflicts`].
    pub conflicts: u64,
}

/// An event of a disk, for the disk's owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum News {
    /// The disk has failed.
    Faulted { why: String },
    /// The tags of these blocks of the data area cannot be read, so the blocks are damaged.
    TagsLost { blocks: Range<Addr>, why: String },
    /// The device has returned a block that a repair has written.
    Repaired(Rewritten),
    /// It cannot read this many such blocks.
    Worn { blocks: u64 },
}

pub(crate) type OnNews = Box<dyn Fn(News) + Send + Sync>;

/// The regions of a disk's copies that may have blocks of the former users of their places.
pub(crate) type Doubts = VecMap<MirrorId, Regions>;

pub(crate) struct Disk {
    device: Arc<PatientDevice>,
    core: Mutex<DiskCore>,
    /// Locked after the core.
    queue: Mutex<Queue>,
    /// Wakes the committer.
    wake: Notify,
    /// Wakes the checkpointer.
    checkpoint: Notify,
    faulted: AtomicBool,
    on_news: OnNews,
    /// Held during a checkpoint.
    checkpointing: tokio::sync::Mutex<()>,
    /// Each batch shares this from its choice to its commit, so that the log keeps its size.
    appending: Arc<tokio::sync::RwLock<()>>,
    pub scrub: watch::Sender<ScrubRecord>,
    /// Signalled when `scrub` has a change that must not wait for the next regular save.
    pub save_due: Notify,
    /// Held by the repair of suspect blocks, and by a scrub that wants to count its own findings.
    pub repairing: tokio::sync::Mutex<()>,
    unverified: read_back::SharedUnverified,
    /// Held from the creation of a label until it is written.
    labelling: Arc<tokio::sync::Mutex<()>>,
    /// Held while a stream's tags are read ahead.
    reading_ahead: tokio::sync::Mutex<()>,
    elevator: Elevator,
    pub questions: Semaphore,
    pub governor: Arc<Governor>,
    /// Whether the disk has dropped out, and must not return yet.
    pub is_held_out: AtomicBool,
    /// `None` until the first recovery after the disk was opened.
    pub doubts: Mutex<Option<Doubts>>,
    claims: discards::Claims,
    awaited: Mutex<front::Awaited>,
    probes: Mutex<probes::Probes>,
    /// The last epoch in which `can_be_source` has probed the devices.
    probed_in: tokio::sync::Mutex<Epoch>,
    /// Held during a growth, and while the front moves.
    growing: tokio::sync::Mutex<()>,
    rounds: config_sync::Rounds,
}

impl Disk {
    /// Opens a disk and starts its tasks.
    #[cfg(test)]
    pub(crate) async fn open(
        device: Arc<PatientDevice>,
        expected: Expected,
        tags_max: usize,
        on_news: OnNews,
        tasks: &Tasks,
    ) -> Result<Arc<Disk>, OpenError> {
        let core = Disk::replay(&device, expected, tags_max).await?;
        Ok(Disk::start(device, core, on_news, tasks))
    }

    /// Replays the log of a disk. Gives up if the disk does not respond.
    pub(crate) async fn replay(
        device: &Arc<PatientDevice>,
        expected: Expected,
        tags_max: usize,
    ) -> Result<DiskCore, OpenError> {
        let replay = Disk::replay_patiently(device, expected, tags_max);
        let mut condition = device.condition();
        tokio::select! {
            biased;
            core = replay => core,
            _ = condition.wait_for(|c| c.silent) => {
                let error = io::Error::new(io::ErrorKind::TimedOut, "it does not answer");
                Err(OpenError::Io(error))
            }
            () = device.look_after() => unreachable!("it never ends"),
        }
    }

    /// Replays the log of a disk, however long its reads take.
    pub(crate) async fn replay_patiently(
        device: &Arc<PatientDevice>,
        expected: Expected,
        tags_max: usize,
    ) -> Result<DiskCore, OpenError> {
        let mut core = open_core(device, expected, tags_max).await?;
        device.segmented().raw.resize(core.geometry.blocks).await?;
        // A daemon that has crashed may have left its last records in a cache. They count as
        // durable from now on, also for the other nodes.
        device.flush().await?;
        mend::after_replay(device, &mut core).await?;
        Ok(core)
    }

    /// Starts the tasks of a disk.
    pub(crate) fn start(
        device: Arc<PatientDevice>,
        mut core: DiskCore,
        on_news: OnNews,
        tasks: &Tasks,
    ) -> Arc<Disk> {
        let lost = core.take_tags_lost();
        let disk = Arc::new(Disk {
            device,
            scrub: watch::Sender::new(core.label().scrub),
            save_due: Notify::new(),
            repairing: tokio::sync::Mutex::new(()),
            unverified: Arc::default(),
            appending: Arc::default(),
            core: Mutex::new(core),
            queue: Mutex::new(Queue::default()),
            wake: Notify::new(),
            checkpoint: Notify::new(),
            faulted: AtomicBool::new(false),
            on_news,
            checkpointing: tokio::sync::Mutex::new(()),
            labelling: Arc::default(),
            reading_ahead: tokio::sync::Mutex::new(()),
            elevator: Elevator::default(),
            questions: Semaphore::new(QUESTIONS_MAX),
            governor: Governor::new(),
            is_held_out: AtomicBool::new(false),
            doubts: Mutex::default(),
            claims: discards::Claims::default(),
            awaited: Mutex::default(),
            probes: Mutex::default(),
            probed_in: tokio::sync::Mutex::default(),
            growing: tokio::sync::Mutex::new(()),
            rounds: config_sync::Rounds::default(),
        });

        disk.tell_tags_lost(lost);
        let device = Arc::clone(&disk.device);
        tasks.spawn(async move { device.look_after().await });

        // The copy of the configuration is often the only write to a disk without copies.
        let watched = Arc::clone(&disk);
        tasks.spawn(async move { watched.fault(&watched.device.failure().await) });

        tasks.spawn(Arc::clone(&disk).run_committer());
        tasks.spawn(Arc::clone(&disk).run_checkpointer());
        tasks.spawn(Arc::clone(&disk).run_discarder());
        tasks.spawn(Arc::clone(&disk).run_read_back());
        disk
    }

    async fn run_checkpointer(self: Arc<Self>) {
        loop {
            let asked = tokio::time::timeout(CHECKPOINT_EVERY, self.checkpoint.notified()).await;
            if self.is_faulted() {
                return;
            }
            if asked.is_err() && self.awaits_upgrade() {
                continue;
            }
            if let Err(e) = self.checkpoint_once().await {
                self.fault(&e);
            }
        }
    }

    pub(crate) fn is_faulted(&self) -> bool {
        self.faulted.load(Ordering::Acquire)
    }

    /// The device, for data that other layers keep on the disk.
    pub(crate) fn device(&self) -> Arc<dyn BlockDevice> {
        Arc::clone(&self.device) as Arc<dyn BlockDevice>
    }

    pub(crate) fn errors(&self) -> DiskErrors {
        DiskErrors {
            read: self.device.segmented().reader.errors(),
            ..*self.device.errors.lock()
        }
    }

    /// See `PatientDevice::lacks_space_for_long`.
    pub(crate) async fn lacks_space_for_long(&self) {
        self.device.lacks_space_for_long().await;
    }

    /// See `PatientDevice::leave_out_when_full`.
    pub(crate) async fn leave_out_when_full<'a>(
        &self,
        is_spare: impl Fn() -> cluster::BoxFuture<'a, bool>,
    ) {
        self.device.leave_out_when_full(is_spare).await;
    }

    /// The condition that stalls the disk, if any.
    pub(crate) fn condition(&self) -> watch::Receiver<Condition> {
        self.device.condition()
    }

    /// Gives access to the core, to read it or to change it in memory only.
    pub(crate) fn with<T>(&self, f: impl FnOnce(&mut DiskCore) -> T) -> T {
        f(&mut self.core.lock())
    }

    /// Marks the disk as permanently failed. All pending calls fail with `Faulted`, and the disk
    /// stops serving.
    pub(crate) fn fault(&self, why: &io::Error) {
        if self.faulted.swap(true, Ordering::AcqRel) {
            return;
        }

        tracing::error!("disk failed: {why}");
        // An SSD may serve other disks, so only its own failure closes it.
        self.device.segmented().raw.back().close();

        let waiting = {
            let mut queue = self.queue.lock();
            queue.closed = true;
            std::mem::take(&mut queue.work)
        };
        for work in waiting {
            if let Work::Log(_, done) = work {
                done(Outcome::Faulted);
            }
        }

        self.wake.notify_one();
        (self.on_news)(News::Faulted {
            why: why.to_string(),
        });
    }

    fn tell_tags_lost(&self, lost: Vec<(u32, String)>) {
        for (block, why) in lost {
            tracing::error!("tag block {block} cannot be read: {why}");
            let first = first_in_tag_block(block);
            let end = self
                .with(|c| c.geometry.data_blocks)
                .min(first_in_tag_block(block + 1));
            (self.on_news)(News::TagsLost {
                blocks: first..end,
                why,
            });
        }
    }

    // --- writing ---

    /// Queues a group. Calls `done` once the group is durable or refused, but never from within
    /// this call. If the disk accepts no more work, returns `done` instead.
    pub(crate) fn write(&self, mut incoming: Incoming, done: Done) -> Result<(), Done> {
        self.shield_small_writes(&mut incoming);
        let mut queue = self.queue.lock();
        if queue.closed {
            return Err(done);
        }
        if matches!(incoming.head.mode, WriteMode::Repair { .. }) {
            self.device.errors.lock().damaged += 1;
        }
        let done = self.reading_back(&incoming, done);
        queue.work.push_back(Work::Log(incoming, done));
        drop(queue);
        // The task `run_committer` takes the group in its next batch, and calls `done`.
        self.wake.notify_one();
        Ok(())
    }

    /// For each writer, a number that grows from call to call while its groups wait here, and the
    /// device works.
    pub(crate) fn strides(&self) -> VecMap<NodeId, u64> {
        let changes = self.device.changes();
        let Queue {
            work,
            committing,
            strides,
            ..
        } = &mut *self.queue.lock();
        for work in work.iter() {
            if let Work::Log(group, _) = work {
                strides.insert(group.head.writer.node, changes);
            }
        }
        for writer in committing.iter() {
            strides.insert(*writer, changes);
        }
        strides.clone()
    }

    /// Like `write`, but waits for the result.
    #[cfg(test)]
    pub(crate) async fn write_wait(&self, incoming: Incoming) -> Outcome {
        let (tx, rx) = oneshot::channel();
        let done = Box::new(move |outcome| {
            let _ = tx.send(outcome);
        });
        if self.write(incoming, done).is_err() {
            return Outcome::Faulted;
        }
        rx.await.unwrap_or(Outcome::Faulted)
    }

    /// Drops queued writes of epochs before `epoch`. Their writers send them again.
    pub(crate) fn purge(&self, epoch: Epoch) {
        let mut back = Vec::new();
        {
            let mut queue = self.queue.lock();
            let mut keep = VecDeque::new();
            for work in std::mem::take(&mut queue.work) {
                match work {
                    Work::Log(incoming, done)
                        if incoming.epoch < epoch && incoming.kind == RecordKind::Write =>
                    {
                        back.push(done)
                    }
                    other => keep.push_back(other),
                }
            }

            queue.work = keep;
            queue.forget_loads();
        }

        for done in back {
            done(Outcome::Stale(epoch));
        }
        self.wake.notify_one();
    }

    /// Waits until everything queued so far is durable or refused. Returns false if the disk has
    /// failed.
    pub(crate) async fn barrier(&self) -> bool {
        let (tx, rx) = oneshot::channel();
        {
            let mut queue = self.queue.lock();
            if queue.closed {
                return false;
            }
            queue.work.push_back(Work::Barrier(tx));
        }
        self.wake.notify_one();
        rx.await.is_ok() && !self.is_faulted()
    }

    /// Makes a batch durable through the log, then reports the outcome to each write's callback. If
    /// fresh data finds no space at home, requeues the batch instead. Returns any other I/O error,
    /// so that the caller faults the disk.
    async fn commit_alone(&self, groups: Vec<(Incoming, Done)>) -> io::Result<()> {
        let (mut writes, mut dones): (Vec<_>, Vec<_>) = groups.into_iter().unzip();
        while !writes.is_empty() {
            let has_fresh_data = writes.iter().any(|write| write.head.fresh_data);
            let for_retry = has_fresh_data.then(|| writes.clone());

            writes = match (self.log_writes(writes).await, for_retry) {
                (Ok(rest), _) => rest,
                (Err(error), Some(writes)) if is_no_space(&error) => {
                    self.with(|core| core.flight.abandon());
                    self.again_through_log(writes, dones);
                    return Ok(());
                }
                (Err(error), _) => {
                    answer(dones, Outcome::Faulted);
                    return Err(error);
                }
            };

            answer(dones.drain(..dones.len() - writes.len()), Outcome::Written);
        }
        Ok(())
    }

    /// Requeues writes whose fresh contents found no space at home. The log's space was allocated
    /// when the disk was formatted, so it takes the contents for now. Besides, a write in the queue
    /// can be dropped when an epoch ends, but a write in flight cannot.
    fn again_through_log(&self, writes: Vec<Incoming>, dones: Vec<Done>) {
        let mut queue = self.queue.lock();
        if self.is_faulted() {
            drop(queue);
            answer(dones, Outcome::Faulted);
            return;
        }

        for (mut incoming, done) in writes.into_iter().zip(dones).rev() {
            incoming.head.fresh_data = false;
            queue.work.push_front(Work::Log(incoming, done));
        }
        drop(queue);
        self.wake.notify_one();
    }

    /// Makes a batch durable, and then visible. Returns [`Plan::rest`].
    async fn log_writes(&self, writes: Vec<Incoming>) -> io::Result<Vec<Incoming>> {
        let (mut plan, _claim) = self.prepare(writes).await?;
        let rest = std::mem::take(&mut plan.rest);
        let time = self.append_records(&plan).await?;
        self.make_visible(plan, time);
        Ok(rest)
    }

    /// Plans a batch, and writes all that must precede its records.
    async fn prepare(&self, mut writes: Vec<Incoming>) -> io::Result<(Plan, Claim<'_>)> {
        self.require_back_for(&writes).await?;
        let claim = self.avoid_discards(&mut writes);
        let plan = self.plan(writes).await?;
        self.allow_scattered_records(&plan).await?;
        self.protect_older_label().await?;
        self.write_fresh(&plan).await?;
        Ok((plan, claim))
    }

    /// Commits the oldest batch in flight, whose append has taken this time.
    fn make_visible(&self, plan: Plan, time: Duration) {
        let mut core = self.core.lock();
        if self.has_front() {
            core.speed.note_append_to_front();
        } else {
            core.speed.note_batch(time, plan.bytes());
        }
        core.commit(plan);
        core.evict_tags();
        let is_checkpoint_due = is_crowded(core.log())
            || core.is_in_debt()
            || core.tags_crowded()
            || core.dirty().0 > OVERLAY_BLOCKS_MAX;
        drop(core);

        if is_checkpoint_due {
            // The task `run_checkpointer` writes the blocks home, and frees the log.
            self.checkpoint.notify_one();
        }
    }

    /// Loads the tag blocks of a batch, and plans it.
    async fn plan(&self, writes: Vec<Incoming>) -> io::Result<Plan> {
        let is_stream = writes
            .iter()
            .any(|write| write.head.fresh_data && write.head.slots.len() >= reads::STREAM_BLOCKS);
        loop {
            // The check and the plan share one lock, because a read may evict the tag blocks.
            let missing = {
                let mut core = self.core.lock();
                let missing = core.missing(writes.iter());
                if missing.is_empty() {
                    return Ok(core.plan(writes));
                }
                missing
            };

            let streaming = match (is_stream, self.with(|core| core.speed.is_slow())) {
                (false, _) => Streaming::No,
                (true, false) => Streaming::Perhaps,
                (true, true) => Streaming::Surely,
            };
            self.load_tags_for(streaming, missing, ReadEffort::Thorough)
                .await;
            if self.is_faulted() {
                return Err(io::Error::other("the disk has failed"));
            }
        }
    }

    /// Writes the contents that bypass the log to their home.
    async fn write_fresh(&self, plan: &Plan) -> io::Result<()> {
        if plan.home.is_empty() {
            return Ok(());
        }

        let mut home = plan.home.clone();
        home.sort_unstable_by_key(|(addr, _)| *addr);
        let (start, is_slow) = self.with(|c| (c.geometry.data_start, c.speed.is_slow()));

        // Parallel writes overtake each other, and a rotating disk would seek between them.
        let bytes: usize = home.iter().map(|(_, data)| data.len()).sum();
        let (calls, run_blocks) = if is_slow || bytes >= LONG_RUN_BLOCKS_MAX * BLOCK_SIZE {
            (1, LONG_RUN_BLOCKS_MAX)
        } else {
            (FRESH_PARALLEL, RUN_BLOCKS_MAX)
        };
        let writes = runs(start, home, run_blocks)
            .map(|(at, run)| -> BoxFuture<'_, _> { Box::pin(self.device.write_now(at, run)) });
        for written in parallel(calls, writes.collect()).await {
            written?;
        }
        self.with(|core| core.speed.note_stream(bytes / BLOCK_SIZE));

        // A replay trusts a record that is not hasty, so its contents must be durable before it.
        // A record in a front shares no flush with them.
        if !plan.is_hasty || self.has_front() {
            self.device.flush().await?;
        }
        Ok(())
    }

    /// Appends a batch's records to the log, and flushes. They wrap around at the log's end.
    /// Returns the time that this has taken.
    async fn append_records(&self, plan: &Plan) -> io::Result<Duration> {
        let began = Instant::now();
        let geometry = self.with(|c| c.geometry);
        let ring = self.with(|c| c.log().blocks());
        let bytes_to_end = (ring - plan.pos) as usize * BLOCK_SIZE;
        let (at_head, wrapped) = split_parts(&plan.parts, bytes_to_end);

        let head = geometry.log_start + plan.pos;
        if self.has_front() {
            self.device.write_to_front(head, at_head).await?;
            if !wrapped.is_empty() {
                self.device
                    .write_to_front(geometry.log_start, wrapped)
                    .await?;
            }
        } else if wrapped.is_empty() {
            self.end_append(plan, head, at_head).await?;
        } else {
            self.device.write(head, at_head).await?;
            self.end_append(plan, geometry.log_start, wrapped).await?;
        }
        Ok(began.elapsed())
    }

    /// Writes the last part of an append, and flushes.
    async fn end_append(&self, plan: &Plan, at: u64, parts: Vec<Bytes>) -> io::Result<()> {
        if !plan.follows_others {
            return self.device.write_and_flush(at, parts).await;
        }

        // Flushes take turns, because the kernel reports a loss to only one of them. The single
        // call would keep its turn during the write, and so hold up the earlier appends.
        self.device.write(at, parts).await?;
        if cfg!(test) && self.with(|core| core.flight.has_bug(FlightBug::FlushesAtOnce)) {
            return self.device.segmented().flush().await;
        }
        self.device.flush().await
    }

    /// Performs writes of a checkpoint, with neighbouring blocks coalesced.
    /// `blocks` is sorted: (block from `start` on, contents).
    async fn write_runs(&self, start: u64, blocks: Vec<(impl Into<u64>, Bytes)>) -> io::Result<()> {
        let count = blocks.len();
        let writes: Vec<_> = runs(start, blocks, RUN_BLOCKS_MAX)
            .map(|(at, run)| self.device.write(at, run))
            .collect();

        // The deep queue has about as many bytes as the usual one with full runs.
        let run_blocks = count / writes.len().max(1);
        let is_in_debt = self.with(|core| core.is_in_debt());
        let has_depth = |calls: usize| run_blocks * calls <= RUN_BLOCKS_MAX * CHECKPOINT_PARALLEL;
        // The class alone decides, because only a deep queue can refute that an SSD seeks.
        let is_flash = self.with(|core| core.speed.is_flash());
        let calls = if is_flash && is_in_debt && has_depth(HURRIED_PARALLEL) {
            HURRIED_PARALLEL
        } else if is_flash && has_depth(SCATTERED_PARALLEL) {
            SCATTERED_PARALLEL
        } else {
            CHECKPOINT_PARALLEL
        };
        parallel(calls, writes).await.into_iter().collect()
    }

    // --- checkpoint ---

    /// Runs a checkpoint to its end, even if the caller stops waiting. Returns false if the disk
    /// has failed.
    pub(crate) async fn checkpoint_detached(self: &Arc<Self>) -> bool {
        if self.awaits_upgrade() {
            return !self.is_faulted();
        }

        let disk = Arc::clone(self);
        let ended = tokio::spawn(async move {
            if let Err(e) = disk.checkpoint_once().await {
                disk.fault(&e);
            }
            // A stop or a restart may follow, and the scrub must keep its place.
            if let Err(e) = disk.save_summary().await {
                disk.fault(&e);
            }
        });
        ended.await.is_ok() && !self.is_faulted()
    }

    /// Writes everything home that is not there yet, and frees the log as far as possible.
    ///
    /// The caller must not drop this future while the disk stays in use: only this checkpoint knows
    /// the dirty bitmap blocks.
    pub(crate) async fn checkpoint_once(&self) -> io::Result<()> {
        let _one_at_a_time = self.checkpointing.lock().await;
        let end = {
            let core = self.core.lock();
            if core.log().used() == 0 && core.dirty() == (0, 0) && !core.has_dirty_bitmap() {
                return Ok(());
            }
            core.log().head().sequence
        };

        loop {
            let slice = self.with(DiskCore::checkpoint_begin);
            self.write_slice(&slice).await?;
            if slice.upto() >= end {
                return Ok(());
            }
            if self.is_faulted() {
                return Err(io::Error::other("the disk has failed"));
            }
        }
    }

    /// Writes a slice home, and frees its part of the log.
    async fn write_slice(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        self.after_discard_of(checkpoint).await;
        let began = Instant::now();
        self.with(|core| core.speed.begin_slice());
        let geometry = self.with(|core| core.geometry);
        let home = checkpoint
            .home
            .iter()
            .map(|(addr, data, _)| (*addr, data.clone()))
            .collect();
        self.write_runs(geometry.data_start, home).await?;

        let mut tags = checkpoint.tags.clone();
        for (block, bytes) in &mut tags {
            // Entries that could not be read keep their contents on the disk, if the disk can read
            // them again.
            if has_lost(bytes)
                && let Ok(old) = self
                    .device
                    .segmented()
                    .read_again(geometry.tags_start + u64::from(*block))
                    .await
            {
                *bytes = self.with(|c| c.find_again(*block, &old, bytes));
            }
        }

        self.write_runs(geometry.tags_start, tags).await?;
        self.write_summary().await?;
        self.write_runs(geometry.bitmap_start, checkpoint.bitmap.clone())
            .await?;

        // All this must be durable before a label gives up the records that could restore it.
        self.device.flush().await?;
        let blocks = checkpoint.home.len();
        let time = began.elapsed();
        self.with(|core| core.speed.note_slice(checkpoint.stretches, blocks, time));
        self.release(checkpoint).await
    }

    /// Makes a label durable, and learns the disk's speed from it.
    async fn write_timed_label(&self, label: &Label) -> io::Result<()> {
        let began = Instant::now();
        write_label(&*self.device, label).await?;
        self.with(|core| core.speed.note_label(began.elapsed()));
        Ok(())
    }

    /// Moves the log's tail behind a durable slice.
    async fn release(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        let labelling = self.labelling.lock().await;
        let label = self.core.lock().checkpoint_end(checkpoint);
        let mut freed = 0;
        if let Some(label) = label {
            // A replay starts at the tail in the label. So new records may overwrite the old tail
            // only once the new label is durable.
            self.write_timed_label(&label).await?;
            let mut core = self.core.lock();
            let used = core.log().used();
            core.release(label);
            freed = used - core.log().used();
        }

        drop(labelling);
        self.queue.lock().repay(freed, checkpoint.stretches);
        self.carry(checkpoint.upto());
        self.wake.notify_one();
        Ok(())
    }

    /// Records that the disk took part in an epoch's recovery, and with which copies. Returns false
    /// if the disk has failed.
    pub(crate) async fn note_epoch(self: &Arc<Self>, epoch: Epoch, copies: u64) -> bool {
        self.relabel(move |core| core.label_of(epoch, copies)).await
    }

    /// Records the number of cleared areas. Returns false if the disk has failed.
    pub(crate) async fn note_cleared(self: &Arc<Self>, cleared: u64) -> bool {
        self.relabel(move |core| {
            core.label_with(|label| label.cleared = label.cleared.max(cleared))
        })
        .await
    }

    /// Records whether copies may have foreign blocks. Returns false if the disk has failed.
    pub(crate) async fn note_foreign_blocks(self: &Arc<Self>, may_have: bool) -> bool {
        self.with(|core| core.label().may_have_foreign_blocks == may_have)
            || self
                .relabel(move |core| {
                    core.label_with(|label| label.may_have_foreign_blocks = may_have)
                })
                .await
    }

    /// Records whether the configuration is too large for the disk. Returns false if the disk has
    /// failed.
    pub(crate) async fn note_outgrown(self: &Arc<Self>, is_outgrown: bool) -> bool {
        self.with(|core| core.label().is_outgrown == is_outgrown)
            || self
                .relabel(move |core| core.label_with(|label| label.is_outgrown = is_outgrown))
                .await
    }

    /// Records a mirror before its first write. Returns false if the disk has failed.
    pub(crate) async fn note_mirror(self: &Arc<Self>, mirror: MirrorId) -> bool {
        self.with(|core| core.label().newest >= mirror)
            || self
                .relabel(move |core| {
                    core.label_with(|label| label.newest = label.newest.max(mirror))
                })
                .await
    }

    /// Gives a disk of an earlier release its features. Only a member may call this. Returns false
    /// if the disk has failed.
    pub(crate) async fn upgrade(self: &Arc<Self>) -> bool {
        !self.awaits_upgrade() || self.relabel(|core| core.upgraded_label()).await
    }

    /// See [`DiskCore::awaits_upgrade`].
    pub(crate) fn awaits_upgrade(&self) -> bool {
        self.with(|core| core.awaits_upgrade())
    }

    async fn relabel(
        self: &Arc<Self>,
        next: impl FnOnce(&mut DiskCore) -> Option<Label> + Send + 'static,
    ) -> bool {
        let disk = Arc::clone(self);
        // This runs in a task of its own, because the caller may stop waiting. The result of a
        // flush that is in flight must still be handled, and its label remembered.
        let written = tokio::spawn(async move {
            let _one_at_a_time = disk.labelling.lock().await;
            let Some(label) = disk.with(next).filter(|_| !disk.is_faulted()) else {
                return;
            };

            match disk.write_timed_label(&label).await {
                Ok(()) => disk.with(|c| c.relabel(label)),
                Err(e) => disk.fault(&e),
            }
        });
        written.await.is_ok() && !self.is_faulted()
    }

    /// If uncertain groups keep the log crowded, repeats them at its head, so that the
    /// next checkpoint can free it. Their contents are home by now, and are not repeated.
    fn carry(&self, upto: u64) {
        let carried = {
            let core = self.core.lock();
            if is_crowded(core.log()) {
                core.carry(upto)
            } else {
                Vec::new()
            }
        };
        if carried.is_empty() {
            return;
        }

        let mut queue = self.queue.lock();
        // This happens even while the disk is being closed: the groups that were accepted need the
        // space.
        if self.is_faulted()
            || queue
                .work
                .iter()
                .any(|w| matches!(w, Work::Log(i, _) if i.kind == RecordKind::Carry))
        {
            return;
        }

        // The carry records go first, because groups that wait for log space depend on them.
        for incoming in carried.into_iter().rev() {
            queue.work.push_front(Work::Log(incoming, Box::new(|_| {})));
        }
        drop(queue);
        self.checkpoint.notify_one();
        self.wake.notify_one();
    }

    // --- uncertain groups ---

    /// Returns the uncertain groups of a mirror that follow `after`, with their contents in slot
    /// order. Stops after about `bytes` bytes, and also returns whether there are more.
    pub(crate) async fn uncertain(
        &self,
        mirror: MirrorId,
        after: Option<(Writer, u64)>,
        bytes: usize,
    ) -> Result<(Vec<(WriteHead, Vec<Option<Bytes>>)>, bool), Faulted> {
        let mut groups = Vec::new();
        let mut more = false;
        let mut size = 0;
        self.with(|core| {
            for group in core.uncertain_after(mirror, after) {
                if size > bytes || groups.len() >= UNCERTAIN_GROUPS_MAX {
                    more = true;
                    break;
                }
                size += group.head.slots.len() * (BLOCK_SIZE + SLOT_BYTES);
                let data =
                    Vec::from_iter((0..group.head.slots.len()).map(|slot| group.data.get(slot)));
                groups.push((group.head.clone(), data, group.places.clone()));
            }
        });

        let mut out = Vec::with_capacity(groups.len());
        for (mut head, mut data, places) in groups {
            // Contents that are not in the log are read from their home. If a later write has
            // replaced them, its contents and version stand in for them: that version is newer on
            // every copy.
            let lack: Vec<usize> = (0..head.slots.len())
                .filter(|i| head.slots[*i].has_data && data[*i].is_none())
                .collect();
            let addrs: Vec<Addr> = lack.iter().map(|i| places.addr(&head.slots[*i])).collect();
            let got = if addrs.is_empty() {
                Vec::new()
            } else {
                self.read(&addrs).await?
            };

            for (i, got) in lack.into_iter().zip(got) {
                match got {
                    Got::Block(entry, contents) => {
                        let slot = &mut head.slots[i];
                        slot.version = entry.version;
                        slot.tag = entry.tag;
                        slot.has_data = entry.has_data;
                        slot.checksum = entry.checksum;
                        data[i] = contents;
                    }
                    Got::Damaged(_) => head.slots[i] = head.slots[i].without_contents(),
                }
            }

            head.mode = WriteMode::Normal;
            out.push((head, data));
        }

        Ok((out, more))
    }

    /// Stops accepting work, and writes everything home. If the disk is stalled, the rest stays in
    /// the log.
    pub(crate) async fn close(self: &Arc<Self>) {
        let mut condition = self.condition();
        tokio::select! {
            biased;
            _ = condition.wait_for(|c| *c != Condition::default()) => {}
            () = self.write_all_home() => {}
        }
    }

    /// See `PatientDevice::abandon`. The errors that follow are no news.
    pub(crate) fn abandon(&self) {
        self.faulted.store(true, Ordering::Release);
        self.device.abandon();
    }

    async fn write_all_home(self: &Arc<Self>) {
        let (tx, rx) = oneshot::channel();
        {
            // Both happen under one lock, so that everything accepted is answered before this
            // returns.
            let mut queue = self.queue.lock();
            if queue.closed {
                return;
            }
            queue.work.push_back(Work::Barrier(tx));
            queue.closed = true;
        }

        self.wake.notify_one();
        if rx.await.is_err() || self.is_faulted() {
            return;
        }
        self.checkpoint_detached().await;
        self.note_closed().await;
    }

    pub(crate) fn counts(&self) -> Counts {
        self.with(|core| Counts {
            log_used: core.log().used(),
            log_blocks: core.log().blocks(),
            not_home: core.dirty().0 as u64,
            conflicts: core.conflicts,
        })
    }
}

/// Makes a label durable. Generations alternate between two blocks, so a torn write leaves the
/// previous label intact.
async fn write_label(device: &dyn BlockDevice, label: &Label) -> io::Result<()> {
    device
        .write(label.generation % 2, vec![label.encode()])
        .await?;
    device.flush().await
}

/// Splits parts into their first `bytes` bytes and the rest.
fn split_parts(parts: &[Bytes], bytes: usize) -> (Vec<Bytes>, Vec<Bytes>) {
    let mut first = Vec::new();
    let mut rest = Vec::new();
    let mut left = bytes;
    for part in parts {
        if left >= part.len() {
            left -= part.len();
            first.push(part.clone());
        } else {
            if left > 0 {
                first.push(part.slice(..left));
            }
            rest.push(part.slice(left..));
            left = 0;
        }
    }
    (first, rest)
}

/// Coalesces neighbouring blocks into writes: (place, contents). `blocks` is sorted: (block from
/// `start` on, contents).
fn runs(
    start: u64,
    blocks: Vec<(impl Into<u64>, Bytes)>,
    run_blocks: usize,
) -> impl Iterator<Item = (u64, Vec<Bytes>)> {
    let mut blocks = blocks
        .into_iter()
        .map(|(at, data)| (at.into(), data))
        .peekable();
    std::iter::from_fn(move || {
        let (first, data) = blocks.next()?;
        let mut len = data.len() / BLOCK_SIZE;
        let mut run = vec![data];
        while len < run_blocks
            && let Some((_, data)) = blocks.next_if(|(at, _)| *at == first + len as u64)
        {
            len += data.len() / BLOCK_SIZE;
            run.push(data);
        }
        Some((start + first, run))
    })
}
