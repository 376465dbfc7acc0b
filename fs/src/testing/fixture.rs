//! Shared by the tests of operations: a file system in memory.

use crate::{Caller, FileSystem, FormatParams, Ino, NewNode, SetAttributes, Time};
use cluster::config::{Level, Life, Revert, Snapshots};
use cluster::prng::Prng;
use cluster::{BlockNo, BoxFuture, Epoch, MirrorId};
use parking_lot::Mutex;
use sld::testing::{Image, MemoryDisk};
use sld::{
    Block, CommitMark, Disk, DiskError, EarlyLockout, Extent, FlushTarget, LossReports, Newer,
    ObjectId, Operation, Purpose, ReserveLeft, StoredBlocks, Tag, TokenSet, Upcalls, Usage, Use,
    Want,
};
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

/// A file system in memory.
pub(crate) struct Fixture {
    pub(crate) disk: MemoryDisk,
    pub(crate) fs: FileSystem,
}

/// Creates an empty file system on mirrors of these sizes.
pub(crate) async fn fixture(mirrors: &[u32]) -> Fixture {
    let disk = MemoryDisk::new(mirrors);
    let params = FormatParams {
        uuid: [1; 16],
        hash_key: [2; 16],
        label: "test".to_owned(),
        uid: 0,
        gid: 0,
        mode: 0o755,
        now: Time {
            seconds: 1000,
            nanos: 0,
        },
    };
    FileSystem::format(&disk, &params).await.unwrap();
    open(disk).await
}

async fn open(disk: MemoryDisk) -> Fixture {
    // A clock that gives each time twice.
    let ticks = AtomicU64::new(5_000_000_000_000);
    let clock = Arc::new(move || Time::from_nanos(ticks.fetch_add(1, Ordering::Relaxed) / 2));
    let fs = FileSystem::mount(Arc::new(disk.clone()), clock)
        .await
        .unwrap();
    Fixture { disk, fs }
}

impl Fixture {
    /// Mounts the state that a crash has left.
    pub(crate) async fn reopen(&self, mirrors: &[u32], image: Image) -> Fixture {
        open(MemoryDisk::from_image(mirrors, image)).await
    }

    /// Creates a file in the root directory.
    pub(crate) async fn file(&self, name: &[u8]) -> Ino {
        self.fs
            .make(
                &Caller::default(),
                self.fs.root(),
                name,
                NewNode::File,
                0o644,
            )
            .await
            .unwrap()
            .ino
    }

    pub(crate) async fn unlink(&self, name: &[u8]) {
        self.fs
            .unlink(&Caller::default(), self.fs.root(), name)
            .await
            .unwrap();
    }

    pub(crate) async fn chmod(&self, ino: Ino, mode: u32) {
        let change = SetAttributes {
            mode: Some(mode),
            ..SetAttributes::default()
        };
        self.fs
            .set_attributes(&Caller::default(), ino, change)
            .await
            .unwrap();
    }

    pub(crate) async fn disk_free(&self) -> u64 {
        self.disk.usage().await.unwrap().free
    }
}

/// Bytes that are never zero, and differ from call to call.
pub(crate) fn some_bytes(random: &mut Prng, len: u64) -> Vec<u8> {
    let start = random.below(250) as u8;
    (0..len)
        .map(|i| start.wrapping_add((i / 7) as u8) | 1)
        .collect()
}

/// A disk in memory that records how it is used, and that can cut off the node. The next `times`
/// requests for tokens then fail with `Lost`.
#[derive(Clone)]
pub(crate) struct CutOff {
    pub(crate) disk: MemoryDisk,
    pub(crate) times: Arc<AtomicU32>,
    /// Everything that `flush_quietly` was asked to make durable.
    pub(crate) flushed: Arc<Mutex<Vec<FlushTarget>>>,
    /// While this is set, `flush_quietly` never ends.
    pub(crate) is_stalled: Arc<AtomicBool>,
    /// Number of reads since tokens were last taken, and the highest such number so far.
    pub(crate) reads: Arc<(AtomicU32, AtomicU32)>,
}

impl CutOff {
    pub(crate) fn new(disk: MemoryDisk) -> Self {
        CutOff {
            disk,
            times: Arc::default(),
            flushed: Arc::default(),
            is_stalled: Arc::default(),
            reads: Arc::default(),
        }
    }

    fn count_read(&self) {
        let now = self.reads.0.fetch_add(1, Ordering::Relaxed) + 1;
        self.reads.1.fetch_max(now, Ordering::Relaxed);
    }
}

impl Disk for CutOff {
    fn acquire<'a>(&'a self, wants: &'a [Want]) -> BoxFuture<'a, Result<TokenSet, DiskError>> {
        Box::pin(async move {
            self.reads.0.store(0, Ordering::Relaxed);
            match self
                .times
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |times| {
                    times.checked_sub(1)
                }) {
                Ok(_) => Err(DiskError::Lost),
                Err(_) => self.disk.acquire(wants).await,
            }
        })
    }

    /// Waits without a limit, so that a test sees the tokens that the caller keeps meanwhile.
    fn acquire_more<'a>(
        &'a self,
        wants: &'a [Want],
        _failures: u32,
    ) -> BoxFuture<'a, Option<TokenSet>> {
        Box::pin(async move { self.disk.acquire(wants).await.ok() })
    }

    fn expects_return(&self) -> bool {
        self.disk.expects_return()
    }

    fn try_acquire(&self, wants: &[Want]) -> Option<TokenSet> {
        self.reads.0.store(0, Ordering::Relaxed);
        if self.times.load(Ordering::Relaxed) > 0 {
            None
        } else {
            self.disk.try_acquire(wants)
        }
    }

    fn adopt(&self, object: ObjectId) -> TokenSet {
        self.disk.adopt(object)
    }

    fn read(&self, object: ObjectId, block: BlockNo) -> BoxFuture<'_, Result<Block, DiskError>> {
        Box::pin(async move {
            self.count_read();
            self.disk.read(object, block).await
        })
    }

    fn try_read(&self, object: ObjectId, block: BlockNo) -> Option<Block> {
        self.count_read();
        self.disk.try_read(object, block)
    }

    fn read_many<'a>(
        &'a self,
        object: ObjectId,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<Block>, DiskError>> {
        Box::pin(self.disk.read_many(object, blocks))
    }

    fn alloc(
        &self,
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    ) -> BoxFuture<'_, Result<Extent, DiskError>> {
        Box::pin(self.disk.alloc(use_, near, count))
    }

    fn try_alloc(&self, use_: Use, near: Option<BlockNo>, count: u32) -> Option<Extent> {
        self.disk.try_alloc(use_, near, count)
    }

    fn unalloc(&self, extent: Extent) {
        self.disk.unalloc(extent);
    }

    fn throttle(&self) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(self.disk.throttle())
    }

    fn commit_for(&self, operation: Operation, call: Option<&dyn Any>) -> Result<(), DiskError> {
        self.disk.commit_for(operation, call)
    }

    fn flush<'a>(&'a self, targets: &'a [FlushTarget]) -> BoxFuture<'a, Result<(), DiskError>> {
        Box::pin(self.disk.flush(targets))
    }

    fn flush_quietly<'a>(
        &'a self,
        targets: &'a [FlushTarget],
    ) -> BoxFuture<'a, Result<(), DiskError>> {
        Box::pin(async move {
            if self.is_stalled.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            self.flushed.lock().extend(targets);
            self.disk.flush_quietly(targets).await
        })
    }

    fn set_open(&self, object: ObjectId, open: bool) {
        self.disk.set_open(object, open);
    }

    fn open_elsewhere(&self, object: ObjectId) -> Option<bool> {
        self.disk.open_elsewhere(object)
    }

    fn usage(&self) -> BoxFuture<'_, Result<Usage, DiskError>> {
        Box::pin(self.disk.usage())
    }

    fn set_upcalls(&self, upcalls: Arc<dyn Upcalls>) {
        self.disk.set_upcalls(upcalls);
    }

    fn for_purpose(&self, _purpose: Purpose) -> Option<Arc<dyn Disk>> {
        None
    }

    fn flush_under_tokens<'a>(
        &'a self,
        targets: &'a [FlushTarget],
    ) -> BoxFuture<'a, Result<(), DiskError>> {
        self.flush_quietly(targets)
    }

    fn alloc_from_reserve(
        &self,
        left: ReserveLeft,
        use_: Use,
        near: Option<BlockNo>,
        count: u32,
    ) -> BoxFuture<'_, Result<Extent, DiskError>> {
        self.disk.alloc_from_reserve(left, use_, near, count)
    }

    fn lock_out_early_data(&self) -> BoxFuture<'_, Result<Box<dyn EarlyLockout>, DiskError>> {
        self.disk.lock_out_early_data()
    }

    fn start_writeback(&self) {
        self.disk.start_writeback();
    }

    fn snapshots(&self) -> Arc<Snapshots> {
        self.disk.snapshots()
    }

    fn until_snapshot_point(&self) -> BoxFuture<'_, ()> {
        self.disk.until_snapshot_point()
    }

    fn until_revert(&self) -> Option<Arc<dyn Disk>> {
        None
    }

    fn last_revert(&self) -> Revert {
        Revert::default()
    }

    fn epoch(&self) -> Epoch {
        Epoch::default()
    }

    fn awaits_repair(&self) -> bool {
        self.disk.awaits_repair()
    }

    fn refuses_torn_trees(&self) -> bool {
        self.disk.refuses_torn_trees()
    }

    fn stores_bounds(&self) -> bool {
        self.disk.stores_bounds()
    }

    fn level(&self) -> Level {
        self.disk.level()
    }

    fn newest_epoch(&self) -> Epoch {
        self.disk.newest_epoch()
    }

    fn life(&self) -> Life {
        self.disk.life()
    }

    fn has_ended(&self, life: Life) -> bool {
        self.disk.has_ended(life)
    }

    fn saved_until(&self, object: ObjectId) -> CommitMark {
        self.disk.saved_until(object)
    }

    fn last_commit(&self) -> CommitMark {
        self.disk.last_commit()
    }

    fn recall_frees(&self) -> BoxFuture<'_, Result<(), DiskError>> {
        self.disk.recall_frees()
    }

    fn has_space(&self, blocks: u64) -> BoxFuture<'_, Result<bool, DiskError>> {
        self.disk.has_space(blocks)
    }

    fn distrust(&self, object: ObjectId) {
        self.disk.distrust(object);
    }

    fn let_go(&self, object: ObjectId) {
        self.disk.let_go(object);
    }
}

impl StoredBlocks for CutOff {
    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.disk.mirrors()
    }

    fn stored<'a>(
        &'a self,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<sld::BlockRead>, DiskError>> {
        Box::pin(async move {
            // Lets a test change the file system in the middle of a survey.
            tokio::task::yield_now().await;
            self.disk.stored(blocks).await
        })
    }

    fn tags(&self, first: BlockNo, count: u32) -> BoxFuture<'_, Result<Vec<Tag>, DiskError>> {
        Box::pin(self.disk.tags(first, count))
    }

    fn dated_tags(&self, blocks: Extent) -> BoxFuture<'_, Result<Vec<(Tag, u64)>, DiskError>> {
        Box::pin(async move {
            // Like `stored`, this lets a test step in.
            tokio::task::yield_now().await;
            self.disk.dated_tags(blocks).await
        })
    }

    fn newer(&self, first: BlockNo, counter: u64) -> BoxFuture<'_, Result<Newer, DiskError>> {
        sld::api::newer_by_tags(self, first, counter)
    }

    fn compare(&self, blocks: Extent) -> BoxFuture<'_, Result<bool, DiskError>> {
        self.disk.compare(blocks)
    }
}

impl LossReports for CutOff {
    fn has_loss(&self, object: ObjectId) -> bool {
        self.disk.has_loss(object)
    }

    fn loss_count(&self) -> u64 {
        self.disk.loss_count()
    }

    fn has_lost_since(&self, object: ObjectId, count: u64) -> bool {
        self.disk.has_lost_since(object, count)
    }

    fn restore_loss(&self, object: ObjectId) {
        self.disk.restore_loss(object);
    }

    fn inherit_losses(&self, objects: &[ObjectId]) {
        self.disk.inherit_losses(objects);
    }
}

impl FileSystem {
    /// The disk of a file system in memory.
    pub(crate) fn memory(&self) -> &MemoryDisk {
        (self.disk() as &dyn Any).downcast_ref().unwrap()
    }

    pub(crate) async fn report(&self) -> crate::upkeep::check::Report {
        self.check(&mut |_, _, _| {}).await.unwrap()
    }

    /// Does what `pulsar fsck --repair` does, and returns its last report.
    pub(crate) async fn repair_all(&self) -> crate::Result<crate::upkeep::check::Report> {
        self.repair(self.report().await, &|| true, &mut |_, _, _| {})
            .await?;
        self.collect(crate::upkeep::gc::GcOptions::default(), &mut |_| true)
            .await?;
        Ok(self.report().await)
    }
}
