//! Refuses requests while the daemon stops, and those for the files that were open at an earlier
//! stop.
//!
//! Excludes: the beginning and the end of a stop, with the rules for these errors
//! (`outlive::unserved`).

use super::context::Context;
use crate::caller::{Thread, Ticks};
use crate::handles;
use fuser::{Errno, FileHandle, INodeNo};
use linux::look::IfKnown;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// A mount's record of the last stop, and of the present one.
#[derive(Debug, Default)]
pub(crate) struct Stops {
    pub(crate) is_stopping: AtomicBool,
    /// The time and the first handle of [`Fact::Resumed`].
    pub(crate) resumed: OnceLock<(Ticks, u64)>,
}

/// The error for a look-up in an unserved mount. After `EINTR` the kernel keeps the name. Few
/// programs see it, because the check of the directory's permissions fails first.
pub(crate) fn lookup_error(name: &[u8]) -> nix::errno::Errno {
    // Only file handles ask for these names. No check precedes that, so a retry would never end.
    if name == b"." || name == b".." {
        nix::errno::Errno::ENOTCONN
    } else {
        nix::errno::Errno::EINTR
    }
}

impl Context {
    /// The error for a new request, if the daemon is stopping.
    pub(crate) fn refusal(&self) -> Option<Errno> {
        self.stops
            .is_stopping
            .load(SeqCst)
            .then_some(Errno::ENOTCONN)
    }

    /// Like `refusal`, for a look-up.
    pub(crate) fn refusal_of_name(&self, name: &[u8]) -> Option<Errno> {
        self.refusal()
            .map(|_| Errno::from_i32(lookup_error(name) as i32))
    }

    /// Like `refusal`. Also refuses a handle from before a stop.
    pub(crate) fn refusal_through(
        &self,
        node: INodeNo,
        handle: impl Into<Option<FileHandle>>,
    ) -> Option<Errno> {
        // Directories and snapshots number their handles in other ways, and have no spoiled ones.
        if let Some(handle) = handle.into()
            && self.is_from_before_stop(handle)
            && self.loss_guard.spoiled_of(node.0).contains(&handle)
        {
            return Some(Errno::ENOTCONN);
        }
        self.refusal()
    }

    /// Like `refusal_through`, for attributes. Hooks find the programs with dead files by
    /// `stat -L /proc/PID/fd/*`, but the kernel names no handle in that request.
    pub(crate) fn refusal_of_attributes(
        &self,
        thread: u32,
        node: INodeNo,
        handle: Option<FileHandle>,
    ) -> Option<Errno> {
        if let Some(&(resumed_at, _)) = self.stops.resumed.get()
            && self.loss_guard.has_spoiled(node.0)
        {
            let started = |process: Thread| process.started().if_known();
            let is_old = |process| started(process).is_some_and(|at| at <= resumed_at);
            let mut spoiled = self.loss_guard.spoiled_of(node.0).into_iter();
            if spoiled.any(|handle| self.is_from_before_stop(handle))
                && Thread(thread).examined_processes().into_iter().any(is_old)
            {
                return Some(Errno::ENOTCONN);
            }
        }
        self.refusal_through(node, handle)
    }

    fn is_from_before_stop(&self, handle: FileHandle) -> bool {
        let resumed = self.stops.resumed.get();
        resumed.is_some_and(|(_, first)| handles::number(handle) < *first)
    }
}
