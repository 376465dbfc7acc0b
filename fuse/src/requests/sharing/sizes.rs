//! Keeps asynchronous calls from using an old size.
//!
//! On a descriptor that bypasses the pages, such a call asks for no attributes. A read ends at the
//! size that the kernel has cached, without a request. A write with `RWF_APPEND` begins there, and
//! nothing shows its flag.
//!
//! Invariant: a change of the size returns only when each kernel that has the file open for reading
//! and writing has got it. Other readers ask by themselves, so nobody waits for them.

use crate::caller::Thread;
use crate::kernel::cached::sizes::Sizes;
use crate::requests::context::Context;
use foldhash::HashMap;
use fs::ops::data::Seek;
use fs::{FsError, Ino};
use parking_lot::Mutex;
use sld::Question;
use std::ops::Range;
use std::time::Duration;
use tokio::time::timeout;

/// The kernel takes no size while one of its programs sets one, and that program may wait for the
/// sender in turn. It then gets the size with its own reply.
const ADOPTION_WAIT_MAX: Duration = Duration::from_millis(250);

/// The files that this mount writes, and that another one may have open for reading and writing.
/// Each has the number of times that this became known.
#[derive(Debug, Default)]
pub(crate) struct Followed(Mutex<HashMap<u64, u64>>);

impl Followed {
    pub(crate) fn add(&self, node: u64) {
        *self.0.lock().entry(node).or_default() += 1;
    }

    pub(super) fn remove(&self, node: u64) {
        self.0.lock().remove(&node);
    }

    fn count(&self, node: u64) -> Option<u64> {
        self.0.lock().get(&node).copied()
    }

    /// Does nothing if another open has come since `count`.
    fn remove_unchanged(&self, node: u64, count: u64) {
        let mut files = self.0.lock();
        if files.get(&node) == Some(&count) {
            files.remove(&node);
        }
    }
}

impl Context {
    /// Call this without a token, after a change that may have given a file another size.
    pub(crate) async fn push_size(&self, file: Ino) {
        let Some(count) = self.followed.count(file.0).filter(|_| self.can_ask()) else {
            return;
        };
        // The box keeps the futures of all other changes small.
        let others = Box::pin(self.ask(file, Question::Size, true)).await;
        if others.is_ok_and(|others| !others.can_store) || !self.has_writer(file.0) {
            self.followed.remove_unchanged(file.0, count);
        }
    }

    /// Call this when a handle that could write has been closed.
    pub(crate) fn unfollow_if_unwritten(&self, node: u64) {
        if self.followed.count(node).is_some() && !self.is_written(node) {
            self.followed.remove(node);
        }
    }

    /// Gives the kernel the size that another mount has pushed.
    pub(super) async fn adopt_size(&self, file: Ino) {
        let _ = timeout(ADOPTION_WAIT_MAX, self.invalidator.look(file.0)).await;
    }

    /// Whether an asynchronous write may be an append that would replace another node's bytes.
    pub(crate) async fn may_be_late_append(
        &self,
        thread: Thread,
        file: Ino,
        bytes: Range<u64>,
    ) -> Result<bool, FsError> {
        let was_end = |sizes: &mut Sizes| sizes.was_recent_end(bytes.start);
        if self.cache.sizes(file.0, was_end) != Some(true) {
            return Ok(false);
        }

        match self.fs.seek(file, bytes.start, Seek::Data).await {
            // The kernel lets a thread go on only if its write extends nothing.
            Ok(data) if data < bytes.end => Ok(thread.waits_for_mount().await),
            Ok(_) | Err(FsError::NoAddress) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
