//! Charges the work of each request to its caller, while `pulsar top` runs.

use super::context::Context;
use crate::activity::{self, BusyFile, RequestCounts};
use fuser::INodeNo;

/// Work that `pulsar top` shows.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Effort {
    Call,
    Flush,
    Read(u64),
    Write(u64),
}

impl Effort {
    fn counts(self) -> RequestCounts {
        let mut counts = RequestCounts::NONE;
        match self {
            Effort::Call => counts = RequestCounts::CALL,
            Effort::Flush => counts.flushes = 1,
            Effort::Read(bytes) => counts.read_bytes = bytes,
            Effort::Write(bytes) => counts.written_bytes = bytes,
        }
        counts
    }
}

impl Context {
    /// Charges work on an inode to a thread. While nobody looks, this is one load and one branch.
    #[inline(always)]
    pub(crate) fn charge(&self, thread: u32, node: INodeNo, effort: Effort) {
        if activity::is_recording() {
            self.record(thread, node, effort);
        }
    }

    #[cold]
    #[inline(never)]
    fn record(&self, thread: u32, node: INodeNo, effort: Effort) {
        let is_in_snapshot = self.is_past(node);
        let is_root = self.identity.is_root(node) || self.identity.hidden(node).is_some();
        let mut file = BusyFile {
            ino: self.fs.root(),
            generation: None,
            is_in_snapshot,
        };
        if !is_in_snapshot && !is_root {
            file.ino = self.identity.ino(node);
            file.generation = self.cache.generation(node.0);
        }
        activity::record(thread, file, effort.counts());
    }
}
