//! Keeps the readers of a file with a gate in order with its writes, and lets them keep the pages.
//!
//! The kernel unlocks a written page before it sends the WRITE. A READ that overtakes that request
//! gets older bytes than a reader of the page has seen. If the kernel has dropped the page, the
//! READ would also put them there for good.
//!
//! Invariants:
//! - A READ that may overtake a write waits for it. If it cannot, its pages count as old.
//! - A GETATTR that may hold the inode's lock never waits for its own mount's gate. `lseek`,
//!   `setxattr` and others send such requests.

use super::{CLOSE_WAIT_MAX, POLL_INTERVAL};
use crate::caller::Thread;
use crate::helper::Inode;
use crate::kernel::cached::Data;
use crate::kernel::cached::gates::{GateStep, GateView};
use crate::requests::context::Context;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a READ with locked pages waits for a write, which may in turn wait for one of them.
const FILL_WAIT_MAX: Duration = Duration::from_millis(50);
/// How long a reader waits for the file's time to reach the kernel. It only saves requests.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_millis(20);
/// How long `stat` waits for a write that extends the file. The kernel takes its size at its end.
const SIZE_WAIT_MAX: Duration = Duration::from_millis(150);

impl Context {
    /// Returns whether the write that may have been running at the call has ended in time.
    async fn await_write(&self, node: u64, limit: Duration) -> bool {
        let Some(first) = self.cache.gate(node).filter(|gate| !gate.is_closed) else {
            return true;
        };
        let may_run =
            |gate: GateView| (gate.closings, gate.writes) == (first.closings, first.writes);
        let waiting = timeout(limit, self.close_while(node, may_run));
        Box::pin(waiting).await == Ok(true)
    }

    /// Call this before a read that bypasses the pages.
    pub(crate) async fn await_cached_writes(&self, node: u64) {
        self.await_siblings(node).await;
        self.await_write(node, CLOSE_WAIT_MAX).await;
    }

    /// Call this before a read for the pages. Returns false if it may miss a write in them.
    pub(crate) async fn await_dropped_write(&self, node: u64) -> bool {
        self.await_siblings(node).await;
        // An `mmap` through a direct handle drops all pages, without a request.
        let may_drop_unseen = || self.mappings.has_direct_handle(node);
        !self.cache.may_miss_write(node, may_drop_unseen)
            || self.await_write(node, FILL_WAIT_MAX).await
    }

    /// Returns when the other mounts of this node have no write in their pages of a file.
    pub(crate) async fn await_siblings(&self, node: u64) {
        for sibling in self.siblings.others(self.id) {
            if sibling.has_gate(node) {
                sibling.await_gate(node).await;
            }
        }
    }

    /// Call this before the reply to a program's GETATTR. `is_shown`: the program may see it.
    pub(crate) async fn keep_pages(&self, node: u64, thread: u32, sent: Data, is_shown: bool) {
        match self.cache.gate_step(node, thread, sent, is_shown) {
            None | Some(GateStep::None) => {}
            Some(GateStep::CatchUp) => Box::pin(self.catch_up(node, Thread(thread))).await,
            Some(GateStep::AwaitSize) => {
                let waiting = timeout(SIZE_WAIT_MAX, self.await_size(node, sent.size));
                let _ = Box::pin(waiting).await;
            }
        }
    }

    /// Gives the kernel the file's time, so that it can cache the attributes again.
    async fn catch_up(&self, node: u64, thread: Thread) {
        if self.quiescer.is_wanted_shut.load(SeqCst) {
            return;
        }

        self.begin_closing(node);
        if thread.only_looks() {
            let is_closing = |gate: GateView| gate.is_closing;
            let _ = timeout(CATCH_UP_WAIT_MAX, self.close_while(node, is_closing)).await;
        }
    }

    async fn await_size(&self, node: u64, size: u64) {
        while self.cache.gate(node).is_some_and(|gate| gate.follows)
            && let Some(cached) = self.cached_size(node).await
        {
            if cached >= size {
                return self.cache.note_gate_size(node, size);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns if the fetch of a file's stores takes long, and there are none. It needs the inode's
    /// lock, which a slow write may hold. The write-backs that had begun have arrived by then.
    pub(crate) async fn until_sync_is_needless(&self, node: u64) {
        // A write that waits for a restart holds that lock, and the restart waits for this call.
        if !self.quiescer.is_wanted_shut.load(SeqCst) {
            sleep(CLOSE_WAIT_MAX).await;
        }
        if !self.has_only_clean_pages(node).await {
            std::future::pending().await
        }
    }

    /// Whether a file has a gate, and surely no store into a mapping that only the kernel knows.
    /// Its pages then need no purge for that, and are worth the question.
    pub(crate) async fn has_only_clean_pages(&self, node: u64) -> bool {
        let Some(generation) = self.cache.gate(node).and(self.cache.generation(node)) else {
            return false;
        };

        let asking = async {
            let _pass = self.quiescer.enter_unlisted().await;
            let device = self.invalidator.device_number();
            let file = Inode { node, generation };
            self.helper.require_clean(device, file).await
        };
        matches!(Box::pin(timeout(CLOSE_WAIT_MAX, asking)).await, Ok(Ok(())))
    }
}
