//! The steps that requests take for shared mappings (`mmap`). Neither `mmap` nor a store into a
//! mapped page sends a request, so the daemon sees only the kernel's READ of a page, and its later
//! WRITE.

use crate::caller::Thread;
use crate::handles;
use crate::mappings::{Began, Revocations};
use crate::requests::context::{Context, STUCK_POLL_INTERVAL};
use crate::requests::gates::Entrance;
use crate::requests::sharing::Refusal;
use fs::ops::data::FileData;
use fs::{Attributes, Ino};
use fuser::{FileHandle, INodeNo};
use std::time::Duration;
use tokio::time::timeout;

/// The mount compares a file's holes with its quotas once the kernel has got so many bytes of them.
const HOLE_BYTES_MIN: u32 = 1 << 20;
/// The fetch of stores needs the inode's lock, whose holder may wait for the page of a READ.
const FETCH_WAIT_MAX: Duration = Duration::from_secs(1);

/// A READ that fills the kernel's pages, from its arrival to its reply.
pub(super) struct PageFill {
    node: u64,
    size: u32,
    began: Began,
    /// Whether stores into its holes count against a quota.
    is_limited: bool,
}

impl Context {
    /// Whether the kernel must not get these pages, because a store into them would find no space.
    /// The program then gets `SIGBUS`, as on ext4. That begins when stores have overdrawn the file,
    /// because a mere reader of holes needs no space.
    pub(super) async fn refuses_fault(
        &self,
        ino: INodeNo,
        handle: FileHandle,
        thread: Thread,
        offset: u64,
        size: u32,
    ) -> bool {
        if !handles::reads_and_writes(handle) {
            return false;
        }
        if self.mappings.hole_bytes(ino.0) >= HOLE_BYTES_MIN {
            Box::pin(self.charge_stores(ino)).await;
        }
        if !self.mappings.is_overdrawn(ino.0) {
            return false;
        }

        // The box keeps the futures of all other reads small.
        Box::pin(async {
            let bytes = offset..offset.saturating_add(size.into());
            // After a failed read-ahead, the kernel asks for the one page that its caller needs.
            let is_read_ahead = u64::from(size) > linux::page_bytes();
            if self.fs.lacks_space_for(self.ino(ino), bytes).await != Ok(true) {
                return false;
            }

            let is_fault = !is_read_ahead && thread.faults().await;
            if is_fault && self.mappings.refuse_fault(ino.0) {
                let process = thread.process().ok().flatten().unwrap_or(thread);
                (self.on_refusal)(Refusal::Fault {
                    ino: self.ino(ino),
                    pid: process.0,
                    name: process.program(),
                });
            }
            is_read_ahead || is_fault
        })
        .await
    }

    /// Fetches a file's stores if they may have reached a quota. The kernel would keep dozens of
    /// megabytes to itself, and the program would exceed the quota by as much.
    async fn charge_stores(&self, ino: INodeNo) {
        let bytes = self.mappings.hole_bytes(ino.0);
        if self.fs.has_share_for(self.ino(ino), bytes).await == Ok(false) {
            // After the timeout the helper's write-back goes on, so these stores still get charged.
            let _ = timeout(FETCH_WAIT_MAX, self.fetch_stores(ino.0)).await;
            self.mappings.remove_holes(ino.0, bytes);
        }
    }

    /// Call this before the file system reads `size` bytes for the kernel's pages.
    pub(super) async fn begin_page_fill(
        &self,
        ino: INodeNo,
        handle: FileHandle,
        thread: Thread,
        size: u32,
    ) -> PageFill {
        let node = ino.0;
        let began = self.mappings.begin();
        self.cache.expect_pages(node);
        if handles::reads_and_writes(handle) && self.loss_guard.mapped(node, handle.0, thread) {
            self.stamp(ino).await;
        }

        if self.mappings.may_be_mapped(node) {
            // The box keeps the futures of all other reads small.
            let watching = Box::pin(self.watch_pages(ino));
            self.background.read(size, watching).await;
            // No request announces a store.
            self.await_tripwire().await;
        }
        PageFill {
            node,
            size,
            began,
            is_limited: handles::reads_and_writes(handle) && self.fs.has_quotas(),
        }
    }

    /// Records the pages that the kernel is about to get.
    pub(super) fn finish_page_fill(&self, fill: PageFill, offset: u64, data: &FileData) {
        let PageFill {
            node,
            size,
            began,
            is_limited,
        } = fill;
        if is_limited {
            self.mappings.add_holes(node, data.hole_bytes() as u32);
        }

        let size = u64::from(size);
        if data.len() < size {
            // The kernel takes a short read for the end of the file.
            let end = offset + data.len();
            self.cache.sizes(node, |sizes| sizes.offer(end));
        }
        self.mappings
            .filled(began, node, offset, size, data, &self.cache);
    }

    /// Notes a file's last change, if programs may have mapped the file.
    pub(crate) async fn stamp(&self, node: INodeNo) {
        if !self.loss_guard.has_mappers(Ino(node.0)) && !self.mappings.watches(node.0) {
            return;
        }
        let before = self.mappings.revocations();
        if let Ok(found) = self.fs.attributes(self.ino(node)).await {
            self.stamp_with(before, &found);
        }
    }

    pub(crate) fn stamp_with(&self, before: Revocations, found: &Attributes) {
        self.loss_guard.stamp(found.ino, found.ctime);
        self.mappings.compare(before, found);
        self.cache.note_version(found.ino.0, found.data_version);
    }

    /// Call this before the kernel gets pages into which programs may store.
    pub(crate) async fn watch_pages(&self, node: INodeNo) {
        if self.mappings.watch(node.0) {
            let before = self.mappings.revocations();
            if let Ok(found) = self.fs.attributes(self.ino(node)).await {
                self.mappings.compare(before, &found);
            }
        }

        if self.mappings.settle(node.0, &self.cache) {
            // The next daemon must not take that foreign change for a new one.
            self.stamp(node).await;
        }
    }

    /// Whether a new handle could use the twins that an earlier one has left.
    pub(super) fn can_adopt_twins(&self, file: &Attributes, entrance: &Entrance) -> bool {
        let node = file.ino.0;
        matches!(entrance, Entrance::Gate(_))
            && self.mappings.retained(node) == Some(file.generation)
            && self.cache.has_only_pages_of(node, file.data_version)
    }

    /// Does for the pages that a new handle has kept what their READ would have done.
    pub(super) fn watch_kept_pages(&self, file: &Attributes, handle: FileHandle, thread: Thread) {
        let is_stamped = self.loss_guard.has_mappers(file.ino) && self.mappings.watches(file.ino.0);
        self.loss_guard.mapped(file.ino.0, handle.0, thread);
        // These attributes can be older than a write through another handle.
        if !is_stamped {
            self.mappings.watch(file.ino.0);
            self.stamp_with(Revocations::UNKNOWN, file);
        }
    }

    /// Whether the kernel may have pages with data that only it knows.
    pub(crate) fn may_have_dirty_pages(&self, ino: u64) -> bool {
        self.mappings.may_have_dirty_pages(ino, &self.cache)
    }

    /// Makes the kernel write back the data that programs have stored through mappings of a file.
    /// Written back later, it would look like a newer change.
    pub(crate) async fn write_back(&self, ino: INodeNo, thread: u32) {
        if !self.mappings.has_twins(ino.0) && !self.may_have_dirty_pages(ino.0) {
            return;
        }
        if self.has_only_clean_pages(ino.0).await {
            return;
        }

        let attributes = self.fs.attributes(self.ino(ino)).await;
        if let Some(sent) = attributes.ok().as_ref().and_then(Self::data) {
            self.cache.outdate_pages(ino.0);
            let _ = self
                .invalidator
                .renew(ino.0, sent, true, false, thread)
                .await;
        }
    }

    /// Returns when the write-back of mapped pages must not wait any longer.
    pub(super) async fn until_pages_are_given_up(&self, thread: Thread, ino: INodeNo) {
        // A killed program must be able to exit while the cluster is out of reach, unless a living
        // one shares its pages.
        let is_abandoned = async {
            thread.killed().await;
            self.is_stuck().await;
            while self.loss_guard.has_living_mapper(self.ino(ino)) {
                tokio::time::sleep(STUCK_POLL_INTERVAL).await;
            }
        };
        let mut refuses_writeback = self.mappings.writeback_refusal();
        tokio::select! {
            biased;
            () = is_abandoned => {}
            _ = refuses_writeback.wait_for(|refuses| *refuses) => {}
        }
    }
}
