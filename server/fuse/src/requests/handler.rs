//! The handler of a mount's requests. Each topic's file adds its own methods.

use super::context::Context;
use super::translate::{errno, permissions};
use crate::caller::{Rights, Thread};
use crate::mount_state::Greeting;
use fs::{Caller, FsError};
use fuser::{Mode, Owner, ReplyEmpty, ReplyWrite, Request};
use parking_lot::Mutex;
use std::sync::Arc;

/// The handler of a mount's requests.
pub(crate) struct Fuse {
    pub(crate) context: Arc<Context>,
    /// The context of the last request.
    pub(crate) last_context: Mutex<Arc<Context>>,
    /// The kernel's greeting, if another daemon has begun the session.
    pub(crate) inherited_greeting: Option<Greeting>,
}

/// The caller that creates an inode.
pub(super) fn maker(owner: Owner, pid: u32, umask: Mode) -> Caller {
    Caller {
        uid: owner.uid,
        gid: owner.gid,
        pid,
        umask: permissions(umask),
    }
}

/// Answers a request whose reply has no data.
pub(super) fn empty(result: Result<(), FsError>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(errno(&error)),
    }
}

/// Answers a write with its number of bytes.
pub(super) fn written(result: Result<u64, FsError>, reply: ReplyWrite) {
    match result {
        Ok(count) => reply.written(u32::try_from(count).unwrap_or(u32::MAX)),
        Err(error) => reply.error(errno(&error)),
    }
}

impl Fuse {
    /// The kernel sends no ids if it allows id-mapped mounts. It names the owner of each new inode
    /// instead.
    pub(super) fn rights(&self, request: &Request) -> Rights {
        Rights::new(
            Thread(request.pid()),
            request.uid().zip(request.gid()),
            self.context.invalidator.device_number(),
        )
    }
}
