//! Answers a request for a name whose caller is killed while it waits.
//!
//! The library answers a dropped request with `EIO`. If a look-up was to confirm a cached name,
//! each error but `EINTR` and `ENOMEM` makes the kernel drop that name (`fuse_dentry_revalidate`).
//! That detaches all mounts below it.

use crate::caller::Thread;
use fuser::{Errno, ReplyEntry};

/// Answers with `EINTR` if it is dropped because its thread is being killed.
pub(crate) struct EntryReply {
    reply: Option<ReplyEntry>,
    thread: Thread,
}

impl EntryReply {
    pub(crate) fn new(reply: ReplyEntry, thread: u32) -> EntryReply {
        EntryReply {
            reply: Some(reply),
            thread: Thread(thread),
        }
    }

    /// Call this only after the last wait.
    pub(crate) fn take(mut self) -> ReplyEntry {
        self.reply
            .take()
            .expect("only this call and the drop take the reply")
    }

    pub(crate) fn error(self, error: Errno) {
        self.take().error(error);
    }
}

impl Drop for EntryReply {
    fn drop(&mut self) {
        if let Some(reply) = self.reply.take()
            && self.thread.is_killed()
        {
            reply.error(Errno::EINTR);
        }
    }
}
