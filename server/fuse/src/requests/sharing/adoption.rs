//! Gives this kernel the sizes that other mounts push.
//!
//! A kernel takes no size for a file while it waits for a truncation, a reservation, a copy or a
//! buffered write of that file (fs/fuse/inode.c, `FUSE_I_SIZE_UNSTABLE`). Such a call is *blocking*
//! while it waits for its own push, so two of them on different mounts would wait for each other.
//!
//! Invariant: a mount answers only when its kernel has the size, unless the sender's call and one
//! of its own are both blocking. The size then follows as soon as that call has ended.
//!
//! Excludes: who pushes, and to whom (`sizes`).

use crate::kernel::cached::sizes::Sizes;
use crate::requests::context::Context;
use foldhash::HashMap;
use fs::Ino;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Nothing signals the moments for which an adoption waits.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// After this time the size alone is enough. Beside a busy program, the kernel may never have all
/// other attributes.
const PATIENCE: Duration = Duration::from_millis(250);

/// The calls and the tasks of one mount on which adoptions depend.
#[derive(Debug, Default)]
pub(crate) struct Adoptions {
    /// The file of each blocking call.
    blocked: Mutex<Vec<u64>>,
    /// The files whose size a task adopts, each with whether it must do so once more.
    due: Mutex<HashMap<u64, bool>>,
    has_warned: AtomicBool,
}

/// A blocking call.
pub(super) struct Blocking<'a>(&'a Adoptions, u64);

impl Drop for Blocking<'_> {
    fn drop(&mut self) {
        let mut blocked = self.0.blocked.lock();
        if let Some(at) = blocked.iter().position(|node| *node == self.1) {
            blocked.swap_remove(at);
        }
    }
}

impl Adoptions {
    pub(super) fn block(&self, node: u64) -> Blocking<'_> {
        self.blocked.lock().push(node);
        Blocking(self, node)
    }

    /// Returns whether the file's task must adopt the size once more. Otherwise it must end.
    fn take_due(&self, node: u64) -> bool {
        let mut due = self.due.lock();
        let is_due = due.insert(node, false) == Some(true);
        if !is_due {
            due.remove(&node);
        }
        is_due
    }
}

impl Context {
    /// Gives the kernel the size that another mount has pushed. `is_blocking` is about its call.
    pub(super) async fn adopt_size(&self, file: Ino, is_blocking: bool) {
        tokio::select! {
            biased;
            () = self.until_blocked(file), if is_blocking => self.adopt_size_later(file),
            () = self.give_size(file) => {}
        }
    }

    /// Like `adopt_size`, in a task of its own.
    pub(super) fn adopt_size_later(&self, file: Ino) {
        let has_task = self.adoptions.due.lock().insert(file.0, true).is_some();
        if has_task {
            return;
        }

        let cx = self.for_request();
        self.runtime.spawn(async move {
            while cx.adoptions.take_due(file.0) {
                cx.give_size(file).await;
            }
        });
    }

    /// Returns when a blocking call is in the way. That of another file can hold up the lane.
    async fn until_blocked(&self, file: Ino) {
        let is_in_the_way = |node: &u64| self.invalidator.share_lane(*node, file.0);
        while !self.adoptions.blocked.lock().iter().any(is_in_the_way) {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn give_size(&self, file: Ino) {
        // Programs get this error too, in place of an end.
        let Ok(pushed) = self.fs.attributes(file).await else {
            return;
        };
        let has_size = tokio::select! {
            biased;
            has_looked = self.look_after_changes(file) => has_looked,
            () = self.until_size_is_cached(file) => true,
        };

        if has_size {
            self.outwait_appends(file, pushed.size).await;
        } else if !self.adoptions.has_warned.swap(true, Relaxed) {
            tracing::warn!(
                %file,
                "cannot give the kernel a size through the mount; asynchronous reads can end early"
            );
        }
    }

    /// Returns false if the daemon cannot ask the kernel.
    async fn look_after_changes(&self, file: Ino) -> bool {
        while !self.invalidator.look(file.0).await {
            if !self.cache.has_running_change(file.0) {
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
        true
    }

    async fn until_size_is_cached(&self, file: Ino) {
        sleep(PATIENCE).await;
        loop {
            if let Ok(found) = self.fs.attributes(file).await
                && self.cached_size(file.0).await == Some(found.size)
            {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets asynchronous writes replace the bytes at the ends from before `size`. An append that
    /// has begun at one of those holds the inode's lock, so none is left once that was free.
    async fn outwait_appends(&self, file: Ino, size: u64) {
        let is_recent = |sizes: &mut Sizes| sizes.has_recent_end_below(size);
        let has_ends = || self.cache.sizes(file.0, is_recent) == Some(true);

        // The holder of the lock may wait for the sender. The ends expire by themselves too.
        let began = Instant::now();
        let is_useless = async {
            while has_ends() && !self.cache.has_running_change(file.0) {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = is_useless => {}
            synced = self.sync_through_mount(file.0) => {
                if synced.is_ok() {
                    self.cache.sizes(file.0, |sizes| sizes.forget_ends(size, began));
                }
            }
        }
    }
}
